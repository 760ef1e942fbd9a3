//! Compares the keys of the voters, for `top` and `doctor`. Each voter hashes its whole store for
//! that.
//!
//! After a linearizable read, a member must have every revision that any member had before. If it
//! lacks one, its data differs. The remaining members are compared by their hashes at the newest
//! such revision. Hashes are comparable only at the same compact revision.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_client::{Client, Rejection};
use mainstay_proto::etcdserverpb::{HashKvRequest, RangeRequest};
use mainstay_shell::silence::Silence;
use mainstay_stats::Verdict;
use mainstay_types::NodeId;

use super::probe::{Probe, Prober};

/// The minimum timeout for HashKV. A longer `--command-timeout` takes precedence.
const HASH_LIMIT: Duration = Duration::from_secs(120);

/// The result of a comparison.
#[derive(Clone)]
pub(super) struct Comparison {
    /// The verdict about the voters that took part.
    pub verdict: Verdict,
    /// One sentence for each voter that could not be compared, with the reason.
    pub left_out: Vec<String>,
}

struct Voter {
    id: NodeId,
    name: String,
    /// A client for the voter, or why it is left out of the comparison.
    client: Result<Client, String>,
}

#[derive(Clone, Copy, PartialEq)]
struct Hash {
    revision: i64,
    compact_revision: i64,
    hash: u32,
}

/// Checks whether the voters in `probe` have the same keys. `limit` is the timeout of each read.
pub(super) fn compare(
    prober: &Prober<'_>,
    probe: &Probe,
    limit: Duration,
) -> impl Future<Output = Comparison> + use<> {
    let voters = probe.members.iter().filter(|seen| !seen.member.is_learner).map(|seen| {
        let client = match (&seen.status, prober.client(&seen.endpoint)) {
            (Ok(status), _) if status.leader == 0 => Err("has no leader".to_owned()),
            (Ok(_), _) if probe.has_corrupt_alarm(seen) => Err("has the alarm CORRUPT".to_owned()),
            (Ok(_), Some(client)) => Ok(client.clone()),
            _ => Err("does not respond".to_owned()),
        };
        Voter { id: NodeId(seen.member.id), name: seen.name(), client }
    });
    // Without a member list, the probe has only the given endpoints. They may not cover all voters,
    // so nothing is compared.
    let voters = voters.collect();
    let is_listed = probe.is_listed;
    async move {
        if is_listed { rounds(voters, limit).await } else { undone("No member lists the members.") }
    }
}

/// Returns the result for a comparison that could not be made. The verdict is `Equal` only because
/// no difference was seen, and `left_out` carries the `reason`.
fn undone(reason: &str) -> Comparison {
    Comparison { verdict: Verdict::Equal, left_out: vec![reason.to_owned()] }
}

/// Compares the voters' hashes. Makes up to three attempts, because compactions can interfere.
async fn rounds(mut voters: Vec<Voter>, limit: Duration) -> Comparison {
    if voters.len() == 1 {
        return Comparison { verdict: Verdict::Equal, left_out: Vec::new() };
    }
    let mut compactions_before = Vec::new();
    // NB: If the requested revision is the compact revision, etcd rejects HashKV, or responds from
    // a cache that a restart clears. That is why the second attempt asks for the current revision
    // (0), which is the same on all members of an idle cluster.
    for asks_for_current in [false, true, false] {
        let newest = newest_revision(&mut voters, limit).await;
        let asked = if asks_for_current { 0 } else { newest };
        let attempt = Attempt::run(&voters, newest, asked, limit).await;

        let hashes = || attempt.hashes.values().flatten();
        let compactions: Vec<i64> = hashes().map(|hash| hash.compact_revision).collect();
        let is_uniform = compactions.windows(2).all(|pair| pair[0] == pair[1]);
        // Different compact revisions may only mean that a compaction raced with the requests. But
        // compactions are replicated, so if two attempts see the same difference, it is real.
        let is_settled = is_uniform || compactions == compactions_before;
        let are_at_newest = hashes().all(|hash| hash.revision == newest);
        if are_at_newest && is_settled && !attempt.was_compacted {
            let ids: Vec<NodeId> = voters.iter().map(|voter| voter.id).collect();
            let verdict = Verdict::of(&attempt.hashes, &ids);
            return Comparison { verdict, left_out: attempt.left_out };
        }
        compactions_before = compactions;
    }
    undone("Compactions got in the way of each attempt.")
}

/// Returns the highest revision of any voter. A voter that fails the read is left out from then on.
async fn newest_revision(voters: &mut [Voter], limit: Duration) -> i64 {
    let reads = join_all(voters.iter().map(|voter| revision(voter, limit))).await;
    let newest = reads.iter().flatten().copied().max().unwrap_or(0);
    for (voter, read) in voters.iter_mut().zip(reads) {
        if let Err(reason) = read {
            voter.client = Err(reason);
        }
    }
    newest
}

/// The result of calling [`hash`] for all voters.
#[derive(Default)]
struct Attempt {
    hashes: BTreeMap<NodeId, Option<Hash>>,
    left_out: Vec<String>,
    was_compacted: bool,
}

impl Attempt {
    async fn run(voters: &[Voter], newest: i64, asked: i64, limit: Duration) -> Self {
        let requests = voters.iter().map(|voter| hash(voter, newest, asked, limit));
        let responses = join_all(requests).await;
        let mut attempt = Self::default();
        for (voter, response) in voters.iter().zip(responses) {
            match response {
                Ok(hash) => {
                    attempt.hashes.insert(voter.id, hash);
                }
                Err(NoHash::Compacted) => attempt.was_compacted = true,
                Err(NoHash::Failed(reason)) => {
                    attempt.left_out.push(format!("{} {reason}.", voter.name));
                }
            }
        }
        attempt
    }
}

/// Returns the voter's current revision, from a linearizable read.
async fn revision(voter: &Voter, limit: Duration) -> Result<i64, String> {
    let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
    let response = voter.client.as_ref()?.range(request, Some(limit)).await;
    let failed = |error| format!("fails a consistent read: {}", Silence::from(error).reason);
    Ok(response.map_err(failed)?.header.unwrap_or_default().revision)
}

enum NoHash {
    Compacted,
    Failed(String),
}

/// Fetches the voter's hash at revision `asked`, where 0 means its current revision. Returns `None`
/// if the voter is still behind `newest` after a linearizable read, which means that its data
/// differs.
async fn hash(
    voter: &Voter,
    newest: i64,
    asked: i64,
    limit: Duration,
) -> Result<Option<Hash>, NoHash> {
    if revision(voter, limit).await.map_err(NoHash::Failed)? < newest {
        return Ok(None);
    }
    let request = HashKvRequest { revision: asked };
    let limit = limit.max(HASH_LIMIT);
    let client = voter.client.as_ref().expect("the voter has just served a read");
    let response = client.hash_kv(request, Some(limit)).await;
    let response = response.map_err(|error| match error.rejection() {
        Some(Rejection::Compacted) => NoHash::Compacted,
        _ => NoHash::Failed(format!("gives no hash: {}", Silence::from(error).reason)),
    })?;
    // With `asked == 0`, take the revision from the header, although it may be later than the
    // hashed one. That is safe: the caller accepts only `newest`, and the voter had reached
    // `newest` before it hashed.
    let revision = if asked == 0 { response.header.unwrap_or_default().revision } else { asked };
    Ok(Some(Hash { revision, compact_revision: response.compact_revision, hash: response.hash }))
}
