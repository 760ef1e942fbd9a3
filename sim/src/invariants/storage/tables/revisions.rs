//! Each revision above the compact one, up to the current one, has rows that are numbered from 0
//! without a gap. There are none above the current revision. An entry makes all its changes in one
//! revision, and an entry without changes makes no revision (`mvcc`).

use mainstay_types::Revision;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let tables = &image.tables;
    let current = tables.facts.revision.unwrap_or(Revision(1));
    // The first write makes revision 2.
    let solid = tables.facts.compact.unwrap_or(Revision(1)).max(Revision(1));
    // Another check reports a compaction in the future.
    if solid > current {
        return None;
    }
    let broken = |text| Some(Violation::new("revisions-contiguous", text));
    let (mut main, mut next_sub) = (solid, 0);
    for row in tables.rows.iter().filter(|row| row.id.main > solid) {
        let follows = if row.id.main == main {
            row.id.sub == next_sub
        } else {
            row.id.main == main.next() && row.id.sub == 0
        };
        if !follows {
            return broken(format!("{}: row {} comes after {main}", image.name, row.id));
        }
        (main, next_sub) = (row.id.main, row.id.sub + 1);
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

    use crate::invariants::storage::tests::fires;

    #[test]
    fn a_revision_without_rows_is_seen() {
        let lost = fires(|image| image.tables.facts.revision = Some(Revision(1_000)));
        assert_eq!(lost, ["revisions-contiguous"]);
        let beyond = fires(|image| {
            let revision = image.tables.facts.revision.expect("there were writes");
            image.tables.facts.revision = revision.prev();
        });
        assert_eq!(beyond, ["revisions-contiguous"]);
        let sub = fires(|image| {
            // Only the key's entry in the index names the position of the last row.
            let row = image.tables.rows.last_mut().expect("there are rows");
            row.id.sub = 1;
            let key = image.tables.keys.iter_mut().find(|key| key.key == row.key);
            key.expect("it has an entry").id = row.id;
        });
        assert_eq!(sub, ["revisions-contiguous"]);
    }
}
