//! Checks strict serializability by the order of revisions.
//!
//! Every acknowledged write names its revision, which is its place in the order of all writes. So
//! no search for an order is needed. This module sorts the writes by revision, replays them through
//! the model, and checks:
//! - No two writes claim the same revision (`revision-unique`), and the order agrees with real time
//!   (realtime.rs).
//! - Each reply is the model's, field by field (the names are in compare.rs). `rejected` means that
//!   etcd must have rejected the request, and `effect` that keys changed which the reply does not
//!   mention.
//! - Somebody can have made each revision that no write claims (`gap`, `duplicate-apply`,
//!   `lease-atomic`; explain.rs), and acknowledged revokes removed their keys (`lease-revoke`).
//! - The members' final states are the model's (`final-state`), and the ground truth agrees, if
//!   there is one (`ground-truth`).
//!
//! Only the explanation of gaps involves a choice. After a mismatch, the replay goes back to the
//! latest gap with another explanation that affects the keys in question (backjumping). If that
//! fails, it tries every explanation. It reports the mismatch only if no explanation avoids it. If
//! the budget ends first, it reports the mismatch as undecided.
//!
//! Invariant: after each turn of the loop, the store is at some revision r and contains every
//! acknowledged write up to r. `choices` has one entry for each gap up to r, in ascending order.

use std::collections::{BTreeMap, BTreeSet};

use crate::blob::Blob;
use crate::compare::Context;
use crate::explain::{Candidate, Confidence, Cursor, Gaps, Keys, keys_of};
use crate::history::Record;
use crate::model::Etcd;
use crate::op::*;
use crate::ops::{Op, Ops};
use crate::realtime::reads_keys;
use crate::timeline::Timeline;
use crate::verdict::{FinalState, Options, Violation};

/// How a lease ended, as far as the replay can tell.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseEnd {
    pub lease: i64,
    pub revision: i64,
}

/// The result of the replay.
pub(crate) struct Replayed {
    pub store: Etcd,
    pub violations: Vec<Violation>,
    pub undecided: Vec<Violation>,
    /// Leases whose keys were removed neither by an acknowledged revoke nor by one with an unknown
    /// outcome.
    pub lease_ends: Vec<LeaseEnd>,
    /// Gaps that somebody else may have made, with the keys that this may affect.
    pub guessed: BTreeMap<i64, BTreeSet<Keys>>,
    pub unclaimed: usize,
}

/// Replays a history in the order of its revisions.
pub(crate) fn replay(
    records: &[Record],
    ops: &Ops<'_>,
    options: &Options,
    truth: Option<&Timeline>,
) -> Replayed {
    let mut store = options.initial.clone().unwrap_or_else(Etcd::with_any_lease);
    store.trust_leases();
    let (mut writes, mut observers) = (Vec::new(), Vec::new());
    for (number, op) in ops.all.iter().enumerate() {
        let Some(reply) = op.reply() else { continue };
        let revision = reply.header().revision;
        if reply.changed() {
            writes.push((revision, number));
        } else if reads_keys(op.operation) || matches!(op.operation, Operation::LeaseRevoke(_)) {
            observers.push((revision, number));
        }
    }
    writes.sort_unstable();
    observers.sort_unstable();
    let ends = options.final_states.iter().map(|state| state.revision).max().unwrap_or(0);
    let base = store.revision();
    let is_gap = |revision: i64| {
        revision > base && writes.binary_search_by_key(&revision, |(at, _)| *at).is_err()
    };
    let last = ops.greatest().max(ends);
    let claimed = i64::try_from(writes.len()).expect("fits");
    let gaps = Gaps::new(records, ops, &options.final_states, last - base > claimed, is_gap);
    let mut replay = Replay {
        ops,
        truth,
        states: &options.final_states,
        last,
        base,
        gaps,
        writes,
        observers,
        store,
        choices: Vec::new(),
        condemned: BTreeMap::new(),
        excused: BTreeSet::new(),
        failure: None,
        preferred: BTreeMap::new(),
        searched: BTreeSet::new(),
        hints: (0, 0),
        budget: options.search_budget,
    };
    replay.run();
    replay.finish(options)
}

