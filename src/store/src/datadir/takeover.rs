//! Takes over the data directory of a stopped etcd member. Mainstay continues as the same member of
//! the same Raft group.
//!
//! A member must live only once. If etcd started again on its old files, it would vote and
//! acknowledge entries in the name of a member that has already made other promises. So the
//! takeover places a *barrier* in etcd's write-ahead log before Mainstay's log exists. The barrier
//! is a segment that etcd reads and rejects, even with `--force-new-cluster`.
//!
//! ```text
//!   conversion, log │ wait for a majority │ store, description │ barrier │ log in its place
//!   ── after a crash: go on, or use etcd ──────────────────────┴─ go on ─┴── Mainstay ──▶
//! ```
//!
//! Invariants:
//! - Until the barrier is in place, etcd's files are unchanged and etcd can start on them.
//! - Mainstay's log is in its place only after the barrier is durable. A member exists only with
//!   its log, so Mainstay sends no message before that.
//! - Each start of Mainstay checks the barrier ([`keep_etcd_out`]). If somebody deleted all files
//!   of etcd, the barrier is written again. If other segments are there without the barrier, etcd
//!   may have run, and the start fails.
//!
//! NB: No check can find a data directory that was copied before the takeover and is used
//! elsewhere.

use std::path::{Path, PathBuf};

use mainstay_runtime::{Disk, OpenMode};
use mainstay_storage::generations;
use mainstay_types::{ClusterId, LogPosition, NodeId};
use mainstay_wal::{HardState, Wal, WalBatch, WalOptions, WalRecord, is_segment};

use super::{BootError, DataDirPaths, io, markers};

/// A segment for etcd's WAL that etcd rejects, so that it cannot start on the directory again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Barrier {
    pub name: String,
    pub bytes: Vec<u8>,
}

/// The state of a member of etcd, apart from its store.
#[derive(Clone, Debug)]
pub struct EtcdState {
    pub id: NodeId,
    pub cluster_id: ClusterId,
    /// The last entry that is applied in the store.
    pub applied: LogPosition,

    /// The term, the vote and the commit index.
    pub hard_state: HardState,
    /// The entries after `applied`.
    pub entries: Vec<WalRecord>,
    /// The segment that keeps etcd from starting.
    pub barrier: Barrier,
}

/// How far a takeover got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The directory has etcd's data, and etcd can still start.
    Pending,
    /// etcd is locked out by the barrier segment, and the new log is ready. [`finish`] completes
    /// the takeover.
    BarrierStands,
    /// There is nothing to take over. The directory is blank, or has had a member of Mainstay.
    Done,
}

