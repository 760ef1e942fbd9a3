//! A summary of a Raft log that is short enough for a handshake, and yet shows whether two logs
//! have forked.
//!
//! Raft assumes that a term and an index identify an entry and everything before it. That fails
//! once a voter forgets its vote, for example because its disk was reverted: two leaders can then
//! get the same term. To tell them apart, each leader's first entry carries a random
//! [`HistoryName`]. The name identifies the log before that entry, and the entries that this leader
//! adds to it.

use mainstay_types::{HistoryName, Index, LogPosition};

/// How many spans a history keeps. Nothing is known about the entries before them.
pub const SPANS_MAX: usize = 100;

/// Consecutive entries with the same term and name. A span ends where the next one begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Span {
    pub first: LogPosition,
    /// `None` without a format level, or if the entry with the name is older than `first`.
    pub name: Option<HistoryName>,
    /// The value of [`History::writes`] at `first`. It is known for applied spans with a name.
    pub writes_before: Option<u64>,
}

impl Span {
    pub fn unnamed(first: LogPosition) -> Self {
        Self { first, name: None, writes_before: None }
    }
}

/// The recent terms of one member's log, including entries that are not committed yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct History {
    /// Oldest first.
    pub spans: Vec<Span>,
    pub last: Index,
    /// The last index that the member knows to be committed.
    pub committed: Index,
    /// The last entry that is not applied and may be a client's write, or 0. A client may have got
    /// its acknowledgement, even if this member does not know that the entry is committed.
    pub last_write: Index,
    /// A counter that grows with each write of a client. It is 0 in an empty cluster, and
    /// `u64::MAX` if it cannot be read.
    pub writes: u64,
}

/// The result of [`History::compare`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// Raft can reconcile the two logs. As far as is known, they are equal up to this index.
    Agree(Index),
    /// The logs cannot both be right. They have at least this many writes in common.
    Forked { shared_writes: u64 },
}

impl History {
    /// Notes an entry at `span.first`, which replaces all entries from that index on. Returns
    /// whether it has changed the spans.
    pub fn push(&mut self, span: Span) -> bool {
        let count = self.spans.len();
        self.spans.truncate(self.spans.partition_point(|it| it.first.index < span.first.index));
        self.last = span.first.index;
        let continues = self.spans.last().is_some_and(|it| it.first.term == span.first.term);
        if continues && span.name.is_none() {
            return self.spans.len() != count;
        }
        self.spans.push(span);
        self.spans.drain(..self.spans.len().saturating_sub(SPANS_MAX));
        true
    }

    fn span_at(&self, index: Index) -> Option<&Span> {
        self.spans.iter().rfind(|it| it.first.index <= index && index <= self.last)
    }

    /// Returns the position of the entry at `index`. Its term is 0 if it is not known.
    pub fn position(&self, index: Index) -> LogPosition {
        LogPosition::new(index, self.span_at(index).map(|it| it.first.term).unwrap_or_default())
    }

    /// Looks for a contradiction between two logs. The result is the same in both directions.
    ///
    /// Different entries at one index are normal while one of them is not committed. It is a fork
    /// if both are committed, or if the logs break Raft's Log Matching Property by having the same
    /// term at or after a difference (Ongaro & Ousterhout 2014, §5.3).
    pub fn compare(&self, other: &Self) -> Comparison {
        let mut starts = Vec::from_iter(self.spans.iter().chain(&other.spans).map(|it| it.first));
        starts.sort_by_key(|it| it.index);
        let mut has_agreed = false;
        let mut split = None;
        for LogPosition { index, .. } in starts {
            let Some((a, b)) = self.span_at(index).zip(other.span_at(index)) else { continue };
            let is_same_term = a.first.term == b.first.term;
            if !is_same_term || a.name.zip(b.name).is_some_and(|(a, b)| a != b) {
                // Without an earlier point of agreement, the fork may be older than this index.
                let beginning = [a, b].into_iter().filter(|it| it.first.index == index);
                let shared = beginning.filter_map(|it| it.writes_before).min();
                let shared = if has_agreed { shared.unwrap_or(0) } else { 0 };
                split.get_or_insert((index, shared));
            }
            has_agreed = true;
            if let Some((at, shared_writes)) = split
                && (is_same_term || at <= self.committed.min(other.committed))
            {
                return Comparison::Forked { shared_writes };
            }
        }
        if self.is_inverted(other) || other.is_inverted(self) {
            return Comparison::Forked { shared_writes: 0 };
        }
        let before_split = split.and_then(|(at, _)| at.prev());
        Comparison::Agree(before_split.unwrap_or(self.last.min(other.last)))
    }

