//! The complete judgement of a history.

use std::fmt;

use crate::model::Etcd;
use crate::op::{Change, KeyValue};

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    /// The name of the check that found it. Tests and mutation testing depend on it.
    pub checker: &'static str,
    /// A description.
    pub message: String,
    /// The numbers of the records that show it, counted from 0.
    pub evidence: Vec<usize>,
}

impl Violation {
    /// A violation found by `checker`.
    pub fn new(checker: &'static str, message: impl Into<String>, evidence: Vec<usize>) -> Self {
        Violation { checker, message: message.into(), evidence }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} (records {:?})", self.checker, self.message, self.evidence)
    }
}

/// What really happened, if that is known. This lists the changes of each revision in ascending
/// order, without gaps, from the first revision of the history. A simulation passes its apply log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroundTruth {
    /// Revision and its changes.
    pub revisions: Vec<(i64, Vec<Change>)>,
}

impl GroundTruth {
    /// Adds the next revision.
    pub fn push(&mut self, revision: i64, changes: Vec<Change>) {
        self.revisions.push((revision, changes));
    }
}

/// The state of one member after the run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FinalState {
    /// The member.
    pub node: u64,
    /// Its revision.
    pub revision: i64,
    /// Its compact revision, as reported with the hash.
    pub compact_revision: i64,
    /// HashKV at that revision, if asked for.
    pub hash: Option<u32>,
    /// All its keys in order, if read.
    pub kvs: Option<Vec<KeyValue>>,
}

/// What the checkers may assume, and how much work they may do.
#[derive(Clone, Debug)]
pub struct Options {
    /// The store before the history; a fresh one unless given.
    pub initial: Option<Etcd>,
    /// Whether there may be compactions that no record requests.
    pub auto_compaction: bool,
    /// Watches that are open at the end must have delivered everything up to this revision.
    pub watch_complete_to: Option<i64>,
    /// The states of members after the run.
    pub final_states: Vec<FinalState>,
    /// How much too early a lease may end, because clocks have different rates.
    pub lease_slack_ns: u64,
    /// By how much the rates of clocks may differ, in millionths. With it, leases must not end too
    /// late either. `None` for stores in which each new leader begins a lease anew.
    pub lease_late: Option<u64>,
    /// The number of steps to find out who made the revisions that nobody claims.
    pub search_budget: u64,
    /// How many of the most frequently used keys are also judged without their revisions.
    pub register_keys: usize,
    /// The number of operations on each such key.
    pub register_operations: usize,
    /// Steps for each such key.
    pub register_budget: u64,
    /// The number of operations, from the beginning, in which to search for cycles.
    pub serial_operations: usize,
    /// How many violations a check may report.
    pub violations_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            initial: None,
            auto_compaction: false,
            watch_complete_to: None,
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

/// How much was judged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Records in the history.
    pub records: usize,
    /// Operations invoked.
    pub operations: usize,
    /// Operations that have a response. The next fields have those that were certainly rejected,
    /// and those with an unknown outcome.
    pub ok: usize,
    /// See `ok`.
    pub failed: usize,
    /// See `ok`.
    pub unknown: usize,
    /// The last revision the replay reached.
    pub revision: i64,
    /// Revisions that no acknowledged write claims.
    pub unclaimed: usize,
    /// How many of them have only a guess as explanation, which nothing contradicts.
    pub guessed: usize,
    /// Watches judged.
    pub watches: usize,
    /// Watch events judged.
    pub events: usize,
    /// Leases judged.
    pub leases: usize,
    /// Keys judged as registers, and their operations.
    pub register_keys: usize,
    /// See `register_keys`.
    pub register_operations: usize,
    /// Transactions in the search for cycles.
    pub transactions: usize,
}

/// The judgement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Broken promises.
    pub violations: Vec<Violation>,
    /// Questions that the budgets were too small for. `checker` names the check that gave up.
    pub undecided: Vec<Violation>,
    /// How much was judged.
    pub stats: Stats,
}

impl Verdict {
    /// Tells whether the history passed. An undecided history does not pass, because the checks
    /// that build on the replay, such as that of lease ends, could not run.
    pub fn is_ok(&self) -> bool {
        self.violations.is_empty() && self.undecided.is_empty()
    }

    /// Returns whether the named check found something.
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
