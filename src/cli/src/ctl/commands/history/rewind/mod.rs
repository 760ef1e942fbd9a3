//! `rewind`: takes the keys back to an earlier state, with ordinary writes.
//!
//! It compares that state with the cluster's, shows a plan, asks, saves the present versions in an
//! undo file, and writes. Each write is guarded by the revision that was saved, so the command
//! never overwrites a version that the file lacks. (A terminating namespace is the exception, whose
//! status keeps changing.) After a kill, the next run compares again.

mod journal;
mod quota;
mod summary;

use std::collections::BTreeSet;

use bytes::Bytes;
use clap::{ArgMatches, Command};
use mainstay_archive::RestorePoint;
use mainstay_kubernetes::ObjectKey;
use mainstay_kubernetes::rewind::{self, Options, Plan, Versions};
use mainstay_kubernetes::undelete::{Action, Entry};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::text::printable;

use self::journal::Journal;
use super::origin::{self, Origin};
use super::source::{Selection, Source};
use super::state::{Compare, Data, State, compare};
use super::table::{self, counted};
use super::target::Target;
use super::undo::UndoWriter;
use super::writer::Writer;
use super::{namespace, with_restore_point};
use crate::ctl::archives::restore_point_of;
use crate::ctl::cli::{Args, arguments, command, switch, text};
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::{Shell, print, prompt};

const NOT_REWOUND: &str = "Not rewound";

pub(in crate::ctl) fn definition() -> Command {
    let about = "Takes the keys back to an earlier state, while the cluster runs";
    with_restore_point(command("rewind", about))
        .arg(arguments("prefix (default: all keys)"))
        .arg(namespace())
        .arg(switch("dry-run", "only show the plan"))
        .arg(switch("verbose", "list each key of the plan"))
        .arg(switch("yes", "do not ask"))
        .arg(
            text("undo-file", "where to save the present keys (default: a new file here)")
                .value_name("FILE"),
        )
        .arg(switch(
            "raw",
            "write all keys without leases, even those of running pods and of volumes",
        ))
        .arg(origin::flag())
        .arg(switch("ignore-quota", "go on although the writes may not fit into the quota"))
}

struct Job<'a> {
    shell: &'a Shell,
    matches: &'a ArgMatches,
    target: Target<'a>,
    selection: Selection,
    /// The state to go back to.
    old: State,
    options: Options,
}

/// A plan, and the present versions that it is based on.
struct Planned {
    plan: Plan,
    differences: Vec<Versions>,
    /// The revision at which the present versions were read.
    revision: i64,
}

pub(in crate::ctl) async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let mut selection = Selection::of_prefix(matches)?;
    let at = restore_point_of(shell, matches, "at")?;
    let source = Source::open(shell, matches).await?;
    if let Source::Undo(undo) = &source
        && matches.arguments().is_empty()
        && let Some(span) = undo.span()
    {
        // The user may not be allowed to read any other keys.
        selection.range = span;
    }
    let point = at.map_or_else(|| default_point(&source), Ok)?;
    let target = Target { shell, client: shell.client()?.patient() };

    let cluster_id = target.state(&selection).await?.cluster_id;
    let journal = Journal::find(shell, matches, cluster_id)?;
    let old = source.state(shell, &selection, journal.repeated(point)).await?;
    let options = Options {
        old_revision: old.revision,
        is_raw: matches.flag("raw"),
        undone_at: if let Source::Undo(undo) = &source { Some(undo.began()) } else { None },
    };
    let mut job = Job { shell, matches, target, selection, old, options };

    let mut planned = job.make_plan().await?;
    job.show(&planned.plan)?;
    let writes = planned.plan.entries.iter().filter(|it| it.is_write()).count();
    if writes > 0 {
        quota::check(&job.target, matches, &planned.plan.entries).await?;
    }
    if matches.flag("dry-run") {
        return verdict(&planned.plan, 0);
    }
    if writes == 0 {
        journal.finish_earlier_run(job.old.revision)?;
        return verdict(&planned.plan, 0);
    }
    if !matches.flag("yes") {
        prompt::confirm(&format!("Rewind {}?", counted(keys_of(&planned.plan).len(), "key")))?;
    }

    let mut undo = journal.open(job.old.revision, planned.revision)?;
    if let Source::Undo(undone) = &source {
        // Best effort, because the file may be a read-only copy.
        let _ = UndoWriter::reopen(&undone.path).and_then(UndoWriter::close);
    }
    job.stop_deletions(&mut planned, &journal, &mut undo).await?;
    journal.save(&mut undo, planned.present_versions(keys_of(&planned.plan)))?;
    let failures = job.write(&planned, undo).await?;
    verdict(&planned.plan, failures)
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

