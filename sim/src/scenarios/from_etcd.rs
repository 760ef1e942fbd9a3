//! A careless operator switches a three-member etcd cluster to Mainstay while clients write. During
//! the first attempts, members are killed at random disk calls, lose power, are cut off, fail their
//! trial, or get the old image back. The operator adds users and clears the alarm by hand, and a
//! stranger raises one. At the end, one member gets its old etcd directory back.
//!
//! With some seeds, Mainstay instead imports the only survivor of that cluster.
//!
//! [`crate::etcd`] plays etcd. The client history starts with the operations that etcd served, so
//! the usual checker covers the switch: no acknowledged write may be lost.

use std::time::Duration;

use checker::history::What;
use checker::op::{KeyValue, LeaseTimeToLive, OPEN_END, Operation, Range, Reply};
use mainstay_datadir::{self as datadir, DataDirPaths, exchange};
use mainstay_proto::etcdserverpb as pb;
use mainstay_runtime::files::Files;
use pb::alarm_request::AlarmAction;

use super::switch_order::{self, restart};
use super::{Act, Held, Scene, calm, must, play};
use crate::etcd::{Cluster, MEMBERS, Request};
use crate::invariants::Violation;
use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::workload::number;
use crate::world::endpoint::{Endpoint, Response};
use crate::world::{End, Phase};

/// Process numbers in the history, for etcd's clients and for our reads after the replacement.
const ETCD_PROCESS: u64 = 2;
const READER_PROCESS: u64 = 3;

/// Roughly the number of disk calls from the alarm to the end of a switch.
const CALLS_MAX: u64 = 400;

/// How often the simulated etcd takes its steps and writes its files.
const TICK: Duration = Duration::from_millis(50);

/// An alarm with the tag of a switch, whose index no log could ever reach.
const STRANGER: u64 = 0x4d53_ffff_ffff_ff00;

/// Replaces the etcd cluster that `seed` generates.
pub(super) fn replace(seed: u64, options: &Options) -> Held {
    let plan = calm(u32::try_from(MEMBERS).expect("a few"), seed);
    play(plan, options, async move |scene| {
        let cluster = Cluster::new(seed);
        let rng = Rng::new(seed, "switch");
        if seed.is_multiple_of(5) {
            return import_survivor(scene, cluster, rng).await;
        }
        let mut run = Run { cluster, rng, recorded: 0, is_rolled_back: [true; MEMBERS] };
        run.tick(scene, true)?;
        let old = run.cluster.capture(0, true, &mut run.rng);
        if run.rng.chance(300_000) {
            run.settle(scene).await?;
            run.cluster.propose(Request::SwitchAlarm { attempt: STRANGER, is_raised: true });
            let has_switched = run.settle(scene).await?;
            must(!has_switched, "the alarm of a stranger has switched the cluster")?;
        }
        let mut attempts = 0;
        while !run.settle(scene).await? {
            attempts += 1;
            must(attempts < 8, "even a calm switch is given up")?;
            run.attempt(scene, /* is_careless */ attempts < 4).await?;
        }
        let Run { cluster, .. } = run;
        // After a power cut, a proposal can still get lost on a connection that is dead.
        sleep(Duration::from_secs(10)).await;
        clear_alarms(scene, &cluster).await?;
        let mut endpoint = scene.world.endpoint("reader");
        for name in scene.names.clone() {
            scene.put_until_done(&name, "new", Duration::from_secs(20)).await?;
            compare_keys(scene, &cluster, &name, &mut endpoint).await?;
            compare_members_and_users(scene, &cluster, &name, &mut endpoint).await?;
        }
        scene.settle().await;
        scene.world.wipe(0).await;
        cluster.write(&old, &scene.world.slots[0].disk.data_dir()).expect("the disk is empty");
        for _ in 0..60 {
            restart(scene, 0).await;
            sleep(Duration::from_millis(500)).await;
        }
        scene.all_serve(Duration::from_secs(90)).await
    })
}

