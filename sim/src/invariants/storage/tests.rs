//! A small member for the tests of the disk checks to corrupt. Its store has the bootstrap entries,
//! some keys, a lease, a learner and a compaction, and its WAL has a few more entries.

use std::sync::Arc;

use bytes::Bytes;
use madsim::runtime::Runtime;
use mainstay_command::{Command, DeleteRange, KeyRange, Op, Put, RequestId};
use mainstay_datadir::{self as datadir, DataDirPaths, NewMember, records};
use mainstay_raft::{Entry, Payload};
use mainstay_storage::{Storage, StorageOptions, WriteTxn, generations};
use mainstay_store::cluster::{Change, Member};
use mainstay_store::machine::{self, Machine, MachineOptions, bootstrap_entries};
use mainstay_types::{LeaseId, NodeId, Term};
use mainstay_wal::{HardState, Wal, WalBatch, WalOptions, WalRecord};

use super::image::{DiskImage, Opened};
use super::{check, check_image};
use crate::runtime::disk::HostDisk;
use crate::runtime::trace::Trace;

const LOG: WalOptions = WalOptions { segment_bytes: 16_384, unsynced: false };

/// The member's log. The first `stored` entries are applied to the store, and the first `committed`
/// ones are committed.
struct History {
    new_member: NewMember,
    entries: Vec<Entry>,
    stored: usize,
    committed: usize,
}

impl History {
    fn new() -> Self {
        let names = (1..=3).map(|n| (format!("m{n}"), vec![format!("http://m{n}:2380")]));
        let names: Vec<_> = names.collect();
        let (cluster_id, conf, initial_members) =
            bootstrap_entries(&names, "small").expect("the members differ");
        let id = *conf.voters.first().expect("there are initial members");
        let mut index = initial_members.last().expect("there are initial members").index;
        let mut entries = Vec::new();
        let mut add = |payload| {
            index = index.next();
            entries.push(Entry { term: Term(2), index, payload });
        };
        add(Payload::Empty);
        let newcomer = Member::new(NodeId(99), vec!["http://m9:2380".to_owned()]);
        let member = Member { learner: true, ..newcomer };
        let change = Change::Add { member, learners_max: None };
        add(Payload::ConfChange(machine::conf_change(&change, Some(RequestId::anonymous(1_000)))));
        let mut number = 0;
        let mut command = |op| {
            number += 1;
            let id = RequestId::anonymous(number);
            let command = Command::unmarked(id, op);
            add(Payload::Command(command.encode()));
        };
        command(Op::LeaseGrant { id: LeaseId(7), ttl: 60 });
        let put = |n: u32, lease| {
            let key = format!("k{:02}", n % 8);
            let value = format!("value-{n}");
            let key = Bytes::from(key);
            let value = Bytes::from(value);
            Op::Put(Put { key, value, lease: LeaseId(lease), ..Put::default() })
        };
        (0..16).for_each(|n| command(put(n, if n % 8 == 5 { 7 } else { 0 })));
        let range = KeyRange::from_wire(Bytes::from("k03"), Bytes::new());
        command(Op::DeleteRange(DeleteRange { range, prev_kv: false }));
        command(Op::Compact { revision: 12, physical: false });
        (16..18).for_each(|n| command(put(n, 0)));
        (18..22).for_each(|n| command(put(n, 0)));
        let stored = entries.len() - 4;
        let committed = entries.len() - 1;
        let new_member = NewMember { id, cluster_id, entries: initial_members };
        Self { new_member, entries, stored, committed }
    }

    /// Writes the WAL and the store to `host`, and closes them.
    fn write_to(&self, host: &Arc<HostDisk>) {
        let disk = host.boot();
        let paths = paths(host);
        let lock = datadir::take(&disk, &paths).expect("nobody has it");
        datadir::create(&disk, &paths, &self.new_member, LOG, || 0x5eed, |_| ())
            .expect("bootstrapped");
        let (mut log, _) = Wal::open(&disk, &paths.log, LOG).expect("opened");
        let records: Vec<WalRecord> = self.entries.iter().map(records::record).collect();
        let commit = self.entries[self.committed - 1].index;
        let hard_state = Some(HardState { term: Term(2), vote: None, commit });
        let batch = WalBatch { hard_state, truncate_from: None, entries: &records };
        log.append(batch).expect("a sound log takes entries");
        log.sync().expect("synced");
        log.close().expect("closed");
        let storage = stored(host);
        let options = MachineOptions { cluster_id: self.new_member.cluster_id };
        let mut machine = Machine::open(storage.clone(), options).expect("opened");
        machine.apply(&self.entries[..self.stored]);
        storage.begin_flush().expect("there is something to write").run().expect("written");
        drop(machine);
        storage.close().wait();
        drop(lock);
    }
}

