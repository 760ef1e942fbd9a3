//! Fills in the part of a [`Report`] that comes from the data directory.

use mainstay_command::{Command, Op};
use mainstay_identity::{History, Place, Report, Seat, Span};
use mainstay_raft::{Entry, Payload};
use mainstay_runtime::Disk;
use mainstay_storage::{Storage, StorageError, StorageOptions, generations};
use mainstay_store::cluster::{Member, Membership};
use mainstay_store::machine::{Machine, MachineOptions, Reader, terms};
use mainstay_types::{ClusterId, LogPosition, NodeId, StoreId, Term};
use mainstay_wal::{self as wal, Recovered, Wal, WalOptions};

use super::{BootError, Booted, DataDirPaths, io};
use crate::records;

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
