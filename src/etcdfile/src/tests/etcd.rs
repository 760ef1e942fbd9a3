//! Tests with files from real etcds of the versions 3.4.23 and 3.7.1. Each file was written after
//! puts, deletes, a lease, a value of 9 kB and a compaction. The expected numbers come from the
//! tool of etcd 3.7.

use mainstay_types::Revision;

use super::*;
use crate::rows::MetaBucket;

const OLD: &[u8] = include_bytes!("../fixtures/etcd-3.4.db");
const NEW: &[u8] = include_bytes!("../fixtures/etcd-3.7.db");

fn open(bytes: &[u8]) -> Image {
    Image::open(Box::new(ReadOnlyFile(bytes.to_vec())), "etcd.db").expect("a database")
}

#[test]
fn status_matches_that_of_etcdutl() {
    let status_of = |bytes| status(&open(bytes)).expect("sound");
    let expected = FileStatus {
        hash: 1_800_281_031,
        revision: 79,
        keys: 61,
        used_bytes: 57_344,
        version: String::new(),
    };
    assert_eq!(status_of(OLD), expected);
    let version = "3.7.0".to_owned();
    let expected = FileStatus { hash: 757_688_163, used_bytes: 40_960, version, ..expected };
    assert_eq!(status_of(NEW), expected);
}

#[test]
fn the_hash_of_the_keys_is_what_the_member_gave() {
    let hash = |bytes, revision| hash_kv(&open(bytes), revision);
    let expected = |hash| Some(FileHash { hash, compact_revision: 70, hash_revision: 79 });
    assert_eq!(hash(OLD, 0).ok(), expected(3_985_775_022));
    assert_eq!(hash(NEW, 0).ok(), expected(801_668_711));
    assert_eq!(hash(NEW, 79).ok(), expected(801_668_711));
    assert!(matches!(hash(NEW, 80), Err(hash::HashError::Future)));
    assert!(matches!(hash(NEW, 69), Err(hash::HashError::Compacted)));
}

#[test]
fn facts_and_hashes_of_backups_are_found() {
    for bytes in [OLD, NEW] {
        let image = open(bytes);
        assert!(image.has_hash());
        image.check_hash().expect("it is the file's own");
        let facts = MetaBucket::read(&image).expect("sound");
        assert_eq!((facts.scheduled, facts.finished), (Some(Revision(70)), Some(Revision(70))));
        let buckets = image.walk().expect("sound").names().len();
        assert!(buckets >= 9, "{buckets} buckets");
    }
}

#[test]
fn what_etcd_wrote_reads_back_from_what_we_write() {
    for bytes in [OLD, NEW] {
        let content = read(bytes).expect("sound");
        assert!(read(&write(&content)).expect("sound") == content);
    }
}

#[test]
fn a_live_database_is_read_only_until_its_next_commit() {
    use mainstay_runtime::{Disk as _, OpenMode};
    let disk = mainstay_runtime::mem_disk::MemDisk::default();
    let path = "/snap/db".as_ref();
    disk.create_dir_all("/snap".as_ref()).unwrap();
    let file = disk.open(path, OpenMode::Create).unwrap();
    let bytes = include_bytes!("../fixtures/etcd-3.6.db");
    let open = || crate::Image::open_live(disk.open(path, OpenMode::Read).unwrap(), String::new());
    file.write_at(bytes, 0).unwrap();
    // Tear the meta page of the last commit, so that the one before it counts.
    file.write_at(&[0; 64], open().unwrap().commit().transaction % 2 * 4096).unwrap();
    let image = open().unwrap();
    assert!(image.walk().is_ok());
    file.write_at(bytes, 0).unwrap();
    assert!(matches!(image.walk(), Err(crate::FileError::Changed)));
}
