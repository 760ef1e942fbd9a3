//! Collects what replies say about a key's future. This helps to guess who made a gap's revision.
//!
//! If a read at r shows a key with mod revision m, the key did not change in (m, r]. Its version
//! counts the writes since its create revision. So two such *sights* of one generation tell the
//! number of hidden writes between them. A candidate that contradicts a sight need not be tried. A
//! candidate without which a sight cannot be explained is tried first. All this only directs the
//! search in linear.rs, and the replay decides.
//!
//! The members' final states are sights as well. This module follows only keys that may change
//! through an operation with an unknown outcome or through the end of a lease.

use std::collections::{BTreeMap, BTreeSet};

use crate::blob::Blob;
use crate::model::Etcd;
use crate::op::*;
use crate::ops::{Ops, Unknown};
use crate::verdict::FinalState;

/// How well a change fits what is shown later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fitness {
    /// Something that is shown later is impossible unless this happens here or soon.
    Needed,
    /// Nothing supports or contradicts it.
    Neutral,
    /// Another operation with an unknown outcome would have to undo it.
    Unlikely,
    /// It is impossible in the present state of the replay.
    Impossible,
}

/// The state of a key after some revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Sight {
    /// The last revision at which the key is known to be in this state.
    to: i64,
    /// The revision that brought the key into this state. For an absent key it is unknown, and `to`
    /// stands here.
    from: i64,
    /// Create revision and version; none if absent.
    life: Option<(i64, i64)>,
}

#[derive(Default)]
struct Fate {
    /// Ascending.
    sights: Vec<Sight>,
    /// Further stretches without a change, as (last, first), ascending.
    quiet: Vec<(i64, i64)>,
    /// Revisions of acknowledged puts and deletes, ascending.
    puts: Vec<i64>,
    deletes: Vec<i64>,
}

/// Everything that is known about the future of these keys.
#[derive(Default)]
pub(crate) struct Lookahead<'h> {
    singles: BTreeSet<&'h Blob>,
    ranges: BTreeSet<(&'h Blob, &'h [u8])>,
    fates: BTreeMap<&'h Blob, Fate>,
    /// The revision of the acknowledged put of each value to each key.
    values: BTreeMap<(&'h Blob, &'h Blob), i64>,
    /// Values that several puts may give to a key, and keys whose value a put may keep. Such a
    /// value does not tell since when it exists.
    repeated: BTreeSet<(&'h Blob, &'h Blob)>,
    kept: BTreeSet<&'h Blob>,
    /// Values that a compare found, and the last revision at which one did.
    compared: BTreeMap<(&'h Blob, &'h Blob), i64>,
}

impl<'h> Lookahead<'h> {
    /// Collects everything shown of the keys that `unknown` operations touch, and of the `leased`
    /// ones.
    pub(crate) fn new(
        ops: &Ops<'h>,
        unknown: &[Unknown],
        leased: &BTreeSet<&'h Blob>,
        states: &'h [FinalState],
    ) -> Self {
        let mut lookahead = Lookahead { singles: leased.clone(), ..Lookahead::default() };
        for candidate in unknown {
            ops.all[candidate.op].operation.touches(&mut |start, end| {
                if end.is_empty() {
                    lookahead.singles.insert(start);
                } else {
                    lookahead.ranges.insert((start, end));
                }
            });
        }
        let mut written = BTreeSet::new();
        for op in &ops.all {
            puts(op.operation, &mut |put| {
                if put.ignore_value {
                    lookahead.kept.insert(&put.key);
                } else if lookahead.follows(&put.key) && !written.insert((&put.key, &put.value)) {
                    lookahead.repeated.insert((&put.key, &put.value));
                }
            });
        }
        let responses = || ops.all.iter().filter_map(|op| Some((op.operation, op.reply()?)));
        for (operation, reply) in responses() {
            lookahead.writes(operation, reply, reply.header().revision);
        }
        for (operation, reply) in responses() {
            lookahead.reply(operation, reply);
        }
        for state in states {
            lookahead.end(state);
        }
        for fate in lookahead.fates.values_mut() {
            fate.sights.sort_unstable();
            fate.quiet.sort_unstable();
            fate.puts.sort_unstable();
            fate.deletes.sort_unstable();
        }
        lookahead
    }

