//! Finds the deletions that would harm an object that stays.
//!
//! An object that stays *holds* its owners, because the garbage collector would delete it without
//! them. It also holds its namespace and its CustomResourceDefinition, and a pod holds the Secrets,
//! ConfigMaps and ServiceAccount that it uses. A held object stays too, so a new pod holds its
//! ReplicaSet, and that holds its Deployment.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;
use serde_json::Value;

use super::rules::{CURRENT, DERIVED, LEAVES, entry_of};
use crate::undelete::{Cluster, Entry, Owners, namespace_key};
use crate::{DEFINITIONS, ObjectKey, decode, items, string};

/// The keys that must not be deleted, each with the reason.
pub type Held = BTreeMap<Bytes, &'static str>;

/// Returns which deletions of `entries` the other objects of `cluster` hold. Only an object that
/// was written after the revision `since` is read for its owners, unless it is among `own_writes`.
///
/// # Errors
/// If a read of the cluster fails.
pub async fn held<C: Cluster>(
    cluster: &C,
    entries: &[Entry],
    since: i64,
    own_writes: &BTreeSet<Bytes>,
) -> Result<Held, C::Error> {
    let deletions = Vec::from_iter(entries.iter().filter(|it| it.is_deletion()));
    let keys = Vec::from_iter(deletions.iter().filter_map(|it| it.key()));
    let roots: BTreeSet<&str> = keys.iter().map(|key| key.root).collect();
    let namespaces: BTreeSet<Option<&str>> = keys.iter().map(|key| key.namespace).collect();
    let deleted = deletions.iter().map(|it| it.kv.key.clone()).collect();
    let mut holders = Holders { deleted, ..Holders::default() };

    let mut changed = Vec::new();
    for root in roots {
        let note = |kv: KeyValue| {
            let Some(key) = ObjectKey::parse(&kv.key) else { return };
            let is_disposable = CURRENT.iter().chain(&DERIVED).any(|it| *it == key.resource);
            if is_disposable || holders.deleted.contains(&kv.key) {
                return;
            }
            holders.add_place(&key);
            // An owner is cluster-wide, or in the namespace of its dependent.
            let is_near = namespaces.contains(&None) || namespaces.contains(&key.namespace);
            if is_near && kv.mod_revision > since && !own_writes.contains(&kv.key) {
                // Copy the key, because a slice would keep its whole response in memory.
                changed.push(Bytes::copy_from_slice(&kv.key));
            }
        };
        cluster.list(root, /* keys_only */ true, note).await?;
    }
    for key in changed {
        if let Some(kv) = cluster.read(key).await? {
            holders.add(&entry_of(&kv));
        }
    }
    // A pod does not mind if the old object with the same name takes the place of a new one.
    for entry in entries.iter().filter(|it| it.is_creation()) {
        holders.used.remove(&entry.kv.key);
    }

    let mut held = Held::new();
    loop {
        let count = held.len();
        holders.hide_owners_of_owners();
        for entry in &deletions {
            if let Some(reason) = holders.reason_to_keep(entry) {
                held.insert(entry.kv.key.clone(), reason);
                holders.keep(entry);
            }
        }
        if held.len() == count {
            return Ok(held);
        }
    }
}

/// What the objects that stay need.
#[derive(Default)]
struct Holders {
    /// The keys whose deletion is not cancelled so far.
    deleted: BTreeSet<Bytes>,
    /// The keys of their namespaces and CustomResourceDefinitions.
    places: BTreeSet<Bytes>,
    owners: Owners,
    /// The namespaces in which encryption hides an owner. `None` stands for cluster-wide objects,
    /// which may own objects anywhere.
    hidden: BTreeSet<Option<String>>,
    /// The keys of the encrypted [`LEAVES`] that stay.
    leaves: Vec<Bytes>,
    /// The keys of the objects that their pods use.
    used: BTreeSet<Bytes>,
    /// The objects whose deletion was cancelled.
    kept_uids: BTreeSet<String>,
    /// The namespaces in which one of those is a custom resource, whose operator may have made
    /// Secrets for it.
    operated: BTreeSet<String>,
}

