//! Writes frozen batches of change sets in the background. Each batch is one LMDB transaction.

use std::sync::Arc;

use mainstay_types::{Index, LogPosition, Term};

use super::error::StorageError;
use super::lmdb::{Lmdb, RawTxn};
use super::overlay::{Layers, outlive_views};
use super::schema::{META_APPLIED, Table};
use super::{Committed, OpenStore, WriteTxn};

/// Writes one batch of frozen memtables to LMDB. Run it on the worker that owns all write
/// transactions.
///
/// If the job is dropped before it has run, its batch stays in the overlay, and no later batch
/// begins. Reads are still correct. This happens only when the node stops.
pub struct FlushJob {
    shared: Arc<OpenStore>,
    batch: Layers,
    position: LogPosition,
}

impl FlushJob {
    pub(super) fn new(shared: Arc<OpenStore>, batch: Layers) -> Self {
        let position = batch.last().and_then(|layer| layer.last());
        let position = position.expect("a closed batch holds a change set");
        Self { shared, batch, position }
    }

    /// Returns the position of the last change set of the batch.
    pub fn position(&self) -> LogPosition {
        self.position
    }

    /// Writes the batch and its applied position in one synced transaction. Then it removes the
    /// batch from the overlay. After an error, nothing of the batch is stored, and the store
    /// rejects all further writes.
    pub fn run(self) -> Result<LogPosition, StorageError> {
        self.shared.check_poison()?;

        let state = self.shared.read();
        assert!(state.overlay.is_frozen(&self.batch), "only a flush job removes its batch");
        let lmdb = state.lmdb.clone();
        let previous = state.durable;
        drop(state);

        match self.store(&lmdb, previous) {
            Ok(committed) => {
                self.shared.crash_point("flush_committed");

                self.shared.batch_is_durable(&self.batch, self.position, committed);
                outlive_views(|| {
                    Arc::strong_count(&self.batch) > 1
                        || self.batch.iter().any(|layer| Arc::strong_count(layer) > 1)
                });
                Ok(self.position)
            }
            Err(error) => {
                self.shared.poison(&error);
                Err(error)
            }
        }
    }

    /// Commits the batch to LMDB. `previous` is the position of the last commit.
    fn store(&self, lmdb: &Lmdb, previous: LogPosition) -> Result<Committed, StorageError> {
        let layers = Vec::from_iter(self.batch.iter().map(|layer| &**layer));
        self.shared.sweep_before(&layers)?;

        let mut txn = lmdb.writer()?;
        write_applied(&mut txn, self.position, previous);
        let (_, committed) =
            self.shared.commit(lmdb, txn, "flush_before_commit", |txn| self.write_layers(txn))?;
        Ok(committed)
    }

    fn write_layers(&self, txn: &mut WriteTxn<'_>) {
        // Neighbouring memtables are written together, so that each key is written only once.
        let mut memtables = Vec::new();
        for layer in self.batch.iter() {
            if let Some(spilled) = layer.spilled() {
                txn.write_batch(&memtables);
                memtables.clear();
                txn.write_spilled(spilled);
            } else {
                memtables.push(&**layer);
            }
        }
        txn.write_batch(&memtables);
    }
}

/// Records the applied log position as of this commit (`now`) and as of the `previous` one.
pub(super) fn write_applied(txn: &mut RawTxn<'_>, now: LogPosition, previous: LogPosition) {
    txn.put(Table::Meta, META_APPLIED, &encode_positions(now, previous));
}

pub(super) fn encode_positions(now: LogPosition, previous: LogPosition) -> Vec<u8> {
    let numbers = [now.index.0, now.term.0, previous.index.0, previous.term.0];
    numbers.map(u64::to_be_bytes).concat()
}

/// The applied log positions as of one commit and as of the commit before it.
#[derive(Default)]
pub(super) struct Positions {
    pub now: LogPosition,
    pub previous: LogPosition,
}

/// Decodes the positions that [`encode_positions`] wrote.
pub(super) fn parse_positions(value: &[u8]) -> Option<Positions> {
    let (words, rest) = value.as_chunks::<8>();
    if !rest.is_empty() {
        return None;
    }
    let words = <[[u8; 8]; 4]>::try_from(words).ok()?;
    let [index, term, previous_index, previous_term] = words.map(u64::from_be_bytes);
    Some(Positions {
        now: LogPosition::new(Index(index), Term(term)),
        previous: LogPosition::new(Index(previous_index), Term(previous_term)),
    })
}
