//! Lets a member whose WAL is lost, damaged or outdated start from nothing, under a new id.
//! `api/src/grpc/rejoin.rs` is the leader's side.
//!
//! A new member with `--join` starts in the same way, in the place of the learner that an operator
//! has added for it. So it cannot form a cluster, however many such members run.
//!
//! A start that is killed does not continue its rejoin. The next one rejoins again, with yet
//! another id. So no id is ever used with two directories.

use std::time::Duration;

use mainstay_config::{ClusterState, texts};
use mainstay_member::transport::grpc::client_at;
use mainstay_proto::internal::{DescribeResponse, PeerMember, RejoinRequest};
use mainstay_runtime::timeout;
use mainstay_store::datadir::findings::{self, Finding, Record, Repair};
use mainstay_store::datadir::salvage::Loss;
use mainstay_store::datadir::{self, NewMember};
use mainstay_types::{ClusterId, FormatLevel, NodeId};
use tonic::{Code, Status};
use tracing::warn;

use super::recovery::{Obstacle, Recovery};
use super::{StartError, hex};

/// The timeout of a `Rejoin` call. In that time, the leader calls this member back to verify its
/// address, and commits the replacement.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Tells whether a member has been added, but has not yet announced itself to the cluster.
fn has_never_run(member: &PeerMember) -> bool {
    member.store_id == 0 && member.client_urls.is_empty()
}

