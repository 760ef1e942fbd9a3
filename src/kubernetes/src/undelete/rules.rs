//! Compares old keys with the present cluster, and chooses an action for each one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::text::quoted;
use serde_json::Value;

use super::{Action, Entry, Owners, find, namespace_key, plan};
use crate::{Content, DEFINITIONS, ObjectKey, decode, items, root_of, string};

/// The hint that is shown when a key is skipped because of a lease.
pub const LEASE_FLAGS: &str = "add --with-lease or --without-lease";

/// Read access to the current keys of the cluster to which objects are restored.
pub trait Cluster: Sync {
    type Error;

    /// Returns a key with its value, if it exists.
    fn read(&self, key: Bytes) -> impl Future<Output = Result<Option<KeyValue>, Self::Error>>;

    /// Calls `each` for every key that starts with `prefix`. With `keys_only`, values are omitted.
    fn list(
        &self,
        prefix: &str,
        keys_only: bool,
        each: impl FnMut(KeyValue) + Send,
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
            Some(now) if !options.overwrites || now.value == entry.kv.value => Action::Keep,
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
    let returning: BTreeSet<Bytes> = entries
        .iter()
        .filter(|it| it.is_put() && !it.content.is_terminating())
        .map(|it| it.kv.key.clone())
        .collect();
    let namespaces = Namespaces::read(cluster, entries).await?;

    let mut terminating = BTreeSet::new();
    for entry in entries.iter_mut().filter(|it| it.is_put()) {
        let now = find(present, &entry.kv.key);
        entry.action = match home(entry) {
            _ if entry.content.is_terminating() => action_for_terminating(entry, options),
            Some(key) if !namespaces.is_live(&key) && !returning.contains(&key) => {
                let name = entry.key().and_then(|it| it.namespace).unwrap_or_default();
                Action::LeaveOut(format!(
                    "its namespace is deleted; use --namespace {}",
                    quoted(name)
                ))
            }
            Some(key) if namespaces.terminating.contains(&key) => {
                // Plan as if the object were missing, because it may be gone by the time the user
                // confirms.
                terminating.insert(key);
                Action::Put(0)
            }
            // Since its namespace was deleted, a changed encrypted object has probably been marked
            // as terminating. We cannot read that mark, so overwrite the object.
            Some(key) if !namespaces.is_live(&key) && entry.is_encrypted() => {
                action_for(entry, now, /* overwrites */ true)
            }
            _ => action_for(entry, now, options.overwrites),
        };
    }

    decide_leases(entries, options.leases);
    leave_out_clashing_services(cluster, entries).await?;
    let existing = existing_owners(cluster, entries).await?;
    skip_replaced_pods(entries, &namespaces, &existing);
    plan::leave_out_orphans(entries, &existing);
    skip_unclaimed_volumes(cluster, entries).await?;

    let mut warnings = Vec::new();
    for key in &terminating {
        let key = String::from_utf8_lossy(key);
        warnings.push(format!("Kubernetes is still deleting {key}. The command stops that first"));
    }
    warnings.extend(caveats(entries));
    warnings.extend(missing_prerequisites(cluster, entries, &returning).await?);
    Ok(Surroundings { terminating, warnings })
}

/// The present state of the entries' namespaces, by key. A deleted namespace is in neither set.
#[derive(Default)]
struct Namespaces {
    live: BTreeSet<Bytes>,
    terminating: BTreeSet<Bytes>,
}

impl Namespaces {
    async fn read<C: Cluster>(cluster: &C, entries: &[Entry]) -> Result<Self, C::Error> {
        let mut namespaces = Self::default();
        for key in entries.iter().filter_map(home).collect::<BTreeSet<_>>() {
            let Some(content) = content_of(cluster, key.clone()).await? else { continue };
            if content.is_terminating() {
                namespaces.terminating.insert(key);
            } else {
                namespaces.live.insert(key);
            }
        }
        Ok(namespaces)
    }

