//! The rare situations of a plan ([`Rare`](crate::plan::Rare)) that concern members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::{Injection, Nemesis};
use crate::invariants::Violation;
use crate::plan::Fault;
use crate::runtime::disk::Persistence;
use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::world::Phase;

/// How long a removed member gets to find out that it was removed.
const RETURN: Duration = Duration::from_secs(4);

/// How long a removed member may run before it ends. The faults may last for a part of this time.
const REMOVED_LIMIT: Duration = Duration::from_secs(60);

/// How long the members get to hear that one was added.
const ADDED_PAUSE: Duration = Duration::from_millis(500);

/// The shortest time for which a member is cut off.
const LAG_MIN: Duration = Duration::from_secs(6);

/// How long it may take until a member syncs its log.
const SYNC_LIMIT: Duration = Duration::from_secs(4);

/// How long it may take until a member ends because a sync failed: it may be paused meanwhile.
const END_LIMIT: Duration = Duration::from_secs(30);

impl Nemesis {
    /// Another cluster has a member of this cluster in its configuration, by mistake. Two of its
    /// three members run, so it has a leader, which calls that member. That must have no effect.
    pub(super) async fn other_cluster(self: Arc<Self>) {
        let world = &self.world;
        let mut rng = Rng::new(world.plan.seed, "foreign cluster");
        self.hold(rng.duration(Duration::ZERO, world.plan.fault_duration / 3)).await;
        let names = lock(&self.members).clone();
        let called = rng.pick(&names).clone();
        let places = world.foreign_members();
        let own: Vec<String> = places.clone().map(|i| world.slots[i].name.clone()).collect();
        let all = own.iter().chain([&called]);
        let urls: Vec<String> =
            all.map(|name| format!("{name}={}", world.peer_url(name))).collect();
        for i in places.clone() {
            // Its process may end as it likes.
            lock(&self.removed).insert(i);
            world.prepare_bootstrap(i, urls.join(","));
            world.start(i).await;
        }
        let length = rng.duration(Duration::from_secs(3), Duration::from_secs(12));
        let until = (world.time.elapsed() + length).min(self.over());
        let mut admin = self.admin();
        let mut ids = BTreeSet::new();
        while world.time.elapsed() < until && !self.found.any() {
            sleep(Duration::from_millis(200)).await;
            for name in &own {
                let Ok(status) = admin.status(name).await else { continue };
                ids.insert(status.header.map_or(0, |header| header.member_id));
            }
            if let Some(leader) = admin.leader(&own).await
                && ids.len() == own.len()
            {
                // Each new leader has a higher term. The member would follow a leader of a higher
                // term.
                let target = *rng.pick(&ids.iter().copied().collect::<Vec<u64>>());
                let _ = admin.move_leader(&leader, target).await;
                self.happened("other-cluster-calls");
            }
            if let Ok(status) = admin.status(&called).await
                && ids.contains(&status.leader)
                && status.leader != 0
            {
                let text = format!("{called} follows {:x} of another cluster", status.leader);
                self.found.add(Violation::new("other-cluster", text));
            }
        }
        for i in places {
            world.wipe(i).await;
        }
    }
}

impl Nemesis {
    /// Injects the fault that a rare situation needs, as soon as the cluster can take it.
    pub(super) async fn inject_once(self: Arc<Self>, fault: Fault) {
        let plan = &self.world.plan;
        let mut rng = Rng::new(plan.seed, &format!("once {fault}"));
        self.hold(rng.duration(Duration::ZERO, plan.fault_duration / 3)).await;
        while self.world.time.elapsed() < self.over() && !self.found.any() {
            let length = rng.duration(Duration::from_millis(100), Duration::from_secs(2));
            let rng = Rng::new(rng.next_u64(), fault.name());
            let fired = Injection { nemesis: self.clone(), rng, length }.fires(fault).await;
            // A scheduled crash counts later, when it happens.
            if fired || fault == Fault::PowerLossInSync {
                return;
            }
            self.hold(Duration::from_millis(300)).await;
        }
    }
}

