//! Reads entries back from the segments, for a peer that needs entries that are no longer in
//! memory.
//!
//! The log remembers where it has written its entries, in spans of about [`SPAN_BYTES`]. It forgets
//! all spans at a truncation, at the installation of a snapshot, and at a restart. So no span has
//! an entry that was replaced.
//!
//! A read runs beside the writes and takes no lock. Its segment may be recycled meanwhile. Then the
//! checksums do not match, and the read fails.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_runtime::{Disk, OpenMode, buggify};
use mainstay_types::Index;

use super::record::{BATCH_HEADER, BatchHeader, Record, WalRecord, take};
use super::segment_path;

/// Batches are added to a `Span`, the unit of reading, until it has this many bytes.
const SPAN_BYTES: u64 = 1 << 20;

/// Consecutive batches of one segment.
#[derive(Clone)]
struct Span {
    first: Index,
    segment: u64,
    seed: u32,
    bytes: Range<u64>,
}

/// The file locations of the entries that can be read back.
#[derive(Default)]
pub(super) struct Spans {
    /// The written spans, oldest first. Their entries are consecutive.
    written: VecDeque<Span>,
    /// The first entry of the pending batch.
    pending: Option<Index>,
    /// Whether the pending batch truncates the log or installs a snapshot. It may then contain
    /// replaced entries, so it gets no span.
    replaces: bool,
}

impl Spans {
    /// Notes an entry of the pending batch.
    pub(super) fn add(&mut self, index: Index) {
        self.pending.get_or_insert(index);
    }

    /// Forgets all spans, because the pending batch replaces entries.
    pub(super) fn forget(&mut self) {
        self.written.clear();
        self.replaces = true;
    }

    /// Notes where the pending batch was written.
    pub(super) fn written(&mut self, segment: u64, seed: u32, bytes: Range<u64>) {
        let first = self.pending.take();
        if self.replaces {
            self.replaces = false;
            return;
        }
        let Some(first) = first else { return };

        let bytes_max = buggify!("wal_reads_each_batch", 1, SPAN_BYTES);
        let has_room = |span: &Span| bytes.start - span.bytes.start < bytes_max;
        match self.written.back_mut() {
            Some(span) if span.segment == segment && has_room(span) => {
                span.bytes.end = bytes.end;
            }
            _ => self.written.push_back(Span { first, segment, seed, bytes }),
        }
    }

    /// Forgets the spans in the segments up to number `segment`, whose files are gone.
    pub(super) fn recycled(&mut self, segment: u64) {
        let count = self.written.partition_point(|span| span.segment <= segment);
        self.written.drain(..count);
    }

    /// Returns a job that reads the span with entry `from`, and the next span if necessary.
    pub(super) fn job(&self, disk: Arc<dyn Disk>, dir: &Path, from: Index) -> ReadJob {
        let begun = self.written.partition_point(|span| span.first <= from);
        let spans = match begun.checked_sub(1) {
            Some(at) => self.written.range(at..).take(2).cloned().collect(),
            None => Vec::new(),
        };
        ReadJob { disk, dir: dir.to_owned(), spans, from }
    }
}

/// A read of some entries. It can run on any worker.
pub struct ReadJob {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    spans: Vec<Span>,
    from: Index,
}

impl ReadJob {
    /// Returns the requested entry and some later ones, including at least its successor if that
    /// exists. The result is empty if the entry's location is unknown or the read fails.
    pub fn run(self) -> Vec<WalRecord> {
        let mut entries = Vec::new();
        for span in &self.spans {
            let Some(()) = self.read(span, &mut entries) else { return Vec::new() };
            if entries.len() >= 2 {
                break;
            }
        }
        entries
    }

    /// Appends the span's entries from `self.from` onwards. Returns `None` if a read or a checksum
    /// fails.
    fn read(&self, span: &Span, entries: &mut Vec<WalRecord>) -> Option<()> {
        let file = self.disk.open(&segment_path(&self.dir, span.segment), OpenMode::Read).ok()?;
        let mut bytes = vec![0; usize::try_from(span.bytes.end - span.bytes.start).ok()?];
        let mut filled = 0;
        while filled < bytes.len() {
            let read = file.read_at(&mut bytes[filled..], span.bytes.start + filled as u64);
            filled += read.ok().filter(|read| *read > 0)?;
        }

        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let offset = span.bytes.end - rest.len() as u64;
            let header = BatchHeader::decode(rest, span.seed, offset)?;
            let payload_len = usize::try_from(header.payload_len).ok()?;
            let (mut payload, later) = rest[BATCH_HEADER..].split_at_checked(payload_len)?;
            rest = later;
            if !header.covers(span.seed, payload) {
                return None;
            }
            for _ in 0..header.records {
                let record = take(&mut payload)?;
                if let Record::Entry(entry) = record
                    && entry.index >= self.from
                {
                    entries.push(entry);
                }
            }
        }
        Some(())
    }
}
