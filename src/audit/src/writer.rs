//! Numbers the lines for one output, queues them, and writes them in batches.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_errors::ServeError;
use mainstay_runtime::{Executor, Instant, LogLimit, Runtime, timeout};
use tokio::sync::{Notify, oneshot};

use super::{Fields, json, lock, own};

/// Lines are dropped while this many bytes wait for the output.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// Outside strict mode, lines are collected for this long, or up to about `BATCH_BYTES`. Each write
/// wakes two threads, which costs more than formatting dozens of lines.
const BATCH_TIME: Duration = Duration::from_millis(100);
const BATCH_BYTES: usize = 96 << 10;

/// How long a request in strict mode, or the end of the process, waits for the output.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The pause before a strict log retries an output that has failed. It cannot leave that to the
/// next request, because the member reports that it is not ready, and so may not get one.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Writes whole lines, and may block. In strict mode, it must also make them durable.
pub type Output = Box<dyn FnMut(&[u8]) -> io::Result<()> + Send>;

pub(super) struct Writer {
    runtime: Runtime,
    /// The fields that all lines have.
    common: Fields,
    is_strict: bool,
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
    /// When the output got the batch that it is working on.
    busy_since: Option<Instant>,
    /// Whether the output has rejected its last batch.
    has_failed: bool,
}

#[derive(Default)]
struct Batch {
    text: Vec<u8>,
    lines: u64,
    /// Notified if the batch was written, and dropped otherwise.
    waiters: Vec<oneshot::Sender<()>>,
}

impl Writer {
    pub(super) fn start(
        runtime: &Runtime,
        common: Fields,
        is_strict: bool,
        output: Output,
    ) -> Arc<Self> {
        let writer = Arc::new(Self {
            runtime: runtime.clone(),
            common,
            is_strict,
            queue: Mutex::default(),
            filled: Notify::new(),
            due: Notify::new(),
        });
        drop(runtime.spawn(Executor::Serve, "audit", writer.clone().write_batches(output)));
        writer
    }

    pub(super) fn lost_lines(&self) -> u64 {
        lock(&self.queue).lost
    }

    /// Returns `true` if [`Writer::write`] fails at present.
    pub(super) fn is_blocked(&self) -> bool {
        let now = self.runtime.now();
        let queue = lock(&self.queue);
        queue.has_failed || queue.busy_since.is_some_and(|it| now > it + WAIT_MAX)
    }

    /// Adds a line, unless the queue is full.
    pub(super) fn push(&self, fields: &Fields) {
        self.enqueue(fields, None);
    }

    /// Adds a line, and waits until the output has taken it.
    pub(super) async fn write(&self, fields: &Fields) -> Result<(), ServeError> {
        let (waiter, written) = oneshot::channel();
        self.enqueue(fields, Some(waiter));
        match timeout(&self.runtime, WAIT_MAX, written).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(ServeError::NotAudited),
        }
    }

    /// Writes the last line, unless there has been no other. Waits only briefly for the output.
    pub(super) async fn close(&self) {
        let is_used = lock(&self.queue).last_number > 0;
        if is_used {
            let _ = self.write(&own("Stop").text("outcome", "ok")).await;
        }
    }

    fn enqueue(&self, fields: &Fields, waiter: Option<oneshot::Sender<()>>) {
        let now = self.runtime.wall();
        let Queue { batch, last_number, lost, clock, .. } = &mut *lock(&self.queue);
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

    async fn write_batches(self: Arc<Self>, mut output: Output) {
        let worker = self.runtime.abandonable_worker("audit");
        let problems = LogLimit::new(&self.runtime, Duration::from_secs(60));
        loop {
            let Batch { text, lines, waiters } = self.next_batch().await;
            let written = worker.ask(move || (output(&text), output));
            let Some((result, returned)) = written.await else { return };
            output = returned;

            let mut queue = lock(&self.queue);
            queue.busy_since = None;
            queue.has_failed = result.is_err();
            if let Err(error) = result {
                queue.lost += lines;
                problems.log("", "", |since, _| {
                    tracing::error!(%error, since, "the audit log cannot be written");
                });
                continue;
            }
            drop(queue);
            for waiter in waiters {
                let _ = waiter.send(());
            }
        }
    }

    async fn next_batch(&self) -> Batch {
        if self.is_strict && self.is_blocked() {
            let filled = timeout(&self.runtime, RETRY_INTERVAL, self.filled.notified()).await;
            if filled.is_err() {
                self.push(&own("Resume").text("outcome", "ok"));
                self.filled.notified().await;
            }
        } else {
            self.filled.notified().await;
        }
        let _ = timeout(&self.runtime, BATCH_TIME, self.due.notified()).await;

        let mut queue = lock(&self.queue);
        queue.busy_since = Some(self.runtime.now());
        std::mem::take(&mut queue.batch)
    }
}
