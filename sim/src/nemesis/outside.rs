//! Faults from outside a member: idle connections, callers that disconnect, a port that nobody can
//! connect to, and another program's files in the data directory.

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

/// How long a member may take to serve again if it can connect to the others, but nobody can
/// connect to it.
const UNDIALLED_LIMIT: Duration = Duration::from_secs(8);

/// How many of a million rare paths may be active if a member has to keep that limit.
const STEADY_BUGGIFY: u32 = 150_000;

/// Rare paths that excuse a member from that limit. With the first one, it may need a snapshot. The
/// others break connections or lose messages, at some rates so often that no follower serves.
const EXCUSES: [&str; 6] = [
    "driver_trims_all",
    "message_is_lost",
    "transport_hangs_up",
    "transport_loses_a_batch",
    "transport_queue_is_full",
    "transport_stops_listening",
];

/// More entries than a member misses until it is connected again.
const MISSED_MAX: u64 = 150;

/// How long the members may take to follow a leader before that.
const ELECTION_LIMIT: Duration = Duration::from_secs(5);

/// How long a member may take to reject a start on foreign data.
const REJECTION_LIMIT: Duration = Duration::from_secs(5);

impl Nemesis {
    /// Lets nobody connect to one member, before there are other faults. The faults that the plan
    /// has drawn begin after that, and last as long as always.
    pub(super) async fn begin_undialled(self: &Arc<Self>) {
        let rng = Rng::new(self.world.plan.seed, "undialled at first");
        let injection = Injection { nemesis: self.clone(), rng, length: Duration::ZERO };
        let until = self.world.time.elapsed() + ELECTION_LIMIT;
        while !injection.all_well().await && self.world.time.elapsed() < until {
            sleep(Duration::from_millis(100)).await;
        }
        *lock(&self.over) = self.world.time.elapsed() + 2 * UNDIALLED_LIMIT;
        injection.fires(Fault::Undialled).await;
    }
}

impl Injection {
    /// Says whether the faults last for so long, and no other injection disturbs this one
    /// meanwhile.
    fn has_to_itself(&self, time: Duration) -> bool {
        let plan = &self.world().plan;
        let left = self.nemesis.over().saturating_sub(self.world().time.elapsed());
        !plan.overlap && plan.fault_level != FaultLevel::Brutal && left > time
    }

    /// Opens more connections to a member than it may have files, and sends nothing on them. The
    /// member must continue, and must be able to open new files for its log.
    pub(super) async fn idle_connections(&mut self) -> bool {
        let Some(i) = self.any() else { return false };
        let name = self.world().slots[i].name.clone();
        let most = self.world().plan.descriptors.unwrap_or(20) + 20;
        let idle = self.world().idle_connections(&name, most, self.length);
        self.nemesis.hold(self.length).await;
        for connection in idle {
            let _ = connection.await;
        }
        true
    }

    /// A caller asks a member for a write and disconnects without a response. The member is cut off
    /// and knows no leader. The write must never happen.
    ///
    /// The write is not recorded. If it happens all the same, the checker finds a revision that no
    /// client claims.
    pub(super) async fn forsaken_write(&mut self) -> bool {
        let election = Duration::from_millis(self.world().plan.tuning.election);
        let alone = election * 4;
        if self.slots().len() < 3 || !self.has_to_itself(alone + Duration::from_secs(3)) {
            return false;
        }
        let Some(i) = self.any() else { return false };
        let (name, own) = (self.world().slots[i].name.clone(), self.world().slots[i].host);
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
            // An error is expected here.
            let _ = admin.put(&name, "forsaken", "never").await;
            // The member notices that its caller has gone before it hears of a leader.
            sleep(Duration::from_millis(700)).await;
        }
        for other in &others {
            self.world().network.heal(*other, own);
            self.world().network.heal(own, *other);
        }
        leaderless
    }

    /// No member can connect to one of them, but that one can connect to all others. It must serve.
    pub(super) async fn undialled(&mut self) -> bool {
        let Some(i) = self.any() else { return false };
        // With most rare paths active, connections break all the time. Then the member may need
        // longer.
        let is_steady = self.world().plan.buggify <= STEADY_BUGGIFY;
        // The leader would have to connect to this member to send it a snapshot. etcd has the same
        // limit.
        let keeps_log = self.world().plan.tuning.catchup >= MISSED_MAX;
        // A read barrier waits for all earlier entries. If they are slow, this may take any time on
        // any member.
        let applies_fast = self.world().plan.background_load.computing == 0;
        let judged = is_steady
            && keeps_log
            && applies_fast
            && self.has_to_itself(UNDIALLED_LIMIT)
            && self.all_well().await;
        let (name, own) = (self.world().slots[i].name.clone(), self.world().slots[i].host);
        self.world().network.reject_dials(own, true);
        for other in self.hosts().into_iter().filter(|host| *host != own) {
            self.world().network.reset_between(own, other);
        }
        if judged {
            let mut admin = self.nemesis.admin();
            let excuses = || EXCUSES.map(crate::runtime::buggify::fired);
            let (excuses_before, mut last) = (excuses(), String::new());
            let served = within(UNDIALLED_LIMIT, async {
                // Reading the list needs a read barrier, and so a quorum.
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

    /// A member is started on a directory that holds etcd's data. It must reject.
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
        // With these flags alone, the member could found a cluster of its own.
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
