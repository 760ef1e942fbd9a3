//! A model checker for both directions of a switch. Three members decide with the real functions,
//! in every order. Each decision may hear any subset of the peers, each trial may pass or fail, and
//! each process may be killed.
//!
//! It leaves out crashes within a step and the files themselves. The simulator covers those.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use mainstay_identity::switch::{
    Acceptance, Attempt, Ballot, Facts, Objection, Poll, Promise, Round, Stage, Status, Step,
    Trial, Verdict, once_promised, way_back, way_in,
};
use mainstay_types::Index;

const ATTEMPT: Attempt = Attempt(7);
const IDS: [u64; 3] = [0, 1, 2];

/// The search opens no round of the poll beyond this one. The check that a switch ends may.
const ROUNDS_MAX: u64 = 2;

/// A set of members, with one bit for each.
type Heard = u8;
const ALL: Heard = 0b111;

/// Changes a decision, to show that the search notices a wrong one.
type Mutant = fn(Step, &Facts<'_>) -> Step;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Direction {
    In,
    Back,
}

/// A committed entry of the previous program.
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

impl Member {
    fn next_state(&self) -> Option<Promise> {
        match self.status.ballot.stage {
            Stage::Switched(state) | Stage::Returned(state) => Some(state),
            _ => None,
        }
    }

    fn runs_previous_program(&self) -> bool {
        self.next_state().is_none() && self.status.ballot.promise().is_none()
    }

    fn object(&mut self) {
        self.status.objection = Some(Objection { attempt: ATTEMPT, reason: String::new() });
    }

    /// Forgets what is not on the disk, as a start does.
    fn restart(&mut self) {
        self.status.order = None;
        self.status.objection = None;
        self.status.trial = Trial::NotBegun;
        if self.status.ballot.has_tried {
            self.object();
        }
    }

    /// Leaves only the verdict, so that states which differ in nothing else count as one.
    fn finish(&mut self, ballot: Ballot) {
        let Status { member, attempt, .. } = self.status;
        self.status = Status { member, attempt, ballot, ..Status::default() };
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    direction: Direction,
    log: Vec<Entry>,
    members: [Member; 3],
    /// The members whose trial has ever passed.
    passed: Heard,
    /// How many more kills, failures and timeouts the search may add.
    faults_left: u8,
}

impl World {
    fn with(&self, i: usize, change: impl FnOnce(&mut Member)) -> Self {
        let mut next = self.clone();
        change(&mut next.members[i]);
        next
    }

    fn after_fault(mut self) -> Option<Self> {
        self.faults_left = self.faults_left.checked_sub(1)?;
        Some(self)
    }

    fn state_after(&self, entries: usize) -> Promise {
        let writes = self.log[..entries].iter().filter(|it| **it == Entry::Write).count();
        Promise { attempt: ATTEMPT, digest: writes as u64, revision: 0 }
    }

    /// Returns the worlds in which each possible quorum among `heard` has committed `entry`.
    fn commit(&self, entry: Entry, heard: Heard) -> Vec<Self> {
        let is_lifted = self.log.contains(&Entry::Lift);
        let is_allowed = match entry {
            Entry::Write => self.direction == Direction::In || is_lifted,
            Entry::Release => !is_lifted,
            Entry::Stop | Entry::Lift => true,
        };
        if !is_allowed || self.log.contains(&entry) {
            return Vec::new();
        }
        let can_vote =
            |i: &usize| heard & (1 << i) != 0 && self.members[*i].runs_previous_program();
        let mut worlds = Vec::new();
        for quorum in [[0, 1], [0, 2], [1, 2]].iter().filter(|it| it.iter().all(can_vote)) {
            let mut next = self.clone();
            next.log.push(entry);
            for i in quorum {
                next.members[*i].logged = next.log.len();
            }
            worlds.push(next);
        }
        worlds
    }

