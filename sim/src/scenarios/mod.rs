//! Hand-written scenarios: minimal, named situations that random seeds rarely produce.
//!
//! A scenario runs like a seed (on a fresh thread, in its own simulation, with its history
//! checked), but follows a script instead of the nemesis and the random workload.

mod arbiter;
pub mod archive;
mod changed_password;
mod changing_lease;
mod compare_while_compacting;
mod consistent_list;
mod disks;
mod fence;
mod forwarded_reads;
mod from_etcd;
mod hanging_log;
mod hedged_lock;
mod idle_connections;
mod json_client;
mod lagging_authority;
mod leader_kill;
mod locks;
mod long_entry;
mod lost_writes;
mod membership;
mod new_token;
mod other_cluster;
mod read_then_watch;
mod renewal_behind_slow_write;
mod revocation;
mod self_repair;
mod sick_member;
mod slow_links;
mod slow_snapshot;
mod snapshot;
mod switch_order;
mod to_etcd;
mod upgrade;
mod watch_during_transfer;

use std::sync::Arc;
use std::time::Duration;

use checker::history::What;
use checker::op::{Operation, Put};
use checker::verdict::FinalState;
use checker::wire;

use crate::invariants::{Found, Violation};
use crate::plan::{Plan, calm};
use crate::run::{self, Base, Failure, Options, Outcome, Report};
use crate::runtime::disk::Persistence;
use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::workload::history::History;
use crate::workload::number;
use crate::world::admin::Admin;
use crate::world::{End, Phase, World};

/// The report of a scenario that passed, or its failure.
pub type Held = Result<Report, Box<Failure>>;

pub type Scenario = fn(&Options) -> Held;

/// Runs the story that a seed generates.
#[derive(Clone, Copy)]
pub struct Generator {
    name: &'static str,
    story: fn(u64, &Options) -> Held,
}

pub const FROM_ETCD: Generator = Generator { name: "from-etcd", story: from_etcd::replace };
pub const TO_ETCD: Generator = Generator { name: "to-etcd", story: to_etcd::go_back };
const REVOCATION: Generator = Generator { name: "revocation", story: revocation::story };
const OTHER_CLUSTER: Generator = Generator { name: "other-cluster", story: other_cluster::story };
const COMPARE_WHILE_COMPACTING: Generator =
    Generator { name: "compare-while-compacting", story: compare_while_compacting::story };

impl Generator {
    /// Runs one seed. A failure has the command that replays it.
    pub fn run(self, seed: u64, options: &Options) -> Held {
        let scenario = Some(format!("{} --seed {seed}", self.name));
        (self.story)(seed, &Options { scenario, ..options.clone() })
    }

    fn run_first_seeds(self, options: &Options) -> Held {
        for seed in 1..5 {
            self.run(seed, options)?;
        }
        self.run(5, options)
    }
}

/// Returns the generator of the scenario `name`, if it has one.
pub fn generator(name: &str) -> Option<Generator> {
    [FROM_ETCD, TO_ETCD, REVOCATION, OTHER_CLUSTER, COMPARE_WHILE_COMPACTING]
        .into_iter()
        .find(|it| it.name == name)
}

