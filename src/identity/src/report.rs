//! What a member says about itself, and how two such reports relate.

use mainstay_types::{ClusterId, FormatLevel, HistoryName, Index, NodeId, Revision, StoreId};

use crate::{Comparison, History, Order};

/// The [`Report::origin`] of every cluster that began without data.
pub const EMPTY_ORIGIN: HistoryName = HistoryName(1);

/// What is in a member's data directory.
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
    /// The files are intact, but the member has gone on after this copy. It must never vote with
    /// them, because it may have promised more.
    OldCopy,
    /// The log or the store id is damaged or missing, so the member must not vote either.
    Fragments,
    /// The member has stopped, because it has writes that a running cluster lacks.
    Fork,
}

impl Holds {
    pub fn is_blank(self) -> bool {
        matches!(self, Self::Nothing | Self::Lost | Self::Absent)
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

/// One row of a member list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Seat {
    pub id: NodeId,
    /// Empty if the member was added and has not started.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub is_learner: bool,
    /// Whether the member has published its client URLs.
    pub has_served: bool,
    /// The data directory that the id is bound to.
    pub store: Option<StoreId>,
    /// Where that directory lies. Empty if that is not known, as it is without a format level.
    pub place: String,
}

impl Seat {
    /// Returns `true` if a directory has ever been used with this id.
    pub(crate) fn has_run(&self) -> bool {
        self.store.is_some() || self.has_served
    }

    pub fn is_at(&self, urls: &[String]) -> bool {
        self.peer_urls.iter().any(|url| urls.contains(url))
    }

    pub(crate) fn is_elsewhere(&self, place: &str) -> bool {
        !self.place.is_empty() && self.place != place
    }

    /// Returns `true` if `place` has the same path on a volume that is mounted over this one, as
    /// "/data on the volume at /data" is over "/data on the volume at /".
    pub(crate) fn lies_beneath(&self, place: &str) -> bool {
        // A `--wal-dir` adds a second part.
        self.place.split(" and ").count() == place.split(" and ").count()
            && self.place.split(" and ").zip(place.split(" and ")).all(|(below, above)| {
                let mounts = below.rsplit_once(" at ").zip(above.rsplit_once(" at "));
                let is_deeper =
                    mounts.is_some_and(|((_, below), (_, above))| above.len() > below.len());
                below == above || (is_deeper && below.split(' ').next() == above.split(' ').next())
            })
    }
}

/// What a member holds, and what it knows about its cluster. What it cannot read is 0 or empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Report {
    /// The URL at which the report was fetched.
    pub url: String,
    /// A random number that tells the member's process from all others.
    pub process: u64,
    pub holds: Holds,
    pub name: String,
    /// The member's URLs according to `--initial-cluster`, and then the advertised ones.
    pub peer_urls: Vec<String>,
    /// The paths of the data directory and the WAL, and the volumes that they are on.
    pub place: String,
    /// A hash of `--initial-cluster-token`.
    pub token: u64,
    pub cluster: ClusterId,
    /// The name of the state with which the cluster began, or with which `recover` continued it.
    /// It keeps members apart that were restored from different backups with equal flags.
    pub origin: Option<HistoryName>,
    pub member: NodeId,
    pub store: Option<StoreId>,
    /// Whether the member has served from this directory, so that its cluster must know `store`.
    pub has_served: bool,
    /// Whether the member's Raft node runs.
    pub is_running: bool,
    /// Whether it has a leader and has finished any repair, including its promotion.
    pub is_settled: bool,
    pub is_etcd: bool,
    /// Whether the member runs a release before 0.4.0. Nothing else is known about it then.
    pub is_too_old: bool,
    pub leader: Option<NodeId>,
    pub seats: Vec<Seat>,
    /// The former ids and directories of the members that have rejoined.
    pub replaced: Vec<(NodeId, StoreId)>,
    /// All former ids, including those in `replaced`.
    pub removed: Vec<NodeId>,
    /// `None` if the member runs etcd, or if nothing is readable.
    pub history: Option<History>,
    /// How far the WAL of each directory has been durable and committed.
    pub watermarks: Vec<(StoreId, Index)>,
    pub revision: Revision,
    pub cluster_level: FormatLevel,
    pub store_level: FormatLevel,
    /// The order of `recover` that the member has not completed yet.
    pub order: Option<Order>,
    /// Why the member waits, for operators.
    pub obstacle: String,
    /// The URL of the peer whose cluster the member waits for, or empty. A blank member has no
    /// member list, so `recover` might not find that peer otherwise.
    pub witness: String,
}

