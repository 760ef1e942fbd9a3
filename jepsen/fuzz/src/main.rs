//! Fuzzes the decoders in [`TARGETS`] and the ports of a running member ([`MEMBER_TARGETS`]).
//!
//! Each target has a seed corpus, which libFuzzer mutates under coverage guidance. An input fails
//! if:
//! - the code panics or the process crashes;
//! - it takes far more CPU time or memory than its length justifies (see [`member`] for the limits
//!   that apply to a running member); or
//! - the target's own check fails, typically that a decoded value survives an encode/decode round
//!   trip.
//!
//! `scripts/long/fuzz` builds this program with the `libfuzzer` feature, which needs a C++
//! compiler. Without that feature, the program only replays saved inputs:
//! `jepsen-fuzz TARGET FILE…`. The unit tests run each seed corpus, bit-flipped copies of it, and
//! inputs that failed in the past.
//!
//! To fuzz a new decoder, write one function that returns its seed inputs and one that runs an
//! input, and add them to [`TARGETS`].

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

/// The CPU time that a decoder may spend on one input.
const TIME_MAX: Duration = Duration::from_secs(1);

/// A decoder's peak heap usage may be this much, plus [`MEMORY_PER_INPUT_BYTE`] for each input
/// byte.
const MEMORY_BASE: usize = 32 << 20;
const MEMORY_PER_INPUT_BYTE: usize = 256;

/// Something to fuzz: a decoder, or a port of a running member.
struct Target {
    name: &'static str,
    /// Returns the seed inputs.
    #[cfg_attr(not(any(test, feature = "libfuzzer")), expect(dead_code))]
    corpus: fn() -> Vec<Vec<u8>>,
    /// Runs one input. `Err` describes a bug in the code under test; cleanly rejecting an invalid
    /// input is `Ok`.
    read: fn(&[u8]) -> Result<(), String>,
}

/// The targets that call a decoder directly, on the current thread.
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
    /// Looks up a target. For an unknown name, prints all names and exits with status 2, which is
    /// how `scripts/long/fuzz` gets the list.
    fn named(name: &str) -> &'static Self {
        TARGETS.iter().chain(MEMBER_TARGETS).find(|target| target.name == name).unwrap_or_else(
            || {
                TARGETS.iter().chain(MEMBER_TARGETS).for_each(|target| println!("{}", target.name));
                std::process::exit(2)
            },
        )
    }

    /// Runs one input, and enforces the time and memory limits for decoders. Member targets measure
    /// their own cost, in [`member`].
    fn check(&self, input: &[u8]) -> Result<(), String> {
        if MEMBER_TARGETS.iter().any(|target| target.name == self.name) {
            return (self.read)(input);
        }
        memory::begin();
        let before = cpu_time(libc::CLOCK_THREAD_CPUTIME_ID);
        (self.read)(input)?;
        let took = cpu_time(libc::CLOCK_THREAD_CPUTIME_ID) - before;
        let held = memory::peak();
        if took > TIME_MAX {
            return Err(format!("it takes {took:?}"));
        }
        if held > MEMORY_BASE + MEMORY_PER_INPUT_BYTE * input.len() {
            return Err(format!("it needs {held} bytes of memory for {} bytes", input.len()));
        }
        Ok(())
    }
}

/// Reads a thread or process CPU clock. Unlike wall time, it doesn't count time spent waiting for a
/// busy machine.
fn cpu_time(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid `timespec`, and `clock_gettime` writes nothing else.
    #[allow(unsafe_code)]
    let result = unsafe { libc::clock_gettime(clock, &raw mut time) };
    assert_eq!(result, 0, "every thread has this clock");
    let seconds = u64::try_from(time.tv_sec);
    let nanos = u32::try_from(time.tv_nsec);
    Duration::new(seconds.unwrap_or(0), nanos.unwrap_or(0))
}

/// libFuzzer provides `main` and owns the command line, so the target's name comes from the
/// environment variable `FUZZ_TARGET`.
#[cfg(feature = "libfuzzer")]
mod libfuzzer {
    use std::sync::LazyLock;

    use super::Target;

    static TARGET: LazyLock<&Target> =
        LazyLock::new(|| Target::named(&std::env::var("FUZZ_TARGET").unwrap_or_default()));

    /// Writes the seed corpus to the directory named by `FUZZ_SEEDS`, if that is set.
    fn write_seeds() {
        let seeds = (TARGET.corpus)();
        let Some(directory) = std::env::var_os("FUZZ_SEEDS") else { return };
        for (number, seed) in seeds.iter().enumerate() {
            let path = std::path::Path::new(&directory).join(format!("seed-{number}"));
            std::fs::write(path, seed).expect("the directory for seeds exists");
        }
    }

    libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| {
        if let Err(why) = TARGET.check(input) {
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
        let verdict = target.check(&std::fs::read(&path)?);
        println!("{path}: {}", verdict.as_ref().err().map_or("handled well", |why| why));
        anyhow::Ok(verdict.is_ok())
    };
    let passed = arguments.map(replay).try_fold(true, |all, passed| anyhow::Ok(all & passed?));
    member::stop();
    harness::exit_code(passed)
}

/// Aborts the process on a panic in any thread, as libFuzzer does. Otherwise, Tokio would catch a
/// panic in one of the member's tasks, and the input would pass.
#[cfg(not(feature = "libfuzzer"))]
fn abort_on_panic() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        std::process::abort();
    }));
}
