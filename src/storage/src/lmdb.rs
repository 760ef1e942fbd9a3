//! Stores the tables in LMDB. Only this module and `neighbours.rs` use heed.
//!
//! One directory is one LMDB environment, and each [`Table`] is one LMDB database in it. Every
//! commit is synced. LMDB's pages have no checksums, and LMDB chooses between its two meta pages by
//! their transaction numbers. Without a sync, a power loss could therefore leave a root that refers
//! to pages that were never written. There are two exceptions. [`StorageOptions::unsynced`] turns
//! syncs off, for clusters whose data may be lost. A store that is being filled syncs only its last
//! commit (`bulk.rs`).
//!
//! **Long keys.** LMDB's keys have at most 511 bytes, but logical keys have no limit. A logical key
//! of up to 510 bytes is its own physical key. Several longer keys share a row (`long_keys.rs`),
//! whose physical key is their first 511 bytes.
//!
//! This keeps the order. A short key that is the beginning of long keys has fewer than 511 bytes,
//! so it sorts before their row. Any other short key differs from the long keys within its own
//! length. Reads and scans only show logical keys.
//!
//! **Damage.** Rows get a checksum when they are written, and it is verified when they are read
//! (`checksum.rs` says which rows). Three more checks find rows that are missing or outdated:
//! - Opening a store verifies that no page has two owners, and that the branch pages are intact
//!   (`pages.rs`).
//! - A lookup that finds nothing, the ends of a scan, and a write verify the rows next to them
//!   (`neighbours.rs`).
//! - A scan verifies each page that it enters, and that keys are strictly ascending. A scan of a
//!   whole table or layer also compares the number of rows with the stated one.
//!
//! These cases remain:
//! - The structure of a branch page or of the free list is damaged while the store is open. The
//!   next start notices it.
//! - The offset of a row in a leaf leads to an old copy of the same row, and a lookup finds that
//!   copy. Scans and writes notice it, and so does a start if the table is small.
//! - The disk loses a write, so that a page is old but consistent in itself. No single read notices
//!   that, but `lmdb/digests.rs` and `machine/verify.rs` do.
//! - A damaged offset leads outside the file, which kills the process with a signal.
//!
//! **Read transactions** are pooled, because beginning one costs more than a lookup. A pooled
//! transaction sees the newest commit. When a new commit becomes visible,
//! [`Lmdb::forget_old_readers`] empties the pool. So an idle transaction never keeps old pages in
//! use.
//!
//! Invariants:
//! - One call on one thread begins, uses and commits a write transaction. (If another thread
//!   commits it, LMDB reports success, but all later write transactions hang.)
//! - A borrowed key or value does not outlive its transaction. Data that was borrowed from a write
//!   transaction is never passed back to it as an argument.
#![allow(unsafe_code)]

mod cursor;
mod digests;
mod raw_txn;

use std::any::Any;
use std::cell::OnceCell;
use std::ops::{Bound, Range};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use heed::types::Bytes as Raw;
use heed::{
    CommitOrAbort, Database, Env, EnvFlags, EnvOpenOptions, FlagSetMode, MdbError, RoTxn,
    WithoutTls,
};
use mainstay_runtime::machine_page_bytes;

pub(super) use self::cursor::Cursor;
pub(super) use self::raw_txn::RawTxn;
use super::StorageOptions;
use super::checksum::{add_checksum, strip_checksum};
use super::error::StorageError;
use super::long_keys::{self, Place, ROW_KEY_MAX};
use super::map_size::map_bytes;
use super::neighbours::{KnownKeys, Tree};
use super::overlay::{INDEXES, outlive_views};
use super::pages::Trees;
use super::schema::Table;
use super::writeback::{begin_writeback, writeback};

/// The longest logical key that is its own physical key. LMDB's longest physical key has one byte
/// more.
const PLAIN_KEY_MAX: usize = ROW_KEY_MAX - 1;

/// The name of the LMDB database that holds the nested rows (*layers*) of all tables' long keys.
/// See `long_keys.rs`.
pub(super) const LAYERS: &str = "long_keys";

/// How far a scan of `Table::Rows` prefetches while the kernel's read-ahead is off.
const READ_AHEAD_BYTES: usize = 128 << 10;

/// The most idle read transactions in the pool. Further ones are ended after use.
const POOL_MAX: usize = 64;

