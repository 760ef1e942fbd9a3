//! The audit log: one numbered JSON line for each request, and for what the member does by itself.
//! `docs/audit.md` describes the fields.
//!
//! A request has a [`Trail`]. Each of its accesses to keys opens an [`Entry`], which writes its
//! line when it is dropped. The driver shares the entry of a write, so the line has the outcome
//! even if the client has hung up. A request without an entry gets its line when it ends.
//!
//! *Denials* have an output and a queue of their own, so that they cannot push other lines out. We
//! count every request of a caller without a user among them, whatever its outcome.
//!
//! Invariants:
//! - A line takes a number even if it is dropped, so a gap is visible.
//! - Only a user's request ever waits for the output, and only in strict mode.
//! - Values, passwords and tokens are never formatted.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod caller;
mod denials;
mod json;
mod trail;
mod writer;

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use mainstay_command::{KeyRange, Op, Outcome, RangeEnd};
use mainstay_config::AuditSettings;
use mainstay_runtime::{Executor, Runtime};

pub use self::caller::caller;
use self::denials::Tally;
pub use self::json::Fields;
pub use self::trail::{Entry, Source, Subject, Trail, Verdict, announce};
pub use self::writer::Output;
use self::writer::Writer;

pub struct Outputs {
    pub main: Output,
    pub denials: Output,
}

/// A handle to the audit log of one process. The default is off, and does nothing.
#[derive(Clone, Default)]
pub struct Audit(Option<Arc<Log>>);

struct Log {
    is_strict: bool,
    reads: Vec<KeyRange>,
    ignored: Vec<KeyRange>,
    main: Arc<Writer>,
    denials: Arc<Writer>,
    tally: Mutex<Tally>,
}

impl Audit {
    /// Starts the log of the member with this `name`.
    pub fn start(runtime: &Runtime, name: &str, settings: &AuditSettings, to: Outputs) -> Self {
        // Each output numbers its lines, and both may be the same stream.
        let common = || {
            let run = format!("{:08x}", runtime.random_u64() as u32);
            Fields::default().text("run", &run).text("member", name)
        };
        let log = Arc::new(Log {
            is_strict: settings.is_strict,
            reads: settings.reads.iter().map(|it| with_prefix(it)).collect(),
            ignored: settings.ignored.iter().map(|it| with_prefix(it)).collect(),
            main: Writer::start(runtime, common(), settings.is_strict, to.main),
            denials: Writer::start(runtime, common(), /* is_strict */ false, to.denials),
            tally: Mutex::default(),
        });
        let counting = log.clone().count_denials(runtime.clone());
        drop(runtime.spawn(Executor::Serve, "audit denials", counting));
        let audit = Self(Some(log));
        audit.note("Start", |it| it);
        audit
    }

    /// Writes the last line, whose absence shows a crash. Waits only briefly for the output.
    pub async fn close(&self) {
        if let Some(log) = &self.0 {
            log.write_counts();
            tokio::join!(biased; log.main.close(), log.denials.close());
        }
    }

    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Returns `true` while a strict log rejects requests, because its output fails or hangs.
    pub fn is_blocking(&self) -> bool {
        self.0.as_ref().is_some_and(|log| log.is_strict && log.main.is_blocked())
    }

    /// Returns the number of lines that were dropped.
    pub fn lost_lines(&self) -> u64 {
        self.0.as_ref().map_or(0, |log| log.main.lost_lines() + log.denials.lost_lines())
    }

    /// Records something that the member does by itself, or for a peer.
    pub fn note(&self, method: &str, details: impl FnOnce(Fields) -> Fields) {
        if let Some(log) = &self.0 {
            log.main.push(&details(own(method)).text("outcome", "ok"));
        }
    }

    /// Records a command that this member has proposed by itself, unless it is mere bookkeeping.
    pub fn note_command(&self, op: &Op, outcome: &Outcome) {
        let method = match op {
            Op::Compact { .. } => "Compact",
            Op::Alarm { .. } if trail::has_effect(op) => "Alarm",
            Op::FormatLevelSet { .. } => "FinalizeUpgrade",
            Op::FenceChange(_) => "ChangeFence",
            _ => return,
        };
        self.note(method, |it| trail::describe(it, op).number("revision", outcome.revision().0));
    }

    /// Records the expiry of leases, if it has deleted `keys`. Even a caller without a user can
    /// make any number of empty leases expire.
    pub fn note_expiry(&self, outcome: &Outcome, keys: Vec<Bytes>) {
        if keys.is_empty() {
            return;
        }
        let Outcome::LeaseExpire { revoked, .. } = outcome else { return };
        let Some(&id) = revoked.first() else { return };
        let trail = self.trail(|| Source { fields: own("LeaseExpire"), ..Source::default() });
        if let Some(entry) = trail.open(|| Subject::Command(Op::LeaseRevoke { id })) {
            entry.applied(outcome, keys);
        }
    }

    /// Begins the record of a request.
    pub fn trail(&self, source: impl FnOnce() -> Source) -> Trail {
        self.0.as_ref().map(|log| Trail::new(log, source())).unwrap_or_default()
    }
}

impl Log {
    async fn count_denials(self: Arc<Self>, runtime: Runtime) {
        loop {
            runtime.sleep(denials::PERIOD).await;
            self.write_counts();
        }
    }

    fn write_counts(&self) {
        let tally = std::mem::take(&mut *lock(&self.tally));
        for line in tally.into_lines() {
            self.denials.push(&line);
        }
    }
}

fn own(method: &str) -> Fields {
    Fields::default().text("via", "member").text("method", method)
}

/// Returns the keys that begin with `prefix`, where `*` stands for all keys.
fn with_prefix(prefix: &str) -> KeyRange {
    match prefix.as_bytes() {
        [] | [b'*'] => KeyRange::all(),
        // UTF-8 has no byte 0xff.
        [first @ .., last] => KeyRange::Span {
            start: prefix.to_owned().into(),
            end: RangeEnd::Before([first, &[last + 1]].concat().into()),
        },
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic with this lock held ends the process")
}
