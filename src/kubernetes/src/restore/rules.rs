//! Chooses the action for each key of a plan.

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::text::quoted;

use super::{Action, Cluster, Entry, Role, clashes, differ_only_in_status, namespace_key, owners};
use crate::volumes::{CLAIMS, Storage, VOLUMES};
use crate::{ObjectKey, decode, items};

/// The hint that is shown when `undelete` skips a key because of a lease.
pub const LEASE_FLAGS: &str = "add --with-lease or --without-lease";

/// Why a Node, a Job or a pod without a controller stays missing. A machine may be gone, and no
/// undo takes back what a container does when it runs a second time.
pub const ONLY_BY_NAME: &str = "it comes back only if you name it";

pub(super) const REPLACED: &str =
    "a new object has its name; delete that with kubectl to get the old one";
pub(super) const REPLACED_STORAGE: &str =
    "a new one has its name, and deleting that can erase its data";

const KEPT_CURRENT: &str = "Kubernetes keeps it up to date";
const CONTROLLED: &str = "its controller decides whether it exists";

/// The key with which API servers agree on the next compaction.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// Kubernetes keeps these equal to the real world, so an old version is only wrong. `ranges` and
/// `ipaddresses` record the addresses of Services, and the API server repairs them.
const CURRENT: [&str; 8] = [
    "leases",
    "masterleases",
    "peerserverleases",
    "events",
    "ranges",
    "ipaddresses",
    "volumeattachments",
    "resourceslices",
];

/// These stand for a process, a machine, a disk or a device, or record what has run.
const LIVING: [&str; 7] = ["pods", "nodes", "csinodes", "jobs", "resourceclaims", CLAIMS, VOLUMES];

/// Controllers derive these from the running pods. An old version would send traffic to dead
/// addresses, and the EndpointSlice controller stops at a `generation` that has gone back.
const DERIVED: [&str; 2] = ["endpoints", "endpointslices"];

/// If such an object is missing while its controller exists, the controller has replaced it or has
/// finished with it.
const REPLACEABLE: [&str; 4] = ["pods", "replicasets", "controllerrevisions", "endpointslices"];

#[derive(Clone, Copy)]
pub struct Options {
    /// The revision of the old versions.
    pub revision: i64,
    /// Whether existing keys get their old values too.
    pub overwrites: bool,
    /// Whether it is a failure if an old version was already terminating.
    pub needs_intact_versions: bool,
    pub leases: Leases,
}

/// What happens to a key with a lease, which may be a lock, or say that a process is alive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Leases {
    /// The key stays as it is, and the command has no flag for it.
    Never,
    /// The key stays as it is.
    Skip,
    /// The key comes back with its lease.
    Keep,
    /// The key comes back without a lease.
    Detach,
}

/// Chooses the action of each entry that is not settled. Returns the keys of the namespaces that
/// come back, but that Kubernetes is still deleting. The caller must stop that, read the present
/// versions again, and call this again.
///
/// # Errors
/// If a read of the cluster fails.
pub async fn decide<C: Cluster>(
    cluster: &C,
    storage: &Storage,
    entries: &mut [Entry],
    options: Options,
) -> Result<BTreeSet<Bytes>, C::Error> {
    owners::infer_uids(entries);
    let namespaces = Namespaces::read(cluster, entries).await?;
    for entry in entries.iter_mut().filter(|it| !it.is_settled) {
        if entry.kv.version > 0 && home(entry).is_some_and(|it| namespaces.to_stop.contains(&it)) {
            // Plan as if the object were missing, because it may be gone once the user confirms.
            entry.now = None;
        }
        entry.action = match entry.key() {
            Some(key) => object_action(entry, &key, &namespaces, options),
            None => key_action(entry, options),
        };
        apply_lease_rule(entry, options.leases);
    }

    let existing = owners::existing_owners(cluster, entries).await?;
    skip_replaced(entries, &namespaces, &existing);
    let holders = clashes::Holders::read(cluster, storage, entries).await?;
    loop {
        owners::leave_out_orphans(entries, &existing);
        let clashing = holders.leave_out(entries, options.revision);
        if clashing == 0 {
            break;
        }
    }

    for entry in entries.iter_mut().filter(|it| it.is_object && it.role == Role::Named) {
        if let Action::Skip(reason) = &entry.action {
            entry.action = Action::leave_out(reason);
        }
    }
    Ok(namespaces.to_stop)
}

/// Returns `true` for an object such as an event or a lease, which no plan takes back unasked.
pub fn is_kept_current(key: &ObjectKey<'_>) -> bool {
    CURRENT.contains(&&*key.resource)
}

