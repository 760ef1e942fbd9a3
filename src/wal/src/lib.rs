//! The write-ahead log (WAL). A few files contain the entries, the hard state and the beginning of
//! the log.
//!
//! **The idea.** Appended data is first collected in memory. [`Wal::sync`] writes it as one
//! *batch*, with one write and one sync. Only then may the member promise any of it to others.
//!
//! Batches are stored in *segments*. These are files of a fixed size that were filled with zeros or
//! recycled before, so a sync has no metadata to write. A new segment begins with the current state
//! except the entries: owner, mark and hard state. So an old segment can be deleted without reading
//! it.
//!
//! **Vocabulary.**
//! - A *batch* is the data that one sync makes durable. Recovery finds the whole batch or nothing
//!   of it.
//! - The *mark* is the position right before the first entry of the log. *Trim* drops the beginning
//!   of the log and moves the mark. When a snapshot is *installed*, the mark replaces the whole
//!   log.
//! - The *chain* value is the checksum of a batch's header. The header of the next batch contains
//!   it.
//! - A *preallocated file* is ready to become a segment.
//! - A *seal* is an empty batch after the last one. It proves that the last one was durable.
//!
//! **Invariants.**
//! - At most one batch is not synced. Batch *n + 1* is written only after batch *n* is synced. (A
//!   seal is not an exception, because the next batch overwrites it.)
//! - A segment gets its name only after its header and its first batch are synced. The name is
//!   synced before anything else is written to the segment.
//! - Segment numbers have no gap. The oldest segment is removed first, and the removal is durable
//!   before the next one.
//! - Opening the log makes everything durable that it has read, before it writes anything else. If
//!   a process was killed, its last batch may only be in the page cache, and no durable batch may
//!   follow such a batch.
//! - A batch counts as durable only if its segment still has its name after the sync. This costs
//!   one `statx` per batch.
//! - After a failed write or sync, nothing more is written ([`WalError::Poisoned`]). After a failed
//!   sync, the kernel may have dropped the pages, and the next sync may report success
//!   nevertheless.
//!
//! **Incomplete write or damage?** A crash can keep any subset of the sectors of the last batch.
//! The member has promised nothing of this batch, so the log cuts it off. But the log must never
//! cut off a synced batch with a flipped bit, or any later batch, because this member's vote and
//! acknowledgements depend on them. Recovery reads up to the first place without a valid batch.
//! Then it looks for *evidence* that something was durable there:
//!
//! 1. A later segment exists. It was created after the end of this segment was durable, and its
//!    header contains the number and the chain value of the last batch before it.
//! 2. A later batch exists in this segment. Each header can be verified on its own, because its
//!    checksum depends on the segment and not on the chain. So a damaged batch does not hide later
//!    ones. Headers contain their number and offset, and by the first invariant, batch *n + 1* was
//!    not written before *n* was synced. A batch with the next number is also evidence if its chain
//!    value does not match the last batch here. This happens if the disk loses a write over a seal,
//!    because the seal looks like an empty batch.
//! 3. A valid header at this place has a chain value that does not match the previous batch.
//! 4. The missing batch is the first one of a segment.
//! 5. The file is shorter than its header says. It had its full length before it got its name.
//! 6. The commit index in the hard state or the applied index of the store is higher than the last
//!    entry. Both only refer to entries that were durable here. The member compares them after it
//!    has opened both (`datadir/src/lib.rs`).
//!
//! If there is evidence, the log refuses to open and reports the segment and the offset. Otherwise,
//! the batch is the last one and may not have been synced, so the log cuts it off. A block that the
//! disk cannot read is never an incomplete write. [`Suffix`] repairs damage that the store covers.
//!
//! One case cannot be decided: damage to the last synced batch when nothing follows it. If the log
//! refused to open in this case, members would have to be rebuilt after a power loss, and all
//! members of a cluster can lose power together. Cutting off is wrong only after a crash, and only
//! if the damage also destroys every later header. One bad sector can do that to several small
//! batches and their seal.
//!
//! [`Wal::seal`] limits this case to the time when the log is busy. It writes a seal after the last
//! batch without an extra sync, and the seal is evidence by rule 2. [`Wal::close`] syncs the seal
//! and writes another one at the end of the file. So after an orderly stop, recovery finds every
//! flipped bit and every lost sector. The log alone cannot notice that its whole last segment is
//! missing. Only rule 6 can.
//!
//! **Entries for peers.** The log can keep segments before its mark ([`Wal::retain`]) and read
//! their entries back ([`Wal::read_job`]). A start only returns the entries after the mark.
//!
//! **Left out.** Compression and encryption.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod error;
mod preallocate;
mod read_back;
mod record;
mod recover;
mod scrub;
mod segment;
mod skip;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::segment::{Begin, begin_segment, reopen, segment_number, segment_numbers, segment_path};
pub use self::segment::{SUFFIX, is_segment};
use bytes::Bytes;
use error::At;
pub use error::WalError;
use mainstay_runtime::{Disk, DiskFile, FileId, Lock, OpenMode, buggify};
use mainstay_types::{Index, LogPosition};
pub use preallocate::PreallocateJob;
use preallocate::PreallocatedFiles;
pub use read_back::ReadJob;
use read_back::Spans;
use record::{ALIGN, BATCH_HEADER, BatchHeader, SEGMENT_HEADER, TERMINATOR};
pub use record::{HardState, Mark, Metadata, WalRecord};
pub use recover::{Recovered, SegmentOrigin, origins, salvage, salvage_page};
use scrub::LastBatch;
pub use scrub::ScrubJob;
pub use skip::Suffix;

