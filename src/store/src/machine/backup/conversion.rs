//! Converts the database of an etcd member in steps, and reuses the rows of an earlier conversion.
//!
//! The earlier one may have followed a running etcd, or belong to an interrupted start.
//! Its directory has an unfinished store, and a file with the digest of each converted row. One
//! pass over etcd's rows brings the store up to date:
//!
//! | the row is in | action |
//! |---|---|
//! | both, with the same digest | keep it |
//! | the store only, and compacted | delete it |
//! | etcd only, after all converted rows | convert it |
//! | anything else | convert everything again |
//!
//! Invariants:
//! - The result has the same content as a conversion into an empty directory.
//! - Each step ends with a durable checkpoint, and the next pass over the same source begins there.
//! - The file of digests exists only while the store has a checkpoint.

use std::collections::VecDeque;
use std::hash::Hasher as _;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_command::RowId;
use mainstay_etcdfile::rows::{self, MetaBucket, RowKey};
use mainstay_etcdfile::{FileError, Image};
use mainstay_runtime::{Disk, DiskFile, OpenMode};
use mainstay_storage::{BulkLoader, Storage, StorageError, StorageOptions, Table, Write};
use mainstay_types::{FormatLevel, LeaseId, LogPosition, Revision};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::EtcdMember;
use super::receive::{RestoreError, SourceRow, add, delete_rows, detach_orphans};
use crate::lease;
use crate::machine::snapshot::{SMALL_TABLES, count_keys, stays};
use crate::mvcc::{self, Corruption, GapCheck, ImportedRow, RowImporter, etcd_facts, row_key};

const STORE: &str = "store";
const DIGESTS: &str = "digests";

/// A step reads at most about this many bytes of rows.
const STEP_BYTES: usize = 128 << 20;

/// The same for a step beside a running etcd, whose syncs queue behind our writes.
const FOLLOW_BYTES: u64 = 4 << 20;

/// How many commits of a running etcd one step reads from, at most.
const FOLLOW_COMMITS: usize = 256;

/// A row's revision (8 bytes), sub-revision (4) and content hash (8). It shows whether an already
/// converted row can be reused. All numbers are big-endian, so digests sort like their rows.
type Digest = [u8; 20];

/// The progress of the scan over one etcd database.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Pass {
    /// Identifies the content of etcd's database. If it changes, the scan starts over.
    source: String,
    /// The bytes of the rows that were converted.
    pub converted_bytes: u64,
    /// The bytes of the rows that were reused from an earlier conversion.
    pub reused_bytes: u64,
    /// The number of rows so far.
    pub rows: u64,
    /// The sum of the hashes of their digests.
    hash: u64,
    /// The key, in etcd's database, of the last row that this scan has converted or reused.
    done: Vec<u8>,
    /// The offset in the file of digests at which the comparison continues.
    compared_bytes: u64,
    /// The revision of the empty marker row from `--bump-revision`, if there is one.
    keyless: Option<i64>,
}

/// The progress that is stored with the unfinished store, so that a conversion can be resumed.
#[derive(Default, Serialize, Deserialize)]
struct Checkpoint {
    pass: Pass,
    /// The key, in etcd's database, of the last converted row, including earlier conversions.
    end: Vec<u8>,
    /// The valid length of the file of digests.
    digest_bytes: u64,
}

/// The working directory and the settings of a conversion.
#[derive(Clone)]
pub struct Workspace {
    pub disk: Arc<dyn Disk>,
    /// A directory that nobody else uses. It need not exist.
    pub dir: PathBuf,
    pub level: FormatLevel,
    /// The bytes of memory that the process may use.
    pub memory_bytes: usize,
}

impl Workspace {
    fn options(&self) -> StorageOptions {
        let bytes = (self.memory_bytes / 16).min(128 << 20);
        StorageOptions { dirty_bytes_max: bytes, cache_bytes: bytes, ..StorageOptions::default() }
    }

    /// Deletes the working directory. The caller must first drop any `Conversion` that uses it.
    pub fn clear(&self) -> io::Result<()> {
        let disk = &self.disk;
        let digests = self.dir.join(DIGESTS);
        if disk.exists(&digests) {
            disk.remove_file(&digests)?;
            disk.sync_dir(&self.dir)?;
        }
        if !disk.exists(&self.dir) {
            return Ok(());
        }
        disk.remove_dir_all(&self.dir)?;
        // After a switch, nothing would delete the rows again if a power cut brought them back.
        self.dir.parent().map_or(Ok(()), |parent| disk.sync_dir(parent))
    }
}

