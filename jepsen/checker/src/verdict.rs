//! The inputs and results of a check: options, ground truth, violations and statistics.

use std::fmt;

use crate::model::Etcd;
use crate::op::{Change, KeyValue};

/// A guarantee that the store broke.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    /// The name of the check that found it, such as `lost-write`. Tests and mutants match on these
    /// names.
    pub checker: &'static str,
    pub message: String,
    /// Indexes (from 0) of the history records that demonstrate it.
    pub evidence: Vec<usize>,
}

impl Violation {
    pub fn new(checker: &'static str, message: impl Into<String>, evidence: Vec<usize>) -> Self {
        Violation { checker, message: message.into(), evidence }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} (records {:?})", self.checker, self.message, self.evidence)
    }
}

/// The changes that the store really made, if they are known. The simulator takes them from its
/// apply log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroundTruth {
    /// Each revision with its changes, ascending and without gaps from the start of the history.
    pub revisions: Vec<(i64, Vec<Change>)>,
}

impl GroundTruth {
    pub fn push(&mut self, revision: i64, changes: Vec<Change>) {
        self.revisions.push((revision, changes));
    }
}

/// The state of one member at the end of the run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FinalState {
    pub node: u64,
    pub revision: i64,
    /// The compact revision that `HashKV` reported. Two hashes are comparable only if both
    /// `revision` and `compact_revision` are equal.
    pub compact_revision: i64,
    /// The `HashKV` result at `revision`, if it was collected.
    pub hash: Option<u32>,
    /// All keys at `revision` in key order, if they were collected.
    pub kvs: Option<Vec<KeyValue>>,
}

/// What the checks may assume, and how much work they may do.
#[derive(Clone, Debug)]
pub struct Options {
    /// The store's contents before the first record. `None` means a fresh store.
    pub initial: Option<Etcd>,
    /// Set if the server may compact by itself, without a `Compact` request in the history.
    pub auto_compaction: bool,
    /// If set, watches still open at the end must have delivered all events up to this revision.
    pub watch_complete_to: Option<i64>,
    /// Set for etcd, whose header passes the events that are still to come if a watcher is more
    /// than 1,000 revisions behind.
    pub watch_headers_run_ahead: bool,
    pub final_states: Vec<FinalState>,
    /// How early a lease may expire without being reported, to allow for clock drift.
    pub lease_slack_ns: u64,
    /// Enables the `lease-late` check, and gives the maximum clock drift in parts per million. Use
    /// `None` for a store like etcd, where each new leader resets leases to their full TTL.
    pub lease_late: Option<u64>,
    /// The step limit for the search that attributes unclaimed revisions to operations.
    pub search_budget: u64,
    /// How many keys get the register linearizability check, busiest first. 0 disables it.
    pub register_keys: usize,
    /// The register check looks only at this many operations per key, from the start.
    pub register_operations: usize,
    /// The step limit for the register check, per key.
    pub register_budget: u64,
    /// The cycle search looks only at this many operations, from the start.
    pub serial_operations: usize,
    /// The maximum number of violations reported per check.
    pub violations_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            initial: None,
            auto_compaction: false,
            watch_complete_to: None,
            watch_headers_run_ahead: false,
            final_states: Vec::new(),
            lease_slack_ns: 0,
            lease_late: None,
            search_budget: 2_000_000,
            register_keys: 4,
            register_operations: 1_000,
            register_budget: 200_000,
            serial_operations: 100_000,
            violations_max: 20,
        }
    }
}

/// How much of the history each check covered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub records: usize,
    pub operations: usize,
    /// Operations that succeeded.
    pub ok: usize,
    /// Operations that definitely had no effect.
    pub failed: usize,
    /// Operations with an unknown outcome.
    pub unknown: usize,
    /// The last revision the replay reached.
    pub revision: i64,
    /// Revisions that no acknowledged write claims, and that the replay attributed to a lease's end
    /// or an operation with an unknown outcome.
    pub unclaimed: usize,
    /// Unclaimed revisions whose attribution fits the history, but isn't the only one that might.
    pub guessed: usize,
    pub watches: usize,
    pub events: usize,
    pub leases: usize,
    /// Keys covered by the register check.
    pub register_keys: usize,
    /// Operations covered by the register check, over all keys.
    pub register_operations: usize,
    /// Transactions covered by the cycle search.
    pub transactions: usize,
}

/// The result of checking a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    pub violations: Vec<Violation>,
    /// Possible violations that a search could neither confirm nor rule out within its budget.
    pub undecided: Vec<Violation>,
    pub stats: Stats,
}

impl Verdict {
    /// Returns `true` if there are no violations and nothing is undecided. An undecided history
    /// doesn't pass, because checks that depend on the replay (such as when leases expired) were
    /// skipped or inconclusive.
    pub fn is_ok(&self) -> bool {
        self.violations.is_empty() && self.undecided.is_empty()
    }

    /// Returns `true` if the check named `checker` reported a violation.
    pub fn found(&self, checker: &str) -> bool {
        self.violations.iter().any(|violation| violation.checker == checker)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.violations.iter().try_for_each(|violation| writeln!(f, "{violation}"))?;
        self.undecided.iter().try_for_each(|open| writeln!(f, "undecided: {open}"))?;
        write!(f, "{:?}", self.stats)
    }
}
