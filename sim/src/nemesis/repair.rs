//! A member loses data, and no operator helps. Its flags may be as stale as those that an installer
//! leaves behind when it grows a cluster.

use std::sync::Arc;
use std::time::Duration;

use madsim::task::JoinHandle;
use mainstay_runtime::files::Files;
use mainstay_store::cluster::level::SELF_HEALING;
use mainstay_store::datadir::DataDirPaths;
use mainstay_store::datadir::repair::Record;
use tokio::sync::oneshot;

use super::{Injection, Nemesis};
use crate::invariants::Violation;
use crate::plan::Fault;
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::Phase;

/// How long a repair may take after the other faults have ended.
const REPAIR_LIMIT: Duration = Duration::from_secs(120);

/// How long the healthy majority may commit nothing during a repair, without other faults.
const PAUSE_LIMIT: Duration = Duration::from_secs(30);

/// How long rare code paths and slow entries hinder a repair that happens before the other faults.
/// They are faults too, and some of them allow no progress at all.
const STRAIN_LIMIT: Duration = Duration::from_secs(25);

/// The time in which the member hears from its peers, before other faults begin. A member whose
/// flags name nobody, or whose directory is an old copy, cannot know its past without them.
const CONTACT: Duration = Duration::from_millis(2_500);

impl Nemesis {
    /// Lets one member lose data. Returns the task that awaits its repair, once other faults may
    /// begin.
    pub(super) async fn begin_repair(self: &Arc<Self>) -> JoinHandle<()> {
        let rng = Rng::new(self.world.plan.seed, "loss");
        let mut injection = Injection { nemesis: self.clone(), rng, length: Duration::ZERO };
        let (nemesis, (undisturbed, ended)) = (self.clone(), oneshot::channel::<()>());
        let task = crate::runtime::spawn(async move {
            let _change = nemesis.membership.lock().await;
            let Some(i) = injection.lose_data().await else { return };
            drop(undisturbed);
            injection.await_repair(i).await;
        });
        let _ = ended.await;
        task
    }

    /// Damages the log of one member, and waits for its repair. Such damage must happen alone.
    pub(super) async fn repair_log(self: &Arc<Self>) {
        let (mut rng, length) = (Rng::new(self.world.plan.seed, "loss"), Duration::from_secs(1));
        let fault = *rng.pick(&[
            Fault::CorruptAtRest,
            Fault::CorruptWrite,
            Fault::MisdirectedWrite,
            Fault::LostWrite,
            Fault::TruncatedFile,
        ]);
        self.wait_for_members().await;
        sleep(length).await;
        *lock(&self.over) = self.world.time.elapsed() + length;
        let mut injection = Box::pin(Injection { nemesis: self.clone(), rng, length }.run(fault));
        if within(STRAIN_LIMIT, &mut injection).await.is_none() {
            *lock(&self.over) = self.world.time.elapsed();
            self.end_strain();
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
        let i = self.any()?;
        let (slot, saved) = (&world.slots[i], world.slots[i].disk.save());
        sleep(self.rng.duration(Duration::from_millis(500), Duration::from_secs(2))).await;
        if !self.all_well().await || !self.can_heal(i).await {
            return None;
        }
        lock(&self.nemesis.damaged).insert(i);
        world.kill(i).await;
        // With rare code paths, connections break all the time, and the member may hear nobody.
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
        self.nemesis.happened("stale-flags");
        world.start(i).await;
        if loss == 1 || names.len() == 1 {
            sleep(CONTACT).await;
        }
        // Without any peer, a member whose flags name nobody would give up, and wait for a restart.
        if names.len() == 1 {
            world.prepare_bootstrap(i, world.cluster_flag(&lock(&self.nemesis.members)));
        }
        Some(i)
    }

    /// Tells whether a member would rejoin by itself. An older format level does not allow it, and
    /// neither do three repairs in a day. One fault may need two.
    pub(super) async fn can_heal(&self, i: usize) -> bool {
        let slot = &self.world().slots[i];
        let status = self.nemesis.admin().upgrade_status(&slot.name).await;
        let paths = DataDirPaths::new(&Files, &slot.disk.root().join("data"), None);
        status.is_ok_and(|status| status.cluster_level >= SELF_HEALING.get())
            && Record::read(&Files, &paths).times[1] == 0
    }

    /// Starts a damaged member. It must return as a voter, and the others must take writes
    /// meanwhile.
    pub(super) async fn await_repair(&mut self, i: usize) {
        let (world, nemesis) = (self.world().clone(), self.nemesis.clone());
        let name = &world.slots[i].name;
        let mut others = lock(&nemesis.members).clone();
        others.retain(|other| other != name);
        lock(&nemesis.damaged).insert(i);
        world.start(i).await;
        let began = world.time.elapsed();
        let mut written = began;
        while world.phase(i) != Phase::Serving || !self.all_well().await {
            // The machine itself reports that there is no such key, so the put was committed.
            let put = nemesis.admin().put_again(self.rng.pick(&others).as_str(), "none").await;
            let now = world.time.elapsed();
            if put.as_ref().is_err_and(|text| text.contains("key not found")) {
                written = now;
            }
            let is_late = |since: Duration, limit| now > since.max(nemesis.over()) + limit;
            if is_late(began, REPAIR_LIMIT) || is_late(written, PAUSE_LIMIT) {
                let text = format!("{name} has not returned, and a put gives {put:?}");
                nemesis.found.add(Violation::new("self-repair", text));
            }
            if nemesis.found.any() {
                return;
            }
            sleep(Duration::from_millis(500)).await;
        }
        lock(&nemesis.damaged).remove(&i);
        nemesis.happened("self-repair");
    }
}
