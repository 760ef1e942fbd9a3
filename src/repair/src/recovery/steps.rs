//! Carries out the step that the table has named. [`new_member`](super::new_member) and
//! [`rebuild`](super::rebuild) have the long ones.

use mainstay_datadir::findings::{Finding, Record, Repair};
use mainstay_datadir::force_new_cluster::{Address, Binding, Led, lead, restart_log};
use mainstay_datadir::rebuild;
use mainstay_identity::{Files, Order, Peer, Refusal, Report, Seat, Step, Wait};
use mainstay_member::disk_space::Shares;
use mainstay_types::{Revision, StoreId};
use tracing::warn;

use super::inspect::Found;
use super::survey::{DEFAULT_URL, Silent};
use crate::StartError;
use crate::recovery::{Obstacle, Recovery, Round};

impl Recovery<'_> {
    /// Carries out any step but `Open`. After `Ok`, the directory must be read again.
    pub(crate) async fn carry_out(
        &mut self,
        round: &Round<'_>,
        found: &mut Found,
    ) -> Result<(), Obstacle> {
        let Round { own, decision, .. } = round;
        let step = decision.case.step;
        let host = || decision.peer.expect("the table names this step only with a peer");
        let cause = self.cause(round, found);
        self.announce(round, &cause);
        if !matches!(step, Step::Wait(_)) {
            // Close the files, which the step may move.
            found.booted = None;
        }
        match step {
            Step::Open => unreachable!("the caller opens the member"),
            Step::Bootstrap => {
                let has_begun = decision.facts.peer == Peer::BeganOurCluster;
                self.bootstrap(own, has_begun.then(host)).await
            }
            Step::Join => self.join(own, host()).await,
            Step::Rebuild => self.try_rebuild(round, &cause).await,
            Step::Rejoin => self.rejoin(own, host(), is_repair(round).then_some(&cause)).await,
            Step::Retire => self.condemn(Finding::LostPromises, &decision.detail).await,
            Step::Halt => self.condemn(Finding::Forked, &decision.detail).await,
            Step::ClearFork => Ok(self.repairs.update(|record| record.finding = None).await?),
            Step::ClearOrder => self.clear_order(own).await,
            Step::Lead => self.lead(own, found.files).await,
            Step::Wait(wait) => Err(Obstacle::Temporary(self.explain(wait, round))),
            Step::Refuse(refusal) => Err(self.refuse(refusal, round)),
        }
    }

    /// Says why the member cannot run with its directory.
    fn cause(&self, round: &Round<'_>, found: &Found) -> String {
        match (&found.loss, round.own.order) {
            (Some(loss), _) => loss.to_string(),
            (None, Some(_)) => "`mainstayctl recover` has chosen another history".to_owned(),
            (None, None) => self.lost(round).to_string(),
        }
    }

    /// Logs and publishes the beginning of a repair or a rejoin.
    fn announce(&mut self, round: &Round<'_>, cause: &str) {
        let repair = repair_of(round.own);
        let is_announced = self.repairs.progress().is_some_and(|it| it.repair == repair);
        if is_announced {
            return;
        }
        if is_repair(round) {
            self.audit.note("RepairNeeded", |it| it.text("action", repair.name()));
            warn!(repair = repair.name(), reason = cause, "this member needs a repair");
        }
        if is_repair(round) || round.decision.case.step == Step::Rejoin {
            self.show(Some(repair));
        }
    }

    /// The first failure only sets `has_failed_rebuild` and returns `Ok`, so that the next round
    /// opens the damaged store and may serve what is readable (see `Notes::ban`).
    async fn try_rebuild(&mut self, round: &Round<'_>, cause: &str) -> Result<(), Obstacle> {
        match self.rebuild(round.own, &round.decision.sources, cause).await {
            Err(Obstacle::Temporary(error) | Obstacle::Permanent(error))
                if !self.notes.has_failed_rebuild =>
            {
                warn!(error, "the store was not rebuilt");
                self.notes.has_failed_rebuild = true;
                Ok(())
            }
            other => other,
        }
    }

    /// Records that the member must not run with its data directory.
    pub(crate) async fn condemn(&self, finding: Finding, reason: &str) -> Result<(), Obstacle> {
        warn!(?finding, reason, "this member must not go on with its data directory");
        // A fork can end, and a store with other keys must not serve again then.
        if finding == Finding::Forked && self.repairs.finding() == Some(Finding::Diverged) {
            rebuild::request(&*self.runtime.disk(), &self.repairs.paths)?;
        }
        Ok(self.repairs.update(|record| record.note(finding, reason)).await?)
    }

    async fn clear_order(&mut self, own: &Report) -> Result<(), Obstacle> {
        warn!("the recovery was cancelled, so this member continues as before");
        self.repairs.update(|record| clear_unless_replaced(record, own)).await?;
        self.show(self.repairs.record().unfinished);
        Ok(())
    }

    fn refuse(&self, refusal: Refusal, round: &Round<'_>) -> Obstacle {
        let Round { own, peers, decision } = round;
        let error = match refusal {
            Refusal::NoRepair => {
                let forced = self.config.force_new_cluster.then_some("--force-new-cluster is set");
                let why = self.repairs.refusal().or(forced).unwrap_or("no other member is known");
                return Obstacle::Permanent(why.to_owned());
            }
            Refusal::Duplicate => StartError::DuplicateMember {
                id: own.member.0,
                url: decision.detail.clone(),
                data_dir: self.config.data_dir.clone(),
            },
            Refusal::Removed if own.member.0 != 0 => StartError::Removed(own.member.0),
            Refusal::Removed => {
                StartError::Removed(self.settings.founding.as_ref().map_or(0, |it| it.own.0))
            }
            Refusal::WrongFlags => StartError::Bootstrap(decision.detail.clone()),
            Refusal::Unreachable => {
                for Silent { url, error } in &peers.silent {
                    warn!(address = url, error, "failed to get cluster response");
                }
                let text = "cannot fetch cluster info from peer urls: could not retrieve cluster \
                            information from the given URLs. Start the other members. If none has \
                            data, run `mainstayutl snapshot restore`, or begin again with \
                            --initial-cluster-state=new";
                StartError::Bootstrap(text.to_owned())
            }
        };
        Obstacle::Other(error)
    }

    /// Makes this member the only voter, with a new origin and a higher revision. The others keep
    /// their seats as learners, so they can rejoin.
    async fn lead(&mut self, own: &Report, files: Files) -> Result<(), Obstacle> {
        let Some(Order::Lead { origin, revision }) = own.order else {
            unreachable!("the table names this step only with that order");
        };
        if revision.0 == 0 {
            return self.bootstrap_alone(own, origin).await;
        }
        let Some(seat) = leading_seat(own) else {
            warn!("this member has lost its store since it was chosen; repeat the recovery");
            let follow = Order::stop_for(origin, /* is_chosen */ false);
            return Ok(self.repairs.update(|record| record.order = Some(follow)).await?);
        };

        self.check_room()?;
        // From here on, the member must not run as before, whatever fails.
        let reason = "this member has begun to go on alone";
        self.repairs.update(|record| record.note(Finding::LostPromises, reason)).await?;
        let led = self.go_on_alone(own, seat, files, revision).await;
        if let Err(error) = &led {
            warn!(%error, "this member has failed to go on alone");
            // On a full disk, keep the order, so that making room is all that the operator must do.
            self.has_failed_to_lead = true;
            self.check_room()?;
        }

        let now = self.runtime.wall().as_secs();
        // After another error, drop the order too, so that the operator can choose another member.
        let end = |record: &mut Record| {
            clear_unless_replaced(record, own);
            if led.is_ok() {
                record.origin = origin.0;
                record.recovered = now;
                record.finding = None;
                record.unfinished = None;
            }
        };
        self.repairs.update(end).await?;
        self.identity = None;
        Ok(led?)
    }

    /// Fails while the disk has no room for leading. The recovery itself may fit into the log's
    /// last page, and the member would then exit at its first write. Each attempt adds entries to
    /// the log, so after a failure we wait for the whole reserve.
    fn check_room(&self) -> Result<(), Obstacle> {
        let disk = &*self.runtime.disk();
        let paths = &self.repairs.paths;
        let reserve = Shares::of(disk, paths).reserve_bytes;
        let needed = if self.has_failed_to_lead { reserve } else { reserve.min(1 << 20) };
        for dir in [&paths.log, &paths.stores] {
            if disk.free_bytes(dir).is_ok_and(|free| free < needed) {
                let megabytes = reserve.div_ceil(1 << 20);
                let dir = dir.display();
                let text = format!("the disk is full; the member needs {megabytes} MiB at {dir}");
                return Err(Obstacle::Temporary(text));
            }
        }
        Ok(())
    }

    async fn go_on_alone(
        &mut self,
        own: &Report,
        seat: &Seat,
        files: Files,
        revision: Revision,
    ) -> Result<(), StartError> {
        let runtime = self.runtime;
        let disk = &*runtime.disk();
        let paths = &self.repairs.paths;
        let options = self.log_options;
        let random = || runtime.random_u64();
        if files == Files::Pieces {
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

        let own_urls = self.own_urls();
        let has_moved = !seat.is_at(&own.peer_urls) && own_urls != [DEFAULT_URL];
        let peer_urls = if has_moved { own_urls } else { seat.peer_urls.clone() };
        let led = lead(self.boot().await?, revision, Address { peer_urls, has_moved }, random)?;
        if let Led::UnderNewId(binding) = led {
            restart_log(disk, paths, options, binding, runtime.wall(), random)?;
        }
        Ok(())
    }
}

/// Clears the order in the report `own`. That of another recovery may have arrived since.
fn clear_unless_replaced(record: &mut Record, own: &Report) {
    if record.order == own.order {
        record.order = None;
    }
}

/// Returns the seat in which the member leads. An interrupted attempt may have given it another id.
fn leading_seat(own: &Report) -> Option<&Seat> {
    let has_no_id = own.member.0 == 0 || own.removed.contains(&own.member);
    if has_no_id { own.seat_at(&own.peer_urls) } else { own.seat(own.member) }
}

/// Returns `true` if the step is, or waits for, the repair of a member that has had data.
fn is_repair(round: &Round<'_>) -> bool {
    let is_new = round.decision.facts.peer == Peer::ListsUsAsNewLearner;
    match round.decision.case.step {
        Step::Rejoin | Step::Wait(Wait::NoQuorum) => !is_new,
        Step::Rebuild | Step::Wait(Wait::Misplaced | Wait::Exhausted) => true,
        _ => false,
    }
}

/// Returns the repair that a member needs if it cannot run.
pub(crate) fn repair_of(own: &Report) -> Repair {
    let keeps_id = own.holds.lacks_only_store() && own.order.is_none();
    if keeps_id { Repair::Rebuild } else { Repair::Rejoin }
}
