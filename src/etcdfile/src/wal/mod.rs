//! Reads etcd's write-ahead log, which is the Raft log of a member.
//!
//! ```text
//!   0000000000000003-0000000000000289.wal      the segment's number, and the index that came next when it began
//!
//!   segment:  checksum so far │ metadata │ hard state │ entry │ entry │ hard state │ … │ zeros
//!   record:   length │ type, checksum, data (protobuf) │ zeros to a multiple of 8
//! ```
//!
//! The checksum is a CRC-32C over the data of all records since the first segment. Each segment
//! begins with the value at its start. So reading can begin at any segment, and a missing segment
//! is noticed.
//!
//! A later entry replaces the earlier entry with the same index and all entries after it, because
//! the leader of a newer term has overwritten them.
//!
//! # What the reader guarantees
//! - It accepts any bytes. It never panics, and it always ends.
//! - If a record is damaged, the error names the file and the offset. A *torn* record does not
//!   count as damage. It is the last one, and a kill or a power loss has cut it off at the end of a
//!   sector.
//! - The checksum does not cover the type of a record. So the reader accepts only the forms that
//!   etcd writes, and a record with a changed type does not have the form of the other type.
//! - It keeps only the entries after the given index in memory.

mod fields;
mod members;
#[cfg(test)]
pub(crate) mod tests;
mod write;

use std::path::Path;

use bytes::Bytes;
use mainstay_runtime::{Disk, DiskFile, OpenMode};
use mainstay_types::{ClusterId, Index, LogPosition, NodeId, Term};

use self::fields::{Fields, number, put_bytes, put_number};
pub use self::members::MemberLog;
pub use self::write::Beginning;
use super::read::FileError;

const METADATA: u64 = 1;
const ENTRY: u64 = 2;
const STATE: u64 = 3;
const CHECKSUM: u64 = 4;
const SNAPSHOT: u64 = 5;

/// A record type that etcd does not know. On reading it, etcd refuses to start and changes nothing.
const UNKNOWN_TO_ETCD: u64 = 0x4d53;

const BARRIER_TEXT: &[u8] = b"Mainstay has taken over this member. etcd must not start here again.";

/// The number of bytes that the reader reads at a time.
const BUFFER_BYTES: usize = 1 << 20;

/// An interrupted write ends at a multiple of this size.
const SECTOR_BYTES: u64 = 512;

/// The bits of a record's 8-byte prefix that hold its length. The top byte encodes its padding.
const LENGTH_MASK: u64 = (1 << 56) - 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalEntry {
    pub position: LogPosition,
    /// Whether it changes the membership. Otherwise, it is a request.
    pub is_conf_change: bool,
    pub data: Bytes,
}

/// The content of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EtcdWal {
    /// The member that wrote it.
    pub member: NodeId,
    pub cluster: ClusterId,
    /// The latest term.
    pub term: Term,
    /// The candidate that the member voted for in that term.
    pub vote: Option<NodeId>,
    /// An index that is committed. etcd does not sync it each time, so it may be too low.
    pub commit: Index,
    /// The position just before `entries`. `None` if the log lacks the entry after which reading
    /// was to begin.
    pub begin: Option<LogPosition>,
    /// The entries after the requested index, without a gap. If the member has received a snapshot
    /// since then, only the entries after the snapshot.
    pub entries: Vec<WalEntry>,
    /// The highest index of a snapshot record. etcd has committed and applied everything up to it.
    pub snapshot: Index,
    /// The members according to the log.
    pub members: MemberLog,
    /// The last entry that writes a key of the v2 API, or 0.
    pub last_v2_write: Index,
    /// The number of the last segment.
    pub last_segment: u64,
    /// The running CRC after the last record. It covers the data of the whole log.
    pub checksum: u32,
}

#[derive(Clone, Copy, Debug)]
pub struct ReadOptions {
    /// Whether to go back to the last snapshot record. Only then are [`EtcdWal::members`] and
    /// [`EtcdWal::last_v2_write`] complete.
    pub since_snapshot: bool,
    /// Whether etcd is still writing. A bad record in the last segment then counts as the end of
    /// the log, and not as damage.
    pub is_live: bool,
}

/// The two parts of a segment's file name: its sequence number, and the entry index at which it
/// began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SegmentName {
    number: u64,
    index: u64,
}

