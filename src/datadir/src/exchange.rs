//! Exchanges the files of one program for those of the other, in either direction.
//!
//! The next program's directory is first built in `member/switch/new`. Renaming that to `ready`
//! commits the exchange, and [`resume`] carries it out, also after a crash. The files move one by
//! one, because `wal` and `snap` may be links or mount points. The old ones stay in a folder
//! `before-switch` in each of the two.
//!
//! Invariant: etcd cannot start on a mix of both. On the way in, a *barrier* segment ends its WAL
//! until our `snap/db`, which it rejects, is in place. On the way back, that `db` is replaced last.

use std::path::{Path, PathBuf};

use mainstay_etcdfile::EtcdWal;
use mainstay_identity::switch::{Ballot, Objection, Stage};
use mainstay_runtime::{Disk, OpenMode};
use mainstay_wal as wal;

use super::creation::VOLUME_NAMES;
use super::layout::{self, create_durably, relocate};
use super::quarantine::QUARANTINE;
use super::{BootError, DataDirPaths, check_format, has_member_files, identity, io};

/// The folder in `member/` for everything about a switch.
pub(super) const FOLDER: &str = "switch";
const BALLOT: &str = "ballot";
const OBJECTION: &str = "objection";
const RETIRED: &str = "before-switch";

/// The ballot fills one sector, so that it can be overwritten atomically, even on a full disk.
const BALLOT_BYTES: usize = 512;

fn folder(paths: &DataDirPaths) -> PathBuf {
    paths.member.join(FOLDER)
}

/// Returns the data directory that is built for the next program, and on which its trial runs.
pub fn staging(paths: &DataDirPaths) -> PathBuf {
    folder(paths).join("new")
}

/// Returns the paths within [`staging`].
pub fn staged_paths(paths: &DataDirPaths) -> DataDirPaths {
    DataDirPaths::new(&staging(paths), None)
}

/// Returns `true` if the directory has etcd's files, and has never had a member of Mainstay.
///
/// # Errors
/// If the directory cannot be read, is too old, or has a part of a backup.
pub fn belongs_to_etcd(disk: &dyn Disk, paths: &DataDirPaths) -> Result<bool, BootError> {
    if super::exists(disk, paths) {
        return Ok(false);
    }
    check_format(disk, paths)?;
    match super::check_fresh(disk, paths) {
        // An import would replace what is left of a Mainstay member with etcd's older data.
        Err(error) if error.loss().is_some() => return Ok(false),
        checked => checked?,
    }
    let holds = |dir: &Path, end: &str| {
        disk.list(dir).unwrap_or_default().iter().any(|name| name.ends_with(end))
    };
    let has_etcd_data = identity::is_file(disk, &paths.db())
        || holds(&paths.snap(), ".snap")
        || holds(&paths.member.join("wal"), ".wal")
        || holds(&paths.log, ".wal");
    Ok(has_etcd_data && !has_member_files(disk, paths))
}

fn read_ballot(disk: &dyn Disk, dir: &Path) -> Result<Ballot, BootError> {
    let path = dir.join(BALLOT);
    let mut bytes = [0; BALLOT_BYTES];
    if !disk.exists(&path) {
        return Ok(Ballot::default());
    }
    let read = disk.open(&path, OpenMode::Read).and_then(|file| file.read_at(&mut bytes, 0));
    read.map_err(io(&path))?;
    serde_json::from_slice(&bytes).map_err(|error| io(&path)(error.into()))
}

fn write_ballot(disk: &dyn Disk, dir: &Path, ballot: &Ballot) -> Result<(), BootError> {
    let json = serde_json::to_string(ballot).expect("plain records always serialise");
    assert!(json.len() <= BALLOT_BYTES, "the ballot must fit into one sector: {json}");
    create_durably(disk, dir)?;
    let path = dir.join(BALLOT);
    let text = format!("{json:BALLOT_BYTES$}");
    if disk.exists(&path) {
        return identity::overwrite(disk, &path, &text);
    }
    write_whole(disk, dir, &(BALLOT.to_owned(), text.into()))
}

