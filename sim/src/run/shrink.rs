//! Simplifies a failing seed by removing more and more of its plan while the same check still
//! fails.
//!
//! A full run has far too many events to read. [`Cuts`] describes what to remove: individual
//! injections, kinds of faults or operations, time, members, clients, keys, and the liveness
//! checks. Everything else stays as the seed drew it. The failure often survives a cut because the
//! remaining events keep their timing: the nemesis waits in place of a removed injection, and each
//! client has its own random stream.
//!
//! [`shrink`] is a greedy search that minimizes the number of events in the run's trace. It tries
//! one cut at a time, and keeps it if the same check still fails. The result isn't necessarily
//! minimal, and can be replayed with a single command.
//!
//! When a liveness check fails, most events come from waiting for a cluster that will never
//! recover. [`Cuts::max_wait`] shortens that wait, but it would also fail a cluster that is merely
//! slow. While it is set, we therefore keep a cut only if the check also fails with the full
//! timeout.

use std::fmt;
use std::time::Duration;

use crate::plan::{Fault, Kind, Plan};
use crate::run::{self, Failure, Options, Report};

/// Overrides that make a seed's plan smaller; `None` and `false` leave the plan as drawn. `Display`
/// prints them as options of `sim run`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cuts {
    /// Only these kinds of faults are injected.
    pub faults: Option<Vec<Fault>>,
    /// Only these injections are performed, numbered from 0 in the order of the run.
    pub injections: Option<Vec<u64>>,
    pub fault_duration: Option<Duration>,
    /// Clients that read and write.
    pub clients: Option<u32>,
    /// Clients that watch.
    pub watchers: Option<u32>,
    /// Only these kinds of operations.
    pub operations: Option<Vec<Kind>>,
    pub keys: Option<u64>,
    /// The initial cluster size.
    pub members: Option<u32>,
    /// Skips the liveness checks. The history is still checked.
    pub no_liveness_checks: bool,
    /// Disables all `buggify!` sites.
    pub no_buggify: bool,
    /// The time limit for the liveness checks.
    pub max_wait: Option<Duration>,
    /// Replaces the plan with one in which a careless operator executes these steps. `Display`
    /// omits it, because the replay command of such a run always has its steps.
    pub steps: Option<operator::Sequence>,
}

impl Cuts {
    /// Draws the plan for `seed`, and applies the cuts to it.
    pub fn apply(&self, seed: u64) -> Plan {
        if let Some(steps) = &self.steps {
            return Plan::careless(seed, steps.clone());
        }
        let mut plan = Plan::draw(seed);
        plan.mask.faults.clone_from(&self.faults);
        plan.mask.injections.clone_from(&self.injections);
        plan.mask.no_liveness_checks = self.no_liveness_checks;
        plan.mask.no_buggify = self.no_buggify;
        plan.members = self.members.unwrap_or(plan.members);
        plan.fault_duration = self.fault_duration.unwrap_or(plan.fault_duration);
        let load = &mut plan.load;
        load.clients = self.clients.unwrap_or(load.clients);
        load.watchers = self.watchers.unwrap_or(load.watchers);
        load.keys = self.keys.unwrap_or(load.keys);
        if let Some(kinds) = &self.operations {
            load.mix.retain(|(kind, _)| kinds.contains(kind));
        }
        plan
    }
}

impl fmt::Display for Cuts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn names<T: ToString>(items: &[T]) -> String {
            let names: Vec<String> = items.iter().map(ToString::to_string).collect();
            if names.is_empty() { "none".to_owned() } else { names.join(",") }
        }
        if let Some(faults) = &self.faults {
            write!(f, " --only-faults {}", names(faults))?;
        }
        if let Some(injections) = &self.injections {
            write!(f, " --injections {}", names(injections))?;
        }
        if let Some(fault_duration) = &self.fault_duration {
            write!(f, " --fault-duration {}ms", fault_duration.as_millis())?;
        }
        if let Some(clients) = self.clients {
            write!(f, " --clients {clients}")?;
        }
        if let Some(watchers) = self.watchers {
            write!(f, " --watchers {watchers}")?;
        }
        if let Some(kinds) = &self.operations {
            write!(f, " --only-operations {}", names(kinds))?;
        }
        if let Some(keys) = self.keys {
            write!(f, " --keys {keys}")?;
        }
        if let Some(members) = self.members {
            write!(f, " --members {members}")?;
        }
        if self.no_liveness_checks {
            write!(f, " --no-liveness-checks")?;
        }
        if self.no_buggify {
            write!(f, " --no-buggify")?;
        }
        if let Some(max_wait) = self.max_wait {
            write!(f, " --max-wait {}ms", max_wait.as_millis())?;
        }
        Ok(())
    }
}