/// For how many mismatches to search another explanation of the gaps.
const SEARCHES_MAX: usize = 16;

/// The subject of a mismatch: an operation, or the maker of a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Op(usize),
    Gap(i64),
    Revision(i64),
    /// What watches and final states show of a revision.
    Shown(i64),
}

/// A mismatch during the search.
struct Failure {
    subject: Subject,
    at: i64,
    violation: Violation,
    choices: BTreeMap<i64, Candidate>,
}

/// A gap with its explanation.
struct Choice {
    revision: i64,
    chosen: Candidate,
    cursor: Cursor,
    /// The keys of the mismatches for which the replay went back to this gap.
    conflict: BTreeSet<Keys>,
}

/// How the loop continues after a mismatch.
#[derive(PartialEq)]
enum Next {
    /// The mismatch was reported. Continue after it.
    GoOn,
    /// The store went back to an earlier revision.
    Again,
}

struct Replay<'a, 'h> {
    ops: &'a Ops<'h>,
    truth: Option<&'a Timeline>,
    states: &'h [FinalState],
    base: i64,
    last: i64,
    gaps: Gaps<'h>,
    /// (revision, operation), ascending.
    writes: Vec<(i64, usize)>,
    observers: Vec<(i64, usize)>,
    store: Etcd,
    choices: Vec<Choice>,
    /// Mismatches that no explanation avoids; `true` if the search ended early.
    condemned: BTreeMap<Subject, (Violation, bool)>,
    /// Gaps that only a wrong watch left unexplained. The checker of watches decides about them.
    excused: BTreeSet<i64>,
    failure: Option<Failure>,
    /// What to try first when a part is replayed again.
    preferred: BTreeMap<i64, Candidate>,
    /// Mismatches for which a search for other explanations with the same keys has failed.
    searched: BTreeSet<Subject>,
    budget: u64,
    /// Where the last searches in `writes` and `observers` ended.
    hints: (usize, usize),
}

/// Returns the first entry at or after a revision. It is usually a few steps after the last result.
fn seek(list: &[(i64, usize)], hint: usize, revision: i64) -> usize {
    let behind = |at: usize| at == 0 || list[at - 1].0 < revision;
    let near = (hint..list.len().min(hint + 64)).find(|&at| list[at].0 >= revision);
    match near {
        Some(at) if behind(at) => at,
        _ => list.partition_point(|(at, _)| *at < revision),
    }
}

