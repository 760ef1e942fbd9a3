//! Mainstay's deterministic simulator.
//!
//! The worst bugs in a replicated database need a coincidence, such as a power cut between a vote
//! and its fsync, or a partition during a snapshot transfer. Tests with real processes hit such
//! coincidences rarely, and can't repeat them. The simulator runs a whole cluster and its clients
//! on one thread in virtual time, and derives every delay, fault and client request from one
//! number, the *seed*. Waiting costs nothing, so we can try thousands of runs, and **the same seed
//! always gives the same run** on the same code, so any failure can be replayed and debugged.
//!
//! # Try it
//!
//! ```text
//! cargo run --bin sim -- run --seed 7                      # one run: its plan and its verdict
//! cargo run --bin sim -- run --seed 7 --log                # the same run, with the members' logs
//! cargo run --bin sim -- run --seed 7 --timeline run.html  # the same run, drawn for a browser
//! cargo run --bin sim -- swarm --seconds 60                # new seeds for a minute
//! cargo run --bin sim -- shrink --seed N                   # simplify a seed that fails
//! cargo run --bin sim -- invariants                        # list everything that is checked
//! ```
//!
//! # What is real and what is simulated
//!
//! The members are the production server, started through its normal `start` function, with the
//! real Raft, WAL, LMDB, gRPC and HTTP/2 code. That code reaches time, tasks, threads, randomness,
//! sockets and disks only through the traits of `mainstay-runtime`, and [`runtime`] implements
//! those traits on top of the madsim executor. The simulated network can delay, partition and reset
//! connections. The simulated disk knows which writes have not been fsynced, and a power cut can
//! lose, reorder or tear them. The server also marks rare code paths with `buggify!`, which lets
//! the simulator force them (see [`runtime::buggify`]).
//!
//! # One run
//!
//! 1. The seed is expanded into a [`plan::Plan`]: the cluster size, the members' flags, the speed
//!    of the network and the disks, and which kinds of requests and faults occur.
//! 2. The [`world`] starts the members. The [`workload`] sends requests, and records each request
//!    and response in a *history*. Meanwhile, the [`nemesis`] injects faults.
//! 3. All faults are healed, and we check *liveness*: within a time limit, every member must accept
//!    a write, and all members must converge on the same state.
//! 4. The members are killed, and we check *safety*. `jepsen/checker` verifies that the history is
//!    linearizable and that watches and leases kept their guarantees, and [`invariants::storage`]
//!    inspects what is left on the disks.
//!
//! Other [`invariants`], such as one leader per term, are checked throughout, and any panic fails
//! the run. [`run`] ties these steps together, and is the best place to start reading.
//!
//! # Other kinds of simulation
//!
//! - In a quarter of the seeds, a [`careless`] operator replaces the nemesis: volumes are wiped,
//!   reverted or left unmounted, flags are wrong, and members run twice.
//! - Plans with [`plan::Limits`] have no faults. Instead, memory, CPU, disk and bandwidth are
//!   finite, and abusive clients or slow links put them under pressure.
//! - [`scenarios`] are scripted by hand, for sequences that random faults would hardly ever
//!   produce.
//! - [`crash_matrix`] is systematic rather than random: it cuts the power at each disk call of an
//!   operation in turn, and checks the recovery.
//! - [`raft_sim`] runs the Raft core alone, which is much faster and lets us check Raft's
//!   invariants after every step. Command output calls it level 0 (*L0*), and whole servers level 1
//!   (*L1*).
//! - [`mutation`] tests the simulator itself, by checking that it finds bugs that we plant.
//!
//! # Keeping runs deterministic
//!
//! Nothing in a run may depend on the real clock, OS randomness, real threads or the iteration
//! order of a randomly seeded hash map. Each part of the simulator draws from its own named random
//! stream ([`runtime::rng`]), so an extra draw in one part doesn't shift the numbers of the others.
//! [`runtime::trace`] hashes every packet, disk call and client operation, and `sim twice` compares
//! that hash between two processes.
//!
//! The price of a single thread is that the simulator can't find races between threads
//! (`sim/interleavings` looks for those) or surprises in a real kernel (`jepsen/` tests real
//! processes).
//!
//! # Modules
//!
//! Each module imports only modules above it in this table.
//!
//! | module | contents |
//! |---|---|
//! | [`switch`] | enables mutants |
//! | [`runtime`] | simulated tasks, time, randomness, network, disks, memory and CPU |
//! | [`plan`] | everything that the seed decides before the run starts |
//! | [`world`] | machines, the server processes on them, and client connections |
//! | [`invariants`] | the checks that `jepsen/checker` doesn't cover, and a list of all checks |
//! | [`workload`] | clients, and the history that they record |
//! | [`nemesis`] | fault injection |
//! | [`careless`] | an operator who makes mistakes, and the oracle for such runs |
//! | [`run`] | one run from start to verdict; shrinking; the timeline page |
//! | [`etcd`] | generates etcd data directories for migration tests |
//! | [`scenarios`] | hand-written simulations |
//! | [`crash_matrix`] | a power cut at every disk call; bit flips |
//! | [`raft_sim`] | the Raft core alone, with its own network, disks, faults and invariants |
//! | [`mutation`] | measures how many seeds it takes to kill each mutant |

