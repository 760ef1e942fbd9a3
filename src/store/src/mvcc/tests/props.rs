//! Runs random operations against the store and the model. All replies, the history, hashes and
//! counts must be equal, with flushes, crashes and physical compactions in between.

use mainstay_command::{
    Compare, CompareResult, CompareTarget, DeleteRange, Event, KeyRange, KeyValue, LongRange, Op,
    OpOutcome, Operand, Outcome, Put, Range, RangeChunk, RangeEnd, RangeOutcome, Rejection,
    SortOrder, SortTarget, Txn, TxnOp,
};
use mainstay_types::{LeaseId, Revision};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::model::Model;
use super::{Member, bytes};
use crate::mvcc::history::HistoryBatch;
use crate::mvcc::{Budget, CompactionProgress, Read, Store};

/// One step. Its revision is relative to the current one, so that it is often near it.
#[derive(Clone, Debug)]
enum Step {
    Apply(Op),
    Compact(Place),
    Range(Range, Place),
    ReadOnly(Txn),
    Count(KeyRange, Place),
    History(Place, usize, usize),
    Hash(Place),
    Flush,
    Restart,
    PhysicalCompaction(usize, usize),
}

/// A revision relative to the current one.
#[derive(Clone, Copy, Debug)]
enum Place {
    Newest,
    Back(i64),
    Exactly(i64),
}

impl Place {
    fn of(self, current: i64) -> i64 {
        match self {
            Self::Newest => 0,
            Self::Back(back) => (current - back).max(1),
            Self::Exactly(revision) => revision,
        }
    }
}

fn key() -> impl Strategy<Value = bytes::Bytes> {
    prop_oneof![
        8 => (0..24u8).prop_map(|n| bytes(&format!("k{n:02}"))),
        1 => (0..4usize).prop_map(|n| bytes(&format!("{}{n}", "long/".repeat(110)))),
        1 => select(vec!["k1", "k", "\0", "\u{7f}", "l"]).prop_map(bytes),
    ]
}

fn key_range() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        3 => key().prop_map(KeyRange::One),
        4 => (key(), key()).prop_map(|(a, b)| KeyRange::from_wire(a, b)),
        1 => key().prop_map(|key| KeyRange::from_wire(key, bytes("\0"))),
        1 => Just(KeyRange::all()),
    ]
}

fn place() -> impl Strategy<Value = Place> {
    prop_oneof![
        3 => Just(Place::Newest),
        5 => (0..60i64).prop_map(Place::Back),
        1 => (-3..6i64).prop_map(Place::Exactly),
        1 => (-2..1i64).prop_map(Place::Back),
    ]
}

fn value() -> impl Strategy<Value = bytes::Bytes> {
    prop_oneof![
        6 => (0..6u8).prop_map(|n| bytes(&format!("v{n}"))),
        1 => Just(bytes("")),
        1 => Just(bytes(&"large".repeat(600))),
    ]
}

fn put() -> impl Strategy<Value = Put> {
    let lease = prop_oneof![6 => Just(0i64), 2 => 1..4i64, 1 => Just(99i64)];
    let flag = || prop::bool::weighted(0.15);
    (key(), value(), lease, any::<bool>(), flag(), flag()).prop_map(
        |(key, value, lease, prev_kv, ignore_value, ignore_lease)| Put {
            key,
            value: if ignore_value { bytes("") } else { value },
            lease: LeaseId(if ignore_lease { 0 } else { lease }),
            prev_kv,
            ignore_value,
            ignore_lease,
        },
    )
}

fn delete() -> impl Strategy<Value = DeleteRange> {
    (key_range(), any::<bool>()).prop_map(|(range, prev_kv)| DeleteRange { range, prev_kv })
}

