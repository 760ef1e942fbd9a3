//! Runs etcd as a child on etcd's directory, until root orders the switch.
//!
//! Invariant: whatever goes wrong in the preparation, etcd keeps running. It is only killed for a
//! promise, because the cluster has switched without it, or for [`required_auth`].

use std::convert::Infallible;
use std::io::ErrorKind::NotFound;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_config::{ClusterState, Config, texts};
use mainstay_datadir::import::{self, Import, ImportError};
use mainstay_datadir::live_etcd::{Inspection, Preparation};
use mainstay_datadir::report::of_remains;
use mainstay_datadir::{self as datadir, DataDirPaths, exchange};
use mainstay_identity::Seat;
use mainstay_identity::switch::{
    Attempt, Ballot, Facts, INDEX_GAP, Promise, Stage, Status, Step, way_in,
};
use mainstay_net::Serving;
use mainstay_repair::recovery::import::options as import_options;
use mainstay_repair::recovery::survey::read_etcd;
use mainstay_runtime::{Disk, LogLimit, Runtime};
use mainstay_server::{Certificates, StartError, side_ports};
use mainstay_store::cluster::Version;
use mainstay_store::machine::backup::Outline;
use mainstay_types::Index;
use mainstay_wal::WalOptions;
use tracing::{info, warn};

use super::board::Survey;
use super::etcd_view::{View, Viewer};
use super::pending::{self, Pending};
use super::{
    Board, Launcher, POLL, REPEAT, alarm, conversion, fitting_minor, locked, replace_advice,
    required_auth, restart,
};

/// How often the parent looks at etcd's database. etcd commits at the same rate.
const GLANCE: Duration = Duration::from_millis(100);

/// How often it asks its peers while no attempt is open.
const IDLE: Duration = Duration::from_secs(2);

/// The reasons for which a start cannot go straight to Mainstay.
struct Need {
    has_etcd_data: bool,
    /// Whether a blank member joins a cluster that may still run etcd.
    may_join_etcd: bool,
    returning: Option<Promise>,
}

impl Need {
    /// The rest of the start reports any error about the directory.
    fn of(config: &Config, disk: &dyn Disk, launcher: &dyn Launcher) -> Self {
        let paths = DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref());
        let has_etcd_data = exchange::belongs_to_etcd(disk, &paths).unwrap_or(false);
        let has_member = datadir::exists(disk, &paths);
        let returning = exchange::ballot(disk, &paths).ok().and_then(|it| it.returning);
        let is_added = config.initial_cluster_state == ClusterState::Existing && !has_member;
        Self {
            has_etcd_data,
            may_join_etcd: !has_etcd_data && is_added && !launcher.minors().is_empty(),
            returning: if has_member { returning } else { None },
        }
    }

    fn is_any(&self) -> bool {
        self.has_etcd_data || self.may_join_etcd || self.returning.is_some()
    }
}

/// Returns `true` if a start has to do with etcd, and so must go through [`start`](crate::start).
/// It changes nothing.
pub fn is_needed(config: &Config, disk: &dyn Disk, launcher: &dyn Launcher) -> bool {
    let paths = DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref());
    exchange::is_pending(disk, &paths) || Need::of(config, disk, launcher).is_any()
}

