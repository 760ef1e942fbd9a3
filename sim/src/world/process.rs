//! Starts a member's process with the plan's flags, tears it down, and records why it exited.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use madsim::runtime::NodeHandle;
use mainstay_audit::Audit;
use mainstay_config as config;
use mainstay_member::status::StopReason;
use mainstay_runtime::{Executor, Runtime};
use mainstay_server::StartError;
use tokio::sync::oneshot;

use super::endpoint::{CLIENT_PORT, PROBE_PORT};
use super::{
    COMPARING, COMPARING_SEED, End, InProcess, Phase, Slot, State, World, open_stores, scheme,
    token,
};
use crate::etcd::child::{Child, SimLauncher};
use crate::runtime::disk::Persistence;
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::runtime::{SimRuntime, cpu};

/// How much simulated time a dead process's LMDB environment may take to close.
const CLOSE_LIMIT: Duration = Duration::from_secs(30);

impl World {
    /// Plays the init system: if the process in slot `i` has exited, cleans up after it and
    /// restarts it, unless it was stopped on purpose or removed from the cluster. Returns why it
    /// exited, or `None` if there was nothing to do or another task holds the slot's `turn`.
    pub async fn supervise(&self, i: usize) -> Option<End> {
        let slot = &self.slots[i];
        let Phase::Ended(end) = self.phase(i) else { return None };
        let Ok(_turn) = slot.turn.try_lock() else { return None };
        let model = {
            let mut state = lock(&slot.state);
            if end == End::Crashed { state.crash_model.take() } else { None }
        };
        self.end(i, model).await;
        if end == End::Removed {
            lock(&slot.state).wanted = false;
        }
        if self.wanted(i) {
            self.boot(i);
        }
        Some(end)
    }

    /// Starts a process. The slot must be down, and the caller must hold its `turn`.
    pub(super) fn boot(&self, i: usize) {
        let slot = &self.slots[i];
        let (starts, initial_cluster, initial_state, stopped) = {
            let mut state = lock(&slot.state);
            state.starts += 1;
            state.running = state.installed;
            state.phase = Phase::Starting;
            state.crash_model = None;
            let (stop, stopped) = oneshot::channel();
            state.stop = Some(stop);
            (state.starts, state.initial_cluster.clone(), state.initial_state, stopped)
        };
        lock(&slot.machine).crash_at = None;
        self.trace.note("start", [u64::from(slot.host.0), starts, 0]);
        self.logs.begin_process(&slot.name);
        self.network.power_on(slot.host);
        let port = self.network.boot(slot.host);
        let disk = slot.disk.boot();
        let rng = Rng::new(self.plan.seed, &format!("process {} {starts}", slot.name));
        let runtime = SimRuntime::new(port, disk.clone(), slot.machine.clone(), rng);
        let args = self.command_line(slot, &initial_cluster, initial_state);
        let parsed = config::parse(&args, &BTreeMap::new());
        let mut config = parsed.unwrap_or_else(|exit| panic!("the plan's flags: {exit:?}")).config;
        config.log_segment_bytes = Some(self.plan.tuning.segment);
        self.handle.restart(slot.node);
        let node: NodeHandle = self.handle.get_node(slot.node).expect("it was made at the start");
        let state = slot.state.clone();
        let workload_rng = Rng::new(self.plan.seed, &format!("member {} {starts}", slot.name));
        let in_process = self.in_process;
        let etcd = slot.etcd.get().cloned();
        etcd.iter().for_each(|child| lock(child).running = None);
        let audit = config.audit.clone().map(|it| (it, self.audit.outputs(&slot.name)));
        drop(node.spawn(async move {
            let thread = runtime.thread(Executor::Serve);
            let runtime = Runtime::new(runtime);
            let audit = audit.map(|(it, to)| Audit::start(&runtime, &config.name, &it, to));
            let serving = serve(
                config,
                runtime,
                (etcd, audit.unwrap_or_default()),
                stopped,
                &state,
                in_process,
                workload_rng,
            );
            let serving = cpu::run_on(thread, Box::pin(serving));
            let end = crate::runtime::work::counted(serving).await;
            let mut state = lock(&state);
            // If the disk is frozen, a kill or a scheduled crash came first and decides the phase.
            if disk.alive() {
                state.phase = Phase::Ended(end);
            }
        }));
    }

