//! Transfers of leadership: when an operator wants one, and before a leader stops.
//!
//! The core does the work (`raft/node/transfer.rs`). This module decides when a transfer begins and
//! how long its caller waits for it. Its log lines have etcd's messages and fields.
//!
//! Invariant: a leader that stops waits until it knows the next leader, unless that takes too long.
//! The next leader may need its vote.

use std::cmp::Reverse;
use std::time::Duration;

use mainstay_errors::ServeError;
use mainstay_raft::{Node, Role};
use mainstay_runtime::{Instant, buggify};
use mainstay_types::{NodeId, hex};
use tokio::sync::oneshot;
use tracing::{info, warn};

use crate::driver::Settings;
use crate::driver::consensus::Consensus;

/// How long a leader that stops waits for the next one. A transfer that works takes milliseconds.
const STOP_TRANSFER_MAX: Duration = Duration::from_secs(2);

/// A transfer that an operator waits for.
struct Transfer {
    to: NodeId,
    began: Instant,
    deadline: Instant,
    reply: oneshot::Sender<Result<(), ServeError>>,
}

/// The state of a member that has to stop.
struct Stopping {
    /// `None` unless this member led, and had a voter to hand over to.
    transfer: Option<LastTransfer>,
    done: oneshot::Sender<()>,
}

/// The transfer with which a leader stops.
#[derive(Clone, Copy)]
struct LastTransfer {
    began: Instant,
    deadline: Instant,
}

/// The transfers that an operator, a periodic task or a stop waits for.
#[derive(Default)]
pub(in crate::driver) struct Transfers {
    requested: Option<Transfer>,
    stopping: Option<Stopping>,
}

impl Transfers {
    /// Transfers leadership to another voter, because an operator wants it.
    pub(in crate::driver) fn start(
        &mut self,
        to: NodeId,
        reply: oneshot::Sender<Result<(), ServeError>>,
        now: Instant,
        settings: &Settings,
        consensus: &mut Consensus,
    ) {
        let node = consensus.node();
        if node.role() != Role::Leader {
            let _ = reply.send(Err(ServeError::NotLeader));
            return;
        }
        if to == node.id() {
            let _ = reply.send(Ok(()));
            return;
        }
        if !node.conf_state().is_voter(to) {
            let _ = reply.send(Err(ServeError::BadTransferee));
            return;
        }

        log_start(node.id(), to);
        consensus.transfer_to(to);
        if let Some(earlier) = self.requested.take() {
            let _ = earlier.reply.send(Err(ServeError::TransferTimeout));
        }
        let time_limit =
            buggify!("driver_gives_up_a_transfer", Duration::ZERO, settings.request_timeout);
        self.requested = Some(Transfer { to, began: now, deadline: now + time_limit, reply });
    }

    /// Responds to the operator if the transfer takes too long.
    pub(in crate::driver) fn expire(&mut self, now: Instant) {
        if let Some(late) = self.requested.take_if(|transfer| transfer.deadline <= now) {
            let _ = late.reply.send(Err(ServeError::TransferTimeout));
        }
    }

    /// Notes that this member must stop. If it leads, returns the voter to which the caller should
    /// first transfer leadership.
    pub(in crate::driver) fn start_stop(
        &mut self,
        done: oneshot::Sender<()>,
        now: Instant,
        consensus: &Consensus,
    ) -> Option<NodeId> {
        let transferee = choose_transferee(consensus);
        let transfer = LastTransfer { began: now, deadline: now + STOP_TRANSFER_MAX };
        self.stopping = Some(Stopping { transfer: transferee.is_some().then_some(transfer), done });
        transferee
    }

    pub(in crate::driver) fn is_stopping(&self) -> bool {
        self.stopping.is_some()
    }

