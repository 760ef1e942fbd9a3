//! The small tables, which are completely in memory, and the lock for them.
//!
//! Only the thread that applies entries changes the tables. It holds the lock only for the moment
//! of a change.

use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use mainstay_raft::ConfState;
use mainstay_storage::{Damage, Storage, Table, View, Write};
use mainstay_types::{ClusterId, FormatLevel, NodeId};
use serde::{Deserialize, Serialize};

use super::MachineError;
use crate::auth::Auth;
use crate::cluster::membership::{ROW_LEVEL, RowError};
use crate::cluster::{Alarms, Membership, level};
use crate::lease::Leases;
use crate::mvcc::Store;

/// In table `Cluster`: Raft's configuration, in etcd's JSON form.
pub(super) const ROW_CONF_STATE: &[u8] = b"confState";

/// The state that readers see.
pub(super) struct State {
    pub store: Store,
    pub leases: Leases,
    pub membership: Arc<Membership>,
    pub alarms: Alarms,
    pub auth: Arc<Auth>,
    /// The cached result of [`Auth::bytes`], which has to visit all users and roles.
    pub auth_bytes: usize,
    pub conf_state: ConfState,
}

pub(super) struct LockedState(RwLock<State>);

impl LockedState {
    pub(crate) fn new(state: State) -> Self {
        Self(RwLock::new(state))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, State> {
        self.0.read().expect("no thread panicked while it changed the tables")
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.0.write().expect("no thread panicked while it changed the tables")
    }

    /// Replaces the state. Returns the storage of the old one.
    pub(crate) fn replace(&self, state: State) -> Storage {
        let old = std::mem::replace(&mut *self.write(), state);
        old.store.storage().clone()
    }
}

impl State {
    /// Reads the small tables of a store.
    pub(crate) fn load(storage: Storage) -> Result<Self, MachineError> {
        // NB: Check the level first. We would take the rows of a newer release for damage, and
        // start a repair.
        level::check(stored_level(&storage)?, FormatLevel::NEWEST)?;

        let store = Store::open(storage)?;
        let view = store.storage().view();
        let leases = Leases::load(view.read_table(Table::Leases)?.into_iter())
            .map_err(damaged(Table::Leases))?;
        let alarms = Alarms::load(view.read_table(Table::Alarms)?.into_iter())
            .map_err(damaged(Table::Alarms))?;
        let membership = Membership::load(rows(&view, &Membership::TABLES)?)?;
        let auth = Auth::load(rows(&view, &Table::AUTH)?)
            .map_err(|(table, key)| RowError { table, key })?;
        let conf_state = match view.try_get(Table::Cluster, ROW_CONF_STATE)? {
            None => ConfState::default(),
            Some(row) => {
                let key = Bytes::from_static(ROW_CONF_STATE);
                decode_conf_state(&row).ok_or(RowError { table: Table::Cluster, key })?
            }
        };
        drop(view);
        let membership = Arc::new(membership);
        let auth = Arc::new(auth);
        Ok(Self { store, leases, membership, alarms, auth_bytes: auth.bytes(), auth, conf_state })
    }

    /// Checks the stored cluster id against `asked`, and adopts `asked` if none is stored. If
    /// `asked` is 0, any stored id is accepted. Returns `true` if the id was adopted, and so must
    /// still be written.
    pub(crate) fn adopt_cluster_id(&mut self, asked: ClusterId) -> Result<bool, MachineError> {
        let stored = self.membership.cluster_id();
        if asked.0 == 0 || stored == asked {
            return Ok(false);
        }
        if stored.0 != 0 {
            return Err(MachineError::OtherCluster { stored, asked });
        }
        Arc::make_mut(&mut self.membership).set_cluster_id(asked);
        Ok(true)
    }

    /// Asserts the invariants. Also asserts that the stored tables contain the same data.
    pub(crate) fn check(&self) {
        self.leases.check();
        self.membership.check();
        self.auth.check();
        self.conf_state.check();
        let loaded = Self::load(self.store.storage().clone()).expect("what was written reads back");
        assert!(loaded.leases == self.leases, "leases in memory and in the tables differ");
        assert_eq!(loaded.alarms, self.alarms, "alarms in memory and in the tables differ");
        assert!(loaded.auth == self.auth, "users and roles in memory and in the tables differ");
        assert_eq!(loaded.conf_state, self.conf_state, "configurations differ");
        if loaded.membership.cluster_id().0 != 0 {
            assert_eq!(loaded.membership, self.membership, "members in memory and tables differ");
        }
        self.check_lease_keys();
    }

    /// Asserts that there is exactly one row for each existing key with a lease.
    fn check_lease_keys(&self) {
        let view = self.store.storage().view();
        let Ok(attached) = view.read_table(Table::LeaseKeys) else { return };
        let attached: Vec<Bytes> = attached.into_iter().map(|(key, _)| key).collect();
        drop(view);
        let all = mainstay_command::Range::newest(mainstay_command::KeyRange::all());
        let kvs = match self.store.range(&all) {
            Err(error) if error == self.store.read_failure() => return,
            read => read.expect("the newest revision can be read").kvs,
        };
        let mut wanted: Vec<Bytes> = kvs
            .iter()
            .filter(|kv| kv.lease.0 != 0)
            .map(|kv| crate::lease::keys::row(kv.lease, &kv.key))
            .collect();
        wanted.sort_unstable();
        assert_eq!(attached, wanted, "keys and the leases' rows differ");
        for row in &attached {
            let (lease, key) = crate::lease::keys::parse(row).expect("the row is ours");
            assert!(self.leases.get(lease).is_some(), "{key:?} hangs on {lease}, which is gone");
        }
    }
}

pub(super) fn conf_state_row(state: &ConfState) -> Write {
    let list = |ids: &std::collections::BTreeSet<NodeId>| ids.iter().map(|id| id.0).collect();
    let record = ConfStateRecord { voters: list(&state.voters), learners: list(&state.learners) };
    let json = serde_json::to_string(&record).expect("plain records always serialise");
    let key = Bytes::from_static(ROW_CONF_STATE);
    Write { table: Table::Cluster, key, value: super::value(json) }
}

fn decode_conf_state(row: &[u8]) -> Option<ConfState> {
    let record: ConfStateRecord = serde_json::from_slice(row).ok()?;
    let set = |ids: Vec<u64>| ids.into_iter().map(NodeId).collect();
    Some(ConfState { voters: set(record.voters), learners: set(record.learners) })
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfStateRecord {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    voters: Vec<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    learners: Vec<u64>,
}

fn stored_level(storage: &Storage) -> Result<FormatLevel, MachineError> {
    let view = storage.view();
    let value = view.try_get(Table::Cluster, ROW_LEVEL)?;
    let key = Bytes::from_static(ROW_LEVEL);
    let row = value.map(|it| (Table::Cluster, key, Bytes::copy_from_slice(&it)));
    Ok(Membership::load(row.into_iter())?.level())
}

fn rows(
    view: &View<'_>,
    tables: &[Table],
) -> Result<std::vec::IntoIter<(Table, Bytes, Bytes)>, Damage> {
    let mut rows = Vec::new();
    for &table in tables {
        rows.extend(view.read_table(table)?.into_iter().map(|(key, value)| (table, key, value)));
    }
    Ok(rows.into_iter())
}

fn damaged(table: Table) -> impl Fn(Bytes) -> RowError {
    move |key| RowError { table, key }
}
