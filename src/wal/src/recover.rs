//! Reads the log when it is opened, and distinguishes an incomplete last write from damage.
//! `lib.rs` explains how.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use mainstay_runtime::{Disk, DiskFile, OpenMode, is_media_error};
use mainstay_types::{Index, LogPosition, Term};

use super::error::{At, WalError};
use super::record::{
    ALIGN, BATCH_HEADER, BATCH_MAGIC, BatchHeader, HardState, HeaderError, Mark, Metadata, Record,
    SEGMENT_HEADER, SegmentHeader, TERMINATOR, WalRecord, take,
};
use super::{SegmentInfo, segment_number, segment_path};

/// The content of a log when it is opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The owner of the log. The boot counter is already increased.
    pub metadata: Metadata,
    /// The newest hard state, or the default if there is none.
    pub hard_state: HardState,
    /// The position after which the log begins, or `None` if it begins at index 1.
    pub mark: Option<Mark>,
    /// The entries after the mark, without a gap.
    pub entries: Vec<WalRecord>,
    /// The incomplete last write that was cut off, if there was one.
    pub repaired: Option<TornTail>,
}

/// An incomplete last write. The member has not promised any of it to others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    pub segment: PathBuf,
    /// The offset at which the write began.
    pub offset: u64,
}

impl Recovered {
    /// Returns the position of the last entry. Without entries, it returns the position after which
    /// the log begins.
    pub fn last(&self) -> LogPosition {
        let mark = self.mark.as_ref().map_or(LogPosition::default(), |mark| mark.position);
        self.entries.last().map_or(mark, |entry| LogPosition::new(entry.index, entry.term))
    }
}

/// The state after the records that were read so far.
#[derive(Default)]
pub(super) struct Replay {
    pub(super) metadata: Option<Metadata>,
    pub(super) hard_state: Option<HardState>,
    pub(super) mark: Option<Mark>,
    /// The index of `entries[0]`, or of the next entry if `entries` is empty.
    pub(super) first: u64,
    pub(super) entries: VecDeque<WalRecord>,
    pub(super) segments: VecDeque<SegmentInfo>,
}

impl Replay {
    /// Returns the index just before the log's first entry.
    fn marked(&self) -> u64 {
        self.mark.as_ref().map_or(0, |mark| mark.position.index.0)
    }

    /// Returns the index that the next entry must have.
    fn end(&self) -> u64 {
        let count = u64::try_from(self.entries.len()).expect("a length fits 64 bits");
        self.first + count
    }

    pub(super) fn last(&self) -> Index {
        Index(self.end() - 1)
    }

