//! A value in one member's store changes, but its row checksum is valid, so the member can't detect
//! this alone. Comparing hashes across members must raise a CORRUPT alarm for the right member,
//! even if it is the leader. A rebuild, interrupted by one crash, must then restore the data and
//! clear the alarm.

use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use mainstay_runtime::files::Files;
use mainstay_storage::{Storage, StorageOptions, generations};
use pb::alarm_request::AlarmAction;

use crate::invariants::Violation;
use crate::run::Options;
use crate::runtime::time::sleep;
use crate::scenarios::{Act, Held, Scene, calm, must, play};
use crate::world::{COMPARING_SEED, End, Phase};

/// A follower has the wrong value, and repairs itself.
pub(crate) fn of_follower(options: &Options) -> Held {
    play(calm(3, COMPARING_SEED), options, async |scene| compare(scene, false).await)
}

/// The leader has the wrong value and `--auto-repair=false`, so the operator requests the rebuild.
pub(crate) fn of_leader(options: &Options) -> Held {
    play(calm(3, COMPARING_SEED), options, async |scene| compare(scene, true).await)
}

async fn compare(scene: &mut Scene, leads: bool) -> Act {
    scene.start_all().await?;
    let leader = scene.leader().await?;
    let victim = scene.names.iter().find(|name| **name != leader).cloned();
    let victim = victim.expect("there are three members");
    for key in ["a", "b"] {
        must(scene.put(&leader, key).await, "a put fails in a cluster without faults")?;
    }
    let i = scene.at(&victim);
    let id = scene.id(&victim).await;
    // Wait for the flush, or replaying the log would rewrite the values.
    sleep(Duration::from_secs(3)).await;

    scene.world.stop(i, Duration::from_secs(30)).await;
    corrupt(scene, i)?;
    scene.world.set_auto_repair(i, !leads);
    scene.world.start(i).await;
    scene.all_serve(Duration::from_secs(30)).await?;
    if leads {
        let moved = scene.admin.move_leader(&leader, id).await;
        must(moved.is_ok(), format!("leadership does not move: {moved:?}"))?;
    }

    let named = wait_for_alarms(scene, &leader, |alarms| !alarms.is_empty()).await?;
    let corrupt = pb::AlarmMember { member_id: id, alarm: pb::AlarmType::Corrupt.into() };
    must(named == [corrupt], format!("the alarms name {named:?} instead of {id}"))?;
    if !leads {
        let end = scene.wait_for_exit(i, Duration::from_secs(5)).await;
        must(
            matches!(end, Phase::Ended(End::Repair(_))),
            format!("the member does not exit for its repair: {end:?}"),
        )?;
        scene.world.kill(i).await;
        return rebuild(scene, &victim, &leader).await;
    }
    sleep(Duration::from_secs(3)).await;
    let read = scene.admin.all_keys(&victim, 0).await;
    let rejected =
        read.as_ref().is_err_and(|text| text.contains("the data of this member is corrupt"));
    must(rejected, format!("a member with a wrong value responds: {read:?}"))?;
    let read = scene.admin.all_keys(&leader, 0).await;
    must(read.is_ok(), format!("a sound member does not respond: {read:?}"))?;
    must(scene.leader().await? != victim, "a member with a wrong value leads")?;

    scene.world.stop(i, Duration::from_secs(30)).await;
    let request = scene.world.slots[i].disk.root().join("data/member/snap/rebuild");
    must(std::fs::write(request, "").is_ok(), "the request for a rebuild cannot be written")?;
    rebuild(scene, &victim, &leader).await
}

/// Starts `victim`, crashes it at the `store_rebuilt` point, and checks that it recovers and that
/// the alarm is cleared.
async fn rebuild(scene: &mut Scene, victim: &str, leader: &str) -> Act {
    let i = scene.at(victim);
    scene.world.start(i).await;
    scene.world.die_at_point(i, "store_rebuilt", 0, None);
    let end = scene.wait_for_exit(i, Duration::from_secs(30)).await;
    must(end == Phase::Ended(End::Crashed), format!("no crash after the copy: {end:?}"))?;
    scene.world.supervise(i).await;
    scene.all_serve(Duration::from_secs(30)).await?;
    wait_for_alarms(scene, leader, |alarms| alarms.is_empty()).await?;
    scene.put_until_done(victim, "after", Duration::from_secs(10)).await.map(drop)
}

/// Polls the alarm list for about 20 s until it satisfies `wanted`, and returns it.
async fn wait_for_alarms(
    scene: &mut Scene,
    member: &str,
    wanted: impl Fn(&[pb::AlarmMember]) -> bool,
) -> Result<Vec<pb::AlarmMember>, Violation> {
    let all = pb::AlarmMember::default();
    let mut last = None;
    for _ in 0..200 {
        let listed = scene.admin.alarm(member, AlarmAction::Get, all).await;
        if let Ok(alarms) = &listed
            && wanted(alarms)
        {
            return Ok(alarms.clone());
        }
        last = Some(listed);
        sleep(Duration::from_millis(100)).await;
    }
    Err(Violation::new("scenario", format!("the alarms stay as they are: {last:?}")))
}

/// Alters a value in a stopped member's store. The simulated disk rejects LMDB's writes while no
/// process is running, so we edit a copy elsewhere and write its bytes back over `data.mdb`.
fn corrupt(scene: &Scene, i: usize) -> Act {
    let fails =
        |error: &dyn std::fmt::Display| Violation::new("scenario", format!("the store: {error}"));
    let stores = scene.world.slots[i].disk.root().join("data/member/snap/store");
    let dir = generations::current(&Files, &stores).map_err(|error| fails(&error))?;
    let path = dir.join("data.mdb");
    let copy = tempfile::tempdir().map_err(|error| fails(&error))?;
    let before = std::fs::read(&path).map_err(|error| fails(&error))?;
    let copied = copy.path().join("data.mdb");
    std::fs::write(&copied, &before).map_err(|error| fails(&error))?;
    let storage = Storage::open(copy.path(), StorageOptions::default());
    let storage = storage.map_err(|error| fails(&error))?;
    let row =
        mainstay_store::mvcc::corrupt::alter_value(&storage).map_err(|error| fails(&error))?;
    storage.close().wait();
    must(row.is_some(), "there is no value in the store's file")?;
    let after = std::fs::read(&copied).map_err(|error| fails(&error))?;
    let file = std::fs::File::options().write(true).open(&path).map_err(|error| fails(&error))?;
    file.write_all_at(&after, 0).map_err(|error| fails(&error))
}
