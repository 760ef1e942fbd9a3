//! The simulator's implementation of the `mainstay_runtime` traits: madsim's tasks and timers, plus
//! our own network and disk.
//!
//! A [`SimRuntime`] is one process on one machine. Its tasks belong to the machine's madsim node,
//! so killing the node drops them all. Its clocks are simulated time distorted by the machine's
//! [`ClockParams`]: both the monotonic and the wall clock drift at a rate that is fixed for the
//! life of the process, and the wall clock can also jump or freeze.
//!
//! Blocking worker threads become tasks that sleep for a delay drawn from [`DiskParams`] and then
//! run the job in zero simulated time. No timer can fire inside a job, so a crash can interrupt one
//! only at a counted disk call or at a named crash point.
//!
//! A machine may also have resource limits. In that case its tasks and jobs consume CPU time
//! ([`cpu`]), its allocations are accounted ([`memory`]), and its disk has a limited IOPS rate.
//!
//! Invariant: nothing here uses the real clock, OS randomness or OS threads, any of which would
//! stop a seed from replaying.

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

/// How a machine's clocks deviate from simulated time.
#[derive(Clone, Copy, Debug)]
pub struct ClockParams {
    /// Added to the wall clock. Changing it makes the clock jump.
    pub offset_ms: i64,
    /// If set, the wall clock is stuck at this simulated time.
    pub frozen_at: Option<Duration>,
    /// The speed of both clocks in parts per million: 1,050,000 runs 5 % fast. A change takes
    /// effect when the next process starts.
    pub rate_ppm: u32,
}

impl Default for ClockParams {
    fn default() -> Self {
        Self { offset_ms: 0, frozen_at: None, rate_ppm: 1_000_000 }
    }
}

/// The latency of a machine's disk.
#[derive(Clone, Copy, Debug)]
pub struct DiskParams {
    /// The minimum and maximum latency of a worker job.
    pub job: (Duration, Duration),
    /// No job runs before this simulated time.
    pub stalled_until: Duration,
    /// Like `stalled_until`, but only for the Raft log's worker, as if the log had a separate
    /// device.
    pub log_stalled_until: Duration,
    /// How long each disk operation occupies the device (1 / IOPS). All workers wait for it.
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

/// The state of a machine that the nemesis can change or observe during a run.
#[derive(Clone, Debug, Default)]
pub struct Machine {
    pub clock: ClockParams,
    pub disk: DiskParams,
    /// The minimum and maximum duration of a job on a [`System::computer`] worker.
    pub computing: (Duration, Duration),
    /// CPU and memory accounting. With `None`, work takes no simulated time.
    pub cpu: Option<Cpu>,
    /// The crash point at which the process dies, and how many more passes it survives first.
    pub crash_at: Option<(String, u64)>,
    /// The limit on open files and sockets (`RLIMIT_NOFILE`), if any.
    pub descriptors: Option<usize>,
    /// How many times each crash point has been passed.
    pub points: BTreeMap<&'static str, u64>,
}

/// The runtime of one simulated process. Clones belong to the same process.
#[derive(Clone)]
pub struct SimRuntime {
    port: Port,
    disk: SimDisk,
    machine: Arc<Mutex<Machine>>,
    rng: Arc<Mutex<Rng>>,
    time: TimeHandle,
    rate: u64,
    /// Where to register spawned tasks. Set for clients, which have no madsim node to kill.
    tasks: Option<Tasks>,
    /// The engine thread, followed by the serving threads. Empty unless the machine has limits.
    threads: Arc<[Arc<Thread>]>,
    /// The index into `threads` for [`Executor::Serve`].
    serving: usize,
}

const ENGINE_THREAD: usize = 0;
const FIRST_SERVING_THREAD: usize = 1;

/// Tasks to abort when the run finishes. Tasks that wait for each other would otherwise leak.
pub type Tasks = Arc<Mutex<Vec<AbortHandle>>>;

/// Spawns a task on the current madsim node. Boxing it lets all tasks with the same output type
/// share one instantiation of the executor's generic code, which shortens the build.
pub fn spawn<T: 'static>(task: impl Future<Output = T> + 'static) -> madsim::task::JoinHandle<T> {
    let task: std::pin::Pin<Box<dyn Future<Output = T>>> = Box::pin(task);
    madsim::task::spawn_local(task)
}

/// The wall clock starts at 2026-01-01, so that certificates are valid and timestamps look real.
const EPOCH: Duration = Duration::from_secs(1_767_225_600);

