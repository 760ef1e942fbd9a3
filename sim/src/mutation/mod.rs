//! Mutation testing: measures how quickly the simulator finds the deliberate bugs in
//! `sim/mutants/`.
//!
//! A *trial* enables one mutant and runs consecutive seeds until a check fails (a *kill*) or the
//! budget is used up (a *miss*). Each trial starts at a different seed.
//!
//! A mutant is *killed by name* if the failing check is one of its `checks`. If another check fails
//! first at L0, we disable that check and run the seeds again, to find out whether the intended
//! check would have caught the bug too.
//!
//! Some bugs need a rare situation, which the mutant lists in `draws`. Its trials skip the seeds
//! whose plans lack that situation. We filter seeds instead of altering their plans, so that
//! `sim run` can replay a kill from the seed number alone.

pub mod table;

use std::collections::BTreeMap;
use std::sync::LazyLock;

pub use mutants::{Level, Mutant};

use crate::plan::{Plan, calm};
use crate::raft_sim::{self, Interrupt};
use crate::scenarios::{self, Generator};
use crate::switch;

/// Returns all mutants in `sim/mutants/edits/`, sorted by id.
pub fn catalogue() -> &'static [Mutant] {
    static CATALOGUE: LazyLock<Vec<Mutant>> =
        LazyLock::new(|| mutants::load().unwrap_or_else(|error| panic!("{error}")));
    &CATALOGUE
}

/// The budget for one mutant at one level.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    pub trials: u64,
    /// The maximum number of seeds per trial.
    pub seeds: u64,
    /// CPU seconds, split equally among the trials.
    pub seconds: u64,
}

/// A trial in which a check failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kill {
    /// The check that failed first.
    pub checker: String,
    pub seed: u64,
    /// How many seeds ran, including `seed`.
    pub seeds: u64,
    /// Simulated time from the start of that seed's run to the failure.
    pub simulated_millis: u64,
}

/// The results of the trials for one mutant at one level.
#[derive(Clone, Debug)]
pub struct MutantResult {
    pub mutant: &'static Mutant,
    pub level: Level,
    pub kills: Vec<Kill>,
    /// For each trial that didn't kill the mutant, how many seeds it ran.
    pub misses: Vec<u64>,
    /// The checks that we had to disable before one of the mutant's own `checks` failed.
    pub disabled_checks: Vec<String>,
    /// The kill that we got with `disabled_checks` turned off.
    pub kill_with_disabled_checks: Option<Kill>,
}

impl MutantResult {
    pub fn new(mutant: &'static Mutant, level: Level) -> Self {
        let kills = Vec::new();
        let misses = Vec::new();
        let disabled_checks = Vec::new();
        Self { mutant, level, kills, misses, disabled_checks, kill_with_disabled_checks: None }
    }

    /// Returns `true` if every trial killed the mutant.
    pub fn is_killed(&self) -> bool {
        self.misses.is_empty() && !self.kills.is_empty()
    }

    /// Returns `true` if one of the mutant's own `checks` failed.
    pub fn is_killed_by_name(&self) -> bool {
        let named = |kill: &Kill| self.mutant.checks.contains(&kill.checker);
        self.kills.iter().chain(&self.kill_with_disabled_checks).any(named)
    }

    /// Counts the kills by check.
    pub fn checkers(&self) -> BTreeMap<&str, usize> {
        let mut sums = BTreeMap::new();
        for kill in &self.kills {
            *sums.entry(kill.checker.as_str()).or_default() += 1;
        }
        sums
    }

    /// Formats the median and the worst number of seeds per trial, or returns `None` if no trial
    /// killed the mutant. A miss ranks after all kills, and prints as `>N`.
    pub fn seeds(&self) -> Option<(String, String)> {
        if self.kills.is_empty() {
            return None;
        }
        let kills = self.kills.iter().map(|kill| (kill.seeds, false));
        let mut all: Vec<(u64, bool)> =
            kills.chain(self.misses.iter().map(|n| (*n, true))).collect();
        all.sort_by_key(|(seeds, missed)| (*missed, *seeds));
        let show = |(seeds, missed): &(u64, bool)| {
            if *missed { format!(">{seeds}") } else { seeds.to_string() }
        };
        Some((show(&all[all.len() / 2]), show(all.last()?)))
    }

    /// Returns a replay command for each kill.
    pub fn replays(&self) -> Vec<String> {
        let program = switch::program();
        let id = &self.mutant.id;
        let what = match self.level {
            Level::RaftSim => "raft-sim",
            _ if generator_of(self.mutant).is_some() => {
                &format!("scenario {}", self.mutant.draws[0])
            }
            _ if needs_limits(self.mutant) => "run --limits",
            _ => "run",
        };
        let replay = |kill: &Kill| format!("{program} {what} --seed {} --mutant {id}", kill.seed);
        self.kills.iter().map(replay).collect()
    }

    /// Returns the median of [`Kill::simulated_millis`].
    pub fn simulated_millis(&self) -> Option<u64> {
        let mut all: Vec<u64> = self.kills.iter().map(|kill| kill.simulated_millis).collect();
        all.sort_unstable();
        all.get(all.len() / 2).copied()
    }
}

/// Trials start ten million seeds apart, so that they overlap neither with each other nor with the
/// seeds of the tests.
fn first_seed(trial: u64) -> u64 {
    (trial + 1) * 10_000_000
}

/// Returns `true` if the mutant `draws` a situation that [`Plan::has`] doesn't know, which must
/// then be one of [`crate::plan::Limits`].
fn needs_limits(mutant: &Mutant) -> bool {
    mutant.draws.iter().any(|name| calm(1, 0).has(name).is_none())
}

