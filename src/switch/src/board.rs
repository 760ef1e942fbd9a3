//! Shows this member's status to its peers and to the command, and fetches that of the peers.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use axum::Router;
use axum::routing::get;
use futures_util::future::join_all;
use mainstay_api::http::origins::Origins;
use mainstay_config::{Config, Url};
use mainstay_datadir::{BootError, DataDirPaths, exchange};
use mainstay_identity::Seat;
use mainstay_identity::switch::{
    Attempt, Ballot, CHECK_PATH, Facts, Objection, Poll, STATUS_PATH, Status, Trial,
};
use mainstay_net::fetch;
use mainstay_peer::transport::target;
use mainstay_runtime::{Address, BoxFuture, Executor, Instant, LogLimit, Runtime, timeout};
use mainstay_server::{Pages, check_config, files_that_etcd_reads_differently};
use mainstay_store::auth::Auth;
use mainstay_tls::ClientTls;
use mainstay_types::Index;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tracing::warn;

use super::orders::{self, Orders};
use super::{PATIENCE, PEER_TIMEOUT, REPEAT, locked};

/// What the board needs to know about the program that serves: etcd or Mainstay.
pub(super) trait Host: Send + Sync {
    fn seats(&self) -> Vec<Seat>;

    /// Returns the last entry in the member's state.
    fn applied(&self) -> Index;

    fn users(&self) -> BoxFuture<'_, Result<Arc<Auth>, String>>;

    /// Opens the ports that the next program's trial needs, unless they are open.
    fn open_ports<'a>(&'a self, board: &'a Arc<Board>) -> BoxFuture<'a, ()>;

    /// Makes the slow checks.
    fn check<'a>(&'a self, board: &'a Board) -> BoxFuture<'a, Findings>;
}

/// What the slow checks add to the fields of the same name in a [`Status`].
#[derive(Clone, Default)]
pub(super) struct Findings {
    pub(super) obstacles: Vec<String>,
    pub(super) etcd_minors: Vec<u64>,
    pub(super) etcd_bytes: u64,
    pub(super) pause_millis: u64,
}

/// Any client may ask for a check, so checks must not take more than a fraction of the time.
struct LastCheck {
    findings: Findings,
    is_reused_until: Instant,
}

pub(crate) struct Board {
    pub(super) config: Config,
    pub(super) runtime: Runtime,
    pub(super) paths: DataDirPaths,
    pub(super) dial: Option<Arc<ClientTls>>,
    /// Empty while no program serves, and on a member that cannot switch.
    pub(super) host: OnceLock<Arc<dyn Host>>,
    pub(super) orders: Orders,
    pub(super) log: LogLimit,
    status: Mutex<Status>,
    last_check: Arc<tokio::sync::Mutex<Option<LastCheck>>>,
}

