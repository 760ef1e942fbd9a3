//! Histograms, mostly of durations. Those of prometheus-client take a lock for each observation,
//! which all serving threads would share in each request.
//!
//! A histogram counts in whole numbers, such as nanoseconds. Only a reader converts them to the
//! unit of the metric.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The maximum number of buckets in a histogram, without the last one, which has no upper bound.
const BUCKETS_MAX: usize = 24;

const NANOS_A_SECOND: u64 = 1_000_000_000;

/// The upper bounds of a histogram's buckets.
#[derive(Clone, Copy, Debug)]
pub struct Buckets {
    bounds: [u64; BUCKETS_MAX],
    count: usize,
    /// The divisor from recorded values to the metric's unit, such as 10^9 from nanoseconds to
    /// seconds.
    unit: u64,
}

impl Buckets {
    /// Makes `count` buckets. The upper bound of the first one is `first`, and each further bound
    /// is twice as large.
    pub const fn doubling(first: Duration, count: usize) -> Self {
        let first = first.as_secs() * NANOS_A_SECOND + first.subsec_nanos() as u64;
        Self::from_first(first, count, NANOS_A_SECOND)
    }

    /// Makes `count` buckets for whole numbers. Their upper bounds are 1, 2, 4, and so on.
    pub const fn numbers(count: usize) -> Self {
        Self::from_first(1, count, 1)
    }

    const fn from_first(first: u64, count: usize, unit: u64) -> Self {
        let mut bounds = [0; BUCKETS_MAX];
        let mut i = 0;
        let mut bound = first;
        while i < count {
            bounds[i] = bound;
            bound *= 2;
            i += 1;
        }
        Self { bounds, count, unit }
    }

    /// Makes one bucket for each of these upper bounds in milliseconds.
    pub const fn millis<const N: usize>(millis: [u64; N]) -> Self {
        let mut bounds = [0; BUCKETS_MAX];
        let mut i = 0;
        while i < N {
            bounds[i] = millis[i] * 1_000_000;
            i += 1;
        }
        Self { bounds, count: N, unit: NANOS_A_SECOND }
    }

    /// Shows the durations in milliseconds instead of seconds.
    #[must_use]
    pub const fn shown_in_millis(self) -> Self {
        Self { unit: 1_000_000, ..self }
    }

    fn bounds(&self) -> &[u64] {
        &self.bounds[..self.count]
    }
}

/// A distribution.
#[derive(Debug)]
pub struct Histogram {
    buckets: Buckets,
    /// The number of values in each bucket. The last bucket has no upper bound.
    counts: [AtomicU64; BUCKETS_MAX + 1],
    sum: AtomicU64,
}

/// The values of a histogram at one moment, in the unit of the metric.
#[derive(Debug, PartialEq)]
pub struct HistogramSnapshot {
    /// For each bucket, its upper bound and the number of values up to this bound.
    pub below: Vec<(f64, u64)>,
    pub count: u64,
    pub sum: f64,
}

impl Histogram {
    pub fn new(buckets: Buckets) -> Self {
        Self { buckets, counts: Default::default(), sum: AtomicU64::new(0) }
    }

    /// Adds a duration.
    pub fn observe(&self, d: Duration) {
        self.observe_each(d, 1);
    }

    /// Adds `n` equal durations.
    pub fn observe_each(&self, d: Duration, n: u64) {
        self.add(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX), n);
    }

    /// Adds a number to a histogram of [`Buckets::numbers`].
    pub fn observe_number(&self, number: u64) {
        self.add(number, 1);
    }

    fn add(&self, value: u64, n: u64) {
        let bucket = self.buckets.bounds().partition_point(|bound| *bound < value);
        self.counts[bucket].fetch_add(n, Ordering::Relaxed);
        self.sum.fetch_add(value.wrapping_mul(n), Ordering::Relaxed);
    }

    pub fn is_empty(&self) -> bool {
        self.counts.iter().all(|count| count.load(Ordering::Relaxed) == 0)
    }

    /// Returns the current values.
    pub fn read(&self) -> HistogramSnapshot {
        let unit = self.buckets.unit;
        let mut count = 0;
        let mut below = Vec::with_capacity(self.buckets.count);
        for (bound, inside) in self.buckets.bounds().iter().zip(&self.counts) {
            count += inside.load(Ordering::Relaxed);
            below.push((in_units(*bound, unit), count));
        }
        count += self.counts[self.buckets.count].load(Ordering::Relaxed);
        HistogramSnapshot { below, count, sum: in_units(self.sum.load(Ordering::Relaxed), unit) }
    }
}

/// Converts a duration to seconds.
pub fn seconds(d: Duration) -> f64 {
    in_units(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX), NANOS_A_SECOND)
}

/// Divides `value` by `unit`, a power of ten. It goes through a decimal string to get the float
/// closest to the exact quotient. `Duration::as_secs_f64` would turn 1.6384 s into
/// 1.6383999999999999.
fn in_units(value: u64, unit: u64) -> f64 {
    let digits = usize::try_from(unit.ilog10()).expect("a few digits");
    let text = format!("{}.{:0digits$}", value / unit, value % unit);
    text.parse().expect("these are digits and a point")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_histogram_counts_each_duration_in_every_bucket_that_holds_it() {
        let histogram = Histogram::new(Buckets::millis([5, 10]));
        assert!(histogram.is_empty());
        for millis in [1, 5, 6, 10] {
            histogram.observe(Duration::from_millis(millis));
        }
        histogram.observe_each(Duration::from_millis(11), 2);
        assert!(!histogram.is_empty());
        let snapshot =
            HistogramSnapshot { below: vec![(0.005, 2), (0.01, 4)], count: 6, sum: 0.044 };
        assert_eq!(histogram.read(), snapshot);
    }

    #[test]
    fn a_histogram_can_show_milliseconds_and_plain_numbers() {
        let histogram =
            Histogram::new(Buckets::doubling(Duration::from_millis(1), 2).shown_in_millis());
        histogram.observe(Duration::from_micros(1500));
        assert_eq!(
            histogram.read(),
            HistogramSnapshot { below: vec![(1.0, 0), (2.0, 1)], count: 1, sum: 1.5 }
        );
        let histogram = Histogram::new(Buckets::numbers(3));
        histogram.observe_number(3);
        histogram.observe_number(9_000_000_000);
        let below = vec![(1.0, 0), (2.0, 0), (4.0, 1)];
        assert_eq!(histogram.read(), HistogramSnapshot { below, count: 2, sum: 9_000_000_003.0 });
    }

    #[test]
    fn seconds_are_not_rounded_twice() {
        assert_eq!(seconds(Duration::from_micros(1_638_400)).to_string(), "1.6384");
        assert_eq!(seconds(Duration::from_secs(3)).to_string(), "3");
    }
}
