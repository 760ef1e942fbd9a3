//! Finds the fields that decoding has dropped, because this release does not declare them.

use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{Kind, MessageDescriptor};

/// Describes the first unknown field in `stored`, at any depth. `decoded` is the result of decoding
/// `stored`, and `name` is the full name of its type.
///
/// Encoding is canonical, so an unknown field makes `stored` longer than the encoding of `decoded`.
/// Only then does this function read the bytes again.
///
/// # Panics
/// If no message has this name.
pub fn unknown_field(name: &str, decoded: &impl Message, stored: &[u8]) -> Option<String> {
    if decoded.encoded_len() == stored.len() {
        return None;
    }
    let message = crate::descriptors().get_message_by_name(name).expect("the message is declared");
    search(&message, stored)
}

/// The bytes were decoded before. So they are well-formed, and their depth is limited.
fn search(message: &MessageDescriptor, mut bytes: &[u8]) -> Option<String> {
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).ok()?;
        let Some(field) = message.get_field(number) else {
            return Some(format!("field {number} of {}", message.full_name()));
        };
        if let (Kind::Message(inner), WireType::LengthDelimited) = (field.kind(), wire_type) {
            let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
            let (nested, rest) = bytes.split_at_checked(length)?;
            if let Some(found) = search(&inner, nested) {
                return Some(found);
            }
            bytes = rest;
        } else {
            skip_field(wire_type, number, &mut bytes, DecodeContext::default()).ok()?;
        }
    }
    None
}
