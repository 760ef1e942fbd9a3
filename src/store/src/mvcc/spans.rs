//! What the rows that have survived a compaction contribute to the hash of the next one.
//!
//! That hash covers all of them except those that have been replaced since. So we keep one CRC for
//! each *span* of consecutive surviving rows, and the next hash reads only the spans that have lost
//! a row. A store of 30 GB has 15 MB of spans. They are only in memory, so the first compaction
//! after a start reads all rows.

use mainstay_command::RowId;
use mainstay_runtime::buggify;
use mainstay_types::Revision;

use super::crc::concatenate;

/// The usual size of a span without compression. A smaller one would save no reads, because a scan
/// verifies a whole block.
const SPAN_BYTES: u64 = 64 << 10;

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

    pub(super) fn get(&self, at: usize) -> Option<Span> {
        self.spans.get(at).copied()
    }

    /// Returns the first row after span number `at`.
    pub(super) fn end_of(&self, at: usize) -> RowId {
        self.get(at + 1).map_or(RowId::new(self.revision.next(), 0), |next| next.first)
    }
}
