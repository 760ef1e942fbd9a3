//! Tests the move to the layout of etcd, and the check that the parts belong together.

use mainstay_runtime::files::Files;
use mainstay_runtime::mem_disk::{MemDisk, Survives};
use mainstay_types::{ClusterId, NodeId, Revision};

use super::*;
use crate::datadir::salvage::Loss;
use crate::datadir::{NewMember, boot, check_fresh, create, exists, read_store_id, take};

const OPTIONS: WalOptions = WalOptions { segment_bytes: 64 << 10, unsynced: false };

const STORE_ID_OF_0_3_0: u64 = 0xe27b_29a5_d3db_78c8;

/// The files of a member of release 0.3.0 that was killed after one put. The segment lacks its
/// unused rest.
const FILES_OF_0_3_0: [(&str, &[u8]); 6] = [
    ("raft/0000000000000001.raft", include_bytes!("fixtures/0.3.0.raft")),
    ("store/0000000000000001/data.mdb", include_bytes!("fixtures/0.3.0.mdb")),
    ("store/CURRENT", b"generation 0000000000000001 0186506c\n"),
    ("store-id", b"e27b29a5d3db78c8\nlog\nc79b62b4\n"),
    ("level-3", b""),
    ("snap/db/README", b"This member runs Mainstay."),
];

fn directory_of_0_3_0() -> (tempfile::TempDir, DataDirPaths) {
    let dir = tempfile::tempdir().expect("a directory");
    let paths = DataDirPaths::new(dir.path(), None);
    for (name, bytes) in FILES_OF_0_3_0 {
        let path = paths.member.join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
        std::fs::write(path, bytes).expect("written");
    }
    let segment = paths.member.join(FILES_OF_0_3_0[0].0);
    let segment = std::fs::File::options().write(true).open(segment).expect("opened");
    segment.set_len(64 << 20).expect("extended");
    (dir, paths)
}

/// Starts the member, and returns its store id and its revision after applying the whole log.
fn start(paths: &DataDirPaths) -> Result<(u64, Revision), BootError> {
    let mut booted = boot(&Files, paths, take(&Files, paths)?, WalOptions::default(), 1, false)?;
    for entry in &booted.restored.entries {
        booted.machine.try_apply(entry)?;
    }
    let found = (booted.store_id, booted.machine.reader().revision());
    let closing = booted.machine.storage().close();
    drop(booted);
    closing.wait();
    Ok(found)
}

#[test]
fn a_directory_of_0_3_0_keeps_its_layout_until_the_move_is_announced() {
    let (_dir, paths) = directory_of_0_3_0();
    let expected = (STORE_ID_OF_0_3_0, Revision(2));
    assert_eq!(start(&paths).expect("it starts"), expected);
    assert!(FILES_OF_0_3_0.iter().all(|(name, _)| paths.member.join(name).is_file()));
    announce(&Files, &paths).expect("announced");
    assert!(paths.db().is_file() && paths.member.join(FILES_OF_0_3_0[0].0).is_file());
    assert_eq!(start(&paths).expect("it starts"), expected);
    assert_eq!(Files.list(&paths.member).expect("listed"), ["lock", "snap", "wal"]);
    assert!(paths.member.join("wal/0000000000000001.wal").is_file());
}

#[test]
fn deleting_wal_and_snap_resets_a_member_before_and_after_the_move() {
    for has_moved in [false, true] {
        let (_dir, paths) = directory_of_0_3_0();
        start(&paths).expect("it starts");
        announce(&Files, &paths).expect("announced");
        if has_moved {
            start(&paths).expect("it starts");
        }
        for name in ["wal", "snap"] {
            std::fs::remove_dir_all(paths.member.join(name)).expect("removed");
        }
        take(&Files, &paths).expect("taken");
        assert!(!exists(&Files, &paths) && !paths.snap().exists());
        check_fresh(&Files, &paths).expect("it is blank");
    }
}

