//! Compares an archive with what the cluster held. Then it damages objects: a reader may reject a restore point, but never change one.

use std::collections::BTreeMap;
use std::sync::Arc;

use mainstay_archive::{Archive, Error, Inventory, RestorePoint, State, millis};
use mainstay_proto::leasepb::Lease;
use mainstay_store::etcdfile::{Image, hash_kv, rows};
use prost::Message;

use super::{Run, TTL_MIN, broken, scratch};
use crate::invariants::Violation;
use crate::runtime::trace::lock;
use crate::scenarios::{Act, must};

/// The number of random revisions, and of random times, that are restored.
const RESTORE_POINTS: usize = 20;

impl Run {
    /// Returns a summary if the archive is right.
    pub(super) async fn judge(&mut self) -> Result<String, Violation> {
        let now_ms = millis(self.client.runtime().wall());
        let (archive, inventory) = self.open().await?;
        let windows = &inventory.windows;
        must(archive.problems().is_empty(), format!("unusable objects: {:?}", archive.problems()))?;
        must(
            archive.inventory(false).await.map_err(broken)?.windows == *windows,
            "the listings promise other restore points",
        )?;
        must(
            inventory.has_latest && (self.compacts || windows.len() == 1),
            format!("the archive has a gap: {windows:?}"),
        )?;
        if let Some(keep) = self.options.keep.filter(|_| !self.compacts) {
            must(
                windows[0].times_ms.0 <= now_ms - millis(keep),
                "a restore point expired too early",
            )?;
        }
        let latest = archive.state(RestorePoint::Latest, &scratch()).await.map_err(broken)?;
        must(
            self.notes.keys().last() == Some(&latest.revision),
            format!("the archive ends at {}", latest.revision),
        )?;
        let leases = self.compare(&latest)?;
        must(
            self.leases.iter().all(|id| leases.get(id).is_none_or(|ttl| *ttl == TTL_MIN + id)),
            format!("wrong TTLs: {leases:?}"),
        )?;
        self.restore_revisions(&archive, &inventory, RESTORE_POINTS).await?;
        let mut exact = 0;
        for _ in 0..RESTORE_POINTS {
            let time_ms = self.rng.between(windows[0].times_ms.0, now_ms);
            exact += usize::from(self.restore_time(&archive, time_ms).await?);
        }
        for _ in 0..3 {
            self.damage().await?;
        }
        Ok(format!(
            "{} revisions in {} segments and {} bases, {} gaps, {exact} of {RESTORE_POINTS} times were known",
            latest.revision,
            inventory.segments,
            inventory.bases,
            windows.len() - 1
        ))
    }

    async fn open(&self) -> Result<(Archive, Inventory), Violation> {
        let archive = Archive::open(Arc::new(self.bucket.clone()), Default::default())
            .await
            .map_err(broken)?;
        let inventory = archive.inventory(true).await.map_err(broken)?;
        Ok((archive, inventory))
    }

    /// Each revision that the inventory promises must be restorable, and each restored one must be right.
    async fn restore_revisions(
        &mut self,
        archive: &Archive,
        inventory: &Inventory,
        count: usize,
    ) -> Act {
        let revisions: Vec<i64> = self.notes.keys().copied().collect();
        for _ in 0..count {
            let revision = *self.rng.pick(&revisions);
            let is_promised = inventory
                .windows
                .iter()
                .any(|it| (it.revisions.0..=it.revisions.1).contains(&revision));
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

    /// The state has no later write, and all writes that are more than a second older. Returns whether the archive knows the time.
    async fn restore_time(&self, archive: &Archive, time_ms: u64) -> Result<bool, Violation> {
        let revision = match archive.state(RestorePoint::Time(time_ms), &scratch()).await {
            Err(Error::RestorePoint(_)) => return Ok(false),
            state => state.map_err(broken)?.revision,
        };
        let is_early =
            self.notes.get(&revision).is_some_and(|it| revision > 1 && it.times_ms.0 > time_ms);
        let is_stale =
            self.notes.get(&(revision + 1)).is_some_and(|it| it.times_ms.1 + 1000 < time_ms);
        must(!is_early && !is_stale, format!("revision {revision} is not the state at {time_ms}"))
            .map(|()| true)
    }

    /// Compares the keys, and the hash of the backup. Returns the TTLs of the backup's leases.
    fn compare(&self, state: &State) -> Result<BTreeMap<i64, i64>, Violation> {
        let (revision, file) = (state.revision, scratch()().map_err(broken)?);
        let note = &self.notes[&revision];
        must(
            state.keys(|_| true).map_err(broken)? == note.keys,
            format!("revision {revision} has other keys"),
        )?;
        state.write_backup(&file).map_err(broken)?;
        let image = Image::open(Box::new(file), "the backup").map_err(broken)?;
        let found = hash_kv(&image, 0).map_err(broken)?;
        // The archiver sees a compaction a little later, and the hash depends on it.
        let is_comparable = !self.compacts || found.compact_revision == note.hash.1;
        must(
            found.hash_revision == revision && (found.hash == note.hash.0 || !is_comparable),
            format!("revision {revision} has another hash"),
        )?;
        let mut leases = BTreeMap::new();
        for row in image.walk().map_err(broken)?.bucket(rows::LEASE).map_err(broken)? {
            let lease = Lease::decode(row.map_err(broken)?.1).map_err(broken)?;
            leases.insert(lease.id, lease.ttl);
        }
        let has_leases = note.keys.iter().all(|kv| kv.lease == 0 || leases.contains_key(&kv.lease));
        must(has_leases, format!("a key of revision {revision} has lost its lease"))
            .map(|()| leases)
    }

    /// Deletes an object, flips a bit in it, or gives it the content of another one. Afterwards, the object is as before.
    async fn damage(&mut self) -> Act {
        let sound = lock(&self.bucket.0).objects.clone();
        let folder = *self.rng.pick(&["log", "log", "bases", "parts", "identity"]);
        let objects: Vec<_> = sound.iter().filter(|(name, _)| name.starts_with(folder)).collect();
        let (name, content) = *self.rng.pick(&objects);
        let mut flipped = content.to_vec();
        flipped[self.rng.index(content.len())] ^= 1;
        match self.rng.below(3) {
            0 => lock(&self.bucket.0).objects.remove(name),
            1 => lock(&self.bucket.0).objects.insert(name.clone(), flipped.into()),
            _ => {
                lock(&self.bucket.0).objects.insert(name.clone(), self.rng.pick(&objects).1.clone())
            }
        };
        let (archive, inventory) = self.open().await?;
        let problems = archive.problems();
        must(
            problems.iter().all(|it| it.contains(name)),
            format!("{name} is damaged, and the report says {problems:?}"),
        )?;
        self.restore_revisions(&archive, &inventory, 4).await?;
        lock(&self.bucket.0).objects = sound;
        Ok(())
    }
}
