//! Runs a member inside the fuzzer's process, and checks it for amplification: an input must not
//! cost much more than its size justifies, unless the member charges that cost to its memory
//! budget.
//!
//! We limit heap growth, the number of allocations and CPU time. These are measured across the
//! process, so nothing else (such as another test) may run in it at the same time.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::{Mutex, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use harness::{client_flags, flags, free_ports};
use mainstay_budget::{Budget, Demand};
use mainstay_config as config;
use mainstay_runtime::tokio::{Settings, Tokio};
use tokio::sync::oneshot;

use crate::{cpu_time, memory};

/// We replace the member after this many inputs, because some inputs change it permanently, for
/// example by enabling authentication.
const INPUTS_MAX: usize = 500;
/// The interval at which [`until_idle`] checks whether the member is still busy.
const POLL: Duration = Duration::from_millis(1);
/// The wall-clock timeout for socket I/O and for the member to become idle. It is generous because
/// the machine may be loaded.
const TIMEOUT: Duration = Duration::from_secs(20);
/// We stop reading a response after this many bytes, since some streams never end.
const READ_MAX: usize = 1 << 20;

/// The discriminant is an index into `Member::ports`.
#[derive(Clone, Copy)]
pub(crate) enum Port {
    Client,
    Peer,
    Metrics,
}

static MEMBER: Mutex<Option<Member>> = Mutex::new(None);

/// Sends `bytes` on a new connection. Fails if that costs the member too much, or if it stops
/// serving afterwards.
pub(crate) fn send(port: Port, bytes: &[u8]) -> Result<(), String> {
    let mut slot = MEMBER.lock().unwrap_or_else(PoisonError::into_inner);
    let mut verdict = Ok(());
    // A high cost may be due to data stored by earlier inputs, so we only report an input that also
    // fails twice on a fresh member.
    for attempt in 0..3 {
        if attempt == 1 || slot.as_ref().is_some_and(|member| member.inputs >= INPUTS_MAX) {
            slot.take().into_iter().for_each(Member::stop);
        }
        verdict = slot.get_or_insert_with(Member::start).measure(port, bytes)?.check();
        if verdict.is_ok() {
            break;
        }
    }
    verdict
}

/// Returns the cluster id, starting a member if necessary. Every member that we start has the same
/// one.
pub(crate) fn cluster_id() -> u64 {
    MEMBER
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .get_or_insert_with(Member::start)
        .cluster_id
}

/// Stops the member, if one is running.
#[cfg(not(feature = "libfuzzer"))]
pub(crate) fn stop() {
    MEMBER.lock().unwrap_or_else(PoisonError::into_inner).take().into_iter().for_each(Member::stop);
}

/// What one connection cost the member (`heap_growth`, `allocations`, `cpu`), and what may justify
/// that: the bytes transferred and the charges to the memory budget.
#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    sent: usize,
    received: usize,
    demand: Demand,
    heap_growth: usize,
    allocations: usize,
    cpu: Duration,
}

impl Cost {
    fn check(self) -> Result<(), String> {
        let Demand { peak, charged } = self.demand;
        let bytes = self.sent + self.received;
        // The CPU allowance is sized for a debug build with coverage instrumentation.
        let nanos = 500_000_000 + 10_000 * self.sent + 200 * (self.received + charged);
        let excess = if self.heap_growth > (1 << 20) + 8 * self.sent + peak {
            "memory"
        } else if self.allocations > 20_000 + 8 * bytes + charged / 8 {
            "allocations"
        } else if self.cpu.as_nanos() > nanos as u128 {
            "CPU time"
        } else {
            return Ok(());
        };
        Err(format!("it amplifies {excess}: {self:?}"))
    }
}

struct Member {
    ports: Vec<u16>,
    cluster_id: u64,
    budget: Budget,
    inputs: usize,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
    _directory: tempfile::TempDir,
}

