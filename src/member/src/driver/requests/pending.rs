//! Everybody who waits for a response that needs the consensus: clients with proposals and reads,
//! operators who change the members, and the leader's lease clock.
//!
//! [`RequestIds`] lead from an applied entry back to its caller. Each kind of caller has a module
//! of its own: [`backpressure`](super::backpressure), [`proposals`](super::proposals),
//! [`reads`](super::reads), [`changes`](crate::driver::membership::changes) and
//! [`leases`](super::leases).
//!
//! Invariants:
//! - Every caller gets one response, or learns from its closed channel that the member has stopped.
//! - A caller gets its response after the events of its entry are published. So when a client knows
//!   the revision of its write, the watch hub has reached that revision too.
//! - No response waits longer than until the end of the driver's turn.

use std::sync::Arc;
use std::time::Duration;

use mainstay_audit::Audit;
use mainstay_budget::Pool;
use mainstay_command::{Command, Op};
use mainstay_errors::ServeError;
use mainstay_metrics::Metrics;
use mainstay_raft::{
    Entry, Node, Payload, Proposal, ReadFailure, ReadId, Ready, RejectedProposal, Role,
};
use mainstay_runtime::{Instant, Runtime, buggify};
use mainstay_store::auth::Principal;
use mainstay_store::cluster::Change;
use mainstay_store::machine::{Applied, Reader};
use mainstay_types::{Index, Term};

use super::backpressure::{Proposed, Requests};
use super::leases::LeaderLeases;
use super::proposals::Proposals;
use super::reads::Reads;
use super::replies::Replies;
use crate::driver::Settings;
use crate::driver::event::MembersReply;
use crate::driver::membership::changes::MembershipChanges;
use crate::driver::timeout_cause::TimeoutCause;
use crate::request_ids::RequestIds;

/// How long a call waits for a membership change. Callers usually give up earlier.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);

/// The pause before the driver repeats a failed request for a read index. The value is etcd's.
const READ_RETRY: Duration = Duration::from_millis(500);

/// The shorter pause before retrying a ReadIndex request that failed because the leader changed.
const NEXT_LEADER_RETRY: Duration = Duration::from_millis(10);

/// All callers of one member. See the module docs.
pub(in crate::driver) struct PendingRequests {
    ids: Arc<RequestIds>,
    requests: Requests,
    proposals: Proposals,
    reads: Reads,
    membership_changes: MembershipChanges,
    leases: LeaderLeases,
    replies: Replies,
    request_timeout: Duration,
    metrics: Arc<Metrics>,
    audit: Audit,
}

impl PendingRequests {
    pub(in crate::driver) fn new(runtime: &Runtime, settings: &Settings) -> Self {
        Self {
            ids: Arc::new(RequestIds::new(settings.id, settings.boot)),
            requests: Requests::new(settings.budget.limit(Pool::Log), settings.priority_requests),
            proposals: Proposals::default(),
            reads: Reads::default(),
            membership_changes: MembershipChanges::default(),
            leases: LeaderLeases::new(settings.lease_clock),
            replies: Replies::new(runtime),
            request_timeout: settings.request_timeout,
            metrics: settings.metrics.clone(),
            audit: settings.audit.clone(),
        }
    }

    pub(in crate::driver) fn ids(&self) -> Arc<RequestIds> {
        self.ids.clone()
    }

    /// Returns the queued proposals, which have not been passed to the node yet.
    pub(in crate::driver) fn requests(&mut self) -> &mut Requests {
        &mut self.requests
    }

    /// Returns the proposals that were passed to the node and await their outcome.
    pub(in crate::driver) fn proposals(&mut self) -> &mut Proposals {
        &mut self.proposals
    }

    pub(in crate::driver) fn reads(&mut self) -> &mut Reads {
        &mut self.reads
    }

    /// Returns the lease clock and the callers that wait for it.
    pub(in crate::driver) fn leases(&mut self) -> &mut LeaderLeases {
        &mut self.leases
    }

