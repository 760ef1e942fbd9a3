//! The operations for administrators.
//!
//! Invariant: only [`Handle::admin`](super::Handle::admin) gives a service an [`Admin`], and it
//! checks the caller. If authentication is off, every caller is an administrator.
//!
//! Each operation is also authorised in log order, because this member may lag. The machine checks
//! a replicated operation when it applies the entry. A local operation is checked behind a read
//! barrier (`Handle::permit_local_admin`).
//!
//! Operators store member ids, because an etcd member never changes its own. Ours gets a new one
//! when it rejoins, so in a request, a replaced id stands for its successor.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use mainstay_budget::Pool;
use mainstay_command::{Certificate, Fence, FenceChange, Op, Rejection, RevocationChange};
use mainstay_errors::ServeError;
use mainstay_identity::switch::Attempt;
use mainstay_store::auth::{Auth, Principal};
use mainstay_store::cluster::{
    self, Change, DowngradeError, Member, Membership, UnsafeChange, Version,
};
use mainstay_store::machine::backup::FullHash;
use mainstay_store::mvcc::HashKv;
use mainstay_types::{FormatLevel, NodeId, Origin};

use super::chunked::Chunked;
use super::handle::{Caller, Handle};
use super::local_member::LocalMember;
use super::upgrade::UpgradeStatus;

/// How many certificates can be revoked. Every member keeps them in memory.
const REVOCATIONS_MAX: usize = 10_000;

/// The administrative operations, bound to the caller of one request.
pub struct Admin<'a> {
    handle: &'a Handle,
    local: &'a LocalMember,
    caller: &'a Caller,
    /// The user of the caller.
    by: Principal,
    of: Origin,
}

/// The cluster's format level before and after [`Admin::finalize_upgrade`].
pub struct Finalized {
    pub before: FormatLevel,
    pub after: FormatLevel,
}

pub struct RevocationStatus {
    pub revoked: Vec<Certificate>,
    /// See [`LostRevocations`](mainstay_repair_state::LostRevocations).
    pub lost: Vec<Certificate>,
}

impl<'a> Admin<'a> {
    pub(super) fn new(handle: &'a Handle, caller: &'a Caller, by: Principal) -> Self {
        Self { handle, local: &handle.local, caller, by, of: caller.origin }
    }