    /// Adds one record. The error says how it contradicts the previous ones.
    pub(super) fn add(&mut self, record: Record) -> Result<(), &'static str> {
        match record {
            Record::Metadata(new) => self.set_metadata(new),
            Record::HardState(new) => self.set_hard_state(new),
            Record::Truncate(from) => self.truncate(from),
            Record::Mark(new) => self.set_mark(new),
            Record::Entry(entry) => self.append(entry),
        }
    }

    fn set_metadata(&mut self, new: Metadata) -> Result<(), &'static str> {
        if let Some(old) = self.metadata
            && (old.cluster != new.cluster || old.member != new.member || old.boot > new.boot)
        {
            return Err("the owner of the log changes, or the number of the boot decreases");
        }
        self.metadata = Some(new);
        Ok(())
    }

    fn set_hard_state(&mut self, new: HardState) -> Result<(), &'static str> {
        if self.hard_state.is_some_and(|old| old.term > new.term) {
            return Err("the term decreases");
        }
        self.hard_state = Some(new);
        Ok(())
    }

    fn truncate(&mut self, from: Index) -> Result<(), &'static str> {
        if from.0 <= self.marked() || from.0 > self.end() {
            return Err("a truncation outside the log");
        }
        let keep = usize::try_from(from.0.saturating_sub(self.first));
        self.entries.truncate(keep.expect("no more than there are entries"));
        self.first = self.first.min(from.0);
        Ok(())
    }

    fn set_mark(&mut self, new: Mark) -> Result<(), &'static str> {
        if new.position.index.0 < self.marked() {
            return Err("the new beginning of the log is before the old one");
        }
        if !new.installed && new.position.index.0 >= self.end() {
            return Err("the beginning of the log is after its end");
        }

        let next = new.position.index.0 + 1;
        if new.installed {
            self.entries.clear();
            self.first = next;
        } else {
            while self.entries.front().is_some_and(|entry| entry.index.0 < next) {
                self.entries.pop_front();
            }
            // A trim never lowers `first`. If a segment is missing, a gap then remains between
            // the mark and `first`, which `check_complete` reports.
            self.first = self.first.max(next);
        }
        self.mark = Some(Mark { installed: false, ..new });
        Ok(())
    }

    fn append(&mut self, entry: WalRecord) -> Result<(), &'static str> {
        if entry.index.0 != self.end() || entry.index.0 <= self.marked() {
            return Err("an entry that does not follow the previous one");
        }
        if self.entries.back().is_some_and(|before| before.term > entry.term) {
            return Err("an entry of an older term than the previous one");
        }
        if let Some(segment) = self.segments.back_mut() {
            segment.max = segment.max.max(entry.index);
        }
        self.entries.push_back(entry);
        Ok(())
    }
}

/// The position of a replay, just after the last valid batch. At the end of the log, the next batch
/// will be written there.
pub(super) struct Tail {
    pub(super) number: u64,
    pub(super) salt: u64,
    pub(super) seed: u32,
    pub(super) offset: u64,
    /// The sequence number of the last batch.
    pub(super) seq: u64,
    /// The checksum of the last batch's header.
    pub(super) chain: u32,
    pub(super) torn: Option<TornTail>,
    /// The offset of the last batch.
    last: u64,
    /// The bytes of the last batch, which `reopen` rewrites to make sure that they are durable.
    pub(super) batch: Vec<u8>,
}

/// Replays the segments `numbers`, which must be ascending and not empty. Returns the content of
/// the log and the position of its end.
pub(super) fn read_all(
    disk: &dyn Disk,
    dir: &Path,
    numbers: &[u64],
) -> Result<(Replay, Tail), WalError> {
    let mut replay = Replay { first: 1, ..Replay::default() };
    let mut tail: Option<Tail> = None;
    let mut following = numbers.iter().skip(1);
    let mut next = Some(Segment::open(disk, dir, numbers[0])?);
    while let Some(mut segment) = next {
        next = following.next().map(|&number| Segment::open(disk, dir, number)).transpose()?;
        match &tail {
            None => replay.first = segment.header.last_index.0 + 1,
            Some(before) if !segment.follows(before) => {
                // The previous segment was durable when this one was created. If they no longer
                // connect, it has lost data.
                let what = "the next segment proves that more was durable here";
                let segment = segment_path(dir, before.number);
                let offset = before.offset;
                return Err(WalError::Corruption { segment, offset, what });
            }
            Some(_) => {}
        }
        if let Some(next) = &next
            && next.header.number != segment.header.number + 1
        {
            let number = segment.header.number + 1;
            return Err(WalError::MissingSegment { dir: dir.to_path_buf(), number });
        }

        replay.segments.push_back(SegmentInfo { number: segment.header.number, max: Index(0) });
        let until = next.as_ref().map(|next| next.header.first_seq);
        let mut end = segment.replay(|record| replay.add(record), until)?;
        if next.is_none() {
            segment.judge(&mut end)?;
            end.batch = segment.read_again(&end)?;
        }
        tail = Some(end);
    }

    let tail = tail.expect("there is a segment");
    check_complete(&replay, dir, &tail)?;
    Ok((replay, tail))
}

