//! A rolling replacement of a three-member etcd cluster. First, the operator tries Mainstay on each
//! member alone and goes back to etcd. Starts are interrupted by kills and power cuts at random
//! disk calls. At the end, one member gets its old etcd directory back.
//!
//! No real etcd runs here: [`crate::etcd`] generates the directories of stopped members, in states
//! that Raft could have produced. The client history starts with the operations that etcd served,
//! so the usual checker covers the handover: no acknowledged write may be lost, and revisions must
//! continue.

use std::time::Duration;

use checker::history::What;
use checker::op::{KeyValue, LeaseTimeToLive, OPEN_END, Operation, Range, Reply};
use mainstay_proto::etcdserverpb as pb;
use mainstay_store::datadir::DataDirPaths;
use mainstay_wal::{Wal, WalOptions};
use pb::alarm_request::AlarmAction;

use super::{Act, Held, Scene, calm, must, play};
use crate::etcd::{Cluster, MEMBERS, Stopped, files_of_etcd};
use crate::invariants::Violation;
use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::workload::number;
use crate::world::Phase;
use crate::world::endpoint::{Endpoint, Response};

/// Process numbers in the history, for etcd's clients and for our reads after the replacement.
const ETCD_PROCESS: u64 = 2;
const READER_PROCESS: u64 = 3;

/// Roughly the number of disk calls in a start that includes an import.
const CALLS_MAX: u64 = 250;

/// Runs [`replace`] for five seeds.
pub(super) fn run(options: &Options) -> Held {
    let mut held = replace(1, options);
    for seed in 2..=5 {
        held = held.and_then(|_| replace(seed, options));
    }
    held
}

/// Replaces the etcd cluster that `seed` generates.
pub fn replace(seed: u64, options: &Options) -> Held {
    let plan = calm(u32::try_from(MEMBERS).expect("a few"), seed);
    play(plan, options, async move |scene| {
        let cluster = Cluster::new(seed);
        let mut rng = Rng::new(seed, "replacement");
        let names = std::mem::take(&mut scene.names);
        begin_history(scene, &cluster);
        for member in cluster.earlier.iter().chain(&cluster.stopped) {
            try_and_go_back(scene, &cluster, member, &mut rng).await?;
        }
        for member in &cluster.stopped {
            let i = scene.at(&member.name);
            for _ in 0..rng.below(4) {
                interrupted_start(scene, i, &mut rng).await;
            }
            scene.world.start(i).await;
            scene.names.push(member.name.clone());
            if scene.names.len() == 1 {
                // The first member has no majority, so it must wait for the second.
                sleep(rng.duration(Duration::ZERO, Duration::from_secs(5))).await;
                let phase = scene.world.phase(i);
                must(!matches!(phase, Phase::Ended(_)), format!("the first one: {phase:?}"))?;
                continue;
            }
            scene.all_serve(Duration::from_secs(60)).await?;
            if scene.names.len() == 2 {
                clear_alarms(scene, &cluster).await?;
            }
            for name in scene.names.clone() {
                scene.put_until_done(&name, "new", Duration::from_secs(20)).await?;
            }
        }
        scene.names = names;
        let mut endpoint = scene.world.endpoint("reader");
        for name in scene.names.clone() {
            compare(scene, &cluster, &name, &mut endpoint).await?;
        }
        // The cluster has bound this member id to the imported directory by now, so a second import
        // of the old etcd directory must not be admitted.
        let member = rng.pick(&cluster.stopped);
        let i = scene.at(&member.name);
        scene.settle().await;
        scene.world.wipe(i).await;
        try_and_go_back(scene, &cluster, member, &mut rng).await?;
        scene.world.wipe(i).await;
        scene.world.start(i).await;
        scene.all_serve(Duration::from_secs(90)).await
    })
}

/// Records the operations of etcd's clients in the history.
fn begin_history(scene: &Scene, cluster: &Cluster) {
    let record = |node, what| scene.history.record(ETCD_PROCESS, node, what);
    for completed in cluster.completed() {
        let member = cluster.stopped.iter().find(|member| member.id == completed.member);
        let node = member.map_or(0, |member| number(&member.name));
        record(node, What::Invoke(completed.operation));
        record(
            node,
            match completed.reply {
                Ok(reply) => What::Ok(reply),
                Err(text) => What::Fail(text),
            },
        );
    }
    for operation in cluster.pending() {
        record(0, What::Invoke(operation));
        record(0, What::Info("the member was stopped".to_owned()));
    }
}

/// Starts slot `i`, and kills it or cuts its power at a random disk call or within 3 s.
async fn interrupted_start(scene: &Scene, i: usize, rng: &mut Rng) {
    scene.world.start(i).await;
    scene.world.slots[i].disk.crash_in(rng.between(1, CALLS_MAX));
    sleep(rng.duration(Duration::ZERO, Duration::from_secs(3))).await;
    if rng.chance(300_000) {
        scene.world.kill(i).await;
    } else {
        scene.world.power_loss(i, *rng.pick(&Persistence::ALL)).await;
    }
}

