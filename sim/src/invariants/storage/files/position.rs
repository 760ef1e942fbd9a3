//! The store's position is an entry of the log, or the place directly before the log's first entry.
//! If the store is ahead, the log has lost its end, and promises with it (`datadir::boot`).
//!
//! Only one crash may leave the store ahead: the one between the two halves of a snapshot's
//! installation. Then the store is still exactly at the snapshot's position.

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let (log, applied) = (&image.log, image.applied);
    if image.loaded == Some(applied) {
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
        let (name, last) = (&image.name, log.last());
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
        let ahead = fires(|image| {
            let end = image.log.entries.iter().position(|e| e.index == image.applied.index);
            image.log.entries.truncate(end.expect("the log has the entry"));
            image.log.hard_state.commit = Index(0);
        });
        assert_eq!(ahead, ["store-in-log"]);
        let other = fires(|image| image.applied.term = Term(1));
        assert_eq!(other, ["store-in-log"]);
    }

    #[test]
    fn a_snapshot_that_the_log_has_not_heard_of_is_no_loss() {
        let installed = |ahead: u64| {
            fires(move |image| {
                let at = LogPosition::new(Index(10_000), Term(2));
                image.loaded = Some(at);
                image.applied = LogPosition::new(Index(at.index.0 + ahead), at.term);
            })
        };
        assert!(installed(0).is_empty());
        assert_eq!(installed(1), ["store-in-log"]);
    }
}
