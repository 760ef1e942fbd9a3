//! The encoding of the log: segment headers, batch headers and records. These are pure functions
//! without files.
//!
//! ```text
//! segment:  header (64 bytes) | batch | batch | … | eight zero bytes | anything
//! batch:    header (40 bytes) | record | record | …
//! record:   kind: u8 | sub-kind: u8 | 0: u16 | data length: u32 | numbers: u64 each | data | zeros to 8
//! ```
//! All numbers are little-endian, everything is aligned to 8 bytes.
//!
//! The checksum of a segment header covers its number, the salt of the log, the boot that wrote it,
//! the position where it continues the log, and the length of the file. This checksum is the *seed*
//! of all other checksums in the segment. So data from an earlier use of the same file is never
//! valid.
//!
//! A batch header contains its own offset, the number of the batch in the log, the checksum of the
//! records, and the checksum of the previous batch header. The latter is the chain value, which
//! also connects segments. The checksum of the header covers all of this.

use bytes::Bytes;
use mainstay_types::{Index, LogPosition, NodeId, Term};

pub(super) const SEGMENT_HEADER: usize = 64;
pub(super) const BATCH_HEADER: usize = 40;
pub(super) const ALIGN: usize = 8;
/// Follows the last batch if there is space. It marks the end of the log.
pub(super) const TERMINATOR: [u8; 8] = [0; 8];

const SEGMENT_MAGIC: [u8; 8] = *b"MAINSLOG";
pub(super) const BATCH_MAGIC: [u8; 4] = *b"MLB1";

/// The format version that this program writes. It reads no other one.
pub(crate) const LOG_VERSION: u32 = 1;

/// An entry as the log stores it. Only the caller knows what its data means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalRecord {
    pub index: Index,
    pub term: Term,
    /// The kind of data, as the caller defines it.
    pub kind: u8,
    pub data: Bytes,
}

/// The state that a node must keep in addition to its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term seen.
    pub term: Term,
    /// The candidate that this node voted for in that term.
    pub vote: Option<NodeId>,
    /// An index that is committed and in the log.
    pub commit: Index,
}

/// The beginning of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The position right before the first entry.
    pub position: LogPosition,
    /// The configuration at this position, in the caller's encoding. Empty if only the store has
    /// it.
    pub conf: Bytes,
    /// Whether an installed snapshot replaced the whole log. Otherwise, only its beginning was
    /// dropped.
    pub installed: bool,
}

/// The member that owns the log, and its boot counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metadata {
    pub cluster: u64,
    pub member: u64,
    /// The number of times that the log was opened. It is 1 for a new log.
    pub boot: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    Metadata(Metadata),
    Entry(WalRecord),
    HardState(HardState),
    Mark(Mark),
    /// Drops the entry at this index and all later ones.
    Truncate(Index),
}

/// The identity of a segment and the position in the log where it begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) number: u64,
    pub(super) salt: u64,
    pub(super) boot: u64,
    /// The number of the segment's first batch.
    pub(super) first_seq: u64,
    /// The last entry before this segment.
    pub(super) last_index: Index,
    /// The checksum of the previous segment's last batch header. It links the two segments.
    pub(super) chain: u32,
    /// The length of the file in units of [`ALIGN`], rounded down. The file had this length before
    /// it was renamed to a segment.
    pub(super) units: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    Invalid,
    /// The segment header is intact, but has this format version instead of ours.
    Version(u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchHeader {
    pub(super) seq: u64,
    pub(super) offset: u64,
    pub(super) payload_len: u32,
    pub(super) payload_crc: u32,
    pub(super) chain: u32,
    pub(super) records: u32,
    /// The checksum of this header. The next batch stores it as `chain`, which links the two.
    pub(super) crc: u32,
}

impl SegmentHeader {
    /// Returns the minimum length of the file in bytes.
    pub(super) fn len(&self) -> u64 {
        u64::from(self.units) * ALIGN as u64
    }

    /// Returns the encoded header and the seed for all other checksums in the segment.
    pub(super) fn encode(&self) -> ([u8; SEGMENT_HEADER], u32) {
        let mut out = [0; SEGMENT_HEADER];
        out[..8].copy_from_slice(&SEGMENT_MAGIC);
        out[8..12].copy_from_slice(&LOG_VERSION.to_le_bytes());
        let numbers = [
            self.number,
            self.salt,
            self.boot,
            self.first_seq,
            self.last_index.0,
            u64::from(self.chain) | u64::from(self.units) << 32,
        ];
        for (at, number) in numbers.into_iter().enumerate() {
            out[16 + 8 * at..][..8].copy_from_slice(&number.to_le_bytes());
        }
        let crc = Self::crc(&out);
        out[12..16].copy_from_slice(&crc.to_le_bytes());
        (out, crc)
    }

    /// Decodes a header, and also returns its checksum, which seeds all other checksums in the
    /// segment.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, u32), HeaderError> {
        let bytes: &[u8; SEGMENT_HEADER] = bytes.first_chunk().ok_or(HeaderError::Invalid)?;
        let crc = u32_at(bytes, 12);
        if bytes[..8] != SEGMENT_MAGIC || crc != Self::crc(bytes) {
            return Err(HeaderError::Invalid);
        }
        let version = u32_at(bytes, 8);
        if version != LOG_VERSION {
            return Err(HeaderError::Version(version));
        }

        let number = |at: usize| u64_at(bytes, 16 + 8 * at);
        let half = |at: usize| u32_at(bytes, 16 + 4 * at);
        let header = Self {
            number: number(0),
            salt: number(1),
            boot: number(2),
            first_seq: number(3),
            last_index: Index(number(4)),
            chain: half(10),
            units: half(11),
        };
        Ok((header, crc))
    }

    fn crc(bytes: &[u8; SEGMENT_HEADER]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..])
    }
}

