//! Runs etcd as a child on the directory of an etcd cluster, until that cluster switches.
//!
//! etcd has the member's ports, so the parent listens beside each of them, with the same TLS
//! settings. It learns etcd's state from the files, and therefore needs no credentials.
//!
//! Invariant: whatever goes wrong in the preparation, etcd keeps running. It is only killed for a
//! vote, or because the cluster has switched without it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_config::{ClusterState, Config, Url, texts};
use mainstay_identity::Seat;
use mainstay_identity::switch::{Attempt, Ballot, INDEX_GAP, Promise, Stage, Status, Step, way_in};
use mainstay_member::common::StopReason;
use mainstay_member::transport::grpc::target;
use mainstay_net::{Connections, Endpoint, Options, Serving, request, serve};
use mainstay_proto::etcdserverpb::alarm_request::AlarmAction;
use mainstay_proto::{etcdserverpb as pb, raftpb};
use mainstay_runtime::{Disk, Instant, LogLimit, Runtime, Worker, timeout};
use mainstay_store::cluster::Version;
use mainstay_store::datadir::import::{self, Import, ImportError};
use mainstay_store::datadir::live_etcd::{self, Inspection, Preparation};
use mainstay_store::datadir::{self, DataDirPaths, exchange};
use mainstay_store::machine::backup::{Outline, Pass};
use mainstay_types::{Index, Revision};
use prost::Message as _;
use tracing::{info, warn};

use super::{Board, Checker, Launcher, PATIENCE, PEER_TIMEOUT, POLL, locked, replace_advice};
use crate::start::certificates::Certificates;
use crate::start::client_ports::{Traffic, client_ports};
use crate::start::import::options;
use crate::start::ports::listen;
use crate::start::recovery::place;
use crate::start::services::http_service;
use crate::start::survey::read_etcd;
use crate::start::{StartError, check_config};

/// How often the parent looks at etcd's database. etcd commits at the same rate.
const GLANCE: Duration = Duration::from_millis(100);

/// How often it asks its peers, and converts the new rows, while no attempt is open.
const IDLE: Duration = Duration::from_secs(2);

/// The preparation rests this many times as long as it has worked, to leave etcd its disk and CPU.
const REST_FACTOR: u32 = 9;

/// The limit on connections to the parent's ports.
const CONNECTIONS_MAX: usize = 64;

/// Runs etcd if the directory needs that. Returns when Mainstay may use the directory.
///
/// # Errors
/// [`StartError::EtcdExited`] if the child has exited.
pub(in crate::start) async fn run(
    config: &Config,
    runtime: &Runtime,
    launcher: &dyn Launcher,
) -> Result<(), StartError> {
    let disk = runtime.disk();
    let paths = DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref());
    if exchange::is_pending(&*disk, &paths) {
        let _lock = datadir::lock(&*disk, &paths)?;
        exchange::resume(&*disk, &paths)?;
    }
    // The rest of the start reports any error about the directory.
    let has_etcd_data = exchange::belongs_to_etcd(&*disk, &paths).unwrap_or(false);
    let is_added =
        config.initial_cluster_state == ClusterState::Existing && !datadir::exists(&*disk, &paths);
    if !has_etcd_data && (!is_added || launcher.minors().is_empty()) {
        return Ok(());
    }
    disk.create_dir_all(&paths.member).map_err(|it| StartError::Bootstrap(it.to_string()))?;
    let _lock = datadir::lock(&*disk, &paths)?;
    let tls = Certificates::load(config, runtime);
    let board = Board::new(config, runtime, tls.as_ref().ok().and_then(|it| it.dial.clone()));
    let worker = runtime.worker("switch");
    let view = Arc::default();
    let preparation = Arc::default();
    let parent =
        Parent { config, runtime, launcher, disk, paths, board, worker, view, preparation };
    let ballot = parent.recall()?;
    match parent.choose(has_etcd_data, &ballot).await? {
        Choice::Mainstay => return Ok(()),
        Choice::Etcd { minor } => {
            parent.check_original().await?;
            parent.begin(ballot, Some(minor))?;
        }
        Choice::EndOfSwitch => parent.begin(ballot, None)?,
    }
    let ports = parent.listen(&tls).await;
    tokio::select! {
        biased;
        decided = parent.decide() => decided?,
        never = parent.prepare() => match never {},
    }
    // The peers may still need our vote, so the ports close last.
    parent.on_worker(exchange::resume).await??;
    join_all(ports.into_iter().map(|it| it.shutdown(Duration::ZERO))).await;
    info!(way_back = "mainstayctl switch --back", "switched from etcd to Mainstay");
    Ok(())
}

