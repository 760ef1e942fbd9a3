//! `undelete`: puts deleted keys back. It shows a plan, asks, and writes.
//!
//! This module finds the old versions, and `restore` writes them. The command overwrites nothing
//! unless the user asks for that, and it can be repeated after an interruption.
//!
//! A key with a lease comes back only with a flag, because it usually says that a process is alive
//! or holds a lock.
//!
//! Controllers delete an object of Kubernetes again if it comes back in the wrong version.
//! `objects.rs` finds the right one.

mod objects;

use std::collections::BTreeSet;

use clap::{ArgMatches, Command};
use mainstay_archive::{Change, RestorePoint};
use mainstay_backups::archives::restore_point_of;
use mainstay_command::KeyRange;
use mainstay_kubernetes::restore::{Entry, LEASE_FLAGS, Leases, Options, Role, find};
use mainstay_kubernetes::{DEFAULT_ROOT, ObjectKey, decode};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::Shell;
use mainstay_shell::cli::{Args, arguments, command, switch};
use mainstay_shell::failure::{Failure, Outcome, failed};

use super::restore::{self, Draft, Job, Verb};
use super::source::{Selection, Source};
use super::state::State;
use super::{named, namespace, with_restore_point};

pub fn definition() -> Command {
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
    .args(restore::flags())
}

/// The search for the versions to put back.
struct Search<'a> {
    job: &'a Job<'a>,
    source: Source,
    selection: Selection,
}

/// The keys to put back, and the state that they belong to.
struct Found {
    old: State,
    entries: Vec<Entry>,
    roots: BTreeSet<String>,
}

pub async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    if matches.arguments().len() > 1 {
        return Err(Failure::bad_args("undelete takes one key or object; rewind takes several"));
    }
    let mut selection = named::select(shell, matches, Selection::of_key).await?;
    let at = restore_point_of(shell, matches, "at")?;
    if matches.flag("raw") && named::only_namespace(matches)?.is_some() {
        return Err(Failure::bad_args("use either --raw or --namespace"));
    }
    let leases = leases_of(matches)?;
    if !matches.flag("raw") {
        selection = with_contents(selection);
    }
    let source = Source::open(shell, matches).await?;
    restore::check_request(shell, matches, &source, at)?;
    let job = Job::new(shell, matches, Verb::UNDELETE, &selection).await?;

    // What a backup has and the cluster lacks was deleted after the backup's end.
    let point = if source.is_saved_state() { at.or(Some(RestorePoint::Latest)) } else { at };
    let point = point.map(|point| job.journal.repeated(point));
    let search = Search { job: &job, source, selection };
    let unfinished = if point.is_none() { job.journal.recently_wanted()? } else { None };
    let found = match unfinished {
        Some(old) => search.all_of(old).await,
        None => search.find(point).await,
    };
    let Found { old, entries, roots } = match found {
        Ok(found) => found,
        Err(failure) => search.all_of(job.journal.instead_of_source(failure)?).await?,
    };
    let Search { source, selection, .. } = search;
    if entries.is_empty() {
        return Err(failed("no such key existed at that point in time"));
    } else if leases == Leases::Skip && entries.iter().all(|it| it.kv.lease != 0) {
        return Err(failed(format!(
            "only keys with leases were found, and they may be locks that were released. To put \
             them back, {LEASE_FLAGS}"
        )));
    }

    demand_scope(&selection, &entries)?;

    let now = job.target.state(&selection).await?;
    let mut refusals = Vec::from_iter(restore::doubt(&job.target, &old, &now, &[]).await?);
    refusals.extend(point.and_then(|point| restore::gap(shell, &source, point)));
    let is_one = matches!(selection.range, KeyRange::One(_));
    let options = Options {
        revision: old.revision,
        overwrites: matches.flag("overwrite"),
        needs_intact_versions: at.is_some(),
        leases,
    };
    let draft = Draft {
        lacks_dependents: !selection.spans_one_of(&roots),
        always_asks: !is_one && entries.iter().any(|it| it.is_object),
        namespaces: selection.namespaces,
        entries,
        old,
        options,
        roots,
        refusals,
    };
    job.run(draft).await
}

