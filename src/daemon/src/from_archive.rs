//! `--from-archive` and `--from-snapshot` fill a new data directory before the member starts.
//!
//! `mainstayctl` or `mainstayutl` does the work, so the server needs no client for object stores.
//! A file in the directory names the source, so the same command line restarts the restored copy
//! (the *fork*), and never starts on the data of a real member.
//!
//! The child gets SIGTERM when the server ends, for any reason. It then removes its files.

use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use mainstay_config::{Config, Url, texts};
use mainstay_datadir::{self as datadir, DataDirPaths};
use mainstay_member::maintenance::auto_backup::saved;
use mainstay_runtime::files::Files;
use mainstay_runtime::{Runtime, timeout};

/// A founder raises the restored revision by the first multiple of this above the revision of its
/// newest backup in `--backup-dir`.
const BUMP: i64 = 1_000_000_000;

/// The archive or the backup file that fills the data directory.
struct Source<'a> {
    /// The program that restores it.
    tool: &'static str,
    /// The arguments that come before `url`, separated by spaces.
    command: &'static str,
    /// A URL or a path. It is empty if neither flag is set.
    url: &'a str,
    /// The text of the file that marks a directory as a fork of this source.
    note: String,
}

impl<'a> Source<'a> {
    fn of(config: &'a Config) -> Self {
        let note = |url: &str| format!("{url}\n{}\n", config.at);
        if config.from_snapshot.is_empty() {
            let url = &config.from_archive;
            Self { tool: "mainstayctl", command: "archive restore --from", url, note: note(url) }
        } else {
            let url = &config.from_snapshot;
            Self { tool: "mainstayutl", command: "snapshot restore", url, note: note(url) }
        }
    }
}

/// Restores the data directory, unless an earlier start has done that.
/// Returns `None` if the member should start. If `signal` completes during the restore, returns the
/// signal's name, and the process should end.
///
/// # Errors
/// If the directory has another member, or the restore fails.
pub(crate) async fn prepare(
    runtime: &Runtime,
    config: &Config,
    signal: impl Future<Output = &'static str>,
) -> Result<Option<&'static str>, String> {
    let mut signal = std::pin::pin!(signal);
    let source = Source::of(config);
    remove_stale_note(config)?;
    if !needs_restore(config, &source)? {
        return Ok(None);
    }
    let [(name, urls)] = config.initial_cluster.as_slice() else {
        return Err("a fork is a cluster of one member: leave out --initial-cluster".to_owned());
    };

    // A file can be copied into a pod only while its container runs.
    if config.is_founder && !config.from_snapshot.is_empty() {
        let interruption = wait_for_file(runtime, source.url, &mut signal).await;
        if interruption.is_some() {
            return Ok(interruption);
        }
    }

    let mut restore = restore_command(config, &source, name, urls);
    if config.is_founder {
        // This cluster replaces the archived one. Bump the revision and mark it compacted, so that
        // old watches fail and clients rebuild their caches. Backups may reveal earlier bumps.
        let seen = newest_backup_revision(config, source.url)?;
        let bump = (seen / BUMP + 1).saturating_mul(BUMP);
        restore.args([&format!("--bump-revision={bump}"), "--mark-compacted"]);
    }
    let tool = source.tool;
    let child = spawn(restore)
        .map_err(|error| format!("{tool} must be beside the server or on the PATH: {error}"))?;
    wait_for_restore(runtime, child, signal).await
}

fn paths(config: &Config) -> DataDirPaths {
    DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref())
}

/// Removes the note that a killed restore has left in a directory without a member.
fn remove_stale_note(config: &Config) -> Result<(), String> {
    let note = config.data_dir.join(datadir::FORK_NOTE);
    if note.exists() && datadir::is_restorable(&Files, &paths(config)).unwrap_or(false) {
        std::fs::remove_file(&note).map_err(|error| format!("{}: {error}", note.display()))?;
    }
    Ok(())
}

/// Returns `true` if the directory must be filled from `source`. Fails if it has a member that did
/// not come from there.
fn needs_restore(config: &Config, source: &Source<'_>) -> Result<bool, String> {
    if source.url.is_empty() || config.join {
        return Ok(false);
    }
    datadir::check_format(&Files, &paths(config)).map_err(|error| error.to_string())?;
    if !datadir::exists(&Files, &paths(config)) {
        return Ok(true);
    }
    let note = std::fs::read_to_string(config.data_dir.join(datadir::FORK_NOTE));
    if note.is_ok_and(|text| text == source.note) {
        let url = source.url;
        let at = &config.at;
        tracing::info!(url, at, "continuing the fork that an earlier start has made");
        return Ok(false);
    }
    Err(format!(
        "{} already has a member with other data: choose a new --data-dir",
        config.data_dir.display()
    ))
}

