//! Log matching and state machine safety (Raft, figure 3), checked across the members' WALs:
//! entries with the same index and term are identical, and an index that two members consider
//! committed has the same term on both.

use std::collections::BTreeMap;

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(images: &[&DiskImage]) -> Option<Violation> {
    let mut known = BTreeMap::new();
    let mut committed = BTreeMap::new();
    for image in images {
        let owner = image.log.metadata;
        let commit = image.log.hard_state.commit;
        for entry in &image.log.entries {
            let place = (owner.cluster, entry.index);
            let named = (place, entry.term);
            let (first, by) = *known.entry(named).or_insert((entry, &image.name));
            let differ = (first.kind, &first.data) != (entry.kind, &entry.data);
            let (term, told) = if entry.index <= commit {
                *committed.entry(place).or_insert((entry.term, &image.name))
            } else {
                (entry.term, by)
            };
            if differ || term != entry.term {
                let name = &image.name;
                let by = if differ { by } else { told };
                let text = format!("{}@{} differs on {name} and {by}", entry.index, entry.term);
                return Some(Violation::new("logs-match", text));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mainstay_types::Term;

    use super::*;
    use crate::invariants::storage::tests::image;

    #[test]
    fn logs_that_differ_are_detected() {
        let one = image();
        let other = |change: fn(&mut DiskImage)| {
            let mut other = one.clone();
            change(&mut other);
            check(&[&one, &other]).map(|violation| violation.checker)
        };
        let broken = Some("logs-match".to_owned());
        assert_eq!(other(|_| ()), None);
        assert_eq!(other(|two| two.log.entries[3].data = Bytes::from("other")), broken);
        let term = |two: &mut DiskImage| two.log.entries[3].term = Term(9);
        assert_eq!(other(term), broken);
        // An uncommitted entry may still be replaced.
        let loses =
            |two: &mut DiskImage| two.log.entries.last_mut().expect("it has").term = Term(9);
        assert_eq!(other(loses), None);
    }
}
