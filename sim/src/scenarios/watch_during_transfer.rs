//! Leaders shut down gracefully while a client opens require-leader watches on a follower, as
//! kube-apiserver does. The brief election must not cause any of them to be rejected. A member that
//! has had no leader for a long time, however, must reject them immediately and close the
//! require-leader streams that are already open.

use std::cell::Cell;
use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;

use super::{Act, Held, calm, must, play};
use crate::run::Options;
use crate::runtime::time::{sleep, within};
use crate::world::endpoint::{Endpoint, Requests};

const LIMIT: Duration = Duration::from_secs(30);

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 37), options, async |scene| {
        scene.start_all().await?;
        let mut elections_seen = 0;
        for _ in 0..6 {
            scene.settle().await;
            let leader = scene.leader().await?;
            let other =
                scene.names.iter().find(|name| **name != leader).expect("there are three").clone();
            let world = scene.world.clone();
            let slot = scene.at(&leader);
            let has_stopped = Cell::new(false);
            let mut client = world.endpoint("apiserver");
            let stop = async {
                sleep(Duration::from_millis(100)).await;
                world.stop(slot, LIMIT).await;
                has_stopped.set(true);
            };
            let watch = async {
                while !has_stopped.get() {
                    let (status, opened) =
                        tokio::join!(scene.admin.status(&other), open(&mut client, &other));
                    elections_seen += u32::from(status.is_ok_and(|status| status.leader == 0));
                    must(opened.is_ok(), format!("{other} has rejected a watch: {opened:?}"))?;
                }
                Act::Ok(())
            };
            tokio::join!(stop, watch).1?;
            world.start(slot).await;
            scene.all_serve(LIMIT).await?;
        }
        must(elections_seen > 0, "no watch has arrived during an election")?;

        let mut client = scene.world.endpoint("apiserver");
        let (_send, requests) = Requests::<pb::LeaseKeepAliveRequest>::new();
        let request = super::requiring_leader(requests);
        scene.settle().await;
        let Ok(renewals) = client.lease("m1").lease_keep_alive(request).await else {
            return must(false, "m1 rejects a stream of renewals");
        };
        for name in ["m2", "m3"] {
            scene.world.kill(scene.at(name)).await;
        }
        scene.settle().await;
        let opened = within(Duration::from_millis(500), open(&mut client, "m1")).await;
        let rejection = Some(Err("etcdserver: no leader".to_owned()));
        must(opened == rejection, format!("a watch without a quorum: {opened:?}"))?;
        let end = within(LIMIT, renewals.into_inner().message()).await;
        let has_ended = matches!(&end, Some(Err(it)) if it.message() == "etcdserver: no leader");
        must(has_ended, format!("an idle stream of renewals resulted in {end:?}"))?;
        for name in ["m2", "m3"] {
            scene.world.start(scene.at(name)).await;
        }
        scene.all_serve(LIMIT).await
    })
}

/// Opens a require-leader watch stream, and drops it.
async fn open(client: &mut Endpoint, member: &str) -> Result<(), String> {
    let (_send, requests) = Requests::<pb::WatchRequest>::new();
    let request = super::requiring_leader(requests);
    client
        .watch(member)
        .watch(request)
        .await
        .map(drop)
        .map_err(|status| status.message().to_owned())
}
