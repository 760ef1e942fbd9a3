//! The hash of `Maintenance.Hash`: CRC-32C over everything that a backup contains.
//!
//! etcd hashes its buckets in the order of their names. For each one, it hashes the name and then
//! all keys and values. It leaves out three records that may differ between members with the same
//! data ([`LEFT_OUT`]).
//!
//! NB: As in etcd, this hash differs between members whose physical compaction has made different
//! progress. HashKV does not.

use mainstay_etcdfile::rows;

use super::send::{Backup, BackupError, Bucket};
use crate::machine::Reader;

/// The records of the bucket `meta` that are not hashed.
const LEFT_OUT: [&[u8]; 3] = [rows::CONSISTENT_INDEX, rows::TERM, rows::STORAGE_VERSION];

/// An incremental computation of `Maintenance.Hash`, over the state at its start.
pub struct FullHash {
    backup: Backup,
    hash: u32,
    /// The buckets whose names sort after `key`, and which are therefore hashed last.
    after: Vec<Bucket>,
}

impl FullHash {
    /// Starts to hash the newest state. This reads the small tables.
    ///
    /// # Errors
    /// If they are damaged.
    pub fn begin(reader: &Reader) -> Result<Self, BackupError> {
        let mut backup = Backup::new(reader)?;
        let small = backup.take_small();
        let (before, after) = small.into_iter().partition(|it| it.name < rows::KEY);
        let mut hash = Self { backup, hash: 0, after };
        hash.add_buckets(before);
        hash.add(rows::KEY);
        Ok(hash)
    }

    /// Hashes the next batch of rows. Returns the final hash, or `None` if more steps are needed.
    ///
    /// # Errors
    /// If the store is damaged.
    pub fn step(&mut self) -> Result<Option<u32>, BackupError> {
        let mut hash = self.hash;
        let more = self.backup.next_rows(/* measures */ false, |row| {
            hash = crc32c::crc32c_append(hash, row.key());
            hash = crc32c::crc32c_append(hash, row.value);
        })?;
        self.hash = hash;
        if more {
            return Ok(None);
        }
        let after = std::mem::take(&mut self.after);
        self.add_buckets(after);
        Ok(Some(self.hash))
    }

    fn add(&mut self, bytes: &[u8]) {
        self.hash = crc32c::crc32c_append(self.hash, bytes);
    }

    fn add_buckets(&mut self, buckets: Vec<Bucket>) {
        for Bucket { name, records } in buckets {
            self.add(name);
            let hashed = |key: &[u8]| name != rows::META || !LEFT_OUT.contains(&key);
            for (key, value) in records.iter().filter(|(key, _)| hashed(key)) {
                self.add(key);
                self.add(value);
            }
        }
    }
}
