//! Gives history to unsynced watchers, until they are synced.
//!
//! This takes three steps, so that the hub is locked only for a slice of watchers. [`Hub::plan`]
//! chooses them, and the revision from which history is needed. The caller reads the history, and
//! [`Plan::select`] finds the events of each watcher. [`Hub::supply`] queues them. One read serves
//! all streams that need any part of it.
//!
//! Every second plan continues a *shared pass* over the history, at the lowest revision that any
//! stream needs. Other watchers join the pass when it reaches their revision. So however their
//! revisions differ, the history is read about twice.
//!
//! The other plans serve the streams round-robin, and each such plan is a stream's *turn*. Half of
//! them prefer a stream that has only just fallen behind, because one read is usually enough for
//! it. The turns of a stream alternate between its watcher with the lowest `next` and the one with
//! the highest. So new watchers and a watcher that begins at revision 1 cannot starve each other.
//!
//! Between the steps, other things can happen. None of them is a problem, because history never
//! changes and is only removed from its beginning:
//! - New revisions are published. The watcher may stay unsynced. Or it may get more revisions than
//!   the hub knows, and its `next` then prevents a second delivery.
//! - The store is compacted. The history was already read.
//! - A snapshot is installed. The history from the old store is the same.
//! - A watcher is cancelled, or loses queued events. It then gets nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use mainstay_runtime::buggify;
use mainstay_types::Revision;

use super::batch::{Allowance, CatchUpBatch};
use super::guards::GuardHistory;
use super::hub::{Hub, State, Stream, StreamId};
use super::index::WatcherKey;
use super::queue::{ITEM_BYTES, Item, Portion};
use super::spec::{Need, WatchSpec};

/// A read of the history usually has this many revisions. A plan leaves out the watchers that need
/// later ones.
const READ_REVISIONS: i64 = 1000;

/// A stream's sort key in the round-robin queue: `false` if it has only just fallen behind,
/// followed by a sequence number.
pub(super) type QueuePosition = (bool, u64);

/// The round-robin queue of the streams that are ready to receive history.
#[derive(Default)]
pub(super) struct CatchUpQueue {
    streams: BTreeMap<QueuePosition, StreamId>,
    /// The same streams by the lowest revision that they need.
    by_revision: BTreeSet<(Revision, StreamId)>,
    tickets: u64,
    /// The number of plans so far.
    plans: u64,
}

impl CatchUpQueue {
    /// Enqueues or dequeues a stream, depending on whether it is ready for history. `is_fresh`
    /// means that it has only just fallen behind. Returns whether it was newly enqueued.
    pub(crate) fn file(&mut self, id: StreamId, stream: &mut Stream, is_fresh: bool) -> bool {
        let lowest = stream.unsynced.first().filter(|_| stream.waits()).map(|(next, _)| *next);
        if let Some(old) = std::mem::replace(&mut stream.lowest, lowest) {
            self.by_revision.remove(&(old, id));
        }
        self.by_revision.extend(lowest.map(|lowest| (lowest, id)));
        if !stream.waits() {
            self.remove(stream);
        } else if stream.turn.is_none() {
            self.tickets += 1;
            self.streams.insert(*stream.turn.insert((!is_fresh, self.tickets)), id);
            return true;
        }
        false
    }

    fn remove(&mut self, stream: &mut Stream) {
        if let Some(turn) = stream.turn.take() {
            self.streams.remove(&turn);
        }
    }
}

/// A cached batch with a huge revision. The streams that need it get their memory one after the
/// other, and reading it again for each of them would be costly.
pub(super) struct Kept {
    batch: Arc<CatchUpBatch>,
    from: Revision,
    /// The key of the first watcher registered after the batch was planned. Watchers from this key
    /// on must not use the batch, because their clients may know of a later compaction.
    younger: WatcherKey,
}

impl Kept {
    pub(crate) fn cost(&self) -> usize {
        self.batch.cost
    }
}

/// The watchers that get history next.
#[derive(Debug)]
pub struct Plan {
    /// The revision from which history is needed.
    pub from: Revision,
    /// The streams in their order, each with the bytes that it may get and with its watchers.
    streams: Vec<(StreamId, usize, Vec<Planned>)>,
    portion_bytes: usize,
    steps: usize,
    /// Whether the plan is part of the shared pass, in which streams keep their round-robin
    /// position.
    is_shared: bool,
    /// The key that the next registered watcher will get. See `Kept::younger`.
    younger: WatcherKey,
}

#[derive(Debug)]
struct Planned {
    key: WatcherKey,
    next: Revision,
    spec: WatchSpec,
}

/// The history for the watchers of a plan.
#[derive(Debug)]
pub struct Supply {
    streams: Vec<(StreamId, Vec<Share>)>,
    is_shared: bool,
    /// The compact revision.
    compact: Revision,
}

/// The history for one watcher.
#[derive(Debug)]
struct Share {
    key: WatcherKey,
    from: Revision,
    portions: Vec<Portion>,
    /// The first revision that is not covered.
    next: Revision,
}

