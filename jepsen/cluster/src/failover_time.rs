//! Measures how long writes are unavailable after `kill -9` of the leader, and checks that no
//! acknowledged write is lost.
//!
//! Writers on the two followers put as fast as they can. Each put has a unique key and a short
//! deadline, and is never retried. The failover time is the longest gap between two
//! acknowledgements around the kill. Before the next round, every member (including the restarted
//! one) must have every acknowledged key.
//!
//! When several servers are compared, each keeps its cluster for the whole run and they take turns,
//! in a different order each round, so that a slow spell on the machine affects all of them.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::kv_client::KvClient;

use super::members::{MEMBERS, Members, Setup};

/// How long a writer waits for a response.
const DEADLINE: Duration = Duration::from_millis(100);
/// Writers per follower.
const WRITERS: usize = 4;

/// The measurements of one server.
pub(crate) struct Report {
    pub binary: String,
    /// The failover time of each round, in order.
    pub times: Vec<Duration>,
    /// The number of acknowledged puts in all rounds.
    pub acknowledged: usize,
    /// One entry per acknowledged key that was missing from a member afterwards.
    pub lost: Vec<String>,
}

impl Report {
    pub(crate) fn median(&self) -> Duration {
        let mut sorted = self.times.clone();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied().unwrap_or_default()
    }
}

/// Starts a cluster for each binary, and kills each cluster's leader `rounds` times.
pub(crate) async fn measure(
    binaries: &[&Path],
    directory: &Path,
    rounds: usize,
) -> Result<Vec<Report>> {
    let mut clusters = Vec::new();
    for (place, binary) in binaries.iter().enumerate() {
        let members =
            Members::start(Setup::plain(binary), &directory.join(place.to_string())).await?;
        let seen = Report {
            binary: binary.display().to_string(),
            times: Vec::new(),
            acknowledged: 0,
            lost: Vec::new(),
        };
        clusters.push((members, seen));
    }
    for round in 0..rounds {
        let first = round % clusters.len();
        clusters.rotate_left(first);
        for (members, seen) in &mut clusters {
            once(members, seen, round)
                .await
                .with_context(|| format!("{}, round {}", seen.binary, round + 1))?;
        }
        clusters.rotate_right(first);
    }
    Ok(clusters.into_iter().map(|(_, seen)| seen).collect())
}

/// The puts that were acknowledged, with the time of each response.
type Acknowledged = Arc<Mutex<Vec<(Instant, Bytes)>>>;

async fn once(members: &mut Members, seen: &mut Report, round: usize) -> Result<()> {
    members.wait(Duration::from_secs(30)).await?;
    // Give the members time to connect to each other and catch up.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let leader = members.leader().await.context("no leader")?;
    let acknowledged = Acknowledged::default();
    let mut writers = Vec::new();
    for place in (0..MEMBERS).filter(|place| *place != leader) {
        let channel = members.plans[place].endpoint.connect(Duration::from_secs(5)).await?;
        for writer in 0..WRITERS {
            let name = format!("failover/{round:03}/{place}/{writer}");
            writers.push(tokio::spawn(write(
                KvClient::new(channel.clone()),
                name,
                acknowledged.clone(),
            )));
        }
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let killed = Instant::now();
    members.kill(leader);
    tokio::time::sleep(Duration::from_secs(6)).await;
    writers.iter().for_each(|writer| writer.abort());
    members.restart(leader)?;
    let acknowledged =
        std::mem::take(&mut *acknowledged.lock().unwrap_or_else(PoisonError::into_inner));
    seen.times.push(longest_pause(&acknowledged, killed)?);
    seen.acknowledged += acknowledged.len();
    members.wait(Duration::from_secs(30)).await?;
    let wanted: BTreeSet<Bytes> = acknowledged.into_iter().map(|(_, key)| key).collect();
    for place in 0..MEMBERS {
        let held = held(members, place, round).await?;
        let lost = wanted.difference(&held);
        seen.lost
            .extend(lost.map(|key| format!("{} at m{}", String::from_utf8_lossy(key), place + 1)));
    }
    Ok(())
}

/// Puts new keys in a loop until the task is aborted.
async fn write(kv: KvClient<harness::Channel>, name: String, acknowledged: Acknowledged) {
    for number in 0..u64::MAX {
        let key = Bytes::from(format!("{name}/{number}"));
        let put = pb::PutRequest { key: key.clone(), value: "x".into(), ..Default::default() };
        let mut kv = kv.clone();
        match tokio::time::timeout(DEADLINE, kv.put(put)).await {
            Ok(Ok(_)) => {
                acknowledged
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .push((Instant::now(), key));
            }
            // Back off briefly. Rejections return immediately, so a tight loop would only burn CPU.
            _ => tokio::time::sleep(Duration::from_millis(2)).await,
        }
    }
}

/// Returns the longest gap between consecutive acknowledgements, among the gaps that end after
/// `killed`.
fn longest_pause(acknowledged: &[(Instant, Bytes)], killed: Instant) -> Result<Duration> {
    let times = acknowledged.iter().map(|(time, _)| *time);
    let pairs = times.clone().zip(times.skip(1));
    let pause = pairs.filter(|(_, later)| *later > killed).map(|(one, other)| other - one).max();
    let resumed = acknowledged.last().is_some_and(|(last, _)| *last > killed + DEADLINE);
    pause.filter(|_| resumed).context("no write succeeded in the 6 s after the leader's death")
}

/// Returns the keys of `round` that the member at `place` has.
async fn held(members: &Members, place: usize, round: usize) -> Result<BTreeSet<Bytes>> {
    let channel = members.plans[place].endpoint.connect(Duration::from_secs(5)).await?;
    let range = pb::RangeRequest {
        key: format!("failover/{round:03}/").into(),
        range_end: format!("failover/{round:03}0").into(),
        keys_only: true,
        ..Default::default()
    };
    let mut kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
    let response = kv.range(range).await?.into_inner();
    Ok(response.kvs.into_iter().map(|kv| kv.key).collect())
}
