//! Finds the owners of objects. The garbage collector deletes an object that has lost all of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;
use serde_json::Value;

use super::{Action, Cluster, Entry};
use crate::{Content, ObjectKey, decode, root_of, string};

/// Keeps the objects from being written whose owners all stay missing. Repeats, since that can
/// orphan further objects. `existing` has the UIDs of the owners that are in the cluster now.
pub(super) fn leave_out_orphans(entries: &mut [Entry], existing: &BTreeSet<String>) {
    loop {
        let uids_of = |is_wanted: fn(&&Entry) -> bool| -> BTreeSet<String> {
            entries.iter().filter(is_wanted).filter_map(|it| it.uid.clone()).collect()
        };
        let returning = uids_of(|it| it.is_put());
        let skipped = uids_of(|it| matches!(it.action, Action::Skip(_)));
        let is_missing = |uid: &str| !existing.contains(uid) && !returning.contains(uid);

        let mut has_changed = false;
        for entry in entries.iter_mut().filter(|it| it.is_put()) {
            let [first, ..] = entry.owners() else { continue };
            if !entry.owner_uids().all(is_missing) {
                continue;
            }
            has_changed = true;
            entry.action = if skipped.contains(string(&first["uid"])) {
                Action::skip("its owner does not come back")
            } else {
                Action::LeaveOut(format!(
                    "its owner {} {} is gone, so Kubernetes would delete it again",
                    string(&first["kind"]),
                    string(&first["name"])
                ))
            };
        }
        if !has_changed {
            return;
        }
    }
}

/// Returns the UIDs of the entries' owners that exist and are not terminating. An encrypted object
/// has no readable UID, so it counts if its name, resource and namespace fit.
pub(crate) async fn existing_owners<C: Cluster>(
    cluster: &C,
    entries: &[Entry],
) -> Result<BTreeSet<String>, C::Error> {
    let puts = || entries.iter().filter(|it| it.is_put());
    let returning: BTreeSet<&str> =
        puts().filter(|it| it.is_creation()).filter_map(|it| it.uid.as_deref()).collect();
    let mut wanted = Owners::default();
    let mut roots = BTreeSet::new();
    for entry in puts() {
        for owner in entry.owners().iter().filter(|it| !returning.contains(string(&it["uid"]))) {
            wanted.add(owner, entry);
            roots.extend(root_of(&entry.kv.key));
        }
    }
    let mut candidates = Vec::new();
    for root in roots {
        // An owner reference gives the kind, but keys contain the resource name, so the owner's key
        // cannot be derived. List all keys, and match by object name.
        let note = |kv: KeyValue| {
            if ObjectKey::parse(&kv.key).is_some_and(|it| wanted.has_name(it.name)) {
                candidates.push(Bytes::copy_from_slice(&kv.key));
            }
        };
        cluster.list(root, /* keys_only */ true, note).await?;
    }
    let mut existing = BTreeSet::new();
    for key in candidates {
        match cluster.read(key.clone()).await?.map(|kv| decode(&kv.value)) {
            Some(Content::Encrypted(_)) => {
                let key = ObjectKey::parse(&key).expect("a candidate has a name");
                existing.extend(wanted.uids_at(&key).map(str::to_owned));
            }
            Some(content) if !content.is_terminating() => {
                existing.extend(content.object().map(|it| it.uid().to_owned()))
            }
            _ => {}
        }
    }
    Ok(existing)
}

/// Infers the UIDs of encrypted objects from the owner references of other old objects, matching by
/// name, namespace and kind.
pub(super) fn infer_uids(entries: &mut [Entry]) {
    let mut owners = Owners::default();
    for entry in entries.iter().filter(|it| it.kv.version > 0) {
        entry.owners().iter().for_each(|owner| owners.add(owner, entry));
    }
    for entry in entries.iter_mut().filter(|it| it.is_encrypted() && it.kv.version > 0) {
        entry.uid = entry.key().and_then(|key| owners.uids_at(&key).next().map(str::to_owned));
    }
}

/// The `ownerReferences` of some objects, by the name of the owner.
#[derive(Default)]
struct Owners(BTreeMap<String, BTreeSet<OwnerReference>>);

impl Owners {
    /// Adds one item of the `ownerReferences` of `dependent`.
    fn add(&mut self, owner: &Value, dependent: &Entry) {
        let reference = OwnerReference {
            namespace: dependent.key().and_then(|key| key.namespace).map(str::to_owned),
            resource_stem: string(&owner["kind"]).to_lowercase().trim_end_matches('y').to_owned(),
            uid: string(&owner["uid"]).to_owned(),
        };
        self.0.entry(string(&owner["name"]).to_owned()).or_default().insert(reference);
    }

    fn has_name(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns the UIDs of the owners whose name, kind and namespace fit `key`. That is all we can
    /// compare for an encrypted object.
    fn uids_at(&self, key: &ObjectKey<'_>) -> impl Iterator<Item = &str> {
        let references = self.0.get(key.name).into_iter().flatten();
        references.filter(move |it| it.fits(key)).map(|it| it.uid.as_str())
    }
}

/// An item of `ownerReferences`, without the owner's name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct OwnerReference {
    /// The namespace of the dependent.
    namespace: Option<String>,
    /// How the name of the owner's resource begins. That name is usually the plural of the kind. A
    /// final "y" is dropped, so that "policy" matches "policies".
    resource_stem: String,
    uid: String,
}

impl OwnerReference {
    /// Returns `true` if the object at `key` can be the owner, provided that it has its name.
    fn fits(&self, key: &ObjectKey<'_>) -> bool {
        key.resource.starts_with(&self.resource_stem)
            && (key.namespace.is_none() || key.namespace == self.namespace.as_deref())
    }
}
