//! Reads the data directory. The crate `identity` says what its files are good for.

use std::pin::pin;
use std::time::Duration;

use mainstay_config::texts;
use mainstay_datadir::findings::{self, Finding, Repair};
use mainstay_datadir::salvage::{Loss, has_store};
use mainstay_datadir::{self as datadir, BootError, Booted, replay, report};
use mainstay_identity::{Ban, EMPTY_ORIGIN, Files, Report};
use mainstay_runtime::{Lock, timeout};
use mainstay_store::machine::Reader;
use mainstay_store::machine::verify::Verification;
use mainstay_types::{FormatLevel, HistoryName};
use tracing::{info, warn};

use crate::StartError;
use crate::addresses::look_up;
use crate::recovery::Recovery;

/// The time limit for verifying a store that may still be usable. A supervisor would repeatedly
/// kill a start that took much longer. The scrubber verifies the rest while the member serves.
const VERIFY_TIME: Duration = Duration::from_secs(5);

/// The pause before a failed read is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The content of the data directory.
pub(crate) struct Found {
    pub(crate) files: Files,
    /// The part of the member's report that comes from the directory.
    pub(crate) report: Report,
    /// The member, if it could run.
    pub(crate) booted: Option<Booted>,
    /// The error that shows which part is lost, if one is.
    pub(crate) loss: Option<StartError>,
}

impl Found {
    fn blank() -> Self {
        Self { files: Files::Blank, report: Report::default(), booted: None, loss: None }
    }

    fn member(booted: Booted) -> Self {
        let report = report::of_member(&booted);
        Self { files: Files::Whole, report, booted: Some(booted), loss: None }
    }
}

