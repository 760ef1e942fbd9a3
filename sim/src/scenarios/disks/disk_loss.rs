//! A voter with `--auto-repair=false` loses its disk. It must be rejected under its old id, because
//! it has forgotten its votes. The operator then replaces it.

use std::time::Duration;

use crate::run::Options;
use crate::runtime::time::sleep;
use crate::scenarios::{Act, Held, Scene, calm, must, play};
use crate::world::{End, Phase};

pub(crate) fn run(options: &Options) -> Held {
    play(calm(3, 2), options, async |scene| lose(scene, false).await)
}

pub(crate) fn run_leader(options: &Options) -> Held {
    play(calm(3, 3), options, async |scene| lose(scene, true).await)
}

async fn lose(scene: &mut Scene, of_leader: bool) -> Act {
    scene.start_all().await?;
    let leader = scene.leader().await?;
    let victim = scene
        .names
        .iter()
        .find(|name| (**name == leader) == of_leader)
        .cloned()
        .expect("there are three members");
    let others: Vec<String> = scene.names.iter().filter(|name| **name != victim).cloned().collect();
    for _ in 0..20 {
        must(scene.put(&others[0], "before").await, "a put fails in a cluster without faults")?;
    }
    let id = scene.id(&victim).await;
    let i = scene.at(&victim);
    scene.world.wipe(i).await;
    scene.put_until_done(&others[0], "without", Duration::from_secs(10)).await?;

    scene.world.set_auto_repair(i, false);
    scene.world.start(i).await;
    let mut end = None;
    for _ in 0..200 {
        sleep(Duration::from_millis(50)).await;
        match scene.world.phase(i) {
            Phase::Ended(how) => {
                end = Some(how);
                break;
            }
            Phase::Serving => break,
            Phase::Down | Phase::Starting => {}
        }
    }
    let rejected = matches!(end, Some(End::Rejected(_)));
    must(rejected, format!("a wiped voter was not rejected under its old id: {end:?}"))?;
    scene.world.wipe(i).await;

    let removed = scene.admin.member_remove(&others[0], id).await;
    must(removed.is_ok(), format!("the lost member was not removed: {removed:?}"))?;
    let url = format!("http://{victim}:2380");
    let mut added = Err(String::new());
    for _ in 0..50 {
        added = scene.admin.member_add(&others[0], &url, false).await;
        if added.is_ok() {
            break;
        }
        sleep(Duration::from_millis(200)).await;
    }
    must(added.is_ok(), format!("the new member was not added: {added:?}"))?;
    let cluster = "m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380";
    scene.world.prepare_to_join(i, cluster.to_owned());
    scene.world.start(i).await;
    scene.all_serve(Duration::from_secs(60)).await?;

    // Prove that the replacement counts towards the quorum by killing another member.
    scene.world.kill(scene.at(&others[1])).await;
    scene.put_until_done(&victim, "after", Duration::from_secs(20)).await?;
    scene.world.start(scene.at(&others[1])).await;
    scene.all_serve(Duration::from_secs(30)).await
}
