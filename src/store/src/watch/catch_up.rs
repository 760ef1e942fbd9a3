//! Gives history to unsynced watchers, until they are synced.
//!
//! This takes three steps, so that the hub is not locked while the store is read. [`Hub::plan`] returns the
//! revision from which history is needed, the caller reads the history, and [`Hub::supply`] distributes it. One
//! read serves all watchers that need any part of it.
//!
//! The plans alternate between the watcher with the lowest `next` and the one with the highest. So many new
//! watchers do not have to wait for one that begins at revision 1, and this one does not have to wait for them.
//!
//! Between the steps, other things can happen. None of them is a problem, because history never changes and is
//! only removed from its beginning:
//! - New revisions are published. The watcher may stay unsynced. Or it may get more revisions than the hub knows,
//!   and its `next` then prevents a second delivery.
//! - The store is compacted. The history was already read.
//! - A snapshot is installed. The history from the old store is the same.
//! - A watcher is cancelled. It then gets nothing.
//!
//! A synced watcher can fall behind although its client reads at once, because one revision may exceed the limits of its queue or
//! of the ring. A compaction must not cancel it for that. So it gets a *guard*, which keeps its history in the store until the
//! watcher is synced again. A guard expires, because a slow client must not keep compacted rows ([`Hub::expire_guards`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use mainstay_runtime::buggify;
use mainstay_types::Revision;

use super::bulk::Bulk;
use super::event::Encoded;
use super::hub::{Hub, State, StreamId, get};
use super::index::WatcherKey;
use super::queue::Item;
use crate::command::Event;

/// One revision has many events from this number on.
const MANY_EVENTS: usize = 2000;

/// Tells whether the watchers of these events should read them from the history, as a [`Bulk`] if possible.
pub(super) fn is_many(events: &[Event]) -> bool {
    events.len() >= buggify!("hub_has_many_events", 1, MANY_EVENTS)
}

/// A part of the history. It contains all changes from the requested revision up to but not including `next`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatchUpBatch {
    /// The revisions with changes. They are complete and ascending.
    revisions: Vec<(Revision, Changes)>,
    /// The first revision that is not covered.
    next: Revision,
    /// The compact revision. Earlier history is only for watchers with a guard.
    compact: Revision,
}

/// The changes of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Changes {
    Few(Vec<Arc<Encoded>>),
    Many(Arc<Bulk>),
}

impl CatchUpBatch {
    /// Encodes the events of a part of the history. The caller does not hold the hub's lock, because this may take
    /// long.
    pub fn new(revisions: Vec<(Revision, Vec<Event>)>, next: Revision) -> Self {
        let encoded = |events: Vec<Event>| {
            let bulk = if is_many(&events) { Bulk::new(&events) } else { None };
            match bulk {
                Some(bulk) => Changes::Many(Arc::new(bulk)),
                None => Changes::Few(events.iter().map(|it| Arc::new(Encoded::new(it))).collect()),
            }
        };
        let revisions = revisions.into_iter();
        let revisions = revisions.map(|(main, events)| (main, encoded(events))).collect();
        Self { revisions, next, compact: Revision(0) }
    }

    /// Notes the store's compact revision, for history that may begin before it.
    #[must_use]
    pub fn compacted_at(self, compact: Revision) -> Self {
        Self { compact, ..self }
    }
}

/// Keeps the store's history from a revision on until the result is dropped. Returns `None` if it is too late for that.
pub type GuardHistory = Box<dyn Fn(Revision) -> Option<Box<dyn Send>> + Send>;

/// Keeps the history that a watcher needs.
pub(super) struct Guard {
    _kept: Box<dyn Send>,
    /// Whether the guard existed at the last call of [`Hub::expire_guards`].
    is_old: bool,
}

impl Hub {
    /// Lets the hub keep history for the synced watchers that fall behind.
    pub fn guard_history_with(&mut self, guard_history: GuardHistory) {
        self.guard_history = guard_history;
    }

    /// Drops the guards that already existed at the previous call. Call this at regular intervals.
    pub fn expire_guards(&mut self) {
        self.guards.retain(|_, guard| !std::mem::replace(&mut guard.is_old, true));
    }

    /// Gives a guard to a watcher that has just missed the published events from `next` on.
    pub(super) fn guard(&mut self, key: WatcherKey, next: Revision) {
        match (self.guard_history)(next) {
            Some(kept) => self.guards.insert(key, Guard { _kept: kept, is_old: false }),
            None => self.guards.remove(&key),
        };
    }

    /// Returns the revision from which history should be read next, or `None` if no watcher needs history.
    pub fn plan(&mut self) -> Option<Revision> {
        self.deepest_next = !self.deepest_next ^ buggify!("hub_serves_another_first");
        let entry = if self.deepest_next { self.waiting.first() } else { self.waiting.last() };
        entry.map(|(next, _)| *next)
    }

    /// Distributes the history that was read from `from` on. If that history was compacted, the error contains
    /// the compact revision.
    pub fn supply(&mut self, from: Revision, history: Result<CatchUpBatch, Revision>) {
        match history {
            Ok(history) => {
                if from < history.compact {
                    self.cut_off(history.compact);
                }
                self.hand_out(from, &history);
            }
            Err(compact) => self.cut_off(compact),
        }
    }

