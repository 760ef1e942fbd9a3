//! A damaged store must report the damage and must not serve damaged data.

use mainstay_command::{
    Command, DeleteRange, KeyRange, Op, Outcome, Put, Range, Rejection, RequestId, RowId,
};
use mainstay_raft::{Entry, Payload};
use mainstay_storage::{Storage, Table};
use mainstay_types::{Index, LeaseId, Revision, Term};

use super::{Member, bytes};
use crate::machine::{Machine, MachineOptions};
use crate::mvcc::{Budget, Corruption, StoreError};

fn put(key: &str, value: &str) -> Op {
    Op::Put(Put { key: bytes(key), value: bytes(value), ..Put::default() })
}

/// Writes some keys, makes them durable, and lets `harm` change one stored value.
fn harmed(table: Table, nth: usize, harm: impl Fn(&mut Vec<u8>)) -> Member {
    let mut member = Member::new();
    for (key, value) in [("a", "1"), ("b", "2"), ("a", "3"), ("c", "4")] {
        member.apply(put(key, value));
    }
    member.flush();
    let (key, mut value) = {
        let view = member.store().storage().view();
        let unbounded = std::ops::Bound::Unbounded;
        let (key, value) = view.scan(table, unbounded, unbounded).nth(nth).expect("an entry");
        (key.to_vec(), value.to_vec())
    };
    harm(&mut value);
    let write = |txn: &mut mainstay_storage::WriteTxn<'_>| match value.is_empty() {
        true => txn.delete(table, &key),
        false => txn.put(table, &key, &value),
    };
    member.store().storage().maintenance(write).expect("the transaction commits");
    member
}

fn flip(value: &mut Vec<u8>) {
    let last = value.len() - 1;
    value[last] ^= 1;
}

fn one(key: &str) -> KeyRange {
    KeyRange::One(bytes(key))
}

fn everything() -> Range {
    Range::newest(KeyRange::all())
}

#[test]
fn a_corrupt_row_is_rejected_by_every_read_and_reported_once() {
    let member = harmed(Table::Rows, 1, flip);
    let store = member.store();
    assert!(store.range(&Range::newest(KeyRange::One(bytes("a")))).is_ok());
    assert_eq!(store.damage(), None);
    assert_eq!(store.range(&everything()), Err(Rejection::Damaged));
    assert_eq!(store.get(b"b"), Err(Rejection::Damaged));
    assert_eq!(store.history(Revision(2), Budget::default()), Err(Rejection::Damaged));
    assert_eq!(store.hash_kv(0), Err(Rejection::Damaged));
    assert!(matches!(store.damage(), Some(Corruption::Row(id)) if id.main == Revision(3)));
}

#[test]
fn a_missing_row_is_noticed() {
    let member = harmed(Table::Rows, 1, Vec::clear);
    let store = member.store();
    assert_eq!(store.range(&everything()), Err(Rejection::Damaged));
    assert!(matches!(store.damage(), Some(Corruption::MissingRow(_))));
    let member = harmed(Table::Rows, 1, Vec::clear);
    assert_eq!(member.store().history(Revision(2), Budget::default()), Err(Rejection::Damaged));
    assert_eq!(member.store().damage(), Some(&Corruption::MissingRevision(Revision(3))));
    let member = harmed(Table::Rows, 3, Vec::clear);
    assert_eq!(member.store().history(Revision(2), Budget::default()), Err(Rejection::Damaged));
}

#[test]
fn a_missing_row_in_the_history_of_a_key_is_noticed() {
    let member = harmed(Table::Rows, 0, Vec::clear);
    let store = member.store();
    assert!(store.range(&everything()).is_ok(), "nothing of the present is missing");
    let past = Range { revision: 2, ..everything() };
    assert_eq!(store.range(&past), Err(Rejection::Damaged));
}

#[test]
fn a_damaged_link_leads_to_no_other_version_or_key() {
    // `a` has the revisions 2, 4 and 6, and `b` has those that follow them.
    for prev in 1..=8 {
        let mut member = Member::new();
        for (key, value) in ["a", "b"].iter().cycle().zip(["2", "3", "4", "5", "6", "7"]) {
            member.apply(put(key, value));
        }
        member.flush();
        let store = member.store();
        let id = crate::mvcc::codec::row_key(RowId::new(Revision(6), 0));
        let mut row = store.storage().view().get(Table::Rows, &id).expect("it exists").to_vec();
        assert_eq!(std::mem::replace(&mut row[6], prev), 4, "this is the link");
        store.storage().maintenance(|txn| txn.put(Table::Rows, &id, &row)).expect("written");
        let found = store.range(&Range { revision: 3, ..Range::newest(one("a")) });
        let expected = if prev == 4 { Ok(bytes("2")) } else { Err(Rejection::Damaged) };
        assert_eq!(found.map(|it| it.kvs[0].value.clone()), expected, "{prev}");
    }
}

