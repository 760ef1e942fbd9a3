//! What the rows that have survived a compaction contribute to the hash of the next one.
//!
//! That hash covers all of them except those that have been replaced since. We therefore keep one
//! CRC for each *span* of consecutive surviving rows, and the next hash reads only the spans that
//! have lost a row. A store of 30 GB has about 15 MB of spans.
//!
//! NB: A span says what its rows were when they were last read. A hash that uses spans does not
//! prove that those rows are still intact on the disk.
//!
//! The member saves them in a file, so that the first compaction after a start needn't read all
//! rows. The file is only a hint. It has a checksum, and it counts only for a store with the same
//! [`Tag`]. Its numbers are big-endian:
//!
//! ```text
//!   file  revision i64 │ hash u32 │ marker i64 │ loaded u64 │ spans │ CRC-32C of all that u32
//!   span  revision i64 │ sub-revision u32 │ crc u32 │ bytes u64 │ keys u32
//! ```

use std::collections::BTreeMap;

use bytes::{Buf, BufMut};
use mainstay_command::RowId;
use mainstay_runtime::buggify;
use mainstay_types::Revision;

use super::crc::concatenate;

/// The usual size of a span without compression. A smaller one would save no reads, because a scan
/// verifies a whole block.
const SPAN_BYTES: u64 = 64 << 10;

/// Fewer spans are not saved, because reading their rows once is cheap.
const SAVED_SPANS_MIN: usize = 256;

/// The size of a span in the file.
const SAVED_SPAN_BYTES: usize = 28;

/// The surviving rows from `first` up to the `first` of the next span.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub first: RowId,
    /// The CRC-32C of the rows in etcd's encoding, and their length.
    pub crc: u32,
    pub bytes: u64,
    /// The number of rows that have a key.
    pub keys: u32,
}

/// What a store must have in common with the one that saved some spans.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tag {
    /// The newest compaction that has a hash, and that hash.
    pub revision: Revision,
    pub hash: u32,
    /// The marker row of a revision bump. A recovery moves it, and keeps the hashes.
    pub keyless: Option<Revision>,
    /// The index at which the store was copied from a peer, or 0. A copy has to be read once, or
    /// the hash that confirms it would say nothing about its rows.
    pub loaded: u64,
}

impl Tag {
    fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.put_i64(self.revision.0);
        bytes.put_u32(self.hash);
        bytes.put_i64(self.keyless.map_or(-1, |it| it.0));
        bytes.put_u64(self.loaded);
        bytes
    }
}

/// The rows of the keys that exist at `revision`, in ascending spans.
#[derive(Debug)]
pub(super) struct Spans {
    pub revision: Revision,
    spans: Vec<Span>,
}

impl Spans {
    pub(super) fn new(revision: Revision) -> Self {
        Self { revision, spans: Vec::new() }
    }

    /// Appends `span`, which may be a single row. It joins the last one if both are small.
    pub(super) fn push(&mut self, span: Span) {
        let bytes_max = buggify!("hash_has_small_spans", 100, SPAN_BYTES);
        let Some(last) = self.spans.last_mut().filter(|it| it.bytes + span.bytes <= bytes_max)
        else {
            self.spans.push(span);
            return;
        };
        assert!(last.first < span.first, "the span at {:?} is out of order", span.first);
        last.crc = concatenate(last.crc, span.crc, span.bytes);
        last.bytes += span.bytes;
        last.keys += span.keys;
    }

    /// Returns the file for these spans, or `None` if it is not worth saving.
    pub(super) fn encode(&self, tag: Tag) -> Option<Vec<u8>> {
        assert_eq!(tag.revision, self.revision, "the spans are of another compaction");
        if self.spans.len() < buggify!("hash_saves_few_spans", 0, SAVED_SPANS_MIN) {
            return None;
        }
        let mut file = tag.encode();
        for span in &self.spans {
            file.put_i64(span.first.main.0);
            file.put_u32(span.first.sub);
            file.put_u32(span.crc);
            file.put_u64(span.bytes);
            file.put_u32(span.keys);
        }
        file.put_u32(crc32c::crc32c(&file));
        Some(file)
    }

    /// Returns the spans in `file`, unless it is damaged or has another `tag`.
    pub(super) fn decode(file: &[u8], tag: Tag) -> Option<Self> {
        let (content, crc) = file.split_last_chunk()?;
        let body = content.strip_prefix(&tag.encode()[..])?;
        if crc32c::crc32c(content) != u32::from_be_bytes(*crc) {
            return None;
        }
        let decode = |mut saved: &[u8]| Span {
            first: RowId::new(Revision(saved.get_i64()), saved.get_u32()),
            crc: saved.get_u32(),
            bytes: saved.get_u64(),
            keys: saved.get_u32(),
        };
        let (saved_spans, _) = body.as_chunks::<SAVED_SPAN_BYTES>();
        let spans = saved_spans.iter().map(|saved| decode(saved)).collect();
        Some(Self { revision: tag.revision, spans })
    }

    pub(super) fn get(&self, at: usize) -> Option<Span> {
        self.spans.get(at).copied()
    }

    /// Returns the first row after span number `at`.
    pub(super) fn end_of(&self, at: usize) -> RowId {
        self.get(at + 1).map_or(RowId::new(self.revision.next(), 0), |next| next.first)
    }
}

/// A set of rows as a bitmap for each 64 revisions and each sub-revision. The 20 million revisions
/// of a store that was never compacted take about 10 MB, where a list would take 320 MB.
#[derive(Debug, Default)]
pub(super) struct RowSet(BTreeMap<RowId, u64>);

impl RowSet {
    pub(super) fn insert(&mut self, row: RowId) {
        *self.0.entry(Self::word(row)).or_default() |= Self::bit(row);
    }

    pub(super) fn contains(&self, row: RowId) -> bool {
        self.0.get(&Self::word(row)).is_some_and(|word| word & Self::bit(row) != 0)
    }

    fn word(row: RowId) -> RowId {
        RowId::new(Revision(row.main.0 & !63), row.sub)
    }

    fn bit(row: RowId) -> u64 {
        1 << (row.main.0 & 63)
    }
}
