//! Expires old history, and acknowledges lost history.
//!
//! Both write a *waiver*, a record that objects may be missing. An expiry's waiver covers
//! everything older than some base. An acknowledgement's waiver covers only the objects that it
//! lists, and the losses that the log has recorded before some base. Without a waiver, a missing
//! object is a loss, so an emptied bucket or a lifecycle rule cannot pass for an expiry.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::format::{
    BASES, Base, LOG, Label, PARTS, WAIVERS, Waiver, encode_object, label_of, segment_name,
    waiver_label,
};
use crate::{Archive, Defect, Depth, Error, Scratch, millis};

/// Parts that belong to no base are deleted at this age. Until then, an archiver that is no longer
/// the writer might still finish its upload.
const ORPHAN_AGE: Duration = Duration::from_secs(3600);

/// An expiry deletes this many segments between two progress messages.
const SEGMENTS_PER_DELETE: usize = 10_000;

/// A base, a part or a waiver in a listing.
struct Labelled {
    label: Label,
    name: String,
}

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
        let is_restorable = inventory.has_latest && restore.is_ok();
        let Some(base) = self.bases.last().filter(|base| is_restorable && base.label() >= *last)
        else {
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
        let is_created = self.bucket.create(name, stored).await.map_err(Error::Bucket)?;
        if is_created || self.waiver(name).await? == waiver {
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
            let own_age = now_ms.checked_sub(base.time_ms);
            let bucket_age = stored.and_then(|it| bucket_ms.checked_sub(it.stored_ms));
            let is_young = |age: Option<u64>| age.is_some_and(|age| age < millis(keep));
            if is_young(own_age) || is_young(bucket_age) {
                break;
            }
            // An age can be unknown, for example because a timestamp is in the future. Keep
            // scanning: such a base expires once a later one is old enough.
            if own_age.is_some() && bucket_age.is_some() {
                last = Some(base);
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
        let oldest = self.last_expired(millis(now), keep).await?;
        let is_old = |it: &Labelled| oldest.is_some_and(|oldest| it.label < oldest.label());
        let mut parts = self.list_labelled(PARTS).await?;
        let mut bases = self.list_labelled(BASES).await?;
        let mut waivers = self.list_labelled(WAIVERS).await?;
        let listed_bases: BTreeSet<Label> = bases.iter().map(|base| base.label).collect();
        bases.retain(is_old);

        // Since parts are deleted last, old parts without a base mean that an expiry was
        // interrupted, and may have left segments too.
        let has_old_history = !bases.is_empty() || parts.iter().any(is_old);
        let mut sequences = Vec::new();
        let mut has_waiver = false;
        if let Some(oldest) = oldest
            && has_old_history
        {
            // Verify the oldest base that stays, before deleting the older ones that a restore
            // could fall back on.
            self.parts(oldest, |_, _| Ok(())).await?;
            sequences = self.sequences(0).await?;
            sequences.retain(|sequence| *sequence < oldest.after.sequence);
            if !is_dry_run {
                let waiver = Waiver { identity: oldest.identity, lost: Vec::new() };
                self.waive(&oldest.name_in(WAIVERS), waiver).await?;
                has_waiver = true;
            }
        } else {
            waivers.clear();
        }
        waivers.retain(is_old);
        parts.retain(|part| is_old(part) || self.is_orphan(part.label, &listed_bases, now));

        let oldest_ms = oldest.unwrap_or(first).time_ms;
        let expired = Expired { bases: bases.len(), segments: sequences.len(), oldest_ms };
        if is_dry_run {
            return Ok(expired);
        }

        let deletes_history = !(bases.is_empty() && sequences.is_empty() && waivers.is_empty());
        assert!(has_waiver || !deletes_history, "history would go without a waiver: {expired:?}");
        let delete = async |names| self.bucket.delete(names).await.map_err(Error::Bucket);
        delete(bases.into_iter().map(|base| base.name).collect()).await?;
        for (at, some) in sequences.chunks(SEGMENTS_PER_DELETE).enumerate() {
            let deleted = at * SEGMENTS_PER_DELETE;
            (self.progress)(&format!("deleted {deleted} of {} segments", sequences.len()));
            delete(some.iter().copied().map(segment_name).collect()).await?;
        }
        delete(waivers.into_iter().chain(parts).map(|it| it.name).collect()).await?;
        Ok(expired)
    }

    /// Lists the objects in `folder` whose names have a label.
    async fn list_labelled(&self, folder: &str) -> Result<Vec<Labelled>, Error> {
        let mut labelled = Vec::new();
        for object in self.list(folder, "").await? {
            if let Some((label, _)) = waiver_label(&object.name) {
                labelled.push(Labelled { label, name: object.name });
            }
        }
        Ok(labelled)
    }

    /// Returns `true` if the parts with this label are what is left of an abandoned upload.
    fn is_orphan(&self, label: Label, listed_bases: &BTreeSet<Label>, now: Duration) -> bool {
        // If a base's manifest is lost but a later base refers to it, keep its parts. An operator
        // may still put the manifest back.
        let mut named = self.bases.iter().flat_map(Base::predecessors);
        let is_named = named.any(|name| label_of(name) == Some(label));
        // An upload can take arbitrarily long, so it counts as abandoned only once a later base
        // exists.
        let has_later_base = self.bases.last().is_some_and(|newest| label < newest.label());
        !listed_bases.contains(&label)
            && !is_named
            && has_later_base
            && label.time_ms.saturating_add(millis(ORPHAN_AGE)) < millis(now)
    }
}
