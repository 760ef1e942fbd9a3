//! Opens the data directory, and first creates or repairs it if that is necessary.
//!
//! The start repeats three things until the member may run:
//! 1. It gathers the facts: what the directory holds ([`inspect`](super::inspect)), and what the
//!    peers hold ([`survey`](super::survey)).
//! 2. The crate `identity` decides on a step. Nothing here makes such a decision.
//! 3. It carries that step out.
//!
//! Invariants:
//! - Nothing is moved before the cluster has confirmed the repair, and nothing is deleted without
//!   a proof that the cluster has it.
//! - A start that is killed at any point leaves a directory from which the next one continues.
//! - While a member waits, it retries its own data, so a transient error, such as a volume outage
//!   on all members, needs no operator.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use mainstay_config::{ClusterState, Config, texts};
use mainstay_identity::{
    Clock, Decision, Holds, Intent, Order, Peer, Permit, Refusal, Report, Settings, Step, Wait,
    decide,
};
use mainstay_member::common::{Repairs, Shares, StopReason};
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::auto_backup;
use mainstay_member::maintenance::corruption::clear_alarm;
use mainstay_runtime::{Instant, Lock, Runtime, timeout};
use mainstay_storage::generations;
use mainstay_store::cluster::identity::token_hash;
use mainstay_store::datadir::findings::{self, Finding, Record, Repair};
use mainstay_store::datadir::force_new_cluster::{Address, Binding, Led, lead, restart_log};
use mainstay_store::datadir::salvage::{Loss, has_store};
use mainstay_store::datadir::{self, BootError, Booted, rebuild};
use mainstay_types::{ClusterId, NodeId, StoreId};
use mainstay_wal::WalOptions;
use tracing::{info, warn};

use super::donor::Donor;
use super::early_ports::Port;
use super::inspect::Found;
use super::new_member::{Initial, founding, initial_members};
use super::remedy::remedy;
use super::survey::{DEFAULT_URL, Peers};
use super::{StartError, hex};

/// The default of `--initial-cluster-token`.
const DEFAULT_TOKEN: &str = "etcd-cluster";

/// The pause between two decisions of a member that waits.
const PAUSE: Duration = Duration::from_secs(1);

/// How many times a member decides in a row, at most, before it reads its damaged data again.
const ROUNDS_MAX: u32 = 64;

/// The state of a starting member while it imports, creates, repairs or opens its data directory.
pub(super) struct Recovery<'a> {
    pub(super) config: &'a Config,
    pub(super) runtime: &'a Runtime,
    pub(super) repairs: &'a Arc<Repairs>,
    pub(super) log_options: WalOptions,
    pub(super) settings: Settings,
    /// The members of a new cluster. Empty while a discovery service has not named them.
    pub(super) initial: Initial,
    /// The URLs of the peers that have called, or that the directory or another peer has listed.
    pub(super) heard: BTreeSet<String>,
    /// Caches the result of `Recovery::identity`, which has to read the WAL.
    pub(super) identity: Option<rebuild::LogOutline>,
    pub(super) has_tried_own_rows: bool,
    /// The earliest time for another `Step::CatchUp`. A source that keeps writing is always ahead.
    next_catch_up: Instant,
    pub(super) donor: Donor,
    pub(super) has_read_twice: bool,
    pub(super) began: Instant,
    pub(super) lock: Arc<Lock>,
    /// Where the directory lay when it was locked.
    place: String,
    /// Whether our data may exist elsewhere, by the cluster's word or by `may_have_backup`.
    is_misplaced: bool,
    /// Set only for a blank member. Unless a peer has its cluster, it then reports that its data is
    /// elsewhere, which keeps all members from creating a cluster.
    may_have_backup: bool,
    /// The client and metrics ports, which answer health probes while the member waits.
    probe_ports: Vec<&'a mut Port>,
}

