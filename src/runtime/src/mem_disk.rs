//! A disk in memory that can lose power. Each written but unsynced sector of 512 bytes survives or
//! not. Unsynced changes of names survive up to some point in their order.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::{Disk, DiskFile, Lock, OpenMode};

/// The unit, in bytes, in which unsynced writes survive or are lost.
pub const SECTOR: usize = 512;

/// A [`Disk`] in memory. Clones share the same files.
#[derive(Clone, Default)]
pub struct MemDisk {
    world: Arc<Mutex<World>>,
}

#[derive(Clone, Default)]
struct World {
    inodes: Vec<Inode>,
    names: Names,
    durable_names: Names,
    /// Unsynced changes of names, in order.
    changes: Vec<Change>,
    locked: BTreeSet<PathBuf>,
    /// The number of writes, syncs and changes of names before the power fails.
    fuse: Option<u32>,
    /// The number of operations so far.
    operations: u32,
    room: Option<Room>,
}

#[derive(Clone, Copy)]
struct Room {
    /// The number of bytes by which files may still grow.
    bytes: usize,
    /// The number of free bytes that the disk reports.
    told: u64,
}

/// What a power loss could destroy.
#[derive(Clone, Copy, Debug)]
pub struct Unsynced {
    /// The number of written sectors.
    pub sectors: usize,
    /// The number of changes of names.
    pub names: usize,
}

/// Files by path. Directories have the value [`DIR`].
type Names = BTreeMap<PathBuf, usize>;

const DIR: usize = usize::MAX;

/// A change of names. If a file moves to another directory, a sync of that directory makes the move
/// durable.
#[derive(Clone)]
struct Change {
    remove: Option<PathBuf>,
    insert: Option<(PathBuf, usize)>,
}

impl Change {
    fn apply(&self, names: &mut Names) {
        if let Some(path) = &self.remove {
            names.remove(path);
        }
        if let Some((path, inode)) = &self.insert {
            names.insert(path.clone(), *inode);
        }
    }

    fn is_in(&self, dir: &Path) -> bool {
        let path = self.insert.as_ref().map(|(path, _)| path).or(self.remove.as_ref());
        path.and_then(|path| path.parent()) == Some(dir)
    }
}

#[derive(Clone, Default)]
struct Inode {
    current: Vec<u8>,
    durable: Vec<u8>,
    dirty: BTreeSet<usize>,
    /// Each read of this byte fails.
    unreadable: Option<usize>,
}

/// The part of the unsynced changes that survives a power loss.
pub enum Survives<'a> {
    /// Any subset of the sectors.
    Sectors {
        /// Called for each unsynced sector, which survives if it returns `true`.
        sector: &'a mut dyn FnMut() -> bool,
        /// How many of the unsynced changes of names survive, oldest first.
        names: usize,
    },
    /// All changes of names, and this many unsynced bytes of all files.
    Prefix(usize),
}

