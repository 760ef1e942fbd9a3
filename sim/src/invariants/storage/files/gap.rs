//! The WAL starts no later than right after the store's applied index. A gap would mean that
//! entries were trimmed from the WAL before the store had made them durable.

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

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
    use mainstay_types::LogPosition;
    use mainstay_wal::Mark;

    use crate::invariants::storage::tests::failed_checks;

    #[test]
    fn a_log_that_was_trimmed_too_far_is_detected() {
        let trimmed = |beyond: usize| {
            failed_checks(move |image| {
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
