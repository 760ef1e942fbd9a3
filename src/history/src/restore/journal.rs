//! Chooses and fills the undo file of a run. A repetition of an unfinished command gets the same
//! file, so that one command undoes all runs, and so that it can do without its source.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use clap::ArgMatches;
use mainstay_archive::{RestorePoint, date, millis};
use mainstay_kubernetes::restore::{Action, Entry};
use mainstay_shell::cli::Args;
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::text::hex_digits;
use mainstay_shell::{Shell, print};
use mainstay_types::text::{printable, quoted};
use rustix::fs::{Access, access};

use super::super::source::namespaces_of;
use super::super::state::{Data, State};
use super::super::undo::{Header, Undo, UndoWriter, read_header};
use super::{Draft, Plan, Verb, pasted};

/// For this long after an unfinished run has begun, the same command continues it. A later one is
/// probably for another incident, whose undo must not go back to before the first.
const CONTINUED_FOR: Duration = Duration::from_secs(3600);

pub(in super::super) struct Journal<'a> {
    shell: &'a Shell,
    matches: &'a ArgMatches,
    verb: Verb,
    cluster_id: u64,
    /// See [`Header::command`].
    command: String,
    /// The first name that no file has. With `--undo-file`, it is that name, even if it is taken.
    next: PathBuf,
    /// The file of this command's last run, if that did not finish.
    unfinished: Option<Unfinished>,
    /// Set once that file has taken the place of the source.
    is_source: OnceLock<()>,
}

struct Unfinished {
    path: PathBuf,
    header: Header,
    is_recent: bool,
}

impl<'a> Journal<'a> {
    pub(super) fn find(
        shell: &'a Shell,
        matches: &'a ArgMatches,
        verb: Verb,
        cluster_id: u64,
    ) -> Outcome<Self> {
        let command = hash_of(matches, verb, cluster_id)?;
        let (last, next) = match matches.get_one::<String>("undo-file") {
            Some(path) if path.is_empty() => return Err(Failure::bad_args("--undo-file is empty")),
            Some(path) => (PathBuf::from(path), PathBuf::from(path)),
            None => {
                // `undelete` needs its file only while it runs, and must work from any directory.
                let is_read_only = verb == Verb::UNDELETE && access(".", Access::WRITE_OK).is_err();
                let dir = if is_read_only { std::env::temp_dir() } else { PathBuf::new() };
                let name =
                    |number: u32| dir.join(format!("{}-{command}-{number}.undo", verb.command));
                let free = (1..u32::MAX).find(|number| !name(*number).exists()).unwrap_or(u32::MAX);
                (name(free - 1), name(free))
            }
        };
        // NB: We may write the file's values to the cluster, so another user's file must not count.
        let is_own =
            last.metadata().is_ok_and(|it| it.uid() == rustix::process::geteuid().as_raw());
        let is_unfinished = |it: &Header| is_own && it.command == command && !it.is_closed;
        let earliest_ms = millis(shell.runtime.wall().saturating_sub(CONTINUED_FOR));
        let unfinished = read_header(&last).ok().filter(is_unfinished).map(|header| Unfinished {
            path: last,
            is_recent: header.began_ms >= earliest_ms,
            header,
        });
        let is_source = OnceLock::new();
        Ok(Self { shell, matches, verb, cluster_id, command, next, unfinished, is_source })
    }

    /// Returns the restore point of the unfinished run if `point` is an age. By now, the same age
    /// may lie after the damage.
    pub(crate) fn repeated(&self, point: RestorePoint) -> RestorePoint {
        let Some(Unfinished { header, is_recent: true, .. }) = &self.unfinished else {
            return point;
        };
        if self.matches.string("at").ends_with("ago") {
            eprintln!("Note: this goes on with the last run, which has not finished");
            return RestorePoint::Revision(header.target_revision);
        }
        point
    }

    /// Returns the versions that a recent unfinished run has wanted. A search for the last deletion
    /// could find a later one by now, such as that of an object which was in the way.
    pub(crate) fn recently_wanted(&self) -> Outcome<Option<State>> {
        let Some(unfinished) = self.unfinished.as_ref().filter(|it| it.is_recent) else {
            return Ok(None);
        };
        self.as_source(unfinished)
    }

    /// Returns the versions that the unfinished run has wanted, if `failure` says that the source
    /// no longer has them. Otherwise, returns `failure`.
    pub(crate) fn instead_of_source(&self, failure: Failure) -> Outcome<State> {
        let Some(unfinished) = &self.unfinished else { return Err(failure) };
        if !failure.is_compacted() {
            return Err(failure);
        }
        // Only a revision still means the same state in a later incident.
        let is_revision = self.matches.string("at").parse::<i64>().is_ok();
        if !unfinished.is_recent && !is_revision && !self.matches.flag("allow-other-time") {
            let advice = format!(
                "\nTo complete the unfinished run of {} instead, add --allow-other-time",
                date(unfinished.header.began_ms)
            );
            return Err(failure.with_context("", &advice));
        }
        eprintln!("Note: the source is compacted");
        self.as_source(unfinished)?.ok_or(failure)
    }

    /// Returns `None` for a file of 0.5.0, which lacks the wanted versions.
    fn as_source(&self, Unfinished { path, header, .. }: &Unfinished) -> Outcome<Option<State>> {
        let wanted = Undo::open(path)?.wanted();
        if wanted.is_empty() {
            return Ok(None);
        }
        eprintln!(
            "Note: this completes the unfinished run of {}, and looks only at the keys of its \
             plan. To begin anew, move {} away",
            date(header.began_ms),
            printable(&path.to_string_lossy())
        );
        let _ = self.is_source.set(());
        let Header { target_revision, cluster_id, .. } = *header;
        Ok(Some(State { revision: target_revision, cluster_id, data: Data::Partial(wanted) }))
    }