/// A resumable conversion of an etcd member's database into a store. See the module docs.
pub struct Conversion {
    workspace: Workspace,
    loader: BulkLoader,
    digests: Box<dyn DiskFile>,
    at: Checkpoint,
    /// Whether the store comes from an earlier conversion.
    is_resumed: bool,
    is_complete: bool,
}

impl Conversion {
    /// Resumes the conversion in `workspace`, or starts a new one. `source` identifies the content
    /// of etcd's database, so it must change whenever the rows do.
    pub fn open(workspace: Workspace, source: &str) -> Result<Self, StorageError> {
        let mut this = Self::resume(&workspace).map_or_else(|| Self::create(workspace), Ok)?;
        this.loader.compress_by(mvcc::ROW_FORMAT);
        this.set_source(source);
        Ok(this)
    }

    fn set_source(&mut self, source: &str) {
        if self.at.pass.source != source {
            self.at.pass = Pass { source: source.to_owned(), ..Pass::default() };
        }
    }

    /// Names the rows of one `run` of etcd between two compactions. etcd only appends to them, so a
    /// pass can continue in a later commit. Returns `None` while etcd is deleting rows.
    pub fn live_source(run: u64, facts: &MetaBucket) -> Option<String> {
        (!facts.is_compacting()).then(|| format!("run {run} at {:?}", facts.compact()))
    }

    /// Converts the next rows of a running etcd, whose last commit `open` returns. Also returns
    /// whether it has reached the last row.
    pub fn follow(
        mut self,
        run: u64,
        open: impl Fn() -> Result<Image, FileError>,
    ) -> Result<(Self, bool), RestoreError> {
        let mut digests = Vec::new();
        let mut bytes_left = FOLLOW_BYTES;
        let before = self.at.encode();
        let mut attempt = || {
            let image = open()?;
            let facts = MetaBucket::read(&image)?;
            let Some(source) = Self::live_source(run, &facts) else { return Ok(false) };
            // A new pass reads the stored rows and digests, so it must begin at a checkpoint.
            if source != self.at.pass.source && self.at.encode() != before {
                return Ok(false);
            }
            self.set_source(&source);
            self.take_rows(&image, &facts, &mut digests, &mut bytes_left)
        };
        let is_cut_short = |it: &_| matches!(it, Err(RestoreError::File(FileError::Changed)));
        match (0..FOLLOW_COMMITS).map(|_| attempt()).find(|it| !is_cut_short(it)).transpose() {
            Ok(is_current) => {
                self.write_digests(&digests)?;
                if self.at.encode() != before || self.loader.needs_checkpoint(true) {
                    self.loader.checkpoint(&self.at.encode())?;
                }
                Ok((self, is_current == Some(true)))
            }
            Err(error) => Ok((self.start_over(error)?, false)),
        }
    }

    /// Returns the store, which may be incomplete.
    pub fn storage(&self) -> &Storage {
        self.loader.storage()
    }

    /// Returns a hash of the complete result, without reading its rows again. Members with equal
    /// states get equal hashes, unless etcd was in the middle of a compaction.
    pub fn state_hash(&self, member: &EtcdMember) -> Result<u64, Corruption> {
        let mut hasher = XxHash3_64::with_seed(self.at.pass.hash);
        let view = self.storage().view();
        // etcd 3.5 may keep stale members, so their rows can differ even after our corrections.
        let is_exact = |it: &Table| !matches!(it, Table::Members | Table::MembersRemoved);
        for table in SMALL_TABLES.into_iter().filter(is_exact) {
            for (key, value) in view.read_table(table)?.iter().filter(|(it, _)| !stays(table, it)) {
                [table.name().as_bytes(), key, value].into_iter().for_each(|it| hasher.write(it));
            }
        }
        for it in member.membership.members() {
            hasher
                .write(format!("{} {} {}", it.id.0, it.learner, it.peer_urls.join(" ")).as_bytes());
        }
        Ok(hasher.finish())
    }

