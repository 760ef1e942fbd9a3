//! Lets a member whose WAL is lost, damaged or outdated start from nothing, under a new id.
//! `api/rejoin.rs` is the leader's side.
//!
//! A start that is killed does not continue its rejoin. The next one rejoins again, with yet
//! another id. So no id is ever used with two directories.

use std::time::Duration;

use mainstay_config::texts;
use mainstay_proto::internal::{DescribeResponse, RejoinRequest};
use mainstay_runtime::timeout;
use mainstay_store::cluster::level;
use mainstay_store::datadir::repair::{self, Finding, Record, Repair};
use mainstay_store::datadir::{self, NewMember};
use mainstay_types::{ClusterId, FormatLevel, NodeId};
use tonic::{Code, Status};
use tracing::warn;

use super::hex;
use super::recovery::{Obstacle, Recovery};
use crate::transport::grpc::client_at;

/// How long the leader may take to call back and to commit the entry.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);

impl Recovery<'_> {
    /// Makes one attempt to rejoin.
    pub(super) async fn rejoin(&mut self, reason: &str) -> Result<(), Obstacle> {
        let (disk, paths) = (&*self.runtime.disk(), &self.repairs.paths);
        let has_value =
            !matches!(self.repairs.finding(), Some(Finding::Blank | Finding::Superseded));
        let old_store_id = datadir::read_store_id(disk, paths).ok().filter(|_| has_value);
        // A wrong --wal-dir may name the WAL of another member, which may even run.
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
        let level = FormatLevel::new(leader.cluster_level.max(leader.store_level));
        if level < level::SELF_HEALING {
            return Err(Obstacle::Permanent(format!("the cluster still has format level {level}")));
        }
        level::check("cluster", level, self.config.supported_level())
            .map_err(|error| Obstacle::Permanent(error.to_string()))?;
        // After `member update`, --initial-cluster may still have the old URLs.
        let find = |urls: Vec<String>| {
            leader.members.iter().find(|it| urls.iter().any(|url| it.peer_urls.contains(url)))
        };
        let own =
            find(self.own_urls()).or_else(|| find(texts(&self.config.initial_advertise_peer_urls)));
        if let Some(owner) = owner
            && (owner.cluster_id.0 != leader.cluster_id
                || leader
                    .members
                    .iter()
                    .any(|it| it.id == owner.id.0 && it.name != self.config.name))
        {
            return Err(Obstacle::Permanent("the log belongs to another member".to_owned()));
        }
        // A disk that takes no writes would use up another id at each start.
        self.repairs.update(|_| ()).await?;
        let request = RejoinRequest {
            cluster_id: leader.cluster_id,
            name: self.config.name.clone(),
            peer_urls: own.map_or_else(|| self.own_urls(), |it| it.peer_urls.clone()),
            store_id: self.store_id,
            old_store_id: old_store_id.unwrap_or(0),
        };
        let id = self.ask_leader(url, request).await.map_err(|status| match status.code() {
            Code::FailedPrecondition => Obstacle::Permanent(status.message().to_owned()),
            _ => Obstacle::Temporary(status.message().to_owned()),
        })?;
        self.runtime.crash_point("member_replaced");
        let data_dir = self.config.data_dir.display();
        warn!(
            local_member_id = hex(id.0),
            %data_dir,
            "rejoining under a new id; if no data should be missing, check that the volume is \
             mounted"
        );
        self.make_room()?;
        let give_up = |record: &mut Record| {
            record.note(Finding::Superseded, reason);
            record.unfinished = Some(Repair::Rejoin);
        };
        self.repairs.update(give_up).await?;
        repair::quarantine_member(disk, paths, self.runtime.random_u64())?;
        drop(wal_lock);
        let cluster_id = ClusterId(leader.cluster_id);
        self.create(&NewMember { id, cluster_id, entries: Vec::new(), level })
            .map_err(|error| Obstacle::Permanent(error.to_string()))?;
        Ok(self.repaired(Repair::Rejoin, reason).await?)
    }

    /// Tells whether a peer's cluster lists this member's URL by mistake: the member has never run
    /// there, and its flags name no other member of that cluster.
    fn is_foreign(&self, peer: &DescribeResponse) -> bool {
        let own_urls = self.own_urls();
        let (own, others): (Vec<_>, Vec<_>) = peer
            .members
            .iter()
            .partition(|member| member.peer_urls.iter().any(|url| own_urls.contains(url)));
        own.iter().any(|member| member.store_id == 0 && member.client_urls.is_empty())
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