impl SegmentName {
    fn parse(name: &str) -> Option<Self> {
        let (number, index) = name.strip_suffix(".wal")?.split_once('-')?;
        let hex =
            |digits: &str| u64::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 16);
        Some(Self { number: hex(number)?, index: hex(index)? })
    }

    fn text(self) -> String {
        format!("{:016x}-{:016x}.wal", self.number, self.index)
    }
}

impl EtcdWal {
    /// Reads the log in a directory, beginning after the entry `after`.
    ///
    /// # Errors
    /// If the log is damaged, or if it does not reach down to `after`.
    pub fn read(disk: &dyn Disk, dir: &Path, after: Index) -> Result<Self, FileError> {
        Self::read_with(disk, dir, after, ReadOptions { since_snapshot: true, is_live: false })
    }

    pub fn read_with(
        disk: &dyn Disk,
        dir: &Path,
        after: Index,
        options: ReadOptions,
    ) -> Result<Self, FileError> {
        let mut names = segments(disk, dir)?;
        if options.is_live {
            // The kill before a barrier may have torn the last record of the real log.
            names.pop_if(|last| is_barrier_file(disk, &dir.join(last.text())));
        }

        // Start at the last segment that began at or before `after`. A new leader may have
        // overwritten that entry in a later segment, but those segments are read too.
        let Some(mut first) = names.iter().rposition(|name| name.index <= after.0) else {
            let why = "the log begins after the last entry in the database";
            return Err(FileError::Damaged { path: dir.display().to_string(), offset: 0, why });
        };
        loop {
            let wal = Self::read_segments(disk, dir, &names[first..], after, options.is_live)?;
            // The membership follows from the last snapshot record and the entries after it. If
            // those begin in an earlier segment, read again from there.
            let needed = wal.members.needed_from();
            if !options.since_snapshot || first == 0 || names[first].index <= needed {
                return Ok(wal);
            }
            first = names.iter().rposition(|name| name.index <= needed).unwrap_or(0);
        }
    }

    /// Reads consecutive segments. A bad record in the last one ends the log without an error if it
    /// is torn, or if etcd is still writing (`is_live`).
    fn read_segments(
        disk: &dyn Disk,
        dir: &Path,
        names: &[SegmentName],
        after: Index,
        is_live: bool,
    ) -> Result<Self, FileError> {
        let mut reading = Reading { wal: Self::default(), after, owner: None, began: false };
        if after.0 == 0 {
            reading.wal.begin = Some(LogPosition::default());
        }
        let mut number = names.first().map_or(0, |name| name.number);
        for name in names {
            let path = dir.join(name.text());
            if name.number != number {
                let why = "the segment before this one is missing";
                return Err(FileError::Damaged {
                    path: path.display().to_string(),
                    offset: 0,
                    why,
                });
            }
            let is_last = names.last() == Some(name);
            match reading.segment(disk, &path) {
                Err(FileError::Damaged { offset, .. })
                    if is_last && (is_live || is_torn(disk, &path, offset) == Some(true)) => {}
                read => read?,
            }
            reading.wal.last_segment = number;
            number = number.saturating_add(1);
        }
        reading.wal.vote = reading.wal.vote.filter(|vote| vote.0 != 0);
        Ok(reading.wal)
    }

    /// Returns the index of the last entry, or `after` if there is none.
    fn last(&self, after: Index) -> Index {
        let last = self.entries.last().map(|entry| entry.position).or(self.begin);
        last.map_or(after, |position| position.index)
    }

    /// Returns the position of the entry at an index, if the log contains it.
    pub fn position_at(&self, index: Index) -> Option<LogPosition> {
        let begin = self.begin?;
        match index.0.checked_sub(begin.index.0)? {
            0 => Some(begin),
            place => Some(self.entries.get(usize::try_from(place - 1).ok()?)?.position),
        }
    }

    /// Returns the name and the content of a segment that continues this log and that no etcd can
    /// read. It keeps etcd from starting on the log.
    ///
    /// The segment is complete, and its checksums are correct. So etcd does not repair it.
    pub fn barrier(&self, after: Index) -> (String, Vec<u8>) {
        let number = self.last_segment.saturating_add(1);
        let name = SegmentName { number, index: self.last(after).0.saturating_add(1) };
        let mut bytes = frame(CHECKSUM, self.checksum, None);
        let checksum = crc32c::crc32c_append(self.checksum, BARRIER_TEXT);
        bytes.extend(frame(UNKNOWN_TO_ETCD, checksum, Some(BARRIER_TEXT)));
        (name.text(), bytes)
    }