impl Report {
    pub fn leads(&self) -> bool {
        self.leader == Some(self.member)
    }

    pub fn seat(&self, id: NodeId) -> Option<&Seat> {
        self.seats.iter().find(|it| it.id == id)
    }

    /// Returns the seat with the first of `urls` that any seat has.
    pub fn seat_at(&self, urls: &[String]) -> Option<&Seat> {
        urls.iter().find_map(|url| self.seats.iter().find(|it| it.peer_urls.contains(url)))
    }

    pub fn voters(&self) -> impl Iterator<Item = &Seat> {
        self.seats.iter().filter(|it| !it.is_learner)
    }

    pub(crate) fn committed(&self) -> Index {
        self.history.as_ref().map(|it| it.committed).unwrap_or_default()
    }

    /// Returns [`History::writes`]. What cannot be read counts as valuable.
    pub(crate) fn writes(&self) -> u64 {
        let unread = if self.holds.is_blank() { 0 } else { u64::MAX };
        self.history.as_ref().map_or(unread, |it| it.writes)
    }

    /// Returns each member id with its directory, as far as this member knows them.
    fn bindings(&self) -> impl Iterator<Item = (NodeId, StoreId)> {
        let seated = self.seats.iter().filter_map(|it| Some((it.id, it.store?)));
        let own = self.store.filter(|_| self.member.0 != 0).map(|it| (self.member, it));
        seated.chain(self.replaced.iter().copied()).chain(own)
    }

    /// Returns `true` if the directory of `other` is or was part of this member's cluster.
    pub(crate) fn knows(&self, other: &Self) -> bool {
        self.bindings().any(|(_, store)| Some(store) == other.store)
    }

    /// Returns `true` if this member's cluster has replaced the directory or the log of `other`.
    /// The two can differ if they are on two volumes.
    pub(crate) fn has_replaced(&self, other: &Self) -> bool {
        let knows = self.knows(other);
        let is_other = |&(id, store): &(NodeId, StoreId)| {
            Some(store) == other.store || (knows && id == other.member)
        };
        self.replaced.iter().any(is_other)
    }

    /// Returns `true` if the id of `other` is a former id in this member's cluster.
    pub(crate) fn has_removed(&self, other: &Self) -> bool {
        self.removed.contains(&other.member) && !self.is_stranger_to(other)
    }

    /// Returns `true` if `self` proves a removal that `other` could not take from a handshake,
    /// because it does not know the directory of `self`.
    pub fn confirms_removal_of(&self, other: &Self) -> bool {
        self.is_running
            && other.seat(self.member).map_or(other.seats.is_empty(), |it| it.store.is_none())
            && self.has_removed(other)
            && !self.has_replaced(other)
            && !self.has_forked_from(other)
    }

    /// Returns `true` if `self` and `other` were never in one cluster. Equal flags give equal
    /// cluster and member ids, but each directory has a random store id.
    pub(crate) fn is_stranger_to(&self, other: &Self) -> bool {
        let are_known = self.cluster.0 != 0 && other.cluster.0 != 0;
        let is_bound_twice = |(id, store)| {
            other.bindings().any(|(other_id, other_store)| id == other_id && store != other_store)
        };
        (are_known && self.cluster != other.cluster)
            || (self.bindings().any(is_bound_twice) && !self.has_met(other))
    }

