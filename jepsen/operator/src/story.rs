//! Short plots in which the operator has a purpose, such as a drill or a rollback.
//!
//! Each needs several particular steps in order, which independent draws would hardly ever produce.
//! We put a story among the random steps, so that those can still interfere with it.

use crate::draw::{SplitMix, plain};
use crate::{Action, Likeness, Part, Rehearsal, Source, Step};

#[derive(Clone, Copy)]
pub(crate) enum Story {
    /// Another team gets one of our machines.
    Bystander,
    /// After [`Story::Bystander`], we lose our quorum, and recover with the old list of addresses.
    RecoveryBesideBystander,
    Drill,
    /// A member that was removed or replaced returns with its old directory.
    Comeback,
    /// After the loss of a quorum, the operator first tries a backup, and then `recover`.
    RestoreThenRecovery,
    Rollback,
    /// One of two survivors has a damaged row, and the operator keeps the other one.
    DamagedRow,
    /// One of two survivors has a damaged file, and the operator keeps either one.
    DamagedFile,
    /// The others lose their data while the last member that has it is still reading its directory.
    SlowSurvivor,
    /// A member is repaired, and the operator then goes back to a copy that is older than the files
    /// which that repair has set aside.
    RollbackAfterRepair,
}

impl Story {
    pub(crate) const ALL: [Self; 10] = [
        Self::Bystander,
        Self::RecoveryBesideBystander,
        Self::Drill,
        Self::Comeback,
        Self::RestoreThenRecovery,
        Self::Rollback,
        Self::DamagedRow,
        Self::DamagedFile,
        Self::SlowSurvivor,
        Self::RollbackAfterRepair,
    ];

    /// The stories that real processes of Mainstay and of etcd can both play.
    pub(crate) const PORTABLE: [Self; 3] = [Self::Bystander, Self::Drill, Self::Comeback];

    pub(crate) fn members_min(self) -> usize {
        match self {
            Self::Bystander | Self::Drill | Self::Comeback | Self::Rollback => 2,
            Self::RecoveryBesideBystander | Self::RestoreThenRecovery | Self::DamagedFile => 3,
            Self::SlowSurvivor | Self::RollbackAfterRepair => 3,
            Self::DamagedRow => 4,
        }
    }

    /// Returns the steps for a cluster of `size`, which must be at least [`Story::members_min`].
    pub(crate) fn draw(self, size: usize, rng: &mut SplitMix) -> Vec<Step> {
        let mut everyone = Vec::from_iter(0..size);
        rng.shuffle(&mut everyone);
        let victim = everyone[0];
        let survivor = everyone[1];
        let lose_the_rest = plain(Action::Kill, everyone[2..].to_vec());
        let recover = plain(Action::Recover, everyone.clone());
        let write = plain(Action::Write, Vec::new());
        let on_victim = |action| plain(action, vec![victim]);
        let on_survivor = |action| plain(action, vec![survivor]);
        let likeness = *rng.pick(&[Likeness::Twin, Likeness::Unrelated]);
        match self {
            Self::Bystander if rng.below(4) == 0 => {
                vec![on_victim(Action::HandOver(likeness)), write]
            }
            Self::Bystander => vec![on_victim(Action::Bystander(likeness)), write],
            Self::RecoveryBesideBystander => {
                let give_away =
                    *rng.pick(&[Action::Bystander(likeness), Action::HandOver(likeness)]);
                vec![on_victim(give_away), write, lose_the_rest, recover, on_survivor(Action::Keep)]
            }
            Self::Drill => {
                let rehearsal = *rng.pick(&[Rehearsal::Idle, Rehearsal::Written]);
                let open = plain(Action::OpenDrill, Vec::new());
                vec![on_victim(Action::Drill(rehearsal)), write, open]
            }
            Self::Comeback if rng.below(2) == 0 => vec![on_victim(Action::Comeback)],
            Self::Comeback => vec![
                on_victim(Action::Snapshot),
                on_victim(Action::Replace),
                write,
                on_victim(Action::Revert),
            ],
            Self::RestoreThenRecovery => {
                let source = *rng.pick(&[Source::Bumped, Source::BumpedWithOtherToken]);
                vec![
                    on_survivor(Action::Backup),
                    write,
                    lose_the_rest,
                    on_victim(Action::Restore(source)),
                    recover,
                    on_survivor(Action::Keep),
                ]
            }
            Self::Rollback if rng.below(4) == 0 => vec![plain(Action::RollBack, Vec::new())],
            Self::Rollback => vec![on_victim(Action::Demote), plain(Action::RollBack, Vec::new())],
            Self::DamagedRow => vec![plain(Action::DamagedSurvivor, vec![victim, survivor])],
            Self::DamagedFile => {
                let part = *rng.pick(&[Part::Log, Part::Store]);
                let kept = *rng.pick(&[survivor, survivor, victim]);
                let keep = plain(Action::Keep, vec![kept]);
                vec![write, lose_the_rest, on_victim(Action::Damage(part)), keep]
            }
            Self::SlowSurvivor => {
                everyone.retain(|member| *member != survivor);
                let wipe_the_others = plain(Action::Wipe, everyone);
                vec![write.clone(), on_survivor(Action::StartSlowly), wipe_the_others, write]
            }
            Self::RollbackAfterRepair => {
                let wait = plain(Action::Wait, Vec::new());
                vec![
                    on_survivor(Action::Snapshot),
                    write,
                    wait.clone(),
                    on_victim(Action::Damage(Part::Log)),
                    wait,
                    lose_the_rest,
                    on_survivor(Action::Revert),
                    on_survivor(Action::Keep),
                ]
            }
        }
    }
}
