//! The audit log: one numbered JSON line for each request, and for what the member does by itself.
//! `docs/audit.md` describes the fields.
//!
//! A request has a [`Trail`]. Each of its accesses to keys opens an [`Entry`], which writes its
//! line when it is dropped. The driver shares the entry of a write, so the line has the outcome
//! even if the client has hung up. A request without an entry gets its line when it ends.
//!
//! Invariants:
//! - A line takes a number even if it is dropped, so a gap is visible.
//! - Only a client's request ever waits for the output, and only in strict mode.
//! - Values, passwords and tokens are never formatted.

mod json;
mod trail;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use mainstay_command::{KeyRange, Op, Outcome, RangeEnd};
use mainstay_config::AuditSettings;
use mainstay_runtime::{Executor, LogLimit, Runtime, timeout};
use tokio::sync::{Notify, oneshot};

pub use self::json::Fields;
pub(crate) use self::trail::{Entry, Subject, announce};
pub use self::trail::{Trail, Verdict};
use super::error::ServeError;

/// Lines are dropped while this many bytes wait for the output.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// Outside strict mode, the lines of this long share one write, up to about `BATCH_BYTES`. Each
/// write wakes two threads, which costs more than formatting dozens of lines.
const BATCH_TIME: Duration = Duration::from_millis(100);
const BATCH_BYTES: usize = 96 << 10;

/// How long a request in strict mode, or the end of the process, waits for the output.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Writes whole lines, and may block. In strict mode, it must also make them durable.
pub type Output = Box<dyn FnMut(&[u8]) -> io::Result<()> + Send>;

/// A handle to the audit log of one process. The default is off, and does nothing.
#[derive(Clone, Default)]
pub struct Audit(Option<Arc<Log>>);

struct Log {
    runtime: Runtime,
    /// The fields that all lines have.
    common: Fields,
    is_strict: bool,
    reads: Vec<KeyRange>,
    ignored: Vec<KeyRange>,
    queue: Mutex<Queue>,
    /// Signals the first line of a batch, and that the batch must not wait any longer.
    filled: Notify,
    due: Notify,
}

#[derive(Default)]
struct Queue {
    batch: Batch,
    last_number: u64,
    lost: u64,
    clock: json::Clock,
}

#[derive(Default)]
struct Batch {
    text: Vec<u8>,
    lines: u64,
    /// They get a message if the batch was written.
    waiters: Vec<oneshot::Sender<()>>,
}

impl Audit {
    /// Starts the log of the member with this `name`.
    pub fn start(runtime: &Runtime, name: &str, settings: &AuditSettings, output: Output) -> Self {
        let run = format!("{:08x}", runtime.random_u64() as u32);
        let log = Arc::new(Log {
            runtime: runtime.clone(),
            common: Fields::default().text("run", &run).text("member", name),
            is_strict: settings.is_strict,
            reads: settings.reads.iter().map(|it| with_prefix(it)).collect(),
            ignored: settings.ignored.iter().map(|it| with_prefix(it)).collect(),
            queue: Mutex::default(),
            filled: Notify::new(),
            due: Notify::new(),
        });
        drop(runtime.spawn(Executor::Serve, "audit", log.clone().write_batches(output)));
        let audit = Self(Some(log));
        audit.note("Start", |it| it);
        audit
    }

    /// Writes the last line, whose absence shows a crash. Waits only briefly for the output.
    pub async fn close(&self) {
        if let Some(log) = &self.0 {
            let _ = log.write(&own("Stop").text("outcome", "ok")).await;
        }
    }

    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the number of lines that were dropped.
    pub fn lost_lines(&self) -> u64 {
        self.0.as_ref().map_or(0, |log| lock(&log.queue).lost)
    }

    /// Records something that the member does by itself, or for a peer.
    pub fn note(&self, method: &str, details: impl FnOnce(Fields) -> Fields) {
        if let Some(log) = &self.0 {
            log.push(&details(own(method)).text("outcome", "ok"), None);
        }
    }

    /// Records a command that this member has proposed by itself, unless it is mere bookkeeping.
    pub(crate) fn note_command(&self, op: &Op, outcome: &Outcome) {
        let method = match op {
            Op::Compact { .. } => "Compact",
            Op::Alarm { .. } if trail::has_effect(op) => "Alarm",
            Op::FormatLevelSet { .. } => "FinalizeUpgrade",
            Op::FenceChange(_) => "ChangeFence",
            _ => return,
        };
        self.note(method, |it| trail::describe(it, op).number("revision", outcome.revision().0));
    }

    /// Records the expiry of leases, which has deleted `keys`.
    pub(crate) fn note_expiry(&self, outcome: &Outcome, keys: Vec<Bytes>) {
        let Outcome::LeaseExpire { revoked, .. } = outcome else { return };
        let Some(&id) = revoked.first() else { return };
        let trail = self.trail(|| own("LeaseExpire"), /* is_routine */ false);
        if let Some(entry) = trail.open(|| Subject::Command(Op::LeaseRevoke { id })) {
            entry.applied(outcome, keys);
        }
    }

    /// Begins the record of a request, whose lines all have the fields `origin`. A routine request
    /// gets no line unless it is denied or opens an [`Entry`].
    pub fn trail(&self, origin: impl FnOnce() -> Fields, is_routine: bool) -> Trail {
        self.0.as_ref().map(|log| Trail::new(log, origin(), is_routine)).unwrap_or_default()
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

impl Log {
    fn push(&self, fields: &Fields, waiter: Option<oneshot::Sender<()>>) {
        let now = self.runtime.wall();
        let Queue { batch, last_number, lost, clock } = &mut *lock(&self.queue);
        *last_number += 1;
        if batch.text.len() >= QUEUE_BYTES_MAX {
            *lost += 1;
            return;
        }
        json::line(&mut batch.text, clock.show(now), *last_number, &self.common, fields);
        batch.waiters.extend(waiter);
        batch.lines += 1;
        if batch.lines == 1 {
            self.filled.notify_one();
        }
        if self.is_strict || !batch.waiters.is_empty() || batch.text.len() >= BATCH_BYTES {
            self.due.notify_one();
        }
    }

    /// Adds a line, and waits until the output has taken it.
    async fn write(&self, fields: &Fields) -> Result<(), ServeError> {
        let (waiter, written) = oneshot::channel();
        self.push(fields, Some(waiter));
        match timeout(&self.runtime, WAIT_MAX, written).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(ServeError::NotAudited),
        }
    }

    async fn write_batches(self: Arc<Self>, mut output: Output) {
        let worker = self.runtime.worker("audit");
        let problems = LogLimit::new(&self.runtime, Duration::from_secs(60));
        loop {
            self.filled.notified().await;
            let _ = timeout(&self.runtime, BATCH_TIME, self.due.notified()).await;
            let Batch { text, lines, waiters } = std::mem::take(&mut lock(&self.queue).batch);
            let written = worker.ask(move || (output(&text), output));
            let Some((result, returned)) = written.await else { return };
            output = returned;
            match result {
                Ok(()) => {
                    for waiter in waiters {
                        let _ = waiter.send(());
                    }
                }
                Err(error) => {
                    lock(&self.queue).lost += lines;
                    problems.log("", "", |since, _| {
                        tracing::error!(%error, since, "the audit log cannot be written");
                    });
                }
            }
        }
    }
}
