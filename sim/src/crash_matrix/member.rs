//! The member that the crash matrix operates on. It drives the real log, store and boot code
//! through a fixed list of entries (the *history*), and tracks what it has acknowledged so far.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_command::{AuthOp, Command, DeleteRange, KeyRange, Op, Put, Range, RequestId};
use mainstay_datadir::{self as datadir, DataDirPaths, NewMember, records};
use mainstay_raft::{Entry, HardState, Payload};
use mainstay_runtime::Lock;
use mainstay_storage::{Storage, StorageOptions};
use mainstay_store::cluster::{Change, Member as ClusterMember};
use mainstay_store::machine::{self, Machine, MachineOptions, bootstrap_entries};
use mainstay_types::{ClusterId, Index, LeaseId, LogPosition, NodeId, Term};
use mainstay_wal::{self as wal, Mark, Wal, WalBatch, WalOptions, WalRecord};

use crate::runtime::disk::{HostDisk, SimDisk};

/// Tiny segments, so that the short history spans several of them.
pub(super) const LOG: WalOptions = WalOptions { segment_bytes: 3_072, unsynced: false };

/// Tiny blocks, so that the short history fills many of them.
pub(super) const BLOCK_BYTES: usize = 48;

/// The history, and the state that clients must see after each of its entries.
pub(super) struct Reference {
    pub(super) cluster: ClusterId,
    pub(super) own: NodeId,
    pub(super) entries: Vec<Entry>,
    /// `images[i]` is the [`image`] after applying entry `i`; `images[0]` is the empty store.
    images: Vec<Vec<String>>,
}

/// How many bootstrap entries the history begins with.
pub(super) const INITIAL_MEMBERS: u64 = 3;

impl Reference {
    /// Builds the history, and applies it to a scratch store to record the expected states.
    pub(super) fn new() -> Self {
        let names =
            (1..=INITIAL_MEMBERS).map(|n| (format!("m{n}"), vec![format!("http://m{n}:2380")]));
        let names: Vec<_> = names.collect();
        let (cluster, conf, mut entries) =
            bootstrap_entries(&names, "matrix").expect("the members differ");
        let own = *conf.voters.first().expect("there are initial members");
        let term = Term(2);
        let mut add = |payload| {
            let index = Index(u64::try_from(entries.len()).expect("few") + 1);
            entries.push(Entry { term, index, payload });
        };
        add(Payload::Empty);
        let put = |key: String, value: String, lease| {
            let key = Bytes::from(key);
            let value = Bytes::from(value);
            Op::Put(Put { key, value, lease: LeaseId(lease), ..Put::default() })
        };
        let mut ops = vec![Op::LeaseGrant { id: LeaseId(7), ttl: 60 }];
        for n in 0..24 {
            let lease = if n % 5 == 0 { 7 } else { 0 };
            // Some values span several sectors, so that a write can be torn.
            let times = if n % 4 == 0 { 700 } else { 12 };
            ops.push(put(format!("k{:02}", n % 9), format!("{n}").repeat(times), lease));
        }
        let range = KeyRange::from_wire(Bytes::from("k03"), Bytes::from("k05"));
        ops.push(Op::DeleteRange(DeleteRange { range, prev_kv: false }));
        ops.push(Op::Compact { revision: 20, physical: false });
        for n in 24..30 {
            ops.push(put(format!("k{:02}", n % 9), format!("{n}").repeat(300), 0));
        }
        for (n, op) in (1..).zip(ops) {
            let command = Command::unmarked(RequestId::anonymous(n), op);
            add(Payload::Command(command.encode()));
        }
        let newcomer = ClusterMember::new(NodeId(99), vec!["http://m9:2380".to_owned()]);
        let change =
            Change::Add { member: ClusterMember { learner: true, ..newcomer }, learners_max: None };
        add(Payload::ConfChange(machine::conf_change(&change, Some(RequestId::anonymous(1_000)))));
        for n in 30..34 {
            let op = put(format!("k{:02}", n % 9), format!("{n}").repeat(12), 0);
            let id = RequestId::anonymous(n);
            let command = Command::unmarked(id, op);
            add(Payload::Command(command.encode()));
        }
        let role = || "reader".to_owned();
        let changes = [AuthOp::RoleAdd { role: role() }, AuthOp::RoleDelete { role: role() }];
        for (n, change) in (34..).zip(changes) {
            let id = RequestId::anonymous(n);
            let op = Op::Auth(change);
            let command = Command::unmarked(id, op);
            add(Payload::Command(command.encode()));
        }
        let mut reference = Self { cluster, own, entries, images: Vec::new() };
        reference.record_images();
        reference
    }

