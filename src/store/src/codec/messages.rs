//! The protobuf encoding of Raft's data. Entries and configurations use etcd's schema (`raftpb`),
//! and messages use Mainstay's own (`internal`).
//!
//! Invariants:
//! - Decoding an encoded value returns an equal value.
//! - Decoding bytes from a peer or a disk never panics. Invalid bytes are an error.
//!
//! A membership change is encoded as etcd's `ConfChange`. `ConfChangeV2` is neither written nor
//! accepted.

use bytes::Bytes;
use mainstay_proto::internal::append_response::Outcome;
use mainstay_proto::{internal as wire, raftpb, unknown_field};
use mainstay_raft::{
    AppendResponse, ConfChange, ConfChangeItem, ConfChangeKind, ConfState, Entry, Envelope,
    Message, Payload, Proposal, ProposalId, Rejection, SnapshotMeta,
};
use mainstay_types::{Index, LogPosition, NodeId, Term};
use prost::Message as _;

/// The bytes are not valid Raft data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The bytes are not a protobuf message of the expected type.
    #[error("malformed protobuf: {0}")]
    Protobuf(#[from] prost::DecodeError),
    #[error("missing field {0}")]
    Missing(&'static str),
    /// A number is unknown or not allowed here.
    #[error("unknown value in {0}")]
    Unknown(&'static str),
    /// An entry of the leader's log cannot be decoded, so this member cannot follow that log.
    #[error("entry {0} cannot be decoded: {1}")]
    Entry(LogPosition, Box<CodecError>),
}

/// The type of a normal entry in `raftpb`.
const NORMAL: i32 = raftpb::EntryType::EntryNormal as i32;
const CONF_CHANGE: i32 = raftpb::EntryType::EntryConfChange as i32;

/// A payload below this size is copied out of the receive buffer.
const COPIED_BYTES: usize = 8 << 10;

/// Encodes the payload of an entry. Returns its type in `raftpb` and its data.
pub fn encode_payload(payload: &Payload) -> (i32, Bytes) {
    match payload {
        Payload::Empty => (NORMAL, Bytes::new()),
        Payload::Command(data) => (NORMAL, data.clone()),
        Payload::ConfChange(change) => (CONF_CHANGE, encode_change(change)),
    }
}

pub fn decode_payload(kind: i32, data: Bytes) -> Result<Payload, CodecError> {
    match kind {
        NORMAL if data.is_empty() => Ok(Payload::Empty),
        // Copy a small payload: the log keeps it for a long time, and a slice would pin the whole
        // receive buffer.
        NORMAL if data.len() < COPIED_BYTES => Ok(Payload::Command(Bytes::copy_from_slice(&data))),
        NORMAL => Ok(Payload::Command(data)),
        CONF_CHANGE => decode_change(data).map(Payload::ConfChange),
        // This includes `EntryConfChangeV2`, which neither etcd nor Mainstay writes.
        _ => Err(CodecError::Unknown("entry type")),
    }
}

/// The `ConfChange` type for [`ConfChangeItem::Replace`], which etcd does not have. In such a
/// message, `node_id` holds the old member, and `id` the new learner.
const REPLACE: i32 = 100;

fn encode_change(change: &ConfChange) -> Bytes {
    use raftpb::ConfChangeType as Type;
    let message = |kind: i32, node: NodeId| raftpb::ConfChange {
        id: None,
        r#type: Some(kind),
        node_id: Some(node.0),
        context: Some(change.context.clone()),
    };
    let message = match change.kind {
        ConfChangeKind::Update => message(Type::ConfChangeUpdateNode as i32, NodeId(0)),
        ConfChangeKind::Member(item) => match item {
            ConfChangeItem::AddVoter(id) => message(Type::ConfChangeAddNode as i32, id),
            ConfChangeItem::AddLearner(id) => message(Type::ConfChangeAddLearnerNode as i32, id),
            ConfChangeItem::Remove(id) => message(Type::ConfChangeRemoveNode as i32, id),
            ConfChangeItem::Replace { old, new } => {
                raftpb::ConfChange { id: Some(new.0), ..message(REPLACE, old) }
            }
        },
    };
    Bytes::from(message.encode_to_vec())
}

/// Decodes the change to Raft's configuration. Returns `None` for a member update, which leaves the
/// voters and learners unchanged.
fn item(change: &raftpb::ConfChange) -> Result<Option<ConfChangeItem>, CodecError> {
    use raftpb::ConfChangeType as Type;
    let kind = change.r#type.unwrap_or(0);
    let id = NodeId(change.node_id.unwrap_or(0));
    if kind == REPLACE {
        let new = NodeId(change.id.ok_or(CodecError::Missing("id"))?);
        return Ok(Some(ConfChangeItem::Replace { old: id, new }));
    }
    Ok(match Type::try_from(kind).map_err(|_| CodecError::Unknown("change"))? {
        Type::ConfChangeAddNode => Some(ConfChangeItem::AddVoter(id)),
        Type::ConfChangeAddLearnerNode => Some(ConfChangeItem::AddLearner(id)),
        Type::ConfChangeRemoveNode => Some(ConfChangeItem::Remove(id)),
        Type::ConfChangeUpdateNode => None,
    })
}

fn decode_change(data: Bytes) -> Result<ConfChange, CodecError> {
    let message = raftpb::ConfChange::decode(data.clone())?;
    if unknown_field("raftpb.ConfChange", &message, &data).is_some() {
        return Err(CodecError::Unknown("change"));
    }
    let item = item(&message)?;
    let context = message.context.unwrap_or_default();
    Ok(match item {
        Some(item) => ConfChange::member(item, context),
        None => ConfChange::update(context),
    })
}

pub fn encode_conf_state(conf: &ConfState) -> raftpb::ConfState {
    let list = |ids: &std::collections::BTreeSet<NodeId>| ids.iter().map(|id| id.0).collect();
    raftpb::ConfState {
        voters: list(&conf.voters),
        learners: list(&conf.learners),
        ..raftpb::ConfState::default()
    }
}

/// Decodes a configuration.
///
/// # Errors
/// If it is a joint configuration, which only other programs make.
pub fn decode_conf_state(conf: raftpb::ConfState) -> Result<ConfState, CodecError> {
    if !conf.voters_outgoing.is_empty() || !conf.learners_next.is_empty() {
        return Err(CodecError::Unknown("configuration"));
    }
    let set = |ids: Vec<u64>| ids.into_iter().map(NodeId).collect();
    Ok(ConfState { voters: set(conf.voters), learners: set(conf.learners) })
}

fn encode_entry(entry: &Entry) -> raftpb::Entry {
    let (kind, data) = encode_payload(&entry.payload);
    raftpb::Entry {
        r#type: Some(kind),
        term: Some(entry.term.0),
        index: Some(entry.index.0),
        data: Some(data),
    }
}

fn decode_entry(entry: raftpb::Entry) -> Result<Entry, CodecError> {
    let term = Term(entry.term.unwrap_or(0));
    let index = Index(entry.index.unwrap_or(0));
    match decode_payload(entry.r#type.unwrap_or(NORMAL), entry.data.unwrap_or_default()) {
        Ok(payload) => Ok(Entry { term, index, payload }),
        Err(error) => Err(CodecError::Entry(LogPosition::new(index, term), Box::new(error))),
    }
}

fn position(at: LogPosition) -> Option<wire::Position> {
    Some(wire::Position { index: at.index.0, term: at.term.0 })
}

fn read_position(at: Option<wire::Position>) -> Result<LogPosition, CodecError> {
    let at = at.ok_or(CodecError::Missing("position"))?;
    Ok(LogPosition::new(Index(at.index), Term(at.term)))
}

const REJECTIONS: [(Rejection, i32); 7] = [
    (Rejection::NoLeader, 1),
    (Rejection::NotLeader, 2),
    (Rejection::TransferInProgress, 3),
    (Rejection::Overloaded, 4),
    (Rejection::ConfChangePending, 5),
    (Rejection::LeaderNotReady, 6),
    (Rejection::ConfChangeInvalid, 7),
];

pub fn encode(envelope: &Envelope) -> wire::RaftEnvelope {
    use wire::raft_envelope::Kind;
    let kind = match &envelope.message {
        Message::PreVote { next_term, last, commit } => Kind::PreVote(wire::PreVote {
            next_term: next_term.0,
            last: position(*last),
            commit: position(*commit),
        }),
        Message::PreVoteResponse { next_term, granted, commit } => {
            Kind::PreVoteResponse(wire::PreVoteResponse {
                next_term: next_term.0,
                granted: *granted,
                commit: position(*commit),
            })
        }
        Message::Vote { last, commit, transfer } => Kind::Vote(wire::Vote {
            last: position(*last),
            transfer: *transfer,
            commit: position(*commit),
        }),
        Message::VoteResponse { granted } => {
            Kind::VoteResponse(wire::VoteResponse { granted: *granted })
        }
        Message::Append { prev, entries, commit } => Kind::Append(wire::Append {
            prev: position(*prev),
            entries: entries.iter().map(encode_entry).collect(),
            commit: commit.0,
        }),
        Message::AppendResponse(response) => {
            let outcome = match response {
                AppendResponse::Accept { matched } => Outcome::Matched(matched.0),
                AppendResponse::Reject { prev, hint } => Outcome::Reject(wire::AppendReject {
                    prev_index: prev.0,
                    hint: position(*hint),
                }),
            };
            Kind::AppendResponse(wire::AppendResponse { outcome: Some(outcome) })
        }
        Message::Heartbeat { commit, round } => {
            Kind::Heartbeat(wire::Heartbeat { commit: commit.0, round: *round })
        }
        Message::HeartbeatResponse { round } => {
            Kind::HeartbeatResponse(wire::HeartbeatResponse { round: *round })
        }
        Message::InstallSnapshot { meta } => Kind::InstallSnapshot(wire::InstallSnapshot {
            position: position(meta.position),
            conf_state: Some(encode_conf_state(&meta.conf_state)),
        }),
        Message::Propose { proposals } => Kind::Propose(wire::Propose {
            proposals: proposals.iter().map(encode_proposal).collect(),
        }),
        Message::ProposeRejected { id, reason } => {
            let reason = REJECTIONS.iter().find(|(r, _)| r == reason).map_or(0, |(_, n)| *n);
            Kind::ProposeRejected(wire::ProposeRejected { id: id.sequence, reason, boot: id.boot })
        }
        Message::ReadIndex { forward } => Kind::ReadIndex(wire::ReadIndex { forward: *forward }),
        Message::ReadIndexResponse { forward, index } => {
            Kind::ReadIndexResponse(wire::ReadIndexResponse {
                forward: *forward,
                index: index.map(Index::get),
            })
        }
        Message::TimeoutNow => Kind::TimeoutNow(wire::TimeoutNow {}),
        Message::NewerTerm => Kind::NewerTerm(wire::NewerTerm {}),
    };
    wire::RaftEnvelope {
        from: envelope.from.0,
        to: envelope.to.0,
        term: envelope.term.0,
        kind: Some(kind),
    }
}

fn encode_proposal(proposal: &Proposal) -> wire::Proposal {
    let (kind, data) = encode_payload(&proposal.payload);
    let entry = raftpb::Entry { r#type: Some(kind), term: None, index: None, data: Some(data) };
    wire::Proposal { id: proposal.id.sequence, entry: Some(entry), boot: proposal.id.boot }
}

fn decode_proposal(proposal: wire::Proposal) -> Result<Proposal, CodecError> {
    let entry = proposal.entry.ok_or(CodecError::Missing("entry"))?;
    let payload = decode_payload(entry.r#type.unwrap_or(NORMAL), entry.data.unwrap_or_default())?;
    Ok(Proposal { id: ProposalId { boot: proposal.boot, sequence: proposal.id }, payload })
}

pub fn decode(envelope: wire::RaftEnvelope) -> Result<Envelope, CodecError> {
    use wire::raft_envelope::Kind;
    let message = match envelope.kind.ok_or(CodecError::Missing("kind"))? {
        Kind::PreVote(m) => Message::PreVote {
            next_term: Term(m.next_term),
            last: read_position(m.last)?,
            commit: read_position(m.commit)?,
        },
        Kind::PreVoteResponse(m) => Message::PreVoteResponse {
            next_term: Term(m.next_term),
            granted: m.granted,
            commit: read_position(m.commit)?,
        },
        Kind::Vote(m) => Message::Vote {
            last: read_position(m.last)?,
            commit: read_position(m.commit)?,
            transfer: m.transfer,
        },
        Kind::VoteResponse(m) => Message::VoteResponse { granted: m.granted },
        Kind::Append(m) => Message::Append {
            prev: read_position(m.prev)?,
            entries: m.entries.into_iter().map(decode_entry).collect::<Result<_, _>>()?,
            commit: Index(m.commit),
        },
        Kind::AppendResponse(m) => {
            Message::AppendResponse(match m.outcome.ok_or(CodecError::Missing("outcome"))? {
                Outcome::Matched(matched) => AppendResponse::Accept { matched: Index(matched) },
                Outcome::Reject(reject) => AppendResponse::Reject {
                    prev: Index(reject.prev_index),
                    hint: read_position(reject.hint)?,
                },
            })
        }
        Kind::Heartbeat(m) => Message::Heartbeat { commit: Index(m.commit), round: m.round },
        Kind::HeartbeatResponse(m) => Message::HeartbeatResponse { round: m.round },
        Kind::ReadIndex(m) => Message::ReadIndex { forward: m.forward },
        Kind::ReadIndexResponse(m) => {
            Message::ReadIndexResponse { forward: m.forward, index: m.index.map(Index) }
        }
        Kind::Propose(m) => Message::Propose {
            proposals: m.proposals.into_iter().map(decode_proposal).collect::<Result<_, _>>()?,
        },
        Kind::ProposeRejected(m) => {
            let reason = REJECTIONS.iter().find(|(_, n)| *n == m.reason);
            let (reason, _) = reason.ok_or(CodecError::Unknown("rejection"))?;
            Message::ProposeRejected {
                id: ProposalId { boot: m.boot, sequence: m.id },
                reason: *reason,
            }
        }
        Kind::TimeoutNow(_) => Message::TimeoutNow,
        Kind::NewerTerm(_) => Message::NewerTerm,
        Kind::InstallSnapshot(m) => Message::InstallSnapshot {
            meta: SnapshotMeta {
                position: read_position(m.position)?,
                conf_state: decode_conf_state(
                    m.conf_state.ok_or(CodecError::Missing("configuration"))?,
                )?,
            },
        },
    };
    Ok(Envelope {
        from: NodeId(envelope.from),
        to: NodeId(envelope.to),
        term: Term(envelope.term),
        message,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(term))
    }

    fn entry(index: u64, payload: Payload) -> Entry {
        Entry { term: Term(3), index: Index(index), payload }
    }

    fn every_message() -> Vec<Message> {
        use ConfChangeItem::{AddLearner, AddVoter, Remove};
        let context = Bytes::from_static(b"{}");
        let change = |item| Payload::ConfChange(ConfChange::member(item, context.clone()));
        let entries = vec![
            entry(1, Payload::Empty),
            entry(2, Payload::Command(Bytes::from_static(b"put"))),
            entry(3, change(AddLearner(NodeId(7)))),
            entry(4, change(AddVoter(NodeId(4)))),
            entry(5, change(Remove(NodeId(1)))),
            entry(6, Payload::ConfChange(ConfChange::update(context.clone()))),
        ];
        let mut conf_state = ConfState::of_voters([NodeId(3), NodeId(4)]);
        conf_state.learners.insert(NodeId(2));
        let proposals = entries
            .iter()
            .zip(1..)
            .map(|(e, sequence)| Proposal {
                id: ProposalId { boot: 2, sequence },
                payload: e.payload.clone(),
            })
            .collect();
        let mut all = vec![
            Message::PreVote { next_term: Term(4), last: at(6, 3), commit: at(5, 2) },
            Message::PreVoteResponse { next_term: Term(4), granted: true, commit: at(3, 2) },
            Message::Vote { last: at(6, 3), commit: at(5, 2), transfer: true },
            Message::VoteResponse { granted: false },
            Message::Append { prev: at(0, 0), entries, commit: Index(2) },
            Message::AppendResponse(AppendResponse::Accept { matched: Index(9) }),
            Message::AppendResponse(AppendResponse::Reject { prev: Index(9), hint: at(4, 2) }),
            Message::Heartbeat { commit: Index(5), round: 77 },
            Message::HeartbeatResponse { round: 77 },
            Message::InstallSnapshot { meta: SnapshotMeta { position: at(8, 2), conf_state } },
            Message::Propose { proposals },
            Message::ReadIndex { forward: 12 },
            Message::ReadIndexResponse { forward: 12, index: Some(Index(0)) },
            Message::ReadIndexResponse { forward: 12, index: None },
            Message::TimeoutNow,
            Message::NewerTerm,
        ];
        for (reason, _) in REJECTIONS {
            all.push(Message::ProposeRejected { id: ProposalId { boot: 2, sequence: 5 }, reason });
        }
        all
    }

    #[test]
    fn every_message_survives_the_wire() {
        for message in every_message() {
            let sent = Envelope { from: NodeId(1), to: NodeId(2), term: Term(9), message };
            let bytes = encode(&sent).encode_to_vec();
            let read = wire::RaftEnvelope::decode(bytes.as_slice()).expect("it was just encoded");
            assert_eq!(decode(read), Ok(sent));
        }
    }

    #[test]
    fn a_change_of_an_unknown_type_or_with_an_unknown_field_names_its_entry() {
        for change in [&b"\x10\x09\x18\x07"[..], b"\x10\x00\x18\x07\x28\x01"] {
            let term = Some(3);
            let index = Some(5);
            let data = Some(Bytes::from_static(change));
            let entry = raftpb::Entry { r#type: Some(CONF_CHANGE), term, index, data };
            let expected = CodecError::Entry(at(5, 3), Box::new(CodecError::Unknown("change")));
            assert_eq!(decode_entry(entry), Err(expected));
        }
    }

    #[test]
    fn a_message_without_its_parts_is_rejected() {
        use wire::raft_envelope::Kind;
        let with = |kind| wire::RaftEnvelope { from: 1, to: 2, term: 3, kind };
        assert_eq!(decode(with(None)), Err(CodecError::Missing("kind")));
        let vote = Kind::Vote(wire::Vote { last: None, transfer: false, commit: None });
        assert_eq!(decode(with(Some(vote))), Err(CodecError::Missing("position")));
        let rejected = Kind::ProposeRejected(wire::ProposeRejected { id: 1, reason: 99, boot: 1 });
        assert_eq!(decode(with(Some(rejected))), Err(CodecError::Unknown("rejection")));
        assert_eq!(decode_payload(77, Bytes::new()), Err(CodecError::Unknown("entry type")));
    }
}