#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// The size of a segment. A larger batch gets a larger segment.
    pub segment_bytes: u64,
    /// Whether batches skip their sync. A power loss may then lose data that was reported as
    /// durable, and the log may refuse to open afterwards.
    pub unsynced: bool,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, unsynced: false }
    }
}

/// The member for which a log is created.
#[derive(Clone, Copy, Debug)]
pub struct Owner {
    pub cluster: u64,
    pub member: u64,
}

/// The data for one `Wal::append`. The truncation takes effect before the entries are added. The
/// hard state is independent of both.
#[derive(Clone, Debug, Default)]
pub struct WalBatch<'a> {
    pub hard_state: Option<HardState>,
    /// Drops the entry at this index and all later ones.
    pub truncate_from: Option<Index>,
    /// The entries that follow the last one.
    pub entries: &'a [WalRecord],
}

/// A log that is open for writing. One worker owns it. It also owns the lock file and the files of
/// the segments.
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: WalOptions,
    salt: u64,
    metadata: Metadata,
    /// The state as of the last sync.
    synced: Head,
    /// The state including the pending batch.
    next: Head,
    /// All segments, the oldest first. The last one is being written.
    segments: VecDeque<SegmentInfo>,
    current: Current,
    /// The sequence number of the last written batch.
    seq: u64,
    /// The checksum of the last batch's header, which the next header repeats.
    chain: u32,
    /// Space for a batch header, followed by the records that were appended since the last sync.
    pending: Vec<u8>,
    /// The number of records in `pending`.
    records: u32,
    /// The highest index of an entry in `pending`.
    pending_max: Index,
    spans: Spans,
    /// Lagging peers still need the entries from this index on, so a trim keeps their segments.
    retained: Option<Index>,
    /// The segments up to this number may be damaged, so a trim deletes them instead of retaining
    /// or recycling them ([`Wal::retire`]).
    retired: u64,
    /// The segments up to this number may have erased values, so a trim deletes them instead of
    /// recycling them ([`Wal::erase`]).
    erased: u64,
    /// The first position of each term in the log, from which a trim finds the term of an index.
    /// The first element may refer to an entry that is already trimmed.
    terms: VecDeque<LogPosition>,
    preallocated: PreallocatedFiles,
    poisoned: Option<String>,
    _lock: Lock,
}

/// The state of the log that each new segment repeats at its start, besides the `Metadata`.
#[derive(Clone, Debug, Default)]
struct Head {
    mark: Option<Mark>,
    hard_state: Option<HardState>,
    last: Index,
}

impl Head {
    /// Returns the index just before the log's first entry.
    fn marked(&self) -> Index {
        self.mark.as_ref().map_or(Index(0), |mark| mark.position.index)
    }
}

