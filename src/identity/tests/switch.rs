//! A model checker for both directions of a switch. Three members decide with the real functions,
//! in every order, and each decision may hear any subset of the peers.
//!
//! It leaves out crashes within a step and the files themselves. The simulator covers those.

use std::collections::HashSet;

use mainstay_identity::switch::{Attempt, Facts, Promise, Stage, Status, Step, way_back, way_in};
use mainstay_types::Index;

const ATTEMPT: Attempt = Attempt(7);
const IDS: [u64; 3] = [0, 1, 2];

/// A committed entry of the old program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Entry {
    /// The alarm or the fence.
    Stop,
    /// An acknowledged write. etcd accepts some even during its alarm, such as a new role.
    Write,
    Lift,
    Release,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Member {
    status: Status,
    logged: usize,
    applied: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    is_way_in: bool,
    log: Vec<Entry>,
    members: [Member; 3],
}

/// Changes a decision, to show that the search notices a wrong one.
type Mutant = fn(Step, &Facts<'_>) -> Step;

impl World {
    fn runs_old_program(&self, i: usize) -> bool {
        self.members[i].status.ballot.stage == Stage::Etcd
    }

    fn state_after(&self, entries: usize) -> Promise {
        let writes = self.log[..entries].iter().filter(|it| **it == Entry::Write).count();
        Promise { attempt: ATTEMPT, digest: writes as u64, revision: 0 }
    }

    /// Returns the worlds in which each possible quorum has committed `entry`.
    fn commit(&self, entry: Entry) -> Vec<Self> {
        let is_decided = self.log.iter().any(|it| matches!(it, Entry::Lift | Entry::Release));
        let is_allowed = match entry {
            Entry::Write => self.is_way_in || self.log.contains(&Entry::Lift),
            _ => !is_decided,
        };
        let is_new = is_allowed && !self.log.contains(&entry);
        let quorums = [[0, 1], [0, 2], [1, 2]].into_iter().filter(|_| is_new);
        let append = |quorum: [usize; 2]| {
            let mut next = self.clone();
            next.log.push(entry);
            quorum.into_iter().for_each(|i| next.members[i].logged = next.log.len());
            next
        };
        quorums.filter(|it| it.iter().all(|i| self.runs_old_program(*i))).map(append).collect()
    }

    fn apply(&self, i: usize) -> Option<Self> {
        let mut next = self.clone();
        let Member { status, logged, applied } = &mut next.members[i];
        // Without a quorum, a member learns nothing.
        let has_quorum = (0..3).filter(|it| self.runs_old_program(*it)).count() > 1;
        match self.log.get(*applied).filter(|_| has_quorum && self.runs_old_program(i))? {
            Entry::Stop => {
                status.attempt = Some(ATTEMPT);
                status.is_frozen = true;
            }
            Entry::Lift => status.lifted = status.attempt.take(),
            Entry::Write | Entry::Release => {}
        }
        *applied += 1;
        *logged = (*logged).max(*applied);
        Some(next)
    }

    /// Returns the possible results of one decision of member `i`, the normal one first.
    fn decide(&self, i: usize, heard: u8, is_late: bool, mutant: Mutant) -> Vec<Self> {
        let Member { status: own, logged, applied } = &self.members[i];
        if matches!(own.ballot.stage, Stage::Switched(_) | Stage::Returned(_)) {
            return Vec::new();
        }
        let present = self.members.iter().filter(|it| heard & (1 << it.status.member) != 0);
        let present = &Vec::from_iter(present.map(|it| it.status.clone()));
        let facts = Facts { own, present, voters: &IDS, members: &IDS, applied: Index(0), is_late };
        let step = match self.is_way_in {
            true => way_in(&facts),
            false => way_back(&facts, self.log[..*applied].contains(&Entry::Release)),
        };
        let with = |change: &dyn Fn(&mut Status)| {
            let mut next = self.clone();
            change(&mut next.members[i].status);
            next
        };
        let at = |stage| with(&|it| it.ballot.stage = stage);
        let refused = || {
            with(&|it| {
                it.ballot.refused.clear();
                it.ballot.refuse(ATTEMPT);
            })
        };
        let state = self.state_after(*applied);
        match mutant(step, &facts) {
            Step::Serve | Step::Wait => Vec::new(),
            Step::Vote(_) if !self.is_way_in => {
                vec![with(&|it| it.exported = Some(state)), refused()]
            }
            Step::Vote(_) if logged == applied => vec![at(Stage::Promised(state)), refused()],
            Step::Vote(_) | Step::Refuse(_) => vec![refused()],
            Step::Lift(_) => self.commit(Entry::Lift),
            Step::Release => self.commit(Entry::Release),
            Step::Commit if self.is_way_in => vec![at(Stage::Switched(state))],
            Step::Commit => vec![at(Stage::Returned(state))],
            Step::Follow(promise) => vec![at(Stage::Switched(promise))],
        }
    }

    fn check(&self, mutant: Mutant) -> Result<(), &'static str> {
        let new_state = |it: &Member| match it.status.ballot.stage {
            Stage::Switched(state) | Stage::Returned(state) => Some(state),
            _ => None,
        };
        if self
            .members
            .iter()
            .filter_map(new_state)
            .any(|it| it != self.state_after(self.log.len()))
        {
            return Err("the new program lacks a write");
        }
        // Once all members hear each other, all must end up serving with the same program.
        let mut world = self.clone();
        while let Some(next) = (0..3).find_map(|i| {
            world.apply(i).or_else(|| world.decide(i, 0b111, true, mutant).into_iter().next())
        }) {
            world = next;
        }
        let is_as_before =
            (0..3).all(|i| world.runs_old_program(i)) && world.log.contains(&Entry::Lift);
        let has_ended = is_as_before || world.members.iter().all(|it| new_state(it).is_some());
        if has_ended { Ok(()) } else { Err("the switch does not end") }
    }
}

