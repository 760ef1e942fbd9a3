//! Tests of the packed format. Small blocks let few rows reach every rule.

use std::ops::RangeInclusive;

use proptest::prelude::*;

use super::*;

const BLOCK_BYTES: usize = 256;

fn open(dir: &Path) -> Storage {
    let storage = super::open(dir);
    storage.compress_by(FORMAT);
    storage.set_block_bytes(BLOCK_BYTES);
    storage
}

fn row_key(number: u64) -> Bytes {
    [&number.to_be_bytes()[..], &[0; 4]].concat().into()
}

/// Returns words of four bytes that do not compress.
fn noise(seed: u64, words: u64) -> impl Iterator<Item = u8> {
    (0..words).flat_map(move |at| {
        crc32c::crc32c(&(seed << 16 | at).to_le_bytes()).wrapping_mul(0x9e37_79b1).to_le_bytes()
    })
}

/// Returns a row that is short, compresses alone, repeats others, or does not compress.
fn row(number: u64, kind: u8) -> Bytes {
    let rest: Vec<u8> = match kind % 4 {
        0 => Vec::new(),
        1 => vec![kind; 700],
        2 => noise(u64::from(kind % 3), 60).collect(),
        _ if kind > 230 => noise(number, 600).collect(),
        _ => noise(number, 50).collect(),
    };
    // From these kinds on, rows have user keys that are long enough to be spliced.
    let key =
        if kind < 40 { vec![kind % 4] } else { format!("/a/long/prefix/{}", number % 7).into() };
    [&[0, 0, 0, 0, 0, 0, 0, 0x0a, key.len() as u8][..], &key, &number.to_le_bytes(), &rest]
        .concat()
        .into()
}

/// Finds the user key in the result of [`row`].
fn user_key(row: &[u8]) -> Option<&[u8]> {
    row.get(9..9 + usize::from(*row.get(8)?))
}

/// Finds the bulk of a [`row`], except for its last byte.
fn value(_: &RowKey, row: &[u8]) -> Option<std::ops::Range<usize>> {
    Some(17 + user_key(row)?.len()..row.len() - 1).filter(|it| !it.is_empty())
}

const FORMAT: RowFormat = RowFormat { user_key, value };

fn index_key(number: u16) -> (Table, Bytes) {
    let table =
        [Table::Keys, Table::Keys, Table::LeaseKeys, Table::Counts][usize::from(number % 4)];
    (
        table,
        format!("{}{number:04}", "k".repeat(if number.is_multiple_of(50) { 600 } else { 20 }))
            .into(),
    )
}

#[derive(Clone, Debug)]
enum Step {
    /// Appends rows of these kinds, and changes these keys of the indexes.
    Apply(Vec<u8>, Vec<(u16, Option<u8>)>),
    Flush,
    Reopen,
    /// Deletes every n-th row from a place on, and some keys.
    Delete(usize, usize, Vec<u16>),
    Overwrite(usize),
    Repack(bool),
    /// Repacks around some rows, and around a range of rows from the last of them on.
    RepackAround(Vec<u64>),
    /// Makes the caches tiny or not, and the disk nearly full or not.
    Limit(bool, bool),
    Defragment,
    Scan(u64, u64, u16, u16),
}

fn step() -> impl Strategy<Value = Step> {
    let changes = |most| {
        prop::collection::vec((0..900u16, prop::option::weighted(0.8, any::<u8>())), 0..most)
    };
    let rows = |most| prop::collection::vec(any::<u8>(), 0..most);
    prop_oneof![
        10 => (rows(12), changes(30)).prop_map(|(rows, changes)| Step::Apply(rows, changes)),
        2 => (rows(150), changes(400)).prop_map(|(rows, changes)| Step::Apply(rows, changes)),
        10 => Just(Step::Flush),
        2 => Just(Step::Reopen),
        3 => (0..200usize, 1..6usize, prop::collection::vec(0..900u16,
            0..8)).prop_map(|(at, n, keys)| Step::Delete(at, n, keys)),
        1 => (0..200usize).prop_map(Step::Overwrite),
        2 => any::<bool>().prop_map(Step::Repack),
        2 => prop::collection::vec(0..300u64, 1..20).prop_map(Step::RepackAround),
        2 => any::<(bool, bool)>().prop_map(|(memory, disk)| Step::Limit(memory, disk)),
        1 => Just(Step::Defragment),
        4 => (0..300u64, 0..300u64, 0..900u16,
            0..900u16).prop_map(|(a, b, c, d)| Step::Scan(a, b, c, d)),
    ]
}