enum Choice {
    Mainstay,
    Etcd {
        minor: u64,
    },
    /// No fitting etcd is installed, but the member may not need one any more.
    EndOfSwitch,
}

struct Parent<'a> {
    config: &'a Config,
    runtime: &'a Runtime,
    launcher: &'a dyn Launcher,
    disk: Arc<dyn Disk>,
    paths: DataDirPaths,
    board: Arc<Board>,
    /// Does the urgent work on etcd's files, such as that of an open attempt to switch.
    worker: Worker,
    view: Arc<Mutex<View>>,
    /// `None` while etcd is stopped.
    preparation: Arc<Mutex<Option<Preparation>>>,
}

/// What the parent knows about its etcd.
#[derive(Clone, Default)]
struct View {
    outline: Option<Outline>,
    inspection: Inspection,
    /// When the log was inspected, and for which members and alarms in the database.
    inspected: Option<(Instant, String)>,
    /// Why the last step of the preparation has failed.
    obstacle: Option<String>,
}

impl Parent<'_> {
    async fn on_worker<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn Disk, &DataDirPaths) -> T + Send + 'static,
    ) -> Result<T, StartError> {
        let disk = self.disk.clone();
        let paths = self.paths.clone();
        let done = self.worker.ask(move || job(&*disk, &paths)).await;
        done.ok_or(StartError::Stopped(StopReason::Stopped))
    }

    /// Reads the ballot, and brings it into line with the files.
    fn recall(&self) -> Result<Ballot, StartError> {
        let mut ballot = exchange::ballot(&*self.disk, &self.paths)?;
        match ballot.stage {
            // An operator has deleted the barrier, so etcd may have run.
            Stage::Promised(it) if exchange::barrier(&*self.disk, &self.paths)?.is_none() => {
                ballot.refuse(it.attempt);
            }
            // An operator has put other files into `wal` and `snap`.
            Stage::Switched(_) => ballot = Ballot::default(),
            _ => {}
        }
        Ok(ballot)
    }

    async fn choose(&self, has_etcd_data: bool, ballot: &Ballot) -> Result<Choice, StartError> {
        self.look().await?;
        let View { outline, inspection, .. } = locked(&self.view).clone();
        outline.iter().try_for_each(Outline::check_version).map_err(ImportError::from)?;
        let mut version = outline.as_ref().and_then(|it| it.membership.version());
        if let Stage::Emptied { minor } = ballot.stage {
            version = version.or(Some(Version::new(3, minor, 0)));
        }
        let is_alone = inspection.seats.len() == 1
            || outline.is_some_and(|it| it.membership.members().count() == 1);
        let is_untouched = ballot.stage == Stage::Untouched;
        let is_new = !has_etcd_data || inspection.is_unused;
        if is_alone && is_untouched {
            return Ok(Choice::Mainstay);
        }
        let mut minors = BTreeSet::from_iter(self.launcher.minors());
        if !minors.is_empty() && (is_new || version.is_none()) {
            match self.version_of_peers(&inspection.seats).await {
                None if is_new && (is_untouched || !has_etcd_data) => return Ok(Choice::Mainstay),
                of_peers => version = of_peers.or(version),
            }
        }
        // Only an operator who names a single program may upgrade etcd with it.
        let wanted = version.filter(|_| self.config.etcd_programs.len() != 1).map(|it| it.minor);
        minors.retain(|it| wanted.is_none_or(|wanted| *it == wanted));
        if let [minor] = Vec::from_iter(minors)[..] {
            return Ok(Choice::Etcd { minor });
        }
        let has_voted = |it: &Ballot| matches!(it.stage, Stage::Promised(_) | Stage::Switched(_));
        let is_underway = has_voted(ballot)
            || (!is_new
                && self
                    .board
                    .survey(&inspection.seats)
                    .await
                    .present
                    .iter()
                    .any(|it| has_voted(&it.ballot)));
        // The import refuses the directory of a cluster, and names the etcd that it needs.
        Ok(if is_underway { Choice::EndOfSwitch } else { Choice::Mainstay })
    }

    /// Returns the cluster version of the peers, if some of them respond and all of those run etcd.
    async fn version_of_peers(&self, seats: &[Seat]) -> Option<Version> {
        let listed = self.config.initial_cluster.iter().flat_map(|(_, urls)| texts(urls));
        let urls = Vec::from_iter(listed.chain(seats.iter().flat_map(|it| it.peer_urls.clone())));
        let pages = join_all(urls.iter().map(|url| self.board.page(url, "/members"))).await;
        let mut version = None;
        for (url, page) in urls.iter().zip(pages) {
            let Ok((head, body)) = page else { continue };
            read_etcd(url, &head, &body)?;
            version = self.board.etcd_minor(url).await.map(|it| Version::new(3, it, 0)).or(version);
        }
        version
    }

    /// Fails if this member runs already, from another copy of the directory. etcd would not
    /// notice, and the copy would acknowledge entries in the name of the original.
    async fn check_original(&self) -> Result<(), StartError> {
        let Inspection { member, seats, .. } = locked(&self.view).inspection.clone();
        let own = seats.iter().find(|it| it.id == member && !self.config.force_new_cluster);
        let advertised = texts(&self.config.initial_advertise_peer_urls);
        // At the usual URLs, the question would only delay each start.
        match own.filter(|it| !it.is_at(&advertised)) {
            Some(seat) if self.board.ask_any_process(seat).await.is_ok() => {
                Err(StartError::Bootstrap(format!(
                    "member {:x} is already running at {}, so this directory is a copy. To try a \
                     migration, run `mainstayctl switch --check`",
                    member.0,
                    seat.peer_urls.join(",")
                )))
            }
            _ => Ok(()),
        }
    }

    /// Publishes the first status, and starts etcd unless a promise forbids that.
    fn begin(&self, mut ballot: Ballot, minor: Option<u64>) -> Result<(), StartError> {
        if ballot.stage == Stage::Untouched {
            ballot.stage = Stage::Etcd;
        }
        // etcd must start even on a full disk. A promise then fails in the same way.
        let _ = exchange::save(&*self.disk, &self.paths, &ballot);
        let index = locked(&self.view).outline.as_ref().map(|it| it.facts.index);
        let has_just_returned =
            matches!(ballot.stage, Stage::Returned(it) if index == Some(it.attempt.start()));
        let is_promised = matches!(ballot.stage, Stage::Promised(_));
        let mut status = self.board.status();
        status.ballot = ballot;
        status.etcd_minors = Vec::from_iter(minor);
        status.process = self.runtime.random_u64();
        status.runs_etcd = true;
        drop(status);
        let _ = self.board.checker.set(self.checker());
        if is_promised || minor.is_none() { Ok(()) } else { self.start_etcd(has_just_returned) }
    }

    fn checker(&self) -> Checker {
        let board = Arc::downgrade(&self.board);
        let view = self.view.clone();
        let shared = (self.config.clone(), self.paths.clone(), self.preparation.clone());
        let worker = self.worker.clone();
        Box::new(move || {
            let board = board.upgrade().expect("it calls us");
            let view = locked(&view).clone();
            let (config, paths, preparation) = shared.clone();
            let worker = worker.clone();
            Box::pin(async move {
                let mut obstacles = board.broken_links(&view.inspection.seats).await;
                let settings = check_config(&config, &board.runtime).err().map(|it| it.to_string());
                let data = worker.ask(move || {
                    view.outline.iter().try_for_each(Outline::check_stoppable)?;
                    if let Some(preparation) = &*locked(&preparation) {
                        *locked(&board.users) = preparation.rehearse()?;
                    }
                    let options = options(&config, &board.runtime);
                    live_etcd::check_memory(&*board.runtime.disk(), &paths, &options)
                });
                let data = data.await.and_then(Result::err).map(|it| it.to_string());
                let own = [settings, data, view.inspection.obstacle, view.obstacle];
                obstacles.extend(own.into_iter().flatten());
                Status { obstacles, ..Status::default() }
            })
        })
    }

    fn minor(&self) -> Result<u64, StartError> {
        self.board.status().etcd_minors.first().copied().ok_or(StartError::needs_etcd(None))
    }

    fn start_etcd(&self, is_together: bool) -> Result<(), StartError> {
        exchange::unlock_etcd(&*self.disk, &self.paths)?;
        let minor = self.minor()?;
        info!(version = format!("3.{minor}"), "running etcd until `mainstayctl switch`");
        if self.config.audit.is_some() {
            warn!("the audit log records no request while etcd runs");
        }
        let started = self.launcher.start(minor, is_together);
        started
            .map_err(|error| StartError::Bootstrap(format!("etcd cannot be started: {error}")))?;
        let options = options(self.config, self.runtime);
        let run = self.runtime.random_u64();
        *locked(&self.preparation) = Some(Preparation::new(&*self.disk, &self.paths, options, run));
        self.board.status().preparing = "starting etcd".to_owned();
        Ok(())
    }

    /// Kills etcd, and returns the name of its run. After SIGTERM, it would take seconds.
    async fn kill_etcd(&self) -> Result<u64, StartError> {
        self.launcher.kill();
        let preparation = self.preparation.clone();
        self.on_worker(move |_, _| locked(&preparation).take().map_or(0, |mut it| it.close())).await
    }

    /// Brings the view and the status up to date with etcd's files. Those of a member that is
    /// starting may not be readable yet.
    async fn look(&self) -> Result<(), StartError> {
        let Ok(outline) = live_etcd::outline(&*self.disk, &self.paths) else { return Ok(()) };
        let Outline { membership, alarms, is_downgrading, .. } = &outline;
        let key = format!("{membership:?} {alarms:?} {is_downgrading}");
        let now = self.runtime.now();
        let View { inspected, mut inspection, .. } = locked(&self.view).clone();
        let is_outdated = inspected.is_none_or(|(at, known)| {
            known != key || (inspection.obstacle.is_some() && now > at + 5 * IDLE)
        });
        if is_outdated {
            let outline = outline.clone();
            let options = options(self.config, self.runtime);
            let read = self
                .on_worker(move |disk, paths| live_etcd::inspect(disk, paths, &outline, &options));
            match read.await? {
                Ok(found) => inspection = found,
                Err(error) => inspection.obstacle = Some(error.to_string()),
            }
            locked(&self.view).inspected = Some((now, key));
        }
        let mut status = self.board.status();
        let mut view = locked(&self.view);
        status.member = inspection.member.0;
        status.cluster = inspection.cluster.0;
        status
            .places
            .entry(inspection.member.0)
            .or_insert_with(|| place(self.config, self.runtime).to_string());
        if status.attempt != outline.attempts.first().copied() {
            let lifted = status.attempt.filter(|it| !outline.attempts.contains(it));
            status.lifted = lifted.or(status.lifted);
            status.is_frozen = false;
        }
        status.attempt = outline.attempts.first().copied();
        status.etcd_bytes = outline.bytes;
        view.outline = Some(outline);
        view.inspection = inspection;
        Ok(())
    }

    /// Asks the peers and carries out the decisions, until the exchange of the files is committed.
    async fn decide(&self) -> Result<(), StartError> {
        let log = LogLimit::new(self.runtime, 15 * IDLE);
        let mut next_round = self.runtime.now();
        let mut waits_since = None;
        let began_at = locked(&self.view).outline.as_ref().map_or(0, |it| it.facts.index.0);
        let mut installed = None;
        loop {
            self.runtime.sleep(if waits_since.is_some() { POLL } else { GLANCE }).await;
            if self.launcher.has_exited() {
                return Err(StartError::EtcdExited);
            }
            self.look().await?;
            let View { outline, inspection, .. } = locked(&self.view).clone();
            let now = self.runtime.now();
            let Some(outline) = outline else { continue };
            if outline.attempts.is_empty() && waits_since.is_none() && now < next_round {
                continue;
            }
            // After a snapshot that is far ahead, etcd 3.6 and 3.7 reject all proposals until they
            // apply another entry. Clearing an alarm that does not exist gives them one.
            let index = outline.facts.index;
            if index.0 > began_at + INDEX_GAP / 2 && *installed.get_or_insert(index) == index {
                self.lift(Attempt::new(Index(0), 0)).await;
            }
            let mut round = self.board.survey(&inspection.seats).await;
            next_round = self.runtime.now() + IDLE;
            round.present.iter().for_each(|it| self.board.status().learn_places(it));
            let is_outnumbered =
                round.present.iter().filter(|it| !it.runs_etcd && it.attempt.is_none()).count()
                    > round.voters.len() / 2;
            // Equal flags give equal ids, so this etcd may have been set up again since a switch.
            round.present.retain(|it| match it.ballot.stage {
                Stage::Switched(it) => {
                    live_etcd::ends_by(&*self.disk, &self.paths, Revision(it.revision))
                }
                _ => true,
            });
            let is_late = waits_since.is_some_and(|since| now > since + PATIENCE);
            let step = way_in(&round.facts(outline.facts.index, is_late));
            let absent = round.absent(&inspection.seats);
            waits_since =
                matches!(step, Step::Wait | Step::Vote(_)).then(|| waits_since.unwrap_or(now));
            match step {
                Step::Serve | Step::Lift(_) if self.minor().is_err() => {
                    return self.minor().map(drop);
                }
                Step::Serve if is_outnumbered => log.log("", "alone", |_, _| {
                    warn!(
                        remedy = replace_advice(round.own.member),
                        "other members run Mainstay, and this etcd may have writes that they lack"
                    );
                }),
                Step::Serve | Step::Release => self.tidy(&round.own, &outline).await?,
                Step::Wait if is_late => {
                    log.log("", "", |_, _| {
                        let barrier = exchange::barrier(&*self.disk, &self.paths).ok().flatten();
                        warn!(
                            ?absent,
                            barrier = %barrier.unwrap_or_default().display(),
                            "the switch is undecided, so etcd stays stopped until more members \
                             respond. If they are lost for good, delete the barrier and restart"
                        );
                    });
                    self.runtime.sleep(5 * GLANCE).await;
                }
                Step::Wait => {}
                Step::Vote(attempt) => self.vote(attempt).await?,
                Step::Refuse(attempt) => {
                    let why = match (absent.join(", "), &round.own.preparing) {
                        (names, _) if !names.is_empty() => format!("{names} did not respond"),
                        (_, work) if !work.is_empty() => format!("it was still {work}"),
                        _ => "the members did not agree on a state".to_owned(),
                    };
                    self.refuse(attempt, why).await?;
                }
                Step::Lift(attempt) => self.lift(attempt).await,
                Step::Commit => return Ok(exchange::commit(&*self.disk, &self.paths)?),
                Step::Follow(promise) => return self.follow(promise).await,
            }
        }
    }

    /// Deletes Mainstay's old files once etcd has committed an entry after a switch back. That
    /// cannot wait, because the next rollout may remove this program.
    async fn tidy(&self, own: &Status, outline: &Outline) -> Result<(), StartError> {
        if let Stage::Returned(promise) = own.ballot.stage
            && outline.facts.index > promise.attempt.start()
            && let Err(error) = self.on_worker(exchange::delete_retired).await?
        {
            warn!(%error, "the files of Mainstay were not deleted");
        }
        Ok(())
    }

    async fn vote(&self, attempt: Attempt) -> Result<(), StartError> {
        info!(attempt = attempt.0, "stopping etcd for the switch");
        let places = self.board.status().places.clone();
        let switch = import::Switch { attempt, places, run: self.kill_etcd().await? };
        let options = options(self.config, self.runtime);
        let runtime = self.runtime.clone();
        let staged = self.on_worker(move |disk, paths| {
            let mut import = Import::open(disk, paths, options, Some(&switch))?;
            while !import.is_converted() {
                import = import.step()?;
            }
            import.stage(|| runtime.random_u64())
        });
        let promise = match staged.await? {
            Ok(promise) => promise,
            Err(error) => return self.refuse(attempt, error.to_string()).await,
        };
        let ballot =
            Ballot { stage: Stage::Promised(promise), ..self.board.status().ballot.clone() };
        exchange::save(&*self.disk, &self.paths, &ballot)?;
        self.board.status().ballot = ballot;
        info!(digest = promise.digest, revision = promise.revision, "voted for the switch");
        Ok(())
    }

    async fn refuse(&self, attempt: Attempt, why: String) -> Result<(), StartError> {
        warn!(reason = why, "giving up the switch; etcd goes on");
        let mut ballot = self.board.status().ballot.clone();
        let has_promised = matches!(ballot.stage, Stage::Promised(_));
        ballot.refuse(attempt);
        self.board.status().refusal = why;
        match exchange::save(&*self.disk, &self.paths, &ballot) {
            Ok(()) => self.board.status().ballot = ballot,
            Err(error) if has_promised => return Err(error.into()),
            // Peers must not rely on a refusal that a restart would forget.
            Err(_) => self.lift(attempt).await,
        }
        let is_stopped = locked(&self.preparation).is_none();
        if is_stopped {
            self.start_etcd(/* is_together */ true)
        } else {
            Ok(())
        }
    }

    async fn follow(&self, promise: Promise) -> Result<(), StartError> {
        warn!("the cluster has switched without this member, which now gets a copy of its state");
        self.kill_etcd().await?;
        let options = options(self.config, self.runtime);
        let runtime = self.runtime.clone();
        let followed = self.on_worker(move |disk, paths| {
            import::stage_follower(disk, paths, &options, promise, || runtime.random_u64())?;
            Ok::<_, ImportError>(exchange::commit(disk, paths)?)
        });
        Ok(followed.await??)
    }

    /// Proposes to clear the alarm in the way that a follower forwards a request: as a Raft message
    /// to a peer port. That needs no password, so it works after the command has died. A proposal
    /// may get lost, and the next decision then repeats it.
    async fn lift(&self, attempt: Attempt) {
        let Inspection { member, cluster, seats, .. } = locked(&self.view).inspection.clone();
        let action = AlarmAction::Deactivate.into();
        let alarm = pb::AlarmType::Corrupt.into();
        let command = pb::InternalRaftRequest {
            header: Some(pb::RequestHeader { id: attempt.0, ..Default::default() }),
            alarm: Some(pb::AlarmRequest { action, member_id: attempt.0, alarm }),
            ..Default::default()
        };
        let entry =
            raftpb::Entry { data: Some(command.encode_to_vec().into()), ..Default::default() };
        let version = format!("3.{}.0", self.minor().unwrap_or_default());
        let headers = format!(
            "X-Etcd-Cluster-ID: {:x}\r\nX-Server-From: {:x}\r\nX-Server-Version: {version}\r\n\
             X-Min-Cluster-Version: 3.0.0\r\n",
            cluster.0, member.0
        );
        let urls =
            seats.iter().flat_map(|it| it.peer_urls.iter().map(|url| (it.id.0, url.clone())));
        let urls = Vec::from_iter(urls);
        // Any member will do, and the one at our own URL may not be reachable from here.
        let Some((to, url)) = urls.get(self.runtime.random_u64() as usize % urls.len().max(1))
        else {
            return;
        };
        let message = Proposal { kind: PROPOSAL, to: *to, from: member.0, entries: vec![entry] };
        if let Ok((address, tls)) = target(url, self.board.dial.as_ref()) {
            let body = message.encode_to_vec();
            let sent = request(self.runtime, &address, tls.as_ref(), "POST /raft", &headers, &body);
            drop(timeout(self.runtime, PEER_TIMEOUT / 2, sent).await);
        }
    }

    /// Keeps the conversion up to date.
    async fn prepare(&self) -> Infallible {
        let log = LogLimit::new(self.runtime, 15 * IDLE);
        // A step mostly compresses, so it gets a low priority unless clients are waiting.
        let quiet = self.runtime.computer("prepare", true);
        let mut rest_factor = REST_FACTOR;
        let mut last = None::<Pass>;
        loop {
            let before = self.board.status().clone();
            let began = self.runtime.now();
            let preparation = self.preparation.clone();
            let is_readable = before.member != 0;
            let step = move || {
                locked(&preparation).as_mut().filter(|_| is_readable).map(Preparation::step)
            };
            let worker = if before.attempt.is_some() { &self.worker } else { &quiet };
            let result = worker.ask(step).await.flatten();
            if let Some(Ok((pass, is_current))) = &result {
                // Each compaction restarts the pass. If that happens before it has reached any new
                // row, the preparation would never end at this pace.
                if last.is_some_and(|it| it.converted_bytes == 0 && it.rows > pass.rows) {
                    rest_factor /= 2;
                }
                last = (!is_current).then(|| pass.clone());
            }
            let mut rest = (self.runtime.now() - began) * rest_factor;
            let error = result.as_ref().and_then(|it| it.as_ref().err()).map(ToString::to_string);
            locked(&self.view).obstacle.clone_from(&error);
            match result {
                Some(Ok((pass, true))) => {
                    let is_fit = locked(&self.view).inspection.obstacle.is_none();
                    let mut status = self.board.status();
                    status.is_frozen =
                        is_fit && before.attempt.is_some() && status.attempt == before.attempt;
                    // The rest is an election, and a pass over the index of the keys.
                    let election = self.config.election_timeout.as_millis() as u64;
                    status.preparing = String::new();
                    status.pause_millis = election + pass.rows / 1000;
                    if !before.preparing.is_empty() {
                        log.log("", "done", |_, _| info!("prepared for `mainstayctl switch`"));
                    }
                    rest = rest.max(IDLE);
                    rest_factor = REST_FACTOR;
                }
                Some(Ok((pass, false))) => {
                    let megabytes = (pass.converted_bytes + pass.reused_bytes) / 1_000_000;
                    self.board.status().preparing = format!("converting, at {megabytes} MB");
                    log.log("", "", |_, _| info!(megabytes, "converting the data of etcd"));
                    // Clients are waiting.
                    if before.attempt.is_some() {
                        rest = Duration::ZERO;
                    }
                }
                Some(Err(_)) => {
                    log.log("", "error", |_, _| warn!(error, "this member cannot switch yet"));
                    rest = 5 * IDLE;
                }
                None => rest = GLANCE,
            }
            let until = self.runtime.now() + rest.max(POLL / 5);
            while self.runtime.now() < until && self.board.status().attempt == before.attempt {
                self.runtime.sleep(POLL.min(until - self.runtime.now())).await;
            }
        }
    }

    /// Serves the status beside each of etcd's ports. It tries each port only once, because a later
    /// attempt could take it from a neighbour that is restarting.
    async fn listen(&self, tls: &Result<Certificates, StartError>) -> Vec<Serving> {
        let mut wanted: Vec<(Url, Options)> = Vec::new();
        match tls {
            Ok(tls) => {
                for url in &self.config.listen_peer_urls {
                    wanted
                        .push((url.clone(), Options::new(Endpoint::Peer, tls.peer_security(url))));
                }
                let clients = client_ports(self.config, tls).into_iter();
                let clients = clients.filter(|it| it.traffic != Traffic::Http);
                wanted.extend(clients.map(|it| (it.url.clone(), it.options(self.config))));
            }
            Err(error) => {
                warn!(%error, "this member cannot switch: Mainstay rejects its TLS files")
            }
        }
        let config = self.config;
        let mut ports = Vec::new();
        let etcds = [
            &config.listen_peer_urls,
            &config.listen_client_urls,
            &config.listen_client_http_urls,
            &config.listen_metrics_urls,
        ];
        let is_free = |url: &Url| etcds.into_iter().flatten().all(|it| it.port() != url.port());
        for (url, mut options) in wanted {
            let Some(beside) = url.beside(config.switch_port_offset).filter(is_free) else {
                continue;
            };
            options.connections = Connections::at_most(CONNECTIONS_MAX);
            match listen(self.runtime, &[beside]).await {
                Ok(mut listeners) => {
                    let service = http_service(self.runtime, self.board.routes());
                    ports.push(serve(self.runtime, listeners.remove(0), options, service));
                }
                Err(error) => warn!(%error, "this member cannot switch; see --switch-port-offset"),
            }
        }
        ports
    }
}

/// `MsgProp` in etcd's `raftpb.MessageType`.
const PROPOSAL: u64 = 2;

/// The fields of etcd's `raftpb.Message` that a proposal needs.
#[derive(prost::Message)]
struct Proposal {
    #[prost(uint64, tag = "1")]
    kind: u64,
    #[prost(uint64, tag = "2")]
    to: u64,
    #[prost(uint64, tag = "3")]
    from: u64,
    #[prost(message, repeated, tag = "7")]
    entries: Vec<raftpb::Entry>,
}
