//! Self-repair scenarios, including the schedules in which a careless repair would lose writes.
//!
//! In the descriptions, A is usually the initial leader, B and C are followers, and x is a write.

use std::pin::pin;
use std::time::Duration;

use mainstay_datadir::DataDirPaths;
use mainstay_datadir::findings::Record;
use mainstay_datadir::quarantine::QUARANTINE;
use mainstay_runtime::files::Files;
use mainstay_storage::generations;

use super::slow_links::limit;
use super::{Act, Held, Scene, calm, must, play};
use crate::careless::recover;
use crate::invariants::Violation;
use crate::plan::Tuning;
use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::{End, Phase};

const LIMIT: Duration = Duration::from_secs(60);

/// The cluster grows from one member, as with kubeadm. Then each member in turn loses its disk (the
/// first one twice), and restarts with the by now stale flags that it joined with.
pub(super) fn grown_cluster(options: &Options) -> Held {
    play(calm(3, 30), options, async |scene| {
        scene.grow().await?;
        for i in [0, 1, 2, 0] {
            scene.world.wipe(i).await;
            sleep(Duration::from_secs(5)).await;
            scene.expect_recovery(i).await?;
        }
        Ok(())
    })
}

/// The first member is wiped and partitioned, so its flags make it bootstrap a new one-member
/// cluster. If that has taken no writes, the member must rejoin on first contact. Otherwise it must
/// report the fork and stop serving.
pub(super) fn unheard_first_member(options: &Options) -> Held {
    play(calm(3, 31), options, async |scene| {
        scene.grow().await?;
        for writes in [false, true] {
            scene.world.wipe(0).await;
            scene.cut(0, &[1, 2]);
            scene.world.start(0).await;
            scene.all_serve(LIMIT).await?;
            must(!writes || scene.admin.put("m1", "stray", "").await.is_ok(), "a put fails")?;
            scene.world.network.heal_all();
            if writes {
                scene.expect_fork_then_recover(0).await?;
            } else {
                let end = scene.wait_for_exit(0, Duration::from_secs(10)).await;
                must(
                    matches!(end, Phase::Ended(End::Repair(_))),
                    format!("the member keeps running: {end:?}"),
                )?;
            }
            scene.expect_recovery(0).await?;
        }
        Ok(())
    })
}

/// A and B commit x, then B is wiped and A is killed. B must wait for A, because its vote would let
/// C become leader without x.
pub(super) fn no_quorum(options: &Options) -> Held {
    play(calm(3, 32), options, async |scene| {
        let [a, b, c] = scene.start_and_write().await?;
        scene.world.kill(c).await;
        scene.write(a).await?;
        scene.world.wipe(b).await;
        scene.world.kill(a).await;
        scene.world.start(c).await;
        sleep(Duration::from_secs(1)).await;
        scene.world.start(b).await;
        scene.expect_waiting(b, "no quorum").await?;
        // Restarted with no peer running, B must still remember that it belongs to a cluster.
        scene.world.kill(c).await;
        scene.world.kill(b).await;
        scene.world.start(b).await;
        scene.expect_waiting(b, "no quorum").await?;
        scene.world.start(c).await;
        scene.expect_recovery(a).await
    })
}

/// In a five-member cluster, C is wiped while its vote is still in flight. It has forgotten that
/// vote, so it must come back under a new id.
pub(super) fn forgotten_vote(options: &Options) -> Held {
    play(calm(5, 33), options, async |scene| {
        let [a, b, c] = scene.start_and_write().await?;
        let candidate = scene.id(&scene.name(b)).await;
        let old = scene.id(&scene.name(c)).await;
        let from = scene.world.slots[c].host;
        let to = scene.world.slots[b].host;
        scene.world.network.slow(from, to, Duration::from_secs(1));
        let moved = scene.admin.move_leader(&scene.name(a), candidate).await;
        must(moved.is_ok(), format!("leadership does not move: {moved:?}"))?;
        scene.world.wipe(c).await;
        scene.world.network.slow(from, to, Duration::ZERO);
        scene.expect_recovery(c).await?;
        must(scene.id(&scene.name(c)).await != old, "the wiped member has its old id")
    })
}