    /// Registers a client's proposal and returns it. Pass it to the node while the term is still
    /// `term`. Returns `None` if the caller has given up.
    pub(in crate::driver) fn propose(
        &mut self,
        proposed: Proposed,
        now: Instant,
        term: Term,
    ) -> Option<Proposal> {
        if proposed.reply.is_closed() {
            // The caller gave up while this member was busy. It may already have reported an error
            // to its client.
            return None;
        }
        if buggify!("driver_is_overloaded") {
            proposed.reply.send(Err(ServeError::TooManyRequests));
            return None;
        }
        Some(self.proposals.add(proposed, now + self.request_timeout, term))
    }

    /// Returns the proposal for an operation that no client waits for.
    pub(in crate::driver) fn propose_own(&mut self, op: Op) -> Proposal {
        let id = self.ids.next();
        self.leases.proposed(id, &op);
        let command = Command::own(id, op);
        let payload = Payload::Command(command.encode());
        Proposal { id: RequestIds::proposal(id), payload }
    }

    /// Returns the proposal for a change of the members, unless its caller has given up.
    pub(in crate::driver) fn propose_change(
        &mut self,
        change: &Change,
        by: Option<&Principal>,
        reply: MembersReply,
        now: Instant,
        term: Term,
    ) -> Option<Proposal> {
        if reply.is_closed() {
            return None;
        }
        let id = self.ids.next();
        let deadline = now + CHANGE_TIMEOUT;
        Some(self.membership_changes.add(id, change, by, reply, deadline, term))
    }

    /// Returns the proposals that were lost. Pass them to the node again while the term is `term`.
    pub(in crate::driver) fn propose_again(&mut self, term: Term) -> Vec<Proposal> {
        self.proposals.retry(term)
    }

    /// Handles a proposal that the node did not accept.
    pub(in crate::driver) fn rejected(&mut self, rejected: RejectedProposal, now: Instant) {
        let Some(id) = self.ids.rejected(rejected.id) else { return };
        let was_change = self.membership_changes.rejected(id, rejected.reason);
        if was_change {
            return;
        }
        self.leases.rejected(id, now);
        self.proposals.rejected(id);
    }

    /// Returns the id of one ReadIndex request for all new linearizable reads and lease renewals.
    /// The caller passes it to the Raft node. Returns `None` if nothing needs a request.
    pub(in crate::driver) fn ask_for_read(&mut self, now: Instant) -> Option<ReadId> {
        let id = match self.reads.ask(now) {
            Some(id) => id,
            None if self.leases.needs_quorum() => self.reads.next_id(),
            None => return None,
        };
        self.leases.quorum_asked(id);
        Some(id)
    }

    /// Passes the ReadIndex results in `ready` to the waiting reads and lease renewals. Reads whose
    /// index is at most `applied` are released at once.
    pub(in crate::driver) fn on_read_indexes(
        &mut self,
        ready: &Ready,
        applied: Index,
        now: Instant,
    ) {
        for read in &ready.reads {
            self.leases.quorum_confirmed(read.id, &mut self.replies);
            if buggify!("driver_asks_for_reads_again") {
                self.reads.failed(read.id, now + READ_RETRY);
            } else {
                self.reads.confirm(read.id, read.index);
            }
        }
        self.reads.applied(applied, &mut self.replies);
        for failed in &ready.failed_reads {
            self.metrics.reads_failed.inc();
            self.leases.quorum_failed(failed.id);
            let pause = match failed.reason {
                ReadFailure::LeaderChanged => NEXT_LEADER_RETRY,
                ReadFailure::NoLeader | ReadFailure::Timeout => READ_RETRY,
            };
            self.reads.failed(failed.id, now + pause);
        }
    }

