//! The abstract runtime: small traits for everything that a node needs from its machine.
//!
//! A node needs a clock, random numbers, tasks, ordered worker threads, byte-stream
//! sockets and a disk. It gets all of them from one value, its [`Runtime`]. There are two
//! implementations of its trait, the [`System`]. [`tokio`] is for production. The other one is in
//! `sim/`, where one seed decides every delay, every order of tasks and every fault.
//!
//! All of them are trait objects. So no code is generic over its runtime, and each function is
//! compiled once. The price is a dynamic call for each use, and an allocation for each task, timer
//! and connection.
//!
//! Vocabulary:
//! - An *executor* is the thread on which a task runs ([`Executor`]).
//! - A *worker* runs synchronous jobs in order ([`Worker`]). These jobs access the disk.
//! - A *crash point* is a named moment between two effects. A simulation can stop the member there.
//!
//! Invariants that users rely on:
//! - [`System::now`] never goes back. [`System::wall`] may go back, so do not use it to order
//!   anything.
//! - Dropping a [`TaskHandle`] does not end the task. Only [`TaskHandle::abort`] ends it early, at
//!   one of its awaits.
//! - Jobs of one [`Worker`] run one at a time and in the order of the calls to [`Worker::run`].
//! - [`DiskFile::write_at`] writes all bytes or returns an error. A power loss can destroy any part
//!   of the data that [`DiskFile::sync_data`] has not made durable, in any order. A new or changed
//!   name is durable only after [`Disk::sync_dir`] of its directory.
//! - The disk is synchronous. Worker jobs and the start of a member use it, never a task that
//!   serves clients.
//! - Nagle's algorithm is off for all streams.
//! - A lookup of a host or an address outlives its caller, so that a retry gets the answer. Only
//!   slow answers are kept for a noticeable time, because answers decide which peers may connect.
//!
//! Left out: UDP, asynchronous files, process control, and signals, which only a `main` function
//! needs. Channels, `Notify` and `select!` (always with `biased;`) come from tokio directly,
//! because they need no runtime.

#![warn(missing_docs)]
#![deny(unsafe_code)]

use std::any::Any;
use std::future::Future;
use std::net::IpAddr;
use std::ops::{Add, AddAssign, Deref, Sub};
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use ::tokio::io::{AsyncRead, AsyncWrite};
use ::tokio::sync::oneshot;

mod backoff;
pub mod buggify;
mod calendar;
mod dns;
pub mod files;
pub mod latest;
mod limits;
mod log_limit;
mod lookups;
#[cfg(feature = "testing")]
pub mod mem_disk;
mod memory;
pub mod observe;
pub mod optional;
pub mod parallel;
mod process;
pub mod swap;
pub mod tokio;
pub mod work;
mod yielding;

pub use backoff::Backoff;
pub use calendar::timestamp;
pub use limits::{address_bytes_max, machine_page_bytes};
pub use log_limit::LogLimit;
pub use memory::Memory;

/// DNS lookups. The default methods fail for every host name, so a simulation needs no DNS.
pub trait Resolver: Send + Sync {
    /// Returns the addresses of a host. The default implementation only accepts literal addresses.
    fn resolve<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        let literal = host.parse().map(|address| vec![address]).map_err(|_| no_names());
        Box::pin(std::future::ready(literal))
    }

    /// Returns the host names of an address, without a dot at the end.
    fn names_of(&self, _address: IpAddr) -> BoxFuture<'_, io::Result<Vec<String>>> {
        Box::pin(std::future::ready(Err(no_names())))
    }

    /// Returns the SRV records of a name such as `_etcd-server._tcp.example.com`. They are sorted
    /// by priority, host and port.
    fn services<'a>(&'a self, _name: &'a str) -> BoxFuture<'a, io::Result<Vec<Service>>> {
        Box::pin(std::future::ready(Err(no_names())))
    }
}

fn no_names() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "this runtime resolves no host names")
}

/// The host and the port of an SRV record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Service {
    /// A lower number means that clients should prefer this host.
    pub priority: u16,
    /// Among hosts of the same priority, a higher number means more clients.
    pub weight: u16,
    /// The name of the host, without a dot at the end.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// Everything that a node gets from its machine. Clones share it. [`System`] has the methods.
#[derive(Clone)]
pub struct Runtime(Arc<dyn System>);

impl Runtime {
    /// Wraps a system.
    pub fn new(system: impl System) -> Self {
        Self(Arc::new(system))
    }

