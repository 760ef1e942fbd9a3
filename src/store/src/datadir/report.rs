//! Fills in the part of a [`Report`] that comes from the data directory.

use std::hash::Hasher as _;

use mainstay_command::{Command, Op};
use mainstay_identity::{EMPTY_ORIGIN, History, Place, Report, Seat, Span};
use mainstay_raft::{Entry, Payload};
use mainstay_runtime::Disk;
use mainstay_storage::{Storage, StorageError, StorageOptions, Table, generations};
use mainstay_types::{ClusterId, HistoryName, LogPosition, NodeId, StoreId, Term};
use mainstay_wal::{self as wal, Recovered, Wal, WalOptions};
use twox_hash::XxHash3_64;

use super::{BootError, Booted, DataDirPaths, io};
use crate::cluster::{Member, Membership};
use crate::codec::records;
use crate::machine::{Machine, MachineOptions, Reader, terms};

/// Returns the member list.
pub fn seats(members: &Membership) -> Vec<Seat> {
    let seat = |it: &Member| Seat {
        id: it.id,
        name: it.name.clone(),
        peer_urls: it.peer_urls.clone(),
        is_learner: it.learner,
        has_served: !it.client_urls.is_empty(),
        store: members.store_of(it.id).map(StoreId),
        place: Place::parse(members.place_of(it.id)),
    };
    members.members().map(seat).collect()
}

/// Describes the applied state: the members, the revision and the history.
pub fn of_state(reader: &Reader) -> Report {
    let members = reader.members();
    let writes = reader.writes();
    Report {
        cluster: members.cluster_id(),
        seats: seats(&members),
        replaced: members.replaced().map(|(id, store)| (id, StoreId(store))).collect(),
        removed: members.removed().collect(),
        history: Some(History { writes, ..terms::stored(reader.store().storage()) }),
        revision: reader.revision(),
        keys: Some(reader.store().live_keys()),
        is_damaged: reader.store().storage().damage().is_some(),
        cluster_level: members.level(),
        ..Report::default()
    }
}

/// Describes a member that has been read completely.
pub fn of_member(booted: &Booted) -> Report {
    let mut state = of_state(&booted.machine.reader());
    let log = &booted.restored;
    note_senders(&mut state.seats, &log.entries);
    let extend = |stored| terms::with_log(stored, log.base, &log.entries, log.hard_state.commit);
    Report {
        cluster: booted.cluster_id,
        member: booted.id,
        store: Some(StoreId(booted.store_id)),
        history: state.history.clone().map(extend),
        ..state
    }
}

/// Marks the members that have published themselves in `entries`. After a crash, the store may lack
/// these entries, but they prove that the ids were used, even if they are never committed.
fn note_senders(seats: &mut [Seat], entries: &[Entry]) {
    if seats.iter().all(|it| it.has_served) {
        return;
    }
    for entry in entries {
        if let Payload::Command(bytes) = &entry.payload
            && let Ok(Op::MemberAttributes { member, .. } | Op::MemberStoreSet { member, .. }) =
                Command::decode(bytes).map(|it| it.op)
            && let Some(seat) = seats.iter_mut().find(|it| it.id == member)
        {
            seat.has_served = true;
        }
    }
}

/// What is readable in a directory that cannot run.
pub struct Remains {
    pub report: Report,
    /// Whether the store, the log and the store id are all readable.
    pub is_whole: bool,
}

/// Describes a directory that cannot run. Without `opens_store`, it leaves alone a store that may
/// crash the process.
pub fn of_remains(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    options: WalOptions,
    opens_store: bool,
) -> Remains {
    let machine = if opens_store { open_store(disk, paths).ok() } else { None };
    let mut report = machine.as_ref().map(|it| of_state(&it.reader())).unwrap_or_default();
    report.store = super::read_store_id(disk, paths).ok().map(StoreId);

    let log = Wal::open(disk, &paths.log, options).ok().map(|(_, recovered)| recovered);
    let is_cluster_unknown = report.cluster.0 == 0;
    let log = log.filter(|it| is_cluster_unknown || it.metadata.cluster == report.cluster.0);
    let is_whole = machine.is_some() && log.is_some() && report.store.is_some();

    if let Some(log) = log {
        add_log(&mut report, log);
    } else if let Some(machine) = &machine {
        let entries = salvaged_entries(disk, paths, machine);
        let applied = machine.applied();
        let extend = |stored| terms::with_log(stored, applied, &entries, applied.index);
        report.history = report.history.map(extend);
        let own = report.seats.iter().find(|it| it.store.is_some() && it.store == report.store);
        report.member = own.map(|it| it.id).unwrap_or_default();
    }

    if let Some(machine) = machine {
        super::replay::close(machine);
    }
    Remains { report, is_whole }
}

