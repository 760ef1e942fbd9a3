//! `undelete`: puts deleted keys back. It shows a plan, asks, and writes.
//!
//! Each write does nothing if its key has changed since the command looked at it. The command
//! therefore overwrites nothing unless the user asks for that, and it can be repeated after an
//! interruption.
//!
//! A key with a lease comes back only with a flag, because it usually says that a process is alive
//! or holds a lock.
//!
//! Controllers delete an object of Kubernetes again if it comes back in the wrong version or order.
//! `objects.rs` handles those.

mod objects;

use std::collections::BTreeSet;

use clap::{ArgMatches, Command};
use mainstay_archive::{Change, RestorePoint};
use mainstay_command::KeyRange;
use mainstay_kubernetes::undelete::{
    Action, Entry, LEASE_FLAGS, Leases, Options, Step, decide_keys, is_object,
};
use mainstay_kubernetes::{DEFAULT_ROOT, ObjectKey, decode};
use mainstay_proto::mvccpb::KeyValue;

use super::source::{Selection, Source};
use super::state::Comparison;
use super::table::{self, counted};
use super::target::Target;
use super::writer::Writer;
use super::{namespace, origin, with_restore_point};
use crate::ctl::archives::restore_point_of;
use crate::ctl::cli::{Args, arguments, command, switch};
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::{Shell, print, prompt};

const NOT_PUT_BACK: &str = "Not put back";

pub(in crate::ctl) fn definition() -> Command {
    with_restore_point(command(
        "undelete",
        "Puts back the keys of the last deletion, or with --at, all missing keys of that time",
    ))
    .arg(arguments("key or TYPE/NAME"))
    .arg(switch("prefix", "put back keys with this prefix"))
    .arg(namespace().help("put back this namespace of Kubernetes with its objects"))
    .arg(switch("overwrite", "also give existing keys their old values"))
    .arg(switch(
        "with-lease",
        "also put back keys that had a lease, if it still exists; a released lock is then held \
         again",
    ))
    .arg(switch("without-lease", "also put back keys that had a lease, so that they never expire"))
    .arg(origin::flag())
    .arg(switch("dry-run", "only show the plan"))
    .arg(switch("yes", "do not ask before several keys are written"))
    .arg(switch(
        "raw",
        "treat objects of Kubernetes like any other value; controllers may delete them again",
    ))
}

struct Job<'a> {
    shell: &'a Shell,
    matches: &'a ArgMatches,
    target: Target<'a>,
    /// The origin of the old values.
    source: Source,
    selection: Selection,
}

pub(in crate::ctl) async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let mut selection = super::named::select(shell, matches, Selection::of_key).await?;
    let at = restore_point_of(shell, matches, "at")?;
    let target = Target { shell, client: shell.client()?.patient() };
    if matches.flag("raw") && selection.namespace.is_some() {
        return Err(Failure::bad_args("use either --raw or --namespace"));
    } else if matches.flag("with-lease") && matches.flag("without-lease") {
        return Err(Failure::bad_args("use either --with-lease or --without-lease"));
    }
    if !matches.flag("raw") {
        selection = with_contents(selection);
    }
    let source = Source::open(shell, matches).await?;
    // What a backup has and the cluster lacks was deleted after the backup's end.
    let at = if source.is_saved_state() { at.or(Some(RestorePoint::Latest)) } else { at };
    let job = Job { shell, matches, target, source, selection };
    job.check_source(at).await?;

    // The restore point to read the keys at. Without one, search for the last deletion.
    let point = match &job.selection.namespace {
        Some(namespace) => Some(job.before_deletion_of(namespace, at).await?),
        None => at,
    };
    let OldKeys { revision, kvs: old } = match point {
        Some(point) => {
            let found = job.source.keys(shell, &job.selection, point).await?;
            OldKeys { revision: found.header.unwrap_or_default().revision, kvs: found.kvs }
        }
        None => job.last_deleted().await?,
    };
    if old.is_empty() {
        return Err(failed("no such key existed at that point in time"));
    }
    if job.options().leases == Leases::Skip && old.iter().all(|kv| kv.lease != 0) {
        return Err(failed(format!(
            "only keys with leases were found, and they may be locks that were released. To put \
             them back, {LEASE_FLAGS}"
        )));
    }

    if !matches.flag("raw") && old.iter().any(is_object) {
        let is_last_deletion = point.is_none();
        job.put_objects_back(old, revision, is_last_deletion).await
    } else {
        job.put_keys_back(old, revision).await
    }
}

/// The keys to put back, as they were at `revision`.
struct OldKeys {
    revision: i64,
    kvs: Vec<KeyValue>,
}

/// If `selection` is one Namespace object, selects the whole namespace, because the object is
/// useless without its contents.
fn with_contents(selection: Selection) -> Selection {
    if let KeyRange::One(key) = &selection.range
        && let Some(key) = ObjectKey::parse(key)
        && key.is_namespace()
        && key.root.ends_with(DEFAULT_ROOT)
    {
        return Selection::namespace_at(&key);
    }
    selection
}

/// Fails if any entry could not be restored, either because the plan left it out or because it is
/// one of the `failures` during writing. `noun` is "key" or "object", for the message.
fn verdict(entries: &[Entry], failures: usize, noun: &str) -> Outcome {
    match failures + entries.iter().filter(|it| matches!(it.action, Action::LeaveOut(_))).count() {
        0 => Ok(()),
        count => Err(failed(format!("{} cannot be put back", counted(count, noun)))),
    }
}

