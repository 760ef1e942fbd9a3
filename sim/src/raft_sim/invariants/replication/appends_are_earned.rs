//! The number of appends that a leader sends to a peer is bounded by the progress that it makes.
//! Otherwise each delayed rejection could trigger a resend of the whole window, which the follower
//! may reject again, until the network carries little else. The cluster can still commit during
//! such a storm, so no other check notices it (Raft seed 200199946 sent 600 messages per entry).

use std::collections::BTreeMap;

use mainstay_raft::{AppendResponse, Envelope, Input, Message};
use mainstay_types::{Index, NodeId, Term};

use crate::raft_sim::invariants::{Broken, Oracle, Verdict};

/// How many appends a leader may send before it has earned any.
const INITIAL_ALLOWANCE: u64 = 32;

/// How many appends each earned credit allows. An entry is sent once, and again if a later append
/// overtook it and was rejected. The network may also duplicate requests and responses. The rest is
/// slack.
const APPENDS_PER_CREDIT: u64 = 8;

/// The appends that a leader has sent to one peer in one term, and the credits that it has earned.
#[derive(Debug, Default)]
pub(in crate::raft_sim) struct Flow {
    appends: u64,
    earned: u64,
    matched: Index,
    commit: Index,
}

/// Keyed by `(term, leader, peer)`.
pub(in crate::raft_sim) type Flows = BTreeMap<(Term, NodeId, NodeId), Flow>;

pub(in crate::raft_sim) fn appends_are_earned(oracle: &mut Oracle, envelope: &Envelope) -> Verdict {
    let Envelope { from, to, term, message } = envelope;
    let Message::Append { commit, .. } = message else { return Ok(()) };
    let flow = oracle.flows.entry((*term, *from, *to)).or_default();
    flow.appends += 1;
    // A new commit index earns a credit, because the leader announces it without waiting for the
    // peer.
    if *commit > flow.commit {
        flow.commit = *commit;
        flow.earned += 1;
    }
    let Flow { appends, earned, .. } = *flow;
    must!(
        "appends_are_earned",
        appends <= INITIAL_ALLOWANCE + APPENDS_PER_CREDIT * earned,
        "{from} has sent {to} {appends} appends in {term}, but only {earned} had a cause"
    );
    Ok(())
}

/// Credits leader `id`, whose term is `term`, if `input` justifies another append: an
/// acknowledgement of new entries, a heartbeat response, a connection failure or the end of a
/// snapshot transfer.
pub(in crate::raft_sim) fn note_heard(oracle: &mut Oracle, id: NodeId, term: Term, input: &Input) {
    let peer = match input {
        Input::Message(envelope) if envelope.term == term => envelope.from,
        Input::PeerConnectionLost(peer) | Input::PeerUnreachable(peer) => *peer,
        Input::SnapshotSent { to, .. } => *to,
        _ => return,
    };
    let Some(flow) = oracle.flows.get_mut(&(term, id, peer)) else { return };
    let Input::Message(envelope) = input else {
        flow.earned += 1;
        return;
    };
    match &envelope.message {
        Message::AppendResponse(AppendResponse::Accept { matched }) if *matched > flow.matched => {
            flow.earned += 1;
            flow.matched = *matched;
        }
        Message::HeartbeatResponse { .. } => flow.earned += 1,
        _ => {}
    }
}
