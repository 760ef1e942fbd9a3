//! The production runtime, based on tokio's clock, tasks and sockets.
//!
//! Each thread that runs tasks has a current-thread tokio runtime. [`Executor::Serve`] is the
//! thread that called [`Tokio::start`]. [`Executor::Engine`] has its own thread. It is also the
//! serving executor of [`Tokio::for_peers`]. [`Settings::serving_threads`] adds further threads for
//! clients.
//!
//! A worker is an operating system thread that reads a queue. There is no work-stealing thread
//! pool. So data moves to another thread only where the code says so.
//!
//! Guarantees:
//! - A socket or sleep belongs to the executor of the task that created it. [`Stream::move_here`]
//!   moves a socket.
//! - A panic in the engine or in a worker job ends the process. It may have left the replicated
//!   state or the log half changed, and only a restart can find out what is on disk. A panic in a
//!   task that serves requests only ends this task.
//! - If the kernel rejects the thread of a worker, the process reports it and exits with 1. A panic
//!   would only end the task that needs the worker, and the member would serve without it.
//! - [`Tokio::start`] returns when both executors have ended and the queues of the workers are
//!   empty. If a job hangs, it returns after `WORKERS_WAIT`.
//! - The process may open as many files as the kernel's hard limit allows. Service managers often
//!   set a soft limit of only 1,024.
//! - If [`Settings::lock_memory`] cannot be fulfilled, the process runs without it and logs a
//!   warning.
//!
//! Left out: Windows.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the one place that names clocks, tasks, threads and sockets"
)]

mod proxy;
mod sockets;

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, SystemTime};

use ::tokio::runtime::{Builder, Handle};
use ::tokio::sync::oneshot;
use procfs_core::FromRead as _;
use procfs_core::process::StatM;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::files::Files;
use super::limits::{Limits, no_thread};
use super::lookups::Lookups;
use super::optional::{self, Call};
use super::{
    Address, BoxFuture, Disk, Executor, Instant, Job, Listener, Process, Resolver, Runtime,
    Service, Stream, System, TaskHandle, Worker, dns, yielding,
};

/// How long [`Tokio::start`] waits for the workers at its end.
const WORKERS_WAIT: Duration = Duration::from_secs(10);

/// The nice increment for a low-priority (`quiet`) worker thread.
const QUIET_NICE: i32 = 10;

/// A serving thread polls for I/O events after this many task polls. One poll of a busy connection
/// can take long, so tokio's default of 61 is too high.
const SERVE_POLLS: u32 = 16;

/// The settings of the production runtime.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings {
    /// Sets `SO_REUSEPORT` on listening sockets (`--socket-reuse-port`).
    pub reuse_port: bool,
    /// The address from which connections to other members start. `None` leaves the choice to the
    /// kernel.
    pub peer_source: Option<IpAddr>,
    /// Keeps the memory of this process out of the swap space (`--memory-mlock`).
    pub lock_memory: bool,
    /// The number of threads that serve clients. Zero means one.
    pub serving_threads: usize,
    /// Whether connections obey `HTTPS_PROXY` and `NO_PROXY`, as those of etcdctl do.
    pub uses_proxy: bool,
    /// The log of this process.
    pub log: ProcessLog,
}

/// Callbacks into the process's logger. The default is for programs that have no logger.
#[derive(Clone, Copy, Debug)]
pub struct ProcessLog {
    /// Waits a short time until all lines are written. The runtime calls it before it ends the
    /// process.
    pub finish: fn(),
    /// Reports why the process must end, with a message and an error. The default prints them to
    /// standard error.
    pub fatal: fn(&str, &str),
    /// Returns the number of lines that could not be written.
    pub lost_lines: fn() -> u64,
}

impl Default for ProcessLog {
    fn default() -> Self {
        Self {
            finish: || {},
            fatal: |message, error| eprintln!("{message}: {error}"),
            lost_lines: || 0,
        }
    }
}

/// The production runtime. Clones share it.
#[derive(Clone)]
pub struct Tokio {
    shared: Arc<Shared>,
    /// The thread of [`Executor::Serve`]: the one for clients or the one for peers.
    serve: Handle,
    /// The local address for outgoing connections, or `None` to let the kernel choose.
    source: Option<IpAddr>,
}