/// Why a step has not happened.
pub(super) enum Obstacle {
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
    /// Locks the data directory, and loads its repair record.
    pub(super) fn new(
        config: &'a Config,
        runtime: &'a Runtime,
        repairs: &'a Arc<Repairs>,
        probe_ports: Vec<&'a mut Port>,
        donor: Donor,
    ) -> Result<Self, StartError> {
        let disk = &*runtime.disk();
        let paths = &repairs.paths;
        let lock = Arc::new(datadir::take(disk, paths)?);
        repairs.load();
        let segment_bytes =
            config.log_segment_bytes.unwrap_or_else(|| Shares::of(disk, paths).segment_bytes);
        let listed = initial_members(config);
        let initial = if config.discovery.is_some() { Vec::new() } else { listed.clone() };
        let settings = Settings {
            intent: match config.initial_cluster_state {
                _ if config.join => Intent::Join,
                ClusterState::New => Intent::New,
                ClusterState::Unanimous => Intent::Unanimous,
                ClusterState::Existing => Intent::Existing,
            },
            listed: listed.into_iter().map(|(_, urls)| urls).collect(),
            founding: founding(config, &initial).filter(|_| !initial.is_empty()),
            has_default_token: config.initial_cluster_token == DEFAULT_TOKEN,
            is_forced: config.force_new_cluster,
            ..Settings::default()
        };
        Ok(Self {
            config,
            runtime,
            repairs,
            log_options: WalOptions { segment_bytes, unsynced: config.unsafe_no_fsync },
            settings,
            initial,
            heard: BTreeSet::new(),
            identity: None,
            has_tried_own_rows: false,
            next_catch_up: runtime.now(),
            donor,
            has_read_twice: false,
            began: runtime.now(),
            lock,
            place: place(config, runtime),
            is_misplaced: false,
            may_have_backup: false,
            probe_ports,
        })
    }