struct SegmentInfo {
    number: u64,
    /// The highest index of an entry in the segment, or 0 if it has none.
    max: Index,
}

/// The segment that is being written.
struct Current {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    id: FileId,
    /// The checksum of the segment's header, which seeds all other checksums in the file.
    seed: u32,
    /// The offset of the next batch.
    tail: u64,
    /// The offset at which the segment is full.
    end: u64,
    /// The offset up to which `write` has evicted the file's old content from the page cache.
    evicted: u64,
}

impl Current {
    /// Writes at the end of the log. The write may be padded with zeros, so no valid data may
    /// follow it.
    ///
    /// Linux caches a file in folios of up to 2 MB, and a small write dirties a whole one. So this
    /// first evicts the old content from the page cache, and each write gets folios of its own
    /// size. It pads the last page with zeros, because the kernel would otherwise read that page
    /// from the disk.
    fn write(&mut self, bytes: &mut Vec<u8>, offset: u64) -> Result<(), WalError> {
        let end = offset + bytes.len() as u64;
        assert!(end <= self.end, "a write ends at {end}, beyond its segment");
        let page_bytes = mainstay_runtime::machine_page_bytes() as u64;
        let padded_end = end.next_multiple_of(page_bytes).min(self.end);
        if padded_end > offset.next_multiple_of(page_bytes) {
            bytes.resize(usize::try_from(padded_end - offset).expect("it is in memory"), 0);
        }

        if padded_end > self.evicted {
            let folio_end = padded_end.next_multiple_of(FOLIO_BYTES_MAX);
            self.file.evict(self.evicted..folio_end);
            self.evicted = folio_end;
        }

        let cut = buggify!("wal_writes_in_two", bytes.len() / 2, 0);
        let (first, rest) = bytes.split_at(cut);
        if !first.is_empty() {
            self.file.write_at(first, offset).at(&self.path)?;
        }
        self.file.write_at(rest, offset + cut as u64).at(&self.path)
    }
}

/// The largest page cache folio on most machines. A wrong value only affects performance.
const FOLIO_BYTES_MAX: u64 = 2 << 20;

/// If the pending buffer is larger than this, its memory is released after the sync.
const PENDING_KEEP: usize = 4 << 20;

impl Wal {
    /// Creates a log for a member, and its directory if necessary. If the directory exists already,
    /// or if its parent is new too, the caller has to make that durable. `salt` is a random number.
    /// Because of it, bytes from other logs or from clients are never mistaken for records of this
    /// log.
    ///
    /// `begin` is for a store that has already applied entries. It holds the position of the last
    /// of them, after which the log begins, and the initial hard state. Both go into the first
    /// batch, so that a crash cannot leave an empty log. Beside such a store, an empty log would
    /// look as if it had lost its end.
    pub fn create(
        disk: &dyn Disk,
        dir: &Path,
        options: WalOptions,
        owner: Owner,
        salt: u64,
        begin: Option<(LogPosition, HardState)>,
    ) -> Result<Self, WalError> {
        Self::create_with_trimmed(disk, dir, options, owner, salt, begin, &[])
    }

