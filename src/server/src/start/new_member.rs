//! Determines the identity of a member that starts without data. Either it bootstraps its cluster,
//! or it joins an existing one.
//!
//! In both cases, it asks the other members that its command line names, and those that call it.
//! They can be members of Mainstay or of etcd.
//! - If a cluster knows that this member has run before, the member has lost its disk and therefore
//!   its votes. It records that, so that it never bootstraps alone, and it must rejoin.
//! - A member whose flags name nobody else first listens for calls. The first node of kubeadm keeps
//!   such flags when its cluster grows.
//! - A bootstrapping member must not meet a running cluster that it does not belong to. Otherwise,
//!   it would bootstrap a second cluster beside it. The section below says what it does instead.
//! - A member that joins must be in the list of members.
//! - Nobody can form a cluster with members of etcd. Their own directories are imported instead.
//!
//! # A bootstrapping member that meets another cluster
//!
//! Either the directory of a member is lost, or the operator replaces all members by blank ones,
//! one by one, to get a new cluster. A bootstrapping member cannot always tell. etcd bootstraps the
//! new cluster at once. So the new cluster serves an empty store as soon as it has a majority, even
//! if two directories were lost and the last member still has all data.
//!
//! - If the running cluster has the token or an id of these flags, the directory is lost, and the
//!   member rejoins. The start fails beside members of etcd, whose data the operator probably wants
//!   to keep.
//! - Otherwise, the ids come from another `--initial-cluster-token`, so the operator may want a new
//!   cluster. The bootstrapping member waits until no member of the old cluster responds any more,
//!   and says so in the log. So clients get the old data until the old cluster loses its majority,
//!   and the new cluster begins when the last member is replaced or has been silent for a while.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, join_all};
use mainstay_config::{ClusterState, Config, PROGRAM, texts};
use mainstay_member::transport::grpc::{describe, target};
use mainstay_net::fetch;
use mainstay_net::tls::ClientTls;
use mainstay_proto::internal::DescribeResponse;
use mainstay_runtime::{Instant, Runtime, timeout};
use mainstay_store::cluster::identity::{bootstrap_member_id, token_hash};
use mainstay_store::cluster::{Member, level};
use mainstay_store::datadir::findings::Finding;
use mainstay_store::datadir::{self, NewMember};
use mainstay_store::machine::bootstrap_entries;
use mainstay_types::{ClusterId, FormatLevel, NodeId, UPGRADE_PATH};
use tracing::warn;

use super::StartError;
use super::addresses::look_up;
use super::discovery::join;
use super::recovery::Recovery;

const DEFAULT_TOKEN: &str = "etcd-cluster";

/// How long to wait for the response of a member of etcd.
const ETCD_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a bootstrapping member checks whether another cluster is still running.
const PAUSE: Duration = Duration::from_secs(1);

/// How long another cluster must be unreachable before this member bootstraps a new one. A shorter
/// silence could be just a restart.
const SILENCE: Duration = Duration::from_secs(30);

/// How often the log repeats why a bootstrapping member waits.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// The response of a running member about its cluster.
#[derive(Clone, Debug)]
struct PeerView {
    url: String,
    is_etcd: bool,
    cluster_id: ClusterId,
    applied_index: u64,
    cluster_level: FormatLevel,
    store_level: FormatLevel,
    members: Vec<Member>,
    /// The members that have published a store id, which proves that they have had a data
    /// directory.
    bound: Vec<NodeId>,
    token_hash: u64,
}

impl PeerView {
    /// Returns the id of a member with this `name` and these peer `urls` that has already run in
    /// the peer's cluster. A member without data uses this to detect that it has lost its
    /// directory. Always returns `None` if the peer runs etcd.
    fn predecessor(&self, name: &str, urls: &[String]) -> Option<NodeId> {
        let id = datadir::find_self(&self.members, urls)?;
        let member = self.members.iter().find(|member| member.id == id)?;
        let has_run = self.bound.contains(&id) || !member.client_urls.is_empty();
        (has_run && !self.is_etcd && (member.name == name || !member.is_started())).then_some(id)
    }
}