#[test]
fn a_move_continues_after_a_power_loss() {
    let (sound, paths) = (MemDisk::default(), DataDirPaths::new(Path::new("/d"), None));
    let more: [(&str, &[u8]); 4] = [
        ("repair", b"record"),
        ("store/quarantine/1/CURRENT", b"old"),
        ("raft/0000000000000002.raft", b"damaged"),
        ("wal/0000000000000000-0000000000000000.wal", b"etcd"),
    ];
    for (name, bytes) in FILES_OF_0_3_0.into_iter().chain(more) {
        sound.put(&paths.member.join(name), bytes.to_vec());
    }
    let run = |disk: &MemDisk| {
        drop(take(disk, &paths)?);
        announce(disk, &paths)?;
        take(disk, &paths).map(drop)
    };
    for fuse in 0.. {
        let disk = sound.copy();
        disk.set_fuse(Some(fuse));
        let is_done = run(&disk).is_ok();
        let (_, names) = disk.unsynced();
        for (survives, names) in [(false, 0), (true, names), (false, names), (true, names / 2)] {
            let mut sector = || survives;
            let lost = disk.power_loss(Survives::Sectors { sector: &mut sector, names });
            assert!(exists(&lost, &paths), "after {fuse} calls");
            run(&lost).expect("it continues");
            assert_eq!(read_store_id(&lost, &paths).ok(), Some(STORE_ID_OF_0_3_0));
            for (name, bytes) in [
                ("wal/0000000000000001.wal", FILES_OF_0_3_0[0].1),
                ("wal/0000000000000002.wal", b"damaged"),
                ("wal/before-import/0000000000000000-0000000000000000.wal", b"etcd"),
                ("snap/store/0000000000000001/data.mdb", FILES_OF_0_3_0[1].1),
                ("snap/store/CURRENT", FILES_OF_0_3_0[2].1),
                ("snap/store/quarantine/1/CURRENT", b"old"),
                ("snap/repair", b"record"),
            ] {
                assert!(lost.read(&paths.member.join(name)) == bytes, "{name}, {fuse} calls");
            }
            let mut left = lost.list(&paths.member).expect("listed");
            left.retain(|name| name != "lock");
            assert_eq!(left, ["snap", "wal"], "after {fuse} calls");
        }
        if is_done {
            assert!(fuse > 30, "the move has only {fuse} calls");
            break;
        }
    }
}

#[test]
fn a_part_of_another_directory_is_rejected_and_only_its_own_cluster_may_repair_that() {
    for (cluster, loss) in [(1, Some(Loss::Promises)), (2, None)] {
        for part in ["wal", "snap/store", "snap/db"] {
            let dir = tempfile::tempdir().expect("a directory");
            let [own, other] = [("own", 1, 5), ("other", cluster, 6)].map(|(name, cluster, id)| {
                let paths = DataDirPaths::new(&dir.path().join(name), None);
                let (cluster_id, level) = (ClusterId(cluster), LAYOUT_LEVEL);
                let member = NewMember { id: NodeId(id), cluster_id, entries: Vec::new(), level };
                drop(take(&Files, &paths).expect("taken"));
                create(&Files, &paths, &member, OPTIONS, || id, |_| ()).expect("created");
                start(&paths).expect("it starts");
                paths
            });
            std::fs::rename(own.member.join(part), dir.path().join("away")).expect("moved");
            std::fs::rename(other.member.join(part), own.member.join(part)).expect("moved");
            let segment = || std::fs::read(own.log.join("0000000000000001.wal")).expect("read");
            let (before, error) = (segment(), start(&own).expect_err(part));
            assert!(matches!(error, BootError::Mixed { .. }), "{error}");
            assert_eq!(error.loss(), loss, "{part}");
            assert_eq!(identity::is_mixed(&Files, &own), part != "snap/db", "{part}");
            assert!(segment() == before, "the log was opened");
        }
    }
}
