//! The disk of a host: ext4 on a loop device whose image is in memory.
//!
//! Left out: torn sectors, and disks that lie about a sync. The simulator has them.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Result, ensure};

use super::run;

/// The size of a disk. etcd reserves two log segments of 64 MB at its start.
const BYTES: u64 = 400 << 20;

/// A mounted file system.
pub(crate) struct Disk {
    root: String,
    /// The process that has frozen the file system. It thaws the file system when its input closes.
    freezer: Option<Child>,
}

impl Disk {
    pub(super) fn create(host: usize) -> Result<Self> {
        let disk = Self { root: format!("/run/disk{host}"), freezer: None };
        fs::create_dir(&disk.root)?;
        File::create(format!("{}.img", disk.root))?.set_len(BYTES)?;
        run(&format!("mkfs.ext4 -q -m 0 -b 4096 -N 2048 {}.img", disk.root))?;
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the path of a file on this disk.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        Path::new(&self.root).join(name)
    }

    /// Takes all free space.
    pub(crate) fn fill(&self) -> Result<()> {
        let ballast = File::create(self.path("ballast"))?;
        let (mut length, mut step) = (0, 64 << 20);
        while step >= 4096 {
            // SAFETY: the descriptor is open, and no memory is involved.
            match unsafe { libc::posix_fallocate(ballast.as_raw_fd(), length, step) } {
                0 => length += step,
                libc::ENOSPC => step /= 2,
                error => return Err(std::io::Error::from_raw_os_error(error).into()),
            }
        }
        Ok(())
    }

    /// Blocks all writes.
    pub(crate) fn hang(&mut self) -> Result<()> {
        self.freeze("read")
    }

    /// Blocks writes for 200 ms at a time, with 20 ms in between.
    pub(crate) fn slow_down(&mut self) -> Result<()> {
        self.freeze(
            "while read -t 0.2; (($? > 128)); do fsfreeze -u $0; read -t 0.02; fsfreeze -f $0; \
             done",
        )
    }

    /// NB: No signal ends a process that waits for a frozen file system. So the freezer must
    /// outlive this process, and it has its own process group, which Ctrl-C does not reach.
    fn freeze(&mut self, meanwhile: &str) -> Result<()> {
        self.thaw()?;
        self.open_root()?;
        let script = format!(
            "trap '' HUP INT TERM PIPE; fsfreeze -f $0 || exit; echo; {meanwhile}; fsfreeze -u $0"
        );
        let mut command = Command::new("bash");
        command.args(["-c", &script, &self.root]).process_group(0);
        let freezer =
            self.freezer.insert(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let frozen = freezer.stdout.as_mut().expect("it is piped").read(&mut [0])? == 1;
        ensure!(frozen, "{} cannot be frozen", self.root);
        Ok(())
    }

    fn thaw(&mut self) -> Result<()> {
        if let Some(mut freezer) = self.freezer.take() {
            // `wait` closes the input first.
            ensure!(freezer.wait()?.success(), "{} cannot be thawed", self.root);
        }
        Ok(())
    }

    /// Makes the disk fast again, and frees the space that [`Self::fill`] took.
    pub(crate) fn heal(&mut self) -> Result<()> {
        self.thaw()?;
        if self.path("ballast").exists() {
            fs::remove_file(self.path("ballast"))?;
        }
        Ok(())
    }

    /// Stops the file system without writing its dirty pages or its journal. So data that nobody
    /// has synced is lost.
    pub(crate) fn power_off(&mut self) -> Result<()> {
        const EXT4_IOC_SHUTDOWN: libc::Ioctl = libc::_IOR::<u32>(b'X' as u32, 125);
        const NO_LOG_FLUSH: u32 = 2;
        self.thaw()?;
        let root = self.open_root()?;
        // SAFETY: the descriptor is open, and the call reads one `u32`.
        let result = unsafe { libc::ioctl(root.as_raw_fd(), EXT4_IOC_SHUTDOWN, &NO_LOG_FLUSH) };
        ensure!(result == 0, "{}: {}", self.root, std::io::Error::last_os_error());
        Ok(())
    }

    /// Mounts the file system again. The processes that used it must have ended.
    pub(crate) fn power_on(&self) -> Result<()> {
        run(&format!("umount {}", self.root))?;
        self.mount()
    }

    fn mount(&self) -> Result<()> {
        // The lock keeps the tests of two clusters from choosing the same free loop device.
        run(&format!("flock /dev/loop-control mount -t ext4 -o loop {0}.img {0}", self.root))
    }

    /// Fails if the disk is not mounted, because a fault would then hit another file system.
    fn open_root(&self) -> Result<File> {
        let root = File::open(&self.root)?;
        let outer = fs::metadata(self.path(".."))?;
        ensure!(root.metadata()?.dev() != outer.dev(), "{} is not mounted", self.root);
        Ok(root)
    }
}
