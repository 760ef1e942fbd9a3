//! Asks all members of a cluster for their state, for `top` and `doctor`. One endpoint is enough to
//! find the others.
//!
//! No request needs a quorum, and all members are asked concurrently. A response counts for the
//! member whose id it carries, so that a load balancer or an advertised `localhost` cannot make one
//! member pass for another. Only a member under repair, which may have no id, is known by its URL.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Arg, ArgMatches};
use futures_util::future::join_all;
use mainstay_client::Client;
use mainstay_proto::etcdserverpb::{Member, MemberListRequest, StatusRequest, StatusResponse};
use mainstay_runtime::Instant;
use mainstay_shell::Shell;
use mainstay_shell::cli::list;
use mainstay_shell::failure::Outcome;
use mainstay_shell::silence::Silence;
use mainstay_stats::{Repair, Scrape, Stats};

/// Defines `--metrics-endpoints`, which is needed if the members' client URLs do not serve
/// `/metrics`.
pub(super) fn metrics_flag() -> Arg {
    list("metrics-endpoints", "URLs with the members' /metrics, if their client URLs have none")
}

/// The state of a cluster at one moment.
#[derive(Clone, Default)]
pub(super) struct Probe {
    /// The members, ordered by name. Without a member list, each given endpoint counts as a member.
    pub members: Vec<Seen>,
    /// Whether any member has returned the member list.
    pub is_listed: bool,
    /// The endpoints that belong to a different cluster than the first responding endpoint. This
    /// includes a split-off cluster that has the same cluster id.
    pub foreign_endpoints: Vec<String>,
}

/// What a probe has observed of one member.
#[derive(Clone)]
pub(super) struct Seen {
    pub member: Member,
    /// The URL that has responded, or else one that was tried. It is empty for a member that has
    /// never started.
    pub endpoint: String,
    pub status: Result<StatusResponse, Silence>,
    pub metrics: Option<Reading>,
}

/// The metrics of one member.
#[derive(Clone)]
pub(super) struct Reading {
    pub at: Instant,
    /// This machine's wall time when the metrics arrived.
    pub time: Duration,
    pub scrape: Scrape,
    pub clock_ahead: Option<ClockOffset>,
}

/// Bounds, in seconds, on how far a member's clock is ahead of this machine's.
#[derive(Clone, Copy, Default)]
pub(super) struct ClockOffset {
    pub least: f64,
    pub most: f64,
}

impl ClockOffset {
    pub(crate) fn middle(self) -> f64 {
        f64::midpoint(self.least, self.most)
    }

    /// Returns the smallest possible difference between two clocks. It is negative if their bounds
    /// overlap.
    pub(crate) fn distance_to(self, other: Self) -> f64 {
        (self.least - other.most).max(other.least - self.most)
    }
}

/// An active alarm.
pub(super) struct Alarm {
    /// `NOSPACE` or `CORRUPT`.
    pub kind: String,
    pub member_name: String,
}

impl Seen {
    /// Returns the name, or the id if the member has no name yet.
    pub(crate) fn name(&self) -> String {
        match self.member.name.as_str() {
            "" => self.id(),
            name => mainstay_types::text::printable(name),
        }
    }

    /// Returns the member's id in hex, as commands and metrics spell it.
    pub(crate) fn id(&self) -> String {
        format!("{:x}", self.member.id)
    }

    pub(crate) fn scrape(&self) -> Option<&Scrape> {
        self.metrics.as_ref().map(|reading| &reading.scrape)
    }

    pub(crate) fn metric(&self, name: &str) -> Option<f64> {
        self.scrape()?.value(name)
    }

    /// Returns the value of the server flag `name`, if the member reports it in its metrics.
    pub(crate) fn flag(&self, name: &str) -> Option<&str> {
        self.scrape()?.label("mainstay_flag_info", Some(("flag", &[name])), "value")
    }

    pub(crate) fn is_arbiter(&self) -> bool {
        self.flag("arbiter").is_some()
    }

    /// Tells whether the member is a learner that is meant to stay one.
    pub(crate) fn is_read_replica(&self) -> bool {
        self.member.is_learner && self.flag("read-replica").is_some()
    }