    /// Starts a task. It runs until it returns, is aborted, or the runtime ends.
    pub fn spawn(
        &self,
        executor: Executor,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> TaskHandle {
        self.0.spawn_boxed(executor, name, Box::pin(task))
    }

    /// Returns the DNS resolver.
    #[must_use]
    pub fn names(&self) -> &dyn Resolver {
        &*self.0
    }
}

impl Deref for Runtime {
    type Target = dyn System;

    fn deref(&self) -> &dyn System {
        &*self.0
    }
}

impl fmt::Debug for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Runtime")
    }
}

/// The machine underneath a [`Runtime`].
pub trait System: Resolver + 'static {
    /// Reads the monotonic clock.
    fn now(&self) -> Instant;

    /// Reads the wall clock, as time since the Unix epoch. It may jump, either way.
    fn wall(&self) -> Duration;

    /// Completes when `d` has passed on the monotonic clock.
    fn sleep(&self, d: Duration) -> BoxFuture<'static, ()>;

    /// Returns a random number. It is unpredictable in production and depends on the seed in a
    /// simulation.
    fn random_u64(&self) -> u64;

    /// Starts a task for [`Runtime::spawn`].
    fn spawn_boxed(
        &self,
        executor: Executor,
        name: &'static str,
        task: BoxFuture<'static, ()>,
    ) -> TaskHandle;

    /// Lets the other tasks of this thread run, including those whose sockets have become ready.
    fn yield_to_io(&self) -> BoxFuture<'static, ()> {
        Box::pin(yield_now())
    }

    /// Returns the runtime for connections between members. Its [`Executor::Serve`] tasks run on
    /// the driver's thread ([`Executor::Engine`]). So clients cannot delay a heartbeat, and a
    /// message needs no hand-off between threads.
    fn for_peers(&self) -> Runtime;

    /// Returns one runtime for each thread that serves clients. Each runtime runs its
    /// [`Executor::Serve`] tasks on its own thread. The first runtime belongs to the main thread.
    fn for_clients(&self) -> Vec<Runtime>;

    /// Returns how long the thread of [`Executor::Serve`] has worked since its start. A simulation
    /// returns zero.
    fn busy(&self) -> Duration {
        Duration::ZERO
    }

    /// Starts a worker. It is a separate thread in production and a task in a simulation.
    fn worker(&self, name: &'static str) -> Worker;

    /// Starts a worker for which the end of the process does not wait, because its files may be on
    /// a server that hangs.
    fn abandonable_worker(&self, name: &'static str) -> Worker {
        self.worker(name)
    }

    /// Starts a worker for long computations, which does not use the disk. If it is `quiet`, its
    /// thread has a lower priority than all others.
    ///
    /// NB: No request may wait for a quiet worker, because it hardly runs while other programs of
    /// the machine are busy.
    fn computer(&self, name: &'static str, quiet: bool) -> Worker;

    /// Opens a listening socket. With port 0, the kernel chooses a free port. See
    /// [`Listener::local_addr`].
    fn listen<'a>(&'a self, at: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;

    /// Connects to a listening socket. It has no timeout of its own.
    fn connect<'a>(&'a self, to: &'a Address) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;

    /// Returns the address of this machine for connections to other networks, or `None` if there is
    /// no default route.
    fn default_address(&self) -> Option<IpAddr> {
        None
    }

    /// Returns the file system.
    fn disk(&self) -> Arc<dyn Disk>;

    /// Returns the number of CPUs that this process may use.
    fn cpus(&self) -> usize {
        4
    }

    /// Returns the maximum number of files and sockets that this process may open, minus those that
    /// the additional serving threads need for themselves.
    fn descriptors_max(&self) -> usize {
        usize::MAX
    }

    /// Returns the memory that this process may use. The default is a machine with 8 GiB.
    fn memory(&self) -> Memory {
        Memory { machine: 8 << 30, limit: None }
    }

    /// Returns the resident memory of this process that is not backed by files, so that the kernel
    /// cannot simply drop it. `None` if it is unknown.
    fn anonymous_bytes(&self) -> Option<usize> {
        None
    }

    /// Returns the kernel's data about this process, or `None` in a simulation.
    fn process(&self) -> Option<Process> {
        None
    }

    /// Returns the command line and the threads of this process, or `None` in a simulation.
    fn program(&self) -> Option<Program> {
        None
    }

    /// Marks a point between two side effects at which a simulation may crash the member. It does
    /// nothing in production.
    fn crash_point(&self, name: &'static str);
}

/// The kernel's data about this process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Process {
    /// The CPU time that the process has used.
    pub cpu: Duration,
    /// The start of the process, as time since the Unix epoch.
    pub started: Duration,
    /// The memory in use.
    pub resident_bytes: u64,
    /// The address space in use.
    pub virtual_bytes: u64,
    /// The maximum address space, or `u64::MAX` for no limit.
    pub virtual_bytes_max: u64,
    /// The number of open descriptors.
    pub descriptors: u64,
    /// The maximum number of open descriptors.
    pub descriptors_max: u64,
    /// The bytes that all processes of the same network name space have received over IP.
    pub received_bytes: u64,
    /// The bytes that all processes of the same network namespace have sent over IP.
    pub sent_bytes: u64,
    /// The number of log lines that could not be written.
    pub lost_lines: u64,
}

/// The command line of this process, and its threads.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Program {
    /// The command line.
    pub arguments: Vec<String>,
    /// The threads, ordered by id.
    pub threads: Vec<Thread>,
}

