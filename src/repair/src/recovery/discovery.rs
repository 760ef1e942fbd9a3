//! Finds the initial members of a new cluster through a discovery service, which is another running
//! cluster (`--discovery-endpoints`).
//!
//! An operator writes the number of members to the key `/_etcd/registry/TOKEN/_config/size`. Each
//! member writes its name and its peer URLs to `/_etcd/registry/TOKEN/members/ID`, and waits until
//! there are enough members. The keys with the lowest creation revisions count, so all members find
//! the same ones. The keys are those of etcd, so members of etcd could read them.
//!
//! Several members may have the same name, because the default is the same for all. The URLs
//! tell them apart, and each member publishes its name later.
//!
//! A request that fails is repeated forever, with a backoff. A wrong or missing size and a
//! full cluster end the start.

use std::collections::BTreeSet;
use std::time::Duration;

use mainstay_client::{Client, Credentials, Error, Options, WatchSpec};
use mainstay_config::{Discovery, Url, parse_initial_cluster};
use mainstay_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use mainstay_runtime::{Backoff, Runtime};
use mainstay_tls::ClientTlsOptions;
use mainstay_types::NodeId;
use tracing::{info, warn};

use crate::StartError;

/// The pauses between the attempts of one request, as in etcd.
const RETRIES: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(256));

/// A key of the registry with its value. `created` is the revision of its creation.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    key: String,
    value: String,
    created: i64,
}

/// Registers this member with the discovery service, and waits for the other members. `own` lists
/// this member's peer URLs as `name=url,name=url`. Returns the sorted peer URLs of each member.
pub(crate) async fn join(
    runtime: &Runtime,
    discovery: &Discovery,
    id: NodeId,
    own: &str,
) -> Result<Vec<Vec<Url>>, StartError> {
    info!("Bootstrapping cluster using v3 discovery.");
    let joined = match Registry::new(runtime, discovery, id) {
        Ok(registry) => registry.join(own).await,
        Err(why) => Err(why),
    };
    let (cluster, members) = joined.map_err(|why| {
        let error = StartError::Discovery(why);
        warn!(
            "discovery-token" = discovery.token,
            "discovery-endpoints" = ?discovery.endpoints,
            %error,
            "failed to bootstrap; discovery token was already used"
        );
        warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
        error
    })?;
    info!(cluster, "discovery joined cluster successfully");
    let mut seen = BTreeSet::new();
    if !members.iter().flatten().all(|url| seen.insert(url.clone())) {
        let text = format!("discovery cluster {cluster} has duplicate url");
        return Err(StartError::Bootstrap(text));
    }
    Ok(members)
}

/// A client for the discovery service's keys under one discovery token.
struct Registry {
    client: Client,
    limit: Duration,
    size_key: String,
    /// The keys of all members begin with this prefix.
    members_key: String,
    own_key: String,
}

impl Registry {
    fn new(runtime: &Runtime, discovery: &Discovery, id: NodeId) -> Result<Self, String> {
        let client =
            Client::new(runtime, &options(discovery)).map_err(|error| error.to_string())?;
        let root = format!("/_etcd/registry/{}", discovery.token);
        Ok(Self {
            client,
            limit: discovery.request_timeout,
            size_key: format!("{root}/_config/size"),
            members_key: format!("{root}/members"),
            own_key: format!("{root}/members/{:x}", id.0),
        })
    }

    /// Registers this member and waits for the rest. Returns the cluster in the form of
    /// `--initial-cluster`, and each member's peer URLs.
    async fn join(&self, own: &str) -> Result<(String, Vec<Vec<Url>>), String> {
        self.found().await?;
        let key = self.own_key.clone().into();
        let value = own.to_owned().into();
        let put = PutRequest { key, value, ..PutRequest::default() };
        self.repeated("register member itself", || self.client.put(put.clone(), self.limit()))
            .await;
        info!(
            "memberKey" = self.own_key,
            "memberInfo" = own,
            "register member itself successfully"
        );
        loop {
            let (size, members, revision) = self.found().await?;
            if members.len() >= size {
                return cluster(&members[..size]);
            }
            info!(
                "clusterSize" = size,
                "found-peers" = members.len(),
                "waiting for peers from discovery service"
            );
            self.changed(revision).await;
        }
    }