impl Member {
    fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let ports = free_ports(3).expect("free ports");
        let [client, peer, metrics] =
            [0, 1, 2].map(|place| format!("http://127.0.0.1:{}", ports[place]));
        let mut args = vec!["mainstay".to_owned()];
        args.extend(client_flags(&directory.path().join("data").display().to_string(), &client));
        // The member and cluster ids derive from the advertised peer URL. Keep it fixed, because
        // saved inputs for the peer port contain the cluster id.
        args.extend(flags(&[
            ("listen-peer-urls", &peer),
            ("listen-metrics-urls", &metrics),
            ("initial-advertise-peer-urls", "http://127.0.0.1:1"),
            ("initial-cluster", "default=http://127.0.0.1:1"),
            ("memory-budget-bytes", "134217728"),
            ("bcrypt-cost", "4"),
            ("enable-pprof", "true"),
        ]));
        let config = config::parse(&args, &Default::default()).expect("the flags are right").config;
        let (stop, stopped) = oneshot::channel();
        let (ready, is_ready) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let served = Tokio::start(Settings::default(), |runtime| async move {
                let server =
                    mainstay_server::start(config, runtime).await.expect("the member starts");
                ready.send(server.local().budget().clone()).expect("the caller waits");
                // Dropping the sender also stops the member.
                let _ = stopped.await;
                server.stop().await;
            });
            served.expect("the system starts a runtime");
        });
        let budget = is_ready.recv().expect("the member serves");
        // Store a 150 kB value under the key `k`, so that a small request can ask for a large
        // response.
        let put = format!(r#"{{"key":"aw==","value":"{}"}}"#, "dnZ2".repeat(50_000));
        let response =
            request(ports[0], "POST /v3/kv/put", &put).expect("the member accepts a put");
        let id = response
            .split_once(r#""cluster_id":""#)
            .and_then(|(_, rest)| rest.split('"').next()?.parse().ok());
        let cluster_id = id.expect("the response names the cluster");
        Self { ports, cluster_id, budget, inputs: 0, stop, thread, _directory: directory }
    }

    fn stop(self) {
        // Sending fails if the member's thread has already exited.
        let _ = self.stop.send(());
        let _ = self.thread.join();
    }

    /// Sends `bytes`, waits until the member is idle again, and returns the cost. Fails if the port
    /// doesn't answer a simple HTTP probe afterwards.
    fn measure(&mut self, port: Port, bytes: &[u8]) -> Result<Cost, String> {
        let probe = if matches!(port, Port::Metrics) { "GET /livez" } else { "GET /version" };
        let port = self.ports[port as usize];
        self.inputs += 1;
        let others = || {
            cpu_time(libc::CLOCK_PROCESS_CPUTIME_ID)
                .saturating_sub(cpu_time(libc::CLOCK_THREAD_CPUTIME_ID))
        };
        self.budget.take_demand();
        memory::begin_process();
        let cpu = others();
        let allocations = memory::allocations_of_others();
        let mut received = 0;
        // I/O errors are expected: the member may close the connection at any point.
        let _ = send_and_drain(port, bytes, &mut received);
        until_idle(|| false);
        let cost = Cost {
            sent: bytes.len(),
            received,
            heap_growth: memory::process_peak(),
            allocations: memory::allocations_of_others() - allocations,
            cpu: others().saturating_sub(cpu),
            demand: self.budget.take_demand(),
        };
        match request(port, probe, "") {
            Ok(response) if response.starts_with("HTTP/1.1 200") => Ok(cost),
            other => Err(format!("after that, {probe} gives {other:?}")),
        }
    }
}

/// Sends `bytes` and drains the response until the member is idle, adding its length to `received`.
fn send_and_drain(port: u16, bytes: &[u8], received: &mut usize) -> io::Result<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_nodelay(true)?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    // Write in two halves, so that the member is likely to see an incomplete request first.
    let (first, rest) = bytes.split_at(bytes.len() / 2);
    stream.write_all(first)?;
    stream.write_all(rest)?;
    stream.set_nonblocking(true)?;
    until_idle(|| {
        let before = *received;
        while *received < READ_MAX
            && let Ok(length @ 1..) = stream.read(&mut [0; 16 << 10])
        {
            *received += length;
        }
        *received > before
    });
    Ok(())
}

/// Polls until, twice in a row, `step` returns `false` (no progress) and all other threads are
/// asleep, or until [`TIMEOUT`]. Unlike a fixed delay, this works however loaded the machine is.
fn until_idle(mut step: impl FnMut() -> bool) {
    let began = Instant::now();
    let mut idle = 0;
    loop {
        let allocations = memory::allocations_of_others();
        let threads = std::fs::read_dir("/proc/self/task").expect("this is Linux").flatten();
        let states =
            threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
        let awake = states.filter(|state| state.contains(") R ") || state.contains(") D ")).count();
        // We read the threads' states one at a time, so threads that keep waking each other may all
        // appear asleep. Their allocations give them away.
        let has_allocated = memory::allocations_of_others() != allocations;
        idle = if step() || awake > 1 || has_allocated { 0 } else { idle + 1 };
        if idle == 2 || began.elapsed() > TIMEOUT {
            return;
        }
        std::thread::sleep(POLL);
    }
}

/// Sends a valid HTTP/1.1 request, and returns the raw response including its headers.
fn request(port: u16, line: &str, body: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&crate::ports::http1(line, "Connection: close\r\n", body.as_bytes()))?;
    io::read_to_string(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cost_must_be_explained_by_the_input_or_by_charges() {
        let small = Cost { sent: 2_000, ..Cost::default() };
        for costly in [
            Cost { heap_growth: 10 << 20, ..small },
            Cost { allocations: 1_000_000, ..small },
            Cost { cpu: Duration::from_secs(2), ..small },
        ] {
            costly.check().expect_err("nothing explains the cost");
            let demand = Demand { peak: 10 << 20, charged: 10 << 20 };
            assert_eq!(Cost { demand, ..costly }.check(), Ok(()));
            assert_eq!(Cost { sent: 2 << 20, ..costly }.check(), Ok(()));
        }
    }
}
