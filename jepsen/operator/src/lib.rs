//! The careless operator: random sequences of what people and infrastructure do to a cluster.
//!
//! This crate only draws, prints, parses and shrinks a [`Sequence`]. Two harnesses execute it: the
//! simulator, and `jepsen/cluster` on real processes. They agree on the following model.
//!
//! - Each member has a machine with a *root disk*, and a *volume* that is mounted at its
//!   `--data-dir`. While the volume is not mounted, that path is a directory of the root disk,
//!   which is empty at first and keeps whatever is written to it.
//! - The *correct flags* list all members in `--initial-cluster`, with one token and
//!   `--initial-cluster-state=new`.
//! - A supervisor restarts a process about a second after it exits, unless [`Action::Kill`] has
//!   stopped it.
//! - Before the first step, the cluster has formed and acknowledged some writes.
//! - A step whose precondition is missing does nothing for that member, not even a restart. Any
//!   subsequence can therefore be executed, which [`shrink`] relies on.
//! - After the last step, the operator undoes what can be undone: partitions, full disks,
//!   duplicates, the second and the bystander cluster, mounts, swaps, flags and stopped processes.
//!   Only members whose mount, volume or flags change are restarted for this, all at the same time.
//!   The copy of a drill keeps running.

mod action;
mod draw;
mod story;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

pub use self::action::{Action, Address, Flag, Likeness, Pace, Part, Rehearsal, Source};
pub use self::draw::{draw, draw_with_recoveries};

/// What happens to one cluster. `Display` prints instructions for a person, and
/// [`Sequence::spec`] a single line that `FromStr` reads back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sequence {
    /// The size of the cluster.
    pub members: usize,
    pub steps: Vec<Step>,
}

/// One action, applied to some members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub action: Action,
    /// Distinct indexes from 0 (printed as `m1`), in the order in which the operator visits them.
    /// Empty unless [`Action::has_members`].
    pub members: Vec<usize>,
    /// Only matters if [`Action::restarts`].
    pub pace: Pace,
}

impl Sequence {
    /// Returns a line such as `3 snapshot:1,2 write revert:2,1:rolling`, which starts with the size
    /// of the cluster.
    pub fn spec(&self) -> String {
        let mut words = vec![self.members.to_string()];
        words.extend(self.steps.iter().map(Step::spec));
        words.join(" ")
    }

    /// Returns `true` if the steps damage only a minority, and do nothing else that could cost a
    /// write or need a command. When in doubt, it returns `false`.
    pub fn spares_a_majority(&self) -> bool {
        use Action::*;
        let mut damaged = BTreeSet::new();
        let mut damages = 0;
        for step in &self.steps {
            match step.action {
                Wipe | Revert | Damage(_) | Delete(_) | RevertPart(_) | Bystander(_) => {
                    damaged.extend(step.members.iter().copied());
                    damages += 1;
                }
                Write | Wait | Restart | StartSlowly | Snapshot | Backup | Heal | Start
                | Drill(_) | OpenDrill | SecondCluster => {}
                // An old copy that reaches no witness may vote again.
                Kill | Partition if self.steps.iter().all(|it| it.action != Revert) => {}
                _ => return false,
            }
        }
        // A member repairs itself at most three times a day.
        2 * damaged.len() < self.members && damages <= 3
    }

    /// Returns how many times the operator's commands may have raised the revision by a billion.
    pub fn jumps_max(&self) -> u64 {
        let raises = |step: &&Step| match step.action {
            Action::Restore(source) => source.is_bumped(),
            action => matches!(action, Action::Recover | Action::Keep | Action::DamagedSurvivor),
        };
        self.steps.iter().filter(raises).map(|_| 1).sum()
    }
}

impl Step {
    /// Returns this step's word in [`Sequence::spec`].
    pub fn spec(&self) -> String {
        let mut fields = vec![self.action.name().to_owned()];
        if !self.members.is_empty() {
            let numbers: Vec<_> = self.members.iter().map(|it| (it + 1).to_string()).collect();
            fields.push(numbers.join(","));
        }
        if self.pace != Pace::AllAtOnce {
            fields.push(self.pace.name().to_owned());
        }
        fields.join(":")
    }

    fn parse(word: &str, size: usize) -> Option<Self> {
        let mut fields = word.split(':');
        let name = fields.next()?;
        let action = Action::all().find(|it| it.name() == name)?;
        let mut members = Vec::new();
        for number in fields.next().into_iter().flat_map(|list| list.split(',')) {
            let member = number.parse::<usize>().ok()?.checked_sub(1)?;
            if member >= size || members.contains(&member) {
                return None;
            }
            members.push(member);
        }
        let pace = match fields.next() {
            Some(name) => Pace::ALL.into_iter().find(|it| it.name() == name)?,
            None => Pace::AllAtOnce,
        };
        let is_complete = action.has_members() != members.is_empty() && fields.next().is_none();
        is_complete.then_some(Self { action, members, pace })
    }
}

