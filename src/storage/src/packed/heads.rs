//! The *head* of a row is all of it but its value. Old revisions, hashes and compactions need
//! nothing else, so a block keeps the head of each large compressed row outside of its frame.
//!
//! ```text
//!   payload  offset of the user key │ shared │ length │ the stored bytes │ from │ to │ the frame
//! ```
//!
//! The numbers are varints. From its user key on, a head has `shared` bytes in common with the head
//! of the row's base, and these are not stored. The row begins with the bytes `from..to` of its
//! head, and the frame has the rest. Values often repeat their keys, so the frame's dictionary is
//! the base followed by the head.

use std::ops::Range;

use prost::encoding::{decode_varint, encode_varint};

use super::RowKey;
use super::block::common_prefix;

/// What storage must know about the rows to pack them well.
#[derive(Clone, Copy)]
pub struct RowFormat {
    /// Finds the user key within a row or a head. It only guides the compression, so a wrong result
    /// does no harm.
    pub user_key: fn(&[u8]) -> Option<&[u8]>,
    /// Makes the head of a row, or returns `None` if the row is damaged. Like a row, a head begins
    /// with a checksum, which its reader verifies.
    pub head: fn(&RowKey, &[u8]) -> Option<Vec<u8>>,
}

/// How much of each row a read needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    Whole,
    /// The head is enough. A row without one is returned whole.
    Head,
}

/// Whether the blocks of a store have heads, which release 0.3.0 cannot read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Heads {
    #[default]
    Off,
    /// New blocks have them, and so do all blocks before this row. A restart forgets the row.
    Converting(RowKey),
    Complete,
}

impl Heads {
    /// Returns the number that stands for this state in the store's summary.
    pub(super) fn number(self) -> u64 {
        match self {
            Self::Off => 0,
            Self::Converting(_) => 2,
            Self::Complete => 3,
        }
    }

    /// Returns `None` for 1, which marks a store whose keys are partly at format level 1.
    pub(super) fn from_number(number: u64) -> Option<Self> {
        let all = [Self::Off, Self::Converting(RowKey::default()), Self::Complete];
        all.into_iter().find(|it| it.number() == number)
    }
}

/// A head that is being added to a block. It is empty if the row gets none.
#[derive(Default)]
pub(super) struct NewHead {
    pub bytes: Vec<u8>,
    key_at: usize,
    /// The part of `bytes` with which the row begins.
    pub start_of_row: Range<usize>,
}

impl NewHead {
    /// Returns `None` unless the value is most of the row. Otherwise, a head would save little time
    /// and cost much space.
    pub(super) fn of(format: RowFormat, key: &RowKey, row: &[u8]) -> Option<Self> {
        let bytes = (format.head)(key, row).filter(|head| 2 * head.len() <= row.len())?;
        let find_key =
            |it: &[u8]| (format.user_key)(it)?.as_ptr().addr().checked_sub(it.as_ptr().addr());
        let key_at = find_key(&bytes).filter(|at| *at <= bytes.len())?;
        let from = key_at.checked_sub(find_key(row)?)?;
        Some(Self { key_at, start_of_row: from..from + common_prefix(row, &bytes[from..]), bytes })
    }

    /// Appends the part of the payload that precedes the frame.
    pub(super) fn encode(&self, base: Option<&Self>, out: &mut Vec<u8>) {
        let (before, rest) = self.bytes.split_at(self.key_at);
        let shared = base.map_or(0, |base| common_prefix(rest, &base.bytes[base.key_at..]));
        for number in [self.key_at, shared, self.bytes.len() - shared] {
            encode_varint(number as u64, out);
        }
        out.extend_from_slice(before);
        out.extend_from_slice(&rest[shared..]);
        encode_varint(self.start_of_row.start as u64, out);
        encode_varint(self.start_of_row.end as u64, out);
    }
}

/// Takes a varint, which nearly always has one byte.
#[inline(always)]
fn take_len(bytes: &mut &[u8]) -> Option<usize> {
    match bytes.first()? {
        ..0x80 => bytes.split_off_first().map(|len| usize::from(*len)),
        _ => usize::try_from(decode_varint(bytes).ok()?).ok(),
    }
}

/// Splits what follows the head in a payload into [`NewHead::start_of_row`] and the frame.
pub(super) fn split_frame(mut rest: &[u8]) -> Option<(Range<usize>, &[u8])> {
    Some((take_len(&mut rest)?..take_len(&mut rest)?, rest))
}

/// The head in a payload: `before`, then `shared` bytes from the base, and then `after`.
#[derive(Clone, Copy)]
pub(super) struct StoredHead<'t> {
    before: &'t [u8],
    shared: usize,
    after: &'t [u8],
}

impl<'t> StoredHead<'t> {
    /// Takes the head off a payload. `shared_max` keeps damage from causing a huge allocation.
    #[inline(always)]
    pub(super) fn take(payload: &mut &'t [u8], shared_max: usize) -> Option<Self> {
        let (key_at, shared, len) = (take_len(payload)?, take_len(payload)?, take_len(payload)?);
        let (before, after) = payload.split_off(..len)?.split_at_checked(key_at)?;
        (shared <= shared_max).then_some(Self { before, shared, after })
    }

    /// Appends the whole head to `out`. `next_base` yields the head of the row's base, then that of
    /// the base's base, and so on. Returns `None` if they do not fit.
    #[inline]
    pub(super) fn assemble(
        self,
        out: &mut Vec<u8>,
        mut next_base: impl FnMut() -> Option<Self>,
    ) -> Option<()> {
        out.reserve(self.before.len() + self.shared + self.after.len());
        out.extend_from_slice(self.before);
        let start = out.len();
        out.resize(start + self.shared, 0);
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
