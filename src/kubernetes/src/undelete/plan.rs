//! The plan: what happens to each key, and in which order objects of Kubernetes come back. It does
//! no I/O.
//!
//! Controllers see each write immediately, so the order has these rules:
//! - An owner comes first, because the garbage collector deletes a dependent without one.
//! - An object and its direct dependents share a transaction. Otherwise, its controller would
//!   create the missing dependents with new UIDs. Objects with neither owners nor dependents come
//!   even earlier, because a StatefulSet does not always own its volume claims.
//! - Each further generation is a *wave* of its own, which follows after a pause, because the
//!   garbage collector remembers deleted owners. If it learns of a pod before its ReplicaSet, it
//!   examines the ReplicaSet, assumes that the Deployment is still deleted, and deletes both.
//! - The Namespace object comes last. That keeps controllers out until then, because nothing can be
//!   created in a missing namespace.
//! - CustomResourceDefinitions come first, because the garbage collector takes an owner for missing
//!   until the API server serves its resource.
//! - Volumes come last too, because Kubernetes reclaims a volume whose claim is missing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::text::printable;
use serde_json::{Value, json};

use crate::{Content, ObjectKey, Title, decode, items, string};

/// The longest of the [`SPEC_FIELDS`] of a custom resource that a plan keeps, in JSON.
const CUSTOM_FIELD_BYTES_MAX: usize = 1000;

/// The fields that a plan looks at. A whole object takes ten times the memory of its value.
const METADATA_FIELDS: [&str; 8] = [
    "generation",
    "name",
    "namespace",
    "uid",
    "creationTimestamp",
    "ownerReferences",
    "deletionTimestamp",
    "finalizers",
];
const SPEC_FIELDS: [&str; 9] = [
    "replicas",
    "ordinals",
    "persistentVolumeClaimRetentionPolicy",
    "clusterIPs",
    "ports",
    "healthCheckNodePort",
    "volumeName",
    "claimRef",
    "persistentVolumeReclaimPolicy",
];

/// One item of a plan: a version of a key, and what to do with it.
pub struct Entry {
    /// The version to write, or the present one if the action deletes it.
    pub kv: KeyValue,
    /// The decoded value, with only the fields that a plan needs.
    pub content: Content,
    /// The object's UID. For an encrypted object, it is inferred from its dependents' owner
    /// references.
    pub uid: Option<String>,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Write the key if it still has this `mod_revision`. With 0, it must still be missing.
    Put(i64),
    /// Delete the key if it still has this `mod_revision`.
    Delete(i64),
    /// The key exists, and needs no write. The printed plan only counts these.
    Keep,
    /// A rewind leaves an encrypted object alone that was created again, and that others need. We
    /// cannot tell whether it is another object, or the old one that an earlier rewind has put
    /// back, so this is no failure.
    MaybeReplaced,
    /// The key is not written, for this reason.
    Skip(String),
    /// The key cannot be restored, for this reason. That makes the command fail.
    LeaveOut(String),
}

impl Action {
    /// Returns why the key is not written, or an empty string if there is nothing to explain.
    pub fn reason(&self) -> &str {
        match self {
            Self::Put(_) | Self::Delete(_) | Self::Keep => "",
            Self::MaybeReplaced => "it is encrypted, was created again, and stays",
            Self::Skip(reason) | Self::LeaveOut(reason) => reason,
        }
    }
}

impl Entry {
    /// Makes an entry for the old version `kv`, and decodes its value. The initial action is to
    /// write the key if it is missing.
    pub fn new(kv: KeyValue) -> Self {
        let mut content = decode(&kv.value);
        if let Content::Object(object) = &mut content {
            object.tree = outline(&object.tree);
        }
        Self {
            uid: content.object().map(|it| it.uid().to_owned()),
            content,
            kv,
            action: Action::Put(0),
        }
    }

    /// Makes an entry whose value is not decoded.
    pub fn plain(kv: KeyValue) -> Self {
        Self { kv, content: Content::Other, uid: None, action: Action::Put(0) }
    }

    pub fn is_put(&self) -> bool {
        matches!(self.action, Action::Put(_))
    }

