//! A received snapshot must be equal to the sent one, or it must be rejected.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use mainstay_command::{DeleteRange, KeyRange, Op, Put};
use mainstay_storage::{CrashPoint, Detail, Storage, StorageOptions, Table};
use mainstay_types::{ClusterId, FormatLevel, LeaseId};
use proptest::prelude::*;
use tempfile::TempDir;

use super::super::snapshot::{Chunk, ReceiveError, Receiver, Sender};
use super::super::{Machine, MachineError, MachineOptions};
use super::properties::{any_log, dump, physical_compaction, told};
use super::{CLUSTER, World, bytes};
use crate::cluster::Membership;
use crate::mvcc::Corruption;

pub(super) fn options() -> StorageOptions {
    StorageOptions { map_bytes: 1 << 30, ..StorageOptions::default() }
}

pub(super) fn chunks(sender: &mut Sender) -> Vec<Chunk> {
    std::iter::from_fn(|| sender.next_chunk()).collect()
}

pub(super) fn receive(
    dir: &Path,
    chunks: impl IntoIterator<Item = Chunk>,
) -> Result<Storage, ReceiveError> {
    let mut receiver = Receiver::create(dir, options(), CLUSTER)?;
    for chunk in chunks {
        receiver.take(chunk)?;
    }
    receiver.finish()
}

/// Makes a machine with some data in every table.
fn sample() -> World {
    let mut world = World::new();
    let put = |key: &str, value: &str, lease| {
        Op::Put(Put {
            key: bytes(key),
            value: bytes(value),
            lease: LeaseId(lease),
            ..Put::default()
        })
    };
    world.apply_op(Op::LeaseGrant { id: LeaseId(7), ttl: 60 });
    world.apply_op(Op::LeaseGrant { id: LeaseId(-8), ttl: 60 });
    for n in 0..300 {
        world.apply_op(put(&format!("k{:03}", n % 150), &format!("v{n}"), [0, 7, -8][n % 3]));
    }
    let range = KeyRange::from_wire(bytes("k01"), bytes("k02"));
    world.apply_op(Op::DeleteRange(DeleteRange { range, prev_kv: false }));
    world.apply_op(Op::Compact { revision: 120, physical: false });
    world
}

#[test]
fn a_snapshot_of_a_cluster_below_the_oldest_format_level_is_rejected() {
    let mut world = sample();
    world.flush();
    let mut rows = Vec::new();
    Membership::default().raise_level(FormatLevel::new(3), &mut rows);
    let level = rows.pop().unwrap();
    let storage = world.machine().storage();
    storage.maintenance(|txn| txn.put(level.table, &level.key, &level.value.unwrap())).unwrap();
    let dir = TempDir::new().unwrap();
    let error = receive(dir.path(), chunks(&mut Sender::new(world.machine()))).unwrap_err();
    assert!(error.to_string().contains("through Mainstay 0.4.0"), "{error}");
}

#[test]
fn a_sender_continues_after_any_part() {
    let mut world = sample();
    let mut sender = Sender::new(world.machine());
    let sent = chunks(&mut sender);
    for arrived in 0..=sent.len() {
        assert!(sender.rewind(arrived as u64));
        assert_eq!(chunks(&mut sender), sent[arrived..]);
    }
    assert!(!sender.rewind(sent.len() as u64 + 1));
}