fn range() -> impl Strategy<Value = Range> {
    let order = select(vec![SortOrder::None, SortOrder::Ascend, SortOrder::Descend]);
    let target = select(vec![
        SortTarget::Key,
        SortTarget::Key,
        SortTarget::Version,
        SortTarget::Create,
        SortTarget::Mod,
        SortTarget::Value,
    ]);
    let bound = || prop_oneof![9 => Just(0i64), 1 => 1..60i64];
    let limit = prop_oneof![3 => Just(0i64), 5 => 1..8i64, 1 => Just(i64::MAX), 1 => Just(-1)];
    let flag = || prop::bool::weighted(0.2);
    (key_range(), limit, (order, target), (flag(), flag()), (bound(), bound(), bound(), bound()))
        .prop_map(|(range, limit, sort, (keys_only, count_only), bounds)| Range {
            range,
            revision: 0,
            limit,
            sort,
            keys_only,
            count_only,
            min_mod: bounds.0,
            max_mod: bounds.1,
            min_create: bounds.2,
            max_create: bounds.3,
        })
}

fn compare() -> impl Strategy<Value = Compare> {
    let result = select(vec![
        CompareResult::Equal,
        CompareResult::Greater,
        CompareResult::Less,
        CompareResult::NotEqual,
        CompareResult::Unknown(9),
    ]);
    let target = select(vec![
        CompareTarget::Version,
        CompareTarget::Create,
        CompareTarget::Mod,
        CompareTarget::Value,
        CompareTarget::Lease,
        CompareTarget::Unknown(9),
    ]);
    let operand = prop_oneof![
        (0..4i64).prop_map(Operand::Version),
        (0..40i64).prop_map(Operand::Create),
        (0..40i64).prop_map(Operand::Mod),
        value().prop_map(Operand::Value),
        (0..3i64).prop_map(Operand::Lease),
        Just(Operand::Nothing),
    ];
    (key_range(), result, target, operand).prop_map(|(range, result, target, operand)| Compare {
        range,
        result,
        target,
        operand,
    })
}

fn txn(writes: bool) -> impl Strategy<Value = Txn> {
    let read = (range(), prop_oneof![6 => Just(0i64), 1 => -2..30i64])
        .prop_map(|(range, revision)| TxnOp::Range(Range { revision, ..range }));
    let flat = if writes {
        prop_oneof![read, put().prop_map(TxnOp::Put), delete().prop_map(TxnOp::DeleteRange),]
            .boxed()
    } else {
        read.boxed()
    };
    let op = flat.prop_recursive(2, 8, 2, |op| {
        (vec(compare(), 0..2), vec(op.clone(), 0..3), vec(op, 0..2))
            .prop_map(|(compares, success, failure)| TxnOp::Txn(Txn { compares, success, failure }))
    });
    (vec(compare(), 0..2), vec(op.clone(), 0..5), vec(op, 0..3))
        .prop_map(|(compares, success, failure)| Txn { compares, success, failure })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        10 => put().prop_map(|put| Step::Apply(Op::Put(put))),
        3 => delete().prop_map(|delete| Step::Apply(Op::DeleteRange(delete))),
        5 => txn(true).prop_map(|txn| Step::Apply(Op::Txn(txn))),
        1 => place().prop_map(Step::Compact),
        8 => (range(), place()).prop_map(|(range, place)| Step::Range(range, place)),
        2 => txn(false).prop_map(Step::ReadOnly),
        3 => (key_range(), place()).prop_map(|(range, place)| Step::Count(range, place)),
        2 => (place(), 1..5usize, select(vec![1, 100, 1 << 20]))
            .prop_map(|(place, revisions, bytes)| Step::History(place, revisions, bytes)),
        2 => place().prop_map(Step::Hash),
        2 => Just(Step::Flush),
        1 => Just(Step::Restart),
        2 => (select(vec![1usize, 3, 1000]), 1..30usize)
            .prop_map(|(rows, steps)| Step::PhysicalCompaction(rows, steps)),
    ]
}

struct World {
    member: Member,
    model: Model,
}

