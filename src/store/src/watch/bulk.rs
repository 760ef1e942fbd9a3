//! The deletes of one revision that has many.
//!
//! One request may delete hundreds of thousands of keys. Nobody should wait while somebody looks at each of them: neither those
//! who need the hub, nor the clients on the thread that writes the responses. So the thread that reads the history encodes
//! all these events one after the other, and a watcher gets a part of the result.
//!
//! Invariant: the keys are ascending. So the events of a watcher are next to each other.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mainstay_types::Revision;

use super::event::{Encoded, append};
use crate::command::{Event, KeyRange, RangeEnd, RowId};

/// Encoded events of a watch response.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Bulk {
    revision: Revision,
    wire: Bytes,
    deletes: Vec<Delete>,
}

#[derive(Debug, PartialEq, Eq)]
struct Delete {
    /// The place of the event in `wire`, with its tag and length.
    at: usize,
    /// The place of the key in `wire`.
    key: Range<usize>,
    sub: u32,
    prev: Option<RowId>,
}

impl Bulk {
    /// Encodes events. Returns `None` if they are not the deletes of ascending keys.
    pub fn new(events: &[Event]) -> Option<Self> {
        let is_delete = |event: &Event| matches!(event, Event::Delete { .. });
        if !events.iter().all(is_delete) || !events.is_sorted_by(|a, b| a.key() < b.key()) {
            return None;
        }
        let bytes: usize = events.iter().map(|event| event.key().len() + 24).sum();
        let (mut wire, mut deletes) = (BytesMut::with_capacity(bytes), Vec::new());
        deletes.reserve_exact(events.len());
        for event in events {
            let at = wire.len();
            let key = append(event, &mut wire);
            deletes.push(Delete { at, key, sub: event.sub(), prev: event.prev() });
        }
        let revision = events.first()?.revision();
        Some(Self { revision, wire: wire.freeze(), deletes })
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the events of a range of keys.
    pub fn part(self: &Arc<Self>, range: &KeyRange) -> Part {
        let before =
            |key: &[u8]| self.deletes.partition_point(|it| &self.wire[it.key.clone()] < key);
        let part = match range {
            KeyRange::One(key) => {
                let from = before(key);
                let found =
                    self.deletes.get(from).is_some_and(|it| self.wire[it.key.clone()] == **key);
                from..from + usize::from(found)
            }
            KeyRange::Span { start, end } => {
                let to = match end {
                    RangeEnd::Before(end) => before(end),
                    RangeEnd::Open => self.deletes.len(),
                };
                before(start)..to
            }
        };
        Part { bulk: self.clone(), part }
    }
}

/// The events of a [`Bulk`] for one watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    bulk: Arc<Bulk>,
    part: Range<usize>,
}

impl Part {
    /// Returns the number of events.
    pub fn len(&self) -> usize {
        self.part.len()
    }

    /// Tells whether there is no event.
    pub fn is_empty(&self) -> bool {
        self.part.is_empty()
    }

    pub(super) fn revision(&self) -> Revision {
        self.bulk.revision
    }

    pub(super) fn cost(&self) -> usize {
        self.wire().len()
    }

    /// Returns the events as fields of a watch response.
    pub fn wire(&self) -> Bytes {
        self.bulk.wire.slice(self.place(self.part.start)..self.place(self.part.end))
    }

    fn place(&self, number: usize) -> usize {
        self.bulk.deletes.get(number).map_or(self.bulk.wire.len(), |it| it.at)
    }

    /// Returns each event.
    pub fn events(&self) -> impl Iterator<Item = Encoded> {
        self.bulk.deletes[self.part.clone()].iter().map(|it| {
            Encoded::new(&Event::Delete {
                key: self.bulk.wire.slice(it.key.clone()),
                revision: self.bulk.revision,
                sub: it.sub,
                prev: it.prev,
            })
        })
    }
}