/// B is wiped while its proposals are still uncommitted, and its new directory restarts the request
/// counter. If an old proposal were matched to a new request, the history checker would see the
/// wrong response.
pub(super) fn old_request(options: &Options) -> Held {
    play(calm(3, 34), options, async |scene| {
        let [a, b, c] = scene.start_and_write().await?;
        let name = scene.name(b);
        let until = scene.world.time.elapsed() + Duration::from_secs(2);
        let old = scene.id(&name).await;
        for i in [a, c] {
            lock(&scene.world.slots[i].machine).disk.log_stalled_until = until;
        }
        scene.admin.set_timeout(Duration::from_millis(100));
        for _ in 0..5 {
            must(!scene.put(&name, "pending").await, "a put needs no quorum")?;
        }
        scene.admin.set_timeout(Duration::from_secs(5));
        scene.world.wipe(b).await;
        scene.expect_recovery(b).await?;
        must(scene.id(&name).await != old, "the new directory has the old id")
    })
}

/// A and B commit x while C is partitioned. A's disk is then rolled back, and A can reach only C. C
/// remembers how long A's log was, so A must detect the loss and wait.
pub(super) fn rolled_back_leader(options: &Options) -> Held {
    play(calm(3, 35), options, async |scene| {
        let [a, b, c] = scene.start_and_write().await?;
        let saved = scene.world.slots[a].disk.save();
        scene.write(a).await?;
        sleep(Duration::from_secs(1)).await;
        scene.cut(c, &[a, b]);
        sleep(Duration::from_secs(10)).await;
        scene.write(a).await?;
        scene.world.kill(a).await;
        scene.world.slots[a].disk.roll_back(&saved);
        scene.world.network.heal_all();
        scene.cut(b, &[a, c]);
        scene.world.start(a).await;
        scene.expect_waiting(a, "no quorum").await?;
        scene.world.network.heal_all();
        scene.expect_recovery(a).await
    })
}

/// A and B commit x. B's disk is rolled back while A and C are down, so B and C continue without x.
/// A now holds the only copy, and must wait rather than discard it.
pub(super) fn only_copy(options: &Options) -> Held {
    keeps_only_copy(options, false, false)
}

/// Like `only_copy`, but the new leader has trimmed its log, so it would send A a snapshot.
pub(super) fn only_copy_and_snapshot(options: &Options) -> Held {
    keeps_only_copy(options, true, false)
}

/// Like `only_copy`, but A's store is damaged too, so x survives only in its log.
pub(super) fn only_copy_in_log(options: &Options) -> Held {
    keeps_only_copy(options, false, true)
}

fn keeps_only_copy(options: &Options, trims: bool, loses_store: bool) -> Held {
    let mut plan = calm(3, 36);
    if trims {
        plan.tuning = Tuning { snapshot_count: 10, catchup: 5, ..plan.tuning };
    }
    play(plan, options, async move |scene| {
        let [a, b, c] = scene.start_and_write().await?;
        scene.world.kill(c).await;
        let saved = scene.world.slots[b].disk.save();
        // Write twice, because a commit index is only persisted along with the next entry.
        for _ in 0..2 {
            must(scene.admin.put(&scene.name(a), "x", "lost").await.is_ok(), "a put fails")?;
        }
        scene.world.kill(b).await;
        scene.world.stop(a, LIMIT).await;
        scene.world.slots[b].disk.roll_back(&saved);
        scene.world.start(b).await;
        scene.world.start(c).await;
        for _ in 0..if trims { 60 } else { 1 } {
            scene.write(b).await?;
            sleep(Duration::from_secs(1)).await;
        }
        if loses_store {
            scene.world.slots[a].disk.cut_store(3);
        }
        scene.world.start(a).await;
        scene.expect_fork_then_recover(a).await?;
        scene.expect_recovery(a).await
    })
}