type Mirror = BTreeMap<(Table, Bytes), Bytes>;

fn compare(storage: &Storage, mirror: &Mirror, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>) {
    use std::ops::RangeBounds;
    let inside = mirror.iter().filter(|((own, key), _)| {
        *own == table && RangeBounds::<[u8]>::contains(&(from, to), &key[..])
    });
    let mut expected = Vec::from_iter(inside.map(|((_, key), value)| (key.clone(), value.clone())));
    let view = storage.view();
    let owned = |(key, value): (Data<'_>, Data<'_>)| (key.to_bytes(), value.to_bytes());
    assert_eq!(Vec::from_iter(view.scan(table, from, to).map(owned)), expected, "{table:?}");
    expected.reverse();
    assert_eq!(Vec::from_iter(view.scan_rev(table, from, to).map(owned)), expected, "{table:?}");
    for (key, value) in expected {
        if table == Table::Rows {
            let key = key[..].try_into().expect("12 bytes");
            let found = view.try_get_row(key, Detail::Head).expect("intact").expect("it exists");
            let head = self::value(key, &value).map(|it| crate::head_of(key, &value, it));
            assert!(found == value || Some(found.to_vec()) == head, "{found:?} of {value:?}");
            let front = view.try_get_row(key, Detail::Front).expect("intact").expect("it exists");
            assert!(front == found || value.starts_with(&front), "{front:?} of {value:?}");
        }
        assert_eq!(view.get(table, &key).map(|it| it.to_bytes()), Some(value));
    }
}

/// Counts the rows whose heads can be read without their bulk.
fn count_heads(storage: &Storage) -> usize {
    let view = storage.view();
    let heads = view.try_scan_heads(Bound::Unbounded, Bound::Unbounded);
    let rows = view.scan(Table::Rows, Bound::Unbounded, Bound::Unbounded);
    heads.zip(rows).filter(|(head, row)| head.as_ref().expect("intact").1 != row.1).count()
}

fn repack(storage: &Storage, is_thorough: bool) {
    let mut from = Some(RowKey::default());
    while let Some(at) = from {
        from = storage.maintenance(|txn| txn.repack(&at, is_thorough)).expect("written");
    }
}

fn repack_around(storage: &Storage, rows: impl IntoIterator<Item = RangeInclusive<u64>>) {
    let key = |number: &u64| RowKey::try_from(&row_key(*number)[..]).expect("12 bytes");
    let mut left = rows.into_iter().map(|it| key(it.start())..=key(it.end())).collect();
    loop {
        storage.maintenance(|txn| txn.repack_around(&mut left)).expect("written");
        if left.is_empty() {
            return;
        }
    }
}

fn apply_to_both(storage: &Storage, mirror: &mut Mirror, writes: Vec<Write>) {
    for Write { table, key, value } in writes.clone() {
        match value {
            Some(value) => mirror.insert((table, key), value),
            None => mirror.remove(&(table, key)),
        };
    }
    apply(storage, writes);
}

/// Removes `keys` in one maintenance transaction.
fn remove_from_both(storage: &Storage, mirror: &mut Mirror, keys: Vec<(Table, Bytes)>) {
    let remove = |txn: &mut WriteTxn<'_>| {
        for (table, key) in keys {
            let existed = mirror.remove(&(table, key.clone())).is_some();
            assert_eq!(txn.remove(table, &key), existed);
            assert!(!txn.remove(table, &key));
        }
    };
    storage.maintenance(remove).expect("written");
}

/// Copies the store to `dir`, and flushes a new row and a key after each piece. `rows` is the
/// number of the last row.
fn defragment_while_writing(storage: &Storage, mirror: &mut Mirror, rows: &mut u64, dir: &Path) {
    storage.begin_copy(dir, options()).expect("begun");
    while storage.copy_piece(2000).expect("copied") == Copied::Piece {
        let (table, key) = index_key(*rows as u16 % 900);
        *rows += 1;
        let writes = vec![
            Write::put(table, key, row(*rows, 0)),
            Write::put(Table::Rows, row_key(*rows), row(*rows, 3)),
        ];
        apply_to_both(storage, mirror, writes);
        flush(storage);
    }
    storage.finish_copy(|_| Ok(()), || Ok(())).expect("switched");
}

