//! Opens the data directory, and first creates or repairs it if that is necessary.
//!
//! There are two repairs. If the WAL is intact, the member [rebuilds](super::rebuild) its store and
//! keeps its id. If votes or entries may be lost, it [rejoins](super::rejoin) under a new id.
//!
//! Invariants:
//! - Nothing is moved before the cluster has confirmed the repair, and nothing is deleted before
//!   the member serves again.
//! - A start that is killed at any point leaves a directory from which the next one goes on.
//! - While a repair waits, the member retries its own data. So a transient error, such as a volume
//!   outage on all members, needs no operator.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_config::{Config, texts};
use mainstay_member::common::{ImportStage, Repairs, Shares};
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::corruption::clear_alarm;
use mainstay_member::transport::grpc::{REDIAL, describe};
use mainstay_proto::internal::DescribeResponse;
use mainstay_runtime::{Instant, Lock, Runtime};
use mainstay_storage::generations;
use mainstay_store::datadir::findings::{self, Finding, Record, Repair};
use mainstay_store::datadir::salvage::{Loss, has_store};
use mainstay_store::datadir::{self, BootError, Booted, NewMember, rebuild};
use mainstay_store::machine::Reader;
use mainstay_store::machine::verify::Verification;
use mainstay_types::NodeId;
use mainstay_wal::WalOptions;
use tracing::{info, warn};

use super::early_ports::Port;
use super::new_member::new_member;
use super::remedy::remedy;
use super::{Origin, StartError, hex};

/// The default of `--initial-advertise-peer-urls`.
const DEFAULT_URL: &str = "http://localhost:2380";

/// The pause between two attempts of a repair.
const PAUSE: Duration = Duration::from_secs(1);

/// The maximum number of repair attempts in a row, before the member retries opening its own data.
const ATTEMPTS_MAX: u32 = 64;

/// How many times `is_known_again` asks the peers, which may still be starting themselves.
const APPEALS: u32 = 4;
/// The limit on peer URLs learned during a start. Anybody who reaches the peer port can add some.
const HEARD_MAX: usize = 128;
/// The time limit for verifying a store that may still be usable. A supervisor would repeatedly
/// kill a start that took much longer. The scrubber verifies the rest while the member serves.
const VERIFY_TIME: Duration = Duration::from_secs(5);

/// The state of a starting member while it imports, creates, repairs or opens its data directory.
pub(super) struct Recovery<'a> {
    pub(super) config: &'a Config,
    pub(super) runtime: &'a Runtime,
    pub(super) repairs: &'a Arc<Repairs>,
    pub(super) log_options: WalOptions,
    /// The store id that a new data directory gets. The peer ports send it when they reject a call.
    pub(super) store_id: u64,
    /// The peer URLs from the flags and from discovery.
    pub(super) named: BTreeSet<String>,
    /// The URLs of the peers that have called, or that another peer has listed.
    heard: BTreeSet<String>,
    /// Caches the result of `Recovery::identity`, which has to read the WAL.
    pub(super) identity: Option<rebuild::Identity>,
    pub(super) has_tried_own_rows: bool,
    began: Instant,
    /// The client and metrics ports, which answer health probes during a repair or an import.
    probe_ports: Vec<&'a mut Port>,
    lock: Arc<Lock>,
    origin: Origin,
}

/// Why a repair has not happened.
pub(super) enum Obstacle {
    /// A later attempt may succeed.
    Temporary(String),
    /// Only an operator can help.
    Permanent(String),
    /// The repair has revealed a different problem, which replaces the original error.
    Other(StartError),
}

impl From<std::io::Error> for Obstacle {
    fn from(error: std::io::Error) -> Self {
        Self::Permanent(error.to_string())
    }
}

impl From<BootError> for Obstacle {
    fn from(error: BootError) -> Self {
        Self::Other(error.into())
    }
}

