//! The numbers that `snapshot status` prints.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::Revision;
use prost::Message;

use super::read::{FileError, FileRow, Image};
use super::rows::{KEY, MetaBucket, RowKey};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileStatus {
    /// CRC-32C over all buckets: their names, keys and values.
    pub hash: u32,
    /// The revision of the last row.
    pub revision: i64,
    /// The number of keys that exist.
    pub keys: u64,
    /// The number of bytes in use, without the hash at the end.
    pub used_bytes: u64,
    /// The storage version. It is empty for a file from before etcd 3.6.
    pub version: String,
}

/// Computes the hash, the revision and the key count by reading the whole file.
///
/// Keys are counted in three ranges of revisions. Below the last complete compaction, each key has
/// one row. Above the compact revision, no row is missing, so creations add one and deletions
/// subtract one. In between, an unfinished compaction may have removed any superseded row, so the
/// keys of this range are tracked in memory.
///
/// # Errors
/// If the file is damaged.
pub fn status(image: &Image) -> Result<FileStatus, FileError> {
    let facts = MetaBucket::read(image)?;
    let mut status = FileStatus {
        used_bytes: image.used_bytes(),
        version: facts.version.clone(),
        ..FileStatus::default()
    };
    let mut walk = image.walk()?;
    let finished = facts.finished.unwrap_or_default();
    let compact = facts.compact().unwrap_or_default();
    let mut keys = 0_i64;
    // For each key written between `finished` and `compact`: whether it exists at `compact`.
    let mut between = BTreeMap::new();
    for name in walk.names() {
        status.hash = crc32c::crc32c_append(status.hash, &name);
        for row in walk.bucket(&name)? {
            let FileRow { key, value, offset } = row?;
            status.hash = crc32c::crc32c_append(status.hash, &key);
            status.hash = crc32c::crc32c_append(status.hash, &value);
            if name == KEY {
                let (row, kv) = key_row(image, &key, value, offset)?;
                status.revision = row.main.0;
                if row.main < finished {
                    if !row.tombstone {
                        keys += 1;
                    }
                } else if row.main <= compact {
                    // Copy the key, because a slice would keep its whole page in memory.
                    between.insert(kv.key.to_vec(), !row.tombstone);
                } else {
                    keys += change_of(&row, &kv);
                }
            }
        }
    }

    keys += between.values().copied().map(i64::from).sum::<i64>();
    // A key in `between` may also have been counted for a row below `finished`. Undo that.
    if finished < compact {
        keys -= puts_below(image, finished, |key| between.contains_key(key))?;
    }
    status.keys = u64::try_from(keys).unwrap_or(0);
    Ok(status)
}

/// Counts the puts below revision `end` whose key satisfies `counts`.
fn puts_below(
    image: &Image,
    end: Revision,
    counts: impl Fn(&[u8]) -> bool,
) -> Result<i64, FileError> {
    let mut puts = 0;
    let mut walk = image.walk()?;
    for row in walk.bucket(KEY)? {
        let FileRow { key, value, offset } = row?;
        let (row, kv) = key_row(image, &key, value, offset)?;
        if row.main >= end {
            break;
        }
        if !row.tombstone && counts(&kv.key) {
            puts += 1;
        }
    }
    Ok(puts)
}

/// Decodes and validates a row of the bucket [`KEY`]. `offset` is its file offset, for the error.
pub fn key_row(
    image: &Image,
    key: &[u8],
    value: Bytes,
    offset: u64,
) -> Result<(RowKey, KeyValue), FileError> {
    let damaged = || image.damaged(offset, "an unreadable revision of a key");
    let row = RowKey::decode(key).ok_or_else(damaged)?;
    let kv = KeyValue::decode(value).map_err(|_| damaged())?;
    // NB: `etcdutl snapshot restore --bump-revision` adds an empty row, which is exempt from the
    // checks for a put.
    let is_put = !row.tombstone && kv != KeyValue::default();
    if is_put && (kv.mod_revision != row.main.0 || kv.version < 1) {
        return Err(damaged());
    }
    Ok((row, kv))
}

/// Returns by how much a row changes the number of keys.
pub(super) fn change_of(row: &RowKey, kv: &KeyValue) -> i64 {
    if row.tombstone { -1 } else { i64::from(kv.version <= 1) }
}
