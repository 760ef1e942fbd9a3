//! The term in the hard state is at least the term of the last entry, because a member adopts the
//! leader's term before it accepts entries, and persists both together (Raft, §5.1).

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let term = image.log.hard_state.term;
    let last = image.log.last();
    (term < last.term).then(|| {
        let text =
            format!("{}: the log ends at {last}, but the term on disk is {term}", image.name);
        Violation::new("term-of-log", text)
    })
}

#[cfg(test)]
mod tests {
    use mainstay_types::Term;

    use crate::invariants::storage::tests::failed_checks;

    #[test]
    fn a_term_that_was_forgotten_is_detected() {
        let forgets = failed_checks(|image| {
            let last = image.log.last().term;
            image.log.hard_state.term = Term(last.0 - 1);
        });
        assert_eq!(forgets, ["term-of-log"]);
    }
}