/// The scenarios that `scripts/check` runs, by name.
pub const ALL: &[(&str, Scenario)] = &[
    ("revocation", |options| REVOCATION.run_first_seeds(options)),
    ("leader-kill", leader_kill::run),
    ("disk-loss", disks::disk_loss::run),
    ("disk-loss-leader", disks::disk_loss::run_leader),
    ("torn-tail", disks::durability::torn_tail),
    ("single-member-power-loss", disks::durability::single_member),
    ("power-loss-in-every-call", disks::durability::every_call),
    ("snapshot-under-compaction", snapshot::run),
    ("full-disk", disks::full_disk::run),
    ("filling-disk", disks::full_disk::filling),
    ("filling-disk-of-one", disks::full_disk::filling_one_of_three),
    ("full-disk-reconnects", disks::full_disk::reconnecting),
    ("removed-while-away", membership::removed::run),
    ("removed-by-force", membership::removed::by_force),
    ("removed-leader-thrown-away", membership::removed_leader::run),
    ("removed-leader-restarts", membership::removed_leader::restarts),
    ("removed-leader-waits", membership::removed_leader::waits),
    ("removed-leader-forgets", membership::removed_leader::forgets),
    ("follower-removes-itself", membership::leaving::run),
    ("promoted-too-soon", membership::learner::promoted_too_soon),
    ("stored-id", membership::stored_id::run),
    ("stored-id-at-lagging-member", membership::stored_id::at_lagging_member),
    ("damaged-store", disks::damaged_store::run),
    ("damaged-stores", disks::damaged_store::everywhere),
    ("repair-grown-cluster", self_repair::grown_cluster),
    ("repair-unheard-first-member", self_repair::unheard_first_member),
    ("repair-join", self_repair::join),
    ("repair-no-quorum", self_repair::no_quorum),
    ("repair-foreign-caller", self_repair::foreign_caller),
    ("repair-forgotten-vote", self_repair::forgotten_vote),
    ("repair-old-request", self_repair::old_request),
    ("repair-rolled-back-leader", self_repair::rolled_back_leader),
    ("repair-only-copy", self_repair::only_copy),
    ("repair-only-copy-and-snapshot", self_repair::only_copy_and_snapshot),
    ("repair-only-copy-in-log", self_repair::only_copy_in_log),
    ("repair-wiped-majority", self_repair::wiped_majority),
    ("repair-wiped-majority-after-one-write", self_repair::wiped_majority_after_one_write),
    ("repair-unmounted-volume", self_repair::unmounted_volume),
    ("repair-removed-member", self_repair::removed_member),
    ("repair-faulty-machine", self_repair::faulty_machine),
    ("repair-interrupted-rebuild", self_repair::interrupted_rebuild),
    ("repair-interrupted-rejoin", self_repair::interrupted_rejoin),
    ("repair-slow-rebuild", self_repair::slow_rebuild),
    ("repair-slow-rejoin", self_repair::slow_rejoin),
    ("repair-manual-replacement", self_repair::manual_replacement),
    ("forgotten-write", disks::forgotten_write::run),
    ("slow-snapshot", slow_snapshot::run),
    ("large-write-on-slow-link", slow_links::large_write),
    ("interrupted-snapshot", slow_links::interrupted_snapshot),
    ("long-entry", long_entry::run),
    ("idle-connections", idle_connections::run),
    ("json-client", json_client::run),
    ("hanging-log", hanging_log::run),
    ("hanging-receiver", sick_member::hanging_receiver),
    ("hanging-machine", sick_member::hanging_machine),
    ("hanging-majority", sick_member::hanging_majority),
    ("renewal-behind-slow-write", renewal_behind_slow_write::run),
    ("read-then-watch", read_then_watch::run),
    ("consistent-list", consistent_list::run),
    ("watch-during-transfer", watch_during_transfer::run),
    ("changed-password", changed_password::run),
    ("new-token", new_token::run),
    ("changing-lease", changing_lease::run),
    ("lagging-authority", lagging_authority::run),
    ("wrong-value", disks::wrong_value::of_follower),
    ("wrong-value-of-the-leader", disks::wrong_value::of_leader),
    ("compare-while-compacting", |options| COMPARE_WHILE_COMPACTING.run(1, options)),
    ("other-cluster", |options| OTHER_CLUSTER.run(1, options)),
    ("hedged-lock", hedged_lock::run),
    ("locks", locks::run),
    ("replaced-while-one-lags", membership::replaced::run),
    ("from-etcd", |options| FROM_ETCD.run_first_seeds(options)),
    ("to-etcd", |options| TO_ETCD.run_first_seeds(options)),
    ("fence", fence::run),
    ("one-round-trip", forwarded_reads::one_round_trip),
    ("read-replica", forwarded_reads::read_replica),
    ("arbiter", arbiter::run),
    ("arbiter-in-the-middle", arbiter::in_the_middle),
    ("arbiter-alone", arbiter::alone),
    ("upgrade", upgrade::run),
    ("lost-writes", lost_writes::run),
    ("disk-full-of-free-pages", disks::full_disk::free_pages),
    ("maintenance", disks::maintenance::morning),
];

/// The scenarios that take too long even for `scripts/check`.
pub const LONG: &[(&str, Scenario)] = &[("maintenance-week", disks::maintenance::week)];

