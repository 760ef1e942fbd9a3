//! The steps that create a member: a bootstrap, a join, and a rejoin under a new id.
//! `peer/src/rejoin.rs` is the leader's side of the last one.
//!
//! All of them first record the store id of the new directory, and clear that record before the
//! member runs. A step that is interrupted, or fails on a full disk, is therefore repeated with the
//! same ids, and no member id is ever used with two directories.

use std::path::PathBuf;
use std::time::Duration;

use mainstay_config::{Config, texts};
use mainstay_datadir::findings::{Finding, Record, Repair};
use mainstay_datadir::quarantine::{self, Tag};
use mainstay_datadir::rebuild::{self, LogOutline};
use mainstay_datadir::{self as datadir, BootError, NewMember, replay, report};
use mainstay_identity::{Founding, Report};
use mainstay_peer::transport::client_at;
use mainstay_proto::internal::RejoinRequest;
use mainstay_repair_state::Observed;
use mainstay_runtime::timeout;
use mainstay_storage::generations;
use mainstay_store::cluster::identity::bootstrap_member_id;
use mainstay_store::cluster::level::{self, UnsupportedLevel};
use mainstay_store::machine::{Machine, MachineOptions, bootstrap_entries};
use mainstay_types::{FormatLevel, HistoryName, LogPosition, NodeId, StoreId};
use tonic::{Code, Status};
use tracing::{info, warn};

use super::discovery;
use crate::recovery::{Obstacle, Recovery};
use crate::{StartError, hex};

/// The timeout of a `Rejoin` call. In that time, the leader calls this member back to verify its
/// address, and commits the replacement.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The initial members, each with its name and its peer URLs.
pub(crate) type Initial = Vec<(String, Vec<String>)>;

/// Returns the members in `--initial-cluster`.
pub(crate) fn initial_members(config: &Config) -> Initial {
    // With DNS discovery, leave all names empty. Members do not know each other's names, but must
    // write identical bootstrap entries. Each publishes its name later.
    let name = |name: &String| if config.discovery_srv.is_empty() { name } else { "" }.to_owned();
    config.initial_cluster.iter().map(|(it, urls)| (name(it), texts(urls))).collect()
}

/// Returns the ids that a bootstrap of `initial` gives, or `None` if the flags allow none.
pub(crate) fn founding(config: &Config, initial: &Initial) -> Option<Founding> {
    let token = &config.initial_cluster_token;
    let own = bootstrap_member_id(&texts(config.initial_self()?), token);
    let (cluster, conf, _) = bootstrap_entries(initial, token).ok()?;
    Some(Founding { cluster, own, members: conf.voters.into_iter().collect() })
}