/// Checks that a finished replay has an owner, and all entries from the mark to the commit index.
fn check_complete(replay: &Replay, dir: &Path, tail: &Tail) -> Result<(), WalError> {
    let Some(mark_end) = replay.first.checked_sub(1) else {
        return Err(segment_contradiction(dir, tail.number, "an entry with the index 0"));
    };
    if mark_end != replay.marked() {
        let from = Index(replay.marked() + 1);
        let upto = Index(mark_end);
        return Err(WalError::MissingEntries { dir: dir.to_path_buf(), from, upto });
    }
    if replay.metadata.is_none() {
        return Err(segment_contradiction(
            dir,
            tail.number,
            "there is no record with the owner of the log",
        ));
    }
    let commit = replay.hard_state.unwrap_or_default().commit;
    if commit > replay.last() {
        let term = replay.entries.back().map_or(Term(0), |entry| entry.term);
        let last = LogPosition::new(replay.last(), term);
        return Err(WalError::TooShort { last, known: LogPosition::new(commit, Term(0)) });
    }
    Ok(())
}

/// Returns the entries that follow `after` without a gap, from a log that may be damaged. It
/// changes nothing. Trimmed entries are included if their segment still exists. Segments that do
/// not belong to `cluster` are ignored.
///
/// # Errors
/// If the directory cannot be listed, or if a segment cannot be opened.
pub fn salvage(
    disk: &dyn Disk,
    dir: &Path,
    cluster: u64,
    after: LogPosition,
) -> Result<Vec<WalRecord>, WalError> {
    salvage_page(disk, dir, cluster, after, usize::MAX)
}

/// Like [`salvage`], but the result ends with the entry that takes its memory above `bytes_max`.
/// Each call reads the whole log, because a later record may replace those entries.
pub fn salvage_page(
    disk: &dyn Disk,
    dir: &Path,
    cluster: u64,
    after: LogPosition,
    bytes_max: usize,
) -> Result<Vec<WalRecord>, WalError> {
    let mut segments = segments_with_headers(disk, dir)?;
    let mut salvaged = Salvaged { after, bytes_max, entries: Vec::new(), bytes: 0 };
    let mut tail: Option<Tail> = None;
    while let Some(mut segment) = segments.pop_front() {
        if !tail.as_ref().is_some_and(|before| segment.follows(before)) {
            // Records are lost here, and they may have replaced earlier entries. So never join
            // across the gap: stop if there are useful entries already, and otherwise start over.
            if salvaged.entries.last().is_some_and(|entry| entry.index > after.index) {
                break;
            }
            salvaged.entries.clear();
        }

        let mut is_foreign = false;
        let add = |record| {
            match record {
                Record::Metadata(owner) => is_foreign = owner.cluster != cluster,
                _ if is_foreign => {}
                Record::Entry(entry) => salvaged.append(entry),
                Record::Truncate(from) => salvaged.truncate(from),
                Record::Mark(mark) if mark.installed => salvaged.truncate(mark.position.index),
                Record::Mark(_) | Record::HardState(_) => {}
            }
            Ok(())
        };
        let until = segments.front().map(|next| next.header.first_seq);
        tail = segment.replay(add, until).ok();
    }
    Ok(salvaged.into_connected())
}

/// Opens the segments in `dir` that have a valid header, even if their files were truncated.
fn segments_with_headers(disk: &dyn Disk, dir: &Path) -> Result<VecDeque<Segment>, WalError> {
    let mut segments = VecDeque::new();
    for name in disk.list(dir).at(dir)? {
        let Some(number) = segment_number(&name) else { continue };
        let path = dir.join(name);
        let file = disk.open(&path, OpenMode::Read).at(&path)?;
        let mut window = Window::new(file).at(&path)?;
        let decoded = SegmentHeader::decode(window.bytes(0, SEGMENT_HEADER).at(&path)?);
        if let Ok((header, seed)) = decoded
            && header.number == number
        {
            segments.push_back(Segment { path, window, header, seed });
        }
    }
    Ok(segments)
}

