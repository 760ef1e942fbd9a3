//! The term on disk is not lower than the term of the last entry. A member that accepts an entry is
//! in that entry's term, and stores both together (Raft, §5.1).

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let (term, last) = (image.log.hard_state.term, image.log.last());
    (term < last.term).then(|| {
        let text =
            format!("{}: the log ends at {last}, but the term on disk is {term}", image.name);
        Violation::new("term-of-log", text)
    })
}

#[cfg(test)]
mod tests {
    use mainstay_types::Term;

    use crate::invariants::storage::tests::fires;

    #[test]
    fn a_term_that_was_forgotten_is_seen() {
        let forgets = fires(|image| {
            let last = image.log.last().term;
            image.log.hard_state.term = Term(last.0 - 1);
        });
        assert_eq!(forgets, ["term-of-log"]);
    }
}
