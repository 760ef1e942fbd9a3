//! Collects the cluster's revisions, with their times.
//!
//! **A restored cluster can have the same id and the same revisions with other content.** So each epoch watches from the last
//! revision of the log, and compares its events. For the same reason, the watch never resumes by itself. If that revision is
//! compacted, the only evidence is the length of the Raft log.
//!
//! **Events have no time.** So the archiver asks for the cluster's revision four times a second. A revision was made after the
//! last probe that did not find it, and before the first one that did. This also holds while the watch is behind.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use mainstay_client::{Client, WatchSpec};
use mainstay_proto::etcdserverpb::{RangeRequest, StatusRequest};
use mainstay_proto::mvccpb::Event;
use mainstay_runtime::timeout;
use prost::Message;
use tonic::Code;

use super::{Archiver, CALL_LIMIT, End, WriterEpoch, set};
use crate::Error;
use crate::format::{Identity, LeaseNote, Revision, fingerprint};
use crate::reader::Head;

const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// While the bucket fails, the archiver collects this much. Then it leaves further events to the cluster's history.
const COLLECTED_BYTES_MAX: usize = 128 << 20;

/// The maximum number of probes that wait for their revisions. It is enough for a day.
const PROBES_MAX: usize = 345_600;

/// A watch that is behind and delivers nothing for this long is made again.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The first key, and as the end of a range, all keys.
const ZERO: Bytes = Bytes::from_static(b"\0");

/// The result of a linearizable read.
#[derive(Clone, Copy)]
pub(super) struct Probe {
    pub cluster_id: u64,
    pub revision: i64,
    asked_ms: u64,
    responded_ms: u64,
}

impl Probe {
    /// Checks that the cluster can have made a revision that the archiver knew before it asked.
    pub fn check(&self, identity: Identity, known: i64) -> Result<(), Error> {
        check_cluster(identity, self.cluster_id)?;
        if self.revision < known {
            return Err(other_history(&format!(
                "the archive has revision {known}, and the cluster only {}",
                self.revision
            )));
        }
        Ok(())
    }
}

fn check_cluster(identity: Identity, found: u64) -> Result<(), Error> {
    if found != identity.cluster_id {
        return Err(other_history(&format!(
            "the archive is of cluster {:x}, and this is cluster {found:x}",
            identity.cluster_id
        )));
    }
    Ok(())
}

fn other_history(evidence: &str) -> Error {
    Error::Rejected(format!(
        "{evidence}. A new or restored cluster needs an archive of its own: choose another URL"
    ))
}

/// What an epoch has learnt and not stored yet.
///
/// Invariant: the revisions are consecutive and end with `revision`. All waiting probes have later revisions.
#[derive(Default)]
pub(super) struct Collected {
    /// The end of the stored log.
    pub head: Head,
    /// Whether this epoch has written that segment.
    pub has_written: bool,
    /// Whether a base belongs to its run.
    pub has_base: bool,
    /// Whether the cluster has shown that it continues the log.
    pub is_verified: bool,
    /// Whether nothing more is collected.
    pub is_closed: bool,
    pub revisions: VecDeque<Revision>,
    /// The encoded size of `revisions`.
    pub bytes: usize,
    pub revision: i64,
    /// The cluster has acknowledged no later revision before this time.
    pub complete_ms: u64,
    pub compacted: i64,
    pub raft_index: u64,
    pub leases: Vec<LeaseNote>,
    /// The leases that events have named since `leases.rs` has last looked.
    pub named_leases: BTreeSet<i64>,
    probes: VecDeque<Probe>,
}

impl Collected {
    pub fn new(head: Head, probe: Probe) -> Self {
        let end = head.position.clone();
        let mut collected = Self {
            head,
            is_verified: end.fingerprint.is_empty(),
            revision: end.revision,
            complete_ms: end.complete_ms,
            compacted: end.compacted,
            raft_index: end.raft_index,
            probes: [probe].into(),
            ..Self::default()
        };
        collected.settle_probes();
        collected
    }

    fn settle_probes(&mut self) {
        while let Some(probe) = self.probes.front().filter(|probe| probe.revision <= self.revision)
        {
            self.complete_ms = probe.asked_ms;
            self.probes.pop_front();
        }
    }

    /// Compares the first revision of a watch with the last one of the log.
    fn verify(&mut self, events: &[Event]) -> Result<(), Error> {
        let (found, known) = (fingerprint(events), &mut self.head.position.fingerprint);
        if !known.is_empty() && *known != found {
            return Err(other_history(&format!(
                "revision {} differs between the archive and the cluster",
                self.revision
            )));
        }
        (*known, self.is_verified) = (found, true);
        Ok(())
    }

    fn add(&mut self, number: i64, events: &[Event], now_ms: u64) {
        let seen_ms = self.probes.front().map_or(now_ms, |probe| probe.responded_ms);
        let revision =
            Revision { number, not_before_ms: self.complete_ms, seen_ms, events: events.to_vec() };
        let leases = events.iter().filter_map(|event| Some(event.kv.as_ref()?.lease));
        self.named_leases.extend(leases.filter(|lease| *lease != 0));
        self.bytes += revision.encoded_len();
        self.revisions.push_back(revision);
        self.revision = number;
        self.settle_probes();
    }
}

