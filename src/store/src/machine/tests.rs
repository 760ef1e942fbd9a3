//! The tests of the machine share this setup: a machine with a real store in a temporary directory,
//! and the log that it has applied. So a test can restart the machine and replay the log.

mod backups;
mod compaction_race;
mod flips;
mod properties;
mod scripts;
mod senders;
mod snapshots;
mod stale_pages;

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_command::{
    Command, DeleteRange, KeyRange, Op, Put, Range, RangeEnd, RequestId, Txn, TxnOp,
};
use mainstay_raft::{ConfChange, Entry, Payload};
use mainstay_storage::{Storage, StorageOptions, Table};
use mainstay_types::{ClusterId, Index, LeaseId, LogPosition, Term};
use tempfile::TempDir;

use super::{Applied, Changes, Machine, MachineOptions};

pub(super) const CLUSTER: ClusterId = ClusterId(0xc1);

/// A machine and its log.
pub(super) struct World {
    pub machine: Option<Machine>,
    pub log: Vec<Entry>,
    pub term: Term,
    pub dir: Arc<TempDir>,
}

impl World {
    pub(crate) fn new() -> Self {
        let dir = Arc::new(tempfile::tempdir().unwrap());
        let mut world = Self { machine: None, log: Vec::new(), term: Term(1), dir };
        world.open();
        world
    }

    pub(crate) fn machine(&mut self) -> &mut Machine {
        self.machine.as_mut().expect("the machine is open")
    }

    pub(crate) fn entry(&self, payload: Payload) -> Entry {
        let index = Index(u64::try_from(self.log.len()).unwrap() + 1);
        Entry { term: self.term, index, payload }
    }

    pub(crate) fn apply(&mut self, payload: Payload) -> Applied {
        let entry = self.entry(payload);
        self.log.push(entry.clone());
        self.machine().apply(&[entry])
    }

    pub(crate) fn apply_op(&mut self, op: Op) -> Applied {
        let payload = self.command(op);
        self.apply(payload)
    }

    pub(crate) fn apply_conf(&mut self, change: ConfChange) -> Applied {
        self.apply(Payload::ConfChange(change))
    }

    pub(crate) fn command(&self, op: Op) -> Payload {
        command(u64::try_from(self.log.len()).unwrap() + 1, op)
    }

    pub(crate) fn open(&mut self) {
        let storage = open_storage(self.dir.path());
        self.machine =
            Some(Machine::open(storage, MachineOptions { cluster_id: CLUSTER }).unwrap());
        self.machine().respond_to(mainstay_types::NodeId(0), 0);
    }

    /// Crashes and opens the machine again. Data that was not durable is lost.
    pub(crate) fn crash(&mut self) {
        let closing = self.machine().storage().close();
        self.machine = None;
        closing.wait();
        self.open();
    }

    pub(crate) fn flush(&mut self) -> LogPosition {
        let storage = self.machine().storage();
        match storage.begin_flush() {
            Some(job) => job.run().unwrap(),
            None => storage.durable(),
        }
    }

    /// Applies the entries of the log that are not applied yet.
    pub(crate) fn replay(&mut self) -> Applied {
        let log = self.log.clone();
        self.machine().apply(&log)
    }
}

pub(super) fn open_storage(dir: &std::path::Path) -> Storage {
    let options = StorageOptions { map_bytes: 1 << 30, ..StorageOptions::default() };
    Storage::open_or_create(dir, options).unwrap()
}

pub(super) fn command(id: u64, op: Op) -> Payload {
    let command = Command::unmarked(RequestId::anonymous(id), op);
    Payload::Command(command.encode())
}

pub(super) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

#[test]
fn the_machine_stops_before_a_format_level_that_it_does_not_support() {
    use mainstay_types::FormatLevel;
    for (level, why) in [(3, "through Mainstay 0.4.0"), (6, "supports only level 5")] {
        let mut world = World::new();
        let before = world.machine().applied();
        let payload = world.command(Op::FormatLevelSet { level: FormatLevel::new(level) });
        let entry = world.entry(payload);
        let error = world.machine().try_apply(&entry).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
        assert_eq!(world.machine().applied(), before);
        assert_eq!(world.machine().reader().members().level(), FormatLevel::UNSET);
    }
}

#[test]
fn a_store_of_a_newer_format_level_does_not_open() {
    use mainstay_types::FormatLevel;
    let mut world = World::new();
    let newer = FormatLevel::new(6);
    world.machine().support_only(newer).unwrap();
    world.apply_op(Op::FormatLevelSet { level: newer });
    world.flush();
    let storage = world.machine().storage();
    storage.maintenance(|txn| txn.put(Table::Cluster, b"of-the-newer-level", b"")).unwrap();
    let limited = world.machine().support_only(FormatLevel::NEWEST);
    let opened = Machine::open(world.machine().storage(), MachineOptions::default()).map(drop);
    for error in [limited, opened].map(|it| it.unwrap_err().to_string()) {
        assert!(error.contains("supports only level 5"), "{error}");
    }
}