    /// Tells whether the metrics show that the member is running but has no leader. Authentication
    /// needs a leader, so such a member may fail Status requests and appear to be down.
    pub(crate) fn runs_without_leader(&self) -> bool {
        self.metric("etcd_server_has_leader") == Some(0.0)
    }

    /// Returns the member's automatic repair, if one is running or blocked.
    pub(crate) fn repair(&self) -> Option<Repair> {
        Repair::of(self.scrape()?)
    }

    /// Returns `true` if the member serves no clients because of its repair.
    pub(crate) fn is_away_for_repair(&self) -> bool {
        self.status.is_err() && self.repair().is_some()
    }

    /// Returns the member's stats since the oldest of the `earlier` probes. Probes from before the
    /// member's last restart are ignored, because a restart resets the counters.
    pub(crate) fn stats<'s>(&self, earlier: impl IntoIterator<Item = &'s Probe>) -> Stats {
        let Some(now) = &self.metrics else { return Stats::default() };
        let started = |seen: &Seen| seen.metric("process_start_time_seconds");
        let oldest = earlier
            .into_iter()
            .filter_map(|probe| probe.members.iter().find(|seen| seen.member == self.member))
            .filter(|seen| started(seen) == started(self))
            .find_map(|seen| seen.metrics.as_ref());
        let before = oldest.unwrap_or(now);
        Stats::between(&before.scrape, &now.scrape, now.at - before.at, now.time)
    }

    /// Returns the server's name and version, such as `etcd 3.6.0`. Returns `None` if the member's
    /// status or metrics are missing.
    pub(crate) fn version(&self) -> Option<String> {
        let api = &self.status.as_ref().ok()?.version;
        let scrape = self.scrape()?;
        Some(mainstay_types::text::printable(&match scrape
            .by_label("mainstay_version", "version")
            .pop_first()
        {
            Some((version, _)) => format!("Mainstay {version}"),
            None if scrape.is_mainstay() => "Mainstay".to_owned(),
            None => format!("etcd {api}"),
        }))
    }
}

impl Probe {
    pub(crate) fn member(&self, id: u64) -> Option<&Seen> {
        self.members.iter().find(|seen| seen.member.id == id)
    }

    /// Returns the name of a member, or its id if it is not listed.
    pub(crate) fn name_of(&self, id: u64) -> String {
        self.member(id).map_or_else(|| format!("{id:x}"), Seen::name)
    }

    /// Returns the members that have reported their status.
    pub(crate) fn responding(&self) -> impl Iterator<Item = (&Seen, &StatusResponse)> {
        self.members.iter().filter_map(|seen| Some((seen, seen.status.as_ref().ok()?)))
    }

    /// Returns the most up-to-date member that responds, preferring those that have a leader.
    pub(crate) fn newest(&self) -> Option<(&Seen, &StatusResponse)> {
        self.responding().max_by_key(|(seen, status)| {
            let has_leader = status.leader != 0;
            let is_voter = !status.is_learner;
            let leads = status.leader == seen.member.id;
            (has_leader, status.raft_term, is_voter, status.raft_applied_index, leads)
        })
    }

    /// Returns the leader, according to the most up-to-date member.
    pub(crate) fn leader(&self) -> Option<&Seen> {
        let (_, status) = self.newest()?;
        if status.leader == 0 { None } else { self.member(status.leader) }
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.responding().any(|(_, status)| status.leader != 0)
    }

    pub(crate) fn revision(&self) -> Option<i64> {
        let (_, status) = self.newest()?;
        Some(status.header.as_ref()?.revision)
    }

    /// Returns the active alarms. They are parsed from the `errors` in the status of the most
    /// up-to-date member.
    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let Some((_, status)) = self.newest() else { return Vec::new() };
        let parse = |text: &String| {
            let field = |name| text.split_whitespace().find_map(|word| word.strip_prefix(name));
            let kind = mainstay_types::text::printable(field("alarm:")?);
            let id = field("memberID:").and_then(|id| id.parse().ok()).unwrap_or(0);
            Some(Alarm { kind, member_name: self.name_of(id) })
        };
        status.errors.iter().filter_map(parse).collect()
    }

    pub(crate) fn has_corrupt_alarm(&self, seen: &Seen) -> bool {
        self.alarms()
            .iter()
            .any(|alarm| alarm.kind == "CORRUPT" && alarm.member_name == seen.name())
    }
}

