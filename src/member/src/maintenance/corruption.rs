//! Finds members whose keys differ from those of the others, although they have applied the same
//! log.
//!
//! Such a difference comes from a defect in the program or in the machine underneath. A damaged row
//! usually does not get this far, because each row has a checksum.
//!
//! There are two checks. Every member runs both tasks, but only the leader does anything:
//! - [`Check::Keys`] hashes all keys at the newest revision (`--corrupt-check-time`). It is on by
//!   default. The members hash in chunks that share a fair queue with client requests, and a large
//!   store is hashed less often ([`pause`]).
//! - [`Check::Compactions`] compares the hashes that each member computes during a compaction
//!   (`CompactHashCheck`). It costs almost nothing.
//!
//! Members with equal keys have equal hashes only at the same revision *and* the same compact
//! revision. So a response with another compact revision is never compared. If there was a
//! compaction during a round, the leader repeats the round.
//!
//! The majority of the voters is right. Each member outside it gets the alarm CORRUPT, which names
//! the member. Without a majority, the alarm names member 0, as in etcd. etcd's check of all keys
//! always believes the leader.
//!
//! The status page cannot wait for the leader's next check. So a member with that page also
//! compares the keys itself ([`observe`]), but it raises no alarm.
//!
//! # The effects of the alarm
//!
//! The alarm is in the log. All members reject writes until it is cleared, as in etcd. In addition,
//! the named member
//! - rejects reads and watches, and clients use another member;
//! - gives leadership to another member;
//! - sends its state to nobody.
//!
//! The named member then compares the keys itself, and may leave for a rebuild
//! (`mainstay-repair`).

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_command::{AlarmAction, Op, Rejection};
use mainstay_errors::ServeError;
use mainstay_raft::Role;
use mainstay_runtime::{Runtime, timeout};
use mainstay_stats::Verdict;
use mainstay_store::cluster::alarms::CORRUPT;
use mainstay_store::mvcc::{HashJob, HashKv};
use mainstay_types::{NodeId, Origin, hex};
use tracing::{error, info, warn};

use super::Periodic;
use crate::frontend::{Chunked, HashOf, LocalMember, PeerHash};

/// How long another member may take to hash its keys. It reads all of them.
const HASH_TIMEOUT: Duration = Duration::from_secs(600);

/// The maximum number of attempts to compare hashes. A concurrent compaction spoils an attempt.
const ROUNDS_MAX: usize = 3;

/// The pause between a corrupt leader's attempts to transfer leadership.
const TRANSFER_PAUSE: Duration = Duration::from_secs(1);

/// The pause after a comparison is at least this multiple of the time spent hashing. That limits
/// hashing to about 2% of the time.
const PAUSE_PER_HASH: u32 = 50;

/// How often [`observe`] looks for new connections.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a verdict of [`observe`] lasts while no member reconnects.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(300);

/// What the members compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// All keys at the newest revision.
    Keys,
    /// The remembered hashes of compactions.
    Compactions,
}

impl LocalMember {
    /// Runs a hash job in chunks, so that other long work can run in between. `of` is the
    /// requester, for fair queueing.
    ///
    /// # Errors
    /// When the member stops, or the store is damaged.
    pub async fn hash(
        &self,
        of: Origin,
        job: HashJob,
    ) -> Result<Result<HashKv, Rejection>, ServeError> {
        let began = self.runtime().now();
        let mut job = Chunked::new(self, of, job);
        loop {
            match job.next(HashJob::advance).await? {
                Ok(None) => {}
                Ok(Some(hash)) => {
                    self.metrics().hash.observe(self.runtime().now() - began);
                    return Ok(Ok(hash));
                }
                Err(rejection) => return Ok(Err(rejection)),
            }
        }
    }

    /// If this member's store is a copy of another one, returns the log index of the copy. Returns
    /// `None` once the hashes of all voters have matched since then. Until they have, this member's
    /// hash is no independent evidence that the source is correct.
    pub fn unconfirmed_copy(&self) -> Option<u64> {
        let copied = self.reader().store().storage().loaded()?.index.0;
        Some(copied).filter(|copied| *copied > self.repairs().record().confirmed)
    }

