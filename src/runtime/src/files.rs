//! The file system of the kernel. This is the production implementation of the runtime's disk.
//!
//! Each call makes one or two system calls on the calling thread. Only the owner can read the
//! files. Left out: preallocation (the WAL writes zeros itself) and memory maps.

use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use procfs_core::process::MountInfo;

use super::{Disk, DiskFile, FileId, Lock, OpenMode};

/// The kernel's file system.
#[derive(Clone, Copy, Debug)]
pub struct Files;

impl Disk for Files {
    fn share(&self) -> Arc<dyn Disk> {
        Arc::new(*self)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let mut options = std::fs::OpenOptions::new();
        options.read(true).mode(0o600);
        match mode {
            OpenMode::Read => &mut options,
            OpenMode::Write => options.write(true),
            OpenMode::Create => options.write(true).create(true).truncate(true),
            OpenMode::CreateNew => options.write(true).create_new(true),
        };
        Ok(Box::new(options.open(path)?))
    }

    #[cfg(target_os = "linux")]
    fn open_uncached(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        use rustix::fs::{OFlags, fcntl_setfl};
        let file = std::fs::File::open(path)?;
        // Fall back to cached reads if the file system has no direct I/O.
        let is_direct = fcntl_setfl(&file, OFlags::DIRECT).is_ok();
        Ok(if is_direct { Box::new(Direct(file)) } else { Box::new(file) })
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_dir_all(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        std::fs::DirBuilder::new().mode(0o700).create(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        match std::fs::File::open(dir)?.sync_all() {
            // Ignore EINVAL, which means that the file system cannot sync directories. The data
            // directory's parent may be on such a file system, for example a read-only root.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            synced => synced,
        }
    }

    fn exists(&self, path: &Path) -> bool {
        path.try_exists().unwrap_or_else(|error| error.kind() != io::ErrorKind::NotADirectory)
    }

    fn file_id(&self, path: &Path) -> io::Result<FileId> {
        // NB: Use `statx` to ask only for the inode number. A plain `stat` also reads the
        // timestamps. Since Linux 6.13, that costs the next write an extra inode update.
        #[cfg(target_os = "linux")]
        {
            use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
            if let Ok(stat) = statx(CWD, path, AtFlags::empty(), StatxFlags::INO) {
                let device = makedev(stat.stx_dev_major, stat.stx_dev_minor);
                return Ok(FileId { device, inode: stat.stx_ino });
            }
        }
        std::fs::metadata(path).map(|stat| FileId { device: stat.dev(), inode: stat.ino() })
    }

    fn lock(&self, path: &Path) -> io::Result<Lock> {
        use rustix::fs::{FlockOperation, flock};
        let file = std::fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Lock::new(file))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        space(dir, |stat| stat.f_bavail)
    }

    fn size_bytes(&self, dir: &Path) -> io::Result<u64> {
        space(dir, |stat| stat.f_blocks)
    }

    fn place(&self, dir: &Path) -> String {
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        place_in(&dir.canonicalize().unwrap_or_else(|_| dir.to_owned()), &mounts)
    }
}

/// Finds the mount that holds `dir` in the text of `/proc/self/mountinfo`, and describes both.
///
/// In a container, a missing volume is often replaced with a folder of the host at the same mount
/// point. To notice that, the text also says whether a whole file system is mounted, or only a
/// folder of one.
fn place_in(dir: &Path, mounts: &str) -> String {
    let holding = mounts.lines().filter_map(Mount::parse).filter(|it| dir.starts_with(&it.at));
    let dir = dir.display();
    // Of several mounts at one point, the last one hides the others, and `max_by_key` returns it.
    match holding.max_by_key(|it| it.at.len()) {
        Some(Mount { at, is_whole: true }) => format!("{dir} on the volume at {at}"),
        Some(Mount { at, is_whole: false }) => format!("{dir} in the folder mounted at {at}"),
        None => dir.to_string(),
    }
}

struct Mount {
    at: String,
    /// Whether a whole file system is mounted, rather than a folder of one.
    is_whole: bool,
}

impl Mount {
    /// Parses a line of `mountinfo`.
    fn parse(line: &str) -> Option<Self> {
        let MountInfo { root, mount_point, .. } = MountInfo::from_line(line).ok()?;
        Some(Self { at: mount_point.to_str()?.replace("\\040", " "), is_whole: root == "/" })
    }
}

/// Returns the `statvfs` block count that `blocks` selects, in bytes. Returns `u64::MAX` for a file
/// system without a size, such as ramfs, and if a sandbox rejects the call.
fn space(dir: &Path, blocks: fn(&rustix::fs::StatVfs) -> u64) -> io::Result<u64> {
    match rustix::fs::statvfs(dir) {
        Ok(stat) if stat.f_blocks > 0 => Ok(blocks(&stat).saturating_mul(stat.f_frsize)),
        Ok(_) | Err(rustix::io::Errno::NOSYS | rustix::io::Errno::PERM) => Ok(u64::MAX),
        Err(error) => Err(error.into()),
    }
}

/// Converts the error of a read to `InvalidData` if it means that the disk has lost the data.
/// Other errors, such as a lack of memory, stay as they are.
pub fn read_error(error: io::Error) -> io::Error {
    if crate::is_media_error(&error) {
        io::Error::new(io::ErrorKind::InvalidData, error)
    } else {
        error
    }
}

impl DiskFile for std::fs::File {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            match FileExt::read_at(self, &mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        Self::sync_data(self)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        Self::set_len(self, len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    #[cfg(target_os = "linux")]
    fn evict(&self, range: std::ops::Range<u64>) {
        use rustix::fs::{Advice, fadvise};
        if let Some(len) = std::num::NonZero::new(range.end - range.start)
            && crate::optional::Call::Fadvise.is_allowed()
        {
            let _ = fadvise(self, range.start, Some(len), Advice::DontNeed);
        }
    }

    fn id(&self) -> io::Result<FileId> {
        self.metadata().map(|stat| FileId { device: stat.dev(), inode: stat.ino() })
    }
}

/// A file that is open for reading with `O_DIRECT`, which needs aligned offsets and buffers.
#[cfg(target_os = "linux")]
struct Direct(std::fs::File);

#[cfg(target_os = "linux")]
impl DiskFile for Direct {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        use rustix::fs::{OFlags, fcntl_setfl};
        const ALIGN: usize = 4096;
        // Read the whole blocks around the requested range, into an aligned part of `memory`.
        let skipped = usize::try_from(offset % ALIGN as u64).expect("less than a block");
        let len = (skipped + buf.len()).next_multiple_of(ALIGN);
        let mut memory = vec![0; len + ALIGN];
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGN;
        let blocks = &mut memory[start..][..len];
        match DiskFile::read_at(&self.0, blocks, offset - skipped as u64) {
            // The file system needs a larger alignment, or rejects the unaligned end of the file.
            // Turn off `O_DIRECT` and read again.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                fcntl_setfl(&self.0, OFlags::empty())?;
                DiskFile::read_at(&self.0, buf, offset)
            }
            read => {
                let len = read?.saturating_sub(skipped).min(buf.len());
                buf[..len].copy_from_slice(&blocks[skipped..][..len]);
                Ok(len)
            }
        }
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        DiskFile::write_at(&self.0, buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uncached_reads_need_no_alignment() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let bytes: Vec<u8> = (0..=250).cycle().take(10_001).collect();
        std::fs::write(&file, &bytes).expect("written");
        let uncached = Files.open_uncached(file.path()).expect("open");
        let mut buf = [0; 5000];
        for (offset, len) in [(0, 5000), (4095, 5000), (9000, 1001), (10_001, 0)] {
            assert_eq!(uncached.read_at(&mut buf, offset as u64).expect("read"), len);
            assert_eq!(buf[..len], bytes[offset..][..len]);
        }
    }

    #[test]
    fn a_lock_is_exclusive_until_it_is_dropped() {
        let dir = tempfile::tempdir().expect("dir");
        let path = dir.path().join("lock");
        let held = Files.lock(&path).expect("free");
        assert_eq!(Files.lock(&path).expect_err("held").kind(), io::ErrorKind::WouldBlock);
        drop(held);
        Files.lock(&path).expect("free again");
    }

    #[test]
    fn an_open_file_may_get_another_number_but_must_not_be_replaced() {
        let dir = tempfile::tempdir().expect("dir");
        let path = dir.path().join("f");
        let earlier = FileId::default();
        let file = Files.open(&path, OpenMode::CreateNew).expect("create");
        earlier.check_open(&Files, &path, &*file).expect("it is the same file");
        Files.remove_file(&path).expect("remove");
        Files.open(&path, OpenMode::CreateNew).expect("create");
        earlier.check_open(&Files, &path, &*file).expect_err("it is another file");
    }

    #[test]
    fn files_are_read_and_written_at_offsets() {
        let dir = tempfile::tempdir().expect("dir");
        let sub = dir.path().join("a/b");
        Files.create_dir_all(&sub).expect("mkdir");
        assert_eq!(Files.create_dir(&sub).expect_err("there").kind(), io::ErrorKind::AlreadyExists);
        let file = Files.open(&sub.join("f"), OpenMode::CreateNew).expect("create");
        file.write_at(b"world", 3).expect("write");
        file.sync_data().expect("sync");
        Files.sync_dir(&sub).expect("sync");
        let mut bytes = [9; 10];
        assert_eq!(file.read_at(&mut bytes, 1).expect("read"), 7);
        assert_eq!(&bytes[..7], b"\0\0world");
        let again = Files.open(&sub.join("f"), OpenMode::CreateNew).err().expect("exists");
        assert_eq!(again.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(
            Files.open(&sub.join("f"), OpenMode::Create).expect("cut").len().expect("len"),
            0
        );
        let read_only = Files.open(&sub.join("f"), OpenMode::Read).expect("open");
        read_only.write_at(b"x", 0).expect_err("read only");
        Files.rename(&sub.join("f"), &sub.join("e")).expect("rename");
        assert_eq!(Files.list(&sub).expect("list"), ["e"]);
        assert!(Files.free_bytes(&sub).expect("statvfs") > 0);
        Files.sync_dir(Path::new("/proc")).expect("it cannot be synced, and that is no error");
        Files.remove_dir_all(&sub).expect("rm");
        assert!(!Files.exists(&sub));
    }

    #[test]
    fn a_file_system_without_a_size_is_not_full() {
        assert_eq!(Files.free_bytes(Path::new("/proc")).ok(), Some(u64::MAX));
        assert_eq!(Files.size_bytes(Path::new("/proc")).ok(), Some(u64::MAX));
    }
}
