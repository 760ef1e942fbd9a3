//! `rewind`: takes keys back to an earlier state, with ordinary writes. With an undo file as its
//! source, it takes back the writes of an earlier rewind instead.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clap::{ArgMatches, Command};
use mainstay_archive::RestorePoint;
use mainstay_backups::archives::restore_point_of;
use mainstay_kubernetes::restore::{Cluster, Entry, Leases, Options, Role, find, is_kept_current};
use mainstay_kubernetes::{DEFAULT_ROOT, ObjectKey, decode, root_of};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::Shell;
use mainstay_shell::cli::{Args, arguments, command};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_types::text::printable;

use super::restore::{self, Draft, Job, Verb};
use super::source::{Selection, Source};
use super::state::{Compare, Data, State, Versions, compare};
use super::undo::{Undo, UndoWriter};
use super::{named, namespace, shown, with_restore_point};

/// How many namespaces the error about a missing scope lists.
const NAMESPACES_SHOWN: usize = 30;

pub fn definition() -> Command {
    let about = "Takes keys back to an earlier state, while the cluster runs";
    with_restore_point(command("rewind", about))
        .arg(arguments("prefix or TYPE/NAME…"))
        .arg(namespace())
        .args(restore::flags())
}

/// The keys that the user wants to go back.
struct Scope {
    selection: Option<Selection>,
    /// The keys of single objects.
    named: BTreeSet<Bytes>,
}

impl Scope {
    fn contains(&self, key: &Bytes) -> bool {
        self.named.contains(key) || self.selection.as_ref().is_some_and(|it| it.contains(key))
    }

    fn namespaces(&self) -> BTreeSet<String> {
        self.selection.iter().flat_map(|it| it.namespaces.clone()).collect()
    }

    /// Returns `true` if the user has named namespaces or objects of Kubernetes.
    fn is_of_kubernetes(&self) -> bool {
        !self.named.is_empty() || !self.namespaces().is_empty()
    }

    fn role_of(&self, key: &Bytes) -> Role {
        if self.named.contains(key) { Role::Named } else { Role::Selected }
    }
}

struct Rewind<'a> {
    job: Job<'a>,
    scope: Scope,
    old: State,
    now: State,
}

pub async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let at = restore_point_of(shell, matches, "at")?;
    let source = Source::open(shell, matches).await?;
    let selection = selection_of(matches, &source)?;
    let point = at.map_or_else(|| default_point(&source), Ok)?;
    restore::check_request(shell, matches, &source, at)?;

    let job = Job::new(shell, matches, Verb::REWIND, &selection).await?;
    let point = job.journal.repeated(point);
    let old = source.state(shell, &selection, point).await;
    let old = old.or_else(|failure| job.journal.instead_of_source(failure))?;
    let now = job.target.state(&selection).await?;
    let scope = scope_of(shell, matches, selection, [&now, &old]).await?;
    let mut rewind = Rewind { job, scope, old, now };

    let mut found = match &source {
        Source::Undo(undo) if at.is_none() => rewind.inverse(undo).await?,
        _ => rewind.differences().await?,
    };
    found.refusals.extend(restore::gap(shell, &source, point));

    let Rewind { job, scope, old, .. } = rewind;
    let is_partial = !scope.named.is_empty()
        || scope.selection.as_ref().is_some_and(|it| !it.spans_one_of(&found.roots));
    let is_undo = matches!(source, Source::Undo(_));
    let options = Options {
        revision: old.revision,
        overwrites: true,
        needs_intact_versions: false,
        // An undo has shown that a key with a lease is as its own command has left it.
        leases: if is_undo && at.is_none() { Leases::Keep } else { Leases::Never },
    };
    let draft = Draft {
        namespaces: if is_undo || matches.flag("raw") {
            BTreeSet::new()
        } else {
            scope.namespaces()
        },
        lacks_dependents: is_partial && !is_undo,
        entries: found.entries,
        old,
        options,
        roots: found.roots,
        always_asks: true,
        refusals: found.refusals,
    };
    let result = job.run(draft).await;

    if let Source::Undo(undone) = &source
        && result.is_ok()
        && !matches.flag("dry-run")
        && matches.arguments().is_empty()
        && !matches.contains_id("namespace")
    {
        // An undone rewind must not be continued. Best effort, because the file may be read-only.
        let _ = UndoWriter::reopen(&undone.path).and_then(UndoWriter::close);
    }
    result
}

