//! Attributes the revisions that no acknowledged write claims.
//!
//! We call such a revision a *gap*. Its *candidates* are the things that could have created it: an
//! operation with an unknown outcome, a lease revoke (whose reply doesn't say whether it deleted
//! keys), or a lease expiry. Most candidates are ruled out by the gap's *witness*, which is
//! everything that clients saw of that revision (witness.rs). Silence counts as well: a change
//! didn't happen if a watch that would have delivered it did not.
//!
//! A candidate must always agree with what reads returned. Watch evidence is dropped as a last
//! resort, so that a faulty watch is reported as a watch violation rather than as an unexplained
//! gap.
//!
//! If we pick the wrong candidate, a later reply contradicts it and the replay backtracks
//! (linear.rs). That is rare, because candidates are ranked by later observations of their keys
//! (lookahead.rs).

use std::collections::{BTreeMap, BTreeSet};

use crate::blob::Blob;
use crate::history::{Record, WatchRecord, What};
use crate::lookahead::{Fitness, Lookahead};
use crate::model::Etcd;
use crate::op::*;
use crate::ops::{Op, Ops, Outcome, UnplacedOp};
use crate::verdict::FinalState;
use crate::witness::{WatchCoverage, Witness, coverages};

/// `(key, range_end)`, as interpreted by [`in_range`].
pub(crate) type KeyRange = (Blob, Blob);

/// Something that may have created a gap's revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Candidate {
    /// An index into [`Gaps::unknown`].
    Op(usize),
    /// The expiry of the lease with this id.
    Lease(i64),
}

/// How sure we are that the chosen candidate created a gap's revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Confidence {
    /// Another candidate also fits, and would have made different changes.
    Guess,
    /// Other candidates also fit, but would have made exactly the same changes.
    SameChanges,
    /// No other candidate fits.
    Certain,
}

/// The position of the next candidate to try for a gap, so that backtracking can resume there.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cursor {
    phase: usize,
    index: usize,
}

impl Cursor {
    /// The start of the phases that ignore watch evidence. If only such a candidate fits a gap, the
    /// watch must be at fault.
    pub(crate) const LAST_RESORT: Cursor = Cursor { phase: LAST_RESORT, index: 0 };
}

/// One pass over a gap's candidates.
struct Phase {
    kind: Kind,
    /// Whether a candidate must also agree with the watch evidence.
    with_events: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    /// Operations with this fitness whose values were seen at this revision or not at all.
    Fresh(Fitness),
    /// Lease expiries.
    Leases,
    /// Operations whose values were seen only at other revisions.
    SeenElsewhere,
}

const fn phases(with_events: bool) -> [Phase; LAST_RESORT] {
    [
        Phase { kind: Kind::Fresh(Fitness::Needed), with_events },
        Phase { kind: Kind::Leases, with_events },
        Phase { kind: Kind::Fresh(Fitness::Neutral), with_events },
        Phase { kind: Kind::Fresh(Fitness::Unlikely), with_events },
        Phase { kind: Kind::SeenElsewhere, with_events },
    ]
}

const LAST_RESORT: usize = 5;
const STRICT_PHASES: [Phase; LAST_RESORT] = phases(true);
const LAST_RESORT_PHASES: [Phase; LAST_RESORT] = phases(false);

/// Returns the earliest time at which each lease may expire: the maximum of invocation time plus
/// TTL over its acknowledged grants and renewals.
fn earliest_expiry(ops: &Ops<'_>) -> BTreeMap<i64, u64> {
    let mut expiries = BTreeMap::new();
    for op in &ops.all {
        let (id, ttl) = match (op.operation, op.reply()) {
            (_, Some(Reply::LeaseGrant(reply))) => (reply.id, reply.ttl),
            (Operation::LeaseKeepAlive(renewal), Some(Reply::LeaseKeepAlive(reply))) => {
                (renewal.id, reply.ttl)
            }
            _ => continue,
        };
        let ttl = u64::try_from(ttl).unwrap_or(0).saturating_mul(1_000_000_000);
        let until: &mut u64 = expiries.entry(id).or_default();
        *until = (*until).max(op.call_time.saturating_add(ttl));
    }
    expiries
}

