//! Compares the hub with a simple model while everything happens in random order.
//!
//! In the model, a watcher gets every event from its start on that matches its range and filters,
//! in order, and always whole revisions. Or it is told at some point that the history it needs next
//! was compacted. A progress report must be correct when it is taken: the watcher has got all
//! events up to its revision, and none of these comes later.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use mainstay_budget::{Account, Charge, Claim};
use mainstay_command::{Event, KeyRange};
use mainstay_types::Revision;
use proptest::prelude::*;

use super::spec::Wake;
use super::tests::{Store, account, try_reserve};
use super::{CatchUpBatch, Delivery, Hub, HubOptions, Plan, StreamId, WatchSpec};

#[derive(Clone, Debug)]
enum Step {
    Commit(Vec<(u8, bool)>),
    Publish,
    Compact(i64),
    Watch {
        stream: usize,
        spec: WatchSpec,
    },
    Cancel {
        stream: usize,
        which: prop::sample::Index,
    },
    Take {
        stream: usize,
        events: usize,
    },
    Plan,
    Read(usize),
    Supply,
    Tick(usize),
    Progress(usize),
    /// A read of this key at a member that is this many revisions ahead of the hub.
    Push(u8, i64),
    Restore,
    Reopen(usize),
    Tidy,
    /// Publishes a revision as if it had many changes.
    Many,
    /// Takes all free memory, or gives it back.
    Hog,
}

const STREAMS: usize = 3;

fn any_spec() -> impl Strategy<Value = WatchSpec> {
    let range = prop_oneof![
        3 => (0..5u8).prop_map(|k| KeyRange::One(key(k))),
        2 => (0..5u8,
            1..6u8).prop_map(|(from, len)| KeyRange::from_wire(key(from), key(from + len))),
        1 => (0..5u8).prop_map(|from| KeyRange::from_wire(key(from), Bytes::from_static(&[0]))),
    ];
    (range, 0..40i64, any::<[bool; 2]>(), prop::bool::weighted(0.2), prop::bool::weighted(0.2))
        .prop_map(|(range, start, [now, progress_notify], no_put, no_delete)| WatchSpec {
            start: if now { 0 } else { start },
            no_put,
            no_delete,
            progress_notify,
            ..WatchSpec::new(range)
        })
}

fn any_step() -> impl Strategy<Value = Step> {
    let stream = 0..STREAMS;
    prop_oneof![
            8 => prop::collection::vec((0..6u8, prop::bool::weighted(0.7)),
                1..6).prop_map(Step::Commit),
            8 => Just(Step::Publish),
    1 => Just(Step::Many),
            1 => (1..8i64).prop_map(Step::Compact),
            4 => (stream.clone(),
                any_spec()).prop_map(|(stream, spec)| Step::Watch { stream, spec }),
            1 => (stream.clone(), any::<prop::sample::Index>())
                .prop_map(|(stream, which)| Step::Cancel { stream, which }),
            6 => (stream.clone(),
                1..6usize).prop_map(|(stream, events)| Step::Take { stream, events }),
            5 => Just(Step::Plan),
            5 => (1..5usize).prop_map(Step::Read),
            5 => Just(Step::Supply),
            2 => stream.clone().prop_map(Step::Tick),
            3 => stream.clone().prop_map(Step::Progress),
            5 => (0..5u8, 0..3i64).prop_map(|(key, ahead)| Step::Push(key, ahead)),
            1 => Just(Step::Restore),
    3 => Just(Step::Tidy),
    2 => Just(Step::Hog),
            1 => stream.prop_map(Step::Reopen),
        ]
}

fn key(k: u8) -> Bytes {
    Bytes::copy_from_slice(&[b'a' + k])
}

/// The hub calls this to wake a sleeping task. When the task is woken, it must find all of its
/// work.
#[derive(Default)]
struct WakeFlag(AtomicBool);