    /// Computes the hash that a peer has requested. Returns `None` if it is unavailable, for
    /// example after a compaction. If this member has not reached the revision, the result's `hash`
    /// is `None`.
    ///
    /// # Errors
    /// When the member stops, when there is no leader, or when the store is damaged.
    pub async fn hash_for_peer(&self, of: HashOf) -> Result<Option<PeerHash>, ServeError> {
        let (HashOf::Revision(revision) | HashOf::Compaction(revision)) = of;
        if revision > self.reader().revision().0 {
            // The peer is ahead of this member, so catch up first.
            self.read_barrier().await?;
        }

        let store = self.reader().store();
        let job = match of {
            HashOf::Revision(revision) => store.keyspace_hash_job(revision),
            HashOf::Compaction(revision) => match store.compaction_hash_job(revision) {
                Some(job) => Ok(job),
                None => return Ok(None),
            },
        };
        let rejected = |rejection| ServeError::Rejected(rejection, store.revision());
        let is_independent = self.unconfirmed_copy().is_none();
        match job {
            Ok(job) => {
                let HashKv { hash, compact_revision, .. } =
                    self.hash(Origin::Internal, job).await?.map_err(rejected)?;
                Ok(Some(PeerHash { hash: Some(hash), compact_revision, is_independent }))
            }
            Err(Rejection::FutureRevision) => {
                Ok(Some(PeerHash { hash: None, compact_revision: 0, is_independent }))
            }
            Err(Rejection::Compacted(_)) => Ok(None),
            Err(rejection) => Err(rejected(rejection)),
        }
    }
}

/// Runs `check` every `interval` while this member is the leader, until the member stops.
pub async fn run(runtime: Runtime, local: LocalMember, check: Check, interval: Duration) {
    let mut status = local.watch_status();
    let weak = local.downgrade();
    let local_member_id = hex(local.id());
    info!("local-member-id" = local_member_id, ?interval, ?check, "enabled corruption checking");
    drop(local);
    // The newest compaction at which all members had the same hash.
    let mut verified = 0;
    let mut hashing = Duration::ZERO;
    let cycle = async {
        loop {
            runtime.sleep(pause(interval, hashing)).await;
            hashing = Duration::ZERO;
            let Some(local) = weak.upgrade() else {
                return;
            };
            if local.status().role != Role::Leader {
                verified = 0;
                continue;
            }
            let compared = match check {
                Check::Keys => compare_keys(&local, &mut hashing).await,
                Check::Compactions => compare_compactions(&local, &mut verified).await,
            };
            if let Err(error) = compared {
                warn!(%error, "failed to check hash KV");
            }
        }
    };
    tokio::select! {
        biased;
        // An error means that the driver has ended.
        _ = status.wait_for(|status| status.stopped.is_some()) => {}
        () = cycle => {}
    }
}

/// Publishes whether all voters have the same keys, or `None` while that is not known. A member
/// that reconnects may have come back with other data, so it causes a new comparison.
pub async fn observe(mut member: Periodic, publish: impl Fn(Option<Verdict>)) {
    let mut connected_at_verdict = None;
    let mut verdict_expires = member.runtime().now();
    let mut next_hash_at = verdict_expires;
    while let Some(local) = member.after(POLL_INTERVAL).await {
        let connected = local.cluster().connected();
        let now = local.runtime().now();
        let voters: Vec<NodeId> = local.reader().members().voters().collect();
        if voters == [local.id()] {
            publish(Some(Verdict::Equal));
            continue;
        }
        if connected_at_verdict.as_ref() != Some(&connected) {
            publish(None);
            verdict_expires = now;
        }
        let are_connected = voters.iter().all(|id| *id == local.id() || connected.contains_key(id));
        if !are_connected || now < verdict_expires || now < next_hash_at {
            continue;
        }

        let mut hashing = Duration::ZERO;
        let Some(hashed) = member.unless_stopped(hash_keys(&local, &mut hashing)).await else {
            return;
        };
        let verdict = match hashed {
            Ok(Some((responses, _))) => responses.conclusive_verdict(),
            Ok(None) | Err(_) => None,
        };
        next_hash_at = local.runtime().now() + pause(POLL_INTERVAL, hashing);
        connected_at_verdict = verdict.is_some().then_some(connected);
        verdict_expires = now + OBSERVE_INTERVAL;
        publish(verdict);
    }
}

