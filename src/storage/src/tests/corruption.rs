//! Flipped bits in LMDB's file. A damaged row must cause an error, and so must a missing one.

use super::*;

/// The offset in an LMDB page where the end of its list of row offsets is stored. The list begins
/// after the header.
const LOWER: usize = 12;
const HEADER: usize = 16;
const PAGE: usize = 4096;

const ALL: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Unbounded, Bound::Unbounded);

/// Returns the tables that have rows in their own trees.
fn tables() -> impl Iterator<Item = Table> {
    Table::ALL.into_iter().filter(|table| !crate::packed::STACKED.contains(table))
}

fn key_of(table: Table) -> Vec<u8> {
    format!("key in {}", table.name()).into_bytes()
}

fn long_key_of(table: Table) -> Vec<u8> {
    [vec![b'l'; 600], key_of(table)].concat()
}

fn value_of(table: Table) -> Vec<u8> {
    format!("value in {}.", table.name()).into_bytes()
}

/// Makes a store with some rows in each table, under short or long keys. Returns the content of its
/// file.
fn stored(keys: impl Fn(Table) -> Vec<u8>) -> Vec<u8> {
    let dir = tempfile::tempdir().expect("a directory");
    let storage = open(dir.path());
    // These tests are about LMDB's trees, so they bypass the packed format.
    let write = |txn: &mut WriteTxn<'_>| {
        for table in tables() {
            txn.raw.put(table, &keys(table), &value_of(table));
            txn.raw.put(table, b"a", b"1");
            txn.raw.put(table, b"z", b"2");
        }
        flush::write_applied(&mut txn.raw, at(1), LogPosition::default());
    };
    storage.maintenance(write).expect("written");
    storage.close().wait();
    std::fs::read(dir.path().join("data.mdb")).expect("the file is there")
}

/// Opens a store with this file content.
fn store(file: &[u8]) -> (tempfile::TempDir, Result<Storage, StorageError>) {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("data.mdb"), file).expect("written");
    let storage = Storage::open(dir.path(), options());
    (dir, storage)
}

/// Returns the offsets of these bytes, on pages that are in use and on others.
fn places(file: &[u8], bytes: &[u8]) -> Vec<usize> {
    let windows = file.windows(bytes.len()).enumerate();
    windows.filter(|(_, window)| *window == bytes).map(|(at, _)| at).collect()
}

/// Returns the only offset of these bytes.
fn find(file: &[u8], bytes: &[u8]) -> usize {
    let [at] = places(file, bytes)[..] else { panic!("it is not in the file once") };
    at
}

fn is_corruption<T>(result: &Result<T, StorageError>) -> bool {
    matches!(result, Err(StorageError::Corruption(_)))
}

/// Returns the results of a lookup and of a scan in each direction.
fn reads(file: &[u8], table: Table, key: &[u8]) -> [Result<(), StorageError>; 3] {
    let read = |read: &dyn Fn(&mut WriteTxn<'_>) -> usize| {
        let (_dir, storage) = store(file);
        storage?.maintenance(|txn| read(txn)).map(|_| ())
    };
    [
        read(&|txn| txn.raw.get(table, key).map_or(0, <[u8]>::len)),
        read(&|txn| txn.raw.scan(table, ALL.0, ALL.1, lmdb::Order::Ascending).count()),
        read(&|txn| txn.raw.scan(table, ALL.0, ALL.1, lmdb::Order::Descending).count()),
    ]
}

fn has_own_checksums(table: Table) -> bool {
    matches!(table, Table::Rows | Table::Counts)
}

#[test]
fn a_flipped_bit_in_a_row_is_rejected_by_lookup_and_by_walk() {
    for (keys, long) in [(key_of as fn(Table) -> Vec<u8>, false), (long_key_of, true)] {
        let file = stored(keys);
        for table in tables() {
            let key = keys(table);
            assert!(reads(&file, table, &key).iter().all(Result::is_ok), "{table:?}");
            let value = value_of(table);
            let at = find(&file, &value);
            // The first and last byte of the value, and the first and last byte of its checksum.
            let places = [at, at + value.len() - 1, at + value.len(), at + value.len() + 3];
            for at in places.into_iter().take(if has_own_checksums(table) && !long { 2 } else { 4 })
            {
                let mut file = file.clone();
                file[at] ^= 16;
                let seen = reads(&file, table, &key);
                if has_own_checksums(table) && !long {
                    assert!(seen.iter().all(Result::is_ok), "they are `mvcc`'s to look at");
                } else {
                    assert!(seen.iter().all(is_corruption), "{table:?} {long}: {seen:?}");
                }
            }
        }
    }
}

