//! `snapshot status`, `snapshot copy`, `snapshot export` and `snapshot restore`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches, Command, value_parser};
use mainstay_backups::restore::{Restore, with_flags};
use mainstay_backups::unfinished::Unfinished;
use mainstay_config::LogLevel;
use mainstay_datadir::DataDirPaths;
use mainstay_datadir::exchange::belongs_to_etcd;
use mainstay_datadir::salvage::Source;
use mainstay_etcdfile::{FileStatus, Image, status};
use mainstay_runtime::{Disk, OpenMode, Runtime};
use mainstay_shell::cli::{Args, integer, switch, text};
use mainstay_shell::failure::{Failure, Outcome};
use mainstay_shell::printer::{Lines, Object, Printable, Style};
use mainstay_shell::text::{size, table};
use mainstay_shell::words::etcd_minor;
use mainstay_store::cluster::Version;
use mainstay_types::text::printable;
use serde_json::Value;

use super::{failed, log, open, shown};

pub(super) fn definition() -> Command {
    let file =
        || Arg::new("paths").num_args(0..).value_parser(value_parser!(PathBuf)).value_name("FILE");
    Command::new("snapshot")
        .about("Looks at backups, and makes data directories of them")
        .infer_subcommands(true)
        .subcommand(Command::new("status").about("Prints the statistics of a backup").arg(file()))
        .subcommand(
            Command::new("copy")
                .about("Copies a backup and verifies it; - is standard input or output")
                .arg(file().num_args(2).required(true).value_names(["FROM", "TO"])),
        )
        .subcommand(
            Command::new("export")
                .about("Saves a stopped member's data as a backup, which etcd can restore too")
                .arg(file())
                .arg(text(
                    "data-dir",
                    "a data directory or a quarantined folder; it does not change",
                ))
                .arg(text("wal-dir", "the member's --wal-dir, if it has one"))
                .arg(
                    text("etcd-version", "the oldest etcd that may restore it")
                        .default_value("3.5"),
                ),
        )
        .subcommand(
            with_flags(Command::new("restore"))
                .about("Restores a snapshot to a new data directory")
                .long_about(
                    "Makes the data directory of a new cluster's member from a backup.\n\nFILE \
                     can also be the data directory of a member that does not start, or its \
                     data.mdb. The command then salvages the store and the usable part of the \
                     log, and does not change them. It needs about twice the size of the \
                     uncompressed data in $TMPDIR.",
                )
                .arg(file())
                .arg(text("source-wal-dir", "the --wal-dir of the data directory to salvage"))
                .arg(switch(
                    "skip-hash-check",
                    "take a file without a hash, such as one copied out of a data directory",
                ))
                .arg(
                    integer("initial-memory-map-size", "accepted for scripts; not needed here")
                        .default_value("10737418240"),
                ),
        )
}

/// Returns the only positional argument. `command` is the subcommand's name, for the error message.
fn path<'a>(matches: &'a ArgMatches, command: &str) -> Outcome<&'a PathBuf> {
    let paths: Vec<&PathBuf> = matches.get_many("paths").unwrap_or_default().collect();
    match paths.as_slice() {
        [path] => Ok(path),
        _ => Err(Failure::bad_args(format!("snapshot {command} requires exactly one argument"))),
    }
}

pub(super) fn run_status(disk: &dyn Disk, matches: &ArgMatches) -> Outcome<Vec<u8>> {
    let path = path(matches, "status")?;
    // Reject an invalid `--write-out` before reading the file.
    super::format(matches)?;
    let image = open(disk, path)?;
    // Unlike etcdutl, verify the checksum, so that a backup that cannot be restored does not look
    // healthy.
    image.check_hash().map_err(failed)?;
    shown(&Status(status(&image).map_err(failed)?), matches)
}