    fn apply(&self, i: usize, heard: Heard) -> Option<Self> {
        let runs = |i: &usize| heard & (1 << i) != 0 && self.members[*i].runs_previous_program();
        // Without a quorum, a member learns nothing.
        if !runs(&i) || (0..3).filter(runs).count() < 2 {
            return None;
        }
        let entry = *self.log.get(self.members[i].applied)?;
        Some(self.with(i, |member| {
            match entry {
                Entry::Stop => {
                    member.status.attempt = Some(ATTEMPT);
                    member.status.is_frozen = true;
                }
                Entry::Lift => member.status.attempt = None,
                Entry::Write | Entry::Release => {}
            }
            member.applied += 1;
            member.logged = member.logged.max(member.applied);
        }))
    }

    /// A trial can pass while a majority has the next program running.
    fn pass(&self, i: usize) -> Option<Self> {
        let has_started = |it: &&Member| it.status.trial != Trial::NotBegun;
        let is_running = self.members[i].status.trial == Trial::Running;
        if !is_running || self.members.iter().filter(has_started).count() < 2 {
            return None;
        }
        let mut next = self.with(i, |it| it.status.trial = Trial::Passed);
        next.passed |= 1 << i;
        Some(next)
    }

    fn has_seen_release(&self, i: usize) -> bool {
        self.log[..self.members[i].applied].contains(&Entry::Release)
    }

    fn decide(&self, i: usize, heard: Heard, is_late: bool, mutant: Mutant) -> Step {
        let own = &self.members[i].status;
        if self.members[i].next_state().is_some() {
            return Step::Serve;
        }
        let present = self.members.iter().filter(|it| heard & (1 << it.status.member) != 0);
        let present = &Vec::from_iter(present.map(|it| it.status.clone()));
        let facts = Facts {
            own,
            present,
            voters: &IDS,
            members: &IDS,
            applied: Index(0),
            is_late,
            skips_slow_trials: is_late,
        };
        let step = match (own.ballot.promise(), self.direction) {
            (Some(promise), _) => once_promised(&facts, promise),
            (None, Direction::In) => way_in(&facts),
            (None, Direction::Back) => way_back(&facts, self.has_seen_release(i)),
        };
        mutant(step, &facts)
    }

    /// Returns the possible results of a step of member `i` that meets no fault.
    fn carry_out(&self, i: usize, step: Step, heard: Heard) -> Vec<Self> {
        let member = &self.members[i];
        let state = self.state_after(member.applied);
        let finish = |stage| self.with(i, |it| it.finish(Ballot::at(stage)));
        let next = match (step, self.direction) {
            (Step::Serve | Step::Wait, _) => return Vec::new(),
            (Step::Release, _) => return self.commit(Entry::Release, heard),
            // The compare-and-swap expects the fence that the member has.
            (Step::Lift(_), _)
                if self.log.contains(&Entry::Release) != self.has_seen_release(i) =>
            {
                return Vec::new();
            }
            (Step::Lift(_), _) => return self.commit(Entry::Lift, heard),
            (Step::Stage(_), Direction::Back) => {
                self.with(i, |it| it.status.exported = Some(state))
            }
            (Step::Stage(_), Direction::In) if member.logged == member.applied => {
                self.with(i, |it| it.status.ballot.stage = Stage::Promised(state))
            }
            (Step::Stage(_) | Step::Object(_), _) => self.with(i, Member::object),
            (Step::Promise(promise), _) => self.with(i, |member| {
                member.status.ballot.returning = Some(promise);
                member.restart();
            }),
            (Step::Try, _) => self.with(i, |member| {
                member.status.ballot.has_tried = true;
                member.status.trial = Trial::Running;
            }),
            (Step::Record(poll), _) => self.with(i, |it| it.status.ballot.poll = Some(poll)),
            (Step::FallBack(attempt), _) => self.with(i, |member| {
                let mut ballot = member.status.ballot.clone();
                ballot.fall_back(attempt);
                member.finish(ballot);
            }),
            (Step::Commit, Direction::In) => finish(Stage::Switched(state)),
            (Step::Commit, Direction::Back) => finish(Stage::Returned(state)),
            (Step::Follow(promise), _) => finish(Stage::Switched(promise)),
        };
        vec![next]
    }