impl Archiver {
    /// Checks that a cluster has not been restored since it had this index. Call it after a probe, so that the member has
    /// caught up.
    pub(super) async fn check_raft_index(&self, known: u64) -> Result<(), Error> {
        match self.client.status(StatusRequest {}, Some(CALL_LIMIT)).await?.raft_index {
            index if index < known => Err(other_history(&format!(
                "the cluster's Raft log went back from index {known} to {index}"
            ))),
            _ => Ok(()),
        }
    }

    pub(super) async fn probe(&self) -> Result<Probe, Error> {
        let (request, asked_ms) =
            (RangeRequest { key: ZERO, count_only: true, ..Default::default() }, self.wall_ms());
        let header = self.client.range(request, Some(CALL_LIMIT)).await?.header.unwrap_or_default();
        set(&self.metrics.cluster_revision, header.revision);
        Ok(Probe {
            cluster_id: header.cluster_id,
            revision: header.revision,
            asked_ms,
            responded_ms: self.wall_ms(),
        })
    }
}

impl WriterEpoch<'_> {
    pub(super) async fn read_events(&self) -> Result<Infallible, End> {
        let Archiver { client, runtime, .. } = self.archiver;
        let first = self.collected().revision;
        let spec =
            WatchSpec { key: ZERO, range_end: ZERO, revision: first, ..WatchSpec::default() };
        let mut watch = client.watch(spec).without_resuming();
        loop {
            while self.collected().bytes > COLLECTED_BYTES_MAX {
                runtime.sleep(PROBE_INTERVAL).await;
            }
            let (is_verified, is_behind) = {
                let collected = self.collected();
                (collected.is_verified, !collected.probes.is_empty())
            };
            let response = match timeout(runtime, SILENCE_MAX, watch.next()).await {
                Ok(response) => response?,
                // Older versions of etcd lose the deletes of the compact revision itself.
                Err(_) if !is_verified && self.collected().compacted >= first => {
                    return Err(End::Overtaken);
                }
                Err(_) if is_behind || !is_verified => {
                    return Err(Error::Cluster("the watch is silent".into()).into());
                }
                Err(_) => continue,
            };
            if response.compact_revision > 0 {
                return Err(End::Overtaken);
            } else if response.canceled {
                return Err(Error::Cluster(response.cancel_reason).into());
            }
            check_cluster(self.identity, response.header.unwrap_or_default().cluster_id)?;
            match self.take(&response.events, first) {
                Err(End::Failed(Error::Rejected(_)))
                    if compact_revision(client, ZERO, 0).await? >= first =>
                {
                    return Err(End::Overtaken);
                }
                taken => taken?,
            }
        }
    }

    /// Collects the events of one response. A response has only whole revisions.
    fn take(&self, events: &[Event], first: i64) -> Result<(), End> {
        let number = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let (now_ms, mut collected) = (self.archiver.wall_ms(), self.collected());
        for events in events.chunk_by(|a, b| number(a) == number(b)) {
            match number(&events[0]) {
                number if number == first && number == collected.revision => {
                    collected.verify(events)?
                }
                number if number == collected.revision + 1 && collected.is_verified => {
                    collected.add(number, events, now_ms)
                }
                _ => return Err(End::Overtaken),
            }
        }
        Ok(())
    }

    pub(super) async fn probe_often(&self) -> Result<Infallible, End> {
        loop {
            self.archiver.runtime.sleep(PROBE_INTERVAL).await;
            let known = self.collected().revision;
            match self.archiver.probe().await {
                Ok(probe) => {
                    probe.check(self.identity, known)?;
                    let mut collected = self.collected();
                    collected.probes.truncate(PROBES_MAX);
                    collected.probes.push_back(probe);
                    collected.settle_probes();
                }
                Err(error) => self.archiver.failed("ask for the revision", &error).await,
            }
        }
    }

    /// Keeps the compact revision and the index of the Raft log current.
    pub(super) async fn note_progress(&self) -> Infallible {
        loop {
            let known = self.collected().compacted;
            // The probes report a cluster that fails.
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

/// Returns a cluster's compact revision if it is above 1 and above `known`, and else `known`. The user must be allowed to read
/// `key`.
///
/// # Errors
/// If the cluster does not respond.
pub async fn compact_revision(client: &Client, key: Bytes, known: i64) -> Result<i64, Error> {
    let revision = known.max(1);
    // Only a rejected watch tells the number. A watch that is not rejected would make the server read its whole history.
    let request =
        RangeRequest { key: key.clone(), revision, count_only: true, ..Default::default() };
    match client.range(request, Some(CALL_LIMIT)).await {
        Err(error) if error.code() == Code::OutOfRange => {}
        read => return Ok(read.map(|_| known)?),
    }
    let mut watch = client.watch(WatchSpec { key, revision, ..WatchSpec::default() });
    loop {
        let next = timeout(client.runtime(), CALL_LIMIT, watch.next()).await;
        let response = next.map_err(|_| Error::Cluster("a watch is silent".into()))??;
        if response.canceled {
            return Ok(response.compact_revision.max(known));
        }
    }
}