    pub fn is_creation(&self) -> bool {
        self.action == Action::Put(0)
    }

    pub fn is_deletion(&self) -> bool {
        matches!(self.action, Action::Delete(_))
    }

    pub fn is_write(&self) -> bool {
        self.is_put() || self.is_deletion()
    }

    /// Returns `true` if Kubernetes recreates this object itself, or if it has no content that
    /// matters. A new one is then as good as the old one.
    pub(crate) fn is_interchangeable(&self) -> bool {
        self.key().is_some_and(|key| {
            matches!(
                (&*key.resource, key.name),
                ("namespaces", _)
                    | ("serviceaccounts", "default")
                    | ("configmaps", "kube-root-ca.crt")
            )
        })
    }

    /// Returns the UIDs of the object's owners.
    pub fn owner_uids(&self) -> impl Iterator<Item = &str> {
        self.owners().iter().map(|owner| string(&owner["uid"]))
    }

    /// Returns the UID of the claim that a volume is bound to.
    pub fn claim_uid(&self) -> Option<&str> {
        self.content.object()?.tree["spec"]["claimRef"]["uid"].as_str()
    }

    /// Parses the key as that of a Kubernetes object. Returns `None` if the key or the value does
    /// not belong to Kubernetes.
    pub fn key(&self) -> Option<ObjectKey<'_>> {
        if matches!(self.content, Content::Other) { None } else { ObjectKey::parse(&self.kv.key) }
    }

    /// Returns the object's kind and name, sanitised for a terminal. For any other value, returns
    /// the word "key" and the key itself.
    pub fn title(&self) -> Title {
        let Title { kind, name } = self.content.title(&self.kv.key).unwrap_or_else(|| Title {
            kind: "key".to_owned(),
            name: String::from_utf8_lossy(&self.kv.key).into_owned(),
        });
        Title { kind: printable(&kind), name: printable(&name) }
    }

    pub fn owners(&self) -> &[Value] {
        self.content.object().map_or(&[], |it| items(&it.metadata()["ownerReferences"]))
    }

    /// Tells whether the entry will be written and has the type `resource`, such as `pods`.
    pub(super) fn is_put_of(&self, resource: &str) -> bool {
        self.is_put() && self.key().is_some_and(|key| key.resource == resource)
    }

    /// Tells whether the object is too short-lived to be worth restoring: an Event, an API server's
    /// address (`masterleases`), or any other object with a lease.
    pub fn is_expiring(&self) -> bool {
        self.key().is_some_and(|key| {
            self.kv.lease != 0 || ["events", "masterleases"].contains(&&*key.resource)
        })
    }

    pub fn is_encrypted(&self) -> bool {
        matches!(self.content, Content::Encrypted(_))
    }
}

/// Copies the type of an object, and its [`METADATA_FIELDS`] and [`SPEC_FIELDS`].
fn outline(tree: &Value) -> Value {
    let part = |fields: &Value, names: &[&str]| -> Value {
        names.iter().filter_map(|name| Some((*name, fields.get(name)?.clone()))).collect()
    };
    let mut spec = part(&tree["spec"], &SPEC_FIELDS);
    // A custom resource may have anything under these names, and a plan keeps all its outlines.
    let is_custom = string(&tree["apiVersion"]).contains('.');
    if is_custom && let Some(fields) = spec.as_object_mut() {
        fields.retain(|_, value| value.to_string().len() <= CUSTOM_FIELD_BYTES_MAX);
    }
    json!({
        "kind": tree["kind"],
        "metadata": part(&tree["metadata"], &METADATA_FIELDS),
        "spec": spec,
    })
}

/// Infers the UIDs of encrypted objects from the owner references of other objects, matching by
/// name, namespace and kind. An old object and a new one may have the same name, so deletions are
/// only matched with deletions.
pub(crate) fn infer_uids(entries: &mut [Entry]) {
    for is_deletion in [false, true] {
        let mut owners = Owners::default();
        for entry in entries.iter().filter(|it| it.is_deletion() == is_deletion) {
            owners.add_all_of(entry);
        }
        let is_wanted = |it: &&mut Entry| it.is_encrypted() && it.is_deletion() == is_deletion;
        for entry in entries.iter_mut().filter(is_wanted) {
            entry.uid = entry.key().and_then(|key| owners.uids_at(&key).next().map(str::to_owned));
        }
    }
}

