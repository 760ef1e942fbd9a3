//! The leader's side of a rejoin: it replaces a member that has lost its WAL with a learner.
//!
//! The replacement must be committed by a quorum that excludes the rejoining member, so no
//! committed entry is lost. To Raft, the old member has merely stopped forever.

use std::sync::Arc;

use mainstay_errors::ServeError;
use mainstay_identity::{Address, Application, Grant, grant};
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::first_level;
use mainstay_proto::internal::RejoinRequest;
use mainstay_store::cluster::{Change, Member};
use mainstay_tls::ClientTls;
use mainstay_types::{NodeId, StoreId, hex};
use tonic::Status;
use tracing::warn;

use crate::STORE_HEADER;
use crate::transport::describe;

/// Replaces the requesting member with a new learner, and returns the learner's id. Repeating a
/// request returns the same id.
///
/// # Errors
/// `FailedPrecondition` if only an operator can help, and `Unavailable` if a later attempt may
/// work.
pub(super) async fn replace(
    local: &LocalMember,
    tls: Option<&Arc<ClientTls>>,
    request: &RejoinRequest,
) -> Result<NodeId, Status> {
    let later = |error: ServeError| Status::unavailable(error.to_string());
    let random_id = || NodeId(local.runtime().random_u64().max(1));
    let change = async |change| {
        local.cluster().change_members(&change, None, |_| Ok(())).await.map_err(later)
    };
    let address = call_back(local, tls, request).await;
    local.read_barrier().await.map_err(later)?;
    let own = local.report();
    let connected = local.cluster().connected();
    let seat = own.seat_at(&request.peer_urls);
    let is_connected = |id| id == local.id() || connected.contains_key(&id);
    let others = own.voters().filter(|it| Some(*it) != seat);
    let application = Application {
        name: &request.name,
        seat,
        store: StoreId(request.store_id),
        is_ordered: request.is_ordered,
        address,
        is_heard: seat.is_some_and(|it| is_connected(it.id)),
        other_voters: others.filter(|it| is_connected(it.id)).count(),
    };
    let old = seat.map_or_else(random_id, |it| it.id);
    match grant(&own, &application) {
        Grant::Never(why) => return Err(Status::failed_precondition(why)),
        Grant::Later(why) => return Err(Status::unavailable(why)),
        Grant::Repeat => return Ok(old),
        Grant::Add => {
            let member = Member { learner: true, ..Member::new(old, request.peer_urls.clone()) };
            change(Change::Add { member, learners_max: Some(u32::MAX) }).await?;
        }
        Grant::Replace => {}
    }
    // A new cluster records no terms, and so cannot detect a fork, until it has a format level.
    // This member may have been lost before all members agreed on one, so try without it. If
    // further members are missing, the level has to wait, but the repair must not.
    let _ = first_level::attempt(local, Some(old)).await;
    let new = random_id();
    let has_started = seat.is_some_and(|it| !it.name.is_empty());
    let promote = request.wants_vote && !has_started;
    change(Change::Replace { old, new, store_id: request.store_id, promote }).await?;
    if has_started {
        let name = &request.name;
        let old_member_id = hex(old);
        let new_member_id = hex(new);
        warn!(name, old_member_id, new_member_id, "a member has lost its data and rejoins");
    }
    Ok(new)
}

/// Finds out who listens at the applicant's peer URLs. The applicant is still starting, so it
/// rejects the call, with its new store id in a header.
async fn call_back(
    local: &LocalMember,
    tls: Option<&Arc<ClientTls>>,
    request: &RejoinRequest,
) -> Address {
    for url in &request.peer_urls {
        match describe(local.runtime(), url, tls).await {
            Ok(_) => return Address::RunningMember,
            Err(status)
                if status.metadata().get(STORE_HEADER) == Some(&request.store_id.into()) =>
            {
                return Address::Applicant;
            }
            Err(_) => {}
        }
    }
    Address::Nobody
}