/// Fails if a prefix covers objects of several resources in no particular namespace. That would
/// bring back whatever anybody has deleted on purpose, such as a revoked role binding.
fn demand_scope(selection: &Selection, entries: &[Entry]) -> Outcome {
    let mut resources = entries.iter().filter_map(Entry::key).map(|key| key.resource);
    let first = resources.next();
    if selection.namespaces.is_empty() && resources.any(|other| Some(other) != first) {
        return Err(failed(
            "nothing was changed, because the prefix covers several resources of Kubernetes. Add \
             --namespace NAME, name an object as TYPE/NAME, or give the prefix of one resource",
        ));
    }
    Ok(())
}

fn leases_of(matches: &ArgMatches) -> Outcome<Leases> {
    match ["with-lease", "without-lease"].map(|flag| matches.flag(flag)) {
        [true, true] => Err(Failure::bad_args("use either --with-lease or --without-lease")),
        [true, _] => Ok(Leases::Keep),
        [_, true] => Ok(Leases::Detach),
        _ => Ok(Leases::Skip),
    }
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

impl Search<'_> {
    /// Finds the keys at `point`, or with `None`, those of the last deletion.
    async fn find(&self, point: Option<RestorePoint>) -> Outcome<Found> {
        let Self { job: Job { shell, matches, target, .. }, source, selection } = self;
        if point.is_none() {
            // The latest deletion may be missing from a stale archive.
            source.check_end(shell, matches, selection, Some(&target.client)).await?;
        }
        named::only_namespace(matches)?;
        let point = match selection.namespaces.first() {
            Some(namespace) => Some(self.before_deletion_of(namespace, point).await?),
            None => point,
        };

        let mut found = match point {
            Some(point) => self.all_of(source.state(shell, selection, point).await?).await?,
            None => self.last_deleted().await?,
        };
        if point.is_none() || matches!(selection.range, KeyRange::One(_)) {
            self.take_intact_versions(&mut found).await?;
        }
        Ok(found)
    }

    /// Takes all selected keys of `old`.
    async fn all_of(&self, old: State) -> Outcome<Found> {
        let kvs = old.keys(self.job.shell, &self.selection).await?;
        self.with_present(old, kvs).await
    }

    /// Pairs the old versions `kvs` with those that the cluster has now.
    async fn with_present(&self, old: State, kvs: Vec<KeyValue>) -> Outcome<Found> {
        let Self { job, selection, .. } = self;
        let present = self.present().await?;
        let roots =
            job.target.roots(kvs.iter().collect(), job.matches.contains_id("namespace")).await?;
        let is_one = matches!(selection.range, KeyRange::One(_));
        let role = if is_one { Role::Named } else { Role::Selected };
        let entry = |kv: KeyValue| {
            let now = find(&present, &kv.key).cloned();
            let is_object = job.is_object(&kv.key, &roots);
            Entry { role, ..Entry::new(kv, now, is_object) }
        };
        let entries = kvs.into_iter().map(entry).collect();
        Ok(Found { old, entries, roots })
    }

    /// Returns the selected keys that the cluster has now.
    async fn present(&self) -> Outcome<Vec<KeyValue>> {
        self.job.target.state(&self.selection).await?.keys(self.job.shell, &self.selection).await
    }

    async fn state_at(&self, revision: i64) -> Outcome<State> {
        self.source.state(self.job.shell, &self.selection, RestorePoint::Revision(revision)).await
    }

    /// Finds the most recent revision that deleted any selected key, and returns the deleted keys
    /// as they were just before.
    async fn last_deleted(&self) -> Outcome<Found> {
        let Self { job: Job { shell, matches, .. }, source, selection } = self;
        if matches!(selection.range, KeyRange::One(_))
            && !matches.flag("raw")
            && let [kv] = &self.present().await?[..]
            && decode(&kv.value).is_terminating()
        {
            // The key still exists, but Kubernetes has begun to delete it and waits for finalizers.
            // Treat that as the last deletion.
            return self.all_of(self.state_at(kv.mod_revision).await?).await;
        }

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

        let old = self.state_at(last.revision - 1).await?;
        let mut kvs = old.keys(shell, selection).await?;
        kvs.retain(|kv| keys.contains(&kv.key[..]));
        self.with_present(old, kvs).await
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
        let text = format!("{what}. Name a point in time with --at{notes}");
        if gaps.is_empty() { failed(text) } else { Failure::compacted(text) }
    }
}
