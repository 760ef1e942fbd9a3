//! Measures a small client while one member's disk is slow or hangs.
//!
//! Each member has a file system of its own, in an image file. `FIFREEZE` stops all writes to it
//! until `FITHAW`. A disk that freezes again and again is slow, and one that stays frozen hangs.
//! This needs the permission to mount.
//!
//! The small client uses a member whose disk is healthy.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use harness::Disk;

use super::neighbours::{Noise, beside};
use super::subject::Subject;
use super::{Bench, NAMES};

/// The common part of these cases' names, for `--only`.
pub(super) const DISK_CASE: &str = "disk";

/// A write to a slow disk waits up to this long. A write to the healthy one takes less than a
/// hundredth.
const SLOW: Duration = Duration::from_millis(50);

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
                        let disk = Disk::create(&own.join(format!("{member}.img")), &at, 2 << 30);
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
                    let disk = disks.iter().find(|disk| disk.path("").parent() == log.parent());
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