    /// Hashes all keys at a revision, as etcd does.
    ///
    /// # Errors
    /// When the store rejects the revision.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKv, ServeError> {
        self.handle.permit_local_admin(self.caller).await?;
        let store = self.local.reader().store();
        let rejected = |rejection| ServeError::Rejected(rejection, store.revision());
        let job = store.hash_job(revision).map_err(rejected)?;
        self.local.hash(self.of, job).await?.map_err(rejected)
    }

    /// Hashes everything in this member's store, as etcd does.
    ///
    /// # Errors
    /// When the store is damaged.
    pub async fn hash(&self) -> Result<u32, ServeError> {
        self.handle.permit_local_admin(self.caller).await?;
        let local = self.local;
        let reader = local.reader().clone();
        let damaged = |_| local.read_failure();
        let began = local.runtime().now();
        let background = local.resources().background();
        let begun = background.chunk(self.of, move || FullHash::begin(&reader)).await?;
        let mut hashing = Chunked::new(local, self.of, begun.map_err(damaged)?);
        loop {
            let step = hashing.next(FullHash::step).await?;
            if let Some(hash) = step.map_err(damaged)? {
                local.metrics().whole_hash.observe(local.runtime().now() - began);
                return Ok(hash);
            }
        }
    }

    /// Replaces this member's store with a compact copy, while the member serves.
    ///
    /// # Errors
    /// When the disk has no space for the copy, a disk error occurs, or the member stops.
    pub async fn defragment(&self) -> Result<(), ServeError> {
        self.handle.permit_local_admin(self.caller).await?;
        // Use a separate task so that, as in etcd, the work continues if the client times out.
        let local = self.local.clone();
        let claim = self.caller.claim.clone();
        let (done, result) = tokio::sync::oneshot::channel();
        self.local.runtime().spawn(mainstay_runtime::Executor::Serve, "erase", async move {
            let _ = done.send(erase(&local).await);
            drop(claim);
        });
        result.await.unwrap_or(Err(ServeError::Stopped))
    }

    /// Transfers leadership to another voter. This member must lead.
    ///
    /// # Errors
    /// When this member does not lead, or when the other member does not take over in time.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), ServeError> {
        self.handle.permit_local_admin(self.caller).await?;
        self.local.driver().transfer_leader(self.local.reader().members().current_id(to)).await
    }

    /// Adds a member. Returns the new member and the updated member list.
    ///
    /// # Errors
    /// When the change would endanger the quorum, or when it fails.
    pub async fn member_add(
        &self,
        peer_urls: Vec<String>,
        learner: bool,
    ) -> Result<(Member, Vec<Member>), ServeError> {
        let local = self.local;
        let id = cluster::added_member_id(&peer_urls, local.runtime().wall().as_secs());
        let mut member = Member::new(id, peer_urls);
        member.learner = learner;
        let learners_max = Some(local.limits().learners_max);
        let change = Change::Add { member: member.clone(), learners_max };
        let check =
            |members: &Membership| cluster::may_add(members, learner, &local.cluster().reachable());
        let members = local.cluster().change_members(&change, Some(&self.by), check).await?;
        Ok((member, members))
    }

    /// Removes a member. Returns the remaining members.
    ///
    /// # Errors
    /// As for [`Admin::member_add`].
    pub async fn member_remove(&self, id: NodeId) -> Result<Vec<Member>, ServeError> {
        let local = self.local;
        let remove = |id| async move {
            let check = |members: &Membership| {
                cluster::may_remove(members, id, &local.cluster().reachable())
            };
            local.cluster().change_members(&Change::Remove(id), Some(&self.by), check).await
        };
        self.with_current_id(id, remove).await
    }

    /// Changes the peer URLs of a member. Returns all members.
    ///
    /// # Errors
    /// As for [`Admin::member_add`].
    pub async fn member_update(
        &self,
        id: NodeId,
        peer_urls: Vec<String>,
    ) -> Result<Vec<Member>, ServeError> {
        let peer_urls = &peer_urls;
        let update = |id| async move {
            let change = Change::Update { id, peer_urls: peer_urls.clone() };
            self.local.cluster().change_members(&change, Some(&self.by), |_| Ok(())).await
        };
        self.with_current_id(id, update).await
    }

    /// Promotes a learner to a voter. Returns all members.
    ///
    /// # Errors
    /// As for [`Admin::member_add`], and when the learner is not in sync with the leader.
    pub async fn member_promote(&self, id: NodeId) -> Result<Vec<Member>, ServeError> {
        self.with_current_id(id, |id| self.local.cluster().promote(id, &self.by)).await?;
        // The response lists this member's view of the membership, so wait until the promotion is
        // applied here.
        self.local.read_barrier().await?;
        Ok(self.local.reader().members().members().cloned().collect())
    }

    /// Runs `request` for the member that once had `id`.
    ///
    /// This member may not have applied the latest rejoin yet. The request then fails with "member
    /// not found", which an operator takes for a finished removal. To avoid that, we catch up and
    /// look the id up again.
    async fn with_current_id<T, F>(
        &self,
        id: NodeId,
        request: impl Fn(NodeId) -> F,
    ) -> Result<T, ServeError>
    where
        F: Future<Output = Result<T, ServeError>>,
    {
        let current = || self.local.reader().members().current_id(id);
        loop {
            let tried = current();
            let result = request(tried).await;
            let is_not_found = matches!(
                result,
                Err(ServeError::Rejected(Rejection::MemberNotFound, _)
                    | ServeError::UnsafeChange(UnsafeChange::Unknown))
            );
            if !is_not_found {
                return result;
            }
            self.local.read_barrier().await?;
            if current() == tried {
                return result;
            }
        }
    }

    /// Checks that the cluster can be downgraded to version `target`. If `start` is set, also
    /// starts the downgrade. Returns the cluster version from before the call.
    ///
    /// # Errors
    /// When the target is wrong, a downgrade was already started, or no leader responds in time.
    pub async fn downgrade(&self, target: &str, start: bool) -> Result<Version, ServeError> {
        let target = cluster::downgrade_target(target).map_err(ServeError::DowngradeError)?;
        self.handle.auth(self.caller, Auth::permits_admin).await?;
        let members = self.local.reader().members();
        members.may_downgrade(target).map_err(ServeError::DowngradeError)?;
        if start {
            let target = Some(target.to_string());
            self.handle.propose(self.caller, Op::DowngradeSet { target }).await?;
        }
        members.version().ok_or(ServeError::DowngradeError(DowngradeError::NoVersion))
    }

    /// Raises the cluster to the highest format level that its members support.
    ///
    /// # Errors
    /// When a member does not respond or does not support that level, or no leader responds in
    /// time.
    pub async fn finalize_upgrade(&self) -> Result<Finalized, ServeError> {
        // Catch up first, so that `UpgradeStatus::ask` also queries recently added members.
        self.local.read_barrier().await?;
        self.handle.auth(self.caller, Auth::permits_admin).await?;
        let status = UpgradeStatus::ask(self.local).await;
        let level = status.target()?;
        if level > status.level {
            self.handle.propose(self.caller, Op::FormatLevelSet { level }).await?;
        }
        Ok(Finalized { before: status.level, after: level })
    }

    /// Compares and swaps the cluster's fence, the replicated flag that stops all service before a
    /// return to etcd. Returns the fence that is in effect afterwards.
    ///
    /// # Errors
    /// When no leader responds in time, and for any change from or to the released fence of a
    /// switch. The members release it, and then only their verdict may lift it.
    pub async fn change_fence(&self, change: FenceChange) -> Result<Option<Fence>, ServeError> {
        self.handle.auth(self.caller, Auth::permits_admin).await?;
        let is_final = |fence: &Fence| fence.is_released && Attempt::of(fence.id).is_some();
        if change.expected.iter().chain(&change.new).any(is_final) {
            return Err(ServeError::Rejected(Rejection::Fenced, self.local.reader().revision()));
        }
        if change.new != change.expected {
            self.handle.propose(self.caller, Op::FenceChange(change)).await?;
        }
        Ok(self.local.reader().members().fence())
    }

    /// Revokes and reinstates client certificates. Returns all that are revoked afterwards.
    ///
    /// # Errors
    /// When the format level is below 5, too many are revoked, or no leader responds in time.
    pub async fn change_revocations(
        &self,
        change: RevocationChange,
    ) -> Result<Vec<Certificate>, ServeError> {
        self.handle.auth(self.caller, Auth::permits_admin).await?;
        let members = self.local.reader().members();
        let added =
            change.revoked.iter().filter(|it| !members.revocations.contains(&it.id)).count();
        if added > 0 && members.revocations.count() + added > REVOCATIONS_MAX {
            let text = "too many certificates are revoked. Reinstate those that have expired";
            return Err(ServeError::NotRevoked(text));
        }
        if change != RevocationChange::default() {
            if members.level() < FormatLevel::FIVE {
                let text = "revocations need format level 5. Run `mainstayctl upgrade finalize`";
                return Err(ServeError::NotRevoked(text));
            }
            self.handle.propose(self.caller, Op::RevocationChange(change)).await?;
        }
        Ok(self.local.reader().members().revocations.list())
    }

    /// Returns the revoked certificates, and those whose revocation a restore has undone.
    ///
    /// # Errors
    /// When no leader responds in time.
    pub async fn revocation_status(&self) -> Result<RevocationStatus, ServeError> {
        self.handle.auth(self.caller, Auth::permits_admin).await?;
        let current = &self.local.reader().members().revocations;
        let lost = self.local.repairs().lost_revocations.beyond(current);
        Ok(RevocationStatus { revoked: current.list(), lost })
    }

    /// Returns the names of this member's clients with the bytes that they use, the heaviest first.
    /// It has no read barrier, so that it also works in a cluster that overload has stalled.
    pub fn heaviest_clients(&self) -> Vec<(Arc<str>, usize)> {
        let mut bytes_by_name = BTreeMap::<Arc<str>, usize>::new();
        for pool in Pool::ALL {
            for (name, bytes) in self.local.budget().usage(pool).identities {
                *bytes_by_name.entry(name).or_default() += bytes;
            }
        }
        let mut clients = Vec::from_iter(bytes_by_name);
        clients.sort_by_key(|(_, bytes)| Reverse(*bytes));
        clients
    }

    /// Cancels a downgrade, and returns the version that the cluster had until now.
    ///
    /// # Errors
    /// When there is no downgrade, or no leader responds in time.
    pub async fn cancel_downgrade(&self) -> Result<Option<Version>, ServeError> {
        self.handle.auth(self.caller, Auth::permits_admin).await?;
        let members = self.local.reader().members();
        if members.downgrade_target().is_none() {
            return Err(ServeError::DowngradeError(DowngradeError::NotRunning));
        }
        self.handle.propose(self.caller, Op::DowngradeSet { target: None }).await?;
        Ok(members.version())
    }
}

/// Defragments for an operator, who may have compacted in order to erase a value from the disk.
async fn erase(local: &LocalMember) -> Result<(), ServeError> {
    // On a full disk, the compaction cannot proceed, and the defragmentation reports the shortage.
    if !local.disk_space().is_short() {
        local.wait_for_compaction().await?;
    }
    let store = local.reader().store();
    let is_held = store.compaction_is_held() && store.compaction_pending();
    drop(store);
    local.defragment().await?;
    if is_held {
        tracing::warn!(
            "compacted values were not erased, because a backup or another reader needs \
            them; defragment again"
        );
        return Ok(());
    }
    local.driver().try_on_wal(mainstay_wal::Wal::erase).await?;
    local.resources().erasure_requested.notify_one();
    Ok(())
}
