//! Scans the logical keys of a table. The cursor descends into the rows of long keys and verifies
//! what it passes.

use std::ops::{Bound, Range};
use std::sync::atomic::Ordering;

use heed::types::Bytes as Raw;
use heed::{RoRange, RoRevRange, RoTxn};

use super::{Db, Entry, Lmdb, Map, Order, PLAIN_KEY_MAX, has_checksum};
use crate::checksum::strip_checksum;
use crate::error::StorageError;
use crate::long_key_list::LongKeyList;
use crate::long_keys::{Node, Place, ROW_KEY_MAX};
use crate::neighbours::Tree;
use crate::schema::Table;

/// A scan of the logical keys of one table.
pub(crate) struct Cursor<'t> {
    table: Table,
    txn: &'t RoTxn<'t>,
    /// The scan of the table's own tree.
    top: Level<'t>,
    /// The scans of the nested rows (*layers*) of long keys that the cursor has descended into, the
    /// innermost last.
    layers: Vec<Level<'t>>,
    layers_db: Db,
    map: Map,
    /// The address range that was last prefetched, or `None` if this scan does not prefetch. It
    /// pays off for `Table::Rows`, which is mostly sequential in the file.
    ahead: Option<Range<usize>>,
    prefetches: usize,
    open: Option<OpenList<'t>>,
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
    order: Order,
}

/// The list of long keys that is being scanned.
struct OpenList<'t> {
    list: LongKeyList<'t>,
    /// The indexes of the remaining entries.
    left: Range<usize>,
}

/// A scan of the physical rows of a table or of one layer.
struct Level<'t> {
    tree: Tree<'t>,
    /// The rows from the start of the scan to the end of the tree, so that the first row beyond
    /// `end` can be verified.
    rows: Rows<'t>,
    /// The physical key where the scan ends.
    end: Bound<Vec<u8>>,
    /// The last returned row, if its checksum has not been verified yet.
    unchecked: Option<Entry<'t>>,
    /// The physical key of the previous row.
    before: Option<&'t [u8]>,
    /// The number of rows that are still expected, to detect lost rows. `None` in a partial scan,
    /// whose count is unknown.
    missing: Option<u64>,
    ends: Ends,
}

/// The rows of one level in which the scan's bounds fall. Each is `None` unless its bound is a long
/// key within this level.
#[derive(Default)]
struct Ends {
    from: Option<Place>,
    to: Option<Place>,
}

