//! The hub: streams, watchers and `take`. `publish.rs` serves synced watchers, and `catch_up.rs`
//! serves unsynced ones.

mod checks;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasherDefault;
use std::sync::Arc;

use mainstay_budget::{Budget, Charge, Claim, Hold, Pool};
use mainstay_runtime::buggify;
use mainstay_types::Revision;

use super::awaited::Awaited;
use super::catch_up::{CatchUpQueue, Kept, QueuePosition};
use super::guards::{GuardKey, Guards};
use super::index::{Index, KeyHasher, WatcherKey};
use super::publish::Sweep;
use super::queue::{Events, ITEM_BYTES, Item, Queue, SLACK_BYTES};
use super::ring::Ring;
use super::spec::{Delivery, Need, RangePage, RegisterError, Registered, Taken, Wake, WatchSpec};

#[derive(Clone, Copy, Debug)]
pub struct HubOptions {
    /// The maximum bytes in the ring, the shared buffer of events that streams have not taken yet.
    pub ring_bytes: usize,
    /// The maximum bytes queued for one stream. The limit applies separately to events from history
    /// and to references to newly published events.
    pub stream_bytes: usize,
    /// The maximum number of queued progress reports for a whole stream. The hub drops further
    /// ones, as etcd does when it is busy.
    pub stream_reports_max: usize,
    /// If this many items wait for a stream, its client does not keep up, and its unsynced watchers
    /// get several revisions per message. etcd's limit is 128, but we publish in larger bursts.
    pub far_behind_items: usize,
    /// Such a watcher must also lack this many revisions, because a single revision can fill the
    /// queue of a stream with many watchers.
    pub far_behind_revisions: i64,
    /// The number of watchers or items that one call handles while it holds the hub's lock.
    pub slice: usize,
}