/// The candidates and the evidence for all gaps of a history.
pub(crate) struct Gaps<'h> {
    /// Sorted by floor.
    pub unknown: Vec<UnplacedOp>,
    /// `used[i]` is set while the replay attributes some gap to `unknown[i]`.
    pub used: Vec<bool>,
    /// By revision. Empty if the history has no gaps.
    witness: BTreeMap<i64, Witness<'h>>,
    /// Keys that were ever put with a lease.
    leased: BTreeSet<&'h Blob>,
    /// By lease id.
    earliest_expiry: BTreeMap<i64, u64>,
    coverages: Vec<WatchCoverage<'h>>,
    lookahead: Lookahead<'h>,
}

impl<'h> Gaps<'h> {
    /// Collects candidates and evidence. `is_gap(r)` must return `true` if no acknowledged write
    /// claims revision `r`. If `any_gap` is `false`, we skip indexing the evidence.
    pub(crate) fn new(
        records: &'h [Record],
        ops: &Ops<'h>,
        states: &'h [FinalState],
        any_gap: bool,
        is_gap: impl Fn(i64) -> bool,
    ) -> Self {
        let mut unknown = Vec::new();
        let mut leased = BTreeSet::new();
        for (number, op) in ops.all.iter().enumerate() {
            if !matches!(op.outcome, Outcome::Fail(_)) {
                puts(op.operation, &mut |put| {
                    if put.lease != 0 {
                        leased.insert(&put.key);
                    }
                });
            }
            let latest = match (op.outcome, op.operation) {
                (Outcome::Unknown, operation) if operation.mutates() => i64::MAX,
                (Outcome::Ok(reply), Operation::LeaseRevoke(_)) => reply.header().revision,
                _ => continue,
            };
            unknown.push(UnplacedOp {
                op: number,
                floor: op.floor,
                latest,
                sightings: BTreeSet::new(),
            });
        }
        unknown.sort_by_key(|candidate| candidate.floor);
        let used = vec![false; unknown.len()];
        let mut gaps = Gaps {
            used,
            unknown,
            witness: BTreeMap::new(),
            leased,
            earliest_expiry: earliest_expiry(ops),
            coverages: Vec::new(),
            lookahead: Lookahead::default(),
        };
        if any_gap {
            gaps.collect_witnesses(records, states, is_gap);
            gaps.collect_sightings(ops);
            gaps.coverages = coverages(records);
            gaps.lookahead = Lookahead::new(ops, &gaps.unknown, &gaps.leased, states);
        }
        gaps
    }

    fn collect_witnesses(
        &mut self,
        records: &'h [Record],
        states: &'h [FinalState],
        is_gap: impl Fn(i64) -> bool,
    ) {
        let witness = &mut self.witness;
        let read = |witness: &mut BTreeMap<i64, Witness<'h>>, kv: &'h KeyValue| {
            if is_gap(kv.mod_revision) {
                let seen = witness.entry(kv.mod_revision).or_default();
                if !seen.reads.contains(&kv) {
                    seen.reads.push(kv);
                }
            }
        };
        for record in records {
            match &record.what {
                What::Ok(reply) => reply.each_kv(&mut |kv| read(witness, kv)),
                What::Watch(WatchRecord::Events { events, .. }) => {
                    for event in events {
                        let seen = witness.entry(event.kv.mod_revision).or_default();
                        if !seen.events.contains(&event) {
                            seen.events.push(event);
                        }
                        if let Some(kv) = &event.prev_kv
                            && is_gap(kv.mod_revision)
                        {
                            witness.entry(kv.mod_revision).or_default().prev_kvs.push(kv);
                        }
                    }
                }
                _ => {}
            }
        }
        for kv in states.iter().flat_map(|state| &state.kvs).flatten() {
            read(witness, kv);
        }
    }

    fn collect_sightings(&mut self, ops: &Ops<'h>) {
        let mut seen: BTreeMap<(&Blob, &Blob), BTreeSet<i64>> = BTreeMap::new();
        for (&revision, witness) in &self.witness {
            for kv in witness.shown().filter(|(kind, _)| *kind == EventKind::Put).map(|(_, kv)| kv)
            {
                seen.entry((&kv.key, &kv.value)).or_default().insert(revision);
            }
        }
        for candidate in &mut self.unknown {
            puts(ops.all[candidate.op].operation, &mut |put| {
                if let Some(revisions) = seen.get(&(&put.key, &put.value)) {
                    candidate.sightings.extend(revisions);
                }
            });
        }
    }

