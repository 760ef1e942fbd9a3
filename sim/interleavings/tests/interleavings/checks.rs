//! The checks, each of which must pass in every interleaving.

use std::future::poll_fn;
use std::real::sync::Mutex as RealMutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;

use mainstay_budget::Claim;
use mainstay_command::{Event, KeyRange, KeyValue};
use mainstay_runtime::{Instant, Job, Worker};
use mainstay_types::{ConnectionId, NodeId, Origin, Revision};
use mainstay_watch::{CatchUpBatch, Delivery, Hub, HubOptions, WatchSpec, catch_up};
use shuttle::future::block_on;
use shuttle::sync::mpsc;
use shuttle::thread;
use tokio::sync::{Notify, mpsc as channels};

use crate::latest;
use crate::net::stream_executor::Streams;
use crate::server::request_ids::RequestIds;
use crate::server::stream_waker::{StreamWaker, wake_round_robin};
use crate::server::worker_pool::WorkerPool;

/// Each check with the name that selects it on the command line.
pub(crate) const ALL: [(&str, fn()); 5] = [
    ("worker_pool", every_job_runs_once),
    ("ids", no_two_requests_share_an_id),
    ("latest", a_receiver_sees_the_last_state),
    ("streams", a_connection_polls_what_others_start),
    ("watch", a_watcher_misses_no_event),
];

/// Starts a worker on a shuttle thread.
fn worker() -> Worker {
    let (queue, jobs) = mpsc::channel::<Job>();
    thread::spawn(move || {
        while let Ok(job) = jobs.recv() {
            job();
        }
    });
    let queue = Mutex::new(queue);
    Worker::new(move |job| queue.lock().expect("not poisoned").send(job).expect("it runs"))
}

fn every_job_runs_once() {
    let pool = Arc::new(WorkerPool::new(vec![worker(), worker()]));
    let done = Arc::new(AtomicUsize::new(0));
    let clients = (0..3).map(|of| {
        let pool = pool.clone();
        let done = done.clone();
        thread::spawn(move || {
            for number in 0..2 {
                let done = done.clone();
                let job = move || (done.fetch_add(1, Ordering::SeqCst), number).1;
                let response = block_on(
                    pool.run(Origin::Client(mainstay_types::IdentityId(0), ConnectionId(of)), job),
                );
                assert_eq!(response.ok(), Some(number), "got the response to another request");
            }
        })
    });
    let clients: Vec<_> = clients.collect();
    clients.into_iter().for_each(|client| client.join().expect("the client got its responses"));
    assert_eq!(done.load(Ordering::SeqCst), 6);
}

/// If two requests shared an id, one client could receive the other's response.
fn no_two_requests_share_an_id() {
    let ids = Arc::new(RequestIds::new(NodeId(1), 1));
    let threads = (0..3).map(|_| {
        let ids = ids.clone();
        thread::spawn(move || [ids.next(), ids.next()])
    });
    let threads: Vec<_> = threads.collect();
    let each = threads.into_iter().map(|thread| thread.join().expect("it only takes ids"));
    let mut all: Vec<u64> = each.flatten().map(|id| id.sequence).collect();
    all.sort_unstable();
    all.dedup();
    assert_eq!(all.len(), 6, "two requests have the same id");
}

fn a_receiver_sees_the_last_state() {
    let (sender, receiver) = latest::channel(0);
    let readers = (0..2).map(|_| {
        let mut receiver = receiver.clone();
        thread::spawn(move || {
            let mut seen = 0;
            while seen < 3 {
                block_on(receiver.changed()).expect("the last state comes before the end");
                let now = *receiver.borrow_and_update();
                assert!(now >= seen, "{now} after {seen}");
                seen = now;
            }
            block_on(receiver.changed()).expect_err("there is no further state");
        })
    });
    let readers: Vec<_> = readers.collect();
    (1..=3).for_each(|state| sender.send_modify(|value| *value = state));
    drop(sender);
    readers.into_iter().for_each(|reader| reader.join().expect("the reader saw everything"));
}