impl Recovery<'_> {
    /// Opens the member, or else reads what is left of it.
    ///
    /// # Errors
    /// If the directory cannot be used although its data may be intact, for example for lack of
    /// permission.
    pub(crate) async fn inspect(&mut self) -> Result<Found, StartError> {
        let disk = &*self.runtime.disk();
        let paths = &self.repairs.paths;
        let mut found = match self.open_patiently().await {
            Ok(None) => Found::blank(),
            Ok(Some(booted)) => Found::member(booted),
            Err(error) => self.read_remains(error)?,
        };
        let Found { report, .. } = &found;
        let urls = texts(&self.config.initial_advertise_peer_urls);
        datadir::check_owner(paths, &report.seats, report.member, &self.config.name, &urls)?;
        if found.loss.is_some() {
            self.drop_unusable_seats(&mut found);
        }
        found.report.store_level = found.report.cluster_level.max(FormatLevel::OLDEST);

        let keeps_promises = self.notes().holds(found.files).keeps_promises();
        // Ignore errors, because a member must be able to start on a full disk.
        let _ = datadir::claim_log(disk, paths, keeps_promises);
        Ok(found)
    }

    /// Like [`Recovery::open`], but if data seems to be lost, it retries once per process, and
    /// again after it has replayed the log into a new store.
    async fn open_patiently(&mut self) -> Result<Option<Booted>, StartError> {
        let mut opened = self.open().await;
        if let Err(StartError::Boot(error)) = &opened
            && error.loss().is_some()
            && !self.has_read_twice
        {
            // The read error may be transient.
            warn!(%error, "reading the data directory once more");
            self.has_read_twice = true;
            self.runtime.sleep(RETRY_PAUSE).await;
            opened = self.open().await;
        }
        let Err(error) = &opened else { return opened };
        let is_replayed = self.replay(error).await;
        if is_replayed { self.open().await } else { opened }
    }

    /// Describes a directory that has not opened because of `error`. Returns that error unless it
    /// means that data is lost.
    fn read_remains(&self, error: StartError) -> Result<Found, StartError> {
        let Some(loss) = error.loss() else { return Err(error) };
        let disk = &*self.runtime.disk();
        let record = self.repairs.record();
        let opens_store = record.finding != Some(Finding::Unusable);
        let report::Remains { mut report, is_whole } =
            report::of_remains(disk, &self.repairs.paths, self.log_options, opens_store);

        // Only the first span can lack its name because the log was trimmed.
        let [term, name] = record.named;
        if let Some(first) = report.history.as_mut().and_then(|it| it.spans.first_mut())
            && first.first.term.0 == term
        {
            first.name = first.name.or(HistoryName::new(name));
        }

        let is_banned = matches!(error, StartError::Recorded(..));
        let files = match loss {
            Loss::Store | Loss::CurrentStore => Files::LogOnly,
            Loss::Promises if !is_banned || !is_whole => Files::Pieces,
            Loss::Promises if self.notes().ban() == Some(Ban::Vote) => Files::Whole,
            Loss::Promises => Files::Replaced,
        };
        Ok(Found { files, report, booted: None, loss: Some(error) })
    }

    /// `recover` can only choose a member with a seat, which needs a store that fits the log.
    fn drop_unusable_seats(&mut self, found: &mut Found) {
        let disk = &*self.runtime.disk();
        let paths = &self.repairs.paths;
        let Report { seats, member, .. } = &mut found.report;
        let is_forked = self.repairs.finding() == Some(Finding::Forked);
        if is_forked && found.files == Files::LogOnly {
            seats.retain(|seat| seat.id != *member);
        } else if datadir::is_mixed(disk, paths) {
            // Another member's store does fit, if it lists the directory that the log comes from.
            let owner = datadir::log_owner(disk, paths);
            seats.retain(|seat| seat.id != *member || (owner.is_some() && seat.store == owner));
        }
    }

    /// Computes the store from the log, if `error` says that it is missing or too old. Returns
    /// `true` on success. Like crash recovery, this gives up nothing, so it needs no peer's report.
    /// It comes first because a member with a store can prove much more about its history.
    async fn replay(&mut self, error: &StartError) -> bool {
        let lacks_store = match error {
            // The member must not vote, but its log may still be the best one that is left.
            StartError::Recorded(Loss::Promises, _) => {
                let disk = &*self.runtime.disk();
                let paths = &self.repairs.paths;
                !has_store(disk, paths) && datadir::read_store_id(disk, paths).is_ok()
            }
            _ => error.loss() == Some(Loss::CurrentStore),
        };
        if !lacks_store || self.repairs.refusal().is_some() {
            return false;
        }
        let Ok(log) = self.identity() else { return false };
        self.answer_probes();
        let runtime = self.runtime;
        let paths = self.repairs.paths.clone();
        let disk = runtime.disk();
        let worker = runtime.worker("replay");
        match worker.ask(move || replay::run(&*disk, &paths, log)).await {
            Some(Ok(true)) => {
                let reason = error.to_string();
                let now = runtime.wall().as_secs();
                warn!(reason, "rebuilt the store from the log of this member");
                // A write error only leaves the repair uncounted.
                let _ = self.repairs.update(|it| it.count(Repair::Rebuild, &reason, now)).await;
                true
            }
            Some(Err(error)) => {
                warn!(%error, "the store was not rebuilt from the log");
                false
            }
            Some(Ok(false)) | None => false,
        }
    }

    /// Returns the member, or `None` if the directory is blank. Fails if a part of the data is
    /// lost, or if a recorded fault forbids using it.
    async fn open(&mut self) -> Result<Option<Booted>, StartError> {
        let disk = &*self.runtime.disk();
        let paths = &self.repairs.paths;
        let new_store = self.repairs.record().new_store;
        let is_new = new_store != 0 && datadir::read_store_id(disk, paths).ok() == Some(new_store);
        if !datadir::exists(disk, paths) {
            // An interrupted rejoin may have quarantined all files of the old member.
            if new_store == 0 || has_store(disk, paths) {
                datadir::check_fresh(disk, paths)?;
            }
            if !self.config.join {
                let resolved = look_up(self.config, self.runtime).await;
                self.config.check_bootstrap(&resolved).map_err(StartError::Bootstrap)?;
            }
            return Ok(None);
        }
        if is_new {
            let ended = self.end_creation().await;
            ended.map_err(|error| BootError::Io { path: findings::path(paths), error })?;
        }
        self.check_ban()?;

        let booted = self.boot().await?;
        if booted.machine.reader().members().is_replaced(booted.id) {
            let text =
                "this member has rejoined with another data directory, so this one is outdated";
            return Err(StartError::Recorded(Loss::Promises, text.to_owned()));
        }
        self.record_origin(booted.machine.reader()).await;
        if self.repairs.finding().is_some_and(|it| it <= Finding::Unusable) {
            self.verify(booted.machine.reader()).await?;
        }
        Ok(Some(booted))
    }

    /// Fails if the repair record or an operator forbids running with these files.
    fn check_ban(&mut self) -> Result<(), StartError> {
        let notes = self.notes();
        let mut reason = self.repairs.record().reason;
        match notes.ban() {
            None => Ok(()),
            Some(Ban::Vote) => Err(StartError::Recorded(Loss::Promises, reason)),
            Some(Ban::Store) => {
                // A rebuild needs an intact WAL and store id, so an error of these counts first.
                datadir::read_store_id(&*self.runtime.disk(), &self.repairs.paths)?;
                self.identity()?;
                if notes.is_rebuild_requested && notes.finding != Some(Finding::Diverged) {
                    reason =
                        "the file `rebuild` asks for a rebuild; delete it to cancel that".into();
                }
                Err(StartError::Recorded(Loss::Store, reason))
            }
        }
    }

    /// Records the origin of data that no leader has changed yet. We compute it even if one is
    /// recorded, because the store may have been replaced since.
    async fn record_origin(&mut self, reader: Reader) {
        // A cluster that `recover` has created is empty, but has an origin of its own.
        let recorded = self.repairs.record().origin;
        let is_news = |it: &u64| *it != recorded && (recorded == 0 || *it != EMPTY_ORIGIN.0);
        // Hashing a large restored store can take longer than a supervisor waits. A quick start
        // answers no probes, because their server closes the connections of early gRPC clients.
        let mut hashing = pin!(mainstay_store::machine::origin(reader));
        let origin = match timeout(self.runtime, Duration::from_secs(1), &mut hashing).await {
            Ok(origin) => origin,
            Err(_) => {
                info!("hashing the restored data, to compare it with that of the other members");
                self.answer_probes();
                hashing.await
            }
        };
        if let Some(origin) = origin.map(|it| it.0).filter(is_news) {
            // Ignore write errors, because a member must be able to start on a full disk.
            let _ = self.repairs.update(|record| record.origin = origin).await;
        }
    }

    /// Reads the member from its files, whatever is recorded about them.
    pub(crate) async fn boot(&mut self) -> Result<Booted, StartError> {
        let disk = &*self.runtime.disk();
        let paths = &self.repairs.paths;
        let lock = Lock::new(self.lock.clone());
        let seed = self.runtime.random_u64();
        let skips_damage = self.repairs.refusal().is_none();
        let mut booted = datadir::boot(disk, paths, lock, self.log_options, seed, skips_damage)?;
        if let Some(damage) = &booted.skipped_damage {
            let now = self.runtime.wall().as_secs();
            self.identity = None;
            // Count the skipped WAL damage as a repair. It is already logged, so ignore write
            // errors.
            let _ = self.repairs.update(|record| record.count(Repair::WalSkip, damage, now)).await;
        }
        booted.machine.support_only(self.config.supported_level()).map_err(BootError::from)?;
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
        let finding = self.repairs.finding();
        let deadline = self.runtime.now() + VERIFY_TIME;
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
}
