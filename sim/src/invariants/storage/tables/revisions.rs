//! Every revision after the compact revision, up to the current one, has rows with sub-revisions 0,
//! 1, 2, …, and no row is newer than the current revision. This holds because an entry makes all
//! its changes in one revision, and creates none if it changes nothing.

use mainstay_types::Revision;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let tables = &image.tables;
    let current = tables.facts.revision.unwrap_or(Revision(1));
    // An empty store is at revision 1, which has no rows.
    let floor = tables.facts.compact.unwrap_or(Revision(1)).max(Revision(1));
    // `compact.rs` reports this case.
    if floor > current {
        return None;
    }
    let broken = |text| Some(Violation::new("revisions-contiguous", text));
    let mut main = floor;
    let mut next_sub = 0;
    for row in tables.rows.iter().filter(|row| row.id.main > floor) {
        let follows = if row.id.main == main {
            row.id.sub == next_sub
        } else {
            row.id.main == main.next() && row.id.sub == 0
        };
        if !follows {
            return broken(format!("{}: row {} comes after {main}", image.name, row.id));
        }
        main = row.id.main;
        next_sub = row.id.sub + 1;
    }
    if main == current {
        return None;
    }
    broken(format!(
        "{}: the last row has revision {main}, but the current revision is {current}",
        image.name
    ))
}

#[cfg(test)]
mod tests {
    use mainstay_types::Revision;

    use crate::invariants::storage::tests::failed_checks;

    #[test]
    fn a_revision_without_rows_is_detected() {
        let lost = failed_checks(|image| image.tables.facts.revision = Some(Revision(1_000)));
        assert_eq!(lost, ["revisions-contiguous"]);
        let beyond = failed_checks(|image| {
            let revision = image.tables.facts.revision.expect("there were writes");
            image.tables.facts.revision = revision.prev();
        });
        assert_eq!(beyond, ["revisions-contiguous"]);
        let sub = failed_checks(|image| {
            // Update the key's index entry too, so that only this check fails.
            let row = image.tables.rows.last_mut().expect("there are rows");
            row.id.sub = 1;
            let key = image.tables.keys.iter_mut().find(|key| key.key == row.key);
            key.expect("it has an entry").id = row.id;
        });
        assert_eq!(sub, ["revisions-contiguous"]);
    }
}