fn search(is_way_in: bool, mutant: Mutant) -> Result<usize, String> {
    let mut members = IDS.map(|_| Member::default());
    for (member, id) in members.iter_mut().zip(IDS) {
        member.status.member = id;
        member.status.ballot.stage = Stage::Etcd;
    }
    let mut open = World { is_way_in, log: Vec::new(), members }.commit(Entry::Stop);
    let mut seen = HashSet::new();
    while let Some(world) = open.pop() {
        if !seen.insert(world.clone()) {
            continue;
        }
        world.check(mutant).map_err(|why| format!("{why}: {world:#?}"))?;
        // An operator may lift the alarm or the fence by hand.
        open.extend([Entry::Write, Entry::Lift].into_iter().flat_map(|it| world.commit(it)));
        for i in 0..3 {
            open.extend(world.apply(i));
            open.extend((0..16).flat_map(|bits| world.decide(i, bits & 7, bits > 7, mutant)));
        }
    }
    Ok(seen.len())
}

#[test]
fn a_switch_ends_with_all_writes_in_one_program() {
    for is_way_in in [true, false] {
        let states = search(is_way_in, |step, _| step).unwrap_or_else(|why| panic!("{why}"));
        println!("{states} states");
    }
}

#[test]
fn no_shortcut_is_safe() {
    fn is_undecided(step: Step, facts: &Facts<'_>) -> bool {
        let has_promised = matches!(facts.own.ballot.stage, Stage::Promised(_));
        step == Step::Wait && (has_promised || facts.own.exported.is_some())
    }
    let commits: Mutant = |step, it| if is_undecided(step, it) { Step::Commit } else { step };
    let mutants: [(_, _, Mutant); 6] = [
        ("commit without a majority", true, commits),
        ("return without a release", false, commits),
        ("a promise times out", true, |step, it| {
            if is_undecided(step, it) { Step::Refuse(ATTEMPT) } else { step }
        }),
        ("release before all have exported", false, |step, it| {
            if is_undecided(step, it) { Step::Release } else { step }
        }),
        ("never follow", true, |it, _| if matches!(it, Step::Follow(_)) { Step::Wait } else { it }),
        ("never lift", true, |it, _| if matches!(it, Step::Lift(_)) { Step::Wait } else { it }),
    ];
    for (name, is_way_in, mutant) in mutants {
        assert!(search(is_way_in, mutant).is_err(), "{name}");
    }
}
