//! The inputs and outputs of the hub, as plain data.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_budget::Charge;
use mainstay_command::{Event, KeyRange, RangeEnd};
use mainstay_types::Revision;

use super::bulk::Part;
use super::event::Encoded;

/// The memory of a watcher without its keys: its entries in all tables, and its queued reports.
const WATCHER_BYTES: usize = 368;
/// The extra memory of a range watcher, for its node in the interval tree.
const RANGE_BYTES: usize = 128;

/// A client's request for a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchSpec {
    pub range: KeyRange,
    /// The first revision to watch, or 0 for all later changes. It may be in the future.
    pub start: i64,
    /// The id that the client wants. It may be any number, and 0 means that the hub chooses.
    pub id: i64,
    pub no_put: bool,
    pub no_delete: bool,
    /// Whether the client wants progress reports when there are no events.
    pub progress_notify: bool,
    /// Whether the client wants the previous state with each event. `api` reads it.
    pub prev_kv: bool,
    /// Whether the client accepts large responses in several parts. Only `api` uses this.
    pub fragment: bool,
}

impl WatchSpec {
    /// Returns the memory of the watcher in bytes. The index may keep a second copy of its keys.
    pub fn cost(&self) -> usize {
        let (start, end) = self.range.to_wire();
        let range_bytes = if end.is_empty() { 0 } else { RANGE_BYTES };
        WATCHER_BYTES + range_bytes + 2 * (start.len() + end.len())
    }

    /// Copies the keys, so that they do not keep the buffer of their request in memory.
    pub(super) fn detach(&mut self) {
        let copy = |key: &mut Bytes| *key = Bytes::copy_from_slice(key);
        match &mut self.range {
            KeyRange::One(start) | KeyRange::Span { start, end: RangeEnd::Open } => copy(start),
            KeyRange::Span { start, end: RangeEnd::Before(end) } => {
                copy(start);
                copy(end);
            }
        }
    }

    /// Tells whether the filters let an event pass.
    pub(super) fn wants(&self, event: &Event) -> bool {
        match event {
            Event::Put { .. } => !self.no_put,
            Event::Delete { .. } => !self.no_delete,
        }
    }

    /// Watches a range from now on without options.
    #[cfg(test)]
    pub fn new(range: KeyRange) -> Self {
        Self {
            range,
            start: 0,
            id: 0,
            no_put: false,
            no_delete: false,
            progress_notify: false,
            prev_kv: false,
            fragment: false,
        }
    }
}

/// The confirmation of a new watcher. The client must get it before any [`Delivery`] for this
/// watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Registered {
    pub watch_id: i64,
    /// The revision at which it was registered.
    pub revision: Revision,
}

/// Why a watcher was rejected. The response is "created and canceled" with watch id −1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegisterError {
    #[error("the watched range is empty")]
    EmptyRange,
    /// The start revision is negative. etcd responds as if it were compacted, with compact
    /// revision 0.
    #[error("the start revision is negative")]
    NegativeStart,
    #[error("the watch id is in use on this stream")]
    DuplicateId,
    #[error("there is no memory for the watcher")]
    NoMemory,
}

/// One message for the client of a stream. The order of messages must be kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The events of one revision for one watcher, or of several if the watcher is far behind.
    Events {
        watch_id: i64,
        /// The revision for the header. It is at least that of the last event, and below that of
        /// the watcher's next one.
        revision: Revision,
        /// The events in ascending order.
        events: Vec<Arc<Encoded>>,
        /// Whether the client wants the previous states.
        prev_kv: bool,
        /// Whether the client accepts a large response in several parts.
        fragment: bool,
    },
    /// The events of one revision with many changes, for one watcher.
    Bulk {
        watch_id: i64,
        /// The revision for the header.
        revision: Revision,
        part: Part,
        /// Whether the client wants the previous states.
        prev_kv: bool,
        /// Whether the client accepts a large response in several parts.
        fragment: bool,
    },
    /// One watcher has got all events up to a revision.
    Progress { watch_id: i64, revision: Revision },
    /// All watchers of the stream have got all events up to a revision. The message to the client
    /// has watch id −1.
    StreamProgress { revision: Revision },
    /// The history that the watcher needs was compacted, and it gets nothing more. The watcher
    /// exists until its client cancels it. (The message to the client has `canceled` set and header
    /// revision 0.)
    Compacted { watch_id: i64, compact_revision: Revision },
}

impl Delivery {
    /// Returns the same message with a list of its events.
    #[cfg(test)]
    pub fn listed(self) -> Self {
        let Self::Bulk { watch_id, revision, part, prev_kv, fragment } = self else { return self };
        let events = part.events().collect();
        Self::Events { watch_id, revision, events, prev_kv, fragment }
    }

    /// Returns the watcher that it is for; `None` if it is for the whole stream.
    pub fn watch_id(&self) -> Option<i64> {
        match self {
            Self::Events { watch_id, .. }
            | Self::Bulk { watch_id, .. }
            | Self::Progress { watch_id, .. }
            | Self::Compacted { watch_id, .. } => Some(*watch_id),
            Self::StreamProgress { .. } => None,
        }
    }
}

/// The result of [`Hub::take`](super::Hub::take).
#[derive(Debug, Default)]
pub struct Taken {
    /// The messages, in order.
    pub deliveries: Vec<Delivery>,
    /// Whether there are more messages. Take again before waiting to be woken.
    pub more: bool,
    /// The budget reservation for the events in `deliveries`.
    pub charge: Charge,
    /// Set if the stream's next events did not fit in the memory budget. Reserve that much, and
    /// pass it to [`Hub::grant`](super::Hub::grant).
    pub need: Option<Need>,
}

/// The result of [`Hub::ranges`](super::Hub::ranges).
#[derive(Debug)]
pub struct RangePage {
    /// The key range for each watch id.
    pub ranges: Vec<(i64, KeyRange)>,
    /// The watch id at which the next page starts, if there is one.
    pub next: Option<i64>,
}

/// The memory that the next events of a watcher need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Need {
    pub watch_id: i64,
    pub bytes: usize,
}

/// Wakes a task when the hub has work for it. The hub calls it while it is locked, so it must only
/// signal the task, and must not block.
pub trait Wake: Send + Sync {
    /// Signals the task. Several calls may be coalesced into one wake-up.
    fn wake(&self);
}

impl Wake for tokio::sync::Notify {
    fn wake(&self) {
        self.notify_one();
    }
}
