//! The deterministic simulation of a cluster: a seed decides everything in a run, and the run ends
//! with a verdict.
//!
//! There are two levels. Level 0 ([`raft_sim`]) runs the bare Raft core in an event loop of its
//! own. Level 1 runs whole production servers. They start with their own `start`, use the real LMDB
//! and speak real gRPC. Only the runtime is simulated, and the seed decides every delay, loss and
//! crash there.
//!
//! Each module imports only modules that come before it in this table.
//!
//! | module | what it is |
//! |---|---|
//! | [`switch`] | turns mutants on |
//! | [`runtime`] | simulated tasks, time, randomness, network and disks; heaps and busy threads |
//! | [`plan`] | everything that the seed decides before the run |
//! | [`world`] | machines, the processes on them, and the connections of clients |
//! | [`invariants`] | what must hold, besides what `jepsen/checker` checks |
//! | [`workload`] | clients, and the history they record |
//! | [`nemesis`] | the faults |
//! | [`run`] | one run: faults, healing, liveness checks and the verdict; shrinking, and the timeline page |
//! | [`etcd`] | the files of an etcd cluster that is to be replaced |
//! | [`scenarios`] | situations written by hand |
//! | [`crash_matrix`] | a power loss in every disk call of every operation |
//! | [`raft_sim`] | the bare Raft core, with its own network, disks, faults and invariants |
//! | [`mutation`] | mutation testing: how many seeds it takes to kill each mutant |
//!
//! Level 1 has two families of plans. Most have faults, and machines without limits. The others
//! have no faults, but finite memory, CPUs, disks and links, and clients that abuse them
//! ([`plan::Limits`]).
//!
//! A run is deterministic: it has its own thread and simulation, and takes all randomness from the
//! seed. [`runtime::trace`] hashes every packet, disk call and client operation, so that two runs
//! can be compared.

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

/// Returns the sources below a directory of the repository, with their paths. Tests compare them
/// with lists.
#[cfg(all(test, madsim))]
pub(crate) fn sources(below: &str) -> Vec<(std::path::PathBuf, String)> {
    let (mut found, mut dirs) =
        (Vec::new(), vec![std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(below)]);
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

/// Creates an empty directory for a run's disks, in memory if the system allows it.
///
/// The directory is removed at the end of the run. The next process removes what a killed process
/// has left. Otherwise, memory would fill up.
pub fn temporary_dir() -> tempfile::TempDir {
    let memory = std::path::Path::new("/dev/shm");
    let place = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
    static SWEEP: std::sync::Once = std::sync::Once::new();
    SWEEP.call_once(|| remove_orphans(&place));
    let prefix = format!("{DIR_PREFIX}{}-", std::process::id());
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
