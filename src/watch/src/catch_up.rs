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

/// The usual number of revisions in one read of the history. A plan skips watchers that start at
/// least this far after the read does, because the read would not reach them.
const READ_REVISIONS: i64 = 1000;

/// With more watchers, reading all events is cheaper than comparing each key with each watcher.
const COMPARED_WATCHERS_MAX: usize = 32;

/// A stream's sort key in the round-robin queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueuePosition {
    /// `false` sorts first, so streams that have only just fallen behind come before all others.
    was_behind: bool,
    /// Keeps each of these two classes in FIFO order.
    ticket: u64,
}

/// The round-robin queue of the streams that are ready to receive history.
#[derive(Default)]
pub(super) struct CatchUpQueue {
    streams: BTreeMap<QueuePosition, StreamId>,
    /// The same streams by the lowest revision that they need.
    by_revision: BTreeSet<(Revision, StreamId)>,
    /// The last `QueuePosition::ticket`.
    tickets: u64,
    /// Counts the plans, so that `Hub::plan` can alternate between the two orders above.
    plans: u64,
}

impl CatchUpQueue {
    /// Enqueues or dequeues a stream, depending on whether it is ready for history. `is_fresh`
    /// means that it has only just fallen behind. Returns whether it was newly enqueued.
    pub(crate) fn requeue(&mut self, id: StreamId, stream: &mut Stream, is_fresh: bool) -> bool {
        if let Some(old) = stream.lowest.take() {
            self.by_revision.remove(&(old, id));
        }
        if !stream.waits() {
            self.remove(stream);
            return false;
        }

        let &(lowest, _) = stream.unsynced.first().expect("the stream waits");
        stream.lowest = Some(lowest);
        self.by_revision.insert((lowest, id));
        if stream.turn.is_some() {
            return false;
        }

        self.tickets += 1;
        let position = QueuePosition { was_behind: !is_fresh, ticket: self.tickets };
        stream.turn = Some(position);
        self.streams.insert(position, id);
        true
    }

    fn remove(&mut self, stream: &mut Stream) {
        if let Some(turn) = stream.turn.take() {
            self.streams.remove(&turn);
        }
    }
}

/// A cached batch of history that is very large. Streams are granted the memory for it one after
/// the other, and without the cache each of them would cause another read.
pub(super) struct Kept {
    batch: Arc<CatchUpBatch>,
    from: Revision,
    /// Watchers with this key or a higher one were registered after the read was planned. They must
    /// not use the batch, because their start revision may have been compacted in between.
    younger: WatcherKey,
}

impl Kept {
    /// Returns the memory of the cached batch in bytes.
    pub(crate) fn cost(&self) -> usize {
        self.batch.cost
    }
}

/// The unsynced watchers that the next read of the history will serve.
#[derive(Debug)]
pub struct Plan {
    /// The revision from which history is needed.
    pub from: Revision,
    /// The streams in serving order.
    streams: Vec<PlannedStream>,
    steps: usize,
    /// Whether the streams were chosen by the lowest needed revision instead of round-robin. They
    /// then keep their round-robin position.
    is_shared: bool,
    /// The key that the next registered watcher will get. If the batch is cached, only watchers
    /// with lower keys may use it.
    younger: WatcherKey,
}

#[derive(Debug)]
struct PlannedStream {
    id: StreamId,
    /// The bytes of history that the stream may receive.
    room: usize,
    watchers: Vec<Planned>,
}

#[derive(Debug)]
struct Planned {
    key: WatcherKey,
    next: Revision,
    spec: WatchSpec,
    /// The size up to which several revisions share a message, if they may.
    merge_bytes: Option<usize>,
}

/// The events that `Plan::select` has found for each watcher, ready for `Hub::supply` to queue.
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
    /// The revision at which the watcher continues after `portions`.
    next: Revision,
}

impl Plan {
    /// Returns `false` if no planned watcher needs the events of `key`.
    pub fn may_want(&self, key: &[u8]) -> bool {
        let mut watchers = self.streams.iter().flat_map(|it| &it.watchers).enumerate();
        watchers.any(|(count, it)| count == COMPARED_WATCHERS_MAX || it.spec.range.contains(key))
    }

