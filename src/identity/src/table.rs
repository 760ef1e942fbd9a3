//! The table of cases. Each combination of [`Facts`] matches exactly one row, so the order of the
//! rows does not matter. `docs/repair.md` shows this table.

use crate::Holds::{Absent, Everything, Fork, Fragments, Log, Lost, Nothing, OldCopy};
use crate::Peer::{
    Ahead, BeganOurCluster, BlankWithPast, ContradictsFlags, DoesNotListUs, ExpectsOtherPlace,
    HasUnusedId, LacksOurWrites, ListsUsAsNewLearner, ListsUsDespiteLoneFlags, MayHaveData,
    NoneKnown, OtherHistory, OtherToken, RunsOurDirectory, SameHistory, Silent, Unconfirmed,
    WentOnWithoutUs,
};
use crate::{Holds, Intent, Peer, Permit};

/// An operator's instruction, which overrides the automatic rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// `--force-new-cluster` is set, and the directory is readable.
    Force,
    /// `recover` has chosen the history of another member.
    Follow,
    /// `recover` has chosen the history of this member.
    Lead,
    /// `recover` has stopped this member, and the chosen one has refused to go on.
    Cancel,
}

/// Everything that a decision depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Facts {
    pub command: Option<Command>,
    /// It is never `Unknown`.
    pub holds: Holds,
    pub intent: Intent,
    pub permit: Permit,
    /// The most important peer.
    pub peer: Peer,
    /// Whether that peer is a leader, so that its cluster has a quorum.
    pub has_quorum: bool,
    /// Whether all members in the flags respond, and none has data.
    pub is_everyone_blank: bool,
}

/// What the member does next. It asks again after each step except `Open` and `Refuse`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// Run with this directory, or keep running.
    Open,
    /// Create a member of the cluster that the flags describe.
    Bootstrap,
    /// Create a member with the unused id that the peer has for it.
    Join,
    /// Replace the store with a peer's copy. The id stays.
    Rebuild,
    /// Get a new id from the leader, quarantine the files, and begin again as a learner.
    Rejoin,
    /// Stop, and record that the member must never vote with this directory again.
    Retire,
    /// Stop, and record that the directory has writes that its cluster lacks.
    Halt,
    /// Forget a fork that has ended.
    ClearFork,
    /// Forget the order of a recovery that was cancelled.
    ClearOrder,
    /// Continue this member's history alone. All other members must rejoin.
    Lead,
    Wait(Wait),
    /// Exit with an error.
    Refuse(Refusal),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Wait {
    /// A peer has not said yet that it is blank.
    ForPeers,
    /// The cluster has not added this member yet.
    ToBeAdded,
    /// A cluster with another token still runs.
    OtherCluster,
    /// `--force-new-cluster` would leave a cluster that knows better.
    Forced,
    NoQuorum,
    /// The member's volume seems to be missing, or its flags seem to be wrong.
    Misplaced,
    Exhausted,
    TwoHistories,
    /// `recover` has stopped this member, and the chosen history has no leader yet.
    Recovery,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Refusal {
    Duplicate,
    Removed,
    WrongFlags,
    /// The flags say that the cluster exists, but none of its members responds.
    Unreachable,
    /// The member needs a repair, and may not or cannot make it.
    NoRepair,
}

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    /// A short name for logs and tests.
    pub label: &'static str,
    /// The condition, in the words of the manual.
    pub situation: &'static str,
    pub applies: fn(&Facts) -> bool,
    pub step: Step,
}

impl Facts {
    fn is_automatic(&self) -> bool {
        self.command.is_none() && self.peer != RunsOurDirectory
    }

    /// The directory can vote, but a peer proves that it must not.
    fn is_outdated(&self) -> bool {
        let is_refuted = self.peer.offers_seat() || self.peer.remembers_member();
        self.is_automatic() && self.holds.keeps_promises() && is_refuted
    }

    /// No command or proof decides, and the directory is one of `holds`.
    fn has(&self, holds: &[Holds]) -> bool {
        self.is_automatic() && !self.is_outdated() && holds.contains(&self.holds)
    }

    fn needs_id(&self) -> bool {
        self.has(&[Nothing, Lost, Absent, OldCopy, Fragments])
    }

