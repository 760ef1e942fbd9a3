//! A client presents a new token to a follower whose store has applied the `Authenticate` entry,
//! but whose driver has not registered the token yet. The request must wait for the driver rather
//! than be rejected.

use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use tonic::Status;

use super::lagging_authority::{add_admin, authenticate};
use super::{Held, calm, must, play};
use crate::run::Options;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;

/// The worker takes this long to apply an entry, and as long again to hand it back to the driver.
const STEP: Duration = Duration::from_secs(1);

pub(super) fn run(options: &Options) -> Held {
    play(calm(2, 34), options, async |scene| {
        crate::runtime::buggify::want("entry_is_offloaded");
        crate::runtime::buggify::want("events_are_published_late");
        scene.start_all().await?;
        scene.unrecorded = true;
        let leader = scene.leader().await?;
        let follower = scene.names.iter().find(|name| **name != leader).expect("there are two");
        let world = &scene.world;
        let mut client = scene.world.endpoint("operator");
        let machine = &world.slots[scene.at(follower)].machine;
        let mut has_waited = false;
        let played = async {
            add_admin(&mut client, &leader, "root").await?;
            client.auth(&leader).auth_enable(pb::AuthEnableRequest {}).await?;
            sleep(STEP).await;
            lock(machine).computing = (STEP, STEP);
            // Only about one entry in four hits both buggify sites, so keep trying.
            for _ in 0..40 {
                authenticate(&mut client, &leader, "root").await?;
                sleep(STEP * 3 / 2).await;
                let get =
                    pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
                let began = world.time.elapsed();
                client.kv(follower).range(get).await?;
                has_waited = world.time.elapsed() - began > STEP / 4;
                if has_waited {
                    break;
                }
            }
            lock(machine).computing = (Duration::ZERO, Duration::ZERO);
            client.auth(&leader).auth_disable(pb::AuthDisableRequest {}).await?;
            sleep(STEP).await;
            Ok::<(), Status>(())
        };
        let played = played.await;
        must(played.is_ok(), format!("{played:?}"))?;
        must(has_waited, "no request was ahead of the driver")
    })
}