/// Determines whether a member without data bootstraps or joins, and returns its identity.
///
/// # Errors
/// [`StartError::Known`] if the member must rejoin instead.
pub(super) async fn new_member(start: &mut Recovery<'_>) -> Result<NewMember, StartError> {
    let found = determine(start).await;
    if let Err(error @ StartError::Known(_)) = &found
        && start.repairs.finding().is_none()
    {
        // Record the data loss, so that no later start bootstraps. A write error can be ignored
        // here, because the rejoin then fails too.
        let _ =
            start.repairs.update(|record| record.note(Finding::Blank, &error.to_string())).await;
    }
    found
}

/// Asks the peers about their cluster. Then derives this member's identity from the flags
/// (`--initial-cluster-state=new`), or finds it in the peers' member list (`existing`).
async fn determine(start: &mut Recovery<'_>) -> Result<NewMember, StartError> {
    let (config, runtime) = (start.config, start.runtime);
    let resolved = look_up(config, runtime).await;
    config.check_bootstrap(&resolved).map_err(StartError::Bootstrap)?;
    let member = |(name, urls): &(String, Vec<_>)| {
        let id = bootstrap_member_id(&texts(urls), &config.initial_cluster_token);
        Member { name: name.clone(), ..Member::new(id, texts(urls)) }
    };
    let initial_members: Vec<Member> = config.initial_cluster.iter().map(member).collect();
    let own =
        initial_members.iter().find(|member| member.name == config.name).map(|member| member.id);
    let own = own.expect("the check found this member among the initial members");
    let own_urls = texts(config.initial_self().unwrap_or_default());
    if start.peer_urls().is_empty() {
        start.listen().await;
    }
    // An `OLD_MEMBER` directory shows that a member has run here: a restore may have been killed
    // just after moving the old data aside.
    let names = runtime.disk().list(&config.data_dir).unwrap_or_default();
    let had_member = names.iter().any(|name| name.starts_with(datadir::OLD_MEMBER));
    let is_known = (had_member || start.repairs.finding().is_some()) && !config.force_new_cluster;
    match config.initial_cluster_state {
        ClusterState::New => {
            // Ask the peers first whether this member must rejoin, so that a rejoin does not depend
            // on the discovery service.
            if config.discovery.is_some()
                && let Some(found) = ask_others(start, /* joins */ false).await
                && let Some(id) = found.predecessor(&config.name, &own_urls)
            {
                return Err(known(id));
            }
            let named: Vec<(String, Vec<String>)> = if let Some(discovery) = &config.discovery {
                let members = join(runtime, discovery, own, &config.cluster_text()).await?;
                members.into_iter().map(|urls| (String::new(), texts(&urls))).collect()
            } else {
                // With DNS discovery, leave all names empty. Members do not know each other's
                // names, but must write identical bootstrap entries. Each publishes its name later.
                let named = config.discovery_srv.is_empty();
                let name = |name: String| if named { name } else { String::new() };
                initial_members
                    .into_iter()
                    .map(|member| (name(member.name), member.peer_urls))
                    .collect()
            };
            let token = &config.initial_cluster_token;
            let (cluster_id, initial_members, entries) =
                bootstrap_entries(&named, token).map_err(StartError::Bootstrap)?;
            // NB: With a discovery service, the peers' URLs are known only now. Add them, so that
            // `wait_for_end` asks those peers.
            start.named.extend(named.iter().flat_map(|(_, urls)| urls.clone()));
            let ids = &initial_members.voters;
            let check = |found: &PeerView| {
                // Decide whether the running cluster is the one that the flags describe. Assume so
                // unless a new token shows that the operator wants a new cluster. Comparing ids is
                // not enough, because a restored cluster's ids do not derive from its token.
                //
                // If the flags list only one member, always assume so. That member would be a
                // quorum by itself, so bootstrapping by mistake would split the cluster.
                let is_same = found.cluster_id == cluster_id
                    || token == DEFAULT_TOKEN
                    || found.token_hash == token_hash(token)
                    || ids.len() == 1
                    || found.members.iter().any(|member| ids.contains(&member.id));
                match found.predecessor(&config.name, &own_urls) {
                    Some(id) if is_same => Err(known(id)),
                    _ => may_bootstrap(own, ids, cluster_id, found),
                }
            };
            let running = wait_for_end(start, check).await?;
            // The directory shows signs of an earlier member. So bootstrap only if a running peer
            // lists this member, in which case `check` has verified that it never started.
            if is_known
                && running
                    .as_ref()
                    .is_none_or(|found| found.members.iter().all(|member| member.id != own))
            {
                return Err(known(own));
            }
            // NB: Adopt the running peer's format level. The cluster may have begun with an older
            // release, and a store of a higher level would prevent a rollback.
            let level = match running {
                Some(found) => initial_level(FormatLevel::UNSET, found.store_level, config)
                    .map_err(StartError::Bootstrap)?,
                None => config.supported_level(),
            };
            Ok(NewMember { id: own, cluster_id, entries, level })
        }
        ClusterState::Existing => {
            let mut found = ask_others(start, /* joins */ true).await;
            if found.is_none() {
                // The members in the flags may have left long ago, so wait for a current one to
                // call.
                start.listen().await;
                found = ask_others(start, /* joins */ false).await;
            }
            let Some(found) = found else {
                if is_known {
                    return Err(known(own));
                }
                return Err(StartError::Bootstrap(
                    "cannot fetch cluster info from peer urls: could not retrieve cluster \
                     information from the given URLs"
                        .to_owned(),
                ));
            };
            if let Some(id) = found.predecessor(&config.name, &own_urls) {
                return Err(known(id));
            }
            check_members_match(config, &found.members).map_err(StartError::Bootstrap)?;
            let id =
                datadir::find_self(&found.members, &own_urls).expect("it was found a moment ago");
            let me = found.members.iter().find(|member| member.id == id);
            if me.is_some_and(|member| !member.client_urls.is_empty()) {
                return Err(started(id));
            }
            if found.is_etcd {
                return Err(mixed(&found.url));
            }
            let level = initial_level(found.cluster_level, found.store_level, config)
                .map_err(StartError::Bootstrap)?;
            Ok(NewMember { id, cluster_id: found.cluster_id, entries: Vec::new(), level })
        }
    }
}