/// B and C are wiped while A is down, and bootstrap afresh from their old flags. A must keep its
/// data and report the fork.
pub(super) fn wiped_majority(options: &Options) -> Held {
    play(calm(3, 37), options, async |scene| {
        let [a, b, c] = scene.start_and_write().await?;
        scene.unrecorded = true;
        scene.world.stop(a, LIMIT).await;
        scene.world.wipe(b).await;
        scene.world.wipe(c).await;
        scene.world.start(b).await;
        scene.world.start(c).await;
        scene.write(b).await?;
        scene.world.start(a).await;
        scene.expect_fork_then_recover(a).await?;
        scene.expect_recovery(a).await
    })
}

/// Like `wiped_majority`, but right after the cluster's first write, which A has only in its log.
pub(super) fn wiped_majority_after_one_write(options: &Options) -> Held {
    play(calm(3, 37), options, async |scene| {
        scene.start_all().await?;
        scene.settle().await;
        let leader = scene.leader().await?;
        let [b, a, c] = [0, 1, 2].map(|offset| (scene.at(&leader) + offset) % 3);
        scene.unrecorded = true;
        scene.world.wipe(c).await;
        scene.write(b).await?;
        scene.world.kill(a).await;
        scene.world.wipe(b).await;
        scene.world.start(b).await;
        scene.world.start(c).await;
        scene.write(b).await?;
        scene.world.start(a).await;
        scene.expect_fork_then_recover(a).await?;
        scene.expect_recovery(a).await
    })
}

/// A member gets an empty volume, and rejoins on it. When the old volume comes back, the member
/// must rejoin again. The old store stays, with the proof that the cluster contains it.
pub(super) fn unmounted_volume(options: &Options) -> Held {
    play(calm(3, 38), options, async |scene| {
        let [_, b, _] = scene.start_and_write().await?;
        scene.world.kill(b).await;
        let volume = scene.world.slots[b].disk.save();
        scene.world.wipe(b).await;
        scene.expect_recovery(b).await?;
        scene.world.kill(b).await;
        scene.world.slots[b].disk.roll_back(&volume);
        scene.expect_recovery(b).await?;
        scene.settle().await;
        let folders = std::fs::read_dir(scene.paths(b).stores.join(QUARANTINE));
        let paths = folders.into_iter().flatten().flatten().map(|folder| folder.path());
        let has_proof = paths.map(|path| path.extension().is_some_and(|it| it == "contained"));
        must(has_proof.eq([true]), "the old store is gone, or has no proof")
    })
}

/// A member that the operator removed must not rejoin through self-repair, whether its store is
/// damaged, its log is missing or its directory is empty.
pub(super) fn removed_member(options: &Options) -> Held {
    play(calm(3, 39), options, async |scene| {
        let [a, b, _] = scene.start_and_write().await?;
        let id = scene.id(&scene.name(b)).await;
        scene.world.kill(b).await;
        scene.settle().await;
        must(scene.admin.member_remove(&scene.name(a), id).await.is_ok(), "it is not removed")?;
        scene.world.slots[b].disk.cut_store(0);
        scene.expect_refusal(b, "permanently removed").await?;
        std::fs::remove_dir_all(scene.paths(b).log).expect("the log is there");
        scene.expect_refusal(b, "permanently removed").await?;
        scene.world.wipe(b).await;
        scene.expect_refusal(b, "permanently removed").await?;
        scene.names.remove(b);
        Ok(())
    })
}