/// The pages at the start of the file, which belong to no tree.
const META_PAGES: usize = 2;

pub(super) type Db = Database<'static, Raw, Raw>;
pub(super) type Entry<'t> = (&'t [u8], &'t [u8]);

/// An open environment with its tables.
pub(super) struct Lmdb {
    env: Env<WithoutTls>,
    /// LMDB's list of tables.
    main: Db,
    tables: [Db; Table::COUNT],
    /// The database for the nested rows (*layers*) of keys that are too long for LMDB.
    layers: Db,
    map: Map,
    known: KnownKeys,
    pool: Mutex<Pool>,
    /// The number of open read transactions, including the idle ones in the pool.
    begun: Arc<AtomicUsize>,
    /// The size of the [`INDEXES`] and of the layers of long keys, at the last call of
    /// [`Lmdb::used_bytes`].
    index_bytes: AtomicUsize,
    /// Whether the kernel's read-ahead is off. Then large values and scans of the history prefetch
    /// their pages explicitly.
    is_random: AtomicBool,
}

/// The address range at which LMDB's file is mapped.
#[derive(Clone, Copy)]
pub(super) struct Map {
    start: usize,
    /// 0 if the address of the map is unknown, which disables page verification.
    len: usize,
    /// The binary logarithm of the page size.
    page_shift: u32,
    /// See [`StorageOptions::opaque_rows`].
    pub opaque_rows: bool,
}

impl Map {
    /// Derives the map's address from the address of a row of [`Table::Meta`] and the page number
    /// in the header of that row's page.
    fn find(env: &Env<WithoutTls>, meta: Db, opaque_rows: bool) -> Result<Self, StorageError> {
        let page_bytes = env.unnamed_database_stat().page_size as usize;
        let mut map = Self { start: 0, len: 0, page_shift: page_bytes.ilog2(), opaque_rows };
        // If the file has larger pages than this machine, the map may not be aligned to them. The
        // masking below would then miss the page header, so leave the address unknown.
        if usize::BITS != 64 || page_bytes > machine_page_bytes() {
            return Ok(map);
        }
        let txn = env.read_txn()?;
        if let Some((key, _)) = meta.first(&txn)? {
            let page = key.as_ptr().map_addr(|at| at & !(page_bytes - 1));
            // SAFETY: a read transaction returns keys in the map, and the map consists of whole,
            // aligned pages.
            let number = unsafe { page.cast::<usize>().read_unaligned() };
            map.start = page.addr() - number * page_bytes;
            map.len = env.info().map_size;
        }
        Ok(map)
    }

    /// Prefetches the pages of `value`, covering at least `bytes_min` from its start. Returns the
    /// prefetched address range.
    pub(super) fn read_ahead(self, value: &[u8], bytes_min: usize) -> Range<usize> {
        let start = value.as_ptr().addr();
        let page_start = start - start % machine_page_bytes();
        let end = start + value.len().max(bytes_min);
        let ahead = page_start..end;
        // The kernel caps the read-ahead of one `madvise` call, so split the range.
        for at in ahead.clone().step_by(READ_AHEAD_BYTES) {
            self.advise(at, READ_AHEAD_BYTES.min(ahead.end - at), libc::MADV_WILLNEED);
        }
        ahead
    }

    /// Gives the kernel advice about reading a part of the map. A failure only costs time, so it is
    /// ignored.
    fn advise(self, address: usize, len: usize, advice: libc::c_int) {
        let offset = address.wrapping_sub(self.start);
        if offset < self.len {
            // SAFETY: the addresses are in the map, and advice about reading changes no content.
            unsafe {
                libc::madvise(
                    std::ptr::without_provenance_mut(address),
                    len.min(self.len - offset),
                    advice,
                )
            };
        }
    }

    /// Returns the number and the bytes of the page into which `key`, a slice borrowed from LMDB,
    /// points. Returns `None` if it points outside the map, as it does for a dirty page of a write
    /// transaction.
    #[inline]
    pub(super) fn page_of(self, key: &[u8]) -> Option<(u64, &[u8])> {
        let offset = key.as_ptr().addr().wrapping_sub(self.start);
        if offset >= self.len {
            return None;
        }
        let number = offset >> self.page_shift;
        let page = key.as_ptr().with_addr(self.start + (number << self.page_shift));
        // SAFETY: the page is in the map, and LMDB does not change it while a key in it is
        // borrowed.
        Some((number as u64, unsafe { std::slice::from_raw_parts(page, 1 << self.page_shift) }))
    }
}

