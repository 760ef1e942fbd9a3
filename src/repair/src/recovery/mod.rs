//! Opens the data directory, and first creates or repairs it if that is necessary.
//!
//! The start repeats three things until the member may run:
//! 1. It observes its directory ([`inspect`]) and its peers
//!    ([`survey`]).
//! 2. The crate `identity` decides on a step. Nothing here makes or overrules such a decision.
//! 3. It carries that step out ([`steps`]), or waits ([`waiting`]).
//!
//! Invariants:
//! - Nothing is moved before the cluster has confirmed the repair, and nothing is deleted without
//!   a proof that the cluster has it.
//! - A start that is killed at any point leaves a directory from which the next one continues.
//! - While a member waits, it retries its own data, so a transient error, such as a volume outage
//!   on all members, needs no operator.

mod discovery;
pub mod import;
mod inspect;
mod new_member;
mod rebuild;
mod steps;
pub mod survey;
mod waiting;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use mainstay_audit::Audit;
use mainstay_config::{ClusterState, Config, texts};
use mainstay_datadir::findings::{self, Finding, Record, Repair};
use mainstay_datadir::{self as datadir, BootError, Booted};
use mainstay_identity::{
    Clock, Commit, Decision, Intent, Notes, Place, Report, Settings, Step, decide,
};
use mainstay_member::disk_space::Shares;
use mainstay_member::maintenance::auto_backup;
use mainstay_member::status::StopReason;
use mainstay_repair_state::{Observed, Repairs};
use mainstay_runtime::{Instant, Lock, Runtime, timeout};
use mainstay_store::cluster::identity::token_hash;
use mainstay_tls::ClientTls;
use mainstay_types::NodeId;
use mainstay_wal::WalOptions;
use tracing::{info, warn};

use super::StartError;
use crate::recovery::inspect::Found;
use crate::recovery::new_member::{Initial, founding, initial_members};
use crate::recovery::survey::Peers;

/// The default of `--initial-cluster-token`.
const DEFAULT_TOKEN: &str = "etcd-cluster";

/// How many times a member decides in a row, at most, before it reads its damaged data again.
const ROUNDS_MAX: u32 = 64;

/// Makes the client and metrics ports answer health probes while the member waits.
pub type AnswerProbes<'a> = Box<dyn FnMut() + Send + Sync + 'a>;

/// The state of a starting member while it imports, creates, repairs or opens its data directory.
pub struct Recovery<'a> {
    pub(crate) config: &'a Config,
    pub(crate) runtime: &'a Runtime,
    pub(crate) repairs: &'a Arc<Repairs>,
    /// The settings with which it dials its peers.
    pub(crate) tls: Option<Arc<ClientTls>>,
    pub(crate) audit: Audit,
    pub(crate) log_options: WalOptions,
    pub(crate) settings: Settings,
    /// What only this process knows. [`Recovery::notes`] adds what is on the disk.
    pub(crate) notes: Notes,
    /// The members of a new cluster. Empty while a discovery service has not named them.
    pub(crate) initial: Initial,
    /// The URLs of the peers that have called, or that the directory or another peer has listed.
    pub(crate) heard: BTreeSet<String>,
    /// Caches the result of `Recovery::identity`, which has to read the WAL.
    pub(crate) identity: Option<datadir::rebuild::LogOutline>,
    pub(crate) has_read_twice: bool,
    pub(crate) has_failed_to_lead: bool,
    pub(crate) began: Instant,
    pub(crate) lock: Arc<Lock>,
    /// Where the directory lay when it was locked.
    pub place: Place,
    answer_probes: AnswerProbes<'a>,
}

/// A member that may run.
pub struct Opened {
    pub booted: Booted,
    /// The settings with which the running member checks its identity.
    pub settings: Settings,
}

/// What one decision was based on, and what it says.
pub(crate) struct Round<'a> {
    pub(crate) own: &'a Report,
    pub(crate) peers: &'a Peers,
    pub(crate) decision: Decision<'a>,
}

