//! Mutation testing: runs the simulator on code with known defects. A test suite that passes on
//! correct code proves something only if it fails on wrong code. For each mutant in the
//! [`catalogue`], there are several independent trials with different seeds. Each trial counts the
//! seeds until a check fails, and records which check it was.
//!
//! A mutant is *killed by name* if the check that failed is one that describes this defect. If
//! another check fails first, the seeds run again with that check disabled. This shows whether the
//! named check would also find the defect.
//!
//! Some defects show only in a rare situation. Then a trial runs only the seeds that draw it
//! ([`draws`]). Nothing else changes in a seed, so `sim run` replays it with its number alone.

pub mod table;
mod tests_run;

use std::collections::BTreeMap;
use std::sync::LazyLock;

pub use mutants::{Level, Mutant};
pub use tests_run::Tests;

use crate::plan::{Plan, calm};
use crate::raft_sim::{self, Interrupt};
use crate::switch;

/// Returns all mutants from the edit files in `sim/mutants/`.
pub fn catalogue() -> &'static [Mutant] {
    static CATALOGUE: LazyLock<Vec<Mutant>> =
        LazyLock::new(|| mutants::load().unwrap_or_else(|error| panic!("{error}")));
    &CATALOGUE
}

/// The limits of a search.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    /// The number of independent trials.
    pub trials: u64,
    /// The maximum number of seeds per trial.
    pub seeds: u64,
    /// The CPU time in seconds for one mutant at one level. Its trials share this time equally.
    pub seconds: u64,
}

/// The result of a trial that killed its mutant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kill {
    /// The check that failed first.
    pub checker: String,
    /// The seed on which it failed.
    pub seed: u64,
    /// The number of seeds that ran, including that one.
    pub seeds: u64,
    /// The simulated milliseconds in that seed until the check failed.
    pub simulated_millis: u64,
}

/// The results of the trials for one mutant at one level.
#[derive(Clone, Debug)]
pub struct MutantResult {
    /// The mutant.
    pub mutant: &'static Mutant,
    /// The level.
    pub level: Level,
    /// The trials that killed the mutant.
    pub kills: Vec<Kill>,
    /// The number of seeds in each trial that did not find it.
    pub misses: Vec<u64>,
    /// The checks that had to be disabled before the named check failed.
    pub blind_to: Vec<String>,
    /// The trial in which the named check then failed.
    pub blind_kill: Option<Kill>,
}

impl MutantResult {
    /// Creates an empty result.
    pub fn new(mutant: &'static Mutant, level: Level) -> Self {
        let (kills, misses, blind_to) = (Vec::new(), Vec::new(), Vec::new());
        Self { mutant, level, kills, misses, blind_to, blind_kill: None }
    }

    /// Tells whether every trial killed the mutant.
    pub fn is_killed(&self) -> bool {
        self.misses.is_empty() && !self.kills.is_empty()
    }

    /// Tells whether a check that the mutant names is among those that failed.
    pub fn is_killed_by_name(&self) -> bool {
        let named = |kill: &Kill| self.mutant.checks.contains(&kill.checker);
        self.kills.iter().chain(&self.blind_kill).any(named)
    }

    /// Returns the checks that failed, and how often each one did.
    pub fn checkers(&self) -> BTreeMap<&str, usize> {
        let mut sums = BTreeMap::new();
        for kill in &self.kills {
            *sums.entry(kill.checker.as_str()).or_default() += 1;
        }
        sums
    }

    /// Returns the median and the largest number of seeds, or `None` if no trial killed the mutant.
    /// A trial without success ranks after all successful ones.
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

    /// Returns the commands that run the killing seeds again.
    pub fn replays(&self) -> Vec<String> {
        let program = switch::program();
        let id = &self.mutant.id;
        let what = match self.level {
            Level::RaftSim => "raft-sim",
            _ if needs_limits(self.mutant) => "run --limits",
            _ => "run",
        };
        let replay = |kill: &Kill| format!("{program} {what} --seed {} --mutant {id}", kill.seed);
        self.kills.iter().map(replay).collect()
    }

    /// Returns the median of the simulated milliseconds until a check failed.
    pub fn simulated_millis(&self) -> Option<u64> {
        let mut all: Vec<u64> = self.kills.iter().map(|kill| kill.simulated_millis).collect();
        all.sort_unstable();
        all.get(all.len() / 2).copied()
    }
}

