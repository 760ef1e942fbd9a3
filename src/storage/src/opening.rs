//! Opens an existing store, or creates a new one.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, OnceLock, RwLock};

use super::error::StorageError;
use super::file_length::check_length;
use super::flush::{Positions, parse_positions};
use super::lmdb::{Found, Lmdb, ReadTxn};
use super::overlay::Overlay;
use super::packed::{Packed, PhysicalRows, STACKED};
use super::schema::Table;
use super::schema::{
    FORMAT_MAGIC, FORMAT_VERSION, FORMAT_VERSION_MIN, META_APPLIED, META_FORMAT, META_LOADED,
    META_LOADING, format_row,
};
use super::{OpenStore, State, Storage, StorageOptions, data_file, packed, pages};

/// The size of a reader's slot in LMDB's lock file.
const LOCK_READER_BYTES: usize = 64;

/// An upper bound on the size of the header before the slots.
const LOCK_HEADER_BYTES_MAX: usize = 4096;

impl Storage {
    /// Opens the store in a directory. It reads a few rows, but never a whole table that can be
    /// large.
    ///
    /// Returns an error if the directory does not contain a complete store of this format version.
    /// If there is no store at all, the error is [`StorageError::Missing`]. The caller has to
    /// interpret it: if the log has entries, the store was lost. If the file lacks pages, the error
    /// is [`StorageError::CutOff`].
    pub fn open(dir: &Path, options: StorageOptions) -> Result<Self, StorageError> {
        Self::open_with(dir, options, /* loading */ false)
    }

    /// Like `open`. With `loading`, it also accepts an unfinished bulk load.
    pub(super) fn open_with(
        dir: &Path,
        options: StorageOptions,
        loading: bool,
    ) -> Result<Self, StorageError> {
        if !Self::exists(dir) {
            return Err(StorageError::Missing(dir.to_owned()));
        }
        check_length(&data_file(dir))?;
        pages::check_trees(&data_file(dir))?;
        allocate_lock_file(dir, options.max_readers)?;
        match Lmdb::open(dir, &options)? {
            Found::Tables(lmdb) => {
                let packed = load_packed(dir, &lmdb)?;
                Self::from_tables(dir, *lmdb, packed, options, loading)
            }
            Found::Empty(_) => Err(StorageError::Missing(dir.to_owned())),
            Found::Foreign => Err(StorageError::NotMainstay(dir.to_owned())),
        }
    }

    /// Returns [`StorageError::OldIndex`] if [`Storage::open`] would, but without opening LMDB,
    /// which writes to its lock file. A store that is missing, unreadable or damaged passes,
    /// because `open` reports that more precisely.
    pub fn check_index_format(dir: &Path) -> Result<(), StorageError> {
        let file = data_file(dir);
        // A damaged count of rows must lead to a repair, so verify it before believing it.
        let is_old = pages::has_rows(&file, &STACKED)
            && check_length(&file).is_ok()
            && pages::check_trees(&file).is_ok();
        if is_old { Err(StorageError::OldIndex(dir.to_owned())) } else { Ok(()) }
    }

    /// Creates an empty store, and its directory if necessary. Its position is before the first
    /// entry.
    pub fn create(dir: &Path, options: StorageOptions) -> Result<Self, StorageError> {
        let storage = Self::create_with(dir, options, /* loading */ false)?;
        storage.maintenance(|_| ())?;
        Ok(storage)
    }

    pub fn open_or_create(dir: &Path, options: StorageOptions) -> Result<Self, StorageError> {
        if Self::exists(dir) { Self::open(dir, options) } else { Self::create(dir, options) }
    }

    /// Tells whether a directory contains an LMDB environment of any kind.
    pub fn exists(dir: &Path) -> bool {
        data_file(dir).try_exists().unwrap_or(true)
    }

    /// Like `create`. With `loading`, the store is marked as an unfinished bulk load.
    pub(super) fn create_with(
        dir: &Path,
        options: StorageOptions,
        loading: bool,
    ) -> Result<Self, StorageError> {
        std::fs::create_dir_all(dir)?;
        allocate_lock_file(dir, options.max_readers)?;
        let Found::Empty(blank) = Lmdb::open(dir, &options)? else {
            return Err(StorageError::Exists(dir.to_owned()));
        };
        let format = format_row(FORMAT_VERSION);
        let mut meta = vec![(META_FORMAT, &format[..])];
        if loading {
            meta.push((META_LOADING, b"1"));
        }
        let lmdb = blank.create_tables(&meta)?;
        Self::from_tables(dir, lmdb, Packed::default(), options, loading)
    }

