//! Flips random bits in the used pages of stores with small keys, leases and users, one bit at a
//! time.
//!
//! Each damaged store has to serve reads, send a snapshot, save a backup, defragment itself, and
//! apply more entries. Each of these may fail, but none may panic or give a wrong result. A flip in
//! a leaf happens after the start for every second seed, because a start reads the leaves of small
//! tables only.
//!
//! The simulator's `bit_rot` tests the start of a whole data directory instead.
//!
//! LMDB may crash on a damaged page, so the flips run in a child process. This command runs a
//! thousand:
//!
//! ```text
//! FLIPS=1000 cargo test --profile gate -p mainstay-store random_flips -- --ignored --nocapture
//! ```

use std::collections::BTreeMap;
use std::ops::Range as Seeds;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use mainstay_command::{
    AuthOp, DeleteRange, KeyRange, Op, Put, Range, Secret, SortOrder, SortTarget,
};
use mainstay_raft::Entry;
use mainstay_storage::pages::{PageUse, check_trees};
use mainstay_storage::{Copied, Storage};
use mainstay_types::LeaseId;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

use super::backups::made_of;
use super::properties::told;
use super::snapshots::{chunks, options, receive};
use super::{CLUSTER, World, bytes};
use crate::machine::backup::{Backup, Piece};
use crate::machine::snapshot::Sender;
use crate::machine::{Machine, MachineOptions};
use crate::mvcc::{Budget, CompactionProgress};

/// The number of different keys, and of the seeds that share a store.
const KEYS: u32 = 600;
const SEEDS_PER_STORE: u64 = 40;

/// With this size, the index is large enough for a journal.
const BLOCK_BYTES: usize = 512;

#[test]
#[ignore = "slow; scripts/check runs it"]
fn random_flips_cause_no_wrong_result_and_do_not_spread() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let count = number("FLIPS").unwrap_or(80);
    if let Some(first) = number("FLIPS_CHILD_FROM") {
        return run(first..count);
    }
    let mut verdicts = Vec::new();
    let dir = TempDir::new().unwrap();
    while (verdicts.len() as u64) < count {
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["random_flips", "--ignored", "--nocapture"])
            .env("FLIPS_CHILD_FROM", verdicts.len().to_string())
            .env("RUST_BACKTRACE", "0")
            .env("TMPDIR", dir.path())
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&child.stdout);
        verdicts.extend(
            text.lines().filter_map(|line| Some(line.split_once("verdict ")?.1.to_owned())),
        );
        match child.status.code() {
            None => verdicts.push("crashed".to_owned()),
            Some(code) => assert_eq!(code, 0, "{}", String::from_utf8_lossy(&child.stderr)),
        }
    }
    let mut tally = BTreeMap::<&str, u64>::new();
    verdicts.iter().for_each(|verdict| *tally.entry(verdict).or_default() += 1);
    println!("{tally:#?}");
    assert!(!tally.keys().any(|verdict| verdict.starts_with("WRONG")), "{tally:#?}");
    assert!(tally.get("noticed") > Some(&(count / 5)), "too few flips matter: {tally:#?}");
}

fn run(seeds: Seeds<u64>) {
    let mut sample = None;
    for seed in seeds {
        sample.take_if(|_| seed % SEEDS_PER_STORE == 0);
        let sample = sample.get_or_insert_with(|| Sample::new(seed / SEEDS_PER_STORE));
        println!("verdict {}", sample.judge(seed));
    }
}

/// The results of all reads. `None` stands for an error.
type Results = Vec<Option<String>>;

/// Something that a member does. It returns no results if it fails.
type Trial = fn(&Sample, &mut Machine) -> Option<Results>;

const TRIALS: [(&str, Trial); 5] = [
    ("reads", |_, machine| Some(ask(machine))),
    ("snapshot", |_, machine| snapshot(machine)),
    ("backup", |_, machine| backup(machine)),
    ("defragmentation", |_, machine| defragment(machine)),
    ("writes", |sample, machine| go_on(machine, &sample.later)),
];

/// An intact store, and the right result of each trial.
struct Sample {
    file: Vec<u8>,
    pages: Vec<PageUse>,
    later: Vec<Entry>,
    right: Vec<Results>,
}