    /// Reopens an earlier conversion. Returns `None` if it is missing, unreadable or in another
    /// format.
    fn resume(workspace: &Workspace) -> Option<Self> {
        let Workspace { disk, dir, .. } = workspace;
        let digests = disk.open(&dir.join(DIGESTS), OpenMode::Write).ok()?;
        let (loader, at) = BulkLoader::resume(&dir.join(STORE), workspace.options()).ok()?;
        let workspace = workspace.clone();
        let at = serde_json::from_slice(&at).ok()?;
        Some(Self { workspace, loader, digests, at, is_resumed: true, is_complete: false })
    }

    fn create(workspace: Workspace) -> Result<Self, StorageError> {
        let disk = &workspace.disk;
        let store = workspace.dir.join(STORE);
        let at = Checkpoint::default();
        workspace.clear()?;
        disk.create_dir_all(&store)?;
        let mut loader = BulkLoader::create(&store, workspace.options())?;
        loader.checkpoint(&at.encode())?;
        store.ancestors().take(3).try_for_each(|dir| disk.sync_dir(dir))?;
        let digests = disk.open(&workspace.dir.join(DIGESTS), OpenMode::CreateNew)?;
        disk.sync_dir(&workspace.dir)?;
        Ok(Self { workspace, loader, digests, at, is_resumed: false, is_complete: false })
    }

    /// Returns the progress.
    pub fn pass(&self) -> &Pass {
        &self.at.pass
    }

    /// Returns the store once it has the whole state of the member.
    pub fn result(&self) -> Option<&Storage> {
        self.is_complete.then(|| self.loader.storage())
    }

    /// Does a fraction of a second of work. Call it until there is a [`Conversion::result`].
    ///
    /// # Errors
    /// If the database is damaged, or if the store cannot be written.
    pub fn step(mut self, image: &Image, member: &EtcdMember) -> Result<Self, RestoreError> {
        match self.try_step(image, member) {
            Ok(()) => Ok(self),
            Err(error) => self.start_over(error),
        }
    }

    /// Begins again with an empty store, if an earlier conversion may have caused `error`.
    fn start_over(self, error: RestoreError) -> Result<Self, RestoreError> {
        if !self.is_resumed || matches!(error, RestoreError::File(_)) {
            return Err(error);
        }
        tracing::info!(%error, "an earlier conversion does not fit; converting everything");
        let workspace = self.workspace.clone();
        let source = self.at.pass.source.clone();
        drop(self);
        workspace.clear().map_err(StorageError::from)?;
        Ok(Self::open(workspace, &source)?)
    }

    fn write_digests(&mut self, digests: &[Digest]) -> Result<(), StorageError> {
        if !digests.is_empty() {
            self.digests.write_at(digests.as_flattened(), self.at.digest_bytes)?;
            self.digests.sync_data()?;
            self.at.digest_bytes += digests.as_flattened().len() as u64;
        }
        Ok(())
    }

    /// Converts the next rows and writes a checkpoint. After the last row, it builds all other
    /// tables.
    fn try_step(&mut self, image: &Image, member: &EtcdMember) -> Result<(), RestoreError> {
        let facts = MetaBucket::read(image)?;
        let mut digests = Vec::new();
        let mut bytes_left = self.workspace.memory_bytes.min(STEP_BYTES) as u64;
        let has_all_rows = self.take_rows(image, &facts, &mut digests, &mut bytes_left)?;
        self.write_digests(&digests)?;
        if !has_all_rows {
            return Ok(self.loader.checkpoint(&self.at.encode())?);
        }
        // All key rows are done. The remaining work rebuilds the other tables from scratch, so it
        // can be repeated after a crash and needs no checkpoints.
        let loader = &mut self.loader;
        let pass = &self.at.pass;
        loader.end_checkpoints(&self.at.encode())?;
        for table in SMALL_TABLES.into_iter().chain([Table::Counts]) {
            delete_rows(loader, table, |key| !stays(table, key))?;
        }
        let leases = member.add_tables(image, loader, self.workspace.level)?;
        let newest = id_of(&pass.done).map(|id| id.main).max(facts.compact());
        let revision = newest.unwrap_or_default().max(Revision(1));
        add(loader, etcd_facts(revision, facts.compact(), pass.keyless.map(Revision)))?;
        detach_orphans(loader, &leases)?;
        count_keys::<RestoreError>(loader)?;
        loader.written()?;
        self.is_complete = true;
        Ok(())
    }