    fn follows(&self, key: &Blob) -> bool {
        self.singles.contains(key)
            || self.ranges.iter().any(|(start, end)| in_range(key, start, end))
    }

    /// Records what an acknowledged operation wrote.
    fn writes(&mut self, operation: &'h Operation, reply: &'h Reply, revision: i64) {
        match (operation, reply) {
            (Operation::Put(put), Reply::Put(_)) if self.follows(&put.key) => {
                self.fates.entry(&put.key).or_default().puts.push(revision);
                self.values.insert((&put.key, &put.value), revision);
            }
            (Operation::DeleteRange(delete), Reply::DeleteRange(reply)) if reply.deleted > 0 => {
                if delete.range_end.is_empty() {
                    if self.follows(&delete.key) {
                        self.fates.entry(&delete.key).or_default().deletes.push(revision);
                    }
                } else {
                    for key in self.singles.iter().copied() {
                        if in_range(key, &delete.key, &delete.range_end) {
                            self.fates.entry(key).or_default().deletes.push(revision);
                        }
                    }
                }
            }
            (Operation::Txn(txn), Reply::Txn(reply)) => {
                let branch = if reply.succeeded { &txn.success } else { &txn.failure };
                for (operation, reply) in branch.iter().zip(&reply.responses) {
                    self.writes(operation, reply, revision);
                }
            }
            _ => {}
        }
    }

    fn reply(&mut self, operation: &'h Operation, reply: &'h Reply) {
        let revision = reply.header().revision;
        match (operation, reply) {
            (Operation::Range(range), Reply::Range(found)) => {
                let at = if range.revision > 0 { range.revision } else { revision };
                found.kvs.iter().for_each(|kv| self.sight(kv, at));
                if found.count == 0 && range.range_end.is_empty() && self.follows(&range.key) {
                    let sight = Sight { to: at, from: at, life: None };
                    self.fates.entry(&range.key).or_default().sights.push(sight);
                }
            }
            (Operation::Txn(txn), Reply::Txn(found)) => {
                if found.succeeded {
                    let before = if reply.changed() { revision - 1 } else { revision };
                    txn.compare.iter().for_each(|compare| self.compared(compare, before));
                }
                // The reads of a txn may show its own writes. So each of them counts only for the
                // revision that wrote the key.
                reply.each_kv(&mut |kv| self.sight(kv, kv.mod_revision));
            }
            _ => reply.each_kv(&mut |kv| self.sight(kv, revision - 1)),
        }
    }

    /// Records a member's keys at the end.
    fn end(&mut self, state: &'h FinalState) {
        let Some(kvs) = &state.kvs else { return };
        let present: BTreeSet<&Blob> = kvs.iter().map(|kv| &kv.key).collect();
        kvs.iter().for_each(|kv| self.sight(kv, state.revision));
        for key in self.singles.iter().copied().filter(|key| !present.contains(*key)) {
            let sight = Sight { to: state.revision, from: state.revision, life: None };
            self.fates.entry(key).or_default().sights.push(sight);
        }
    }

    fn sight(&mut self, kv: &'h KeyValue, to: i64) {
        if self.follows(&kv.key) {
            let life = Some((kv.create_revision, kv.version));
            let sight = Sight { to: to.max(kv.mod_revision), from: kv.mod_revision, life };
            self.fates.entry(&kv.key).or_default().sights.push(sight);
        }
    }

