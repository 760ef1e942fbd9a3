//! Generates the random request stream, which is deterministic given the seed and the reference's
//! responses.
//!
//! We draw from small sets of keys, values and leases, and prefer recent revisions, so that most
//! requests hit existing data. The generator learns which revisions, leases and watchers exist from
//! the reference's responses only.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_proto::etcdserverpb::compare::TargetUnion;
use mainstay_proto::etcdserverpb::{self as pb, request_op};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::request::{Request, Response};

/// The default of `--max-txn-ops`.
const TXN_OPERATIONS_MAX: usize = 128;
/// The number of watch streams. Watchers that start at a future revision all go on the last one,
/// because they hold back the progress notifications of their stream.
pub(crate) const STREAMS: usize = 4;

pub(crate) struct Generator {
    random: StdRng,
    /// The store's revision, from the reference's responses.
    pub revision: i64,
    /// The highest compacted revision, or -1 before the first compaction.
    pub compacted: i64,
    leases: BTreeSet<i64>,
    watches: BTreeMap<usize, BTreeSet<i64>>,
    abilities: Abilities,
    fresh: u64,
}

/// Which requests we may generate, given the reference's version. If an old reference accepted a
/// write that our server rejects, the two stores would diverge for the rest of the run.
pub(crate) struct Abilities {
    /// The reference supports `RangeStream` (since 3.7).
    pub stream_ranges: bool,
    /// The maximum nesting depth of txns.
    pub nesting: usize,
    /// The reference rejects invalid sort options (since 3.6).
    pub sort_checked: bool,
    /// The reference rejects watches that start at a negative revision (since 3.6).
    pub start_checked: bool,
}

