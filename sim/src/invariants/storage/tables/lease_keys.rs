//! There is a row for each live key with a lease, and for no other key. A revoke finds its keys
//! only by these rows (`lease::keys`).

use bytes::Bytes;
use mainstay_types::LeaseId;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let tables = &image.tables;
    let live = tables.keys.iter().filter(|key| !key.tombstone && key.lease.0 != 0);
    let mut hanging: Vec<_> = live.map(|key| (key.lease, key.key.clone())).collect();
    // The rows are sorted by their bytes.
    hanging.sort_unstable_by_key(|(lease, key)| mainstay_store::lease::keys::row(*lease, key));
    if hanging == tables.lease_keys {
        return None;
    }
    let differs = |a: &[(LeaseId, Bytes)], b: &[(LeaseId, Bytes)]| -> Vec<(LeaseId, Bytes)> {
        a.iter().filter(|row| !b.contains(row)).take(3).cloned().collect()
    };
    let lost = differs(&hanging, &tables.lease_keys);
    let (name, more) = (&image.name, differs(&tables.lease_keys, &hanging));
    let text =
        format!("{name}: rows are missing for {lost:?}, and exist without a key for {more:?}");
    Some(Violation::new("lease-keys", text))
}

#[cfg(test)]
mod tests {
    use mainstay_store::lease::keys;
    use mainstay_store::storage::Table;
    use mainstay_types::LeaseId;

    use crate::invariants::storage::tests::fires_on;

    #[test]
    fn a_key_that_its_lease_has_lost_is_seen() {
        let lost = fires_on(|txn| txn.delete(Table::LeaseKeys, &keys::row(LeaseId(7), b"k05")));
        assert_eq!(lost, ["lease-keys"]);
        let more = fires_on(|txn| txn.put(Table::LeaseKeys, &keys::row(LeaseId(7), b"x"), b""));
        assert_eq!(more, ["lease-keys"]);
    }
}
