//! Checks strict serializability by replaying the history in revision order.
//!
//! The reply to a write contains its revision, which is its position in the total order of writes.
//! A general linearizability checker has to search for that order, but we just sort the writes by
//! revision, run them through the model, and check that:
//! - No two writes claim the same revision (`revision-unique`). realtime.rs checks that the order
//!   agrees with real time.
//! - Every reply equals the model's (see compare.rs for the check names). In addition, `rejected`
//!   reports a successful request that the model rejects, and `effect` one where the model and the
//!   reply disagree on whether any key changed.
//! - Every *gap*, a revision that no write claims, can be attributed to some operation or lease
//!   expiry (`gap`, `duplicate-apply`, `lease-atomic`; see explain.rs).
//! - An acknowledged revoke leaves none of the lease's keys behind (`lease-revoke`).
//! - The members' final states (`final-state`) and the ground truth, if given (`ground-truth`),
//!   match the model.
//!
//! Attributing gaps is the only step that involves a choice. On a mismatch, we backjump to the
//! latest gap that has another candidate touching the keys involved. If that doesn't help, we
//! search again without the restriction. A mismatch is a violation only if no attribution avoids
//! it, and is reported as undecided if the budget runs out first.
//!
//! Invariant: between iterations of `Replay::run`, the store is at some revision r and contains
//! every acknowledged write up to r, and `choices` has one entry per attributed gap up to r, in
//! ascending order.

use std::collections::{BTreeMap, BTreeSet};

use crate::blob::Blob;
use crate::compare::Context;
use crate::explain::{Candidate, Confidence, Cursor, Gaps, KeyRange, keys_of};
use crate::history::Record;
use crate::model::Etcd;
use crate::op::*;
use crate::ops::{Op, Ops};
use crate::realtime::reads_keys;
use crate::timeline::Timeline;
use crate::verdict::{FinalState, Options, Violation};

/// A lease expiry, and the revision that deleted the lease's keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseEnd {
    pub lease: i64,
    pub revision: i64,
}

pub(crate) struct Replayed {
    pub store: Etcd,
    pub violations: Vec<Violation>,
    pub undecided: Vec<Violation>,
    /// The gaps that can only have been a lease expiry. Revokes are not included.
    pub lease_ends: Vec<LeaseEnd>,
    /// The gaps where another candidate with different changes also fits, each with the keys whose
    /// state is therefore uncertain.
    pub guessed: BTreeMap<i64, BTreeSet<KeyRange>>,
    /// The number of gaps that were attributed to a candidate.
    pub unclaimed: usize,
}

/// Replays the history in revision order, using `truth` (if given) to attribute gaps.
pub(crate) fn replay(
    records: &[Record],
    ops: &Ops<'_>,
    options: &Options,
    truth: Option<&Timeline>,
) -> Replayed {
    let mut store = options.initial.clone().unwrap_or_else(Etcd::with_any_lease);
    store.trust_leases();
    let mut writes = Vec::new();
    let mut observers = Vec::new();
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
        findings: BTreeMap::new(),
        excused: BTreeSet::new(),
        failure: None,
        preferred: BTreeMap::new(),
        searched: BTreeSet::new(),
        write_hint: 0,
        observer_hint: 0,
        budget: options.search_budget,
    };
    replay.run();
    replay.finish(options)
}

/// Once this many mismatches have been reported, we stop backtracking for further ones.
const SEARCHES_MAX: usize = 16;

/// Identifies a mismatch, so that we recognize it when we replay the same revision again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// The reply to the operation with this index in [`Ops::all`].
    Op(usize),
    /// A gap that no candidate fits.
    Gap(i64),
    /// A revision that differs from the ground truth. Negative numbers are used as unique keys for
    /// `final-state` violations.
    Revision(i64),
    /// A revision that disagrees with a watch event or a final state.
    Shown(i64),
}

/// A mismatch to report.
struct Finding {
    violation: Violation,
    /// The search was cut short, so another attribution of the gaps might still avoid it.
    undecided: bool,
}

impl Finding {
    fn certain(violation: Violation) -> Self {
        Finding { violation, undecided: false }
    }
}

/// The mismatch that started the current search.
struct Failure {
    subject: Subject,
    /// The store's revision when the mismatch was found.
    at: i64,
    violation: Violation,
    /// The attribution of each gap at that point, to return to if the search fails.
    choices: BTreeMap<i64, Candidate>,
}

/// A gap and the candidate that we currently attribute it to.
struct Choice {
    revision: i64,
    chosen: Candidate,
    cursor: Cursor,
    /// The keys involved in the mismatches that made us backtrack to this gap.
    conflict: BTreeSet<KeyRange>,
}

