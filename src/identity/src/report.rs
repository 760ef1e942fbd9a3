//! What a member says about itself, and how two such reports relate.

use mainstay_types::{
    ClusterId, FormatLevel, HistoryName, Index, LogPosition, NodeId, Revision, StoreId,
};

use crate::{Comparison, History, Holds, Order, Place};

/// The [`Report::origin`] of every cluster that began without data.
pub const EMPTY_ORIGIN: HistoryName = HistoryName(1);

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
    /// Where that directory lies. That is not known without a format level.
    pub place: Place,
}

impl Seat {
    /// Returns `true` if a directory has ever been used with this id.
    pub(crate) fn has_run(&self) -> bool {
        self.store.is_some() || self.has_served
    }

    pub fn is_at(&self, urls: &[String]) -> bool {
        self.peer_urls.iter().any(|url| urls.contains(url))
    }

    /// Returns `true` if `peer` has answered at this seat's URL, and is its member or a successor
    /// of it. An address can be given to an unrelated server while it is still listed.
    pub(crate) fn is_taken_by(&self, peer: &Report) -> bool {
        let has_directory = self.store.is_some() && self.store == peer.store;
        let has_name = self.name == peer.name || self.name.is_empty() || peer.name.is_empty();
        self.peer_urls.contains(&peer.url) && (has_directory || has_name)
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
    pub place: Place,
    /// A hash of `--initial-cluster-token`.
    pub token: u64,
    pub cluster: ClusterId,
    /// The id that a new cluster would get from the member's flags.
    pub flags_cluster: ClusterId,
    /// The URLs of the other members in `--initial-cluster`.
    pub flags_peers: Vec<String>,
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
    /// The number of keys in the store, if that is known.
    pub keys: Option<u64>,
    /// When this process last applied a client's write, in seconds since the Unix epoch.
    pub last_write_time: Option<u64>,
    /// Whether some keys in the store are known to be unreadable or wrong.
    pub is_damaged: bool,
    pub cluster_level: FormatLevel,
    pub store_level: FormatLevel,
    /// The order of `recover` that the member has not completed yet.
    pub order: Option<Order>,
    /// The name of the recovery that this member has refused to lead.
    pub cancelled: Option<HistoryName>,
    /// Why the member waits, for operators.
    pub obstacle: String,
    /// The URL of the peer whose cluster the member waits for, or empty. A blank member has no
    /// member list, so `recover` might not find that peer otherwise.
    pub witness: String,
    /// The id of that peer's cluster, or 0.
    pub witness_cluster: ClusterId,
    /// The URL of a process with another history that the member has seen recently, or empty. It
    /// may be a stranger, so `recover` shows this URL but does not call it.
    pub conflict: String,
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

    /// Returns `true` if `count` of this member's voters are a quorum.
    pub fn is_majority(&self, count: usize) -> bool {
        count > self.voters().count() / 2
    }

    /// Returns `true` if `peer` has answered for one of this member's seats.
    pub(crate) fn lists(&self, peer: &Self) -> bool {
        self.seats.iter().any(|seat| seat.is_taken_by(peer))
    }

    /// Returns `true` if `label` is the member's name, or the URL at which it has answered.
    pub fn is_called(&self, label: &str) -> bool {
        self.name == label || self.url == label
    }

    /// Marks the member's Raft node as running, which implies an intact directory.
    pub fn running(self) -> Self {
        Self { holds: Holds::Everything, is_running: true, ..self }
    }

    pub(crate) fn last_position(&self) -> Option<LogPosition> {
        self.history.as_ref().map(|it| it.position(it.last))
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
        let own = match self.store {
            Some(store) if self.member.0 != 0 => Some((self.member, store)),
            _ => None,
        };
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
    pub(crate) fn confirms_removal_of(&self, other: &Self) -> bool {
        let is_unknown = match other.seat(self.member) {
            Some(seat) => seat.store.is_none(),
            None => other.seats.is_empty(),
        };
        let has_removed = self.has_removed(other) && !self.has_replaced(other);
        self.is_running && is_unknown && has_removed && !self.has_forked_from(other)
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

    /// Returns `true` unless a recovery or a restore lies between the two members. A member from
    /// before 0.4.0 may not know its origin.
    pub(crate) fn has_origin_of(&self, other: &Self) -> bool {
        match (self.origin, other.origin) {
            (Some(own), Some(theirs)) => own == theirs,
            _ => true,
        }
    }

    /// Returns `true` if a recovery or a restore may lie between the two members. `other` forgets
    /// its origin when it loses `member/snap`, and a fork is then the only sign.
    pub(crate) fn may_have_left(&self, other: &Self) -> bool {
        let has_new_origin = self.origin.is_some_and(|it| it != EMPTY_ORIGIN);
        let is_unclear = has_new_origin && other.origin.is_none() && self.has_forked_from(other);
        is_unclear || !self.has_origin_of(other)
    }

    /// Returns `true` if a recovery, rather than a rejoin, may have replaced the directory of
    /// `other`. A recovery always gives a random origin, even if `other` does not know its own.
    pub(crate) fn may_have_recovered_from(&self, other: &Self) -> bool {
        let has_new_origin = self.origin.is_some_and(|it| it != EMPTY_ORIGIN);
        has_new_origin && self.origin != other.origin && self.has_replaced(other)
    }

    /// Returns `true` if only Raft lies between the two members: no fork, recovery or restore.
    pub fn has_history_of(&self, other: &Self) -> bool {
        self.has_origin_of(other) && !self.has_forked_from(other)
    }

    /// Returns `true` if the cluster of `other` would know this member, had it been a part of it.
    fn is_unknown_to(&self, other: &Self) -> bool {
        // Without its store, a member has no member list. But its cluster must know a directory
        // that has served.
        let is_storeless = self.seats.is_empty() && self.has_served && !other.seats.is_empty();
        // A member whose id is bound to another directory has lost its data, and began again.
        let bound = other.seat(self.member).and_then(|it| it.store);
        let has_other_store = bound.is_some() && self.store.is_some() && bound != self.store;

        let should_be_known = has_other_store || (is_storeless && !other.has_removed(self));
        should_be_known && !other.knows(self)
    }

    /// Returns `true` if `other` has removed an id of this member's list, and nothing proves a
    /// common past. A cluster forgets the directory of a member that it removes, and a second
    /// bootstrap repeats the ids and the first terms.
    fn has_unproven_past_with(&self, other: &Self) -> bool {
        let Some(own) = &self.history else { return false };
        let Some(theirs) = &other.history else { return false };
        let is_bound = self.seat(self.member).is_some_and(|it| it.store.is_some());
        let has_run = self.has_served || is_bound;
        let mut ids = self.seats.iter().map(|it| it.id).chain([self.member]);
        let is_left_out =
            other.seat(self.member).is_none() && ids.any(|id| other.removed.contains(&id));
        has_run && is_left_out && !self.has_met(other) && !own.shares_name_with(theirs)
    }

    /// Compares everything that is known about the pasts of two members.
    pub(crate) fn compare(&self, other: &Self) -> Comparison {
        let is_apart = |a: &Self, b: &Self| a.is_unknown_to(b) || a.has_unproven_past_with(b);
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

    /// Like [`Report::has_writes_beyond`], but also for writes at the end of the log that this
    /// member does not know to be committed. A leader may have acknowledged them before it failed.
    pub(crate) fn may_have_writes_beyond(&self, other: &Self) -> bool {
        let has_tail = match (self.compare(other), &self.history) {
            (Comparison::Agree(upto), Some(history)) => history.last_write > upto,
            _ => false,
        };
        let is_longer = self.last_position() > other.last_position();
        self.has_writes_beyond(other) || (has_tail && is_longer)
    }

    /// Counts the writes that this member has and `other` lacks. Returns `None` if the counter is
    /// unreadable, or may include a jump of the revision.
    pub fn count_writes_beyond(&self, other: &Self) -> Option<u64> {
        let shared = match self.compare(other) {
            Comparison::Forked { shared_writes: 0 } => return None,
            Comparison::Forked { shared_writes } => shared_writes,
            Comparison::Agree(_) => other.writes(),
        };
        let is_countable = self.writes() < u64::MAX && self.has_origin_of(other);
        let count = self.writes().saturating_sub(shared);
        (is_countable && count > 0).then_some(count)
    }

    /// Returns `true` if this member's history provably contains that of `other`, so that the files
    /// of `other` may be deleted.
    pub fn contains(&self, other: &Self) -> bool {
        let histories = self.history.as_ref().zip(other.history.as_ref());
        other.writes() == 0 || histories.is_some_and(|(own, other)| own.contains(other))
    }
}
