//! Finds the key prefixes with the most writes, from a sample of the history.
//!
//! A prefix ends with `/` or `:`. A prefix with few writes is added to its parent. So one busy
//! namespace shows as `/registry/pods/busy/`, and a thousand quiet ones show as `/registry/pods/`.
//! Each write counts for exactly one row.
//!
//! A sample has a size limit, so looking at an overloaded cluster adds little to its load. The
//! rates are then estimates: the sample is scaled up to all revisions of its period. A large range
//! deletion is a one-off, so it is not scaled.

use std::collections::BTreeMap;

use super::units;

/// A sample is full once it has this many writes, or `BYTES_MAX` bytes.
const WRITES_MAX: f64 = 5000.0;
const BYTES_MAX: f64 = 16e6;

/// A prefix has at most this many path components, and `PREFIX_BYTES_MAX` bytes.
const DEPTH_MAX: usize = 4;
const PREFIX_BYTES_MAX: usize = 120;

/// A nested prefix needs this fraction of all writes or bytes to get its own row in the report.
const SHARE_MIN: f64 = 0.02;

#[derive(Clone, Copy, Debug, Default)]
struct Load {
    writes: f64,
    bytes: f64,
}

impl Load {
    fn add(&mut self, other: Self, factor: f64) {
        self.writes += other.writes * factor;
        self.bytes += other.bytes * factor;
    }
}

#[derive(Debug, Default)]
struct PrefixLoad {
    /// Ordinary writes.
    usual: Load,
    /// Large range deletions.
    large: Load,
}

/// A sample of the writes in one period.
#[derive(Debug, Default)]
pub struct Prefixes {
    loads: BTreeMap<Vec<u8>, PrefixLoad>,
    /// The load of all ordinary writes, without large range deletions.
    total: Load,
    /// The ratio of unsampled to sampled revisions, by which the rates are extrapolated.
    left_out: f64,
}

/// A busy prefix.
#[derive(Clone, Debug, PartialEq)]
pub struct Busy {
    /// The prefix as printable text.
    pub prefix: String,
    /// Puts and deletes per second.
    pub writes: f64,
    /// Bytes of keys and values per second.
    pub bytes: f64,
    /// Whether the rates are extrapolated, because a sample did not cover all writes.
    is_estimate: bool,
}

impl Busy {
    /// Formats the rates as `[writes, bytes]`. An estimate begins with `~`.
    pub fn rates(&self) -> [String; 2] {
        let mark = if self.is_estimate { "~" } else { "" };
        [units::number(self.writes), units::bytes(self.bytes)].map(|rate| format!("{mark}{rate}"))
    }
}

impl Prefixes {
    /// A revision with more writes than this (the default `--max-txn-ops`) is taken to be a range
    /// deletion.
    pub const USUAL_WRITES_MAX: usize = 128;

    /// Adds a put or a delete. `together` is the number of writes in its revision.
    pub fn add(&mut self, key: &[u8], value_bytes: usize, together: usize) {
        let load = Load { writes: 1.0, bytes: (key.len() + value_bytes) as f64 };
        let mut prefix = prefix_of(key);
        // One revision can delete millions of keys, so bound the map: once it is full, count a new
        // prefix under its nearest known ancestor. Top-level prefixes get twice the limit.
        while self.loads.len() as f64 >= WRITES_MAX
            && !prefix.is_empty()
            && !self.loads.contains_key(prefix)
        {
            let above = parent(prefix);
            if above.is_empty() && (self.loads.len() as f64) < 2.0 * WRITES_MAX {
                break;
            }
            prefix = above;
        }

        let PrefixLoad { usual, large } = self.loads.entry(prefix.to_vec()).or_default();
        if together > Self::USUAL_WRITES_MAX {
            large.add(load, 1.0);
        } else {
            usual.add(load, 1.0);
            self.total.add(load, 1.0);
        }
    }

    /// Tells whether the sample is large enough.
    pub fn is_full(&self) -> bool {
        self.total.writes >= WRITES_MAX || self.total.bytes >= BYTES_MAX
    }

    /// Notes that the sample covers only `covered` of the period's `all` revisions.
    pub fn extrapolate(&mut self, covered: i64, all: i64) {
        self.left_out = (all - covered).max(0) as f64 / covered.max(1) as f64;
    }

