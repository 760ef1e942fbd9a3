//! No entry is missing between the store's position and the beginning of the log. A gap would mean
//! that the log was trimmed before the store had made the entries durable.

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let begin = image.log.mark.as_ref().map(|mark| mark.position).unwrap_or_default();
    let applied = image.applied;
    (begin.index > applied.index).then(|| {
        let text =
            format!("{}: the store is at {applied}, but the log begins after {begin}", image.name);
        Violation::new("log-reaches-store", text)
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mainstay_store::wal::Mark;
    use mainstay_types::LogPosition;

    use crate::invariants::storage::tests::fires;

    #[test]
    fn a_log_that_was_trimmed_too_far_is_seen() {
        let trimmed = |beyond: usize| {
            fires(move |image| {
                let log = &mut image.log;
                let at = log.entries.iter().position(|e| e.index == image.applied.index);
                let at = at.expect("the log has the store's entry") + beyond;
                let last = log.entries[at].clone();
                log.entries.drain(..=at);
                let position = LogPosition::new(last.index, last.term);
                log.mark = Some(Mark { position, conf: Bytes::new(), installed: false });
            })
        };
        assert!(trimmed(0).is_empty());
        assert_eq!(trimmed(1), ["log-reaches-store"]);
    }
}
