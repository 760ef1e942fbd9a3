//! Every row of the store can be read and decoded, all checksums match, and each table has as many
//! rows as LMDB says. These are the store's own means of detecting lost or corrupted data.

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let first = image.tables.read_errors.first()?;
    let name = &image.name;
    let count = image.tables.read_errors.len();
    Some(Violation::new(
        "stored-forms",
        format!("{name}: {count} items cannot be read, the first one: {first}"),
    ))
}

#[cfg(test)]
mod tests {
    use mainstay_storage::Table;

    use crate::invariants::storage::tests::{failed_checks_on_disk, flipped};

    #[test]
    fn a_row_with_a_bad_checksum_or_encoding_is_detected() {
        assert_eq!(flipped("store", b"value-11"), ["stored-forms"]);
        let formless = failed_checks_on_disk(|txn| txn.put(Table::LeaseKeys, b"short", b""));
        assert_eq!(formless, ["stored-forms"]);
    }
}
