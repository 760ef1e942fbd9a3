//! Rebuilds one restore point from a base and the segments after it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt};
use mainstay_etcdfile::rows::{self, MetaBucket, RowKey};
use mainstay_etcdfile::{FileRow, Image, hash_rows};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_proto::mvccpb::event::EventType;
use mainstay_types as types;
use prost::Message;

use super::Archive;
use crate::format::{Base, Checkpoint, LeaseNote, Position, Revision, Segment};
use crate::{Error, Scratch, Spool, TOLERANCE_MS, date};

/// How many segments after a restore point are searched, at most, for the TTLs of its leases.
const LOOK_AHEAD: usize = 100;

/// A point in the history of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// The end of the history.
    Latest,
    Revision(i64),
    /// Milliseconds since the Unix epoch.
    Time(u64),
}

impl RestorePoint {
    /// Tells whether a restore to this point includes `revision`. `seen_ms` is when the archiver
    /// first saw that revision.
    pub(super) fn includes(self, revision: i64, seen_ms: u64) -> bool {
        match self {
            Self::Latest => true,
            Self::Revision(wanted) => revision <= wanted,
            Self::Time(wanted) => seen_ms <= wanted,
        }
    }
}

impl fmt::Display for RestorePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Latest => f.write_str("the latest state"),
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::Time(ms) => f.write_str(&date(*ms)),
        }
    }
}

/// The data of a cluster at one restore point, in temporary files.
pub struct State {
    pub revision: i64,
    /// A time at which the cluster had this state, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// When the base (the full backup) was made. The restored users and roles date from then.
    pub base_ms: u64,
    pub(super) base: Image,
    /// The version of the base's users and roles.
    pub(crate) auth_version: u64,
    /// The newest archived HashKV result that can be recomputed from this state, to verify it.
    checkpoint: Option<Checkpoint>,
    /// The compact revision of the base.
    base_compacted: i64,
    /// The last known compact revision.
    pub(super) compacted: i64,
    /// The lease changes since the base. The last ones may be later than the restore point.
    pub(super) leases: Vec<LeaseNote>,
    /// The lease ids that occur in the events after the base.
    named_leases: BTreeSet<i64>,
    /// The revisions after the base, as encoded segments in a temporary file.
    changes: Spool,
    /// The length of each segment in `changes`.
    change_lengths: Vec<usize>,
}

/// The result of [`State::add`].
struct Added {
    /// The last time at which the cluster is known to have had the resulting state.
    complete_ms: u64,
    /// Set if the segment goes beyond the restore point. It is reported only if `complete_ms` is
    /// too far before the requested time.
    obstacle: Option<Error>,
}

impl Archive {
    /// Fetches the state at a restore point. If a base is not usable, an older one takes its place.
    ///
    /// # Errors
    /// If the archive does not have exactly this restore point. [`Archive::inventory`] then tells
    /// which ones it has. [`Error::Mismatch`] if the keys differ from the last hash that the
    /// cluster has reported before that point.
    pub async fn state(&self, point: RestorePoint, scratch: &Scratch) -> Result<State, Error> {
        let state = self.unchecked_state(point, scratch).await?;
        (self.progress)("comparing the keys with the cluster's hash");
        state.check().map(|()| state)
    }

    /// Like [`Archive::state`], without the comparison with the cluster's hash.
    ///
    /// # Errors
    /// If the archive does not have exactly this restore point.
    pub async fn unchecked_state(
        &self,
        point: RestorePoint,
        scratch: &Scratch,
    ) -> Result<State, Error> {
        let state = self.rebuild(&self.head().await?.position, point, scratch).await?;
        match point {
            RestorePoint::Latest => {}
            RestorePoint::Revision(wanted) => assert_eq!(state.revision, wanted),
            RestorePoint::Time(wanted) => assert_eq!(state.time_ms, wanted),
        }
        Ok(state)
    }

