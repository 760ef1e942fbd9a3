//! The results of the checks, as text, as JSON and as an exit code.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mainstay_types::text::printable;
use serde_json::{Value, json};

use super::Facts;
use super::runbook::Runbook;
use crate::probe::Seen;
use crate::supervisor::{Action, Supervisor};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// Information only: the check still passes. Notes alone do not make the text report appear,
    /// unless it is verbose.
    Note,
    /// The cluster works, and an operator should act soon.
    Warning,
    /// The cluster, a member or a backup does not work.
    Error,
}

impl Severity {
    pub(crate) fn error_if(is_error: bool) -> Self {
        if is_error { Self::Error } else { Self::Warning }
    }

    fn name(self) -> &'static str {
        if self == Self::Note { "note" } else { self.status().name() }
    }

    fn status(self) -> Status {
        match self {
            Self::Note => Status::Passed,
            Self::Warning => Status::Warning,
            Self::Error => Status::Error,
        }
    }
}

/// The result of a check, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Status {
    Passed,
    /// The user skipped the check, or this kind of server does not report the data that the check
    /// needs. Running the doctor again would not help.
    Skipped,
    /// The check should have run, and could not.
    Unknown,
    Warning,
    Error,
}

impl Status {
    fn name(self) -> &'static str {
        match self {
            Self::Passed => "ok",
            Self::Skipped => "skipped",
            Self::Unknown => "unknown",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// The reason why a check, or a part of it, did not run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Gap {
    status: Status,
    reason: String,
}

impl Gap {
    /// Makes a gap for a check that should have run but could not, for example because a member is
    /// down.
    pub(crate) fn unknown(reason: impl AsRef<str>) -> Self {
        Self { status: Status::Unknown, reason: printable(reason.as_ref()) }
    }

    /// Makes a gap for a check that the user has skipped, or that this kind of server does not
    /// support.
    pub(crate) fn skipped(reason: impl AsRef<str>) -> Self {
        Self { status: Status::Skipped, reason: printable(reason.as_ref()) }
    }
}

/// A problem that a check has found, with why it matters and the steps that fix it.
pub(super) struct Finding {
    severity: Severity,
    runbook: Runbook,
    pub problem: String,
    pub why: &'static str,
    pub steps: Vec<Step>,
}

/// One step of a finding's remedy: an instruction and its shell command.
#[derive(PartialEq)]
pub(super) struct Step {
    instruction: String,
    /// The member on whose machine the command must be run. `None` means the machine that runs the
    /// doctor.
    member: Option<String>,
    pub command: String,
}

impl Finding {
    fn has_advice_of(&self, other: &Self) -> bool {
        self.why == other.why && self.steps == other.steps
    }

    /// Formats why the problem matters, the steps, and the link to the runbook.
    fn advice(&self) -> String {
        let mut text = format!("  {}\n", self.why);
        for Step { instruction, member, command } in &self.steps {
            let place = member.as_ref().map(|name| format!(" [at {name}]")).unwrap_or_default();
            text += &format!("  {instruction}{place}:\n    $ {command}\n");
        }
        text + &format!("  Runbook: {}\n\n", self.runbook)
    }

    fn json(&self, check: &str) -> Value {
        let steps = self.steps.iter().map(|Step { instruction, member, command }| {
            json!({"instruction": instruction, "member": member, "command": command})
        });
        json!({
            "check": check,
            "severity": self.severity.name(),
            "problem": self.problem,
            "why": self.why,
            "steps": Vec::from_iter(steps),
            "runbook": self.runbook.to_string(),
        })
    }

    /// Sets the explanation of why the problem matters.
    pub(crate) fn why(&mut self, why: &'static str) -> &mut Self {
        self.why = why;
        self
    }

    /// Adds a step to the remedy. Its command is to be run on the machine that runs the doctor.
    pub(crate) fn step(
        &mut self,
        instruction: impl AsRef<str>,
        command: impl AsRef<str>,
    ) -> &mut Self {
        self.step_at(None, instruction, command)
    }

    /// Adds a step to the remedy. Its command is to be run on the machine of the member `seen`, or
    /// on this machine if that is `None`.
    pub(crate) fn step_at<'s>(
        &mut self,
        seen: impl Into<Option<&'s Seen>>,
        instruction: impl AsRef<str>,
        command: impl AsRef<str>,
    ) -> &mut Self {
        self.steps.push(Step {
            instruction: printable(instruction.as_ref()),
            member: seen.into().map(Seen::name),
            command: printable(command.as_ref()),
        });
        self
    }

    /// Adds a step that tells the operator to perform `action` on the member `seen`. If it is
    /// unknown what runs the member, there is one step for systemd and one for a static pod. If the
    /// action could cost the quorum, the step advises bringing back the other voters instead.
    pub(crate) fn act(
        &mut self,
        facts: &Facts,
        seen: &Seen,
        instruction: impl AsRef<str>,
        action: Action,
    ) -> &mut Self {
        if action.interrupts() && facts.depends_on(seen) {
            let wait =
                format!("The remedy restarts {}. First bring back the other voters", seen.name());
            return self.step(wait, facts.command("endpoint health --cluster"));
        }
        for (supervisor, label) in Supervisor::candidates(facts.supervisor) {
            let command = supervisor.command(action, facts.service());
            self.step_at(seen, format!("{}{label}", instruction.as_ref()), command);
        }
        self
    }
}

/// One check, and what it has found so far.
pub(super) struct Check {
    pub name: &'static str,
    pub findings: Vec<Finding>,
    gaps: Vec<Gap>,
}

impl Check {
    pub(crate) fn new(name: &'static str) -> Self {
        Self { name, findings: Vec::new(), gaps: Vec::new() }
    }