enum Rows<'t> {
    Up(RoRange<'t, Raw, Raw>),
    Down(RoRevRange<'t, Raw, Raw>),
    Nothing,
}

impl<'t> Cursor<'t> {
    pub(super) fn new(
        lmdb: &'t Lmdb,
        table: Table,
        txn: &'t RoTxn<'_>,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        order: Order,
    ) -> Result<Self, StorageError> {
        let tree = lmdb.tree(Some(table), txn);
        // LMDB has no empty key. All keys are greater, so an empty lower bound is no bound, and an
        // empty upper bound leaves no keys.
        let from = match from {
            Bound::Included([]) | Bound::Excluded([]) => Bound::Unbounded,
            bound => bound,
        };
        let missing = match (from, to) {
            (Bound::Unbounded, Bound::Unbounded) => Some(tree.db.len(txn)?),
            _ => None,
        };
        let mut top = Level::new(tree, physical(from), physical(to), order, missing)?;

        let from = long_bound(from);
        let to = long_bound(to);
        top.ends = Ends { from: key_of(&from).map(Place::top), to: key_of(&to).map(Place::top) };

        let reads_ahead = table == Table::Rows && lmdb.is_random.load(Ordering::Relaxed);
        Ok(Self {
            table,
            txn,
            top,
            layers: Vec::new(),
            layers_db: lmdb.layers,
            map: lmdb.map,
            ahead: reads_ahead.then_some(0..0),
            prefetches: 0,
            open: None,
            from,
            to,
            order,
        })
    }

    /// Turns off reading ahead, for entries that are scattered over the file.
    pub(crate) fn without_read_ahead(self) -> Self {
        Self { ahead: None, ..self }
    }

    /// Verifies the checksum of the entry that `next` returned last. `mvcc` normally does that when
    /// it decodes the entry, so call this if the entry will not reach `mvcc`.
    #[inline]
    pub(crate) fn check_current(&mut self) -> Result<(), StorageError> {
        let Some((key, stored)) = self.top.unchecked.take() else { return Ok(()) };
        self.top.tree.check_row(key, stored)
    }

    /// Returns the next logical entry.
    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<Entry<'t>>, StorageError> {
        loop {
            if self.open.is_some() {
                if let Some(entry) = self.next_in_list()? {
                    return Ok(Some(entry));
                }
                self.open = None;
            }
            if !self.layers.is_empty() {
                self.next_in_layer()?;
                continue;
            }

            let Some((key, stored)) = self.top.next(self.order)? else {
                return Ok(None);
            };
            // Prefetch again once the scan leaves the range that was last prefetched. Many scans
            // end within two blocks, so only a longer one reads beyond its current entry.
            if let Some(ahead) = &mut self.ahead
                && !covers(ahead, stored)
            {
                self.prefetches += 1;
                let bytes_min = if self.prefetches > 2 { super::READ_AHEAD_BYTES } else { 0 };
                *ahead = self.map.read_ahead(stored, bytes_min);
            }

            if key.len() > PLAIN_KEY_MAX {
                self.open_row(key, stored)?;
            } else if has_checksum(self.table, key) {
                return Ok(Some((key, strip_checksum(self.table, key, stored)?)));
            } else {
                self.top.unchecked = Some((key, stored));
                return Ok(Some((key, stored)));
            }
        }
    }

    /// Opens the next row of the innermost layer of long keys, or leaves that layer at its end.
    fn next_in_layer(&mut self) -> Result<(), StorageError> {
        let Some(level) = self.layers.last_mut() else { return Ok(()) };
        match level.next(self.order)? {
            Some((key, stored)) => self.open_row(key, stored),
            None => {
                self.layers.pop();
                Ok(())
            }
        }
    }

    /// Descends into a row of long keys, which holds either a list or a reference to a nested
    /// layer.
    fn open_row(&mut self, key: &'t [u8], stored: &'t [u8]) -> Result<(), StorageError> {
        let layer = match Node::parse(strip_checksum(self.table, key, stored)?)? {
            Node::List(list) => {
                self.open = Some(OpenList { list, left: 0..list.len() });
                return Ok(());
            }
            Node::Layer(layer) => layer,
        };

        // Only a bound that falls within this row restricts the nested layer. Any other bound is
        // before or after all of the layer's keys.
        let outer = &self.layers.last().unwrap_or(&self.top).ends;
        let descend = |place: &Option<Place>, bound| match (place, key_of(bound)) {
            (Some(place), Some(bound)) if place.key == key => place.below(layer, bound).map(Some),
            _ => Ok(None),
        };
        let ends =
            Ends { from: descend(&outer.from, &self.from)?, to: descend(&outer.to, &self.to)? };

        let layer_start = layer.number.to_be_bytes();
        let layer_end = (layer.number + 1).to_be_bytes();
        let from = match &ends.from {
            Some(place) => Bound::Included(&place.key[..]),
            None => Bound::Included(&layer_start[..]),
        };
        let to = match &ends.to {
            Some(place) => Bound::Included(&place.key[..]),
            None => Bound::Excluded(&layer_end[..]),
        };
        let is_whole_layer = ends.from.is_none() && ends.to.is_none();
        let missing = is_whole_layer.then_some(layer.rows);

        let Tree { known, is_random, .. } = self.top.tree;
        let tree = Tree::new(self.layers_db, self.txn, None, self.map, known, is_random);
        let mut level = Level::new(tree, from, to, self.order, missing)?;
        level.ends = ends;
        self.layers.push(level);
        Ok(())
    }

    /// Returns the next entry of the open list of long keys that is within the bounds.
    fn next_in_list(&mut self) -> Result<Option<Entry<'t>>, StorageError> {
        let Some(OpenList { list, left }) = &mut self.open else { return Ok(None) };
        while let Some(at) = self.order.take_next(left) {
            let (key, value) = list.entry(at)?;
            let above = match &self.from {
                Bound::Included(from) => key >= &from[..],
                Bound::Excluded(from) => key > &from[..],
                Bound::Unbounded => true,
            };
            let below = match &self.to {
                Bound::Included(to) => key <= &to[..],
                Bound::Excluded(to) => key < &to[..],
                Bound::Unbounded => true,
            };
            if above && below {
                return Ok(Some((key, value)));
            }
        }
        Ok(None)
    }
}

