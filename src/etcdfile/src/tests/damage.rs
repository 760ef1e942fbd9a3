//! Tests with damaged files. For any bytes, the reader must stop, and it must return sorted rows or
//! an error.

use proptest::prelude::*;

use super::*;

const SOUND: &[u8] = include_bytes!("../fixtures/etcd-3.7.db");

/// Calls every function that reads a file, and returns the rows. To test other bytes, pass them to
/// this function.
fn try_all(bytes: &[u8]) -> Result<Content, FileError> {
    if let Ok(image) = Image::open(Box::new(ReadOnlyFile(bytes.to_vec())), "test.db") {
        // For a damaged file, the results do not matter. The calls only have to return without a
        // panic.
        let _ = image.check_hash();
        let _ = status(&image);
        let _ = hash_kv(&image, 0);
    }
    read(bytes)
}

/// Adds the hash to a database, which makes it a backup.
fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &bytes).as_ref().to_vec();
    bytes.extend_from_slice(&hash);
    bytes
}

/// A small tree with two levels, a long row and an inline bucket.
fn small() -> Vec<u8> {
    let key = |n: u32| [&n.to_be_bytes()[..], &[1; 60]].concat();
    let mut rows: BTreeMap<_, _> = (0..60).map(|n| (key(n), vec![2; 100])).collect();
    rows.insert(key(30), vec![3; 5_000]);
    let few = BTreeMap::from([(b"a".to_vec(), b"b".to_vec())]);
    write(&Content::from([(b"key".to_vec(), rows), (b"meta".to_vec(), few)]))
}

#[test]
fn a_backup_with_any_flipped_bit_is_rejected_by_its_hash() {
    let sound = with_checksum(small());
    let check = |bytes: Vec<u8>| {
        Image::open(Box::new(ReadOnlyFile(bytes)), "test.db").and_then(|image| image.check_hash())
    };
    check(sound.clone()).expect("it is sound");
    for at in (0..sound.len()).step_by(13) {
        let mut bytes = sound.clone();
        bytes[at] ^= 1 << (at % 8);
        assert!(check(bytes).is_err(), "byte {at}");
    }
}

#[test]
fn a_flipped_bit_in_the_tree_is_found_or_changes_one_row() {
    let sound = small();
    let content = try_all(&sound).expect("sound");
    let mut rejected = 0;
    let mut changed = 0;
    for at in 0..sound.len() {
        // Keys and values are the largest part of the file, and their bytes are all alike. So try
        // only some of them.
        let in_record = at % 4096 < 700;
        if !in_record && at % 97 != 0 {
            continue;
        }
        let mut bytes = sound.clone();
        bytes[at] ^= 1 << (at % 8);
        match try_all(&bytes) {
            Err(error) => {
                let text = error.to_string();
                assert!(text.starts_with("test.db: damaged at byte "), "{text}");
                rejected += 1;
            }
            Ok(found) if found == content => {}
            Ok(found) => {
                let rows = |content: &Content| -> Vec<_> {
                    let of = |(name, rows): (&Vec<u8>, &BTreeMap<Vec<u8>, Vec<u8>>)| {
                        let name = name.clone();
                        let rows = rows.clone().into_iter();
                        rows.map(move |(key, value)| (name.clone(), key, value)).collect::<Vec<_>>()
                    };
                    content.iter().flat_map(of).collect()
                };
                let found = rows(&found);
                let content = rows(&content);
                assert_eq!(found.len(), content.len(), "byte {at}: rows are missing");
                let differ = found.iter().zip(&content).filter(|(a, b)| a != b).count();
                // If the name of a bucket changes, all its rows differ.
                assert!(
                    differ == 1 || found[0].0 != content[0].0,
                    "byte {at}: {differ} rows differ"
                );
                changed += 1;
            }
        }
    }
    assert!(rejected > 500 && changed > 100, "{rejected} rejected, {changed} changed");
}

#[test]
fn a_file_that_is_cut_off_is_rejected() {
    let sound = small();
    for len in (0..sound.len()).step_by(101).chain([sound.len() - 1, sound.len() - 4096]) {
        let error = try_all(&sound[..len]).expect_err("it is incomplete").to_string();
        assert!(error.starts_with("test.db: damaged at byte "), "{len}: {error}");
    }
    try_all(&[&sound[..], &[0; 8192]].concat()).expect("unused room at the end is usual");
}

#[test]
fn a_list_of_buckets_that_lost_its_count_is_rejected() {
    let mut bytes = small();
    let root = u64::from_le_bytes(bytes[32..40].try_into().expect("eight"));
    let header = usize::try_from(root).expect("a small file") * 4096;
    bytes[header + 10..header + 12].fill(0);
    let error = try_all(&bytes).expect_err("all rows are hidden").to_string();
    assert!(error.ends_with("no buckets, but pages with data"), "{error}");
}

#[test]
fn tables_of_children_that_share_or_repeat_pages_end() {
    let sound = small();
    let pages = sound.len() / 4096;
    let branch = (2..pages).find(|page| sound[page * 4096 + 8] == 1).expect("there is a branch");
    for child in 0..pages as u64 + 2 {
        let mut bytes = sound.clone();
        let second = branch * 4096 + 16 + 16 + 8;
        let was = u64::from_le_bytes(bytes[second..second + 8].try_into().expect("eight"));
        bytes[second..second + 8].copy_from_slice(&child.to_le_bytes());
        assert_eq!(try_all(&bytes).is_ok(), child == was, "child {child}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn random_damage_never_panics_or_hangs(
        edits in proptest::collection::vec((any::<prop::sample::Index>(), 0..700_usize,
            any::<u64>(), 1..9_usize), 1..12),
        len in prop_oneof![3 => Just(None), 1 => any::<prop::sample::Index>().prop_map(Some)],
        etcds: bool,
    ) {
        let mut bytes = if etcds { SOUND.to_vec() } else { small() };
        let pages = bytes.len() / 4096;
        for (page, within, value, width) in edits {
            // These positions are in the headers of pages, which contain the important numbers.
            let at = page.index(pages) * 4096 + within;
            bytes[at..at + width].copy_from_slice(&value.to_le_bytes()[..width]);
        }
        if let Some(len) = len {
            bytes.truncate(len.index(bytes.len()));
        }
        let _ = try_all(&bytes);
    }
}
