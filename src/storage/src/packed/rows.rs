//! Reads the rows of a store: first the blocks, then the plain rows.

use std::hash::{BuildHasherDefault, DefaultHasher};
use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use bytes::Bytes;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use super::super::data::Data;
use super::super::error::StorageError;
use super::super::lmdb::{Cursor, Entry, Order};
use super::block::{Block, Builder, Memo};
use super::heads::{Detail, RowFormat};
use super::{BLOCKS, DELETED, PhysicalRows, RowKey, physical, unseal};

/// The memory of a cached row in addition to its bytes.
const CACHED_ROW_BYTES: u64 = 160;

/// A full cache takes one in this many rows. It is a prime, so that it follows no pattern of reads.
const OFFERS_PER_ADMISSION: u32 = 13;

#[derive(Clone)]
struct RowWeight;

impl Weighter<RowKey, Bytes> for RowWeight {
    fn weight(&self, _: &RowKey, row: &Bytes) -> u64 {
        CACHED_ROW_BYTES + row.len() as u64
    }
}

/// A cache of decompressed rows for point lookups. Scans bypass it.
pub(crate) struct RowCache {
    rows: Cache<RowKey, Bytes, RowWeight, BuildHasherDefault<DefaultHasher>>,
    /// Whether the cache was nearly full after the last insertion.
    is_full: AtomicBool,
    /// The number of rows that were offered while the cache was full.
    offers: AtomicU32,
}

impl Default for RowCache {
    fn default() -> Self {
        // A fixed number of shards and a fixed hash keep simulations deterministic.
        let mut options = OptionsBuilder::new();
        let options = options.shards(8).estimated_items_capacity(16_384).weight_capacity(0).build();
        let options = options.expect("the options are complete");
        let lifecycle = DefaultLifecycle::default();
        let rows = Cache::with_options(options, RowWeight, Default::default(), lifecycle);
        Self { rows, is_full: AtomicBool::new(false), offers: AtomicU32::new(0) }
    }
}

impl RowCache {
    /// Sets the capacity to `bytes`. A change of at most 1 KiB is ignored.
    pub(crate) fn resize(&self, bytes: usize) {
        if self.rows.capacity().abs_diff(bytes as u64) > 1024 {
            self.rows.set_capacity(bytes as u64);
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.rows.weight()
    }

    /// Keeps `row` if there is room, and otherwise only sometimes. If we kept every row, a list
    /// that exceeds the cache would evict each one before its next use. A hot row still gets in
    /// after a few reads.
    fn offer(&self, key: RowKey, row: &Bytes) {
        if self.is_full.load(Ordering::Relaxed) {
            let offers = self.offers.fetch_add(1, Ordering::Relaxed);
            if !offers.is_multiple_of(OFFERS_PER_ADMISSION) {
                return;
            }
        }
        self.rows.insert(key, row.clone());
        let is_full = self.rows.weight() > self.rows.capacity() / 8 * 7;
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    pub(super) fn forget(&self, key: &RowKey) {
        self.rows.remove(key);
    }
}

/// Lets a lookup in `block` use the store's cache of rows.
struct CacheMemo<'a> {
    cache: &'a RowCache,
    block: &'a Block<'a>,
}

impl Memo for CacheMemo<'_> {
    const KEEPS_LINKS: bool = false;

    fn get(&self, at: usize) -> Option<Bytes> {
        self.cache.rows.get(&self.block.key(at))
    }

    fn keep(&mut self, at: usize, row: &Bytes) {
        self.cache.offer(self.block.key(at), row);
    }
}

/// Tells whether a row is marked in the bitmap of a block's deleted rows.
pub(super) fn is_marked(bitmap: &[u8], at: usize) -> bool {
    bitmap.get(at / 8).is_some_and(|byte| byte >> (at % 8) & 1 == 1)
}

