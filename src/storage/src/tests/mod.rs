//! Tests of the store on the real LMDB.

mod corruption;
mod defrag;
mod mirror;
mod packed;
mod script;
mod store;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use mainstay_types::Term;

use super::*;

/// Opens or creates a store with a small map.
fn open(dir: &Path) -> Storage {
    Storage::open_or_create(dir, options()).expect("the store opens")
}

fn options() -> StorageOptions {
    StorageOptions {
        map_bytes: 1 << 28,
        max_readers: 32,
        opaque_rows: true,
        ..StorageOptions::default()
    }
}

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/fixtures").join(name)
}

fn at(index: u64) -> LogPosition {
    LogPosition::new(Index(index), Term(1))
}

/// Applies one change set after the newest one.
fn apply(storage: &Storage, writes: Vec<Write>) {
    let position = at(storage.applied().index.next().0);
    storage.apply(ChangeSet { position, writes });
}

fn flush(storage: &Storage) {
    if let Some(job) = storage.begin_flush() {
        job.run().expect("the batch is written");
    }
}

fn reopen(storage: Storage, dir: &Path) -> Storage {
    storage.close().wait();
    open(dir)
}
