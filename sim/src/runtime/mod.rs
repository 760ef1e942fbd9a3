//! The simulated implementation of the runtime traits: madsim's tasks and time, with a simulated
//! network and disk.
//!
//! One [`SimRuntime`] is one process on one machine. Its tasks belong to the machine's madsim node,
//! so they all end when the node is killed. Its clocks follow the simulation's time, changed by the
//! machine's [`ClockParams`]. The wall clock has an offset that may jump. The rate of both clocks
//! stays the same until the process ends.
//!
//! Workers are tasks that run each job after a delay, which is drawn from the machine's
//! [`DiskParams`]. The job itself takes no simulated time. So only the disk's count of operations
//! and the crash points decide where a crash interrupts it.
//!
//! A machine may also have limits. Then the work of its tasks and jobs takes time ([`cpu`]), its
//! allocations are counted ([`memory`]), and its disk has a rate of operations.
//!
//! Invariant: nothing here asks the real machine for time, randomness or threads.

pub mod buggify;
pub mod cpu;
pub mod crypto;
pub mod disk;
pub mod logs;
pub mod memory;
pub mod network;
pub mod recording;
pub mod rng;
pub mod time;
pub mod trace;
pub mod work;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use madsim::task::AbortHandle;
use madsim::time::TimeHandle;
use mainstay_runtime::{
    Address, BoxFuture, Disk, Executor, Instant, Listener, Resolver, Runtime, Stream, System,
    TaskHandle, Worker,
};
use tokio::sync::mpsc;

use self::cpu::{Cpu, Thread};
use self::disk::SimDisk;
use self::memory::Heap;
use self::network::Port;
use self::rng::Rng;
use self::time::Sleep;
use self::trace::lock;

/// The properties of a machine's clocks.
#[derive(Clone, Copy, Debug)]
pub struct ClockParams {
    /// The difference between the wall clock and the simulation's time, in milliseconds. When it
    /// changes, the clock jumps.
    pub offset_ms: i64,
    /// The moment, in the simulation's time, at which the wall clock stopped, if it did.
    pub frozen_at: Option<Duration>,
    /// The rate of both clocks, in millionths of the right rate. A change takes effect when the
    /// next process starts.
    pub rate_ppm: u32,
}

impl Default for ClockParams {
    fn default() -> Self {
        Self { offset_ms: 0, frozen_at: None, rate_ppm: 1_000_000 }
    }
}

/// The speed of a machine's disk.
#[derive(Clone, Copy, Debug)]
pub struct DiskParams {
    /// The shortest and longest time of a job.
    pub job: (Duration, Duration),
    /// Until this moment, in the simulation's time, no job ends.
    pub stalled_until: Duration,
    /// The same for the jobs of the log alone, which may have a disk of its own.
    pub log_stalled_until: Duration,
    /// The time of each write and sync. No later job of any worker ends before it has passed.
    pub operation: Duration,
}

impl Default for DiskParams {
    fn default() -> Self {
        let job = (Duration::from_micros(200), Duration::from_millis(3));
        Self {
            job,
            stalled_until: Duration::ZERO,
            log_stalled_until: Duration::ZERO,
            operation: Duration::ZERO,
        }
    }
}

/// The properties of a machine that the nemesis may change while it runs, and what it can see
/// there.
#[derive(Clone, Debug, Default)]
pub struct Machine {
    /// Its clocks.
    pub clock: ClockParams,
    /// Its disk's speed.
    pub disk: DiskParams,
    /// The shortest and longest time of a long computation.
    pub computing: (Duration, Duration),
    /// Its CPUs and its memory; `None` if work takes no time.
    pub cpu: Option<Cpu>,
    /// The crash point at which the process must die, and how often the process passes it before.
    pub crash_at: Option<(String, u64)>,
    /// How many files and sockets a process may have open; `None` for no limit.
    pub descriptors: Option<usize>,
    /// How often each crash point was passed.
    pub points: BTreeMap<&'static str, u64>,
}

/// The runtime of one process. Clones belong to the same process.
#[derive(Clone)]
pub struct SimRuntime {
    port: Port,
    disk: SimDisk,
    machine: Arc<Mutex<Machine>>,
    rng: Arc<Mutex<Rng>>,
    time: TimeHandle,
    rate: u64,
    /// Its tasks are also listed here, if no machine of their own ends them.
    tasks: Option<Tasks>,
    /// The threads of the process, if its machine has limits: the engine, and those for clients.
    threads: Arc<[Arc<Thread>]>,
    /// The index of the thread of [`Executor::Serve`].
    serving: usize,
}

const ENGINE_THREAD: usize = 0;
const FIRST_SERVING_THREAD: usize = 1;