    fn needs_rebuild(&self) -> bool {
        self.has(&[Log]) && !matches!(self.peer, LacksOurWrites | DoesNotListUs | ContradictsFlags)
    }

    fn needs_rejoin(&self) -> bool {
        self.needs_id() && matches!(self.peer, WentOnWithoutUs | Ahead | SameHistory)
    }

    /// No peer has a cluster for this member.
    fn finds_no_cluster(&self) -> bool {
        matches!(self.peer, NoneKnown | Silent | OtherHistory | BlankWithPast | MayHaveData)
    }

    fn may_bootstrap(&self) -> bool {
        let is_unopposed = match (self.peer, self.intent) {
            (BeganOurCluster, _) => true,
            (NoneKnown | Silent | OtherHistory, Intent::New) => true,
            (
                NoneKnown | Silent | OtherHistory | BlankWithPast,
                Intent::New | Intent::Unanimous,
            ) => self.is_everyone_blank,
            _ => false,
        };
        (self.has(&[Nothing]) && is_unopposed)
            || (self.has(&[Lost]) && self.peer == BeganOurCluster && self.is_everyone_blank)
    }

    /// The member had data, and no peer takes it back.
    fn is_orphan(&self) -> bool {
        self.has(&[Lost, Absent, OldCopy, Fragments])
            && (self.finds_no_cluster() || self.peer == BeganOurCluster)
            && !self.may_bootstrap()
    }

    /// The member never had data, and neither finds a cluster nor may create one.
    fn is_early(&self) -> bool {
        self.has(&[Nothing]) && self.finds_no_cluster() && !self.may_bootstrap()
    }

    fn gives_up_early(&self) -> bool {
        self.intent == Intent::Existing && matches!(self.peer, NoneKnown | Silent | OtherHistory)
    }

    fn waits_to_be_added(&self) -> bool {
        self.needs_id() && self.intent.wants_promotion()
    }

    fn needs_repair(&self) -> bool {
        self.needs_rebuild() || self.needs_rejoin()
    }

    /// The member needs an id, and only a quorum that is missing could give it one.
    fn lacks_quorum(&self) -> bool {
        let would_rejoin = self.needs_rejoin() && self.permit == Permit::Allowed;
        let is_invited = self.needs_id() && self.peer == ListsUsAsNewLearner;
        let finds_no_leader = (would_rejoin || is_invited) && !self.has_quorum;
        let is_unconfirmed = self.needs_id() && self.peer == Unconfirmed;
        let finds_no_cluster = self.is_orphan() && !self.gives_up_as_orphan();
        finds_no_leader || is_unconfirmed || finds_no_cluster
    }

    fn gives_up_as_orphan(&self) -> bool {
        self.is_orphan() && (self.peer == NoneKnown || self.permit == Permit::Off)
    }
}

const fn case(
    label: &'static str,
    step: Step,
    situation: &'static str,
    applies: fn(&Facts) -> bool,
) -> Case {
    Case { label, situation, applies, step }
}