    fn record_images(&mut self) {
        let dir = crate::temporary_dir();
        let storage = Storage::create(dir.path(), StorageOptions::default()).expect("created");
        let options = MachineOptions { cluster_id: self.cluster };
        let mut machine = Machine::open(storage, options).expect("an empty store opens");
        self.images.push(image(&machine));
        for entry in &self.entries {
            machine.apply(std::slice::from_ref(entry));
            self.images.push(image(&machine));
        }
        close(machine);
    }

    /// Returns the entries with the indexes `from..=to`.
    pub(super) fn entries(&self, from: u64, to: u64) -> &[Entry] {
        let place = |index: u64| usize::try_from(index).expect("a small number");
        &self.entries[place(from) - 1..place(to)]
    }

    /// Returns the state that clients must see after an entry.
    pub(super) fn image(&self, index: Index) -> &[String] {
        &self.images[usize::try_from(index.0).expect("a small number")]
    }
}

/// Renders everything that a client can read: leases, alarms, members, auth, and all keys and the
/// hash at every revision.
pub(super) fn image(machine: &Machine) -> Vec<String> {
    let reader = machine.reader();
    let store = reader.store();
    let mut lines = vec![
        format!("{} {} {:?}", reader.applied(), store.revision(), store.compact_revision()),
        format!("{:?}", reader.leases()),
        format!("{:?} {:?}", reader.alarms(), reader.members()),
        format!("{:?}", reader.auth()),
        format!("{:?} {}", machine.conf_state(), store.live_keys()),
    ];
    for lease in reader.leases() {
        lines.push(format!("{:?}", reader.lease_keys(lease.id)));
    }
    for revision in 0..=store.revision().0 {
        lines.push(format!("{revision}: {:?}", store.hash_kv(revision)));
        let all = Range { revision, ..Range::newest(KeyRange::all()) };
        lines.push(format!("{revision}: {:?}", store.range(&all)));
    }
    lines
}

/// Closes the store and waits for it, because LMDB allows only one open environment per path in a
/// process.
pub(super) fn close(machine: Machine) {
    let closing = machine.storage().close();
    drop(machine);
    closing.wait();
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogContent {
    pub(super) mark: LogPosition,
    pub(super) hard: HardState,
    pub(super) entries: Vec<Entry>,
}

impl LogContent {
    fn last(&self) -> LogPosition {
        self.entries.last().map_or(self.mark, Entry::position)
    }
}

/// Bounds on what a recovery may find: at least what was acknowledged, at most what was in flight.
#[derive(Clone, Debug, Default)]
pub(super) struct Promise {
    /// The member's creation has been acknowledged.
    pub(super) bootstrapped: bool,
    /// The log after the last acknowledged sync.
    pub(super) synced: LogContent,
    /// The log as it will be once the write in flight is synced.
    pub(super) next: LogContent,
    /// The store's applied index as of the last acknowledged flush.
    pub(super) stored: Index,
    /// The store's applied index once the flush in flight completes.
    pub(super) stored_next: Index,
    /// The position of a snapshot that is being installed. Recovery may reset the log to it.
    pub(super) installs: Option<LogPosition>,
    /// The operation corrupted the log on purpose, so the boot is allowed to repair it. Otherwise
    /// repairs are disabled, because a power cut alone must never need one.
    pub(super) is_log_damaged: bool,
}

/// The member that an operation works on.
pub(super) struct Stage<'a> {
    pub(super) reference: &'a Reference,
    pub(super) disk: SimDisk,
    pub(super) paths: DataDirPaths,
    pub(super) log: Option<Wal>,
    pub(super) machine: Option<Machine>,
    lock: Option<Lock>,
    pub(super) promise: Promise,
}

