//! Lets proposals wait until the log has room for them. The member's own proposals never wait.
//!
//! ```text
//!   clients ──→ queue per connection ──→ window ──┐
//!                                                 ├──→ room in the leader's log ──→ node
//!   followers ─→ queue of forwarded proposals ────┘
//! ```
//!
//! The *window* limits the bytes that this member has proposed and not applied yet. So a slow disk,
//! link or store slows the clients down, and their proposals wait here, where their own claims pay
//! for them. Small and large proposals have separate *lanes*, each with its queues and its window.
//! So a small write never waits here for a large one. Within a lane, connections are served
//! round-robin, and they alternate with the followers.
//!
//! The driver takes only some proposals in each of its turns, so heartbeats do not wait for
//! clients.
//!
//! Invariants:
//! - The proposals of one connection in one lane stay in their order.
//! - Every caller gets a response, or its channel is closed when the member stops.
//! - The forwarded proposals take at most half of the log's pool, plus one proposal.

use std::collections::VecDeque;

use bytes::Bytes;
use mainstay_budget::Charge;
use mainstay_command::RequestId;
use mainstay_errors::ServeError;
use mainstay_raft::{Envelope, Message};
use mainstay_runtime::{Instant, buggify};
use mainstay_types::Origin;

use super::proposals::Reply;
use crate::fair_queue::FairQueue;

/// The maximum number of client proposals passed to the Raft node per turn of the driver. That many
/// take a few milliseconds.
const PROPOSALS_PER_TURN: usize = 512;

/// Proposals that weigh more than this are queued as large ones.
const SMALL_BYTES: usize = 16 << 10;

/// The overhead that is counted for each proposal in addition to its command.
pub(in crate::driver) const PROPOSAL_BYTES: usize = 256;

/// The upper limit for proposed but unapplied bytes, however large the pool is. A leader never has
/// more than this in flight to a peer.
const WINDOW_BYTES_MAX: usize = 16 << 20;

/// One value for small proposals, and one for large proposals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::driver) struct Lanes<T> {
    pub(in crate::driver) small: T,
    pub(in crate::driver) large: T,
}

impl<T> Lanes<T> {
    /// Returns `small` or `large`, depending on a proposal's weight in `bytes`.
    pub(in crate::driver) fn of(&mut self, bytes: usize) -> &mut T {
        if bytes <= SMALL_BYTES { &mut self.small } else { &mut self.large }
    }
}

/// The inputs of flow control, which decides whether a queued proposal may go to the Raft node.
#[derive(Clone, Copy)]
pub(in crate::driver) struct Load {
    /// Whether the log has room.
    pub(in crate::driver) room: Lanes<bool>,
    /// The bytes that this member has proposed and not applied yet.
    pub(in crate::driver) proposed: Lanes<usize>,
}

/// A proposal of this member that has not been passed to the node yet.
pub struct Proposed {
    pub(crate) id: RequestId,
    /// The encoded command.
    pub(crate) data: Bytes,
    /// The memory reserved for applying the command. It counts against the caller's share of the
    /// budget until the command is applied or dropped, even if the caller gives up earlier.
    pub(crate) charge: Charge,
    /// Whether the proposal may skip the queue. This is set for lease revocations, because they can
    /// free a lot of data.
    pub(crate) urgent: bool,
    /// The time at which the proposal fails if it is still queued.
    pub(crate) deadline: Instant,
    pub(crate) reply: Reply,
    pub(crate) audited: Option<std::sync::Arc<mainstay_audit::Entry>>,
}

impl Proposed {
    /// Returns the size of the command plus the memory for applying it. This weight selects the
    /// small or large lane, and counts against the lane's limit on bytes in flight.
    pub(in crate::driver) fn weight(&self) -> usize {
        self.data.len() + self.charge.bytes()
    }
}

/// A proposal that leaves the queue for the node.
pub(in crate::driver) enum Admitted {
    Own(Proposed),
    Forwarded(Envelope),
}

/// The queues for one size class of proposals, small or large.
#[derive(Default)]
struct Lane {
    own: FairQueue<Proposed>,
    /// Messages with one proposal each.
    forwarded: VecDeque<Envelope>,
    /// The limit on the bytes that this member has proposed in this lane and not yet applied.
    window: usize,
    own_is_next: bool,
}

impl Lane {
    fn has_next(&self, proposed: usize) -> bool {
        !self.forwarded.is_empty() || (!self.own.is_empty() && proposed < self.window)
    }

    /// Takes the next proposal, alternating between local and forwarded ones. Local ones wait while
    /// the `proposed` bytes fill the window.
    fn next(&mut self, proposed: usize) -> Option<Admitted> {
        let may_own = !self.own.is_empty() && proposed < self.window;
        if may_own && (self.own_is_next || self.forwarded.is_empty()) {
            self.own_is_next = false;
            return self.own.pop().map(|(_, proposed)| Admitted::Own(proposed));
        }
        self.own_is_next = true;
        self.forwarded.pop_front().map(Admitted::Forwarded)
    }
}

