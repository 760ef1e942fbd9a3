//! The disk of a stopped member, read into plain data.

use std::collections::BTreeMap;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_raft::ConfState;
use mainstay_runtime::files::Files;
use mainstay_store::cluster::Membership;
use mainstay_store::datadir::{self, DataDirPaths};
use mainstay_store::lease::{self, Leases};
use mainstay_store::machine::{Machine, MachineOptions};
use mainstay_store::mvcc::{StoredFacts, StoredKey, StoredRow, stored_count};
use mainstay_store::storage::{Storage, StorageOptions, Table, generations};
use mainstay_store::wal::{Recovered, Wal, WalOptions};
use mainstay_types::{ClusterId, LeaseId, LogPosition};

use crate::runtime::disk::HostDisk;

/// The content of a disk.
#[derive(Clone, Debug)]
pub struct DiskImage {
    /// The machine's name.
    pub name: String,
    /// The member's files before anything was opened, with their paths relative to its directory.
    pub files: Vec<String>,
    /// The member's files after the log and the store were opened, as at a start.
    pub files_opened: Vec<String>,
    /// The id of the data directory.
    pub store_id: u64,
    /// The log.
    pub log: Recovered,
    /// The store's position in the log.
    pub applied: LogPosition,
    /// The position of the last installed snapshot, if there was one.
    pub loaded: Option<LogPosition>,
    /// Raft's configuration in the store.
    pub conf: ConfState,
    /// The store.
    pub tables: Tables,
}

/// The content of a store.
#[derive(Clone, Debug, Default)]
pub struct Tables {
    /// The values that describe the whole store.
    pub facts: StoredFacts,
    /// Every row, ascending.
    pub rows: Vec<StoredRow>,
    /// The index, in key order.
    pub keys: Vec<StoredKey>,
    /// The first key of each run of keys, and how many live keys it has.
    pub counts: Vec<(Bytes, u32)>,
    /// The leases.
    pub leases: Leases,
    /// The lease of each key that has one.
    pub lease_keys: Vec<(LeaseId, Bytes)>,
    /// The members.
    pub membership: Membership,
    /// The raw bytes of the tables that are equal on every member.
    pub alike: BTreeMap<Table, Vec<(Bytes, Bytes)>>,
    /// Errors of everything that could not be read.
    pub unread: Vec<String>,
}

/// The tables that hold nothing specific to one member.
const ALIKE: [Table; 9] = [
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
    /// Reads everything in a store, including the overlay in memory.
    pub fn read(storage: &Storage) -> Self {
        let mut tables = Self::default();
        for table in Table::ALL {
            let rows = storage.view().read_table(table).unwrap_or_else(|damage| {
                tables.unread.push(damage.to_string());
                Vec::new()
            });
            for (key, value) in rows {
                if let Err(error) = tables.take(table, &key, &value) {
                    tables.unread.push(error);
                }
                if ALIKE.contains(&table) {
                    tables.alike.entry(table).or_default().push((key, value));
                }
            }
        }
        let rows = |table| tables.alike.get(&table).into_iter().flatten().cloned();
        let leases = Leases::load(rows(Table::Leases));
        let members = [Table::Members, Table::MembersRemoved, Table::Cluster].into_iter();
        let members = members.flat_map(|table| rows(table).map(move |(k, v)| (table, k, v)));
        let membership = Membership::load(members);
        match leases {
            Ok(leases) => tables.leases = leases,
            Err(row) => tables.unread.push(format!("lease {row:?}")),
        }
        match membership {
            Ok(membership) => tables.membership = membership,
            Err(error) => tables.unread.push(error.to_string()),
        }
        tables
    }

    fn take(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), String> {
        let said = |error: mainstay_store::mvcc::Corruption| error.to_string();
        match table {
            Table::Rows => self.rows.push(StoredRow::read(key, value).map_err(said)?),
            Table::Keys => self.keys.push(StoredKey::read(key, value).map_err(said)?),
            Table::Counts => self.counts.push(stored_count(key, value).map_err(said)?),
            Table::Meta => self.facts.take(key, value).map_err(said)?,
            Table::LeaseKeys => {
                let row = lease::keys::parse(key).map(|(id, k)| (id, Bytes::copy_from_slice(k)));
                self.lease_keys.push(row.ok_or_else(|| format!("lease's key {key:?}"))?);
            }
            _ => {}
        }
        Ok(())
    }
}

/// A disk whose log was read and whose store is open.
pub struct Opened {
    /// The content of the disk.
    pub image: DiskImage,
    /// The machine over the store.
    pub machine: Machine,
}

impl Opened {
    /// Opens a disk as a start does, and changes no more than a start. Returns `None` if there is
    /// no member on it.
    ///
    /// # Errors
    /// If something cannot be read, with the reason.
    pub fn open(name: &str, host: &Arc<HostDisk>) -> Result<Option<Self>, String> {
        // Faults that an injection has left on the machine end with the run.
        host.set_full(false);
        host.set_room(None);
        host.fail_writes(0);
        host.crash_in(u64::MAX);
        let disk = host.boot();
        let paths = DataDirPaths::new(&Files, &host.root().join("data"), None);
        if !datadir::exists(&disk, &paths) {
            return Ok(None);
        }
        let said = |error: &dyn std::fmt::Display| error.to_string();
        let files = files(&paths.member);
        let store_id = std::fs::read_to_string(paths.member.join("store-id"));
        let store_id = store_id.map_err(|error| said(&error))?;
        let store_id = u64::from_str_radix(store_id.get(..16).unwrap_or_default(), 16);
        let store_id = store_id.map_err(|error| said(&error))?;
        let log = Wal::open(&disk, &paths.log, WalOptions::default());
        let (log, recovered) = log.map_err(|error| said(&error))?;
        drop(log);
        let dir = generations::current(&disk, &paths.stores).map_err(|error| said(&error))?;
        let storage = Storage::open(&dir, StorageOptions::default());
        let storage = storage.map_err(|error| said(&error))?;
        let tables = Tables::read(&storage);
        let (applied, loaded) = (storage.applied(), storage.loaded());
        let options = MachineOptions { cluster_id: ClusterId(recovered.metadata.cluster) };
        let machine = Machine::open(storage, options).map_err(|error| said(&error))?;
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

    /// Closes the store, because a process may open each path only once.
    pub fn close(self) {
        let closing = self.machine.storage().close();
        drop(self.machine);
        closing.wait();
    }
}

/// Lists the files below a directory, in order.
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
