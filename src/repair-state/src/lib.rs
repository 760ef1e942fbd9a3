//! The state of a member's repairs. [`Repairs`] is its only owner. The start, the driver and the
//! periodic tasks tell it what they find, and it keeps the record on the disk up to date.
//! [`Repairs::report`] builds what the member tells its peers.
//!
//! `mainstay-identity` decides about repairs, and `mainstay-repair` carries them out. This crate
//! lies below `mainstay-member`, because the driver records its faults here.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod lineage;
mod lost_revocations;
mod report;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fmt, io};

use mainstay_datadir::DataDirPaths;
use mainstay_datadir::findings::{Finding, Record, Repair};
use mainstay_datadir::quarantine::{self, Folder};
use mainstay_identity::{Conflict, Instruction, Orders, Permit, Report, Scope, Wait, obey};
use mainstay_runtime::{Executor, Instant, LogLimit, Runtime};
use mainstay_storage::Storage;
use mainstay_store::machine::snapshot::Chunk;
use mainstay_types::text::quoted;
use mainstay_types::{ClusterId, HistoryName};
use tokio::sync::{Notify, oneshot};
use tracing::{error, info, warn};

pub use self::lineage::Lineage;
pub use self::lost_revocations::LostRevocations;
pub use self::report::{Observed, Running};

/// How often the log repeats the progress of a repair, or why it waits.
const LOG_INTERVAL: Duration = Duration::from_secs(15);

/// The maximum number of URLs that `note_caller` keeps. Anybody who can reach the peer port can
/// supply URLs, so the set must be bounded.
const CALLERS_MAX: usize = 32;

/// How long a conflict of histories counts after the other side was last seen. That side calls
/// every second while it runs.
const CONFLICT_TIME: Duration = Duration::from_secs(30);

/// The repair record of the data directory, the member's report, and the progress of the current
/// repair.
pub struct Repairs {
    runtime: Runtime,
    pub paths: DataDirPaths,
    /// The value of `--auto-repair`.
    pub is_automatic: bool,
    /// Tells peers that this member is about to stop for a rebuild, so that they do not count on it
    /// for a quorum. It is already set while the member checks whether stopping is safe.
    pub is_leaving: AtomicBool,
    pub lineage: Lineage,
    pub lost_revocations: Arc<LostRevocations>,
    process: u64,
    recover: RecoverCommand,
    order_arrived: Notify,
    /// Held while the record is written.
    writing: tokio::sync::Mutex<()>,
    state: Mutex<State>,
    log: LogLimit,
}

#[derive(Default)]
struct State {
    record: Record,
    progress: Option<Progress>,
    callers: BTreeSet<String>,
    retired: Vec<String>,
    observed: Observed,
    witness: String,
    witness_cluster: ClusterId,
    /// See [`Report::last_write_time`].
    last_write_time: Option<u64>,
    /// The peer with another history that was seen last.
    conflict: Option<Sighting>,
    quarantine: Vec<Folder>,
}

struct Sighting {
    url: String,
    at: Instant,
}

/// The parts of `mainstayctl recover` that depend on how the member is installed.
pub struct RecoverCommand {
    /// The words that start `mainstayctl` where it can reach the peer ports.
    pub program: String,
    /// The flags that give it a member's certificate, each after a space.
    pub flags: String,
}

/// A repair that runs or waits.
#[derive(Clone, Debug)]
pub struct Progress {
    pub repair: Repair,
    /// The reason why the repair cannot continue at the moment.
    pub obstacle: Option<String>,
    /// The bytes of rows that have arrived.
    pub received_bytes: u64,
    /// The size of the sender's store, or 0. It includes the index, which is not sent.
    pub expected_bytes: u64,
}