#[test]
fn only_the_member_with_the_client_reads_for_a_response_and_little_of_it_at_once() {
    use mainstay_command::{DeleteRange, KeyRange, Outcome, Put, Range, Txn, TxnOp};
    const VALUE: usize = 300_000;
    let value = Bytes::from(vec![7; VALUE]);
    let put = |key| Put { key: bytes(key), value: value.clone(), prev_kv: true, ..Put::default() };
    let reads =
        [KeyRange::all(), KeyRange::One(bytes("a"))].map(|it| TxnOp::Range(Range::newest(it)));
    let mut success = vec![TxnOp::Put(put("a")), TxnOp::Put(put("b"))];
    success.extend(reads.into_iter().cycle().take(20));
    success.push(TxnOp::DeleteRange(DeleteRange { range: KeyRange::all(), prev_kv: true }));
    let respond = |boot| {
        let mut world = World::new();
        world.machine().respond_to(mainstay_types::NodeId(0), boot);
        world.apply_op(Op::Put(put("a")));
        world.apply_op(Op::Put(put("b")));
        let txn = Op::Txn(Txn { success: success.clone(), ..Txn::default() });
        let Some((_, Outcome::Txn(txn))) = world.apply_op(txn).outcomes.pop() else {
            panic!("it is rejected")
        };
        (txn.data_bytes() / VALUE, txn.settled().expect("nothing is damaged").data_bytes() / VALUE)
    };
    assert_eq!(respond(0), (1, 34));
    assert_eq!(respond(1), (0, 0), "the entry is from another start");
}

/// Returns a world with so many keys, whose values have a megabyte.
fn large_values(keys: u32) -> World {
    let mut world = World::new();
    world.machine().respond_to(mainstay_types::NodeId(0), 0);
    for n in 0..keys {
        let key = bytes(&format!("k{n}"));
        let value = vec![7; 1 << 20].into();
        world.apply_op(Op::Put(mainstay_command::Put { key, value, ..Default::default() }));
    }
    world
}

/// Returns the next entries: one put for each key of [`large_values`].
fn puts(world: &mut World, keys: u32, put: &mainstay_command::Put) -> Vec<Entry> {
    let entry = |n| {
        let put = mainstay_command::Put { key: bytes(&format!("k{n}")), ..put.clone() };
        let entry = world.entry(world.command(Op::Put(put)));
        world.log.push(entry.clone());
        entry
    };
    (0..keys).map(entry).collect()
}

#[test]
fn a_page_of_small_puts_reads_few_previous_values_at_once() {
    use mainstay_command::{Outcome, Put};
    let mut world = large_values(5);
    let entries = puts(&mut world, 5, &Put { prev_kv: true, ..Put::default() });
    let (applied, done) = world.machine().apply_inline(&entries);
    let later = applied.outcomes.iter().filter(|(_, it)| matches!(it, Outcome::Later(_)));
    assert_eq!((done, later.count()), (5, 4));
    for (_, outcome) in applied.outcomes {
        assert!(matches!(outcome.settled(), Outcome::Put { prev: Some(prev), .. }
                if prev.value.len() == 1 << 20));
    }
}

#[test]
fn a_page_of_small_puts_ends_when_they_have_copied_large_values() {
    let mut world = large_values(3);
    let entries =
        puts(&mut world, 3, &mainstay_command::Put { ignore_value: true, ..Default::default() });
    assert_eq!(world.machine().apply_inline(&entries).1, 1);
}

#[test]
fn no_chunk_of_a_read_has_many_large_values() {
    use mainstay_command::{KeyRange, LongRange, Range, RangeChunk, SortOrder, SortTarget};
    let mut world = large_values(5);
    let store = world.machine().reader().store();
    for target in [SortTarget::Key, SortTarget::Mod] {
        let range = Range { sort: (SortOrder::Ascend, target), ..Range::newest(KeyRange::all()) };
        let Ok(crate::mvcc::Read::Long(mut read)) = store.read(&range) else {
            panic!("all values are read at once")
        };
        let mut sizes = Vec::new();
        while let RangeChunk::Keys(kvs) = read.next_chunk().expect("nothing is damaged") {
            sizes.extend(Some(kvs.len()).filter(|keys| *keys > 0));
        }
        assert_eq!(sizes, [1; 5]);
    }
}

