//! The hub: streams, watchers, `publish` and `take`. `catch_up.rs` serves unsynced watchers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mainstay_runtime::buggify;
use mainstay_types::Revision;

use super::catch_up::{Guard, GuardHistory, is_many};
use super::event::Encoded;
use super::index::{Index, WatcherKey};
use super::queue::{Item, Queue};
use super::ring::Ring;
use super::spec::{Delivery, RegisterError, Registered, Taken, Wake, WatchSpec};
use crate::command::{Event, KeyRange, RangeEnd};

/// The limits of the hub.
#[derive(Clone, Copy, Debug)]
pub struct HubOptions {
    /// The maximum size of the ring in bytes.
    pub ring_bytes: usize,
    /// The maximum number of ring events that may be queued for one stream.
    pub stream_events_max: usize,
    /// The maximum bytes of history that may be queued for one stream. It gets more when its client has taken
    /// some.
    pub stream_history_bytes: usize,
    /// The memory that all streams together may use for clients that do not read. Each open stream has an equal
    /// share, which is never more than `stream_history_bytes`.
    pub streams_bytes: usize,
    /// The maximum number of queued progress reports for a whole stream. The hub drops further ones, as etcd
    /// does when it is busy.
    pub stream_reports_max: usize,
}

impl Default for HubOptions {
    fn default() -> Self {
        Self {
            ring_bytes: 32 << 20,
            stream_events_max: 1 << 16,
            stream_history_bytes: 2 << 20,
            streams_bytes: 64 << 20,
            stream_reports_max: 64,
        }
    }
}

/// Each stream may use this many bytes, however many streams there are. With less, a stream would need a read of the
/// history for every few events.
const SHARE_BYTES_MIN: usize = 32 << 10;

/// The id of a stream in the hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub(super) u64);

/// The sizes of the hub for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HubCounts {
    /// Open streams.
    pub streams: usize,
    /// Watchers in any state.
    pub watchers: usize,
    /// Unsynced watchers.
    pub unsynced: usize,
    /// Events that wait until a stream takes them.
    pub queued_events: usize,
    /// Events in the ring.
    pub ring_events: usize,
    /// Bytes in the ring.
    pub ring_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Synced,
    Unsynced,
    /// The history that the watcher needs was compacted, and it was told about that.
    Compacted,
}

pub(super) struct Watcher {
    pub stream: StreamId,
    pub id: i64,
    pub range: KeyRange,
    pub spec: WatchOptions,
    /// The requested start revision, or 0 for none.
    pub start: Revision,
    /// The hub queues no more events before this revision.
    pub next: Revision,
    pub state: State,
    /// Whether no event was queued since the last progress interval.
    pub quiet: bool,
    /// Whether a progress report for this watcher is queued.
    pub reporting: bool,
}

/// The options of a watcher in addition to its range.
#[derive(Clone, Copy)]
pub(super) struct WatchOptions {
    no_put: bool,
    no_delete: bool,
    progress_notify: bool,
    prev_kv: bool,
    fragment: bool,
}

impl Watcher {
    pub fn wants(&self, event: &Event) -> bool {
        match event {
            Event::Put { .. } => !self.spec.no_put,
            Event::Delete { .. } => self.wants_deletes(),
        }
    }

    pub fn wants_deletes(&self) -> bool {
        !self.spec.no_delete
    }

    /// Tells whether a progress report up to `revision` would be correct and useful.
    pub fn may_report(&self, revision: Revision) -> bool {
        self.state == State::Synced && revision >= self.start && revision.next() >= self.next
    }
}

pub(super) struct Stream {
    pub wake: Arc<dyn Wake>,
    pub queue: Queue,
    pub watchers: BTreeMap<i64, WatcherKey>,
    /// The ids of the watchers that may stand in the way of a progress report. All others are synced and have reached their start,
    /// or are cancelled. So a request does not look at each watcher, while the applying thread waits for the hub.
    pub unsure: BTreeSet<i64>,
    next_id: i64,
    /// Whether the stream was woken and has not called `take` since.
    pub woken: bool,
    /// Whether the queue has the maximum amount of history. Its watchers get no more until the client has taken
    /// some.
    pub full: bool,
    /// The oldest revision of the queued ring events. `Hub::heads` contains the stream under this revision.
    head: Option<Revision>,
}

