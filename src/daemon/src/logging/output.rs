//! One output of the log: a queue of lines, and a thread that writes them.
//!
//! Writing a line may block forever on a full pipe, a hung disk or a busy journal, so the caller
//! only puts the line into the queue, and never waits. Each output has its own thread, so the
//! outputs do not wait for one another either.
//!
//! Invariants:
//! - An output writes its lines in the order of the calls to [`Output::push`].
//! - The queue has a limit. If it is full, further lines are lost until half of it is free. A line
//!   with their count takes their place.
//! - If the output rejects a line, for example because the disk is full, this line is lost too. The
//!   count of lost lines is written before the next line that the output accepts.
//!
//! NB: These threads do not belong to the runtime, because the log begins before the runtime and
//! ends after it.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_config::LogLevel;

/// The memory limit for the queued lines of one output.
const BYTES_MAX: usize = 4 << 20;

/// The memory that a line needs in addition to its text, at most.
const LINE_BYTES: usize = 128;

/// How long the end of the process waits for the last lines.
const FINISH_MAX: Duration = Duration::from_secs(3);

/// A line as the outputs write it.
pub(super) struct Line {
    pub(super) level: LogLevel,
    pub(super) caller: String,
    /// The text with a newline at its end.
    pub(super) text: String,
}

/// One destination of the log, with a queue and a writer thread that runs until the process ends.
pub(super) struct Output {
    shared: Arc<LineQueue>,
}

#[derive(Default)]
struct LineQueue {
    queue: Mutex<Queue>,
    /// Notified when there is something to write.
    filled: Condvar,
    /// Notified when everything is written.
    finished: Condvar,
    /// The number of lines that were lost since the start.
    lost: AtomicU64,
}

#[derive(Default)]
struct Queue {
    items: VecDeque<Item>,
    bytes: usize,
    /// Whether the queue has overflowed. New lines are then dropped until it is half empty.
    is_full: bool,
    /// Whether the thread is writing an item that is not in the queue any more.
    is_writing: bool,
}

enum Item {
    Line(Arc<Line>),
    /// Stands in for this many consecutive lines that were dropped because the queue was full.
    Lost(u64),
}

impl Output {
    /// Starts the thread. `write` writes one line, and `report` makes the line with the number of
    /// lost lines.
    ///
    /// # Errors
    /// If the kernel rejects the thread.
    pub(super) fn start(
        write: impl FnMut(&Line) -> io::Result<()> + Send + 'static,
        report: impl Fn(u64) -> Line + Send + 'static,
    ) -> io::Result<Self> {
        let shared = Arc::<LineQueue>::default();
        let thread = std::thread::Builder::new().name("log".to_owned());
        let writing = shared.clone();
        thread.spawn(move || writing.write_all(write, report))?;
        Ok(Self { shared })
    }

    /// Adds a line. This never waits for the output.
    pub(super) fn push(&self, line: Arc<Line>) {
        let mut queue = self.shared.queue();
        let bytes = line.text.len() + LINE_BYTES;
        // Panic and fatal lines explain why the process ends, so they get extra room in a full
        // queue.
        let is_last = line.level >= LogLevel::Panic;
        let most = if is_last {
            2 * BYTES_MAX
        } else if queue.is_full {
            BYTES_MAX / 2
        } else {
            BYTES_MAX
        };
        let fits = queue.bytes + bytes <= most;
        if !is_last {
            queue.is_full = !fits;
        }
        if fits {
            queue.bytes += bytes;
            queue.items.push_back(Item::Line(line));
        } else {
            self.shared.lost.fetch_add(1, Ordering::Relaxed);
            match queue.items.back_mut() {
                Some(Item::Lost(lines)) => *lines += 1,
                _ => queue.items.push_back(Item::Lost(1)),
            }
        }
        // Wake the writer thread only if it is idle. Otherwise, it checks the queue after its
        // current write.
        if !queue.is_writing {
            self.shared.filled.notify_one();
        }
    }

    /// Waits until all lines are written, but only for a short time.
    pub(super) fn finish(&self) {
        let busy = |queue: &mut Queue| queue.is_writing || !queue.items.is_empty();
        // On a timeout, give up on the remaining lines, so that a stuck output cannot block the
        // exit.
        let _ = self.shared.finished.wait_timeout_while(self.shared.queue(), FINISH_MAX, busy);
    }

