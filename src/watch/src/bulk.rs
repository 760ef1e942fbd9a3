//! The events of one very large revision, encoded in one buffer.
//!
//! One request may delete hundreds of thousands of keys. Handling each event must block neither the
//! hub's lock nor a serving thread. So the thread that reads the history encodes all these events
//! back to back, and each watcher gets a part of the result. A buffer that is too large for the
//! heap is a temporary file.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mainstay_command::{Event, RowId};
use mainstay_runtime::swap::{Spool, Swap};
use mainstay_types::Revision;

use super::event::{Encoded, append};
use super::spec::WatchSpec;

/// 32 MB of events in a temporary file are charged as 1 MB of memory, which limits the disk
/// space that slow watchers can hold.
const SWAPPED_PER_CHARGED: usize = 32;

/// The events of one very large revision, encoded back to back as in a watch response. The buffer
/// type `W` is [`Spool`] while events are added.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Bulk<W = Bytes> {
    wire: W,
    /// An encoded [`Entry`] for each event.
    entries: W,
    summary: Summary,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Summary {
    revision: Revision,
    swap: Swap,
    hull: Option<Hull>,
    /// Whether there is a put, or a key out of ascending order. If not, each watcher's events are
    /// contiguous and can be found by binary search.
    is_mixed: bool,
    /// Copies of the puts, by their indexes. That is affordable, because the request size limits
    /// their number. Deletes are rebuilt from their entries.
    puts: BTreeMap<usize, Arc<Encoded>>,
    cost: usize,
    is_swapped: bool,
    /// Whether the events were dropped, because they fit neither the disk nor the memory.
    is_cut_off: bool,
}

/// The bounds of the keys of all events. Both are inclusive.
#[derive(Debug, PartialEq, Eq)]
struct Hull {
    lowest: Bytes,
    highest: Bytes,
}

impl Summary {
    /// Widens the hull to include `key`, and notes if `key` is out of ascending order.
    fn note_key(&mut self, key: &Bytes) {
        let Some(hull) = &mut self.hull else {
            self.hull = Some(Hull { lowest: key.clone(), highest: key.clone() });
            return;
        };
        if *key > hull.highest {
            hull.highest = key.clone();
            return;
        }
        self.is_mixed = true;
        if *key < hull.lowest {
            hull.lowest = key.clone();
        }
    }
}

struct Entry {
    /// The offset in `wire` at which the event's tag and length begin.
    at: usize,
    /// The byte range of the key in `wire`.
    key: Range<usize>,
    sub: u32,
    prev: Option<RowId>,
}

/// No budget grants this, so a watcher that needs it is cancelled for lack of memory.
const UNAFFORDABLE: usize = usize::MAX >> 16;

const ENTRY_BYTES: usize = 48;

impl Entry {
    fn encode(&self) -> [[u8; 8]; ENTRY_BYTES / 8] {
        let [at, from, to] = [self.at, self.key.start, self.key.end].map(|it| it as i64);
        let prev_main = self.prev.map_or(-1, |prev| prev.main.0);
        let prev_sub = self.prev.map_or(0, |prev| prev.sub);
        [at, from, to, self.sub.into(), prev_main, prev_sub.into()].map(i64::to_le_bytes)
    }

    fn decode(bytes: &[u8; ENTRY_BYTES]) -> Self {
        let (words, _) = bytes.as_chunks();
        let [at, from, to, sub, prev_main, prev_sub] =
            std::array::from_fn(|index| i64::from_le_bytes(words[index]));
        let prev = (prev_main >= 0).then(|| RowId::new(Revision(prev_main), prev_sub as u32));
        Self { at: at as usize, key: from as usize..to as usize, sub: sub as u32, prev }
    }
}

impl Bulk<Spool> {
    pub(crate) fn new(swap: &Swap) -> Self {
        Self {
            wire: Spool::new(swap.clone()),
            entries: Spool::new(swap.clone()),
            summary: Summary { swap: swap.clone(), ..Summary::default() },
        }
    }

    /// Appends the next event of the revision.
    pub(crate) fn push(&mut self, event: &Event) {
        self.summary.note_key(event.key());
        self.cut_off_if_too_large();
        if self.summary.is_cut_off {
            return;
        }

        let Self { wire, entries, summary } = self;
        if matches!(event, Event::Put { .. }) {
            summary.puts.insert(entries.end() / ENTRY_BYTES, Arc::new(Encoded::new(event)));
        }
        summary.is_mixed |= !summary.puts.is_empty();
        summary.revision = event.revision();

        let mut encoded = BytesMut::with_capacity(event.key().len() + 32);
        let at = wire.end();
        let key = append(event, &mut encoded);
        let key = at + key.start..at + key.end;
        wire.push(&encoded);
        let entry = Entry { at, key, sub: event.sub(), prev: event.prev() };
        entries.push(entry.encode().as_flattened());
    }

    /// Drops the events if they fit neither the disk nor the memory.
    fn cut_off_if_too_large(&mut self) {
        if self.wire.overflows() || self.entries.overflows() {
            self.wire = Spool::new(Swap::default());
            self.entries = Spool::new(Swap::default());
            self.summary.is_cut_off = true;
        }
    }

    pub(crate) fn finish(mut self) -> Arc<Bulk> {
        self.wire.swap_out();
        self.entries.swap_out();
        self.cut_off_if_too_large();

        let mut summary = self.summary;
        // The hull's keys may keep larger buffers alive, so it stays only if it is needed.
        if !summary.is_cut_off {
            summary.hull = None;
        }
        summary.cost = summary.puts.values().map(|put| put.cost()).sum();
        let [wire, entries] = [self.wire, self.entries].map(|spool| {
            let (bytes, heap_bytes) = spool.finish();
            summary.cost += heap_bytes.max(bytes.len() / SWAPPED_PER_CHARGED);
            summary.is_swapped |= heap_bytes < bytes.len();
            bytes
        });
        Arc::new(Bulk { wire, entries, summary })
    }
}

