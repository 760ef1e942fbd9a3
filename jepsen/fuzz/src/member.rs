//! A member in this process, and the oracle for amplification: no input may cost much more than its
//! size explains, unless the member charges that to its memory budget.
//!
//! The oracle limits the growth of the heap, the number of allocations and the CPU time. It
//! measures all other threads of the process, so nothing else may run in it.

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

/// A member is replaced after this many inputs, because some inputs change it for good. They turn
/// authentication on, for example.
const INPUTS_MAX: usize = 500;
/// The time between two checks whether the member still works on an input.
const POLL: Duration = Duration::from_millis(1);
/// How long the member may work on an input, or take for the next request. Other programs may need
/// the CPU meanwhile.
const PATIENCE: Duration = Duration::from_secs(20);
/// The most bytes that are read from a connection. Some requests have an endless response.
const READ_MAX: usize = 1 << 20;

/// A port of the member.
#[derive(Clone, Copy)]
pub(crate) enum Port {
    Client,
    Peer,
    Metrics,
}

static MEMBER: Mutex<Option<Member>> = Mutex::new(None);

/// Sends bytes on a new connection. The error says what is wrong with the member.
pub(crate) fn send(port: Port, bytes: &[u8]) -> Result<(), String> {
    let mut slot = MEMBER.lock().unwrap_or_else(PoisonError::into_inner);
    let mut verdict = Ok(());
    // The cost may come from what earlier inputs have stored. So an input fails only if it also
    // fails twice on a new member.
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

/// Returns the id of the member's cluster. It is the same for each new member.
pub(crate) fn cluster_id() -> u64 {
    MEMBER
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .get_or_insert_with(Member::start)
        .cluster_id
}

/// Ends the member, if one runs.
#[cfg(not(feature = "libfuzzer"))]
pub(crate) fn stop() {
    MEMBER.lock().unwrap_or_else(PoisonError::into_inner).take().into_iter().for_each(Member::stop);
}

/// What one connection has cost the member, and what may explain that.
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
        // The CPU time is that of an instrumented debug build.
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
        // The advertised URL decides the ids, which the inputs of peers contain.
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
                // The end of the sender is the end of the member, too.
                let _ = stopped.await;
                server.stop().await;
            });
            served.expect("the system starts a runtime");
        });
        let budget = is_ready.recv().expect("the member serves");
        // A large value under the key `k` lets a small request ask for a large response.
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
        // The member may have ended by itself.
        let _ = self.stop.send(());
        let _ = self.thread.join();
    }

    /// Sends bytes, and waits until the member is idle again. Fails if it does not serve
    /// afterwards.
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
        let (cpu, allocations) = (others(), memory::allocations_of_others());
        let mut received = 0;
        // The member may close the connection at any moment.
        let _ = converse(port, bytes, &mut received);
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

/// Sends bytes, and reads the response until the member is idle.
fn converse(port: u16, bytes: &[u8], received: &mut usize) -> io::Result<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_nodelay(true)?;
    stream.set_write_timeout(Some(PATIENCE))?;
    // The first pieces arrive alone, so the member sees incomplete headers.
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

/// Waits until twice in a row `step` has made no progress and all other threads sleep. Unlike a
/// fixed time, that does not depend on the load of the machine.
fn until_idle(mut step: impl FnMut() -> bool) {
    let (began, mut idle) = (Instant::now(), 0);
    loop {
        let allocations = memory::allocations_of_others();
        let threads = std::fs::read_dir("/proc/self/task").expect("this is Linux").flatten();
        let states =
            threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
        let awake = states.filter(|state| state.contains(") R ") || state.contains(") D ")).count();
        // Threads that wake each other may all seem to sleep, because they are not looked at
        // together.
        let has_allocated = memory::allocations_of_others() != allocations;
        idle = if step() || awake > 1 || has_allocated { 0 } else { idle + 1 };
        if idle == 2 || began.elapsed() > PATIENCE {
            return;
        }
        std::thread::sleep(POLL);
    }
}

/// Sends a valid request of HTTP/1, and returns the whole response.
fn request(port: u16, line: &str, body: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(PATIENCE))?;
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
