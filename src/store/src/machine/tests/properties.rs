//! Random logs. Two machines that differ in all local conditions must have the same state, and a
//! replay after a crash must lead to the same state again.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_command::{
    AlarmAction, Compare, CompareResult, CompareTarget, DeleteRange, Event, KeyRange, LeaseMark,
    LeaseRemaining, Op, Operand, Put, Range, Txn, TxnOp,
};
use mainstay_raft::{Entry, Payload};
use mainstay_types::{Index, LeaseId, NodeId, Term};
use proptest::prelude::*;

use super::super::{Applied, Changes, Machine, conf};
use super::{World, bytes, command};
use crate::cluster::{Change, Member};
use crate::mvcc::CompactionProgress;

/// An entry before its index is known.
#[derive(Clone, Debug)]
enum Draft {
    Op(Op),
    Conf(Change),
    Empty,
    /// The first entry of a new leader.
    NewTerm,
}

fn any_key() -> impl Strategy<Value = Bytes> {
    prop_oneof![4 => "[a-e]", 1 => "[a-e]{600}"].prop_map(|s| bytes(&s))
}

fn any_time() -> impl Strategy<Value = u64> {
    prop_oneof![9 => 0..20_000u64, 1 => any::<u64>()]
}

fn any_lease() -> impl Strategy<Value = LeaseId> {
    prop_oneof![3 => Just(0), 4 => 1..4i64, 1 => Just(-1)].prop_map(LeaseId)
}

fn any_put() -> impl Strategy<Value = Put> {
    (any_key(), "[v-z]{0,3}", any_lease(), prop::bool::weighted(0.1), prop::bool::weighted(0.1))
        .prop_map(|(key, value, lease, ignore_value, ignore_lease)| Put {
            key,
            value: if ignore_value { Bytes::new() } else { bytes(&value) },
            lease: if ignore_lease { LeaseId(0) } else { lease },
            prev_kv: true,
            ignore_value,
            ignore_lease,
        })
}

fn any_delete() -> impl Strategy<Value = DeleteRange> {
    (any_key(), prop_oneof![2 => Just(Bytes::new()), 1 => any_key()])
        .prop_map(|(key, end)| DeleteRange { range: KeyRange::from_wire(key, end), prev_kv: true })
}

fn any_txn() -> impl Strategy<Value = Txn> {
    let op = prop_oneof![3 => any_put().prop_map(TxnOp::Put), 2 =>
        any_delete().prop_map(TxnOp::DeleteRange)];
    let ops = prop::collection::vec(op, 0..4);
    (any_key(), 0..3i64, ops.clone(), ops).prop_map(|(key, version, success, failure)| Txn {
        compares: vec![Compare {
            range: KeyRange::One(key),
            result: CompareResult::Greater,
            target: CompareTarget::Version,
            operand: Operand::Version(version),
        }],
        success,
        failure,
    })
}

