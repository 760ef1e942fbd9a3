//! Computes the stats that people look at: rates, latencies, sizes, the busiest key prefixes, and
//! what is wrong.
//!
//! The status page, `mainstayctl top` and `mainstayctl doctor` share this crate, so they agree
//! with each other. Its input is the page `/metrics`, so it works for etcd too. A value that a
//! server does not report is `None`, never zero.
//!
//! This crate does no I/O and reads no clock.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod health;
mod prefixes;
mod repair_progress;
mod scrape;
mod settings;
pub mod units;

use std::time::Duration;

pub use health::{ELECTIONS_WINDOW, Elections, Notice, Verdict};
pub use prefixes::{Busy, Prefixes};
pub use repair_progress::Repair;
pub use scrape::{Latency, Scrape};
pub use settings::{Disagreement, SHARED_SETTINGS};

/// The status page and `top` average their rates over this period.
pub const WINDOW: Duration = Duration::from_secs(10);

/// The work of one member between two scrapes, and its state at the second one. Rates are per
/// second.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// The rate of applied puts. Every member applies all of them.
    pub puts: Option<f64>,
    /// The rate of applied deletes.
    pub deletes: Option<f64>,
    /// The rate of range requests to this member.
    pub reads: Option<f64>,
    /// The rate of events to this member's watchers.
    pub events: Option<f64>,
    /// The latency of the puts and transactions that clients have sent to this member.
    pub put: Option<Latency>,
    /// The latency of WAL syncs.
    pub sync: Option<Latency>,
    /// The latency of applying a command.
    pub apply: Option<Latency>,
    /// The seconds for which a write has waited for the disk, if that is longer than an election
    /// timeout.
    pub disk_hangs: Option<f64>,
    /// Whether the free disk space is below the reserve.
    pub disk_is_short: bool,
    /// Whether a strict audit log rejects requests.
    pub audit_is_blocking: bool,
    pub disagreements: Vec<Disagreement>,
    /// The flags whose certificate files have expired or cannot be used. Always empty for etcd.
    pub dead_certificates: Vec<String>,
    /// The recent changes of the leader.
    pub elections: Option<Elections>,
    /// The number of members in `--initial-cluster` that the cluster has never had. etcd does not
    /// report it.
    pub absent_members: Option<f64>,
    /// The member's automatic repair, if one is running or blocked.
    pub repair: Option<Repair>,
    /// The age of the last repair, if it is less than a day.
    pub seconds_since_repair: Option<f64>,
    /// The age of the last `mainstayctl recover`, if it is less than a day.
    pub seconds_since_recovery: Option<f64>,
    /// Whether the member sees a peer with another history.
    pub has_conflict: bool,
    /// The number of quarantined folders that only an operator may delete.
    pub kept_folders: Option<f64>,
    /// The number of repairs that this data directory has had.
    pub repairs: Option<f64>,
    pub seconds_since_backup: Option<f64>,
    /// How late the next automatic backup is, in seconds. It is negative before it is due.
    pub backup_delay: Option<f64>,
    pub store: Option<Store>,
    pub keys: Option<f64>,
    /// The number of this member's watchers.
    pub watchers: Option<f64>,
    /// The number of leases. etcd does not report it.
    pub leases: Option<f64>,
    /// The resident memory in bytes.
    pub memory_bytes: Option<f64>,
    /// The use of the memory budget. etcd has none.
    pub budget: Option<Budget>,
    /// The number of CPUs that the member keeps busy.
    pub cpus: Option<f64>,
}

