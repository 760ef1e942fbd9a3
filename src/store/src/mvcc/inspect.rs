//! Decodes the stored rows of a stopped member for tools that read its tables directly. They show
//! what is stored, not what a client would read.
//!
//! The bytes are not trusted, so invalid bytes are [`Corruption`]. Nothing here writes, and nothing
//! compares one row with another. The caller has to do that.

use bytes::Bytes;
use mainstay_command::RowId;
use mainstay_types::{LeaseId, Revision};

use super::codec::{self, Body, KeyState};
use super::compaction;
use super::read_view::{Corruption, decode_row};
use super::store::{META_COMPACT, META_KEYLESS, META_REVISION};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRow {
    /// The revision of the row.
    pub id: RowId,
    pub tombstone: bool,
    /// The previous row of the key. Compaction may have removed it.
    pub prev: Option<RowId>,
    /// The number of older rows of the key.
    pub depth: u64,
    pub key: Bytes,
    /// The revision that created the key. 0 in a tombstone.
    pub create: Revision,
    /// The number of writes since the key was created. 0 in a tombstone.
    pub version: i64,
    /// The lease, or 0 for none.
    pub lease: LeaseId,
    /// Key and value in etcd's encoding.
    pub body: Bytes,
}

impl StoredRow {
    /// Decodes a row.
    ///
    /// # Errors
    /// If this program cannot have written the row.
    pub fn read(key: &[u8], stored: &[u8]) -> Result<Self, Corruption> {
        let id = codec::parse_row_key(key).ok_or(Corruption::Meta("row key"))?;
        let row = decode_row(id, stored)?;
        let body = Body::parse(row.body).ok_or(Corruption::Row(id))?;
        Ok(Self {
            id,
            tombstone: row.tombstone,
            prev: row.prev,
            depth: row.chain.depth,
            key: Bytes::copy_from_slice(body.key),
            create: body.create,
            version: body.version,
            lease: body.lease,
            body: Bytes::copy_from_slice(row.body),
        })
    }
}

/// An entry of table `Keys`: the newest state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredKey {
    pub key: Bytes,
    /// Its newest row.
    pub id: RowId,
    /// Whether that row deleted the key. If so, `create`, `version` and `lease` are 0.
    pub tombstone: bool,
    pub create: Revision,
    /// The number of writes since the key was created.
    pub version: i64,
    /// The lease of the key, or 0 for none.
    pub lease: LeaseId,
    /// The number of older rows of the key.
    pub depth: u64,
}

impl StoredKey {
    /// Decodes an entry.
    ///
    /// # Errors
    /// If this program cannot have written the entry.
    pub fn read(key: &[u8], stored: &[u8]) -> Result<Self, Corruption> {
        let key = Bytes::copy_from_slice(key);
        let state = KeyState::decode(&key, stored).ok_or_else(|| Corruption::Key(key.clone()))?;
        Ok(Self {
            key,
            id: state.id,
            tombstone: state.tombstone,
            create: state.create,
            version: state.version,
            lease: state.lease,
            depth: state.chain.depth,
        })
    }
}

/// Decodes a row of table `Counts`. Returns the first key of a bucket and the number of existing
/// keys in it. The first bucket begins with the empty key.
///
/// # Errors
/// If this program cannot have written the row.
pub fn stored_count(fence: &[u8], stored: &[u8]) -> Result<(Bytes, u32), Corruption> {
    let begins = if fence == [0] { Bytes::new() } else { Bytes::copy_from_slice(fence) };
    match codec::decode_count(fence, stored) {
        Some(live) => Ok((begins, live)),
        None => Err(Corruption::Count(begins)),
    }
}

/// The values of table `Meta` that describe the whole store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredFacts {
    /// The current revision, or `None` before the first write.
    pub revision: Option<Revision>,
    /// The compact revision, or `None` before the first compaction.
    pub compact: Option<Revision>,
    /// The revision of the row without a key, which etcd's tool adds for `--bump-revision`. `None`
    /// if there is none.
    pub keyless: Option<Revision>,
    /// The last compaction whose rows are all removed.
    pub finished_compaction: Option<Revision>,
    /// The compactions whose rows are not all removed yet.
    pub pending: Vec<Revision>,
}

