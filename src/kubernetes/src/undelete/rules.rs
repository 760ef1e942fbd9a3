//! Compares old keys with the present cluster, and chooses an action for each one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;
use serde_json::Value;

use super::{Action, Entry, find, namespace_key, plan};
use crate::{Content, DEFINITIONS, ObjectKey, decode, items, root_of, string};

/// The hint that is shown when a key is skipped because of a lease.
pub const LEASE_FLAGS: &str = "add --with-lease or --without-lease";

/// Read access to the current keys of the cluster to which objects are restored.
pub trait Cluster {
    type Error;

    /// Returns a key with its value, if it exists.
    fn read(&self, key: Bytes) -> impl Future<Output = Result<Option<KeyValue>, Self::Error>>;

    /// Calls `each` for every key that starts with `prefix`. With `keys_only`, values are omitted.
    fn list(
        &self,
        prefix: &str,
        keys_only: bool,
        each: impl FnMut(KeyValue),
    ) -> impl Future<Output = Result<(), Self::Error>>;
}

#[derive(Clone, Copy)]
pub struct Options {
    /// Whether existing keys get their old values too.
    pub overwrites: bool,
    /// Whether the user chose the restore point with `--at`.
    pub has_chosen_point: bool,
    /// What happens to keys that had a lease.
    pub leases: Leases,
}

/// What happens to a key that had a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Leases {
    /// The key stays deleted, because it may be a lock that was released.
    Skip,
    /// The key comes back with its lease.
    Keep,
    /// The key comes back without a lease.
    Detach,
}

/// Holds the namespaces whose deletion the caller must stop first, and warnings for the user.
#[derive(Default)]
pub struct Surroundings {
    /// The keys of the namespaces that will be restored, but that Kubernetes is still deleting.
    pub terminating: BTreeSet<Bytes>,
    /// The warnings to print below the plan.
    pub warnings: Vec<String>,
}

/// Chooses the action for each key, treating values as opaque bytes. `present` has the current
/// versions of the keys, sorted by key.
pub fn decide_keys(entries: &mut [Entry], present: &[KeyValue], options: Options) {
    for entry in entries.iter_mut() {
        entry.action = match find(present, &entry.kv.key) {
            None => Action::Put(0),
            Some(now) if !options.overwrites || now.value == entry.kv.value => {
                Action::Skip(String::new())
            }
            Some(now) if now.lease != 0 && options.leases == Leases::Skip => {
                Action::Skip(format!("it has a lease now; {LEASE_FLAGS}"))
            }
            Some(now) => Action::Put(now.mod_revision),
        };
    }
    decide_leases(entries, options.leases);
}

/// Applies the user's choice for keys that had a lease: skip them, keep the lease, or detach it.
fn decide_leases(entries: &mut [Entry], leases: Leases) {
    for entry in entries.iter_mut().filter(|it| it.is_put() && it.kv.lease != 0) {
        match leases {
            Leases::Skip => entry.action = Action::Skip(format!("it had a lease; {LEASE_FLAGS}")),
            Leases::Keep => {}
            Leases::Detach => entry.kv.lease = 0,
        }
    }
}

