//! Carries out a recovery: asks the members for their reports at their peer ports, and gives them
//! the orders of a [`Plan`].
//!
//! Members store each order durably, so they keep waiting if a recovery is interrupted, and the
//! operator can repeat or cancel it. `mainstay_identity::Order` explains the protocol.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_identity::{
    Choice, Instruction, NoPlan, Order, Plan, Report, Scope, has_doubtful_leader, plan,
};
use mainstay_net::{Channel, ChannelOptions};
use mainstay_proto::internal::ReportRequest;
use mainstay_proto::internal::identity_client::IdentityClient;
use mainstay_runtime::{Runtime, timeout};
use mainstay_tls::ClientTls;
use mainstay_types::text::quoted;
use mainstay_types::{HistoryName, Revision};
use tonic::{Code, Status};

use crate::Endpoint;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(500);

/// How long a survey waits for members that are still reading their directories.
const START_TIME: Duration = Duration::from_secs(20);

/// How long a survey waits for a leader to notice that it has lost its quorum.
const STEP_DOWN_TIME: Duration = Duration::from_secs(5);

/// How long the members get to stop after their orders.
const STOP_TIME: Duration = Duration::from_secs(60);

/// How long a member gets to store an order. One with a frozen disk never does.
const ORDER_TIME: Duration = Duration::from_secs(15);

/// How many times the best member may turn out to be another one.
const CHOICES_MAX: usize = 5;

/// Why a recovery has not finished.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The members' reports allow no recovery.
    #[error(transparent)]
    NoPlan(#[from] NoPlan),
    /// The members have stopped, and what they hold now allows no recovery.
    #[error("{0}. The members have stopped; to let them continue as before, use --cancel")]
    Stopped(NoPlan),
    /// A member that is needed has not taken its order.
    #[error(
        "the member at {} has not taken its order: {}. Run this command again. Add \
         --without={} to go on without it, or --cancel to let stopped members continue",
        .0.url, .0.reason, quoted(&.0.url)
    )]
    Order(Silent),
    /// No member that responds can cancel a recovery.
    #[error(
        "only the chosen member can cancel a recovery, and only until it has gone on. If it is \
         down, start it, or recover without it"
    )]
    CannotCancel,
    /// No member that responds has an order.
    #[error("no member has an order, so there is no recovery to cancel")]
    NothingToCancel,
}

/// The orders that a recovery has given.
#[derive(Clone, Debug)]
pub struct Ordered {
    /// The member whose data is kept.
    pub chosen: Report,
    /// The members that have taken an order.
    pub members: Vec<Report>,
    /// The members that could not take theirs. They count as if they had been down.
    pub unable: Vec<Silent>,
    /// Whether the members are to drop their orders instead of carrying them out.
    pub is_cancelled: bool,
}

/// What the members have responded.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// One report for each process.
    pub reports: Vec<Report>,
    /// The URLs without a usable response.
    pub silent: Vec<Silent>,
}

impl Survey {
    fn add(&mut self, url: String, response: Result<Report, Status>) {
        match response {
            Ok(report) if self.reports.iter().any(|known| known.process == report.process) => {}
            Ok(report) => self.reports.push(report),
            Err(status) => self.silent.push(Silent { url, reason: status.message().to_owned() }),
        }
    }

    /// Returns the URLs of the members that the reports list or wait for.
    fn named_urls(&self) -> BTreeSet<String> {
        // A seat whose member has responded elsewhere may have the URL of an unrelated server.
        let has_responded = |id| self.reports.iter().any(|it| it.member == id);
        let seats = self.reports.iter().flat_map(|it| &it.seats);
        let listed = seats.filter(|it| !has_responded(it.id)).flat_map(|it| &it.peer_urls);
        let witnesses = self.reports.iter().map(|it| &it.witness).filter(|it| !it.is_empty());
        listed.chain(witnesses).cloned().collect()
    }
}

/// A URL that has given no report, or has not taken an order.
#[derive(Clone, Debug)]
pub struct Silent {
    /// The peer URL that was asked.
    pub url: String,
    /// What has happened instead.
    pub reason: String,
}

/// A member that does not serve yet after its order.
#[derive(Debug, PartialEq, Eq)]
pub struct Pending {
    /// The member's name.
    pub name: String,
    /// What the member does instead, such as "catches up".
    pub state: String,
    /// Whether it waits or does not respond, rather than making progress.
    pub is_stuck: bool,
}

/// The access to the peer ports of a cluster.
pub struct Members {
    /// The runtime for calls and pauses.
    pub runtime: Runtime,
    /// A member's certificate, for URLs with TLS.
    pub tls: Option<Arc<ClientTls>>,
}