fn cost(store: &crate::mvcc::Store, op: &Op) -> crate::mvcc::Cost {
    let mut walk = crate::mvcc::CostWalk::of(op);
    walk.begin(store);
    walk.finish(store)
}

#[test]
fn the_cost_of_a_small_command_follows_the_state() {
    use mainstay_command::{DeleteRange, KeyRange, Put, Txn, TxnOp};
    let mut world = large_values(3);
    let store = world.machine().reader().store();
    let keep = |key| TxnOp::Put(Put { key: bytes(key), ignore_value: true, ..Put::default() });
    let copies = Op::Txn(Txn { success: vec![keep("k0"), keep("k1")], ..Txn::default() });
    assert!(cost(&store, &copies).memory_bytes > 4 << 20);
    let delete = Op::DeleteRange(DeleteRange { range: KeyRange::all(), prev_kv: false });
    assert_eq!(
        cost(&store, &delete).tombstone_bytes,
        3 * crate::mvcc::Cost::deleted_key_bytes(2, false)
    );
    let both = vec![TxnOp::DeleteRange(DeleteRange { range: KeyRange::all(), prev_kv: false })];
    let both = Op::Txn(Txn { success: both.clone(), failure: both, ..Txn::default() });
    assert_eq!(cost(&store, &both).tombstone_bytes, cost(&store, &delete).tombstone_bytes);
    assert!(store.storage().unwritten().total > 6 << 20, "memtables and dirty pages count");
    world.apply_op(delete.clone());
    world.flush();
    assert_eq!((cost(&store, &delete).tombstone_bytes, store.storage().unwritten().total), (0, 0));
}

#[test]
fn a_deletion_is_weighed_by_the_names_of_its_own_keys() {
    use mainstay_command::{DeleteRange, KeyRange, Put};
    let mut world = World::new();
    let long = (0..20).map(|n| format!("long/{n}{}", "x".repeat(30_000)));
    for key in (0..1000).map(|n| format!("short/{n}")).chain(long) {
        world.apply_op(Op::Put(Put { key: bytes(&key), ..Put::default() }));
    }
    world.flush();
    let store = world.machine().reader().store();
    let most = 1 << 20;
    let needs = |start, end| {
        let range = KeyRange::from_wire(bytes(start), bytes(end));
        let delete = Op::DeleteRange(DeleteRange { range, prev_kv: false });
        cost(&store, &delete).tombstone_bytes
    };
    assert!(needs("long/", "long0") > most && needs("short/", "short0") < most);
}

#[test]
fn deletions_are_weighed_by_the_tombstones_that_they_pass() {
    use mainstay_command::{DeleteRange, KeyRange, Put, Txn, TxnOp};
    let mut world = World::new();
    for n in 0..10 {
        let key = bytes(&format!("{n}{}", "x".repeat(100_000)));
        world.apply_op(Op::Put(Put { key, ..Put::default() }));
    }
    let delete = DeleteRange { range: KeyRange::all(), prev_kv: false };
    world.apply_op(Op::DeleteRange(delete.clone()));
    let store = world.machine().reader().store();
    let is_too_long = |count| {
        let success = vec![TxnOp::DeleteRange(delete.clone()); count];
        cost(&store, &Op::Txn(Txn { success, ..Txn::default() })).reads_too_much(&store)
    };
    assert!(is_too_long(300) && !is_too_long(30));
}

#[test]
fn an_entry_that_may_take_long_is_left_to_somebody_else_and_does_the_same_there() {
    let put = |n: u32| {
        let key = bytes(&format!("k{n:04}"));
        Op::Put(mainstay_command::Put { key, ..mainstay_command::Put::default() })
    };
    let mut world = World::new();
    for n in 0..3000 {
        world.apply_op(put(n));
    }
    let all = mainstay_command::KeyRange::all();
    let delete = Op::DeleteRange(mainstay_command::DeleteRange { range: all, prev_kv: false });
    let mut entries = Vec::new();
    for op in [put(1), delete, put(2)] {
        let entry = world.entry(world.command(op));
        world.log.push(entry.clone());
        entries.push(entry);
    }
    let (applied, done) = world.machine().apply_inline(&entries);
    assert_eq!((done, applied.outcomes.len(), applied.position), (1, 1, entries[0].position()));
    assert_eq!(world.machine().apply_inline(&entries[1..]).1, 0);
    let applied = world.machine().apply(&entries[1..2]);
    assert!(matches!(&applied.events[0].1, Changes::Unlisted(it) if it.keys == 3000));
    assert_eq!(world.machine().apply_inline(&entries[2..]).1, 1);
    world.machine().check();
}

