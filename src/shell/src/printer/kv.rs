//! The results of reads, writes, deletes and transactions.

use mainstay_proto::etcdserverpb::response_op::Response;
use mainstay_proto::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeResponse, ResponseOp, TxnResponse,
};
use serde_json::Value;

use super::{Lines, Object, Printable, Style, encoded, json_of_kv, plain, plain_kv};

impl Printable for RangeResponse {
    fn simple(&self, style: &Style) -> Vec<u8> {
        self.kvs.iter().flat_map(|kv| plain_kv(kv, style)).collect()
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines.header(self.header.as_ref(), style);
        for kv in &self.kvs {
            lines.kv("", kv, style);
        }
        lines.put("More", self.more).put("Count", self.count);
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        Object::default()
            .header(self.header.as_ref())
            .list("kvs", self.kvs.iter().map(json_of_kv).collect())
            .flag("more", self.more)
            .number("count", self.count)
            .done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(self)
    }
}

/// The result of a read that only prints the values.
pub struct ValuesOnly(pub RangeResponse);

impl Printable for ValuesOnly {
    fn simple(&self, style: &Style) -> Vec<u8> {
        self.0.kvs.iter().flat_map(|kv| plain(&kv.value, style)).collect()
    }

    // NB: Only here to satisfy the trait. `--print-value-only` rejects all formats but `simple`.
    fn json(&self, style: &Style) -> Value {
        self.0.json(style)
    }
}

impl Printable for PutResponse {
    fn simple(&self, style: &Style) -> Vec<u8> {
        let mut lines = b"OK\n".to_vec();
        if let Some(kv) = &self.prev_kv {
            lines.extend(plain_kv(kv, style));
        }
        lines
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines.header(self.header.as_ref(), style);
        if let Some(kv) = &self.prev_kv {
            lines.kv("Prev", kv, style);
        }
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        Object::default()
            .header(self.header.as_ref())
            .maybe("prev_kv", self.prev_kv.as_ref().map(json_of_kv))
            .done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(self)
    }
}

impl Printable for DeleteRangeResponse {
    fn simple(&self, style: &Style) -> Vec<u8> {
        let mut lines = format!("{}\n", self.deleted).into_bytes();
        lines.extend(self.prev_kvs.iter().flat_map(|kv| plain_kv(kv, style)));
        lines
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines.header(self.header.as_ref(), style).put("Deleted", self.deleted);
        for kv in &self.prev_kvs {
            lines.kv("Prev", kv, style);
        }
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        Object::default()
            .header(self.header.as_ref())
            .number("deleted", self.deleted)
            .list("prev_kvs", self.prev_kvs.iter().map(json_of_kv).collect())
            .done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(self)
    }
}

impl Printable for TxnResponse {
    fn simple(&self, style: &Style) -> Vec<u8> {
        let mut lines = if self.succeeded { b"SUCCESS\n".to_vec() } else { b"FAILURE\n".to_vec() };
        for op in &self.responses {
            lines.push(b'\n');
            if let Some(response) = inner(op) {
                lines.extend(response.simple(style));
            }
        }
        lines
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines.header(self.header.as_ref(), style).put("Succeeded", self.succeeded);
        for op in &self.responses {
            lines.0.push_str(
                &inner(op).and_then(|response| response.fields(style)).unwrap_or_default(),
            );
        }
        Some(lines.0)
    }

    fn json(&self, style: &Style) -> Value {
        let op = |op: &ResponseOp| {
            let name = match op.response {
                Some(Response::ResponseRange(_)) => "response_range",
                Some(Response::ResponsePut(_)) => "response_put",
                Some(Response::ResponseDeleteRange(_)) => "response_delete_range",
                Some(Response::ResponseTxn(_)) => "response_txn",
                None => "",
            };
            // Nest the result under `Response`, because Go's JSON encoder exposes the oneof's
            // wrapper.
            let inside = inner(op).map_or(Value::Null, |response| {
                Object::default().always(name, response.json(style)).done()
            });
            Object::default().always("Response", inside).done()
        };
        Object::default()
            .header(self.header.as_ref())
            .flag("succeeded", self.succeeded)
            .list("responses", self.responses.iter().map(op).collect())
            .done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        encoded(self)
    }
}

/// Returns the response to one operation of a transaction, whatever its type.
fn inner(op: &ResponseOp) -> Option<&dyn Printable> {
    Some(match op.response.as_ref()? {
        Response::ResponseRange(response) => response,
        Response::ResponsePut(response) => response,
        Response::ResponseDeleteRange(response) => response,
        Response::ResponseTxn(response) => response,
    })
}
