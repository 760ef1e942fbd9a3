//! A bit flips in a stored value. The member must fail reads of that value, and may only go down to
//! rebuild its store when the cluster keeps a quorum without it.

use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use mainstay_datadir::findings::Finding;

use crate::invariants::Violation;
use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::time::sleep;
use crate::scenarios::{Act, Held, Scene, calm, must, padding, play};

/// One store is damaged while another member is down. The rebuild must wait for that member.
pub(crate) fn run(options: &Options) -> Held {
    play(calm(3, 12), options, async |scene| {
        damage(scene, 1).await?;
        scene.names.pop();
        serves_the_rest(scene, 1).await?;
        scene.names.push("m3".to_owned());
        scene.world.start(2).await;
        scene.wait_for_exit(0, Duration::from_secs(30)).await;
        scene.all_serve(Duration::from_secs(30)).await?;
        must(scene.record(0).counts == [1, 0, 0, 0], "the store was not rebuilt once")
    })
}

/// The same row is damaged in every store, so there is no good copy and no member may rebuild.
pub(crate) fn everywhere(options: &Options) -> Held {
    play(calm(3, 12), options, async |scene| {
        damage(scene, 3).await?;
        serves_the_rest(scene, 3).await?;
        for i in 0..3 {
            scene.world.power_loss(i, Persistence::Nothing).await;
        }
        scene.start_all().await?;
        serves_the_rest(scene, 3).await?;
        // The final checks need intact stores, so start over with an empty cluster.
        for i in 0..3 {
            scene.world.wipe(i).await;
        }
        scene.unrecorded = true;
        scene.start_all().await
    })
}

const PADDING_BYTES: usize = 200;

/// Stops the cluster, and damages the stores of the first `count` members.
async fn damage(scene: &mut Scene, count: usize) -> Act {
    scene.start_all().await?;
    let leader = scene.leader().await?;
    must(scene.put(&leader, "sound").await, "a put fails in a cluster without faults")?;
    let written = scene.put_padded(&leader, "corrupt", PADDING_BYTES).await;
    must(written.is_ok(), format!("a put fails in a cluster without faults: {written:?}"))?;
    // Startup verifies the newest row, and the others only when they are read. Add a newer row, so
    // that the damage goes unnoticed at startup.
    must(scene.put(&leader, "newest").await, "a put fails in a cluster without faults")?;
    // Wait for the flush, or replaying the log would rewrite the value.
    sleep(Duration::from_secs(3)).await;

    for i in 0..3 {
        scene.world.stop(i, Duration::from_secs(30)).await;
    }
    (0..count).try_for_each(|i| must(flip(scene, i)? > 0, "the value is not in the store's file"))
}

/// Checks that the first `count` members fail reads of the damaged value and record the damage, but
/// keep accepting writes.
async fn serves_the_rest(scene: &mut Scene, count: usize) -> Act {
    scene.start_all().await?;
    sleep(Duration::from_secs(20)).await;
    for (i, name) in scene.names.clone().iter().enumerate().take(count) {
        let read = scene.admin.all_keys(name, 0).await;
        let rejected =
            read.as_ref().is_err_and(|text| text.contains("etcdserver: corrupt cluster"));
        must(rejected, format!("a damaged value was not rejected: {read:?}"))?;
        let client = scene.world.endpoint("json-client");
        let read = client.post(name, "/v3/kv/range", r#"{"key":"Y29ycnVwdA=="}"#).await;
        let moves_on = read.as_ref().is_ok_and(|(_, body)| body.starts_with(r#"{"code":14,"#));
        must(moves_on, format!("a JSON client would stay with the damaged member: {read:?}"))?;
        must(scene.put(name, "after").await, "damage has stopped the writes")?;
        must(scene.record(i).finding == Some(Finding::Damaged), "the damage is not recorded")?;
    }
    Ok(())
}

/// Flips a bit in every copy of the padded value in `data.mdb`. Returns the number of copies.
fn flip(scene: &Scene, i: usize) -> Result<usize, Violation> {
    let fails = |error: std::io::Error| Violation::new("scenario", format!("the store: {error}"));
    let stores = scene.world.slots[i].disk.root().join("data/member/snap/store");
    // The padded value was the scenario's second put.
    let padding = padding(2, PADDING_BYTES);
    let mut copies = 0;
    for dir in std::fs::read_dir(stores).map_err(fails)? {
        let path = dir.map_err(fails)?.path().join("data.mdb");
        if !path.exists() {
            continue;
        }
        let file = std::fs::File::options().read(true).write(true).open(&path).map_err(fails)?;
        let bytes = std::fs::read(&path).map_err(fails)?;
        let mut at = 0;
        while let Some(found) =
            bytes[at..].windows(PADDING_BYTES).position(|window| window == padding.as_bytes())
        {
            file.write_all_at(&[bytes[at + found] ^ 1], (at + found) as u64).map_err(fails)?;
            copies += 1;
            at += found + PADDING_BYTES;
        }
    }
    Ok(copies)
}
