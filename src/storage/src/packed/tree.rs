//! The access of the packed format to LMDB's tree of [`Table::Rows`], which holds all its records.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::super::error::StorageError;
use super::super::lmdb::{Lmdb, RawTable, RawTxn, ReadTxn};
use super::super::schema::Table;
use super::block::{Block, RowNumbers};
use super::{RowKey, row_key};

/// A read transaction remembers at most this many blocks.
const KNOWN_BLOCKS_MAX: usize = 2048;

/// A cache of the blocks that one read transaction has found, keyed by their last row. A range read
/// hits the same blocks repeatedly, and this map is much faster to search than LMDB.
///
/// NB: The blocks borrow from the transaction, despite the `'static` lifetime.
#[derive(Default)]
struct KnownBlocks(RefCell<BTreeMap<RowNumbers, NamedBlock<'static>>>);

#[derive(Clone, Copy)]
pub(super) struct NamedBlock<'t> {
    /// The key of the block's last row.
    name: RowKey,
    block: Block<'t>,
}

impl<'t> NamedBlock<'t> {
    /// Returns the block and the index of the row `key` in it, if it has that row.
    #[inline]
    pub(super) fn locate(self, key: &RowKey) -> Option<(Block<'t>, usize)> {
        let at = self.block.find(key, &self.name)?;
        Some((self.block, at))
    }
}

/// The packed records in one transaction.
#[derive(Clone, Copy)]
pub(crate) struct PhysicalRows<'t> {
    pub(super) tree: RawTable<'t>,
    /// The read transaction's cache of blocks. `None` in a write transaction, whose pages can
    /// change.
    blocks: Option<&'t KnownBlocks>,
}

impl<'t> PhysicalRows<'t> {
    #[inline]
    pub(crate) fn new(lmdb: &'t Lmdb, txn: &'t ReadTxn) -> Self {
        let memo = txn.memo.get_or_init(|| Box::new(KnownBlocks::default()));
        let blocks = memo.downcast_ref().expect("nothing else uses the memo");
        Self { tree: lmdb.table(txn, Table::Rows), blocks: Some(blocks) }
    }

    /// Like `find_block`, but searches only this transaction's cache. If the right block is not
    /// cached, the result may be a later one.
    #[inline]
    pub(super) fn known_block(self, key: &RowKey) -> Option<NamedBlock<'t>> {
        let known = self.blocks?.0.borrow();
        let (_, found) = known.range(RowNumbers::of(key)..).next()?;
        Some(*found)
    }

    /// Finds and caches the first block that ends at or after the row `key`. Nothing is verified.
    pub(super) fn find_block(self, key: &RowKey) -> Result<Option<NamedBlock<'t>>, StorageError> {
        let Some((name, stored)) = self.block_from(key)? else { return Ok(None) };
        let name = row_key(&name[1..])?;
        let block = Block::parse(stored)?;
        if let Some(blocks) = self.blocks
            && blocks.0.borrow().len() < KNOWN_BLOCKS_MAX
        {
            // SAFETY: the block comes from this read transaction, whose pages do not change while
            // it exists. It leaves only through `known_block`, with the lifetime of a borrow.
            let block = unsafe { std::mem::transmute::<Block<'t>, Block<'static>>(block) };
            blocks.0.borrow_mut().insert(RowNumbers::of(&name), NamedBlock { name, block });
        }
        Ok(Some(NamedBlock { name, block }))
    }
}

impl RawTxn<'_> {
    /// Returns the packed records, with the writes of this transaction.
    pub(crate) fn physical(&self) -> PhysicalRows<'_> {
        PhysicalRows { tree: self.table(Table::Rows), blocks: None }
    }
}