    /// Returns `true` if `segment` is the beginning of a [`Self::barrier`]. The text begins too
    /// early in it to be a client's value.
    pub fn is_barrier(segment: &[u8]) -> bool {
        segment.windows(BARRIER_TEXT.len()).take(48).any(|part| part == BARRIER_TEXT)
    }
}

/// Returns the names of the segments in ascending order.
fn segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, FileError> {
    let names =
        disk.list(dir).map_err(|error| FileError::Io { path: dir.display().to_string(), error })?;
    let mut names: Vec<_> = names.iter().filter_map(|name| SegmentName::parse(name)).collect();
    names.sort_unstable();
    Ok(names)
}

/// Returns `true` if the file can be read and is an [`EtcdWal::barrier`].
fn is_barrier_file(disk: &dyn Disk, path: &Path) -> bool {
    let mut head = [0; 256];
    let read = disk.open(path, OpenMode::Read).and_then(|file| file.read_at(&mut head, 0));
    read.is_ok() && EtcdWal::is_barrier(&head)
}

/// Tells whether the record at `offset` is a torn write: the file has only zeros from a sector
/// boundary within the record onwards. Returns `None` if the file cannot be read.
fn is_torn(disk: &dyn Disk, path: &Path, offset: u64) -> Option<bool> {
    /// Enough bytes for a record's length prefix and its fields before the data.
    const HEAD_BYTES: usize = 24;
    let file = disk.open(path, OpenMode::Read).ok()?;
    let len = file.len().ok()?;
    let mut head = [0; HEAD_BYTES];
    file.read_at(&mut head, offset).ok()?;
    let (size, mut rest) = head.split_first_chunk()?;
    let size = u64::from_le_bytes(*size) & LENGTH_MASK;

    // A damaged length prefix could span later records and hide them. So trust it only if it agrees
    // with the length of the data field, which is the record's sixth varint.
    let data_bytes = (0..6).try_fold(0, |_, _| prost::encoding::decode_varint(&mut rest)).ok();
    let before_data = (HEAD_BYTES - rest.len()) as u64;
    let is_confirmed = data_bytes == (size + 8).checked_sub(before_data);
    let end = offset + if is_confirmed { 8 + size } else { HEAD_BYTES as u64 };

    let cut = (end - 1).min(len) / SECTOR_BYTES * SECTOR_BYTES;
    let mut window = Window { file, len, start: 0, bytes: Vec::new() };
    Some(cut > offset && window.is_zero_from(cut).ok()?)
}

/// Tells whether `request` is a v2 request that writes a client's key. Those keys are below `/1`.
/// Returns `None` if it is not a v2 request.
fn writes_v2_key(request: &[u8]) -> Option<bool> {
    let mut fields = Fields::new(request);
    fields.number(1)?;
    let method = fields.bytes(2)??;
    let path = fields.bytes(3)??;
    Some(matches!(method, b"PUT" | b"POST") && path.starts_with(b"/1"))
}

/// Encodes a record as etcd does: with a length prefix, and padded to a multiple of 8 bytes.
fn frame(kind: u64, checksum: u32, data: Option<&[u8]>) -> Vec<u8> {
    let mut record = Vec::new();
    put_number(&mut record, 1, kind);
    put_number(&mut record, 2, u64::from(checksum));
    if let Some(data) = data {
        put_bytes(&mut record, 3, data);
    }
    let len = record.len() as u64;
    let mut bytes = length_prefix(len).to_le_bytes().to_vec();
    bytes.extend(record);
    bytes.resize(bytes.len() + usize::try_from(padding(len)).expect("less than 8"), 0);
    bytes
}

/// Returns the number of zeros that follow a record of `len` bytes.
fn padding(len: u64) -> u64 {
    (8 - len % 8) % 8
}

/// Returns the prefix of a record of `len` bytes.
fn length_prefix(len: u64) -> u64 {
    match padding(len) {
        0 => len,
        pad => ((0x80 | pad) << 56) | len,
    }
}

/// The state of the reader between two records.
struct Reading {
    wal: EtcdWal,
    after: Index,
    owner: Option<(NodeId, ClusterId)>,
    /// Whether the first checksum was read. From then on, each segment must begin with the previous
    /// one's final checksum.
    began: bool,
}

/// Why a record is rejected.
type Why = &'static str;

const FORM: Why = "a record that etcd does not write";

