//! The results of the abuse test for one server.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::attack::Tally;
use super::lock;

/// The kinds of the well-behaved client's requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Put,
    Get,
    Renewal,
    Health,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        ["put", "get", "lease renewal", "/health"][self as usize]
    }
}

/// A member's peak memory usage, in bytes.
#[derive(Default)]
pub(crate) struct Peaks {
    pub cgroup: u64,
    pub anonymous: u64,
    pub sockets: u64,
}

/// Everything that the clients and the supervisor observed.
pub(crate) struct Report {
    begun: Instant,
    /// Member deaths, by cause.
    pub kills: Counts,
    pub lost_leases: AtomicU64,
    pub wrong_results: Counts,
    /// The errors of the well-behaved clients.
    pub errors: Counts,
    /// The janitor's results.
    pub compactions: Counts,
    pub peaks: Mutex<BTreeMap<String, Peaks>>,
    pub abusers: Mutex<BTreeMap<&'static str, Arc<Tally>>>,
    /// The first term that we saw, and the highest.
    terms: Mutex<Option<(u64, u64)>>,
    latencies: Mutex<BTreeMap<Kind, Vec<Duration>>>,
}

impl Report {
    pub(crate) fn new() -> Self {
        let (
            kills,
            lost_leases,
            wrong_results,
            errors,
            compactions,
            peaks,
            abusers,
            terms,
            latencies,
        ) = Default::default();
        Self {
            begun: Instant::now(),
            kills,
            lost_leases,
            wrong_results,
            errors,
            compactions,
            peaks,
            abusers,
            terms,
            latencies,
        }
    }

    /// Prints `text` immediately, prefixed with the elapsed time.
    pub(crate) fn event(&self, text: &str) {
        println!("{:6.1} s  {text}", self.begun.elapsed().as_secs_f64());
    }

    pub(crate) fn note_latency(&self, kind: Kind, latency: Duration) {
        lock(&self.latencies).entry(kind).or_default().push(latency);
    }

    pub(crate) fn saw_term(&self, term: u64) {
        let mut terms = lock(&self.terms);
        let (_, highest) = terms.get_or_insert((term, term));
        if term > *highest {
            *highest = term;
            self.event(&format!("an election led to term {term}"));
        }
    }

    fn elections(&self) -> u64 {
        lock(&self.terms).map_or(0, |(first, last)| last - first)
    }

    /// Returns `true` if no member died or gave a wrong result. Unlike [`Self::is_undisturbed`],
    /// this must hold even on a slow machine.
    pub(crate) fn has_survived(&self) -> bool {
        self.kills.total() + self.wrong_results.total() == 0
    }

    /// Returns `true` if the bystanders saw no election, lost lease or error.
    pub(crate) fn is_undisturbed(&self) -> bool {
        self.elections() + self.lost_leases.load(Relaxed) + self.errors.total() == 0
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\nkills: {}\n{}", self.kills.total(), self.kills)?;
        writeln!(f, "elections: {}", self.elections())?;
        writeln!(f, "lost leases: {}", self.lost_leases.load(Relaxed))?;
        write!(f, "wrong results: {}\n{}", self.wrong_results.total(), self.wrong_results)?;
        write!(f, "errors of the well-behaved clients: {}\n{}", self.errors.total(), self.errors)?;
        writeln!(
            f,
            "\n| well-behaved request | count | p50 ms | p99 | max |\n|---|--:|--:|--:|--:|"
        )?;
        for (kind, all) in &mut *lock(&self.latencies) {
            all.sort_unstable();
            let [p50, p99, max] =
                [50, 99, 100].map(|part| all[(all.len() - 1) * part / 100].as_secs_f64() * 1e3);
            writeln!(f, "| {} | {} | {p50:.1} | {p99:.1} | {max:.1} |", kind.name(), all.len())?;
        }
        writeln!(
            f,
            "\n| peak MB | cgroup, with page cache | RssAnon | sockets |\n|---|--:|--:|--:|"
        )?;
        for (name, Peaks { cgroup, anonymous, sockets }) in &*lock(&self.peaks) {
            writeln!(f, "| {name} | {} | {} | {} |", cgroup >> 20, anonymous >> 20, sockets >> 20)?;
        }
        write!(f, "\njanitor: {} compactions\n{}", self.compactions.total(), self.compactions)?;
        writeln!(
            f,
            "\nA request without a status was still pending at the end of its round, or its \
             response was never read."
        )?;
        for (name, tally) in &*lock(&self.abusers) {
            write!(f, "{name}: {} sent\n{}", tally.sent.load(Relaxed), tally.statuses)?;
        }
        Ok(())
    }
}

/// Counts occurrences of messages. Messages that differ only in their digits (other than HTTP
/// statuses) are grouped, and the first of each group is kept as an example.
#[derive(Default)]
pub(crate) struct Counts(Mutex<BTreeMap<String, (u64, String)>>);

impl Counts {
    /// Counts `message`, and returns its group's new count.
    pub(crate) fn add(&self, message: &str) -> u64 {
        let is_kept = |letter: &char| !letter.is_ascii_digit() || message.starts_with("HTTP");
        let class = message.chars().filter(is_kept).take(100).collect();
        let mut all = lock(&self.0);
        let (count, _) =
            all.entry(class).or_insert_with(|| (0, message.chars().take(160).collect()));
        *count += 1;
        *count
    }

    fn total(&self) -> u64 {
        lock(&self.0).values().map(|(count, _)| count).sum()
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all: Vec<_> = lock(&self.0).values().cloned().collect();
        all.sort_by_key(|(count, _)| Reverse(*count));
        all.iter().try_for_each(|(count, message)| writeln!(f, "{count:9} × {message}"))
    }
}
