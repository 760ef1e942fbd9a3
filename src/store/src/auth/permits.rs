//! Checks what an identity may do. The serving member calls these functions before a read, and the
//! machine calls them before it applies a write.
//!
//! With authentication off, everybody may do everything. The order of the checks is that of etcd,
//! because the order decides which error a client sees.

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_command::{AuthOp, DeleteRange, KeyRange, Op, Put, RangeEnd, Rejection, Txn, TxnOp};
use mainstay_types::LeaseId;

use super::permissions::{Permissions, Ranges};
use super::table::{Auth, ROOT};
use super::{Principal, Requester};

/// Returns the first key of a lease at or after the given key. A lease that does not exist has no
/// keys.
///
/// It is a seek rather than a list, because a lease can have millions of keys. A check then needs
/// only one seek for each range that the user may access.
pub type LeaseKeys<'f> = &'f dyn Fn(LeaseId, &[u8]) -> Option<Bytes>;

/// Selects either the readable or the writable ranges of a user's permissions.
type Pick = fn(&Permissions) -> &Ranges;

type Permitted = Result<(), Rejection>;

impl Auth {
    /// Binds a user name to the fingerprint of that user's current password.
    pub fn principal(&self, user: String) -> Principal {
        Principal { credential: self.credential(&user), user }
    }

    /// Returns the fingerprint of the user's current password. See [`Principal::credential`].
    pub fn credential(&self, user: &str) -> u32 {
        self.user(user).map_or(0, |user| crc32c::crc32c(&user.password.0))
    }

    /// Returns the current identity of a user who was checked earlier, possibly by another member.
    ///
    /// # Errors
    /// [`Rejection::AuthOldRevision`] if the user has been deleted or has another password.
    pub fn verify(&self, principal: &Principal) -> Result<Requester, Rejection> {
        self.permits_credential(&principal.user, principal.credential)?;
        if principal.user.is_empty() {
            return Ok(Requester::default());
        }
        Ok(Requester { user: principal.user.clone(), revision: self.revision() })
    }

    /// Rejects a request if `credential` is not the fingerprint of the user's current password.
    fn permits_credential(&self, user: &str, credential: u32) -> Permitted {
        let is_current = !self.is_enabled() || self.credential(user) == credential;
        if is_current { Ok(()) } else { Err(Rejection::AuthOldRevision) }
    }

    /// Checks that the request has an authenticated user, no matter which.
    ///
    /// # Errors
    /// [`Rejection::UserEmpty`].
    pub fn permits_anybody(&self, who: &Requester) -> Permitted {
        if self.is_enabled() && who.user.is_empty() { Err(Rejection::UserEmpty) } else { Ok(()) }
    }

    /// Checks that the user has the `root` role.
    ///
    /// NB: This function does not check the auth revision, so an administrator can make several
    /// changes with one token. The identity must come from a token that is valid in this table, or
    /// from [`Auth::verify`].
    ///
    /// # Errors
    /// [`Rejection::UserEmpty`], [`Rejection::UserNotFound`] or [`Rejection::PermissionDenied`].
    pub fn permits_admin(&self, who: &Requester) -> Permitted {
        if !self.is_enabled() {
            return Ok(());
        }
        self.permits_anybody(who)?;
        let user = self.user(&who.user).ok_or(Rejection::UserNotFound)?;
        if user.roles.contains(ROOT) { Ok(()) } else { Err(Rejection::PermissionDenied) }
    }

    /// Checks that the user may read every key of a range.
    ///
    /// # Errors
    /// [`Rejection::UserEmpty`], [`Rejection::AuthOldRevision`] or [`Rejection::PermissionDenied`].
    pub fn permits_read(&self, who: &Requester, range: &KeyRange) -> Permitted {
        self.permits_keys(who, range, |permissions| &permissions.read)
    }

    /// Checks that the user may write every key of a range.
    ///
    /// # Errors
    /// As [`Auth::permits_read`].
    pub fn permits_write(&self, who: &Requester, range: &KeyRange) -> Permitted {
        self.permits_keys(who, range, |permissions| &permissions.write)
    }

    fn permits_keys(&self, who: &Requester, range: &KeyRange, pick: Pick) -> Permitted {
        match self.permitted(who, pick)? {
            Some(ranges) if !ranges.cover(range) => Err(Rejection::PermissionDenied),
            _ => Ok(()),
        }
    }