impl FromStr for Sequence {
    type Err = String;

    fn from_str(spec: &str) -> Result<Self, String> {
        let mut words = spec.split_whitespace();
        let size = words.next().and_then(|it| it.parse().ok()).filter(|it| *it > 0);
        let members = size.ok_or("a sequence starts with the number of members")?;
        let step = |word| Step::parse(word, members).ok_or(format!("invalid step `{word}`"));
        Ok(Self { members, steps: words.map(step).collect::<Result<_, _>>()? })
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "1. Start a cluster of {}, and write some keys.", self.members)?;
        for (step, number) in self.steps.iter().zip(2..) {
            writeln!(f, "{number}. {step}")?;
        }
        write!(f, "{}. Undo what can be undone, and start all members.", self.steps.len() + 2)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.members.iter().map(|it| format!("m{}", it + 1)).collect();
        write!(f, "{}", self.action.instruction().replace("{}", &names.join(", ")))?;
        match self.pace {
            _ if !self.action.restarts() => write!(f, "."),
            _ if names.len() == 1 && self.pace == Pace::AllAtOnce => {
                write!(f, " (with a restart).")
            }
            Pace::AllAtOnce => write!(f, " (restart all at once)."),
            Pace::Rolling => write!(f, " (restart one by one, and halt if one is not ready)."),
            Pace::Staggered => write!(f, " (restart one by one, without checking)."),
        }
    }
}

/// Returns a sequence that still `fails`, but no longer does if any one step, member of a step, or
/// pace is dropped. `sequence` itself must fail.
pub fn shrink(mut sequence: Sequence, mut fails: impl FnMut(&Sequence) -> bool) -> Sequence {
    // After a success we continue at the same position, so that we don't begin by retrying the
    // candidates that have just passed.
    let mut position = 0;
    let mut passed = 0;
    loop {
        let mut candidates = simplifications(&sequence);
        if passed >= candidates.len() {
            return sequence;
        }
        position %= candidates.len();
        let candidate = candidates.swap_remove(position);
        if fails(&candidate) {
            sequence = candidate;
            passed = 0;
        } else {
            position += 1;
            passed += 1;
        }
    }
}

/// Returns the sequences that are simpler than `sequence` by one change, the largest changes first.
pub fn simplifications(sequence: &Sequence) -> Vec<Sequence> {
    let mut all = Vec::new();
    let mut add = |change: &dyn Fn(&mut Vec<Step>)| {
        let mut simpler = sequence.clone();
        change(&mut simpler.steps);
        all.push(simpler);
    };
    for i in 0..sequence.steps.len() {
        add(&|steps| drop(steps.remove(i)));
    }
    for (i, step) in sequence.steps.iter().enumerate() {
        for dropped in step.members.iter().filter(|_| step.members.len() > 1) {
            add(&|steps| steps[i].members.retain(|it| it != dropped));
        }
        if step.pace != Pace::AllAtOnce {
            add(&|steps| steps[i].pace = Pace::AllAtOnce);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drawn_sequence_can_be_read_back() {
        for sequence in (0..500).map(draw_with_recoveries) {
            assert_eq!(sequence.spec().parse(), Ok(sequence));
        }
    }

    #[test]
    fn invalid_steps_are_rejected() {
        for spec in ["", "0", "3 wipe", "3 wipe:4", "3 wipe:1,1", "3 write:1", "3 wipe:1:fast"] {
            assert!(spec.parse::<Sequence>().is_err(), "{spec}");
        }
    }

    #[test]
    fn every_action_is_drawn() {
        let steps: Vec<Step> = (0..500).flat_map(|seed| draw_with_recoveries(seed).steps).collect();
        for action in Action::all() {
            assert!(steps.iter().any(|it| it.action == action), "{action:?}");
        }
    }

    #[test]
    fn real_processes_get_no_action_that_they_or_etcd_lack() {
        use Action::{DamagedSurvivor, Keep, Recover, RollBack};
        for step in (0..2_000).flat_map(|seed| draw(seed).steps) {
            assert!(!matches!(step.action, Recover | Keep | RollBack | DamagedSurvivor), "{step}");
        }
    }

    #[test]
    fn shrinking_keeps_only_what_the_failure_needs() {
        let sequence = "3 write wipe:3,2,1:rolling wait kill:1 heal".parse().expect("it is valid");
        let wipes_m2 = |it: &Step| it.action == Action::Wipe && it.members.contains(&1);
        let shrunk = shrink(sequence, |it| it.steps.iter().any(wipes_m2));
        assert_eq!(shrunk.spec(), "3 wipe:2");
    }
}
