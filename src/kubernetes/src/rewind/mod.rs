//! Plans how keys go back to an earlier state while Kubernetes runs.
//!
//! A rewind is an [`undelete`] that overwrites, plus deletions. `rules` says which keys it leaves
//! alone whatever else happens, `holders` finds the deletions that would harm an object that
//! stays, `claims` the puts that could cost a volume, and `order` sorts the writes. The caller
//! compares the two states and writes the keys.

mod claims;
mod encryption;
mod holders;
mod order;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_proto::mvccpb::KeyValue;

pub use self::holders::{Held, held};
pub use self::order::steps;
use crate::undelete::{self, Action, Cluster, Entry, Leases};

/// One key in two states of a store. `None` means that it does not exist in that state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Versions {
    pub key: Bytes,
    pub old: Option<KeyValue>,
    pub new: Option<KeyValue>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The revision of the old state. An object that was not written since then cannot have a newer
    /// owner. It must be 0 if the old state is that of another cluster.
    pub old_revision: i64,
    /// Whether all keys without leases are written, whatever they stand for.
    pub is_raw: bool,
    /// If the old state is what another rewind has saved, when that rewind began, in seconds since
    /// the Unix epoch.
    pub undone_at: Option<i64>,
}

#[derive(Default)]
pub struct Plan {
    /// What happens to each key. The entry of a deletion has the key's present version, and any
    /// other entry has the old version if there is one. An object that another one has replaced has
    /// two entries: the deletion of the new object, and the creation of the old one.
    pub entries: Vec<Entry>,
    /// The keys of the namespaces that Kubernetes is deleting. The caller must stop that first.
    pub terminating: BTreeSet<Bytes>,
    pub warnings: Vec<String>,
}

/// Plans the rewind of `differences`, which are sorted by key. Their `new` versions are those of
/// `cluster`.
///
/// # Errors
/// If a read of the cluster fails.
pub async fn plan<C: Cluster>(
    cluster: &C,
    differences: &[Versions],
    options: Options,
) -> Result<Plan, C::Error> {
    let mut plan = Plan::default();
    for versions in differences {
        plan.entries.extend(rules::entries_for(versions, options));
    }
    undelete::infer_uids(&mut plan.entries);

    if !options.is_raw {
        rules::skip_automatic_services(&mut plan.entries);
        claims::cancel_risky_puts(cluster, &mut plan.entries).await?;
        // A cancelled deletion can cancel creations, and the other way round.
        loop {
            plan.cancel_held_deletions(cluster, options.old_revision).await?;
            rules::skip_needless_creations(&mut plan.entries);
            plan.apply_rules_of_undelete(cluster, differences).await?;
            let cancelled = plan.cancel_useless_deletions();
            if cancelled == 0 {
                break;
            }
        }
        rules::skip_risky_overwrites(&mut plan.entries, differences);
        plan.warnings.extend(rules::warning_of_finalizers(&plan.entries));
        plan.warnings.extend(rules::warning_of_encrypted_claims(differences));
    }
    plan.warnings.extend(encryption::warnings(cluster, &plan.entries).await?);
    Ok(plan)
}

impl Plan {
    /// Cancels the deletions of held objects, and the creations that would need their keys.
    async fn cancel_held_deletions<C: Cluster>(
        &mut self,
        cluster: &C,
        old_revision: i64,
    ) -> Result<(), C::Error> {
        let held = held(cluster, &self.entries, old_revision, &BTreeSet::new()).await?;
        for entry in &mut self.entries {
            let Some(reason) = held.get(&entry.kv.key) else { continue };
            entry.action = if entry.is_deletion() {
                Action::Skip((*reason).to_owned())
            } else if entry.is_interchangeable() {
                Action::Skip("it was created anew".to_owned())
            } else if entry.is_encrypted() {
                Action::MaybeReplaced
            } else {
                let reason = "a new object has its name and stays; delete that with kubectl first";
                Action::LeaveOut(reason.to_owned())
            };
        }
        Ok(())
    }

    /// Cancels the deletion of each new object whose predecessor does not come back, because the
    /// name would be left empty. Returns their number.
    fn cancel_useless_deletions(&mut self) -> usize {
        let not_written = self.entries.iter().filter(|it| !it.is_write());
        let not_written: BTreeSet<Bytes> = not_written.map(|it| it.kv.key.clone()).collect();
        let mut count = 0;
        for entry in self.entries.iter_mut().filter(|it| it.is_deletion()) {
            if not_written.contains(&entry.kv.key) {
                entry.action = Action::Skip("the old object cannot take its place".to_owned());
                count += 1;
            }
        }
        count
    }

    /// Leaves out the old objects that would not stay, or that would do harm.
    async fn apply_rules_of_undelete<C: Cluster>(
        &mut self,
        cluster: &C,
        differences: &[Versions],
    ) -> Result<(), C::Error> {
        let deletions = self.entries.iter().filter(|it| it.is_deletion());
        let remaining =
            Remaining { cluster, deleted: deletions.map(|it| it.kv.key.clone()).collect() };
        let mut present = Vec::from_iter(differences.iter().filter_map(|it| it.new.clone()));
        present.retain(|kv| !remaining.deleted.contains(&kv.key));

        let is_object_put = |entry: &mut Entry| entry.is_put() && entry.key().is_some();
        let mut puts: Vec<Entry> = self.entries.extract_if(.., is_object_put).collect();
        let options =
            undelete::Options { overwrites: true, has_chosen_point: false, leases: Leases::Skip };
        let found = undelete::decide_objects(&remaining, &mut puts, &present, options).await?;
        puts.retain(|it| it.action != Action::Keep);

        self.entries.append(&mut puts);
        self.terminating = found.terminating;
        self.warnings = found.warnings;
        Ok(())
    }
}

/// The cluster as it will be after the plan's deletions.
struct Remaining<'a, C> {
    cluster: &'a C,
    deleted: BTreeSet<Bytes>,
}

impl<C: Cluster> Cluster for Remaining<'_, C> {
    type Error = C::Error;

    async fn read(&self, key: Bytes) -> Result<Option<KeyValue>, C::Error> {
        if self.deleted.contains(&key) { Ok(None) } else { self.cluster.read(key).await }
    }

    async fn list(
        &self,
        prefix: &str,
        keys_only: bool,
        mut each: impl FnMut(KeyValue) + Send,
    ) -> Result<(), C::Error> {
        let unless_deleted = |kv: KeyValue| {
            if !self.deleted.contains(&kv.key) {
                each(kv);
            }
        };
        self.cluster.list(prefix, keys_only, unless_deleted).await
    }
}
