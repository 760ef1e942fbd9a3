//! The WAL and the store belong to the same cluster, and the data directory is the one that the
//! member has published. A member that ran on a different directory could have forgotten a vote
//! (`datadir::boot`).
//!
//! The store learns the cluster id from its first entry, and a member's directory id when that
//! member publishes it. Until then, there is nothing to compare.

use mainstay_types::NodeId;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let name = &image.name;
    let owner = image.log.metadata;
    let membership = &image.tables.membership;
    let cluster = membership.cluster_id().0;
    let broken = |text| Some(Violation::new("log-and-store-of-one", text));
    if cluster != 0 && cluster != owner.cluster {
        let log = owner.cluster;
        return broken(format!(
            "{name}: the log belongs to cluster {log:x}, and the store to {cluster:x}"
        ));
    }
    let own = NodeId(owner.member);
    let published = membership.store_of(own).filter(|_| membership.member(own).is_some());
    let other = published.filter(|id| *id != image.store_id)?;
    let here = image.store_id;
    broken(format!(
        "{name}: the directory's id is {here:x}, but the member has published {other:x}"
    ))
}

#[cfg(test)]
mod tests {
    use mainstay_types::NodeId;

    use crate::invariants::storage::tests::failed_checks;

    #[test]
    fn a_log_or_a_directory_of_another_member_is_detected() {
        let log = failed_checks(|image| image.log.metadata.cluster += 1);
        assert_eq!(log, ["log-and-store-of-one"]);
        let directory = failed_checks(|image| {
            let own = NodeId(image.log.metadata.member);
            let elsewhere = image.store_id + 1;
            let membership = &mut image.tables.membership;
            membership.tie_store(own, elsewhere, &mut Vec::new()).expect("it is not tied yet");
        });
        assert_eq!(directory, ["log-and-store-of-one"]);
    }
}