impl<'t> PhysicalRows<'t> {
    /// Returns the LMDB key and value of the first block that ends at or after the row `key`.
    /// Nothing is verified.
    #[inline]
    pub(crate) fn block_from(self, key: &RowKey) -> Result<Option<Entry<'t>>, StorageError> {
        let mut start = [BLOCKS; 13];
        start[1..].copy_from_slice(key);
        Ok(self.tree.seek(&start)?.filter(|(name, _)| name.first() == Some(&BLOCKS)))
    }

    /// Returns the block that contains a row, and the row's index in it. The row may be marked as
    /// deleted.
    #[inline]
    pub(super) fn locate(self, key: &RowKey) -> Result<Option<(Block<'t>, usize)>, StorageError> {
        Ok(self.find_block(key)?.and_then(|block| block.locate(key)))
    }

    /// Verifies the blocks around `key` after a miss, to make sure that damage does not hide the
    /// row.
    pub(super) fn check_absence(self, key: &RowKey) -> Result<(), StorageError> {
        self.tree.check_place(&physical(BLOCKS, key))?;
        // That vouches only for the names of the blocks.
        if let Some((name, stored)) = self.block_from(key)? {
            unseal(name, stored)?;
        }
        Ok(())
    }

    /// Looks up a row. It may find a deleted one that is still in its block. The caller verifies
    /// the row's checksum.
    #[inline]
    pub(crate) fn row(
        self,
        key: &[u8],
        detail: Detail,
        cache: &RowCache,
    ) -> Result<Option<Data<'t>>, StorageError> {
        let Ok(key) = <&RowKey>::try_from(key) else { return Ok(None) };

        // Try this transaction's cached blocks, then the row cache, then LMDB's blocks, and finally
        // the rows that are not packed.
        let mut located = self.known_block(key).and_then(|block| block.locate(key));
        if located.is_none() {
            if detail == Detail::Whole
                && let Some(row) = cache.rows.get(key)
            {
                return Ok(Some(Data::Owned(row)));
            }
            located = self.locate(key)?;
        }
        if let Some((block, at)) = located {
            let row = block.row(at, detail, &mut CacheMemo { cache, block: &block })?;
            self.tree.read_ahead(&row);
            return Ok(Some(row));
        }

        match self.tree.get(key)? {
            None => self.check_absence(key).map(|()| None),
            plain => Ok(plain.map(Data::Mapped)),
        }
    }

    /// Returns the bitmap of the deleted rows of the block `name`. It is empty if there are none.
    pub(super) fn deleted(self, name: &RowKey) -> Result<&'t [u8], StorageError> {
        let key = physical(DELETED, name);
        self.tree.get(&key)?.map_or(Ok(&[]), |stored| unseal(&key, stored))
    }

    /// Scans the blocks from the one that ends at or after `from`.
    pub(super) fn blocks(
        self,
        from: &[u8],
        to: Bound<&[u8]>,
        order: Order,
    ) -> Result<Cursor<'t>, StorageError> {
        let to = if to == Bound::Unbounded { Bound::Excluded(&[DELETED][..]) } else { to };
        self.tree.cursor(Bound::Included(&physical(BLOCKS, from)), to, order)
    }

    /// Scans the rows that are not packed.
    pub(super) fn plain(
        self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        order: Order,
    ) -> Result<Cursor<'t>, StorageError> {
        let is_plain = bound_key(to).is_some_and(|to| to < &[BLOCKS][..]);
        self.tree.cursor(from, if is_plain { to } else { Bound::Excluded(&[BLOCKS]) }, order)
    }

    /// Scans the rows between two bounds.
    pub(crate) fn scan(
        self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        order: Order,
        detail: Detail,
    ) -> Result<RowScan<'t>, StorageError> {
        // Blocks are stored under their last row, so a descending scan must start at the first
        // block that ends at or after `to`. An ascending scan just stops at the first row beyond
        // `to`.
        let mut last = Bound::Unbounded;
        if order == Order::Descending
            && let Some(to) = bound_key(to)
            && let Some((name, _)) = self.blocks(to, Bound::Unbounded, Order::Ascending)?.next()?
        {
            last = Bound::Included(name);
        }

        let first = bound_key(from).unwrap_or_default();
        Ok(RowScan {
            physical: self,
            blocks: Some(self.blocks(first, last, order)?),
            open: None,
            plain: self.plain(from, to, order)?,
            from: from.map(<[u8]>::to_vec),
            to: to.map(<[u8]>::to_vec),
            order,
            detail,
        })
    }
}

pub(super) fn bound_key(bound: Bound<&[u8]>) -> Option<&[u8]> {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) => Some(key),
        Bound::Unbounded => None,
    }
}

/// A cursor over the live rows of one verified block.
pub(super) struct OpenBlock<'t> {
    block: Block<'t>,
    deleted: &'t [u8],
    /// The indexes of the remaining rows.
    left: Range<usize>,
    memo: Vec<Option<Bytes>>,
}