/// Tasks that must end with the run. Tasks that wait for one another would otherwise keep each
/// other alive.
pub type Tasks = Arc<Mutex<Vec<AbortHandle>>>;

/// Spawns a task on the current machine. The box lets all tasks with the same output share one
/// copy of the executor's generic code, which shortens the build.
pub fn spawn<T: 'static>(task: impl Future<Output = T> + 'static) -> madsim::task::JoinHandle<T> {
    let task: std::pin::Pin<Box<dyn Future<Output = T>>> = Box::pin(task);
    madsim::task::spawn_local(task)
}

/// The wall clock starts at 2026-01-01, so that certificates and ids look real.
const EPOCH: Duration = Duration::from_secs(1_767_225_600);

/// The number of threads that serve clients. All tasks of a run share one thread of the real
/// machine. But each serving thread gets its responses on a channel of its own, so responses
/// overtake each other as in production.
const SERVING_THREADS: usize = 4;

const RIGHT_RATE: u64 = 1_000_000;

impl SimRuntime {
    /// Creates the runtime of a process. Call this inside the run's simulation.
    pub fn new(port: Port, disk: SimDisk, machine: Arc<Mutex<Machine>>, rng: Rng) -> Self {
        let rate = u64::from(lock(&machine).clock.rate_ppm.max(1));
        let rng = Arc::new(Mutex::new(rng));
        let count = lock(&machine).cpu.map_or(0, |cpu| FIRST_SERVING_THREAD + cpu.serving_threads);
        let threads = (0..count).filter_map(|_| Thread::new(&machine)).collect();
        let (time, serving) = (TimeHandle::current(), FIRST_SERVING_THREAD);
        Self { port, disk, machine, rng, time, rate, tasks: None, threads, serving }
    }

    /// Also lists its tasks in `tasks`, so that they can be ended with the run.
    #[must_use]
    pub fn noting(self, tasks: Tasks) -> Self {
        Self { tasks: Some(tasks), ..self }
    }

    /// Returns the thread of an executor, if the machine has limits.
    pub fn thread(&self, executor: Executor) -> Option<Arc<Thread>> {
        self.threads
            .get(if executor == Executor::Engine { ENGINE_THREAD } else { self.serving })
            .cloned()
    }

    fn spawn_on(&self, thread: Option<Arc<Thread>>, task: BoxFuture<'static, ()>) -> TaskHandle {
        // madsim keeps some memory for each task that ever ran.
        let _simulator = Heap::NONE.enter();
        let handle = madsim::task::spawn(work::counted(cpu::run_on(thread, task)));
        let abort = handle.abort_handle();
        if let Some(tasks) = &self.tasks {
            lock(tasks).push(handle.abort_handle());
        }
        // A dropped madsim handle leaves the task running, as the runtime's contract requires.
        TaskHandle::new(move || abort.abort())
    }

    /// Runs a job, and keeps the disk busy for the time of its operations.
    fn run_on_disk(&self, job: mainstay_runtime::Job) {
        let operations = || self.disk.host().counters().operations;
        let before = operations();
        job();
        let count = u32::try_from(operations() - before).unwrap_or(u32::MAX);
        let disk = &mut lock(&self.machine).disk;
        disk.stalled_until = disk.stalled_until.max(self.time.elapsed() + disk.operation * count);
    }
}

fn scale(d: Duration, by: u64, of: u64) -> Duration {
    let ns = d.as_nanos() * u128::from(by) / u128::from(of);
    Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
}

/// Returns how long the simulation takes until a clock of this rate has advanced by `d`, rounded
/// up. Without the rounding, a task could wake a nanosecond too early by its own clock, and sleep
/// for zero time again and again.
fn lasting(d: Duration, rate: u64) -> Duration {
    let ns = (d.as_nanos() * u128::from(RIGHT_RATE)).div_ceil(u128::from(rate));
    Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
}

/// Machines are known by their addresses.
impl Resolver for SimRuntime {}

impl System for SimRuntime {
    fn now(&self) -> Instant {
        work::step();
        Instant(scale(self.time.elapsed() + cpu::spent(), self.rate, RIGHT_RATE))
    }

    fn cryptography(&self) -> rustls::crypto::CryptoProvider {
        crate::runtime::crypto::provider()
    }

    fn wall(&self) -> Duration {
        let clock = lock(&self.machine).clock;
        let elapsed = clock.frozen_at.unwrap_or_else(|| self.time.elapsed());
        let shown = EPOCH + scale(elapsed, self.rate, RIGHT_RATE);
        let shifted = i64::try_from(shown.as_millis()).unwrap_or(i64::MAX);
        let shifted = shifted.saturating_add(clock.offset_ms);
        Duration::from_millis(u64::try_from(shifted).unwrap_or(0))
    }

