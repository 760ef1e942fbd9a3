//! Copies of a store that is written meanwhile.

use mainstay_runtime::Disk;
use mainstay_runtime::mem_disk::MemDisk;
use proptest::prelude::*;

use super::*;

type Rows = Vec<(Table, Bytes, Bytes)>;

/// Returns everything in a store, except the rows that belong to storage itself.
fn rows(storage: &Storage) -> Rows {
    let view = storage.view();
    let scan = |table| {
        let rows = view.scan(table, Bound::Unbounded, Bound::Unbounded);
        rows.map(move |(key, value)| (table, key.to_bytes(), value.to_bytes()))
    };
    let own = |(table, key, _): &(Table, Bytes, Bytes)| {
        *table == Table::Meta && key[0] == schema::RESERVED
    };
    Table::ALL.into_iter().flat_map(scan).filter(|row| !own(row)).collect()
}

fn put(table: Table, key: &str, value: &str) -> Write {
    Write::put(table, key.to_owned(), value.to_owned())
}

#[test]
fn a_defragmented_store_is_small_and_goes_on_under_the_overlay() {
    let dir = tempfile::tempdir().expect("a directory");
    let old_dir = dir.path().join("old");
    let new_dir = dir.path().join("new");
    let storage = open(&old_dir);
    // Keep the rows plain, because these values would compress to nothing.
    storage.set_block_bytes(1 << 20);
    let row = |n: usize| Write::put(Table::Rows, format!("{n:012}"), vec![1; 500]);
    apply(&storage, (0..2_000).map(row).collect());
    flush(&storage);
    apply(&storage, vec![put(Table::Keys, "a", "1"), put(Table::Keys, "b", "1")]);
    flush(&storage);
    let physical_compaction = |range: std::ops::Range<usize>| {
        storage
            .maintenance(|txn| {
                range.for_each(|n| txn.delete(Table::Rows, format!("{n:012}").as_bytes()));
            })
            .expect("deleted");
    };
    physical_compaction(0..1_900);
    let size = storage.file_bytes();
    storage.begin_copy(&new_dir, options()).expect("begun");
    assert_eq!(storage.copy_piece(20_000).expect("copied"), Copied::Piece);
    // Rows before and behind the cursor are deleted and written.
    physical_compaction(1_900..1_990);
    apply(&storage, vec![row(1_905), row(2_001), put(Table::Keys, "b", "2")]);
    flush(&storage);
    while storage.copy_piece(20_000).expect("copied") == Copied::Piece {}
    apply(&storage, vec![put(Table::Keys, "c", "3")]);
    flush(&storage);
    // This job begins before the switch and runs after it. It must write to the new store.
    apply(&storage, vec![put(Table::Keys, "d", "4")]);
    let job = storage.begin_flush().expect("something to write");
    apply(&storage, vec![put(Table::Keys, "e", "5")]);

    let floor = storage.trim_floor();
    let expected = rows(&storage);
    let mut switched = None;
    let prepare = |dir: &Path| {
        switched = Some(dir.to_owned());
        Ok(())
    };
    let closing = storage.finish_copy(prepare, || Ok(()));
    closing.expect("switched").wait();
    assert_eq!(switched.as_ref(), Some(&new_dir));
    std::fs::remove_dir_all(&old_dir).expect("nobody uses it");
    storage.check();
    assert!(storage.file_bytes() < size / 4, "{} of {size}", storage.file_bytes());
    assert_eq!((storage.durable(), storage.trim_floor(), storage.loaded()), (at(4), floor, None));
    assert_eq!(rows(&storage), expected);
    assert_eq!(expected.len(), 10 + 2 + 5);
    assert_eq!(job.run().expect("written"), at(5));
    flush(&storage);
    let storage = reopen(storage, &new_dir);
    assert_eq!((storage.applied(), rows(&storage)), (at(6), expected));
}

#[test]
fn an_installed_snapshot_ends_a_copy_and_holds_off_the_next_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name| dir.path().join(name);
    let storage = open(&path("old"));
    apply(&storage, vec![put(Table::Keys, "a", "1")]);
    flush(&storage);
    storage.begin_copy(&path("copy"), options()).expect("begun");
    storage.end_copy();
    assert_eq!(storage.copy_piece(100).expect("nothing to do"), Copied::Ended);
    let prepare = |_: &Path| panic!("the copy must not replace the snapshot");
    assert!(matches!(storage.finish_copy(prepare, || Ok(())), Err(StorageError::Replaced)));
    let again = storage.begin_copy(&path("again"), options());
    assert!(matches!(again, Err(StorageError::Replaced)));
}

