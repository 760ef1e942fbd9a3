//! Checks that the quota has room for the writes of a plan.

use mainstay_kubernetes::restore::Entry;
use mainstay_proto::etcdserverpb::StatusRequest;
use mainstay_shell::cli::Args;
use mainstay_shell::failure::{Outcome, failed};
use mainstay_shell::text::size;
use mainstay_stats::Scrape;
use tonic::Code;

use super::{Draft, Job, Plan, Target, way_to_keep};

/// What a revision of a key takes in a store besides its key and value.
const ROW_OVERHEAD_BYTES: u64 = 100;

/// The largest request that a server accepts by default.
const TRANSACTION_BYTES_MAX: u64 = 1536 << 10;

/// Fails if the writes may exceed the quota, because the alarm would then stop all clients. Even a
/// deletion takes room until the next compaction.
pub(super) async fn check(job: &Job<'_>, draft: &Draft, plan: &Plan) -> Outcome {
    if draft.writes() == 0 || job.matches.flag("ignore-quota") {
        return Ok(());
    }
    // Each remedy for a full store begins with a compaction.
    let warning = way_to_keep(&draft.old)
        .map(|advice| format!(". A compaction destroys the source. {advice}"));
    let writes = draft.entries.iter().filter(|it| it.is_write()).chain(&plan.protection.writes);
    let fits = check_writes(&job.target, writes.collect()).await;
    fits.map_err(|failure| failure.with_context("", &warning.unwrap_or_default()))
}

async fn check_writes(target: &Target<'_>, writes: Vec<&Entry>) -> Outcome {
    let Some(Room { used, counted_file_bytes, quota }) = room(target).await? else {
        eprintln!("Note: the server does not tell its quota, so that was not checked");
        return Ok(());
    };

    let bytes_of = |entry: &Entry| {
        let value_bytes = if entry.is_put() { entry.kv.value.len() } else { 0 };
        (entry.kv.key.len() + value_bytes) as u64 + ROW_OVERHEAD_BYTES
    };
    let bytes: u64 = writes.into_iter().map(bytes_of).sum();
    // Pages are not quite full.
    let needed = bytes + bytes / 4;
    let fits_file = counted_file_bytes + needed.min(TRANSACTION_BYTES_MAX) < quota;
    if used + needed < quota && fits_file {
        return Ok(());
    }
    let used = used.max(counted_file_bytes);
    Err(failed(format!(
        "nothing was changed, because the writes need up to {}, and the store already uses {} of \
         its quota of {}. Raise --quota-backend-bytes, select fewer keys, or defragment the store. \
         If the values compress well, --ignore-quota goes on",
        size(needed),
        size(used),
        size(quota)
    )))
}

struct Room {
    used: u64,
    /// etcd adds each request to the size of its file, even if that has free pages. It is 0 for
    /// Mainstay, which counts only the pages in use.
    counted_file_bytes: u64,
    quota: u64,
}

/// Returns `None` if the server hides its quota from this user. Fails if it rejects all writes.
async fn room(target: &Target<'_>) -> Outcome<Option<Room>> {
    let Target { shell, client } = target;
    let Ok(status) = client.status(StatusRequest {}, shell.limit()).await else { return Ok(None) };
    if status.errors.iter().any(|error| error.contains("NOSPACE")) {
        return Err(failed(
            "nothing was changed, because the cluster has the alarm NOSPACE. `mainstayctl doctor` \
             says how to end it",
        ));
    }
    let used = u64::try_from(status.db_size_in_use).unwrap_or(0);
    let levels = client.upgrade_status(Default::default(), shell.limit()).await;
    let is_etcd = levels.is_err_and(|error| error.code() == Code::Unimplemented);
    let counted_file_bytes = if is_etcd { u64::try_from(status.db_size).unwrap_or(0) } else { 0 };
    if status.db_size_quota != 0 {
        // A negative quota means that there is none.
        let quota = u64::try_from(status.db_size_quota).unwrap_or(u64::MAX);
        return Ok(Some(Room { used, counted_file_bytes, quota }));
    }

    // etcd 3.5 has its quota only in its metrics.
    let Ok(page) = client.page("/metrics", shell.limit()).await else { return Ok(None) };
    let metrics = Scrape::parse(&String::from_utf8_lossy(&page.body));
    let quota = metrics.value("etcd_server_quota_backend_bytes").filter(|quota| *quota > 0.0);
    Ok(quota.map(|quota| Room { used, counted_file_bytes, quota: quota as u64 }))
}