impl Plan {
    /// Finds the events of each watcher in the history that was read. If that history was
    /// compacted, the error contains the compact revision.
    pub fn select(self, history: Result<&CatchUpBatch, Revision>) -> Supply {
        let (compact, end) =
            history.map_or_else(|compact| (compact, compact), |it| (it.compact, it.next));
        assert!(end > self.from, "history from {} covers nothing", self.from);
        let mut allowance =
            Allowance { room: 0, portion_bytes: self.portion_bytes, steps: self.steps };
        let mut streams = Vec::new();
        for (id, room, watchers) in self.streams {
            allowance.room = room;
            let mut shares = Vec::new();
            for Planned { key, next: from, spec } in watchers {
                if from >= end || allowance.room == 0 || allowance.steps == 0 {
                    break;
                }
                let (portions, next) = match history {
                    Ok(batch) => batch.select(&spec, from, &mut allowance),
                    Err(_) => (Vec::new(), from),
                };
                shares.push(Share { key, from, portions, next });
            }
            if !shares.is_empty() {
                streams.push((id, shares));
            }
        }
        Supply { streams, is_shared: self.is_shared, compact }
    }
}

impl Hub {
    /// Sets the callback that protects history from compaction for watchers that fall behind.
    pub fn guard_history_with(&mut self, guard_history: GuardHistory) {
        self.guards.source = Some(guard_history);
    }

    /// Drops the history guards that already existed at the previous call, and the cached batch.
    /// Call this at regular intervals.
    pub fn expire_guards(&mut self) {
        self.guards.expire();
        self.kept = None;
        self.forget_taken();
    }

    /// Chooses the watchers that get history next. Returns `None` if no watcher can get any.
    pub fn plan(&mut self) -> Option<Plan> {
        let CatchUpQueue { streams: turns, by_revision, plans, .. } = &mut self.turns;
        *plans += u64::from(!turns.is_empty()) + u64::from(buggify!("hub_serves_another_first"));
        // Even plans continue the shared pass. Odd plans are round-robin, and start alternately at
        // the streams that have just fallen behind and at the others.
        let (is_shared, first) = (*plans % 2 == 0, (*plans % 4 == 3, 0));
        let order: &mut dyn Iterator<Item = &StreamId> = if is_shared {
            &mut by_revision.iter().map(|(_, id)| id)
        } else {
            &mut turns.range(first..).chain(turns.range(..first)).map(|(_, id)| id)
        };
        let (mut from, mut streams, mut left) = (None, Vec::new(), self.options.slice);
        for id in order.take(self.options.slice) {
            let stream = &self.streams[id];
            // The shared pass starts at the watcher that is furthest behind. But if the stream has
            // `credit`, that memory was reserved for the watcher that `deepest_next` selects.
            let is_deepest = stream.deepest_next || (is_shared && stream.credit.bytes() == 0);
            let due = if is_deepest { stream.unsynced.first() } else { stream.unsynced.last() };
            let (due, _) = *due.expect("the stream waits");
            let from = *from.get_or_insert(due);
            let end = Revision(from.0 + READ_REVISIONS);
            if !(from..end).contains(&due) {
                continue;
            }
            let watchers = stream.unsynced.range((due, 0)..(end, 0));
            let planned = |&(next, key): &(_, _)| Planned {
                key,
                next,
                spec: self.watchers.get(key).spec.clone(),
            };
            let watchers: Vec<_> =
                watchers.take(left.min(self.options.slice.div_ceil(4))).map(planned).collect();
            left -= watchers.len();
            let room = self.options.stream_bytes.saturating_sub(stream.queue.sums().history_bytes);
            streams.push((*id, buggify!("hub_holds_little_history", 1, room.max(1)), watchers));
            if left == 0 {
                break;
            }
        }
        let (portion_bytes, steps) = (self.options.stream_bytes / 32, 2 * self.steps_max());
        Some(Plan {
            from: from?,
            streams,
            portion_bytes,
            steps,
            is_shared,
            younger: self.next_watcher,
        })
    }

    /// Queues the history for the watchers of a plan. A stream that was served round-robin moves to
    /// the back of the queue.
    pub fn supply(&mut self, supply: Supply) {
        for (id, shares) in supply.streams {
            let Some(stream) = self.streams.get_mut(&id).filter(|it| !it.closed) else { continue };
            let is_turn = !supply.is_shared || stream.credit.bytes() > 0;
            stream.queue.charge.merge(stream.credit.split(usize::MAX));
            let before = stream.queue.items().len();
            let need = shares.into_iter().find_map(|share| self.hand_out(share, supply.compact));
            let stream = self.streams.get_mut(&id).expect("the stream is open");
            // If nothing was queued for lack of memory, `deepest_next` must select the same watcher
            // next time.
            let is_served = need.is_none() || stream.queue.items().len() > before;
            if is_turn {
                stream.deepest_next ^= is_served;
                self.turns.remove(stream);
            } else {
                stream.deepest_next |= !is_served;
            }
            stream.full = stream.queue.sums().history_bytes >= self.options.stream_bytes;
            stream.need = need;
            if need.is_some() {
                stream.wake();
            }
            stream.queue.shrink();
            self.turns.file(id, stream, false);
        }
    }