    /// Kills the process in slot `i`, whatever its phase, and with a `model` also cuts the power.
    /// The caller must hold the slot's `turn`.
    pub(super) async fn end(&self, i: usize, model: Option<Persistence>) {
        let slot = &self.slots[i];
        self.trace.note("end", [u64::from(slot.host.0), u64::from(model.is_some()), 0]);
        slot.disk.freeze();
        match model {
            Some(_) => self.network.power_off(slot.host),
            None => self.network.kill(slot.host),
        }
        self.resume(i);
        self.handle.kill(slot.node);
        // madsim drops a killed node's futures only when they are next scheduled, so yield to them.
        sleep(Duration::from_millis(1)).await;
        let closed = within(CLOSE_LIMIT, async {
            while open_stores(slot.disk.root()) > 0 {
                sleep(Duration::from_millis(5)).await;
            }
        });
        assert!(
            closed.await.is_some(),
            "{}: the store of the dead process is still open",
            slot.name
        );
        if let Some(model) = model {
            let mut rng = Rng::new(self.plan.seed ^ lock(&slot.state).starts, &slot.name);
            slot.disk.power_loss(model, &mut rng);
        }
        let mut state = lock(&slot.state);
        state.phase = Phase::Down;
        state.stop = None;
        state.crash_model = None;
    }

    /// Builds the command line that an operator would write, so that the real flag parser runs too.
    fn command_line(&self, slot: &Slot, initial_cluster: &str, state: &str) -> Vec<String> {
        let name = &slot.name;
        let tuning = &self.plan.tuning;
        let client = format!("{}://{name}:{CLIENT_PORT}", scheme(&self.plan));
        let peer = self.peer_url(name);
        let data_dir = slot.disk.data_dir().display().to_string();
        let join = lock(&slot.state).join;
        let flags = [
            ("join", join.to_string()),
            ("name", name.clone()),
            ("data-dir", data_dir),
            ("listen-client-urls", client.replace(name, "0.0.0.0")),
            ("advertise-client-urls", client),
            ("listen-metrics-urls", format!("http://0.0.0.0:{PROBE_PORT}")),
            ("listen-peer-urls", peer.replace(name, "0.0.0.0")),
            ("initial-advertise-peer-urls", peer),
            ("initial-cluster", initial_cluster.to_owned()),
            ("initial-cluster-state", state.to_owned()),
            ("initial-cluster-token", token(&self.plan)),
            ("heartbeat-interval", tuning.heartbeat.to_string()),
            ("election-timeout", tuning.election.to_string()),
            ("snapshot-count", tuning.snapshot_count.to_string()),
            ("snapshot-catchup-entries", tuning.catchup.to_string()),
            ("backend-batch-interval", format!("{}ms", tuning.batch_interval)),
            ("compaction-batch-limit", tuning.compaction_rows.to_string()),
            ("compaction-sleep-interval", format!("{}ms", tuning.compaction_pause)),
            ("watch-progress-notify-interval", format!("{}ms", tuning.progress_interval)),
            ("quota-backend-bytes", tuning.quota.to_string()),
            ("pre-vote", tuning.pre_vote.to_string()),
            ("read-replica", self.has_read_replicas().to_string()),
            ("strict-reconfig-check", "true".to_owned()),
            ("format-level-max", lock(&slot.state).running.to_string()),
        ];
        let mut args = vec!["mainstay".to_owned()];
        args.extend(flags.map(|(flag, value)| format!("--{flag}={value}")));
        args.push(format!("--auto-repair={}", lock(&slot.state).auto_repair));
        if self.is_arbiter(name) {
            args.push("--arbiter".to_owned());
        }
        if let Some((mode, retention)) = &tuning.auto_compaction {
            args.push(format!("--auto-compaction-mode={mode}"));
            args.push(format!("--auto-compaction-retention={retention}"));
        }
        if self.plan.rare.users {
            // bcrypt burns real CPU time, so use its lowest cost.
            args.push("--bcrypt-cost=4".to_owned());
            args.push(format!("--auth-token-ttl={}", self.plan.rare.token_ttl));
        }
        if let Some(limits) = &self.plan.limits {
            args.push(format!("--memory-budget-bytes={}", limits.budget));
            args.push(format!("--max-request-bytes={}", limits.request_max));
            args.push("--bcrypt-cost=4".to_owned());
            // Long enough that no token expires during the run.
            args.push("--auth-token-ttl=86400".to_owned());
        } else if self.plan.seed % COMPARING == COMPARING_SEED {
            let gate = "--feature-gates=CompactHashCheck=true";
            let flags = ["--corrupt-check-time=2s", "--compact-hash-check-time=3s", gate];
            args.extend(flags.map(str::to_owned));
            args.push("--scrub-interval=4s".to_owned());
        }
        // With finite memory, the collected lines would count as the member's.
        if self.plan.seed % 7 < 3 && lock(&slot.machine).cpu.is_none() {
            args.extend(["--audit-log=stdout", "--audit-reads=a"].map(str::to_owned));
            args.push(format!("--audit-strict={}", self.plan.seed % 7 == 2));
        }
        if self.plan.seed % 11 == 9 && self.plan.careless.is_none() {
            args.push(format!("--backup-dir={}.backups", slot.disk.data_dir().display()));
            args.extend(["--backup-interval=7s", "--backup-count=2"].map(str::to_owned));
        }
        if let Some(files) = &self.tls {
            for side in ["", "peer-"] {
                args.push(format!("--{side}cert-file={}", files.certificate.display()));
                args.push(format!("--{side}key-file={}", files.key.display()));
                args.push(format!("--{side}trusted-ca-file={}", files.authority.display()));
                args.push(format!("--{side}client-cert-auth"));
            }
        }
        for (flag, value) in &lock(&slot.state).overrides {
            args.retain(|arg| !arg.starts_with(&format!("--{flag}=")));
            args.push(format!("--{flag}={value}"));
        }
        args
    }
}

