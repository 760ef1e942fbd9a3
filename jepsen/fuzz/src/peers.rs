//! Fuzzes the decoders for Raft messages and snapshot chunks. Whatever they accept must survive an
//! encode/decode round trip unchanged.

use mainstay_proto::{internal as wire, raftpb};
use mainstay_raft::{Envelope, Message as RaftMessage, SnapshotMeta};
use mainstay_store::codec::{chunks, messages};
use mainstay_types::{LogPosition, NodeId, Term};
use prost::Message;
use wire::raft_envelope::Kind;
use wire::snapshot_chunk::Part;

fn position(index: u64, term: u64) -> Option<wire::Position> {
    Some(wire::Position { index, term })
}

fn conf_state() -> Option<raftpb::ConfState> {
    Some(raftpb::ConfState { voters: vec![1, 2], learners: vec![3], ..Default::default() })
}

fn envelope(kind: Kind) -> wire::RaftEnvelope {
    wire::RaftEnvelope { from: 1, to: 2, term: 3, kind: Some(kind) }
}

/// Seed inputs for [`read_message`], covering the main kinds of Raft message.
pub(crate) fn messages() -> Vec<Vec<u8>> {
    let change = raftpb::ConfChange {
        r#type: Some(0),
        node_id: Some(4),
        context: Some("{}".into()),
        id: None,
    };
    let single = |kind, node| raftpb::ConfChangeSingle { r#type: Some(kind), node_id: Some(node) };
    let joint = raftpb::ConfChangeV2 {
        changes: vec![single(0, 4), single(1, 1), single(3, 2)],
        context: Some("{}".into()),
        ..Default::default()
    };
    let entry = |kind, data: Vec<u8>| raftpb::Entry {
        r#type: Some(kind),
        term: Some(3),
        index: Some(7),
        data: Some(data.into()),
    };
    let entries = vec![
        entry(0, Vec::new()),
        entry(0, b"\x22\x03\x0a\x01k".to_vec()),
        entry(1, change.encode_to_vec()),
        entry(2, joint.encode_to_vec()),
        entry(2, Vec::new()),
    ];
    let proposal =
        |entry: &raftpb::Entry| wire::Proposal { id: 5, boot: 2, entry: Some(entry.clone()) };
    let proposals = entries.iter().map(proposal).collect();
    let kinds = vec![
        Kind::PreVote(wire::PreVote { next_term: 4, last: position(6, 3), commit: position(5, 2) }),
        Kind::Vote(wire::Vote { last: position(6, 3), commit: position(5, 2), transfer: true }),
        Kind::Append(wire::Append { prev: position(6, 3), commit: 6, entries }),
        Kind::Propose(wire::Propose { proposals }),
        Kind::ProposeRejected(wire::ProposeRejected { id: 5, reason: 3, boot: 2 }),
        Kind::Heartbeat(wire::Heartbeat { commit: 6, round: 9 }),
        Kind::ReadIndexResponse(wire::ReadIndexResponse { forward: 8, index: Some(0) }),
        Kind::InstallSnapshot(wire::InstallSnapshot {
            position: position(8, 2),
            conf_state: conf_state(),
        }),
        Kind::TimeoutNow(wire::TimeoutNow {}),
    ];
    kinds.into_iter().map(|kind| envelope(kind).encode_to_vec()).collect()
}

/// Decodes a Raft message and checks its round trip.
pub(crate) fn read_message(input: &[u8]) -> Result<(), String> {
    let Ok(read) = wire::RaftEnvelope::decode(input) else { return Ok(()) };
    let Ok(message) = messages::decode(read) else { return Ok(()) };
    let again = wire::RaftEnvelope::decode(&messages::encode(&message).encode_to_vec()[..]);
    match again.map(messages::decode) {
        Ok(Ok(again)) if again == message => Ok(()),
        other => Err(format!("{message:?} becomes {other:?}")),
    }
}

/// Seed inputs for [`read_part`]: one snapshot chunk of each kind.
pub(crate) fn parts() -> Vec<Vec<u8>> {
    let message = wire::InstallSnapshot { position: position(8, 2), conf_state: conf_state() };
    let header = wire::SnapshotHeader {
        cluster_id: 5,
        envelope: Some(envelope(Kind::InstallSnapshot(message))),
        revision: 17,
        compact_revision: -1,
        format_version: 1,
        tables: Vec::new(),
        store_bytes: 1 << 20,
        format_level: 4,
    };
    let row = |table| wire::TableRow { table, key: "k".into(), value: "v".into() };
    let rows = vec![wire::SnapshotRow { key: "k".into(), value: "v".into() }; 3];
    let parts = [
        Part::Header(header),
        Part::Tables(wire::SnapshotTables { tables: (1..5).map(row).collect() }),
        Part::Rows(wire::SnapshotRows { rows }),
        Part::Trailer(wire::SnapshotTrailer { row_count: 7, crc32c: 0xffff_ffff }),
    ];
    parts.map(|part| wire::SnapshotChunk { part: Some(part) }.encode_to_vec()).into()
}

/// Decodes a snapshot chunk and checks its round trip.
pub(crate) fn read_part(input: &[u8]) -> Result<(), String> {
    let Ok(read) = wire::SnapshotChunk::decode(input) else { return Ok(()) };
    let Ok((part, envelope)) = chunks::decode_chunk(read) else { return Ok(()) };
    // `encode_chunk` always takes an envelope, but only a header chunk contains one. For the other
    // kinds, a placeholder will do.
    let any = || {
        let meta =
            SnapshotMeta { position: LogPosition::default(), conf_state: Default::default() };
        let message = RaftMessage::InstallSnapshot { meta };
        Envelope { from: NodeId(1), to: NodeId(2), term: Term(1), message }
    };
    let written = chunks::encode_chunk(part.clone(), &envelope.clone().unwrap_or_else(any));
    match chunks::decode_chunk(written) {
        Ok(again) if again == (part.clone(), envelope.clone()) => Ok(()),
        other => Err(format!("{part:?} becomes {other:?}")),
    }
}
