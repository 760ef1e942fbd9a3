//! Draws a sequence from a seed.
//!
//! This is swarm testing: each seed enables only a few families of actions. If every step were
//! drawn from all actions, a short sequence would hardly ever contain the same mistake twice, or a
//! mistake together with the one other fault that makes it dangerous. Likewise, each seed splits
//! the members into a minority and a majority, and each family prefers one of these *camps*,
//! because mistakes interact most if they hit the same members, or exactly the others.

use crate::story::Story;
use crate::{Action, Address, Flag, Pace, Part, Sequence, Source, Step};

/// The families of mistakes, each with its weight. An action that is listed twice is twice as
/// likely within its family.
const MISTAKES: [(usize, &[Action]); 11] = {
    use Action::*;
    [
        (4, &[Wipe]),
        (4, &[Unmount, Unmount, Mount, MountLate]),
        (5, &[Revert]),
        (1, &[Swap]),
        (4, &[Damage(Part::Log), Damage(Part::Log), Damage(Part::Store)]),
        (
            2,
            &[
                Delete(Part::Log),
                Delete(Part::Store),
                RevertPart(Part::Log),
                RevertPart(Part::Store),
            ],
        ),
        (
            3,
            &[
                BlankDuplicate(Address::Same),
                BlankDuplicate(Address::Same),
                BlankDuplicate(Address::Other),
                ClonedDuplicate(Address::Same),
                ClonedDuplicate(Address::Other),
                StopDuplicate,
            ],
        ),
        (
            3,
            &[
                SetFlag(Flag::StaleCluster),
                SetFlag(Flag::OtherState),
                SetFlag(Flag::OtherToken),
                SetFlag(Flag::WrongDataDir),
                SetFlag(Flag::WrongWalDir),
                SetFlag(Flag::ForceNewCluster),
                FixFlags,
            ],
        ),
        (
            2,
            &[
                Restore(Source::Newest),
                Restore(Source::Newest),
                Restore(Source::Mixed),
                Restore(Source::Bumped),
                Restore(Source::BumpedWithOtherToken),
            ],
        ),
        (2, &[SecondCluster, Reuse]),
        (1, &[Remove, Replace, Demote, Comeback]),
    ]
};

/// The families of faults that make a mistake dangerous, each with the percentage of seeds that
/// enable it.
const FAULTS: [(usize, &[Action]); 5] = {
    use Action::*;
    [
        (45, &[Kill, Kill, Start]),
        (35, &[Partition, Partition, Heal]),
        (25, &[Restart, Restart, CrashLoop]),
        (15, &[Fill, Fill, Free]),
        (15, &[StartSlowly]),
    ]
};

/// Some actions, and the members that they usually hit.
#[derive(Clone, Copy)]
struct Family<'a> {
    actions: &'a [Action],
    camp: &'a [usize],
}

/// Returns the sequence of `seed`, which both harnesses can execute, also on etcd. One in five
/// contains a story.
pub fn draw(seed: u64) -> Sequence {
    let mut rng = SplitMix(!seed);
    if rng.below(5) == 0 {
        draw_with_story(&Story::PORTABLE, &mut rng)
    } else {
        draw_mistakes(seed)
    }
}

/// Returns about five mistakes and faults, the snapshots and backups that they need, and some
/// writes and pauses between them.
fn draw_mistakes(seed: u64) -> Sequence {
    let mut rng = SplitMix(seed);
    let size = *rng.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 3, 3, 4, 5]);
    let mut everyone: Vec<usize> = (0..size).collect();
    rng.shuffle(&mut everyone);
    let minority = &everyone[..(size / 2).max(1)];
    let majority = &everyone[size / 2..];

    let mut families = Vec::new();
    for (percent, actions) in FAULTS {
        if rng.below(100) < percent {
            let camp = *rng.pick(&[minority, minority, minority, majority]);
            families.push(Family { actions, camp });
        }
    }
    rng.shuffle(&mut families);
    let weighted: Vec<&[Action]> =
        MISTAKES.iter().flat_map(|(weight, actions)| vec![*actions; *weight]).collect();
    for _ in 0..*rng.pick(&[1, 2, 2, 2, 3]) {
        let actions = *rng.pick(&weighted);
        let camp = *rng.pick(&[minority, majority]);
        families.push(Family { actions, camp });
    }
    // Every enabled family occurs at least once. Often the faults come first, so that the mistakes
    // meet a weakened cluster.
    let mut order = families.clone();
    order.extend((0..rng.below(4)).map(|_| *rng.pick(&families)));
    if rng.below(3) == 0 {
        rng.shuffle(&mut order);
    }
    // In a hasty sequence, most steps hit a cluster that is still reacting to the previous one.
    let pause_percent = *rng.pick(&[10, 40, 70]);

    let mut steps: Vec<Step> = Vec::new();
    for family in order {
        let useful: Vec<Action> =
            family.actions.iter().copied().filter(|it| has_effect(*it, &steps)).collect();
        let action = *rng.pick(&useful);
        let undone = undone_by(action, &steps).map(|it| &it.members[..]);
        let step = draw_step(action, size, undone.unwrap_or(family.camp), &mut rng);
        prepare(&step, size, &mut steps, &mut rng);
        steps.push(step);
        if rng.below(100) < pause_percent {
            steps.push(plain(*rng.pick(&[Action::Write, Action::Write, Action::Wait]), Vec::new()));
        }
    }
    if steps.last().is_some_and(|it| it.action != Action::Wait) && rng.below(3) > 0 {
        steps.push(plain(Action::Wait, Vec::new()));
    }
    // Many real clusters have grown from one member, or have a learner.
    match rng.below(12) {
        0 if size > 1 => steps.insert(0, plain(Action::Replace, (1..size).collect())),
        1 if size > 1 => {
            let at = steps.iter().take_while(|it| it.action == Action::Snapshot).count();
            steps.insert(at, plain(Action::Demote, vec![rng.below(size)]));
        }
        _ => {}
    }
    Sequence { members: size, steps }
}