    /// Like [`Wal::create`], and also stores the entries from index 1 up to `begin`. They count as
    /// trimmed, so only [`salvage`] returns them.
    pub fn create_with_trimmed(
        disk: &dyn Disk,
        dir: &Path,
        options: WalOptions,
        owner: Owner,
        salt: u64,
        begin: Option<(LogPosition, HardState)>,
        trimmed: &[WalRecord],
    ) -> Result<Self, WalError> {
        // NB: Sync the parent only for a new directory. An existing one can be the root of a
        // volume, whose parent this process may not be allowed to open.
        if !disk.exists(dir) {
            disk.create_dir_all(dir).at(dir)?;
            if let Some(parent) = dir.parent() {
                disk.sync_dir(parent).at(parent)?;
            }
        }
        let lock = lock(disk, dir)?;
        if disk.list(dir).at(dir)?.iter().any(|name| is_segment(name)) {
            return Err(WalError::Exists(dir.to_path_buf()));
        }
        let metadata = Metadata { cluster: owner.cluster, member: owner.member, boot: 1 };
        let preallocated = PreallocatedFiles::adopt(disk, dir, options.segment_bytes)?;
        let head = begin.map_or_else(Head::default, |(position, hard_state)| Head {
            mark: Some(Mark { position, conf: Bytes::new(), installed: false }),
            hard_state: Some(hard_state),
            last: position.index,
        });

        let mut batch = new_pending();
        let mut records = 0;
        let mut before = head.clone();
        if let Some(last) = trimmed.last()
            && let Some(mark) = &head.mark
        {
            assert_eq!(last.index, mark.position.index, "the trimmed entries end at the mark");
            for entry in trimmed {
                record::put_entry(&mut batch, entry);
            }
            record::put_mark(&mut batch, mark);
            records = u32::try_from(trimmed.len() + 1).expect("they fit into one batch");
            before.mark = None;
            before.last = Index(0);
        }

        let first = Begin { number: 1, salt, metadata, first_seq: 1, chain: 0, head: &before };
        let begun = begin_segment(disk, dir, options, &preallocated, first, &batch, records)?;
        Ok(Self {
            salt,
            metadata,
            synced: head.clone(),
            next: head,
            segments: VecDeque::from([SegmentInfo { number: 1, max: Index(0) }]),
            current: begun.current,
            seq: 1,
            chain: begun.chain,
            pending: new_pending(),
            records: 0,
            pending_max: Index(0),
            spans: Spans::default(),
            retained: None,
            retired: 0,
            erased: 0,
            terms: VecDeque::new(),
            preallocated,
            poisoned: None,
            _lock: lock,
            disk: disk.share(),
            dir: dir.to_owned(),
            options,
        })
    }

    /// Opens a log, increases its boot counter, and returns its content. All returned data is
    /// durable.
    pub fn open(
        disk: &dyn Disk,
        dir: &Path,
        options: WalOptions,
    ) -> Result<(Self, Recovered), WalError> {
        if !disk.exists(dir) {
            return Err(WalError::Missing(dir.to_owned()));
        }
        let lock = lock(disk, dir)?;
        let numbers = segment_numbers(disk, dir)?;
        if numbers.is_empty() {
            return Err(WalError::Missing(dir.to_path_buf()));
        }
        let (replay, tail) = recover::read_all(disk, dir, &numbers)?;
        let preallocated = PreallocatedFiles::adopt(disk, dir, options.segment_bytes)?;
        let current = reopen(disk, dir, options, &tail)?;

        let last = replay.last();
        let head = Head { mark: replay.mark.clone(), hard_state: replay.hard_state, last };
        let mut terms = VecDeque::new();
        for entry in &replay.entries {
            note_term(&mut terms, entry);
        }
        let owner = replay.metadata.expect("checked when it was read");
        let mut log = Self {
            salt: tail.salt,
            metadata: Metadata { boot: owner.boot + 1, ..owner },
            synced: head.clone(),
            next: head,
            segments: replay.segments,
            current,
            seq: tail.seq,
            chain: tail.chain,
            pending: new_pending(),
            records: 0,
            pending_max: Index(0),
            spans: Spans::default(),
            retained: None,
            retired: 0,
            erased: 0,
            terms,
            preallocated,
            poisoned: None,
            _lock: lock,
            disk: disk.share(),
            dir: dir.to_owned(),
            options,
        };

        record::put_metadata(&mut log.pending, &log.metadata);
        log.records = 1;
        log.sync()?;

        let recovered = Recovered {
            metadata: log.metadata,
            hard_state: replay.hard_state.unwrap_or_default(),
            mark: replay.mark,
            entries: replay.entries.into(),
            repaired: tail.torn,
        };
        Ok((log, recovered))
    }

    /// Returns the owner of the log and the number of this boot.
    pub fn metadata(&self) -> Metadata {
        self.metadata
    }

    /// Returns the index of the last durable entry. If the log has no entries, it returns the index
    /// after which the log begins.
    pub fn last(&self) -> Index {
        self.synced.last
    }

    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Returns the size of all segments, without preallocated files.
    pub fn size_bytes(&self) -> u64 {
        u64::try_from(self.segments.len()).expect("fits") * self.options.segment_bytes
    }