/// Why a member has not taken an instruction of `mainstayctl recover`.
#[derive(Debug)]
pub enum Disobedience {
    Refused(&'static str),
    NotStored(io::Error),
}

impl Repairs {
    pub fn new(
        runtime: &Runtime,
        paths: &DataDirPaths,
        is_automatic: bool,
        recover: RecoverCommand,
    ) -> Self {
        Self {
            runtime: runtime.clone(),
            paths: paths.clone(),
            is_automatic,
            is_leaving: AtomicBool::new(false),
            lineage: Lineage::default(),
            lost_revocations: LostRevocations::new(runtime, paths),
            process: runtime.random_u64().max(1),
            recover,
            order_arrived: Notify::new(),
            writing: tokio::sync::Mutex::default(),
            state: Mutex::default(),
            log: LogLimit::new(runtime, LOG_INTERVAL),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("a panic with this lock held ends the process")
    }

    /// Reads the record and the lost revocations from the disk. The caller must have locked the
    /// directory.
    ///
    /// # Errors
    /// If the process is stopping. A record that cannot be read counts as an empty one.
    pub async fn load(&self) -> io::Result<()> {
        let disk = self.runtime.disk();
        let paths = self.paths.clone();
        let worker = self.runtime.worker("repair");
        let lost_revocations = self.lost_revocations.clone();
        let read = move || {
            lost_revocations.load();
            Record::read(&*disk, &paths)
        };
        let record = worker.ask(read).await;
        self.state().record = record.ok_or(io::ErrorKind::Interrupted)?;
        Ok(())
    }

    pub fn record(&self) -> Record {
        self.state().record.clone()
    }

    pub fn finding(&self) -> Option<Finding> {
        self.state().record.finding
    }

    /// Changes the record and makes it durable. After an error, only this process knows the change.
    pub async fn update(&self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let _writing = self.writing.lock().await;
        change(&mut self.state().record);
        self.write(self.record()).await
    }

    async fn write(&self, record: Record) -> io::Result<()> {
        let disk = self.runtime.disk();
        let paths = self.paths.clone();
        let worker = self.runtime.worker("repair");
        let written = worker.ask(move || record.write(&*disk, &paths)).await;
        written
            .unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
            .inspect_err(|error| error!(%error, "the repair record cannot be written"))
    }

    /// Clears the recorded fault after `storage` has proved to be intact, unless it has failed
    /// since. A fault more severe than `Finding::Damaged` is kept.
    pub async fn clear_store_finding(&self, storage: &Storage) {
        // Intact tables do not refute a write that has just failed.
        if storage.damage().is_some() || storage.poisoned().is_some() {
            return;
        }
        let is_remaining = |finding: &Finding| *finding > Finding::Damaged;
        if self.finding().is_some() {
            // Ignore a write error: the next start then just verifies the store again.
            let _ = self.update(|it| it.finding = it.finding.filter(is_remaining)).await;
        }
    }

    /// Decides whether this member may begin a repair by itself.
    pub fn permit(&self) -> Permit {
        if !self.is_automatic {
            Permit::Off
        } else if self.state().record.is_exhausted(self.runtime.wall().as_secs()) {
            Permit::Exhausted
        } else {
            Permit::Allowed
        }
    }

    /// Returns the reason why this member must not begin a repair by itself, if there is one.
    pub fn refusal(&self) -> Option<&'static str> {
        match self.permit() {
            Permit::Allowed => None,
            Permit::Exhausted => Some(Wait::Exhausted.reason()),
            Permit::Off => Some("--auto-repair is off"),
        }
    }

    /// Replaces what the start has observed.
    pub fn observe(&self, observed: Observed) {
        self.state().observed = observed;
    }

    /// Returns the random number that stands for this process in its reports.
    pub fn process(&self) -> u64 {
        self.process
    }

    /// Sets [`Report::witness`] and its cluster.
    pub fn show_witness(&self, witness: Option<&Report>) {
        let mut state = self.state();
        state.witness = witness.map(|it| it.url.clone()).unwrap_or_default();
        state.witness_cluster = witness.map(|it| it.cluster).unwrap_or_default();
    }

    /// Returns `Report::origin` without the rest of the report.
    pub fn origin(&self) -> Option<HistoryName> {
        HistoryName::new(self.state().record.origin)
    }

