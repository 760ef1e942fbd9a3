//! `--from-archive`: fills a new data directory from an archive before the member starts.
//!
//! `mainstayctl archive restore` does the work, so the server contains no client for object stores. A file in the directory names
//! the source. So the same command line restarts the fork, and it never starts on the data of a real member.

use std::path::PathBuf;
use std::process::Command;

use mainstay_config::{Config, texts};
use mainstay_runtime::files::Files;
use mainstay_store::datadir::{self, DataDirPaths};

/// Restores from the archive, unless an earlier start has done that.
///
/// # Errors
/// If the directory has another member, or the restore fails.
pub(crate) fn prepare(config: &Config) -> Result<(), String> {
    let (url, at, data_dir) = (&config.from_archive, &config.at, &config.data_dir);
    if url.is_empty() {
        return Ok(());
    }
    let (note, source) = (data_dir.join("forked-from"), format!("{url}\n{at}\n"));
    if datadir::exists(&Files, &DataDirPaths::new(data_dir, config.wal_dir.as_deref())) {
        if std::fs::read_to_string(&note).is_ok_and(|text| text == source) {
            tracing::info!(url, at, "continuing the fork that an earlier start has made");
            return Ok(());
        }
        return Err(format!(
            "{} already has a member with other data: choose a new --data-dir",
            data_dir.display()
        ));
    }
    let [(name, urls)] = config.initial_cluster.as_slice() else {
        return Err("a fork is a cluster of one member: leave out --initial-cluster".to_owned());
    };
    let urls = texts(urls);
    let cluster: Vec<String> = urls.iter().map(|url| format!("{name}={url}")).collect();
    let beside = std::env::current_exe().ok().map(|server| server.with_file_name("mainstayctl"));
    let mut restore = Command::new(
        beside.filter(|path| path.exists()).unwrap_or_else(|| PathBuf::from("mainstayctl")),
    );
    // The operator's settings for the real cluster do not concern a restore.
    restore.env_clear().envs(
        std::env::vars_os().filter(|(name, _)| !name.to_string_lossy().starts_with("ETCDCTL_")),
    );
    restore.args(["archive", "restore", "--from", url, "--name", &config.name]);
    restore.args([
        "--initial-cluster",
        &cluster.join(","),
        "--initial-advertise-peer-urls",
        &urls.join(","),
    ]);
    restore.arg(format!("--initial-cluster-token=fork-{}", crate::logging::timestamp()));
    restore
        .arg("--data-dir")
        .arg(data_dir)
        .arg("--wal-dir")
        .arg(config.wal_dir.clone().unwrap_or_default());
    restore.args((!at.is_empty()).then(|| format!("--at={at}")));
    match restore.status() {
        Ok(status) if status.success() => {
            std::fs::write(&note, source).map_err(|error| format!("{}: {error}", note.display()))
        }
        Ok(_) => {
            Err("mainstayctl archive restore has failed; its output has the reason".to_owned())
        }
        Err(error) => Err(format!("mainstayctl must be beside the server or on the PATH: {error}")),
    }
}