    /// Adds data to the pending batch. Nothing is written before [`Wal::sync`]. The only possible
    /// error is that the log is poisoned.
    ///
    /// # Panics
    /// If the entries do not follow the log, or if the truncation is outside the log. Both are bugs
    /// of the caller.
    pub fn append(&mut self, batch: WalBatch<'_>) -> Result<(), WalError> {
        self.check_poison()?;
        if let Some(from) = batch.truncate_from
            && from <= self.next.last
        {
            assert!(from > self.next.marked(), "a truncation from {from}, at or below the mark");
            record::put_truncate(&mut self.pending, from);
            self.spans.forget();
            self.records += 1;
            self.next.last = from.prev().expect("an index above the mark is not 0");
            while self.terms.back().is_some_and(|run| run.index >= from) {
                self.terms.pop_back();
            }
        }

        for entry in batch.entries {
            let expected = self.next.last.next();
            assert!(entry.index == expected, "the entry {} where {expected} is next", entry.index);
            record::put_entry(&mut self.pending, entry);
            self.records += 1;
            self.next.last = entry.index;
            self.pending_max = self.pending_max.max(entry.index);
            self.spans.add(entry.index);
            note_term(&mut self.terms, entry);
        }

        if let Some(hard_state) = batch.hard_state {
            let old = self.next.hard_state.unwrap_or_default().term;
            assert!(hard_state.term >= old, "term regression {old} → {}", hard_state.term);
            record::put_hard_state(&mut self.pending, &hard_state);
            self.records += 1;
            self.next.hard_state = Some(hard_state);
        }
        Ok(())
    }

    /// Moves the beginning of the log, by adding a `Mark` to the pending batch. The store must have
    /// everything up to the mark durably.
    ///
    /// # Panics
    /// If the new mark is before the old one. Also if it is after the end of the log, unless it
    /// belongs to an installed snapshot.
    pub fn mark(&mut self, mark: Mark) -> Result<(), WalError> {
        self.check_poison()?;
        let at = mark.position.index;
        let end = self.next.last;
        assert!(at >= self.next.marked(), "the mark goes back to {at}");
        assert!(mark.installed || at <= end, "the mark {at} passes the end of the log, {end}");
        record::put_mark(&mut self.pending, &mark);
        self.records += 1;
        if mark.installed {
            self.next.last = at;
            self.terms.clear();
            self.spans.forget();
        }
        while self.terms.get(1).is_some_and(|run| run.index <= at.next()) {
            self.terms.pop_front();
        }
        self.next.mark = Some(Mark { installed: false, ..mark });
        Ok(())
    }

