//! Carries out a recovery: asks the members for their reports at their peer ports, and gives them
//! the orders of a [`Plan`].
//!
//! Members store each order durably, so they keep waiting if a recovery is interrupted, and the
//! operator can repeat it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_identity::{Holds, NoPlan, Order, Plan, Report, plan};
use mainstay_net::tls::ClientTls;
use mainstay_net::{Channel, ChannelOptions};
use mainstay_proto::internal::identity_client::IdentityClient;
use mainstay_proto::internal::{OrderRequest, ReportRequest};
use mainstay_runtime::{Runtime, timeout};
use mainstay_types::{ClusterId, HistoryName, Revision};
use tonic::{Code, Status};

use crate::Endpoint;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(500);

/// How long a survey waits for members that are still reading their directories.
const START_TIME: Duration = Duration::from_secs(20);

/// How long the members get to stop after their orders.
const STOP_TIME: Duration = Duration::from_secs(60);

/// Why a recovery has not finished.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The members' reports allow no recovery.
    #[error(transparent)]
    NoPlan(#[from] NoPlan),
    /// A member has not taken its order.
    #[error("the member at {url} has not taken its order: {reason}. Run this command again")]
    Order {
        /// The member's peer URL.
        url: String,
        /// What has happened instead.
        reason: String,
    },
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
    /// Records the response from `url`. `given` has the URLs with which the survey began.
    fn add(&mut self, url: String, response: Result<Report, Status>, given: &[String]) {
        let report = match response {
            Ok(report) => report,
            Err(status) => {
                return self.silent.push(Silent { url, reason: status.message().to_owned() });
            }
        };
        // A listed machine may serve another cluster by now, which must be left alone.
        let belongs = given.contains(&url)
            || report.cluster.0 == 0
            || report.seat_at(given).is_some()
            || self.reports.iter().any(|known| known.cluster == report.cluster);
        if !belongs {
            self.silent.push(Silent { url, reason: "it belongs to another cluster".to_owned() });
        } else if self.reports.iter().all(|known| known.process != report.process) {
            self.reports.push(report);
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

/// A URL that has given no report.
#[derive(Clone, Debug)]
pub struct Silent {
    /// The peer URL that was asked.
    pub url: String,
    /// Why there is no report.
    pub reason: String,
}

/// A member that does not serve yet after its order.
#[derive(Debug, PartialEq, Eq)]
pub struct Pending {
    /// The member's name.
    pub name: String,
    /// What the member does instead, such as "catches up".
    pub state: String,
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
    /// for members that are starting.
    pub async fn survey(&self, urls: &[String]) -> Survey {
        let until = self.runtime.now() + START_TIME;
        loop {
            let survey = self.survey_once(urls).await;
            let is_starting = |it: &Report| it.holds == Holds::Unknown && it.process != 0;
            if !survey.reports.iter().any(is_starting) || self.runtime.now() > until {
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
                survey.add(url, response, given);
            }
            next = survey.named_urls().difference(&asked).cloned().collect();
        }
        survey
    }

    /// Gives the orders of `plan`, and returns when the chosen member has its own.
    ///
    /// # Errors
    /// If a member does not take its order, or no longer has readable data.
    pub async fn order(&self, first: &Plan<'_>) -> Result<Report, RecoverError> {
        let origin = HistoryName(self.runtime.random_u64().max(1));
        let follow = if first.restarts {
            Order::Follow { cluster: ClusterId(0), origin }
        } else {
            Order::Follow { cluster: first.chosen.cluster, origin: HistoryName(0) }
        };
        let sent = join_all(first.followers.iter().map(|it| self.send(it, follow))).await;
        sent.into_iter().collect::<Result<(), _>>()?;
        if !first.restarts {
            return Ok(first.chosen.clone());
        }
        // The logs may have grown since the survey, so choose again among the stopped members.
        let stopped = join_all(first.followers.iter().map(|it| self.stopped(&it.url))).await;
        let stopped = stopped.into_iter().collect::<Result<Vec<_>, _>>()?;
        let keep = (!first.is_empty).then_some(first.chosen.url.as_str());
        // NB: A store may have returned too, and its member must then be chosen in spite of
        // `--empty`.
        let Plan { chosen, is_empty, .. } = plan(&stopped, keep, first.is_empty)?;
        let lead = if is_empty {
            Order::Lead { origin, revision: Revision(0) }
        } else {
            Order::lead(origin, &stopped)
        };
        self.send(chosen, lead).await?;
        Ok(chosen.clone())
    }

    /// Returns the members of `plan` that do not serve with `chosen` yet.
    pub async fn pending(&self, plan: &Plan<'_>, chosen: &Report) -> Vec<Pending> {
        // Pose as a call of the chosen member, because the others may not know its URL.
        let ask = |it: &&Report| {
            let url = it.url.clone();
            let name = it.name.clone();
            async move { (name, self.report(&url, vec![chosen.url.clone()]).await) }
        };
        let responses = join_all(plan.followers.iter().map(ask)).await.into_iter();
        let state = |response: Result<Report, Status>| match response {
            Ok(it) if it.is_settled && it.order.is_none() => None,
            Ok(it) if !it.obstacle.is_empty() => Some(format!("waits: {}", it.obstacle)),
            Ok(it) if it.is_running => Some("catches up".to_owned()),
            Ok(_) => Some("is starting".to_owned()),
            Err(status) => Some(format!("does not respond: {}", status.message())),
        };
        responses
            .filter_map(|(name, response)| Some(Pending { name, state: state(response)? }))
            .collect()
    }

    /// Waits until the member at `url` has stopped its Raft node, and has read its directory again.
    async fn stopped(&self, url: &str) -> Result<Report, RecoverError> {
        let until = self.runtime.now() + STOP_TIME;
        while self.runtime.now() < until {
            if let Ok(report) = self.report(url, Vec::new()).await
                && !report.is_running
                && report.holds != Holds::Unknown
                && !report.obstacle.is_empty()
            {
                return Ok(report);
            }
            self.runtime.sleep(PAUSE).await;
        }
        let reason = "it has not come back from its restart".to_owned();
        Err(RecoverError::Order { url: url.to_owned(), reason })
    }

    /// Gives `order` to a member. It may restart before it responds, or be in a restart loop, so
    /// try again with its next process, as long as that has the same directory.
    async fn send(&self, to: &Report, order: Order) -> Result<(), RecoverError> {
        let until = self.runtime.now() + STOP_TIME;
        let mut process = to.process;
        loop {
            let request = OrderRequest { process, order: Some(order.into()) };
            let sent = self.call(async { self.client(&to.url)?.order(request).await }).await;
            let Err(status) = sent else { return Ok(()) };
            if status.code() == Code::Internal || self.runtime.now() > until {
                let reason = status.message().to_owned();
                return Err(RecoverError::Order { url: to.url.clone(), reason });
            }
            self.runtime.sleep(PAUSE).await;
            match self.report(&to.url, Vec::new()).await {
                Ok(now) if now.order == Some(order) => return Ok(()),
                // It may even have rejoined with a new store by now.
                Ok(now) if now.is_running && now.store != to.store => return Ok(()),
                Ok(now) if now.store == to.store && now.name == to.name => process = now.process,
                _ => {}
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
