//! The bystander cluster and the copy of a drill. Neither they nor our cluster may be harmed by the
//! other side (promise A). Each harm that we see goes into `Site::harms`.

use std::time::Duration;

use anyhow::Result;
use operator::{Action, Flag, Likeness, Rehearsal};
use tokio::time::sleep;

use super::clients::{Clients, Service, retry};
use super::machine::{Machine, Settings, peer_url};
use super::site::{Site, status};
use super::tool;
use crate::hosts::Network;
use crate::store::Store;

/// The hosts after those of the second cluster: two for the bystanders, and one for the drill.
pub(super) const OUTSIDER_HOSTS: usize = 3;

/// How long a cluster that is left alone may take to respond, which includes its first election.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// The label of the writes to an [`Outsider`].
const OWN_WRITES: &str = "its own writes";

/// A cluster that is not ours.
pub(super) struct Outsider<'a> {
    title: &'static str,
    /// The first machine of the bystander cluster has the host of the member that lent it.
    machines: Vec<Machine<'a>>,
    /// The ID of the member on each machine. Empty until the first check.
    member_ids: Vec<u64>,
    clients: Clients,
}

impl<'a> Outsider<'a> {
    fn new(title: &'static str, machines: Vec<Machine<'a>>) -> Self {
        Self { title, machines, member_ids: Vec::new(), clients: Clients::default() }
    }

    async fn write(&self, host: usize) -> Result<()> {
        retry(OUTAGE_MAX, || self.clients.write(host, OWN_WRITES)).await
    }

    /// Checks that each member serves the cluster's writes, under the ID that it had before.
    async fn check(&mut self) -> Result<(), String> {
        let title = self.title;
        let mut member_ids = Vec::new();
        for host in self.machines.iter().map(|it| it.host) {
            let silent = |_| format!("a member of {title} does not serve");
            let view = retry(OUTAGE_MAX, || self.clients.read(host, "")).await.map_err(silent)?;
            if view.missing.contains(OWN_WRITES) {
                return Err(format!("a member of {title} serves other data"));
            }
            member_ids.push(retry(OUTAGE_MAX, || status(host)).await.map_err(silent)?.id);
        }
        if !self.member_ids.is_empty() && self.member_ids != member_ids {
            return Err(format!("a member of {title} has a new ID"));
        }
        self.member_ids = member_ids;
        Ok(())
    }
}