#[test]
fn a_row_under_another_key_or_in_another_table_is_rejected() {
    let file = stored(key_of);
    for table in tables().filter(|table| !has_own_checksums(*table)) {
        let key = key_of(table);
        let at = find(&file, &[&key[..], &value_of(table)].concat());
        let mut other_key = file.clone();
        // The new key is still between its neighbours.
        other_key[at] ^= 1;
        let [_, up, down] = reads(&other_key, table, &key);
        assert!(is_corruption(&up) && is_corruption(&down), "{table:?}: {up:?}, {down:?}");
    }
    let checksummed = checksum::add_checksum(Table::Members, b"k", b"v", &mut Vec::new()).to_vec();
    assert!(checksum::strip_checksum(Table::Members, b"k", &checksummed).is_ok());
    assert!(checksum::strip_checksum(Table::Alarms, b"k", &checksummed).is_err());
    assert!(checksum::strip_checksum(Table::Members, b"", &checksummed[..3]).is_err());
}

#[test]
fn a_row_that_is_gone_is_missed_by_a_walk_over_the_table() {
    let file = stored(key_of);
    for table in tables() {
        let page = find(&file, &value_of(table)) / PAGE * PAGE;
        let number = |at: usize| u16::from_le_bytes([file[page + at], file[page + at + 1]]);
        let lower = number(LOWER);
        let rows = (usize::from(lower) - HEADER) / 2;
        // `Meta` and `Rows` also contain two rows of storage itself.
        let own = if matches!(table, Table::Meta | Table::Rows) { 2 } else { 0 };
        assert_eq!(rows, 3 + own, "{table:?}");

        let mut shorter = file.clone();
        shorter[page + LOWER..page + LOWER + 2].copy_from_slice(&(lower - 2).to_le_bytes());
        let [_, up, down] = reads(&shorter, table, b"a");
        assert!(is_corruption(&up) && is_corruption(&down), "{table:?}: {up:?}, {down:?}");

        let last = HEADER + 2 * (rows - 1);
        let mut twice = file.clone();
        let place = number(last - 2).to_le_bytes();
        twice[page + last..page + last + 2].copy_from_slice(&place);
        let [_, up, down] = reads(&twice, table, b"a");
        assert!(is_corruption(&up) && is_corruption(&down), "{table:?}: {up:?}, {down:?}");
    }
}

#[test]
fn a_long_key_that_is_gone_is_missed_by_a_walk_over_the_table() {
    let dir = tempfile::tempdir().expect("a directory");
    let storage = open(dir.path());
    let key = |n: u8| [vec![b'l'; 600], vec![n]].concat();
    let value = |n: u8| format!("value of {n}.").into_bytes();
    apply(&storage, (0..3).map(|n| Write::put(Table::Counts, key(n), value(n))).collect());
    flush(&storage);
    storage.close().wait();
    let file = std::fs::read(dir.path().join("data.mdb")).expect("the file is there");
    assert!(reads(&file, Table::Counts, &key(0)).iter().all(Result::is_ok));

    let page = find(&file, &value(2)) / PAGE * PAGE;
    let mut shorter = file.clone();
    let lower = u16::from_le_bytes([file[page + LOWER], file[page + LOWER + 1]]);
    shorter[page + LOWER..page + LOWER + 2].copy_from_slice(&(lower - 2).to_le_bytes());
    let [_, up, down] = reads(&shorter, Table::Counts, &key(0));
    assert!(is_corruption(&up) && is_corruption(&down), "{up:?}, {down:?}");
}

#[test]
fn a_start_rejects_corruption_in_any_of_its_own_facts() {
    let file = stored(key_of);
    let applied = flush::encode_positions(at(1), LogPosition::default());
    let format = [schema::FORMAT_MAGIC, &schema::FORMAT_VERSION.to_be_bytes()].concat();
    for bytes in [applied, format] {
        for byte in 0..bytes.len() + 4 {
            let mut file = file.clone();
            for place in places(&file, &bytes) {
                file[place + byte] ^= 2;
            }
            let (_dir, opened) = store(&file);
            assert!(is_corruption(&opened.map(drop)), "byte {byte} of {bytes:?}");
        }
    }
}

