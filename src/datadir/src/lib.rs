//! The data directory of a member, and the start from it.
//!
//! - `layout` says where the files are, and `identity` checks that they belong together.
//! - `format` refuses a directory that is too old.
//! - [`import`] converts the directory of a stopped etcd member, [`live_etcd`] prepares that beside
//!   a running one, and [`export`] is the way back. [`exchange`] puts their results in place.
//! - [`rebuild`] replaces the state of a member with a copy from another one.
//! - [`replay`] computes a missing or outdated store from the member's own log.
//! - [`findings`] records what is wrong with the directory, and keeps the data from before a
//!   repair.
//! - [`salvage`] saves the data of a member that cannot start.
//! - [`presence`] notices that files of a running member are gone.
//! - [`force_new_cluster`] makes a member the only one of its cluster.
//! - [`report`] says what a directory holds, even if it is damaged.
//!
//! All files of a member are in etcd's folders `member/wal` and `member/snap`. Scripts exchange
//! them separately, so each start checks that the log, the store and `snap/db` belong together. A
//! directory that is too old would look blank, so everything that opens or overwrites one first
//! calls [`check_format`]. A restore notes what the replaced data had revoked beyond the backup
//! ([`lost_revocations`]), for `doctor`.
//!
//! # Start
//!
//! `mainstay_identity::decide` chooses between a restart, a bootstrap, a join and a repair. This
//! crate reads and writes the files.
//!
//! On a fresh disk, the store id is written first, then the store, then the log. The log comes last
//! because a member exists as soon as its log exists. After a crash before that, the disk still
//! counts as fresh.
//!
//! Invariants:
//! - A restarted member keeps every promise that its log contains. The log checks its own end. A
//!   crash during the installation of a snapshot can leave the store ahead of the log. Then the log
//!   starts again at the store's position.
//! - A store that ends before the first entry of the log is rejected, because the entries in
//!   between are lost.
//! - A directory that had a log and has none now never counts as fresh.
//!   The usual cause is a forgotten `--wal-dir`.
//! - A directory in which a backup was not restored completely is rejected. Otherwise, the
//!   member would serve an empty store instead of the backup.
//!
//! # The owner of a directory
//!
//! On a restart, the directory determines the identity of the member. The flags may differ from it
//! for good reasons:
//! - The operator renames the member.
//! - The operator changes the peer URLs before or after `member update`, or omits them.
//! - A machine has moved, so it has another name and another address.
//!
//! etcd accepts all of this, and so do we. But no operator wants to start one member on the
//! directory of another one, because it would vote in the name of that other member. The start
//! detects this mistake from the data in the directory:
//!
//! > The directory lists its own member with another name and other peer URLs than the flags. And
//! > another member of the same cluster has exactly the peer URLs of the flags.
//!
//! Then the start is rejected ([`BootError::OtherMember`]). This also happens if the directory was
//! copied to create a new member from it.
//!
//! Peer URLs are unique in a cluster, so a working setup does not meet this condition. There is one
//! exception: while a member is down, an operator gives it the old address of another member and a
//! new name at the same time. Such a member must be started once under its old name.
//!
//! A directory of another cluster shares no URL with the flags, so it looks like a machine that has
//! moved. The member starts with the identity in the directory and logs a warning. The cluster that
//! the flags refer to rejects this member, because its cluster id differs.
//!
//! If another process uses the directory, the lock makes the start fail. etcd waits for ever in
//! this case, without a message.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod creation;
mod error;
pub mod exchange;
pub mod export;
pub mod findings;
pub mod force_new_cluster;
mod format;
mod identity;
pub mod import;
mod layout;
pub mod live_etcd;
pub mod lost_revocations;
mod open_log;
pub mod owner;
pub mod presence;
pub mod quarantine;
pub mod rebuild;
pub mod records;
pub mod replay;
pub mod report;
pub mod salvage;

use std::path::Path;