impl Holders {
    fn add_place(&mut self, key: &ObjectKey<'_>) {
        if let Some(namespace) = key.namespace {
            self.places.insert(namespace_key(key.root, namespace));
        }
        if key.resource.contains('.') {
            self.places.insert(format!("{}{DEFINITIONS}/{}", key.root, key.resource).into());
        }
    }

    fn add(&mut self, entry: &Entry) {
        let Some(key) = entry.key() else { return };
        self.owners.add_all_of(entry);
        // `entry.content` has only an outline of the pod, without its volumes and containers.
        if key.resource == "pods"
            && let Some(pod) = decode(&entry.kv.value).object()
        {
            let namespace = key.namespace.unwrap_or_default();
            for_each_use(&pod.tree["spec"], &mut |resource, name| {
                self.used.insert(format!("{}{resource}/{namespace}/{name}", key.root).into());
            });
        }

        if entry.content.object().is_some() {
            return;
        }
        if LEAVES.contains(&&*key.resource) {
            self.leaves.push(entry.kv.key.clone());
        } else {
            self.hidden.extend([key.namespace.map(str::to_owned), None]);
        }
    }

    fn hide_owners_of_owners(&mut self) {
        for key in self.leaves.iter().filter_map(|key| ObjectKey::parse(key)) {
            if self.owners.may_contain(&key) {
                self.hidden.extend([key.namespace.map(str::to_owned), None]);
            }
        }
    }

    fn keep(&mut self, entry: &Entry) {
        self.deleted.remove(&entry.kv.key);
        self.kept_uids.extend(entry.uid.clone());
        let Some(key) = entry.key() else { return };
        self.add_place(&key);
        if key.resource.contains('.') {
            self.operated.extend(key.namespace.map(str::to_owned));
        }
        // These have no owners, however they are stored.
        if !entry.is_interchangeable() {
            self.add(entry);
        }
    }

    fn is_owner(&self, entry: &Entry) -> bool {
        let Some(key) = entry.key() else { return false };
        match entry.content.object() {
            Some(object) => self.owners.contains(key.name, object.uid()),
            None => self.owners.may_contain(&key),
        }
    }

    /// Returns `None` if `entry` may be deleted, or is kept already.
    fn reason_to_keep(&self, entry: &Entry) -> Option<&'static str> {
        if !self.deleted.contains(&entry.kv.key) {
            return None;
        }
        let key = entry.key()?;
        let is_place = key.is_namespace() || key.is_definition();
        let home_stays =
            key.namespace.is_some_and(|it| !self.deleted.contains(&namespace_key(key.root, it)));
        let is_operated = key.namespace.is_some_and(|it| self.operated.contains(it));

        if self.places.contains(&entry.kv.key) {
            Some("it contains objects that stay")
        } else if self.is_owner(entry) {
            Some("it owns objects that stay")
        } else if entry.owner_uids().any(|uid| self.kept_uids.contains(uid)) {
            // An operator would create it again, perhaps with another password.
            Some("its owner stays")
        } else if entry.is_interchangeable() && home_stays {
            Some("Kubernetes creates it in each namespace")
        } else if self.used.contains(&entry.kv.key) {
            Some("a pod uses it")
        } else if entry.is_encrypted() && is_operated {
            Some("encryption hides whether its owner stays")
        } else if !is_place && self.hidden.contains(&key.namespace.map(str::to_owned)) {
            Some("encryption hides whether it owns objects that stay")
        } else {
            None
        }
    }
}

/// Calls `each` with the resource and the name of each object that a part of a pod's `spec` uses.
fn for_each_use(part: &Value, each: &mut impl FnMut(&str, &str)) {
    for item in items(part) {
        for_each_use(item, each);
    }
    for (field, value) in part.as_object().into_iter().flatten() {
        match field.as_str() {
            "serviceAccountName" => each("serviceaccounts", string(value)),
            "secretName" => each("secrets", string(value)),
            "secret" | "secretRef" | "secretKeyRef" => each("secrets", string(&value["name"])),
            "imagePullSecrets" => {
                items(value).iter().for_each(|it| each("secrets", string(&it["name"])));
            }
            "configMap" | "configMapRef" | "configMapKeyRef" => {
                each("configmaps", string(&value["name"]));
            }
            _ => {}
        }
        for_each_use(value, each);
    }
}
