//! `doctor`: says what is wrong with a cluster, why it matters, and which command fixes it. It
//! works with etcd too.
//!
//! [`facts`] asks the cluster. The checks are functions of these facts: [`members`] for the cluster
//! as a whole, [`machines`] for what each member runs on, [`data`] for the store, and [`backups`].
//! The command changes no key and no setting.
//!
//! A fact that is missing is a [`Gap`]. A check passes only if it has neither findings nor gaps
//! ([`report`]).
//!
//! # The printed commands
//! People paste them under stress, so they follow these rules:
//! - A command runs as printed. A value that the doctor cannot know is a shell variable, and the
//!   command fails while it is unset.
//! - A step that applies only in some cases begins with "If".
//! - Since no command may lose an acknowledged write, none restores a backup, and `recover` always
//!   has `--dry-run`: from outside, a lost majority looks like one that works behind a broken
//!   network. The runbook explains that decision.
//! - No command restarts a working member while another voter is missing.

mod arbiters;
mod backups;
mod data;
mod facts;
mod machines;
mod members;
mod peer_ports;
mod report;
mod revocations;
mod runbook;
mod settings;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeMap;
use std::io::IsTerminal;

use clap::{ArgMatches, Command};
use mainstay_shell::cli::{Args, OPTIONS_HINT, command, duration, list, switch, text};
use mainstay_shell::failure::Outcome;
use mainstay_shell::{Shell, print};
use mainstay_types::text::quoted;

use self::facts::Facts;
use self::report::{Check, Finding, Gap, Report, Severity};
use crate::probe::metrics_flag;
use crate::supervisor::Supervisor;

type RunCheck = fn(&Facts, &mut Check) -> Result<(), Gap>;

/// All checks with their names, ordered so that the report lists causes before their effects.
const CHECKS: [(&str, RunCheck); 16] = [
    ("certificates", machines::certificates),
    ("clocks", machines::clocks),
    ("disk", machines::disk),
    ("files", machines::files),
    ("memory", machines::memory),
    ("network", members::network),
    ("health", members::health),
    ("elections", members::elections),
    ("membership", members::membership),
    ("versions", members::versions),
    ("settings", settings::check),
    ("consistency", data::consistency),
    ("alarms", data::alarms),
    ("quota", data::quota),
    ("volumes", volumes::check),
    ("backup", backups::check),
];

pub fn definition() -> Command {
    command("doctor", "Says what is wrong with the cluster, why it matters, and how to fix it")
        .arg(text(
            "backups",
            "a backup file, a directory with backups, or the URL of an archive; the newest backup \
             is read and checked",
        ))
        .arg(duration("max-backup-age", "warn if the last backup is older").default_value("25h"))
        .arg(
            duration("election-timeout", "that of etcd's members, which do not report it")
                .default_value("1s"),
        )
        .arg(metrics_flag())
        .arg(Supervisor::flag())
        .arg(list("skip", "checks to leave out").value_parser(CHECKS.map(|(name, _)| name)))
        .arg(switch(
            "verbose",
            "print a summary and the skipped checks, even if all is well; the default at a \
             terminal",
        ))
        .after_help(format!(
            "The exit code is 2 if there are errors, else 1 if there are warnings, else 3 if a \
             check could not run, and else 0.\nFor a healthy cluster, a cron job gets no \
             output.\n\n{OPTIONS_HINT}"
        ))
}

pub async fn run(
    shell: &Shell,
    matches: &ArgMatches,
    environment: &BTreeMap<String, String>,
) -> Outcome<u8> {
    let is_watched = !shell.wants_json() && std::io::stdout().is_terminal();
    if is_watched {
        eprintln!("Examining the cluster…");
    }
    let skipped: Vec<&str> =
        matches.get_many::<String>("skip").unwrap_or_default().map(String::as_str).collect();
    let facts = Facts::collect(shell, matches, environment, &skipped).await?;
    let report = examine(&facts, &skipped);
    let text = if shell.is_simple() {
        report.text(is_watched || matches.flag("verbose"))
    } else {
        report.json()
    };
    print(text.as_bytes())?;
    Ok(report.exit_code())
}

/// Runs all checks on `facts`, except those that `skipped` names.
fn examine(facts: &Facts, skipped: &[&str]) -> Report {
    let mut checks = Vec::new();
    for (name, run) in CHECKS {
        let mut check = Check::new(name);
        if skipped.contains(&name) {
            check.miss(Gap::skipped("--skip names it."));
        } else {
            check.attempt(|check| run(facts, check));
        }
        checks.push(check);
    }
    Report(checks)
}

/// Returns `"${NAME:?}"`, a placeholder that makes a shell command fail until the user sets it.
fn variable(name: &str) -> String {
    format!("\"${{{name}:?}}\"")
}
