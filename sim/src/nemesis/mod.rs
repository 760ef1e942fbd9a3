//! The nemesis picks faults according to the plan, injects them, and undoes the lasting ones.
//!
//! Each injection runs as its own task. `Plan::overlap` decides whether injections run concurrently
//! or one after another; membership changes always run concurrently with other faults. A fault is
//! only counted if it took effect, so a scheduled crash that the process never reached doesn't
//! count, and neither does a rejected membership change.
//!
//! Disk faults are limited to what the cluster can survive. Any number of machines may lose power,
//! because that only loses unsynced data, which no committed entry depends on. But only one disk is
//! lost at a time, only while all members are healthy, and not again until the replacement has
//! caught up, so a committed entry never loses its last copies.

mod alarm;
mod damage;
mod links;
mod machines;
mod membership;
mod outside;
mod rare;
mod unattended_data_loss;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(crate) use self::alarm::ABOUT as ALARM_ABOUT;
use crate::invariants::{Found, Violation};
use crate::plan::{CLOCK_RATE_CHANGE, Fault, FaultLevel};
use crate::runtime::disk::Persistence;
use crate::runtime::network::{Host, Params};
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::workload::Members;
use crate::world::admin::Admin;
use crate::world::{End, Phase, World};

/// How many times each fault took effect.
pub type Fired = BTreeMap<Fault, u64>;

/// State shared by all injections. The `usize` keys are indexes into `World::slots`.
pub struct Nemesis {
    world: Arc<World>,
    admin: Mutex<Admin>,
    /// The names of the members that clients may call.
    members: Members,
    /// Collects the violations that the nemesis and its injections detect.
    found: Found,
    fired: Mutex<Fired>,
    /// After an injected disk error, the process may exit or refuse to start until this time.
    may_fail_or_reject_until: Mutex<BTreeMap<usize, Duration>>,
    /// After an injected fsync failure in the log, the process may exit until this time. It must
    /// still be able to start.
    may_fail_until: Mutex<BTreeMap<usize, Duration>>,
    /// Slots whose member is being removed, replaced or added. Their process may exit or refuse to
    /// start.
    removed: Mutex<BTreeSet<usize>>,
    /// Slots whose data we damaged. A repair anywhere else needs another explanation (see
    /// `judge_repair`).
    damaged: Mutex<BTreeSet<usize>>,
    /// Slots that `heal` must not start, because an injection is still working on their files.
    start_reserved: Mutex<BTreeSet<usize>>,
    /// How many times each slot's process has refused to start.
    rejections: Mutex<BTreeMap<usize, u64>>,
    /// Crashes that are armed but have not triggered yet.
    scheduled_crashes: Mutex<BTreeMap<usize, Fault>>,
    /// Held during a membership change.
    membership: tokio::sync::Mutex<()>,
    /// The number of alarms raised so far. The lock is held while an alarm is active.
    alarms: tokio::sync::Mutex<u64>,
    /// The member that was partitioned away during the current replacement; `join` takes it.
    lagging: Mutex<Option<String>>,
    /// How many times each rare situation occurred.
    rare: Mutex<BTreeMap<&'static str, u64>>,
    /// The simulated time at which the fault phase ends.
    faults_end: Mutex<Duration>,
}

/// How long to wait for the initial members before injecting faults. Brutal runs don't wait.
const BOOTSTRAP_LIMIT: Duration = Duration::from_secs(20);

impl Nemesis {
    pub fn new(world: Arc<World>, members: Members, found: Found) -> Arc<Self> {
        let admin = Admin::new(world.endpoint("nemesis"), Duration::from_secs(2));
        Arc::new(Self {
            world,
            admin: Mutex::new(admin),
            members,
            found,
            fired: Mutex::default(),
            may_fail_or_reject_until: Mutex::default(),
            may_fail_until: Mutex::default(),
            removed: Mutex::default(),
            damaged: Mutex::default(),
            start_reserved: Mutex::default(),
            rejections: Mutex::default(),
            scheduled_crashes: Mutex::default(),
            membership: tokio::sync::Mutex::default(),
            alarms: tokio::sync::Mutex::default(),
            lagging: Mutex::default(),
            rare: Mutex::default(),
            faults_end: Mutex::default(),
        })
    }

