//! Protects the data of volumes, which no undo can bring back.
//!
//! Any controller may react to an old object by deleting a claim, and Kubernetes then erases a
//! volume with the reclaim policy `Delete`. We do not predict that. Each volume within [`Reach`]
//! gets the policy `Retain` before the first write, and its own policy waits in [`ANNOTATION`]
//! until the user ends the protection.

mod advice;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;

pub use self::advice::{protect_with_kubectl, unprotect_with_kubectl};
use crate::edit::VolumeEdit;
use crate::restore::{Action, Cluster, Entry, existing_owners, namespace_key};
use crate::{ObjectKey, root_of, string};

/// The annotation that holds the policy which a protected volume had before.
pub const ANNOTATION: &str = "mainstay/reclaim-policy";

pub(crate) const VOLUMES: &str = "persistentvolumes";
pub(crate) const CLAIMS: &str = "persistentvolumeclaims";

const RETAIN: &str = "Retain";

/// The claims that a controller could delete, as prefixes of their keys.
#[derive(Default)]
pub struct Reach(BTreeSet<String>);

impl Reach {
    /// Returns the namespaces of what `entries` write, or tell the user to delete. A custom
    /// resource or a cluster-wide object that is written can affect all namespaces. Only keys below
    /// `roots` count.
    pub fn of(entries: &[Entry], roots: &BTreeSet<String>) -> Self {
        let mut reach = Self::default();
        for entry in entries.iter().filter(|it| it.is_write() || it.is_to_be_deleted()) {
            let Some(key) = ObjectKey::parse(&entry.kv.key) else { continue };
            if roots.contains(key.root) {
                let is_wide = entry.is_write() && (key.is_custom() || key.namespace.is_none());
                reach.add(key.root, if is_wide { None } else { key.home() });
            }
        }
        reach
    }

    /// Adds one namespace, or with `None`, all of them.
    pub fn add(&mut self, root: &str, namespace: Option<&str>) {
        self.0.insert(claims_prefix(root, namespace));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn has_root_of(&self, key: &[u8]) -> bool {
        self.0.iter().any(|prefix| root_of(prefix.as_bytes()) == root_of(key))
    }

    fn contains(&self, claim_key: &[u8]) -> bool {
        // The prefixes end with a slash, and a key has only a few of those.
        let Ok(key) = std::str::from_utf8(claim_key) else { return false };
        key.match_indices('/').any(|(at, _)| self.0.contains(&key[..=at]))
    }
}

fn claims_prefix(root: &str, namespace: Option<&str>) -> String {
    match namespace {
        Some(namespace) => format!("{root}{CLAIMS}/{namespace}/"),
        None => format!("{root}{CLAIMS}/"),
    }
}

/// The volumes and claims that a cluster has, by key.
#[derive(Default)]
pub struct Storage {
    pub(crate) volumes: BTreeMap<Bytes, Entry>,
    pub(crate) claims: BTreeMap<Bytes, Entry>,
    /// The keys of the Namespace objects.
    namespaces: BTreeSet<Bytes>,
    /// The keys of the claims that the garbage collector is about to delete. Only
    /// [`Storage::find_orphans`] fills it.
    orphans: BTreeSet<Bytes>,
}

/// The writes that change the policies of some volumes.
#[derive(Default)]
pub struct Policies {
    pub writes: Vec<Entry>,
    /// The number of volumes that we can neither read nor edit, usually because of encryption.
    pub opaque: usize,
}

/// What has become of the claim that a volume was bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Binding {
    /// The volume names no claim.
    None,
    Intact,
    Missing,
    Terminating,
    /// All its owners are missing or terminating.
    Orphaned,
    Replaced,
    Unreadable,
}

impl Storage {
    /// # Errors
    /// If a read of the cluster fails.
    pub async fn read<C: Cluster>(cluster: &C, roots: &BTreeSet<String>) -> Result<Self, C::Error> {
        let mut storage = Self::default();
        for root in roots {
            for (resource, found) in
                [(VOLUMES, &mut storage.volumes), (CLAIMS, &mut storage.claims)]
            {
                let add = |kv: KeyValue| drop(found.insert(kv.key.clone(), Entry::object(kv)));
                cluster.list(&format!("{root}{resource}/"), /* keys_only */ false, add).await?;
            }
            let add = |kv: KeyValue| _ = storage.namespaces.insert(kv.key);
            cluster.list(&format!("{root}namespaces/"), /* keys_only */ true, add).await?;
        }
        Ok(storage)
    }

    /// Looks for the owners of the claims, so that one which has lost them all does not pass for
    /// intact. Its deletion may be only a moment away.
    ///
    /// # Errors
    /// If a read of the cluster fails.
    pub async fn find_orphans<C: Cluster>(&mut self, cluster: &C) -> Result<(), C::Error> {
        let owned = self.claims.values().filter(|claim| !claim.owners().is_empty());
        let mut owned = Vec::from_iter(owned.map(|claim| Entry::object(claim.kv.clone())));
        let existing = existing_owners(cluster, &owned).await?;
        owned.retain(|claim| !claim.owner_uids().any(|uid| existing.contains(uid)));
        self.orphans = owned.into_iter().map(|claim| claim.kv.key).collect();
        Ok(())
    }

