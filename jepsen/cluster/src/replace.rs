//! Replaces the members of a running etcd cluster with Mainstay, one at a time, while clients read
//! and write.
//!
//! Each step does what an operator would: consult `mainstayctl replace-etcd`, stop etcd, and start
//! Mainstay with the same flags. After the first step the two remaining etcd members serve, and
//! after the second the two Mainstay members do. Leases with their keys, and users with their
//! permissions, must survive too.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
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
/// How long a new member may take to receive the cluster's state.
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
    let order: Vec<usize> = (0..MEMBERS).map(|step| (first + step) % MEMBERS).collect();
    let ctl = server.with_file_name("mainstayctl");
    for (step, place) in order.iter().copied().enumerate() {
        let name = format!("m{}", place + 1);
        guided(&ctl, members, &[&name], &format!("Replace {name} next")).await?;
        let leads = members.leader().await == Some(place);
        let begun = Instant::now();
        let etcd = members.processes[place].as_mut().context("it runs")?;
        ensure!(etcd.stop(Duration::from_secs(20)).await, "etcd {} does not stop", place + 1);
        let stopped = begun.elapsed();
        members.kill(place);

        members.plans[place].binary = server.to_owned();
        members.restart(place)?;
        // The first Mainstay member doesn't serve until the second has started.
        let serve = if step == 0 { &[][..] } else { &order[..=step] };
        for place in serve {
            let deadline = Instant::now() + READY_LIMIT;
            members.wait_for(*place, deadline, Duration::from_millis(20)).await?;
        }
        println!(
            "{name} ({}): stopped after {:.2} s, {} after {:.2} s",
            if leads { "the leader" } else { "a follower" },
            stopped.as_secs_f64(),
            if step == 0 { "started" } else { "all that are replaced serve" },
            begun.elapsed().as_secs_f64()
        );
        tokio::time::sleep(BETWEEN).await;
    }
    guided(&ctl, members, &[], "The replacement is complete").await?;
    check_users(members).await.context("users after the replacement")?;
    check_leases(members).await.context("leases after the replacement")
}

/// Reruns `mainstayctl replace-etcd` until its output contains `expected`. Until a new member has
/// received the state, the command tells the operator to wait.
async fn guided(ctl: &Path, members: &Members, names: &[&str], expected: &str) -> Result<()> {
    let until = Instant::now() + READY_LIMIT;
    let urls: Vec<String> =
        members.plans.iter().map(|plan| format!("https://{}", plan.endpoint.address)).collect();
    loop {
        let mut command = std::process::Command::new(ctl);
        command.arg("replace-etcd").arg(format!("--endpoints={}", urls.join(","))).args(names);
        for (flag, file) in [("cacert", "ca"), ("cert", "client"), ("key", "client")] {
            command.arg(format!("--{flag}={}", members.authority.file(file).display()));
        }
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        let (said, error) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        if output.status.success() && said.contains(expected) {
            return Ok(());
        }
        if Instant::now() > until {
            bail!("mainstayctl replace-etcd does not say {expected:?}, but:\n{said}{error}");
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Grants leases, and puts a key on each.
async fn grant(members: &Members, recorder: &Recorder) -> Result<()> {
    let channel = members.plans[0].endpoint.connect(Duration::from_secs(5)).await?;
    let (mut leases, mut kv) = (LeaseClient::new(channel.clone()), KvClient::new(channel));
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
