//! Generates a client's random operations.
//!
//! The key space is small, so that clients contend. Every value is unique, so that the checker can
//! tell which write a read observed. Clients choose their own lease ids and never reuse one.

use std::time::Duration;

use checker::blob::Blob;
use checker::op::{
    Compact, Compare, CompareResult, DeleteRange, LeaseGrant, LeaseKeepAlive, LeaseRevoke,
    LeaseTimeToLive, Operation, Put, Range, SortOrder, SortTarget, Target, Txn, ranges_meet,
};

use crate::plan::{Kind, Load};
use crate::runtime::rng::Rng;

/// One client's operation generator, with what that client has learned from its responses.
pub struct Draw {
    rng: Rng,
    load: Load,
    client: u64,
    next: u64,
    /// Leases that this client granted and believes to exist.
    leases: Vec<i64>,
    /// The latest time at which each lease expires, going by the last TTL that this client saw.
    expiries: std::collections::BTreeMap<i64, Duration>,
    /// The highest revision that this client has seen.
    pub revision: i64,
    /// The last `mod_revision` that this client saw for each key, for use in compares.
    mod_revisions: std::collections::BTreeMap<Blob, i64>,
}

impl Draw {
    pub fn new(rng: Rng, load: Load, client: u64) -> Self {
        Self {
            rng,
            load,
            client,
            next: 0,
            leases: Vec::new(),
            expiries: std::collections::BTreeMap::new(),
            revision: 1,
            mod_revisions: std::collections::BTreeMap::new(),
        }
    }

    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    pub fn note_reply(&mut self, reply: &checker::op::Reply) {
        self.revision = self.revision.max(reply.header().revision);
        reply.each_kv(&mut |kv| {
            self.mod_revisions.insert(kv.key.clone(), kv.mod_revision);
        });
    }

    pub fn note_granted(&mut self, id: i64) {
        self.leases.push(id);
    }

    /// Records that lease `id` has `ttl` seconds left at time `now`.
    pub fn note_ttl(&mut self, id: i64, now: Duration, ttl: i64) {
        self.expiries.insert(id, now + Duration::from_secs(u64::try_from(ttl).unwrap_or(0)));
    }

    /// Returns a delay that lands within 200 ms of the lease's expiry, so that a keep-alive can
    /// race with it. Returns `None` five times out of six, and whenever the delay would be 2 s or
    /// more.
    pub fn delay_until_expiry(&mut self, id: i64, now: Duration) -> Option<Duration> {
        let end = *self.expiries.get(&id)?;
        let jitter = Duration::from_millis(self.rng.below(250));
        let wait = (end + jitter).checked_sub(now + Duration::from_millis(50))?;
        (self.rng.below(6) == 0 && wait < Duration::from_secs(2)).then_some(wait)
    }

    /// If `now` is inside a lull (a period in which all clients pause), returns the time left in
    /// it.
    pub fn lull(&self, now: Duration) -> Option<Duration> {
        let (every, length) = self.load.lull;
        let millis = u64::try_from(now.as_millis()).unwrap_or(0).checked_rem(every)?;
        // The lull is at the end of each period, so a run never starts with one.
        let into = millis.checked_sub(every - length)?;
        Some(Duration::from_millis(length - into))
    }

    /// Returns a single-key delete with probability 1/3, provided that this client's mix includes
    /// both deletes and compactions.
    pub fn last_delete(&mut self) -> Option<Operation> {
        let does = |kind: Kind| self.load.mix.iter().any(|(other, _)| *other == kind);
        if !does(Kind::Delete) || !does(Kind::Compact) || self.rng.below(3) > 0 {
            return None;
        }
        let key = self.key();
        let range_end = Blob::default();
        Some(Operation::DeleteRange(DeleteRange { key, range_end, prev_kv: false }))
    }

    /// Returns a compaction at the newest revision that this client has seen.
    pub fn compact_at_newest(&mut self) -> Operation {
        let physical = self.rng.below(2) == 0;
        Operation::Compact(Compact { revision: self.revision, physical })
    }

    pub fn forget_lease(&mut self, id: i64) {
        self.leases.retain(|other| *other != id);
        self.expiries.remove(&id);
    }

    /// Draws the next operation according to the weights in `Load::mix`.
    pub fn operation(&mut self) -> Operation {
        let total: u64 = self.load.mix.iter().map(|(_, weight)| weight).sum();
        let mut at = self.rng.below(total);
        let mut kind = Kind::Put;
        for (candidate, weight) in &self.load.mix {
            if at < *weight {
                kind = *candidate;
                break;
            }
            at -= weight;
        }
        self.of_kind(kind)
    }

