//! `import` converts the data of a stopped etcd member ahead of time ([`datadir::import`]). The
//! server would do the same at its start. Unlike the server, this command leaves the directory
//! usable by etcd.

use std::path::{Path, PathBuf};

use clap::{ArgMatches, Command};

use mainstay_runtime::Runtime;
use mainstay_store::datadir::import::{Import, Options};
use mainstay_store::datadir::takeover::{self, Progress};
use mainstay_store::datadir::{self, DataDirPaths};

use super::failed;
use crate::ctl::cli::{Args, text};
use crate::ctl::failure::{Failure, Outcome};
use crate::ctl::owner::KeepOwner;
use crate::ctl::restore::{convert, level, level_flag};

pub(super) fn definition() -> Command {
    Command::new("import")
        .about("Converts the data of a stopped etcd member ahead of the first start")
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
    let paths = DataDirPaths::new(Path::new(data_dir), wal_dir.as_deref());
    let disk = &*runtime.disk();
    if takeover::progress(disk, &paths).map_err(failed)? != Progress::Pending {
        return match datadir::exists(disk, &paths) {
            true => Ok("the data directory belongs to Mainstay already\n".into()),
            false => Err(failed(format!("{data_dir} has no member that etcd could start"))),
        };
    }
    let (_owner, _lock) = (KeepOwner::of(&paths), datadir::take(disk, &paths).map_err(failed)?);
    let import = Import::open(disk, &paths, Options::new(level(matches)?, runtime.memory()));
    let converted = import.map_err(failed).and_then(|import| convert(runtime, import));
    converted.map_err(|it| it.with_context("", ". The files of etcd are unchanged"))?;
    Ok("the data is converted: start `mainstay` with the flags of etcd, or etcd again\n".into())
}
