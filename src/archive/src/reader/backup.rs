//! Writes a state as a backup in etcd's format.
//!
//! The cluster's last compaction is applied to the backup, so that it is no larger than the
//! cluster's store was, and HashKV gives the same result for both. Memory use depends on the number
//! of keys, not on the size of their values.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_etcdfile::rows::{self, MetaBucket, RowKey};
use mainstay_etcdfile::{Layout, Writer};
use mainstay_proto::leasepb::Lease;
use mainstay_types::Revision;
use prost::Message;
use sha2::{Digest, Sha256};

use super::State;
use crate::{Error, Spool};

/// The TTL in seconds of a lease that had ended before the archiver could ask for it.
const UNKNOWN_TTL: i64 = 60;

#[derive(Clone, Copy, Debug)]
pub struct Written {
    /// The SHA-256 at the end of the backup.
    pub hash: [u8; 32],
    /// The number of leases that have keys but no archived TTL. They are restored with a TTL of 60
    /// s.
    pub guessed_ttls: usize,
}

type Rows = BTreeMap<Bytes, Bytes>;

/// The input of both passes over a backup. The first measures the layout, and the second writes.
struct Content {
    /// The revision at which to compact the backup, or 0 if the base is already compacted that far.
    compacted: Revision,
    /// The rows that survive the compaction: the newest one of each key that exists at `compacted`.
    kept: BTreeMap<Vec<u8>, RowKey>,
    /// All bbolt buckets except `key`.
    small: BTreeMap<Bytes, Rows>,
    guessed_ttls: usize,
}

impl State {
    /// Writes the backup into an empty file. The same objects always give the same file.
    ///
    /// # Errors
    /// If a file fails.
    pub fn write_backup(&self, file: &Spool) -> Result<Written, Error> {
        let content = self.content()?;
        let layout = self.write(&content, Writer::measure(), |_| Ok(()))?;
        let mut hasher = Sha256::new();
        self.write(&content, Writer::write(layout), |bytes| {
            hasher.update(bytes);
            file.append(bytes)
        })?;
        let hash: [u8; 32] = hasher.finalize().into();
        file.append(&hash)?;
        Ok(Written { hash, guessed_ttls: content.guessed_ttls })
    }

    /// Works out which rows survive the compaction, and updates the base's leases, alarms and
    /// compaction markers for the restore point.
    fn content(&self) -> Result<Content, Error> {
        let base_compacted = MetaBucket::read(&self.base)?.compact().unwrap_or_default();
        let is_later = base_compacted.0 < self.compacted;
        let compacted = Revision(if is_later { self.compacted } else { 0 });
        let mut kept = BTreeMap::new();
        let mut leased = BTreeMap::new();
        self.rows(|row, kv| {
            if row.main <= compacted && row.tombstone {
                kept.remove(&kv.key[..]);
            } else if row.main <= compacted && !kv.key.is_empty() {
                kept.insert(kv.key.to_vec(), row);
            }
            match kv.lease {
                0 => leased.remove(&kv.key[..]),
                lease => leased.insert(kv.key.to_vec(), lease),
            };
            Ok(())
        })?;

        let mut small = BTreeMap::<Bytes, Rows>::new();
        let mut walk = self.base.walk()?;
        for name in walk.names().into_iter().filter(|name| name != rows::KEY) {
            let rows = walk.bucket(&name)?.map(|row| row.map(|row| (row.key, row.value)));
            small.insert(name, rows.collect::<Result<_, _>>()?);
        }
        let guessed_ttls = self.update_leases(
            small.entry(rows::LEASE.into()).or_default(),
            leased.into_values().collect(),
        );
        // Drop the base's alarms, which may have been cleared since. If a cause persists, the
        // restored members raise the alarm again.
        small.entry(rows::ALARM.into()).or_default().clear();
        if is_later {
            let fact = Bytes::copy_from_slice(&rows::revision_fact(compacted));
            let facts = [rows::SCHEDULED_COMPACTION, rows::FINISHED_COMPACTION]
                .map(|name| (name.into(), fact.clone()));
            small.entry(rows::META.into()).or_default().extend(facts);
        }
        Ok(Content { compacted, kept, small, guessed_ttls })
    }

    /// Applies the archived lease changes to the base's `leases`. Every lease in `with_keys` is
    /// kept or created, because its keys would otherwise never expire. Returns the number of leases
    /// whose TTL had to be guessed.
    pub(super) fn update_leases(&self, leases: &mut Rows, with_keys: BTreeSet<i64>) -> usize {
        let key = |id: i64| Bytes::copy_from_slice(&id.to_be_bytes());
        let row = |id, ttl| Bytes::from(Lease { id, ttl, remaining_ttl: 0 }.encode_to_vec());
        // Once a lease has ended after the restore point, any further notes with its id are about
        // another lease, because a client may grant an id again.
        let mut ended_later = BTreeSet::new();
        for note in &self.leases {
            let has_keys = with_keys.contains(&note.id);
            let has_happened = note.seen_ms <= self.time_ms;
            if note.ttl > 0 {
                if has_happened || (has_keys && !ended_later.contains(&note.id)) {
                    leases.insert(key(note.id), row(note.id, note.ttl));
                }
            } else if !has_happened {
                ended_later.insert(note.id);
            } else if !has_keys {
                leases.remove(&key(note.id));
            }
        }
        let known = leases.len();
        for id in with_keys {
            leases.entry(key(id)).or_insert_with(|| row(id, UNKNOWN_TTL));
        }
        leases.len() - known
    }

    /// Makes one pass over the backup: feeds all buckets to `writer`, and its pages to `out`.
    fn write(
        &self,
        content: &Content,
        mut writer: Writer,
        mut out: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<Layout, Error> {
        writer.bucket(rows::KEY);
        self.rows(|row, kv| {
            // Keep the rows that survive the compaction. That always includes the row with an empty
            // key, which `--bump-revision` adds.
            if row.main >= content.compacted
                || kv.key.is_empty()
                || content.kept.get(&kv.key[..]) == Some(&row)
            {
                writer.row(&row.encode(), &kv.encode_to_vec());
            }
            let pages = writer.take();
            if !pages.is_empty() {
                out(&pages)?;
            }
            Ok(())
        })?;
        for (name, rows) in &content.small {
            writer.bucket(name);
            rows.iter().for_each(|(key, value)| writer.row(key, value));
        }
        let (layout, rest) = writer.finish().map_err(std::io::Error::other)?;
        out(&rest)?;
        Ok(layout)
    }
}
