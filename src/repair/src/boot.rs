//! Turns the data directory into a member that may run, as the flags ask.

use mainstay_config::Config;
use mainstay_datadir::findings::Finding;
use mainstay_datadir::force_new_cluster::stand_alone;
use mainstay_datadir::{Booted, DataDirPaths};
use mainstay_member::driver::log_changes;
use mainstay_repair_state::Repairs;
use mainstay_runtime::{Disk, Runtime};
use mainstay_storage::Storage;
use mainstay_store::cluster::Membership;
use tracing::{info, warn};

use super::StartError;
use super::recovery::{Opened, Recovery};
use crate::hex;

/// Opens the data directory, creating or repairing it if necessary, and applies
/// `--force-new-cluster`. Fails if the member's own data says that it was removed.
pub async fn boot(recovery: Recovery<'_>) -> Result<Opened, StartError> {
    let Recovery { config, runtime, repairs, .. } = recovery;
    if config.unsafe_no_fsync {
        warn!(
            "--unsafe-no-fsync is set: files are not synced, and a power loss or a crash of the \
             machine loses acknowledged writes or the whole data directory"
        );
    }
    let Opened { mut booted, settings } = recovery.run().await?;
    log_members(&booted, settings.is_new);
    if !settings.is_new && config.force_new_cluster {
        force_new_cluster(&mut booted, runtime, repairs).await?;
    }
    // Only `--force-new-cluster` runs in spite of such a finding. NB: Clear it only now. If the
    // step above fails, the directory still belongs to its old cluster, where it must not vote.
    if repairs.finding() > Some(Finding::Unusable) {
        // Ignore a write error: the next start then just decides again.
        let _ = repairs.update(|record| record.finding = None).await;
    }
    check_not_removed(config, &booted)?;

    let storage = booted.machine.storage();
    defragment(config, &*runtime.disk(), &repairs.paths, &storage);
    let most = storage.bytes_max();
    if let Some(quota) = config.quota_backend_bytes
        && quota > most
    {
        warn!(quota, most, "the address space is limited, so the store has a lower quota");
    }
    Ok(Opened { booted, settings })
}

/// Removes all other members, and records some of the voters among them. Their cluster may still be
/// running, and a later repair must not copy from it.
async fn force_new_cluster(
    booted: &mut Booted,
    runtime: &Runtime,
    repairs: &Repairs,
) -> Result<(), StartError> {
    let before = booted.machine.reader().members();
    stand_alone(booted, || runtime.random_u64())?;
    let after = booted.machine.reader().members();
    let removed = Vec::from_iter(before.voters().filter(|id| after.is_removed(*id)));
    if !removed.is_empty() {
        let abandoned = std::array::from_fn(|at| removed.get(at).map_or(0, |id| id.0));
        // A write error is already logged, and must not prevent the start.
        let _ = repairs.update(|record| record.abandoned = abandoned).await;
    }
    Ok(())
}

/// A removed member must not start, unless only one voter remains. That voter may not know yet that
/// the removal is committed, and then still needs this member for a quorum. The driver stops this
/// member afterwards.
fn check_not_removed(config: &Config, booted: &Booted) -> Result<(), StartError> {
    let members = booted.machine.reader().members();
    let is_needed = members.voters().count() == 1 && !config.force_new_cluster;
    if members.is_removed(booted.id) && !is_needed {
        return Err(StartError::Removed(booted.id.0));
    }
    Ok(())
}

/// Defragments the store if enough of its file is free. A failure is only logged, and the member
/// starts with the store as it is.
fn defragment(config: &Config, disk: &dyn Disk, paths: &DataDirPaths, storage: &Storage) {
    let threshold = config.bootstrap_defrag_threshold_megabytes.saturating_mul(1 << 20);
    let size = storage.file_bytes();
    let used = storage.used_bytes();
    if threshold == 0 {
        return;
    }
    if size.saturating_sub(used) < threshold {
        info!(
            "current-db-size-bytes" = size,
            "current-db-size-in-use-bytes" = used,
            "bootstrap-defrag-threshold-bytes" = threshold,
            "Skipping defragmentation"
        );
        return;
    }
    let path = storage.dir().display().to_string();
    info!(
        path,
        "current-db-size-bytes" = size,
        "current-db-size-in-use-bytes" = used,
        "defragmenting"
    );
    match storage.defragment(disk, &paths.stores) {
        Ok(()) => info!(
            path = %storage.dir().display(),
            "current-db-size-bytes" = storage.file_bytes(),
            "current-db-size-in-use-bytes" = storage.used_bytes(),
            "finished defragmenting directory"
        ),
        Err(error) => warn!(%error, "failed to defragment"),
    }
}

/// Reports the state of a restarted member, or the initial members of a new cluster.
fn log_members(booted: &Booted, is_new: bool) {
    if is_new {
        let members = booted.machine.reader().members();
        log_changes(&Membership::new(booted.cluster_id), &members, booted.id);
        return;
    }
    info!(
        cluster_id = hex(booted.cluster_id.0),
        local_member_id = hex(booted.id.0),
        commit_index = booted.restored.hard_state.commit.0,
        "restarting local member"
    );
    let storage = booted.machine.storage();
    let members = booted.machine.reader().members();
    info!(
        backend_size_bytes = storage.file_bytes(),
        backend_size_in_use_bytes = storage.used_bytes(),
        "recovered v3 backend"
    );
    for member in members.members() {
        info!(
            cluster_id = hex(booted.cluster_id.0),
            local_member_id = hex(booted.id.0),
            recovered_remote_peer_id = hex(member.id.0),
            recovered_remote_peer_urls = ?member.peer_urls,
            recovered_remote_peer_is_learner = member.learner,
            "recovered/added member from store"
        );
    }
}