    /// Returns the writes that protect the volumes within `reach`. That includes one which is not
    /// bound yet, if a present claim or one of the `planned` ones names it.
    pub fn protect(&self, reach: &Reach, planned: &[Entry]) -> Policies {
        let claims = self.claims.values().chain(planned.iter().filter(|it| it.is_put_of(CLAIMS)));
        let named: BTreeSet<Bytes> =
            claims.filter(|it| reach.contains(&it.kv.key)).filter_map(volume_key).collect();

        let mut policies = Policies::default();
        for volume in self.volumes.values().filter(|it| reach.has_root_of(&it.kv.key)) {
            let is_safe = policy(volume) == Some(RETAIN);
            let is_elsewhere = claim_key(volume).is_some_and(|claim| !reach.contains(&claim))
                && !named.contains(&volume.kv.key);
            if is_safe || is_elsewhere {
                continue;
            }
            match protection(volume).apply(&volume.kv.value) {
                Some(value) => policies.writes.push(with_value(volume, value)),
                None => policies.opaque += 1,
            }
        }
        // Bound claims without any volume: `--etcd-servers-overrides` has put those elsewhere.
        if self.volumes.is_empty() && !planned.iter().any(|it| it.is_put_of(VOLUMES)) {
            let claims = self.claims.values().filter(|it| reach.contains(&it.kv.key));
            policies.opaque += claims.filter_map(volume_key).count();
        }
        policies
    }

    /// Returns the writes that give the protected volumes within `reach` their own policies again,
    /// unless their claims are not intact. Each write depends on the claim's revision.
    pub fn unprotect(&self, reach: &Reach) -> Policies {
        let opaque = self.volumes.values().filter(|it| it.content.object().is_none()).count();
        let mut policies = Policies { writes: Vec::new(), opaque };
        for volume in self.protected(reach).filter(|it| !self.is_stranded(it)) {
            // A policy that the user has set since then stays.
            let own = if policy(volume) == Some(RETAIN) { saved_policy } else { policy };
            let policy = own(volume).unwrap_or(RETAIN);
            let edit = VolumeEdit { policy, saved_policy: None, ends_deletion: false };
            let Some(value) = edit.apply(&volume.kv.value) else {
                policies.opaque += 1;
                continue;
            };
            let witness = self.claim_of(volume).map(|claim| Box::new(claim.kv.clone()));
            policies.writes.push(Entry { witness, ..with_value(volume, value) });
        }
        policies
    }

    /// Returns the keys of the claims that the protected volumes within `reach` have lost.
    pub fn lost_claims(&self, reach: &Reach) -> BTreeSet<Bytes> {
        self.protected(reach).filter(|it| self.is_stranded(it)).filter_map(claim_key).collect()
    }

    /// Returns the keys of the claims within `reach` that were intact in `before`, and are not now.
    pub fn lost_since(&self, before: &Self, reach: &Reach) -> BTreeSet<Bytes> {
        let is_lost = |old: &&Entry| {
            let now = self.claims.get(&old.kv.key);
            now.is_none_or(|now| now.content.is_terminating() || now.uid != old.uid)
        };
        let intact = before.claims.values().filter(|it| !it.content.is_terminating());
        let lost = intact.filter(|it| reach.contains(&it.kv.key)).filter(is_lost);
        lost.map(|claim| claim.kv.key.clone()).collect()
    }

    /// Returns the way to bind each volume again that has lost one of the claims at `keys`. The
    /// oldest volume comes first, because a later one for the same claim is usually empty.
    pub fn ways_to_bind(&self, keys: &BTreeSet<Bytes>) -> Vec<String> {
        let is_affected = |volume: &&Entry| claim_key(volume).is_some_and(|it| keys.contains(&it));
        let stranded = self.volumes.values().filter(is_affected).filter(|it| self.is_stranded(it));
        let mut stranded = Vec::from_iter(stranded);
        stranded.sort_by_key(|volume| (created(volume), volume.kv.create_revision));
        stranded.into_iter().map(|volume| self.way_to_bind(volume)).collect()
    }

    pub fn has_protected(&self, reach: &Reach) -> bool {
        self.protected(reach).next().is_some()
    }

    /// Returns `true` if the namespace exists, or if a volume names a claim in it.
    pub fn knows_namespace(&self, root: &str, name: &str) -> bool {
        let prefix = claims_prefix(root, Some(name));
        let mut claims = self.volumes.values().filter_map(claim_key);
        self.namespaces.contains(&namespace_key(root, name))
            || claims.any(|key| key.starts_with(prefix.as_bytes()))
    }

    fn protected(&self, reach: &Reach) -> impl Iterator<Item = &Entry> {
        let is_within = |volume: &&Entry| claim_key(volume).is_some_and(|it| reach.contains(&it));
        self.volumes.values().filter(|it| saved_policy(it).is_some()).filter(is_within)
    }