/// The rows of [`many_rows`] have the even numbers below this one.
const NUMBERS: u16 = 800;

/// Returns the file of a store whose table `Leases` has several leaves, and old copies of them.
fn many_rows() -> Vec<u8> {
    let dir = tempfile::tempdir().expect("a directory");
    let storage = open(dir.path());
    for value in ["old", "new"] {
        let put = |n: u16| Write::put(Table::Leases, format!("key {n:03}"), value);
        apply(&storage, (0..NUMBERS).step_by(2).map(put).collect());
        flush(&storage);
    }
    storage.close().wait();
    std::fs::read(dir.path().join("data.mdb")).expect("the file is there")
}

/// Damages an open store, and asserts that no access to one key succeeds with a wrong result.
fn assert_never_misled(file: &[u8], at: usize, byte: u8, near: std::ops::Range<u16>) {
    use std::os::unix::fs::FileExt as _;

    let (dir, storage) = store(file);
    let lmdb = storage.expect("it is intact").shared.read().lmdb.clone();
    let data = std::fs::File::options().write(true).open(dir.path().join("data.mdb"));
    data.expect("opened").write_all_at(&[byte], at as u64).expect("written");
    let table = Table::Leases;
    let txn = lmdb.reader().expect("a reader");
    let mut writes_rejected = 0;
    for n in near {
        let key = format!("key {n:03}").into_bytes();
        let exists = n % 2 == 0;
        let only = Bound::Included(&key[..]);
        let found = lmdb.get(&txn, table, &key).map(|value| value.is_some());
        assert!(found.as_ref().map_or(true, |found| *found == exists), "lookup of {n}, byte {at}");
        for order in [lmdb::Order::Ascending, lmdb::Order::Descending] {
            let row = lmdb.cursor(&txn, table, only, only, order).and_then(|mut rows| rows.next());
            assert!(row.map_or(true, |row| row.is_some() == exists), "scan of {n}, byte {at}");
        }
        if found.is_err() {
            for value in [Some(b"x"), None] {
                let mut writer = lmdb.writer().expect("a writer");
                match value {
                    Some(value) => writer.put(table, &key, value),
                    None => _ = writer.delete(table, &key),
                }
                assert!(is_corruption(&writer.commit()), "write of {n}, byte {at}");
            }
            writes_rejected += 1;
        }
    }
    assert!(writes_rejected > 0, "byte {at} misleads nothing");
}

#[test]
fn damage_never_makes_a_key_look_absent() {
    let file = many_rows();
    let row = find(&file, b"key 400new");
    for at in row..row + 7 {
        for bit in 0..8 {
            assert_never_misled(&file, at, file[at] ^ 1 << bit, 350..450);
        }
    }
    // The page loses its last row.
    let lower = row / PAGE * PAGE + LOWER;
    assert_never_misled(&file, lower, file[lower] - 2, 0..NUMBERS);
    // The first key of the page also separates it from the previous one, in the branch page.
    let page = &file[row / PAGE * PAGE..];
    let first = &page[usize::from(u16::from_le_bytes([page[HEADER], page[HEADER + 1]])) + 8..][..7];
    let at = branch_node(&file, first) + 8 + 4;
    assert_never_misled(&file, at, file[at] + 1, 0..NUMBERS);
    assert_never_misled(&file, at, file[at] - 1, 0..NUMBERS);
}

/// Returns the offset of the node with this key in the branch page that is in use.
fn branch_node(file: &[u8], key: &[u8]) -> usize {
    let (dir, _) = store(file);
    let uses = pages::check_trees(&dir.path().join("data.mdb")).expect("it is intact");
    let mut places = places(file, key).into_iter();
    places.find(|at| uses[at / PAGE] == pages::PageUse::Other).expect("it is in a branch") - 8
}

#[test]
fn a_start_rejects_a_link_to_an_old_copy_of_a_page() {
    let mut file = many_rows();
    let page = &file[find(&file, b"key 400new") / PAGE * PAGE..];
    let first = &page[usize::from(u16::from_le_bytes([page[HEADER], page[HEADER + 1]])) + 8..][..7];
    let node = branch_node(&file, first);
    file[node] = u8::try_from(places(&file, b"key 400old")[0] / PAGE).expect("a small file");
    assert!(is_corruption(&store(&file).1));
}
