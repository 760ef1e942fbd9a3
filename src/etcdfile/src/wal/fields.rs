//! Reads protobuf fields strictly: in ascending order, each at most once, and no unknown ones.
//!
//! The usual decoder ignores unknown fields. It would read a damaged record as a valid one of
//! another type.

use prost::encoding::encode_varint;

/// The fields of a message that are not read yet. Each method returns `None` if the next field is
/// invalid.
pub(super) struct Fields<'a>(&'a [u8]);

const VARINT: u64 = 0;
const LENGTH_DELIMITED: u64 = 2;

/// Converts a zero-based index to a protobuf field number.
pub(super) fn number(place: usize) -> u64 {
    place as u64 + 1
}

impl<'a> Fields<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Reads the varint field `field`. Returns 0 if it is absent, and `None` if it is malformed.
    pub(super) fn number(&mut self, field: u64) -> Option<u64> {
        if self.skip_tag(field, VARINT)? { self.varint() } else { Some(0) }
    }

    /// Reads the bytes field `field`. Returns `Some(None)` if it is absent, and `None` if it is
    /// malformed.
    pub(super) fn bytes(&mut self, field: u64) -> Option<Option<&'a [u8]>> {
        if !self.skip_tag(field, LENGTH_DELIMITED)? {
            return Some(None);
        }
        let len = usize::try_from(self.varint()?).ok()?;
        let (bytes, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(Some(bytes))
    }

    /// Checks that there are no more fields.
    pub(super) fn end(&self) -> Option<()> {
        self.0.is_empty().then_some(())
    }

    /// Consumes the next tag if it belongs to `field`, and returns whether it did. Returns `None`
    /// if the tag is malformed, or if the field's wire type is not `kind`.
    fn skip_tag(&mut self, field: u64, kind: u64) -> Option<bool> {
        let mut ahead = Self(self.0);
        if ahead.0.is_empty() {
            return Some(false);
        }
        let tag = ahead.varint()?;
        if tag >> 3 != field {
            return Some(false);
        }
        self.0 = ahead.0;
        (tag & 7 == kind).then_some(true)
    }

    fn varint(&mut self) -> Option<u64> {
        let mut value = 0_u64;
        for place in 0..10 {
            let (byte, rest) = self.0.split_first()?;
            self.0 = rest;
            let bits = u64::from(byte & 0x7f);
            if place == 9 && bits > 1 {
                return None;
            }
            value |= bits << (7 * place);
            if byte & 0x80 == 0 {
                // Reject an overlong encoding, which ends in a zero byte.
                return (place == 0 || *byte != 0).then_some(value);
            }
        }
        None
    }
}

pub(super) fn put_number(message: &mut Vec<u8>, field: u64, value: u64) {
    encode_varint(field << 3 | VARINT, message);
    encode_varint(value, message);
}

pub(super) fn put_bytes(message: &mut Vec<u8>, field: u64, value: &[u8]) {
    encode_varint(field << 3 | LENGTH_DELIMITED, message);
    encode_varint(value.len() as u64, message);
    message.extend_from_slice(value);
}
