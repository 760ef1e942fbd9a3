//! Golden scripts for the hub. The store is a list of revisions that can be compacted.
//!
//! - `put` and `del` make one revision and publish it. `commit` only changes the store, and
//!   `publish` publishes it later. Many bugs need a step between these two.
//! - `catch_up` does rounds until no watcher waits for history. `plan`, `read` and `supply` are the
//!   steps of one round.
//! - Limits are given in events. Each event costs about 175 bytes.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Arc, LazyLock, Mutex};

use bytes::Bytes;
use mainstay_budget::{Account, Budget, Claim, Pool};
use mainstay_command::{Event, KeyRange, KeyValue, RangeEnd};
use mainstay_golden::{Interpreter, Line, check_all};
use mainstay_proto::EncodedWatchResponse;
use mainstay_runtime::Runtime;
use mainstay_runtime::tokio::{Settings, Tokio};
use mainstay_types::Revision;
use prost::Message as _;

use super::event::Encoded;
use super::hub::{HubCounts, LOOKUPS};
use super::queue::ITEM_BYTES;
use super::spec::Wake;
use super::{
    CatchUpBatch, Delivery, Hub, HubOptions, Plan, RegisterError, StreamId, Taken, WatchSpec,
    catch_up,
};

/// The store, as far as the hub depends on it.
pub(super) struct Store {
    /// All changes, beginning with revision 2.
    pub history: Vec<Vec<Event>>,
    pub compact: Revision,
}

impl Store {
    pub(crate) fn new() -> Self {
        Self { history: Vec::new(), compact: Revision(0) }
    }

    pub(crate) fn revision(&self) -> Revision {
        Revision(1 + i64::try_from(self.history.len()).expect("few"))
    }

    pub(crate) fn events(&self, revision: Revision) -> &[Event] {
        usize::try_from(revision.0 - 2).map_or(&[], |at| &self.history[at])
    }

    pub(crate) fn commit(&mut self, changes: Vec<(Bytes, Option<Bytes>)>) {
        let revision = self.revision().next();
        let events = (0..).zip(changes).map(|(sub, (key, value))| match value {
            Some(value) => Event::Put {
                kv: KeyValue {
                    key,
                    value,
                    create_revision: revision,
                    mod_revision: revision,
                    version: 1,
                    ..KeyValue::default()
                },
                sub,
                prev: None,
            },
            None => Event::Delete { key, revision, sub, prev: None },
        });
        self.history.push(events.collect());
    }

    pub(crate) fn read(
        &self,
        from: Revision,
        revisions_max: usize,
    ) -> Result<CatchUpBatch, Revision> {
        if from < self.compact {
            return Err(self.compact);
        }
        let end = self.revision().next();
        let next = Revision(from.0 + i64::try_from(revisions_max).expect("few")).min(end);
        let revisions = (from.0..next.0).map(|r| (Revision(r), self.events(Revision(r)).to_vec()));
        Ok(CatchUpBatch::new(revisions.filter(|(_, events)| !events.is_empty()).collect(), next))
    }
}

struct Bell {
    name: String,
    rung: Arc<Mutex<Vec<String>>>,
}

impl Wake for Bell {
    fn wake(&self) {
        self.rung.lock().unwrap().push(self.name.clone());
    }
}

struct World {
    hub: Hub,
    store: Store,
    streams: BTreeMap<String, StreamId>,
    rung: Arc<Mutex<Vec<String>>>,
    planned: Option<Plan>,
    read: Option<Result<CatchUpBatch, Revision>>,
}

impl World {
    fn new() -> Self {
        let rung = Arc::default();
        Self {
            hub: Self::hub(Revision(1), HubOptions::default(), &rung),
            store: Store::new(),
            streams: BTreeMap::new(),
            rung,
            planned: None,
            read: None,
        }
    }

    fn hub(revision: Revision, options: HubOptions, rung: &Arc<Mutex<Vec<String>>>) -> Hub {
        let bell = Bell { name: "catch-up".into(), rung: rung.clone() };
        Hub::new(revision, options, Arc::new(bell))
    }

