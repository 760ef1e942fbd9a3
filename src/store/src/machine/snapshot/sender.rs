//! The sending side.

use std::collections::VecDeque;
use std::ops::Bound;

use bytes::Bytes;
use mainstay_runtime::buggify;
use mainstay_storage::{Damage, ExportedBlock, SentBlock, Table, View};
use mainstay_types::FormatLevel;

use super::{Chunk, FORMAT, Header, SMALL_TABLES, TableRow, Tally, stays};
use crate::machine::Machine;
use crate::mvcc::{self, CompactionGuard, Corruption, GapCheck, ImportedRow, Store};

/// The approximate size of a snapshot chunk. A chunk with one large row may be larger.
const CHUNK_BYTES: usize = 256 << 10;

/// A chunk decompresses to at most about this many times `CHUNK_BYTES`. This bounds the memory of
/// the receiver, which holds the keys of all rows in a chunk at once.
const GROWTH_MAX: usize = 16;

/// The maximum number of rows that are read in one view.
const VIEW_ROWS_MAX: usize = 1000;

/// How many chunks a sender can go back to resend them after an interruption. This is far more than
/// can be in flight on a connection.
const REWIND_CHUNKS_MAX: usize = 4096;

/// The bytes that each row adds to a chunk's estimated size, besides its key and value.
const ROW_OVERHEAD: usize = 32;

/// A snapshot that is being sent. The sending member cannot delete compacted rows while it exists,
/// so drop it if the transfer stalls.
pub struct Sender {
    store: Store,
    hold: CompactionGuard,
    header: Header,
    tables: Vec<TableRow>,
    /// The inclusive upper bound of the row scan. It excludes rows written after the snapshot
    /// began.
    last: Bytes,
    cursor: Cursor,
    /// The cursors at the start of the latest chunks, for `rewind`.
    earlier: VecDeque<Cursor>,
}

/// The sender's position at the start of a chunk.
#[derive(Clone)]
struct Cursor {
    /// The number of chunks produced so far.
    chunks: u64,
    tally: Tally,
    stage: Stage,
    /// The number of rows of `Sender::tables` produced so far.
    table_rows: usize,
    /// The lower bound of the next scan of MVCC rows.
    next: Bound<Bytes>,
    gap_check: GapCheck,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Header,
    Tables,
    Rows,
    Done,
}

/// The next compressed blocks that can be sent whole.
struct Blocks {
    pairs: Vec<(Bytes, Bytes)>,
    /// If there are no such blocks, the rows up to this key must be sent one by one.
    plain_upto: Bytes,
}

impl Sender {
    /// Starts a snapshot of the current state. It reads the small tables.
    pub fn new(machine: &Machine) -> Self {
        let state = machine.shared.read();
        let store = state.store.clone();
        let conf_state = state.conf_state.clone();
        let cluster_id = state.membership.cluster_id();
        // The header never says `UNSET`, for which release 0.4.0 would build an old index.
        let level = state.membership.level().max(FormatLevel::OLDEST);
        drop(state);
        // NB: Pause physical compaction before opening the view, or it could delete rows in
        // between. The small tables are read without waiting for a compaction step that is already
        // running, because the receiver can repeat that step.
        let hold = store.hold_compaction();
        let header = Header {
            format: FORMAT,
            position: machine.applied(),
            conf_state,
            revision: store.revision(),
            compact_revision: store.compact_revision(),
            cluster_id,
            store_bytes: store.storage().used_bytes(),
            level,
        };
        let view = store.storage().view();
        assert!(view.applied() == header.position, "entries are applied while a snapshot begins");
        let tables = read_small_tables(&view);
        drop(view);

        let cursor = Cursor {
            chunks: 0,
            tally: Tally::begin(&header),
            // A damaged store sends nothing.
            stage: if tables.is_ok() { Stage::Header } else { Stage::Done },
            table_rows: 0,
            next: Bound::Unbounded,
            gap_check: GapCheck::above(header.compact_revision.unwrap_or_default()),
        };
        let tables = tables.unwrap_or_default();
        let last = mvcc::last_row_key(header.revision);
        Self { store, hold, header, tables, last, cursor, earlier: VecDeque::new() }
    }

    /// Returns the snapshot's header. It is also used to offer the snapshot to the receiver.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the next part, or `None` after the trailer. This reads from the disk, so do not call
    /// it on a thread that must not wait.
    ///
    /// If a row is damaged or missing, the snapshot ends without a trailer, so nobody installs it.
    pub fn next_chunk(&mut self) -> Option<Chunk> {
        let before = self.cursor.clone();
        let chunk = self.read_chunk()?;
        if self.earlier.len() == REWIND_CHUNKS_MAX {
            self.earlier.pop_front();
        }
        self.earlier.push_back(before);
        self.cursor.chunks += 1;
        Some(chunk)
    }

    /// Rewinds to just after the first `chunks` chunks, to resend the rest after an interruption.
    /// Returns `false` if that is too far back, or if fewer chunks were produced.
    pub fn rewind(&mut self, chunks: u64) -> bool {
        if let Some(at) = self.earlier.iter().position(|cursor| cursor.chunks == chunks) {
            self.cursor = self.earlier[at].clone();
            self.earlier.truncate(at);
        }
        self.cursor.chunks == chunks
    }

    fn read_chunk(&mut self) -> Option<Chunk> {
        if self.cursor.stage == Stage::Tables && self.cursor.table_rows == self.tables.len() {
            self.cursor.stage = Stage::Rows;
        }
        match self.cursor.stage {
            Stage::Header => self.header_chunk(),
            Stage::Tables => Some(Chunk::Tables(self.next_tables())),
            Stage::Rows => self.rows_or_trailer(),
            Stage::Done => None,
        }
    }

