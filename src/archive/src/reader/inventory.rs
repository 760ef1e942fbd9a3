//! Finds the available restore points, from the listings or by reading every object.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use futures_util::StreamExt;

use super::{Archive, RestorePoint};
use crate::format::{
    BASES, Base, FRAME_BYTES, GROUP_SEGMENTS, LOG, Label, Loss, Names, PARTS, Position, WAIVERS,
    WaiverKind, group_name, label_after, label_of, segment_name, sequence_of, waiver_label,
};
use crate::{Defect, Error, Object, date};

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
    pub segments: usize,
    /// The stored size of all segments.
    pub segment_bytes: u64,
    /// The end of the log.
    pub(crate) end: Position,
    /// The bucket's own timestamp of the last segment.
    pub(crate) stored_ms: Option<u64>,
    pub(crate) newest: Option<Base>,
    /// The losses that have neither expired nor been acknowledged, by their position in the
    /// history. Bases at or after that position are unaffected.
    pub(crate) losses: BTreeMap<Label, Vec<LostHistory>>,
    /// The names of the missing or damaged objects in `losses`.
    pub(crate) lost: Vec<Names>,
    /// Messages about damaged or unrelated objects that no restore needs.
    pub(crate) strays: Vec<String>,
}

impl Inventory {
    /// Returns the latest losses in the history, with their messages joined into one.
    pub(crate) fn last_loss(&self) -> Option<Loss> {
        let (label, losses) = self.losses.last_key_value()?;
        let texts: Vec<String> = losses.iter().map(ToString::to_string).collect();
        Some(Loss::before(*label, texts.join("; ")))
    }

    /// Adds a loss for each run of segments after `after` that is neither listed nor acknowledged.
    fn add_missing_segments(&mut self, after: u64, listed: &BTreeSet<u64>, waivers: &Waivers) {
        let last = self.end.sequence;
        let mut next = after + 1;
        let within_log = listed.range(next..).copied().take_while(|it| *it <= last);
        for present in within_log.chain([last + 1]) {
            if present > next {
                let hole = Names { first: segment_name(next), last: segment_name(present - 1) };
                if !waivers.acknowledges(&hole) {
                    let loss = if hole.first == hole.last {
                        LostHistory::Object(hole.first.clone(), Defect::Missing)
                    } else {
                        LostHistory::Segments(hole.clone())
                    };
                    self.losses.entry(Label::of_segment(present - 1)).or_default().push(loss);
                    self.lost.push(hole);
                }
            }
            next = present + 1;
        }
    }

    /// Adds a loss or a stray for each unusable object that is not in `self.lost` already.
    fn add_unusable(&mut self, unusable: &BTreeMap<String, Defect>) {
        let known = self.lost.len();
        for (name, problem) in unusable {
            let names = Names::of(name);
            if self.lost[..known].iter().any(|hole| hole.contains(&names)) {
                continue;
            }
            // An object beyond the end of the log is not part of the history, so it is not a loss.
            match label_after(name).filter(|label| label.sequence <= self.end.sequence) {
                Some(label) => {
                    let loss = LostHistory::Object(name.clone(), *problem);
                    self.losses.entry(label).or_default().push(loss);
                    self.lost.push(names);
                }
                None => self.strays.push(Error::object(name, *problem).to_string()),
            }
        }
    }

    /// Adds the losses after `waived` that the log records, unless they were found again.
    fn add_recorded_losses(&mut self, waived: Label) {
        let Some(upkeep) = &self.end.upkeep else { return };
        for loss in upkeep.losses.iter().filter(|it| it.label() > waived) {
            let found = self.losses.entry(loss.label()).or_default();
            if !found.iter().any(|it| it.is_recorded_as(loss)) {
                found.push(LostHistory::Recorded(loss.text.clone()));
            }
        }
    }
}

/// What an archive's waivers allow to be missing.
struct Waivers {
    /// The position in the history before which objects need not exist.
    start: Label,
    /// The position of the latest acknowledgement since the last expiry, or zero.
    last_acknowledged: Label,
    /// The lost objects that these acknowledgements list.
    acknowledged: Vec<Names>,
}

impl Waivers {
    fn acknowledges(&self, names: &Names) -> bool {
        self.acknowledged.iter().any(|it| it.contains(names))
    }
}

/// Why a part of the history cannot be restored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LostHistory {
    #[error("the object {0} {1}")]
    Object(String, Defect),
    #[error("the objects {} to {} are missing", .0.first, .0.last)]
    Segments(Names),
    /// A loss that an archiver has recorded in the log. It is reported even if the objects have
    /// been put back since.
    #[error("an archiver has found that {0}")]
    Recorded(String),
}

impl LostHistory {
    /// Tells whether `record`, from the log, describes this same loss. Records store only a
    /// message, so changing the wording makes a report show the loss twice.
    fn is_recorded_as(&self, record: &Loss) -> bool {
        record.text.starts_with(&self.to_string())
    }
}