impl<'a> Recovery<'a> {
    /// Locks the data directory, and loads its repair record.
    pub(super) fn new(
        config: &'a Config,
        runtime: &'a Runtime,
        repairs: &'a Arc<Repairs>,
        store_id: u64,
        probe_ports: Vec<&'a mut Port>,
    ) -> Result<Self, StartError> {
        let (disk, paths) = (&*runtime.disk(), &repairs.paths);

        let lock = Arc::new(datadir::take(disk, paths)?);

        repairs.load();
        let segment_bytes =
            config.log_segment_bytes.unwrap_or_else(|| Shares::of(disk, paths).segment_bytes);
        Ok(Self {
            config,
            runtime,
            repairs,
            log_options: WalOptions { segment_bytes, unsynced: config.unsafe_no_fsync },
            store_id,
            heard: BTreeSet::new(),
            named: config.initial_cluster.iter().flat_map(|(_, urls)| texts(urls)).collect(),
            identity: None,
            has_tried_own_rows: false,
            began: runtime.now(),
            probe_ports,
            lock,
            origin: Origin::Restarted,
        })
    }

    /// Opens the data directory, after any import or repair that it needs. Keeps retrying while a
    /// repair faces only temporary obstacles.
    pub(super) async fn run(mut self) -> Result<(Booted, Origin), StartError> {
        self.import().await?;
        self.review_record().await;
        if self.repairs.finding() == Some(Finding::Disowned) && self.is_known_again().await {
            let _ = self.repairs.update(|record| record.finding = None).await;
        }
        let Record { finding, reason, unfinished, .. } = self.repairs.record();
        if unfinished.is_some() {
            self.show(unfinished);
        }
        if let Some(Finding::Damaged | Finding::Unusable) = finding {
            // Try once to rebuild the store. If that fails, the loop below tries to open it as it
            // is.
            if let Err(error) = self.repair(StartError::Recorded(Loss::Store, reason), 1).await {
                warn!(%error, "the store was not rebuilt");
            }
        }
        let mut attempts = 0;
        let booted = loop {
            match self.open().await {
                Ok(booted) => break booted,
                // The read error may be transient, so retry once before starting a repair.
                Err(StartError::Boot(error)) if attempts == 0 && error.loss().is_some() => {
                    warn!(%error, "reading the data directory once more");
                    self.runtime.sleep(PAUSE / 10).await;
                }
                // The second argument is the number of repair attempts before `open` is retried.
                // Opening a blank directory (`Known`) is cheap, so retry after each attempt. In the
                // other cases, opening reads all data, so back off exponentially.
                Err(error @ StartError::Known(_)) => self.repair(error, 1).await?,
                Err(error) => self.repair(error, attempts.max(1)).await?,
            }
            attempts = (attempts * 2).clamp(1, ATTEMPTS_MAX);
        };
        self.repairs.show(self.repairs.record().unfinished);
        if booted.machine.imported_from().is_some() {
            self.show_import(ImportStage::Joining);
        }
        Ok((booted, self.origin))
    }

    /// Clears a recorded fault (finding) that an operator has resolved, by restoring the data or
    /// with `--force-new-cluster`. Also creates the repair record's file if it is missing.
    async fn review_record(&self) {
        let (disk, paths) = (self.runtime.disk(), &self.repairs.paths);
        if !datadir::exists(&*disk, paths) {
            return;
        }
        info!(data_dir = %self.config.data_dir.display(), "server has already been initialized");
        if self.config.discovery.is_some() {
            warn!(
                "discovery token is ignored since cluster already initialized; valid logs are found"
            );
        }
        if self.repairs.finding().is_some() || !disk.exists(&findings::path(paths)) {
            // `Blank` is obsolete, because the directory now has data. The findings above
            // `Unusable` are conflicts with the old cluster, which `--force-new-cluster` leaves.
            let is_settled = |finding: &mut Finding| {
                *finding == Finding::Blank
                    || (self.config.force_new_cluster && *finding > Finding::Unusable)
            };
            // Ignore write errors, because a member must be able to start on a full disk.
            let _ = self
                .repairs
                .update(|record| {
                    record.finding.take_if(is_settled);
                })
                .await;
        }
    }

    /// Tells whether some peer now lists this directory's store id. That overturns
    /// `Finding::Disowned`: the peers that rejected this directory may have been running on the
    /// wrong data themselves.
    async fn is_known_again(&mut self) -> bool {
        let own = datadir::read_store_id(&*self.runtime.disk(), &self.repairs.paths).ok();
        for _ in 0..APPEALS {
            let Ok(peers) = self.survey(None).await else { break };
            if peers.iter().flat_map(|(_, it)| &it.members).any(|it| Some(it.store_id) == own) {
                return true;
            }
            self.runtime.sleep(PAUSE).await;
        }
        false
    }

