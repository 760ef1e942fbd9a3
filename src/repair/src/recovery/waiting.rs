//! Tells the operator why a start waits or gives up, and what ends that.

use std::time::Duration;

use mainstay_datadir::findings::Repair;
use mainstay_datadir::salvage::{Loss, has_store};
use mainstay_identity::{Intent, Peer, Step, Wait};
use mainstay_member::status::StopReason;
use mainstay_types::text::quoted;

use super::inspect::Found;
use super::steps::repair_of;
use crate::StartError;
use crate::recovery::{Recovery, Round, place};
use crate::remedy::remedy;

/// The pause between two decisions of a member that waits.
const PAUSE: Duration = Duration::from_secs(1);

/// Returns `true` if this looks like a new cluster, which has nothing to recover. Once a peer with
/// data responds, the advice changes.
fn awaits_founders(round: &Round<'_>) -> bool {
    let mut reports = round.peers.reports.iter().chain([round.own]);
    round.decision.case.step == Step::Wait(Wait::ForPeers)
        && round.decision.facts.intent == Intent::Unanimous
        && round.decision.detail.is_empty()
        && !round.peers.silent.is_empty()
        && reports.all(|it| it.holds.is_fresh())
}

impl Recovery<'_> {
    /// Says what the member waits for.
    pub(crate) fn explain(&self, wait: Wait, round: &Round<'_>) -> String {
        let reason = wait.reason();
        let silent = Vec::from_iter(round.peers.silent.iter().map(|it| it.url.as_str())).join(", ");
        let detail = match wait {
            Wait::ToBeAdded => {
                let name = quoted(&self.config.name);
                let urls = quoted(&self.own_urls().join(","));
                let command = format!("mainstayctl member add {name} --learner --peer-urls={urls}");
                return format!("{reason}; to add it, run `{command}`");
            }
            Wait::ForPeers if awaits_founders(round) => {
                return format!("no member has data so far, and not all have responded: {silent}");
            }
            Wait::ForPeers if round.decision.detail.is_empty() => &silent,
            Wait::NoQuorum if round.decision.facts.peer != Peer::Unconfirmed => "",
            Wait::Exhausted | Wait::Recovery => "",
            _ => &round.decision.detail,
        };
        if detail.is_empty() { reason.to_owned() } else { format!("{reason}: {detail}") }
    }

    /// Publishes and logs `obstacle` with the command that ends it, and pauses.
    ///
    /// # Errors
    /// If a volume was mounted in the meantime, so that the member must start again to lock it.
    pub(crate) async fn wait(
        &mut self,
        round: &Round<'_>,
        loss: Option<&StartError>,
        obstacle: &str,
    ) -> Result<(), StartError> {
        let decision = &round.decision;
        // Members that start together wait for each other briefly, which is not worth a message.
        let is_early = self.runtime.now() < self.began + PAUSE;
        if decision.case.step == Step::Wait(Wait::ForPeers) && is_early {
            self.runtime.sleep(PAUSE / 20).await;
            return Ok(());
        }

        self.answer_probes();
        if decision.witness.is_some() {
            self.repairs.show_witness(decision.witness);
        }
        self.show_obstacle(round, loss, obstacle);
        self.runtime.sleep(PAUSE).await;
        if place(self.config, self.runtime) != self.place {
            let text = "a volume was mounted or unmounted at the data directory".to_owned();
            return Err(StartError::Stopped(StopReason::Repair(text)));
        }
        Ok(())
    }

    fn show_obstacle(&mut self, round: &Round<'_>, loss: Option<&StartError>, obstacle: &str) {
        let advice = self.advice(round);
        let holds = round.own.holds;
        if let Some(loss) = loss {
            self.repairs.show_obstacle(
                repair_of(round.own),
                obstacle,
                &format!("{loss}. {advice}"),
            );
        } else if holds.is_fresh() {
            self.repairs.show_join_obstacle(obstacle, &advice);
        } else if holds.is_blank() {
            let error = format!("{}. {advice}", self.lost(round));
            self.repairs.show_obstacle(Repair::Rejoin, obstacle, &error);
        } else {
            self.repairs.show_obstacle(Repair::Rejoin, obstacle, &advice);
        }
    }

    fn advice(&mut self, round: &Round<'_>) -> String {
        let advice = "The member goes on by itself when the obstacle is gone";
        let ends_with_recover = match round.decision.case.step {
            Step::Wait(wait) => wait.ends_with_recover() && !awaits_founders(round),
            Step::Rebuild => round.decision.sources.is_empty(),
            _ => false,
        };
        if !ends_with_recover {
            return advice.to_owned();
        }
        let command = self.repairs.recover_command(self.peer_urls());
        if round.decision.case.step == Step::Wait(Wait::Recovery) {
            return format!(
                "If the command was interrupted, run `{command}` again, or add --cancel to that"
            );
        }
        format!("{advice}. If it is permanent, run `{command}`")
    }

    /// Returns the error for a repair that only an operator can make.
    pub(crate) fn give_up(&self, found: Found, round: &Round<'_>, why: &str) -> StartError {
        let has_finding = self.repairs.finding().is_some();
        let has_had_data = round.own.holds.is_blank() && !round.own.holds.is_fresh();
        let error = match found.loss {
            Some(error) => error,
            None if self.notes.may_have_backup && !has_finding => {
                let text = "there is no data, but --backup-dir may have some; see the last warning";
                return StartError::Bootstrap(text.to_owned());
            }
            None if has_finding || has_had_data => self.lost(round),
            None => return StartError::Bootstrap(why.to_owned()),
        };
        let has_store = has_store(&*self.runtime.disk(), &self.repairs.paths);
        let remedy = remedy(error.loss().unwrap_or(Loss::Promises), self.config, has_store);
        let remedy = format!("There is no automatic repair: {why}. {remedy}");
        StartError::DataLost { error: Box::new(error), remedy }
    }
}