/// What the replay does after checking something.
#[derive(PartialEq)]
enum Next {
    /// Move on: there was no mismatch, or it has been reported.
    Continue,
    /// The store was rolled back to an earlier revision, from which the replay resumes.
    Backtracked,
}

struct Replay<'a, 'h> {
    ops: &'a Ops<'h>,
    truth: Option<&'a Timeline>,
    states: &'h [FinalState],
    base: i64,
    last: i64,
    gaps: Gaps<'h>,
    /// `(revision, index into ops.all)` of the acknowledged operations that changed keys, sorted.
    writes: Vec<(i64, usize)>,
    /// Likewise for those that claim no revision: reads, no-op deletes and txns, and revokes.
    observers: Vec<(i64, usize)>,
    store: Etcd,
    choices: Vec<Choice>,
    /// The mismatches for which we have stopped looking for a better attribution.
    findings: BTreeMap<Subject, Finding>,
    /// Gaps that could be attributed only by ignoring watch evidence. We don't report them, and
    /// leave it to watch.rs to report the watch.
    excused: BTreeSet<i64>,
    failure: Option<Failure>,
    /// By revision, the candidate to try first when we replay again after a failed search.
    preferred: BTreeMap<i64, Candidate>,
    /// Mismatches for which a search has failed already. The next one tries all candidates, not
    /// only those that touch the keys involved.
    searched: BTreeSet<Subject>,
    budget: u64,
    /// Where the last [`seek`] in `writes` ended.
    write_hint: usize,
    /// Likewise for `observers`.
    observer_hint: usize,
}