#[test]
fn the_machine_stops_before_an_entry_that_it_does_not_understand() {
    use mainstay_raft::ConfChangeItem::{AddVoter, Remove};
    let change = |item, context| Payload::ConfChange(ConfChange::member(item, bytes(context)));
    let member = mainstay_types::NodeId(7);
    for unknown in [
        Payload::Command(Bytes::from_static(b"\xff\xff\xff")),
        // A put with field 15.
        Payload::Command(Bytes::from_static(b"\x22\x05\x0a\x01k\x78\x01")),
        change(AddVoter(member), r#"{"id":7,"isWitness":true}"#),
        change(Remove(member), r#"{"force":true}"#),
        change(Remove(member), "no JSON"),
        Payload::ConfChange(ConfChange::update(bytes("no JSON"))),
    ] {
        let mut world = World::new();
        let put = || command(1, Op::Put(Put { key: bytes("a"), ..Put::default() }));
        for payload in [put(), unknown, put()] {
            world.log.push(world.entry(payload));
        }
        let log = world.log.clone();
        let (applied, done) = world.machine().apply_inline(&log);
        assert_eq!((done, applied.outcomes.len()), (1, 1), "{:?}", log[1]);
        let error = world.machine().try_apply(&log[1]).expect_err("it is unknown");
        assert!(error.to_string().contains("cannot apply entry i2@t1"), "{error}");
        world.flush();
        world.crash();
        assert_eq!(world.machine().applied(), log[0].position());
    }
}

/// All machines delete the same keys, with a request of its own or at either end of a transaction.
#[test]
fn a_deletion_that_spills_has_the_same_effect_alone_and_in_a_transaction() {
    let key = |n: u32| bytes(&format!("k{n:05}"));
    let put = |n: u32, lease: i64| {
        let value = bytes("v");
        let lease = LeaseId(lease);
        Op::Put(Put { key: key(n), value, lease, ..Put::default() })
    };
    let range = KeyRange::Span { start: key(1234), end: RangeEnd::Before(key(8765)) };
    let delete = DeleteRange { range, prev_kv: false };
    let read = || TxnOp::Range(Range::newest(KeyRange::One(key(5000))));
    let txn = |success| Op::Txn(Txn { success, ..Txn::default() });
    let last = txn(vec![read(), TxnOp::DeleteRange(delete.clone())]);
    let first = txn(vec![TxnOp::DeleteRange(delete.clone()), read()]);
    let mut worlds = [Op::DeleteRange(delete), last, first].map(|delete| {
        let mut world = World::new();
        world.apply_op(Op::LeaseGrant { id: LeaseId(7), ttl: 60 });
        for n in 0..9000 {
            world.apply_op(put(n, if n % 100 == 0 { 7 } else { 0 }));
        }
        world.flush();
        world.apply_op(put(5000, 0));
        let applied = world.apply_op(delete);
        assert!(matches!(&applied.events[0].1, Changes::Unlisted(it) if it.keys == 8765 - 1234));
        world
    });
    // Reads and later entries see the spilled writes before they are flushed.
    for world in &mut worlds {
        let store = world.machine().reader().store();
        for (n, count) in [(1233, 1), (1234, 0), (5000, 0), (8764, 0), (8765, 1)] {
            let found = store.range(&Range::newest(KeyRange::One(key(n)))).unwrap();
            assert_eq!(found.count, count, "key {n}");
        }
        let leased = world.machine().reader().lease_keys(LeaseId(7)).unwrap();
        let left = (0..1234).chain(8765..9000).filter(|n| n % 100 == 0);
        assert_eq!(leased, Vec::from_iter(left.map(key)));
        for n in [1000, 1233, 1234, 8765, 10_000] {
            let entry = world.entry(world.command(put(n, 7)));
            world.log.push(entry.clone());
            assert_eq!(world.machine().apply_inline(&[entry]).1, 1);
        }
    }
    let tables = |world: &mut World| {
        let storage = world.machine().storage();
        let view = storage.view();
        let rows = |table| {
            let scan = view.scan(table, Bound::Unbounded, Bound::Unbounded);
            scan.map(|(key, value)| (key.to_bytes(), value.to_bytes())).collect::<Vec<_>>()
        };
        // The counts may have other buckets.
        Table::ALL.into_iter().filter(|table| *table != Table::Counts).map(rows).collect::<Vec<_>>()
    };
    let [alone, last, first] = worlds.each_mut().map(tables);
    assert!(alone == first && last == first, "the tables differ");
    for world in &mut worlds {
        world.machine().check();
        world.flush();
        world.crash();
        world.machine().check();
        assert_eq!(world.machine().reader().store().live_keys(), 1235 + 235 + 1);
    }
}
