//! No compaction is in the future: the compact revision and the physically compacted revision are
//! not above the current one. The compact revision is also the newest one whose physical compaction
//! is done or pending (`mvcc::compaction`). etcd refuses to compact beyond the current revision.

use mainstay_types::Revision;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let facts = &image.tables.facts;
    let revision = facts.revision.unwrap_or(Revision(1));
    let newest = facts.pending.iter().max().copied().max(facts.finished_compaction);
    let held = facts.compact.is_none_or(|compact| compact <= revision) && newest == facts.compact;
    (!held).then(|| Violation::new("compact-in-history", format!("{}: {facts:?}", image.name)))
}

#[cfg(test)]
mod tests {
    use mainstay_types::Revision;

    use crate::invariants::storage::tests::fires;

    #[test]
    fn a_compaction_of_the_future_or_of_nobody_is_seen() {
        let future = fires(|image| {
            let facts = &mut image.tables.facts;
            facts.pending.push(Revision(1_000));
            facts.compact = Some(Revision(1_000));
        });
        assert_eq!(future, ["compact-in-history"]);
        let nobody = fires(|image| image.tables.facts.pending.push(Revision(21)));
        assert_eq!(nobody, ["compact-in-history"]);
    }
}