impl Sample {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world = World::new();
        world.machine().storage().set_block_bytes(BLOCK_BYTES);
        for n in 1..=8 {
            let user = format!("user{n}");
            let role = format!("role{n}");
            let password = Secret(bytes("secret"));
            world.apply_op(Op::LeaseGrant { id: LeaseId(n), ttl: 60 });
            world.apply_op(Op::Auth(AuthOp::RoleAdd { role: role.clone() }));
            world.apply_op(Op::Auth(AuthOp::UserAdd {
                user: user.clone(),
                password,
                no_password: false,
            }));
            world.apply_op(Op::Auth(AuthOp::UserGrantRole { user, role }));
        }
        // Many commits leave old copies of pages in the file.
        for n in 0..1200 {
            world.apply_op(random_op(&mut rng));
            if n == 800 {
                world.apply_op(Op::Compact { revision: 500, physical: false });
            }
            if n % 50 == 49 {
                settle(world.machine()).unwrap();
            }
        }
        let path = world.dir.path().join("data.mdb");
        let file = std::fs::read(&path).unwrap();
        let pages = check_trees(&path).unwrap();
        let stored = world.log.len();
        let revision = world.machine().reader().revision().0;
        for _ in 0..60 {
            world.apply_op(random_op(&mut rng));
        }
        world.apply_op(Op::LeaseRevoke { id: LeaseId(3) });
        world.apply_op(Op::Compact { revision, physical: false });
        let mut sample =
            Self { file, pages, later: world.log.split_off(stored), right: Vec::new() };
        for (name, trial) in TRIALS {
            let (_dir, machine) = sample.open(|_| (), |_| ());
            let right = trial(&sample, &mut machine.unwrap()).expect(name);
            assert!(right.iter().all(Option::is_some), "{name}");
            sample.right.push(right);
        }
        sample
    }

    /// Starts on a copy of the file, which the functions may change before and after the start.
    fn open(&self, before: impl Fn(&Path), after: impl Fn(&Path)) -> (TempDir, Option<Machine>) {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("data.mdb");
        std::fs::write(&path, &self.file).unwrap();
        before(&path);
        let machine = Storage::open(dir.path(), options()).ok().and_then(open);
        machine.iter().for_each(|machine| machine.storage().set_block_bytes(BLOCK_BYTES));
        after(&path);
        (dir, machine)
    }

    fn judge(&self, seed: u64) -> String {
        let mut rng = StdRng::seed_from_u64(seed);
        let page_bytes = rustix::param::page_size();
        let (at, page) = loop {
            let page = rng.random_range(0..self.pages.len());
            // A quarter of the flips aims at the header and the offsets, which matter most.
            let within = if rng.random_ratio(1, 4) { 152 } else { page_bytes };
            if matches!(self.pages[page], PageUse::Leaf | PageUse::Other) {
                break (page * page_bytes + rng.random_range(0..within), self.pages[page]);
            }
        };
        let byte = self.file[at] ^ 1 << rng.random_range(0..8);
        let flip = |is_due: bool| {
            move |path: &Path| {
                let file = std::fs::File::options().write(true).open(path).unwrap();
                file.write_all_at(&[byte][..usize::from(is_due)], at as u64).unwrap();
            }
        };
        let is_late = page == PageUse::Leaf && seed % 2 == 1;
        let mut verdict = "harmless";
        for ((name, trial), right) in TRIALS.into_iter().zip(&self.right) {
            let (_dir, machine) = self.open(flip(!is_late), flip(is_late));
            let Some(mut machine) = machine else { return "rejected at the start".to_owned() };
            // After damage to its newer meta page, a store is one commit behind. A member then
            // replays its log.
            if machine.applied().index.next() != self.later[0].index {
                return "one commit behind".to_owned();
            }
            let results = trial(self, &mut machine);
            let storage = machine.storage();
            assert!(name == "writes" || storage.poisoned().is_none(), "{name}, seed {seed}");
            let Some(results) = results else {
                assert!(storage.damage().is_some(), "{name}, seed {seed}");
                verdict = "noticed";
                continue;
            };
            let is_copy = !matches!(name, "reads" | "writes");
            for (actual, right) in results.iter().zip(right).filter(|(a, b)| a != b) {
                if actual.is_some() || is_copy {
                    return format!(
                        "WRONG in {name}, seed {seed}, byte {at}: {actual:.300?} instead of \
                         {right:.300?}"
                    );
                }
                verdict = "noticed";
            }
        }
        verdict.to_owned()
    }
}

fn key(n: u32) -> bytes::Bytes {
    bytes(&format!("/k/{n:03}"))
}

