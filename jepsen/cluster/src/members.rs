//! The members of a cluster, on loopback or on hosts of their own. They talk over mTLS.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use harness::{
    Authority, ENDS_WITH_PARENT, Endpoint, Plan, Process, client_flags, free_ports, peer_flags,
};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;

use super::hosts::{self, Hosts};

/// The usual number of members.
pub(crate) const MEMBERS: usize = 3;

/// The user in the clients' certificate.
pub(crate) const CLIENT: &str = "alice";

/// How to start a cluster.
pub(crate) struct Setup<'a> {
    pub binary: &'a Path,
    pub size: usize,
    /// Whether to reserve a spare place for membership changes.
    pub vacant: bool,
    /// Whether each member has a host of its own.
    pub hosts: bool,
    /// Environment variables for the members, as `NAME=value`.
    pub environment: Vec<String>,
}

impl<'a> Setup<'a> {
    /// Three members on loopback, with default settings.
    pub(crate) fn plain(binary: &'a Path) -> Self {
        Self {
            binary,
            size: MEMBERS,
            vacant: false,
            hosts: false,
            environment: vec!["ETCD_LOG_LEVEL=warn".to_owned()],
        }
    }
}

/// A cluster. A *place* is a slot for one member (its addresses and data directory), and is
/// identified by its index in `plans`.
pub(crate) struct Members {
    /// Must be declared before `processes`. Dropping the hosts thaws their disks, and a process
    /// blocked on a frozen disk can't exit.
    pub hosts: Option<Hosts>,
    pub plans: Vec<Plan>,
    pub processes: Vec<Option<Process>>,
    pub authority: Authority,
    /// The place that has no member.
    pub vacant: Option<usize>,
    data: Vec<PathBuf>,
}

impl Members {
    /// Starts the members and waits until they serve.
    pub(crate) async fn start(setup: Setup<'_>, directory: &Path) -> Result<Self> {
        let places = setup.size + usize::from(setup.vacant);
        let mut members = Self {
            hosts: setup.hosts.then(|| Hosts::create(places)).transpose()?,
            plans: Vec::new(),
            processes: Vec::new(),
            authority: Authority::create(&directory.join("certs"))?,
            vacant: setup.vacant.then_some(setup.size),
            data: Vec::new(),
        };
        for _ in 0..places {
            members.add_place(&setup, directory)?;
        }
        for place in members.places() {
            members.set_initial_cluster(place, "new");
            members.restart(place)?;
        }
        members.wait(Duration::from_secs(90)).await?;
        Ok(members)
    }

    fn add_place(&mut self, setup: &Setup<'_>, directory: &Path) -> Result<()> {
        let place = self.plans.len();
        let (ip, ports, data) = match &self.hosts {
            Some(hosts) => {
                (hosts::address(place), vec![2379, 2380], hosts.disks[place].path("data"))
            }
            None => (std::net::Ipv4Addr::LOCALHOST, free_ports(2)?, directory.join(name(place))),
        };
        let mut endpoint = Endpoint::plaintext(&format!("{ip}:{}", ports[0]));
        let peer_url = format!("https://{ip}:{}", ports[1]);
        endpoint.tls = Some(self.authority.client("client", Some(CLIENT))?);
        let client_url = format!("https://{}", endpoint.address);
        let mut arguments = client_flags(&data.display().to_string(), &client_url);
        arguments.extend(peer_flags(&name(place), &peer_url));
        arguments.extend(self.authority.server_flags("", &name(place)));
        arguments.extend(self.authority.server_flags("peer-", &name(place)));
        let launcher = ENDS_WITH_PARENT.into_iter().chain(["env"]).map(String::from);
        self.plans.push(Plan {
            launcher: launcher.chain(setup.environment.clone()).collect(),
            binary: setup.binary.to_owned(),
            arguments,
            log: directory.join(format!("{}.log", name(place))),
            name: name(place),
            endpoint,
            peer_url,
        });
        self.processes.push(None);
        self.data.push(data);
        self.issue_certificate(place).map(drop)
    }

    fn set_initial_cluster(&mut self, place: usize, state: &str) {
        let entry = |place: usize| self.plans[place].cluster_entry();
        let entries: Vec<_> = self.places().into_iter().map(entry).collect();
        self.plans[place].set_initial_cluster(&entries, state);
    }

    /// Returns the places that have a member.
    pub(crate) fn places(&self) -> Vec<usize> {
        (0..self.plans.len()).filter(|place| Some(*place) != self.vacant).collect()
    }

    /// Returns the endpoints of all places.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        self.plans.iter().map(|plan| plan.endpoint.clone()).collect()
    }

    /// Issues a new key and certificate for a member, and returns the certificate in DER.
    pub(crate) fn issue_certificate(&self, place: usize) -> Result<Vec<u8>> {
        let name = name(place);
        self.authority.issue(&name, Some(&name), &[self.plans[place].endpoint.host()])
    }

    /// Wipes the data directory at `place`, and starts a member that has already been added to the
    /// cluster.
    pub(crate) fn join(&mut self, place: usize) -> Result<()> {
        if self.data[place].exists() {
            std::fs::remove_dir_all(&self.data[place])?;
        }
        self.set_initial_cluster(place, "existing");
        self.restart(place)
    }

    /// Waits until every member is ready.
    pub(crate) async fn wait(&mut self, limit: Duration) -> Result<()> {
        let deadline = Instant::now() + limit;
        for place in self.places() {
            self.wait_for(place, deadline, Duration::from_millis(50)).await?;
        }
        Ok(())
    }

    /// Polls one member until it is ready.
    pub(crate) async fn wait_for(
        &mut self,
        place: usize,
        deadline: Instant,
        interval: Duration,
    ) -> Result<()> {
        let process = self.processes[place].as_mut().context("the member was not started")?;
        self.plans[place].wait_until_ready(process, deadline, interval).await
    }

    /// Returns the first running member that believes it is the leader.
    pub(crate) async fn leader(&self) -> Option<usize> {
        for place in (0..self.plans.len()).filter(|place| self.processes[*place].is_some()) {
            if let Some(status) = status(&self.plans[place].endpoint).await
                && status.header.is_some_and(|header| header.member_id == status.leader)
            {
                return Some(place);
            }
        }
        None
    }

    /// Kills a member with SIGKILL.
    pub(crate) fn kill(&mut self, place: usize) {
        self.processes[place] = None;
    }

    /// Starts the member at `place` on its existing data, if any.
    pub(crate) fn restart(&mut self, place: usize) -> Result<()> {
        let mut plan = self.plans[place].clone();
        plan.launcher.extend(self.hosts.iter().flat_map(|hosts| hosts.launcher(place)));
        self.processes[place] = Some(plan.start()?);
        Ok(())
    }
}

/// Returns the name of the member at a place.
pub(crate) fn name(place: usize) -> String {
    format!("m{}", place + 1)
}

async fn status(endpoint: &Endpoint) -> Option<pb::StatusResponse> {
    let limit = Duration::from_millis(500);
    let channel = endpoint.connect(limit).await.ok()?;
    let mut client = MaintenanceClient::new(channel);
    let response = tokio::time::timeout(limit, client.status(pb::StatusRequest {})).await;
    Some(response.ok()?.ok()?.into_inner())
}