    /// Opens the data directory, and first creates a member in it if it is blank. Fails if a
    /// recorded fault forbids using the data. The caller then attempts a repair.
    async fn open(&mut self) -> Result<Booted, StartError> {
        let (disk, paths) = (&*self.runtime.disk(), &self.repairs.paths);
        let Record { finding, reason, .. } = self.repairs.record();
        match finding {
            Some(Finding::Disowned | Finding::Forked) => return Err(StartError::Forked(reason)),
            _ if !datadir::exists(disk, paths) => {
                datadir::check_fresh(disk, paths)?;
                if self.config.join {
                    let reason = "the member has no data, and with --join it creates no cluster";
                    return Err(StartError::Recorded(Loss::Promises, reason.to_owned()));
                }
                let member = new_member(self).await?;
                self.repairs
                    .update(|record| record.finding = None)
                    .await
                    .map_err(|error| BootError::Io { path: findings::path(paths), error })?;
                self.create(&member)?;
            }
            Some(Finding::LostPromises | Finding::Superseded) => {
                return Err(StartError::Recorded(Loss::Promises, reason));
            }
            Some(Finding::Diverged) => return Err(StartError::Recorded(Loss::Store, reason)),
            _ if rebuild::is_requested(disk, paths) => {
                let reason = "the file `rebuild` asks for a rebuild; delete it to cancel that";
                return Err(StartError::Recorded(Loss::Store, reason.to_owned()));
            }
            _ => {}
        }
        let lock = Lock::new(self.lock.clone());
        let (seed, skips_damage) = (self.runtime.random_u64(), self.repairs.refusal().is_none());
        let mut booted = datadir::boot(disk, paths, lock, self.log_options, seed, skips_damage)?;
        if let Some(damage) = &booted.skipped_damage {
            let now = self.runtime.wall().as_secs();
            self.identity = None;
            // Count the skipped WAL damage as a repair. It is already logged, so ignore write
            // errors.
            let _ = self.repairs.update(|record| record.count(Repair::WalSkip, damage, now)).await;
        }
        booted.machine.support_only(self.config.supported_level()).map_err(BootError::from)?;
        if booted.machine.reader().members().is_replaced(booted.id) {
            return Err(StartError::replaced());
        }
        if self.config.join && self.origin != Origin::New && !self.config.force_new_cluster {
            self.check_not_added_again(booted.id).await?;
        }
        if self.repairs.finding().is_some() {
            self.verify(booted.machine.reader()).await?;
        }
        Ok(booted)
    }

    /// Verifies the store because a fault (finding) is recorded for it. Fails if the store is
    /// unusable.
    ///
    /// The finding stays if the verification times out or confirms `Finding::Damaged`. Otherwise,
    /// it is cleared.
    async fn verify(&mut self, reader: Reader) -> Result<(), StartError> {
        info!(reason = self.repairs.record().reason, "verifying the store");
        self.show(None);
        let mut verification = Verification::new(&reader);
        let (finding, deadline) = (self.repairs.finding(), self.runtime.now() + VERIFY_TIME);
        let damage = loop {
            match verification.step() {
                // `false` means not finished. A store recorded as `Unusable` gets no time limit.
                Ok(false) if finding < Some(Finding::Unusable) && self.runtime.now() > deadline => {
                    return Ok(());
                }
                Ok(false) => mainstay_runtime::yield_now().await,
                Ok(true) => break None,
                Err(damage) => break Some(format!("the store is damaged: {damage}")),
            }
        };
        let is_unusable = reader.store().storage().poisoned().is_some();
        match (damage, finding) {
            (Some(reason), finding) if is_unusable || finding == Some(Finding::Unusable) => {
                return Err(StartError::Recorded(Loss::Store, reason));
            }
            (Some(_), Some(Finding::Damaged)) => {}
            // Clear the finding. Newly found damage stays noted in the store, and the running
            // member stops for a repair when that is safe. If this write fails, the next start
            // verifies again.
            _ => drop(self.repairs.update(|record| record.finding = None).await),
        }
        Ok(())
    }

