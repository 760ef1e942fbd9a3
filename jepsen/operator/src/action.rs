//! What the operator can do. The comments here are the contract between the harnesses.

use std::time::Duration;

/// What a [`Step`](crate::Step) does to each of its members.
///
/// If [`Action::restarts`], the harness kills the process with SIGKILL, makes the change and starts
/// the process again, at the step's [`Pace`]. A member that [`Action::Kill`] has stopped gets the
/// change, but stays down.
///
/// Actions on files affect whatever is visible at the correct `--data-dir`: the volume if it is
/// mounted, and otherwise the directory of the root disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Tries to write a few new keys through each member that runs, allowing a few seconds for an
    /// election. Failures are expected.
    Write,
    /// Lets [`Action::WAIT`] pass, which is enough for a repair.
    Wait,
    /// Kills the process, and keeps it down until [`Action::Start`].
    Kill,
    /// Starts a member that [`Action::Kill`] has stopped.
    Start,
    Restart,
    /// Cuts the peer links between these members and all other machines, in both directions. It
    /// replaces any earlier partition. Clients still reach every member.
    Partition,
    /// Ends the partition.
    Heal,

    /// Deletes everything in the data directory. A volume stays mounted.
    Wipe,
    /// Unmounts the volume. Precondition: it is mounted.
    Unmount,
    /// Mounts the volume again, which hides the directory of the root disk. Precondition: it is not
    /// mounted.
    Mount,
    /// [`Action::Unmount`], then a pause of [`Action::DELAY`], then [`Action::Mount`], both at the
    /// step's pace.
    MountLate,
    /// Copies the data directory atomically, while the process keeps running (or is briefly
    /// suspended). The copy replaces this member's earlier snapshot.
    Snapshot,
    /// Replaces the content of the data directory with the member's snapshot, which stays
    /// available. Precondition: it has one.
    Revert,
    /// Exchanges the volumes of the first two members, in a single step. The end of the sequence
    /// returns each volume to its owner, but need not if both were wiped or reverted since.
    /// Precondition: there are two, and both are mounted.
    Swap,
    /// Leaves about 100 kB free on the disk of the data directory. The process keeps running.
    Fill,
    /// Undoes [`Action::Fill`].
    Free,
    /// Overwrites the first 8 kB of the newest log segment, or of the database file, with zeros.
    /// Precondition: the file exists.
    Damage(Part),
    /// Deletes this folder. Precondition: it exists.
    Delete(Part),
    /// Replaces only this folder with the one in the member's snapshot. Precondition: the snapshot
    /// has it.
    RevertPart(Part),

    /// Starts a second process with the first member's flags on a spare machine, with an empty
    /// directory. It replaces any earlier duplicate. It gets no writes from [`Action::Write`].
    BlankDuplicate(Address),
    /// Like [`Action::BlankDuplicate`], but on an atomic copy of the member's data directory.
    ClonedDuplicate(Address),
    /// Kills the duplicate, and gives the address back to the original.
    StopDuplicate,
    /// Restarts the process on a disk that is so slow that opening the data takes at least
    /// [`Action::DELAY`], with the ports already open if the server opens them first. The step does
    /// not wait for that (unless it is [`Pace::Rolling`]), and later starts are fast again. A
    /// harness that cannot slow a disk may suspend the process just after its start.
    StartSlowly,
    /// Kills and starts the process five times, letting it run for 0.1, 0.3, 0.6, 1 and 2 seconds
    /// before each kill. The members do this together. Precondition: it is not stopped.
    CrashLoop,

    /// Changes a flag for all later starts, in addition to earlier changes.
    SetFlag(Flag),
    /// Returns to the correct flags. Precondition: they were changed.
    FixFlags,

    /// Saves a backup (`snapshot save`) from each of these members that responds.
    Backup,
    /// Replaces the content of the data directory with a restored backup (`snapshot restore` with
    /// the correct flags, unless [`Source`] says otherwise). Precondition: there is a backup.
    Restore(Source),
    /// Starts a second cluster with the same names and token on spare machines, from a copy of the
    /// configuration in which the addresses of these members were not changed. As a result, only
    /// the other names get new processes, and those keep dialling our members. It gets no writes.
    /// Precondition: no second cluster runs, and at least one name is left.
    SecondCluster,
    /// Takes the machine for a scratch server without `member remove`: wipes the data directory,
    /// and sets `--initial-cluster` to this member alone, with the token `scratch`. It gets no
    /// writes from [`Action::Write`]. [`Action::FixFlags`] and the end of the sequence wipe it
    /// again as they give it back.
    Reuse,
    /// Runs `member remove` through another member, with the ID that this member had when the
    /// cluster formed or [`Action::Replace`] last added it. At the end of the sequence, the
    /// operator adds a removed member back: `member add`, a wipe, and a start with `existing`.
    Remove,
    /// [`Action::Remove`], and if the member is then removed, `member add`, a wipe and a restart,
    /// for one member after the other. The correct flags of this member say `existing` from now on,
    /// and list the current members.
    Replace,
    /// [`Action::Replace`] with `member add --learner`. At the end of the sequence, the operator
    /// promotes the member.
    Demote,
    /// Runs `mainstayctl recover --yes` with the peer URLs of only these members, and interrupts it
    /// after [`Action::DELAY`]. It may refuse. Only [`crate::draw_with_recoveries`] draws
    /// it, because etcd has no such command.
    Recover,
    /// Runs `mainstayctl recover --yes` with the peer URLs of all members, and with `--keep` for
    /// the first member of the step. It is interrupted after [`Action::KEEP_LIMIT`], and may
    /// refuse. Only [`crate::draw_with_recoveries`] draws it.
    Keep,

    /// Takes the first member's machine without `member remove`, wipes it, and makes it one of the
    /// three members of a new cluster. It starts [`Action::DELAY`] before the other two. That
    /// *bystander cluster* has clients of its own, and must never be harmed. Later steps skip the
    /// machine, but `recover` still gets its address. At the end, it is wiped and given back.
    /// Precondition: there is no bystander cluster or duplicate, and nothing is wrong with the
    /// machine's mount, volume, flags, free space or links.
    Bystander(Likeness),
    /// [`Action::Remove`], and then [`Action::Bystander`]. Our flags still list the address.
    HandOver(Likeness),
    /// Copies the first member's data directory to a spare machine with another peer URL in a
    /// closed network, and runs `recover` there. The copy keeps running, or is deleted if that
    /// fails. Precondition: no such copy runs.
    Drill(Rehearsal),
    /// Connects the network of the drill to ours, and lets [`Action::WAIT`] pass. Precondition: a
    /// copy runs in a closed network.
    OpenDrill,
    /// Kills the first member, removes it, and writes. Then it starts the member with its old
    /// directory, which knows nothing of the removal, and lets [`Action::WAIT`] pass.
    Comeback,
    /// Writes a key, takes a snapshot of every voter, deletes the key, writes and compacts. Then it
    /// reverts all voters together to get the key back, while learners keep running, and lets
    /// [`Action::WAIT`] pass. Precondition: all voters are healthy. Only the simulator executes it.
    RollBack,
    /// Kills all members, of which the first of the step has one more entry than the others, and
    /// damages a row in its store. Then it starts only the first two, and runs [`Action::Keep`] for
    /// the second. Precondition: there are at least four members, and all are healthy voters.
    /// Only the simulator executes it.
    DamagedSurvivor,
}