fn key_action(entry: &Entry, options: Options) -> Action {
    match &entry.now {
        _ if entry.kv.key == COMPACTION_KEY => Action::skip(KEPT_CURRENT),
        None if entry.kv.version == 0 => Action::Keep,
        None => Action::Put,
        Some(_) if !options.overwrites => Action::Keep,
        Some(_) if entry.kv.version == 0 => Action::Delete,
        Some(now) if now.value == entry.kv.value => Action::Keep,
        Some(_) => Action::Put,
    }
}

fn apply_lease_rule(entry: &mut Entry, leases: Leases) {
    let has_lease = entry.now.as_ref().is_some_and(|now| now.lease != 0);
    if !entry.is_write() || (!has_lease && entry.kv.lease == 0) {
        return;
    }
    match leases {
        Leases::Never => entry.action = Action::skip("it has a lease"),
        Leases::Skip if has_lease => {
            entry.action = Action::Skip(format!("it has a lease now; {LEASE_FLAGS}"));
        }
        Leases::Skip => entry.action = Action::Skip(format!("it had a lease; {LEASE_FLAGS}")),
        Leases::Keep => {}
        Leases::Detach => entry.kv.lease = 0,
    }
}

fn object_action(
    entry: &Entry,
    key: &ObjectKey<'_>,
    namespaces: &Namespaces,
    options: Options,
) -> Action {
    let is_wanted = entry.kv.version > 0;
    let is_named_and_missing = entry.role == Role::Named && entry.now.is_none();
    let is_intact = is_wanted && !entry.content.is_terminating();
    if entry.now.as_ref().map_or(!is_wanted, |now| is_intact && now.value == entry.kv.value) {
        return Action::Keep;
    } else if is_kept_current(key) && !is_named_and_missing {
        return Action::skip(KEPT_CURRENT);
    } else if !is_wanted {
        return action_for_newer(entry, key);
    } else if entry.content.is_terminating() {
        // Some pods are terminating at any time.
        return if options.needs_intact_versions && key.resource != "pods" {
            Action::leave_out("its deletion had already begun; name an earlier point with --at")
        } else {
            Action::skip("its deletion had already begun")
        };
    }

    let home = home(entry);
    let is_home_live = home.as_ref().is_none_or(|home| namespaces.live.contains(home));
    if !is_home_live && home.is_some_and(|home| !namespaces.returning.contains(&home)) {
        let name = quoted(key.home().unwrap_or_default());
        return Action::LeaveOut(format!("its namespace is deleted; use --namespace {name}"));
    }
    match &entry.now {
        Some(now) => action_for_existing(entry, key, now, is_home_live, options),
        None if !needs_name(entry, key) => Action::Put,
        None if entry.controller().is_some() => Action::skip(CONTROLLED),
        None => Action::skip(ONLY_BY_NAME),
    }
}

/// Returns `true` if the object may come back only when it is named, and it is not.
fn needs_name(entry: &Entry, key: &ObjectKey<'_>) -> bool {
    let is_bare_pod = key.resource == "pods" && entry.controller().is_none();
    entry.role != Role::Named && (is_bare_pod || ["nodes", "jobs"].contains(&&*key.resource))
}

/// Returns `true` if Kubernetes creates this object itself. A new one is as good as the old one.
fn is_automatic(key: &ObjectKey<'_>) -> bool {
    let is_in_each_namespace = matches!(
        (&*key.resource, key.name),
        ("serviceaccounts", "default") | ("configmaps", "kube-root-ca.crt")
    );
    is_in_each_namespace || DERIVED.contains(&&*key.resource)
}

/// Chooses the action for an object that the old state does not have.
fn action_for_newer(entry: &Entry, key: &ObjectKey<'_>) -> Action {
    if entry.content.is_terminating() {
        Action::skip("Kubernetes is deleting it")
    } else if is_automatic(key) {
        Action::skip(KEPT_CURRENT)
    } else if entry.controller().is_some() && key.resource != CLAIMS && entry.role != Role::Named {
        Action::skip(CONTROLLED)
    } else {
        Action::Unwanted
    }
}