impl Members {
    /// Asks the members at `urls`, and all members that those list or wait for. It waits a while
    /// for members that are starting, and for a leader that may be about to step down.
    pub async fn survey(&self, urls: &[String]) -> Survey {
        let began = self.runtime.now();
        loop {
            // Read the clock first: a silent machine can delay the survey by `CALL_TIMEOUT`, and
            // the other members' reports are that much older.
            let now = self.runtime.now();
            let survey = self.survey_once(urls).await;
            let is_starting = |it: &Report| !it.holds.is_known() && it.process != 0;
            let awaits_start = survey.reports.iter().any(is_starting) && now <= began + START_TIME;
            let awaits_step_down =
                has_doubtful_leader(&survey.reports) && now <= began + STEP_DOWN_TIME;
            if !awaits_start && !awaits_step_down {
                return survey;
            }
            self.runtime.sleep(PAUSE).await;
        }
    }

    async fn survey_once(&self, given: &[String]) -> Survey {
        let mut survey = Survey::default();
        let mut asked = BTreeSet::new();
        let mut next = BTreeSet::from_iter(given.iter().cloned());
        while !next.is_empty() {
            asked.extend(next.iter().cloned());
            let responses = join_all(next.iter().map(|url| self.report(url, Vec::new()))).await;
            for (url, response) in next.into_iter().zip(responses) {
                survey.add(url, response);
            }
            next = survey.named_urls().difference(&asked).cloned().collect();
        }
        survey
    }

    /// Gives the orders of `first`, which `choice` has led to, and returns when the chosen member
    /// has its own. A member that cannot take its order is left behind.
    ///
    /// # Errors
    /// If the chosen member does not take its order, or if the choice no longer fits the members
    /// once they have stopped.
    pub async fn order(&self, first: &Plan<'_>, choice: &Choice) -> Result<Ordered, RecoverError> {
        if !first.restarts {
            return self.take_back(first).await;
        }
        let mut members = Vec::from_iter(first.followers.iter().copied().cloned());
        let mut unable = Vec::new();
        let mut chosen = first.chosen.clone();
        // Identify the member to keep by its URL, because its name may be ambiguous.
        let keep = choice.keep.as_ref().map(|_| chosen.url.clone());
        let choice = Choice { keep, ..choice.clone() };

        for _ in 0..CHOICES_MAX {
            let name = HistoryName(self.runtime.random_u64().max(1));
            self.stop_all(first.scope, name, &chosen, &mut members, &mut unable).await;
            // The logs may have grown since the survey, so choose again among the stopped members.
            // NB: A store may have returned too, and must then be chosen in spite of `--empty`.
            let failure_at = |url: &str| unable.iter().find(|it: &&Silent| it.url == url).cloned();
            let second =
                plan(&members, &choice).map_err(|refusal| match failure_at(&chosen.url) {
                    Some(failure) => RecoverError::Order(failure),
                    None => RecoverError::Stopped(refusal),
                })?;
            if let Some(failure) = failure_at(&second.chosen.url) {
                return Err(RecoverError::Order(failure));
            }
            if second.chosen.url != chosen.url {
                chosen = second.chosen.clone();
                continue;
            }

            self.check_left_behind(&members, &unable).await?;
            let chosen = second.chosen.clone();
            let lead = if second.is_empty {
                Order::Lead { origin: name, revision: Revision(0) }
            } else {
                Order::lead(name, &members)
            };
            let sent = self.send(&chosen, first.scope, Instruction::Store(lead)).await;
            sent.map_err(RecoverError::Order)?;
            members.retain(|member| unable.iter().all(|it| it.url != member.url));
            return Ok(Ordered { chosen, members, unable, is_cancelled: false });
        }
        let reason = "the best member keeps changing".to_owned();
        Err(RecoverError::Order(Silent { url: chosen.url, reason }))
    }

    /// Fails if the `unable` ones among the `members` have a leader by now, or could elect one.
    /// They would serve beside the recovered cluster.
    async fn check_left_behind(
        &self,
        members: &[Report],
        unable: &[Silent],
    ) -> Result<(), RecoverError> {
        let is_unable = |member: &&Report| unable.iter().any(|it| it.url == member.url);
        let intact = || members.iter().filter(is_unable).filter(|it| it.holds.is_intact());
        for failure in unable {
            let now = self.report(&failure.url, Vec::new()).await;
            let has_leader = now.is_ok_and(|it| it.leader.is_some());
            let has_quorum = intact().filter(|it| it.url == failure.url).any(|member| {
                let voters = member.voters().filter(|seat| intact().any(|it| it.member == seat.id));
                member.is_majority(voters.count())
            });
            if has_leader || has_quorum {
                return Err(RecoverError::Order(failure.clone()));
            }
        }
        Ok(())
    }