/// Gets a backup into or out of a container, whose image has neither `cat` nor `tar`.
pub(super) fn run_copy(runtime: &Runtime, matches: &ArgMatches) -> Outcome<Vec<u8>> {
    let paths: Vec<&PathBuf> = matches.get_many("paths").unwrap_or_default().collect();
    let from = paths[0].as_path();
    let to = paths[1].as_path();
    let disk = &*runtime.disk();
    let verify = |path: &Path| match open(disk, path)? {
        image if image.has_hash() => image.check_hash().map_err(failed),
        _ => Err(failed("the backup is incomplete, or is not from `snapshot save`")),
    };

    let mut source: Box<dyn io::Read> = if from == Path::new("-") {
        Box::new(io::stdin())
    } else if let Ok(names) = disk.list(from) {
        let names = Vec::from_iter(names.iter().map(|name| printable(name))).join("\n");
        return Err(failed(format!("name one file of this directory:\n{names}")));
    } else {
        verify(from)?;
        Box::new(std::fs::File::open(from).map_err(failed)?)
    };
    if to == Path::new("-") {
        return io::copy(&mut source, &mut io::stdout()).map(|_| Vec::new()).map_err(failed);
    }

    let to = std::path::absolute(to).map_err(failed)?;
    let unfinished = Unfinished::new(runtime)?;
    let dir = to.parent().unwrap_or(&to);
    let mut part = tempfile::NamedTempFile::new_in(dir).map_err(failed)?;
    let name = part.path().to_owned();
    unfinished.hold().add(move || std::fs::remove_file(&name));
    io::copy(&mut source, &mut part).and_then(|_| part.as_file().sync_all()).map_err(failed)?;
    verify(part.path())?;
    part.persist(&to).map_err(failed)?;
    unfinished.keep();
    disk.sync_dir(dir).map(|()| Vec::new()).map_err(failed)
}

struct Status(FileStatus);

impl Status {
    fn row(&self) -> Vec<String> {
        let FileStatus { hash, revision, keys, used_bytes, version } = &self.0;
        let revision = revision.to_string();
        let keys = keys.to_string();
        vec![format!("{hash:x}"), revision, keys, size(*used_bytes), printable(version)]
    }
}

impl Printable for Status {
    fn simple(&self, _style: &Style) -> Vec<u8> {
        format!("{}\n", self.row().join(", ")).into_bytes()
    }

    fn fields(&self, _style: &Style) -> Option<String> {
        let mut lines = Lines::default();
        lines
            .put("Hash", self.0.hash)
            .put("Revision", self.0.revision)
            .put("Keys", self.0.keys)
            .put("Size", self.0.used_bytes)
            .put("Version", printable(&self.0.version));
        Some(lines.0)
    }

    fn json(&self, _style: &Style) -> Value {
        Object::default()
            .always("hash", self.0.hash)
            .always("revision", self.0.revision)
            .always("totalKey", self.0.keys)
            .always("totalSize", self.0.used_bytes)
            .always("version", self.0.version.clone())
            .done()
    }

    fn table(&self) -> Option<String> {
        let heads = ["hash", "revision", "total keys", "total size", "version"];
        Some(table(&heads, &[self.row()]))
    }
}

/// Restores a backup file, or salvages a data directory. With `--config-file`, the cluster's token
/// gets a suffix, so that members of the old cluster cannot join.
pub(super) fn run_restore(runtime: &Runtime, matches: &ArgMatches) -> Outcome<Vec<u8>> {
    let path = path(matches, "restore")?;
    let needs_token = matches.contains_id("config-file");
    let mut restore = Restore::plan(runtime, matches, &BTreeMap::new())?;
    let disk = &*runtime.disk();
    let unfinished = Unfinished::new(runtime)?;
    let wal_dir =
        Some(matches.string("source-wal-dir")).filter(|dir| !dir.is_empty()).map(Path::new);
    match Source::find(disk, path, wal_dir).map_err(|error| unsalvaged(path, error))? {
        Some(source) => {
            if needs_token {
                restore = restore.tied_to(runtime.random_u64().to_string());
            }
            salvage(runtime, restore, source, path, &unfinished)?
        }
        None if wal_dir.is_some() => {
            return Err(Failure::bad_args("--source-wal-dir needs a data directory, not a backup"));
        }
        None => {
            let image = open(disk, path)?;
            if needs_token {
                let FileStatus { hash, revision, .. } = status(&image).map_err(failed)?;
                restore = restore.tied_to(format!("{hash:x}-{revision}"));
            }
            restore.run(runtime, &image, matches.flag("skip-hash-check"), &unfinished)?
        }
    }
    unfinished.keep();
    Ok(Vec::new())
}