    /// Returns the bases that are not later than `point`, and a range of segment numbers. If
    /// `point` is a time, the range is the stretch of the log around it without clock jumps, where
    /// timestamps are comparable. Otherwise, the range covers all segments.
    pub(super) fn bases_before(
        &self,
        end: &Position,
        point: RestorePoint,
    ) -> Result<(Vec<&Base>, Range<u64>), Error> {
        let span = match point {
            RestorePoint::Time(time) => end.span_of(time)?,
            _ => 0..u64::MAX,
        };
        let is_before = |base: &&Base| {
            base.after.sequence < span.start
                || (span.contains(&base.after.sequence)
                    && point.includes(base.revision, base.time_ms))
        };
        Ok((self.bases.iter().filter(is_before).collect(), span))
    }

    /// Rebuilds the state at `point` from the newest usable base before it, and the log up to
    /// `end`.
    pub(crate) async fn rebuild(
        &self,
        end: &Position,
        point: RestorePoint,
        scratch: &Scratch,
    ) -> Result<State, Error> {
        let (bases, span) = self.bases_before(end, point)?;
        for base in bases.into_iter().rev() {
            let Some(image) = self.tolerate(self.download(base, scratch).await)? else {
                continue;
            };
            let state = State {
                revision: base.revision,
                time_ms: base.time_ms,
                base_ms: base.time_ms,
                auth_version: base.auth_version,
                checkpoint: base.checkpoint.clone(),
                base_compacted: MetaBucket::read(&image)?.compact().unwrap_or_default().0,
                base: image,
                compacted: 0,
                leases: Vec::new(),
                named_leases: BTreeSet::new(),
                changes: scratch()?,
                change_lengths: Vec::new(),
            };
            let replayed =
                self.tolerate(self.replay(base, end.sequence, &span, point, state).await)?;
            return replayed.ok_or_else(|| {
                Error::RestorePoint("a segment that it needs is not usable".to_owned())
            });
        }
        Err(Error::RestorePoint("the archive has no usable base from before that".to_owned()))
    }

    /// Applies the segments after `base` to `state`, up to `point` or segment `last`. Timestamps
    /// are only compared within the segments in `span`; earlier segments are applied in full. Fails
    /// if `point` is not reached.
    async fn replay(
        &self,
        base: &Base,
        last: u64,
        span: &Range<u64>,
        point: RestorePoint,
        mut state: State,
    ) -> Result<State, Error> {
        let mut segments = self.segments(base, last);
        // `state` has every revision that was acknowledged before `complete_ms`. Start at 0 if the
        // base is from before `span`, because the clock may have jumped since.
        let mut complete_ms =
            if base.after.sequence < span.start { 0 } else { base.after.complete_ms };
        // `state` is also complete up to the time of the backup, even if the log ends earlier.
        let mut least_ms = if base.after.sequence < span.start { 0 } else { base.time_ms };
        let has_passed = |revision, complete_ms| match point {
            RestorePoint::Latest => false,
            RestorePoint::Revision(wanted) => revision == wanted,
            RestorePoint::Time(wanted) => complete_ms >= wanted,
        };
        // Why the replay cannot continue. It is reported only if `point` has not been reached.
        let mut obstacle = None;
        while obstacle.is_none() && !has_passed(state.revision, complete_ms) {
            match segments.next().await {
                Some(Ok(segment)) if segment.end.sequence >= span.end => break,
                Some(Ok(segment)) if segment.end.sequence < span.start => {
                    state.add(segment, RestorePoint::Latest)?;
                }
                Some(Ok(segment)) => {
                    if segment.end.span_start() == segment.end.sequence {
                        // The clock may have jumped before this segment. Zero the earlier
                        // timestamps, so that everything applied so far counts as older, even if
                        // the previous clock was ahead.
                        state.time_ms = 0;
                        least_ms = 0;
                        state.leases.iter_mut().for_each(|note| note.seen_ms = 0);
                    }
                    let added = state.add(segment, point)?;
                    complete_ms = added.complete_ms;
                    obstacle = added.obstacle;
                }
                Some(Err(error @ Error::RestorePoint(_))) => obstacle = Some(error),
                Some(Err(error)) => return Err(error),
                None => break,
            }
        }
        state.find_ttls(segments).await?;

        state.time_ms = match point {
            RestorePoint::Latest if obstacle.is_none() => {
                let leases_ms = state.leases.iter().map(|note| note.seen_ms).max().unwrap_or(0);
                state.time_ms.max(complete_ms).max(leases_ms)
            }
            RestorePoint::Revision(wanted) if state.revision == wanted => state.time_ms,
            RestorePoint::Time(wanted)
                if wanted <= complete_ms.max(least_ms).saturating_add(TOLERANCE_MS) =>
            {
                wanted
            }
            _ => {
                let end = format!(
                    "the archive ends with revision {} at {}",
                    state.revision,
                    date(complete_ms)
                );
                return Err(obstacle.unwrap_or(Error::RestorePoint(end)));
            }
        };
        Ok(state)
    }
}

