//! A lease changes while a `LeaseTimeToLive` request is waiting for a worker to list its keys. The
//! response must neither reveal a newly attached key that the user may not read, nor show a revoked
//! lease as alive with no keys.

use std::time::Duration;

use mainstay_proto::{authpb, etcdserverpb as pb};
use tonic::{Code, Status};

use super::lagging_authority::{add_admin, authenticate};
use super::{Held, calm, must, play};
use crate::run::Options;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::world::endpoint::{Endpoint, RootToken};

/// Enough keys that the serving thread hands the request to a worker.
const KEYS: u32 = 150;

const LEASE: i64 = 1;

/// How long the request waits for the worker.
const WAIT: Duration = Duration::from_secs(1);

pub(super) fn run(options: &Options) -> Held {
    play(calm(1, 35), options, async |scene| {
        scene.start_all().await?;
        scene.unrecorded = true;
        let client = |name| scene.world.endpoint(name).with_root_token(RootToken::default());
        let mut root = client("operator");
        let mut alice = client("alice");
        let machine = &scene.world.slots[0].machine;
        // Starts the request, and returns once it has passed its initial checks and is waiting.
        #[allow(
            clippy::async_yields_async,
            reason = "the caller acts before it awaits the response"
        )]
        let ask = async |client: &mut Endpoint| {
            lock(machine).computing = (WAIT, WAIT);
            let mut lease = client.lease("m1");
            let request = pb::LeaseTimeToLiveRequest { id: LEASE, keys: true };
            let call =
                crate::runtime::spawn(async move { lease.lease_time_to_live(request).await });
            sleep(WAIT / 2).await;
            lock(machine).computing = (Duration::ZERO, Duration::ZERO);
            assert!(!call.is_finished(), "the request waits for the worker");
            call
        };
        let played = async {
            set_up(&mut root).await?;
            authenticate(&mut root, "m1", "root").await?;
            authenticate(&mut alice, "m1", "alice").await?;

            let call = ask(&mut alice).await;
            attach(&mut root, "secret".into()).await?;
            let denied = call.await.expect("the task is never aborted").err().map(|it| it.code());

            let call = ask(&mut root).await;
            root.lease("m1").lease_revoke(pb::LeaseRevokeRequest { id: LEASE }).await?;
            let ttl = call.await.expect("the task is never aborted")?.into_inner().ttl;

            root.auth("m1").auth_disable(pb::AuthDisableRequest {}).await?;
            Ok::<_, Status>((denied, ttl))
        };
        let played = played.await;
        must(matches!(played, Ok((Some(Code::PermissionDenied), -1))), format!("{played:?}"))
    })
}

/// Grants the lease with `KEYS` keys, lets `alice` read those keys, and enables authentication.
async fn set_up(client: &mut Endpoint) -> Result<(), Status> {
    client.lease("m1").lease_grant(pb::LeaseGrantRequest { id: LEASE, ttl: 600 }).await?;
    for number in 0..KEYS {
        attach(client, format!("k{number}")).await?;
    }
    add_admin(client, "m1", "root").await?;
    let mut auth = client.auth("m1");
    let alice = || "alice".to_owned();
    let user = pb::AuthUserAddRequest { name: alice(), password: alice(), ..Default::default() };
    auth.user_add(user).await?;
    auth.role_add(pb::AuthRoleAddRequest { name: alice() }).await?;
    let perm_type = authpb::permission::Type::Read.into();
    let perm = Some(authpb::Permission { perm_type, key: "k".into(), range_end: "l".into() });
    auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: alice(), perm }).await?;
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: alice(), role: alice() }).await?;
    auth.auth_enable(pb::AuthEnableRequest {}).await.map(drop)
}

async fn attach(client: &mut Endpoint, key: String) -> Result<(), Status> {
    let put = pb::PutRequest { key: key.into(), lease: LEASE, ..Default::default() };
    client.kv("m1").put(put).await.map(drop)
}