impl Stats {
    /// Computes the stats from two scrapes of one member, taken `elapsed` apart. `time` is the wall
    /// time of `now`. Rates and latencies are `None` if the member restarted in between.
    pub fn between(before: &Scrape, now: &Scrape, elapsed: Duration, time: Duration) -> Self {
        let change = if elapsed.is_zero() {
            Scrape::default()
        } else {
            now.since(before).unwrap_or_default()
        };
        let per_second = |count: Option<f64>| count.map(|count| count / elapsed.as_secs_f64());
        let rate = |name| per_second(change.value(name));
        let writes = |name, label| change.latency(name, Some((label, &["Put", "Txn"])));
        let age = |name| {
            Some(now.value("mainstay_time_seconds")? - now.value(name).filter(|it| *it > 0.0)?)
        };
        let election_timeout = now.value("mainstay_election_timeout_seconds");
        Self {
            puts: rate("etcd_mvcc_put_total"),
            deletes: rate("etcd_mvcc_delete_total"),
            reads: per_second(change.sum(
                "grpc_server_started_total",
                Some(("grpc_method", &["Range", "RangeStream"])),
            )),
            events: rate("etcd_debugging_mvcc_events_total"),
            // Fall back to the gRPC histogram. Older versions of etcd have only that one, and only
            // with `--metrics=extensive`.
            put: writes("etcd_server_request_duration_seconds", "type")
                .or_else(|| writes("grpc_server_handling_seconds", "grpc_method")),
            sync: change.latency("etcd_disk_wal_fsync_duration_seconds", None),
            apply: change.latency("etcd_server_apply_duration_seconds", None),
            disk_hangs: now
                .value("mainstay_disk_wait_seconds")
                .filter(|it| Some(*it) > election_timeout),
            disk_is_short: now.value("mainstay_disk_short") == Some(1.0),
            audit_is_blocking: now.value("mainstay_audit_blocking") == Some(1.0),
            disagreements: Disagreement::all_in(now),
            dead_certificates: now
                .by_label("mainstay_certificate_not_after_seconds", "flag")
                .into_iter()
                .filter(|(_, end)| *end < time.as_secs_f64())
                .map(|(flag, _)| mainstay_types::text::printable(flag))
                .collect(),
            elections: Elections::of(now, &change, time),
            absent_members: now.value("mainstay_initial_members_absent"),
            repair: Repair::of(now),
            seconds_since_repair: Repair::seconds_since(
                now,
                "mainstay_repair_last_timestamp_seconds",
                time,
            ),
            seconds_since_recovery: Repair::seconds_since(
                now,
                "mainstay_recovery_last_timestamp_seconds",
                time,
            ),
            has_conflict: now.value("mainstay_history_conflict") == Some(1.0),
            kept_folders: now.value("mainstay_quarantine_kept"),
            repairs: now.sum("mainstay_repairs_total", None),
            seconds_since_backup: age("mainstay_backup_last_timestamp_seconds"),
            backup_delay: age("mainstay_backup_due_timestamp_seconds"),
            store: Store::of(now),
            keys: now.value("etcd_debugging_mvcc_keys_total"),
            watchers: now.value("etcd_debugging_mvcc_watcher_total"),
            leases: now.value("mainstay_leases"),
            memory_bytes: now.value("process_resident_memory_bytes"),
            budget: Budget::of(now, rate("mainstay_memory_rejections_total")),
            cpus: rate("process_cpu_seconds_total"),
        }
    }
}

/// The use of a member's memory budget.
#[derive(Clone, Debug, PartialEq)]
pub struct Budget {
    /// The size of the budget, summed over all its pools.
    pub bytes: f64,
    pub used_bytes: f64,
    /// The rate of requests and connections that are rejected for lack of memory.
    pub rejections: Option<f64>,
}

impl Budget {
    fn of(metrics: &Scrape, rejections: Option<f64>) -> Option<Self> {
        Some(Self {
            bytes: metrics.value("mainstay_memory_budget_bytes")?,
            used_bytes: metrics.value("mainstay_memory_used_bytes")?,
            rejections,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Store {
    pub file_bytes: f64,
    /// The size of the pages in use.
    pub used_bytes: f64,
    /// The size that counts against the quota. Mainstay counts the pages in use, and etcd the whole
    /// file.
    pub counted_bytes: f64,
    pub quota_bytes: Option<f64>,
}

impl Store {
    fn of(metrics: &Scrape) -> Option<Self> {
        let file_bytes = metrics.value("etcd_mvcc_db_total_size_in_bytes")?;
        let used_bytes = metrics.value("etcd_mvcc_db_total_size_in_use_in_bytes")?;
        let logical_bytes = metrics.value("mainstay_store_logical_bytes").unwrap_or(0.0);
        // However well the data compresses, at least this fraction of its uncompressed size counts
        // against the quota.
        let least = logical_bytes / mainstay_types::QUOTA_COMPRESSION_MAX as f64;
        Some(Self {
            file_bytes,
            used_bytes,
            counted_bytes: if metrics.is_mainstay() { used_bytes.max(least) } else { file_bytes },
            quota_bytes: metrics.value("etcd_server_quota_backend_bytes").filter(|it| *it > 0.0),
        })
    }

    /// Returns the used part of the quota. 1 means that the store is full.
    pub fn share(&self) -> Option<f64> {
        self.quota_bytes.map(|quota| self.counted_bytes / quota)
    }

    /// Tells whether the store has reached four fifths of its quota.
    pub fn is_nearly_full(&self) -> bool {
        self.share().is_some_and(|share| share >= 0.8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_member_has_no_rates() {
        let scrape = |start, puts| {
            Scrape::parse(&format!(
                "process_start_time_seconds {start}\netcd_mvcc_put_total {puts}"
            ))
        };
        let puts = |now| {
            Stats::between(&scrape(100, 10), &now, Duration::from_secs(2), Duration::ZERO).puts
        };
        assert_eq!(puts(scrape(100, 50)), Some(20.0));
        assert_eq!(puts(scrape(200, 50)), None);
    }

    #[test]
    fn free_pages_count_against_the_quota_only_in_etcd() {
        let etcd = "etcd_mvcc_db_total_size_in_bytes 90\netcd_mvcc_db_total_size_in_use_in_bytes \
                    10\netcd_server_quota_backend_bytes 1e+02\n";
        let share = |text: &str| Store::of(&Scrape::parse(text))?.share();
        assert_eq!(share(etcd), Some(0.9));
        assert_eq!(share(&format!("{etcd}mainstay_leases 0")), Some(0.1));
    }
}