/// The future of a program's main function.
type Main<'m> = Pin<Box<dyn Future<Output = ()> + 'm>>;

struct Shared {
    settings: Settings,
    proxy_rules: proxy::Rules,
    origin: std::time::Instant,
    /// The threads that serve clients. The first one called [`Tokio::start`].
    clients: Vec<Handle>,
    engine: Handle,
    random: Mutex<StdRng>,
    addresses: Mutex<Lookups<SocketAddr>>,
    names: Mutex<Lookups<String>>,
    cpus: usize,
    descriptors_max: usize,
    /// Lets shutdown wait for the workers. Each worker thread holds a clone, so the channel closes
    /// when all of them have ended and this sender has been dropped.
    worker_alive: Mutex<Option<mpsc::Sender<()>>>,
}

impl Tokio {
    /// Runs `main` on the serving executor, which is the calling thread. Returns its result.
    ///
    /// # Errors
    /// If the kernel rejects an event queue, a thread or random numbers, or if the serving threads
    /// need too many descriptors.
    pub fn start<M, F>(settings: Settings, main: M) -> io::Result<F::Output>
    where
        M: FnOnce(Runtime) -> F,
        F: Future,
    {
        let mut output = None;
        let keep = |runtime| -> Main<'_> {
            let main = main(runtime);
            Box::pin(async { output = Some(main.await) })
        };
        Self::run(settings, Box::new(keep))?;
        Ok(output.expect("the future of `main` has ended"))
    }

    /// The body of `start`. It is not generic, so that tokio's scheduler is not monomorphized for
    /// each caller.
    fn run<'m>(
        settings: Settings,
        main: Box<dyn FnOnce(Runtime) -> Main<'m> + 'm>,
    ) -> io::Result<()> {
        optional::probe();
        super::process::avoid_huge_pages();
        if settings.lock_memory {
            super::process::lock_memory();
        }
        let descriptors_max = Limits::raised().descriptors_left(settings.serving_threads)?;
        let serve = serving()?;
        let (worker_alive, workers_gone) = mpsc::channel();
        // Check tokio's global queue, which has the tasks woken by other threads, before each poll.
        // The driver then runs promptly, even while a snapshot transfer keeps its thread busy.
        let engine = Builder::new_current_thread().enable_all().global_queue_interval(1).build()?;
        let engine = ExecutorThread::start("engine", engine)?;
        let others = (1..settings.serving_threads)
            .map(|number| ExecutorThread::start(&format!("serve-{number}"), serving()?))
            .collect::<io::Result<Vec<ExecutorThread>>>()?;
        let mut clients = vec![serve.handle().clone()];
        clients.extend(others.iter().map(|other| other.handle.clone()));
        let proxy_rules = if settings.uses_proxy {
            proxy::Rules::read(|name| std::env::var(name).ok())
        } else {
            proxy::Rules::default()
        };
        let runtime = Self {
            serve: serve.handle().clone(),
            source: None,
            shared: Arc::new(Shared {
                settings,
                proxy_rules,
                origin: now(),
                clients,
                engine: engine.handle.clone(),
                random: Mutex::new(seeded_by_the_kernel()?),
                addresses: Mutex::default(),
                names: Mutex::default(),
                cpus: cpus(),
                descriptors_max,
                worker_alive: Mutex::new(Some(worker_alive)),
            }),
        };
        serve.block_on(main(Runtime::new(runtime.clone())));
        // Stop the executors first. Their tasks hold `Worker` handles, and a worker thread ends
        // only when all of its handles are dropped.
        drop(others);
        drop(engine);
        drop(serve);
        drop(lock(&runtime.shared.worker_alive).take());
        drop(runtime);
        // Wait for the worker threads. The channel disconnects when the last one has ended.
        if workers_gone.recv_timeout(WORKERS_WAIT) == Err(mpsc::RecvTimeoutError::Timeout) {
            tracing::warn!("a worker thread did not end in time");
        }
        Ok(())
    }

    fn handle(&self, executor: Executor) -> &Handle {
        match executor {
            Executor::Serve => &self.serve,
            Executor::Engine => &self.shared.engine,
        }
    }
}

