//! The threads of a process whose work takes time.
//!
//! A thread polls one task at a time. After a poll, it is busy for as long as the work of that poll
//! takes, and its other tasks wait in line. So a long loop delays heartbeats or other clients, as
//! it does in production. Each thread has a CPU of its own.
//!
//! Work is measured in *units*, and never by the real clock. It has two sources:
//! - Each poll, and each call of [`mainstay_runtime::work::count`]. The seed alone decides these
//!   units, so they add up.
//! - Allocations. The first run of a program allocates a little more than later ones, because it
//!   fills static variables. So these units count only in whole batches within one poll.
//!
//! The clock of a thread advances during a long poll, so code that limits its turns by time works.
//! All effects of the poll happen at its beginning, though. So a thread's clock may be ahead of the
//! clocks of other threads.
//!
//! NB: The optimiser removes some allocations. So another build profile may run the same seed
//! differently.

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

/// The units of a poll that does nothing else.
const POLL_UNITS: usize = 10;

/// A thread takes the time for its work when it has done this many units.
const BATCH_UNITS: usize = 4_096;

thread_local! {
    /// The units that the server's code has counted.
    static COUNTED: Cell<usize> = const { Cell::new(0) };
/// The poll that is running.
static RUNNING: Cell<Option<Meter>> = const { Cell::new(None) };
}

/// The CPUs and the memory of a machine with limits.
#[derive(Clone, Copy, Debug)]
pub struct Cpu {
    /// The heap of its processes.
    pub heap: Heap,
    /// The number of threads that serve clients.
    pub serving_threads: usize,
    /// The time of one unit of work.
    pub unit: Duration,
}

impl Cpu {
    fn time_for(self, units: usize) -> Duration {
        self.unit * u32::try_from(units).unwrap_or(u32::MAX)
    }
}

/// One thread of a process.
pub struct Thread {
    machine: Arc<Mutex<Machine>>,
    /// The units that have not taken their time yet. The running task holds the lock, which is
    /// fair.
    turn: tokio::sync::Mutex<usize>,
}

impl Thread {
    /// Makes an idle thread, if the machine has limits.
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
            // Free work leaves no remainder, because the start of the first run allocates much more
            // than later ones.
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
                // The task may have been woken during the sleep.
                Poll::Pending if is_due => {}
                Poll::Pending => woken().await,
            }
        }
    }
}

/// The counts at the beginning of a poll.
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

    /// Returns the units since then.
    fn units(self) -> usize {
        COUNTED.get().wrapping_sub(self.counted)
            + whole_batches(self.cpu.heap.usage().work - self.allocated)
    }
}

fn whole_batches(units: usize) -> usize {
    units / BATCH_UNITS * BATCH_UNITS
}

/// Returns how long the running poll has taken so far.
pub fn spent() -> Duration {
    RUNNING.get().map_or(Duration::ZERO, |meter| meter.cpu.time_for(whole_batches(meter.units())))
}

/// Runs a task on a thread, or without any limits if there is none.
pub async fn run_on<F: Future>(thread: Option<Arc<Thread>>, task: F) -> F::Output {
    match thread {
        Some(thread) => thread.run(task).await,
        None => task.await,
    }
}

/// Completes when the task is polled the next time.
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
            let (busy, idle) = (Thread::new(&machine), Thread::new(&machine));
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