/// Returns the format level at which to create a member, from the levels that a running peer
/// reports for the `cluster` and for its own `store`. The latter counts only in a new cluster.
///
/// # Errors
/// If this release does not support that level.
pub(super) fn initial_level(
    cluster: FormatLevel,
    store: FormatLevel,
    config: &Config,
) -> Result<FormatLevel, String> {
    let supported = config.supported_level();
    let level = if cluster == FormatLevel::UNSET { store.min(supported) } else { cluster };
    if level < FormatLevel::OLDEST {
        return Err(format!("the cluster still has format level {level}. {UPGRADE_PATH}"));
    }
    level::check("cluster", level, supported).map_err(|error| error.to_string())?;
    Ok(level)
}

/// Returns the error for a member that has run before but has no data, and so must rejoin.
fn known(id: NodeId) -> StartError {
    StartError::Known(id.0)
}

/// Returns the error for a member that has run before, in a cluster of etcd or under another name.
fn started(id: NodeId) -> StartError {
    StartError::Bootstrap(format!(
        "member {:x} has already been bootstrapped. Start it with its data directory. If that is \
         lost, {}",
        id.0,
        mainstay_member::common::REPLACE
    ))
}

/// Returns the error for an attempt to form a cluster with a member of etcd.
fn mixed(url: &str) -> StartError {
    StartError::Bootstrap(format!(
        "the member at {url} responds only in HTTP/1. Either it is one of etcd, or a proxy does \
         not pass HTTP/2. To replace a member of etcd, start Mainstay on its data directory"
    ))
}

/// Polls the peers until it is safe to bootstrap. `check` returns `Some(reason)` for a peer of
/// another cluster, which must stop first.
///
/// Returns the response of a peer that passes `check`. Returns `None` if no peer responds and no
/// other cluster has been seen for `SILENCE`.
async fn wait_for_end(
    start: &mut Recovery<'_>,
    check: impl Fn(&PeerView) -> Result<Option<String>, StartError>,
) -> Result<Option<PeerView>, StartError> {
    let (runtime, mut seen, mut warned) = (start.runtime, None, None);
    loop {
        let found = ask_others(start, /* joins */ false).await;
        let now = runtime.now();
        let is_due = |last: Option<Instant>, after| last.is_none_or(|last| now - last >= after);
        match found {
            Some(found) => match check(&found)? {
                Some(reason) => {
                    seen = Some(now);
                    if is_due(warned, WARN_INTERVAL) {
                        warned = Some(now);
                        warn!(reason, "waiting until another cluster has stopped");
                    }
                }
                None => return Ok(Some(found)),
            },
            None if is_due(seen, SILENCE) => return Ok(None),
            None => {}
        }
        runtime.sleep(PAUSE).await;
    }
}

