//! Makes a failing seed small: it leaves out more and more of the plan, as long as the same check
//! still fails.
//!
//! A seed draws more than a person can read. [`Cuts`] lists what is left out: injections, kinds of
//! faults, time, members, clients, watchers, kinds of operations, keys, and the final liveness
//! checks. The rest stays as the seed drew it. The run waits for as long as an injection that is
//! left out would take, and each client has its own random stream. So the remaining events happen
//! when they happened before, and the failure often stays.
//!
//! [`shrink`] is greedy. It tries one cut after the other, the largest ones first, and keeps each
//! one with which the same check still fails. It ends when no cut helps or the time is up. It
//! measures the number of *events* in the run's trace. The result is not minimal, but small, and
//! one command replays it.
//!
//! If the liveness checks fail, most events belong to the long wait for a cluster that never
//! recovers. [`Cuts::max_wait`] ends that wait early. By itself that would be a new failure, of a
//! cluster that only needs longer. So a cut with it is kept only if the same check also fails
//! within all of the plan's time.

use std::fmt;
use std::time::Duration;

use crate::plan::{Fault, Kind, Plan};
use crate::run::{self, Failure, Options, Report};

/// The parts of a seed's plan that are left out. The command line has an option for each, such as
/// `--only-faults` and `--injections`, and [`Cuts`] prints itself as these options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cuts {
    /// Only these kinds of faults are injected.
    pub faults: Option<Vec<Fault>>,
    /// Only these injections, by their number in the run.
    pub injections: Option<Vec<u64>>,
    /// How long faults are injected.
    pub fault_duration: Option<Duration>,
    /// Clients that read and write.
    pub clients: Option<u32>,
    /// Clients that watch.
    pub watchers: Option<u32>,
    /// Only these kinds of operations.
    pub operations: Option<Vec<Kind>>,
    /// Keys.
    pub keys: Option<u64>,
    /// Members at the beginning.
    pub members: Option<u32>,
    /// The run ends with its faults. There is no healing and no liveness check, and only the
    /// history until then is judged.
    pub no_liveness_checks: bool,
    /// The code takes no rare paths.
    pub no_buggify: bool,
    /// The liveness checks must pass within this time.
    pub max_wait: Option<Duration>,
}

impl Cuts {
    /// Returns the seed's plan without what is cut.
    pub fn apply(&self, seed: u64) -> Plan {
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

/// How a run with cuts failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShrinkFailure {
    /// The checks that fired, the first one first.
    pub checks: Vec<String>,
    /// Events in its trace.
    pub events: u64,
    /// Injections that were made or left out.
    pub injections: u64,
}

/// The result of shrinking.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// What is left out.
    pub cuts: Cuts,
    /// The check that fires, before and after.
    pub check: String,
    /// The run without cuts.
    pub before: ShrinkFailure,
    /// The run with the cuts.
    pub after: ShrinkFailure,
    /// Runs that were tried.
    pub tries: u64,
}

/// Shrinks a seed. `run` runs it with cuts and returns how it failed, if it did. `over` tells that
/// the time is up. Returns `None` if the whole seed holds.
pub fn shrink(
    seed: u64,
    mut run: impl FnMut(&Cuts) -> Option<ShrinkFailure>,
    over: impl Fn() -> bool,
) -> Option<Shrunk> {
    let cuts = Cuts::default();
    let before = run(&cuts)?;
    let check = before.checks.first().cloned().unwrap_or_default();
    let after = before.clone();
    let mut search = Search {
        seed,
        shrunk: Shrunk { cuts, check, before, after, tries: 1 },
        run: &mut run,
        over: &over,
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
        // If a round gained little, it is the last one.
        if search.shrunk.after.events * 10 > events * 9 || over() {
            return Some(search.shrunk);
        }
    }
}

/// Runs a seed with cuts. The command that replays it names the cuts and the mutants.
pub fn run(seed: u64, cuts: &Cuts, options: &Options) -> Result<Report, Box<Failure>> {
    let with = Options { max_wait: cuts.max_wait.or(options.max_wait), ..options.clone() };
    run::run_plan(cuts.apply(seed), &with).map_err(|mut failure| {
        failure.replay.push_str(&cuts.to_string());
        for mutant in &options.mutants {
            failure.replay.push_str(&format!(" --mutant {mutant}"));
        }
        failure
    })
}

/// Extracts from a failure what [`shrink`] needs.
pub fn failure_of(seed: u64, cuts: &Cuts, failure: &Failure) -> ShrinkFailure {
    let plan = cuts.apply(seed);
    let fault_duration = u64::try_from(plan.fault_duration.as_millis()).unwrap_or(u64::MAX);
    ShrinkFailure {
        checks: failure.violations.iter().map(|violation| violation.checker.clone()).collect(),
        events: failure.report.hash.1,
        // No run has more injections than pauses fit into its time for faults.
        injections: (fault_duration / plan.fault_pause.0.max(50) + 2).min(256),
    }
}