/// The hub. See the documentation of the module.
pub struct Hub {
    pub(super) options: HubOptions,
    /// The last published revision.
    pub(super) revision: Revision,
    /// The newest revision that the store is known to have.
    stored: Revision,
    /// The number of progress requests of each stream that wait until `stored` is published.
    progress_requests: BTreeMap<StreamId, usize>,
    pub(super) ring: Ring,
    pub(super) watchers: Vec<Option<Watcher>>,
    free: Vec<WatcherKey>,
    pub(super) streams: BTreeMap<StreamId, Stream>,
    next_stream: u64,
    pub(super) synced: Index,
    pub(super) unsynced: Index,
    /// The unsynced watchers that can get history now, ordered by the first revision that they need.
    pub(super) waiting: BTreeSet<(Revision, WatcherKey)>,
    /// The guards of unsynced watchers.
    pub(super) guards: BTreeMap<WatcherKey, Guard>,
    pub(super) guard_history: GuardHistory,
    /// The streams with queued ring events, ordered by the oldest revision of these events.
    heads: BTreeSet<(Revision, StreamId)>,
    catch_up: Arc<dyn Wake>,
    /// Whether the last plan served the watcher with the lowest `next`. The next plan then serves the one with
    /// the highest.
    pub(super) deepest_next: bool,
    /// How many queued items were checked to remove those of a watcher. This is the cost of closing a stream.
    looked_at: usize,
}

impl Hub {
    /// Makes a hub that begins after `revision`. It wakes `catch_up` when watchers need history.
    pub fn new(revision: Revision, options: HubOptions, catch_up: Arc<dyn Wake>) -> Self {
        Self {
            options,
            revision,
            stored: revision,
            progress_requests: BTreeMap::new(),
            ring: Ring::new(options.ring_bytes),
            watchers: Vec::new(),
            free: Vec::new(),
            streams: BTreeMap::new(),
            next_stream: 0,
            synced: Index::default(),
            unsynced: Index::default(),
            waiting: BTreeSet::new(),
            guards: BTreeMap::new(),
            guard_history: Box::new(|_| None),
            heads: BTreeSet::new(),
            catch_up,
            deepest_next: true,
            looked_at: 0,
        }
    }

    /// Returns the last published revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Notes the store's revision, which may not be published yet. Call this before each request of a client, because the client
    /// may have read that revision.
    pub fn note_stored(&mut self, revision: Revision) {
        self.stored = self.stored.max(revision);
    }

    /// Returns the newest revision that a client may know. The responses to its requests contain it in their header.
    pub fn newest(&self) -> Revision {
        self.revision.max(self.stored)
    }

    /// Returns how many bytes of events one stream may keep now.
    pub(super) fn share(&self) -> usize {
        let share = self.options.streams_bytes / self.streams.len().max(1);
        share.max(SHARE_BYTES_MIN).min(self.options.stream_history_bytes)
    }

    /// Opens a stream. The hub calls `wake` when there is something to take.
    pub fn open_stream(&mut self, wake: Arc<dyn Wake>) -> StreamId {
        let id = StreamId(self.next_stream);
        self.next_stream += 1;
        let stream = Stream {
            wake,
            queue: Queue::default(),
            watchers: BTreeMap::new(),
            unsure: BTreeSet::new(),
            next_id: 0,
            woken: false,
            full: false,
            head: None,
        };
        self.streams.insert(id, stream);
        id
    }

