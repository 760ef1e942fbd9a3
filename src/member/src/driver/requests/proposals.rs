//! The callers that wait for the outcome of a proposal.
//!
//! The log contains the [`RequestId`] of each command. When an entry is applied, its id leads to
//! the waiter. The id names this member and this start of it. So an entry of another member or a
//! replayed entry responds to no caller here.
//!
//! Invariants:
//! - Every waiter gets exactly one response: the outcome, an error at its deadline, or an error
//!   when the member stops.
//! - A proposal is repeated only if it will *certainly* never be applied: Raft has rejected it, or
//!   its term has ended without it.
//! - A proposal is repeated only while its caller waits. A caller that got an error or gave up may
//!   have sent another request since.
//! - The deadlines are sorted by arrival, so only the oldest ones have to be checked.
//!
//! # When a term has ended
//!
//! A leader may lose its leadership before it has replicated a proposal, and messages to it may get
//! lost. Nobody reports that. But a proposal of one term can only become an entry of the same term,
//! and terms never decrease along the log. So no proposal of an earlier term can follow the first
//! entry of a later one. When this member applies that entry, all earlier proposals without an
//! outcome are lost. The member proposes them again, and their callers notice only a short delay.
//!
//! A snapshot is the exception. It may contain entries that this member never sees.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use mainstay_audit::Entry;
use mainstay_budget::Charge;
use mainstay_command::{Outcome, RequestId};
use mainstay_errors::ServeError;
use mainstay_raft::{Payload, Proposal};
use mainstay_runtime::Instant;
use mainstay_types::Term;

use super::backpressure::{Lanes, PROPOSAL_BYTES, Proposed};
use super::replies::{self, Replies};
use crate::request_ids::RequestIds;

pub(crate) type Reply = replies::Reply<Outcome>;

struct Waiter {
    id: RequestId,
    reply: Reply,
    audited: Option<Arc<Entry>>,
    data: Bytes,
    fate: Fate,
    _charge: Charge,
    weight: usize,
    /// The value of `Proposals::window` when this waiter was added. `weight` is included in
    /// `Proposals::proposed` only while the two values are equal.
    window: u64,
}

/// When the waiter with the request id `sequence` times out.
#[derive(Clone, Copy)]
struct Deadline {
    at: Instant,
    sequence: u64,
}

/// What is known about a proposal without an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// Raft accepted it in this term. It may be applied.
    Taken(Term),
    /// Raft accepted it before a snapshot was installed. It may be applied, or part of the
    /// snapshot.
    InDoubt,
    /// It will never be applied. It can be proposed again.
    Lost,
}

/// The waiters of one member.
#[derive(Default)]
pub(crate) struct Proposals {
    /// The waiters by the sequence number of their request id. The rest of the id is the same for
    /// all.
    waiting: BTreeMap<u64, Waiter>,
    /// The bytes in flight, for flow control. Only waiters added since the last `open_window`
    /// count.
    proposed: Lanes<usize>,
    /// A generation number, which `open_window` increments when it resets `proposed`.
    window: u64,
    deadlines: VecDeque<Deadline>,
    /// The sequence numbers of the lost proposals, which `retry` proposes again.
    again: Vec<u64>,
}

impl Proposals {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the bytes that are proposed and not applied yet. See
    /// [`backpressure`](super::backpressure).
    pub(in crate::driver) fn proposed(&self) -> Lanes<usize> {
        self.proposed
    }

    /// Resets the bytes in flight to zero. Call it when the current waiters may never get an
    /// outcome, so that they do not block new proposals until they time out.
    pub(crate) fn open_window(&mut self) {
        self.proposed = Lanes::default();
        self.window += 1;
    }

    /// Registers a caller, and returns its proposal. Pass the proposal to the Raft node while the
    /// term is still `term`.
    pub(crate) fn add(&mut self, proposed: Proposed, deadline: Instant, term: Term) -> Proposal {
        let weight = proposed.weight();
        let Proposed { id, data, charge, reply, audited, .. } = proposed;
        let waiter = Waiter {
            id,
            reply,
            audited,
            data: data.clone(),
            fate: Fate::Taken(term),
            _charge: charge,
            weight,
            window: self.window,
        };
        let before = self.waiting.insert(id.sequence, waiter);
        assert!(before.is_none(), "two callers wait for {id}");
        *self.proposed.of(weight) += weight + PROPOSAL_BYTES;
        self.deadlines.push_back(Deadline { at: deadline, sequence: id.sequence });
        Proposal { id: RequestIds::proposal(id), payload: Payload::Command(data) }
    }

    /// Returns the audit line of a proposal that waits for its outcome.
    pub(crate) fn audited(&self, id: RequestId) -> Option<&Entry> {
        self.waiting.get(&id.sequence)?.audited.as_deref()
    }