#[rustfmt::skip]
pub const CASES: &[Case] = &[
    case("intact", Step::Open,
        "The directory is intact, and no peer proves it wrong.",
        |it| it.has(&[Everything]) && it.peer != LacksOurWrites),
    case("copy-runs", Step::Refuse(Refusal::Duplicate),
        "Another process runs with a copy of this directory.",
        |it| it.command.is_none() && it.peer == RunsOurDirectory),
    case("outdated", Step::Retire,
        "A listed member proves that the directory is old, or was replaced.",
        Facts::is_outdated),
    case("forked", Step::Halt,
        "A working cluster lacks writes of this member, and has writes of its own.",
        |it| it.has(&[Everything, Log]) && it.peer == LacksOurWrites),
    case("two-histories", Step::Wait(Wait::TwoHistories),
        "The directory may be the only copy of some writes.",
        |it| (it.has(&[Fork]) && !it.peer.has_same_history())
            || (it.needs_id() && it.peer == LacksOurWrites)),
    case("fork-ended", Step::ClearFork,
        "After a fork, the peers have this member's history again.",
        |it| it.has(&[Fork]) && it.peer.has_same_history()),

    case("damaged-store", Step::Rebuild,
        "The store is damaged, and the log is intact.",
        |it| it.needs_rebuild() && it.permit == Permit::Allowed),
    case("lost-promises", Step::Rejoin,
        "The directory is blank, old or has a damaged log, and the others have a quorum.",
        |it| it.needs_rejoin() && it.permit == Permit::Allowed && it.has_quorum),
    case("no-quorum", Step::Wait(Wait::NoQuorum),
        "The member needs a new ID, and has no quorum that could give it one.",
        Facts::lacks_quorum),
    case("misplaced", Step::Wait(Wait::Misplaced),
        "The member had its data at another path or volume, or its flags describe a lone member.",
        |it| it.needs_id() && matches!(it.peer, ExpectsOtherPlace | ListsUsDespiteLoneFlags)),
    case("faulty-machine", Step::Wait(Wait::Exhausted),
        "The member needs its fourth repair within a day.",
        |it| it.needs_repair() && it.permit == Permit::Exhausted),
    case("no-repair", Step::Refuse(Refusal::NoRepair),
        "The member needs a repair, but repairs are off or it has no peers.",
        |it| (it.needs_repair() && it.permit == Permit::Off) || it.gives_up_as_orphan()),

    case("new-cluster", Step::Bootstrap,
        "The directory is blank, the flags allow a new cluster, and no peer objects.",
        Facts::may_bootstrap),
    case("added", Step::Join,
        "The cluster has an unused ID for this member.",
        |it| it.needs_id() && it.peer == HasUnusedId),
    case("invited", Step::Rejoin,
        "The cluster lists this member as a new learner, and the member wants a vote.",
        |it| it.needs_id() && it.peer == ListsUsAsNewLearner && it.has_quorum),
    case("early", Step::Wait(Wait::ForPeers),
        "The directory is blank, and a peer may have data.",
        |it| it.is_early() && !it.gives_up_early()),
    case("no-cluster", Step::Refuse(Refusal::Unreachable),
        "The directory is blank, the flags say `existing`, and no peer responds.",
        |it| it.is_early() && it.gives_up_early()),
    case("not-added", Step::Wait(Wait::ToBeAdded),
        "The member has `--join` or `unanimous`, and the cluster does not list it.",
        |it| it.waits_to_be_added() && it.peer == DoesNotListUs),
    case("removed", Step::Refuse(Refusal::Removed),
        "The member needs a repair, and an operator has removed it.",
        |it| (it.has(&[Log]) || it.needs_id()) && !it.waits_to_be_added()
            && it.peer == DoesNotListUs),
    case("other-token", Step::Wait(Wait::OtherCluster),
        "The flags describe a new cluster, and another one still runs at their URLs.",
        |it| it.needs_id() && it.peer == OtherToken),
    case("wrong-flags", Step::Refuse(Refusal::WrongFlags),
        "The flags contradict the running cluster, or the peers run etcd.",
        |it| (it.has(&[Log]) || it.needs_id()) && it.peer == ContradictsFlags),

    case("forced", Step::Open,
        "`--force-new-cluster` is set, and no peer knows better.",
        |it| it.command == Some(Command::Force) && it.peer != Ahead),
    case("forced-by-mistake", Step::Wait(Wait::Forced),
        "`--force-new-cluster` is set, but a peer has a leader or more data.",
        |it| it.command == Some(Command::Force) && it.peer == Ahead),
    case("chosen", Step::Lead,
        "`recover` has chosen this member's history.",
        |it| it.command == Some(Command::Lead)),
    case("follows", Step::Rejoin,
        "`recover` has chosen a history that now has a leader.",
        |it| it.command == Some(Command::Follow) && it.has_quorum),
    case("recovering", Step::Wait(Wait::Recovery),
        "`recover` has stopped this member, and has not finished.",
        |it| it.command == Some(Command::Follow) && !it.has_quorum),
    case("cancelled", Step::ClearOrder,
        "The member that `recover` has chosen has cancelled the recovery.",
        |it| it.command == Some(Command::Cancel)),
];

