//! Unpacks the values that Kubernetes 1.38 has compressed (KEP-6264).
//!
//! A frame has [`MAGIC`], a byte for the algorithm, the CRC-32C of all its other bytes, and a body.
//! An API server reads a value without a frame too, so nothing here compresses.

use std::borrow::Cow;
use std::io::Read;

use flate2::bufread::DeflateDecoder;
use prost::encoding::decode_varint;

use crate::budget::Budget;

pub(super) const MAGIC: &[u8] = b"\0k8s";

/// The body is the value itself.
const STORED: u8 = 0;
/// The body is the value's length as a varint, and a raw DEFLATE stream.
const DEFLATE: u8 = 1;

/// Returns the content of a frame, and any other value as it is.
pub(super) fn unpack<'a>(value: &'a [u8], budget: &Budget) -> Result<Cow<'a, [u8]>, String> {
    let Some(rest) = value.strip_prefix(MAGIC) else { return Ok(value.into()) };
    let Some(([algorithm, checksum @ ..], mut body)) = rest.split_first_chunk::<5>() else {
        return Err("the compressed value ends too early".to_owned());
    };
    let head = &value[..=MAGIC.len()];
    if crc32c::crc32c_append(crc32c::crc32c(head), body) != u32::from_le_bytes(*checksum) {
        return Err("the checksum of the compressed value is wrong".to_owned());
    }
    match *algorithm {
        STORED => return Ok(body.into()),
        DEFLATE => {}
        other => return Err(format!("the compression {other} is unknown")),
    }

    let length = decode_varint(&mut body).map_err(|error| error.to_string())?;
    budget.spend(usize::try_from(length).unwrap_or(usize::MAX)).map_err(|it| it.to_string())?;
    let mut content = Vec::new();
    let mut inflated = DeflateDecoder::new(body).take(length + 1);
    inflated.read_to_end(&mut content).map_err(|error| error.to_string())?;
    if content.len() as u64 != length {
        return Err("the compressed value does not have its stated length".to_owned());
    }
    Ok(content.into())
}