use bytes::Bytes;
use mainstay_identity::Seat;
use mainstay_raft::{self as raft, Restored};
use mainstay_runtime::{Disk, Lock};
use mainstay_storage::{Storage, StorageError, StorageOptions, generations};
use mainstay_types::{ClusterId, LogPosition, NodeId};
use mainstay_wal::{self as wal, Wal, WalBatch, WalOptions};
use tracing::{info, warn};

pub(crate) use self::creation::sync_above;
pub use self::creation::{
    FORK_NOTE, OLD_MEMBER, check_fresh, create, create_around_store, is_restorable, is_unused,
    remove_unrestored, restore,
};
pub use self::error::BootError;
pub use self::format::check_format;
pub use self::identity::{NO_BACKUP, claim_log, is_db_file, is_mixed, log_owner};
pub use self::layout::{DataDirPaths, has_member_files};
use mainstay_store::machine::{Machine, MachineOptions};

use self::open_log::OpenedLog;

/// A fresh member's identity and its cluster.
#[derive(Clone, Debug)]
pub struct NewMember {
    pub id: NodeId,
    pub cluster_id: ClusterId,
    /// The first entries, which all initial members share. A joining member has none, because it
    /// gets the whole state from a snapshot.
    pub entries: Vec<raft::Entry>,
}

/// A member read from its disk, ready to run.
pub struct Booted {
    pub id: NodeId,
    pub cluster_id: ClusterId,
    /// The number of times that this member has started.
    pub boot: u64,
    /// The id of its data directory.
    pub store_id: u64,
    pub log: Wal,
    pub machine: Machine,
    /// The initial state of the Raft core.
    pub restored: Restored,
    pub lock: Lock,
    /// The damage in the log that this start has skipped.
    pub skipped_damage: Option<String>,
}

pub(crate) fn io(path: &Path) -> impl FnOnce(std::io::Error) -> BootError + '_ {
    move |error| BootError::Io { path: path.to_path_buf(), error }
}

