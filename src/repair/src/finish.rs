//! Ends a repair once the member runs again.

use std::time::Duration;

use mainstay_datadir::findings::Record;
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::corruption::clear_alarm;
use mainstay_storage::generations;
use tracing::{info, warn};

use crate::hex;

const PAUSE: Duration = Duration::from_millis(100);

/// Marks a repair as finished once the member has caught up, and clears its CORRUPT alarm. After a
/// rejoin, first waits until the member is promoted, because a learner would reject client
/// requests.
pub async fn finish(local: &LocalMember) {
    let Record { unfinished, has_served, .. } = local.repairs().record();
    if unfinished.is_some() {
        wait_until_restored(local).await;
    }
    if unfinished.is_some() || !has_served {
        // Ignore write errors: the next start then finishes the repair again.
        let finish = |record: &mut Record| {
            record.unfinished = None;
            record.has_served = true;
        };
        let _ = local.repairs().update(finish).await;
    }
    remove_unfinished_stores(local).await;
    if let Some(repair) = unfinished {
        local.repairs().show(None);
        local.audit().note("Repair", |it| it.text("action", repair.name()));
        info!(repair = repair.name(), local_member_id = hex(local.id().0), "repaired this member");
    }
}

async fn wait_until_restored(local: &LocalMember) {
    loop {
        let cleared = clear_alarm(local, local.id()).await;
        let is_learner = local.reader().members().rejoining().contains(&local.id());
        if cleared.is_ok() && !is_learner {
            return;
        }
        local.runtime().sleep(PAUSE).await;
    }
}

/// Deletes the partial stores of interrupted transfers, which a member that has caught up no longer
/// needs.
async fn remove_unfinished_stores(local: &LocalMember) {
    let disk = local.runtime().disk();
    let stores = local.paths().stores.clone();
    if generations::labelled(&*disk, &stores).is_empty() {
        return;
    }
    let worker = local.runtime().worker("remove stores");
    let removed = worker.ask(move || generations::remove_labelled(&*disk, &stores)).await;
    if let Some(Err(error)) = removed {
        warn!(%error, "an unfinished store was not removed");
    }
}