/// A store is damaged four times in a row. The fourth repair must wait until the next day.
pub(super) fn faulty_machine(options: &Options) -> Held {
    play(calm(3, 42), options, async |scene| {
        let [_, b, _] = scene.start_and_write().await?;
        for repairs in 0..4 {
            scene.world.kill(b).await;
            scene.world.slots[b].disk.cut_store(repairs);
            if repairs == 3 {
                scene.world.start(b).await;
                scene.expect_waiting(b, "three times in a day").await?;
                scene.skip_a_day(b);
            }
            scene.expect_recovery(b).await?;
        }
        Ok(())
    })
}

pub(super) fn interrupted_rebuild(options: &Options) -> Held {
    play(calm(3, 43), options, async |scene| interrupt(scene, false).await)
}

pub(super) fn interrupted_rejoin(options: &Options) -> Held {
    play(calm(3, 47), options, async |scene| interrupt(scene, true).await)
}

/// Repeats a repair with a power cut at disk call 1, 2, 3 and so on, until the repair gets recorded
/// before the cut. `loses_log` forces a rejoin under a new id instead of a store rebuild.
async fn interrupt(scene: &mut Scene, loses_log: bool) -> Act {
    let [_, b, _] = scene.start_and_write().await?;
    for (call, model) in (1..).zip(Persistence::ALL.into_iter().cycle()) {
        let id = scene.id(&scene.name(b)).await;
        scene.world.power_loss(b, Persistence::All).await;
        scene.skip_a_day(b);
        // A repair reads each earlier folder, so its calls would otherwise grow faster than `call`.
        let paths = scene.paths(b);
        for dir in [&paths.log, &paths.stores] {
            let _ = std::fs::remove_dir_all(dir.join(QUARANTINE));
        }
        if loses_log {
            std::fs::write(scene.paths(b).db(), "").expect("it is there");
        } else {
            scene.world.slots[b].disk.cut_store(3);
        }
        let before = scene.record(b).counts;
        scene.world.start(b).await;
        scene.world.die_in_call(b, call, Some(model));
        let end = scene.wait_for_exit(b, LIMIT).await;
        must(end == Phase::Ended(End::Crashed), format!("no crash in call {call}: {end:?}"))?;
        scene.world.power_loss(b, model).await;
        let is_recorded = scene.record(b).counts != before;
        scene.expect_recovery(b).await?;
        let is_new = scene.id(&scene.name(b)).await != id;
        must(is_new == loses_log, format!("the wrong repair followed a crash in call {call}"))?;
        if is_recorded {
            return must(call > 20, format!("a repair has only {call} calls"));
        }
    }
    unreachable!("the calls have no end")
}

pub(super) fn slow_rebuild(options: &Options) -> Held {
    impatient_supervisor(options, false)
}

pub(super) fn slow_rejoin(options: &Options) -> Held {
    impatient_supervisor(options, true)
}

/// The repair's transfer needs over two minutes, but the member is stopped every 40 s, and stays
/// down for over five minutes the first time while the leader trims its log. The transfer must
/// resume each time rather than start over.
fn impatient_supervisor(options: &Options, loses_log: bool) -> Held {
    const BYTES: usize = 7_000_000;
    let mut plan = calm(3, 45);
    plan.tuning = Tuning { snapshot_count: 10, catchup: 5, batch_interval: 20, ..plan.tuning };
    play(plan, options, async move |scene| {
        let [a, b, c] = scene.start_and_write().await?;
        let leader = scene.name(a);
        scene.world.kill(b).await;
        if loses_log {
            scene.world.wipe(b).await;
        } else {
            scene.world.slots[b].disk.cut_store(3);
        }
        for i in 0..100 {
            let put = scene.put_padded(&leader, &format!("k{i}"), BYTES / 100).await;
            must(put.is_ok(), format!("a put fails although two of three members run: {put:?}"))?;
        }
        let links = [a, c].map(|from| limit(scene, &scene.name(from), &scene.name(b), 40_000));
        for attempt in 0.. {
            scene.world.start(b).await;
            for _ in 0..20 {
                scene.write(a).await?;
                sleep(Duration::from_secs(2)).await;
            }
            let sent: usize = links.iter().map(|sent| sent()).sum();
            must(attempt < 10, format!("the repair does not end with {sent} bytes"))?;
            if scene.world.phase(b) == Phase::Serving {
                must(attempt >= 3, format!("the link was not slow: {attempt} restarts"))?;
                break;
            }
            match attempt {
                1 => drop(scene.world.stop(b, LIMIT).await),
                2 => scene.world.power_loss(b, Persistence::Torn).await,
                _ => scene.world.kill(b).await,
            }
            sleep(Duration::from_secs(if attempt == 0 { 330 } else { 10 })).await;
        }
        let page = scene.admin.probe(&leader, "/metrics").await.unwrap_or_default().1;
        let has_sent = |line: &str| {
            line.starts_with("etcd_network_snapshot_send_success{") && !line.ends_with(" 0")
        };
        let snapshots = page.lines().filter(|line| has_sent(line)).count();
        must(snapshots == usize::from(loses_log), format!("{snapshots} peers got a snapshot"))?;
        let left = generations::labelled(&Files, &scene.paths(b).stores);
        must(left.is_empty(), format!("unfinished stores are left: {left:?}"))?;
        scene.expect_recovery(b).await
    })
}

