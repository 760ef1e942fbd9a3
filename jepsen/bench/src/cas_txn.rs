//! A write as kube-apiserver makes it, and its answer.

use bytes::Bytes;
use mainstay_proto::etcdserverpb::{self as pb, compare, request_op, response_op};
use prost::Message;

use super::wire::{Value, field};

/// Makes a write that applies only if the object still has this revision, or does not exist for revision 0. Otherwise, the
/// answer contains the object. Without a value, the object is deleted.
pub fn guarded(key: Bytes, revision: i64, value: Option<Bytes>) -> pb::TxnRequest {
    let compare = pb::Compare {
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let op = |request| vec![pb::RequestOp { request: Some(request) }];
    let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
    let write = match value {
        Some(value) => {
            request_op::Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
        }
        None => request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key,
            ..Default::default()
        }),
    };
    pb::TxnRequest {
        compare: vec![compare],
        success: op(write),
        failure: op(request_op::Request::RequestRange(get)),
    }
}

/// The answer to such a write.
pub struct Answer {
    /// Whether the write applied.
    pub succeeded: bool,
    /// The revision of the write, or that of the object if the write did not apply.
    pub revision: i64,
}

impl Answer {
    /// Reads it from a `TxnResponse`.
    pub fn read(message: &[u8]) -> Option<Self> {
        let (mut rest, mut answer) = (message, Self { succeeded: false, revision: 0 });
        while let Some((number, value)) = field(&mut rest) {
            match (number, value) {
                (1, Value::Bytes(header)) => answer.revision = header_revision(header),
                (2, Value::Number(succeeded)) => answer.succeeded = succeeded == 1,
                _ => {}
            }
        }
        if !answer.succeeded {
            let response = pb::TxnResponse::decode(message).ok()?.responses.pop()?.response;
            let Some(response_op::Response::ResponseRange(found)) = response else { return None };
            answer.revision = found.kvs.first().map_or(0, |kv| kv.mod_revision);
        }
        Some(answer)
    }
}

/// Returns the revision in the header of an answer.
pub fn header_revision(mut header: &[u8]) -> i64 {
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
    fn an_answer_has_the_revision_of_the_write_or_of_the_object() {
        let header = Some(pb::ResponseHeader { revision: 300, raft_term: 2, ..Default::default() });
        let applied = pb::TxnResponse { header, succeeded: true, responses: vec![] };
        let answer = Answer::read(&applied.encode_to_vec()).expect("a complete answer");
        assert_eq!((answer.succeeded, answer.revision), (true, 300));

        let found = KeyValue { key: "a".into(), mod_revision: 7, ..Default::default() };
        let found = pb::RangeResponse { kvs: vec![found], ..Default::default() };
        let response = Some(response_op::Response::ResponseRange(found));
        let responses = vec![pb::ResponseOp { response }];
        let rejected = pb::TxnResponse { succeeded: false, responses, ..applied };
        let answer = Answer::read(&rejected.encode_to_vec()).expect("a complete answer");
        assert_eq!((answer.succeeded, answer.revision), (false, 7));
    }
}
