//! A part of the history, in which each watcher finds its events by binary search. The hub is not
//! locked for any of this.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_command::{Event, KeyRange};
use mainstay_runtime::buggify;
use mainstay_runtime::swap::{Spool, Swap};
use mainstay_types::Revision;

use super::bulk::Bulk;
use super::event::Encoded;
use super::queue::{Events, Portion};
use super::spec::WatchSpec;

/// A revision with at least this many events is encoded as one `Bulk`.
const MANY_EVENTS: usize = 2000;
/// A revision whose deleted keys are larger than this is also encoded as one `Bulk`.
const MANY_BYTES: usize = 1 << 20;

/// Returns the event count from which a revision is too large to queue for watchers directly. They
/// read it from the store's history instead, as a [`Bulk`].
pub(super) fn many_events() -> usize {
    buggify!("hub_has_many_events", 1, MANY_EVENTS)
}

/// A part of the history. It contains all changes from the requested revision up to but not
/// including `next`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CatchUpBatch {
    /// The changes in their order. The revisions are complete.
    changes: Vec<(Revision, Change)>,
    /// The single events, ordered by key.
    by_key: Vec<Indexed>,
    /// The indexes of the `Change::Many` items in `changes`.
    bulks: Vec<usize>,
    /// The memory of the events in bytes.
    pub(super) cost: usize,
    /// Whether some events are in a temporary file.
    pub(super) is_swapped: bool,
    /// The first revision that is not covered.
    pub(super) next: Revision,
    /// The store's compact revision. A watcher that needs older events is cancelled, unless it
    /// holds a history guard (`guards.rs`).
    pub(super) compact: Revision,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Change {
    One(Arc<Encoded>),
    Many(Arc<Bulk>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Indexed {
    event: Arc<Encoded>,
    /// The event's index in `CatchUpBatch::changes`.
    at: usize,
}

impl Indexed {
    fn key(&self) -> &Bytes {
        self.event.event().key()
    }
}

/// The limits for [`CatchUpBatch::select`], which decrements `room` and `steps`.
pub(super) struct Allowance {
    /// The bytes that may still be selected. At 0, selection stops at the next revision boundary.
    pub room: usize,
    /// The number of events that may still be examined. It is checked only between watchers, so it
    /// is a soft limit.
    pub steps: usize,
}

/// Builds a `CatchUpBatch`. It encodes events as they are read, so that a huge revision is never
/// held as a `Vec<Event>`.
pub struct BatchBuilder {
    batch: CatchUpBatch,
    /// The event count from which a revision is encoded as one `Bulk`.
    many: usize,
    /// The revision being added. Its events collect in `few`, and move to `bulk` when their number
    /// reaches the threshold `many`.
    revision: Revision,
    few: Vec<Event>,
    bulk: Option<Bulk<Spool>>,
    /// The size of the keys that the revision has deleted.
    deleted_bytes: usize,
    swap: Swap,
}

impl BatchBuilder {
    pub fn new(swap: Swap) -> Self {
        Self {
            batch: CatchUpBatch::default(),
            many: many_events(),
            revision: Revision(0),
            few: Vec::new(),
            bulk: None,
            deleted_bytes: 0,
            swap,
        }
    }

    /// Adds the next event of the history.
    pub fn push(&mut self, event: Event) {
        if event.revision() != self.revision {
            self.end_revision();
            self.revision = event.revision();
            self.deleted_bytes = 0;
        }
        if let Event::Delete { key, .. } = &event {
            self.deleted_bytes += key.len();
        }
        self.few.push(event);
        if self.bulk.is_some() || self.few.len() >= self.many || self.deleted_bytes > MANY_BYTES {
            let bulk = self.bulk.get_or_insert_with(|| Bulk::new(&self.swap));
            self.few.drain(..).for_each(|event| bulk.push(&event));
        }
    }

    /// Moves the events of the current revision into the batch.
    fn end_revision(&mut self) {
        let batch = &mut self.batch;
        if let Some(bulk) = self.bulk.take().map(Bulk::finish) {
            batch.cost += bulk.cost();
            batch.is_swapped |= bulk.is_swapped();
            batch.bulks.push(batch.changes.len());
            batch.changes.push((self.revision, Change::Many(bulk)));
        }
        for event in self.few.drain(..) {
            let event = Arc::new(Encoded::new(&event));
            batch.cost += event.cost();
            batch.by_key.push(Indexed { event: event.clone(), at: batch.changes.len() });
            batch.changes.push((self.revision, Change::One(event)));
        }
    }

    /// Returns the batch, which ends before the revision `next`.
    pub fn finish(mut self, next: Revision) -> CatchUpBatch {
        self.end_revision();
        self.batch.by_key.sort_by(|a, b| a.key().cmp(b.key()));
        CatchUpBatch { next, ..self.batch }
    }
}

impl CatchUpBatch {
    /// Makes a batch from whole revisions.
    pub fn new(revisions: Vec<(Revision, Vec<Event>)>, next: Revision) -> Self {
        let mut builder = BatchBuilder::new(Swap::default());
        revisions.into_iter().flat_map(|(_, events)| events).for_each(|event| builder.push(event));
        builder.finish(next)
    }

    /// Records the store's compact revision. The batch may start below it if the compacted rows
    /// have not been deleted yet.
    #[must_use]
    pub fn compacted_at(self, compact: Revision) -> Self {
        Self { compact, ..self }
    }

    /// Selects the events that match `spec` from the revision `from` on, until `allowance` runs
    /// out. Returns them grouped into messages, and the revision at which the watcher continues.
    ///
    /// Each revision gets a message of its own, unless `merge_bytes` lets a message take further
    /// revisions until it has that size.
    pub(super) fn select(
        &self,
        spec: &WatchSpec,
        from: Revision,
        merge_bytes: Option<usize>,
        allowance: &mut Allowance,
    ) -> (Vec<Portion>, Revision) {
        // Find the events in the watched range by binary search, then restore revision order.
        let within = self.events_within(&spec.range);
        let mut steps = within.len() + self.bulks.len();
        let wanted = within.iter().filter(|it| spec.wants(it.event.event())).map(|it| it.at);
        let mut places: Vec<_> = wanted.chain(self.bulks.iter().copied()).collect();
        places.sort_unstable();

        let mut portions = Vec::<Portion>::new();
        let mut previous = None;
        let mut next = self.next;
        for at in places {
            let (revision, change) = &self.changes[at];
            let revision = *revision;
            if revision < from {
                continue;
            }
            let begins_revision = previous != Some(revision);
            previous = Some(revision);
            if begins_revision && allowance.room == 0 {
                next = revision;
                break;
            }

            let cost = match (change, portions.last_mut()) {
                // Extend the last portion, unless it is full and a new revision begins.
                (
                    Change::One(event),
                    Some(Portion { events: Events::Few(events), through, cost, .. }),
                ) if !begins_revision || merge_bytes.is_some_and(|full| *cost < full) => {
                    events.push(event.clone());
                    *through = revision;
                    *cost += event.charged(spec.prev_kv);
                    event.charged(spec.prev_kv)
                }
                (Change::One(event), _) => {
                    let events = Events::Few(vec![event.clone()]);
                    let cost = event.charged(spec.prev_kv);
                    portions.push(Portion { events, first: revision, through: revision, cost });
                    cost
                }
                (Change::Many(bulk), _) => {
                    let part = bulk.part(spec, &mut steps);
                    let cost = part.cost();
                    if !part.is_empty() {
                        let events = Events::Many(part);
                        portions.push(Portion { events, first: revision, through: revision, cost });
                    }
                    cost
                }
            };
            allowance.room = allowance.room.saturating_sub(cost);
        }
        // etcd sends history with the store's revision in the header. We get as close to that as we
        // can without passing an event, because some clients resume after the header's revision.
        if merge_bytes.is_some()
            && let Some(last) = portions.last_mut()
        {
            last.through = Revision(next.0 - 1);
        }
        mainstay_runtime::work::count(steps);
        allowance.steps = allowance.steps.saturating_sub(steps);
        (portions, next)
    }

    /// Returns the single events whose keys are in `range`, ordered by key.
    fn events_within(&self, range: &KeyRange) -> &[Indexed] {
        let start = self.by_key.partition_point(|it| it.key() < range.start());
        let later = &self.by_key[start..];
        let count = later.partition_point(|it| range.contains(it.key()));
        &later[..count]
    }
}
