//! Sends the operations of a history as JSON to the gateway, and converts the replies.
//!
//! The JSON mapping is written by hand so that it can't share a bug with the server's.

use anyhow::{Context, Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use checker::blob::Blob;
use checker::op::{self, Operation, Reply};
use harness::Channel;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tonic::{Code, Status};
use tower_service::Service;

/// Sends an operation on keys and returns the reply.
pub(crate) async fn ask(channel: Channel, operation: &Operation) -> Result<Reply, Status> {
    let (kind, request) = request(operation);
    let response = post(channel, kind, &request).await;
    let (success, body) = response.map_err(|error| Status::unavailable(error.to_string()))?;
    if !success {
        let code = body["code"].as_i64().and_then(|code| i32::try_from(code).ok());
        let message = body["message"].as_str().unwrap_or_default();
        return Err(Status::new(code.map_or(Code::Unknown, Code::from), message));
    }
    Ok(reply(kind, &body).unwrap_or_else(|error| panic!("the gateway returns {body}: {error}")))
}

async fn post(mut channel: Channel, kind: &str, body: &Value) -> Result<(bool, Value)> {
    let request = http::Request::post(format!("/v3/kv/{}", kind.replace('_', "")));
    let request = request.body(tonic::body::Body::new(body.to_string()))?;
    std::future::poll_fn(|context| channel.poll_ready(context)).await?;
    let (head, body) = channel.call(request).await?.into_parts();
    Ok((head.status.is_success(), serde_json::from_slice(&body.collect().await?.to_bytes())?))
}

fn request(operation: &Operation) -> (&'static str, Value) {
    let text = |blob: &Blob| BASE64_STANDARD.encode(&**blob);
    let branch = |operations: &[Operation]| -> Value {
        let requests = operations.iter().map(request);
        requests.map(|(kind, body)| json!({ format!("request_{kind}"): body })).collect()
    };
    let compare = |compare: &op::Compare| match (text(&compare.key), &compare.target) {
        (key, op::Target::Mod(at)) => json!({"key": key, "target": "MOD", "mod_revision": at}),
        (key, op::Target::Value(is)) => json!({"key": key, "target": "VALUE", "value": text(is)}),
        (_, other) => unreachable!("no workload compares {other:?}"),
    };
    match operation {
        Operation::Put(op::Put { key, value, prev_kv, .. }) => {
            ("put", json!({"key": text(key), "value": text(value), "prev_kv": prev_kv}))
        }
        Operation::Range(op::Range { key, range_end, serializable, .. }) => (
            "range",
            json!({"key": text(key), "range_end": text(range_end), "serializable": serializable}),
        ),
        Operation::DeleteRange(op::DeleteRange { key, range_end, prev_kv }) => (
            "delete_range",
            json!({"key": text(key), "range_end": text(range_end), "prev_kv": prev_kv}),
        ),
        Operation::Txn(txn) => {
            let compare: Value = txn.compare.iter().map(compare).collect();
            let success = branch(&txn.success);
            let failure = branch(&txn.failure);
            ("txn", json!({"compare": compare, "success": success, "failure": failure}))
        }
        Operation::Compact(compact) => ("compaction", json!(compact)),
        other => unreachable!("no workload sends {other:?} to the gateway"),
    }
}

fn reply(kind: &str, body: &Value) -> Result<Reply> {
    let header = op::Header {
        revision: number(&body["header"]["revision"])?,
        member: number(&body["header"]["member_id"])?,
        term: number(&body["header"]["raft_term"])?,
    };
    let list = |name: &str| body[name].as_array().into_iter().flatten();
    let kvs = |name| list(name).map(key_value).collect::<Result<_>>();
    let inner = |response: &Value| {
        let field = response.as_object().and_then(|fields| fields.iter().next());
        let (name, body) = field.context("a response is empty")?;
        reply(name.trim_start_matches("response_"), body)
    };
    Ok(match kind {
        "put" => Reply::Put(op::PutReply {
            header,
            prev_kv: body.get("prev_kv").map(key_value).transpose()?,
        }),
        "range" => Reply::Range(op::RangeReply {
            header,
            kvs: kvs("kvs")?,
            more: body["more"] == true,
            count: number(&body["count"])?,
        }),
        "delete_range" => Reply::DeleteRange(op::DeleteRangeReply {
            header,
            deleted: number(&body["deleted"])?,
            prev_kvs: kvs("prev_kvs")?,
        }),
        "txn" => Reply::Txn(op::TxnReply {
            header,
            succeeded: body["succeeded"] == true,
            responses: list("responses").map(inner).collect::<Result<_>>()?,
        }),
        "compaction" => Reply::Compact(op::PlainReply { header }),
        other => bail!("{other} is no kind of response"),
    })
}

fn key_value(kv: &Value) -> Result<op::KeyValue> {
    let blob = |name: &str| BASE64_STANDARD.decode(kv[name].as_str().unwrap_or("")).map(Blob::new);
    Ok(op::KeyValue {
        key: blob("key")?,
        value: blob("value")?,
        create_revision: number(&kv["create_revision"])?,
        mod_revision: number(&kv["mod_revision"])?,
        version: number(&kv["version"])?,
        lease: number(&kv["lease"])?,
    })
}

/// Parses an integer field, which the gateway encodes as a string and omits if it is zero.
fn number<T: std::str::FromStr>(value: &Value) -> Result<T, T::Err> {
    value.as_str().unwrap_or("0").parse()
}