/// The `ownerReferences` of some objects, by the name of the owner.
#[derive(Default)]
pub(crate) struct Owners(BTreeMap<String, BTreeSet<OwnerReference>>);

impl Owners {
    /// Adds one item of the `ownerReferences` of `dependent`.
    pub(crate) fn add(&mut self, owner: &Value, dependent: &Entry) {
        let reference = OwnerReference {
            namespace: dependent.key().and_then(|key| key.namespace).map(str::to_owned),
            resource_stem: string(&owner["kind"]).to_lowercase().trim_end_matches('y').to_owned(),
            uid: string(&owner["uid"]).to_owned(),
        };
        self.0.entry(string(&owner["name"]).to_owned()).or_default().insert(reference);
    }

    pub(crate) fn add_all_of(&mut self, dependent: &Entry) {
        for owner in dependent.owners() {
            self.add(owner, dependent);
        }
    }

    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(crate) fn contains(&self, name: &str, uid: &str) -> bool {
        self.0.get(name).into_iter().flatten().any(|it| it.uid == uid)
    }

    /// Returns the UIDs of the owners whose name, kind and namespace fit `key`. That is all we can
    /// compare for an encrypted object.
    pub(crate) fn uids_at(&self, key: &ObjectKey<'_>) -> impl Iterator<Item = &str> {
        let references = self.0.get(key.name).into_iter().flatten();
        references.filter(move |it| it.fits(key)).map(|it| it.uid.as_str())
    }

    pub(crate) fn may_contain(&self, key: &ObjectKey<'_>) -> bool {
        self.uids_at(key).next().is_some()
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

/// Guesses how many levels of owners (0 to 2) are above an object whose owners cannot be read.
fn usual_generation(resource: &str) -> usize {
    match resource {
        "deployments" | "cronjobs" => 0,
        custom if custom.contains('.') => 0,
        "replicasets" | "statefulsets" | "daemonsets" | "jobs" | "services" => 1,
        _ => 2,
    }
}

/// Marks objects as `LeaveOut` if none of their owners exists or will be restored, because the
/// garbage collector would delete them again. Repeats, since that can orphan further objects.
/// `existing` has the UIDs of the owners that are in the cluster now.
pub(super) fn leave_out_orphans(entries: &mut [Entry], existing: &BTreeSet<String>) {
    loop {
        let returning: BTreeSet<String> =
            entries.iter().filter(|it| it.is_put()).filter_map(|it| it.uid.clone()).collect();
        let is_missing = |owner: &Value| {
            ![existing, &returning].iter().any(|uids| uids.contains(string(&owner["uid"])))
        };
        let mut has_changed = false;
        for entry in entries.iter_mut().filter(|it| it.is_put()) {
            if let [first, ..] = entry.owners()
                && entry.owners().iter().all(is_missing)
            {
                let kind = string(&first["kind"]);
                let name = string(&first["name"]);
                entry.action = Action::LeaveOut(format!(
                    "its owner {kind} {name} is gone, so Kubernetes would delete it again"
                ));
                has_changed = true;
            }
        }
        if !has_changed {
            return;
        }
    }
}

const DEFINITIONS_WAVE: usize = 0;
/// The wave of all objects without owners, and of their direct dependents.
const FIRST_WAVE: usize = 1;
/// The first of three waves for objects whose owners are unknown.
const GUESSED_WAVE: usize = LAST_WAVE - 3;
const LAST_WAVE: usize = usize::MAX;

/// The place of an object in the order of writes.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The phase in which the object is written. The caller pauses between waves.
    wave: usize,
    /// Groups the objects with the same topmost owner: that owner's index plus 1. It is 0 for an
    /// object with neither owners nor dependents.
    family: usize,
    /// The number of levels of owners above the object.
    depth: usize,
}

/// Writes that follow each other without a pause.
pub struct Step<'e> {
    /// The entries of a group should share a transaction.
    pub groups: Vec<Vec<&'e Entry>>,
    /// Whether the controllers must see these writes before the next step begins.
    pub needs_pause: bool,
}

