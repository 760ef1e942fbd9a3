//! A careless operator switches three members and a learner back to etcd. During the first
//! attempts, etcd fails at any point of its trial on any of the members, and members are killed at
//! random disk calls, lose power, or are cut off.
//!
//! The simulated etcd only shows the pages that a trial reads. After the switch, we check its
//! files: they must have every acknowledged write, and the same voters and learners.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::MutexGuard;
use std::time::Duration;

use mainstay_command::{Fence, FenceChange};
use mainstay_datadir::{DataDirPaths, exchange, live_etcd};
use mainstay_etcdfile::{EtcdWal, ReadOptions};
use mainstay_identity::switch::{Attempt, Stage};
use mainstay_runtime::files::Files;
use serde_json::json;

use super::switch_order::{self, restart};
use super::{Act, Held, Scene, calm, must, play};
use crate::etcd::child::Child;
use crate::invariants::Violation;
use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::Phase;

const VOTERS: usize = 3;

/// Roughly the number of disk calls from the fence to the end of a switch.
const CALLS_MAX: u64 = 150;

const TICK: Duration = Duration::from_millis(50);

/// Switches back with the faults that `seed` generates.
pub(super) fn go_back(seed: u64, options: &Options) -> Held {
    play(calm(VOTERS as u32, seed), options, async move |scene| {
        scene.unrecorded = true;
        for i in 0..VOTERS {
            child(scene, i).host.clone_from(&scene.names[i]);
        }
        scene.start_all().await?;
        scene.settle().await;
        let added = scene.admin.member_add("m1", "http://m4:2380", true).await;
        let members = added.map_err(|text| Violation::new("scenario", text))?.members;
        let mut run = Run {
            rng: Rng::new(seed, "switch back"),
            is_learner: members.iter().map(|it| (it.id, it.is_learner)).collect(),
            acknowledged: Vec::new(),
            writes: 0,
            trials: [Trial::Works; VOTERS],
            has_worked: BTreeSet::new(),
        };

        for attempt in 1.. {
            must(attempt < 8, "even a calm switch is given up")?;
            run.attempt(scene, /* is_careless */ attempt < 4).await;
            let runs_etcd = run.settle(scene).await?;
            if runs_etcd {
                break;
            }
            run.check_mainstay(scene).await?;
        }
        scene.is_over = true;
        must(run.has_worked.len() > VOTERS / 2, "the members have committed without a trial")?;
        // `check_etcd` skips an empty database.
        let has_data = |i| std::fs::metadata(paths(scene, i).db()).is_ok_and(|it| it.len() > 0);
        must((0..VOTERS).any(has_data), "all of etcd's databases are empty")?;
        (0..VOTERS).try_for_each(|i| run.check_etcd(scene, i))
    })
}

fn child(scene: &Scene, i: usize) -> MutexGuard<'_, Child> {
    lock(scene.world.slots[i].etcd.get_or_init(Default::default))
}

fn paths(scene: &Scene, i: usize) -> DataDirPaths {
    DataDirPaths::new(&scene.world.slots[i].disk.data_dir(), None)
}

/// Returns `true` if member `i` runs etcd, for clients or on trial.
fn runs_etcd(scene: &Scene, i: usize, is_on_trial: bool) -> bool {
    let child = child(scene, i);
    let runs = child.running.is_some() && !child.has_exited;
    runs && child.is_on_trial == is_on_trial && scene.world.phase(i) == Phase::Starting
}

/// How etcd behaves on one machine.
#[derive(Clone, Copy, PartialEq)]
enum Trial {
    Works,
    /// It exits after so many ticks, even if it has had a leader by then.
    Exits(u64),
    Hangs,
    /// It serves, but has lost a member.
    IsWrong,
}

struct Run {
    rng: Rng,
    /// The members, by id.
    is_learner: BTreeMap<u64, bool>,
    /// Each of these keys has itself as its value.
    acknowledged: Vec<String>,
    writes: u64,
    trials: [Trial; VOTERS],
    /// The members whose etcd has had a leader in this attempt.
    has_worked: BTreeSet<usize>,
}