    /// Makes all appended data durable with one write and one sync. Does nothing if there is no
    /// pending data.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.check_poison()?;
        if self.records == 0 {
            return Ok(());
        }
        let result = self.write_pending();
        if result.is_ok() && buggify!("wal_checks_itself") {
            self.check();
        }
        self.poison_on_error(result)
    }

    /// Writes a seal (an empty batch) after the last batch, without a sync. The seal proves to
    /// recovery that the last batch was durable, so damage in it is not mistaken for a torn write.
    /// The next batch overwrites the seal. Call this when no data is waiting.
    pub fn seal(&mut self) -> Result<(), WalError> {
        self.check_poison()?;
        if self.records > 0 || self.current.tail + SEAL_BYTES > self.current.end {
            return Ok(());
        }
        self.seal_at(self.current.tail)
    }

    /// Syncs and closes the log. It writes two seals (empty batches), which prove to recovery that
    /// the last batch was durable. One follows that batch. The other is at the very end of the
    /// file, where it survives damage to the sectors around the end of the log.
    pub fn close(mut self) -> Result<(), WalError> {
        self.sync()?;
        self.seal_durably()
    }

    /// Writes and syncs the seals (empty batches that mark a clean end), as [`Wal::close`] does.
    /// The log stays open, and pending data is not written.
    pub fn seal_durably(&mut self) -> Result<(), WalError> {
        self.seal()?;
        let Current { tail, end, .. } = self.current;
        if tail + 2 * SEAL_BYTES <= end {
            self.seal_at((end - SEAL_BYTES) / ALIGN as u64 * ALIGN as u64)?;
        }
        let synced = self.current.file.sync_data().at(&self.current.path);
        self.poison_on_error(synced)
    }

    /// Writes an empty batch with the next sequence number at `offset`, without a sync.
    fn seal_at(&mut self, offset: u64) -> Result<(), WalError> {
        let mut seal = vec![0; BATCH_HEADER + TERMINATOR.len()];
        let header = &mut seal[..BATCH_HEADER];
        BatchHeader::fill(header, self.current.seed, self.seq + 1, offset, self.chain, 0);
        let written = self.current.write(&mut seal, offset);
        self.poison_on_error(written)
    }

    /// Drops the entries up to `upto`, which the store must have durably. The trim becomes durable
    /// with the next sync. So this call recycles only the segments that earlier, synced trims have
    /// freed. Returns their number. Each costs a rename and a sync of the directory.
    pub fn trim(&mut self, upto: Index) -> Result<usize, WalError> {
        self.check_poison()?;
        let upto = upto.min(self.next.last);
        if upto > self.next.marked() {
            let run = self.terms.iter().rev().find(|run| run.index <= upto);
            let term = run.expect("every entry above the mark belongs to a run").term;
            let position = LogPosition::new(upto, term);
            self.mark(Mark { position, conf: Bytes::new(), installed: false })?;
        }

        let mut count = 0;
        while self.is_oldest_segment_free() {
            self.remove_oldest_segment()?;
            count += 1;
        }
        Ok(count)
    }

    /// Returns `true` if neither the next start nor a lagging peer needs the oldest segment.
    fn is_oldest_segment_free(&self) -> bool {
        let oldest = &self.segments[0];
        let is_being_written = self.segments.len() == 1;
        let is_trimmed = oldest.max <= self.synced.marked();
        let is_retired = oldest.number <= self.retired;
        let is_retained = self.retained.is_some_and(|from| oldest.max >= from);
        !is_being_written && is_trimmed && (is_retired || !is_retained)
    }

    /// Recycles the oldest segment, or deletes it if it is retired or erased.
    fn remove_oldest_segment(&mut self) -> Result<(), WalError> {
        let number = self.segments[0].number;
        let path = segment_path(&self.dir, number);
        let result = if number <= self.retired.max(self.erased) {
            self.disk.remove_file(&path).and_then(|()| self.disk.sync_dir(&self.dir)).at(&path)
        } else {
            self.preallocated.recycle(&*self.disk, &self.dir, &path, self.options.segment_bytes)
        };
        self.poison_on_error(result)?;
        self.spans.recycled(number);
        self.segments.pop_front();
        Ok(())
    }

    /// Makes later trims keep the segments with entries from `from` onwards, so that lagging peers
    /// can still get them.
    pub fn retain(&mut self, from: Option<Index>) {
        self.retained = from;
    }

    /// Returns the job that reads durable entries, beginning with `from`.
    pub fn read_job(&self, from: Index) -> ReadJob {
        self.spans.job(self.disk.clone(), &self.dir, from)
    }

    /// Returns the job that prepares the next segment, or `None` if one is ready. The caller must
    /// run it on a different worker than the log.
    pub fn preallocate_job(&self) -> Option<PreallocateJob> {
        self.preallocated.job(&*self.disk, self.options.segment_bytes)
    }

    pub fn segment_numbers(&self) -> RangeInclusive<u64> {
        self.segments[0].number..=self.segments.back().expect("one is being written").number
    }

    /// Returns the job that verifies a segment on the disk, unless the segment is gone.
    pub fn scrub_job(&self, number: u64) -> Option<ScrubJob> {
        let numbers = self.segment_numbers();
        if !numbers.contains(&number) {
            return None;
        }
        let is_current = number == *numbers.end();
        let end = is_current.then_some(LastBatch { seq: self.seq, chain: self.chain });
        Some(ScrubJob {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            number,
            end,
            reading: None,
        })
    }

    /// Stops writing to a damaged segment. Once its entries are trimmed, it is deleted instead of
    /// recycled.
    pub fn retire(&mut self, number: u64) -> Result<(), WalError> {
        self.retired = self.retired.max(number);
        self.end_segment(number)
    }

    /// Begins to remove all bytes that the log has written so far. Call [`Wal::continue_erasure`]
    /// until it is done. After a restart, [`is_erasing`] tells that it must begin again.
    pub fn erase(&mut self) -> Result<(), WalError> {
        let marker = self.dir.join(ERASING);
        self.disk.open(&marker, OpenMode::Create).at(&marker)?;
        self.erased = *self.segment_numbers().end();
        self.preallocated.discard(&*self.disk)?;
        self.disk.sync_dir(&self.dir).at(&self.dir)
    }

    /// Starts a new segment if necessary. Returns `true` once trims have deleted all older ones.
    pub fn continue_erasure(&mut self) -> Result<bool, WalError> {
        self.end_segment(self.erased)?;
        let is_done = self.segments[0].number > self.erased;
        if is_done && is_erasing(&*self.disk, &self.dir) {
            self.disk.remove_file(&self.dir.join(ERASING)).at(&self.dir)?;
        }
        Ok(is_done)
    }

    /// Makes sure that nothing more is written to segment `number`, and syncs.
    fn end_segment(&mut self, number: u64) -> Result<(), WalError> {
        if number == *self.segment_numbers().end() {
            // Force a rollover: leave no room in this segment, and queue a harmless record. The
            // sync below then starts a new segment, which repeats the hard state.
            self.current.end = self.current.tail;
            record::put_metadata(&mut self.pending, &self.metadata);
            self.records += 1;
        }
        self.sync()?;
        self.seal()
    }

    /// Checks that the next start would find all segments. After an error, the log rejects all
    /// writes.
    pub fn check_files(&mut self) -> Result<(), WalError> {
        self.check_poison()?;
        let found = self.find_files();
        self.poison_on_error(found)
    }

    fn find_files(&self) -> Result<(), WalError> {
        self.check_current()?;
        self.check_header()?;
        for &SegmentInfo { number, .. } in &self.segments {
            if !self.disk.exists(&segment_path(&self.dir, number)) {
                return Err(WalError::MissingSegment { dir: self.dir.to_path_buf(), number });
            }
        }
        Ok(())
    }

    /// Fails if the current segment was emptied in place, as `logrotate` can do. A read error is
    /// ignored, because it does not prove that the file was emptied.
    fn check_header(&self) -> Result<(), WalError> {
        let mut magic = [0; 8];
        if self.current.file.read_at(&mut magic, 0).is_ok() && magic == [0; 8] {
            let text = "the file was emptied while the member was running; restart the member";
            return Err(io::Error::other(text)).at(&self.current.path);
        }
        Ok(())
    }

    /// Checks that the current segment's path still refers to the open file.
    fn check_current(&self) -> Result<(), WalError> {
        let Current { id, path, file, .. } = &self.current;
        id.check_open(&*self.disk, path, &**file).at(path)
    }

    /// Asserts the invariants between two calls.
    pub fn check(&self) {
        assert!(self.synced.marked() <= self.synced.last, "the mark passes the last entry");
        assert!(self.next.marked() <= self.next.last, "the pending mark passes the last entry");
        let above = self.next.marked() < self.next.last;
        let known = self.terms.front().is_some_and(|run| run.index <= self.next.marked().next());
        assert!(!above || known, "the terms {:?} do not reach down to the mark", self.terms);
        assert!(self.current.tail <= self.current.end, "the segment is written beyond its end");
        assert!((self.records == 0) == (self.pending.len() == BATCH_HEADER), "records miscounted");
        for (older, newer) in self.segments.iter().zip(self.segments.iter().skip(1)) {
            assert!(older.number + 1 == newer.number, "a gap between segments");
        }
    }

    /// Writes and syncs the pending batch, in a new segment if it does not fit into the current
    /// one.
    fn write_pending(&mut self) -> Result<(), WalError> {
        let tail = self.current.tail;
        let end = tail + u64::try_from(self.pending.len()).expect("fits");
        let offset = if end <= self.current.end && !buggify!("wal_begins_a_segment_early") {
            self.write_to_current_segment(end)?;
            tail
        } else {
            self.write_to_new_segment()?;
            SEGMENT_HEADER as u64
        };
        self.check_current()?;

        self.seq += 1;
        let written = self.segments.back_mut().expect("one is being written");
        self.spans.written(written.number, self.current.seed, offset..self.current.tail);
        // `pending_max` may include entries that were truncated since. A value that is too high
        // only delays the recycling of the segment.
        written.max = written.max.max(self.pending_max);
        self.synced.clone_from(&self.next);

        self.pending_max = Index(0);
        self.pending.truncate(BATCH_HEADER);
        if self.pending.capacity() > PENDING_KEEP || buggify!("wal_keeps_no_buffer") {
            self.pending = new_pending();
        }
        self.records = 0;
        Ok(())
    }

    /// Writes and syncs the pending batch at the tail of the current segment, up to offset `end`.
    fn write_to_current_segment(&mut self, end: u64) -> Result<(), WalError> {
        let Current { seed, tail, .. } = self.current;
        let seq = self.seq + 1;
        let crc = BatchHeader::fill(&mut self.pending, seed, seq, tail, self.chain, self.records);
        if end + TERMINATOR.len() as u64 <= self.current.end {
            self.pending.extend_from_slice(&TERMINATOR);
        }

        self.current.write(&mut self.pending, tail)?;
        if !self.options.unsynced {
            self.current.file.sync_data().at(&self.current.path)?;
        }
        if buggify!("wal_syncs_twice") {
            self.current.file.sync_data().at(&self.current.path)?;
        }

        self.current.tail = end;
        self.chain = crc;
        Ok(())
    }

    /// Writes and syncs the pending records as part of the first batch of a new segment.
    fn write_to_new_segment(&mut self) -> Result<(), WalError> {
        self.check_current()?;
        let number = self.segments.back().expect("one is being written").number + 1;
        let begin = Begin {
            number,
            salt: self.salt,
            metadata: self.metadata,
            first_seq: self.seq + 1,
            chain: self.chain,
            head: &self.synced,
        };
        let begun = begin_segment(
            &*self.disk,
            &self.dir,
            self.options,
            &self.preallocated,
            begin,
            &self.pending,
            self.records,
        )?;
        self.segments.push_back(SegmentInfo { number, max: Index(0) });
        self.current = begun.current;
        self.chain = begun.chain;
        Ok(())
    }

    /// Passes `result` through. An error poisons the log, which then rejects all writes.
    fn poison_on_error<T>(&mut self, result: Result<T, WalError>) -> Result<T, WalError> {
        if let Err(error) = &result {
            self.poisoned = Some(error.to_string());
        }
        result
    }

    fn check_poison(&self) -> Result<(), WalError> {
        match &self.poisoned {
            None => Ok(()),
            Some(cause) => Err(WalError::Poisoned(cause.clone())),
        }
    }
}