/// A period in which every revision can be restored. Times are milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    pub first_revision: i64,
    pub last_revision: i64,
    pub first_ms: u64,
    pub last_ms: u64,
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first_revision, last_revision, first_ms, last_ms } = *self;
        let from = date(first_ms);
        let to = date(last_ms);
        write!(f, "revisions {first_revision} to {last_revision}, from {from} to {to}")
    }
}

fn stray(name: &str) -> String {
    format!("the object {name} does not belong to this archive")
}

impl Archive {
    /// Makes an inventory. With `verify`, it reads every object. Without, it still finds all
    /// missing objects, but only the damage that this reader has already encountered.
    ///
    /// # Errors
    /// If the bucket fails.
    pub async fn inventory(&self, verify: bool) -> Result<Inventory, Error> {
        // NB: Find the end of the log before listing it. A listing can miss a concurrently written
        // segment and still include the next one, which would look like a loss.
        self.survey(self.head().await?.position, 0, verify).await
    }

    /// Explains why `point` cannot be restored. The lines give the reason, the unusable objects,
    /// and the periods that can still be restored.
    pub async fn explain_missing(&self, point: RestorePoint, reason: &str) -> Vec<String> {
        let left = match self.inventory(/* verify */ false).await.map(|inventory| inventory.windows)
        {
            Ok(windows) if windows.is_empty() => vec!["nothing can be restored".to_owned()],
            Ok(windows) => windows.iter().map(|it| format!("restorable: {it}")).collect(),
            Err(error) => vec![error.to_string()],
        };

        [vec![format!("the archive cannot give {point}: {reason}")], self.problems(), left].concat()
    }

    /// Makes an inventory of the log from the segment `first` up to `end`, and of the bases.
    pub(crate) async fn survey(
        &self,
        end: Position,
        first: u64,
        verify: bool,
    ) -> Result<Inventory, Error> {
        (self.progress)("listing the objects");
        let mut inventory = Inventory { end: end.clone(), ..Inventory::default() };
        // Do not list expired segments, which are deleted or no longer needed. Start at the last
        // expiry or at the oldest base, whichever is earlier.
        let waivers = self.list(WAIVERS, "").await?;
        let expired = waivers.iter().rev().find_map(|it| label_of(&it.name)).unwrap_or_default();
        let oldest = self.bases.first().map_or(0, |base| base.after.sequence).min(expired.sequence);
        let sequences = self.list_log(first.max(oldest), &mut inventory).await?;

        // NB: List segments, parts, bases and (in `find_losses`) waivers in this order, so that a
        // concurrent expiry does not look like a loss. An expiry writes its waiver first, then
        // deletes the base, and only then the base's segments and parts.
        let parts = self.list(PARTS, "").await?;
        let bases = self.list(BASES, "").await?;
        let sizes: BTreeMap<&String, u64> =
            parts.iter().chain(&bases).map(|it| (&it.name, it.bytes)).collect();
        let foreign = sizes.keys().filter(|name| label_of(name).is_none());
        inventory.strays.extend(foreign.map(|name| stray(name)));
        inventory.base_bytes = sizes.values().sum();

        // The last segment of the latest window (restorable period). Only a base after that segment
        // opens a new window.
        let mut covered = None;
        for base in self.bases.iter().filter(|base| sizes.contains_key(&base.name())) {
            if !self.has_parts(base, &sizes, verify).await? {
                continue;
            }
            inventory.bases += 1;
            inventory.newest = Some(base.clone());
            if covered < Some(base.after.sequence) && base.after.sequence >= first {
                let reached = if verify {
                    self.read_to_end(base, end.sequence).await?
                } else {
                    self.search_end(base, end.sequence, &sequences).await?
                };
                covered = Some(reached.sequence);
                inventory.windows.push(Window {
                    first_revision: base.revision,
                    last_revision: reached.revision.max(base.revision),
                    first_ms: base.time_ms,
                    last_ms: reached.reached_ms(base),
                });
            }
        }
        inventory.has_latest = covered == Some(end.sequence);

        // Detect missing bases: each base records the names of its predecessors, and the log
        // records the name of the newest base.
        let named = self
            .bases
            .iter()
            .flat_map(Base::predecessors)
            .chain(end.upkeep.iter().map(|it| &it.base));
        let missing = named.filter(|name| !name.is_empty() && !sizes.contains_key(name));
        self.unusable().extend(missing.map(|name| (name.clone(), Defect::Missing)));

        self.find_losses(&mut inventory, &sequences, first).await?;
        Ok(inventory)
    }