impl World {
    fn step(&mut self, step: Step) {
        let current = self.model.revision;
        match step {
            Step::Apply(op) => self.apply(op),
            Step::Compact(place) => {
                self.apply(Op::Compact { revision: place.of(current), physical: false });
            }
            Step::Range(range, place) => {
                let range = Range { revision: place.of(current), ..range };
                assert_eq!(
                    self.member.store().range(&range),
                    self.model.range(&range),
                    "{range:?}"
                );
            }
            Step::ReadOnly(txn) => {
                let got = self.member.store().txn_read_only(&txn);
                let expected = self.model.txn_read_only(&txn);
                assert_eq!(
                    got.and_then(mainstay_command::TxnOutcome::settled),
                    expected,
                    "{txn:?}"
                );
            }
            Step::Count(range, place) => {
                let at = place.of(current).max(1);
                let request =
                    Range { revision: at, count_only: true, ..Range::newest(range.clone()) };
                let expected = self.model.range(&request).map(|outcome| outcome.count);
                assert_eq!(self.member.store().count(&range, Revision(at)), expected, "{range:?}");
            }
            Step::History(place, revisions, bytes) => {
                self.history(place.of(current).max(0), Budget { revisions, bytes })
            }
            Step::Hash(place) => self.hash(place.of(current)),
            Step::Flush => self.member.flush(),
            Step::Restart => self.member.restart(),
            Step::PhysicalCompaction(rows, steps) => {
                self.member.physical_compaction(rows, steps);
            }
        }
        assert_eq!(self.member.store().revision().0, self.model.revision);
    }

    fn apply(&mut self, op: Op) {
        let before = self.model.revision;
        let expected = self.model.apply(&op, &self.member.leases);
        let (got, events) = self.member.apply(op.clone());
        assert_eq!(got, expected, "{op:?}");
        let expected = self.model.history(before + 1).expect("what is new is not compacted");
        // A writer that has spilled leaves its events to the history.
        if events.is_empty() && expected.len() > 2000 {
            return self.history(before + 1, Budget::default());
        }
        assert_eq!(events.len(), expected.len(), "{op:?}: {events:?}");
        for (event, row) in events.iter().zip(expected) {
            assert_eq!(plain(event), (row.main, row.sub, row.tombstone, row.kv));
        }
    }

    fn hash(&self, revision: i64) {
        let got = self.member.store().hash_kv(revision);
        let expected = self.model.hash_kv(revision);
        assert_eq!(got, expected, "hash at {revision}");
    }

    fn history(&self, from: i64, budget: Budget) {
        let store = self.member.store();
        let expected = match (self.model.history(from), store.history(Revision(from), budget)) {
            (Err(rejection), got) => {
                assert_eq!(store.skip_unwanted(Revision(from), |_| false), None);
                return assert_eq!(got.map(|_| ()), Err(rejection));
            }
            (Ok(rows), Ok(_)) => rows,
            (Ok(_), Err(rejection)) => panic!("history from {from}: {rejection:?}"),
        };
        if let Some(wanted) = expected.get(expected.len() / 2).filter(|_| expected.len() < 2000) {
            let first = expected.iter().find(|it| it.kv.key == wanted.kv.key).map(|it| it.main);
            let next = store.skip_unwanted(Revision(from), |key| key == wanted.kv.key);
            assert_eq!(next.map(|it| it.0), first.filter(|first| *first > from));
            assert_eq!(
                store.skip_unwanted(Revision(from), |_| false),
                Some(store.revision().next())
            );
        }
        let mut got = Vec::new();
        let mut next = Revision(from);
        while next.0 <= self.model.revision {
            let batch: HistoryBatch = store.history(next, budget).expect("it was readable");
            assert!(batch.next > next, "no progress at {next}");
            assert!(batch.revisions.len() <= budget.revisions);
            assert_eq!(batch.upto.0, self.model.revision);
            for (revision, events) in batch.revisions {
                assert!(revision >= next && revision < batch.next);
                got.extend(events);
            }
            next = batch.next;
        }
        assert_eq!(got.len(), expected.len(), "events from {from}");
        for (event, row) in got.iter().zip(expected) {
            let before = self.model.previous(&row);
            assert_eq!(store.previous(event), Ok(before), "before {event:?}");
            assert_eq!(plain(event), (row.main, row.sub, row.tombstone, row.kv));
        }
    }

