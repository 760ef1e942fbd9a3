//! One cluster with its network and its spare machines, and the operator's actions on it.
//!
//! Member `n` runs on host `n`. The next host is the duplicate's, and the remaining ones belong to
//! the second cluster and to `outsiders`. `operator::Action` says what each action means.

use std::fmt::Display;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::join_all;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::cluster_client::ClusterClient;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use operator::{Action, Address, Pace, Source, Step};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::clients::{Clients, Examination, RETRIES, Service, ask, list_members, retry};
use super::machine::{Machine, Settings, endpoint, folder, main_file, peer_address, peer_url};
use super::outsiders::{OUTSIDER_HOSTS, Outsider};
use super::{Job, tool};
use crate::hosts::{self, Link, Network};
use crate::members::name;

/// How long the operator retries a membership change. etcd rejects one until the members have been
/// connected for five seconds.
const CHANGE_LIMIT: Duration = Duration::from_secs(10);

pub(super) struct Site<'a> {
    pub machines: Vec<Machine<'a>>,
    pub clients: Clients,
    /// What has happened to clusters that the operator has left alone.
    pub harms: Vec<String>,
    pub job: &'a Job,
    network: Network,
    hosts: usize,
    /// The members that the partition has cut off.
    pub cut_off: Vec<usize>,
    /// Whether the host for drills is cut off from all others.
    pub is_drill_closed: bool,
    pub duplicate: Option<Machine<'a>>,
    pub bystander: Option<Outsider<'a>>,
    pub drill: Option<Outsider<'a>>,
    second_cluster: Vec<Machine<'a>>,
    /// The path of each member's own volume, by which we recognise it after a swap.
    pub own_volumes: Vec<PathBuf>,
    /// The member IDs that the operator has written down.
    stored_ids: Vec<u64>,
    /// The members that the operator has tried to remove, and has not added back.
    removed: Vec<usize>,
    /// The peer URLs of the members that the operator has tried to add as learners.
    learners: Vec<String>,
    backups: Vec<PathBuf>,
    begun: Instant,
}

impl<'a> Site<'a> {
    /// Forms a cluster of `size`, in which `m1` leads so that a step hits the same roles on both
    /// servers and in every repeat. With `has_neighbours`, there are hosts for other clusters.
    pub(super) async fn start(job: &'a Job, size: usize, has_neighbours: bool) -> Result<Self> {
        hosts::prepare_sandbox()?;
        let hosts = size + 1 + if has_neighbours { size + OUTSIDER_HOSTS } else { 0 };
        let network = Network::create(hosts)?;
        let settings = |member| Settings::founder(member, (0..size).map(Some).collect());
        let machines = (0..size).map(|member| Machine::create(job, member, settings(member)));
        let mut machines = machines.collect::<Result<Vec<_>>>()?;
        machines.iter_mut().try_for_each(Machine::start)?;
        let clients = Clients::default();
        let mut stored_ids = Vec::new();
        for member in 0..size {
            let written = retry(Duration::from_secs(60), || clients.write(member, "step 1"));
            written.await.context("the cluster does not form")?;
            stored_ids.push(retry(RETRIES, || status(member)).await?.id);
        }
        let site = Self {
            own_volumes: machines.iter().map(Machine::data).collect(),
            machines,
            clients,
            job,
            network,
            hosts,
            harms: Vec::new(),
            cut_off: Vec::new(),
            is_drill_closed: false,
            duplicate: None,
            bystander: None,
            drill: None,
            second_cluster: Vec::new(),
            stored_ids,
            removed: Vec::new(),
            learners: Vec::new(),
            backups: Vec::new(),
            begun: Instant::now(),
        };
        site.make_leader(0).await?;
        site.write("step 1").await;
        Ok(site)
    }

