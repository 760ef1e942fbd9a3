//! Uses later observations of a key to rank the candidates for a gap (see `explain`).
//!
//! If a read at revision r returns a key with `mod_revision` m, the key didn't change in (m, r].
//! And since `version` counts the puts since `create_revision`, it tells us how many unacknowledged
//! puts there must have been. For example, if the replay has a key at version 3, a later read
//! returns version 5, and only one acknowledged put lies in between, then one gap must be a put to
//! that key.
//!
//! The search in linear.rs skips candidates that contradict an observation, and starts with those
//! that an observation requires. Whether a candidate is accepted is still up to the replay.
//!
//! The members' final states count as observations too. We only track keys that a gap can change:
//! those touched by an `UnplacedOp` and those that were ever attached to a lease.

use std::collections::{BTreeMap, BTreeSet};

use crate::blob::Blob;
use crate::model::Etcd;
use crate::op::*;
use crate::ops::{Ops, UnplacedOp};
use crate::verdict::FinalState;

/// How well a candidate change agrees with later observations, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fitness {
    /// A later observation requires a change like this one, here or in another gap before it.
    Needed,
    /// No observation supports or contradicts it.
    Neutral,
    /// It fits only if another gap deletes the key again.
    Unlikely,
    /// It contradicts an observation, given the replay's current state.
    Impossible,
}

/// The state that a key is known to have had during the revisions `from..=to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Observation {
    /// Must be the first field, because we sort by the derived `Ord` and binary-search on `to`.
    to: i64,
    /// The key's `mod_revision`. For an absent key we don't know when it was deleted, so this
    /// equals `to`.
    from: i64,
    /// `(create_revision, version)`, or `None` if the key was absent.
    generation: Option<(i64, i64)>,
}

/// The revisions `from..=to`. As in [`Observation`], `to` comes first for the derived `Ord`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Interval {
    to: i64,
    from: i64,
}

#[derive(Default)]
struct KeyFacts {
    /// Sorted by `to`.
    observations: Vec<Observation>,
    /// Intervals in which a successful compare proves that the key didn't change. Sorted by `to`.
    unchanged: Vec<Interval>,
    /// Revisions of the acknowledged puts, ascending.
    puts: Vec<i64>,
    /// Revisions of the acknowledged deletes that covered the key, ascending.
    deletes: Vec<i64>,
}

/// What the whole history reveals about the tracked keys, which are those in `singles` or `ranges`.
#[derive(Default)]
pub(crate) struct Lookahead<'h> {
    singles: BTreeSet<&'h Blob>,
    ranges: BTreeSet<(&'h Blob, &'h [u8])>,
    facts: BTreeMap<&'h Blob, KeyFacts>,
    /// For each `(key, value)`, the revision of the acknowledged put that wrote it.
    values: BTreeMap<(&'h Blob, &'h Blob), i64>,
    /// `(key, value)` pairs that more than one put writes. Seeing such a value doesn't tell us when
    /// the key last changed.
    repeated: BTreeSet<(&'h Blob, &'h Blob)>,
    /// Keys that are the target of an `ignore_value` put, which has the same effect as `repeated`.
    kept: BTreeSet<&'h Blob>,
    /// For each `(key, value)`, the last revision at which a successful compare found it.
    compared: BTreeMap<(&'h Blob, &'h Blob), i64>,
}

