//! A Raft log, together with the state that applying it gives.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::rc::Rc;

use mainstay_identity::{Place, Seat, Span};
use mainstay_types::{HistoryName, Index, LogPosition, NodeId, StoreId, Term};

/// A set of machines, one bit each.
pub(crate) type Hosts = u8;

/// A set of client writes, one bit each.
pub(crate) type Writes = u64;

pub(crate) fn each(hosts: Hosts) -> impl Iterator<Item = usize> {
    (0..4).filter(move |host| hosts & (1 << host) != 0)
}

/// Returns the peer URL of a machine, which is also its member's name.
pub(crate) fn url(host: usize) -> String {
    ["a", "b", "c"][host].to_owned()
}

/// The peer URL of `World::stranger`, which no member lists.
pub(crate) const STRANGER_URL: &str = "lab";

pub(crate) fn host_of(url: &str) -> usize {
    usize::from(url.as_bytes()[0] - b'a')
}

pub(crate) fn place(is_mounted: bool) -> Place {
    Place::parse(if is_mounted { "volume" } else { "root disk" })
}

/// Returns the member id that a bootstrap or a restore derives from the flags.
pub(crate) fn founder(token: u64, host: usize) -> NodeId {
    NodeId(1000 * (token + 1) + host as u64)
}

pub(crate) fn fingerprint(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[derive(Clone, Copy, Hash)]
pub(crate) enum Op {
    /// A bootstrap, or a restore of a backup with `writes`.
    Found {
        token: u64,
        hosts: Hosts,
        writes: Writes,
    },
    Name(HistoryName),
    Write(Writes),
    Publish {
        id: NodeId,
        store: StoreId,
        is_mounted: bool,
    },
    Add {
        id: NodeId,
        host: usize,
        is_learner: bool,
    },
    Replace {
        old: NodeId,
        new: NodeId,
        store: StoreId,
        promote: bool,
    },
    Promote(NodeId),
    Remove(NodeId),
}

#[derive(Clone, Default)]
pub(crate) struct Members {
    pub(crate) seats: Vec<Seat>,
    pub(crate) replaced: Vec<(NodeId, StoreId)>,
    pub(crate) removed: Vec<NodeId>,
    /// The learners that the leader promotes by itself.
    pub(crate) rejoining: Vec<NodeId>,
}

impl Members {
    pub(crate) fn seat(&self, id: NodeId) -> Option<&Seat> {
        self.seats.iter().find(|it| it.id == id)
    }

    pub(crate) fn at(&self, host: usize) -> Option<&Seat> {
        self.seats.iter().find(|it| host_of(&it.peer_urls[0]) == host)
    }

    pub(crate) fn is_voter(&self, id: NodeId) -> bool {
        self.seat(id).is_some_and(|it| !it.is_learner)
    }

    pub(crate) fn voters(&self) -> usize {
        self.seats.iter().filter(|it| !it.is_learner).count()
    }

    pub(crate) fn is_replaced(&self, id: NodeId) -> bool {
        self.replaced.iter().any(|(old, _)| *old == id)
    }

    fn seat_mut(&mut self, id: NodeId) -> &mut Seat {
        self.seats.iter_mut().find(|it| it.id == id).expect("the leader has checked the id")
    }

    fn apply(&mut self, op: Op) {
        let new_seat = |id, host| Seat { id, peer_urls: vec![url(host)], ..Seat::default() };
        match op {
            Op::Name(_) | Op::Write(_) => {}
            Op::Found { token, hosts, .. } => {
                let seat = |host| Seat { name: url(host), ..new_seat(founder(token, host), host) };
                self.seats = each(hosts).map(seat).collect();
            }
            Op::Publish { id, store, is_mounted } => {
                let seat = self.seat_mut(id);
                seat.name = seat.peer_urls[0].clone();
                seat.has_served = true;
                seat.store = Some(store);
                seat.place = place(is_mounted);
            }
            Op::Add { id, host, is_learner } => {
                self.seats.push(Seat { is_learner, ..new_seat(id, host) });
            }
            Op::Replace { old, new, store, promote } => {
                let is_promoted = promote || self.is_voter(old) || self.rejoining.contains(&old);
                let seat = self.seat_mut(old);
                seat.id = new;
                seat.is_learner = true;
                let old_store = seat.store.replace(store);
                self.replaced.extend(old_store.map(|it| (old, it)));
                self.removed.push(old);
                self.rejoining.extend(is_promoted.then_some(new));
            }
            Op::Promote(id) => {
                self.seat_mut(id).is_learner = false;
                self.rejoining.retain(|it| *it != id);
            }
            Op::Remove(id) => {
                self.seats.retain(|it| it.id != id);
                self.removed.push(id);
            }
        }
    }
}

/// The state after the last entry of a log.
#[derive(Clone, Default)]
pub(crate) struct Applied {
    pub(crate) last: LogPosition,
    pub(crate) writes: Writes,
    pub(crate) last_write: Index,
    pub(crate) spans: Vec<Span>,
    pub(crate) members: Rc<Members>,
    /// A hash of all entries. It tells the checker the truth, which the members have to infer.
    digest: u64,
    before: Option<Log>,
}

/// An immutable list, so that the states of a search share their logs.
#[derive(Clone, Default)]
pub(crate) struct Log(Rc<Applied>);

impl Log {
    pub(crate) fn with(&self, term: Term, op: Op) -> Self {
        let mut next = Applied::clone(self);
        next.last = LogPosition::new(self.last.index.next(), term);
        next.digest = fingerprint(&(self.digest, term, op));
        next.before = Some(self.clone());
        match op {
            Op::Name(name) => {
                let writes_before = Some(self.writes.count_ones().into());
                next.spans.push(Span { first: next.last, name: Some(name), writes_before });
            }
            Op::Write(write) => {
                next.writes = self.writes | write;
                next.last_write = next.last.index;
            }
            _ => Rc::make_mut(&mut next.members).apply(op),
        }
        if let Op::Found { writes, .. } = op {
            next.writes = writes;
            next.spans = vec![Span::unnamed(next.last)];
        }
        Self(Rc::new(next))
    }

    pub(crate) fn begins_with(&self, other: &Self) -> bool {
        match &self.before {
            Some(before) if self.last.index > other.last.index => before.begins_with(other),
            _ => self.digest == other.digest,
        }
    }

    pub(crate) fn diverges_from(&self, other: &Self) -> bool {
        !self.begins_with(other) && !other.begins_with(self)
    }
}

impl Deref for Log {
    type Target = Applied;

    fn deref(&self) -> &Applied {
        &self.0
    }
}

impl Hash for Log {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.digest);
    }
}