    /// Makes up to `attempts` attempts to repair the data loss that `error` reports. `Ok` means
    /// that the caller should try to open the directory again, not that the repair has succeeded.
    async fn repair(&mut self, mut error: StartError, mut attempts: u32) -> Result<(), StartError> {
        let (disk, paths) = (&*self.runtime.disk(), &self.repairs.paths);
        let is_joining = self.config.join && !has_store(disk, paths);
        while attempts > 0 {
            let Some(loss) = error.loss() else { return Err(error) };
            // A member that may have lost votes or acknowledged entries needs a new id.
            let repair = if loss == Loss::Promises { Repair::Rejoin } else { Repair::Rebuild };
            let (reason, is_requested) = (error.to_string(), rebuild::is_requested(disk, paths));
            let forced = self.config.force_new_cluster.then_some("--force-new-cluster is set");
            // A rebuild that an operator has requested overrides any reason to refuse.
            let refusal = self
                .repairs
                .refusal()
                .or(forced)
                .filter(|_| !(is_requested && repair == Repair::Rebuild));
            if refusal.is_none() && self.repairs.progress().is_none_or(|it| it.repair != repair) {
                if !is_joining {
                    warn!(repair = repair.name(), reason, "this member needs a repair");
                }
                self.show(Some(repair));
            }
            let result = match refusal {
                Some(refusal) => Err(Obstacle::Permanent(refusal.to_owned())),
                None if repair == Repair::Rejoin => self.rejoin(&error).await,
                None => self.rebuild(&reason).await,
            };
            let remedy = remedy(loss, self.config, has_store(disk, paths));
            match result {
                Ok(()) => break,
                Err(Obstacle::Other(other)) => error = other,
                Err(Obstacle::Permanent(why)) => {
                    let remedy = format!("There is no automatic repair: {why}. {remedy}");
                    return Err(StartError::DataLost { error: Box::new(error), remedy });
                }
                Err(Obstacle::Temporary(why)) => {
                    let error = format!(
                        "{reason}. Remove the obstacle, and the repair goes on by itself. \
                         The following is only for an obstacle that is permanent. {remedy}"
                    );
                    match is_joining {
                        true => self.repairs.show_join_obstacle(&why),
                        false => self.repairs.show_obstacle(repair, &why, &error),
                    }
                    self.runtime.sleep(PAUSE).await;
                    attempts -= 1;
                }
            }
        }
        Ok(())
    }

    /// Starts answering health probes, and publishes `repair` as the one in progress.
    fn show(&mut self, repair: Option<Repair>) {
        self.probe_ports.iter_mut().for_each(|port| port.answer_probes(self.runtime, self.repairs));
        self.repairs.show(repair);
    }

    /// Starts answering health probes, and publishes the stage of the import.
    pub(super) fn show_import(&mut self, stage: ImportStage) {
        self.repairs.show_import(stage);
        for port in &mut self.probe_ports {
            port.answer_probes(self.runtime, self.repairs);
        }
    }

    /// Writes the initial files of `member` into a blank data directory.
    pub(super) fn create(&mut self, member: &NewMember) -> Result<(), BootError> {
        let (runtime, mut store_id) = (self.runtime, Some(self.store_id));
        info!(data_dir = %self.config.data_dir.display(), "Initialize and start etcd server");
        // The first "random" number becomes the store id, which was chosen in advance.
        let random = || store_id.take().unwrap_or_else(|| runtime.random_u64());
        let crash_point = |name| runtime.crash_point(name);
        datadir::create(
            &*runtime.disk(),
            &self.repairs.paths,
            member,
            self.log_options,
            random,
            crash_point,
        )?;
        let (cluster_id, local_member_id) = (hex(member.cluster_id.0), hex(member.id.0));
        info!(cluster_id, local_member_id, "starting local member");
        (self.origin, self.identity) = (Origin::New, None);
        Ok(())
    }

    /// Frees disk space by deleting the files that an earlier repair has quarantined. Does nothing
    /// unless the member has served clients since that repair.
    pub(super) fn make_room(&self) -> std::io::Result<()> {
        if self.repairs.record().unfinished.is_none() {
            findings::release(&*self.runtime.disk(), &self.repairs.paths, u64::MAX)?;
        }
        Ok(())
    }

    /// Records that `repair` has made the directory usable again. The repair counts as unfinished
    /// until the member has caught up (`finish`).
    pub(super) async fn repaired(&self, repair: Repair, reason: &str) -> std::io::Result<()> {
        let now = self.runtime.wall().as_secs();
        let change = |record: &mut Record| {
            (record.finding, record.unfinished, record.confirmed) = (None, Some(repair), 0);
            record.write_failed = 0;
            record.count(repair, reason, now);
        };
        self.repairs.update(change).await?;
        rebuild::end_request(&*self.runtime.disk(), &self.repairs.paths)
    }