impl Reading {
    fn segment(&mut self, disk: &dyn Disk, path: &Path) -> Result<(), FileError> {
        let shown = path.display().to_string();
        let io = |error| FileError::Io { path: shown.clone(), error };
        let file = disk.open(path, OpenMode::Read).map_err(io)?;
        let len = file.len().map_err(io)?;
        let mut window = Window { file, len, start: 0, bytes: Vec::new() };
        let mut offset = 0;
        let mut place = 0;
        while offset != len {
            let damaged = |why| FileError::Damaged { path: shown.clone(), offset, why };
            let head = window.get(offset, 8).map_err(io)?.ok_or_else(|| damaged(CUT))?;
            let head = u64::from_le_bytes(head.try_into().expect("eight bytes"));
            if head == 0 {
                if !window.is_zero_from(offset).map_err(io)? {
                    return Err(damaged("a record without a length"));
                }
                break;
            }

            let size = head & LENGTH_MASK;
            if head != length_prefix(size) {
                return Err(damaged("an impossible length of a record"));
            }
            if size > len {
                return Err(damaged(CUT));
            }

            let padded_size = size + padding(size);
            let bytes = window.get(offset + 8, padded_size).map_err(io)?;
            let bytes = bytes.ok_or_else(|| damaged(CUT))?;
            let (record, zeros) = bytes.split_at(usize::try_from(size).expect("it was read"));
            if zeros.iter().any(|byte| *byte != 0) {
                return Err(damaged(FORM));
            }
            self.record(record, place).map_err(damaged)?;
            offset += 8 + padded_size;
            place += 1;
        }
        if place < 2 {
            let why = "a segment without a beginning";
            return Err(FileError::Damaged { path: shown, offset, why });
        }
        Ok(())
    }

    /// Verifies and processes a record. `place` is its zero-based index in the segment, which must
    /// begin with a checksum record and a metadata record.
    fn record(&mut self, record: &[u8], place: u64) -> Result<(), Why> {
        let mut fields = Fields::new(record);
        let kind = fields.number(1).ok_or(FORM)?;
        let stored = fields.number(2).ok_or(FORM)?;
        let stored = u32::try_from(stored).map_err(|_| FORM)?;
        let data = fields.bytes(3).ok_or(FORM)?;
        fields.end().ok_or(FORM)?;
        if (kind == CHECKSUM) != (place == 0) || (kind == METADATA) != (place == 1) {
            return Err("a record in the wrong place");
        }

        if kind == CHECKSUM {
            if data.is_some() || (self.began && stored != self.wal.checksum) {
                return Err("the segment does not continue the one before it");
            }
            self.began = true;
            self.wal.checksum = stored;
            return Ok(());
        }

        let data = data.unwrap_or_default();
        let computed = crc32c::crc32c_append(self.wal.checksum, data);
        if computed != stored {
            return Err("a record with a wrong checksum");
        }
        self.wal.checksum = computed;
        match kind {
            METADATA => self.metadata(data),
            ENTRY => self.entry(data),
            STATE => self.state(data),
            SNAPSHOT => self.snapshot(data),
            UNKNOWN_TO_ETCD => Err("Mainstay has taken over this log"),
            _ => Err("a record of an unknown type"),
        }
    }

    fn metadata(&mut self, data: &[u8]) -> Result<(), Why> {
        let [member, cluster] = numbers(data)?;
        let owner = (NodeId(member), ClusterId(cluster));
        if self.owner.is_some_and(|known| known != owner) || member == 0 || cluster == 0 {
            return Err("the segment belongs to another member");
        }
        self.owner = Some(owner);
        self.wal.member = NodeId(member);
        self.wal.cluster = ClusterId(cluster);
        Ok(())
    }

    fn state(&mut self, data: &[u8]) -> Result<(), Why> {
        let [term, vote, commit] = numbers(data)?;
        if term == 0 || Term(term) < self.wal.term {
            return Err("a term that goes back");
        }
        self.wal.term = Term(term);
        self.wal.vote = Some(NodeId(vote));
        self.wal.commit = Index(commit);
        Ok(())
    }

