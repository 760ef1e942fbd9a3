//! Names the data that a member has begun with, so that members can compare their origins.

use std::hash::Hasher as _;

use mainstay_identity::EMPTY_ORIGIN;
use mainstay_storage::Table;
use mainstay_types::{HistoryName, Term};
use twox_hash::XxHash3_64;

use super::Reader;

/// Derives the origin of a member from its data, if no leader has changed that data yet. Members
/// that were restored from the same backup get the same origin, and others almost certainly do not.
///
/// For a restored store, this reads all rows.
pub async fn origin(reader: Reader) -> Option<HistoryName> {
    // The entries of a bootstrap or a restore have term 1, and an election gives a higher one.
    if reader.applied().term != Term(1) {
        return None;
    }
    let is_imported = reader.applied().index.0 > mainstay_identity::switch::INDEX_GAP;
    if reader.writes() == 0 && !is_imported {
        return Some(EMPTY_ORIGIN);
    }

    let mut hasher = XxHash3_64::new();
    let leases = reader.leases().into_iter().map(|it| it.id.0.cast_unsigned());
    let numbers = [reader.writes(), reader.auth().revision(), reader.store().live_keys()];
    for number in numbers.into_iter().chain(leases) {
        hasher.write(&number.to_be_bytes());
    }
    for certificate in reader.members().revocations.list() {
        hasher.write(certificate.id.as_bytes());
    }
    // `etcdutl` and `mainstayutl` make different states from one backup: the leases get other
    // marks, so they would expire on only some of the members.
    hasher.write_u8(is_imported.into());

    // A restore resets the client URLs, and a switch from etcd keeps them. The members of a switch
    // have compared their states already, and its pause must not grow with the data.
    let is_restored = reader.members().members().all(|it| it.client_urls.is_empty());
    if is_restored {
        let hashed = hash_contents(&reader, &mut hasher).await;
        if let Err(error) = hashed {
            // A damaged store gets another origin than its peers, because nothing proves them
            // equal.
            tracing::warn!(
                error,
                "cannot read all of the restored data; restore this member again"
            );
        }
    }
    HistoryName::new(hasher.finish())
}

/// Hashes the users, the roles and all revisions of all keys.
async fn hash_contents(reader: &Reader, hasher: &mut XxHash3_64) -> Result<(), String> {
    let store = reader.store();
    for table in Table::AUTH {
        let rows = store.storage().view().read_table(table).map_err(|it| it.to_string())?;
        for (key, value) in rows {
            hasher.write(&key);
            hasher.write(&value);
        }
    }
    let mut job = store.keyspace_hash_job(0).map_err(|it| it.to_string())?;
    loop {
        if let Some(keys) = job.advance().map_err(|it| it.to_string())? {
            hasher.write(&keys.hash.to_be_bytes());
            return Ok(());
        }
        mainstay_runtime::yield_now().await;
    }
}
