//! Keys that are too long for LMDB: which rows hold them, and how a write changes those rows.
//!
//! LMDB takes keys of up to 511 bytes. A key of 510 bytes or fewer is stored as it is. A longer one
//! is a *long key*. All long keys with the same first 511 bytes share one row of their table, and
//! those bytes are the row's key. The row has one of two forms:
//! - a *list* of the long keys with their values (`long_key_list.rs`);
//! - a *layer*: the number of a set of further rows, which divide the long keys by their next
//!   bytes.
//!
//! ```text
//! table       k…k (511 bytes)      → layer 7, 3 rows
//! long_keys   7 | a                → list: k…ka
//!             7 | b…b (503 bytes)  → list: k…kb…b, k…kb…bc
//!             7 | d…d (503 bytes)  → layer 9, 20 rows
//! ```
//! The rows of all layers are in one LMDB database. A row's key begins there with the number of its
//! layer (8 bytes, big-endian). The next bytes of its long keys follow, 503 at most. If there are
//! 503, longer keys share the row, as in the table. So LMDB itself keeps the keys of a layer in
//! order, however many there are.
//!
//! A row begins as a list. When a write makes a list of several keys longer than
//! [`LIST_BYTES_MAX`], that write turns the list into a layer. A layer stays until its last key is
//! deleted.
//!
//! **Invariants**
//! - A row of a layer whose own key has fewer than 511 bytes is a list of exactly one key.
//! - A layer has at least one row. The row that names the layer says how many it has, so that a
//!   walk notices if one is missing.
//! - A new layer has a higher number than all others.
//!
//! **Cost.** A put reads one row for every 503 bytes that its key shares with enough others. It
//! writes the new entry, at most [`LIST_BYTES_MAX`] of its neighbours, and the number of rows of
//! one layer. That holds however many keys share the beginning. There are two exceptions:
//! - The put that turns a list into a layer also writes a row for every 503 bytes that the keys of
//!   the list share.
//! - A key that is alone in its row may be longer than [`LIST_BYTES_MAX`]. It is written again when
//!   a second key comes into its row. That happens at most once for each 503 bytes of its length.

use super::error::StorageError;
use super::long_key_list::{self, LongKeyList, corruption};
use super::schema::Table;

/// The longest key that LMDB takes. A logical key of this length is a long key already.
pub(super) const ROW_KEY_MAX: usize = 511;

/// How many bytes of a long key each layer consumes: an LMDB key minus the layer number that
/// prefixes it.
const NEXT_MAX: usize = ROW_KEY_MAX - size_of::<u64>();

/// The size limit of a list with several keys, which keeps its row within a leaf page. LMDB puts
/// longer values in overflow pages, which a transaction cannot reuse after it has replaced the
/// value.
const LIST_BYTES_MAX: usize = 1500;

/// The location of one row that holds long keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    /// Whether this is a nested row, in the `long_keys` database. Otherwise, it is in the table
    /// itself.
    pub(super) in_layer: bool,
    /// The LMDB key of the row.
    pub(super) key: Vec<u8>,
    /// How many leading bytes of a long key are consumed on the path to this row. The next layer is
    /// keyed by the bytes that follow.
    depth: usize,
}

impl Place {
    /// Selects the database of this row: `Some(table)` for the table itself, or `None` for the
    /// `long_keys` database.
    pub(super) fn table(&self, table: Table) -> Option<Table> {
        (!self.in_layer).then_some(table)
    }

    /// Returns the place in the table at which the search for a long key begins.
    pub(super) fn top(key: &[u8]) -> Self {
        Self { in_layer: false, key: key[..ROW_KEY_MAX].to_vec(), depth: ROW_KEY_MAX }
    }

    /// Returns the location of `key` one level down, in the `layer` that this row points to.
    pub(super) fn below(&self, layer: Layer, key: &[u8]) -> Result<Self, StorageError> {
        let rest = key.get(self.depth..).ok_or_else(corruption)?;
        let next = &rest[..rest.len().min(NEXT_MAX)];
        let row_key = [&layer.number.to_be_bytes()[..], next].concat();
        Ok(Self { in_layer: true, key: row_key, depth: self.depth + NEXT_MAX })
    }
}

/// A reference to a *layer*: a set of nested rows that divide long keys with a common prefix by
/// their next bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Layer {
    pub(super) number: u64,
    pub(super) rows: u64,
}