impl Run {
    async fn write(&mut self, scene: &mut Scene) -> bool {
        self.writes += 1;
        let key = format!("written-{}.", self.writes);
        let name = self.rng.pick(&scene.names).clone();
        let response = within(4 * TICK, scene.admin.put(&name, &key, &key)).await;
        let is_acknowledged = matches!(response, Some(Ok(_)));
        if is_acknowledged {
            self.acknowledged.push(key);
        }
        is_acknowledged
    }

    /// Lets time pass, and etcd work on the members that have it on trial.
    async fn tick(&mut self, scene: &Scene) {
        sleep(TICK).await;
        switch_order::execute_again(scene).await;
        let on_trial = Vec::from_iter((0..VOTERS).filter(|i| runs_etcd(scene, *i, true)));
        let awake = on_trial.iter().filter(|i| self.trials[**i] != Trial::Hangs).count();
        for i in 0..VOTERS {
            let has_leader = on_trial.contains(&i) && self.trials[i] != Trial::Hangs && awake >= 2;
            let pages = if has_leader { self.pages(scene, i) } else { BTreeMap::new() };
            if has_leader && self.trials[i] != Trial::IsWrong {
                self.has_worked.insert(i);
            }
            let mut child = child(scene, i);
            child.pages = pages;
            if let Trial::Exits(ticks) = &mut self.trials[i]
                && on_trial.contains(&i)
            {
                child.has_exited = *ticks == 0;
                *ticks = ticks.saturating_sub(1);
            }
        }
    }