impl Board {
    pub(crate) fn new(
        config: &Config,
        runtime: &Runtime,
        dial: Option<Arc<ClientTls>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: config.clone(),
            runtime: runtime.clone(),
            paths: DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref()),
            dial,
            host: OnceLock::new(),
            orders: Orders::default(),
            log: LogLimit::new(runtime, REPEAT),
            status: Mutex::default(),
            last_check: Arc::default(),
        })
    }

    pub(super) fn status(&self) -> MutexGuard<'_, Status> {
        locked(&self.status)
    }

    /// Returns what a running member serves for the switch.
    pub(super) fn pages(self: &Arc<Self>) -> Pages {
        let is_on_trial = self.status().trial != Trial::NotBegun;
        Pages { for_peers: self.routes(), for_clients: self.client_routes(), is_on_trial }
    }

    /// Changes the ballot on the disk, and only then in the status, because peers rely on it.
    pub(super) fn record(&self, change: impl FnOnce(&mut Ballot)) -> Result<(), BootError> {
        let mut ballot = self.status().ballot.clone();
        change(&mut ballot);
        exchange::save(&*self.runtime.disk(), &self.paths, &ballot)?;
        self.status().ballot = ballot;
        Ok(())
    }

    /// Stores the member's part in a poll. After an error, the next decision asks for it again.
    pub(super) fn record_poll(&self, poll: Poll) {
        if let Err(error) = self.record(|it| it.poll = Some(poll)) {
            self.log.log("", "poll", |_, _| warn!(%error, "this member cannot vote on the switch"));
        }
    }

    /// Stores the verdict to fall back, on a member that has made no promise.
    pub(super) fn note_fallback(&self, attempt: Attempt) {
        self.status().ballot.fall_back(attempt);
        // After an error, the peers tell the next process the verdict again.
        let _ = self.record(|_| {});
    }

    /// Tells the peers that this member gives `attempt` up. Only its first reason counts.
    pub(super) fn object(&self, attempt: Attempt, reason: String) {
        let mut status = self.status();
        if !status.objects_to(attempt) {
            warn!(reason, "giving up the switch");
            status.objection = Some(Objection { attempt, reason });
        }
    }

    /// Returns the pages for peers.
    pub(crate) fn routes(self: &Arc<Self>) -> Router {
        let json = |status: &Status| serde_json::to_string(status).expect("it is a plain record");
        let board = self.clone();
        let status = move || async move { json(&board.status()) };
        let board = self.clone();
        let check = move || async move { json(&board.checked_status().await) };
        Router::new().route(STATUS_PATH, get(status)).route(CHECK_PATH, get(check))
    }

    /// Returns the pages for the command.
    pub(crate) fn client_routes(self: &Arc<Self>) -> Router {
        Origins::of(&self.config).restrict(self.routes().merge(orders::routes(self)))
    }

    async fn checked_status(self: Arc<Self>) -> Status {
        // A client that hangs up must not cancel the check, which would escape its rate limit.
        let last_check = self.last_check.clone().lock_owned().await;
        let (done, result) = oneshot::channel();
        let board = self.clone();
        let task = async move { drop(done.send(board.check(last_check).await)) };
        drop(self.runtime.spawn(Executor::Serve, "switch check", task));
        let findings = result.await.unwrap_or_default();

        let mut status = self.status().clone();
        status.obstacles.extend(findings.obstacles);
        status.etcd_minors.extend(findings.etcd_minors);
        status.etcd_bytes += findings.etcd_bytes;
        status.pause_millis += findings.pause_millis;
        status
    }

    async fn check(&self, mut last_check: OwnedMutexGuard<Option<LastCheck>>) -> Findings {
        let began = self.runtime.now();
        if let Some(last) = last_check.as_ref().filter(|it| began < it.is_reused_until) {
            return last.findings.clone();
        }
        let Some(host) = self.host.get() else { return Findings::default() };
        let mut findings = host.check(self).await;
        findings.obstacles.extend(self.obstacles_to_a_restart().await);
        let now = self.runtime.now();
        let is_reused_until = now + 3 * (now - began);
        *last_check = Some(LastCheck { findings: findings.clone(), is_reused_until });
        findings
    }

    /// Makes the next check anew, because root may have just removed an obstacle.
    pub(super) async fn forget_check(&self) {
        *self.last_check.lock().await = None;
    }

    /// Either verdict ends in a new start, for which files and addresses may be missing that the
    /// running program no longer needs.
    async fn obstacles_to_a_restart(&self) -> Vec<String> {
        let config = &self.config;
        let mut obstacles = Vec::new();
        obstacles.extend(check_config(config, &self.runtime).err().map(|it| it.to_string()));
        obstacles.extend(files_that_etcd_reads_differently(config));

        let urls = [
            &config.listen_client_urls,
            &config.listen_client_http_urls,
            &config.listen_peer_urls,
            &config.listen_metrics_urls,
        ];
        let tcp_urls = urls.into_iter().flatten().filter(|url| url.socket_path().is_none());
        for host in BTreeSet::from_iter(tcp_urls.map(Url::host)) {
            if let Err(error) = self.runtime.listen(&Address::tcp(host, 0)).await {
                obstacles.push(format!("it could not listen on {host} again: {error}"));
            }
        }
        obstacles
    }

    /// Fetches the head and the body of a peer's page.
    pub(super) async fn page(&self, url: &str, path: &str) -> Result<(String, Vec<u8>), String> {
        let (address, tls) =
            target(url, self.dial.as_ref()).map_err(|it| it.message().to_owned())?;
        let page = fetch(&self.runtime, &address, tls.as_ref(), path);
        let page = timeout(&self.runtime, PEER_TIMEOUT, page).await;
        page.unwrap_or(Err(io::ErrorKind::TimedOut.into())).map_err(|it| format!("{url}: {it}"))
    }

    /// Returns the minor version of the cluster, or else the program, of the etcd at a peer URL.
    pub(super) async fn etcd_minor(&self, url: &str) -> Option<u64> {
        let (_, body) = self.page(url, "/version").await.ok()?;
        let json: serde_json::Value = serde_json::from_slice(&body).ok()?;
        let minor = |name: &str| json[name].as_str()?.split('.').nth(1)?.parse().ok();
        minor("etcdcluster").or(minor("etcdserver"))
    }

    fn side_urls(&self, seat: &Seat) -> Vec<String> {
        let offset = self.config.switch_port_offset;
        let beside = |url: &String| Some(Url::parse(url).ok()?.beside(offset)?.to_string());
        seat.peer_urls.iter().filter_map(beside).collect()
    }

    /// Fetches the status of `seat`, whichever program has its ports, even from a copy of this one.
    pub(super) async fn ask_any_process(&self, seat: &Seat) -> Result<Status, String> {
        let mut urls = [self.side_urls(seat), seat.peer_urls.clone()];
        // Peers usually run the same program.
        if !self.status().runs_etcd {
            urls.reverse();
        }
        self.ask_at(seat, &urls.concat()).await
    }

    /// Like [`Board::ask_any_process`], but for our own seat, only this process counts.
    pub(super) async fn ask(&self, seat: &Seat) -> Result<Status, String> {
        let found = self.ask_any_process(seat).await?;
        self.unless_twin(seat, found)
    }

    fn unless_twin(&self, seat: &Seat, found: Status) -> Result<Status, String> {
        let own = self.status();
        if found.member == own.member && found.process != own.process {
            return Err(format!("{}: another process responds", seat.peer_urls.join(",")));
        }
        Ok(found)
    }

    /// Returns the first status at one of the `urls` that is from the member of `seat`.
    async fn ask_at(&self, seat: &Seat, urls: &[String]) -> Result<Status, String> {
        let cluster = self.status().cluster;
        let mut errors = Vec::new();
        for url in urls {
            match self.page(url, STATUS_PATH).await {
                Ok((_, body)) => match serde_json::from_slice::<Status>(&body) {
                    Ok(it) if it.cluster == cluster && it.member == seat.id.0 => return Ok(it),
                    _ => errors.push(format!("{url}: another process responds")),
                },
                Err(error) => errors.push(error),
            }
        }
        Err(errors.into_iter().next().unwrap_or("a URL without a port".to_owned()))
    }

    /// Asks all members once.
    pub(super) async fn survey(&self, seats: &[Seat]) -> Survey {
        let began = self.runtime.now();
        let answers = join_all(dialled(seats).map(|it| self.ask(it))).await;
        Survey::new(self, seats, answers.into_iter().flatten().collect(), began)
    }

    /// Describes each link to one of the `seats` that a switch needs and that does not work. Unlike
    /// Mainstay, etcd works with a member that no peer can dial.
    pub(super) async fn broken_links(&self, seats: &[Seat]) -> Vec<String> {
        let links = join_all(dialled(seats).map(|it| self.broken_link(it))).await;
        links.into_iter().flatten().collect()
    }

    async fn broken_link(&self, seat: &Seat) -> Option<String> {
        let pages = join_all(seat.peer_urls.iter().map(|url| self.page(url, "/version"))).await;
        let error = match pages.into_iter().reduce(Result::or)? {
            Ok(_) => {
                let found = self.ask_at(seat, &self.side_urls(seat)).await;
                found.and_then(|it| self.unless_twin(seat, it)).err()?
            }
            Err(error) => error,
        };
        let advice = "Open the port, or correct the URL with `member update`";
        Some(format!("it cannot reach {} at {error}. {advice}", seat.name))
    }
}

