//! Finds out what the data directory holds.

use std::pin::pin;
use std::time::Duration;

use mainstay_config::texts;
use mainstay_identity::{EMPTY_ORIGIN, Holds, Report};
use mainstay_runtime::{Lock, timeout};
use mainstay_store::datadir::findings::{self, Finding, Record, Repair};
use mainstay_store::datadir::salvage::{Loss, has_store};
use mainstay_store::datadir::{self, BootError, Booted, rebuild, replay, report};
use mainstay_store::machine::Reader;
use mainstay_store::machine::verify::Verification;
use mainstay_types::{FormatLevel, HistoryName};
use tracing::{info, warn};

use super::StartError;
use super::addresses::look_up;
use super::donor::Offer;
use super::recovery::Recovery;

/// The time limit for verifying a store that may still be usable. A supervisor would repeatedly
/// kill a start that took much longer. The scrubber verifies the rest while the member serves.
const VERIFY_TIME: Duration = Duration::from_secs(5);

/// The pause before a failed read is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The content of the data directory.
pub(super) struct Found {
    /// The part of the member's report that comes from the directory.
    pub(super) report: Report,
    /// The member, if it could run.
    pub(super) booted: Option<Booted>,
    /// The error that shows which part is lost, if one is.
    pub(super) loss: Option<StartError>,
}

impl Recovery<'_> {
    /// Opens the member, or else reads what is left of it. `distrusts_store` treats a store with a
    /// recorded damage as lost.
    ///
    /// # Errors
    /// If the directory cannot be used although its data may be intact, for example for lack of
    /// permission.
    pub(super) async fn inspect(&mut self, distrusts_store: bool) -> Result<Found, StartError> {
        let disk = &*self.runtime.disk();
        let paths = &self.repairs.paths;
        let mut offer = self.donor.withdraw().await;
        let mut opened = self.open(distrusts_store).await;
        if let Err(StartError::Boot(error)) = &opened
            && error.loss().is_some()
            && !std::mem::replace(&mut self.has_read_twice, true)
        {
            // The read error may be transient.
            warn!(%error, "reading the data directory once more");
            self.runtime.sleep(RETRY_PAUSE).await;
            opened = self.open(distrusts_store).await;
        }
        if let Err(error) = &opened
            && self.replay(error).await
        {
            opened = self.open(/* distrusts_store */ false).await;
        }
        let finding = self.repairs.finding();
        let or_fork = |holds| if finding == Some(Finding::Forked) { Holds::Fork } else { holds };
        let (mut report, holds, booted, loss) = match opened {
            Ok(None) => (Report::default(), Holds::Nothing, None, None),
            Ok(Some(it)) => (report::of_member(&it), or_fork(Holds::Everything), Some(it), None),
            Err(error) => {
                let Some(loss) = error.loss() else { return Err(error) };
                let opens_store = finding != Some(Finding::Unusable);
                let report::Remains { mut report, is_whole } =
                    report::of_remains(disk, paths, self.log_options, opens_store);
                let [term, name] = self.repairs.record().named;
                // Only the first span can lack its name because the log was trimmed.
                if let Some(first) = report.history.as_mut().and_then(|it| it.spans.first_mut())
                    && first.first.term.0 == term
                {
                    first.name = first.name.or(HistoryName::new(name));
                }
                let holds = match (loss, &error) {
                    (Loss::Promises, StartError::Recorded(..)) if is_whole => Holds::OldCopy,
                    (Loss::Promises, _) => Holds::Fragments,
                    (Loss::Store | Loss::CurrentStore, _) => or_fork(Holds::Log),
                };
                (report, holds, None, Some(error))
            }
        };
        let urls = texts(&self.config.initial_advertise_peer_urls);
        datadir::check_owner(paths, &report.seats, report.member, &self.config.name, &urls)?;
        // `recover` can only choose a member with a seat, which needs a store that fits the log.
        if loss.is_some() && holds == Holds::Fork {
            self.heard.extend(report.seats.drain(..).flat_map(|it| it.peer_urls));
        } else if loss.is_some() && datadir::is_mixed(disk, paths) {
            // Another member's store does fit, if it lists the directory that the log comes from.
            let owner = datadir::log_owner(disk, paths);
            report
                .seats
                .retain(|it| it.id != report.member || (owner.is_some() && it.store == owner));
        }
        // Ignore errors, because a member must be able to start on a full disk.
        let _ = datadir::claim_log(disk, paths, holds.keeps_promises());
        let store_level = report.cluster_level.max(FormatLevel::OLDEST);
        if holds == Holds::OldCopy && !rebuild::is_requested(disk, paths) {
            *offer = report
                .history
                .as_ref()
                .map(|it| Offer { own: report.member, committed: it.committed });
        }
        Ok(Found { report: Report { holds, store_level, ..report }, booted, loss })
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
    async fn open(&mut self, distrusts_store: bool) -> Result<Option<Booted>, StartError> {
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
        let Record { finding, reason, .. } = self.repairs.record();
        // `--force-new-cluster` leaves the cluster, so it ends every conflict with it.
        let finding =
            finding.filter(|it| *it <= Finding::Unusable || !self.config.force_new_cluster);
        let condemned = match finding {
            Some(Finding::LostPromises) => {
                return Err(StartError::Recorded(Loss::Promises, reason));
            }
            Some(Finding::Diverged) => Some(reason),
            _ if rebuild::is_requested(disk, paths) => {
                Some("the file `rebuild` asks for a rebuild; delete it to cancel that".into())
            }
            _ => distrusts_store.then_some(reason),
        };
        if let Some(reason) = condemned {
            // A rebuild needs an intact WAL and store id, so an error of these counts first.
            datadir::read_store_id(disk, paths)?;
            self.identity()?;
            return Err(StartError::Recorded(Loss::Store, reason));
        }
        let booted = self.boot().await?;
        if booted.machine.reader().members().is_replaced(booted.id) {
            let text =
                "this member has rejoined with another data directory, so this one is outdated";
            return Err(StartError::Recorded(Loss::Promises, text.to_owned()));
        }
        // A cluster that `recover` has created is empty, but has an origin of its own.
        let recorded = self.repairs.record().origin;
        let is_news = |it: &u64| *it != recorded && (recorded == 0 || *it != EMPTY_ORIGIN.0);
        // Hashing a large restored store can take longer than a supervisor waits. A quick start
        // answers no probes, because their server closes the connections of early gRPC clients.
        let mut hashing = pin!(report::origin(booted.machine.reader()));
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
        if finding.is_some_and(|it| it <= Finding::Unusable) {
            self.verify(booted.machine.reader()).await?;
        }
        Ok(Some(booted))
    }

    /// Reads the member from its files, whatever is recorded about them.
    pub(super) async fn boot(&mut self) -> Result<Booted, StartError> {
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