    fn stream(&mut self, name: &str) -> StreamId {
        if let Some(id) = self.streams.get(name) {
            return *id;
        }
        let bell = Bell { name: name.to_owned(), rung: self.rung.clone() };
        let id = self.hub.open_stream(Arc::new(bell), &Claim::default());
        self.streams.insert(name.to_owned(), id);
        id
    }

    fn publish(&mut self) {
        while self.hub.revision() < self.store.revision() {
            let next = self.hub.revision().next();
            self.hub.publish(next, &self.store.events(next).to_vec());
        }
    }

    fn restart(&mut self, line: &Line) {
        let default = HubOptions::default();
        let events =
            |key: &str, cost: usize, default: usize| line.number(key, default / cost) * cost;
        let options = HubOptions {
            ring_bytes: events("ring", 180, default.ring_bytes),
            stream_bytes: events("history", 165, default.stream_bytes).min(events(
                "queue",
                ITEM_BYTES,
                default.stream_bytes,
            )),
            far_behind_items: line.number("far", default.far_behind_items),
            far_behind_revisions: line.number("lag", default.far_behind_revisions),
            ..default
        };
        self.streams.clear();
        self.hub = Self::hub(self.store.revision(), options, &self.rung);
    }

    fn catch_up(&mut self, line: &Line) {
        for _ in 0..line.number("rounds", 1000) {
            let read = |from| self.store.read(from, line.number("budget", 1000));
            let has_worked = round(&mut self.hub, read);
            if !has_worked {
                break;
            }
            self.hub.check();
        }
    }

    fn register(&mut self, line: &Line) -> String {
        let stream = self.stream(line.arg(0));
        let text = |key: &str| Bytes::from(line.get(key).unwrap_or_default().replace("\\0", "\0"));
        let spec = WatchSpec {
            start: line.number("start", 0),
            id: line.number("id", 0),
            no_put: line.has("noput"),
            no_delete: line.has("nodelete"),
            progress_notify: line.has("progress"),
            prev_kv: line.has("prev"),
            fragment: line.has("fragment"),
            ..WatchSpec::new(KeyRange::from_wire(text("key"), text("end")))
        };
        self.hub.note_stored(self.store.revision());
        match self.hub.register(stream, spec) {
            Ok(registered) => {
                format!("w{} created at {}", registered.watch_id, registered.revision)
            }
            Err(error) => format!("rejected: {error}"),
        }
    }
}

fn changes(line: &Line) -> Vec<(Bytes, Option<Bytes>)> {
    let puts = line.options.iter().map(|(k, v)| (k.clone().into(), Some(v.clone().into())));
    puts.chain(line.args.iter().map(|k| (k.clone().into(), None))).collect()
}

fn print(taken: &Taken) -> String {
    let mut out = String::new();
    for delivery in taken.deliveries.iter().cloned().map(Delivery::listed) {
        let _ = match &delivery {
            Delivery::Events { watch_id, revision, events, prev_kv, fragment } => {
                let list: Vec<String> =
                    events.iter().map(|event| print_event(event.event())).collect();
                let last = events.last().map(|event| event.event().revision());
                let header =
                    if last == Some(*revision) { String::new() } else { format!(" at {revision}") };
                let flags = [("prev", prev_kv), ("fragment", fragment)];
                let flags: String = flags
                    .iter()
                    .filter(|(_, on)| **on)
                    .map(|(name, _)| format!(" +{name}"))
                    .collect();
                writeln!(out, "w{watch_id} ← {}{header}{flags}", list.join(", "))
            }
            Delivery::Progress { watch_id, revision } => {
                writeln!(out, "w{watch_id} progress {revision}")
            }
            Delivery::StreamProgress { revision } => writeln!(out, "all progress {revision}"),
            Delivery::Compacted { watch_id, compact_revision } => {
                writeln!(out, "w{watch_id} compacted at {compact_revision}")
            }
            Delivery::Bulk { .. } => unreachable!("it is listed"),
        };
    }
    if taken.more {
        out.push_str("more\n");
    }
    out
}

