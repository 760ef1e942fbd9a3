//! Describes requests and results in log lines. The messages look like etcd's, but they contain the
//! sizes of keys and values, never their bytes.

use super::{
    AuthOp, KeyRange, KeyValue, Op, OpOutcome, Outcome, Put, Range, Txn, TxnOp, TxnOutcome,
};

/// Formats the non-zero fields as `name:value`, each followed by a space.
fn parts(parts: &[(&str, i64)]) -> String {
    let some = parts.iter().filter(|(_, value)| *value != 0);
    some.map(|(name, value)| format!("{name}:{value} ")).collect()
}

fn size(len: usize) -> i64 {
    i64::try_from(len).unwrap_or(i64::MAX)
}

fn of_range(range: &KeyRange) -> String {
    let (key, end) = range.to_wire();
    parts(&[("key_size", size(key.len())), ("range_end_size", size(end.len()))])
}

fn of_put(put: &Put) -> String {
    let sizes = [("key_size", size(put.key.len())), ("value_size", size(put.value.len()))];
    format!("put:<{}{}>", parts(&sizes), parts(&[("lease", put.lease.0)]))
}

impl Range {
    /// Describes the request without its keys.
    pub fn summary(&self) -> String {
        let flags = [("keys_only", self.keys_only), ("count_only", self.count_only)];
        let flags = flags.map(|(name, on)| (name, i64::from(on)));
        let numbers = [("limit", self.limit), ("revision", self.revision)];
        format!("{}{}{}", of_range(&self.range), parts(&numbers), parts(&flags))
    }
}

impl Txn {
    /// Describes the request without its keys and values.
    pub fn summary(&self) -> String {
        let mut left = OPS_MAX;
        self.summary_up_to(&mut left)
    }

    /// Describes at most `left` operations, and subtracts them from `left`. Nested transactions
    /// share this limit, because together they may have thousands of operations.
    fn summary_up_to(&self, left: &mut usize) -> String {
        let success = of_branch(&self.success, left);
        let failure = of_branch(&self.failure, left);
        format!("compare:<{}> success:<{success}> failure:<{failure}>", self.compares.len())
    }
}

/// Describes at most `left` of `ops`, and subtracts them from `left`.
fn of_branch(ops: &[TxnOp], left: &mut usize) -> String {
    let mut text = String::new();
    for (at, op) in ops.iter().enumerate() {
        if *left == 0 {
            return format!("{text}and {} more ", ops.len() - at);
        }
        *left -= 1;
        text += &match op {
            TxnOp::Range(range) => format!("request_range:<{}> ", range.summary()),
            TxnOp::Put(put) => format!("request_{} ", of_put(put)),
            TxnOp::DeleteRange(delete) => {
                format!("request_delete_range:<{}> ", of_range(&delete.range))
            }
            TxnOp::Txn(txn) => format!("request_txn:<{}> ", txn.summary_up_to(left)),
        };
    }
    text
}

/// The number of operations of a transaction that a line describes.
const OPS_MAX: usize = 8;

