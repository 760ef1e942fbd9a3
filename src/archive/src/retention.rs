//! Expires old history, and acknowledges lost history.
//!
//! Both write a *waiver*, a record that objects may be missing. An expiry's waiver covers
//! everything older than some base. An acknowledgement's waiver covers only the objects that it
//! lists, and the losses that the log has recorded before some base. Without a waiver, a missing
//! object is a loss, so an emptied bucket or a lifecycle rule cannot pass for an expiry.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::format::{
    BASES, Base, LOG, PARTS, WAIVERS, Waiver, encode_object, label_of, segment_name, waiver_label,
};
use crate::{Archive, Defect, Depth, Error, Scratch, millis};

/// Parts that belong to no base are deleted at this age. Until then, an archiver that is no longer
/// the writer might still finish its upload.
const ORPHAN_AGE: Duration = Duration::from_secs(3600);

/// What an expiry deletes.
#[derive(Debug, Default)]
pub struct Expired {
    pub bases: usize,
    pub segments: usize,
    /// The time of the oldest remaining restore point, in milliseconds since the Unix epoch.
    pub oldest_ms: u64,
}

impl Archive {
    /// Accepts the losses that a health check at `depth` finds, so that they are no longer
    /// reported. It records them in a waiver, deletes nothing, and returns their descriptions.
    ///
    /// # Errors
    /// If the bucket fails, or if no usable base follows the losses.
    pub async fn acknowledge(&self, depth: Depth, scratch: &Scratch) -> Result<Vec<String>, Error> {
        let (inventory, restore) = self.examine(depth, scratch).await?;
        if let Err(error @ (Error::Bucket(_) | Error::Local(_))) = restore {
            return Err(error);
        }
        let Some((last, _)) = inventory.losses.last_key_value() else {
            return Ok(Vec::new());
        };
        let base = self.bases.last().filter(|base| base.label() >= *last);
        let Some(base) = base.filter(|_| inventory.has_latest && restore.is_ok()) else {
            return Err(Error::RestorePoint(
                "no usable base follows the loss. Wait for the archiver's next one, or start \
                 `archive run` with --new-base"
                    .to_owned(),
            ));
        };
        let start = format!("{}.", base.name_in(WAIVERS));
        let earlier = self.list(WAIVERS, &start).await?;
        let numbers =
            earlier.iter().filter_map(|it| it.name.strip_prefix(&start)?.parse::<u32>().ok());
        let name = format!("{start}{:03}", numbers.max().map_or(1, |last| u64::from(last) + 1));
        self.waive(&name, Waiver { identity: base.identity, lost: inventory.lost }).await?;
        Ok(inventory.losses.values().flatten().map(ToString::to_string).collect())
    }

    /// Stores a waiver. It also succeeds if an identical one already exists under `name`.
    async fn waive(&self, name: &str, waiver: Waiver) -> Result<(), Error> {
        let stored = self.keys.seal(name, encode_object(&waiver));
        if self.bucket.create(name, stored).await.map_err(Error::Bucket)?
            || self.waiver(name).await? == waiver
        {
            return Ok(());
        }
        Err(Error::object(name, Defect::Taken))
    }

    /// Returns the newest base that is older than `keep`, scanning from the oldest and stopping at
    /// the first young one. A base must be old by both `now_ms` and the bucket's timestamps, so a
    /// single wrong clock deletes nothing.
    async fn last_expired(&self, now_ms: u64, keep: Duration) -> Result<Option<&Base>, Error> {
        // The timestamp of the last segment stands in for the bucket's current time.
        let before_last = segment_name(self.head().await?.position.sequence.saturating_sub(1));
        let bucket_ms = self.list(LOG, &before_last).await?.first().map_or(0, |it| it.stored_ms);
        let listed = self.list(BASES, "").await?;
        let mut last = None;
        for base in &self.bases {
            let stored = listed.iter().find(|object| object.name == base.name());
            let ages = [
                now_ms.checked_sub(base.time_ms),
                stored.and_then(|it| bucket_ms.checked_sub(it.stored_ms)),
            ];
            match ages.map(|age| age.map(|age| age >= millis(keep))) {
                [Some(true), Some(true)] => last = Some(base),
                // The age is unknown, for example because a timestamp is in the future. Keep
                // scanning: this base expires once a later one is old enough.
                [None | Some(true), None | Some(true)] => {}
                _ => break,
            }
        }
        Ok(last)
    }

