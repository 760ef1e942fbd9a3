//! The crash matrix: cuts a member's power at *every* disk call of every storage operation.
//!
//! A dry run counts the calls that an [operation](operations) makes on the simulated disk, both the
//! log's and LMDB's (`pwrite`, `fdatasync` and so on). Then, for each call and each [`Persistence`]
//! model, we repeat the operation on a fresh copy of the member and cut the power at that call. We
//! boot from the resulting disk *image* with the server's own `datadir::boot`, and check that:
//!
//! - The log holds exactly what was synced, optionally followed by the whole batch in flight.
//! - The store's applied index lies between the last acknowledged flush and the flush in flight,
//!   and reads return the same as on a reference state machine at that index.
//! - Replaying the log brings the store to the reference state for the log's last entry.
//! - A second power cut and boot find the same state, which proves that the first boot did not
//!   expose data that was only in the page cache.
//!
//! For some images (see [`Effort::deeper_each`]) we also cut the power at every disk call of the
//! recovery itself, and repeat the checks. A power cut alone corrupts nothing, so the matrix fails
//! if the member refuses to start on any image.
//!
//! The [import](import) of a stopped etcd member gets the same treatment. I/O errors and full disks
//! are covered by the whole-server runs instead, and bit flips by [`bit_rot`].

pub mod bit_rot;
mod import;
mod member;
mod operations;

use std::collections::BTreeSet;
use std::collections::hash_map::DefaultHasher;
use std::hash::Hasher;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use self::import::MIGRATIONS;
use self::member::{Promise, RecoveryResult, Reference, Stage};
pub use self::operations::{ALL, Operation};
use crate::runtime::disk::{HostDisk, Persistence};
use crate::runtime::rng::Rng;
use crate::runtime::trace::Trace;

/// How thoroughly to fill the matrix.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    /// Random samples per disk call, for each of the randomized persistence models.
    pub draws: u64,
    /// Also crash the recovery of every n-th image; 0 disables this.
    pub deeper_each: u64,
    /// Like `draws`, for the power cuts during a recovery.
    pub deeper_draws: u64,
}

impl Effort {
    /// The default on the command line.
    pub const FULL: Self = Self { draws: 12, deeper_each: 1, deeper_draws: 2 };
    /// Small enough for a test.
    pub const QUICK: Self = Self { draws: 1, deeper_each: 40, deeper_draws: 1 };
}

/// The result for one operation.
#[derive(Clone, Debug, Default)]
pub struct Row {
    pub operation: &'static str,
    /// Disk calls that the operation makes when it isn't interrupted.
    pub calls: u64,
    /// Power cuts injected into the operation, summed over all calls and models.
    pub losses: u64,
    /// Distinct images that those power cuts left. Duplicates are only detected within one call.
    pub images: u64,
    /// Images without a member, which is fine if its creation had not been acknowledged yet.
    pub fresh: u64,
    /// Images on which the member refused to start.
    pub rejected: u64,
    /// Images that recovered everything that had been acknowledged.
    pub recovered: u64,
    /// Images whose recovery was in turn interrupted at each of its disk calls.
    pub crashed_again: u64,
    /// Distinct images that those interrupted recoveries left.
    pub deeper_images: u64,
    /// Descriptions of the first five failures.
    pub broken: Vec<String>,
}

impl Row {
    fn broken(&mut self, failure: String) {
        if self.broken.len() < 5 {
            self.broken.push(format!("{}: {failure}", self.operation));
        }
    }
}

/// Pairs each persistence model with its number of samples. The deterministic ones need just one.
fn models(draws: u64) -> Vec<(Persistence, u64)> {
    let fixed = [(Persistence::Nothing, 1), (Persistence::All, 1)];
    let drawn = [Persistence::Prefix, Persistence::Subset, Persistence::Torn];
    fixed.into_iter().chain(drawn.map(|model| (model, draws))).collect()
}

