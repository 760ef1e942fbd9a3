//! The messages that a leader hears account for the appends that it sends. Otherwise each late
//! rejection could make the leader send a whole window of appends again, and the follower may
//! reject each of them in turn. The network then carries little else. A cluster may still make
//! progress, so no other check sees it (Raft seed 200199946: 600 messages for each entry).

use std::collections::BTreeMap;

use mainstay_raft::{AppendResponse, Envelope, Input, Message};
use mainstay_types::{Index, NodeId, Term};

use crate::raft_sim::invariants::{Broken, Oracle, Verdict};

/// What a leader may send before it has heard anything.
const AT_FIRST: u64 = 32;

/// How many appends each message from a peer may cause. The leader sends the entry itself, and
/// sends it again after the peer has rejected a later append that arrived first. The network also
/// copies requests and responses. The rest is reserve.
const EACH: u64 = 8;

/// The appends that a leader has sent to a peer in a term.
#[derive(Debug, Default)]
pub(in crate::raft_sim) struct Flow {
    appends: u64,
    earned: u64,
    matched: Index,
    commit: Index,
}

/// All of them.
pub(in crate::raft_sim) type Flows = BTreeMap<(Term, NodeId, NodeId), Flow>;

/// Checks a message before the node sends it.
pub(in crate::raft_sim) fn appends_are_earned(oracle: &mut Oracle, envelope: &Envelope) -> Verdict {
    let Envelope { from, to, term, message } = envelope;
    let Message::Append { commit, .. } = message else { return Ok(()) };
    let flow = oracle.flows.entry((*term, *from, *to)).or_default();
    flow.appends += 1;
    // A leader reports a commit at once, whether or not the peer has responded.
    if *commit > flow.commit {
        flow.commit = *commit;
        flow.earned += 1;
    }
    let Flow { appends, earned, .. } = *flow;
    must!(
        "appends_are_earned",
        appends <= AT_FIRST + EACH * earned,
        "{from} has sent {to} {appends} appends in {term}, but only {earned} had a cause"
    );
    Ok(())
}

/// Notes each message that a node hears, with the node's term, when it arrives for the first time.
/// Also notes the other events that make a leader ask again.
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
