//! The commit index in the WAL is not beyond the WAL's last entry, because a member persists
//! entries before it records them as committed (Raft, §5.3). Startup itself checks only the end of
//! the log (`WalError::TooShort`).

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let commit = image.log.hard_state.commit;
    let last = image.log.last();
    (commit > last.index).then(|| {
        let text =
            format!("{}: the commit index {commit} is beyond the log's end, {last}", image.name);
        Violation::new("commit-in-log", text)
    })
}

#[cfg(test)]
mod tests {
    use mainstay_types::Index;

    use crate::invariants::storage::tests::failed_checks;

    #[test]
    fn a_commit_index_beyond_the_log_is_detected() {
        let end = |beyond: u64| {
            failed_checks(move |image| {
                let last = image.log.last().index;
                image.log.hard_state.commit = Index(last.0 + beyond);
            })
        };
        assert!(end(0).is_empty());
        assert_eq!(end(1), ["commit-in-log"]);
    }
}