/// Chooses the action for an object whose key has another value `now`.
fn action_for_existing(
    entry: &Entry,
    key: &ObjectKey<'_>,
    now: &KeyValue,
    is_home_live: bool,
    options: Options,
) -> Action {
    let present = Entry::object(now.clone());
    let is_another = match (entry.content.object(), present.content.object()) {
        (Some(old), Some(now)) => old.uid() != now.uid(),
        _ => entry.kv.create_revision != now.create_revision,
    };
    if is_another {
        return action_for_replaced(entry, key, &present);
    }

    let overwrites = options.overwrites && entry.role != Role::Needed;
    // We cannot read the mark of a deletion in an encrypted object. It probably has one if its
    // namespace was deleted, or if the user wants this very object back.
    let may_be_terminating = !is_home_live || (overwrites && entry.role == Role::Named);
    let is_terminating =
        present.content.is_terminating() || (present.is_encrypted() && may_be_terminating);
    let is_storage = [CLAIMS, VOLUMES].contains(&&*key.resource);
    let is_living = LIVING.contains(&&*key.resource) || DERIVED.contains(&&*key.resource);

    if is_terminating && (is_storage || !is_living) {
        Action::Put
    } else if present.content.is_terminating() {
        // A kubelet does not resume a pod that it has begun to stop.
        Action::skip("Kubernetes is still deleting it")
    } else if present.is_encrypted() && (is_storage || !overwrites) {
        Action::skip("it has changed, and is encrypted; if it is being deleted, rewind it by name")
    } else if !overwrites || differ_only_in_status(&entry.kv.value, &now.value) {
        Action::Keep
    } else if is_living {
        Action::skip(
            "existing pods, Jobs, Nodes, claims, volumes and endpoints are not overwritten",
        )
    } else if key.is_definition() && has_new_stored_version(&entry.kv, now) {
        Action::leave_out("its objects may be stored in a version that it did not have")
    } else {
        Action::Put
    }
}

/// Chooses the action for an object whose name belongs to another one now. An overwrite would
/// bypass the finalizers of that one, and watchers would take the two for the same object.
fn action_for_replaced(entry: &Entry, key: &ObjectKey<'_>, present: &Entry) -> Action {
    let is_replaceable = REPLACEABLE.contains(&&*key.resource) && entry.controller().is_some();
    if is_automatic(key) || is_replaceable || needs_name(entry, key) || key.is_namespace() {
        Action::skip("it was created anew")
    } else if present.content.is_terminating() {
        Action::leave_out("a new object with its name is being deleted; repeat when it is gone")
    } else if [CLAIMS, VOLUMES].contains(&&*key.resource) {
        Action::leave_out(REPLACED_STORAGE)
    } else {
        Action::leave_out(REPLACED)
    }
}

/// The API server cannot list a resource that has an object in a version which it does not know.
fn has_new_stored_version(old: &KeyValue, now: &KeyValue) -> bool {
    let stored = |kv: &KeyValue| {
        Some(items(&decode(&kv.value).object()?.tree["status"]["storedVersions"]).to_vec())
    };
    let versions = stored(old).zip(stored(now));
    versions.is_some_and(|(old, now)| now.iter().any(|version| !old.contains(version)))
}

/// Skips the missing objects that a controller has dropped in its normal work. Otherwise, it would
/// see too many pods, and might delete running ones. It cannot have worked in a missing namespace.
fn skip_replaced(entries: &mut [Entry], namespaces: &Namespaces, existing: &BTreeSet<String>) {
    for entry in entries.iter_mut().filter(|it| it.is_creation()) {
        let is_replaceable = entry.key().is_some_and(|key| REPLACEABLE.contains(&&*key.resource));
        let is_home_live = home(entry).is_some_and(|key| namespaces.live.contains(&key));
        let has_controller = entry.controller().is_some_and(|uid| existing.contains(uid));
        if is_replaceable && is_home_live && has_controller {
            entry.action = Action::skip(CONTROLLED);
        }
    }
}

/// The keys of the entries' namespaces.
#[derive(Default)]
struct Namespaces {
    live: BTreeSet<Bytes>,
    /// Those whose intact version is among the entries.
    returning: BTreeSet<Bytes>,
    /// Those of `returning` that are terminating now.
    to_stop: BTreeSet<Bytes>,
}

impl Namespaces {
    async fn read<C: Cluster>(cluster: &C, entries: &[Entry]) -> Result<Self, C::Error> {
        let mut namespaces = Self::default();
        for entry in entries.iter().filter(|it| it.key().is_some_and(|key| key.is_namespace())) {
            if entry.kv.version > 0 && !entry.is_settled && !entry.content.is_terminating() {
                namespaces.returning.insert(entry.kv.key.clone());
            }
        }
        for key in entries.iter().filter_map(home).collect::<BTreeSet<_>>() {
            let Some(kv) = cluster.read(key.clone()).await? else { continue };
            if !decode(&kv.value).is_terminating() {
                namespaces.live.insert(key);
            } else if namespaces.returning.contains(&key) {
                namespaces.to_stop.insert(key);
            }
        }
        Ok(namespaces)
    }
}

/// Returns the key of the Namespace object that `entry` belongs to.
fn home(entry: &Entry) -> Option<Bytes> {
    let key = entry.key()?;
    Some(namespace_key(key.root, key.home()?))
}