#[test]
#[ignore = "slow; scripts/check runs it"]
fn a_receiver_continues_at_its_checkpoint() {
    // With little memory, each batch is full in the middle of a part.
    // Large blocks leave all rows plain.
    for (block_bytes, dirty_bytes_max) in
        [(1 << 20, 1), (1 << 20, 1 << 30), (1024, 1), (1024, 1 << 30)]
    {
        let mut world = sample();
        world.machine().storage().set_block_bytes(block_bytes);
        world.flush();
        world.apply_op(Op::LeaseRevoke { id: LeaseId(7) });
        let mut sender = Sender::new(world.machine());
        let split = |chunk| match chunk {
            Chunk::Rows(rows) => {
                rows.chunks(rows.len().div_ceil(4)).map(|it| Chunk::Rows(it.to_vec())).collect()
            }
            other => vec![other],
        };
        let sent: Vec<_> = chunks(&mut sender).into_iter().flat_map(split).collect();
        let options = || StorageOptions { dirty_bytes_max, ..options() };
        for saved in 1..sent.len() {
            let dir = TempDir::new().unwrap();
            let mut receiver = Receiver::create(dir.path(), options(), CLUSTER).unwrap();
            for (taken, chunk) in sent.iter().enumerate().take(saved + 2) {
                assert!(taken != saved || receiver.checkpoint().unwrap());
                receiver.take(chunk.clone()).unwrap();
            }
            drop(receiver);
            assert!(Storage::open(dir.path(), options()).is_err(), "the store is unfinished");
            let (mut receiver, kept) =
                Receiver::resume(dir.path(), options(), CLUSTER, sender.header().clone()).unwrap();
            let kept = usize::try_from(kept).unwrap();
            assert!(kept >= saved, "{kept} of {saved} parts are left");
            sent[kept..].iter().for_each(|chunk| receiver.take(chunk.clone()).unwrap());
            let storage = receiver.finish().unwrap();
            let copy = Machine::open(storage, MachineOptions { cluster_id: CLUSTER }).unwrap();
            copy.check();
            assert_eq!(dump(&copy), dump(world.machine()));
        }
    }
}

#[test]
fn a_snapshot_arrives_whole_and_goes_on_from_there() {
    let mut world = sample();
    let dir = TempDir::new().unwrap();
    let mut sender = Sender::new(world.machine());
    let sent = chunks(&mut sender);
    assert!(matches!(sent.first(), Some(Chunk::Header(_))));
    assert!(matches!(sent.last(), Some(Chunk::Trailer(_))));
    let storage = receive(dir.path(), sent).unwrap();
    let mut copy = Machine::open(storage, MachineOptions { cluster_id: CLUSTER }).unwrap();
    copy.check();
    assert_eq!(dump(&copy), dump(world.machine()));

    let entry = world.entry(world.command(Op::LeaseRevoke { id: LeaseId(7) }));
    let told_there = copy.apply(std::slice::from_ref(&entry));
    let told_here = world.machine().apply(std::slice::from_ref(&entry));
    assert_eq!(told(&[told_there]), told(&[told_here]));
    copy.check();
    assert_eq!(dump(&copy), dump(world.machine()));
}

#[test]
fn a_snapshot_of_packed_rows_has_their_blocks() {
    let mut world = sample();
    world.machine().storage().set_block_bytes(1024);
    // This removes too few rows of the first block for a new one.
    world.apply_op(Op::Compact { revision: 153, physical: false });
    world.flush();
    (0..20).for_each(|_| physical_compaction(&mut world, 100));
    let dir = TempDir::new().unwrap();
    let sent = chunks(&mut Sender::new(world.machine()));
    let storage = receive(dir.path(), sent).unwrap();
    let keys = |storage: &Storage| {
        let view = storage.view();
        let rows = view.scan(Table::Rows, Bound::Unbounded, Bound::Unbounded);
        (view.block_after(&[], &[0xff]), Vec::from_iter(rows.map(|(key, _)| key.to_bytes())))
    };
    let block = keys(&world.machine().storage()).0.unwrap().unwrap().value.unwrap();
    let (len, rest) = block.split_first_chunk().unwrap();
    assert_eq!(rest.len(), u32::from_le_bytes(*len) as usize, "compacted rows travel with marks");
    assert_eq!(keys(&storage), keys(&world.machine().storage()));
}

#[test]
fn a_key_of_which_only_a_tombstone_is_left_stays_in_the_index() {
    let mut world = sample();
    // The last revision deletes ten keys, and a compaction keeps the rows of its own revision.
    let revision = world.machine().reader().revision().get();
    world.apply_op(Op::Compact { revision, physical: false });
    world.flush();
    (0..20).for_each(|_| physical_compaction(&mut world, 100));
    let dir = TempDir::new().unwrap();
    let sent = chunks(&mut Sender::new(world.machine()));
    let storage = receive(dir.path(), sent).unwrap();
    assert_eq!(storage.view().scan(Table::Keys, Bound::Unbounded, Bound::Unbounded).count(), 150);
}