/// A thread of this process.
#[derive(Clone, Debug, PartialEq)]
pub struct Thread {
    /// The kernel's thread id.
    pub id: u64,
    /// The name, which the kernel cuts off after 15 bytes.
    pub name: String,
    /// The CPU time that the thread has used.
    pub cpu: Duration,
}

/// The thread of a task. Client I/O runs on [`Executor::Serve`], and Raft and the machine run on
/// [`Executor::Engine`]. I/O with other members runs there too, see [`System::for_peers`]. Further
/// threads can serve clients, see [`System::for_clients`]. So many requests on one executor do not
/// delay another one, except by the kernel's scheduling.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Executor {
    /// Sockets, TLS, HTTP, request handling.
    Serve,
    /// The driver loop: Raft, applying entries, and distributing events to watchers.
    Engine,
}

/// A moment of the monotonic clock, as the time since some origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(pub Duration);

impl Instant {
    /// Returns the time from `earlier` to this moment, or zero if `earlier` is later.
    #[must_use]
    pub fn saturating_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, d: Duration) -> Self {
        Self(self.0.saturating_add(d))
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, d: Duration) {
        *self = *self + d;
    }
}

impl Sub for Instant {
    type Output = Duration;

    /// Returns the time in between, or zero if `earlier` is later, like
    /// [`Instant::saturating_since`].
    fn sub(self, earlier: Self) -> Duration {
        self.saturating_since(earlier)
    }
}

/// The handle of a task. Dropping it does not end the task.
pub struct TaskHandle {
    abort: Box<dyn Fn() + Send + Sync>,
}

impl TaskHandle {
    /// Makes a handle from the function that ends the task.
    pub fn new(abort: impl Fn() + Send + Sync + 'static) -> Self {
        Self { abort: Box::new(abort) }
    }

    /// Ends the task at its next await and drops its future. Does nothing if the task has already
    /// ended.
    pub fn abort(&self) {
        (self.abort)();
    }
}

impl fmt::Debug for TaskHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TaskHandle")
    }
}

/// A job for a [`Worker`].
pub type Job = Box<dyn FnOnce() + Send>;

/// A boxed future, which may borrow for `'a`.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Runs synchronous jobs one after the other, in order. Clones use the same queue. The worker ends
/// when the last clone is dropped and the queue is empty.
#[derive(Clone)]
pub struct Worker {
    queue: Arc<dyn Fn(Job) + Send + Sync>,
}

impl Worker {
    /// Makes a worker from the function that queues a job.
    pub fn new(queue: impl Fn(Job) + Send + Sync + 'static) -> Self {
        Self { queue: Arc::new(queue) }
    }

    /// Queues a job.
    pub fn run(&self, job: impl FnOnce() + Send + 'static) {
        (self.queue)(Box::new(job));
    }

    /// Runs a job and waits for its result. Returns `None` if the worker stops without running it.
    pub async fn ask<O: Send + 'static>(
        &self,
        job: impl FnOnce() -> O + Send + 'static,
    ) -> Option<O> {
        let (done, result) = oneshot::channel();
        self.run(move || {
            // Ignore the error: it means that the caller no longer waits for the result.
            let _ = done.send(job());
        });
        result.await.ok()
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Worker")
    }
}

/// An address to listen on or to connect to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Address {
    /// A TCP port. The host is a name or an address (IPv6 without brackets).
    Tcp {
        /// The host's name or address.
        host: String,
        /// The port.
        port: u16,
    },
    /// The path of a Unix-domain socket.
    Unix(PathBuf),
}

