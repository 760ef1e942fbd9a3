//! Validates requests, and converts outcomes into responses. The conversion of valid requests is in
//! the store's `command` module, because log entries use the same protobuf messages.
//!
//! This module rejects malformed requests with etcd's codes and in etcd's order. So the other
//! modules never see a malformed request.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use mainstay_command::{
    DeleteRange, KeyValue, OpOutcome, Put, Range, RangeOutcome, Rejection, Txn, TxnOutcome,
};
use mainstay_errors::status::rejected;
use mainstay_proto::{TXN_DEPTH_MAX, etcdserverpb as pb, mvccpb};
use tonic::Status;

type Checked<T> = Result<T, Status>;

const CHECKED: &str = "the request was checked before";

fn reject<T>(rejection: &Rejection) -> Checked<T> {
    Err(rejected(rejection))
}

pub fn range(request: pb::RangeRequest) -> Checked<Range> {
    check_range(&request)?;
    Ok(Range::from_wire(request).expect(CHECKED))
}

fn check_range(request: &pb::RangeRequest) -> Checked<()> {
    if request.key.is_empty() {
        return reject(&Rejection::KeyNotProvided);
    }
    Range::sort_from_wire(request).map(drop).or_else(|_| reject(&Rejection::InvalidSort))
}

pub fn put(request: pb::PutRequest) -> Checked<Put> {
    check_put(&request)?;
    Ok(Put::from_wire(request))
}