pub(super) type Act = Result<(), String>;

pub(super) fn stringify_error<T, E: std::fmt::Display>(result: Result<T, E>) -> Result<T, String> {
    result.map_err(|error| error.to_string())
}

fn paths(root: &Path) -> DataDirPaths {
    DataDirPaths::new(&root.join("data"), None)
}

impl<'a> Stage<'a> {
    /// Starts a simulated process on `host`, without opening any files.
    pub(super) fn new(host: &Arc<HostDisk>, reference: &'a Reference) -> Self {
        Self {
            reference,
            disk: host.boot(),
            paths: paths(host.root()),
            log: None,
            machine: None,
            lock: None,
            promise: Promise::default(),
        }
    }

    /// Boots the prepared member. Does nothing if `fresh`, where the operation itself creates it.
    pub(super) fn open(&mut self, fresh: bool) {
        if fresh {
            return;
        }
        let lock = datadir::take(&self.disk, &self.paths).expect("nobody has it");
        let booted = datadir::boot(&self.disk, &self.paths, lock, LOG, 1, false);
        let booted = booted.expect("the prepared member starts");
        let content = LogContent {
            mark: booted.restored.base,
            hard: booted.restored.hard_state,
            entries: booted.restored.entries,
        };
        booted.machine.storage().set_block_bytes(BLOCK_BYTES);
        let stored = booted.machine.applied().index;
        self.promise = Promise {
            bootstrapped: true,
            synced: content.clone(),
            next: content,
            stored,
            stored_next: stored,
            installs: None,
            is_log_damaged: false,
        };
        self.log = Some(booted.log);
        self.machine = Some(booted.machine);
        self.lock = Some(booted.lock);
    }

    /// Creates the member, with the bootstrap entries.
    pub(super) fn bootstrap(&mut self) -> Act {
        let lock = stringify_error(datadir::take(&self.disk, &self.paths))?;
        self.lock = Some(lock);
        let entries = self.reference.entries(1, INITIAL_MEMBERS).to_vec();
        let last = entries.last().expect("there are initial members").position();
        let id = self.reference.own;
        let cluster_id = self.reference.cluster;
        let hard = HardState { term: last.term, vote: None, commit: last.index };
        let content = LogContent { mark: last, hard, entries: Vec::new() };
        self.promise.synced = content.clone();
        self.promise.next = content;
        self.promise.stored = last.index;
        self.promise.stored_next = last.index;
        let new_member = NewMember { id, cluster_id, entries };
        stringify_error(datadir::create(
            &self.disk,
            &self.paths,
            &new_member,
            LOG,
            || 0x5eed,
            |_| (),
        ))?;
        self.promise.bootstrapped = true;
        Ok(())
    }

    pub(super) fn log(&mut self) -> &mut Wal {
        self.log.as_mut().expect("the member is open")
    }

    pub(super) fn machine(&mut self) -> &mut Machine {
        self.machine.as_mut().expect("the member is open")
    }

    /// Appends and syncs like the driver's WAL writer, first truncating any conflicting entries.
    pub(super) fn append(&mut self, entries: &[Entry], hard: Option<HardState>) -> Act {
        self.append_unsynced(entries, hard)?;
        self.sync()
    }

    /// Like `append`, but leaves the sync to the caller.
    pub(super) fn append_unsynced(&mut self, entries: &[Entry], hard: Option<HardState>) -> Act {
        let records: Vec<WalRecord> = entries.iter().map(records::record).collect();
        let next = &mut self.promise.next;
        let mut truncate_from = None;
        if let Some(first) = entries.first() {
            if first.index <= next.last().index {
                truncate_from = Some(first.index);
            }
            next.entries.retain(|entry| entry.index < first.index);
            next.entries.extend(entries.iter().cloned());
        }
        next.hard = hard.unwrap_or(next.hard);
        let hard_state = hard.map(stored);
        stringify_error(self.log().append(WalBatch {
            hard_state,
            truncate_from,
            entries: &records,
        }))
    }