    fn of_kind(&mut self, kind: Kind) -> Operation {
        match kind {
            Kind::Put => Operation::Put(self.put()),
            Kind::Get => Operation::Range(self.range()),
            Kind::SerializableGet => Operation::Range(Range { serializable: true, ..self.range() }),
            Kind::HistoricalGet => {
                let back = i64::try_from(self.rng.below(50)).unwrap_or(0);
                let revision = (self.revision - back).max(1);
                let serializable = self.rng.below(2) == 0;
                Operation::Range(Range { revision, serializable, ..self.range() })
            }
            Kind::Delete => {
                let (key, range_end) = self.span();
                let prev_kv = self.rng.below(2) == 0;
                Operation::DeleteRange(DeleteRange { key, range_end, prev_kv })
            }
            Kind::CompareAndSet => self.compare_and_set(),
            Kind::Txn => Operation::Txn(self.txn(2, &mut Vec::new())),
            Kind::ReadTxn => {
                let serializable = self.rng.below(3) == 0;
                Operation::Txn(self.read_txn(2, serializable))
            }
            Kind::Lease => {
                self.next += 1;
                let id = i64::try_from((self.client + 1) << 32 | self.next).unwrap_or(1);
                // Negative lease ids are valid, and must be persisted like any other (etcd#14239).
                let id = if self.rng.below(8) == 0 { -id } else { id };
                let (low, high) = self.load.ttl;
                let ttl = low
                    + i64::try_from(self.rng.below(u64::try_from(high - low + 1).unwrap_or(1)))
                        .unwrap_or(0);
                Operation::LeaseGrant(LeaseGrant { id, ttl })
            }
            Kind::KeepAlive => match self.lease() {
                Some(id) => Operation::LeaseKeepAlive(LeaseKeepAlive { id }),
                None => self.of_kind(Kind::Lease),
            },
            Kind::Revoke => match self.lease() {
                Some(id) => {
                    self.leases.retain(|other| *other != id);
                    Operation::LeaseRevoke(LeaseRevoke { id })
                }
                None => self.of_kind(Kind::Lease),
            },
            Kind::TimeToLive => match self.lease() {
                Some(id) => {
                    let keys = self.rng.below(2) == 0;
                    Operation::LeaseTimeToLive(LeaseTimeToLive { id, keys })
                }
                None => self.of_kind(Kind::Lease),
            },
            Kind::Compact => {
                // Keep compactions rare, or historical reads would hardly ever succeed.
                if self.rng.below(4) > 0 {
                    return self.of_kind(Kind::HistoricalGet);
                }
                // Often compact at exactly the newest known revision, which is an edge case for the
                // rows written at that revision.
                let most = if self.rng.below(3) == 0 { 1 } else { 60 };
                let back = i64::try_from(self.rng.below(most)).unwrap_or(0);
                let physical = self.rng.below(4) == 0;
                Operation::Compact(Compact { revision: (self.revision - back).max(1), physical })
            }
        }
    }

    fn key(&mut self) -> Blob {
        let n = self.rng.below(self.load.keys);
        // Some keys exceed LMDB's maximum key size.
        let padding = if n % 13 == 12 { 600 } else { 0 };
        Blob::from(format!("k{n:02}{}", "x".repeat(padding)))
    }

    fn value(&mut self) -> Blob {
        self.next += 1;
        let mut value = format!("c{}-{}", self.client, self.next);
        let length = usize::try_from(self.rng.below(self.load.value_max)).unwrap_or(0);
        while value.len() < length {
            value.push('.');
        }
        Blob::from(value)
    }

    fn lease(&mut self) -> Option<i64> {
        if self.leases.is_empty() {
            return None;
        }
        // Prefer the three newest leases, because older ones have probably expired.
        let some = if self.rng.below(4) == 0 { self.leases.len() } else { 3 };
        let newest = self.leases.len().saturating_sub(some);
        Some(*self.rng.pick(&self.leases[newest..]))
    }

    /// Draws a `(key, range_end)` pair, which usually denotes a single key.
    fn span(&mut self) -> (Blob, Blob) {
        let key = self.key();
        let end = match self.rng.below(8) {
            0 => Blob::from("l"),
            1 => self.key(),
            2 => Blob::new(b"\0"),
            _ => Blob::default(),
        };
        (key, end)
    }

    fn put(&mut self) -> Put {
        let key = self.key();
        let value = self.value();
        let mut put = Put { key, value, prev_kv: self.rng.below(3) == 0, ..Put::default() };
        match self.rng.below(6) {
            0 => put.lease = self.lease().unwrap_or(0),
            1 if self.rng.below(3) == 0 => {
                put.ignore_value = true;
                put.value = Blob::default();
            }
            2 if self.rng.below(3) == 0 => put.ignore_lease = true,
            _ => {}
        }
        put
    }

    fn range(&mut self) -> Range {
        let (key, range_end) = self.span();
        let mut range = Range { key, range_end, ..Range::default() };
        // Draw each option independently, so that every combination occurs.
        if self.rng.below(5) == 0 {
            range.limit = i64::try_from(self.rng.between(1, 5)).unwrap_or(1);
        }
        range.keys_only = self.rng.below(8) == 0;
        range.count_only = self.rng.below(10) == 0;
        if self.rng.below(6) == 0 {
            range.sort_order =
                *self.rng.pick(&[SortOrder::None, SortOrder::Descend, SortOrder::Ascend]);
            range.sort_target = *self.rng.pick(&[
                SortTarget::Key,
                SortTarget::Version,
                SortTarget::Create,
                SortTarget::Mod,
                SortTarget::Value,
            ]);
        }
        while self.rng.below(10) == 0 {
            self.filter(&mut range);
        }
        range
    }