    /// Deletes the objects that are not needed to restore any point within the last `keep`. With
    /// `is_dry_run`, it only counts them.
    ///
    /// # Errors
    /// If the bucket fails, or if the base that would become the oldest one is not usable. An
    /// expiry can be repeated at any time.
    pub async fn expire(
        &self,
        now: Duration,
        keep: Duration,
        is_dry_run: bool,
    ) -> Result<Expired, Error> {
        let Some(first) = self.bases.first() else { return Ok(Expired::default()) };
        let newest = self.bases.last().unwrap_or(first);
        let oldest = self.last_expired(millis(now), keep).await?;
        let is_old = |label| oldest.is_some_and(|oldest| label < oldest.label());
        let names = async |folder| {
            let listed = self.list(folder, "").await?.into_iter();
            Ok::<Vec<_>, Error>(
                listed.filter_map(|it| Some((waiver_label(&it.name)?.0, it.name))).collect(),
            )
        };
        let mut parts = names(PARTS).await?;
        let mut bases = names(BASES).await?;
        let mut waivers = names(WAIVERS).await?;
        let mut sequences = Vec::new();
        let labels: BTreeSet<_> = bases.iter().map(|(label, _)| *label).collect();
        bases.retain(|(label, _)| is_old(*label));
        let mut has_waiver = false;
        // Parts are deleted last. So old parts without a base mean that an expiry was interrupted,
        // and may have left segments too.
        if let Some(oldest) =
            oldest.filter(|_| !bases.is_empty() || parts.iter().any(|it| is_old(it.0)))
        {
            // Verify the oldest base that stays, before deleting the older ones that a restore
            // could fall back on.
            self.parts(oldest, |_, _| Ok(())).await?;
            sequences = self.sequences(0).await?;
            sequences.retain(|sequence| *sequence < oldest.after.sequence);
            if !is_dry_run {
                self.waive(
                    &oldest.name_in(WAIVERS),
                    Waiver { identity: oldest.identity, lost: Vec::new() },
                )
                .await?;
                has_waiver = true;
            }
        } else {
            waivers.clear();
        }
        waivers.retain(|(label, _)| is_old(*label));
        parts.retain(|(label, _)| {
            // If a base's manifest is lost but a later base refers to it, keep its parts. An
            // operator may still put the manifest back.
            let is_named = self
                .bases
                .iter()
                .flat_map(Base::predecessors)
                .any(|it| label_of(it) == Some(*label));
            // An upload can take arbitrarily long, so it counts as abandoned only once a later base
            // exists.
            let is_orphan = !labels.contains(label)
                && !is_named
                && *label < newest.label()
                && label.1 + millis(ORPHAN_AGE) < millis(now);
            is_old(*label) || is_orphan
        });
        let oldest_ms = oldest.unwrap_or(first).time_ms;
        let expired = Expired { bases: bases.len(), segments: sequences.len(), oldest_ms };
        if is_dry_run {
            return Ok(expired);
        }
        let deletes_history = !(bases.is_empty() && sequences.is_empty() && waivers.is_empty());
        assert!(has_waiver || !deletes_history, "history would go without a waiver: {expired:?}");
        let delete = async |names| self.bucket.delete(names).await.map_err(Error::Bucket);
        delete(bases.into_iter().map(|(_, name)| name).collect()).await?;
        for (at, some) in sequences.chunks(10_000).enumerate() {
            (self.progress)(&format!("deleted {} of {} segments", at * 10_000, sequences.len()));
            delete(some.iter().copied().map(segment_name).collect()).await?;
        }
        delete(waivers.into_iter().chain(parts).map(|(_, name)| name).collect()).await?;
        Ok(expired)
    }
}