/// The number of serving threads that the server sees on a machine without limits. They all run on
/// one OS thread, but each gets its responses through its own channel, so responses can overtake
/// each other as they do in production.
const SERVING_THREADS: usize = 4;

const NOMINAL_RATE: u64 = 1_000_000;

impl SimRuntime {
    /// Must be called inside the run's madsim runtime.
    pub fn new(port: Port, disk: SimDisk, machine: Arc<Mutex<Machine>>, rng: Rng) -> Self {
        let rate = u64::from(lock(&machine).clock.rate_ppm.max(1));
        let rng = Arc::new(Mutex::new(rng));
        let count = lock(&machine).cpu.map_or(0, |cpu| FIRST_SERVING_THREAD + cpu.serving_threads);
        let threads = (0..count).filter_map(|_| Thread::new(&machine)).collect();
        let time = TimeHandle::current();
        let serving = FIRST_SERVING_THREAD;
        Self { port, disk, machine, rng, time, rate, tasks: None, threads, serving }
    }

    /// Registers every task that this runtime spawns in `tasks`.
    #[must_use]
    pub fn with_task_list(self, tasks: Tasks) -> Self {
        Self { tasks: Some(tasks), ..self }
    }

    /// Returns the simulated thread that runs `executor`, or `None` on a machine without limits.
    pub fn thread(&self, executor: Executor) -> Option<Arc<Thread>> {
        self.threads
            .get(if executor == Executor::Engine { ENGINE_THREAD } else { self.serving })
            .cloned()
    }

    fn spawn_on(&self, thread: Option<Arc<Thread>>, task: BoxFuture<'static, ()>) -> TaskHandle {
        // madsim never frees some per-task memory, which must not be charged to the member.
        let _simulator = Heap::NONE.enter();
        let handle = madsim::task::spawn(work::counted(cpu::run_on(thread, task)));
        let abort = handle.abort_handle();
        if let Some(tasks) = &self.tasks {
            lock(tasks).push(handle.abort_handle());
        }
        // Dropping a madsim handle detaches the task, which is what `TaskHandle` promises too.
        TaskHandle::new(move || abort.abort())
    }

    /// Runs `job`, then stalls the disk for [`DiskParams::operation`] per disk call that it made.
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

/// Returns how much simulated time passes while a clock running at `rate` advances by `d`. We round
/// up, because a task that woke a nanosecond early by its own clock would spin on zero-length
/// sleeps.
fn simulated_duration(d: Duration, rate: u64) -> Duration {
    let ns = (d.as_nanos() * u128::from(NOMINAL_RATE)).div_ceil(u128::from(rate));
    Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
}

/// The defaults suffice, because the simulated network connects by host name.
impl Resolver for SimRuntime {}

impl System for SimRuntime {
    fn now(&self) -> Instant {
        work::step();
        Instant(scale(self.time.elapsed() + cpu::spent(), self.rate, NOMINAL_RATE))
    }

    fn wall(&self) -> Duration {
        let clock = lock(&self.machine).clock;
        let elapsed = clock.frozen_at.unwrap_or_else(|| self.time.elapsed());
        let shown = EPOCH + scale(elapsed, self.rate, NOMINAL_RATE);
        let shifted = i64::try_from(shown.as_millis()).unwrap_or(i64::MAX);
        let shifted = shifted.saturating_add(clock.offset_ms);
        Duration::from_millis(u64::try_from(shifted).unwrap_or(0))
    }

    fn sleep(&self, d: Duration) -> BoxFuture<'static, ()> {
        Box::pin(Sleep::new(
            &self.time,
            simulated_duration(d, self.rate).saturating_add(cpu::spent()),
        ))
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
            // The send fails only if the process was killed, in which case the job is lost with it.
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
            // As in `worker`, the send fails only if the process was killed.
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
        for rate in [950_000, 999_999, NOMINAL_RATE, 1_000_001, 1_050_000] {
            for began in [0, 1, 999_999_999, 1_234_567_891] {
                for wanted in [1, 2, 19, 1_000_003] {
                    let before = scale(Duration::from_nanos(began), rate, NOMINAL_RATE);
                    let slept = simulated_duration(Duration::from_nanos(wanted), rate);
                    let after = scale(Duration::from_nanos(began) + slept, rate, NOMINAL_RATE);
                    assert!(
                        after >= before + Duration::from_nanos(wanted),
                        "{rate} {began} {wanted}"
                    );
                }
            }
        }
    }
}