    /// A compare that held at `at` tells since when the key has not changed.
    fn compared(&mut self, compare: &'h Compare, at: i64) {
        if !compare.range_end.is_empty() || compare.result != CompareResult::Equal {
            return;
        }
        if let Target::Value(value) = &compare.target {
            let last = self.compared.entry((&compare.key, value)).or_insert(at);
            *last = at.max(*last);
        }
        let since = match &compare.target {
            Target::Mod(revision) => Some(*revision),
            Target::Value(value) => {
                let only = (&compare.key, value);
                let unique = !self.kept.contains(only.0) && !self.repeated.contains(&only);
                self.values.get(&only).copied().filter(|_| unique)
            }
            _ => None,
        };
        if let Some(since) = since.filter(|since| *since > 0 && *since <= at)
            && self.follows(&compare.key)
        {
            self.fates.entry(&compare.key).or_default().quiet.push((at, since));
        }
    }

    /// Returns how well a put at `revision` fits the future. The store is at the revision before.
    pub(crate) fn fitness_of_put(
        &self,
        store: &Etcd,
        revision: i64,
        key: &Blob,
        value: &Blob,
    ) -> Fitness {
        let fitness = self.fitness(store, revision, EventKind::Put, key);
        let found = self.compared.get(&(key, value)).is_some_and(|last| *last >= revision);
        if found && fitness != Fitness::Impossible { Fitness::Needed } else { fitness }
    }

    fn fitness(&self, store: &Etcd, revision: i64, kind: EventKind, key: &Blob) -> Fitness {
        let Some(fate) = self.fates.get(key) else { return Fitness::Neutral };
        let quiet = fate.quiet.partition_point(|(to, _)| *to < revision);
        if fate.quiet.get(quiet).is_some_and(|(_, from)| *from < revision) {
            return Fitness::Impossible;
        }
        let next = fate.sights.partition_point(|sight| sight.to < revision);
        let Some(sight) = fate.sights.get(next) else { return Fitness::Neutral };
        if sight.life.is_some() && sight.from < revision {
            return Fitness::Impossible;
        }
        let between = |list: &[i64], from: i64, to: i64| {
            let count = |at: i64| list.partition_point(|other| *other <= at);
            i64::try_from(count(to) - count(from)).expect("few")
        };
        let now = store.timeline().get(key, revision - 1);
        match (kind, sight.life, now) {
            (EventKind::Put, Some((create, version)), Some(now))
                if create == now.create_revision =>
            {
                // If the sight's own revision is a gap, one hidden write already belongs there.
                let placed = sight.from > revision && fate.puts.binary_search(&sight.from).is_err();
                let acknowledged =
                    between(&fate.puts, revision - 1, sight.from) + i64::from(placed);
                match version - now.version - acknowledged {
                    ..=0 => Fitness::Impossible,
                    _ => Fitness::Needed,
                }
            }
            (EventKind::Put, Some((create, _)), None) if create == revision => Fitness::Needed,
            (EventKind::Put, Some((create, _)), _) if create > revision => {
                match between(&fate.deletes, revision, create) {
                    0 => Fitness::Unlikely,
                    _ => Fitness::Neutral,
                }
            }
            (EventKind::Put, None, _) => match between(&fate.deletes, revision, sight.to) {
                0 => Fitness::Unlikely,
                _ => Fitness::Neutral,
            },
            (EventKind::Delete, Some((create, _)), _) if create < revision => Fitness::Impossible,
            (EventKind::Delete, life, Some(_)) => {
                let end = life.map_or(sight.to, |(create, _)| create);
                match between(&fate.deletes, revision, end) {
                    0 => Fitness::Needed,
                    _ => Fitness::Neutral,
                }
            }
            _ => Fitness::Neutral,
        }
    }

    /// Returns how well all changes of the store's latest revision fit the future. The worst one
    /// decides.
    pub(crate) fn fitness_of_latest(&self, store: &Etcd) -> Fitness {
        let revision = store.revision();
        let made = store.timeline().at(revision);
        let each = made.iter().map(|Change { kind, kv }| match kind {
            EventKind::Put => self.fitness_of_put(store, revision, &kv.key, &kv.value),
            EventKind::Delete => self.fitness(store, revision, EventKind::Delete, &kv.key),
        });
        let (best, worst) = each
            .fold((Fitness::Impossible, Fitness::Needed), |(best, worst), one| {
                (best.min(one), worst.max(one))
            });
        if worst >= Fitness::Unlikely { worst } else { best }
    }
}
