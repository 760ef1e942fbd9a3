//! The members of a cluster, on loopback or on hosts of their own. They talk over mTLS.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;

use super::certificates::Authority;
use super::fill::CLIENT;
use super::hosts::{self, Hosts};
use super::store::Store;
use crate::channel::Endpoint;
use crate::process::{ENDS_WITH_PARENT, Plan, Process, flags, free_ports};

/// The usual number of members.
pub const MEMBERS: usize = 3;

/// How to start a cluster.
pub struct Setup<'a> {
    pub binary: &'a Path,
    pub size: usize,
    /// Whether there is a place for one more member.
    pub spare: bool,
    /// Whether each member has a host of its own.
    pub hosts: bool,
    /// Variables for the members, as `NAME=value`.
    pub environment: Vec<String>,
}

impl<'a> Setup<'a> {
    /// Three members on loopback, with default settings.
    pub fn plain(binary: &'a Path) -> Self {
        Self {
            binary,
            size: MEMBERS,
            spare: false,
            hosts: false,
            environment: vec!["ETCD_LOG_LEVEL=warn".to_owned()],
        }
    }
}

/// A cluster. A *place* is the addresses and the data directory for one member. Places are numbered from 0.
pub struct Members {
    /// NB: This field is dropped before the processes, because a process cannot end while its disk hangs.
    pub hosts: Option<Hosts>,
    pub plans: Vec<Plan>,
    pub processes: Vec<Option<Process>>,
    pub peer_urls: Vec<String>,
    pub authority: Authority,
    /// The place that has no member.
    pub spare: Option<usize>,
    data: Vec<PathBuf>,
}

impl Members {
    /// Starts the members and waits until they serve.
    pub async fn start(setup: Setup<'_>, directory: &Path) -> Result<Self> {
        let places = setup.size + usize::from(setup.spare);
        let mut members = Self {
            hosts: setup.hosts.then(|| Hosts::create(places)).transpose()?,
            plans: Vec::new(),
            processes: Vec::new(),
            peer_urls: Vec::new(),
            authority: Authority::create(&directory.join("certs"))?,
            spare: setup.spare.then_some(setup.size),
            data: Vec::new(),
        };
        for _ in 0..places {
            members.add_place(&setup, directory)?;
        }
        for place in members.places() {
            if Store::of(setup.binary).is_complete() {
                members.set_initial_cluster(place, "new");
            }
            members.restart(place)?;
        }
        members.wait(Duration::from_secs(90)).await?;
        Ok(members)
    }

    fn add_place(&mut self, setup: &Setup<'_>, directory: &Path) -> Result<()> {
        let (place, store) = (self.plans.len(), Store::of(setup.binary));
        let (ip, ports, data) = match &self.hosts {
            Some(hosts) => {
                (hosts::address(place), vec![2379, 2380], hosts.disks[place].path("data"))
            }
            None => (std::net::Ipv4Addr::LOCALHOST, free_ports(2)?, directory.join(name(place))),
        };
        let mut endpoint = Endpoint::clear(&format!("{ip}:{}", ports[0]));
        let peer_url = format!("https://{ip}:{}", ports[1]);
        let mut arguments = store.arguments(&data.display().to_string(), &endpoint.address);
        if store.is_complete() {
            endpoint.tls = Some(self.authority.client("client", Some(CLIENT))?);
            arguments.extend(self.member_flags(place, &peer_url));
        }
        let launcher = ENDS_WITH_PARENT.into_iter().chain(["env"]).map(String::from);
        self.plans.push(Plan {
            launcher: launcher.chain(setup.environment.clone()).collect(),
            binary: setup.binary.to_owned(),
            arguments,
            log: directory.join(format!("{}.log", name(place))),
            endpoint,
        });
        self.processes.push(None);
        self.peer_urls.push(peer_url);
        self.data.push(data);
        self.issue_certificate(place).map(drop)
    }

