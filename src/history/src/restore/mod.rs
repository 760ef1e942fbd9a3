//! The engine of `rewind` and `undelete`: it makes a plan from a [`Draft`], shows it, and writes
//! it.
//!
//! Before the first write, it refuses what the user cannot have meant (`refusals`), saves the
//! present and the wanted versions (`journal`), and protects the volumes (`volumes`). Each write is
//! guarded by the revision that was saved. After a kill, the next run compares again.

mod journal;
mod origin;
mod planning;
mod quota;
mod refusals;
mod summary;
mod table;
mod target;
mod volumes;
mod writer;

use std::collections::BTreeSet;

use bytes::Bytes;
use clap::{Arg, ArgMatches};
use mainstay_kubernetes::ObjectKey;
use mainstay_kubernetes::restore::{self, Action, Entry, ONLY_BY_NAME, Options, Role};
use mainstay_types::text::{printable, quoted};

use self::journal::Journal;
pub(super) use self::origin::doubt;
use self::planning::Plan;
pub(super) use self::refusals::{Refusal, check_request, gap};
pub(super) use self::table::counted;
pub(super) use self::target::Target;
pub use self::volumes::{definition as unprotect, run as run_unprotect};
use mainstay_shell::cli::{Args, switch, text};
use mainstay_shell::failure::{Outcome, failed};
use mainstay_shell::pasted::access_flags;
use mainstay_shell::{NAME, Shell, print, prompt};

use self::writer::{Writer, Written};
use super::source::Selection;
use super::state::{Data, State};
use super::undo::UndoWriter;

/// The flags that both commands have.
pub(super) fn flags() -> impl Iterator<Item = Arg> {
    let undo_file = text("undo-file", "where to save the keys (default: a new file here)");
    let own = [
        switch("dry-run", "only show the plan"),
        switch("verbose", "list each key of the plan"),
        switch("yes", "do not ask"),
        undo_file.value_name("FILE"),
        switch("raw", "apply no rule for Kubernetes; while that runs, only for one key"),
        switch("ignore-quota", "go on although the writes may not fit into the quota"),
    ];
    own.into_iter().chain(refusals::flags())
}

/// How a command speaks of its work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Verb {
    command: &'static str,
    imperative: &'static str,
    participle: &'static str,
}

impl Verb {
    pub(super) const REWIND: Self =
        Self { command: "rewind", imperative: "Rewind", participle: "Rewound" };
    pub(super) const UNDELETE: Self =
        Self { command: "undelete", imperative: "Put back", participle: "Put back" };

    /// Returns the start of a line about a key that was not written.
    fn label(self) -> String {
        format!("Not {}", self.participle.to_lowercase())
    }
}

/// What a command wants, before any rule has been applied.
pub(super) struct Draft {
    pub entries: Vec<Entry>,
    /// The state that the entries come from. The objects that they need are read from it too.
    pub old: State,
    pub options: Options,
    /// The `--etcd-prefix` of each Kubernetes that has keys among the entries.
    pub roots: BTreeSet<String>,
    /// The namespaces that are selected as a whole.
    pub namespaces: BTreeSet<String>,
    /// Whether the entries' dependents may lie outside the selection.
    pub lacks_dependents: bool,
    /// Whether even a single write needs the user's consent.
    pub always_asks: bool,
    /// The reasons to refuse the plan if it writes anything.
    pub refusals: Vec<Refusal>,
}

impl Draft {
    fn has_objects(&self) -> bool {
        !self.namespaces.is_empty() || self.entries.iter().any(|entry| entry.is_object)
    }

    fn noun(&self) -> &'static str {
        if self.has_objects() { "object" } else { "key" }
    }

    fn writes(&self) -> usize {
        self.entries.iter().filter(|entry| entry.is_write()).count()
    }

    /// Returns `true` if the plan writes a key, or tells the user to delete an object.
    fn has_effect(&self) -> bool {
        self.entries.iter().any(|entry| entry.is_write() || entry.is_to_be_deleted())
    }

    fn left_out(&self) -> usize {
        self.entries.iter().filter(|entry| entry.is_left_out()).count()
    }
}

/// The keys that are not as planned after the writes.
#[derive(Default)]
struct Failures {
    rejected: usize,
    /// The objects that Kubernetes has deleted since.
    lost: BTreeSet<Bytes>,
}