#[test]
fn the_number_of_commits_does_not_grow_with_the_keys() {
    let commits = |keys: usize| {
        let mut world = World::new();
        for n in 0..keys {
            let key = bytes(&format!("k{n:05}"));
            world.apply_op(Op::Put(Put { key, value: bytes("v"), ..Put::default() }));
        }
        let dir = TempDir::new().unwrap();
        let count = Arc::new(AtomicUsize::new(0));
        let counted = count.clone();
        let crash_point: CrashPoint = Arc::new(move |name| {
            counted.fetch_add(usize::from(name == "maintenance_before_commit"), Ordering::Relaxed);
        });
        let options = StorageOptions { crash_point: Some(crash_point), ..options() };
        let mut receiver = Receiver::create(dir.path(), options, CLUSTER).unwrap();
        chunks(&mut Sender::new(world.machine())).into_iter().for_each(|chunk| {
            receiver.take(chunk).unwrap();
        });
        receiver.finish().unwrap();
        count.load(Ordering::Relaxed)
    };
    let few = commits(10);
    assert!(few > 0, "the commits are not counted");
    assert_eq!(commits(5_000), few, "each commit waits for the disk");
}

#[test]
fn what_is_written_and_removed_meanwhile_does_not_show() {
    let mut world = sample();
    let wanted = dump(world.machine());
    let dir = TempDir::new().unwrap();
    let mut receiver = Receiver::create(dir.path(), options(), CLUSTER).unwrap();
    let mut sender = Sender::new(world.machine());
    let mut n = 0;
    while let Some(chunk) = sender.next_chunk() {
        receiver.take(chunk).unwrap();
        n += 1;
        let key = bytes(&format!("k{n:03}"));
        world.apply_op(Op::Put(Put { key, value: bytes("later"), ..Put::default() }));
        world.apply_op(Op::Compact { revision: 200 + n, physical: false });
        world.flush();
        let store = world.machine().reader().store();
        let storage = world.machine().storage();
        // Physical compaction deletes nothing as long as the sender exists.
        for _ in 0..10 {
            let _ = storage.maintenance(|txn| store.compaction_step(txn, 1000)).unwrap().unwrap();
        }
    }
    let storage = receiver.finish().unwrap();
    let copy = Machine::open(storage, MachineOptions::default()).unwrap();
    copy.check();
    assert_eq!(dump(&copy), wanted);
}

#[test]
fn a_follower_installs_a_snapshot_and_a_newer_one_and_no_older_one() {
    let mut world = sample();
    let dirs: Vec<TempDir> = (0..3).map(|_| TempDir::new().unwrap()).collect();
    let mut follower = World::new();
    let entry = world.log[0].clone();
    follower.machine().apply(&[entry]);
    let reader = follower.machine().reader();

    let old = receive(dirs[0].path(), chunks(&mut Sender::new(world.machine()))).unwrap();
    let again = receive(dirs[1].path(), chunks(&mut Sender::new(world.machine()))).unwrap();
    world.apply_op(Op::LeaseRevoke { id: LeaseId(-8) });
    let new = receive(dirs[2].path(), chunks(&mut Sender::new(world.machine()))).unwrap();

    let position = old.applied();
    follower.machine().install(old).unwrap();
    assert_eq!((follower.machine().applied(), reader.applied()), (position, position));
    follower.machine().check();
    assert!(matches!(follower.machine().install(again), Err(MachineError::Stale { .. })));
    follower.machine().install(new).unwrap().close().wait();
    follower.machine().check();
    assert_eq!(dump(follower.machine()), dump(world.machine()));
    assert_eq!(reader.members(), world.machine().reader().members(), "readers follow the machine");

    // The machine skips entries that the snapshot contains, and applies the next one.
    let log = world.log.clone();
    assert!(told(&[follower.machine().apply(&log)]).is_empty());
    let entry = world.entry(world.command(Op::LeaseRevoke { id: LeaseId(7) }));
    world.machine().apply(std::slice::from_ref(&entry));
    follower.machine().apply(&[entry]);
    assert_eq!(dump(follower.machine()), dump(world.machine()));
}