    fn pages(&self, scene: &Scene, i: usize) -> BTreeMap<&'static str, String> {
        let Stage::Returned(promise) = exchange::staged(&Files, &paths(scene, i)) else {
            return BTreeMap::new();
        };
        let lost = usize::from(self.trials[i] == Trial::IsWrong);
        let member = |(id, is_learner)| json!({"id": id, "isLearner": is_learner, "peerURLs": []});
        let members = Vec::from_iter(self.is_learner.iter().skip(lost).map(member));
        let page = |body: String| format!("HTTP/1.0 200 OK\r\nX-Etcd-Cluster-Id: 1\r\n\r\n{body}");
        let metrics = format!("etcd_debugging_mvcc_current_revision {}\n", promise.revision);
        BTreeMap::from([
            ("/health", page(String::new())),
            ("/metrics", page(metrics)),
            ("/members", page(json!(members).to_string())),
        ])
    }

    fn draw_trial(&mut self) -> Trial {
        match self.rng.below(12) {
            0 | 1 => Trial::Exits(self.rng.below(8)),
            2 => Trial::Hangs,
            3 => Trial::IsWrong,
            _ => Trial::Works,
        }
    }

    /// Gives the order and sets the fence, as the command does, but without its checks.
    async fn attempt(&mut self, scene: &mut Scene, is_careless: bool) {
        for _ in 0..self.rng.between(1, 6) {
            self.write(scene).await;
        }
        self.has_worked.clear();
        self.trials =
            [(); VOTERS].map(|()| if is_careless { self.draw_trial() } else { Trial::Works });
        let Some(Attempt(id)) = switch_order::give(scene, /* is_back */ true).await else {
            // The members have not ended the last attempt yet.
            return sleep(Duration::from_secs(5)).await;
        };
        let new = Some(Fence { id, etcd_minor: 7, is_released: false });
        let mut root = scene.world.endpoint("root").upgrade("m1");
        let change = root.change_fence(FenceChange { expected: None, new });
        drop(within(Duration::from_secs(5), change).await);

        let faults_ppm = if is_careless { *self.rng.pick(&[0, 100_000, 250_000]) } else { 0 };
        for _ in 0..10 + self.rng.below(40) {
            self.tick(scene).await;
            if self.rng.chance(100_000) {
                self.write(scene).await;
            }
            if self.rng.chance(faults_ppm) {
                self.inject_fault(scene).await;
            }
        }
    }

    async fn inject_fault(&mut self, scene: &Scene) {
        let world = &scene.world;
        let i = self.rng.index(VOTERS);
        let other = self.rng.index(VOTERS);
        match self.rng.below(8) {
            0..3 => world.slots[i].disk.crash_in(self.rng.between(1, CALLS_MAX)),
            3 => world.power_loss(i, *self.rng.pick(&Persistence::ALL)).await,
            4 => world.network.cut(world.slots[i].host, world.slots[other].host),
            _ => restart(scene, i).await,
        }
    }

    /// Ends all faults but those of etcd, and waits until all members serve with one program.
    /// Returns `true` if that is etcd.
    async fn settle(&mut self, scene: &mut Scene) -> Result<bool, Violation> {
        scene.world.network.heal_all();
        for round in 0..2400 {
            for i in 0..VOTERS {
                scene.world.slots[i].disk.crash_in(u64::MAX);
                restart(scene, i).await;
            }
            self.tick(scene).await;
            if (0..VOTERS).all(|i| runs_etcd(scene, i, /* is_on_trial */ false)) {
                return Ok(true);
            }
            let all_run = (0..VOTERS).all(|i| scene.world.phase(i) == Phase::Serving);
            if all_run && round % 10 == 0 {
                let serves = self.write(scene).await;
                if serves {
                    return Ok(false);
                }
            }
        }
        Err(Violation::new("switch-ends", "the members do not all serve with one program"))
    }

    async fn check_mainstay(&mut self, scene: &mut Scene) -> Act {
        // After a power cut, a request can still get lost on a connection that is dead.
        for _ in 0..200 {
            self.tick(scene).await;
        }
        for name in scene.names.clone() {
            scene.put_until_done(&name, "k", Duration::from_secs(30)).await?;
            let found = scene.admin.all_keys(&name, 0).await;
            let found = found.map_err(|text| Violation::new("scenario", text))?.kvs;
            self.check_writes(&name, |key| found.iter().any(|it| it.key == key))?;
        }
        Ok(())
    }

    fn check_writes(&self, name: &str, has: impl Fn(&[u8]) -> bool) -> Act {
        match self.acknowledged.iter().find(|key| !has(key.as_bytes())) {
            Some(key) => Err(Violation::new("lost-write", format!("{name} lacks {key}"))),
            None => Ok(()),
        }
    }

    fn check_etcd(&self, scene: &Scene, i: usize) -> Act {
        let name = &scene.names[i];
        let paths = paths(scene, i);
        let unreadable = |error: &dyn ToString| Violation::new("scenario", error.to_string());
        let database = std::fs::read(paths.db()).map_err(|it| unreadable(&it))?;
        // An empty etcd gets everything from its leader.
        if database.is_empty() {
            return Ok(());
        }
        self.check_writes(name, |key| database.windows(key.len()).any(|it| it == key))?;

        let outline = live_etcd::outline(&Files, &paths).map_err(|it| unreadable(&it))?;
        let listed =
            BTreeMap::from_iter(outline.membership.members().map(|it| (it.id.0, it.learner)));
        let index = outline.facts.index;
        let how = ReadOptions { since_snapshot: true, is_live: true };
        let wal =
            EtcdWal::read_with(&Files, &paths.log, index, how).map_err(|it| unreadable(&it))?;
        let raft = wal.members.at(index, |_| true).unwrap_or_default();
        let voters = raft.voters.iter().map(|id| (id.0, false));
        let configured =
            BTreeMap::from_iter(voters.chain(raft.learners.iter().map(|id| (id.0, true))));
        if listed != self.is_learner || configured != self.is_learner {
            let text = format!("{name} lists {listed:x?}, and its Raft has {configured:x?}");
            return Err(Violation::new("same-members", text));
        }
        Ok(())
    }
}
