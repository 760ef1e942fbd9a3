//! Admits requests, identifies their callers, and checks their permissions.

use std::sync::Arc;

use mainstay_audit::Trail;
use mainstay_budget::Claim;
use mainstay_command::{Command, KeyRange, Op, Rejection, Txn};
use mainstay_errors::ServeError;
use mainstay_runtime::timeout;
use mainstay_store::auth::{Auth, Principal, ROOT, Requester};
use mainstay_tls::PeerIdentity;
use mainstay_types::Origin;

use super::Handle;
use crate::authentication::Credentials;
use crate::frontend::admin::Admin;
use crate::frontend::context::Availability;
use crate::frontend::proposing::Size;

/// The sender of a request that passed [`Handle::admit`].
///
/// A caller has credentials instead of an identity. A stream may stay open for a long time, so each
/// of its requests is checked against the user's current permissions.
#[derive(Clone, Debug)]
pub struct Caller {
    pub(super) credentials: Credentials,
    /// The client's connection. Fair queues serve origins round-robin.
    pub(in crate::frontend) origin: Origin,
    /// The claim to which the request's memory is charged.
    pub claim: Claim,
    pub trail: Trail,
}

impl Caller {
    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }
}

/// A request whose caller may access all keys that it names. Only the permission checks of
/// [`Handle`] create one, and each check that looks at those keys demands one. Otherwise, an error
/// such as "too expensive" would reveal whether a forbidden key exists.
pub(in crate::frontend) struct Permitted<'a, T>(&'a T);

impl<'a, T> Permitted<'a, T> {
    pub(in crate::frontend) fn get(&self) -> &'a T {
        self.0
    }
}

/// The properties of a request that are checked before its content.
#[derive(Clone, Debug)]
pub struct Admission {
    /// Whether learners must reject this method. Read replicas serve it anyway.
    pub voters_only: bool,
    /// Whether the `client-api-version` header is invalid UTF-8.
    pub garbled_version: bool,
    /// Whether the client has set `hasleader`, asking for an error if this member has no leader.
    pub wants_leader: bool,
    /// Whether the method only reports the member's health.
    pub is_probe: bool,
    /// The verified certificate of the connection, even if the `credentials` are a token.
    pub certificate: Option<PeerIdentity>,
    pub credentials: Credentials,
    pub origin: Origin,
    /// The claim to which the request's memory is charged.
    pub claim: Claim,
    pub trail: Trail,
}

impl Handle {
    /// Performs the checks that come before every request, in etcd's order.
    ///
    /// # Errors
    /// The first check that fails.
    pub async fn admit(&self, request: Admission) -> Result<Caller, ServeError> {
        let Availability { stopped, is_learner, has_leader } = self.local.context().availability();
        if stopped {
            return Err(ServeError::Stopped);
        }
        if !request.is_probe {
            self.check_certificate(request.certificate.as_ref())?;
        }
        if request.voters_only && is_learner && !self.limits().read_replica {
            return Err(ServeError::NotForLearner);
        }
        if request.garbled_version {
            return Err(ServeError::GarbledVersion);
        }
        if request.wants_leader && !has_leader && !self.election_succeeds().await {
            return Err(ServeError::NoLeader);
        }
        if self.is_token_ahead(&request.credentials) {
            // Another member may have issued this token a moment ago.
            let caught_up = self.local.read_barrier().await;
            if self.is_auth_enabled() {
                caught_up?;
            }
        }
        Ok(Caller {
            credentials: request.credentials,
            origin: request.origin,
            claim: request.claim,
            trail: request.trail,
        })
    }

    /// Rejects a revoked certificate, whose connection is closed only within a second, and applies
    /// `--require-auth`. For that flag, a check at admission is enough, because such a member does
    /// not let authentication be turned off again, which would give the open streams full access.
    fn check_certificate(&self, certificate: Option<&PeerIdentity>) -> Result<(), ServeError> {
        if certificate.is_some_and(|it| self.local.reader().is_revoked(it.id())) {
            return Err(ServeError::CertificateRevoked);
        }
        let is_locked = self.limits().requires_auth && !self.is_auth_enabled();
        if is_locked && certificate.is_none_or(|it| it.common_name() != ROOT) {
            return Err(ServeError::AwaitsAuth);
        }
        Ok(())
    }

    /// Returns `true` if `credentials` is a token that this member must catch up with.
    fn is_token_ahead(&self, credentials: &Credentials) -> bool {
        let authentication = self.local.resources().authentication();
        // Compare with the driver's applied index, not the store's: the store may be ahead, but a
        // token is known only once the driver has processed its entry.
        if let Some(made_at) = authentication.made_at(credentials) {
            let applied = self.local.context().status.borrow().applied.index;
            return made_at > applied && self.is_auth_enabled();
        }
        // A signed token counts even while authentication seems off. A lagging member could
        // otherwise turn it on during the request, and then find the token in the future.
        authentication.is_ahead(credentials, || self.local.reader().auth().revision())
    }