    /// Combines samples that span `seconds` into rates per prefix, busiest first.
    pub fn busiest<'p>(samples: impl IntoIterator<Item = &'p Self>, seconds: f64) -> Vec<Busy> {
        if seconds <= 0.0 {
            return Vec::new();
        }
        let mut loads = BTreeMap::<&[u8], Load>::new();
        let mut total = Load::default();
        let mut is_estimate = false;
        for sample in samples {
            is_estimate |= sample.left_out > 0.0;
            for (prefix, PrefixLoad { usual, large }) in &sample.loads {
                for sum in [&mut total, loads.entry(prefix).or_default()] {
                    sum.add(*usual, (1.0 + sample.left_out) / seconds);
                    sum.add(*large, 1.0 / seconds);
                }
            }
        }

        let mut rows = Vec::new();
        let mut previous: Option<&[u8]> = None;
        // Reverse key order visits children before their parent, so a quiet prefix can be merged
        // into its parent before that is reported.
        while let Some((prefix, load)) = loads.pop_last() {
            let share = (load.writes / total.writes).max(load.bytes / total.bytes);
            let needed = if parent(prefix).is_empty() { SHARE_MIN / 10.0 } else { SHARE_MIN };
            if share < needed && !prefix.is_empty() {
                loads.entry(parent(prefix)).or_default().add(load, 1.0);
                continue;
            }
            let is_rest = previous.is_some_and(|below| below.starts_with(prefix));
            previous = Some(prefix);
            let prefix = match mainstay_types::text::printable(&String::from_utf8_lossy(prefix)) {
                text if text.is_empty() => "(other keys)".to_owned(),
                text if is_rest => format!("{text} (rest)"),
                text => text,
            };
            rows.push(Busy { prefix, writes: load.writes, bytes: load.bytes, is_estimate });
        }
        rows.sort_by(|a, b| b.writes.total_cmp(&a.writes).then_with(|| a.prefix.cmp(&b.prefix)));
        rows
    }
}

/// Returns the lengths of a key's prefixes. A separator at the very beginning does not end one.
fn ends(key: &[u8]) -> impl Iterator<Item = usize> {
    (2..=key.len()).filter(|end| matches!(key[end - 1], b'/' | b':'))
}

/// Returns the longest prefix of a key. For a key without separators, this is the text before its
/// first digit.
fn prefix_of(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
    let end = ends(key).take(DEPTH_MAX).last().or_else(|| key.iter().position(u8::is_ascii_digit));
    &key[..end.unwrap_or(key.len())]
}

fn parent(prefix: &[u8]) -> &[u8] {
    &prefix[..ends(prefix).filter(|end| *end < prefix.len()).last().unwrap_or(0)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(sample: &Prefixes) -> Vec<String> {
        let rows = Prefixes::busiest([sample], 2.0);
        rows.iter().map(|row| format!("{} {}", row.prefix, row.writes)).collect()
    }

    #[test]
    fn busy_prefixes_stand_alone_and_quiet_ones_join_their_parent() {
        let mut sample = Prefixes::default();
        for i in 1..=100 {
            sample.add(format!("/r/pods/quiet{i}/p").as_bytes(), 1, 1);
            sample.add(format!("/r/pods/wild/p{i}").as_bytes(), 1, 1);
            sample.add(format!("\x1bkey{i}").as_bytes(), 1, 1);
        }
        sample.add(b"/r/maps/large/m", 100_000, 1);
        assert_eq!(
            rows(&sample),
            ["/r/pods/ (rest) 50", "/r/pods/wild/ 50", "\\u{1b}key 50", "/r/maps/large/ 0.5"]
        );
        sample.extrapolate(100, 1000);
        assert_eq!(rows(&sample)[1], "/r/pods/wild/ 500");
    }

    #[test]
    fn a_huge_revision_takes_bounded_memory_and_counts_once() {
        let mut sample = Prefixes::default();
        (0..30_000).for_each(|i| sample.add(format!("/jobs/{i}/state").as_bytes(), 0, 30_000));
        sample.extrapolate(1, 200);
        assert!(sample.loads.len() <= 5001);
        assert_eq!(rows(&sample), ["/jobs/ 15000"]);
    }
}