pub(crate) type Row<'t> = (Data<'t>, Data<'t>);

impl<'t> OpenBlock<'t> {
    pub(crate) fn new(block: Block<'t>, deleted: &'t [u8]) -> Self {
        Self { block, deleted, left: 0..block.rows(), memo: Vec::new() }
    }

    pub(crate) fn next(
        &mut self,
        order: Order,
        detail: Detail,
    ) -> Result<Option<(RowKey, Data<'t>)>, StorageError> {
        let is_present = |at: &usize| !is_marked(self.deleted, *at);
        let at = match order {
            Order::Ascending => self.left.find(is_present),
            Order::Descending => self.left.rfind(is_present),
        };
        let Some(at) = at else { return Ok(None) };
        let row = self.block.row(at, detail, &mut self.memo)?;
        Ok(Some((self.block.key(at), row)))
    }
}

pub(crate) struct RowScan<'t> {
    physical: PhysicalRows<'t>,
    /// The remaining blocks, or `None` once the scan has passed the last one within its bounds.
    blocks: Option<Cursor<'t>>,
    open: Option<OpenBlock<'t>>,
    plain: Cursor<'t>,
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
    order: Order,
    detail: Detail,
}

impl<'t> RowScan<'t> {
    /// Returns the next row. Packed rows sort before plain ones, so an ascending scan reads the
    /// blocks first, and a descending scan reads them last.
    pub(crate) fn next(&mut self) -> Result<Option<Row<'t>>, StorageError> {
        if self.order == Order::Ascending
            && let Some(row) = self.next_packed()?
        {
            return Ok(Some(row));
        }
        match self.plain.next()? {
            Some((key, row)) => Ok(Some((Data::Mapped(key), Data::Mapped(row)))),
            None => self.next_packed(),
        }
    }

    /// Returns the next live row from the blocks. Each block is verified when the scan enters it.
    fn next_packed(&mut self) -> Result<Option<Row<'t>>, StorageError> {
        loop {
            if let Some(open) = &mut self.open
                && let Some((key, row)) = open.next(self.order, self.detail)?
            {
                return Ok(Some((Data::RowKey(key), row)));
            }

            let Some(blocks) = &mut self.blocks else { return Ok(None) };
            let Some((_, stored)) = blocks.next()? else {
                self.blocks = None;
                self.open = None;
                return Ok(None);
            };
            blocks.check_current()?;
            self.open_block(Block::parse(stored)?)?;
        }
    }

    /// Continues the scan with those rows of `block` that are within the bounds.
    fn open_block(&mut self, block: Block<'t>) -> Result<(), StorageError> {
        let first = match &self.from {
            Bound::Included(from) => block.place(from, /* includes_key */ false),
            Bound::Excluded(from) => block.place(from, /* includes_key */ true),
            Bound::Unbounded => 0,
        };
        let end = match &self.to {
            Bound::Included(to) => block.place(to, /* includes_key */ true),
            Bound::Excluded(to) => block.place(to, /* includes_key */ false),
            Bound::Unbounded => block.rows(),
        };
        if self.order == Order::Ascending && end < block.rows() {
            self.blocks = None;
        }

        let mut open = OpenBlock::new(block, self.physical.deleted(&block.name())?);
        open.left = first..end;
        self.open = Some(open);
        Ok(())
    }
}

/// A block as a snapshot sends it.
#[derive(Debug, PartialEq, Eq)]
pub struct ExportedBlock {
    /// A prefix byte, followed by the key of the block's last row.
    pub key: Bytes,
    /// The encoding that [`SentBlock`] parses, or `None` if the block cannot be sent whole.
    pub value: Option<Bytes>,
}

impl ExportedBlock {
    fn whole(key: &[u8], stored: &[u8]) -> Self {
        let len = u32::try_from(stored.len()).expect("a block is far smaller").to_le_bytes();
        let value = [&len[..], stored].concat();
        Self { key: Bytes::copy_from_slice(key), value: Some(value.into()) }
    }

    fn only_key(key: &[u8]) -> Self {
        Self { key: Bytes::copy_from_slice(key), value: None }
    }
}

/// A block that is transferred in a snapshot. It has no deleted rows.
pub struct SentBlock {
    pub(super) stored: Bytes,
}

