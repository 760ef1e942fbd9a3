//! Converts the data directory of a stopped etcd member.
//!
//! An [`Import`] checks etcd's files, and converts them in `member/import`. It holds etcd's lock
//! and changes none of etcd's files, so etcd can start again as soon as the import is dropped. Only
//! [`Import::stage`] locks etcd out, and [`exchange`] does the rest.
//!
//! The member keeps its ids and its term. Its log begins like that of a restored member: without
//! entries, at a position of term 1 that is the same on all members.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use mainstay_budget::Budget;
use mainstay_command::{self as command, AlarmAction, AuthOp, Command, Op, Outcome};
use mainstay_etcdfile::{EtcdWal, FileError, Image, ReadOptions, WalEntry};
use mainstay_identity::switch::{Attempt, Promise, Stage};
use mainstay_raft::{Entry, Payload};
use mainstay_runtime::{Disk, Lock, Memory, OpenMode};
use mainstay_storage::{Storage, StorageOptions, generations};
use mainstay_store::cluster::alarms;
use mainstay_store::machine::backup::{
    Conversion, EtcdMember, Outline, Pass, RestoreError, TakeoverError, Workspace,
};
use mainstay_store::machine::{Machine, MachineOptions};
use mainstay_types::{FormatLevel, Index, LogPosition, NodeId, Term};
use mainstay_wal::{HardState, Owner, Wal, WalOptions};

use super::force_new_cluster::flush;
use super::identity::{self, DirectoryId};
use super::{BootError, DataDirPaths, LOG_MARK, exchange, io, live_etcd, replay};

/// The size of the first WAL segment. It is small, because clients wait while it is written.
const FIRST_SEGMENT_BYTES: u64 = 1 << 20;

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

/// Says that an import is part of a cluster's switch.
#[derive(Clone, Debug)]
pub struct Switch {
    pub attempt: Attempt,
    /// The run of etcd that has just ended (see [`live_etcd::Preparation`]).
    pub run: u64,
    /// Where the members' directories lie, by id.
    pub places: BTreeMap<u64, String>,
}

/// An import in progress. The caller must hold the lock of the data directory.
pub struct Import {
    workspace: Workspace,
    paths: DataDirPaths,
    options: Options,
    image: Image,
    wal: EtcdWal,
    /// Its position is that of the new store.
    member: EtcdMember,
    attempt: Attempt,
    /// The commands in etcd's log that its database lacks. A switch has none.
    tail: Vec<Bytes>,
    conversion: Conversion,
    _lock: Lock,
}

pub(super) fn workspace(disk: &dyn Disk, paths: &DataDirPaths, options: &Options) -> Workspace {
    let dir = paths.member.join("import");
    let memory_bytes = options.memory.usable();
    Workspace { disk: disk.share(), dir, level: options.level, memory_bytes }
}

/// Takes the lock on which etcd blocks before it opens its log.
fn lock_etcd(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Lock, ImportError> {
    let path = paths.db();
    disk.lock(&path).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => {
            ImportError::Rejected(format!("{} is in use: stop etcd first", path.display()))
        }
        _ => io(&path)(error).into(),
    })
}

impl Import {
    /// Begins or continues the import of a directory that [belongs to
    /// etcd](exchange::belongs_to_etcd).
    pub fn open(
        disk: &dyn Disk,
        paths: &DataDirPaths,
        options: Options,
        switch: Option<&Switch>,
    ) -> Result<Self, ImportError> {
        let path = paths.db();
        let file = disk.open(&path, OpenMode::Read).map_err(io(&path))?;
        let _lock = lock_etcd(disk, paths)?;
        let image = Image::open(file, path.display().to_string())?;
        let outline = Outline::read(&image)?;
        let wal = read_log(disk, &outline, &paths.log)?;
        let mut member = vet(disk, paths, &outline, &wal, &options)?;
        let mut tail = tail(&wal, member.applied)?;
        if switch.is_some() || !outline.attempts.is_empty() {
            outline.check_stoppable()?;
            let has_alarm = switch.is_none_or(|it| outline.attempts.contains(&it.attempt));
            if !has_alarm || !tail.drain(..).all(|it| is_void_during_alarm(&it)) {
                let text = "the users, members or alarms of etcd have changed during the switch";
                return Err(ImportError::Rejected(text.to_owned()));
            }
        }
        let source = switch.and_then(|it| Conversion::live_source(it.run, &outline.facts));
        let source = source
            .unwrap_or_else(|| format!("{} {} {}", image.commit(), member.applied, wal.checksum));
        let attempt = switch.map_or(Attempt::new(member.applied.index, 0), |it| it.attempt);
        let wal = EtcdWal { term: wal.term.max(member.applied.term), ..wal };
        member.applied = LogPosition::new(attempt.start(), Term(1));
        for (id, place) in switch.iter().flat_map(|it| &it.places) {
            member.membership.set_place(NodeId(*id), place, &mut member.corrections);
        }

        let workspace = workspace(disk, paths, &options);
        let paths = paths.clone();
        let opened = check_space(disk, &paths, 0).and_then(|()| {
            Ok(Conversion::open(workspace.clone(), &source).map_err(BootError::from)?)
        });
        let conversion = opened.inspect_err(|_| drop(workspace.clear()))?;
        Ok(Self { workspace, paths, options, image, wal, member, attempt, tail, conversion, _lock })
    }

