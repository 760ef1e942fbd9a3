//! Faults in a member's environment: idle connections, clients that disconnect mid-request, a
//! firewalled peer port, and another program's files in the data directory.

use std::sync::Arc;
use std::time::Duration;

use mainstay_runtime::{Disk as _, OpenMode};

use super::{Injection, Nemesis};
use crate::invariants::Violation;
use crate::plan::{Fault, FaultLevel};
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::Phase;

/// How long a member may take to serve again when it can dial its peers but they can't dial it.
const UNDIALLED_LIMIT: Duration = Duration::from_secs(8);

/// The highest `Plan::buggify` (enabled sites per million) at which `UNDIALLED_LIMIT` is enforced.
const STEADY_BUGGIFY: u32 = 150_000;

/// Buggify sites that waive `UNDIALLED_LIMIT` if they fire. The first can make the member need a
/// snapshot. The others break connections or drop messages, at some rates so often that no follower
/// can serve.
const EXCUSING_SITES: [&str; 6] = [
    "driver_trims_all",
    "message_is_lost",
    "transport_hangs_up",
    "transport_loses_a_batch",
    "transport_queue_is_full",
    "transport_stops_listening",
];

/// An upper bound on the entries that a member misses while it reconnects. If the leader retains
/// fewer, the member may need a snapshot.
const MIN_CATCHUP_ENTRIES: u64 = 150;

/// How long `begin_undialled` waits for the first election.
const ELECTION_LIMIT: Duration = Duration::from_secs(5);

/// How long a member may take to refuse to start on foreign data.
const REJECTION_LIMIT: Duration = Duration::from_secs(5);

impl Nemesis {
    /// Injects `Fault::Undialled` before any other fault. This doesn't use up any of the plan's
    /// `fault_duration`.
    pub(super) async fn begin_undialled(self: &Arc<Self>) {
        let rng = Rng::new(self.world.plan.seed, "undialled at first");
        let injection = Injection { nemesis: self.clone(), rng, length: Duration::ZERO };
        let until = self.world.time.elapsed() + ELECTION_LIMIT;
        while !injection.cluster_is_healthy().await && self.world.time.elapsed() < until {
            sleep(Duration::from_millis(100)).await;
        }
        *lock(&self.faults_end) = self.world.time.elapsed() + 2 * UNDIALLED_LIMIT;
        injection.inject_and_count(Fault::Undialled).await;
    }
}

impl Injection {
    /// Returns `true` if more than `time` of the fault phase is left, and the plan injects faults
    /// one at a time.
    fn runs_alone_for(&self, time: Duration) -> bool {
        let plan = &self.world().plan;
        let left = self.nemesis.faults_end().saturating_sub(self.world().time.elapsed());
        !plan.overlap && plan.fault_level != FaultLevel::Brutal && left > time
    }

    /// Opens more idle connections to a member than it has file descriptors. The member must keep
    /// running, which includes being able to create new log segments.
    pub(super) async fn idle_connections(&mut self) -> bool {
        let Some(i) = self.random_serving() else { return false };
        let name = self.world().slots[i].name.clone();
        let most = self.world().plan.descriptors.unwrap_or(20) + 20;
        let idle = self.world().idle_connections(&name, most, self.length);
        self.nemesis.hold(self.length).await;
        for connection in idle {
            let _ = connection.await;
        }
        true
    }

    /// A client sends a put to a partitioned member that has no leader, and disconnects before
    /// getting a response. The put must not be proposed when the partition heals.
    ///
    /// We leave the put out of the history, so if it is applied anyway, the checker reports a
    /// revision that no client wrote.
    pub(super) async fn abandoned_write(&mut self) -> bool {
        let election = Duration::from_millis(self.world().plan.tuning.election);
        let alone = election * 4;
        if self.slots().len() < 3 || !self.runs_alone_for(alone + Duration::from_secs(3)) {
            return false;
        }
        let Some(i) = self.random_serving() else { return false };
        let name = self.world().slots[i].name.clone();
        let own = self.world().slots[i].host;
        let others: Vec<_> = self.hosts().into_iter().filter(|host| *host != own).collect();
        for other in &others {
            self.world().network.cut(*other, own);
            self.world().network.cut(own, *other);
        }
        sleep(alone).await;
        let mut admin = self.nemesis.admin();
        admin.set_timeout(Duration::from_millis(300));
        let leaderless = admin.status(&name).await.is_ok_and(|status| status.leader == 0);
        if leaderless {
            // This is expected to time out.
            let _ = admin.put(&name, "forsaken", "never").await;
            // Let the member notice the disconnect before it learns of a leader.
            sleep(Duration::from_millis(700)).await;
        }
        for other in &others {
            self.world().network.heal(*other, own);
            self.world().network.heal(own, *other);
        }
        leaderless
    }

