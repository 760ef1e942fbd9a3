//! Versions follow etcd's data model. The write that creates a key has version 1 and its own
//! revision as the create revision. Each later write increments the version and keeps the create
//! revision. A tombstone has no version, create revision or lease.

use std::collections::BTreeMap;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let mut newest = BTreeMap::new();
    for row in &image.tables.rows {
        let before = newest.insert(&row.key, row);
        let held = match before {
            _ if row.tombstone => row.version == 0 && row.create.0 == 0 && row.lease.0 == 0,
            Some(before) if !before.tombstone => {
                row.version == before.version + 1 && row.create == before.create
            }
            Some(_) => row.version == 1 && row.create == row.id.main,
            // Earlier rows may have been compacted.
            None => (row.version == 1) == (row.create == row.id.main) && row.version > 0,
        };
        if !held {
            let name = &image.name;
            let id = row.id;
            let create = row.create;
            let version = row.version;
            let text =
                format!("{name}: row {id} has version {version} and create revision {create}");
            return Some(Violation::new("row-versions", text));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use crate::invariants::storage::tests::failed_checks;

    #[test]
    fn a_version_that_was_skipped_is_detected() {
        let skipped = failed_checks(|image| {
            let row = image.tables.rows.last_mut().expect("there are rows");
            row.version += 1;
            let key = image.tables.keys.iter_mut().find(|key| key.key == row.key);
            key.expect("it has an entry").version += 1;
        });
        assert_eq!(skipped, ["row-versions"]);
    }
}
