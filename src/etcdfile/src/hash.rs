//! HashKV for a file. A member with the same rows returns the same number.
//!
//! `mvcc` describes the hash. Whether a row is hashed depends on whether a newer row replaces it.
//! So this module remembers each key that was written after the last complete compaction, and the
//! memory depends on the number of these keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::Revision;

use super::read::{FileError, FileRow, Image};
use super::rows::{KEY, MetaBucket, RowKey};
use super::status::{change_of, key_row};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileHash {
    pub hash: u32,
    /// The compact revision, or −1 if there was no compaction.
    pub compact_revision: i64,
    pub hash_revision: i64,
}

#[derive(Clone, Copy, Debug)]
pub struct RowsHash {
    pub hash: u32,
    /// The newest revision of all rows, including those that were not hashed.
    pub newest: Revision,
}

#[derive(Debug, thiserror::Error)]
pub enum HashError {
    /// The file is damaged.
    #[error(transparent)]
    File(#[from] FileError),
    #[error("mvcc: required revision has been compacted")]
    Compacted,
    /// The file does not have this revision yet.
    #[error("mvcc: required revision is a future revision")]
    Future,
}

/// A key that was written after the last complete compaction.
#[derive(Default)]
struct Written {
    /// The newest row of the key at or below the compact revision.
    kept: Option<RowKey>,
    /// Whether the key was written after the compact revision.
    later: bool,
}

/// Hashes the keys of a file at a revision. The revision 0 means the newest one.
///
/// # Errors
/// If the file is damaged, or if it does not have the revision.
pub fn hash_kv(image: &Image, revision: i64) -> Result<FileHash, HashError> {
    let facts = MetaBucket::read(image)?;
    let compact = facts.compact();
    if compact.is_some_and(|compact| revision != 0 && revision < compact.0) {
        return Err(HashError::Compacted);
    }

    let upto = if revision == 0 { Revision(i64::MAX) } else { Revision(revision) };
    let rows = |each: &mut dyn FnMut(RowKey, &KeyValue, &[u8])| {
        for found in image.walk()?.bucket(KEY)? {
            let FileRow { key, value, offset } = found?;
            let (row, kv) = key_row(image, &key, value.clone(), offset)?;
            each(row, &kv, &value);
        }
        Ok::<(), FileError>(())
    };
    let finished = facts.finished.unwrap_or_default();
    let RowsHash { hash, newest } = hash_rows(rows, finished, compact, upto)?;
    if revision > newest.0 {
        return Err(HashError::Future);
    }
    Ok(FileHash {
        hash,
        compact_revision: compact.map_or(-1, |compact| compact.0),
        hash_revision: if revision == 0 { newest.0 } else { revision },
    })
}

/// Computes HashKV over the rows up to revision `upto`, as if they were compacted at `compact`.
///
/// `rows` must call its argument for each row in order, with the decoded and the stored value. It
/// may run twice. `finished` is the revision of the last complete compaction, below which each key
/// has only one row.
///
/// # Errors
/// Those of `rows`.
pub fn hash_rows<E>(
    rows: impl Fn(&mut dyn FnMut(RowKey, &KeyValue, &[u8])) -> Result<(), E>,
    finished: Revision,
    compact: Option<Revision>,
    upto: Revision,
) -> Result<RowsHash, E> {
    let mut written: BTreeMap<Bytes, Written> = BTreeMap::new();
    if let Some(compact) = compact {
        rows(&mut |row, kv, _| {
            if (finished..=upto).contains(&row.main) {
                // Copy the key, because a slice would keep its whole page in memory.
                let entry = written.entry(Bytes::copy_from_slice(&kv.key)).or_default();
                if row.main <= compact {
                    entry.kept = Some(row);
                } else {
                    entry.later = true;
                }
            }
        })?;
    }

    let mut newest = compact.unwrap_or_default().max(Revision(1));
    // Compute two hashes, and choose at the end. `keeping` omits the rows at or below `compact`
    // whose keys were written again later, and `keeping_all` includes them.
    let mut keeping = crc32c::crc32c(KEY);
    let mut keeping_all = crc32c::crc32c(KEY);
    let mut alive = 0;
    rows(&mut |row, kv, value| {
        newest = newest.max(row.main);
        if row.main > upto {
            return;
        }

        let mut is_written_later = false;
        if compact.is_some_and(|compact| row.main <= compact) {
            let written = written.get(&kv.key);
            let gone = written.and_then(|written| written.kept).is_some_and(|kept| kept > row);
            if row.tombstone || gone {
                return;
            }
            is_written_later = written.is_some_and(|written| written.later);
            alive += 1;
        } else {
            alive += change_of(&row, kv);
        }

        let key = row.encode();
        let add = |crc| crc32c::crc32c_append(crc32c::crc32c_append(crc, &key), value);
        keeping_all = add(keeping_all);
        if !is_written_later {
            keeping = add(keeping);
        }
    })?;

    // If no key is live, etcd also hashes the rows at or below `compact` whose keys were written
    // again later.
    let hash = if alive == 0 { keeping_all } else { keeping };
    Ok(RowsHash { hash, newest })
}