impl WakeFlag {
    fn response(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

impl Wake for WakeFlag {
    fn wake(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct Client {
    id: StreamId,
    flag: Arc<WakeFlag>,
    /// Whether the last call to `take` reported more messages.
    more: bool,
    watchers: BTreeMap<i64, Expected>,
    claim: Claim,
    /// The bytes that the last call to `take` asked for.
    need: Option<usize>,
}

impl Client {
    fn open(hub: &mut Hub, account: &Account) -> Self {
        let claim = account.claim();
        let flag = Arc::<WakeFlag>::default();
        Self {
            id: hub.open_stream(flag.clone(), &claim),
            flag,
            more: false,
            watchers: BTreeMap::new(),
            claim,
            need: None,
        }
    }
}

/// The expected state of one watcher.
#[derive(Debug)]
struct Expected {
    spec: WatchSpec,
    /// The first revision that it has not got yet.
    next: Revision,
    over: bool,
    /// Whether several revisions may come in one message.
    may_merge: bool,
}

impl Expected {
    fn wants(&self, event: &Event) -> bool {
        let filtered = match event {
            Event::Put { .. } => self.spec.no_put,
            Event::Delete { .. } => self.spec.no_delete,
        };
        self.spec.range.contains(event.key()) && !filtered
    }

    /// Returns the next revision up to `end` with events for this watcher, and the events.
    fn upcoming(&self, store: &Store, end: Revision) -> Option<(Revision, Vec<Event>)> {
        (self.next.0.max(2)..=end.0).map(Revision).find_map(|revision| {
            let events: Vec<Event> =
                store.events(revision).iter().filter(|e| self.wants(e)).cloned().collect();
            (!events.is_empty()).then_some((revision, events))
        })
    }
}

struct World {
    hub: Hub,
    store: Store,
    streams: Vec<Client>,
    flag: Arc<WakeFlag>,
    /// Whether the task that catches up has found nothing to do and sleeps.
    asleep: bool,
    account: Account,
    hogged: Vec<Charge>,
    planned: Option<Plan>,
    read: Option<Result<CatchUpBatch, Revision>>,
}

impl World {
    fn new(options: HubOptions) -> Self {
        let flag = Arc::<WakeFlag>::default();
        let mut hub = Hub::new(Revision(1), options, flag.clone());
        let account = account(1 << 20).1;
        let streams = (0..STREAMS).map(|_| Client::open(&mut hub, &account)).collect();
        let store = Store::new();
        Self {
            hub,
            store,
            streams,
            flag,
            asleep: true,
            account,
            hogged: Vec::new(),
            planned: None,
            read: None,
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Commit(changes) => {
                // Each key changes at most once per revision.
                let changes: BTreeMap<u8, bool> = changes.into_iter().collect();
                let value = |put: bool| put.then(|| Bytes::from_static(b"v"));
                self.store
                    .commit(changes.into_iter().map(|(k, put)| (key(k), value(put))).collect());
            }
            Step::Publish => {
                if self.hub.revision() < self.store.revision() {
                    let next = self.hub.revision().next();
                    self.hub.publish(next, &self.store.events(next).to_vec());
                }
            }
            Step::Compact(distance) => {
                let revision = Revision(self.store.revision().0 - distance);
                self.store.compact = self.store.compact.max(revision);
            }
            Step::Watch { stream, spec } => self.watch(stream, spec),
            Step::Cancel { stream, which } => {
                let Client { id, watchers, .. } = &mut self.streams[stream];
                if !watchers.is_empty() {
                    let watch_id = *watchers.keys().nth(which.index(watchers.len())).unwrap();
                    watchers.remove(&watch_id);
                    assert!(self.hub.cancel(*id, watch_id));
                }
            }
            Step::Take { stream, events } => {
                self.take(stream, events);
            }
            Step::Plan => {
                self.plan();
            }
            Step::Read(budget) => {
                self.read = self.planned.as_ref().map(|plan| self.store.read(plan.from, budget));
            }
            Step::Supply => {
                if let Some(history) = self.read.take() {
                    let plan = self.planned.take().expect("it comes before the read");
                    self.hub.supply(plan.select(history.as_ref().map_err(|compact| *compact)));
                }
            }
            Step::Tidy => _ = self.hub.tidy(),
            Step::Hog if self.hogged.is_empty() => self.hog_memory(),
            Step::Hog => self.hogged.clear(),
            Step::Tick(stream) => {
                let mut next = Some(i64::MIN);
                while let Some(from) = next {
                    next = self.hub.progress_tick(self.streams[stream].id, from);
                }
            }
            Step::Progress(stream) => {
                self.hub.note_stored(self.store.revision());
                self.hub.request_progress(self.streams[stream].id);
            }
            Step::Push(k, ahead) => {
                self.hub.push_progress(&key(k), Revision(self.hub.revision().0 + ahead))
            }
            Step::Restore => self.hub.restore(self.store.revision()),
            Step::Many => {
                if self.hub.revision() < self.store.revision() {
                    self.hub.publish_many(self.hub.revision().next(), &KeyRange::all());
                }
            }
            Step::Reopen(stream) => {
                self.hub.close_stream(self.streams[stream].id);
                self.streams[stream] = Client::open(&mut self.hub, &self.account);
            }
        }
        self.hub.check();
    }

    fn watch(&mut self, stream: usize, spec: WatchSpec) {
        let Client { id, watchers, .. } = &mut self.streams[stream];
        self.hub.note_stored(self.store.revision());
        let Ok(registered) = self.hub.register(*id, spec.clone()) else {
            return assert!(!self.hogged.is_empty(), "nothing speaks against it");
        };
        assert_eq!(registered.revision, self.store.revision(), "a stale start");
        let now = registered.revision.next();
        let next = if spec.start == 0 { now } else { Revision(spec.start) };
        let may_merge = next < now || self.hub.options.far_behind_items < usize::MAX;
        let expected = Expected { spec, next, over: false, may_merge };
        assert!(watchers.insert(registered.watch_id, expected).is_none(), "an id came back");
    }

    /// Reserves all memory that is left, for a new claim and for that of each stream.
    fn hog_memory(&mut self) {
        let claims = self.streams.iter().map(|client| client.claim.clone());
        for claim in [self.account.claim()].into_iter().chain(claims) {
            for bytes in [1 << 18, 1 << 13, 1 << 7] {
                self.hogged.extend(std::iter::from_fn(|| try_reserve(&claim, bytes)));
            }
        }
    }

    fn plan(&mut self) {
        self.flag.response();
        self.planned = self.hub.plan();
        self.read = None;
        self.asleep = self.planned.is_none() && !self.hub.tidy();
    }

    /// Takes messages from a stream and compares them with the model.
    fn take(&mut self, stream: usize, events: usize) {
        let Client { id, flag, more, watchers, claim, need } = &mut self.streams[stream];
        if let Some(charge) = need.and_then(|bytes| try_reserve(claim, bytes)) {
            self.hub.grant(*id, charge);
        }
        flag.response();
        let taken = self.hub.take(*id, events * 165);
        *more = taken.more;
        *need = taken.need.map(|need| need.bytes);
        for delivery in taken.deliveries {
            match delivery.listed() {
                Delivery::Events { watch_id, revision, events, .. } => {
                    let watcher = watchers.get_mut(&watch_id).expect("it was not canceled");
                    assert!(!watcher.over, "w{watch_id} was told that nothing follows");
                    let is_merged = events.first().map(|event| event.event().revision())
                        != events.last().map(|event| event.event().revision());
                    assert!(!is_merged || watcher.may_merge, "w{watch_id} has kept up");
                    let mut events = events.iter().map(|event| event.event().clone()).peekable();
                    while let Some(first) = events.peek() {
                        let upcoming = watcher.upcoming(&self.store, first.revision());
                        let (due, wanted) = upcoming.expect("what is delivered is wanted");
                        let got: Vec<Event> = events.by_ref().take(wanted.len()).collect();
                        assert_eq!(got, wanted, "w{watch_id} at {due}");
                        watcher.next = due.next();
                    }
                    assert!(revision.next() >= watcher.next, "the header is before the events");
                    assert!(revision <= self.store.revision(), "the header is in the future");
                    assert_eq!(watcher.upcoming(&self.store, revision), None, "header {revision}");
                }
                Delivery::Progress { watch_id, revision } => {
                    let watcher = watchers.get_mut(&watch_id).expect("it was not canceled");
                    assert!(watcher.spec.progress_notify && revision.0 >= watcher.spec.start);
                    Self::report(&self.store, watcher, revision);
                }
                Delivery::StreamProgress { revision } => {
                    for watcher in watchers.values_mut().filter(|watcher| !watcher.over) {
                        assert!(revision.0 >= watcher.spec.start, "reported before it begins");
                        Self::report(&self.store, watcher, revision);
                    }
                }
                Delivery::Compacted { watch_id, compact_revision } => {
                    let watcher = watchers.get_mut(&watch_id).expect("it was not canceled");
                    assert!(!watcher.over, "w{watch_id} is told twice");
                    assert!(watcher.next < compact_revision, "w{watch_id} lacked nothing");
                    watcher.over = true;
                }
                Delivery::Bulk { .. } => unreachable!("it is listed"),
            }
        }
    }

    fn report(store: &Store, watcher: &mut Expected, revision: Revision) {
        assert!(!watcher.over, "a report for one that gets nothing more");
        let missing = watcher.upcoming(store, revision);
        assert_eq!(missing, None, "reported {revision}");
        watcher.next = watcher.next.max(revision.next());
    }

    /// Runs all tasks that were woken. After that, every client must have got everything.
    fn finish(&mut self) {
        self.planned = None;
        self.hogged.clear();
        while self.hub.revision() < self.store.revision() {
            self.step(Step::Publish);
        }
        loop {
            let mut idle = true;
            while !self.asleep || self.flag.response() {
                [Step::Plan, Step::Read(7), Step::Supply].into_iter().for_each(|it| self.step(it));
                idle = false;
            }
            for stream in 0..STREAMS {
                let client = &self.streams[stream];
                if client.more || client.need.is_some() || client.flag.response() {
                    self.take(stream, 3);
                    idle = false;
                }
            }
            if idle {
                break;
            }
        }
        for client in &self.streams {
            for watcher in client.watchers.values().filter(|watcher| !watcher.over) {
                assert_eq!(
                    watcher.upcoming(&self.store, self.store.revision()),
                    None,
                    "{watcher:?}"
                );
            }
        }
        assert_eq!(
            self.hub.counts().unsynced,
            0,
            "a watcher is unsynced and nothing is left to do"
        );
        assert_eq!(self.hub.counts().ring_events, 0, "the ring keeps what everybody has");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases.max(400)))]

    #[test]
    fn every_watcher_gets_its_events_once_in_order_or_is_told(
        steps in prop::collection::vec(any_step(), 1..150),
        ring in 1..8usize,
        queue in prop_oneof![1..24usize, Just(100)],
        slice in 1..4usize,
        far_behind_items in prop_oneof![1..4usize, Just(usize::MAX)],
    ) {
        let mut world = World::new(HubOptions {
            ring_bytes: ring * 180,
            stream_bytes: queue * 64,
            far_behind_items,
            far_behind_revisions: 0,
            slice,
            stream_reports_max: 3,
        });
        for step in steps {
            world.step(step);
        }
        world.finish();
    }
}