/// Adds the ids and the entries of `log` to the report about a store, which may be empty.
fn add_log(report: &mut Report, log: Recovered) {
    report.cluster = ClusterId(log.metadata.cluster);
    report.member = NodeId(log.metadata.member);
    let base = log.mark.map(|it| it.position).unwrap_or_default();
    let entries = Vec::from_iter(log.entries.into_iter().map_while(|it| records::entry(it).ok()));
    note_senders(&mut report.seats, &entries);

    // A store that ends before the log begins is an old one, so only the log counts.
    let stored = match report.history.take() {
        Some(stored) if stored.last >= base.index => stored,
        _ => unknown_history_up_to(base),
    };
    report.history = Some(terms::with_log(stored, base, &entries, log.hard_state.commit));
}

/// Returns a history of which only the last position is known.
fn unknown_history_up_to(last: LogPosition) -> History {
    History {
        spans: if last.index.0 > 0 { vec![Span::unnamed(last)] } else { Vec::new() },
        last: last.index,
        committed: last.index,
        writes: if last.term > Term(0) { u64::MAX } else { 0 },
        ..History::default()
    }
}

/// Derives the origin of a member from its data, if no leader has changed that data yet. Members
/// that were restored from the same backup get the same origin, and others almost certainly do not.
///
/// For a restored store, this reads all rows.
pub async fn origin(reader: Reader) -> Option<HistoryName> {
    // The entries of a bootstrap or a restore have term 1, and an election gives a higher one.
    if reader.applied().term != Term(1) {
        return None;
    }
    let is_imported = reader.applied().index.0 > mainstay_identity::switch::INDEX_GAP;
    if reader.writes() == 0 && !is_imported {
        return Some(EMPTY_ORIGIN);
    }

    let mut hasher = XxHash3_64::new();
    let leases = reader.leases().into_iter().map(|it| it.id.0.cast_unsigned());
    let numbers = [reader.writes(), reader.auth().revision(), reader.store().live_keys()];
    for number in numbers.into_iter().chain(leases) {
        hasher.write(&number.to_be_bytes());
    }
    for certificate in reader.members().revocations.list() {
        hasher.write(certificate.id.as_bytes());
    }
    // `etcdutl` and `mainstayutl` make different states from one backup: the leases get other
    // marks, so they would expire on only some of the members.
    hasher.write_u8(is_imported.into());

    // A restore resets the client URLs, and a switch from etcd keeps them. The members of a switch
    // have compared their states already, and its pause must not grow with the data.
    let is_restored = reader.members().members().all(|it| it.client_urls.is_empty());
    if is_restored {
        let hashed = hash_contents(&reader, &mut hasher).await;
        if let Err(error) = hashed {
            // A damaged store gets another origin than its peers, because nothing proves them
            // equal.
            tracing::warn!(
                error,
                "cannot read all of the restored data; restore this member again"
            );
        }
    }
    HistoryName::new(hasher.finish())
}

/// Hashes the users, the roles and all revisions of all keys.
async fn hash_contents(reader: &Reader, hasher: &mut XxHash3_64) -> Result<(), String> {
    let store = reader.store();
    for table in Table::AUTH {
        let rows = store.storage().view().read_table(table).map_err(|it| it.to_string())?;
        for (key, value) in rows {
            hasher.write(&key);
            hasher.write(&value);
        }
    }
    let mut job = store.keyspace_hash_job(0).map_err(|it| it.to_string())?;
    loop {
        if let Some(keys) = job.advance().map_err(|it| it.to_string())? {
            hasher.write(&keys.hash.to_be_bytes());
            return Ok(());
        }
        mainstay_runtime::yield_now().await;
    }
}

/// Opens the current store without its log.
pub(super) fn open_store(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Machine, BootError> {
    let dir = generations::peek(disk, &paths.stores).map_err(io(&paths.stores))?;
    let dir = dir.ok_or_else(|| StorageError::Missing(paths.stores.clone()))?;
    Ok(Machine::open(Storage::open(&dir, StorageOptions::default())?, MachineOptions::default())?)
}

/// Returns the entries that follow the state of `machine`, up to the first damage in the log.
pub(super) fn salvaged_entries(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    machine: &Machine,
) -> Vec<Entry> {
    let cluster = machine.reader().members().cluster_id();
    let found = wal::salvage(disk, &paths.log, cluster.0, machine.applied()).unwrap_or_default();
    found.into_iter().map_while(|record| records::entry(record).ok()).collect()
}