/// Locks the data directory for this process, and creates the folders that it needs.
///
/// # Errors
/// If another process holds the lock, or if the directory has an older format.
pub fn take(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Lock, BootError> {
    check_format(disk, paths)?;
    disk.create_dir_all(&paths.member).map_err(io(&paths.member))?;
    let lock = lock_file(disk, paths)?;
    if exchange::is_pending(disk, paths) {
        exchange::resume(disk, paths)?;
    }
    layout::settle(disk, paths)?;
    // `member/wal` and `member/snap` must not appear before the member does.
    let has_member = has_member_files(disk, paths);
    if has_member || paths.log != paths.member.join("wal") {
        disk.create_dir_all(&paths.log).map_err(io(&paths.log))?;
    }
    if has_member {
        disk.create_dir_all(&paths.stores).map_err(io(&paths.stores))?;
    }
    Ok(lock)
}

/// Locks an existing data directory for this process.
///
/// # Errors
/// As [`take`].
pub fn lock(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Lock, BootError> {
    check_format(disk, paths)?;
    lock_file(disk, paths)
}

fn lock_file(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Lock, BootError> {
    let path = paths.member.join("lock");
    disk.lock(&path).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => BootError::Locked(paths.member.clone()),
        _ => BootError::Io { path, error },
    })
}

/// Tells whether the data directory holds a member, which is so once its WAL has a segment. The
/// answer means nothing before [`check_format`] has passed.
pub fn exists(disk: &dyn Disk, paths: &DataDirPaths) -> bool {
    disk.list(&paths.log).is_ok_and(|names| names.iter().any(|name| wal::is_segment(name)))
}

/// Reads a member from its disk. `seed` is fresh randomness for the Raft node (see
/// [`Restored::seed`]). With `auto_repair`, it skips damage in the log if the store has already
/// applied the affected entries.
pub fn boot(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    lock: Lock,
    log_options: WalOptions,
    seed: u64,
    auto_repair: bool,
) -> Result<Booted, BootError> {
    let store_id = read_store_id(disk, paths)?;
    let OpenedLog { mut log, mut recovered, skipped_damage } =
        open_log::open_log(disk, paths, log_options, auto_repair)?;
    identity::publish(disk, paths, LOG_MARK)?;
    // Ignore errors, because a member must be able to start on a full disk.
    let _ = identity::claim_store(disk, paths);
    if let Some(torn) = &recovered.repaired {
        warn!(segment = %torn.segment.display(), offset = torn.offset, "cut a torn tail off the \
            log");
    }

    let dir = generations::current(disk, &paths.stores).map_err(io(&paths.stores))?;
    let machine = open_machine(&dir, ClusterId(recovered.metadata.cluster), log_options.unsynced)?;
    let applied = machine.applied();
    let mut restored = Restored {
        hard_state: records::restored(recovered.hard_state),
        conf_state: machine.conf_state(),
        base: recovered.mark.as_ref().map_or(LogPosition::default(), |mark| mark.position),
        entries: decode_entries(std::mem::take(&mut recovered.entries))?,
        applied: applied.index,
        seed,
    };

    if applied.index < restored.base.index {
        return Err(BootError::Gap { path: dir, store: applied.index, log: restored.base.index });
    }
    let log_has_applied =
        restored.base == applied || restored.entries.iter().any(|it| it.position() == applied);
    if !log_has_applied {
        let store_is_snapshot = machine.storage().loaded() == Some(applied);
        let last = restored.entries.last().map_or(restored.base, raft::Entry::position);
        if !store_is_snapshot {
            // The log contained these entries when they were applied, so it has lost its end, and
            // with it acknowledgements or votes.
            return Err(BootError::LostTail { store: applied, log: last });
        }
        info!(log = %last, store = %applied, "the log begins anew where the store stands");
        finish_installation(&mut log, &mut restored, applied)?;
    }

    Ok(Booted {
        id: NodeId(recovered.metadata.member),
        cluster_id: ClusterId(recovered.metadata.cluster),
        boot: recovered.metadata.boot,
        store_id,
        log,
        machine,
        restored,
        lock,
        skipped_damage,
    })
}

/// Opens and checks the store in `dir`.
///
/// NB: `unsynced` applies only to this store. One that arrives later in a snapshot always syncs its
/// commits, until the next start.
fn open_machine(dir: &Path, cluster_id: ClusterId, unsynced: bool) -> Result<Machine, BootError> {
    let storage = Storage::open(dir, StorageOptions { unsynced, ..StorageOptions::default() })?;
    info!(path = %dir.display(), "opened backend db");
    let machine = Machine::open(storage, MachineOptions { cluster_id })?;
    mainstay_store::machine::verify::at_start(&machine.reader()).map_err(StorageError::from)?;
    let applied = machine.applied();
    info!(index = applied.index.0, term = applied.term.0, "restore consistentIndex");
    Ok(machine)
}

fn decode_entries(stored: Vec<wal::WalRecord>) -> Result<Vec<raft::Entry>, BootError> {
    let mut entries = Vec::with_capacity(stored.len());
    for record in stored {
        let index = record.index;
        let entry = records::entry(record).map_err(|error| BootError::Entry(index, error))?;
        entries.push(entry);
    }
    Ok(entries)
}

/// Lets the log begin at `snapshot`, whose installation a crash has interrupted: the store is
/// already the snapshot, and the log still has the older entries. We may drop those, because a
/// snapshot contains only committed entries, so each of them is either in it or was replaced.
fn finish_installation(
    log: &mut Wal,
    restored: &mut Restored,
    snapshot: LogPosition,
) -> Result<(), BootError> {
    restored.hard_state.commit = snapshot.index;
    restored.hard_state.term = restored.hard_state.term.max(snapshot.term);
    let hard_state = Some(records::stored(restored.hard_state));
    log.append(WalBatch { hard_state, ..WalBatch::default() })?;
    log.mark(wal::Mark { position: snapshot, conf: Bytes::new(), installed: true })?;
    log.sync()?;
    restored.base = snapshot;
    restored.entries.clear();
    Ok(())
}

/// A state tag beside the store id. It decides whether a directory without a log counts as fresh.
pub(crate) type Mark = [u8; 4];

/// The member is still being created: only the store id is sure to exist.
pub(crate) const NO_MARK: &Mark = b"---\n";

/// The log has been created, so a missing log means lost data.
const LOG_MARK: &Mark = b"log\n";

/// A backup is being restored.
const RESTORE_MARK: &Mark = b"bak\n";

/// A backup has been restored, and no member has started on it yet.
const RESTORED_MARK: &Mark = b"new\n";

/// Reads the state tag, or infers it if it is missing or damaged.
fn read_mark(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Mark, BootError> {
    if let Some(own) = identity::read(disk, paths)? {
        let is_unfinished = [NO_MARK, RESTORE_MARK].contains(&&own.mark);
        return Ok(if is_unfinished { own.mark } else { *LOG_MARK });
    }
    // The mark is written before any store is created. So a store without a valid mark is left from
    // a damaged member. Report `LOG_MARK`, so that no new member overwrites it.
    let has_store = disk.list(&paths.stores).is_ok_and(|names| !names.is_empty());
    Ok(if has_store && has_member_files(disk, paths) { *LOG_MARK } else { *NO_MARK })
}

/// Reads the id of the directory. A directory whose parts don't belong together has none.
pub fn read_store_id(disk: &dyn Disk, paths: &DataDirPaths) -> Result<u64, BootError> {
    identity::check(disk, paths).map(|own| own.store_id)
}

fn sorted(urls: &[String]) -> Vec<String> {
    let mut urls = urls.to_vec();
    urls.sort();
    urls
}

/// Refuses to start a member on the directory of another one. `own` is the id in the directory, and
/// `name` and `peer_urls` come from the flags. It fails if both differ from those stored for `own`,
/// and the URLs belong to another member. The module docs explain why.
pub fn check_owner(
    paths: &DataDirPaths,
    seats: &[Seat],
    own: NodeId,
    name: &str,
    peer_urls: &[String],
) -> Result<(), BootError> {
    // A member that has just joined does not know any member yet, not even itself.
    let Some(member) = seats.iter().find(|it| it.id == own) else { return Ok(()) };
    let given = sorted(peer_urls);
    if member.name == name || sorted(&member.peer_urls) == given {
        return Ok(());
    }
    let path = paths.member.parent().unwrap_or(&paths.member);
    match seats.iter().find(|other| sorted(&other.peer_urls) == given) {
        Some(other) => Err(BootError::OtherMember {
            path: path.to_path_buf(),
            id: own.0,
            name: member.name.clone(),
            own_urls: member.peer_urls.clone(),
            other: other.id.0,
            given_urls: peer_urls.to_vec(),
        }),
        None => {
            warn!(
                data_dir = %path.display(),
                local_member_id = format!("{:x}", own.0),
                stored_name = member.name,
                stored_peer_urls = ?member.peer_urls,
                name,
                peer_urls = ?peer_urls,
                "the data directory knows this member by another name and other peer URLs; \
                 it keeps its id, its cluster and its peer URLs"
            );
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::OpenMode;
    use mainstay_runtime::mem_disk::{MemDisk, Survives};
    use mainstay_store::cluster::{Change, Member, Membership};

    use super::*;

    /// Checks the directory of member `own` against a name and peer URLs. The cluster has the
    /// members 1 (`m1` at `a`) and 2 (`m2` at `b`). Member 3 was added at `c` and `d` and has not
    /// started.
    fn verdict(own: u64, name: &str, urls: &[&str]) -> Result<(), BootError> {
        let mut membership = Membership::new(ClusterId(9));
        for (id, name, urls) in
            [(1, "m1", vec!["a"]), (2, "m2", vec!["b"]), (3, "", vec!["c", "d"])]
        {
            let urls = urls.into_iter().map(str::to_owned).collect();
            let member = Member { name: name.to_owned(), ..Member::new(NodeId(id), urls) };
            let change = Change::Add { member, learners_max: None };
            membership.apply(&change, &mut Vec::new()).expect("it is new");
        }
        let urls: Vec<String> = urls.iter().map(|&url| url.to_owned()).collect();
        check_owner(
            &DataDirPaths::new(Path::new("/d"), None),
            &report::seats(&membership),
            NodeId(own),
            name,
            &urls,
        )
    }

    #[test]
    fn a_member_may_come_back_renamed_moved_or_without_flags() {
        verdict(1, "m1", &["a"]).expect("as it was");
        verdict(1, "new", &["a"]).expect("renamed");
        verdict(1, "m1", &["x"]).expect("its URL is changed, before or after the update");
        verdict(1, "new", &["x"]).expect("a machine that moved");
        verdict(1, "default", &["http://localhost:2380"]).expect("no flags at all");
        verdict(1, "m2", &["a"]).expect("its name was another one's once");
        verdict(1, "m1", &["b"]).expect("it takes over an address that the other one gave up");
        verdict(7, "m7", &["b"]).expect("a member that has heard of nobody yet");
    }

    /// Begins the creation of a member.
    fn write_store_id(disk: &dyn Disk, paths: &DataDirPaths, store_id: u64) {
        let own = identity::DirectoryId { store_id, cluster: 1, salt: 2, mark: *NO_MARK };
        layout::begin(disk, paths, own).expect("written");
    }

    #[test]
    fn a_store_id_is_read_as_it_was_written_or_not_at_all() {
        let disk = MemDisk::default();
        let paths = DataDirPaths::new(Path::new("/d"), None);
        disk.create_dir_all(&paths.member).expect("a directory");
        write_store_id(&disk, &paths, 0x1234_5678_9abc_def0);
        assert_eq!(read_mark(&disk, &paths).expect("read"), *NO_MARK, "there is no log yet");
        identity::publish(&disk, &paths, LOG_MARK).expect("marked");
        assert_eq!(read_mark(&disk, &paths).expect("read"), *LOG_MARK);
        assert_eq!(read_store_id(&disk, &paths).ok(), Some(0x1234_5678_9abc_def0));
        let file = disk.open(&paths.db(), OpenMode::Write).expect("it is there");
        let whole = file.len().expect("a length");
        for bit in 0..whole * 8 {
            let mut byte = [0];
            file.read_at(&mut byte, bit / 8).expect("read");
            let corrupted = byte[0] ^ 1 << (bit % 8);
            file.write_at(&[corrupted], bit / 8).expect("written");
            let read = read_store_id(&disk, &paths);
            assert!(read.is_err() || read.is_ok_and(|id| id == 0x1234_5678_9abc_def0), "bit {bit}");
            file.write_at(&byte, bit / 8).expect("written");
        }
        file.set_len(21).expect("cut");
        assert!(read_store_id(&disk, &paths).is_err());
    }

    #[test]
    fn another_members_directory_is_rejected() {
        for (own, name, urls) in
            [(1, "m2", &["b"][..]), (2, "m1", &["a"]), (1, "m3", &["d", "c"]), (1, "x", &["b"])]
        {
            let error = verdict(own, name, urls).expect_err("another member's flags").to_string();
            assert!(error.contains("/d belongs to member"), "{error}");
        }
    }

    #[test]
    fn etcds_data_does_not_count_as_a_blank_directory() {
        for path in ["member/wal/0000000000000000-0000000000000000.wal", "member/snap/db"] {
            let disk = MemDisk::default();
            let paths = DataDirPaths::new(Path::new("/d"), None);
            let path = Path::new("/d").join(path);
            disk.create_dir_all(path.parent().expect("a directory")).expect("made");
            disk.open(&path, OpenMode::CreateNew).expect("made");
            assert_eq!(exchange::belongs_to_etcd(&disk, &paths).ok(), Some(true));
        }
    }

    /// Restores an empty backup into a volume with its own directories.
    fn restore_into(disk: &MemDisk, paths: &DataDirPaths) -> Result<(), BootError> {
        // LMDB needs real files.
        let real = tempfile::tempdir().expect("a directory");
        let member = NewMember { id: NodeId(5), cluster_id: ClusterId(6), entries: Vec::new() };
        let log = WalOptions { segment_bytes: 64 << 10, unsynced: false };
        let fill =
            |_: &Path| Ok(Storage::create(&real.path().join("1"), StorageOptions::default())?);
        let _lock = take(disk, paths)?;
        restore(disk, paths, &member, log, || 9, |_| (), fill)
    }

    #[test]
    fn an_interrupted_restore_is_not_started_and_can_be_repeated() {
        for wal_dir in [None, Some(Path::new("/w"))] {
            let paths = DataDirPaths::new(Path::new("/d"), wal_dir);
            let volumes = MemDisk::default();
            for file in ["/d/lost+found/1", "/w/lost+found/1"] {
                volumes.put(Path::new(file), Vec::new());
            }
            let mut rejected = 0;
            let mut complete = 0;
            for fuse in 0..200 {
                let disk = volumes.copy();
                disk.set_fuse(Some(fuse));
                let done = restore_into(&disk, &paths).is_ok();
                let names = disk.unsynced().names;
                for (survives, names) in [(false, 0), (true, names), (true, names / 2)] {
                    let mut sector = || survives;
                    let lost = disk.power_loss(Survives::Sectors { sector: &mut sector, names });
                    if exists(&lost, &paths) {
                        complete += 1;
                        continue;
                    }
                    assert!(!done, "a complete restore is lost");
                    assert!(!lost.exists(&paths.db()), "a script would skip the restore");
                    let is_rejected = check_fresh(&lost, &paths).is_err();
                    let has_store = lost.exists(&paths.stores.join("CURRENT"));
                    assert!(is_rejected || !has_store, "a start would replace the restored store");
                    rejected += usize::from(is_rejected);
                    assert!(is_restorable(&lost, &paths).expect("read"), "after {fuse} calls");
                    restore_into(&lost, &paths).expect("it is repeated");
                    assert!(exists(&lost, &paths) && !is_restorable(&lost, &paths).expect("read"));
                    if wal_dir.is_some() {
                        let forgotten = DataDirPaths::new(Path::new("/d"), None);
                        let error =
                            check_fresh(&lost, &forgotten).expect_err("its log is elsewhere");
                        assert!(matches!(error, BootError::LogGone { .. }), "{error}");
                    }
                }
                if done {
                    break;
                }
            }
            assert!(rejected > 10 && complete > 0, "{rejected} rejected, {complete} complete");
        }
    }

    #[test]
    fn a_directory_whose_log_is_gone_is_not_bootstrapped_again() {
        let disk = mainstay_runtime::files::Files;
        let dir = tempfile::tempdir().expect("dir");
        let paths = DataDirPaths::new(dir.path(), None);
        let _lock = take(&disk, &paths).expect("nobody has it");
        check_fresh(&disk, &paths).expect("an empty directory");
        write_store_id(&disk, &paths, 7);
        check_fresh(&disk, &paths).expect("the crash came before there was a log");
        identity::publish(&disk, &paths, LOG_MARK).expect("written");
        identity::publish(&disk, &paths, LOG_MARK).expect("it is there");
        assert_eq!(read_store_id(&disk, &paths).expect("read"), 7);
        let error = check_fresh(&disk, &paths).expect_err("it had a log").to_string();
        assert!(error.contains("is --wal-dir the one"), "{error}");
    }

    #[test]
    fn nothing_replaces_a_store_whose_log_and_mark_are_lost() {
        for id in [None, Some(&b""[..]), Some(b"store 0000000000000007 cluster")] {
            let disk = MemDisk::default();
            let paths = DataDirPaths::new(Path::new("/d"), None);
            disk.put(&paths.stores.join("0000000000000001/data.mdb"), vec![1]);
            id.inspect(|id| disk.put(&paths.db(), id.to_vec()));
            let error = check_fresh(&disk, &paths).expect_err("it has a store");
            assert_eq!(error.loss(), Some(salvage::Loss::Promises));
            assert!(!is_restorable(&disk, &paths).expect("read"));
            assert_eq!(exchange::belongs_to_etcd(&disk, &paths).ok(), Some(false));
        }
    }
}