impl Job<'_> {
    /// Checks that the source is from this cluster. If `point` is `None`, the command will search
    /// for the latest deletion, so a stale archive is an error.
    async fn check_source(&self, point: Option<RestorePoint>) -> Outcome {
        let Self { shell, matches, target, source, selection } = self;
        if point.is_none() {
            source.check_end(shell, matches, selection, Some(&target.client)).await?;
        }
        let now = target.state(selection).await?;
        if let Source::Archive(archive) = source {
            // Its keys would need a download, and a restored cluster has another id too.
            if archive.cluster_id() != Some(now.cluster_id) {
                eprintln!("Note: the archive is that of another cluster");
            }
        } else if let Some(point) = point {
            let old = source.state(shell, selection, point).await?;
            origin::check(target, matches, &old, &now, &Comparison::default()).await?;
        }
        Ok(())
    }

    /// Restores the keys in `old`, which were read at `revision`, treating their values as opaque
    /// bytes.
    async fn put_keys_back(&self, old: Vec<KeyValue>, revision: i64) -> Outcome {
        let present = self.present().await?;
        let mut entries: Vec<Entry> = old.into_iter().map(Entry::plain).collect();
        decide_keys(&mut entries, &present, self.options());
        print(table::text(&entries, revision, "key").as_bytes())?;
        let puts: Vec<&Entry> = entries.iter().filter(|it| it.is_put()).collect();
        if !self.confirm(puts.len(), "key", puts.len() > 1)? {
            return Ok(());
        }
        let count = puts.len();
        let mut writer = Writer::new(self.shell, &self.target.client);
        let step = Step { groups: vec![puts], needs_pause: false };
        writer.write(&[step], "key", NOT_PUT_BACK).await?;
        let written = writer.written.len();
        print(format!("Put back {}.\n", counted(written, "key")).as_bytes())?;
        verdict(&entries, count - written, "key")
    }

    fn options(&self) -> Options {
        let leases = if self.matches.flag("without-lease") {
            Leases::Detach
        } else if self.matches.flag("with-lease") {
            Leases::Keep
        } else {
            Leases::Skip
        };
        Options {
            overwrites: self.matches.flag("overwrite"),
            has_chosen_point: self.matches.contains_id("at"),
            leases,
        }
    }

    /// Decides whether to go ahead with `count` writes. Returns `false` for a dry run, or if
    /// `count` is 0. If `is_bulk` and `--yes` is absent, asks the user, and fails unless they
    /// agree.
    fn confirm(&self, count: usize, noun: &str, is_bulk: bool) -> Outcome<bool> {
        let writes = count > 0 && !self.matches.flag("dry-run");
        if writes && is_bulk && !self.matches.flag("yes") {
            prompt::confirm(&format!("Put back {}?", counted(count, noun)))?;
        }
        Ok(writes)
    }

    /// Returns the selected keys that the cluster has now.
    async fn present(&self) -> Outcome<Vec<KeyValue>> {
        self.target.state(&self.selection).await?.keys(self.shell, &self.selection).await
    }

    /// Finds the most recent revision that deleted any selected key. Returns the revision just
    /// before it, and the deleted keys as they were then.
    async fn last_deleted(&self) -> Outcome<OldKeys> {
        if matches!(self.selection.range, KeyRange::One(_))
            && !self.matches.flag("raw")
            && let [kv] = &self.present().await?[..]
            && decode(&kv.value).is_terminating()
        {
            // The key still exists, but Kubernetes has begun to delete it and waits for finalizers.
            // Treat that as the last deletion.
            return Ok(OldKeys { revision: kv.mod_revision, kvs: vec![kv.clone()] });
        }

        let Self { shell, source, selection, .. } = self;
        let mut deletions = Vec::new();
        let note = |change: Change, _: &KeyValue| {
            let is_deletion = change.version == 0;
            if is_deletion {
                deletions.push(change);
            }
        };
        let gaps = source.changes(shell, selection, None, /* needs_state */ false, note).await?;
        let Some(last) = deletions.last() else {
            return Err(self.not_found("no recent deletion was found", &gaps));
        };
        self.warn_of(&gaps);

        let first_of_last = deletions.partition_point(|it| it.revision < last.revision);
        let (earlier, latest) = deletions.split_at(first_of_last);
        let keys: BTreeSet<&[u8]> = latest.iter().map(|it| &it.key[..]).collect();
        if earlier.iter().any(|it| !keys.contains(&it.key[..])) {
            eprintln!(
                "Note: earlier deletions have removed other keys here. `history --prefix` lists \
                 them, and --at puts them back too"
            );
        }

        let revision = last.revision - 1;
        let mut kvs = source.keys(shell, selection, RestorePoint::Revision(revision)).await?.kvs;
        kvs.retain(|kv| keys.contains(&kv.key[..]));
        Ok(OldKeys { revision, kvs })
    }

    /// Warns of `gaps` in an archive's history, because they may hide a later deletion than the one
    /// found. A server lacks only its oldest history, which cannot hide a later deletion.
    fn warn_of(&self, gaps: &[String]) {
        if let Source::Archive(_) = self.source {
            gaps.iter().for_each(|gap| eprintln!("Note: {gap}"));
        }
    }

    /// Makes the error for a search that has found nothing. `gaps` are the parts of the history
    /// that it has not seen.
    fn not_found(&self, what: &str, gaps: &[String]) -> Failure {
        let notes: String = gaps.iter().map(|gap| format!("\nNote: {gap}")).collect();
        failed(format!("{what}. Name a point in time with --at{notes}"))
    }
}
