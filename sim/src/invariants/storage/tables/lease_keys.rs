//! `Table::LeaseKeys` has a row for each live key with a lease, and no other rows. Revoking a lease
//! relies on this table to find the keys to delete (`lease::keys`).

use bytes::Bytes;
use mainstay_types::LeaseId;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let tables = &image.tables;
    let live = tables.keys.iter().filter(|key| !key.tombstone && key.lease.0 != 0);
    let mut expected: Vec<_> = live.map(|key| (key.lease, key.key.clone())).collect();
    // Sort by the encoded row, to match the table's order.
    expected.sort_unstable_by_key(|(lease, key)| mainstay_store::lease::keys::row(*lease, key));
    if expected == tables.lease_keys {
        return None;
    }
    let differs = |a: &[(LeaseId, Bytes)], b: &[(LeaseId, Bytes)]| -> Vec<(LeaseId, Bytes)> {
        a.iter().filter(|row| !b.contains(row)).take(3).cloned().collect()
    };
    let lost = differs(&expected, &tables.lease_keys);
    let name = &image.name;
    let more = differs(&tables.lease_keys, &expected);
    let text =
        format!("{name}: rows are missing for {lost:?}, and exist without a key for {more:?}");
    Some(Violation::new("lease-keys", text))
}

#[cfg(test)]
mod tests {
    use mainstay_storage::Table;
    use mainstay_store::lease::keys;
    use mainstay_types::LeaseId;

    use crate::invariants::storage::tests::failed_checks_on_disk;

    #[test]
    fn a_missing_or_extra_lease_key_row_is_detected() {
        let lost = failed_checks_on_disk(|txn| {
            txn.delete(Table::LeaseKeys, &keys::row(LeaseId(7), b"k05"))
        });
        assert_eq!(lost, ["lease-keys"]);
        let more = failed_checks_on_disk(|txn| {
            txn.put(Table::LeaseKeys, &keys::row(LeaseId(7), b"x"), b"")
        });
        assert_eq!(more, ["lease-keys"]);
    }
}