    /// Closes a stream and removes its watchers and its queue.
    ///
    /// NB: Applying entries needs the lock that the caller holds. So this goes through the queue only once, not
    /// once per watcher. A stream may have ten thousand watchers and a full queue.
    pub fn close_stream(&mut self, id: StreamId) {
        let looked_at = self.looked_at;
        let queued = self.streams[&id].queue.items().len();
        let mut stream = self.streams.remove(&id).expect("the stream is open");
        self.progress_requests.remove(&id);
        if let Some(head) = stream.head {
            self.heads.remove(&(head, id));
        }
        for key in stream.watchers.into_values() {
            self.forget(key);
        }
        self.looked_at += stream.queue.items().len();
        stream.queue.retain(&mut self.ring, |_, _| false);
        self.ring.forget_taken();
        debug_assert!(
            self.looked_at - looked_at <= queued,
            "{queued} items were queued, and {} were looked at",
            self.looked_at - looked_at
        );
    }

    /// Registers a watcher on a stream.
    ///
    /// The caller must tell the client about the watcher before it sends the result of a later
    /// [`take`](Self::take). One task should do both.
    pub fn register(
        &mut self,
        stream: StreamId,
        spec: WatchSpec,
    ) -> Result<Registered, RegisterError> {
        if spec.range.is_empty() {
            return Err(RegisterError::EmptyRange);
        }
        if spec.start < 0 {
            return Err(RegisterError::NegativeStart);
        }
        let watch_id = self.choose_id(stream, spec.id)?;
        let (revision, start) = (self.newest(), Revision(spec.start));
        let next = if spec.start == 0 { revision.next() } else { start };
        let watcher = Watcher {
            stream,
            id: watch_id,
            range: spec.range,
            spec: WatchOptions {
                no_put: spec.no_put,
                no_delete: spec.no_delete,
                progress_notify: spec.progress_notify,
                prev_kv: spec.prev_kv,
                fragment: spec.fragment,
            },
            start,
            next,
            state: State::Synced,
            quiet: true,
            reporting: false,
        };
        let key = self.store(watcher);
        self.stream(stream).watchers.insert(watch_id, key);
        self.stream(stream).unsure.insert(watch_id);
        let range = self.watcher(key).range.clone();
        self.synced.insert(&range, key);
        if next <= self.revision {
            self.become_unsynced(key, next);
        }
        // NB: A queued progress report only covers the watchers that existed when it was made. But clients
        // apply it to all watchers of the stream. So handle its request again.
        let (state, ring) = self.stream_and_ring(stream);
        let reports = state.queue.stream_reports();
        if reports > 0 {
            state.queue.retain(ring, |item, _| !matches!(item, Item::StreamProgress { .. }));
            (0..reports).for_each(|_| self.request_progress(stream));
        }
        Ok(Registered { watch_id, revision })
    }

    /// Wakes every stream, although nothing may be due.
    pub fn wake_streams(&self) {
        self.streams.values().for_each(|stream| stream.wake.wake());
    }

    /// Returns the watchers of a stream with their ranges.
    pub fn ranges(&self, stream: StreamId) -> Vec<(i64, KeyRange)> {
        let watchers = self.streams[&stream].watchers.iter();
        watchers.map(|(id, key)| (*id, self.watcher(*key).range.clone())).collect()
    }

    /// Removes a watcher and its queued messages. Returns `false` if there was no such watcher. Nothing follows
    /// for this watcher, so the client can be told at once.
    pub fn cancel(&mut self, stream: StreamId, watch_id: i64) -> bool {
        let Some(key) = self.stream(stream).watchers.remove(&watch_id) else { return false };
        self.stream(stream).unsure.remove(&watch_id);
        self.forget(key);
        self.looked_at += self.streams[&stream].queue.items().len();
        let (stream_state, ring) = self.stream_and_ring(stream);
        if stream_state.queue.items().any(|item| item.watcher() == Some(key)) {
            stream_state.queue.retain(ring, |item, _| item.watcher() != Some(key));
            self.after_taking(stream);
        }
        true
    }

    /// Removes a watcher from all tables except the one of its stream.
    fn forget(&mut self, key: WatcherKey) {
        let slot = usize::try_from(key).expect("32 bits fit");
        let watcher = self.watchers[slot].take().expect("a stream's watcher exists");
        self.free.push(key);
        match watcher.state {
            State::Synced => self.synced.remove(&watcher.range, key),
            State::Unsynced => {
                self.unsynced.remove(&watcher.range, key);
                self.waiting.remove(&(watcher.next, key));
                self.guards.remove(&key);
            }
            State::Compacted => {}
        }
    }

