//! The operations of the crash matrix. Each has a `prepare` function that builds the member without
//! faults, and an `act` function that the power cuts interrupt.

use std::path::Path;

use mainstay_raft::{Entry, HardState};
use mainstay_runtime::Disk;
use mainstay_storage::{Copied, Storage, StorageOptions, generations};
use mainstay_store::machine::snapshot::{Receiver, Sender};
use mainstay_store::machine::{Machine, MachineOptions};
use mainstay_store::mvcc::CompactionProgress;
use mainstay_types::{Index, NodeId, Term};
use mainstay_wal::Suffix;

use super::member::{Act, INITIAL_MEMBERS, LOG, Stage, close, stringify_error};

/// One row of the matrix.
pub struct Operation {
    pub name: &'static str,
    /// The operation starts on an empty disk and creates the member itself.
    pub(super) begins_fresh: bool,
    pub(super) prepare: fn(&mut Stage<'_>),
    pub(super) act: fn(&mut Stage<'_>) -> Act,
}

pub const ALL: &[Operation] = &[
    Operation { name: "bootstrap", begins_fresh: true, prepare: |_| (), act: |it| it.bootstrap() },
    Operation { name: "log append", begins_fresh: false, prepare: ten_entries, act: append },
    Operation { name: "log rotation", begins_fresh: false, prepare: nearly_full, act: rotate },
    Operation { name: "hard state", begins_fresh: false, prepare: ten_entries, act: vote },
    Operation {
        name: "log truncation",
        begins_fresh: false,
        prepare: uncommitted_tail,
        act: truncate,
    },
    Operation { name: "log trim", begins_fresh: false, prepare: stored, act: trim },
    Operation { name: "log close", begins_fresh: false, prepare: ten_entries, act: close_log },
    Operation { name: "log repair", begins_fresh: false, prepare: mostly_stored, act: repair_log },
    Operation { name: "store flush", begins_fresh: false, prepare: all_logged, act: flush },
    Operation { name: "compaction", begins_fresh: false, prepare: all_logged, act: compact },
    Operation { name: "snapshot receive", begins_fresh: false, prepare: behind, act: receive },
    Operation { name: "snapshot install", begins_fresh: false, prepare: behind, act: install },
    Operation { name: "defragment", begins_fresh: false, prepare: mostly_stored, act: defragment },
];

const TERM: Term = Term(2);

fn hard(commit: u64) -> Option<HardState> {
    Some(HardState { term: TERM, vote: Some(NodeId(5)), commit: Index(commit) })
}

/// Creates a member whose log holds the history through index `upto`.
fn logged(stage: &mut Stage<'_>, upto: u64) {
    stage.bootstrap().expect("a fresh disk is in order");
    reopen(stage);
    for index in INITIAL_MEMBERS + 1..=upto {
        let entry = stage.reference.entries(index, index).to_vec();
        stage.append(&entry, hard(index - 1)).expect("nothing fails");
    }
}

fn reopen(stage: &mut Stage<'_>) {
    let reference = stage.reference;
    let host = stage.disk.host().clone();
    let old = std::mem::replace(stage, Stage::new(&host, reference));
    old.close();
    stage.open(false);
}

fn shut_down(stage: &mut Stage<'_>) {
    if let Some(log) = stage.log.take() {
        log.close().expect("nothing fails");
    }
    if let Some(machine) = stage.machine.take() {
        close(machine);
    }
}

fn ten_entries(stage: &mut Stage<'_>) {
    logged(stage, 10);
    shut_down(stage);
}

fn append(stage: &mut Stage<'_>) -> Act {
    for (from, to) in [(11, 11), (12, 14), (15, 15)] {
        let entries = stage.reference.entries(from, to).to_vec();
        stage.append(&entries, hard(from - 1))?;
        stringify_error(stage.log().seal())?;
    }
    Ok(())
}

fn nearly_full(stage: &mut Stage<'_>) {
    logged(stage, 24);
    shut_down(stage);
}

/// Rotates to a new segment twice: first without a preallocated file, then with one.
fn rotate(stage: &mut Stage<'_>) -> Act {
    let first = stage.log().segment_count();
    let mut index = 25;
    for segments in [first + 1, first + 2] {
        while stage.log().segment_count() < segments {
            let entries = stage.reference.entries(index, index).to_vec();
            // One entry per batch: the extra hard states fill the segment with a shorter history.
            stage.append(&entries, hard(index - 1))?;
            index += 1;
            assert!(index < 40, "the segments are too large for the history");
        }
        if let Some(job) = stage.log().preallocate_job() {
            stringify_error(job.run())?;
        }
    }
    Ok(())
}

fn vote(stage: &mut Stage<'_>) -> Act {
    for (term, vote) in [(3, None), (3, Some(NodeId(2))), (7, Some(NodeId(1)))] {
        stage.append(&[], Some(HardState { term: Term(term), vote, commit: Index(9) }))?;
    }
    Ok(())
}

/// A member whose log ends with uncommitted entries that conflict with the history.
fn uncommitted_tail(stage: &mut Stage<'_>) {
    logged(stage, 8);
    let lost: Vec<Entry> = (9..=14)
        .map(|index| Entry {
            term: TERM,
            index: Index(index),
            payload: mainstay_raft::Payload::Command(vec![0xee; 40].into()),
        })
        .collect();
    stage.append(&lost, None).expect("nothing fails");
    shut_down(stage);
}

fn truncate(stage: &mut Stage<'_>) -> Act {
    let winners = stage.reference.entries(9, 11).to_vec();
    stage.append(&winners, hard(9))?;
    let more = stage.reference.entries(12, 12).to_vec();
    stage.append(&more, hard(11))
}

/// A member whose log spans several segments, and whose store has flushed all of it.
fn stored(stage: &mut Stage<'_>) {
    let end = u64::try_from(stage.reference.entries.len()).expect("few");
    logged(stage, end);
    for upto in [12, 30, end] {
        stage.apply(upto);
        stage.flush().expect("nothing fails");
    }
    assert!(stage.log().segment_count() > 1, "there is more than one segment");
    shut_down(stage);
}

fn trim(stage: &mut Stage<'_>) -> Act {
    for upto in [20, 30, 36] {
        stage.trim(upto)?;
        stage.sync()?;
    }
    // Trim once more, because segments are only deleted after the trim mark is durable.
    stage.trim(36)
}

/// Corrupts an already applied entry, and rewrites the log without it, as a repairing boot does.
fn repair_log(stage: &mut Stage<'_>) -> Act {
    stage.trim(20)?;
    stage.sync()?;
    stage.log = None;
    stage.promise.is_log_damaged = true;
    stringify_error(stage.disk.host().flip(&stage.paths.log.join("0000000000000001.wal"), 500, 0))?;
    let applied = stage.machine().applied();
    let suffix =
        stringify_error(Suffix::read(&stage.disk, &stage.paths.log))?.expect("the end is intact");
    assert!(stringify_error(suffix.replace_log(applied, LOG))?, "the store covers the damage");
    Ok(())
}

fn close_log(stage: &mut Stage<'_>) -> Act {
    let entries = stage.reference.entries(11, 11).to_vec();
    stage.append_unsynced(&entries, hard(10))?;
    let log = stage.log.take().expect("the member is open");
    stringify_error(log.close())?;
    stage.promise.synced = stage.promise.next.clone();
    Ok(())
}

/// A member with the whole history in its log, but only the first 9 entries in its store.
fn all_logged(stage: &mut Stage<'_>) {
    let end = u64::try_from(stage.reference.entries.len()).expect("few");
    logged(stage, end);
    stage.apply(9);
    stage.flush().expect("nothing fails");
    shut_down(stage);
}

/// A cleanly shut down member with the whole history in its log, and all but the last 3 entries in
/// its store.
pub(super) fn mostly_stored(stage: &mut Stage<'_>) {
    let end = u64::try_from(stage.reference.entries.len()).expect("few");
    logged(stage, end);
    for upto in [12, end - 3] {
        stage.apply(upto);
        stage.flush().expect("nothing fails");
    }
    shut_down(stage);
}

/// Flushes three batches, the last of which includes a membership change.
fn flush(stage: &mut Stage<'_>) -> Act {
    let end = u64::try_from(stage.reference.entries.len()).expect("few");
    for upto in [12, 28, end] {
        stage.apply(upto);
        stage.flush()?;
    }
    Ok(())
}

/// Applies and flushes the `Compact` entry, then deletes the old revisions in small steps.
fn compact(stage: &mut Stage<'_>) -> Act {
    stage.apply(33);
    stage.flush()?;
    let storage = stage.machine().storage();
    let store = stage.machine().reader().store();
    assert!(store.compaction_pending(), "the history has compacted by then");
    loop {
        let stepped = stringify_error(storage.maintenance(|txn| store.compaction_step(txn, 5)))?;
        if stringify_error(stepped)? == CompactionProgress::Idle {
            return Ok(());
        }
    }
}

/// A member whose log and store both lack most of the history.
fn behind(stage: &mut Stage<'_>) {
    logged(stage, 12);
    stage.apply(10);
    stage.flush().expect("nothing fails");
    shut_down(stage);
}

/// Creates a snapshot sender with the whole history. It lives outside the simulated disk, so it
/// adds no disk calls.
fn peer(stage: &Stage<'_>) -> (tempfile::TempDir, Machine) {
    let dir = crate::temporary_dir();
    let storage = Storage::create(dir.path(), StorageOptions::default()).expect("created");
    let options = MachineOptions { cluster_id: stage.reference.cluster };
    let mut machine = Machine::open(storage, options).expect("an empty store opens");
    machine.apply(&stage.reference.entries);
    (dir, machine)
}

/// Receives a snapshot into a new store directory, without making that the active store.
fn receive_into(stage: &mut Stage<'_>) -> Result<(std::path::PathBuf, Storage), String> {
    let (_dir, machine) = peer(stage);
    let built = (|| {
        let dir = stringify_error(generations::fresh(&stage.disk, &stage.paths.stores))?;
        let options = StorageOptions::default();
        let mut receiver =
            stringify_error(Receiver::create(&dir, options, stage.reference.cluster))?;
        let mut sender = Sender::new(&machine);
        while let Some(chunk) = sender.next_chunk() {
            stringify_error(receiver.take(chunk))?;
        }
        Ok((dir, stringify_error(receiver.finish())?))
    })();
    close(machine);
    built
}

/// Receives a snapshot that turns out to be unnecessary, and deletes it.
fn receive(stage: &mut Stage<'_>) -> Act {
    let (dir, storage) = receive_into(stage)?;
    storage.close().wait();
    stringify_error(stage.disk.remove_dir_all(&dir))
}

/// Receives and installs a snapshot, with the same steps as `driver::snapshots`.
fn install(stage: &mut Stage<'_>) -> Act {
    let (dir, storage) = receive_into(stage)?;
    let position = storage.applied();
    // From here on, a recovery may find either store.
    stage.promise.stored_next = position.index;
    stage.promise.installs = Some(position);
    let switched = stringify_error(generations::switch(&stage.disk, &stage.paths.stores, &dir));
    if let Err(error) = switched {
        storage.close().wait();
        return Err(error);
    }
    stage.promise.stored = position.index;
    let old = stringify_error(stage.machine().install(storage))?;
    let behind = old.dir();
    old.close().wait();
    stringify_error(stage.disk.remove_dir_all(&behind))?;
    stage.mark_installed(position)
}

/// Replaces the store with a compact copy, with the same steps as `driver::defragment`. Entries are
/// flushed between the pieces. The final entry is flushed after the last piece, so it can only
/// reach the copy through the catch-up in `finish_copy`.
fn defragment(stage: &mut Stage<'_>) -> Act {
    let storage = stage.machine().storage();
    let old = storage.dir();
    let new = stringify_error(generations::fresh(&stage.disk, &stage.paths.stores))?;
    stringify_error(storage.begin_copy(&new, StorageOptions::default()))?;
    let mut applied = stage.machine().applied().index.0;
    let end = u64::try_from(stage.reference.entries.len()).expect("few");
    while stringify_error(storage.copy_piece(2_000))? == Copied::Piece {
        if applied < end - 1 {
            applied += 1;
            stage.apply(applied);
            stage.flush()?;
        }
    }
    assert!(applied == end - 1, "the pieces are too large for the history");
    stage.apply(end);
    stage.flush()?;
    let prepare = |dir: &Path| generations::prepare(&stage.disk, &stage.paths.stores, dir);
    let switch = || generations::switch_prepared(&stage.disk, &stage.paths.stores);
    stringify_error(storage.finish_copy(prepare, switch))?.wait();
    stringify_error(stage.disk.remove_dir_all(&old))
}
