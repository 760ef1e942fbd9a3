//! Reads the overlay and LMDB together as one consistent view.
//!
//! A [`View`] first takes the lock of the state and *then* begins an LMDB read transaction. In this order,
//! LMDB always has everything that is no longer in the overlay. This holds because a memtable leaves the
//! overlay only after its commit, and only under the write lock. If both have a value for a key, the overlay
//! wins.
//!
//! A view keeps the layers of the overlay and the read transaction, and releases the lock at once. So no change waits for
//! a view for more than some microseconds (`overlay.rs`).
//!
//! Reads return no errors. If LMDB cannot read one of its pages, the store is damaged, and no result would be
//! reliable. The store then rejects all further writes, and the reading thread panics.

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, Deref};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use mainstay_types::LogPosition;

use super::OpenStore;
use super::error::StorageError;
use super::lmdb::{Cursor, Lmdb, Order, ReadTxn};
use super::overlay::{Entries, Layers};
use super::packed::{ChangeBuffer, Changes, KeyScan, RowKey, RowScan};
use super::schema::Table;

/// The bytes of a key or value. They are valid as long as the view exists.
#[derive(Clone)]
pub enum Data<'v> {
    /// The bytes are in the overlay. A clone shares them.
    Shared(&'v Bytes),
    /// The bytes are in LMDB's map or in the change buffer. They have to be copied to keep them.
    Mapped(&'v [u8]),
    /// The bytes were decompressed. A clone shares them.
    Owned(Bytes),
    /// The bytes were put together from parts in LMDB's map. They are short.
    Assembled(Vec<u8>),
    /// The key of a packed row.
    RowKey(RowKey),
}

impl Data<'_> {
    /// Returns the bytes.
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        match self {
            Self::Shared(bytes) => bytes,
            Self::Mapped(bytes) => bytes,
            Self::Owned(bytes) => bytes,
            Self::Assembled(bytes) => bytes,
            Self::RowKey(key) => key,
        }
    }

    /// Returns the bytes as an owned value. Shared bytes are not copied.
    #[inline]
    pub fn to_bytes(&self) -> Bytes {
        match self {
            Self::Shared(bytes) => (*bytes).clone(),
            Self::Owned(bytes) => bytes.clone(),
            Self::Mapped(_) | Self::Assembled(_) | Self::RowKey(_) => Bytes::copy_from_slice(self),
        }
    }
}

impl Deref for Data<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl AsRef<[u8]> for Data<'_> {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Data<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.escape_ascii())
    }
}

impl<T: AsRef<[u8]> + ?Sized> PartialEq<T> for Data<'_> {
    fn eq(&self, other: &T) -> bool {
        **self == *other.as_ref()
    }
}

/// A consistent view of all tables at one position.
pub struct View<'s> {
    shared: &'s OpenStore,
    layers: Layers,
    /// `None` in a plain store.
    buffer: Option<Arc<ChangeBuffer>>,
    lmdb: Arc<Lmdb>,
    applied: LogPosition,
    /// `None` only while being dropped.
    txn: Option<ReadTxn>,
    /// Views stay on their thread. So no task can hold one while it waits.
    _local: PhantomData<*const ()>,
}

impl<'s> View<'s> {
    pub(super) fn new(shared: &'s OpenStore) -> Self {
        let (layers, buffer, lmdb, applied, txn) = shared.now();
        Self { shared, layers, buffer, lmdb, applied, txn: Some(txn), _local: PhantomData }
    }

    fn txn(&self) -> &ReadTxn {
        self.txn.as_ref().expect("a view has its transaction until it is dropped")
    }

    /// Returns the position of the newest change set in this view.
    pub fn applied(&self) -> LogPosition {
        self.applied
    }

    /// Looks up a key. In a packed store, it may still find a row that [`Storage::maintenance`](super::Storage) or a batch has deleted.
    #[inline]
    pub fn get(&self, table: Table, key: &[u8]) -> Option<Data<'_>> {
        for layer in self.layers.iter().rev() {
            if let Some(said) = layer.get(table, key) {
                return said.as_ref().map(Data::Shared);
            }
        }
        if let Some(buffer) = &self.buffer {
            let physical = self.lmdb.physical(self.txn());
            if table == Table::Rows {
                return self.shared.must_read(physical.row(key, &self.lmdb.cache));
            } else if !buffer.is_empty()
                && let Some(change) = buffer.get(table, key)
            {
                return change.map(Data::Mapped);
            } else if table == Table::Keys
                && let Some(value) = self.shared.must_read(physical.key(key))
            {
                return Some(Data::Mapped(value));
            }
        }
        let found = self.lmdb.get(self.txn(), table, key);
        self.shared.must_read(found).map(Data::Mapped)
    }

    /// Scans a table in ascending order. If the lower bound is above the upper one, there are no entries.
    pub fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Scan<'_> {
        Scan::new(self, table, from, to, Order::Ascending)
    }

    /// Scans a table in descending order. The entries are the same as those of [`View::scan`].
    pub fn scan_rev(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Scan<'_> {
        Scan::new(self, table, from, to, Order::Descending)
    }

    /// Returns the key of the next block after the row `after`. It is one byte, followed by the key of the block's last row.
    ///
    /// If the block has only rows after `after` and up to `last`, it also returns the value that [`SentBlock`](super::SentBlock) reads.
    pub fn block_after(&self, after: &[u8], last: &[u8]) -> Option<(Bytes, Option<Bytes>)> {
        self.buffer.as_ref()?;
        self.shared.must_read(self.lmdb.physical(self.txn()).export(after, last))
    }

    /// Returns the keys and sizes of the rows after the row `after`, up to the end of a block. It decompresses nothing. The result is
    /// empty if no further rows are packed.
    pub fn packed_rows_after(&self, after: &[u8]) -> Vec<(RowKey, u64)> {
        let sizes = self.buffer.as_ref().map(|_| self.lmdb.physical(self.txn()).row_sizes(after));
        sizes.map(|sizes| self.shared.must_read(sizes)).unwrap_or_default()
    }

    /// Returns all keys with a prefix in ascending order.
    pub fn scan_prefix<'v>(
        &'v self,
        table: Table,
        prefix: &'v [u8],
    ) -> impl Iterator<Item = (Data<'v>, Data<'v>)> + use<'v, 's> {
        self.scan(table, Bound::Included(prefix), Bound::Unbounded)
            .take_while(move |(key, _)| key.starts_with(prefix))
    }
}

