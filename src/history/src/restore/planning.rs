//! Applies the rules to a draft, and adds the objects that its own cannot do without.

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_kubernetes::is_encrypted;
use mainstay_kubernetes::restore::{self, Entry, Role, Scope, Write, find};
use mainstay_kubernetes::volumes::{self, Policies, Reach, Storage};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::failure::Outcome;

use super::super::shown;
use super::super::source::{Selection, server_pages};
use super::{Draft, Job, Target};

/// How many keys a warning names.
const EXAMPLES: usize = 5;

/// What belongs to a plan besides the actions of the draft's entries.
pub(super) struct Plan {
    /// The cluster's revision when the plan was made.
    pub revision: i64,
    /// The keys of the namespaces whose deletion must be stopped first.
    pub to_stop: BTreeSet<Bytes>,
    pub storage: Storage,
    pub reach: Reach,
    pub protection: Policies,
    pub warnings: Vec<String>,
}

impl Job<'_> {
    pub(super) async fn plan(&self, draft: &mut Draft) -> Outcome<Plan> {
        let storage = Storage::read(&self.target, &draft.roots).await?;
        let to_stop = self.decide(draft, &storage).await?;
        let mut warnings = Vec::new();
        let has_grown = self.add_dependents(draft, &mut warnings).await?;
        if has_grown {
            self.decide(draft, &storage).await?;
        }

        let left_out = draft.left_out();
        let Draft { entries, namespaces, .. } = draft;
        let needs = restore::needs(&self.target, &storage, entries, namespaces).await?;
        let keys = needs.iter().map(|need| need.key.clone()).collect();
        let found = draft.old.values(self.shell, &keys).await?;
        let unmet = needs.into_iter().filter(|need| find(&found, &need.key).is_none());
        warnings.extend(unmet.map(|need| need.consequence));
        let has_grown = self.add(draft, found).await?;
        if has_grown || draft.left_out() > left_out {
            self.decide(draft, &storage).await?;
        }

        let unprotected_puts = volumes::protect_puts(&mut draft.entries, &draft.roots);
        let reach = Reach::of(&draft.entries, &draft.roots);
        let mut protection = storage.protect(&reach, &draft.entries);
        protection.opaque += unprotected_puts;
        for key in &to_stop {
            let key = shown(key);
            warnings
                .push(format!("Kubernetes is still deleting {key}. The command stops that first"));
        }
        warnings.extend(restore::warnings(&draft.entries));

        let mut revision = 0;
        if let Some(entry) = draft.entries.first() {
            revision = self.target.state(&Selection::one(entry.kv.key.clone())).await?.revision;
        }
        Ok(Plan { revision, to_stop, storage, reach, protection, warnings })
    }

    async fn decide(&self, draft: &mut Draft, storage: &Storage) -> Outcome<BTreeSet<Bytes>> {
        restore::decide(&self.target, storage, &mut draft.entries, draft.options).await
    }

    /// Adds the objects that an unfinished run of the command has wanted. If that has brought back
    /// their owner, nothing else would show that they belong to this plan. Returns that run's
    /// writes of objects, whose effects it may not have checked.
    pub(super) async fn add_unfinished(&self, draft: &mut Draft) -> Outcome<Vec<Entry>> {
        if !draft.has_objects() {
            return Ok(Vec::new());
        }
        let Some(undo) = self.journal.last_run(draft.old.revision)? else { return Ok(Vec::new()) };
        let mut wanted = undo.wanted();
        wanted.retain(restore::is_object);
        self.add(draft, wanted).await?;

        let entry = |Write { before, after, .. }| {
            let after = after.filter(restore::is_object)?;
            Some(Entry { now: (before.version > 0).then_some(before), ..Entry::object(after) })
        };
        Ok(undo.writes().into_iter().filter_map(entry).collect())
    }

    /// Adds the objects that depend on those which come back, such as the pods of a Deployment.
    async fn add_dependents(&self, draft: &mut Draft, warnings: &mut Vec<String>) -> Outcome<bool> {
        if !draft.lacks_dependents {
            return Ok(false);
        }
        let Some(Scope { root, namespace }) = restore::scope_of_dependents(&draft.entries) else {
            return Ok(false);
        };
        let namespaces = namespace.into_iter().map(str::to_owned).collect();
        let around = Selection { namespaces, ..Selection::prefix(root.as_bytes()) };
        let candidates = draft.old.keys(self.shell, &around).await?;
        warnings.extend(self.hidden_dependents(draft, &around, &candidates).await?);
        let dependents = restore::dependents(&draft.entries, candidates);
        self.add(draft, dependents).await
    }

    /// Returns a warning if encrypted `candidates` are missing, because we cannot read their
    /// owners.
    async fn hidden_dependents(
        &self,
        draft: &Draft,
        around: &Selection,
        candidates: &[KeyValue],
    ) -> Outcome<Option<String>> {
        let encrypted = candidates.iter().filter(|kv| is_encrypted(&kv.value));
        let mut missing = BTreeSet::from_iter(encrypted.map(|kv| kv.key.clone()));
        draft.entries.iter().for_each(|entry| _ = missing.remove(&entry.kv.key));
        if !missing.is_empty() {
            let Target { shell, client } = &self.target;
            let exists = |kv: KeyValue| _ = missing.remove(&kv.key);
            server_pages(shell, client, around, 0, /* keys_only */ true, exists).await?;
        }
        let examples = Vec::from_iter(missing.iter().take(EXAMPLES).map(|key| shown(key)));
        Ok((!missing.is_empty()).then(|| {
            format!(
                "encrypted objects come back only if you name them or their namespace, although \
                 they may be dependents. {} of them are missing, such as {}",
                missing.len(),
                examples.join(", ")
            )
        }))
    }

    /// Adds those of the old `objects` that the draft lacks. Returns whether there were any.
    async fn add(&self, draft: &mut Draft, mut objects: Vec<KeyValue>) -> Outcome<bool> {
        if objects.is_empty() {
            return Ok(false);
        }
        let known: BTreeSet<&Bytes> = draft.entries.iter().map(|it| &it.kv.key).collect();
        objects.retain(|kv| !known.contains(&kv.key));
        let present =
            self.target.values(&objects.iter().map(|kv| kv.key.clone()).collect()).await?;
        let has_grown = !objects.is_empty();
        for kv in objects {
            let now = find(&present, &kv.key).cloned();
            draft.entries.push(Entry { role: Role::Needed, now, ..Entry::object(kv) });
        }
        Ok(has_grown)
    }
}
