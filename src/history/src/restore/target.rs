//! The cluster that `undelete` and `rewind` write to, and their dealings with its controllers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use mainstay_archive::RestorePoint;
use mainstay_client::{Client, Rejection};
use mainstay_kubernetes::restore::{Cluster, find, have_same_content, is_object};
use mainstay_kubernetes::{DEFAULT_ROOT, ObjectKey, decode};
use mainstay_proto::etcdserverpb::{RangeRequest, TxnRequest};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::Shell;
use mainstay_shell::failure::{Failure, Outcome, failed};

use super::super::shown;
use super::super::source::{Selection, Source, server_pages};
use super::super::state::State;
use super::writer::{Written, deletion, unchanged};

/// How long to wait before checking that Kubernetes has kept the objects. The namespace controller,
/// which is the slowest, acts after 5 s.
const CHECK_AFTER: Duration = Duration::from_secs(10);

/// Kubernetes is assumed to have stopped emptying a namespace once nothing in it has changed for
/// this many seconds. This exceeds the 30 s by which an admission webhook may delay a deletion.
const QUIET_SECONDS: u32 = 35;

pub(in super::super) struct Target<'a> {
    pub shell: &'a Shell,
    pub client: Client,
}

impl Cluster for Target<'_> {
    type Error = Failure;

    async fn read(&self, key: Bytes) -> Outcome<Option<KeyValue>> {
        let request = RangeRequest { key, ..RangeRequest::default() };
        Ok(self.client.range(request, self.shell.limit()).await?.kvs.pop())
    }

    async fn list(
        &self,
        prefix: &str,
        keys_only: bool,
        each: impl FnMut(KeyValue) + Send,
    ) -> Outcome {
        let selection = Selection::prefix(prefix.as_bytes());
        server_pages(self.shell, &self.client, &selection, 0, keys_only, each).await.map(drop)
    }
}

