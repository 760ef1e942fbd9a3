//! Finds the available restore points, from the listings or by reading every object.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt;

use super::Archive;
use crate::Error;
use crate::format::{
    BASES, Base, FRAME_BYTES, LOG, Label, MISSING, PARTS, Position, WAIVERS, WRONG_SIZE,
    label_after, label_of, segment_name, sequence_of,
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
    /// The end of the log.
    pub(crate) end: Position,
    /// When the bucket has stored the last segment, by its own clock.
    pub(crate) stored_ms: Option<u64>,
    /// The newest usable base.
    pub(crate) newest: Option<Base>,
    /// Sentences about lost history that no waiver covers, by the first label of a base that they do not affect.
    pub(crate) losses: BTreeMap<Label, Vec<String>>,
    /// Sentences about wrong objects that no restore needs.
    pub(crate) strays: Vec<String>,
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
        // NB: Find the end first. A listing can lack a segment that is written meanwhile, and have the one after it.
        self.survey(self.head().await?.position, 0, verify).await
    }

    /// Makes an inventory of the log from the segment `first` up to `end`, and of the bases.
    pub(crate) async fn survey(
        &self,
        end: Position,
        first: u64,
        verify: bool,
    ) -> Result<Inventory, Error> {
        (self.progress)("listing the objects");
        let before = first.checked_sub(1).map(segment_name).unwrap_or_default();
        let (log, parts) = (self.list(LOG, &before).await?, self.list(PARTS, "").await?);
        // NB: List in this order. An expiry writes its waiver, and then deletes an old base before everything that the base needs.
        let bases = self.list(BASES, "").await?;
        let sequences: BTreeSet<u64> = log.iter().filter_map(|it| sequence_of(&it.name)).collect();
        let sizes: BTreeMap<&String, u64> =
            parts.iter().chain(&bases).map(|it| (&it.name, it.bytes)).collect();
        let foreign = log.iter().map(|it| &it.name).filter(|name| sequence_of(name).is_none());
        let foreign = foreign.chain(sizes.keys().copied().filter(|name| label_of(name).is_none()));
        let last = segment_name(end.sequence);
        let mut inventory = Inventory {
            base_bytes: sizes.values().sum(),
            segments: sequences.len(),
            segment_bytes: log.iter().map(|it| it.bytes).sum(),
            stored_ms: log.iter().rfind(|it| it.name == last).map(|it| it.stored_ms),
            strays: foreign
                .map(|name| format!("the object {name} does not belong to this archive"))
                .collect(),
            ..Inventory::default()
        };
        let short =
            log.into_iter().filter(|it| it.bytes <= FRAME_BYTES && sequence_of(&it.name).is_some());
        self.unusable().extend(short.map(|it| (it.name, WRONG_SIZE)));
        let mut covered = None;
        for base in self.bases.iter().filter(|base| sizes.contains_key(&base.name())) {
            if !self.has_parts(base, &sizes, verify).await? {
                continue;
            }
            (inventory.bases, inventory.newest) = (inventory.bases + 1, Some(base.clone()));
            if covered < Some(base.after.sequence) && base.after.sequence >= first {
                let reached = if verify {
                    self.read_to_end(base, end.sequence).await?
                } else {
                    self.search_end(base, end.sequence, &sequences).await?
                };
                covered = Some(reached.sequence);
                inventory.windows.push(Window {
                    revisions: (base.revision, reached.revision.max(base.revision)),
                    times_ms: (base.time_ms, reached.reached_ms(base)),
                });
            }
        }
        inventory.has_latest = covered == Some(end.sequence);
        // Each base names the one before it, and the log names the newest one.
        let named = self
            .bases
            .iter()
            .map(|base| &base.previous)
            .chain(end.upkeep.iter().map(|it| &it.base));
        let missing = named.filter(|name| !name.is_empty() && !sizes.contains_key(name));
        self.unusable().extend(missing.map(|name| (name.clone(), MISSING)));
        inventory.end = end;
        self.find_losses(&mut inventory, &sequences, first).await?;
        Ok(inventory)
    }

    /// Sorts the unusable objects into losses and strays, and forgets those that are waived.
    async fn find_losses(
        &self,
        inventory: &mut Inventory,
        listed: &BTreeSet<u64>,
        first: u64,
    ) -> Result<(), Error> {
        let Inventory { end, losses, strays, .. } = inventory;
        let oldest = self.bases.first().map_or(0, |base| base.after.sequence);
        let mut start = (end.upkeep.as_ref().map_or(oldest, |it| it.promised_after), 0);
        for waiver in self.list(WAIVERS, "").await?.iter().rev() {
            match (label_of(&waiver.name), self.check_waiver(&waiver.name).await) {
                (Some(label), Ok(())) => {
                    start = start.max(label);
                    break;
                }
                (_, Err(Error::Object { problem: MISSING, .. }) | Ok(())) => {}
                (_, Err(error @ Error::Object { .. })) => strays.push(error.to_string()),
                (_, Err(error)) => return Err(error),
            }
        }
        let mut unusable = self.unusable();
        unusable.retain(|name, _| label_after(name).is_none_or(|label| label > start));
        let mut next = start.0.max(first) + 1;
        let mut holes = Vec::new();
        for present in listed
            .range(next..)
            .copied()
            .take_while(|it| *it <= end.sequence)
            .chain([end.sequence + 1])
        {
            if present > next {
                let (from, to) = (segment_name(next), segment_name(present - 1));
                let text = match from == to {
                    true => Error::object(&from, MISSING).to_string(),
                    false => format!("the objects {from} to {to} are missing"),
                };
                losses.entry((present - 1, 0)).or_default().push(text);
                holes.push(from..=to);
            }
            next = present + 1;
        }
        for (name, problem) in
            unusable.iter().filter(|it| !holes.iter().any(|hole| hole.contains(it.0)))
        {
            let text = Error::object(name, problem).to_string();
            // An object beyond the end of the log is no part of the history.
            match label_after(name).filter(|label| label.0 <= end.sequence) {
                Some(label) => losses.entry(label).or_default().push(text),
                None => strays.push(text),
            }
        }
        if let Some(upkeep) = end.upkeep.as_ref().filter(|it| it.loss_label() > start) {
            let found = losses.entry(upkeep.loss_label()).or_default();
            if found.is_empty() {
                found.extend(
                    upkeep.loss.iter().map(|it| format!("an archiver has found that {}", it.text)),
                );
            }
        }
        Ok(())
    }

    async fn has_parts(
        &self,
        base: &Base,
        sizes: &BTreeMap<&String, u64>,
        verify: bool,
    ) -> Result<bool, Error> {
        if verify {
            self.tolerate(self.parts(base, |_, _| Ok(())).await)?;
        }
        let (mut unusable, mut has_all) = (self.unusable(), true);
        for number in 0..base.parts.len() {
            let name = base.part_name(number);
            // The first release did not record the sizes.
            match (sizes.get(&name), base.part_bytes.get(number)) {
                (None, _) => drop(unusable.insert(name.clone(), MISSING)),
                (Some(size), stated) if *size == 0 || stated.is_some_and(|it| it != size) => {
                    unusable.insert(name.clone(), WRONG_SIZE);
                }
                _ => {}
            }
            has_all &= !unusable.contains_key(&name);
        }
        Ok(has_all)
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