/// Runs the scenario called `name`. Returns `None` if there is no such scenario.
pub fn run(name: &str, options: &Options) -> Option<Held> {
    let (name, scenario) = ALL.iter().chain(LONG).find(|(known, _)| *known == name)?;
    Some(scenario(&Options { scenario: Some((*name).to_owned()), ..options.clone() }))
}

/// The cluster that a script controls, and the client that it uses.
struct Scene {
    world: Arc<World>,
    admin: Admin,
    history: History,
    names: Vec<String>,
    puts: u64,
    /// Collects violations from background clients.
    found: Found,
    /// Set this if the script writes without recording it in `history`. The history is then
    /// discarded instead of checked.
    unrecorded: bool,
    /// Set this if Mainstay rightly does not serve at the end.
    is_over: bool,
}

/// The result of one step of a scenario.
type Act = Result<(), Violation>;

/// Returns the incompressible padding that `put_padded` uses for put number `put`.
fn padding(put: u64, bytes: usize) -> String {
    Rng::new(put, "padding").text(bytes)
}

fn must(holds: bool, what: impl Into<String>) -> Act {
    if holds { Ok(()) } else { Err(Violation::new("scenario", what)) }
}

/// Adds etcd's `hasleader` header, which makes a member without a leader reject the request.
fn requiring_leader<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
    request
}

/// Runs the script `act` on a cluster configured by `plan`, followed by the final checks.
fn play<F>(plan: Plan, options: &Options, act: F) -> Held
where
    F: AsyncFnOnce(&mut Scene) -> Act + Send + 'static,
{
    play_boxed(plan, options, Box::new(|scene| Box::pin(act(scene))))
}

type Script = Box<dyn for<'a> FnOnce(&'a mut Scene) -> run::LocalFuture<'a, Act> + Send>;

fn play_boxed(plan: Plan, options: &Options, act: Script) -> Held {
    let situation: run::Situation = Box::new(move |world, base, plan| {
        Box::pin(async move {
            let admin = Admin::new(world.endpoint("director"), Duration::from_secs(5));
            let names = (1..=plan.members).map(|i| format!("m{i}")).collect();
            let history = History::new(world.trace.clone());
            let puts = 0;
            let unrecorded = false;
            let found = base.found.clone();
            let world = world.clone();
            let is_over = false;
            let mut scene =
                Scene { world, admin, history, names, puts, found, unrecorded, is_over };
            let result = act(&mut scene).await;
            let result = match result {
                Ok(()) if scene.is_over => Ok(Vec::new()),
                Ok(()) => scene.check_final_state().await,
                Err(violation) => Err(violation),
            };
            finish(scene, result, &base).await
        })
    });
    run::on_fresh_thread(plan, options, situation)
}

async fn finish(scene: Scene, result: Result<Vec<FinalState>, Violation>, base: &Base) -> Outcome {
    let mut outcome = Outcome::default();
    match result {
        Ok(states) => outcome.judgement.final_states = states,
        Err(violation) => base.found.add(violation),
    }
    outcome.records = scene.history.take();
    if scene.unrecorded {
        outcome.records.clear();
    }
    outcome.report = run::report_of(&scene.world);
    outcome.states = run::describe(&scene.world, &scene.names).await;
    outcome
}

impl Scene {
    fn at(&self, name: &str) -> usize {
        self.world.slot(name).expect("scenarios name members that exist")
    }

    /// Starts all members and waits until they serve.
    async fn start_all(&mut self) -> Act {
        self.start_all_within(Duration::from_secs(30)).await
    }

    async fn start_all_within(&mut self, limit: Duration) -> Act {
        for name in self.names.clone() {
            self.world.start(self.at(&name)).await;
        }
        self.all_serve(limit).await
    }