/// Returns the scenario whose seeds the mutant `draws` instead of the usual plans, if any.
fn generator_of(mutant: &Mutant) -> Option<Generator> {
    scenarios::generator(mutant.draws.first()?)
}

fn plan(mutant: &Mutant, seed: u64) -> Plan {
    if needs_limits(mutant) { Plan::draw_with_limits(seed) } else { Plan::draw(seed) }
}

/// Returns `true` if the seed's plan has every situation in the mutant's `draws`.
fn has_needed_situations(mutant: &Mutant, seed: u64) -> bool {
    if generator_of(mutant).is_some() {
        return true;
    }
    let plan = plan(mutant, seed);
    let drawn = |name: &String| {
        plan.has(name)
            .unwrap_or_else(|| plan.limits.as_ref().is_some_and(|limits| limits.has(name)))
    };
    mutant.draws.iter().all(drawn)
}

/// Runs the trials for one mutant at one level. `begin` is called at the start of each trial, and
/// returns an interrupt that fires when the trial's time is up. At L0, the interrupt also aborts
/// the current seed, because a mutant can cause an endless loop.
pub fn test_mutant(
    mutant: &'static Mutant,
    level: Level,
    effort: Effort,
    begin: &dyn Fn() -> Interrupt,
) -> MutantResult {
    let mut result = MutantResult::new(mutant, level);
    for trial in 0..effort.trials {
        match run_trial(mutant, level, first_seed(trial), effort.seeds, &[], &begin()) {
            Ok(kill) => result.kills.push(kill),
            Err(seeds) => result.misses.push(seeds),
        }
    }
    if level == Level::RaftSim {
        retry_with_checks_disabled(&mut result, effort, &begin());
    }
    result
}

/// Repeats the first trial, each time with one more check disabled (the one that failed last time),
/// until one of the mutant's own `checks` fails. Gives up after a panic, which can't be disabled.
fn retry_with_checks_disabled(result: &mut MutantResult, effort: Effort, deadline: &Interrupt) {
    let mut disabled: Vec<String> =
        result.checkers().keys().map(|name| (*name).to_owned()).collect();
    while !result.is_killed_by_name()
        && !disabled.iter().any(|name| name == "panic")
        && !deadline.is_raised()
    {
        let kill = run_trial(
            result.mutant,
            result.level,
            first_seed(0),
            effort.seeds,
            &disabled,
            deadline,
        );
        let Ok(kill) = kill else { return };
        if result.mutant.checks.contains(&kill.checker) {
            result.kill_with_disabled_checks = Some(kill);
            result.disabled_checks = disabled;
            return;
        }
        disabled.push(kill.checker);
    }
}

/// Runs up to `seeds` seeds, starting at `from`. On a miss, the error is how many ran.
fn run_trial(
    mutant: &Mutant,
    level: Level,
    from: u64,
    seeds: u64,
    disabled_checks: &[String],
    deadline: &Interrupt,
) -> Result<Kill, u64> {
    let mut run = 0;
    for seed in
        (from..).filter(|seed| level != Level::Server || has_needed_situations(mutant, *seed))
    {
        if run == seeds || deadline.is_raised() {
            break;
        }
        run += 1;
        let killed = try_seed(mutant, level, seed, disabled_checks, deadline);
        if let Some((checker, simulated_millis)) = killed {
            return Ok(Kill { checker, seed, seeds: run, simulated_millis });
        }
    }
    Err(run)
}

/// Runs one seed with the mutant enabled. If it fails, returns the name of the check and the
/// simulated time of the failure in milliseconds.
fn try_seed(
    mutant: &Mutant,
    level: Level,
    seed: u64,
    disabled_checks: &[String],
    deadline: &Interrupt,
) -> Option<(String, u64)> {
    if level == Level::RaftSim {
        let options = raft_sim::Options {
            blind_to: disabled_checks.to_vec(),
            interrupt: deadline.clone(),
            ..Default::default()
        };
        switch::activate(std::slice::from_ref(&mutant.id));
        let result = raft_sim::run(seed, &options);
        switch::activate(&[]);
        let violation = result.err()?;
        let is_violation = violation.name != raft_sim::INTERRUPTED;
        return is_violation.then_some((violation.name, violation.at / 1_000));
    }
    let options = crate::run::Options { mutants: vec![mutant.id.clone()], ..Default::default() };
    let failure = match generator_of(mutant) {
        Some(generator) => generator.run(seed, &options).err()?,
        None => crate::run::run_plan(plan(mutant, seed), &options).err()?,
    };

    let millis = u64::try_from(failure.report.simulated.as_millis()).unwrap_or(u64::MAX);
    Some((failure.proven()?.checker.clone(), millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_seeds_draw_what_a_mutant_needs() {
        for mutant in catalogue().iter().filter(|mutant| !mutant.draws.is_empty()) {
            let fitting = (0..5_000).filter(|seed| has_needed_situations(mutant, *seed)).count();
            assert!(fitting >= 20, "{}: {fitting} of 5,000 seeds", mutant.id);
        }
    }

    #[test]
    fn a_trial_that_missed_is_the_worst() {
        let mut result = MutantResult::new(&catalogue()[0], Level::RaftSim);
        assert_eq!(result.seeds(), None);
        let kill = |seeds| Kill { checker: "x".into(), seed: 1, seeds, simulated_millis: 5 };
        result.kills = vec![kill(7), kill(3), kill(5)];
        assert_eq!(result.seeds(), Some(("5".into(), "7".into())));
        result.misses = vec![4];
        assert_eq!(result.seeds(), Some(("7".into(), ">4".into())));
        assert!(!result.is_killed());
    }
}