/// Checks the peer's response `found`, so that this member does not bootstrap a second cluster
/// beside a running one. `ids` and `cluster_id` describe the cluster that it would bootstrap.
///
/// Returns `Ok(None)` to proceed, or `Ok(Some(reason))` to wait until the peer's cluster has
/// stopped.
fn may_bootstrap(
    own: NodeId,
    ids: &BTreeSet<NodeId>,
    cluster_id: ClusterId,
    found: &PeerView,
) -> Result<Option<String>, StartError> {
    // A peer that has just joined knows no members yet, so its response proves nothing.
    if found.members.is_empty() {
        return Ok(None);
    }
    let me = found.members.iter().find(|member| member.id == own);
    if me.is_some_and(|member| !member.client_urls.is_empty()) {
        return Err(started(own));
    }
    if found.cluster_id != cluster_id {
        // No member of the peer's cluster has published client URLs, so that cluster has never
        // served. Ignore the peer, which may just have wrong flags.
        if found.members.iter().all(|member| member.client_urls.is_empty()) {
            return Ok(None);
        }
        let text = format!(
            "the member at {} belongs to cluster {:x}, which is already running, and these flags \
             would bootstrap cluster {:x}. To join the running cluster, add this member with \
             `member add`, and use --initial-cluster-state=existing",
            found.url, found.cluster_id.0, cluster_id.0
        );
        if found.is_etcd || found.members.iter().any(|member| ids.contains(&member.id)) {
            return Err(StartError::Bootstrap(text));
        }
        return Ok(Some(format!("{text}. To replace it, stop or replace its other members, too")));
    }
    match me {
        None => Err(StartError::Removed(own.0)),
        Some(_) if found.is_etcd => Err(mixed(&found.url)),
        Some(_) => Ok(None),
    }
}

/// Checks that the running cluster's `members` match `--initial-cluster`, by their peer URLs.
fn check_members_match(config: &Config, members: &[Member]) -> Result<(), String> {
    if members.len() != config.initial_cluster.len() {
        return Err("error validating peerURLs: member count is unequal".to_owned());
    }
    for (_, urls) in &config.initial_cluster {
        if datadir::find_self(members, &texts(urls)).is_none() {
            return Err(format!(
                "error validating peerURLs: PeerURLs: no match found for existing member ({})",
                texts(urls).join(",")
            ));
        }
    }
    Ok(())
}

/// Asks all known peers concurrently for their view of the cluster, and returns the view with the
/// highest applied index.
///
/// etcd uses the first response instead. But a lagging peer may not know yet that this member was
/// added, or may still list a removed member at the same URL. Peers that run etcd report no applied
/// index, so their views are used only if no Mainstay peer responds.
///
/// Unreachable peers are logged only if `joins` is set. During a bootstrap, it is normal for peers
/// not to be running yet.
async fn ask_others(start: &mut Recovery<'_>, joins: bool) -> Option<PeerView> {
    let (urls, runtime, tls) = (start.peer_urls(), start.runtime, start.repairs.tls.as_ref());
    let asked = urls.iter().map(|url| ask(runtime, tls, url, joins).boxed());
    let (config, own_urls) = (start.config, start.own_urls());
    // Ignore a peer that is not in the flags, unless it knows this member. It may belong to a
    // cluster that lists this URL by mistake, which must not block the start.
    let is_relevant = |found: &PeerView| {
        start.named.contains(&found.url) || found.predecessor(&config.name, &own_urls).is_some()
    };
    let mut newest: Option<PeerView> = None;
    for response in join_all(asked).await.into_iter().flatten().filter(is_relevant) {
        let rank = |response: &PeerView| (!response.is_etcd, response.applied_index);
        if newest.as_ref().is_none_or(|newest| rank(&response) > rank(newest)) {
            newest = Some(response);
        }
    }
    newest
}

/// Asks the peer at `url` about its cluster, first with Mainstay's gRPC call and then with etcd's
/// HTTP endpoint. If both fail and `joins` is set, logs a warning.
async fn ask(
    runtime: &Runtime,
    tls: Option<&Arc<ClientTls>>,
    url: &str,
    joins: bool,
) -> Option<PeerView> {
    let error = match describe(runtime, url, tls, None).await {
        Ok(found) => return Some(peer_view(url, found)),
        Err(error) => error,
    };
    let asked = ask_etcd(runtime, url, tls);
    let response = timeout(runtime, ETCD_TIMEOUT, asked).await.ok().flatten();
    if joins && response.is_none() {
        warn!(address = url, error = error.message(), "failed to get cluster response");
    }
    response
}

