//! Compares a walk over the keys with the counts.
//!
//! If LMDB loses a key because of a damaged page, the table itself does not show it. But
//! `counts` knows how many keys exist between two fences. When a walk has passed a whole bucket,
//! it must have found as many existing keys as are counted. This holds for any revision that the
//! walk reads, because the newest states are counted. Otherwise, it is [`Corruption`], and the
//! result of the walk is not used.
//!
//! Invariants
//! - A [`CountCheck`] belongs to the same moment as the view of the walk (see `store.rs`), and to
//!   the same bounds.
//! - A bucket is checked only when the walk has passed all of it. So the buckets at the ends of a
//!   range are not checked, and neither is the bucket in which a limit ends the walk.
//!
//! Left out: Ranges within one bucket (about fifty keys) and single keys are not checked. Reads of
//! a write transaction are not checked either. For those, `storage` verifies the rows next to a
//! search.

use bytes::Bytes;

use super::read_view::{Corruption, Direction};

/// The expected key counts of consecutive buckets, in the order in which a walk visits them.
#[derive(Debug, Default)]
pub(super) struct CountCheck {
    /// The keys that separate the buckets, in walk order. Bucket `i` lies between `bounds[i]` and
    /// `bounds[i + 1]`. The final bound is omitted if its bucket extends to the end of the key
    /// space.
    pub bounds: Vec<Bytes>,
    /// The number of existing keys in each bucket.
    pub lives: Vec<u32>,
    /// Whether the walk starts inside the first bucket, because it descends from the end of the key
    /// space. `bounds[0]` is then only a placeholder.
    pub begun: bool,
}

/// Counts the live keys that a walk finds in each bucket, and compares them with the stored counts
/// to detect lost keys.
pub(super) struct Audit<'l> {
    count_check: Option<&'l CountCheck>,
    direction: Direction,
    /// The index of the next bound that the walk will pass. The current bucket is before it.
    at: usize,
    found: u32,
}

impl<'l> Audit<'l> {
    pub(super) fn new(count_check: Option<&'l CountCheck>, direction: Direction) -> Self {
        let count_check = count_check.filter(|count_check| !count_check.lives.is_empty());
        let is_past_first_bound = count_check.is_some_and(|it| it.begun);
        Self { count_check, direction, at: usize::from(is_past_first_bound), found: 0 }
    }

    /// Records the next key of the walk. `lives` is false for a tombstone. If the key is in a new
    /// bucket, this first verifies the counts of the buckets before it.
    #[inline]
    pub(super) fn see(&mut self, key: &[u8], lives: bool) -> Result<(), Corruption> {
        let Some(count_check) = self.count_check else { return Ok(()) };
        let direction = self.direction;
        let has_crossed = |bound: &[u8]| match direction {
            Direction::Up => key >= bound,
            Direction::Down => key < bound,
        };
        while let Some(bound) = count_check.bounds.get(self.at)
            && has_crossed(&bound[..])
        {
            self.pass(count_check)?;
        }
        self.found += u32::from(lives);
        Ok(())
    }

    /// Verifies the remaining buckets when the walk has reached the end of its range.
    pub(super) fn end(&mut self) -> Result<(), Corruption> {
        let Some(count_check) = self.count_check else { return Ok(()) };
        while self.at <= count_check.lives.len() {
            self.pass(count_check)?;
        }
        Ok(())
    }

    /// Crosses the next bucket boundary, and verifies the key count of the bucket that ends there.
    fn pass(&mut self, count_check: &CountCheck) -> Result<(), Corruption> {
        if let Some(bucket) = self.at.checked_sub(1)
            && let Some(counted) = count_check.lives.get(bucket)
            && *counted != self.found
        {
            let found = i64::from(self.found);
            let counted = u64::from(*counted);
            return Err(Corruption::Live { found, counted });
        }
        self.at += 1;
        self.found = 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use super::super::counts::Counts;
    use super::*;

    /// Walks the keys 00 to 99 without those in `lost`.
    fn walk(
        direction: Direction,
        from: u32,
        to: u32,
        lost: &[u32],
        stop_at: Option<u32>,
    ) -> Result<(), Corruption> {
        let name = |n: u32| format!("{n:02}").into_bytes();
        let fences = (0..10).map(|n| (if n == 0 { vec![] } else { name(n * 10) }, 10));
        let counts =
            Counts::load(fences.map(|(fence, live)| (fence.into(), live)), Default::default());
        let first = name(from);
        let last = name(to);
        let lower = if from == 0 { Bound::Unbounded } else { Bound::Included(&first[..]) };
        let upper = if to > 99 { Bound::Unbounded } else { Bound::Excluded(&last[..]) };
        let count_check = counts.count_check(lower, upper, direction, usize::MAX);
        let mut audit = Audit::new(Some(&count_check), direction);
        let mut keys: Vec<u32> = (from..to.min(100)).filter(|n| !lost.contains(n)).collect();
        if direction == Direction::Down {
            keys.reverse();
        }
        for key in keys {
            audit.see(&name(key), true)?;
            if stop_at == Some(key) {
                return Ok(());
            }
        }
        audit.end()
    }

    #[test]
    fn a_walk_that_misses_a_key_between_two_fences_is_damage() {
        let missed = Err(Corruption::Live { found: 9, counted: 10 });
        for direction in [Direction::Up, Direction::Down] {
            for (from, to) in [(0, 100), (10, 90), (15, 85), (0, 95), (35, 100), (9, 21)] {
                assert_eq!(
                    walk(direction, from, to, &[], None),
                    Ok(()),
                    "{direction:?} {from} {to}"
                );
            }
            for lost in 0..100 {
                assert_eq!(walk(direction, 0, 100, &[lost], None), missed, "{direction:?} {lost}");
            }
            assert_eq!(walk(direction, 15, 85, &[20], None), missed);
            assert_eq!(walk(direction, 15, 85, &[79], None), missed);
            // Nothing can be checked in a bucket that the range only partly covers.
            assert_eq!(walk(direction, 15, 85, &[19, 80], None), Ok(()));
            assert_eq!(walk(direction, 12, 18, &[13], None), Ok(()));
            let whole: Vec<u32> = (30..40).collect();
            let none = Err(Corruption::Live { found: 0, counted: 10 });
            assert_eq!(walk(direction, 0, 100, &whole, None), none);
            assert_eq!(walk(direction, 30, 40, &whole, None), none);
        }
        assert_eq!(
            walk(Direction::Up, 0, 100, &[55], Some(59)),
            Ok(()),
            "it stopped before the fence"
        );
        assert_eq!(walk(Direction::Up, 0, 100, &[55], Some(60)), missed);
        assert_eq!(walk(Direction::Down, 0, 100, &[55], Some(50)), Ok(()), "as above");
        assert_eq!(walk(Direction::Down, 0, 100, &[55], Some(49)), missed);
    }
}