impl Site<'_> {
    /// Returns the member whose machine the bystander cluster has.
    pub(super) fn lent(&self) -> Option<usize> {
        self.bystander.as_ref().map(|it| it.machines[0].host)
    }

    pub(super) fn drill_host(&self) -> usize {
        2 * self.machines.len() + 3
    }

    /// Returns `true` if the precondition of [`Action::Bystander`] holds.
    pub(super) fn can_lend(&self, member: usize) -> bool {
        let machine = &self.machines[member];
        self.bystander.is_none()
            && self.duplicate.is_none()
            && machine.data() == self.own_volumes[member]
            && machine.settings.are_correct()
            && !machine.is_full()
            && !self.cut_off.contains(&member)
    }

    /// Executes [`Action::Bystander`]. The new member gets the host of `lent`, and new disks.
    pub(super) async fn start_bystander(&mut self, lent: usize, likeness: Likeness) -> Result<()> {
        let size = self.machines.len();
        let ours = &mut self.machines[lent];
        ours.is_stopped = true;
        ours.kill();
        ours.wipe()?;

        let hosts = [lent, 2 * size + 1, 2 * size + 2];
        let members = match likeness {
            Likeness::Twin => [0, 1, 2].map(|it| (lent + it) % size.max(3)),
            Likeness::Unrelated => [10, 11, 12],
        };
        let mut listed = vec![None; 13];
        for (member, host) in members.into_iter().zip(hosts) {
            listed[member] = Some(host);
        }
        let mut machines = Vec::new();
        for (member, host) in members.into_iter().zip(hosts) {
            let mut settings = Settings::founder(member, listed.clone());
            if likeness == Likeness::Unrelated {
                settings.mistakes.push(Flag::OtherToken);
            }
            machines.push(Machine::create(self.job, host, settings)?);
        }
        machines[0].start()?;
        sleep(Action::DELAY).await;
        machines.iter_mut().try_for_each(Machine::start)?;

        let mut bystander = Outsider::new("the bystander cluster", machines);
        if bystander.write(hosts[1]).await.is_err() {
            self.harms.push("the bystander cluster does not begin".to_owned());
        }
        self.harms.extend(bystander.check().await.err());
        self.bystander = Some(bystander);
        Ok(())
    }

    /// Checks the bystander cluster a last time, and shuts it down.
    pub(super) async fn stop_bystander(&mut self) {
        if let Some(mut bystander) = self.bystander.take() {
            self.harms.extend(bystander.check().await.err());
        }
    }

    /// Executes [`Action::Drill`].
    pub(super) async fn start_drill(&mut self, member: usize, rehearsal: Rehearsal) -> Result<()> {
        if self.drill.is_some() {
            return Ok(());
        }
        let host = self.drill_host();
        let mut listed = vec![None; member + 1];
        listed[member] = Some(host);
        let mut copy = Machine::create(self.job, host, Settings::founder(member, listed))?;
        self.machines[member].copy_data(&copy.data())?;
        self.is_drill_closed = true;
        self.set_links();
        self.recover_copy(&mut copy).await?;

        let mut drill = Outsider::new("the drill", vec![copy]);
        let is_written = rehearsal == Rehearsal::Idle || drill.write(host).await.is_ok();
        if is_written && drill.check().await.is_ok() {
            self.drill = Some(drill);
        } else {
            self.note("  the copy does not recover");
        }
        Ok(())
    }

    /// Starts `copy`, and makes it a cluster of one in the way that its server offers.
    async fn recover_copy(&self, copy: &mut Machine<'_>) -> Result<()> {
        if Store::of(&self.job.server) == Store::Etcd {
            copy.settings.mistakes.push(Flag::ForceNewCluster);
            copy.start()?;
            sleep(Action::DELAY).await;
            copy.kill();
            copy.settings.mistakes.clear();
            return copy.start();
        }
        copy.start()?;
        sleep(Duration::from_secs(4)).await;
        let launcher = Network::launcher(copy.host);
        let mut command = harness::command(&launcher, &tool(&self.job.server, "ctl"));
        command.args(["recover", "--yes", "--peer-urls", &peer_url(copy.host)]);
        // After a refusal, the caller finds that the copy does not serve.
        self.run_tool(command, Action::KEEP_LIMIT).await.map(drop)
    }

    /// Executes [`Action::OpenDrill`].
    pub(super) async fn open_drill(&mut self) -> Result<()> {
        if self.drill.is_none() || !self.is_drill_closed {
            return Ok(());
        }
        let before = self.member_ids_if_whole().await;
        self.is_drill_closed = false;
        self.set_links();
        // A process that starts calls more peers than one that has been running.
        for copy in self.drill.iter_mut().flat_map(|it| &mut it.machines) {
            copy.kill();
            copy.start()?;
        }
        sleep(Action::WAIT).await;
        if before.is_some() && self.member_ids_if_whole().await != before {
            self.harms.push("the copy of a drill has stopped or changed our cluster".to_owned());
        }
        Ok(())
    }

    /// Checks the copy of the drill a last time, and stops it.
    pub(super) async fn stop_drill(&mut self) {
        if let Some(mut drill) = self.drill.take() {
            self.harms.extend(drill.check().await.err());
        }
    }

    /// Returns our members' IDs, if all serve all writes and have no other reason to change.
    async fn member_ids_if_whole(&self) -> Option<Vec<u64>> {
        let size = self.machines.len();
        let is_plain = (0..size).all(|member| self.can_lend(member));
        if !is_plain || self.clients.examine(size).await.service != Service::Whole {
            return None;
        }
        let mut member_ids = Vec::new();
        for member in 0..size {
            member_ids.push(status(member).await.ok()?.id);
        }
        Some(member_ids)
    }
}
