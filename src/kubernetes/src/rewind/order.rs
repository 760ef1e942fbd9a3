//! Orders the writes of a rewind.
//!
//! The puts come in the waves of `undelete`. The deletions come last, because a controller creates
//! a deleted object again for as long as the bad version of its owner exists. The exception is an
//! object that has the key of an old one, which must go first with its dependents.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::undelete::{Entry, Step, deletion_steps, steps_of_puts};

/// Returns all writes of `entries` in their order.
pub fn steps(entries: &[Entry]) -> Vec<Step<'_>> {
    let created: BTreeSet<&Bytes> =
        entries.iter().filter(|it| it.is_creation()).map(|it| &it.kv.key).collect();
    let deletions = entries.iter().filter(|it| it.is_deletion());
    let (mut early, mut late): (Vec<&Entry>, Vec<&Entry>) =
        deletions.partition(|it| created.contains(&it.kv.key));
    add_dependents(&mut early, &mut late);

    // An object without owners or dependents, such as a Secret, is deleted only just before the old
    // one is written, so that pods find its name missing as briefly as possible.
    let owners: BTreeSet<&str> = early.iter().flat_map(|it| it.owner_uids()).collect();
    let stands_alone = |entry: &mut &Entry| {
        let is_place = entry.key().is_some_and(|key| key.is_namespace() || key.is_definition());
        let is_owner = entry.uid.as_deref().is_some_and(|uid| owners.contains(uid));
        !is_place && !is_owner && entry.owners().is_empty()
    };
    let mut alone: Vec<&Entry> = early.extract_if(.., stands_alone).collect();

    let mut steps = deletion_steps(early);
    for mut step in steps_of_puts(entries) {
        let keys: BTreeSet<&Bytes> = step.groups.iter().flatten().map(|it| &it.kv.key).collect();
        let in_the_way: Vec<&Entry> =
            alone.extract_if(.., |it| keys.contains(&it.kv.key)).collect();
        if !in_the_way.is_empty() {
            step.groups.insert(0, in_the_way);
        }
        steps.push(step);
    }
    steps.extend(deletion_steps(late));
    steps
}

/// Moves the entries that depend on `early`, directly or indirectly, from `late` to `early`.
fn add_dependents<'e>(early: &mut Vec<&'e Entry>, late: &mut Vec<&'e Entry>) {
    loop {
        let uids: BTreeSet<&str> = early.iter().filter_map(|it| it.uid.as_deref()).collect();
        let is_early = |uid: &str| uids.contains(uid);
        let dependents: Vec<&Entry> =
            late.extract_if(.., |it| it.owner_uids().any(is_early)).collect();
        if dependents.is_empty() {
            return;
        }
        early.extend(dependents);
    }
}
