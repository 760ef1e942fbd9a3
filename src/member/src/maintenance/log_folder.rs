//! Renames the folder of the WAL as soon as the cluster cannot go back to a release that needs
//! the old name ([`log_folder`]).

use std::path::PathBuf;

use mainstay_store::cluster::level;
use mainstay_store::datadir::log_folder;
use tracing::warn;

use super::Periodic;

/// Waits for the format level, and renames the folder in the directory `dir`.
pub async fn run(mut member: Periodic, dir: PathBuf) {
    while member.now().is_some_and(|local| local.reader().members().level() < level::SELF_HEALING) {
        if !member.changed().await {
            return;
        }
    }
    let Some(local) = member.now() else { return };
    let disk = local.runtime().disk();
    let renamed = local.driver().on_wal(move |wal| log_folder::rename(&*disk, &dir, wal)).await;
    if let Ok(Err(error)) = renamed {
        warn!(%error, "could not rename member/log to member/raft; the next start tries again");
    }
}
