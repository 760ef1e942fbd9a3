//! The compact revision is at most the current revision, since compacting a future revision is an
//! error. It also equals the newest revision whose physical compaction is pending or finished
//! (`mvcc::compaction`).

use mainstay_types::Revision;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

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

    use crate::invariants::storage::tests::failed_checks;

    #[test]
    fn a_future_or_unrequested_compaction_is_detected() {
        let future = failed_checks(|image| {
            let facts = &mut image.tables.facts;
            facts.pending.push(Revision(1_000));
            facts.compact = Some(Revision(1_000));
        });
        assert_eq!(future, ["compact-in-history"]);
        let unrequested = failed_checks(|image| image.tables.facts.pending.push(Revision(21)));
        assert_eq!(unrequested, ["compact-in-history"]);
    }
}