    /// Checks whether any candidate other than `chosen` also fits `revision`, including those
    /// already used for other gaps. `store` must be at `revision`, and is restored before
    /// returning.
    pub(crate) fn confidence(
        &self,
        store: &mut Etcd,
        ops: &Ops<'h>,
        revision: i64,
        chosen: Candidate,
        truth: Option<&[Change]>,
    ) -> Confidence {
        let made = store.timeline().at(revision).to_vec();
        store.undo_to(revision - 1);
        let witness = self.witness.get(&revision);
        let before = self.unknown.partition_point(|candidate| candidate.floor < revision);
        let others = (0..before).map(Candidate::Op);
        let leases: Vec<i64> = store.leases_with_keys().collect();
        let others = leases.into_iter().map(Candidate::Lease).chain(others);
        let mut confidence = Confidence::Certain;
        for other in others {
            if other == chosen
                || !self.may_have_created(ops, other, revision, witness)
                || self.is_impossible_put(store, ops, revision, other)
            {
                continue;
            }
            if self.apply(store, ops, revision, other)
                && self.suits_phase(store, Kind::SeenElsewhere)
                && self.matches_evidence(store, revision, true, truth)
            {
                let same = store.timeline().at(revision) == made;
                confidence =
                    confidence.min(if same { Confidence::SameChanges } else { Confidence::Guess });
            }
            store.undo_to(revision - 1);
            if confidence == Confidence::Guess {
                break;
            }
        }
        store.force(&made);
        confidence
    }

    /// Returns `true` if `candidate` is a plain put that the lookahead rules out.
    fn is_impossible_put(
        &self,
        store: &Etcd,
        ops: &Ops<'h>,
        revision: i64,
        candidate: Candidate,
    ) -> bool {
        self.put_fitness(store, ops, revision, candidate) == Some(Fitness::Impossible)
    }

    /// Rates `candidate` without applying it, which is possible if it is a plain put (as most are).
    /// Returns `None` otherwise.
    fn put_fitness(
        &self,
        store: &Etcd,
        ops: &Ops<'h>,
        revision: i64,
        candidate: Candidate,
    ) -> Option<Fitness> {
        let Candidate::Op(number) = candidate else { return None };
        let Operation::Put(put) = ops.all[self.unknown[number].op].operation else { return None };
        // With `ignore_value`, the request doesn't tell us the resulting value.
        if put.ignore_value {
            return None;
        }
        Some(self.lookahead.fitness_of_put(store, revision, &put.key, &put.value))
    }

    /// A cheap filter: an operation can't have created `revision` if it had completed at a lower
    /// one, or if it doesn't touch the keys of the witness's first read and first event.
    fn may_have_created(
        &self,
        ops: &Ops<'h>,
        candidate: Candidate,
        revision: i64,
        witness: Option<&Witness<'h>>,
    ) -> bool {
        let Candidate::Op(number) = candidate else { return true };
        let candidate = &self.unknown[number];
        let operation = ops.all[candidate.op].operation;
        // A revoke deletes whatever is attached to its lease, so it may touch any key.
        let anywhere = matches!(operation, Operation::LeaseRevoke(_));
        let here = |key: &Blob| {
            let mut touched = anywhere;
            operation.touches(&mut |start, end| touched |= in_range(key, start, end));
            touched
        };
        candidate.latest >= revision
            && witness.is_none_or(|witness| {
                witness.reads.first().is_none_or(|kv| here(&kv.key))
                    && witness.events.first().is_none_or(|event| here(&event.kv.key))
            })
    }

