//! The sending side.

use std::collections::VecDeque;
use std::ops::Bound;

use bytes::Bytes;
use mainstay_runtime::buggify;
use mainstay_storage::{Damage, SentBlock, Table};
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
        let mut tables = Vec::new();
        let read = SMALL_TABLES.into_iter().try_for_each(|table| {
            for (key, value) in view.read_table(table)? {
                if !stays(table, &key) {
                    tables.push(TableRow { table, key, value });
                }
            }
            Ok::<_, Damage>(())
        });
        let stage = if read.is_ok() { Stage::Header } else { Stage::Done };
        drop(view);
        let last = mvcc::last_row_key(header.revision);
        let tally = Tally::begin(&header);
        let next = Bound::Unbounded;
        let gap_check = GapCheck::above(header.compact_revision.unwrap_or_default());
        let cursor = Cursor { chunks: 0, tally, stage, table_rows: 0, next, gap_check };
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
        loop {
            match self.cursor.stage {
                Stage::Header => {
                    // Verify the small tables against their digests, which reveal a write that the
                    // disk has lost. The receiver computes new digests, so it could never detect
                    // such stale data.
                    let storage = self.store.storage();
                    let verify = |table| storage.verify_digest(table, u64::MAX);
                    if let Err(damage) = SMALL_TABLES.into_iter().try_for_each(verify) {
                        storage.poison(damage);
                        self.cursor.stage = Stage::Done;
                        return None;
                    }
                    self.cursor.stage = Stage::Tables;
                    return Some(Chunk::Header(self.header.clone()));
                }
                Stage::Tables if self.cursor.table_rows == self.tables.len() => {
                    self.cursor.stage = Stage::Rows
                }
                Stage::Tables => return Some(Chunk::Tables(self.next_tables())),
                Stage::Rows => {
                    let rows = match self.next_rows() {
                        Ok(rows) => rows,
                        Err(damage) => {
                            self.store.damaged(damage);
                            self.cursor.stage = Stage::Done;
                            return None;
                        }
                    };
                    if !rows.is_empty() {
                        return Some(Chunk::Rows(rows));
                    }
                    self.cursor.stage = Stage::Done;
                    return Some(Chunk::Trailer(self.cursor.tally.trailer()));
                }
                Stage::Done => return None,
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

    /// Returns the next chunk of MVCC rows, or an empty list at the end. If the cluster's format
    /// level allows it, compressed blocks are sent whole instead of row by row.
    fn next_rows(&mut self) -> Result<Vec<(Bytes, Bytes)>, Corruption> {
        loop {
            let (blocks, last) = self.next_blocks()?;
            let rows = if blocks.is_empty() { self.next_plain_rows(&last)? } else { blocks };
            if !rows.is_empty() {
                return Ok(rows);
            } else if last == self.last {
                return self.cursor.gap_check.end(self.header.revision).map(|()| rows);
            }
            self.cursor.next = Bound::Excluded(last);
        }
    }

    /// Returns the next compressed blocks that can be sent whole, and a row key. If there are no
    /// such blocks, the caller must send the rows up to that key one by one.
    fn next_blocks(&mut self) -> Result<(Vec<(Bytes, Bytes)>, Bytes), Corruption> {
        let view = self.hold.view();
        let mut blocks = Vec::new();
        let mut bytes = 0;
        while bytes < CHUNK_BYTES * 3 / 4 {
            let after =
                if let Bound::Excluded(after) = &self.cursor.next { &after[..] } else { &[] };
            let Some((key, value)) = view.block_after(after, &self.last)? else {
                break;
            };
            // Without a value, the block cannot be sent whole. Its key is one prefix byte, followed
            // by the key of its last row.
            let Some(value) = value else {
                return Ok((blocks, key.slice(1..).min(self.last.clone())));
            };
            let block =
                SentBlock::parse(&key, &value).ok().flatten().ok_or(Corruption::Meta("block"))?;
            block.keys().try_for_each(|key| self.cursor.gap_check.see(mvcc::row_id(&key)?))?;
            self.cursor.tally.add(&key, &value);
            self.cursor.next = Bound::Excluded(key.slice(1..));
            bytes += value.len().max(block.row_bytes() as usize / GROWTH_MAX);
            blocks.push((key, value));
        }
        Ok((blocks, self.last.clone()))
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