impl Op {
    /// Returns etcd's name of this kind of request in metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Put(_) => "Put",
            Self::DeleteRange(_) => "DeleteRange",
            Self::Txn(_) => "Txn",
            Self::Compact { .. } => "Compaction",
            Self::LeaseGrant { .. } => "LeaseGrant",
            Self::LeaseRevoke { .. } => "LeaseRevoke",
            Self::LeaseExpire { .. } => "LeaseRevoke",
            Self::LeaseCheckpoint { .. } => "LeaseCheckpoint",
            Self::Alarm { .. } => "Alarm",
            Self::ClusterVersionSet { .. } => "ClusterVersionSet",
            Self::DowngradeSet { .. } => "DowngradeInfoSet",
            Self::MemberAttributes { .. } => "ClusterMemberAttrSet",
            Self::Auth(op) => match op {
                AuthOp::Enable => "AuthEnable",
                AuthOp::Disable => "AuthDisable",
                AuthOp::Authenticate { .. } => "Authenticate",
                AuthOp::UserAdd { .. } => "AuthUserAdd",
                AuthOp::UserDelete { .. } => "AuthUserDelete",
                AuthOp::UserChangePassword { .. } => "AuthUserChangePassword",
                AuthOp::UserGrantRole { .. } => "AuthUserGrantRole",
                AuthOp::UserRevokeRole { .. } => "AuthUserRevokeRole",
                AuthOp::RoleAdd { .. } => "AuthRoleAdd",
                AuthOp::RoleDelete { .. } => "AuthRoleDelete",
                AuthOp::RoleGrantPermission { .. } => "AuthRoleGrantPermission",
                AuthOp::RoleRevokePermission { .. } => "AuthRoleRevokePermission",
            },
            Self::MemberStoreSet { .. }
            | Self::MemberPlaceSet { .. }
            | Self::HistoryNamed { .. }
            | Self::RevisionJump { .. }
            | Self::FormatLevelSet { .. }
            | Self::RevocationChange(_)
            | Self::FenceChange(_) => "Unknown",
        }
    }

    /// Describes the request without its keys and values.
    pub fn summary(&self) -> String {
        match self {
            Self::Put(put) => of_put(put),
            Self::DeleteRange(delete) => format!("delete_range:<{}>", of_range(&delete.range)),
            Self::Txn(txn) => format!("txn:<{}>", txn.summary()),
            Self::Compact { revision, .. } => format!("compaction:<revision:{revision} >"),
            Self::LeaseGrant { id, ttl } => format!("lease_grant:<ttl:{ttl} id:{} >", id.0),
            Self::LeaseRevoke { id } => format!("lease_revoke:<id:{} >", id.0),
            Self::LeaseExpire { leases, .. } => format!("lease_expire:<leases:{} >", leases.len()),
            Self::LeaseCheckpoint { leases, .. } => {
                format!("lease_checkpoint:<checkpoints:{} >", leases.len())
            }
            Self::Alarm { .. } => "alarm".to_owned(),
            Self::ClusterVersionSet { .. } => "cluster_version_set".to_owned(),
            Self::DowngradeSet { .. } => "downgrade_info_set".to_owned(),
            Self::MemberAttributes { .. } => "cluster_member_attr_set".to_owned(),
            Self::MemberStoreSet { .. } => "member_store_set".to_owned(),
            Self::MemberPlaceSet { .. } => "member_place_set".to_owned(),
            Self::HistoryNamed { .. } => "history_named".to_owned(),
            Self::RevisionJump { .. } => "revision_jump".to_owned(),
            Self::FormatLevelSet { level } => format!("format_level_set:<level:{level} >"),
            Self::FenceChange(_) => "fence_change".to_owned(),
            Self::RevocationChange(_) => "revocation_change".to_owned(),
            Self::Auth(_) => "auth".to_owned(),
        }
    }
}

const NOT_READ_YET: &str = "not read yet";

/// Returns the size of keys and values in bytes.
fn bytes(kvs: &[KeyValue]) -> usize {
    kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum()
}

impl TxnOutcome {
    /// Returns the size of the keys and values in the result.
    pub fn data_bytes(&self) -> usize {
        let of = |response: &OpOutcome| match response {
            OpOutcome::Range(range) => bytes(&range.kvs),
            OpOutcome::Put { prev, .. } => bytes(prev.as_slice()),
            OpOutcome::DeleteRange { prevs, .. } => bytes(prevs),
            OpOutcome::Txn(inner) => inner.data_bytes(),
            OpOutcome::Later(_) => 0,
        };
        self.responses.iter().map(of).sum()
    }
}

impl Outcome {
    /// Describes the result without its keys and values.
    pub fn summary(&self) -> String {
        let size = match self {
            Self::Rejected(rejection, _) => return rejection.to_string(),
            // These keys are read later. If that is slow, it gets a line of its own.
            Self::Later(_) => return NOT_READ_YET.to_owned(),
            Self::Txn(txn) if txn.has_later() => return NOT_READ_YET.to_owned(),
            Self::Put { prev, .. } => bytes(prev.as_slice()),
            Self::DeleteRange { prevs, .. } => bytes(prevs),
            Self::Txn(txn) => txn.data_bytes(),
            _ => 0,
        };
        format!("size:{size}")
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mainstay_types::{LeaseId, Revision};

    use super::*;

    #[test]
    fn a_summary_has_sizes_and_no_keys_or_values() {
        let key = Bytes::from("password");
        let value = Bytes::from("secret");
        let put = Put { key: key.clone(), value, lease: LeaseId(7), ..Put::default() };
        let text = "put:<key_size:8 value_size:6 lease:7 >";
        assert_eq!(Op::Put(put.clone()).summary(), text);
        let range = Range { limit: 5, ..Range::newest(KeyRange::from_wire(key, "q".into())) };
        assert_eq!(range.summary(), "key_size:8 range_end_size:1 limit:5 ");
        let success = vec![TxnOp::Range(range), TxnOp::Put(put)];
        let txn = Op::Txn(Txn { success, ..Txn::default() }).summary();
        let wanted = "txn:<compare:<0> success:<request_range:<key_size:8 range_end_size:1 \
                      limit:5 > request_put:<key_size:8 value_size:6 lease:7 > > failure:<>>";
        assert_eq!(txn, wanted);
        let mut nested = Txn::default();
        for _ in 0..6 {
            nested = Txn { success: vec![TxnOp::Txn(nested); 8], ..Txn::default() };
        }
        assert!(nested.summary().len() < 1000, "8^6 operations have a short summary");
        let outcome = Outcome::Put { revision: Revision(3), prev: None };
        assert_eq!(outcome.summary(), "size:0");
    }
}
