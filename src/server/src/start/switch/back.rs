//! The part of a running member in a switch: the way back to etcd, and the end of etcd's old files.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_command::{Fence, FenceChange, Op};
use mainstay_config::Config;
use mainstay_identity::switch::{Attempt, Ballot, Stage, Status, Step, may_follow_etcd, way_back};
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::Periodic;
use mainstay_member::maintenance::corruption::clear_alarm;
use mainstay_member::maintenance::identity::report;
use mainstay_runtime::{Executor, LogLimit, Worker, timeout};
use mainstay_store::datadir::report::seats;
use mainstay_store::datadir::{exchange, export};
use mainstay_types::NodeId;
use tracing::{info, warn};

use super::{Board, Launcher, PATIENCE, PEER_TIMEOUT, POLL, replace_advice};
use crate::start::survey::read_etcd;

/// How often a member looks for a fence.
const GLANCE: Duration = Duration::from_millis(250);

/// An export that makes no progress for so long ends the attempt.
const STALL: Duration = Duration::from_secs(15);

/// How long a member keeps etcd's old files.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// A clock that shows fewer seconds since 1970 has not been set yet. This is in 2025.
const CLOCK_MIN: u64 = 1_750_000_000;

/// About how many bytes of etcd's database are exported, and then loaded by etcd, in a millisecond.
const BYTES_PER_MILLI: u64 = 100_000;

/// Publishes the member's status, and starts its tasks.
pub(in crate::start) fn start(
    config: &Config,
    local: &LocalMember,
    board: &Arc<Board>,
    launcher: Arc<dyn Launcher>,
) {
    let runtime = local.runtime();
    let paths = &local.repairs().paths;
    let mut ballot = exchange::ballot(&*runtime.disk(), paths).unwrap_or_default();
    if !matches!(ballot.stage, Stage::Switched(_)) {
        ballot.stage = Stage::Untouched;
    }
    let member = local.id().0;
    let cluster = local.cluster_id().0;
    let process = local.repairs().report().process;
    *board.status() = Status { member, cluster, process, ballot, ..Status::default() };
    let task = look_for_etcd(Periodic::new(local), board.clone(), launcher.clone());
    drop(runtime.spawn(Executor::Serve, "etcd peers", task));
    let weak_board = Arc::downgrade(board);
    let weak = Periodic::new(local);
    let config = Arc::new(config.clone());
    let _ = board.checker.set(Box::new(move || {
        let found = weak_board.upgrade().zip(weak.now());
        let config = config.clone();
        let launcher = launcher.clone();
        Box::pin(async move {
            let Some((board, local)) = found else { return Status::default() };
            let links = board.broken_links(&seats(&local.reader().members())).await;
            let worker = local.runtime().worker("switch");
            let checked = worker.ask(move || check(&config, &local, &*launcher, links));
            checked.await.unwrap_or_default()
        })
    }));
    drop(runtime.spawn(Executor::Serve, "switch back", run(Periodic::new(local), board.clone())));
    drop(runtime.spawn(
        Executor::Serve,
        "old files",
        end_old_files(Periodic::new(local), board.status().ballot.clone()),
    ));
}

/// Until the member has a leader and some data, looks whether a peer runs etcd. That happens if it
/// was emptied or restored and has started first, or if its disk is from before the way back.
async fn look_for_etcd(mut member: Periodic, board: Arc<Board>, launcher: Arc<dyn Launcher>) {
    let has_etcd = std::sync::LazyLock::new(|| !launcher.minors().is_empty());
    let began = member.runtime().now();
    let mut tried = None::<(u64, Result<(), String>)>;
    // The first look must come before two outdated members can elect a leader.
    let log = LogLimit::new(member.runtime(), 15 * PATIENCE);
    let mut pause = Duration::ZERO;
    while let Some(local) = member.after(std::mem::replace(&mut pause, PEER_TIMEOUT)).await
        && (local.status().leader.is_none() || (local.reader().writes() == 0 && *has_etcd))
    {
        let seats = seats(&local.reader().members());
        let own = local.id();
        let cluster = local.cluster_id();
        drop(local);
        let peers = seats.iter().filter(|it| !it.is_learner && it.id != own);
        let probes = peers.filter_map(|it| it.peer_urls.first()).map(async |url| {
            let (head, body) = board.page(url, "/members").await.ok()?;
            read_etcd(url, &head, &body).filter(|it| it.cluster == cluster)?;
            board.etcd_minor(url).await
        });
        let minors = Vec::from_iter(join_all(Vec::from_iter(probes)).await.into_iter().flatten());
        let Some(&minor) = minors.first() else { continue };
        // A failure is not final, because the operator may install etcd meanwhile.
        if tried != Some((minor, Ok(()))) {
            let worker = member.runtime().worker("switch");
            let launcher = launcher.clone();
            let result = worker.ask(move || launcher.try_settings(minor)).await;
            tried = result.map(|it| (minor, it.map_err(|it| format!("etcd 3.{minor}: {it}"))));
        }
        let round = board.survey(&seats).await;
        let Some(local) = member.now() else { return };
        let Some((_, usable)) = tried.clone() else { return };
        let disk = local.runtime().disk();
        let paths = local.repairs().paths.clone();
        let is_current = local.status().leader.is_some() && local.read_barrier().await.is_ok();
        let applied = local.reader().applied().index;
        let history = report(&local).history.expect("a running member has one");
        let facts = round.facts(applied, /* is_late */ true);
        let digest = export::digest(local.reader());
        let follow = move || {
            let staged = export::stage_empty(&*disk, &paths, own, cluster, minor);
            match staged.and_then(|()| exchange::commit(&*disk, &paths)) {
                Err(error) if !exchange::is_pending(&*disk, &paths) => Err(error.to_string()),
                // Even if only the rename has succeeded, the next start sets the files aside.
                _ => Ok(()),
            }
        };
        let why = "the other members run etcd; the old files stay in `before-switch`";
        let may_follow = may_follow_etcd(&facts, &history, digest, is_current, minors.len());
        let outcome = match (may_follow, usable) {
            (true, Ok(())) => local.driver().restart_without_data(history.last, why, follow).await,
            (true, unusable) => unusable,
            (false, _) => Err("it may have writes that they lack".to_owned()),
        };
        let Err(reason) = outcome else { return };
        let remedy = replace_advice(own.0);
        // For a moment, every switch looks like this.
        if local.runtime().now() > began + 2 * PATIENCE
            && round.present.iter().all(|it| it.attempt.is_none())
        {
            log.log("", "", |_, _| {
                warn!(reason, remedy, "other members run etcd, and this one cannot join them")
            });
        }
    }
}