/// Returns the parts of a snapshot. They are small, so that a test can remove some of them.
fn small_chunks(world: &mut World) -> Vec<Chunk> {
    let split = |chunk| match chunk {
        Chunk::Rows(rows) => rows.chunks(40).map(|some| Chunk::Rows(some.to_vec())).collect(),
        Chunk::Tables(rows) => rows.chunks(2).map(|some| Chunk::Tables(some.to_vec())).collect(),
        other => vec![other],
    };
    chunks(&mut Sender::new(world.machine())).into_iter().flat_map(split).collect()
}

#[test]
fn pieces_that_are_missing_doubled_or_out_of_order_are_rejected() {
    let mut world = sample();
    let sent = small_chunks(&mut world);
    assert!(sent.len() > 12, "there are {} pieces", sent.len());
    for at in 0..sent.len() {
        let mut missing = sent.clone();
        missing.remove(at);
        let mut doubled = sent.clone();
        doubled.insert(at, sent[at].clone());
        let cut = sent[..at].to_vec();
        for (what, broken) in [("missing", missing), ("doubled", doubled), ("cut", cut)] {
            let dir = TempDir::new().unwrap();
            let result = receive(dir.path(), broken);
            assert!(result.is_err(), "piece {at} {what}");
        }
        if at + 1 < sent.len()
            && !matches!((&sent[at], &sent[at + 1]), (Chunk::Tables(_), Chunk::Tables(_)))
        {
            let mut swapped = sent.clone();
            swapped.swap(at, at + 1);
            let dir = TempDir::new().unwrap();
            assert!(receive(dir.path(), swapped).is_err(), "pieces {at} and {} swapped", at + 1);
        }
    }
    let dir = TempDir::new().unwrap();
    receive(dir.path(), sent).unwrap();
}

fn flip(bytes: &Bytes, at: usize) -> Bytes {
    let mut copy = bytes.to_vec();
    let at = at % copy.len();
    copy[at] ^= 0x10;
    Bytes::from(copy)
}

#[test]
fn a_flipped_bit_anywhere_is_rejected() {
    let mut world = sample();
    let sent = small_chunks(&mut world);
    let mut places = 0;
    for (at, chunk) in sent.iter().enumerate() {
        let mut broken = Vec::new();
        match chunk {
            Chunk::Header(header) => {
                let mut other = header.clone();
                other.position.index = other.position.index.next();
                broken.push(Chunk::Header(other));
                let mut other = header.clone();
                other.revision = other.revision.next();
                broken.push(Chunk::Header(other));
                let mut other = header.clone();
                other.cluster_id = ClusterId(1);
                broken.push(Chunk::Header(other));
                let mut other = header.clone();
                other.conf_state.learners.insert(mainstay_types::NodeId(99));
                broken.push(Chunk::Header(other));
                let mut other = header.clone();
                other.format += 1;
                broken.push(Chunk::Header(other));
            }
            Chunk::Tables(rows) => {
                for (row, place) in
                    (0..rows.len()).flat_map(|row| (0..20).step_by(3).map(move |p| (row, p)))
                {
                    let mut other = rows.clone();
                    if place < other[row].value.len() {
                        other[row].value = flip(&other[row].value, place);
                        broken.push(Chunk::Tables(other));
                    } else if place < other[row].key.len() {
                        other[row].key = flip(&other[row].key, place);
                        broken.push(Chunk::Tables(other));
                    }
                }
            }
            Chunk::Rows(rows) => {
                let mut other = rows.clone();
                other[0].0 = flip(&other[0].0, 7);
                broken.push(Chunk::Rows(other));
                for place in [0, 4, 9, 20] {
                    let mut other = rows.clone();
                    let last = other.len() - 1;
                    other[last].1 = flip(&other[last].1, place);
                    broken.push(Chunk::Rows(other));
                }
            }
            Chunk::Trailer(trailer) => {
                broken.push(Chunk::Trailer(super::super::snapshot::Trailer {
                    rows: trailer.rows + 1,
                    ..*trailer
                }));
                broken.push(Chunk::Trailer(super::super::snapshot::Trailer {
                    crc32c: trailer.crc32c ^ 4,
                    ..*trailer
                }));
            }
        }
        for piece in broken {
            let mut other = sent.clone();
            other[at] = piece;
            let dir = TempDir::new().unwrap();
            assert!(receive(dir.path(), other).is_err(), "piece {at} of {}", sent.len());
            places += 1;
        }
    }
    assert!(places > 60, "{places} places were tried");
}

