//! A member loses data and must repair itself without an operator. Its `--initial-cluster` may be
//! stale, as it is after an installer has grown the cluster one member at a time.

use std::sync::Arc;
use std::time::Duration;

use madsim::task::JoinHandle;
use mainstay_datadir::DataDirPaths;
use mainstay_datadir::findings::Record;
use mainstay_runtime::files::Files;
use tokio::sync::oneshot;

use super::{Injection, Nemesis};
use crate::invariants::Violation;
use crate::plan::Fault;
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::Phase;

/// How long a repair may take once the fault phase is over.
const REPAIR_LIMIT: Duration = Duration::from_secs(120);

/// How long the healthy majority may fail to commit during a repair, once the fault phase is over.
const WRITE_STALL_LIMIT: Duration = Duration::from_secs(30);

/// How long buggify and slow applies stay enabled during `repair_log`. They have to stop
/// eventually, because some combinations prevent all progress.
const STRAIN_LIMIT: Duration = Duration::from_secs(25);

/// A fault-free period in which the peers can contact the restarted member. If its flags list no
/// peers or its directory was rolled back, that is its only way to learn that it has lost data.
const PEER_CONTACT_TIME: Duration = Duration::from_millis(2_500);

impl Nemesis {
    /// Makes one member lose data, and returns as soon as other faults may begin. The returned task
    /// waits for the repair.
    pub(super) async fn begin_repair(self: &Arc<Self>) -> JoinHandle<()> {
        let rng = Rng::new(self.world.plan.seed, "loss");
        let mut injection = Injection { nemesis: self.clone(), rng, length: Duration::ZERO };
        let nemesis = self.clone();
        let (undisturbed, ended) = oneshot::channel::<()>();
        let task = crate::runtime::spawn(async move {
            let _change = nemesis.membership.lock().await;
            let Some(i) = injection.lose_data().await else { return };
            drop(undisturbed);
            injection.await_repair(i).await;
        });
        let _ = ended.await;
        task
    }

    /// Damages one member's log and waits for the repair. No other fault may run concurrently (see
    /// `Injection::damage`).
    pub(super) async fn repair_log(self: &Arc<Self>) {
        let mut rng = Rng::new(self.world.plan.seed, "loss");
        let length = Duration::from_secs(1);
        let fault = *rng.pick(&[
            Fault::CorruptAtRest,
            Fault::CorruptWrite,
            Fault::MisdirectedWrite,
            Fault::LostWrite,
            Fault::TruncatedFile,
        ]);
        self.wait_for_members().await;
        sleep(length).await;
        *lock(&self.faults_end) = self.world.time.elapsed() + length;
        let mut injection = Box::pin(Injection { nemesis: self.clone(), rng, length }.run(fault));
        if within(STRAIN_LIMIT, &mut injection).await.is_none() {
            *lock(&self.faults_end) = self.world.time.elapsed();
            self.stop_buggify_and_slow_applies();
            injection.await;
        }
    }
}

impl Injection {
    async fn lose_data(&mut self) -> Option<usize> {
        let world = self.world().clone();
        if self.slots().len() < 3 {
            return None;
        }
        self.nemesis.wait_for_members().await;
        let i = self.random_serving()?;
        let slot = &world.slots[i];
        let saved = world.slots[i].disk.save();
        sleep(self.rng.duration(Duration::from_millis(500), Duration::from_secs(2))).await;
        if !self.cluster_is_healthy().await || !self.can_heal(i) {
            return None;
        }
        lock(&self.nemesis.damaged).insert(i);
        world.kill(i).await;
        // With buggify or packet loss, connections break so often that the peers may not get
        // through in time, so the flags must list at least one of them.
        let is_steady = world.plan.buggify == 0 && world.plan.network.loss == 0;
        let mut names = lock(&self.nemesis.members).clone();
        names.truncate(if is_steady { i + 1 } else { (i + 1).max(2) });
        if is_steady && self.rng.below(2) == 0 {
            names = vec![slot.name.clone()];
        }
        let loss = self.rng.below(4);
        match loss {
            0 => slot.disk.cut_store(self.rng.next_u64()),
            1 => slot.disk.roll_back(&saved),
            _ => world.wipe(i).await,
        }
        world.prepare_bootstrap(i, world.cluster_flag(&names));
        self.nemesis.count_situation("stale-flags");
        world.start(i).await;
        if loss == 1 || names.len() == 1 {
            sleep(PEER_CONTACT_TIME).await;
        }
        // Restore the full flags for later restarts. Otherwise, if the member restarted while no
        // peer can reach it, it would give up and wait for another restart.
        if names.len() == 1 {
            world.prepare_bootstrap(i, world.cluster_flag(&lock(&self.nemesis.members)));
            // An empty member whose flags describe a cluster of its own waits for this correction.
            if loss > 1 && world.phase(i) == Phase::Starting {
                world.kill(i).await;
                world.start(i).await;
            }
        }
        Some(i)
    }

    /// Returns `true` if slot `i` would rejoin on its own after losing data. That allows at most
    /// one earlier repair: a member gives up after three in a day, and one fault can cause two.
    pub(super) fn can_heal(&self, i: usize) -> bool {
        let slot = &self.world().slots[i];
        let paths = DataDirPaths::new(&slot.disk.root().join("data"), None);
        Record::read(&Files, &paths).times[1] == 0
    }

    /// Starts the damaged member in slot `i`. Checks that it comes back as a voter, and that the
    /// others keep committing writes meanwhile.
    pub(super) async fn await_repair(&mut self, i: usize) {
        let world = self.world().clone();
        let nemesis = self.nemesis.clone();
        let name = &world.slots[i].name;
        let mut others = lock(&nemesis.members).clone();
        others.retain(|other| other != name);
        lock(&nemesis.damaged).insert(i);
        world.start(i).await;
        let began = world.time.elapsed();
        let mut last_commit = began;
        while world.phase(i) != Phase::Serving || !self.cluster_is_healthy().await {
            // "key not found" comes from the state machine, so it proves that the put committed.
            let put = nemesis.admin().put_again(self.rng.pick(&others).as_str(), "none").await;
            let now = world.time.elapsed();
            if put.as_ref().is_err_and(|text| text.contains("key not found")) {
                last_commit = now;
            }
            let is_late = |since: Duration, limit| now > since.max(nemesis.faults_end()) + limit;
            if is_late(began, REPAIR_LIMIT) || is_late(last_commit, WRITE_STALL_LIMIT) {
                let text = format!("{name} has not returned, and a put gives {put:?}");
                nemesis.found.add(Violation::new("self-repair", text));
            }
            if nemesis.found.any() {
                return;
            }
            sleep(Duration::from_millis(500)).await;
        }
        lock(&nemesis.damaged).remove(&i);
        nemesis.count_situation("self-repair");
    }
}