impl Generator {
    pub(crate) fn new(seed: u64, abilities: Abilities) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed),
            revision: 1,
            compacted: -1,
            leases: BTreeSet::new(),
            watches: BTreeMap::new(),
            abilities,
            fresh: 0,
        }
    }

    pub(crate) fn request(&mut self) -> Request {
        match self.random.random_range(0..1000) {
            0..290 => Request::Put(self.put()),
            290..370 => Request::DeleteRange(self.delete_range()),
            370..640 => Request::Range(self.range()),
            640..650 if self.abilities.stream_ranges => Request::RangeStream(self.stream_range()),
            650..860 => Request::Txn(self.txn(0, TXN_OPERATIONS_MAX)),
            860..885 => self.lease_grant(),
            885..895 => Request::LeaseRevoke(pb::LeaseRevokeRequest { id: self.lease() }),
            895..905 => {
                let keys = self.random.random();
                Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: self.lease(), keys })
            }
            905..912 => Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: self.lease() }),
            912..914 => Request::LeaseLeases,
            914..934 => Request::HashKv(pb::HashKvRequest { revision: self.revision_to_ask() }),
            934..936 => Request::Alarms,
            936..941 => self.compact(),
            941..961 => self.watch_create(),
            961..967 => self.watch_cancel(),
            _ => Request::Put(self.put()),
        }
    }

    /// Updates our view of the revisions, leases and watchers from the reference's response.
    pub(crate) fn learn(&mut self, request: &Request, response: &Response) {
        self.revision = self.revision.max(response.revision());
        match (request, response) {
            (Request::LeaseGrant(grant), Response::LeaseGrant(_)) => {
                self.leases.insert(grant.id);
            }
            (Request::LeaseRevoke(revoke), Response::LeaseRevoke(_)) => {
                self.leases.remove(&revoke.id);
            }
            (Request::Compact(compact), Response::Compact(_)) => self.compacted = compact.revision,
            (Request::WatchCreate { stream, compacted, .. }, Response::Watch(messages)) => {
                if let Some(first) = messages.first()
                    && first.created
                    && !first.canceled
                    && !compacted
                {
                    self.watches.entry(*stream).or_default().insert(first.watch_id);
                }
            }
            (Request::WatchCancel { stream, watch }, _) => {
                self.watches.entry(*stream).or_default().remove(watch);
            }
            _ => {}
        }
    }

    /// Forgets all watchers. Call this after the servers have been killed.
    pub(crate) fn crashed(&mut self) {
        self.watches.clear();
    }

    /// Returns `true` with probability `1 / times`.
    fn once_in(&mut self, times: u32) -> bool {
        self.random.random_ratio(1, times)
    }

    fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.random.random_range(0..of.len())].clone()
    }

    fn key(&mut self) -> Bytes {
        match self.random.random_range(0..1000) {
            0..3 => Bytes::new(),
            3..60 => {
                // Boundary bytes, to exercise key comparisons.
                let length = self.random.random_range(1..4);
                (0..length).map(|_| self.pick(&[0, 1, 0x2f, 0x7f, 0xfe, 0xff])).collect()
            }
            60..80 => {
                // Lengths around and above LMDB's key limit of 511 bytes. Some of these keys differ
                // only in their last byte.
                let length = self.pick(&[500, 511, 512, 600, 1200]);
                let mut key = vec![b'L'; length];
                key.push(b'0' + self.random.random_range(0..4));
                key.into()
            }
            80..130 => {
                self.fresh += 1;
                format!("fresh/{:06}", self.fresh).into()
            }
            _ => {
                let directory = self.pick(&["a/", "b/", "b", "c/d/", "registry/pods/"]);
                format!("{directory}{}", self.random.random_range(0..40)).into()
            }
        }
    }

    /// Returns the two ends of a range: usually a prefix or a span, sometimes one key, everything,
    /// or an invalid range.
    fn range_ends(&mut self) -> (Bytes, Bytes) {
        match self.random.random_range(0..20) {
            0..7 => (self.key(), Bytes::new()),
            7..12 => {
                let prefix =
                    self.pick(&["a/", "b", "b/", "c/", "fresh/", "registry/", "L", "none/"]);
                let mut end = prefix.as_bytes().to_vec();
                *end.last_mut().expect("no prefix is empty") += 1;
                (prefix.into(), end.into())
            }
            12..18 => {
                let one = self.key();
                let other = self.key();
                if self.once_in(10) {
                    (one, other)
                } else {
                    (one.clone().min(other.clone()), one.max(other))
                }
            }
            18 => (self.key(), Bytes::from_static(b"\0")),
            _ => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
        }
    }

    fn value(&mut self) -> Bytes {
        match self.random.random_range(0..400) {
            0..20 => Bytes::new(),
            20..30 => vec![b'v'; self.random.random_range(100..5_000)].into(),
            30 => vec![b'V'; self.random.random_range(5_000..200_000)].into(),
            // Above the request size limit, so it must be rejected.
            31 if self.once_in(20) => vec![b'V'; 1_600_000].into(),
            _ => format!("value {}", self.random.random_range(0..60)).into(),
        }
    }

    fn lease(&mut self) -> i64 {
        let known: Vec<_> = self.leases.iter().copied().collect();
        match self.random.random_range(0..10) {
            0 => self.random.random_range(1..60),
            _ if known.is_empty() => 7,
            _ => self.pick(&known),
        }
    }

    fn put(&mut self) -> pb::PutRequest {
        let mut put = pb::PutRequest { key: self.key(), value: self.value(), ..Default::default() };
        put.prev_kv = self.once_in(3);
        if self.once_in(6) {
            put.lease = self.lease();
        }
        if self.once_in(20) {
            put.ignore_value = true;
            if !self.once_in(5) {
                put.value = Bytes::new();
            }
        }
        if self.once_in(20) {
            put.ignore_lease = true;
            if !self.once_in(5) {
                put.lease = 0;
            }
        }
        put
    }

    fn delete_range(&mut self) -> pb::DeleteRangeRequest {
        let (key, mut range_end) = self.range_ends();
        // Make open-ended deletes rare, because an empty store can't reveal differences.
        if range_end == b"\0"[..] && !self.once_in(8) {
            range_end = Bytes::new();
        }
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.random.random() }
    }

    /// Returns a revision to read at: usually the current one, sometimes a past one, and rarely one
    /// that was compacted or does not exist yet.
    fn revision_to_ask(&mut self) -> i64 {
        match self.random.random_range(0..100) {
            0..40 => 0,
            40..45 => self.compacted,
            45..48 => self.compacted - 1,
            48..51 => self.revision,
            51..53 => self.revision + 1,
            53 => self.pick(&[-1, -2, i64::MIN, i64::MAX, 1]),
            _ => self.past(),
        }
    }

    fn past(&mut self) -> i64 {
        let floor = self.compacted.max(1);
        // Favor recent revisions.
        let depth = self.pick(&[10, 100, 1_000, i64::MAX]).min(self.revision - floor);
        self.revision - self.random.random_range(0..=depth.max(0))
    }

    fn range(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.range_ends();
        let mut range = pb::RangeRequest { key, range_end, ..Default::default() };
        range.revision = self.revision_to_ask();
        if self.once_in(3) {
            range.limit = self.pick(&[1, 2, 3, 5, 10, 50, 1_000, 0, -1]);
        }
        if self.once_in(3) {
            range.sort_order = self.random.random_range(0..3);
            range.sort_target = self.random.random_range(0..5);
            // Without an order, the reference applies the limit before the sort (etcd#22612).
            if range.sort_order == 0 && range.sort_target != 0 {
                range.limit = 0;
            }
        }
        if self.once_in(300) && self.abilities.sort_checked {
            (range.sort_order, range.sort_target) = self.pick(&[(3, 0), (0, 5), (-1, 0), (1, -1)]);
        }
        if self.once_in(6) {
            let mut bound = || if self.once_in(2) { 0 } else { self.past() };
            range.min_mod_revision = bound();
            range.max_mod_revision = bound();
            range.min_create_revision = bound();
            range.max_create_revision = bound();
        }
        range.serializable = self.once_in(4);
        range.keys_only = self.once_in(5);
        range.count_only = self.once_in(8);
        range
    }

    /// Returns a request for `RangeStream`. One in eight may keep filters or sort options that
    /// `RangeStream` rejects.
    fn stream_range(&mut self) -> pb::RangeRequest {
        let mut range = self.range();
        if !self.once_in(8) {
            range.min_mod_revision = 0;
            range.max_mod_revision = 0;
            range.min_create_revision = 0;
            range.max_create_revision = 0;
            range.sort_target = 0;
            range.sort_order = range.sort_order.min(1);
        }
        // Avoid sort order NONE with a target other than the key, where a known bug in the
        // reference produces duplicates and gaps.
        if range.sort_order == 0 {
            range.sort_target = range.sort_target.min(0);
        }
        range
    }

    fn txn(&mut self, depth: usize, room: usize) -> pb::TxnRequest {
        let compares = self.random.random_range(0..4);
        let compare = (0..compares).map(|_| self.compare()).collect();
        let mut count = self.random.random_range(0..5);
        if depth == 0 && self.once_in(150) {
            count = self.pick(&[room - 1, room, room + 1]);
        }
        let success = (0..count).map(|_| self.operation(depth)).collect();
        let count = self.random.random_range(0..4);
        let failure = (0..count).map(|_| self.operation(depth)).collect();
        pb::TxnRequest { compare, success, failure }
    }

    fn operation(&mut self, depth: usize) -> pb::RequestOp {
        use request_op::Request as Operation;
        let request = match self.random.random_range(0..100) {
            0..40 => Operation::RequestPut(self.put()),
            40..55 => Operation::RequestDeleteRange(self.delete_range()),
            55..90 => {
                let mut range = self.range();
                // Inside a txn, a negative revision is rejected as compacted, so keep it rare.
                if range.revision < 0 && !self.once_in(4) {
                    range.revision = 0;
                }
                // Likewise for unreadable revisions: one rejected operation fails the whole txn.
                if range.revision > self.revision || range.revision < self.compacted {
                    range.revision = if self.once_in(5) { range.revision } else { 0 };
                }
                Operation::RequestRange(range)
            }
            90..99 if depth < self.abilities.nesting => {
                Operation::RequestTxn(self.txn(depth + 1, TXN_OPERATIONS_MAX))
            }
            99 if self.once_in(10) => return pb::RequestOp { request: None },
            _ => Operation::RequestPut(self.put()),
        };
        pb::RequestOp { request: Some(request) }
    }

    fn compare(&mut self) -> pb::Compare {
        let (key, range_end) =
            if self.once_in(5) { self.range_ends() } else { (self.key(), Bytes::new()) };
        let target = self.random.random_range(0..5);
        // Occasionally send an operand that doesn't match the target, which the reference treats as
        // zero.
        let operand = if self.once_in(60) { self.random.random_range(0..5) } else { target };
        let target_union = match operand {
            0 => TargetUnion::Version(self.random.random_range(0..6)),
            1 => TargetUnion::CreateRevision(if self.once_in(2) { 0 } else { self.past() }),
            2 => TargetUnion::ModRevision(if self.once_in(2) { 0 } else { self.past() }),
            3 => TargetUnion::Value(self.value()),
            _ => TargetUnion::Lease(if self.once_in(2) { 0 } else { self.lease() }),
        };
        let result = self.random.random_range(0..4);
        let (result, target) =
            if self.once_in(300) { (result + 4, target) } else { (result, target) };
        let (result, target) =
            if self.once_in(300) { (result, target + 5) } else { (result, target) };
        let target_union = if self.once_in(200) { None } else { Some(target_union) };
        pb::Compare { result, target, key, range_end, target_union }
    }

    fn lease_grant(&mut self) -> Request {
        // Avoid ID 0, for which each server would pick its own ID, and any TTL short enough to
        // expire during the run.
        let id = match self.random.random_range(0..20) {
            0 => self.pick(&[-5, -6, i64::MAX, i64::MIN, 1 << 40]),
            _ => self.random.random_range(1..60),
        };
        let ttl = match self.random.random_range(0..20) {
            0 => self.pick(&[9_000_000_000, 9_000_000_001, i64::MAX]),
            _ => self.random.random_range(50_000..100_000),
        };
        Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl })
    }

    fn compact(&mut self) -> Request {
        let revision = match self.random.random_range(0..20) {
            0 => self.revision + 1,
            1 => self.compacted,
            // Send revision 0 only once both servers will reject it. After a successful compaction
            // at 0, etcd's hash of the current revision never changes again, which Mainstay
            // deliberately doesn't copy.
            2 => self.pick(&[-1, self.compacted.min(0), i64::MAX, i64::MIN]),
            3..8 => self.revision,
            _ => self.past(),
        };
        Request::Compact(pb::CompactionRequest { revision, physical: self.random.random() })
    }

    fn watch_create(&mut self) -> Request {
        let stream = self.random.random_range(0..STREAMS);
        let future = stream == STREAMS - 1;
        let (key, range_end) = self.range_ends();
        let mut request = pb::WatchCreateRequest { key, range_end, ..Default::default() };
        request.prev_kv = self.random.random();
        request.fragment = self.once_in(4);
        request.progress_notify = self.once_in(10);
        if self.once_in(5) {
            request.filters.push(self.random.random_range(0..2));
        }
        if self.once_in(4) {
            request.watch_id = self.random.random_range(1_000..1_020);
        }
        request.start_revision = match self.random.random_range(0..20) {
            0..8 => 0,
            8 if self.abilities.start_checked => self.pick(&[-1, i64::MIN]),
            9 if !future => self.compacted,
            // Future watchers are confined to the last stream (see `STREAMS`).
            _ if future => self.revision + self.random.random_range(1..60),
            10 if self.compacted > 1 => self.random.random_range(1..self.compacted),
            11 => self.revision + 1,
            _ => self.past(),
        };
        // Cap each stream at 12 watchers, or every event would soon be delivered hundreds of times.
        if self.watches.get(&stream).is_some_and(|watches| watches.len() >= 12) {
            return self.watch_cancel();
        }
        let compacted = request.start_revision > 0 && request.start_revision < self.compacted;
        Request::WatchCreate { stream, compacted, request }
    }

    fn watch_cancel(&mut self) -> Request {
        let live: Vec<_> = self
            .watches
            .iter()
            .flat_map(|(stream, watches)| watches.iter().map(|watch| (*stream, *watch)))
            .collect();
        if live.is_empty() {
            return Request::Range(self.range());
        }
        let (stream, watch) = self.pick(&live);
        Request::WatchCancel { stream, watch }
    }
}