    /// Compares everything at every revision.
    fn check_all(&self) {
        let store = self.member.store();
        store.check();
        for revision in -1..=self.model.revision + 1 {
            self.hash(revision);
            for keys_only in [false, true] {
                let all = Range { revision, keys_only, ..Range::newest(KeyRange::all()) };
                assert_eq!(store.range(&all), self.model.range(&all), "at {revision}");
            }
            let few = Range { revision, limit: 3, ..Range::newest(KeyRange::all()) };
            assert_eq!(store.range(&few), self.model.range(&few), "some at {revision}");
            self.paged(revision);
        }
        for from in [0, self.model.compact.max(0), self.model.revision] {
            self.history(from, Budget::default());
        }
    }

    fn paged(&self, revision: i64) {
        let store = self.member.store();
        let all = KeyRange::all();
        let expected = match self.model.range(&Range { revision, ..Range::newest(all.clone()) }) {
            Ok(outcome) if revision > 0 => outcome.kvs,
            Ok(_) => return,
            Err(_) => return,
        };
        let mut got: Vec<KeyValue> = Vec::new();
        let mut rest = all;
        loop {
            let page = Range { revision, limit: 5, ..Range::newest(rest) };
            let page = store.range(&page).expect("the revision is readable");
            let last = page.kvs.last().map(|kv| kv.key.clone());
            got.extend(page.kvs);
            let Some(last) = last.filter(|_| page.more) else { break };
            let start = [&last[..], b"\0"].concat().into();
            rest = KeyRange::Span { start, end: RangeEnd::Open };
        }
        assert_eq!(got, expected, "paged at {revision}");
    }
}

fn plain(event: &Event) -> (i64, u32, bool, KeyValue) {
    match event {
        Event::Put { kv, sub, .. } => (kv.mod_revision.0, *sub, false, kv.clone()),
        Event::Delete { key, revision, sub, .. } => {
            (revision.0, *sub, true, KeyValue { key: key.clone(), ..KeyValue::default() })
        }
    }
}

fn run(steps: Vec<Step>) {
    let mut world = World { member: Member::new(), model: Model::default() };
    for step in steps {
        world.member.store().storage().set_block_bytes(256);
        world.step(step);
    }
    world.check_all();
    world.member.flush();
    world.member.physical_compaction(7, 10_000);
    world.check_all();
    world.member.restart();
    world.check_all();
    assert!(world.member.store().damage().is_none());
}

/// The number of random runs. The environment can set it.
fn cases() -> u32 {
    std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok()).unwrap_or(40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

    #[test]
    fn the_store_behaves_like_the_model(steps in vec(step(), 1..160)) {
        run(steps);
    }
}

fn numbered(n: u32) -> bytes::Bytes {
    bytes(&format!("n{n:05}"))
}

fn put_run(keys: std::ops::Range<u32>) -> Txn {
    let success = keys.map(|n| TxnOp::Put(Put { key: numbered(n), ..Put::default() })).collect();
    Txn { success, ..Txn::default() }
}

fn delete_run(keys: std::ops::Range<u32>) -> DeleteRange {
    let range = KeyRange::from_wire(numbered(keys.start), numbered(keys.end));
    DeleteRange { range, prev_kv: false }
}