    /// Checks the small tables of an open environment, and loads the store's state from it.
    fn from_tables(
        dir: &Path,
        lmdb: Lmdb,
        packed: Packed,
        options: StorageOptions,
        loading: bool,
    ) -> Result<Self, StorageError> {
        let reader = lmdb.reader()?;
        for table in Table::SMALL.into_iter().chain([Table::Rows]) {
            lmdb.verify(&reader, table)?;
        }
        if lmdb.get(&reader, Table::Meta, META_LOADING)?.is_some() && !loading {
            return Err(StorageError::Incomplete(dir.to_owned()));
        }
        let applied = read_positions(&lmdb, &reader, META_APPLIED)?.unwrap_or_default();
        let loaded = read_positions(&lmdb, &reader, META_LOADED)?.map(|it| it.now);
        lmdb.give_back(reader);

        let state = State {
            overlay: Overlay::default(),
            applied: applied.now,
            durable: applied.now,
            before: applied.previous,
            loaded,
            used_bytes: lmdb.used_bytes()?,
            packed: Arc::new(packed),
            lmdb: Arc::new(lmdb),
            _keep: options.keep,
        };
        let shared = OpenStore {
            state: RwLock::new(state),
            poisoned: OnceLock::new(),
            damage: OnceLock::new(),
            is_unreadable: false.into(),
            crash_point: options.crash_point,
            defrag: Mutex::default(),
            block_bytes: AtomicUsize::new(packed::BLOCK_BYTES),
            cache_bytes: AtomicUsize::default(),
            space: Mutex::default(),
            format: OnceLock::new(),
        };
        let storage = Self { shared: Arc::new(shared) };
        storage.fit_caches(options.cache_bytes);
        Ok(storage)
    }
}

/// Reads the positions in the row `key` of [`Table::Meta`], if it exists.
fn read_positions(
    lmdb: &Lmdb,
    reader: &ReadTxn,
    key: &[u8],
) -> Result<Option<Positions>, StorageError> {
    let Some(row) = lmdb.get(reader, Table::Meta, key)? else { return Ok(None) };
    match parse_positions(row) {
        Some(positions) => Ok(Some(positions)),
        None => Err(StorageError::Corruption("a position cannot be decoded".into())),
    }
}

/// Checks the format version of an existing store, and loads its packed state.
fn load_packed(dir: &Path, lmdb: &Lmdb) -> Result<Packed, StorageError> {
    let reader = lmdb.new_reader()?;
    let dir = dir.to_owned();
    let has_applied = lmdb.get(&reader, Table::Meta, META_APPLIED)?.is_some();
    match lmdb.get(&reader, Table::Meta, META_FORMAT)?.and_then(version_of) {
        Some(FORMAT_VERSION_MIN..=FORMAT_VERSION) => {}
        Some(..FORMAT_VERSION_MIN) => return Err(StorageError::TooOld(dir)),
        Some(found) => return Err(StorageError::Version { dir, found }),
        None => return Err(StorageError::NotMainstay(dir)),
    }
    for table in STACKED {
        if lmdb.rows(table)? > 0 {
            return Err(StorageError::OldIndex(dir));
        }
    }
    // A store has no summary between its creation and its first commit.
    if lmdb.rows(Table::Rows)? == 0 && !has_applied {
        return Ok(Packed::default());
    }
    Packed::load(PhysicalRows::new(lmdb, &reader))
}

/// Reads the format version from its row. Returns `None` if the row is not from Mainstay.
fn version_of(row: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(row.strip_prefix(FORMAT_MAGIC)?.try_into().ok()?))
}

/// Creates LMDB's lock file if there is none, with disk space for every reader.
///
/// LMDB writes to this file through a memory map, and creates it as a sparse file. On a full disk,
/// the first write to a page of the map would end the process with a signal. This function returns
/// an error instead.
fn allocate_lock_file(dir: &Path, max_readers: u32) -> Result<(), StorageError> {
    let path = dir.join("lock.mdb");
    let len = LOCK_HEADER_BYTES_MAX + max_readers as usize * LOCK_READER_BYTES;
    // Mode 0600, as for the data file.
    match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path) {
        Ok(mut file) => Ok(file.write_all(&vec![0; len]).inspect_err(|_| {
            let _ = std::fs::remove_file(&path);
        })?),
        // Leave an existing file alone, because an open environment may be using it.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error.into()),
    }
}