impl State {
    /// Applies the revisions of `segment` up to `point`.
    fn add(&mut self, mut segment: Segment, point: RestorePoint) -> Result<Added, Error> {
        self.leases.append(&mut segment.leases);
        segment.revisions.retain(|revision| revision.number > self.revision);
        let wanted =
            segment.revisions.iter().take_while(|it| point.includes(it.number, it.seen_ms)).count();
        let later = segment.revisions.split_off(wanted);
        if let Some(last) = segment.revisions.last() {
            self.revision = last.number;
            self.time_ms = last.seen_ms;
            let events = segment.revisions.iter().flat_map(|revision| &revision.events);
            self.named_leases.extend(events.filter_map(|event| Some(event.kv.as_ref()?.lease)));
            let encoded = segment.encode_to_vec();
            self.changes.append(&encoded)?;
            self.change_lengths.push(encoded.len());
        }
        // Keep the newest HashKV checkpoint that can be recomputed from this state.
        if let Some(found) = segment.end.checkpoint.take()
            && found.revision <= self.revision
            && found.compacted.max(1) >= self.base_compacted
            && self.checked_revision() < Some(found.revision)
        {
            self.checkpoint = Some(found);
        }
        let Some(next) = later.first() else {
            self.compacted = segment.end.compacted.min(self.revision);
            return Ok(Added { complete_ms: segment.end.complete_ms, obstacle: None });
        };
        let unknown = format!(
            "no archiver saw the cluster between {} and {}, so the revisions of that period have \
             no exact time. Choose a revision instead: {} is the last one before it",
            date(next.not_before_ms),
            date(next.seen_ms),
            self.revision
        );
        Ok(Added { complete_ms: next.not_before_ms, obstacle: Some(Error::RestorePoint(unknown)) })
    }

    /// Adds revisions that the archive does not have yet.
    pub(crate) fn extend(&mut self, revisions: Vec<Revision>) -> Result<(), Error> {
        for (revision, distance) in revisions.iter().zip(1..) {
            assert_eq!(revision.number, self.revision + distance, "the state would have a gap");
        }
        self.add(Segment { revisions, ..Segment::default() }, RestorePoint::Latest).map(drop)
    }

    /// Returns the revision of the archived HashKV result that this state is checked against.
    pub fn checked_revision(&self) -> Option<i64> {
        self.checkpoint.as_ref().map(|checkpoint| checkpoint.revision)
    }

