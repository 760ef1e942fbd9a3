//! Members of different releases. The test speaks the peer protocol in the name of a newer member.

use bytes::Bytes;
use futures_util::StreamExt as _;
use mainstay_member::status::StopReason;
use mainstay_proto::internal::peer_client::PeerClient;
use mainstay_proto::internal::raft_envelope::Kind;
use mainstay_proto::internal::snapshot_chunk::Part;
use mainstay_proto::{internal as wire, raftpb};
use mainstay_runtime::Address;

use super::*;

/// The id of the member that the test plays.
const NEWER: u64 = 7;

async fn alone(rt: &Runtime, dir: &Path) -> Result<Server, StartError> {
    let flags = [format!("--initial-cluster=default={}", peer_url(dir, "m"))];
    start(neighbour(dir, "m", &flags), rt.clone()).await
}

/// Opens a stream as a member that needs this version of the protocol, and sends one message.
async fn exchange(
    server: &Server,
    dir: &Path,
    min_version: &str,
    kind: Kind,
) -> Result<tonic::Streaming<wire::PeerBatch>, tonic::Status> {
    let member = server.local();
    let to = member.id().0;
    let term = member.status().term.0;
    let hello = wire::PeerHello {
        cluster_id: member.cluster_id().0,
        member_id: NEWER,
        to_member_id: to,
        version: "9.0.0".to_owned(),
        min_version: min_version.to_owned(),
        ..Default::default()
    };
    let message = wire::RaftEnvelope { from: NEWER, to, term, kind: Some(kind) };
    let batches = [
        wire::PeerBatch { hello: Some(hello), ..Default::default() },
        wire::PeerBatch { messages: vec![message], ..Default::default() },
    ];
    let batches = futures_util::stream::iter(batches).chain(futures_util::stream::pending());
    let options = ChannelOptions::new(Address::Unix(dir.join("m.sock")));
    let mut peer = PeerClient::new(Channel::new(member.runtime(), options));
    let mut request = tonic::Request::new(batches);
    request.metadata_mut().insert("mainstay-lane", "bulk".parse().expect("a header"));
    peer.exchange(request).await.map(tonic::Response::into_inner)
}

#[test]
fn a_peer_that_needs_a_newer_protocol_is_rejected() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = alone(&rt, dir.path()).await.expect("started");
        let message = Kind::NewerTerm(wire::NewerTerm {});
        let rejected = exchange(&server, dir.path(), "9.0.0", message).await;
        let rejected = rejected.expect_err("the member is too old");
        assert!(rejected.message().contains("Upgrade the older member"), "{rejected}");
        server.stop().await;
    });
}

#[test]
fn a_member_stops_when_it_learns_that_its_cluster_has_a_higher_level() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let mut server = alone(&rt, dir.path()).await.expect("started");
        let message = Kind::NewerTerm(wire::NewerTerm {});
        exchange(&server, dir.path(), "3.7.99", message).await.expect_err("the member is too old");
        let reason = server.stopped().await.to_string();
        assert!(reason.contains("the cluster has format level 99"), "{reason}");
    });
}

#[test]
fn a_member_stops_at_an_unknown_entry() {
    // A put with field 15, and an entry of an unknown type.
    let data = Some(Bytes::from_static(b"\x22\x05\x0a\x01k\x78\x01"));
    let entry = raftpb::Entry { data, ..Default::default() };
    let proposal = wire::Proposal { id: 1, entry: Some(entry), boot: 1 };
    let propose = Kind::Propose(wire::Propose { proposals: vec![proposal] });
    let entries = vec![raftpb::Entry { r#type: Some(9), ..Default::default() }];
    let append = Kind::Append(wire::Append { prev: Some(Default::default()), commit: 0, entries });
    for (message, named) in
        [(propose, "field 15 of etcdserverpb.PutRequest"), (append, "entry type")]
    {
        let dir = tempfile::tempdir().expect("dir");
        run(|rt| async move {
            let mut server = alone(&rt, dir.path()).await.expect("started");
            let _stream = exchange(&server, dir.path(), "3.7.0", message).await.expect("a stream");
            let reason = server.stopped().await;
            let is_named = matches!(&reason, StopReason::Failed(why) if why.contains(named));
            assert!(is_named, "{reason}");
            assert_eq!(server.local().reader().revision().0, 1);
        });
    }
}

#[test]
fn a_member_stops_at_an_unknown_snapshot_even_if_it_ends_before_the_error_is_noticed() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let mut server = alone(&rt, dir.path()).await.expect("started");
        server.local().metrics().peer(mainstay_types::NodeId(NEWER));
        let kind = Some(Kind::InstallSnapshot(wire::InstallSnapshot {
            position: Some(Default::default()),
            conf_state: Some(Default::default()),
        }));
        let envelope = wire::RaftEnvelope { from: NEWER, to: server.local().id().0, term: 1, kind };
        let header = wire::SnapshotHeader {
            envelope: Some(envelope),
            format_version: 99,
            ..Default::default()
        };
        let parts = [Part::Header(header), Part::Trailer(Default::default())]
            .map(|part| wire::SnapshotChunk { part: Some(part) });
        let options = ChannelOptions::new(Address::Unix(dir.path().join("m.sock")));
        let mut peer = PeerClient::new(Channel::new(&rt, options));
        let mut request = tonic::Request::new(futures_util::stream::iter(parts));
        request.metadata_mut().insert("mainstay-transfer", 1.into());
        let _reports = peer.transfer_snapshot(request).await;
        let reason = server.stopped().await.to_string();
        assert!(reason.contains("the snapshot has format 99"), "{reason}");
    });
}

#[test]
fn members_know_each_others_release() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let url = |name| peer_url(dir.path(), name);
        let member = |name| {
            let flags = [
                format!("--name={name}"),
                format!("--initial-cluster=a={},b={}", url("a"), url("b")),
                // Other tests keep the machine busy, and the two members must agree on a leader
                // meanwhile.
                "--heartbeat-interval=100".to_owned(),
                "--election-timeout=1000".to_owned(),
            ];
            start(neighbour(dir.path(), name, &flags), rt.clone())
        };
        let (a, b) = tokio::join!(member("a"), member("b"));
        let a = a.expect("started");
        let b = b.expect("started");
        let metrics = gateway::ask(&rt, &a, "GET /metrics", "").await;
        let id = b.local().id().0;
        let version = env!("CARGO_PKG_VERSION");
        let line = format!("mainstay_member_version{{member=\"{id:x}\",version=\"{version}\"}} 1");
        assert!(metrics.contains(&line), "{metrics}");
    });
}
