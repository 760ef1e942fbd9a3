//! The part of the log that is in memory: all entries after the last trim. The disk has the same
//! entries and older ones. The core only asks for those if a peer needs them.
//!
//! ```text
//!   trimmed │ base+1 ……………… handed │ handed+1 ……… last
//!           │   given to the disk   │  waits for the next hand-over
//! ```
//!
//! - Indexes have no gaps, and terms never decrease. So the term at an index is one array access.
//! - `handed` never exceeds the last index. A truncation lowers it, and the next hand-over includes
//!   the truncation.
//! - `conf` lists the indexes of the configuration entries in ascending order.

use std::collections::VecDeque;

use mainstay_types::{Index, LogPosition, Term};

use super::entry::{Entry, Payload};

/// The part of the log that is in memory.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    base: LogPosition,
    entries: VecDeque<Entry>,
    /// For each entry, the total size of the entries before it. The first offset is arbitrary, so
    /// only differences are meaningful.
    offsets: VecDeque<u64>,
    bytes: u64,
    /// The last index that was passed to the driver for writing.
    handed: Index,
    /// A truncation that the driver still has to apply to the log on disk.
    truncate_from: Option<Index>,
    /// The indexes of the configuration entries, in ascending order.
    conf: VecDeque<Index>,
}

impl Log {
    /// Creates the log from the entries that are on disk.
    pub(crate) fn new(base: LogPosition, entries: Vec<Entry>) -> Self {
        let mut log = Self {
            base,
            entries: VecDeque::with_capacity(entries.len()),
            offsets: VecDeque::with_capacity(entries.len()),
            bytes: 0,
            handed: base.index,
            truncate_from: None,
            conf: VecDeque::new(),
        };
        for entry in entries {
            log.push(entry);
        }
        log.handed = log.last().index;
        log
    }

    /// Returns the position right before the first entry.
    pub(crate) fn base(&self) -> LogPosition {
        self.base
    }

    /// Returns the last entry's position.
    pub(crate) fn last(&self) -> LogPosition {
        self.entries.back().map_or(self.base, Entry::position)
    }

    /// Returns the size of the entries in memory.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the size of the entries in memory that follow `index`.
    pub(crate) fn bytes_after(&self, index: Index) -> u64 {
        let next = self.slot(index).map_or(0, |slot| slot + 1);
        self.offsets.get(next).map_or(0, |offset| self.bytes - (offset - self.offsets[0]))
    }

    /// Converts a log index to an offset in `entries`, which may be past the end. Returns `None` at
    /// or before the base.
    fn slot(&self, index: Index) -> Option<usize> {
        let from_base = index.get().checked_sub(self.base.index.get())?;
        usize::try_from(from_base.checked_sub(1)?).ok()
    }

    /// Returns the entry at `index`, if it is in memory.
    pub(crate) fn get(&self, index: Index) -> Option<&Entry> {
        self.entries.get(self.slot(index)?)
    }