/// Returns what the command line selects, if its arguments turn out to name no objects.
fn selection_of(matches: &ArgMatches, source: &Source) -> Outcome<Selection> {
    let words = matches.arguments();
    if words.len() > 1 && words.iter().all(|word| named::split(matches, word).is_some()) {
        return Ok(Selection::prefix(DEFAULT_ROOT.as_bytes()));
    }
    let mut selection = Selection::of_prefix(matches)?;
    if let Source::Undo(undo) = source
        && words.is_empty()
        && let Some(span) = undo.span()
    {
        // The user may not be allowed to read any other keys.
        selection.range = span;
    }
    Ok(selection)
}

/// Looks up the arguments of the form `TYPE/NAME` in `states`.
async fn scope_of(
    shell: &Shell,
    matches: &ArgMatches,
    selection: Selection,
    states: [&State; 2],
) -> Outcome<Scope> {
    let words = matches.arguments();
    let mut named = BTreeSet::new();
    let mut namespaces = BTreeSet::new();
    for word in &words {
        let Some(key) = named::resolve(shell, matches, &states, word).await? else {
            if words.len() > 1 {
                return Err(Failure::bad_args(format!(
                    "the command takes one prefix, or objects of Kubernetes, and {} is none",
                    shown(word)
                )));
            }
            break;
        };
        // A Namespace object is useless without its contents.
        match ObjectKey::parse(key.as_bytes()).filter(ObjectKey::is_namespace) {
            Some(namespace) => namespaces.insert(namespace.name.to_owned()),
            None => named.insert(Bytes::from(key)),
        };
    }
    let is_in_namespace =
        |key: &Bytes| ObjectKey::parse(key).is_some_and(|it| it.namespace.is_some());
    if matches.contains_id("namespace")
        && namespaces.is_empty()
        && !named.is_empty()
        && !named.iter().any(is_in_namespace)
    {
        return Err(Failure::bad_args(
            "these objects are in no namespace. To take one back beside them, name it as ns/NAME",
        ));
    }
    let selection = if !namespaces.is_empty() {
        Some(Selection { namespaces, ..Selection::prefix(DEFAULT_ROOT.as_bytes()) })
    } else {
        named.is_empty().then_some(selection)
    };
    Ok(Scope { selection, named })
}

/// Only a single file says by itself how far to go back. The newest backup of a directory may
/// already contain the damage.
fn default_point(source: &Source) -> Outcome<RestorePoint> {
    match source {
        Source::Backups(backups) if backups.is_directory() => Err(Failure::bad_args(format!(
            "name a time before the damage with --at, such as --at '2h ago'. The backups are:{}",
            backups.listing()
        ))),
        Source::Backups(_) | Source::Undo(_) => Ok(RestorePoint::Latest),
        Source::Server(_) | Source::Archive(_) => Err(Failure::bad_args(
            "name the state to go back to: --at REVISION, --backup FILE, or --at TIME with \
             --backup DIRECTORY or --archive URL",
        )),
    }
}

/// The parts of a [`Draft`] that come from comparing the source with the cluster.
struct Found {
    entries: Vec<Entry>,
    roots: BTreeSet<String>,
    refusals: Vec<restore::Refusal>,
}

