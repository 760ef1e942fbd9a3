//! Everything in the store can be read, and all checksums are right. Each table has as many rows as
//! LMDB counts. So the store notices data that the disk has lost (`storage::checksum`,
//! `mvcc::codec`).

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let first = image.tables.unread.first()?;
    let (name, count) = (&image.name, image.tables.unread.len());
    Some(Violation::new(
        "stored-forms",
        format!("{name}: {count} items cannot be read, the first one: {first}"),
    ))
}

#[cfg(test)]
mod tests {
    use mainstay_store::storage::Table;

    use crate::invariants::storage::tests::{fires_on, flipped};

    #[test]
    fn a_row_that_does_not_fit_its_checksum_or_has_no_form_is_seen() {
        assert_eq!(flipped("store", b"value-11"), ["stored-forms"]);
        let formless = fires_on(|txn| txn.put(Table::LeaseKeys, b"short", b""));
        assert_eq!(formless, ["stored-forms"]);
    }
}
