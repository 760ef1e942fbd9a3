//! Imports the data directory of a stopped etcd member.
//!
//! An [`Import`] checks etcd's files, and converts them in `member/import`. It holds etcd's lock
//! and changes none of etcd's files, so etcd can start again as soon as the import is dropped. Only
//! [`Import::lock_out`] ends that ([`takeover`]). A rehearsal does the same with a backup of the
//! running member, and leaves its conversion for the real import.
//!
//! The member keeps its ids, its term, its vote and its log. So the members of a running cluster
//! can be replaced one after the other. Mainstay and etcd members cannot talk to each other, and
//! the side with the majority serves.

use std::path::{Path, PathBuf};

use mainstay_budget::Budget;
use mainstay_command as command;
use mainstay_etcdfile::rows::MetaBucket;
use mainstay_etcdfile::{EtcdWal, FileError, Image, ReadOptions, WalEntry};
use mainstay_runtime::{Disk, Lock, Memory, OpenMode};
use mainstay_storage::Storage;
use mainstay_types::{FormatLevel, Index, LogPosition};
use mainstay_wal::{HardState, WalOptions, WalRecord};

use super::takeover::{self, Barrier, EtcdState};
use super::{BootError, DataDirPaths, io};
use crate::machine::backup::{
    Conversion, EtcdMember, Pass, RestoreError, TakeoverError, Workspace,
};
use crate::machine::{Machine, MachineOptions};

/// The advice if etcd has to repair its files first.
const REPAIR: &str = "Start etcd on this directory once, and stop it with SIGTERM when it serves";

/// Why a member cannot be taken over.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The message says what the operator has to change.
    #[error("{0}")]
    Rejected(String),
    /// etcd left its files in a state that only etcd can recover from.
    #[error("{0}. {repair}", repair = REPAIR)]
    Unclean(String),
    #[error(transparent)]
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

#[derive(Clone, Debug)]
pub struct Options {
    pub level: FormatLevel,
    pub memory: Memory,
    pub quota_bytes: Option<u64>,
    /// Whether the operator agrees to discard the keys of the v2 API.
    pub drops_v2_keys: bool,
    /// The name of a configured setting that enables a part of the v2 API, if there is one. Only
    /// etcd 3.5 honours such settings.
    pub v2_setting: Option<String>,
}

impl Options {
    /// Returns the options for a server without a quota or any settings for the v2 API.
    pub fn new(level: FormatLevel, memory: Memory) -> Self {
        Self { level, memory, quota_bytes: None, drops_v2_keys: false, v2_setting: None }
    }
}

/// An import in progress. The caller must hold the lock of the data directory.
pub struct Import {
    workspace: Workspace,
    paths: DataDirPaths,
    options: Options,
    image: Image,
    member: EtcdMember,
    conversion: Conversion,
    /// The stopped member's Raft state, and the lock on etcd's database. `None` in a rehearsal (a
    /// trial import), where etcd is still running.
    stopped: Option<(EtcdState, Lock)>,
}

impl Import {
    /// Begins or continues the import of a directory whose takeover is
    /// [pending](takeover::Progress::Pending).
    pub fn open(
        disk: &dyn Disk,
        paths: &DataDirPaths,
        options: Options,
    ) -> Result<Self, ImportError> {
        let path = paths.db();
        let file = disk.open(&path, OpenMode::Read).map_err(io(&path))?;
        // etcd blocks on this lock before it opens its log, so holding it keeps etcd from starting.
        let lock = disk.lock(&path).map_err(|error| match error.kind() {
            std::io::ErrorKind::WouldBlock => {
                ImportError::Rejected(format!("{} is in use: stop etcd first", path.display()))
            }
            _ => io(&path)(error).into(),
        })?;
        let image = Image::open(file, path.display().to_string())?;
        let (member, wal) = read(disk, &image, paths.wal(), /* is_live */ false)?;
        check_v2(disk, paths, &member, &wal, &options)?;
        let source = format!("{:?} {} {}", image.commit(), member.applied, wal.checksum);
        let stopped = Some((state(&wal, member.applied)?, lock));
        Ok(Self { stopped, ..Self::new(disk, paths, options, image, member, &source)? })
    }

    /// Begins a rehearsal (a trial import) with a backup of the running member. `nonce` is a random
    /// number that identifies this backup as the source of the conversion.
    pub fn rehearse(
        disk: &dyn Disk,
        paths: &DataDirPaths,
        options: Options,
        backup: Image,
        nonce: u64,
    ) -> Result<Self, ImportError> {
        let (member, wal) = read(disk, &backup, paths.wal(), /* is_live */ true)?;
        check_v2(disk, paths, &member, &wal, &options)?;
        Self::new(disk, paths, options, backup, member, &nonce.to_string())
    }