/// The idle read transactions.
#[derive(Default)]
struct Pool {
    idle: Vec<ReadTxn>,
    /// The number of commits published by `forget_old_readers`. All idle transactions see the
    /// latest.
    commits: u64,
}

/// A consistent read-only view of the environment. It can move between threads.
pub(super) struct ReadTxn {
    /// The blocks that this transaction has looked up (`KnownBlocks` in `packed/tree.rs`). The type
    /// is erased, because this module does not know the packed format.
    pub memo: OnceCell<Box<dyn Any + Send>>,
    txn: RoTxn<'static, WithoutTls>,
    /// The value of `Pool::commits` when this transaction began. It may also see later commits.
    commits: u64,
    _begun: Begun,
}

/// A guard that counts a read transaction in `Lmdb::begun` while it is open.
struct Begun(Arc<AtomicUsize>);

impl Begun {
    fn new(begun: &Arc<AtomicUsize>) -> Self {
        begun.fetch_add(1, Ordering::Relaxed);
        Self(begun.clone())
    }
}

impl Drop for Begun {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The result of [`Lmdb::open`] for a directory that LMDB could open.
pub(super) enum Found {
    /// The environment has all of Mainstay's tables.
    Tables(Box<Lmdb>),
    /// The environment has no database. It was created right before a crash.
    Empty(Blank),
    /// The environment has databases, but not those of Mainstay.
    Foreign,
}

/// An environment without databases.
pub(super) struct Blank {
    env: Env<WithoutTls>,
    opaque_rows: bool,
}

impl Lmdb {
    /// Opens the environment of a directory, creating LMDB's files if there are none.
    pub(super) fn open(dir: &Path, asked: &StorageOptions) -> Result<Found, StorageError> {
        let env = open_env(dir, asked)?;
        if env.unnamed_database_stat().entries == 0 {
            return Ok(Found::Empty(Blank { env, opaque_rows: asked.opaque_rows }));
        }

        let reader = env.read_txn()?;
        let found = env.open_databases_and_commit(reader, |opener, reader| {
            let mut tables = [None; Table::COUNT];
            for table in Table::ALL {
                tables[table.slot()] =
                    opener.open_database::<Raw, Raw>(reader, Some(table.name()))?;
            }
            let layers = opener.open_database::<Raw, Raw>(reader, Some(LAYERS))?;
            Ok::<_, heed::Error>(CommitOrAbort::<_, ()>::Commit((tables, layers)))
        })?;
        let (tables, layers) = found.unwrap_commit();

        let tables: Vec<Db> = tables.into_iter().flatten().collect();
        match layers {
            Some(layers) if tables.len() == Table::COUNT => {
                let lmdb = Self::new(env, tables, layers, asked.opaque_rows)?;
                Ok(Found::Tables(Box::new(lmdb)))
            }
            _ if tables.len() > Table::COUNT / 2 => {
                Err(StorageError::Corruption("a table is missing".into()))
            }
            _ => Ok(Found::Foreign),
        }
    }

    fn new(
        env: Env<WithoutTls>,
        tables: Vec<Db>,
        layers: Db,
        opaque_rows: bool,
    ) -> Result<Self, StorageError> {
        let tables: [Db; Table::COUNT] = tables.try_into().expect("one database a table");
        let map = Map::find(&env, tables[Table::Meta.slot()], opaque_rows)?;
        let main = env.open_databases_and_commit(env.read_txn()?, |opener, reader| {
            opener.open_database::<Raw, Raw>(reader, None).map(CommitOrAbort::<_, ()>::Commit)
        })?;
        let main = main.unwrap_commit().expect("each environment has a list of tables");
        Ok(Self {
            env,
            main,
            tables,
            layers,
            map,
            known: KnownKeys::default(),
            pool: Mutex::default(),
            begun: Arc::default(),
            index_bytes: AtomicUsize::new(0),
            is_random: AtomicBool::new(false),
        })
    }

    /// See [`StorageOptions::opaque_rows`].
    pub(super) fn has_opaque_rows(&self) -> bool {
        self.map.opaque_rows
    }

