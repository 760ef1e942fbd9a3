//! The events of one very large revision, encoded in one buffer.
//!
//! One request may delete hundreds of thousands of keys. Handling each event must block neither the
//! hub's lock nor a serving thread. So the thread that reads the history encodes all these events
//! back to back, and each watcher gets a part of the result. That also needs much less memory.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mainstay_command::{Event, RowId};
use mainstay_types::Revision;

use super::event::{Encoded, append};
use super::spec::WatchSpec;

/// The events of one very large revision, encoded back to back as in a watch response. The buffer
/// type `W` is [`BytesMut`] while events are added.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Bulk<W = Bytes> {
    revision: Revision,
    wire: W,
    entries: Vec<Entry>,
    /// Whether there is a put, or a key out of ascending order. If not, each watcher's events are
    /// contiguous and can be found by binary search.
    is_mixed: bool,
    /// The memory of the puts in `entries`.
    puts_cost: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    /// The offset in `wire` at which the event's tag and length begin.
    at: usize,
    /// The byte range of the key in `wire`.
    key: Range<usize>,
    sub: u32,
    prev: Option<RowId>,
    /// A separate copy of the event if it is a put. That is affordable, because the request size
    /// limits the number of puts. Deletes are rebuilt from the other fields.
    put: Option<Arc<Encoded>>,
}

impl Bulk<BytesMut> {
    /// Appends the next event of the revision.
    pub(crate) fn push(&mut self, event: &Event) {
        let put = matches!(event, Event::Put { .. }).then(|| Arc::new(Encoded::new(event)));
        let (at, key) = (self.wire.len(), append(event, &mut self.wire));
        self.revision = event.revision();
        self.add(Entry { at, key, sub: event.sub(), prev: event.prev(), put });
    }

    /// Adds the entry for the last event in `wire`.
    fn add(&mut self, entry: Entry) {
        let key = |entry: &Entry| &self.wire[entry.key.clone()];
        self.is_mixed |=
            entry.put.is_some() || self.entries.last().is_some_and(|last| key(last) >= key(&entry));
        self.puts_cost += entry.put.as_ref().map_or(0, |put| put.cost());
        self.entries.push(entry);
    }

    pub(crate) fn finish(self) -> Arc<Bulk> {
        let Self { revision, wire, mut entries, is_mixed, puts_cost } = self;
        let mut wire = Vec::from(wire);
        wire.shrink_to_fit();
        entries.shrink_to_fit();
        Arc::new(Bulk { revision, wire: wire.into(), entries, is_mixed, puts_cost })
    }
}

impl Bulk {
    /// Returns the memory in bytes.
    pub(crate) fn cost(&self) -> usize {
        self.wire.len() + self.entries.len() * size_of::<Entry>() + self.puts_cost
    }

    /// Returns the events that match `spec`, and adds the number of examined events to `steps`. The
    /// result shares this buffer if all events match, or at least half of them for sorted deletes.
    /// Otherwise, the matches are copied, so that they do not keep the whole buffer alive.
    pub(crate) fn part(self: &Arc<Self>, spec: &WatchSpec, steps: &mut usize) -> Part {
        let key = |entry: &Entry| &self.wire[entry.key.clone()];
        let is_wanted = |entry: &Entry| {
            let is_filtered = if entry.put.is_some() { spec.no_put } else { spec.no_delete };
            !is_filtered && spec.range.contains(key(entry))
        };
        let mut part = 0..self.entries.len();
        let may_share = if self.is_mixed {
            *steps += part.len();
            self.entries.iter().all(is_wanted)
        } else {
            let from = self.entries.partition_point(|it| key(it) < spec.range.start());
            part = from..from + self.entries[from..].partition_point(is_wanted);
            2 * part.len() >= self.entries.len()
        };
        if may_share {
            return Part { bulk: self.clone(), part };
        }
        *steps += part.len();
        let mut copy = Bulk::<BytesMut> { revision: self.revision, ..Bulk::default() };
        for number in part.filter(|number| is_wanted(&self.entries[*number])) {
            let (entry, at) = (&self.entries[number], copy.wire.len());
            copy.wire.extend_from_slice(&self.wire[entry.at..self.place(number + 1)]);
            let key = entry.key.start - entry.at + at..entry.key.end - entry.at + at;
            copy.add(Entry { at, key, ..entry.clone() });
        }
        Part { part: 0..copy.entries.len(), bulk: copy.finish() }
    }

    /// Returns the offset in `wire` of the event with this index, or the end of `wire` if there is
    /// none.
    fn place(&self, number: usize) -> usize {
        self.entries.get(number).map_or(self.wire.len(), |it| it.at)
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
        self.part.is_empty()
    }

    /// Returns the size of the whole underlying `Bulk`, because the part keeps all of it alive.
    pub fn cost(&self) -> usize {
        self.bulk.cost()
    }

    /// Returns the events as fields of a watch response.
    pub fn wire(&self) -> Bytes {
        self.bulk.wire.slice(self.bulk.place(self.part.start)..self.bulk.place(self.part.end))
    }

    pub fn events(&self) -> impl Iterator<Item = Arc<Encoded>> {
        self.bulk.entries[self.part.clone()].iter().map(|it| {
            it.put.clone().unwrap_or_else(|| {
                Arc::new(Encoded::new(&Event::Delete {
                    key: self.bulk.wire.slice(it.key.clone()),
                    revision: self.bulk.revision,
                    sub: it.sub,
                    prev: it.prev,
                }))
            })
        })
    }

    /// Returns the first event and all later puts, for callers that do not need every delete.
    pub fn first_and_puts(&self) -> impl Iterator<Item = Arc<Encoded>> {
        let later = self.bulk.entries[self.part.clone()].iter().skip(1);
        self.events().take(1).chain(later.filter_map(|it| it.put.clone()))
    }
}