    /// Returns the URLs of all known peers: from the flags, from discovery, from incoming calls,
    /// and from the member lists of other peers.
    pub(super) fn peer_urls(&mut self) -> Vec<String> {
        if self.heard.len() > HEARD_MAX {
            // Forgetting all URLs is safe, because real peers keep calling.
            self.heard.clear();
        }
        self.heard.extend(self.repairs.take_callers());
        let own = [self.own_urls(), texts(self.config.initial_self().unwrap_or_default())].concat();
        self.named.union(&self.heard).filter(|url| !own.contains(url)).cloned().collect()
    }

    /// Returns this member's peer URLs as `--initial-cluster` spells them, which may differ from
    /// the advertised ones. Falls back to the advertised URLs if that entry is missing or the
    /// default.
    pub(super) fn own_urls(&self) -> Vec<String> {
        let listed = self.config.initial_self().map(texts).filter(|urls| *urls != [DEFAULT_URL]);
        listed.unwrap_or_else(|| texts(&self.config.initial_advertise_peer_urls))
    }

    /// Waits for a call from a peer that is not known yet, in order to learn its URL. Gives up once
    /// every running peer has had time to redial. A member with the default URL does not wait,
    /// because no other machine dials `localhost`.
    pub(super) async fn listen(&mut self) {
        let (known, until) = (self.peer_urls().len(), self.began + 2 * REDIAL.1);
        while self.own_urls() != [DEFAULT_URL]
            && self.runtime.now() < until
            && self.peer_urls().len() == known
        {
            self.runtime.sleep(REDIAL.0).await;
        }
    }

    /// Asks all known peers about their cluster, and whether the member `subject` was removed.
    /// Returns each response with the peer's URL: the leader first, then by descending applied
    /// index.
    pub(super) async fn survey(
        &mut self,
        subject: Option<NodeId>,
    ) -> Result<Vec<(String, DescribeResponse)>, Obstacle> {
        if self.peer_urls().is_empty() {
            self.listen().await;
        }
        let (urls, tls) = (self.peer_urls(), self.repairs.tls.as_ref());
        if urls.is_empty() {
            return Err(Obstacle::Permanent("no other member is known".to_owned()));
        }
        let responses =
            join_all(urls.iter().map(|url| describe(self.runtime, url, tls, subject))).await;
        let mut peers: Vec<_> =
            urls.into_iter().zip(responses).filter_map(|(url, it)| Some((url, it.ok()?))).collect();
        // Ignore the cluster that this member left with `--force-new-cluster`.
        let abandoned = self.repairs.record().abandoned;
        peers.retain(|(_, peer)| !peer.members.iter().any(|it| abandoned.contains(&it.id)));
        peers.sort_by_key(|(_, it)| (it.leader_id != it.member_id, u64::MAX - it.applied_index));
        let members = peers.iter().flat_map(|(_, peer)| &peer.members);
        self.heard.extend(members.flat_map(|member| member.peer_urls.clone()));
        Ok(peers)
    }
}

/// Marks a repair as finished once the member has caught up, and clears its CORRUPT alarm. After a
/// rejoin, first waits until the member is promoted, because a learner would reject client
/// requests.
pub(super) async fn finish(local: &LocalMember) {
    let Some(repair) = local.repairs().record().unfinished else {
        return remove_unfinished_stores(local).await;
    };
    while clear_alarm(local, local.id()).await.is_err()
        || local.reader().members().rejoining().contains(&local.id())
    {
        local.runtime().sleep(PAUSE / 10).await;
    }
    // Ignore write errors: the next start then finishes the repair again.
    let _ = local.repairs().update(|record| record.unfinished = None).await;
    local.repairs().show(None);
    remove_unfinished_stores(local).await;
    info!(repair = repair.name(), local_member_id = hex(local.id().0), "repaired this member");
}

/// Deletes the partial stores of interrupted transfers, which a member that has caught up no longer
/// needs.
async fn remove_unfinished_stores(local: &LocalMember) {
    let (disk, stores) = (local.runtime().disk(), local.repairs().paths.stores.clone());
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