    /// Responds to the waiter, if it still exists. The id must be from this start of the member
    /// ([`RequestIds::made`]).
    pub(crate) fn resolve(&mut self, id: RequestId, outcome: Outcome, replies: &mut Replies) {
        if let Some(waiter) = self.remove(id.sequence) {
            debug_assert!(waiter.fate != Fate::Lost, "{id} counted as lost, and it was applied");
            let result = match outcome {
                Outcome::Rejected(rejection, at) => Err(ServeError::Rejected(rejection, at)),
                outcome => Ok(outcome),
            };
            replies.outcome(waiter.reply, result);
        }
    }

    /// Handles a proposal that Raft did not accept. It will be repeated.
    pub(crate) fn rejected(&mut self, id: RequestId) {
        // Several rejections of one proposal cause only one repetition.
        let waiter = self.waiting.get_mut(&id.sequence);
        if let Some(waiter) = waiter.filter(|waiter| waiter.fate != Fate::Lost) {
            waiter.fate = Fate::Lost;
            self.again.push(id.sequence);
        }
    }

    /// Handles the first applied entry of `term`. Pending proposals from earlier terms can no
    /// longer be applied, so they are queued for `retry`.
    pub(crate) fn term_began(&mut self, term: Term) {
        for (id, waiter) in &mut self.waiting {
            if matches!(waiter.fate, Fate::Taken(taken) if taken < term) {
                waiter.fate = Fate::Lost;
                self.again.push(*id);
            }
        }
    }

    /// Handles an installed snapshot. It may include the effects of pending proposals, so a new
    /// term no longer proves that they are lost.
    pub(crate) fn snapshot_installed(&mut self) {
        let taken = self.waiting.values_mut().filter(|waiter| waiter.fate != Fate::Lost);
        taken.for_each(|waiter| waiter.fate = Fate::InDoubt);
        self.open_window();
    }

    /// Returns the lost proposals whose callers still wait, and drops the other lost ones. Pass
    /// them to the Raft node while the term is still `term`.
    pub(crate) fn retry(&mut self, term: Term) -> Vec<Proposal> {
        let mut proposals = Vec::new();
        let mut again = std::mem::take(&mut self.again);
        if mainstay_runtime::buggify!("proposals_go_again_one_by_one") && again.len() > 1 {
            self.again = again.split_off(1);
        }
        for id in again {
            let Some(waiter) = self.waiting.get_mut(&id) else { continue };
            if waiter.reply.is_closed() {
                self.remove(id);
                continue;
            }
            let fate = waiter.fate;
            assert!(
                fate == Fate::Lost,
                "proposal {id} is repeated, and it may be applied: {fate:?}"
            );
            waiter.fate = Fate::Taken(term);
            let payload = Payload::Command(waiter.data.clone());
            proposals.push(Proposal { id: RequestIds::proposal(waiter.id), payload });
        }
        proposals
    }

    /// Fails the waiters whose deadline has passed, and returns their number. For a proposal that
    /// may still be applied, `late` is called with the deadline and chooses the timeout error.
    pub(crate) fn expire(
        &mut self,
        now: Instant,
        mut late: impl FnMut(Instant) -> ServeError,
    ) -> usize {
        let mut expired = 0;
        while let Some(&deadline) = self.deadlines.front()
            && deadline.at <= now
        {
            self.deadlines.pop_front();
            if let Some(waiter) = self.remove(deadline.sequence) {
                let is_lost = waiter.fate == Fate::Lost;
                let error = if is_lost { ServeError::Deadline } else { late(deadline.at) };
                waiter.reply.send(Err(error));
                expired += 1;
            }
        }
        expired
    }

    fn remove(&mut self, sequence: u64) -> Option<Waiter> {
        let waiter = self.waiting.remove(&sequence)?;
        if waiter.window == self.window {
            *self.proposed.of(waiter.weight) -= waiter.weight + PROPOSAL_BYTES;
        }
        Some(waiter)
    }

    pub(crate) fn check(&self) {
        let counted = self.waiting.values().filter(|waiter| waiter.window == self.window);
        let bytes: usize = counted.map(|waiter| waiter.weight + PROPOSAL_BYTES).sum();
        assert_eq!(
            bytes,
            self.proposed.small + self.proposed.large,
            "the window is counted wrongly"
        );
        assert!(
            self.deadlines.iter().map(|deadline| deadline.at).is_sorted(),
            "a late proposal waits behind another one"
        );
        assert!(self.deadlines.len() >= self.waiting.len(), "a proposal waits without a deadline");
        for (id, waiter) in &self.waiting {
            let waits = waiter.fate != Fate::Lost || self.again.contains(id);
            assert!(waits, "proposal {id} is lost, and nobody repeats it");
        }
    }