    /// Converts or reuses the next rows of etcd, and appends the digests of converted rows to
    /// `digests`. Returns whether all rows are done.
    fn take_rows(
        &mut self,
        image: &Image,
        facts: &MetaBucket,
        digests: &mut Vec<Digest>,
        bytes_left: &mut u64,
    ) -> Result<bool, RestoreError> {
        let compact = facts.compact();
        let end = id_of(&self.at.end);
        let mut stored = StoredRows::after(id_of(&self.at.pass.done));
        let mut importer = RowImporter::new(compact);
        let mut unread = VecDeque::new();
        let mut gap_check = GapCheck::above(compact.unwrap_or_default());
        gap_check.skip_to(id_of(&self.at.pass.done));
        for found in image.walk()?.bucket(rows::KEY)?.after(&self.at.pass.done) {
            let row = SourceRow::new(image, found?)?;
            let id = row.id;
            let bytes = (row.key.len() + row.value.len()) as u64;
            if row.is_keyless(compact) {
                self.at.pass.keyless = Some(id.main.0);
                continue;
            } else if !self.delete_compacted(&mut stored, Some(id), compact)? {
                return Ok(false);
            }
            gap_check.see(id)?;
            let digest = digest(&row);
            // Rows after `end` are new. All others must already be stored with the same content.
            if Some(id) > end {
                row.add(&mut importer, &mut self.loader)?;
                digests.push(digest);
                row.key[..].clone_into(&mut self.at.end);
                self.at.pass.converted_bytes += bytes;
            } else if stored.ids.pop_front() == Some(id) && self.has_digest(digest, &mut unread)? {
                self.finish_compaction(&row, facts)?;
                self.at.pass.reused_bytes += bytes;
            } else {
                return Err(Corruption::MissingRow(id).into());
            }
            row.key[..].clone_into(&mut self.at.pass.done);
            self.at.pass.rows += 1;
            // Only some releases of etcd keep the tombstones at the compact revision.
            if !row.is_tombstone || Some(id.main) > compact {
                self.at.pass.hash = self.at.pass.hash.wrapping_add(XxHash3_64::oneshot(&digest));
            }
            *bytes_left = bytes_left.saturating_sub(bytes);
            if *bytes_left == 0 || self.loader.needs_checkpoint(/* adds_plain_rows */ true) {
                return Ok(false);
            }
        }
        self.delete_compacted(&mut stored, None, compact)
    }

    /// Tells whether the digest file contains `wanted`, which means that the row is unchanged since
    /// its conversion. The file is sorted, so the search continues where the last one ended.
    /// `unread` is the read buffer.
    fn has_digest(
        &mut self,
        wanted: Digest,
        unread: &mut VecDeque<Digest>,
    ) -> Result<bool, StorageError> {
        let offset = &mut self.at.pass.compared_bytes;
        while *offset < self.at.digest_bytes {
            if unread.is_empty() {
                let mut part = vec![Digest::default(); 4096];
                self.digests.read_at(part.as_flattened_mut(), *offset)?;
                *unread = part.into();
            }
            *offset += size_of::<Digest>() as u64;
            if let Some(found) = unread.pop_front().filter(|found| *found >= wanted) {
                return Ok(found == wanted);
            }
        }
        Ok(false)
    }

