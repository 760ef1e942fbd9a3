//! Collects the cluster's revisions, with their times.
//!
//! The watch starts just after the log's last HashKV checkpoint, so it first replays events that
//! are already archived. Their digest must match the log's. A broken watch is never resumed
//! automatically, because it could reconnect to a restored cluster. See `proof.rs`.
//!
//! **Events have no timestamps.** So the archiver *probes* the cluster's revision four times a
//! second. A revision was made after the last probe that did not find it, and before the first one
//! that did. This also holds while the watch is behind.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use mainstay_client::WatchSpec;
use mainstay_proto::etcdserverpb::{ResponseHeader, StatusRequest};
use mainstay_proto::mvccpb::Event;
use prost::Message;

use super::{Archiver, End, WriterEpoch, set};
use crate::Error;
use crate::cluster::{self, CALL_LIMIT, ZERO, compact_revision, other_history};
use crate::format::{ArchiveIdentity, Base, Checkpoint, LeaseNote, Revision, Upkeep, extend};
use crate::reader::Head;

const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum size of the buffered events, for example while the bucket is down. Beyond it, the
/// archiver stops reading the watch, and relies on the cluster's history to catch up later.
const COLLECTED_BYTES_MAX: usize = 128 << 20;

/// The maximum number of queued probes whose revisions the watch has not delivered yet. It is
/// enough for a day.
const PROBES_MAX: usize = 345_600;

/// A watch that is behind and delivers no data for this long is restarted.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The cluster's revision from a linearizable read, with the times of request and response.
#[derive(Clone, Copy)]
pub(super) struct Probe {
    pub revision: i64,
    pub asked_ms: u64,
    responded_ms: u64,
}

/// A revision that waits for its segment.
#[derive(Clone)]
pub(super) struct Buffered {
    pub revision: Revision,
    /// The running hash of all events up to and including this revision.
    pub digest: Bytes,
}

/// How far the watch has replayed the archived events.
struct Replayed {
    revision: i64,
    /// The running hash of the events up to `revision`.
    digest: Bytes,
}

/// The writer's in-memory state: what it has read from the cluster and not stored yet.
///
/// Invariants: `revisions` are consecutive and end with `revision`. The first of `probes` has a
/// revision greater than `revision`.
#[derive(Default)]
pub(super) struct Collected {
    /// The end of the stored log.
    pub head: Head,
    /// Whether this archiver has stored a segment since it became the writer.
    pub has_written: bool,
    /// Whether this writer has listed the archive. Until then, `base` and `has_losses` are not
    /// valid.
    pub is_surveyed: bool,
    /// The newest base, if the latest state can be restored from it.
    pub base: Option<Base>,
    /// Whether the archive has an unacknowledged loss.
    pub has_losses: bool,
    /// Whether the cluster has confirmed the creation of the watch.
    pub has_watch: bool,
    /// Whether the watch has replayed the archived events since the checkpoint, and they matched.
    has_repeated: bool,
    /// Whether the cluster has the hash that the archive expects.
    pub has_equal_hash: bool,
    /// Whether the first round of lease TTL requests has ended. The first segment waits for it, or
    /// it could lack leases that were granted while no archiver was running.
    pub has_asked_leases: bool,
    /// Whether the writer is shutting down, so that only the buffered revisions remain to be
    /// stored.
    pub is_closed: bool,
    pub revisions: VecDeque<Buffered>,
    /// The encoded size of `revisions`.
    pub bytes: usize,
    pub revision: i64,
    pub digest: Bytes,
    /// The newest HashKV result. Until `is_verified`, it is the archived one that the cluster must
    /// reproduce, or `None` if the log has no usable one.
    pub checkpoint: Option<Checkpoint>,
    pub upkeep: Upkeep,
    /// When the cluster was last seen to have the users and roles of the newest base.
    pub users_ms: u64,
    /// Every revision that the cluster acknowledged before this time has been collected.
    pub complete_ms: u64,
    pub compacted: i64,
    pub raft_index: u64,
    pub leases: Vec<LeaseNote>,
    /// The lease ids seen in events since `ask_for_ttls` last drained this set.
    pub named_leases: BTreeSet<i64>,
    /// The polls of the cluster's revision that the watch has not caught up with yet.
    probes: VecDeque<Probe>,
}