/// Probes one cluster repeatedly, reusing its connections. If no member responds, it keeps the last
/// known member list.
pub(super) struct Prober<'s> {
    shell: &'s Shell,
    /// The time limit of each request.
    limit: Duration,
    /// One client for each URL: first those of `--endpoints`, in order, and then those from the
    /// member list.
    clients: Vec<(String, Client)>,
    metrics_clients: Vec<Client>,
    members: Vec<Member>,
    cluster_id: Option<u64>,
}

/// The results of asking one URL for its status, member list and metrics.
struct Responses {
    endpoint: String,
    status: Result<StatusResponse, Silence>,
    members: Option<Vec<Member>>,
    metrics: Option<Reading>,
}

/// Who has sent a response.
#[derive(Clone, Copy, PartialEq)]
struct Ids {
    cluster: u64,
    member: u64,
}

impl Responses {
    fn ids(&self) -> Option<Ids> {
        let header = self.status.as_ref().ok()?.header.as_ref()?;
        Some(Ids { cluster: header.cluster_id, member: header.member_id })
    }

    /// Returns the start time of the member's process. Returns `None` if the metrics came from
    /// another member than the status, which can happen behind a load balancer.
    fn started(&self) -> Option<f64> {
        let scrape = &self.metrics.as_ref()?.scrape;
        let id = format!("{:x}", self.ids()?.member);
        scrape.sum("etcd_server_id", Some(("server_id", &[&id])))?;
        scrape.value("process_start_time_seconds")
    }

    /// Tells whether two responses with the same cluster id come from separate clusters. Clusters
    /// can share an id after restores with the same flags, or after `--force-new-cluster`.
    fn is_split_from(&self, other: &Self) -> bool {
        if self.ids() != other.ids() {
            // A member that was just removed may look the same, but it soon exits.
            return self.leads_without(other) || other.leads_without(self);
        }

        // Both responses claim to be the same member.
        if let Some(own_start) = self.started()
            && let Some(other_start) = other.started()
            && own_start != other_start
        {
            return true;
        }
        match (self.members.as_deref(), other.members.as_deref()) {
            (Some([own]), Some([other])) => own.client_urls != other.client_urls,
            _ => false,
        }
    }

    /// Returns `true` if this member leads, and `other` is neither in its member list nor follows
    /// it.
    fn leads_without(&self, other: &Self) -> bool {
        let Some(own_ids) = self.ids() else { return false };
        let Some(other_ids) = other.ids() else { return false };
        let Some(members) = &self.members else { return false };
        let follows_us = |responses: &Self| {
            responses.status.as_ref().is_ok_and(|status| status.leader == own_ids.member)
        };
        let lists_other = members.iter().any(|member| member.id == other_ids.member);
        follows_us(self) && !follows_us(other) && !lists_other
    }
}

impl<'s> Prober<'s> {
    /// Creates the clients. The command in `matches` must define [`metrics_flag`]. `limit` is the
    /// timeout of each request.
    pub(crate) fn new(shell: &'s Shell, matches: &ArgMatches, limit: Duration) -> Outcome<Self> {
        let client = |url: &String| shell.client_of(vec![url.clone()]);
        let clients = shell.globals.endpoints.iter().map(|url| Ok((url.clone(), client(url)?)));
        let for_metrics = matches.get_many::<String>("metrics-endpoints").unwrap_or_default();
        Ok(Self {
            shell,
            limit,
            clients: clients.collect::<Outcome<_>>()?,
            metrics_clients: for_metrics.map(client).collect::<Outcome<_>>()?,
            members: Vec::new(),
            cluster_id: None,
        })
    }

    /// Returns the client for a URL of the last probe.
    pub(crate) fn client(&self, endpoint: &str) -> Option<&Client> {
        self.clients.iter().find(|(url, _)| url == endpoint).map(|(_, client)| client)
    }