/// The entries that [`salvage_page`] has collected so far.
struct Salvaged {
    after: LogPosition,
    bytes_max: usize,
    /// Ascending, but possibly with gaps. The entry at the index of `after` is included, so that
    /// its term can be compared.
    entries: Vec<WalRecord>,
    /// The sum of `bytes_of` over `entries`.
    bytes: usize,
}

impl Salvaged {
    /// Returns the memory that `entry` takes in the result.
    fn bytes_of(&self, entry: &WalRecord) -> usize {
        if entry.index > self.after.index { size_of::<WalRecord>() + entry.data.len() } else { 0 }
    }

    /// Drops the entry at `from` and all later ones.
    fn truncate(&mut self, from: Index) {
        let kept = self.entries.partition_point(|entry| entry.index < from);
        let freed: usize = self.entries[kept..].iter().map(|entry| self.bytes_of(entry)).sum();
        self.bytes -= freed;
        self.entries.truncate(kept);
    }

    /// Drops the entries that `entry` replaces, and adds it if it belongs to the page.
    fn append(&mut self, entry: WalRecord) {
        self.truncate(entry.index);
        if entry.index >= self.after.index && self.bytes <= self.bytes_max {
            self.bytes += self.bytes_of(&entry);
            self.entries.push(entry);
        }
    }

    /// Returns the entries that follow `after` without a gap.
    fn into_connected(self) -> Vec<WalRecord> {
        let mut connected = Vec::new();
        let mut last = self.after;
        for entry in self.entries {
            let position = LogPosition::new(entry.index, entry.term);
            // Skip the entry at `after`. If the log has a different term at that index, the entry
            // fails the check below, so the result is empty.
            if position == self.after {
                continue;
            }
            if position.index != last.index.next() || position.term < last.term {
                break;
            }
            last = position;
            connected.push(entry);
        }
        connected
    }
}

/// The log to which a segment belongs.
#[derive(Clone, Debug)]
pub struct SegmentOrigin {
    pub segment: PathBuf,
    /// The salt that was given to [`Wal::create`](super::Wal::create).
    pub salt: u64,
    /// `None` if the segment's first batch is damaged.
    pub cluster: Option<u64>,
}

/// Reads the beginning of each segment in `dir`, without taking the lock or changing anything.
/// Segments without a readable header are left out.
pub fn origins(disk: &dyn Disk, dir: &Path) -> Vec<SegmentOrigin> {
    let read = |name: &String| {
        let number = segment_number(name)?;
        let path = dir.join(name);
        let file = disk.open(&path, OpenMode::Read).ok()?;
        let mut segment = Segment::new(file, path, number).ok()?;
        let mut cluster = None;
        let add = |record| {
            if let Record::Metadata(owner) = record {
                cluster = Some(owner.cluster);
            }
            Ok(())
        };
        // An error leaves the cluster unknown.
        let _ = segment.replay(add, Some(segment.header.first_seq + 1));
        Some(SegmentOrigin { salt: segment.header.salt, segment: segment.path, cluster })
    };
    disk.list(dir).unwrap_or_default().iter().filter_map(read).collect()
}

fn segment_contradiction(dir: &Path, number: u64, what: &'static str) -> WalError {
    WalError::Contradiction { segment: segment_path(dir, number), offset: 0, what }
}

pub(super) struct Segment {
    path: PathBuf,
    window: Window,
    pub(super) header: SegmentHeader,
    seed: u32,
}

impl Segment {
    fn open(disk: &dyn Disk, dir: &Path, number: u64) -> Result<Self, WalError> {
        let segment = Self::open_any_length(disk, dir, number)?;
        segment.check_length()?;
        Ok(segment)
    }

    /// Fails if the file is shorter than its header says.
    pub(super) fn check_length(&self) -> Result<(), WalError> {
        if self.window.len < self.header.len() {
            return Err(self.corruption(self.window.len, "the file ends here, and once was longer"));
        }
        Ok(())
    }