    /// Opens the conversion in `member/import`. `source` identifies the state of etcd that is
    /// converted.
    fn new(
        disk: &dyn Disk,
        paths: &DataDirPaths,
        options: Options,
        image: Image,
        member: EtcdMember,
        source: &str,
    ) -> Result<Self, ImportError> {
        let (dir, memory_bytes) = (paths.member.join("import"), options.memory.usable());
        let workspace = Workspace { disk: disk.share(), dir, level: options.level, memory_bytes };
        let opened = check_space(disk, paths, 0).and_then(|()| {
            Ok(Conversion::open(workspace.clone(), source).map_err(BootError::from)?)
        });
        let conversion = opened.inspect_err(|_| drop(workspace.clear()))?;
        Ok(Self {
            workspace,
            paths: paths.clone(),
            options,
            image,
            member,
            conversion,
            stopped: None,
        })
    }

    pub fn member(&self) -> &EtcdMember {
        &self.member
    }

    /// Returns `true` if etcd has neither voted nor received an entry since the directory was made,
    /// as after `etcdutl snapshot restore`.
    pub fn is_unused(&self) -> bool {
        self.stopped.as_ref().is_some_and(|(state, _)| state.hard_state.term.0 == 1)
    }

    pub fn pass(&self) -> &Pass {
        self.conversion.pass()
    }

    /// Returns the size of etcd's database in bytes.
    pub fn source_bytes(&self) -> u64 {
        self.image.used_bytes()
    }

    /// Returns the store once it is converted and has passed all checks.
    pub fn result(&self) -> Option<&Storage> {
        self.conversion.result()
    }

    /// Does a fraction of a second of work. Call it until there is a [`Import::result`].
    ///
    /// # Errors
    /// If Mainstay could not serve this member. The conversion is deleted then, because etcd may
    /// need its space.
    pub fn step(self) -> Result<Self, ImportError> {
        let workspace = self.workspace.clone();
        self.try_step().inspect_err(|_| drop(workspace.clear()))
    }

    fn try_step(mut self) -> Result<Self, ImportError> {
        self.conversion = self.conversion.step(&self.image, &self.member)?;
        // A member with peers may have to receive a peer's store, so require space for a second
        // copy.
        let copy = self.result().filter(|_| self.member.membership.members().count() > 1);
        check_space(&*self.workspace.disk, &self.paths, copy.map_or(0, Storage::used_bytes))?;
        self.result().map_or(Ok(()), |storage| self.check_limits(storage))?;
        Ok(self)
    }

    /// Checks that the member fits into its quota and its memory.
    fn check_limits(&self, storage: &Storage) -> Result<(), ImportError> {
        let machine = Machine::open(storage.clone(), MachineOptions::default());
        let reader = machine.map_err(BootError::from)?.reader();
        let (quota, used) = (self.options.quota_bytes.unwrap_or(u64::MAX), storage.quota_bytes());
        // Reject only if etcd's database was below the quota. A store that was already full must
        // start, so that the operator can delete keys.
        if used >= quota && self.source_bytes() < quota {
            return Err(ImportError::Rejected(format!(
                "the converted store counts as {used} bytes, and the quota is {quota}. Raise \
                 --quota-backend-bytes"
            )));
        }
        let entries = self.stopped.iter().flat_map(|(state, _)| &state.entries);
        let needed = entries.map(|it| it.data.len()).sum::<usize>()
            + reader.lease_bytes()
            + reader.auth_bytes();
        if needed > Budget::default_bytes(self.options.memory) {
            return Err(ImportError::Rejected(format!(
                "the leases, users and unapplied entries need {needed} bytes of memory. Raise the \
                 memory limit"
            )));
        }
        Ok(())
    }

    /// Writes the store id and the new log. etcd can still start afterwards. The first result of
    /// `random` becomes the store id.
    pub fn prepare(&self, log: WalOptions, random: impl FnMut() -> u64) -> Result<(), BootError> {
        let (state, _) = self.stopped.as_ref().expect("a rehearsal takes nothing over");
        super::findings::forget(&*self.workspace.disk, &self.paths)?;
        takeover::prepare(&*self.workspace.disk, &self.paths, state, log, random)
    }