impl<'t> Level<'t> {
    fn new(
        tree: Tree<'t>,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        order: Order,
        missing: Option<u64>,
    ) -> Result<Self, StorageError> {
        let (start, end) = if order == Order::Ascending { (from, to) } else { (to, from) };
        let rows = if matches!(to, Bound::Included([]) | Bound::Excluded([])) {
            Rows::Nothing
        } else {
            tree.check_start(start, order)?;
            match order {
                Order::Ascending => Rows::Up(tree.db.range(tree.txn, &(start, Bound::Unbounded))?),
                Order::Descending => {
                    Rows::Down(tree.db.rev_range(tree.txn, &(Bound::Unbounded, start))?)
                }
            }
        };
        let end = end.map(<[u8]>::to_vec);
        Ok(Self { tree, rows, end, unchecked: None, before: None, missing, ends: Ends::default() })
    }

    /// Returns the next physical row.
    #[inline]
    fn next(&mut self, order: Order) -> Result<Option<Entry<'t>>, StorageError> {
        let row = match &mut self.rows {
            Rows::Up(rows) => rows.next().transpose()?,
            Rows::Down(rows) => rows.next().transpose()?,
            Rows::Nothing => None,
        };
        if let Some((key, stored)) = row {
            self.tree.check_page(key)?;
            let is_beyond = match (&self.end, order) {
                (Bound::Unbounded, _) => false,
                (Bound::Included(end), Order::Ascending) => key > &end[..],
                (Bound::Excluded(end), Order::Ascending) => key >= &end[..],
                (Bound::Included(end), Order::Descending) => key < &end[..],
                (Bound::Excluded(end), Order::Descending) => key <= &end[..],
            };
            if !is_beyond {
                self.check_place(key, order)?;
                return Ok(row);
            }
            // Verify the first row beyond the bound, so that a damaged key cannot silently end the
            // scan early.
            self.tree.check_key(key, stored)?;
            self.rows = Rows::Nothing;
        }
        if self.missing.is_none_or(|missing| missing == 0) {
            Ok(None)
        } else {
            Err(self.tree.corruption("has fewer rows than its count"))
        }
    }

    /// Checks that `key` follows the previous key in scan order, and that the scan has not exceeded
    /// the expected number of rows.
    #[inline]
    fn check_place(&mut self, key: &'t [u8], order: Order) -> Result<(), StorageError> {
        let is_in_order = self.before.is_none_or(|before| order.is_before(before, key));
        if !is_in_order {
            return Err(self.tree.corruption("is out of order"));
        }
        self.before = Some(key);
        if let Some(missing) = &mut self.missing {
            match missing.checked_sub(1) {
                Some(rest) => *missing = rest,
                None => return Err(self.tree.corruption("has more rows than its count")),
            }
        }
        Ok(())
    }
}

/// Returns `true` if all of `bytes` lie within the range of `addresses`.
#[inline]
fn covers(addresses: &Range<usize>, bytes: &[u8]) -> bool {
    let Range { start, end } = bytes.as_ptr_range();
    addresses.contains(&start.addr()) && end.addr() <= addresses.end
}

/// Converts a scan bound to one that LMDB accepts. A long key is cut to the prefix under which its
/// row is stored. The bound then becomes inclusive, because other keys share that row.
fn physical(bound: Bound<&[u8]>) -> Bound<&[u8]> {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) if key.len() > PLAIN_KEY_MAX => {
            Bound::Included(&key[..ROW_KEY_MAX])
        }
        bound => bound,
    }
}

/// Returns the bound for filtering within rows of long keys. A short key never splits such a row,
/// so it becomes `Unbounded`.
fn long_bound(bound: Bound<&[u8]>) -> Bound<Vec<u8>> {
    match bound {
        Bound::Included(key) if key.len() > PLAIN_KEY_MAX => Bound::Included(key.to_vec()),
        Bound::Excluded(key) if key.len() > PLAIN_KEY_MAX => Bound::Excluded(key.to_vec()),
        _ => Bound::Unbounded,
    }
}

fn key_of(bound: &Bound<Vec<u8>>) -> Option<&[u8]> {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) => Some(key),
        Bound::Unbounded => None,
    }
}