    /// Carries out an instruction of `mainstayctl recover`, and returns when that is durable.
    /// `is_running` says whether the member's Raft node runs.
    pub async fn obey(
        self: &Arc<Self>,
        scope: Scope,
        instruction: Instruction,
        is_running: bool,
    ) -> Result<(), Disobedience> {
        // A caller that times out must not release the lock while the write is still under way.
        let (done, result) = oneshot::channel();
        let repairs = self.clone();
        drop(self.runtime.spawn(Executor::Serve, "order", async move {
            // An error means that the caller has gone.
            let _ = done.send(repairs.check_and_store(scope, instruction, is_running).await);
        }));
        let interrupted = || Disobedience::NotStored(io::ErrorKind::Interrupted.into());
        result.await.unwrap_or_else(|_| Err(interrupted()))
    }

    async fn check_and_store(
        &self,
        scope: Scope,
        instruction: Instruction,
        is_running: bool,
    ) -> Result<(), Disobedience> {
        // NB: Check under the lock, or a recovery could be both cancelled and carried out.
        let _writing = self.writing.lock().await;
        let own = Report { is_running, ..self.report(None) };
        let orders = obey(&own, scope, instruction).map_err(Disobedience::Refused)?;
        let Orders { order, cancelled } = orders;
        let cancelled = cancelled.map(|name| name.0);
        let record = Record { order, cancelled, ..self.record() };
        // A restart would forget what is not durable, so no report may show it before.
        self.write(record.clone()).await.map_err(Disobedience::NotStored)?;
        self.state().record = record;
        self.order_arrived.notify_one();
        Ok(())
    }

    pub fn note_client_write(&self) {
        self.state().last_write_time = Some(self.runtime.wall().as_secs());
    }

    /// Completes when an order has arrived.
    pub async fn ordered(&self) {
        self.order_arrived.notified().await;
    }

    /// Returns the command that recovers this member together with the peers at `urls`.
    pub fn recover_command(&self, urls: impl IntoIterator<Item = String>) -> String {
        let own = self.state().observed.peer_urls.first().cloned();
        let distinct: BTreeSet<String> = urls.into_iter().chain(own).collect();
        let urls = quoted(&Vec::from_iter(distinct).join(","));
        let RecoverCommand { program, flags } = &self.recover;
        format!("{program} recover --peer-urls={urls}{flags}")
    }

    /// Publishes and logs that a peer has another history, or notes that none has. `urls` are the
    /// peers that were asked.
    pub fn show_conflict(
        &self,
        conflict: Option<&Conflict>,
        urls: impl IntoIterator<Item = String>,
    ) {
        let at = self.runtime.now();
        self.state().conflict = conflict.map(|it| Sighting { url: it.url.clone(), at });
        let Some(Conflict { detail: conflict, .. }) = conflict else { return };
        let command = self.recover_command(urls);
        self.log.log("conflict", "", |since, left_out| {
            let remedy = format!(
                "If that is a copy or a leftover, stop it. If it is about to be corrected, wait. \
                 Otherwise, run `{command}`"
            );
            error!(conflict, remedy, since, left_out, "there are two histories");
        });
    }

    /// Returns `true` if a peer with another history was seen recently.
    pub fn has_conflict(&self) -> bool {
        self.conflict_url().is_some()
    }

    fn conflict_url(&self) -> Option<String> {
        let state = self.state();
        let seen = state.conflict.as_ref()?;
        let is_recent = self.runtime.now() - seen.at < CONFLICT_TIME;
        is_recent.then(|| seen.url.clone())
    }

    /// Publishes the folders in quarantine, and logs the new ones.
    pub fn show_quarantine(&self, folders: Vec<Folder>) {
        let known = self.quarantine();
        for folder in folders.iter().filter(|new| known.iter().all(|old| old.path != new.path)) {
            let path = folder.path.display();
            if folder.state == quarantine::State::Unproved {
                warn!(
                    %path,
                    "keeping old files, because nothing proves that the cluster has their data; \
                     delete them when you have checked that"
                );
            } else {
                info!(%path, "old files stay for a week, although the cluster has their history");
            }
        }
        self.state().quarantine = folders;
    }

