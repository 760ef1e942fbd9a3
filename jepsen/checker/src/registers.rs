//! Checks that individual keys are linearizable registers, using the search in wgl.rs. This ignores
//! revisions, so it is independent of the replay and works even if the store reports bogus ones.
//!
//! A key qualifies if it is only ever modified by plain puts, single-key deletes and
//! compare-and-sets on its value. Keys written with a lease, by a range delete or by any other txn
//! are left to the replay. We check only the first `Options::register_operations` operations on a
//! key. That is sound, because those still in flight at the cut-off are treated as having an
//! unknown outcome.
//!
//! Each put with an unknown outcome can double the search, so we drop those that can't have been
//! observed (see `without_unseen`). If a linearization exists with such a put, one also exists
//! without it.

use std::collections::{BTreeMap, BTreeSet};

use crate::blob::Blob;
use crate::op::{CompareResult, Operation, Reply, Target, Txn};
use crate::ops::{Op, Ops, Outcome};
use crate::verdict::{Options, Verdict, Violation};
use crate::wgl::{self, Call, Model};

/// The model of a single key, which has a value or is absent.
pub struct Register;

/// An operation on a register, with its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterOp {
    /// A read that returned this value.
    Read(Option<Blob>),
    /// A put of this value. `None` is a delete with an unknown outcome.
    Write(Option<Blob>),
    /// An acknowledged delete, and whether the key existed.
    Removed(bool),
    /// Writes `to` if the current value is `from`.
    CompareAndSet {
        from: Blob,
        to: Blob,
        /// Whether the compare succeeded, or `None` if the outcome is unknown.
        done: Option<bool>,
    },
}

impl Model for Register {
    type State = Option<Blob>;
    type Op = RegisterOp;

    fn init(&self) -> Option<Blob> {
        None
    }

    fn step(&self, state: &Option<Blob>, op: &RegisterOp) -> Option<Option<Blob>> {
        match op {
            RegisterOp::Read(found) => (found == state).then(|| state.clone()),
            RegisterOp::Write(value) => Some(value.clone()),
            RegisterOp::Removed(something) => (state.is_some() == *something).then_some(None),
            RegisterOp::CompareAndSet { from, to, done } => {
                let holds = state.as_ref() == Some(from);
                match done {
                    Some(done) if *done != holds => None,
                    _ if holds => Some(Some(to.clone())),
                    _ => Some(state.clone()),
                }
            }
        }
    }
}

/// Checks the `options.register_keys` qualifying keys with the most operations (`register`).
pub(crate) fn check(ops: &Ops<'_>, options: &Options, verdict: &mut Verdict) {
    if options.initial.is_some() || options.register_keys == 0 {
        return;
    }
    let mut keys: BTreeMap<&Blob, Vec<usize>> = BTreeMap::new();
    let mut disqualified: Vec<(&Blob, &[u8])> = Vec::new();
    for (number, op) in ops.all.iter().enumerate() {
        if matches!(op.outcome, Outcome::Fail(_)) {
            continue;
        }
        match classify(op) {
            Fit::Key(key) => keys.entry(key).or_default().push(number),
            Fit::Ignored => {}
            // A read-only txn can't change a register, so it doesn't disqualify its keys.
            Fit::Unsupported if !op.operation.mutates() => {}
            Fit::Unsupported => {
                op.operation.touches(&mut |start, end| disqualified.push((start, end)))
            }
        }
    }
    disqualified.sort_unstable();
    disqualified.dedup();
    keys.retain(|key, _| {
        !disqualified.iter().any(|(start, end)| crate::op::in_range(key, start, end))
    });
    let mut keys: Vec<_> = keys.into_iter().collect();
    keys.sort_by_key(|(key, list)| (std::cmp::Reverse(list.len()), *key));
    for (key, list) in keys.into_iter().take(options.register_keys) {
        check_key(key, &list, ops, options, verdict);
    }
}

fn check_key(key: &Blob, list: &[usize], ops: &Ops<'_>, options: &Options, verdict: &mut Verdict) {
    let cut = match list.get(options.register_operations) {
        Some(&first_left_out) => ops.all[first_left_out].call,
        None => usize::MAX,
    };
    let list = &list[..list.len().min(options.register_operations)];
    let calls: Vec<Call<RegisterOp>> = list
        .iter()
        .filter_map(|&number| {
            let op = &ops.all[number];
            let ret = op.ret.filter(|ret| *ret < cut);
            let reply = op.reply().filter(|_| ret.is_some());
            let converted = register_op(op.operation, reply)?;
            Some(Call { call: op.call, ret, op: converted })
        })
        .collect();
    let calls = without_unseen(calls);
    verdict.stats.register_keys += 1;
    verdict.stats.register_operations += calls.len();
    match wgl::search(&Register, &calls, options.register_budget) {
        wgl::Outcome::Ok => {}
        wgl::Outcome::Violation { stuck, explained } => {
            let evidence = calls.get(stuck).map(|call| [Some(call.call), call.ret]);
            let evidence = evidence.into_iter().flatten().flatten().collect();
            let message = format!(
                "no order explains the {} operations on {key}; the longest part has {explained}",
                calls.len()
            );
            verdict.violations.push(Violation::new("register", message, evidence));
        }
        wgl::Outcome::Undecided => {
            let message =
                format!("{key}: {} operations in {} steps", calls.len(), options.register_budget);
            verdict.undecided.push(Violation::new("register", message, Vec::new()));
        }
    }
}

