//! The part of a running Mainstay in the way back to etcd, up to its promise.

use std::cmp::Reverse;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mainstay_command::{Fence, FenceChange, Op};
use mainstay_config::Config;
use mainstay_datadir::report::seats;
use mainstay_datadir::{exchange, export};
use mainstay_identity::Seat;
use mainstay_identity::switch::{Attempt, Promise, Stage, Status, Step, way_back};
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::Periodic;
use mainstay_member::maintenance::corruption::clear_alarm;
use mainstay_net::Serving;
use mainstay_runtime::{BoxFuture, Executor, Instant, Worker, timeout};
use mainstay_server::{Certificates, side_ports};
use mainstay_store::auth::Auth;
use mainstay_tls as tls;
use mainstay_types::{Index, NodeId};
use tracing::info;

use super::board::{Findings, Host};
use super::{Board, Launcher, PEER_TIMEOUT, POLL, follow_etcd, old_files};

/// How often a member looks for a fence.
const GLANCE: Duration = Duration::from_millis(250);

/// An export that makes no progress for so long ends the attempt.
const STALL: Duration = Duration::from_secs(15);

/// About how many bytes of etcd's database are exported, and then loaded twice, in a millisecond.
const BYTES_PER_MILLI: u64 = 70_000;

/// Publishes the member's status, and starts its tasks.
pub(crate) fn start(
    local: &LocalMember,
    board: &Arc<Board>,
    tls: &Certificates,
    launcher: Arc<dyn Launcher>,
) {
    let Board { runtime, paths, .. } = &**board;
    let disk = runtime.disk();
    let mut ballot = exchange::ballot(&*disk, paths).unwrap_or_default();
    if !matches!(ballot.stage, Stage::Switched(_)) {
        ballot.stage = Stage::Untouched;
    }
    let exported = match exchange::staged(&*disk, paths) {
        Stage::Returned(promise) => Some(promise),
        _ => None,
    };
    *board.status() = Status {
        member: local.id().0,
        cluster: local.cluster_id().0,
        process: local.repairs().process(),
        ballot,
        attempt: attempt_of(local),
        exported,
        objection: exchange::objection(&*disk, paths),
        ..Status::default()
    };

    let host = Arc::new(Running {
        member: Periodic::new(local),
        launcher: launcher.clone(),
        tls: tls.clone(),
        side_ports: tokio::sync::Mutex::default(),
    });
    let _ = board.host.set(host.clone());
    let task = follow_etcd::run(Periodic::new(local), board.clone(), launcher);
    drop(runtime.spawn(Executor::Serve, "etcd peers", task));
    let way_back = WayBack { board: board.clone(), host, exporter: None, since: runtime.now() };
    drop(runtime.spawn(Executor::Serve, "switch back", way_back.run(Periodic::new(local))));
    let task = old_files::run(Periodic::new(local), board.clone());
    drop(runtime.spawn(Executor::Serve, "old files", task));
}

fn attempt_of(local: &LocalMember) -> Option<Attempt> {
    Attempt::of(local.reader().members().fence()?.id)
}

/// Mainstay as the program that serves.
struct Running {
    member: Periodic,
    launcher: Arc<dyn Launcher>,
    tls: Certificates,
    /// They are open while the command waits, so that the peers can check their links to them.
    side_ports: tokio::sync::Mutex<Vec<Serving>>,
}

impl Host for Running {
    fn seats(&self) -> Vec<Seat> {
        self.member.now().map(|it| seats(&it.reader().members())).unwrap_or_default()
    }

    fn applied(&self) -> Index {
        self.member.now().map_or(Index(0), |it| it.reader().applied().index)
    }

    fn users(&self) -> BoxFuture<'_, Result<Arc<Auth>, String>> {
        let users = self.member.now().map(|it| it.reader().auth());
        Box::pin(async { users.ok_or("it is stopping".to_owned()) })
    }

    fn open_ports<'a>(&'a self, board: &'a Arc<Board>) -> BoxFuture<'a, ()> {
        Box::pin(async {
            let mut ports = self.side_ports.lock().await;
            if ports.is_empty() {
                let Board { config, runtime, .. } = &**board;
                *ports =
                    side_ports::open_for_peers(config, runtime, &self.tls, board.routes()).await;
            }
        })
    }

    fn check<'a>(&'a self, board: &'a Board) -> BoxFuture<'a, Findings> {
        Box::pin(async {
            let links = board.broken_links(&self.seats()).await;
            let Some(local) = self.member.now() else { return Findings::default() };
            let config = board.config.clone();
            let launcher = self.launcher.clone();
            let worker = board.runtime.worker("switch");
            let checked = worker.ask(move || check(&config, &local, &*launcher)).await;
            let mut findings = checked.unwrap_or_default();
            findings.obstacles.extend(links);
            findings
        })
    }
}