    /// Handles the outcomes of applied entries, whose events are already published.
    pub(in crate::driver) fn applied(
        &mut self,
        entries: &[Entry],
        applied: &mut Applied,
        reader: &Reader,
        node: &Node,
        now: Instant,
    ) {
        self.leases.applied(&applied.leases, applied.position.index, now);
        let leads = node.role() == Role::Leader;
        if leads {
            self.leases.lead_if_first(reader, entries, node, now);
        }

        // A leader that has removed itself holds its response back while it waits for a successor.
        let hold = applied.membership_changed && leads && reader.members().is_removed(node.id());
        let outcomes = std::mem::take(&mut applied.outcomes).into_iter();
        let mut released = std::mem::take(&mut applied.released).into_iter().peekable();
        for (id, outcome) in outcomes.filter(|(id, _)| self.ids.made(*id)) {
            if self.audit.is_on() {
                let (_, keys) = released.next_if(|(by, _)| *by == id).unwrap_or_default();
                match self.proposals.audited(id) {
                    Some(entry) => entry.applied(&outcome, keys),
                    None => self.audit.note_expiry(&outcome, keys),
                }
            }
            self.leases.resolved(id);
            self.membership_changes.applied(id, &outcome, reader, hold);
            self.proposals.resolve(id, outcome, &mut self.replies);
        }
    }

    /// Opens the read barriers that wait for entries up to `applied`.
    pub(in crate::driver) fn open_reads(&mut self, applied: Index) {
        self.reads.applied(applied, &mut self.replies);
    }

    /// Handles the first applied entry of a new term. Proposals of earlier terms that still wait
    /// are lost.
    pub(in crate::driver) fn term_began(&mut self, term: Term) {
        self.proposals.term_began(term);
        self.membership_changes.term_began(term);
    }

    /// Handles an installed snapshot, which may already include the effects of pending proposals.
    pub(in crate::driver) fn snapshot_installed(&mut self) {
        self.proposals.snapshot_installed();
        self.membership_changes.snapshot_installed();
    }

    pub(in crate::driver) fn told_removed(&mut self, reader: &Reader) {
        self.membership_changes.told_removed(reader);
    }

    /// Tells whether responses about membership changes are held back, because this leader was
    /// removed.
    pub(in crate::driver) fn holds_responses(&self) -> bool {
        self.membership_changes.holds()
    }

    pub(in crate::driver) fn release_responses(&mut self) {
        self.membership_changes.release();
    }

    /// Sends the responses that were collected in this turn.
    pub(in crate::driver) fn send_responses(&mut self) {
        self.replies.end_turn();
    }

    /// Returns the next time at which a read asks again or the lease clock has something to do.
    pub(in crate::driver) fn wake_at(&self) -> Option<Instant> {
        self.reads.wake_at().into_iter().chain(self.leases.wake_at()).min()
    }

    /// Fails the requests whose deadline has passed. `seen` returns what this member knows about
    /// the probable cause.
    pub(in crate::driver) fn expire(&mut self, now: Instant, seen: impl Fn() -> TimeoutCause) {
        let mut timeout_cause = None;
        let late = self.proposals.expire(now, |deadline| {
            let since = Instant(deadline.0.saturating_sub(self.request_timeout));
            timeout_cause.get_or_insert_with(&seen).reason(since)
        });
        let late_in_queue = self.requests.expire(now);
        self.metrics.proposals_failed.add_len(late + late_in_queue);
        let late_reads = self.reads.expire(now);
        self.metrics.reads_late.add_len(late_reads);
        self.membership_changes.expire(now);
    }

    /// Publishes the number of waiting proposals.
    pub(in crate::driver) fn count(&self) {
        self.metrics.proposals_pending.set(self.proposals.len() + self.requests.len());
    }

    /// Responds to everybody, because the member stops.
    pub(in crate::driver) fn stop(&mut self) {
        self.requests.stop();
        self.proposals.stop();
        self.reads.stop();
        self.membership_changes.stop();
        self.leases.stop();
    }

    /// Asserts the invariants of the module and of its parts at the end of a turn.
    pub(in crate::driver) fn check(&self, node: &Node) {
        self.requests.check();
        self.proposals.check();
        self.reads.check(node.applied());
        self.membership_changes.check(node.term());
        self.leases.check((node.role() == Role::Leader).then(|| node.term()));
        self.replies.check();
    }
}
