//! Chooses what a rewind does with one key, and which keys it leaves alone.

use std::collections::BTreeSet;

use bytes::Bytes;
use chrono::DateTime;
use mainstay_proto::mvccpb::KeyValue;
use serde_json::Value;

use super::{Options, Versions};
use crate::undelete::{Action, Entry, namespace_key};
use crate::{ObjectKey, decode, items, string};

/// The key with which API servers agree on the next compaction.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// Kubernetes keeps these equal to the real world, so an old version is only wrong. `ranges` and
/// `ipaddresses` record the addresses of Services, and the API server repairs them.
pub(super) const CURRENT: [&str; 7] = [
    "leases",
    "masterleases",
    "events",
    "ranges",
    "ipaddresses",
    "volumeattachments",
    "resourceslices",
];

const KEPT_CURRENT: &str = "Kubernetes keeps it up to date";

/// These stand for a process, a machine, a disk or a device.
const LIVING: [&str; 6] =
    ["pods", "nodes", "csinodes", "persistentvolumeclaims", "persistentvolumes", "resourceclaims"];

/// The kinds whose dependents describe them, such as a network plugin's record of a pod.
const LIVING_OWNERS: [&str; 2] = ["Pod", "Node"];

/// Controllers derive these from the running pods. An old version would send traffic to dead
/// addresses, and the EndpointSlice controller stops at a `generation` that has gone back.
pub(super) const DERIVED: [&str; 2] = ["endpoints", "endpointslices"];

/// Most clusters encrypt only these. They hardly ever own a pod or a volume, so their hidden owners
/// only count if they are known to own something.
pub(super) const LEAVES: [&str; 2] = ["secrets", "configmaps"];

/// If such an object is missing while its controller exists, the controller has replaced it or has
/// finished with it. The order matters: owners come before their dependents.
const REPLACEABLE: [&str; 3] = ["jobs", "pods", "endpointslices"];

/// Returns no entry if the key needs no write, and two if a deletion must precede the put.
pub(super) fn entries_for(versions: &Versions, options: Options) -> Vec<Entry> {
    let old = versions.old.as_ref().map(entry_of);
    let now = versions.new.as_ref().map(entry_of);
    if let (Some(old), Some(now)) = (&old, &now)
        && old.kv.value == now.kv.value
    {
        return Vec::new();
    }
    if let Some(reason) = reason_to_skip(old.as_ref(), now.as_ref(), options) {
        let action = Action::Skip(reason.to_owned());
        return Vec::from_iter(old.or(now).map(|entry| Entry { action, ..entry }));
    }

    let deletion = |now: Entry| Entry { action: Action::Delete(now.kv.mod_revision), ..now };
    match (old, now) {
        (None, None) => Vec::new(),
        (Some(old), None) => vec![old],
        (None, Some(now)) => vec![deletion(now)],
        (Some(old), Some(now)) => {
            // The finalizers of a terminating object must run, so `decide_objects` waits for it.
            let must_wait = now.content.is_terminating() && !options.is_raw;
            if is_another(&old, &now) && !must_wait {
                vec![deletion(now), old]
            } else {
                vec![Entry { action: Action::Put(now.kv.mod_revision), ..old }]
            }
        }
    }
}

/// Decodes the value if an API server has stored it. A manifest that another program has stored
/// has no UID, and is a plain value.
pub(super) fn entry_of(kv: &KeyValue) -> Entry {
    if ObjectKey::parse(&kv.key).is_none() {
        return Entry::plain(kv.clone());
    }
    let entry = Entry::new(kv.clone());
    let is_manifest =
        entry.content.object().is_some_and(|it| it.uid().is_empty() && it.encoding != "protobuf");
    if is_manifest { Entry::plain(entry.kv) } else { entry }
}

/// Returns `true` if the object was deleted, and `now` was created under its name. Watchers must
/// then see a deletion, because they take a changed value for the same object.
fn is_another(old: &Entry, now: &Entry) -> bool {
    if old.key().is_none() || now.key().is_none() {
        return false;
    }
    match (&old.uid, &now.uid) {
        (Some(old), Some(now)) => old != now,
        _ => old.kv.create_revision != now.kv.create_revision,
    }
}