/// Compacts the store, deletes one row, and reads at the compact revision.
#[test]
fn a_row_that_compaction_keeps_is_missed() {
    let compacted = |harm: Option<(i64, Table)>| {
        let mut member = Member::new();
        for (key, value) in [("a", "1"), ("b", "2"), ("c", "3")] {
            member.apply(put(key, value));
        }
        member.apply(Op::DeleteRange(DeleteRange { range: one("b"), prev_kv: false }));
        member.apply(Op::Compact { revision: 5, physical: false });
        member.flush();
        member.physical_compaction(100, 10);
        // A second compaction removes the tombstone of `b`.
        member.apply(put("d", "4"));
        member.apply(Op::Compact { revision: 6, physical: false });
        // Physical compaction has not deleted the tombstone yet, so the new row of `b` names it as
        // its previous row.
        for key in ["a", "b"] {
            member.apply(put(key, "5"));
        }
        member.flush();
        member.physical_compaction(100, 10);
        if let Some((main, table)) = harm {
            let row = crate::mvcc::codec::row_key(RowId::new(Revision(main), 0));
            let storage = member.store().storage();
            storage.maintenance(|txn| txn.delete(table, &row)).expect("deleted");
        }
        member
    };
    let past = Range { revision: 6, ..everything() };
    let member = compacted(None);
    let found = member.store().range(&past).expect("nothing is missing");
    assert_eq!(found.kvs.len(), 3, "`b` was deleted, and all its rows then are gone");
    assert!(member.store().hash_kv(0).is_ok() && member.store().hash_kv(7).is_ok());

    // First the old row of `a`, which only the newer row of `a` names. Then the row of `c`, which
    // only the index names.
    let member = compacted(Some((2, Table::Rows)));
    assert!(member.store().range(&everything()).is_ok(), "nothing of the present is missing");
    assert_eq!(member.store().range(&past), Err(Rejection::Damaged));
    assert!(matches!(member.store().damage(), Some(Corruption::MissingRow(id)) if id.main.0 == 2));
    for (main, revision) in [(2, 0), (2, 7), (4, 0), (4, 7), (6, 0)] {
        let member = compacted(Some((main, Table::Rows)));
        assert_eq!(member.store().hash_kv(revision), Err(Rejection::Damaged), "{main}, {revision}");
        assert!(matches!(member.store().damage(), Some(Corruption::Live { counted: 4, .. })));
    }
}

#[test]
fn a_hash_misses_a_revision() {
    for nth in 0..4 {
        let member = harmed(Table::Rows, nth, Vec::clear);
        let missing = Revision(2 + i64::try_from(nth).expect("few"));
        assert_eq!(member.store().hash_kv(0), Err(Rejection::Damaged));
        assert_eq!(member.store().damage(), Some(&Corruption::MissingRevision(missing)));
    }
}

#[test]
fn a_walk_misses_a_key_of_the_index() {
    for nth in 0..3 {
        let missed = Some(&Corruption::Live { found: 2, counted: 3 });
        let member = harmed(Table::Keys, nth, Vec::clear);
        assert_eq!(member.store().range(&everything()), Err(Rejection::Damaged));
        assert_eq!(member.store().damage(), missed);
        for revision in [2, 3, 4] {
            let member = harmed(Table::Keys, nth, Vec::clear);
            let past = Range { revision, ..everything() };
            assert_eq!(member.store().range(&past), Err(Rejection::Damaged));
        }
    }
}

#[test]
fn a_store_without_its_newest_row_does_not_open() {
    let mut member = harmed(Table::Rows, 3, Vec::clear);
    member.stop();
    let storage = Storage::open(member.dir(), super::options()).expect("the tables open");
    let opened = crate::mvcc::Store::open(storage);
    let missing = Corruption::MissingRevision(Revision(5));
    assert!(matches!(opened, Err(StoreError::Corruption(damage)) if damage == missing));
}

#[test]
fn a_corrupt_index_entry_is_noticed() {
    let member = harmed(Table::Keys, 0, flip);
    assert_eq!(member.store().get(b"a"), Err(Rejection::Damaged));
    assert!(matches!(member.store().damage(), Some(Corruption::Key(key)) if key[..] == *b"a"));
}

#[test]
fn applying_over_damage_poisons_the_store_and_reading_does_not() {
    let member = harmed(Table::Keys, 0, flip);
    assert_eq!(member.store().get(b"a"), Err(Rejection::Damaged));
    assert_eq!(member.store().storage().poisoned(), None);
    assert!(fail_to_apply(&member).contains("entry for key"));
}