    /// Publishes the changes of one revision. Every revision must be published, in order.
    pub fn publish(&mut self, revision: Revision, events: &[Event]) {
        if !self.synced.is_empty()
            && is_many(events)
            && let Some(range) = span(events)
        {
            return self.publish_many(revision, &range);
        }
        self.reach(revision);
        if self.synced.is_empty() {
            return self.serve_progress_requests();
        }
        let mut matched: Vec<(WatcherKey, u64)> = Vec::new();
        for event in events {
            let found = matched.len();
            let watchers = &self.watchers;
            self.synced.matching(event.key(), &mut |key| {
                let watcher = get(watchers, key);
                if revision >= watcher.next && watcher.wants(event) {
                    matched.push((key, 0));
                }
            });
            if matched.len() > found {
                let place = self.ring.push(Encoded::new(event), revision);
                matched[found..].iter_mut().for_each(|entry| entry.1 = place);
            }
        }
        if events.len() > 1 {
            // Put the events of each watcher next to each other, in the order of the ring.
            matched.sort_unstable();
        }
        for group in matched.chunk_by(|a, b| a.0 == b.0) {
            self.queue_live(group, revision);
        }
        self.ring.forget_taken();
        self.cut_ring();
        self.serve_progress_requests();
        self.check_at_times();
    }

    /// Publishes a revision with many changes, all within a range. The watchers of this range read the events from the
    /// history.
    pub fn publish_many(&mut self, revision: Revision, range: &KeyRange) {
        self.reach(revision);
        let concerned = |watcher: &Watcher| {
            watcher.state == State::Synced && watcher.next <= revision && watcher.range.meets(range)
        };
        for slot in 0..self.watchers.len() {
            if self.watchers[slot].as_ref().is_some_and(concerned) {
                let key = WatcherKey::try_from(slot).expect("keys fit 32 bits");
                self.become_unsynced(key, revision);
                self.guard(key, revision);
            }
        }
        self.serve_progress_requests();
        self.check_at_times();
    }

    /// Takes messages for a stream, about `bytes_max` bytes. The events of one revision are never split, so a
    /// large revision may exceed the limit.
    pub fn take(&mut self, id: StreamId, bytes_max: usize) -> Taken {
        let mut deliveries = Vec::new();
        // For each watcher, the delivery that gets its next events.
        let mut begun: BTreeMap<WatcherKey, usize> = BTreeMap::new();
        let mut bytes = 0;
        let mut last: Option<(WatcherKey, Revision)> = None;
        let bytes_max = buggify!("hub_gives_little", 1, bytes_max.min(self.share()));
        self.stream(id).woken = false;
        while let Some(front) = self.streams[&id].queue.front() {
            let group = front.watcher().zip(front.revision(&self.ring));
            if bytes >= bytes_max && (group.is_none() || group != last) {
                break;
            }
            last = group;
            let item = self.stream(id).queue.pop().expect("the queue has a front");
            let (watcher, event, revision) = match item {
                Item::Live { watcher, place } => {
                    let event = self.ring.event(place).clone();
                    self.ring.release(place);
                    let revision = event.event().revision();
                    (watcher, event, revision)
                }
                Item::History { watcher, event, known } => (watcher, event, known),
                Item::Bulk { watcher, part, known } => {
                    // Later events of this watcher need a new delivery.
                    begun.remove(&watcher);
                    bytes += part.cost();
                    let watcher = get(&self.watchers, watcher);
                    deliveries.push(Delivery::Bulk {
                        watch_id: watcher.id,
                        revision: known,
                        part,
                        prev_kv: watcher.spec.prev_kv,
                        fragment: watcher.spec.fragment,
                    });
                    continue;
                }
                report => {
                    // Later events must come after this report, so they need new deliveries.
                    begun.clear();
                    deliveries.push(self.report(&report));
                    continue;
                }
            };
            bytes += event.cost();
            let at = *begun.entry(watcher).or_insert_with(|| {
                let watcher = get(&self.watchers, watcher);
                deliveries.push(Delivery::Events {
                    watch_id: watcher.id,
                    revision,
                    events: Vec::new(),
                    prev_kv: watcher.spec.prev_kv,
                    fragment: watcher.spec.fragment,
                });
                deliveries.len() - 1
            });
            if let Delivery::Events { revision: header, events, .. } = &mut deliveries[at] {
                *header = (*header).max(revision);
                events.push(event);
            }
        }
        self.after_taking(id);
        Taken { deliveries, more: !self.streams[&id].queue.is_empty() }
    }

