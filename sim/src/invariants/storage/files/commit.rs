//! The commit index on disk is within the log on disk, because a member stores entries before it
//! commits them (Raft, §5.3). The start itself checks only the log's end (`WalError::TooShort`).

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let (commit, last) = (image.log.hard_state.commit, image.log.last());
    (commit > last.index).then(|| {
        let text =
            format!("{}: the commit index {commit} is beyond the log's end, {last}", image.name);
        Violation::new("commit-in-log", text)
    })
}

#[cfg(test)]
mod tests {
    use mainstay_types::Index;

    use crate::invariants::storage::tests::fires;

    #[test]
    fn a_commit_index_beyond_the_log_is_seen() {
        let end = |beyond: u64| {
            fires(move |image| {
                let last = image.log.last().index;
                image.log.hard_state.commit = Index(last.0 + beyond);
            })
        };
        assert!(end(0).is_empty());
        assert_eq!(end(1), ["commit-in-log"]);
    }
}