    /// Orders the followers to rejoin a cluster that keeps serving.
    async fn take_back(&self, plan: &Plan<'_>) -> Result<Ordered, RecoverError> {
        let order = Instruction::Store(Order::rejoin(plan.chosen));
        let sent = join_all(plan.followers.iter().map(|it| self.send(it, plan.scope, order))).await;
        let chosen = plan.chosen.clone();
        let mut ordered =
            Ordered { chosen, members: Vec::new(), unable: Vec::new(), is_cancelled: false };
        for (&member, result) in plan.followers.iter().zip(sent) {
            match result {
                Ok(()) => ordered.members.push(member.clone()),
                Err(failure) => ordered.unable.push(failure),
            }
        }
        match ordered.unable.first() {
            Some(failure) if ordered.members.is_empty() => {
                Err(RecoverError::Order(failure.clone()))
            }
            _ => Ok(ordered),
        }
    }

    /// Stops the `members` for the recovery `name`, and renews their reports. One that fails is
    /// added to `unable`, and counts as damaged from then on, so that it loses a tie.
    async fn stop_all(
        &self,
        scope: Scope,
        name: HistoryName,
        chosen: &Report,
        members: &mut [Report],
        unable: &mut Vec<Silent>,
    ) {
        // The chosen member comes first, because no other member could cancel the recovery.
        let order = Instruction::Store(Order::stop_for(name, /* is_chosen */ true));
        let mut failures = Vec::from_iter(self.send(chosen, scope, order).await.err());
        if failures.is_empty() {
            let able =
                members.iter_mut().filter(|it| unable.iter().all(|other| other.url != it.url));
            let stops = Vec::from_iter(able.map(|member| {
                let order = Order::stop_for(name, /* is_chosen */ member.url == chosen.url);
                self.stop(member, scope, order)
            }));
            failures.extend(join_all(stops).await.into_iter().filter_map(Result::err));
        }

        for member in members.iter_mut() {
            if failures.iter().any(|it| it.url == member.url) {
                member.is_damaged = true;
                member.leader = None;
            }
        }
        unable.append(&mut failures);
    }

    async fn stop(&self, member: &mut Report, scope: Scope, order: Order) -> Result<(), Silent> {
        self.send(member, scope, Instruction::Store(order)).await?;
        *member = self.stopped(&member.url).await?;
        Ok(())
    }

    /// Cancels the recovery that has stopped the members in `survey`. Returns when the chosen one
    /// has durably refused to lead. The others then continue as soon as they reach it.
    ///
    /// # Errors
    /// If the chosen member does not respond, or already has its order to lead.
    pub async fn cancel(&self, survey: &Survey) -> Result<Ordered, RecoverError> {
        let members =
            Vec::from_iter(survey.reports.iter().filter(|it| it.order.is_some()).cloned());
        if members.is_empty() {
            return Err(RecoverError::NothingToCancel);
        }
        let mut cancelled = None;
        for member in &survey.reports {
            let Some(name) = member.order.and_then(Order::undecided).or(member.cancelled) else {
                continue;
            };
            let sent = self.send(member, Scope::of(member), Instruction::Cancel(name)).await;
            sent.map_err(RecoverError::Order)?;
            let waits_for_it = |it: &Report| it.order.is_some_and(|order| order.origin() == name);
            if members.iter().any(waits_for_it) {
                cancelled = Some(member.clone());
            }
        }
        let chosen = cancelled.ok_or(RecoverError::CannotCancel)?;
        Ok(Ordered { chosen, members, unable: Vec::new(), is_cancelled: true })
    }

    /// Returns the members that do not serve with the chosen one yet. After a cancellation, returns
    /// those that have not dropped their order yet.
    pub async fn pending(&self, ordered: &Ordered) -> Vec<Pending> {
        let is_done = |member: &Report| {
            let has_gone_on =
                if ordered.is_cancelled { member.holds.is_known() } else { member.is_settled };
            has_gone_on && member.order.is_none()
        };
        // Pose as a call of the chosen member, because the others may not know its URL.
        let ask = |it: &Report| self.report_to(it.url.clone(), ordered.chosen.url.clone());
        let responses = join_all(ordered.members.iter().map(ask)).await;
        let mut pending = Vec::new();
        for (member, response) in ordered.members.iter().zip(responses) {
            let state = match &response {
                Ok(it) if is_done(it) => continue,
                Ok(it) if !it.obstacle.is_empty() => format!("waits: {}", it.obstacle),
                Ok(it) if it.is_running => "catches up".to_owned(),
                Ok(_) => "is starting".to_owned(),
                Err(status) => format!("does not respond: {}", status.message()),
            };
            let is_stuck = !response.is_ok_and(|it| it.obstacle.is_empty());
            pending.push(Pending { name: member.name.clone(), state, is_stuck });
        }
        pending
    }

