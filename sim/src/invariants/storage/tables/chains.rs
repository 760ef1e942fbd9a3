//! Each row links to the previous row of the same key, and a link may dangle only if that row was
//! compacted. Reads at older revisions follow these links (`Chain` in `mvcc::codec`).

use std::collections::BTreeMap;

use mainstay_types::Revision;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let compact = image.tables.facts.compact.unwrap_or(Revision(0));
    let mut newest = BTreeMap::new();
    for row in &image.tables.rows {
        let before = newest.insert(&row.key, row);
        let linked = match (before, row.prev) {
            (Some(before), Some(prev)) => prev == before.id && row.depth == before.depth + 1,
            (None, Some(prev)) => prev.main < compact && row.depth > 0,
            (None, None) => row.depth == 0,
            (Some(_), None) => false,
        };
        if !linked {
            let name = &image.name;
            let id = row.id;
            let before = before.map(|before| before.id);
            let prev = row.prev;
            let depth = row.depth;
            let text = format!(
                "{name}: row {id} at depth {depth} names {prev:?}, but the previous row is \
                 {before:?}"
            );
            return Some(Violation::new("row-chains", text));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use crate::invariants::storage::tests::failed_checks;

    #[test]
    fn a_chain_with_a_wrong_link_is_detected() {
        let cut = failed_checks(|image| {
            let row = image.tables.rows.iter_mut().rfind(|row| row.prev.is_some());
            row.expect("some key was written twice").prev = None;
        });
        assert_eq!(cut, ["row-chains"]);
        let elsewhere = failed_checks(|image| {
            let other = image.tables.rows[0].id;
            let row = image.tables.rows.last_mut().expect("there are rows");
            assert!(row.prev.is_some_and(|prev| prev != other), "it follows another row");
            row.prev = Some(other);
        });
        assert_eq!(elsewhere, ["row-chains"]);
    }
}
