//! Finds the old objects that the API server may no longer be able to decrypt. One such object
//! makes each list of its resource fail.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_proto::mvccpb::KeyValue;

use super::{Cluster, Entry};
use crate::key::prefix_of_resource;
use crate::{Content, decode, is_encrypted};

/// A way of storing a resource that some old objects use, and no present one.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyUse {
    pub resource: String,
    /// The provider and the key, or `None` for no encryption.
    pub old: Option<String>,
    /// The providers and keys of the present objects. It is empty if none of them is encrypted.
    pub present: BTreeSet<String>,
}

/// Compares the encryption of the objects that `entries` write with that of the present objects of
/// the same resource, if it has any.
///
/// # Errors
/// If a read of the cluster fails.
pub async fn key_uses<C: Cluster>(cluster: &C, entries: &[Entry]) -> Result<Vec<KeyUse>, C::Error> {
    let mut by_prefix = BTreeMap::<String, Resource>::new();
    for entry in entries.iter().filter(|it| it.is_put()) {
        let Some(key) = entry.key() else { continue };
        let resource = by_prefix.entry(prefix_of_resource(key.root, &key.resource)).or_default();
        resource.name = key.resource;
        resource.old.insert(encryption(&entry.kv));
        resource.present.extend(entry.now.as_ref().map(encryption));
    }

    let mut uses = Vec::new();
    for (prefix, Resource { name, old, mut present }) in by_prefix {
        // Most plans are settled by the newest object, which spares reading all Secrets.
        if !old.is_subset(&present) {
            present.extend(newest(cluster, &prefix).await?.as_ref().map(encryption));
        }
        if !old.is_subset(&present) {
            let add = |kv: KeyValue| _ = present.insert(encryption(&kv));
            cluster.list(&prefix, /* keys_only */ false, add).await?;
        }
        if !present.is_empty() {
            let keys = BTreeSet::from_iter(present.iter().flatten().cloned());
            let each = |old: &Option<String>| KeyUse {
                resource: name.clone(),
                old: old.clone(),
                present: keys.clone(),
            };
            uses.extend(old.difference(&present).map(each));
        }
    }
    Ok(uses)
}

#[derive(Default)]
struct Resource {
    name: String,
    old: BTreeSet<Option<String>>,
    present: BTreeSet<Option<String>>,
}

fn encryption(kv: &KeyValue) -> Option<String> {
    if !is_encrypted(&kv.value) {
        return None;
    }
    if let Content::Encrypted(how) = decode(&kv.value) { Some(how) } else { None }
}

async fn newest<C: Cluster>(cluster: &C, prefix: &str) -> Result<Option<KeyValue>, C::Error> {
    let mut newest = KeyValue::default();
    let note = |kv: KeyValue| {
        if kv.mod_revision > newest.mod_revision {
            newest = kv;
        }
    };
    cluster.list(prefix, /* keys_only */ true, note).await?;
    if newest.key.is_empty() { Ok(None) } else { cluster.read(newest.key).await }
}