impl Address {
    /// Makes the address of a TCP port.
    pub fn tcp(host: impl Into<String>, port: u16) -> Self {
        Self::Tcp { host: host.into(), port }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp { host, port } => write!(f, "{host}:{port}"),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// The string is not an [`Address`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not an address: want host:port, [ipv6]:port or unix:path")]
pub struct BadAddress;

impl FromStr for Address {
    type Err = BadAddress;

    /// Parses the format that `Display` writes: `host:port`, `[ipv6]:port` or `unix:path`.
    fn from_str(s: &str) -> Result<Self, BadAddress> {
        if let Some(path) = s.strip_prefix("unix:") {
            return if path.is_empty() { Err(BadAddress) } else { Ok(Self::Unix(path.into())) };
        }
        let (host, port) = s.rsplit_once(':').ok_or(BadAddress)?;
        let port = port.parse().map_err(|_| BadAddress)?;
        let host = match host.strip_prefix('[') {
            Some(rest) => rest.strip_suffix(']').ok_or(BadAddress)?,
            None if host.contains(':') => return Err(BadAddress),
            None => host,
        };
        Ok(Self::tcp(host, port))
    }
}

/// A connected byte stream. Nagle's algorithm is off.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    /// Returns the address of the other side as `host:port`, for logs. It may be empty for a Unix
    /// socket.
    fn peer_addr(&self) -> String;

    /// Registers the socket with the calling thread's event loop. Otherwise, each socket event
    /// would need a wakeup from the accepting thread. Call it before any read or write.
    ///
    /// # Errors
    /// If the kernel rejects it. Then the connection is lost.
    fn move_here(self: Box<Self>) -> io::Result<Box<dyn Stream>>;
}

/// A socket that accepts streams.
pub trait Listener: Send + 'static {
    /// Waits for the next connection. An error only means that *one* connection was lost, or that
    /// the process has no free descriptor. The caller should wait a moment and continue.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Box<dyn Stream>>>;

    /// Returns the actual address. If port 0 was requested, it has the chosen port.
    fn local_addr(&self) -> Address;
}

/// How to open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Creates a file or truncates an existing one. It is open for reading and writing.
    Create,
    /// Creates a file that must not exist yet. It is open for reading and writing.
    CreateNew,
}

/// The file system. It is synchronous, so only worker jobs and the start of a member may use it.
pub trait Disk: Send + Sync + 'static {
    /// Returns another handle to the same file system.
    fn share(&self) -> Arc<dyn Disk>;

    /// Opens a file. The name of a new file is durable only after [`Disk::sync_dir`].
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>>;

    /// Opens a file for reads that bypass the page cache. Falls back to cached reads if direct I/O
    /// is not supported.
    fn open_uncached(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.open(path, OpenMode::Read)
    }

    /// Returns the names in a directory in sorted order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Renames a file or directory. It replaces an existing file with the new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory and its content.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Creates a directory and its missing parents. Only the owner can read them.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Creates a directory that must not exist yet, in an existing one.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Tells whether the path may exist. If that is unknown, for example for lack of permission, it
    /// returns `true`, and the next use of the path reports the error.
    fn exists(&self, path: &Path) -> bool;

    /// Returns the device and inode of the file that is now at `path`. The default implementation
    /// returns the same id for all existing files.
    fn file_id(&self, path: &Path) -> io::Result<FileId> {
        if self.exists(path) { Ok(FileId::default()) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    /// Takes an exclusive lock on a file, which is created if necessary. The error is `WouldBlock`
    /// if another process has the lock.
    fn lock(&self, path: &Path) -> io::Result<Lock>;

    /// Returns how many bytes can still be written to the disk of a directory.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// Returns the size of the disk that a directory is on, in bytes.
    fn size_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// Says where an existing directory lies, as in "/data/etcd on the volume at /data". The text
    /// changes if that volume is not mounted. It stays the same if another volume takes its place.
    fn place(&self, _dir: &Path) -> String {
        String::new()
    }
}

/// An open file. Reads and writes specify their offset.
pub trait DiskFile: Send + Sync + 'static {
    /// Reads up to `buf.len()` bytes. It reads fewer only at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `buf`. After an error, any part of it may have been written.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;

    /// Makes the content and the length durable.
    fn sync_data(&self) -> io::Result<()>;

    /// Truncates the file or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Returns the length.
    fn len(&self) -> io::Result<u64>;

    /// Drops a range of bytes from the page cache. This is a hint, and it never changes the
    /// content.
    fn evict(&self, _range: std::ops::Range<u64>) {}

    /// Returns the identity that the file has now. See [`Disk::file_id`].
    fn id(&self) -> io::Result<FileId> {
        Ok(FileId::default())
    }

    /// Tells whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// Tells whether a read failed because of a bad sector or a wrong checksum of the file system.
/// Other errors, such as a lack of memory, say nothing about the data.
pub fn is_media_error(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let errno = Errno::from_io_error(error);
    #[cfg(target_os = "linux")]
    if errno == Some(Errno::UCLEAN) {
        return true;
    }
    matches!(errno, Some(Errno::IO | Errno::BADMSG | Errno::NODATA | Errno::ILSEQ))
}

/// A file lock. It is released when it is dropped, or by the kernel when the process ends.
pub struct Lock {
    _held: Box<dyn Any + Send + Sync>,
}

impl Lock {
    /// Wraps `held`, a value such as an open file that releases the lock when it is dropped.
    pub fn new(held: impl Any + Send + Sync) -> Self {
        Self { _held: Box::new(held) }
    }
}

/// The identity of a file: its device and inode numbers.
///
/// NB: Some FUSE file systems give a file a new inode number after a rename, or while nobody has it
/// open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileId {
    /// The file system.
    pub device: u64,
    /// The file in that file system.
    pub inode: u64,
}