    /// Returns the numbers of the segments from `first` on, and adds their count and size to
    /// `inventory`. There can be millions, so it lists one folder at a time.
    async fn list_log(
        &self,
        first: u64,
        inventory: &mut Inventory,
    ) -> Result<BTreeSet<u64>, Error> {
        let mut sequences = BTreeSet::new();
        let last = inventory.end.sequence;
        let last_group = last / GROUP_SEGMENTS;
        for group in (first / GROUP_SEGMENTS).min(last_group)..=last_group {
            let start = first.max(group * GROUP_SEGMENTS);
            let before = start.checked_sub(1).map(segment_name).unwrap_or_default();
            // For the last folder, list all the rest of `log/`, to find stray objects beyond the
            // end too.
            let folder = if group < last_group { group_name(start) } else { LOG.to_owned() };
            for Object { name, bytes, stored_ms } in self.list(&folder, &before).await? {
                inventory.segment_bytes += bytes;
                let Some(sequence) = sequence_of(&name) else {
                    inventory.strays.push(stray(&name));
                    continue;
                };
                sequences.insert(sequence);
                if bytes <= FRAME_BYTES {
                    self.unusable().insert(name, Defect::WrongSize);
                } else if sequence == last {
                    inventory.stored_ms = Some(stored_ms);
                }
            }
        }
        inventory.segments = sequences.len();
        Ok(sequences)
    }

    /// Reads the waivers from the newest one back to the last expiry. Unusable ones go to
    /// `inventory.strays`.
    async fn waivers(&self, inventory: &mut Inventory) -> Result<Waivers, Error> {
        let oldest = self.bases.first().map_or(0, |base| base.after.sequence);
        let promised_after = inventory.end.upkeep.as_ref().map_or(oldest, |it| it.promised_after);
        let mut waivers = Waivers {
            start: Label::of_segment(promised_after),
            last_acknowledged: Label::default(),
            acknowledged: Vec::new(),
        };
        for Object { name, .. } in self.list(WAIVERS, "").await?.iter().rev() {
            match (waiver_label(name), self.waiver(name).await) {
                (Some((label, WaiverKind::Acknowledgement)), Ok(waiver)) => {
                    waivers.last_acknowledged = waivers.last_acknowledged.max(label);
                    waivers.acknowledged.extend(waiver.lost);
                }
                (Some((label, WaiverKind::Expiry)), Ok(_)) => {
                    waivers.start = waivers.start.max(label);
                    break;
                }
                (_, Err(Error::Object { problem: Defect::Missing, .. }) | Ok(_)) => {}
                (_, Err(error @ Error::Object { .. })) => inventory.strays.push(error.to_string()),
                (_, Err(error)) => return Err(error),
            }
        }
        Ok(waivers)
    }

    /// Fills in `inventory.losses` from holes in the `listed` segments, unusable objects, and the
    /// losses that the log records. Skips whatever a waiver covers. Unusable objects that no
    /// restore needs go to `inventory.strays`.
    async fn find_losses(
        &self,
        inventory: &mut Inventory,
        listed: &BTreeSet<u64>,
        first: u64,
    ) -> Result<(), Error> {
        let waivers = self.waivers(inventory).await?;
        let mut unusable = self.unusable();
        unusable.retain(|name, _| {
            let has_expired = label_after(name).is_some_and(|label| label <= waivers.start);
            !has_expired && !waivers.acknowledges(&Names::of(name))
        });

        inventory.add_missing_segments(waivers.start.sequence.max(first), listed, &waivers);
        inventory.add_unusable(&unusable);
        inventory.add_recorded_losses(waivers.start.max(waivers.last_acknowledged));
        Ok(())
    }

    /// Tells whether all parts of `base` exist with the right size, and records those that do not.
    /// With `verify`, it also downloads them and checks their hashes.
    async fn has_parts(
        &self,
        base: &Base,
        sizes: &BTreeMap<&String, u64>,
        verify: bool,
    ) -> Result<bool, Error> {
        if verify {
            self.tolerate(self.parts(base, |_, _| Ok(())).await)?;
        }
        let mut unusable = self.unusable();
        let mut has_all = true;
        for number in 0..base.parts.len() {
            let name = base.part_name(number);
            match (sizes.get(&name), base.part_bytes.get(number)) {
                (None, _) => drop(unusable.insert(name.clone(), Defect::Missing)),
                (Some(size), stated) if stated != Some(size) => {
                    unusable.insert(name.clone(), Defect::WrongSize);
                }
                _ => {}
            }
            has_all &= !unusable.contains_key(&name);
        }
        Ok(has_all)
    }

    /// Returns the last log position that can be restored from `base`, by reading all segments.
    async fn read_to_end(&self, base: &Base, last: u64) -> Result<Position, Error> {
        let mut end = base.after.clone();
        let mut segments = self.segments(base, last);
        while let Some(read) = segments.next().await {
            match self.tolerate(read) {
                Ok(Some(segment)) => end = segment.end,
                Ok(None) | Err(Error::RestorePoint(_)) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(end)
    }

    /// Like `read_to_end`, but uses the `listed` segment numbers instead of reading every segment.
    /// It searches backwards from the first missing or unusable segment. Each segment records where
    /// the last gap before it is, so one read per gap is enough.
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
            self.unusable().entry(segment_name(bad)).or_insert(Defect::Missing);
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