    /// Handles the end of a progress interval of a stream. Queues a report for each synced watcher that asked
    /// for reports and had no event in the whole interval.
    pub fn progress_tick(&mut self, id: StreamId) {
        if buggify!("hub_skips_progress") {
            return;
        }
        let keys: Vec<WatcherKey> = self.stream(id).watchers.values().copied().collect();
        let revision = self.revision;
        for key in keys {
            let watcher = self.watcher_mut(key);
            if !watcher.spec.progress_notify || !watcher.may_report(revision) {
                continue;
            }
            if std::mem::replace(&mut watcher.quiet, true) && !watcher.reporting {
                watcher.reporting = true;
                self.push(id, Item::Progress { watcher: key, revision });
            }
        }
    }

    /// Handles a client's request for the progress of its stream. There is a response only if every watcher of
    /// the stream is cancelled, or is synced and has reached its start revision. Otherwise, or if the stream has no watchers, the
    /// request is dropped. While the store is ahead of the hub, the request waits.
    pub fn request_progress(&mut self, id: StreamId) {
        let revision = self.revision;
        if revision < self.stored {
            let waiting = self.progress_requests.entry(id).or_default();
            *waiting = self.options.stream_reports_max.min(*waiting + 1);
            return;
        }
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        while let Some(first) = stream.unsure.first()
            && get(&self.watchers, stream.watchers[first]).may_report(revision)
        {
            stream.unsure.pop_first();
        }
        let synced = stream.unsure.is_empty();
        let room = stream.queue.stream_reports() < self.options.stream_reports_max
            && !buggify!("hub_drops_a_report");
        if synced && room && !stream.watchers.is_empty() {
            self.push(id, Item::StreamProgress { revision });
        }
    }

    /// Handles the progress requests that wait, if the hub has reached the store.
    fn serve_progress_requests(&mut self) {
        while self.revision >= self.stored
            && let Some((id, requests)) = self.progress_requests.pop_first()
        {
            (0..requests).for_each(|_| self.request_progress(id));
        }
    }

    /// Handles the installation of a snapshot at `revision`. This member has not published the revisions up to
    /// there. So every watcher is unsynced, beginning with the first revision that it has not got.
    pub fn restore(&mut self, revision: Revision) {
        assert!(
            revision >= self.revision,
            "a snapshot goes back from {} to {revision}",
            self.revision
        );
        let first_missing = self.revision.next();
        self.revision = revision;
        // The guards belong to the old store.
        self.guards.clear();
        for slot in 0..self.watchers.len() {
            let Some(watcher) = &mut self.watchers[slot] else { continue };
            if watcher.state != State::Synced {
                continue;
            }
            // NB: A watcher with a start revision in the future keeps it, because it must not get earlier
            // events (etcd#20221).
            let next = watcher.next.max(first_missing);
            watcher.next = next;
            if next <= revision {
                self.become_unsynced(WatcherKey::try_from(slot).expect("keys fit 32 bits"), next);
            }
        }
        self.serve_progress_requests();
    }

    /// Returns the current sizes.
    pub fn counts(&self) -> HubCounts {
        let (ring_bytes, ring_events) = self.ring.size();
        HubCounts {
            streams: self.streams.len(),
            watchers: self.streams.values().map(|stream| stream.watchers.len()).sum(),
            unsynced: self.unsynced.len(),
            queued_events: self.streams.values().map(|stream| stream.queue.events()).sum(),
            ring_events,
            ring_bytes,
        }
    }

