//! The counters of a member, which any thread can read at any time. `mainstay-stats` draws
//! conclusions from them.
//!
//! A counter costs one atomic addition, and a histogram costs two. They need no lock and no
//! allocation. A [`Family`] has a lock, so it is either used for rare events, or callers cache the
//! metric that they need. [`Waits`] takes its lock once per batch. The server's `http` module adds
//! names, labels and the text format. Only the buckets are here, because counting needs them. Each
//! member has its own [`Metrics`], so that several members in one process (in a simulation) are
//! counted separately.
//!
//! Left out: numbers that other parts already have, such as positions, sizes and watchers. They are
//! read when the metrics are scraped.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod calls;
mod family;
mod histogram;
mod peers;
mod requests;
mod versions;
mod waits;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use calls::{CODES, Calls, Method, Streams};
pub use family::Family;
pub use histogram::{Buckets, Histogram, HistogramSnapshot, seconds};
use mainstay_types::NodeId;
pub use peers::{PeerMetrics, Transfer, Transfers};
pub use requests::{RequestTimes, Requests};
pub use versions::{VersionCount, Versions};
pub use waits::Waits;

#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    #[inline]
    pub fn inc(&self) {
        self.add(1);
    }

    #[inline]
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    #[inline]
    pub fn add_len(&self, n: usize) {
        self.add(u64::try_from(n).unwrap_or(u64::MAX));
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub struct Gauge(AtomicU64);

impl Gauge {
    pub fn set(&self, n: usize) {
        self.0.store(u64::try_from(n).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Sets the number to a time in whole seconds.
    pub fn set_seconds(&self, time: Duration) {
        self.0.store(time.as_secs(), Ordering::Relaxed);
    }

    pub fn inc(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Subtracts one. The caller must have added it before.
    pub fn dec(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The buckets that etcd uses for syncs, commits, requests and the responses of watches, from 1 ms
/// to 8 s.
const SHORT: Buckets = Buckets::doubling(Duration::from_millis(1), 14);

/// The buckets that etcd uses for defragmentations, from 0.1 s to 7 min.
const DEFRAGMENTATION: Buckets = Buckets::doubling(Duration::from_millis(100), 13);

/// The buckets that etcd uses for ranges and for applied entries, from 0.1 ms to 52 s.
const APPLY: Buckets = Buckets::doubling(Duration::from_micros(100), 20);

/// The buckets that etcd uses for hashes, from 10 ms to 164 s.
const HASH: Buckets = Buckets::doubling(Duration::from_millis(10), 15);

/// The buckets that etcd uses for backups, from 10 ms to 11 min.
const BACKUP: Buckets = Buckets::doubling(Duration::from_millis(10), 17);

/// The buckets that etcd uses for the steps of compactions, from 1 ms to 4 s.
const COMPACTION_STEP: Buckets = Buckets::doubling(Duration::from_millis(1), 13).shown_in_millis();

/// The buckets that etcd uses for whole compactions, from 0.1 s to 14 min.
const COMPACTION: Buckets = Buckets::doubling(Duration::from_millis(100), 14).shown_in_millis();

/// The buckets that etcd uses for the TTLs of leases, from 1 s to 97 days.
const TTL: Buckets = Buckets::numbers(24);

/// One metric for the operations that have succeeded, and one for those that have failed.
#[derive(Debug, Default)]
pub struct Outcomes<M> {
    pub succeeded: M,
    pub failed: M,
}

impl<M> Outcomes<M> {
    #[inline]
    pub fn of(&self, is_ok: bool) -> &M {
        if is_ok { &self.succeeded } else { &self.failed }
    }
}

impl Outcomes<Histogram> {
    fn new(buckets: Buckets) -> Self {
        Self { succeeded: Histogram::new(buckets), failed: Histogram::new(buckets) }
    }
}

/// When a certificate is valid, in seconds since the Unix epoch. Both are 0 while its file is not
/// usable.
#[derive(Debug, Default)]
pub struct CertificateTimes {
    pub not_before: Gauge,
    pub not_after: Gauge,
}

#[derive(Debug, Default)]
pub struct HealthCheck {
    pub done: Outcomes<Counter>,
    /// 1 if the last check was successful.
    pub last: Gauge,
}

/// The responses of `/metrics`.
#[derive(Debug, Default)]
pub struct Pages {
    /// The number of responses that are being sent.
    pub running: Gauge,
    pub sent: Counter,
}

/// The protocol in which a client has made an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Tls,
    Http1,
    Http2,
}

/// Counts rejected connections and streams by [`Protocol`].
#[derive(Debug, Default)]
pub struct Rejections {
    tls: Counter,
    http1: Counter,
    http2: Counter,
}

impl Rejections {
    pub fn of(&self, protocol: Protocol) -> &Counter {
        match protocol {
            Protocol::Tls => &self.tls,
            Protocol::Http1 => &self.http1,
            Protocol::Http2 => &self.http2,
        }
    }
}

/// How long it takes to send the responses of watches.
#[derive(Debug)]
pub struct WatchResponses {
    /// Responses with events.
    pub events: Histogram,
    /// The time for a response with events, divided by its number of events.
    pub per_event: Histogram,
    /// Responses about created and cancelled watchers.
    pub control: Histogram,
    /// The regular progress reports of a stream.
    pub progress: Histogram,
}

/// The work of the scrubber, which checks the store and the WAL for damage in the background.
#[derive(Debug, Default)]
pub struct Scrubs {
    /// The bytes of the store that the current scrub has not checked yet.
    pub remaining_bytes: Gauge,
    /// The Unix time at which the last complete scrub ended, or 0.
    pub completed: Gauge,
    /// How many times a scrub has found the store damaged.
    pub store_findings: Counter,
    /// How many times a scrub has found a segment of the WAL damaged.
    pub wal_findings: Counter,
}

/// The work of physical compactions.
#[derive(Debug)]
pub struct Compactions {
    /// The duration of one step.
    pub step: Histogram,
    /// The duration of a whole compaction, with the pauses between its steps.
    pub total: Histogram,
    pub rows: Counter,
    /// The end of the last compaction in seconds since the Unix epoch, or 0 if there was none.
    pub last: Gauge,
}

/// All metrics of a member.
#[derive(Debug)]
pub struct Metrics {
    /// gRPC calls of clients.
    pub calls: Arc<Calls>,
    /// Writes to the WAL, without their syncs.
    pub log_write: Histogram,
    /// Syncs of the WAL.
    pub log_sync: Histogram,
    /// Bytes written to the WAL.
    pub log_bytes: Counter,
    /// Commits of the store to its file.
    pub store_commit: Histogram,
    /// How long the WAL blocks on disk I/O. It reveals a hung disk.
    pub log_waits: Waits,
    /// How long the store blocks on disk I/O. It reveals a hung disk.
    pub store_waits: Waits,
    /// The end of the last complete backup in seconds since the Unix epoch, or 0 if there was none.
    pub last_backup: Gauge,
    /// When the next backup of `--backup-dir` is due, in seconds since 1970, or 0.
    pub backup_due: Gauge,
    /// The number of leaders that this member had seen when the `ELECTIONS_WINDOW`
    /// of recent elections began. It is subtracted from the current count to get the recent leader
    /// changes.
    pub old_leaders: Gauge,
    /// The key is the flag that names the certificate's file.
    pub certificates: Family<&'static str, CertificateTimes>,
    pub defragmentation: Histogram,
    /// The number of defragmentations that are running.
    pub defragmentations: Gauge,
    /// The work of the scrubber.
    pub scrubs: Scrubs,
    /// The duration of sending a backup to a client, or a snapshot to a peer.
    pub backup: Histogram,
    pub compactions: Compactions,
    /// Requests of clients, by kind.
    pub requests: Requests,
    /// The duration of range reads.
    pub range: Outcomes<Histogram>,
    /// Applied commands, by kind.
    pub applied: Requests,
    /// Learners that this member has promoted as the leader.
    pub promotions: Counter,
    /// Promotions that this member has rejected as the leader, by reason.
    pub promotions_rejected: Family<String, Counter>,
    /// The duration of hashing the keys at a revision (HashKV).
    pub hash: Histogram,
    /// The duration of hashing the whole store (Hash).
    pub whole_hash: Histogram,
    /// 1 while a snapshot from the leader replaces the state of this member.
    pub snapshot_install: Gauge,
    /// Heartbeats that this member has sent too late as the leader.
    pub heartbeats_late: Counter,
    /// Waiting proposals of clients.
    pub proposals_pending: Gauge,
    /// Proposals that were rejected or got no response.
    pub proposals_failed: Counter,
    /// Batches of entries that were slow to apply, and requests that were slow to serve.
    pub slow_applies: Counter,
    /// Failed requests for a read index.
    pub reads_failed: Counter,
    /// Requests for a read index that got no response in time.
    pub reads_late: Counter,
    pub ranges: Counter,
    /// Applied puts.
    pub puts: Counter,
    /// The total size of the keys and values of applied puts.
    pub put_bytes: Counter,
    /// Applied deletes of ranges.
    pub deletes: Counter,
    /// Applied transactions with more than one operation.
    pub txns: Counter,
    /// Events that were sent to watchers.
    pub events: Counter,
    /// The responses of watches.
    pub watch_responses: WatchResponses,
    /// Connections and streams that the listeners have rejected before they became requests.
    pub rejections: Arc<Rejections>,
    /// Streams of requests that contained something invalid, by the name of their API.
    pub streams_failed: Family<&'static str, Counter>,
    pub leases_granted: Counter,
    /// The TTLs of granted leases, in seconds.
    pub lease_ttl: Histogram,
    /// Ended leases, for any reason.
    pub leases_revoked: Counter,
    pub leases_expired: Counter,
    /// Leases that this member has renewed.
    pub leases_renewed: Counter,
    /// The probes of `/health`.
    pub health: Outcomes<Counter>,
    /// The checks of `/livez` and `/readyz`, by endpoint and check name.
    pub health_checks: Family<(&'static str, &'static str), HealthCheck>,
    /// 1 for each active alarm, by member and alarm type. A cleared alarm stays, with the value 0.
    pub alarms: Family<(NodeId, i32), Gauge>,
    /// The responses of `/metrics`.
    pub pages: Arc<Pages>,
    /// Incoming snapshots that failed before their sender was identified.
    pub snapshots_of_nobody: Counter,
    peers: Family<NodeId, PeerMetrics>,
}

impl Metrics {
    /// Makes the metrics of a member with these gRPC methods. If `timed` is set, they include the
    /// duration of calls.
    pub fn new(methods: &[(&'static str, &'static str, Streams)], timed: bool) -> Self {
        Self {
            calls: Arc::new(Calls::new(methods, timed)),
            log_write: Histogram::new(SHORT),
            log_sync: Histogram::new(SHORT),
            log_bytes: Counter::default(),
            store_commit: Histogram::new(SHORT),
            log_waits: Waits::default(),
            store_waits: Waits::default(),
            last_backup: Gauge::default(),
            backup_due: Gauge::default(),
            old_leaders: Gauge::default(),
            certificates: Family::default(),
            defragmentation: Histogram::new(DEFRAGMENTATION),
            defragmentations: Gauge::default(),
            scrubs: Scrubs::default(),
            backup: Histogram::new(BACKUP),
            compactions: Compactions {
                step: Histogram::new(COMPACTION_STEP),
                total: Histogram::new(COMPACTION),
                rows: Counter::default(),
                last: Gauge::default(),
            },
            requests: Requests::new(SHORT),
            range: Outcomes::new(APPLY),
            applied: Requests::new(APPLY),
            promotions: Counter::default(),
            promotions_rejected: Family::default(),
            hash: Histogram::new(HASH),
            whole_hash: Histogram::new(HASH),
            snapshot_install: Gauge::default(),
            heartbeats_late: Counter::default(),
            proposals_pending: Gauge::default(),
            proposals_failed: Counter::default(),
            slow_applies: Counter::default(),
            reads_failed: Counter::default(),
            reads_late: Counter::default(),
            ranges: Counter::default(),
            puts: Counter::default(),
            put_bytes: Counter::default(),
            deletes: Counter::default(),
            txns: Counter::default(),
            events: Counter::default(),
            watch_responses: WatchResponses {
                events: Histogram::new(SHORT),
                per_event: Histogram::new(SHORT),
                control: Histogram::new(SHORT),
                progress: Histogram::new(SHORT),
            },
            rejections: Arc::default(),
            streams_failed: Family::default(),
            leases_granted: Counter::default(),
            lease_ttl: Histogram::new(TTL),
            leases_revoked: Counter::default(),
            leases_expired: Counter::default(),
            leases_renewed: Counter::default(),
            health: Default::default(),
            health_checks: Family::default(),
            alarms: Family::default(),
            pages: Arc::default(),
            snapshots_of_nobody: Counter::default(),
            peers: Family::default(),
        }
    }

    /// Returns the metrics of the peer `id`, and creates them on first use. This takes a lock, so
    /// the caller should cache the result.
    pub fn peer(&self, id: NodeId) -> Arc<PeerMetrics> {
        self.peers.of(id)
    }

    /// Returns the metrics about another member, without creating them. Use this method for an
    /// untrusted id, because metrics are never deleted.
    pub fn known_peer(&self, id: NodeId) -> Option<Arc<PeerMetrics>> {
        self.peers.get(&id)
    }

    /// Returns the metrics about all members with which there was any communication.
    pub fn peers(&self) -> Vec<(NodeId, Arc<PeerMetrics>)> {
        self.peers.all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_buckets_are_etcds() {
        let last =
            |buckets: Buckets| Histogram::new(buckets).read().below.last().map(|last| last.0);
        assert_eq!(last(SHORT), Some(8.192));
        assert_eq!(last(APPLY), Some(52.4288));
        assert_eq!(last(BACKUP), Some(655.36));
        assert_eq!(last(COMPACTION_STEP), Some(4096.0));
        assert_eq!(last(COMPACTION), Some(819_200.0));
        assert_eq!(last(TTL), Some(8_388_608.0));
    }

    #[test]
    fn all_users_of_a_peer_share_its_metrics() {
        let metrics = Metrics::new(&[], false);
        metrics.peer(NodeId(2)).sent_bytes.add(3);
        metrics.peer(NodeId(2)).sent_bytes.inc();
        assert_eq!(metrics.peers()[0].1.sent_bytes.get(), 4);
        assert_eq!(metrics.peers().len(), 1);
    }
}
