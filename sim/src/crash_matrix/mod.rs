//! The crash matrix takes the power of a member in *every* disk call of every operation.
//!
//! First, it counts the calls that an [operation](operations) makes on the simulated disk. These
//! are the calls of the log, and the `pwrite`, `fdatasync` and so on of LMDB. Then it repeats the
//! operation for each call and each [`Persistence`] model, on a fresh copy of the member, and takes
//! the power in that call. What is on the disk then is an *image*. The matrix starts a member on
//! the image with the server's own code (`datadir::boot`), and checks:
//!
//! - The log holds exactly what was synced, or that and the whole batch that was being written.
//! - The store stands at an entry between the last one acknowledged as stored and the last one
//!   written. Clients see exactly what a machine shows that has applied these entries.
//! - After a replay, the log brings the store to the state of the log's last entry.
//! - A second start finds the same, so the first one returned only durable data.
//!
//! The matrix also takes the power in every call of the recovery of some images, and checks the
//! same.
//!
//! A power loss damages nothing, so no image may be rejected. A rejection is counted and fails the
//! matrix.
//!
//! The [import](import) of a stopped etcd member is tried in the same way.
//!
//! Left out: I/O errors and full disks, which the whole-server runs inject, and flipped bits, which
//! [`bit_rot`] covers.

pub mod bit_rot;
mod import;
mod member;
mod operations;

use std::collections::BTreeSet;
use std::collections::hash_map::DefaultHasher;
use std::hash::Hasher;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use self::import::NAME as IMPORT;
use self::member::{Promise, RecoveryResult, Reference, Stage};
pub use self::operations::{ALL, Operation};
use crate::runtime::disk::{HostDisk, Persistence};
use crate::runtime::rng::Rng;
use crate::runtime::trace::Trace;

/// How much work to do.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    /// How many times to draw for each persistence model that draws.
    pub draws: u64,
    /// Also crashes the recovery of one image out of this many; 0 for none.
    pub deeper_each: u64,
    /// How many times to draw for each model there.
    pub deeper_draws: u64,
}

impl Effort {
    /// Everything. The command does this.
    pub const FULL: Self = Self { draws: 12, deeper_each: 1, deeper_draws: 2 };
    /// As much as fits into a test.
    pub const QUICK: Self = Self { draws: 1, deeper_each: 40, deeper_draws: 1 };
}

/// The result for one operation.
#[derive(Clone, Debug, Default)]
pub struct Row {
    /// The operation.
    pub operation: &'static str,
    /// The number of its disk calls.
    pub calls: u64,
    /// Power losses before the operation was finished, over all calls and models.
    pub losses: u64,
    /// Different images that the power losses left. Those of each call are counted separately.
    pub images: u64,
    /// Images that were no member yet, because nobody had been told that the member exists.
    pub fresh: u64,
    /// Images on which the member refused to start.
    pub rejected: u64,
    /// Images that kept all promises.
    pub recovered: u64,
    /// Images whose recovery was crashed in each of its calls.
    pub crashed_again: u64,
    /// Different images that those crashes left.
    pub deeper_images: u64,
    /// The first few mistakes.
    pub broken: Vec<String>,
}

impl Row {
    fn broken(&mut self, what: String) {
        if self.broken.len() < 5 {
            self.broken.push(format!("{}: {what}", self.operation));
        }
    }
}

/// The models, each with the number of its draws.
fn models(draws: u64) -> Vec<(Persistence, u64)> {
    let fixed = [(Persistence::Nothing, 1), (Persistence::All, 1)];
    let drawn = [Persistence::Prefix, Persistence::Subset, Persistence::Torn];
    fixed.into_iter().chain(drawn.map(|model| (model, draws))).collect()
}

/// Fills the matrix, row by row, and passes each finished row to `told`.
pub fn run(effort: Effort, only: &[String], mut told: impl FnMut(&Row)) -> Vec<Row> {
    in_simulation(|| {
        let reference = Reference::new();
        let mut rows = Vec::new();
        let is_wanted = |name: &str| only.is_empty() || only.iter().any(|only| only == name);
        for operation in ALL.iter().filter(|operation| is_wanted(operation.name)) {
            let template = Machine::new(None);
            (operation.prepare)(&mut Stage::new(&template.host, &reference));
            let row = fill(&Living { operation, reference: &reference }, &template, effort);
            told(&row);
            rows.push(row);
        }
        if is_wanted(IMPORT) {
            let row = import::fill_row(effort);
            told(&row);
            rows.push(row);
        }
        rows
    })
}