/// Runs the operations named in `only` (all of them if it is empty), and calls `on_row` as each one
/// finishes.
pub fn run(effort: Effort, only: &[String], mut on_row: impl FnMut(&Row)) -> Vec<Row> {
    in_simulation(|| {
        let reference = Reference::new();
        let mut rows = Vec::new();
        let is_wanted = |name: &str| only.is_empty() || only.iter().any(|only| only == name);
        for operation in ALL.iter().filter(|operation| is_wanted(operation.name)) {
            let template = Machine::new(None);
            (operation.prepare)(&mut Stage::new(&template.host, &reference));
            let row =
                run_trial(&MemberOperation { operation, reference: &reference }, &template, effort);
            on_row(&row);
            rows.push(row);
        }
        for name in MIGRATIONS.into_iter().filter(|name| is_wanted(name)) {
            let row = import::run_row(name, effort);
            on_row(&row);
            rows.push(row);
        }
        rows
    })
}

/// Runs `act` inside madsim, because a disk's `Trace` reads the simulated clock. Time never
/// advances.
fn in_simulation<T>(act: impl FnOnce() -> T) -> T {
    let runtime = madsim::runtime::Runtime::with_seed_and_config(1, madsim::Config::default());
    runtime.block_on(async move { act() })
}

/// A simulated disk, backed by a temporary directory.
struct Machine {
    _dir: tempfile::TempDir,
    host: Arc<HostDisk>,
}

impl Machine {
    /// Creates a disk that is empty, or holds a fully synced copy of the directory `from`.
    fn new(from: Option<&Path>) -> Self {
        let dir = crate::temporary_dir();
        let root = dir.path().join("m1");
        std::fs::create_dir(&root).expect("the directory is new");
        if let Some(from) = from {
            copy(from, &root);
        }
        let host = HostDisk::new(root, Trace::new());
        Self { _dir: dir, host }
    }

    fn root(&self) -> PathBuf {
        self.host.root().to_owned()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.host.forget();
    }
}

fn copy(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).expect("the directory is there") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("an entry has a name");
        if name == "lock.mdb" {
            continue; // LMDB's reader table, which each process recreates.
        }
        let to = to.join(name);
        if path.is_dir() {
            std::fs::create_dir(&to).expect("the copy is new");
            copy(&path, &to);
        } else {
            std::fs::copy(&path, &to).expect("the file can be copied");
        }
    }
}

/// Hashes the names and contents of all files under `root`, except lock files.
fn fingerprint(root: &Path) -> u64 {
    fn walk(root: &Path, hasher: &mut DefaultHasher) {
        let entries = std::fs::read_dir(root).expect("the directory is there");
        let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("one").path()).collect();
        paths.sort();
        for path in paths {
            let name = path.file_name().expect("an entry has a name");
            if name == "lock.mdb" || name == "lock" {
                continue;
            }
            hasher.write(name.as_encoded_bytes());
            if path.is_dir() {
                hasher.write(b"/");
                walk(&path, hasher);
            } else {
                hasher.write(&std::fs::read(&path).expect("a file can be read"));
            }
        }
        hasher.write(b"..");
    }
    let mut hasher = DefaultHasher::new();
    walk(root, &mut hasher);
    hasher.finish()
}

/// One row of the matrix: work that a power cut can interrupt, and how to recover from that.
trait Trial {
    /// What had been acknowledged before the power cut, and must therefore survive it.
    type Promise;

    fn name(&self) -> &'static str;

    /// Runs the operation on `machine`, and cuts the power at disk call number `call` (counted from
    /// 1; `None` runs to completion). Returns what the member had acknowledged by then, and the
    /// number of disk calls made.
    fn run_until_power_cut(&self, machine: &Machine, call: Option<u64>) -> (Self::Promise, u64);

    /// Recovers from the image on `host`. Returns `Err` if the result violates `promise`.
    fn recover(
        &self,
        host: &Arc<HostDisk>,
        promise: &Self::Promise,
    ) -> Result<RecoveryResult, String>;

    /// Starts the recovery, and cuts the power at its disk call number `call`.
    fn recover_until_power_cut(&self, host: &Arc<HostDisk>, call: u64);
}

struct MemberOperation<'a> {
    operation: &'a Operation,
    reference: &'a Reference,
}