/// Checks that etcd could take this member's place.
fn check(
    config: &Config,
    local: &LocalMember,
    launcher: &dyn Launcher,
    obstacles: Vec<String>,
) -> Status {
    let mut status = Status { obstacles, ..Status::default() };
    let mut minors = launcher.minors();
    // The cluster keeps the version of the etcd that it came from.
    let origin = local.reader().members().version().map(|it| it.minor);
    minors.sort_by_key(|it| std::cmp::Reverse((Some(*it) == origin, *it)));
    let mut objection = None;
    for minor in minors {
        match launcher.try_settings(minor) {
            Ok(()) => status.etcd_minors.push(minor),
            Err(error) => objection = objection.or(Some(format!("etcd 3.{minor}: {error}"))),
        }
    }
    let lists = config.client_tls.crl_file.iter().chain(&config.peer_tls.crl_file);
    let has_revocations =
        lists.clone().any(|it| !matches!(mainstay_net::tls::check_revocation_list(it), Ok(0)));
    let are_der = lists.clone().all(|it| mainstay_net::tls::is_der_list(it));
    let obstacle = match status.etcd_minors[..] {
        [] => objection.unwrap_or(
            "no etcd is installed. Use the image for migrations, or set --etcd-programs".into(),
        ),
        _ if config.file.is_some() && has_revocations => {
            "etcd ignores `crl-file` in a configuration file. Use flags instead of the file".into()
        }
        _ if config.file.is_none() && !are_der => {
            "etcd needs its revocation lists in DER format. Convert them, or set --client-crl-file \
             and --peer-crl-file to nothing"
                .into()
        }
        _ if config.force_new_cluster => "--force-new-cluster is still set".into(),
        _ if local.repairs().kept() > 0 => {
            "it keeps old files in quarantine. `mainstayctl doctor` says what to do".into()
        }
        _ => {
            let disk = local.runtime().disk();
            let paths = &local.repairs().paths;
            match export::check(&*disk, paths, local.reader(), config.quota_backend_bytes) {
                Ok(etcd_bytes) => {
                    let elections = 2 * config.election_timeout.as_millis() as u64;
                    let pause_millis = elections + etcd_bytes / BYTES_PER_MILLI;
                    return Status { etcd_bytes, pause_millis, ..status };
                }
                Err(error) => error.to_string(),
            }
        }
    };
    status.obstacles.push(obstacle);
    status
}