/// Waits until `path` exists. If `signal` completes first, returns the signal's name.
async fn wait_for_file(
    runtime: &Runtime,
    path: &str,
    mut signal: impl Future<Output = &'static str> + Unpin,
) -> Option<&'static str> {
    let is_missing = || !runtime.disk().exists(Path::new(path));
    if is_missing() {
        tracing::warn!(path, "waiting for the backup; `mainstayutl snapshot copy` can bring it");
    }
    while is_missing() {
        if let Ok(name) = timeout(runtime, Duration::from_secs(1), &mut signal).await {
            return Some(name);
        }
    }
    None
}

/// Returns the command that restores `source` as a cluster whose only member is `name`.
fn restore_command(config: &Config, source: &Source<'_>, name: &str, peer_urls: &[Url]) -> Command {
    let beside = std::env::current_exe().ok().map(|server| server.with_file_name(source.tool));
    let program = beside.filter(|path| path.exists()).unwrap_or_else(|| PathBuf::from(source.tool));
    let mut restore = Command::new(program);

    // Drop the `ETCDCTL_*` variables. They are meant for the live cluster, not for this restore.
    let kept =
        std::env::vars_os().filter(|(key, _)| !key.to_string_lossy().starts_with("ETCDCTL_"));
    restore.env_clear().envs(kept);

    let urls = texts(peer_urls);
    let cluster: Vec<String> = urls.iter().map(|url| format!("{name}={url}")).collect();
    restore.args(source.command.split(' ')).arg(source.url);
    restore.arg("--name").arg(&config.name);
    restore.arg(format!("--fork-note={}", source.note));
    restore.arg("--initial-cluster").arg(cluster.join(","));
    restore.arg("--initial-advertise-peer-urls").arg(urls.join(","));
    restore.arg(format!("--initial-cluster-token=fork-{}", crate::logging::timestamp()));
    restore.arg("--data-dir").arg(&config.data_dir);
    restore.arg("--wal-dir").arg(config.wal_dir.clone().unwrap_or_default());
    restore.arg(format!("--format-level-max={}", config.format_level_max));
    if !config.at.is_empty() {
        restore.arg(format!("--at={}", config.at));
    }
    restore
}

/// Returns the revision of this member's newest backup in `--backup-dir`, or 0 if there is none.
/// Warns if that backup is not the one at `url`, which is being restored.
fn newest_backup_revision(config: &Config, url: &str) -> Result<i64, String> {
    let Some(settings) = &config.backups else { return Ok(0) };
    let backups = saved(&Files, &settings.dir, &config.name)
        .map_err(|error| format!("--backup-dir: {error}"))?;
    let Some(newest) = backups.iter().max_by_key(|it| it.revision) else { return Ok(0) };
    if newest.path.as_os_str() != url {
        let path = newest.path.display();
        tracing::warn!(url, %path, "restoring as requested, but this backup may have later writes");
    }
    Ok(newest.revision)
}

/// Waits until `child` has exited. If `signal` completes first, terminates the child and returns
/// the signal's name.
async fn wait_for_restore(
    runtime: &Runtime,
    mut child: Child,
    signal: impl Future<Output = &'static str>,
) -> Result<Option<&'static str>, String> {
    let pid = child.id().cast_signed();
    let worker = runtime.worker("restore");
    let mut ended = std::pin::pin!(worker.ask(move || child.wait()));
    let status = tokio::select! {
        biased;
        status = &mut ended => status,
        name = signal => {
            // SAFETY: The call takes no pointers.
            unsafe { libc::kill(pid, libc::SIGTERM) };
            ended.await;
            return Ok(Some(name));
        }
    };
    match status {
        Some(Ok(status)) if status.success() => Ok(None),
        _ => Err("the restore has failed; its output has the reason".to_owned()),
    }
}

/// Spawns a child process. On Linux, the child gets SIGTERM when the calling thread ends, even if
/// the server is killed with SIGKILL.
fn spawn(mut command: Command) -> std::io::Result<Child> {
    #[cfg(target_os = "linux")]
    {
        use std::os::unix::process::{CommandExt, parent_id};
        let server = std::process::id();
        // SAFETY: Between fork and exec, the closure only makes system calls, which take no
        // pointers.
        unsafe {
            command.pre_exec(move || {
                // Reset SIGTERM, or the handler inherited from the server could swallow it before
                // the exec.
                libc::signal(libc::SIGTERM, libc::SIG_DFL);
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGTERM as libc::c_ulong);
                // If the server died before the `prctl`, no signal will come, so exit now.
                if parent_id() != server {
                    libc::_exit(1);
                }
                Ok(())
            });
        }
    }
    command.spawn()
}