/// Reads the member's ballot. A directory that has none gets the default.
///
/// Peers may have relied on a ballot that is damaged now, so it counts as a promise if etcd is
/// locked out, and the member abstains from the poll.
pub fn ballot(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Ballot, BootError> {
    let error = match read_ballot(disk, &folder(paths)) {
        Ok(mut ballot) => {
            ballot.forget_old_refusals();
            return Ok(ballot);
        }
        Err(error) => error,
    };
    let stage = match (barrier(disk, paths)?, staged(disk, paths)) {
        (None, _) => Stage::Etcd,
        (Some(_), Stage::Switched(promise)) => Stage::Promised(promise),
        (Some(_), _) => return Err(error),
    };
    Ok(Ballot { stage, abstains: true, ..Ballot::default() })
}

/// Reads the objection that the member had when it last fell back.
pub fn objection(disk: &dyn Disk, paths: &DataDirPaths) -> Option<Objection> {
    let path = folder(paths).join(OBJECTION);
    if !disk.exists(&path) {
        return None;
    }
    let mut bytes = vec![0; 1 << 14];
    let len = disk.open(&path, OpenMode::Read).ok()?.read_at(&mut bytes, 0).ok()?;
    serde_json::from_slice(&bytes[..len]).ok()?
}

/// Keeps `objection` for the next process, which shows it to the command.
pub fn save_objection(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    objection: Option<&Objection>,
) -> Result<(), BootError> {
    let json = serde_json::to_vec(&objection).expect("plain records always serialise");
    write_whole(disk, &folder(paths), &(OBJECTION.to_owned(), json))
}

/// Makes `ballot` durable.
pub fn save(disk: &dyn Disk, paths: &DataDirPaths, ballot: &Ballot) -> Result<(), BootError> {
    write_ballot(disk, &folder(paths), ballot)
}

/// Builds the next program's directory with `fill`, which must sync its files. It returns the stage
/// that the member will have after the exchange.
pub(super) fn stage<E: From<BootError>>(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    fill: impl FnOnce(&DataDirPaths) -> Result<Stage, E>,
) -> Result<(), E> {
    discard(disk, paths)?;
    let root = staging(paths);
    let new = staged_paths(paths);
    let dirs = [&folder(paths), &root, &new.member, &new.snap(), &new.log];
    dirs.iter().try_for_each(|dir| create_durably(disk, dir))?;
    let stage = fill(&new).inspect_err(|_| drop(discard(disk, paths)))?;
    dirs.iter().try_for_each(|dir| disk.sync_dir(dir).map_err(io(dir)))?;
    Ok(write_ballot(disk, &root, &Ballot::at(stage))?)
}

/// Returns the stage that [`commit`] would lead to, or `Untouched` if no directory lies ready.
pub fn staged(disk: &dyn Disk, paths: &DataDirPaths) -> Stage {
    read_ballot(disk, &staging(paths)).unwrap_or_default().stage
}

/// Deletes the next program's directory, if there is one.
pub fn discard(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    // The ballot goes first, because it says that the rest is complete.
    remove(disk, &staging(paths).join(BALLOT))?;
    remove(disk, &staging(paths))
}

/// Durably removes a file or a folder, if it exists.
fn remove(disk: &dyn Disk, path: &Path) -> Result<(), BootError> {
    if !disk.exists(path) {
        return Ok(());
    }
    let is_folder = disk.list(path).is_ok();
    let removed = if is_folder { disk.remove_dir_all(path) } else { disk.remove_file(path) };
    removed.and_then(|()| disk.sync_dir(path.parent().unwrap_or(path))).map_err(io(path))
}

fn rename(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), BootError> {
    disk.rename(from, to).and_then(|()| disk.sync_dir(to.parent().unwrap_or(to))).map_err(io(from))
}

/// Returns the names of etcd's WAL segments in `dir`.
pub(super) fn segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>, BootError> {
    let mut names = if disk.exists(dir) { disk.list(dir).map_err(io(dir))? } else { Vec::new() };
    names.retain(|name| name.ends_with(".wal") && !wal::is_segment(name));
    Ok(names)
}

/// Returns `true` for a file or folder that Mainstay or etcd makes in a WAL's directory.
pub(super) fn is_ours_in_wal_dir(name: &str) -> bool {
    let (stem, extension) = name.split_once('.').unwrap_or((name, ""));
    let is_numbered = stem.chars().all(|it| it.is_ascii_hexdigit() || it == '-');
    (is_numbered && ["wal", "tmp", "wal.tmp", "wal.broken"].contains(&extension))
        || wal::is_without_data(name)
        || [RETIRED, QUARANTINE].contains(&name)
}

/// Returns the path of the barrier, if one ends etcd's WAL.
pub fn barrier(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Option<PathBuf>, BootError> {
    let Some(name) = segments(disk, &paths.log)?.pop() else { return Ok(None) };
    let path = paths.log.join(name);
    let mut bytes = [0; 256];
    let len = disk.open(&path, OpenMode::Read).and_then(|file| file.read_at(&mut bytes, 0));
    Ok(EtcdWal::is_barrier(&bytes[..len.map_err(io(&path))?]).then_some(path))
}

/// Writes a file in `dir` atomically and durably.
pub(super) fn write_whole(
    disk: &dyn Disk,
    dir: &Path,
    (name, bytes): &(String, Vec<u8>),
) -> Result<(), BootError> {
    let new = dir.join(format!("{name}.tmp"));
    let file = disk.open(&new, OpenMode::Create).map_err(io(&new))?;
    file.write_at(bytes, 0).and_then(|()| file.sync_data()).map_err(io(&new))?;
    rename(disk, &new, &dir.join(name))
}

/// Lets etcd start again. The member must not be bound by a promise.
pub fn unlock_etcd(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    if let Some(path) = barrier(disk, paths)? {
        remove(disk, &path)?;
    }
    discard(disk, paths)
}

/// Decides for the staged directory. From then on, every start completes the exchange.
pub fn commit(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    if staged(disk, paths) == Stage::Untouched {
        return Err(io(&staging(paths))(std::io::Error::other("the directory is incomplete")));
    }
    rename(disk, &staging(paths), &folder(paths).join("ready"))
}

/// Returns `true` if an exchange is committed but not complete.
pub fn is_pending(disk: &dyn Disk, paths: &DataDirPaths) -> bool {
    disk.file_id(&folder(paths).join("ready")).is_ok() && disk.exists(&folder(paths).join("ready"))
}

/// Completes a committed exchange. The caller must hold the lock, and no program may be running.
pub fn resume(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let ready = folder(paths).join("ready");
    // After a kill, the decision may only be in the page cache.
    disk.sync_dir(&folder(paths)).map_err(io(&ready))?;
    let next = read_ballot(disk, &ready)?;
    let new = DataDirPaths::new(&ready, None);
    let swap_wal = || {
        // A `--wal-dir` may hold unrelated files too.
        let is_log = |name: &str| [".wal", ".tmp", ".broken"].iter().any(|it| name.ends_with(it));
        // Under etcd, nothing would ever delete a quarantine that stayed in place.
        let is_old = |name: &str| is_log(name) || wal::is_without_data(name) || name == QUARANTINE;
        swap(disk, &new.log, &paths.log, is_old)
    };
    let swap_snap = |kept| swap(disk, &new.snap(), &paths.snap(), |name| name != kept);
    match next.stage {
        // Only the removal of `ready` was left.
        Stage::Untouched => {}
        Stage::Returned(_) | Stage::Emptied { .. } => {
            swap_wal().and_then(|()| swap_snap("db")).and_then(|()| save(disk, paths, &next))?;
        }
        _ => swap_snap("").and_then(|()| swap_wal()).and_then(|()| save(disk, paths, &next))?,
    }
    // A trial may have kept running for a moment after the commit.
    discard(disk, paths)?;
    remove(disk, &folder(paths).join(OBJECTION))?;
    remove(disk, &folder(paths).join(format!("{OBJECTION}.tmp")))?;
    remove(disk, &ready)?;
    layout::settle(disk, paths)
}

/// Retires the old files in `target`, and moves those of `new` there. The name of `new` records how
/// far that has got.
fn swap(
    disk: &dyn Disk,
    new: &Path,
    target: &Path,
    is_old: impl Fn(&str) -> bool,
) -> Result<(), BootError> {
    let retired = target.join(RETIRED);
    let incoming = new.with_extension("incoming");
    if disk.exists(new) {
        create_durably(disk, target)?;
        for name in disk.list(target).map_err(io(target))? {
            let from = target.join(&name);
            let to = retired.join(&name);
            if name == RETIRED || VOLUME_NAMES.contains(&name.as_str()) || !is_old(&name) {
                continue;
            }
            relocate(disk, &from, &to)?;
        }
        rename(disk, new, &incoming)?;
    }
    if disk.exists(&incoming) {
        let mut names = disk.list(&incoming).map_err(io(&incoming))?;
        names.sort_by_key(|name| name == "db");
        for name in names {
            relocate(disk, &incoming.join(&name), &target.join(&name))?;
        }
    }
    Ok(())
}

/// Returns the previous program's files that still exist. An upgraded member may have them
/// under the name `before-import`.
pub fn retired(disk: &dyn Disk, paths: &DataDirPaths) -> Vec<PathBuf> {
    let snap = paths.snap();
    let wal = &paths.log;
    let old = [snap.join("db.before-import"), wal.join("before-import")];
    let all = [snap.join(RETIRED), wal.join(RETIRED)].into_iter().chain(old);
    all.filter(|path| disk.exists(path)).collect()
}

/// Deletes the [`retired`] files.
pub fn delete_retired(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    retired(disk, paths).iter().try_for_each(|path| remove(disk, path))
}