/// Compares both half-open ranges between two keys.
fn compare_between(storage: &Storage, mirror: &Mirror, table: Table, from: &[u8], to: &[u8]) {
    compare(storage, mirror, table, Bound::Included(from), Bound::Excluded(to));
    compare(storage, mirror, table, Bound::Excluded(from), Bound::Included(to));
}

fn run(steps: Vec<Step>) {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut storage = open(&root.path().join("first"));
    let mut mirror = Mirror::new();
    let mut durable = Mirror::new();
    let mut rows = 0;
    let row_keys =
        |mirror: &Mirror| Vec::from_iter(mirror.keys().filter(|it| it.0 == Table::Rows).cloned());
    for (number, step) in steps.into_iter().enumerate() {
        if matches!(step, Step::Flush | Step::Delete(..) | Step::Overwrite(_) | Step::Defragment) {
            flush(&storage);
            durable = mirror.clone();
        }
        match step {
            Step::Apply(kinds, changes) => {
                let mut writes = Vec::new();
                for kind in kinds {
                    rows += 1;
                    writes.push(Write::put(Table::Rows, row_key(rows), row(rows, kind)));
                }
                for (number, value) in changes {
                    let (table, key) = index_key(number);
                    writes.push(Write { table, key, value: value.map(|it| vec![it; 12].into()) });
                }
                apply_to_both(&storage, &mut mirror, writes);
            }
            Step::Flush => {}
            Step::Reopen => {
                let dir = storage.dir();
                storage.close().wait();
                storage = open(&dir);
                mirror = durable.clone();
            }
            Step::Delete(at, stride, keys) => {
                let to_delete = row_keys(&mirror).into_iter().skip(at).step_by(stride).take(60);
                let to_delete = to_delete.chain(keys.into_iter().map(index_key));
                remove_from_both(&storage, &mut mirror, to_delete.collect());
                durable = mirror.clone();
            }
            Step::Overwrite(at) => {
                if let Some(place) = row_keys(&mirror).into_iter().nth(at) {
                    storage
                        .maintenance(|txn| txn.put(Table::Rows, &place.1, &row(0, 1)))
                        .expect("written");
                    mirror.insert(place, row(0, 1));
                    durable = mirror.clone();
                }
            }
            Step::Repack(is_thorough) => repack(&storage, is_thorough),
            Step::RepackAround(mut numbers) => {
                numbers.sort_unstable();
                let last = numbers.pop().expect("there is one");
                let single = numbers.into_iter().map(|it| it..=it);
                repack_around(&storage, single.chain(std::iter::once(last..=last + 100)));
            }
            Step::Limit(is_memory_tight, is_disk_tight) => {
                storage.fit_caches(if is_memory_tight { 4096 } else { 1 << 20 });
                storage.fit_space(Space { quota_bytes: None, is_disk_tight });
            }
            Step::Defragment => {
                let dir = root.path().join(number.to_string());
                defragment_while_writing(&storage, &mut mirror, &mut rows, &dir);
                durable = mirror.clone();
            }
            Step::Scan(a, b, c, d) => {
                compare_between(&storage, &mirror, Table::Rows, &row_key(a), &row_key(b));
                let (_, from) = index_key(c);
                let (_, to) = index_key(d);
                compare_between(&storage, &mirror, Table::Keys, &from, &to);
                for (table, key) in (0..900).map(index_key).filter(|it| !mirror.contains_key(it)) {
                    assert!(storage.view().get(table, &key).is_none());
                }
            }
        }
        for table in [Table::Rows, Table::Keys, Table::Counts, Table::LeaseKeys] {
            compare(&storage, &mirror, table, Bound::Unbounded, Bound::Unbounded);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 40, max_shrink_iters: 200, ..ProptestConfig::default()
    })]

    #[test]
    fn a_store_agrees_with_ordered_maps(
        steps in prop::collection::vec(step(), 1..70)
    ) {
        run(steps);
    }
}

fn packed(dir: &Path) -> Storage {
    let storage = Storage::create(dir, options()).expect("it is created");
    storage.compress_by(FORMAT);
    storage
}

