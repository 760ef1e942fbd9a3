//! The store's position is an entry of the log, or the place directly before the log's first entry. If the store
//! is ahead, the log has lost its end, and promises with it (`server::bootstrap`).
//!
//! Only one crash may leave the store ahead: the one between the two halves of a snapshot's installation. Then the
//! store is still exactly at the snapshot's position.
//! still stands exactly where the snapshot left it.

use crate::invariants::Violation;
use crate::invariants::storage::picture::Picture;

/// Checks a disk.
pub fn check(picture: &Picture) -> Option<Violation> {
    let (log, applied) = (&picture.log, picture.applied);
    if picture.loaded == Some(applied) {
        return None;
    }
    let begin = log.mark.as_ref().map(|mark| mark.position).unwrap_or_default();
    // The log knows nothing below its beginning. Another check looks for missing entries there.
    let known = log.entries.iter().find(|entry| entry.index == applied.index);
    let agrees = match known {
        Some(entry) => entry.term == applied.term,
        None => applied.index < begin.index || applied == begin,
    };
    (!agrees).then(|| {
        let (name, last) = (&picture.name, log.last());
        let text = format!("{name}: the store is at {applied}, but the log has {begin} to {last}");
        Violation::new("store-in-log", text)
    })
}

#[cfg(test)]
mod tests {
    use mainstay_types::{Index, LogPosition, Term};

    use crate::invariants::storage::tests::fires;

    #[test]
    fn a_log_without_the_stores_entry_is_seen() {
        let ahead = fires(|picture| {
            let end = picture.log.entries.iter().position(|e| e.index == picture.applied.index);
            picture.log.entries.truncate(end.expect("the log has the entry"));
            picture.log.hard_state.commit = Index(0);
        });
        assert_eq!(ahead, ["store-in-log"]);
        let other = fires(|picture| picture.applied.term = Term(1));
        assert_eq!(other, ["store-in-log"]);
    }

    #[test]
    fn a_snapshot_that_the_log_has_not_heard_of_is_no_loss() {
        let installed = |ahead: u64| {
            fires(move |picture| {
                let at = LogPosition::new(Index(10_000), Term(2));
                picture.loaded = Some(at);
                picture.applied = LogPosition::new(Index(at.index.0 + ahead), at.term);
            })
        };
        assert!(installed(0).is_empty());
        assert_eq!(installed(1), ["store-in-log"]);
    }
}
