//! Carries out `mainstayctl switch`. [`mainstay_identity::switch`] explains it, and decides.
//!
//! - [`parent`] runs etcd as a child until the cluster switches to Mainstay.
//! - [`back`] is the task of a running member that hands its state back to etcd.
//! - The [`Board`] shows this member's status to the others, and fetches theirs.

pub(super) mod back;
pub(super) mod parent;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use axum::routing::get;
use axum::{Extension, Router};
use futures_util::future::join_all;
use mainstay_config::{Config, Url};
use mainstay_identity::Seat;
use mainstay_identity::switch::{CHECK_PATH, Facts, STATUS_PATH, Status};
use mainstay_member::transport::grpc::target;
use mainstay_net::tls::ClientTls;
use mainstay_net::{ConnectionInfo, fetch};
use mainstay_runtime::{BoxFuture, Executor, Instant, Runtime, timeout};
use mainstay_store::auth::Auth;
use mainstay_types::Index;
use tokio::sync::{OwnedMutexGuard, oneshot};

/// The pause between two decisions while an attempt is open.
const POLL: Duration = Duration::from_millis(25);

/// How long an attempt waits for a member. Kubernetes' controllers exit after 10 s without writes.
const PATIENCE: Duration = Duration::from_secs(4);

const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs etcd with the settings of this process. The methods may block briefly.
pub trait Launcher: Send + Sync {
    /// Returns the minor versions of the installed programs, such as 6 for etcd 3.6.
    fn minors(&self) -> Vec<u64>;

    /// Lets a program check the settings without using them. The error is its objection.
    fn try_settings(&self, minor: u64) -> io::Result<()>;

    /// Starts the program with this minor version as a child that dies with this process.
    ///
    /// `is_together` says that the peers start at the same moment. etcd must then skip its initial
    /// corruption check, in which all members would wait 7 s for each other member.
    fn start(&self, minor: u64, is_together: bool) -> io::Result<()>;

    /// Returns `true` if the child has exited by itself.
    fn has_exited(&self) -> bool;

    /// Kills the child, if there is one, and waits until it has released its files and ports.
    fn kill(&self);
}

/// Makes the slow checks, whose results it returns in a status that is otherwise empty.
type Checker = Box<dyn Fn() -> BoxFuture<'static, Status> + Send + Sync>;

pub(super) struct Board {
    runtime: Runtime,
    dial: Option<Arc<ClientTls>>,
    port_offset: u32,
    status: Mutex<Status>,
    checker: OnceLock<Checker>,
    /// The last result of `checker`, and until when it is reused. Any client may ask for a check,
    /// so checks must not take more than a fraction of the time.
    checked: Arc<tokio::sync::Mutex<Option<(Status, Instant)>>>,
    /// The users and roles that the last check has converted.
    users: Mutex<Auth>,
}

impl Board {
    pub(super) fn new(
        config: &Config,
        runtime: &Runtime,
        dial: Option<Arc<ClientTls>>,
    ) -> Arc<Self> {
        let (status, checker, checked, users) = Default::default();
        let runtime = runtime.clone();
        let port_offset = config.switch_port_offset;
        Arc::new(Self { runtime, dial, port_offset, status, checker, checked, users })
    }

