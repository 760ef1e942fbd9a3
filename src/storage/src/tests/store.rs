//! Tests of single situations: opening, errors, crashes, and loading a store.

use std::sync::{Mutex, mpsc};

use super::*;

fn keys(storage: &Storage) -> Vec<String> {
    let view = storage.view();
    let scan = view.scan(Table::Keys, Bound::Unbounded, Bound::Unbounded);
    scan.map(|(key, value)| format!("{key:?}={value:?}").replace('"', "")).collect()
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("made");
    for name in ["data.mdb", "lock.mdb"] {
        std::fs::copy(from.join(name), to.join(name)).expect("copied");
    }
}

/// Somebody who takes an open store for a closed one may cut off the file that it has mapped.
#[test]
fn an_open_store_is_known_by_any_path() {
    let dir = tempfile::tempdir().expect("a directory");
    let real = dir.path().join("real");
    let link = dir.path().join("link");
    std::fs::create_dir(&real).expect("made");
    std::os::unix::fs::symlink(&real, &link).expect("linked");
    assert!(closing(&link).is_none());
    let storage = Storage::create(&link, options()).expect("created");
    for path in [&real, &link, &link.join("..").join("real")] {
        assert!(closing(path).is_some_and(|closing| !closing.is_closed()), "{path:?}");
    }
    storage.close().wait();
    assert!(closing(&link).is_none());
}

/// LMDB writes to this file through a memory map. Without space on the disk, that ends the process.
#[test]
fn the_lock_file_has_disk_space_for_every_reader() {
    use std::os::unix::fs::MetadataExt as _;
    let dir = tempfile::tempdir().expect("a directory");
    let options = StorageOptions { max_readers: 1000, ..options() };
    let storage = Storage::create(dir.path(), options).expect("created");
    let file = std::fs::metadata(dir.path().join("lock.mdb")).expect("a file");
    assert!(file.len() > 64_000 && file.blocks() * 512 >= file.len(), "{file:?}");
    storage.close().wait();
}

#[test]
fn opening_rejects_what_is_not_a_store_of_this_version() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name);
    let open = |name: &str| Storage::open(&path(name), options()).map(drop);

    assert!(matches!(open("nothing"), Err(StorageError::Missing(_))));

    std::fs::create_dir_all(path("garbage")).expect("made");
    std::fs::write(path("garbage").join("data.mdb"), vec![7; 8192]).expect("written");
    assert!(matches!(open("garbage"), Err(StorageError::Unreadable { .. })));

    foreign_lmdb(&path("foreign"));
    assert!(matches!(open("foreign"), Err(StorageError::NotMainstay(_))));

    let storage = Storage::create(&path("newer"), options()).expect("created");
    let version = [schema::FORMAT_MAGIC, &6u32.to_be_bytes()].concat();
    storage.maintenance(|txn| txn.put(Table::Meta, schema::META_FORMAT, &version)).expect("put");
    storage.close().wait();
    let error = open("newer").expect_err("a newer version");
    assert!(matches!(error, StorageError::Version { found: 6, .. }));
    assert!(error.to_string().contains("has format version 6, which this program does not"));

    let loader = BulkLoader::create(&path("loading"), options()).expect("created");
    drop(loader);
    assert!(matches!(open("loading"), Err(StorageError::Incomplete(_))));

    let storage = Storage::create(&path("fine"), options()).expect("created");
    assert!(matches!(open("fine"), Err(StorageError::AlreadyOpen(_))));
    storage.close().wait();
    let again = Storage::create(&path("fine"), options());
    assert!(matches!(again.map(drop), Err(StorageError::Exists(_))));
    open("fine").expect("opens");
}

#[test]
#[cfg(target_os = "linux")]
fn a_bulk_load_turns_the_read_ahead_off() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().canonicalize().expect("it exists").join("data.mdb");
    // The kernel shows the flag `rr` (random reads) for a map without read-ahead.
    let reads_ahead = || {
        let maps = std::fs::read_to_string("/proc/self/smaps").expect("readable");
        let (_, map) = maps.split_once(file.to_str().expect("UTF-8")).expect("mapped");
        !map.lines().find(|line| line.starts_with("VmFlags:")).expect("flags").contains(" rr")
    };
    let mut loader = BulkLoader::create(dir.path(), options()).expect("created");
    assert!(!reads_ahead());
    loader.checkpoint(b"half").expect("durable");
    drop(loader);

    let (loader, _) = BulkLoader::resume(dir.path(), options()).expect("resumed");
    assert!(!reads_ahead());
    let storage = loader.finish(at(1)).expect("finished");
    storage.fit_read_ahead(usize::MAX);
    assert!(reads_ahead(), "a finished store that fits the cache gets the read-ahead back");
}