impl Scene {
    fn name(&self, i: usize) -> String {
        self.world.slots[i].name.clone()
    }

    fn paths(&self, i: usize) -> DataDirPaths {
        DataDirPaths::new(&self.world.slots[i].disk.root().join("data"), None)
    }

    pub(super) fn record(&self, i: usize) -> Record {
        Record::read(&Files, &self.paths(i))
    }

    fn skip_a_day(&self, i: usize) {
        lock(&self.world.slots[i].machine).clock.offset_ms += 25 * 3_600_000;
    }

    fn cut(&self, one: usize, others: &[usize]) {
        for other in others {
            let one = self.world.slots[one].host;
            let other = self.world.slots[*other].host;
            self.world.network.cut(one, other);
            self.world.network.cut(other, one);
        }
    }

    async fn write(&mut self, i: usize) -> Act {
        self.put_until_done(&self.name(i), "x", LIMIT).await.map(drop)
    }

    /// Starts the cluster and writes `x`. Returns the slots of the leader and two followers.
    async fn start_and_write(&mut self) -> Result<[usize; 3], Violation> {
        self.start_all().await?;
        self.write(0).await?;
        sleep(Duration::from_secs(3)).await;
        let leader = self.leader().await?;
        Ok([0, 1, 2].map(|offset| (self.at(&leader) + offset) % self.names.len()))
    }

    /// Starts one member, writes `x`, and adds the others one by one. Each member's
    /// `--initial-cluster` lists only itself and its predecessors.
    async fn grow(&mut self) -> Act {
        let later = self.names.split_off(1);
        self.world.prepare_bootstrap(0, self.world.cluster_flag(&self.names));
        self.start_all().await?;
        self.write(0).await?;
        for name in later {
            self.settle().await;
            let added = self.admin.member_add("m1", &self.world.peer_url(&name), false).await;
            must(added.is_ok(), format!("{name} was not added: {added:?}"))?;
            self.names.push(name.clone());
            self.world.prepare_to_join(self.at(&name), self.world.cluster_flag(&self.names));
            self.start_all().await?;
        }
        Ok(())
    }

    /// Starts slot `i`. As soon as all members serve, it must have `x`, and every member must be a
    /// voter.
    async fn expect_recovery(&mut self, i: usize) -> Act {
        self.world.start(i).await;
        self.all_serve(LIMIT).await?;
        // The first attempt may fail on a stale connection to the previous process.
        let mut read = self.admin.get(&self.name(i), "x").await;
        if read.is_err() {
            sleep(Duration::from_millis(100)).await;
            read = self.admin.get(&self.name(i), "x").await;
        }
        must(read.as_ref().is_ok_and(|it| it.count == 1), format!("the key is gone: {read:?}"))?;
        let members = self.admin.member_list(&self.name(i)).await.unwrap_or_default();
        let voters = members.iter().filter(|member| !member.is_learner).count();
        must(voters == self.names.len(), format!("the members are {members:?}"))?;
        self.write(i).await
    }