/// The beginning of the message with which a view panics on damage.
pub const UNREADABLE: &str = "cannot read the store: ";

/// The state at one moment, for a later view on any thread. It does not keep the store open.
pub struct KeptView {
    shared: Weak<OpenStore>,
    layers: Layers,
    buffer: Option<Arc<ChangeBuffer>>,
    lmdb: Arc<Lmdb>,
    applied: LogPosition,
    txn: ReadTxn,
}

impl KeptView {
    pub(super) fn new(shared: &Arc<OpenStore>) -> Self {
        let (layers, buffer, lmdb, applied, txn) = shared.now();
        Self { shared: Arc::downgrade(shared), layers, buffer, lmdb, applied, txn }
    }

    /// Opens the view.
    ///
    /// # Panics
    /// If the store is closed.
    pub fn read<R>(self, read: impl FnOnce(&View<'_>) -> R) -> R {
        let Self { shared, layers, buffer, lmdb, applied, txn } = self;
        let shared = shared.upgrade().expect("a view is opened while the store is open");
        read(&View {
            shared: &shared,
            layers,
            buffer,
            lmdb,
            applied,
            txn: Some(txn),
            _local: PhantomData,
        })
    }
}

impl Drop for View<'_> {
    fn drop(&mut self) {
        if let Some(txn) = self.txn.take() {
            self.lmdb.give_back(txn);
        }
    }
}

/// How often [`outlive_views`] looks.
const OUTLIVE_TRIES: u32 = 1000;

/// Waits until no view shares a large value any more. The last owner has to free it, which takes long, and a view may belong to
/// the thread that serves the clients. Its views last far less than a millisecond, so this soon gives up.
pub(super) fn outlive_views(is_shared: impl Fn() -> bool) {
    for _ in 0..OUTLIVE_TRIES {
        if !is_shared() {
            return;
        }
        std::thread::yield_now();
    }
}

/// A scan of one table. It merges ordered sources, and the newest one wins.
pub struct Scan<'v> {
    shared: &'v OpenStore,
    /// The sources above LMDB's tree that have further entries, the newest first.
    layers: Vec<Layer<'v>>,
    stored: Option<Cursor<'v>>,
    stored_head: Option<(&'v [u8], &'v [u8])>,
    order: Order,
}

/// A key, with its value or with `None` for a deletion.
type Head<'v> = (Data<'v>, Option<Data<'v>>);

/// One source of a scan, with its next entry.
struct Layer<'v> {
    rest: Source<'v>,
    head: Head<'v>,
}

