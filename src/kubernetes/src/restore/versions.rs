//! Chooses which old objects come back, and in which versions.
//!
//! Kubernetes marks an object as terminating before it removes the key. A version with that mark
//! would be deleted again, so the last version from before the mark comes back.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;

use super::{Action, Entry, Role};
use crate::{Content, decode, string};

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
                Some(kv) => {
                    let intact = Entry::new(kv, entry.now.take(), /* is_object */ true);
                    *entry = Entry { role: entry.role, ..intact };
                }
                None => entry.settle(Action::leave_out(reason)),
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

/// Returns `true` if the object comes back from a deletion, which has reached its dependents too.
fn is_returning(entry: &&Entry) -> bool {
    let is_deleted = entry.now.as_ref().is_none_or(|now| decode(&now.value).is_terminating());
    entry.is_put() && entry.role != Role::Needed && is_deleted
}

/// Returns where to search for dependents of the objects that come back, or `None` if there are no
/// such objects.
pub fn scope_of_dependents(entries: &[Entry]) -> Option<Scope<'_>> {
    let keys = entries.iter().filter(is_returning).filter_map(Entry::key);
    let mut scopes: BTreeSet<_> =
        keys.map(|key| Scope { root: key.root, namespace: key.namespace }).collect();
    let first = scopes.pop_first()?;
    if scopes.is_empty() { Some(first) } else { Some(Scope { namespace: None, ..first }) }
}

/// Returns those `candidates` that depend, directly or indirectly, on the objects that come back.
/// Without them, a StatefulSet would come back without its volume claims, and get empty ones.
pub fn dependents(entries: &[Entry], candidates: Vec<KeyValue>) -> Vec<KeyValue> {
    let owners = Vec::from_iter(entries.iter().filter(is_returning));
    let mut uids: BTreeSet<String> = owners.iter().filter_map(|it| it.uid.clone()).collect();
    // Deleting a CustomResourceDefinition also deletes its custom resources, so treat them as
    // dependents, although they have no owner reference to it.
    let definitions = owners.iter().filter_map(|it| it.key()).filter(|key| key.is_definition());
    let resources: BTreeSet<&str> = definitions.map(|key| key.name).collect();
    let is_defined = |it: &Entry| it.key().is_some_and(|key| resources.contains(&*key.resource));

    let candidates = candidates.into_iter().map(Entry::object);
    let mut others =
        Vec::from_iter(candidates.filter(|it| !it.owners().is_empty() || is_defined(it)));
    let mut found = Vec::new();
    loop {
        let is_dependent =
            |entry: &mut Entry| is_defined(entry) || entry.owner_uids().any(|it| uids.contains(it));
        let next: Vec<Entry> = others.extract_if(.., is_dependent).collect();
        if next.is_empty() {
            return found;
        }
        uids.extend(next.iter().filter_map(|it| it.uid.clone()));
        found.extend(next.into_iter().map(|it| it.kv));
    }
}