fn paths(host: &Arc<HostDisk>) -> DataDirPaths {
    DataDirPaths::new(&host.root().join("data"), None)
}

/// Opens the active store.
fn stored(host: &Arc<HostDisk>) -> Storage {
    let dir = generations::current(&host.boot(), &paths(host).stores).expect("there is one");
    Storage::open(&dir, StorageOptions::default()).expect("opened")
}

/// Creates the member's disk, and passes it to `inspect`.
pub(super) fn member<T>(inspect: impl FnOnce(&Arc<HostDisk>) -> T) -> T {
    let dir = crate::temporary_dir();
    let root = dir.path().join("m1");
    std::fs::create_dir(&root).expect("the directory is new");
    let runtime = Runtime::with_seed_and_config(1, madsim::Config::default());
    runtime.block_on(async {
        let host = HostDisk::new(root, Trace::new());
        History::new().write_to(&host);
        let result = inspect(&host);
        host.forget();
        result
    })
}

pub(super) fn opened(host: &Arc<HostDisk>) -> Opened {
    Opened::open("m1", host).expect("it reads").expect("there is a member")
}

/// Returns the image of the intact disk.
pub(super) fn image() -> DiskImage {
    member(|host| {
        let opened = opened(host);
        let image = opened.image.clone();
        opened.close();
        image
    })
}

/// Applies `change` to the in-memory image, and returns the names of the checks that fail.
pub(super) fn failed_checks(change: impl FnOnce(&mut DiskImage)) -> Vec<String> {
    let mut image = image();
    change(&mut image);
    check_image(&image).into_iter().map(|violation| violation.checker).collect()
}

/// Applies `change` directly to the store on disk, bypassing the state machine, and returns the
/// names of the checks that fail.
pub(super) fn failed_checks_on_disk(change: impl FnOnce(&mut WriteTxn<'_>)) -> Vec<String> {
    member(|host| {
        let storage = stored(host);
        storage.maintenance(change).expect("committed");
        storage.close().wait();
        names(host)
    })
}

/// Flips a bit in the last occurrence of `bytes` in the WAL (if `part` is `"log"`) or the store,
/// and returns the names of the checks that fail.
pub(super) fn flipped(part: &str, bytes: &[u8]) -> Vec<String> {
    member(|host| {
        let paths = paths(host);
        let files = if part == "log" { &paths.log } else { &paths.stores };
        for path in walk(files) {
            let held = std::fs::read(&path).expect("it reads");
            let at = held.windows(bytes.len()).rposition(|window| window == bytes);
            if let Some(at) = at {
                host.flip(&path, at as u64, 2).expect("flipped");
                return names(host);
            }
        }
        panic!("no file of the {part} holds these bytes");
    })
}

fn names(host: &Arc<HostDisk>) -> Vec<String> {
    check(&[("m1", host)]).into_iter().map(|violation| violation.checker).collect()
}

fn walk(dir: &std::path::Path) -> Vec<std::path::PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).expect("the directory is there").flatten() {
        match entry.path() {
            path if path.is_dir() => found.extend(walk(&path)),
            path => found.push(path),
        }
    }
    found
}

#[test]
fn an_intact_disk_passes_and_an_empty_one_is_skipped() {
    assert_eq!(failed_checks(|_| ()), Vec::<String>::new());
    let sound = failed_checks_on_disk(|_| ());
    assert_eq!(sound, Vec::<String>::new());
    let wiped = member(|host| {
        host.wipe();
        names(host)
    });
    assert_eq!(wiped, Vec::<String>::new());
}

#[test]
fn an_unreadable_disk_is_detected() {
    assert_eq!(flipped("log", b"value-3"), ["disk-read"]);
    let nothing_in_force = member(|host| {
        std::fs::remove_file(paths(host).stores.join("CURRENT")).expect("removed");
        names(host)
    });
    assert_eq!(nothing_in_force, ["disk-read"]);
}