fn print_event(event: &Event) -> String {
    let key = event.key().escape_ascii();
    match event {
        Event::Put { kv, .. } => {
            format!("{} put {key}={}", kv.mod_revision, kv.value.escape_ascii())
        }
        Event::Delete { revision, .. } => format!("{revision} del {key}"),
    }
}

impl Interpreter for World {
    fn run(&mut self, line: &Line) -> String {
        let mut out = String::new();
        match line.name.as_str() {
            // Makes a new hub for the existing store, as after a restart of the member.
            "hub" => self.restart(line),
            "watch" => out = self.register(line) + "\n",
            "put" | "del" => {
                self.store.commit(changes(line));
                self.publish();
                let _ = writeln!(out, "{}", self.store.revision());
            }
            "commit" => self.store.commit(changes(line)),
            "publish" => self.publish(),
            "compact" => self.store.compact = Revision(line.arg(0).parse().expect("a revision")),
            "restore" => self.hub.restore(self.store.revision()),
            "take" => {
                let stream = self.stream(line.arg(0));
                let taken = self.hub.take(stream, line.number("events", 1000) * 165);
                out = print(&taken);
                if out.is_empty() {
                    out.push_str("nothing\n");
                }
            }
            "plan" => {
                self.planned = self.hub.plan();
                out = self.planned.as_ref().map_or("no unsynced watchers\n".into(), |plan| {
                    format!("from {}\n", plan.from)
                });
            }
            "read" => {
                let from = self.planned.as_ref().expect("planned before").from;
                self.read = Some(self.store.read(from, line.number("budget", 1000)));
            }
            "supply" => {
                let plan = self.planned.take().expect("planned before");
                let history = self.read.take().expect("read before");
                self.hub.supply(plan.select(history.as_ref().map_err(|compact| *compact)));
            }
            "catch_up" => self.catch_up(line),
            "tick" => {
                let stream = self.stream(line.arg(0));
                self.hub.progress_tick(stream, i64::MIN);
            }
            "progress" => {
                let stream = self.stream(line.arg(0));
                self.hub.note_stored(self.store.revision());
                self.hub.request_progress(stream);
            }
            "push" => self.hub.push_progress(
                line.arg(0).as_bytes(),
                Revision(line.number("at", self.store.revision().0)),
            ),
            "cancel" => {
                let stream = self.stream(line.arg(0));
                let known = self.hub.cancel(stream, line.arg(1).parse().expect("an id"));
                out.push_str(if known { "canceled\n" } else { "no such watcher\n" });
            }
            "close" => {
                let stream = self.streams.remove(line.arg(0)).expect("it is open");
                self.hub.close_stream(stream);
            }
            "counts" => {
                let counts = self.hub.counts();
                let _ = writeln!(
                    out,
                    "{} streams, {} watchers, {} unsynced, {} events in the ring",
                    counts.streams, counts.watchers, counts.unsynced, counts.ring_events
                );
            }
            other => panic!("no command {other}"),
        }
        self.hub.check();
        for name in self.rung.lock().unwrap().drain(..) {
            let _ = writeln!(out, "{name} woken");
        }
        out
    }
}

#[test]
fn scripts_print_what_they_say() {
    check_all(concat!(env!("CARGO_MANIFEST_DIR"), "/src/testscripts"), World::new);
}

