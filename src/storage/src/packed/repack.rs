//! Rewrites blocks, to free the space of their deleted rows and to merge small ones.
//!
//! Deleting a packed row only marks it. Each step of a repack first surveys some consecutive
//! blocks, and then rewrites those that are worth it.

use std::collections::VecDeque;
use std::ops::{Bound, RangeInclusive};

use super::super::error::StorageError;
use super::super::lmdb::Order;
use super::block::{Block, Reusable, small_bytes};
use super::change_buffer::Pace;
use super::rows::is_marked;
use super::{BLOCKS, RowKey, STEP_BLOCKS, Sizes, WriteTxn, physical, row_key};

/// Replaces `STEP_BLOCKS` in a repack while the disk is nearly full.
const SMALL_STEP_BLOCKS: usize = 4;

/// A repack rewrites a block to free a single deleted row if that row is uncompressed and at least
/// this large. The rewrite copies about three other rows, much as etcd would.
const FREED_ROW_BYTES_MIN: u64 = 16 << 10;

/// Replaces `FREED_ROW_BYTES_MIN` when the store exceeds two thirds of its quota. etcd frees no
/// pages for smaller rows either.
const URGENTLY_FREED_ROW_BYTES_MIN: u64 = 2000;

impl WriteTxn<'_> {
    /// Frees the space of deleted rows, and merges small blocks. It does one step, which begins at
    /// the row `from`. Returns where the next step begins, or `None` if there is none.
    ///
    /// A block is rewritten when a third of it is deleted, or when a large uncompressed row in it
    /// is deleted. With `is_thorough`, or above nine tenths of the quota, any deleted row is
    /// enough, and the last step empties the change buffer, whose deletions have freed nothing yet.
    pub fn repack(&mut self, from: &RowKey, is_thorough: bool) -> Option<RowKey> {
        let is_thorough = is_thorough || self.sizes.space.is_near_quota(self.sizes.used_bytes);
        self.attempt(|txn| {
            let Survey { blocks, next, .. } = txn.survey(from, None, is_thorough)?;
            txn.rewrite_candidates(&blocks)?;

            if is_thorough && next.is_none() && !txn.sizes.space.is_disk_tight {
                txn.write_pending();
                txn.advance_journal(&[], Pace::AT_ONCE);
            }
            Ok(next)
        })
    }

    /// Returns `true` near the quota, where a repack should look at all blocks.
    pub fn is_short_of_space(&self) -> bool {
        self.sizes.space.is_near_quota(self.sizes.used_bytes)
    }

    /// Like a step of [`WriteTxn::repack`], but looks only at the blocks with `rows` and at their
    /// neighbours. `rows` must ascend, and loses those that are done.
    pub fn repack_around(&mut self, rows: &mut VecDeque<RangeInclusive<RowKey>>) {
        self.attempt(|txn| {
            let mut work_bytes = 0;
            while work_bytes < txn.step_bytes()
                && let Some(range) = rows.pop_front()
            {
                if let Some(last) = txn.settled_up_to(&range)? {
                    work_bytes += txn.appraisal_bytes();
                    drop_up_to(rows, &last);
                    continue;
                }
                let from = txn.block_before(range.start())?.unwrap_or(*range.start());
                let survey = txn.survey(&from, Some(&range), /* is_thorough */ false)?;
                txn.rewrite_candidates(&survey.blocks)?;
                work_bytes += survey.work_bytes.max(1);

                if let Some(next) = survey.next {
                    rows.push_front(next..=next.max(*range.end()));
                    break;
                }
                if let Some(done) = survey.blocks.last() {
                    drop_up_to(rows, &done.name);
                }
            }
            Ok(())
        });
    }

    /// If `rows` end in their first block and that needs no work, returns its last row. This saves
    /// a survey, which would read the neighbouring blocks to verify them.
    fn settled_up_to(&self, rows: &RangeInclusive<RowKey>) -> Result<Option<RowKey>, StorageError> {
        let Some((key, stored)) = self.raw.physical().block_from(rows.start())? else {
            // Plain rows need no repack.
            return Ok(Some(*rows.end()));
        };
        let name = row_key(&key[1..])?;
        let appraisal = self.appraise(name, stored, /* is_thorough */ false)?;
        let is_settled = name >= *rows.end() && appraisal.worth == Worth::Nothing;
        Ok(is_settled.then_some(name))
    }

    /// Returns the estimated cost of looking at a block, in bytes of I/O.
    fn appraisal_bytes(&self) -> usize {
        self.sizes.block_bytes / 16
    }

    /// Returns the name of the last block that ends before `row`.
    fn block_before(&self, row: &RowKey) -> Result<Option<RowKey>, StorageError> {
        let end = physical(BLOCKS, row);
        let mut blocks =
            self.raw.physical().blocks(&[], Bound::Excluded(&end), Order::Descending)?;
        blocks.next()?.map(|(key, _)| row_key(&key[1..])).transpose()
    }

    /// Rewrites adjacent candidates together. Skips a single block unless it has space to free,
    /// because it has no neighbour to merge with.
    fn rewrite_candidates(&mut self, blocks: &[Appraisal]) -> Result<(), StorageError> {
        let are_candidates =
            |a: &Appraisal, b: &Appraisal| a.worth != Worth::Nothing && b.worth != Worth::Nothing;
        for adjacent in blocks.chunk_by(are_candidates) {
            if adjacent.len() > 1 || adjacent[0].worth == Worth::Rewriting {
                self.rewrite_blocks(adjacent)?;
            }
        }
        Ok(())
    }

    /// Replaces adjacent blocks with new ones that have only their live rows.
    fn rewrite_blocks(&mut self, blocks: &[Appraisal]) -> Result<(), StorageError> {
        let mut rows = Vec::new();
        let mut reusable = Reusable::new();
        for block in blocks {
            let Some(live) = self.read_block(&block.name)?.filter(|it| it.name == block.name)
            else {
                return Err(StorageError::Corruption("table rows is out of order".into()));
            };
            rows.extend(live.rows);
            reusable.extend(live.reusable);
        }
        for block in blocks {
            self.delete_block(&block.name);
        }
        self.write_blocks(&rows, &reusable);
        Ok(())
    }

    /// Returns how much work one step of a repack does, in bytes of I/O.
    fn step_bytes(&self) -> usize {
        let blocks = if self.sizes.space.is_disk_tight { SMALL_STEP_BLOCKS } else { STEP_BLOCKS };
        blocks * self.sizes.block_bytes
    }

    /// Plans one step of a repack, starting at `from`. With `wanted`, it includes the first of
    /// those rows in any case, and ends with the block after the last one.
    fn survey(
        &self,
        from: &RowKey,
        wanted: Option<&RangeInclusive<RowKey>>,
        is_thorough: bool,
    ) -> Result<Survey, StorageError> {
        let Sizes { block_bytes, cache_bytes, .. } = self.sizes;
        // A step holds the live rows of adjacent blocks in memory, without compression.
        let live_bytes_max = cache_bytes as u64 / 2 + 16 * block_bytes as u64;

        let cursor = self.raw.physical().blocks(from, Bound::Unbounded, Order::Ascending)?;
        let mut cursor = cursor.without_read_ahead();
        let mut blocks = Vec::new();
        let mut work_bytes = 0;
        let mut live_bytes = 0;
        while let Some((key, stored)) = cursor.next()? {
            let name = row_key(&key[1..])?;
            let has_enough = work_bytes >= self.step_bytes() || live_bytes > live_bytes_max;
            let has_begun = wanted.is_none_or(|it| has_reached(&blocks, it.start()));
            if has_enough && has_begun {
                return Ok(Survey { blocks, next: Some(name), work_bytes });
            }
            let is_last = wanted.is_some_and(|it| has_reached(&blocks, it.end()));

            let appraisal = self.appraise(name, stored, is_thorough)?;
            if appraisal.worth == Worth::Nothing {
                work_bytes += self.appraisal_bytes();
                live_bytes = 0;
            } else {
                // Estimate the cost of a rewrite in bytes of I/O. Compressing four bytes takes
                // about as long as writing one.
                let compression = usize::try_from(appraisal.live_bytes / 4).unwrap_or(0);
                work_bytes += compression.max(stored.len());
                live_bytes += appraisal.live_bytes;
            }
            blocks.push(appraisal);
            if is_last {
                break;
            }
        }
        Ok(Survey { blocks, next: None, work_bytes })
    }

    /// Decides what a repack should do with the block `stored`, which is stored under `name`.
    fn appraise(
        &self,
        name: RowKey,
        stored: &[u8],
        is_thorough: bool,
    ) -> Result<Appraisal, StorageError> {
        let Sizes { block_bytes, used_bytes, space, .. } = self.sizes;
        let quota = space.quota_bytes.unwrap_or(u64::MAX);
        let large_bytes = if used_bytes > quota / 3 * 2 {
            URGENTLY_FREED_ROW_BYTES_MIN
        } else {
            FREED_ROW_BYTES_MIN
        };

        let deleted = self.raw.physical().deleted(&name)?;
        if deleted.is_empty() && stored.len() >= small_bytes(block_bytes) {
            // LMDB's leaf has the length, so none of the block's own pages was read.
            return Ok(Appraisal { name, worth: Worth::Nothing, live_bytes: 0 });
        }

        let block = Block::parse(stored)?;
        let mut is_urgent = false;
        let mut dead_bytes = 0;
        let mut live_bytes = block.row_bytes;
        for at in (0..block.rows()).filter(|at| is_marked(deleted, *at)) {
            let size = block.size(at)?;
            dead_bytes += size.stored;
            live_bytes = live_bytes.saturating_sub(size.expanded);
            let is_large = size.expanded >= large_bytes;
            let has_shrunk = (size.stored as u64) < size.expanded;
            if is_thorough || (is_large && !has_shrunk) {
                is_urgent = true;
            }
        }

        let worth = if is_urgent || dead_bytes >= block.bytes() / 3 {
            Worth::Rewriting
        } else if block.is_small(block_bytes) {
            Worth::Joining
        } else {
            Worth::Nothing
        };
        Ok(Appraisal { name, worth, live_bytes })
    }
}

/// The plan for one step of a repack.
struct Survey {
    /// Consecutive blocks, in ascending order.
    blocks: Vec<Appraisal>,
    /// Where the next step begins, or `None` after the last block.
    next: Option<RowKey>,
    /// The estimated cost, in bytes of I/O.
    work_bytes: usize,
}

/// Removes the first of the ascending `rows`, which end at or before `last`.
fn drop_up_to(rows: &mut VecDeque<RangeInclusive<RowKey>>, last: &RowKey) {
    while rows.front().is_some_and(|next| next.end() <= last) {
        rows.pop_front();
    }
}

fn has_reached(blocks: &[Appraisal], row: &RowKey) -> bool {
    blocks.last().is_some_and(|block| block.name >= *row)
}

/// What a repack has found out about one block.
struct Appraisal {
    name: RowKey,
    worth: Worth,
    /// The uncompressed size of the rows that are not deleted. It is 0 if it was not needed.
    live_bytes: u64,
}

/// The work that a repack does on a block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Worth {
    Nothing,
    /// The block is small, so merge it with an adjacent block that is small or rewritten too.
    Joining,
    /// Rewrite the block to drop its deleted rows.
    Rewriting,
}