/// The parts of a [`Failure`] that the search needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShrinkFailure {
    /// The checks that failed, in order.
    pub checks: Vec<String>,
    /// The number of events in the run's trace.
    pub events: u64,
    /// An upper bound on the number of injections, including the disabled ones.
    pub injections: u64,
}

/// The result of shrinking.
#[derive(Clone, Debug)]
pub struct Shrunk {
    pub cuts: Cuts,
    /// The first check that failed in the original run. It still fails with `cuts`.
    pub check: String,
    pub before: ShrinkFailure,
    pub after: ShrinkFailure,
    /// How many runs the search took.
    pub tries: u64,
}

/// Shrinks `seed`. `run` runs it with the given cuts and returns the failure, if any, and the
/// search stops early once `out_of_time` returns `true`. Returns `None` if the seed doesn't fail in
/// the first place.
pub fn shrink(
    seed: u64,
    mut run: impl FnMut(&Cuts) -> Option<ShrinkFailure>,
    out_of_time: impl Fn() -> bool,
) -> Option<Shrunk> {
    let cuts = Cuts::default();
    let before = run(&cuts)?;
    let check = before.checks.first().cloned().unwrap_or_default();
    let after = before.clone();
    let mut search = Search {
        seed,
        shrunk: Shrunk { cuts, check, before, after, tries: 1 },
        run: &mut run,
        out_of_time: &out_of_time,
    };
    loop {
        let events = search.shrunk.after.events;
        search.cut(|cuts| cuts.no_liveness_checks = true);
        search.cut(|cuts| cuts.no_buggify = true);
        search.max_wait();
        search.fault_duration();
        search.members();
        search.clients();
        search.faults();
        search.injections();
        search.operations();
        search.fault_duration();
        // Stop when a round removes less than 10% of the events.
        if search.shrunk.after.events * 10 > events * 9 || out_of_time() {
            return Some(search.shrunk);
        }
    }
}

/// Runs `seed` with `cuts`, and adds them to the replay command if it fails.
pub fn run(seed: u64, cuts: &Cuts, options: &Options) -> Result<Report, Box<Failure>> {
    let with = Options { max_wait: cuts.max_wait.or(options.max_wait), ..options.clone() };
    run::run_plan(cuts.apply(seed), &with).map_err(|mut failure| {
        failure.replay.push_str(&cuts.to_string());
        failure
    })
}

pub fn failure_of(seed: u64, cuts: &Cuts, failure: &Failure) -> ShrinkFailure {
    let plan = cuts.apply(seed);
    let fault_duration = u64::try_from(plan.fault_duration.as_millis()).unwrap_or(u64::MAX);
    ShrinkFailure {
        checks: failure.violations.iter().map(|violation| violation.checker.clone()).collect(),
        events: failure.report.hash.1,
        // Injections are separated by pauses, so at most this many fit into the fault phase.
        injections: (fault_duration / plan.fault_pause.0.max(50) + 2).min(256),
    }
}

struct Search<'a> {
    seed: u64,
    shrunk: Shrunk,
    run: &'a mut dyn FnMut(&Cuts) -> Option<ShrinkFailure>,
    out_of_time: &'a dyn Fn() -> bool,
}

