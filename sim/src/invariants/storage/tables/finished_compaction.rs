//! After a physical compaction, its unreachable rows are gone. These are the rows below it that a
//! newer row up to it replaces, and the tombstones below it. Otherwise, their space would never
//! become free (`mvcc::physical_compaction`).

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let tables = &image.tables;
    let finished_compaction = tables.facts.finished_compaction?;
    let mut stands: Vec<_> = Vec::new();
    for row in tables.rows.iter().take_while(|row| row.id.main <= finished_compaction) {
        let goes = |id| stands.binary_search(&id).is_ok();
        let left = if row.tombstone && row.id.main < finished_compaction {
            Some(row.id)
        } else {
            row.prev.filter(|prev| prev.main < finished_compaction && goes(*prev))
        };
        if let Some(left) = left {
            let text =
                format!("{}: row {left} outlives compaction {finished_compaction}", image.name);
            return Some(Violation::new("compacted-is-gone", text));
        }
        stands.push(row.id);
    }
    None
}

#[cfg(test)]
mod tests {
    use crate::invariants::storage::tests::fires;

    #[test]
    fn a_row_that_outlives_its_compaction_is_seen() {
        // The physical compaction has not begun. All its rows still exist, and the store says so.
        let begun = fires(|image| {
            let facts = &mut image.tables.facts;
            assert!(facts.finished_compaction.is_none(), "the compaction waits");
            facts.finished_compaction = facts.pending.pop();
        });
        assert_eq!(begun, ["compacted-is-gone"]);
    }
}