    pub fn member(&self) -> &EtcdMember {
        &self.member
    }

    /// Returns `true` if no other member can have a write that this one lacks: it is the only one,
    /// or it has never run since `etcdutl snapshot restore`.
    pub fn needs_no_peers(&self) -> bool {
        self.member.membership.members().count() == 1
            || (self.wal.term == Term(1) && self.wal.entries.is_empty())
    }

    pub fn pass(&self) -> &Pass {
        self.conversion.pass()
    }

    /// Returns the size of etcd's database in bytes.
    pub fn source_bytes(&self) -> u64 {
        self.image.used_bytes()
    }

    pub fn is_converted(&self) -> bool {
        self.conversion.result().is_some()
    }

    /// Does a fraction of a second of work. Call it until [`Import::is_converted`].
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
        check_space(&*self.workspace.disk, &self.paths, 0)?;
        if let Some(storage) = self.conversion.result() {
            check_quota(&self.options, storage, &self.image)?;
        }
        Ok(self)
    }

    /// Stages Mainstay's directory, and places the barrier that locks etcd out.
    /// [`exchange::unlock_etcd`] undoes both. `random` gives the store id and the WAL's salt.
    pub fn stage(self, random: impl FnMut() -> u64) -> Result<Promise, ImportError> {
        let Self { conversion, member, attempt, tail, options, wal, .. } = self;
        let digest = conversion.state_hash(&member).map_err(RestoreError::from)?;
        let mut promise = Promise { attempt, digest, revision: 0 };
        let index = Outline::read(&self.image)?.facts.index;
        stage_member(&*self.workspace.disk, &self.paths, &wal, index, random, |dir| {
            conversion.finish(member.applied, dir).map_err(BootError::from)?;
            let storage = Storage::open(dir, StorageOptions::default()).map_err(BootError::from)?;
            let machine = Machine::open(storage, MachineOptions::default());
            let mut machine = machine.map_err(BootError::from)?;
            let needed = machine.reader().lease_bytes() + machine.reader().auth_bytes();
            let applied = check_memory(&options, needed).and_then(|()| apply(&mut machine, tail));
            promise.revision = machine.reader().revision().0;
            replay::close(machine);
            Ok((promise, Some(applied?)))
        })?;
        Ok(promise)
    }
}

/// Like [`Import::stage`], for a member whose peers have switched without it. It begins without
/// data, and gets their state in a snapshot. It may keep its id, because it has promised nothing in
/// Mainstay's log.
pub fn stage_follower(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    options: &Options,
    promise: Promise,
    random: impl FnMut() -> u64,
) -> Result<(), ImportError> {
    let _lock = lock_etcd(disk, paths)?;
    let index = live_etcd::outline(disk, paths)?.facts.index;
    let how = ReadOptions { since_snapshot: false, is_live: true };
    let wal = EtcdWal::read_with(disk, &paths.log, index, how)?;
    workspace(disk, paths, options).clear().map_err(io(&paths.member))?;
    stage_member(disk, paths, &wal, index, random, |dir| {
        Storage::create(dir, StorageOptions::default()).map_err(BootError::from)?.close().wait();
        Ok((promise, None))
    })
}

