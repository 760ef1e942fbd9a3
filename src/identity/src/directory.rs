//! Turns what a start has observed about its data directory into what the directory [`Holds`].

use serde::{Deserialize, Serialize};

use crate::{Peer, Permit};

/// What a data directory is good for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Holds {
    /// The member is still reading or importing its directory.
    #[default]
    Unknown,
    /// The directory is blank.
    Nothing,
    /// The directory is blank, and the member has learned that it had data before.
    Lost,
    /// Like `Lost`, but the data may still exist, in another place or in `--backup-dir`.
    Absent,
    /// The log and the store are usable.
    Everything,
    /// The log is intact, and the store needs a rebuild.
    Log,
    /// The files are intact, but the member or its cluster has gone on without them. It must never
    /// vote with them, because it may have promised more.
    OldCopy,
    /// The log or the store id is damaged or missing, so the member must not vote either.
    Fragments,
    /// The member has stopped, because it has writes that a running cluster lacks.
    Fork,
}

impl Holds {
    pub fn is_known(self) -> bool {
        self != Self::Unknown
    }

    pub fn is_blank(self) -> bool {
        matches!(self, Self::Nothing | Self::Lost | Self::Absent)
    }

    /// Returns `true` if the directory is blank, and nothing says that it ever had data.
    pub fn is_fresh(self) -> bool {
        self == Self::Nothing
    }

    /// Returns `true` if the member can run, unless a peer proves it wrong.
    pub fn is_intact(self) -> bool {
        self == Self::Everything
    }

    /// Returns `true` if only the store needs a repair.
    pub fn lacks_only_store(self) -> bool {
        self == Self::Log
    }

    /// Returns `true` if the member still has every vote and entry that it has acknowledged under
    /// its id.
    pub fn keeps_promises(self) -> bool {
        matches!(self, Self::Everything | Self::Log | Self::Fork)
    }

    /// Returns `true` if the directory is one complete, readable state of the member.
    pub fn is_whole(self) -> bool {
        matches!(self, Self::Everything | Self::OldCopy | Self::Fork)
    }
}

/// What is wrong with a data directory, in ascending order of severity. The repair record keeps
/// only the most severe finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Finding {
    /// The directory has no member, and a running cluster knows that it had one.
    Blank,
    /// The process has crashed. That proves no damage, so the next start verifies the store.
    Crashed,
    /// A part of the store cannot be read. The member can serve the rest until its rebuild.
    Damaged,
    /// The store is so damaged that the member cannot go on with it.
    Unusable,
    /// The keys differ from those of the majority. The member never uses this store again.
    Diverged,
    /// The directory has writes that its cluster lacks. Only an operator can choose a history.
    #[serde(alias = "Disowned")]
    Forked,
    /// The WAL has lost votes or acknowledged entries, or the cluster has gone on without this
    /// directory. The member never votes under its id again.
    #[serde(alias = "Superseded")]
    LostPromises,
}

impl Finding {
    /// Returns `true` if some keys in the store are unreadable or wrong.
    pub fn is_damage(self) -> bool {
        matches!(self, Self::Damaged | Self::Unusable | Self::Diverged)
    }
}

/// Which of a member's files could be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Files {
    Blank,
    /// The log, the store and the store id.
    Whole,
    /// Like `Whole`, but their own member list says that another directory has replaced them.
    Replaced,
    /// The log and the store id. The store has failed to open or to verify, or was not tried
    /// because of a [`Ban::Store`].
    LogOnly,
    /// The log or the store id is damaged or missing.
    Pieces,
}

/// Why a start must not even try to run with its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ban {
    /// The member must never vote under its id again, so it has to rejoin.
    Vote,
    /// The store must be rebuilt first. The log and the id stay.
    Store,
}

/// What a start knows about its directory, apart from the files of the member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Notes {
    pub finding: Option<Finding>,
    /// What `--auto-repair` and the number of recent repairs allow.
    pub permit: Permit,
    /// `--force-new-cluster`.
    pub is_forced: bool,
    /// Whether the member has an order of `recover`.
    pub has_order: bool,
    /// Whether `mainstayutl rebuild` has asked for a rebuild.
    pub is_rebuild_requested: bool,
    /// Whether a rebuild has failed in this process.
    pub has_failed_rebuild: bool,
    /// Whether a restore has moved old data aside. It may have been killed just after that.
    pub has_moved_data_aside: bool,
    /// Whether `--backup-dir` may have a backup of a member with `unanimous`.
    pub may_have_backup: bool,
    /// Whether the member's data may be in another place. See [`Notes::learn`].
    pub is_misplaced: bool,
}