    /// Syncs the log. Everything appended so far must survive a power cut from now on.
    pub(super) fn sync(&mut self) -> Act {
        stringify_error(self.log().sync())?;
        self.promise.synced = self.promise.next.clone();
        Ok(())
    }

    /// Applies the history through index `upto`, in memory only.
    pub(super) fn apply(&mut self, upto: u64) {
        let from = self.machine().applied().index.0 + 1;
        let entries = self.reference.entries(from, upto).to_vec();
        self.machine().apply(&entries);
    }

    /// Writes the applied entries to LMDB.
    pub(super) fn flush(&mut self) -> Act {
        let storage = self.machine().storage();
        if let Some(job) = storage.begin_flush() {
            self.promise.stored_next = job.position().index;
            stringify_error(job.run())?;
            self.promise.stored = self.promise.stored_next;
        }
        Ok(())
    }

    /// Trims the log, as the driver does after a flush.
    pub(super) fn trim(&mut self, upto: u64) -> Act {
        let upto = Index(upto);
        let next = &mut self.promise.next;
        if upto > next.mark.index {
            let term = next.entries.iter().find(|entry| entry.index == upto);
            next.mark = LogPosition::new(upto, term.expect("it is in the log").term);
            next.entries.retain(|entry| entry.index > upto);
        }
        stringify_error(self.log().trim(upto)).map(drop)
    }

    /// Resets the log to start after the snapshot that was installed at `position`.
    pub(super) fn mark_installed(&mut self, position: LogPosition) -> Act {
        self.promise.next.mark = position;
        self.promise.next.entries.clear();
        stringify_error(self.log().mark(Mark { position, conf: Bytes::new(), installed: true }))?;
        self.sync()
    }

    /// Closes the log and the store. After a crash the destructors can't change the image, because
    /// the simulated disk rejects all calls from a dead process.
    pub(super) fn close(mut self) {
        self.log = None;
        if let Some(machine) = self.machine.take() {
            close(machine);
        }
    }
}

fn stored(hard: HardState) -> wal::HardState {
    wal::HardState { term: hard.term, vote: hard.vote, commit: hard.commit }
}

/// The outcome of booting from an image.
pub(super) enum RecoveryResult {
    /// The member started with everything that it had acknowledged.
    Recovered,
    /// There is no member, and its creation had not been acknowledged.
    Fresh,
    /// The member refused to start, with this error.
    Rejected(String),
}

/// Boots from the image twice, with a power cut in between. Returns `Err` if either boot violates
/// `promise`, or if they find different states.
pub(super) fn recover(
    host: &Arc<HostDisk>,
    reference: &Reference,
    promise: &Promise,
) -> Result<RecoveryResult, String> {
    let first = match boot_and_check(host, reference, promise)? {
        Ok(seen) => seen,
        Err(recovery) => return Ok(recovery),
    };
    // Drop the page cache, to catch a first boot that exposed data without syncing it.
    let mut rng = crate::runtime::rng::Rng::new(0, "again");
    host.power_loss(crate::runtime::disk::Persistence::Nothing, &mut rng);
    match boot_and_check(host, reference, promise)? {
        Ok(seen) if seen == first => Ok(RecoveryResult::Recovered),
        Ok(seen) => {
            Err(format!("the second start finds {seen:?}, but the first one found {first:?}"))
        }
        Err(RecoveryResult::Rejected(error)) => {
            Err(format!("the first start succeeded, but the second one failed: {error}"))
        }
        Err(_) => Err("the second start finds no member".to_owned()),
    }
}

