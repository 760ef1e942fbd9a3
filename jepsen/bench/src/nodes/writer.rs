//! The writes of one apiserver for its part of the nodes.
//!
//! Each write has a due time, and is sent then, whether or not earlier ones have completed. Its
//! latency counts from the due time. A write applies only to the revision that the apiserver knows.
//! Otherwise, the response contains the object, and the apiserver sends the write again.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use harness::Endpoint;
use kubernetes_objects::{Cluster, Kind, WRITES_PER_NODE};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::APISERVERS;
use super::watcher::is_watched;
use crate::cas_txn::{Response, cas_txn};
use crate::wire::{Method, Wire};

/// After this many seconds without responses, the writer stops. The servers would need too long for
/// the rest.
const OVERLOAD_SECONDS: f64 = 2.0;

/// The number of requests in flight while the objects are created.
const CREATIONS: usize = 200;

/// A server that rejects more creations than this does not work.
const ERRORS_MAX: usize = 10_000;

/// A load: when it begins, how long it takes, and the number of nodes of all writers.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub begun: Instant,
    pub time: Duration,
    pub nodes: u64,
}

/// The measurements of a writer. Times are in microseconds.
#[derive(Default)]
pub(crate) struct Seen {
    /// The latencies of the lease renewals. An error counts as the longest one.
    pub renewals: Vec<u32>,
    /// How long after its due time each request was sent.
    pub late: Vec<u32>,
    /// The number of successful writes.
    pub succeeded: usize,
    /// The revision of each successful write to a watched object, and when it was due after the
    /// begin.
    pub writes: Vec<(i64, u32)>,
    /// The writes that the server rejected.
    pub errors: Vec<Write>,
}

/// A write that was sent.
pub(crate) struct Write {
    kind: Kind,
    key: Bytes,
    /// A deletion has no value.
    value: Option<Bytes>,
    /// The revision that the object must have.
    revision: i64,
    due: Instant,
}

/// One apiserver's connection for writes, and the state of its objects.
pub(crate) struct Writer {
    wire: Wire,
    txn: Method,
    random: StdRng,
    cluster: Cluster,
    /// The last known revision of each watched object. The others are written only once.
    revisions: HashMap<Bytes, i64>,
    pending: HashMap<u32, Write>,
}

impl Writer {
    /// Connects to a server. `place` is the writer's number among the apiservers.
    pub(crate) async fn connect(endpoint: &Endpoint, place: u64) -> Result<Self> {
        let wire = Wire::connect(endpoint).await?;
        Ok(Self {
            txn: wire.method("/etcdserverpb.KV/Txn"),
            wire,
            random: StdRng::seed_from_u64(place),
            cluster: Cluster::part(1, place, APISERVERS),
            revisions: HashMap::new(),
            pending: HashMap::new(),
        })
    }

    /// Creates its part of the objects that are missing for these numbers of nodes.
    pub(crate) async fn grow(&mut self, nodes: u64, complete_nodes: u64) -> Result<()> {
        let [nodes, complete_nodes] =
            [nodes, complete_nodes].map(|all| all.div_ceil(APISERVERS).max(1) as usize);
        let (begun, mut seen, mut errors) = (Instant::now(), Seen::default(), 0);
        loop {
            while self.pending.len() < CREATIONS
                && let Some(write) = self.cluster.grow(nodes, complete_nodes)
            {
                self.begin(write, begun);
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
    pub(crate) async fn run(&mut self, load: Load) -> Result<Seen> {
        let (mut seen, mut end) = (Seen::default(), load.begun + load.time);
        let rate = load.nodes as f64 / APISERVERS as f64 * WRITES_PER_NODE;
        let mut due = load.begun;
        loop {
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
            let write = self.cluster.write();
            self.begin(write, due);
        }
        while !self.pending.is_empty() {
            self.responses(load.begun, None, &mut seen).await?;
        }
        Ok(seen)
    }

    /// Sends a write for the first time.
    fn begin(&mut self, write: kubernetes_objects::Write, due: Instant) {
        let (kind, key, value) = (write.kind, Bytes::from(write.key), write.value.map(Bytes::from));
        let revision = self.revisions.get(&key).copied().unwrap_or(0);
        self.send(Write { kind, key, value, revision, due });
    }

    fn send(&mut self, write: Write) {
        let txn = cas_txn(write.key.clone(), write.revision, write.value.clone());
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
            let (kind, mut latency) = (write.kind, micros(now - write.due));
            match response {
                Some(response) if response.succeeded => {
                    seen.succeeded += 1;
                    if is_watched(&kind) {
                        let due = micros(write.due.saturating_duration_since(begun));
                        seen.writes.push((response.revision, due));
                        match write.value {
                            Some(_) => self.revisions.insert(write.key, response.revision),
                            None => self.revisions.remove(&write.key),
                        };
                    }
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
            if kind == Kind::Lease {
                seen.renewals.push(latency);
            }
        }
        Ok(())
    }
}

/// Returns a whole number of microseconds.
pub(crate) fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}