#[test]
fn rows_take_little_space_and_give_it_back() {
    for (kind, percent_max) in [(2, 25), (3, 118)] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let storage = packed(dir.path());
        apply(
            &storage,
            (1..20_000).map(|at| Write::put(Table::Rows, row_key(at), row(at, kind))).collect(),
        );
        flush(&storage);
        let bytes = 20_000 * row(0, kind).len() as u64;
        let used = storage.used_bytes();
        assert!(used < bytes * percent_max / 100, "{bytes} bytes take {used}");
        assert!(
            (bytes..bytes * 5 / 4).contains(&storage.logical_bytes()),
            "{}",
            storage.logical_bytes()
        );
        let delete = |txn: &mut WriteTxn<'_>| {
            (1..20_000)
                .filter(|at| at % 10 > 0)
                .for_each(|at| txn.delete(Table::Rows, &row_key(at)))
        };
        storage.maintenance(delete).expect("written");
        repack(&storage, false);
        assert!(
            storage.used_bytes() < used / 5,
            "{} of {used} bytes are left",
            storage.used_bytes()
        );
    }
}

#[test]
fn a_repack_around_rows_frees_their_blocks_and_no_others() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let storage = packed(dir.path());
    let put = |at| Write::put(Table::Rows, row_key(at), row(at, 3));
    apply(&storage, (1..=40_000).map(put).collect());
    flush(&storage);
    let deleted = || (1..=40_000).filter(|at| at % 10 > 0);
    let delete =
        |txn: &mut WriteTxn<'_>| deleted().for_each(|at| txn.delete(Table::Rows, &row_key(at)));
    storage.maintenance(delete).expect("written");
    let full = storage.used_bytes();

    repack_around(&storage, deleted().take_while(|at| *at < 20_000).map(|at| at..=at));
    let percent = storage.used_bytes() * 100 / full;
    assert!((50..62).contains(&percent), "{percent} % are left");
    repack_around(&storage, std::iter::once(20_000..=50_000));
    let percent = storage.used_bytes() * 100 / full;
    assert!(percent < 15, "{percent} % are left");
}

#[test]
fn a_few_deleted_rows_give_their_space_back_if_they_are_large_or_the_quota_is_near() {
    // The words of a row, the used part of the quota, and whether a fifth of the rows frees space.
    for (words, percent, is_freed) in
        [(5000, 10, true), (1000, 60, false), (1000, 75, true), (200, 75, false), (200, 99, true)]
    {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let storage = packed(dir.path());
        let rows = 500_000 / words;
        let put = |at| {
            Write::put(Table::Rows, row_key(at), [row(at, 0), noise(at, words).collect()].concat())
        };
        apply(&storage, (1..=rows).map(put).collect());
        flush(&storage);
        let used = storage.used_bytes();
        storage.fit_space(Space { quota_bytes: Some(used * 100 / percent), is_disk_tight: false });
        let delete = |txn: &mut WriteTxn<'_>| {
            (1..=rows / 5).for_each(|at| txn.delete(Table::Rows, &row_key(5 * at)))
        };
        storage.maintenance(delete).expect("written");
        repack(&storage, false);
        let left = storage.used_bytes();
        assert_eq!(
            left < used * 85 / 100,
            is_freed,
            "{words} words: {left} of {used} bytes are left"
        );
    }
}

/// The file shows the dirty pages, because a transaction can reuse only pages that earlier ones
/// have freed.
#[test]
fn a_large_batch_does_not_make_the_whole_index_dirty() {
    const KEYS: u32 = 60_000;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let storage = packed(dir.path());
    storage.fit_caches(1 << 20);
    let key = |number: u32| Bytes::from(format!("{:08}{:40}", number % KEYS, 0));
    let put = |number| Write::put(Table::Keys, key(number), vec![7; 80]);
    apply(&storage, (0..KEYS).map(put).collect());
    flush(&storage);
    for batch in 0..30u32 {
        apply(
            &storage,
            (0..100).map(|at| put(crc32c::crc32c(&(batch << 16 | at).to_le_bytes()))).collect(),
        );
        flush(&storage);
    }
    let file = storage.file_bytes();
    apply(
        &storage,
        (0..6000).map(|at| Write { table: Table::Keys, key: key(at), value: None }).collect(),
    );
    flush(&storage);
    assert!(
        storage.file_bytes() < file + (1 << 20),
        "{file} bytes became {}",
        storage.file_bytes()
    );
    assert_eq!(
        storage.view().scan(Table::Keys, Bound::Unbounded, Bound::Unbounded).count(),
        54_000
    );
}

