//! The events that synced watchers have not taken yet. Each event is stored once.
//!
//! Every event has a sequence number, its `place`, by which the queues refer to it. The
//! ring removes events only from its old end. It removes events without references at once. If it
//! exceeds its size limit, it also removes whole revisions that are still referenced.
//!
//! Invariants
//! - Places have no gap, and their revisions are ascending. `bytes` is the total size of the
//!   events.
//! - The newest revision is never removed, however large it is. So watchers that take it at once
//!   still get it.

use std::collections::VecDeque;
use std::sync::Arc;

use mainstay_types::Revision;

use super::event::Encoded;

/// A FIFO buffer of encoded events, which the queues of all streams share by reference counting.
#[derive(Debug)]
pub(super) struct Ring {
    events: VecDeque<Slot>,
    /// The sequence number of the oldest event.
    base: u64,
    bytes: usize,
    pub(crate) bytes_max: usize,
}

#[derive(Debug)]
struct Slot {
    event: Arc<Encoded>,
    revision: Revision,
    references: u32,
}

impl Ring {
    /// Makes an empty ring with a size limit in bytes.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { events: VecDeque::new(), base: 0, bytes: 0, bytes_max }
    }

    /// Appends an event without references. Returns its sequence number.
    pub(crate) fn push(&mut self, event: Encoded, revision: Revision) -> u64 {
        self.bytes += event.cost();
        self.events.push_back(Slot { event: Arc::new(event), revision, references: 0 });
        self.base + as_u64(self.events.len()) - 1
    }

    /// Increments the reference count of the event with the sequence number `place`.
    #[inline]
    pub(crate) fn refer(&mut self, place: u64) {
        self.slot(place).references += 1;
    }

    /// Decrements the reference count of the event with the sequence number `place`.
    #[inline]
    pub(crate) fn release(&mut self, place: u64) {
        let slot = self.slot(place);
        slot.references = slot.references.checked_sub(1).expect("each release had a reference");
    }

    /// Returns the event with the sequence number `place`.
    #[inline]
    pub(crate) fn event(&self, place: u64) -> &Arc<Encoded> {
        &self.events[self.offset(place)].event
    }

    /// Returns the revision of the event with the sequence number `place`.
    #[inline]
    pub(crate) fn revision(&self, place: u64) -> Revision {
        self.events[self.offset(place)].revision
    }

    /// Removes the events at the old end that have no references.
    pub(crate) fn forget_taken(&mut self) {
        while self.events.front().is_some_and(|slot| slot.references == 0) {
            self.pop();
        }
        if self.events.capacity() > 4 * self.events.len() + 1024 {
            self.events.shrink_to(2 * self.events.len());
        }
    }

    /// If the ring exceeds its limit, returns the revision up to which events must be evicted. Only
    /// whole revisions are evicted, and never the newest one.
    pub(crate) fn overfull(&self) -> Option<Revision> {
        let bytes_max = mainstay_runtime::buggify!("ring_is_small", 0, self.bytes_max);
        if self.bytes <= bytes_max {
            return None;
        }
        let newest = self.events.back()?.revision;
        let mut left = self.bytes;
        let mut cut = None;
        for slot in &self.events {
            if slot.revision == newest || (left <= bytes_max && cut != Some(slot.revision)) {
                break;
            }
            left -= slot.event.cost();
            cut = Some(slot.revision);
        }
        cut
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn event_count(&self) -> usize {
        self.events.len()
    }

    /// Asserts the invariants. `references` has the number of queue items for each sequence number.
    pub(crate) fn check(&self, references: &std::collections::BTreeMap<u64, u32>) {
        assert_eq!(self.bytes, self.events.iter().map(|s| s.event.cost()).sum::<usize>());
        assert!(self.events.iter().is_sorted_by_key(|s| s.revision), "the ring is out of order");
        for (place, slot) in (self.base..).zip(&self.events) {
            let counted = references.get(&place).copied().unwrap_or(0);
            assert_eq!(slot.references, counted, "place {place}: references are miscounted");
        }
        let last = self.base + as_u64(self.events.len());
        for place in references.keys() {
            assert!((self.base..last).contains(place), "place {place} is queued and gone");
        }
    }

    fn pop(&mut self) {
        let slot = self.events.pop_front().expect("the ring is not empty");
        self.bytes -= slot.event.cost();
        self.base += 1;
    }

    #[inline]
    fn slot(&mut self, place: u64) -> &mut Slot {
        let offset = self.offset(place);
        &mut self.events[offset]
    }

    #[inline]
    fn offset(&self, place: u64) -> usize {
        let offset = place.checked_sub(self.base).expect("a queued place is in the ring");
        usize::try_from(offset).expect("the ring fits memory")
    }
}

fn as_u64(n: usize) -> u64 {
    u64::try_from(n).expect("a length fits 64 bits")
}