fn check_put(request: &pb::PutRequest) -> Checked<()> {
    if request.key.is_empty() {
        return reject(&Rejection::KeyNotProvided);
    }
    if request.ignore_value && !request.value.is_empty() {
        return reject(&Rejection::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return reject(&Rejection::LeaseProvided);
    }
    Ok(())
}

pub fn delete_range(request: pb::DeleteRangeRequest) -> Checked<DeleteRange> {
    check_delete(&request)?;
    Ok(DeleteRange::from_wire(request))
}

fn check_delete(request: &pb::DeleteRangeRequest) -> Checked<()> {
    if request.key.is_empty() { reject(&Rejection::KeyNotProvided) } else { Ok(()) }
}

/// Converts a transaction. It may have at most `ops_max` operations.
pub fn txn(request: pb::TxnRequest, ops_max: usize) -> Checked<Txn> {
    check_txn(&request, ops_max, TXN_DEPTH_MAX)?;
    branch_writes(&request.success)?;
    branch_writes(&request.failure)?;
    Ok(Txn::from_wire(request).expect(CHECKED))
}

/// Checks the keys and the number of operations at every nesting level. The operations of outer
/// levels count against the limit of a nested transaction.
///
/// NB: `depth` is the number of nesting levels still allowed. etcd has no such limit, but a deeper
/// transaction could not be read back from our log, and would need too much stack. With etcd's
/// default for `ops_max`, the operation limit already implies this depth, so clients see no
/// difference.
fn check_txn(request: &pb::TxnRequest, ops_max: usize, depth: usize) -> Checked<()> {
    if depth == 0 {
        return reject(&Rejection::TooManyOps);
    }
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    if ops > ops_max {
        return reject(&Rejection::TooManyOps);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return reject(&Rejection::KeyNotProvided);
    }
    for op in request.success.iter().chain(&request.failure) {
        use pb::request_op::Request;
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(range)?,
            Some(Request::RequestPut(put)) => check_put(put)?,
            Some(Request::RequestDeleteRange(delete)) => check_delete(delete)?,
            Some(Request::RequestTxn(t)) => check_txn(t, ops_max - ops, depth - 1)?,
            None => return reject(&Rejection::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that one branch puts, and the ranges that it deletes.
#[derive(Default)]
struct Writes {
    puts: BTreeSet<Bytes>,
    /// The deleted ranges as disjoint intervals, mapping each start key to its exclusive end. So
    /// checking a put takes one lookup instead of a scan of all deletes.
    deletes: BTreeMap<Bytes, Bytes>,
}

impl Writes {
    /// Tells whether a delete of this branch affects a key.
    ///
    /// NB: Elsewhere, a `range_end` of one zero byte means "no end", but etcd does not apply this
    /// rule here. So such a delete conflicts with no put, not even with a put of its own first key.
    /// We do the same, because clients must see the same results as with etcd.
    fn deletes_key(&self, key: &[u8]) -> bool {
        let mut earlier = self.deletes.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        earlier.next_back().is_some_and(|(_, end)| key < end.as_ref())
    }

    /// Records the deletion of `start..end`, merging it with overlapping and adjacent ranges.
    fn delete(&mut self, mut start: Bytes, mut end: Bytes) {
        if start >= end {
            return;
        }
        while let Some((other, other_end)) = self.deletes.range::<Bytes, _>(..=&end).next_back()
            && *other_end >= start
        {
            let other = other.clone();
            end = end.max(other_end.clone());
            self.deletes.remove(&other);
            start = start.min(other);
        }
        self.deletes.insert(start, end);
    }

    /// Records a put, or rejects it if the branch already puts or deletes the key.
    fn put(&mut self, key: &Bytes) -> Checked<()> {
        mainstay_runtime::work::count(2);
        if self.puts.contains(key) || self.deletes_key(key) {
            return reject(&Rejection::DuplicateKey);
        }
        self.puts.insert(key.clone());
        Ok(())
    }
}

/// Collects the writes of one branch of a transaction. Rejects the branch if it puts a key twice,
/// or both puts and deletes a key.
///
/// The two branches of a nested transaction may write the same keys, because only one of them runs.
/// But neither may conflict with the other operations in `ops`.
fn branch_writes(ops: &[pb::RequestOp]) -> Checked<Writes> {
    use pb::request_op::Request;
    let mut writes = Writes::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            let is_single = delete.range_end.is_empty();
            let end = if is_single {
                [&delete.key[..], &[0]].concat().into()
            } else {
                delete.range_end.clone()
            };
            writes.delete(delete.key.clone(), end);
        }
    }
    // NB: Check in etcd's order (deletes, nested transactions, puts), because the order affects the
    // result. A nested put is compared with the deletes of this level and of earlier nested
    // transactions. A nested delete is not compared with the puts of earlier ones.
    for op in ops {
        let Some(Request::RequestTxn(txn)) = &op.request else { continue };
        let success = branch_writes(&txn.success)?;
        let failure = branch_writes(&txn.failure)?;
        for key in success.puts.union(&failure.puts) {
            writes.put(key)?;
        }
        for (start, end) in success.deletes.into_iter().chain(failure.deletes) {
            writes.delete(start, end);
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request {
            writes.put(&put.key)?;
        }
    }
    Ok(writes)
}

pub fn key_value(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.create_revision.0,
        mod_revision: kv.mod_revision.0,
        version: kv.version,
        value: kv.value,
        lease: kv.lease.0,
    }
}

/// Returns the header for an operation's response inside a transaction. It has only a revision.
pub fn inner_header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..pb::ResponseHeader::default() })
}

/// Converts the outcome of a read. The caller provides the header.
pub fn range_response(
    outcome: RangeOutcome,
    header: Option<pb::ResponseHeader>,
) -> pb::RangeResponse {
    pb::RangeResponse {
        header,
        kvs: outcome.kvs.into_iter().map(key_value).collect(),
        more: outcome.more,
        count: i64::try_from(outcome.count).unwrap_or(i64::MAX),
    }
}

/// Converts the outcome of a transaction. The caller provides the header.
pub fn txn_response(outcome: TxnOutcome, header: Option<pb::ResponseHeader>) -> pb::TxnResponse {
    pb::TxnResponse {
        header,
        succeeded: outcome.succeeded,
        responses: outcome.responses.into_iter().map(op_response).collect(),
    }
}

pub fn op_response(outcome: OpOutcome) -> pb::ResponseOp {
    use pb::response_op::Response;
    let response = match outcome {
        OpOutcome::Range(outcome) => {
            let header = inner_header(outcome.revision.0);
            Response::ResponseRange(range_response(outcome, header))
        }
        OpOutcome::Put { revision, prev } => Response::ResponsePut(pb::PutResponse {
            header: inner_header(revision.0),
            prev_kv: prev.map(key_value),
        }),
        OpOutcome::DeleteRange { revision, deleted, prevs } => {
            Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                header: inner_header(revision.0),
                deleted: i64::try_from(deleted).unwrap_or(i64::MAX),
                prev_kvs: prevs.into_iter().map(key_value).collect(),
            })
        }
        OpOutcome::Later(_) => unreachable!("long ranges are read before this"),
        OpOutcome::Txn(outcome) => Response::ResponseTxn(txn_response(outcome, inner_header(0))),
    };
    pb::ResponseOp { response: Some(response) }
}

