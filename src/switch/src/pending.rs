//! The time from a member's promise to the verdict, in either direction. No program serves clients.
//!
//! It always ends with a restart, which gets rid of whatever the trial has left in the process.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_datadir::import::{self, ImportError};
use mainstay_datadir::{exchange, live_etcd};
use mainstay_identity::Seat;
use mainstay_identity::switch::{Facts, Promise, Stage, Status, Step, Trial, once_promised};
use mainstay_member::status::StopReason;
use mainstay_repair::recovery::import::options as import_options;
use mainstay_runtime::{BoxFuture, LogLimit};
use mainstay_server::StartError;
use mainstay_types::Revision;
use tracing::{info, warn};

use super::board::{Survey, dialled};
use super::etcd_view::View;
use super::{Board, Launcher, PATIENCE, POLL, REPEAT, locked, restart, trial};

/// How long a member still shows its status after the verdict, for peers that do not know it yet.
const LINGER: Duration = Duration::from_millis(75);

/// How long a majority that has passed waits for the other trials. Leases run meanwhile, and no
/// client can renew them. None ends sooner than 2 s after the election.
const STRAGGLERS: Duration = Duration::from_secs(1);

/// How many bytes of etcd's database a slow machine gets ready in a second, by the next program.
const ETCD_BYTES_PER_SECOND: u64 = 10_000_000;
const MAINSTAY_BYTES_PER_SECOND: u64 = 200_000_000;

/// The latest status of each member that responds, by id.
type Statuses = Mutex<BTreeMap<u64, Status>>;

pub(super) struct Pending<'a> {
    pub(super) board: &'a Arc<Board>,
    pub(super) launcher: &'a dyn Launcher,
    /// Describes etcd's directory, which is the staged one on the way back.
    pub(super) view: &'a View,
    pub(super) promise: Promise,
    /// The etcd for that directory, if it is installed.
    pub(super) minor: Option<u64>,
}

impl Pending<'_> {
    /// Waits for the verdict and stores it.
    ///
    /// # Errors
    /// Always: normally, it is the request to restart.
    pub(super) async fn settle(&self) -> Result<Infallible, StartError> {
        let board = self.board;
        let attempt = self.promise.attempt;
        let has_tried = board.status().ballot.has_tried;
        if has_tried {
            board.object(attempt, "its process has ended during the trial".to_owned());
        }

        let statuses = Statuses::default();
        let watchers = dialled(self.seats()).map(|seat| watch(board, seat, &statuses));
        let watching = async {
            join_all(watchers).await;
            pending::<Infallible>().await
        };
        let last_step = tokio::select! {
            biased;
            step = self.until_verdict(&statuses) => step,
            never = watching => match never {},
        };
        self.launcher.kill();

        let disk = board.runtime.disk();
        let why = match last_step {
            Step::Commit => {
                exchange::commit(&*disk, &board.paths)?;
                "the members have committed the switch"
            }
            Step::Follow(promise) => {
                if promise.attempt == attempt {
                    warn!(
                        "this member's data differs from the majority's, which replaces it. etcd's \
                         files stay in `before-switch` for a week"
                    );
                }
                follow(board, promise).await?;
                "the cluster has switched to Mainstay"
            }
            _ => {
                let objection = board.status().objection.clone();
                // Only the command's report depends on it.
                let _ = exchange::save_objection(&*disk, &board.paths, objection.as_ref());
                let is_way_back = self.is_way_back();
                board.record(|it| it.fall_back(attempt))?;
                // On the way in, the trial's threads still run, so the next process does this.
                if is_way_back {
                    drop(exchange::discard(&*disk, &board.paths));
                }
                "the members have given the switch up, so the previous program serves again"
            }
        };
        info!("{why}");
        board.runtime.sleep(LINGER).await;
        Err(restart(why))
    }

    fn seats(&self) -> &[Seat] {
        &self.view.inspection.seats
    }

    fn is_way_back(&self) -> bool {
        self.board.status().ballot.returning.is_some()
    }

    /// Takes part in the trial and in the poll. Returns the step that carries out the verdict.
    async fn until_verdict(&self, statuses: &Statuses) -> Step {
        let Board { runtime, .. } = &**self.board;
        let attempt = self.promise.attempt;
        let log = LogLimit::new(runtime, REPEAT);
        // It completes with the reason for a failure. Dropping it ends Mainstay's trial.
        let mut trial: BoxFuture<'_, String> = Box::pin(pending());
        let mut last_step = runtime.now();
        let mut passed_at = None;
        loop {
            let survey = self.survey(statuses);
            let mut facts = survey.facts(self.view.applied(), /* is_late */ false);
            if !facts.has_majority(|it| it.trial == Trial::Passed) {
                passed_at = None;
            } else if passed_at.is_none() {
                passed_at = Some(runtime.now());
            }
            facts.skips_slow_trials = passed_at.is_some_and(|it| runtime.now() > it + STRAGGLERS);
            facts.is_late = survey.is_late(last_step + self.extra_time(&facts));
            let step = once_promised(&facts, self.promise);
            match step {
                Step::Commit | Step::FallBack(_) | Step::Follow(_) => return step,
                Step::Try => trial = self.begin_trial(),
                Step::Record(poll) => self.board.record_poll(poll),
                Step::Object(_) => {
                    self.board.object(attempt, self.reason_for_delay(&survey));
                    trial = Box::pin(pending());
                    self.launcher.kill();
                }
                _ if facts.is_late => log.log("", "", |_, _| self.warn_undecided(&survey)),
                _ => {}
            }
            if step != Step::Wait {
                last_step = runtime.now();
            }

            tokio::select! {
                biased;
                reason = &mut trial => {
                    self.board.object(attempt, reason);
                    trial = Box::pin(pending());
                    self.launcher.kill();
                }
                () = runtime.sleep(POLL / 2) => {}
            }
        }
    }

    fn survey(&self, statuses: &Statuses) -> Survey {
        let present = locked(statuses).values().cloned().collect();
        let mut survey = Survey::new(self.board, self.seats(), present, self.board.runtime.now());
        if !self.is_way_back() {
            forget_earlier_switches(self.board, &mut survey);
        }
        survey
    }

    /// Returns the time for a slow start, while a majority is at work and no poll has begun.
    fn extra_time(&self, facts: &Facts<'_>) -> Duration {
        if !facts.has_majority(|_| true) || facts.own.ballot.poll.is_some() {
            return Duration::ZERO;
        }
        let speed =
            if self.is_way_back() { ETCD_BYTES_PER_SECOND } else { MAINSTAY_BYTES_PER_SECOND };
        let loading = Duration::from_secs(facts.own.etcd_bytes / speed);
        let elections = 4 * self.board.config.election_timeout;
        loading + elections.max(PATIENCE)
    }

    fn begin_trial(&self) -> BoxFuture<'_, String> {
        Box::pin(async {
            if let Err(error) = self.board.record(|it| it.has_tried = true) {
                return error.to_string();
            }
            self.board.status().trial = Trial::Running;
            let Err(reason) = if self.is_way_back() {
                trial::of_etcd(self).await
            } else {
                trial::of_mainstay(self).await
            };
            reason
        })
    }

    fn reason_for_delay(&self, survey: &Survey) -> String {
        if survey.own.trial != Trial::Running || !survey.absent.is_empty() {
            survey.reason_to_object(self.promise.attempt)
        } else if self.is_way_back() {
            format!("etcd did not get a leader on trial: {}", self.launcher.last_error())
        } else {
            "Mainstay did not get a leader on trial. Its log says why. A proxy between the members \
             must pass HTTP/2"
                .to_owned()
        }
    }

    fn warn_undecided(&self, survey: &Survey) {
        let paths = &self.board.paths;
        let obstacle = if self.is_way_back() {
            Some(exchange::staging(paths))
        } else {
            exchange::barrier(&*self.board.runtime.disk(), paths).ok().flatten()
        };
        warn!(
            absent = ?survey.absent,
            damaged_ballots = survey.present.iter().filter(|it| it.ballot.abstains).count(),
            path = %obstacle.unwrap_or_default().display(),
            "the switch is undecided, so no program serves until more members vote. If they are \
             lost for good, delete this path and restart"
        );
    }
}

