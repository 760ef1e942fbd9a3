//! `archive status`: how far an archive is behind, how large it is, and which restore points it has.

use std::io::IsTerminal;
use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_archive::{Inventory, date, millis};
use mainstay_metrics::stats::units;
use mainstay_proto::etcdserverpb::StatusRequest;
use serde_json::json;

use super::{period, prometheus, url};
use crate::ctl::archives::present;
use crate::ctl::cli::{Args, OPTIONS_HINT, command, switch};
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::{Shell, archives, print};

const WARNING: u8 = 1;
const ERROR: u8 = 2;

pub(super) fn definition() -> Command {
    command("status", "Tells how far the archive is behind, what it can restore, and what is damaged")
        .arg(url("from"))
        .arg(switch("verify", "read and check every object, and not only the listings"))
        .arg(period("max-lag", "it is an error if the latest restore point is older").default_value("1m"))
        .arg(switch("prometheus", "print metrics, for a textfile collector"))
        .after_help(format!(
            "The exit code is 0 if all is well, 1 if some objects are not usable, and 2 if the archive\n\
             is behind or cannot restore its latest state. The cluster does not have to run.\n\n{OPTIONS_HINT}"
        ))
}

#[derive(Default)]
struct Status {
    inventory: Inventory,
    cluster_id: u64,
    lag_seconds: Option<f64>,
    /// `None` if the endpoints do not respond.
    lag_revisions: Option<i64>,
    /// Each with its exit code.
    problems: Vec<(u8, String)>,
}

pub(in crate::ctl) async fn status(shell: &Shell, matches: &ArgMatches) -> Outcome<u8> {
    let wants_json = shell.wants_json()?;
    let status = match examine(shell, matches).await {
        Ok(status) => status,
        // A program that reads the output must learn of the failure there.
        Err(failure) if wants_json || matches.flag("prometheus") => {
            Status { problems: vec![(ERROR, failure.text)], ..Status::default() }
        }
        Err(failure) => return Err(Failure { code: ERROR, ..failure }),
    };
    let text = match matches.flag("prometheus") {
        true => status.metrics(),
        false if wants_json => status.json(),
        false => status.text(),
    };
    print(text.as_bytes())?;
    Ok(status.code())
}

async fn examine(shell: &Shell, matches: &ArgMatches) -> Outcome<Status> {
    let client = shell.client()?;
    let cluster = client
        .status(StatusRequest {}, Some(shell.globals.dial_timeout))
        .await
        .ok()
        .and_then(|it| it.header);
    let archive =
        archives::open(shell, matches.string("from"), std::io::stderr().is_terminal()).await?;
    // The inventory can take long, and it ends where the log ended at its beginning.
    let now_ms = millis(shell.runtime.wall());
    let inventory = archive.inventory(matches.flag("verify")).await.map_err(failed)?;
    let (cluster_id, latest) =
        (archive.cluster_id().unwrap_or(0), inventory.windows.last().copied());
    let lag = latest.map(|window| (now_ms as f64 - window.times_ms.1 as f64) / 1000.0);
    let most = matches.get_one::<Duration>("max-lag").expect("it has a default").as_secs_f64();
    let mut problems = Vec::new();
    if !inventory.has_latest {
        let remedy = "If no archiver is making a base now, start `archive run` with --new-base";
        problems.push((ERROR, format!("the latest state cannot be restored. {remedy}")));
    } else if let Some(lag) = lag.filter(|lag| *lag > most) {
        problems.push((
            ERROR,
            format!(
                "the archive has not grown for {}. Check `archive run` and its log",
                units::time(lag)
            ),
        ));
    } else if lag.is_some_and(|lag| lag < -most) {
        problems.push((
            ERROR,
            "the archive ends in the future: the archiver's clock or this one is wrong".to_owned(),
        ));
    }
    if let Some(other) = cluster.filter(|it| it.cluster_id != cluster_id) {
        problems.push((
            ERROR,
            format!(
                "the endpoints belong to cluster {:x}, which this archive does not protect",
                other.cluster_id
            ),
        ));
    }
    problems.extend(archive.problems().into_iter().map(|text| (WARNING, text)));
    problems.extend(
        inventory
            .foreign_objects
            .iter()
            .map(|name| (WARNING, format!("the object {name} does not belong to this archive"))),
    );
    let same = cluster.filter(|it| it.cluster_id == cluster_id);
    // The cluster has gone on since the first question. But now, it must have everything that the archive has.
    if let Some((_, window)) =
        same.zip(latest).filter(|(cluster, window)| cluster.revision < window.revisions.1)
        && let Ok(now) = present(shell, &client, "health".into()).await
        && now.revision < window.revisions.1
    {
        problems.push((ERROR, format!("the cluster has only revision {}, so it was replaced or restored. It needs a new archive", now.revision)));
    }
    let lag_revisions =
        same.zip(latest).map(|(cluster, window)| (cluster.revision - window.revisions.1).max(0));
    Ok(Status {
        inventory,
        cluster_id,
        lag_seconds: lag.map(|lag| lag.max(0.0)),
        lag_revisions,
        problems,
    })
}