    pub(crate) fn add(
        &mut self,
        severity: Severity,
        runbook: Runbook,
        problem: impl AsRef<str>,
    ) -> &mut Finding {
        let problem = printable(problem.as_ref());
        self.findings.push(Finding { severity, runbook, problem, why: "", steps: Vec::new() });
        self.findings.last_mut().expect("just added")
    }

    /// Runs one part of the check. If that part cannot be completed, its `Gap` is recorded instead
    /// of returned, so that the other parts still run.
    pub(crate) fn attempt(&mut self, part: impl FnOnce(&mut Self) -> Result<(), Gap>) {
        if let Err(gap) = part(self) {
            self.miss(gap);
        }
    }

    /// Records that a part of the check did not run.
    pub(crate) fn miss(&mut self, gap: Gap) {
        if !self.gaps.contains(&gap) {
            self.gaps.push(gap);
        }
    }

    /// Runs `part` for each member that has ever started. Returns a `Gap` if the member list is
    /// unknown, because members may have been missed.
    pub(crate) fn each_member<'f>(
        &mut self,
        facts: &'f Facts,
        mut part: impl FnMut(&mut Self, &'f Seen) -> Result<(), Gap>,
    ) -> Result<(), Gap> {
        for seen in facts.now.members.iter().filter(|seen| !seen.endpoint.is_empty()) {
            self.attempt(|check| part(check, seen));
        }
        facts.listed()
    }

    /// Returns the worst status among the check's findings and gaps.
    pub(crate) fn status(&self) -> Status {
        let found = self.findings.iter().map(|it| it.severity.status());
        found.chain(self.gaps.iter().map(|it| it.status)).max().unwrap_or(Status::Passed)
    }
}

pub(super) struct Report(pub Vec<Check>);

impl Report {
    /// Returns the worst status among the checks that were not skipped.
    fn status(&self) -> Status {
        let ran = self.0.iter().map(Check::status).filter(|it| *it != Status::Skipped);
        ran.max().unwrap_or(Status::Unknown)
    }

    /// Returns the exit code, following the convention of Nagios plugins.
    pub(crate) fn exit_code(&self) -> u8 {
        match self.status() {
            Status::Passed | Status::Skipped => 0,
            Status::Warning => 1,
            Status::Error => 2,
            Status::Unknown => 3,
        }
    }

    /// Returns the findings with the names of their checks. Errors come first.
    fn findings(&self) -> Vec<(&'static str, &Finding)> {
        let mut all: Vec<_> = self
            .0
            .iter()
            .flat_map(|check| check.findings.iter().map(|it| (check.name, it)))
            .collect();
        all.sort_by_key(|(_, finding)| Reverse(finding.severity));
        all
    }

    /// Formats the report for humans. Unless `is_verbose`, a healthy cluster gives an empty string,
    /// so that a cron job stays silent.
    pub(crate) fn text(&self, is_verbose: bool) -> String {
        let mut text = String::new();
        if !is_verbose && self.exit_code() == 0 {
            return text;
        }

        let findings = self.findings();
        for (at, (check, finding)) in findings.iter().enumerate() {
            let severity = finding.severity.name().to_uppercase();
            text += &format!("{severity} [{check}] {}\n", finding.problem);
            // If consecutive findings have the same advice, print it only after the last one.
            let next = findings.get(at + 1);
            if !next.is_some_and(|(_, next)| next.has_advice_of(finding)) {
                text += &finding.advice();
            }
        }
        text += &self.gap_lines();

        let problems = findings.iter().filter(|(_, it)| it.severity > Severity::Note).count();
        text + &self.summary(problems)
    }

    /// Returns one line for each gap, with the checks that it affects. The worst come first.
    fn gap_lines(&self) -> String {
        let mut checks_by_gap = BTreeMap::<&Gap, Vec<&str>>::new();
        for check in &self.0 {
            for gap in &check.gaps {
                checks_by_gap.entry(gap).or_default().push(check.name);
            }
        }
        let mut text = String::new();
        for (Gap { status, reason }, checks) in checks_by_gap.into_iter().rev() {
            text += &format!("{} [{}] {reason}\n", status.name().to_uppercase(), checks.join(", "));
        }
        text
    }

    fn summary(&self, problems: usize) -> String {
        let count = |status| self.0.iter().filter(|check| check.status() == status).count();
        let verdict = match problems {
            0 if self.status() == Status::Unknown => "The examination is incomplete".to_owned(),
            0 => "No problem found".to_owned(),
            1 => "1 problem found".to_owned(),
            _ => format!("{problems} problems found"),
        };
        let mut text =
            format!("{verdict}. {} of {} checks passed", count(Status::Passed), self.0.len());
        for (status, words) in [(Status::Unknown, "could not run"), (Status::Skipped, "skipped")] {
            if count(status) > 0 {
                text += &format!(", {} {words}", count(status));
            }
        }
        text + ".\n"
    }

    pub(crate) fn json(&self) -> String {
        let findings = self.findings().into_iter().map(|(check, finding)| finding.json(check));
        let mut unchecked = Vec::new();
        for check in &self.0 {
            for Gap { status, reason } in &check.gaps {
                unchecked
                    .push(json!({"check": check.name, "status": status.name(), "reason": reason}));
            }
        }
        let checks = self.0.iter().map(|it| (it.name.to_owned(), json!(it.status().name())));
        let report = json!({
            "status": self.status().name(),
            "findings": Vec::from_iter(findings),
            "unchecked": unchecked,
            "checks": serde_json::Map::from_iter(checks),
        });
        format!("{report}\n")
    }
}