/// The `main` of a member process: runs the production server until it exits.
async fn serve(
    config: config::Config,
    runtime: Runtime,
    (etcd, audit): (Option<Arc<Mutex<Child>>>, Audit),
    stopped: oneshot::Receiver<()>,
    state: &Mutex<State>,
    in_process: InProcess,
    workload_rng: Rng,
) -> End {
    let starting = async move {
        let launcher = etcd.map(|child| Arc::new(SimLauncher { runtime: runtime.clone(), child }));
        if let Some(launcher) = &launcher
            && mainstay_switch::is_needed(&config, &*runtime.disk(), &**launcher)
        {
            return mainstay_switch::start(config, runtime, launcher.clone(), audit).await;
        }
        let checked = mainstay_server::Checked::new(config, &runtime)?;
        let way_back = launcher.map(|launcher| mainstay_switch::way_back(launcher));
        mainstay_server::start_with(checked, runtime, audit, way_back).await
    };
    let mut stopped = std::pin::pin!(async {
        // Only an explicit send is a stop request. A dropped sender is not.
        if stopped.await.is_err() {
            std::future::pending::<()>().await;
        }
    });
    let mut server = tokio::select! {
        biased;
        () = &mut stopped => return End::Stopped,
        started = starting => match started {
            Ok(server) => server,
            Err(StartError::Stopped(StopReason::Repair(why))) => return End::Repair(why),
            Err(error) => return End::Rejected(error.to_string()),
        },
    };
    {
        let mut state = lock(state);
        if state.phase == Phase::Starting {
            state.phase = Phase::Serving;
        }
    }
    let inside = in_process(server.local().clone(), workload_rng);
    tokio::select! {
        biased;
        () = &mut stopped => {
            server.stop().await;
            End::Stopped
        }
        () = inside => unreachable!("the in-process workload never completes"),
        reason = server.stopped() => match reason {
            StopReason::Removed => {
                server.stop().await;
                End::Removed
            }
            StopReason::Failed(error) => End::Failed(error),
            StopReason::Repair(why) => End::Repair(why),
            StopReason::Stopped => End::Stopped,
        },
    }
}