impl BatchHeader {
    /// Writes the header of a batch to the beginning of `batch`, which already contains the
    /// records. Returns the header's checksum, which is the `chain` of the next batch.
    pub(super) fn fill(
        batch: &mut [u8],
        seed: u32,
        seq: u64,
        offset: u64,
        chain: u32,
        records: u32,
    ) -> u32 {
        let (header, payload) = batch.split_at_mut(BATCH_HEADER);
        let payload_len = u32::try_from(payload.len()).expect("a batch is far below 4 GiB");
        let payload_crc = crc32c::crc32c_append(seed, payload);
        header[..4].copy_from_slice(&BATCH_MAGIC);
        header[8..16].copy_from_slice(&seq.to_le_bytes());
        header[16..24].copy_from_slice(&offset.to_le_bytes());
        for (at, number) in [payload_len, payload_crc, chain, records].into_iter().enumerate() {
            header[24 + 4 * at..][..4].copy_from_slice(&number.to_le_bytes());
        }
        let crc = crc32c::crc32c_append(seed, &header[8..]);
        header[4..8].copy_from_slice(&crc.to_le_bytes());
        crc
    }

    /// Decodes the batch header in `bytes`, which were read at the file offset `offset`. Returns
    /// `None` unless it is intact and matches both that offset and the segment's checksum `seed`.
    pub(super) fn decode(bytes: &[u8], seed: u32, offset: u64) -> Option<Self> {
        let bytes: &[u8; BATCH_HEADER] = bytes.first_chunk()?;
        if bytes[..4] != BATCH_MAGIC {
            return None;
        }
        let header = Self {
            crc: u32_at(bytes, 4),
            seq: u64_at(bytes, 8),
            offset: u64_at(bytes, 16),
            payload_len: u32_at(bytes, 24),
            payload_crc: u32_at(bytes, 28),
            chain: u32_at(bytes, 32),
            records: u32_at(bytes, 36),
        };
        let sound =
            header.offset == offset && header.crc == crc32c::crc32c_append(seed, &bytes[8..]);
        sound.then_some(header)
    }

    /// Tells whether the checksum of the records is correct.
    pub(super) fn covers(&self, seed: u32, payload: &[u8]) -> bool {
        self.payload_crc == crc32c::crc32c_append(seed, payload)
    }
}

const METADATA: u8 = 1;
const ENTRY: u8 = 2;
const HARD_STATE: u8 = 3;
const MARK: u8 = 4;
const TRUNCATE: u8 = 5;

pub(super) fn put_metadata(out: &mut Vec<u8>, m: &Metadata) {
    put(out, METADATA, 0, &[m.cluster, m.member, m.boot], &[]);
}

pub(super) fn put_entry(out: &mut Vec<u8>, e: &WalRecord) {
    put(out, ENTRY, e.kind, &[e.index.0, e.term.0], &e.data);
}

pub(super) fn put_hard_state(out: &mut Vec<u8>, h: &HardState) {
    // A member's id is never 0, so 0 stands for no vote.
    put(out, HARD_STATE, 0, &[h.term.0, h.vote.map_or(0, NodeId::get), h.commit.0], &[]);
}

pub(super) fn put_mark(out: &mut Vec<u8>, m: &Mark) {
    put(out, MARK, m.installed.into(), &[m.position.index.0, m.position.term.0], &m.conf);
}

pub(super) fn put_truncate(out: &mut Vec<u8>, from: Index) {
    put(out, TRUNCATE, 0, &[from.0], &[]);
}