#[test]
fn an_event_is_encoded_as_the_message_it_is() {
    use mainstay_proto::mvccpb;
    use prost::Message as _;

    let kv = KeyValue {
        key: Bytes::from_static(b"k"),
        create_revision: Revision(2),
        mod_revision: Revision(300),
        version: 7,
        value: Bytes::from(vec![b'v'; 300]),
        lease: mainstay_types::LeaseId(-5),
    };
    let bare = KeyValue { value: Bytes::new(), lease: mainstay_types::LeaseId(0), ..kv.clone() };
    let delete =
        Event::Delete { key: Bytes::from_static(b"k"), revision: Revision(9), sub: 3, prev: None };
    let puts = [kv, bare].map(|kv| Event::Put { kv, sub: 0, prev: None });
    for event in puts.into_iter().chain([delete]) {
        let encoded = Encoded::new(&event);
        assert_eq!(encoded.event(), &event);
        let (kind, kv) = match event {
            Event::Put { kv, .. } => (0, kv),
            Event::Delete { key, revision, .. } => {
                (1, KeyValue { key, mod_revision: revision, ..KeyValue::default() })
            }
        };
        let message = mvccpb::Event {
            r#type: kind,
            kv: Some(mvccpb::KeyValue {
                key: kv.key,
                create_revision: kv.create_revision.0,
                mod_revision: kv.mod_revision.0,
                version: kv.version,
                value: kv.value,
                lease: kv.lease.0,
            }),
            prev_kv: None,
        };
        assert_eq!(encoded.wire()[..], message.encode_to_vec()[..]);
    }
}

pub(super) fn try_reserve(claim: &Claim, bytes: usize) -> Option<mainstay_budget::Charge> {
    let mut charge = claim.charge(0);
    charge.try_cover(bytes).then_some(charge)
}

/// Returns a budget with `bytes` for clients, and an account in it. Requests get at least 8 MiB.
pub(super) fn account(bytes: usize) -> (Budget, Account) {
    let budget = Budget::new(&RUNTIME, bytes / 7 * 8, 0);
    let account = budget.account(Pool::Clients, "a");
    (budget, account)
}

/// Does one round of catching up.
fn round(hub: &mut Hub, read: impl FnOnce(Revision) -> Result<CatchUpBatch, Revision>) -> bool {
    let empty = Hub::new(Revision(0), HubOptions::default(), Arc::new(Silent));
    let shared = Mutex::new(std::mem::replace(hub, empty));
    let has_worked = catch_up(&shared, |plan| read(plan.from));
    *hub = shared.into_inner().unwrap();
    has_worked
}

/// Opens a stream with some watchers of all keys.
fn watch_all(hub: &mut Hub, claim: &Claim, watchers: usize, start: i64) -> StreamId {
    let stream = hub.open_stream(Arc::new(Silent), claim);
    for _ in 0..watchers {
        hub.register(stream, WatchSpec { start, ..WatchSpec::new(KeyRange::all()) })
            .expect("a watcher");
    }
    stream
}

/// Puts values of some length in one revision.
fn put(hub: &mut Hub, store: &mut Store, keys: usize, bytes: usize) {
    store.commit(
        (0..keys).map(|at| (format!("k{at}").into(), Some(vec![0; bytes].into()))).collect(),
    );
    hub.publish(store.revision(), store.events(store.revision()));
}

fn count_events(taken: &Taken) -> usize {
    let count = |delivery: &Delivery| match delivery {
        Delivery::Events { events, .. } => events.len(),
        other => panic!("{other:?}"),
    };
    taken.deliveries.iter().map(count).sum()
}

/// Returns the result of a call that may look at only a part of 5000 watchers.
fn briefly<T>(call: impl FnOnce() -> T) -> T {
    LOOKUPS.set(0);
    let result = call();
    assert!(LOOKUPS.get() < 1000, "{} lookups", LOOKUPS.get());
    result
}

#[test]
fn a_watcher_whose_history_is_damaged_ends_and_the_others_go_on() {
    let mut hub = hub_with_small_slices();
    let mut store = Store::new();
    let (_budget, account) = account(64 << 20);
    put(&mut hub, &mut store, 1, 1);
    hub.expire_guards();
    let stream = watch_all(&mut hub, &account.claim(), 1, 1);
    hub.register(stream, WatchSpec::new(KeyRange::all())).expect("a watcher");
    assert!(round(&mut hub, |from| Ok(CatchUpBatch::new(Vec::new(), from))));
    assert!(hub.plan().is_none(), "the damage is not read again and again");
    assert_eq!([(); 2].map(|()| hub.cancel_unreadable(stream)), [Some(0), None]);
    put(&mut hub, &mut store, 1, 1);
    assert_eq!(count_events(&hub.take(stream, 1 << 20)), 1);
    hub.check();
}