/// Returns the index of the first entry at or after `revision`. That is usually just past the
/// previous result, `hint`, so we scan a few entries from there before resorting to a binary
/// search.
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
            self.findings.insert(Subject::Op(number), Finding::certain(violation));
        }
        self.observe(self.base);
        while self.store.revision() < self.last {
            let revision = self.store.revision() + 1;
            if self.failure.is_some() {
                self.budget = self.budget.saturating_sub(1);
            }
            let first = seek(&self.writes, self.write_hint, revision);
            self.write_hint = first;
            let next = match self.writes.get(first) {
                Some(&(at, number)) if at == revision => self.write(revision, number),
                _ => self.gap(revision),
            };
            if next == Next::Continue {
                if self.store.revision() < revision {
                    // We couldn't reproduce this revision, so the state from here on is unknown.
                    break;
                }
                if self.check_revision(revision) == Next::Continue {
                    continue;
                }
            }
            // Backtracking has applied a new candidate to a gap. Check the reads at that revision
            // before moving on, which may backtrack again.
            while let Some(choice) = self.choices.last()
                && choice.revision == self.store.revision()
                && self.check_revision(choice.revision) == Next::Backtracked
            {}
        }
    }

    /// Runs [`Self::observe`], and ends the current search if that gets us past its mismatch.
    fn check_revision(&mut self, revision: i64) -> Next {
        let next = self.observe(revision);
        if next == Next::Continue
            && self.failure.as_ref().is_some_and(|failure| failure.at <= revision)
        {
            // The current attribution avoids the mismatch that started the search.
            self.failure = None;
            self.preferred.clear();
        }
        next
    }

    /// Reports revisions claimed by more than one acknowledged write. This is a separate pass, so
    /// that it also covers revisions that the replay never reaches.
    fn claimed_twice(&mut self) {
        for pair in self.writes.windows(2) {
            let [(revision, one), (same, other)] = *pair else { continue };
            if revision == same {
                let message = format!("two acknowledged writes claim r{revision}");
                let a = self.ops.all[one].evidence();
                let b = self.ops.all[other].evidence();
                let violation = Violation::new("revision-unique", message, [a, b].concat());
                self.findings.insert(Subject::Op(other), Finding::certain(violation));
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
            let message = format!("{message}; at r{revision} of {:?}", op.operation);
            let violation = Violation::new(checker, message, op.evidence());
            // If the model took another branch or created no revision, we can't tell what the
            // server wrote.
            let state_unknown = checker == "txn-branch" || self.store.revision() != revision;
            if self.mismatch(Subject::Op(number), violation, keys) == Next::Backtracked {
                return Next::Backtracked;
            }
            if state_unknown {
                self.store.undo_to(revision - 1);
            }
        }
        self.compare_with_truth(revision, number);
        Next::Continue
    }

    /// Compares an acknowledged write with the ground truth. If they differ, reports it and
    /// continues with the ground truth's changes.
    fn compare_with_truth(&mut self, revision: i64, number: usize) {
        let Some(truth) = self.truth else { return };
        let evidence = self.ops.all[number].evidence();
        if revision > truth.revision() {
            let message =
                format!("acknowledged at r{revision}, and the log ends at r{}", truth.revision());
            let violation = Violation::new("lost-write", message, evidence);
            self.findings.insert(Subject::Revision(revision), Finding::certain(violation));
            return;
        }
        if self.store.timeline().at(revision) == truth.at(revision) {
            return;
        }
        let made: Vec<Change> = self.store.timeline().at(revision).to_vec();
        let message = format!("r{revision} is {:?}, the model makes {made:?}", truth.at(revision));
        let violation = Violation::new("ground-truth", message, evidence);
        self.findings.insert(Subject::Revision(revision), Finding::certain(violation));
        self.store.undo_to(revision - 1);
        self.store.force(truth.at(revision));
    }

    /// Attributes a gap to the first candidate that fits.
    fn gap(&mut self, revision: i64) -> Next {
        if self.findings.contains_key(&Subject::Gap(revision)) {
            return self.skip_gap(revision);
        }
        if let Some(chosen) = self.preferred.remove(&revision)
            && self.gaps.apply(&mut self.store, self.ops, revision, chosen)
        {
            self.choose(revision, chosen, Cursor::default(), BTreeSet::new());
            return Next::Continue;
        }
        self.store.undo_to(revision - 1);
        if let Some((chosen, cursor)) = self.next_candidate(revision, Cursor::default()) {
            self.choose(revision, chosen, cursor, BTreeSet::new());
            return Next::Continue;
        }
        let truth = self.truth_at(revision);
        let (checker, message, evidence) =
            self.gaps.unexplained(&self.store, self.ops, revision, truth);
        let violation = Violation::new(checker, message, evidence);
        let keys = self.gaps.candidate_keys(self.ops, revision);
        match self.mismatch(Subject::Gap(revision), violation, keys) {
            Next::Backtracked => Next::Backtracked,
            Next::Continue => self.skip_gap(revision),
        }
    }

    /// Gets past a gap that no candidate fits, by ignoring watch evidence or else by copying the
    /// ground truth. If neither works, the store stays below `revision`, which stops the replay.
    fn skip_gap(&mut self, revision: i64) -> Next {
        if let Some((chosen, cursor)) = self.next_candidate(revision, Cursor::LAST_RESORT) {
            self.excused.insert(revision);
            self.choose(revision, chosen, cursor, BTreeSet::new());
            return Next::Continue;
        }
        if let Some(truth) = self.truth
            && revision <= truth.revision()
        {
            self.store.force(truth.at(revision));
        }
        Next::Continue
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
        conflict: BTreeSet<KeyRange>,
    ) {
        if let Candidate::Op(number) = chosen {
            self.gaps.used[number] = true;
        }
        self.choices.push(Choice { revision, chosen, cursor, conflict });
    }

    /// Checks the `observers`, watch events and final states at `revision`, which must be the
    /// store's current revision.
    fn observe(&mut self, revision: i64) -> Next {
        let mut at = seek(&self.observers, self.observer_hint, revision);
        self.observer_hint = at;
        while let Some(&(_, number)) = self.observers.get(at).filter(|(at, _)| *at == revision) {
            at += 1;
            let op = &self.ops.all[number];
            let Some((checker, message)) = self.check_reply(op, revision) else { continue };
            let keys = keys_of(&self.store, op);
            let message = format!("{message}; at r{revision}, {:?}", op.operation);
            let violation = Violation::new(checker, message, op.evidence());
            if self.mismatch(Subject::Op(number), violation, keys) == Next::Backtracked {
                return Next::Backtracked;
            }
        }
        if self.truth.is_some() || self.choices.is_empty() {
            return Next::Continue;
        }
        // A watch event or final state that disagrees may mean that we guessed a gap wrong, so
        // backtrack. If no attribution helps, watch.rs or `final_states` reports the problem. The
        // violations built here only surface, as undecided, if the search is cut short.
        if let Some(event) = self.gaps.contradicting_event(&self.store) {
            let keys = BTreeSet::from([(event.kv.key.clone(), Blob::default())]);
            let message = format!("r{revision} does not fit the event of {}", event.kv.key);
            let violation = Violation::new("watch", message, Vec::new());
            if self.mismatch(Subject::Shown(revision), violation, keys) == Next::Backtracked {
                return Next::Backtracked;
            }
        }
        let mut states = self.states.iter().filter(|state| state.revision == revision);
        if states.any(|state| state.kvs.as_ref().is_some_and(|kvs| !self.store.all().eq(kvs))) {
            let keys = BTreeSet::from([(Blob::new(OPEN_END), Blob::new(OPEN_END))]);
            let message = format!("r{revision} does not fit a member's keys");
            let violation = Violation::new("final-state", message, Vec::new());
            return self.mismatch(Subject::Shown(revision), violation, keys);
        }
        Next::Continue
    }

    fn check_reply(&mut self, op: &Op<'_>, revision: i64) -> Option<(&'static str, String)> {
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

    /// Backtracks if an earlier gap could have caused this mismatch on `keys`, and otherwise
    /// reports it.
    fn mismatch(
        &mut self,
        subject: Subject,
        violation: Violation,
        keys: BTreeSet<KeyRange>,
    ) -> Next {
        if self.findings.contains_key(&subject) {
            return Next::Continue;
        }
        let from = self.gaps.relevant_from(self.ops, &keys);
        let decided = self.choices.last().is_none_or(|choice| choice.revision < from);
        // Every failed search costs a full replay, which isn't worth it for a history that already
        // has many mismatches.
        let exhausted = self.budget == 0 || self.findings.len() >= SEARCHES_MAX;
        if decided || (exhausted && self.failure.is_none()) {
            self.findings.insert(subject, Finding { violation, undecided: !decided });
            return Next::Continue;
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
        self.backjump(keys);
        Next::Backtracked
    }

    fn backjump(&mut self, mut keys: BTreeSet<KeyRange>) {
        let subject = self.failure.as_ref().expect("going back follows a mismatch").subject;
        // The first search only tries candidates that touch the conflicting keys, which is nearly
        // always enough. The second tries all of them, because changing an unrelated gap can free
        // up the operation that another gap needs.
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
            let any = !narrow || self.gaps.touches_any(self.ops, chosen, &conflict);
            while let Some((other, next)) = self.next_candidate(revision, cursor) {
                if any || self.gaps.touches_any(self.ops, other, &conflict) {
                    self.choose(revision, other, next, conflict);
                    return;
                }
                self.store.undo_to(revision - 1);
                cursor = next;
            }
            // Widen the conflict to earlier gaps that may have used up this gap's candidates or
            // changed their effect.
            if !narrow {
                conflict.extend(self.gaps.candidate_keys(self.ops, revision));
            }
            keys = conflict;
            from = self.gaps.relevant_from(self.ops, &keys);
        }
        // The search is exhausted or out of budget. Replay the original attribution, which will hit
        // the same mismatch again: either it is reported by then, or it starts the second search.
        let first = self.failure.take().expect("going back follows a mismatch");
        while self.pop().is_some() {}
        if !narrow || self.budget == 0 {
            self.findings.insert(
                first.subject,
                Finding { violation: first.violation, undecided: self.budget == 0 },
            );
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
            self.findings.remove(&Subject::Gap(*revision));
        }
        let mut violations = Vec::new();
        let mut undecided = Vec::new();
        for (subject, Finding { violation, undecided: cut_short }) in
            std::mem::take(&mut self.findings)
        {
            match subject {
                Subject::Shown(_) if !cut_short => {}
                _ if cut_short => undecided.push(violation),
                _ => violations.push(violation),
            }
        }
        let mut lease_ends = Vec::new();
        let mut guessed: BTreeMap<i64, BTreeSet<KeyRange>> = BTreeMap::new();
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
        // If an earlier, guessed gap may really have moved one of the keys to another lease, we
        // can't be sure which lease expired.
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
        // If the search for an attribution that fits this state was cut short, a difference is only
        // undecided.
        let cut_short = |revision| {
            matches!(
                self.findings.get(&Subject::Shown(revision)),
                Some(Finding { undecided: true, .. })
            )
        };
        for (number, state) in states.iter().enumerate() {
            let FinalState { node, revision, .. } = state;
            if *revision < claimed {
                let (_, op) = self.writes[self.writes.len() - 1];
                let message =
                    format!("node {node} ends at r{revision}, r{claimed} was acknowledged");
                let evidence = self.ops.all[op].evidence();
                found.push(Finding::certain(Violation::new("final-state", message, evidence)));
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
                    found.push(Finding { violation, undecided: cut_short(*revision) });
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
                    found.push(Finding::certain(Violation::new(
                        "final-state",
                        message,
                        Vec::new(),
                    )));
                }
            }
        }
        for (number, finding) in found.into_iter().enumerate() {
            let subject = Subject::Revision(-1 - i64::try_from(number).expect("few"));
            self.findings.insert(subject, finding);
        }
    }
}