impl Wait {
    /// Says what the member waits for.
    pub fn reason(self) -> &'static str {
        match self {
            Self::ForPeers => "the cluster has no quorum yet, or not all members have responded",
            Self::ToBeAdded => "the cluster does not list this member",
            Self::OtherCluster => "waiting until another cluster has stopped",
            Self::Forced => {
                "--force-new-cluster would split the cluster; remove the flag, or stop the other \
                 members"
            }
            Self::NoQuorum => {
                "the other members have no quorum, so they may lack acknowledged writes"
            }
            Self::Misplaced => {
                "check --data-dir, --wal-dir and the other flags, and mount the volume"
            }
            Self::Exhausted => {
                "this member was repaired three times in a day, so check its disk and memory"
            }
            Self::TwoHistories => {
                "there are two histories, and this directory may have the only copy of some writes"
            }
            Self::Recovery => "a recovery has begun, and the chosen member does not lead yet",
        }
    }

    /// Returns `true` if `mainstayctl recover` can end the wait, if its cause does not go away.
    pub fn ends_with_recover(self) -> bool {
        !matches!(self, Self::ToBeAdded | Self::Forced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_facts() -> Vec<Facts> {
        use Command::{Cancel, Follow, Force, Lead};
        let peers = [
            NoneKnown,
            Silent,
            OtherHistory,
            BlankWithPast,
            SameHistory,
            Ahead,
            OtherToken,
            ContradictsFlags,
            DoesNotListUs,
            BeganOurCluster,
            MayHaveData,
            HasUnusedId,
            ListsUsAsNewLearner,
            ListsUsDespiteLoneFlags,
            WentOnWithoutUs,
            Unconfirmed,
            ExpectsOtherPlace,
            LacksOurWrites,
            RunsOurDirectory,
        ];
        assert_eq!(peers.len(), RunsOurDirectory as usize + 1);
        let mut all = Vec::new();
        for command in [None, Some(Force), Some(Follow), Some(Lead), Some(Cancel)] {
            for holds in [Nothing, Lost, Absent, Everything, Log, OldCopy, Fragments, Fork] {
                for intent in [Intent::New, Intent::Unanimous, Intent::Existing, Intent::Join] {
                    for permit in [Permit::Allowed, Permit::Exhausted, Permit::Off] {
                        let facts = |peer, bits: u8| {
                            let has_quorum = bits & 1 != 0;
                            let is_everyone_blank = bits & 2 != 0;
                            Facts {
                                command,
                                holds,
                                intent,
                                permit,
                                peer,
                                has_quorum,
                                is_everyone_blank,
                            }
                        };
                        all.extend((0..4).flat_map(|bits| peers.map(|peer| facts(peer, bits))));
                    }
                }
            }
        }
        all
    }

    #[test]
    fn every_input_matches_exactly_one_case_and_every_case_is_used() {
        let mut unused = Vec::from_iter(CASES.iter().map(|it| it.label));
        for facts in all_facts() {
            let matching = CASES.iter().filter(|it| (it.applies)(&facts)).map(|it| it.label);
            let matching = Vec::from_iter(matching);
            assert_eq!(matching.len(), 1, "{facts:?} matches {matching:?}");
            unused.retain(|label| *label != matching[0]);
        }
        assert_eq!(unused, [""; 0]);
    }

    #[test]
    fn the_manual_has_the_table() {
        let step = |step| match step {
            Step::Open => "runs",
            Step::Bootstrap => "bootstraps",
            Step::Join => "joins",
            Step::Rebuild => "rebuilds",
            Step::ClearFork | Step::ClearOrder => "continues as before",
            Step::Rejoin => "rejoins",
            Step::Retire => "stops voting",
            Step::Halt => "stops serving",
            Step::Lead => "goes on alone; the others rejoin",
            Step::Wait(wait) if wait.ends_with_recover() => "waits; `recover` can end that",
            Step::Wait(_) => "waits",
            Step::Refuse(_) => "exits with an error",
        };
        let row =
            |it: &Case| format!("| `{}` | {} | {} |\n", it.label, it.situation, step(it.step));
        let table = String::from_iter(CASES.iter().map(row));
        let page = include_str!("../../../docs/repair.md");
        assert!(
            page.contains(&format!("|\n{table}\n")),
            "docs/repair.md needs these rows:\n{table}"
        );
    }
}