    /// Compares the keys with the archived HashKV result, if there is one.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let Some(checkpoint) = &self.checkpoint else { return Ok(()) };
        self.compare(checkpoint, "that the cluster has reported")
    }

    /// Fails if this state's HashKV differs from `expected`. `source` says where `expected` came
    /// from, for the error message.
    pub(crate) fn compare(&self, expected: &Checkpoint, source: &str) -> Result<(), Error> {
        let Checkpoint { revision, compacted, hash, .. } = *expected;
        if self.hash(revision, compacted)? != Some(hash) {
            return Err(Error::Mismatch(format!(
                "at revision {revision}, the archive's keys differ from the hash {source}"
            )));
        }
        Ok(())
    }

    /// Computes the HashKV of `revision` for a cluster that is compacted at `compacted`. Returns
    /// `None` if the base is already compacted further.
    pub(crate) fn hash(&self, revision: i64, compacted: i64) -> Result<Option<u32>, Error> {
        if compacted.max(1) < self.base_compacted {
            return Ok(None);
        }
        let rows = |each: &mut dyn FnMut(RowKey, &KeyValue, &[u8])| {
            self.rows(|row, kv| {
                each(row, &kv, &kv.encode_to_vec());
                Ok(())
            })
        };
        let finished = MetaBucket::read(&self.base)?.finished.unwrap_or_default();
        let compact = (compacted > 0).then_some(types::Revision(compacted));
        Ok(Some(hash_rows(rows, finished, compact, types::Revision(revision))?.hash))
    }

    /// Searches the segments after the restore point for lease TTLs that are still unknown. The
    /// archiver may fetch a TTL only after it has seen a key with that lease, so the TTL can be in
    /// a later segment than the key.
    async fn find_ttls(
        &mut self,
        later: BoxStream<'_, Result<Segment, Error>>,
    ) -> Result<(), Error> {
        let mut unknown = std::mem::take(&mut self.named_leases);
        unknown.remove(&0);
        for row in self.base.walk()?.bucket(rows::LEASE)? {
            unknown.remove(&row?.key[..].try_into().map_or(0, i64::from_be_bytes));
        }
        for note in &self.leases {
            unknown.remove(&note.id);
        }
        let mut later = later.take(LOOK_AHEAD);
        while !unknown.is_empty() {
            match later.next().await {
                Some(Ok(next)) => {
                    for note in next.leases {
                        let was_unknown = unknown.remove(&note.id);
                        if was_unknown {
                            self.leases.push(note);
                        }
                    }
                }
                Some(Err(error @ Error::Bucket(_))) => return Err(error),
                _ => break,
            }
        }
        Ok(())
    }

    /// Passes all MVCC rows to `each` in revision order: first the base's, then the replayed ones.
    ///
    /// # Errors
    /// If a temporary file or `each` fails.
    pub fn rows(
        &self,
        mut each: impl FnMut(RowKey, KeyValue) -> Result<(), Error>,
    ) -> Result<(), Error> {
        base_rows(&self.base, &mut each)?;
        let mut offset = 0;
        for &length in &self.change_lengths {
            let encoded = Bytes::from(self.changes.read(offset, length)?);
            let segment = Segment::decode(encoded).map_err(std::io::Error::other)?;
            offset += length as u64;
            for (row, kv) in segment.revisions.into_iter().flat_map(rows_of) {
                each(row, kv)?;
            }
        }
        Ok(())
    }

    /// Returns the key-value pairs whose keys `is_wanted` accepts, sorted by key.
    ///
    /// # Errors
    /// If a temporary file fails.
    pub fn keys(&self, is_wanted: impl Fn(&[u8]) -> bool) -> Result<Vec<KeyValue>, Error> {
        let mut keys = BTreeMap::new();
        self.rows(|row, kv| {
            if row.tombstone {
                keys.remove(&kv.key);
            } else if !kv.key.is_empty() && is_wanted(&kv.key) {
                // Copy the bytes, because a `Bytes` slice would keep its whole segment in memory.
                let key = Bytes::copy_from_slice(&kv.key);
                let value = Bytes::copy_from_slice(&kv.value);
                keys.insert(key.clone(), KeyValue { key, value, ..kv });
            }
            Ok(())
        })?;
        Ok(keys.into_values().collect())
    }
}

