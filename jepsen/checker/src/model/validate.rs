//! The validation that etcd does without looking at the store: it rejects empty keys, contradictory
//! flags, and txns that are too large or write a key twice.

use std::collections::BTreeSet;

use super::rejection::Rejection;
use crate::blob::Blob;
use crate::op::*;

/// etcd's default `--max-txn-ops`. A nested txn may use only what its parents leave of it.
pub(crate) const TXN_OPERATIONS_MAX: usize = 128;
/// Rejects requests that are invalid whatever the store contains.
pub(crate) fn validate(op: &Operation) -> Result<(), Rejection> {
    match op {
        Operation::Txn(txn) => {
            validate_txn(txn, TXN_OPERATIONS_MAX)?;
            writes(&txn.success)?;
            writes(&txn.failure)?;
            Ok(())
        }
        op => validate_simple(op),
    }
}

fn validate_simple(op: &Operation) -> Result<(), Rejection> {
    match op {
        Operation::Put(put) if put.key.is_empty() => Err(Rejection::EmptyKey),
        Operation::Put(put) if put.ignore_value && !put.value.is_empty() => {
            Err(Rejection::ValueProvided)
        }
        Operation::Put(put) if put.ignore_lease && put.lease != 0 => Err(Rejection::LeaseProvided),
        Operation::Range(range) if range.key.is_empty() => Err(Rejection::EmptyKey),
        Operation::DeleteRange(delete) if delete.key.is_empty() => Err(Rejection::EmptyKey),
        _ => Ok(()),
    }
}

fn validate_txn(txn: &Txn, room: usize) -> Result<(), Rejection> {
    let used = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let room = room.checked_sub(used).ok_or(Rejection::TooManyOps)?;
    if txn.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Rejection::EmptyKey);
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Operation::Txn(inner) => validate_txn(inner, room)?,
            Operation::Put(_) | Operation::Range(_) | Operation::DeleteRange(_) => {
                validate_simple(op)?;
            }
            _ => return Err(Rejection::NotInTxn),
        }
    }
    Ok(())
}

type Deletes<'a> = Vec<(&'a Blob, &'a Blob)>;

/// Returns the keys that a branch puts and the ranges that it deletes, or `DuplicateKey` if a put
/// overlaps another put or a delete. Like etcd, we compare with `OPEN_END` as if it were an
/// ordinary key, so an open-ended delete conflicts with nothing.
fn writes(branch: &[Operation]) -> Result<(BTreeSet<&Blob>, Deletes<'_>), Rejection> {
    let hit = |deletes: &Deletes<'_>, key: &Blob| {
        deletes.iter().any(|(start, end)| match end.is_empty() {
            true => key == *start,
            false => key >= *start && key < *end,
        })
    };
    let mut deletes: Deletes<'_> = branch
        .iter()
        .filter_map(|op| match op {
            Operation::DeleteRange(delete) => Some((&delete.key, &delete.range_end)),
            _ => None,
        })
        .collect();
    let mut puts = BTreeSet::new();
    for op in branch {
        let Operation::Txn(inner) = op else { continue };
        let (then_puts, then_deletes) = writes(&inner.success)?;
        let (else_puts, else_deletes) = writes(&inner.failure)?;
        if then_puts.iter().chain(&else_puts).any(|key| puts.contains(key) || hit(&deletes, key)) {
            return Err(Rejection::DuplicateKey);
        }
        puts.extend(then_puts);
        puts.extend(else_puts);
        deletes.extend(then_deletes);
        deletes.extend(else_deletes);
    }
    for op in branch {
        let Operation::Put(put) = op else { continue };
        if hit(&deletes, &put.key) || !puts.insert(&put.key) {
            return Err(Rejection::DuplicateKey);
        }
    }
    Ok((puts, deletes))
}
