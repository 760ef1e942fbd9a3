//! A dedicated disk for a server (ext4 on a loop device), with fault injection. Requires root.
//!
//! Torn sectors and disks that lie about fsync are left to the simulator.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::run;

/// How long [`Disk::disturb`] thaws the disk between two freezes.
const THAWED: Duration = Duration::from_millis(1);

/// The ioctls that freeze and thaw a file system, from `linux/fs.h`.
const FIFREEZE: libc::Ioctl = 0xC004_5877u32 as libc::Ioctl;
const FITHAW: libc::Ioctl = 0xC004_5878u32 as libc::Ioctl;

/// A mounted file system.
pub struct Disk {
    image: PathBuf,
    root: String,
    /// The shell that holds the file system frozen, and thaws it when its stdin closes.
    freezer: Option<Child>,
}

impl Disk {
    /// Creates a file system in an image file, and mounts it at `root`.
    pub fn create(image: &Path, root: &Path, bytes: u64) -> Result<Self> {
        // Disable lazy initialisation, which would otherwise run during a measurement.
        Self::with_options(image, root, bytes, &["-Elazy_itable_init=0,lazy_journal_init=0"])
    }

    /// Like [`Self::create`], with other options for `mkfs.ext4`.
    pub fn with_options(image: &Path, root: &Path, bytes: u64, options: &[&str]) -> Result<Self> {
        fs::create_dir_all(root)?;
        File::create(image)?.set_len(bytes)?;
        run(Command::new("mkfs.ext4").arg("-q").args(options).arg(image))?;
        let disk =
            Self { image: image.to_owned(), root: root.display().to_string(), freezer: None };
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the block device's `major:minor`, such as `7:0`.
    pub fn device(&self) -> Result<String> {
        let device = self.open_root()?.metadata()?.dev();
        Ok(format!("{}:{}", libc::major(device), libc::minor(device)))
    }

    /// Returns the block device's write counters as `[operations, bytes]`.
    pub fn written(&self) -> Result<[u64; 2]> {
        let text = fs::read_to_string(format!("/sys/dev/block/{}/stat", self.device()?))?;
        let field = |place| text.split_whitespace().nth(place).context("too few statistics");
        Ok([field(4)?.parse()?, field(6)?.parse::<u64>()? * 512])
    }

    /// Returns the path of a file on this disk.
    pub fn path(&self, name: &str) -> PathBuf {
        Path::new(&self.root).join(name)
    }

    /// Allocates all free space to a ballast file.
    pub fn fill(&self) -> Result<()> {
        let ballast = File::create(self.path("ballast"))?;
        let mut length = 0;
        let mut step = 64 << 20;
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
    pub fn hang(&mut self) -> Result<()> {
        self.freeze("read")
    }

    /// Blocks writes for 200 ms at a time, with 20 ms in between.
    pub fn slow_down(&mut self) -> Result<()> {
        self.freeze(
            "while read -t 0.2; (($? > 128)); do fsfreeze -u $0; read -t 0.02; fsfreeze -f $0; \
             done",
        )
    }

    /// Freezes the disk for `pause` at a time, thawing it only briefly in between, until the
    /// returned guard is dropped.
    ///
    /// Unlike [`Self::slow_down`], this is precise enough for a benchmark, but the disk may stay
    /// frozen if this process is killed.
    pub fn disturb(&self, pause: Duration) -> Result<Disturbance> {
        let stop = Arc::new(AtomicBool::new(false));
        let root = self.open_root()?;
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                Self::control(&root, FIFREEZE);
                let frozen = Instant::now();
                while frozen.elapsed() < pause && !stopped.load(Ordering::Relaxed) {
                    std::thread::sleep(THAWED);
                }
                Self::control(&root, FITHAW);
                std::thread::sleep(THAWED);
            }
        });
        Ok(Disturbance { stop, thread: Some(thread) })
    }

    fn control(root: &File, request: libc::Ioctl) {
        // SAFETY: Both requests ignore their argument, and the descriptor is open.
        unsafe {
            libc::ioctl(root.as_raw_fd(), request, 0);
        }
    }

    /// Starts a shell that freezes the file system, runs `meanwhile` and thaws it.
    ///
    /// A process blocked on a frozen file system can't be killed, so the shell must survive us in
    /// order to thaw it. It therefore ignores signals and has its own process group, out of reach
    /// of Ctrl-C.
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
            // `wait` closes the child's stdin first, which makes it thaw the disk.
            ensure!(freezer.wait()?.success(), "{} cannot be thawed", self.root);
        }
        Ok(())
    }

    /// Thaws the disk, and frees the space that [`Self::fill`] allocated.
    pub fn heal(&mut self) -> Result<()> {
        self.thaw()?;
        if self.path("ballast").exists() {
            fs::remove_file(self.path("ballast"))?;
        }
        Ok(())
    }

    /// Simulates a power cut: shuts the file system down without flushing dirty pages or the
    /// journal, so unsynced data is lost.
    pub fn power_off(&mut self) -> Result<()> {
        const EXT4_IOC_SHUTDOWN: libc::Ioctl = libc::_IOR::<u32>(b'X' as u32, 125);
        const NO_LOG_FLUSH: u32 = 2;
        self.thaw()?;
        let root = self.open_root()?;
        // SAFETY: the descriptor is open, and the call reads one `u32`.
        let result = unsafe { libc::ioctl(root.as_raw_fd(), EXT4_IOC_SHUTDOWN, &NO_LOG_FLUSH) };
        ensure!(result == 0, "{}: {}", self.root, std::io::Error::last_os_error());
        Ok(())
    }

    /// Remounts the file system after [`Self::power_off`]. All processes that used it must have
    /// exited.
    pub fn power_on(&self) -> Result<()> {
        run(Command::new("umount").arg(&self.root))?;
        self.mount()
    }

    fn mount(&self) -> Result<()> {
        // The lock keeps the tests of two clusters from choosing the same free loop device.
        let mount = ["/dev/loop-control", "mount", "-t", "ext4", "-o", "loop"];
        run(Command::new("flock").args(mount).arg(&self.image).arg(&self.root))
    }

    /// Fails if the disk is not mounted, because a fault would then hit another file system.
    fn open_root(&self) -> Result<File> {
        let root = File::open(&self.root)?;
        let outer = fs::metadata(self.path(".."))?;
        ensure!(root.metadata()?.dev() != outer.dev(), "{} is not mounted", self.root);
        Ok(root)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The freezer needs the mount point to thaw the disk.
        let _ = self.thaw();
        // The unmount is lazy, because a server may still have open files.
        let _ = run(Command::new("umount").args(["-l", &self.root]));
    }
}

/// A guard that keeps a disk slow. See [`Disk::disturb`].
pub struct Disturbance {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Disturbance {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