impl Search<'_> {
    /// Tries `change` on top of the current cuts. Keeps it and returns `true` if the same check
    /// still fails and the number of events doesn't grow.
    fn cut(&mut self, change: impl FnOnce(&mut Cuts)) -> bool {
        let mut cuts = self.shrunk.cuts.clone();
        change(&mut cuts);
        if cuts == self.shrunk.cuts || (self.out_of_time)() {
            return false;
        }
        let Some(failed) = self.fails(&cuts) else { return false };
        if failed.events > self.shrunk.after.events {
            return false;
        }
        if cuts.max_wait.is_some() {
            let unlimited = |cuts: &Cuts| Cuts { max_wait: None, ..cuts.clone() };
            let known = unlimited(&cuts) == unlimited(&self.shrunk.cuts);
            if !known && self.fails(&unlimited(&cuts)).is_none() {
                return false;
            }
        }
        self.shrunk.cuts = cuts;
        self.shrunk.after = failed;
        true
    }

    /// Runs with `cuts`, and returns the failure if it includes the check that we are shrinking
    /// for.
    fn fails(&mut self, cuts: &Cuts) -> Option<ShrinkFailure> {
        self.shrunk.tries += 1;
        (self.run)(cuts).filter(|failed| failed.checks.contains(&self.shrunk.check))
    }

    /// Shortens the wait for the liveness checks.
    fn max_wait(&mut self) {
        if self.shrunk.cuts.no_liveness_checks {
            return;
        }
        for seconds in [1, 3, 10, 30] {
            let less = Duration::from_secs(seconds);
            let shorter = self.shrunk.cuts.max_wait.is_none_or(|now| less < now);
            if shorter && self.cut(|cuts| cuts.max_wait = Some(less)) {
                break;
            }
        }
    }

    fn plan(&self) -> Plan {
        self.shrunk.cuts.apply(self.seed)
    }

    fn members(&mut self) {
        for few in [1, 3] {
            if few < self.plan().members && self.cut(|cuts| cuts.members = Some(few)) {
                break;
            }
        }
    }

    fn clients(&mut self) {
        let load = self.plan().load;
        for few in [1, 2, load.clients / 2, load.clients.saturating_sub(1)] {
            if few > 0 && few < load.clients && self.cut(|cuts| cuts.clients = Some(few)) {
                break;
            }
        }
        for few in [0, 1, load.watchers / 2] {
            if few < load.watchers && self.cut(|cuts| cuts.watchers = Some(few)) {
                break;
            }
        }
        for few in [1, 3] {
            if few < load.keys && self.cut(|cuts| cuts.keys = Some(few)) {
                break;
            }
        }
    }

    /// Shortens the fault phase as far as possible, in large steps first and then in smaller ones.
    fn fault_duration(&mut self) {
        for (part, of) in [(1, 4), (1, 2), (3, 4), (7, 8)] {
            loop {
                let shorter = self.plan().fault_duration * part / of;
                if shorter < Duration::from_millis(50)
                    || !self.cut(|cuts| cuts.fault_duration = Some(shorter))
                {
                    break;
                }
            }
        }
    }

    fn faults(&mut self) {
        let plan = self.plan();
        let all: Vec<Fault> = plan.faults.iter().map(|(fault, _)| *fault).collect();
        let kept = plan.mask.faults.unwrap_or(all);
        self.remove_chunks(kept, |cuts, faults| cuts.faults = Some(faults));
    }

    fn injections(&mut self) {
        let all = (0..self.shrunk.after.injections).collect();
        let kept = self.shrunk.cuts.injections.clone().unwrap_or(all);
        self.remove_chunks(kept, |cuts, injections| cuts.injections = Some(injections));
    }

    fn operations(&mut self) {
        let mix = self.plan().load.mix;
        let mut kept: Vec<Kind> = mix.iter().map(|(kind, _)| *kind).collect();
        kept.sort_unstable();
        kept.dedup();
        self.remove_chunks(kept, |cuts, kinds| {
            if !kinds.is_empty() {
                cuts.operations = Some(kinds);
            }
        });
    }

    /// Tries to remove the whole list, then each half, each quarter, and so on down to single
    /// elements. This is a simplified form of Zeller's delta debugging.
    fn remove_chunks<T: Clone>(&mut self, mut kept: Vec<T>, set: impl Fn(&mut Cuts, Vec<T>)) {
        let mut size = kept.len();
        while size > 0 {
            let mut from = 0;
            while from < kept.len() {
                let mut fewer = kept.clone();
                fewer.drain(from..(from + size).min(kept.len()));
                if self.cut(|cuts| set(cuts, fewer.clone())) {
                    kept = fewer;
                } else {
                    from += size;
                }
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake run that fails only if injection 3 is of kind `fault` and the fault phase lasts at
    /// least two seconds.
    fn fake_run(cuts: &Cuts, seed: u64, fault: Fault) -> Option<ShrinkFailure> {
        let plan = cuts.apply(seed);
        let fault_duration = plan.fault_duration >= Duration::from_millis(2_000);
        let injected = plan.mask.allows(3, fault) && plan.faults.iter().any(|(f, _)| *f == fault);
        let injections = (0..12).filter(|n| plan.mask.allows(*n, fault)).count() as u64;
        let load = u64::from(plan.load.clients + plan.load.watchers) * 100;
        let kinds = plan.load.mix.len() as u64 * 10;
        let events = u64::try_from(plan.fault_duration.as_millis()).unwrap()
            + injections * 50
            + load
            + kinds;
        let checks = vec!["other".to_owned(), "lost-write".to_owned()];
        let checks = if plan.load.clients == 1 { checks[1..].to_vec() } else { checks };
        (fault_duration && injected).then_some(ShrinkFailure { checks, events, injections: 12 })
    }

    #[test]
    fn what_the_failure_does_not_need_is_cut() {
        let seed = (0..).find(|seed| Plan::draw(*seed).faults.len() > 6).unwrap();
        let fault = Plan::draw(seed).faults[2].0;
        let whole = fake_run(&Cuts::default(), seed, fault).expect("the whole seed fails");
        let shrunk = shrink(seed, |cuts| fake_run(cuts, seed, fault), || false).unwrap();
        assert_eq!(shrunk.before, whole);
        assert_eq!(shrunk.cuts.faults, Some(vec![fault]));
        assert_eq!(shrunk.cuts.injections, Some(vec![3]));
        assert!(
            shrunk.cuts.fault_duration.unwrap() < Duration::from_millis(2_700),
            "{}",
            shrunk.cuts
        );
        // With one client, only a different check fails, so that cut must be rejected.
        assert_eq!((shrunk.check.as_str(), shrunk.cuts.apply(seed).load.clients), ("other", 2));
        assert_eq!(shrunk.cuts.operations.map(|kinds| kinds.len()), Some(1));
        assert!(shrunk.tries < 200, "{}", shrunk.tries);
    }

    #[test]
    fn a_passing_seed_is_not_shrunk_and_the_time_limit_is_respected() {
        assert!(shrink(1, |_| None, || false).is_none());
        let fault = Plan::draw(1).faults[0].0;
        let shrunk = shrink(1, |cuts| fake_run(cuts, 1, fault), || true).unwrap();
        assert_eq!((shrunk.tries, shrunk.cuts), (1, Cuts::default()));
    }

    #[test]
    fn a_failure_caused_only_by_max_wait_is_not_kept() {
        // A single member recovers after two seconds, whereas a larger cluster never does.
        let run = |cuts: &Cuts| {
            let max_wait = cuts.max_wait.unwrap_or(Duration::from_secs(100));
            let alone = cuts.members == Some(1);
            let excused = alone && max_wait >= Duration::from_secs(2);
            let fails = !cuts.no_liveness_checks && !excused;
            let events = u64::try_from(max_wait.as_millis()).unwrap() + u64::from(!alone);
            fails.then_some(ShrinkFailure {
                checks: vec!["liveness".to_owned()],
                events,
                injections: 0,
            })
        };
        let seed = (0..).find(|seed| Plan::draw(*seed).members == 3).unwrap();
        let shrunk = shrink(seed, run, || false).unwrap();
        assert_eq!((shrunk.before.events, shrunk.after.events), (100_001, 1_001));
        assert_eq!(shrunk.cuts.members, None, "{}", shrunk.cuts);
    }

    #[test]
    fn cuts_print_as_the_command_line_that_makes_them() {
        let cuts = Cuts {
            faults: Some(vec![Fault::Kill, Fault::Wipe]),
            injections: Some(Vec::new()),
            fault_duration: Some(Duration::from_millis(1_500)),
            clients: Some(2),
            operations: Some(vec![Kind::Put]),
            members: Some(1),
            no_liveness_checks: true,
            max_wait: Some(Duration::from_secs(3)),
            ..Cuts::default()
        };
        let text = " --only-faults kill,wipe --injections none --fault-duration 1500ms --clients 2 \
                    --only-operations put --members 1 --no-liveness-checks --max-wait 3000ms";
        assert_eq!(cuts.to_string(), text);
    }
}