    /// Returns the ranges that `who` may read or write, depending on `pick`. `None` means that all
    /// keys are permitted, because authentication is off or the user has the `root` role.
    fn permitted(&self, who: &Requester, pick: Pick) -> Result<Option<&Ranges>, Rejection> {
        if !self.is_enabled() {
            return Ok(None);
        }
        if who.revision == 0 {
            return Err(Rejection::UserEmpty);
        }
        if who.revision < self.revision() {
            return Err(Rejection::AuthOldRevision);
        }
        let permissions = self.permissions_of(&who.user).ok_or(Rejection::PermissionDenied)?;
        if permissions.root { Ok(None) } else { Ok(Some(pick(permissions))) }
    }

    /// Checks a put. If the put attaches the key to a lease, the user must also be able to write
    /// the lease's other keys. The reason is that this user can then influence how long those keys
    /// exist.
    ///
    /// # Errors
    /// As [`Auth::permits_read`].
    pub fn permits_put(&self, who: &Requester, put: &Put, lease_keys: LeaseKeys<'_>) -> Permitted {
        self.permits_put_alone(who, put)?;
        if put.lease.0 == 0 { Ok(()) } else { self.permits_lease_end(who, put.lease, lease_keys) }
    }

    /// Checks a put, but not its lease.
    fn permits_put_alone(&self, who: &Requester, put: &Put) -> Permitted {
        let key = KeyRange::One(put.key.clone());
        self.permits_write(who, &key)?;
        if put.prev_kv { self.permits_read(who, &key) } else { Ok(()) }
    }

    fn permits_delete(&self, who: &Requester, delete: &DeleteRange) -> Permitted {
        self.permits_write(who, &delete.range)?;
        if delete.prev_kv { self.permits_read(who, &delete.range) } else { Ok(()) }
    }

    /// Checks every compare of a transaction and both of its branches, although only one branch
    /// will run.
    ///
    /// # Errors
    /// As [`Auth::permits_read`].
    pub fn permits_txn(&self, who: &Requester, txn: &Txn, lease_keys: LeaseKeys<'_>) -> Permitted {
        let mut leases = BTreeSet::new();
        self.permits_txn_alone(who, txn, &mut leases)?;
        leases.into_iter().try_for_each(|lease| self.permits_lease_end(who, lease, lease_keys))
    }