pub(super) struct Job<'a> {
    pub shell: &'a Shell,
    pub matches: &'a ArgMatches,
    pub target: Target<'a>,
    pub journal: Journal<'a>,
    verb: Verb,
}

impl<'a> Job<'a> {
    /// Connects to the cluster. The user must be allowed to read the start of `selection`.
    pub(super) async fn new(
        shell: &'a Shell,
        matches: &'a ArgMatches,
        verb: Verb,
        selection: &Selection,
    ) -> Outcome<Self> {
        let target = Target { shell, client: shell.client()?.patient() };
        let cluster_id = target.state(selection).await?.cluster_id;
        let journal = Journal::find(shell, matches, verb, cluster_id)?;
        Ok(Self { shell, matches, target, journal, verb })
    }

    /// Returns `true` if the rules for Kubernetes apply to `key`. See [`Target::roots`].
    pub(super) fn is_object(&self, key: &[u8], roots: &BTreeSet<String>) -> bool {
        !self.matches.flag("raw") && ObjectKey::parse(key).is_some_and(|it| roots.contains(it.root))
    }

    pub(super) async fn run(&self, mut draft: Draft) -> Outcome {
        let result = self.carry_out(&mut draft).await;
        let needs_another_run = result.is_err()
            || self.matches.flag("dry-run")
            || draft.entries.iter().any(|entry| entry.action.reason() == ONLY_BY_NAME);
        if needs_another_run
            && draft.has_objects()
            && let Some(advice) = way_to_keep(&draft.old)
        {
            eprintln!("Note: Kubernetes compacts the history within minutes. {advice}");
        }
        result
    }

    async fn carry_out(&self, draft: &mut Draft) -> Outcome {
        let earlier = self.add_unfinished(draft).await?;
        let plan = self.plan(draft).await?;
        refusals::leave_out_irreversible(&self.target, &mut draft.entries).await?;
        self.show(draft, &plan)?;
        refusals::check(self, draft, &plan).await?;
        quota::check(self, draft, &plan).await?;

        if self.matches.flag("dry-run") {
            print(restore::deletion_commands(&draft.entries, &plan.storage).as_bytes())?;
            return self.verdict(draft, 0);
        }
        self.confirm(draft, &plan)?;
        let mut undo = self.journal.begin(draft, &plan)?;
        let guard = volumes::protect(self, draft, &plan.reach).await?;
        if !plan.to_stop.is_empty() {
            self.stop_deletions(draft, &plan, undo.as_mut()).await?;
        }
        let Failures { rejected, mut lost } = self.write(draft, &plan, undo.as_mut()).await?;

        let has_created =
            draft.entries.iter().chain(&earlier).any(|it| it.is_object && it.is_creation());
        if has_created {
            eprintln!(
                "Note: restart kube-controller-manager. Its garbage collector remembers the \
                 objects as deleted, and may delete what they own"
            );
        }
        guard.conclude(self, draft, &earlier, &mut lost).await?;
        let failures = rejected + lost.len();
        if let Some(undo) = undo {
            self.journal.finish(undo, /* is_complete */ failures + draft.left_out() == 0)?;
        }
        self.verdict(draft, failures)
    }

    fn show(&self, draft: &Draft, plan: &Plan) -> Outcome {
        let Draft { entries, old, .. } = draft;
        let mut text;
        if self.verb == Verb::UNDELETE && !draft.has_objects() {
            text = table::text(entries, old.revision);
        } else {
            text = summary::text(entries, &plan.protection.writes, old.revision, draft.noun());
            if self.matches.flag("verbose") {
                text += &format!("Each {}:\n{}", draft.noun(), table::lines(entries.iter()));
            }
        }
        print(text.as_bytes())?;
        for warning in &plan.warnings {
            eprintln!("Warning: {}", printable(warning));
        }
        Ok(())
    }

    fn confirm(&self, draft: &Draft, plan: &Plan) -> Outcome {
        match draft.writes() {
            _ if self.matches.flag("yes") => Ok(()),
            0 if plan.protection.writes.is_empty() => Ok(()),
            0 | 1 if !draft.always_asks => Ok(()),
            0 => prompt::confirm(&format!(
                "Protect {}?",
                counted(plan.protection.writes.len(), "volume")
            )),
            writes => prompt::confirm(&format!(
                "{} {}?",
                self.verb.imperative,
                counted(writes, draft.noun())
            )),
        }
    }

