//! `mainstayutl` works with backups and with the data directory of a stopped member. Its messages
//! are those of etcdutl.
//!
//! - `snapshot status FILE` checks a backup and prints its stats.
//! - `snapshot restore FILE` creates the data directory of a new cluster's member. Backups of etcd
//!   work as well, because both servers use the same format. FILE can also be a data directory that
//!   does not start, whose data is then salvaged.
//! - `snapshot export FILE` saves the data of a stopped member, or a quarantine, as a backup.
//! - `hashkv PATH` computes the hash of the keys in a data directory, a backup or a database of
//!   etcd. `endpoint hashkv` returns the same number for the same revision.
//! - `defrag` shrinks the store of a stopped member. `mainstayctl defrag` does it while the member
//!   serves.
//! - `migrate` says that there is nothing to migrate, and what to do instead.
//! - `rebuild DATA_DIR` replaces the store of a member with wrong or damaged data. The member
//!   copies the state of another member at its next start.
//! - `version`, `completion`, `help`.
//!
//! Like etcdutl, it reports its steps on standard error, and scripts wait for these lines. Results
//! go to standard output.
//!
//! The tool takes the same lock on a data directory as the server, so it rejects the directory of a
//! running member. NB: If a member was killed, some acknowledged writes may only be in its log,
//! because the store is behind the log. `hashkv` includes them after the member has started again.
//! A member that was stopped has stored everything.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod defrag;
mod hashkv;
mod rebuild;
mod snapshot;

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;

use clap::{ArgMatches, ColorChoice, Command};
use mainstay_backups::restore::log;
use mainstay_datadir::owner::KeepOwner;
use mainstay_datadir::{self as datadir, DataDirPaths};
use mainstay_runtime::{Disk, Runtime};
use mainstay_shell::cli::{self, Args, duration, text};
use mainstay_shell::completion;
use mainstay_shell::failure::{Failure, Outcome, exit, failed};
use mainstay_shell::printer::{Format, Printable, Style, render};
use mainstay_storage::{Storage, StorageOptions, generations};

pub const NAME: &str = "mainstayutl";

/// Our own commands that reject `--write-out`. Those that etcdutl has too ignore it, as there.
const TEXT_ONLY: [&str; 3] = ["rebuild", "snapshot copy", "snapshot export"];

#[must_use]
pub fn definition() -> Command {
    Command::new(NAME)
        .about(
            "An administrative command line utility for Mainstay's data directories and backups.",
        )
        .color(ColorChoice::Never)
        .disable_help_subcommand(true)
        .disable_version_flag(true)
        .infer_subcommands(true)
        .args_override_self(true)
        .arg(
            text("write-out", "the output format (fields, json, protobuf, simple, table)")
                .short('w')
                .default_value("simple")
                .global(true),
        )
        .arg(
            duration("timeout", "accepted for scripts; a directory in use is rejected at once")
                .default_value("10s")
                .global(true),
        )
        .subcommand(defrag::definition())
        .subcommand(hashkv::definition())
        .subcommand(defrag::migration())
        .subcommand(rebuild::definition())
        .subcommand(snapshot::definition())
        .subcommand(completion::definition())
        .subcommand(Command::new("version").about("Prints the version"))
        .subcommand(
            Command::new("help").about("Help about any command").arg(cli::arguments("command")),
        )
}