impl<'t> PhysicalRows<'t> {
    /// Returns the keys and uncompressed sizes of the next block's live rows. See
    /// [`View::packed_rows_after`](crate::View::packed_rows_after).
    pub(crate) fn row_sizes(self, after: &[u8]) -> Result<Vec<(RowKey, u64)>, StorageError> {
        let mut blocks = self.blocks(after, Bound::Unbounded, Order::Ascending)?;
        let mut sizes = Vec::new();
        while sizes.is_empty()
            && let Some((_, stored)) = blocks.next()?
        {
            blocks.check_current()?;
            let block = Block::parse(stored)?;
            let deleted = self.deleted(&block.name())?;
            let first = block.place(after, /* includes_key */ true);
            for at in first..block.rows() {
                if !is_marked(deleted, at) {
                    sizes.push((block.key(at), block.size(at)?.expanded));
                }
            }
        }
        Ok(sizes)
    }

    /// See [`View::block_after`](crate::View::block_after).
    pub(crate) fn export(
        self,
        after: &[u8],
        last: &[u8],
        format: Option<RowFormat>,
    ) -> Result<Option<ExportedBlock>, StorageError> {
        let start = physical(BLOCKS, after);
        let mut blocks = self.tree.cursor(
            Bound::Excluded(&start),
            Bound::Excluded(&[DELETED]),
            Order::Ascending,
        )?;
        let Some((key, stored)) = blocks.next()? else { return Ok(None) };
        blocks.check_current()?;
        let block = Block::parse(stored)?;
        if block.key(0)[..] <= *after || block.name()[..] > *last {
            return Ok(Some(ExportedBlock::only_key(key)));
        }
        let deleted = self.deleted(&block.name())?;
        if deleted.is_empty() {
            return Ok(Some(ExportedBlock::whole(key, stored)));
        }

        // Rebuild the block without its deleted rows: a compacted value may be a secret, and must
        // not reach another member. The huge size limit keeps the remaining rows in one block.
        let reusable = block.reusable(deleted);
        let mut rows = OpenBlock::new(block, deleted);
        let mut builder = Builder::new(usize::MAX >> 5, format);
        while let Some((key, row)) = rows.next(Order::Ascending, Detail::Whole)? {
            builder.add(&key, row.to_bytes(), reusable.get(&key));
        }
        let rebuilt = builder.finish();
        Ok(Some(match rebuilt.first() {
            Some((key, stored)) => ExportedBlock::whole(key, stored),
            None => ExportedBlock::only_key(key),
        }))
    }
}

impl SentBlock {
    /// Parses and verifies a block that a peer got from
    /// [`View::block_after`](crate::View::block_after). Returns `None` if `key` belongs to
    /// a single row and not to a block.
    ///
    /// # Errors
    /// If the block is damaged.
    pub fn parse(key: &[u8], value: &Bytes) -> Result<Option<Self>, StorageError> {
        let Some((&BLOCKS, name)) = key.split_first() else { return Ok(None) };
        let stored: &[u8] = match value.split_first_chunk::<4>() {
            Some((len, rest)) if u32::from_le_bytes(*len) as usize == rest.len() => rest,
            // `unseal` rejects this.
            _ => &[],
        };
        unseal(key, stored)?;
        if Block::parse(stored)?.name() != name {
            return Err(StorageError::Corruption("a block has the name of another one".into()));
        }
        Ok(Some(Self { stored: value.slice_ref(stored) }))
    }

    pub(super) fn block(&self) -> Block<'_> {
        Block::parse(&self.stored).expect("it was verified")
    }

    /// Returns the stored (compressed) size of the block.
    pub fn bytes(&self) -> usize {
        self.stored.len()
    }

    /// Returns the size of its rows without compression.
    pub fn row_bytes(&self) -> u64 {
        self.block().row_bytes
    }

    /// Returns the keys of its first and its last row.
    pub fn range(&self) -> (RowKey, RowKey) {
        (self.block().key(0), self.block().name())
    }

    /// Returns the keys of its rows.
    pub fn keys(&self) -> impl Iterator<Item = RowKey> {
        let block = self.block();
        (0..block.rows()).map(move |at| block.key(at))
    }

    /// Decompresses its rows in ascending order.
    pub fn rows(&self) -> impl Iterator<Item = Result<(RowKey, Data<'_>), StorageError>> {
        let mut open = OpenBlock::new(self.block(), &[]);
        std::iter::from_fn(move || open.next(Order::Ascending, Detail::Whole).transpose())
    }
}