#[test]
fn a_snapshot_of_a_store_that_has_lost_a_row_is_rejected() {
    // The lost row is plain in one store, and in a block in the other.
    for block_bytes in [1 << 20, 1024] {
        let mut world = sample();
        world.machine().storage().set_block_bytes(block_bytes);
        world.flush();
        let lost = world.machine().storage().maintenance(|txn| {
            let rows = txn.scan_rows(Bound::Unbounded, Bound::Unbounded, Detail::Whole);
            let keys = Vec::from_iter(rows.map(|(key, _)| key.to_vec()));
            txn.delete(Table::Rows, &keys[keys.len() - 2]);
        });
        lost.expect("it is deleted");
        let sent = chunks(&mut Sender::new(world.machine()));
        let dir = TempDir::new().unwrap();
        let rejected = receive(dir.path(), sent).map(drop);
        assert!(matches!(rejected, Err(ReceiveError::Incomplete)), "{rejected:?}");
        let reader = world.machine().reader();
        let sender = world.machine().reader().store();
        let damage = sender.damage();
        assert!(
            matches!(damage, Some(Corruption::MissingRevision(_) | Corruption::MissingRow(_))),
            "{damage:?}"
        );
        let mut backup = crate::machine::backup::Backup::new(&reader).unwrap();
        assert!((0..1000).any(|_| backup.step().is_err()), "a backup of this store must fail too");
    }
}

#[test]
fn another_clusters_snapshot_is_rejected() {
    let mut world = sample();
    let sent = chunks(&mut Sender::new(world.machine()));
    let dir = TempDir::new().unwrap();
    let mut receiver = Receiver::create(dir.path(), options(), ClusterId(5)).unwrap();
    let rejected = receiver.take(sent[0].clone());
    assert!(matches!(rejected, Err(ReceiveError::OtherCluster(CLUSTER))));
    assert!(matches!(receiver.take(sent[1].clone()), Err(ReceiveError::Rejected)));
    assert!(matches!(receiver.finish(), Err(ReceiveError::Rejected)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 10))]

    /// Takes a snapshot of any state, with any progress of flush and physical compaction. The
    /// snapshot must have the same state, and the rest of the log must lead to the same result.
    #[test]
    fn a_snapshot_of_any_state_is_that_state(
        log in any_log(60),
        block_bytes in prop::sample::select(&[64usize, 1 << 20][..]),
        at in any::<prop::sample::Index>(),
        compaction_steps in 0..6usize,
        compaction_rows in 1..20usize,
    ) {
        let mut world = World::new();
        world.machine().storage().set_block_bytes(block_bytes);
        let (before, after) = log.split_at(at.index(log.len() + 1));
        prop_assume!(!before.is_empty());
        world.machine().apply(before);
        world.flush();
        for _ in 0..compaction_steps {
            physical_compaction(&mut world, compaction_rows);
        }
        let dir = TempDir::new().unwrap();
        let storage = receive(dir.path(), chunks(&mut Sender::new(world.machine()))).unwrap();
        let mut copy = Machine::open(storage, MachineOptions { cluster_id: CLUSTER }).unwrap();
        copy.check();
        prop_assert_eq!(dump(&copy), dump(world.machine()));
        copy.respond_to(mainstay_types::NodeId(0), 0);
        let told_there = super::properties::settled(copy.apply(after));
        let told_here = super::properties::settled(world.machine().apply(after));
        prop_assert_eq!(told(&[told_there]), told(&[told_here]));
        copy.check();
        prop_assert_eq!(dump(&copy), dump(world.machine()));
    }
}