pub(super) fn random_op(rng: &mut StdRng) -> Op {
    let n = rng.random_range(0..KEYS);
    if rng.random_ratio(1, 12) {
        let range = KeyRange::from_wire(key(n), key(n + 2));
        return Op::DeleteRange(DeleteRange { range, prev_kv: true });
    }
    let lease = LeaseId(rng.random_range(-8..=8).max(0));
    // Some values are long enough to be compressed.
    let value = bytes(&rng.random::<u16>().to_string().repeat(if n % 3 == 0 { 30 } else { 1 }));
    Op::Put(Put { key: key(n), value, lease, prev_kv: true, ..Put::default() })
}

fn text<E>(result: Result<impl std::fmt::Debug, E>) -> Option<String> {
    result.ok().map(|value| format!("{value:?}"))
}

fn open(storage: Storage) -> Option<Machine> {
    Machine::open(storage, MachineOptions { cluster_id: CLUSTER }).ok()
}

/// Runs each read by itself, so that one error does not hide another wrong result.
pub(super) fn ask(machine: &Machine) -> Results {
    let reader = machine.reader();
    let store = machine.reader().store();
    let revision = store.revision();
    let compact = store.compact_revision().unwrap_or_default();
    let range = |range: Range| text(store.range(&range));
    let mut results =
        vec![Some(format!("{revision} {compact} {:?} {:?}", reader.auth(), reader.leases()))];
    results.extend((0..=KEYS).map(|n| range(Range::newest(KeyRange::One(key(n))))));
    for n in (0..KEYS).step_by(5) {
        let some = || Range::newest(KeyRange::from_wire(key(n), key(n + 7)));
        results.push(range(some()));
        results.push(range(Range {
            limit: 2,
            sort: (SortOrder::Descend, SortTarget::Key),
            ..some()
        }));
        results.push(range(Range { count_only: true, ..some() }));
        results.push(range(Range { revision: compact.0 + 1, ..some() }));
    }
    results.extend((1..=8).map(|id| text(reader.lease_keys(LeaseId(id)))));
    let all = Budget { revisions: usize::MAX, bytes: usize::MAX };
    results.push(text(store.history(compact.next(), all)));
    results.push(text(store.hash_kv(0)));
    results
}

fn snapshot(machine: &Machine) -> Option<Results> {
    let dir = TempDir::new().unwrap();
    let storage = receive(dir.path(), chunks(&mut Sender::new(machine))).ok()?;
    Some(open(storage).map_or(vec![None], |copy| ask(&copy)))
}

fn backup(machine: &Machine) -> Option<Results> {
    let mut backup = Backup::new(&machine.reader()).ok()?;
    let mut file = Vec::new();
    let hash = loop {
        match backup.step().ok()? {
            Piece::Nothing => {}
            Piece::Bytes(bytes) => file.extend(bytes),
            Piece::Hash(hash) => break hash,
        }
    };
    file.extend(hash);
    // A backup that was saved must restore.
    Some(ask(&made_of(&file, 0).0))
}

fn defragment(machine: &Machine) -> Option<Results> {
    let storage = machine.storage();
    let dir = TempDir::new().unwrap();
    storage.begin_copy(dir.path(), options()).ok()?;
    while storage.copy_piece(10_000).ok()? == Copied::Piece {}
    storage.finish_copy(|_| Ok(()), || Ok(())).ok()?;
    Some(ask(machine))
}

fn go_on(machine: &mut Machine, entries: &[Entry]) -> Option<Results> {
    let mut results = Vec::new();
    for entry in entries {
        let outcome = text(machine.try_apply(entry).map(|applied| told(&[applied])));
        let has_stopped = outcome.is_none();
        assert_eq!(machine.storage().poisoned().is_some(), has_stopped);
        results.push(outcome);
        if has_stopped {
            return Some(results);
        }
    }
    results.extend(settle(machine).map_or(vec![None], |()| ask(machine)));
    Some(results)
}

/// Writes everything to LMDB, and removes the compacted rows.
pub(super) fn settle(machine: &Machine) -> Option<()> {
    let storage = machine.storage();
    let store = machine.reader().store();
    storage.begin_flush()?.run().ok()?;
    while storage.maintenance(|txn| store.compaction_step(txn, 200)).ok()?.ok()?
        != CompactionProgress::Idle
    {}
    Some(())
}
