//! Imports the data directory of a stopped etcd member (`mainstayutl import`).
//!
//! [`import`] first checks everything and changes nothing. If it rejects, etcd can start again. It then builds
//! Mainstay's log and store beside etcd's files, and finally makes it impossible for etcd to start on them
//! ([`takeover`]). It can be interrupted at any time and started again.
//!
//! The member keeps its ids, its term, its vote and its log. So the members of a running cluster can be replaced one
//! after the other. Mainstay and etcd do not understand each other. So the cluster needs a majority on one side, and with
//! three members, two etcd members serve after the first replacement and two Mainstay members after the second.
//!
//! The import uses only the runtime's disk. So the simulator runs it as the tool does, and takes the power at each step.

use std::path::Path;

use mainstay_runtime::{Disk, Lock, OpenMode};
use mainstay_types::{FormatLevel, LogPosition};
use serde_json::json;

use super::takeover::{self, Barrier, EtcdState, Progress};
use super::{BootError, DataDirPaths};
use crate::command;
use crate::etcdfile::rows::Facts;
use crate::etcdfile::{EtcdWal, FileError, Image, WalEntry};
use crate::machine::backup::{self, EtcdMember, RestoreError, TakeoverError};
use crate::wal::{HardState, WalOptions, WalRecord};

/// The advice if etcd has to repair its files first.
const REPAIR: &str = "Start etcd on this directory once, stop it with SIGTERM when it serves, and import again. Nothing \
                      was changed";