    /// Returns the file of the unfinished run that this one continues.
    pub(super) fn last_run(&self, target_revision: i64) -> Outcome<Option<Undo>> {
        self.file_to_extend(target_revision).map(Undo::open).transpose()
    }

    fn file_to_extend(&self, target_revision: i64) -> Option<&Path> {
        let Unfinished { path, header, is_recent } = self.unfinished.as_ref()?;
        let is_continued = *is_recent || self.is_source.get().is_some();
        (is_continued && header.target_revision == target_revision).then_some(path)
    }

    /// Saves the keys of the plan, and prints how to undo it. Returns `None` if no undo and no
    /// repetition could need a file.
    pub(super) fn begin(&self, draft: &Draft, plan: &Plan) -> Outcome<Option<UndoWriter>> {
        let overwrites = draft.entries.iter().any(|it| it.is_write() && it.now.is_some());
        let has_undo =
            self.verb == Verb::REWIND || overwrites || self.matches.contains_id("undo-file");
        let is_kept = has_undo && draft.writes() > 0;
        let has_pause = !plan.protection.writes.is_empty() || !plan.to_stop.is_empty();
        let has_several_steps = draft.writes() > usize::from(!has_pause);
        // The user may remove an obstacle, and repeat the command only after a compaction.
        let may_be_repeated = draft.left_out() > 0 && !matches!(draft.old.data, Data::Partial(_));

        let mut undo = if let Some(path) = self.file_to_extend(draft.old.revision) {
            UndoWriter::reopen(path).map_err(|error| not_saved(path, &error))?
        } else if !is_kept && !has_several_steps && !may_be_repeated {
            return Ok(None);
        } else {
            let header = Header {
                cluster_id: self.cluster_id,
                revision: plan.revision,
                target_revision: draft.old.revision,
                command: self.command.clone(),
                began_ms: millis(self.shell.runtime.wall()),
                is_temporary: true,
                ..Header::default()
            };
            UndoWriter::create(&self.next, header).map_err(|error| not_saved(&self.next, &error))?
        };
        undo.header.is_temporary &= !is_kept;
        save(&mut undo, draft, plan.revision)?;
        self.print_undo_command(&undo, draft)?;
        Ok(Some(undo))
    }

    pub(super) fn finish(&self, undo: UndoWriter, is_complete: bool) -> Outcome {
        let path = undo.path.clone();
        if is_complete {
            return undo.close().map_err(|error| not_saved(&path, &error));
        }
        if undo.header.is_temporary {
            let path = printable(&path.to_string_lossy());
            eprintln!("Note: {path} keeps the values for a repetition, including any secrets");
        }
        Ok(())
    }

    fn print_undo_command(&self, undo: &UndoWriter, draft: &Draft) -> Outcome {
        if undo.header.is_temporary {
            return Ok(());
        }
        let path = std::path::absolute(&undo.path).map_err(failed)?;
        let mut command = format!("rewind --backup {}", quoted(&path.to_string_lossy()));
        if let [key] = &self.matches.arguments()[..]
            && self.matches.flag("raw")
            && !key.is_empty()
            && !draft.roots.is_empty()
        {
            // While Kubernetes runs, `--raw` needs the name of its key.
            command += &format!(" {}", quoted(&String::from_utf8_lossy(key)));
        }
        // NB: Not `--volumes-retained`, because that protection may have ended before the undo.
        let repeated = ["raw", "yes", "allow-undecodable"];
        for flag in repeated.into_iter().filter(|flag| self.matches.flag(flag)) {
            command += &format!(" --{flag}");
        }
        let text = format!(
            "The present keys are saved. To undo this {}, run:\n  {}\n",
            self.verb.command,
            pasted(self.shell, self.matches, &command)
        );
        print(text.as_bytes())
    }
}

/// Saves both versions of each key that this run or a repetition may act on. The present ones were
/// read at `revision` or before.
pub(super) fn save(undo: &mut UndoWriter, draft: &Draft, revision: i64) -> Outcome {
    let is_open = |it: &&Entry| !matches!(it.action, Action::Keep | Action::Skip(_));
    let saved = undo.save(draft.entries.iter().filter(is_open), revision);
    saved.map_err(|error| not_saved(&undo.path, &error))
}

/// Hashes what the command restores, and from where.
fn hash_of(matches: &ArgMatches, verb: Verb, cluster_id: u64) -> Outcome<String> {
    let [at, archive, backup] = ["at", "archive", "backup"].map(|flag| matches.string(flag));
    let namespaces = Vec::from_iter(namespaces_of(matches)?).join(",");
    let flags = [at, archive, backup, &namespaces];
    let mut text =
        format!("{cluster_id} {flags:?} {:?} {}", matches.arguments(), matches.flag("raw"));
    if verb == Verb::UNDELETE {
        text += &format!(" {:?}", ["prefix", "overwrite"].map(|flag| matches.flag(flag)));
    }
    Ok(hex_digits(&digest(&SHA256, text.as_bytes()).as_ref()[..4]))
}

pub(super) fn not_saved(path: &Path, error: &io::Error) -> Failure {
    failed(format!(
        "the present keys cannot be saved in {}: {error}. Name another file with --undo-file",
        path.display()
    ))
}
