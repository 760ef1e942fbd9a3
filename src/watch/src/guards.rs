//! Keeps the history for the watchers that have fallen behind.
//!
//! A synced watcher can fall behind although its client reads at once, because one revision may
//! exceed the limits of its queue or of the ring. A compaction must not cancel it for that. So it
//! gets a *guard*, which keeps its history in the store until the watcher is synced again. A guard
//! expires, because a slow client must not keep compacted rows. Watchers that fall behind together
//! share a guard.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use mainstay_types::Revision;

/// Keeps the store's history from a revision on until the result is dropped. Returns `None` if
/// compaction may already have deleted some of it.
pub type GuardHistory = Box<dyn Fn(Revision) -> Option<Box<dyn Send>> + Send>;

/// Identifies a guard. Older guards sort first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GuardKey {
    /// `Guards::interval` at the guard's creation.
    interval: u64,
    /// The first revision that it protects.
    from: Revision,
}

struct Held {
    _guard: Box<dyn Send>,
    watchers: usize,
}

/// The reference-counted guards that protect the history of unsynced watchers from compaction.
#[derive(Default)]
pub(super) struct Guards {
    pub source: Option<GuardHistory>,
    held: BTreeMap<GuardKey, Held>,
    /// A generation number, which each call of `expire` or `clear` increments.
    interval: u64,
}

impl Guards {
    /// Protects the history from the revision `from` on for one watcher. Calls with the same `from`
    /// share one guard until the next `expire`. Returns `None` if the history cannot be protected.
    pub(crate) fn acquire(&mut self, from: Revision) -> Option<GuardKey> {
        let key = GuardKey { interval: self.interval, from };
        match self.held.entry(key) {
            Entry::Occupied(held) => held.into_mut().watchers += 1,
            Entry::Vacant(place) => {
                let guard_history = self.source.as_ref()?;
                place.insert(Held { _guard: guard_history(from)?, watchers: 1 });
            }
        }
        Some(key)
    }

    /// Releases one reference to a guard, and drops the guard with the last one.
    pub(crate) fn release(&mut self, key: Option<GuardKey>) {
        let Some(key) = key else { return };
        if let Entry::Occupied(mut held) = self.held.entry(key) {
            held.get_mut().watchers -= 1;
            if held.get().watchers == 0 {
                held.remove();
            }
        }
    }

    /// Tells whether a guard has not expired.
    pub(crate) fn holds(&self, key: Option<GuardKey>) -> bool {
        key.is_some_and(|key| self.held.contains_key(&key))
    }

    /// Drops the guards that already existed at the previous call.
    pub(crate) fn expire(&mut self) {
        let first_kept = GuardKey { interval: self.interval, from: Revision(0) };
        self.held = self.held.split_off(&first_kept);
        self.interval += 1;
    }

    pub(crate) fn clear(&mut self) {
        self.held.clear();
        self.interval += 1;
    }
}