/// Returns the keys that `plan` writes.
fn keys_of(plan: &Plan) -> BTreeSet<Bytes> {
    plan.entries.iter().filter(|it| it.is_write()).map(|it| it.kv.key.clone()).collect()
}

/// Fails if the plan has left a key out, or if there were `failures` while it was written.
fn verdict(plan: &Plan, failures: usize) -> Outcome {
    let left_out = plan.entries.iter().filter(|it| matches!(it.action, Action::LeaveOut(_)));
    match left_out.count() + failures {
        0 => Ok(()),
        count if failures == 0 => {
            Err(failed(format!("{} cannot be rewound", counted(count, "key"))))
        }
        count => Err(failed(format!(
            "{} could not be rewound. Repeat the command to see a new plan for them",
            counted(count, "key")
        ))),
    }
}

impl Planned {
    /// Returns what the cluster has at `keys`, in the form of an undo file.
    fn present_versions(&self, keys: BTreeSet<Bytes>) -> impl Iterator<Item = KeyValue> {
        let version = |Versions { key, new, .. }: &Versions| {
            let key = key.clone();
            new.clone().unwrap_or(KeyValue {
                key,
                mod_revision: self.revision,
                ..Default::default()
            })
        };
        self.differences.iter().filter(move |it| keys.contains(&it.key)).map(version)
    }
}

