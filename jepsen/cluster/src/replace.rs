//! Rolls Mainstay out on a running etcd cluster and switches to it, while clients read and write.
//! Leases with their keys, and users with their permissions, must survive too.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use checker::blob::Blob;
use checker::history::What;
use checker::op::{self, Operation};
use checker::wire;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::kv_client::KvClient;
use mainstay_proto::etcdserverpb::lease_client::LeaseClient;

use super::client::Recorder;
use super::fill::check_users;
use super::members::{MEMBERS, Members};

/// How long the clients run between two steps.
const BETWEEN: Duration = Duration::from_secs(3);
/// How long a member may take to restart.
const READY_LIMIT: Duration = Duration::from_secs(180);
const LEASES: i64 = 20;
const LEASE_SECONDS: i64 = 3_600;

/// Replaces all members, starting with the one at `first`. `mainstayctl` must be in the same
/// directory as `server`.
pub(crate) async fn replace(
    members: &mut Members,
    recorder: &Recorder,
    server: &Path,
    first: usize,
) -> Result<()> {
    grant(members, recorder).await.context("leases")?;
    tokio::time::sleep(BETWEEN).await;
    for place in (0..MEMBERS).map(|step| (first + step) % MEMBERS) {
        let etcd = members.processes[place].as_mut().context("it runs")?;
        ensure!(etcd.stop(Duration::from_secs(20)).await, "etcd {} does not stop", place + 1);
        members.kill(place);
        let etcd = std::mem::replace(&mut members.plans[place].binary, server.to_owned());
        members.plans[place].arguments.push(format!("--etcd-programs={}", etcd.display()));
        members.restart(place)?;
        members.wait_for(place, Instant::now() + READY_LIMIT, Duration::from_millis(20)).await?;
        tokio::time::sleep(BETWEEN).await;
    }
    let mut command = std::process::Command::new(server.with_file_name("mainstayctl"));
    command.arg("switch").arg(format!("--endpoints=https://{}", members.plans[0].endpoint.address));
    for (flag, file) in [("cacert", "ca"), ("cert", "client"), ("key", "client")] {
        command.arg(format!("--{flag}={}", members.authority.file(file).display()));
    }
    ensure!(tokio::task::spawn_blocking(move || command.status()).await??.success(), "no switch");
    // etcd gets these flags again for the rollback.
    members.plans.iter_mut().for_each(|plan| drop(plan.arguments.pop()));
    tokio::time::sleep(BETWEEN).await;
    check_users(members).await.context("users after the replacement")?;
    check_leases(members).await.context("leases after the replacement")
}

/// Grants leases, and puts a key on each.
async fn grant(members: &Members, recorder: &Recorder) -> Result<()> {
    let channel = members.plans[0].endpoint.connect(Duration::from_secs(5)).await?;
    let mut leases = LeaseClient::new(channel.clone());
    let mut kv = KvClient::new(channel);
    for id in 1..=LEASES {
        let note = |what| recorder.note(998, 1, what);
        let asked = op::LeaseGrant { id, ttl: LEASE_SECONDS };
        note(What::Invoke(Operation::LeaseGrant(asked)));
        let granted = pb::LeaseGrantRequest { id, ttl: LEASE_SECONDS };
        let granted = leases.lease_grant(granted).await?.into_inner();
        note(What::Ok(wire::grant_reply(&granted)));
        let key = format!("leased/{id}");
        let asked = op::Put { key: Blob::new(key.as_bytes()), lease: id, ..Default::default() };
        note(What::Invoke(Operation::Put(asked)));
        let put = pb::PutRequest { key: key.into(), lease: id, ..Default::default() };
        note(What::Ok(wire::put_reply(kv.put(put).await?.get_ref())));
    }
    Ok(())
}

async fn check_leases(members: &Members) -> Result<()> {
    for plan in &members.plans {
        let channel = plan.endpoint.connect(Duration::from_secs(5)).await?;
        let mut client = LeaseClient::new(channel);
        for id in 1..=LEASES {
            let asked = pb::LeaseTimeToLiveRequest { id, keys: true };
            let lease = client.lease_time_to_live(asked).await?.into_inner();
            let keys = [format!("leased/{id}")];
            ensure!(
                lease.granted_ttl == LEASE_SECONDS
                    && lease.ttl > 0
                    && lease.keys.iter().eq(keys.iter().map(String::as_bytes)),
                "{} has {lease:?}",
                plan.endpoint.address
            );
        }
    }
    Ok(())
}
