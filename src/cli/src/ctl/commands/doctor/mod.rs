//! `doctor`: says what is wrong with a cluster, why it matters, and which command fixes it. It works with etcd too.
//!
//! [`facts`] asks the cluster. The checks are functions of these facts: [`members`] for the cluster as a whole, [`machines`] for
//! what each member runs on, and [`data`] for the store and its backups. The command changes no key and no setting.
//!
//! A check that lacks its facts says so, and does not count as passed.

mod data;
mod facts;
mod machines;
mod members;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::IsTerminal;

use clap::{ArgMatches, Command};
use mainstay_metrics::stats::units::printable;
use serde_json::json;

use self::facts::Facts;
use crate::ctl::cli::{Args, OPTIONS_HINT, command, duration, list, switch, text};
use crate::ctl::failure::Outcome;
use crate::ctl::probe::metrics_flag;
use crate::ctl::supervisor::{Action, Supervisor};
use crate::ctl::{Shell, print};

/// The checks by their names. Causes come before their effects.
const CHECKS: [(&str, fn(&Facts, &mut Report)); 11] = [
    ("certificates", machines::certificates),
    ("clocks", machines::clocks),
    ("disk", machines::disk),
    ("files", machines::files),
    ("network", members::network),
    ("health", members::health),
    ("membership", members::membership),
    ("versions", members::versions),
    ("alarms", data::alarms),
    ("quota", data::quota),
    ("backup", data::backup),
];

pub(super) fn definition() -> Command {
    command("doctor", "Says what is wrong with the cluster, why it matters, and how to fix it")
        .arg(text("backups", "a backup file, a directory with backups, or the URL of an archive, whose age is checked"))
        .arg(duration("max-backup-age", "warn if the last backup is older").default_value("25h"))
        .arg(duration("election-timeout", "that of etcd's members, which do not report it").default_value("1s"))
        .arg(metrics_flag())
.arg(Supervisor::flag())
        .arg(list("skip", "checks to leave out").value_parser(CHECKS.map(|(name, _)| name)))
        .arg(switch("verbose", "print a summary, and what could not be checked; the default at a terminal"))
        .after_help(format!(
            "The exit code is 0 if all is well, 1 if there are warnings, and 2 if there are errors.\n\
             For a healthy cluster, a cron job gets no output.\n\n{OPTIONS_HINT}"
        ))
}

pub(super) async fn run(
    shell: &Shell,
    matches: &ArgMatches,
    environment: &BTreeMap<String, String>,
) -> Outcome<u8> {
    let is_watched = !shell.wants_json()? && std::io::stdout().is_terminal();
    if is_watched {
        eprintln!("Examining the cluster…");
    }
    let facts = Facts::collect(shell, matches, environment).await?;
    let skipped: Vec<&str> =
        matches.get_many::<String>("skip").unwrap_or_default().map(String::as_str).collect();
    let report = examine(&facts, &skipped);
    let text = if shell.is_simple() {
        report.text(is_watched || matches.flag("verbose"))
    } else {
        report.json()
    };
    print(text.as_bytes())?;
    Ok(report.worst().map_or(0, |severity| severity as u8))
}

fn examine(facts: &Facts, skipped: &[&str]) -> Report {
    let mut report = Report::default();
    for (name, check) in CHECKS.iter().filter(|(name, _)| !skipped.contains(name)) {
        report.check = name;
        check(facts, &mut report);
    }
    report.findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    report
}

/// How urgent a finding is. The numbers are the exit codes, as for plugins of Nagios.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    /// The cluster works, and somebody should act soon.
    Warning = 1,
    /// The cluster or a member does not work.
    Error = 2,
}

impl Severity {
    fn error_if(is_error: bool) -> Self {
        if is_error { Self::Error } else { Self::Warning }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// One thing that is wrong.
struct Finding {
    check: &'static str,
    severity: Severity,
    problem: String,
    why: &'static str,
    /// Each step has an instruction and a command.
    steps: Vec<(String, String)>,
}

impl Finding {
    fn why(&mut self, why: &'static str) -> &mut Self {
        self.why = why;
        self
    }

    fn step(&mut self, instruction: impl AsRef<str>, command: impl AsRef<str>) -> &mut Self {
        self.steps.push((printable(instruction.as_ref()), printable(command.as_ref())));
        self
    }

    /// Adds a step whose command depends on the members' supervisor.
    fn act(&mut self, instruction: impl AsRef<str>, facts: &Facts, action: Action) -> &mut Self {
        for (supervisor, label) in Supervisor::candidates(facts.supervisor) {
            self.step(
                format!("{}{label}", instruction.as_ref()),
                supervisor.command(action, facts.service()),
            );
        }
        self
    }
}

#[derive(Default)]
struct Report {
    /// The check that is running.
    check: &'static str,
    findings: Vec<Finding>,
    /// The checks that lacked facts, each with the reason.
    unchecked: Vec<(&'static str, String)>,
}

impl Report {
    fn add(&mut self, severity: Severity, problem: impl AsRef<str>) -> &mut Finding {
        let problem = printable(problem.as_ref());
        self.findings.push(Finding {
            check: self.check,
            severity,
            problem,
            why: "",
            steps: Vec::new(),
        });
        self.findings.last_mut().expect("just added")
    }

    fn unchecked(&mut self, reason: impl AsRef<str>) {
        self.unchecked.push((self.check, printable(reason.as_ref())));
    }

    fn worst(&self) -> Option<Severity> {
        self.findings.iter().map(|finding| finding.severity).max()
    }

    fn text(&self, is_verbose: bool) -> String {
        let mut text = String::new();
        for (at, Finding { check, severity, problem, why, steps }) in
            self.findings.iter().enumerate()
        {
            text += &format!("{} [{check}] {problem}\n", severity.name().to_uppercase());
            // Findings with the same advice share it.
            if self
                .findings
                .get(at + 1)
                .is_some_and(|next| next.why == *why && next.steps == *steps)
            {
                continue;
            }
            text += &format!("  {why}\n");
            for (instruction, command) in steps {
                text += &format!("  {instruction}:\n    $ {command}\n");
            }
            text.push('\n');
        }
        if is_verbose {
            for (check, reason) in &self.unchecked {
                text += &format!("Not checked [{check}]: {reason}\n");
            }
            text += &match self.findings.len() {
                0 => "No problem found.\n".to_owned(),
                1 => "1 problem found.\n".to_owned(),
                count => format!("{count} problems found.\n"),
            };
        }
        text
    }

    fn json(&self) -> String {
        let findings = self.findings.iter().map(|it| {
            let steps = it
                .steps
                .iter()
                .map(|(text, command)| json!({"instruction": text, "command": command}));
            json!({
                "check": it.check,
                "severity": it.severity.name(),
                "problem": it.problem,
                "why": it.why,
                "steps": Vec::from_iter(steps),
            })
        });
        let unchecked =
            self.unchecked.iter().map(|(check, reason)| json!({"check": check, "reason": reason}));
        let report = json!({
            "status": self.worst().map_or("ok", Severity::name),
            "findings": Vec::from_iter(findings),
            "unchecked": Vec::from_iter(unchecked),
        });
        format!("{report}\n")
    }
}

/// Quotes a word for a shell if it needs that. Names and URLs come from the cluster, and people paste the commands.
fn quoted(word: &str) -> String {
    if !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:,=@".contains(c))
    {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', "'\\''"))
}
