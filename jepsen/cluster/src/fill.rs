//! Populates an etcd cluster before its members are replaced: many keys, some with several
//! revisions, and users with permissions.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use checker::Etcd;
use checker::op::{self, Operation, Reply};
use harness::Channel;
use mainstay_proto::etcdserverpb::auth_client::AuthClient;
use mainstay_proto::etcdserverpb::kv_client::KvClient;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use mainstay_proto::{authpb, etcdserverpb as pb};
use tonic::{Code, Request};

use super::grpc::ask;
use super::members::{CLIENT, Members};

const KEYS_PER_TXN: u64 = 100;

/// The name and the password of the administrator.
pub(crate) const ROOT: (&str, &str) = ("root", "another secret");

/// A user who may only read the keys of [`fill`].
const READER: (&str, &str) = ("anna", "a secret");

fn key(number: u64) -> String {
    format!("load/{number:08}")
}

fn puts(from: u64, to: u64, text: &str) -> Operation {
    let put = |number| {
        let value =
            format!("{text} value of key {number}, as long as a small object: {}", "x".repeat(60));
        Operation::Put(op::Put {
            key: key(number).into(),
            value: value.into(),
            ..Default::default()
        })
    };
    Operation::Txn(op::Txn { success: (from..to).map(put).collect(), ..Default::default() })
}

/// Writes `keys` keys and enables authentication. Returns a model of the resulting store, which the
/// checker uses as its initial state.
pub(crate) async fn fill(members: &Members, keys: u64) -> Result<Etcd> {
    let channel = members.plans[0].endpoint.connect(Duration::from_secs(5)).await?;
    let mut model = Etcd::with_any_lease();
    let mut operations: Vec<Operation> = (0..keys)
        .step_by(usize::try_from(KEYS_PER_TXN)?)
        .map(|from| puts(from, (from + KEYS_PER_TXN).min(keys), "first"))
        .collect();
    if keys > KEYS_PER_TXN {
        operations.push(puts(0, KEYS_PER_TXN, "second"));
        operations.push(Operation::DeleteRange(op::DeleteRange {
            key: key(10).into(),
            range_end: key(20).into(),
            ..Default::default()
        }));
        operations.push(puts(15, 25, "third"));
    }
    for operation in &operations {
        let reply = ask(channel.clone(), operation).await?;
        let expected = model.step(operation).map_err(|rejection| anyhow::anyhow!("{rejection}"))?;
        let revision = |reply: &Reply| reply.header().revision;
        ensure!(
            revision(&reply) == revision(&expected),
            "the cluster is at revision {}, and {} was expected",
            revision(&reply),
            revision(&expected)
        );
    }
    add_users(channel).await.context("users")?;
    Ok(model)
}

/// Creates the users and enables authentication. [`CLIENT`], the user in the client certificate,
/// gets the root role.
pub(crate) async fn add_users(channel: Channel) -> Result<()> {
    let mut auth = AuthClient::new(channel);
    let root = "root".to_owned();
    let reader = "reader".to_owned();
    for name in [&root, &reader] {
        auth.role_add(pb::AuthRoleAddRequest { name: name.clone() }).await?;
    }
    let permission =
        authpb::Permission { perm_type: 0, key: "load/".into(), range_end: "load0".into() };
    let perm = Some(permission);
    auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: reader.clone(), perm })
        .await?;
    for (name, password, role) in
        [(ROOT.0, ROOT.1, &root), (CLIENT, "unused", &root), (READER.0, READER.1, &reader)]
    {
        let name = name.to_owned();
        let password = password.to_owned();
        let user = pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
        auth.user_add(user).await?;
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name, role: role.clone() })
            .await?;
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}

/// Checks at each member that the reader can authenticate and may read, but not write.
pub(crate) async fn check_users(members: &Members) -> Result<()> {
    for plan in &members.plans {
        let channel = plan.endpoint.connect(Duration::from_secs(5)).await?;
        let name = READER.0.to_owned();
        let password = READER.1.to_owned();
        let request = pb::AuthenticateRequest { name, password };
        let token =
            AuthClient::new(channel.clone()).authenticate(request).await?.into_inner().token;
        let mut kv = KvClient::new(channel);
        let mut read = Request::new(pb::RangeRequest { key: key(1).into(), ..Default::default() });
        read.metadata_mut().insert("token", token.parse()?);
        let found = kv.range(read).await?.into_inner();
        ensure!(found.count == 1, "{} has lost a key", plan.endpoint.address);
        let mut write = Request::new(pb::PutRequest { key: key(1).into(), ..Default::default() });
        write.metadata_mut().insert("token", token.parse()?);
        let rejected = kv.put(write).await.err().map(|status| status.code());
        ensure!(
            rejected == Some(Code::PermissionDenied),
            "{} lets a reader write: {rejected:?}",
            plan.endpoint.address
        );
    }
    Ok(())
}

/// Returns a member's compacted revision and its `HashKV` hash at `revision`.
pub(crate) async fn hash(channel: Channel, revision: i64) -> Result<(i64, u32)> {
    let request = pb::HashKvRequest { revision };
    let response = MaintenanceClient::new(channel).hash_kv(request).await?.into_inner();
    Ok((response.compact_revision, response.hash))
}