    /// Adds a line to `operator.log`, with the time of day in UTC as in the members' logs.
    pub(super) fn note(&self, text: impl Display) {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let hour = now / 3600 % 24;
        let minute = now / 60 % 60;
        let second = now % 60;
        let elapsed = self.begun.elapsed().as_secs_f64();
        println!("{hour:02}:{minute:02}:{second:02} {elapsed:5.1} s  {text}");
    }

    pub(super) async fn make_leader(&self, member: usize) -> Result<()> {
        let moved = retry(Duration::from_secs(30), async || {
            let Status { id, leader, .. } = status(member).await?;
            if leader == id {
                return Ok(());
            }
            let from = self.stored_ids.iter().position(|it| *it == leader).context("no leader")?;
            let request = pb::MoveLeaderRequest { target_id: id };
            ask(from, async |it| MaintenanceClient::new(it).move_leader(request).await).await?;
            bail!("{} does not lead yet", name(member))
        });
        moved.await.context("the leader does not move")
    }

    /// Executes `step`, whose writes get `label`.
    #[expect(
        clippy::cognitive_complexity,
        clippy::too_many_lines,
        reason = "a flat match with one arm for each action"
    )]
    pub(super) async fn execute(&mut self, step: &Step, label: &str) -> Result<()> {
        // The operator leaves the bystander cluster alone.
        let ours = step.members.iter().copied().filter(|member| Some(*member) != self.lent());
        let members = &Vec::from_iter(ours)[..];
        if step.action.has_members() && members.is_empty() {
            return Ok(());
        }
        match step.action {
            Action::Write => self.write(label).await,
            Action::Wait => sleep(Action::WAIT).await,
            Action::Kill | Action::Start => {
                for member in members {
                    let machine = &mut self.machines[*member];
                    machine.is_stopped = step.action == Action::Kill;
                    if machine.is_stopped { machine.kill() } else { machine.start()? }
                }
            }
            Action::Partition | Action::Heal => {
                self.cut_off = members.to_vec();
                self.set_links();
            }
            Action::MountLate => {
                self.roll_out(Action::Unmount, members, step.pace).await?;
                sleep(Action::DELAY).await;
                self.roll_out(Action::Mount, members, step.pace).await?;
            }
            Action::Snapshot => {
                for machine in members.iter().map(|member| &self.machines[*member]) {
                    machine.copy_data(&machine.snapshot())?;
                }
            }
            Action::Swap => self.swap(members)?,
            Action::Fill => members.iter().try_for_each(|it| self.machines[*it].fill())?,
            Action::Free => members.iter().try_for_each(|it| self.machines[*it].free())?,
            Action::BlankDuplicate(address) => self.start_duplicate(members[0], address, false)?,
            Action::ClonedDuplicate(address) => self.start_duplicate(members[0], address, true)?,
            Action::StopDuplicate => self.stop_duplicate().await?,
            Action::CrashLoop => {
                for millis in [100, 300, 600, 1_000, 2_000, 0] {
                    self.roll_out(Action::Restart, members, Pace::AllAtOnce).await?;
                    sleep(Duration::from_millis(millis)).await;
                }
            }
            Action::Backup => {
                for member in members {
                    self.save_backup(*member).await?;
                }
            }
            Action::SecondCluster => self.start_second_cluster(members)?,
            Action::Recover => {
                let command = self.recover_command(step.members.iter().copied());
                // A refusal is one of the expected results.
                let _ = self.run_tool(command, Action::DELAY).await?;
            }
            Action::Keep => {
                let mut command = self.recover_command(0..self.machines.len());
                command.arg(format!("--keep={}", peer_url(members[0])));
                // A refusal is one of the expected results.
                let _ = self.run_tool(command, Action::KEEP_LIMIT).await?;
            }
            Action::Bystander(likeness) | Action::HandOver(likeness) => {
                if self.can_lend(members[0]) {
                    if matches!(step.action, Action::HandOver(_)) {
                        self.remove(members[0]).await;
                    }
                    self.start_bystander(members[0], likeness).await?;
                }
            }
            Action::Drill(rehearsal) => self.start_drill(members[0], rehearsal).await?,
            Action::OpenDrill => self.open_drill().await?,
            Action::Comeback => self.come_back(members[0], label).await?,
            Action::RollBack | Action::DamagedSurvivor => {
                bail!("only the simulator can execute `{}`", step.action.name())
            }
            Action::Remove | Action::Replace | Action::Demote => {
                let is_learner = step.action == Action::Demote;
                for member in members {
                    self.learners.extend(is_learner.then(|| peer_url(*member)));
                    self.remove(*member).await;
                    let deadline = Instant::now() + CHANGE_LIMIT;
                    while step.action != Action::Remove && Instant::now() < deadline {
                        if self.add_back(*member, is_learner).await? {
                            break;
                        }
                        sleep(Duration::from_millis(500)).await;
                    }
                }
            }
            Action::Restart
            | Action::Wipe
            | Action::Unmount
            | Action::Mount
            | Action::Revert
            | Action::Damage(_)
            | Action::Delete(_)
            | Action::RevertPart(_)
            | Action::StartSlowly
            | Action::SetFlag(_)
            | Action::FixFlags
            | Action::Restore(_)
            | Action::Reuse => self.roll_out(step.action, members, step.pace).await?,
        }
        Ok(())
    }

    /// Cuts the links of the partition and of a closed drill, and heals all others.
    pub(super) fn set_links(&self) {
        let mut islands = vec![self.cut_off.clone()];
        if self.is_drill_closed {
            islands.push(vec![self.drill_host()]);
        }
        let mut links = Vec::new();
        for island in &islands {
            for outside in (0..self.hosts).filter(|host| !island.contains(host)) {
                links.extend(island.iter().flat_map(|it| [(outside, *it), (*it, outside)]));
            }
        }
        self.network.set(&links, Link::CUT);
    }

    async fn come_back(&mut self, member: usize, label: &str) -> Result<()> {
        self.machines[member].kill();
        self.remove(member).await;
        self.write(label).await;
        self.machines[member].is_stopped = false;
        self.machines[member].start()?;
        sleep(Action::WAIT).await;
        Ok(())
    }

    /// Returns the highest revision that any of our members reports.
    pub(super) async fn highest_revision(&self) -> u64 {
        let statuses = join_all(self.in_service().map(status)).await;
        statuses.into_iter().flatten().map(|it| it.revision).max().unwrap_or(0)
    }

    /// Returns the members that run and have not become scratch servers.
    fn in_service(&self) -> impl Iterator<Item = usize> {
        let serves = |it: &Machine<'_>| it.supervisor.is_some() && !it.settings.is_scratch;
        (0..self.machines.len()).filter(move |member| serves(&self.machines[*member]))
    }

    async fn write(&self, label: &str) {
        let writes = self.in_service().map(async |member| {
            retry(RETRIES, || self.clients.write(member, label)).await.ok().map(|()| name(member))
        });
        let names: Vec<_> = join_all(writes).await.into_iter().flatten().collect();
        self.note(format!("  acknowledged by {names:?}"));
        // Without this pause, it would be a race whether the slowest follower has the writes.
        sleep(Duration::from_millis(300)).await;
    }

    /// Kills `members`, applies `action` to them and starts them, at `pace`.
    async fn roll_out(&mut self, action: Action, members: &[usize], pace: Pace) -> Result<()> {
        let mut members: Vec<_> = members.iter().copied().enumerate().collect();
        members.retain(|(_, member)| self.is_possible(action, &self.machines[*member]));
        let batch_size = if pace == Pace::AllAtOnce { members.len().max(1) } else { 1 };
        for batch in members.chunks(batch_size) {
            batch.iter().for_each(|(_, member)| self.machines[*member].kill());
            for (position, member) in batch {
                // On a full disk, a copy or a restore fails halfway, and the operator moves on.
                match self.change(action, *member, *position) {
                    Err(error) if self.machines[*member].is_full() => {
                        self.note(format!("{error:#}"))
                    }
                    result => result?,
                }
            }
            for (_, member) in batch {
                self.machines[*member].start()?;
                if action == Action::StartSlowly {
                    self.suspend_after_start(*member).await;
                }
            }
            let (_, member) = batch[0];
            match pace {
                Pace::AllAtOnce => {}
                Pace::Staggered => sleep(Pace::GAP).await,
                Pace::Rolling => {
                    let is_ready = !self.machines[member].is_stopped
                        && retry(Pace::READY_LIMIT, || check_ready(member)).await.is_ok();
                    if !is_ready {
                        self.note(format!("  the rollout halts at {}", name(member)));
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns `true` if the precondition of `action` holds.
    fn is_possible(&self, action: Action, machine: &Machine<'_>) -> bool {
        match action {
            Action::Unmount => machine.is_mounted,
            Action::Mount => !machine.is_mounted,
            Action::Revert => machine.snapshot().exists(),
            Action::Damage(part) => main_file(&machine.data(), part).is_some(),
            Action::Delete(part) => folder(&machine.data(), part).is_some(),
            Action::RevertPart(part) => folder(&machine.snapshot(), part).is_some(),
            Action::FixFlags => !machine.settings.are_correct(),
            Action::Restore(_) => !self.backups.is_empty(),
            _ => true,
        }
    }

    /// Applies `action` to a killed member, which has `position` among the members of its step.
    fn change(&mut self, action: Action, member: usize, position: usize) -> Result<()> {
        let machine = &mut self.machines[member];
        match action {
            Action::Restart | Action::StartSlowly => {}
            Action::Wipe => machine.wipe()?,
            Action::Unmount | Action::Mount => machine.is_mounted = action == Action::Mount,
            Action::Revert => machine.revert("")?,
            Action::Damage(part) => machine.zero_header(part)?,
            Action::Delete(part) => {
                if let Some(folder) = folder(&machine.data(), part) {
                    std::fs::remove_dir_all(machine.data().join(folder))?;
                }
            }
            Action::RevertPart(part) => {
                machine.revert(folder(&machine.snapshot(), part).context("no such folder")?)?;
            }
            Action::SetFlag(flag) => machine.settings.mistakes.push(flag),
            Action::FixFlags => machine.fix_flags()?,
            Action::Restore(source) => {
                let count = self.backups.len();
                let index = if source == Source::Mixed { position % count } else { count - 1 };
                machine.restore(&self.backups[index], source)?;
            }
            Action::Reuse => {
                machine.settings.is_scratch = true;
                machine.wipe()?;
            }
            other => unreachable!("{other:?} is not rolled out"),
        }
        Ok(())
    }

    /// Suspends a process as soon as its peer port is open, which stands in for a slow disk.
    async fn suspend_after_start(&self, member: usize) {
        let Some(supervisor) = &self.machines[member].supervisor else { return };
        let listens = async {
            while TcpStream::connect(peer_address(member)).await.is_err() {
                sleep(Duration::from_millis(2)).await;
            }
        };
        let _ = timeout(Duration::from_secs(1), listens).await;
        supervisor.suspend(Action::DELAY);
    }

    fn swap(&mut self, members: &[usize]) -> Result<()> {
        let [one, other, ..] = *members else { return Ok(()) };
        let mut pair = self.machines.get_disjoint_mut([one, other])?;
        if pair.iter().all(|machine| machine.is_mounted) {
            pair.iter_mut().for_each(|machine| machine.kill());
            let [one, other] = &mut pair;
            std::mem::swap(&mut one.volume, &mut other.volume);
            one.has_refilled = false;
            other.has_refilled = false;
            pair.into_iter().try_for_each(Machine::start)?;
        }
        Ok(())
    }

    fn start_duplicate(&mut self, member: usize, address: Address, is_clone: bool) -> Result<()> {
        self.duplicate = None;
        self.network.end_diversion()?;
        let original = &self.machines[member];
        let host = self.machines.len();
        let duplicate = Machine::create(self.job, host, original.settings.clone())?;
        if is_clone {
            original.copy_data(&duplicate.data())?;
        }
        if address == Address::Same {
            self.network.divert(peer_address(member), host)?;
        }
        self.duplicate.insert(duplicate).start()
    }

    async fn stop_duplicate(&mut self) -> Result<()> {
        if self.duplicate.take().is_some() {
            // The duplicate's host needs the address until it has closed the connections.
            sleep(Duration::from_millis(100)).await;
        }
        self.network.end_diversion()
    }

    /// Starts copies of all members except `ours`, which the copies list at our addresses.
    fn start_second_cluster(&mut self, ours: &[usize]) -> Result<()> {
        if !self.second_cluster.is_empty() {
            return Ok(());
        }
        let size = self.machines.len();
        let host = |member| if ours.contains(&member) { member } else { size + 1 + member };
        for member in (0..size).filter(|member| !ours.contains(member)) {
            let settings = Settings::founder(member, (0..size).map(host).map(Some).collect());
            self.second_cluster.push(Machine::create(self.job, host(member), settings)?);
        }
        self.second_cluster.iter_mut().try_for_each(Machine::start)
    }

    async fn save_backup(&mut self, member: usize) -> Result<()> {
        // The limit is generous, because a backup that fails on a busy machine, or on a member that
        // is still starting, would turn all later restores into no-ops on only one of the servers.
        let limit = Duration::from_secs(30);
        if self.machines[member].is_stopped || retry(limit, || status(member)).await.is_err() {
            self.note(format!("  {} does not respond", name(member)));
            return Ok(());
        }
        let path = PathBuf::from(format!("/run/backup{}", self.backups.len()));
        let mut command = Command::new(tool(&self.job.server, "ctl"));
        command.args(["--endpoints", &endpoint(member).address, "snapshot", "save"]).arg(&path);
        if self.run_tool(command, limit).await?.is_ok() {
            self.backups.push(path);
        }
        Ok(())
    }

    /// Runs a tool for at most `limit`. The inner error is the output of a tool that has failed.
    pub(super) async fn run_tool(
        &self,
        command: Command,
        limit: Duration,
    ) -> Result<Result<(), String>> {
        self.note(format!("  {command:?}"));
        let mut command = tokio::process::Command::from(command);
        let Ok(output) = timeout(limit, command.kill_on_drop(true).output()).await else {
            self.note("  timed out");
            return Ok(Err(String::new()));
        };
        let output = output?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        self.note(format!("  {}\n{}", output.status, text.trim_end()));
        Ok(if output.status.success() { Ok(()) } else { Err(text) })
    }

    /// Returns a member other than `except` that has a quorum, and its list of members.
    async fn other_member(&self, except: usize) -> Result<(usize, Vec<pb::Member>)> {
        let others = self.in_service().filter(|other| *other != except);
        let lists = others.map(async |other| Some((other, list_members(other).await.ok()?)));
        join_all(lists).await.into_iter().flatten().next().context("no other member has a quorum")
    }

    async fn remove(&mut self, member: usize) {
        let request = pb::MemberRemoveRequest { id: self.stored_ids[member] };
        let result = retry(CHANGE_LIMIT, async || {
            let (other, listed) = self.other_member(member).await?;
            if listed.iter().any(|it| it.peer_urls.contains(&peer_url(member))) {
                ask(other, async |it| ClusterClient::new(it).member_remove(request).await).await?;
            }
            Ok(())
        });
        self.note(format!("  member remove: {:?}", result.await.map_err(|it| it.to_string())));
        // Even a request that has timed out may take effect.
        if !self.removed.contains(&member) {
            self.removed.push(member);
        }
    }

    /// Makes one attempt to add `member` and to start it with an empty directory, if it was really
    /// removed. Returns `true` if nothing is left to do.
    async fn add_back(&mut self, member: usize, is_learner: bool) -> Result<bool> {
        let Ok((other, mut listed)) = self.other_member(member).await else { return Ok(false) };
        let is_at = |it: &pb::Member, host| it.peer_urls.contains(&peer_url(host));
        if !listed.iter().any(|it| is_at(it, member)) {
            let request = pb::MemberAddRequest { peer_urls: vec![peer_url(member)], is_learner };
            match ask(other, async |it| ClusterClient::new(it).member_add(request).await).await {
                Ok(added) => listed = added.members,
                Err(_) => return Ok(false),
            }
        }
        // A member has no name until its first start. One that rejoins by itself is a learner.
        let is_new = |it: &&pb::Member| {
            is_at(it, member) && it.name.is_empty() && it.is_learner == is_learner
        };
        if let Some(added) = listed.iter().find(is_new) {
            self.note(format!("  added {} back", name(member)));
            self.stored_ids[member] = added.id;
            let host = |host| listed.iter().any(|it| is_at(it, host)).then_some(host);
            let hosts = (0..self.machines.len()).map(host).collect();
            let machine = &mut self.machines[member];
            machine.kill();
            machine.wipe()?;
            machine.settings.hosts = hosts;
            machine.settings.is_joining = true;
            machine.start()?;
        }
        self.removed.retain(|it| *it != member);
        Ok(true)
    }

    /// Undoes what can be undone, except for removals, which need a quorum (see [`Self::settle`]).
    pub(super) async fn undo(&mut self) -> Result<()> {
        self.second_cluster.clear();
        self.stop_bystander().await;
        self.stop_duplicate().await?;
        for (machine, volume) in self.machines.iter_mut().zip(&self.own_volumes) {
            if machine.data() != *volume || !machine.settings.are_correct() {
                machine.kill();
            }
        }
        for member in 0..self.machines.len() {
            self.machines[member].free()?;
            self.change(Action::FixFlags, member, 0)?;
            self.machines[member].is_mounted = true;
        }
        for (member, volume) in self.own_volumes.iter().enumerate() {
            let holder = self.machines.iter().position(|machine| machine.data() == *volume);
            let holder = holder.expect("each volume is mounted somewhere");
            // If both volumes have their holders' data by now, an exchange would be a new mistake.
            if let Ok([owner, holder]) = self.machines.get_disjoint_mut([member, holder])
                && !(owner.has_refilled && holder.has_refilled)
            {
                std::mem::swap(&mut owner.volume, &mut holder.volume);
            }
        }
        self.cut_off.clear();
        self.set_links();
        for machine in &mut self.machines {
            machine.is_stopped = false;
            machine.start()?;
        }
        Ok(())
    }

    /// Waits until all members have agreed for `calm` without a restart, or until the job's
    /// patience has run out, and returns the state of the cluster then.
    pub(super) async fn settle(&mut self, calm: Duration) -> Result<Examination> {
        let size = self.machines.len();
        let mut deadline = Instant::now() + self.job.patience;
        while Instant::now() < deadline {
            if let Some(member) = self.removed.first().copied()
                && self.add_back(member, /* is_learner */ false).await?
            {
                deadline = Instant::now() + self.job.patience;
            }
            self.promote_learners().await;
            // We only write once all members respond, so that our probes don't extend a history
            // that would otherwise have been given up without a loss.
            if join_all((0..size).map(list_members)).await.iter().all(Result::is_ok) {
                let restarts = self.restarts();
                let is_final = |it: &Examination| {
                    it.missing.len() == size
                        && matches!(it.service, Service::Whole | Service::Lossy)
                };
                if is_final(&self.clients.examine(size).await) {
                    sleep(calm).await;
                    let again = self.clients.examine(size).await;
                    if is_final(&again) && self.restarts() == restarts {
                        return Ok(again);
                    }
                }
            }
            sleep(Duration::from_secs(1)).await;
        }
        Ok(self.clients.examine(size).await)
    }

    async fn promote_learners(&self) {
        if self.learners.is_empty() {
            return;
        }
        let Ok((via, listed)) = self.other_member(self.machines.len()).await else { return };
        for it in
            listed.iter().filter(|it| it.is_learner && self.learners.contains(&it.peer_urls[0]))
        {
            let request = pb::MemberPromoteRequest { id: it.id };
            // The caller tries again until the learner has caught up.
            let _ = ask(via, async |it| ClusterClient::new(it).member_promote(request).await).await;
        }
    }

    fn recover_command(&self, members: impl Iterator<Item = usize>) -> Command {
        let mut command = Command::new(tool(&self.job.server, "ctl"));
        let urls = Vec::from_iter(members.map(peer_url));
        command.args(["recover", "--yes", "--peer-urls", &urls.join(",")]);
        command
    }

    fn restarts(&self) -> usize {
        self.machines.iter().flat_map(|it| &it.supervisor).map(|it| it.restarts()).sum()
    }

    /// Returns `true` if a member has logged `text` since the operator last started it.
    fn has_logged(&self, text: &str) -> Result<bool> {
        let mut supervisors = self.machines.iter().flat_map(|it| &it.supervisor);
        supervisors.try_fold(false, |any, it| Ok(any || it.has_logged(text)?))
    }

    /// If the members are not all serving one history, runs the command that they have named:
    /// `mainstayctl recover`, or the salvage of a sole member. Returns `true` if there was one.
    pub(super) async fn recover(&mut self, state: &Examination) -> Result<bool> {
        let size = self.machines.len();
        if state.missing.len() == size && state.service != Service::Split {
            return Ok(false);
        }
        if size == 1 && self.has_logged("salvage the data")? {
            let result = self.machines[0].salvage();
            self.note(format!("  salvage: {result:?}"));
            return Ok(true);
        }
        if !self.has_logged("mainstayctl recover")? {
            return Ok(false);
        }
        let attempt = async |flag: Option<String>| {
            let mut command = self.recover_command(0..size);
            command.args(flag);
            self.run_tool(command, 2 * self.job.patience).await
        };
        // If the command asks the operator to decide, we do.
        let decision = match attempt(None).await? {
            Err(text) if text.contains("--empty") => "--empty".to_owned(),
            Err(text) if text.contains("--keep=") => {
                // The command offers a URL instead of a name that two processes have.
                let offered_flag = |member: usize| {
                    let flags = [name(member), peer_url(member)].map(|it| format!("--keep={it}"));
                    flags.into_iter().find(|flag| text.contains(flag))
                };
                // We only know what the members that serve lack, and prefer those.
                let lacks =
                    |member: &usize| state.missing.get(member).map_or(usize::MAX, |it| it.len());
                let best = (0..size).filter(|it| offered_flag(*it).is_some()).min_by_key(lacks);
                best.and_then(offered_flag).unwrap_or_else(|| format!("--keep={}", peer_url(0)))
            }
            _ => return Ok(true),
        };
        attempt(Some(decision)).await.map(|_| true)
    }
}

pub(super) struct Status {
    pub id: u64,
    /// 0 if there is none.
    leader: u64,
    revision: u64,
}

pub(super) async fn status(member: usize) -> Result<Status> {
    let request = pb::StatusRequest {};
    let status = ask(member, async |it| MaintenanceClient::new(it).status(request).await).await?;
    let header = status.header.context("no header")?;
    Ok(Status {
        id: header.member_id,
        leader: status.leader,
        revision: header.revision.unsigned_abs(),
    })
}

/// Fails unless `/readyz` returns 200.
async fn check_ready(member: usize) -> Result<()> {
    let request = async {
        let mut stream = TcpStream::connect(endpoint(member).address).await?;
        stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: member\r\n\r\n").await?;
        let mut start = [0; 12];
        stream.read_exact(&mut start).await?;
        ensure!(start == *b"HTTP/1.1 200", "not ready");
        Ok(())
    };
    timeout(Duration::from_secs(2), request).await?
}