fn any_draft() -> impl Strategy<Value = Draft> {
    let member = (1..6u64).prop_map(NodeId);
    let mark = 0..60u64;
    let term = (1..4u64).prop_map(Term);
    let op = prop_oneof![
        10 => any_put().prop_map(Op::Put),
        4 => any_delete().prop_map(Op::DeleteRange),
        5 => any_txn().prop_map(Op::Txn),
        2 => (0..60i64).prop_map(|revision| Op::Compact { revision, physical: false }),
        4 => (any_lease(), 0..20i64).prop_map(|(id, ttl)| Op::LeaseGrant { id, ttl }),
        2 => any_lease().prop_map(|id| Op::LeaseRevoke { id }),
        3 => (term.clone(), prop::collection::vec((any_lease(), mark.clone()), 0..4)).prop_map(
            |(term, marks)| Op::LeaseExpire {
                term,
                leases: marks.into_iter().map(|(id, mark)| LeaseMark { id, mark }).collect(),
            }
        ),
        3 => (term, any_lease(), mark, any_time(), any_time()).prop_map(
            |(term, id, mark, time_millis, remaining_millis)| {
                let leases = vec![LeaseRemaining { id, mark, remaining_millis }];
                Op::LeaseCheckpoint { term, time_millis, leases }
        }),
        1 => (0..3u8, 0..3i32).prop_map(|(action, alarm)| Op::Alarm {
            action: [AlarmAction::Get, AlarmAction::Activate, AlarmAction::Deactivate]
                [usize::from(action)],
            member: 1,
            alarm,
        }),
        2 => Just(Op::Alarm { action: AlarmAction::Deactivate, member: 1, alarm: 1 }),
        2 => Just(Op::Alarm { action: AlarmAction::Deactivate, member: 1, alarm: 2 }),
        1 => member.clone().prop_map(|member| Op::MemberAttributes {
            member,
            name: format!("m{}", member.0),
            client_urls: vec![],
        }),
        1 => (member.clone(),
            1..3u64).prop_map(|(member, store_id)| Op::MemberStoreSet { member, store_id }),
        1 => (0..9u64).prop_map(|n| Op::ClusterVersionSet { version: format!("3.{n}.0") }),
        2 => (0..12u64).prop_map(|n| Op::DowngradeSet {
            target: (n < 9).then(|| format!("3.{n}.0")),
        }),
    ];
    let url = |n: u64| vec![format!("http://m{n}")];
    let change = (member, 0..5u8, 1..6u64).prop_map(move |(id, kind, n)| match kind {
        0 | 1 => {
            let learner = kind == 1;
            Change::Add {
                member: Member { learner, ..Member::new(id, url(n)) },
                learners_max: None,
            }
        }
        2 => Change::Promote(id),
        3 => Change::Remove(id),
        _ => Change::Update { id, peer_urls: url(n) },
    });
    prop_oneof![
        30 => op.prop_map(Draft::Op),
        4 => change.prop_map(Draft::Conf),
        1 => Just(Draft::Empty),
        1 => Just(Draft::NewTerm),
    ]
}

/// Mostly operations that may share a commit. Their transactions read what earlier entries have
/// written, also at older revisions, and some of them are rejected after their first changes.
fn any_draft_of_a_group() -> impl Strategy<Value = Draft> {
    let key = || "[a-c]".prop_map(|key| bytes(&key));
    let put = || {
        (key(), any_put(), prop::bool::weighted(0.9)).prop_map(|(key, put, keeps_lease)| Put {
            key,
            lease: if keeps_lease { LeaseId(0) } else { put.lease },
            ..put
        })
    };
    let one = || key().prop_map(KeyRange::One);
    let read = (one(), prop_oneof![Just(0), 1..100i64]);
    let op = prop_oneof![
        8 => put().prop_map(TxnOp::Put),
        4 => read.prop_map(|(key, revision)| TxnOp::Range(Range { revision,
            ..Range::newest(key) })),
        1 => one().prop_map(|range| TxnOp::DeleteRange(DeleteRange { range, prev_kv: true })),
    ];
    let ops = prop::collection::vec(op, 0..4);
    let txn = (one(), "[v-z]", ops.clone(), ops).prop_map(|(range, value, success, failure)| {
        let result = CompareResult::Less;
        let target = CompareTarget::Value;
        let operand = Operand::Value(bytes(&value));
        Txn { compares: vec![Compare { range, result, target, operand }], success, failure }
    });
    let undone = (put(), key()).prop_map(|(put, key)| {
        let delete = DeleteRange { range: KeyRange::One(key.clone()), prev_kv: false };
        let keep = Put { key, ignore_value: true, ..Put::default() };
        let success = vec![TxnOp::Put(put), TxnOp::DeleteRange(delete), TxnOp::Put(keep)];
        Txn { success, ..Txn::default() }
    });
    prop_oneof![
        10 => put().prop_map(|put| Draft::Op(Op::Put(put))),
        10 => txn.prop_map(|txn| Draft::Op(Op::Txn(txn))),
        2 => undone.prop_map(|txn| Draft::Op(Op::Txn(txn))),
        2 => any_draft(),
    ]
}

pub(super) fn any_log(len: usize) -> impl Strategy<Value = Vec<Entry>> {
    log_of(any_draft(), len)
}

