//! A bit of a value flips in a member's store. The member rejects a read of this value, and the
//! other members continue.

use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use crate::invariants::Violation;
use crate::run::Options;
use crate::runtime::time::sleep;
use crate::scenarios::{Act, Held, Scene, calm, must, padding, play};
use crate::world::Phase;

pub(crate) fn run(options: &Options) -> Held {
    play(calm(3, 12), options, async |scene| bit_rot(scene).await)
}

/// The length of the value's padding.
const RUN: usize = 200;

async fn bit_rot(scene: &mut Scene) -> Act {
    scene.raise().await?;
    let leader = scene.leader().await?;
    let victim = scene.names.iter().find(|name| **name != leader).cloned();
    let victim = victim.expect("there are three members");
    must(scene.put(&leader, "sound").await, "a put fails in a cluster without faults")?;
    let written = scene.put_padded(&leader, "corrupt", RUN).await;
    must(written.is_ok(), format!("a put fails in a cluster without faults: {written:?}"))?;
    // A starting member checks the newest row. It checks other rows when they are read.
    must(scene.put(&leader, "newest").await, "a put fails in a cluster without faults")?;
    // Waits until the value is in the store, so that the log does not apply it again.
    sleep(Duration::from_secs(3)).await;

    let i = scene.at(&victim);
    scene.world.stop(i, Duration::from_secs(30)).await;
    must(flip(scene, i)? > 0, "the value is not in the store's file")?;
    scene.world.start(i).await;
    scene.all_serve(Duration::from_secs(30)).await?;
    let read = scene.admin.all_keys(&victim, 0).await;
    let rejected = read.as_ref().is_err_and(|text| text.contains("etcdserver: corrupt cluster"));
    must(rejected, format!("a damaged value was not rejected: {read:?}"))?;

    let phase = scene.end_of(i, Duration::from_secs(5)).await;
    must(!matches!(phase, Phase::Ended(_)), format!("a read has stopped the member: {phase:?}"))?;
    scene.world.stop(i, Duration::from_secs(30)).await;

    // This disk is known to be damaged.
    scene.world.wipe(i).await;
    scene.names.retain(|name| *name != victim);
    scene.put_until_done(&leader, "after", Duration::from_secs(10)).await.map(drop)
}

/// Flips a bit in each copy of the padded value. Returns the number of copies.
fn flip(scene: &Scene, i: usize) -> Result<usize, Violation> {
    let fails = |error: std::io::Error| Violation::new("scenario", format!("the store: {error}"));
    let stores = scene.world.slots[i].disk.root().join("data/member/store");
    // It was the second put.
    let (padding, mut copies) = (padding(2, RUN), 0);
    for dir in std::fs::read_dir(stores).map_err(fails)? {
        let path = dir.map_err(fails)?.path().join("data.mdb");
        if !path.exists() {
            continue;
        }
        let file = std::fs::File::options().read(true).write(true).open(&path).map_err(fails)?;
        let bytes = std::fs::read(&path).map_err(fails)?;
        let mut at = 0;
        while let Some(found) =
            bytes[at..].windows(RUN).position(|window| window == padding.as_bytes())
        {
            file.write_all_at(&[bytes[at + found] ^ 1], (at + found) as u64).map_err(fails)?;
            copies += 1;
            at += found + RUN;
        }
    }
    Ok(copies)
}