impl Collected {
    pub(crate) fn new(
        head: Head,
        probe: Probe,
        checkpoint: Option<Checkpoint>,
        upkeep: Upkeep,
    ) -> Self {
        let end = head.position.clone();
        let mut collected = Self {
            head,
            checkpoint,
            upkeep,
            digest: end.digest,
            users_ms: end.users_ms,
            revision: end.revision,
            complete_ms: end.complete_ms,
            compacted: end.compacted,
            raft_index: end.raft_index,
            probes: [probe].into(),
            ..Self::default()
        };
        collected.drop_reached_probes();
        collected
    }

    /// Tells whether the cluster's history is proven to match the log, by events and by HashKV.
    pub(crate) fn is_verified(&self) -> bool {
        self.has_repeated && self.has_equal_hash
    }

    /// Drops the probes whose revisions the watch has delivered, and advances `complete_ms` to the
    /// time at which the last of them was sent.
    fn drop_reached_probes(&mut self) {
        while let Some(probe) = self.probes.front().filter(|probe| probe.revision <= self.revision)
        {
            self.complete_ms = probe.asked_ms;
            self.probes.pop_front();
        }
    }

    /// Compares the events that the watch has replayed with the archived ones. Does nothing until
    /// the replay reaches the end of the log.
    fn verify(&mut self, replayed: &Replayed) -> Result<(), Error> {
        let revision = replayed.revision;
        if revision != self.revision {
            return Ok(());
        }
        if replayed.digest != self.digest {
            return Err(other_history(&format!(
                "the changes up to revision {revision} differ between the archive and the cluster"
            )));
        }
        self.has_repeated = true;
        Ok(())
    }

    /// Returns the point after which the watch starts: the checkpoint, or else the log's end.
    fn replay_start(&self) -> Replayed {
        match &self.checkpoint {
            Some(it) => Replayed { revision: it.revision, digest: it.digest.clone() },
            None => Replayed { revision: self.revision, digest: self.digest.clone() },
        }
    }

    /// Buffers a new revision. Its `seen_ms` comes from the first probe that reported it, or is
    /// `now_ms` if the watch was faster than the probes.
    fn add(&mut self, number: i64, events: &[Event], now_ms: u64) {
        assert!(self.has_repeated, "revision {number} comes before the log was compared");
        assert_eq!(number, self.revision + 1, "the revisions are not consecutive");
        debug_assert!(!self.is_closed, "a closed epoch collects revision {number}");
        debug_assert!(
            self.probes.front().is_none_or(|probe| probe.revision >= number),
            "revision {number} gets the time of a probe that has not found it"
        );
        let seen_ms = self.probes.front().map_or(now_ms, |probe| probe.responded_ms);
        let revision =
            Revision { number, not_before_ms: self.complete_ms, seen_ms, events: events.to_vec() };
        let leases = events.iter().filter_map(|event| Some(event.kv.as_ref()?.lease));
        self.named_leases.extend(leases.filter(|lease| *lease != 0));
        self.bytes += revision.encoded_len();
        self.digest = extend(&self.digest, events);
        self.revisions.push_back(Buffered { revision, digest: self.digest.clone() });
        self.revision = number;
        self.drop_reached_probes();
    }
}

impl Archiver {
    /// Reads the cluster's current revision. Fails if it is below `known`, if the cluster id is
    /// wrong, or if the local clock has jumped.
    pub(super) async fn probe(
        &self,
        identity: ArchiveIdentity,
        known: i64,
    ) -> Result<Probe, Error> {
        let asked_ms = self.wall_ms();
        let found = cluster::present(&self.client).await?;
        set(&self.metrics.cluster_revision, found.revision);
        cluster::check(&found, identity, known)?;
        self.check_clock()?;
        Ok(Probe { revision: found.revision, asked_ms, responded_ms: self.wall_ms() })
    }
}

