//! Measures client latency while one member's disk is slow or hung.
//!
//! Each member gets its own file system in an image file, which requires permission to mount. The
//! `FIFREEZE` ioctl blocks all writes to a file system until `FITHAW`: freezing it repeatedly
//! emulates a slow disk, and leaving it frozen emulates a hung one. The images are in memory by
//! default, because images on one real disk wait for each other's syncs.
//!
//! The probe client (see `neighbours.rs`) always connects to a member with a healthy disk.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use harness::Disk;

use super::neighbours::{ProbeRow, probe_during};
use super::subject::Subject;
use super::{Bench, NAMES};

/// The substring of these cases' names that selects them with `--only`.
pub(super) const DISK_CASE: &str = "disk";

/// How long each freeze of a slow disk lasts. A write to a healthy disk takes less than 1 % of
/// this.
const SLOW: Duration = Duration::from_millis(50);

impl Bench {
    pub(super) async fn disks(&mut self, directory: &Path) -> Result<()> {
        // `Subject` puts the leader at index 0.
        for (role, victim) in [("a follower", 1), ("the leader", 0)] {
            for (what, pause) in [("is slow", SLOW), ("hangs", Duration::MAX)] {
                let case = format!("{role} whose {DISK_CASE} {what}");
                if !self.wants(&case) {
                    continue;
                }
                for (binary, who) in
                    [self.options.server.clone(), self.options.reference.clone()].iter().zip(NAMES)
                {
                    let own = directory.join(format!("{case} {who}").replace(' ', "-"));
                    let images = tempfile::tempdir_in(&self.options.disk_images)?;
                    let mut disks = Vec::new();
                    for member in 0..3 {
                        let at = own.join(format!("m{member}/data"));
                        let image = images.path().join(format!("{member}.img"));
                        let disk = Disk::create(&image, &at, 2 << 30);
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
                    let log = &subject.plans[victim].log;
                    let disk = disks.iter().find(|disk| disk.path("").parent() == log.parent());
                    let disk = disk.context("a member has no disk of its own")?;
                    let time = Duration::from_secs(self.options.disk_seconds);
                    let noise = async {
                        let _disturbance = disk.disturb(pause)?;
                        tokio::time::sleep(time).await;
                        Ok(())
                    };
                    let result =
                        probe_during(&subject, 1 - victim, noise, time, case.clone(), who).await?;
                    self.report(ProbeRow::HEADING, result.row());
                    drop(subject);
                }
            }
        }
        Ok(())
    }
}
