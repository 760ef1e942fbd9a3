//! Skips damage in a part of the log whose entries the store has already applied.
//!
//! The *suffix* consists of the intact batches from the last damage to the end of the log. It can
//! replace the log if the earlier batches cannot matter, whatever they contained:
//!
//! | lost record | why it does not matter |
//! |---|---|
//! | hard state | The suffix has a hard state, and each one replaces all earlier ones. |
//! | entry, truncation, mark | The suffix has the store's last entry and all later ones. |
//! | boot counter | Each boot writes a batch, so the counter advances by the number of batches. |
//!
//! The boot counter is part of each request id. If it repeated, an old entry could answer a new
//! client.
//!
//! The repair writes the suffix into a new segment, and then deletes the older ones. That segment
//! is valid both alone and after them. So after a crash, the log either opens or is repaired again.
//!
//! Left out: a damaged header of the last segment, because all its checksums depend on the header.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use mainstay_runtime::{Disk, Lock};
use mainstay_types::LogPosition;

use super::error::{At, WalError};
use super::preallocate::PreallocatedFiles;
use super::record::{self, Mark, Metadata, Record, WalRecord};
use super::recover::{Replay, Segment, Tail};
use super::{
    Begin, Head, WalOptions, begin_segment, lock, new_pending, segment_numbers, segment_path,
};

/// The intact end of a damaged log. It has the latest hard state and all entries after `base`.
pub struct Suffix<'a> {
    disk: &'a dyn Disk,
    dir: PathBuf,
    metadata: Metadata,
    base: LogPosition,
    replay: Replay,
    tail: Tail,
    _lock: Lock,
}

impl<'a> Suffix<'a> {
    /// Reads the intact end of a damaged log, and changes nothing. Returns `None` if the damage may
    /// hide the member's ids, the latest vote or the end of the log.
    pub fn read(disk: &'a dyn Disk, dir: &Path) -> Result<Option<Self>, WalError> {
        let _lock = lock(disk, dir)?;
        let mut scan = Scan::default();
        let last = scan.read_all(disk, dir)?;
        let Some((mut segment, tail)) = last else { return Ok(None) };
        let Scan { mut replay, knows_end } = scan;
        let Some(owner) = replay.metadata else { return Ok(None) };
        let Some(hard_state) = replay.hard_state else { return Ok(None) };
        if !knows_end || hard_state.commit > replay.last() || segment.may_hide_more(&tail)? {
            return Ok(None);
        }

        // Choose `base`, after which the repaired log begins. It should be as early as possible,
        // because the store may have to fall back to its previous commit. Keep the old beginning
        // (the mark) if no entry after it is missing, and otherwise use the first intact entry.
        let mark = replay.mark.as_ref().map_or(LogPosition::default(), |mark| mark.position);
        let base = if mark.index.next().0 == replay.first {
            mark
        } else {
            let Some(first) = replay.entries.pop_front() else { return Ok(None) };
            position(&first)
        };

        // A boot number must never repeat, and a lost batch may have raised it. So add one for each
        // batch of the last segment after the first.
        let boot = owner.boot.max(segment.header.boot) + (tail.seq - segment.header.first_seq);
        let metadata = Metadata { boot, ..owner };
        Ok(Some(Self { disk, dir: dir.to_owned(), metadata, base, replay, tail, _lock }))
    }

    /// Returns the id of the cluster that the log belongs to.
    pub fn cluster(&self) -> u64 {
        self.metadata.cluster
    }

    /// Replaces the log with the suffix if that contains `applied`, the last entry in the store.
    /// Returns whether it did.
    pub fn replace_log(self, applied: LogPosition, options: WalOptions) -> Result<bool, WalError> {
        let Self { disk, dir, metadata, base, replay, tail, _lock } = self;
        let dir = &dir;
        if base != applied && !replay.entries.iter().any(|entry| position(entry) == applied) {
            return Ok(false);
        }
        let mark = Mark { position: base, conf: Bytes::new(), installed: true };
        let head = Head { mark: Some(mark), hard_state: replay.hard_state, last: replay.last() };
        let begin = Begin {
            number: tail.number + 1,
            salt: tail.salt,
            metadata,
            first_seq: tail.seq + 1,
            chain: tail.chain,
            head: &head,
        };

        let records = u32::try_from(replay.entries.len()).expect("the entries fit into memory");
        let mut pending = new_pending();
        for entry in replay.entries {
            record::put_entry(&mut pending, &entry);
        }
        let old = segment_numbers(disk, dir)?;
        let preallocated = PreallocatedFiles::adopt(disk, dir, options.segment_bytes)?;
        begin_segment(disk, dir, options, &preallocated, begin, &pending, records)?;

        // The files are not recycled, because their sectors may be bad.
        for path in old.into_iter().map(|number| segment_path(dir, number)) {
            disk.remove_file(&path).at(&path)?;
            disk.sync_dir(dir).at(dir)?;
        }
        Ok(true)
    }
}