    fn is_live(&self, key: &Bytes) -> bool {
        self.live.contains(key)
    }
}

/// Returns the key of the Namespace object that `entry` belongs to.
fn home(entry: &Entry) -> Option<Bytes> {
    let key = entry.key()?;
    Some(namespace_key(key.root, key.home()?))
}

/// An old version that was already terminating is not restored. That is a failure (`LeaveOut`) only
/// if the user chose the restore point. It never is for a pod, because some pods are terminating at
/// any time.
fn action_for_terminating(entry: &Entry, options: Options) -> Action {
    if options.has_chosen_point && entry.key().is_some_and(|key| key.resource != "pods") {
        Action::LeaveOut(
            "its deletion had already begun; name an earlier point with --at".to_owned(),
        )
    } else {
        Action::Skip("its deletion had already begun".to_owned())
    }
}

/// Skips the pods whose controller still exists and replaces them. Otherwise, the controller would
/// see too many pods, and might delete running ones. `existing` has the UIDs of the present owners.
fn skip_replaced_pods(entries: &mut [Entry], namespaces: &Namespaces, existing: &BTreeSet<String>) {
    let is_existing_controller =
        |owner: &Value| owner["controller"] == true && existing.contains(string(&owner["uid"]));
    for entry in entries.iter_mut().filter(|it| it.is_put_of("pods")) {
        let is_live = home(entry).is_some_and(|key| namespaces.is_live(&key));
        if is_live && entry.owners().iter().any(is_existing_controller) {
            entry.action = Action::Skip("its controller exists, and replaces it".to_owned());
        }
    }
}

/// Skips the old volumes whose claim neither exists nor comes back. Kubernetes would reclaim
/// them immediately, although a newer volume may use the same disk. An encrypted volume hides its
/// claim, so it comes back only if any claim does. Otherwise, the command fails instead of skipping
/// it, because an interrupted run may have brought back the claim already.
async fn skip_unclaimed_volumes<C: Cluster>(
    cluster: &C,
    entries: &mut [Entry],
) -> Result<(), C::Error> {
    let claims = entries.iter().filter(|it| it.is_put_of("persistentvolumeclaims"));
    let returning: BTreeSet<Bytes> = claims.map(|it| it.kv.key.clone()).collect();
    for entry in entries.iter_mut().filter(|it| it.is_put_of("persistentvolumes")) {
        if entry.is_encrypted() && entry.is_creation() && returning.is_empty() {
            let reason = "it is encrypted, and without its claim, Kubernetes deletes its data. If \
                          the claim exists, use `undelete --raw` for this key";
            entry.action = Action::LeaveOut(reason.to_owned());
        }
        let Some(key) = entry.key() else { continue };
        let Some(volume) = entry.content.object() else { continue };
        let spec = &volume.tree["spec"];
        let claim = &spec["claimRef"];
        let uid = string(&claim["uid"]);
        let namespace = string(&claim["namespace"]);
        let name = string(&claim["name"]);
        let claim_key: Bytes =
            format!("{}persistentvolumeclaims/{namespace}/{name}", key.root).into();
        let is_safe = uid.is_empty() || spec["persistentVolumeReclaimPolicy"] == "Retain";
        if is_safe || returning.contains(&claim_key) {
            continue;
        }
        let now = content_of(cluster, claim_key).await?.filter(|it| !it.is_terminating());
        if now.as_ref().and_then(Content::object).is_none_or(|it| it.uid() != uid) {
            let reason = "its claim is gone, so Kubernetes would delete its data";
            entry.action = Action::Skip(reason.to_owned());
        }
    }
    Ok(())
}

/// Returns a warning for each object that the entries need, and that neither exists nor is among
/// the `returning` keys.
async fn missing_prerequisites<C: Cluster>(
    cluster: &C,
    entries: &[Entry],
    returning: &BTreeSet<Bytes>,
) -> Result<Vec<String>, C::Error> {
    let mut warnings = Vec::new();
    for (key, warning) in entries.iter().filter(|it| it.is_put()).filter_map(needed_beside) {
        if returning.contains(&key) {
            continue;
        }
        let is_missing = content_of(cluster, key).await?.is_none_or(|it| it.is_terminating());
        if is_missing && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }
    Ok(warnings)
}

/// Returns the UIDs of the entries' owners that exist and are not terminating. An encrypted object
/// has no readable UID, so it counts if its name, resource and namespace fit.
async fn existing_owners<C: Cluster>(
    cluster: &C,
    entries: &[Entry],
) -> Result<BTreeSet<String>, C::Error> {
    let puts = || entries.iter().filter(|it| it.is_put());
    let returning: BTreeSet<&str> = puts()
        .filter(|it| it.action == Action::Put(0))
        .filter_map(|it| it.uid.as_deref())
        .collect();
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
        match content_of(cluster, key.clone()).await? {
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

    let mut holders = BTreeMap::new();
    let note = |kv: KeyValue| {
        let service = Entry::new(kv);
        for allocation in allocations(&service) {
            let holder = Holder { key: service.kv.key.to_vec(), name: service.title().name };
            holders.insert(allocation, holder);
        }
    };
    cluster.list(&format!("{root}services/specs/"), /* keys_only */ false, note).await?;

    for entry in entries.iter_mut().filter(|it| it.is_put_of("services")) {
        for allocation in allocations(entry) {
            if let Some(Holder { key, name }) = holders.get(&allocation)
                && *key != entry.kv.key
            {
                entry.action =
                    Action::LeaveOut(format!("the Service {name} has its {allocation} now"));
                break;
            }
        }
    }
    Ok(())
}

/// The Service that has an [`Allocation`] now.
struct Holder {
    key: Vec<u8>,
    name: String,
}

async fn content_of<C: Cluster>(cluster: &C, key: Bytes) -> Result<Option<Content>, C::Error> {
    Ok(cluster.read(key).await?.map(|kv| decode(&kv.value)))
}

/// Returns warnings about the risks that remain after restoring encrypted objects, volumes or node
/// ports.
fn caveats(entries: &[Entry]) -> Vec<String> {
    let puts = || entries.iter().filter(|it| it.is_put());
    let mut caveats = Vec::new();
    if puts().any(Entry::is_encrypted) {
        let text = "the command cannot read encrypted objects. Check with kubectl that none of \
                    them is terminating";
        caveats.push(text.to_owned());
    }
    let volumes = || puts().filter(|it| it.is_creation() && it.is_put_of("persistentvolumes"));
    if volumes().next().is_some() {
        let text = "the command brings back the records of volumes, but not their data";
        caveats.push(text.to_owned());
    }
    if volumes().any(Entry::is_encrypted) {
        let text = "the volumes are encrypted, so compare them with the claims in the plan. \
                    Kubernetes may delete the data of each volume whose claim is missing";
        caveats.push(text.to_owned());
    }
    if puts().flat_map(allocations).any(|it| matches!(it, Allocation::NodePort(_))) {
        let text = "the API server needs up to 3 minutes to reserve the node ports again. Create \
                    no Service with a node port until then";
        caveats.push(text.to_owned());
    }
    caveats
}

/// Chooses the action for an object. `now` is the current version, if its key exists, and
/// `overwrites` allows replacing a changed value.
fn action_for(entry: &Entry, now: Option<&KeyValue>, overwrites: bool) -> Action {
    let Some(now) = now else { return Action::Put(0) };
    let content = decode(&now.value);
    // A different UID means that a new object was created under the same name.
    let is_another = content
        .object()
        .zip(entry.content.object())
        .is_some_and(|(now, old)| now.uid() != old.uid());
    let kind = entry.key().map(|it| it.resource).unwrap_or_default();
    let is_controlled_pod = kind == "pods" && !entry.owners().is_empty();
    if content.is_terminating() && (kind == "pods" || is_another) {
        // Wait for the deletion to finish instead of overwriting. For a pod, the reason is that a
        // kubelet does not resume one that it has begun to stop.
        Action::LeaveOut(
            "Kubernetes is still deleting it; repeat the command when it is gone".to_owned(),
        )
    } else if is_another && (entry.is_interchangeable() || is_controlled_pod) {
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
        Action::Keep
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
    let name = entry.title().name;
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