/// Returns a retryable error that ends the writer's epoch. The next epoch checks again whether the
/// log can be continued.
pub(super) fn interrupted(reason: &str) -> End {
    Error::Cluster(reason.to_owned()).into()
}

impl WriterEpoch<'_> {
    /// Watches all keys, and buffers their events until the watch fails. The watch starts after the
    /// checkpoint, so it first replays archived revisions for comparison.
    pub(super) async fn read_events(&self) -> Result<Infallible, End> {
        let Archiver { client, runtime, .. } = self.archiver;
        let mut replayed = self.collected().replay_start();
        let spec = WatchSpec {
            key: ZERO,
            range_end: ZERO,
            revision: replayed.revision + 1,
            ..WatchSpec::default()
        };
        let mut watch = client.watch(spec).without_resuming();
        loop {
            while self.collected().bytes > COLLECTED_BYTES_MAX {
                runtime.sleep(PROBE_INTERVAL).await;
            }
            let is_behind = {
                let collected = self.collected();
                !collected.has_repeated || !collected.probes.is_empty()
            };
            let response = match client.unless_silent(SILENCE_MAX, watch.next()).await {
                Ok(response) => response?,
                Err(_) if is_behind => return Err(interrupted("the watch is silent")),
                Err(_) => continue,
            };
            if response.compact_revision > 0 {
                return Err(interrupted("a compaction has ended the watch"));
            } else if response.canceled {
                return Err(Error::Cluster(response.cancel_reason).into());
            }
            // Check only the cluster id, because a lagging member may report an old revision.
            let header = ResponseHeader { revision: 0, ..response.header.unwrap_or_default() };
            cluster::check(&header, self.identity, 0)?;
            if response.created {
                let mut collected = self.collected();
                collected.has_watch = true;
                collected.verify(&replayed)?;
            }
            self.archiver.check_clock()?;
            self.take(&response.events, &mut replayed)?;
        }
    }

    /// Processes the events of one watch response, which has only whole revisions. New revisions
    /// are buffered. Already archived ones only advance `replayed`. Fails if the revisions are not
    /// consecutive.
    fn take(&self, events: &[Event], replayed: &mut Replayed) -> Result<(), End> {
        let number_of = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let now_ms = self.archiver.wall_ms();
        let mut collected = self.collected();
        for events in events.chunk_by(|a, b| number_of(a) == number_of(b)) {
            let number = number_of(&events[0]);
            let last = if collected.has_repeated { collected.revision } else { replayed.revision };
            if number != last + 1 {
                return Err(interrupted("the watch has left out a revision"));
            }

            if collected.has_repeated {
                collected.add(number, events, now_ms);
            } else {
                replayed.revision = number;
                replayed.digest = extend(&replayed.digest, events);
                collected.verify(replayed)?;
            }
        }
        Ok(())
    }

    /// Polls the cluster's revision. The results give the events their timestamps.
    pub(super) async fn probe_often(&self) -> Result<Infallible, End> {
        loop {
            self.archiver.runtime.sleep(PROBE_INTERVAL).await;
            let known = self.collected().revision;
            match self.archiver.probe(self.identity, known).await {
                Ok(probe) => {
                    let mut collected = self.collected();
                    collected.probes.truncate(PROBES_MAX);
                    collected.probes.push_back(probe);
                    collected.drop_reached_probes();
                }
                Err(error @ Error::Cluster(_)) => {
                    self.archiver.failed("ask for the revision", &error).await
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Polls the cluster's compact revision and Raft index, which the next segment records.
    pub(super) async fn note_progress(&self) -> Infallible {
        loop {
            let known = self.collected().compacted;
            // Ignore errors here: `probe_often` already reports an unreachable cluster.
            if let Ok(compacted) = compact_revision(&self.archiver.client, ZERO, known).await {
                self.collected().compacted = compacted;
            }
            if let Ok(status) =
                self.archiver.client.status(StatusRequest {}, Some(CALL_LIMIT)).await
            {
                self.collected().raft_index = status.raft_index;
            }
            self.archiver.runtime.sleep(self.archiver.options.interval).await;
        }
    }
}
