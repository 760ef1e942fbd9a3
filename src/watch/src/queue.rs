//! The messages that wait for one stream: events in the ring, events from history, and reports, in
//! the order in which they will be sent.
//!
//! Stale items, which are those of a cancelled watcher and outdated reports, are removed lazily.
//! They are skipped when they reach the front.
//!
//! Invariants
//! - All items of one watcher and revision are next to each other, so that a delivery can end after
//!   them. The items of one watcher are ascending.
//! - `sums` has the totals of the items, and `charge` covers their bytes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use mainstay_budget::{Charge, Claim};
use mainstay_types::Revision;

use super::bulk::Part;
use super::event::Encoded;
use super::index::WatcherKey;
use super::ring::Ring;

/// The bytes charged per queue item, including a share of the queue's spare capacity.
pub(super) const ITEM_BYTES: usize = 64;

/// A queue reserves this many extra bytes from the budget, so that most events need no reservation.
pub(super) const SLACK_BYTES: usize = 1 << 10;

#[derive(Debug)]
pub(super) enum Item {
    /// A newly published event. `place` is its sequence number in the hub's shared `Ring`.
    Live { watcher: WatcherKey, place: u64 },
    /// Events from history.
    History { watcher: WatcherKey, portion: Box<Portion> },
    /// A progress report for one watcher.
    Progress { watcher: WatcherKey, revision: Revision },
    /// A progress report for all watchers of the stream. It is skipped if the queue's `epoch` has
    /// changed since.
    StreamProgress { revision: Revision, epoch: u64 },
    /// The history that a watcher needs was compacted.
    Compacted { watcher: WatcherKey, compact: Revision },
}

/// The events of some whole revisions from history, which become one message for one watcher.
#[derive(Debug)]
pub(super) struct Portion {
    pub events: Events,
    /// The revision of the first event.
    pub first: Revision,
    /// The revision for the header. With this portion, the watcher has all events up to it.
    pub through: Revision,
    /// The memory of the events in bytes.
    pub cost: usize,
}

/// The events of one message: a list of single events, or a part of one very large revision.
#[derive(Debug)]
pub(super) enum Events {
    Few(Vec<Arc<Encoded>>),
    Many(Part),
}

impl Item {
    pub(crate) fn watcher(&self) -> Option<WatcherKey> {
        match self {
            Self::Live { watcher, .. }
            | Self::History { watcher, .. }
            | Self::Progress { watcher, .. }
            | Self::Compacted { watcher, .. } => Some(*watcher),
            Self::StreamProgress { .. } => None,
        }
    }

    /// Returns the revision of the item's first event, or `None` if the item carries no events.
    pub(crate) fn revision(&self, ring: &Ring) -> Option<Revision> {
        match self {
            Self::Live { place, .. } => Some(ring.revision(*place)),
            Self::History { portion, .. } => Some(portion.first),
            Self::Progress { .. } | Self::StreamProgress { .. } | Self::Compacted { .. } => None,
        }
    }
}

/// Running totals over the items of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sums {
    /// The number of ring events.
    pub live: usize,
    /// The number of all events.
    pub events: usize,
    /// The size of the events from history.
    pub history_bytes: usize,
    /// The memory of the items. `Progress` and `Compacted` items are excluded, because their memory
    /// is reserved when the watcher is registered.
    pub bytes: usize,
    /// The number of stream-wide progress reports that are still valid.
    pub reports: usize,
}

impl Sums {
    /// Updates the totals for `item`, with `change` either adding or subtracting. A stream-wide
    /// report counts as valid only if it has the queue's current `epoch`.
    fn change(&mut self, item: &Item, epoch: u64, change: impl Fn(&mut usize, usize)) {
        match item {
            Item::Live { .. } => {
                change(&mut self.live, 1);
                change(&mut self.events, 1);
            }
            Item::History { portion, .. } => {
                let events = match &portion.events {
                    Events::Few(events) => events.len(),
                    Events::Many(part) => part.len(),
                };
                change(&mut self.events, events);
                change(&mut self.history_bytes, portion.cost);
                change(&mut self.bytes, portion.cost);
            }
            Item::StreamProgress { epoch: own, .. } => {
                if *own == epoch {
                    change(&mut self.reports, 1);
                }
            }
            Item::Progress { .. } | Item::Compacted { .. } => return,
        }
        change(&mut self.bytes, ITEM_BYTES);
    }
}

/// The result of [`Queue::weigh_first_live`].
#[derive(Default)]
pub(super) struct Weight {
    pub items: usize,
    /// The bytes to charge for their events.
    pub bytes: usize,
}

/// The outgoing messages of one stream, with their memory reservation.
#[derive(Debug)]
pub(super) struct Queue {
    items: VecDeque<Item>,
    sums: Sums,
    /// Incremented to invalidate all queued `StreamProgress` items.
    epoch: u64,
    pub charge: Charge,
}

