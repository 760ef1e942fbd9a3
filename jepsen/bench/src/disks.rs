//! Measures a small client while one member's disk is slow or hangs.
//!
//! Each member has a file system of its own, in an image file. `FIFREEZE` stops all writes to it
//! until `FITHAW`. A disk that freezes again and again is slow, and one that stays frozen hangs.
//! This needs the permission to mount.
//!
//! The small client uses a member whose disk is healthy.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::neighbours::{Noise, beside};
use super::subject::Subject;
use super::{Bench, NAMES};

/// The common part of these cases' names, for `--only`.
pub(super) const DISK_CASE: &str = "disk";

/// A write to a slow disk waits up to this long. A write to the healthy one takes less than a
/// hundredth.
const SLOW: Duration = Duration::from_millis(50);

/// The time in which a slow disk takes writes again.
const THAWED: Duration = Duration::from_millis(1);

/// The requests that freeze a file system and thaw it, from `linux/fs.h`.
const FIFREEZE: libc::Ioctl = 0xC004_5877u32 as libc::Ioctl;
const FITHAW: libc::Ioctl = 0xC004_5878u32 as libc::Ioctl;

/// A file system in an image file.
pub(super) struct Disk {
    /// The numbers of the block device, such as `7:0`.
    pub(super) device: String,
    at: PathBuf,
    /// The open directory. Its file system can be frozen.
    root: File,
}

impl Disk {
    pub(super) fn mount(image: &Path, at: &Path, bytes: u64) -> Result<Self> {
        std::fs::create_dir_all(at)?;
        File::create(image)?.set_len(bytes)?;
        // Otherwise, the kernel would initialise the file system during the measurement.
        let eager = "-Elazy_itable_init=0,lazy_journal_init=0";
        run(Command::new("mkfs.ext4").args(["-q", eager]).arg(image))?;
        run(Command::new("mount").args(["-o", "loop"]).args([image, at]))?;
        let root = File::open(at)?;
        let device = root.metadata()?.dev();
        let device = format!("{}:{}", libc::major(device), libc::minor(device));
        Ok(Self { device, at: at.to_owned(), root })
    }

    /// Returns the operations and the bytes that the block device has written.
    pub(super) fn written(&self) -> Result<[u64; 2]> {
        let text = std::fs::read_to_string(format!("/sys/dev/block/{}/stat", self.device))?;
        let field = |place| text.split_whitespace().nth(place).context("too few statistics");
        Ok([field(4)?.parse()?, field(6)?.parse::<u64>()? * 512])
    }

    fn control(root: &File, request: libc::Ioctl) {
        // SAFETY: Both requests ignore their argument, and the descriptor is open.
        #[allow(unsafe_code)]
        unsafe {
            libc::ioctl(root.as_raw_fd(), request, 0);
        }
    }

    /// Lets the disk take writes only after pauses of this length, until the result is dropped.
    pub(super) fn disturb(&self, pause: Duration) -> Result<Disturbance> {
        let (stop, root) = (Arc::new(AtomicBool::new(false)), self.root.try_clone()?);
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
}

impl Drop for Disk {
    fn drop(&mut self) {
        // `root` is still open, so only a lazy unmount works.
        let _ = run(Command::new("umount").arg("-l").arg(&self.at));
    }
}

pub(super) struct Disturbance {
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

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

impl Bench {
    /// Measures the small client while one member's disk is slow or hangs, on both servers
    /// alternately.
    pub(super) async fn disks(&mut self, directory: &Path) -> Result<()> {
        for (role, place) in [("a follower", 1), ("the leader", 0)] {
            for (what, pause) in [("is slow", SLOW), ("hangs", Duration::MAX)] {
                let case = format!("{role} whose {DISK_CASE} {what}");
                if !self.wants(&case) {
                    continue;
                }
                for (binary, who) in
                    [self.options.server.clone(), self.options.reference.clone()].iter().zip(NAMES)
                {
                    let own = directory.join(format!("{case} {who}").replace(' ', "-"));
                    let mut disks = Vec::new();
                    for member in 0..3 {
                        let at = own.join(format!("m{member}/data"));
                        let disk = Disk::mount(&own.join(format!("{member}.img")), &at, 2 << 30);
                        match disk {
                            Ok(disk) => disks.push(disk),
                            Err(error) => {
                                self.notes.push(format!("SKIPPED: {case}, because {error}"));
                                return Ok(());
                            }
                        }
                    }
                    let subject = Subject::cluster(binary, &own).await?;
                    subject.warm_up().await?;
                    let log = &subject.plans[place].log;
                    let disk = disks.iter().find(|disk| disk.at.parent() == log.parent());
                    let disk = disk.context("a member has no disk of its own")?;
                    let time = Duration::from_secs(self.options.disk_seconds);
                    let noise = async {
                        let _disturbance = disk.disturb(pause)?;
                        tokio::time::sleep(time).await;
                        Ok(())
                    };
                    let noise = beside(&subject, 1 - place, noise, time, case.clone(), who).await?;
                    self.report(Noise::HEADING, noise.row());
                    drop(subject);
                }
            }
        }
        Ok(())
    }
}
