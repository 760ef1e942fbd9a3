//! Hashes that a real etcd (3.4.23) returned for these operations. This version does not remember
//! hashes of compactions, and it rejects the compact revision itself. So the tests only use later
//! revisions, for which all versions agree.

use mainstay_command::{
    Compare, CompareResult, CompareTarget, DeleteRange, KeyRange, Op, Operand, Outcome, Put, Txn,
    TxnOp,
};
use mainstay_types::Revision;

use super::{Member, bytes};
use crate::mvcc::CompactionProgress;

fn put(key: &str, value: &str) -> Put {
    Put { key: bytes(key), value: bytes(value), ..Put::default() }
}

fn delete(key: &str) -> DeleteRange {
    DeleteRange { range: KeyRange::One(bytes(key)), prev_kv: false }
}

fn check(member: &Member, compact: i64, hashes: &[(i64, u32)]) {
    for &(revision, expected) in hashes {
        let hash = member.store().hash_kv(revision).expect("the revision can be hashed");
        assert_eq!((hash.hash, hash.compact_revision), (expected, compact), "at {revision}");
    }
}

#[test]
fn hashes_are_those_of_a_real_etcd() {
    let mut member = Member::new();
    member.apply(Op::Put(put("a", "1")));
    member.apply(Op::Put(put("b", "2")));
    member.apply(Op::Put(put("a", "3")));
    member.apply(Op::DeleteRange(delete("a")));
    member.apply(Op::Put(put("a", "4")));
    let compare = Compare {
        range: KeyRange::One(bytes("b")),
        result: CompareResult::Greater,
        target: CompareTarget::Version,
        operand: Operand::Version(0),
    };
    let success =
        vec![TxnOp::Put(put("c", "5")), TxnOp::DeleteRange(delete("b")), TxnOp::Put(put("d", "6"))];
    let txn = Txn { compares: vec![compare], success, failure: vec![] };
    let (outcome, _) = member.apply(Op::Txn(txn));
    assert!(matches!(outcome, Outcome::Txn(outcome) if outcome.succeeded));
    member.apply(Op::Put(put("e", "7")));
    let before = [
        (0, 3_857_801_869),
        (1, 1_084_519_789),
        (2, 2_587_454_935),
        (3, 1_827_592_406),
        (4, 2_069_675_932),
        (5, 1_346_927_904),
        (6, 243_047_511),
        (7, 190_214_752),
        (8, 3_857_801_869),
    ];
    check(&member, -1, &before);
    let after = |member: &mut Member, compact, hashes: &[(i64, u32)]| {
        member.apply(Op::Compact { revision: compact, physical: false });
        check(member, compact, hashes);
        member.flush();
        member.physical_compaction(2, 3);
        check(member, compact, hashes);
        member.physical_compaction(1000, 1000);
        assert_eq!(member.store().finished_compaction().map(|done| done.0), Some(compact));
        check(member, compact, hashes);
    };
    let hashes = [
        (0, 1_911_997_797),
        (5, 2_051_293_682),
        (6, 1_255_909_052),
        (7, 2_033_646_768),
        (8, 1_911_997_797),
    ];
    after(&mut member, 4, &hashes);
    after(&mut member, 5, &[(0, 1_446_415_587), (6, 3_059_177_743), (7, 686_483_103)]);
    after(&mut member, 7, &[(0, 1_894_835_213), (8, 1_894_835_213)]);
    let all = DeleteRange { range: KeyRange::all(), prev_kv: false };
    let (outcome, _) = member.apply(Op::DeleteRange(all));
    assert!(matches!(outcome, Outcome::DeleteRange { deleted: 4, .. }));
    check(&member, 7, &[(0, 1_938_573_589), (8, 1_894_835_213), (9, 1_938_573_589)]);
    member.restart();
    check(&member, 7, &[(9, 1_938_573_589)]);
}

/// Issue: right after a compaction, HashKV returned the hash of a state that never existed.
/// Physical compaction counted as complete before its transaction was committed, so rows that still
/// existed were hashed.
#[test]
fn a_step_of_a_compaction_keeps_few_long_keys_in_memory() {
    let mut member = Member::new();
    let key = "k".repeat(300_000);
    for _ in 0..12 {
        member.apply(Op::Put(put(&key, "v")));
        member.apply(Op::DeleteRange(delete(&key)));
    }
    member.apply(Op::Compact { revision: member.store().revision().0, physical: false });
    member.flush();
    let store = member.store();
    while store.compaction_pending() {
        store.storage().maintenance(|txn| store.compaction_step(txn, 1000)).unwrap().unwrap();
        assert!(store.take_removed() <= 8);
    }
}

#[test]
fn the_hash_is_the_same_at_every_moment_of_the_compaction() {
    let mut member = Member::new();
    for round in 0..4 {
        for key in ["a", "b", "c"] {
            member.apply(Op::Put(put(key, &round.to_string())));
        }
        member.apply(Op::DeleteRange(delete("b")));
    }
    let newest = member.store().revision().0;
    for compact in [newest - 5, newest - 1] {
        member.apply(Op::Compact { revision: compact, physical: false });
        let store = member.store();
        let hashes =
            || [0, compact, compact + 1, newest].map(|revision| store.hash_kv(revision).ok());
        let wanted = hashes();
        member.flush();
        let mut more = true;
        while more {
            let step = store.storage().maintenance(|txn| {
                // Two steps in one transaction. Others see their effect on physical compaction
                // before the commit.
                for _ in 0..2 {
                    let progress = store.compaction_step(txn, 3).expect("nothing is damaged");
                    assert_eq!(hashes(), wanted, "while r{compact} is physically compacted");
                    more = progress == CompactionProgress::More;
                }
            });
            step.expect("the transaction commits");
            assert_eq!(hashes(), wanted, "between steps of r{compact}");
        }
        assert_eq!(store.finished_compaction().map(|done| done.0), Some(compact));
    }
}

/// Issue: a compaction's rows were deleted without its hash, because ten later compactions existed,
/// but the tenth was not durable yet. After a crash, the tenth was gone, and the first one needed
/// its hash again. All members stopped with "the store has no row for revision r2" and could not
/// start again (seed 210008405).
#[test]
fn a_compaction_is_forgotten_only_when_ten_later_ones_are_durable() {
    let mut member = Member::new();
    for value in 0..20 {
        member.apply(Op::Put(put("a", &value.to_string())));
    }
    let compact = |member: &mut Member, revision| {
        member.apply(Op::Compact { revision, physical: false });
    };
    (4..14).for_each(|revision| compact(&mut member, revision));
    member.flush();
    compact(&mut member, 14);
    // Enough steps to reach the rows of the first compaction, if it counted as forgotten, but not
    // enough to delete all of them.
    assert_eq!(member.physical_compaction(1, 3), CompactionProgress::More);
    // The data that was not durable is gone, and physical compaction may run before it is applied
    // again.
    member.stop();
    member.open();
    assert_eq!(member.physical_compaction(1000, 1000), CompactionProgress::Idle);
    assert_eq!(member.store().finished_compaction(), Some(Revision(13)));
}
