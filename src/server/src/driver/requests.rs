//! Lets the proposals of clients wait until the node gets them. Connections are served round-robin, and the member's own
//! events come first.
//!
//! ```text
//!   peers, log, store, timers ──→ events   ─────────────────────────────→ driver
//!   clients                   ──→ requests ──→ queue per connection  ──→   few per turn
//! ```
//!
//! A client may send thousands of writes at once. Each of them costs the driver some microseconds, and the entries in
//! the log are applied in order. So the driver takes only some proposals in each of its turns, round-robin from all
//! connections. Between them, it handles everything else. A client with a single write then waits for a few
//! milliseconds, and heartbeats do not wait for clients.
//!
//! Invariants:
//! - The proposals of one connection stay in their order.
//! - Every caller gets a response, or its channel is closed when the member stops.

use bytes::Bytes;
use mainstay_runtime::buggify;
use mainstay_store::command::RequestId;
use mainstay_types::Origin;

use super::Settings;
use super::proposals::Reply;
use crate::common::error::ServeError;
use crate::common::fair_queue::FairQueue;

/// The maximum number of clients' proposals in one turn of the driver. They take a few milliseconds.
const PROPOSALS_PER_TURN: usize = 512;

/// A proposal that the node has not got yet.
pub(super) struct Proposed {
    pub(super) id: RequestId,
    pub(super) data: Bytes,
    /// Whether the proposal helps against overload.
    pub(super) urgent: bool,
    pub(super) reply: Reply,
}

/// The proposals of clients that the node has not got yet.
pub(super) struct Requests {
    waiting: FairQueue<Proposed>,
    /// The number of clients' proposals that the node got in this turn.
    passed: usize,
    proposals_max: usize,
    priority_requests: bool,
}

impl Requests {
    pub(super) fn new(settings: &Settings) -> Self {
        let Settings { proposals_max, priority_requests, .. } = *settings;
        Self { waiting: FairQueue::default(), passed: 0, proposals_max, priority_requests }
    }

    /// Returns the number of waiting proposals.
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Tells whether no proposal waits.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns a proposal that the node gets at once, because nobody else waits. Otherwise, the proposal waits in the queue
    /// of its connection, or is rejected.
    pub(super) fn enqueue(&mut self, of: Origin, proposed: Proposed) -> Option<Proposed> {
        if of == Origin::Internal {
            return Some(proposed);
        }
        if self.waiting.is_empty() && self.passed < PROPOSALS_PER_TURN {
            self.passed += 1;
            return Some(proposed);
        }
        if self.waiting.len() < self.most(proposed.urgent) || !self.waiting.has(of) {
            self.waiting.push(of, proposed);
        } else {
            proposed.reply.send(Err(ServeError::TooManyRequests));
        }
        None
    }

    /// Returns the next proposal for the node, if it may get another one in this turn.
    pub(super) fn next(&mut self) -> Option<(Origin, Proposed)> {
        if self.passed >= buggify!("driver_one_proposal_a_turn", 1, PROPOSALS_PER_TURN) {
            return None;
        }
        let next = self.waiting.pop()?;
        self.passed += 1;
        Some(next)
    }

    /// Notes that another turn of the driver begins.
    pub(super) fn end_turn(&mut self) {
        self.passed = 0;
    }

    /// Returns how many proposals may wait when another one comes in.
    pub(super) fn most(&self, urgent: bool) -> usize {
        proposals_max(self.proposals_max, urgent, self.priority_requests)
    }

    /// Forgets all proposals, because the member stops. The callers learn it from their closed channels.
    pub(super) fn stop(&mut self) {
        self.waiting = FairQueue::default();
    }

    /// Asserts the invariants.
    pub(super) fn check(&self) {
        self.waiting.check();
        assert_eq!(self.passed, 0, "proposals of the last turn count for the next one");
    }
}

/// Returns how many proposals may wait when another one comes in. With the feature gate `PriorityRequest`, urgent ones are
/// accepted up to twice the number.
fn proposals_max(normal: usize, urgent: bool, priority_requests: bool) -> usize {
    if urgent && priority_requests { normal * 2 } else { normal }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgent_proposals_may_wait_when_others_are_rejected() {
        assert_eq!(proposals_max(10, false, true), 10);
        assert_eq!(proposals_max(10, true, true), 20);
        assert_eq!(proposals_max(10, true, false), 10, "the feature gate is off");
    }
}
