//! What the user must be told about a plan for objects: the dangerous writes, what we cannot
//! check, and how to delete what should not exist.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_types::text::quoted;
use serde_json::Value;

use super::{Action, Entry};
use crate::volumes::{CLAIMS, Storage, VOLUMES, own_policy};
use crate::{decode, items, string};

/// The most objects in one `kubectl delete`.
const OBJECTS_PER_COMMAND: usize = 20;

/// Says why the put of `entry` deserves a line of its own. Returns `None` for a routine one.
pub fn notice(entry: &Entry) -> Option<String> {
    let key = entry.key().filter(|_| entry.is_put())?;
    let tree = || decode(&entry.kv.value).object().map(|it| it.tree.clone());
    let text = match &*key.resource {
        "rolebindings" | "clusterrolebindings" => {
            return Some(tree().map_or("it grants access".to_owned(), |it| grant(&it)));
        }
        "roles" | "clusterroles" => "its old permissions apply again",
        "serviceaccounts" if entry.is_creation() => "its old tokens are valid again",
        "secrets" if entry.is_encrypted() => "it is encrypted, and may be a token",
        "secrets" if tree().is_some_and(|it| string(&it["type"]).ends_with("token")) => {
            "the token is valid again"
        }
        "networkpolicies" => "its old rules for traffic apply again",
        "jobs" => "it runs again unless it had finished",
        "pods" if entry.controller().is_none() => "it runs again unless it had finished",
        VOLUMES if !entry.is_creation() => "its deletion is stopped",
        VOLUMES if own_policy(entry).is_some() => {
            "only its record comes back; with its policy, Kubernetes has probably erased its data"
        }
        VOLUMES => "only its record comes back, and not its data",
        _ if key.home().is_none() => "it is cluster-wide",
        _ => return None,
    };
    Some(text.to_owned())
}

fn grant(binding: &Value) -> String {
    let named = |it: &Value| match it["namespace"].as_str() {
        Some(namespace) => format!("{} {namespace}/{}", string(&it["kind"]), string(&it["name"])),
        None => format!("{} {}", string(&it["kind"]), string(&it["name"])),
    };
    let subjects = Vec::from_iter(items(&binding["subjects"]).iter().map(named));
    format!("it grants the {} to {}", named(&binding["roleRef"]), subjects.join(", "))
}

/// Returns what the user has to check or avoid after the writes of `entries`.
pub fn warnings(entries: &[Entry]) -> Vec<String> {
    let puts = || entries.iter().filter(|it| it.is_put());
    let mut warnings = Vec::new();
    let is_data = |entry: &Entry| entry.is_put_of("secrets") || entry.is_put_of("configmaps");
    if puts().any(|it| it.is_encrypted() && !is_data(it)) {
        warnings.push(
            "the command cannot see the owners, addresses or volumes of encrypted objects, or \
             whether they are terminating. Check them with kubectl",
        );
    } else if puts().any(|it| it.is_encrypted() && it.is_creation()) {
        warnings.push("an encrypted object may come back terminating. Check that with kubectl");
    }
    let has_node_port =
        |it: &Entry| items(&it.spec()["ports"]).iter().any(|port| port["nodePort"].is_u64());
    if puts().any(has_node_port) {
        warnings.push(
            "the API server needs up to 3 minutes to reserve the node ports again. Create no \
             Service with a node port until then",
        );
    }
    warnings.into_iter().map(str::to_owned).collect()
}

/// Returns the kubectl commands for the unwanted objects of `entries`, below their headings.
pub fn deletion_commands(entries: &[Entry], storage: &Storage) -> String {
    let owners = owners_of_claims(entries, storage);
    let mut ordinary = BTreeMap::<_, Vec<String>>::new();
    let mut with_data = BTreeMap::<_, Vec<String>>::new();
    for entry in entries.iter().filter(|it| it.action == Action::Unwanted) {
        let Some(key) = entry.key() else { continue };
        let has_data = key.is_namespace()
            || key.is_definition()
            || [CLAIMS, VOLUMES].contains(&&*key.resource)
            || entry.uid.as_deref().is_some_and(|uid| owners.contains(uid));
        let group = if has_data { &mut with_data } else { &mut ordinary };
        // kubectl waits for each deletion, and a volume goes only after its claim.
        let place = (key.namespace.is_none(), key.namespace);
        group.entry(place).or_default().push(quoted(&format!("{}/{}", key.resource, key.name)));
    }

    let mut text = String::new();
    for (heading, group) in [
        ("These objects were missing or deleted then, and stay. To delete them, run:", ordinary),
        (
            "These objects were missing or deleted then, and stay. Deleting them can erase data:",
            with_data,
        ),
    ] {
        if !group.is_empty() {
            text += &format!("{heading}\n");
        }
        for ((_, namespace), names) in group {
            let flag = namespace.map(|it| format!(" -n {}", quoted(it))).unwrap_or_default();
            for names in names.chunks(OBJECTS_PER_COMMAND) {
                text += &format!("  kubectl delete{flag} --ignore-not-found {}\n", names.join(" "));
            }
        }
    }
    text
}

/// Returns the UIDs of the objects that own a present claim, directly or through other `entries`.
fn owners_of_claims<'a>(entries: &'a [Entry], storage: &'a Storage) -> BTreeSet<&'a str> {
    let by_uid =
        BTreeMap::from_iter(entries.iter().filter_map(|it| Some((it.uid.as_deref()?, it))));
    let mut waiting = Vec::from_iter(storage.claims.values().flat_map(Entry::owner_uids));
    let mut owners = BTreeSet::new();
    while let Some(uid) = waiting.pop() {
        let is_new = owners.insert(uid);
        if is_new && let Some(owner) = by_uid.get(uid) {
            waiting.extend(owner.owner_uids());
        }
    }
    owners
}