/// Why a member cannot be taken over.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// There is no stopped member of etcd.
    #[error("{0}")]
    Rejected(String),
    /// etcd has not finished its work on the files.
    #[error("{0}. {repair}", repair = REPAIR)]
    Unclean(String),
    /// A file is damaged, incomplete or unreadable.
    #[error("{0}. {repair}", repair = REPAIR)]
    File(#[from] FileError),
    /// The state of the member is one that Mainstay cannot continue.
    #[error(transparent)]
    TakeoverError(#[from] TakeoverError),
    /// The files of Mainstay could not be written.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The store could not be built.
    #[error(transparent)]
    Restore(#[from] RestoreError),
}

/// Takes over the directory, or completes a takeover that was interrupted. `random` and `crash_point` come from the
/// runtime. `log` gets messages about the progress, with their details as a JSON object.
///
/// # Errors
/// If the directory cannot be taken over. Then etcd can still start there, unless the disk returned an error at the very
/// end. In that case, the next attempt continues.
pub fn import(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    log_options: WalOptions,
    level: FormatLevel,
    random: impl FnMut() -> u64,
    crash_point: impl Fn(&'static str),
    log: &dyn Fn(&str, &serde_json::Value),
) -> Result<(), ImportError> {
    let database = paths.member.join("snap").join("db");
    let progress = takeover::progress(disk, paths)?;
    if progress == Progress::Done {
        takeover::clear(disk, paths)?;
        return Ok(());
    }
    super::check_fresh(disk, paths)?;
    // etcd holds this lock as long as it runs. If it starts during the import, it waits for the lock, and then finds
    // the barrier.
    let _etcd = if disk.exists(&database) { Some(lock(disk, &database)?) } else { None };
    if progress == Progress::BarrierStands {
        let _lock = super::take(disk, paths)?;
        takeover::finish(disk, paths)?;
        return Ok(());
    }
    if !disk.exists(&database) {
        let text = format!("there is no etcd member here: {} does not exist", database.display());
        return Err(ImportError::Rejected(text));
    }
    let shown = database.display().to_string();
    let file = disk.open(&database, OpenMode::Read);
    let file = file.map_err(|error| FileError::Io { path: shown.clone(), error })?;
    let image = Image::open(file, shown)?;
    let (member, state) = read(disk, &image, &takeover::etcd_log(paths))?;
    let details = json!({
        "local-member-id": format!("{:x}", state.id.0),
        "cluster-id": format!("{:x}", state.cluster_id.0),
        "name": member.name, "members": member.members,
        "term": state.hard_state.term.0, "applied-index": state.applied.index.0,
        "last-index": state.entries.last().map_or(state.applied.index.0, |entry| entry.index.0),
    });
    log("importing an etcd member", &details);
    let _lock = super::take(disk, paths)?;
    let mut revision = 0;
    let mut report = |rows: u64| log("importing", &json!({ "rows": rows }));
    let fill = |dir: &Path| -> Result<_, ImportError> {
        super::repair::forget(disk, paths)?;
        super::set_first_level(disk, paths, level)?;
        let restored = backup::take_over(&image, dir, &member, level, &mut report)?;
        revision = restored.revision.0;
        Ok(restored.storage)
    };
    takeover::take_over(disk, paths, &state, log_options, random, crash_point, fill)?;
    log("imported an etcd member", &json!({ "revision": revision }));
    Ok(())
}

fn lock(disk: &dyn Disk, database: &Path) -> Result<Lock, ImportError> {
    disk.lock(database).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => {
            let text = format!("{} is in use: stop etcd first", database.display());
            ImportError::Rejected(text)
        }
        _ => ImportError::Rejected(format!("{}: {error}", database.display())),
    })
}

/// Reads the state of the member, and checks that Mainstay can continue from it.
fn read(
    disk: &dyn Disk,
    image: &Image,
    log: &Path,
) -> Result<(EtcdMember, EtcdState), ImportError> {
    let index = Facts::read(image)?.index;
    let early = EtcdWal::early_index(disk, log, index)?;
    let wal = EtcdWal::read(disk, log, early)?;
    let member = EtcdMember::read(image, wal.member, wal.cluster)?;
    member.check_members(&wal.members)?;
    let applied = member.applied;
    if wal.snapshot > index {
        let text = format!(
            "the database ends at entry {index}, and the log has a snapshot at {}",
            wal.snapshot
        );
        return Err(ImportError::Unclean(text));
    }
    // etcd applies entries while it still writes them. After a crash, the database can be ahead of the log. The log then
    // begins anew after the database, because everything before is committed.
    let (begin, entries) = match wal.position_at(index) {
        Some(position) if position == applied => tail(&wal, applied)?,
        Some(position) => {
            let text = format!("the log has entry {position} where the database has {applied}");
            return Err(ImportError::Unclean(text));
        }
        None => (applied, Vec::new()),
    };
    let last = entries.last().map_or(applied, |entry| LogPosition::new(entry.index, entry.term));
    let last = last.max(applied);
    if wal.commit > last.index {
        let text = format!("the log ends at {last}, but {} is committed", wal.commit);
        return Err(ImportError::Unclean(text));
    }
    let (name, bytes) = wal.barrier(early);
    let stored = HardState { term: wal.term, vote: wal.vote, commit: wal.commit };
    let state = EtcdState {
        id: wal.member,
        cluster_id: wal.cluster,
        applied,
        begin,
        hard_state: takeover::hard_state(stored, applied, last),
        entries,
        barrier: Barrier { name, bytes },
    };
    Ok((member, state))
}

/// Returns the entries for Mainstay's log, and the position before them.
///
/// It must be possible to apply all entries after `applied`. The earlier ones are only for members that were taken over
/// before. So the log begins after the last one of them that Mainstay does not know.
fn tail(wal: &EtcdWal, applied: LogPosition) -> Result<(LogPosition, Vec<WalRecord>), ImportError> {
    let mut records = Vec::new();
    let mut begin = wal.begin.unwrap_or(applied);
    for entry in &wal.entries {
        match record(entry, applied) {
            Ok(record) => records.push(record),
            Err(_) if entry.position.index <= applied.index => {
                records.clear();
                begin = entry.position;
            }
            Err(error) => return Err(error),
        }
    }
    Ok((begin, records))
}

/// Converts an entry.
fn record(entry: &WalEntry, applied: LogPosition) -> Result<WalRecord, ImportError> {
    let position = entry.position;
    let reject = |why: String| ImportError::Unclean(format!("log entry {position} {why}"));
    if entry.is_conf_change && position > applied {
        return Err(reject("changes the members, and etcd has not applied it".to_owned()));
    }
    let data = if entry.data.is_empty() || entry.is_conf_change {
        entry.data.clone()
    } else {
        command::from_etcd(&entry.data)
            .map_err(|error| reject(format!("cannot be applied by Mainstay ({error})")))?
    };
    let kind = if entry.is_conf_change { CONF_CHANGE } else { NORMAL };
    Ok(WalRecord { index: position.index, term: position.term, kind, data })
}

/// The kind of an entry with a command or without content.
const NORMAL: u8 = 0;
/// The kind of an entry that changes the members.
const CONF_CHANGE: u8 = 1;

#[cfg(test)]
mod tests {
    use mainstay_types::{Index, Term};

    use super::*;
    use crate::storage::tests::disk::MemDisk;

    const LOG: &str = "/wal/0000000000000000-0000000000000000.wal";

    /// Reads a member of etcd from the files of a stopped one.
    fn member(database: &[u8], log: &[u8]) -> Result<(EtcdMember, EtcdState), ImportError> {
        let disk = MemDisk::default();
        disk.create_dir_all(Path::new("/wal")).expect("made");
        for (path, bytes) in [("/wal/db", database), (LOG, log)] {
            let file = disk.open(Path::new(path), OpenMode::Create).expect("made");
            file.write_at(bytes, 0).expect("written");
        }
        let file = disk.open(Path::new("/wal/db"), OpenMode::Read).expect("it is there");
        read(&disk, &Image::open(file, "db")?, Path::new("/wal"))
    }

    const DATABASE_35: &[u8] = include_bytes!("../etcdfile/fixtures/etcd-3.5.db");
    const LOG_35: &[u8] = include_bytes!("../etcdfile/fixtures/etcd-3.5.wal");
    const DATABASE_36: &[u8] = include_bytes!("../etcdfile/fixtures/etcd-3.6.db");
    const LOG_36: &[u8] = include_bytes!("../etcdfile/fixtures/etcd-3.6.wal");

    /// The members wrote keys, granted a lease, and added and removed a learner. etcd 3.5 publishes a member with a request of
    /// its first API.
    #[test]
    fn members_of_etcd_3_5_and_3_6_are_read() {
        for (database, log) in [(DATABASE_35, LOG_35), (DATABASE_36, LOG_36)] {
            let (member, state) = member(database, log).expect("it can be taken over");
            assert_eq!((member.name.as_str(), member.members), ("m1", 1));
            assert_eq!(state.applied, LogPosition::new(Index(18), Term(2)));
            assert_eq!((state.id.0, state.hard_state.commit), (0x2e12_59d4_15f2_a040, Index(18)));
            let changes = state.entries.iter().filter(|entry| entry.kind == CONF_CHANGE);
            assert_eq!(changes.count(), 2);
        }
    }

    #[test]
    fn a_list_of_members_that_raft_does_not_know_is_rejected() {
        // The last snapshot record of the log says that another member votes.
        let own = 0x2e12_59d4_15f2_a040_u64;
        let (_, state) = member(DATABASE_35, LOG_35).expect("it can be taken over");
        assert_eq!(state.id.0, own);
        let mut log = crate::etcdfile::MemberLog::default();
        let image =
            Image::open(Box::new(crate::etcdfile::tests::Memory(DATABASE_35.to_vec())), "db");
        let image = image.expect("sound");
        let member = EtcdMember::read(&image, state.id, state.cluster_id).expect("sound");
        let said = |log: &crate::etcdfile::MemberLog| match member.check_members(log) {
            Ok(()) => String::new(),
            Err(error) => error.to_string(),
        };
        assert!(said(&log).contains("the log does not tell the members"));
        for (configuration, text) in [
            (vec![(own, false)], ""),
            (vec![(own, true)], "is a learner in the log, and a voter in the database"),
            (
                vec![(own, false), (7, false)],
                "7 is a voter in the log, and no member in the database",
            ),
        ] {
            log.set(Index(11), &configuration);
            let said = said(&log);
            assert!(said.contains(text) && said.is_empty() == text.is_empty(), "{said}");
        }
    }
}
