//! The client certificates that root has revoked on all members.
//!
//! A backup has the set in a bucket of its own. A restored cluster rejects these certificates from
//! its start, whatever its format level.
//!
//! NB: The rows must stay in [`Table::Meta`], where release 0.4.0 ignores them. It reads the table
//! `Cluster` before it checks the format level, and takes an unknown row there for damage. Started
//! by mistake after the upgrade is finalized, it would begin a repair instead of exiting.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_command::{Certificate, RevocationChange};
use mainstay_storage::{Table, Write};

/// Begins the key of a row, which ends with the certificate's id. The value is its name.
const ROW: &[u8] = b"revoked/";

/// The name of each revoked certificate, by its id. It is cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revocations(Arc<BTreeMap<String, String>>);

impl Revocations {
    /// The maximum length of a name. Ids are shorter.
    pub const TEXT_BYTES_MAX: usize = 256;

    pub fn contains(&self, id: &str) -> bool {
        self.0.contains_key(id)
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn list(&self) -> Vec<Certificate> {
        self.0.iter().map(|(id, name)| Certificate { id: id.clone(), name: name.clone() }).collect()
    }

    /// Returns `true` if the row `key` of `table` stores a revocation.
    pub fn is_row(table: Table, key: &[u8]) -> bool {
        table == Table::Meta && key.starts_with(ROW)
    }

    /// Loads one stored row. Returns `None` if it is malformed.
    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let id = std::str::from_utf8(key.strip_prefix(ROW)?).ok()?;
        let name = std::str::from_utf8(value).ok()?;
        Arc::make_mut(&mut self.0).insert(id.to_owned(), name.to_owned());
        Some(())
    }

    /// Applies `change`, and appends the rows to store to `writes`.
    pub fn apply(&mut self, change: &RevocationChange, writes: &mut Vec<Write>) {
        let names = Arc::make_mut(&mut self.0);
        let key = |id: &str| Bytes::from([ROW, id.as_bytes()].concat());
        for id in &change.reinstated {
            names.remove(id);
            writes.push(Write::delete(Table::Meta, key(id)));
        }
        for Certificate { id, name } in &change.revoked {
            names.insert(id.clone(), name.clone());
            writes.push(Write::put(Table::Meta, key(id), name.clone()));
        }
    }
}