    /// Opens a segment even if its file was truncated.
    pub(super) fn open_any_length(
        disk: &dyn Disk,
        dir: &Path,
        number: u64,
    ) -> Result<Self, WalError> {
        let path = segment_path(dir, number);
        Self::new(disk.open(&path, OpenMode::Read).at(&path)?, path, number)
    }

    pub(super) fn new(
        file: Box<dyn DiskFile>,
        path: PathBuf,
        number: u64,
    ) -> Result<Self, WalError> {
        let mut window = Window::new(file).at(&path)?;
        // A file is renamed to a segment only after its header is durable. So an invalid header is
        // corruption, not a torn write.
        match SegmentHeader::decode(window.bytes(0, SEGMENT_HEADER).at(&path)?) {
            Ok((header, seed)) if header.number == number => {
                Ok(Self { path, window, header, seed })
            }
            Err(HeaderError::Version(found)) => Err(WalError::Version { segment: path, found }),
            _ => Err(WalError::Corruption { segment: path, offset: 0, what: "no segment header" }),
        }
    }

    pub(super) fn corruption(&self, offset: u64, what: &'static str) -> WalError {
        WalError::Corruption { segment: self.path.clone(), offset, what }
    }

    /// Tells whether this segment continues the log exactly where the previous one ends.
    pub(super) fn follows(&self, before: &Tail) -> bool {
        self.header.first_seq == before.seq + 1
            && self.header.chain == before.chain
            && self.header.salt == before.salt
    }

    /// Passes the segment's records to `add`, up to the first invalid batch. It also stops at
    /// sequence number `until`, with which the next segment begins. This segment may still hold an
    /// obsolete batch with that number.
    fn replay(
        &mut self,
        add: impl FnMut(Record) -> Result<(), &'static str>,
        until: Option<u64>,
    ) -> Result<Tail, WalError> {
        let mut tail = self.beginning();
        self.replay_from(&mut tail, add, until)?;
        Ok(tail)
    }

    /// Returns a replay position before the segment's first batch.
    pub(super) fn beginning(&self) -> Tail {
        Tail {
            number: self.header.number,
            salt: self.header.salt,
            seed: self.seed,
            offset: SEGMENT_HEADER as u64,
            seq: self.header.first_seq - 1,
            chain: self.header.chain,
            torn: None,
            last: SEGMENT_HEADER as u64,
            batch: Vec::new(),
        }
    }

    /// Continues a replay at `tail`, and moves `tail` past each valid batch.
    pub(super) fn replay_from(
        &mut self,
        tail: &mut Tail,
        mut add: impl FnMut(Record) -> Result<(), &'static str>,
        until: Option<u64>,
    ) -> Result<(), WalError> {
        while let Some(header) = self.batch_header(tail.offset)? {
            if header.seq != tail.seq + 1 || until == Some(header.seq) {
                break;
            }
            // The header is valid, so a mismatch with the previous header's checksum is not a torn
            // write. It means that the previous batch has changed since this one was written.
            if header.chain != tail.chain {
                return Err(self.corruption(
                    tail.offset,
                    "a batch that was written after another batch than the previous one",
                ));
            }
            let Some(mut payload) = self.payload(tail.offset, &header)? else { break };
            if tail.offset == SEGMENT_HEADER as u64 && header.records == 0 {
                return Err(
                    self.corruption(tail.offset, "the first batch of a segment has no records")
                );
            }

            let mut contradiction = None;
            for _ in 0..header.records {
                let added = match take(&mut payload) {
                    Some(record) => add(record),
                    None => Err("a record that cannot be decoded"),
                };
                contradiction = contradiction.or(added.err());
            }
            if let Some(what) = contradiction {
                let segment = self.path.clone();
                let offset = tail.offset;
                return Err(WalError::Contradiction { segment, offset, what });
            }

            tail.last = tail.offset;
            tail.offset += BATCH_HEADER as u64 + u64::from(header.payload_len);
            tail.seq = header.seq;
            tail.chain = header.crc;
        }
        Ok(())
    }