/// Runs etcd if the directory needs that, or ends a switch that the member has promised. Returns
/// `Ok` immediately if Mainstay may use the directory.
///
/// # Errors
/// [`StartError::EtcdExited`] if the child has exited, and a request to restart after a verdict.
pub(crate) async fn run(
    config: &Config,
    runtime: &Runtime,
    launcher: &Arc<dyn Launcher>,
) -> Result<(), StartError> {
    let disk = runtime.disk();
    let paths = DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref());
    let has_just_switched = exchange::is_pending(&*disk, &paths);
    if has_just_switched {
        complete_exchange(&*disk, &paths)?;
    }

    let need = Need::of(config, &*disk, &**launcher);
    if !need.is_any() {
        return Ok(());
    }

    disk.create_dir_all(&paths.member).map_err(|it| StartError::Bootstrap(it.to_string()))?;
    let _lock = datadir::lock(&*disk, &paths)?;
    let tls = Certificates::load(config, runtime);
    let board = Board::new(config, runtime, tls.as_ref().ok().and_then(|it| it.dial.clone()));
    *board.status() = Status {
        process: runtime.random_u64(),
        runs_etcd: true,
        ballot: exchange::ballot(&*disk, &paths)?,
        objection: exchange::objection(&*disk, &paths),
        ..Status::default()
    };
    if let Some(promise) = need.returning {
        return return_to_etcd(&board, launcher, &tls, promise).await;
    }

    let viewer = Viewer::new(&board, paths, launcher.clone());
    let launcher = &**launcher;
    let mut parent = Parent { board, launcher, viewer, preparation: Arc::default(), minor: None };
    parent.recall().await?;
    match parent.choose(need.has_etcd_data).await? {
        Choice::Mainstay => return Ok(()),
        Choice::Etcd { minor } => {
            required_auth::check(&parent.board, &parent.viewer).await?;
            parent.check_original().await?;
            parent.minor = Some(minor);
        }
        Choice::EndOfSwitch => {}
    }
    for error in &config.dropped_restrictions {
        warn!(error, "this member cannot switch: Mainstay rejects its settings");
    }
    parent.begin(has_just_switched)?;
    let _ports = open_side_ports(&parent.board, &tls).await;
    let Err(end) = parent.serve().await;
    Err(end)
}

fn complete_exchange(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), StartError> {
    let _lock = datadir::lock(disk, paths)?;
    exchange::resume(disk, paths)?;
    if matches!(exchange::ballot(disk, paths)?.stage, Stage::Switched(_)) {
        info!(way_back = "mainstayctl switch --back", "switched from etcd to Mainstay");
    }
    Ok(())
}

async fn open_side_ports(
    board: &Arc<Board>,
    tls: &Result<Certificates, StartError>,
) -> Vec<Serving> {
    let tls = match tls {
        Ok(tls) => tls,
        Err(error) => {
            warn!(%error, "this member cannot switch: Mainstay rejects its TLS files");
            return Vec::new();
        }
    };
    let Board { config, runtime, .. } = &**board;
    let mut ports = side_ports::open_for_peers(config, runtime, tls, board.routes()).await;
    ports.extend(side_ports::open_for_clients(config, runtime, tls, board.client_routes()).await);
    ports
}

/// Ends the way back of a member that has stopped Mainstay with `promise`.
async fn return_to_etcd(
    board: &Arc<Board>,
    launcher: &Arc<dyn Launcher>,
    tls: &Result<Certificates, StartError>,
    promise: Promise,
) -> Result<(), StartError> {
    let disk = board.runtime.disk();
    // Peers take this for the verdict, so a directory that is merely unreadable must not count.
    if disk.file_id(&exchange::staging(&board.paths)).is_err_and(|it| it.kind() == NotFound) {
        warn!("the directory for etcd was deleted, so Mainstay runs again");
        return Ok(board.record(|it| it.fall_back(promise.attempt))?);
    }
    let viewer = Viewer::new(board, exchange::staged_paths(&board.paths), launcher.clone());
    let mut view = viewer.look(board).await?;
    drop(viewer);
    if view.inspection.seats.is_empty() {
        // The member must still take part in the poll.
        let own = of_remains(&*disk, &board.paths, WalOptions::default(), true).report;
        board.status().member = own.member.0;
        board.status().cluster = own.cluster.0;
        view.inspection.seats = own.seats;
        board.object(promise.attempt, "the directory for etcd cannot be read".to_owned());
    }
    board.show_attempt(Some(promise.attempt));
    let minor = fitting_minor(&board.config, &launcher.minors(), view.minor());
    let _ports = open_side_ports(board, tls).await;
    let launcher = &**launcher;
    let Err(end) = Pending { board, launcher, view: &view, promise, minor }.settle().await;
    Err(end)
}

enum Choice {
    Mainstay,
    Etcd {
        minor: u64,
    },
    /// No fitting etcd is installed, but the member may not need one any more.
    EndOfSwitch,
}

struct Parent<'a> {
    board: Arc<Board>,
    launcher: &'a dyn Launcher,
    viewer: Arc<Viewer>,
    preparation: conversion::Shared,
    /// The etcd that runs the directory. `None` if it is not installed.
    minor: Option<u64>,
}

