//! Chooses the thread for each connection.
//!
//! A connection belongs to one thread until its end. So its requests need no lock, and its data
//! stays in the cache of one CPU. The price is that connections cannot move: two busy ones may
//! share a thread while another thread has nothing to do. So a new connection goes to the thread
//! with the least work.
//!
//! Invariant: every accepted connection has a thread, and counts there until its end.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_runtime::{Instant, Runtime};

use crate::lock;

/// The half-life with which a thread's past work decays.
const HALF_LIFE: Duration = Duration::from_secs(1);

/// The work that a new connection is assumed to add, so that connections that arrive together go to
/// different threads. It is subtracted when the connection closes. Otherwise, short health probes
/// would decide where long-lived connections go.
const EXPECTED_WORK: Duration = Duration::from_millis(100);

/// The granularity at which the threads' busy times are compared. On a tie, the thread with fewer
/// connections is chosen.
const WORK_STEP: Duration = Duration::from_millis(50);

/// The threads that serve the connections of some listeners.
#[derive(Debug)]
pub struct Threads {
    runtimes: Vec<Runtime>,
    loads: Mutex<Loads>,
}

#[derive(Debug)]
struct Loads {
    /// When the threads' busy times were last sampled.
    at: Instant,
    threads: Vec<Load>,
}

/// The work of one thread.
#[derive(Clone, Debug, Default)]
struct Load {
    /// The thread's total busy time at the last sample.
    total: Duration,
    /// The recent busy time, with exponential decay.
    recent: Duration,
    connections: usize,
}

impl Load {
    /// Updates `recent` from `total`, the thread's cumulative busy time. `passed` is the time since
    /// the last sample. If it exceeds [`HALF_LIFE`], the new work is scaled down to that period.
    /// Otherwise, small differences between threads would add up over a long gap, and one thread
    /// would get all of the next connections.
    fn add_sample(&mut self, total: Duration, passed: Duration) {
        let half_lives = passed.as_secs_f64() / HALF_LIFE.as_secs_f64();
        let new = total.saturating_sub(self.total).div_f64(half_lives.max(1.0));
        self.recent = decayed(self.recent, passed) + new;
        self.total = total;
    }

    fn open(&mut self) {
        self.recent += EXPECTED_WORK;
        self.connections += 1;
    }

    /// Removes a connection, and whatever remains of the `EXPECTED_WORK` that `open` added for it.
    /// `age` is the connection's age at the last sample.
    fn close(&mut self, age: Duration) {
        self.recent = self.recent.saturating_sub(decayed(EXPECTED_WORK, age));
        self.connections -= 1;
    }

    fn order(&self) -> Order {
        let work_steps = self.recent.as_nanos() / WORK_STEP.as_nanos();
        Order { work_steps, connections: self.connections }
    }
}

/// The sort key for choosing a thread.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Order {
    /// The recent work, in units of [`WORK_STEP`].
    work_steps: u128,
    connections: usize,
}

/// Returns what remains of `work` after it has decayed for `passed`.
fn decayed(work: Duration, passed: Duration) -> Duration {
    work.mul_f64(0.5_f64.powf(passed.div_duration_f64(HALF_LIFE)))
}

impl Threads {
    /// Creates a group of serving threads, given one runtime for each thread.
    ///
    /// # Panics
    /// If `runtimes` is empty.
    pub fn new(runtimes: Vec<Runtime>) -> Arc<Self> {
        let now = runtimes.first().expect("a server has a thread").now();
        let threads = vec![Load::default(); runtimes.len()];
        Arc::new(Self { runtimes, loads: Mutex::new(Loads { at: now, threads }) })
    }

    pub(crate) fn runtimes(&self) -> &[Runtime] {
        &self.runtimes
    }

    /// Chooses the thread with the least work for a new connection.
    pub(crate) fn choose(self: &Arc<Self>) -> Place {
        let mut loads = lock(&self.loads);
        let now = self.runtimes[0].now();
        let passed = now - loads.at;
        loads.at = now;
        for (load, runtime) in loads.threads.iter_mut().zip(&self.runtimes) {
            load.add_sample(runtime.busy(), passed);
        }

        let numbered = loads.threads.iter_mut().enumerate();
        let (number, load) =
            numbered.min_by_key(|(_, load)| load.order()).expect("there is a thread");
        load.open();
        Place { threads: self.clone(), number, since: now }
    }
}

/// The assignment of a connection to a thread. Dropping it removes the connection from that
/// thread's load.
#[derive(Debug)]
pub(crate) struct Place {
    threads: Arc<Threads>,
    /// The index of the thread in [`Threads::runtimes`].
    pub(crate) number: usize,
    since: Instant,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut loads = lock(&self.threads.loads);
        let age = loads.at - self.since;
        loads.threads[self.number].close(age);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds)
    }

    #[test]
    fn past_work_counts_less_and_less() {
        let mut load = Load::default();
        load.add_sample(seconds(0.8), seconds(1.0));
        assert_eq!(load.recent, seconds(0.8));
        load.add_sample(seconds(0.8), seconds(2.0));
        assert_eq!(load.recent, seconds(0.2));
        load.add_sample(seconds(1.0), seconds(1.0));
        assert_eq!(load.recent, seconds(0.3));
    }

    #[test]
    fn an_hour_of_light_work_counts_less_than_a_new_connection() {
        let mut load = Load::default();
        load.add_sample(seconds(36.0), seconds(3600.0));
        assert!(load.recent < EXPECTED_WORK, "{load:?}");
    }

    #[test]
    fn a_connection_without_work_leaves_nothing_behind() {
        let mut load = Load::default();
        load.add_sample(seconds(0.4), seconds(1.0));
        load.open();
        load.add_sample(seconds(0.4), seconds(1.0));
        load.close(seconds(1.0));
        assert_eq!((load.recent, load.connections), (seconds(0.2), 0));
    }

    #[test]
    fn the_number_of_connections_only_decides_between_equally_busy_threads() {
        let busy = Load { recent: seconds(0.5), connections: 1, ..Load::default() };
        let idle = Load { recent: seconds(0.04), connections: 90, ..Load::default() };
        let idle_and_empty = Load { recent: seconds(0.049), connections: 89, ..Load::default() };
        assert!(idle.order() < busy.order());
        assert!(idle_and_empty.order() < idle.order());
    }
}