/// Makes an LMDB environment whose database is not from Mainstay.
fn foreign_lmdb(path: &Path) {
    let storage = Storage::create(path, options()).expect("created");
    storage.maintenance(|txn| txn.delete(Table::Meta, schema::META_FORMAT)).expect("deleted");
    storage.close().wait();
}

#[test]
fn commits_wait_for_the_disk_unless_told_otherwise() {
    for unsynced in [false, true] {
        let dir = tempfile::tempdir().expect("a directory");
        let storage = Storage::create(dir.path(), StorageOptions { unsynced, ..options() });
        let storage = storage.expect("created");
        assert_eq!(storage.shared.read().lmdb.is_synced(), !unsynced);

        let dir = tempfile::tempdir().expect("a directory");
        let loader = BulkLoader::create(dir.path(), StorageOptions { unsynced, ..options() });
        let mut loader = loader.expect("created");
        loader.put(Table::Keys, "a", "1").expect("added");
        assert!(!loader.written().expect("written").shared.read().lmdb.is_synced());
        let storage = loader.finish(LogPosition::default()).expect("finished");
        assert_eq!(storage.shared.read().lmdb.is_synced(), !unsynced);
    }
}

#[test]
fn a_batch_that_cannot_be_written_poisons_the_store_and_reads_go_on() {
    let dir = tempfile::tempdir().expect("a directory");
    let small = StorageOptions { map_bytes: 256 << 10, ..options() };
    let storage = Storage::create(dir.path(), small).expect("created");
    apply(&storage, vec![Write::put(Table::Keys, "a", "1")]);
    flush(&storage);
    apply(&storage, vec![Write::put(Table::Keys, "b", "2")]);
    let large =
        (0..200).map(|n| Write::put(Table::Alarms, format!("{n}"), vec![0; 4000])).collect();
    apply(&storage, large);
    apply(&storage, vec![Write::put(Table::Keys, "c", "3")]);
    let job = storage.begin_flush().expect("there is something to write");
    assert!(storage.begin_flush().is_none(), "one job at a time");
    assert!(matches!(job.run(), Err(StorageError::MapFull)));

    assert_eq!(keys(&storage), ["a=1", "b=2", "c=3"]);
    apply(&storage, vec![Write::put(Table::Keys, "d", "4")]);
    assert_eq!(keys(&storage), ["a=1", "b=2", "c=3", "d=4"]);
    assert_eq!((storage.durable(), storage.applied()), (at(1), at(5)));
    assert_eq!(storage.poisoned(), Some(StorageError::MapFull.to_string().as_str()));
    assert!(storage.begin_flush().is_none());
    let error = storage.maintenance(|_| ()).expect_err("poisoned");
    assert!(matches!(error, StorageError::Poisoned(_)), "{error}");

    let storage = reopen(storage, dir.path());
    assert_eq!(keys(&storage), ["a=1"], "nothing of the failed batch is stored");
    assert_eq!(storage.applied(), at(1));
}

/// A lack of reader slots stands in for a failed write of the meta page, which has the same effect.
#[test]
fn a_view_that_cannot_begin_fails_its_reads_and_is_not_damage() {
    let dir = tempfile::tempdir().expect("a directory");
    let storage = Storage::create(dir.path(), options()).expect("created");
    let views = std::iter::repeat_with(|| storage.view()).take(10_000);
    let earlier: Vec<_> = views.take_while(|_| storage.poisoned().is_none()).collect();
    assert!(earlier.len() >= options().max_readers as usize);

    let view = storage.view();
    assert!(view.try_get(Table::Keys, b"a").is_err());
    storage.report_damage(view.read_table(Table::Keys).expect_err("it cannot scan"));
    assert!(storage.poisoned().is_some());
    assert_eq!(storage.damage(), None, "an intact store must not be rebuilt");
    assert_eq!(earlier[0].read_table(Table::Keys), Ok(Vec::new()));
}

#[test]
fn a_failed_step_of_maintenance_stores_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let small = StorageOptions { map_bytes: 256 << 10, ..options() };
    let storage = Storage::create(dir.path(), small).expect("created");
    let result = storage.maintenance(|txn| {
        txn.put(Table::Keys, b"a", b"1");
        txn.put(Table::Alarms, b"r", &vec![0; 300 << 10]);
        txn.put(Table::Keys, b"b", b"2");
    });
    assert!(matches!(result, Err(StorageError::MapFull)));
    let storage = reopen(storage, dir.path());
    assert_eq!(keys(&storage), [""; 0]);
}

