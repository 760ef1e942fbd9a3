//! Measures puts on a disk with the limits of a cloud volume, and a small client while one member's disk is slow or hangs.
//!
//! Each member has a file system of its own, in an image file. `FIFREEZE` stops all writes to it until `FITHAW`. A disk
//! that freezes again and again is slow, and one that stays frozen hangs. This needs the permission to mount.
//!
//! The small client uses a member whose disk is healthy. The limits of the cloud volume need the `blkio` controller of cgroup v1.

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

use super::load::closed_loop;
use super::neighbours::beside;
use super::subject::{Subject, list_key, put};
use super::{Bench, NAMES};

/// The common part of these cases' names, for `--only`.
pub(super) const DISK_CASE: &str = "disk";

/// The same for the cases with a cloud volume.
pub(super) const CLOUD_CASE: &str = "cloud volume";

/// The default limits of an AWS gp3 volume, by their files in the cgroup.
const CLOUD_LIMITS: [(&str, u64); 2] =
    [("write_iops_device", 3_000), ("write_bps_device", 125_000_000)];

/// A write to a slow disk waits up to this long. A write to the healthy one takes less than a hundredth.
const SLOW: Duration = Duration::from_millis(50);

/// The time in which a slow disk takes writes again.
const THAWED: Duration = Duration::from_millis(1);

/// The requests that freeze a file system and thaw it, from `linux/fs.h`.
const FIFREEZE: libc::Ioctl = 0xC004_5877u32 as libc::Ioctl;
const FITHAW: libc::Ioctl = 0xC004_5878u32 as libc::Ioctl;

/// A file system in an image file.
struct Disk {
    at: PathBuf,
    /// The open directory. Its file system can be frozen.
    root: File,
}

impl Disk {
    fn mount(image: &Path, at: &Path) -> Result<Self> {
        std::fs::create_dir_all(at)?;
        File::create(image)?.set_len(2 << 30)?;
        run(Command::new("mkfs.ext4").arg("-q").arg(image))?;
        run(Command::new("mount").args(["-o", "loop"]).args([image, at]))?;
        Ok(Self { at: at.to_owned(), root: File::open(at)? })
    }

    fn control(root: &File, request: libc::Ioctl) {
        // SAFETY: Both requests ignore their argument, and the descriptor is open.
        #[allow(unsafe_code)]
        unsafe {
            libc::ioctl(root.as_raw_fd(), request, 0);
        }
    }

    /// Makes the disk slow or lets it hang, until the result is dropped.
    fn disturb(&self, hangs: bool) -> Result<Disturbance> {
        let (stop, root) = (Arc::new(AtomicBool::new(false)), self.root.try_clone()?);
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                Self::control(&root, FIFREEZE);
                let frozen = Instant::now();
                while (hangs || frozen.elapsed() < SLOW) && !stopped.load(Ordering::Relaxed) {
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

struct Disturbance {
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

/// A cgroup that limits the writes of its processes to one disk. Drop it after they have ended.
struct Throttle(PathBuf);

impl Throttle {
    fn new(disk: &Disk, name: &str) -> Result<Self> {
        let group =
            Self(format!("/sys/fs/cgroup/blkio/bench-{}-{name}", std::process::id()).into());
        std::fs::create_dir(&group.0).context("no cgroup can be created")?;
        let device = disk.root.metadata()?.dev();
        for (file, limit) in CLOUD_LIMITS {
            let line = format!("{}:{} {limit}", libc::major(device), libc::minor(device));
            std::fs::write(group.0.join(format!("blkio.throttle.{file}")), line)?;
        }
        Ok(group)
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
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
    /// Measures random updates with values of 500 bytes, with each server on a cloud volume of its own.
    pub(super) async fn cloud_volumes(&mut self, directory: &Path) -> Result<()> {
        let update = |key| mainstay_proto::etcdserverpb::PutRequest {
            value: vec![b'v'; 500].into(),
            ..put(key)
        };
        for keys in [5_000, self.options.list_keys] {
            let case = format!("updates of {keys} keys, {CLOUD_CASE}, 200 in flight");
            if !self.wants(&case) {
                continue;
            }
            let own = NAMES.map(|who| directory.join(format!("cloud-{keys}-{who}")));
            let volume = |who: usize| {
                let disk = Disk::mount(&own[who].join("disk.img"), &own[who].join("data"))?;
                anyhow::Ok((Throttle::new(&disk, NAMES[who])?, disk))
            };
            let volumes = match volume(0).and_then(|first| Ok([first, volume(1)?])) {
                Ok(volumes) => volumes,
                Err(error) => {
                    self.notes.push(format!("skipped: {case}, because {error:#}"));
                    continue;
                }
            };
            let both = [
                Subject::single(&self.options.server, &own[0]).await?,
                Subject::single(&self.options.reference, &own[1]).await?,
            ];
            for (subject, (throttle, _)) in both.iter().zip(&volumes) {
                subject.fill("cloud", keys, update).await?;
                std::fs::write(
                    throttle.0.join("cgroup.procs"),
                    subject.processes[0].id().to_string(),
                )?;
            }
            // A server may absorb a short load in memory, and write it while the other server is measured.
            let time = Duration::from_secs(5 * self.options.seconds);
            self.measure(case, &both, |who| {
                let kv = both[who].kv();
                closed_loop(200, time, move |number| {
                    let mut kv = kv.clone();
                    async move { kv.put(update(list_key("cloud", number % keys))).await.map(drop) }
                })
            })
            .await?;
        }
        Ok(())
    }

    /// Measures the small client while one member's disk is slow or hangs, on both servers alternately.
    pub(super) async fn disks(&mut self, directory: &Path) -> Result<()> {
        for (role, place) in [("a follower", 1), ("the leader", 0)] {
            for (what, hangs) in [("is slow", false), ("hangs", true)] {
                let case = format!("{role} whose {DISK_CASE} {what}");
                if !self.wants(&case) {
                    continue;
                }
                for (binary, who) in
                    [&self.options.server, &self.options.reference].into_iter().zip(NAMES)
                {
                    let own = directory.join(format!("{case} {who}").replace(' ', "-"));
                    let mut disks = Vec::new();
                    for member in 0..3 {
                        let at = own.join(format!("m{member}/data"));
                        let disk = Disk::mount(&own.join(format!("{member}.img")), &at);
                        match disk {
                            Ok(disk) => disks.push(disk),
                            Err(error) => {
                                self.notes.push(format!("skipped: {case}, because {error}"));
                                return Ok(());
                            }
                        }
                    }
                    let subject = Subject::cluster(binary, &own).await?;
                    let log = &subject.plans[place].log;
                    let disk = disks.iter().find(|disk| disk.at.parent() == log.parent());
                    let disk = disk.context("a member has no disk of its own")?;
                    let time = Duration::from_secs(self.options.disk_seconds);
                    let noise = async {
                        let _disturbance = disk.disturb(hangs)?;
                        tokio::time::sleep(time).await;
                        Ok(())
                    };
                    let noise = beside(&subject, 1 - place, noise, time, case.clone(), who).await?;
                    println!("{}", noise.row());
                    self.noises.push(noise);
                    drop(subject);
                }
            }
        }
        Ok(())
    }
}