/// Chooses the action for each Kubernetes object in `entries` by comparing it with the cluster.
/// Entries that are already skipped or left out stay so. `present` has the current versions of the
/// entries' keys, sorted by key.
///
/// # Errors
/// If a read of the cluster fails.
pub async fn decide_objects<C: Cluster>(
    cluster: &C,
    entries: &mut [Entry],
    present: &[KeyValue],
    options: Options,
) -> Result<Surroundings, C::Error> {
    plan::infer_uids(entries);
    let mut surroundings = Surroundings::default();
    let home =
        |entry: &Entry| entry.key().and_then(|key| Some(namespace_key(key.root, key.home()?)));
    let returning: BTreeSet<Bytes> = entries
        .iter()
        .filter(|it| it.is_put() && !it.content.is_terminating())
        .map(|it| it.kv.key.clone())
        .collect();
    let mut namespaces = BTreeMap::new();
    for key in entries.iter().filter_map(home).collect::<BTreeSet<_>>() {
        namespaces.insert(key.clone(), content_of(cluster, key).await?);
    }
    for entry in entries.iter_mut().filter(|it| it.is_put()) {
        let mut now = find(present, &entry.kv.key);
        let mut is_live = true;
        if entry.content.is_terminating() {
            // The old version was already terminating, so it is not restored. That is a failure
            // (`LeaveOut`) only if the user chose the restore point. It never is for a pod, because
            // some pods are terminating at any time.
            let is_missed =
                options.has_chosen_point && entry.key().is_some_and(|key| key.resource != "pods");
            entry.action = match is_missed {
                true => Action::LeaveOut(
                    "its deletion had already begun; name an earlier point with --at".to_owned(),
                ),
                false => Action::Skip("its deletion had already begun".to_owned()),
            };
            continue;
        } else if let Some(key) = home(entry)
            && namespaces[&key].as_ref().is_none_or(Content::is_terminating)
        {
            is_live = false;
            if !returning.contains(&key) {
                let name = entry.key().and_then(|it| it.namespace).unwrap_or_default();
                entry.action =
                    Action::LeaveOut(format!("its namespace is deleted; use --namespace {name}"));
                continue;
            } else if namespaces[&key].is_some() {
                // The namespace is still being deleted. Plan as if the object were missing, because
                // it may be gone by the time the user confirms.
                surroundings.terminating.insert(key);
                now = None;
            }
        }
        entry.action = now.map_or(Action::Put(0), |now| {
            // If its namespace was deleted, a changed encrypted object has probably been marked as
            // terminating. We cannot read that mark, so overwrite the object.
            let is_suspect = !is_live && entry.is_encrypted();
            action_for_existing(entry, now, is_suspect || options.overwrites)
        });
    }
    let is_stopped = |key: &Bytes| {
        format!(
            "Kubernetes is still deleting {}. The command stops that first",
            String::from_utf8_lossy(key)
        )
    };
    surroundings.warnings.extend(surroundings.terminating.iter().map(is_stopped));
    decide_leases(entries, options.leases);
    leave_out_clashing_services(cluster, entries).await?;
    let existing = existing_owners(cluster, entries).await?;
    for entry in entries.iter_mut().filter(|it| it.is_put_of("pods")) {
        // Skip a pod whose controller still exists and replaces it. Otherwise, the controller would
        // see too many pods, and might delete running ones.
        let is_live = home(entry)
            .is_some_and(|key| namespaces[&key].as_ref().is_some_and(|it| !it.is_terminating()));
        if is_live
            && entry
                .owners()
                .iter()
                .any(|it| it["controller"] == true && existing.contains(string(&it["uid"])))
        {
            entry.action = Action::Skip("its controller exists, and replaces it".to_owned());
        }
    }
    plan::leave_out_orphans(entries, &existing);
    surroundings.warnings.extend(caveats(entries));
    for entry in entries.iter().filter(|it| it.is_put()) {
        if let Some((key, what)) = needed_beside(entry)
            && !returning.contains(&key)
            && content_of(cluster, key).await?.is_none_or(|it| it.is_terminating())
            && !surroundings.warnings.contains(&what)
        {
            surroundings.warnings.push(what);
        }
    }
    Ok(surroundings)
}

/// Returns the UIDs of the entries' owners that exist and are not terminating. An encrypted object
/// has no readable UID, so it counts if its name matches.
async fn existing_owners<C: Cluster>(
    cluster: &C,
    entries: &[Entry],
) -> Result<BTreeSet<String>, C::Error> {
    let puts = || entries.iter().filter(|it| it.is_put());
    let returning: BTreeSet<&str> = puts()
        .filter(|it| it.action == Action::Put(0))
        .filter_map(|it| it.uid.as_deref())
        .collect();
    // `wanted` maps the name of each owner to look for to the UIDs that the references give for it.
    let mut wanted = BTreeMap::<&str, BTreeSet<&str>>::new();
    let mut roots = BTreeSet::new();
    for entry in puts() {
        for owner in entry.owners().iter().filter(|it| !returning.contains(string(&it["uid"]))) {
            wanted.entry(string(&owner["name"])).or_default().insert(string(&owner["uid"]));
            roots.extend(root_of(&entry.kv.key));
        }
    }
    let mut candidates = Vec::new();
    for root in roots {
        // An owner reference gives the kind, but keys contain the resource name, so the owner's key
        // cannot be derived. List all keys, and match by object name.
        let note = |kv: KeyValue| {
            let uids = ObjectKey::parse(&kv.key).and_then(|it| wanted.get(it.name));
            candidates.extend(uids.map(|uids| (Bytes::copy_from_slice(&kv.key), uids)));
        };
        cluster.list(root, /* keys_only */ true, note).await?;
    }
    let mut existing = BTreeSet::new();
    for (key, uids) in candidates {
        match content_of(cluster, key).await? {
            Some(Content::Encrypted(_)) => existing.extend(uids.iter().map(|it| (*it).to_owned())),
            Some(content) if !content.is_terminating() => {
                existing.extend(content.object().map(|it| it.uid().to_owned()))
            }
            _ => {}
        }
    }
    Ok(existing)
}

/// Leaves out the Services whose cluster IP or node port now belongs to another Service. The API
/// server would not notice the conflict.
async fn leave_out_clashing_services<C: Cluster>(
    cluster: &C,
    entries: &mut [Entry],
) -> Result<(), C::Error> {
    let Some(root) =
        entries.iter().filter(|it| it.is_put_of("services")).find_map(|it| root_of(&it.kv.key))
    else {
        return Ok(());
    };
    let mut taken = BTreeMap::new();
    let note = |kv: KeyValue| {
        let other = Entry::new(kv);
        taken.extend(
            allocations(&other)
                .into_iter()
                .map(|it| (it, (other.kv.key.to_vec(), other.title().1))),
        );
    };
    cluster.list(&format!("{root}services/specs/"), /* keys_only */ false, note).await?;
    for entry in entries.iter_mut().filter(|it| it.is_put_of("services")) {
        let clash = allocations(entry).into_iter().find_map(|what| {
            Some((taken.get(&what).filter(|(key, _)| *key != entry.kv.key)?, what))
        });
        if let Some(((_, other), what)) = clash {
            entry.action = Action::LeaveOut(format!("the Service {other} has its {what} now"));
        }
    }
    Ok(())
}