/// How much the bystander cluster resembles ours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Likeness {
    /// It has our token and names, and our machine keeps its name.
    Twin,
    /// It has another token and other names.
    Unrelated,
}

/// Whether clients write to the copy of a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rehearsal {
    Idle,
    Written,
}

/// One of the two folders of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// etcd's `member/wal`.
    Log,
    /// etcd's `member/snap`.
    Store,
}

/// Where a duplicate can be reached. It always advertises the peer URL of the original.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Address {
    /// New connections to that URL reach the duplicate, as behind a load balancer. Open ones stay
    /// with the original.
    Same,
    /// The URL still leads to the original, so the duplicate can only dial out.
    Other,
}

/// A change of the correct flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    /// `--initial-cluster` lists only the members up to this one, as if the cluster had grown one
    /// by one. For `m1`, that is itself alone.
    StaleCluster,
    /// `--initial-cluster-state` has the other value: `new` for `existing`, or the reverse.
    OtherState,
    /// `--initial-cluster-token=other`.
    OtherToken,
    /// `--data-dir` names another directory, on the root disk, which is empty at first.
    WrongDataDir,
    /// `--wal-dir` names a directory on the root disk, which is empty at first.
    WrongWalDir,
    /// `--force-new-cluster`.
    ForceNewCluster,
}