/// Orders the puts so that Kubernetes' controllers keep the objects: owners before their
/// dependents, and namespaces last. Each step is one wave.
pub fn steps_of_puts(entries: &[Entry]) -> Vec<Step<'_>> {
    let mut ranked = ranked(entries.iter().filter(|it| it.is_put()).collect());
    ranked.sort_by_key(|it| it.rank);
    let step = |wave| Step { groups: families(wave), needs_pause: true };
    ranked.chunk_by(|a, b| a.rank.wave == b.rank.wave).map(step).collect()
}

/// Orders deletions the other way round. Namespaces go first, which keeps controllers from creating
/// their objects again. An owner shares a transaction with all its dependents, because their
/// deletion would make its controller write it.
pub(crate) fn deletion_steps(deletions: Vec<&Entry>) -> Vec<Step<'_>> {
    let mut ranked = ranked(deletions);
    ranked.reverse();
    let first: Vec<Ranked<'_>> = ranked.extract_if(.., |it| it.rank.wave == LAST_WAVE).collect();
    ranked.sort_by_key(|Ranked { rank, .. }| {
        (rank.wave == DEFINITIONS_WAVE, rank.family, Reverse(rank.wave), Reverse(rank.depth))
    });
    let steps = [
        Step { groups: families(&first), needs_pause: true },
        Step { groups: families(&ranked), needs_pause: false },
    ];
    steps.into_iter().filter(|step| !step.groups.is_empty()).collect()
}

struct Ranked<'e> {
    rank: Rank,
    entry: &'e Entry,
}

/// Ranks `entries`, and sorts them by age, because an owner is usually older than its dependents.
/// That also orders encrypted objects, whose owner references cannot be read.
fn ranked(mut entries: Vec<&Entry>) -> Vec<Ranked<'_>> {
    entries.sort_by_key(|it| it.kv.create_revision);
    ranks(&entries).into_iter().zip(entries).map(|(rank, entry)| Ranked { rank, entry }).collect()
}

fn families<'e>(ranked: &[Ranked<'e>]) -> Vec<Vec<&'e Entry>> {
    let families = ranked.chunk_by(|a, b| a.rank.family == b.rank.family);
    families.map(|family| family.iter().map(|it| it.entry).collect()).collect()
}

/// Returns the rank of each entry of `puts`.
fn ranks(puts: &[&Entry]) -> Vec<Rank> {
    let by_uid: BTreeMap<&str, usize> =
        puts.iter().enumerate().filter_map(|(at, it)| Some((it.uid.as_deref()?, at))).collect();
    let index_of = |owner: &Value| by_uid.get(string(&owner["uid"])).copied();
    let owners: Vec<Vec<usize>> =
        puts.iter().map(|entry| entry.owners().iter().filter_map(index_of).collect()).collect();
    let with_dependents: BTreeSet<usize> = owners.iter().flatten().copied().collect();
    let by_ownership = ranks_by_ownership(&owners, &with_dependents);

    let in_wave = |wave| Rank { wave, ..Rank::default() };
    let mut ranks = Vec::new();
    for (at, entry) in puts.iter().enumerate() {
        let has_dependents = with_dependents.contains(&at);
        let Some(key) = entry.key() else {
            ranks.push(in_wave(FIRST_WAVE));
            continue;
        };
        let is_last = key.is_namespace() || key.resource == "persistentvolumes";
        let is_overwrite = entry.is_put() && !entry.is_creation();
        ranks.push(match by_ownership[at] {
            // An owner of other objects must precede them.
            _ if is_last && !has_dependents => in_wave(LAST_WAVE),
            _ if key.is_definition() && owners[at].is_empty() => in_wave(DEFINITIONS_WAVE),
            Some(rank) if !entry.is_encrypted() || has_dependents => rank,
            // The owners are unknown or form a cycle. Existing objects share a wave, because their
            // controllers would change them during a pause.
            _ if is_overwrite => in_wave(LAST_WAVE - 1),
            _ => in_wave(GUESSED_WAVE + usual_generation(&key.resource)),
        });
    }
    ranks
}