    /// Completes the import after [`Import::prepare`]. From then on, the directory belongs to
    /// Mainstay, and etcd can never start on it. After an error, [`takeover::progress`] tells
    /// whether etcd still can.
    pub fn lock_out(self, crash_point: impl Fn(&'static str)) -> Result<(), BootError> {
        let (state, _lock) = self.stopped.expect("a rehearsal takes nothing over");
        let fill = |dir: &Path| Ok(self.conversion.finish(state.applied, dir)?);
        takeover::lock_out(&*self.workspace.disk, &self.paths, &state.barrier, crash_point, fill)
    }
}

/// Checks that the store's disk has room for `bytes`, and that the store's and the log's disks keep
/// enough space for etcd or Mainstay to run.
pub fn check_space(disk: &dyn Disk, paths: &DataDirPaths, bytes: u64) -> Result<(), ImportError> {
    for (dir, bytes) in [(&paths.member, bytes), (&*paths.log, 0)] {
        // The reserve is enough for two WAL segments and a few commits of the store.
        let reserve = (disk.size_bytes(dir).map_err(io(dir))? / 8 + (24 << 20)).min(192 << 20);
        let (free, needed) = (disk.free_bytes(dir).map_err(io(dir))?, bytes + reserve);
        if free < needed {
            return Err(ImportError::Rejected(format!(
                "the disk of {} has no space for the conversion: {free} bytes are left, and \
                 {needed} are needed to go on. Free some space",
                dir.display()
            )));
        }
    }
    Ok(())
}

/// Rejects a member whose clients may use the v2 API.
fn check_v2(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    member: &EtcdMember,
    wal: &EtcdWal,
    options: &Options,
) -> Result<(), ImportError> {
    if !member.has_v2() {
        return Ok(());
    }
    let snap = paths.member.join("snap");
    let names = disk.list(&snap).map_err(io(&snap))?;
    let newest = names.iter().rfind(|name| name.ends_with(".snap")).map(|name| snap.join(name));
    let has_keys = wal.last_v2_write > wal.snapshot
        || newest.map_or(Ok(false), |path| has_v2_keys(disk, path))?;
    let advice = match &options.v2_setting {
        _ if has_keys && !options.drops_v2_keys => {
            "this member has v2 keys. Copy them to the v3 API, and then give them up with \
             --v2-deprecation=write-only-drop-data"
                .to_owned()
        }
        Some(name) => format!("{name} is set. Remove that setting if no client needs it"),
        None => return Ok(()),
    };
    Err(ImportError::Rejected(format!("Mainstay has no v2 API, and {advice}")))
}

/// Tells whether a snapshot of the v2 store has a key of a client. The store is a tree in JSON, and
/// such keys are below `/1`. Only the membership can precede them, so the first MiB of the file is
/// enough.
fn has_v2_keys(disk: &dyn Disk, path: PathBuf) -> Result<bool, BootError> {
    const NODE: &[u8] = br#""Path":"/1/"#;
    let mut start = vec![0; 1 << 20];
    let len = disk.open(&path, OpenMode::Read).and_then(|file| file.read_at(&mut start, 0));
    Ok(start[..len.map_err(io(&path))?].windows(NODE.len()).any(|part| part == NODE))
}

/// Reads the member from etcd's database and log. If the database's membership is unreliable, it is
/// reconciled with the log's. `is_live` says that etcd is still writing the log.
fn read(
    disk: &dyn Disk,
    image: &Image,
    log: &Path,
    is_live: bool,
) -> Result<(EtcdMember, EtcdWal), ImportError> {
    if takeover::segments(disk, log)?.is_empty() {
        return Err(ImportError::Rejected(format!(
            "{} has no log of etcd. Check --wal-dir",
            log.display()
        )));
    }
    let index = MetaBucket::read(image)?.index;
    if index == Index(0) {
        return Err(TakeoverError::NoPosition.into());
    }
    let read = |since_snapshot| {
        let read = EtcdWal::read_with(disk, log, index, ReadOptions { since_snapshot, is_live });
        read.map_err(|error| match error {
            FileError::Damaged { .. } => ImportError::Unclean(error.to_string()),
            _ => error.into(),
        })
    };
    let mut wal = read(false)?;
    let mut member = EtcdMember::read(image, wal.member, wal.cluster)?;
    if !member.has_reliable_members() {
        wal = read(true)?;
        member.reconcile_members(&wal.members)?;
    }
    Ok((member, wal))
}

/// Returns the hard state and the unapplied entries of a member whose database ends at `applied`.
fn state(wal: &EtcdWal, applied: LogPosition) -> Result<EtcdState, ImportError> {
    if wal.snapshot > applied.index {
        let text = format!("the database ends at {applied}, before the snapshot {}", wal.snapshot);
        return Err(ImportError::Unclean(text));
    }
    // `wal.begin` is the log's entry at the applied index. It may be missing after a crash, because
    // etcd applies entries while it still writes them. So only a mismatch is an error.
    if let Some(position) = wal.begin.filter(|position| *position != applied) {
        let text = format!("the log has entry {position} where the database has {applied}");
        return Err(ImportError::Unclean(text));
    }
    let entries: Vec<_> = wal.entries.iter().map(record).collect::<Result<_, _>>()?;
    let last = entries.last().map_or(applied, |entry| LogPosition::new(entry.index, entry.term));
    if wal.commit > last.index {
        let text = format!("the log ends at {last}, but {} is committed", wal.commit);
        return Err(ImportError::Unclean(text));
    }
    let (name, bytes) = wal.barrier(applied.index);
    let stored = HardState { term: wal.term, vote: wal.vote, commit: wal.commit };
    Ok(EtcdState {
        id: wal.member,
        cluster_id: wal.cluster,
        applied,
        hard_state: takeover::hard_state(stored, applied, last),
        entries,
        barrier: Barrier { name, bytes },
    })
}

/// Converts an unapplied etcd entry to a record of our WAL. Membership changes are rejected.
fn record(entry: &WalEntry) -> Result<WalRecord, ImportError> {
    let position = entry.position;
    let reject = |why: String| ImportError::Unclean(format!("log entry {position} {why}"));
    if entry.is_conf_change {
        return Err(reject("changes the members, and etcd has not applied it".to_owned()));
    }
    let data = if entry.data.is_empty() {
        entry.data.clone()
    } else {
        command::from_etcd(&entry.data)
            .map_err(|error| reject(format!("cannot be applied by Mainstay ({error})")))?
    };
    Ok(WalRecord { index: position.index, term: position.term, kind: NORMAL, data })
}

/// The kind of an entry with a command or without content.
const NORMAL: u8 = 0;

#[cfg(test)]
mod tests {
    use mainstay_runtime::mem_disk::MemDisk;
    use mainstay_types::Term;