impl Queue {
    pub(crate) fn new(claim: &Claim) -> Self {
        Self { items: VecDeque::new(), sums: Sums::default(), epoch: 0, charge: claim.charge(0) }
    }

    /// Tries to reserve memory for `more` additional bytes, plus some slack if the budget allows.
    pub(crate) fn make_room(&mut self, more: usize) -> bool {
        let bytes = self.sums.bytes + more;
        bytes <= self.charge.bytes()
            || self.charge.try_cover(bytes + SLACK_BYTES.max(bytes / 8).min(64 * SLACK_BYTES))
            || self.charge.try_cover(bytes)
    }

    /// Frees the memory that the items do not need.
    pub(crate) fn shrink(&mut self) {
        self.charge.set(self.charge.bytes().min(self.sums.bytes + SLACK_BYTES));
        if self.items.capacity() * size_of::<Item>() > self.items.len() * ITEM_BYTES + SLACK_BYTES {
            self.items.shrink_to(self.items.len() / 2 * 3);
        }
    }

    /// Appends an item, for which the caller has made room.
    pub(crate) fn push(&mut self, item: Item, ring: &mut Ring) {
        if let Item::Live { place, .. } = item {
            ring.refer(place);
        }
        self.sums.change(&item, self.epoch, |sum, n| *sum += n);
        self.items.push_back(item);
    }

    /// Removes the first item. The ring keeps its event until [`Ring::forget_taken`].
    pub(crate) fn pop(&mut self, ring: &mut Ring) -> Option<Item> {
        let item = self.items.pop_front()?;
        if let Item::Live { place, .. } = item {
            ring.release(place);
        }
        self.sums.change(&item, self.epoch, |sum, n| *sum -= n);
        Some(item)
    }

    /// Removes the items for which `keep` returns false.
    pub(crate) fn retain(&mut self, ring: &mut Ring, mut keep: impl FnMut(&Item, &Ring) -> bool) {
        for _ in 0..self.items.len() {
            if let Some(item) = self.pop(ring).filter(|item| keep(item, ring)) {
                self.push(item, ring);
            }
        }
    }

    /// Invalidates the queued stream-wide progress reports. Returns their number.
    pub(crate) fn void_reports(&mut self) -> usize {
        self.epoch += 1;
        std::mem::take(&mut self.sums.reports)
    }

    /// Returns the revision of the oldest ring event in this queue.
    pub(crate) fn oldest_live(&self, ring: &Ring) -> Option<Revision> {
        if self.sums.live == 0 {
            return None;
        }
        self.items.iter().find_map(|item| match item {
            Item::Live { place, .. } => Some(ring.revision(*place)),
            _ => None,
        })
    }

    /// Returns the watchers with queued ring events up to `cut`, each with the revision of the
    /// first such event.
    pub(crate) fn live_up_to(&self, cut: Revision, ring: &Ring) -> BTreeMap<WatcherKey, Revision> {
        let mut first = BTreeMap::new();
        for item in &self.items {
            if let Item::Live { watcher, place } = item {
                let revision = ring.revision(*place);
                if revision > cut {
                    break;
                }
                first.entry(*watcher).or_insert(revision);
            }
        }
        first
    }

    /// Measures the leading `Live` items that have the same watcher and revision, because they must
    /// be delivered together. `prev_kv` is the watcher's option.
    pub(crate) fn weigh_first_live(&self, ring: &Ring, prev_kv: bool) -> Weight {
        let Some(&Item::Live { watcher: own, place: first }) = self.items.front() else {
            return Weight::default();
        };
        let mut count = 1;
        let mut bytes = ring.event(first).charged(prev_kv);
        while let Some(&Item::Live { watcher, place }) = self.items.get(count)
            && watcher == own
            && ring.revision(place) == ring.revision(first)
        {
            count += 1;
            bytes += ring.event(place).charged(prev_kv);
        }
        Weight { items: count, bytes }
    }

    pub(crate) fn items(&self) -> &VecDeque<Item> {
        &self.items
    }

    pub(crate) fn sums(&self) -> Sums {
        self.sums
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Asserts that the totals match the items. Also counts this queue's references to each ring
    /// event in `references`.
    pub(crate) fn check(&self, references: &mut BTreeMap<u64, u32>) {
        let mut sums = Sums::default();
        for item in &self.items {
            if let Item::Live { place, .. } = item {
                *references.entry(*place).or_default() += 1;
            }
            sums.change(item, self.epoch, |sum, n| *sum += n);
        }
        assert_eq!(sums, self.sums);
        assert!(sums.bytes <= self.charge.bytes(), "{sums:?} is not covered by {:?}", self.charge);
    }
}