/// Leaves islands of keys in runs of tombstones that are longer than a batch.
fn step_on_runs() -> impl Strategy<Value = Step> {
    let delete = || (0..300u32, 1200..1500u32).prop_map(|(from, to)| delete_run(from..to));
    let puts = || (300..1200u32, select(vec![1, 1, 70])).prop_map(|(at, n)| put_run(at..at + n));
    let read = || (range(), delete()).prop_map(|(it, of)| Range { range: of.range, ..it });
    let back = || (0..6i64).prop_map(Place::Back);
    let is_empty = |of: DeleteRange| Txn {
        compares: vec![Compare {
            range: of.range,
            result: CompareResult::Equal,
            target: CompareTarget::Version,
            operand: Operand::Version(0),
        }],
        ..Txn::default()
    };
    let within = prop_oneof![
        puts().prop_map(TxnOp::Txn),
        read().prop_map(TxnOp::Range),
        delete().prop_map(TxnOp::DeleteRange),
    ];
    prop_oneof![
        2 => puts().prop_map(|it| Step::Apply(Op::Txn(it))),
        4 => (delete().prop_map(is_empty), vec(within, 1..6)).prop_map(|(it, ops)| {
            Step::Apply(Op::Txn(Txn { success: ops.clone(), failure: ops, ..it }))
        }),
        4 => (read(), back()).prop_map(|(it, at)| Step::Range(it, at)),
        4 => (delete(), back()).prop_map(|(it, at)| Step::Count(it.range, at)),
        1 => delete().prop_map(is_empty).prop_map(Step::ReadOnly),
        1 => Just(Step::Flush),
        1 => Just(Step::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases() / 4))]

    #[test]
    #[ignore = "slow; scripts/check runs it"]
    fn skipped_buckets_hide_no_key(steps in vec(step_on_runs(), 1..120)) {
        let mut world = World { member: Member::new(), model: Model::default() };
        (0..15).for_each(|n| world.apply(Op::Txn(put_run(100 * n..100 * n + 100))));
        for step in steps {
            world.step(step);
        }
    }
}

#[test]
fn tombstones_and_changes_elsewhere_add_no_steps_to_a_read() {
    let mut member = Member::new();
    (0..140).for_each(|n| drop(member.apply(Op::Txn(put_run(100 * n..100 * n + 100)))));
    member.apply(Op::DeleteRange(delete_run(0..9000)));
    let store = member.store();
    let first =
        |keys, revision| Range { revision, limit: 1, ..Range::newest(delete_run(keys).range) };
    for request in [first(0..14_000, 0), first(9000..14_000, 141)] {
        let Ok(Read::Long(mut read)) = store.read(&request) else { panic!("it needs two batches") };
        assert!(matches!(read.next_chunk(), Ok(RangeChunk::Keys(it)) if it.len() == 1));
        assert!(matches!(read.next_chunk(), Ok(RangeChunk::End { count: 5000, .. })));
    }
    let cost = crate::mvcc::CostWalk::of(&Op::DeleteRange(delete_run(0..9000))).finish(store);
    assert!(cost.read_bytes < 200_000, "{cost:?}");
    let success = vec![TxnOp::Txn(put_run(8999..9000)), TxnOp::DeleteRange(delete_run(0..8000))];
    let cost = crate::mvcc::CostWalk::of(&Op::Txn(Txn { success, ..Txn::default() })).finish(store);
    assert!(cost.read_bytes > 2_000_000, "after a put, the writer skips nothing: {cost:?}");
}

/// A count walks the keys of the buckets at the two ends of its range, on a serving thread.
#[test]
fn transactions_that_add_thousands_of_keys_leave_small_buckets() {
    let mut member = Member::new();
    for write in 0..10 {
        let keys = (0..5000).map(|n| bytes(&format!("n{:06}", write * 5000 + n)));
        let success = keys.map(|key| TxnOp::Put(Put { key, ..Put::default() })).collect();
        member.apply(Op::Txn(Txn { success, ..Txn::default() }));
    }
    member.store().check();
    let published = member.store().inner.published();
    let largest = published.counts.buckets().map(|(_, live)| live).max();
    assert!(largest <= Some(100), "a bucket has {largest:?} keys");
}