impl StoredFacts {
    /// Sets the field that a row of table `Meta` stores. Unrelated rows are ignored.
    ///
    /// # Errors
    /// If the row belongs to one of these values but cannot be decoded.
    pub fn take(&mut self, key: &[u8], stored: &[u8]) -> Result<(), Corruption> {
        let place = match key {
            META_REVISION => Some(&mut self.revision),
            META_COMPACT => Some(&mut self.compact),
            META_KEYLESS => Some(&mut self.keyless),
            _ => None,
        };
        if let Some(place) = place {
            let fact = codec::decode_fact(key, stored).and_then(|fact| fact.try_into().ok());
            let fact = fact.map(i64::from_be_bytes).ok_or(Corruption::Meta("revision"))?;
            *place = Some(Revision(fact));
        } else if let Some(finished_compaction) = compaction::finished_compaction_fact(key, stored)?
        {
            self.finished_compaction = Some(finished_compaction);
        } else if let Some(pending) = compaction::pending_fact(key)? {
            self.pending.push(pending);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use mainstay_command::{Command, Op, Put, RequestId};
    use mainstay_raft::{Entry, Payload};
    use mainstay_storage::{Storage, StorageOptions, Table};
    use mainstay_types::{Index, Term};

    use super::super::store::Store;
    use super::*;
    use crate::machine::{Machine, MachineOptions};

    fn all(store: &Store, table: Table) -> Vec<(Bytes, Bytes)> {
        let view = store.storage().view();
        let rows = view.scan(table, Bound::Unbounded, Bound::Unbounded);
        rows.map(|(key, value)| (Bytes::copy_from_slice(&key), value.to_bytes())).collect()
    }

    #[test]
    fn what_was_written_is_taken_apart_and_nothing_else() {
        let dir = tempfile::tempdir().expect("a directory");
        let storage = Storage::create(dir.path(), StorageOptions::default()).expect("created");
        let mut machine = Machine::open(storage, MachineOptions::default()).expect("opened");
        let put = |value: &'static str| {
            let key = Bytes::from("k");
            let value = Bytes::from(value);
            Op::Put(Put { key, value, ..Put::default() })
        };
        let ops = [put("a"), put("b"), Op::Compact { revision: 3, physical: false }];
        for (n, op) in (1..).zip(ops) {
            let command = Command::unmarked(RequestId::anonymous(n), op);
            let payload = Payload::Command(command.encode());
            machine.apply(&[Entry { term: Term(1), index: Index(n), payload }]);
        }
        let store = machine.reader().store();
        let rows = all(&store, Table::Rows);
        let read: Vec<StoredRow> =
            rows.iter().map(|(k, v)| StoredRow::read(k, v).expect("reads")).collect();
        assert_eq!(read.len(), 2);
        let first = &read[0];
        let second = &read[1];
        assert_eq!((second.prev, second.version), (Some(first.id), 2));
        assert_eq!((second.depth, second.create), (1, first.id.main));
        assert_eq!((&second.key[..], second.tombstone), (&b"k"[..], false));
        assert!(StoredRow::read(&rows[0].0, &rows[1].1).is_err(), "under another's key");

        let keys = all(&store, Table::Keys);
        let key = StoredKey::read(&keys[0].0, &keys[0].1).expect("reads");
        assert_eq!((key.id, key.version, key.depth), (second.id, 2, 1));
        assert!(StoredKey::read(b"other", &keys[0].1).is_err());
        let counts = all(&store, Table::Counts);
        assert_eq!(stored_count(&counts[0].0, &counts[0].1), Ok((Bytes::new(), 1)));
        assert!(stored_count(b"other", &counts[0].1).is_err());

        let mut facts = StoredFacts::default();
        for (key, stored) in all(&store, Table::Meta) {
            facts.take(&key, &stored).expect("reads");
        }
        let three = Some(Revision(3));
        let pending = vec![Revision(3)];
        let wanted = StoredFacts { revision: three, compact: three, pending, ..Default::default() };
        assert_eq!(facts, wanted);
    }
}