async fn content_of<C: Cluster>(cluster: &C, key: Bytes) -> Result<Option<Content>, C::Error> {
    Ok(cluster.read(key).await?.map(|kv| decode(&kv.value)))
}

/// Returns warnings about the risks that remain after restoring encrypted objects or node ports.
fn caveats(entries: &[Entry]) -> impl Iterator<Item = String> {
    let puts = || entries.iter().filter(|it| it.is_put());
    let caveats = [
        (
            puts().any(Entry::is_encrypted),
            "the command cannot read encrypted objects. Check with kubectl that none of them \
             is terminating",
        ),
        (
            puts().flat_map(allocations).any(|it| matches!(it, Allocation::NodePort(_))),
            "the API server needs up to 3 minutes to reserve the node ports again. Create no \
             Service with a node port until then",
        ),
    ];
    caveats.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned())
}

/// Chooses the action for an object whose key exists in the cluster. `now` is the current version,
/// and `overwrites` allows replacing a changed value.
fn action_for_existing(entry: &Entry, now: &KeyValue, overwrites: bool) -> Action {
    let content = decode(&now.value);
    // A different UID means that a new object was created under the same name.
    let is_another = content
        .object()
        .zip(entry.content.object())
        .is_some_and(|(now, old)| now.uid() != old.uid());
    let (kind, name) = entry.key().map(|it| (it.resource, it.name)).unwrap_or_default();
    // Kubernetes recreates these objects itself, and the new one is as good as the old one.
    let is_replaceable = matches!(
        (&*kind, name),
        ("namespaces", _) | ("serviceaccounts", "default") | ("configmaps", "kube-root-ca.crt")
    );
    let is_controlled_pod = kind == "pods" && !entry.owners().is_empty();
    if content.is_terminating() && (kind == "pods" || is_another) {
        // Wait for the deletion to finish instead of overwriting. For a pod, the reason is that a
        // kubelet does not resume one that it has begun to stop.
        Action::LeaveOut(
            "Kubernetes is still deleting it; repeat the command when it is gone".to_owned(),
        )
    } else if is_another && (is_replaceable || is_controlled_pod) {
        Action::Skip("it was created anew".to_owned())
    } else if is_another {
        // An overwrite would bypass the finalizers of the new object, and release its volume.
        Action::LeaveOut(
            "a new object has its name; delete that with kubectl to get the old one".to_owned(),
        )
    } else if content.is_terminating() || (overwrites && now.value != entry.kv.value) {
        Action::Put(now.mod_revision)
    } else if entry.is_encrypted() && now.value != entry.kv.value {
        Action::Skip(
            "it has changed, and is encrypted; if it is being deleted, use --overwrite".to_owned(),
        )
    } else {
        Action::Skip(String::new())
    }
}

/// A cluster IP or a node port. Each can belong to only one Service.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Allocation {
    Address(String),
    NodePort(u64),
}

impl fmt::Display for Allocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "address {address}"),
            Self::NodePort(port) => write!(f, "node port {port}"),
        }
    }
}

/// Returns the cluster IPs and node ports of a Service.
fn allocations(service: &Entry) -> Vec<Allocation> {
    let spec = service.content.object().map_or(&Value::Null, |it| &it.tree["spec"]);
    let addresses = items(&spec["clusterIPs"])
        .iter()
        .map(string)
        .filter(|it| *it != "None")
        .map(|it| Allocation::Address(it.to_owned()));
    let ports = items(&spec["ports"])
        .iter()
        .map(|it| &it["nodePort"])
        .chain([&spec["healthCheckNodePort"]])
        .filter_map(Value::as_u64);
    addresses.chain(ports.map(Allocation::NodePort)).collect()
}

/// Returns the key of another object that `entry` needs, and the warning to show if it is missing.
/// A volume claim needs its PersistentVolume, and a custom resource needs its definition.
fn needed_beside(entry: &Entry) -> Option<(Bytes, String)> {
    let ObjectKey { root, resource, .. } = entry.key()?;
    let (_, name) = entry.title();
    if resource == "persistentvolumeclaims" {
        let volume = entry.content.object()?.tree["spec"]["volumeName"].as_str()?;
        let warning = format!(
            "the volume {volume} of the claim {name} is deleted. This command cannot bring back \
             its data"
        );
        return Some((format!("{root}persistentvolumes/{volume}").into(), warning));
    }
    let (_, group) = resource.split_once('.')?;
    let is_custom = !["apiextensions.k8s.io", "apiregistration.k8s.io"].contains(&group);
    let warning = format!(
        "the CustomResourceDefinition {resource} is deleted. Its objects are invisible until it \
         is back"
    );
    is_custom.then(|| (format!("{root}{DEFINITIONS}/{resource}").into(), warning))
}
