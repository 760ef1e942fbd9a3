//! Rolls back a replacement: restores a new etcd cluster from a Mainstay backup, with the same
//! flags.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;

use super::fill::{check_users, hash};
use super::members::Members;

/// Takes a backup, restores it with `etcdutl` for each member, and compares the hashes. `etcdutl`
/// must be in the same directory as the `etcd` binary.
pub(crate) async fn roll_back(members: &mut Members, etcd: &Path, directory: &Path) -> Result<()> {
    let tool = etcd.with_file_name("etcdutl");
    ensure!(tool.exists(), "{} is missing, and etcd restores backups with it", tool.display());
    let begun = Instant::now();
    let channel = members.plans[0].endpoint.connect(Duration::from_secs(5)).await?;
    let backup = directory.join("mainstay.db");
    let revision = save(channel.clone(), &backup).await.context("a backup")?;
    let before = hash(channel, revision).await?;
    let saved = begun.elapsed();
    for place in 0..members.plans.len() {
        members.kill(place);
        let data = directory.join(format!("back{}", place + 1));
        let plan = &mut members.plans[place];
        plan.binary = etcd.to_owned();
        for flag in plan.arguments.iter_mut().filter(|flag| flag.starts_with("--data-dir=")) {
            *flag = format!("--data-dir={}", data.display());
        }
        let wanted =
            ["--name=", "--data-dir=", "--initial-cluster=", "--initial-advertise-peer-urls="];
        let is_wanted = |flag: &&String| wanted.iter().any(|name| flag.starts_with(name));
        let mut command = Command::new(&tool);
        command.args(["snapshot", "restore"]).arg(&backup);
        command.args(plan.arguments.iter().filter(is_wanted));
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    for place in 0..members.plans.len() {
        members.restart(place)?;
    }
    members.wait(Duration::from_secs(60)).await.context("etcd after the restore")?;
    for plan in &members.plans {
        let after = hash(plan.endpoint.connect(Duration::from_secs(5)).await?, revision).await?;
        ensure!(
            after == before,
            "{} has compact revision and hash {after:?} at revision {revision}, and Mainstay had \
             {before:?}",
            plan.endpoint.address
        );
    }
    check_users(members).await?;
    println!(
        "the way back: backup after {:.1} s; etcd serves it after {:.1} s, with the same hash {} \
         at revision {revision}",
        saved.as_secs_f64(),
        begun.elapsed().as_secs_f64(),
        before.1
    );
    Ok(())
}

/// Saves a backup to `path` and returns its revision. There must be no concurrent writes, because
/// the revision comes from a separate request.
async fn save(channel: harness::Channel, path: &Path) -> Result<i64> {
    use std::io::Write;
    let mut client = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX);
    let revision = client.hash_kv(pb::HashKvRequest { revision: 0 }).await?.into_inner();
    let mut parts = client.snapshot(pb::SnapshotRequest {}).await?.into_inner();
    let mut file = std::io::BufWriter::new(std::fs::File::create(path)?);
    while let Some(part) = parts.message().await? {
        file.write_all(&part.blob)?;
    }
    file.flush()?;
    Ok(revision.header.map_or(0, |header| header.revision))
}