/// The process dies right before a commit or right after it. The next process must find the whole
/// batch or nothing of it, and the matching position.
#[test]
fn data_and_position_are_stored_together() {
    let dir = tempfile::tempdir().expect("a directory");
    let live = dir.path().join("live");
    let copies = Arc::new(Mutex::new(Vec::new()));
    let crash_point: CrashPoint = {
        let live = live.clone();
        let root = dir.path().to_owned();
        let copies = copies.clone();
        Arc::new(move |name| {
            let mut copies = copies.lock().expect("nobody panicked");
            let copy = root.join(format!("{}-{name}", copies.len()));
            copy_dir(&live, &copy);
            copies.push(copy);
        })
    };
    let with_points = StorageOptions { crash_point: Some(crash_point), ..options() };
    let storage = Storage::create(&live, with_points).expect("created");
    for round in 1..=3 {
        apply(&storage, vec![Write::put(Table::Keys, "round", format!("{round}"))]);
        apply(&storage, vec![Write::put(Table::Keys, format!("k{round}"), "x")]);
        flush(&storage);
    }
    let copies = copies.lock().expect("nobody panicked").clone();
    let found: Vec<String> = copies
        .iter()
        .map(|copy| {
            let storage = open(copy);
            let round = keys(&storage).pop().unwrap_or_default();
            format!("{} {round} keys {}", storage.applied(), keys(&storage).len())
        })
        .collect();
    let want = [
        "i0@t0  keys 0",
        "i0@t0  keys 0",
        "i2@t1 round=1 keys 2",
        "i2@t1 round=1 keys 2",
        "i4@t1 round=2 keys 3",
        "i4@t1 round=2 keys 3",
        "i6@t1 round=3 keys 4",
    ];
    assert_eq!(found, want);
}

#[test]
fn the_trim_floor_is_the_commit_before_the_last() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut storage = open(dir.path());
    for (index, floor) in [(1, 0), (2, 1), (3, 2)] {
        apply(&storage, vec![]);
        flush(&storage);
        assert_eq!((storage.durable(), storage.trim_floor()), (at(index), Index(floor)));
        storage = reopen(storage, dir.path());
        assert_eq!((storage.durable(), storage.trim_floor()), (at(index), Index(floor)));
    }
}

#[test]
#[should_panic(expected = "change set i3@t1 after i1@t1: not the next")]
fn a_gap_between_change_sets_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let storage = open(dir.path());
    apply(&storage, vec![]);
    storage.apply(ChangeSet { position: at(3), writes: vec![] });
}

#[test]
#[should_panic(expected = "belongs to storage itself")]
fn the_keys_of_storage_itself_are_out_of_bounds() {
    let dir = tempfile::tempdir().expect("a directory");
    apply(&open(dir.path()), vec![Write::put(Table::Meta, schema::META_APPLIED, "1")]);
}

#[test]
fn a_bulk_load_is_a_store_when_it_is_finished() {
    let dir = tempfile::tempdir().expect("a directory");
    let loader = BulkLoader::create(dir.path(), options()).expect("created");
    let mut loader = loader.with_batch_bytes_max(1000);
    for n in 0..100 {
        loader.put(Table::Rows, format!("{n:012}"), vec![b'v'; 50]).expect("added");
    }
    let empty = loader.put(Table::Keys, "", "1").expect_err("impossible");
    assert_eq!(empty.to_string(), "an impossible write: an empty key");
    let own = loader.put(Table::Meta, schema::META_APPLIED, "1").expect_err("impossible");
    assert!(matches!(own, StorageError::BadWrite(_)));
    let storage = loader.finish(at(70)).expect("finished");
    for storage in [storage.clone(), {
        drop(storage.clone());
        reopen_all(storage, dir.path())
    }] {
        assert_eq!((storage.applied(), storage.trim_floor()), (at(70), Index(70)));
        assert_eq!(storage.loaded(), Some(at(70)));
        let view = storage.view();
        let rows = view.scan(Table::Rows, Bound::Unbounded, Bound::Unbounded).count();
        assert_eq!(rows, 100);
    }
}

/// Opens a copy of a store whose handle stays open.
fn reopen_all(storage: Storage, dir: &Path) -> Storage {
    let copy = dir.join("copy");
    copy_dir(dir, &copy);
    drop(storage);
    open(&copy)
}

