//! The leader's side of a rejoin: it replaces a member that has lost its WAL with a learner.
//!
//! The replacement must be committed by a quorum that excludes the rejoining member. So no
//! committed entry is lost, and to Raft, the old member has merely stopped for ever.

use mainstay_member::common::{ServeError, hex};
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::first_level;
use mainstay_member::transport::STORE_HEADER;
use mainstay_member::transport::grpc::describe;
use mainstay_proto::internal::RejoinRequest;
use mainstay_store::cluster::{Change, Member};
use mainstay_store::datadir::find_self;
use mainstay_types::NodeId;
use tonic::Status;
use tracing::warn;

/// Replaces the requesting member with a new learner, and returns the learner's id. Repeating a
/// request returns the same id.
///
/// # Errors
/// `FailedPrecondition` if only an operator can help, and `Unavailable` if a later attempt may
/// work.
pub(super) async fn replace(
    local: &LocalMember,
    request: &RejoinRequest,
) -> Result<NodeId, Status> {
    let later = |error: ServeError| Status::unavailable(error.to_string());
    let never = |why: &str| Err(Status::failed_precondition(why));
    local.read_barrier().await.map_err(later)?;
    let membership = local.reader().members();
    let members: Vec<Member> = membership.members().cloned().collect();
    let old = find_self(&members, &request.peer_urls).and_then(|id| membership.member(id));
    let Some(old) = old.filter(|old| old.name == request.name || !old.is_started()) else {
        return never("the cluster has no member with this name and these peer URLs");
    };
    let bound = membership.store_of(old.id);
    // An earlier attempt of this request has already replaced the member.
    if bound == Some(request.store_id) {
        return Ok(old.id);
    }

    // The member is about to give up its old data directory, if it has one. Allow that only if the
    // directory belongs to this member or to one that was already replaced.
    let owner = membership.owner_of(request.old_store_id);
    let is_own = owner.is_some_and(|owner| owner == old.id || membership.is_replaced(owner));
    if request.old_store_id != 0 && bound.is_some() && !is_own {
        return never("the cluster does not know this data directory, so it may be the only copy");
    }
    check_address(local, old, request.store_id).await?;
    // A new cluster records no terms, and so cannot detect a fork, until it has a format level.
    // This member may have been lost before all members agreed on one, so try without it.
    first_level::attempt(local, Some(old.id)).await.map_err(later)?;
    let new = NodeId(local.runtime().random_u64().max(1));
    let promote = request.wants_vote && !old.is_started();
    let change = Change::Replace { old: old.id, new, store_id: request.store_id, promote };
    local.cluster().change_members(&change, None, |_| Ok(())).await.map_err(later)?;
    let (old_member_id, new_member_id) = (hex(old.id), hex(new));
    if old.is_started() {
        warn!(
            name = old.name,
            old_member_id, new_member_id, "a member has lost its data and rejoins"
        );
    }
    Ok(new)
}

/// Checks that the rejoin request came from the process that listens at `member`'s peer URLs. That
/// process is still starting, so it rejects our call, with its `store_id` in a header.
///
/// Without this check, two clones of a member could evict each other for ever.
async fn check_address(local: &LocalMember, member: &Member, store_id: u64) -> Result<(), Status> {
    for url in &member.peer_urls {
        match describe(local.runtime(), url, local.repairs().tls.as_ref(), None).await {
            Ok(_) => return Err(Status::failed_precondition(format!("a member runs at {url}"))),
            Err(status) if status.metadata().get(STORE_HEADER) == Some(&store_id.into()) => {
                return Ok(());
            }
            Err(_) => {}
        }
    }
    Err(Status::unavailable("the leader does not reach this process at its peer URLs"))
}