#[test]
fn each_of_many_watchers_is_told_that_its_history_is_compacted() {
    let mut hub = hub_with_small_slices();
    let mut store = Store::new();
    let (_budget, account) = account(64 << 20);
    (0..3).for_each(|_| put(&mut hub, &mut store, 1, 1));
    hub.expire_guards();
    store.compact = store.revision();
    let stream = watch_all(&mut hub, &account.claim(), 700, 1);
    while round(&mut hub, |from| store.read(from, 10)) {}
    let deliveries = (0..700).flat_map(|_| hub.take(stream, usize::MAX).deliveries);
    assert_eq!(deliveries.filter(|it| matches!(it, Delivery::Compacted { .. })).count(), 700);
}

fn hub_with_small_slices() -> Hub {
    Hub::new(Revision(1), HubOptions { slice: 32, ..HubOptions::default() }, Arc::new(Silent))
}

#[test]
fn a_stream_with_many_watchers_is_closed_in_slices() {
    let mut hub = hub_with_small_slices();
    let mut store = Store::new();
    let (budget, account) = account(64 << 20);
    let stream = watch_all(&mut hub, &account.claim(), 5000, 0);
    put(&mut hub, &mut store, 1, 1);
    briefly(|| hub.close_stream(stream));
    put(&mut hub, &mut store, 1, 1);
    while briefly(|| round(&mut hub, |_| panic!("nobody needs history"))) {}
    hub.check();
    assert_eq!((hub.counts(), budget.used(Pool::Clients)), (HubCounts::default(), 0));
}

#[test]
fn a_revision_for_many_watchers_takes_many_short_calls_and_delays_no_other_stream() {
    let mut hub = hub_with_small_slices();
    let mut store = Store::new();
    let many = watch_all(&mut hub, &Claim::default(), 5000, 0);
    let one = watch_all(&mut hub, &Claim::default(), 1, 0);
    briefly(|| put(&mut hub, &mut store, 10, 1));
    hub.request_progress(one);
    assert_eq!(hub.take(one, 1).deliveries, [], "the watcher lacks the revision");
    while !hub.is_settled() {
        briefly(|| hub.settle());
    }
    let round = |hub: &mut Hub| briefly(|| round(hub, |from| store.read(from, 10)));
    assert!(round(&mut hub) && round(&mut hub));
    assert_eq!(count_events(&hub.take(one, 1)), 10);
    let mut events = 0;
    while round(&mut hub) || hub.counts().queued_events > 0 {
        events += count_events(&briefly(|| hub.take(many, 1 << 18)));
    }
    assert_eq!(events, 5000 * 10);
    briefly(|| hub.request_progress(many));
    briefly(|| hub.progress_tick(many, i64::MIN));
    briefly(|| hub.restore(store.revision().next()));
    hub.check();
}

#[test]
fn a_read_pushes_reports_to_only_a_few_of_many_watchers() {
    let mut hub = hub_with_small_slices();
    let mut store = Store::new();
    let stream = hub.open_stream(Arc::new(Silent), &Claim::default());
    let range = KeyRange::from_wire("pods/".into(), "pods0".into());
    for _ in 0..5000 {
        let spec = WatchSpec { progress_notify: true, ..WatchSpec::new(range.clone()) };
        hub.register(stream, spec).expect("a watcher");
    }
    put(&mut hub, &mut store, 1, 1);
    briefly(|| hub.push_progress(b"pods", store.revision()));
    assert_eq!(hub.take(stream, usize::MAX).deliveries.len(), 32);
}