    /// Returns the LMDB tree of `table`. `None` selects the database that holds the nested rows of
    /// all tables' long keys.
    fn tree<'t>(&'t self, table: Option<Table>, txn: &'t RoTxn<'_>) -> Tree<'t> {
        let db = table.map_or(self.layers, |table| self.db(table));
        Tree::new(db, txn, table, self.map, &self.known, self.is_random())
    }

    fn db(&self, table: Table) -> Db {
        self.tables[table.slot()]
    }

    fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a read transaction, from the pool if possible. It sees at least the commits before
    /// the last call of `forget_old_readers`.
    pub(super) fn reader(&self) -> Result<ReadTxn, StorageError> {
        let idle = if mainstay_runtime::buggify!("store_begins_a_reader") {
            None
        } else {
            self.pool().idle.pop()
        };
        if let Some(txn) = idle {
            return Ok(txn);
        }
        self.new_reader()
    }

    /// Returns a read transaction for the newest commit.
    pub(super) fn new_reader(&self) -> Result<ReadTxn, StorageError> {
        // Read the counter before beginning the transaction. If `forget_old_readers` runs in
        // between, the transaction counts as outdated and will not return to the pool.
        let commits = self.pool().commits;
        let txn = self.env.clone().static_read_txn()?;
        Ok(ReadTxn { memo: OnceCell::new(), txn, commits, _begun: Begun::new(&self.begun) })
    }

    pub(super) fn open_reads(&self) -> usize {
        let idle = self.pool().idle.len();
        self.begun.load(Ordering::Relaxed).saturating_sub(idle)
    }

    /// Puts a read transaction back into the pool. It is ended instead if it may have missed a
    /// commit, or if the pool is full.
    pub(super) fn give_back(&self, txn: ReadTxn) {
        let mut pool = self.pool();
        assert!(txn.commits <= pool.commits, "a reader of another environment is returned");
        let is_current = txn.commits == pool.commits;
        if is_current
            && pool.idle.len() < POOL_MAX
            && !mainstay_runtime::buggify!("store_ends_a_reader")
        {
            pool.idle.push(txn);
        }
    }

    /// Ends all pooled read transactions. Call it after a commit, so that later readers see that
    /// commit.
    pub(super) fn forget_old_readers(&self) {
        let mut pool = self.pool();
        pool.commits += 1;
        let old = std::mem::take(&mut pool.idle);
        drop(pool);
        drop(old);
    }

    pub(super) fn get<'t>(
        &self,
        txn: &'t ReadTxn,
        table: Table,
        key: &[u8],
    ) -> Result<Option<&'t [u8]>, StorageError> {
        self.lookup(table, &txn.txn, key)
    }

    /// Looks up a key of any length. On a miss, it verifies the neighbouring rows, to make sure
    /// that damage does not hide the key.
    #[inline]
    fn lookup<'t>(
        &self,
        table: Table,
        txn: &'t RoTxn<'_>,
        key: &[u8],
    ) -> Result<Option<&'t [u8]>, StorageError> {
        if key.is_empty() {
            return Ok(None);
        }
        if key.len() > PLAIN_KEY_MAX {
            return long_keys::find(key, |place| self.long_row(table, txn, place));
        }
        match self.db(table).get(txn, key)? {
            Some(stored) if has_checksum(table, key) => {
                strip_checksum(table, key, stored).map(Some)
            }
            Some(plain) => {
                self.read_ahead(plain);
                Ok(Some(plain))
            }
            None => self.tree(Some(table), txn).check_place(key).map(|()| None),
        }
    }

    /// Prefetches all pages of a large value if the kernel's read-ahead is off.
    #[inline]
    fn read_ahead(&self, value: &[u8]) {
        if value.len() > READ_AHEAD_BYTES / 8 && self.is_random.load(Ordering::Relaxed) {
            self.map.read_ahead(value, 0);
        }
    }

    #[inline]
    pub(super) fn table<'t>(&'t self, txn: &'t ReadTxn, table: Table) -> RawTable<'t> {
        RawTable { lmdb: self, txn: &txn.txn, table }
    }

    /// Reads and verifies the row at `place`, which holds keys that are too long for LMDB.
    fn long_row<'t>(
        &self,
        table: Table,
        txn: &'t RoTxn<'_>,
        place: &Place,
    ) -> Result<Option<&'t [u8]>, StorageError> {
        let tree = self.tree(place.table(table), txn);
        match tree.db.get(txn, &place.key)? {
            Some(stored) => strip_checksum(table, &place.key, stored).map(Some),
            None => tree.check_place(&place.key).map(|()| None),
        }
    }

    /// Verifies the structure of the trees while the store is in use. Returns `false` if a commit
    /// came in between, so that the caller has to try again.
    pub(super) fn verify_trees(&self) -> Result<bool, StorageError> {
        // A read transaction pins the pages of its commit, but not the meta page, which LMDB
        // overwrites two commits later. So read the meta page, and then check that no commit has
        // happened since.
        let pinned = self.env.read_txn()?;
        let trees = Trees::open(&super::data_file(self.dir()), Some(pinned.id() as u64))?;
        let Some(trees) = trees else { return Ok(true) };
        if self.env.read_txn()?.id() != pinned.id() {
            return Ok(false);
        }
        trees.check().map(|_| true)
    }

    /// Scans a table between two bounds.
    pub(super) fn cursor<'t>(
        &'t self,
        txn: &'t ReadTxn,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        order: Order,
    ) -> Result<Cursor<'t>, StorageError> {
        Cursor::new(self, table, &txn.txn, from, to, order)
    }

    /// Begins a write transaction. There can be only one, so LMDB waits for the previous one.
    pub(super) fn writer(&self) -> Result<RawTxn<'_>, StorageError> {
        RawTxn::new(self, self.env.write_txn()?)
    }

    /// Returns the number of rows of a table. Long keys with the same beginning share a row.
    pub(super) fn rows(&self, table: Table) -> Result<u64, StorageError> {
        let txn = self.env.read_txn()?;
        Ok(self.db(table).len(&txn)?)
    }

    /// Returns the bytes of the pages in use, which count for the quota. Free pages in the file do
    /// not count.
    pub(super) fn used_bytes(&self) -> Result<u64, StorageError> {
        let txn = self.env.read_txn()?;
        let pages_of = |db: Db| -> Result<usize, StorageError> {
            let stat = db.stat(&txn)?;
            Ok(stat.branch_pages + stat.leaf_pages + stat.overflow_pages)
        };

        let main = self.env.unnamed_database_stat();
        let mut pages = META_PAGES + main.branch_pages + main.leaf_pages + main.overflow_pages;
        let mut index_pages = 0;
        for table in Table::ALL {
            let table_pages = pages_of(self.db(table))?;
            pages += table_pages;
            if INDEXES.contains(&table) {
                index_pages += table_pages;
            }
        }
        let layer_pages = pages_of(self.layers)?;
        pages += layer_pages;
        index_pages += layer_pages;

        self.index_bytes.store(index_pages * main.page_size as usize, Ordering::Relaxed);
        Ok(u64::try_from(pages).expect("page counts fit") * u64::from(main.page_size))
    }

    /// Returns the size of the index trees, as of the last call of `used_bytes`.
    pub(super) fn index_bytes(&self) -> usize {
        self.index_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn is_random(&self) -> bool {
        self.is_random.load(Ordering::Relaxed)
    }

    /// Turns the kernel's read-ahead for the map off (`is_random`) or on.
    pub(super) fn advise(&self, is_random: bool) {
        let was_random = self.is_random.swap(is_random, Ordering::Relaxed);
        if was_random != is_random {
            let advice = if is_random { libc::MADV_RANDOM } else { libc::MADV_NORMAL };
            self.map.advise(self.map.start, self.map.len, advice);
        }
    }

    /// Sets whether commits are synced. If they are not, a power loss may destroy the store. Nobody
    /// else may use the store during this call.
    pub(super) fn sync_commits(&self, synced: bool) -> Result<(), StorageError> {
        let mode = if synced { FlagSetMode::Disable } else { FlagSetMode::Enable };
        // SAFETY: the flag only weakens durability, and the caller makes sure that no other thread
        // changes flags.
        Ok(unsafe { self.env.set_flags(EnvFlags::NO_SYNC, mode) }?)
    }

    /// Writes the file's dirty pages to the disk, without a sync. With `is_stepwise`, it writes
    /// them in small steps and waits for each. Otherwise, it only starts the writes. See
    /// `writeback.rs`.
    pub(super) fn writeback(&self, is_stepwise: bool) {
        if let Ok(file) = std::fs::File::open(super::data_file(self.dir())) {
            if is_stepwise { writeback(&file) } else { begin_writeback(&file) }
        }
    }

    /// Tells whether a commit waits for the disk.
    #[cfg(test)]
    pub(super) fn is_synced(&self) -> bool {
        let flags = self.env.flags().expect("an open environment has flags");
        flags.is_some_and(|flags| !flags.contains(EnvFlags::NO_SYNC))
    }

    pub(super) fn dir(&self) -> &Path {
        self.env.path()
    }

    /// Returns the size of the map. The data file cannot become longer.
    pub(super) fn map_bytes(&self) -> u64 {
        u64::try_from(self.env.info().map_size).expect("the map is in the address space")
    }

    pub(super) fn file_bytes(&self) -> Result<u64, StorageError> {
        Ok(self.env.real_disk_size()?)
    }

    /// Drops this handle after waiting briefly for views to drop theirs. The last owner unmaps the
    /// file, which is too slow for a serving thread.
    pub(super) fn close(self: Arc<Self>) {
        outlive_views(|| Arc::strong_count(&self) > 1);
    }

    /// Returns an object to wait until the environment is closed. That happens when its last user
    /// drops it.
    pub(super) fn closing(&self) -> Closing {
        Closing(self.env.clone().prepare_for_closing())
    }
}