    fn status(&self) -> MutexGuard<'_, Status> {
        locked(&self.status)
    }

    pub(super) fn routes(self: &Arc<Self>) -> Router {
        let json = |status: &Status| serde_json::to_string(status).expect("it is a plain record");
        let board = self.clone();
        let checked = self.clone();
        let check = move |Extension(caller): Extension<Arc<ConnectionInfo>>| async move {
            let name = caller.identity.as_ref().map(|it| it.common_name().to_owned());
            // A client that hangs up must not cancel the check, which would escape its rate limit.
            let guard = checked.checked.clone().lock_owned().await;
            let runtime = checked.runtime.clone();
            let (done, result) = oneshot::channel();
            let task = async move { drop(done.send(checked.check(guard, name).await)) };
            drop(runtime.spawn(Executor::Serve, "switch check", task));
            json(&result.await.unwrap_or_default())
        };
        Router::new()
            .route(STATUS_PATH, get(move || async move { json(&board.status()) }))
            .route(CHECK_PATH, get(check))
    }

    async fn check(
        &self,
        mut checked: OwnedMutexGuard<Option<(Status, Instant)>>,
        caller: Option<String>,
    ) -> Status {
        let began = self.runtime.now();
        if let Some(checker) = self.checker.get()
            && checked.as_ref().is_none_or(|(_, until)| *until <= began)
        {
            let found = checker().await;
            let now = self.runtime.now();
            *checked = Some((found, now + 3 * (now - began)));
        }
        let found = checked.clone().map(|it| it.0).unwrap_or_default();
        let own = self.status().clone();
        let users = locked(&self.users);
        let has_certificate = caller.is_some();
        let caller = users.verify(&users.principal(caller.unwrap_or_default()));
        Status {
            denies_caller: has_certificate
                && users.is_enabled()
                && caller.and_then(|it| users.permits_admin(&it)).is_err(),
            obstacles: [own.obstacles, found.obstacles].concat(),
            etcd_minors: [own.etcd_minors, found.etcd_minors].concat(),
            etcd_bytes: own.etcd_bytes + found.etcd_bytes,
            pause_millis: own.pause_millis + found.pause_millis,
            ..own
        }
    }

    /// Fetches the head and the body of a peer's page.
    async fn page(&self, url: &str, path: &str) -> Result<(String, Vec<u8>), String> {
        let (address, tls) =
            target(url, self.dial.as_ref()).map_err(|it| it.message().to_owned())?;
        let page = fetch(&self.runtime, &address, tls.as_ref(), path);
        let page = timeout(&self.runtime, PEER_TIMEOUT, page).await;
        page.unwrap_or(Err(io::ErrorKind::TimedOut.into())).map_err(|it| format!("{url}: {it}"))
    }

    /// Returns the minor version of the cluster, or else the program, of the etcd at a peer URL.
    async fn etcd_minor(&self, url: &str) -> Option<u64> {
        let (_, body) = self.page(url, "/version").await.ok()?;
        let json: serde_json::Value = serde_json::from_slice(&body).ok()?;
        let minor = |name: &str| json[name].as_str()?.split('.').nth(1)?.parse().ok();
        minor("etcdcluster").or(minor("etcdserver"))
    }

    /// Fetches the status of `seat`, whichever program has its ports. Only that member counts, and
    /// for our own seat, only this process.
    async fn ask(&self, seat: &Seat) -> Result<Status, String> {
        let found = self.ask_any_process(seat).await?;
        let own = self.status();
        if found.member == own.member && found.process != own.process {
            return Err(format!("{}: another process responds", seat.peer_urls.join(",")));
        }
        Ok(found)
    }

    async fn ask_any_process(&self, seat: &Seat) -> Result<Status, String> {
        let own = self.status().clone();
        let beside =
            |url: &String| Some(Url::parse(url).ok()?.beside(self.port_offset)?.to_string());
        let mut urls = Vec::from_iter(seat.peer_urls.iter().filter_map(beside));
        urls.extend(seat.peer_urls.clone());
        // Peers usually run the same program.
        if !own.runs_etcd {
            urls.reverse();
        }
        let is_genuine = |it: &Status| (it.cluster, it.member) == (own.cluster, seat.id.0);
        let mut first_error = None;
        for url in urls {
            let page = self.page(&url, STATUS_PATH).await;
            match page.map(|(_, body)| serde_json::from_slice(&body).ok().filter(is_genuine)) {
                Ok(Some(status)) => return Ok(status),
                Ok(None) => first_error.get_or_insert(format!("{url}: another process responds")),
                Err(error) => first_error.get_or_insert(error),
            };
        }
        Err(first_error.unwrap_or_default())
    }

    async fn survey(&self, seats: &[Seat]) -> Round {
        let seats = || seats.iter().filter(|it| takes_part(it));
        let present = match seats().count() {
            // A sole member works even if its peer URL leads nowhere.
            1 => vec![self.status().clone()],
            _ => join_all(seats().map(|it| self.ask(it))).await.into_iter().flatten().collect(),
        };
        Round {
            present,
            own: self.status().clone(),
            voters: seats().filter(|it| !it.is_learner).map(|it| it.id.0).collect(),
            members: seats().map(|it| it.id.0).collect(),
        }
    }

    /// Describes each link to one of the `seats` that does not work. Unlike Mainstay, etcd works
    /// with a member that no peer can dial.
    async fn broken_links(&self, seats: &[Seat]) -> Vec<String> {
        let links = seats
            .iter()
            .filter(|it| takes_part(it) && seats.len() > 1)
            .map(|it| self.broken_link(it));
        join_all(links).await.into_iter().flatten().collect()
    }

    async fn broken_link(&self, seat: &Seat) -> Option<String> {
        let pages = join_all(seat.peer_urls.iter().map(|url| self.page(url, "/version"))).await;
        let error = match pages.into_iter().reduce(Result::or)? {
            Ok(_) => self.ask(seat).await.err()?,
            Err(error) => error,
        };
        let advice = "Open the port, or correct the URL with `member update`";
        Some(format!("it cannot reach {} at {error}. {advice}", seat.name))
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic with this lock held ends the process")
}

fn replace_advice(member: u64) -> String {
    format!(
        "if the others have empty or old disks, stop them and give them the right ones. If their \
         data is right, stop this member, keep a copy of its directory, and run `mainstayctl \
         member replace {member:x}`"
    )
}

fn takes_part(seat: &Seat) -> bool {
    !seat.is_learner || seat.has_served
}

/// The result of asking all members once.
struct Round {
    own: Status,
    present: Vec<Status>,
    voters: Vec<u64>,
    members: Vec<u64>,
}

impl Round {
    fn facts(&self, applied: Index, is_late: bool) -> Facts<'_> {
        let Self { own, present, voters, members } = self;
        Facts { own, present, voters, members, applied, is_late }
    }

    /// Returns the names of the `seats` that have not responded.
    fn absent<'a>(&self, seats: &'a [Seat]) -> Vec<&'a str> {
        let is_absent = |seat: &&Seat| self.present.iter().all(|it| it.member != seat.id.0);
        seats.iter().filter(|it| takes_part(it)).filter(is_absent).map(|it| &*it.name).collect()
    }
}