    /// Responds to all waiters, because the member stops.
    pub(crate) fn stop(&mut self) {
        self.open_window();
        for (_, waiter) in std::mem::take(&mut self.waiting) {
            waiter.reply.send(Err(ServeError::Stopped));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mainstay_types::{NodeId, Revision};
    use tokio::sync::oneshot;

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant(Duration::from_secs(seconds))
    }

    fn id(sequence: u64) -> RequestId {
        RequestId { member: NodeId(1), boot: 1, sequence }
    }

    fn add(p: &mut Proposals, sequence: u64) -> oneshot::Receiver<Result<Outcome, ServeError>> {
        let (reply, result) = oneshot::channel();
        let data = Bytes::from_static(b"x");
        let charge = Charge::default();
        let proposed = Proposed {
            audited: None,
            id: id(sequence),
            data,
            charge,
            urgent: false,
            deadline: at(7),
            reply: reply.into(),
        };
        p.add(proposed, at(7), Term(3));
        result
    }

    fn again(p: &mut Proposals, term: u64) -> Vec<u64> {
        p.retry(Term(term)).iter().map(|proposal| proposal.id.sequence).collect()
    }

    #[test]
    fn what_its_term_did_not_apply_is_proposed_again_in_the_next_one() {
        let mut p = Proposals::default();
        let _waits = (add(&mut p, 1), add(&mut p, 2));
        p.resolve(id(1), Outcome::Compact { revision: Revision(4) }, &mut Replies::on_the_spot());
        p.term_began(Term(3));
        assert!(again(&mut p, 3).is_empty(), "its term still lasts");
        p.term_began(Term(4));
        p.rejected(id(2));
        assert_eq!(again(&mut p, 5), [2], "a late rejection changes nothing");
        p.term_began(Term(5));
        assert!(again(&mut p, 5).is_empty());
        p.term_began(Term(6));
        assert_eq!(again(&mut p, 6), [2]);
    }

    #[test]
    fn what_a_snapshot_may_contain_is_never_proposed_again() {
        let mut p = Proposals::default();
        let _waits = add(&mut p, 1);
        let _rejected = add(&mut p, 2);
        p.rejected(id(2));
        p.snapshot_installed();
        p.term_began(Term(4));
        assert_eq!(again(&mut p, 4), [2]);
    }

    #[test]
    fn a_proposal_counts_in_the_window_until_its_outcome_or_until_that_is_doubtful() {
        let mut p = Proposals::default();
        let _waits = (add(&mut p, 1), add(&mut p, 2));
        p.resolve(id(1), Outcome::Compact { revision: Revision(4) }, &mut Replies::on_the_spot());
        assert_eq!(p.proposed(), Lanes { small: 1 + PROPOSAL_BYTES, large: 0 });
        p.snapshot_installed();
        assert_eq!(p.proposed(), Lanes::default());
        p.expire(at(7), |_| ServeError::Timeout);
        p.check();
    }

    #[test]
    fn nothing_is_proposed_again_for_a_caller_that_has_gone() {
        let mut p = Proposals::default();
        let gone = add(&mut p, 1);
        let _waits = add(&mut p, 2);
        p.rejected(id(1));
        p.rejected(id(2));
        drop(gone);
        assert_eq!(again(&mut p, 3), [2]);
        assert_eq!(p.len(), 1, "the other one is forgotten");
    }

    #[test]
    fn a_taken_proposal_times_out_in_doubt_and_a_rejected_one_does_not() {
        let mut p = Proposals::default();
        let mut taken = add(&mut p, 1);
        let mut rejected = add(&mut p, 2);
        p.rejected(id(2));
        let late = |deadline| {
            assert_eq!(deadline, at(7));
            ServeError::Timeout
        };
        assert_eq!(p.expire(at(6), late), 0);
        assert!(taken.try_recv().is_err() && rejected.try_recv().is_err(), "their time is not up");
        assert_eq!(p.expire(at(7), late), 2);
        assert_eq!(taken.try_recv(), Ok(Err(ServeError::Timeout)));
        assert_eq!(rejected.try_recv(), Ok(Err(ServeError::Deadline)));
        assert!(again(&mut p, 3).is_empty(), "nobody waits for it any more");
    }

    #[test]
    fn a_rejected_proposal_is_put_again_once_and_gets_one_response() {
        let mut p = Proposals::default();
        let mut result = add(&mut p, 1);
        p.rejected(id(1));
        assert_eq!(again(&mut p, 3), [1]);
        assert!(again(&mut p, 3).is_empty());
        let mut replies = Replies::on_the_spot();
        p.resolve(id(1), Outcome::Compact { revision: Revision(4) }, &mut replies);
        p.resolve(id(1), Outcome::Compact { revision: Revision(5) }, &mut replies);
        replies.give_here();
        assert_eq!(result.try_recv(), Ok(Ok(Outcome::Compact { revision: Revision(4) })));
        assert_eq!(p.len(), 0);
    }
}