#[cfg(madsim)]
pub mod careless;
#[cfg(madsim)]
pub mod crash_matrix;
#[cfg(madsim)]
pub mod etcd;
#[cfg(madsim)]
pub mod invariants;
#[cfg(madsim)]
pub mod mutation;
#[cfg(madsim)]
pub mod nemesis;
#[cfg(madsim)]
pub mod plan;
pub mod raft_sim;
#[cfg(madsim)]
pub mod run;
#[cfg(madsim)]
pub mod runtime;
#[cfg(madsim)]
pub mod scenarios;
pub mod switch;
#[cfg(madsim)]
pub mod workload;
#[cfg(madsim)]
pub mod world;

/// Returns the path and text of each `.rs` file under `below` (relative to this crate), for tests
/// that check a hand-written list against the source.
#[cfg(all(test, madsim))]
pub(crate) fn sources(below: &str) -> Vec<(std::path::PathBuf, String)> {
    let mut found = Vec::new();
    let mut dirs = vec![std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(below)];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).expect("the sources are there") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|ext| ext == "rs") {
                let text = std::fs::read_to_string(&path).expect("a source is text");
                found.push((path, text));
            }
        }
    }
    found
}

const DIR_PREFIX: &str = "mainstay-sim-";

/// Creates an empty directory for a run's disks, in `/dev/shm` if that exists.
///
/// A killed process never drops its `TempDir`, and would leak that memory. The first call in each
/// process therefore also removes the directories of dead processes.
pub fn temporary_dir() -> tempfile::TempDir {
    let memory = std::path::Path::new("/dev/shm");
    let place = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
    static SWEEP: std::sync::Once = std::sync::Once::new();
    SWEEP.call_once(|| remove_orphans(&place));
    // NB: The length must not vary, because runs with limits count the memory of paths.
    let prefix = format!("{DIR_PREFIX}{:07}-", std::process::id());
    let made = tempfile::Builder::new().prefix(&prefix).tempdir_in(place);
    made.expect("the simulated disks need a place for their files")
}

/// Removes the directories of processes that no longer exist.
fn remove_orphans(place: &std::path::Path) {
    for entry in std::fs::read_dir(place).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid =
            name.strip_prefix(DIR_PREFIX).and_then(|rest| rest.split('-').next()?.parse().ok());
        let Some(pid): Option<u32> = pid else { continue };
        let proc = std::path::Path::new("/proc");
        if proc.is_dir() && !proc.join(pid.to_string()).exists() {
            // Another process may have removed it first.
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}