/// Drops the puts with an unknown outcome whose value is never read or compared with. If there is a
/// failed compare-and-set or an acknowledged delete, we keep them all, since any of them could
/// explain that result.
fn without_unseen(calls: Vec<Call<RegisterOp>>) -> Vec<Call<RegisterOp>> {
    let mut seen: BTreeSet<Blob> = BTreeSet::new();
    let mut sensitive = false;
    for call in &calls {
        match &call.op {
            RegisterOp::Read(value) => seen.extend(value.clone()),
            RegisterOp::CompareAndSet { from, done, .. } => {
                seen.insert(from.clone());
                sensitive |= *done == Some(false);
            }
            RegisterOp::Removed(_) => sensitive = true,
            RegisterOp::Write(_) => {}
        }
    }
    let kept = |call: &Call<RegisterOp>| match &call.op {
        RegisterOp::Write(Some(value)) if call.ret.is_none() => sensitive || seen.contains(value),
        _ => true,
    };
    calls.into_iter().filter(kept).collect()
}

enum Fit<'h> {
    /// A register operation on this key.
    Key(&'h Blob),
    /// An operation that we can omit: a read other than a linearizable get of the current value, a
    /// compaction, or a lease request.
    Ignored,
    /// An operation that a register can't model. If it may write, it disqualifies all its keys.
    Unsupported,
}

fn classify<'h>(op: &Op<'h>) -> Fit<'h> {
    match op.operation {
        Operation::Put(put) if put.lease == 0 && !put.ignore_value && !put.ignore_lease => {
            Fit::Key(&put.key)
        }
        Operation::DeleteRange(delete) if delete.range_end.is_empty() => Fit::Key(&delete.key),
        Operation::Range(range) => {
            let plain = range.range_end.is_empty() && range.revision == 0 && !range.keys_only;
            let whole = [
                range.min_mod_revision,
                range.max_mod_revision,
                range.min_create_revision,
                range.max_create_revision,
            ] == [0; 4];
            if range.serializable || range.count_only || !plain || !whole {
                return Fit::Ignored;
            }
            Fit::Key(&range.key)
        }
        Operation::Txn(txn) => cas(txn).map_or(Fit::Unsupported, |(key, _, _)| Fit::Key(key)),
        Operation::Put(_) | Operation::DeleteRange(_) => Fit::Unsupported,
        _ => Fit::Ignored,
    }
}

/// Returns `(key, expected value, new value)` if `txn` is a plain compare-and-set: one equality
/// compare on a key's value, one put to that key, and an empty failure branch.
fn cas(txn: &Txn) -> Option<(&Blob, &Blob, &Blob)> {
    let [compare] = &txn.compare[..] else {
        return None;
    };
    let [Operation::Put(put)] = &txn.success[..] else {
        return None;
    };
    let Target::Value(from) = &compare.target else { return None };
    let plain = put.lease == 0 && !put.ignore_value && !put.ignore_lease;
    let same = compare.key == put.key && compare.range_end.is_empty();
    (plain && same && compare.result == CompareResult::Equal && txn.failure.is_empty())
        .then_some((&put.key, from, &put.value))
}

/// Returns `None` for a read without a reply, which tells us nothing.
fn register_op(operation: &Operation, reply: Option<&Reply>) -> Option<RegisterOp> {
    match (operation, reply) {
        (Operation::Put(put), _) => Some(RegisterOp::Write(Some(put.value.clone()))),
        (Operation::DeleteRange(_), Some(Reply::DeleteRange(reply))) => {
            Some(RegisterOp::Removed(reply.deleted > 0))
        }
        (Operation::DeleteRange(_), _) => Some(RegisterOp::Write(None)),
        (Operation::Range(_), Some(Reply::Range(reply))) => {
            Some(RegisterOp::Read(reply.kvs.first().map(|kv| kv.value.clone())))
        }
        (Operation::Txn(txn), reply) => {
            let (_, from, to) = cas(txn)?;
            let done = match reply {
                Some(Reply::Txn(reply)) => Some(reply.succeeded),
                _ => None,
            };
            Some(RegisterOp::CompareAndSet { from: from.clone(), to: to.clone(), done })
        }
        _ => None,
    }
}