/// Returns the pause before the next comparison: `interval`, or longer if the last hash took long
/// (`hashing`). That bounds the share of CPU and disk time, however large the store is.
pub fn pause(interval: Duration, hashing: Duration) -> Duration {
    interval.max(hashing.saturating_mul(PAUSE_PER_HASH))
}

/// Transfers leadership whenever this member leads while it has a CORRUPT alarm.
pub async fn step_aside(runtime: Runtime, local: LocalMember) {
    let mut status = local.watch_status();
    let weak = local.downgrade();
    drop(local);
    loop {
        let due = status.wait_for(|status| {
            status.stopped.is_some() || (status.is_corrupt && status.role == Role::Leader)
        });
        // An error means that the driver has ended.
        if due.await.is_err() || status.borrow().stopped.is_some() {
            return;
        }
        let Some(local) = weak.upgrade() else { return };
        if let Some(transferee) = transferee(&local) {
            info!(
                to = hex(transferee),
                "giving leadership away, because the data of this member is corrupt"
            );
            if let Err(error) = local.driver().transfer_leader(transferee).await {
                warn!(%error, to = hex(transferee), "leadership transfer failed");
            }
        }
        drop(local);
        runtime.sleep(TRANSFER_PAUSE).await;
    }
}

/// Returns another connected voter that has no CORRUPT alarm.
fn transferee(local: &LocalMember) -> Option<NodeId> {
    let members = local.reader().members();
    let connected = local.cluster().connected();
    members
        .voters()
        .filter(|id| *id != local.id() && connected.contains_key(id))
        .find(|id| !local.reader().is_corrupt(*id))
}

/// The hashes collected for one comparison, including this member's own.
pub struct Responses {
    /// The hashes that can be compared. `None` stands for a store that never reached the revision.
    hashes: BTreeMap<NodeId, Option<u32>>,
    /// The number of members that should have responded.
    asked: usize,
    voters: Vec<NodeId>,
    /// The peers whose hashes count as independent evidence. They run the same release as this
    /// member, and their stores are not unverified copies (see `unconfirmed_copy`).
    witnesses: Vec<NodeId>,
}

impl Responses {
    pub fn verdict(&self) -> Verdict {
        Verdict::of(&self.hashes, &self.voters)
    }

    /// Like [`Self::verdict`], but `Equal` counts only with the hashes of all voters.
    fn conclusive_verdict(&self) -> Option<Verdict> {
        match self.verdict() {
            Verdict::Equal if !self.have_all_voters() => None,
            verdict => Some(verdict),
        }
    }

    /// Tells whether a majority of the voters proves the hash of this member (`own`) wrong. Only
    /// the hashes of `witnesses` count against it.
    pub fn refute(&self, own: NodeId) -> bool {
        let mut hashes = self.hashes.clone();
        hashes.retain(|id, _| *id == own || self.witnesses.contains(id));
        matches!(Verdict::of(&hashes, &self.voters), Verdict::Wrong(wrong) if wrong.contains(&own))
    }

    pub fn have_all_voters(&self) -> bool {
        self.voters.iter().all(|id| self.hashes.contains_key(id))
    }

    /// Tells whether every peer that was asked has supplied a hash. The `+ 1` is this member's own.
    fn are_complete(&self) -> bool {
        self.hashes.len() == self.asked + 1
    }
}