    /// Checks that slot `i` is still waiting after 30 s: live, not ready, and giving `reason` in
    /// its metrics.
    async fn expect_waiting(&mut self, i: usize, reason: &str) -> Act {
        for _ in 0..30 {
            sleep(Duration::from_secs(1)).await;
            self.restart_for_repairs().await;
        }
        for (page, status, text) in
            [("/livez", 200, "ok"), ("/readyz", 503, "REPAIR"), ("/metrics", 200, reason)]
        {
            let got = self.admin.probe(&self.name(i), page).await;
            let is_right = got.as_ref().is_ok_and(|it| it.0 == status && it.1.contains(text));
            must(is_right, format!("a member that must wait responds to {page} with {got:?}"))?;
        }
        Ok(())
    }

    /// Starts slot `i` if it isn't running, and checks that it exits with an error containing
    /// `text`.
    async fn expect_refusal(&mut self, i: usize, text: &str) -> Act {
        self.world.start(i).await;
        let end = self.wait_for_exit(i, LIMIT).await;
        self.world.kill(i).await;
        let has_text = matches!(&end, Phase::Ended(End::Rejected(why) | End::Failed(why))
            if why.contains(text));
        must(has_text, format!("the member does not end with {text:?}: {end:?}"))
    }

    /// Checks that slot `i` waits because of a forked history and keeps its data, even when it is
    /// later restarted without any peer in reach. Then gives up that history with `recover`.
    async fn expect_fork_then_recover(&mut self, i: usize) -> Act {
        self.expect_waiting(i, "two histories").await?;
        self.cut(i, &[(i + 1) % 3, (i + 2) % 3]);
        self.world.kill(i).await;
        self.world.start(i).await;
        self.expect_waiting(i, "two histories").await?;
        must(self.record(i).counts == [0; 4], "the only copy was repaired")?;
        self.world.network.heal_all();
        self.settle().await;
        let urls = Vec::from_iter(self.names.iter().map(|name| self.world.peer_url(name)));
        let runtime = self.world.endpoint("recover").runtime().clone();
        let mut recovery =
            pin!(within(2 * LIMIT, recover(runtime, urls, Some(self.name((i + 1) % 3)))));
        // The revision jumps, which the history checker would take for lost events.
        self.unrecorded = true;
        let recovered = loop {
            self.restart_for_repairs().await;
            if let Some(recovered) = within(Duration::from_millis(100), &mut recovery).await {
                break recovered;
            }
        };
        must(recovered == Some(Ok(())), format!("recover fails: {recovered:?}"))?;
        self.settle().await;
        let folders = std::fs::read_dir(self.paths(i).stores.join(QUARANTINE));
        let mut paths = folders.into_iter().flatten().flatten().map(|folder| folder.path());
        must(paths.any(|path| path.extension().is_none()), "the only copy may be deleted")
    }
}

/// A misconfigured second cluster lists the URL of `m1`, and contacts the freshly wiped `m1` while
/// its real cluster has no leader. `m1` must still end up in its own cluster.
pub(super) fn foreign_caller(options: &Options) -> Held {
    let mut plan = calm(3, 43);
    plan.rare.foreign_cluster = true;
    play(plan, options, async |scene| {
        scene.start_all().await?;
        scene.settle().await;
        for _ in 0..30 {
            must(scene.put("m3", "k").await, "a put fails in a healthy cluster")?;
        }
        let world = scene.world.clone();
        for i in world.foreign_members() {
            world.prepare_bootstrap(i, world.cluster_flag(&["m1", "m5", "m6"].map(String::from)));
        }
        world.wipe(scene.at("m1")).await;
        world.kill(scene.at("m2")).await;
        for name in ["m5", "m6", "m1", "m2"] {
            world.start(scene.at(name)).await;
            sleep(Duration::from_secs(15)).await;
        }
        for i in world.foreign_members() {
            world.wipe(i).await;
        }
        scene.all_serve(Duration::from_secs(60)).await
    })
}