/// Why a step has not happened.
pub(crate) enum Obstacle {
    /// A later attempt may succeed.
    Temporary(String),
    /// Only an operator can help with the repair.
    Permanent(String),
    /// The start fails with this error.
    Other(StartError),
}

impl From<std::io::Error> for Obstacle {
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            ErrorKind::StorageFull => Self::Temporary(error.to_string()),
            _ => Self::Permanent(error.to_string()),
        }
    }
}

impl From<BootError> for Obstacle {
    fn from(error: BootError) -> Self {
        Self::Other(error.into())
    }
}

impl From<StartError> for Obstacle {
    fn from(error: StartError) -> Self {
        Self::Other(error)
    }
}

impl<'a> Recovery<'a> {
    /// Locks the data directory.
    pub fn new(
        config: &'a Config,
        runtime: &'a Runtime,
        repairs: &'a Arc<Repairs>,
        tls: Option<Arc<ClientTls>>,
        audit: Audit,
        answer_probes: AnswerProbes<'a>,
    ) -> Result<Self, StartError> {
        let disk = &*runtime.disk();
        let paths = &repairs.paths;
        let lock = Arc::new(datadir::take(disk, paths)?);
        let segment_bytes =
            config.log_segment_bytes.unwrap_or_else(|| Shares::of(disk, paths).segment_bytes);
        let initial = if config.discovery.is_some() { Vec::new() } else { initial_members(config) };
        Ok(Self {
            config,
            runtime,
            repairs,
            tls,
            audit,
            log_options: WalOptions { segment_bytes, unsynced: config.unsafe_no_fsync },
            settings: settings(config, &initial),
            notes: Notes { is_forced: config.force_new_cluster, ..Notes::default() },
            initial,
            heard: BTreeSet::new(),
            identity: None,
            has_read_twice: false,
            has_failed_to_lead: false,
            began: runtime.now(),
            lock,
            place: place(config, runtime),
            answer_probes,
        })
    }

    /// Opens the data directory, after any import or repair that it needs.
    pub(crate) async fn run(mut self) -> Result<Opened, StartError> {
        self.load_record().await?;
        self.import().await?;
        self.prepare().await;
        let mut found = self.inspect().await?;
        let mut clock = Clock::default();
        let mut waits: u32 = 0;
        loop {
            let peers = self.observe_peers(&found).await;
            // An order may have arrived during the survey.
            let own = self.publish(&found);
            clock.now = self.runtime.now().0;
            let decision = decide(&own, &self.settings, &peers.reports, &mut clock);
            let round = Round { own: &own, peers: &peers, decision };
            self.remember(&round).await;

            let step = round.decision.case.step;
            if step == Step::Open {
                let booted = found.booted.expect("the table opens only an intact directory");
                return Ok(self.leave(booted, &round));
            }
            match self.carry_out(&round, &mut found).await {
                Ok(()) => waits = 0,
                Err(Obstacle::Temporary(why)) => {
                    self.wait(&round, found.loss.as_ref(), &why).await?;
                    waits += 1;
                    if is_still_valid(&found, step, waits) {
                        continue;
                    }
                }
                Err(Obstacle::Permanent(why)) => return Err(self.give_up(found, &round, &why)),
                Err(Obstacle::Other(error)) => return Err(error),
            }
            // LMDB must not open a file twice in one process.
            drop(found);
            found = self.inspect().await?;
        }
    }

    pub(crate) async fn load_record(&self) -> Result<(), StartError> {
        self.repairs.load().await.map_err(|_| StartError::Stopped(StopReason::Stopped))
    }

    /// Gathers what stays the same in all rounds.
    async fn prepare(&mut self) {
        let is_blank = !datadir::exists(&*self.runtime.disk(), &self.repairs.paths);
        if is_blank && self.settings.intent == Intent::Unanimous {
            self.notes.may_have_backup = may_have_backup(self.config, self.runtime).await;
            self.notes.is_misplaced = self.notes.may_have_backup;
        }
        self.review_record().await;
        let unfinished = self.repairs.record().unfinished;
        if unfinished.is_some() {
            self.show(unfinished);
        }
    }