/// Starts m1 with `--force-new-cluster` and without an installed etcd. Its log has all writes, but
/// its database may lack the last ones.
async fn import_survivor(scene: &mut Scene, mut cluster: Cluster, mut rng: Rng) -> Act {
    for is_busy in [true, true, true, false] {
        cluster.run([true; MEMBERS], is_busy, &mut rng);
    }
    record_history(scene, &cluster, &mut 0);
    let files = cluster.capture(0, /* is_settled */ false, &mut rng);
    cluster.write(&files, &scene.world.slots[0].disk.data_dir()).expect("the disk is empty");
    scene.names.truncate(1);
    scene.world.override_flags(0, vec![("force-new-cluster", "true".to_owned())]);
    scene.world.start(0).await;
    sleep(Duration::from_secs(10)).await;

    // Only etcd knows how it has answered a request that Mainstay would reject.
    if let Phase::Ended(End::Rejected(error)) = scene.world.phase(0) {
        scene.is_over = true;
        scene.unrecorded = true;
        return must(error.contains("Mainstay would reject") && is_open_to_etcd(scene, 0), error);
    }
    clear_alarms(scene, &cluster).await?;
    scene.put_until_done("m1", "new", Duration::from_secs(20)).await?;
    let mut endpoint = scene.world.endpoint("reader");
    compare_keys(scene, &cluster, "m1", &mut endpoint).await
}

/// Returns `true` if etcd would accept the directory of slot `i`.
fn is_open_to_etcd(scene: &Scene, i: usize) -> bool {
    let paths = DataDirPaths::new(&scene.world.slots[i].disk.data_dir(), None);
    !datadir::is_db_file(&Files, &paths.db())
        && matches!(exchange::barrier(&Files, &paths), Ok(None))
}

struct Run {
    cluster: Cluster,
    rng: Rng,
    /// How many of etcd's operations are in the history.
    recorded: usize,
    /// The machines that have etcd's own image.
    is_rolled_back: [bool; MEMBERS],
}

impl Run {
    /// Lets etcd work, and returns the machines on which it runs.
    fn tick(&mut self, scene: &Scene, is_busy: bool) -> Result<[bool; MEMBERS], Violation> {
        let mut up = [false; MEMBERS];
        for (i, is_up) in up.iter_mut().enumerate() {
            let mut child = lock(scene.world.slots[i].etcd.get_or_init(Default::default));
            let is_child = child.running.is_some() && scene.world.phase(i) == Phase::Starting;
            *is_up = (is_child || self.is_rolled_back[i]) && is_open_to_etcd(scene, i);
            must(*is_up || !is_child, "a member runs an etcd that it has locked out")?;
            for request in child.requests.drain(..).filter(|it| it.starts_with(b"POST /raft ")) {
                for attempt in self.cluster.state().attempts {
                    let lift = Request::SwitchAlarm { attempt, is_raised: false };
                    let (_, wanted) = lift.encode(self.cluster.version);
                    if request.windows(wanted.len()).any(|it| it == wanted) {
                        self.cluster.propose(lift);
                    }
                }
            }
        }
        self.cluster.run(up, is_busy, &mut self.rng);
        record_history(scene, &self.cluster, &mut self.recorded);
        for i in (0..MEMBERS).filter(|i| up[*i]) {
            let files = self.cluster.capture(i, !is_busy, &mut self.rng);
            let written = self.cluster.write(&files, &scene.world.slots[i].disk.data_dir());
            written.expect("the run's temporary directory is writable");
        }
        Ok(up)
    }

