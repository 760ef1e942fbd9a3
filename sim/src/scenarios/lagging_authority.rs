//! A follower lags while authentication is enabled, and again while an admin user is deleted. It
//! must not authorize requests from its stale user table. Conversely, with authentication off, a
//! member that has no quorum must still serve maintenance requests.

use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use pb::downgrade_request::DowngradeAction;
use tonic::Status;

use super::{Held, calm, must, play};
use crate::run::Options;
use crate::runtime::time::sleep;
use crate::world::endpoint::{Endpoint, RootToken};

/// The delay on the link from the leader to the follower; shorter than the election timeout.
const LAG: Duration = Duration::from_millis(600);

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 33), options, async |scene| {
        scene.start_all().await?;
        scene.settle().await;
        scene.unrecorded = true;
        let leader = scene.leader().await?;
        let others: Vec<String> = scene.names.iter().filter(|it| **it != leader).cloned().collect();
        let slow = &others[0];
        let third = scene.id(&others[1]).await;
        let world = scene.world.clone();
        let [from, to, other] =
            [&leader, slow, &others[1]].map(|name| world.slots[scene.at(name)].host);
        let client = |name| world.endpoint(name).with_root_token(RootToken::default());
        let mut root = client("operator");
        let mut former = client("former");
        let played = async {
            add_admin(&mut root, &leader, "root").await?;
            add_admin(&mut root, &leader, "former").await?;
            world.network.slow(from, to, LAG);
            sleep(2 * LAG).await;
            root.auth(&leader).auth_enable(pb::AuthEnableRequest {}).await?;
            all_are_denied(&mut former, slow, third).await?;

            authenticate(&mut root, &leader, "root").await?;
            authenticate(&mut former, slow, "former").await?;
            let delete = pb::AuthUserDeleteRequest { name: "former".into() };
            root.auth(&leader).user_delete(delete).await?;
            all_are_denied(&mut former, slow, third).await?;

            root.auth(&leader).auth_disable(pb::AuthDisableRequest {}).await?;
            world.network.slow(from, to, Duration::ZERO);
            sleep(2 * LAG).await;
            world.network.cut(from, to);
            world.network.cut(other, to);
            // In the first round the member still believes that it has a leader.
            for _ in 0..2 {
                let mut maintenance = root.maintenance(slow);
                maintenance.snapshot(pb::SnapshotRequest {}).await?.into_inner().message().await?;
                maintenance.hash_kv(pb::HashKvRequest::default()).await?;
                maintenance.status(pb::StatusRequest {}).await?;
            }
            world.network.heal_all();
            Ok::<(), Status>(())
        };
        let played = played.await;
        must(played.is_ok(), format!("{played:?}"))
    })
}

/// Sends every kind of privileged request concurrently, so that they all arrive before the member
/// catches up, and checks that each is denied.
async fn all_are_denied(client: &mut Endpoint, member: &str, id: u64) -> Result<(), Status> {
    let mut calls = Vec::new();
    macro_rules! call {
        ($service:ident.$method:ident($request:expr)) => {
            let mut service = client.$service(member);
            let request = $request;
            let call = async move { service.$method(request).await.map(drop) };
            calls.push((stringify!($method), crate::runtime::spawn(call)));
        };
    }
    let action = DowngradeAction::Enable.into();
    let version = "3.6".to_owned();
    call!(cluster.member_remove(pb::MemberRemoveRequest { id }));
    call!(maintenance.downgrade(pb::DowngradeRequest { action, version }));
    call!(maintenance.alarm(pb::AlarmRequest { action: 1, member_id: id, alarm: 1 }));
    call!(maintenance.snapshot(pb::SnapshotRequest {}));
    call!(maintenance.hash(pb::HashRequest {}));
    call!(maintenance.hash_kv(pb::HashKvRequest::default()));
    call!(maintenance.defragment(pb::DefragmentRequest {}));
    call!(kv.compact(pb::CompactionRequest { revision: 1, physical: false }));
    call!(lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 60 }));
    let denials = ["user name is empty", "invalid auth token", "revision of auth store is old"];
    for (method, call) in calls {
        match call.await.expect("the task is never aborted") {
            Err(status) if denials.iter().any(|text| status.message().contains(text)) => {}
            other => return Err(Status::unknown(format!("{method} got {other:?}"))),
        }
    }
    Ok(())
}

pub(super) async fn add_admin(
    client: &mut Endpoint,
    member: &str,
    user: &str,
) -> Result<(), Status> {
    let mut auth = client.auth(member);
    let name = user.into();
    let password = user.into();
    auth.user_add(pb::AuthUserAddRequest { name, password, ..Default::default() }).await?;
    let grant = pb::AuthUserGrantRoleRequest { user: user.into(), role: "root".into() };
    auth.user_grant_role(grant).await.map(drop)
}

pub(super) async fn authenticate(
    client: &mut Endpoint,
    member: &str,
    user: &str,
) -> Result<(), Status> {
    let request = pb::AuthenticateRequest { name: user.into(), password: user.into() };
    let token = client.auth(member).authenticate(request).await?.into_inner().token;
    client.root_token().set(&token);
    Ok(())
}