impl Target<'_> {
    /// Returns the cluster's present state.
    pub(crate) async fn state(&self, selection: &Selection) -> Outcome<State> {
        Source::Server(self.client.clone()).state(self.shell, selection, RestorePoint::Latest).await
    }

    /// Returns those of `keys` that exist now, sorted.
    pub(crate) async fn values(&self, keys: &BTreeSet<Bytes>) -> Outcome<Vec<KeyValue>> {
        let Some(first) = keys.first() else { return Ok(Vec::new()) };
        self.state(&Selection::one(first.clone())).await?.values(self.shell, keys).await
    }

    /// Returns `true` if any key begins with `prefix`.
    pub(crate) async fn has_keys(&self, prefix: &str) -> Outcome<bool> {
        self.has_selected(&Selection::prefix(prefix.as_bytes())).await
    }

    /// Like [`Target::has_keys`], but returns `false` if the user may not read them.
    pub(super) async fn is_known_to_have(&self, prefix: &str) -> Outcome<bool> {
        match self.has_keys(prefix).await {
            Err(failure) if failure.rejection == Some(Rejection::Denied) => Ok(false),
            found => found,
        }
    }

    pub(crate) async fn has_selected(&self, selection: &Selection) -> Outcome<bool> {
        if !selection.namespaces.is_empty() {
            let mut found = false;
            let note = |_| found = true;
            server_pages(self.shell, &self.client, selection, 0, /* keys_only */ true, note)
                .await?;
            return Ok(found);
        }
        let (key, range_end) = selection.range.to_wire();
        let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        Ok(self.client.range(request, self.shell.limit()).await?.count > 0)
    }

    /// Returns the `--etcd-prefix` of each Kubernetes that has keys among `kvs`. With `is_certain`,
    /// the user has said that they belong to one.
    ///
    /// Other programs may use `/registry/` too, or store objects elsewhere, so it takes two of
    /// these signs: that prefix, an object among the values, and namespaces in the cluster.
    pub(crate) async fn roots(
        &self,
        kvs: Vec<&KeyValue>,
        is_certain: bool,
    ) -> Outcome<BTreeSet<String>> {
        let mut candidates = BTreeMap::<&str, bool>::new();
        for kv in kvs {
            let Some(key) = ObjectKey::parse(&kv.key) else { continue };
            let has_object = candidates.entry(key.root).or_default();
            *has_object = *has_object || is_certain || is_object(kv);
        }

        let mut roots = BTreeSet::new();
        for (root, has_object) in candidates {
            let is_usual = root.ends_with(DEFAULT_ROOT);
            let is_kubernetes = if is_certain || is_usual == has_object {
                has_object
            } else {
                let name = if has_object { "" } else { "kube-system" };
                self.is_known_to_have(&format!("{root}namespaces/{name}")).await?
            };
            if is_kubernetes {
                roots.insert(root.to_owned());
            }
        }
        Ok(roots)
    }

    /// Stops Kubernetes from emptying `namespaces`, by deleting the keys of the Namespace objects.
    /// That also freezes the objects inside, so a surviving volume claim keeps its volume. The
    /// Namespace objects are written back at the end of the restore.
    pub(crate) async fn stop_deletions(&self, namespaces: &BTreeSet<Bytes>) -> Outcome {
        eprintln!(
            "Stopping the deletion, which takes at least {QUIET_SECONDS} s. If the command is \
             interrupted from here on, repeat it"
        );
        for key in namespaces {
            self.delete_terminating(key).await?;
        }

        // The controller still finishes its current pass, so wait until the objects stop changing.
        let mut before = None;
        let mut quiet_seconds = 0;
        while quiet_seconds < QUIET_SECONDS {
            self.shell.runtime.sleep(Duration::from_secs(1)).await;
            let revisions = Some(self.revisions_in(namespaces).await?);
            quiet_seconds = if revisions == before { quiet_seconds + 1 } else { 0 };
            before = revisions;
        }
        Ok(())
    }

    /// Deletes the key of a terminating object. Fails if a new object has taken its place.
    async fn delete_terminating(&self, key: &Bytes) -> Outcome {
        while let Some(kv) = self.read(key.clone()).await? {
            if !decode(&kv.value).is_terminating() {
                return Err(failed(format!(
                    "somebody has created {} again, so the plan is outdated. Repeat the command",
                    shown(key)
                )));
            }
            let txn = TxnRequest {
                compare: vec![unchanged(key, kv.mod_revision)],
                success: vec![deletion(key)],
                failure: Vec::new(),
            };
            self.client.txn(txn, self.shell.limit()).await?;
        }
        Ok(())
    }

    /// Returns the `mod_revision` of each object in `namespaces`.
    async fn revisions_in(&self, namespaces: &BTreeSet<Bytes>) -> Outcome<Vec<i64>> {
        let mut revisions = Vec::new();
        for key in namespaces.iter().filter_map(|key| ObjectKey::parse(key)) {
            let selection = Selection::namespace_at(&key);
            let note = |kv: KeyValue| revisions.push(kv.mod_revision);
            server_pages(self.shell, &self.client, &selection, 0, /* keys_only */ true, note)
                .await?;
        }
        Ok(revisions)
    }

    /// Waits for the controllers, and returns the keys of the `written` objects that they have not
    /// kept. Reports those after `label`.
    pub(super) async fn lost_of(
        &self,
        written: &[Written<'_>],
        label: &str,
    ) -> Outcome<BTreeSet<Bytes>> {
        eprintln!("Checking in {} s that Kubernetes keeps them", CHECK_AFTER.as_secs());
        self.shell.runtime.sleep(CHECK_AFTER).await;
        let present =
            self.values(&written.iter().map(|it| it.entry.kv.key.clone()).collect()).await;
        let present = present
            .map_err(|it| it.with_context("the objects were written, but not checked: ", ""))?;

        let mut lost = BTreeSet::new();
        for &Written { entry, revision } in written {
            // A create revision after our write means that a controller has replaced the object.
            let kept = find(&present, &entry.kv.key).filter(|now| {
                now.create_revision <= revision && !decode(&now.value).is_terminating()
            });
            let Some(now) = kept else {
                eprintln!("{label}: {}: Kubernetes has deleted it again", entry.title());
                lost.insert(entry.kv.key.clone());
                continue;
            };
            let is_users = entry.content.object().is_some() && entry.controller().is_none();
            let is_rewritten = now.mod_revision > revision && !entry.is_creation();
            if is_users && is_rewritten && !have_same_content(&entry.kv.value, &now.value) {
                eprintln!("Note: somebody has changed {} again", entry.title());
            }
        }
        Ok(lost)
    }
}