    fn batch_header(&mut self, offset: u64) -> Result<Option<BatchHeader>, WalError> {
        let bytes = self.window.bytes(offset, BATCH_HEADER).at(&self.path)?;
        Ok(BatchHeader::decode(bytes, self.seed, offset))
    }

    /// Returns the records of a batch, or `None` if they are not valid.
    fn payload(&mut self, offset: u64, header: &BatchHeader) -> Result<Option<&[u8]>, WalError> {
        let at = offset + BATCH_HEADER as u64;
        let len = header.payload_len;
        let fits = u64::from(len) <= self.window.len.saturating_sub(at);
        if !fits {
            return Ok(None);
        }
        let len = usize::try_from(len).expect("a batch fits the address space");
        let payload = self.window.bytes(at, len).at(&self.path)?;
        let is_valid =
            payload.len() == len && len.is_multiple_of(ALIGN) && header.covers(self.seed, payload);
        Ok(is_valid.then_some(payload))
    }

    /// Classifies the data after `tail` in the last segment: a clean end, a torn write (recorded in
    /// `tail.torn`), or corruption (an error).
    fn judge(&mut self, tail: &mut Tail) -> Result<(), WalError> {
        if tail.offset == SEGMENT_HEADER as u64 {
            // The first batch cannot be torn: it was durable before the file was renamed to a
            // segment.
            return Err(self.corruption(tail.offset, "the first batch of a segment"));
        }
        if self.later_batch(tail)?.is_some() {
            return Err(
                self.corruption(tail.offset, "a later batch proves that more was durable here")
            );
        }
        let end = self.window.bytes(tail.offset, TERMINATOR.len()).at(&self.path)?;
        let is_torn = end.iter().any(|&byte| byte != 0);
        if let Some(offset) = self.window.unreadable {
            return Err(self.corruption(offset, "the disk cannot read this block"));
        }
        if is_torn {
            tail.torn = Some(TornTail { segment: self.path.clone(), offset: tail.offset });
        }
        Ok(())
    }

    /// Tells whether damage may hide a durable batch at `tail`, even though no later batch was
    /// found. That is so if the segment's first batch is missing, or if the rest of the file is
    /// truncated or unreadable and there is no terminator at `tail`.
    pub(super) fn may_hide_more(&mut self, tail: &Tail) -> Result<bool, WalError> {
        let ends = self.window.bytes(tail.offset, TERMINATOR.len()).at(&self.path)? == TERMINATOR;
        let is_rest_lost = self.check_length().is_err()
            || self.window.unreadable.is_some_and(|block| block + BLOCK as u64 > tail.offset);
        Ok(tail.offset == SEGMENT_HEADER as u64 || (is_rest_lost && !ends))
    }

    /// Rereads and verifies the last batch before `tail`. Returns its bytes, which `reopen`
    /// rewrites to make sure that they are durable.
    fn read_again(&mut self, tail: &Tail) -> Result<Vec<u8>, WalError> {
        let len = usize::try_from(tail.offset - tail.last).expect("a batch fits the address space");
        let bytes = self.window.bytes(tail.last, len).at(&self.path)?.to_vec();
        let sound = bytes.len() == len
            && BatchHeader::decode(&bytes[..BATCH_HEADER], self.seed, tail.last)
                .is_some_and(|header| header.covers(self.seed, &bytes[BATCH_HEADER..]));
        if sound {
            Ok(bytes)
        } else {
            Err(self.corruption(tail.last, "a batch that was valid at the first read"))
        }
    }

