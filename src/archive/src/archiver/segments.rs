//! Writes the log, one segment after the other. The next one begins only when the one before it is stored, so the log has no holes.

use std::time::Duration;

use prost::Message;
use tracing::{info, warn};

use super::follow::Collected;
use super::{Archiver, IDLE_INTERVAL, WriterEpoch, offload, set};
use crate::format::{
    Identity, Period, Position, Segment, encode_object, fingerprint, hash_in, segment_name,
};
use crate::reader::Head;
use crate::{TOLERANCE_MS, date};

/// No further revision begins after this many bytes of a segment. A full segment does not wait for its time.
const SEGMENT_BYTES: usize = 16 << 20;

/// How often the archiver checks whether a segment is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// The most repeated periods in a position. Beyond that, the oldest two become one.
const PERIODS_MAX: usize = 16;

impl WriterEpoch<'_> {
    /// Ends when another archiver has written the next segment, or when a closed epoch has nothing left.
    pub(super) async fn write_segments(&self) {
        let Archiver { runtime, options, metrics, .. } = self.archiver;
        let mut last_cut = runtime.now();
        loop {
            let segment = {
                let mut collected = self.collected();
                if collected.is_closed && collected.revisions.is_empty() {
                    return;
                }
                collected
                    .is_due(runtime.now() - last_cut, options.interval)
                    .then(|| collected.cut(self.identity))
            };
            let Some(segment) = segment else {
                runtime.sleep(CHECK_INTERVAL).await;
                continue;
            };
            last_cut = runtime.now();
            let mut position = segment.end.clone();
            let encoded =
                offload(&self.archiver.segment_worker, move || encode_object(&segment)).await;
            if !self.archiver.store(&segment_name(position.sequence), &encoded).await {
                return;
            }
            let mut collected = self.collected();
            if !std::mem::replace(&mut collected.has_written, true) {
                info!(
                    revision = position.revision,
                    segment = position.sequence,
                    "this archiver writes"
                );
                metrics.is_writer.set(1);
            }
            set(&metrics.revision, position.revision);
            if collected.has_base {
                metrics.restorable.set_seconds(Duration::from_millis(position.complete_ms));
            }
            // The first segment of a run can be faster than the first response of the watch.
            if position.fingerprint.is_empty() {
                position.fingerprint = collected.head.position.fingerprint.clone();
            }
            collected.head = Head { position, hash: hash_in(&encoded) };
        }
    }
}

impl Collected {
    fn is_due(&self, waited: Duration, interval: Duration) -> bool {
        let stored = &self.head.position;
        let has_news = !self.revisions.is_empty()
            || !self.leases.is_empty()
            || self.compacted > stored.compacted;
        // An archiver that cannot reach the cluster writes nothing, so that another one takes over.
        let is_idle = waited >= IDLE_INTERVAL && self.complete_ms != stored.complete_ms;
        let is_urgent = !self.has_written || self.is_closed || self.bytes >= SEGMENT_BYTES;
        self.is_verified && (is_urgent || (waited >= interval && (has_news || is_idle)))
    }

    /// Takes the content of the next segment.
    fn cut(&mut self, identity: Identity) -> Segment {
        let (mut revisions, mut bytes) = (Vec::new(), 0);
        while bytes < SEGMENT_BYTES
            && let Some(revision) = self.revisions.pop_front()
        {
            bytes += revision.encoded_len();
            revisions.push(revision);
        }
        self.bytes -= bytes;
        let stored = &self.head.position;
        let mut end = Position {
            sequence: stored.sequence + 1,
            complete_ms: self.revisions.front().map_or(self.complete_ms, |next| next.not_before_ms),
            event_bytes: stored.event_bytes + bytes as u64,
            raft_index: self.raft_index,
            ..stored.clone()
        };
        if let Some(last) = revisions.last() {
            (end.revision, end.fingerprint) = (last.number, fingerprint(&last.events));
        }
        assert_eq!(
            usize::try_from(end.revision - stored.revision),
            Ok(revisions.len()),
            "revisions are missing after {}",
            stored.revision
        );
        let earliest_ms = revisions.iter().map(|it| it.seen_ms).fold(end.complete_ms, u64::min);
        if earliest_ms + TOLERANCE_MS < stored.complete_ms {
            end.note_repeated(Period {
                first_ms: earliest_ms,
                last_ms: stored.complete_ms + TOLERANCE_MS,
            });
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

impl Position {
    fn note_repeated(&mut self, period: Period) {
        let (from, to) = (date(period.last_ms), date(period.first_ms));
        warn!(from, to, "the clock went back, so this period can only be restored by revision");
        self.repeated.push(period);
        if self.repeated.len() > PERIODS_MAX {
            let (a, b) = (self.repeated.remove(0), &mut self.repeated[0]);
            *b = Period { first_ms: a.first_ms.min(b.first_ms), last_ms: a.last_ms.max(b.last_ms) };
        }
    }
}