impl Layer {
    /// The prefix that distinguishes a stored layer from a list. A list begins with its entry
    /// count, which is never this high.
    const MARK: [u8; 4] = [0xff; 4];

    fn store(self) -> Vec<u8> {
        [&Self::MARK[..], &self.number.to_le_bytes(), &self.rows.to_le_bytes()].concat()
    }
}

/// The content of a row of long keys: either the keys and values, or a reference to nested rows.
pub(super) enum Node<'t> {
    List(LongKeyList<'t>),
    Layer(Layer),
}

impl<'t> Node<'t> {
    pub(super) fn parse(stored: &'t [u8]) -> Result<Self, StorageError> {
        let Some(layer) = stored.strip_prefix(&Layer::MARK) else {
            return LongKeyList::parse(stored).map(Self::List);
        };
        let (number, rows) = layer.split_first_chunk().ok_or_else(corruption)?;
        let rows = rows.try_into().map_err(|_| corruption())?;
        let number = u64::from_le_bytes(*number);
        let rows = u64::from_le_bytes(rows);
        Ok(Self::Layer(Layer { number, rows }))
    }
}

/// The rows of one table that contain its long keys, within a write transaction.
pub(super) trait Rows {
    fn get(&self, place: &Place) -> Result<Option<&[u8]>, StorageError>;
    fn put(&mut self, place: &Place, value: &[u8]) -> Result<(), StorageError>;
    fn delete(&mut self, place: &Place) -> Result<(), StorageError>;
    /// Returns the highest number of a layer in any table, or 0 if there is none.
    fn last_layer(&self) -> Result<u64, StorageError>;
}

/// Looks up a long key. `get` returns the content of the row at a place.
pub(super) fn find<'t>(
    key: &[u8],
    get: impl Fn(&Place) -> Result<Option<&'t [u8]>, StorageError>,
) -> Result<Option<&'t [u8]>, StorageError> {
    let mut place = Place::top(key);
    while let Some(stored) = get(&place)? {
        match Node::parse(stored)? {
            Node::List(list) => return list.get(key),
            Node::Layer(layer) => place = place.below(layer, key)?,
        }
    }
    Ok(None)
}

/// Writes or deletes a long key.
pub(super) fn set(
    rows: &mut impl Rows,
    key: &[u8],
    value: Option<&[u8]>,
) -> Result<(), StorageError> {
    // Descend to the key's row, and collect the layers on the way in `above`. NB: This is a loop
    // and not recursive, because a key can lead through thousands of layers.
    let mut above = Vec::new();
    let mut place = Place::top(key);
    let old = loop {
        let node = rows.get(&place)?.map(Node::parse).transpose()?;
        match node {
            None => break None,
            Some(Node::List(list)) => break Some(list),
            Some(Node::Layer(layer)) => {
                let below = place.below(layer, key)?;
                above.push((place, layer));
                place = below;
            }
        }
    };

    let row_existed = old.is_some();
    let new = long_key_list::merge(old.unwrap_or(LongKeyList::EMPTY), key, value)?;
    match new {
        Some(list) if row_existed => put_list(rows, place, &list),
        Some(list) => {
            put_list(rows, place, &list)?;
            recount(rows, &above, 1)
        }
        None if row_existed => {
            rows.delete(&place)?;
            recount(rows, &above, -1)
        }
        None => Ok(()),
    }
}

/// Adds `change` to the row count of the last, innermost of the nested `layers`. An emptied layer
/// is deleted, which in turn removes a row from the layer above.
fn recount(
    rows: &mut impl Rows,
    layers: &[(Place, Layer)],
    change: i64,
) -> Result<(), StorageError> {
    for (place, layer) in layers.iter().rev() {
        let count = layer.rows.checked_add_signed(change).ok_or_else(corruption)?;
        if count > 0 {
            return rows.put(place, &Layer { rows: count, ..*layer }.store());
        }
        rows.delete(place)?;
    }
    Ok(())
}