    fn successors(&self, mutant: Mutant) -> Vec<Self> {
        let mut next = self.commit(Entry::Write, ALL);
        // An operator may lift the alarm by hand, or a fence that is not released.
        if !self.log.contains(&Entry::Release) {
            next.extend(self.commit(Entry::Lift, ALL).into_iter().filter_map(Self::after_fault));
        }
        for i in 0..3 {
            next.extend(self.apply(i, ALL));
            next.extend(self.pass(i));
            if self.members[i].next_state().is_none() {
                next.extend(self.with(i, Member::restart).after_fault());
                next.extend(self.with(i, Member::object).after_fault());
            }
            for heard in (0..=ALL).filter(|heard| heard & (1 << i) != 0) {
                let in_time = self.decide(i, heard, /* is_late */ false, mutant);
                next.extend(self.carry_out(i, in_time, ALL));
                let late = self.decide(i, heard, /* is_late */ true, mutant);
                let is_beyond = matches!(late, Step::Record(it) if it.round.count() > ROUNDS_MAX);
                if late != in_time && !is_beyond {
                    let worlds = self.carry_out(i, late, ALL);
                    next.extend(worlds.into_iter().filter_map(Self::after_fault));
                }
            }
        }
        next
    }

    /// Lets the members in `heard` run without faults until nothing happens any more. One of them
    /// gets late only if no member can do anything else.
    fn settle(&self, heard: Heard, mutant: Mutant) -> Result<Self, &'static str> {
        let mut world = self.clone();
        for _ in 0..100 {
            let step_of = |i: usize, is_late| {
                let step = world.decide(i, heard, is_late, mutant);
                world.carry_out(i, step, heard).into_iter().next()
            };
            let alive = || (0..3).filter(|i| heard & (1 << i) != 0);
            let in_time = alive().find_map(|i| world.apply(i, heard).or_else(|| step_of(i, false)));
            match in_time.or_else(|| alive().find_map(|i| step_of(i, true))) {
                Some(next) => world = next,
                None => return Ok(world),
            }
        }
        Err("the members never rest")
    }

    fn check(&self, mutant: Mutant) -> Result<(), &'static str> {
        let mut committed = self.members.iter().filter_map(Member::next_state).peekable();
        if committed.peek().is_some() {
            if self.passed.count_ones() < 2 {
                return Err("a member has committed without a trial");
            }
            if self.members.iter().any(|it| it.status.ballot.has_left_behind(ATTEMPT)) {
                return Err("there are two verdicts");
            }
        }
        if committed.any(|it| it != self.state_after(self.log.len())) {
            return Err("the next program lacks a write");
        }

        // With all members, and with any one of them lost, the others end up with one program.
        for heard in [ALL, 0b011, 0b101, 0b110] {
            let world = self.settle(heard, mutant)?;
            let alive = || world.members.iter().filter(|it| heard & (1 << it.status.member) != 0);
            let is_as_before =
                alive().all(Member::runs_previous_program) && world.log.contains(&Entry::Lift);
            if !is_as_before && !alive().all(|it| it.next_state().is_some()) {
                return Err(if heard == ALL {
                    "the switch does not end"
                } else {
                    "a loss blocks it"
                });
            }
        }
        Ok(())
    }
}

/// Explores a switch that root has `ordered` from these members. Returns the number of states, and
/// whether any of them has the next program.
fn search(
    direction: Direction,
    ordered: Heard,
    faults: u8,
    mutant: Mutant,
) -> Result<Tally, String> {
    let mut members = IDS.map(|_| Member::default());
    for (member, id) in members.iter_mut().zip(IDS) {
        member.status.member = id;
        member.status.ballot.stage = Stage::Etcd;
        member.status.order = if ordered & (1 << id) != 0 { Some(ATTEMPT) } else { None };
    }
    let first = World { direction, log: Vec::new(), members, passed: 0, faults_left: faults };
    let mut open = first.commit(Entry::Stop, ALL);
    let mut seen = HashSet::new();
    let mut tally = Tally::default();
    while let Some(world) = open.pop() {
        let is_new = seen.insert(BuildHasherDefault::<DefaultHasher>::default().hash_one(&world));
        if !is_new {
            continue;
        }
        world.check(mutant).map_err(|why| format!("{why}: {world:?}"))?;
        tally.states += 1;
        tally.has_committed |= world.members.iter().any(|it| it.next_state().is_some());
        open.extend(world.successors(mutant));
    }
    Ok(tally)
}