    /// Returns `true` if `self` and `other` know of the same directory, which proves a common past.
    fn has_met(&self, other: &Self) -> bool {
        self.bindings().any(|(_, own)| other.bindings().any(|(_, store)| store == own))
    }

    /// Returns `true` if `self` and `other` began with different data, and have not met since.
    pub(crate) fn has_other_origin(&self, other: &Self) -> bool {
        self.origin.zip(other.origin).is_some_and(|(a, b)| a != b) && !self.has_met(other)
    }

    /// Compares everything that is known about the pasts of two members.
    pub(crate) fn compare(&self, other: &Self) -> Comparison {
        // Without its store, a member has no member list. But its cluster must know a directory
        // that has served.
        let is_unknown = |a: &Self, b: &Self| {
            a.seats.is_empty()
                && a.has_served
                && !b.seats.is_empty()
                && !b.knows(a)
                && !b.has_removed(a)
        };
        // A member whose id is bound to another directory has lost its data, and began again.
        let has_other_store = |a: &Self, b: &Self| {
            let bound = b.seat(a.member).and_then(|it| it.store);
            bound.zip(a.store).is_some_and(|(bound, store)| bound != store) && !b.knows(a)
        };
        // A cluster forgets the directory of a member that it removes, and a second bootstrap
        // repeats the ids and the first terms. A removed member therefore has to prove the common
        // past.
        let is_unproven = |a: &Self, b: &Self| {
            let histories = a.history.as_ref().zip(b.history.as_ref());
            let mut ids = a.seats.iter().map(|it| it.id).chain([a.member]);
            (a.has_served || a.seat(a.member).is_some_and(|it| it.store.is_some()))
                && b.seat(a.member).is_none()
                && ids.any(|id| b.removed.contains(&id))
                && !a.has_met(b)
                && histories.is_some_and(|(a, b)| !a.shares_name_with(b))
        };
        let is_apart = |a, b| is_unknown(a, b) || has_other_store(a, b) || is_unproven(a, b);
        if self.is_stranger_to(other)
            || self.has_other_origin(other)
            || is_apart(self, other)
            || is_apart(other, self)
        {
            return Comparison::Forked { shared_writes: 0 };
        }
        match self.history.as_ref().zip(other.history.as_ref()) {
            Some((own, other)) => own.compare(other),
            None => Comparison::Agree(Index(u64::MAX)),
        }
    }

    /// Returns `true` if the two members cannot be in one cluster as they are.
    pub fn has_forked_from(&self, other: &Self) -> bool {
        matches!(self.compare(other), Comparison::Forked { .. })
    }

    /// Returns `true` if this member may have acknowledged writes that `other` lacks.
    pub fn has_writes_beyond(&self, other: &Self) -> bool {
        match self.compare(other) {
            _ if other.holds.is_blank() => self.writes() > 0,
            Comparison::Forked { shared_writes } => self.writes() > shared_writes,
            Comparison::Agree(upto) => self.committed() > upto && self.writes() > other.writes(),
        }
    }

    /// Returns `true` if this member's history provably contains that of `other`, so that the files
    /// of `other` may be deleted.
    pub fn contains(&self, other: &Self) -> bool {
        let histories = self.history.as_ref().zip(other.history.as_ref());
        other.writes() == 0 || histories.is_some_and(|(own, other)| own.contains(other))
    }

    /// Returns `true` if a recovery should keep this member's history rather than that of `other`.
    /// A member that has all writes of the other wins. Within one history, the longer log wins, as
    /// in an election. Among forks, more writes win.
    pub(crate) fn outranks(&self, other: &Self) -> bool {
        let is_fork = self.has_forked_from(other);
        let rank = |it: &Self, rival: &Self| {
            let last = it.history.as_ref().map(|history| history.position(history.last));
            let writes = if is_fork { it.writes() } else { 0 };
            (it.has_writes_beyond(rival), writes, last, it.holds.is_whole(), it.store)
        };
        rank(self, other) > rank(other, self)
    }
}