/// Ranks each object once all its owners have a rank. Objects in a cycle never get one. `owners`
/// has the indexes of each object's owners.
fn ranks_by_ownership(
    owners: &[Vec<usize>],
    with_dependents: &BTreeSet<usize>,
) -> Vec<Option<Rank>> {
    let mut ranks: Vec<Option<Rank>> = vec![None; owners.len()];
    loop {
        let mut has_changed = false;
        for (at, owners) in owners.iter().enumerate() {
            if ranks[at].is_some() {
                continue;
            }
            let above: Option<Vec<Rank>> = owners.iter().map(|owner| ranks[*owner]).collect();
            let Some(above) = above else { continue };

            let depth = above.iter().map(|it| it.depth + 1).max().unwrap_or(0);
            let own_family = if with_dependents.contains(&at) { at + 1 } else { 0 };
            let family = above.iter().map(|it| it.family).max().unwrap_or(own_family);
            // Each level below the direct dependents gets its own wave.
            ranks[at] = Some(Rank { wave: FIRST_WAVE + depth.saturating_sub(1), family, depth });
            has_changed = true;
        }
        if !has_changed {
            return ranks;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes objects from words such as `pods/a<rs`, which means that `rs` owns the pod `a`. Each
    /// name is also the UID.
    fn entries(words: &str) -> Vec<Entry> {
        let entry = |(create_revision, word): (i64, &str)| {
            let mut parts = word.split('<');
            let (resource, name) = parts.next().and_then(|it| it.split_once('/')).expect("a key");
            let owners = Value::from_iter(
                parts.map(|owner| json!({"kind": "Owner", "name": owner, "uid": owner})),
            );
            let object = json!({
                "apiVersion": "v1", "kind": resource,
                "metadata": {"name": name, "uid": name, "ownerReferences": owners}
            });
            let value = if ["secrets", "owners", "jobs", "cronjobs"].contains(&resource) {
                "k8s:enc:aescbc:v1:key:…".to_owned()
            } else {
                object.to_string()
            };
            let key = format!("/registry/{resource}/{name}").into();
            Entry::new(KeyValue {
                key,
                value: value.into(),
                create_revision,
                ..KeyValue::default()
            })
        };
        (1..).zip(words.split(' ')).map(entry).collect()
    }

    /// Shows waves with `|` between them, and transactions with a comma.
    fn order(entries: &[Entry]) -> String {
        let batch = |batch: &Vec<&Entry>| {
            batch.iter().map(|it| it.title().name).collect::<Vec<_>>().join(" ")
        };
        steps_of_puts(entries)
            .iter()
            .map(|step| step.groups.iter().map(batch).collect::<Vec<_>>().join(", "))
            .collect::<Vec<_>>()
            .join(" | ")
    }

    #[test]
    fn owners_come_with_their_dependents_and_the_namespace_comes_last() {
        let all = "namespaces/shop secrets/key claims/adopted<db pods/web-1<rs sets/rs<web \
                   deployments/web sets/db claims/data pods/both<db<web";
        assert_eq!(order(&entries(all)), "data, web rs, db adopted both | web-1 | key | shop");
    }

    #[test]
    fn encrypted_objects_are_ordered_by_their_dependents_or_else_by_their_resources() {
        let mut entries = entries("secrets/key jobs/job cronjobs/cron pods/a<hidden owners/hidden");
        infer_uids(&mut entries);
        leave_out_orphans(&mut entries, &BTreeSet::new());
        assert_eq!(order(&entries), "hidden a | cron | job | key");
    }

    #[test]
    fn owners_in_a_cycle_share_a_transaction() {
        assert_eq!(order(&entries("things/a<b things/b<a things/c things/d<d")), "c | a b d");
    }

    #[test]
    fn dependents_of_a_missing_owner_are_left_out() {
        let mut entries = entries("pods/a<rs sets/rs<gone pods/b<gone<exists pods/c<db sets/db");
        leave_out_orphans(&mut entries, &BTreeSet::from(["exists".to_owned()]));
        assert_eq!(order(&entries), "b, db c");
    }
}