/// The tree of one table, in a read or write transaction.
#[derive(Clone, Copy)]
pub(super) struct RawTable<'t> {
    lmdb: &'t Lmdb,
    txn: &'t RoTxn<'t>,
    table: Table,
}

impl<'t> RawTable<'t> {
    #[inline]
    pub(crate) fn get(self, key: &[u8]) -> Result<Option<&'t [u8]>, StorageError> {
        self.lmdb.lookup(self.table, self.txn, key)
    }

    /// Returns the first entry at or after a key. It verifies nothing.
    #[inline]
    pub(crate) fn seek(self, key: &[u8]) -> Result<Option<Entry<'t>>, StorageError> {
        Ok(self.lmdb.db(self.table).get_greater_than_or_equal_to(self.txn, key)?)
    }

    /// Verifies the entry of a key, or both its neighbours if the key is absent.
    pub(crate) fn check_place(self, key: &[u8]) -> Result<(), StorageError> {
        self.lmdb.tree(Some(self.table), self.txn).check_place(key)
    }

    pub(crate) fn cursor(
        self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        order: Order,
    ) -> Result<Cursor<'t>, StorageError> {
        Cursor::new(self.lmdb, self.table, self.txn, from, to, order)
    }

    #[inline]
    pub(crate) fn read_ahead(self, value: &[u8]) {
        self.lmdb.read_ahead(value);
    }
}