impl Notes {
    /// Returns why the member must not run with its files, whatever opening them would show.
    pub fn ban(&self) -> Option<Ban> {
        // A member with recorded damage tries one rebuild, and otherwise serves what it can read.
        let is_damaged = matches!(self.finding, Some(Finding::Damaged | Finding::Unusable));
        let may_rebuild = self.permit == Permit::Allowed && !self.is_forced && !self.has_order;
        let tries_rebuild = is_damaged && may_rebuild && !self.has_failed_rebuild;

        // `--force-new-cluster` leaves the cluster, so it ends every conflict with it.
        match self.finding {
            Some(Finding::LostPromises) if !self.is_forced => Some(Ban::Vote),
            Some(Finding::Diverged) if !self.is_forced => Some(Ban::Store),
            _ if self.is_rebuild_requested || tries_rebuild => Some(Ban::Store),
            _ => None,
        }
    }

    pub fn holds(&self, files: Files) -> Holds {
        match (files, self.finding) {
            (Files::Blank, _) => self.holds_if_blank(),
            (Files::Pieces, _) => Holds::Fragments,
            (Files::Replaced, _) => Holds::OldCopy,
            (Files::Whole, _) if self.is_forced => Holds::Everything,
            (Files::Whole, Some(Finding::LostPromises)) => Holds::OldCopy,
            (Files::LogOnly, Some(Finding::LostPromises)) => Holds::Fragments,
            (Files::Whole | Files::LogOnly, Some(Finding::Forked)) => Holds::Fork,
            (Files::Whole, _) => Holds::Everything,
            (Files::LogOnly, _) => Holds::Log,
        }
    }

    fn holds_if_blank(&self) -> Holds {
        let has_past = self.finding.is_some() || self.may_have_backup || self.has_moved_data_aside;
        if !has_past || self.is_forced {
            Holds::Nothing
        } else if self.is_misplaced {
            Holds::Absent
        } else {
            Holds::Lost
        }
    }

    /// Decides whether a member whose directory `holds` this may repair itself.
    pub fn permit(&self, holds: Holds) -> Permit {
        if holds == Holds::Log && self.is_rebuild_requested {
            Permit::Allowed
        } else if self.is_forced {
            Permit::Off
        } else {
            self.permit
        }
    }

    /// Notes what the most important peer has said about the member's place. A member with a backup
    /// counts as misplaced unless a cluster takes it back, which keeps all members from creating an
    /// empty one.
    pub fn learn(&mut self, peer: Peer) {
        if peer.remembers_member() {
            self.is_misplaced = peer == Peer::ExpectsOtherPlace;
        } else {
            self.is_misplaced |= self.may_have_backup;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_store_is_used_only_if_no_rebuild_is_possible() {
        let damaged = Notes { finding: Some(Finding::Damaged), ..Notes::default() };
        assert_eq!(damaged.ban(), Some(Ban::Store));
        for notes in [
            Notes { has_failed_rebuild: true, ..damaged },
            Notes { permit: Permit::Off, ..damaged },
            Notes { has_order: true, ..damaged },
        ] {
            assert_eq!(notes.ban(), None, "{notes:?}");
            let diverged = Notes { finding: Some(Finding::Diverged), ..notes };
            assert_eq!(diverged.ban(), Some(Ban::Store), "{notes:?}");
        }
    }

    #[test]
    fn force_overrules_a_finding_only_if_the_member_can_then_run() {
        let finding = Some(Finding::LostPromises);
        let forced = Notes { finding, is_forced: true, ..Notes::default() };
        assert_eq!(forced.holds(Files::Whole), Holds::Everything);
        assert_eq!(forced.holds(Files::LogOnly), Holds::Fragments);
        assert_eq!(forced.holds(Files::Replaced), Holds::OldCopy);
    }
}