#[test]
fn a_new_watcher_gets_its_turn_on_a_lagging_stream() {
    let mut hub = hub_with_small_slices();
    let mut store = Store::new();
    (0..200).for_each(|_| put(&mut hub, &mut store, 1, 100_000));
    let stream = watch_all(&mut hub, &Claim::default(), 1, 2);
    while round(&mut hub, |from| store.read(from, 10)) {}
    let spec = WatchSpec { start: store.revision().0, ..WatchSpec::new(KeyRange::all()) };
    let new = hub.register(stream, spec).expect("a watcher").watch_id;
    let is_served = (0..3).any(|_| {
        let taken = hub.take(stream, usize::MAX);
        while round(&mut hub, |from| store.read(from, 10)) {}
        taken.deliveries.iter().any(|it| it.watch_id() == Some(new))
    });
    assert!(is_served);
}

#[test]
fn watchers_at_different_revisions_share_their_passes() {
    let mut store = Store::new();
    let mut hub = Hub::new(Revision(1), HubOptions::default(), Arc::new(Silent));
    (0..20_000).for_each(|_| put(&mut hub, &mut store, 1, 1));
    for number in 0..200 {
        let stream = hub.open_stream(Arc::new(Silent), &Claim::default());
        let quiet = WatchSpec::new(KeyRange::One("quiet".into()));
        hub.register(stream, WatchSpec { start: 2 + number * 77 % 200 * 99, ..quiet })
            .expect("a watcher");
    }
    let reads = (0..).take_while(|_| round(&mut hub, |from| store.read(from, 200))).count();
    assert_eq!(hub.counts().unsynced, 0);
    assert!(reads <= 2 * 100 + 2, "{reads} reads, and one pass has 100");
}

#[test]
fn watchers_are_rejected_when_their_memory_is_used_up() {
    let mut hub = hub_with_small_slices();
    let mut store = Store::new();
    let (budget, account) = account(1 << 20);
    let stream = watch_all(&mut hub, &account.claim(), 1, 0);
    let spec = WatchSpec::new(KeyRange::One(vec![1; 100].into()));
    let error = (0..3000).find_map(|_| hub.register(stream, spec.clone()).err());
    assert_eq!(error, Some(RegisterError::NoMemory));
    assert!(budget.used(Pool::Clients) > 500_000);
    put(&mut hub, &mut store, 1, 50_000);
    assert_eq!(count_events(&hub.take(stream, 1)), 1, "there is memory left for events");
}

#[test]
fn repeated_progress_requests_look_at_each_watcher_once() {
    const WATCHERS: usize = 300;
    let mut hub = Hub::new(Store::new().revision(), HubOptions::default(), Arc::new(Silent));
    let stream = hub.open_stream(Arc::new(Silent), &Claim::default());
    for _ in 0..WATCHERS {
        hub.register(stream, WatchSpec::new(KeyRange::all())).expect("a watcher");
    }
    LOOKUPS.set(0);
    for _ in 0..10 {
        hub.request_progress(stream);
        assert_eq!(hub.take(stream, usize::MAX).deliveries.len(), 1);
    }
    assert!(LOOKUPS.get() <= WATCHERS, "{} lookups", LOOKUPS.get());
}