    /// Waits for a running election, and returns whether it has produced a leader. Gives up one
    /// election timeout after this member lost the previous leader.
    ///
    /// NB: This spares `hasleader` requests a rejection during a planned handover. A stopping
    /// leader disconnects its clients just before it transfers leadership, so they reach the other
    /// members during the election. A rejected watch would make kube-apiserver drop its cache and
    /// end the watches of all its clients.
    async fn election_succeeds(&self) -> bool {
        let mut status = self.watch_status();
        let Some(lost) = status.borrow().leader_lost else { return false };
        let left = (lost + self.limits().election_timeout).saturating_since(self.runtime().now());
        let elected = async {
            while status.borrow_and_update().leader.is_none() {
                if status.changed().await.is_err() {
                    return false;
                }
            }
            true
        };
        // Box this rare path to keep the future of `admit` small, because every request has one.
        Box::pin(mainstay_runtime::timeout(self.runtime(), left, elected)).await.unwrap_or(false)
    }

    /// Resolves the caller's credentials to a user in `auth`.
    pub(in crate::frontend) fn identify(
        &self,
        caller: &Caller,
        auth: &Auth,
    ) -> Result<Requester, ServeError> {
        let authentication = self.local.resources().authentication();
        let who = authentication.identify(&caller.credentials, auth, self.local.runtime())?;
        if caller.trail.is_on() && (!auth.is_enabled() || auth.user(&who.user).is_some()) {
            caller.trail.identify(&who.user);
        }
        Ok(who)
    }

    /// Returns a caller that is bound to its current user, so that a long call on `range` survives
    /// the expiry of its token. The user's permissions are still checked for each operation.
    ///
    /// # Errors
    /// When the caller's token is not valid, or the caller may not read the range.
    pub fn pin_user(&self, caller: &Caller, range: &KeyRange) -> Result<Caller, ServeError> {
        let auth = self.local.reader().auth();
        let who = self.identify(caller, &auth)?;
        let known = auth.recognise(&who, range).map_err(|rejection| self.rejected(rejection))?;
        // Keep certificate credentials as they are. `Credentials::Known` becomes invalid when the
        // user's password changes, which must not affect a client with a certificate.
        let has_certificate = matches!(caller.credentials, Credentials::Certificate(_));
        let credentials = match known {
            Some(known) if !has_certificate => Credentials::Known(known),
            _ => caller.credentials.clone(),
        };
        Ok(Caller { credentials, ..caller.clone() })
    }

    /// Rejects a caller without permission. Returns the users and roles that the decision is based
    /// on, for [`Handle::recheck_permission`].
    pub(super) fn permit(
        &self,
        caller: &Caller,
        check: impl FnOnce(&Auth, &Requester) -> Result<(), Rejection>,
    ) -> Result<Arc<Auth>, ServeError> {
        let auth = self.local.reader().auth();
        let who = self.identify(caller, &auth)?;
        check(&auth, &who).map_err(|rejection| self.rejected(rejection))?;
        Ok(auth)
    }