fn log_of(draft: impl Strategy<Value = Draft>, len: usize) -> impl Strategy<Value = Vec<Entry>> {
    prop::collection::vec(draft, 1..len).prop_map(|drafts| {
        let mut term = Term(1);
        let mut grants: BTreeMap<LeaseId, u64> = BTreeMap::new();
        let entry = |(index, draft): (u64, Draft)| {
            let payload = match draft {
                Draft::Empty => Payload::Empty,
                Draft::NewTerm => {
                    term = term.next();
                    Payload::Empty
                }
                Draft::Conf(change) => Payload::ConfChange(conf::conf_change(
                    &change,
                    Some(mainstay_command::RequestId::anonymous(index)),
                )),
                Draft::Op(mut op) => {
                    // In half of the cases, use the entry that granted the lease last.
                    let fit = |id: LeaseId, mark: &mut u64| {
                        if (*mark).is_multiple_of(2) {
                            *mark = grants.get(&id).copied().unwrap_or(*mark);
                        }
                    };
                    match &mut op {
                        Op::LeaseExpire { leases, .. } => {
                            leases.iter_mut().for_each(|l| fit(l.id, &mut l.mark))
                        }
                        Op::LeaseCheckpoint { leases, .. } => {
                            leases.iter_mut().for_each(|l| fit(l.id, &mut l.mark));
                        }
                        Op::LeaseGrant { id, .. } => {
                            grants.entry(*id).or_insert(index);
                        }
                        Op::LeaseRevoke { id } => {
                            grants.remove(id);
                        }
                        _ => {}
                    }
                    command(index, op)
                }
            };
            Entry { term, index: Index(index), payload }
        };
        (1..).zip(drafts).map(entry).collect()
    })
}

/// Returns all results that the driver gets as text. The size of the batches does not matter.
pub(super) fn told(applied: &[Applied]) -> Vec<String> {
    let mut lines = Vec::new();
    for part in applied {
        lines.extend(part.events.iter().map(|(revision, changes)| match changes {
            Changes::Unlisted(it) => format!("{revision}: -{} +{}", it.keys, it.put_bytes),
            // Any revision with a deletion may be unlisted on another member.
            Changes::Listed(events) if events.iter().any(|e| matches!(e, Event::Delete { .. })) => {
                let (keys, put_bytes) = events.iter().fold((0, 0), |sum, event| match event {
                    Event::Put { kv, .. } => (sum.0, sum.1 + kv.key.len() + kv.value.len()),
                    Event::Delete { .. } => (sum.0 + 1, sum.1),
                });
                format!("{revision}: -{keys} +{put_bytes}")
            }
            Changes::Listed(events) => format!("{revision}: {events:?}"),
        }));
    }
    for part in applied {
        lines.extend(part.outcomes.iter().map(|outcome| format!("{outcome:?}")));
    }
    for part in applied {
        lines.extend(part.conf.iter().map(|conf| format!("{conf:?}")));
    }
    for part in applied {
        lines.extend(part.leases.iter().map(|change| format!("{change:?}")));
    }
    lines
}

/// Returns everything that a client can find out about a state: the hashes at all readable
/// revisions, and the tables.
pub(super) fn dump(machine: &Machine) -> Vec<String> {
    let reader = machine.reader();
    let store = reader.store();
    let mut lines = vec![
        format!("{} {} {:?}", reader.applied(), store.revision(), store.compact_revision()),
        format!("{:?} {:?} {:?}", reader.leases(), reader.alarms(), reader.members()),
        format!("{:?} {}", machine.conf_state(), store.live_keys()),
    ];
    for lease in reader.leases() {
        lines.push(format!("{:?}", reader.lease_keys(lease.id)));
    }
    for revision in 0..=store.revision().0 {
        lines.push(format!("{revision}: {:?}", store.hash_kv(revision)));
    }
    lines
}

/// Reads the keys that the outcomes have left for later, so that they no longer keep the store
/// open.
pub(super) fn settled(mut applied: Applied) -> Applied {
    applied.outcomes = applied.outcomes.into_iter().map(|(id, it)| (id, it.settled())).collect();
    applied
}