    /// Sets a random one of the `min/max_mod/create_revision` filters.
    fn filter(&mut self, range: &mut Range) {
        let back = i64::try_from(self.rng.below(40)).unwrap_or(0);
        let bound = (self.revision - back).max(1);
        match self.rng.below(5) {
            0 => range.max_mod_revision = bound,
            1 => range.min_create_revision = bound,
            2 => range.max_create_revision = bound,
            _ => range.min_mod_revision = bound,
        }
    }

    fn compare(&mut self) -> Compare {
        // A compare on a range must hold for every key in it.
        let (key, range_end) =
            if self.rng.below(6) == 0 { self.span() } else { (self.key(), Blob::default()) };
        let known = self.mod_revisions.get(&key).copied();
        let target = match self.rng.below(6) {
            0 => Target::Version(i64::try_from(self.rng.below(4)).unwrap_or(0)),
            1 => Target::Create(0),
            2 => Target::Value(Blob::from("c")),
            3 => Target::Lease(self.lease().filter(|_| self.rng.below(2) == 0).unwrap_or(0)),
            _ => Target::Mod(known.unwrap_or(0)),
        };
        let results = [
            CompareResult::Equal,
            CompareResult::Equal,
            CompareResult::NotEqual,
            CompareResult::Greater,
            CompareResult::Less,
        ];
        Compare { key, range_end, result: *self.rng.pick(&results), target }
    }

    fn compare_and_set(&mut self) -> Operation {
        let key = self.key();
        let known = self.mod_revisions.get(&key).copied().unwrap_or(0);
        let put = Put { key: key.clone(), value: self.value(), ..Put::default() };
        let get = Range { key: key.clone(), ..Range::default() };
        Operation::Txn(Txn {
            compare: vec![Compare {
                key,
                range_end: Blob::default(),
                result: CompareResult::Equal,
                target: Target::Mod(known),
            }],
            success: vec![Operation::Put(put)],
            failure: vec![Operation::Range(get)],
        })
    }

    /// Draws a read-only transaction, in which the compares and either branch may be empty. With
    /// `serializable`, most (but not all) of its ranges are serializable.
    fn read_txn(&mut self, depth: u32, serializable: bool) -> Txn {
        let compare = (0..self.rng.below(3)).map(|_| self.compare()).collect();
        let mut branch = || {
            let reads = self.rng.below(5).saturating_sub(1);
            let read = |_| {
                if depth > 0 && self.rng.below(5) == 0 {
                    return Operation::Txn(self.read_txn(depth - 1, serializable));
                }
                let serializable = serializable && self.rng.below(8) > 0;
                Operation::Range(Range { serializable, ..self.range() })
            };
            (0..reads).map(read).collect()
        };
        Txn { compare, success: branch(), failure: branch() }
    }

    /// Draws a transaction whose writes avoid the ranges in `written`, and appends its own to that
    /// list.
    fn txn(&mut self, depth: u32, written: &mut Vec<(Blob, Blob)>) -> Txn {
        let compare = (0..self.rng.below(3)).map(|_| self.compare()).collect();
        // Only one branch runs, so both may write the same keys.
        let mut other = written.clone();
        let success = self.branch(depth, written);
        let failure = self.branch(depth, &mut other);
        written.append(&mut other);
        Txn { compare, success, failure }
    }

    /// Draws one branch of a transaction. Writes that overlap `written` are dropped, because the
    /// server rejects a transaction that writes a key twice.
    fn branch(&mut self, depth: u32, written: &mut Vec<(Blob, Blob)>) -> Vec<Operation> {
        let mut ops = Vec::new();
        for _ in 0..self.rng.below(5) {
            let (op, key, end) = match self.rng.below(7) {
                0 | 1 => {
                    let serializable = self.rng.below(4) == 0;
                    ops.push(Operation::Range(Range { serializable, ..self.range() }));
                    continue;
                }
                2 if depth > 0 => {
                    ops.push(Operation::Txn(self.txn(depth - 1, written)));
                    continue;
                }
                3 => {
                    let (key, end) = self.span();
                    let prev_kv = self.rng.below(3) > 0;
                    let delete = DeleteRange { key: key.clone(), range_end: end.clone(), prev_kv };
                    (Operation::DeleteRange(delete), key, end)
                }
                _ => {
                    let put = self.put();
                    let key = put.key.clone();
                    (Operation::Put(put), key, Blob::default())
                }
            };
            if !written.iter().any(|(from, to)| ranges_meet((from, to), (&key, &end))) {
                written.push((key, end));
                ops.push(op);
            }
        }
        ops
    }
}