/// Checks a store with many keys and a short history, so that there are several buckets of counts.
#[test]
#[ignore = "slow; scripts/check runs it"]
fn counts_and_lists_are_right_over_many_keys() {
    let mut world = World { member: Member::new(), model: Model::default() };
    let name = |n: u32| bytes(&format!("n{:05}", n * 7919 % 3000));
    for n in 0..3000 {
        let put = Put { key: name(n), value: bytes("v"), ..Put::default() };
        world.apply(Op::Put(put));
    }
    world.member.flush();
    for n in 0..600 {
        let range = KeyRange::One(name(n * 3));
        world.apply(Op::DeleteRange(DeleteRange { range, prev_kv: false }));
        if n % 2 == 0 {
            world.apply(Op::Put(Put { key: name(n * 3), ..Put::default() }));
        }
    }
    world.apply(Op::Compact { revision: 3100, physical: false });
    world.member.flush();
    world.member.physical_compaction(100, 7);
    let check = |world: &World| {
        world.member.store().check();
        for (from, to) in [("n", "o"), ("n00100", "n02222"), ("n01", "n02"), ("a", "b")] {
            for back in [0, 1, 10, 400, 700, 800] {
                for limit in [0, 1, 100, 1000] {
                    let range = Range {
                        revision: world.model.revision - back,
                        limit,
                        ..Range::newest(KeyRange::from_wire(bytes(from), bytes(to)))
                    };
                    let expected = world.model.range(&range);
                    assert_eq!(world.member.store().range(&range), expected, "{range:?}");
                    assert_eq!(in_chunks(world.member.store(), &range), expected, "{range:?}");
                    let range = Range { sort: (SortOrder::Descend, SortTarget::Key), ..range };
                    let expected = world.model.range(&range);
                    assert_eq!(world.member.store().range(&range), expected, "{range:?}");
                    assert_eq!(in_chunks(world.member.store(), &range), expected, "{range:?}");
                }
            }
        }
    };
    check(&world);
    world.member.physical_compaction(1000, 100);
    world.member.restart();
    check(&world);
    let all = DeleteRange { range: KeyRange::all(), prev_kv: false };
    world.apply(Op::DeleteRange(all));
    for n in 0..40 {
        world.apply(Op::Put(Put { key: name(n), ..Put::default() }));
    }
    check(&world);
    world.member.restart();
    check(&world);
}

/// Reads like a server, which may pause a long read between its chunks.
fn in_chunks(store: &Store, request: &Range) -> Result<RangeOutcome, Rejection> {
    let mut read = match store.read(request)? {
        Read::Done(outcome) => return Ok(outcome),
        Read::Long(read) => read,
    };
    RangeOutcome::from_chunks(read.revision(), || read.next_chunk())
}

