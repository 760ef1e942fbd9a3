//! Tests of the store: a simple model, scripts, known results of a real etcd, and damage.

mod corruption;
mod known;
mod model;
mod props;
mod scripts;
mod size;
mod spans;
mod together;

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_command::{Event, Op, Outcome};
use mainstay_storage::{Storage, StorageOptions};
use mainstay_types::{Index, LeaseId, LogPosition, Term};
use tempfile::TempDir;

use crate::mvcc::{CompactionProgress, Store};

/// A store in its own directory and the log that it applies. After a restart, the entries that were
/// not durable are applied again.
pub(super) struct Member {
    dir: TempDir,
    store: Option<Store>,
    log: Vec<Op>,
    pub leases: BTreeSet<i64>,
}

impl Member {
    pub(crate) fn new() -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        drop(Storage::create(dir.path(), options()).expect("a new store"));
        let mut member =
            Self { dir, store: None, log: Vec::new(), leases: BTreeSet::from([1, 2, 3]) };
        member.open();
        member
    }

    pub(crate) fn store(&self) -> &Store {
        self.store.as_ref().expect("the store is open")
    }

    pub(crate) fn dir(&self) -> &std::path::Path {
        self.dir.path()
    }

    /// Applies the next entry. Returns its outcome and the events for watchers.
    pub(crate) fn apply(&mut self, op: Op) -> (Outcome, Vec<Event>) {
        let (outcome, events) = self.apply_unsettled(op);
        (outcome.settled(), events)
    }

    /// Like [`Member::apply`], but does not read the keys that the outcome leaves for later.
    pub(crate) fn apply_unsettled(&mut self, op: Op) -> (Outcome, Vec<Event>) {
        self.log.push(op.clone());
        let index = u64::try_from(self.log.len()).expect("few");
        self.apply_at(&op, index)
    }

    fn apply_at(&self, op: &Op, index: u64) -> (Outcome, Vec<Event>) {
        let store = self.store();
        let leases = |id: LeaseId| self.leases.contains(&id.0);
        let mut writer = store.writer(LogPosition::new(Index(index), Term(1)));
        let outcome = match op {
            Op::Put(put) => writer.put(put, &leases),
            Op::DeleteRange(delete) => writer.delete_range(delete),
            Op::Txn(txn) => writer.txn(txn, &leases),
            Op::Compact { revision, .. } => writer.compact(*revision),
            _ => panic!("not about keys"),
        };
        let finished = writer.finish();
        let events = finished.events;
        store.commit(finished.set, finished.publish);
        (outcome, events)
    }

    pub(crate) fn flush(&self) {
        if let Some(job) = self.store().storage().begin_flush() {
            job.run().expect("the flush succeeds");
        }
    }

    /// Runs some steps of physical compaction. Returns whether there is more to do.
    pub(crate) fn physical_compaction(&self, rows: usize, steps: usize) -> CompactionProgress {
        let mut progress = CompactionProgress::Idle;
        for _ in 0..steps {
            let step =
                self.store().storage().maintenance(|txn| self.store().compaction_step(txn, rows));
            progress = step.expect("the transaction commits").expect("nothing is damaged");
            if progress != CompactionProgress::More {
                break;
            }
        }
        progress
    }

    /// Crashes and starts again. The entries that were not durable are applied again.
    pub(crate) fn restart(&mut self) {
        let store = self.store.take().expect("the store is open");
        let storage = store.storage().clone();
        drop(store);
        storage.close().wait();
        self.open();
        let from = usize::try_from(self.store().storage().applied().index.0).expect("few");
        for (at, op) in self.log.iter().enumerate().skip(from) {
            self.apply_at(op, u64::try_from(at + 1).expect("few"));
        }
    }

    /// Stops without starting again.
    pub(crate) fn stop(&mut self) {
        let storage = self.store.take().expect("the store is open").storage().clone();
        storage.close().wait();
    }

    pub(crate) fn open(&mut self) {
        let storage = Storage::open(self.dir.path(), options()).expect("the store opens");
        self.store = Some(Store::open(storage).expect("the store is sound"));
    }
}

pub(super) fn options() -> StorageOptions {
    StorageOptions { map_bytes: 1 << 28, ..StorageOptions::default() }
}

pub(super) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
