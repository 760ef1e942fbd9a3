//! Membership changes that were requested at this member and wait to be applied.
//!
//! The entry has etcd's format. The machine adds the request id to the entry's context, and this id
//! leads to the waiter.
//!
//! Invariant: every waiter gets exactly one response. The possible responses are:
//! - the members after the change
//! - the machine's rejection
//! - the information that the change will never be applied, because Raft rejected it or lost it
//!   with a leader (see [`proposals`](crate::driver::requests::proposals))
//! - a timeout, after which the change may still be applied
//!
//! This module never repeats a proposal. The caller decides that (`ClusterLink::change_members`),
//! because it knows whether the change is still wanted and still safe.
//!
//! A leader that removed itself may be the only member that knows that the removal is committed.
//! After a success message, an operator may delete its disk. In a cluster of two, the other member
//! would then wait for its vote forever. To prevent that, the success message is held back until
//! another member leads, or for a limited time ([`MembershipChanges::release`]).

use mainstay_command::{Outcome, RequestId};
use mainstay_errors::ServeError;
use mainstay_raft::{Payload, Proposal, Rejection as RaftRejection};
use mainstay_runtime::Instant;
use mainstay_store::auth::Principal;
use mainstay_store::cluster::Change;
use mainstay_store::machine::{Reader, conf_change, conf_change_by};
use mainstay_types::Term;

use crate::driver::event::{MembersReply, MembersResult};
use crate::request_ids::RequestIds;

struct Waiter {
    id: RequestId,
    reply: MembersReply,
    deadline: Instant,
    /// Whether the change removes this member.
    is_leaving: bool,
    /// The term in which Raft accepted the change. `None` if a snapshot was installed since, which
    /// may contain the change.
    taken: Option<Term>,
}

/// The callers that wait for a membership change.
#[derive(Default)]
pub(crate) struct MembershipChanges {
    waiting: Vec<Waiter>,
    /// The responses that a removed leader holds back while it waits for a successor.
    held: Vec<HeldResponse>,
}

struct HeldResponse {
    reply: MembersReply,
    result: MembersResult,
}

impl MembershipChanges {
    /// Registers a caller, and returns the proposal for its change. Pass the proposal to the Raft
    /// node while the term is still `term`.
    pub(crate) fn add(
        &mut self,
        id: RequestId,
        change: &Change,
        by: Option<&Principal>,
        reply: MembersReply,
        deadline: Instant,
        term: Term,
    ) -> Proposal {
        assert!(self.waiting.iter().all(|waiter| waiter.id != id), "two callers wait for {id}");
        let is_leaving = matches!(change, Change::Remove(member) if *member == id.member);
        self.waiting.push(Waiter { id, reply, deadline, is_leaving, taken: Some(term) });
        let payload = Payload::ConfChange(match by {
            Some(client) => conf_change_by(change, id, client),
            None => conf_change(change, Some(id)),
        });
        Proposal { id: RequestIds::proposal(id), payload }
    }

    /// Handles a rejected proposal. Returns whether it was a membership change requested at this
    /// member.
    pub(crate) fn rejected(&mut self, id: RequestId, reason: RaftRejection) -> bool {
        let Some(at) = self.waiting.iter().position(|waiter| waiter.id == id) else {
            return false;
        };
        let result = match reason {
            RaftRejection::ConfChangeInvalid => Err(ServeError::Deadline),
            _ => Ok(None),
        };
        let _ = self.waiting.remove(at).reply.send(result);
        true
    }

    /// Handles the first applied entry of `term`. Changes from earlier terms can no longer be
    /// applied, so their callers get `Ok(None)` and may retry.
    pub(crate) fn term_began(&mut self, term: Term) {
        let is_lost = |waiter: &mut Waiter| waiter.taken.is_some_and(|taken| taken < term);
        for waiter in self.waiting.extract_if(.., is_lost) {
            let _ = waiter.reply.send(Ok(None));
        }
    }

    /// Handles an installed snapshot. It may include pending changes, so `term_began` must no
    /// longer report them as lost.
    pub(crate) fn snapshot_installed(&mut self) {
        self.waiting.iter_mut().for_each(|waiter| waiter.taken = None);
    }

    /// Responds to the local caller, if any, that waits for the applied change `id`. If `hold` is
    /// set, the response waits for `release`.
    pub(crate) fn applied(
        &mut self,
        id: RequestId,
        outcome: &Outcome,
        reader: &Reader,
        hold: bool,
    ) {
        let Some(at) = self.waiting.iter().position(|waiter| waiter.id == id) else { return };
        let result = match outcome {
            Outcome::Rejected(rejection, at) => Err(ServeError::Rejected(rejection.clone(), *at)),
            _ => Ok(Some(reader.members().members().cloned().collect())),
        };
        let reply = self.waiting.remove(at).reply;
        if hold {
            self.held.push(HeldResponse { reply, result });
        } else {
            let _ = reply.send(result);
        }
    }

    /// Reports success to the callers that asked for this member's removal, after a peer has
    /// confirmed it. This member may never learn that the entry is committed.
    pub(crate) fn told_removed(&mut self, reader: &Reader) {
        for waiter in self.waiting.extract_if(.., |waiter| waiter.is_leaving) {
            let members = reader.members();
            let others = members.members().filter(|member| member.id != waiter.id.member);
            let _ = waiter.reply.send(Ok(Some(others.cloned().collect())));
        }
    }

    /// Asserts that no change counts as accepted in a term that the node has not reached.
    pub(crate) fn check(&self, term: Term) {
        let early = self.waiting.iter().find(|waiter| waiter.taken > Some(term));
        assert!(early.is_none(), "{:?} waits in {term}", early.map(|waiter| waiter.id));
    }

    /// Tells whether responses are held back.
    pub(crate) fn holds(&self) -> bool {
        !self.held.is_empty()
    }

    pub(crate) fn release(&mut self) {
        for HeldResponse { reply, result } in self.held.drain(..) {
            let _ = reply.send(result);
        }
    }

    /// Responds to the waiters whose deadline has passed. Their changes may still be applied.
    pub(crate) fn expire(&mut self, now: Instant) {
        for waiter in self.waiting.extract_if(.., |waiter| waiter.deadline <= now) {
            let _ = waiter.reply.send(Err(ServeError::Timeout));
        }
    }

    /// Responds to all waiters, because the member stops.
    pub(crate) fn stop(&mut self) {
        let waiting = self.waiting.drain(..).map(|waiter| waiter.reply);
        for reply in waiting.chain(self.held.drain(..).map(|held| held.reply)) {
            let _ = reply.send(Err(ServeError::Stopped));
        }
    }
}
