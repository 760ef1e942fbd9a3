//! What the operator and the oracle do with files, bypassing the simulated disk.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mainstay_datadir::quarantine::QUARANTINE;
use mainstay_storage::{Storage, StorageOptions, Table};

pub(super) const REAL_FILES: &str = "the run's temporary directory is usable";

const DATABASE: &str = "data.mdb";
const PREFIX: &str = "careless/";
const DIGITS: usize = 6;

/// A set of writes. Each write creates the [`key`] of its number, which then never changes.
pub(super) type Writes = BTreeSet<usize>;

pub(super) fn key(write: usize) -> String {
    format!("{PREFIX}{write:0DIGITS$}")
}

/// Returns the write whose key is at the start of `bytes`.
pub(super) fn write_of(bytes: &[u8]) -> Option<usize> {
    let digits = bytes.strip_prefix(PREFIX.as_bytes())?.get(..DIGITS)?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// The writes that some files hold.
#[derive(Clone, Default)]
pub(super) struct Copies {
    /// Writes in a store that can be opened. These are applied, so their owner knows that they are
    /// committed.
    pub(super) applied: Writes,
    /// `applied`, and the writes whose keys occur in other files. Such a file may be a damaged log,
    /// or Raft may truncate the entry, so we never blame the server for dropping one of these.
    pub(super) traces: Writes,
}

/// The writes in some directories.
#[derive(Clone, Default)]
pub(super) struct Holdings {
    /// Without the quarantine folders.
    pub(super) in_use: Copies,
    pub(super) anywhere: Copies,
}

impl Holdings {
    /// Reads all files below `dir`, which a running process may be using. Its jobs take no
    /// simulated time, so we see the files as a kill would leave them.
    pub(super) fn read(dir: &Path, scratch: &Path) -> Self {
        let mut all = Self::default();
        for path in files_below(dir) {
            let copies = if path.ends_with(DATABASE) {
                let applied = read_store(&path, scratch).unwrap_or_default();
                Copies { traces: applied.clone(), applied }
            } else {
                Copies { traces: traces(&fs::read(&path).expect(REAL_FILES)), ..Copies::default() }
            };
            all.anywhere.add(&copies);
            if path.iter().all(|name| name != QUARANTINE) {
                all.in_use.add(&copies);
            }
        }
        all
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.in_use.add(&other.in_use);
        self.anywhere.add(&other.anywhere);
    }
}

impl Copies {
    fn add(&mut self, other: &Self) {
        self.applied.extend(&other.applied);
        self.traces.extend(&other.traces);
    }
}

/// Returns the writes whose keys occur in `bytes`. Logs and backups are not compressed.
pub(super) fn traces(bytes: &[u8]) -> Writes {
    let mut writes = Writes::new();
    // Most of a log segment is zeros, which `contains` skips much faster than our loop.
    for (number, chunk) in bytes.chunks(512).enumerate() {
        if chunk.contains(&PREFIX.as_bytes()[0]) {
            let starts = (0..chunk.len()).filter(|at| chunk[*at] == PREFIX.as_bytes()[0]);
            writes.extend(starts.filter_map(|at| write_of(&bytes[number * 512 + at..])));
        }
    }
    writes
}

/// Opens a copy of a database, because LMDB allows a process to open each file only once.
fn read_store(database: &Path, scratch: &Path) -> Option<Writes> {
    clear(scratch);
    fs::copy(database, scratch.join(DATABASE)).expect(REAL_FILES);
    let storage = Storage::open(scratch, StorageOptions::default()).ok()?;
    let keys = storage.view().read_table(Table::Keys);
    storage.close().wait();
    Some(keys.ok()?.iter().filter_map(|(key, _)| write_of(key)).collect())
}

/// Returns all files below `dir`, sorted.
pub(super) fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for path in fs::read_dir(dir).into_iter().flatten().map(|it| it.expect(REAL_FILES).path()) {
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Returns the folders into which repairs have moved the stores of `data_dir`, sorted.
pub(super) fn quarantined_stores(data_dir: &Path) -> BTreeSet<PathBuf> {
    let folders = fs::read_dir(data_dir.join("member/snap/store").join(QUARANTINE));
    folders.into_iter().flatten().map(|it| it.expect(REAL_FILES).path()).collect()
}

/// Makes `dir` an empty directory.
pub(super) fn clear(dir: &Path) {
    if dir.exists() {
        fs::remove_dir_all(dir).expect(REAL_FILES);
    }
    fs::create_dir_all(dir).expect(REAL_FILES);
}

/// Replaces the content of `to` with that of `from`.
pub(super) fn copy(from: &Path, to: &Path) {
    clear(to);
    for entry in fs::read_dir(from).into_iter().flatten().map(|it| it.expect(REAL_FILES)) {
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy(&from, &to);
        } else {
            fs::copy(from, to).expect(REAL_FILES);
        }
    }
}

/// Returns the log segments and databases below `dir` that are not in quarantine, oldest first.
pub(super) fn data_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = files_below(dir);
    files.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        (name == DATABASE || mainstay_wal::is_segment(&name))
            && path.iter().all(|name| name != QUARANTINE)
    });
    files
}

pub(super) fn zero_start(file: &Path) {
    let file = fs::File::options().write(true).open(file).expect(REAL_FILES);
    file.write_all_at(&[0; 8192], 0).expect(REAL_FILES);
}