impl Blank {
    /// Creates the tables and, in the same transaction, the first rows of [`Table::Meta`].
    pub(super) fn create_tables(self, meta: &[(&[u8], &[u8])]) -> Result<Lmdb, StorageError> {
        let Self { env, opaque_rows } = self;
        let writer = env.write_txn()?;
        let made = env.create_databases_and_commit(writer, |opener, writer| {
            let mut tables = [None; Table::COUNT];
            for table in Table::ALL {
                let db = opener.create_database::<Raw, Raw>(writer, Some(table.name()))?;
                tables[table.slot()] = Some(db);
                let rows = if table == Table::Meta { meta } else { &[] };
                for (key, value) in rows {
                    db.put(writer, key, add_checksum(table, key, value, &mut Vec::new()))?;
                }
            }
            let layers = opener.create_database::<Raw, Raw>(writer, Some(LAYERS))?;
            Ok::<_, heed::Error>(CommitOrAbort::<_, ()>::Commit((tables, layers)))
        })?;
        let (tables, layers) = made.unwrap_commit();
        let tables = tables.into_iter().collect::<Option<Vec<Db>>>();
        Lmdb::new(env, tables.expect("every table was just created"), layers, opaque_rows)
    }
}

/// Returns an object to wait until the environment in a directory is closed. Returns `None` if this
/// process has not opened it.
///
/// NB: heed identifies an environment by its canonical path, so `dir` is canonicalized first.
pub fn closing(dir: &Path) -> Option<Closing> {
    heed::env_closing_event(dir.canonicalize().ok()?).map(Closing)
}

pub struct Closing(heed::EnvClosingEvent);