    /// Probes the cluster in two rounds: first the known URLs, and then any new ones from the
    /// member list. Metrics are matched to members by `etcd_server_id`.
    pub(crate) async fn probe(&mut self) -> Probe {
        let scrapes = join_all(self.metrics_clients.iter().map(|client| read(client, self.limit)));
        let (mut all, extra_readings) = tokio::join!(biased; self.ask(0), scrapes);
        let mut foreign_endpoints = self.take_foreign(&mut all);

        self.learn_members(&all);
        let first_new_client = self.update_clients(&all);
        all.extend(self.ask(first_new_client).await);
        foreign_endpoints.extend(self.take_foreign(&mut all));

        let is_listed = !self.members.is_empty();
        let mut members: Vec<Seen> = if is_listed {
            self.members.iter().map(|member| self.find(member, &all, &foreign_endpoints)).collect()
        } else {
            all.iter().map(unlisted).collect()
        };

        let readings = all.iter().map(|responses| responses.metrics.clone()).chain(extra_readings);
        let mut readings = by_member_id(readings.flatten());
        for seen in &mut members {
            if let Some(reading) = readings.remove(&seen.id()) {
                seen.metrics = Some(reading);
            }
            if seen.status.is_err() && seen.runs_without_leader() {
                seen.status = Err(Silence::because("it runs, but has no leader"));
            }
        }
        members.sort_by_key(Seen::name);
        Probe { members, is_listed, foreign_endpoints }
    }

    /// Fetches the status, the member list and the metrics from all of `clients[first..]`
    /// concurrently.
    async fn ask(&self, first: usize) -> Vec<Responses> {
        let limit = self.limit;
        let each = self.clients[first..].iter().map(|(endpoint, client)| async move {
            let (status, members, metrics) = tokio::join!(
                biased;
                client.status(StatusRequest {}, Some(limit)),
                client.member_list(MemberListRequest { linearizable: false }, Some(limit)),
                read(client, limit),
            );
            let status = status.map_err(Silence::from);
            let members = members.ok().map(|it| it.members);
            Responses { endpoint: endpoint.clone(), status, members, metrics }
        });
        join_all(each).await
    }

    /// Removes the responses of other clusters, and returns their endpoints.
    fn take_foreign(&mut self, all: &mut Vec<Responses>) -> Vec<String> {
        if self.cluster_id.is_none() {
            self.cluster_id = all.iter().find_map(Responses::ids).map(|ids| ids.cluster);
        }
        let mut foreign = Vec::new();
        for responses in std::mem::take(all) {
            if self.is_foreign(&responses, all) {
                foreign.push(responses.endpoint);
            } else {
                all.push(responses);
            }
        }
        foreign
    }

    /// Returns `true` if `responses` come from another cluster than the `accepted` ones.
    fn is_foreign(&self, responses: &Responses, accepted: &[Responses]) -> bool {
        let Some(ids) = responses.ids() else { return false };
        Some(ids.cluster) != self.cluster_id
            || accepted.iter().any(|own| own.ids().is_some() && own.is_split_from(responses))
    }

    /// Adopts the member list from the response with the highest applied index.
    fn learn_members(&mut self, all: &[Responses]) {
        let lists = all.iter().filter_map(|responses| {
            let applied = responses.status.as_ref().ok()?.raft_applied_index;
            Some((applied, responses.members.as_ref()?))
        });
        if let Some((_, members)) = lists.max_by_key(|(applied, _)| *applied) {
            self.members.clone_from(members);
        }
    }

    /// Keeps `clients` in line with the member list. Besides `--endpoints`, it needs the URL at
    /// which each member responded, or all URLs of a member that did not. New clients are appended,
    /// and the result is the index of the first new one.
    fn update_clients(&mut self, all: &[Responses]) -> usize {
        let urls = |member: &Member| match self.response_of(member, all) {
            Some(response) => vec![response.endpoint.clone()],
            None => member.client_urls.clone(),
        };
        let needed: Vec<String> = self.members.iter().flat_map(urls).collect();
        let given = &self.shell.globals.endpoints;
        self.clients.retain(|(url, _)| given.contains(url) || needed.contains(url));
        let known = self.clients.len();
        for url in needed {
            if self.client(&url).is_none()
                && let Ok(client) = self.shell.client_of(vec![url.clone()])
            {
                self.clients.push((url, client));
            }
        }
        known
    }

