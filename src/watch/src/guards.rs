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

/// Identifies a guard: (`Guards::interval` at its creation, first revision that it protects).
pub(super) type GuardKey = (u64, Revision);

/// The reference-counted guards that protect the history of unsynced watchers from compaction.
#[derive(Default)]
pub(super) struct Guards {
    pub source: Option<GuardHistory>,
    /// Each guard with the number of its watchers.
    held: BTreeMap<GuardKey, (Box<dyn Send>, usize)>,
    /// A generation number, which each call of `expire` or `clear` increments.
    interval: u64,
}

impl Guards {
    /// Protects the history from the revision `from` on for one watcher. Calls with the same `from`
    /// share one guard until the next `expire`. Returns `None` if the history cannot be protected.
    pub(crate) fn acquire(&mut self, from: Revision) -> Option<GuardKey> {
        let key = (self.interval, from);
        match self.held.entry(key) {
            Entry::Occupied(held) => held.into_mut().1 += 1,
            Entry::Vacant(place) => _ = place.insert((self.source.as_ref()?(from)?, 1)),
        }
        Some(key)
    }

    /// Releases one reference to a guard, and drops the guard with the last one.
    pub(crate) fn release(&mut self, key: Option<GuardKey>) {
        if let Some(Entry::Occupied(mut held)) = key.map(|key| self.held.entry(key)) {
            held.get_mut().1 -= 1;
            if held.get().1 == 0 {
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
        self.held = self.held.split_off(&(self.interval, Revision(0)));
        self.interval += 1;
    }

    pub(crate) fn clear(&mut self) {
        self.held.clear();
        self.interval += 1;
    }
}
