//! Tests which directories are refused, with the files of real members.

use std::collections::BTreeMap;

use mainstay_runtime::files::Files;
use mainstay_types::Revision;
use mainstay_wal::WalOptions;
use tempfile::TempDir;

use super::*;
use crate::exchange::belongs_to_etcd;
use crate::salvage::Source;
use crate::{boot, check_fresh, is_restorable, lock, rebuild, replay, take};

/// A path within the data directory, and its content. A path that ends with a slash is a folder.
type File = (&'static str, &'static [u8]);

/// The segments lack their unused rest.
const OLD_SEGMENT: &[u8] = include_bytes!("fixtures/0.3.0.raft");
const OLD_STORE: &[u8] = include_bytes!("fixtures/0.3.0.mdb");
const CURRENT: &[u8] = b"generation 0000000000000001 0186506c\n";

/// A member of release 0.3.0 that was killed after one put.
const LEVEL_3: [File; 6] = [
    ("member/raft/0000000000000001.raft", OLD_SEGMENT),
    ("member/store/0000000000000001/data.mdb", OLD_STORE),
    ("member/store/CURRENT", CURRENT),
    ("member/store-id", b"e27b29a5d3db78c8\nlog\nc79b62b4\n"),
    ("member/level-3", b""),
    ("member/snap/db/README", b"This member runs Mainstay."),
];

/// The same member, after release 0.4.0 has finalized the upgrade and moved the files.
const UPGRADED: [File; 4] = [
    ("member/wal/0000000000000001.wal", include_bytes!("fixtures/upgraded.wal")),
    ("member/snap/store/0000000000000001/data.mdb", include_bytes!("fixtures/upgraded.mdb")),
    ("member/snap/store/CURRENT", CURRENT),
    ("member/snap/db", include_bytes!("fixtures/upgraded.db")),
];

/// Its `db` between these two steps.
const MOVING_DB: &[u8] = include_bytes!("fixtures/moving.db");

/// Its store, had it got a key with a lease before the upgrade was finalized.
const OLD_INDEX: &[u8] = include_bytes!("fixtures/old_index.mdb");

/// Later files replace earlier ones.
fn directory(files: &[&[File]]) -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    for (name, bytes) in files.concat() {
        let path = dir.path().join(name);
        if name.ends_with('/') {
            std::fs::create_dir_all(path).expect("created");
        } else {
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
            std::fs::write(path, bytes).expect("written");
        }
    }
    dir
}

fn paths_in(dir: &TempDir, wal_dir: Option<&str>) -> DataDirPaths {
    let wal_dir = wal_dir.map(|name| dir.path().join(name));
    DataDirPaths::new(dir.path(), wal_dir.as_deref())
}

/// Returns all paths below `dir`, with the content of those that are files.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for name in Files.list(dir).unwrap_or_default() {
        let path = dir.join(name);
        found.append(&mut contents(&path));
        found.insert(path.clone(), std::fs::read(path).ok());
    }
    found
}

/// Asserts that everything refuses the directory with `text`, and leaves it as it was.
#[track_caller]
fn assert_refused(dir: &TempDir, wal_dir: Option<&str>, text: &str) {
    let paths = paths_in(dir, wal_dir);
    let before = contents(dir.path());
    let source = Source::find(&Files, dir.path(), wal_dir.map(|_| paths.log.as_path()));
    let results = [
        check_format(&Files, &paths),
        take(&Files, &paths).map(drop),
        lock(&Files, &paths).map(drop),
        is_restorable(&Files, &paths).map(drop),
        source.map(drop),
    ];
    for result in results {
        let error = result.expect_err("it is refused");
        assert!(error.to_string().contains(text), "{error}");
        assert_eq!(error.loss(), None, "a repair would follow: {error}");
    }
    let error = rebuild::request(&Files, &paths).expect_err("it is refused");
    assert!(error.to_string().contains(text), "{error}");
    assert!(!belongs_to_etcd(&Files, &paths).unwrap_or(false), "an import would follow");
    assert!(contents(dir.path()) == before, "the directory has changed");
}

const THE_WAY: &str = "start each member once more with 0.4.0";

#[test]
fn a_directory_of_level_3_is_refused_whatever_is_left_of_it() {
    assert_refused(&directory(&[&LEVEL_3]), None, THE_WAY);
    for file in LEVEL_3 {
        assert_refused(&directory(&[&[file]]), None, THE_WAY);
    }
    let first_log = ("member/log/0000000000000001.raft", OLD_SEGMENT);
    assert_refused(&directory(&[&[first_log]]), None, THE_WAY);
}

#[test]
fn a_wal_dir_of_level_3_is_refused_with_and_without_the_rest() {
    let log: [File; 1] = [("elsewhere/0000000000000001.raft", OLD_SEGMENT)];
    assert_refused(&directory(&[&log]), Some("elsewhere"), THE_WAY);
    assert_refused(&directory(&[&log, &LEVEL_3[1..]]), Some("elsewhere"), THE_WAY);
    assert_refused(&directory(&[&log, &LEVEL_3[1..]]), None, THE_WAY);
}