/// Stages a member in the place of the etcd that has `wal` and has applied it up to `index`. `fill`
/// makes the store, and returns its position unless it is empty.
fn stage_member(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    wal: &EtcdWal,
    index: Index,
    mut random: impl FnMut() -> u64,
    fill: impl FnOnce(&Path) -> Result<(Promise, Option<LogPosition>), ImportError>,
) -> Result<(), ImportError> {
    exchange::stage(disk, paths, |new| {
        let store_id = random().max(1);
        let cluster = wal.cluster.0;
        let salt = random();
        disk.create_dir_all(&new.stores).map_err(io(&new.stores))?;
        identity::write(disk, new, DirectoryId { store_id, cluster, salt, mark: *LOG_MARK })?;
        let dir = generations::fresh(disk, &new.stores).map_err(io(&new.stores))?;
        let (promise, position) = fill(&dir)?;
        generations::switch(disk, &new.stores, &dir).map_err(io(&new.stores))?;
        // Some clients take a lower term as the sign of a stale member.
        let begin =
            position.map(|it| (it, HardState { term: wal.term, vote: None, commit: it.index }));
        let options = WalOptions { segment_bytes: FIRST_SEGMENT_BYTES, ..WalOptions::default() };
        let owner = Owner { cluster, member: wal.member.0 };
        let log = Wal::create(disk, &new.log, options, owner, salt, begin);
        log.and_then(Wal::close).map_err(BootError::from)?;
        identity::publish(disk, new, LOG_MARK)?;
        Ok::<_, ImportError>(Stage::Switched(promise))
    })?;
    if exchange::barrier(disk, paths)?.is_none() {
        exchange::write_whole(disk, &paths.log, &wal.barrier(index))?;
    }
    Ok(())
}

/// Applies the commands that etcd's database lacks, and returns the position after them.
///
/// # Errors
/// If Mainstay rejects one, because the rules of etcd's releases differ and it may have been
/// acknowledged.
fn apply(machine: &mut Machine, tail: Vec<Bytes>) -> Result<LogPosition, ImportError> {
    for command in tail {
        let index = machine.applied().index.next();
        let payload = Payload::Command(command);
        let applied = machine.try_apply(&Entry { term: Term(1), index, payload });
        for (_, outcome) in applied.map_err(BootError::from)?.outcomes {
            if let Outcome::Rejected(why, _) = outcome {
                return Err(ImportError::Unclean(format!(
                    "etcd has not stored the outcome of a request that Mainstay would reject \
                     ({why:?})"
                )));
            }
        }
    }
    flush(machine)?;
    Ok(machine.applied())
}

/// Returns `true` if `command` changes nothing that a switch carries over while etcd has the alarm
/// CORRUPT.
fn is_void_during_alarm(command: &Bytes) -> bool {
    Command::decode(command).is_ok_and(|it| match it.op {
        Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) | Op::Compact { .. } => true,
        Op::LeaseGrant { .. } | Op::LeaseRevoke { .. } => true,
        Op::Auth(AuthOp::Authenticate { .. }) | Op::MemberAttributes { .. } => true,
        Op::Alarm { action: AlarmAction::Activate, alarm: alarms::CORRUPT, member } => {
            Attempt::of(member).is_some()
        }
        Op::Alarm { action, .. } => action == AlarmAction::Get,
        _ => false,
    })
}

/// Fails only if etcd's database was below the quota. A store that was already full must start, so
/// that the operator can delete keys.
pub(super) fn check_quota(
    options: &Options,
    storage: &Storage,
    source: &Image,
) -> Result<(), ImportError> {
    let quota = options.quota_bytes.unwrap_or(u64::MAX);
    let used = storage.quota_bytes();
    if used >= quota && source.used_bytes() < quota {
        return Err(ImportError::Rejected(format!(
            "the converted store counts as {used} bytes, and the quota is {quota}. Raise \
             --quota-backend-bytes"
        )));
    }
    Ok(())
}

pub(super) fn check_memory(options: &Options, needed: usize) -> Result<(), ImportError> {
    if needed > Budget::default_bytes(options.memory) {
        return Err(ImportError::Rejected(format!(
            "the leases and users need {needed} bytes of memory. Raise the memory limit"
        )));
    }
    Ok(())
}

