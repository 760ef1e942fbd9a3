//! Runs the operator's sequences on both servers, and shrinks those in which Mainstay breaks one of
//! the promises A to C (see [`Case::broken_promise`]).
//!
//! etcd is not the measure, because it lets members vote again that have lost their logs, which
//! keeps or loses writes by chance. We show its outcomes beside ours, and count the sequences in
//! which it needs no command or keeps more.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::{join_all, try_join_all};
use operator::{Action, Sequence, Source};
use serde::{Deserialize, Serialize};

use super::clients::{Examination, Service};
use super::site::Site;
use super::{Job, Pair, Runner, Task};

/// How long the members must agree before we consider a sequence finished.
const CALM: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
pub(super) struct Outcome {
    by_itself: Examination,
    /// `None` if `Site::recover` has run no command.
    after_recover: Option<Examination>,
    /// What has happened to clusters that the operator has left alone.
    harms: Vec<String>,
    /// The highest revision that a member has reported before the last command.
    highest_revision: u64,
}

/// Runs `sequence` in this process, which must be in a sandbox.
pub(super) async fn run(job: &Job, sequence: &Sequence) -> Result<Outcome> {
    let has_neighbours = sequence.steps.iter().any(|step| {
        use Action::{Bystander, Drill, HandOver, SecondCluster};
        matches!(step.action, SecondCluster | Bystander(_) | HandOver(_) | Drill(_))
    });
    let mut site = Site::start(job, sequence.members, has_neighbours).await?;
    let mut highest_revision = 0;
    // The numbers are those that `Sequence` prints.
    for (step, number) in sequence.steps.iter().zip(2..) {
        site.note(format!("{number}. {step}"));
        site.execute(step, &format!("step {number}")).await?;
        highest_revision = highest_revision.max(site.highest_revision().await);
    }
    site.note("Undo what can be undone.");
    site.undo().await?;
    let by_itself = site.settle(CALM).await?;
    site.note(&by_itself);
    highest_revision = highest_revision.max(site.highest_revision().await);
    let mut after_recover = None;
    if site.recover(&by_itself).await? {
        let state = site.settle(CALM).await?;
        site.note(&state);
        after_recover = Some(state);
    }
    site.stop_drill().await;
    Ok(Outcome { by_itself, after_recover, harms: site.harms.clone(), highest_revision })
}

/// A sequence that has run on both servers.
struct Case {
    /// The name of the directory with its logs.
    name: String,
    sequence: Sequence,
    outcomes: Pair<Outcome>,
}

/// Runs all sequences and prints the results. Returns `true` if each had a result, and none broke a
/// promise.
pub(super) async fn compare(runner: &Runner) -> Result<bool> {
    let options = &runner.options;
    let sequences: Vec<_> = if options.replay.is_empty() {
        let seeds = options.from..options.from + options.sequences;
        seeds.map(|seed| (format!("seed-{seed}"), operator::draw(seed))).collect()
    } else {
        (1..).map(|number| format!("replay-{number}")).zip(options.replay.clone()).collect()
    };
    let runs = sequences.into_iter().map(async |(name, sequence)| {
        let case = Case::run(runner, name, sequence).await?;
        let Pair { server, reference } = &case.outcomes;
        eprintln!("{} ({}): {server} | {reference}", case.name, case.sequence.spec());
        if !case.is_broken() && !server.is_suspect() && options.replay.is_empty() {
            runner.delete_logs(&case.name)?;
        }
        let is_confirmed = case.is_broken() && case.repeats(runner).await?;
        anyhow::Ok((case, is_confirmed))
    });
    let mut cases = Vec::new();
    let mut errors = 0;
    for result in join_all(runs).await {
        match result {
            Ok(case) => cases.push(case),
            Err(error) => {
                println!("No result: {error:#}");
                errors += 1;
            }
        }
    }
    print_table(runner, cases.iter().map(|(case, _)| &case.outcomes));

    let total = cases.len();
    let asked = cases.iter().filter(|(case, _)| case.only_server_needs_command()).count();
    println!("\nIn {asked}, both kept all writes, and only Mainstay needed a command.");
    let behind = cases.iter().filter(|(case, _)| case.reference_keeps_more()).count();
    println!("In {behind}, etcd served all writes, and Mainstay did not.");
    cases.retain(|(case, _)| case.is_broken());
    cases.sort_by_key(|(case, is_confirmed)| (!is_confirmed, case.sequence.steps.len()));
    for (case, is_confirmed) in &cases {
        case.print(runner, if *is_confirmed { "Confirmed" } else { "Not confirmed by repeats" });
    }
    let confirmed = cases.iter().filter(|(_, is_confirmed)| *is_confirmed).count();
    let unconfirmed = cases.len() - confirmed;
    println!("\nA promise broke in {confirmed} of {total} sequences ({unconfirmed} unconfirmed)");
    let shortest = cases.iter().take(confirmed.min(options.shrink));
    try_join_all(shortest.map(|(case, _)| shrink(runner, case))).await?;
    Ok(confirmed == 0 && errors == 0)
}

impl Case {
    async fn run(runner: &Runner, name: String, sequence: Sequence) -> Result<Self> {
        let outcomes = runner.run(Task::Sequence(sequence.spec()), &name).await?;
        Ok(Self { name, sequence, outcomes })
    }

    /// Returns `true` if the reference serves all writes without a command.
    fn reference_keeps_all(&self) -> bool {
        self.outcomes.reference.by_itself.service <= Service::Degraded
    }

    /// Returns `true` if both servers keep all writes, but only the reference without a command.
    fn only_server_needs_command(&self) -> bool {
        let server = &self.outcomes.server;
        self.reference_keeps_all()
            && server.after_recover.is_some()
            && server.last().service <= Service::Degraded
    }

