//! The metrics of repairs. A member has them even while it has no store.

use mainstay_datadir::findings::Repair;
use mainstay_datadir::quarantine::State;
use mainstay_repair_state::Repairs;

use super::page::Page;

pub(super) fn repairs(page: &mut Page, repairs: &Repairs) {
    let record = repairs.record();
    let progress = repairs.progress();
    page.family(
        "mainstay_repairs_total",
        "counter",
        "The repairs of this data directory.",
        Repair::ALL.map(|it| ([("kind", it.name())], record.counts[it as usize].into())),
    );
    let help = "When this data directory was last repaired, or 0.";
    page.gauge("mainstay_repair_last_timestamp_seconds", help, record.times[0]);
    let help = "When this member last took part in `mainstayctl recover`, or 0.";
    page.gauge("mainstay_recovery_last_timestamp_seconds", help, record.recovered);
    let help = "1 while this member is being repaired, or waits for its repair.";
    page.gauge("mainstay_repair_in_progress", help, u8::from(progress.is_some()));
    let help = "1 while this member sees a peer with another history.";
    page.gauge("mainstay_history_conflict", help, u8::from(repairs.has_conflict()));
    let help = "The folders with old files that may have the only copy of some writes.";
    page.gauge("mainstay_quarantine_kept", help, repairs.kept() as u64);
    quarantine(page, repairs);
    let retired = repairs.retired().join(" ");
    if !retired.is_empty() {
        let help = "The files from etcd's time that this member still has.";
        page.family("mainstay_etcd_files_info", "gauge", help, [([("paths", &*retired)], 1)]);
    }
    let Some(progress) = progress else { return };
    let obstacle = progress.obstacle.as_deref().unwrap_or_default();
    page.family(
        "mainstay_repair_info",
        "gauge",
        "The current repair, and why it waits if it does.",
        [([("kind", progress.repair.name()), ("obstacle", obstacle)], 1)],
    );
    let help = "The bytes that the current repair has received.";
    page.gauge("mainstay_repair_received_bytes", help, progress.received_bytes);
    let help = "The size of the store that the current repair copies, or 0 if it is not known.";
    page.gauge("mainstay_repair_expected_bytes", help, progress.expected_bytes);
}

fn quarantine(page: &mut Page, repairs: &Repairs) {
    let folders = repairs.quarantine();
    let paths = Vec::from_iter(folders.iter().map(|it| it.path.display().to_string()));
    let mut times = Vec::new();
    let mut revisions = Vec::new();
    for (folder, path) in folders.iter().zip(&paths) {
        let proved = if folder.state == State::Unproved { "false" } else { "true" };
        let labels = [("path", path.as_str()), ("proved", proved)];
        times.push((labels, folder.time));
        revisions.push((labels, folder.revision.0.unsigned_abs()));
    }
    let help = "When a repair has moved old files into this folder, or 0 if that is not known.";
    page.family("mainstay_quarantine_timestamp_seconds", "gauge", help, times);
    let help = "The revision of the old store, or 0 if it is not known.";
    page.family("mainstay_quarantine_revision", "gauge", help, revisions);
}

/// Returns the metrics of a member that does not serve yet.
pub(in crate::http) fn text(state: &Repairs) -> String {
    let mut page = Page::default();
    repairs(&mut page, state);
    page.into_text()
}
