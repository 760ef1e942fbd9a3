//! Gives up history, because it is old or because it is lost.
//!
//! Both write a *waiver*. That of an expiry covers all that is older than a base. That of an
//! acknowledgement covers only the objects that it names, and the losses that the log has recorded
//! before a base. Without a waiver, a missing object is a loss, so an emptied bucket or a lifecycle
//! rule cannot pass for an expiry.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::format::{
    BASES, Base, LOG, PARTS, WAIVERS, Waiver, encode_object, label_of, segment_name, waiver_label,
};
use crate::{Archive, Defect, Depth, Error, Scratch, millis};

/// Parts without a base are deleted at this age. Until then, a deposed archiver might still
/// complete them.
const ORPHAN_AGE: Duration = Duration::from_secs(3600);

/// What an expiry deletes.
#[derive(Debug, Default)]
pub struct Expired {
    /// The number of bases.
    pub bases: usize,
    /// The number of segments.
    pub segments: usize,
    /// The oldest restore point that stays, in milliseconds since the Unix epoch.
    pub oldest_ms: u64,
}

impl Archive {
    /// Accepts the losses that show at this depth, and returns them. It deletes nothing.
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

    async fn waive(&self, name: &str, waiver: Waiver) -> Result<(), Error> {
        let stored = self.keys.seal(name, encode_object(&waiver));
        if self.bucket.create(name, stored).await.map_err(Error::Bucket)?
            || self.waiver(name).await? == waiver
        {
            return Ok(());
        }
        Err(Error::object(name, Defect::Taken))
    }

    /// Returns the last of the first bases that are older than `keep`, both by the clients' clocks
    /// and by the bucket's. So one wrong clock deletes nothing.
    async fn last_expired(&self, now_ms: u64, keep: Duration) -> Result<Option<&Base>, Error> {
        let before_last = segment_name(self.head().await?.position.sequence.saturating_sub(1));
        let bucket_ms = self.list(LOG, &before_last).await?.first().map_or(0, |it| it.stored_ms);
        let (listed, mut last) = (self.list(BASES, "").await?, None);
        for base in &self.bases {
            let stored = listed.iter().find(|object| object.name == base.name());
            let ages = [
                now_ms.checked_sub(base.time_ms),
                stored.and_then(|it| bucket_ms.checked_sub(it.stored_ms)),
            ];
            match ages.map(|age| age.map(|age| age >= millis(keep))) {
                [Some(true), Some(true)] => last = Some(base),
                // A time in the future says nothing, so a later base decides.
                [None | Some(true), None | Some(true)] => {}
                _ => break,
            }
        }
        Ok(last)
    }

    /// Deletes what the restore points of the last `keep` do not need. With `is_dry_run`, it only
    /// counts.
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
        let (Some(first), Some(newest)) = (self.bases.first(), self.bases.last()) else {
            return Ok(Expired::default());
        };
        let oldest = self.last_expired(millis(now), keep).await?;
        let is_old = |label| oldest.is_some_and(|oldest| label < oldest.label());
        let names = async |folder| {
            let listed = self.list(folder, "").await?.into_iter();
            Ok::<Vec<_>, Error>(
                listed.filter_map(|it| Some((waiver_label(&it.name)?.0, it.name))).collect(),
            )
        };
        let (mut parts, mut bases) = (names(PARTS).await?, names(BASES).await?);
        let (mut waivers, mut sequences) = (names(WAIVERS).await?, Vec::new());
        let labels: BTreeSet<_> = bases.iter().map(|(label, _)| *label).collect();
        bases.retain(|(label, _)| is_old(*label));
        let mut has_waiver = false;
        // The parts go last. So after a crash, they show that segments may be left.
        if let Some(oldest) =
            oldest.filter(|_| !bases.is_empty() || parts.iter().any(|it| is_old(it.0)))
        {
            // Everything will depend on this base, so it must be sound.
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
            // An upload can take any time, so only a later base shows that it was given up.
            let is_named = self
                .bases
                .iter()
                .flat_map(Base::predecessors)
                .any(|it| label_of(it) == Some(*label));
            // Somebody may still put a lost description back.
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
