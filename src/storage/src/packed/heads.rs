//! The *head* of a row is all of it but its value. Old revisions, hashes and compactions need
//! nothing else, so a block compresses only the values.
//!
//! ```text
//!   head     crc │ HEAD │ omitted │ the row without its value
//!   payload  offset of the user key │ shared │ length │ stored bytes │ crc │ omitted │ form │ value
//! ```
//!
//! The numbers but `crc` are varints, and `omitted` is the length of the value. From its user key
//! on, a head has `shared` bytes in common with the head of the row's base, which are not stored.
//! `form` is twice the number of bytes that follow the value in the row, plus 1 if the value is a
//! zstd frame *without its headers*. Values often repeat their keys, so the dictionary is the base
//! followed by the rest of the row.
//!
//! A large row that does not compress stays whole, and a *label* precedes it: the head's `crc`, and
//! the start and the end of the value as varints. This lets us verify its head without its value.

use std::ops::Range;

use prost::encoding::{decode_varint, encode_varint};
use zstd::zstd_safe::MAGICNUMBER;

use super::RowKey;
use super::block::common_prefix;

/// The fifth byte of a head. No row may have it there.
pub const HEAD: u8 = 4;

/// An upper bound on what precedes the row in its head: `crc`, `HEAD` and a varint.
pub(super) const HEAD_PREFIX_BYTES_MAX: usize = 16;

/// The length of the headers that [`StoredValue::append_frame`] restores.
pub(super) const FRAME_HEADERS_BYTES: usize = 16;

/// The bits of a zstd frame's descriptor for a single segment without a checksum (RFC 8878,
/// §3.1.1.1.1). The two bits above give the width of the size that follows.
const SINGLE_SEGMENT: u8 = 0x20;

/// What storage must know about the rows to pack them well.
#[derive(Clone, Copy)]
pub struct RowFormat {
    /// Finds the user key within a row. It only guides the compression, so a wrong result does no
    /// harm.
    pub user_key: fn(&[u8]) -> Option<&[u8]>,
    /// Finds the part of a row that its head omits. It must return `None` if the row is damaged,
    /// because the head gets a checksum of its own.
    pub value: fn(&RowKey, &[u8]) -> Option<Range<usize>>,
}

/// How much of each row a read needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    Whole,
    /// The head is enough. A row without one is returned whole.
    Head,
    /// The bytes before the user key are enough, which saves assembling the head. They have no
    /// checksum of their own. The read may return a head or the whole row instead.
    Front,
}

/// Returns the head of the row `key`, as a read with [`Detail::Head`] would.
pub fn head_of(key: &RowKey, row: &[u8], value: Range<usize>) -> Vec<u8> {
    let mut head = join(&[0; 4], row, value).expect("the value is in the row");
    let crc = crc32c::crc32c_append(crc32c::crc32c(key), &head[4..]);
    head[..4].copy_from_slice(&crc.to_le_bytes());
    head
}

/// Returns a head with the checksum `crc`, or `None` if `value` is no part of `row`.
pub(super) fn join(crc: &[u8], row: &[u8], value: Range<usize>) -> Option<Vec<u8>> {
    let omitted = row.get(value.clone())?.len();
    let mut head = Vec::with_capacity(HEAD_PREFIX_BYTES_MAX + row.len() - omitted);
    begin_head(crc, omitted, &mut head);
    head.extend_from_slice(&row[..value.start]);
    head.extend_from_slice(&row[value.end..]);
    Some(head)
}

/// Appends what precedes the row in its head.
#[inline]
pub(super) fn begin_head(crc: &[u8], omitted: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(crc);
    out.push(HEAD);
    encode_varint(omitted as u64, out);
}

/// Takes the label off a payload. Returns the checksum of the head, and the range of the value.
pub(super) fn take_label<'t>(payload: &mut &'t [u8]) -> Option<(&'t [u8], Range<usize>)> {
    let crc = payload.split_off(..4)?;
    let start = take_len(payload)?;
    let end = take_len(payload)?;
    Some((crc, start..end))
}

/// Returns the header of a frame's last block, which is compressed to `len` bytes (RFC 8878,
/// §3.1.1.2).
fn block_header(len: usize) -> [u8; 3] {
    let [a, b, c, ..] = (len << 3 | 0b101).to_le_bytes();
    [a, b, c]
}

/// Returns a frame without its headers, if [`StoredValue::append_frame`] can restore them.
fn strip_headers(frame: &[u8]) -> Option<&[u8]> {
    // The frame begins with four bytes of magic number, the descriptor, and the size.
    let descriptor = *frame.get(4)?;
    if descriptor & 0x3f != SINGLE_SEGMENT {
        return None;
    }
    let size_bytes: usize = 1 << (descriptor >> 6);
    let (header, block) = frame.get(5 + size_bytes..)?.split_first_chunk::<3>()?;
    (*header == block_header(block.len())).then_some(block)
}

/// A head that is being added to a block. It is empty if the row gets none.
#[derive(Default)]
pub(super) struct NewHead {
    pub bytes: Vec<u8>,
    /// Where the row begins in `bytes`.
    row_at: usize,
    /// Where the user key and the value are in the row.
    key_at: usize,
    pub value: Range<usize>,
}