    /// Returns `true` if the chosen member of `ordered` responds, and has a leader.
    pub async fn has_leader(&self, ordered: &Ordered) -> bool {
        let report = self.report(&ordered.chosen.url, Vec::new()).await;
        report.is_ok_and(|it| it.leader.is_some())
    }

    async fn report_to(&self, url: String, caller_url: String) -> Result<Report, Status> {
        self.report(&url, vec![caller_url]).await
    }

    /// Waits until the member at `url` has stopped its Raft node, and has read its directory again.
    async fn stopped(&self, url: &str) -> Result<Report, Silent> {
        let until = self.runtime.now() + STOP_TIME;
        while self.runtime.now() < until {
            if let Ok(report) = self.report(url, Vec::new()).await
                && !report.is_running
                && report.holds.is_known()
                && !report.obstacle.is_empty()
            {
                return Ok(report);
            }
            self.runtime.sleep(PAUSE).await;
        }
        let reason = "it has not come back from its restart".to_owned();
        Err(Silent { url: url.to_owned(), reason })
    }

    /// Gives an instruction to a member. It may restart before it responds, or be in a restart
    /// loop, so try again with its next process, as long as that has the same directory.
    async fn send(
        &self,
        to: &Report,
        scope: Scope,
        instruction: Instruction,
    ) -> Result<(), Silent> {
        let until = self.runtime.now() + ORDER_TIME;
        let mut process = to.process;
        loop {
            let request = instruction.to_wire(scope, process);
            let sent = self.call(async { self.client(&to.url)?.order(request).await }).await;
            let Err(status) = sent else { return Ok(()) };
            let failure = Silent { url: to.url.clone(), reason: status.message().to_owned() };
            let is_final = matches!(
                status.code(),
                Code::Internal | Code::FailedPrecondition | Code::InvalidArgument
            );
            if is_final || self.runtime.now() > until {
                return Err(failure);
            }

            let Ok(now) = self.report(&to.url, Vec::new()).await else {
                self.runtime.sleep(PAUSE).await;
                continue;
            };
            if has_obeyed(to, &now, instruction) {
                return Ok(());
            }
            let has_same_directory = now.store == to.store && now.name == to.name;
            if has_same_directory && now.process != process {
                process = now.process;
            } else {
                self.runtime.sleep(PAUSE).await;
            }
        }
    }

    async fn report(&self, url: &str, caller_urls: Vec<String>) -> Result<Report, Status> {
        let request = ReportRequest { caller_urls };
        match self.call(async { self.client(url)?.report(request).await }).await {
            Ok(report) => Ok(Report::from_wire(url, report.into_inner())),
            // A report without a process makes `plan` refuse.
            Err(status) if status.code() == Code::Unimplemented => {
                Ok(Report { url: url.to_owned(), ..Report::default() })
            }
            Err(status) => Err(status),
        }
    }

    async fn call<T>(&self, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let response = timeout(&self.runtime, CALL_TIMEOUT, call).await;
        response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")))
    }

    fn client(&self, url: &str) -> Result<IdentityClient<Channel>, Status> {
        let endpoint = url.parse::<Endpoint>();
        let Endpoint { address, tls } =
            endpoint.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let missing = || Status::failed_precondition("the URL needs a member's certificate");
        let tls =
            if tls == Some(true) { Some(self.tls.clone().ok_or_else(missing)?) } else { None };
        let options = ChannelOptions { tls, ..ChannelOptions::new(address) };
        Ok(IdentityClient::new(Channel::new(&self.runtime, options)))
    }
}

/// Returns `true` if a member has carried out `instruction` between two reports, although its
/// response was lost.
fn has_obeyed(before: &Report, now: &Report, instruction: Instruction) -> bool {
    let Instruction::Store(order) = instruction else { return false };
    let has_led = matches!(order, Order::Lead { origin, .. } if now.origin == Some(origin));
    let has_rejoined = now.is_running && now.store != before.store;
    now.order == Some(order) || has_led || has_rejoined
}
