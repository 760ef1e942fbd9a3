//! `archive status`: how far an archive is behind, how large it is, and which restore points it
//! has.

use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_archive::{Depth, Inventory, Problem, Report, date, millis};
use mainstay_shell::cli::{Args, OPTIONS_HINT, command, switch};
use mainstay_shell::failure::{Failure, Outcome};
use mainstay_shell::{Shell, print};
use mainstay_stats::units;
use serde_json::json;

use super::{Metric, period, prometheus, url};
use crate::archives;

pub(super) fn definition() -> Command {
    command(
        "status",
        "Rebuilds the latest state, and tells what the archive can restore and what is wrong",
    )
    .arg(url("from"))
    .arg(switch("verify", "also read and check all older objects"))
    .arg(switch("quick", "only read the listings, which do not show damage within an object"))
    .arg(
        period("max-lag", "the accepted lag, on top of the archiver's --interval")
            .default_value("1m"),
    )
    .arg(switch("prometheus", "print metrics, for a textfile collector"))
    .after_help(format!(
        "The exit code is 0 if all is well, 1 with warnings, and 2 if the archive is behind, has \
         lost history,\nhas an overdue base or cannot restore its latest state. The cluster does \
         not have to run.\n\n{OPTIONS_HINT}"
    ))
}

pub(super) async fn status(shell: &Shell, matches: &ArgMatches) -> Outcome<u8> {
    let wants_json = shell.wants_json();
    let url = matches.string("from");
    let (depth, checked) = match (matches.flag("quick"), matches.flag("verify")) {
        (true, true) => return Err(Failure::bad_args("use either --quick or --verify")),
        (true, _) => (Depth::Listings, "only the listings"),
        (_, true) => (Depth::All, "all objects"),
        _ => (Depth::Latest, "the latest state"),
    };
    let lag_max = *matches.get_one::<Duration>("max-lag").expect("it has a default");
    let now_ms = millis(shell.runtime.wall());
    let report = match archives::examine(shell, url, depth, lag_max).await {
        Ok(report) => report,
        // Put the failure into the report, so that programs that parse the output see it.
        Err(failure) if wants_json || matches.flag("prometheus") => Report {
            problems: vec![Problem { is_error: true, text: failure.text }],
            ..Report::default()
        },
        Err(failure) => return Err(Failure { code: 2, ..failure }),
    };
    let lag_seconds =
        known(report.restorable_ms).map(|ms| now_ms.saturating_sub(ms) as f64 / 1000.0);
    let text = if matches.flag("prometheus") {
        metrics(&report, url)
    } else if wants_json {
        json(&report, lag_seconds, checked)
    } else {
        text(&report, lag_seconds, checked)
    };
    print(text.as_bytes())?;
    Ok(Problem::code(&report.problems))
}

/// Maps the timestamp 0, which means "unknown", to `None`.
fn known(time_ms: u64) -> Option<u64> {
    (time_ms > 0).then_some(time_ms)
}

/// Formats the report for humans. `checked` describes how much of the archive was examined.
fn text(report: &Report, lag_seconds: Option<f64>, checked: &str) -> String {
    let Inventory { windows, bases, base_bytes, segments, segment_bytes, .. } = &report.inventory;
    let revisions = report
        .lag_revisions
        .map_or("no revision from the cluster".to_owned(), |it| format!("{it} revisions"));
    let lag = lag_seconds.map_or(units::UNKNOWN.to_owned(), units::time);
    let mut lines = vec![
        ("Cluster", format!("{:x}", report.cluster_id)),
        ("Behind", format!("{lag}, {revisions}")),
        ("Bases", format!("{bases}, with {}", units::size(*base_bytes))),
        ("Segments", format!("{segments}, with {}", units::size(*segment_bytes))),
    ];
    lines.extend(windows.iter().map(|window| ("Restorable", window.to_string())));
    lines.extend(known(report.users_ms).map(|ms| ("Users", format!("as at {}", date(ms)))));
    lines.push(("Verified", known(report.verified_ms).map_or("not yet".to_owned(), date)));
    let cluster = if report.is_compared { "and the cluster" } else { "but not the cluster" };
    lines.push(("Checked", format!("{checked}, {cluster}")));
    for Problem { is_error, text } in &report.problems {
        lines.push((
            if *is_error { "ERROR" } else { "WARNING" },
            mainstay_types::text::printable(text),
        ));
    }
    lines.iter().map(|(name, text)| format!("{name:12}{text}\n")).collect()
}

fn json(report: &Report, lag_seconds: Option<f64>, checked: &str) -> String {
    let it = &report.inventory;
    let windows = it.windows.iter().map(|it| {
        json!({
            "first_revision": it.first_revision, "last_revision": it.last_revision,
            "first_time": date(it.first_ms), "last_time": date(it.last_ms),
        })
    });
    let name = match Problem::code(&report.problems) {
        0 => "ok",
        1 => "warning",
        _ => "error",
    };
    let time = |ms| known(ms).map(date);
    let status = json!({
        "status": name, "checked": checked, "cluster_checked": report.is_compared,
        "cluster_id": format!("{:x}", report.cluster_id),
        "lag_seconds": lag_seconds, "lag_revisions": report.lag_revisions,
        "bases": it.bases, "base_bytes": it.base_bytes,
        "segments": it.segments, "segment_bytes": it.segment_bytes,
        "base_time": time(report.base_ms), "users_time": time(report.users_ms),
        "verified_time": time(report.verified_ms),
        "restorable": Vec::from_iter(windows),
        "problems": Vec::from_iter(report.problems.iter().map(|it| &it.text)),
    });
    format!("{status}\n")
}

fn metrics(report: &Report, url: &str) -> String {
    let it = &report.inventory;
    let oldest_ms = it.windows.first().map_or(0, |it| it.first_ms);
    let status = Problem::code(&report.problems);
    let mut metrics = Vec::new();
    let mut add = |name, help, value| metrics.push(Metric { name, help, value });
    add("status", "0 if all is well, 1 with warnings, 2 with errors.", status.into());
    add("restorable_timestamp_seconds", "The latest restore point.", report.restorable_ms / 1000);
    add("oldest_timestamp_seconds", "The oldest restore point.", oldest_ms / 1000);
    add("base_timestamp_seconds", "The time of the newest base.", report.base_ms / 1000);
    add("base_overdue", "1 while the next base is late.", report.is_base_overdue.into());
    add(
        "verified_timestamp_seconds",
        "The time of the last successful test restore.",
        report.verified_ms / 1000,
    );
    add("size_bytes", "The stored size.", it.base_bytes + it.segment_bytes);
    if let Some(lag) = report.lag_revisions {
        add("lag_revisions", "Revisions that only the cluster has.", lag.unsigned_abs());
    }
    prometheus(url, &metrics)
}