impl Job<'_> {
    async fn make_plan(&mut self) -> Outcome<Planned> {
        let now = self.target.state(&self.selection).await?;
        let found = compare(self.shell, &self.old, &now, &self.selection, Compare::Values).await?;
        let origin = origin::check(&self.target, self.matches, &self.old, &now, &found).await?;
        if origin == Origin::Other {
            self.options.old_revision = 0;
        }
        if found.differences.is_empty() && found.untouched == 0 && self.options.undone_at.is_none()
        {
            self.check_selection(&now).await?;
        }
        let plan = rewind::plan(&self.target, &found.differences, self.options).await?;
        Ok(Planned { plan, differences: found.differences, revision: now.revision })
    }

    /// Fails if a prefix or namespace selects nothing, because an empty plan would hide a typo.
    async fn check_selection(&self, now: &State) -> Outcome {
        let is_narrowed =
            self.selection.namespace.is_some() || !self.matches.arguments().is_empty();
        if is_narrowed && now.keys(self.shell, &self.selection).await?.is_empty() {
            return Err(failed("neither the source nor the cluster has such keys"));
        }
        Ok(())
    }

    fn show(&self, plan: &Plan) -> Outcome {
        let mut text = summary::text(&plan.entries, self.old.revision);
        if self.matches.flag("verbose") {
            text += &table::lines(&plan.entries);
        }
        print(text.as_bytes())?;
        for warning in &plan.warnings {
            eprintln!("Warning: {}", printable(warning));
        }
        Ok(())
    }

    /// Stops Kubernetes from emptying the namespaces that come back, and plans their objects again,
    /// because it has deleted more of them meanwhile.
    async fn stop_deletions(
        &self,
        planned: &mut Planned,
        journal: &Journal<'_>,
        undo: &mut UndoWriter,
    ) -> Outcome {
        let namespaces = planned.plan.terminating.clone();
        if namespaces.is_empty() {
            return Ok(());
        }
        // Read the old objects now, because the cluster may compact them during the wait.
        let mut kvs = Vec::new();
        for key in namespaces.iter().filter_map(|key| ObjectKey::parse(key)) {
            kvs.extend(self.old.keys(self.shell, &Selection::namespace_at(&key)).await?);
        }
        kvs.sort_by(|a, b| a.key.cmp(&b.key));
        let keys: BTreeSet<Bytes> = kvs.iter().map(|kv| kv.key.clone()).collect();
        let old = State { data: Data::Partial(kvs), ..self.old };

        journal.save(undo, planned.present_versions(namespaces.clone()))?;
        self.target.stop_deletions(&namespaces).await?;

        let now = self.target.state(&self.selection).await?;
        let found = compare(self.shell, &old, &now, &self.selection, Compare::Values).await?;
        planned.differences.retain(|it| !keys.contains(&it.key));
        planned.differences.extend(found.differences);
        planned.differences.sort_by(|a, b| a.key.cmp(&b.key));

        let mut again = rewind::plan(&self.target, &planned.differences, self.options).await?;
        again.entries.retain(|it| keys.contains(&it.kv.key));
        planned.plan.entries.retain(|it| !keys.contains(&it.kv.key));
        planned.plan.entries.append(&mut again.entries);
        print(b"The deletion has stopped. ")?;
        self.show(&planned.plan)
    }

    /// Before each step with deletions, checks whether an object has come to depend on them. The
    /// guard of an owner's key would not notice its new pod or claim.
    async fn write_steps<'e>(&self, planned: &'e Planned, writer: &mut Writer<'_, 'e>) -> Outcome {
        let steps = rewind::steps(&planned.plan.entries);
        let own_writes = keys_of(&planned.plan);
        let entries = &planned.plan.entries;
        for (at, step) in steps.iter().enumerate() {
            let deletes = step.groups.iter().flatten().any(|entry| entry.is_deletion());
            if deletes && !self.options.is_raw {
                let held = rewind::held(&self.target, entries, planned.revision, &own_writes);
                writer.held.extend(held.await?);
            }
            writer.write_step(&steps, at, "key", NOT_REWOUND).await?;
        }
        Ok(())
    }

    /// Writes the plan, and checks that Kubernetes keeps the objects. Returns the number of keys
    /// that are not as planned.
    async fn write(&self, planned: &Planned, mut undo: UndoWriter) -> Outcome<usize> {
        let mut writer = Writer::new(self.shell, &self.target.client);
        let result = self.write_steps(planned, &mut writer).await;

        let key_of = |entry: &Entry| entry.kv.key.clone();
        let touched: BTreeSet<Bytes> = writer.written.iter().map(|it| key_of(it.entry)).collect();
        let mut failures: BTreeSet<Bytes> =
            writer.rejected.iter().map(|it| key_of(it.entry)).collect();
        let path = undo.path.clone();
        let not_updated = |error| super::backups::unreadable(&path, error);
        undo.withdraw(failures.difference(&touched).cloned()).map_err(not_updated)?;
        result?;

        let mut objects = writer.written;
        objects.retain(|it| it.entry.is_put() && it.entry.key().is_some());
        if !objects.is_empty() && !self.options.is_raw {
            let kept = self.target.kept_of(&objects, NOT_REWOUND).await?;
            let kept: BTreeSet<Bytes> = kept.into_iter().map(key_of).collect();
            failures
                .extend(objects.iter().map(|it| key_of(it.entry)).filter(|it| !kept.contains(it)));
        }
        if failures.is_empty() {
            undo.close().map_err(not_updated)?;
        }
        let count = touched.difference(&failures).count();
        print(format!("Rewound {}.\n", counted(count, "key")).as_bytes())?;
        Ok(failures.len())
    }
}