/// Asks all peers for the hash `of`, with the timeout `limit`. `own` is this member's hash. Skips
/// peers with a CORRUPT alarm, because they are known to be wrong, and peers with another history,
/// whose keys are expected to differ.
pub async fn ask(local: &LocalMember, of: HashOf, own: HashKv, limit: Duration) -> Responses {
    let members = local.reader().members();
    let is_asked = |id: &NodeId| *id != local.id() && !local.reader().is_corrupt(*id);
    let peers: Vec<NodeId> = members.members().map(|member| member.id).filter(is_asked).collect();
    let expected = match of {
        // We have not reached that revision, so a peer that agrees with us has no hash either.
        HashOf::Revision(revision) if revision > own.hash_revision => None,
        HashOf::Revision(_) | HashOf::Compaction(_) => Some(own.hash),
    };
    let mut responses = Responses {
        hashes: BTreeMap::from([(local.id(), expected)]),
        asked: peers.len(),
        voters: members.voters().collect(),
        witnesses: Vec::new(),
    };

    // All members compute their hashes at the same time.
    let calls = peers
        .iter()
        .map(|peer| timeout(local.runtime(), limit, local.cluster().keyspace_hash(*peer, of)));
    let results = join_all(calls).await;
    for (peer, response) in peers.into_iter().zip(results) {
        let response = response.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()));
        let theirs = match response {
            Ok(theirs) => theirs,
            Err(error) => {
                warn!("remote-peer-id" = hex(peer), error, "failed hash kv request");
                continue;
            }
        };
        if theirs.hash != expected && !shares_history(local, peer).await {
            warn!(
                "remote-peer-id" = hex(peer),
                "skipped a hash, because the peer may have another history"
            );
            continue;
        }
        if theirs.hash.is_some() && theirs.compact_revision != own.compact_revision {
            warn!(
                "remote-peer-id" = hex(peer),
                "leader-compact-revision" = own.compact_revision,
                "remote-peer-compact-revision" = theirs.compact_revision,
                "skipped a hash, because the compactions differ"
            );
            continue;
        }

        responses.hashes.insert(peer, theirs.hash);
        if theirs.is_independent && local.release_of(peer) == local.release_of(local.id()) {
            responses.witnesses.push(peer);
        }
    }
    responses
}

/// Compares all keys at the newest revision, and raises the alarm if they differ.
async fn compare_keys(local: &LocalMember, hashing: &mut Duration) -> Result<(), ServeError> {
    let Some((responses, own)) = hash_keys(local, hashing).await? else {
        warn!("the members were not compared, because there are too many compactions");
        return Ok(());
    };
    act(local, &responses, own).await?;
    let checked = responses.hashes.len() - 1;
    info!("number-of-peers-checked" = checked, "finished peer corruption check");
    Ok(())
}

/// Collects the hashes of all members at the newest revision, and returns them with this member's
/// own result. Returns `None` if concurrent compactions spoil every attempt. Adds the time spent
/// hashing locally to `hashing`.
pub async fn hash_keys(
    local: &LocalMember,
    hashing: &mut Duration,
) -> Result<Option<(Responses, HashKv)>, ServeError> {
    for _ in 0..ROUNDS_MAX {
        local.read_barrier().await?;
        let store = local.reader().store();
        let rejected = |rejection| ServeError::Rejected(rejection, store.revision());
        let job = store.keyspace_hash_job(0).map_err(rejected)?;
        let began = local.runtime().now();
        let own = local.hash(Origin::Internal, job).await?.map_err(rejected)?;
        *hashing += local.runtime().now() - began;

        let responses = ask(local, HashOf::Revision(own.hash_revision), own, HASH_TIMEOUT).await;
        let compact = store.compact_revision().map_or(-1, |compact| compact.0);
        let has_compacted_meanwhile = compact != own.compact_revision;
        if !responses.are_complete() && has_compacted_meanwhile {
            continue;
        }
        if responses.asked > 0
            && responses.verdict() == Verdict::Equal
            && let Some(proof) = find_lost_writes(local, own).await?
        {
            return Ok(Some((proof, own)));
        }
        return Ok(Some((responses, own)));
    }
    Ok(None)
}

/// Asks the peers for the revision after `own`, which none should have, and returns the responses
/// if one does. If this member has lost the last writes of an idle cluster, only that reveals it,
/// because all hashes at its own revision are still equal.
async fn find_lost_writes(
    local: &LocalMember,
    own: HashKv,
) -> Result<Option<Responses>, ServeError> {
    let is_idle = || local.reader().revision().0 == own.hash_revision;
    if !is_idle() {
        return Ok(None);
    }
    let next = ask(local, HashOf::Revision(own.hash_revision + 1), own, HASH_TIMEOUT).await;
    if next.verdict() == Verdict::Equal {
        return Ok(None);
    }
    local.read_barrier().await?;
    Ok(is_idle().then_some(next))
}