    /// Reads an entry record, which replaces any earlier entries from its index onwards.
    fn entry(&mut self, data: &[u8]) -> Result<(), Why> {
        let mut fields = Fields::new(data);
        let kind = fields.number(1).ok_or(FORM)?;
        let term = fields.number(2).ok_or(FORM)?;
        let index = fields.number(3).ok_or(FORM)?;
        let data = fields.bytes(4).ok_or(FORM)?.unwrap_or_default();
        fields.end().ok_or(FORM)?;
        let is_conf_change = kind == 1;
        // Reject type 2 (`EntryConfChangeV2`) too, because etcd never writes it.
        if term == 0 || index == 0 || kind > 1 || (is_conf_change && data.is_empty()) {
            return Err(FORM);
        }

        let position = LogPosition::new(Index(index), Term(term));
        let wal = &mut self.wal;
        wal.members.entry(position.index, is_conf_change.then_some(data));
        if writes_v2_key(data) == Some(true) {
            wal.last_v2_write = position.index;
        }
        if index <= self.after.0 {
            // This entry replaces all entries from its index on, which includes all that were
            // collected so far.
            wal.entries.clear();
            wal.begin = (index == self.after.0).then_some(position);
            return Ok(());
        }

        while wal.entries.last().is_some_and(|last| last.position.index >= position.index) {
            wal.entries.pop();
        }
        let before = wal.entries.last().map(|last| last.position).or(wal.begin);
        let follows = |before: LogPosition| {
            before.index.0.checked_add(1) == Some(index) && position.term >= before.term
        };
        if !before.is_some_and(follows) {
            return Err("an entry that does not follow the one before it");
        }
        let data = Bytes::copy_from_slice(data);
        wal.entries.push(WalEntry { position, is_conf_change, data });
        Ok(())
    }

    fn snapshot(&mut self, data: &[u8]) -> Result<(), Why> {
        let mut fields = Fields::new(data);
        let index = fields.number(1).ok_or(FORM)?;
        let term = fields.number(2).ok_or(FORM)?;
        let conf_state = fields.bytes(3).ok_or(FORM)?;
        fields.end().ok_or(FORM)?;
        // etcd 3.4 writes no configuration, and its records stay until their segment is purged.
        let is_of_3_4 = index > 0 && conf_state.is_none();
        if (index == 0) != (term == 0) || (is_of_3_4 && term > u32::MAX.into()) {
            return Err(FORM);
        }

        self.wal.snapshot = self.wal.snapshot.max(Index(index));
        if !is_of_3_4 {
            self.wal.members.snapshot(Index(index), conf_state.unwrap_or_default()).ok_or(FORM)?;
        }

        // A local snapshot ends at an entry of the log. If the log lacks that entry, the snapshot
        // came from the leader and replaces the log.
        let position = LogPosition::new(Index(index), Term(term));
        let is_own = self.wal.position_at(position.index) == Some(position);
        if index > 0 && index >= self.after.0 && !is_own {
            self.wal.entries.clear();
            self.wal.begin = Some(position);
            self.after = position.index;
        }
        Ok(())
    }
}

const CUT: Why = "the log is cut off in the middle of a record";

/// Reads a message whose fields are all numbers.
fn numbers<const N: usize>(data: &[u8]) -> Result<[u64; N], Why> {
    let mut fields = Fields::new(data);
    let mut found = [0; N];
    for (place, slot) in found.iter_mut().enumerate() {
        *slot = fields.number(number(place)).ok_or(FORM)?;
    }
    fields.end().ok_or(FORM)?;
    Ok(found)
}

/// A part of a file in memory.
struct Window {
    file: Box<dyn DiskFile>,
    len: u64,
    start: u64,
    bytes: Vec<u8>,
}

impl Window {
    /// Returns a part of the file, or `None` if the file ends before.
    fn get(&mut self, offset: u64, size: u64) -> std::io::Result<Option<&[u8]>> {
        let end = offset.checked_add(size).filter(|end| *end <= self.len);
        let Some(end) = end else { return Ok(None) };
        let Ok(size) = usize::try_from(size) else { return Ok(None) };
        if offset < self.start || end > self.start + self.bytes.len() as u64 {
            let left = usize::try_from(self.len - offset).unwrap_or(usize::MAX);
            self.bytes.resize(size.max(BUFFER_BYTES.min(left)), 0);
            self.start = offset;
            let read = self.file.read_at(&mut self.bytes, offset)?;
            self.bytes.truncate(read);
        }
        let from = usize::try_from(offset - self.start).expect("within the buffer");
        Ok(self.bytes.get(from..from + size))
    }

    fn is_zero_from(&mut self, mut offset: u64) -> std::io::Result<bool> {
        while offset < self.len {
            let size = (self.len - offset).min(BUFFER_BYTES as u64);
            match self.get(offset, size)? {
                Some(part) if part.iter().all(|byte| *byte == 0) => offset += size,
                _ => return Ok(false),
            }
        }
        Ok(true)
    }
}