/// Keeps the status of one member up to date. Each member has its own loop, so that a silent one
/// does not delay the poll.
async fn watch(board: &Board, seat: &Seat, statuses: &Statuses) -> Infallible {
    let mut last_change = board.runtime.now();
    loop {
        let status = board.ask(seat).await.ok();
        let before = match status.clone() {
            Some(status) => locked(statuses).insert(seat.id.0, status),
            None => locked(statuses).remove(&seat.id.0),
        };
        if before != status {
            last_change = board.runtime.now();
        }
        let is_idle = board.runtime.now() > last_change + PATIENCE;
        board.runtime.sleep(if is_idle { 8 * POLL } else { POLL }).await;
    }
}

/// Removes the peers that have switched with fewer writes than this etcd has. Equal flags give
/// equal ids, so this etcd may have been set up again since their switch.
pub(super) fn forget_earlier_switches(board: &Board, survey: &mut Survey) {
    let disk = board.runtime.disk();
    survey.present.retain(|peer| match peer.ballot.stage {
        Stage::Switched(it) => live_etcd::ends_by(&*disk, &board.paths, Revision(it.revision)),
        _ => true,
    });
}

/// Retires the files of the stopped etcd, for an empty store that the others will fill.
pub(super) async fn follow(board: &Board, promise: Promise) -> Result<(), StartError> {
    warn!("the cluster has switched without this member, which now gets a copy of its state");
    let options = import_options(&board.config, &board.runtime);
    let runtime = board.runtime.clone();
    let paths = board.paths.clone();
    let worker = runtime.worker("switch");
    let followed = worker.ask(move || {
        let disk = runtime.disk();
        import::stage_follower(&*disk, &paths, &options, promise, || runtime.random_u64())?;
        Ok::<_, ImportError>(exchange::commit(&*disk, &paths)?)
    });
    Ok(followed.await.ok_or(StartError::Stopped(StopReason::Stopped))??)
}