    fn reach(&mut self, revision: Revision) {
        let expected = self.revision.next();
        assert!(revision == expected, "{revision} is published where {expected} should be");
        self.revision = revision;
    }

    fn check_at_times(&self) {
        if buggify!("hub_checks_itself") {
            self.check();
        }
    }

    /// Asserts the invariants of the module.
    pub fn check(&self) {
        assert!(
            self.progress_requests.is_empty() || self.revision < self.stored,
            "progress requests wait, although {} is published",
            self.stored
        );
        let mut references = BTreeMap::new();
        let mut filed = [BTreeSet::new(), BTreeSet::new()];
        for (index, filed) in [&self.synced, &self.unsynced].into_iter().zip(&mut filed) {
            index.check(&mut |range, key| {
                assert!(filed.insert(key), "watcher {key} is filed twice");
                assert_eq!(range, get(&self.watchers, key).range, "watcher {key}: wrong range");
            });
        }
        for (id, stream) in &self.streams {
            stream.queue.check(&mut references);
            let head = stream.queue.oldest_live(&self.ring);
            assert_eq!(stream.head, head, "{id:?}: wrong head");
            assert_eq!(head.is_some_and(|head| self.heads.contains(&(head, *id))), head.is_some());
            let mut last = BTreeMap::new();
            for item in stream.queue.items() {
                let Some(key) = item.watcher() else { continue };
                let Some(revision) = item.revision(&self.ring) else { continue };
                let before = last.insert(key, revision);
                assert!(before.is_none_or(|before| before <= revision), "watcher {key}: {item:?}");
                let watcher = get(&self.watchers, key);
                assert!(watcher.stream == *id, "watcher {key} is queued on another stream");
                assert!(
                    watcher.state != State::Unsynced || revision < watcher.next,
                    "watcher {key} lacks {} and has {revision} queued",
                    watcher.next
                );
            }
            for (watch_id, key) in &stream.watchers {
                self.check_watcher(*id, *watch_id, *key, &filed);
            }
        }
        assert_eq!(self.heads.len(), self.streams.values().filter(|s| s.head.is_some()).count());
        self.ring.check(&references);
        for key in self.guards.keys() {
            assert_eq!(self.watcher(*key).state, State::Unsynced, "watcher {key} needs no guard");
        }
        let watchers = self.watchers.iter().flatten().count();
        assert_eq!(watchers, self.counts().watchers, "a watcher has no stream");
    }

    fn check_watcher(
        &self,
        stream: StreamId,
        id: i64,
        key: WatcherKey,
        [synced, unsynced]: &[BTreeSet<WatcherKey>; 2],
    ) {
        let watcher = get(&self.watchers, key);
        assert_eq!((watcher.stream, watcher.id), (stream, id), "watcher {key} is misfiled");
        assert_eq!(
            synced.contains(&key),
            watcher.state == State::Synced,
            "watcher {key}: synced index"
        );
        assert_eq!(
            unsynced.contains(&key),
            watcher.state == State::Unsynced,
            "watcher {key}: unsynced index"
        );
        assert!(
            watcher.state == State::Compacted
                || watcher.may_report(self.revision)
                || self.streams[&stream].unsure.contains(&id),
            "watcher {key} would get a wrong progress report"
        );
        let waits = self.waiting.contains(&(watcher.next, key));
        let expected = watcher.state == State::Unsynced && !self.streams[&stream].full;
        assert_eq!(waits, expected, "watcher {key}: the waiting set is wrong");
        if watcher.state == State::Unsynced {
            assert!(
                watcher.next <= self.revision,
                "watcher {key} is unsynced at a future revision"
            );
        }
    }