fn position(entry: &WalRecord) -> LogPosition {
    LogPosition::new(entry.index, entry.term)
}

/// A replay that starts over after each damaged place, so that it ends up with the intact suffix.
#[derive(Default)]
struct Scan {
    replay: Replay,
    /// Whether the index of the next entry is known. After damage, it is unknown until a record or
    /// a segment header reveals it.
    knows_end: bool,
}

impl Scan {
    /// Forgets everything that a lost record may have changed.
    fn restart(&mut self) {
        let replay = Replay { metadata: self.replay.metadata, ..Replay::default() };
        *self = Self { replay, knows_end: false };
    }

    /// Replays all segments, and returns the last one with its end. Returns `None` if there is no
    /// segment, if the last one has no valid header, or if they belong to different logs.
    fn read_all(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
    ) -> Result<Option<(Segment, Tail)>, WalError> {
        let open = |number| match Segment::open_any_length(disk, dir, number) {
            Err(WalError::Corruption { .. }) => Ok(None),
            opened => opened.map(Some),
        };
        let mut segments = segment_numbers(disk, dir)?.into_iter().map(open).peekable();
        let mut last: Option<(Segment, Tail)> = None;
        while let Some(segment) = segments.next() {
            let next = segments.peek();
            let Some(mut segment) = segment? else {
                if next.is_none() {
                    return Ok(None);
                }
                continue;
            };
            match &last {
                // Different salts mean that the directory mixes two logs. We cannot tell which is
                // the member's, so give up.
                Some((_, before)) if before.salt != segment.header.salt => return Ok(None),
                Some((_, before)) if segment.follows(before) => {}
                _ => self.restart(),
            }

            let until = match next {
                Some(Ok(Some(next))) => Some(next.header.first_seq),
                _ => None,
            };
            let tail = self.read(&mut segment, until)?;
            last = Some((segment, tail));
        }
        Ok(last)
    }

    /// Replays a segment up to sequence number `until`. At a damaged place, it discards the
    /// replayed state and continues with the next intact batch.
    fn read(&mut self, segment: &mut Segment, until: Option<u64>) -> Result<Tail, WalError> {
        self.learn_end(segment.header.last_index.next().0);
        let mut tail = segment.beginning();
        loop {
            match segment.replay_from(&mut tail, |record| self.add(record), until) {
                Ok(()) | Err(WalError::Corruption { .. }) => {}
                Err(error) => return Err(error),
            }
            let Some(later) = segment.later_batch(&tail)? else { return Ok(tail) };
            self.restart();
            tail.offset = later.offset;
            tail.seq = later.seq - 1;
            tail.chain = later.chain;
        }
    }

    fn add(&mut self, record: Record) -> Result<(), &'static str> {
        match &record {
            Record::Entry(WalRecord { index, .. }) | Record::Truncate(index) => {
                self.learn_end(index.0);
            }
            Record::Mark(mark) if mark.installed => self.learn_end(mark.position.index.next().0),
            // This mark records a trim. `Replay::add` would check it against the end of the log,
            // which is still unknown, so store it directly.
            Record::Mark(mark) if !self.knows_end => {
                self.replay.mark = Some(mark.clone());
                return Ok(());
            }
            _ => {}
        }
        self.replay.add(record)
    }

    /// Sets the index of the next entry, unless it is already known.
    fn learn_end(&mut self, next: u64) {
        if !self.knows_end {
            self.knows_end = true;
            self.replay.first = next;
        }
    }
}