/// One revision deletes many keys. Each watcher gets its part of the encoded events, and then the
/// next revision.
#[test]
fn a_revision_with_many_deletes_is_encoded_once() {
    let key = |number: usize| Bytes::from(format!("k{number:04}"));
    let mut store = Store::new();
    store.commit((0..3000).map(|at| (key(at), Some(Bytes::new()))).collect());
    let mut hub = Hub::new(store.revision(), HubOptions::default(), Arc::new(Silent));
    let stream = hub.open_stream(Arc::new(Silent), &Claim::default());
    let span = |from, to| KeyRange::Span { start: key(from), end: RangeEnd::Before(key(to)) };
    let one = |at| KeyRange::One(key(at));
    let ranges = [KeyRange::all(), span(10, 20), span(0, 1), one(0), one(2999), one(3000)];
    let expected = [0..3000, 10..20, 0..1, 0..1, 2999..3000];
    for range in ranges {
        hub.register(stream, WatchSpec::new(range)).expect("a watcher");
    }
    let puts = WatchSpec { no_delete: true, ..WatchSpec::new(KeyRange::all()) };
    hub.register(stream, puts).expect("a watcher");

    store.commit((0..3000).map(|at| (key(at), None)).collect());
    hub.publish(store.revision(), store.events(store.revision()));
    assert!(hub.take(stream, 1).deliveries.is_empty(), "the events come from the history");
    store.commit(vec![(key(0), Some(Bytes::new()))]);
    hub.publish(store.revision(), store.events(store.revision()));
    while round(&mut hub, |from| store.read(from, 10)) {
        hub.check();
    }
    let mut deletes = Vec::new();
    let mut puts = Vec::new();
    for delivery in hub.take(stream, usize::MAX).deliveries {
        match delivery {
            Delivery::Bulk { watch_id, part, .. } => deletes.push((watch_id, part)),
            Delivery::Events { watch_id, events, .. } => puts.push((watch_id, events.len())),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(deletes.len(), expected.len());
    for ((id, part), (number, keys)) in deletes.iter().zip((0..).zip(expected)) {
        let all = store.events(store.revision().prev().expect("there is one"));
        let events: Vec<_> = all[keys].iter().map(Encoded::new).map(Arc::new).collect();
        assert_eq!(*id, number);
        assert_eq!(part.events().collect::<Vec<_>>(), events);
        let response = EncodedWatchResponse { fields: part.wire(), ..Default::default() };
        let response = EncodedWatchResponse::decode(response.encode_to_vec().as_slice());
        let wires: Vec<_> = events.iter().map(|event| event.wire().clone()).collect();
        assert_eq!(response.expect("a valid message").events, wires);
    }
    assert_eq!(puts, [(0, 1), (2, 1), (3, 1), (6, 1)]);
}

#[test]
fn a_revision_with_many_changes_in_any_order_is_filtered_for_each_watcher() {
    let mut hub = hub_with_small_slices();
    let mut store = Store::new();
    let key = |number: usize| Bytes::from(format!("k{:04}", number * 7 % 3000));
    let all = WatchSpec::new(KeyRange::all());
    let specs = [
        WatchSpec { no_put: true, ..all.clone() },
        WatchSpec { no_delete: true, ..all.clone() },
        WatchSpec::new(KeyRange::from_wire(key(10), key(200))),
        all,
    ];
    let streams = specs.clone().map(|spec| {
        let stream = watch_all(&mut hub, &Claim::default(), 0, 0);
        hub.register(stream, spec).expect("a watcher");
        stream
    });
    store.commit((0..3000).map(|at| (key(at), (at % 100 == 0).then(|| key(at)))).collect());
    let events = store.events(store.revision());
    hub.publish(store.revision(), events);
    while round(&mut hub, |from| store.read(from, 10)) {}
    for (stream, spec) in streams.into_iter().zip(specs) {
        let [Delivery::Bulk { part, .. }] = &hub.take(stream, 1).deliveries[..] else {
            panic!("{spec:?}")
        };
        let wanted = events.iter().filter(|it| spec.wants(it) && spec.range.contains(it.key()));
        let wanted: Vec<_> = wanted.map(Encoded::new).map(Arc::new).collect();
        assert_eq!(part.events().collect::<Vec<_>>(), wanted);
        let response = EncodedWatchResponse::decode(part.wire()).expect("a valid message");
        assert!(response.events.iter().eq(wanted.iter().map(|it| it.wire())));
    }
}

/// Many streams get the same large events, from the ring or from history. The pool has room for a
/// few of them.
#[test]
fn streams_take_turns_when_memory_is_short() {
    for start in [0, 2] {
        let mut hub = hub_with_small_slices();
        let mut store = Store::new();
        let (budget, account) = account(8 << 20);
        let claims: Vec<_> = (0..100).map(|_| account.claim()).collect();
        let early = if start == 0 { 0 } else { 5 };
        (0..early).for_each(|_| put(&mut hub, &mut store, 1, 200_000));
        let streams: Vec<_> = claims.iter().map(|it| watch_all(&mut hub, it, 1, start)).collect();
        (early..5).for_each(|_| put(&mut hub, &mut store, 1, 200_000));
        let mut events = 0;
        for _ in 0..200 {
            while round(&mut hub, |from| store.read(from, 10)) {}
            let taken: Vec<_> = streams.iter().map(|stream| hub.take(*stream, 1 << 20)).collect();
            let unread: usize = taken.iter().map(count_events).sum();
            assert!((unread * 200_000..5 << 20).contains(&budget.used(Pool::Clients)));
            events += unread;
            let needs: Vec<_> = taken.into_iter().map(|it| it.need).collect();
            for ((stream, claim), need) in streams.iter().zip(&claims).zip(needs) {
                if let Some(charge) = need.and_then(|need| try_reserve(claim, need.bytes)) {
                    hub.grant(*stream, charge);
                }
            }
            hub.check();
        }
        assert_eq!((events, budget.usage(Pool::Clients).rejections), (500, 0));
    }
}

#[test]
fn queues_that_nobody_reads_keep_to_the_budget() {
    let mut hub = hub_with_small_slices();
    let mut store = Store::new();
    let (budget, account) = account(8 << 20);
    (0..100).for_each(|_| _ = watch_all(&mut hub, &account.claim(), 1, 0));
    (0..1000).for_each(|_| put(&mut hub, &mut store, 1, 1));
    let counts = hub.counts();
    assert_eq!(counts.unsynced, 100);
    assert!((counts.queued_events * ITEM_BYTES..5 << 20).contains(&budget.used(Pool::Clients)));
    hub.check();
}

/// Each of these first revisions makes a synced watcher fall behind: many changes, a full queue,
/// and a full ring.
#[test]
fn a_compaction_cancels_a_synced_watcher_only_after_its_guard_has_expired() {
    let default = HubOptions::default();
    let small_queue = HubOptions { stream_bytes: 5 * ITEM_BYTES, ..default };
    let small_ring = HubOptions { ring_bytes: 1000, ..default };
    for (options, keys) in [(default, 3000), (small_queue, 10), (small_ring, 10)] {
        for intervals in [1, 2] {
            let mut store = Store::new();
            let guards = Arc::new(());
            let mut hub = Hub::new(store.revision(), options, Arc::new(Silent));
            let counted = Arc::downgrade(&guards);
            hub.guard_history_with(Box::new(move |_| Some(Box::new(counted.upgrade()))));
            let [synced, late] =
                [(); 2].map(|()| hub.open_stream(Arc::new(Silent), &Claim::default()));
            let all = WatchSpec::new(KeyRange::all());
            hub.register(synced, all.clone()).expect("a watcher");
            for keys in [keys, 1, 1] {
                store.commit((0..keys).map(|at| (format!("k{at:04}").into(), None)).collect());
                hub.publish(store.revision(), store.events(store.revision()));
            }
            hub.register(late, WatchSpec { start: 2, ..all }).expect("a watcher");
            (0..intervals).for_each(|_| hub.expire_guards());
            let read = |from| store.read(from, 10).map(|history| history.compacted_at(Revision(4)));
            let mut printed = [String::new(), String::new()];
            while round(&mut hub, read) {
                hub.check();
                for (stream, printed) in [synced, late].into_iter().zip(&mut printed) {
                    *printed += &print(&hub.take(stream, usize::MAX));
                }
            }
            let [synced, late] = printed;
            assert_eq!(late, "w0 compacted at r4\n");
            if intervals == 1 {
                assert_eq!(synced.matches(" del ").count(), keys + 2, "{synced}");
            } else {
                assert_eq!(synced, late);
            }
            assert_eq!(Arc::strong_count(&guards), 1, "a guard is left");
        }
    }
}

/// A runtime that has ended. A budget needs a running one only to wait.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Tokio::start(Settings::default(), |runtime| async { runtime }).expect("a runtime")
});

struct Silent;

impl Wake for Silent {
    fn wake(&self) {}
}
