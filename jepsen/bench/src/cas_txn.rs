//! A write as kube-apiserver makes it, and its response.

use bytes::Bytes;
use mainstay_proto::etcdserverpb::{self as pb, compare, request_op, response_op};
use prost::Message;

use super::wire::{Value, field};

/// Makes a write that applies only if the object still has this revision, or does not exist for
/// revision 0. Otherwise, the response contains the object. Without a value, the object is deleted.
pub(crate) fn cas_txn(key: Bytes, revision: i64, value: Option<Bytes>) -> pb::TxnRequest {
    let compare = pb::Compare {
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
    pb::TxnRequest {
        compare: vec![compare],
        success: vec![write_op(key, value)],
        failure: vec![pb::RequestOp { request: Some(request_op::Request::RequestRange(get)) }],
    }
}

/// Makes a put, or a deletion if there is no value.
pub(crate) fn write_op(key: Bytes, value: Option<Bytes>) -> pb::RequestOp {
    let request = match value {
        Some(value) => {
            request_op::Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
        }
        None => request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key,
            ..Default::default()
        }),
    };
    pb::RequestOp { request: Some(request) }
}

/// The response to such a write.
pub(crate) struct Response {
    /// Whether the write applied.
    pub succeeded: bool,
    /// The revision of the write, or that of the object if the write did not apply.
    pub revision: i64,
}

impl Response {
    /// Reads it from a `TxnResponse`.
    pub(crate) fn read(message: &[u8]) -> Option<Self> {
        let (mut rest, mut response) = (message, Self { succeeded: false, revision: 0 });
        while let Some((number, value)) = field(&mut rest) {
            match (number, value) {
                (1, Value::Bytes(header)) => response.revision = header_revision(header),
                (2, Value::Number(succeeded)) => response.succeeded = succeeded == 1,
                _ => {}
            }
        }
        if !response.succeeded {
            let range = pb::TxnResponse::decode(message).ok()?.responses.pop()?.response;
            let Some(response_op::Response::ResponseRange(found)) = range else { return None };
            response.revision = found.kvs.first().map_or(0, |kv| kv.mod_revision);
        }
        Some(response)
    }
}

/// Returns the revision in the header of a response.
pub(crate) fn header_revision(mut header: &[u8]) -> i64 {
    while let Some((number, value)) = field(&mut header) {
        if let (3, Value::Number(revision)) = (number, value) {
            return revision as i64;
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use mainstay_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn a_response_has_the_revision_of_the_write_or_of_the_object() {
        let header = Some(pb::ResponseHeader { revision: 300, raft_term: 2, ..Default::default() });
        let applied = pb::TxnResponse { header, succeeded: true, responses: vec![] };
        let response = Response::read(&applied.encode_to_vec()).expect("a complete response");
        assert_eq!((response.succeeded, response.revision), (true, 300));

        let found = KeyValue { key: "a".into(), mod_revision: 7, ..Default::default() };
        let found = pb::RangeResponse { kvs: vec![found], ..Default::default() };
        let response = Some(response_op::Response::ResponseRange(found));
        let responses = vec![pb::ResponseOp { response }];
        let rejected = pb::TxnResponse { succeeded: false, responses, ..applied };
        let response = Response::read(&rejected.encode_to_vec()).expect("a complete response");
        assert_eq!((response.succeeded, response.revision), (false, 7));
    }
}