/// The queues of proposals that have not been passed to the node yet.
pub(in crate::driver) struct Requests {
    lanes: Lanes<Lane>,
    forwarded_bytes: usize,
    log_bytes: usize,
    /// The number of proposals that the node got in this turn.
    passed: usize,
    priority_requests: bool,
}

impl Requests {
    /// Makes the queues for a log whose pool has `log_bytes`.
    pub(in crate::driver) fn new(log_bytes: usize, priority_requests: bool) -> Self {
        let lane = |window| Lane { window, ..Lane::default() };
        let window = (log_bytes / 8).min(WINDOW_BYTES_MAX);
        let lanes = Lanes { small: lane(window / 2), large: lane(window) };
        Self { lanes, forwarded_bytes: 0, log_bytes, passed: 0, priority_requests }
    }

    /// Returns the number of this member's waiting proposals.
    pub(in crate::driver) fn len(&self) -> usize {
        self.lanes.small.own.len() + self.lanes.large.own.len()
    }

    /// Returns the memory of the forwarded proposals that wait.
    pub(in crate::driver) fn forwarded_bytes(&self) -> usize {
        self.forwarded_bytes
    }

    /// Queues a proposal under its connection, or returns it if it may go to the node at once.
    ///
    /// With the feature gate `PriorityRequest`, an urgent proposal skips the queue, as long as the
    /// bytes in flight are below twice their normal limit.
    pub(in crate::driver) fn enqueue(
        &mut self,
        of: Origin,
        proposed: Proposed,
        mut load: Load,
    ) -> Option<Proposed> {
        let bytes = proposed.weight();
        let lane = self.lanes.of(bytes);
        let used = *load.proposed.of(bytes);
        let overtakes = proposed.urgent && self.priority_requests && used < 2 * lane.window;
        if of == Origin::Internal || overtakes {
            return Some(proposed);
        }

        let is_first = lane.own.is_empty() && lane.forwarded.is_empty();
        let has_room = used < lane.window && *load.room.of(bytes);
        if is_first && has_room && self.passed < PROPOSALS_PER_TURN {
            self.passed += 1;
            return Some(proposed);
        }
        lane.own.push(of, proposed);
        None
    }

    /// Tells whether the queue of forwarded proposals is full. That is rare, because each follower
    /// limits its own bytes in flight.
    pub(in crate::driver) fn is_crowded(&self) -> bool {
        self.forwarded_bytes >= self.log_bytes / 2
    }

    /// Like [`Requests::enqueue`], for a follower's message with one proposal.
    pub(in crate::driver) fn enqueue_forwarded(
        &mut self,
        message: Envelope,
        mut load: Load,
    ) -> Option<Envelope> {
        let bytes = command_bytes(&message);
        let lane = self.lanes.of(bytes);
        if *load.room.of(bytes) && !lane.has_next(*load.proposed.of(bytes)) {
            return Some(message);
        }
        self.forwarded_bytes += bytes + PROPOSAL_BYTES;
        lane.forwarded.push_back(message);
        None
    }

    /// Tells whether a waiting proposal may pass.
    pub(in crate::driver) fn has_next(&self, Load { room, proposed }: Load) -> bool {
        (room.small && self.lanes.small.has_next(proposed.small))
            || (room.large && self.lanes.large.has_next(proposed.large))
    }

    /// Returns the next proposal for the node, if it may get another one in this turn.
    pub(in crate::driver) fn next(&mut self, Load { room, proposed }: Load) -> Option<Admitted> {
        if self.passed >= buggify!("driver_one_proposal_a_turn", 1, PROPOSALS_PER_TURN) {
            return None;
        }
        // Try the large lane first. That cannot starve small proposals, because a few large ones
        // reach their lane's limit on bytes in flight.
        let mut next = None;
        if room.large {
            next = self.lanes.large.next(proposed.large);
        }
        if next.is_none() && room.small {
            next = self.lanes.small.next(proposed.small);
        }
        let next = next?;

        if let Admitted::Forwarded(message) = &next {
            self.forwarded_bytes -= command_bytes(message) + PROPOSAL_BYTES;
        }
        self.passed += 1;
        Some(next)
    }

    /// Resets the limit on proposals for the driver's next turn.
    pub(in crate::driver) fn end_turn(&mut self) {
        self.passed = 0;
    }

    /// Drops the proposals whose callers have given up or whose time is over. Returns their number.
    pub(in crate::driver) fn expire(&mut self, now: Instant) -> usize {
        let is_over = |proposed: &Proposed| proposed.deadline <= now || proposed.reply.is_closed();
        let mut over = self.lanes.small.own.remove(is_over);
        over.append(&mut self.lanes.large.own.remove(is_over));
        let count = over.len();
        for proposed in over {
            proposed.reply.send(Err(ServeError::Deadline));
        }
        count
    }

