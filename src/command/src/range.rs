//! The key ranges of requests.
//!
//! etcd's requests describe a range with two byte strings. The second one has three meanings: an
//! empty string means a single key, a zero byte means everything from the key on, and any other
//! string is the end, which is not included. This file converts both strings to a type, so that
//! other code does not have to know these rules.
//!
//! Invariants
//! - Keys are ordered as byte strings. The end of a range is not part of it.
//! - A range is empty if its end is at or before its start. This is not an error.

use std::ops::Bound;

use bytes::Bytes;

/// A single key, or the keys from `start` up to an end.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeyRange {
    One(Bytes),
    /// All keys from `start` up to but not including the end.
    Span {
        /// The first possible key of the range.
        start: Bytes,
        end: RangeEnd,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RangeEnd {
    /// This key and all later ones are not part of the range.
    Before(Bytes),
    /// There is no end.
    Open,
}

impl KeyRange {
    /// Converts etcd's two byte strings to a range.
    pub fn from_wire(key: Bytes, range_end: Bytes) -> Self {
        match range_end.as_ref() {
            [] => Self::One(key),
            [0] => Self::Span { start: key, end: RangeEnd::Open },
            _ => Self::Span { start: key, end: RangeEnd::Before(range_end) },
        }
    }

    /// Converts the range to etcd's two byte strings.
    pub fn to_wire(&self) -> (Bytes, Bytes) {
        match self {
            Self::One(key) => (key.clone(), Bytes::new()),
            Self::Span { start, end: RangeEnd::Before(end) } => (start.clone(), end.clone()),
            Self::Span { start, end: RangeEnd::Open } => (start.clone(), Bytes::from_static(&[0])),
        }
    }

    pub fn all() -> Self {
        Self::Span { start: Bytes::new(), end: RangeEnd::Open }
    }

    /// Returns the first possible key of the range.
    #[inline]
    pub fn start(&self) -> &Bytes {
        match self {
            Self::One(key) => key,
            Self::Span { start, .. } => start,
        }
    }

    /// Returns the range as bounds for ordered maps and scans.
    ///
    /// NB: The bounds of an empty range may be in the wrong order, and `BTreeMap::range` then
    /// panics. So check [`is_empty`](Self::is_empty) first.
    #[inline]
    pub fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        match self {
            Self::One(key) => (Bound::Included(key), Bound::Included(key)),
            Self::Span { start, end: RangeEnd::Before(end) } => {
                (Bound::Included(start), Bound::Excluded(end))
            }
            Self::Span { start, end: RangeEnd::Open } => (Bound::Included(start), Bound::Unbounded),
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Span { start, end: RangeEnd::Before(end) } if end <= start)
    }

    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => one.as_ref() == key,
            Self::Span { start, end } => start.as_ref() <= key && end.is_after(key),
        }
    }

    /// Tells whether the two ranges may have a key in common.
    #[inline]
    pub fn meets(&self, other: &Self) -> bool {
        self.contains(other.start()) || other.contains(self.start())
    }

    /// Tells whether this range contains every key of `other`. Every range covers an empty one.
    pub fn covers(&self, other: &Self) -> bool {
        if other.is_empty() {
            return true;
        }
        match (self, other) {
            (_, Self::One(key)) => self.contains(key),
            // A single key `k` covers only one span: `[k, k+"\0")`, which contains nothing but `k`.
            (Self::One(key), Self::Span { start, end: RangeEnd::Before(end) }) => {
                key == start && end.strip_prefix(key.as_ref()) == Some(&[0][..])
            }
            (Self::One(_), Self::Span { end: RangeEnd::Open, .. }) => false,
            (Self::Span { start, end }, Self::Span { start: other_start, end: other_end }) => {
                start <= other_start
                    && match (end, other_end) {
                        (RangeEnd::Open, _) => true,
                        (RangeEnd::Before(_), RangeEnd::Open) => false,
                        (RangeEnd::Before(end), RangeEnd::Before(other)) => other <= end,
                    }
            }
        }
    }
}

impl RangeEnd {
    /// Tells whether `key` comes before this end.
    #[inline]
    pub fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < end.as_ref(),
            Self::Open => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange::from_wire(
            Bytes::from_static(start.as_bytes()),
            Bytes::from_static(end.as_bytes()),
        )
    }

    #[test]
    fn the_pair_of_a_range_survives_both_ways() {
        for (key, end) in [("a", ""), ("a", "\0"), ("\0", "\0"), ("a", "b"), ("b", "a"), ("", "")] {
            let range = span(key, end);
            let (key_back, end_back) = range.to_wire();
            assert_eq!((key_back.as_ref(), end_back.as_ref()), (key.as_bytes(), end.as_bytes()));
        }
    }

    #[test]
    fn a_range_has_its_start_and_not_its_end() {
        let range = span("b", "d");
        assert!(!range.contains(b"a"));
        assert!(range.contains(b"b"));
        assert!(range.contains(b"czzz"));
        assert!(!range.contains(b"d"));
        assert!(span("b", "\0").contains(b"\xff\xff"));
        assert!(!span("b", "\0").contains(b"a"));
        assert!(span("b", "").contains(b"b"));
        assert!(!span("b", "").contains(b"b\0"));
        assert!(KeyRange::all().contains(b""));
    }

    #[test]
    fn a_range_that_ends_before_its_start_has_no_keys() {
        for range in [span("b", "a"), span("b", "b")] {
            assert!(range.is_empty());
            for key in [&b"a"[..], b"b", b"ba"] {
                assert!(!range.contains(key));
            }
        }
        assert!(!span("b", "").is_empty());
        assert!(!span("b", "b\0").is_empty());
    }

    #[test]
    fn covering_is_containing_every_key() {
        assert!(span("a", "z").covers(&span("b", "c")));
        assert!(span("a", "z").covers(&span("a", "z")));
        assert!(!span("a", "z").covers(&span("a", "\0")));
        assert!(span("a", "\0").covers(&span("a", "z")));
        assert!(!span("b", "z").covers(&span("a", "z")));
        assert!(span("b", "z").covers(&span("z", "a")), "an empty range is covered by any");
        assert!(span("b", "").covers(&span("b", "b\0")), "a span of one key is that key");
        assert!(!span("b", "").covers(&span("b", "c")));
        assert!(!span("b", "").covers(&span("b", "\0")));
    }
}