    /// Returns `true` if `other` has committed an older term at a later index, which cannot happen
    /// in one history. This finds a fork even if the spans of the two do not overlap.
    fn is_inverted(&self, other: &Self) -> bool {
        let own = self.position(self.committed);
        let mut committed = other.spans.iter().filter(|it| it.first.index <= other.committed);
        committed.any(|it| it.first.term < own.term && it.first.index >= own.index)
    }

    /// Returns `true` if both logs have an entry with the same name, which proves a common past.
    pub(crate) fn shares_name_with(&self, other: &Self) -> bool {
        let mut named = self.spans.iter().filter(|it| it.name.is_some());
        named.any(|own| other.spans.iter().any(|it| it.name == own.name))
    }

    /// Returns `true` if this history provably has every write that `other` may have acknowledged.
    /// That takes a name: equal terms prove nothing, and neither do spans that are too recent.
    pub fn contains(&self, other: &Self) -> bool {
        let end = other.committed.max(other.last_write);
        let named =
            |history: &Self| history.span_at(end).and_then(|it| Some((it.first.term, it.name?)));
        other.writes == 0
            || (end <= self.committed && named(other).is_some_and(|it| Some(it) == named(self)))
    }
}

#[cfg(test)]
mod tests {
    use mainstay_types::Term;

    use super::Comparison::{Agree, Forked};
    use super::*;

    /// Makes a history from `(index, term, name)`. Name 0 means none. Each entry is one write.
    fn history(spans: &[(u64, u64, u64)], committed: u64, last: u64) -> History {
        let mut history = History::default();
        for &(index, term, name) in spans {
            let first = LogPosition::new(Index(index), Term(term));
            let name = HistoryName::new(name);
            history.push(Span { first, name, writes_before: name.map(|_| index - 1) });
        }
        History { last: Index(last), committed: Index(committed), writes: committed, ..history }
    }

    #[test]
    fn only_what_raft_cannot_reconcile_is_a_fork() {
        let own = history(&[(1, 2, 7), (10, 3, 8)], 12, 15);
        for (spans, committed, last, expected, why) in [
            (&[(1, 2, 7)][..], 5, 9, Agree(Index(9)), "it lags"),
            (&[(1, 2, 7)], 5, 20, Agree(Index(9)), "a deposed leader has a longer tail"),
            (&[(1, 2, 7), (10, 3, 8), (14, 4, 9)], 30, 30, Agree(Index(13)), "our tail is lost"),
            (&[(11, 3, 0)], 11, 11, Agree(Index(11)), "it does not know the name"),
            (&[(50, 9, 1)], 60, 60, Agree(Index(15)), "its spans are too recent"),
            (&[(1, 2, 7), (10, 4, 9)], 10, 10, Forked { shared_writes: 9 }, "both are committed"),
            (&[(1, 2, 7), (10, 3, 9)], 9, 10, Forked { shared_writes: 9 }, "two leaders in t3"),
            (&[(1, 2, 7), (12, 3, 0)], 9, 12, Forked { shared_writes: 9 }, "t3 began twice"),
            (&[(1, 2, 6)], 3, 3, Forked { shared_writes: 0 }, "another cluster, equal terms"),
            (&[(50, 2, 0)], 60, 60, Forked { shared_writes: 0 }, "an older term comes later"),
        ] {
            let other = history(spans, committed, last);
            assert_eq!((own.compare(&other), other.compare(&own)), (expected, expected), "{why}");
        }
    }

    #[test]
    fn only_a_name_proves_that_a_history_contains_another() {
        let cluster = history(&[(5, 2, 0), (10, 3, 8), (20, 4, 9)], 25, 30);
        assert!(cluster.contains(&history(&[(10, 3, 8)], 19, 22)));
        assert!(!cluster.contains(&history(&[(10, 3, 8)], 20, 20)), "one entry more");
        assert!(!cluster.contains(&history(&[(5, 2, 0)], 7, 7)), "no name");
        assert!(!cluster.contains(&history(&[(1, 1, 3)], 2, 2)), "older than all spans");
        assert!(!cluster.contains(&history(&[(20, 4, 9)], 26, 26)), "not committed there");
        let tail = History { last_write: Index(21), ..history(&[(10, 3, 8)], 19, 22) };
        assert!(!cluster.contains(&tail), "a write at the end may have been acknowledged");
    }
}
