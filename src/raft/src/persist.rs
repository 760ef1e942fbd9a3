//! Tracks which data is durable, and which *hand-overs* (the writes of one `Ready`) are still
//! running. The core does not wait for the disk, because
//! [`Input::Persisted`](super::Input::Persisted) reports the end of a write later.
//!
//! - Hand-overs become durable in order. A reported hand-over counts only when all earlier ones
//!   have been reported too.
//! - `durable` never exceeds the end of the *current* log. A truncation lowers it. The truncation
//!   also shortens all running hand-overs to the part of the log that is left.
//!
//! A comparison of index and term at the time of the report would not be enough. An entry can be
//! truncated and later appended again *unchanged* by a third leader. The report of its first write
//! would then confirm the entry, although the truncation on disk has undone that write.

use std::collections::VecDeque;

use mainstay_types::{Index, LogPosition, NodeId, Term};

use super::input::Ticket;

/// A term, and the candidate for which this node has voted in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ballot {
    pub(crate) term: Term,
    pub(crate) vote: Option<NodeId>,
}

/// Tracks the durable index and vote, and the writes that are still in progress.
#[derive(Clone, Debug)]
pub(crate) struct Persist {
    pending: VecDeque<Pending>,
    next: u64,
    durable: Index,
    ballot: Ballot,
    stalled_ticks: u32,
}

/// The writes of one `Ready` that do not count as durable yet.
#[derive(Clone, Copy, Debug)]
struct Pending {
    ticket: Ticket,
    /// The last index that these writes make durable. A later truncation lowers it.
    upto: Index,
    ballot: Ballot,
    /// Whether the driver has reported these writes. They count once all earlier ones are reported
    /// too.
    done: bool,
}

impl Persist {
    /// Starts with the state that was read from disk.
    pub(crate) fn new(durable: Index, ballot: Ballot) -> Self {
        Self { pending: VecDeque::new(), next: 1, durable, ballot, stalled_ticks: 0 }
    }

    /// Returns the last index durable here.
    pub(crate) fn durable(&self) -> Index {
        self.durable
    }

    /// Returns the term and vote that are durable.
    pub(crate) fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// Tells whether any write is not durable yet.
    pub(crate) fn is_busy(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Registers a new batch of writes, and returns its ticket.
    pub(crate) fn hand_over(&mut self, last: LogPosition, ballot: Ballot) -> Ticket {
        let ticket = Ticket { number: self.next, last };
        self.next += 1;
        self.pending.push_back(Pending { ticket, upto: last.index, ballot, done: false });
        ticket
    }

    /// Marks the writes of `ticket` as complete. Returns `false` if that has no effect yet, because
    /// earlier writes are pending, or if the ticket is unknown.
    pub(crate) fn on_persisted(&mut self, ticket: Ticket) -> bool {
        let Some(found) = self.pending.iter_mut().find(|pending| pending.ticket == ticket) else {
            return false;
        };
        found.done = true;
        let mut news = false;
        while self.pending.front().is_some_and(|first| first.done) {
            let first = self.pending.pop_front().expect("there is a first one");
            self.durable = self.durable.max(first.upto);
            self.ballot = first.ballot;
            self.stalled_ticks = 0;
            news = true;
        }
        news
    }

    /// Handles a truncation of the log that begins at `from`.
    pub(crate) fn truncated(&mut self, from: Index) {
        let left = from.prev().expect("the base is before every entry");
        self.durable = self.durable.min(left);
        for pending in &mut self.pending {
            pending.upto = pending.upto.min(left);
        }
    }

    /// Handles the replacement of the log by a durable snapshot.
    pub(crate) fn reset(&mut self, base: Index) {
        self.durable = base;
        for pending in &mut self.pending {
            pending.upto = base;
        }
    }

    /// Counts a tick. Returns for how many ticks writes have been pending without one completing.
    pub(crate) fn tick(&mut self) -> u32 {
        if self.pending.is_empty() {
            self.stalled_ticks = 0;
        } else {
            self.stalled_ticks = self.stalled_ticks.saturating_add(1);
        }
        self.stalled_ticks
    }

    /// Asserts the invariants in the module's documentation.
    pub(crate) fn check(&self, last: Index) {
        assert!(self.durable <= last, "durable {} beyond the log's end {last}", self.durable);
        let stray = self.pending.iter().find(|pending| pending.upto > last);
        assert!(stray.is_none(), "{stray:?} beyond the log's end {last}");
        let front = self.pending.front();
        assert!(
            front.is_none_or(|first| !first.done),
            "a durable hand-over still waits: {front:?}"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(term))
    }

    const NO_VOTE: Ballot = Ballot { term: Term(1), vote: None };

    #[test]
    fn reports_out_of_order_count_in_order() {
        let mut persist = Persist::new(Index(1), NO_VOTE);
        let first = persist.hand_over(at(2, 1), NO_VOTE);
        let second = persist.hand_over(at(3, 1), NO_VOTE);
        assert!(!persist.on_persisted(second));
        assert_eq!(persist.durable(), Index(1));
        assert!(persist.on_persisted(first));
        assert_eq!(persist.durable(), Index(3));
        assert!(!persist.on_persisted(first), "a repeated report is no news");
        persist.check(Index(3));
    }

    #[test]
    fn an_entry_truncated_and_appended_again_unchanged_waits_for_its_second_write() {
        let mut persist = Persist::new(Index(1), NO_VOTE);
        let first = persist.hand_over(at(2, 1), NO_VOTE);
        persist.truncated(Index(2));
        let other = persist.hand_over(at(2, 2), NO_VOTE);
        persist.truncated(Index(2));
        let again = persist.hand_over(at(2, 1), NO_VOTE);
        persist.on_persisted(first);
        assert_eq!(persist.durable(), Index(1));
        persist.on_persisted(other);
        assert_eq!(persist.durable(), Index(1));
        persist.on_persisted(again);
        assert_eq!(persist.durable(), Index(2));
    }

    #[test]
    fn a_write_from_before_a_snapshot_does_not_count_for_the_log_after_it() {
        let mut persist = Persist::new(Index(1), NO_VOTE);
        let old = persist.hand_over(at(9, 1), NO_VOTE);
        persist.reset(Index(5));
        assert!(persist.on_persisted(old));
        assert_eq!(persist.durable(), Index(5));
        persist.check(Index(5));
    }
}