impl Closing {
    /// Tells whether the environment is closed, without waiting.
    pub fn is_closed(&self) -> bool {
        self.0.wait_timeout(std::time::Duration::ZERO)
    }

    /// Waits until the environment is closed, which requires that all handles, views and jobs are
    /// dropped.
    pub fn wait(&self) {
        self.0.wait();
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    Ascending,
    Descending,
}

impl Order {
    /// Takes the item from the end of the ascending `items` at which a scan in this order begins.
    #[inline]
    pub(super) fn take_next<I: DoubleEndedIterator>(self, items: &mut I) -> Option<I::Item> {
        match self {
            Self::Ascending => items.next(),
            Self::Descending => items.next_back(),
        }
    }

    /// Returns `true` if a scan in this order reaches the key `a` strictly before `b`.
    #[inline]
    pub(super) fn is_before(self, a: &[u8], b: &[u8]) -> bool {
        match self {
            Self::Ascending => a < b,
            Self::Descending => a > b,
        }
    }
}

#[cold]
pub(super) fn corruption_in(table: &str, what: &str) -> StorageError {
    StorageError::Corruption(format!("table {table} {what}"))
}

/// Tells whether storage appends a checksum to this row. The other rows carry their own (see
/// `checksum.rs`).
#[inline]
pub(super) fn has_checksum(table: Table, key: &[u8]) -> bool {
    key.len() > PLAIN_KEY_MAX || !matches!(table, Table::Rows | Table::Keys | Table::Counts)
}

fn open_env(dir: &Path, asked: &StorageOptions) -> Result<Env<WithoutTls>, StorageError> {
    let file_bytes = std::fs::metadata(super::data_file(dir)).map_or(0, |data| data.len());
    let map_bytes = map_bytes(asked.map_bytes, file_bytes.max(asked.data_bytes))?;
    let mut options = EnvOpenOptions::new().read_txn_without_tls();
    options.map_size(map_bytes).max_readers(asked.max_readers);
    options.max_dbs(u32::try_from(Table::COUNT).expect("a handful of tables") + 1);
    if asked.unsynced {
        // SAFETY: the flag only weakens durability. It does not affect any other memory or file.
        unsafe { options.flags(EnvFlags::NO_SYNC) };
    }

    // SAFETY: only LMDB changes the files of the environment, because the caller holds the lock on
    // the data directory, and heed refuses to open a path twice in one process.
    let env = unsafe { options.open(dir) }.map_err(|e| open_error(dir, map_bytes, e))?;
    if env.max_key_size() != ROW_KEY_MAX {
        return Err(StorageError::Engine(format!(
            "built for keys of {} bytes, not {ROW_KEY_MAX}",
            env.max_key_size()
        )));
    }

    // A reader whose process was killed keeps its slot and its pages in use until they are released
    // here.
    env.clear_stale_readers()?;
    Ok(env)
}

fn open_error(dir: &Path, map_bytes: usize, error: heed::Error) -> StorageError {
    match error {
        heed::Error::Io(e) if e.kind() == std::io::ErrorKind::OutOfMemory => {
            StorageError::AddressSpace { needed: map_bytes }
        }
        heed::Error::EnvAlreadyOpened => StorageError::AlreadyOpen(dir.to_owned()),
        heed::Error::Mdb(
            e @ (MdbError::Invalid | MdbError::VersionMismatch | MdbError::Corrupted),
        ) => StorageError::Unreadable { dir: dir.to_owned(), reason: e.to_string() },
        other => other.into(),
    }
}

impl From<heed::Error> for StorageError {
    fn from(error: heed::Error) -> Self {
        match error {
            // LMDB also reports a short write on a full disk as EIO, so mention both causes.
            heed::Error::Io(e) if e.raw_os_error() == Some(libc::EIO) => {
                Self::Io(std::io::Error::other(format!("{e}, or the disk is full")))
            }
            heed::Error::Io(e) => Self::Io(e),
            heed::Error::Mdb(MdbError::MapFull) => Self::MapFull,
            heed::Error::Mdb(
                e @ (MdbError::Corrupted
                | MdbError::PageNotFound
                | MdbError::Incompatible
                | MdbError::CursorFull),
            ) => Self::Corruption(e.to_string()),
            other => Self::Engine(other.to_string()),
        }
    }
}
