//! Each count bucket stores the exact number of live keys in its range. The store answers `count`
//! queries from these numbers without reading the keys (`mvcc::counts`).

use crate::invariants::Violation;
use crate::invariants::storage::image::DiskImage;

pub(crate) fn check(image: &DiskImage) -> Option<Violation> {
    let name = &image.name;
    let tables = &image.tables;
    let mut live = tables.keys.iter().filter(|key| !key.tombstone).peekable();
    let mut buckets = tables.counts.iter().peekable();
    while let Some((begin, counted)) = buckets.next() {
        let end = buckets.peek().map(|(fence, _)| fence);
        let mut found = 0;
        while live.next_if(|key| end.is_none_or(|end| key.key < *end)).is_some() {
            found += 1;
        }
        if found != *counted {
            let text = format!("{name}: {begin:?}..{end:?} has {found} live keys, not {counted}");
            return Some(Violation::new("counts-are-true", text));
        }
    }
    let key = live.next()?;
    Some(Violation::new("counts-are-true", format!("{name}: no bucket counts {:?}", key.key)))
}

#[cfg(test)]
mod tests {
    use mainstay_storage::Table;

    use crate::invariants::storage::tests::{failed_checks, failed_checks_on_disk};

    #[test]
    fn a_count_that_is_wrong_or_missing_is_detected() {
        assert_eq!(failed_checks(|image| image.tables.counts[0].1 += 1), ["counts-are-true"]);
        let missing = failed_checks_on_disk(|txn| txn.delete(Table::Counts, &[0]));
        assert_eq!(missing, ["counts-are-true"]);
    }
}
