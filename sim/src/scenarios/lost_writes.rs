//! Clients write through the followers while leaders are transferred and killed. If a leader goes
//! away before replicating a forwarded write, the follower must resend it to the next leader, so
//! the client sees a short delay instead of an error. The same goes for reads.

use std::time::Duration;

use checker::history::What;
use checker::op::{Operation, Put};
use checker::wire;
use madsim::task::JoinHandle;

use super::{Held, Scene, calm, must, play};
use crate::run::Options;
use crate::runtime::time::sleep;
use crate::workload::number;

const WRITERS: usize = 20;
const ROUNDS: u64 = 12;

/// The limit for a put plus the following get, which leaves time for one election.
const LONGEST: Duration = Duration::from_secs(2);

/// Spawns a task that puts and reads back through `member` until `until`. It returns the number of
/// puts, or an error if any request failed or was too slow.
fn write(
    scene: &Scene,
    writer: usize,
    member: String,
    until: Duration,
) -> JoinHandle<Result<u64, String>> {
    let mut admin = scene.admin.clone();
    let time = scene.world.time.clone();
    // Longer than the member's own 7 s request timeout.
    admin.set_timeout(Duration::from_secs(10));
    let history = scene.history.clone();
    let node = number(&member);
    let process = 10 + u64::try_from(writer).expect("there are few writers");
    crate::runtime::spawn(async move {
        let mut count = 0;
        while time.elapsed() < until {
            let began = time.elapsed();
            let key = format!("k{process}");
            let value = format!("{process}-{began:?}");
            let put =
                Put { key: key.clone().into(), value: value.clone().into(), ..Put::default() };
            history.record(process, node, What::Invoke(Operation::Put(put)));
            let reply = admin.put(&member, &key, &value).await;
            let took = time.elapsed() - began;
            let reply = reply.map_err(|text| format!("a put failed after {took:?}: {text}"))?;
            history.record(process, node, What::Ok(wire::put_reply(&reply)));
            let read =
                admin.get(&member, &key).await.map_err(|text| format!("a get failed: {text}"))?;
            if read.kvs.first().is_none_or(|kv| kv.value != value) {
                return Err(format!("{value} is not there: {:?}", read.kvs));
            }
            let both = time.elapsed() - began;
            if both > LONGEST {
                return Err(format!("a put took {took:?}, and with a get {both:?}"));
            }
            count += 1;
        }
        Ok(count)
    })
}

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 23), options, async |scene| {
        scene.start_all().await?;
        for round in 0..ROUNDS {
            let leader = scene.leader().await?;
            let others: Vec<String> =
                scene.names.iter().filter(|n| **n != leader).cloned().collect();
            let transferee = scene.id(&others[0]).await;
            let until = scene.world.time.elapsed() + Duration::from_secs(3);
            let writers: Vec<_> = (0..WRITERS)
                .map(|writer| write(scene, writer, others[writer % 2].clone(), until))
                .collect();
            sleep(Duration::from_millis(500 + 7 * round)).await;
            let dies = round % 2 == 1;
            if dies {
                scene.world.kill(scene.at(&leader)).await;
            } else {
                let moved = scene.admin.move_leader(&leader, transferee).await;
                must(moved.is_ok(), format!("leadership does not move: {moved:?}"))?;
            }
            for writer in writers {
                let written = writer.await.expect("the task is never aborted");
                must(written.as_ref().is_ok_and(|count| *count > 10), format!("{written:?}"))?;
            }
            if dies {
                scene.world.start(scene.at(&leader)).await;
                scene.all_serve(Duration::from_secs(30)).await?;
            }
        }
        Ok(())
    })
}