fn a_connection_polls_what_others_start() {
    let mut streams = Streams::new(Instant::default);
    let starter = streams.starter();
    let done = Arc::new(AtomicUsize::new(0));
    let others = (0..2).map(|_| {
        let starter = starter.clone();
        let done = done.clone();
        thread::spawn(move || {
            for _ in 0..2 {
                let done = done.clone();
                starter.start(Box::pin(async move {
                    done.fetch_add(1, Ordering::SeqCst);
                }));
            }
        })
    });
    let others: Vec<_> = others.collect();
    block_on(poll_fn(|cx| {
        streams.begin_turn();
        streams.poll(cx);
        if done.load(Ordering::SeqCst) == 4 { Poll::Ready(()) } else { Poll::Pending }
    }));
    others.into_iter().for_each(|other| other.join().expect("it only started futures"));
}

/// How many revisions the watch check publishes.
const REVISIONS: i64 = 6;

fn put(revision: i64) -> Event {
    let revision = Revision(revision);
    let kv = KeyValue { key: "a".into(), mod_revision: revision, ..KeyValue::default() };
    Event::Put { kv, sub: 0, prev: None }
}

/// One thread publishes revisions, another serves history to the watchers that are behind, and
/// three watchers register concurrently, each on its own thread.
fn a_watcher_misses_no_event() {
    let behind = Arc::new(Notify::new());
    let hub = Hub::new(Revision(0), HubOptions::default(), behind.clone());
    // `Hub` comes from another crate, which is compiled against std's `Mutex` rather than
    // shuttle's. Shuttle can therefore switch threads between two hub calls, but never inside one.
    let hub = Arc::new(RealMutex::new(hub));
    let last = Arc::new(AtomicUsize::new(0));
    let engine = {
        let hub = hub.clone();
        let last = last.clone();
        thread::spawn(move || {
            for revision in 1..=REVISIONS {
                last.store(usize::try_from(revision).expect("it is small"), Ordering::SeqCst);
                hub.lock().expect("not poisoned").publish(Revision(revision), &[put(revision)]);
            }
        })
    };
    let history = {
        let hub = Arc::downgrade(&hub);
        let last = last.clone();
        let behind = behind.clone();
        thread::spawn(move || {
            loop {
                block_on(behind.notified());
                let Some(hub) = hub.upgrade() else { return };
                thread::yield_now();
                while catch_up(&hub, |&mainstay_watch::Plan { from, .. }| {
                    let end = i64::try_from(last.load(Ordering::SeqCst)).expect("it is small");
                    let events = (from.0..=end).map(|at| (Revision(at), vec![put(at)]));
                    Ok(CatchUpBatch::new(events.collect(), Revision(end + 1)))
                }) {
                    thread::yield_now();
                }
            }
        })
    };
    let watchers: Vec<_> = [0, 1, 3]
        .map(|start| {
            let hub = hub.clone();
            thread::spawn(move || watch(&hub, start))
        })
        .into();
    engine.join().expect("the engine published");
    watchers.into_iter().for_each(|watcher| watcher.join().expect("the watcher got its events"));
    drop(hub);
    behind.notify_one();
    history.join().expect("the history ends with the hub");
}

/// Watches the key from revision `start` (0 means "from now"), and asserts that every event up to
/// [`REVISIONS`] arrives once and in order.
fn watch(hub: &RealMutex<Hub>, start: i64) {
    let hub = || {
        thread::yield_now();
        hub.lock().expect("not poisoned")
    };
    let (due, streams_due) = channels::unbounded_channel();
    let waking = thread::spawn(move || block_on(wake_round_robin(streams_due)));
    let woken = Arc::new(Notify::new());
    let stream =
        hub().open_stream(Arc::new(StreamWaker::new(woken.clone(), due)), &Claim::default());
    let spec = WatchSpec {
        range: KeyRange::One("a".into()),
        start,
        id: 0,
        no_put: false,
        no_delete: false,
        progress_notify: false,
        prev_kv: false,
        fragment: false,
    };
    let registered = hub().register(stream, spec).expect("the range is valid");
    let mut next = if start == 0 { registered.revision.0 + 1 } else { start };
    while next <= REVISIONS {
        thread::yield_now();
        block_on(woken.notified());
        let mut more = true;
        while more {
            let taken = hub().take(stream, 1);
            for delivery in taken.deliveries {
                let Delivery::Events { events, .. } = delivery else { panic!("{delivery:?}") };
                for event in events {
                    assert_eq!(event.event().revision(), Revision(next), "after {}", next - 1);
                    next += 1;
                }
            }
            more = taken.more;
        }
    }
    hub().close_stream(stream);
    waking.join().expect("it ends with the stream");
}