    /// Brings the repair record up to date with the directory, and creates its file if necessary.
    async fn review_record(&self) {
        let disk = self.runtime.disk();
        let paths = &self.repairs.paths;
        if !datadir::exists(&*disk, paths) {
            return;
        }
        info!(data_dir = %self.config.data_dir.display(), "server has already been initialized");
        if self.config.discovery.is_some() {
            warn!(
                "discovery token is ignored since cluster already initialized; valid logs are found"
            );
        }
        // A crash leaves only a mark. It must become a finding on the disk before the store is
        // opened, or each further crash would count as the first.
        if self.repairs.finding().is_some() || !disk.exists(&findings::path(paths)) {
            let review = |record: &mut Record| {
                record.finding = record.finding.filter(|it| *it != Finding::Blank);
            };
            // Ignore write errors, because a member must be able to start on a full disk.
            let _ = self.repairs.update(review).await;
        }
    }

    /// Returns everything that is known about the directory, apart from the member's files.
    pub(crate) fn notes(&self) -> Notes {
        let disk = self.runtime.disk();
        let record = self.repairs.record();
        let names = disk.list(&self.config.data_dir).unwrap_or_default();
        Notes {
            finding: record.finding,
            permit: self.repairs.permit(),
            has_order: record.order.is_some(),
            is_rebuild_requested: datadir::rebuild::is_requested(&*disk, &self.repairs.paths),
            has_moved_data_aside: names.iter().any(|it| it.starts_with(datadir::OLD_MEMBER)),
            ..self.notes
        }
    }

    async fn observe_peers(&mut self, found: &Found) -> Peers {
        let own = self.publish(found);
        // The peers have just been asked, so a new member need not ask them again.
        let is_just_made = self.settings.is_new && own.holds.is_intact();
        if is_just_made { Peers::default() } else { self.survey(&own).await }
    }

    /// Completes the member's report and its settings, and lets the peer port respond with it.
    fn publish(&mut self, found: &Found) -> Report {
        let config = self.config;
        let notes = self.notes();
        let holds = notes.holds(found.files);
        self.settings.permit = notes.permit(holds);
        let abandoned = self.repairs.record().abandoned.into_iter().filter(|id| *id != 0);
        self.settings.abandoned = abandoned.map(NodeId).collect();

        let mut peer_urls = [self.own_urls(), texts(&config.initial_advertise_peer_urls)].concat();
        peer_urls.dedup();
        let mut flags_peers = self.settings.listed.concat();
        flags_peers.retain(|url| !peer_urls.contains(url));
        self.repairs.observe(Observed {
            directory: found.report.clone(),
            holds,
            name: config.name.clone(),
            peer_urls,
            place: self.place.clone(),
            token: token_hash(&config.initial_cluster_token),
            flags_cluster: self.settings.founding.as_ref().map(|it| it.cluster).unwrap_or_default(),
            flags_peers,
        });
        self.repairs.report(None)
    }

    /// Records that a blank member has had data, so that no later start bootstraps for lack of
    /// peers.
    async fn remember(&mut self, round: &Round<'_>) {
        let peer = round.decision.facts.peer;
        self.notes.learn(peer);
        if peer.remembers_member() && round.own.holds.is_fresh() {
            // A write error can be ignored here, because a rejoin then fails too.
            let reason = self.lost(round).to_string();
            let _ = self.repairs.update(|record| record.note(Finding::Blank, &reason)).await;
        }
    }

    /// Returns the error for a blank member that has had data.
    pub(crate) fn lost(&self, round: &Round<'_>) -> StartError {
        let seat = round.decision.peer.and_then(|it| it.seat_at(&round.own.peer_urls));
        let by_flags = self.settings.founding.as_ref().map(|it| it.own);
        StartError::Known(seat.map(|it| it.id).or(by_flags).unwrap_or_default().0)
    }