impl Status {
    fn code(&self) -> u8 {
        self.problems.iter().map(|(code, _)| *code).max().unwrap_or(0)
    }

    fn text(&self) -> String {
        let Inventory { windows, bases, base_bytes, segments, segment_bytes, .. } = &self.inventory;
        let revisions = self
            .lag_revisions
            .map_or("no revision from the cluster".to_owned(), |it| format!("{it} revisions"));
        let mut lines = vec![
            ("Cluster", format!("{:x}", self.cluster_id)),
            (
                "Behind",
                format!(
                    "{}, {revisions}",
                    self.lag_seconds.map_or(units::UNKNOWN.to_owned(), units::time)
                ),
            ),
            ("Bases", format!("{bases}, with {}", units::size(*base_bytes))),
            ("Segments", format!("{segments}, with {}", units::size(*segment_bytes))),
        ];
        lines.extend(windows.iter().map(|window| ("Restorable", archives::window(window))));
        lines.extend(self.problems.iter().map(|(code, text)| {
            (if *code == ERROR { "ERROR" } else { "WARNING" }, units::printable(text))
        }));
        lines.iter().map(|(name, text)| format!("{name:12}{text}\n")).collect()
    }

    fn json(&self) -> String {
        let it = &self.inventory;
        let windows = it.windows.iter().map(|it| {
            json!({
                "first_revision": it.revisions.0, "last_revision": it.revisions.1,
                "first_time": date(it.times_ms.0), "last_time": date(it.times_ms.1),
            })
        });
        let name = ["ok", "warning", "error"][usize::from(self.code())];
        let status = json!({
            "status": name,
            "cluster_id": format!("{:x}", self.cluster_id),
            "lag_seconds": self.lag_seconds, "lag_revisions": self.lag_revisions,
            "bases": it.bases, "base_bytes": it.base_bytes,
            "segments": it.segments, "segment_bytes": it.segment_bytes,
            "restorable": Vec::from_iter(windows),
            "problems": Vec::from_iter(self.problems.iter().map(|(_, text)| text)),
        });
        format!("{status}\n")
    }

    fn metrics(&self) -> String {
        let it = &self.inventory;
        let mut metrics = vec![
            ("status", "0 if all is well, 1 with warnings, 2 with errors.", self.code().into()),
            (
                "restorable_timestamp_seconds",
                "The latest restore point.",
                it.windows.last().map_or(0, |it| it.times_ms.1 / 1000),
            ),
            (
                "oldest_timestamp_seconds",
                "The oldest restore point.",
                it.windows.first().map_or(0, |it| it.times_ms.0 / 1000),
            ),
            ("size_bytes", "The stored size.", it.base_bytes + it.segment_bytes),
        ];
        metrics.extend(self.lag_revisions.map(|lag| {
            ("lag_revisions", "Revisions that only the cluster has.", lag.unsigned_abs())
        }));
        prometheus(&metrics)
    }
}
