//! No compaction is in the future: the compact revision and the scrubbed revision are not above the current one.
//! The compact revision is also the newest one that was scrubbed or is still to be scrubbed (`mvcc::physical_compaction`). etcd
//! refuses to compact beyond the current revision.

use mainstay_types::Revision;

use crate::invariants::Violation;
use crate::invariants::storage::picture::Picture;

/// Checks a disk.
pub fn check(picture: &Picture) -> Option<Violation> {
    let facts = &picture.tables.facts;
    let revision = facts.revision.unwrap_or(Revision(1));
    let newest = facts.pending.iter().max().copied().max(facts.finished_compaction);
    let held = facts.compact.is_none_or(|compact| compact <= revision) && newest == facts.compact;
    (!held).then(|| Violation::new("compact-in-history", format!("{}: {facts:?}", picture.name)))
}

#[cfg(test)]
mod tests {
    use mainstay_types::Revision;

    use crate::invariants::storage::tests::fires;

    #[test]
    fn a_compaction_of_the_future_or_of_nobody_is_seen() {
        let future = fires(|picture| {
            let facts = &mut picture.tables.facts;
            facts.pending.push(Revision(1_000));
            facts.compact = Some(Revision(1_000));
        });
        assert_eq!(future, ["compact-in-history"]);
        let nobody = fires(|picture| picture.tables.facts.pending.push(Revision(21)));
        assert_eq!(nobody, ["compact-in-history"]);
    }
}
