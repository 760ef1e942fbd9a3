//! Gives other threads access to the state of the machine.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_storage::{Damage, Table};
use mainstay_types::{Index, LeaseId, LogPosition, NodeId, Revision};

use super::tables::LockedState;
use crate::auth::Auth;
use crate::cluster::alarms::CORRUPT;
use crate::cluster::{Alarm, Membership};
use crate::lease::{self, Leases};
use crate::mvcc::Store;

/// A reader of the machine's current state. It is cheap to clone, and any thread may have one.
///
/// Each call sees the newest state. Two calls may see different states.
#[derive(Clone)]
pub struct Reader {
    shared: Arc<LockedState>,
}

/// A lease in the replicated table. Only the leader knows its exact remaining TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    pub id: LeaseId,
    pub granted_seconds: i64,
    /// The last checkpointed deadline, if there is one. It is measured on the lease clock, which
    /// runs only while there is a leader.
    pub until: Option<Duration>,
    /// The index of the entry that granted it.
    pub mark: Index,
}

impl Reader {
    pub(super) fn new(shared: Arc<LockedState>) -> Self {
        Self { shared }
    }

    /// Returns the key-value store. NB: Do not keep it for longer than one request, because an
    /// installed snapshot replaces the store.
    pub fn store(&self) -> Store {
        self.shared.read().store.clone()
    }

    /// Returns the position of the last applied entry. Response headers contain its term.
    pub fn applied(&self) -> LogPosition {
        self.store().storage().applied()
    }

    /// Returns the revision of the store for response headers.
    pub fn revision(&self) -> Revision {
        self.shared.read().store.revision()
    }

    /// Returns the members and the other cluster metadata, such as the version and the format
    /// level.
    pub fn members(&self) -> Arc<Membership> {
        self.shared.read().membership.clone()
    }

    /// Returns the users, the roles and their permissions.
    pub fn auth(&self) -> Arc<Auth> {
        self.shared.read().auth.clone()
    }

    pub fn is_auth_enabled(&self) -> bool {
        self.shared.read().auth.is_enabled()
    }

    pub fn auth_bytes(&self) -> usize {
        self.shared.read().auth_bytes
    }

    /// Returns a counter that grows whenever a client changes a key or a user. It is 0 only if no
    /// client has ever done that, and there is no lease.
    pub fn writes(&self) -> u64 {
        // Both revisions begin at 1.
        let key_changes = self.revision().0.unsigned_abs() - 1;
        let auth_changes = self.auth().revision().saturating_sub(1);
        let changes = key_changes + auth_changes;
        let has_leases = self.with_leases(Leases::len) > 0;
        if has_leases { changes.max(1) } else { changes }
    }

    pub const LEASE_BYTES: usize = 256;

    /// Estimates the memory of the leases, including the deadlines that a leader tracks for them.
    pub fn lease_bytes(&self) -> usize {
        Self::LEASE_BYTES * self.shared.read().leases.len()
    }

    pub fn alarms(&self) -> Vec<Alarm> {
        self.shared.read().alarms.list(0)
    }

    pub fn has_alarm(&self, kind: i32) -> bool {
        self.shared.read().alarms.any(kind)
    }

    /// Tells whether an alarm is on, and its member may clear it by itself.
    pub fn is_automatic(&self, alarm: Alarm) -> bool {
        self.shared.read().alarms.is_automatic(alarm)
    }

    /// Tells whether the alarm CORRUPT names this member.
    pub fn is_corrupt(&self, member: NodeId) -> bool {
        self.shared.read().alarms.has(Alarm { kind: CORRUPT, member: member.0 })
    }

    /// Tells whether the cluster has stopped serving because it is migrating back to etcd.
    pub fn is_fenced(&self) -> bool {
        self.shared.read().membership.fence().is_some()
    }

    /// Returns `true` if the cluster has revoked the client certificate with this id.
    pub fn is_revoked(&self, id: &str) -> bool {
        self.shared.read().membership.revocations.contains(id)
    }

    pub fn lease(&self, id: LeaseId) -> Option<LeaseInfo> {
        self.shared.read().leases.get(id).map(|lease| info(id, lease))
    }

    /// Returns all leases, by id.
    pub fn leases(&self) -> Vec<LeaseInfo> {
        self.shared.read().leases.iter().map(|(id, lease)| info(id, lease)).collect()
    }