    /// Gives the order and raises the alarm, as the command does, but without its checks.
    async fn attempt(&mut self, scene: &Scene, is_careless: bool) -> Act {
        let world = &scene.world;
        let begin = self.rng.below(20);
        let faults_ppm = if is_careless { *self.rng.pick(&[30_000, 100_000, 250_000]) } else { 0 };
        for slot in &world.slots[..MEMBERS] {
            let fails = is_careless && self.rng.chance(150_000);
            lock(slot.etcd.get_or_init(Default::default)).loses_client_port = fails;
        }
        let mut attempt = STRANGER;
        for tick in 0..begin + 10 + self.rng.below(100) {
            if tick == begin {
                let Some(ordered) = switch_order::give(scene, /* is_back */ false).await else {
                    // The members have not ended the last attempt yet.
                    sleep(Duration::from_secs(5)).await;
                    return Ok(());
                };
                attempt = ordered.0;
                self.cluster.propose(Request::SwitchAlarm { attempt, is_raised: true });
            }
            let is_busy = is_careless && self.rng.chance(800_000);
            self.tick(scene, is_busy)?;
            sleep(TICK).await;
            switch_order::execute_again(scene).await;
            if tick < begin || !self.rng.chance(faults_ppm) {
                continue;
            }
            let i = self.rng.index(MEMBERS);
            let other = self.rng.index(MEMBERS);
            match self.rng.below(13) {
                0..3 => world.slots[i].disk.crash_in(self.rng.between(1, CALLS_MAX)),
                3 if !self.is_rolled_back[i] => {
                    world.power_loss(i, *self.rng.pick(&Persistence::ALL)).await
                }
                4 => world.network.cut(world.slots[i].host, world.slots[other].host),
                5 | 6 => self.cluster.propose(Request::User(format!("user-{attempt}-{tick}"))),
                7 => self.cluster.propose(Request::SwitchAlarm { attempt, is_raised: false }),
                8 if !std::mem::replace(&mut self.is_rolled_back[i], true) => {
                    world.power_loss(i, *self.rng.pick(&Persistence::ALL)).await;
                }
                9 => self
                    .cluster
                    .propose(Request::SwitchAlarm { attempt: STRANGER, is_raised: true }),
                _ if !self.is_rolled_back[i] => restart(scene, i).await,
                _ => {}
            }
        }
        Ok(())
    }

    /// Ends all faults, and waits until all members serve. Returns `true` if they run Mainstay.
    async fn settle(&mut self, scene: &Scene) -> Result<bool, Violation> {
        scene.world.network.heal_all();
        self.is_rolled_back = [false; MEMBERS];
        for _ in 0..600 {
            for i in 0..MEMBERS {
                scene.world.slots[i].disk.crash_in(u64::MAX);
                restart(scene, i).await;
            }
            sleep(2 * TICK).await;
            let up = self.tick(scene, false)?;
            if up == [true; MEMBERS] && self.cluster.state().attempts.is_empty() {
                return Ok(false);
            } else if (0..MEMBERS).all(|i| scene.world.phase(i) == Phase::Serving) {
                return Ok(true);
            }
        }
        Err(Violation::new("switch-ends", "the members do not all serve with one program"))
    }
}

/// Records the new operations of etcd's clients in the history.
fn record_history(scene: &Scene, cluster: &Cluster, recorded: &mut usize) {
    let record = |node, what| scene.history.record(ETCD_PROCESS, node, what);
    for completed in cluster.completed().into_iter().skip(*recorded) {
        *recorded += 1;
        let node = cluster.slot_of(completed.member).map_or(0, |i| number(&scene.names[i]));
        record(node, What::Invoke(completed.operation));
        record(
            node,
            match completed.reply {
                Ok(reply) => What::Ok(reply),
                Err(text) => What::Fail(text),
            },
        );
    }
}

/// Clears the alarms inherited from etcd. Some may be gone already, because a member clears its own
/// NOSPACE alarm when it has space.
async fn clear_alarms(scene: &mut Scene, cluster: &Cluster) -> Act {
    let name = scene.names[0].clone();
    let all = pb::AlarmMember::default();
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

/// Checks that member `name` has etcd's keys at all revisions, and its leases.
async fn compare_keys(
    scene: &mut Scene,
    cluster: &Cluster,
    name: &str,
    endpoint: &mut Endpoint,
) -> Act {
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
    for (id, ttl) in state.store.leases() {
        let question = Operation::LeaseTimeToLive(LeaseTimeToLive { id, keys: true });
        let reply = ask(scene, endpoint, name, question).await?;
        let lives =
            matches!(&reply, Reply::LeaseTimeToLive(it) if it.granted_ttl == ttl && it.ttl > 0);
        must(lives, format!("{name}: lease {id} of {ttl} s is {reply:?}"))?;
    }
    Ok(())
}

async fn compare_members_and_users(
    scene: &mut Scene,
    cluster: &Cluster,
    name: &str,
    endpoint: &mut Endpoint,
) -> Act {
    let state = cluster.state();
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
