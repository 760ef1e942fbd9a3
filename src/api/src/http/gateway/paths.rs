//! The paths of the JSON gateway, and the gRPC method behind each one.
//!
//! The descriptors know everything about a method except its path. The paths are those of etcd.

use std::collections::BTreeMap;

use mainstay_proto::descriptors;
use prost_reflect::MethodDescriptor;

struct Service {
    name: &'static str,
    /// Maps each path below `/v3/` to the name of its method.
    methods: &'static [(&'static str, &'static str)],
}

const SERVICES: &[Service] = &[
    Service {
        name: "etcdserverpb.KV",
        methods: &[
            ("kv/range", "Range"),
            ("kv/put", "Put"),
            ("kv/deleterange", "DeleteRange"),
            ("kv/txn", "Txn"),
            ("kv/compaction", "Compact"),
        ],
    },
    Service { name: "etcdserverpb.Watch", methods: &[("watch", "Watch")] },
    Service {
        name: "etcdserverpb.Lease",
        methods: &[
            ("lease/grant", "LeaseGrant"),
            ("lease/revoke", "LeaseRevoke"),
            ("lease/keepalive", "LeaseKeepAlive"),
            ("lease/timetolive", "LeaseTimeToLive"),
            ("lease/leases", "LeaseLeases"),
            // Older paths of the same methods.
            ("kv/lease/revoke", "LeaseRevoke"),
            ("kv/lease/timetolive", "LeaseTimeToLive"),
            ("kv/lease/leases", "LeaseLeases"),
        ],
    },
    Service {
        name: "etcdserverpb.Cluster",
        methods: &[
            ("cluster/member/add", "MemberAdd"),
            ("cluster/member/remove", "MemberRemove"),
            ("cluster/member/update", "MemberUpdate"),
            ("cluster/member/list", "MemberList"),
            ("cluster/member/promote", "MemberPromote"),
        ],
    },
    Service {
        name: "etcdserverpb.Maintenance",
        methods: &[
            ("maintenance/alarm", "Alarm"),
            ("maintenance/status", "Status"),
            ("maintenance/defragment", "Defragment"),
            ("maintenance/hash", "Hash"),
            ("maintenance/hashkv", "HashKV"),
            ("maintenance/snapshot", "Snapshot"),
            ("maintenance/transfer-leadership", "MoveLeader"),
            ("maintenance/downgrade", "Downgrade"),
        ],
    },
    Service {
        name: "etcdserverpb.Auth",
        methods: &[
            ("auth/enable", "AuthEnable"),
            ("auth/disable", "AuthDisable"),
            ("auth/status", "AuthStatus"),
            ("auth/authenticate", "Authenticate"),
            ("auth/user/add", "UserAdd"),
            ("auth/user/get", "UserGet"),
            ("auth/user/list", "UserList"),
            ("auth/user/delete", "UserDelete"),
            ("auth/user/changepw", "UserChangePassword"),
            ("auth/user/grant", "UserGrantRole"),
            ("auth/user/revoke", "UserRevokeRole"),
            ("auth/role/add", "RoleAdd"),
            ("auth/role/get", "RoleGet"),
            ("auth/role/list", "RoleList"),
            ("auth/role/delete", "RoleDelete"),
            ("auth/role/grant", "RoleGrantPermission"),
            ("auth/role/revoke", "RoleRevokePermission"),
        ],
    },
    Service { name: "v3lockpb.Lock", methods: &[("lock/lock", "Lock"), ("lock/unlock", "Unlock")] },
    Service {
        name: "v3electionpb.Election",
        methods: &[
            ("election/campaign", "Campaign"),
            ("election/proclaim", "Proclaim"),
            ("election/leader", "Leader"),
            ("election/observe", "Observe"),
            ("election/resign", "Resign"),
        ],
    },
];

/// Returns the method for each path below `/v3/`.
pub(super) fn methods() -> BTreeMap<&'static str, MethodDescriptor> {
    let mut methods = BTreeMap::new();
    for Service { name, methods: paths } in SERVICES {
        let service = descriptors().get_service_by_name(name).expect("the service is declared");
        for (path, name) in *paths {
            let method = service.methods().find(|method| method.name() == *name);
            methods.insert(*path, method.expect("the method is declared"));
        }
    }
    methods
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_method_for_clients_has_a_path_except_those_without_one_in_etcd() {
        let methods = methods();
        assert_eq!(methods.len(), 51);
        let reachable: BTreeSet<&str> = methods.values().map(MethodDescriptor::full_name).collect();
        let missing: Vec<String> = descriptors()
            .services()
            .filter(|service| !service.package_name().starts_with("mainstay."))
            .flat_map(|service| service.methods().collect::<Vec<_>>())
            .map(|method| method.full_name().to_owned())
            .filter(|name| !reachable.contains(name.as_str()))
            .collect();
        let health = ["Check", "List", "Watch"].map(|name| format!("grpc.health.v1.Health.{name}"));
        assert_eq!(missing, [&["etcdserverpb.KV.RangeStream".to_owned()], &health[..]].concat());
    }
}
