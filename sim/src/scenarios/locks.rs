//! Clients contend for a lock through the lock service while leaders are killed and transferred.
//! The lock must never have two owners, and must keep changing hands.

use std::time::Duration;

use super::{Held, calm, must, play};
use crate::run::Options;
use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::workload::locker::{Locker, Uses};

const CLIENTS: u64 = 5;

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 21), options, async |scene| {
        scene.start_all().await?;
        let uses = Uses::default();
        let until = scene.world.time.elapsed() + Duration::from_secs(90);
        let lockers: Vec<_> = (0..CLIENTS)
            .map(|process| {
                let locker = Locker {
                    process,
                    endpoint: scene.world.endpoint(&format!("l{process}")),
                    rng: Rng::new(scene.world.plan.seed, &format!("lock {process}")),
                    members: scene.names.clone(),
                    uses: uses.clone(),
                    found: scene.found.clone(),
                };
                crate::runtime::spawn(locker.run(until))
            })
            .collect();
        for round in 0..6_u64 {
            sleep(Duration::from_secs(5)).await;
            let leader = scene.leader().await?;
            let at = scene.at(&leader);
            if round % 2 == 0 {
                scene.world.kill(at).await;
                sleep(Duration::from_secs(3)).await;
                scene.world.start(at).await;
            } else {
                let other = scene.names.iter().find(|name| **name != leader).cloned();
                let id = scene.id(&other.expect("there are three members")).await;
                // A failed transfer is fine; other rounds change the leader too.
                let _ = scene.admin.move_leader(&leader, id).await;
            }
        }
        for locker in lockers {
            let _ = locker.await;
        }
        let count = uses.count();
        // The lock service's writes are not in the history.
        scene.unrecorded = true;
        must(count > 100, format!("the clients owned the lock only {count} times"))
    })
}