/// Boots once and checks `promise`; the outer `Err` is a violation. The inner result holds the log
/// and the store's applied index, or the reason why no member started.
fn boot_and_check(
    host: &Arc<HostDisk>,
    reference: &Reference,
    promise: &Promise,
) -> Result<Result<(LogContent, Index), RecoveryResult>, String> {
    let disk = host.boot();
    let paths = paths(host.root());
    let lock = match datadir::take(&disk, &paths) {
        Ok(lock) => lock,
        Err(error) => return Ok(Err(RecoveryResult::Rejected(error.to_string()))),
    };
    if !datadir::exists(&disk, &paths) {
        if promise.bootstrapped {
            return Err("the member is gone".to_owned());
        }
        return Ok(Err(RecoveryResult::Fresh));
    }
    let boot = || datadir::boot(&disk, &paths, lock, LOG, 1, promise.is_log_damaged);
    let booted = match catch_unwind(AssertUnwindSafe(boot)) {
        Ok(Ok(booted)) => booted,
        Ok(Err(error)) => return Ok(Err(RecoveryResult::Rejected(error.to_string()))),
        Err(_) => return Err("the start panics".to_owned()),
    };
    let applied = booted.machine.applied();
    let found = LogContent {
        mark: booted.restored.base,
        hard: booted.restored.hard_state,
        entries: booted.restored.entries,
    };
    let mut machine = booted.machine;
    let verdict = judge(reference, promise, &found, applied, &mut machine);
    drop(booted.log);
    close(machine);
    host.freeze();
    verdict.map(|()| Ok((found, applied.index)))
}

fn judge(
    reference: &Reference,
    promise: &Promise,
    found: &LogContent,
    applied: LogPosition,
    machine: &mut Machine,
) -> Result<(), String> {
    let restarts_at_snapshot = promise.installs.is_some_and(|at| {
        let kept = promise.synced.hard;
        let term = kept.term.max(at.term);
        let commit = at.index;
        let hard = HardState { term, commit, ..kept };
        *found == LogContent { mark: at, hard, entries: Vec::new() }
    });
    if *found != promise.synced && *found != promise.next && !restarts_at_snapshot {
        return Err(format!(
            "the log holds {}, but {} or {} was promised",
            summary(found),
            summary(&promise.synced),
            summary(&promise.next)
        ));
    }
    if applied.index < promise.stored || applied.index > promise.stored_next {
        let from = promise.stored;
        let to = promise.stored_next;
        return Err(format!("the store is at {applied}, which is not between {from} and {to}"));
    }
    compare(reference, applied.index, machine)?;
    // Replay only committed entries. Those that a later leader overwrites are not in the history.
    let entries: Vec<Entry> = found
        .entries
        .iter()
        .filter(|entry| reference.entries.get(place(entry.index)).is_some_and(|e| e == *entry))
        .cloned()
        .collect();
    machine.storage().set_block_bytes(BLOCK_BYTES);
    machine.apply(&entries);
    let end = machine.applied().index;
    machine.check();
    compare(reference, end, machine)
}

fn place(index: Index) -> usize {
    usize::try_from(index.0).expect("a small number") - 1
}

fn compare(reference: &Reference, at: Index, machine: &Machine) -> Result<(), String> {
    let seen = image(machine);
    let wanted = reference.image(at);
    if seen == wanted {
        return Ok(());
    }
    let differs = seen.iter().zip(wanted).find(|(a, b)| a != b);
    Err(format!("the store at {at} returns wrong results: (actual, expected) {differs:?}"))
}

fn summary(content: &LogContent) -> String {
    let entries: Vec<String> =
        content.entries.iter().map(|entry| entry.position().to_string()).collect();
    format!("after {} {:?} [{}]", content.mark, content.hard, entries.join(" "))
}

/// Boots from the image on `host`, and crashes at disk call number `call`.
pub(super) fn boot_until_power_cut(host: &Arc<HostDisk>, call: u64) {
    let disk = host.boot();
    host.crash_in(call);
    let paths = paths(host.root());
    let Ok(lock) = datadir::take(&disk, &paths) else { return };
    if !datadir::exists(&disk, &paths) {
        return;
    }
    if let Ok(booted) = datadir::boot(&disk, &paths, lock, LOG, 1, true) {
        drop(booted.log);
        close(booted.machine);
    }
}
