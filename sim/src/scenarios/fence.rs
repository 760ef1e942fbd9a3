//! A cluster is fenced for longer than a lease's TTL, once with and once without a power cut. It
//! must reject all client requests while fenced, and the lease must have its full TTL again when
//! the fence is lifted.

use std::time::Duration;

use mainstay_command::{Fence, FenceChange};
use mainstay_proto::etcdserverpb as pb;

use super::{Act, Held, Scene, calm, must, play};
use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::time::sleep;
use crate::world::endpoint::Endpoint;

const TTL: Duration = Duration::from_secs(20);

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 63), options, async |scene| {
        scene.start_all().await?;
        scene.put_until_done("m1", "k", TTL).await?;
        let client = &mut scene.world.endpoint("operator");
        let grant = pb::LeaseGrantRequest { id: 63, ttl: TTL.as_secs().cast_signed() };
        must(client.lease("m1").lease_grant(grant).await.is_ok(), "no lease is granted")?;
        for loses_power in [false, true] {
            sleep(TTL / 2).await;
            let fence = Fence { id: loses_power.into(), etcd_minor: 5, is_released: false };
            let released = Some(Fence { is_released: true, ..fence });
            must(change(client, None, Some(fence)).await, "the cluster is not fenced")?;
            must(change(client, Some(fence), released).await, "the fence is not released")?;
            must(!change(client, Some(fence), None).await, "an abort overtakes the release")?;
            if loses_power {
                scene.power_cycle(&scene.names.clone(), Persistence::Torn).await?;
            }
            sleep(2 * TTL).await;
            serves_nothing(scene, client).await?;
            must(change(client, released, None).await, "the fence stays")?;
            let left = seconds_left(client, "m2").await;
            must(matches!(left, Ok(19..)), format!("the lease has {left:?} seconds"))?;
            scene.put_until_done("m3", "k", TTL).await?;
        }
        sleep(2 * TTL).await;
        // The member closes the idle connection at about this time.
        let client = &mut scene.world.endpoint("operator");
        must(seconds_left(client, "m1").await == Ok(-1), "the lease never expires")
    })
}

async fn change(client: &mut Endpoint, expected: Option<Fence>, new: Option<Fence>) -> bool {
    let response = client.upgrade("m1").change_fence(FenceChange { expected, new }).await;
    response.is_ok_and(|it| it.get_ref().fence == new)
}

async fn seconds_left(client: &mut Endpoint, name: &str) -> Result<i64, String> {
    let request = pb::LeaseTimeToLiveRequest { id: 63, keys: false };
    let response = client.lease(name).lease_time_to_live(request).await;
    response.map(|it| it.get_ref().ttl).map_err(|status| status.to_string())
}

async fn serves_nothing(scene: &mut Scene, client: &mut Endpoint) -> Act {
    for name in scene.names.clone() {
        let stale = r#"{"key":"aw==","serializable":true}"#;
        for response in [
            format!("{:?}", scene.admin.put(&name, "k", "late").await),
            format!("{:?}", scene.admin.get(&name, "k").await),
            format!("{:?}", client.post(&name, "/v3/kv/range", stale).await),
            format!("{:?}", client.post(&name, "/v3/lease/keepalive", r#"{"ID":63}"#).await),
            format!("{:?}", seconds_left(client, &name).await),
            format!("{:?}", scene.admin.probe(&name, "/readyz").await),
        ] {
            must(response.contains("is fenced"), format!("{name} responds with {response}"))?;
        }
        let alive = scene.admin.probe(&name, "/livez").await;
        must(matches!(alive, Ok((200, _))), format!("{name} would be killed: {alive:?}"))?;
    }
    Ok(())
}
