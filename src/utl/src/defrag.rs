//! `defrag` and `migrate`: the data directory of a stopped member.

use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches, Command, value_parser};
use mainstay_config::LogLevel;
use mainstay_config::goflag::format_duration;
use mainstay_datadir::DataDirPaths;
use mainstay_datadir::exchange::belongs_to_etcd;
use mainstay_runtime::{Disk, Runtime};
use mainstay_shell::cli::{Args, switch, text};
use mainstay_shell::failure::{Failure, Outcome};
use mainstay_shell::text::{quote, size};
use mainstay_storage::Storage;
use mainstay_store::mvcc::{CompactionProgress, Store};

use super::{failed, log, member_store};

/// The number of rows in one step of a compaction.
const COMPACTION_ROWS: usize = 160_000;

fn data_dir() -> Arg {
    Arg::new("data-dir")
        .long("data-dir")
        .value_parser(value_parser!(PathBuf))
        .value_name("DIR")
        .required(true)
        .help("the data directory of a stopped member")
}

pub(super) fn definition() -> Command {
    Command::new("defrag").about("Defragments the storage of a stopped member").arg(data_dir())
}

pub(super) fn run(runtime: &Runtime, matches: &ArgMatches) -> Outcome<Vec<u8>> {
    let dir: &PathBuf = matches.get_one("data-dir").expect("the parser requires it");
    defragment(runtime, dir).map_err(|error| {
        error.with_context(&format!("Failed to defragment etcd data[{}] (", dir.display()), ")")
    })?;
    Ok(Vec::new())
}

/// Defragments the store, and reports it with etcd's messages.
fn defragment(runtime: &Runtime, dir: &Path) -> Outcome {
    let disk = runtime.disk();
    let began = runtime.now();
    let storage = member_store(&*disk, dir)?;
    storage.compress_by(mainstay_store::mvcc::ROW_FORMAT);
    let before = storage.file_bytes();
    let used_before = storage.used_bytes();
    let fields = serde_json::json!({
        "path": storage.dir().display().to_string(),
        "current-db-size-bytes": before,
        "current-db-size": size(before),
        "current-db-size-in-use-bytes": used_before,
        "current-db-size-in-use": size(used_before),
    });
    log(runtime, LogLevel::Info, "defragmenting", &fields);
    finish_compaction(&storage)?;
    storage.defragment(&*disk, &DataDirPaths::new(dir, None).stores).map_err(failed)?;
    let after = storage.file_bytes();
    let used = storage.used_bytes();
    let took = runtime.now() - began;
    let fields = serde_json::json!({
        "path": storage.dir().display().to_string(),
        "current-db-size-bytes-diff": i128::from(after) - i128::from(before),
        "current-db-size-bytes": after,
        "current-db-size": size(after),
        "current-db-size-in-use-bytes-diff": i128::from(used) - i128::from(used_before),
        "current-db-size-in-use-bytes": used,
        "current-db-size-in-use": size(used),
        "took": format_duration(i64::try_from(took.as_nanos()).unwrap_or(i64::MAX)),
    });
    log(runtime, LogLevel::Info, "finished defragmenting directory", &fields);
    Storage::close(storage).wait();
    Ok(())
}

/// Completes any physical compaction that the member left unfinished, so that defragmentation does
/// not copy compacted rows.
fn finish_compaction(storage: &Storage) -> Outcome {
    let store = Store::open(storage.clone()).map_err(failed)?;
    while store.compaction_pending() {
        let step = storage.maintenance(|txn| store.compaction_step(txn, COMPACTION_ROWS));
        if step.map_err(failed)?.map_err(failed)? == CompactionProgress::Idle {
            break;
        }
    }
    Ok(())
}

pub(super) fn migration() -> Command {
    Command::new("migrate")
        .about("Checks whether a data directory needs a migration to another version of etcd")
        .arg(data_dir())
        .arg(text(
            "target-version",
            "the version of etcd whose features the cluster uses, such as 3.6",
        ))
        .arg(switch("force", "accepted for scripts; there is nothing to force"))
}

/// The versions of etcd whose storage etcdutl can migrate.
const MINORS: std::ops::RangeInclusive<u32> = 5..=7;

/// Runs `migrate`. Mainstay's files do not depend on the cluster's version, so there is never
/// anything to migrate. The command only validates its arguments and says what to do instead.
pub(super) fn run_migration(disk: &dyn Disk, matches: &ArgMatches) -> Outcome<Vec<u8>> {
    let dir: &PathBuf = matches.get_one("data-dir").expect("the parser requires it");
    let target = matches.string("target-version");
    let minor = minor_of(target)?;
    if !MINORS.contains(&minor) {
        let text = format!(
            "target version {} not supported. Minimal \"3.5\", maximal \"3.7\"",
            quote(target.as_bytes())
        );
        return Err(Failure::bad_args(text));
    }
    if is_etcds(disk, dir) {
        return Err(failed(format!(
            "{} holds the data of etcd. Migrate it with etcdutl before you start another version \
             of etcd. Mainstay reads all versions from 3.5 on",
            dir.display()
        )));
    }
    Storage::close(member_store(disk, dir)?).wait();
    Ok(format!(
        "Nothing to migrate: the files of Mainstay are the same for every version of the cluster. \
         To change the release of Mainstay, follow the manual's page on upgrades. To move this \
         data to etcd {target}, save a backup (mainstayctl snapshot save) and restore it with \
         etcdutl.\n"
    )
    .into_bytes())
}

/// Parses a version `3.Y` and returns `Y`. The error message matches etcd's.
fn minor_of(target: &str) -> Outcome<u32> {
    let minor = target.strip_prefix("3.").and_then(|minor| minor.parse().ok());
    minor.ok_or_else(|| {
        let given = quote(target.as_bytes());
        Failure::bad_args(format!("wrong target version format, expected \"X.Y\", got {given}"))
    })
}

/// Tells whether `dir` holds etcd's database and no Mainstay store.
fn is_etcds(disk: &dyn Disk, dir: &Path) -> bool {
    belongs_to_etcd(disk, &DataDirPaths::new(dir, None)).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_version_has_two_numbers() {
        assert_eq!(minor_of("3.6").ok(), Some(6));
        for wrong in ["", "3", "3.6.0", "v3.6", "4.0"] {
            let text = minor_of(wrong).expect_err("rejected").text;
            assert!(text.starts_with("wrong target version format"), "{text}");
        }
    }
}
