//! Cancels the puts after which a controller could delete a volume claim, and with it the data.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use mainstay_proto::mvccpb::KeyValue;

use crate::ObjectKey;
use crate::undelete::{Action, Cluster, Entry, Owners};

/// Compares the puts of `entries` with the claims that `cluster` has now.
pub(super) async fn cancel_risky_puts<C: Cluster>(
    cluster: &C,
    entries: &mut [Entry],
) -> Result<(), C::Error> {
    let puts = entries.iter().filter(|it| it.is_put());
    let roots: BTreeSet<&str> = puts.filter_map(Entry::key).map(|key| key.root).collect();
    let mut claims = Claims::default();
    for root in roots {
        let prefix = format!("{root}persistentvolumeclaims/");
        cluster.list(&prefix, /* keys_only */ false, |kv| claims.add(kv)).await?;
    }

    for entry in entries.iter_mut().filter(|it| it.is_put()) {
        let Some(reason) = claims.risk_of(entry).map(str::to_owned) else { continue };
        entry.action =
            if entry.is_creation() { Action::LeaveOut(reason) } else { Action::Skip(reason) };
    }
    Ok(())
}

#[derive(Default)]
struct Claims {
    /// Their names, by namespace.
    names: BTreeMap<String, Vec<String>>,
    owners: Owners,
}

impl Claims {
    fn add(&mut self, kv: KeyValue) {
        let claim = Entry::new(kv);
        let Some(ObjectKey { namespace, name, .. }) = claim.key() else { return };
        let names = self.names.entry(namespace.unwrap_or_default().to_owned()).or_default();
        names.push(name.to_owned());
        self.owners.add_all_of(&claim);
    }

    fn risk_of(&self, entry: &Entry) -> Option<&'static str> {
        let key = entry.key()?;
        if key.resource == "statefulsets" {
            let kept = kept_ordinals(entry)?;
            let loses_a_claim = self.ordinals_of(&key).any(|ordinal| !kept.contains(&ordinal));
            return loses_a_claim
                .then_some("it may delete the claims of pods that it did not have");
        }
        let is_owner = self.owners.may_contain(&key);
        // The garbage collector would delete it with its claim.
        (is_owner && entry.is_encrypted() && !entry.is_creation())
            .then_some("it owns a claim, and its encrypted old version may name a missing owner")
    }

    /// Returns the pod numbers of the claims of a StatefulSet, which are `TEMPLATE-SET-NUMBER`.
    fn ordinals_of(&self, set: &ObjectKey<'_>) -> impl Iterator<Item = i64> {
        let suffix = format!("-{}", set.name);
        let names = self.names.get(set.namespace.unwrap_or_default()).into_iter().flatten();
        names.filter_map(move |name| {
            let (start, number) = name.rsplit_once('-')?;
            if start.ends_with(&suffix) { number.parse().ok() } else { None }
        })
    }
}

/// Returns the pod numbers whose claims the old version of a StatefulSet keeps, or `None` if it
/// keeps all claims.
fn kept_ordinals(set: &Entry) -> Option<Range<i64>> {
    let Some(object) = set.content.object() else {
        // We cannot tell. A deleted set must be able to come back, which is the usual case.
        return if set.is_creation() { None } else { Some(0..0) };
    };
    let spec = &object.tree["spec"];
    let start = spec["ordinals"]["start"].as_i64().unwrap_or(0);
    let replicas = spec["replicas"].as_i64().unwrap_or(0);
    let deletes = spec["persistentVolumeClaimRetentionPolicy"]["whenScaled"] == "Delete";
    deletes.then(|| start..start.saturating_add(replicas))
}