    /// Searches the rest of the file for the header of a batch that was written after the one
    /// missing at `tail`. Such a header proves that the missing batch was durable, and not a torn
    /// write.
    pub(super) fn later_batch(&mut self, tail: &Tail) -> Result<Option<BatchHeader>, WalError> {
        let mut from = tail.offset;
        while from < self.window.len {
            let bytes = self.window.bytes(from, WINDOW).at(&self.path)?;
            let read = bytes.len() as u64;
            for at in magic_offsets(bytes, from) {
                // NB: A batch with the next number also proves a loss if its `chain` does not match
                // the last replayed header. For example, the disk may have lost a batch that
                // overwrote a seal (an empty batch), so that the replay took the seal for that
                // batch.
                let proves = |header: &BatchHeader| {
                    let next = header.seq == tail.seq + 1;
                    header.seq > tail.seq + 1 || (next && header.chain != tail.chain)
                };
                if let Some(header) = self.batch_header(at)?.filter(proves) {
                    return Ok(Some(header));
                }
            }
            from += read.max(1);
        }
        Ok(None)
    }
}

/// Returns the file offsets at which `bytes`, which were read at `start`, have a `BATCH_MAGIC`.
fn magic_offsets(bytes: &[u8], start: u64) -> Vec<u64> {
    let mut offsets = Vec::new();
    for (block_start, block) in (start..).step_by(BLOCK).zip(bytes.chunks(BLOCK)) {
        // The rest of a new segment is empty. This skips empty blocks quickly.
        if block.iter().fold(0, |any, byte| any | byte) == 0 {
            continue;
        }
        for (offset, word) in (block_start..).step_by(ALIGN).zip(block.chunks(ALIGN)) {
            if word.starts_with(&BATCH_MAGIC) {
                offsets.push(offset);
            }
        }
    }
    offsets
}

/// Reads a file through a buffer that follows the current offset.
struct Window {
    file: Box<dyn DiskFile>,
    len: u64,
    start: u64,
    buffer: Vec<u8>,
    /// The offset of the last block that the disk could not read. Such a block reads as `0xff`
    /// bytes, which pass for neither a batch nor the end of the log.
    unreadable: Option<u64>,
}

pub(super) const WINDOW: usize = 1 << 20;

/// The granularity at which zeros are skipped and disk read errors are isolated.
const BLOCK: usize = 4096;

impl Window {
    fn new(file: Box<dyn DiskFile>) -> std::io::Result<Self> {
        let len = file.len()?;
        Ok(Self { file, len, start: 0, buffer: Vec::new(), unreadable: None })
    }

    /// Returns the bytes at an offset. There are fewer at the end of the file.
    fn bytes(&mut self, offset: u64, len: usize) -> std::io::Result<&[u8]> {
        let left = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let len = len.min(left);
        let at = offset.checked_sub(self.start).and_then(|at| usize::try_from(at).ok());
        if let Some(at) = at
            && at.saturating_add(len) <= self.buffer.len()
        {
            return Ok(&self.buffer[at..at + len]);
        }
        self.buffer.resize(len.max(WINDOW.min(left)), 0);
        self.start = offset;
        let filled = match self.file.read_at(&mut self.buffer, offset) {
            Err(error) if is_media_error(&error) => self.fill_by_blocks()?,
            read => read?,
        };
        self.buffer.truncate(filled);
        Ok(&self.buffer[..len.min(filled)])
    }

    /// Fills the buffer block by block, with `0xff` for unreadable blocks. Returns the number of
    /// bytes.
    fn fill_by_blocks(&mut self) -> std::io::Result<usize> {
        let mut filled = 0;
        while filled < self.buffer.len() {
            let at = self.start + filled as u64;
            let inside = usize::try_from(at % BLOCK as u64).expect("less than a block");
            let end = self.buffer.len().min(filled + BLOCK - inside);
            match self.file.read_at(&mut self.buffer[filled..end], at) {
                Ok(0) => break,
                Err(error) if is_media_error(&error) => {
                    self.buffer[filled..end].fill(0xff);
                    self.unreadable = self.unreadable.max(Some(at - inside as u64));
                    filled = end;
                }
                read => filled += read?,
            }
        }
        Ok(filled)
    }
}