/// Recovers the data of a member that cannot start: writes what is usable in `source` to a
/// temporary backup, and restores that.
fn salvage(
    runtime: &Runtime,
    restore: Restore,
    source: Source,
    path: &Path,
    unfinished: &Unfinished,
) -> Outcome {
    // Allow only one initial member. Several could be salvaged from different directories, and
    // would then form one cluster with different data.
    if !restore.is_alone() {
        return Err(Failure::bad_args(
            "a salvaged cluster starts with one member: name only this one in --initial-cluster, \
             and add the others with `mainstayctl member add`",
        ));
    }

    let mut removals = unfinished.hold();
    let disk = runtime.disk();
    let scratch = tempfile::tempdir().map_err(failed)?;
    let dir = scratch.path().to_owned();
    removals.add(move || std::fs::remove_dir_all(&dir));
    drop(removals);
    let backup = scratch.path().join("backup");
    let salvaged = source
        .save(&*disk, scratch.path(), &backup, None)
        .map_err(|error| unsalvaged(path, error))?;
    // Release the source's lock, because `--replace` may be about to move that very directory.
    drop(source);

    let file = disk.open(&backup, OpenMode::Read).map_err(failed)?;
    let image = Image::open(file, path.display().to_string()).map_err(failed)?;
    restore.run(runtime, &image, /* skips_hash */ false, unfinished)?;

    let fields = serde_json::json!({
        "store-index": salvaged.store.0,
        "entries-from-log": salvaged.last.0 - salvaged.store.0,
    });
    let text = "salvaged the store and the usable part of the log; later writes are lost. If \
                clients may have seen a later revision, repeat this with --bump-revision and \
                --mark-compacted";
    log(runtime, LogLevel::Warn, text, &fields);
    Ok(())
}

/// Writes a backup of a stopped member. Its scratch files lie beside the backup, so that the file
/// appears by a rename, and only when it is complete.
pub(super) fn run_export(runtime: &Runtime, matches: &ArgMatches) -> Outcome<Vec<u8>> {
    let target = path(matches, "export")?;
    let dir = Path::new(matches.string("data-dir"));
    let version = etcd_minor(matches.string("etcd-version"))?.map(|it| Version::new(3, it, 0));
    let wal_dir = Some(matches.string("wal-dir")).filter(|dir| !dir.is_empty()).map(Path::new);
    let disk = &*runtime.disk();
    let unfinished = Unfinished::new(runtime)?;
    if belongs_to_etcd(disk, &DataDirPaths::new(dir, wal_dir)).unwrap_or(false) {
        return Err(failed("this directory is etcd's, so etcd's own tools can use it"));
    }
    let source = Source::find(disk, dir, wal_dir).map_err(|error| unsalvaged(dir, error))?;
    let source =
        source.ok_or_else(|| Failure::bad_args("--data-dir must name a data directory"))?;
    if target.exists() {
        return Err(failed(format!("{} exists. Delete it, or use another name", target.display())));
    } else if !source.has_log(disk) && wal_dir.is_none() {
        return Err(failed(
            "the log is missing, and it has the last writes. Give --wal-dir. If the log is lost, \
             give an empty directory",
        ));
    }

    let folder = std::path::absolute(target).map_err(failed)?.with_file_name("");
    let scratch = tempfile::tempdir_in(&folder).map_err(failed)?;
    let backup = scratch.path().join("backup");
    let leftover = scratch.path().to_owned();
    unfinished.hold().add(move || std::fs::remove_dir_all(&leftover));
    log(runtime, LogLevel::Info, "exporting", &serde_json::json!({ "data-dir": dir }));
    let saved = source.save(disk, scratch.path(), &backup, version);
    let last = saved.map_err(|error| unsalvaged(dir, error))?.last.0;
    disk.rename(&backup, target).and_then(|()| disk.sync_dir(&folder)).map_err(failed)?;
    unfinished.keep();
    let text = format!(
        "Saved the state up to log entry {last} at {}. A member may lag, so export several, and \
         restore the one with the highest entry.\n",
        target.display()
    );
    Ok(text.into_bytes())
}

fn unsalvaged(path: &Path, error: impl std::fmt::Display) -> Failure {
    failed(format!(
        "cannot salvage {}: {error}. If its store is lost or damaged, give this command the \
         directory of another member, or a backup",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use mainstay_shell::printer::{Format, render};

    use super::*;

    #[test]
    fn stats_are_printed_as_etcdutl_prints_them() {
        let version = "3.7.0".to_owned();
        let stats =
            FileStatus { hash: 0x2abf_f4a0, revision: 38, keys: 2, used_bytes: 24_576, version };
        let status = Status(stats);
        let text = |format| {
            let Ok(bytes) = render(&status, &Style { format, hex: false }) else {
                panic!("a format")
            };
            String::from_utf8(bytes).expect("text")
        };
        assert_eq!(text(Format::Simple), "2abff4a0, 38, 2, 25 kB, 3.7.0\n");
        assert_eq!(
            text(Format::Json),
            "{\"hash\":717223072,\"revision\":38,\"totalKey\":2,\"totalSize\":24576,\"version\":\"\
             3.7.0\"}\n"
        );
    }
}
