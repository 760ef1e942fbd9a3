//! Publishes the folders in quarantine, and counts the hours for which the member has kept them.
//! [`quarantine`] has the rules.

use std::time::Duration;

use mainstay_datadir::quarantine;
use mainstay_member::maintenance::Periodic;
use tracing::warn;

/// How soon the metrics notice that a folder is gone.
const INTERVAL: Duration = Duration::from_secs(5);

const HOUR: Duration = Duration::from_secs(3600);

/// Runs until the quarantine is empty. Start this task only after the member has caught up.
pub async fn watch(mut member: Periodic) {
    let Some(repairs) = member.now().map(|local| local.repairs().clone()) else { return };
    let runtime = member.runtime().clone();
    let worker = runtime.worker("quarantine");
    let mut counted_until = runtime.now();
    let mut is_failing = false;
    loop {
        let is_hour_over = runtime.now() >= counted_until + HOUR;
        if is_hour_over {
            counted_until = runtime.now();
        }
        let disk = runtime.disk();
        let paths = repairs.paths.clone();
        let age = move || quarantine::age(&*disk, &paths, u32::from(is_hour_over));
        let Some(aged) = worker.ask(age).await else { return };
        if let Err(error) = &aged
            && !is_failing
        {
            warn!(%error, "the quarantine cannot be updated");
        }
        is_failing = aged.is_err();

        let disk = runtime.disk();
        let paths = repairs.paths.clone();
        if let Some(Ok(folders)) = worker.ask(move || quarantine::list(&*disk, &paths)).await {
            let is_empty = folders.is_empty();
            repairs.show_quarantine(folders);
            if is_empty {
                return;
            }
        }
        if member.after(INTERVAL).await.is_none() {
            return;
        }
    }
}
