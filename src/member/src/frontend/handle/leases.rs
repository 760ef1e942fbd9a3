//! Reads, renews and revokes leases for clients. A lease has no owner, so a user's permission for
//! it follows from the keys that are attached to it.

use std::cell::Cell;
use std::sync::Arc;

use mainstay_budget::Charge;
use mainstay_command::{KeyValue, Op, Outcome, Rejection};
use mainstay_errors::ServeError;
use mainstay_store::auth::{Auth, LeaseKeys, Permissions, Requester};
use mainstay_store::machine::{LeaseInfo, Reader};
use mainstay_types::LeaseId;

use super::Handle;
use super::access::Caller;

/// The memory reserved per lease when a client lists all leases.
const LEASE_BYTES: usize = 64;

/// A permission check that looks up more attached keys than this runs on a background thread.
const LEASE_KEYS_MAX: usize = 100;

/// About how many keys such a check looks up in one chunk.
const LOOKUPS_PER_CHUNK: usize = 10 * LEASE_KEYS_MAX;

/// The keys of a lease are read on another thread if they need more memory than this.
const INLINE_LEASE_BYTES: usize = 32 << 10;

/// Checks that a user may do something with all keys of a lease.
type LeaseCheck = fn(&Auth, &Requester, LeaseId, LeaseKeys<'_>) -> Result<(), Rejection>;

/// A lease with its remaining time by the leader's clock.
pub struct LiveLease {
    pub lease: LeaseInfo,
    pub remaining_millis: u64,
}

impl Handle {
    /// Ends a lease and deletes its keys.
    ///
    /// The permission is checked before proposing, because a revocation in the log blocks renewals
    /// of the lease until it is applied, even if it is then rejected.
    ///
    /// # Errors
    /// As for [`Handle::propose`].
    pub async fn lease_revoke(&self, caller: &Caller, id: LeaseId) -> Result<Outcome, ServeError> {
        let leases = [id];
        let permit = || self.permit_leases(caller, &leases, Auth::permits_lease_end);
        if let Err(ServeError::Rejected(..)) = permit().await {
            // The permission may have been granted just now, so catch up and check again.
            self.read_barrier(caller).await?;
            permit().await?;
        }
        self.propose(caller, Op::LeaseRevoke { id }).await
    }

    /// Renews a lease and returns its TTL in seconds, or 0 if there is no such lease. The leader
    /// decides.
    ///
    /// # Errors
    /// When no leader responds in time, or the caller may not write the lease's keys.
    pub async fn lease_renew(&self, caller: &Caller, id: LeaseId) -> Result<i64, ServeError> {
        self.permit_leases(caller, &[id], Auth::permits_lease_end).await?;
        self.local.cluster().lease_renew(id).await
    }

    /// Runs the permission `check` on the keys attached to each of `leases`. Returns the users and
    /// roles that the decision is based on.
    ///
    /// Checking a lease takes about one key lookup per permission of the user. If that adds up to
    /// many lookups, they run in chunks on a background thread.
    pub(super) async fn permit_leases(
        &self,
        caller: &Caller,
        leases: &[LeaseId],
        check: LeaseCheck,
    ) -> Result<Arc<Auth>, ServeError> {
        let auth = self.permit(caller, |auth, who| auth.permits_anybody(who))?;
        let who = self.identify(caller, &auth)?;
        if auth.permits_admin(&who).is_ok() {
            return Ok(auth);
        }

        let lookups_each = 1 + auth.permissions_of(&who.user).map_or(0, Permissions::count);
        let is_short = leases.len().saturating_mul(lookups_each) <= LEASE_KEYS_MAX;
        let leases_per_chunk = (LOOKUPS_PER_CHUNK / lookups_each).max(1);
        for leases in leases.chunks(leases_per_chunk) {
            let auth = auth.clone();
            let who = who.clone();
            let leases = leases.to_vec();
            let reader = self.local.reader().clone();
            let check =
                move || check_leases(&reader, &leases, |id, keys| check(&auth, &who, id, keys));
            let checked = if is_short { check() } else { self.chunk(caller, check).await? };
            checked.map_err(|rejection| self.rejected(rejection))?;
        }
        Ok(auth)
    }

    /// Returns a lease with its remaining time, or `None` if there is no such lease.
    ///
    /// # Errors
    /// When no leader responds in time, or the caller has not authenticated.
    pub async fn lease(
        &self,
        caller: &Caller,
        id: LeaseId,
    ) -> Result<Option<LiveLease>, ServeError> {
        self.require_user(caller)?;
        let left = self.local.cluster().lease_remaining(id).await?;
        // The remaining time came from the leader, but the lease's other data is read locally. So
        // catch up first, or this member might not know the lease yet.
        self.read_barrier(caller).await?;
        self.require_user(caller)?;
        self.check_not_fenced()?;
        let Some(remaining_millis) = left else { return Ok(None) };
        Ok(self.local.reader().lease(id).map(|lease| LiveLease { lease, remaining_millis }))
    }

    /// Returns the keys attached to `lease`, in byte order, and a charge that covers them and their
    /// encoding. Returns `None` if the lease has ended in the meantime.
    ///
    /// # Errors
    /// When the caller may not read them, or gets no memory for them.
    pub async fn lease_keys(
        &self,
        caller: &Caller,
        lease: &LeaseInfo,
    ) -> Result<Option<(Vec<bytes::Bytes>, Charge)>, ServeError> {
        let id = lease.id;
        let auth = self.permit_leases(caller, &[id], Auth::permits_lease_read).await?;
        let reader = self.local.reader().clone();
        // Count each key twice: as read, and as encoded in the response.
        let weight = |len| 2 * (len + KeyValue::OVERHEAD_BYTES);
        let mut bytes = reader.weigh_lease(id, INLINE_LEASE_BYTES, weight);
        let is_short = bytes <= INLINE_LEASE_BYTES;
        if !is_short {
            let reader = reader.clone();
            bytes = self.job(caller, move || reader.weigh_lease(id, usize::MAX, weight)).await?;
        }
        let charge = caller.claim.reserve(bytes).await?;

        let who = self.identify(caller, &auth)?;
        let version = auth.version();
        let read = move || {
            // Check the keys that are actually returned, because more may have been attached since
            // `permit_leases`.
            let keys = reader.lease_keys(id).map_err(|_| reader.store().read_failure())?;
            let key_from =
                |_, from: &[u8]| keys.get(keys.partition_point(|key| key < from)).cloned();
            auth.permits_lease_read(&who, id, &key_from)?;
            Ok((keys, charge))
        };
        let found = if is_short { read() } else { self.job(caller, read).await? };
        let found = found.map_err(|rejection| self.rejected(rejection))?;

        if self.local.reader().auth().version() != version {
            // Permissions changed during the read, so the check above used outdated ones. The
            // result may include a key that was attached after the change, so check again.
            self.permit_leases(caller, &[id], Auth::permits_lease_read).await?;
        }
        // The keys are valid only if the lease still exists. Comparing `mark`, the log index of the
        // grant, detects a lease that was revoked and granted again under the same id.
        let still_exists = self.local.reader().lease(id).is_some_and(|now| now.mark == lease.mark);
        Ok(still_exists.then_some(found))
    }

    /// Returns the ids of all leases, ordered by their remaining time as this member knows it.
    ///
    /// # Errors
    /// When no leader responds in time, or the caller may not read all keys that are attached to
    /// leases.
    pub async fn leases(&self, caller: &Caller) -> Result<Vec<LeaseId>, ServeError> {
        self.read_barrier(caller).await?;
        self.require_user(caller)?;
        self.check_not_fenced()?;
        let count = self.local.reader().with_leases(|leases| leases.len());
        caller.claim.reserve(LEASE_BYTES * count).await?.keep();
        let leases = self.local.leases(caller.origin).await?;
        self.permit_leases(caller, &leases, Auth::permits_lease_read).await?;
        Ok(leases)
    }
}

/// Runs `check` on each of `leases`, with a way to look up its keys. Fails if a lookup meets
/// damage, because the key that it has missed could be a forbidden one.
fn check_leases(
    reader: &Reader,
    leases: &[LeaseId],
    check: impl Fn(LeaseId, LeaseKeys<'_>) -> Result<(), Rejection>,
) -> Result<(), Rejection> {
    let is_damaged = Cell::new(false);
    let key_from = |id, from: &[u8]| match reader.lease_key_from(id, from) {
        Ok(key) => key,
        Err(_) => {
            is_damaged.set(true);
            None
        }
    };
    for &id in leases {
        check(id, &key_from)?;
    }
    if is_damaged.get() { Err(reader.store().read_failure()) } else { Ok(()) }
}