    /// Returns the number of lines that were lost since the start.
    pub(super) fn lost(&self) -> u64 {
        self.shared.lost.load(Ordering::Relaxed)
    }
}

impl LineQueue {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the next item and takes it out of the queue.
    fn next(&self) -> Item {
        let mut queue = self.queue();
        queue.is_writing = false;
        loop {
            if let Some(item) = queue.items.pop_front() {
                if let Item::Line(line) = &item {
                    queue.bytes -= line.text.len() + LINE_BYTES;
                }
                queue.is_writing = true;
                return item;
            }
            self.finished.notify_all();
            queue = self.filled.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// The writer thread's loop. Writes the queued lines forever. After losing lines, it first
    /// writes a notice with their count, which `report` builds.
    fn write_all(
        &self,
        mut write: impl FnMut(&Line) -> io::Result<()>,
        report: impl Fn(u64) -> Line,
    ) {
        // The number of lost lines that have not been reported to the output yet.
        let mut lost = 0;
        loop {
            let item = self.next();
            if let Item::Lost(lines) = item {
                lost += lines;
            }
            if lost > 0 && write(&report(lost)).is_ok() {
                lost = 0;
            }
            if let Item::Line(line) = item
                && write(&line).is_err()
            {
                lost += 1;
                self.lost.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn line(level: LogLevel, text: String) -> Arc<Line> {
        Arc::new(Line { level, caller: String::new(), text })
    }

    fn report(lost: u64) -> Line {
        Line { level: LogLevel::Warn, caller: String::new(), text: format!("{lost} lost") }
    }

    /// Starts an output that writes a line only when the test takes it. The test decides whether
    /// this succeeds.
    fn slow() -> (Output, mpsc::Receiver<String>, mpsc::Sender<bool>) {
        let (lines, written) = mpsc::sync_channel(0);
        let (results, result) = mpsc::channel();
        let write = move |line: &Line| {
            // After the test, nobody takes lines any more.
            let _ = lines.send(line.text.clone());
            result.recv().unwrap_or(true).then_some(()).ok_or(io::ErrorKind::StorageFull.into())
        };
        (Output::start(write, report).expect("a thread"), written, results)
    }

    #[test]
    fn nobody_waits_for_an_output_that_hangs_and_lost_lines_are_counted_in_their_place() {
        let (output, written, results) = slow();
        let next = || {
            let text = written.recv().expect("the thread writes");
            results.send(true).expect("the thread waits for it");
            text
        };
        let half = "x".repeat(BYTES_MAX / 2 - LINE_BYTES);
        output.push(line(LogLevel::Info, "first".into()));
        assert_eq!(next(), "first");
        output.push(line(LogLevel::Info, "hangs".into()));
        while !output.shared.queue().items.is_empty() {
            std::thread::yield_now();
        }
        for text in [&half, &half, "no", "more"] {
            output.push(line(LogLevel::Info, text.to_owned()));
        }
        output.push(line(LogLevel::Fatal, "fatal".into()));
        assert_eq!(output.lost(), 2);
        assert_eq!([next(), next(), next()], ["hangs", &half, &half]);
        assert_eq!([next(), next()], ["2 lost", "fatal"]);
        output.push(line(LogLevel::Info, "again".into()));
        assert_eq!(next(), "again");
        output.finish();
        assert!(output.shared.queue().items.is_empty());
    }

    #[test]
    fn a_rejected_line_is_lost_and_reported_before_the_next_one() {
        let (output, written, results) = slow();
        let take = |succeeds| {
            let text = written.recv().expect("the thread writes");
            results.send(succeeds).expect("the thread waits for it");
            text
        };
        for text in ["a", "b", "c"] {
            output.push(line(LogLevel::Info, text.to_owned()));
        }
        assert_eq!([take(false), take(false), take(false)], ["a", "1 lost", "b"]);
        assert_eq!([take(true), take(true)], ["2 lost", "c"]);
        assert_eq!(output.lost(), 2);
    }
}