impl FileId {
    /// Like [`FileId::check`], but also passes if `path` matches the current id of `file`. Some
    /// FUSE file systems change a file's inode number when it is renamed.
    pub fn check_open(self, disk: &dyn Disk, path: &Path, file: &dyn DiskFile) -> io::Result<()> {
        self.check(disk, path).or_else(|error| file.id().map_err(|_| error)?.check(disk, path))
    }

    /// Checks that `path` still names this file. Writes to an open file succeed after it was
    /// deleted, moved or replaced, but the next start does not find them.
    pub fn check(self, disk: &dyn Disk, path: &Path) -> io::Result<()> {
        use io::ErrorKind::{Interrupted, OutOfMemory, PermissionDenied};
        let what = match disk.file_id(path) {
            Ok(id) if id == self => return Ok(()),
            Ok(_) => "replaced",
            Err(error) if error.kind() == io::ErrorKind::NotFound => "deleted or moved",
            // These errors do not show that the file was replaced, so let the check pass.
            Err(error) if matches!(error.kind(), PermissionDenied | OutOfMemory | Interrupted) => {
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        Err(io::Error::other(format!(
            "the file was {what} while the member was running; put the original back, or \
             restart the member for its repair"
        )))
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Lock")
    }
}

/// The time limit of [`timeout`] has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("deadline has elapsed")]
pub struct Elapsed;

/// Waits for `future` for at most `limit`. After that, it drops the future.
pub async fn timeout<F: Future>(
    runtime: &Runtime,
    limit: Duration,
    future: F,
) -> Result<F::Output, Elapsed> {
    let mut future = pin!(future);
    let mut sleep = pin!(runtime.sleep(limit));
    ::tokio::select! {
        biased;
        output = &mut future => Ok(output),
        () = &mut sleep => Err(Elapsed),
    }
}

/// Lets the other tasks of this thread run once.
pub fn yield_now() -> impl Future<Output = ()> {
    let mut has_yielded = false;
    std::future::poll_fn(move |cx| {
        if has_yielded {
            return std::task::Poll::Ready(());
        }
        has_yielded = true;
        cx.waker().wake_by_ref();
        std::task::Poll::Pending
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_read_back_what_they_print() {
        for text in ["localhost:2379", "127.0.0.1:0", "[::1]:2380", "unix:/tmp/x:1", "unix:rel"] {
            let address: Address = text.parse().expect(text);
            assert_eq!(address.to_string(), text);
        }
        for text in ["", "host", "::1:80", "[::1:80", "host:99999", "host:", "unix:"] {
            assert_eq!(text.parse::<Address>(), Err(BadAddress), "{text}");
        }
    }

    #[test]
    fn instants_never_give_a_negative_time() {
        let early = Instant(Duration::from_secs(3));
        let late = early + Duration::from_secs(2);
        assert_eq!(late - early, Duration::from_secs(2));
        assert_eq!(early - late, Duration::ZERO);
        assert!(early < late);
    }
}