impl Bulk {
    /// Returns the bytes to charge to the memory budget.
    pub(crate) fn cost(&self) -> usize {
        self.summary.cost
    }

    /// Returns `true` if some of it is in a temporary file.
    pub(crate) fn is_swapped(&self) -> bool {
        self.summary.is_swapped
    }

    fn entries(&self) -> &[[u8; ENTRY_BYTES]] {
        self.entries.as_chunks().0
    }

    /// Returns the events that match `spec`, and adds the number of examined events to `steps`. The
    /// result shares this buffer if all events match, or at least half of them for sorted deletes.
    /// Otherwise, the matches are copied, so that they do not keep the whole buffer alive.
    pub(crate) fn part(self: &Arc<Self>, spec: &WatchSpec, steps: &mut usize) -> Part {
        let entries = self.entries();
        let key = |entry: &_| &self.wire[Entry::decode(entry).key];
        let is_wanted = |at: &usize| {
            let is_filtered =
                if self.summary.puts.contains_key(at) { spec.no_put } else { spec.no_delete };
            !is_filtered && spec.range.contains(key(&entries[*at]))
        };
        let mut part = 0..entries.len();
        let may_share = if let Some(Hull { lowest, highest }) = &self.summary.hull {
            // The events are dropped, which matters only if the watcher could want one.
            let first = lowest.max(spec.range.start());
            first <= highest && spec.range.contains(first)
        } else if self.summary.is_mixed {
            *steps += part.len();
            part.clone().all(|at| is_wanted(&at))
        } else {
            let from = entries.partition_point(|it| key(it) < spec.range.start());
            let is_within = |it: &_| !spec.no_delete && spec.range.contains(key(it));
            part = from..from + entries[from..].partition_point(is_within);
            2 * part.len() >= entries.len()
        };
        if may_share {
            return Part { bulk: self.clone(), part };
        }
        *steps += part.len();
        let mut copy = Bulk::new(&self.summary.swap);
        part.filter(is_wanted).for_each(|at| copy.push(&self.event(at)));
        let bulk = copy.finish();
        Part { part: 0..bulk.entries().len(), bulk }
    }

    fn event(&self, at: usize) -> Event {
        let Entry { key, sub, prev, .. } = Entry::decode(&self.entries()[at]);
        let revision = self.summary.revision;
        match self.summary.puts.get(&at) {
            Some(put) => put.event().clone(),
            None => Event::Delete { key: self.wire.slice(key), revision, sub, prev },
        }
    }

    /// Returns the offset in `wire` of the event with this index, or the end of `wire` if there is
    /// none.
    fn place(&self, number: usize) -> usize {
        self.entries().get(number).map_or(self.wire.len(), |it| Entry::decode(it).at)
    }
}

/// The events of a [`Bulk`] for one watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    bulk: Arc<Bulk>,
    part: Range<usize>,
}

impl Part {
    pub fn len(&self) -> usize {
        self.part.len()
    }

    pub fn is_empty(&self) -> bool {
        self.part.is_empty() && !self.bulk.summary.is_cut_off
    }

    /// Returns the size of the whole underlying `Bulk`, because the part keeps all of it alive.
    pub fn cost(&self) -> usize {
        if self.bulk.summary.is_cut_off { UNAFFORDABLE } else { self.bulk.cost() }
    }

    /// Returns the events as fields of a watch response.
    pub fn wire(&self) -> Bytes {
        assert!(!self.bulk.summary.is_cut_off, "dropped events are delivered");
        self.bulk.wire.slice(self.bulk.place(self.part.start)..self.bulk.place(self.part.end))
    }

    pub fn events(&self) -> impl Iterator<Item = Arc<Encoded>> {
        assert!(!self.bulk.summary.is_cut_off, "dropped events are delivered");
        self.part.clone().map(|at| {
            let put = self.bulk.summary.puts.get(&at).cloned();
            put.unwrap_or_else(|| Arc::new(Encoded::new(&self.bulk.event(at))))
        })
    }

    /// Returns the first event and all later puts, for callers that do not need every delete.
    pub fn first_and_puts(&self) -> impl Iterator<Item = Arc<Encoded>> {
        let puts = self.bulk.summary.puts.range(self.part.clone());
        let later = puts.filter(|(at, _)| **at > self.part.start).map(|(_, put)| put.clone());
        self.events().take(1).chain(later)
    }
}

#[cfg(test)]
mod tests {
    use mainstay_command::KeyRange;

    use super::*;

    #[test]
    fn without_a_disk_only_a_huge_revision_is_refused_and_never_skipped() {
        let swap = Swap { dir: Some("/dev/null".into()), ..Swap::default() };
        for (events, is_refused) in [(10, false), (24, true), (40, true)] {
            let mut bulk = Bulk::new(&swap);
            for sub in 0..events {
                let key = vec![sub; 1 << 20].into();
                bulk.push(&Event::Delete {
                    key,
                    revision: Revision(2),
                    sub: sub.into(),
                    prev: None,
                });
            }
            let bulk = bulk.finish();
            let elsewhere = WatchSpec::new(KeyRange::One("z".into()));
            assert!(bulk.part(&elsewhere, &mut 0).is_empty());
            let part = bulk.part(&WatchSpec::new(KeyRange::all()), &mut 0);
            assert_eq!((part.is_empty(), part.cost() == UNAFFORDABLE), (false, is_refused));
        }
    }
}