    /// Forgets all proposals, because the member stops. The callers learn it from their closed
    /// channels.
    pub(in crate::driver) fn stop(&mut self) {
        *self = Self::new(self.log_bytes, self.priority_requests);
    }

    pub(in crate::driver) fn check(&self) {
        self.lanes.small.own.check();
        self.lanes.large.own.check();
        assert_eq!(self.passed, 0, "proposals of the last turn count for the next one");
    }
}

fn command_bytes(envelope: &Envelope) -> usize {
    let Message::Propose { proposals } = &envelope.message else { return 0 };
    let bytes: u64 = proposals.iter().map(|proposal| proposal.payload.bytes()).sum();
    usize::try_from(bytes).expect("they are in memory")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mainstay_command::Outcome;
    use mainstay_types::{ConnectionId, NodeId, Term};
    use tokio::sync::oneshot;

    use super::*;

    const MB: usize = 1 << 20;
    const OPEN: Load =
        Load { room: Lanes { small: true, large: true }, proposed: Lanes { small: 0, large: 0 } };
    const FULL: Load = Load { proposed: Lanes { small: MB, large: 2 * MB }, ..OPEN };
    const CLIENT: Origin = Origin::Client(mainstay_types::IdentityId(0), ConnectionId(1));

    fn proposed(
        bytes: usize,
        urgent: bool,
    ) -> (Proposed, oneshot::Receiver<Result<Outcome, ServeError>>) {
        let (reply, result) = oneshot::channel();
        let id = RequestId { member: NodeId(1), boot: 1, sequence: 1 };
        let data = vec![0; bytes].into();
        let deadline = Instant(Duration::from_secs(7));
        (
            Proposed {
                id,
                data,
                charge: Charge::default(),
                urgent,
                deadline,
                reply: reply.into(),
                audited: None,
            },
            result,
        )
    }

    #[test]
    fn a_small_proposal_passes_large_ones_that_wait_for_their_window() {
        let mut requests = Requests::new(16 * MB, false);
        let load = Load { proposed: Lanes { small: 0, large: 2 * MB }, ..OPEN };
        assert!(requests.enqueue(CLIENT, proposed(MB, false).0, load).is_none());
        assert!(requests.enqueue(CLIENT, proposed(100, false).0, load).is_some());
        let costly = Proposed {
            charge: mainstay_budget::Claim::default().charge(MB),
            ..proposed(100, false).0
        };
        assert!(requests.enqueue(CLIENT, costly, load).is_none());
        assert!(requests.enqueue(Origin::Internal, proposed(MB, false).0, FULL).is_some());
        assert!(!requests.has_next(load) && requests.next(load).is_none());
        assert!(requests.has_next(OPEN) && requests.next(OPEN).is_some());
    }

    #[test]
    fn clients_and_followers_take_turns_when_the_log_has_room_again() {
        let mut requests = Requests::new(16 * MB, false);
        let closed = Load { room: Lanes::default(), ..OPEN };
        for _ in 0..2 {
            let message = Message::Propose { proposals: Vec::new() };
            let message = Envelope { from: NodeId(2), to: NodeId(1), term: Term(1), message };
            assert!(requests.enqueue_forwarded(message, closed).is_none());
            assert!(requests.enqueue(CLIENT, proposed(1, false).0, closed).is_none());
        }
        assert!(requests.next(closed).is_none());
        let order = std::iter::from_fn(|| requests.next(OPEN))
            .map(|next| matches!(next, Admitted::Own(..)));
        assert_eq!(order.collect::<Vec<_>>(), [false, true, false, true]);
        assert_eq!(requests.forwarded_bytes(), 0);
    }

    #[test]
    fn cancelled_and_late_proposals_leave_the_queue() {
        let mut requests = Requests::new(16 * MB, false);
        let (waiting, mut result) = proposed(1, false);
        assert!(requests.enqueue(CLIENT, proposed(MB, false).0, FULL).is_none());
        assert!(requests.enqueue(CLIENT, waiting, FULL).is_none());
        assert_eq!((requests.expire(Instant::default()), requests.len()), (1, 1));
        assert_eq!(requests.expire(Instant(Duration::from_secs(7))), 1);
        assert_eq!(result.try_recv(), Ok(Err(ServeError::Deadline)));
        requests.check();
    }

    #[test]
    fn urgent_proposals_pass_when_others_wait() {
        let passes = |urgent, gate| {
            Requests::new(16 * MB, gate).enqueue(CLIENT, proposed(1, urgent).0, FULL).is_some()
        };
        assert!(passes(true, true) && !passes(false, true));
        assert!(!passes(true, false), "the feature gate is off");
    }
}