enum Source<'v> {
    Memtable(Entries<'v>),
    Buffer(Changes<'v>),
    /// The stored rows of a packed store.
    Rows(Box<RowScan<'v>>),
    /// The key blocks of a packed store.
    Keys(Box<KeyScan<'v>>),
}

impl<'v> Source<'v> {
    #[inline]
    fn next(&mut self, order: Order, shared: &OpenStore) -> Option<Head<'v>> {
        match self {
            Self::Memtable(entries) => {
                let (key, value) =
                    if order == Order::Ascending { entries.next() } else { entries.next_back() }?;
                Some((Data::Mapped(key), value.as_ref().map(Data::Shared)))
            }
            Self::Buffer(changes) => changes
                .next(order)
                .map(|(_, key, value)| (Data::Mapped(key), value.map(Data::Mapped))),
            Self::Rows(rows) => shared.must_read(rows.next()).map(|(key, row)| (key, Some(row))),
            Self::Keys(keys) => {
                let (key, value) = shared.must_read(keys.next())?;
                Some((Data::Assembled(key), Some(Data::Mapped(value))))
            }
        }
    }
}

impl<'v> Scan<'v> {
    fn new(
        view: &'v View<'_>,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        order: Order,
    ) -> Self {
        let (shared, layers) = (view.shared, Vec::new());
        let mut scan = Self { shared, layers, stored: None, stored_head: None, order };
        if is_crossed(from, to) {
            return scan;
        }
        for layer in view.layers.iter().rev() {
            scan.add(Source::Memtable(layer.range(table, from, to)));
        }
        match &view.buffer {
            Some(_) if table == Table::Rows => {
                let rows = view.lmdb.physical(view.txn()).scan(from, to, order);
                scan.add(Source::Rows(Box::new(shared.must_read(rows))));
                return scan;
            }
            Some(buffer) => {
                scan.add(Source::Buffer(buffer.range(table, from, to)));
                if table == Table::Keys {
                    let keys = view.lmdb.physical(view.txn()).scan_keys(from, to, order);
                    scan.add(Source::Keys(Box::new(shared.must_read(keys))));
                }
            }
            None => {}
        }
        let cursor = view.lmdb.cursor(view.txn(), table, from, to, order);
        scan.stored = Some(view.shared.must_read(cursor));
        scan.advance_stored();
        scan
    }

    fn add(&mut self, mut rest: Source<'v>) {
        if let Some(head) = rest.next(self.order, self.shared) {
            self.layers.push(Layer { rest, head });
        }
    }

    /// Takes the head of a layer. It removes the layer after its last entry.
    #[inline]
    fn advance(&mut self, at: usize) -> Head<'v> {
        let Layer { rest, head } = &mut self.layers[at];
        match rest.next(self.order, self.shared) {
            Some(next) => std::mem::replace(head, next),
            None => self.layers.remove(at).head,
        }
    }

    #[inline]
    fn advance_stored(&mut self) {
        self.stored_head = match &mut self.stored {
            Some(cursor) => self.shared.must_read(cursor.next()),
            None => None,
        };
    }

    /// Returns the next entry if the overlay takes part. Several sources may have the same key.
    fn next_merged(&mut self) -> Option<(Data<'v>, Data<'v>)> {
        let order = self.order;
        let before = |a: &[u8], b: &[u8]| match order {
            Order::Ascending => a < b,
            Order::Descending => a > b,
        };
        loop {
            // The newest layer comes first, so it wins if several have the key.
            let heads = self.layers.iter().map(|layer| &layer.head.0[..]).enumerate();
            let Some((newest, key)) =
                heads.reduce(|next, it| if before(it.1, next.1) { it } else { next })
            else {
                return self.next_stored();
            };
            if self.stored_head.is_some_and(|(stored, _)| before(stored, key)) {
                return self.next_stored();
            }
            // The caller does not see the stored row now, but its key has decided that the overlay comes first.
            if let Some(cursor) = &mut self.stored {
                self.shared.must_read(cursor.check_current());
            }
            // Skip the entries that older sources have for this key.
            for older in (newest + 1..self.layers.len()).rev() {
                if self.layers[older].head.0 == self.layers[newest].head.0 {
                    self.advance(older);
                }
            }
            let (key, value) = self.advance(newest);
            if self.stored_head.is_some_and(|(stored, _)| key == *stored) {
                self.advance_stored();
            }
            if let Some(value) = value {
                return Some((key, value));
            }
        }
    }

    #[inline]
    fn next_stored(&mut self) -> Option<(Data<'v>, Data<'v>)> {
        let (key, value) = self.stored_head?;
        self.advance_stored();
        Some((Data::Mapped(key), Data::Mapped(value)))
    }
}

impl<'v> Iterator for Scan<'v> {
    type Item = (Data<'v>, Data<'v>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        match self.layers.len() {
            0 => self.next_stored(),
            1 if self.stored_head.is_none() && self.layers[0].head.1.is_some() => {
                let (key, value) = self.advance(0);
                Some((key, value?))
            }
            _ => self.next_merged(),
        }
    }
}

/// Whether no key can lie between these bounds, because they are in the wrong order.
pub(crate) fn is_crossed(from: Bound<&[u8]>, to: Bound<&[u8]>) -> bool {
    match (from, to) {
        (Bound::Included(a), Bound::Included(b)) => a > b,
        (Bound::Included(a) | Bound::Excluded(a), Bound::Included(b) | Bound::Excluded(b)) => {
            a >= b
        }
        _ => false,
    }
}

impl OpenStore {
    /// Returns the newest state: the overlay, and a transaction that sees everything below it.
    fn now(&self) -> (Layers, Option<Arc<ChangeBuffer>>, Arc<Lmdb>, LogPosition, ReadTxn) {
        let state = self.read();
        let txn = self.must_read(state.lmdb.reader());
        (
            state.overlay.layers(),
            state.packed.as_ref().map(|it| it.buffer.clone()),
            state.lmdb.clone(),
            state.applied,
            txn,
        )
    }

    /// Returns the result of a read. If the read failed, the store is poisoned, and this thread panics.
    #[inline]
    fn must_read<T>(&self, read: Result<T, StorageError>) -> T {
        match read {
            Ok(value) => value,
            Err(error) => {
                self.poison(&error);
                panic!("{UNREADABLE}{error}");
            }
        }
    }
}