impl NewHead {
    pub(super) fn of(format: RowFormat, key: &RowKey, row: &[u8]) -> Option<Self> {
        let value = (format.value)(key, row)?;
        let user_key = (format.user_key)(row)?;
        let key_at = user_key.as_ptr().addr().wrapping_sub(row.as_ptr().addr());
        let bytes = head_of(key, row, value.clone());
        let row_at = bytes.len() + value.len() - row.len();
        Some(Self { bytes, row_at, key_at: key_at.min(value.start), value })
    }

    /// Returns the row without its value.
    pub(super) fn rest(&self) -> &[u8] {
        &self.bytes[self.row_at..]
    }

    pub(super) fn append_label(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.bytes[..4]);
        encode_varint(self.value.start as u64, out);
        encode_varint(self.value.end as u64, out);
    }

    /// Returns the payload, given the compressed value.
    pub(super) fn encode(&self, base: Option<&Self>, frame: &[u8]) -> Vec<u8> {
        let (before, after) = self.rest().split_at(self.key_at);
        let shared = base.map_or(0, |base| common_prefix(after, &base.rest()[base.key_at..]));
        let mut out = Vec::with_capacity(self.bytes.len() + frame.len() + 8);
        encode_varint(self.key_at as u64, &mut out);
        encode_varint(shared as u64, &mut out);
        encode_varint((self.rest().len() - shared) as u64, &mut out);
        out.extend_from_slice(before);
        out.extend_from_slice(&after[shared..]);

        let crc = &self.bytes[..4];
        let omitted = &self.bytes[5..self.row_at];
        out.extend_from_slice(crc);
        out.extend_from_slice(omitted);

        let tail = self.rest().len() - self.value.start;
        let bare = strip_headers(frame);
        let form = 2 * tail as u64 + u64::from(bare.is_some());
        encode_varint(form, &mut out);
        out.extend_from_slice(bare.unwrap_or(frame));
        out
    }
}

/// Takes a varint, which nearly always has one byte.
#[inline(always)]
pub(super) fn take_len(bytes: &mut &[u8]) -> Option<usize> {
    match bytes.first()? {
        ..0x80 => bytes.split_off_first().map(|len| usize::from(*len)),
        _ => usize::try_from(decode_varint(bytes).ok()?).ok(),
    }
}

/// What follows the [`StoredHead`] in a payload.
pub(super) struct StoredValue<'t> {
    pub crc: &'t [u8],
    /// The length without compression.
    pub len: usize,
    /// How many bytes of the row follow the value.
    pub tail: usize,
    lacks_headers: bool,
    frame: &'t [u8],
}

impl<'t> StoredValue<'t> {
    #[inline]
    pub(super) fn parse(mut rest: &'t [u8]) -> Option<Self> {
        let crc = rest.split_off(..4)?;
        let len = take_len(&mut rest)?;
        let form = take_len(&mut rest)?;
        Some(Self { crc, len, tail: form / 2, lacks_headers: form % 2 == 1, frame: rest })
    }

    pub(super) fn append_frame(&self, out: &mut Vec<u8>) {
        if self.lacks_headers {
            out.extend(MAGICNUMBER.to_le_bytes());
            out.push(0xc0 | SINGLE_SEGMENT);
            out.extend((self.len as u64).to_le_bytes());
            out.extend(block_header(self.frame.len()));
        }
        out.extend_from_slice(self.frame);
    }
}

/// A row without its value: `before`, then `shared` bytes from the base, and then `after`.
#[derive(Clone, Copy)]
pub(super) struct StoredHead<'t> {
    pub before: &'t [u8],
    shared: usize,
    after: &'t [u8],
}

impl<'t> StoredHead<'t> {
    /// Takes the head off a payload. `shared_max` keeps damage from causing a huge allocation.
    #[inline(always)]
    pub(super) fn take(payload: &mut &'t [u8], shared_max: usize) -> Option<Self> {
        let key_at = take_len(payload)?;
        let shared = take_len(payload)?;
        let len = take_len(payload)?;
        let (before, after) = payload.split_off(..len)?.split_at_checked(key_at)?;
        (shared <= shared_max).then_some(Self { before, shared, after })
    }

    pub(super) fn is_shared(self) -> bool {
        self.shared > 0
    }

    pub(super) fn len(self) -> usize {
        self.before.len() + self.shared + self.after.len()
    }

    /// Appends all its bytes to `out`. `next_base` yields the head of the row's base, then that of
    /// the base's base, and so on. Returns `None` if they do not fit.
    #[inline]
    pub(super) fn assemble(
        self,
        out: &mut Vec<u8>,
        mut next_base: impl FnMut() -> Option<Self>,
    ) -> Option<()> {
        out.extend_from_slice(self.before);
        let start = out.len();
        out.resize(start + self.shared, 0);
        // Each base stores only what follows its own shared bytes, so fill the gap from its end.
        let mut missing = &mut out[start..];
        while !missing.is_empty() {
            let base = next_base()?;
            if base.shared < missing.len() {
                let known = missing.split_off_mut(base.shared..)?;
                known.copy_from_slice(base.after.get(..known.len())?);
            }
        }
        out.extend_from_slice(self.after);
        Some(())
    }
}
