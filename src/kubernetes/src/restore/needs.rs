//! Finds the cluster-wide objects that a plan's objects cannot work without: the volume of a claim,
//! and the definition of a custom resource.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Action, Cluster, Entry};
use crate::key::DEFINITION;
use crate::volumes::{CLAIMS, Storage, volume_key};
use crate::{Content, DEFINITIONS, decode, items, string};

/// An object that is missing or terminating, and is not among the entries.
pub struct Need {
    pub key: Bytes,
    /// What stays broken unless the object comes back.
    pub consequence: String,
}

/// Returns what the puts of `entries` need, and the present claims in `namespaces`. It reads each
/// definition once, and leaves out the custom resources whose version that has dropped.
///
/// # Errors
/// If a read of the cluster fails.
pub async fn needs<C: Cluster>(
    cluster: &C,
    storage: &Storage,
    entries: &mut [Entry],
    namespaces: &BTreeSet<String>,
) -> Result<Vec<Need>, C::Error> {
    let mut needs = volumes(storage, entries, namespaces);

    let mut by_definition = BTreeMap::<Bytes, Vec<&mut Entry>>::new();
    let objects = entries.iter().filter(|it| it.is_object);
    let planned = BTreeSet::from_iter(objects.map(|it| it.kv.key.clone()));
    let puts = entries.iter().filter(|it| it.is_put_of(DEFINITION));
    let going_back = BTreeSet::from_iter(puts.map(|it| it.kv.key.clone()));
    for entry in entries.iter_mut().filter(|it| it.is_put()) {
        let Some(key) = entry.key().filter(|key| key.is_custom()) else { continue };
        let definition = format!("{}{DEFINITIONS}/{}", key.root, key.resource);
        by_definition.entry(definition.into()).or_default().push(entry);
    }
    for (key, objects) in by_definition.into_iter().filter(|(key, _)| !going_back.contains(key)) {
        match cluster.read(key.clone()).await?.map(|kv| decode(&kv.value)) {
            Some(definition) if !definition.is_terminating() => {
                objects.into_iter().for_each(|object| check_version(object, &definition));
            }
            _ => {
                let resource = objects[0].key().map(|key| key.resource).unwrap_or_default();
                let consequence = format!(
                    "the CustomResourceDefinition {resource} is deleted. Its objects are invisible \
                     until it is back"
                );
                needs.push(Need { key, consequence });
            }
        }
    }
    needs.retain(|need| !planned.contains(&need.key));
    Ok(needs)
}

fn volumes(storage: &Storage, entries: &[Entry], namespaces: &BTreeSet<String>) -> Vec<Need> {
    let is_selected = |claim: &&Entry| {
        let namespace = claim.key().and_then(|key| key.namespace);
        namespace.is_some_and(|it| namespaces.contains(it)) && !claim.content.is_terminating()
    };
    let returning = entries.iter().filter(|it| it.is_put_of(CLAIMS));
    let claims = returning.chain(storage.claims.values().filter(is_selected));

    let mut needs = BTreeMap::new();
    for claim in claims {
        let Some(key) = volume_key(claim) else { continue };
        if storage.volumes.get(&key).is_none_or(|volume| volume.content.is_terminating()) {
            let consequence = format!(
                "the volume {} of the claim {} is deleted, and the source does not have it",
                string(&claim.spec()["volumeName"]),
                claim.title().name
            );
            needs.insert(key.clone(), Need { key, consequence });
        }
    }
    needs.into_values().collect()
}

/// One object in a version that its definition has dropped makes each list of the resource fail.
fn check_version(entry: &mut Entry, definition: &Content) {
    let Some((object, definition)) = entry.content.object().zip(definition.object()) else {
        return;
    };
    let version = string(&object.tree["apiVersion"]).rsplit('/').next().unwrap_or_default();
    if items(&definition.tree["spec"]["versions"]).iter().all(|it| it["name"] != version) {
        let reason = format!("its definition no longer has the version {version}");
        entry.settle(Action::LeaveOut(reason));
    }
}
