//! Finds the versions that objects of Kubernetes had before their deletion began.

use mainstay_archive::{Change, RestorePoint};
use mainstay_kubernetes::restore::{IntactVersions, LastDeletion, namespace_key};
use mainstay_kubernetes::{DEFAULT_ROOT, decode, root_of};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::failure::{Outcome, failed};
use mainstay_shell::print;
use mainstay_types::text::{printable, quoted};

use super::{Found, Search};
use crate::source::{Selection, Source};

impl Search<'_> {
    /// Returns a restore point at which the namespace `name` was intact. That is `at`, if it is
    /// given and the namespace was not terminating then. Otherwise, it is the revision just before
    /// the namespace's deletion began.
    pub(super) async fn before_deletion_of(
        &self,
        name: &str,
        at: Option<RestorePoint>,
    ) -> Outcome<RestorePoint> {
        let first_key = self.selection.first_key();
        let root = root_of(&first_key).unwrap_or(DEFAULT_ROOT);
        let object = Selection::one(namespace_key(root, name));

        let mut until = None;
        if let Some(at) = at {
            let then = self.source.keys(self.job.shell, &object, at).await?;
            let Some(kv) = then.kvs.first() else {
                let text = format!("the namespace {name} did not exist at that point in time");
                return Err(failed(text));
            };
            if !decode(&kv.value).is_terminating() {
                return Ok(at);
            }
            until = Some(kv.mod_revision);
        }

        let (deletion, gaps) = self.last_deletion(&object, until).await?;
        if deletion.is_encrypted {
            let what = "the namespace is encrypted, so the start of its deletion is unknown";
            return Err(self.not_found(what, &[]));
        }
        let Some(began) = deletion.began else {
            let what = format!(
                "no recent deletion of the namespace {name} was found. If only objects in it were \
                 deleted, see `history --namespace {} --decode`",
                quoted(name)
            );
            return Err(self.not_found(&what, &gaps));
        };
        self.warn_of(&gaps);

        let before = RestorePoint::Revision(began - 1);
        let then = self.source.keys(self.job.shell, &object, before).await?;
        if then.kvs.first().is_none_or(|kv| decode(&kv.value).is_terminating()) {
            let what = "the deletion of the namespace began before the history that was searched";
            return Err(self.not_found(what, &gaps));
        }
        let time = deletion.time.map(|it| format!(" ({})", printable(&it))).unwrap_or_default();
        let text =
            format!("The deletion of the namespace {name} began at revision {began}{time}.\n");
        print(text.as_bytes())?;
        Ok(before)
    }

    /// Searches the history of one `object`, up to the revision `until`, for its last deletion.
    /// Also returns the gaps in that history.
    async fn last_deletion(
        &self,
        object: &Selection,
        until: Option<i64>,
    ) -> Outcome<(LastDeletion, Vec<String>)> {
        let mut deletion = LastDeletion::default();
        let note = |change: Change, kv: &KeyValue| {
            if until.is_none_or(|until| change.revision <= until) {
                deletion.note(change.revision, kv);
            }
        };
        let start = self.search_start(until);
        let gaps = self
            .source
            .changes(self.job.shell, object, start, /* needs_state */ false, note)
            .await?;
        Ok((deletion, gaps))
    }

    /// Returns where `Source::changes` must start in order to find versions older than `revision`.
    /// Files get `revision` itself, because they are read from the preceding backup. A server gets
    /// `None`, which means its whole history.
    fn search_start(&self, revision: Option<i64>) -> Option<RestorePoint> {
        match self.source {
            Source::Server(_) => None,
            _ => revision.map(RestorePoint::Revision),
        }
    }

    /// Replaces each terminating object with its last version from before its deletion began, and
    /// goes back to the state before the last of these deletions.
    pub(super) async fn take_intact_versions(&self, found: &mut Found) -> Outcome {
        let mut search = IntactVersions::of(&mut found.entries);
        let Some(oldest) = search.oldest_revision() else { return Ok(()) };
        let note = |change: Change, kv: &KeyValue| search.note(change.revision, kv);
        let start = self.search_start(Some(oldest));
        self.source
            .changes(self.job.shell, &self.selection, start, /* needs_state */ false, note)
            .await?;
        if let Some(began) = search.finish() {
            found.old = self.state_at(began - 1).await?;
        }
        Ok(())
    }
}
