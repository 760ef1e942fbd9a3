//! Reads a stopped member's disk into plain data structures.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_datadir::{self as datadir, DataDirPaths};
use mainstay_raft::ConfState;
use mainstay_storage::{Storage, StorageOptions, Table, generations};
use mainstay_store::cluster::Membership;
use mainstay_store::cluster::revocations::Revocations;
use mainstay_store::lease::{self, Leases};
use mainstay_store::machine::{Machine, MachineOptions};
use mainstay_store::mvcc::{StoredFacts, StoredKey, StoredRow, stored_count};
use mainstay_types::{ClusterId, LeaseId, LogPosition};
use mainstay_wal::{Recovered, Wal, WalOptions};

use crate::runtime::disk::HostDisk;

#[derive(Clone, Debug)]
pub struct DiskImage {
    /// The machine's name.
    pub name: String,
    /// The files in the member directory as the process left them, as relative paths.
    pub files: Vec<String>,
    /// The same listing after opening the WAL and the store, which cleans up as a restart would.
    pub files_opened: Vec<String>,
    /// The data directory's id, from `member/snap/db`.
    pub store_id: u64,
    pub log: Recovered,
    /// The last entry that the store has applied.
    pub applied: LogPosition,
    /// The position of the last installed snapshot, if there was one.
    pub loaded: Option<LogPosition>,
    /// The Raft configuration, according to the store.
    pub conf: ConfState,
    pub tables: Tables,
}

#[derive(Clone, Debug, Default)]
pub struct Tables {
    /// Store-wide metadata, such as the current and the compact revision.
    pub facts: StoredFacts,
    /// All MVCC rows, in revision order.
    pub rows: Vec<StoredRow>,
    /// The key index, in key order.
    pub keys: Vec<StoredKey>,
    /// For each count bucket, its first key and its number of live keys.
    pub counts: Vec<(Bytes, u32)>,
    pub leases: Leases,
    /// Which keys are attached to which lease.
    pub lease_keys: Vec<(LeaseId, Bytes)>,
    pub membership: Membership,
    /// The raw rows of the `REPLICATED` tables, and those of the revocations.
    pub replicated: BTreeMap<Table, Vec<(Bytes, Bytes)>>,
    /// One message for each table or row that couldn't be read or decoded.
    pub read_errors: Vec<String>,
}

/// The tables that must be byte-for-byte identical on members at the same applied index.
const REPLICATED: [Table; 9] = [
    Table::Leases,
    Table::LeaseKeys,
    Table::Members,
    Table::MembersRemoved,
    Table::Alarms,
    Table::Cluster,
    Table::Auth,
    Table::AuthUsers,
    Table::AuthRoles,
];

impl Tables {
    /// Reads all tables, including changes that are not yet flushed to LMDB.
    pub fn read(storage: &Storage) -> Self {
        let mut tables = Self::default();
        for table in Table::ALL {
            let rows = storage.view().read_table(table).unwrap_or_else(|damage| {
                tables.read_errors.push(damage.to_string());
                Vec::new()
            });
            for (key, value) in rows {
                if let Err(error) = tables.decode_row(table, &key, &value) {
                    tables.read_errors.push(error);
                }
                if REPLICATED.contains(&table) || Revocations::is_row(table, &key) {
                    tables.replicated.entry(table).or_default().push((key, value));
                }
            }
        }
        let rows = |table| tables.replicated.get(&table).into_iter().flatten().cloned();
        let leases = Leases::load(rows(Table::Leases));
        let members = Membership::TABLES.into_iter();
        let members = members.flat_map(|table| rows(table).map(move |(k, v)| (table, k, v)));
        let membership = Membership::load(members);
        match leases {
            Ok(leases) => tables.leases = leases,
            Err(row) => tables.read_errors.push(format!("lease {row:?}")),
        }
        match membership {
            Ok(membership) => tables.membership = membership,
            Err(error) => tables.read_errors.push(error.to_string()),
        }
        tables
    }

    fn decode_row(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), String> {
        let describe = |error: mainstay_store::mvcc::Corruption| error.to_string();
        match table {
            Table::Rows => self.rows.push(StoredRow::read(key, value).map_err(describe)?),
            Table::Keys => self.keys.push(StoredKey::read(key, value).map_err(describe)?),
            Table::Counts => self.counts.push(stored_count(key, value).map_err(describe)?),
            Table::Meta => self.facts.take(key, value).map_err(describe)?,
            Table::LeaseKeys => {
                let row = lease::keys::parse(key).map(|(id, k)| (id, Bytes::copy_from_slice(k)));
                self.lease_keys.push(row.ok_or_else(|| format!("lease's key {key:?}"))?);
            }
            _ => {}
        }
        Ok(())
    }
}

/// A disk image together with its still open state machine, to which more entries can be applied.
pub struct Opened {
    pub image: DiskImage,
    pub machine: Machine,
}

impl Opened {
    /// Opens the WAL and the store as a starting member would, with the same side effects. Returns
    /// `None` if the disk holds no member.
    ///
    /// # Errors
    /// If the WAL or the store can't be opened.
    pub fn open(name: &str, host: &Arc<HostDisk>) -> Result<Option<Self>, String> {
        // Clear any disk faults that the nemesis left armed.
        host.set_full(false);
        host.set_room(None);
        host.fail_writes(0);
        host.crash_in(u64::MAX);
        let disk = host.boot();
        let paths = DataDirPaths::new(&host.root().join("data"), None);
        if !datadir::exists(&disk, &paths) {
            return Ok(None);
        }
        let describe = |error: &dyn std::fmt::Display| error.to_string();
        let files = files(&paths.member);
        let store_id = datadir::read_store_id(&disk, &paths).map_err(|error| describe(&error))?;
        let log = Wal::open(&disk, &paths.log, WalOptions::default());
        let (log, recovered) = log.map_err(|error| describe(&error))?;
        drop(log);
        let dir = generations::current(&disk, &paths.stores).map_err(|error| describe(&error))?;
        let storage = Storage::open(&dir, StorageOptions::default());
        let storage = storage.map_err(|error| describe(&error))?;
        let tables = Tables::read(&storage);
        let applied = storage.applied();
        let loaded = storage.loaded();
        let options = MachineOptions { cluster_id: ClusterId(recovered.metadata.cluster) };
        let machine = Machine::open(storage, options).map_err(|error| describe(&error))?;
        let image = DiskImage {
            name: name.to_owned(),
            files,
            files_opened: self::files(&paths.member),
            store_id,
            log: recovered,
            applied,
            loaded,
            conf: machine.conf_state(),
            tables,
        };
        Ok(Some(Self { image, machine }))
    }

    /// Closes the store and waits for that, because LMDB allows a process to have each path open
    /// only once.
    pub fn close(self) {
        let closing = self.machine.storage().close();
        drop(self.machine);
        closing.wait();
    }
}

/// Lists all files under `root`, as sorted relative paths.
fn files(root: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                dirs.push(path);
            } else if let Ok(path) = path.strip_prefix(root) {
                found.push(path.display().to_string());
            }
        }
    }
    found.sort_unstable();
    found
}