    /// Checks a transaction, but not the leases of its puts. Adds these leases to `leases`, so that
    /// each one is checked only once.
    ///
    /// Checking the leases last does not change the error that a client sees: once one check has
    /// passed, any later failure is `PermissionDenied`.
    fn permits_txn_alone(
        &self,
        who: &Requester,
        txn: &Txn,
        leases: &mut BTreeSet<LeaseId>,
    ) -> Permitted {
        for compare in &txn.compares {
            self.permits_read(who, &compare.range)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                TxnOp::Range(range) => self.permits_read(who, &range.range)?,
                TxnOp::Put(put) => {
                    self.permits_put_alone(who, put)?;
                    if put.lease.0 != 0 {
                        leases.insert(put.lease);
                    }
                }
                TxnOp::DeleteRange(delete) => self.permits_delete(who, delete)?,
                TxnOp::Txn(txn) => self.permits_txn_alone(who, txn, leases)?,
            }
        }
        Ok(())
    }

    /// Checks that the user may write every key on a lease. This is needed to revoke or renew the
    /// lease, because both decide how long its keys exist.
    ///
    /// # Errors
    /// As [`Auth::permits_read`].
    pub fn permits_lease_end(
        &self,
        who: &Requester,
        lease: LeaseId,
        lease_keys: LeaseKeys<'_>,
    ) -> Permitted {
        self.permits_lease_keys(who, lease, lease_keys, |permissions| &permissions.write)
    }

    /// Checks that the user may read every key on a lease.
    ///
    /// # Errors
    /// As [`Auth::permits_read`].
    pub fn permits_lease_read(
        &self,
        who: &Requester,
        lease: LeaseId,
        lease_keys: LeaseKeys<'_>,
    ) -> Permitted {
        self.permits_lease_keys(who, lease, lease_keys, |permissions| &permissions.read)
    }

    /// Checks that all keys of `lease` are within the user's ranges that `pick` selects.
    fn permits_lease_keys(
        &self,
        who: &Requester,
        lease: LeaseId,
        lease_keys: LeaseKeys<'_>,
        pick: Pick,
    ) -> Permitted {
        // As in etcd, administrators do not need this check.
        if self.permits_admin(who).is_ok() {
            return Ok(());
        }
        let mut next = lease_keys(lease, &[]);
        while let Some(key) = next {
            let Some(ranges) = self.permitted(who, pick)? else { return Ok(()) };
            // All keys up to the end of the permitted range around `key` are allowed too, so skip
            // to the lease's first key beyond it.
            next = match ranges.end_around(&key).ok_or(Rejection::PermissionDenied)? {
                RangeEnd::Open => None,
                RangeEnd::Before(end) => lease_keys(lease, end),
            };
        }
        Ok(())
    }

    /// Requires an authenticated user for compactions and alarms. [`Auth::permits_op`] alone would
    /// accept them without a user, on the assumption that a member proposed them.
    ///
    /// # Errors
    /// [`Rejection::UserEmpty`].
    pub fn permits_anybody_to(&self, who: &Requester, op: &Op) -> Permitted {
        match op {
            Op::Compact { .. } | Op::Alarm { .. } => self.permits_anybody(who),
            _ => Ok(()),
        }
    }

    /// Checks that the user may see another user's roles. Users may see their own.
    ///
    /// # Errors
    /// As [`Auth::permits_admin`].
    pub fn permits_user_get(&self, who: &Requester, name: &str) -> Permitted {
        if who.user == name { Ok(()) } else { self.permits_admin(who) }
    }

    /// Checks that the user may see a role's permissions. Users may see the permissions of their
    /// own roles.
    ///
    /// # Errors
    /// As [`Auth::permits_admin`].
    pub fn permits_role_get(&self, who: &Requester, role: &str) -> Permitted {
        let has_role = self.user(&who.user).is_some_and(|user| user.roles.contains(role));
        if has_role { Ok(()) } else { self.permits_admin(who) }
    }

    /// Authorises a client's command when its entry is applied. `credential` is the fingerprint of
    /// the password that the user had when the command was proposed.
    ///
    /// # Errors
    /// As [`Auth::permits_op`] and [`Auth::verify`].
    pub fn permits_client(
        &self,
        who: &Requester,
        credential: u32,
        op: &Op,
        lease_keys: LeaseKeys<'_>,
    ) -> Permitted {
        self.permits_anybody(who)?;
        self.permits_credential(&who.user, credential)?;
        match op {
            Op::DowngradeSet { .. } | Op::FormatLevelSet { .. } => self.permits_admin(who),
            _ => self.permits_op(who, op, lease_keys),
        }
    }

    /// Checks that `who` may execute `op`. This is the only check for old log entries, which do not
    /// record whether a client or a member proposed them. `permits_client` adds stricter rules.
    ///
    /// NB: These rules decide the outcomes of entries in old logs, so they must not change.
    ///
    /// # Errors
    /// As [`Auth::permits_admin`] and [`Auth::permits_read`].
    pub fn permits_op(&self, who: &Requester, op: &Op, lease_keys: LeaseKeys<'_>) -> Permitted {
        if !self.is_enabled() {
            return Ok(());
        }
        match op {
            Op::Put(put) => self.permits_put(who, put, lease_keys),
            Op::DeleteRange(delete) => self.permits_delete(who, delete),
            Op::Txn(txn) => self.permits_txn(who, txn, lease_keys),
            Op::LeaseGrant { .. } => self.permits_anybody(who),
            Op::LeaseRevoke { id } => {
                self.permits_anybody(who)?;
                self.permits_lease_end(who, *id, lease_keys)
            }
            Op::Auth(AuthOp::Authenticate { .. }) => Ok(()),
            Op::Auth(_) | Op::FenceChange(_) | Op::RevocationChange(_) => self.permits_admin(who),
            // In old logs, a compaction or alarm without a user counts as proposed by a member.
            Op::Compact { .. } | Op::Alarm { .. } if who.user.is_empty() => Ok(()),
            Op::Compact { .. } => self.permits_admin(who),
            Op::Alarm { action: mainstay_command::AlarmAction::Get, .. } => Ok(()),
            Op::Alarm { .. } => self.permits_admin(who),
            // In old logs, these entries never carry a user, so there is nothing to check.
            Op::LeaseExpire { .. }
            | Op::LeaseCheckpoint { .. }
            | Op::ClusterVersionSet { .. }
            | Op::DowngradeSet { .. }
            | Op::FormatLevelSet { .. }
            | Op::MemberAttributes { .. }
            | Op::MemberStoreSet { .. }
            | Op::MemberPlaceSet { .. }
            | Op::HistoryNamed { .. }
            | Op::RevisionJump { .. } => Ok(()),
        }
    }
}