/// Carries out the decisions of [`way_back`], until the member restarts as etcd's parent.
async fn run(mut member: Periodic, board: Arc<Board>) {
    let runtime = member.runtime().clone();
    let disk = member.runtime().disk();
    let mut pause = Duration::ZERO;
    let mut last_complete = runtime.now();
    let mut worker = None;
    while let Some(local) = member.after(pause).await {
        let members = local.reader().members();
        let paths = &local.repairs().paths;
        let fence = members.fence();
        let is_first = pause.is_zero();
        let attempt = fence.and_then(|it| Attempt::of(it.id));
        board.status().attempt = attempt;
        if is_first && let Stage::Returned(promise) = exchange::staged(&*disk, paths) {
            board.status().exported = Some(promise);
        }
        // The alarm of a second command may arrive after the first one has switched.
        let alarms = local.reader().alarms().into_iter().map(|it| NodeId(it.member));
        for id in alarms.filter(|id| Attempt::of(id.0).is_some() && members.member(*id).is_none()) {
            drop(timeout(&runtime, PEER_TIMEOUT, clear_alarm(&local, id)).await);
        }
        pause = if attempt.is_some() { 2 * POLL } else { GLANCE };
        if attempt.is_none() && board.status().exported.is_none() {
            last_complete = runtime.now();
            continue;
        }
        let seats = seats(&members);
        let round = board.survey(&seats).await;
        let has_fence = |it: &Status| attempt.is_some() && it.attempt == attempt;
        if round.absent(&seats).is_empty() && round.present.iter().all(has_fence) {
            last_complete = runtime.now();
        }
        let is_late = runtime.now() > last_complete + PATIENCE;
        let facts = round.facts(local.reader().applied().index, is_late);
        let new = match way_back(&facts, fence.is_some_and(|it| it.is_released)) {
            Step::Serve if is_late && local.status().leader.is_some() => {
                board.status().exported = None;
                // The next export deletes whatever an error leaves behind.
                drop(exchange::discard(&*disk, paths));
                continue;
            }
            Step::Vote(attempt) => {
                let worker = worker.get_or_insert_with(|| runtime.worker("export"));
                vote(&local, &board, worker, attempt).await;
                last_complete = runtime.now();
                continue;
            }
            Step::Commit => match exchange::commit(&*disk, paths) {
                Ok(()) => return local.driver().restart("the cluster switches back to etcd"),
                Err(error) => return local.driver().restart(&error.to_string()),
            },
            Step::Release => fence.map(|it| Fence { is_released: true, ..it }),
            Step::Lift(attempt) => {
                let absent = round.absent(&seats).join(", ");
                let why = match absent.is_empty() {
                    true => "the members did not agree on a state".to_owned(),
                    false => format!("{absent} did not respond"),
                };
                refuse(&board, attempt, why);
                None
            }
            Step::Serve | Step::Wait | Step::Refuse(_) | Step::Follow(_) => continue,
        };
        // The next decision sees the outcome.
        let proposed = local.propose(Op::FenceChange(FenceChange { expected: fence, new }));
        drop(timeout(&runtime, PEER_TIMEOUT / 4, proposed).await);
    }
}

async fn vote(local: &LocalMember, board: &Board, worker: &Worker, attempt: Attempt) {
    info!(attempt = attempt.0, "exporting the state for etcd");
    board.status().exported = None;
    let disk = local.runtime().disk();
    let paths = local.repairs().paths.clone();
    let reader = local.reader().clone();
    let own = local.id();
    let is_stalled = Arc::new(AtomicBool::new(false));
    let flag = is_stalled.clone();
    let mut staged = pin!(worker.ask(move || {
        export::stage(&*disk, &paths, &reader, own, attempt, || flag.store(false, Relaxed))
            .map(|()| exchange::staged(&*disk, &paths))
    }));
    let staged = loop {
        match timeout(local.runtime(), STALL, &mut staged).await {
            Ok(staged) => break staged,
            Err(_) if is_stalled.swap(true, Relaxed) => {
                let disk = local.runtime().disk();
                let paths = local.repairs().paths.clone();
                worker.run(move || drop(exchange::discard(&*disk, &paths)));
                return refuse(board, attempt, "its disk does not respond".to_owned());
            }
            Err(_) => {}
        }
    };
    match staged {
        Some(Ok(Stage::Returned(promise))) => board.status().exported = Some(promise),
        Some(Err(error)) => refuse(board, attempt, error.to_string()),
        _ => refuse(board, attempt, "the export cannot be read".to_owned()),
    }
}

/// The refusal need not be durable, because the log decides.
fn refuse(board: &Board, attempt: Attempt, why: String) {
    let mut status = board.status();
    if !status.has_refused(attempt) {
        warn!(reason = why, "giving up the switch back; Mainstay goes on");
        status.ballot.refuse(attempt);
        status.refusal = why;
    }
}

/// Shows etcd's old files in the metrics, and deletes them after [`RETENTION`], because they keep
/// values that an operator has erased since.
async fn end_old_files(mut member: Periodic, mut ballot: Ballot) {
    let runtime = member.runtime().clone();
    let mut pause = Duration::ZERO;
    while let Some(local) = member.after(std::mem::replace(&mut pause, PATIENCE)).await {
        let disk = runtime.disk();
        let paths = local.repairs().paths.clone();
        let retired = exchange::retired(&*disk, &paths);
        local.repairs().show_retired(retired.iter().map(|it| it.display().to_string()).collect());
        if retired.is_empty() {
            return;
        }
        let now = runtime.wall().as_secs();
        if ballot.retired_at.is_none() && now > CLOCK_MIN {
            ballot.retired_at = Some(now);
            // Otherwise, or after an error, the time counts from each start.
            if matches!(ballot.stage, Stage::Switched(_)) {
                drop(exchange::save(&*disk, &paths, &ballot));
            }
        }
        let is_due = ballot.retired_at.is_some_and(|it| now > it + RETENTION.as_secs());
        if is_due && local.status().leader.is_some() {
            let worker = runtime.worker("old files");
            if let Some(Err(error)) =
                worker.ask(move || exchange::delete_retired(&*disk, &paths)).await
            {
                return warn!(%error, "the old files of etcd were not deleted");
            }
            info!(?retired, "deleted the old files of etcd");
        }
    }
}