    use super::*;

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
        let (member, wal) = read(&disk, &Image::open(file, "db")?, Path::new("/wal"), false)?;
        state(&wal, member.applied).map(|state| (member, state))
    }

    const DATABASE_35: &[u8] = include_bytes!("../../../etcdfile/src/fixtures/etcd-3.5.db");
    const LOG_35: &[u8] = include_bytes!("../../../etcdfile/src/fixtures/etcd-3.5.wal");
    const DATABASE_36: &[u8] = include_bytes!("../../../etcdfile/src/fixtures/etcd-3.6.db");
    const LOG_36: &[u8] = include_bytes!("../../../etcdfile/src/fixtures/etcd-3.6.wal");

    /// The members wrote keys, granted a lease, and added and removed a learner. etcd 3.5 publishes
    /// a member with a request of its first API.
    #[test]
    fn members_of_etcd_3_5_and_3_6_are_read() {
        for (database, log) in [(DATABASE_35, LOG_35), (DATABASE_36, LOG_36)] {
            let (member, state) = member(database, log).expect("it can be taken over");
            assert!(member.membership.members().map(|it| &it.name).eq(["m1"]));
            assert_eq!(state.applied, LogPosition::new(Index(18), Term(2)));
            assert_eq!((state.id.0, state.hard_state.commit), (0x2e12_59d4_15f2_a040, Index(18)));
            assert!(state.entries.is_empty(), "applied entries take no memory");
        }
    }

    #[test]
    fn a_list_of_members_that_raft_does_not_know_is_rejected() {
        // The last snapshot record of the log says that another member votes.
        let own = 0x2e12_59d4_15f2_a040_u64;
        let (_, state) = member(DATABASE_35, LOG_35).expect("it can be taken over");
        assert_eq!(state.id.0, own);
        let mut log = mainstay_etcdfile::MemberLog::default();
        let image = Image::open(
            Box::new(mainstay_runtime::mem_disk::ReadOnlyFile(DATABASE_35.to_vec())),
            "db",
        );
        let image = image.expect("sound");
        let member = EtcdMember::read(&image, state.id, state.cluster_id).expect("sound");
        let said = |log: &mainstay_etcdfile::MemberLog| match member.clone().reconcile_members(log)
        {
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