#[test]
fn a_long_read_keeps_its_revision_while_the_store_is_changed_and_compacted() {
    let mut member = Member::new();
    let name = |n: u32| bytes(&format!("k{n:04}"));
    for n in 0..6000 {
        let value = bytes(&format!("{}", n * 7919 % 6000));
        member.apply(Op::Put(Put { key: name(n), value, ..Put::default() }));
    }
    let all = |order, target| Range { sort: (order, target), ..Range::newest(KeyRange::all()) };
    let requests = [
        all(SortOrder::None, SortTarget::Key),
        all(SortOrder::Descend, SortTarget::Key),
        all(SortOrder::Descend, SortTarget::Value),
        Range { limit: 5, ..all(SortOrder::Ascend, SortTarget::Value) },
        Range { limit: 5000, keys_only: true, ..all(SortOrder::Ascend, SortTarget::Key) },
    ];
    let begun: Vec<_> = requests
        .iter()
        .map(|request| {
            let expected = member.store().range(request).expect("it can be read");
            let Ok(Read::Long(read)) = member.store().read(request) else {
                panic!("6000 keys are no short read");
            };
            (expected, read)
        })
        .collect();
    member.apply(Op::DeleteRange(DeleteRange { range: KeyRange::all(), prev_kv: false }));
    member.apply(Op::Compact { revision: 6002, physical: false });
    member.flush();
    assert_eq!(
        member.physical_compaction(1000, 100),
        CompactionProgress::Paused,
        "the rows are still needed"
    );
    for (expected, mut read) in begun {
        let mut fork = None;
        let read_to_end = |range: &mut dyn LongRange, fork: &mut Option<Box<dyn LongRange>>| {
            let mut kvs = Vec::new();
            loop {
                if kvs.len() > 2 && fork.is_none() {
                    *fork = Some(range.fork());
                    kvs.clear();
                }
                match range.next_chunk().expect("a compaction does not disturb the read") {
                    RangeChunk::Keys(more) => kvs.extend(more),
                    RangeChunk::End { count, more } => return (kvs, count, more),
                }
            }
        };
        let (kvs, count, more) = read_to_end(&mut *read, &mut fork);
        assert_eq!((count, more, read.revision()), (expected.count, expected.more, Revision(6001)));
        assert!(expected.kvs.ends_with(&kvs));
        let mut fork = fork.expect("the result has more than two keys");
        assert_eq!(read_to_end(&mut *fork, &mut Some(read)), (kvs, count, more));
    }
    assert_eq!(member.physical_compaction(1000, 100), CompactionProgress::Idle);
}

#[test]
fn a_long_range_after_the_writes_of_its_transaction_sees_none_that_follow() {
    let mut member = Member::new();
    for n in 0..3000 {
        member.apply(Op::Put(Put { key: bytes(&format!("k{n:04}")), ..Put::default() }));
    }
    let all = || TxnOp::Range(Range::newest(KeyRange::all()));
    let put = |key| TxnOp::Put(Put { key: bytes(key), ..Put::default() });
    let success = vec![put("a"), all(), put("b"), all()];
    let (outcome, _) = member.apply_unsettled(Op::Txn(Txn { success, ..Txn::default() }));
    let Outcome::Txn(outcome) = outcome else { panic!("{outcome:?}") };
    assert!(matches!(outcome.responses[1], OpOutcome::Later(_)));
    member.apply(Op::Compact { revision: 3002, physical: true });
    member.flush();
    assert_eq!(
        member.physical_compaction(1000, 100),
        CompactionProgress::Paused,
        "the rows are still needed"
    );
    member.apply(Op::Put(Put { key: bytes("c"), ..Put::default() }));
    let settled = outcome.settled().expect("nothing is damaged");
    let counts = settled.responses.iter().filter_map(|response| match response {
        OpOutcome::Range(range) => Some((range.count, range.kvs.len())),
        _ => None,
    });
    assert_eq!(counts.collect::<Vec<_>>(), [(3001, 3001), (3002, 3002)]);
}

#[test]
fn a_long_range_within_a_transaction_is_read_later_and_finds_what_was_there() {
    let mut member = Member::new();
    for n in 0..3000 {
        member.apply(Op::Put(Put { key: bytes(&format!("k{n:04}")), ..Put::default() }));
    }
    let sort = (SortOrder::Descend, SortTarget::Create);
    let all = Range { sort, ..Range::newest(KeyRange::all()) };
    let expected = member.store().range(&all).expect("the newest revision can be read");
    let delete = DeleteRange { range: KeyRange::all(), prev_kv: false };
    let success = vec![TxnOp::Range(all.clone()), TxnOp::DeleteRange(delete), TxnOp::Range(all)];
    let (outcome, _) = member.apply_unsettled(Op::Txn(Txn { success, ..Txn::default() }));
    let Outcome::Txn(outcome) = outcome else { panic!("{outcome:?}") };
    assert!(outcome.has_later());
    member.apply(Op::Compact { revision: 3002, physical: true });
    member.flush();
    assert_eq!(
        member.physical_compaction(1000, 100),
        CompactionProgress::Paused,
        "the rows are still needed"
    );
    let settled = outcome.settled().expect("nothing is damaged");
    assert_eq!(settled.responses[0], OpOutcome::Range(expected));
    let OpOutcome::Range(after) = &settled.responses[2] else { panic!("it sees the deletion") };
    assert_eq!((after.count, after.revision), (0, Revision(3002)));
    assert_eq!(member.physical_compaction(1000, 100), CompactionProgress::Idle);
}

