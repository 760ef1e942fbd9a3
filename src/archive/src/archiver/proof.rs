//! Proves that the cluster has the same history as the archive, before the log is extended.
//!
//! Since a restored cluster can have the same id and the same revisions with other content, an
//! epoch stores nothing before it has compared the whole history: up to a checkpoint by HashKV, and
//! from there on by the digest of the events.
//!
//! Each compaction changes all hashes. If the log's checkpoint is from before one, the archiver
//! rebuilds the archive's last revision and hashes that. If the cluster has compacted that revision
//! too, there is no proof. The log then gets a gap, which a person must acknowledge.

use std::convert::Infallible;

use tracing::info;

use super::follow::{Buffered, interrupted};
use super::{Archiver, End, RETRY_PAUSE, WriterEpoch};
use crate::cluster::{self, ZERO, compact_revision, other_history};
use crate::format::{Checkpoint, Position};
use crate::{Archive, Error, RestorePoint, offload};

/// Why the log cannot continue after a compaction.
const OVERTAKEN: &str = "the cluster has compacted the archive's last revision";

const COMPACTED: &str = "a compaction has interrupted the comparison of hashes";

/// How a new writer obtains the archive's hash, to compare it with the cluster's HashKV.
pub(super) enum Proof {
    /// A HashKV result that is stored in the log.
    Checkpoint(Checkpoint),
    /// The hash of the archive's last revision, which must first be rebuilt.
    Rebuild(Box<Archive>),
    /// No comparison is possible, for this reason. The log continues after a gap.
    Gap(String),
}

/// Fails permanently if the cluster's HashKV result `found` differs from the archive's `hash`.
fn compare(found: &Checkpoint, hash: u32) -> Result<(), Error> {
    if hash != found.hash {
        let revision = found.revision;
        return Err(other_history(&format!(
            "the hash of revision {revision} differs between the archive and the cluster"
        )));
    }
    Ok(())
}

impl Archiver {
    /// Compares the log's last checkpoint with the cluster's HashKV, unless a compaction prevents
    /// that. A match says nothing about later revisions, but this detects most restored clusters.
    pub(super) async fn check_last_hash(&self, end: &Position) -> Result<(), Error> {
        let Some(own) = &end.checkpoint else { return Ok(()) };
        let found = cluster::checkpoint(&self.client, own.revision).await?;
        match found {
            Some(found) if found.compacted == own.compacted => compare(&found, own.hash),
            _ => Ok(()),
        }
    }

    /// Chooses the cheapest way to prove that the cluster has the log's history up to `end`.
    /// `present` is the cluster's current revision.
    pub(super) async fn choose_proof(
        &self,
        archive: Archive,
        end: &Position,
        present: i64,
    ) -> Result<Proof, Error> {
        let compacted = compact_revision(&self.client, ZERO, 0).await?;
        let known = end.checkpoint.as_ref().map_or(0, |it| it.compacted).max(end.compacted);
        if compacted.max(1) < known {
            return Err(other_history(&format!(
                "the cluster's compact revision went back from {known} to {compacted}"
            )));
        }
        // NB: A checkpoint is only comparable under the same compact revision. And HashKV fails for
        // the compact revision itself, unless that is still the newest revision.
        let is_current = |checkpoint: &Checkpoint| {
            checkpoint.compacted == compacted
                && (checkpoint.revision > compacted || checkpoint.revision == present)
        };
        Ok(match end.checkpoint.clone().filter(is_current) {
            Some(checkpoint) => Proof::Checkpoint(checkpoint),
            None if compacted > end.revision => Proof::Gap(OVERTAKEN.to_owned()),
            None => Proof::Rebuild(archive.into()),
        })
    }
}

impl WriterEpoch<'_> {
    /// Compares the cluster's HashKV with the archive's, and returns only on failure. Events are
    /// collected concurrently, so a compaction during a slow comparison cannot remove them first.
    pub(super) async fn prove(&self, proof: Proof) -> Result<Infallible, End> {
        // NB: Wait for the watch before hashing. If the cluster is then replaced after the hash,
        // the watch breaks and ends the epoch.
        while !self.collected().has_watch {
            self.archiver.runtime.sleep(RETRY_PAUSE / 10).await;
        }
        let end = self.collected().head.position.clone();
        let (found, hash) = match proof {
            Proof::Checkpoint(expected) => {
                let found = self.hash_of(expected.revision).await?;
                if found.compacted != expected.compacted {
                    return Err(interrupted(COMPACTED));
                }
                (Checkpoint { digest: expected.digest, ..found }, expected.hash)
            }
            Proof::Rebuild(archive) => self.rebuild(&archive, &end).await?,
            // After a gap there is nothing to compare with, so adopt the cluster's hash.
            Proof::Gap(_) => {
                let found = self.hash_of(end.revision).await?;
                (Checkpoint { digest: end.digest, ..found }, found.hash)
            }
        };
        compare(&found, hash)?;
        {
            let mut collected = self.collected();
            assert!(!collected.has_written, "the epoch has stored a segment before its proof");
            collected.checkpoint = Some(found);
            collected.has_equal_hash = true;
        }
        std::future::pending().await
    }

    /// Asks the cluster for the HashKV of `revision`. Fails with a retryable error if it is
    /// compacted.
    async fn hash_of(&self, revision: i64) -> Result<Checkpoint, End> {
        let found = cluster::checkpoint(&self.archiver.client, revision).await?;
        found.ok_or_else(|| interrupted(COMPACTED))
    }

    /// Waits until the watch has delivered the revision after the log's end.
    async fn first_buffered(&self) -> Buffered {
        loop {
            let first = self.collected().revisions.front().cloned();
            if let Some(first) = first {
                return first;
            }
            self.archiver.runtime.sleep(RETRY_PAUSE / 10).await;
        }
    }

    /// Rebuilds the archive's last revision. Returns the cluster's HashKV result, and the hash that
    /// the rebuilt state has at the same revision.
    async fn rebuild(&self, archive: &Archive, end: &Position) -> Result<(Checkpoint, u32), End> {
        let Archiver { client, scratch, verify_worker, .. } = self.archiver;
        let (found, later) = match cluster::checkpoint(client, end.revision).await? {
            Some(found) => (Checkpoint { digest: end.digest.clone(), ..found }, Vec::new()),
            // HashKV fails for the archive's last revision if the cluster has compacted exactly
            // there and moved on. Wait for the next revision from the watch, and compare at that
            // one.
            None => {
                let Buffered { revision: next, digest } = self.first_buffered().await;
                let found = self.hash_of(next.number).await?;
                (Checkpoint { digest, ..found }, vec![next])
            }
        };
        let Checkpoint { revision, compacted, .. } = found;
        if compacted > end.revision {
            return Err(interrupted(COMPACTED));
        }

        info!(revision, "rebuilding the archive's last revision, to compare it with the cluster");
        let rebuilt = archive.rebuild(end, RestorePoint::Revision(end.revision), scratch).await;
        let mut state = match rebuilt {
            Err(Error::RestorePoint(reason)) => {
                let last_loss = archive.losses(end.sequence).pop();
                return Err(End::Gap(last_loss.map_or(reason, |loss| loss.text)));
            }
            state => state?,
        };
        let hash = move || state.extend(later).and_then(|()| state.hash(revision, compacted));
        match offload(verify_worker, hash).await? {
            Some(hash) => Ok((found, hash)),
            None => Err(End::Gap(
                "the newest base has a later compact revision than the cluster".to_owned(),
            )),
        }
    }
}