#[test]
fn a_copy_that_fails_leaves_the_store_and_no_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    let disk = mainstay_runtime::files::Files;
    let stores = dir.path().join("store");
    let first = generations::fresh(&disk, &stores).expect("made");
    let storage = open(&first);
    apply(&storage, vec![put(Table::Keys, "a", "1")]);
    flush(&storage);
    generations::switch(&disk, &stores, &first).expect("switched");
    storage.defragment(&disk, &stores).expect("defragmented");
    assert_ne!(storage.dir(), first);
    assert_eq!(disk.list(&stores).expect("listed").len(), 2, "CURRENT and one generation");
    let storage = {
        storage.close().wait();
        open(&generations::current(&disk, &stores).expect("current"))
    };
    assert_eq!(rows(&storage).len(), 1);
    // A disk without any space.
    let full = MemDisk::default();
    full.create_dir_all(&stores).expect("made");
    full.set_room(10, 10);
    let rejected = storage.defragment(&full, &stores).expect_err("rejected");
    assert!(rejected.to_string().contains("bytes of disk space, and 10 are free"), "{rejected}");
    assert_eq!(storage.poisoned(), None);
    let copy = |name| {
        storage.begin_copy(&dir.path().join(name), options()).expect("begun");
        while storage.copy_piece(1).expect("copied") == Copied::Piece {}
    };
    // The disk becomes full after the last piece.
    copy("x");
    let full = || Err(std::io::ErrorKind::StorageFull.into());
    assert!(storage.finish_copy(|_| full(), || panic!("it was not prepared")).is_err());
    assert_eq!(storage.poisoned(), None);
    assert!(closing(&dir.path().join("x")).is_none_or(|it| it.is_closed()), "it can be deleted");
    // Nobody knows which generation is current after a failed switch, so the store stops.
    copy("y");
    let failed = storage.finish_copy(|_| Ok(()), || Err(std::io::Error::other("broken")));
    assert!(failed.is_err() && storage.poisoned().is_some());
}

#[test]
fn a_row_that_a_scan_does_not_find_is_reported() {
    let dir = tempfile::tempdir().expect("a directory");
    let storage = open(&dir.path().join("old"));
    apply(&storage, (0..9).map(|n| put(Table::Counts, &n.to_string(), "1")).collect());
    flush(&storage);
    storage.begin_copy(&dir.path().join("new"), options()).expect("begun");
    while storage.copy_piece(1_000).expect("copied") == Copied::Piece {}
    {
        // The copy loses a row, as if a scan had not found it.
        let mut defrag = storage.shared.defrag();
        let super::super::defrag::Defrag::Yes(copy) = &mut *defrag else {
            panic!("there is a copy")
        };
        copy.lose(Table::Counts, b"5");
    }
    let error = storage.finish_copy(|_| Ok(()), || Ok(())).err().expect("damage");
    assert!(error.to_string().contains("table counts has 9 rows, and 8 of them"), "{error}");
    assert!(storage.damage().is_some() && storage.poisoned().is_none());
}

/// Keys for both sides of every border between pieces, and long keys that share rows and layers.
fn key() -> impl Strategy<Value = Bytes> {
    let head = prop::sample::select(vec![1usize, 2, 510, 511, 600, 1014]);
    let tail = prop::collection::vec(prop::sample::select(vec![0u8, b'k', 0xff]), 0..4);
    (head, tail).prop_map(|(len, tail)| [vec![b'k'; len], tail].concat().into())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn a_copy_is_equal_whatever_is_written_meanwhile(
        rounds in prop::collection::vec(
            (
                prop::collection::vec((0..3usize, key(), prop::option::weighted(0.7, any::<u8>())),
                    0..40),
                prop::collection::vec((0..3usize, key()), 0..4),
                0..6_000usize,
            ),
            1..12,
        ),
    ) {
        const TABLES: [Table; 3] = [Table::Counts, Table::Keys, Table::Leases];
        let dir = tempfile::tempdir().expect("a directory");
        let storage = open(&dir.path().join("old"));
        let mut begun = false;
        for (writes, finished_compaction, piece) in rounds {
            let write = |(table, key, value): (usize, Bytes, Option<u8>)| Write {
                table: TABLES[table],
                key,
                value: value.map(|byte| vec![byte; 100].into()),
            };
            apply(&storage, writes.into_iter().map(write).collect());
            flush(&storage);
            let delete = |txn: &mut WriteTxn<'_>| {
                finished_compaction.iter().for_each(|(table, key)| txn.delete(TABLES[*table], key));
            };
            storage.maintenance(delete).expect("deleted");
            if !begun {
                storage.begin_copy(&dir.path().join("new"), options()).expect("begun");
                begun = true;
            }
            storage.copy_piece(piece).expect("copied");
        }
        while storage.copy_piece(500).expect("copied") == Copied::Piece {}
        let expected = rows(&storage);
        storage.finish_copy(|_| Ok(()), || Ok(())).expect("switched").wait();
        prop_assert_eq!(rows(&storage), expected);
        Table::ALL.into_iter().for_each(|table| storage.verify_digest(table,
            u64::MAX).expect("complete"));
    }
}