    /// Writes the plan, and checks that Kubernetes keeps the objects.
    async fn write(
        &self,
        draft: &Draft,
        plan: &Plan,
        undo: Option<&mut UndoWriter>,
    ) -> Outcome<Failures> {
        if draft.writes() == 0 {
            return Ok(Failures::default());
        }
        let mut writer = Writer::new(self.shell, &self.target.client, undo);
        let steps = restore::steps(&draft.entries);
        writer.write(&steps, draft.noun(), &self.verb.label()).await?;
        let Writer { written, rejected, .. } = writer;

        let mut lost = BTreeSet::new();
        if written.iter().any(|it| it.entry.is_object) {
            lost = self.check_objects(draft, &written, &plan.to_stop).await?;
        }
        let count = written.iter().filter(|it| !lost.contains(&it.entry.kv.key)).count();
        print(format!("{} {}.\n", self.verb.participle, counted(count, draft.noun())).as_bytes())?;
        Ok(Failures { rejected: rejected.len(), lost })
    }

    /// Stops Kubernetes from emptying the namespaces that come back, and plans their objects again,
    /// because it has deleted more of them meanwhile.
    async fn stop_deletions(
        &self,
        draft: &mut Draft,
        plan: &Plan,
        undo: Option<&mut UndoWriter>,
    ) -> Outcome {
        self.target.stop_deletions(&plan.to_stop).await?;

        let is_stale =
            |entry: &&mut Entry| entry.role == Role::Needed || is_in(entry, &plan.to_stop);
        let mut stale = Vec::from_iter(draft.entries.iter_mut().filter(is_stale));
        let keys = stale.iter().map(|entry| entry.kv.key.clone()).collect();
        let present = self.target.values(&keys).await?;
        for entry in &mut stale {
            entry.now = restore::find(&present, &entry.kv.key).cloned();
        }

        let again = self.plan(draft).await?;
        print(b"The deletion has stopped. ")?;
        self.show(draft, &again)?;
        undo.map_or(Ok(()), |undo| journal::save(undo, draft, again.revision))
    }

    /// Waits for the controllers, and returns the keys of the objects that they have deleted again.
    /// In the namespaces that were `stopped`, that includes objects which had survived until then.
    async fn check_objects(
        &self,
        draft: &Draft,
        written: &[Written<'_>],
        stopped: &BTreeSet<Bytes>,
    ) -> Outcome<BTreeSet<Bytes>> {
        let survivors = draft.entries.iter().filter(|it| it.action == Action::Keep);
        let survivors = survivors.filter(|it| is_in(it, stopped)).filter_map(|entry| {
            Some(Written { entry, revision: entry.now.as_ref()?.mod_revision })
        });
        let objects = written.iter().filter(|it| it.entry.is_object).copied();
        let objects = Vec::from_iter(objects.chain(survivors));
        self.target.lost_of(&objects, &self.verb.label()).await
    }

    /// Fails if the plan has left a key out, or if there were `failures` while it was written.
    fn verdict(&self, draft: &Draft, failures: usize) -> Outcome {
        let keys = counted(draft.left_out() + failures, draft.noun());
        let participle = self.verb.participle.to_lowercase();
        if failures > 0 {
            Err(failed(format!(
                "{keys} could not be {participle}, or did not stay. Repeat the command to see a \
                 new plan"
            )))
        } else if draft.left_out() > 0 {
            Err(failed(format!("{keys} cannot be {participle}")))
        } else {
            Ok(())
        }
    }
}

/// Returns `true` if `entry` is one of the `namespaces`, which are keys, or lies in one.
fn is_in(entry: &Entry, namespaces: &BTreeSet<Bytes>) -> bool {
    let home = entry.key().and_then(|key| Some(restore::namespace_key(key.root, key.home()?)));
    home.is_some_and(|home| namespaces.contains(&home))
}

/// Says how to keep `old` from a compaction. Returns `None` if it is in a file.
fn way_to_keep(old: &State) -> Option<String> {
    matches!(old.data, Data::Server(_)).then(|| {
        format!(
            "To keep the source, run `snapshot save FILE` now, and use --backup FILE --at {}",
            old.revision
        )
    })
}

/// Returns a command line for the user to paste, which reaches the same cluster.
fn pasted(shell: &Shell, matches: &ArgMatches, command: &str) -> String {
    let endpoints = quoted(&shell.globals.endpoints.join(","));
    format!("{NAME} --endpoints={endpoints}{} {command}", access_flags(matches))
}