/// An operator replaces a wiped member, and the replacement starts behind a partition. However long
/// that lasts, the member must keep the id from `member add`, or the operator's promotion would
/// fail.
pub(super) fn manual_replacement(options: &Options) -> Held {
    play(calm(3, 48), options, async |scene| {
        let [a, b, c] = scene.start_and_write().await?;
        let leader = scene.name(a);
        let url = scene.world.peer_url(&scene.name(b));
        let mut id = scene.id(&scene.name(b)).await;
        for seconds in 0..16 {
            scene.world.wipe(b).await;
            scene.world.prepare_to_join(b, scene.world.cluster_flag(&scene.names));
            // This failed start records in the directory that the member has lost its data.
            scene.world.set_auto_repair(b, false);
            scene.expect_refusal(b, "has already been bootstrapped").await?;
            scene.world.set_auto_repair(b, true);

            scene.settle().await;
            must(scene.admin.member_remove(&leader, id).await.is_ok(), "the removal fails")?;
            let added = scene.admin.member_add(&leader, &url, true).await;
            must(added.is_ok(), format!("the learner was not added: {added:?}"))?;
            id = added.ok().and_then(|it| it.member).map_or(0, |it| it.id);

            scene.cut(b, &[a, c]);
            scene.world.start(b).await;
            sleep(Duration::from_secs(seconds)).await;
            scene.world.network.heal_all();
            scene.all_serve(LIMIT).await?;
            scene.settle().await;
            let promoted = scene.admin.member_promote(&leader, id).await;
            must(promoted.is_ok(), format!("after a partition of {seconds} s: {promoted:?}"))?;
        }
        scene.expect_recovery(b).await
    })
}

/// Two empty members with `--join` form a majority of their `--initial-cluster`, but must not
/// bootstrap. They must join once they are added, even from the directory of a removed member, and
/// even if they are killed while joining.
pub(super) fn join(options: &Options) -> Held {
    play(calm(3, 47), options, async |scene| {
        let later = scene.names.split_off(1);
        scene.world.prepare_bootstrap(0, scene.world.cluster_flag(&scene.names));
        scene.start_all().await?;
        scene.write(0).await?;
        scene.names.extend(later);
        scene.world.kill(0).await;
        for i in [1, 2] {
            scene.world.set_join(i);
            scene.world.start(i).await;
        }
        scene.expect_waiting(1, "no quorum").await?;
        scene.world.start(0).await;
        sleep(LIMIT).await;
        must(scene.world.phase(1) != Phase::Serving, "a member has joined without being added")?;
        let add = async |scene: &mut Scene, name| {
            scene.write(0).await?;
            scene.settle().await;
            let added = scene.admin.member_add("m1", &scene.world.peer_url(name), true).await;
            must(added.is_ok(), format!("{name} was not added: {added:?}"))
        };
        add(scene, "m2").await?;
        add(scene, "m3").await?;
        scene.expect_recovery(2).await?;
        must(scene.record(2).counts == [0; 4], "a join counts as a repair")?;

        for round in 0..12 {
            let old = scene.id("m3").await;
            if round % 2 == 0 {
                // Kill it first, so that its directory doesn't record the removal.
                scene.world.kill(2).await;
            }
            scene.settle().await;
            must(scene.admin.member_remove("m1", old).await.is_ok(), "m3 was not removed")?;
            scene.settle().await;
            scene.world.kill(2).await;
            add(scene, "m3").await?;
            scene.world.start(2).await;
            sleep(Duration::from_millis(4 * round)).await;
            scene.world.kill(2).await;
            scene.expect_recovery(2).await?;
        }
        Ok(())
    })
}
