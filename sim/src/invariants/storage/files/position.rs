//! The store's applied position matches an entry in the WAL, or precedes the WAL's first entry. If
//! the store is ahead, the WAL has lost its tail, which may include acknowledged entries and votes.
//!
//! The one exception is a crash while installing a snapshot, after the store was replaced but
//! before the WAL was updated. In that case the store is at exactly the snapshot's position.

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let log = &image.log;
    let applied = image.applied;
    if image.loaded == Some(applied) {
        return None;
    }
    let begin = log.mark.as_ref().map(|mark| mark.position).unwrap_or_default();
    // A store that is behind the start of the WAL passes here; `gap.rs` reports it.
    let known = log.entries.iter().find(|entry| entry.index == applied.index);
    let agrees = match known {
        Some(entry) => entry.term == applied.term,
        None => applied.index < begin.index || applied == begin,
    };
    (!agrees).then(|| {
        let name = &image.name;
        let last = log.last();
        let text = format!("{name}: the store is at {applied}, but the log has {begin} to {last}");
        Violation::new("store-in-log", text)
    })
}

#[cfg(test)]
mod tests {
    use mainstay_types::{Index, LogPosition, Term};

    use crate::invariants::storage::tests::failed_checks;

    #[test]
    fn a_log_without_the_stores_entry_is_detected() {
        let ahead = failed_checks(|image| {
            let end = image.log.entries.iter().position(|e| e.index == image.applied.index);
            image.log.entries.truncate(end.expect("the log has the entry"));
            image.log.hard_state.commit = Index(0);
        });
        assert_eq!(ahead, ["store-in-log"]);
        let other = failed_checks(|image| image.applied.term = Term(1));
        assert_eq!(other, ["store-in-log"]);
    }

    #[test]
    fn a_half_installed_snapshot_may_be_ahead_of_the_log() {
        let installed = |ahead: u64| {
            failed_checks(move |image| {
                let at = LogPosition::new(Index(10_000), Term(2));
                image.loaded = Some(at);
                image.applied = LogPosition::new(Index(at.index.0 + ahead), at.term);
            })
        };
        assert!(installed(0).is_empty());
        assert_eq!(installed(1), ["store-in-log"]);
    }
}