/// Makes the cheap checks that spare the clients a pause for a trial that must fail, and those for
/// what no trial would notice.
fn check(config: &Config, local: &LocalMember, launcher: &dyn Launcher) -> Findings {
    let mut findings = Findings::default();
    let checked = usable_minors(local, launcher).and_then(|minors| {
        findings.etcd_minors = minors;
        check_revocation_lists(config)?;
        check_revocations(config, local)?;
        check_data(config, local)
    });
    match checked {
        Ok(etcd_bytes) => {
            let elections = 3 * config.election_timeout.as_millis() as u64;
            findings.etcd_bytes = etcd_bytes;
            findings.pause_millis = elections + etcd_bytes / BYTES_PER_MILLI;
        }
        Err(obstacle) => findings.obstacles.push(obstacle),
    }
    findings
}

/// Returns the installed versions of etcd that accept the settings, best first.
fn usable_minors(local: &LocalMember, launcher: &dyn Launcher) -> Result<Vec<u64>, String> {
    let mut installed = launcher.minors();
    if installed.is_empty() {
        let advice = "Use the image for migrations, or set --etcd-programs";
        return Err(format!("no etcd is installed. {advice}"));
    }

    // The cluster keeps the version of the etcd that it came from.
    let origin = local.reader().members().version().map(|it| it.minor);
    installed.sort_by_key(|it| Reverse((Some(*it) == origin, *it)));
    let mut usable = Vec::new();
    let mut objections = Vec::new();
    for minor in installed {
        match launcher.try_settings(minor) {
            Ok(()) => usable.push(minor),
            Err(error) => objections.push(format!("etcd 3.{minor}: {error}")),
        }
    }
    if usable.is_empty() { Err(objections.remove(0)) } else { Ok(usable) }
}

fn check_revocation_lists(config: &Config) -> Result<(), String> {
    let mut lists = config.client_tls.crl_file.iter().chain(&config.peer_tls.crl_file);
    let advice = if config.file.is_some() {
        if lists.all(|it| tls::revoked_serials(it).is_ok_and(|serials| serials.is_empty())) {
            return Ok(());
        }
        "etcd ignores `crl-file` in a configuration file. Use flags instead of the file"
    } else {
        if lists.all(|it| tls::is_der_list(it)) {
            return Ok(());
        }
        "etcd needs its revocation lists in DER format, one in each file, and of version 2. \
         Convert them, or set --client-crl-file and \
         --peer-crl-file to nothing"
    };
    Err(advice.to_owned())
}

/// Fails if etcd would accept a certificate that the cluster has revoked.
fn check_revocations(config: &Config, local: &LocalMember) -> Result<(), String> {
    let file = config.client_tls.crl_file.as_deref();
    let listed = file.and_then(|it| tls::revoked_serials(it).ok()).unwrap_or_default();
    let is_listed = |id: &str| id.split_once(':').is_some_and(|(_, it)| listed.contains(it));
    let revoked = local.reader().members().revocations.list();
    let Some(missing) = revoked.iter().find(|it| !is_listed(&it.id)) else { return Ok(()) };
    Err(format!(
        "etcd would accept the revoked certificate {}. Add it to --client-crl-file, or give it up \
         with `mainstayctl certificate reinstate`",
        missing.id
    ))
}

/// Returns the size of etcd's database in bytes.
fn check_data(config: &Config, local: &LocalMember) -> Result<u64, String> {
    if local.repairs().kept() > 0 {
        return Err("it keeps old files in quarantine. `mainstayctl doctor` says what to do".into());
    }
    let disk = local.runtime().disk();
    let paths = local.paths();
    let checked = export::check(&*disk, paths, local.reader(), config.quota_backend_bytes);
    checked.map_err(|it| it.to_string())
}

/// Carries out the decisions of [`way_back`].
struct WayBack {
    board: Arc<Board>,
    host: Arc<Running>,
    exporter: Option<Worker>,
    /// When the member last had no reason to wait. An export may take minutes, so only a peer that
    /// is silent or has no fence is such a reason.
    since: Instant,
}

impl WayBack {
    /// Runs until the member stops, or restarts as etcd's parent.
    async fn run(mut self, mut member: Periodic) {
        let mut pause = Duration::ZERO;
        let mut next_survey = self.board.runtime.now() + PEER_TIMEOUT;
        while let Some(local) = member.after(pause).await {
            self.board.show_attempt(attempt_of(&local));
            clear_stray_alarms(&local).await;
            let Status { attempt, order, exported, .. } = *self.board.status();
            let is_open = attempt.is_some() || order.is_some();
            pause = if is_open { 2 * POLL } else { GLANCE };
            if !is_open && !self.board.is_awaited() {
                self.host.side_ports.lock().await.clear();
            }

            let now = self.board.runtime.now();
            let has_poll = self.board.status().ballot.poll.is_some();
            if attempt.is_none() && exported.is_none() && !has_poll {
                self.since = now;
                // Without a leader, a peer may still wait for the verdict on the last attempt.
                if local.status().leader.is_some() || now < next_survey {
                    continue;
                }
                next_survey = now + PEER_TIMEOUT;
            }
            let flow = self.decide(&local).await;
            if let ControlFlow::Break(why) = flow {
                return local.driver().restart(&why);
            }
        }
    }

