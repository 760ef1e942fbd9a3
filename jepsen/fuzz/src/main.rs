//! Fuzzes the decoders in [`TARGETS`], and the ports of a running member.
//!
//! Each target has a few valid inputs. libFuzzer changes them, guided by the code that they reach.
//! An input fails if one of these things happens:
//! - The code panics, or the process dies.
//! - The input costs much more CPU time or memory than its length explains. For a running member,
//!   [`member`] has the rules.
//! - The target finds that the meaning has changed, for example after another round through the
//!   encoder.
//!
//! `scripts/long/fuzz` builds this program with the feature `libfuzzer`, which needs a C++
//! compiler. Without the feature, the program replays files: `jepsen-fuzz TARGET FILE…`. The tests
//! run the valid inputs, damaged copies of them, and past failures.
//!
//! A new decoder needs one function for its valid inputs, one that reads an input, and a row in
//! [`TARGETS`].

#![cfg_attr(feature = "libfuzzer", no_main)]

mod calls;
mod certificates;
mod config;
mod etcdfile;
mod gateway;
mod member;
mod memory;
mod peers;
mod ports;
mod requests;
#[cfg(all(test, not(feature = "libfuzzer")))]
mod tests;
mod tokens;

use std::time::Duration;

/// The most CPU time that the calling thread may take for one input.
const TIME_MAX: Duration = Duration::from_secs(1);

/// The most memory that the calling thread may need for one input: a fixed part, and a part for
/// each byte.
const MEMORY_MAX: (usize, usize) = (32 << 20, 256);

/// A decoder or a port.
struct Target {
    /// The name on the command line.
    name: &'static str,
    /// Returns valid inputs.
    #[cfg_attr(not(any(test, feature = "libfuzzer")), expect(dead_code))]
    corpus: fn() -> Vec<Vec<u8>>,
    /// Reads an input. The error says what is wrong with the decoder. A rejected input is no error.
    read: fn(&[u8]) -> Result<(), String>,
}

/// The decoders.
#[rustfmt::skip]
const TARGETS: &[Target] = &[
    Target { name: "gateway", corpus: gateway::corpus, read: gateway::read },
    Target { name: "flags", corpus: config::flags, read: config::read_flags },
    Target { name: "config-file", corpus: config::files, read: config::read_file },
    Target { name: "urls", corpus: config::urls, read: config::read_url },
    Target { name: "tokens", corpus: tokens::corpus, read: tokens::read },
    Target { name: "token-keys", corpus: tokens::keys, read: tokens::read_key },
    Target { name: "certificate-files", corpus: certificates::files,
        read: certificates::read_file },
    Target { name: "client-certificates", corpus: certificates::chains,
        read: certificates::read_chain },
    Target { name: "requests", corpus: requests::corpus, read: requests::read },
    Target { name: "entries", corpus: requests::entries, read: requests::read_entry },
    Target { name: "peer-messages", corpus: peers::messages, read: peers::read_message },
    Target { name: "snapshot-parts", corpus: peers::parts, read: peers::read_part },
    Target { name: "etcd-database", corpus: etcdfile::corpus, read: etcdfile::read_database },
    Target { name: "etcd-log", corpus: etcdfile::corpus, read: etcdfile::read_log },
];

/// The targets that talk to a running member.
#[rustfmt::skip]
const MEMBER_TARGETS: &[Target] = &[
    Target { name: "grpc-calls", corpus: calls::grpc_corpus, read: calls::grpc },
    Target { name: "json-calls", corpus: calls::json_corpus, read: calls::json },
    Target { name: "client-port", corpus: ports::for_clients, read: ports::read_as_client },
    Target { name: "peer-port", corpus: ports::for_peers, read: ports::read_as_peer },
    Target { name: "metrics-port", corpus: ports::for_scrapers, read: ports::read_as_scraper },
];

impl Target {
    /// Finds a target. If there is none, prints the names of all targets and exits.
    fn named(name: &str) -> &'static Self {
        TARGETS.iter().chain(MEMBER_TARGETS).find(|target| target.name == name).unwrap_or_else(
            || {
                TARGETS.iter().chain(MEMBER_TARGETS).for_each(|target| println!("{}", target.name));
                std::process::exit(2)
            },
        )
    }

    /// Runs an input. The error says what is wrong.
    fn judge(&self, input: &[u8]) -> Result<(), String> {
        if MEMBER_TARGETS.iter().any(|target| target.name == self.name) {
            return (self.read)(input);
        }
        memory::begin();
        let before = cpu_time(libc::CLOCK_THREAD_CPUTIME_ID);
        (self.read)(input)?;
        let (took, held) = (cpu_time(libc::CLOCK_THREAD_CPUTIME_ID) - before, memory::peak());
        if took > TIME_MAX {
            return Err(format!("it takes {took:?}"));
        }
        if held > MEMORY_MAX.0 + MEMORY_MAX.1 * input.len() {
            return Err(format!("it needs {held} bytes of memory for {} bytes", input.len()));
        }
        Ok(())
    }
}

/// Reads the CPU clock of this thread or process. Other programs on the machine do not change it.
fn cpu_time(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the kernel writes one value to this place.
    #[allow(unsafe_code)]
    let result = unsafe { libc::clock_gettime(clock, &raw mut time) };
    assert_eq!(result, 0, "every thread has this clock");
    let (seconds, nanos) = (u64::try_from(time.tv_sec), u32::try_from(time.tv_nsec));
    Duration::new(seconds.unwrap_or(0), nanos.unwrap_or(0))
}

/// libFuzzer has the `main` function and reads the command line. So the target's name is in the
/// variable `FUZZ_TARGET`.
#[cfg(feature = "libfuzzer")]
mod libfuzzer {
    use std::sync::LazyLock;

    use super::Target;

    static TARGET: LazyLock<&Target> =
        LazyLock::new(|| Target::named(&std::env::var("FUZZ_TARGET").unwrap_or_default()));

    /// Writes the valid inputs to the directory in `FUZZ_SEEDS`.
    fn write_seeds() {
        let seeds = (TARGET.corpus)();
        let Some(directory) = std::env::var_os("FUZZ_SEEDS") else { return };
        for (number, seed) in seeds.iter().enumerate() {
            let path = std::path::Path::new(&directory).join(format!("seed-{number}"));
            std::fs::write(path, seed).expect("the directory for seeds exists");
        }
    }

    libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| {
        if let Err(why) = TARGET.judge(input) {
            panic!("{}: {why}", TARGET.name);
        }
    });
}

#[cfg(not(feature = "libfuzzer"))]
fn main() -> std::process::ExitCode {
    let mut arguments = std::env::args().skip(1);
    let target = Target::named(&arguments.next().unwrap_or_default());
    abort_on_panic();
    let replay = |path: String| {
        let verdict = target.judge(&std::fs::read(&path)?);
        println!("{path}: {}", verdict.as_ref().err().map_or("handled well", |why| why));
        anyhow::Ok(verdict.is_ok())
    };
    let passed = arguments.map(replay).try_fold(true, |all, passed| anyhow::Ok(all & passed?));
    member::stop();
    harness::exit_code(passed)
}

/// Makes a panic in any thread end the process, as libFuzzer does. Otherwise, nobody would notice
/// one in a task of the member.
#[cfg(not(feature = "libfuzzer"))]
fn abort_on_panic() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        std::process::abort();
    }));
}
