//! A finished physical compaction at revision r has removed all tombstones below r, and all rows
//! that were superseded at or before r. Otherwise, their space would never be reclaimed
//! (`mvcc::physical_compaction`).

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let tables = &image.tables;
    let finished_compaction = tables.facts.finished_compaction?;
    let mut earlier_rows: Vec<_> = Vec::new();
    for row in tables.rows.iter().take_while(|row| row.id.main <= finished_compaction) {
        let still_exists = |id| earlier_rows.binary_search(&id).is_ok();
        let left = if row.tombstone && row.id.main < finished_compaction {
            Some(row.id)
        } else {
            row.prev.filter(|prev| prev.main < finished_compaction && still_exists(*prev))
        };
        if let Some(left) = left {
            let text =
                format!("{}: row {left} outlives compaction {finished_compaction}", image.name);
            return Some(Violation::new("compacted-is-gone", text));
        }
        earlier_rows.push(row.id);
    }
    None
}

#[cfg(test)]
mod tests {
    use crate::invariants::storage::tests::failed_checks;

    #[test]
    fn a_row_that_outlives_its_compaction_is_detected() {
        // Mark the pending compaction as finished, although it hasn't removed any rows.
        let begun = failed_checks(|image| {
            let facts = &mut image.tables.facts;
            assert!(facts.finished_compaction.is_none(), "the compaction waits");
            facts.finished_compaction = facts.pending.pop();
        });
        assert_eq!(begun, ["compacted-is-gone"]);
    }
}