#[test]
fn a_transaction_that_only_reads_holds_little_of_a_large_response() {
    let mut member = Member::new();
    for key in ["a", "b", "c"] {
        member.apply(Op::Put(Put {
            key: bytes(key),
            value: vec![0; 1 << 20].into(),
            ..Put::default()
        }));
    }
    let reads =
        [KeyRange::all(), KeyRange::One(bytes("a"))].map(|it| TxnOp::Range(Range::newest(it)));
    let txn = Txn { success: reads.into_iter().cycle().take(10).collect(), ..Txn::default() };
    let outcome = member.store().txn_read_only(&txn).expect("it can be read");
    assert_eq!(outcome.data_bytes(), 0, "the first batch of the span has used the allowance");
    assert_eq!(outcome.settled().expect("nothing is damaged").data_bytes() >> 20, 20);
}

#[test]
fn a_very_long_deletion_leaves_its_events_to_the_history() {
    let mut member = Member::new();
    let name = |n: u32| bytes(&format!("k{n:05}"));
    for first in (0..10_000).step_by(1000) {
        let put = |n| TxnOp::Put(Put { key: name(n), value: bytes("v"), ..Put::default() });
        let success = (first..first + 1000).map(put).collect();
        member.apply(Op::Txn(Txn { success, ..Txn::default() }));
    }
    let range = KeyRange::from_wire(name(1000), name(9000));
    let delete = TxnOp::DeleteRange(DeleteRange { range, prev_kv: true });
    let put = TxnOp::Put(Put { key: name(20), ..Put::default() });
    let (outcome, events) =
        member.apply(Op::Txn(Txn { success: vec![put, delete], ..Txn::default() }));
    let Outcome::Txn(outcome) = outcome else { panic!("{outcome:?}") };
    let OpOutcome::DeleteRange { deleted, prevs, .. } = &outcome.responses[1] else {
        panic!("{outcome:?}")
    };
    assert_eq!((*deleted, prevs.len(), &prevs[7999].key), (8000, 8000, &name(8999)));
    let history = member.store().history(Revision(12), Budget::default()).expect("it is readable");
    let told = &history.revisions[0].1;
    assert_eq!((history.revisions.len(), told.len()), (1, 8001));
    assert!(events.is_empty(), "the writer has kept the events");
    for (sub, n) in (1..).zip(1000..9000) {
        let prev = Some(mainstay_command::RowId::new(Revision((2 + n / 1000).into()), n % 1000));
        assert_eq!(
            told[sub as usize],
            Event::Delete { key: name(n), revision: Revision(12), sub, prev }
        );
    }
    member.store().check();
    member.restart();
    assert_eq!(member.store().live_keys(), 2000);
    let (_, events) = member.apply(Op::Put(Put { key: name(5000), ..Put::default() }));
    assert!(matches!(&events[..], [Event::Put { prev: Some(_), kv, .. }] if kv.version == 1));
}

#[test]
fn a_read_below_the_compaction_is_told_so() {
    let mut member = Member::new();
    for _ in 0..5 {
        member.apply(Op::Put(Put { key: bytes("k"), ..Put::default() }));
    }
    member.apply(Op::Compact { revision: 4, physical: false });
    let at = |revision| Range { revision, ..Range::newest(KeyRange::all()) };
    assert_eq!(member.store().range(&at(3)), Err(Rejection::Compacted(Revision(4))));
    assert!(member.store().range(&at(4)).is_ok());
    assert_eq!(member.store().range(&at(7)), Err(Rejection::FutureRevision));
}
