//! The replicated table of leases. It only depends on the log.
//!
//! Invariants
//! - Id 0 is no lease. Any other number is a valid id, including negative ones.
//! - The mark of a lease is the index of the entry that granted it. If a lease is revoked and
//!   granted again with the same id, it has another mark. So an old proposal does not affect the
//!   new grant.
//! - Lease time never goes back. It is never ahead of the leader's clock. So the remaining time
//!   that is computed from it is never too short.
//! - The stored deadline of a lease is after the lease time at which it was stored. The difference
//!   is less than the TTL.
//! - The data in memory and the stored rows are equal at every applied index, because each change
//!   is also written.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use mainstay_command::LeaseRemaining;
use mainstay_storage::{Table, Write};
use mainstay_types::{Index, LeaseId, LogPosition, Term};

/// The maximum TTL in seconds. It is the same as in etcd.
pub const TTL_SECONDS_MAX: i64 = 9_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    pub granted_seconds: i64,
    /// The checkpointed deadline, on the clock of `Leases::time`. With `None`, the lease may have
    /// just been renewed, so a new leader gives it its whole TTL.
    pub until: Option<Duration>,
    /// The index of the entry that granted it.
    pub mark: Index,
}

impl Lease {
    /// Returns the remaining time that a new leader would give the lease, when the replicated lease
    /// clock (`Leases::time`) reads `time`.
    pub fn life(&self, time: Duration) -> Duration {
        let granted = seconds(self.granted_seconds);
        self.until.map_or(granted, |until| until.saturating_sub(time).min(granted))
    }
}

/// The effect of an entry on one lease. The leader's [`Clock`](super::Clock) needs these changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Granted(LeaseId, Lease),
    /// The lease was revoked or has expired.
    Revoked(LeaseId),
    /// Its remaining time was stored.
    Checkpointed(LeaseId, Lease),
    /// An expiry was applied, but did not end the lease. Either it was proposed in another term or
    /// for an earlier lease with this id, or the cluster is fenced or has the CORRUPT alarm.
    Spared(LeaseId),
}

impl Change {
    pub fn lease(&self) -> LeaseId {
        match self {
            Self::Granted(id, _)
            | Self::Revoked(id)
            | Self::Checkpointed(id, _)
            | Self::Spared(id) => *id,
        }
    }
}

/// Why a grant is rejected. The reasons are checked in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrantError {
    /// The id is 0.
    NoId,
    /// The TTL is longer than [`TTL_SECONDS_MAX`].
    TooLong,
    Exists,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leases {
    by_id: BTreeMap<LeaseId, Lease>,
    /// The lease time as of the last checkpoint. See `Leases::time`.
    time: Duration,
}

impl Leases {
    /// Reads the table from its stored rows. The error is the key of the first invalid row.
    pub fn load(rows: impl Iterator<Item = (Bytes, Bytes)>) -> Result<Self, Bytes> {
        let mut by_id = BTreeMap::new();
        let mut time = Duration::ZERO;
        for (key, value) in rows {
            if key.as_ref() == TIME_ROW {
                let millis = value.as_ref().try_into().map_err(|_| key)?;
                time = Duration::from_millis(u64::from_be_bytes(millis));
                continue;
            }
            let (id, lease) = decode(&key, &value).ok_or(key)?;
            by_id.insert(id, lease);
        }
        Ok(Self { by_id, time })
    }

    /// Returns the *lease time* as of the last checkpoint. This replicated clock advances only
    /// while there is a leader, and stored deadlines are measured against it.
    pub fn time(&self) -> Duration {
        self.time
    }

