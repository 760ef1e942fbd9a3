//! Chooses the undo file of a rewind. A repetition of an unfinished rewind gets the same file, so
//! that one command undoes all runs.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use clap::ArgMatches;
use mainstay_archive::{RestorePoint, millis};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::text::quoted;

use super::super::undo::{Header, UndoWriter, read_header};
use crate::ctl::cli::Args;
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::pasted::access_flags;
use crate::ctl::text::hex_digits;
use crate::ctl::{NAME, Shell, print};

/// For this long after an unfinished run has begun, the same command continues it. A later one is
/// probably for another incident, whose undo must not go back to before the first.
const CONTINUED_FOR: Duration = Duration::from_secs(3600);

pub(super) struct Journal<'a> {
    shell: &'a Shell,
    matches: &'a ArgMatches,
    cluster_id: u64,
    /// See [`Header::command`].
    command: String,
    /// The first name that no file has. With `--undo-file`, it is that name, even if it is taken.
    next: PathBuf,
    /// The file of this command's last run, if that did not finish.
    unfinished: Option<Unfinished>,
    has_printed: OnceLock<()>,
}

struct Unfinished {
    path: PathBuf,
    header: Header,
}

impl<'a> Journal<'a> {
    pub(crate) fn find(
        shell: &'a Shell,
        matches: &'a ArgMatches,
        cluster_id: u64,
    ) -> Outcome<Self> {
        let command = hash_of(matches, cluster_id);
        let (last, next) = match matches.get_one::<String>("undo-file") {
            Some(path) if path.is_empty() => return Err(Failure::bad_args("--undo-file is empty")),
            Some(path) => (PathBuf::from(path), PathBuf::from(path)),
            None => {
                let name = |number: u32| PathBuf::from(format!("rewind-{command}-{number}.undo"));
                let free = (1..u32::MAX).find(|number| !name(*number).exists()).unwrap_or(u32::MAX);
                (name(free - 1), name(free))
            }
        };
        let earliest_ms = millis(shell.runtime.wall().saturating_sub(CONTINUED_FOR));
        let is_continued =
            |it: &Header| it.command == command && !it.is_closed && it.began_ms >= earliest_ms;
        let header = read_header(&last).ok().filter(is_continued);
        let unfinished = header.map(|header| Unfinished { path: last, header });
        Ok(Self {
            shell,
            matches,
            cluster_id,
            command,
            next,
            unfinished,
            has_printed: OnceLock::new(),
        })
    }

    /// Returns the restore point of the unfinished run if `point` is an age. By now, the same age
    /// may lie after the damage.
    pub(crate) fn repeated(&self, point: RestorePoint) -> RestorePoint {
        let Some(Unfinished { header, .. }) = &self.unfinished else { return point };
        if self.matches.string("at").ends_with("ago") {
            eprintln!("Note: this goes on with the last run, which has not finished");
            return RestorePoint::Revision(header.target_revision);
        }
        point
    }

    fn file_to_extend(&self, target_revision: i64) -> Option<&Path> {
        let Unfinished { path, header } = self.unfinished.as_ref()?;
        (header.target_revision == target_revision).then_some(path)
    }

    /// Opens the file for a rewind from `revision` back to `target_revision`.
    pub(crate) fn open(&self, target_revision: i64, revision: i64) -> Outcome<UndoWriter> {
        if let Some(path) = self.file_to_extend(target_revision) {
            return UndoWriter::reopen(path).map_err(|error| not_saved(path, &error));
        }
        let header = Header {
            cluster_id: self.cluster_id,
            revision,
            target_revision,
            command: self.command.clone(),
            began_ms: millis(self.shell.runtime.wall()),
            ..Header::default()
        };
        UndoWriter::create(&self.next, header).map_err(|error| not_saved(&self.next, &error))
    }

    /// Saves `kvs`. The first call also prints how to undo the rewind.
    pub(crate) fn save(
        &self,
        undo: &mut UndoWriter,
        kvs: impl Iterator<Item = KeyValue>,
    ) -> Outcome {
        undo.save(kvs).map_err(|error| not_saved(&undo.path, &error))?;
        let is_first = self.has_printed.set(()).is_ok();
        if is_first { self.print_undo_command(&undo.path) } else { Ok(()) }
    }

    /// Closes the file of a run that was killed after its last write.
    pub(crate) fn finish_earlier_run(&self, target_revision: i64) -> Outcome {
        let Some(path) = self.file_to_extend(target_revision) else { return Ok(()) };
        let closed = UndoWriter::reopen(path).and_then(UndoWriter::close);
        closed.map_err(|error| not_saved(path, &error))?;
        self.print_undo_command(path)
    }

    fn print_undo_command(&self, path: &Path) -> Outcome {
        let path = std::path::absolute(path).map_err(failed)?;
        let endpoints = quoted(&self.shell.globals.endpoints.join(","));
        let access = access_flags(self.matches);
        let file = quoted(&path.to_string_lossy());
        let mut command = format!("{NAME} --endpoints={endpoints}{access} rewind --backup {file}");
        for flag in ["raw", "yes"].into_iter().filter(|flag| self.matches.flag(flag)) {
            command += &format!(" --{flag}");
        }
        print(
            format!("The present keys are saved. To undo this rewind, run:\n  {command}\n")
                .as_bytes(),
        )
    }
}

/// Hashes what the command rewinds, and where to.
fn hash_of(matches: &ArgMatches, cluster_id: u64) -> String {
    let flags = ["at", "archive", "backup", "namespace"].map(|flag| matches.string(flag));
    let text = format!("{cluster_id} {flags:?} {:?} {}", matches.arguments(), matches.flag("raw"));
    hex_digits(&digest(&SHA256, text.as_bytes()).as_ref()[..4])
}

fn not_saved(path: &Path, error: &io::Error) -> Failure {
    failed(format!(
        "the present keys cannot be saved in {}: {error}. Name another file with --undo-file",
        path.display()
    ))
}
