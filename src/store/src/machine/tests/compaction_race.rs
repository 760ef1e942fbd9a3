//! A reader of all rows begins while a step of compaction has deleted a key's value and its
//! tombstone, but has not committed.

use std::ops::Bound;
use std::sync::mpsc;
use std::time::Duration;

use mainstay_command::{DeleteRange, KeyRange, Op, Put};
use tempfile::TempDir;

use mainstay_storage::Detail;

use super::backups::made_of;
use super::snapshots::receive;
use super::{CLUSTER, World, bytes};
use crate::machine::backup::{Backup, Piece};
use crate::machine::snapshot::{Chunk, Sender};
use crate::machine::{Machine, MachineOptions};
use crate::mvcc::CompactionProgress;

/// The keys between the value and the tombstone. No view has them all.
const FILLERS: u64 = 4;

fn world() -> World {
    let mut world = World::new();
    // Keep the rows plain, so that a snapshot sends them one by one.
    world.machine().storage().set_block_bytes(1 << 20);
    for number in 0..=FILLERS {
        let key = bytes(&format!("k{number}"));
        let value = vec![7; 200_000].into();
        world.apply_op(Op::Put(Put { key, value, ..Put::default() }));
    }
    let range = KeyRange::from_wire(bytes("k0"), bytes(""));
    world.apply_op(Op::DeleteRange(DeleteRange { range, prev_kv: false }));
    world.apply_op(Op::Put(Put { key: bytes("k1"), ..Put::default() }));
    let revision = world.machine().reader().revision().0;
    world.apply_op(Op::Compact { revision, physical: false });
    world.flush();
    world
}

/// Begins a reader during the step that deletes. When the reader has the first row, it calls its
/// argument, which lets the step commit.
fn race<R: FnOnce(&dyn Fn()) -> T + Send, T: Send>(begin: impl FnOnce(&mut World) -> R) -> T {
    let mut world = world();
    let store = world.machine().reader().store();
    while store.compaction_hashes().is_empty() {
        let hashed = store.storage().maintenance(|txn| store.compaction_step(txn, usize::MAX));
        assert_eq!(hashed.unwrap().unwrap(), CompactionProgress::More);
    }
    let (has_read, read) = mpsc::channel();
    let (has_committed, committed) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let reader = store.storage().maintenance(|txn| {
            store.compaction_step(txn, usize::MAX).unwrap();
            let rows = txn.scan_rows(Bound::Unbounded, Bound::Unbounded, Detail::Whole).count();
            assert_eq!(rows as u64, FILLERS, "the step has deleted everything");
            let reader = begin(&mut world);
            let reader = scope.spawn(move || reader(&|| _ = (has_read.send(()), committed.recv())));
            // A correct reader waits for the commit, and passes whatever this time is.
            let _ = read.recv_timeout(Duration::from_millis(300));
            reader
        });
        drop(has_committed);
        reader.unwrap().join().unwrap()
    })
}

#[test]
fn a_snapshot_does_not_bring_a_deleted_key_back() {
    let chunks = race(|world| {
        let mut sender = Sender::new(world.machine());
        move |pause: &dyn Fn()| {
            let chunks = std::iter::from_fn(|| sender.next_chunk());
            Vec::from_iter(chunks.inspect(|chunk| _ = matches!(chunk, Chunk::Rows(_)).then(pause)))
        }
    });
    let dir = TempDir::new().unwrap();
    let storage = receive(dir.path(), chunks).unwrap();
    let machine = Machine::open(storage, MachineOptions { cluster_id: CLUSTER }).unwrap();
    assert_eq!(machine.reader().store().live_keys(), FILLERS);
}

#[test]
fn a_backup_does_not_bring_a_deleted_key_back() {
    let file = race(|world| {
        let reader = world.machine().reader();
        move |pause: &dyn Fn()| {
            let mut backup = Backup::new(&reader).unwrap();
            let mut file = Vec::new();
            loop {
                match backup.step().unwrap() {
                    Piece::Nothing => {}
                    Piece::Bytes(bytes) => file.extend(bytes),
                    Piece::Hash(hash) => return [&file[..], &hash].concat(),
                }
                if file.len() > 100_000 {
                    pause();
                }
            }
        }
    });
    assert_eq!(made_of(&file, 0).0.reader().store().live_keys(), FILLERS);
}
