//! The writes of one apiserver for its part of the nodes.
//!
//! Each write has a due time, and is sent then, whether or not earlier ones have completed. Its latency counts from the
//! due time. A write applies only to the revision that the apiserver knows. Otherwise, the response contains the object,
//! and the apiserver sends the write again.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use harness::Endpoint;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::APISERVERS;
use super::contents::{Contents, Kind};
use crate::cas_txn::{Response, cas_txn};
use crate::wire::{Method, Wire};

/// The writes of one node in a second: a lease every 10 s, a status every 5 min, and ten pods that live for an hour with
/// six writes each.
pub const WRITES_PER_NODE: f64 = 1.0 / 10.0 + 1.0 / 300.0 + 10.0 * 6.0 / 3600.0;

/// After this many seconds without responses, the writer stops. The servers would need too long for the rest.
const OVERLOAD_SECONDS: f64 = 2.0;

/// The number of requests in flight while the objects are created.
const CREATIONS: usize = 200;

/// A server that rejects more creations than this does not work.
const ERRORS_MAX: usize = 10_000;

/// A load: when it begins, how long it takes, and the number of nodes of one writer.
#[derive(Clone, Copy)]
pub struct Load {
    pub begun: Instant,
    pub time: Duration,
    pub nodes: u64,
}

/// The measurements of a writer. Times are in microseconds.
#[derive(Default)]
pub struct Seen {
    /// The latencies of the lease renewals. An error counts as the longest one.
    pub renewals: Vec<u32>,
    /// How long after its due time each request was sent.
    pub late: Vec<u32>,
    /// The revision of each successful write, and when it was due after the begin.
    pub writes: Vec<(i64, u32)>,
    /// The writes that the server rejected.
    pub errors: Vec<Write>,
}

/// The objects of one kind, from the oldest to the newest.
#[derive(Default)]
struct Objects {
    /// The number of the oldest one.
    first: u64,
    /// The last known revision of each object, or 0.
    revisions: VecDeque<i64>,
    updates: u64,
}

impl Objects {
    fn revision(&mut self, object: u64) -> Option<&mut i64> {
        self.revisions.get_mut(usize::try_from(object.checked_sub(self.first)?).ok()?)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Create,
    Update,
    Delete,
}

/// A write that was sent.
#[derive(Clone, Copy)]
pub struct Write {
    kind: Kind,
    object: u64,
    action: Action,
    /// The revision that the object must have.
    revision: i64,
    due: Instant,
}

/// One apiserver's connection for writes, and the state of its objects.
pub struct Writer {
    wire: Wire,
    txn: Method,
    contents: Arc<Contents>,
    /// Its number among the apiservers.
    place: u64,
    random: StdRng,
    objects: [Objects; 3],
    pending: HashMap<u32, Write>,
    sent: u64,
    pod_writes: u64,
}

impl Writer {
    /// Connects to a server.
    pub async fn connect(endpoint: &Endpoint, place: u64, contents: Arc<Contents>) -> Result<Self> {
        let wire = Wire::connect(endpoint).await?;
        Ok(Self {
            txn: wire.method("/etcdserverpb.KV/Txn"),
            wire,
            contents,
            place,
            random: StdRng::seed_from_u64(place),
            objects: Default::default(),
            pending: HashMap::new(),
            sent: 0,
            pod_writes: 0,
        })
    }

    /// Creates objects of a kind until there are `count`.
    pub async fn grow(&mut self, kind: Kind, count: usize) -> Result<()> {
        let (begun, mut seen, mut errors) = (Instant::now(), Seen::default(), 0);
        loop {
            while self.objects[kind as usize].revisions.len() < count
                && self.pending.len() < CREATIONS
            {
                self.create(kind, begun);
            }
            if self.pending.is_empty() {
                return Ok(());
            }
            self.responses(begun, None, &mut seen).await?;
            if !seen.errors.is_empty() {
                errors += seen.errors.len();
                ensure!(errors < ERRORS_MAX, "the server rejected {errors} objects");
                tokio::time::sleep(Duration::from_millis(100)).await;
                seen.errors.drain(..).for_each(|write| self.send(write));
            }
        }
    }