impl Default for HubOptions {
    fn default() -> Self {
        Self {
            ring_bytes: 32 << 20,
            stream_bytes: 2 << 20,
            stream_reports_max: 64,
            far_behind_items: 1024,
            far_behind_revisions: 128,
            slice: 2048,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub(super) u64);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HubCounts {
    pub streams: usize,
    /// Watchers in any state.
    pub watchers: usize,
    pub unsynced: usize,
    /// Events that wait until a stream takes them.
    pub queued_events: usize,
    pub ring_events: usize,
    pub ring_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Synced,
    Unsynced,
    /// The history that the watcher needs was compacted, and its cancellation has been queued.
    Compacted,
    /// The watcher is not registered yet, or not any more.
    Absent,
}

pub(super) struct Watcher {
    pub stream: StreamId,
    /// The request, with the id that the watcher got.
    pub spec: WatchSpec,
    /// The lowest revision that may still be queued. An unsynced watcher catches up from here.
    pub next: Revision,
    pub state: State,
    /// Whether no event was queued since the last progress interval.
    pub quiet: bool,
    /// Whether a progress report for this watcher is queued.
    pub reporting: bool,
    /// The revision of the last report that [`Hub::push_progress`] has caused.
    pub reported: Revision,
    /// Protects the watcher's missing history from compaction after it has fallen behind.
    pub guard: Option<GuardKey>,
    /// Whether several revisions from history may share a message. This is only so while the
    /// watcher is unsynced, and because it asked for an old revision or its client reads too
    /// slowly. A watcher that the hub has sent to history for its own reasons must not notice that.
    pub is_far_behind: bool,
    _hold: Hold,
}

impl Watcher {
    /// Returns the lowest revision that a progress report for this synced watcher may carry. A
    /// report must not be below the watcher's start revision, or below events that it already got
    /// from history.
    pub(crate) fn first_report(&self) -> Revision {
        Revision(self.spec.start.max(self.next.0 - 1))
    }

    /// Returns the message with these events, and with `revision` in its header.
    fn delivery(&self, events: Events, revision: Revision) -> Delivery {
        let WatchSpec { id: watch_id, prev_kv, fragment, .. } = self.spec;
        match events {
            Events::Few(events) => {
                Delivery::Events { watch_id, revision, events, prev_kv, fragment }
            }
            Events::Many(part) => Delivery::Bulk { watch_id, revision, part, prev_kv, fragment },
        }
    }
}

/// The watchers of all streams.
#[derive(Default)]
pub(super) struct Watchers {
    /// Each event looks its watchers up twice, which would be too slow in a tree.
    by_key: HashMap<WatcherKey, Box<Watcher>, BuildHasherDefault<KeyHasher>>,
    /// The keys of `by_key`, for iterating in order.
    keys: BTreeSet<WatcherKey>,
}

impl Watchers {
    /// Iterates over the watchers in registration order, starting at `first`.
    pub(crate) fn from(&self, first: WatcherKey) -> impl Iterator<Item = (&WatcherKey, &Watcher)> {
        self.keys.range(first..).map(|key| (key, &*self.by_key[key]))
    }

    fn insert(&mut self, key: WatcherKey, watcher: Watcher) {
        self.by_key.insert(key, Box::new(watcher));
        self.keys.insert(key);
    }

    fn remove(&mut self, key: WatcherKey) -> Box<Watcher> {
        self.keys.remove(&key);
        self.by_key.remove(&key).expect("the watcher exists")
    }

    /// Returns a watcher, unless it was cancelled.
    pub(crate) fn find(&mut self, key: WatcherKey) -> Option<&mut Watcher> {
        #[cfg(test)]
        LOOKUPS.set(LOOKUPS.get() + 1);
        self.by_key.get_mut(&key).map(Box::as_mut)
    }

    pub(crate) fn get(&mut self, key: WatcherKey) -> &mut Watcher {
        self.find(key).expect("the watcher exists")
    }
}

#[cfg(test)]
thread_local! {
    /// Counts the lookups of watchers, for tests of an operation's cost.
    pub(super) static LOOKUPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

pub(super) struct Stream {
    wake: Arc<dyn Wake>,
    pub queue: Queue,
    watchers: BTreeMap<i64, WatcherKey>,
    /// The unsynced watchers, ordered by the first revision that they need.
    pub unsynced: BTreeSet<(Revision, WatcherKey)>,
    /// The synced watchers that could not get a progress report yet when they became synced, such
    /// as those with a future start revision. They are ordered by [`Watcher::first_report`].
    ahead: BTreeSet<(Revision, WatcherKey)>,
    next_id: i64,
    /// Whether the stream was woken and has not called `take` since.
    woken: bool,
    /// Whether the client is gone. The stream stays until its watchers are removed.
    pub closed: bool,
    /// A watcher whose history cannot be read. The stream gets no history until
    /// `Hub::cancel_unreadable` has removed that watcher.
    pub unreadable: Option<WatcherKey>,
    /// Whether the queue has the maximum amount of history. Its watchers get no more until the
    /// client has taken some.
    pub full: bool,
    /// The memory for history that the budget could not provide. The stream gets no history until
    /// that memory is granted.
    pub need: Option<Need>,
    /// The memory that was granted for `need`, and is reserved for the next supply of history.
    pub credit: Charge,
    /// The stream's position in the `CatchUpQueue`, if it waits for history.
    pub turn: Option<QueuePosition>,
    /// The lowest revision that the stream needs, as recorded in `CatchUpQueue::by_revision`.
    pub lowest: Option<Revision>,
    /// If true, the stream's next round-robin catch-up starts at its watcher with the lowest
    /// `next`. Otherwise, it starts at the one with the highest.
    pub deepest_next: bool,
    /// The revision of the oldest `Item::Live` in the queue. `Hub::heads` lists the stream under
    /// this revision.
    pub head: Option<Revision>,
}

impl Stream {
    /// Appends an item to the queue and wakes the stream.
    pub(crate) fn push(&mut self, item: Item, ring: &mut Ring) {
        self.queue.push(item, ring);
        self.wake();
    }

    pub(crate) fn wake(&mut self) {
        if !self.woken || buggify!("hub_wakes_for_nothing") {
            self.woken = true;
            self.wake.wake();
        }
    }

    /// Tells whether the stream has unsynced watchers and is ready to receive history for them.
    pub(crate) fn waits(&self) -> bool {
        !self.unsynced.is_empty()
            && !self.full
            && self.need.is_none()
            && !self.closed
            && self.unreadable.is_none()
    }
}

/// Routes applied events to the watchers of all streams. See the documentation of the module.
pub struct Hub {
    pub(super) options: HubOptions,
    /// The last published revision.
    pub(super) revision: Revision,
    /// The newest revision that the store is known to have.
    pub(super) stored: Revision,
    /// For each stream, the number of postponed progress requests. They are handled once the hub
    /// has caught up with `stored`.
    pub(super) progress_requests: BTreeMap<StreamId, usize>,
    /// The state for sending progress reports without a request.
    pub(super) awaited: Awaited,
    pub(super) ring: Ring,
    pub(super) watchers: Watchers,
    pub(super) next_watcher: WatcherKey,
    pub(super) streams: BTreeMap<StreamId, Stream>,
    next_stream: u64,
    pub(super) synced: Index,
    /// The streams that are waiting for history.
    pub(super) turns: CatchUpQueue,
    pub(super) guards: Guards,
    /// A cached, very large batch of history.
    pub(super) kept: Option<Kept>,
    /// The streams with queued ring events, ordered by the oldest revision of these events.
    pub(super) heads: BTreeSet<(Revision, StreamId)>,
    /// The unfinished scan that marks watchers as unsynced, after revisions were published without
    /// queueing their events.
    pub(super) sweep: Option<Sweep>,
    /// Set while the ring is over its size limit. Events up to this revision are being evicted from
    /// the queues of the streams.
    pub(super) cut: Option<Revision>,
    /// The closed streams that still have watchers.
    closing: VecDeque<StreamId>,
    /// The first stream that [`Hub::wake_streams`] still has to wake.
    waking: Option<StreamId>,
    pub(super) catch_up: Arc<dyn Wake>,
    budget: Option<Budget>,
}

impl Hub {
    /// Makes a hub that begins after `revision`. It wakes `catch_up` when
    /// [`catch_up`](super::catch_up()) has work.
    pub fn new(revision: Revision, options: HubOptions, catch_up: Arc<dyn Wake>) -> Self {
        Self {
            options,
            revision,
            stored: revision,
            progress_requests: BTreeMap::new(),
            awaited: Awaited::default(),
            ring: Ring::new(options.ring_bytes),
            watchers: Watchers::default(),
            next_watcher: 0,
            streams: BTreeMap::new(),
            next_stream: 0,
            synced: Index::default(),
            turns: CatchUpQueue::default(),
            guards: Guards::default(),
            kept: None,
            heads: BTreeSet::new(),
            sweep: None,
            cut: None,
            closing: VecDeque::new(),
            waking: None,
            catch_up,
            budget: None,
        }
    }

    /// Makes a hub whose event buffer is limited by, and reported to, `Pool::Events` of `budget`.
    pub fn with_budget(revision: Revision, budget: &Budget, catch_up: Arc<dyn Wake>) -> Self {
        let default = HubOptions::default();
        let ring_bytes = default.ring_bytes.min(budget.limit(Pool::Events));
        let slice = buggify!("hub_has_small_slices", 8, default.slice);
        let mut options = HubOptions { ring_bytes, slice, ..default };
        if buggify!("hub_merges_early") {
            options.far_behind_items = 2;
            options.far_behind_revisions = 0;
        }
        let hub = Self::new(revision, options, catch_up);
        Self { budget: Some(budget.clone()), ..hub }
    }

    /// Returns the last published revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Records the store's revision, which can be ahead of the hub's. Call this before handling
    /// each watch request. The client may already have read that revision, so the response must not
    /// show an older one.
    pub fn note_stored(&mut self, revision: Revision) {
        self.stored = self.stored.max(revision);
    }

    /// Returns the newest revision that a client may have seen, in an event or in a read. Use it in
    /// the header of responses to watch requests.
    pub fn newest(&self) -> Revision {
        self.revision.max(self.stored)
    }

    /// Opens a stream, whose memory `claim` pays for. The hub calls `wake` when there is something
    /// to take.
    pub fn open_stream(&mut self, wake: Arc<dyn Wake>, claim: &Claim) -> StreamId {
        let id = StreamId(self.next_stream);
        self.next_stream += 1;
        let stream = Stream {
            wake,
            queue: Queue::new(claim),
            watchers: BTreeMap::new(),
            unsynced: BTreeSet::new(),
            ahead: BTreeSet::new(),
            next_id: 0,
            woken: false,
            closed: false,
            unreadable: None,
            full: false,
            need: None,
            credit: claim.charge(0),
            turn: None,
            lowest: None,
            deepest_next: true,
            head: None,
        };
        self.streams.insert(id, stream);
        id
    }

    /// Closes a stream and removes its queue. If it has many watchers, `tidy` removes most of them
    /// later.
    pub fn close_stream(&mut self, id: StreamId) {
        self.progress_requests.remove(&id);
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        stream.closed = true;
        stream.queue.retain(&mut self.ring, |_, _| false);
        self.after_taking(id);
        self.remove_closed(id);
    }

    /// Removes up to `options.slice` watchers of a closed stream, and the stream itself once it has
    /// none.
    fn remove_closed(&mut self, id: StreamId) {
        for _ in 0..self.options.slice {
            let Some((&watch_id, _)) = self.stream(id).watchers.first_key_value() else { break };
            self.cancel(id, watch_id);
        }
        if self.stream(id).watchers.is_empty() {
            self.streams.remove(&id);
        } else {
            self.closing.push_back(id);
            self.catch_up.wake();
        }
    }

    /// Does a bounded part of the deferred work: finishing a publish, waking streams, or removing
    /// the watchers of closed streams. Returns `false` if there was none.
    pub(super) fn tidy(&mut self) -> bool {
        if !self.is_settled() {
            self.settle();
        } else if let Some(from) = self.waking {
            let mut streams = self.streams.range_mut(from..);
            streams.by_ref().take(self.options.slice).for_each(|(_, stream)| stream.wake());
            self.waking = streams.next().map(|(id, _)| *id);
        } else if let Some(id) = self.closing.pop_front() {
            self.remove_closed(id);
        } else {
            return false;
        }
        true
    }

    /// Registers a watcher on a stream.
    ///
    /// The caller must send the "created" response before any result of a later
    /// [`take`](Self::take). Doing both in one task ensures that order.
    pub fn register(
        &mut self,
        stream: StreamId,
        mut spec: WatchSpec,
    ) -> Result<Registered, RegisterError> {
        if spec.start < 0 {
            return Err(RegisterError::NegativeStart);
        }
        if spec.range.is_empty() {
            return Err(RegisterError::EmptyRange);
        }
        let hold = self.stream(stream).credit.claim().hold(spec.cost());
        let hold = hold.map_err(|_| RegisterError::NoMemory)?;
        let watch_id = self.choose_id(stream, spec.id)?;
        spec.id = watch_id;
        spec.detach();
        let revision = self.newest();
        let next = if spec.start == 0 { revision.next() } else { Revision(spec.start) };
        let watcher = Watcher {
            stream,
            spec,
            next,
            state: State::Absent,
            quiet: true,
            reporting: false,
            reported: Revision(0),
            guard: None,
            is_far_behind: true,
            _hold: hold,
        };
        let key = self.next_watcher;
        self.next_watcher += 1;
        self.awaited.add(&watcher.spec, key);
        self.watchers.insert(key, watcher);
        self.stream(stream).watchers.insert(watch_id, key);
        self.continue_at(key, next);
        // NB: A queued progress report only covers the watchers that existed when it was made, but
        // clients apply it to all watchers of the stream. So invalidate and re-request such
        // reports.
        for _ in 0..self.stream(stream).queue.void_reports() {
            self.request_progress(stream);
        }
        Ok(Registered { watch_id, revision })
    }

    /// Schedules a wake-up of every stream, even of those with an empty queue.
    pub fn wake_streams(&mut self) {
        if !self.streams.is_empty() {
            self.waking = Some(StreamId(0));
            self.catch_up.wake();
        }
    }

    /// Returns up to `options.slice` watchers of a stream from the watch id `from` on, and the id
    /// at which to continue.
    fn slice_of(&self, stream: StreamId, from: i64) -> (Vec<WatcherKey>, Option<i64>) {
        let mut watchers = self.streams[&stream].watchers.range(from..);
        let keys = watchers.by_ref().take(self.options.slice).map(|(_, key)| *key).collect();
        (keys, watchers.next().map(|(id, _)| *id))
    }

    /// Lists one page of a stream's watchers, starting at the watch id `from`.
    pub fn ranges(&self, stream: StreamId, from: i64) -> RangePage {
        let (keys, next) = self.slice_of(stream, from);
        let specs = keys.iter().map(|key| &self.watchers.by_key[key].spec);
        let ranges = specs.map(|spec| (spec.id, spec.range.clone())).collect();
        RangePage { ranges, next }
    }

    /// Removes a watcher. Returns `false` if there was no such watcher. Its queued messages will be
    /// skipped, so the caller can confirm the cancellation immediately.
    pub fn cancel(&mut self, id: StreamId, watch_id: i64) -> bool {
        let stream = self.stream(id);
        let Some(key) = stream.watchers.remove(&watch_id) else { return false };
        stream.need.take_if(|need| need.watch_id == watch_id);
        if !stream.queue.items().is_empty() {
            // Wake the stream, because it may be waiting for memory for an event of this watcher.
            stream.wake();
        }
        self.set_state(key, State::Absent, self.revision);
        let watcher = self.watchers.remove(key);
        self.awaited.remove(&watcher.spec, key);
        true
    }

    /// Resumes a watcher at the revision `next`. The watcher becomes unsynced if that revision is
    /// already published, and synced otherwise.
    pub(super) fn continue_at(&mut self, key: WatcherKey, next: Revision) {
        let state = if next > self.revision { State::Synced } else { State::Unsynced };
        self.set_state(key, state, next);
    }

    /// Changes the state and the next revision of a watcher, and all tables that depend on them.
    pub(super) fn set_state(&mut self, key: WatcherKey, state: State, next: Revision) {
        let watcher = self.watchers.get(key);
        let id = watcher.stream;
        let stream = self.streams.get_mut(&id).expect("the stream exists");
        let is_fresh = stream.unsynced.is_empty();
        match watcher.state {
            State::Synced => {
                self.synced.remove(&watcher.spec.range, key);
                stream.ahead.remove(&(watcher.first_report(), key));
            }
            State::Unsynced => _ = stream.unsynced.remove(&(watcher.next, key)),
            State::Compacted | State::Absent => {}
        }
        watcher.state = state;
        watcher.next = next;
        if state == State::Unsynced {
            stream.unsynced.insert((next, key));
        } else {
            self.guards.release(watcher.guard.take());
            watcher.is_far_behind = false;
        }
        if state == State::Synced {
            self.synced.insert(&watcher.spec.range, key);
            if watcher.first_report() > self.revision {
                stream.ahead.insert((watcher.first_report(), key));
            }
        }
        if stream.unsynced.is_empty() {
            stream.need = None;
            stream.credit.set(0);
        }
        if self.turns.requeue(id, stream, is_fresh) {
            self.catch_up.wake();
        }
    }

    /// Takes messages for a stream, about `bytes_max` bytes. The events of one revision are never
    /// split, so a large revision may exceed the limit.
    pub fn take(&mut self, id: StreamId, bytes_max: usize) -> Taken {
        let bytes_max = buggify!("hub_gives_little", 1, bytes_max);
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        stream.woken = false;
        let queue = &mut stream.queue;
        let mut out = Vec::new();
        let mut need = None;
        let mut event_bytes = 0;
        // Reports and skipped items.
        let mut other_bytes = 0;
        while let Some(front) = queue.items().front()
            && (event_bytes + other_bytes < bytes_max || event_bytes + other_bytes == 0)
        {
            let mut watcher = front.watcher().and_then(|key| self.watchers.find(key));
            if let (Item::Live { .. }, Some(watcher)) = (front, &mut watcher) {
                let live = queue.weigh_first_live(&self.ring, watcher.spec.prev_kv);
                if !queue.make_room(event_bytes + live.bytes) {
                    // Ask the caller to wait for memory only if there are no events to return.
                    if event_bytes == 0 {
                        need = Some(Need { watch_id: watcher.spec.id, bytes: live.bytes });
                    }
                    break;
                }
                event_bytes += live.bytes;
                let mut events = Vec::with_capacity(live.items);
                for _ in 0..live.items {
                    let Some(Item::Live { place, .. }) = queue.pop(&mut self.ring) else {
                        unreachable!("the items were counted")
                    };
                    events.push(self.ring.event(place).clone());
                }
                let revision = events[0].event().revision();
                out.push(watcher.delivery(Events::Few(events), revision));
                continue;
            }
            match (queue.pop(&mut self.ring).expect("the queue has a front"), watcher) {
                (Item::History { portion, .. }, Some(watcher)) => {
                    event_bytes += portion.cost;
                    out.push(watcher.delivery(portion.events, portion.through));
                    continue;
                }
                (Item::Progress { revision, .. }, Some(watcher)) => {
                    watcher.reporting = false;
                    out.push(Delivery::Progress { watch_id: watcher.spec.id, revision });
                }
                (Item::Compacted { compact, .. }, Some(watcher)) => {
                    let watch_id = watcher.spec.id;
                    out.push(Delivery::Compacted { watch_id, compact_revision: compact });
                }
                (Item::StreamProgress { revision, epoch }, _) if epoch == queue.epoch() => {
                    out.push(Delivery::StreamProgress { revision });
                }
                // Skip outdated reports and the items of cancelled watchers.
                _void => {}
            }
            other_bytes += ITEM_BYTES;
        }
        let charge = queue.charge.split(event_bytes);
        self.finish_take(id, out, charge, need)
    }

    /// Completes [`Hub::take`], and decides whether the stream must wait for memory. `live_need` is
    /// set if `take` found no memory for the live events at the front of the queue.
    fn finish_take(
        &mut self,
        id: StreamId,
        deliveries: Vec<Delivery>,
        charge: Charge,
        mut live_need: Option<Need>,
    ) -> Taken {
        let stream = self.stream(id);
        // Once the queued history is drained, retry the reservation for the next part.
        if stream.queue.sums().history_bytes == 0
            && let Some(need) = stream.need
            && stream.credit.try_cover(need.bytes)
        {
            stream.need = None;
        }
        if live_need.is_some() && stream.queue.sums().live * ITEM_BYTES > 4 * SLACK_BYTES {
            // This stream must wait for memory while its long queue holds some. Several such
            // streams could block each other. So drop the queued live events, and let their
            // watchers catch up from history.
            live_need = None;
            self.give_up_live(id, self.revision);
        }

        let stream = self.after_taking(id);
        let more = live_need.is_none() && !stream.queue.items().is_empty();
        let history_need = if stream.queue.sums().history_bytes == 0 { stream.need } else { None };
        Taken { deliveries, more, charge, need: live_need.or(history_need) }
    }

    /// Gives a stream the memory that [`Hub::take`] has asked for. Take again after that.
    pub fn grant(&mut self, id: StreamId, charge: Charge) {
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        if stream.need.is_some_and(|need| need.bytes <= charge.bytes()) {
            stream.need = None;
            stream.credit.merge(charge);
        } else {
            stream.queue.charge.merge(charge);
        }
        if self.turns.requeue(id, stream, /* is_fresh */ false) {
            self.catch_up.wake();
        }
    }

    /// Queues the periodic progress reports for one page of a stream's watchers, starting at the
    /// watch id `from`. A watcher gets a report if it is synced, has `progress_notify`, and had no
    /// event since the previous tick. Returns the `from` for the next page, if there is one.
    pub fn progress_tick(&mut self, id: StreamId, from: i64) -> Option<i64> {
        if buggify!("hub_skips_progress") {
            return None;
        }
        let (keys, next) = self.slice_of(id, from);
        // While `sweep` is set, a watcher that is still marked as synced may lack the events from
        // `sweep.first` on. So report the revision before that.
        let revision = self.sweep.as_ref().map_or(self.revision, |it| Revision(it.first.0 - 1));
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        for key in keys {
            let watcher = self.watchers.get(key);
            let may_report = watcher.state == State::Synced && watcher.first_report() <= revision;
            if !watcher.spec.progress_notify || !may_report {
                continue;
            }
            let was_quiet = watcher.quiet;
            watcher.quiet = true;
            if was_quiet && !watcher.reporting {
                watcher.reporting = true;
                stream.push(Item::Progress { watcher: key, revision }, &mut self.ring);
            }
        }
        next
    }

    /// Handles a client's request for the progress of its stream. There is a response only if every
    /// watcher of the stream is cancelled, or is synced and has reached its start revision.
    /// Otherwise, or if the stream has no watchers, the request is dropped. While the store is
    /// ahead of the hub, the request waits.
    pub fn request_progress(&mut self, id: StreamId) {
        let revision = self.revision;
        if revision < self.stored || self.sweep.is_some() {
            let waiting = self.progress_requests.entry(id).or_default();
            *waiting = self.options.stream_reports_max.min(*waiting + 1);
            return;
        }
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        let has_begun = stream.ahead.last().is_none_or(|(first, _)| *first <= revision);
        let synced = stream.unsynced.is_empty() && has_begun;
        let room = stream.queue.sums().reports < self.options.stream_reports_max
            && !buggify!("hub_drops_a_report");
        if synced && room && !stream.watchers.is_empty() && stream.queue.make_room(ITEM_BYTES) {
            let epoch = stream.queue.epoch();
            stream.push(Item::StreamProgress { revision, epoch }, &mut self.ring);
        }
    }

    pub fn counts(&self) -> HubCounts {
        HubCounts {
            streams: self.streams.len() - self.closing.len(),
            watchers: self.watchers.by_key.len(),
            unsynced: self.streams.values().map(|stream| stream.unsynced.len()).sum(),
            queued_events: self.streams.values().map(|stream| stream.queue.sums().events).sum(),
            ring_events: self.ring.event_count(),
            ring_bytes: self.ring.bytes(),
        }
    }

    /// Updates everything that depends on the queue of a stream after items were removed from it.
    pub(super) fn after_taking(&mut self, id: StreamId) -> &Stream {
        self.forget_taken();
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        let head = stream.queue.oldest_live(&self.ring);
        if stream.head != head {
            if let Some(old) = stream.head {
                self.heads.remove(&(old, id));
            }
            if let Some(new) = head {
                self.heads.insert((new, id));
            }
            stream.head = head;
        }
        stream.queue.shrink();
        // A full stream accepts history again once its queue has drained to half the limit.
        if stream.queue.sums().history_bytes <= self.options.stream_bytes / 2 {
            stream.full = false;
        }
        if self.turns.requeue(id, stream, /* is_fresh */ false) {
            self.catch_up.wake();
        }
        stream
    }

    /// Frees the buffered events that all streams have taken. Then reports to the budget how much
    /// memory the hub still uses for events.
    pub(super) fn forget_taken(&mut self) {
        self.ring.forget_taken();
        if let Some(budget) = &self.budget {
            self.ring.bytes_max = HubOptions::default().ring_bytes.min(budget.limit(Pool::Events));
            let cached_history_bytes = self.kept.as_ref().map_or(0, Kept::cost);
            budget.report(Pool::Events, self.ring.bytes() + cached_history_bytes);
        }
    }

    /// Returns the watch id that the client asked for, or the next unused one if `wanted` is 0.
    fn choose_id(&mut self, stream: StreamId, wanted: i64) -> Result<i64, RegisterError> {
        let stream = self.stream(stream);
        if wanted != 0 {
            let free = !stream.watchers.contains_key(&wanted);
            return if free { Ok(wanted) } else { Err(RegisterError::DuplicateId) };
        }
        let mut id = stream.next_id;
        for (&used, _) in stream.watchers.range(id..) {
            if used != id {
                break;
            }
            id += 1;
        }
        stream.next_id = id + 1;
        Ok(id)
    }

    pub(super) fn stream(&mut self, id: StreamId) -> &mut Stream {
        self.streams.get_mut(&id).expect("the stream is open")
    }
}