impl MemDisk {
    fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().expect("no test thread panicked with the disk locked")
    }

    /// Makes the power fail after this many further operations.
    pub fn set_fuse(&self, fuse: Option<u32>) {
        self.world().fuse = fuse;
    }

    /// Limits the growth of files, and sets the free space that the disk reports. The latter may be
    /// more, as with quotas of a file system.
    pub fn set_room(&self, bytes: usize, told: u64) {
        self.world().room = Some(Room { bytes, told });
    }

    /// Returns the number of operations so far.
    pub fn operations(&self) -> u32 {
        self.world().operations
    }

    /// Returns an independent copy of the disk. It is in the state after a kill of the process.
    pub fn copy(&self) -> Self {
        let mut world = self.world().clone();
        world.locked.clear();
        world.fuse = None;
        Self { world: Arc::new(Mutex::new(world)) }
    }

    /// Counts the changes that are not durable yet.
    pub fn unsynced(&self) -> Unsynced {
        let world = self.world();
        let sectors = world.inodes.iter().map(|inode| inode.dirty.len()).sum();
        Unsynced { sectors, names: world.changes.len() }
    }

    /// Returns the disk in the state after a power loss.
    pub fn power_loss(&self, survives: Survives<'_>) -> Self {
        let copy = self.copy();
        let mut world = copy.world();
        let world = &mut *world;
        match survives {
            Survives::Sectors { sector, names } => {
                world.changes.truncate(names);
                for inode in &mut world.inodes {
                    inode.crash(|_, _| if sector() { SECTOR } else { 0 });
                }
            }
            Survives::Prefix(bytes) => {
                let mut left = bytes;
                for inode in &mut world.inodes {
                    inode.crash(|durable, current| {
                        // Bytes that the write did not change do not count.
                        let from = durable.iter().zip(current).take_while(|(a, b)| a == b).count();
                        let kept = (from + left).min(SECTOR);
                        left -= kept - from.min(kept);
                        kept
                    });
                }
            }
        }
        for change in std::mem::take(&mut world.changes) {
            change.apply(&mut world.durable_names);
        }
        // A file whose directory is lost is lost too.
        let all = world.durable_names.clone();
        let root = Path::new("/");
        let held = |path: &Path| path == root || all.get(path) == Some(&DIR);
        world.durable_names.retain(|path, _| path.ancestors().skip(1).all(held));
        world.names = world.durable_names.clone();
        copy.clone()
    }

    /// Flips one bit of a file durably.
    pub fn flip(&self, path: &Path, at: usize, bit: u8) {
        let mut world = self.world();
        let inode = world.names[path];
        let inode = &mut world.inodes[inode];
        inode.current[at] ^= 1 << bit;
        if let Some(byte) = inode.durable.get_mut(at) {
            *byte ^= 1 << bit;
        }
    }

    /// Lets each read of one byte fail.
    pub fn make_unreadable(&self, path: &Path, at: usize) {
        let mut world = self.world();
        let inode = world.names[path];
        world.inodes[inode].unreadable = Some(at);
    }

    /// Returns a file's contents.
    pub fn read(&self, path: &Path) -> Vec<u8> {
        let world = self.world();
        world.inodes[world.names[path]].current.clone()
    }

    /// Creates a file durably.
    pub fn put(&self, path: &Path, bytes: Vec<u8>) {
        let mut world = self.world();
        for dir in path.ancestors().skip(1).filter(|dir| dir.parent().is_some()) {
            world.names.insert(dir.into(), DIR);
            world.durable_names.insert(dir.into(), DIR);
        }
        let id = world.inodes.len();
        world.inodes.push(Inode { current: bytes.clone(), durable: bytes, ..Inode::default() });
        world.names.insert(path.into(), id);
        world.durable_names.insert(path.into(), id);
    }

    /// Deletes a file durably.
    pub fn lose(&self, path: &Path) {
        let mut world = self.world();
        world.names.remove(path).expect("the file is there");
        world.durable_names.remove(path);
    }
}

impl Inode {
    fn write(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        if self.current.len() < end {
            self.current.resize(end, 0);
        }
        self.current[offset..end].copy_from_slice(bytes);
        self.dirty.extend(offset / SECTOR..end.div_ceil(SECTOR));
    }

    /// For each unsynced sector, `kept` gets its durable and its current content and returns how
    /// many bytes survive.
    fn crash(&mut self, mut kept: impl FnMut(&[u8], &[u8]) -> usize) {
        let mut found = self.durable.clone();
        for sector in std::mem::take(&mut self.dirty) {
            let start = sector * SECTOR;
            let new = &self.current[start..self.current.len().min(start + SECTOR)];
            let mut old = self.durable.get(start..).unwrap_or_default().to_vec();
            old.resize(new.len(), 0);
            let kept = kept(&old, new).min(new.len());
            if kept > 0 {
                if found.len() < start + new.len() {
                    found.resize(start + new.len(), 0);
                }
                found[start..start + kept].copy_from_slice(&new[..kept]);
            }
        }
        self.current.clone_from(&found);
        self.durable = found;
    }
}