impl Recovery<'_> {
    /// Creates the member that the flags describe. `peer` has already begun that cluster.
    pub(crate) async fn bootstrap(
        &mut self,
        own: &Report,
        peer: Option<&Report>,
    ) -> Result<(), Obstacle> {
        let config = self.config;
        let token = &self.config.initial_cluster_token;
        let id = bootstrap_member_id(&texts(config.initial_self().unwrap_or_default()), token);
        if let Some(settings) = &config.discovery
            && self.initial.is_empty()
        {
            // The other members are known only now, so decide again after they were asked.
            let found = discovery::join(self.runtime, settings, id, &config.cluster_text()).await?;
            self.initial = found.into_iter().map(|urls| (String::new(), texts(&urls))).collect();
            self.settings.listed = self.initial.iter().map(|(_, urls)| urls.clone()).collect();
            self.settings.founding = founding(config, &self.initial);
            return Ok(());
        }
        let (cluster_id, _, entries) =
            bootstrap_entries(&self.initial, token).map_err(StartError::Bootstrap)?;
        if let Some(peer) = peer {
            check_level(peer, config)?;
        }
        self.reserve_store(None).await?;
        self.create(&NewMember { id, cluster_id, entries }, own, None, None).await
    }

    /// Creates an empty cluster of only this member, which the others then rejoin.
    pub(crate) async fn bootstrap_alone(
        &mut self,
        own: &Report,
        origin: HistoryName,
    ) -> Result<(), Obstacle> {
        let urls = self.own_urls();
        let token = format!("{origin}");
        let id = bootstrap_member_id(&urls, &token);
        let (cluster_id, _, entries) =
            bootstrap_entries(&[(self.config.name.clone(), urls)], &token)
                .map_err(StartError::Bootstrap)?;
        self.reserve_store(None).await?;
        let member = NewMember { id, cluster_id, entries };
        self.create(&member, own, None, Some(origin)).await
    }

    /// Creates a member with the unused id that `peer` lists for it.
    pub(crate) async fn join(&mut self, own: &Report, peer: &Report) -> Result<(), Obstacle> {
        let id = peer.seat_at(&own.peer_urls).expect("the peer has a vacancy").id;
        check_level(peer, self.config)?;
        self.reserve_store(None).await?;
        let member = NewMember { id, cluster_id: peer.cluster, entries: Vec::new() };
        self.create(&member, own, Some(peer), peer.origin).await
    }

    /// Asks `leader` for a new member id, and creates a member with it. `cause` is what made the
    /// repair necessary. A new member, which has lost nothing, has none.
    pub(crate) async fn rejoin(
        &mut self,
        own: &Report,
        leader: &Report,
        cause: Option<&str>,
    ) -> Result<(), Obstacle> {
        check_level(leader, self.config)?;
        let seat = leader.seat_at(&own.peer_urls);
        let store = self.reserve_store(Some(leader)).await?;
        let is_promoted = own.order.is_some() || self.settings.intent.wants_promotion();
        let request = RejoinRequest {
            cluster_id: leader.cluster.0,
            name: self.config.name.clone(),
            peer_urls: seat.map_or_else(|| self.own_urls(), |it| it.peer_urls.clone()),
            store_id: store.0,
            wants_vote: is_promoted && !self.config.read_replica,
            is_ordered: own.order.is_some(),
        };
        let response = self.ask_leader(&leader.url, request).await;
        let id = response.map_err(|status| match status.code() {
            Code::FailedPrecondition => Obstacle::Permanent(status.message().to_owned()),
            _ => Obstacle::Temporary(status.message().to_owned()),
        })?;
        self.runtime.crash_point("member_replaced");
        if cause.is_some() {
            let data_dir = self.config.data_dir.display();
            warn!(local_member_id = hex(id.0), %data_dir, "rejoining under a new id");
        }

        let begin = |record: &mut Record| {
            record.unfinished = Some(Repair::Rejoin);
            record.reason = cause.unwrap_or_default().to_owned();
        };
        self.repairs.update(begin).await?;
        let member = NewMember { id, cluster_id: leader.cluster, entries: Vec::new() };
        self.create(&member, own, Some(leader), leader.origin).await
    }

    async fn ask_leader(&self, url: &str, request: RejoinRequest) -> Result<NodeId, Status> {
        let mut client = client_at(self.runtime, url, self.tls.as_ref())?;
        let response = timeout(self.runtime, REJOIN_TIMEOUT, client.rejoin(request)).await;
        let response =
            response.map_err(|_| Status::unavailable("the leader does not respond"))??;
        Ok(NodeId(response.into_inner().member_id))
    }

    /// Records the store id of the directory to create. A rejoin through `leader` keeps the one of
    /// an earlier attempt. The write also proves that the disk works, before an id is spent.
    async fn reserve_store(&self, leader: Option<&Report>) -> std::io::Result<StoreId> {
        let earlier = StoreId::new(self.repairs.record().new_store);
        let seats = leader.map_or(&[][..], |it| &it.seats);
        let earlier_seat = seats.iter().find(|seat| earlier.is_some() && seat.store == earlier);
        // Only a cluster that remembers the earlier attempt still has what it had back then.
        if earlier_seat.is_none() {
            quarantine::revoke_pending_proofs(&*self.runtime.disk(), &self.repairs.paths)?;
        }

        let store = match (earlier, leader) {
            (Some(store), Some(leader)) if !is_spent(store, leader) => store,
            _ => StoreId(self.runtime.random_u64().max(1)),
        };
        self.repairs.update(|record| record.new_store = store.0).await?;
        Ok(store)
    }

    /// Quarantines the files that `own` describes, and writes those of `member`. The old files may
    /// be deleted later only if `peer` proves that its cluster contains them.
    ///
    /// Files with writes stay in use until the state of `peer` has arrived. If that peer is lost or
    /// rolled back meanwhile, they may be the last copy.
    async fn create(
        &mut self,
        member: &NewMember,
        own: &Report,
        peer: Option<&Report>,
        origin: Option<HistoryName>,
    ) -> Result<(), Obstacle> {
        let has_writes = own.history.as_ref().is_some_and(|it| it.writes > 0);
        let fetched = match peer {
            Some(peer) if has_writes => Some(self.fetch_state(member, own, peer).await?),
            _ => None,
        };
        self.give_up_files(own, peer, fetched.as_ref(), origin).await?;
        self.write_files(member, /* has_store */ fetched.is_some())?;

        if !own.holds.is_blank() {
            // NB: Withdraw the report before the order ends. The history that is given up may have
            // replaced the chosen member, which would believe that and retire.
            self.repairs.observe(Observed::default());
        }
        self.settings.is_new = true;
        self.identity = None;
        Ok(())
    }

    /// Copies the state of `peer` for `member` into a new generation of the store, beside the files
    /// that `own` describes.
    async fn fetch_state(
        &mut self,
        member: &NewMember,
        own: &Report,
        peer: &Report,
    ) -> Result<Fetched, Obstacle> {
        self.answer_probes();
        if let Some(fetched) = self.fetched_earlier(member, own) {
            return Ok(fetched);
        }
        // The disk may have no room for a third store, so delete the copy of an earlier attempt.
        let _ = generations::current(&*self.runtime.disk(), &self.repairs.paths.stores);

        let cluster_id = member.cluster_id;
        let outline = LogOutline { id: member.id, cluster_id, base: LogPosition::default() };
        let storage = self.copy_from(&[peer], &outline).await?;
        let dir = storage.dir();
        let machine =
            Machine::open(storage, MachineOptions { cluster_id }).map_err(BootError::from)?;
        let state = report::of_state(&machine.reader());
        let copy = Report { holds: peer.holds, origin: peer.origin, ..state };
        replay::close(machine);
        self.runtime.crash_point("copy_complete");

        if let Some(objection) = self.objection_to(&copy, own) {
            self.runtime.disk().remove_dir_all(&dir)?;
            return Err(Obstacle::Temporary(objection.to_owned()));
        }
        Ok(Fetched { dir, report: copy, is_resumed: false })
    }

    /// Returns the copy for `member` if an interrupted attempt has already made it the current
    /// store.
    fn fetched_earlier(&self, member: &NewMember, own: &Report) -> Option<Fetched> {
        let dir = generations::peek(&*self.runtime.disk(), &self.repairs.paths.stores).ok()??;
        let store = StoreId(self.repairs.record().new_store);
        if own.seat(member.id)?.store != Some(store) {
            return None;
        }
        // `own` describes the copy, so it proves nothing about the old files that are left.
        let report = Report { history: None, ..own.clone() };
        Some(Fetched { dir, report, is_resumed: true })
    }

    /// Says why `copy` must not replace the files that `own` describes. The transfer may have taken
    /// minutes, and another process may have sent it than the one whose report we have.
    fn objection_to(&self, copy: &Report, own: &Report) -> Option<&'static str> {
        if self.repairs.record().order != own.order {
            Some("`recover` has given another order")
        } else if own.order.is_none() && own.has_writes_beyond(copy) {
            Some("the copy of a peer lacks writes that this member has")
        } else {
            None
        }
    }

    /// Records that the files that `own` describes must never vote again, and moves them into the
    /// quarantine. A `fetched` store takes their place.
    async fn give_up_files(
        &self,
        own: &Report,
        peer: Option<&Report>,
        fetched: Option<&Fetched>,
        origin: Option<HistoryName>,
    ) -> Result<(), Obstacle> {
        let disk = &*self.runtime.disk();
        let paths = &self.repairs.paths;
        let has_files = !own.holds.is_blank();
        // A wrong `--wal-dir` may be that of a running member, which holds this lock.
        let has_log = has_files && disk.exists(&paths.log);
        let _log_lock = if has_log { Some(disk.lock(&paths.log.join("lock"))?) } else { None };

        let give_up = |record: &mut Record| {
            let reason = record.reason.clone();
            if has_files {
                record.note(Finding::LostPromises, &reason);
            }
            record.origin = origin.unwrap_or_default().0;
        };
        self.repairs.update(give_up).await?;

        let successor = fetched.map(|it| &it.report).or(peer);
        let is_contained = successor.is_some_and(|it| it.contains(own));
        // Any cluster contains a blank directory, which says nothing about its quarantine.
        let older_proofs_hold = is_contained && own.history.is_some();
        // The first attempt has already revoked them, and may have added one of its own.
        let is_resumed = fetched.is_some_and(|it| it.is_resumed);
        if !older_proofs_hold && !is_resumed {
            quarantine::revoke_proofs(disk, paths)?;
        }

        let tag = Tag::new(self.runtime, own.revision, is_contained);
        if let Some(Fetched { dir, report, .. }) = fetched {
            let continues = !own.has_forked_from(report) && !own.has_writes_beyond(report);
            rebuild::switch_without_log(disk, paths, dir, tag, continues)?;
        } else if has_files {
            quarantine::move_member(disk, paths, tag)?;
        }
        Ok(())
    }

    /// Writes the log and the id of `member`, and an empty store unless it `has_store`.
    fn write_files(&self, member: &NewMember, has_store: bool) -> Result<(), Obstacle> {
        info!(data_dir = %self.config.data_dir.display(), "Initialize and start etcd server");
        let runtime = self.runtime;
        let disk = &*runtime.disk();
        let paths = &self.repairs.paths;
        // The first "random" number becomes the store id, which was chosen in advance.
        let mut store_id = Some(self.repairs.record().new_store);
        let random = || store_id.take().unwrap_or_else(|| runtime.random_u64());
        let crash_point = |name| runtime.crash_point(name);
        let create = if has_store { datadir::create_around_store } else { datadir::create };
        let created = create(disk, paths, member, self.log_options, random, crash_point);
        // A member that has a place in a cluster waits for room. A new one reports the error.
        created.map_err(|error| match self.repairs.record().unfinished {
            Some(_) => Obstacle::Temporary(error.to_string()),
            None => error.into(),
        })?;

        let cluster_id = hex(member.cluster_id.0);
        let local_member_id = hex(member.id.0);
        info!(cluster_id, local_member_id, "starting local member");
        Ok(())
    }

    /// Ends the creation of a member whose files are complete, even if that was in an earlier
    /// start.
    pub(crate) async fn end_creation(&self) -> std::io::Result<()> {
        let now = self.runtime.wall().as_secs();
        self.repairs.update(|record| *record = record_of_new_member(record.clone(), now)).await?;
        rebuild::end_request(&*self.runtime.disk(), &self.repairs.paths)
    }
}