/// Passes all MVCC rows of a backup to `each`, in revision order.
pub(super) fn base_rows(
    image: &Image,
    mut each: impl FnMut(RowKey, KeyValue) -> Result<(), Error>,
) -> Result<(), Error> {
    for found in image.walk()?.bucket(rows::KEY)? {
        let FileRow { key, value, offset } = found?;
        let (row, kv) = mainstay_etcdfile::key_row(image, &key, value, offset)?;
        each(row, kv)?;
    }
    Ok(())
}

/// Returns the rows that etcd stores for the events of a revision.
pub(super) fn rows_of(revision: Revision) -> impl Iterator<Item = (RowKey, KeyValue)> {
    let main = types::Revision(revision.number);
    (0..).zip(revision.events).map(move |(sub, event)| {
        let tombstone = event.r#type() == EventType::Delete;
        let kv = event.kv.unwrap_or_default();
        let kv = if tombstone { KeyValue { key: kv.key, ..KeyValue::default() } } else { kv };
        (RowKey { main, sub, tombstone }, kv)
    })
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};
    use mainstay_etcdfile::Writer;
    use mainstay_proto::leasepb::Lease;
    use mainstay_proto::mvccpb::Event;

    use super::*;

    fn empty_state() -> State {
        let spool = || Spool::new(tempfile::tempfile().expect("a file"));
        let write = |mut writer: Writer| {
            writer.bucket(rows::LEASE);
            writer.finish().expect("both passes are equal")
        };
        let base = spool();
        let (layout, _) = write(Writer::measure());
        base.append(&write(Writer::write(layout)).1).expect("written");
        State {
            revision: 1,
            time_ms: 0,
            base_ms: 0,
            auth_version: 0,
            checkpoint: None,
            base_compacted: 0,
            base: Image::open(Box::new(base), "the base").expect("a database"),
            compacted: 0,
            leases: Vec::new(),
            named_leases: BTreeSet::new(),
            changes: spool(),
            change_lengths: Vec::new(),
        }
    }

    #[test]
    fn the_ttl_of_a_lease_is_found_several_segments_after_its_first_key() {
        let kv = Some(KeyValue { key: "k".into(), lease: 7, ..KeyValue::default() });
        let events = vec![Event { kv, ..Event::default() }];
        let revisions = vec![Revision { number: 2, events, ..Revision::default() }];
        let mut state = empty_state();
        let segment = Segment { revisions, ..Segment::default() };
        state.add(segment, RestorePoint::Revision(2)).expect("added");

        let note = LeaseNote { id: 7, ttl: 3600, seen_ms: 3000 };
        let later = [vec![], vec![], vec![note]];
        let later = later.map(|leases| Ok(Segment { leases, ..Segment::default() }));
        state.find_ttls(stream::iter(later).boxed()).now_or_never().expect("done").expect("read");
        assert_eq!(state.leases, [note]);
    }

    #[test]
    fn a_lease_keeps_its_ttl_if_its_id_is_granted_again_after_the_restore_point() {
        let notes = [(3600, 10), (0, 20), (5, 30)];
        let notes = notes.map(|(ttl, seen_ms)| LeaseNote { id: 7, ttl, seen_ms });
        // At 5 and 25, a key already has the lease, but the archiver has not yet fetched the TTL.
        for (time_ms, ttl) in [(5, 3600), (15, 3600), (25, 5), (35, 5)] {
            let state = State { time_ms, leases: notes.to_vec(), ..empty_state() };
            let mut rows = BTreeMap::new();
            state.update_leases(&mut rows, [7].into());
            let (_, row) = rows.pop_first().expect("the lease is restored");
            assert_eq!(Lease::decode(row).expect("a lease").ttl, ttl, "at {time_ms}");
        }
    }
}
