//! The messages that wait for one stream: events in the ring, events from history, and reports, in the order in
//! which they will be sent.
//!
//! Invariants
//! - All items of one watcher and revision are next to each other, so that a delivery can end after them. The
//!   items of one watcher are ascending.
//! - `live` is the number of ring events. `history` is the number of events from history, and `history_bytes` is their size.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use mainstay_types::Revision;

use super::bulk::Part;
use super::event::Encoded;
use super::index::WatcherKey;
use super::ring::Ring;

/// One item of a queue.
#[derive(Clone, Debug)]
pub(super) enum Item {
    /// An event in the ring.
    Live { watcher: WatcherKey, place: u64 },
    /// An event from history. `known` is the revision of the store when it was read.
    History { watcher: WatcherKey, event: Arc<Encoded>, known: Revision },
    /// Many deletes of one revision from history.
    Bulk { watcher: WatcherKey, part: Part, known: Revision },
    /// A progress report for one watcher.
    Progress { watcher: WatcherKey, revision: Revision },
    /// A progress report for all watchers of the stream.
    StreamProgress { revision: Revision },
    /// The history that a watcher needs was compacted.
    Compacted { watcher: WatcherKey, compact: Revision },
}

impl Item {
    pub fn watcher(&self) -> Option<WatcherKey> {
        match self {
            Self::Live { watcher, .. }
            | Self::History { watcher, .. }
            | Self::Bulk { watcher, .. }
            | Self::Progress { watcher, .. }
            | Self::Compacted { watcher, .. } => Some(*watcher),
            Self::StreamProgress { .. } => None,
        }
    }

    /// Returns the revision of the events.
    pub fn revision(&self, ring: &Ring) -> Option<Revision> {
        match self {
            Self::Live { place, .. } => Some(ring.revision(*place)),
            Self::History { event, .. } => Some(event.event().revision()),
            Self::Bulk { part, .. } => Some(part.revision()),
            Self::Progress { .. } | Self::StreamProgress { .. } | Self::Compacted { .. } => None,
        }
    }

    /// Returns the number and the size of the events, if they are from history.
    fn history(&self) -> (usize, usize) {
        match self {
            Self::History { event, .. } => (1, event.cost()),
            Self::Bulk { part, .. } => (part.len(), part.cost()),
            _ => (0, 0),
        }
    }
}

/// The queue.
#[derive(Debug, Default)]
pub(super) struct Queue {
    items: VecDeque<Item>,
    live: usize,
    history: usize,
    history_bytes: usize,
    stream_reports: usize,
}

impl Queue {
    pub fn push(&mut self, item: Item, ring: &mut Ring) {
        match &item {
            Item::Live { place, .. } => {
                ring.refer(*place);
                self.live += 1;
            }
            Item::StreamProgress { .. } => self.stream_reports += 1,
            _ => {}
        }
        let (events, bytes) = item.history();
        self.history += events;
        self.history_bytes += bytes;
        self.items.push_back(item);
    }

    pub fn front(&self) -> Option<&Item> {
        self.items.front()
    }

    pub fn pop(&mut self) -> Option<Item> {
        // NB: The caller has to release the place in the ring when it has got the event.
        let item = self.items.pop_front()?;
        self.forget(&item);
        Some(item)
    }

    /// Removes the items for which `keep` returns false.
    pub fn retain(&mut self, ring: &mut Ring, mut keep: impl FnMut(&Item, &Ring) -> bool) {
        let items = std::mem::take(&mut self.items);
        for item in items {
            if keep(&item, ring) {
                self.items.push_back(item);
            } else {
                if let Item::Live { place, .. } = item {
                    ring.release(place);
                }
                self.forget(&item);
            }
        }
    }

    /// Returns the revision of the oldest ring event in this queue.
    pub fn oldest_live(&self, ring: &Ring) -> Option<Revision> {
        if self.live == 0 {
            return None;
        }
        self.items.iter().find_map(|item| match item {
            Item::Live { place, .. } => Some(ring.revision(*place)),
            _ => None,
        })
    }

    /// Returns the watchers with queued ring events up to `cut`, each with the revision of the first such
    /// event.
    pub fn live_up_to(&self, cut: Revision, ring: &Ring) -> BTreeMap<WatcherKey, Revision> {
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

    pub fn items(&self) -> impl ExactSizeIterator<Item = &Item> {
        self.items.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub fn live(&self) -> usize {
        self.live
    }

    /// Returns the number of all queued events.
    pub fn events(&self) -> usize {
        self.live + self.history
    }

    pub fn history_bytes(&self) -> usize {
        self.history_bytes
    }

    pub fn stream_reports(&self) -> usize {
        self.stream_reports
    }

    /// Asserts the counts, and adds up the references to the ring.
    pub fn check(&self, references: &mut BTreeMap<u64, u32>) {
        let (mut live, mut history, mut history_bytes, mut reports) = (0, 0, 0, 0);
        for item in &self.items {
            match item {
                Item::Live { place, .. } => {
                    live += 1;
                    *references.entry(*place).or_default() += 1;
                }
                Item::StreamProgress { .. } => reports += 1,
                _ => {}
            }
            let (events, bytes) = item.history();
            history += events;
            history_bytes += bytes;
        }
        assert_eq!((live, history), (self.live, self.history));
        assert_eq!((history_bytes, reports), (self.history_bytes, self.stream_reports));
    }

    fn forget(&mut self, item: &Item) {
        match item {
            Item::Live { .. } => self.live -= 1,
            Item::StreamProgress { .. } => self.stream_reports -= 1,
            _ => {}
        }
        let (events, bytes) = item.history();
        self.history -= events;
        self.history_bytes -= bytes;
    }
}