struct Search<'a> {
    seed: u64,
    shrunk: Shrunk,
    run: &'a mut dyn FnMut(&Cuts) -> Option<ShrinkFailure>,
    over: &'a dyn Fn() -> bool,
}

impl Search<'_> {
    /// Tries further cuts. Keeps them if the same check still fails and the run has fewer events.
    fn cut(&mut self, change: impl FnOnce(&mut Cuts)) -> bool {
        let mut cuts = self.shrunk.cuts.clone();
        change(&mut cuts);
        if cuts == self.shrunk.cuts || (self.over)() {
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
        (self.shrunk.cuts, self.shrunk.after) = (cuts, failed);
        true
    }

    /// Returns how the seed fails with the cuts, if the same check fails.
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

    /// Ends the faults earlier, by halves and then by quarters.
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
        self.without(kept, |cuts, faults| cuts.faults = Some(faults));
    }

    fn injections(&mut self) {
        let all = (0..self.shrunk.after.injections).collect();
        let kept = self.shrunk.cuts.injections.clone().unwrap_or(all);
        self.without(kept, |cuts, injections| cuts.injections = Some(injections));
    }

    fn operations(&mut self) {
        let mix = self.plan().load.mix;
        let mut kept: Vec<Kind> = mix.iter().map(|(kind, _)| *kind).collect();
        kept.sort_unstable();
        kept.dedup();
        self.without(kept, |cuts, kinds| {
            if !kinds.is_empty() {
                cuts.operations = Some(kinds);
            }
        });
    }

    /// Leaves out all elements of a list, then halves, quarters, and so on. This is Zeller's delta
    /// debugging, without its tests of the complements.
    fn without<T: Clone>(&mut self, mut kept: Vec<T>, set: impl Fn(&mut Cuts, Vec<T>)) {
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

    /// A seed whose failure needs one kind of fault, a part of the time, and one injection.
    fn needs(cuts: &Cuts, seed: u64, fault: Fault) -> Option<ShrinkFailure> {
        let plan = cuts.apply(seed);
        let fault_duration = plan.fault_duration >= Duration::from_millis(2_000);
        let injected = plan.mask.deals(3, fault) && plan.faults.iter().any(|(f, _)| *f == fault);
        let dealt = (0..12).filter(|n| plan.mask.deals(*n, fault)).count() as u64;
        let load = u64::from(plan.load.clients + plan.load.watchers) * 100;
        let kinds = plan.load.mix.len() as u64 * 10;
        let events =
            u64::try_from(plan.fault_duration.as_millis()).unwrap() + dealt * 50 + load + kinds;
        let checks = vec!["other".to_owned(), "lost-write".to_owned()];
        let checks = if plan.load.clients == 1 { checks[1..].to_vec() } else { checks };
        (fault_duration && injected).then_some(ShrinkFailure { checks, events, injections: 12 })
    }

    #[test]
    fn what_the_failure_does_not_need_is_cut() {
        let seed = (0..).find(|seed| Plan::draw(*seed).faults.len() > 6).unwrap();
        let fault = Plan::draw(seed).faults[2].0;
        let whole = needs(&Cuts::default(), seed, fault).expect("the whole seed fails");
        let shrunk = shrink(seed, |cuts| needs(cuts, seed, fault), || false).unwrap();
        assert_eq!(shrunk.before, whole);
        assert_eq!(shrunk.cuts.faults, Some(vec![fault]));
        assert_eq!(shrunk.cuts.injections, Some(vec![3]));
        assert!(
            shrunk.cuts.fault_duration.unwrap() < Duration::from_millis(2_700),
            "{}",
            shrunk.cuts
        );
        // With one client, another check fails first. That is another failure.
        assert_eq!((shrunk.check.as_str(), shrunk.cuts.apply(seed).load.clients), ("other", 2));
        assert_eq!(shrunk.cuts.operations.map(|kinds| kinds.len()), Some(1));
        assert!(shrunk.tries < 200, "{}", shrunk.tries);
    }

    #[test]
    fn a_seed_that_holds_is_not_shrunk_and_time_is_kept() {
        assert!(shrink(1, |_| None, || false).is_none());
        let fault = Plan::draw(1).faults[0].0;
        let shrunk = shrink(1, |cuts| needs(cuts, 1, fault), || true).unwrap();
        assert_eq!((shrunk.tries, shrunk.cuts), (1, Cuts::default()));
    }

    #[test]
    fn the_end_of_the_wait_is_no_failure_by_itself() {
        // A single member recovers after two seconds. Several members never do.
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
