//! Operator actions that we treat as faults: membership changes, maintenance and graceful restarts.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use checker::op::{self, Operation};
use harness::Channel;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::cluster_client::ClusterClient;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;

use super::Nemesis;
use crate::client::DEADLINE;
use crate::fault::Fault;
use crate::load::eventually;
use crate::members::{Members, name};
use crate::outcome::Broken;

impl Nemesis<'_> {
    /// Stops a member with SIGTERM, restarts it, and waits for the cluster to recover.
    pub(super) async fn restart_gracefully(&mut self, place: usize) -> Result<()> {
        self.check_processes()?;
        if let Some(mut process) = self.members.processes[place].take() {
            process.stop(Duration::from_secs(20)).await;
        }
        self.recover().await
    }

    pub(super) async fn move_member(&mut self, victim: usize) -> Result<()> {
        let new = self.members.vacant.take().expect("there is a spare place between episodes");
        change(self.members, new, Goal::Learner).await?;
        join(self.members, new, Goal::Voter).await?;
        change(self.members, victim, Goal::Removed).await?;
        // Leave the removed member running for a moment, so that clients can still reach it.
        self.sleep(500..1_500).await;
        self.members.kill(victim);
        self.members.vacant = Some(victim);
        Ok(())
    }

    pub(super) async fn replace_member(&mut self, victim: usize) -> Result<()> {
        self.kill(&[victim])?;
        change(self.members, victim, Goal::Removed).await?;
        change(self.members, victim, Goal::Voter).await?;
        join(self.members, victim, Goal::Voter).await
    }

    pub(super) async fn use_read_replica(&mut self, voters: &[usize]) -> Result<()> {
        let replica = self.members.vacant.take().expect("there is a spare place between episodes");
        change(self.members, replica, Goal::Learner).await?;
        join(self.members, replica, Goal::Learner).await?;
        self.sleep(1_500..3_000).await;
        self.set_links(Fault::Halves, &[&[replica], voters].concat());
        self.sleep(2_500..5_000).await;
        self.heal().await?;
        self.recover().await?;
        self.kill(&[replica])?;
        self.sleep(500..1_500).await;
        self.recover().await?;
        self.sleep(500..1_500).await;
        change(self.members, replica, Goal::Removed).await?;
        self.members.kill(replica);
        self.members.vacant = Some(replica);
        Ok(())
    }

    /// Compacts up to the latest write. Gives up after three attempts, because a concurrent
    /// partition may make it fail.
    pub(super) async fn compact(&mut self) {
        for _ in 0..3 {
            let Some(revision) = self.client.recorder.written_since(Duration::ZERO) else { return };
            let compact = Operation::Compact(op::Compact { revision, physical: true });
            if self.client.run(compact).await.is_some() {
                return;
            }
        }
    }

    pub(super) async fn defragment(&self, places: &[usize]) -> Result<()> {
        for place in places {
            let done = eventually(async || {
                let channel = self.members.plans[*place].endpoint.connect(DEADLINE).await?;
                Ok(MaintenanceClient::new(channel).defragment(pb::DefragmentRequest {}).await?)
            });
            done.await.context(Broken("defragment"))?;
        }
        Ok(())
    }

    pub(super) async fn rotate_certificates(&mut self, places: &[usize]) -> Result<()> {
        for place in places {
            let new = self.members.issue_certificate(*place)?;
            let presented = eventually(async || {
                let presented = self.members.plans[*place].endpoint.certificate().await?;
                ensure!(presented == new, "{} presents its old certificate", name(*place));
                Ok(())
            });
            presented.await.context(Broken("certificates"))?;
        }
        // Restart a member to force new peer connections, which use the new certificates.
        self.restart_gracefully(places[0]).await
    }
}

/// What the member at a place should become.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Goal {
    Learner,
    Voter,
    Removed,
}

/// Starts a member that has been added, and waits until it serves in the role `goal`.
async fn join(members: &mut Members, place: usize, goal: Goal) -> Result<()> {
    members.join(place)?;
    let joined = eventually(async || {
        // A new etcd member exits if the peer that it contacts hasn't applied its addition yet.
        if let Some(ended) = members.processes[place].take_if(|process| !process.runs()) {
            println!("while joining, {} has ended:\n{}", name(place), ended.log_tail());
            members.restart(place)?;
        }
        try_change(members, place, goal).await?;
        ensure!(members.plans[place].is_ready().await, "{} does not serve", name(place));
        Ok(())
    });
    joined.await.context(Broken("membership"))
}

async fn change(members: &Members, place: usize, goal: Goal) -> Result<()> {
    let changed = eventually(async || try_change(members, place, goal).await).await;
    changed
        .context(format!("{} does not become {goal:?}", name(place)))
        .context(Broken("membership"))
}

/// Makes one attempt to reach `goal`. We list the members first, because an earlier attempt that
/// timed out may have succeeded.
async fn try_change(members: &Members, place: usize, goal: Goal) -> Result<()> {
    let mut cluster = other_member(members, place).await?;
    let url = &members.plans[place].peer_url;
    let list =
        cluster.member_list(pb::MemberListRequest { linearizable: true }).await?.into_inner();
    match (list.members.iter().find(|member| member.peer_urls.contains(url)), goal) {
        (None, Goal::Learner | Goal::Voter) => {
            let is_learner = goal == Goal::Learner;
            cluster
                .member_add(pb::MemberAddRequest { peer_urls: vec![url.clone()], is_learner })
                .await?;
        }
        (Some(member), Goal::Voter) if member.is_learner => {
            cluster.member_promote(pb::MemberPromoteRequest { id: member.id }).await?;
        }
        (Some(member), Goal::Removed) => {
            cluster.member_remove(pb::MemberRemoveRequest { id: member.id }).await?;
        }
        _ => {}
    }
    Ok(())
}

async fn other_member(members: &Members, place: usize) -> Result<ClusterClient<Channel>> {
    let others: Vec<_> = members.places().into_iter().filter(|other| *other != place).collect();
    let endpoint = &members.plans[others[rand::random_range(0..others.len())]].endpoint;
    Ok(ClusterClient::new(endpoint.connect(DEADLINE).await?))
}
