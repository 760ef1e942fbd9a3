//! Writes an encoded message as JSON, while its bytes arrive.
//!
//! A range response can have many megabytes, and a watcher may not read its events. Translating a
//! whole message at once would delay all other requests, and the text would stay in memory until
//! the client reads it. A [`Writer`] keeps only its position in the message, so the JSON gateway
//! translates only as much as the client reads.
//!
//! The JSON has protobuf's standard form. 64-bit integers are strings, bytes are base64, and zeros
//! are left out.
//!
//! Invariants:
//! - The encoding is canonical, as all services write it: the fields come in the order of their
//!   numbers, each of them once. Another message is an error.
//! - A piece of text has at least [`PIECE_BYTES`], except for the last one of a message. So a small
//!   message is one piece.

use std::collections::VecDeque;
use std::io::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, Bytes};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

/// The target size of one chunk of JSON output. A connection buffers several chunks before it
/// writes to its socket, and keeps them while the client does not read.
pub(super) const PIECE_BYTES: usize = 8 << 10;

/// The maximum size of two varints: a field's tag, and the value or length that follows it.
const FIELD_HEAD_BYTES: usize = 20;

/// Converts a complete protobuf message of the type `kind` to JSON.
pub(super) fn write_json(kind: MessageDescriptor, message: Bytes) -> Result<Vec<u8>, Status> {
    let mut json = Vec::new();
    let mut piece = Vec::new();
    let mut writer = Writer::new(kind, message.len(), &mut piece);
    let mut arrived = Arrived::default();
    arrived.push(message);
    loop {
        let is_last = writer.write(&mut arrived, &mut piece)?;
        if !is_last && piece.len() < PIECE_BYTES {
            return Err(broken("it ends early"));
        }
        json.append(&mut piece);
        if is_last {
            return Ok(json);
        }
    }
}

/// A queue of protobuf bytes that have been received but not yet translated to JSON.
#[derive(Clone, Default)]
pub(super) struct Arrived {
    pieces: VecDeque<Bytes>,
    bytes: usize,
}

impl Arrived {
    pub(super) fn push(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.bytes += piece.len();
            self.pieces.push_back(piece);
        }
    }

    /// Moves the first `count` bytes to a new queue, without a copy.
    pub(super) fn split_to(&mut self, count: usize) -> Self {
        let mut front = Self::default();
        while front.bytes < count {
            let piece = self.pieces.front().expect("the bytes have arrived");
            let piece = piece.slice(..piece.len().min(count - front.bytes));
            self.advance(piece.len());
            front.push(piece);
        }
        front
    }
}

impl Buf for Arrived {
    fn remaining(&self) -> usize {
        self.bytes
    }

    fn chunk(&self) -> &[u8] {
        self.pieces.front().map_or(&[], |piece| piece)
    }

    fn advance(&mut self, mut count: usize) {
        self.bytes -= count;
        while let Some(piece) = self.pieces.front_mut() {
            if count < piece.len() {
                piece.advance(count);
                return;
            }
            count -= piece.len();
            self.pieces.pop_front();
        }
    }
}

/// An incremental protobuf-to-JSON translator for one message.
#[derive(Clone)]
pub(super) struct Writer {
    /// The stack of nested messages that are being written, outermost first.
    open: Vec<Open>,
    /// The field value that is partly written, if any.
    value: Option<Value>,
}

/// A message whose JSON object has been opened but not yet closed.
#[derive(Clone)]
struct Open {
    kind: MessageDescriptor,
    /// How many of the message's bytes are still to be read.
    left: usize,
    /// The field number that was written last, or 0.
    last: u32,
    /// Whether field `last` is repeated, so that its JSON array is still open.
    in_list: bool,
}

/// A length-delimited value that is being written: bytes, a string or a packed list.
#[derive(Clone)]
struct Value {
    kind: Kind,
    /// How many of the value's bytes are still to be read.
    left: usize,
}

/// Returns the error for bytes that are not a canonical message of the expected type.
fn broken(reason: impl std::fmt::Display) -> Status {
    Status::internal(format!("the response cannot be decoded: {reason}"))
}

impl Writer {
    /// Starts translating a message whose encoded length is `bytes`, and writes the opening brace.
    pub(super) fn new(kind: MessageDescriptor, bytes: usize, into: &mut Vec<u8>) -> Self {
        into.push(b'{');
        let open = Open { kind, left: bytes, last: 0, in_list: false };
        Self { open: vec![open], value: None }
    }

    /// Returns how many bytes of the encoded message are still to be translated.
    pub(super) fn bytes_left(&self) -> usize {
        let of_messages: usize = self.open.iter().map(|message| message.left).sum();
        of_messages + self.value.as_ref().map_or(0, |value| value.left)
    }

    /// Translates until `into` reaches `PIECE_BYTES` or `from` runs out. Returns `true` at the end
    /// of the message.
    pub(super) fn write(&mut self, from: &mut Arrived, into: &mut Vec<u8>) -> Result<bool, Status> {
        while into.len() < PIECE_BYTES {
            if let Some(value) = &mut self.value {
                let is_complete = value.write(from, into)?;
                if !is_complete {
                    return Ok(false);
                }
                self.value = None;
                continue;
            }
            let Some(message) = self.open.last_mut() else { return Ok(true) };
            if message.left == 0 {
                message.end_list(into);
                into.push(b'}');
                self.open.pop();
            } else if from.remaining() < message.left.min(FIELD_HEAD_BYTES) {
                return Ok(false);
            } else {
                self.begin_field(from, into)?;
            }
        }
        Ok(self.open.is_empty())
    }