#[derive(Debug, Default)]
struct Tally {
    states: usize,
    /// Whether any state has the next program.
    has_committed: bool,
}

#[test]
#[ignore = "slow; scripts/check runs it"]
fn a_switch_ends_with_all_writes_in_one_program() {
    for direction in [Direction::In, Direction::Back] {
        let tally = search(direction, ALL, /* faults */ 1, |step, _| step);
        let tally = tally.unwrap_or_else(|why| panic!("{why}"));
        println!("{direction:?}: {tally:?}");
        assert!(tally.has_committed);
    }
}

#[test]
fn an_alarm_or_a_fence_switches_nothing_unless_every_member_has_the_order() {
    for direction in [Direction::In, Direction::Back] {
        for ordered in [0, 0b011] {
            let tally = search(direction, ordered, 0, |step, _| step);
            assert!(!tally.unwrap_or_else(|why| panic!("{why}")).has_committed);
        }
    }
}

#[test]
#[ignore = "slow; scripts/check runs it"]
fn no_shortcut_is_safe() {
    fn has_passed(facts: &Facts<'_>) -> bool {
        facts.own.trial == Trial::Passed
    }
    let mutants: [(&str, Mutant); 7] = [
        (
            "commit instead of a trial",
            |step, _| if step == Step::Try { Step::Commit } else { step },
        ),
        (
            "commit after the own trial",
            |step, facts| {
                if has_passed(facts) { Step::Commit } else { step }
            },
        ),
        ("silence means to fall back", |step, facts| match step {
            Step::Object(attempt) if facts.own.ballot.has_tried => Step::FallBack(attempt),
            _ => step,
        }),
        ("a later round ignores what was accepted", |step, facts| match step {
            Step::Record(Poll { attempt, round, accepted: Some(it) })
                if it.round == round && facts.own.objects_to(attempt) =>
            {
                let accepted = Some(Acceptance { round, verdict: Verdict::FallBack });
                Step::Record(Poll { attempt, round, accepted })
            }
            _ => step,
        }),
        ("no member takes a round over", |step, _| match step {
            Step::Record(poll) if poll.round.count() > 1 => Step::Wait,
            _ => step,
        }),
        ("never fall back", |it, _| if matches!(it, Step::FallBack(_)) { Step::Wait } else { it }),
        ("never lift", |it, _| if matches!(it, Step::Lift(_)) { Step::Wait } else { it }),
    ];
    for (name, mutant) in mutants {
        for direction in [Direction::In, Direction::Back] {
            assert!(search(direction, ALL, 1, mutant).is_err(), "{name}, {direction:?}");
        }
    }
}

#[test]
fn a_ballot_of_release_0_4_0_is_read() {
    let json = r#"{"stage":{"Switched":{"attempt":9,"digest":8,"revision":7}},"refused":[1,2,3],
        "retired_at":1799117000}"#;
    let ballot: Ballot = serde_json::from_str(json).expect("it is valid");
    assert!(!ballot.is_undecided() && ballot.has_left_behind(Attempt(3)));
}

#[test]
fn the_largest_ballot_fits_into_a_sector() {
    let attempt = Attempt(u64::MAX);
    let promise = Promise { attempt, digest: u64::MAX, revision: i64::MAX };
    let round = Round(u64::MAX);
    let accepted = Some(Acceptance { round, verdict: Verdict::Commit(u64::MAX) });
    let mut ballot = Ballot {
        stage: Stage::Switched(promise),
        refused: vec![attempt; 8],
        retired_at: Some(u32::MAX.into()),
        returning: Some(promise),
        has_tried: true,
        poll: Some(Poll { attempt, round, accepted }),
        abstains: true,
        // Only a directory of etcd has this.
        was_restored: false,
    };
    ballot.forget_old_refusals();
    let bytes = serde_json::to_vec(&ballot).expect("it is a plain record").len();
    assert!(bytes <= 512, "{bytes}");
}