#[test]
fn the_change_buffer_and_its_journal_stay_small() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let storage = packed(dir.path());
    storage.fit_caches(1 << 20);
    let put =
        |number: u32| Write::put(Table::Keys, format!("{:040}", number % 50_000), vec![7; 20]);
    apply(&storage, (0..50_000).map(put).collect());
    flush(&storage);
    let used = storage.used_bytes();
    let mut most = 0;
    // Random keys, and then a few hot ones beside those that still wait.
    for batch in 0..400u32 {
        let number = |at: u32| {
            crc32c::crc32c(&(batch << 16 | at).to_le_bytes())
                % if batch < 200 { 50_000 } else { 100 }
        };
        apply(&storage, (0..200).map(number).map(put).collect());
        flush(&storage);
        most = most.max(storage.cache_bytes());
        assert!(storage.used_bytes() < used + (1 << 20), "the journal grows in batch {batch}");
    }
    assert!((100_000..512 << 10).contains(&most), "the buffer had {most} bytes");
    assert!(storage.cache_bytes() < 20_000, "old changes stay in the buffer");
}

#[test]
fn a_large_index_has_a_few_runs_and_deletions_empty_all_of_them() {
    const BATCHES: u64 = 80;
    for table in [Table::Keys, Table::LeaseKeys] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut storage = open(dir.path());
        let mut extra_runs = 0;
        let keys = |batch| (0..100).map(move |at| Bytes::from_iter(noise(100 * batch + at, 10)));
        for batch in 0..BATCHES {
            if batch % 30 == 0 {
                storage.close().wait();
                storage = open(dir.path());
                storage.fit_caches(0);
                storage.set_block_bytes(2048);
            }
            let mut layer = crate::Memtable::default();
            keys(batch).for_each(|key| layer.put(table, key, Some("value".into())));
            storage.maintenance(|txn| txn.write_batch(&[&layer])).expect("written");
            extra_runs += storage.shared.read().packed.runs.of(table).count() - 1;
            assert!(storage.shared.read().packed.runs.of(table).count() <= 6, "batch {batch}");
        }
        assert!(extra_runs > BATCHES as usize, "one run gets all keys");
        storage.verify_digest(table, u64::MAX).expect("intact");
        let all = (0..BATCHES).flat_map(keys);
        let mirror = Mirror::from_iter(all.clone().map(|key| ((table, key), "value".into())));
        compare(&storage, &mirror, table, Bound::Unbounded, Bound::Unbounded);
        apply(&storage, all.map(|key| Write::delete(table, key)).collect());
        flush(&storage);
        assert_eq!(storage.shared.read().packed.key_bytes().stored, 0);
    }
}

#[test]
fn buffered_deletions_give_their_space_back_in_a_defragmentation_or_near_the_quota() {
    for is_thorough in [true, false] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let storage = packed(dir.path());
        let key = |at| Bytes::from_iter(noise(at, 50));
        apply(&storage, (0..10_000).map(|at| Write::put(Table::Keys, key(at), "")).collect());
        flush(&storage);
        let used = storage.used_bytes();
        apply(&storage, (0..2000).map(|at| Write::delete(Table::Keys, key(at))).collect());
        flush(&storage);
        storage
            .fit_space(Space { quota_bytes: (!is_thorough).then_some(used), is_disk_tight: false });
        repack(&storage, is_thorough);
        assert!(storage.used_bytes() < used / 10 * 9, "{} of {used}", storage.used_bytes());
    }
}

#[test]
fn damage_of_a_block_is_not_written_anew() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let storage = open(dir.path());
    apply(&storage, (1..100).map(|at| Write::put(Table::Rows, row_key(at), row(at, 3))).collect());
    flush(&storage);
    storage.maintenance(|txn| txn.delete(Table::Rows, &row_key(1))).expect("written");
    storage.close().wait();
    let path = dir.path().join("data.mdb");
    let mut file = std::fs::read(&path).expect("a store");
    let row = row(2, 3);
    let at = file.windows(row.len()).position(|it| it == row).expect("the row is not compressed");
    file[at + 50] ^= 1;
    std::fs::write(&path, file).expect("written");
    let repacked = open(dir.path()).maintenance(|txn| txn.repack(&RowKey::default(), true));
    assert!(matches!(repacked, Err(StorageError::Corruption(_))), "{repacked:?}");
}

