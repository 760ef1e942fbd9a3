//! The order in which objects of Kubernetes come back.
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
//! - Volumes come last too, because Kubernetes releases a volume whose claim is missing.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::Entry;
use crate::string;

/// Guesses how many levels of owners (0 to 2) are above an object whose owners cannot be read.
fn usual_generation(resource: &str) -> usize {
    match resource {
        "deployments" | "cronjobs" => 0,
        custom if custom.contains('.') => 0,
        "replicasets" | "statefulsets" | "daemonsets" | "jobs" | "services" => 1,
        _ => 2,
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

/// Writes that follow each other without a pause. The controllers must see them before the next
/// step begins. The entries of a group should share a transaction.
pub type Step<'e> = Vec<Vec<&'e Entry>>;

/// Orders the writes so that Kubernetes' controllers keep the objects: owners before their
/// dependents, and namespaces last. Each step is one wave. Plain keys are deleted after all puts.
pub fn steps(entries: &[Entry]) -> Vec<Step<'_>> {
    let mut ranked = ranked(entries.iter().filter(|it| it.is_put()).collect());
    ranked.sort_by_key(|it| it.rank);
    let mut steps =
        Vec::from_iter(ranked.chunk_by(|a, b| a.rank.wave == b.rank.wave).map(families));
    let deletions = Vec::from_iter(entries.iter().filter(|it| it.is_write() && !it.is_put()));
    if !deletions.is_empty() {
        steps.push(vec![deletions]);
    }
    steps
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

fn families<'e>(ranked: &[Ranked<'e>]) -> Step<'e> {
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
        ranks.push(match by_ownership[at] {
            // An owner of other objects must precede them.
            _ if is_last && !has_dependents => in_wave(LAST_WAVE),
            _ if key.is_definition() && owners[at].is_empty() => in_wave(DEFINITIONS_WAVE),
            Some(rank) if !entry.is_encrypted() || has_dependents => rank,
            // The owners are unknown or form a cycle. Existing objects share a wave, because their
            // controllers would change them during a pause.
            _ if !entry.is_creation() => in_wave(LAST_WAVE - 1),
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
    use mainstay_proto::mvccpb::KeyValue;
    use serde_json::json;

    use super::super::owners::{infer_uids, leave_out_orphans};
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
            Entry::object(KeyValue {
                version: 1,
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
        steps(entries)
            .iter()
            .map(|step| step.iter().map(batch).collect::<Vec<_>>().join(", "))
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