/// Appends a record, padded to `ALIGN`. The module docs show the layout.
fn put(out: &mut Vec<u8>, kind: u8, sub: u8, numbers: &[u64], data: &[u8]) {
    let len = u32::try_from(data.len()).expect("an entry is far below 4 GiB");
    out.extend_from_slice(&[kind, sub, 0, 0]);
    out.extend_from_slice(&len.to_le_bytes());
    for number in numbers {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(data);
    out.resize(out.len().next_multiple_of(ALIGN), 0);
}

/// Decodes the first record of `payload` and advances past it. The caller has verified the
/// payload's checksum, so `None` means that a bug wrote a malformed record.
pub(super) fn take(payload: &mut &[u8]) -> Option<Record> {
    let (head, rest) = payload.split_first_chunk::<8>()?;
    let kind = head[0];
    let sub = head[1];
    let data_len = usize::try_from(u32_at(head, 4)).ok()?;
    let count = match kind {
        METADATA | HARD_STATE => 3,
        ENTRY | MARK => 2,
        TRUNCATE => 1,
        _ => return None,
    };
    let (numbers, rest) = rest.split_at_checked(8 * count)?;
    let (padded, rest) = rest.split_at_checked(data_len.checked_next_multiple_of(ALIGN)?)?;

    let number = |at: usize| u64_at(numbers, 8 * at);
    let data = || Bytes::copy_from_slice(&padded[..data_len]);
    let record = match kind {
        METADATA => {
            Record::Metadata(Metadata { cluster: number(0), member: number(1), boot: number(2) })
        }
        ENTRY => Record::Entry(WalRecord {
            index: Index(number(0)),
            term: Term(number(1)),
            kind: sub,
            data: data(),
        }),
        HARD_STATE => Record::HardState(HardState {
            term: Term(number(0)),
            vote: Some(NodeId(number(1))).filter(|vote| vote.0 != 0),
            commit: Index(number(2)),
        }),
        MARK => Record::Mark(Mark {
            position: LogPosition::new(Index(number(0)), Term(number(1))),
            conf: data(),
            installed: sub == 1,
        }),
        _ => Record::Truncate(Index(number(0))),
    };
    *payload = rest;
    Some(record)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record() -> impl Strategy<Value = Record> {
        let data = prop::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from);
        prop_oneof![
            any::<[u64; 3]>().prop_map(|[cluster, member, boot]| {
                Record::Metadata(Metadata { cluster, member, boot })
            }),
            (any::<[u64; 2]>(), any::<u8>(), data.clone()).prop_map(|([i, t], kind, data)| {
                Record::Entry(WalRecord { index: Index(i), term: Term(t), kind, data })
            }),
            (any::<[u64; 2]>(), prop::option::of(1u64..)).prop_map(|([t, c], vote)| {
                let vote = vote.map(NodeId);
                Record::HardState(HardState { term: Term(t), vote, commit: Index(c) })
            }),
            (any::<[u64; 2]>(), any::<bool>(), data).prop_map(|([i, t], installed, conf)| {
                let position = LogPosition::new(Index(i), Term(t));
                Record::Mark(Mark { position, conf, installed })
            }),
            any::<u64>().prop_map(|i| Record::Truncate(Index(i))),
        ]
    }

    fn write(out: &mut Vec<u8>, record: &Record) {
        match record {
            Record::Metadata(m) => put_metadata(out, m),
            Record::Entry(e) => put_entry(out, e),
            Record::HardState(h) => put_hard_state(out, h),
            Record::Mark(m) => put_mark(out, m),
            Record::Truncate(i) => put_truncate(out, *i),
        }
    }

    proptest! {
        #[test]
        fn records_read_back_as_written(records in prop::collection::vec(record(), 0..6)) {
            let mut bytes = Vec::new();
            for record in &records {
                write(&mut bytes, record);
            }
            prop_assert_eq!(bytes.len() % ALIGN, 0);
            let mut rest = &bytes[..];
            for record in &records {
                prop_assert_eq!(take(&mut rest), Some(record.clone()));
            }
            prop_assert!(rest.is_empty());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let mut rest = &bytes[..];
            while take(&mut rest).is_some() {}
            let _ = SegmentHeader::decode(&bytes);
            prop_assert_eq!(BatchHeader::decode(&bytes, 0, 0), None);
        }
    }

    #[test]
    fn a_segment_header_of_another_version_says_so() {
        let header = SegmentHeader {
            number: 3,
            salt: 4,
            boot: 5,
            first_seq: 6,
            last_index: Index(7),
            chain: 8,
            units: 9,
        };
        let (mut bytes, seed) = header.encode();
        assert_eq!(SegmentHeader::decode(&bytes), Ok((header, seed)));
        bytes[8] = 9;
        assert_eq!(
            SegmentHeader::decode(&bytes),
            Err(HeaderError::Invalid),
            "a flipped version is damage"
        );
        let crc = SegmentHeader::crc(&bytes);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(
            SegmentHeader::decode(&bytes),
            Err(HeaderError::Version(9)),
            "a sound one is another version"
        );
    }
}
