//! Changes a value behind the back of a member. The checksum of the changed row is right, so only a
//! comparison with other members finds the change. The tests of `maintenance/corruption.rs` need
//! this.

use std::ops::Bound;

use bytes::{Bytes, BytesMut};
use mainstay_command::RowId;
use mainstay_storage::{Detail, Storage, StorageError, Table};

use super::codec::{self, Body};
use super::read_view::decode_row;

/// Changes the last byte of the newest value in a store's file. Returns the row, or `None` if there
/// is no value.
///
/// # Errors
/// If the store cannot be written.
pub fn alter_value(storage: &Storage) -> Result<Option<RowId>, StorageError> {
    storage.maintenance(|txn| {
        let mut newest = None;
        for (key, stored) in txn.scan_rows(Bound::Unbounded, Bound::Unbounded, Detail::Whole) {
            let Some(id) = codec::parse_row_key(&key) else { continue };
            let Ok(row) = decode_row(id, &stored) else { continue };
            let body = Bytes::copy_from_slice(row.body);
            let kv = Body::parse(&body).map(|parsed| parsed.to_key_value(&body));
            let Some(mut kv) = kv.filter(|kv| !row.tombstone && !kv.value.is_empty()) else {
                continue;
            };
            let mut value = kv.value.to_vec();
            *value.last_mut().expect("it is not empty") ^= 1;
            kv.value = Bytes::from(value);
            let mut buf = BytesMut::new();
            let (altered, _) = codec::encode_row(
                id, /* tombstone */ false, row.prev, &row.chain, &kv, &mut buf,
            );
            newest = Some((id, altered));
        }
        let (id, row) = newest?;
        txn.put(Table::Rows, &codec::row_key(id), &row);
        Some(id)
    })
}