impl<'h> Replay<'_, 'h> {
    fn run(&mut self) {
        self.claimed_twice();
        let early = self.observers.partition_point(|(revision, _)| *revision < self.base);
        for &(revision, number) in &self.observers[..early] {
            let message = format!("responded at r{revision}, before the history began");
            let violation = Violation::new("stale-read", message, self.ops.all[number].evidence());
            self.condemned.insert(Subject::Op(number), (violation, false));
        }
        self.observe(self.base);
        while self.store.revision() < self.last {
            let revision = self.store.revision() + 1;
            if self.failure.is_some() {
                self.budget = self.budget.saturating_sub(1);
            }
            let first = seek(&self.writes, self.hints.0, revision);
            self.hints.0 = first;
            let next = match self.writes.get(first) {
                Some(&(at, number)) if at == revision => self.write(revision, number),
                _ => self.gap(revision),
            };
            if next == Next::GoOn {
                if self.store.revision() < revision {
                    // Nothing useful can be said about later revisions.
                    break;
                }
                if self.pass(revision) == Next::GoOn {
                    continue;
                }
            }
            // The gap with the new explanation has responses, too.
            while let Some(choice) = self.choices.last()
                && choice.revision == self.store.revision()
                && self.pass(choice.revision) == Next::Again
            {}
        }
    }

    /// Checks everything that was returned and shown at a revision. Continues after it if nothing
    /// contradicts it.
    fn pass(&mut self, revision: i64) -> Next {
        let next = self.observe(revision);
        if next == Next::GoOn && self.failure.as_ref().is_some_and(|failure| failure.at <= revision)
        {
            // The replay has passed the mismatch, so it has found an explanation without it.
            self.failure = None;
            self.preferred.clear();
        }
        next
    }

    /// Finds revisions that several acknowledged writes claim, even after the end of the replay.
    fn claimed_twice(&mut self) {
        for pair in self.writes.windows(2) {
            let [(revision, one), (same, other)] = *pair else { continue };
            if revision == same {
                let message = format!("two acknowledged writes claim r{revision}");
                let (a, b) = (self.ops.all[one].evidence(), self.ops.all[other].evidence());
                let violation = Violation::new("revision-unique", message, [a, b].concat());
                self.condemned.insert(Subject::Op(other), (violation, false));
            }
        }
    }

    /// Replays an acknowledged write.
    fn write(&mut self, revision: i64, number: usize) -> Next {
        let op = &self.ops.all[number];
        let reply = op.reply().expect("writes are acknowledged");
        let found = match self.store.step(op.operation) {
            Err(rejection) => {
                Some(("rejected", format!("acknowledged, the model rejects it: {rejection}")))
            }
            Ok(expected) => {
                let context =
                    Context { store: &self.store, serializable: false, revision, inner: false };
                let found = context.diff(op.operation, &expected, reply);
                let found = found.map(|found| (found.checker, found.message));
                found.or_else(|| {
                    (self.store.revision() != revision)
                        .then(|| ("effect", "acknowledged, the model changes nothing".into()))
                })
            }
        };
        if let Some((checker, message)) = found {
            let keys = keys_of(&self.store, op);
            let words = format!("{message}; at r{revision} of {:?}", op.operation);
            let violation = Violation::new(checker, words, op.evidence());
            // After a wrong branch, the state is unknown.
            let lost = checker == "txn-branch" || self.store.revision() != revision;
            if self.mismatch(Subject::Op(number), violation, keys) == Next::Again {
                return Next::Again;
            }
            if lost {
                self.store.undo_to(revision - 1);
            }
        }
        self.compare_with_truth(revision, number);
        Next::GoOn
    }

    /// Compares an acknowledged write with the ground truth, which decides about the state.
    fn compare_with_truth(&mut self, revision: i64, number: usize) {
        let Some(truth) = self.truth else { return };
        let evidence = self.ops.all[number].evidence();
        if revision > truth.revision() {
            let message =
                format!("acknowledged at r{revision}, and the log ends at r{}", truth.revision());
            let violation = Violation::new("lost-write", message, evidence);
            self.condemned.insert(Subject::Revision(revision), (violation, false));
            return;
        }
        if self.store.timeline().at(revision) == truth.at(revision) {
            return;
        }
        let made: Vec<Change> = self.store.timeline().at(revision).to_vec();
        let message = format!("r{revision} is {:?}, the model makes {made:?}", truth.at(revision));
        let violation = Violation::new("ground-truth", message, evidence);
        self.condemned.insert(Subject::Revision(revision), (violation, false));
        self.store.undo_to(revision - 1);
        self.store.force(truth.at(revision));
    }

    /// Explains a revision that nobody claims.
    fn gap(&mut self, revision: i64) -> Next {
        if self.condemned.contains_key(&Subject::Gap(revision)) {
            return self.give_up(revision);
        }
        if let Some(chosen) = self.preferred.remove(&revision)
            && self.gaps.apply(&mut self.store, self.ops, revision, chosen)
        {
            self.choose(revision, chosen, Cursor::default(), BTreeSet::new());
            return Next::GoOn;
        }
        self.store.undo_to(revision - 1);
        if let Some((chosen, cursor)) = self.next_candidate(revision, Cursor::default()) {
            self.choose(revision, chosen, cursor, BTreeSet::new());
            return Next::GoOn;
        }
        let truth = self.truth_at(revision);
        let (checker, message, evidence) =
            self.gaps.unexplained(&self.store, self.ops, revision, truth);
        let violation = Violation::new(checker, message, evidence);
        let keys = self.gaps.candidate_keys(self.ops, revision);
        match self.mismatch(Subject::Gap(revision), violation, keys) {
            Next::Again => Next::Again,
            Next::GoOn => self.give_up(revision),
        }
    }

    /// Continues after a gap without an explanation. It uses a candidate that fits if watches are
    /// ignored, or the ground truth. Without either, the replay ends here.
    fn give_up(&mut self, revision: i64) -> Next {
        if let Some((chosen, cursor)) = self.next_candidate(revision, Cursor::LAST_RESORT) {
            self.excused.insert(revision);
            self.choose(revision, chosen, cursor, BTreeSet::new());
            return Next::GoOn;
        }
        if let Some(truth) = self.truth
            && revision <= truth.revision()
        {
            self.store.force(truth.at(revision));
        }
        Next::GoOn
    }

    fn truth_at(&self, revision: i64) -> Option<&[Change]> {
        self.truth.filter(|truth| revision <= truth.revision()).map(|truth| truth.at(revision))
    }

    fn next_candidate(&mut self, revision: i64, cursor: Cursor) -> Option<(Candidate, Cursor)> {
        let truth = self.truth.filter(|truth| revision <= truth.revision());
        let truth = truth.map(|truth| truth.at(revision));
        self.gaps.next(&mut self.store, self.ops, revision, cursor, truth, &mut self.budget)
    }

    fn choose(
        &mut self,
        revision: i64,
        chosen: Candidate,
        cursor: Cursor,
        conflict: BTreeSet<Keys>,
    ) {
        if let Candidate::Op(number) = chosen {
            self.gaps.used[number] = true;
        }
        self.choices.push(Choice { revision, chosen, cursor, conflict });
    }

    /// Checks every response at a revision. The store is at that revision.
    fn observe(&mut self, revision: i64) -> Next {
        let mut at = seek(&self.observers, self.hints.1, revision);
        self.hints.1 = at;
        while let Some(&(_, number)) = self.observers.get(at).filter(|(at, _)| *at == revision) {
            at += 1;
            let op = &self.ops.all[number];
            let Some((checker, message)) = self.judge_response(op, revision) else { continue };
            let keys = keys_of(&self.store, op);
            let words = format!("{message}; at r{revision}, {:?}", op.operation);
            let violation = Violation::new(checker, words, op.evidence());
            if self.mismatch(Subject::Op(number), violation, keys) == Next::Again {
                return Next::Again;
            }
        }
        if self.truth.is_some() || self.choices.is_empty() {
            return Next::GoOn;
        }
        // What watches and final states show may contradict a guess. If they are wrong themselves,
        // their own checkers report it. The messages here are printed only if the search gave up.
        if let Some(event) = self.gaps.contradicted(&self.store) {
            let keys = BTreeSet::from([(event.kv.key.clone(), Blob::default())]);
            let words = format!("r{revision} does not fit the event of {}", event.kv.key);
            let silent = Violation::new("watch", words, Vec::new());
            if self.mismatch(Subject::Shown(revision), silent, keys) == Next::Again {
                return Next::Again;
            }
        }
        let mut states = self.states.iter().filter(|state| state.revision == revision);
        if states.any(|state| state.kvs.as_ref().is_some_and(|kvs| !self.store.all().eq(kvs))) {
            let keys = BTreeSet::from([(Blob::new(OPEN_END), Blob::new(OPEN_END))]);
            let words = format!("r{revision} does not fit a member's keys");
            let silent = Violation::new("final-state", words, Vec::new());
            return self.mismatch(Subject::Shown(revision), silent, keys);
        }
        Next::GoOn
    }

    fn judge_response(&mut self, op: &Op<'_>, revision: i64) -> Option<(&'static str, String)> {
        if let Operation::LeaseRevoke(revoke) = op.operation {
            let left = self.store.attached(revoke.id).count();
            return (left > 0).then(|| {
                ("lease-revoke", format!("lease {} is revoked and {left} keys remain", revoke.id))
            });
        }
        let reply = op.reply().expect("observers have a response");
        let expected = match self.store.step(op.operation) {
            Ok(expected) => expected,
            Err(rejection) => {
                return Some(("rejected", format!("succeeded, the model rejects it: {rejection}")));
            }
        };
        let serializable = op.operation.serializable();
        let context = Context { store: &self.store, serializable, revision, inner: false };
        let found = context.diff(op.operation, &expected, reply);
        let changed = self.store.revision() != revision;
        self.store.undo_to(revision);
        found.map(|found| (found.checker, found.message)).or_else(|| {
            changed.then(|| ("effect", "the model changes keys, the response says none did".into()))
        })
    }

    /// Handles a mismatch: goes back to a gap with another explanation, or reports it.
    fn mismatch(&mut self, subject: Subject, violation: Violation, keys: BTreeSet<Keys>) -> Next {
        if self.condemned.contains_key(&subject) {
            return Next::GoOn;
        }
        let from = self.gaps.relevant_from(self.ops, &keys);
        let decided = self.choices.last().is_none_or(|choice| choice.revision < from);
        // Each failed search costs a replay. After this many mismatches, another search is not
        // worth the time.
        let tired = self.budget == 0 || self.condemned.len() >= SEARCHES_MAX;
        if decided || (tired && self.failure.is_none()) {
            self.condemned.insert(subject, (violation, !decided));
            return Next::GoOn;
        }
        if self.failure.is_none() {
            let choices = self.choices.iter().map(|choice| (choice.revision, choice.chosen));
            self.failure = Some(Failure {
                subject,
                at: self.store.revision(),
                violation,
                choices: choices.collect(),
            });
        }
        self.go_back(keys);
        Next::Again
    }

    fn go_back(&mut self, mut keys: BTreeSet<Keys>) {
        let subject = self.failure.as_ref().expect("going back follows a mismatch").subject;
        // First, this tries only explanations that affect the keys in question, which is nearly
        // always enough. Other explanations can matter too, because they make a candidate free for
        // another gap.
        let narrow = !self.searched.contains(&subject);
        let mut from = self.gaps.relevant_from(self.ops, &keys);
        while self.budget > 0
            && let Some(choice) = self.pop()
        {
            if choice.revision < from {
                continue;
            }
            let Choice { revision, chosen, mut cursor, mut conflict } = choice;
            conflict.extend(keys);
            let any = !narrow || self.gaps.concerns(self.ops, chosen, &conflict);
            while let Some((other, next)) = self.next_candidate(revision, cursor) {
                if any || self.gaps.concerns(self.ops, other, &conflict) {
                    self.choose(revision, other, next, conflict);
                    return;
                }
                self.store.undo_to(revision - 1);
                cursor = next;
            }
            // The gaps that used up this gap's candidates, or changed their effect, are involved as
            // well.
            if !narrow {
                conflict.extend(self.gaps.candidate_keys(self.ops, revision));
            }
            keys = conflict;
            from = self.gaps.relevant_from(self.ops, &keys);
        }
        // There is no way around the first mismatch, or no budget to find one. So this looks
        // further or reports it, and continues with the first explanation.
        let first = self.failure.take().expect("going back follows a mismatch");
        while self.pop().is_some() {}
        if !narrow || self.budget == 0 {
            self.condemned.insert(first.subject, (first.violation, self.budget == 0));
        }
        self.searched.insert(first.subject);
        self.preferred = first.choices;
    }

    fn pop(&mut self) -> Option<Choice> {
        let choice = self.choices.pop()?;
        if let Candidate::Op(number) = choice.chosen {
            self.gaps.used[number] = false;
        }
        self.store.undo_to(choice.revision - 1);
        Some(choice)
    }

    fn finish(mut self, options: &Options) -> Replayed {
        self.final_states(&options.final_states);
        for revision in &self.excused {
            self.condemned.remove(&Subject::Gap(*revision));
        }
        let (mut violations, mut undecided) = (Vec::new(), Vec::new());
        for (subject, (violation, open)) in std::mem::take(&mut self.condemned) {
            match subject {
                Subject::Shown(_) if !open => {}
                _ if open => undecided.push(violation),
                _ => violations.push(violation),
            }
        }
        let mut lease_ends = Vec::new();
        let mut guessed: BTreeMap<i64, BTreeSet<Keys>> = BTreeMap::new();
        let mut past = if self.choices.is_empty() { Etcd::default() } else { self.store.clone() };
        for Choice { revision, chosen, .. } in self.choices.iter().rev() {
            past.undo_to(*revision);
            let truth = self.truth.filter(|truth| *revision <= truth.revision());
            let truth = truth.map(|truth| truth.at(*revision));
            match (self.gaps.confidence(&mut past, self.ops, *revision, *chosen, truth), chosen) {
                (Confidence::Guess, _) => {
                    guessed.insert(*revision, self.gaps.candidate_keys(self.ops, *revision));
                }
                (Confidence::Certain, Candidate::Lease(lease)) => {
                    lease_ends.push(LeaseEnd { lease: *lease, revision: *revision });
                }
                _ => {}
            }
        }
        // If somebody else made an earlier gap, the key may have left its lease there. Then another
        // lease ended.
        let may_have_left = |key: &Blob, revision: i64| {
            let attached =
                self.store.timeline().get(key, revision - 1).map_or(0, |kv| kv.mod_revision);
            guessed.range(attached..revision).any(|(at, _)| {
                let keys = self.gaps.operations_keys(self.ops, *at);
                keys.iter().any(|(start, end)| in_range(key, start, end))
            })
        };
        lease_ends.retain(|end: &LeaseEnd| {
            let ended = self.store.timeline().at(end.revision);
            !ended.iter().any(|change| may_have_left(&change.kv.key, end.revision))
        });
        Replayed {
            unclaimed: self.choices.len(),
            store: self.store,
            violations,
            undecided,
            lease_ends,
            guessed,
        }
    }

    fn final_states(&mut self, states: &[FinalState]) {
        let claimed = self.writes.last().map_or(0, |(revision, _)| *revision);
        let mut found = Vec::new();
        // Tells whether another explanation of the gaps may still fit a state, because the search
        // for one ended early.
        let open =
            |revision| matches!(self.condemned.get(&Subject::Shown(revision)), Some((_, true)));
        for (number, state) in states.iter().enumerate() {
            let FinalState { node, revision, .. } = state;
            if *revision < claimed {
                let (_, op) = self.writes[self.writes.len() - 1];
                let message =
                    format!("node {node} ends at r{revision}, r{claimed} was acknowledged");
                let evidence = self.ops.all[op].evidence();
                found.push((Violation::new("final-state", message, evidence), false));
            }
            if let Some(kvs) = &state.kvs
                && *revision <= self.store.revision()
            {
                let model = self.store.timeline().range(b"\0", b"\0", *revision);
                let first = model.zip(kvs).find(|(a, b)| a != b);
                let count = self.store.timeline().range(b"\0", b"\0", *revision).count();
                if first.is_some() || count != kvs.len() {
                    let message = format!(
                        "node {node} at r{revision} holds {} keys, the model {count}; first \
                         difference (model, node): {first:?}",
                        kvs.len()
                    );
                    let violation = Violation::new("final-state", message, Vec::new());
                    found.push((violation, open(*revision)));
                }
            }
            for other in &states[..number] {
                let comparable =
                    (other.revision, other.compact_revision) == (*revision, state.compact_revision);
                if comparable
                    && let (Some(a), Some(b)) = (other.hash, state.hash)
                    && a != b
                {
                    let message = format!(
                        "nodes {} and {node} hash to {a:08x} and {b:08x} at r{revision}",
                        other.node
                    );
                    found.push((Violation::new("final-state", message, Vec::new()), false));
                }
            }
        }
        for (number, violation) in found.into_iter().enumerate() {
            let subject = Subject::Revision(-1 - i64::try_from(number).expect("few"));
            self.condemned.insert(subject, violation);
        }
    }
}