/// Disks keep a trace, which needs a simulation's clock. The clock stands still here.
fn in_simulation<T>(act: impl FnOnce() -> T) -> T {
    let runtime = madsim::runtime::Runtime::with_seed_and_config(1, madsim::Config::default());
    runtime.block_on(async move { act() })
}

/// A directory that is a machine's disk.
struct Machine {
    _dir: tempfile::TempDir,
    host: Arc<HostDisk>,
}

impl Machine {
    /// Creates a disk with a copy of `from`, all of it durable.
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
            continue; // LMDB's table of readers; made anew by each process.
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

/// Returns a name for the content of a disk.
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

/// Something that a power loss can interrupt.
trait Trial {
    /// The promises that a power loss must not break.
    type Promise;

    /// The name of the row.
    fn name(&self) -> &'static str;

    /// Begins on a copy of the prepared machine, and takes the power in one of the disk calls.
    /// Returns what was promised until then, and the number of calls.
    fn begin(&self, machine: &Machine, call: Option<u64>) -> (Self::Promise, u64);

    /// Continues on an image. An error means a broken promise.
    fn recover(
        &self,
        host: &Arc<HostDisk>,
        promise: &Self::Promise,
    ) -> Result<RecoveryResult, String>;

    /// Continues on an image, and takes the power in one of the disk calls.
    fn recover_and_die(&self, host: &Arc<HostDisk>, call: u64);
}

/// An operation of a member.
struct Living<'a> {
    operation: &'a Operation,
    reference: &'a Reference,
}

impl Trial for Living<'_> {
    type Promise = Promise;

    fn name(&self) -> &'static str {
        self.operation.name
    }

    fn begin(&self, machine: &Machine, call: Option<u64>) -> (Promise, u64) {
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

    fn recover_and_die(&self, host: &Arc<HostDisk>, call: u64) {
        member::boot_and_die(host, call);
    }
}

fn fill<T: Trial>(trial: &T, template: &Machine, effort: Effort) -> Row {
    let mut row = Row { operation: trial.name(), ..Row::default() };
    let root = template.root();
    row.calls = trial.begin(&Machine::new(Some(&root)), None).1;
    for call in 1..=row.calls {
        let mut seen = BTreeSet::new();
        for (model, draws) in models(effort.draws) {
            for draw in 0..draws {
                let machine = Machine::new(Some(&root));
                let (promise, _) = trial.begin(&machine, Some(call));
                let mut rng = Rng::new(call * 100 + draw, trial.name());
                machine.host.power_loss(model, &mut rng);
                row.losses += 1;
                if !seen.insert(fingerprint(&machine.root())) {
                    continue;
                }
                row.images += 1;
                let what = format!("call {call}, {model:?} {draw}");
                let deeper = effort.deeper_each > 0 && row.images % effort.deeper_each == 0;
                let image = deeper.then(|| Machine::new(Some(&machine.root())));
                take(&mut row, &what, trial.recover(&machine.host, &promise));
                if let Some(image) = image {
                    crash_again(&mut row, &what, &image.root(), trial, &promise, effort);
                }
            }
        }
    }
    row
}

fn take(row: &mut Row, what: &str, recovery: Result<RecoveryResult, String>) {
    match recovery {
        Ok(RecoveryResult::Back) => row.recovered += 1,
        Ok(RecoveryResult::Fresh) => row.fresh += 1,
        Ok(RecoveryResult::Rejected(error)) => {
            row.rejected += 1;
            row.broken(format!("{what}: rejected: {error}"));
        }
        Err(wrong) => row.broken(format!("{what}: {wrong}")),
    }
}

/// Crashes the recovery of an image in each of its calls.
fn crash_again<T: Trial>(
    row: &mut Row,
    what: &str,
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
        let mut ended = false;
        for (model, draws) in models(effort.deeper_draws) {
            for draw in 0..draws {
                let machine = Machine::new(Some(image));
                let crashes = machine.host.counters().crashes;
                trial.recover_and_die(&machine.host, call);
                ended |= machine.host.counters().crashes == crashes;
                let mut rng = Rng::new(call * 100 + draw, row.operation);
                machine.host.power_loss(model, &mut rng);
                if ended || !seen.insert(fingerprint(&machine.root())) {
                    continue;
                }
                row.deeper_images += 1;
                let what = format!("{what}, then recovery's call {call}, {model:?} {draw}");
                match trial.recover(&machine.host, promise) {
                    Ok(RecoveryResult::Back | RecoveryResult::Fresh) => {}
                    Ok(RecoveryResult::Rejected(error)) => {
                        row.rejected += 1;
                        row.broken(format!("{what}: rejected: {error}"));
                    }
                    Err(wrong) => row.broken(format!("{what}: {wrong}")),
                }
            }
        }
        if ended {
            return;
        }
    }
}