/// Returns the number of CPUs that this process may use. It respects the affinity of the process,
/// the quota of its control group, and its limits on open files and address space. It first raises
/// the soft limit on open files.
#[must_use]
pub fn cpus() -> usize {
    let available = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    Limits::raised().cpus(available)
}

/// Completes with the name of the first SIGTERM or SIGINT. Call it from a task on the serving
/// executor. After the call, these signals do not end the process any more.
///
/// # Errors
/// If the kernel rejects the signal handlers.
pub fn stop_signal() -> io::Result<BoxFuture<'static, &'static str>> {
    use ::tokio::signal::unix::{SignalKind, signal};
    let mut term = signal(SignalKind::terminate())?;
    let mut int = signal(SignalKind::interrupt())?;
    Ok(Box::pin(async move {
        ::tokio::select! {
            biased;
            _ = term.recv() => "terminated",
            _ = int.recv() => "interrupt",
        }
    }))
}

/// Completes with the first SIGHUP, like [`stop_signal`]. It never completes if the process ignores
/// that signal, as under `nohup`.
///
/// # Errors
/// If the kernel rejects the signal handler.
pub fn hangup_signal() -> io::Result<BoxFuture<'static, ()>> {
    use ::tokio::signal::unix::{SignalKind, signal};
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    // SIGHUP is bit 0 of the mask. If the mask is unavailable, treat the signal as ignored.
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    let is_ignored = mask.is_none_or(|mask| mask & 1 == 1);
    if is_ignored {
        return Ok(Box::pin(std::future::pending()));
    }
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(Box::pin(async move {
        hangup.recv().await;
    }))
}

/// Makes the tokio runtime of a thread that serves clients.
fn serving() -> io::Result<::tokio::runtime::Runtime> {
    Builder::new_current_thread()
        .enable_all()
        .on_thread_unpark(yielding::woke_up)
        .event_interval(SERVE_POLLS)
        // Give priority to tokio's global queue, which has the tasks woken by other threads. By
        // default, tokio polls many busy local tasks for each task from that queue. The driver's
        // responses would then wait a long time behind newly accepted connections there.
        .global_queue_interval(1)
        .build()
}

/// The thread of an executor. Dropping it ends the thread and all of its tasks.
struct ExecutorThread {
    handle: Handle,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl ExecutorThread {
    fn start(name: &str, runtime: ::tokio::runtime::Runtime) -> io::Result<Self> {
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
            // Run tasks until `stop` is dropped. That completes `stopped` with an expected error.
            let _ = runtime.block_on(stopped);
        });
        let thread = thread.map_err(|error| no_thread(name, &error))?;
        Ok(Self { handle, stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for ExecutorThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // A panic of this thread has already ended the process. See `AbortOnPanic`.
            let _ = thread.join();
        }
    }
}

/// Aborts the process if it is dropped during a panic. It first flushes the log, which already
/// contains the panic message.
struct AbortOnPanic(ProcessLog);

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            (self.0.finish)();
            std::process::abort();
        }
    }
}

/// NB: These lookups block no executor. The system's resolver runs on a thread of its own, and
/// `dns` uses asynchronous sockets.
impl Resolver for Tokio {
    fn resolve<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async move {
            Ok(self.addresses_of(host, 0).await?.iter().map(SocketAddr::ip).collect())
        })
    }

    fn names_of(&self, address: IpAddr) -> BoxFuture<'_, io::Result<Vec<String>>> {
        Box::pin(self.look_up(|shared| &shared.names, address.to_string(), dns::names_of(address)))
    }

    fn services<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<Service>>> {
        Box::pin(dns::services(name))
    }
}

/// The clock behind [`System::wall`], for the process log, which outlives the runtime.
pub fn wall() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

impl System for Tokio {
    fn now(&self) -> Instant {
        Instant(self.shared.origin.elapsed())
    }

    fn wall(&self) -> Duration {
        wall()
    }