/// Like [`draw`], but with the actions that only the simulator executes. Two sequences in five
/// contain a story, and in one of six, an impatient operator runs `recover` in between.
pub fn draw_with_recoveries(seed: u64) -> Sequence {
    let mut rng = SplitMix(!seed);
    let mut sequence =
        if rng.below(5) < 2 { draw_with_story(&Story::ALL, &mut rng) } else { draw_mistakes(seed) };
    let everyone = Vec::from_iter(0..sequence.members);
    for _ in 0..if rng.below(6) == 0 { 1 + rng.below(2) } else { 0 } {
        let step = draw_step(Action::Recover, sequence.members, &everyone, &mut rng);
        sequence.steps.insert(1 + rng.below(sequence.steps.len()), step);
    }
    sequence
}

/// Returns a random sequence with the steps of one of `stories` among its own.
fn draw_with_story(stories: &[Story], rng: &mut SplitMix) -> Sequence {
    let story = *rng.pick(stories);
    let mut sequence = draw_mistakes(rng.next());
    while sequence.members < story.members_min() {
        sequence = draw_mistakes(rng.next());
    }
    // Most stories need a healthy cluster, so they usually come first.
    let mut at = if rng.below(3) == 0 { rng.below(sequence.steps.len() + 1) } else { 0 };
    let is_interleaved = rng.below(4) == 0;
    for step in story.draw(sequence.members, rng) {
        sequence.steps.insert(at, step);
        at += 1;
        if is_interleaved {
            at = sequence.steps.len().min(at + rng.below(3));
        }
    }
    sequence
}

/// Returns the last of `steps` that `action` would undo.
fn undone_by(action: Action, steps: &[Step]) -> Option<&Step> {
    steps.iter().rfind(|step| {
        matches!(
            (step.action, action),
            (Action::Kill, Action::Start)
                | (Action::Partition, Action::Heal)
                | (Action::Unmount, Action::Mount)
                | (Action::Fill, Action::Free)
                | (Action::SetFlag(_) | Action::Reuse, Action::FixFlags)
                | (Action::BlankDuplicate(_) | Action::ClonedDuplicate(_), Action::StopDuplicate)
        )
    })
}

/// Returns `false` if `action` undoes something that has not happened in `steps`.
fn has_effect(action: Action, steps: &[Step]) -> bool {
    use Action::{FixFlags, Free, Heal, Mount, Start, StopDuplicate};
    !matches!(action, Start | Heal | Mount | Free | FixFlags | StopDuplicate)
        || undone_by(action, steps).is_some()
}

fn draw_step(action: Action, size: usize, preferred: &[usize], rng: &mut SplitMix) -> Step {
    let mut members: Vec<usize> = (0..size).collect();
    rng.shuffle(&mut members);
    if action == Action::Swap {
        members.truncate(2);
    } else if rng.below(10) < 7 {
        members.retain(|it| preferred.contains(it));
    } else {
        members.truncate(*rng.pick(&[1, 1, size / 2 + 1, size, size]));
    }
    if matches!(
        action,
        Action::BlankDuplicate(_) | Action::ClonedDuplicate(_) | Action::Reuse | Action::Comeback
    ) {
        members.truncate(1);
    }
    if !action.has_members() {
        members.clear();
    }
    let has_pace = action.restarts() && action != Action::Swap && members.len() > 1;
    let paces = [Pace::AllAtOnce, Pace::AllAtOnce, Pace::Rolling, Pace::Staggered];
    let pace = if has_pace { *rng.pick(&paces) } else { Pace::AllAtOnce };
    Step { action, members, pace }
}

/// Inserts the snapshot or the backups that `step` needs at random places in `steps`, each followed
/// by writes that it lacks.
fn prepare(step: &Step, size: usize, steps: &mut Vec<Step>, rng: &mut SplitMix) {
    let (action, needed) = match step.action {
        Action::Revert | Action::RevertPart(_) => (Action::Snapshot, 1),
        Action::Restore(Source::Mixed) => (Action::Backup, 2),
        Action::Restore(_) => (Action::Backup, 1),
        _ => return,
    };
    for _ in steps.iter().filter(|it| it.action == action).count()..needed {
        let members =
            if action == Action::Snapshot { (0..size).collect() } else { vec![rng.below(size)] };
        let at = rng.below(steps.len() + 1) * rng.below(2);
        steps.insert(at, plain(action, members));
        steps.insert(at + 1, plain(Action::Write, Vec::new()));
    }
}

pub(crate) fn plain(action: Action, members: Vec<usize>) -> Step {
    Step { action, members, pace: Pace::AllAtOnce }
}

/// The generator SplitMix64. With a library's generator, an update could change what seeds mean.
pub(crate) struct SplitMix(u64);

impl SplitMix {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() >> 32).expect("32 bits fit") % bound
    }

    pub(crate) fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }

    pub(crate) fn shuffle<T>(&mut self, items: &mut [T]) {
        for i in 1..items.len() {
            items.swap(i, self.below(i + 1));
        }
    }
}