    /// Tells whether a stop was requested, and its leadership transfer, if any, has ended or timed
    /// out.
    pub(in crate::driver) fn may_stop(&self, now: Instant, node: &Node) -> bool {
        let Some(stopping) = &self.stopping else { return false };
        let Some(LastTransfer { began, deadline }) = stopping.transfer else { return true };
        if let Some(leader) = node.leader().filter(|leader| *leader != node.id()) {
            log_end(node.id(), leader, now - began);
            return true;
        }
        if now >= deadline {
            let error = ServeError::TransferTimeout;
            warn!(local_member_id = hex(node.id()), %error, "leadership transfer failed");
        }
        now >= deadline
    }

    /// Updates the pending leadership transfers after this member has stepped down. `leader` is the
    /// new leader, if already known.
    pub(in crate::driver) fn lost_leadership_to(
        &mut self,
        leader: Option<NodeId>,
        now: Instant,
        settings: &Settings,
    ) {
        if let Some(Stopping { transfer: Some(transfer), .. }) = &mut self.stopping {
            // This member has stepped down, so wait at most one election timeout for the next
            // leader.
            transfer.deadline = transfer.deadline.min(now + settings.election_timeout());
        }
        let Some(leader) = leader else { return };
        let Some(transfer) = self.requested.take() else { return };
        let moved = leader == transfer.to;
        if moved {
            log_end(settings.id, leader, now - transfer.began);
        }
        let _ = transfer.reply.send(if moved { Ok(()) } else { Err(ServeError::TransferTimeout) });
    }

    /// Responds to the operator, because the member stops.
    pub(in crate::driver) fn stop(&mut self) {
        if let Some(transfer) = self.requested.take() {
            let _ = transfer.reply.send(Err(ServeError::Stopped));
        }
    }

    /// Tells the caller who wanted this member to stop that it has stopped.
    pub(in crate::driver) fn stopped(self) {
        if let Some(stopping) = self.stopping {
            let _ = stopping.done.send(());
        }
    }

    /// Asserts that only a leader has a transfer that an operator waits for.
    pub(in crate::driver) fn check(&self, node: &Node) {
        let Some(transfer) = &self.requested else { return };
        assert_ne!(transfer.to, node.id(), "a transfer to this member itself");
        let knows_another = node.leader().is_some_and(|leader| leader != node.id());
        assert!(!knows_another, "the transfer to {} has ended, and its caller waits", transfer.to);
    }
}

/// Returns the voter to which this member hands over before it stops, and logs the decision.
/// Connected voters are preferred, then one that is no arbiter and has all committed entries, and
/// then the longest log.
fn choose_transferee(consensus: &Consensus) -> Option<NodeId> {
    let node = consensus.node();
    if node.role() != Role::Leader {
        info!(
            local_member_id = hex(node.id()),
            current_leader_member_id = node.leader().map(hex),
            "skipped leadership transfer; local server is not leader"
        );
        return None;
    }

    let connected = consensus.transport().connected();
    let voters = node.matched().filter(|(id, _)| node.conf_state().is_voter(*id));
    let best = voters.max_by_key(|&(id, matched)| {
        let would_stay = matched >= node.commit() && !consensus.transport().is_arbiter(id);
        (connected.contains_key(&id), would_stay, matched, Reverse(id))
    });
    let Some((transferee, _)) = best else {
        info!(
            local_member_id = hex(node.id()),
            current_leader_member_id = hex(node.id()),
            "skipped leadership transfer for single voting member cluster"
        );
        return None;
    };
    if buggify!("driver_stops_without_handing_over") {
        return None;
    }
    log_start(node.id(), transferee);
    Some(transferee)
}

fn log_start(own: NodeId, to: NodeId) {
    info!(
        local_member_id = hex(own),
        current_leader_member_id = hex(own),
        transferee_member_id = hex(to),
        "leadership transfer starting"
    );
}

fn log_end(own: NodeId, leader: NodeId, took: Duration) {
    info!(
        local_member_id = hex(own),
        old_leader_member_id = hex(own),
        new_leader_member_id = hex(leader),
        ?took,
        "leadership transfer finished"
    );
}
