//! Until a member of Mainstay has a leader and some data, it looks whether its peers run etcd. That
//! happens if it was emptied or restored and has started first, or if its disk is from before the
//! way back. [`may_follow_etcd`] decides whether it then runs etcd too.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_datadir::report::seats;
use mainstay_datadir::{exchange, export};
use mainstay_identity::Seat;
use mainstay_identity::switch::may_follow_etcd;
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::Periodic;
use mainstay_repair::recovery::survey::read_etcd;
use mainstay_runtime::LogLimit;
use mainstay_types::Index;
use tracing::warn;

use super::board::Survey;
use super::{Board, Launcher, PATIENCE, PEER_TIMEOUT, REPEAT, replace_advice};

pub(super) async fn run(mut member: Periodic, board: Arc<Board>, launcher: Arc<dyn Launcher>) {
    let runtime = &board.runtime;
    let has_etcd = LazyLock::new(|| !launcher.minors().is_empty());
    let began = runtime.now();
    let log = LogLimit::new(runtime, 2 * REPEAT);
    // The etcd that has accepted the settings. A failure is tried again, because the operator may
    // install etcd meanwhile.
    let mut usable = None;
    // The first look must come before two outdated members can elect a leader.
    let mut pause = Duration::ZERO;
    while let Some(local) = member.after(pause).await {
        pause = PEER_TIMEOUT;
        if local.status().leader.is_some() && (local.reader().writes() > 0 || !*has_etcd) {
            return;
        }
        let seats = seats(&local.reader().members());
        drop(local);
        let minors = minors_of_voters(&board, &seats).await;
        let Some(&minor) = minors.first() else { continue };
        let mut settings = Ok(());
        if usable != Some(minor) {
            settings = try_settings(&board, &launcher, minor).await;
            usable = settings.is_ok().then_some(minor);
        }

        let survey = board.survey(&seats).await;
        let Some(local) = member.now() else { return };
        let outcome = match (dispensable_up_to(&local, &survey, minors.len()).await, settings) {
            (Some(last), Ok(())) => follow(&local, last, minor).await,
            (Some(_), unusable) => unusable,
            (None, _) => Err("it may have writes that they lack".to_owned()),
        };
        let Err(reason) = outcome else { return };
        // For a moment, every switch looks like this.
        let is_switching = survey.present.iter().any(|it| it.attempt.is_some());
        if runtime.now() > began + 2 * PATIENCE && !is_switching {
            let remedy = replace_advice(local.id().0);
            log.log("", "", |_, _| {
                warn!(reason, remedy, "other members run etcd, and this one cannot join them");
            });
        }
    }
}

/// Returns the minor version of each other voter that runs etcd in this cluster.
async fn minors_of_voters(board: &Board, seats: &[Seat]) -> Vec<u64> {
    let own = board.status().clone();
    let voters = seats.iter().filter(|it| !it.is_learner && it.id.0 != own.member);
    let probes = voters.filter_map(|it| it.peer_urls.first()).map(async |url| {
        let (head, body) = board.page(url, "/members").await.ok()?;
        read_etcd(url, &head, &body).filter(|it| it.cluster.0 == own.cluster)?;
        board.etcd_minor(url).await
    });
    join_all(Vec::from_iter(probes)).await.into_iter().flatten().collect()
}

async fn try_settings(
    board: &Board,
    launcher: &Arc<dyn Launcher>,
    minor: u64,
) -> Result<(), String> {
    let launcher = launcher.clone();
    let worker = board.runtime.worker("switch");
    let result = worker.ask(move || launcher.try_settings(minor)).await;
    result.ok_or("it is stopping")?.map_err(|it| format!("etcd 3.{minor}: {it}"))
}

/// Returns the end of the member's log, if it may give up everything up to there.
async fn dispensable_up_to(
    local: &LocalMember,
    survey: &Survey,
    etcd_voters: usize,
) -> Option<Index> {
    let is_current = local.status().leader.is_some() && local.read_barrier().await.is_ok();
    let facts = survey.facts(local.reader().applied().index, /* is_late */ true);
    let history = local.report().history.expect("a running member has one");
    let digest = export::digest(local.reader());
    may_follow_etcd(&facts, &history, digest, is_current, etcd_voters).then_some(history.last)
}

/// Sets the member's files aside and restarts it as etcd's parent, unless its log has grown.
async fn follow(local: &LocalMember, last: Index, minor: u64) -> Result<(), String> {
    let disk = local.runtime().disk();
    let paths = local.paths().clone();
    let own = local.id();
    let cluster = local.cluster_id();
    let give_up = move || {
        let staged = export::stage_empty(&*disk, &paths, own, cluster, minor);
        match staged.and_then(|()| exchange::commit(&*disk, &paths)) {
            Err(error) if !exchange::is_pending(&*disk, &paths) => Err(error.to_string()),
            // Even if only the rename has succeeded, the next start sets the files aside.
            _ => Ok(()),
        }
    };
    let why = "the other members run etcd; the old files stay in `before-switch`";
    local.driver().restart_without_data(last, why, give_up).await
}