/// Checks that the store's disk has room for `bytes`, and that the store's and the log's disks keep
/// enough space for etcd or Mainstay to run.
pub(super) fn check_space(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    bytes: u64,
) -> Result<(), ImportError> {
    for (dir, bytes) in [(&*paths.member, bytes), (&paths.log, 0)] {
        // The reserve is enough for two WAL segments and a few commits of the store.
        let reserve = (disk.size_bytes(dir).map_err(io(dir))? / 8 + (24 << 20)).min(192 << 20);
        let free = disk.free_bytes(dir).map_err(io(dir))?;
        let needed = bytes + reserve;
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

/// Reads the log of a stopped etcd.
fn read_log(disk: &dyn Disk, outline: &Outline, log: &Path) -> Result<EtcdWal, ImportError> {
    outline.check_version()?;
    if exchange::segments(disk, log)?.is_empty() {
        let text = format!("{} has no log of etcd. Check --wal-dir", log.display());
        return Err(ImportError::Rejected(text));
    } else if outline.facts.index == Index(0) {
        return Err(TakeoverError::NoPosition.into());
    }
    let how = ReadOptions { since_snapshot: !outline.has_reliable_members(), is_live: false };
    EtcdWal::read_with(disk, log, outline.facts.index, how).map_err(|error| match error {
        FileError::Damaged { .. } => ImportError::Unclean(error.to_string()),
        _ => error.into(),
    })
}

/// Checks that Mainstay can take this member over. If the database's membership is unreliable, it
/// is reconciled with the log's.
pub(super) fn vet(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    outline: &Outline,
    wal: &EtcdWal,
    options: &Options,
) -> Result<EtcdMember, ImportError> {
    let mut member = EtcdMember::of(outline, wal.member, wal.cluster)?;
    if !outline.has_reliable_members() {
        member.reconcile_members(&wal.members)?;
    }
    check_v2(disk, paths, &member, wal, options).map(|()| member)
}

/// Returns the unapplied commands of a member whose database ends at `applied`.
fn tail(wal: &EtcdWal, applied: LogPosition) -> Result<Vec<Bytes>, ImportError> {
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
    let last = wal.entries.last().map_or(applied, |entry| entry.position);
    if wal.commit > last.index {
        let text = format!("the log ends at {last}, but {} is committed", wal.commit);
        return Err(ImportError::Unclean(text));
    }
    let commands = wal.entries.iter().filter(|it| !it.data.is_empty()).map(convert);
    commands.filter(|it| !it.as_ref().is_ok_and(Bytes::is_empty)).collect()
}

/// Converts an unapplied entry. The result is empty if the entry has no effect.
fn convert(entry: &WalEntry) -> Result<Bytes, ImportError> {
    let position = entry.position;
    let reject = |why: String| ImportError::Unclean(format!("log entry {position} {why}"));
    if entry.is_conf_change {
        return Err(reject("changes the members, and etcd has not applied it".to_owned()));
    }
    command::from_etcd(&entry.data)
        .map_err(|error| reject(format!("cannot be applied by Mainstay ({error})")))
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::mem_disk::MemDisk;

    use super::*;

    const LOG: &str = "/wal/0000000000000000-0000000000000000.wal";

    /// Reads a member of etcd from the files of a stopped one.
    fn member(database: &[u8], log: &[u8]) -> Result<(EtcdMember, EtcdWal), ImportError> {
        let disk = MemDisk::default();
        disk.create_dir_all(Path::new("/wal")).expect("made");
        for (path, bytes) in [("/wal/db", database), (LOG, log)] {
            let file = disk.open(Path::new(path), OpenMode::Create).expect("made");
            file.write_at(bytes, 0).expect("written");
        }
        let file = disk.open(Path::new("/wal/db"), OpenMode::Read).expect("it is there");
        let outline = Outline::read(&Image::open(file, "db")?)?;
        let wal = read_log(&disk, &outline, Path::new("/wal"))?;
        let mut member = EtcdMember::of(&outline, wal.member, wal.cluster)?;
        member.reconcile_members(&wal.members)?;
        Ok((member, wal))
    }

    const DATABASE_35: &[u8] = include_bytes!("../../etcdfile/src/fixtures/etcd-3.5.db");
    const LOG_35: &[u8] = include_bytes!("../../etcdfile/src/fixtures/etcd-3.5.wal");
    const DATABASE_36: &[u8] = include_bytes!("../../etcdfile/src/fixtures/etcd-3.6.db");
    const LOG_36: &[u8] = include_bytes!("../../etcdfile/src/fixtures/etcd-3.6.wal");

    /// The members wrote keys, granted a lease, and added and removed a learner. etcd 3.5 publishes
    /// a member with a request of its first API.
    #[test]
    fn members_of_etcd_3_5_and_3_6_are_read() {
        for (database, log) in [(DATABASE_35, LOG_35), (DATABASE_36, LOG_36)] {
            let (member, wal) = member(database, log).expect("it can be taken over");
            assert!(member.membership.members().map(|it| &it.name).eq(["m1"]));
            assert_eq!(member.applied, LogPosition::new(Index(18), Term(2)));
            assert_eq!((member.id.0, wal.commit), (0x2e12_59d4_15f2_a040, Index(18)));
            assert!(wal.entries.is_empty(), "applied entries take no memory");
        }
    }

    #[test]
    fn a_list_of_members_that_raft_does_not_know_is_rejected() {
        // The last snapshot record of the log says that another member votes.
        let own = 0x2e12_59d4_15f2_a040_u64;
        let (member, _) = member(DATABASE_35, LOG_35).expect("it can be taken over");
        assert_eq!(member.id.0, own);
        let mut log = mainstay_etcdfile::MemberLog::default();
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