    fn hand_out(&mut self, from: Revision, history: &CatchUpBatch) {
        assert!(history.next > from, "history from {from} covers nothing");
        let known = self.revision.max(Revision(history.next.0 - 1));
        // The streams whose queue is full, each with the last revision that it got.
        let mut filled: BTreeMap<StreamId, Revision> = BTreeMap::new();
        for (revision, changes) in &history.revisions {
            let items = match changes {
                Changes::Few(events) => self.match_history(from, *revision, events, &filled, known),
                Changes::Many(bulk) => self.match_bulk(from, bulk, &filled, known),
            };
            let mut touched = BTreeSet::new();
            for (key, item) in items {
                let watcher = self.watcher_mut(key);
                watcher.quiet = false;
                let stream = watcher.stream;
                touched.insert(stream);
                self.push(stream, item);
            }
            for stream in touched {
                let bytes = self.streams[&stream].queue.history_bytes();
                let most = buggify!("hub_holds_little_history", 1, self.share());
                if bytes >= most {
                    filled.insert(stream, *revision);
                }
            }
        }
        self.advance(from, history.next, &filled);
    }

    /// Returns the watchers that need the deletes of one revision, each with its part.
    fn match_bulk(
        &self,
        from: Revision,
        bulk: &Arc<Bulk>,
        filled: &BTreeMap<StreamId, Revision>,
        known: Revision,
    ) -> Vec<(WatcherKey, Item)> {
        let upto = (bulk.revision(), WatcherKey::MAX);
        let lacking = self.waiting.range((from, WatcherKey::MIN)..=upto).map(|(_, key)| *key);
        let part = |key| {
            let watcher = self.watcher(key);
            let wants = watcher.wants_deletes() && !filled.contains_key(&watcher.stream);
            let part = wants.then(|| bulk.part(&watcher.range)).filter(|part| !part.is_empty())?;
            Some((key, Item::Bulk { watcher: key, part, known }))
        };
        lacking.filter_map(part).collect()
    }

    /// Returns the watchers that need the events of one revision, each with its events. The result is ordered
    /// by watcher.
    fn match_history(
        &self,
        from: Revision,
        revision: Revision,
        events: &[Arc<Encoded>],
        filled: &BTreeMap<StreamId, Revision>,
        known: Revision,
    ) -> Vec<(WatcherKey, Item)> {
        let mut matched: Vec<(WatcherKey, usize)> = Vec::new();
        for (at, event) in events.iter().map(|event| event.event()).enumerate() {
            self.unsynced.matching(event.key(), &mut |key| {
                let watcher = get(&self.watchers, key);
                let lacks = (from..=revision).contains(&watcher.next);
                let room =
                    !filled.contains_key(&watcher.stream) && !self.streams[&watcher.stream].full;
                if lacks && room && watcher.wants(event) {
                    matched.push((key, at));
                }
            });
        }
        matched.sort_unstable();
        let item =
            |key, at: usize| Item::History { watcher: key, event: events[at].clone(), known };
        matched.into_iter().map(|(key, at)| (key, item(key, at))).collect()
    }

    /// Updates `next` of all watchers that took part. It is the end of the history, or the revision at which
    /// their stream was full.
    fn advance(&mut self, from: Revision, next: Revision, filled: &BTreeMap<StreamId, Revision>) {
        let part: Vec<(Revision, WatcherKey)> =
            self.waiting.range((from, WatcherKey::MIN)..(next, WatcherKey::MIN)).copied().collect();
        for entry in part {
            let (old, key) = entry;
            let watcher = self.watcher(key);
            let reached = filled.get(&watcher.stream).map_or(next, |full| old.max(full.next()));
            self.waiting.remove(&entry);
            if reached > self.revision {
                self.become_synced(key, reached);
            } else {
                self.watcher_mut(key).next = reached;
                self.waiting.insert((reached, key));
            }
        }
        for id in filled.keys() {
            let stream = self.stream(*id);
            stream.full = true;
            let keys: Vec<WatcherKey> = stream.watchers.values().copied().collect();
            for key in keys {
                let next = self.watcher(key).next;
                self.waiting.remove(&(next, key));
            }
        }
    }

    /// Handles a compaction at `compact`. Watchers that need older history are told about it and get nothing
    /// more, unless they have a guard.
    fn cut_off(&mut self, compact: Revision) {
        let lost: Vec<(Revision, WatcherKey)> =
            self.waiting.range(..(compact, WatcherKey::MIN)).copied().collect();
        for (next, key) in lost {
            if self.guards.contains_key(&key) {
                continue;
            }
            self.waiting.remove(&(next, key));
            let watcher = self.watcher_mut(key);
            watcher.state = State::Compacted;
            let (stream, id, range) = (watcher.stream, watcher.id, watcher.range.clone());
            self.unsynced.remove(&range, key);
            // Later progress reports come after the cancellation, so they promise nothing to this watcher.
            self.stream(stream).unsure.remove(&id);
            self.push(stream, Item::Compacted { watcher: key, compact });
        }
    }

    fn become_synced(&mut self, key: WatcherKey, next: Revision) {
        self.guards.remove(&key);
        let watcher = self.watcher_mut(key);
        watcher.state = State::Synced;
        watcher.next = next;
        let range = watcher.range.clone();
        self.unsynced.remove(&range, key);
        self.synced.insert(&range, key);
    }
}

/// Does one round: it calls `plan`, reads history without the lock, and calls `supply`. Returns `false` if
/// there was nothing to do. The caller repeats this until then and sleeps until it is woken.
///
/// `read` gets a revision and returns at least one whole revision of history from there on. If the compact
/// revision is higher, it returns that instead.
pub fn catch_up(
    hub: &Mutex<Hub>,
    read: impl FnOnce(Revision) -> Result<CatchUpBatch, Revision>,
) -> bool {
    let lock = || hub.lock().expect("nobody panicked while holding the hub");
    let Some(from) = lock().plan() else { return false };
    let history = read(from);
    lock().supply(from, history);
    true
}