/// Returns the voters, and the learners that have ever started.
fn participants(seats: &[Seat]) -> impl Iterator<Item = &Seat> {
    seats.iter().filter(|it| !it.is_learner || it.has_served)
}

/// Returns the members that a survey asks. A sole member works even if its peer URL leads nowhere.
pub(super) fn dialled(seats: &[Seat]) -> impl Iterator<Item = &Seat> {
    let is_sole = participants(seats).count() == 1;
    participants(seats).filter(move |_| !is_sole)
}

/// The statuses of the members at about one time.
pub(super) struct Survey {
    pub(super) own: Status,
    pub(super) present: Vec<Status>,
    pub(super) voters: Vec<u64>,
    members: Vec<u64>,
    /// The names of the members that have not responded.
    pub(super) absent: Vec<String>,
    /// No status is older. A silent member makes a survey slow, which must not look like a delay of
    /// the others.
    began: Instant,
}

impl Survey {
    pub(super) fn new(
        board: &Board,
        seats: &[Seat],
        mut present: Vec<Status>,
        began: Instant,
    ) -> Self {
        let own = board.status().clone();
        let is_sole = participants(seats).count() == 1;
        if is_sole || present.iter().any(|it| it.member == own.member) {
            present.retain(|it| it.member != own.member);
            present.push(own.clone());
        }
        let is_absent = |seat: &&Seat| present.iter().all(|it| it.member != seat.id.0);
        Self {
            voters: seats.iter().filter(|it| !it.is_learner).map(|it| it.id.0).collect(),
            members: participants(seats).map(|it| it.id.0).collect(),
            absent: participants(seats).filter(is_absent).map(|it| it.name.clone()).collect(),
            own,
            present,
            began,
        }
    }

    pub(super) fn facts(&self, applied: Index, is_late: bool) -> Facts<'_> {
        let Self { own, present, voters, members, .. } = self;
        Facts { own, present, voters, members, applied, is_late, skips_slow_trials: false }
    }

    /// Returns `true` if a member that has taken its last step at `since` has waited long enough.
    /// Each round of a poll gets longer than the last, so that slow members stop outbidding each
    /// other.
    pub(super) fn is_late(&self, since: Instant) -> bool {
        let rounds = self.own.ballot.poll.map_or(1, |it| it.round.count().clamp(1, 8));
        self.began > since + PATIENCE * rounds as u32
    }

    /// Says why the member gives `attempt` up, if it knows of no error of its own.
    pub(super) fn reason_to_object(&self, attempt: Attempt) -> String {
        let own = &self.own;
        if own.order != Some(attempt) && own.ballot.promise().is_none() {
            "it has no order from root for this switch, or has restarted since".to_owned()
        } else if self.present.iter().any(|it| it.objects_to(attempt)) {
            "another member has given up".to_owned()
        } else if !self.absent.is_empty() {
            format!("{} did not respond", self.absent.join(", "))
        } else if !own.preparing.is_empty() {
            format!("it was still {}", own.preparing)
        } else {
            "the members did not agree on a state in time".to_owned()
        }
    }
}
