//! Each key that has rows has one entry in the index, which agrees with its newest row. No other
//! key has an entry (`mvcc`'s `Keys`).

use std::collections::BTreeMap;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let tables = &image.tables;
    let broken = |text| Some(Violation::new("index-names-newest", text));
    let mut newest: BTreeMap<_, _> = tables.rows.iter().map(|row| (&row.key, row)).collect();
    for key in &tables.keys {
        let Some(row) = newest.remove(&key.key) else {
            return broken(format!("{}: the index has {key:?}, but there is no row", image.name));
        };
        let said = (key.id, key.tombstone, key.create, key.version, key.lease, key.depth);
        let is = (row.id, row.tombstone, row.create, row.version, row.lease, row.depth);
        if said != is {
            return broken(format!(
                "{}: the index has {key:?}, but the row has {row:?}",
                image.name
            ));
        }
    }
    let (key, row) = newest.pop_first()?;
    broken(format!("{}: {key:?} has row {}, but no entry in the index", image.name, row.id))
}

#[cfg(test)]
mod tests {
    use mainstay_store::storage::Table;

    use crate::invariants::storage::tests::{fires, fires_on};

    #[test]
    fn an_entry_that_lies_or_is_missing_is_seen() {
        let lies = fires(|image| {
            let key = image.tables.keys.iter_mut().find(|key| key.version > 1);
            key.expect("some key was written twice").version -= 1;
        });
        assert_eq!(lies, ["index-names-newest"]);
        // This removes the entry on the disk itself. The key is still counted, so a second check
        // fails.
        let missing = fires_on(|txn| txn.delete(Table::Keys, b"k01"));
        assert_eq!(missing, ["index-names-newest", "counts-are-true"]);
    }
}