    /// Deletes previously converted rows that etcd has compacted away since. These are the `stored`
    /// rows before etcd's row `next`, or all remaining ones if `next` is `None`. Returns `false` if
    /// it had to stop early for a checkpoint.
    fn delete_compacted(
        &mut self,
        stored: &mut StoredRows,
        next: Option<RowId>,
        compact: Option<Revision>,
    ) -> Result<bool, RestoreError> {
        while let Some(id) = stored.peek(self.loader.storage())?
            && next.is_none_or(|next| id < next)
        {
            // etcd no longer has this row. Compaction explains that only if the row is its key's
            // oldest, and is not above `compact`. Otherwise, the store comes from a different
            // history.
            let row = self.read(id)?;
            let has_older = row.prev().map_or(Ok(false), |it| self.loader.has_row(&row_key(it)))?;
            if has_older || Some(id.main) > compact {
                return Err(Corruption::MissingRow(id).into());
            }
            self.delete(&row)?;
            stored.ids.pop_front();
            if self.loader.needs_checkpoint(/* adds_plain_rows */ true) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Applies etcd's last compaction, which may be unfinished, to a reused `row`. It deletes the
    /// key's previous row if that is compacted, and `row` itself if it is a compacted tombstone.
    /// [`RowImporter`] does the same for newly converted rows.
    fn finish_compaction(
        &mut self,
        row: &SourceRow<'_>,
        facts: &MetaBucket,
    ) -> Result<(), RestoreError> {
        let main = Some(row.id.main);
        let compact = facts.compact();
        let is_dead = row.is_tombstone && main < compact;
        if is_dead || (facts.finished < compact && (facts.finished..=compact).contains(&main)) {
            let row = self.read(row.id)?;
            let replaced = row.prev().filter(|prev| Some(prev.main) < compact);
            add(&mut self.loader, replaced.map(|id| Write::delete(Table::Rows, row_key(id))))?;
            if is_dead {
                self.delete(&row)?;
            }
        }
        Ok(())
    }

    fn read(&self, id: RowId) -> Result<ImportedRow, RestoreError> {
        let stored = self.loader.get(Table::Rows, &row_key(id))?;
        Ok(ImportedRow::read(&row_key(id), &stored.ok_or(Corruption::MissingRow(id))?)?)
    }

    /// Deletes `row`. If it is its key's newest row, this also removes the key from the index and
    /// from its lease.
    fn delete(&mut self, row: &ImportedRow) -> Result<(), RestoreError> {
        let loader = &mut self.loader;
        let key = row.key();
        let entry = loader.get(Table::Keys, key)?.ok_or_else(|| Corruption::Key(key.clone()))?;
        if let Some(lease) = row.lease_if_newest(&entry)? {
            loader.add(Write::delete(Table::Keys, key.clone()))?;
            add(loader, lease::keys::moved(key, lease, LeaseId(0)))?;
        }
        Ok(loader.add(Write::delete(Table::Rows, row_key(row.id())))?)
    }

    /// Finalises the store with the applied `position`, moves it into the empty directory `dir`,
    /// and deletes the workspace.
    pub fn finish(self, position: LogPosition, dir: &Path) -> Result<(), StorageError> {
        assert!(self.is_complete, "an incomplete conversion is put to use");
        self.loader.finish(position)?.close().wait();
        let disk = &self.workspace.disk;
        let store = self.workspace.dir.join(STORE);
        for name in disk.list(&store)? {
            disk.rename(&store.join(&name), &dir.join(&name))?;
        }
        disk.sync_dir(dir)?;
        disk.sync_dir(&store)?;
        drop(self.digests);
        Ok(self.workspace.clear()?)
    }
}

impl Checkpoint {
    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain records always serialise")
    }
}

fn id_of(etcd_key: &[u8]) -> Option<RowId> {
    RowKey::decode(etcd_key).map(|key| RowId::new(key.main, key.sub))
}

fn digest(row: &SourceRow<'_>) -> Digest {
    let hash = XxHash3_64::oneshot(&row.value) ^ u64::from(row.is_tombstone);
    let mut digest = Digest::default();
    digest[..8].copy_from_slice(&row.id.main.0.to_be_bytes());
    digest[8..12].copy_from_slice(&row.id.sub.to_be_bytes());
    digest[12..].copy_from_slice(&hash.to_be_bytes());
    digest
}

/// A cursor over the ids of the already converted rows. It verifies the blocks that it reads, but
/// does not decompress them.
struct StoredRows {
    ids: VecDeque<RowId>,
    /// The id after which the next refill of `ids` starts, or `None` once all rows were read.
    after: Option<RowId>,
}

impl StoredRows {
    fn after(id: Option<RowId>) -> Self {
        Self { ids: VecDeque::new(), after: id.or(Some(RowId::new(Revision(0), 0))) }
    }

    /// Returns the next row id without consuming it, and refills the buffer if needed.
    fn peek(&mut self, storage: &Storage) -> Result<Option<RowId>, Corruption> {
        if let Some(after) = self.after.filter(|_| self.ids.is_empty()).map(row_key) {
            let view = storage.view();
            for (key, _) in view.packed_rows_after(&after)? {
                self.ids.push_back(mvcc::row_id(&key)?);
            }
            if self.ids.is_empty() {
                let plain = view.try_scan(Table::Rows, Bound::Excluded(&after), Bound::Unbounded);
                for row in plain.take(1000) {
                    let (key, stored) = row?;
                    self.ids.push_back(ImportedRow::read(&key, &stored)?.id());
                }
            }
            self.after = self.ids.back().copied();
        }
        Ok(self.ids.front().copied())
    }
}
