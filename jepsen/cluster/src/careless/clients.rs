//! Writes unique keys, remembers which ones were acknowledged, and checks what the members serve.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::future::join_all;
use harness::Channel;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::cluster_client::ClusterClient;
use mainstay_proto::etcdserverpb::kv_client::KvClient;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::machine::endpoint;
use crate::members::name;

/// The time limit of one request.
const ATTEMPT: Duration = Duration::from_secs(2);
/// How long a client retries, which leaves room for an election with one split vote.
pub(super) const RETRIES: Duration = Duration::from_secs(5);

/// What a cluster does for its clients, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Service {
    /// All members vote, accept writes, and return all acknowledged writes.
    Whole,
    /// Some members accept writes and return all acknowledged writes, and the others don't serve.
    Degraded,
    /// The members that serve agree, but lack acknowledged writes.
    Lossy,
    /// Two members serve different data.
    Split,
    /// No member accepts writes.
    Stuck,
}

/// The result of [`Clients::examine`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Examination {
    pub service: Service,
    /// For each member that serves, the labels of the acknowledged writes that it lacks.
    pub missing: BTreeMap<usize, BTreeSet<String>>,
}

/// A handle to the record of all writes.
#[derive(Clone, Default)]
pub(super) struct Clients(Arc<Mutex<BTreeMap<Bytes, Write>>>);

struct Write {
    value: Bytes,
    /// Says when the write was made, such as "step 3".
    label: String,
    is_acknowledged: bool,
}

/// The response to a linearizable read.
pub(super) struct View {
    /// The value and `mod_revision` of each key.
    found: BTreeMap<Bytes, (Bytes, i64)>,
    /// The labels of the writes that were acknowledged before the read began, but are absent, and
    /// of those that have a wrong value.
    pub missing: BTreeSet<String>,
}

impl Clients {
    /// Writes five new keys in one transaction. Each key starts with a random digit, so that a read
    /// can sample a tenth of them.
    pub(super) async fn write(&self, member: usize, label: &str) -> Result<()> {
        let key = |_| format!("{}/{:016x}", rand::random_range(0..10), rand::random::<u64>());
        let keys: Vec<_> = (0..5).map(key).map(Bytes::from).collect();
        let mut txn = pb::TxnRequest::default();
        for key in &keys {
            let mut value = vec![0; 200];
            rand::fill(&mut value[..]);
            let value = Bytes::from(value);
            let put =
                pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
            txn.success
                .push(pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) });
            let write = Write { value, label: label.to_owned(), is_acknowledged: false };
            self.writes().insert(key.clone(), write);
        }
        ask(member, async move |channel| KvClient::new(channel).txn(txn).await).await?;
        for key in keys {
            self.writes().entry(key).and_modify(|write| write.is_acknowledged = true);
        }
        Ok(())
    }

    /// Reads all keys with `prefix`, and compares them with the writes.
    pub(super) async fn read(&self, member: usize, prefix: &str) -> Result<View> {
        let expected = self.acknowledged(prefix);
        let key = format!("{prefix}\0").into();
        let range_end = format!("{prefix}~").into();
        let range = pb::RangeRequest { key, range_end, ..Default::default() };
        let response = ask(member, async move |channel| {
            KvClient::new(channel).max_decoding_message_size(usize::MAX).range(range).await
        });
        let kvs = response.await?.kvs.into_iter();
        let found: BTreeMap<_, _> = kvs.map(|kv| (kv.key, (kv.value, kv.mod_revision))).collect();
        let writes = self.writes();
        let absent = expected.iter().filter(|key| !found.contains_key(*key));
        let mut missing: BTreeSet<_> = absent.map(|key| writes[key].label.clone()).collect();
        for (key, (value, _)) in found.iter().filter(|(key, _)| !key.starts_with(b"probe/")) {
            match writes.get(key) {
                Some(write) if write.value == *value => {}
                Some(write) => drop(missing.insert(format!("{} (wrong value)", write.label))),
                None => drop(missing.insert("an unknown key".to_owned())),
            }
        }
        Ok(View { found, missing })
    }

    /// Writes a probe through each of `size` members, and then reads everything from each. Two
    /// clusters with equal data thus show up as a split, because each lacks the other's probe.
    pub(super) async fn examine(&self, size: usize) -> Examination {
        let mut compared = self.acknowledged("");
        let probes = join_all((0..size).map(|member| retry(RETRIES, move || probe(member)))).await;
        let writable = (0..size).filter(|member| probes[*member].is_ok());
        let reads = writable.map(async |member| {
            Some((member, retry(RETRIES, || self.read(member, "")).await.ok()?))
        });
        let views: BTreeMap<_, _> = join_all(reads).await.into_iter().flatten().collect();
        compared.extend(probes.into_iter().flatten());
        let differ = |one: &View, other: &View| {
            compared.iter().any(|key| one.found.get(key) != other.found.get(key))
        };
        let all_vote = async || {
            let listed = list_members(0).await.unwrap_or_default();
            listed.len() == size && listed.iter().all(|member| !member.is_learner)
        };
        let service = match views.values().next() {
            None => Service::Stuck,
            Some(first) if views.values().any(|view| differ(first, view)) => Service::Split,
            Some(_) if views.values().any(|view| !view.missing.is_empty()) => Service::Lossy,
            Some(_) if views.len() == size && all_vote().await => Service::Whole,
            Some(_) => Service::Degraded,
        };
        let missing = views.into_iter().map(|(member, view)| (member, view.missing)).collect();
        Examination { service, missing }
    }

    fn acknowledged(&self, prefix: &str) -> Vec<Bytes> {
        let writes = self.writes();
        let keys = writes.iter().filter(|(_, write)| write.is_acknowledged).map(|(key, _)| key);
        keys.filter(|key| key.starts_with(prefix.as_bytes())).cloned().collect()
    }

    fn writes(&self) -> MutexGuard<'_, BTreeMap<Bytes, Write>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Service {
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Whole => "all members serve all writes",
            Self::Degraded => "some members serve all writes",
            Self::Lossy => "serves, but writes are missing",
            Self::Split => "members disagree",
            Self::Stuck => "stuck",
        }
    }
}