    fn sleep(&self, d: Duration) -> BoxFuture<'static, ()> {
        Box::pin(::tokio::time::sleep(d))
    }

    fn yield_to_io(&self) -> BoxFuture<'static, ()> {
        Box::pin(::tokio::task::yield_now())
    }

    fn random_u64(&self) -> u64 {
        lock(&self.shared.random).next_u64()
    }

    fn spawn_boxed(
        &self,
        executor: Executor,
        _name: &'static str,
        mut task: BoxFuture<'static, ()>,
    ) -> TaskHandle {
        let abort = match executor {
            Executor::Serve => {
                let yielding = std::future::poll_fn(move |cx| {
                    yielding::offer_if_due();
                    task.as_mut().poll(cx)
                });
                self.handle(executor).spawn(yielding).abort_handle()
            }
            Executor::Engine => {
                let log = self.shared.settings.log;
                let fatal = async move {
                    let _guard = AbortOnPanic(log);
                    task.await;
                };
                self.handle(executor).spawn(fatal).abort_handle()
            }
        };
        TaskHandle::new(move || abort.abort())
    }

    fn for_peers(&self) -> Runtime {
        let shared = self.shared.clone();
        let serve = shared.engine.clone();
        let source = shared.settings.peer_source;
        Runtime::new(Self { serve, source, shared })
    }

    fn for_clients(&self) -> Vec<Runtime> {
        let with = |serve: &Handle| {
            Runtime::new(Self { serve: serve.clone(), source: None, shared: self.shared.clone() })
        };
        self.shared.clients.iter().map(with).collect()
    }

    fn busy(&self) -> Duration {
        self.serve.metrics().worker_total_busy_duration(0)
    }

    fn worker(&self, name: &'static str) -> Worker {
        self.start_worker(name, self.keep_alive(), || {})
    }

    fn abandonable_worker(&self, name: &'static str) -> Worker {
        self.start_worker(name, None, || {})
    }

    fn computer(&self, name: &'static str, quiet: bool) -> Worker {
        self.start_worker(name, self.keep_alive(), move || {
            if quiet && Call::Nice.is_allowed() {
                // On Linux, this changes the priority of the calling thread. If it fails, the
                // thread keeps its normal priority.
                let _ = rustix::process::nice(QUIET_NICE);
            }
        })
    }

    fn listen<'a>(&'a self, at: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move { Ok(Box::new(self.open_port(at).await?) as _) })
    }

    fn connect<'a>(&'a self, to: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move { Ok(Box::new(self.reach(to).await?) as _) })
    }

    fn default_address(&self) -> Option<IpAddr> {
        // Connecting a UDP socket sends nothing, but makes the kernel pick the source address for
        // the route. The targets are reserved example addresses, so they use the default route.
        let routes = [("0.0.0.0:0", "192.0.2.1:9"), ("[::]:0", "[2001:db8::1]:9")];
        routes.into_iter().find_map(|(from, to)| {
            let socket = std::net::UdpSocket::bind(from).ok()?;
            socket.connect(to).ok()?;
            Some(socket.local_addr().ok()?.ip())
        })
    }

    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(Files)
    }

    fn cpus(&self) -> usize {
        self.shared.cpus
    }

    fn memory(&self) -> super::Memory {
        super::Memory::of_this_process()
    }

    fn anonymous_bytes(&self) -> Option<usize> {
        let StatM { resident, shared, .. } = StatM::from_file("/proc/self/statm").ok()?;
        let pages = usize::try_from(resident.saturating_sub(shared)).ok()?;
        Some(pages * super::machine_page_bytes())
    }

    fn descriptors_max(&self) -> usize {
        self.shared.descriptors_max
    }

    fn program(&self) -> Option<super::Program> {
        super::process::program()
    }

    fn process(&self) -> Option<Process> {
        super::process::read((self.shared.settings.log.lost_lines)())
    }

    fn crash_point(&self, _name: &'static str) {}
}

impl Tokio {
    /// Spawns a thread that calls `begin` once, and then runs the queued jobs in order. Exits the
    /// process if the thread cannot be created.
    fn start_worker(
        &self,
        name: &'static str,
        alive: Option<mpsc::Sender<()>>,
        begin: impl FnOnce() + Send + 'static,
    ) -> Worker {
        let (queue, jobs) = mpsc::channel::<Job>();
        let log = self.shared.settings.log;
        std::thread::Builder::new()
            .name(name.into())
            .spawn(move || {
                let _alive = alive;
                let _guard = AbortOnPanic(log);
                begin();
                while let Ok(job) = jobs.recv() {
                    job();
                }
            })
            .unwrap_or_else(|error| {
                (log.fatal)("a thread could not be started", &no_thread(name, &error).to_string());
                (log.finish)();
                std::process::exit(1)
            });
        // The send cannot fail, because the thread ends only when the last sender is dropped.
        Worker::new(move |job| queue.send(job).expect("the worker's thread outlives its senders"))
    }