    /// Returns the first watch event for the store's current revision that disagrees with the
    /// store.
    pub(crate) fn contradicting_event(&self, store: &Etcd) -> Option<&'h Event> {
        let revision = store.revision();
        let timeline = store.timeline();
        let events = &self.witness.get(&revision)?.events;
        events.iter().copied().find(|event| {
            let key = &event.kv.key;
            let made = timeline
                .at(revision)
                .iter()
                .any(|change| change.kind == event.kind && change.kv == event.kv);
            let before = timeline.get(key, revision - 1);
            !made || (event.prev_kv.is_some() && event.prev_kv.as_ref() != before)
        })
    }

    /// Finds the next candidate from `cursor` on that fits `revision`, leaves it applied to
    /// `store`, and returns it with the cursor to resume from. `truth` holds the revision's real
    /// changes, if known. Each candidate tried decrements `budget`, but it is the caller who
    /// enforces it.
    pub(crate) fn next(
        &self,
        store: &mut Etcd,
        ops: &Ops<'h>,
        revision: i64,
        mut cursor: Cursor,
        truth: Option<&[Change]>,
        budget: &mut u64,
    ) -> Option<(Candidate, Cursor)> {
        let witness = self.witness.get(&revision);
        let (phases, skipped) = if cursor.phase < LAST_RESORT {
            (&STRICT_PHASES, 0)
        } else {
            (&LAST_RESORT_PHASES, LAST_RESORT)
        };
        let has_watch_evidence =
            !self.coverages.is_empty() || witness.is_some_and(Witness::has_watch_evidence);
        while let Some(phase) = phases.get(cursor.phase - skipped) {
            if phase.with_events || (has_watch_evidence && truth.is_none()) {
                for candidate in self.candidates(store, ops, phase, revision, cursor.index) {
                    cursor.index += 1;
                    let Some(candidate) = candidate else { continue };
                    *budget = budget.saturating_sub(1);
                    if phase.with_events
                        && !self.may_have_created(ops, candidate, revision, witness)
                    {
                        continue;
                    }
                    if !self.put_may_suit_phase(store, ops, revision, phase.kind, candidate) {
                        continue;
                    }
                    if self.apply(store, ops, revision, candidate)
                        && self.suits_phase(store, phase.kind)
                        && self.matches_evidence(store, revision, phase.with_events, truth)
                    {
                        return Some((candidate, cursor));
                    }
                    store.undo_to(revision - 1);
                }
            }
            cursor = Cursor { phase: cursor.phase + 1, index: 0 };
        }
        None
    }

    /// Lists the candidates of `phase`, skipping the first `index`.
    ///
    /// Operations come in order of descending floor, so roughly the most recently invoked first.
    /// Ineligible ones are yielded as `None`, which keeps cursor positions stable. Among leases,
    /// those that shouldn't have expired yet come last.
    fn candidates<'a>(
        &'a self,
        store: &Etcd,
        ops: &Ops<'h>,
        phase: &Phase,
        revision: i64,
        index: usize,
    ) -> Box<dyn Iterator<Item = Option<Candidate>> + 'a> {
        if phase.kind == Kind::Leases {
            let mut leases: Vec<i64> = store.leases_with_keys().collect();
            let by = ops.first_seen(revision).map_or(u64::MAX, |seen| seen.time);
            leases.sort_by_key(|id| self.earliest_expiry.get(id).is_some_and(|until| *until > by));
            return Box::new(leases.into_iter().skip(index).map(|id| Some(Candidate::Lease(id))));
        }
        let before = self.unknown.partition_point(|candidate| candidate.floor < revision);
        let fresh = phase.kind != Kind::SeenElsewhere;
        Box::new((0..before).rev().skip(index).map(move |number| {
            let candidate = &self.unknown[number];
            let here = candidate.sightings.is_empty() || candidate.sightings.contains(&revision);
            let fits = !self.used[number] && candidate.latest >= revision && here == fresh;
            fits.then_some(Candidate::Op(number))
        }))
    }

    /// Returns `true` if the store's latest revision has a fitness that phases of this `kind`
    /// accept.
    fn suits_phase(&self, store: &Etcd, kind: Kind) -> bool {
        let fitness = self.lookahead.fitness_of_latest(store);
        match kind {
            Kind::Fresh(wanted) => fitness == wanted,
            Kind::Leases | Kind::SeenElsewhere => fitness != Fitness::Impossible,
        }
    }

    /// A fast path for [`Self::suits_phase`], which rejects a plain put without applying it.
    fn put_may_suit_phase(
        &self,
        store: &Etcd,
        ops: &Ops<'h>,
        revision: i64,
        kind: Kind,
        candidate: Candidate,
    ) -> bool {
        let Kind::Fresh(wanted) = kind else { return true };
        self.put_fitness(store, ops, revision, candidate).is_none_or(|fitness| fitness == wanted)
    }

    /// Applies a candidate to `store`. Returns `false` if it is rejected or changes no key.
    pub(crate) fn apply(
        &self,
        store: &mut Etcd,
        ops: &Ops<'h>,
        revision: i64,
        candidate: Candidate,
    ) -> bool {
        match candidate {
            Candidate::Lease(id) => store.end_lease(id),
            Candidate::Op(number) => {
                let operation = ops.all[self.unknown[number].op].operation;
                store.step(operation).is_ok() && store.revision() == revision
            }
        }
    }

    /// Returns `true` if the store's changes at `revision` equal `truth` or, if that is unknown,
    /// agree with the witness. Watch evidence counts only if `with_events` is set.
    fn matches_evidence(
        &self,
        store: &Etcd,
        revision: i64,
        with_events: bool,
        truth: Option<&[Change]>,
    ) -> bool {
        let made = store.timeline().at(revision);
        if let Some(truth) = truth {
            return made == truth;
        }
        let none = Witness::default();
        let witness = self.witness.get(&revision).unwrap_or(&none);
        let same = |seen: &KeyValue, kv: &KeyValue| {
            // A `keys_only` read returns no value, and in some etcd releases no lease either.
            let keys_only = seen.value.is_empty();
            seen.key == kv.key
                && seen.version == kv.version
                && seen.create_revision == kv.create_revision
                && (keys_only || (seen.value == kv.value && seen.lease == kv.lease))
        };
        let put = |seen: &KeyValue| {
            made.iter().any(|change| change.kind == EventKind::Put && same(seen, &change.kv))
        };
        let deleted = |seen: &KeyValue| {
            made.iter().any(|change| change.kind == EventKind::Delete && change.kv.key == seen.key)
        };
        let shown = |change: &Change| {
            witness
                .events
                .iter()
                .any(|event| event.kind == change.kind && event.kv.key == change.kv.key)
        };
        let unseen =
            |change: &Change| self.coverages.iter().any(|coverage| coverage.would_deliver(change));
        witness.reads.iter().all(|seen| put(seen))
            && (!with_events
                || (witness.prev_kvs.iter().all(|seen| put(seen))
                    && witness.events.iter().all(|event| match event.kind {
                        EventKind::Put => put(&event.kv),
                        EventKind::Delete => deleted(&event.kv),
                    })
                    && made.iter().all(|change| shown(change) || !unseen(change))))
    }

    /// Returns `true` if the candidate may read or change any of `keys`.
    pub(crate) fn touches_any(
        &self,
        ops: &Ops<'h>,
        candidate: Candidate,
        keys: &BTreeSet<KeyRange>,
    ) -> bool {
        let meets = |start: &[u8], end: &[u8]| {
            keys.iter().any(|(from, to)| ranges_meet((from, to), (start, end)))
        };
        match candidate {
            Candidate::Op(number) => match ops.all[self.unknown[number].op].operation {
                Operation::LeaseRevoke(_) => self.leased.iter().any(|key| meets(key, b"")),
                operation => {
                    let mut found = false;
                    operation.touches(&mut |start, end| found |= meets(start, end));
                    found
                }
            },
            Candidate::Lease(_) => self.leased.iter().any(|key| meets(key, b"")),
        }
    }

    /// Returns every key range that some candidate for `revision`, used or not, could touch.
    pub(crate) fn candidate_keys(&self, ops: &Ops<'h>, revision: i64) -> BTreeSet<KeyRange> {
        let mut keys = self.operations_keys(ops, revision);
        keys.extend(self.leased.iter().map(|key| ((*key).clone(), Blob::default())));
        keys
    }

    /// Like [`Self::candidate_keys`], but without the keys that only a lease's end could delete.
    pub(crate) fn operations_keys(&self, ops: &Ops<'h>, revision: i64) -> BTreeSet<KeyRange> {
        let before = self.unknown.partition_point(|candidate| candidate.floor < revision);
        let mut keys = BTreeSet::new();
        for candidate in self.unknown[..before].iter().filter(|other| other.latest >= revision) {
            touched(ops.all[candidate.op].operation, &mut keys);
        }
        keys
    }

    /// Returns the lowest revision at which a gap could affect `keys`, or `i64::MAX` if none can.
    pub(crate) fn relevant_from(&self, ops: &Ops<'h>, keys: &BTreeSet<KeyRange>) -> i64 {
        let meets = |start: &Blob, end: &[u8]| {
            keys.iter().any(|(from, to)| ranges_meet((from, to), (start, end)))
        };
        if self.leased.iter().any(|key| meets(key, b"")) {
            return 0;
        }
        let mut from = i64::MAX;
        for candidate in &self.unknown {
            ops.all[candidate.op].operation.touches(&mut |start, end| {
                if candidate.floor < from && meets(start, end) {
                    from = candidate.floor + 1;
                }
            });
        }
        from
    }

    /// Diagnoses a gap that no candidate fits. Returns the check name, message and evidence for the
    /// violation.
    pub(crate) fn unexplained(
        &self,
        store: &Etcd,
        ops: &Ops<'h>,
        revision: i64,
        truth: Option<&[Change]>,
    ) -> (&'static str, String, Vec<usize>) {
        let mut deleted: BTreeSet<&Blob> = BTreeSet::new();
        let mut written: Vec<&KeyValue> = Vec::new();
        let witness = self.witness.get(&revision);
        let shown = witness.into_iter().flat_map(Witness::shown);
        let known = truth.into_iter().flatten().map(|change| (change.kind, &change.kv));
        for (kind, kv) in shown.chain(known) {
            match kind {
                EventKind::Put => written.push(kv),
                EventKind::Delete => {
                    deleted.insert(&kv.key);
                }
            }
        }
        // Skip empty values: every `ignore_value` put has one, so they don't identify a request.
        for kv in written.iter().filter(|kv| !kv.value.is_empty()) {
            let again = ops.all.iter().find(|op| {
                let mut same = false;
                puts(op.operation, &mut |put| same |= put.key == kv.key && put.value == kv.value);
                same && !matches!(op.outcome, Outcome::Fail(_)) && op.floor < revision
            });
            if let Some(op) = again {
                let message = format!(
                    "r{revision} writes {}={:?} again, which only this operation wrote and which \
                     is accounted for at another revision",
                    kv.key, kv.value
                );
                return ("duplicate-apply", message, op.evidence());
            }
        }
        if let Some(lease) = torn_lease(store, revision, &deleted) {
            let message = format!(
                "lease {lease} lost its keys in more than one revision, r{revision} among them"
            );
            return ("lease-atomic", message, Vec::new());
        }
        let evidence = ops.first_seen(revision).map(|seen| vec![seen.record]).unwrap_or_default();
        let message = format!(
            "no operation can have made r{revision}: no acknowledged write claims it and no \
             unknown one fits what was shown of it ({} puts, {} deletes)",
            written.len(),
            deleted.len()
        );
        ("gap", message, evidence)
    }
}

