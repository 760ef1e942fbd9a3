//! Runs the next program on the staged directory, with its real peer ports but without clients.
//!
//! A trial has passed when a linearizable read has succeeded, which takes a leader and a quorum,
//! and the program has the promised members and revision. It then keeps running, because the peers
//! need it for their quorum. Until the poll begins, it still fails if its revision changes. Both
//! functions return only if the trial fails, and then say why.

use std::collections::BTreeMap;
use std::convert::Infallible;

use mainstay_datadir::exchange;
use mainstay_datadir::report::seats;
use mainstay_identity::Seat;
use mainstay_identity::switch::Trial;
use mainstay_member::frontend::LocalMember;
use mainstay_net::fetch;
use mainstay_repair::recovery::survey::read_etcd;
use mainstay_runtime::{Address, timeout};
use mainstay_server::{StartError, run_staged};
use mainstay_types::NodeId;
use tracing::info;

use super::board::dialled;
use super::pending::Pending;
use super::{PEER_TIMEOUT, POLL};

/// What a program on trial says about its state.
struct Found {
    seats: Vec<Seat>,
    revision: i64,
}

/// Returns how the state differs from the promise, if it does.
fn difference(pending: &Pending<'_>, found: &Found) -> Option<String> {
    let learners = |seats: &[Seat]| -> BTreeMap<NodeId, bool> {
        seats.iter().map(|it| (it.id, it.is_learner)).collect()
    };
    let promised = pending.promise.revision;
    if learners(&found.seats) != learners(&pending.view.inspection.seats) {
        Some("it has other members".to_owned())
    } else if found.revision > promised {
        Some("a lease has expired, because the trial was slow".to_owned())
    } else if found.revision < promised {
        Some(format!("it has revision {} instead of {promised}", found.revision))
    } else {
        None
    }
}

/// Compares the state with the promise, and tells the peers if it fits.
fn judge(pending: &Pending<'_>, found: &Found) -> Result<(), String> {
    let mut status = pending.board.status();
    match difference(pending, found) {
        // Once the poll has begun, a peer may have committed, and its clients may write.
        Some(_) if status.ballot.poll.is_some() => {}
        Some(difference) => return Err(difference),
        None if status.trial == Trial::Passed => {}
        None => {
            info!("the next program has passed its trial");
            status.trial = Trial::Passed;
        }
    }
    Ok(())
}

pub(super) async fn of_mainstay(pending: &Pending<'_>) -> Result<Infallible, String> {
    info!("starting Mainstay on trial");
    let Err(error) = run_mainstay(pending).await;
    Err(format!("Mainstay has failed on trial: {error}"))
}

async fn run_mainstay(pending: &Pending<'_>) -> Result<Infallible, StartError> {
    let board = pending.board;
    run_staged(&board.config, &board.runtime, board.pages(), |local| examine(pending, local)).await
}

async fn examine(pending: &Pending<'_>, local: LocalMember) -> Result<Infallible, StartError> {
    let runtime = &pending.board.runtime;
    let is_learner = local.reader().members().learners().any(|id| id == local.id());
    while !has_quorum(&local, is_learner).await {
        runtime.sleep(POLL).await;
    }
    loop {
        let reader = local.reader();
        let found = Found { seats: seats(&reader.members()), revision: reader.revision().0 };
        judge(pending, &found).map_err(StartError::Bootstrap)?;
        runtime.sleep(2 * POLL).await;
    }
}

async fn has_quorum(local: &LocalMember, is_learner: bool) -> bool {
    local.status().leader.is_some() && (is_learner || local.read_barrier().await.is_ok())
}

pub(super) async fn of_etcd(pending: &Pending<'_>) -> Result<Infallible, String> {
    let Pending { board, launcher, .. } = *pending;
    let minor = pending.minor.ok_or("no etcd of the right version is installed")?;
    let failed = |why| format!("etcd 3.{minor} has failed on trial: {why}");
    info!(version = format!("3.{minor}"), "starting etcd on trial");
    let started = launcher.start_trial(minor, &exchange::staging(&board.paths));
    let address = started.map_err(|it| failed(it.to_string()))?;

    let examination = async {
        loop {
            board.runtime.sleep(2 * POLL).await;
            if let Some(found) = examine_etcd(pending, &address).await {
                judge(pending, &found)?;
            }
        }
    };
    let exit = async {
        while !launcher.has_exited() {
            board.runtime.sleep(POLL).await;
        }
        Err(launcher.last_error())
    };
    let end = tokio::select! {
        biased;
        end = exit => end,
        end = examination => end,
    };
    end.map_err(failed)
}

/// Returns the state of the etcd at `address`, or `None` if it does not serve yet.
async fn examine_etcd(pending: &Pending<'_>, address: &Address) -> Option<Found> {
    let board = pending.board;
    let page = async |path| {
        let page = fetch(&board.runtime, address, None, path);
        let (_, body) = timeout(&board.runtime, PEER_TIMEOUT, page).await.ok()?.ok()?;
        String::from_utf8(body).ok()
    };
    let promised = &pending.view.inspection.seats;
    let own = promised.iter().find(|it| it.id == pending.view.inspection.member)?;
    // A full store is the same with both programs, and a learner has no linearizable reads.
    let health = if own.is_learner {
        "/health?exclude=NOSPACE&serializable=true"
    } else {
        "/health?exclude=NOSPACE"
    };
    page(health).await?;

    let metrics = page("/metrics").await?;
    let gauge = "etcd_debugging_mvcc_current_revision ";
    let revision: f64 = metrics.lines().find_map(|it| it.strip_prefix(gauge))?.parse().ok()?;
    let revision = revision as i64;
    if dialled(promised).count() == 0 {
        return Some(Found { seats: promised.clone(), revision });
    }
    for url in &own.peer_urls {
        if let Ok((head, body)) = board.page(url, "/members").await {
            return Some(Found { seats: read_etcd(url, &head, &body)?.seats, revision });
        }
    }
    None
}
