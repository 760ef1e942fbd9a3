//! The injections behind the plan's [`Rare`](crate::plan::Rare) situations.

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

/// How long a removed member runs after its return before we send it a put.
const RETURN_PAUSE: Duration = Duration::from_secs(4);

/// How long a removed member may keep running. Generous, because faults may still be active for
/// part of it.
const REMOVED_LIMIT: Duration = Duration::from_secs(60);

/// Time for a `MemberAdd` to reach all members.
const ADDED_PAUSE: Duration = Duration::from_millis(500);

/// The minimum length of the partition in `partition_one_member`.
const LAG_MIN: Duration = Duration::from_secs(6);

/// How long we wait for the member to hit the armed fsync failure.
const SYNC_LIMIT: Duration = Duration::from_secs(4);

/// How long a member may take to exit after a failed fsync. Another fault may pause it meanwhile.
const END_LIMIT: Duration = Duration::from_secs(30);

impl Nemesis {
    /// Starts a second, misconfigured cluster that lists one of our members as its third member.
    /// Its other two members elect a leader, which sends Raft messages to our member. Those must be
    /// ignored.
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
            // We don't care how or when the foreign processes exit.
            lock(&self.removed).insert(i);
            world.prepare_bootstrap(i, urls.join(","));
            world.start(i).await;
        }
        let length = rng.duration(Duration::from_secs(3), Duration::from_secs(12));
        let until = (world.time.elapsed() + length).min(self.faults_end());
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
                // Each transfer raises the foreign cluster's term. Our member would only be tempted
                // to follow a leader whose term is higher than its own.
                let target = *rng.pick(&ids.iter().copied().collect::<Vec<u64>>());
                let _ = admin.move_leader(&leader, target).await;
                self.count_situation("other-cluster-calls");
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
    /// Injects `fault`, which a rare situation depends on, retrying until it takes effect or the
    /// fault phase ends.
    pub(super) async fn inject_once(self: Arc<Self>, fault: Fault) {
        let plan = &self.world.plan;
        let mut rng = Rng::new(plan.seed, &format!("once {fault}"));
        self.hold(rng.duration(Duration::ZERO, plan.fault_duration / 3)).await;
        while self.world.time.elapsed() < self.faults_end() && !self.found.any() {
            let length = rng.duration(Duration::from_millis(100), Duration::from_secs(2));
            let rng = Rng::new(rng.next_u64(), fault.name());
            let fired =
                Injection { nemesis: self.clone(), rng, length }.inject_and_count(fault).await;
            // `PowerLossInSync` only arms a crash, so it never reports having fired.
            if fired || fault == Fault::PowerLossInSync {
                return;
            }
            self.hold(Duration::from_millis(300)).await;
        }
    }
}

impl Injection {
    /// Fails one fsync of a member's log, which should make the member exit and restart, and cuts
    /// the power a little later. The power cut loses the data of the failed fsync unless it has
    /// been rewritten. The member must still start afterwards: if it had kept appending after the
    /// failure, its log would now have a gap.
    pub(super) async fn failed_log_sync(mut self) {
        let fault_duration = self.world().plan.fault_duration;
        let wait = self.rng.duration(fault_duration / 8, fault_duration / 2);
        self.nemesis.hold(wait).await;
        let Some(i) = self.random_serving() else { return };
        let world = self.world().clone();
        let disk = world.slots[i].disk.clone();
        let errors = disk.counters().errors;
        let until = world.time.elapsed() + SYNC_LIMIT;
        lock(&self.nemesis.may_fail_until).insert(i, until + END_LIMIT);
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
        self.nemesis.count_situation("failed-log-sync");
    }

    /// Restarts the removed member in slot `i` with its old disk, and checks that it can't commit a
    /// write. We restart all the others first, to test that they persisted the removal.
    pub(super) async fn return_removed(&mut self, i: usize) {
        self.world().kill(i).await;
        for other in self.slots() {
            if self.world().wanted(other) && self.world().phase(other) == Phase::Serving {
                self.world().kill(other).await;
                self.world().start(other).await;
            }
        }
        self.world().start(i).await;
        sleep(RETURN_PAUSE).await;
        let name = self.world().slots[i].name.clone();
        let put = self.nemesis.admin().put_again(&name, "none").await;
        // "key not found" comes from the state machine, so it proves that the put committed.
        if put.is_ok() || put.as_ref().is_err_and(|text| text.contains("key not found")) {
            let text = format!("{name} was removed, but serves after its return: {put:?}");
            self.nemesis.found.add(Violation::new("removed-member", text));
        }
        self.check_removed_member_exits(i).await;
        self.nemesis.count_situation("removed-member-returns");
    }

    /// A removed member must exit or refuse to start soon after it reaches a peer, which it can do
    /// at the latest when the fault phase ends.
    async fn check_removed_member_exits(&self, i: usize) {
        let world = self.world();
        let until = world.time.elapsed() + REMOVED_LIMIT;
        let rejections = || lock(&self.nemesis.rejections).get(&i).copied().unwrap_or(0);
        let before = rejections();
        while world.wanted(i) && rejections() == before && !self.nemesis.found.any() {
            if world.time.elapsed() > until {
                let text = format!("{} was removed, but keeps running", world.slots[i].name);
                self.nemesis.found.add(Violation::new("removed-member", text));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Removes the wiped member `id` while another member is partitioned away and misses the
    /// change.
    ///
    /// Two times out of three, the operator first replaces it with a member at the same URL that
    /// never starts, and it is that member's removal that is missed. The lagging member then
    /// associates the URL with an id that never ran.
    pub(super) async fn miss_a_replacement(&mut self, lost: usize, id: u64, others: &[String]) {
        let mut id = id;
        if self.rng.below(3) > 0 {
            self.remove_member(others, id).await;
            let url = self.world().peer_url(&self.world().slots[lost].name);
            let Some(listed) = self.add(&url, others, true).await else { return };
            id = listed.iter().find(|m| m.peer_urls.contains(&url)).map_or(0, |m| m.id);
            // Let the addition reach the member that is about to be partitioned.
            sleep(ADDED_PAUSE).await;
        }
        self.partition_one_member(lost, others);
        self.remove_member(others, id).await;
    }

    /// Partitions a random member of `others` in the background. Usually the new member in slot
    /// `replaced` can still reach it, and so may get a stale member list from it.
    fn partition_one_member(&mut self, replaced: usize, others: &[String]) {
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
        let nemesis = self.nemesis.clone();
        let length = self.length.max(LAG_MIN);
        self.world().background(async move {
            nemesis.hold(length).await;
            for host in hosts {
                nemesis.world.network.heal(host, own);
                nemesis.world.network.heal(own, host);
            }
        });
        *lock(&self.nemesis.lagging) = Some(name);
        self.nemesis.count_situation("replacement-is-missed");
    }
}