    /// Returns the first chunk, or `None` if the small tables are damaged.
    fn header_chunk(&mut self) -> Option<Chunk> {
        // Verify the small tables against their digests, which reveal a write that the disk has
        // lost. The receiver computes new digests, so it could never detect such stale data.
        let storage = self.store.storage();
        for table in SMALL_TABLES {
            if let Err(damage) = storage.verify_digest(table, u64::MAX) {
                storage.poison(damage);
                self.cursor.stage = Stage::Done;
                return None;
            }
        }
        self.cursor.stage = Stage::Tables;
        Some(Chunk::Header(self.header.clone()))
    }

    /// Returns the next chunk after the small tables, or `None` if a row is damaged.
    fn rows_or_trailer(&mut self) -> Option<Chunk> {
        match self.next_rows() {
            Ok(rows) if rows.is_empty() => {
                self.cursor.stage = Stage::Done;
                Some(Chunk::Trailer(self.cursor.tally.trailer()))
            }
            Ok(rows) => Some(Chunk::Rows(rows)),
            Err(damage) => {
                self.store.damaged(damage);
                self.cursor.stage = Stage::Done;
                None
            }
        }
    }

    fn next_tables(&mut self) -> Vec<TableRow> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes < buggify!("snapshot_sends_each_table_row", 1, CHUNK_BYTES)
            && let Some(row) = self.tables.get(self.cursor.table_rows).cloned()
        {
            self.cursor.table_rows += 1;
            bytes += row.key.len() + row.value.len() + ROW_OVERHEAD;
            self.cursor.tally.add(&row.key, &row.value);
            // Fault injection: drop a row that the checksum includes. The receiver must reject the
            // snapshot.
            if buggify!("snapshot_loses_a_table_row") {
                continue;
            }
            rows.push(row);
        }
        rows
    }

    /// Returns the next chunk of MVCC rows, or an empty list at the end. Where possible, it has
    /// whole compressed blocks instead of single rows.
    fn next_rows(&mut self) -> Result<Vec<(Bytes, Bytes)>, Corruption> {
        loop {
            let Blocks { pairs, plain_upto } = self.next_blocks()?;
            if !pairs.is_empty() {
                return Ok(pairs);
            }
            let rows = self.next_plain_rows(&plain_upto)?;
            if !rows.is_empty() {
                return Ok(rows);
            }
            if plain_upto == self.last {
                self.cursor.gap_check.end(self.header.revision)?;
                return Ok(Vec::new());
            }
            self.cursor.next = Bound::Excluded(plain_upto);
        }
    }

    fn next_blocks(&mut self) -> Result<Blocks, Corruption> {
        let view = self.hold.view();
        let mut pairs = Vec::new();
        let mut bytes = 0;
        while bytes < CHUNK_BYTES * 3 / 4 {
            let after =
                if let Bound::Excluded(after) = &self.cursor.next { &after[..] } else { &[] };
            let Some(ExportedBlock { key, value }) = view.block_after(after, &self.last)? else {
                break;
            };
            // The key of a block is one prefix byte, followed by the key of its last row.
            let last_row = key.slice(1..);
            // Without a value, the block cannot be sent whole.
            let Some(value) = value else {
                return Ok(Blocks { pairs, plain_upto: last_row.min(self.last.clone()) });
            };
            let block =
                SentBlock::parse(&key, &value).ok().flatten().ok_or(Corruption::Meta("block"))?;
            block.keys().try_for_each(|key| self.cursor.gap_check.see(mvcc::row_id(&key)?))?;
            self.cursor.tally.add(&key, &value);
            self.cursor.next = Bound::Excluded(last_row);
            bytes += value.len().max(block.row_bytes() as usize / GROWTH_MAX);
            pairs.push((key, value));
        }
        Ok(Blocks { pairs, plain_upto: self.last.clone() })
    }

    /// Reads and verifies the next chunk of individual rows, up to the key `last`.
    fn next_plain_rows(&mut self, last: &[u8]) -> Result<Vec<(Bytes, Bytes)>, Corruption> {
        let from = self.cursor.next.as_ref().map(|key| &key[..]);
        // A newer view is fine, because rows never change and the scan stops at `last`.
        let view = self.hold.view();
        let mut rows = Vec::new();
        let mut bytes = 0;
        let most = buggify!("snapshot_reads_each_row", 1, VIEW_ROWS_MAX);
        for entry in view.try_scan(Table::Rows, from, Bound::Included(last)).take(most) {
            let (key, value) = entry?;
            self.cursor.gap_check.see(ImportedRow::read(&key, &value)?.id())?;
            let key = Bytes::copy_from_slice(&key);
            let value = value.to_bytes();
            bytes += key.len() + value.len() + ROW_OVERHEAD;
            self.cursor.tally.add(&key, &value);
            rows.push((key, value));
            if bytes >= CHUNK_BYTES || buggify!("snapshot_ends_a_piece_early") {
                break;
            }
        }
        drop(view);
        if let Some((key, _)) = rows.last() {
            self.cursor.next = Bound::Excluded(key.clone());
        }
        Ok(rows)
    }
}

/// Reads the rows of the small tables that are part of a snapshot.
fn read_small_tables(view: &View<'_>) -> Result<Vec<TableRow>, Damage> {
    let mut rows = Vec::new();
    for table in SMALL_TABLES {
        for (key, value) in view.read_table(table)? {
            if !stays(table, &key) {
                rows.push(TableRow { table, key, value });
            }
        }
    }
    Ok(rows)
}
