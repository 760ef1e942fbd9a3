//! The cluster that `undelete` and `rewind` write to, and their dealings with its controllers.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use mainstay_archive::RestorePoint;
use mainstay_client::Client;
use mainstay_kubernetes::undelete::{Cluster, Entry};
use mainstay_kubernetes::{ObjectKey, decode};
use mainstay_proto::etcdserverpb::{RangeRequest, TxnRequest};
use mainstay_proto::mvccpb::KeyValue;

use super::shown;
use super::source::{Selection, Source, server_pages};
use super::state::State;
use super::writer::{Written, deletion, unchanged};
use crate::ctl::Shell;
use crate::ctl::failure::{Failure, Outcome, failed};

/// How long to wait before checking that Kubernetes has kept the objects. The namespace controller,
/// which is the slowest, acts after 5 s.
const CHECK_AFTER: Duration = Duration::from_secs(10);

/// Kubernetes is assumed to have stopped emptying a namespace once nothing in it has changed for
/// this many seconds. This exceeds the 30 s by which an admission webhook may delay a deletion.
const QUIET_SECONDS: u32 = 35;

pub(super) struct Target<'a> {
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

    /// Waits for the controllers, and returns the `written` objects that they have kept. Reports
    /// the others after `label`.
    pub(crate) async fn kept_of<'e>(
        &self,
        written: &[Written<'e>],
        label: &str,
    ) -> Outcome<Vec<&'e Entry>> {
        eprintln!("Checking in {} s that Kubernetes keeps them", CHECK_AFTER.as_secs());
        self.shell.runtime.sleep(CHECK_AFTER).await;

        let mut kept = Vec::new();
        for &Written { entry, revision } in written {
            let now = self.read(entry.kv.key.clone()).await;
            let now = now
                .map_err(|it| it.with_context("the objects were written, but not checked: ", ""))?;
            // A create revision after our write means that a controller has replaced the object.
            let stays = now.is_some_and(|now| {
                now.create_revision <= revision && !decode(&now.value).is_terminating()
            });
            if stays {
                kept.push(entry);
            } else {
                eprintln!("{label}: {}: Kubernetes has deleted it again", entry.title());
            }
        }
        Ok(kept)
    }
}
