//! Puts back objects of Kubernetes: it chooses their versions, shows a plan, asks, writes, and
//! checks that they stay.
//!
//! Values are written byte for byte, so the objects keep their UIDs, and encrypted ones stay valid.

use mainstay_archive::{Change, RestorePoint};
use mainstay_command::KeyRange;
use mainstay_kubernetes::undelete::{
    self, Action, Cluster, Entry, IntactVersions, LastDeletion, Scope, Surroundings, find,
    namespace_key,
};
use mainstay_kubernetes::{DEFAULT_ROOT, decode, root_of};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::text::{printable, quoted};

use super::{Job, NOT_PUT_BACK, verdict};
use crate::ctl::commands::history::source::{Selection, Source};
use crate::ctl::commands::history::table::{self, counted};
use crate::ctl::commands::history::writer::Writer;
use crate::ctl::failure::{Outcome, failed};
use crate::ctl::print;

impl Job<'_> {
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
        let object = Selection::all_of(KeyRange::One(namespace_key(root, name)));

        let mut until = None;
        if let Some(at) = at {
            let then = self.source.keys(self.shell, &object, at).await?;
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
        let then = self.source.keys(self.shell, &object, before).await?;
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
        let gaps =
            self.source.changes(self.shell, object, start, /* needs_state */ false, note).await?;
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

    /// Restores the Kubernetes objects in `old`, which were read at `revision`: plans, asks for
    /// confirmation, and writes. `is_last_deletion` means that they were found by searching for the
    /// latest deletion, and not read at a restore point.
    pub(super) async fn put_objects_back(
        &self,
        old: Vec<KeyValue>,
        revision: i64,
        is_last_deletion: bool,
    ) -> Outcome {
        let is_one = matches!(self.selection.range, KeyRange::One(_));
        let mut entries: Vec<Entry> = old.into_iter().map(Entry::new).collect();
        let count = entries.len();
        entries.retain(|it| is_one || !it.is_expiring());
        let expiring = count - entries.len();

        let mut revision = revision;
        if is_one || is_last_deletion {
            let began = self.take_intact_versions(&mut entries).await?;
            revision = began.map_or(revision, |began| began - 1);
        }
        let mut surroundings = self.decide(&mut entries).await?;
        let has_grown = self.add_dependents(&mut entries, revision).await?;
        if has_grown {
            surroundings = self.decide(&mut entries).await?;
        }

        print(table::text(&entries, revision, "object").as_bytes())?;
        if expiring > 0 {
            let text =
                format!("Events and other expiring objects, which are not put back: {expiring}\n");
            print(text.as_bytes())?;
        }
        for warning in &surroundings.warnings {
            eprintln!("Warning: {}", printable(warning));
        }
        let puts = entries.iter().filter(|it| it.is_put()).count();
        let is_bulk = !is_one || entries.len() > 1;
        let proceeds = self.confirm(puts, "object", is_bulk)?;
        if !proceeds {
            return verdict(&entries, 0, "object");
        }

        let must_stop = !surroundings.terminating.is_empty();
        if must_stop {
            self.target.stop_deletions(&surroundings.terminating).await?;
            self.decide(&mut entries).await?;
            let plan = table::text(&entries, revision, "object");
            print(format!("The deletion has stopped. {plan}").as_bytes())?;
        }
        let failures = self.write_and_check(&entries, must_stop).await?;
        verdict(&entries, failures, "object")
    }

    /// Extends `entries` with the objects that depend on them but lie outside the selection, such
    /// as the pods of a Deployment. Reads them at `revision`, and returns whether any were added.
    async fn add_dependents(&self, entries: &mut Vec<Entry>, revision: i64) -> Outcome<bool> {
        let Some(Scope { root, namespace }) = undelete::scope_of_dependents(entries) else {
            return Ok(false);
        };
        let around = Selection {
            namespace: namespace.map(str::to_owned),
            ..Selection::prefix(root.as_bytes())
        };
        if around.range == self.selection.range {
            return Ok(false);
        }
        let found = self.source.keys(self.shell, &around, RestorePoint::Revision(revision)).await?;
        Ok(undelete::add_dependents(entries, found.kvs))
    }

    /// Replaces each terminating object with its last version from before its deletion began.
    /// Returns the revision at which the last of these deletions began.
    async fn take_intact_versions(&self, entries: &mut [Entry]) -> Outcome<Option<i64>> {
        let mut search = IntactVersions::of(entries);
        let Some(oldest) = search.oldest_revision() else { return Ok(None) };
        let note = |change: Change, kv: &KeyValue| search.note(change.revision, kv);
        let start = self.search_start(Some(oldest));
        self.source
            .changes(self.shell, &self.selection, start, /* needs_state */ false, note)
            .await?;
        Ok(search.finish())
    }

    /// Returns the current versions, sorted by key, of the selected keys and of any `entries`
    /// outside the selection.
    async fn present_with(&self, entries: &[Entry]) -> Outcome<Vec<KeyValue>> {
        let mut present = self.present().await?;
        for entry in entries.iter().filter(|it| !self.selection.contains(&it.kv.key)) {
            present.extend(self.target.read(entry.kv.key.clone()).await?);
        }
        present.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(present)
    }

    /// Chooses the action for each entry, based on the cluster's current state.
    async fn decide(&self, entries: &mut [Entry]) -> Outcome<Surroundings> {
        let present = self.present_with(entries).await?;
        undelete::decide_objects(&self.target, entries, &present, self.options()).await
    }

    /// Writes the objects, waits, and checks that Kubernetes has kept them. Returns the number of
    /// failures. `was_stopped` means that this command interrupted a namespace's deletion. The
    /// objects that had survived that deletion are then checked too.
    async fn write_and_check(&self, entries: &[Entry], was_stopped: bool) -> Outcome<usize> {
        let puts = entries.iter().filter(|it| it.is_put()).count();
        let mut writer = Writer::new(self.shell, &self.target.client);
        writer.write(&undelete::steps_of_puts(entries), "object", NOT_PUT_BACK).await?;
        if writer.written.is_empty() {
            return Ok(puts);
        }

        let kept = self.target.kept_of(&writer.written, NOT_PUT_BACK).await?;
        let mut lost_survivors = 0;
        if was_stopped {
            lost_survivors = report_lost_survivors(entries, &self.present_with(entries).await?);
        }

        if kept.iter().any(|entry| !entry.owners().is_empty()) {
            eprintln!(
                "Note: the garbage collector may still take the owners for deleted. A restart of \
                 kube-controller-manager clears that"
            );
        }
        print(format!("Put back {}.\n", counted(kept.len(), "object")).as_bytes())?;
        Ok(puts - kept.len() + lost_survivors)
    }
}

/// Reports and counts the objects that still existed when the plan was made, but that are missing
/// or terminating in `present`.
fn report_lost_survivors(entries: &[Entry], present: &[KeyValue]) -> usize {
    let mut count = 0;
    for entry in entries.iter().filter(|it| it.action == Action::Keep) {
        if find(present, &entry.kv.key).is_none_or(|now| decode(&now.value).is_terminating()) {
            eprintln!(
                "{NOT_PUT_BACK}: {}: the deletion went on; restart kube-controller-manager, and \
                 repeat the command",
                entry.title()
            );
            count += 1;
        }
    }
    count
}