    /// Reads the next field's tag, and writes its name. A varint is written at once. For other
    /// values, this sets up `self.open` or `self.value`, and `write` continues from there.
    fn begin_field(&mut self, from: &mut Arrived, into: &mut Vec<u8>) -> Result<(), Status> {
        let message = self.open.last_mut().expect("the caller has a message");
        let before = from.remaining();
        let (number, wire_type) = decode_key(from).map_err(broken)?;
        let field = message.kind.get_field(number).ok_or_else(|| broken("an unknown field"))?;
        let content = decode_varint(from).map_err(broken)?;
        let length = match wire_type {
            WireType::Varint => 0,
            WireType::LengthDelimited => usize::try_from(content).map_err(broken)?,
            _ => return Err(broken("a number of a fixed length")),
        };
        let left = message.left.checked_sub(before - from.remaining());
        let left = left.and_then(|left| left.checked_sub(length));
        message.left = left.ok_or_else(|| broken("a field is longer than its message"))?;

        let kind = field.kind();
        let is_message = matches!(kind, Kind::Message(_));
        // Protobuf's JSON omits fields with default values.
        if content == 0 && !is_message && !field.is_list() && !field.supports_presence() {
            return Ok(());
        }
        message.write_name(&field, into)?;
        match (wire_type, kind) {
            (WireType::Varint, kind) => write_number(&kind, content, into)?,
            (_, Kind::Message(kind)) => {
                into.push(b'{');
                self.open.push(Open { kind, left: length, last: 0, in_list: false });
            }
            (_, kind) => {
                if kind == Kind::Bytes {
                    into.push(b'"');
                }
                self.value = Some(Value { kind, left: length });
            }
        }
        Ok(())
    }
}

impl Open {
    /// Writes what precedes a value: the field's name, or just a comma within a repeated field.
    fn write_name(&mut self, field: &FieldDescriptor, into: &mut Vec<u8>) -> Result<(), Status> {
        let number = field.number();
        if self.in_list && self.last == number {
            into.push(b',');
            return Ok(());
        }
        if number <= self.last {
            return Err(broken("the fields are not in order"));
        }
        self.end_list(into);
        if self.last > 0 {
            into.push(b',');
        }
        self.last = number;
        self.in_list = field.is_list();
        let bracket = if self.in_list { "[" } else { "" };
        write!(into, "\"{}\":{bracket}", field.name()).expect("memory accepts all bytes");
        Ok(())
    }

    fn end_list(&mut self, into: &mut Vec<u8>) {
        if self.in_list {
            self.in_list = false;
            into.push(b']');
        }
    }
}

impl Value {
    /// Continues to write the value. Returns `false` if `into` reaches `PIECE_BYTES` or `from` runs
    /// out first.
    fn write(&mut self, from: &mut Arrived, into: &mut Vec<u8>) -> Result<bool, Status> {
        if self.kind == Kind::Bytes {
            return Ok(self.write_base64(from, into));
        }
        if from.remaining() < self.left {
            return Ok(false);
        }
        let mut bytes = from.copy_to_bytes(self.left);
        if self.kind == Kind::String {
            let text = std::str::from_utf8(&bytes).map_err(broken)?;
            serde_json::to_writer(into, text).expect("memory accepts all bytes");
            return Ok(true);
        }
        // What remains is a packed repeated field: varints without tags.
        while bytes.has_remaining() {
            write_number(&self.kind, decode_varint(&mut bytes).map_err(broken)?, into)?;
            if bytes.has_remaining() {
                into.push(b',');
            }
        }
        Ok(true)
    }

    /// Writes the remaining bytes as base64, and then the closing quote. Returns `false` if `into`
    /// reaches `PIECE_BYTES` or `from` runs out first.
    fn write_base64(&mut self, from: &mut Arrived, into: &mut Vec<u8>) -> bool {
        while self.left > 0 {
            // Encode multiples of three bytes, so that base64 padding appears only at the end.
            let group = self.left.min(3);
            if into.len() >= PIECE_BYTES || from.remaining() < group {
                return false;
            }
            let most = self.left.min((PIECE_BYTES - into.len()).div_ceil(4) * 3);
            let here = from.chunk().len().min(most);
            let count = if here == self.left { here } else { here - here % 3 };
            if count == 0 {
                // The next group spans several input buffers, so it must be copied.
                append_base64(&from.copy_to_bytes(group), into);
                self.left -= group;
            } else {
                append_base64(&from.chunk()[..count], into);
                from.advance(count);
                self.left -= count;
            }
        }
        into.push(b'"');
        true
    }
}

fn append_base64(bytes: &[u8], into: &mut Vec<u8>) {
    let begin = into.len();
    into.resize(begin + bytes.len().div_ceil(3) * 4, 0);
    BASE64_STANDARD.encode_slice(bytes, &mut into[begin..]).expect("the text has this length");
}

/// Writes a varint as the integer, bool or enum that `kind` says it is.
fn write_number(kind: &Kind, number: u64, into: &mut Vec<u8>) -> Result<(), Status> {
    let small = || i32::try_from(number.cast_signed()).map_err(broken);
    let written = match kind {
        Kind::Bool => write!(into, "{}", number != 0),
        Kind::Int64 => write!(into, "\"{}\"", number.cast_signed()),
        Kind::Uint64 => write!(into, "\"{number}\""),
        Kind::Int32 => write!(into, "{}", small()?),
        Kind::Uint32 => write!(into, "{number}"),
        Kind::Enum(kind) => match kind.get_value(small()?) {
            Some(value) => write!(into, "\"{}\"", value.name()),
            None => write!(into, "{}", small()?),
        },
        _ => return Err(broken("a number of another type")),
    };
    written.expect("memory accepts all bytes");
    Ok(())
}
