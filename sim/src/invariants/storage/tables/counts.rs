//! The number of live keys between two fences is the stored count. The store computes `count` from
//! these numbers without looking at the keys, so they must be exact (`mvcc::counts`).

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

/// Checks a disk.
pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let (name, tables) = (&image.name, &image.tables);
    let mut live = tables.keys.iter().filter(|key| !key.tombstone).peekable();
    let mut stretches = tables.counts.iter().peekable();
    while let Some((begin, counted)) = stretches.next() {
        let end = stretches.peek().map(|(fence, _)| fence);
        let mut found = 0;
        while live.next_if(|key| end.is_none_or(|end| key.key < *end)).is_some() {
            found += 1;
        }
        if found != *counted {
            let text = format!("{name}: from {begin:?} to {end:?} live {found}, counted {counted}");
            return Some(Violation::new("counts-are-true", text));
        }
    }
    let key = live.next()?;
    Some(Violation::new("counts-are-true", format!("{name}: nobody counts {:?}", key.key)))
}

#[cfg(test)]
mod tests {
    use mainstay_store::storage::Table;

    use crate::invariants::storage::tests::{fires, fires_on};

    #[test]
    fn a_count_that_is_wrong_or_missing_is_seen() {
        assert_eq!(fires(|image| image.tables.counts[0].1 += 1), ["counts-are-true"]);
        let missing = fires_on(|txn| txn.delete(Table::Counts, &[0]));
        assert_eq!(missing, ["counts-are-true"]);
    }
}