/// Returns the first seed of a trial. The seeds of the trials and of the tests are far apart, so
/// they do not overlap.
fn base(trial: u64) -> u64 {
    (trial + 1) * 10_000_000
}

/// Tells whether a mutant needs plans with limits. It does if the other plans do not know a
/// situation that it needs.
fn needs_limits(mutant: &Mutant) -> bool {
    mutant.draws.iter().any(|name| calm(1, 0).has(name).is_none())
}

fn plan(mutant: &Mutant, seed: u64) -> Plan {
    if needs_limits(mutant) { Plan::draw_with_limits(seed) } else { Plan::draw(seed) }
}

/// Tells whether a seed of whole servers draws all situations that a mutant needs.
fn draws(mutant: &Mutant, seed: u64) -> bool {
    let plan = plan(mutant, seed);
    let drawn = |name: &String| {
        plan.has(name)
            .unwrap_or_else(|| plan.limits.as_ref().is_some_and(|limits| limits.has(name)))
    };
    mutant.draws.iter().all(drawn)
}

/// Tests one mutant at one level. `begin` is called at the start of each trial. It returns an
/// interrupt that is raised when the trial's time is up. The interrupt also ends a run in the
/// middle of a seed, because a defect can cause an endless loop.
pub fn test_mutant(
    mutant: &'static Mutant,
    level: Level,
    effort: Effort,
    begin: &dyn Fn() -> Interrupt,
) -> MutantResult {
    let mut result = MutantResult::new(mutant, level);
    for trial in 0..effort.trials {
        match run_trial(mutant, level, base(trial), effort.seeds, &[], &begin()) {
            Ok(kill) => result.kills.push(kill),
            Err(seeds) => result.misses.push(seeds),
        }
    }
    if level == Level::RaftSim {
        look_away(&mut result, effort, &begin());
    }
    result
}

/// Continues until the named check fails. Disables each other check that fails first.
fn look_away(result: &mut MutantResult, effort: Effort, over: &Interrupt) {
    let mut blind: Vec<String> = result.checkers().keys().map(|name| (*name).to_owned()).collect();
    while !result.is_killed_by_name()
        && !blind.iter().any(|name| name == "panic")
        && !over.is_raised()
    {
        let kill = run_trial(result.mutant, result.level, base(0), effort.seeds, &blind, over);
        let Ok(kill) = kill else { return };
        if result.mutant.checks.contains(&kill.checker) {
            result.blind_kill = Some(kill);
            result.blind_to = blind;
            return;
        }
        blind.push(kill.checker);
    }
}

fn run_trial(
    mutant: &Mutant,
    level: Level,
    base: u64,
    seeds: u64,
    blind_to: &[String],
    over: &Interrupt,
) -> Result<Kill, u64> {
    let mut run = 0;
    for seed in (base..).filter(|seed| level != Level::Server || draws(mutant, *seed)) {
        if run == seeds || over.is_raised() {
            break;
        }
        run += 1;
        let killed = try_seed(mutant, level, seed, blind_to, over);
        if let Some((checker, simulated_millis)) = killed {
            return Ok(Kill { checker, seed, seeds: run, simulated_millis });
        }
    }
    Err(run)
}

/// Runs a seed with a mutant. Returns the check that failed, and the simulated milliseconds until
/// then.
fn try_seed(
    mutant: &Mutant,
    level: Level,
    seed: u64,
    blind_to: &[String],
    over: &Interrupt,
) -> Option<(String, u64)> {
    if level == Level::RaftSim {
        let (blind_to, interrupt) = (blind_to.to_vec(), over.clone());
        let options = raft_sim::Options { blind_to, interrupt, ..Default::default() };
        switch::activate(std::slice::from_ref(&mutant.id));
        let result = raft_sim::run(seed, &options);
        switch::activate(&[]);
        let violation = result.err()?;
        let is_one = violation.name != raft_sim::INTERRUPTED;
        return is_one.then_some((violation.name, violation.at / 1_000));
    }
    let options = crate::run::Options { mutants: vec![mutant.id.clone()], ..Default::default() };
    let failure = crate::run::run_plan(plan(mutant, seed), &options).err()?;

    let millis = u64::try_from(failure.report.simulated.as_millis()).unwrap_or(u64::MAX);
    Some((failure.proven()?.checker.clone(), millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_seeds_draw_what_a_mutant_needs() {
        for mutant in catalogue().iter().filter(|mutant| !mutant.draws.is_empty()) {
            let fitting = (0..5_000).filter(|seed| draws(mutant, *seed)).count();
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
