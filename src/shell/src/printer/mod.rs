//! Formats results in the five formats of `--write-out`.
//!
//! Each result implements [`Printable`] with these formats:
//! - `simple` for humans;
//! - `fields` with one `"Name" : value` per line;
//! - `json` in one line, with bytes in base64 and without zeros;
//! - `protobuf` with the message;
//! - `table`.
//!
//! If a result does not support the format, the error comes only when it is printed, as in etcdctl.
//! The request was already executed then.

pub mod auth;
pub mod cluster;
pub mod endpoint;
pub mod kv;
pub mod lease;
mod upgrade;
pub mod watch;

use mainstay_proto::etcdserverpb::ResponseHeader;
use mainstay_proto::mvccpb::KeyValue;
use prost::Message;
use serde_json::{Map, Value};

use super::failure::{Failure, Outcome, exit};
use super::text::{base64, hex, quote};

/// An output format, as chosen with `--write-out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
    Table,
}

impl Format {
    pub fn of(name: &str) -> Option<Self> {
        Some(match name {
            "simple" => Self::Simple,
            "fields" => Self::Fields,
            "json" => Self::Json,
            "protobuf" => Self::Protobuf,
            "table" => Self::Table,
            _ => return None,
        })
    }
}

/// The output settings.
#[derive(Clone, Copy, Debug)]
pub struct Style {
    pub format: Format,
    pub hex: bool,
}

/// A result that can be printed, with one method for each output format. A method returns `None` or
/// an error if the result does not support its format.
pub trait Printable {
    fn simple(&self, style: &Style) -> Vec<u8>;

    fn fields(&self, _style: &Style) -> Option<String> {
        None
    }

    fn json(&self, style: &Style) -> Value;

    fn protobuf(&self) -> Result<Vec<u8>, String> {
        Err("protobuf not supported as output format".to_owned())
    }

    fn table(&self) -> Option<String> {
        None
    }
}

/// Renders a response in the chosen format. Fails if the response does not support that format.
pub fn render(response: &(impl Printable + ?Sized), style: &Style) -> Outcome<Vec<u8>> {
    let missing = |name: &str| {
        Failure::new(exit::BAD_FEATURE, format!("{name} not supported as output format"))
    };
    match style.format {
        Format::Simple => Ok(response.simple(style)),
        Format::Fields => {
            response.fields(style).map(String::into_bytes).ok_or_else(|| missing("fields"))
        }
        Format::Table => response.table().map(String::into_bytes).ok_or_else(|| missing("table")),
        Format::Protobuf => {
            response.protobuf().map_err(|text| Failure::new(exit::BAD_FEATURE, text))
        }
        Format::Json => Ok(json_line(&response.json(style)).into_bytes()),
    }
}

/// Returns one line of JSON with the escapes of Go's encoder.
fn json_line(value: &Value) -> String {
    // These characters only occur in strings, so they can be replaced in the whole line.
    let mut line = value
        .to_string()
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
        .replace('\u{2028}', "\\u2028")
        .replace('\u{2029}', "\\u2029");
    line.push('\n');
    line
}

fn encoded(message: &impl Message) -> Result<Vec<u8>, String> {
    Ok(message.encode_to_vec())
}

/// A JSON object that leaves out zeros and empty values, like Go's `omitempty`.
#[derive(Default)]
pub struct Object(Map<String, Value>);

impl Object {
    /// Adds a field even if its value is zero or empty.
    pub fn always(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.0.insert(name.to_owned(), value.into());
        self
    }

    fn number<N: Into<Value> + Default + PartialEq>(self, name: &str, value: N) -> Self {
        if value == N::default() { self } else { self.always(name, value) }
    }

    fn flag(self, name: &str, value: bool) -> Self {
        if value { self.always(name, true) } else { self }
    }

    fn text(self, name: &str, value: &str) -> Self {
        if value.is_empty() { self } else { self.always(name, value) }
    }

    fn bytes(self, name: &str, value: &[u8]) -> Self {
        if value.is_empty() { self } else { self.always(name, base64(value)) }
    }

    fn list(self, name: &str, values: Vec<Value>) -> Self {
        if values.is_empty() { self } else { self.always(name, values) }
    }

    fn maybe(self, name: &str, value: Option<Value>) -> Self {
        match value {
            Some(value) => self.always(name, value),
            None => self,
        }
    }

    fn header(self, header: Option<&ResponseHeader>) -> Self {
        self.maybe("header", header.map(|header| Object::default().flat_header(header).done()))
    }

    /// Adds the header's fields to this object itself, instead of nesting them under `header`.
    fn flat_header(self, header: &ResponseHeader) -> Self {
        self.number("cluster_id", header.cluster_id)
            .number("member_id", header.member_id)
            .number("revision", header.revision)
            .number("raft_term", header.raft_term)
    }

    pub fn done(self) -> Value {
        Value::Object(self.0)
    }
}

fn json_of_kv(kv: &KeyValue) -> Value {
    Object::default()
        .bytes("key", &kv.key)
        .number("create_revision", kv.create_revision)
        .number("mod_revision", kv.mod_revision)
        .number("version", kv.version)
        .bytes("value", &kv.value)
        .number("lease", kv.lease)
        .done()
}

/// The lines of the `fields` format.
#[derive(Default)]
pub struct Lines(pub String);

impl Lines {
    pub fn put(&mut self, name: &str, value: impl std::fmt::Display) -> &mut Self {
        self.0.push_str(&format!("\"{name}\" : {value}\n"));
        self
    }

    fn blank(&mut self) -> &mut Self {
        self.0.push('\n');
        self
    }

    fn header(&mut self, header: Option<&ResponseHeader>, style: &Style) -> &mut Self {
        let none = ResponseHeader::default();
        let header = header.unwrap_or(&none);
        if style.hex {
            self.put("ClusterID", format!("{:x}", header.cluster_id));
            self.put("MemberID", format!("{:x}", header.member_id));
        } else {
            self.put("ClusterID", header.cluster_id).put("MemberID", header.member_id);
        }
        // Responses about members and endpoints have no revision.
        if header.revision > 0 {
            self.put("Revision", header.revision);
        }
        self.put("RaftTerm", header.raft_term)
    }

    /// Adds the fields of a key-value pair. `prefix` goes before each field name, as in `PrevKey`.
    fn kv(&mut self, prefix: &str, kv: &KeyValue, style: &Style) -> &mut Self {
        let name = |field: &str| format!("{prefix}{field}");
        self.put(&name("Key"), quote(&kv.key))
            .put(&name("CreateRevision"), kv.create_revision)
            .put(&name("ModRevision"), kv.mod_revision)
            .put(&name("Version"), kv.version)
            .put(&name("Value"), quote(&kv.value));
        if style.hex {
            self.put(&name("Lease"), format!("{:016x}", kv.lease))
        } else {
            self.put(&name("Lease"), kv.lease)
        }
    }
}

/// Returns a key or value in the `simple` format.
fn plain(bytes: &[u8], style: &Style) -> Vec<u8> {
    let mut line = if style.hex { hex(bytes).into_bytes() } else { bytes.to_vec() };
    line.push(b'\n');
    line
}

/// Returns a key and its value on separate lines.
fn plain_kv(kv: &KeyValue, style: &Style) -> Vec<u8> {
    let mut lines = plain(&kv.key, style);
    lines.extend(plain(&kv.value, style));
    lines
}

#[cfg(test)]
mod tests;