impl Recovery<'_> {
    /// Makes one attempt to rejoin: asks the leader for a new member id, quarantines the old files,
    /// and creates an empty member. `cause` is saved in the repair record.
    pub(super) async fn rejoin(&mut self, cause: &StartError) -> Result<(), Obstacle> {
        let (disk, paths) = (&*self.runtime.disk(), &self.repairs.paths);
        // If the old directory may hold data of value, send its store id. The leader then rejects
        // the rejoin if it does not know that directory.
        let has_value =
            !matches!(self.repairs.finding(), Some(Finding::Blank | Finding::Superseded));
        let old_store_id = datadir::read_store_id(disk, paths).ok().filter(|_| has_value);
        // If there is no store id to identify the directory, read from the WAL whose it is, and
        // check that below. A wrong `--wal-dir` may point to the WAL of another member, which may
        // even be running.
        let is_unnamed =
            old_store_id.is_none() && self.repairs.finding() != Some(Finding::Superseded);
        let owner = if is_unnamed { self.identity().ok() } else { None };
        let wal_lock = disk.lock(&paths.log.join("lock"))?;
        let mut peers = self.survey(None).await?;
        peers.retain(|(_, peer)| !self.is_foreign(peer));
        let Some((url, leader)) = peers.first().filter(|(_, it)| it.leader_id == it.member_id)
        else {
            let why = "the other members have no quorum, so they may lack acknowledged writes";
            return Err(Obstacle::Temporary(why.to_owned()));
        };
        let [cluster, store] = [leader.cluster_level, leader.store_level].map(FormatLevel::new);
        let level = super::new_member::initial_level(cluster, store, self.config)
            .map_err(Obstacle::Permanent)?;
        // Find this member in the leader's list. Try the advertised URLs too, because
        // `--initial-cluster` may be outdated after `member update`.
        let find = |urls: Vec<String>| {
            leader.members.iter().find(|it| urls.iter().any(|url| it.peer_urls.contains(url)))
        };
        let own =
            find(self.own_urls()).or_else(|| find(texts(&self.config.initial_advertise_peer_urls)));
        if self.config.join && own.is_none() {
            let (name, urls) = (&self.config.name, self.own_urls().join(","));
            return Err(Obstacle::Temporary(format!(
                "the cluster does not list this member; to add it, run `mainstayctl member add \
                 {name} --learner --peer-urls={urls}`"
            )));
        }
        // `new_member` may have heard only from peers that missed this member's replacement. Its
        // next attempt asks the leader too, and keeps the id that the operator needs to promote it.
        let can_join = matches!(cause, StartError::Known(_))
            && self.config.initial_cluster_state == ClusterState::Existing
            && self.named.contains(url);
        if can_join && own.is_some_and(has_never_run) {
            let why = "this member has been added again, and is about to join";
            return Err(Obstacle::Temporary(why.to_owned()));
        }
        let is_new = self.config.join && own.is_some_and(|it| it.client_urls.is_empty());
        if let Some(owner) = owner
            && (owner.cluster_id.0 != leader.cluster_id
                || leader
                    .members
                    .iter()
                    .any(|it| it.id == owner.id.0 && it.name != self.config.name))
        {
            return Err(Obstacle::Permanent("the log belongs to another member".to_owned()));
        }
        // Rewrite the record unchanged to test that the disk is writable. Otherwise, each start
        // would use up a member id and then fail.
        self.repairs.update(|_| ()).await?;
        let request = RejoinRequest {
            cluster_id: leader.cluster_id,
            name: self.config.name.clone(),
            peer_urls: own.map_or_else(|| self.own_urls(), |it| it.peer_urls.clone()),
            store_id: self.store_id,
            old_store_id: old_store_id.unwrap_or(0),
            wants_vote: self.config.join && !self.config.read_replica,
        };
        let id = self.ask_leader(url, request).await.map_err(|status| match status.code() {
            Code::FailedPrecondition => Obstacle::Permanent(status.message().to_owned()),
            _ => Obstacle::Temporary(status.message().to_owned()),
        })?;
        self.runtime.crash_point("member_replaced");
        let data_dir = self.config.data_dir.display();
        if !is_new {
            warn!(
                local_member_id = hex(id.0),
                %data_dir,
                "rejoining under a new id; if no data should be missing, check that the volume is \
                 mounted"
            );
        }
        self.make_room()?;
        let reason = &cause.to_string();
        let give_up = |record: &mut Record| {
            record.note(Finding::Superseded, reason);
            record.unfinished = Some(Repair::Rejoin);
        };
        self.repairs.update(give_up).await?;
        findings::quarantine_member(disk, paths, self.runtime.random_u64())?;
        drop(wal_lock);
        let cluster_id = ClusterId(leader.cluster_id);
        self.create(&NewMember { id, cluster_id, entries: Vec::new(), level })
            .map_err(|error| Obstacle::Permanent(error.to_string()))?;
        if is_new {
            // A new member has lost nothing, so do not count a repair, which could trigger alerts.
            return Ok(self.repairs.update(|record| record.finding = None).await?);
        }
        Ok(self.repaired(Repair::Rejoin, reason).await?)
    }

    /// Checks whether the member `id` was removed, and an operator has since added a new member
    /// with the same URLs. If so, marks this data directory as obsolete.
    ///
    /// # Errors
    /// In that case, returns an error that makes the caller rejoin as the new member.
    pub(super) async fn check_not_added_again(&mut self, id: NodeId) -> Result<(), StartError> {
        let (peers, urls) = (self.survey(Some(id)).await.unwrap_or_default(), self.own_urls());
        let is_vacant = |it: &PeerMember| it.store_id == 0 && it.peer_urls == urls;
        if !peers.iter().any(|(_, it)| it.is_subject_removed && it.members.iter().any(is_vacant)) {
            return Ok(());
        }
        let reason = "this member was removed, and has been added again";
        // A write error can be ignored here, because the rejoin then fails too.
        let _ = self.repairs.update(|record| record.note(Finding::Superseded, reason)).await;
        Err(StartError::Recorded(Loss::Promises, reason.to_owned()))
    }

    /// Tells whether a peer's cluster lists this member's URL by mistake: the member has never run
    /// there, and its flags name no other member of that cluster.
    fn is_foreign(&self, peer: &DescribeResponse) -> bool {
        let own_urls = self.own_urls();
        let (own, others): (Vec<_>, Vec<_>) = peer
            .members
            .iter()
            .partition(|member| member.peer_urls.iter().any(|url| own_urls.contains(url)));
        own.into_iter().any(has_never_run)
            && !others
                .iter()
                .flat_map(|member| &member.peer_urls)
                .any(|url| self.named.contains(url))
    }

    async fn ask_leader(&self, url: &str, request: RejoinRequest) -> Result<NodeId, Status> {
        let mut client = client_at(self.runtime, url, self.repairs.tls.as_ref())?;
        let response = timeout(self.runtime, REJOIN_TIMEOUT, client.rejoin(request)).await;
        let response =
            response.map_err(|_| Status::unavailable("the leader does not respond"))??;
        Ok(NodeId(response.into_inner().member_id))
    }
}