#[test]
fn damage_of_a_block_that_was_intact_before_hides_no_row() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let storage = open(dir.path());
    let rows = (1..9).map(|at| Write::put(Table::Rows, row_key(2 * at), row(at, 255)));
    apply(&storage, rows.collect());
    flush(&storage);
    let find = || storage.view().try_get(Table::Rows, &row_key(3)).map(|it| it.is_some());
    assert_eq!(find(), Ok(false));
    let path = dir.path().join("data.mdb");
    let row = row(1, 255);
    let bytes = std::fs::read(&path).expect("a store");
    let at = bytes.windows(row.len()).position(|it| it == row).expect("it is not compressed");
    let file = std::fs::File::options().write(true).open(path).expect("a store");
    // The block's entries precede its first row.
    std::os::unix::fs::FileExt::write_all_at(&file, &[0xff; 4], at as u64 - 12).expect("written");
    assert!(find().is_err());
}

/// Returns a directory with a copy of a compressed store.
fn old_store(name: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let file = std::fs::File::open(fixture(name));
    let data = zstd::decode_all(file.expect("the fixture is there")).expect("it is compressed");
    std::fs::write(dir.path().join("data.mdb"), data).expect("copied");
    dir
}

#[test]
fn an_older_store_is_rejected_with_the_way_to_upgrade_it() {
    for name in ["release_0.1.0.mdb.zst", "store_v4.mdb.zst"] {
        let dir = old_store(name);
        let error = Storage::open(dir.path(), options()).expect_err("it is too old").to_string();
        assert!(error.contains("through Mainstay 0.4.0"), "{error}");
    }
}

#[test]
fn an_old_index_is_found_without_lmdb_and_a_damaged_count_is_not_taken_for_one() {
    let old = old_store("store_v4.mdb.zst");
    assert!(matches!(Storage::check_index_format(old.path()), Err(StorageError::OldIndex(_))));
    assert!(!old.path().join("lock.mdb").exists());

    let dir = tempfile::tempdir().expect("a directory");
    packed(dir.path()).close().wait();
    let path = dir.path().join("data.mdb");
    let mut file = std::fs::read(&path).expect("a store");
    let name = Table::LeaseKeys.name().as_bytes();
    for at in 0..file.len() {
        if file[at..].starts_with(name) {
            // The tree's descriptor follows its name, and has the number of rows at offset 32.
            file[at + name.len() + 32] = 1;
        }
    }
    std::fs::write(&path, file).expect("written");
    assert!(pages::has_rows(&path, &[Table::LeaseKeys]));
    Storage::check_index_format(dir.path()).expect("it is not old");
    assert!(matches!(Storage::open(dir.path(), options()), Err(StorageError::Corruption(_))));
}

/// Removes the entries that keep an old store from opening, and returns them.
fn take_old_index(dir: &Path) -> Vec<Write> {
    let Ok(lmdb::Found::Tables(lmdb)) = Lmdb::open(dir, &options()) else { panic!("no store") };
    let mut txn = lmdb.writer().expect("begun");
    let mut taken = Vec::new();
    for table in [Table::Keys, Table::LeaseKeys] {
        let all = txn.scan(table, Bound::Unbounded, Bound::Unbounded, lmdb::Order::Ascending);
        taken.extend(all.map(|(key, value)| Write::put(table, key.to_vec(), value.to_vec())));
    }
    for write in &taken {
        txn.delete(write.table, &write.key);
    }
    txn.commit().expect("written");
    let closing = lmdb.closing();
    drop(lmdb);
    closing.wait();
    taken
}

