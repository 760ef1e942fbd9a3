//! A certificate is revoked while members crash, lose their disks or are cut off. It must work on
//! no member that has caught up, neither on a new connection nor on an old one.

use std::time::Duration;

use mainstay_command::{Certificate, RevocationChange};
use mainstay_proto::etcdserverpb as pb;

use super::{Act, Held, Scene, calm, must, play};
use crate::plan::Plan;
use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::world::endpoint::Endpoint;

const ROUNDS: u64 = 5;
const CALL_LIMIT: Duration = Duration::from_secs(1);
const LIMIT: Duration = Duration::from_secs(120);

pub(super) fn story(seed: u64, options: &Options) -> Held {
    play(Plan { mtls: true, ..calm(3, seed) }, options, async move |scene| {
        let mut rng = Rng::new(seed, "revocation");
        scene.start_all().await?;
        scene.settle().await;
        let mut thief = scene.world.thief();
        for name in scene.names.clone() {
            let works = reads(&mut thief, &name, /* serializable */ false).await;
            must(works, format!("{name} rejects a valid certificate"))?;
        }

        let revoked_in = rng.below(ROUNDS);
        for round in 0..ROUNDS {
            let victim = rng.pick(&scene.names).clone();
            let witness = if victim == "m1" { "m2" } else { "m1" };
            hurt(scene, &victim, &mut rng).await;
            if round == revoked_in {
                revoke(scene, witness).await?;
                check(scene, &mut thief).await?;
            }
            // Enough writes make the victim catch up from a snapshot.
            for _ in 0..rng.below(2) * 60 {
                scene.put_until_done(witness, "k", LIMIT).await?;
            }
            heal(scene, &victim, &mut rng).await?;
            if round >= revoked_in {
                check(scene, &mut thief).await?;
            }
            scene.settle().await;
        }
        Ok(())
    })
}

async fn hurt(scene: &Scene, victim: &str, rng: &mut Rng) {
    let world = &scene.world;
    let i = scene.at(victim);
    match rng.below(4) {
        0 => world.kill(i).await,
        1 => world.power_loss(i, Persistence::Torn).await,
        2 => world.wipe(i).await,
        _ => {
            for other in &world.slots {
                world.network.cut(other.host, world.slots[i].host);
            }
        }
    }
}

async fn heal(scene: &mut Scene, victim: &str, rng: &mut Rng) -> Act {
    scene.world.network.heal_all();
    scene.start_all_within(LIMIT).await?;
    scene.put_until_done(victim, "k", LIMIT).await?;
    if rng.below(4) == 0 {
        scene.power_cycle(&scene.names.clone(), Persistence::Torn).await?;
    }
    Ok(())
}

async fn revoke(scene: &Scene, member: &str) -> Act {
    let mut root = scene.world.endpoint("root");
    let revoked = vec![Certificate { id: scene.world.stolen_id(), name: String::new() }];
    for _ in 0..60 {
        let change = RevocationChange { revoked: revoked.clone(), reinstated: Vec::new() };
        let response =
            within(CALL_LIMIT, root.certificates(member).change_revocations(change)).await;
        if response.is_some_and(|it| it.is_ok()) {
            return Ok(());
        }
        sleep(Duration::from_millis(200)).await;
    }
    must(false, "the cluster takes no revocation")
}

/// A member has caught up if it has just served a linearizable read.
async fn check(scene: &Scene, thief: &mut Endpoint) -> Act {
    let mut root = scene.world.endpoint("root");
    let mut checked = 0;
    for name in &scene.names {
        if reads(&mut root, name, /* serializable */ false).await {
            let is_served = reads(thief, name, /* serializable */ true).await;
            must(!is_served, format!("{name} serves a revoked certificate"))?;
            checked += 1;
        }
    }
    must(checked > 0, "no member serves a valid certificate")
}

async fn reads(client: &mut Endpoint, member: &str, serializable: bool) -> bool {
    let request = pb::RangeRequest { key: "k".into(), serializable, ..Default::default() };
    within(CALL_LIMIT, client.kv(member).range(request)).await.is_some_and(|it| it.is_ok())
}
