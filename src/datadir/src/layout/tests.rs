//! Tests where the files appear, and the check that the parts belong together.

use mainstay_runtime::files::Files;
use mainstay_runtime::mem_disk::{MemDisk, Survives};
use mainstay_types::{ClusterId, NodeId};

use super::*;
use crate::findings::{Finding, Record};
use crate::salvage::Loss;
use crate::{NO_MARK, NewMember, boot, check_fresh, create, exists, replay, take};

const OPTIONS: WalOptions = WalOptions { segment_bytes: 64 << 10, unsynced: false };

fn create_member(paths: &DataDirPaths, cluster: u64, id: u64) {
    let member = NewMember { id: NodeId(id), cluster_id: ClusterId(cluster), entries: Vec::new() };
    let _lock = take(&Files, paths).expect("taken");
    create(&Files, paths, &member, OPTIONS, || id, |_| ()).expect("created");
}

fn start(paths: &DataDirPaths) -> Result<(), BootError> {
    let booted = boot(&Files, paths, take(&Files, paths)?, WalOptions::default(), 1, false)?;
    replay::close(booted.machine);
    Ok(())
}

fn blank_record() -> Record {
    Record { finding: Some(Finding::Blank), ..Record::default() }
}

#[test]
fn wal_and_snap_appear_only_with_a_member_and_deleting_them_resets_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let paths = DataDirPaths::new(dir.path(), None);
    let names = || Files.list(&paths.member).expect("listed");
    drop(take(&Files, &paths).expect("taken"));
    blank_record().write(&Files, &paths).expect("written");
    assert_eq!(names(), ["lock", "repair"]);

    create_member(&paths, 1, 5);
    start(&paths).expect("it starts");
    assert_eq!(names(), ["lock", "snap", "wal"]);
    assert_eq!(Record::read(&Files, &paths), blank_record());

    for name in ["wal", "snap"] {
        std::fs::remove_dir_all(paths.member.join(name)).expect("removed");
    }
    take(&Files, &paths).expect("taken");
    assert!(!exists(&Files, &paths));
    assert_eq!(names(), ["lock"]);
    check_fresh(&Files, &paths).expect("it is blank");
}

#[test]
fn the_record_of_a_blank_directory_survives_a_power_cut_while_a_member_is_created() {
    let sound = MemDisk::default();
    let paths = DataDirPaths::new(Path::new("/d"), None);
    sound.put(&paths.member.join("lock"), Vec::new());
    blank_record().write(&sound, &paths).expect("written");
    let own = DirectoryId { store_id: 7, cluster: 1, salt: 2, mark: *NO_MARK };
    for fuse in 0.. {
        let disk = sound.copy();
        disk.set_fuse(Some(fuse));
        let is_done = begin(&disk, &paths, own).is_ok();
        let names = disk.unsynced().names;
        for (survives, names) in [(false, 0), (true, names), (false, names), (true, names / 2)] {
            let mut sector = || survives;
            let lost = disk.power_loss(Survives::Sectors { sector: &mut sector, names });
            take(&lost, &paths).expect("taken");
            assert_eq!(Record::read(&lost, &paths), blank_record(), "after {fuse} calls");
        }
        if is_done {
            assert!(fuse > 5, "there are only {fuse} calls");
            break;
        }
    }
}

#[test]
fn a_member_that_is_put_into_a_blank_directory_does_not_get_its_record() {
    let dir = tempfile::tempdir().expect("a directory");
    let blank = DataDirPaths::new(&dir.path().join("blank"), None);
    drop(take(&Files, &blank).expect("taken"));
    blank_record().write(&Files, &blank).expect("written");
    let other = DataDirPaths::new(&dir.path().join("other"), None);
    create_member(&other, 1, 5);
    start(&other).expect("it starts");
    for name in ["wal", "snap"] {
        std::fs::rename(other.member.join(name), blank.member.join(name)).expect("moved");
    }
    start(&blank).expect("it starts");
    assert_eq!(Record::read(&Files, &blank), Record::default());
    assert!(!findings::blank_path(&blank).exists(), "it would return after a reset");
}

#[test]
fn a_part_of_another_directory_is_rejected_and_only_its_own_cluster_may_repair_that() {
    for (cluster, loss) in [(1, Some(Loss::Promises)), (2, None)] {
        for part in ["wal", "snap/store", "snap/db"] {
            let dir = tempfile::tempdir().expect("a directory");
            let [own, other] = [("own", 1, 5), ("other", cluster, 6)].map(|(name, cluster, id)| {
                let paths = DataDirPaths::new(&dir.path().join(name), None);
                create_member(&paths, cluster, id);
                start(&paths).expect("it starts");
                paths
            });
            std::fs::rename(own.member.join(part), dir.path().join("away")).expect("moved");
            std::fs::rename(other.member.join(part), own.member.join(part)).expect("moved");
            let segment = || std::fs::read(own.log.join("0000000000000001.wal")).expect("read");
            let before = segment();
            let error = start(&own).expect_err(part);
            assert!(matches!(error, BootError::Mixed { .. }), "{error}");
            assert_eq!(error.loss(), loss, "{part}");
            assert_eq!(identity::is_mixed(&Files, &own), part != "snap/db", "{part}");
            assert!(segment() == before, "the log was opened");
        }
    }
}