/// A peer's state in a new generation of the store.
struct Fetched {
    dir: PathBuf,
    /// What the copy holds.
    report: Report,
    /// Whether an earlier attempt has already put it in the place of the old store.
    is_resumed: bool,
}

/// Returns `true` if the learner with `store` has been promoted or replaced, so that it must not
/// begin again with an empty log.
fn is_spent(store: StoreId, leader: &Report) -> bool {
    let is_promoted = leader.voters().any(|seat| seat.store == Some(store));
    let is_replaced = leader.replaced.iter().any(|(_, replaced)| *replaced == store);
    is_promoted || is_replaced
}

/// Returns what a member that was created at `now` keeps of the `old` record: the facts about its
/// machine and its new cluster, and nothing about the old files.
fn record_of_new_member(mut old: Record, now: u64) -> Record {
    // A member without a reason has lost nothing, and counting a repair could trigger alerts.
    if let Some(repair) = old.unfinished
        && !old.reason.is_empty()
    {
        old.count(repair, &old.reason.clone(), now);
    }
    Record {
        reason: old.reason,
        unfinished: old.unfinished,
        counts: old.counts,
        times: old.times,
        origin: old.origin,
        recovered: if old.order.is_some() { now } else { old.recovered },
        ..Record::default()
    }
}

/// Checks that this member supports the format level of the cluster of `peer`.
fn check_level(peer: &Report, config: &Config) -> Result<(), StartError> {
    // A cluster that has no level yet will get that of its stores.
    let checked = if peer.store_level < FormatLevel::OLDEST {
        Err(UnsupportedLevel::TooOld(peer.store_level))
    } else {
        level::check(peer.cluster_level, config.supported_level())
    };
    checked.map_err(|error| StartError::Bootstrap(error.to_string()))
}