    pub fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.by_id.get(&id)
    }

    /// Returns the leases in id order, starting after the id `after` if it is given.
    pub fn after(&self, after: Option<LeaseId>) -> impl Iterator<Item = (LeaseId, &Lease)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.by_id.range((from, Bound::Unbounded)).map(|(id, lease)| (*id, lease))
    }

    /// Returns all leases by id.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.by_id.iter().map(|(id, lease)| (*id, lease))
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Grants a lease. `at` is the log index of the granting entry. A TTL below one second is
    /// raised to one second. The configured minimum TTL is enforced by the proposer, because
    /// replicated state must not depend on a member's flags.
    pub fn grant(
        &mut self,
        at: Index,
        id: LeaseId,
        ttl: i64,
        writes: &mut Vec<Write>,
    ) -> Result<Lease, GrantError> {
        if id.0 == 0 {
            return Err(GrantError::NoId);
        }
        if ttl > TTL_SECONDS_MAX {
            return Err(GrantError::TooLong);
        }
        if self.by_id.contains_key(&id) {
            return Err(GrantError::Exists);
        }
        let lease = Lease { granted_seconds: ttl.max(1), until: None, mark: at };
        self.by_id.insert(id, lease);
        writes.push(stored(id, Some(&lease)));
        Ok(lease)
    }

    /// Restarts every lease with its whole TTL, as if it were newly granted at the log index `at`.
    pub fn grant_again(&mut self, at: Index, writes: &mut Vec<Write>) -> Vec<Change> {
        let mut changes = Vec::new();
        for (id, lease) in &mut self.by_id {
            lease.until = None;
            lease.mark = at;
            writes.push(stored(*id, Some(lease)));
            changes.extend([Change::Revoked(*id), Change::Granted(*id, *lease)]);
        }
        changes
    }

    /// Ends a lease. Returns `false` if it did not exist. The caller has to delete its keys, and to
    /// write its [`removal`](Self::removal).
    pub fn revoke(&mut self, id: LeaseId) -> bool {
        self.by_id.remove(&id).is_some()
    }

    /// Returns the write that removes a lease from the store.
    pub(crate) fn removal(id: LeaseId) -> Write {
        stored(id, None)
    }

    /// Tells whether the expiry in the log entry at `position` is still valid. The entry must have
    /// the `term` in which the expiry was proposed. The lease must still be the one that was
    /// granted at the log index `mark`.
    pub fn may_expire(&self, position: LogPosition, term: Term, id: LeaseId, mark: Index) -> bool {
        position.term == term && self.by_id.get(&id).is_some_and(|lease| lease.mark == mark)
    }

    /// Advances the replicated lease clock to `time_millis`, which the leader of `term` proposed.
    /// Does nothing if the entry at `position` has another term, or if the clock would go back.
    /// Call this before `checkpoint` for the same entry, because deadlines are computed from this
    /// clock.
    pub fn advance(
        &mut self,
        position: LogPosition,
        term: Term,
        time_millis: u64,
        writes: &mut Vec<Write>,
    ) {
        let time = Duration::from_millis(time_millis);
        if position.term != term || time <= self.time {
            return;
        }
        self.time = time;
        let key = Bytes::from_static(TIME_ROW);
        let value = Some(Bytes::copy_from_slice(&time_millis.to_be_bytes()));
        writes.push(Write { table: Table::Leases, key, value });
    }

    /// Stores a lease's deadline as `remaining_millis` after the current `Leases::time`. A
    /// remaining time of zero or the whole TTL clears the deadline instead.
    ///
    /// Returns the updated lease, or `None` if the checkpoint is stale: its entry is not from
    /// `term`, or the lease is not the one granted at the log index `mark`.
    pub fn checkpoint(
        &mut self,
        position: LogPosition,
        term: Term,
        remaining: LeaseRemaining,
        writes: &mut Vec<Write>,
    ) -> Option<Lease> {
        if position.term != term {
            return None;
        }
        let LeaseRemaining { id, mark, remaining_millis } = remaining;
        let lease = self.by_id.get_mut(&id).filter(|lease| lease.mark == Index(mark))?;
        let rest = Duration::from_millis(remaining_millis);
        lease.until = if rest.is_zero() || rest >= seconds(lease.granted_seconds) {
            None
        } else {
            Some(self.time.saturating_add(rest).min(Duration::from_millis(u64::MAX)))
        };
        writes.push(stored(id, Some(lease)));
        Some(*lease)
    }

    /// Asserts the invariants. Tests and simulations call it.
    pub fn check(&self) {
        for (id, lease) in self.iter() {
            assert!(id.0 != 0, "there is a lease of id 0");
            assert!((1..=TTL_SECONDS_MAX).contains(&lease.granted_seconds), "{id}: {lease:?}");
            if let Some(until) = lease.until {
                let granted = seconds(lease.granted_seconds);
                assert!(!until.is_zero(), "{id} ends before lease time began");
                let ahead = until.saturating_sub(self.time);
                assert!(ahead < granted, "{id}: {ahead:?} left of {granted:?}");
            }
        }
    }
}

/// Returns the ids of leases, ordered by their remaining time. If two leases end at the same time,
/// the lower id comes first.
///
/// `lives` has every lease with its [`Lease::life`], sorted by id. `deadlines` has the exact
/// deadlines from the leader's [`Clock`](super::Clock), and is empty on other members. Leases that
/// are missing from `deadlines` come last, ordered by their value in `lives`.
pub fn by_remaining(
    lives: &[(LeaseId, Duration)],
    mut deadlines: Vec<(Duration, LeaseId)>,
) -> Vec<LeaseId> {
    deadlines.retain(|(_, id)| lives.binary_search_by_key(id, |(id, _)| *id).is_ok());
    deadlines.sort_unstable();
    let timed: BTreeSet<LeaseId> = deadlines.iter().map(|(_, id)| *id).collect();
    let others = lives.iter().filter(|(id, _)| !timed.contains(id));
    let mut others: Vec<_> = others.map(|(id, life)| (*life, *id)).collect();
    others.sort_unstable();
    deadlines.into_iter().chain(others).map(|(_, id)| id).collect()
}

/// Converts seconds to a duration. A negative number gives zero.
pub(super) fn seconds(n: i64) -> Duration {
    Duration::from_secs(u64::try_from(n).unwrap_or(0))
}

/// The key of the row that stores `Leases::time` in milliseconds. It is the encoding of id 0, which
/// no lease can have.
const TIME_ROW: &[u8] = &[0; 8];

/// Returns the write that stores a lease under its id, or deletes it for `None`. The value has
/// three 8-byte numbers: the TTL in seconds, the log index of the grant, and the deadline in
/// milliseconds of lease time (0 if it is not stored).
fn stored(id: LeaseId, lease: Option<&Lease>) -> Write {
    let value = lease.map(|lease| {
        let mut value = BytesMut::with_capacity(24);
        value.put_i64(lease.granted_seconds);
        value.put_u64(lease.mark.0);
        let millis = lease.until.map_or(0, |until| until.as_millis());
        value.put_u64(u64::try_from(millis).expect("no end lies beyond what can be stored"));
        value.freeze()
    });
    Write { table: Table::Leases, key: Bytes::copy_from_slice(&id.0.to_be_bytes()), value }
}

/// Decodes a lease row written by `stored`. Returns `None` if it is malformed.
fn decode(key: &[u8], value: &[u8]) -> Option<(LeaseId, Lease)> {
    let id = LeaseId(i64::from_be_bytes(key.try_into().ok()?));
    let number =
        |place: usize| value.get(place..place + 8)?.try_into().ok().map(u64::from_be_bytes);
    let granted_seconds = i64::try_from(number(0)?).ok()?;
    let mark = Index(number(8)?);
    let millis = number(16)?;
    let until = (millis != 0).then(|| Duration::from_millis(millis));
    (value.len() == 24).then_some((id, Lease { granted_seconds, until, mark }))
}
