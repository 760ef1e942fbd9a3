//! `import` takes over the data directory of a stopped etcd member ([`datadir::import`]).

use std::path::{Path, PathBuf};

use clap::{ArgMatches, Command};
use mainstay_config::LogLevel;
use mainstay_runtime::Runtime;
use mainstay_store::datadir::{self, DataDirPaths};
use mainstay_store::wal::WalOptions;

use super::failed;
use crate::ctl::cli::{Args, text};
use crate::ctl::failure::{Failure, Outcome};
use crate::ctl::restore::{level, level_flag};

pub(super) fn definition() -> Command {
    Command::new("import")
        .about("Takes over the data directory of a stopped etcd member")
        .arg(text("data-dir", "the data directory of the etcd member"))
        .arg(text("wal-dir", "the --wal-dir of the etcd member, if it has one"))
        .arg(level_flag())
}

pub(super) fn run(runtime: &Runtime, matches: &ArgMatches) -> Outcome<Vec<u8>> {
    let data_dir = matches.string("data-dir");
    if data_dir.is_empty() {
        return Err(Failure::bad_args("import requires --data-dir"));
    }
    let wal_dir = Some(matches.string("wal-dir")).filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let paths = DataDirPaths::new(&*runtime.disk(), Path::new(data_dir), wal_dir.as_deref());
    let random = || runtime.random_u64();
    let crash_point = |name| runtime.crash_point(name);
    let log = |message: &str, fields: &serde_json::Value| {
        super::log(runtime, LogLevel::Info, message, fields);
    };
    let disk = runtime.disk();
    datadir::import::import(
        &*disk,
        &paths,
        WalOptions::default(),
        level(matches)?,
        random,
        crash_point,
        &log,
    )
    .map_err(failed)?;
    let done =
        "the data directory belongs to Mainstay now: start `mainstay` with the flags of etcd\n";
    Ok(done.into())
}