    pub fn quarantine(&self) -> Vec<Folder> {
        self.state().quarantine.clone()
    }

    /// Returns how many folders in quarantine only an operator may delete.
    pub fn kept(&self) -> usize {
        self.state().quarantine.iter().filter(|it| it.state == quarantine::State::Unproved).count()
    }

    /// Returns `true` if the quarantine has files that the member may delete.
    pub fn has_proved_files(&self) -> bool {
        self.state().quarantine.iter().any(|it| it.state != quarantine::State::Unproved)
    }

    pub fn progress(&self) -> Option<Progress> {
        self.state().progress.clone()
    }

    /// Returns the paths of the files from etcd's time that still exist.
    pub fn retired(&self) -> Vec<String> {
        self.state().retired.clone()
    }

    pub fn show_retired(&self, paths: Vec<String>) {
        self.state().retired = paths;
    }

    /// Publishes which repair is running, if any, and resets its progress.
    pub fn show(&self, repair: Option<Repair>) {
        let new =
            |repair| Progress { repair, obstacle: None, received_bytes: 0, expected_bytes: 0 };
        self.state().progress = repair.map(new);
    }

    /// Publishes and logs why a repair waits. `error` says what is wrong with this member.
    pub fn show_obstacle(&self, repair: Repair, obstacle: &str, error: &str) {
        self.log.log("obstacle", obstacle, |since, left_out| {
            let repair = repair.name();
            error!(
                repair,
                obstacle, error, since, left_out, "the repair of this member is waiting"
            );
        });
        self.wait_for(repair, obstacle);
    }

    /// Like [`Repairs::show_obstacle`], for a member that has never had data. It is normal that
    /// such a member starts before its cluster, so this is no error.
    pub fn show_join_obstacle(&self, obstacle: &str, advice: &str) {
        self.log.log("obstacle", obstacle, |since, left_out| {
            warn!(obstacle, advice, since, left_out, "this member has no data, and waits to join");
        });
        self.wait_for(Repair::Rejoin, obstacle);
    }

    fn wait_for(&self, repair: Repair, obstacle: &str) {
        let obstacle = Some(obstacle.to_owned());
        self.state().progress =
            Some(Progress { repair, obstacle, received_bytes: 0, expected_bytes: 0 });
    }

    /// Adds a received snapshot chunk to the progress of the current repair, if there is one.
    pub fn show_received(&self, chunk: &Chunk) {
        let mut state = self.state();
        let Some(progress) = &mut state.progress else { return };
        progress.obstacle = None;
        match chunk {
            Chunk::Header(header) => {
                progress.received_bytes = 0;
                progress.expected_bytes = header.store_bytes;
            }
            Chunk::Rows(rows) => {
                let bytes: usize = rows.iter().map(|(key, value)| key.len() + value.len()).sum();
                progress.received_bytes += bytes as u64;
            }
            Chunk::Tables(_) | Chunk::Trailer(_) => {}
        }
        let Progress { received_bytes, expected_bytes, .. } = *progress;
        self.log.log("progress", "", |_, _| {
            info!(received_bytes, expected_bytes, "receiving the state for the repair")
        });
    }

    /// Remembers the URLs of a peer that is starting, or that disagrees with this member about
    /// identity or history, so that the peer can be asked for its report.
    pub fn note_caller(&self, urls: impl IntoIterator<Item = String>) {
        let callers = &mut self.state().callers;
        let room = CALLERS_MAX - callers.len();
        callers.extend(urls.into_iter().take(room));
    }

    /// Takes the URLs that `note_caller` has collected.
    pub fn take_callers(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.state().callers)
    }
}

impl fmt::Debug for Repairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.record().fmt(f)
    }
}