impl Rewind<'_> {
    /// Makes an entry for each key of the scope that differs.
    async fn differences(&mut self) -> Outcome<Found> {
        let mut versions = self.compare().await?;
        let exact = self.exact_key(&versions).await?;
        let kvs = versions.iter().flat_map(|it| it.old.iter().chain(&it.new)).chain(&exact);
        let mut roots = self.job.target.roots(kvs.collect(), self.scope.is_of_kubernetes()).await?;
        // Even a namespace in which nothing differs may need a volume.
        let selected = self.scope.selection.iter().filter(|it| !it.namespaces.is_empty());
        roots.extend(selected.filter_map(|it| root_of(&it.first_key()).map(str::to_owned)));

        if let Some(kv) = &exact
            && let Some(key) = ObjectKey::parse(&kv.key).filter(|key| roots.contains(key.root))
        {
            self.scope = if key.is_namespace() && !self.job.matches.flag("raw") {
                Scope { selection: Some(Selection::namespace_at(&key)), named: BTreeSet::new() }
            } else {
                Scope { selection: None, named: BTreeSet::from([kv.key.clone()]) }
            };
            versions = self.compare().await?;
        }
        let doubt = restore::doubt(&self.job.target, &self.old, &self.now, &versions).await?;
        self.add_terminating_namespaces(&mut versions).await?;

        let entry = |Versions { key, old, new }| {
            let is_object = self.job.is_object(&key, &roots);
            let role = self.scope.role_of(&key);
            let wanted = old.unwrap_or(KeyValue { key, ..KeyValue::default() });
            Entry { role, ..Entry::new(wanted, new, is_object) }
        };
        let entries = Vec::from_iter(versions.into_iter().map(entry));
        if !self.scope.is_of_kubernetes() {
            demand_scope(&entries)?;
        }
        Ok(Found { entries, roots, refusals: Vec::from_iter(doubt) })
    }

    /// Returns the selected keys that differ, and all named ones. Fails for a part of the scope
    /// that has no keys at all, because an empty plan would hide a typo.
    async fn compare(&self) -> Outcome<Vec<Versions>> {
        let Self { job: Job { shell, matches, .. }, scope, old, now } = self;
        let is_complete = !matches!(old.data, Data::Partial(_));
        let mut versions = Vec::new();
        if let Some(selection) = &scope.selection {
            let found = compare(shell, old, now, selection, Compare::Values).await?;
            versions = found.differences;
            let is_narrowed = !matches.arguments().is_empty() || !selection.namespaces.is_empty();
            if is_complete && is_narrowed {
                for part in selection.parts() {
                    let differs = versions.iter().any(|it| part.contains(&it.key));
                    if !differs && !self.job.target.has_selected(&part).await? {
                        let name =
                            part.namespaces.first().map(|it| format!(" in {}", printable(it)));
                        let text = "neither the source nor the cluster has such keys".to_owned();
                        return Err(failed(text + &name.unwrap_or_default()));
                    }
                }
            }
        }

        versions.retain(|it| !scope.named.contains(&it.key));
        let old_kvs = old.values(shell, &scope.named).await?;
        let new_kvs = now.values(shell, &scope.named).await?;
        for key in scope.named.iter().filter(|key| old.covers(key)) {
            let old = find(&old_kvs, key).cloned();
            let new = find(&new_kvs, key).cloned();
            if is_complete && old.is_none() && new.is_none() {
                return Err(failed(format!(
                    "neither the source nor the cluster has {}",
                    shown(key)
                )));
            }
            versions.push(Versions { key: key.clone(), old, new });
        }
        Ok(versions)
    }

    /// Returns a version of the key that is equal to the prefix, if that may be the key of an
    /// object. The user then means that one object, and not `web-canary` beside `web`.
    async fn exact_key(&self, versions: &[Versions]) -> Outcome<Option<KeyValue>> {
        let [word] = &self.job.matches.arguments()[..] else { return Ok(None) };
        let key = Bytes::from(word.clone());
        if ObjectKey::parse(&key).is_none() || !self.scope.contains(&key) {
            return Ok(None);
        }
        let old = versions.iter().find(|it| it.key == key).and_then(|it| it.old.clone());
        Ok(old.or(self.job.target.read(key).await?))
    }

    /// Adds the unchanged objects of the namespaces that Kubernetes is deleting, because it may
    /// delete them before the first write.
    async fn add_terminating_namespaces(&self, versions: &mut Vec<Versions>) -> Outcome {
        let is_terminating = |it: &&Versions| {
            it.old.is_some() && it.new.as_ref().is_some_and(|kv| decode(&kv.value).is_terminating())
        };
        let is_namespace =
            |it: &&Versions| ObjectKey::parse(&it.key).is_some_and(|it| it.is_namespace());
        let namespaces = versions.iter().filter(is_namespace).filter(is_terminating);
        let mut all = Vec::new();
        for key in namespaces.filter_map(|it| ObjectKey::parse(&it.key)) {
            all.extend(self.old.keys(self.job.shell, &Selection::namespace_at(&key)).await?);
        }
        if all.is_empty() || self.job.matches.flag("raw") {
            return Ok(());
        }
        let known = BTreeSet::from_iter(versions.iter().map(|it| it.key.clone()));
        for kv in all.into_iter().filter(|kv| !known.contains(&kv.key)) {
            versions.push(Versions { key: kv.key.clone(), old: Some(kv), new: None });
        }
        Ok(())
    }

    /// Makes an entry for each write in `undo` that lies in the scope.
    async fn inverse(&self, undo: &Undo) -> Outcome<Found> {
        let Self { job, scope, old, now } = self;
        let mut writes = undo.writes();
        let has_writes = !writes.is_empty();
        writes.retain(|write| scope.contains(&write.before.key));
        if has_writes && writes.is_empty() {
            return Err(failed("the undo file has no write of such keys"));
        }
        for key in undo.rewritten().filter(|key| scope.contains(key)) {
            eprintln!(
                "Note: {} had another version between two runs, which `history KEY --backup FILE` \
                 lists. The undo takes the first",
                shown(key)
            );
        }
        let unwanted = undo.unwanted();
        let remaining = now.values(job.shell, &unwanted).await?;
        for key in unwanted.iter().filter(|it| scope.contains(it) && find(&remaining, it).is_none())
        {
            eprintln!(
                "Warning: {} was deleted after the rewind, and stays so. `undelete KEY --backup \
                 FILE` brings it back from this undo file",
                shown(key)
            );
        }
        let keys = writes.iter().map(|write| write.before.key.clone()).collect();
        let present = now.values(job.shell, &keys).await?;

        let kvs = writes.iter().map(|write| &write.before).chain(&present);
        let roots = job.target.roots(kvs.collect(), scope.is_of_kubernetes()).await?;
        let mut entries = Vec::new();
        for write in &writes {
            let key = &write.before.key;
            entries.push(write.inverse(find(&present, key).cloned(), job.is_object(key, &roots)));
        }
        let doubt = restore::doubt(&job.target, old, now, &[]).await?;
        Ok(Found { entries, roots, refusals: Vec::from_iter(doubt) })
    }
}

/// Fails if objects of Kubernetes differ, and says where. To take back a whole cluster would undo
/// the work of every other team.
fn demand_scope(entries: &[Entry]) -> Outcome {
    let mut counts = BTreeMap::<&str, usize>::new();
    for key in entries.iter().filter_map(Entry::key).filter(|key| !is_kept_current(key)) {
        *counts.entry(key.home().unwrap_or("(cluster-wide)")).or_default() += 1;
    }
    if counts.is_empty() {
        return Ok(());
    }
    let line = |(name, count): (&&str, &usize)| format!("\n  {}  {count}", printable(name));
    let mut list: String = counts.iter().take(NAMESPACES_SHOWN).map(line).collect();
    if counts.len() > NAMESPACES_SHOWN {
        list += "\n  …";
    }
    Err(failed(format!(
        "nothing was changed, because these are objects of Kubernetes. Name what goes back, with \
         --namespace NAME,… or as TYPE/NAME. `diff --decode` shows what differs. The number of \
         such objects in each namespace is:{list}"
    )))
}