    /// Prepares the state that the running member takes over from its start.
    fn leave(self, booted: Booted, round: &Round<'_>) -> Opened {
        for Commit { peer, position } in &round.decision.commits {
            self.repairs.lineage.note_commit(peer.member, *position);
        }
        self.repairs.show_conflict(round.decision.conflict.as_ref(), self.heard.clone());
        self.repairs.show_witness(None);
        self.repairs.show(self.repairs.record().unfinished);
        debug_assert_eq!(round.own.member, booted.id);
        Opened { booted, settings: Settings { is_forced: false, ..self.settings } }
    }

    /// Starts answering health probes, and publishes `repair` as the one in progress.
    pub(crate) fn show(&mut self, repair: Option<Repair>) {
        self.answer_probes();
        self.repairs.show(repair);
    }

    pub(crate) fn answer_probes(&mut self) {
        (self.answer_probes)();
    }
}

fn settings(config: &Config, initial: &Initial) -> Settings {
    let intent = match config.initial_cluster_state {
        _ if config.join => Intent::Join,
        ClusterState::New => Intent::New,
        ClusterState::Unanimous => Intent::Unanimous,
        ClusterState::Existing => Intent::Existing,
    };
    Settings {
        intent,
        listed: initial_members(config).into_iter().map(|(_, urls)| urls).collect(),
        founding: if initial.is_empty() { None } else { founding(config, initial) },
        has_default_token: config.initial_cluster_token == DEFAULT_TOKEN,
        is_forced: config.force_new_cluster,
        ..Settings::default()
    }
}

/// Returns `true` if the directory need not be read again after `step` has failed `waits` times in
/// a row. Reading damaged data is slow, so that backs off exponentially.
fn is_still_valid(found: &Found, step: Step, waits: u32) -> bool {
    let has_kept_files = matches!(step, Step::Wait(_) | Step::Rebuild);
    let is_due = waits.is_power_of_two() || waits.is_multiple_of(ROUNDS_MAX);
    has_kept_files && (found.booted.is_some() || (found.loss.is_some() && !is_due))
}

/// Returns `true`, and logs why, unless `--backup-dir` is known to have no backup of this member.
async fn may_have_backup(config: &Config, runtime: &Runtime) -> bool {
    let Some(backups) = &config.backups else { return false };
    let disk = runtime.disk();
    let dir = backups.dir.clone();
    let name = config.name.clone();
    // A file server that hangs must not keep the member from rejoining.
    let worker = runtime.worker("backup");
    let listing = worker.ask(move || auto_backup::saved(&*disk, &dir, &name));
    let saved = timeout(runtime, Duration::from_secs(30), listing).await.ok().flatten();
    let newest = match saved.unwrap_or(Err(ErrorKind::TimedOut.into())).map(|mut it| it.pop()) {
        Ok(Some(newest)) => newest,
        Ok(None) => return false,
        Err(error) => {
            let remedy = format!("Make {} readable, and restart", backups.dir.display());
            warn!(%error, remedy, "this member may have backups, so no new cluster can begin");
            return true;
        }
    };
    let how = config.file.as_ref().map_or("(see backup.md#restore)".to_owned(), |file| {
        let file = mainstay_types::text::quoted(file);
        format!("with `mainstayutl snapshot restore FILE --config-file {file} --replace`")
    });
    let remedy = format!(
        "If all members have lost their data, restore one file for all of them {how}, such as {}. \
         To begin empty, move the backups away and restart",
        newest.path.display()
    );
    warn!(remedy, "this member has backups but no data, so no new cluster can begin");
    true
}

/// Says where the member's directories lie.
pub fn place(config: &Config, runtime: &Runtime) -> Place {
    let dirs = [&config.data_dir].into_iter().chain(&config.wal_dir);
    Place::of(&Vec::from_iter(dirs.map(|dir| runtime.disk().place(dir))))
}
