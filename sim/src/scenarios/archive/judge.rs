//! Compares older restore points with the cluster's recorded states. A restore may fail, but must
//! never return a state that the cluster didn't have.

use mainstay_archive::{Archive, Error, Inventory, RestorePoint};

use super::status::TOLERANCE_MS;
use super::{Run, SimBucket, scratch, violation};
use crate::invariants::Violation;
use crate::scenarios::{Act, must};

/// How many random revisions, and how many random times, are restored at the end.
const RESTORE_POINTS: usize = 10;

impl Run {
    /// Runs the final checks on the archive, and returns a one-line summary.
    pub(super) async fn judge(&mut self) -> Result<String, Violation> {
        let bucket = self.bucket.frozen();
        let (archive, inventory) = self.survey(&bucket).await?;
        let windows = &inventory.windows;
        let has_gaps = self.source.compacts || self.harm.is_damaged || self.harm.is_restored;
        must(
            inventory.has_latest && (has_gaps || windows.len() == 1),
            format!("the archive has a gap: {windows:?}"),
        )?;
        let worker = self.source.client.runtime().worker("verification");
        let verified = archive.verify(Some(&self.source.client), &scratch(), &worker).await;
        let revision = verified.map_err(violation)?.revision;
        must(revision == self.source.revision(), format!("the archive ends at {revision}"))?;
        self.restore_revisions(&archive, &inventory, RESTORE_POINTS).await?;
        let mut exact = 0;
        for _ in 0..RESTORE_POINTS {
            let time_ms = self.rng.between(bucket.stored("bases")[0].1, self.now_ms());
            exact += usize::from(self.restore_time(&bucket, time_ms).await?);
        }
        if !self.harm.is_damaged {
            let problems = archive.problems();
            must(problems.is_empty(), format!("unusable objects: {problems:?}"))?;
            must(
                archive.inventory(false).await.map_err(violation)?.windows == *windows,
                "the listings promise other restore points",
            )?;
            self.restore_after_damage(&bucket.frozen()).await?;
        }
        Ok(format!(
            "{revision} revisions in {} segments and {} bases, {} gaps, {exact} of \
             {RESTORE_POINTS} times were known",
            inventory.segments,
            inventory.bases,
            windows.len() - 1
        ))
    }

    async fn survey(&self, bucket: &SimBucket) -> Result<(Archive, Inventory), Violation> {
        let archive = self.open(bucket).await.map_err(violation)?;
        let inventory = archive.inventory(true).await.map_err(violation)?;
        Ok((archive, inventory))
    }

    /// Restores `count` random revisions. Those that the inventory lists must be restorable, and
    /// every restore that succeeds must be correct.
    async fn restore_revisions(
        &mut self,
        archive: &Archive,
        inventory: &Inventory,
        count: usize,
    ) -> Act {
        for _ in 0..count {
            let revision = self.rng.pick(&self.source.notes).revision;
            let is_promised = inventory
                .windows
                .iter()
                .any(|it| (it.first_revision..=it.last_revision).contains(&revision));
            match archive.state(RestorePoint::Revision(revision), &scratch()).await {
                Ok(state) => {
                    must(
                        state.revision == revision,
                        format!("revision {} stands for {revision}", state.revision),
                    )?;
                    self.compare(&state)?;
                }
                Err(error) => {
                    must(!is_promised, format!("revision {revision} was promised: {error}"))?
                }
            }
        }
        Ok(())
    }

    /// Restores to `time_ms`, and checks that the result has no later write and lacks none that is
    /// more than a second older (allowing for `skew_ms`). Returns `false` if the archive can't
    /// restore that time.
    pub(super) async fn restore_time(
        &self,
        bucket: &SimBucket,
        time_ms: u64,
    ) -> Result<bool, Violation> {
        let state =
            async { self.open(bucket).await?.state(RestorePoint::Time(time_ms), &scratch()).await };
        let state = match state.await {
            Err(Error::RestorePoint(_)) => return Ok(false),
            Err(_) if self.harm.is_damaged => return Ok(false),
            state => state.map_err(violation)?,
        };
        let first_ms = time_ms - TOLERANCE_MS - self.skew_ms.0;
        let last_ms = time_ms + self.skew_ms.1;
        let keys = state.keys(|_| true).map_err(violation)?;
        let mut notes =
            self.source.notes.iter().filter(|it| it.since_ms <= last_ms && it.until_ms >= first_ms);
        let is_right = notes.any(|it| it.revision == state.revision && it.keys == keys);
        must(is_right, format!("revision {} is not the state at {time_ms}", state.revision))
            .map(|()| true)
    }

    /// Damages one object. The report must blame only that object, and the restore points that it
    /// still lists must be correct.
    async fn restore_after_damage(&mut self, bucket: &SimBucket) -> Act {
        let (what, _) = self.damage(bucket);
        // Losing a waiver makes the report list the objects that it covered as missing.
        if what.starts_with("waivers") {
            return Ok(());
        }
        let (archive, inventory) = self.survey(bucket).await?;
        let problems = archive.problems();
        let name = what.split(' ').next().unwrap_or_default();
        must(
            problems.iter().all(|it| it.contains(name)),
            format!("{what}, and the report says {problems:?}"),
        )?;
        self.restore_revisions(&archive, &inventory, 4).await
    }
}