    async fn all_serve(&mut self, limit: Duration) -> Act {
        let until = self.world.time.elapsed() + limit;
        loop {
            self.restart_for_repairs().await;
            let phases: Vec<Phase> =
                self.names.iter().map(|name| self.world.phase(self.at(name))).collect();
            if phases.iter().all(|phase| *phase == Phase::Serving) {
                return Ok(());
            }
            let ended = phases
                .iter()
                .any(|phase| matches!(phase, Phase::Ended(end) if !matches!(end, End::Repair(_))));
            if ended || self.world.time.elapsed() > until {
                return must(false, format!("the members do not serve: {phases:?}"));
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Restarts the members that exited in order to repair themselves, as the real binary does.
    async fn restart_for_repairs(&self) {
        for i in 0..self.world.slots.len() {
            if matches!(self.world.phase(i), Phase::Ended(End::Repair(_))) {
                self.world.supervise(i).await;
            }
        }
    }

    /// Waits up to `limit` for the process in slot `i` to exit, and returns its phase at that
    /// point.
    async fn wait_for_exit(&self, i: usize, limit: Duration) -> Phase {
        let until = self.world.time.elapsed() + limit;
        loop {
            let phase = self.world.phase(i);
            if matches!(phase, Phase::Ended(_)) || self.world.time.elapsed() >= until {
                return phase;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits for a leader and returns its name.
    async fn leader(&mut self) -> Result<String, Violation> {
        for _ in 0..200 {
            let up: Vec<String> = self
                .names
                .iter()
                .filter(|name| self.world.phase(self.at(name)) == Phase::Serving)
                .cloned()
                .collect();
            if let Some(leader) = self.admin.leader(&up).await {
                return Ok(leader);
            }
            sleep(Duration::from_millis(50)).await;
        }
        Err(Violation::new("scenario", "no leader in 10 s"))
    }

    /// Returns the member's id, or 0 if it doesn't respond.
    async fn id(&mut self, name: &str) -> u64 {
        let status = self.admin.status(name).await;
        status.ok().and_then(|status| status.header).map_or(0, |header| header.member_id)
    }

    /// Waits long enough to pass the check that members have been connected for a while, without
    /// which membership changes are rejected.
    async fn settle(&self) {
        sleep(Duration::from_secs(6)).await;
    }

    /// Puts a unique value through member `name`, without retrying. Returns `true` if it was
    /// acknowledged.
    async fn put(&mut self, name: &str, key: &str) -> bool {
        self.put_padded(name, key, 0).await.is_ok()
    }

    /// Like `put`, but prefixes the value with `bytes` random bytes, and returns the error.
    async fn put_padded(&mut self, name: &str, key: &str, bytes: usize) -> Result<(), String> {
        self.puts += 1;
        let value = format!("{}v{}", padding(self.puts, bytes), self.puts);
        let node = number(name);
        let put = Put { key: key.into(), value: value.clone().into(), ..Put::default() };
        self.history.record(1, node, What::Invoke(Operation::Put(put)));
        match self.admin.put(name, key, &value).await {
            Ok(reply) => {
                self.history.record(1, node, What::Ok(wire::put_reply(&reply)));
                Ok(())
            }
            Err(text) => {
                self.history.record(1, node, What::Info(text.clone()));
                Err(text)
            }
        }
    }

    /// Retries `put` until it is acknowledged, and returns how long that took.
    async fn put_until_done(
        &mut self,
        name: &str,
        key: &str,
        limit: Duration,
    ) -> Result<Duration, Violation> {
        let began = self.world.time.elapsed();
        while !self.put(name, key).await {
            let took = self.world.time.elapsed() - began;
            if took > limit {
                let text = format!("no put through {name} was acknowledged in {took:?}");
                return Err(Violation::new("liveness", text));
            }
            sleep(Duration::from_millis(50)).await;
        }
        Ok(self.world.time.elapsed() - began)
    }

    /// Cuts the power of all of `names` and restarts them. Fails if that triggers a repair.
    async fn power_cycle(&mut self, names: &[String], model: Persistence) -> Act {
        for name in names {
            self.world.power_loss(self.at(name), model).await;
            self.world.logs.take_repair(name);
        }
        for name in names {
            self.world.start(self.at(name)).await;
        }
        self.all_serve(Duration::from_secs(60)).await?;
        let repair = names.iter().find_map(|name| self.world.logs.take_repair(name));
        must(repair.is_none(), format!("a power loss has caused a repair: {repair:?}"))
    }

    /// Runs after every script: the cluster must be live and its members must converge. Returns
    /// their final states, for comparison with the history.
    async fn check_final_state(&mut self) -> Result<Vec<FinalState>, Violation> {
        let names = self.names.clone();
        let limit = run::liveness_timeout(&self.world.plan);
        run::check_liveness(&self.world, &mut self.admin, &names, &self.history, limit).await
    }
}
