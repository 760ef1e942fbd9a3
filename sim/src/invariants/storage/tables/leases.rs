//! No live key refers to a lease that doesn't exist, because revoking a lease deletes its keys
//! atomically.

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let tables = &image.tables;
    let mut live = tables.keys.iter().filter(|key| !key.tombstone && key.lease.0 != 0);
    let orphan = live.find(|key| tables.leases.get(key.lease).is_none())?;
    let name = &image.name;
    let key = &orphan.key;
    let lease = orphan.lease;
    Some(Violation::new(
        "leases-exist",
        format!("{name}: {key:?} has lease {lease}, which does not exist"),
    ))
}

#[cfg(test)]
mod tests {
    use mainstay_storage::Table;

    use crate::invariants::storage::tests::failed_checks_on_disk;

    #[test]
    fn a_lease_that_leaves_its_keys_behind_is_detected() {
        let gone = failed_checks_on_disk(|txn| txn.delete(Table::Leases, &7_i64.to_be_bytes()));
        assert_eq!(gone, ["leases-exist"]);
    }
}