    /// Queues the history for one watcher, as far as the memory budget allows. If the budget runs
    /// out, returns the memory that the next portion needs.
    fn hand_out(&mut self, share: Share, compact: Revision) -> Option<Need> {
        let Share { key, from, portions, mut next } = share;
        let watcher =
            self.watchers.find(key).filter(|it| it.state == State::Unsynced && it.next == from)?;
        let stream = self.streams.get_mut(&watcher.stream).expect("the stream is open");
        if from < compact && !self.guards.holds(watcher.guard) {
            // Cancel the watcher through the queue. Later progress reports then arrive after the
            // cancellation, so the client cannot apply them to this watcher.
            stream.push(Item::Compacted { watcher: key, compact }, &mut self.ring);
            self.set_state(key, State::Compacted, from);
            return None;
        }
        let mut need = None;
        for mut portion in portions {
            let bytes = portion.cost + ITEM_BYTES;
            if !stream.queue.make_room(bytes) {
                (need, next) = (Some(Need { watch_id: watcher.spec.id, bytes }), portion.first);
                break;
            }
            watcher.quiet = false;
            portion.known = portion.known.max(self.revision);
            stream.push(Item::History { watcher: key, portion: Box::new(portion) }, &mut self.ring);
        }
        self.continue_at(key, next);
        // A watcher that is synced now gets the rest from the ring, so it needs no memory for
        // history.
        need.filter(|_| next <= self.revision)
    }

    /// Marks the history of the plan's first watcher as unreadable, and wakes its stream to cancel
    /// it.
    fn give_up(&mut self, plan: &Plan) {
        let Some((id, _, watchers)) = plan.streams.first() else { return };
        let Some(stream) = self.streams.get_mut(id) else { return };
        stream.unreadable = watchers.first().map(|watcher| watcher.key);
        stream.wake();
        self.turns.file(*id, stream, false);
    }

    /// Ends the watcher of a stream whose history cannot be read, and returns its id. Call this
    /// after each [`Hub::take`].
    pub fn cancel_unreadable(&mut self, id: StreamId) -> Option<i64> {
        let key = self.streams.get_mut(&id)?.unreadable.take()?;
        self.after_taking(id);
        let watch_id = self.watchers.find(key)?.spec.id;
        self.cancel(id, watch_id).then_some(watch_id)
    }

    /// Returns the cached batch if it can serve the plan, and removes from the plan the watchers
    /// that are too new for it. Otherwise, drops the batch.
    fn kept_for(&mut self, plan: &mut Plan) -> Option<Arc<CatchUpBatch>> {
        let kept = self.kept.take().filter(|it| (it.from..it.batch.next).contains(&plan.from))?;
        let (_, _, first) = plan.streams.first()?;
        first.first().filter(|watcher| watcher.key < kept.younger)?;
        for (_, _, watchers) in &mut plan.streams {
            watchers.retain(|watcher| watcher.key < kept.younger);
        }
        Some(self.kept.insert(kept).batch.clone())
    }
}

/// Does one round: a bounded part of the hub's deferred work, and one cycle of plan, read and
/// supply. Returns `false` if there was nothing to do. The caller loops until it gets `false`, and
/// then sleeps until it is woken.
///
/// `read` gets a revision and returns at least one whole revision of history from there on. If the
/// compact revision is higher, it returns that instead. If the history is damaged, it returns a
/// batch that ends where it begins. The watcher then ends, because it must not skip a revision.
pub fn catch_up(
    hub: &Mutex<Hub>,
    read: impl FnOnce(Revision) -> Result<CatchUpBatch, Revision>,
) -> bool {
    let lock = || hub.lock().expect("nobody panicked while holding the hub");
    let mut locked = lock();
    let has_tidied = locked.tidy();
    let Some(mut plan) = locked.plan() else { return has_tidied };
    let kept = locked.kept_for(&mut plan);
    drop(locked);
    let (from, younger, is_new) = (plan.from, plan.younger, kept.is_none());
    let history = kept.map_or_else(|| read(from).map(Arc::new), Ok);
    if history.as_ref().is_ok_and(|batch| batch.next == from) {
        lock().give_up(&plan);
        return true;
    }
    let supply = plan.select(history.as_deref().map_err(|compact| *compact));
    let mut locked = lock();
    locked.supply(supply);
    if let Ok(batch) = &history
        && batch.cost > 2 * locked.options.stream_bytes
        && is_new
    {
        locked.kept = Some(Kept { batch: batch.clone(), from, younger });
    }
    locked.forget_taken();
    true
}
