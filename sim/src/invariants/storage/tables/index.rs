//! The key index (`Table::Keys`) has exactly one entry for each key that has rows, and that entry
//! matches the key's newest row.

use std::collections::BTreeMap;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let tables = &image.tables;
    let broken = |text| Some(Violation::new("index-names-newest", text));
    let mut newest: BTreeMap<_, _> = tables.rows.iter().map(|row| (&row.key, row)).collect();
    for key in &tables.keys {
        let Some(row) = newest.remove(&key.key) else {
            return broken(format!("{}: the index has {key:?}, but there is no row", image.name));
        };
        let in_index = (key.id, key.tombstone, key.create, key.version, key.lease, key.depth);
        let in_row = (row.id, row.tombstone, row.create, row.version, row.lease, row.depth);
        if in_index != in_row {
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
    use mainstay_storage::Table;

    use crate::invariants::storage::tests::{failed_checks, failed_checks_on_disk};

    #[test]
    fn an_entry_that_is_wrong_or_missing_is_detected() {
        let wrong = failed_checks(|image| {
            let key = image.tables.keys.iter_mut().find(|key| key.version > 1);
            key.expect("some key was written twice").version -= 1;
        });
        assert_eq!(wrong, ["index-names-newest"]);
        // The key is still included in its bucket's count, so a second check fails too.
        let missing = failed_checks_on_disk(|txn| txn.delete(Table::Keys, b"k01"));
        assert_eq!(missing, ["index-names-newest", "counts-are-true"]);
    }
}