/// The store has blocks without heads, with all kinds of rows, deleted rows, plain rows and a
/// journal.
#[test]
fn a_store_of_format_version_4_still_opens_and_its_first_commit_raises_the_version() {
    let write = |number: u64| {
        let (table, key) = index_key(number as u16);
        [
            (Table::Rows, row_key(number), row(number, 20 + (number / 3) as u8)),
            (table, key, row(number, 0)),
        ]
    };
    let mut mirror = Mirror::from_iter(
        (1..=100).flat_map(write).map(|(table, key, value)| ((table, key), value)),
    );
    mirror.remove(&(Table::Rows, row_key(7)));
    let compare_all = |storage: &Storage| {
        for table in [Table::Rows, Table::Keys, Table::Counts, Table::LeaseKeys] {
            compare(storage, &mirror, table, Bound::Unbounded, Bound::Unbounded);
        }
    };
    let version = |storage: &Storage| {
        storage.view().get(Table::Meta, schema::META_FORMAT).map(|it| it.to_vec())
    };
    let dir = old_store("store_v4.mdb.zst");
    let taken = take_old_index(dir.path());
    let storage = open(dir.path());
    assert!(storage.cache_bytes() > 100, "the journal is empty");
    assert_eq!(version(&storage), Some(schema::format_row(4)));
    assert_eq!(count_heads(&storage), 0);
    apply(&storage, taken);
    compare_all(&storage);

    flush(&storage);
    let storage = reopen(storage, dir.path());
    assert_eq!(version(&storage), Some(schema::format_row(5)));
    compare_all(&storage);
    storage.verify_digest(Table::LeaseKeys, u64::MAX).expect("it is intact");
}

#[test]
fn new_blocks_have_heads() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let storage = open(dir.path());
    let rows = (1..=600).map(|at| Write::put(Table::Rows, row_key(at), row(at, 41)));
    apply(&storage, rows.collect());
    flush(&storage);
    assert_eq!(count_heads(&storage), 600);
}

/// Returns a key of few letters. Some are prefixes of others, and some are near the lengths
/// at which the format changes.
fn similar_key() -> impl Strategy<Value = Bytes> {
    let letters = prop::collection::vec(prop::sample::select(&[0, b'a', b'b', 0xff][..]), 1..5);
    let stem = prop_oneof![8 => Just(0), 1 => Just(253), 1 => Just(507), 1 => Just(509)];
    (stem, letters, prop_oneof![8 => Just(0), 1 => Just(600)]).prop_map(|(stem, letters, tail)| {
        [vec![b'a'; stem], letters, vec![b'b'; tail]].concat().into()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn key_blocks_tell_similar_keys_apart(
        batches in prop::collection::vec(prop::collection::vec((similar_key(),
            prop::option::weighted(0.7, 0..200usize)), 0..80), 2..16),
        probes in prop::collection::vec(similar_key(), 30),
    ) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let storage = open(dir.path());
        let mut mirror = Mirror::new();
        storage.fit_caches(0);
        for (number, batch) in batches.into_iter().enumerate() {
            let writes = batch.into_iter().map(|(key, len)| {
                let value = len.map(|len| Bytes::from(vec![number as u8; len * len / 200]));
                match &value {
                    Some(value) => mirror.insert((Table::Keys, key.clone()), value.clone()),
                    None => mirror.remove(&(Table::Keys, key.clone())),
                };
                Write { table: Table::Keys, key, value }
            });
            apply(&storage, writes.collect());
            flush(&storage);
            for (from, to) in probes.iter().zip(&probes[1..]) {
                let found = storage.view().get(Table::Keys, from).map(|it| it.to_bytes());
                prop_assert_eq!(found.as_ref(), mirror.get(&(Table::Keys, from.clone())));
                compare_between(&storage, &mirror, Table::Keys, from, to);
            }
        }
    }
}

#[test]
fn damage_of_a_key_block_hides_no_key() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let storage = packed(dir.path());
    apply(&storage, ["a", "mmmmmm", "z"].map(|key| Write::put(Table::Keys, key, "value")).into());
    flush(&storage);
    storage.close().wait();
    let path = dir.path().join("data.mdb");
    let mut file = std::fs::read(&path).expect("a store");
    let at = file.windows(6).position(|it| it == b"mmmmmm").expect("the key is not compressed");
    file[at + 3] ^= 1;
    std::fs::write(&path, file).expect("written");
    let found = open(dir.path()).maintenance(|txn| txn.get(Table::Keys, b"mmmmmm").is_some());
    assert!(matches!(found, Err(StorageError::Corruption(_))), "{found:?}");
}