impl Injection {
    /// A sync of a member's log fails. The member ends, and starts again. Later its machine loses
    /// its power. What the failed sync was to make durable is lost then, unless it was written
    /// again. So the member must still start: a log with a gap shows that it went on after the
    /// failure.
    pub(super) async fn failed_log_sync(mut self) {
        let fault_duration = self.world().plan.fault_duration;
        let wait = self.rng.duration(fault_duration / 8, fault_duration / 2);
        self.nemesis.hold(wait).await;
        let Some(i) = self.any() else { return };
        let world = self.world().clone();
        let disk = world.slots[i].disk.clone();
        let errors = disk.counters().errors;
        let until = world.time.elapsed() + SYNC_LIMIT;
        lock(&self.nemesis.failing).insert(i, until + END_LIMIT);
        disk.fail_log_sync(true);
        while disk.counters().errors == errors && world.time.elapsed() < until {
            sleep(Duration::from_millis(10)).await;
        }
        disk.fail_log_sync(false);
        if disk.counters().errors == errors {
            return;
        }
        let more = self.rng.duration(Duration::from_millis(300), Duration::from_secs(2));
        sleep(more).await;
        if !self.slots().contains(&i) || !world.wanted(i) {
            return;
        }
        let model = *self.rng.pick(&Persistence::ALL);
        self.down_for_a_while(vec![i], Some(model)).await;
        self.nemesis.happened("failed-log-sync");
    }

    /// A removed member returns with its old disk. The others were all started anew in the
    /// meantime, so they must have stored that it was removed.
    pub(super) async fn return_removed(&mut self, i: usize) {
        self.world().kill(i).await;
        for other in self.slots() {
            if self.world().wanted(other) && self.world().phase(other) == Phase::Serving {
                self.world().kill(other).await;
                self.world().start(other).await;
            }
        }
        self.world().start(i).await;
        sleep(RETURN).await;
        let name = self.world().slots[i].name.clone();
        let put = self.nemesis.admin().put_again(&name, "none").await;
        // The machine itself reports that there is no such key, so the put was committed.
        if put.is_ok() || put.as_ref().is_err_and(|text| text.contains("key not found")) {
            let text = format!("{name} was removed, but serves after its return: {put:?}");
            self.nemesis.found.add(Violation::new("removed-member", text));
        }
        self.learns_of_its_removal(i).await;
        self.nemesis.happened("removed-member-returns");
    }

    /// A removed member must end, or refuse to start, soon after it reaches one of the others. When
    /// the faults are over, it reaches all.
    async fn learns_of_its_removal(&self, i: usize) {
        let world = self.world();
        let until = world.time.elapsed() + REMOVED_LIMIT;
        let rejections = || lock(&self.nemesis.rejections).get(&i).copied().unwrap_or(0);
        let before = rejections();
        while world.wanted(i) && rejections() == before && !self.nemesis.found.any() {
            if world.time.elapsed() > until {
                let text = format!("{} was removed, but goes on", world.slots[i].name);
                self.nemesis.found.add(Violation::new("removed-member", text));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Removes a member whose disk is lost, while another one is cut off and misses it.
    ///
    /// Sometimes, an operator first adds a member at the same URL, never starts it, and removes it
    /// again. Then the member that lags knows that URL under an id that was never used.
    pub(super) async fn miss_a_replacement(&mut self, lost: usize, id: u64, others: &[String]) {
        let mut id = id;
        if self.rng.below(3) > 0 {
            self.leave(others, id).await;
            let url = self.world().peer_url(&self.world().slots[lost].name);
            let Some(listed) = self.add(&url, others, true).await else { return };
            id = listed.iter().find(|m| m.peer_urls.contains(&url)).map_or(0, |m| m.id);
            // The member that will lag hears of this.
            sleep(ADDED_PAUSE).await;
        }
        self.leave_one_behind(lost, others);
        self.leave(others, id).await;
    }

    /// Cuts off one member from the others for a while. The new member may reach it, and ask it for
    /// the members.
    fn leave_one_behind(&mut self, replaced: usize, others: &[String]) {
        let world = self.world().clone();
        let name = self.rng.pick(others).clone();
        let Some(late) = world.slot(&name) else { return };
        let own = world.slots[late].host;
        let mut hosts = self.hosts();
        if self.rng.below(3) == 0 {
            hosts.push(world.slots[replaced].host);
        }
        hosts.retain(|host| *host != own);
        for host in &hosts {
            world.network.cut(*host, own);
            world.network.cut(own, *host);
        }
        let (nemesis, length) = (self.nemesis.clone(), self.length.max(LAG_MIN));
        self.world().background(async move {
            nemesis.hold(length).await;
            for host in hosts {
                nemesis.world.network.heal(host, own);
                nemesis.world.network.heal(own, host);
            }
        });
        *lock(&self.nemesis.lagging) = Some(name);
        self.nemesis.happened("replacement-is-missed");
    }
}