fn peer_view(url: &str, found: DescribeResponse) -> PeerView {
    let bound =
        found.members.iter().filter(|it| it.store_id != 0).map(|it| NodeId(it.id)).collect();
    let members = found.members.into_iter().map(|member| Member {
        id: NodeId(member.id),
        peer_urls: member.peer_urls,
        learner: member.is_learner,
        name: member.name,
        client_urls: member.client_urls,
    });
    PeerView {
        url: url.to_owned(),
        is_etcd: false,
        cluster_id: ClusterId(found.cluster_id),
        applied_index: found.applied_index,
        cluster_level: FormatLevel::new(found.cluster_level),
        store_level: FormatLevel::new(found.store_level),
        members: members.collect(),
        bound,
        token_hash: found.token_hash,
    }
}

/// Asks a member of etcd for the members of its cluster.
async fn ask_etcd(runtime: &Runtime, url: &str, tls: Option<&Arc<ClientTls>>) -> Option<PeerView> {
    let (address, tls) = target(url, tls).ok()?;
    let (head, body) = fetch(runtime, &address, tls.as_ref(), "/members").await.ok()?;
    read_etcd(url, &head, &body)
}

/// Parses etcd's response to `/members`, whose headers carry the cluster id. Returns `None` if the
/// response is from Mainstay, which may have begun to serve just after the gRPC call failed.
fn read_etcd(url: &str, head: &str, body: &[u8]) -> Option<PeerView> {
    let field = |wanted: &str| {
        let mut fields = head.lines().filter_map(|line| line.split_once(':'));
        fields.find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim())
    };
    if field("server") == Some(PROGRAM) {
        return None;
    }
    let id = field("x-etcd-cluster-id")?;
    Some(PeerView {
        url: url.to_owned(),
        is_etcd: true,
        cluster_id: ClusterId(u64::from_str_radix(id, 16).ok()?),
        applied_index: 0,
        cluster_level: FormatLevel::UNSET,
        store_level: FormatLevel::UNSET,
        members: serde_json::from_slice(body).ok()?,
        bound: Vec::new(),
        token_hash: 0,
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
    fn a_bootstrap_beside_a_running_cluster_is_rejected() {
        let cluster = ClusterId(0xce2a_822c_ea30_bfca);
        let etcd = read_etcd("http://a:2380", HEAD, BODY).expect("etcd's page");
        let ids = BTreeSet::from([NodeId(8), NodeId(9)]);
        let said =
            |own, cluster, found: &PeerView| match may_bootstrap(NodeId(own), &ids, cluster, found)
            {
                Ok(None) => String::new(),
                Ok(Some(reason)) => format!("waits: {reason}"),
                Err(error) => error.to_string(),
            };
        assert!(said(7, cluster, &etcd).contains("member 7 has already been bootstrapped"));
        assert!(said(8, cluster, &etcd).contains("is one of etcd"));
        assert!(said(9, cluster, &etcd).contains("permanently removed"));
        let text = "the member at http://a:2380 belongs to cluster ce2a822cea30bfca";
        assert!(said(8, ClusterId(1), &etcd).starts_with(text));
        let mut ours = PeerView { is_etcd: false, ..etcd };
        assert_eq!(said(8, cluster, &ours), "", "another initial member was faster");
        assert!(said(8, ClusterId(1), &ours).starts_with(text), "the same token");
        ours.members[1].id = NodeId(7777);
        assert!(said(8, ClusterId(1), &ours).starts_with(&format!("waits: {text}")));
        ours.members.remove(0);
        assert_eq!(said(8, ClusterId(1), &ours), "", "a peer with wrong flags, which never served");
        ours.members.clear();
        assert_eq!(said(8, cluster, &ours), "", "a peer that has just joined");
    }

    #[test]
    fn other_pages_are_not_those_of_etcd() {
        assert!(read_etcd("", "HTTP/1.0 200 OK", BODY).is_none());
        assert!(read_etcd("", HEAD, b"<html>").is_none());
        assert!(read_etcd("", &format!("{HEAD}\r\nserver: {PROGRAM}"), BODY).is_none());
    }
}