    /// Reads the expected cluster size, the registered members (oldest first), and the revision of
    /// that read. Fails if the cluster is full without this member.
    async fn found(&self) -> Result<(usize, Vec<Entry>, i64), String> {
        let size = self.read(&self.size_key, /* prefix */ false).await;
        let size = size_of(&entries(size))?;
        let response = self.read(&self.members_key, /* prefix */ true).await;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let members = members_of(entries(response));
        if is_full(&members, size, &self.own_key) {
            return Err("discovery: cluster is full".to_owned());
        }
        Ok((size, members, revision))
    }

    async fn read(&self, key: &str, prefix: bool) -> RangeResponse {
        let mut range = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
        if prefix {
            range.range_end = end_of(key).into();
        }
        let read = || self.client.range(range.clone(), self.limit());
        self.repeated("cluster status check", read).await
    }

    /// Waits until the registered members change after `revision`. If the watch fails, returns
    /// after a pause, so that the caller falls back to polling.
    async fn changed(&self, revision: i64) {
        let mut watcher = self.client.watch(WatchSpec {
            key: self.members_key.clone().into(),
            range_end: end_of(&self.members_key).into(),
            revision: revision + 1,
            ..WatchSpec::default()
        });
        loop {
            match watcher.next().await {
                Ok(response) if response.canceled => break,
                Ok(response) if !response.events.is_empty() => return,
                Ok(_) => {}
                Err(error) => {
                    warn!(%error, "failed to watch the members in the discovery service");
                    break;
                }
            }
        }
        self.client.runtime().sleep(Duration::from_secs(1)).await;
    }

    /// Repeats a request until it succeeds.
    async fn repeated<T, F>(&self, step: &str, request: impl Fn() -> F) -> T
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut retries = RETRIES;
        loop {
            let error = match request().await {
                Ok(response) => return response,
                Err(error) => error,
            };
            let backoff = retries.pause();
            warn!(%error, reason = step, ?backoff, "retry connecting to discovery service");
            self.client.runtime().sleep(backoff).await;
        }
    }

    /// Returns the request timeout. A configured value of zero means no timeout.
    fn limit(&self) -> Option<Duration> {
        Some(self.limit).filter(|limit| !limit.is_zero())
    }
}

fn options(discovery: &Discovery) -> Options {
    // etcd's help text allows `name:password` as the user.
    let (user, password) = match discovery.user.split_once(':') {
        Some((user, password)) if discovery.password.is_empty() => (user, password),
        _ => (discovery.user.as_str(), discovery.password.as_str()),
    };
    let credentials = if user.is_empty() || password.is_empty() {
        Credentials::None
    } else {
        Credentials::Password { user: user.to_owned(), password: password.to_owned() }
    };
    let tls = ClientTlsOptions {
        trusted_ca_file: discovery.ca_file.clone(),
        cert_and_key_files: discovery.cert_file.clone().zip(discovery.key_file.clone()),
        insecure_skip_verify: discovery.insecure_skip_tls_verify,
        ..ClientTlsOptions::default()
    };
    let has_tls = tls.trusted_ca_file.is_some()
        || tls.cert_and_key_files.is_some()
        || tls.insecure_skip_verify;
    Options {
        endpoints: discovery.endpoints.clone(),
        credentials,
        tls,
        tls_by_default: has_tls || !discovery.insecure_transport,
        dial_timeout: discovery.dial_timeout,
        keepalive_time: discovery.keepalive_time,
        keepalive_timeout: discovery.keepalive_timeout,
        ..Options::default()
    }
}

fn entries(response: RangeResponse) -> Vec<Entry> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let entry = |kv: &mainstay_proto::mvccpb::KeyValue| Entry {
        key: text(&kv.key),
        value: text(&kv.value),
        created: kv.create_revision,
    };
    response.kvs.iter().map(entry).collect()
}