    fn reference_keeps_more(&self) -> bool {
        self.reference_keeps_all() && self.outcomes.server.last().service > Service::Degraded
    }

    /// Says which promise the server has broken, if any. Unlike the simulator, we don't read the
    /// disks, so we blame the server for a lost write only if a majority was left untouched.
    fn broken_promise(&self) -> Option<String> {
        let server = &self.outcomes.server;
        let service = server.last().service;
        let has_run_command = server.after_recover.is_some();
        if let Some(harm) = server.harms.first() {
            return Some(format!("A: {harm}"));
        }
        if server.highest_revision / Source::BUMP > self.sequence.jumps_max() {
            return Some("B: the revision has jumped without a command".to_owned());
        }
        if self.sequence.spares_a_majority() && (has_run_command || service > Service::Degraded) {
            return Some("C: damage to a minority has not healed by itself".to_owned());
        }
        // Without a command, the members may have asked for a remedy that we don't follow.
        let has_exit = has_run_command || self.reference_keeps_all();
        if has_exit && service >= Service::Split {
            return Some("C: one command has not brought back one cluster".to_owned());
        }
        None
    }

    fn is_broken(&self) -> bool {
        self.broken_promise().is_some()
    }

    /// Returns `true` if the server breaks a promise in all repeats too. One run proves little,
    /// because elections and races give many sequences more than one outcome on the same server.
    async fn repeats(&self, runner: &Runner) -> Result<bool> {
        let repeat =
            |n| Self::run(runner, format!("{}/repeat-{n}", self.name), self.sequence.clone());
        Ok(try_join_all((1..=runner.options.repeats).map(repeat))
            .await?
            .iter()
            .all(Self::is_broken))
    }

    fn print(&self, runner: &Runner, title: &str) {
        let names = runner.names();
        let options = &runner.options;
        println!("\n{title}: {}\n\n{}\n", runner.directory(&self.name).display(), self.sequence);
        println!("- broken promise {}", self.broken_promise().unwrap_or_default());
        println!("- {}: {}", names.server, self.outcomes.server);
        println!("- {}: {}\n", names.reference, self.outcomes.reference);
        println!(
            "    jepsen operator --server {} --reference {} --shrink 0 --replay '{}'",
            options.server.display(),
            options.reference.display(),
            self.sequence.spec()
        );
    }
}

/// Prints the simplest variant of `original` in which the server still breaks a promise.
///
/// A run takes about a minute, mostly waiting, so `operator::shrink` would be too slow: it tries
/// one candidate at a time. We try all of them concurrently, and then drop several steps together.
async fn shrink(runner: &Runner, original: &Case) -> Result<()> {
    let mut tried = 0;
    let mut broken_among = async |sequences: Vec<Sequence>| -> Result<Vec<Case>> {
        let names = (tried..).map(|number| format!("{}/shrink-{number}", original.name));
        tried += sequences.len();
        let runs = names.zip(sequences).map(|(name, sequence)| Case::run(runner, name, sequence));
        let (broken, others): (_, Vec<_>) =
            try_join_all(runs).await?.into_iter().partition(Case::is_broken);
        others.iter().try_for_each(|case| runner.delete_logs(&case.name))?;
        Ok(broken)
    };
    let mut path: Vec<Case> = Vec::new();
    loop {
        let current = &path.last().unwrap_or(original).sequence;
        eprintln!("shrinking {}: {}", original.name, current.spec());
        let broken = broken_among(operator::simplifications(current)).await?;
        let mut combined = current.clone();
        let mut combinations = Vec::new();
        for index in (0..current.steps.len()).rev() {
            let mut without = current.clone();
            without.steps.remove(index);
            if broken.iter().any(|case| case.sequence == without) {
                combined.steps.remove(index);
                combinations.push(combined.clone());
            }
        }
        // The first combination drops only one step, and has just run.
        let mut shorter = broken_among(combinations.into_iter().skip(1).collect()).await?;
        match shorter.pop().or(broken.into_iter().next()) {
            Some(case) => path.push(case),
            None => break,
        }
    }
    // Each case on the path has run only once, so it may be there by chance.
    for case in path.iter().rev() {
        if case.repeats(runner).await? {
            case.print(runner, "Shrunk");
            return Ok(());
        }
    }
    original.print(runner, "Does not shrink");
    Ok(())
}

fn print_table<'a>(runner: &Runner, outcomes: impl Iterator<Item = &'a Pair<Outcome>>) {
    let mut rows: BTreeMap<_, Pair<usize>> = BTreeMap::new();
    let empty = || Pair { server: 0, reference: 0 };
    for Pair { server, reference } in outcomes {
        rows.entry(server.row()).or_insert_with(empty).server += 1;
        rows.entry(reference.row()).or_insert_with(empty).reference += 1;
    }
    let names = runner.names();
    println!("\n| outcome | {} | {} |\n|---|--:|--:|", names.server, names.reference);
    for ((service, needed_recover), Pair { server, reference }) in rows {
        let how = if needed_recover { ", after one command" } else { "" };
        println!("| {}{how} | {server} | {reference} |", service.describe());
    }
}

impl Outcome {
    fn last(&self) -> &Examination {
        self.after_recover.as_ref().unwrap_or(&self.by_itself)
    }

    /// Returns the final service, and whether it took a command.
    fn row(&self) -> (Service, bool) {
        (self.last().service, self.after_recover.is_some())
    }

    /// Returns `true` if some member is left without service or with other data, which deserves a
    /// look at the logs even if no promise is broken.
    fn is_suspect(&self) -> bool {
        !matches!(self.row().0, Service::Whole | Service::Lossy)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.by_itself)?;
        self.after_recover.iter().try_for_each(|state| write!(f, ". After recover: {state}"))
    }
}