impl Trial for MemberOperation<'_> {
    type Promise = Promise;

    fn name(&self) -> &'static str {
        self.operation.name
    }

    fn run_until_power_cut(&self, machine: &Machine, call: Option<u64>) -> (Promise, u64) {
        let mut stage = Stage::new(&machine.host, self.reference);
        stage.open(self.operation.begins_fresh);
        let before = machine.host.counters().operations;
        if let Some(call) = call {
            machine.host.crash_in(call);
        }
        let done = (self.operation.act)(&mut stage);
        let calls = machine.host.counters().operations - before;
        if call.is_none() {
            done.expect("without a crash the operation succeeds");
        }
        let promise = stage.promise.clone();
        stage.close();
        machine.host.freeze();
        (promise, calls)
    }

    fn recover(&self, host: &Arc<HostDisk>, promise: &Promise) -> Result<RecoveryResult, String> {
        member::recover(host, self.reference, promise)
    }

    fn recover_until_power_cut(&self, host: &Arc<HostDisk>, call: u64) {
        member::boot_until_power_cut(host, call);
    }
}

fn run_trial<T: Trial>(trial: &T, template: &Machine, effort: Effort) -> Row {
    let mut row = Row { operation: trial.name(), ..Row::default() };
    let root = template.root();
    row.calls = trial.run_until_power_cut(&Machine::new(Some(&root)), None).1;
    for call in 1..=row.calls {
        let mut seen = BTreeSet::new();
        for (model, draws) in models(effort.draws) {
            for draw in 0..draws {
                let machine = Machine::new(Some(&root));
                let (promise, _) = trial.run_until_power_cut(&machine, Some(call));
                let mut rng = Rng::new(call * 100 + draw, trial.name());
                machine.host.power_loss(model, &mut rng);
                row.losses += 1;
                if !seen.insert(fingerprint(&machine.root())) {
                    continue;
                }
                row.images += 1;
                let context = format!("call {call}, {model:?} {draw}");
                let deeper =
                    effort.deeper_each > 0 && row.images.is_multiple_of(effort.deeper_each);
                let image = deeper.then(|| Machine::new(Some(&machine.root())));
                record_recovery(&mut row, &context, trial.recover(&machine.host, &promise));
                if let Some(image) = image {
                    crash_recovery(&mut row, &context, &image.root(), trial, &promise, effort);
                }
            }
        }
    }
    row
}

fn record_recovery(row: &mut Row, context: &str, recovery: Result<RecoveryResult, String>) {
    match recovery {
        Ok(RecoveryResult::Recovered) => row.recovered += 1,
        Ok(RecoveryResult::Fresh) => row.fresh += 1,
        Ok(RecoveryResult::Rejected(error)) => {
            row.rejected += 1;
            row.broken(format!("{context}: rejected: {error}"));
        }
        Err(wrong) => row.broken(format!("{context}: {wrong}")),
    }
}

/// Cuts the power at each disk call of the recovery from `image`, and checks a second recovery.
fn crash_recovery<T: Trial>(
    row: &mut Row,
    context: &str,
    image: &Path,
    trial: &T,
    promise: &T::Promise,
    effort: Effort,
) {
    row.crashed_again += 1;
    let mut call = 0;
    loop {
        call += 1;
        let mut seen = BTreeSet::new();
        let mut recovery_completed = false;
        for (model, draws) in models(effort.deeper_draws) {
            for draw in 0..draws {
                let machine = Machine::new(Some(image));
                let crashes = machine.host.counters().crashes;
                trial.recover_until_power_cut(&machine.host, call);
                recovery_completed |= machine.host.counters().crashes == crashes;
                let mut rng = Rng::new(call * 100 + draw, row.operation);
                machine.host.power_loss(model, &mut rng);
                if recovery_completed || !seen.insert(fingerprint(&machine.root())) {
                    continue;
                }
                row.deeper_images += 1;
                let context = format!("{context}, then recovery's call {call}, {model:?} {draw}");
                match trial.recover(&machine.host, promise) {
                    Ok(RecoveryResult::Recovered | RecoveryResult::Fresh) => {}
                    Ok(RecoveryResult::Rejected(error)) => {
                        row.rejected += 1;
                        row.broken(format!("{context}: rejected: {error}"));
                    }
                    Err(wrong) => row.broken(format!("{context}: {wrong}")),
                }
            }
        }
        if recovery_completed {
            return;
        }
    }
}