    /// Authorises a transaction that only reads. Also returns what [`Handle::permit`] returns.
    pub(super) fn permit_reads<'a>(
        &self,
        caller: &Caller,
        txn: &'a Txn,
    ) -> Result<(Permitted<'a, Txn>, Arc<Auth>), ServeError> {
        // Only writes look up the keys of a lease.
        let auth = self.permit(caller, |auth, who| auth.permits_txn(who, txn, &|_, _| None))?;
        Ok((Permitted(txn), auth))
    }

    /// Authorises a write of keys before it is proposed. This member may lag, so it catches up
    /// before it denies, and the machine checks again. Other commands name no keys, so they need
    /// this only to keep a denied request from being announced in the audit log.
    pub(super) async fn permit_write<'a>(
        &self,
        caller: &Caller,
        command: &'a Arc<Command>,
    ) -> Result<Permitted<'a, Arc<Command>>, ServeError> {
        let names_keys = matches!(command.op, Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_));
        let check = || Box::pin(self.check_write(caller, command));
        let is_needed = names_keys || caller.trail.is_on();
        if is_needed && self.is_auth_enabled() && check().await.is_err() {
            self.read_barrier(caller).await?;
            check().await?;
        }
        Ok(Permitted(command))
    }

    async fn check_write(&self, caller: &Caller, command: &Arc<Command>) -> Result<(), ServeError> {
        let auth = self.local.reader().auth();
        let size = Size::of(&command.op);
        let who = self.identify(caller, &auth)?;
        let command = command.clone();
        // The leases are checked below.
        let check = move || auth.permits_op(&who, &command.op, &|_, _| None);
        let checked = if size.is_small() { check() } else { self.job(caller, check).await? };
        checked.map_err(|rejection| self.rejected(rejection))?;
        let leases = Vec::from_iter(size.leases);
        if !leases.is_empty() {
            self.permit_leases(caller, &leases, Auth::permits_lease_end).await?;
        }
        Ok(())
    }

    /// Repeats `check` after a read, if users or roles differ from `auth`, which the first check
    /// used. The read may have returned data that was written after a permission was revoked.
    ///
    /// If the check passes, the result can be used as it is, because the caller could read the same
    /// data now.
    pub(super) fn recheck_permission(
        &self,
        caller: &Caller,
        auth: &Auth,
        check: impl FnOnce(&Auth, &Requester) -> Result<(), Rejection>,
    ) -> Result<(), ServeError> {
        if self.local.reader().auth().version() == auth.version() {
            return Ok(());
        }
        self.permit(caller, check).map(drop)
    }

    /// Returns the operations for administrators. This check uses the users that this member knows,
    /// which may be outdated. So each operation is authorised again in log order.
    ///
    /// # Errors
    /// When the caller is not an administrator, or a strict audit log cannot be written.
    pub async fn admin<'a>(&'a self, caller: &'a Caller) -> Result<Admin<'a>, ServeError> {
        let by = self.principal(caller, Auth::permits_admin)?;
        caller.trail.announce().await?;
        Ok(Admin::new(self, caller, by))
    }

    /// Like [`Handle::permit`], but returns the user for later checks.
    fn principal(
        &self,
        caller: &Caller,
        check: impl FnOnce(&Auth, &Requester) -> Result<(), Rejection>,
    ) -> Result<Principal, ServeError> {
        let auth = self.local.reader().auth();
        let who = self.identify(caller, &auth)?;
        check(&auth, &who).map_err(|rejection| self.rejected(rejection))?;
        Ok(auth.principal(who.user))
    }

    /// Authorises an administrative operation that does not go through the log, such as a backup.
    /// Returns the users and roles that the decision is based on.
    ///
    /// A read barrier makes the check see every acknowledged change of users. With authentication
    /// off, the barrier is best effort, so that an operator can examine and back up a cluster that
    /// has lost its quorum. The member may then miss that authentication was just enabled. That
    /// exposes nothing new, because it would still serve serializable reads to anybody.
    pub(in crate::frontend) async fn permit_local_admin(
        &self,
        caller: &Caller,
    ) -> Result<Arc<Auth>, ServeError> {
        let local = &self.local;
        if self.permit(caller, Auth::permits_admin)?.is_enabled() {
            self.read_barrier(caller).await?;
        } else if local.status().leader.is_some() {
            let limit = 2 * self.limits().election_timeout;
            let _ = timeout(self.runtime(), limit, self.read_barrier(caller)).await;
        }
        self.permit(caller, Auth::permits_admin)
    }

    /// Returns a guard with which a streaming response rechecks the caller's permission before each
    /// message.
    ///
    /// # Errors
    /// When the caller's token is not valid.
    pub fn stream_guard(&self, caller: &Caller) -> Result<StreamGuard, ServeError> {
        let user = self.principal(caller, |_, _| Ok(()))?;
        Ok(StreamGuard { handle: self.clone(), caller: caller.clone(), user })
    }

    pub fn is_audited(&self) -> bool {
        self.local.audit().is_on()
    }

    pub fn is_auth_enabled(&self) -> bool {
        self.local.reader().is_auth_enabled()
    }

    /// Returns the name of the user that `credentials` identify. This member's view may be stale,
    /// so use the result only for memory accounting and the audit log.
    pub fn user(&self, credentials: &Credentials) -> Option<String> {
        let auth = self.local.reader().auth();
        let authentication = self.local.resources().authentication();
        let who = authentication.identify(credentials, &auth, self.local.runtime()).ok()?;
        let exists = auth.user(&who.user).is_some();
        exists.then_some(who.user)
    }

    /// Rejects a caller who has not authenticated, before costly work. This member may lag, so it
    /// catches up before it rejects.
    ///
    /// # Errors
    /// When authentication is on and the caller has not authenticated.
    pub async fn authenticated(&self, caller: &Caller) -> Result<(), ServeError> {
        if self.require_user(caller).is_ok() {
            return Ok(());
        }
        self.read_barrier(caller).await?;
        self.require_user(caller)
    }

    /// Rejects a caller who has not authenticated.
    pub(super) fn require_user(&self, caller: &Caller) -> Result<(), ServeError> {
        self.permit(caller, |auth, who| auth.permits_anybody(who)).map(drop)
    }
}

/// Checks the permission again before each message of a long response.
///
/// The response outlives the expiry of its token and changes to other users. It ends when its user
/// is deleted, gets another password, or loses the permission.
pub struct StreamGuard {
    handle: Handle,
    caller: Caller,
    user: Principal,
}

impl StreamGuard {
    /// Checks the user against the current users and roles.
    ///
    /// # Errors
    /// When the response must end.
    pub fn check(
        &self,
        check: impl Fn(&Auth, &Requester) -> Result<(), Rejection>,
    ) -> Result<(), ServeError> {
        let auth = self.handle.local.reader().auth();
        if auth.verify(&self.user).and_then(|who| check(&auth, &who)).is_ok() {
            return Ok(());
        }
        // The saved user has failed the check, so identify the caller afresh. No user was saved if
        // authentication was off when the response began, but a certificate may identify one now.
        self.handle.permit(&self.caller, check).map(drop)
    }
}