    fn claim_of(&self, volume: &Entry) -> Option<&Entry> {
        self.claims.get(&claim_key(volume)?)
    }

    fn is_stranded(&self, volume: &Entry) -> bool {
        !matches!(self.binding(volume), Binding::None | Binding::Intact)
    }

    fn binding(&self, volume: &Entry) -> Binding {
        let reference = &volume.spec()["claimRef"];
        if string(&reference["name"]).is_empty() {
            return Binding::None;
        }
        let Some(claim) = self.claim_of(volume) else { return Binding::Missing };
        match &claim.uid {
            None => Binding::Unreadable,
            Some(uid) if *uid != string(&reference["uid"]) => Binding::Replaced,
            Some(_) if claim.content.is_terminating() => Binding::Terminating,
            Some(_) if self.orphans.contains(&claim.kv.key) => Binding::Orphaned,
            Some(_) => Binding::Intact,
        }
    }
}

/// Returns `true` if `kv` is a volume that is still protected.
pub fn is_protected(kv: KeyValue) -> bool {
    saved_policy(&Entry::object(kv)).is_some()
}

/// Protects the volumes below `roots` that `entries` write themselves. An object that cannot be
/// edited is left out. Returns the number of such volumes that `--raw` writes as they are.
pub fn protect_puts(entries: &mut [Entry], roots: &BTreeSet<String>) -> usize {
    let mut opaque = 0;
    let is_volume = |entry: &Entry| {
        let key = ObjectKey::parse(&entry.kv.key);
        key.is_some_and(|key| key.resource == VOLUMES && roots.contains(key.root))
    };
    for entry in entries.iter_mut().filter(|it| it.is_put() && is_volume(it)) {
        let now = entry.now.clone().map(Entry::object);
        let old = Entry::object(entry.kv.clone());
        // The rescue of a terminating volume must keep its present claim and policy.
        let basis = now.as_ref().filter(|_| entry.is_object).unwrap_or(&old);
        let mut edit = VolumeEdit { ends_deletion: entry.is_object, ..protection(basis) };
        edit.saved_policy = now.as_ref().and_then(saved_policy).or(edit.saved_policy);

        let is_safe = policy(basis) == Some(RETAIN) && edit.saved_policy == saved_policy(basis);
        if is_safe && !basis.content.is_terminating() {
            entry.kv.value = basis.kv.value.clone();
        } else if let Some(value) = edit.apply(&basis.kv.value) {
            entry.kv.value = value.into();
        } else if entry.is_object {
            entry.action = Action::LeaveOut(
                "it is encrypted, so Kubernetes might erase it. Stop kube-controller-manager, use \
                 `undelete --raw` for its key, and give it the policy Retain"
                    .to_owned(),
            );
        } else {
            opaque += 1;
        }
        if entry.now.as_ref().is_some_and(|now| now.value == entry.kv.value) {
            entry.action = Action::Keep;
        }
    }
    opaque
}

/// Returns the policy that Kubernetes would apply to an old version of a volume without us.
pub(crate) fn own_policy(volume: &Entry) -> Option<&str> {
    policy(volume).filter(|policy| *policy != RETAIN)
}

fn protection(volume: &Entry) -> VolumeEdit<'_> {
    let saved_policy = saved_policy(volume).or(own_policy(volume));
    VolumeEdit { policy: RETAIN, saved_policy, ends_deletion: false }
}

/// Returns the reclaim policy, or `None` if the volume is unreadable.
pub fn policy(volume: &Entry) -> Option<&str> {
    let spec = &volume.content.object()?.tree["spec"];
    Some(spec["persistentVolumeReclaimPolicy"].as_str().unwrap_or(RETAIN))
}

fn created(volume: &Entry) -> Option<&str> {
    volume.content.object()?.metadata()["creationTimestamp"].as_str()
}

fn saved_policy(volume: &Entry) -> Option<&str> {
    volume.content.object()?.metadata()["annotations"][ANNOTATION].as_str()
}

/// Returns the key of the claim that a volume names, or `None` if the volume is unreadable. For one
/// that names none, the key lies in no namespace.
fn claim_key(volume: &Entry) -> Option<Bytes> {
    let reference = &volume.content.object()?.tree["spec"]["claimRef"];
    let prefix = claims_prefix(root_of(&volume.kv.key)?, Some(string(&reference["namespace"])));
    Some((prefix + string(&reference["name"])).into())
}

/// Returns the key of the volume that a claim names.
pub(crate) fn volume_key(claim: &Entry) -> Option<Bytes> {
    let name = claim.spec()["volumeName"].as_str()?;
    Some(format!("{}{VOLUMES}/{name}", root_of(&claim.kv.key)?).into())
}

fn with_value(volume: &Entry, value: Vec<u8>) -> Entry {
    let kv = KeyValue { value: value.into(), ..volume.kv.clone() };
    Entry { now: Some(volume.kv.clone()), ..Entry::object(kv) }
}