#[test]
fn deleting_frees_pages_that_quota_counts() {
    let dir = tempfile::tempdir().expect("a directory");
    let storage = open(dir.path());
    // Keep the rows plain, because these values would compress to nothing.
    storage.set_block_bytes(1 << 20);
    let rows = |n: usize| Write::put(Table::Rows, format!("{n:012}"), vec![1; 200]);
    apply(&storage, (0..5_000).map(rows).collect());
    flush(&storage);
    let full = storage.used_bytes();
    assert!(full > 1_000_000 && full <= storage.file_bytes(), "{full}");
    storage
        .maintenance(|txn| {
            (0..5_000).for_each(|n| txn.delete(Table::Rows, format!("{n:012}").as_bytes()));
        })
        .expect("deleted");
    assert!(storage.used_bytes() < full / 10, "{} of {full}", storage.used_bytes());
    assert!(storage.file_bytes() >= full, "the file does not shrink");
}

#[test]
fn an_idle_reader_pins_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let storage = open(dir.path());
    let fill = |n: u32| {
        let value = n.to_be_bytes().repeat(100);
        (0..500).map(|k| Write::put(Table::Keys, format!("{k}"), value.clone())).collect()
    };
    for round in 0..200 {
        apply(&storage, fill(round));
        flush(&storage);
        // Every view puts its transaction back into the pool. None of them may be used after the
        // next commit.
        let views: Vec<_> = (0..4).map(|_| storage.view()).collect();
        drop(views);
    }
    let size = storage.file_bytes();
    assert!(size < 16 * storage.used_bytes().max(100_000), "{size} bytes for the same 500 keys");
}

#[test]
fn views_on_other_threads_see_whole_change_sets_while_batches_are_written() {
    let dir = tempfile::tempdir().expect("a directory");
    let storage = open(dir.path());
    let (done, stop) = mpsc::channel::<()>();
    let reader = storage.clone();
    let thread = std::thread::spawn(move || {
        let mut seen = 0;
        let mut before = 0;
        while matches!(stop.try_recv(), Err(mpsc::TryRecvError::Empty)) {
            let view = reader.view();
            let index = view.applied().index.0;
            assert!(index >= before, "time went back from {before} to {index}");
            before = index;
            for key in ["x", "y", "z"] {
                let value = view.get(Table::Keys, key.as_bytes()).map(|data| data.to_bytes());
                let want = (index > 0).then(|| Bytes::from(index.to_string()));
                assert_eq!(value, want, "the view at {index} is torn");
            }
            let all = view.scan(Table::Keys, Bound::Unbounded, Bound::Unbounded).count();
            assert_eq!(all, if index > 0 { 3 } else { 0 });
            seen += 1;
        }
        seen
    });
    for index in 1..=400u64 {
        let put = |key: &'static str| Write::put(Table::Keys, key, index.to_string());
        apply(&storage, vec![put("x"), put("y"), put("z")]);
        if index % 3 == 0 {
            flush(&storage);
        }
    }
    drop(done);
    assert!(thread.join().expect("no view was torn") > 0);
}

#[test]
fn no_change_waits_for_a_view() {
    let dir = tempfile::tempdir().expect("a directory");
    let storage = open(dir.path());
    let put = |value: u32| vec![Write::put(Table::Keys, "a", value.to_string())];
    let mut views = Vec::new();
    for value in 1..=20 {
        apply(&storage, put(value));
        views.push(storage.view());
        if value % 7 == 0 {
            flush(&storage);
        }
    }
    for (view, value) in views.iter().zip(1..) {
        assert!(view.get(Table::Keys, b"a").is_some_and(|found| found == value.to_string()));
        assert_eq!(view.scan(Table::Keys, Bound::Unbounded, Bound::Unbounded).count(), 1);
    }
    drop(views);
    assert_eq!(keys(&storage), ["a=20"]);
}

/// This relies on the order of LMDB's checks (see `spill_pages`), which a new version could change.
#[test]
fn dirty_pages_leave_the_heap_before_the_commit_and_a_crash_still_loses_them_all() {
    let dir = tempfile::tempdir().expect("a directory");
    let crashed = dir.path().join("crashed");
    let storage = open(dir.path());
    storage.fit_caches(0);
    let write = |txn: &mut WriteTxn<'_>| {
        (0..4000u32).for_each(|key| txn.put(Table::AuthUsers, &key.to_be_bytes(), &[7; 1000]));
        copy_dir(dir.path(), &crashed);
    };
    storage.maintenance(write).expect("committed");
    let file = std::fs::read(crashed.join("data.mdb")).expect("read");
    assert!(file.iter().filter(|byte| **byte == 7).count() > 3_000_000);
    let rows = |it: Storage| it.view().read_table(Table::AuthUsers).expect("intact").len();
    assert_eq!([reopen(storage, dir.path()), open(&crashed)].map(rows), [4000, 0]);
}