impl std::fmt::Display for Examination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.service.describe())?;
        for (member, labels) in self.missing.iter().filter(|_| self.service != Service::Whole) {
            let labels: Vec<_> = labels.iter().map(String::as_str).collect();
            match labels[..] {
                [] => write!(f, "; {} has all", name(*member))?,
                _ => write!(f, "; {} lacks {}", name(*member), labels.join(", "))?,
            }
        }
        Ok(())
    }
}

/// Writes a key that does not count as an acknowledged write, and returns it.
async fn probe(member: usize) -> Result<Bytes> {
    let key = Bytes::from(format!("probe/{:016x}", rand::random::<u64>()));
    let put = pb::PutRequest { key: key.clone(), ..Default::default() };
    ask(member, async move |channel| KvClient::new(channel).put(put).await).await?;
    Ok(key)
}

/// Lists the members linearizably, which only succeeds if `member` has a quorum.
pub(super) async fn list_members(member: usize) -> Result<Vec<pb::Member>> {
    let request = pb::MemberListRequest { linearizable: true };
    let list =
        ask(member, async move |channel| ClusterClient::new(channel).member_list(request).await);
    Ok(list.await?.members)
}

/// Makes one request on a new connection to `member`.
pub(super) async fn ask<T, F>(member: usize, request: impl FnOnce(Channel) -> F) -> Result<T>
where
    F: Future<Output = tonic::Result<tonic::Response<T>>>,
{
    let channel = endpoint(member).connect(ATTEMPT).await?;
    Ok(timeout(ATTEMPT, request(channel)).await.context("no response")??.into_inner())
}

/// Repeats `attempt` until it succeeds or `limit` has passed.
pub(super) async fn retry<T, F>(limit: Duration, mut attempt: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let deadline = tokio::time::Instant::now() + limit;
    loop {
        let result = attempt().await;
        if result.is_ok() || tokio::time::Instant::now() >= deadline {
            return result;
        }
        sleep(Duration::from_millis(250)).await;
    }
}