impl<'h> Lookahead<'h> {
    /// Indexes all observations of the `leased` keys and of the keys that `unknown` operations
    /// touch.
    pub(crate) fn new(
        ops: &Ops<'h>,
        unknown: &[UnplacedOp],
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
                } else if lookahead.tracks(&put.key) && !written.insert((&put.key, &put.value)) {
                    lookahead.repeated.insert((&put.key, &put.value));
                }
            });
        }
        let responses = || ops.all.iter().filter_map(|op| Some((op.operation, op.reply()?)));
        for (operation, reply) in responses() {
            lookahead.add_writes(operation, reply, reply.header().revision);
        }
        for (operation, reply) in responses() {
            lookahead.add_reply(operation, reply);
        }
        for state in states {
            lookahead.add_final_state(state);
        }
        for facts in lookahead.facts.values_mut() {
            facts.observations.sort_unstable();
            facts.unchanged.sort_unstable();
            facts.puts.sort_unstable();
            facts.deletes.sort_unstable();
        }
        lookahead
    }

    fn tracks(&self, key: &Blob) -> bool {
        self.singles.contains(key)
            || self.ranges.iter().any(|(start, end)| in_range(key, start, end))
    }

    /// Records the puts and deletes of an acknowledged operation.
    fn add_writes(&mut self, operation: &'h Operation, reply: &'h Reply, revision: i64) {
        match (operation, reply) {
            (Operation::Put(put), Reply::Put(_)) if self.tracks(&put.key) => {
                self.facts.entry(&put.key).or_default().puts.push(revision);
                self.values.insert((&put.key, &put.value), revision);
            }
            (Operation::DeleteRange(delete), Reply::DeleteRange(reply)) if reply.deleted > 0 => {
                if delete.range_end.is_empty() {
                    if self.tracks(&delete.key) {
                        self.facts.entry(&delete.key).or_default().deletes.push(revision);
                    }
                } else {
                    for key in self.singles.iter().copied() {
                        if in_range(key, &delete.key, &delete.range_end) {
                            self.facts.entry(key).or_default().deletes.push(revision);
                        }
                    }
                }
            }
            (Operation::Txn(txn), Reply::Txn(reply)) => {
                let branch = if reply.succeeded { &txn.success } else { &txn.failure };
                for (operation, reply) in branch.iter().zip(&reply.responses) {
                    self.add_writes(operation, reply, revision);
                }
            }
            _ => {}
        }
    }

    fn add_reply(&mut self, operation: &'h Operation, reply: &'h Reply) {
        let revision = reply.header().revision;
        match (operation, reply) {
            (Operation::Range(range), Reply::Range(found)) => {
                let at = if range.revision > 0 { range.revision } else { revision };
                found.kvs.iter().for_each(|kv| self.add_observation(kv, at));
                if found.count == 0 && range.range_end.is_empty() && self.tracks(&range.key) {
                    let observation = Observation { to: at, from: at, generation: None };
                    self.facts.entry(&range.key).or_default().observations.push(observation);
                }
            }
            (Operation::Txn(txn), Reply::Txn(found)) => {
                if found.succeeded {
                    let before = if reply.changed() { revision - 1 } else { revision };
                    txn.compare.iter().for_each(|compare| self.add_compare(compare, before));
                }
                // A read inside a txn may or may not see the txn's own writes, so we only conclude
                // that the key had this state at its `mod_revision`.
                reply.each_kv(&mut |kv| self.add_observation(kv, kv.mod_revision));
            }
            _ => reply.each_kv(&mut |kv| self.add_observation(kv, revision - 1)),
        }
    }

    fn add_final_state(&mut self, state: &'h FinalState) {
        let Some(kvs) = &state.kvs else { return };
        let present: BTreeSet<&Blob> = kvs.iter().map(|kv| &kv.key).collect();
        kvs.iter().for_each(|kv| self.add_observation(kv, state.revision));
        for key in self.singles.iter().copied().filter(|key| !present.contains(*key)) {
            let observation =
                Observation { to: state.revision, from: state.revision, generation: None };
            self.facts.entry(key).or_default().observations.push(observation);
        }
    }

    fn add_observation(&mut self, kv: &'h KeyValue, to: i64) {
        if self.tracks(&kv.key) {
            let generation = Some((kv.create_revision, kv.version));
            let observation =
                Observation { to: to.max(kv.mod_revision), from: kv.mod_revision, generation };
            self.facts.entry(&kv.key).or_default().observations.push(observation);
        }
    }

    /// Records a compare that held at revision `at`. Equality with a `mod_revision`, or with a
    /// value that only one put writes, proves that the key hadn't changed since that write.
    fn add_compare(&mut self, compare: &'h Compare, at: i64) {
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
            && self.tracks(&compare.key)
        {
            self.facts
                .entry(&compare.key)
                .or_default()
                .unchanged
                .push(Interval { to: at, from: since });
        }
    }

    /// Rates a put of `key` and `value` at `revision`. `store` must have reached `revision - 1`.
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
        let Some(facts) = self.facts.get(key) else { return Fitness::Neutral };
        let unchanged = facts.unchanged.partition_point(|interval| interval.to < revision);
        if facts.unchanged.get(unchanged).is_some_and(|interval| interval.from < revision) {
            return Fitness::Impossible;
        }
        let next = facts.observations.partition_point(|observation| observation.to < revision);
        let Some(observation) = facts.observations.get(next) else { return Fitness::Neutral };
        if observation.generation.is_some() && observation.from < revision {
            return Fitness::Impossible;
        }
        let between = |list: &[i64], from: i64, to: i64| {
            let count = |at: i64| list.partition_point(|other| *other <= at);
            i64::try_from(count(to) - count(from)).expect("few")
        };
        let now = store.timeline().get(key, revision - 1);
        match (kind, observation.generation, now) {
            (EventKind::Put, Some((create, version)), Some(now))
                if create == now.create_revision =>
            {
                // If the observed `mod_revision` is itself a later gap, that gap accounts for one
                // of the missing puts.
                let placed = observation.from > revision
                    && facts.puts.binary_search(&observation.from).is_err();
                let acknowledged =
                    between(&facts.puts, revision - 1, observation.from) + i64::from(placed);
                match version - now.version - acknowledged {
                    ..=0 => Fitness::Impossible,
                    _ => Fitness::Needed,
                }
            }
            (EventKind::Put, Some((create, _)), None) if create == revision => Fitness::Needed,
            (EventKind::Put, Some((create, _)), _) if create > revision => {
                match between(&facts.deletes, revision, create) {
                    0 => Fitness::Unlikely,
                    _ => Fitness::Neutral,
                }
            }
            (EventKind::Put, None, _) => match between(&facts.deletes, revision, observation.to) {
                0 => Fitness::Unlikely,
                _ => Fitness::Neutral,
            },
            (EventKind::Delete, Some((create, _)), _) if create < revision => Fitness::Impossible,
            (EventKind::Delete, generation, Some(_)) => {
                let end = generation.map_or(observation.to, |(create, _)| create);
                match between(&facts.deletes, revision, end) {
                    0 => Fitness::Needed,
                    _ => Fitness::Neutral,
                }
            }
            _ => Fitness::Neutral,
        }
    }

    /// Rates the changes in the store's latest revision as a whole: the worst rating if any change
    /// is `Unlikely` or `Impossible`, and otherwise the best.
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
