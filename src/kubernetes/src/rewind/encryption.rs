//! Warns of old objects that the API server may no longer be able to decrypt.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;

use crate::undelete::{Cluster, Entry};
use crate::{Content, ObjectKey, decode};

/// Compares the encryption of the objects that `entries` write with that of the newest present
/// object of the same resource, which shows the key that the API server uses now.
pub(super) async fn warnings<C: Cluster>(
    cluster: &C,
    entries: &[Entry],
) -> Result<Vec<String>, C::Error> {
    let mut roots = BTreeSet::new();
    let mut old_keys = BTreeMap::<String, Vec<&str>>::new();
    for entry in entries.iter().filter(|it| it.is_put()) {
        let Some(key) = entry.key() else { continue };
        roots.insert(key.root);
        let used = old_keys.entry(key.resource).or_default();
        if !used.contains(&encryption_of(&entry.content)) {
            used.push(encryption_of(&entry.content));
        }
    }

    let newest = newest_by_resource(cluster, roots).await?;
    let mut warnings = Vec::new();
    for (resource, used) in old_keys {
        // If a resource has no objects left, Secrets probably use the same key.
        let stand_in = if used == [PLAIN] { None } else { newest.get("secrets") };
        let Some(KeyValue { key, .. }) = newest.get(&resource).or(stand_in) else { continue };
        let Some(kv) = cluster.read(key.clone()).await? else { continue };
        let content = decode(&kv.value);
        let now = encryption_of(&content);
        for old in used.into_iter().filter(|old| *old != now) {
            warnings.push(format!(
                "the old {resource} use another key ({old}) than the present ones ({now}). Unless \
                 the EncryptionConfiguration still has it, the API server cannot list {resource} \
                 afterwards"
            ));
        }
    }
    Ok(warnings)
}

/// Kubernetes' name for the provider that does not encrypt.
const PLAIN: &str = "identity";

fn encryption_of(content: &Content) -> &str {
    if let Content::Encrypted(how) = content { how } else { PLAIN }
}

/// Returns the key that was written last in each resource, without its value.
async fn newest_by_resource<C: Cluster>(
    cluster: &C,
    roots: BTreeSet<&str>,
) -> Result<BTreeMap<String, KeyValue>, C::Error> {
    let mut newest = BTreeMap::<String, KeyValue>::new();
    for root in roots {
        let note = |kv: KeyValue| {
            let Some(key) = ObjectKey::parse(&kv.key) else { return };
            let best = newest.entry(key.resource).or_default();
            if best.mod_revision < kv.mod_revision {
                best.mod_revision = kv.mod_revision;
                best.key = Bytes::copy_from_slice(&kv.key);
            }
        };
        cluster.list(root, /* keys_only */ true, note).await?;
    }
    Ok(newest)
}