/// Runs a command line and returns the exit code. The first argument is the name of the program.
pub fn run(runtime: &Runtime, args: &[OsString]) -> u8 {
    let mut definition = definition();
    let ordered = cli::command_first(&definition, args);
    let matches = match definition.try_get_matches_from_mut(ordered) {
        Ok(matches) => matches,
        Err(error) => return cli::report(&error, args),
    };
    let disk = &*runtime.disk();
    let (path, deepest) = cli::path_of(&matches);
    let outcome = match matches.subcommand() {
        _ if TEXT_ONLY.contains(&&*path) && deepest.string("write-out") != "simple" => Err(
            Failure::new(exit::BAD_FEATURE, format!("{path} has only the output format simple")),
        ),
        Some(("defrag", sub_matches)) => defrag::run(runtime, sub_matches),
        Some(("migrate", sub_matches)) => defrag::run_migration(disk, sub_matches),
        Some(("hashkv", sub_matches)) => hashkv::run(disk, sub_matches),
        Some(("snapshot", group)) => match group.subcommand() {
            Some(("status", sub_matches)) => snapshot::run_status(disk, sub_matches),
            Some(("copy", sub_matches)) => snapshot::run_copy(runtime, sub_matches),
            Some(("export", sub_matches)) => snapshot::run_export(runtime, sub_matches),
            Some(("restore", sub_matches)) => snapshot::run_restore(runtime, sub_matches),
            _ => Ok(help_of(&definition, ["snapshot"])),
        },
        Some(("rebuild", sub_matches)) => rebuild::run(disk, sub_matches),
        Some(("version", _)) => Ok(mainstay_shell::text::version("etcdutl", args).into_bytes()),
        Some(("completion", sub_matches)) => completion::script(sub_matches, self::definition()),
        Some(("help", sub_matches)) => {
            Ok(help_of(&definition, sub_matches.get_raw("arguments").into_iter().flatten()))
        }
        _ => Ok(definition.render_help().to_string().into_bytes()),
    };
    let printed = outcome.and_then(|bytes| {
        let failed = |error| Failure::new(exit::ERROR, format!("write stdout: {error}"));
        std::io::stdout().lock().write_all(&bytes).map_err(failed)
    });
    match printed {
        Ok(()) => 0,
        Err(failure) => {
            eprintln!("Error: {}", mainstay_types::text::printable_lines(&failure.text));
            failure.code
        }
    }
}

/// Returns the help for the command at `path`. Unknown names in the path are skipped.
fn help_of(root: &Command, path: impl IntoIterator<Item: AsRef<std::ffi::OsStr>>) -> Vec<u8> {
    let command =
        path.into_iter().fold(root, |parent, name| parent.find_subcommand(name).unwrap_or(parent));
    command.clone().render_help().to_string().into_bytes()
}

/// Renders a response in the format of `--write-out`.
fn shown(response: &impl Printable, matches: &ArgMatches) -> Outcome<Vec<u8>> {
    render(response, &Style { format: format(matches)?, hex: false })
}

fn format(matches: &ArgMatches) -> Outcome<Format> {
    Format::of(matches.string("write-out"))
        .ok_or_else(|| Failure::new(exit::BAD_FEATURE, "unsupported output format"))
}

/// Opens the store of a stopped member, and locks its data directory.
fn member_store(disk: &dyn Disk, dir: &Path) -> Outcome<Storage> {
    let paths = DataDirPaths::new(dir, None);
    let shown = dir.display();
    datadir::check_format(disk, &paths).map_err(failed)?;
    if !disk.exists(&paths.stores) || !datadir::has_member_files(disk, &paths) {
        return Err(failed(format!("{shown} is not a data directory of Mainstay")));
    }
    let lock = disk.lock(&paths.member.join("lock")).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => {
            failed(format!("{shown} is in use: stop the member first"))
        }
        _ => failed(format!("{}: {error}", paths.member.join("lock").display())),
    })?;
    let current = generations::current(disk, &paths.stores).map_err(failed)?;
    let owner = KeepOwner::of(&paths);
    let options =
        StorageOptions { keep: Some(Box::new((owner, lock))), ..StorageOptions::default() };
    Storage::open(&current, options).map_err(failed)
}

/// Opens a backup or a database of etcd.
fn open(disk: &dyn Disk, path: &std::path::Path) -> Outcome<mainstay_etcdfile::Image> {
    let shown = path.display();
    let file = disk.open(path, mainstay_runtime::OpenMode::Read).map_err(|error| {
        if error.kind() == std::io::ErrorKind::NotFound {
            failed(format!("stat {shown}: no such file or directory"))
        } else {
            failed(format!("{shown}: {error}"))
        }
    })?;
    if datadir::is_db_file(disk, path) {
        return Err(failed(format!("{shown} is not a backup. {}", datadir::NO_BACKUP)));
    }
    mainstay_etcdfile::Image::open(file, shown.to_string()).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_is_consistent() {
        definition().debug_assert();
    }
}
