//! The members are those of Raft's configuration, with the same learners. One entry changes both
//! tables, because a membership change takes effect as a whole (Ongaro's thesis, §4.1).

use std::collections::BTreeSet;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let (conf, members) = (&image.conf, &image.tables.membership);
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
    use mainstay_store::storage::Table;
    use mainstay_types::NodeId;

    use crate::invariants::storage::tests::{fires, fires_on};

    #[test]
    fn a_member_that_raft_does_not_know_is_seen() {
        let known = fires(|image| {
            image.conf.learners.insert(NodeId(77));
        });
        assert_eq!(known, ["members-are-configured"]);
        let lost = fires_on(|txn| txn.delete(Table::Members, b"63"));
        assert_eq!(lost, ["members-are-configured"]);
    }
}
