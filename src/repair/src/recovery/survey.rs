//! Collects the reports of a starting member's peers. They can be members of Mainstay or of etcd.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use mainstay_config::{PROGRAM, texts};
use mainstay_identity::{Intent, Report, Seat};
use mainstay_net::fetch;
use mainstay_peer::transport::{REDIAL_MAX, REDIAL_MIN, survey, target};
use mainstay_runtime::timeout;
use mainstay_store::cluster::Member;
use mainstay_types::ClusterId;
use tonic::Code;

use crate::recovery::Recovery;

/// The default of `--initial-advertise-peer-urls`.
pub(crate) const DEFAULT_URL: &str = "http://localhost:2380";

/// The limit on peer URLs learned during a start. Any caller of the peer port can add some.
const HEARD_MAX: usize = 128;

/// How long a member with intact data waits for reports. An unreachable peer delays each restart by
/// this much, unless a leader has responded. The handshakes repeat the important checks.
const RESTART_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the response of an etcd member.
const ETCD_TIMEOUT: Duration = Duration::from_secs(2);

/// The responses of one round.
#[derive(Default)]
pub(crate) struct Peers {
    pub(crate) reports: Vec<Report>,
    pub(crate) silent: Vec<Silent>,
}

/// A URL that has not responded.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Silent {
    pub(crate) url: String,
    pub(crate) error: String,
}

impl Peers {
    /// Adds a later round. What a peer has revealed stays, even if it has restarted since.
    fn update(&mut self, mut later: Self) {
        self.reports.retain(|it| it.holds.is_known());
        later.reports.retain(|new| self.reports.iter().all(|old| old.url != new.url));
        self.reports.append(&mut later.reports);
        self.reports.sort_by(|a, b| a.url.cmp(&b.url));
    }

    /// Returns `true` if no peer leads, and one is still reading its directory.
    fn may_learn_more(&self) -> bool {
        !self.reports.iter().any(Report::leads)
            && self.reports.iter().any(|it| !it.holds.is_known())
    }
}

impl Recovery<'_> {
    /// Asks every peer that the flags or the directory name, that has called, or that another peer
    /// has listed.
    pub(crate) async fn survey(&mut self, own: &Report) -> Peers {
        // A member that has lost both its WAL and its store id does not know which seat is its own.
        let is_alone = own.member.0 == 0 && own.seats.len() == 1;
        let others = own.seats.iter().filter(|it| it.id != own.member && !is_alone);
        self.heard.extend(others.flat_map(|it| it.peer_urls.clone()));
        // The first node of kubeadm keeps flags that name no other member when its cluster grows.
        if !own.holds.is_intact() && self.peer_urls().is_empty() {
            self.listen().await;
        }
        let mut peers = self.ask(own).await;
        let would_give_up = own.holds.is_blank() && self.settings.intent == Intent::Existing;
        if peers.reports.is_empty() && would_give_up {
            // The members in the flags may have left long ago. If a current one calls, this member
            // waits for `recover` instead of exiting.
            self.listen().await;
            peers = self.ask(own).await;
        }

        // Members often start together, and one that is still reading may know better in a moment.
        let until = self.runtime.now() + RESTART_TIMEOUT;
        while own.holds.is_intact() && peers.may_learn_more() && self.runtime.now() < until {
            self.runtime.sleep(RESTART_TIMEOUT / 20).await;
            peers.update(self.ask(own).await);
        }

        // A member that needs a repair must not rely on the first peer that it has heard of.
        let known = self.peer_urls();
        let seats = peers.reports.iter().flat_map(|it| &it.seats);
        self.heard.extend(seats.flat_map(|it| it.peer_urls.clone()));
        if !own.holds.is_intact() && self.peer_urls() != known {
            peers = self.ask(own).await;
        }
        self.settings.knows_peers = !self.peer_urls().is_empty();
        peers
    }

    async fn ask(&mut self, own: &Report) -> Peers {
        let mut own_urls = self.urls_of_original(own);
        let urls = &BTreeSet::from_iter(self.peer_urls()) | &own_urls;
        // A forced member may be a copy for inspection, which the real cluster must not hear of.
        let is_forced = self.config.force_new_cluster;
        let caller_urls = if is_forced { Vec::new() } else { self.own_urls() };
        let mut responses =
            survey(self.runtime, self.repairs, self.tls.as_ref(), urls, &caller_urls);

        // A forced member waits for slow peers too, because no handshake can undo its next step.
        let hurries = own.holds.is_intact() && !is_forced;
        let mut peers = Peers::default();
        let collect = async {
            while let Some((url, response)) = responses.next().await {
                let is_own = own_urls.remove(&url);
                match response {
                    Ok(report) => peers.reports.push(report),
                    Err(status) if is_own || status.code() == Code::AlreadyExists => {}
                    Err(status) => {
                        peers.silent.push(Silent { url, error: status.message().into() })
                    }
                }
                let is_own_leader = |it: &Report| it.leads() && it.has_history_of(own);
                if hurries && own_urls.is_empty() && peers.reports.iter().any(is_own_leader) {
                    break;
                }
            }
        };
        if hurries {
            // After a timeout, the reports that have arrived must do.
            let _ = timeout(self.runtime, RESTART_TIMEOUT, collect).await;
        } else {
            collect.await;
        }

        if own.holds.is_blank() {
            let ask =
                |it: &Silent| timeout(self.runtime, ETCD_TIMEOUT, self.ask_etcd(it.url.clone()));
            let found = join_all(peers.silent.iter().map(ask)).await;
            peers.reports.extend(found.into_iter().flatten().flatten());
        }
        // Sort, so that no decision depends on the order of the responses.
        peers.reports.sort_by(|a, b| a.url.cmp(&b.url));
        peers.silent.sort();
        peers
    }

    /// Returns the URLs at which the original responds, should this directory be a copy. The lock
    /// does not keep a copy from running, because each copy has its own.
    fn urls_of_original(&self, own: &Report) -> BTreeSet<String> {
        let mut urls = BTreeSet::new();
        if own.holds.is_whole() {
            urls.extend(own.seat(own.member).into_iter().flat_map(|it| it.peer_urls.clone()));
            urls.extend(texts(&self.config.initial_advertise_peer_urls));
        }
        urls
    }

    /// Asks an etcd member for the members of its cluster.
    async fn ask_etcd(&self, url: String) -> Option<Report> {
        let (address, tls) = target(&url, self.tls.as_ref()).ok()?;
        let (head, body) = fetch(self.runtime, &address, tls.as_ref(), "/members").await.ok()?;
        read_etcd(&url, &head, &body)
    }

    /// Returns the URLs of all known peers.
    pub(crate) fn peer_urls(&mut self) -> Vec<String> {
        if self.heard.len() > HEARD_MAX {
            // Forgetting all URLs is safe, because real peers keep calling.
            self.heard.clear();
        }
        self.heard.extend(self.repairs.take_callers());
        let advertised = &self.config.initial_advertise_peer_urls;
        let listed = self.config.initial_self();
        let own = [texts(advertised), texts(listed.unwrap_or_default())].concat();
        let all = self.settings.listed.iter().flatten().chain(&self.heard);
        BTreeSet::from_iter(all.filter(|url| !own.contains(url)).cloned()).into_iter().collect()
    }

    /// Returns this member's peer URLs as `--initial-cluster` spells them, which may differ from
    /// the advertised ones. Falls back to the advertised URLs if that entry is missing or the
    /// default.
    pub(crate) fn own_urls(&self) -> Vec<String> {
        let listed = self.config.initial_self().map(texts).filter(|urls| *urls != [DEFAULT_URL]);
        listed.unwrap_or_else(|| texts(&self.config.initial_advertise_peer_urls))
    }

    /// Waits for a call from a peer that is not known yet, in order to learn its URL. Gives up once
    /// every running peer has had time to redial. A member with the default URL does not wait,
    /// because no other machine dials `localhost`.
    async fn listen(&mut self) {
        let known = self.peer_urls().len();
        let until = self.began + 2 * REDIAL_MAX;
        while self.own_urls() != [DEFAULT_URL]
            && self.runtime.now() < until
            && self.peer_urls().len() == known
        {
            self.runtime.sleep(REDIAL_MIN).await;
        }
    }
}