const SEAL_BYTES: u64 = (BATCH_HEADER + TERMINATOR.len()) as u64;

/// Records the position of `entry` if it is the first of its term.
fn note_term(terms: &mut VecDeque<LogPosition>, entry: &WalRecord) {
    if terms.back().is_none_or(|run| run.term != entry.term) {
        terms.push_back(LogPosition::new(entry.index, entry.term));
    }
}

fn new_pending() -> Vec<u8> {
    vec![0; BATCH_HEADER]
}

fn lock(disk: &dyn Disk, dir: &Path) -> Result<Lock, WalError> {
    let path = dir.join("lock");
    disk.lock(&path).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => WalError::Locked(dir.to_owned()),
        _ => WalError::Io { path, source },
    })
}

/// An empty file that exists during an erasure.
const ERASING: &str = "spare.erasing";

/// Returns `true` if the log in `dir` has not completed a call of [`Wal::erase`].
pub fn is_erasing(disk: &dyn Disk, dir: &Path) -> bool {
    disk.exists(&dir.join(ERASING))
}

/// The name of a file beside the segments, in which the caller may say whose log this is.
pub const OWNER: &str = "OWNER";

/// Returns `true` if `name` is a file in the WAL directory that holds no live entries: the lock
/// file, [`OWNER`], or a preallocated file.
pub fn is_without_data(name: &str) -> bool {
    ["lock", OWNER].contains(&name) || name.starts_with("new.") || name.starts_with("spare.")
}
