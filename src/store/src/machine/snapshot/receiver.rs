//! The receiving side.

use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use mainstay_command::RowId;
use mainstay_storage::{BulkLoader, SentBlock, Storage, StorageError, StorageOptions, Table};
use mainstay_types::{ClusterId, Revision};

use super::{Chunk, FORMAT, Header, SMALL_TABLES, TableRow, Tally, Trailer, stays};
use crate::lease;
use crate::machine::MachineError;
use crate::machine::tables::State;
use crate::mvcc::{Corruption, CountsBuilder, GapCheck, ImportedRow, row_id};

/// The maximum number of keys that are read in one view while they are counted.
const VIEW_KEYS_MAX: usize = 1000;

/// Why a snapshot was rejected. Nothing of it is used, and the caller has to delete the directory.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    #[error("the snapshot's pieces are out of order: {0}")]
    OutOfOrder(&'static str),
    /// The snapshot ended without its trailer.
    #[error("the snapshot is incomplete")]
    Incomplete,
    /// The number of rows or the checksum does not match the trailer.
    #[error("the snapshot is damaged: received {got:?}, sent {sent:?}")]
    Damaged {
        /// What arrived.
        got: Trailer,
        /// What was sent.
        sent: Trailer,
    },
    /// A row in it is damaged.
    #[error("the snapshot is damaged: {0}")]
    Row(#[from] Corruption),
    /// The snapshot has another format version.
    #[error("the snapshot has format {0}, which this program does not know")]
    Format(u32),
    #[error("the snapshot belongs to cluster {0}")]
    OtherCluster(ClusterId),
    /// The snapshot contains a table that must not be sent.
    #[error("the snapshot contains rows of table {}", .0.name())]
    Table(Table),
    /// The finished store does not match the header.
    #[error("the snapshot's {0} is not what its header says")]
    Contradiction(&'static str),
    /// The finished store could not be opened.
    #[error("the state in the snapshot cannot be opened: {0}")]
    Machine(#[from] Box<MachineError>),
    /// The store could not be written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// An earlier part was rejected.
    #[error("an earlier part of the snapshot was rejected")]
    Rejected,
}

/// A snapshot chunk whose rows are decompressed and verified. Decoding is half of the work of
/// receiving and needs no [`Receiver`], so another thread can do it.
pub struct Decoded {
    chunk: Chunk,
    /// The decoded form of each key-value pair in a [`Chunk::Rows`]. Empty for other chunks.
    contents: Result<Vec<Content>, ReceiveError>,
    memory: usize,
}

impl Decoded {
    /// Estimates the memory of the decoded chunk in bytes. The result is never 0.
    pub fn memory(&self) -> usize {
        self.memory
    }
}

/// One decoded item of `Chunk::Rows`: a single row, or a compressed block with its rows.
enum Content {
    Row(ImportedRow),
    Block(SentBlock, Vec<ImportedRow>),
}

impl From<Chunk> for Decoded {
    fn from(mut chunk: Chunk) -> Self {
        let mut memory = size_of::<Self>();
        let mut contents = Ok(Vec::new());
        match &mut chunk {
            Chunk::Tables(rows) => {
                for row in rows {
                    memory += detach(&mut row.key, &mut row.value);
                }
            }
            Chunk::Rows(pairs) => {
                for (key, value) in pairs.iter_mut() {
                    memory += detach(key, value);
                }
                contents =
                    pairs.iter().map(|(key, value)| decode(key, value, &mut memory)).collect();
            }
            Chunk::Header(_) | Chunk::Trailer(_) => {}
        }
        Self { chunk, contents, memory }
    }
}

/// Replaces a key and a value by copies, and returns their memory. Slices in the write batch would
/// pin the connection's receive buffers, which are up to four times larger.
fn detach(key: &mut Bytes, value: &mut Bytes) -> usize {
    *key = Bytes::copy_from_slice(key);
    *value = Bytes::copy_from_slice(value);
    size_of::<TableRow>() + key.len() + value.len()
}

/// Decodes one pair of a [`Chunk::Rows`], and adds the size of its decoded rows to `memory`.
fn decode(key: &Bytes, value: &Bytes, memory: &mut usize) -> Result<Content, ReceiveError> {
    let mut read = |key: &[u8], stored: &[u8]| -> Result<ImportedRow, Corruption> {
        let row = ImportedRow::read(key, stored)?;
        *memory += size_of_val(&row) + row.key().len();
        Ok(row)
    };
    let Some(block) = SentBlock::parse(key, value)? else {
        return Ok(Content::Row(read(key, value)?));
    };
    let mut rows = Vec::with_capacity(block.keys().count());
    for row in block.rows() {
        let (key, row) = row?;
        rows.push(read(&key, &row)?);
    }
    Ok(Content::Block(block, rows))
}

pub struct Receiver {
    /// `None` after a part was rejected.
    loader: Option<BulkLoader>,
    cluster_id: ClusterId,
    begun: Option<Begun>,
}

/// The progress that is stored between two chunks, so that `Receiver::resume` can continue there.
#[derive(serde::Serialize, serde::Deserialize)]
struct Checkpoint {
    chunks: u64,
    rows: u64,
    crc: u32,
    /// The revision and sub-revision of `Begun::last`, stored as a JSON array.
    last: Option<(i64, u32)>,
}

/// The state of a receiver once the header has arrived.
struct Begun {
    header: Header,
    /// The number of chunks received so far, including the header.
    chunks: u64,
    tally: Tally,
    stage: Stage,
    /// The id of the last MVCC row received, to check that the rows ascend.
    last: Option<RowId>,
    gap_check: GapCheck,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Tables,
    Rows,
    Complete,
}

impl Receiver {
    /// Starts to build a store in an empty directory. `cluster_id` is the cluster of this member.
    pub fn create(
        dir: &Path,
        options: StorageOptions,
        cluster_id: ClusterId,
    ) -> Result<Self, ReceiveError> {
        let loader = BulkLoader::create(dir, options)?;
        Ok(Self { loader: Some(loader), cluster_id, begun: None })
    }

    /// Reopens a partly received snapshot at its last checkpoint. Also returns the number of chunks
    /// that it already has. The remaining chunks and `header` must come from the same
    /// [`Sender`](super::Sender) as before.
    pub fn resume(
        dir: &Path,
        options: StorageOptions,
        cluster_id: ClusterId,
        header: Header,
    ) -> Result<(Self, u64), ReceiveError> {
        let (loader, checkpoint) = BulkLoader::resume(dir, options)?;
        let Checkpoint { chunks, rows, crc, last } =
            serde_json::from_slice(&checkpoint).map_err(|_| ReceiveError::Incomplete)?;
        let mut receiver = Self { loader: Some(loader), cluster_id, begun: None };
        receiver.take(Chunk::Header(header))?;
        let begun = receiver.begun.as_mut().expect("it has taken the header");
        begun.chunks = chunks;
        begun.tally = Tally { rows, crc };
        begun.last = last.map(|(main, sub)| RowId::new(Revision(main), sub));
        begun.stage = if last.is_some() { Stage::Rows } else { Stage::Tables };
        begun.gap_check.skip_to(begun.last);
        Ok((receiver, chunks))
    }

    /// Makes the chunks received so far durable, so that [`Receiver::resume`] can continue after a
    /// crash. Before the header and after the trailer, it does nothing and returns `false`.
    pub fn checkpoint(&mut self) -> Result<bool, ReceiveError> {
        let begun = self.begun.as_ref().filter(|begun| begun.stage != Stage::Complete);
        let Some(begun) = begun else { return Ok(false) };
        let mut loader = self.loader.take().ok_or(ReceiveError::Rejected)?;
        loader.checkpoint(&begun.checkpoint())?;
        self.loader = Some(loader);
        Ok(true)
    }

    /// Adds the next part. After an error, it rejects all further parts.
    ///
    /// This sometimes writes to the disk, so do not call it on a thread that must not wait.
    pub fn take(&mut self, chunk: impl Into<Decoded>) -> Result<(), ReceiveError> {
        let result = self.try_take(chunk.into());
        if result.is_err() {
            self.loader = None;
        }
        result
    }

    /// Completes the store and checks it. The result is durable and can be installed.
    pub fn finish(mut self) -> Result<Storage, ReceiveError> {
        let mut loader = self.loader.take().ok_or(ReceiveError::Rejected)?;
        let begun = self.begun.filter(|begun| begun.stage == Stage::Complete);
        let header = begun.ok_or(ReceiveError::Incomplete)?.header;
        count_keys::<ReceiveError>(&mut loader)?;
        let storage = loader.finish(header.position)?;
        check_state(&storage, &header)?;
        Ok(storage)
    }

    fn try_take(&mut self, Decoded { chunk, contents, .. }: Decoded) -> Result<(), ReceiveError> {
        let loader = self.loader.as_mut().ok_or(ReceiveError::Rejected)?;
        let Some(begun) = &mut self.begun else {
            let Chunk::Header(header) = chunk else {
                return Err(ReceiveError::OutOfOrder("it does not begin with its header"));
            };
            check_header(&header, self.cluster_id)?;
            loader.compress_by(crate::mvcc::ROW_FORMAT);
            self.begun = Some(Begun::new(header));
            return Ok(());
        };

        let contents = contents?;
        let adds_plain_rows = matches!(contents.first(), Some(Content::Row(_)));
        if matches!(chunk, Chunk::Trailer(_)) {
            // This is the last checkpoint. Only the key counts remain to be written, and a retry
            // after a crash writes the same ones.
            loader.end_checkpoints(&begun.checkpoint())?;
        } else if loader.needs_checkpoint(adds_plain_rows) {
            loader.checkpoint(&begun.checkpoint())?;
        }

        begun.chunks += 1;
        match chunk {
            Chunk::Header(_) => Err(ReceiveError::OutOfOrder("a second header")),
            Chunk::Tables(rows) => begun.take_tables(loader, rows),
            Chunk::Rows(rows) => begun.take_rows(loader, rows, contents),
            Chunk::Trailer(trailer) => begun.take_trailer(trailer),
        }
    }
}

impl Begun {
    fn new(header: Header) -> Self {
        Self {
            chunks: 1,
            tally: Tally::begin(&header),
            stage: Stage::Tables,
            last: None,
            gap_check: GapCheck::above(header.compact_revision.unwrap_or_default()),
            header,
        }
    }

    /// Encodes the progress that `Receiver::resume` needs.
    fn checkpoint(&self) -> Vec<u8> {
        let Tally { rows, crc } = self.tally;
        let last = self.last.map(|id| (id.main.0, id.sub));
        serde_json::to_vec(&Checkpoint { chunks: self.chunks, rows, crc, last })
            .expect("numbers can be encoded")
    }

    fn take_tables(
        &mut self,
        loader: &mut BulkLoader,
        rows: Vec<TableRow>,
    ) -> Result<(), ReceiveError> {
        if self.stage != Stage::Tables {
            return Err(ReceiveError::OutOfOrder("small tables after the rows of keys"));
        }
        for TableRow { table, key, value } in rows {
            if !SMALL_TABLES.contains(&table) || stays(table, &key) {
                return Err(ReceiveError::Table(table));
            }
            self.tally.add(&key, &value);
            loader.put(table, key, value)?;
        }
        Ok(())
    }

    /// Stores the `pairs` of a [`Chunk::Rows`], and indexes their decoded `contents`.
    fn take_rows(
        &mut self,
        loader: &mut BulkLoader,
        pairs: Vec<(Bytes, Bytes)>,
        contents: Vec<Content>,
    ) -> Result<(), ReceiveError> {
        if self.stage > Stage::Rows {
            return Err(ReceiveError::OutOfOrder("rows after the trailer"));
        }
        self.stage = Stage::Rows;
        for ((key, value), content) in pairs.into_iter().zip(contents) {
            self.tally.add(&key, &value);
            match content {
                Content::Row(row) => {
                    self.index(loader, &row)?;
                    loader.put(Table::Rows, key, value)?;
                }
                Content::Block(block, rows) => {
                    let (first, last) = block.range();
                    if Some(row_id(&first)?) <= self.last {
                        return Err(ReceiveError::OutOfOrder("blocks that overlap"));
                    }
                    rows.iter().try_for_each(|row| self.index(loader, row))?;
                    self.last = Some(row_id(&last)?);
                    loader.add_block(block)?;
                }
            }
        }
        Ok(())
    }

    /// Checks the next row, and adds it to the index and to the keys of its lease.
    fn index(&mut self, loader: &mut BulkLoader, row: &ImportedRow) -> Result<(), ReceiveError> {
        if self.last >= Some(row.id()) {
            return Err(ReceiveError::OutOfOrder("rows that do not ascend"));
        }
        self.last = Some(row.id());
        self.gap_check.see(row.id())?;
        let key = row.key().clone();
        let before = loader.get(Table::Keys, &key)?;
        let indexed = row.index(before.as_deref())?;
        for write in lease::keys::moved(&key, indexed.lease_before, indexed.lease) {
            loader.add(write)?;
        }
        Ok(loader.put(Table::Keys, key, indexed.entry)?)
    }

    fn take_trailer(&mut self, sent: Trailer) -> Result<(), ReceiveError> {
        if self.stage == Stage::Complete {
            return Err(ReceiveError::OutOfOrder("a second trailer"));
        }
        let got = self.tally.trailer();
        if got != sent {
            return Err(ReceiveError::Damaged { got, sent });
        }
        self.gap_check.end(self.header.revision)?;
        self.stage = Stage::Complete;
        Ok(())
    }
}

/// Builds table `Counts` from the finished index. It uses short views, because a long one would
/// keep LMDB from reusing the pages that writing the counts frees.
pub(in crate::machine) fn count_keys<E: From<Corruption> + From<StorageError>>(
    loader: &mut BulkLoader,
) -> Result<(), E> {
    let mut counts = CountsBuilder::default();
    let mut next: Bound<Bytes> = Bound::Unbounded;
    // Flush the loader only once, not before each view, because a flush waits for the disk. The
    // loop writes only `Counts`, so `Keys` stays complete.
    let storage = loader.written()?.clone();
    loop {
        let mut writes = Vec::new();
        let mut last = None;
        let view = storage.view();
        let from = next.as_ref().map(|key| &key[..]);
        let most = mainstay_runtime::buggify!("snapshot_counts_each_key", 1, VIEW_KEYS_MAX);
        for entry in view.try_scan(Table::Keys, from, Bound::Unbounded).take(most) {
            let (key, entry) = entry.map_err(StorageError::from)?;
            writes.extend(counts.add(&key, &entry)?);
            last = Some(Bytes::copy_from_slice(&key));
        }
        drop(view);
        for write in writes {
            loader.add(write)?;
        }
        match last {
            Some(key) => next = Bound::Excluded(key),
            None => break,
        }
    }
    loader.add(counts.finish())?;
    Ok(())
}

/// Checks that a member of the cluster `own` can use a snapshot with this header.
fn check_header(header: &Header, own: ClusterId) -> Result<(), ReceiveError> {
    if header.format != FORMAT {
        return Err(ReceiveError::Format(header.format));
    }
    if header.cluster_id != own {
        return Err(ReceiveError::OtherCluster(header.cluster_id));
    }
    Ok(())
}

/// Opens the new store like a restart would, and compares it with the header.
fn check_state(storage: &Storage, header: &Header) -> Result<(), ReceiveError> {
    let state = State::load(storage.clone()).map_err(Box::new)?;
    if state.store.revision() != header.revision {
        return Err(ReceiveError::Contradiction("revision"));
    }
    if state.store.compact_revision() != header.compact_revision {
        return Err(ReceiveError::Contradiction("compact revision"));
    }
    if state.conf_state != header.conf_state {
        return Err(ReceiveError::Contradiction("configuration"));
    }
    if state.membership.cluster_id() != header.cluster_id {
        return Err(ReceiveError::Contradiction("cluster"));
    }
    Ok(())
}
