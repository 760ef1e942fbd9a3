//! The results of lease commands. In etcd's client, these are structs that embed the header, so in
//! JSON, the fields of the header are beside the others, and zeros are printed. The protobuf format
//! only contains the header.

use mainstay_proto::etcdserverpb::{
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse,
    LeaseTimeToLiveResponse, ResponseHeader,
};
use serde_json::Value;

use super::{Lines, Object, Printable, Style, encoded};

/// Starts a JSON object with the header's fields at the top level, as etcdctl prints lease results.
fn flat(header: Option<&ResponseHeader>) -> Object {
    Object::default().flat_header(header.unwrap_or(&ResponseHeader::default()))
}

/// Encodes only the header, which is all that etcdctl's protobuf format has for a lease result.
fn header_bytes(header: Option<&ResponseHeader>) -> Result<Vec<u8>, String> {
    encoded(header.unwrap_or(&ResponseHeader::default()))
}

fn put_id(lines: &mut Lines, id: i64, style: &Style) {
    if style.hex {
        lines.put("ID", format!("{id:016x}"));
    } else {
        lines.put("ID", id);
    }
}

impl Printable for LeaseGrantResponse {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        format!("lease {:016x} granted with TTL({}s)\n", self.id, self.ttl).into_bytes()
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines.header(self.header.as_ref(), style);
        put_id(&mut lines, self.id, style);
        lines.put("TTL", self.ttl);
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        flat(self.header.as_ref())
            .always("ID", self.id)
            .always("TTL", self.ttl)
            .always("Error", self.error.as_str())
            .done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        header_bytes(self.header.as_ref())
    }
}

pub struct Revoked {
    pub id: i64,
    pub response: LeaseRevokeResponse,
}

impl Printable for Revoked {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        format!("lease {:016x} revoked\n", self.id).into_bytes()
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines.header(self.response.header.as_ref(), style);
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        Object::default().header(self.response.header.as_ref()).done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        Err("marshal unsupported for type *clientv3.LeaseRevokeResponse".to_owned())
    }
}

pub struct TimeToLive {
    pub response: LeaseTimeToLiveResponse,
    /// Whether the lease's keys were requested.
    pub with_keys: bool,
}

impl Printable for TimeToLive {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        let Self { response, with_keys } = self;
        if response.granted_ttl == 0 && response.ttl == -1 {
            return format!("lease {:016x} already expired\n", response.id).into_bytes();
        }
        let mut line = format!(
            "lease {:016x} granted with TTL({}s), remaining({}s)",
            response.id, response.granted_ttl, response.ttl
        )
        .into_bytes();
        if *with_keys {
            line.extend_from_slice(b", attached keys([");
            line.extend(response.keys.join(&b' '));
            line.extend_from_slice(b"])");
        }
        line.push(b'\n');
        line
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let response = &self.response;
        let mut lines = Lines::default();
        lines.header(response.header.as_ref(), style);
        put_id(&mut lines, response.id, style);
        lines.put("TTL", response.ttl).put("GrantedTTL", response.granted_ttl);
        for key in &response.keys {
            lines.put("Key", super::quote(key));
        }
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        let response = &self.response;
        let keys: Vec<Value> = response.keys.iter().map(|key| super::base64(key).into()).collect();
        flat(response.header.as_ref())
            .always("id", response.id)
            .always("ttl", response.ttl)
            .always("granted-ttl", response.granted_ttl)
            .always("keys", if keys.is_empty() { Value::Null } else { keys.into() })
            .done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        header_bytes(self.response.header.as_ref())
    }
}

impl Printable for LeaseLeasesResponse {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        let mut lines = format!("found {} leases\n", self.leases.len());
        for lease in &self.leases {
            lines.push_str(&format!("{:016x}\n", lease.id));
        }
        lines.into_bytes()
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines.header(self.header.as_ref(), style);
        for lease in &self.leases {
            put_id(&mut lines, lease.id, style);
        }
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        let one = |id: i64| Object::default().always("id", id).done();
        let leases: Vec<Value> = self.leases.iter().map(|lease| one(lease.id)).collect();
        flat(self.header.as_ref()).always("leases", leases).done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        header_bytes(self.header.as_ref())
    }
}

impl Printable for LeaseKeepAliveResponse {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        format!("lease {:016x} keepalived with TTL({})\n", self.id, self.ttl).into_bytes()
    }

    fn fields(&self, style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines.header(self.header.as_ref(), style);
        put_id(&mut lines, self.id, style);
        lines.put("TTL", self.ttl);
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        flat(self.header.as_ref()).always("ID", self.id).always("TTL", self.ttl).done()
    }

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        header_bytes(self.header.as_ref())
    }
}
