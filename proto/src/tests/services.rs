//! The generated servers must have exactly etcd's method paths and kinds of streaming, plus the
//! health and peer services.
//!
//! The test reads the generated source, because real calls would require compiling every server a
//! second time.

use std::collections::BTreeMap;

const GENERATED: [&str; 6] = [
    include_str!("../../generated/etcdserverpb.rs"),
    include_str!("../../generated/encoded/etcdserverpb.rs"),
    include_str!("../../generated/v3electionpb.rs"),
    include_str!("../../generated/v3lockpb.rs"),
    include_str!("../../generated/grpc.health.v1.rs"),
    include_str!("../../generated/mainstay.internal.rs"),
];

/// Each service with its unary methods, its methods that stream responses, and its methods that
/// stream in both directions.
#[expect(clippy::type_complexity, reason = "a table, whose columns the comment names")]
const EXPECTED: [(&str, &[&str], &[&str], &[&str]); 11] = [
    ("etcdserverpb.KV", &["Range", "Put", "DeleteRange", "Txn", "Compact"], &["RangeStream"], &[]),
    ("etcdserverpb.Watch", &[], &[], &["Watch"]),
    (
        "etcdserverpb.Lease",
        &["LeaseGrant", "LeaseRevoke", "LeaseTimeToLive", "LeaseLeases"],
        &[],
        &["LeaseKeepAlive"],
    ),
    (
        "etcdserverpb.Cluster",
        &["MemberAdd", "MemberRemove", "MemberUpdate", "MemberList", "MemberPromote"],
        &[],
        &[],
    ),
    (
        "etcdserverpb.Maintenance",
        &["Alarm", "Status", "Defragment", "Hash", "HashKV", "MoveLeader", "Downgrade"],
        &["Snapshot"],
        &[],
    ),
    (
        "etcdserverpb.Auth",
        &[
            "AuthEnable",
            "AuthDisable",
            "AuthStatus",
            "Authenticate",
            "UserAdd",
            "UserGet",
            "UserList",
            "UserDelete",
            "UserChangePassword",
            "UserGrantRole",
            "UserRevokeRole",
            "RoleAdd",
            "RoleGet",
            "RoleList",
            "RoleDelete",
            "RoleGrantPermission",
            "RoleRevokePermission",
        ],
        &[],
        &[],
    ),
    ("v3electionpb.Election", &["Campaign", "Proclaim", "Leader", "Resign"], &["Observe"], &[]),
    ("v3lockpb.Lock", &["Lock", "Unlock"], &[], &[]),
    ("grpc.health.v1.Health", &["Check", "List"], &["Watch"], &[]),
    ("mainstay.internal.Identity", &["Report", "Order"], &[], &[]),
    (
        "mainstay.internal.Peer",
        &[
            "Describe",
            "KeyspaceHash",
            "ForwardLeaseTimeToLive",
            "ForwardMemberPromote",
            "PushProgress",
            "Rejoin",
        ],
        &["CopyState", "RenewLeases"],
        &["Exchange", "TransferSnapshot"],
    ),
];

#[test]
fn servers_serve_exactly_the_known_methods() {
    let mut expected = BTreeMap::new();
    for (service, unary, streams_responses, both_stream) in EXPECTED {
        let kinds = [
            (unary, "UnaryService"),
            (streams_responses, "ServerStreamingService"),
            (both_stream, "StreamingService"),
        ];
        for (methods, kind) in kinds {
            expected.extend(methods.iter().map(|method| (format!("/{service}/{method}"), kind)));
        }
    }

    let found: BTreeMap<_, _> = GENERATED.into_iter().flat_map(methods).collect();
    assert_eq!(found, expected);
}

/// Finds the branches that dispatch requests. Each has a path and the trait that shows the kind of
/// streaming.
fn methods(generated: &'static str) -> Vec<(String, &'static str)> {
    let mut found = Vec::new();
    let mut path = None;
    for line in generated.lines().map(str::trim) {
        if let Some(arm) = line.strip_prefix('"').and_then(|rest| rest.strip_suffix("\" => {")) {
            path = Some(arm.to_owned());
        } else if let Some((_, rest)) = line.split_once("tonic::server::")
            && let Some((kind, _)) = rest.split_once('<')
        {
            found.extend(path.take().map(|path| (path, kind)));
        }
    }
    assert_eq!(path, None, "an arm without its kind");
    found
}

#[test]
fn services_have_the_names_that_clients_dial() {
    use super::super::{etcdserverpb as pb, health, internal, v3electionpb, v3lockpb};
    let names = [
        pb::kv_server::SERVICE_NAME,
        crate::watch_server::SERVICE_NAME,
        pb::lease_server::SERVICE_NAME,
        pb::cluster_server::SERVICE_NAME,
        pb::maintenance_server::SERVICE_NAME,
        pb::auth_server::SERVICE_NAME,
        v3electionpb::election_server::SERVICE_NAME,
        v3lockpb::lock_server::SERVICE_NAME,
        health::health_server::SERVICE_NAME,
        internal::identity_server::SERVICE_NAME,
        internal::peer_server::SERVICE_NAME,
    ];
    assert_eq!(names, EXPECTED.map(|(service, ..)| service));
}