/// Compares the hashes of the compactions after revision `verified`, newest first. Once all members
/// agree on one, advances `verified` to it and skips the older ones.
async fn compare_compactions(local: &LocalMember, verified: &mut i64) -> Result<(), ServeError> {
    let mut checked = 0;
    for own in local.reader().store().compaction_hashes() {
        if own.hash_revision <= *verified {
            break;
        }
        let responses = ask(local, HashOf::Compaction(own.hash_revision), own, HASH_TIMEOUT).await;
        checked += 1;
        let agreed = act(local, &responses, own).await?;
        if agreed && responses.are_complete() {
            *verified = own.hash_revision;
            info!(
                "number-of-peers-checked" = responses.asked,
                revision = own.hash_revision,
                "successfully checked hash on whole cluster"
            );
        }
        if !agreed || responses.are_complete() {
            break;
        }
    }
    info!("number-of-hashes-checked" = checked, "finished compaction hash check");
    Ok(())
}

/// Raises the CORRUPT alarm for each member that differs from the majority. Without a majority,
/// raises it for member 0, as etcd does. Returns `true` if all hashes are equal.
async fn act(local: &LocalMember, responses: &Responses, own: HashKv) -> Result<bool, ServeError> {
    let wrong = match responses.verdict() {
        Verdict::Equal => return Ok(true),
        Verdict::Wrong(members) => members,
        Verdict::Undecided => vec![NodeId(0)],
    };
    error!(
        revision = own.hash_revision,
        "compact-revision" = own.compact_revision,
        hashes = ?responses.hashes.iter().map(|(id, hash)| (hex(*id), hash)).collect::<Vec<_>>(),
        "corrupted-members" = ?wrong.iter().map(|id| hex(*id)).collect::<Vec<_>>(),
        "the members have different keys at the same revision"
    );
    for member in wrong {
        if !local.reader().is_corrupt(member) {
            let action = AlarmAction::Activate;
            local.propose(Op::Alarm { action, member: member.0, alarm: CORRUPT }).await?;
        }
    }
    Ok(false)
}

/// Clears the CORRUPT alarm, if any, of a member that has discarded its diverged store.
pub async fn clear_alarm(local: &LocalMember, member: NodeId) -> Result<(), ServeError> {
    if local.reader().is_corrupt(member) {
        let action = AlarmAction::Deactivate;
        local.propose(Op::Alarm { action, member: member.0, alarm: CORRUPT }).await?;
        info!(member_id = hex(member), "cleared the alarm CORRUPT of a member that is rebuilt");
    }
    Ok(())
}

/// Returns `true` if the process at the URLs of `peer` is that member, and has not forked from this
/// one. Equal ids don't prove that: a member from before a restore usually has them too.
async fn shares_history(local: &LocalMember, peer: NodeId) -> bool {
    let urls = local.reader().members().member(peer).map(|it| it.peer_urls.clone());
    let theirs = local.cluster().report_at(urls.unwrap_or_default()).await;
    theirs.is_some_and(|it| it.member == peer && !it.has_forked_from(&local.report()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_does_not_confirm_its_source() {
        let [a, b, c] = [1, 2, 3].map(NodeId);
        let hashes = BTreeMap::from([(a, Some(1)), (b, Some(2)), (c, Some(2))]);
        let mut responses =
            Responses { hashes, asked: 2, voters: vec![a, b, c], witnesses: vec![b] };
        assert!(!responses.refute(a));
        responses.witnesses.push(c);
        assert!(responses.refute(a) && !responses.refute(b));
    }

    #[test]
    fn a_large_store_is_compared_less_often() {
        let seconds = Duration::from_secs;
        assert_eq!(pause(seconds(300), seconds(1)), seconds(300));
        assert_eq!(pause(seconds(300), seconds(60)), seconds(3000));
    }
}