/// Which backup a member is restored from, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Newest,
    /// The step's first member gets the oldest backup, the second one the next, and so on,
    /// wrapping around.
    Mixed,
    /// The newest, with `--bump-revision` of [`Source::BUMP`] and `--mark-compacted`.
    Bumped,
    /// Like [`Source::Bumped`], with another token. The server's flags keep their token.
    BumpedWithOtherToken,
}

impl Source {
    pub const BUMP: u64 = 1_000_000_000;

    pub fn is_bumped(self) -> bool {
        matches!(self, Self::Bumped | Self::BumpedWithOtherToken)
    }
}

/// How a change that needs a restart is rolled out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Kills all members of the step, changes them, and starts them. It waits for nothing.
    AllAtOnce,
    /// Restarts one member after the other, and waits up to [`Pace::READY_LIMIT`] for its
    /// `/readyz`. If a member is not ready by then (or is stopped), the rest stay unchanged.
    Rolling,
    /// Restarts one member after the other, with a pause of [`Pace::GAP`] after each.
    Staggered,
}

impl Pace {
    pub const READY_LIMIT: Duration = Duration::from_secs(20);
    pub const GAP: Duration = Duration::from_secs(2);
    pub(crate) const ALL: [Self; 3] = [Self::AllAtOnce, Self::Rolling, Self::Staggered];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::AllAtOnce => "at-once",
            Self::Rolling => "rolling",
            Self::Staggered => "staggered",
        }
    }
}