#[cfg(test)]
mod tests {
    use pb::request_op::Request;

    use super::*;

    fn put_op(key: &'static str) -> pb::RequestOp {
        let put = pb::PutRequest { key: key.into(), ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    }

    fn delete_op(key: &'static str, end: &'static str) -> pb::RequestOp {
        let delete =
            pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
    }

    fn nested(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::RequestOp {
        let txn = pb::TxnRequest { compare: Vec::new(), success, failure };
        pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
    }

    fn accepted(success: Vec<pb::RequestOp>) -> bool {
        txn(pb::TxnRequest { compare: Vec::new(), success, failure: Vec::new() }, 128).is_ok()
    }

    #[test]
    fn a_branch_writes_no_key_twice() {
        assert!(!accepted(vec![put_op("a"), put_op("a")]));
        assert!(!accepted(vec![put_op("b"), delete_op("a", "c")]));
        assert!(!accepted(vec![delete_op("b", ""), put_op("b")]));
        assert!(accepted(vec![delete_op("a", "c"), delete_op("b", "d"), put_op("d")]));
        // etcd's check ignores a delete without an end.
        assert!(accepted(vec![delete_op("a", "\0"), put_op("a")]));
    }

    #[test]
    fn the_branches_of_a_nested_transaction_exclude_each_other() {
        assert!(accepted(vec![nested(vec![put_op("a")], vec![put_op("a")])]));
        assert!(accepted(vec![nested(vec![delete_op("b", "c")], vec![put_op("b/32")])]));
        assert!(!accepted(vec![nested(vec![put_op("a")], vec![]), put_op("a")]));
        assert!(!accepted(vec![
            nested(vec![], vec![put_op("a")]),
            nested(vec![put_op("a")], vec![])
        ]));
    }

    #[test]
    fn nested_deletes_meet_later_puts_only() {
        let delete = delete_op("a", "b");
        let put = put_op("a");
        assert!(!accepted(vec![
            nested(vec![delete.clone()], vec![]),
            nested(vec![put.clone()], vec![])
        ]));
        assert!(accepted(vec![
            nested(vec![put.clone()], vec![]),
            nested(vec![delete.clone()], vec![])
        ]));
        assert!(!accepted(vec![nested(vec![delete], vec![]), put]));
    }

    #[test]
    fn depth_has_a_limit_before_the_log() {
        let depth = |levels| {
            let mut op = put_op("a");
            for _ in 1..levels {
                op = nested(vec![op], vec![]);
            }
            accepted(vec![op])
        };
        assert!(depth(TXN_DEPTH_MAX));
        assert!(!depth(TXN_DEPTH_MAX + 1));
        // The limit also applies to the branch that does not run.
        let mut op = put_op("a");
        for _ in 0..TXN_DEPTH_MAX {
            op = nested(vec![], vec![op]);
        }
        assert!(!accepted(vec![op.clone()]));
        let request = pb::TxnRequest { success: vec![op], ..Default::default() };
        assert!(txn(request, 10_000).is_err(), "a higher --max-txn-ops does not change it");
    }

    #[test]
    fn sizes_and_keys_are_checked_at_every_level() {
        let many: Vec<_> = (0..129).map(|_| delete_op("a", "b")).collect();
        assert!(!accepted(many.clone()));
        assert!(accepted(many[..128].to_vec()));
        // The level above has already used two of the operations.
        assert!(!accepted(vec![delete_op("x", ""), nested(many[..127].to_vec(), vec![])]));
        assert!(accepted(vec![delete_op("x", ""), nested(many[..126].to_vec(), vec![])]));
        assert!(!accepted(vec![nested(vec![put_op("")], vec![])]));
        assert!(!accepted(vec![pb::RequestOp { request: None }]));
    }
}
