//! Simulated CPU time, for machines with resource limits.
//!
//! A [`Thread`] polls one task at a time. After each poll it stays busy for as long as that poll's
//! work would have taken, while its other tasks queue. A long loop therefore delays heartbeats and
//! other clients, as it does in production. Each thread has a core to itself.
//!
//! Work is measured in abstract *units*, because real time would not be deterministic. They come
//! from two sources:
//! - Each poll, and each call of [`mainstay_runtime::work::count`]. These depend only on the seed,
//!   so they accumulate exactly.
//! - Allocations. The first run in an OS process allocates slightly more than later ones, because
//!   it initialises statics. To hide that difference, each poll's allocation units are rounded down
//!   to a multiple of `BATCH_UNITS`.
//!
//! The clock advances during a long poll, so code that yields after a time slice works. However,
//! all effects of the poll happen at its start, so one thread's clock may be ahead of the others.
//!
//! The optimiser removes some allocations, so the same seed may run differently under another build
//! profile.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use crate::runtime::Machine;
use crate::runtime::memory::Heap;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;

/// The base cost of a poll.
const POLL_UNITS: usize = 10;

/// A thread accumulates work until it has this many units, and then sleeps for all of them.
const BATCH_UNITS: usize = 4_096;

thread_local! {
    /// The running total of `mainstay_runtime::work::count`.
    static COUNTED: Cell<usize> = const { Cell::new(0) };
/// The meter of the poll in progress, if any.
static RUNNING: Cell<Option<Meter>> = const { Cell::new(None) };
}

/// The CPU and memory model of a machine with resource limits.
#[derive(Clone, Copy, Debug)]
pub struct Cpu {
    /// The heap that the machine's processes allocate from.
    pub heap: Heap,
    pub serving_threads: usize,
    /// How long one unit of work takes. Zero makes work free.
    pub unit: Duration,
}

impl Cpu {
    fn time_for(self, units: usize) -> Duration {
        self.unit * u32::try_from(units).unwrap_or(u32::MAX)
    }
}

/// One simulated thread of a process.
pub struct Thread {
    machine: Arc<Mutex<Machine>>,
    /// Units of work that the thread has not slept for yet. The running task holds this lock, and
    /// since tokio's mutex is fair, waiting tasks run in FIFO order.
    turn: tokio::sync::Mutex<usize>,
}

impl Thread {
    /// Returns `None` if the machine has no resource limits.
    pub fn new(machine: &Arc<Mutex<Machine>>) -> Option<Arc<Self>> {
        lock(machine).cpu?;
        mainstay_runtime::work::install(|units| COUNTED.set(COUNTED.get().wrapping_add(units)));
        Some(Arc::new(Self { machine: machine.clone(), turn: tokio::sync::Mutex::default() }))
    }

    /// Runs a task on this thread.
    pub async fn run<F: Future>(&self, task: F) -> F::Output {
        let mut task = pin!(task);
        loop {
            let mut owed = self.turn.lock().await;
            let cpu = lock(&self.machine).cpu.expect("a machine keeps its limits");
            let meter = Meter { cpu, counted: COUNTED.get(), allocated: cpu.heap.usage().work };
            let polled = poll_fn(|cx| Poll::Ready(meter.during(|| task.as_mut().poll(cx)))).await;
            // Don't accumulate anything while work is free. That is during startup, where the first
            // run in an OS process allocates much more than later ones.
            if !cpu.unit.is_zero() {
                *owed += POLL_UNITS + meter.units();
            }
            let is_due = *owed >= BATCH_UNITS;
            if is_due {
                sleep(cpu.time_for(std::mem::take(&mut *owed))).await;
            }
            drop(owed);
            match polled {
                Poll::Ready(output) => return output,
                // Poll again immediately, because the sleep may have consumed the task's wake-up.
                Poll::Pending if is_due => {}
                Poll::Pending => woken().await,
            }
        }
    }
}

/// The work counters at the start of a poll.
#[derive(Clone, Copy)]
struct Meter {
    cpu: Cpu,
    counted: usize,
    allocated: usize,
}

impl Meter {
    fn during<T>(self, poll: impl FnOnce() -> T) -> T {
        let _entered = self.cpu.heap.enter();
        RUNNING.set(Some(self));
        let output = poll();
        RUNNING.set(None);
        output
    }

    /// Returns the units of work done since the poll started.
    fn units(self) -> usize {
        COUNTED.get().wrapping_sub(self.counted)
            + whole_batches(self.cpu.heap.usage().work - self.allocated)
    }
}

fn whole_batches(units: usize) -> usize {
    units / BATCH_UNITS * BATCH_UNITS
}

/// Returns the simulated time that the current poll has consumed so far.
pub fn spent() -> Duration {
    RUNNING.get().map_or(Duration::ZERO, |meter| meter.cpu.time_for(whole_batches(meter.units())))
}

/// Runs `task` on `thread`, or at no CPU cost if that is `None`.
pub async fn run_on<F: Future>(thread: Option<Arc<Thread>>, task: F) -> F::Output {
    match thread {
        Some(thread) => thread.run(task).await,
        None => task.await,
    }
}

/// Returns `Pending` once, without registering a waker: the inner task has already registered it.
async fn woken() {
    let mut was_polled = false;
    poll_fn(
        |_| if std::mem::replace(&mut was_polled, true) { Poll::Ready(()) } else { Poll::Pending },
    )
    .await;
}

#[cfg(test)]
mod tests {
    use madsim::time::TimeHandle;

    use super::*;

    #[test]
    fn a_long_poll_delays_the_tasks_of_its_thread_and_no_others() {
        let runtime = madsim::runtime::Runtime::with_seed_and_config(1, madsim::Config::default());
        runtime.block_on(async {
            let cpu =
                Cpu { heap: Heap::new(0), serving_threads: 1, unit: Duration::from_micros(1) };
            let machine = Arc::new(Mutex::new(Machine { cpu: Some(cpu), ..Machine::default() }));
            let busy = Thread::new(&machine);
            let idle = Thread::new(&machine);
            let work = async {
                mainstay_runtime::work::count(1_000_000);
                (0..1_000_000).for_each(|i| drop(std::hint::black_box(Box::new(i))));
                assert_eq!(spent().as_secs_f64().round(), 2.0);
            };
            drop(madsim::task::spawn(run_on(busy.clone(), work)));
            sleep(Duration::from_millis(1)).await;
            let seconds = || async { TimeHandle::current().elapsed().as_secs_f64().round() };
            assert_eq!(run_on(idle, seconds()).await, 0.0);
            assert_eq!(run_on(busy, seconds()).await, 2.0);
        });
    }
}