    /// Finds the events of each planned watcher in `history`. Pass `Err(compact_revision)` if the
    /// read failed because `self.from` is compacted.
    pub fn select(self, history: Result<&CatchUpBatch, Revision>) -> Supply {
        let compact = history.map_or_else(|compact| compact, |batch| batch.compact);
        let end = history.map_or(compact, |batch| batch.next);
        assert!(end > self.from, "history from {} covers nothing", self.from);
        let mut allowance = Allowance { room: 0, steps: self.steps };
        let mut streams = Vec::new();
        for PlannedStream { id, room, watchers } in self.streams {
            allowance.room = room;
            let mut shares = Vec::new();
            for Planned { key, next: from, spec, merge_bytes } in watchers {
                if from >= end || allowance.room == 0 || allowance.steps == 0 {
                    break;
                }
                let (portions, next) = match history {
                    Ok(batch) => batch.select(&spec, from, merge_bytes, &mut allowance),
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

    /// Ends the compaction protection of watchers that have had it since before the previous call.
    /// Also drops the cached batch of history. Call this at regular intervals.
    pub fn expire_guards(&mut self) {
        self.guards.expire();
        self.kept = None;
        self.forget_taken();
    }

    /// Chooses the unsynced watchers to serve next, and the revision from which to read history for
    /// them. Returns `None` if no stream is ready for history.
    pub fn plan(&mut self) -> Option<Plan> {
        let CatchUpQueue { streams: turns, by_revision, plans, .. } = &mut self.turns;
        if !turns.is_empty() {
            *plans += 1;
        }
        if buggify!("hub_serves_another_first") {
            *plans += 1;
        }

        // Even-numbered plans serve the streams that are furthest behind. Odd-numbered plans go
        // round-robin, from the queue position `first`. That position alternates between the
        // streams that have just fallen behind and the others.
        let is_shared = *plans % 2 == 0;
        let first = QueuePosition { was_behind: *plans % 4 == 3, ticket: 0 };
        let order: &mut dyn Iterator<Item = &StreamId> = if is_shared {
            &mut by_revision.iter().map(|(_, id)| id)
        } else {
            &mut turns.range(first..).chain(turns.range(..first)).map(|(_, id)| id)
        };

        let message_bytes = self.options.stream_bytes / 8;
        let mut from = None;
        let mut streams = Vec::new();
        let mut left = self.options.slice;
        for id in order.take(self.options.slice) {
            let stream = &self.streams[id];
            let due = due_revision(stream, is_shared);
            // The first stream decides where the read starts. Others join if it covers them.
            let from = *from.get_or_insert(due);
            let end = Revision(from.0 + READ_REVISIONS);
            if !(from..end).contains(&due) {
                continue;
            }

            let is_congested = stream.queue.items().len() >= self.options.far_behind_items;
            let most = left.min(self.options.slice.div_ceil(4));
            let covered = stream.unsynced.range((due, 0)..(end, 0)).take(most);
            let watchers: Vec<_> = covered
                .map(|&(next, key)| {
                    let watcher = self.watchers.get(key);
                    let lags = self.revision.0 - next.0 >= self.options.far_behind_revisions;
                    watcher.is_far_behind |= is_congested && lags;
                    let merge_bytes = watcher.is_far_behind.then_some(message_bytes);
                    Planned { key, next, spec: watcher.spec.clone(), merge_bytes }
                })
                .collect();
            left -= watchers.len();
            let room = self.options.stream_bytes.saturating_sub(stream.queue.sums().history_bytes);
            let room = buggify!("hub_holds_little_history", 1, room.max(1));
            streams.push(PlannedStream { id: *id, room, watchers });
            if left == 0 {
                break;
            }
        }

        Some(Plan {
            from: from?,
            streams,
            steps: 2 * self.steps_max(),
            is_shared,
            younger: self.next_watcher,
        })
    }

    /// Queues the history for the watchers of a plan. A stream that was served round-robin moves to
    /// the back of the queue.
    pub fn supply(&mut self, supply: Supply) {
        for (id, shares) in supply.streams {
            let Some(stream) = self.streams.get_mut(&id).filter(|it| !it.closed) else { continue };
            // A shared plan uses up the stream's round-robin turn only if it spends `credit`.
            let is_turn = !supply.is_shared || stream.credit.bytes() > 0;
            stream.queue.charge.merge(stream.credit.split(usize::MAX));
            let before = stream.queue.items().len();
            let need = shares.into_iter().find_map(|share| self.hand_out(share, supply.compact));
            let stream = self.streams.get_mut(&id).expect("the stream is open");
            // Turns alternate between the watchers that are most and least behind. But if nothing
            // was queued for lack of memory, make `deepest_next` pick the same one again.
            let is_served = need.is_none() || stream.queue.items().len() > before;
            if is_turn {
                if is_served {
                    stream.deepest_next = !stream.deepest_next;
                }
                self.turns.remove(stream);
            } else if !is_served {
                stream.deepest_next = true;
            }

            stream.full = stream.queue.sums().history_bytes >= self.options.stream_bytes;
            stream.need = need;
            if need.is_some() {
                stream.wake();
            }
            stream.queue.shrink();
            self.turns.requeue(id, stream, /* is_fresh */ false);
        }
    }

    /// Queues the history for one watcher, or cancels the watcher if that history is compacted. If
    /// the memory budget runs out, returns how much the next portion needs. Otherwise, returns
    /// `None`.
    fn hand_out(&mut self, share: Share, compact: Revision) -> Option<Need> {
        let Share { key, from, portions, mut next } = share;
        // Skip a watcher that was cancelled or has moved since the plan was made.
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
        for portion in portions {
            let bytes = portion.cost + ITEM_BYTES;
            if !stream.queue.make_room(bytes) {
                need = Some(Need { watch_id: watcher.spec.id, bytes });
                next = portion.first;
                break;
            }
            watcher.quiet = false;
            stream.push(Item::History { watcher: key, portion: Box::new(portion) }, &mut self.ring);
        }
        self.continue_at(key, next);
        // If `next` is beyond the hub's revision, the watcher is now synced and gets the remaining
        // events when they are published. It then need not wait for memory.
        if next > self.revision { None } else { need }
    }

    /// Marks the history of the plan's first watcher as unreadable, and wakes its stream to cancel
    /// it.
    fn give_up(&mut self, plan: &Plan) {
        let Some(PlannedStream { id, watchers, .. }) = plan.streams.first() else { return };
        let Some(stream) = self.streams.get_mut(id) else { return };
        stream.unreadable = watchers.first().map(|watcher| watcher.key);
        stream.wake();
        self.turns.requeue(*id, stream, /* is_fresh */ false);
    }

    /// Cancels the stream's watcher whose history is damaged, if there is one, and returns its
    /// watch id. Call this after each [`Hub::take`].
    pub fn cancel_unreadable(&mut self, id: StreamId) -> Option<i64> {
        let key = self.streams.get_mut(&id)?.unreadable.take()?;
        self.after_taking(id);
        let watch_id = self.watchers.find(key)?.spec.id;
        self.cancel(id, watch_id).then_some(watch_id)
    }

    /// Returns the cached batch of history if it can serve the plan's first watcher. Otherwise,
    /// clears the cache. On a hit, watchers that were registered after the batch was planned are
    /// removed from `plan`.
    fn kept_for(&mut self, plan: &mut Plan) -> Option<Arc<CatchUpBatch>> {
        let kept = self.kept.take()?;
        let first_watcher = plan.streams.first()?.watchers.first()?;
        let is_covered = (kept.from..kept.batch.next).contains(&plan.from);
        if !is_covered || first_watcher.key >= kept.younger {
            return None;
        }

        for stream in &mut plan.streams {
            stream.watchers.retain(|watcher| watcher.key < kept.younger);
        }
        let batch = kept.batch.clone();
        self.kept = Some(kept);
        Some(batch)
    }
}

/// Returns the revision at which a plan starts for `stream`: that of the watcher that is furthest
/// behind ("deepest"), or of the one that is least behind.
fn due_revision(stream: &Stream, is_shared: bool) -> Revision {
    // A shared plan normally takes the deepest. But if memory was reserved for a watcher
    // (`credit`), follow `deepest_next`, which selects that watcher.
    let is_deepest = stream.deepest_next || (is_shared && stream.credit.bytes() == 0);
    let due = if is_deepest { stream.unsynced.first() } else { stream.unsynced.last() };
    let &(revision, _) = due.expect("the stream waits");
    revision
}

/// Does one round: a bounded part of the hub's deferred work, and one cycle of plan, read and
/// supply. Returns `false` if there was nothing to do. The caller loops until it gets `false`, and
/// then sleeps until it is woken.
///
/// `read` must return at least one whole revision of history from [`Plan::from`] on, or else skip
/// revisions that the plan does not [want](Plan::may_want), with a batch that has no events. If the
/// start is compacted, it returns `Err(compact_revision)`. If the history is damaged, it returns an
/// empty batch whose `next` is the start. The watcher is then cancelled, because it must not skip a
/// revision.
pub fn catch_up(
    hub: &Mutex<Hub>,
    read: impl FnOnce(&Plan) -> Result<CatchUpBatch, Revision>,
) -> bool {
    let lock = || hub.lock().expect("nobody panicked while holding the hub");
    let mut locked = lock();
    let has_tidied = locked.tidy();
    let Some(mut plan) = locked.plan() else { return has_tidied };
    let kept = locked.kept_for(&mut plan);
    drop(locked);

    let from = plan.from;
    let younger = plan.younger;
    let is_new = kept.is_none();
    let history = match kept {
        Some(batch) => Ok(batch),
        None => read(&plan).map(Arc::new),
    };
    if history.as_ref().is_ok_and(|batch| batch.next == from) {
        lock().give_up(&plan);
        return true;
    }
    let supply = plan.select(history.as_deref().map_err(|compact| *compact));

    let mut locked = lock();
    locked.supply(supply);
    // Cache a very large batch, so that it is not read again for each stream.
    if let Ok(batch) = &history
        && (batch.is_swapped || batch.cost > 2 * locked.options.stream_bytes)
        && is_new
    {
        locked.kept = Some(Kept { batch: batch.clone(), from, younger });
    }
    locked.forget_taken();
    true
}
