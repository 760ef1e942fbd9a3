//! The WAL's entries have consecutive indexes, and their terms never decrease (Raft, §5.3).

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let log = &image.log;
    let mut before = log.mark.as_ref().map(|mark| mark.position).unwrap_or_default();
    for entry in &log.entries {
        if entry.index != before.index.next() || entry.term < before.term {
            let name = &image.name;
            let index = entry.index;
            let term = entry.term;
            let text = format!("{name}: {index}@{term} follows {before} in the log");
            return Some(Violation::new("log-contiguous", text));
        }
        before.index = entry.index;
        before.term = entry.term;
    }
    None
}

#[cfg(test)]
mod tests {
    use mainstay_types::Term;

    use crate::invariants::storage::tests::failed_checks;

    #[test]
    fn a_gap_and_a_falling_term_are_detected() {
        let gap = failed_checks(|image| drop(image.log.entries.remove(2)));
        assert_eq!(gap, ["log-contiguous"]);
        let falls = failed_checks(|image| image.log.entries[2].term = Term(1));
        assert_eq!(falls, ["log-contiguous"]);
    }
}