pub(super) fn physical_compaction(world: &mut World, rows: usize) {
    let machine = world.machine();
    let store = machine.reader().store();
    let progress = machine.storage().maintenance(|txn| store.compaction_step(txn, rows)).unwrap();
    assert!(
        matches!(progress, Ok(CompactionProgress::Idle | CompactionProgress::More)),
        "{progress:?}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 10))]

    /// One machine applies entry by entry and keeps everything in memory. The other one applies
    /// batches, flushes, compacts physically, converts its store, and is restarted at any time.
    /// Their results must be equal.
    #[test]
    fn machines_that_differ_in_everything_local_agree(
        log in any_log(60),
        local in prop::collection::vec((1..5usize, 0..6u8), 60),
    ) {
        let mut calm = World::new();
        calm.log = log.clone();
        let calm_told: Vec<Applied> =
            log.chunks(1).map(|entry| settled(calm.machine().apply(entry))).collect();
        calm.machine().check();

        let mut busy = World::new();
        busy.log = log.clone();
        let mut busy_told = Vec::new();
        let mut rest = &log[..];
        for (batch, disturbance) in local {
            let (now, later) = rest.split_at(batch.min(rest.len()));
            rest = later;
            // Without a cache, a deletion spills after each key.
            busy.machine().storage().fit_caches([0, 1000, 1 << 20][batch % 3]);
            busy_told.push(settled(busy.machine().apply(now)));
            match disturbance {
                0 => {
                    busy.flush();
                }
                1 => {
                    busy.flush();
                    physical_compaction(&mut busy, 3);
                }
                2 => physical_compaction(&mut busy, 100),
                3 => {
                    // The results of replayed entries were already reported before the restart, so
                    // drop them here.
                    let applied = busy.machine().applied().index;
                    busy.crash();
                    let applied = usize::try_from(applied.0).unwrap();
                    busy.machine().apply(&log[..applied]);
                }
                4 => busy.machine().storage().set_block_bytes(64),
                _ => {}
            }
        }
        prop_assert!(rest.is_empty(), "the batches take the whole log");
        busy.machine().check();
        prop_assert_eq!(told(&busy_told), told(&calm_told));
        prop_assert_eq!(dump(busy.machine()), dump(calm.machine()));
        // Compare again after physical compaction is complete.
        busy.flush();
        for _ in 0..20 {
            physical_compaction(&mut busy, 50);
        }
        prop_assert_eq!(dump(busy.machine()), dump(calm.machine()));
    }

    /// The size of a page decides which entries share a commit. No client may notice it, also in
    /// old values and counts.
    #[test]
    fn entries_in_a_group_have_the_effect_of_single_ones(
        log in log_of(any_draft_of_a_group(), 200),
        page in 2..200usize,
    ) {
        let results = [1, page].map(|page| {
            let mut world = World::new();
            let applied: Vec<_> =
                log.chunks(page).map(|page| settled(world.machine().apply(page))).collect();
            world.machine().check();
            let store = world.machine().reader().store();
            let read = |revision, count_only| {
                store.range(&Range { revision, count_only, ..Range::newest(KeyRange::all()) })
            };
            let history = (1..=store.revision().0).map(|at| (read(at, false), read(at, true)));
            (told(&applied), dump(world.machine()), history.collect::<Vec<_>>())
        });
        prop_assert_eq!(&results[0], &results[1]);
    }

    /// After a crash, the store is at the state of some durable entry. From each such entry, a
    /// replay must lead to the same state, also if it begins with the first entry of the log.
    #[test]
    fn the_log_replays_from_every_durable_index(log in any_log(30)) {
        let mut whole = World::new();
        whole.machine().apply(&log);
        let wanted = dump(whole.machine());
        for durable in 0..=log.len() {
            let mut world = World::new();
            let first = settled(world.machine().apply(&log[..durable]));
            let position = world.flush();
            prop_assert_eq!(position, first.position);
            // These entries were applied and reported, and then lost.
            world.machine().apply(&log[..(durable + 3).min(log.len())]);
            world.crash();
            prop_assert_eq!(world.machine().applied(), position);
            let again = world.machine().apply(&log[..durable]);
            prop_assert!(told(&[again]).is_empty(), "what is durable is not applied again");
            world.machine().apply(&log);
            world.machine().check();
            prop_assert_eq!(dump(world.machine()), wanted.clone());
        }
    }
}