/// Returns how far a takeover of this directory got.
///
/// # Errors
/// If the directory cannot be read, or has a part of a backup.
pub fn progress(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Progress, BootError> {
    let paths = &paths.on(disk);
    if super::exists(disk, paths) {
        return Ok(Progress::Done);
    }
    match super::check_fresh(disk, paths) {
        // A Mainstay member has run here and lost data. Report `Done`, because an import would
        // replace what is left with etcd's older data.
        Err(error) if error.loss().is_some() => return Ok(Progress::Done),
        checked => checked?,
    }
    if !paths.is_level_3() {
        return Ok(Progress::Done);
    }
    let holds = |dir: &Path, end: &str| {
        disk.list(dir).unwrap_or_default().iter().any(|name| name.ends_with(end))
    };
    if let Some(barrier) = described(disk, paths)?
        && stands(disk, paths.wal(), &barrier)?
    {
        return Ok(if disk.exists(&aside(paths)) {
            Progress::BarrierStands
        } else {
            Progress::Done
        });
    }
    let has_etcd_data = markers::has_etcd_database(disk, paths)
        || holds(&paths.member.join("snap"), ".snap")
        || holds(&paths.member.join("wal"), ".wal")
        || holds(&paths.log, ".wal");
    Ok(if has_etcd_data { Progress::Pending } else { Progress::Done })
}

/// Writes the store id and stages the new log. It also checks that etcd's WAL directory is
/// writable, for the barrier segment that will lock etcd out. The caller must hold the locks of
/// etcd's database and of the data directory. The first result of `random` becomes the store id.
pub(super) fn prepare(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    state: &EtcdState,
    log_options: WalOptions,
    mut random: impl FnMut() -> u64,
) -> Result<(), BootError> {
    // Start with empty directories, because an interrupted takeover may have left files in them.
    for dir in [&*paths.stores, &aside(paths)] {
        if disk.exists(dir) {
            disk.remove_dir_all(dir).map_err(io(dir))?;
        }
        disk.create_dir_all(dir).map_err(io(dir))?;
    }
    super::write_store_id(disk, paths, random(), super::NO_MARK)?;
    super::sync_above(disk, paths)?;
    write_log(disk, paths, state, log_options, random())?;
    let probe = paths.wal().join(format!("{}.tmp", state.barrier.name));
    disk.open(&probe, OpenMode::Create).and_then(|_| disk.remove_file(&probe)).map_err(io(&probe))
}

/// Completes the takeover after [`prepare`]: installs the store, adds `barrier` to etcd's WAL, and
/// moves our log into place. Once the barrier is written, etcd can never start here again. `fill`
/// puts the store into the directory that it is given.
pub(super) fn lock_out(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    barrier: &Barrier,
    crash_point: impl Fn(&'static str),
    fill: impl FnOnce(&Path) -> Result<(), BootError>,
) -> Result<(), BootError> {
    let dir = generations::fresh(disk, &paths.stores).map_err(io(&paths.stores))?;
    fill(&dir)?;
    generations::switch(disk, &paths.stores, &dir).map_err(io(&paths.stores))?;
    crash_point("takeover_store_created");
    describe(disk, paths, barrier)?;
    crash_point("takeover_barrier_described");
    place(disk, paths.wal(), barrier)?;
    crash_point("takeover_barrier_placed");
    finish(disk, paths)
}

/// Moves the prepared log into the log directory. From then on, the directory belongs to a member
/// of Mainstay.
///
/// # Errors
/// If the disk returns an error, or if the log is missing.
pub fn finish(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let aside = aside(paths);
    let names = disk.list(&aside).map_err(io(&aside))?;
    let segments: Vec<&String> = names.iter().filter(|name| is_segment(name)).collect();
    let [name] = segments.as_slice() else {
        let text = format!("it should hold one segment of the log, and holds {}", segments.len());
        return Err(io(&aside)(std::io::Error::new(std::io::ErrorKind::InvalidData, text)));
    };
    // After a kill, the barrier segment that locks etcd out may only be in the page cache. Make it
    // durable before our log appears, so that etcd and Mainstay can never both start.
    disk.sync_dir(paths.wal()).map_err(io(paths.wal()))?;
    disk.rename(&aside.join(name), &paths.log.join(name)).map_err(io(&paths.log))?;
    disk.sync_dir(&paths.log).map_err(io(&paths.log))?;
    super::mark_log(disk, paths)?;
    clear(disk, paths)
}

/// Removes the directory in which the log was prepared. A crash can leave it behind.
fn clear(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let aside = aside(paths);
    if disk.exists(&aside) {
        disk.remove_dir_all(&aside).map_err(io(&aside))?;
        disk.sync_dir(&paths.log).map_err(io(&paths.log))?;
    }
    Ok(())
}

/// Checks that the barrier segment still locks etcd out of an imported directory. Call it at each
/// start. If all of etcd's segments were deleted, it writes the barrier again. If they end without
/// the barrier, etcd may have run, so it fails.
pub fn keep_etcd_out(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let Some(barrier) = described(disk, paths)? else { return Ok(()) };
    let dir = paths.wal();
    if stands(disk, dir, &barrier)? {
        return clear(disk, paths);
    }
    if segments(disk, dir)?.is_empty() {
        place(disk, dir, &barrier)
    } else {
        Err(BootError::Revived(dir.to_owned()))
    }
}

/// The directory in which the log is prepared. It is on the same file system as the log directory,
/// so a rename can move the log.
pub(super) fn aside(paths: &DataDirPaths) -> PathBuf {
    paths.log.join("takeover")
}

/// Writes a WAL with etcd's hard state and unapplied entries in the staging directory.
fn write_log(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    state: &EtcdState,
    options: WalOptions,
    salt: u64,
) -> Result<(), BootError> {
    // Size the segment to hold all entries, so that one atomic rename can install the whole log.
    let bytes: u64 = state.entries.iter().map(|entry| entry.data.len() as u64 + 64).sum();
    let segment_bytes = options.segment_bytes.max(bytes + (1 << 20));
    let options = WalOptions { segment_bytes, ..options };
    let begin = HardState { commit: state.applied.index, ..state.hard_state };
    let owner = (state.cluster_id.0, state.id.0);
    let dir = aside(paths);
    let begin = Some((state.applied, begin));
    let mut log = Wal::create_with_old_names(disk, &dir, options, owner, salt, begin)?;
    log.append(WalBatch {
        hard_state: Some(state.hard_state),
        truncate_from: None,
        entries: &state.entries,
    })?;
    log.close()?;
    disk.sync_dir(&paths.log).map_err(io(&paths.log))
}

/// Returns the names of etcd's WAL segments in `dir`.
pub(super) fn segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<String>, BootError> {
    if !disk.exists(dir) {
        return Ok(Vec::new());
    }
    let mut names = disk.list(dir).map_err(io(dir))?;
    names.retain(|name| name.ends_with(".wal") && !is_segment(name));
    Ok(names)
}

/// Tells whether the barrier is the last segment of etcd's log.
fn stands(disk: &dyn Disk, dir: &Path, barrier: &Barrier) -> Result<bool, BootError> {
    if segments(disk, dir)?.last() != Some(&barrier.name) {
        return Ok(false);
    }
    let path = dir.join(&barrier.name);
    let file = disk.open(&path, OpenMode::Read).map_err(io(&path))?;
    let mut bytes = vec![0; barrier.bytes.len() + 1];
    let len = file.read_at(&mut bytes, 0).map_err(io(&path))?;
    Ok(bytes[..len] == barrier.bytes[..])
}

/// Writes the barrier segment into etcd's WAL directory `dir`.
fn place(disk: &dyn Disk, dir: &Path, barrier: &Barrier) -> Result<(), BootError> {
    disk.create_dir_all(dir).map_err(io(dir))?;
    write_whole(disk, dir, &barrier.name, &barrier.bytes)
}

/// Writes a file atomically and durably, through a temporary file and a rename.
fn write_whole(disk: &dyn Disk, dir: &Path, name: &str, bytes: &[u8]) -> Result<(), BootError> {
    let (new, path) = (dir.join(format!("{name}.tmp")), dir.join(name));
    let write = || {
        let file = disk.open(&new, OpenMode::Create)?;
        file.write_at(bytes, 0)?;
        file.sync_data()?;
        disk.rename(&new, &path)?;
        disk.sync_dir(dir)
    };
    write().map_err(io(&path))
}

/// The file in `member/` with a copy of the barrier segment, from which later starts verify or
/// restore it.
pub(super) const DESCRIPTION: &str = "taken-over";

/// Saves a copy of `barrier` in `member/taken-over`.
fn describe(disk: &dyn Disk, paths: &DataDirPaths, barrier: &Barrier) -> Result<(), BootError> {
    write_whole(disk, &paths.member, DESCRIPTION, description(barrier).as_bytes())
}

/// Encodes a barrier as three lines: its file name, its content in hex, and a checksum.
fn description(barrier: &Barrier) -> String {
    let bytes: String = barrier.bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let text = format!("{}\n{bytes}\n", barrier.name);
    format!("{text}{:08x}\n", crc32c::crc32c(text.as_bytes()))
}

/// Reads the barrier that is recorded in `member/taken-over`, if that file exists.
fn described(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Option<Barrier>, BootError> {
    let path = paths.member.join(DESCRIPTION);
    if !disk.exists(&path) {
        return Ok(None);
    }
    let file = disk.open(&path, OpenMode::Read).map_err(io(&path))?;
    let mut bytes = vec![0; 4096];
    let len = file.read_at(&mut bytes, 0).map_err(io(&path))?;
    let text = std::str::from_utf8(&bytes[..len]).unwrap_or_default();
    let barrier = parse(text).filter(|barrier| description(barrier) == text);
    barrier.map(Some).ok_or_else(|| {
        let text = "the file is damaged: it describes no barrier";
        io(&path)(std::io::Error::new(std::io::ErrorKind::InvalidData, text))
    })
}

/// Decodes the result of `description`, without verifying the checksum.
fn parse(text: &str) -> Option<Barrier> {
    let mut lines = text.lines();
    let (name, hex) = (lines.next()?.to_owned(), lines.next()?);
    let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
    let bytes = (0..hex.len()).step_by(2).map(byte).collect::<Option<Vec<u8>>>()?;
    Some(Barrier { name, bytes })
}

/// Corrects etcd's `stored` hard state to fit the `applied` position and the `last` log entry.
///
/// etcd writes an entry before the hard state with that entry's term, and it writes the commit
/// index without a sync. After a crash, the term and the commit index can both be too low. A vote
/// is valid only for its term, so raising the term clears it.
pub fn hard_state(stored: HardState, applied: LogPosition, last: LogPosition) -> HardState {
    let term = stored.term.max(applied.term).max(last.term);
    HardState {
        term,
        vote: stored.vote.filter(|_| term == stored.term),
        commit: stored.commit.max(applied.index).min(last.index),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mainstay_runtime::mem_disk::{MemDisk, Survives};
    use mainstay_types::{Index, Term};

    use super::*;

    const SEGMENT: &str = "/d/member/wal/0000000000000000-0000000000000000.wal";

    /// Each crash copies the disk, so the segments are small.
    const LOG: WalOptions = WalOptions { segment_bytes: 64 << 10, unsynced: false };

    fn state() -> EtcdState {
        let entry = |index| WalRecord {
            index: Index(index),
            term: Term(3),
            kind: 0,
            data: Bytes::from(format!("entry {index}")),
        };
        let stored = HardState { term: Term(3), vote: Some(NodeId(7)), commit: Index(11) };
        let (applied, last) = (LogPosition::new(Index(10), Term(2)), entry(12));
        EtcdState {
            id: NodeId(5),
            cluster_id: ClusterId(6),
            applied,

            hard_state: hard_state(stored, applied, LogPosition::new(last.index, last.term)),
            entries: vec![entry(11), last],
            barrier: Barrier {
                name: "0000000000000001-000000000000000d.wal".to_owned(),
                bytes: b"a barrier".to_vec(),
            },
        }
    }

    fn etcd() -> (MemDisk, DataDirPaths) {
        let disk = MemDisk::default();
        let paths = DataDirPaths::new(Path::new("/d"), None).on(&disk);
        let wal = paths.member.join("wal");
        for dir in [&wal, &*paths.log, &*paths.stores] {
            disk.create_dir_all(dir).expect("made");
        }
        let file = disk.open(Path::new(SEGMENT), OpenMode::Create).expect("made");
        file.write_at(b"etcd", 0).expect("written");
        file.sync_data().expect("synced");
        for dir in ["/", "/d", "/d/member", "/d/member/wal"] {
            disk.sync_dir(Path::new(dir)).expect("synced");
        }
        (disk, paths)
    }

    fn run(disk: &MemDisk, paths: &DataDirPaths) -> Result<(), BootError> {
        prepare(disk, paths, &state(), LOG, || 9)?;
        lock_out(disk, paths, &state().barrier, |_| (), |_| Ok(()))
    }

    /// Checks a disk after a power loss, and completes the takeover there.
    fn go_on(disk: &MemDisk, paths: &DataDirPaths) -> Progress {
        let found = progress(disk, paths).expect("the description is whole");
        let wal = segments(disk, paths.wal()).expect("listed");
        assert_eq!(disk.read(Path::new(SEGMENT)), b"etcd");
        match found {
            Progress::Pending => {
                assert_eq!(wal.len(), 1, "etcd can start");
                run(disk, paths).expect("it begins again");
            }
            Progress::BarrierStands => finish(disk, paths).expect("the log is there"),
            Progress::Done => assert_eq!(wal.len(), 2, "the log is there before the barrier"),
        }
        keep_etcd_out(disk, paths).expect("the barrier stands");
        let (_, read) = Wal::open(disk, &paths.log, LOG).expect("the log is whole");
        assert_eq!(read.entries.len(), 2);
        assert_eq!(read.hard_state, state().hard_state);
        assert_eq!(read.mark.expect("it begins after the store").position, state().applied);
        found
    }

    #[test]
    fn after_a_power_loss_either_etcd_can_start_or_the_takeover_goes_on() {
        let (sound, paths) = etcd();
        let mut found = Vec::new();
        for fuse in 0..200 {
            let disk = sound.copy();
            disk.set_fuse(Some(fuse));
            let done = run(&disk, &paths).is_ok();
            let (_, names) = disk.unsynced();
            for (survives, names) in [(false, 0), (true, names), (false, names), (true, names / 2)]
            {
                let mut sector = || survives;
                let lost = disk.power_loss(Survives::Sectors { sector: &mut sector, names });
                found.push(go_on(&lost, &paths));
            }
            if done {
                break;
            }
        }
        for kind in [Progress::Pending, Progress::BarrierStands, Progress::Done] {
            assert!(found.contains(&kind), "no crash led to {kind:?}");
        }
    }

    #[test]
    fn a_start_notices_that_etcd_has_run() {
        let (disk, paths) = etcd();
        keep_etcd_out(&disk, &paths).expect("nothing was taken over");
        run(&disk, &paths).expect("taken over");
        let barrier = paths.wal().join(state().barrier.name);
        disk.remove_file(Path::new(SEGMENT)).expect("it was there");
        keep_etcd_out(&disk, &paths).expect("the barrier is enough");
        disk.remove_file(&barrier).expect("it was there");
        keep_etcd_out(&disk, &paths).expect("it is put back");
        assert_eq!(disk.read(&barrier), b"a barrier");
        disk.remove_file(&barrier).expect("it was there");
        disk.open(Path::new(SEGMENT), OpenMode::Create).expect("made");
        let error = keep_etcd_out(&disk, &paths).expect_err("etcd has run").to_string();
        assert!(error.contains("files of etcd have changed"), "{error}");
    }

    #[test]
    fn a_higher_term_has_no_vote() {
        let at = |index, term| LogPosition::new(Index(index), Term(term));
        let stored = HardState { term: Term(3), vote: Some(NodeId(7)), commit: Index(4) };
        assert_eq!(hard_state(stored, at(2, 2), at(9, 3)), stored);
        let raised = hard_state(stored, at(6, 4), at(6, 4));
        assert_eq!(raised, HardState { term: Term(4), vote: None, commit: Index(6) });
    }
}
