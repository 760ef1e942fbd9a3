//! The lease of each live key exists, because a lease and its keys end in the same revision (etcd's
//! API).

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let tables = &image.tables;
    let mut live = tables.keys.iter().filter(|key| !key.tombstone && key.lease.0 != 0);
    let orphan = live.find(|key| tables.leases.get(key.lease).is_none())?;
    let (name, key, lease) = (&image.name, &orphan.key, orphan.lease);
    Some(Violation::new(
        "leases-exist",
        format!("{name}: {key:?} has lease {lease}, which does not exist"),
    ))
}

#[cfg(test)]
mod tests {
    use mainstay_store::storage::Table;

    use crate::invariants::storage::tests::fires_on;

    #[test]
    fn a_lease_that_leaves_its_keys_behind_is_seen() {
        let gone = fires_on(|txn| txn.delete(Table::Leases, &7_i64.to_be_bytes()));
        assert_eq!(gone, ["leases-exist"]);
    }
}