    pub fn fired(&self) -> Fired {
        lock(&self.fired).clone()
    }

    pub fn rare(&self) -> BTreeMap<&'static str, u64> {
        lock(&self.rare).clone()
    }

    fn count_situation(&self, situation: &'static str) {
        *lock(&self.rare).entry(situation).or_default() += 1;
    }

    fn count_fault(&self, fault: Fault) {
        *lock(&self.fired).entry(fault).or_default() += 1;
        self.world.trace.note("fault", [fault as u64, 0, 0]);
    }

    fn admin(&self) -> Admin {
        lock(&self.admin).clone()
    }

    fn faults_end(&self) -> Duration {
        *lock(&self.faults_end)
    }

    /// Waits until all initial members are serving, or `BOOTSTRAP_LIMIT` has passed.
    async fn wait_for_members(&self) {
        let limit = self.world.time.elapsed() + BOOTSTRAP_LIMIT;
        let initial_members = 0..self.world.plan.members as usize;
        while initial_members.clone().any(|i| self.world.phase(i) != Phase::Serving)
            && self.world.time.elapsed() < limit
        {
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Sleeps for `length`, or until the fault phase ends if that is sooner.
    async fn hold(&self, length: Duration) {
        let left = self.faults_end().saturating_sub(self.world.time.elapsed());
        sleep(length.min(left)).await;
    }

    /// Begins the fault phase, and returns the injections of the plan's rare faults.
    async fn begin(self: &Arc<Self>) -> Vec<madsim::task::JoinHandle<()>> {
        let plan = &self.world.plan;
        let mut injections = Vec::new();
        if plan.fault_level != FaultLevel::Brutal {
            self.wait_for_members().await;
        }
        if plan.rare.undialled {
            self.begin_undialled().await;
        }
        if plan.rare.repair && plan.overlap {
            injections.push(self.begin_repair().await);
        } else if plan.rare.repair {
            self.repair_log().await;
        }
        *lock(&self.faults_end) = self.world.time.elapsed() + plan.fault_duration;
        if plan.rare.foreign_cluster {
            injections.push(crate::runtime::spawn(self.clone().other_cluster()));
        }
        if plan.rare.failed_sync {
            let rng = Rng::new(plan.seed, "failed sync");
            let injection = Injection { nemesis: self.clone(), rng, length: Duration::ZERO };
            injections.push(crate::runtime::spawn(injection.failed_log_sync()));
        }
        if plan.rare.upgrade {
            let rng = Rng::new(plan.seed, "upgrade");
            let injection = Injection { nemesis: self.clone(), rng, length: Duration::ZERO };
            injections.push(crate::runtime::spawn(injection.upgrade()));
        }
        for fault in plan.rare.faults(plan.members) {
            injections.push(crate::runtime::spawn(self.clone().inject_once(fault)));
        }
        injections
    }

    /// Injects faults for the plan's `fault_duration`, then heals the cluster and waits for the
    /// remaining injections. Healing comes first because a membership change in progress may need a
    /// healthy cluster to finish.
    pub async fn run(self: &Arc<Self>) {
        let plan = self.world.plan.clone();
        let mut rng = Rng::new(plan.seed, "nemesis");
        let mut injections = self.begin().await;
        let mut number = 0;
        while self.world.time.elapsed() < self.faults_end() && !self.found.any() {
            let pause = rng.between(plan.fault_pause.0, plan.fault_pause.1);
            self.hold(Duration::from_millis(pause)).await;
            let total: u64 = plan.faults.iter().map(|(_, weight)| weight).sum();
            if total == 0 || self.world.time.elapsed() >= self.faults_end() {
                continue;
            }
            let mut at = rng.below(total);
            let fault = plan.faults.iter().find(|(_, weight)| {
                let hit = at < *weight;
                at = at.saturating_sub(*weight);
                hit
            });
            let fault = fault.expect("the weights add up").0;
            let length =
                Duration::from_millis(rng.between(plan.fault_length.0, plan.fault_length.1));
            let injection = Injection {
                nemesis: self.clone(),
                rng: Rng::new(rng.next_u64(), fault.name()),
                length,
            };
            number += 1;
            if !plan.mask.allows(number - 1, fault) {
                // A masked injection still takes up its time, so that masking it doesn't shift the
                // later ones.
                self.hold(if plan.overlap { Duration::ZERO } else { length }).await;
                continue;
            }
            let mut injection = crate::runtime::spawn(injection.run(fault));
            // Membership changes are slow, and we want other faults to hit them.
            if plan.overlap || matches!(fault, Fault::Wipe | Fault::Grow) {
                injections.push(injection);
            } else {
                let left = self.faults_end().saturating_sub(self.world.time.elapsed());
                // Stop waiting when the fault phase ends: an injection such as a member replacement
                // may be unable to finish before `heal`.
                if within(left + Duration::from_millis(1), &mut injection).await.is_none() {
                    injections.push(injection);
                }
            }
        }
        // Give the injections that are sleeping in `hold` time to undo their own faults.
        sleep(Duration::from_millis(1)).await;
        self.heal().await;
        for injection in injections {
            // An error only means that the task was cancelled.
            let _ = injection.await;
        }
    }

    /// Acts as the init system: restarts processes that exit on their own, and reports a violation
    /// for each exit or repair that no injected fault explains.
    pub async fn supervise(self: Arc<Self>) {
        loop {
            sleep(Duration::from_millis(100)).await;
            for i in 0..self.world.slots.len() {
                // Stop at the first violation, or a process that refuses to start would be
                // restarted and reported forever.
                if self.found.any() {
                    return;
                }
                self.judge_repair(i);
                if let Some(end) = self.world.supervise(i).await {
                    self.judge_end(i, &end);
                }
            }
        }
    }

    /// Returns `true` if a recently injected disk error allows slot `i` to fail.
    fn is_excused(&self, i: usize) -> bool {
        lock(&self.may_fail_or_reject_until)
            .get(&i)
            .is_some_and(|until| *until > self.world.time.elapsed())
    }

    /// Reports a repair that no injected fault explains. Without this check, self-repair would mask
    /// bugs that lose data.
    fn judge_repair(&self, i: usize) {
        if let Some(line) = self.world.logs.take_repair(&self.world.slots[i].name)
            && !self.is_excused(i)
            && !lock(&self.damaged).contains(&i)
            && !lock(&self.removed).contains(&i)
        {
            self.found.add(Violation::new("unexplained-repair", line));
        }
    }

    fn judge_end(&self, i: usize, end: &End) {
        let name = &self.world.slots[i].name;
        let now = self.world.time.elapsed();
        let may_fail_or_reject_until = self.is_excused(i);
        let removed = lock(&self.removed).contains(&i);
        if matches!(end, End::Rejected(_)) {
            *lock(&self.rejections).entry(i).or_default() += 1;
        }
        match end {
            End::Crashed => {
                if let Some(fault) = lock(&self.scheduled_crashes).remove(&i) {
                    self.count_fault(fault);
                }
            }
            End::Removed if removed => {}
            End::Repair(_) if removed || lock(&self.damaged).contains(&i) => {}
            End::Failed(_) | End::Rejected(_) if may_fail_or_reject_until || removed => {}
            End::Failed(_)
                if lock(&self.may_fail_until).get(&i).is_some_and(|until| *until > now) => {}
            End::Stopped | End::Removed | End::Failed(_) | End::Repair(_) | End::Rejected(_) => {
                let text = format!("{name} ended by itself, and no fault explains it: {end:?}");
                self.found.add(Violation::new("unexplained-end", text));
            }
        }
    }

    fn stop_buggify_and_slow_applies(&self) {
        crate::runtime::buggify::quiet();
        for slot in &self.world.slots {
            lock(&slot.machine).computing = (Duration::ZERO, Duration::ZERO);
        }
    }

    /// Undoes all network, disk and process faults, and starts every member that is down.
    pub async fn heal(&self) {
        let world = &self.world;
        self.stop_buggify_and_slow_applies();
        world.network.heal_all();
        world.network.set_params(Params { give_up: Duration::from_secs(10), ..Params::default() });
        for (i, slot) in world.slots.iter().enumerate() {
            slot.disk.set_full(false);
            slot.disk.fail_writes(0);
            let mut machine = lock(&slot.machine);
            machine.disk = crate::runtime::DiskParams::default();
            machine.clock.frozen_at = None;
            drop(machine);
            world.disarm(i);
            world.resume(i);
        }
        let names = lock(&self.members).clone();
        for name in names {
            if let Some(i) = world.slot(&name).filter(|i| !lock(&self.start_reserved).contains(i)) {
                world.start(i).await;
            }
        }
    }
}

struct Injection {
    nemesis: Arc<Nemesis>,
    rng: Rng,
    length: Duration,
}

impl Injection {
    fn world(&self) -> &Arc<World> {
        &self.nemesis.world
    }

    /// Returns the slots of the current members.
    fn slots(&self) -> Vec<usize> {
        let names = lock(&self.nemesis.members).clone();
        names.iter().filter_map(|name| self.world().slot(name)).collect()
    }

    /// Picks the slot of a random member that is serving, if there is one.
    fn random_serving(&mut self) -> Option<usize> {
        let running: Vec<usize> = self
            .slots()
            .into_iter()
            .filter(|i| self.world().wanted(*i) && self.world().phase(*i) == Phase::Serving)
            .collect();
        if running.is_empty() { None } else { Some(*self.rng.pick(&running)) }
    }

    async fn leader(&self) -> Option<usize> {
        let names = lock(&self.nemesis.members).clone();
        let mut awake = Vec::new();
        for name in names {
            let i = self.world().slot(&name)?;
            if self.world().phase(i) == Phase::Serving && !self.world().paused(i) {
                awake.push(name);
            }
        }
        let leader = self.nemesis.admin().leader(&awake).await?;
        self.world().slot(&leader)
    }

    fn hosts(&self) -> Vec<Host> {
        self.slots().into_iter().map(|i| self.world().slots[i].host).collect()
    }

    async fn run(self, fault: Fault) {
        self.inject_and_count(fault).await;
    }

    /// Injects `fault`, and records it in the timeline and the counts. Returns `true` if it took
    /// effect.
    async fn inject_and_count(mut self, fault: Fault) -> bool {
        let span = crate::runtime::recording::injection(fault.name());
        let fired = self.inject(fault).await;
        crate::runtime::recording::injection_over(span, fired);
        if fired {
            self.nemesis.count_fault(fault);
        }
        fired
    }

    /// Injects `fault` and, if it is a lasting one, undoes it after `self.length`. Returns `true`
    /// if it took effect. Scheduled crashes return `false`; `judge_end` counts them when they
    /// trigger.
    #[expect(clippy::too_many_lines, reason = "a flat match with one arm for each fault")]
    #[expect(clippy::cognitive_complexity, reason = "each arm has an `.await`")]
    async fn inject(&mut self, fault: Fault) -> bool {
        match fault {
            Fault::IsolateOne => {
                let Some(i) = self.random_serving() else { return false };
                self.isolate(i, true, true).await
            }
            Fault::IsolateLeader => {
                let Some(i) = self.leader().await else { return false };
                self.isolate(i, true, true).await
            }
            Fault::Deaf => {
                let Some(i) = self.random_serving() else { return false };
                self.isolate(i, true, false).await
            }
            Fault::Mute => {
                let Some(i) = self.random_serving() else { return false };
                self.isolate(i, false, true).await
            }
            Fault::Halves | Fault::Bridge | Fault::Ring => self.partition(fault).await,
            Fault::OneWay => {
                let mut hosts = self.hosts();
                if hosts.len() < 2 {
                    return false;
                }
                self.rng.shuffle(&mut hosts);
                self.cut_for_a_while(vec![(hosts[0], hosts[1])]).await
            }
            Fault::Swizzle => self.swizzle().await,
            Fault::CutClients => {
                let Some(i) = self.random_serving() else { return false };
                let host = self.world().slots[i].host;
                let some: Vec<Host> = self
                    .world()
                    .client_hosts()
                    .into_iter()
                    .filter(|_| self.rng.below(2) == 0)
                    .collect();
                let links = some.into_iter().flat_map(|c| [(c, host), (host, c)]).collect();
                self.cut_for_a_while(links).await
            }
            Fault::Reset => {
                let Some(i) = self.random_serving() else { return false };
                let host = self.world().slots[i].host;
                let mut others = self.hosts();
                others.extend(self.world().client_hosts());
                let other = *self.rng.pick(&others);
                self.world().network.reset_between(host, other) > 0
            }
            Fault::SlowLink => {
                let hosts = self.hosts();
                let from = *self.rng.pick(&hosts);
                let to = *self.rng.pick(&hosts);
                let by = self.rng.duration(Duration::from_millis(10), Duration::from_secs(1));
                self.world().network.slow(from, to, by);
                self.nemesis.hold(self.length).await;
                self.world().network.slow(from, to, Duration::ZERO);
                from != to
            }
            Fault::Storm => {
                let calm = self.world().plan.network.clone();
                let storm = Params {
                    loss: 150_000,
                    tail: (200_000, Duration::from_millis(800)),
                    ..calm.clone()
                };
                self.world().network.set_params(storm);
                self.nemesis.hold(self.length).await;
                self.world().network.set_params(calm);
                true
            }
            Fault::Kill => {
                let Some(i) = self.random_serving() else { return false };
                self.down_for_a_while(vec![i], None).await
            }
            Fault::KillLeader => {
                let Some(i) = self.leader().await else { return false };
                self.down_for_a_while(vec![i], None).await
            }
            Fault::KillAll => {
                let all = self.slots();
                self.down_for_a_while(all, None).await
            }
            Fault::RestartStorm => {
                let Some(i) = self.random_serving() else { return false };
                for _ in 0..self.rng.between(2, 6) {
                    self.world().kill(i).await;
                    self.world().start(i).await;
                    let gap = self.rng.between(1, 500);
                    self.nemesis.hold(Duration::from_millis(gap)).await;
                }
                true
            }
            Fault::Stop => {
                let Some(i) = self.random_serving() else { return false };
                let clean = self.world().stop(i, Duration::from_secs(30)).await.in_time;
                if !clean && !self.world().paused(i) {
                    let text = format!("{} did not stop in 30 s", self.world().slots[i].name);
                    self.nemesis.found.add(Violation::new("graceful-stop", text));
                }
                self.nemesis.hold(self.length).await;
                self.world().start(i).await;
                true
            }
            Fault::Pause => {
                let Some(i) = self.random_serving() else { return false };
                self.pause(i, self.length).await
            }
            Fault::PauseLeader => {
                let Some(i) = self.leader().await else { return false };
                let length = self.rng.duration(Duration::from_secs(2), Duration::from_secs(12));
                self.pause(i, length).await
            }
            Fault::SlowCpu => {
                let Some(i) = self.random_serving() else { return false };
                self.slow_cpu(i).await
            }
            Fault::DieInCall
            | Fault::PowerLossInCall
            | Fault::PowerLossInSync
            | Fault::DieAtPoint => {
                self.schedule_crash(fault);
                false
            }
            Fault::PowerLoss => {
                let Some(i) = self.random_serving() else { return false };
                let model = *self.rng.pick(&Persistence::ALL);
                self.down_for_a_while(vec![i], Some(model)).await
            }
            Fault::PowerLossAll => {
                let all = self.slots();
                let model = *self.rng.pick(&Persistence::ALL);
                self.down_for_a_while(all, Some(model)).await
            }
            Fault::SlowDisk | Fault::StallDisk => self.slow_disk(fault).await,
            Fault::FullDisk | Fault::WriteError | Fault::SyncError => self.bad_disk(fault).await,
            Fault::Wipe => self.wipe().await.is_some(),
            Fault::Grow => self.grow().await.is_some(),
            Fault::Alarm => self.alarm().await.is_some(),
            Fault::IdleConnections => self.idle_connections().await,
            Fault::ForsakenWrite => self.abandoned_write().await,
            Fault::Undialled => self.undialled().await,
            Fault::ForeignData => self.foreign_data().await.is_some(),
            Fault::MoveLeader => {
                let Some(leader) = self.leader().await else { return false };
                let from = self.world().slots[leader].name.clone();
                let mut admin = self.nemesis.admin();
                let Ok(members) = admin.member_list(&from).await else { return false };
                let to = self.rng.pick(&members).id;
                admin.move_leader(&from, to).await.is_ok()
            }
            Fault::ClockJump => {
                let Some(i) = self.random_serving() else { return false };
                let size = *self.rng.pick(&[100, 5_000, 600_000, 40_000_000]);
                let jump = i64::try_from(self.rng.below(2 * size)).unwrap_or(0)
                    - i64::try_from(size).unwrap_or(0);
                lock(&self.world().slots[i].machine).clock.offset_ms += jump;
                true
            }
            Fault::ClockFreeze => {
                let Some(i) = self.random_serving() else { return false };
                let machine = self.world().slots[i].machine.clone();
                lock(&machine).clock.frozen_at = Some(self.world().time.elapsed());
                self.nemesis.hold(self.length).await;
                lock(&machine).clock.frozen_at = None;
                true
            }
            Fault::ReadError => {
                let Some(i) = self.random_serving() else { return false };
                self.read_error(i).await
            }
            Fault::CorruptRead
            | Fault::CorruptAtRest
            | Fault::CorruptWrite
            | Fault::MisdirectedWrite
            | Fault::LostWrite
            | Fault::TruncatedFile => self.damage(fault).await.unwrap_or(false),
            Fault::ClockRate => {
                let Some(i) = self.random_serving() else { return false };
                let rate = 1_000_000 - CLOCK_RATE_CHANGE + self.rng.below(2 * CLOCK_RATE_CHANGE);
                lock(&self.world().slots[i].machine).clock.rate_ppm =
                    u32::try_from(rate).unwrap_or(1_000_000);
                self.world().kill(i).await;
                self.world().start(i).await;
                true
            }
        }
    }

    /// Returns `true` if all members respond, are voters, agree on a leader, and have applied
    /// indexes within 50 of each other.
    async fn cluster_is_healthy(&self) -> bool {
        let mut admin = self.nemesis.admin();
        let names = lock(&self.nemesis.members).clone();
        let mut seen = Vec::new();
        for name in &names {
            let Ok(status) = admin.status(name).await else { return false };
            seen.push((status.leader, status.raft_applied_index, status.is_learner));
        }
        let newest = seen.iter().map(|(_, applied, _)| *applied).max().unwrap_or(0);
        seen.iter().all(|(leader, applied, learner)| {
            *leader != 0 && *leader == seen[0].0 && applied + 50 >= newest && !learner
        })
    }
}