impl Parent<'_> {
    /// Brings the ballot into line with the files, which an operator may have changed.
    async fn recall(&self) -> Result<(), StartError> {
        let Board { runtime, paths, .. } = &*self.board;
        let view = self.viewer.look(&self.board).await?;
        let mut status = self.board.status();
        let ballot = &mut status.ballot;
        match ballot.stage {
            // The barrier was deleted, so etcd may have run.
            Stage::Promised(it) if exchange::barrier(&*runtime.disk(), paths)?.is_none() => {
                ballot.fall_back(it.attempt);
            }
            // Other files were put into `wal` and `snap`.
            Stage::Switched(_) => *ballot = Ballot::default(),
            Stage::Returned(it) if view.applied() < it.attempt.start() => {
                *ballot = Ballot::default();
            }
            _ => ballot.returning = None,
        }
        Ok(())
    }

    /// Decides which program gets the directory. If an installed etcd can run it, that is etcd.
    async fn choose(&self, has_etcd_data: bool) -> Result<Choice, StartError> {
        let view = self.viewer.view();
        let seats = &view.inspection.seats;
        view.outline.iter().try_for_each(Outline::check_version).map_err(ImportError::from)?;
        let ballot = self.board.status().ballot.clone();
        let installed = self.launcher.minors();

        let mut wanted = view.minor();
        if let Stage::Emptied { minor } = ballot.stage {
            wanted = wanted.or(Some(minor));
        }
        let is_new = !has_etcd_data || view.inspection.is_unused;
        if !installed.is_empty() && (is_new || wanted.is_none()) {
            let of_peers = self.minor_of_peers(seats).await;
            if !has_etcd_data && of_peers.is_none() {
                return Ok(Choice::Mainstay);
            }
            let stored = view.outline.as_ref().map(|it| it.facts.version.parse::<Version>());
            wanted = of_peers.or(wanted).or(stored.and_then(Result::ok).map(|it| it.minor));
        }
        if let Some(minor) = fitting_minor(&self.board.config, &installed, wanted) {
            return Ok(Choice::Etcd { minor });
        }

        let has_stopped_etcd =
            |it: &Ballot| matches!(it.stage, Stage::Promised(_) | Stage::Switched(_));
        if has_stopped_etcd(&ballot) {
            return Ok(Choice::EndOfSwitch);
        }
        if !is_new {
            let survey = self.board.survey(seats).await;
            if survey.present.iter().any(|it| has_stopped_etcd(&it.ballot)) {
                return Ok(Choice::EndOfSwitch);
            }
        }
        // The import refuses the directory of a cluster, and names the etcd that it needs.
        Ok(Choice::Mainstay)
    }

    /// Returns the cluster version of the peers, if some of them respond and all of those run etcd.
    async fn minor_of_peers(&self, seats: &[Seat]) -> Option<u64> {
        let listed = self.board.config.initial_cluster.iter().flat_map(|(_, urls)| texts(urls));
        let urls = Vec::from_iter(listed.chain(seats.iter().flat_map(|it| it.peer_urls.clone())));
        let pages = join_all(urls.iter().map(|url| self.board.page(url, "/members"))).await;
        let mut minor = None;
        for (url, page) in urls.iter().zip(pages) {
            let Ok((head, body)) = page else { continue };
            read_etcd(url, &head, &body)?;
            minor = self.board.etcd_minor(url).await.or(minor);
        }
        minor
    }

    /// Fails if this member runs already, from another copy of the directory. etcd would not
    /// notice, and the copy would acknowledge entries in the name of the original.
    async fn check_original(&self) -> Result<(), StartError> {
        let config = &self.board.config;
        let Inspection { member, seats, .. } = self.viewer.view().inspection;
        let Some(seat) = seats.iter().find(|it| it.id == member) else { return Ok(()) };
        // At the usual URLs, the question would only delay each start.
        if config.force_new_cluster || seat.is_at(&texts(&config.initial_advertise_peer_urls)) {
            return Ok(());
        }
        if self.board.ask_any_process(seat).await.is_err() {
            return Ok(());
        }
        Err(StartError::Bootstrap(format!(
            "member {:x} is already running at {}, so this directory is a copy. To try a \
             migration, run `mainstayctl switch --check`",
            member.0,
            seat.peer_urls.join(",")
        )))
    }

    /// Completes the first status, and starts etcd unless a promise forbids that.
    fn begin(&self, has_just_switched: bool) -> Result<(), StartError> {
        let is_unused = self.viewer.view().inspection.is_unused;
        let mut status = self.board.status();
        status.etcd_minors = Vec::from_iter(self.minor);
        if status.ballot.stage == Stage::Untouched {
            status.ballot.stage = Stage::Etcd;
            status.ballot.was_restored = is_unused;
        }
        let is_promised = status.ballot.promise().is_some();
        // With an alarm, the peers have just fallen back too.
        let is_together = has_just_switched || status.attempt.is_some();
        drop(status);
        // etcd must start even on a full disk. A promise then fails in the same way.
        let _ = self.board.record(|_| {});

        if is_promised || self.minor.is_none() {
            return Ok(());
        }
        let _ = self.board.host.set(self.viewer.clone());
        self.start_etcd(is_together)
    }

    fn start_etcd(&self, is_together: bool) -> Result<(), StartError> {
        let Board { config, runtime, paths, .. } = &*self.board;
        exchange::unlock_etcd(&*runtime.disk(), paths)?;
        let minor = self.minor.ok_or(StartError::needs_etcd(None))?;
        info!(version = format!("3.{minor}"), "running etcd until `mainstayctl switch`");
        if config.audit.is_some() {
            warn!("the audit log records no request while etcd runs");
        }
        if let Err(error) = self.launcher.start(minor, is_together) {
            return Err(StartError::Bootstrap(format!("etcd cannot be started: {error}")));
        }

        let options = import_options(config, runtime);
        let run = runtime.random_u64();
        *locked(&self.preparation) = Some(Preparation::new(&*runtime.disk(), paths, options, run));
        self.board.status().preparing = "starting etcd".to_owned();
        Ok(())
    }

    /// Kills etcd, and returns the name of its run. After SIGTERM, it would take seconds.
    async fn kill_etcd(&self) -> Result<u64, StartError> {
        self.launcher.kill();
        let preparation = self.preparation.clone();
        let close = move || locked(&preparation).take().map_or(0, |mut it| it.close());
        self.viewer.on_worker(move |_, _| close()).await
    }

    /// Runs until the process must end or restart.
    async fn serve(&self) -> Result<Infallible, StartError> {
        let promise = tokio::select! {
            biased;
            promise = self.until_promised() => promise?,
            error = required_auth::until_violated(&self.board, &self.viewer) => {
                self.kill_etcd().await?;
                return Err(error);
            }
            never = conversion::keep_up(&self.board, &self.viewer, &self.preparation) => {
                match never {}
            }
        };
        let Self { board, launcher, minor, .. } = self;
        let view = self.viewer.view();
        Pending { board, launcher: *launcher, view: &view, promise, minor: *minor }.settle().await
    }

    /// Asks the peers and carries out the decisions, until the member has made a promise.
    async fn until_promised(&self) -> Result<Promise, StartError> {
        let runtime = &self.board.runtime;
        let log = LogLimit::new(runtime, REPEAT);
        let mut nudge = Nudge { began_at: self.viewer.view().applied(), installed: None };
        let mut next_survey = runtime.now();
        let mut last_step = runtime.now();
        let mut pause = POLL;
        loop {
            if let Some(promise) = self.board.status().ballot.promise() {
                return Ok(promise);
            }
            runtime.sleep(pause).await;
            if self.launcher.has_exited() {
                return Err(StartError::EtcdExited);
            }
            let view = self.viewer.look(&self.board).await?;
            let has_alarm = self.board.status().attempt.is_some();
            if view.outline.is_none() || (!has_alarm && runtime.now() < next_survey) {
                last_step = runtime.now();
                continue;
            }
            if nudge.is_due(view.applied()) {
                self.lift(Attempt::new(Index(0), 0)).await;
            }

            let mut survey = self.board.survey(&view.inspection.seats).await;
            survey.present.iter().for_each(|it| self.board.status().learn_places(it));
            let is_outnumbered = is_outnumbered(&survey.facts(view.applied(), /* is_late */ false));
            pending::forget_earlier_switches(&self.board, &mut survey);
            let is_late = survey.is_late(last_step);
            let step = way_in(&survey.facts(view.applied(), is_late));
            self.carry_out(step, &survey).await?;

            if step == Step::Serve {
                next_survey = runtime.now() + IDLE;
                if is_outnumbered {
                    log.log("", "", |_, _| warn_of_other_program(survey.own.member));
                } else {
                    self.delete_old_files(&view, nudge.began_at).await?;
                }
            }
            let is_waiting = matches!(step, Step::Wait | Step::Lift(_));
            if !is_waiting {
                last_step = runtime.now();
            }
            let is_idle = is_late || matches!(step, Step::Serve | Step::Lift(_));
            pause = if is_idle { GLANCE } else { POLL };
        }
    }

    async fn carry_out(&self, step: Step, survey: &Survey) -> Result<(), StartError> {
        match step {
            Step::Serve | Step::Lift(_) if self.minor.is_none() => {
                return Err(StartError::needs_etcd(None));
            }
            Step::Serve | Step::Wait => {}
            Step::Stage(attempt) => self.promise(attempt).await?,
            Step::Object(attempt) => self.board.object(attempt, survey.reason_to_object(attempt)),
            Step::Record(poll) => self.board.record_poll(poll),
            Step::FallBack(attempt) => self.board.note_fallback(attempt),
            Step::Lift(attempt) => self.lift(attempt).await,
            Step::Follow(promise) => {
                self.kill_etcd().await?;
                pending::follow(&self.board, promise).await?;
                return Err(restart("the cluster has switched to Mainstay"));
            }
            Step::Release | Step::Promise(_) | Step::Try | Step::Commit => {
                unreachable!("{step:?} is no step on the way in before a promise")
            }
        }
        Ok(())
    }

    async fn lift(&self, attempt: Attempt) {
        let etcd = self.viewer.view().inspection;
        alarm::lift(&self.board, &etcd, self.minor.unwrap_or_default(), attempt).await;
    }

    /// Deletes Mainstay's old files once etcd has applied an entry beyond `began_at`, its index
    /// when this process began. That cannot wait, because the next rollout may remove this program.
    async fn delete_old_files(&self, view: &View, began_at: Index) -> Result<(), StartError> {
        let has_returned = matches!(self.board.status().ballot.stage, Stage::Returned(_));
        if !has_returned || view.applied() <= began_at {
            return Ok(());
        }
        if let Err(error) = self.viewer.on_worker(exchange::delete_retired).await? {
            warn!(%error, "the files of Mainstay were not deleted");
        }
        Ok(())
    }

    /// Stops etcd, stages Mainstay's directory, and makes the promise. If the staging fails, the
    /// member objects, and etcd runs again.
    async fn promise(&self, attempt: Attempt) -> Result<(), StartError> {
        info!(attempt = attempt.0, "stopping etcd for the switch");
        let places = self.board.status().places.clone();
        let switch = import::Switch { attempt, places, run: self.kill_etcd().await? };
        let options = import_options(&self.board.config, &self.board.runtime);
        let runtime = self.board.runtime.clone();
        let staged = self.viewer.on_worker(move |disk, paths| {
            let mut import = Import::open(disk, paths, options, Some(&switch))?;
            while !import.is_converted() {
                import = import.step()?;
            }
            import.stage(|| runtime.random_u64())
        });
        match staged.await? {
            Ok(promise) => {
                self.board.record(|it| it.stage = Stage::Promised(promise))?;
                info!(digest = promise.digest, revision = promise.revision, "voted for the switch");
                Ok(())
            }
            Err(error) => {
                self.board.object(attempt, error.to_string());
                self.start_etcd(/* is_together */ true)
            }
        }
    }
}

/// After a snapshot that is far ahead, etcd 3.6 and 3.7 reject all proposals until they apply
/// another entry. Clearing an alarm that does not exist gives them one.
struct Nudge {
    /// etcd's index when this process began.
    began_at: Index,
    /// Its index after such a snapshot.
    installed: Option<Index>,
}

impl Nudge {
    fn is_due(&mut self, applied: Index) -> bool {
        if self.installed.is_none() && applied.0 > self.began_at.0 + INDEX_GAP / 2 {
            self.installed = Some(applied);
        }
        self.installed == Some(applied)
    }
}

/// Returns `true` if most voters serve with Mainstay.
fn is_outnumbered(facts: &Facts<'_>) -> bool {
    facts.has_majority(|it| !it.runs_etcd && it.attempt.is_none())
}

fn warn_of_other_program(member: u64) {
    warn!(
        remedy = replace_advice(member),
        "other members run Mainstay, and this etcd may have writes that they lack"
    );
}
