//! Chooses which old objects come back, and in which versions.
//!
//! Kubernetes marks an object as terminating before it removes the key. A version with that mark
//! would be deleted again, so the last version from before the mark comes back.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;

use super::{Action, Entry};
use crate::{Content, DEFINITIONS, decode, string};

/// Finds the start of the last deletion in the history of one object.
#[derive(Default)]
pub struct LastDeletion {
    /// The revision at which the deletion began.
    pub began: Option<i64>,
    /// The time of that revision, by the API server's clock.
    pub time: Option<String>,
    /// Whether any version was encrypted. Its `deletionTimestamp` cannot be read, so the deletion
    /// may have begun before `began`.
    pub is_encrypted: bool,
    is_terminating: bool,
}

impl LastDeletion {
    /// Processes the next change of the object, in revision order.
    pub fn note(&mut self, revision: i64, kv: &KeyValue) {
        let content = decode(&kv.value);
        if !self.is_terminating && (kv.version == 0 || content.is_terminating()) {
            self.began = Some(revision);
            self.time =
                content.object().map(|it| string(&it.metadata()["deletionTimestamp"]).to_owned());
        }
        self.is_terminating = content.is_terminating();
        self.is_encrypted |= matches!(content, Content::Encrypted(_));
    }
}

/// Finds the last versions that terminating objects had before their deletion began.
pub struct IntactVersions<'a> {
    /// The terminating entries, by key.
    wanted: BTreeMap<Bytes, Search<'a>>,
    began: Option<i64>,
}

struct Search<'a> {
    entry: &'a mut Entry,
    /// The newest non-terminating version that was found so far.
    intact: Option<KeyValue>,
}

impl<'a> IntactVersions<'a> {
    /// Begins a search for those entries that are terminating.
    pub fn of(entries: &'a mut [Entry]) -> Self {
        let terminating = entries.iter_mut().filter(|it| it.content.is_terminating());
        let wanted = terminating
            .map(|entry| (entry.kv.key.clone(), Search { entry, intact: None }))
            .collect();
        Self { wanted, began: None }
    }

    /// Returns the revision of the oldest terminating entry, or `None` if no search is needed.
    pub fn oldest_revision(&self) -> Option<i64> {
        self.wanted.values().map(|search| search.entry.kv.mod_revision).min()
    }

    /// Feeds one change from the history into the search. Changes of unrelated keys are ignored.
    /// The changes of each key must come oldest first.
    pub fn note(&mut self, revision: i64, kv: &KeyValue) {
        let Some(Search { entry, intact }) = self.wanted.get_mut(&kv.key) else { return };
        if !(entry.kv.create_revision..=entry.kv.mod_revision).contains(&revision) {
            return;
        }
        if !decode(&kv.value).is_terminating() {
            let value = Bytes::copy_from_slice(&kv.value);
            *intact = Some(KeyValue { value, mod_revision: revision, ..entry.kv.clone() });
            // This version is not terminating, so the last deletion must begin later. Forget any
            // earlier start.
            self.began = None;
        } else if intact.is_some() {
            self.began.get_or_insert(revision);
        }
    }

    /// Replaces each entry with its last non-terminating version, or leaves it out if there is
    /// none. Returns the revision at which the last of the deletions began.
    pub fn finish(self) -> Option<i64> {
        let reason =
            "the history has no version from before its deletion began; see --at and --archive";
        for Search { entry, intact } in self.wanted.into_values() {
            match intact {
                Some(kv) => *entry = Entry::new(kv),
                None => entry.action = Action::LeaveOut(reason.to_owned()),
            }
        }
        self.began
    }
}

/// Where dependents can be.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope<'a> {
    pub root: &'a str,
    /// `None` unless all owners share one namespace.
    pub namespace: Option<&'a str>,
}

/// Returns where to search for dependents of the objects to be restored, or `None` if there are no
/// such objects.
pub fn scope_of_dependents(entries: &[Entry]) -> Option<Scope<'_>> {
    let keys = entries.iter().filter(|it| it.is_put()).filter_map(Entry::key);
    let mut scopes: BTreeSet<_> =
        keys.map(|key| Scope { root: key.root, namespace: key.namespace }).collect();
    let first = scopes.pop_first()?;
    if scopes.is_empty() { Some(first) } else { Some(Scope { namespace: None, ..first }) }
}

/// Adds to `entries` those `candidates` that depend, directly or indirectly, on the objects to be
/// restored. Otherwise, a StatefulSet would come back without its volume claims, and get empty
/// ones. Returns whether any were added.
pub fn add_dependents(entries: &mut Vec<Entry>, candidates: Vec<KeyValue>) -> bool {
    let Some(Scope { root, .. }) = scope_of_dependents(entries) else { return false };
    let owners = || entries.iter().filter(|it| it.is_put());
    let mut uids: BTreeSet<String> = owners().filter_map(|it| it.uid.clone()).collect();
    // Deleting a CustomResourceDefinition also deletes its custom resources, so treat them as
    // dependents, although they have no owner reference to it.
    let definitions = format!("{root}{DEFINITIONS}/");
    let resources: BTreeSet<Vec<u8>> = owners()
        .filter_map(|it| Some(it.kv.key.strip_prefix(definitions.as_bytes())?.to_vec()))
        .collect();
    let is_defined =
        |it: &Entry| it.key().is_some_and(|key| resources.contains(key.resource.as_bytes()));
    let known: BTreeSet<Bytes> = entries.iter().map(|it| it.kv.key.clone()).collect();
    let mut others: Vec<Entry> = candidates
        .into_iter()
        .filter(|kv| !known.contains(&kv.key))
        .map(Entry::new)
        .filter(|it| !it.owners().is_empty() || is_defined(it))
        .collect();
    loop {
        let is_dependent = |entry: &mut Entry| {
            is_defined(entry)
                || entry.owners().iter().any(|owner| uids.contains(string(&owner["uid"])))
        };
        let dependents: Vec<Entry> = others.extract_if(.., is_dependent).collect();
        if dependents.is_empty() {
            return entries.len() > known.len();
        }
        uids.extend(dependents.iter().filter_map(|it| it.uid.clone()));
        entries.extend(dependents);
    }
}