    /// Changes a watcher from synced to unsynced, with `next` as the first revision that it needs. The caller has
    /// to remove queued events from there on.
    pub(super) fn become_unsynced(&mut self, key: WatcherKey, next: Revision) {
        let watcher = self.watchers[usize::try_from(key).expect("32 bits fit")]
            .as_mut()
            .expect("the watcher exists");
        debug_assert!(watcher.state == State::Synced, "only a synced watcher falls behind");
        watcher.state = State::Unsynced;
        watcher.next = next;
        self.synced.remove(&watcher.range, key);
        self.unsynced.insert(&watcher.range, key);
        let stream = self.streams.get_mut(&watcher.stream).expect("the stream is open");
        stream.unsure.insert(watcher.id);
        if !stream.full {
            self.waiting.insert((next, key));
            self.catch_up.wake();
        }
    }

    /// Handles the loss of the queued events of a watcher from revision `first` on. The watcher needs them
    /// again.
    fn go_back(&mut self, key: WatcherKey, first: Revision) {
        let watcher = self.watcher_mut(key);
        watcher.reporting = false;
        match watcher.state {
            State::Synced => self.become_unsynced(key, first),
            State::Unsynced => {
                let old = std::mem::replace(&mut watcher.next, first);
                if self.waiting.remove(&(old, key)) {
                    self.waiting.insert((first, key));
                }
            }
            // It is told about the compaction anyway, so nothing changes.
            State::Compacted => return,
        }
        self.guard(key, first);
    }

    /// Appends an item to the queue of a stream and wakes the stream.
    pub(super) fn push(&mut self, id: StreamId, item: Item) {
        let live = match &item {
            Item::Live { place, .. } => Some(self.ring.revision(*place)),
            _ => None,
        };
        let (stream, ring) = self.stream_and_ring(id);
        stream.queue.push(item, ring);
        if !stream.woken || buggify!("hub_wakes_for_nothing") {
            stream.woken = true;
            stream.wake.wake();
        }
        if let (None, Some(head)) = (stream.head, live) {
            stream.head = Some(head);
            self.heads.insert((head, id));
        }
    }

    fn queue_live(&mut self, group: &[(WatcherKey, u64)], revision: Revision) {
        let key = group[0].0;
        let watcher = self.watcher_mut(key);
        watcher.quiet = false;
        let stream = watcher.stream;
        let queued = self.streams[&stream].queue.live() + group.len();
        // The ring has the events, but with thousands of streams, their queues alone need much memory.
        let most = self.options.stream_events_max.min(self.share() / size_of::<Item>());
        if queued > most || buggify!("hub_lets_fall_behind") {
            self.become_unsynced(key, revision);
            self.guard(key, revision);
            return;
        }
        for (_, place) in group {
            self.push(stream, Item::Live { watcher: key, place: *place });
        }
    }

    /// Removes the oldest revisions from the ring until it is within its limit. Watchers that still need them
    /// are then unsynced.
    fn cut_ring(&mut self) {
        let Some(cut) = self.ring.overfull() else { return };
        while let Some(&(head, id)) = self.heads.first() {
            if head > cut {
                break;
            }
            let lost = self.streams[&id].queue.live_up_to(cut, &self.ring);
            for (key, first) in &lost {
                self.go_back(*key, *first);
            }
            let first_lost = lost.values().min().copied().unwrap_or(cut);
            let (stream, ring) = self.stream_and_ring(id);
            stream.queue.retain(ring, |item, ring| match item {
                // This report would claim that the lost events were delivered.
                Item::StreamProgress { revision } => *revision < first_lost,
                Item::Progress { watcher, .. } => !lost.contains_key(watcher),
                // Events from history that come after the lost ones will be read again together with them.
                Item::Live { watcher, .. }
                | Item::History { watcher, .. }
                | Item::Bulk { watcher, .. } => {
                    lost.get(watcher).is_none_or(|first| item.revision(ring) < Some(*first))
                }
                Item::Compacted { .. } => true,
            });
            self.after_taking(id);
        }
        self.ring.forget_taken();
    }

