//! Completes an operator's defragmentation, after which no file may have a compacted value.
//!
//! The store's new file has none, but the WAL keeps old entries in its segments and spare files.
//! The request only marks them ([`Wal::erase`]), and this task sees to it that they get trimmed.

use std::time::Duration;

use mainstay_command::{AlarmAction, Op};
use mainstay_errors::ServeError;
use mainstay_wal::{Wal, is_erasing};
use tracing::{info, warn};

use super::Periodic;
use crate::frontend::LocalMember;

const PAUSE: Duration = Duration::from_secs(2);

/// Runs until the member stops.
pub async fn run(mut member: Periodic) {
    let Some(local) = member.now() else { return };
    let requested = local.resources().erasure_requested.clone();
    if is_erasing(&*local.runtime().disk(), &local.paths().log) {
        requested.notify_one();
    }
    drop(local);
    while member.unless_stopped(requested.notified()).await.is_some() {
        match erase(&mut member).await {
            Ok(()) => log_erasure(&member),
            Err(ServeError::Stopped) => return,
            Err(error) => warn!(%error, "compacted values were not erased; defragment again"),
        }
    }
}

/// Logs the end of an erasure, and names the old files that it does not cover.
fn log_erasure(member: &Periodic) {
    let Some(local) = member.now() else { return };
    let repairs = local.repairs();
    let mut kept = repairs.retired();
    kept.extend(repairs.quarantine().iter().map(|folder| folder.path.display().to_string()));
    if kept.is_empty() {
        info!("erased the compacted values from all files");
    } else {
        let kept = kept.join(" ");
        warn!(kept, "erased the compacted values, except from old files; delete those yourself");
    }
}

async fn erase(member: &mut Periodic) -> Result<(), ServeError> {
    let local = member.now().ok_or(ServeError::Stopped)?;
    let applied = local.status().applied.index;
    local.driver().try_on_wal(Wal::erase).await?;
    drop(local);
    loop {
        let local = member.after(PAUSE).await.ok_or(ServeError::Stopped)?;
        // A new segment needs space.
        if local.disk_space().is_short() {
            continue;
        }
        // The WAL is only trimmed up to the store's second-last commit, so an idle cluster needs
        // further entries.
        let no_op = Op::Alarm { action: AlarmAction::Get, member: 0, alarm: 0 };
        let proposed = local.propose(no_op).await;
        if proposed.is_err() {
            continue;
        }
        let is_erased = local.driver().try_on_wal(Wal::continue_erasure).await?;
        if is_erased {
            // Otherwise, a new member would get the entries from memory and write them to its WAL.
            local.driver().forget_entries(applied);
            break;
        }
    }

    // The store's old file stays until its last reader, such as a backup, has ended.
    loop {
        let local = member.after(PAUSE).await.ok_or(ServeError::Stopped)?;
        if !has_old_store(&local) {
            return Ok(());
        }
    }
}

/// The directories of stores are numbered, with names of equal length.
fn has_old_store(local: &LocalMember) -> bool {
    let dir = local.reader().store().storage().dir();
    let current = dir.file_name().unwrap_or_default().to_string_lossy();
    let names = local.runtime().disk().list(&local.paths().stores).unwrap_or_default();
    names.iter().any(|it| it.len() == current.len() && **it < *current)
}