    /// Takes one step. Breaks with the reason if the member must restart.
    async fn decide(&mut self, local: &LocalMember) -> ControlFlow<String> {
        let board = self.board.clone();
        let disk = board.runtime.disk();
        let members = local.reader().members();
        let fence = members.fence();
        // The step must be about this fence, even if a later one has been applied by now.
        board.show_attempt(fence.and_then(|it| Attempt::of(it.id)));
        let survey = board.survey(&seats(&members)).await;
        if local.reader().members().fence() != fence {
            return ControlFlow::Continue(());
        }
        let attempt = survey.own.attempt;
        let has_fence = |it: &Status| attempt.is_some() && it.attempt == attempt;
        if survey.absent.is_empty() && survey.present.iter().all(has_fence) {
            self.since = board.runtime.now();
        }

        let facts = survey.facts(local.reader().applied().index, survey.is_late(self.since));
        match way_back(&facts, fence.is_some_and(|it| it.is_released)) {
            Step::Serve if facts.is_late && local.status().leader.is_some() => {
                board.status().exported = None;
                // The next export deletes whatever an error leaves behind.
                drop(exchange::discard(&*disk, &board.paths));
            }
            Step::Serve | Step::Wait => {}
            Step::Stage(attempt) => {
                board.status().exported = None;
                match self.export(local, attempt).await {
                    Ok(promise) => board.status().exported = Some(promise),
                    Err(reason) => board.object(attempt, reason),
                }
                self.since = board.runtime.now();
            }
            Step::Object(attempt) => board.object(attempt, survey.reason_to_object(attempt)),
            Step::Release => {
                let released = fence.map(|it| Fence { is_released: true, ..it });
                propose(local, FenceChange { expected: fence, new: released }).await;
            }
            Step::Lift(_) => propose(local, FenceChange { expected: fence, new: None }).await,
            Step::Promise(promise) => match board.record(|it| it.returning = Some(promise)) {
                Ok(()) => {
                    return ControlFlow::Break("the cluster switches back to etcd".to_owned());
                }
                Err(error) => board.object(promise.attempt, error.to_string()),
            },
            Step::Commit => {
                return ControlFlow::Break(match exchange::commit(&*disk, &board.paths) {
                    Ok(()) => "the cluster has switched back to etcd".to_owned(),
                    Err(error) => error.to_string(),
                });
            }
            Step::Record(poll) => board.record_poll(poll),
            Step::FallBack(attempt) => board.note_fallback(attempt),
            step @ (Step::Try | Step::Follow(_)) => {
                unreachable!("{step:?} is no step on the way back before a promise")
            }
        }
        ControlFlow::Continue(())
    }

    /// Stages etcd's directory, and returns its state.
    async fn export(&mut self, local: &LocalMember, attempt: Attempt) -> Result<Promise, String> {
        let Board { runtime, paths, .. } = &*self.board;
        info!(attempt = attempt.0, "exporting the state for etcd");
        // After the release, it would be too late to find that the ballot cannot be written.
        self.board.record(|_| {}).map_err(|it| it.to_string())?;

        let worker = self.exporter.get_or_insert_with(|| runtime.worker("export"));
        let has_progressed = Arc::new(AtomicBool::new(true));
        let export = {
            let disk = runtime.disk();
            let paths = paths.clone();
            let reader = local.reader().clone();
            let own = local.id();
            let has_progressed = has_progressed.clone();
            let on_progress = move || has_progressed.store(true, Relaxed);
            move || export::stage(&*disk, &paths, &reader, own, attempt, on_progress)
        };
        let mut export = pin!(worker.ask(export));
        let result = loop {
            if let Ok(result) = timeout(runtime, STALL, &mut export).await {
                break result;
            }
            let is_stalled = !has_progressed.swap(false, Relaxed);
            if is_stalled {
                let disk = runtime.disk();
                let paths = paths.clone();
                worker.run(move || drop(exchange::discard(&*disk, &paths)));
                return Err("its disk does not respond".to_owned());
            }
        };

        result.ok_or("it is stopping")?.map_err(|it| it.to_string())?;
        match exchange::staged(&*runtime.disk(), paths) {
            Stage::Returned(promise) => Ok(promise),
            _ => Err("the export cannot be read".to_owned()),
        }
    }
}

/// The next decision sees the outcome.
async fn propose(local: &LocalMember, change: FenceChange) {
    let proposed = local.propose(Op::FenceChange(change));
    drop(timeout(local.runtime(), PEER_TIMEOUT / 4, proposed).await);
}

/// Clears the alarms of commands that were too late, because another one had switched already.
async fn clear_stray_alarms(local: &LocalMember) {
    let members = local.reader().members();
    for alarm in local.reader().alarms() {
        let id = NodeId(alarm.member);
        if Attempt::of(id.0).is_some() && members.member(id).is_none() {
            drop(timeout(local.runtime(), PEER_TIMEOUT, clear_alarm(local, id)).await);
        }
    }
}