    fn sleep(&self, d: Duration) -> BoxFuture<'static, ()> {
        Box::pin(Sleep::new(&self.time, lasting(d, self.rate).saturating_add(cpu::spent())))
    }

    fn random_u64(&self) -> u64 {
        lock(&self.rng).next_u64()
    }

    fn spawn_boxed(
        &self,
        executor: Executor,
        _name: &'static str,
        task: BoxFuture<'static, ()>,
    ) -> TaskHandle {
        self.spawn_on(self.thread(executor), task)
    }

    fn for_peers(&self) -> Runtime {
        Runtime::new(Self { serving: ENGINE_THREAD, ..self.clone() })
    }

    fn for_clients(&self) -> Vec<Runtime> {
        let count = lock(&self.machine).cpu.map_or(SERVING_THREADS, |cpu| cpu.serving_threads);
        let runtime = |i| Runtime::new(Self { serving: FIRST_SERVING_THREAD + i, ..self.clone() });
        (0..count).map(runtime).collect()
    }

    fn worker(&self, name: &'static str) -> Worker {
        let (queue, mut jobs) = mpsc::unbounded_channel::<mainstay_runtime::Job>();
        let runtime = self.clone();
        drop(self.spawn_on(
            Thread::new(&self.machine),
            Box::pin(async move {
                while let Some(job) = jobs.recv().await {
                    let (low, high) = lock(&runtime.machine).disk.job;
                    let delay = lock(&runtime.rng).duration(low, high);
                    Sleep::new(&runtime.time, delay).await;
                    loop {
                        let disk = lock(&runtime.machine).disk;
                        let own =
                            if name == "log" { disk.log_stalled_until } else { Duration::ZERO };
                        let stalled_until = disk.stalled_until.max(own);
                        let now = runtime.time.elapsed();
                        if stalled_until <= now {
                            break;
                        }
                        Sleep::new(&runtime.time, stalled_until - now).await;
                    }
                    runtime.run_on_disk(job);
                }
            }),
        ));
        Worker::new(move |job| {
            // A missing worker belongs to a killed process, and its jobs are lost with it.
            let _ = queue.send(job);
        })
    }

    fn computer(&self, _name: &'static str, _quiet: bool) -> Worker {
        let (queue, mut jobs) = mpsc::unbounded_channel::<mainstay_runtime::Job>();
        let runtime = self.clone();
        drop(self.spawn_on(
            Thread::new(&self.machine),
            Box::pin(async move {
                while let Some(job) = jobs.recv().await {
                    let (low, high) = lock(&runtime.machine).computing;
                    let takes = lock(&runtime.rng).duration(low, high);
                    Sleep::new(&runtime.time, takes).await;
                    job();
                }
            }),
        ));
        Worker::new(move |job| {
            // A missing worker belongs to a killed process, as with the disk's workers.
            let _ = queue.send(job);
        })
    }

    fn listen<'a>(&'a self, at: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            match at {
                Address::Tcp { port, .. } => Ok(Box::new(self.port.listen(*port)?) as _),
                Address::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
            }
        })
    }

    fn connect<'a>(&'a self, to: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            match to {
                Address::Tcp { host, port } => {
                    Ok(Box::new(self.port.connect(host, *port).await?) as _)
                }
                Address::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
            }
        })
    }

    fn descriptors_max(&self) -> usize {
        lock(&self.machine).descriptors.unwrap_or(usize::MAX)
    }

    fn disk(&self) -> Arc<dyn Disk> {
        self.disk.share()
    }

    fn crash_point(&self, name: &'static str) {
        let mut machine = lock(&self.machine);
        *machine.points.entry(name).or_default() += 1;
        let Some((at, left)) = &mut machine.crash_at else { return };
        if at != name {
            return;
        }
        if *left > 0 {
            *left -= 1;
            return;
        }
        machine.crash_at = None;
        drop(machine);
        self.disk.host().crash();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sleep_ends_when_its_clock_says_so_and_not_before() {
        for rate in [950_000, 999_999, RIGHT_RATE, 1_000_001, 1_050_000] {
            for began in [0, 1, 999_999_999, 1_234_567_891] {
                for wanted in [1, 2, 19, 1_000_003] {
                    let before = scale(Duration::from_nanos(began), rate, RIGHT_RATE);
                    let slept = lasting(Duration::from_nanos(wanted), rate);
                    let after = scale(Duration::from_nanos(began) + slept, rate, RIGHT_RATE);
                    assert!(
                        after >= before + Duration::from_nanos(wanted),
                        "{rate} {began} {wanted}"
                    );
                }
            }
        }
    }
}