    fn report(&mut self, item: &Item) -> Delivery {
        match item {
            Item::Progress { watcher, revision } => {
                let watcher = self.watcher_mut(*watcher);
                watcher.reporting = false;
                Delivery::Progress { watch_id: watcher.id, revision: *revision }
            }
            Item::StreamProgress { revision } => Delivery::StreamProgress { revision: *revision },
            Item::Compacted { watcher, compact } => Delivery::Compacted {
                watch_id: self.watcher(*watcher).id,
                compact_revision: *compact,
            },
            Item::Live { .. } | Item::History { .. } | Item::Bulk { .. } => {
                unreachable!("events are delivered as such")
            }
        }
    }

    /// Updates everything that depends on the queue of a stream after items were removed from it.
    fn after_taking(&mut self, id: StreamId) {
        self.file_head(id);
        self.ring.forget_taken();
        let half = self.options.stream_history_bytes / 2;
        let stream = self.stream(id);
        if stream.full && stream.queue.history_bytes() <= half {
            stream.full = false;
            let keys: Vec<WatcherKey> = stream.watchers.values().copied().collect();
            for key in keys {
                let watcher = self.watcher(key);
                if watcher.state == State::Unsynced {
                    self.waiting.insert((watcher.next, key));
                }
            }
            if !self.waiting.is_empty() {
                self.catch_up.wake();
            }
        }
    }

    fn file_head(&mut self, id: StreamId) {
        let head = self.streams[&id].queue.oldest_live(&self.ring);
        let stream = self.stream(id);
        let old = std::mem::replace(&mut stream.head, head);
        if old != head {
            if let Some(old) = old {
                self.heads.remove(&(old, id));
            }
            if let Some(head) = head {
                self.heads.insert((head, id));
            }
        }
    }

    fn choose_id(&mut self, stream: StreamId, wanted: i64) -> Result<i64, RegisterError> {
        let stream = self.stream(stream);
        if wanted != 0 {
            let free = !stream.watchers.contains_key(&wanted);
            return if free { Ok(wanted) } else { Err(RegisterError::DuplicateId) };
        }
        while stream.watchers.contains_key(&stream.next_id) {
            stream.next_id += 1;
        }
        let id = stream.next_id;
        stream.next_id += 1;
        Ok(id)
    }

    fn store(&mut self, watcher: Watcher) -> WatcherKey {
        if let Some(key) = self.free.pop() {
            self.watchers[usize::try_from(key).expect("32 bits fit")] = Some(watcher);
            return key;
        }
        self.watchers.push(Some(watcher));
        WatcherKey::try_from(self.watchers.len() - 1).expect("there are fewer watchers than that")
    }

    pub(super) fn watcher(&self, key: WatcherKey) -> &Watcher {
        get(&self.watchers, key)
    }

    pub(super) fn watcher_mut(&mut self, key: WatcherKey) -> &mut Watcher {
        let slot = usize::try_from(key).expect("32 bits fit");
        self.watchers[slot].as_mut().expect("the watcher exists")
    }

    pub(super) fn stream(&mut self, id: StreamId) -> &mut Stream {
        self.streams.get_mut(&id).expect("the stream is open")
    }

    fn stream_and_ring(&mut self, id: StreamId) -> (&mut Stream, &mut Ring) {
        (self.streams.get_mut(&id).expect("the stream is open"), &mut self.ring)
    }
}

#[cfg(test)]
thread_local! {
    /// Counts the calls of [`get`], for tests of an operation's cost.
    pub(super) static LOOKUPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

pub(super) fn get(watchers: &[Option<Watcher>], key: WatcherKey) -> &Watcher {
    #[cfg(test)]
    LOOKUPS.set(LOOKUPS.get() + 1);
    let slot = usize::try_from(key).expect("32 bits fit");
    watchers[slot].as_ref().expect("the watcher exists")
}

/// Returns the smallest range that has the keys of all events.
fn span(events: &[Event]) -> Option<KeyRange> {
    let start = events.iter().map(Event::key).min()?.clone();
    let last = events.iter().map(Event::key).max()?;
    let end = RangeEnd::Before([&last[..], &[0]].concat().into());
    Some(KeyRange::Span { start, end })
}