    fn member_flags(&self, place: usize, peer_url: &str) -> Vec<String> {
        let [own, ca] =
            [&name(place), "ca"].map(|name| self.authority.file(name).display().to_string());
        flags(&[
            ("name", &name(place)),
            ("listen-peer-urls", peer_url),
            ("initial-advertise-peer-urls", peer_url),
            ("cert-file", &own),
            ("key-file", &own),
            ("trusted-ca-file", &ca),
            ("client-cert-auth", "true"),
            ("peer-cert-file", &own),
            ("peer-key-file", &own),
            ("peer-trusted-ca-file", &ca),
            ("peer-client-cert-auth", "true"),
        ])
    }

    fn set_initial_cluster(&mut self, place: usize, state: &str) {
        let entry = |place| format!("{}={}", name(place), self.peer_urls[place]);
        let all = self.places().into_iter().map(entry).collect::<Vec<_>>().join(",");
        let arguments = &mut self.plans[place].arguments;
        arguments.retain(|flag| !flag.starts_with("--initial-cluster"));
        arguments.extend(flags(&[("initial-cluster", &all), ("initial-cluster-state", state)]));
    }

    /// Returns the places that have a member.
    pub fn places(&self) -> Vec<usize> {
        (0..self.plans.len()).filter(|place| Some(*place) != self.spare).collect()
    }

    /// Returns the endpoints of all places.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.plans.iter().map(|plan| plan.endpoint.clone()).collect()
    }

    /// Replaces the key and the certificate of a member. Returns the certificate.
    pub fn issue_certificate(&self, place: usize) -> Result<Vec<u8>> {
        let name = name(place);
        self.authority.issue(&name, Some(&name), &[self.plans[place].endpoint.host()])
    }

    /// Starts a member that was added to the cluster, without the data of an earlier member.
    pub fn join(&mut self, place: usize) -> Result<()> {
        if self.data[place].exists() {
            std::fs::remove_dir_all(&self.data[place])?;
        }
        self.set_initial_cluster(place, "existing");
        self.restart(place)
    }

    /// Waits until every member answers a linearizable read.
    pub async fn wait(&self, limit: Duration) -> Result<()> {
        let until = Instant::now() + limit;
        for place in self.places() {
            let (plan, process) = (&self.plans[place], &self.processes[place]);
            while !plan.answers().await {
                let words = process.as_ref().map(Process::last_words).unwrap_or_default();
                ensure!(
                    Instant::now() < until,
                    "{} does not serve after {limit:?}:\n{words}",
                    plan.endpoint.address
                );
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    /// Returns the leader, as far as one of the running members knows it.
    pub async fn leader(&self) -> Option<usize> {
        for place in (0..self.plans.len()).filter(|place| self.processes[*place].is_some()) {
            if let Some(status) = status(&self.plans[place].endpoint).await
                && status.header.is_some_and(|header| header.member_id == status.leader)
            {
                return Some(place);
            }
        }
        None
    }

    /// Kills a member without warning.
    pub fn kill(&mut self, place: usize) {
        self.processes[place] = None;
    }

    /// Starts a killed member again on its data.
    pub fn restart(&mut self, place: usize) -> Result<()> {
        let mut plan = self.plans[place].clone();
        plan.launcher.extend(self.hosts.iter().flat_map(|hosts| hosts.launcher(place)));
        self.processes[place] = Some(plan.start()?);
        Ok(())
    }
}

/// Returns the name of the member at a place.
pub fn name(place: usize) -> String {
    format!("m{}", place + 1)
}

async fn status(endpoint: &Endpoint) -> Option<pb::StatusResponse> {
    let limit = Duration::from_millis(500);
    let channel = endpoint.connect(limit).await.ok()?;
    let mut client = MaintenanceClient::new(channel);
    let answer = tokio::time::timeout(limit, client.status(pb::StatusRequest {})).await;
    Some(answer.ok()?.ok()?.into_inner())
}
