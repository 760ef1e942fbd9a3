//! Finds the available restore points, from the listings or by reading every object.

use std::collections::BTreeSet;

use futures_util::StreamExt;

use super::Archive;
use crate::Error;
use crate::format::{
    BASES, Base, LOG, MISSING, PARTS, Position, label_of, segment_name, sequence_of,
};

/// The content of an archive. [`Archive::problems`] has the unusable objects.
#[derive(Debug, Default)]
pub struct Inventory {
    /// The periods that can be restored, oldest first.
    pub windows: Vec<Window>,
    /// Whether the last window reaches the end of the log.
    pub has_latest: bool,
    /// The number of usable bases.
    pub bases: usize,
    /// The stored size of all bases.
    pub base_bytes: u64,
    /// The number of segments.
    pub segments: usize,
    /// Their stored size.
    pub segment_bytes: u64,
    /// The objects whose names no archiver makes. Nobody reads or deletes them.
    pub foreign_objects: Vec<String>,
}

/// A period in which every revision can be restored. Times are milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The first revision and the last one.
    pub revisions: (i64, i64),
    /// The first time and the last one.
    pub times_ms: (u64, u64),
}

impl Archive {
    /// Makes an inventory. Without `verify`, it finds all missing objects, but only the damage that this reader has met.
    ///
    /// # Errors
    /// If the bucket fails.
    pub async fn inventory(&self, verify: bool) -> Result<Inventory, Error> {
        (self.progress)("listing the objects");
        // NB: Find the end first. A listing can lack a segment that is written meanwhile, and have the one after it.
        let last = self.head().await?.position.sequence;
        let (log, parts) = (self.list(LOG, "").await?, self.list(PARTS, "").await?);
        // NB: List the bases last, because the archiver deletes an old base before everything that the base needs.
        let bases = self.list(BASES, "").await?;
        let sequences: BTreeSet<u64> = log.iter().filter_map(|it| sequence_of(&it.name)).collect();
        let names: BTreeSet<&String> = parts.iter().chain(&bases).map(|it| &it.name).collect();
        let foreign_objects =
            log.iter().map(|it| &it.name).filter(|name| sequence_of(name).is_none());
        let mut inventory = Inventory {
            base_bytes: parts.iter().chain(&bases).map(|it| it.bytes).sum(),
            segments: sequences.len(),
            segment_bytes: log.iter().map(|it| it.bytes).sum(),
            foreign_objects: foreign_objects
                .chain(names.iter().copied().filter(|name| label_of(name).is_none()))
                .cloned()
                .collect(),
            ..Inventory::default()
        };
        let mut covered = None;
        for base in self.bases.iter().filter(|base| names.contains(&base.name())) {
            if !self.has_parts(base, &names, verify).await? {
                continue;
            }
            inventory.bases += 1;
            if covered < Some(base.after.sequence) {
                let end = if verify {
                    self.read_to_end(base, last).await?
                } else {
                    self.search_end(base, last, &sequences).await?
                };
                covered = Some(end.sequence);
                inventory.windows.push(Window {
                    revisions: (base.revision, end.revision.max(base.revision)),
                    times_ms: (base.time_ms, end.complete_ms.max(base.time_ms)),
                });
            }
        }
        // A long check can meet objects that `--keep` has deleted since the listings.
        let oldest = self
            .list(BASES, "")
            .await?
            .iter()
            .find_map(|it| label_of(&it.name))
            .unwrap_or_default();
        self.unusable().retain(|name, _| match sequence_of(name) {
            Some(sequence) => sequence >= oldest.0,
            None => label_of(name).is_none_or(|label| label >= oldest),
        });
        inventory.has_latest = covered == Some(last);
        Ok(inventory)
    }

    async fn has_parts(
        &self,
        base: &Base,
        listed: &BTreeSet<&String>,
        verify: bool,
    ) -> Result<bool, Error> {
        if verify {
            self.tolerate(self.parts(base, |_| Ok(())).await)?;
        }
        let names = || (0..base.parts.len()).map(|number| base.part_name(number));
        let mut unusable = self.unusable();
        unusable.extend(names().filter(|name| !listed.contains(name)).map(|name| (name, MISSING)));
        Ok(!names().any(|name| unusable.contains_key(&name)))
    }

    /// Returns the last position that a base reaches, by reading all segments.
    async fn read_to_end(&self, base: &Base, last: u64) -> Result<Position, Error> {
        let (mut end, mut segments) = (base.after.clone(), self.segments(base, last));
        while let Some(read) = segments.next().await {
            match self.tolerate(read) {
                Ok(Some(segment)) => end = segment.end,
                Ok(None) | Err(Error::RestorePoint(_)) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(end)
    }

    /// Returns the last position that a base reaches, by reading one segment of each later run.
    async fn search_end(
        &self,
        base: &Base,
        last: u64,
        listed: &BTreeSet<u64>,
    ) -> Result<Position, Error> {
        let is_bad = |sequence: &u64| {
            !listed.contains(sequence) || self.unusable().contains_key(&segment_name(*sequence))
        };
        let mut sequence = last;
        if let Some(bad) = (base.after.sequence + 1..=last).find(is_bad) {
            self.unusable().entry(segment_name(bad)).or_insert(MISSING);
            sequence = bad - 1;
        }
        while sequence > base.after.sequence {
            sequence = match self.tolerate(self.segment(sequence).await)? {
                Some((segment, _)) if segment.end.run == base.after.run => return Ok(segment.end),
                Some((segment, _)) => segment.end.run.clamp(1, sequence) - 1,
                None => sequence - 1,
            };
        }
        Ok(base.after.clone())
    }
}
