//! The member list has the same voters and learners as the Raft configuration, and contains no
//! removed member. A membership change updates both in a single entry (Ongaro's thesis, §4.1).

use std::collections::BTreeSet;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let conf = &image.conf;
    let members = &image.tables.membership;
    let voters: BTreeSet<_> = members.voters().collect();
    let learners: BTreeSet<_> = members.learners().collect();
    let removed = members.removed().find(|id| members.member(*id).is_some());
    let held = voters == conf.voters && learners == conf.learners && removed.is_none();
    (!held).then(|| {
        let text = format!("{}: {members:?}, and Raft has {conf:?}", image.name);
        Violation::new("members-are-configured", text)
    })
}

#[cfg(test)]
mod tests {
    use mainstay_storage::Table;
    use mainstay_types::NodeId;

    use crate::invariants::storage::tests::{failed_checks, failed_checks_on_disk};

    #[test]
    fn a_member_that_raft_does_not_know_is_detected() {
        let known = failed_checks(|image| {
            image.conf.learners.insert(NodeId(77));
        });
        assert_eq!(known, ["members-are-configured"]);
        let lost = failed_checks_on_disk(|txn| txn.delete(Table::Members, b"63"));
        assert_eq!(lost, ["members-are-configured"]);
    }
}
