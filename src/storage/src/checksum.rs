//! The checksum at the end of a physical row. LMDB has no checksums, and a disk can return wrong
//! data.
//!
//! ```text
//! value | CRC-32C over: the table's number, the physical key, the value   (little-endian)
//! ```
//! - All rows have a checksum, except those that `mvcc` writes to [`Table::Rows`], [`Table::Keys`]
//!   and [`Table::Counts`] under short keys. These have a checksum of their own, which `mvcc`
//!   verifies when it decodes them. They are read so often that a second checksum would be too
//!   expensive. A row of long keys (see `long_keys.rs`) has a checksum in every table, because
//!   `mvcc` does not know its format.
//! - The checksum covers the table and the key, so a row in the wrong place is invalid.
//! - The checksum is at the end. So a reader can borrow the value directly from LMDB's map.

use super::error::StorageError;
use super::schema::Table;

/// The length of a checksum in bytes.
const LEN: usize = 4;

fn checksum(table: Table, key: &[u8], value: &[u8]) -> [u8; LEN] {
    let crc = crc32c::crc32c_append(crc32c::crc32c(&[table.number()]), key);
    crc32c::crc32c_append(crc, value).to_le_bytes()
}

/// Tells whether a row's leading checksum is valid. Rows from `mvcc` and the records of the packed
/// format begin with a CRC-32C of the key and the rest of the value.
pub(super) fn has_own_checksum(key: &[u8], stored: &[u8]) -> bool {
    stored.split_first_chunk::<LEN>().is_some_and(|(found, rest)| {
        *found == crc32c::crc32c_append(crc32c::crc32c(key), rest).to_le_bytes()
    })
}

/// Writes a value and its checksum to `buf`.
pub(super) fn add_checksum<'b>(
    table: Table,
    key: &[u8],
    value: &[u8],
    buf: &'b mut Vec<u8>,
) -> &'b [u8] {
    buf.clear();
    buf.reserve(value.len() + LEN);
    buf.extend_from_slice(value);
    buf.extend_from_slice(&checksum(table, key, value));
    buf
}

/// Verifies the checksum of a stored value and returns the value.
pub(super) fn strip_checksum<'t>(
    table: Table,
    key: &[u8],
    stored: &'t [u8],
) -> Result<&'t [u8], StorageError> {
    verified(table, key, stored).ok_or_else(|| {
        StorageError::Corruption(format!(
            "row \"{}\" of table {} does not fit its checksum",
            key.escape_ascii(),
            table.name()
        ))
    })
}

/// Returns the value without its checksum, if that is right.
pub(super) fn verified<'t>(table: Table, key: &[u8], stored: &'t [u8]) -> Option<&'t [u8]> {
    let (value, found) = stored.split_last_chunk::<LEN>()?;
    (*found == checksum(table, key, value)).then_some(value)
}