/// Parses etcd's response to `/members`, whose headers carry the cluster id. Returns `None` if the
/// response is from Mainstay, which may have begun to serve just after the gRPC call failed.
pub fn read_etcd(url: &str, head: &str, body: &[u8]) -> Option<Report> {
    let field = |wanted: &str| {
        let mut fields = head.lines().filter_map(|line| line.split_once(':'));
        fields.find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim())
    };
    if field("server") == Some(PROGRAM) {
        return None;
    }
    let seat = |it: Member| Seat {
        id: it.id,
        name: it.name,
        peer_urls: it.peer_urls,
        is_learner: it.learner,
        has_served: !it.client_urls.is_empty(),
        ..Seat::default()
    };
    Some(Report {
        url: url.to_owned(),
        is_etcd: true,
        cluster: ClusterId(u64::from_str_radix(field("x-etcd-cluster-id")?, 16).ok()?),
        seats: serde_json::from_slice::<Vec<Member>>(body).ok()?.into_iter().map(seat).collect(),
        ..Report::default().running()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str =
        "HTTP/1.0 200 OK\r\nContent-Type: application/json\r\nX-Etcd-Cluster-Id: ce2a822cea30bfca";
    const BODY: &[u8] =
        br#"[{"id":7,"peerURLs":["http://a:2380"],"name":"a","clientURLs":["http://a:2379"]},
        {"id":8,"peerURLs":["http://b:2380"]}]
    "#;

    #[test]
    fn only_etcds_list_of_members_is_a_report() {
        let report = read_etcd("http://a:2380", HEAD, BODY).expect("etcd's page");
        assert_eq!(report.cluster, ClusterId(0xce2a_822c_ea30_bfca));
        assert_eq!(Vec::from_iter(report.seats.iter().map(|it| it.has_served)), [true, false]);
        assert!(read_etcd("", "HTTP/1.0 200 OK", BODY).is_none());
        assert!(read_etcd("", HEAD, b"<html>").is_none());
        assert!(read_etcd("", &format!("{HEAD}\r\nserver: {PROGRAM}"), BODY).is_none());
    }
}