    /// Sends the load, and waits for all responses.
    pub async fn run(&mut self, load: Load) -> Result<Seen> {
        let (mut seen, mut end) = (Seen::default(), load.begun + load.time);
        let rate = load.nodes as f64 * WRITES_PER_NODE;
        let mut due = load.begun;
        for number in 0_u64.. {
            due += Duration::from_secs_f64(self.random.random_range(0.5..1.5) / rate);
            while due < end && due > Instant::now() {
                self.responses(load.begun, Some(due), &mut seen).await?;
            }
            if self.pending.len() as f64 > rate * OVERLOAD_SECONDS {
                end = end.min(due);
            }
            if due >= end {
                break;
            }
            seen.late.push(micros(due.elapsed()));
            self.write(number, load.nodes, due);
        }
        while !self.pending.is_empty() {
            self.responses(load.begun, None, &mut seen).await?;
        }
        Ok(seen)
    }

    /// Sends the next write of the load. Of 36 writes, 30 renew a lease, 5 concern pods, and one is a status.
    fn write(&mut self, number: u64, nodes: u64, due: Instant) {
        match number % 36 {
            35 => self.update(Kind::Status, due, nodes),
            place if place % 7 != 6 => self.update(Kind::Lease, due, nodes),
            _ => {
                self.pod_writes += 1;
                match self.pod_writes % 6 {
                    0 => self.create(Kind::Pod, due),
                    1 => self.delete_oldest(Kind::Pod, due),
                    _ => self.update(Kind::Pod, due, u64::MAX),
                }
            }
        }
    }

    fn create(&mut self, kind: Kind, due: Instant) {
        let objects = &mut self.objects[kind as usize];
        let object = objects.first + objects.revisions.len() as u64;
        objects.revisions.push_back(0);
        self.send(Write { kind, object, action: Action::Create, revision: 0, due });
    }

    fn delete_oldest(&mut self, kind: Kind, due: Instant) {
        let objects = &mut self.objects[kind as usize];
        let object = objects.first;
        if let Some(revision) = objects.revisions.pop_front() {
            objects.first += 1;
            self.send(Write { kind, object, action: Action::Delete, revision, due });
        }
    }

    /// Updates the first `count` objects in turn. If there are fewer, each one changes more often.
    fn update(&mut self, kind: Kind, due: Instant, count: u64) {
        let objects = &mut self.objects[kind as usize];
        let mut count = count.min(objects.revisions.len() as u64);
        let mut object = objects.first;
        if kind == Kind::Pod {
            // The oldest ones are about to be deleted, and the newest ones may not exist yet.
            (object, count) = (object + count / 4, count / 2);
        }
        object += objects.updates % count.max(1);
        objects.updates += 1;
        let revision = objects.revision(object).map_or(0, |revision| *revision);
        self.send(Write { kind, object, action: Action::Update, revision, due });
    }

    fn send(&mut self, write: Write) {
        self.sent += 1;
        let object = write.object * APISERVERS + self.place;
        let value = (write.action != Action::Delete)
            .then(|| self.contents.value(write.kind, object, self.sent));
        let txn = cas_txn(write.kind.key(object).into(), write.revision, value);
        self.pending.insert(self.wire.request(&self.txn, &txn, true), write);
    }

    /// Waits for responses until the given time, and handles them.
    async fn responses(
        &mut self,
        begun: Instant,
        until: Option<Instant>,
        seen: &mut Seen,
    ) -> Result<()> {
        let mut responses = Vec::new();
        let turn = self
            .wire
            .turn(|stream, message| responses.push((stream, message.and_then(Response::read))));
        tokio::select! {
            biased;
            done = turn => done?,
            () = tokio::time::sleep_until(until.unwrap_or(begun).into()), if until.is_some() => {}
        }
        let now = Instant::now();
        for (stream, response) in responses {
            // A stream also ends after its response.
            let Some(mut write) = self.pending.remove(&stream) else { continue };
            let mut latency = micros(now - write.due);
            match response {
                Some(response) if response.succeeded => {
                    if let Some(revision) = self.objects[write.kind as usize].revision(write.object)
                    {
                        *revision = response.revision;
                    }
                    let due = micros(write.due.saturating_duration_since(begun));
                    seen.writes.push((response.revision, due));
                }
                Some(response) => {
                    write.revision = response.revision;
                    self.send(write);
                    continue;
                }
                None => {
                    seen.errors.push(write);
                    latency = u32::MAX;
                }
            }
            if write.kind == Kind::Lease {
                seen.renewals.push(latency);
            }
        }
        Ok(())
    }
}

/// Returns a whole number of microseconds.
pub fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}