    /// Calls `f` with the table of leases. No entry is applied during the call.
    pub fn with_leases<R>(&self, f: impl FnOnce(&Leases) -> R) -> R {
        f(&self.shared.read().leases)
    }

    /// Returns the keys of a lease in byte order.
    pub fn lease_keys(&self, id: LeaseId) -> Result<Vec<Bytes>, Damage> {
        lease_keys(&self.store(), id, usize::MAX, usize::MAX)
    }

    /// Sums `weight` over the keys of a lease, and stops once the sum exceeds `most`. `weight` is
    /// called with the approximate length of each key.
    pub fn weigh_lease(&self, id: LeaseId, most: usize, weight: fn(usize) -> usize) -> usize {
        let store = self.store();
        let (from, to) = lease::keys::rows(id);
        let mut sum = 0;
        let mut after = None::<Vec<u8>>;
        loop {
            // Open a new view for each batch, because an open view keeps LMDB from reusing old
            // pages.
            let view = store.storage().view();
            let start = after.take();
            let start = start.as_deref().map_or(as_slice(&from), Bound::Excluded);
            for entry in view.try_scan(Table::LeaseKeys, start, as_slice(&to)).take(1000) {
                // An estimate can ignore damage. The operation that reads the keys will report it.
                let Ok((row, _)) = entry else { return sum };
                sum += weight(row.len());
                if sum > most {
                    return sum;
                }
                after = Some(row.to_vec());
            }
            if after.is_none() {
                return sum;
            }
        }
    }

    /// Returns the first key of the lease `id` at or after `from`.
    pub fn lease_key_from(&self, id: LeaseId, from: &[u8]) -> Result<Option<Bytes>, Damage> {
        lease_key_from(&self.store(), id, from)
    }
}

/// Reads the first `most` keys of a lease in byte order, each cut off at about `len_max` bytes.
pub(super) fn lease_keys(
    store: &Store,
    id: LeaseId,
    most: usize,
    len_max: usize,
) -> Result<Vec<Bytes>, Damage> {
    let (from, to) = lease::keys::rows(id);
    let view = store.storage().view();
    let rows = view.try_scan(Table::LeaseKeys, as_slice(&from), as_slice(&to));
    let mut keys = Vec::new();
    for entry in rows.take(most) {
        let (row, _) = entry?;
        keys.extend(key_of(&row[..row.len().min(len_max)]));
    }
    Ok(keys)
}

fn key_of(row: &[u8]) -> Option<Bytes> {
    let (_, key) = lease::keys::parse(row)?;
    Some(Bytes::copy_from_slice(key))
}

/// Returns the first key of the lease `id` at or after `from`.
pub(super) fn lease_key_from(
    store: &Store,
    id: LeaseId,
    from: &[u8],
) -> Result<Option<Bytes>, Damage> {
    let from = lease::keys::row(id, from);
    let (_, to) = lease::keys::rows(id);
    let view = store.storage().view();
    let first = view.try_scan(Table::LeaseKeys, Bound::Included(&from), as_slice(&to)).next();
    Ok(first.transpose()?.and_then(|(row, _)| key_of(&row)))
}

/// Weighs the first `most + 1` keys of a lease, each as one per 512 bytes. A result above `most`
/// means that the limit is exceeded.
pub(super) fn lease_keys_up_to(store: &Store, id: LeaseId, most: u64) -> u64 {
    let (from, to) = lease::keys::rows(id);
    let view = store.storage().view();
    let rows = view.try_scan(Table::LeaseKeys, as_slice(&from), as_slice(&to));
    let mut weight: usize = 0;
    for (_, entry) in (0..=most).zip(rows) {
        weight += entry.map_or(1, |(row, _)| row.len().div_ceil(512));
    }
    weight as u64
}

fn as_slice(bound: &Bound<[u8; 8]>) -> Bound<&[u8]> {
    match bound {
        Bound::Included(key) => Bound::Included(key),
        Bound::Excluded(key) => Bound::Excluded(key),
        Bound::Unbounded => Bound::Unbounded,
    }
}

fn info(id: LeaseId, lease: &lease::Lease) -> LeaseInfo {
    LeaseInfo { id, granted_seconds: lease.granted_seconds, until: lease.until, mark: lease.mark }
}