    /// Blocks incoming peer connections to one member, which can still dial the others. It must
    /// keep serving over the connections that it opens itself.
    pub(super) async fn undialled(&mut self) -> bool {
        let Some(i) = self.random_serving() else { return false };
        // At high buggify rates connections break constantly, so no time limit holds.
        let is_steady = self.world().plan.buggify <= STEADY_BUGGIFY;
        // Sending a snapshot requires the leader to dial the member (etcd has the same limitation).
        let keeps_log = self.world().plan.tuning.catchup >= MIN_CATCHUP_ENTRIES;
        // A linearizable read waits for all earlier entries, so slow applies can delay it
        // arbitrarily on any member.
        let applies_fast = self.world().plan.background_load.computing == 0;
        let must_serve = is_steady
            && keeps_log
            && applies_fast
            && self.runs_alone_for(UNDIALLED_LIMIT)
            && self.cluster_is_healthy().await;
        let name = self.world().slots[i].name.clone();
        let own = self.world().slots[i].host;
        self.world().network.reject_dials(own, true);
        for other in self.hosts().into_iter().filter(|host| *host != own) {
            self.world().network.reset_between(own, other);
        }
        if must_serve {
            let mut admin = self.nemesis.admin();
            let excuses = || EXCUSING_SITES.map(crate::runtime::buggify::fired);
            let excuses_before = excuses();
            let mut last = String::new();
            let served = within(UNDIALLED_LIMIT, async {
                // `member_list` is a linearizable read, so it proves contact with a quorum.
                while let Err(error) = admin.member_list(&name).await {
                    last = error;
                    sleep(Duration::from_millis(100)).await;
                }
            });
            if served.await.is_none()
                && excuses() == excuses_before
                && self.world().phase(i) == Phase::Serving
            {
                let text = format!("{name} can connect to the others but does not serve: {last}");
                self.nemesis.found.add(Violation::new("undialled-serves", text));
            }
        }
        self.nemesis.hold(self.length).await;
        self.world().network.reject_dials(own, false);
        true
    }

    /// Starts a spare member on a directory with etcd's files in it. It must refuse to start.
    pub(super) async fn foreign_data(&mut self) -> Option<()> {
        let nemesis = self.nemesis.clone();
        let _change = nemesis.membership.try_lock().ok()?;
        let spare = (0..self.world().slots.len()).find(|i| !self.slots().contains(i))?;
        let world = self.world().clone();
        lock(&nemesis.removed).insert(spare);
        world.wipe(spare).await;
        let disk = world.slots[spare].disk.boot();
        let member = world.slots[spare].disk.root().join("data/member");
        let (dir, file) = *self.rng.pick(&[("wal", "0-0.wal"), ("snap", "db")]);
        let dir = member.join(dir);
        disk.create_dir_all(&dir).ok()?;
        drop(disk.open(&dir.join(file), OpenMode::CreateNew).ok()?);
        // List only itself, so that it would bootstrap a new cluster if it ignored the files.
        let name = &world.slots[spare].name;
        world.prepare_bootstrap(spare, format!("{name}={}", world.peer_url(name)));
        let rejections = || lock(&nemesis.rejections).get(&spare).copied().unwrap_or(0);
        let before = rejections();
        world.start(spare).await;
        let until = world.time.elapsed() + REJECTION_LIMIT;
        while rejections() == before && world.time.elapsed() < until {
            sleep(Duration::from_millis(20)).await;
        }
        let rejected = rejections() > before;
        world.wipe(spare).await;
        lock(&nemesis.removed).remove(&spare);
        if !rejected {
            let text =
                format!("{} starts on a directory with etcd's data", world.slots[spare].name);
            nemesis.found.add(Violation::new("foreign-data-rejected", text));
        }
        Some(())
    }
}
