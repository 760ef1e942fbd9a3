//! Shows etcd's old files in the metrics, and deletes them after a week, because they keep values
//! that an operator has erased since.

use std::sync::Arc;
use std::time::Duration;

use mainstay_datadir::exchange;
use mainstay_identity::switch::Stage;
use mainstay_member::maintenance::Periodic;
use tracing::{info, warn};

use super::Board;

/// How long a member keeps etcd's old files.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

const INTERVAL: Duration = Duration::from_secs(4);

/// A clock that shows fewer seconds since 1970 has not been set yet. This is in 2025.
const CLOCK_MIN: u64 = 1_750_000_000;

pub(super) async fn run(mut member: Periodic, board: Arc<Board>) {
    let runtime = &board.runtime;
    let mut pause = Duration::ZERO;
    while let Some(local) = member.after(pause).await {
        pause = INTERVAL;
        let retired = exchange::retired(&*runtime.disk(), &board.paths);
        local.repairs().show_retired(retired.iter().map(|it| it.display().to_string()).collect());
        if retired.is_empty() {
            return;
        }

        let now = runtime.wall().as_secs();
        let is_due = retired_at(&board, now).is_some_and(|it| now > it + RETENTION.as_secs());
        if !is_due || local.status().leader.is_none() {
            continue;
        }
        let disk = runtime.disk();
        let paths = board.paths.clone();
        let worker = runtime.worker("old files");
        match worker.ask(move || exchange::delete_retired(&*disk, &paths)).await {
            Some(Ok(())) => info!(?retired, "deleted the old files of etcd"),
            Some(Err(error)) => return warn!(%error, "the old files of etcd were not deleted"),
            None => return,
        }
    }
}

/// Returns when Mainstay first ran beside the files, and records `now` if that is not known yet.
fn retired_at(board: &Board, now: u64) -> Option<u64> {
    let ballot = board.status().ballot.clone();
    if ballot.retired_at.is_some() || now <= CLOCK_MIN {
        return ballot.retired_at;
    }
    board.status().ballot.retired_at = Some(now);
    // Otherwise, or after an error, the time counts from each start.
    if matches!(ballot.stage, Stage::Switched(_)) {
        let _ = board.record(|_| {});
    }
    Some(now)
}