/// Returns the first key after all keys that begin with `prefix`.
fn end_of(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    let last = end.last_mut().expect("the prefix is not empty");
    *last += 1; // It is an ASCII letter.
    end
}

/// Parses the expected cluster size from the result of reading the `_config/size` key.
fn size_of(entries: &[Entry]) -> Result<usize, String> {
    let [entry, ..] = entries else { return Err("discovery: size key not found".to_owned()) };
    let size = entry.value.parse().ok().filter(|size| *size > 0);
    size.ok_or_else(|| "discovery: size key is bad".to_owned())
}

/// Drops entries that are not of the form `name=url`, and sorts the rest in order of registration.
fn members_of(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.retain(|entry| {
        let valid = entry.value.contains('=');
        let key = &entry.key;
        let value = &entry.value;
        if valid {
            info!("memberKey" = key, "memberInfo" = value, "found peer from discovery service");
        } else {
            let text = "invalid peer info returned from discovery service";
            warn!("memberKey" = key, "memberInfo" = value, "{text}");
        }
        valid
    });
    entries.sort_by_key(|entry| entry.created);
    entries
}

/// Returns `true` if `size` other members registered before this one.
fn is_full(members: &[Entry], size: usize, own_key: &str) -> bool {
    members.len() >= size && !members[..size].iter().any(|member| member.key == own_key)
}

/// Returns the members in the form of `--initial-cluster`, and the peer URLs of each one.
fn cluster(members: &[Entry]) -> Result<(String, Vec<Vec<Url>>), String> {
    let texts: Vec<&str> = members.iter().map(|member| member.value.as_str()).collect();
    let urls = members.iter().map(|member| {
        let named = parse_initial_cluster(&member.value)?;
        let mut urls: Vec<Url> = named.into_iter().flat_map(|(_, urls)| urls).collect();
        urls.sort();
        Ok(urls)
    });
    let urls: Result<_, String> = urls.collect();
    Ok((texts.join(","), urls.map_err(|_| "discovery: invalid peer URL".to_owned())?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &str, value: &str, created: i64) -> Entry {
        Entry { key: key.to_owned(), value: value.to_owned(), created }
    }

    fn urls_of(list: &str) -> Vec<Url> {
        Url::parse_list(list.split(',')).expect("valid URLs")
    }

    #[test]
    fn members_with_the_same_name_stay_apart() {
        let found = [entry("a", "default=http://h1:1", 1), entry("b", "default=http://h2:1", 2)];
        let (_, urls) = cluster(&found).expect("valid URLs");
        assert_eq!(urls, [urls_of("http://h1:1"), urls_of("http://h2:1")]);
    }

    #[test]
    fn the_oldest_members_are_the_cluster() {
        let found = vec![
            entry("a", "m1=http://h1:1", 30),
            entry("b", "no member", 5),
            entry("c", "m3=http://h3:1,m3=http://h3:2", 10),
            entry("d", "m2=http://h2:1", 20),
        ];
        let members = members_of(found);
        let (text, urls) = cluster(&members[..2]).expect("valid URLs");
        assert_eq!(text, "m3=http://h3:1,m3=http://h3:2,m2=http://h2:1");
        assert_eq!(urls, [urls_of("http://h3:1,http://h3:2"), urls_of("http://h2:1")]);
        for (own, size, full) in
            [("a", 2, true), ("d", 2, false), ("a", 3, false), ("x", 3, true), ("x", 4, false)]
        {
            assert_eq!(is_full(&members, size, own), full, "{own} of {size}");
        }
        let wrong = [entry("a", "m1=nowhere", 1)];
        assert_eq!(cluster(&wrong), Err("discovery: invalid peer URL".to_owned()));
    }

    #[test]
    fn a_size_is_a_positive_number() {
        assert_eq!(size_of(&[entry("s", "3", 1)]), Ok(3));
        assert_eq!(size_of(&[]), Err("discovery: size key not found".to_owned()));
        for bad in ["", "0", "-1", "three"] {
            let bad = size_of(&[entry("s", bad, 1)]);
            assert_eq!(bad, Err("discovery: size key is bad".to_owned()));
        }
    }
}