    /// Returns the term at `index`, which may also be the index of the base.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.get(index).map(|entry| entry.term)
    }

    /// Tells whether the log contains the entry at this position.
    pub(crate) fn holds(&self, position: LogPosition) -> bool {
        self.term_at(position.index) == Some(position.term)
    }

    /// Returns the last position at which this log could match another log that contains
    /// `position`. That is the last entry whose index and term are both at most those of
    /// `position`, or the base if there is none.
    pub(crate) fn last_agreeable(&self, position: LogPosition) -> LogPosition {
        let upto = position.index.min(self.last().index);
        let considered = self.slot(upto).map_or(0, |slot| slot + 1);
        // Terms never decrease along the log, so the entries up to that term are a prefix.
        let slot = self.entries.partition_point(|entry| entry.term <= position.term);
        match slot.min(considered).checked_sub(1) {
            Some(slot) => self.entries[slot].position(),
            None => self.base,
        }
    }

    /// Appends one entry.
    pub(crate) fn push(&mut self, entry: Entry) {
        let last = self.last();
        assert_eq!(entry.index, last.index.next(), "a hole after {last}");
        assert!(entry.term >= last.term, "term regression {last} → {}", entry.position());
        self.offsets.push_back(self.offsets.front().map_or(0, |first| first + self.bytes));
        self.bytes += entry.bytes();
        if matches!(entry.payload, Payload::ConfChange(_)) {
            self.conf.push_back(entry.index);
        }
        self.entries.push_back(entry);
    }

    /// Drops the entry at `from` and all later ones, because they contradict the leader's log.
    pub(crate) fn truncate(&mut self, from: Index) {
        assert!(from > self.base.index, "truncation at {from} reaches into the trimmed log");
        while self.entries.back().is_some_and(|entry| entry.index >= from) {
            let entry = self.entries.pop_back().expect("there is a last one");
            self.offsets.pop_back();
            self.bytes -= entry.bytes();
        }
        while self.conf.back().is_some_and(|index| *index >= from) {
            self.conf.pop_back();
        }
        if self.handed >= from {
            self.handed = from.prev().expect("the base is before it");
            self.truncate_from = Some(from);
        }
    }

    /// Drops all entries up to and including `upto`, which must be in memory.
    pub(crate) fn trim(&mut self, upto: Index) {
        if upto <= self.base.index {
            return;
        }
        let term = self.term_at(upto).expect("the trim's end is in the log");
        while self.entries.front().is_some_and(|entry| entry.index <= upto) {
            let entry = self.entries.pop_front().expect("there is a first one");
            self.offsets.pop_front();
            self.bytes -= entry.bytes();
        }
        while self.conf.front().is_some_and(|index| *index <= upto) {
            self.conf.pop_front();
        }
        self.base = LogPosition::new(upto, term);
        assert!(self.handed >= upto, "{upto} was trimmed before it was handed over");
    }

    /// Replaces the whole log with a snapshot that ends at `base`. The driver has already replaced
    /// the log on disk.
    pub(crate) fn reset(&mut self, base: LogPosition) {
        *self = Self::new(base, Vec::new());
    }

    /// Returns up to `bytes_max` bytes of entries starting at `from`, and their size. The first
    /// entry is included even if it exceeds the limit.
    pub(crate) fn slice(&self, from: Index, bytes_max: u64) -> (Vec<Entry>, u64) {
        self.page(from, self.last().index, bytes_max, usize::MAX)
    }

    /// Returns the entries in `from..=upto` that fit the limits, and their size. The first entry is
    /// included even if it exceeds them.
    pub(crate) fn page(
        &self,
        from: Index,
        upto: Index,
        bytes_max: u64,
        entries_max: usize,
    ) -> (Vec<Entry>, u64) {
        let Some(start) = self.slot(from) else { return (Vec::new(), 0) };
        let end = self.slot(upto).map_or(0, |slot| slot + 1).min(self.entries.len());
        let start = start.min(end);
        let mut bytes = 0;
        let mut count = 0;
        for entry in self.entries.range(start..end) {
            let more = bytes + entry.bytes();
            if count > 0 && (more > bytes_max || count >= entries_max) {
                break;
            }
            bytes = more;
            count += 1;
        }
        (self.entries.range(start..start + count).cloned().collect(), bytes)
    }

    /// Returns the payload bytes of the entries after `after` up to and including `upto`.
    pub(crate) fn payload_bytes(&self, after: Index, upto: Index) -> u64 {
        let start = self.slot(after).map_or(0, |slot| slot + 1).min(self.entries.len());
        let end = self.slot(upto).map_or(0, |slot| slot + 1).min(self.entries.len());
        self.entries.range(start..end.max(start)).map(|entry| entry.payload.bytes()).sum()
    }

    /// Returns the first configuration entry after `index`.
    pub(crate) fn first_conf_after(&self, index: Index) -> Option<Index> {
        let at = self.conf.partition_point(|conf| *conf <= index);
        self.conf.get(at).copied()
    }

    /// Returns the index of the second-to-last configuration entry. That entry is known to be
    /// committed, because a leader appends a change only after it has applied the previous one.
    pub(crate) fn last_conf_but_one(&self) -> Option<Index> {
        self.conf.iter().rev().nth(1).copied()
    }

    /// Returns the last configuration entry.
    pub(crate) fn last_conf(&self) -> Option<Index> {
        self.conf.back().copied()
    }

    /// Takes the changes that the disk does not have yet: the index at which to truncate, and the
    /// entries to append.
    pub(crate) fn hand_over(&mut self) -> (Option<Index>, Vec<Entry>) {
        let last = self.last().index;
        let mut entries = Vec::new();
        if self.handed < last {
            (entries, _) = self.slice(self.handed.next(), u64::MAX);
        }
        self.handed = last;
        (self.truncate_from.take(), entries)
    }

    /// Asserts the invariants in the module's documentation. The cost only depends on the number of
    /// configuration entries.
    pub(crate) fn check(&self) {
        let last = self.last();
        let len = u64::try_from(self.entries.len()).expect("a length fits 64 bits");
        assert_eq!(self.base.index.get() + len, last.index.get(), "the log is not contiguous");
        assert!(last.term >= self.base.term, "terms fall from {} to {last}", self.base);
        assert!(
            self.base.index <= self.handed && self.handed <= last.index,
            "handed {} outside {}..{last}",
            self.handed,
            self.base
        );
        if let (Some(first), Some(end)) = (self.conf.front(), self.conf.back()) {
            assert!(
                *first > self.base.index && *end <= last.index,
                "a configuration entry outside the log"
            );
        }
    }
}