    /// Returns a sender for a worker thread to hold. Before it returns, [`Tokio::start`] waits up
    /// to `WORKERS_WAIT` until all of these are dropped.
    fn keep_alive(&self) -> Option<mpsc::Sender<()>> {
        lock(&self.shared.worker_alive).clone()
    }
}

fn now() -> std::time::Instant {
    std::time::Instant::now()
}

fn seeded_by_the_kernel() -> io::Result<StdRng> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed)
        .map_err(|_| io::Error::other("the kernel returns no random numbers"))?;
    Ok(StdRng::from_seed(seed))
}

/// Locks a mutex. It ignores a panic of another thread, because the data is consistent at every
/// moment.
fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use ::tokio::io::{AsyncReadExt, AsyncWriteExt};
    use ::tokio::net::{TcpListener, TcpStream};
    use socket2::{Domain, Socket, Type};

    use super::super::timeout;
    use super::sockets::{AnyStream, connect_any, tuned};
    use super::*;

    fn run<F: Future>(main: impl FnOnce(Runtime) -> F) -> F::Output {
        Tokio::start(Settings::default(), main).expect("a runtime")
    }

    async fn echoes_once(runtime: Runtime, at: Address) -> String {
        let mut listener = runtime.listen(&at).await.expect("listen");
        let bound = listener.local_addr();
        runtime.spawn(Executor::Serve, "echo", async move {
            let mut stream = listener.accept().await.expect("accept");
            let mut bytes = [0; 5];
            stream.read_exact(&mut bytes).await.expect("read");
            stream.write_all(&bytes).await.expect("write");
        });
        let mut stream = runtime.connect(&bound).await.expect("connect");
        stream.write_all(b"hello").await.expect("write");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("read");
        response
    }

    #[test]
    fn tcp_connections_carry_bytes() {
        for host in ["127.0.0.1", "localhost", ""] {
            assert_eq!(run(|rt| echoes_once(rt, Address::tcp(host, 0))), "hello", "{host}");
        }
    }

    #[test]
    fn tcp_connections_send_small_packets_at_once() {
        run(|rt| async move {
            let listener = rt.listen(&Address::tcp("127.0.0.1", 0)).await.expect("listen");
            let Address::Tcp { host, port } = listener.local_addr() else { unreachable!() };
            let stream = TcpStream::connect((host.as_str(), port)).await.expect("connect");
            let AnyStream::Tcp(stream) = tuned(stream) else { unreachable!() };
            assert!(stream.nodelay().expect("option"));
        });
    }

    #[test]
    fn every_name_for_all_addresses_means_both_ip_versions() {
        run(|rt| async move {
            let has_ipv6 = rt.listen(&Address::tcp("::1", 0)).await.is_ok();
            for host in ["0.0.0.0", "::", "", "::ffff:0.0.0.0", "::ffff:127.0.0.1"] {
                let mut listener = rt.listen(&Address::tcp(host, 0)).await.expect(host);
                let Address::Tcp { port, .. } = listener.local_addr() else { unreachable!() };
                let is_any = host != "::ffff:127.0.0.1";
                for ip in ["127.0.0.1", "::1"] {
                    let connected = rt.connect(&Address::tcp(ip, port)).await;
                    let expected = ip == "127.0.0.1" || (is_any && has_ipv6);
                    assert_eq!(connected.is_ok(), expected, "{host} at {ip}");
                    if expected {
                        let from = listener.accept().await.expect("accept").peer_addr();
                        let shown = if ip == "::1" { "[::1]:" } else { "127.0.0.1:" };
                        assert!(from.starts_with(shown), "{from}");
                    }
                }
            }
        });
    }

    #[test]
    fn an_address_that_never_responds_delays_the_next_one_only_a_little() {
        run(|rt| async move {
            // The kernel completes no further connection when the queue of a listener is full.
            let any = SocketAddr::from(([127, 0, 0, 1], 0));
            let full = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
            full.bind(&any.into()).and_then(|()| full.listen(0)).expect("listen");
            let silent = full.local_addr().ok().and_then(|at| at.as_socket()).expect("an address");
            let mut queued = Vec::new();
            let short = Duration::from_millis(200);
            while let Ok(stream) = timeout(&rt, short, TcpStream::connect(silent)).await {
                queued.push(stream.expect("queued"));
            }
            let listener = TcpListener::bind(any).await.expect("listen");
            let fine = listener.local_addr().expect("an address");
            let connected = connect_any(None, vec![silent, fine]);
            let connected =
                timeout(&rt, Duration::from_secs(20), connected).await.expect("in time");
            assert_eq!(connected.and_then(|stream| stream.peer_addr()).ok(), Some(fine));
        });
    }

    #[test]
    fn unix_sockets_replace_a_stale_name_and_remove_their_own() {
        let dir = tempfile::tempdir().expect("dir");
        let path = dir.path().join("node:1");
        std::fs::write(&path, "stale").expect("write");
        assert_eq!(run(|rt| echoes_once(rt, Address::Unix(path.clone()))), "hello");
        assert!(!path.exists());
    }

    #[test]
    fn a_port_in_use_is_an_error_at_once() {
        run(|rt| async move {
            let first = rt.listen(&Address::tcp("127.0.0.1", 0)).await.expect("listen");
            let error = rt.listen(&first.local_addr()).await.err().expect("taken");
            assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        });
    }

    #[test]
    fn the_engine_executor_has_its_own_thread() {
        run(|rt| async move {
            let (tell, told) = oneshot::channel();
            rt.spawn(Executor::Engine, "who", async move {
                let name = std::thread::current().name().map(str::to_owned);
                tell.send(name).expect("receiver waits");
            });
            assert_eq!(told.await.expect("told").as_deref(), Some("engine"));
        });
    }

    #[test]
    fn worker_jobs_run_in_order_and_are_finished_at_the_end() {
        let done = Arc::new(Mutex::new(Vec::new()));
        run(|rt| {
            let worker = rt.worker("log");
            for i in 0..100 {
                let done = done.clone();
                worker.run(move || {
                    if i == 0 {
                        std::thread::sleep(Duration::from_millis(30));
                    }
                    lock(&done).push(i);
                });
            }
            async {}
        });
        assert_eq!(*lock(&done), (0..100).collect::<Vec<_>>());
    }

    #[test]
    fn an_aborted_task_stops_and_a_dropped_handle_does_not_stop_one() {
        run(|rt| async move {
            let (kept, mut keeps) = ::tokio::sync::mpsc::channel::<()>(1);
            let forever = rt.spawn(Executor::Engine, "forever", async move {
                let _kept = kept;
                std::future::pending::<()>().await;
            });
            let (tell, told) = oneshot::channel();
            let clock = rt.clone();
            drop(rt.spawn(Executor::Serve, "detached", async move {
                clock.sleep(Duration::from_millis(1)).await;
                tell.send(()).expect("receiver waits");
            }));
            told.await.expect("the detached task ran on");
            forever.abort();
            assert_eq!(keeps.recv().await, None);
        });
    }

    #[test]
    fn only_connections_to_members_start_from_the_chosen_address() {
        let peer_source = Some(IpAddr::from([127, 0, 0, 2]));
        let settings = Settings { peer_source, ..Settings::default() };
        let seen = Tokio::start(settings, |rt| async move {
            let mut listener = rt.listen(&Address::tcp("127.0.0.1", 0)).await.expect("listen");
            let at = listener.local_addr();
            let mut seen = Vec::new();
            for runtime in [rt.for_peers(), rt.clone()] {
                let _stream = runtime.connect(&at).await.expect("connect");
                let from = listener.accept().await.expect("accept").peer_addr();
                seen.push(from.split(':').next().map(str::to_owned));
            }
            seen
        });
        let wanted = ["127.0.0.2", "127.0.0.1"].map(|ip| Some(ip.to_owned()));
        assert_eq!(seen.expect("a runtime"), wanted);
    }

    #[test]
    fn two_runtimes_draw_different_numbers() {
        let draw = || run(|rt| async move { (rt.random_u64(), rt.random_u64()) });
        assert_ne!(draw(), draw());
    }
}