/// Starts Mainstay on etcd's files in a situation where it must not take them over. Checks that
/// they stay unchanged, and that the log it prepares preserves etcd's Raft state.
async fn try_and_go_back(scene: &Scene, cluster: &Cluster, member: &Stopped, rng: &mut Rng) -> Act {
    let i = scene.at(&member.name);
    let disk = &scene.world.slots[i].disk;
    let data_dir = disk.root().join("data");
    let written = cluster.write(member, &data_dir);
    must(written.is_ok(), format!("the files of etcd: {written:?}"))?;
    let files = files_of_etcd(disk.root());
    interrupted_start(scene, i, rng).await;
    let waits = rng.chance(700_000);
    if waits {
        scene.world.start(i).await;
        let phase = scene.wait_for_exit(i, Duration::from_secs(5)).await;
        must(!matches!(phase, Phase::Ended(_)), format!("{}: {phase:?}", member.name))?;
    }
    scene.world.power_loss(i, Persistence::Nothing).await;
    must(files_of_etcd(disk.root()) == files, format!("etcd is locked out of {}", member.name))?;
    if !waits {
        return Ok(());
    }
    let prepared =
        DataDirPaths::new(&data_dir, None).on(&mainstay_runtime::files::Files).log.join("takeover");
    let log = Wal::open(&disk.boot(), &prepared, WalOptions::default());
    disk.freeze();
    let (_, found) = log.map_err(|error| Violation::new("scenario", error.to_string()))?;
    member
        .compare(cluster, &found)
        .map_err(|text| Violation::new("import-keeps-promises", format!("{}: {text}", member.name)))
}

/// Clears the alarms inherited from etcd. Some may be gone already, because a member clears its own
/// NOSPACE alarm when it has space.
async fn clear_alarms(scene: &mut Scene, cluster: &Cluster) -> Act {
    let (name, all) = (scene.names[0].clone(), pb::AlarmMember::default());
    let listed = scene.admin.alarm(&name, AlarmAction::Get, all).await;
    let listed = listed.map_err(|text| Violation::new("scenario", text))?;
    let ids: Vec<u64> = listed.iter().map(|alarm| alarm.member_id).collect();
    let known = cluster.state().full;
    let is_known = ids.iter().all(|id| known.contains(id));
    must(is_known, format!("the alarms are on {ids:x?}, but they were on {known:x?}"))?;
    for alarm in listed {
        let done = scene.admin.alarm(&name, AlarmAction::Deactivate, alarm).await;
        must(done.is_ok(), format!("an alarm stays: {done:?}"))?;
    }
    Ok(())
}

/// Checks that member `name` has everything that etcd had committed: all keys at all revisions, the
/// leases, the members and the users.
async fn compare(scene: &mut Scene, cluster: &Cluster, name: &str, endpoint: &mut Endpoint) -> Act {
    let state = cluster.state();
    let timeline = state.store.timeline();
    let compacted = scene.admin.hash_kv(name, 0).await.map(|hash| hash.compact_revision);
    let compacted = compacted.map_err(|text| Violation::new("scenario", text))?;
    must(compacted >= state.store.compacted(), format!("{name} has forgotten a compaction"))?;
    for revision in compacted.max(1)..=timeline.revision() {
        let all = Range {
            revision,
            range_end: OPEN_END.into(),
            key: OPEN_END.into(),
            ..Range::default()
        };
        let Reply::Range(found) = ask(scene, endpoint, name, Operation::Range(all)).await? else {
            unreachable!("a range request has a range response")
        };
        let wanted: Vec<KeyValue> = timeline.range(OPEN_END, OPEN_END, revision).cloned().collect();
        if found.kvs != wanted {
            let text =
                format!("{name} at r{revision} has {:?}, but etcd had {wanted:?}", found.kvs);
            return Err(Violation::new("lost-write", text));
        }
    }
    let revoked = |id: i64| {
        let mut unsure = cluster.pending().into_iter();
        unsure
            .any(|operation| matches!(operation, Operation::LeaseRevoke(revoke) if revoke.id == id))
    };
    for (id, ttl) in state.store.leases().filter(|(id, _)| !revoked(*id)) {
        let question = Operation::LeaseTimeToLive(LeaseTimeToLive { id, keys: true });
        let reply = ask(scene, endpoint, name, question).await?;
        let lives =
            matches!(&reply, Reply::LeaseTimeToLive(it) if it.granted_ttl == ttl && it.ttl > 0);
        must(lives, format!("{name}: lease {id} of {ttl} s is {reply:?}"))?;
    }
    let members = scene.admin.member_list(name).await;
    let members = members.map_err(|text| Violation::new("scenario", text))?;
    let mut members: Vec<_> = members.iter().map(|member| (member.id, member.is_learner)).collect();
    members.sort_unstable();
    let wanted: Vec<_> =
        state.members.iter().map(|(id, member)| (*id, member.is_learner)).collect();
    must(members == wanted, format!("{name}: the members are {members:x?}, not {wanted:x?}"))?;
    let users = endpoint.auth(name).user_list(pb::AuthUserListRequest {}).await;
    let users = users.map(|reply| reply.into_inner().users);
    let all = users.as_ref().is_ok_and(|users| users.iter().eq(&state.users));
    must(all, format!("{name}: the users are {users:?}, not {:?}", state.users))
}

/// Sends `operation` to member `name`, and records it in the history.
async fn ask(
    scene: &Scene,
    endpoint: &mut Endpoint,
    name: &str,
    operation: Operation,
) -> Result<Reply, Violation> {
    let node = number(name);
    scene.history.record(READER_PROCESS, node, What::Invoke(operation.clone()));
    let text = match endpoint.call(name, &operation, Duration::from_secs(5)).await {
        Response::Ok(reply) => {
            scene.history.record(READER_PROCESS, node, What::Ok(reply.clone()));
            return Ok(reply);
        }
        Response::Rejected(text) | Response::Unknown(text) => text,
    };
    scene.history.record(READER_PROCESS, node, What::Info(text.clone()));
    Err(Violation::new("scenario", format!("{name}: {operation:?}: {text}")))
}