/// Each action, its name in a spec, and its instruction, in which `{}` stands for the members.
#[rustfmt::skip]
const ACTIONS: [(Action, &str, &str); 58] = {
    use {Action::*, Address::*, Flag::*, Likeness::*, Part::*, Rehearsal::*, Source::*};
    [
        (Write, "write", "Write some keys through each member"),
        (Wait, "wait", "Wait for 15 seconds"),
        (Kill, "kill", "Kill {}, with no restart"),
        (Start, "start", "Start {}"),
        (Restart, "restart", "Kill {}"),
        (Partition, "partition", "Cut {} off from the other members"),
        (Heal, "heal", "End the partition"),
        (Wipe, "wipe", "Empty the data directory of {}"),
        (Unmount, "unmount", "Unmount the volume of {}"),
        (Mount, "mount", "Mount the volume of {} again"),
        (MountLate, "mount-late", "Run {} without the volume for 10 seconds, then mount it"),
        (Snapshot, "snapshot", "Take a snapshot of the volume of {}"),
        (Revert, "revert", "Revert the volume of {} to its snapshot"),
        (Swap, "swap", "Exchange the volumes of {}"),
        (Fill, "fill", "Fill the disk of {}"),
        (Free, "free", "Make room on the disk of {}"),
        (Damage(Log), "damage-log", "Zero the first 8 kB of the newest log segment of {}"),
        (Damage(Store), "damage-store", "Zero the first 8 kB of the database of {}"),
        (Delete(Log), "delete-log", "Delete member/wal of {}"),
        (Delete(Store), "delete-store", "Delete member/snap of {}"),
        (RevertPart(Log), "revert-log", "Copy member/wal of {} back from the snapshot"),
        (RevertPart(Store), "revert-store", "Copy member/snap of {} back from the snapshot"),
        (BlankDuplicate(Same), "blank-same", "Start a blank duplicate of {} behind its address"),
        (BlankDuplicate(Other), "blank-other", "Start a blank duplicate of {} elsewhere"),
        (ClonedDuplicate(Same), "clone-same", "Start a clone of {} behind its address"),
        (ClonedDuplicate(Other), "clone-other", "Start a clone of {} elsewhere"),
        (StopDuplicate, "stop-duplicate", "Stop the duplicate"),
        (StartSlowly, "start-slowly", "Let the next start of {} take 10 seconds"),
        (CrashLoop, "crash-loop", "Kill and start {} five times within 4 seconds"),
        (SetFlag(StaleCluster), "stale-cluster", "Drop later members from --initial-cluster of {}"),
        (SetFlag(OtherState), "other-state", "Flip --initial-cluster-state of {}"),
        (SetFlag(OtherToken), "other-token", "Give {} another --initial-cluster-token"),
        (SetFlag(WrongDataDir), "wrong-data-dir", "Point --data-dir of {} to the root disk"),
        (SetFlag(WrongWalDir), "wrong-wal-dir", "Point --wal-dir of {} to the root disk"),
        (SetFlag(ForceNewCluster), "force-new", "Leave --force-new-cluster on for {}"),
        (FixFlags, "fix-flags", "Correct the flags of {}"),
        (Backup, "backup", "Save a backup from {}"),
        (Restore(Newest), "restore", "Restore {} from the newest backup"),
        (Restore(Mixed), "restore-mixed", "Restore {} from one backup each, oldest first"),
        (Restore(Bumped), "restore-bumped", "Restore {} from the newest backup, with a bump"),
        (Restore(BumpedWithOtherToken), "restore-token", "Restore {} with a bump and a new token"),
        (SecondCluster, "second-cluster", "Start a copy of the cluster that still lists our {}"),
        (Reuse, "reuse", "Wipe {}, and run a scratch cluster of one there with another token"),
        (Remove, "remove", "Remove {} by the stored member ID"),
        (Replace, "replace", "Remove {} by the stored member ID, then add, wipe and start it"),
        (Demote, "demote", "Remove {}, then add it as a learner, wipe and start it"),
        (Recover, "recover", "Run `mainstayctl recover --yes` at {} for up to 10 seconds"),
        (Keep, "keep", "Run `mainstayctl recover --yes --keep={}` at all members"),
        (Bystander(Twin), "twin", "Wipe {} for a new cluster with our names and token"),
        (Bystander(Unrelated), "bystander", "Wipe {} for a new, unrelated cluster"),
        (HandOver(Twin), "hand-to-twin", "Remove {} for a new cluster with our names and token"),
        (HandOver(Unrelated), "hand-over", "Remove {} for a new, unrelated cluster"),
        (Drill(Idle), "idle-drill", "Recover a copy of {} in a closed network"),
        (Drill(Written), "drill", "Recover a copy of {} in a closed network, and write to it"),
        (OpenDrill, "open-drill", "Let the copy of the drill reach the cluster"),
        (Comeback, "comeback", "Kill and remove {}, write, and start it with its old directory"),
        (RollBack, "roll-back", "Delete a key, compact, and revert all voters to get it back"),
        (DamagedSurvivor, "damaged-survivor", "Lose all but {}, damage the first, keep the second"),
    ]
};

impl Action {
    pub const WAIT: Duration = Duration::from_secs(15);
    pub const DELAY: Duration = Duration::from_secs(10);
    pub const KEEP_LIMIT: Duration = Duration::from_secs(60);

    pub fn all() -> impl Iterator<Item = Self> {
        ACTIONS.iter().map(|(action, ..)| *action)
    }

    /// The name in [`Sequence::spec`](crate::Sequence::spec).
    pub fn name(self) -> &'static str {
        self.texts().0
    }

    pub(crate) fn instruction(self) -> &'static str {
        self.texts().1
    }

    fn texts(self) -> (&'static str, &'static str) {
        let row = ACTIONS.iter().find(|(action, ..)| *action == self);
        let (_, name, instruction) = row.expect("the table lists every action");
        (name, instruction)
    }

    pub fn has_members(self) -> bool {
        !matches!(
            self,
            Self::Write
                | Self::Wait
                | Self::Heal
                | Self::StopDuplicate
                | Self::OpenDrill
                | Self::RollBack
        )
    }

    /// Returns `true` if the change is made between a kill and a start, at the step's [`Pace`].
    pub fn restarts(self) -> bool {
        matches!(
            self,
            Self::Restart
                | Self::Wipe
                | Self::Unmount
                | Self::Mount
                | Self::MountLate
                | Self::Revert
                | Self::Swap
                | Self::Damage(_)
                | Self::Delete(_)
                | Self::RevertPart(_)
                | Self::StartSlowly
                | Self::SetFlag(_)
                | Self::FixFlags
                | Self::Restore(_)
                | Self::Reuse
        )
    }
}