fn reason_to_skip(
    old: Option<&Entry>,
    now: Option<&Entry>,
    options: Options,
) -> Option<&'static str> {
    let either = now.or(old)?;
    if [old, now].into_iter().flatten().any(|it| it.kv.lease != 0) {
        return Some("it has a lease");
    }
    if options.is_raw {
        return None;
    }
    let resource = either.key().map(|key| key.resource).unwrap_or_default();
    if either.kv.key == COMPACTION_KEY || CURRENT.contains(&&*resource) {
        return Some(KEPT_CURRENT);
    }

    // The other rules spare what exists.
    let now = now?;
    let is_living_owner = |owner: &Value| LIVING_OWNERS.contains(&string(&owner["kind"]));
    let may_go = resource == "pods" || DERIVED.contains(&&*resource);
    let is_undone = may_go && old.is_none() && was_restored(now, options);
    // Without the overwrite, the claim's finalizer would soon let its volume go.
    let is_rescued = now.content.is_terminating()
        && old.is_some_and(|old| !is_another(old, now))
        && resource == "persistentvolumeclaims";

    if is_undone || is_rescued {
        None
    } else if LIVING.contains(&&*resource) || now.owners().iter().any(is_living_owner) {
        Some("it stands for something that exists")
    } else if DERIVED.contains(&&*resource) {
        Some(KEPT_CURRENT)
    } else if old.is_some_and(|old| would_run_again(&resource, old, now)) {
        Some("it would run again")
    } else if old.is_some_and(|old| gains_an_owner(old, now)) {
        Some("it had another owner")
    } else if now.content.is_terminating() && old.is_none() {
        Some("Kubernetes is deleting it")
    } else {
        None
    }
}

/// Returns `true` in an undo if the undone rewind has created `now`, and not another client since.
/// A restored object keeps its `creationTimestamp`. Of an encrypted one, we know only the key.
fn was_restored(now: &Entry, options: Options) -> bool {
    let Some(undone_at) = options.undone_at else { return false };
    let Some(object) = now.content.object() else { return true };
    let created = DateTime::parse_from_rfc3339(string(&object.metadata()["creationTimestamp"]));
    created.is_ok_and(|created| created.timestamp() < undone_at)
}

/// The status of a Job or a CronJob records what has run. A CronJob goes back anyway if its `spec`
/// is known to have changed.
fn would_run_again(resource: &str, old: &Entry, now: &Entry) -> bool {
    let generation = |entry: &Entry| entry.content.object()?.metadata()["generation"].as_i64();
    let has_same_spec = generation(old) == generation(now) && !is_another(old, now);
    resource == "jobs" || (resource == "cronjobs" && has_same_spec)
}

/// Returns `true` if the object has been orphaned since `old`. With its old owner, it would go
/// whenever that owner goes. A controller adopts its orphans by itself.
fn gains_an_owner(old: &Entry, now: &Entry) -> bool {
    let is_lost = |uid: &str| now.owner_uids().all(|other| other != uid);
    !is_another(old, now) && old.owner_uids().any(is_lost)
}

/// Skips the APIService of each group whose CustomResourceDefinitions differ. The API server
/// creates or deletes it as soon as it sees the definition, so our own write would fail.
pub(super) fn skip_automatic_services(entries: &mut [Entry]) {
    // Both names are `WORD.GROUP`, such as `things.example.com` and `v1.example.com`.
    let group_of = |key: &ObjectKey<'_>| Some(key.name.split_once('.')?.1.to_owned());
    let definitions = entries.iter().filter_map(Entry::key).filter(ObjectKey::is_definition);
    let groups: BTreeSet<String> = definitions.filter_map(|key| group_of(&key)).collect();
    for entry in entries {
        let key = entry.key().filter(|key| key.resource == "apiservices.apiregistration.k8s.io");
        if key.and_then(|key| group_of(&key)).is_some_and(|group| groups.contains(&group)) {
            entry.action = Action::Skip(KEPT_CURRENT.to_owned());
        }
    }
}

/// Skips the missing objects that a controller has dropped in its normal work, and their
/// dependents. Otherwise, a ReplicaSet would see too many pods, and might delete running ones.
pub(super) fn skip_needless_creations(entries: &mut [Entry]) {
    let is_missing = |entry: &&Entry| matches!(entry.action, Action::Put(0) | Action::LeaveOut(_));
    let missing = entries.iter().filter(is_missing).filter_map(|it| it.uid.clone()).collect();

    for resource in REPLACEABLE {
        let creations = || entries.iter().filter(|it| it.is_creation());
        let uids: BTreeSet<String> = creations().filter_map(|it| it.uid.clone()).collect();
        let keys: BTreeSet<_> = creations().map(|it| it.kv.key.clone()).collect();
        let stays_behind =
            |owner: &Value| owner["controller"] == true && !uids.contains(string(&owner["uid"]));

        for entry in entries.iter_mut().filter(|it| it.is_creation()) {
            let Some(key) = entry.key().filter(|key| key.resource == resource) else { continue };
            let home = namespace_key(key.root, key.namespace.unwrap_or_default());
            if keys.contains(&home) {
                // No controller can have replaced it in a missing namespace.
                continue;
            }
            if entry.owners().iter().any(stays_behind) {
                entry.action = Action::Skip("its controller decides whether it exists".to_owned());
            } else if entry.is_encrypted() {
                let reason = "it is encrypted, and its controller may have replaced it";
                entry.action = Action::Skip(reason.to_owned());
            }
        }
    }
    skip_dependents_of_skipped(entries, &missing);
}