/// Writes a list at `place`. A list that is too long is split into the rows of a new layer.
fn put_list(rows: &mut impl Rows, place: Place, stored: &[u8]) -> Result<(), StorageError> {
    if stored.len() <= LIST_BYTES_MAX {
        return rows.put(&place, stored);
    }

    let list = LongKeyList::parse(stored)?;
    let mut last_layer = rows.last_layer()?;
    // The index ranges of the list that are still to be written, each with its target row.
    let mut work = vec![(place, 0..list.len())];
    while let Some((place, part)) = work.pop() {
        if part.len() == 1 || list.bytes(&part)? <= LIST_BYTES_MAX {
            rows.put(&place, &long_key_list::part(list, part)?)?;
            continue;
        }

        last_layer += 1;
        let mut layer = Layer { number: last_layer, rows: 0 };
        for at in part {
            let (key, _) = list.entry(at)?;
            let below = place.below(layer, key)?;
            match work.last_mut() {
                Some((last, part)) if *last == below => part.end = at + 1,
                _ => {
                    work.push((below, at..at + 1));
                    layer.rows += 1;
                }
            }
        }
        rows.put(&place, &layer.store())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Rows in memory that count the written bytes.
    #[derive(Default)]
    struct Counted {
        rows: BTreeMap<Place, Vec<u8>>,
        written: usize,
    }

    impl Rows for Counted {
        fn get(&self, place: &Place) -> Result<Option<&[u8]>, StorageError> {
            Ok(self.rows.get(place).map(Vec::as_slice))
        }

        fn put(&mut self, place: &Place, value: &[u8]) -> Result<(), StorageError> {
            assert!(place.key.len() <= ROW_KEY_MAX);
            self.written += place.key.len() + value.len();
            self.rows.insert(place.clone(), value.to_vec());
            Ok(())
        }

        fn delete(&mut self, place: &Place) -> Result<(), StorageError> {
            self.rows.remove(place).expect("only what is there is deleted");
            Ok(())
        }

        fn last_layer(&self) -> Result<u64, StorageError> {
            let number = |key: &[u8]| u64::from_be_bytes(*key.first_chunk().expect("a number"));
            let layers = self.rows.keys().filter(|place| place.in_layer);
            Ok(layers.map(|place| number(&place.key)).max().unwrap_or(0))
        }
    }

    impl Counted {
        fn read(&self, key: &[u8]) -> Option<Vec<u8>> {
            let found = find(key, |place| Ok(self.rows.get(place).map(Vec::as_slice)));
            found.expect("nothing is damaged").map(<[u8]>::to_vec)
        }

        /// Writes a key and returns the number of bytes that were written for it.
        fn put_counted(&mut self, key: &[u8], value: &[u8]) -> usize {
            let before = self.written;
            set(self, key, Some(value)).expect("written");
            self.written - before
        }
    }

    fn key(shared: usize, number: usize) -> Vec<u8> {
        [vec![b'k'; shared], format!("{number:06}").into_bytes()].concat()
    }

    #[test]
    fn a_put_writes_few_bytes_however_many_keys_begin_alike() {
        for shared in [511, 600, 1014, 1700] {
            let mut rows = Counted::default();
            let mut most = 0;
            for number in 0..3000 {
                // This order is neither ascending nor descending.
                let number = number * 1009 % 3000;
                let bytes = rows.put_counted(&key(shared, number), b"value");
                // Some of the first writes turn several lists into layers, one below the other.
                let limit = 3 * (shared + LIST_BYTES_MAX) + 4 * ROW_KEY_MAX;
                assert!(bytes <= limit, "{bytes} bytes for one key that shares {shared}");
                most = most.max(bytes);
            }
            assert!((0..3000).all(|n| rows.read(&key(shared, n)).is_some()));
            for number in 0..3000 {
                set(&mut rows, &key(shared, number), None).expect("deleted");
            }
            assert!(rows.rows.is_empty(), "{} rows are left", rows.rows.len());
            assert!(most > shared);
        }
    }

    #[test]
    fn keys_with_a_very_long_common_beginning_need_no_recursion() {
        let mut rows = Counted::default();
        for number in 0..3 {
            set(&mut rows, &key(1 << 20, number), Some(b"v")).expect("written");
        }
        assert_eq!(rows.read(&key(1 << 20, 1)), Some(b"v".to_vec()));
        assert_eq!(rows.read(&key(1 << 20, 3)), None);
        for number in 0..3 {
            set(&mut rows, &key(1 << 20, number), None).expect("deleted");
        }
        assert!(rows.rows.is_empty());
    }
}