    /// Finds the response that carries `member`'s id, whichever URL it came from.
    fn response_of<'r>(&self, member: &Member, all: &'r [Responses]) -> Option<&'r Responses> {
        let ids = Ids { cluster: self.cluster_id.unwrap_or(0), member: member.id };
        all.iter().find(|it| it.ids() == Some(ids))
    }

    /// Finds a listed member's status among the responses, or works out why there is none.
    /// `foreign` has the URLs at which another cluster responded.
    fn find(&self, member: &Member, all: &[Responses], foreign: &[String]) -> Seen {
        let seen = |endpoint: &str, status| Seen {
            member: member.clone(),
            endpoint: endpoint.to_owned(),
            status,
            metrics: None,
        };
        if let Some(own) = self.response_of(member, all) {
            return seen(&own.endpoint, own.status.clone());
        }

        if let Some(tried) = all.iter().find(|it| member.client_urls.contains(&it.endpoint)) {
            let silence = match &tried.status {
                Ok(_) => Silence::because("another member responds at its URL"),
                Err(silence) => silence.clone(),
            };
            // A member under repair or import may report no id, so match its metrics by URL.
            let metrics = tried.metrics.clone().filter(|Reading { scrape, .. }| {
                scrape.value("etcd_server_id").is_none() && Repair::of(scrape).is_some()
            });
            return Seen { metrics, ..seen(&tried.endpoint, Err(silence)) };
        }

        match member.client_urls.first() {
            Some(url) if foreign.contains(url) => {
                seen(url, Err(Silence::because("another cluster responds at its URL")))
            }
            Some(url) => seen(url, Err(Silence::because("this client cannot use its URL"))),
            None => seen("", Err(Silence::because("it has never started"))),
        }
    }
}

/// Indexes metrics by the member id, in hex, that they report. Drops those without one.
fn by_member_id(readings: impl Iterator<Item = Reading>) -> BTreeMap<String, Reading> {
    let with_id = |reading: Reading| {
        let (id, _) = reading.scrape.by_label("etcd_server_id", "server_id").pop_first()?;
        Some((id.to_owned(), reading))
    };
    readings.filter_map(with_id).collect()
}

/// Makes up a member for an endpoint, for use when the member list is unknown.
fn unlisted(responses: &Responses) -> Seen {
    let member = Member {
        id: responses.ids().map_or(0, |ids| ids.member),
        name: responses.endpoint.clone(),
        is_learner: responses.status.as_ref().is_ok_and(|status| status.is_learner),
        ..Member::default()
    };
    Seen {
        member,
        endpoint: responses.endpoint.clone(),
        status: responses.status.clone(),
        metrics: responses.metrics.clone(),
    }
}

/// Scrapes `/metrics`, and estimates the offset of the member's clock.
async fn read(client: &Client, limit: Duration) -> Option<Reading> {
    let runtime = client.runtime();
    let asked = runtime.wall().as_secs_f64();
    let page = client.page("/metrics", Some(limit)).await.ok()?;
    let at = runtime.now();
    let arrived = runtime.wall().as_secs_f64();
    let scrape = Scrape::parse(&String::from_utf8_lossy(&page.body));

    // The member read its clock at some time between `asked` and `arrived`, which bounds the
    // offset.
    let offset = |earliest: f64, latest: f64| ClockOffset {
        least: earliest - arrived,
        most: latest - asked,
    };
    let clock_ahead = match scrape.value("mainstay_time_seconds") {
        Some(time) => Some(offset(time, time)),
        // Fall back on the HTTP `Date` header, which is truncated to whole seconds.
        None => page.date.map(|date| offset(date.as_secs_f64(), date.as_secs_f64() + 1.0)),
    };
    Some(Reading { at, time: runtime.wall(), scrape, clock_ahead })
}