/// Skips the creation of each object whose owners all stay missing, directly or indirectly.
/// `missing` has the UIDs of the old objects that the cluster lacks.
fn skip_dependents_of_skipped(entries: &mut [Entry], missing: &BTreeSet<String>) {
    loop {
        let creations = entries.iter().filter(|it| it.is_creation());
        let returning: BTreeSet<String> = creations.filter_map(|it| it.uid.clone()).collect();
        let stays_missing = |uid: &str| missing.contains(uid) && !returning.contains(uid);
        let mut has_changed = false;
        for entry in entries.iter_mut().filter(|it| it.is_creation()) {
            if !entry.owners().is_empty() && entry.owner_uids().all(stays_missing) {
                entry.action = Action::Skip("its owner does not come back".to_owned());
                has_changed = true;
            }
        }
        if !has_changed {
            return;
        }
    }
}

/// Skips the overwrites that would break what the rest of the plan leaves in place.
pub(super) fn skip_risky_overwrites(entries: &mut [Entry], differences: &[Versions]) {
    let mut staying_resources = BTreeSet::new();
    // The namespaces of the old objects that stay missing.
    let mut incomplete = BTreeSet::new();
    for entry in entries.iter().filter(|it| !it.is_write()) {
        let Some(key) = entry.key() else { continue };
        let is_missing = matches!(entry.action, Action::MaybeReplaced | Action::LeaveOut(_));
        if is_missing && !LEAVES.contains(&&*key.resource) {
            incomplete.insert(key.namespace.map(str::to_owned));
        }
        staying_resources.insert(key.resource);
    }

    for entry in entries.iter_mut().filter(|it| it.is_put() && !it.is_creation()) {
        let Some(key) = entry.key() else { continue };
        let reason = if entry.is_encrypted() && incomplete.contains(&key.namespace.map(Into::into))
        {
            // The garbage collector would then delete it, together with its own dependents.
            "it is encrypted, and its old version may name an owner that is gone"
        } else if key.is_definition()
            && staying_resources.contains(key.name)
            && has_new_stored_version(differences, &entry.kv.key)
        {
            "objects that stay may be stored in a version that it did not have"
        } else {
            continue;
        };
        entry.action = Action::Skip(reason.to_owned());
    }
}

/// Returns `true` unless the CustomResourceDefinition at `key` is known to have gained no storage
/// version. The API server could not list a resource with an object in an unknown version.
fn has_new_stored_version(differences: &[Versions], key: &Bytes) -> bool {
    let stored = |kv: &Option<KeyValue>| {
        let definition = decode(&kv.as_ref()?.value);
        Some(items(&definition.object()?.tree["status"]["storedVersions"]).to_vec())
    };
    let at = differences.binary_search_by_key(&key, |it| &it.key).expect("it differs");
    match (stored(&differences[at].old), stored(&differences[at].new)) {
        (Some(old), Some(new)) => new.iter().any(|version| !old.contains(version)),
        _ => true,
    }
}

/// Warns of changed claims that are encrypted, because `reason_to_skip` rescues a claim only if it
/// can read that the claim is terminating.
pub(super) fn warning_of_encrypted_claims(differences: &[Versions]) -> Option<String> {
    let existed = differences.iter().filter(|it| it.old.is_some()).filter_map(|it| it.new.as_ref());
    let is_claim = |kv: &&KeyValue| {
        ObjectKey::parse(&kv.key).is_some_and(|key| key.resource == "persistentvolumeclaims")
    };
    let first = existed.filter(is_claim).map(entry_of).find(Entry::is_encrypted)?;
    Some(format!(
        "{} and maybe other claims have changed, but are encrypted. If kubectl shows one as \
         terminating, rescue it now with `undelete --overwrite`",
        first.title()
    ))
}

/// A deletion in the store runs no finalizer, so something outside the cluster may stay behind.
pub(super) fn warning_of_finalizers(entries: &[Entry]) -> Option<String> {
    let has_finalizers = |entry: &&Entry| {
        entry.content.object().is_some_and(|it| !items(&it.metadata()["finalizers"]).is_empty())
    };
    let first = entries.iter().filter(|it| it.is_deletion()).find(has_finalizers)?;
    Some(format!(
        "the finalizers of objects such as {} will not run. If they own something outside \
         Kubernetes, such as a load balancer, delete them with kubectl first",
        first.title()
    ))
}