/// Returns the lease of one of the `deleted` keys, if any had one. Since no candidate fits
/// `revision`, that lease's keys weren't all deleted together.
fn torn_lease(store: &Etcd, revision: i64, deleted: &BTreeSet<&Blob>) -> Option<i64> {
    let timeline = store.timeline();
    deleted.iter().find_map(|key| {
        let lease_before = |at: i64| timeline.get(key, at - 1).map_or(0, |kv| kv.lease);
        let lease = match store.get(key) {
            Some(kv) => kv.lease,
            // The model has already deleted the key, so use the lease that it had before that.
            None => lease_before(timeline.last_change(key, revision)?.kv.mod_revision),
        };
        (lease != 0).then_some(lease)
    })
}

/// Adds the key ranges that `operation` may read or write to `keys`.
pub(crate) fn touched(operation: &Operation, keys: &mut BTreeSet<KeyRange>) {
    operation.touches(&mut |start, end| {
        keys.insert((start.clone(), Blob::new(end)));
    });
}

/// Returns the key ranges that `op` depends on. For a revoke, these are the keys currently attached
/// to the lease in `store`.
pub(crate) fn keys_of(store: &Etcd, op: &Op<'_>) -> BTreeSet<KeyRange> {
    let mut keys = BTreeSet::new();
    match op.operation {
        Operation::LeaseRevoke(revoke) => {
            keys.extend(store.attached(revoke.id).map(|key| (key.clone(), Blob::default())));
        }
        operation => touched(operation, &mut keys),
    }
    keys
}