const ETCD: [File; 2] =
    [("member/wal/0000000000000000-0000000000000000.wal", b"etcd"), ("member/snap/db", b"etcd")];

#[test]
fn the_files_of_etcd_are_not_imported_again_beside_an_old_member() {
    assert_refused(&directory(&[&ETCD[..1], &LEVEL_3]), None, THE_WAY);
    assert_refused(&directory(&[&ETCD, &[("member/taken-over", b"")]]), None, THE_WAY);
}

#[test]
fn a_move_is_refused_at_each_of_its_steps() {
    let [log, store, current, store_id, marker, _] = LEVEL_3;
    let [new_log, new_store, new_current, done] = UPGRADED;
    let moving = ("member/snap/db", MOVING_DB);
    let unrenamed = ("member/wal/0000000000000001.raft", OLD_SEGMENT);
    let steps: [&[File]; 8] = [
        &[log, store, current, store_id, marker, ("member/snap/db.new", MOVING_DB)],
        &[log, store, current, store_id, marker, moving],
        &[unrenamed, store, current, store_id, marker, moving],
        &[unrenamed, new_store, current, store_id, marker, moving],
        &[unrenamed, new_store, new_current, store_id, moving],
        &[unrenamed, new_store, new_current, moving],
        &[new_log, new_store, new_current, moving],
        // A start with a wrong `--wal-dir` ends the move without renaming the segments.
        &[unrenamed, new_store, new_current, done],
    ];
    for files in steps {
        assert_refused(&directory(&[files]), None, THE_WAY);
    }
    // A script has exchanged `wal` and `snap` of a member that had not moved yet.
    assert_refused(&directory(&[&LEVEL_3[..5], &UPGRADED]), None, THE_WAY);
}

#[test]
fn a_store_with_entries_in_the_old_tree_is_refused() {
    let store = (UPGRADED[1].0, OLD_INDEX);
    assert_refused(&directory(&[&UPGRADED, &[store]]), None, "`mainstayutl rebuild`");
}

#[test]
fn a_folder_that_cannot_be_read_does_not_count_as_missing() {
    for name in ["member", "member/raft", "member/store", "member/log", "member/wal"] {
        let dir = tempfile::tempdir().expect("a directory");
        // Unlike a missing permission, a loop of links also stops root.
        let closed = dir.path().join(name);
        std::fs::create_dir_all(closed.parent().expect("a folder")).expect("created");
        std::os::unix::fs::symlink(&closed, &closed).expect("a link");
        assert_refused(&dir, None, name);
    }
}

/// What release 0.4.0 may leave behind, with or without a member.
const LEFTOVERS: [File; 3] = [
    ("member/log/0000000000000000.raft", b"barrier"),
    ("member/raft/", b""),
    ("member/store/", b""),
];

#[test]
fn an_upgraded_member_starts_with_its_leftovers_and_with_any_name_of_its_wal_dir() {
    let more: [File; 3] = [
        ("member/replaced.1/raft/0000000000000001.raft", OLD_SEGMENT),
        ("member/snap/db.before-import", b"etcd"),
        ("member/wal/quarantine/1/0000000000000001.raft", OLD_SEGMENT),
    ];
    for wal_dir in [None, Some("member/raft"), Some("member/log"), Some("member/store/wal")] {
        let dir = directory(&[&UPGRADED, &LEFTOVERS, &more]);
        let paths = paths_in(&dir, wal_dir);
        let segment = paths.log.join("0000000000000001.wal");
        std::fs::create_dir_all(&paths.log).expect("created");
        std::fs::rename(dir.path().join(UPGRADED[0].0), &segment).expect("moved");
        let segment = std::fs::File::options().write(true).open(segment).expect("opened");
        segment.set_len(64 << 20).expect("extended");

        let lock = take(&Files, &paths).expect("it is supported");
        let booted =
            boot(&Files, &paths, lock, WalOptions::default(), 1, false).expect("it starts");
        assert_eq!(booted.store_id, 0xe27b_29a5_d3db_78c8);
        assert_eq!(booted.machine.reader().revision(), Revision(2));
        replay::close(booted.machine);
    }
}

#[test]
fn a_blank_directory_and_one_of_etcd_pass_with_and_without_leftovers() {
    for leftovers in [&[][..], &LEFTOVERS] {
        let blank = directory(&[leftovers]);
        let paths = paths_in(&blank, None);
        assert!(is_restorable(&Files, &paths).expect("it is supported"));
        take(&Files, &paths).expect("it is supported");
        check_fresh(&Files, &paths).expect("it is blank");

        let etcd = directory(&[leftovers, &ETCD]);
        assert!(belongs_to_etcd(&Files, &paths_in(&etcd, None)).expect("it is supported"));
    }
}