impl World {
    /// Counts an operation. Returns an error if the power has failed.
    fn operate(&mut self) -> io::Result<()> {
        self.operations += 1;
        match &mut self.fuse {
            Some(0) => Err(io::Error::other("the power is gone")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn change(&mut self, remove: Option<PathBuf>, insert: Option<(PathBuf, usize)>) {
        let change = Change { remove, insert };
        change.apply(&mut self.names);
        self.changes.push(change);
    }

    fn find(&self, path: &Path) -> io::Result<usize> {
        self.names.get(path).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Disk for MemDisk {
    fn share(&self) -> Arc<dyn Disk> {
        Arc::new(self.clone())
    }

    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let mut world = self.world();
        let inode = match how {
            OpenMode::Read | OpenMode::Write => world.find(path)?,
            OpenMode::CreateNew if world.find(path).is_ok() => {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            OpenMode::Create | OpenMode::CreateNew => {
                world.find(path.parent().expect("no file is the root"))?;
                world.operate()?;
                world.inodes.push(Inode::default());
                let id = world.inodes.len() - 1;
                world.change(None, Some((path.into(), id)));
                id
            }
        };
        Ok(Box::new(MemFile { disk: self.clone(), inode }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let world = self.world();
        if world.find(dir).is_ok_and(|inode| inode != DIR) {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let inside = world.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut world = self.world();
        world.operate()?;
        let inode = world.find(from)?;
        assert!(inode != DIR, "not needed so far");
        world.change(Some(from.into()), Some((to.into(), inode)));
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut world = self.world();
        world.operate()?;
        world.find(path)?;
        world.change(Some(path.into()), None);
        Ok(())
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut world = self.world();
        let inside = world.names.keys().filter(|name| name.starts_with(path));
        for name in inside.rev().cloned().collect::<Vec<_>>() {
            world.operate()?;
            world.change(Some(name), None);
        }
        Ok(())
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut world = self.world();
        let missing = path.ancestors().filter(|dir| dir.parent().is_some());
        for dir in missing.collect::<Vec<_>>().into_iter().rev() {
            if world.find(dir).is_err() {
                world.operate()?;
                world.change(None, Some((dir.into(), DIR)));
            }
        }
        Ok(())
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        if self.exists(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.create_dir_all(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut world = self.world();
        world.operate()?;
        let world = &mut *world;
        world.changes.retain(|change| {
            if change.is_in(dir) {
                change.apply(&mut world.durable_names);
            }
            !change.is_in(dir)
        });
        Ok(())
    }

    fn exists(&self, path: &Path) -> bool {
        self.world().find(path).is_ok()
    }

    fn lock(&self, path: &Path) -> io::Result<Lock> {
        struct Held {
            disk: MemDisk,
            path: PathBuf,
        }
        impl Drop for Held {
            fn drop(&mut self) {
                self.disk.world().locked.remove(&self.path);
            }
        }

        let was_free = self.world().locked.insert(path.into());
        if !was_free {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Lock::new(Held { disk: self.clone(), path: path.into() }))
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Ok(self.world().room.map_or(u64::MAX, |room| room.told))
    }

    fn size_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

struct MemFile {
    disk: MemDisk,
    inode: usize,
}

impl DiskFile for MemFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let world = self.disk.world();
        let Inode { current: bytes, unreadable, .. } = &world.inodes[self.inode];
        if unreadable.is_some_and(|at| (offset..offset + buf.len() as u64).contains(&(at as u64))) {
            const EIO: i32 = 5;
            return Err(io::Error::from_raw_os_error(EIO));
        }
        let rest = bytes.get(usize::try_from(offset).expect("small")..).unwrap_or_default();
        let len = rest.len().min(buf.len());
        buf[..len].copy_from_slice(&rest[..len]);
        Ok(len)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let mut world = self.disk.world();
        world.operate()?;
        let offset = usize::try_from(offset).expect("small");
        let growth = (offset + buf.len()).saturating_sub(world.inodes[self.inode].current.len());
        if let Some(room) = &mut world.room {
            room.bytes = room.bytes.checked_sub(growth).ok_or(io::ErrorKind::StorageFull)?;
        }
        world.inodes[self.inode].write(buf, offset);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut world = self.disk.world();
        world.operate()?;
        let inode = &mut world.inodes[self.inode];
        inode.durable = inode.current.clone();
        inode.dirty.clear();
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut world = self.disk.world();
        world.operate()?;
        world.inodes[self.inode].current.resize(usize::try_from(len).expect("small"), 0);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        let world = self.disk.world();
        Ok(world.inodes[self.inode].current.len().try_into().expect("fits"))
    }
}

/// A read-only file with these bytes, which belongs to no disk.
#[derive(Clone, Debug)]
pub struct ReadOnlyFile(pub Vec<u8>);

impl DiskFile for ReadOnlyFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let rest = usize::try_from(offset).ok().and_then(|at| self.0.get(at..)).unwrap_or_default();
        let read = rest.len().min(buf.len());
        buf[..read].copy_from_slice(&rest[..read]);
        Ok(read)
    }

    fn write_at(&self, _buf: &[u8], _offset: u64) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }
}
