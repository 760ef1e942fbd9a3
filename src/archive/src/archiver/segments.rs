//! Writes the log, one segment after the other. The next one begins only when the one before it is
//! stored, so the log has no holes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message;
use tracing::info;

use super::follow::Collected;
use super::{Archiver, IDLE_INTERVAL, Seen, WriterEpoch, set};
use crate::format::{ArchiveIdentity, Position, Segment, encode_object, hash_in, segment_name};
use crate::health::{is_base_overdue, upkeep_problems};
use crate::reader::Head;
use crate::{Problem, millis, offload};

/// A segment takes no further revision once it has this size. A full segment is written without
/// waiting for the interval.
const SEGMENT_BYTES: usize = 16 << 20;

/// How often the archiver checks whether a segment is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

impl WriterEpoch<'_> {
    /// Stores the buffered revisions as segments. Returns when another archiver has written the
    /// next segment, or when the epoch is closed and nothing is left to store.
    pub(super) async fn write_segments(&self) {
        let Archiver { runtime, options, keys, .. } = self.archiver;
        let mut last_cut = runtime.now();
        loop {
            let segment = {
                let mut collected = self.collected();
                if collected.is_closed
                    && (collected.revisions.is_empty() || !collected.is_verified())
                {
                    return;
                }
                let is_due = collected.is_due(runtime.now() - last_cut, options.interval);
                if is_due { Some(collected.cut(self.identity)) } else { None }
            };
            let Some(segment) = segment else {
                runtime.sleep(CHECK_INTERVAL).await;
                continue;
            };

            last_cut = runtime.now();
            let position = segment.end.clone();
            let name = segment_name(segment.end.sequence);
            let keys = keys.clone();
            let (hash, stored) = offload(&self.archiver.segment_worker, move || {
                let encoded = encode_object(&segment);
                (hash_in(&encoded), keys.seal(&name, encoded))
            })
            .await;
            if !self.archiver.store(&segment_name(position.sequence), &stored).await {
                return;
            }
            self.note_stored(Head { position, hash });
        }
    }

    /// Records that the log now ends at `head`.
    fn note_stored(&self, head: Head) {
        let metrics = &self.archiver.metrics;
        let position = &head.position;
        let mut collected = self.collected();
        let before = &collected.head.position;
        assert_eq!(position.sequence, before.sequence + 1, "the log has a hole");
        assert_eq!(position.run, before.run, "a run begins within an epoch");

        if !collected.has_written {
            collected.has_written = true;
            info!(
                revision = position.revision,
                segment = position.sequence,
                "this archiver writes"
            );
            metrics.is_writer.set(1);
        }
        set(&metrics.revision, position.revision);
        *self.archiver.seen() = Some(Seen { identity: self.identity, position: position.clone() });
        collected.head = head;
        if collected.is_surveyed {
            self.publish(&collected);
        }
    }

    /// Sets the metrics that describe the stored archive.
    pub(super) fn publish(&self, collected: &Collected) {
        debug_assert!(collected.is_surveyed, "the base and the losses are not known yet");
        let metrics = &self.archiver.metrics;
        let end = &collected.head.position;
        let has_losses =
            collected.has_losses || self.archiver.has_old_losses.load(Ordering::Relaxed);
        let Some(base) = &collected.base else {
            metrics.restorable.set(0);
            let has_failed = has_losses || !collected.upkeep.base_failure.is_empty();
            // Having no usable base is a warning (1), or an error (2) after a loss or a failure.
            return metrics.status.set(if has_failed { 2 } else { 1 });
        };
        let seconds =
            |gauge: &mainstay_metrics::Gauge, ms| gauge.set_seconds(Duration::from_millis(ms));
        seconds(&metrics.restorable, end.complete_ms);
        seconds(&metrics.last_base, base.time_ms);
        seconds(&metrics.verified, collected.upkeep.verified_ms);
        metrics.is_base_overdue.set(is_base_overdue(end, base).into());
        let code = if has_losses { 2 } else { Problem::code(&upkeep_problems(end, base)) };
        metrics.status.set(code.into());
    }
}

impl Collected {
    /// Tells whether to write a segment now. `waited` is the time since the last segment, and
    /// `interval` is the configured time between segments.
    fn is_due(&self, waited: Duration, interval: Duration) -> bool {
        let stored = &self.head.position;
        let has_news = !self.revisions.is_empty()
            || !self.leases.is_empty()
            || self.compacted > stored.compacted
            || self.users_ms.abs_diff(stored.users_ms) > millis(6 * IDLE_INTERVAL)
            || self.checkpoint != stored.checkpoint
            || Some(&self.upkeep) != stored.upkeep.as_ref();
        // Write an empty heartbeat segment only if `complete_ms` has advanced, which requires a
        // response from the cluster. Otherwise, an archiver that is cut off from the cluster would
        // keep a standby from taking over.
        let is_idle = waited >= IDLE_INTERVAL && self.complete_ms != stored.complete_ms;
        let is_urgent = !self.has_written || self.is_closed || self.bytes >= SEGMENT_BYTES;
        let is_ready = self.is_verified() && (self.has_asked_leases || self.is_closed);
        is_ready && (is_urgent || (waited >= interval && (has_news || is_idle)))
    }

    /// Builds the next segment, and removes its revisions and lease changes from the buffer.
    fn cut(&mut self, identity: ArchiveIdentity) -> Segment {
        assert!(self.is_verified(), "the cluster has not shown that it continues the log");
        let mut revisions = Vec::new();
        let mut bytes = 0;
        let mut digest = self.head.position.digest.clone();
        while bytes < SEGMENT_BYTES
            && let Some(buffered) = self.revisions.pop_front()
        {
            bytes += buffered.revision.encoded_len();
            digest = buffered.digest;
            revisions.push(buffered.revision);
        }
        self.bytes -= bytes;

        let stored = &self.head.position;
        let next = self.revisions.front().map(|buffered| &buffered.revision);
        let mut end = Position {
            sequence: stored.sequence + 1,
            complete_ms: next.map_or(self.complete_ms, |next| next.not_before_ms),
            event_bytes: stored.event_bytes + bytes as u64,
            raft_index: self.raft_index,
            revision: revisions.last().map_or(stored.revision, |last| last.number),
            digest,
            upkeep: Some(self.upkeep.clone()),
            users_ms: self.users_ms,
            ..stored.clone()
        };
        assert_eq!(
            usize::try_from(end.revision - stored.revision),
            Ok(revisions.len()),
            "revisions are missing after {}",
            stored.revision
        );
        match next {
            Some(next) => assert_eq!(next.number, end.revision + 1, "a revision is skipped"),
            None => {
                assert_eq!(end.revision, self.revision, "collected revisions are lost");
                assert_eq!(end.digest, self.digest, "the digest is that of another revision");
                debug_assert_eq!(self.bytes, 0, "bytes are counted without a revision");
            }
        }

        let span = end.spans.last_mut().expect("each epoch sets the clock");
        let seen_ms = revisions.iter().map(|it| it.seen_ms).max().unwrap_or(0);
        span.last_ms = span.last_ms.max(end.complete_ms).max(seen_ms);
        if self.checkpoint.as_ref().is_some_and(|it| it.revision <= end.revision) {
            end.checkpoint = self.checkpoint.clone();
        }
        if self.compacted <= end.revision {
            end.compacted = self.compacted;
        }
        Segment {
            identity,
            end,
            previous: self.head.hash.clone(),
            revisions,
            leases: std::mem::take(&mut self.leases),
        }
    }
}