    /// Opens the data directory, after any import or repair that it needs. Also returns the
    /// settings with which the running member checks its identity.
    pub(super) async fn run(mut self) -> Result<(Booted, Settings), StartError> {
        self.import().await?;
        self.may_have_backup = self.settings.intent == Intent::Unanimous
            && !datadir::exists(&*self.runtime.disk(), &self.repairs.paths)
            && may_have_backup(self.config, self.runtime).await;
        self.is_misplaced = self.may_have_backup;
        self.review_record().await;
        let Record { finding, unfinished, .. } = self.repairs.record();
        if unfinished.is_some() {
            self.show(unfinished);
        }
        // A member with recorded damage tries one rebuild, and otherwise serves what it can read.
        let mut distrusts_store = matches!(finding, Some(Finding::Damaged | Finding::Unusable));
        let mut found = self.inspect(distrusts_store).await?;
        let mut clock = Clock::default();
        let mut rounds = 0_u32;
        let mut last_step = None;
        loop {
            let own = self.publish(&found);
            // The peers have just been asked, so a new member need not ask them again.
            let is_just_made = self.settings.is_new && own.holds == Holds::Everything;
            let peers = if is_just_made { Peers::default() } else { self.survey(&own).await };
            peers.check_releases(&own)?;
            // An order may have arrived during the survey.
            let own = self.publish(&found);
            self.settings.may_catch_up =
                last_step != Some(Step::CatchUp) && self.next_catch_up <= self.runtime.now();
            clock.now = self.runtime.now().0;
            let decision = decide(&own, &self.settings, &peers.reports, &mut clock);
            self.remember(&decision).await;
            if decision.case.step == Step::Open
                && let Some(booted) = found.booted.take()
            {
                return Ok(self.leave(booted, &own, &decision).await);
            }
            // These steps only change the record. A repeat means that the flags overrule it.
            let step = decision.case.step;
            if last_step.replace(step) == Some(step)
                && self.config.force_new_cluster
                && matches!(step, Step::Open | Step::Retire | Step::Halt)
            {
                let why = "--force-new-cluster cannot use this directory; remove the flag";
                return Err(self.give_up(found, &decision, why));
            }
            let done = self.carry_out(&decision, &own, &mut found, &peers).await;
            let is_optional = std::mem::take(&mut distrusts_store) && own.holds == Holds::Log;
            match done {
                Ok(()) => rounds = 0,
                Err(Obstacle::Temporary(why) | Obstacle::Permanent(why))
                    if step == Step::CatchUp =>
                {
                    warn!(error = why, "the later writes of a peer were not fetched");
                }
                Err(Obstacle::Temporary(why) | Obstacle::Permanent(why)) if is_optional => {
                    warn!(error = why, "the store was not rebuilt");
                }
                Err(Obstacle::Temporary(why)) => {
                    self.wait(&decision, &own, found.loss.as_ref(), &why).await?;
                    rounds += 1;
                    // Reading damaged data is slow, so back off exponentially.
                    let is_due = rounds.is_power_of_two() || rounds % ROUNDS_MAX == 0;
                    let is_waiting = matches!(decision.case.step, Step::Wait(_) | Step::Rebuild);
                    if is_waiting && (found.booted.is_some() || (found.loss.is_some() && !is_due)) {
                        continue;
                    }
                }
                Err(Obstacle::Permanent(why)) => return Err(self.give_up(found, &decision, &why)),
                Err(Obstacle::Other(error)) => return Err(error),
            }
            drop(found);
            found = self.inspect(/* distrusts_store */ false).await?;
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
        if self.repairs.finding() == Some(Finding::Blank) || !disk.exists(&findings::path(paths)) {
            // Ignore write errors, because a member must be able to start on a full disk.
            let _ = self.repairs.update(|record| record.finding = None).await;
        }
    }

    /// Completes the member's report and its settings, and lets the peer port respond with it.
    fn publish(&mut self, found: &Found) -> Report {
        let config = self.config;
        let disk = self.runtime.disk();
        let record = self.repairs.record();
        let mut holds = found.report.holds;
        if holds.is_blank() && !config.force_new_cluster {
            // A restore may have been killed just after it has moved the old data aside.
            let names = disk.list(&config.data_dir).unwrap_or_default();
            if record.finding.is_some()
                || self.may_have_backup
                || names.iter().any(|it| it.starts_with(datadir::OLD_MEMBER))
            {
                holds = if self.is_misplaced { Holds::Absent } else { Holds::Lost };
            }
        }
        self.settings.permit = match self.repairs.permit() {
            // A repair that an operator has requested, or that has begun, needs no permit.
            _ if holds == Holds::Log && rebuild::is_requested(&*disk, &self.repairs.paths) => {
                Permit::Allowed
            }
            _ if config.force_new_cluster => Permit::Off,
            permit => permit,
        };
        let abandoned = record.abandoned.into_iter().filter(|id| *id != 0);
        self.settings.abandoned = abandoned.map(NodeId).collect();
        let mut peer_urls = [self.own_urls(), texts(&config.initial_advertise_peer_urls)].concat();
        peer_urls.dedup();
        self.repairs.set_report(Report {
            holds,
            name: config.name.clone(),
            peer_urls,
            place: self.place.clone(),
            token: token_hash(&config.initial_cluster_token),
            ..found.report.clone()
        });
        self.repairs.report()
    }

    /// Records that a blank member has had data, so that no later start bootstraps for lack of
    /// peers.
    async fn remember(&mut self, decision: &Decision<'_>) {
        let peer = decision.facts.peer;
        if !matches!(peer, Peer::Successor | Peer::Elsewhere | Peer::Doubtful) {
            self.is_misplaced |= self.may_have_backup;
            return;
        }
        self.is_misplaced = peer == Peer::Elsewhere;
        if decision.facts.holds == Holds::Nothing {
            // A write error can be ignored here, because a rejoin then fails too.
            let reason = self.lost(decision).to_string();
            let _ = self.repairs.update(|record| record.note(Finding::Blank, &reason)).await;
        }
    }

    /// Returns the error for a blank member that has had data.
    fn lost(&self, decision: &Decision<'_>) -> StartError {
        let seat = decision.peer.and_then(|it| it.seat_at(&self.repairs.report().peer_urls));
        let flags = self.settings.founding.as_ref().map(|it| it.own);
        StartError::Known(seat.map(|it| it.id).or(flags).unwrap_or_default().0)
    }

    /// Carries out one step. After `Ok`, the directory must be read again.
    async fn carry_out(
        &mut self,
        decision: &Decision<'_>,
        own: &Report,
        found: &mut Found,
        peers: &Peers,
    ) -> Result<(), Obstacle> {
        let step = decision.case.step;
        let detail = &decision.detail;
        let peer = || decision.peer.expect("the table names this step only with a peer");
        let cause = match (&found.loss, own.order) {
            (Some(loss), _) => loss.to_string(),
            (None, Some(_)) => "`mainstayctl recover` has chosen another history".to_owned(),
            (None, None) => self.lost(decision).to_string(),
        };
        let is_repair = match step {
            Step::Rejoin | Step::Wait(Wait::NoQuorum) => decision.facts.peer != Peer::Invited,
            Step::Rebuild | Step::Wait(Wait::Misplaced | Wait::Exhausted) => true,
            _ => false,
        };
        let repair = repair_of(own);
        if (is_repair || step == Step::Rejoin)
            && self.repairs.progress().is_none_or(|it| it.repair != repair)
        {
            if is_repair {
                self.repairs.audit.note("RepairNeeded", |it| it.text("action", repair.name()));
                warn!(repair = repair.name(), reason = cause, "this member needs a repair");
            }
            self.show(Some(repair));
        }
        if !matches!(step, Step::Wait(_)) {
            // Close the files, which the step may move.
            found.booted = None;
            drop(self.donor.withdraw().await);
        }
        match step {
            // A fork has ended, but the store is damaged, so its rebuild comes first.
            Step::Open => Ok(self.repairs.update(|record| record.finding = None).await?),
            Step::Bootstrap => {
                self.bootstrap(own, decision.peer.filter(|_| decision.facts.peer == Peer::Founding))
                    .await
            }
            Step::Join => self.join(own, peer()).await,
            Step::Rebuild => self.rebuild(own, &decision.sources, &cause).await,
            Step::CatchUp => {
                // No peer may conclude from our old history that it has to recover the cluster.
                self.repairs.set_report(Report { holds: Holds::Unknown, ..own.clone() });
                let began = self.runtime.now();
                let done = self.catch_up(own, &decision.sources).await;
                // After a failure, leave the peers enough time to find that all are present.
                let pause = if done.is_ok() { PAUSE } else { 30 * PAUSE };
                self.next_catch_up = self.runtime.now() + pause + 4 * (self.runtime.now() - began);
                done
            }
            Step::Rejoin => self.rejoin(own, peer(), is_repair.then_some(&cause)).await,
            Step::Retire => self.condemn(Finding::LostPromises, detail).await,
            Step::Halt => self.condemn(Finding::Forked, detail).await,
            Step::Lead => self.lead(own, &peers.reports).await,
            Step::Wait(wait) => Err(Obstacle::Temporary(self.explain(wait, detail, peers))),
            Step::Refuse(Refusal::NoRepair) => {
                let forced = self.config.force_new_cluster.then_some("--force-new-cluster is set");
                let why = self.repairs.refusal().or(forced).unwrap_or("no other member is known");
                Err(Obstacle::Permanent(why.to_owned()))
            }
            Step::Refuse(Refusal::Twin) => Err(Obstacle::Other(StartError::DuplicateMember {
                id: own.member.0,
                url: detail.clone(),
                data_dir: self.config.data_dir.clone(),
            })),
            Step::Refuse(Refusal::Removed) => {
                let flags = self.settings.founding.as_ref().map(|it| it.own);
                let id = Some(own.member).filter(|id| id.0 != 0).or(flags).unwrap_or_default();
                Err(StartError::Removed(id.0).into())
            }
            Step::Refuse(Refusal::Incompatible) => {
                Err(StartError::Bootstrap(detail.clone()).into())
            }
            Step::Refuse(Refusal::Unreachable) => {
                for (address, error) in &peers.silent {
                    warn!(address, error, "failed to get cluster response");
                }
                let text = "cannot fetch cluster info from peer urls: could not retrieve cluster \
                            information from the given URLs. Start the other members. If none has \
                            data, run `mainstayutl snapshot restore`, or begin again with \
                            --initial-cluster-state=new";
                Err(StartError::Bootstrap(text.to_owned()).into())
            }
        }
    }

    /// Records that the member must not run with its data directory.
    pub(super) async fn condemn(&self, finding: Finding, reason: &str) -> Result<(), Obstacle> {
        warn!(?finding, reason, "this member must not go on with its data directory");
        // A fork can end, and a store with other keys must not serve again then.
        if finding == Finding::Forked && self.repairs.finding() == Some(Finding::Diverged) {
            rebuild::request(&*self.runtime.disk(), &self.repairs.paths)?;
        }
        Ok(self.repairs.update(|record| record.note(finding, reason)).await?)
    }

    /// Says what the member waits for.
    fn explain(&self, wait: Wait, detail: &str, peers: &Peers) -> String {
        let silent = Vec::from_iter(peers.silent.iter().map(|(url, _)| url.as_str())).join(", ");
        match (wait, wait.reason()) {
            (Wait::ToBeAdded, reason) => format!(
                "{reason}; to add it, run `mainstayctl member add {} --learner --peer-urls={}`",
                self.config.name,
                self.own_urls().join(",")
            ),
            (Wait::ForPeers, reason) if detail.is_empty() && !silent.is_empty() => {
                format!("{reason}: {silent}")
            }
            (Wait::NoQuorum | Wait::Exhausted | Wait::Recovery, reason) => reason.to_owned(),
            (_, reason) if detail.is_empty() => reason.to_owned(),
            (_, reason) => format!("{reason}: {detail}"),
        }
    }

    /// Publishes and logs `obstacle` with the command that ends it, and pauses.
    ///
    /// # Errors
    /// If a volume was mounted in the meantime, so that the member must start again to lock it.
    async fn wait(
        &mut self,
        decision: &Decision<'_>,
        own: &Report,
        loss: Option<&StartError>,
        obstacle: &str,
    ) -> Result<(), StartError> {
        let step = decision.case.step;
        // Members that start together wait for each other briefly, which is not worth a message.
        if step == Step::Wait(Wait::ForPeers) && self.runtime.now() < self.began + PAUSE {
            self.runtime.sleep(PAUSE / 20).await;
            return Ok(());
        }
        self.answer_probes();
        let has_claim =
            matches!(decision.facts.peer, Peer::Successor | Peer::Elsewhere | Peer::Rival);
        if let Some(peer) = decision.peer.filter(|_| has_claim) {
            self.repairs.show_witness(&peer.url);
        }
        let mut advice = "The member goes on by itself when the obstacle is gone".to_owned();
        if matches!(step, Step::Wait(wait) if wait.ends_with_recover())
            || (step == Step::Rebuild && decision.sources.is_empty())
        {
            let command = self.repairs.recover_command(self.peer_urls());
            advice += &format!(". If it is permanent, run `{command}`");
        }
        match loss {
            Some(loss) => {
                self.repairs.show_obstacle(repair_of(own), obstacle, &format!("{loss}. {advice}"));
            }
            None if own.holds == Holds::Nothing => {
                self.repairs.show_join_obstacle(obstacle, &advice)
            }
            None if own.holds.is_blank() => {
                let error = format!("{}. {advice}", self.lost(decision));
                self.repairs.show_obstacle(Repair::Rejoin, obstacle, &error);
            }
            None => self.repairs.show_obstacle(Repair::Rejoin, obstacle, &advice),
        }
        self.runtime.sleep(PAUSE).await;
        if place(self.config, self.runtime) != self.place {
            let text = "a volume was mounted or unmounted at the data directory".to_owned();
            return Err(StartError::Stopped(StopReason::Repair(text)));
        }
        Ok(())
    }

    /// Returns the error for a repair that only an operator can make.
    fn give_up(&self, found: Found, decision: &Decision<'_>, why: &str) -> StartError {
        let error = match found.loss {
            Some(error) => error,
            None if self.may_have_backup && self.repairs.finding().is_none() => {
                let text = "there is no data, but --backup-dir may have some; see the last warning";
                return StartError::Bootstrap(text.to_owned());
            }
            None if self.repairs.finding().is_some()
                || matches!(decision.facts.holds, Holds::Lost | Holds::Absent) =>
            {
                self.lost(decision)
            }
            None => return StartError::Bootstrap(why.to_owned()),
        };
        let disk = &*self.runtime.disk();
        let paths = &self.repairs.paths;
        let loss = error.loss().unwrap_or(Loss::Promises);
        let remedy = remedy(loss, self.config, has_store(disk, paths));
        let remedy = format!("There is no automatic repair: {why}. {remedy}");
        StartError::DataLost { error: Box::new(error), remedy }
    }

    /// Makes this member the only voter, with a new origin and a higher revision. The others keep
    /// their seats as learners, so they rejoin by themselves.
    async fn lead(&mut self, own: &Report, peers: &[Report]) -> Result<(), Obstacle> {
        let Order::Lead { origin, revision } = self.repairs.take_the_lead(peers, own).await? else {
            return Ok(());
        };
        if revision.0 == 0 {
            return self.bootstrap_alone(own, origin).await;
        }
        // An interrupted attempt may have given the member another id.
        let has_no_id = own.member.0 == 0 || own.removed.contains(&own.member);
        let successor = own.seat_at(&own.peer_urls).filter(|_| has_no_id);
        let Some(seat) = own.seat(own.member).or(successor) else {
            warn!("this member has lost its store since it was chosen; repeat the recovery");
            let follow = Order::Follow { cluster: ClusterId(0), origin };
            return Ok(self.repairs.set_order(follow).await?);
        };
        // From here on, the member must not run as before, whatever fails.
        let reason = "this member has begun to go on alone";
        self.repairs.update(|record| record.note(Finding::LostPromises, reason)).await?;
        let runtime = self.runtime;
        let disk = &*self.runtime.disk();
        let paths = &self.repairs.paths;
        let urls = self.own_urls();
        let has_moved = !seat.is_at(&own.peer_urls) && urls != [DEFAULT_URL];
        let urls = if has_moved { urls } else { seat.peer_urls.clone() };
        let options = self.log_options;
        let random = || runtime.random_u64();
        let led = async {
            if own.holds == Holds::Fragments {
                let store = seat.store.or(own.store).unwrap_or(StoreId(random().max(1)));
                restart_log(
                    disk,
                    paths,
                    options,
                    Binding { member: seat.id, store },
                    runtime.wall(),
                    random,
                )?;
            }
            let address = Address { peer_urls: urls, has_moved };
            let led = lead(self.boot().await?, revision, address, random)?;
            if let Led::UnderNewId(binding) = led {
                restart_log(disk, paths, options, binding, runtime.wall(), random)?;
            }
            Ok::<_, StartError>(())
        };
        let led = led.await;
        // After an error, drop the order too, so that the operator can choose another member.
        let end = |record: &mut Record| {
            record.order = None;
            if led.is_ok() {
                record.origin = origin.0;
                record.recovered = runtime.wall().as_secs();
                record.finding = None;
                record.unfinished = None;
            }
        };
        self.repairs.update(end).await?;
        self.identity = None;
        Ok(led?)
    }

    /// Prepares the state that the running member takes over from its start.
    async fn leave(
        self,
        booted: Booted,
        own: &Report,
        decision: &Decision<'_>,
    ) -> (Booted, Settings) {
        if self.repairs.finding() > Some(Finding::Unusable) {
            // Ignore a write error: the next start then just decides again.
            let _ = self.repairs.update(|record| record.finding = None).await;
        }
        for (peer, position) in &decision.commits {
            self.repairs.lineage.note_commit(peer.member, *position);
        }
        self.repairs.show_conflict(decision.conflict.as_deref(), self.heard.clone());
        self.repairs.show_witness("");
        self.repairs.show(self.repairs.record().unfinished);
        debug_assert_eq!(own.member, booted.id);
        (booted, Settings { is_forced: false, may_catch_up: false, ..self.settings })
    }

    /// Starts answering health probes, and publishes `repair` as the one in progress.
    pub(super) fn show(&mut self, repair: Option<Repair>) {
        self.answer_probes();
        self.repairs.show(repair);
    }

    pub(super) fn answer_probes(&mut self) {
        self.probe_ports.iter_mut().for_each(|port| port.answer_probes(self.runtime, self.repairs));
    }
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

/// Returns the repair that a member needs if it cannot run.
fn repair_of(own: &Report) -> Repair {
    if own.holds == Holds::Log && own.order.is_none() { Repair::Rebuild } else { Repair::Rejoin }
}

/// Says where the member's directories lie.
pub(super) fn place(config: &Config, runtime: &Runtime) -> String {
    let dirs = [&config.data_dir].into_iter().chain(&config.wal_dir);
    Vec::from_iter(dirs.map(|dir| runtime.disk().place(dir))).join(" and ")
}

/// Marks a repair as finished once the member has caught up, and clears its CORRUPT alarm. After a
/// rejoin, first waits until the member is promoted, because a learner would reject client
/// requests.
pub(super) async fn finish(local: &LocalMember) {
    let Record { unfinished, has_served, .. } = local.repairs().record();
    while unfinished.is_some()
        && (clear_alarm(local, local.id()).await.is_err()
            || local.reader().members().rejoining().contains(&local.id()))
    {
        local.runtime().sleep(PAUSE / 10).await;
    }
    if unfinished.is_some() || !has_served {
        // Ignore write errors: the next start then finishes the repair again.
        let finish = |record: &mut Record| {
            record.unfinished = None;
            record.has_served = true;
        };
        let _ = local.repairs().update(finish).await;
    }
    remove_unfinished_stores(local).await;
    if let Some(repair) = unfinished {
        local.repairs().show(None);
        local.audit().note("Repair", |it| it.text("action", repair.name()));
        info!(repair = repair.name(), local_member_id = hex(local.id().0), "repaired this member");
    }
}

/// Deletes the partial stores of interrupted transfers, which a member that has caught up no longer
/// needs.
async fn remove_unfinished_stores(local: &LocalMember) {
    let disk = local.runtime().disk();
    let stores = local.repairs().paths.stores.clone();
    if generations::labelled(&*disk, &stores).is_empty() {
        return;
    }
    let worker = local.runtime().worker("remove stores");
    if let Some(Err(error)) =
        worker.ask(move || generations::remove_labelled(&*disk, &stores)).await
    {
        warn!(%error, "an unfinished store was not removed");
    }
}