/// Applies a put of `a` between two others, and returns the error.
fn fail_to_apply(member: &Member) -> String {
    let storage = member.store().storage();
    let mut machine = Machine::open(storage.clone(), MachineOptions::default()).expect("it opens");
    let before = machine.applied().index.0;
    let entries = [(1, "c"), (2, "a"), (3, "c")].map(|(n, key)| {
        let command = Command::unmarked(RequestId::anonymous(n), put(key, "5"));
        Entry {
            term: Term(9),
            index: Index(before + n),
            payload: Payload::Command(command.encode()),
        }
    });
    let (applied, done) = machine.apply_inline(&entries);
    assert!(done == 0 && applied.outcomes.is_empty() && applied.events.is_empty());
    assert!(storage.applied().index < entries[1].index);
    assert!(storage.poisoned().is_some() && storage.damage().is_some());
    machine.try_apply(&entries[0]).expect_err("the store is damaged").to_string()
}

#[test]
fn damage_ends_a_physical_compaction_but_not_the_writes() {
    let mut member = harmed(Table::Rows, 1, flip);
    member.apply(Op::Compact { revision: 5, physical: false });
    member.flush();
    let store = member.store().clone();
    let step = store.storage().maintenance(|txn| store.compaction_step(txn, 100));
    assert!(matches!(step, Ok(Err(_))) && store.compaction_pending());
    member.apply(put("d", "5"));
    member.flush();
    assert!(store.storage().damage().is_some() && store.storage().poisoned().is_none());
}

#[test]
fn a_store_with_corrupt_facts_does_not_open() {
    for table in [Table::Counts, Table::Meta] {
        // The first rows of `Meta` belong to the storage.
        let nth = if table == Table::Meta { 2 } else { 0 };
        let mut member = harmed(table, nth, flip);
        member.stop();
        let storage = Storage::open(member.dir(), super::options()).expect("the tables open");
        let opened = crate::mvcc::Store::open(storage);
        let error = opened.map(drop).expect_err("it is damaged");
        let is_corruption =
            matches!(error, StoreError::Storage(mainstay_storage::StorageError::Corruption(_)));
        assert!(
            is_corruption || matches!(error, StoreError::Corruption(_)),
            "{table:?}: {error:?}"
        );
    }
}

#[test]
fn an_empty_key_is_rejected_at_apply() {
    let mut member = Member::new();
    let (outcome, events) = member.apply(put("", "v"));
    assert_eq!(outcome, Outcome::Rejected(Rejection::KeyNotProvided, Revision(1)));
    assert!(events.is_empty());
    let unknown = Put { key: bytes("k"), lease: LeaseId(-7), ..Put::default() };
    let (outcome, _) = member.apply(Op::Put(unknown));
    assert_eq!(outcome, Outcome::Rejected(Rejection::LeaseNotFound, Revision(1)));
}

#[test]
fn a_key_from_a_later_state_stops_the_member() {
    let later = harmed(Table::Keys, 0, |_| {});
    let state =
        later.store().storage().view().get(Table::Keys, b"a").expect("it exists").to_bytes();
    let member = Member::new();
    let write = |txn: &mut mainstay_storage::WriteTxn<'_>| txn.put(Table::Keys, b"a", &state);
    member.store().storage().maintenance(write).expect("the transaction commits");
    assert!(fail_to_apply(&member).contains("has row r4.0, but the next row is r3.0"));
}

/// A lack of reader slots stands in for a failed write of the meta page, which has the same effect.
#[test]
fn a_store_that_lmdb_refuses_to_read_is_not_called_corrupt() {
    let member = harmed(Table::Rows, 1, |_| {});
    let store = member.store();
    let storage = member.store().storage();
    let mut machine = Machine::open(storage.clone(), MachineOptions::default()).expect("it opens");
    let views = std::iter::repeat_with(|| storage.view()).take(100_000);
    let _open = Vec::from_iter(views.take_while(|_| storage.poisoned().is_none()));
    assert_eq!(store.range(&everything()), Err(Rejection::Unreadable));
    assert_eq!(store.hash_kv(0), Err(Rejection::Unreadable));

    let command = Command::unmarked(RequestId::anonymous(1), put("a", "5"));
    let entry = Entry {
        term: Term(9),
        index: Index(machine.applied().index.0 + 1),
        payload: Payload::Command(command.encode()),
    };
    let error = machine.try_apply(&entry).expect_err("the put must read its key").to_string();
    assert!(error.starts_with("the store cannot be read"), "{error}");
    assert_eq!(storage.damage(), None);
}
