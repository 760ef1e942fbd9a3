//! `--from-archive` and `--from-snapshot` fill a new data directory before the member starts.
//!
//! `mainstayctl` or `mainstayutl` does the work, so the server needs no client for object stores.
//! A file in the directory names the source, so the same command line restarts the restored copy
//! (the *fork*), and never starts on the data of a real member.
//!
//! The child gets SIGTERM when the server ends, for any reason. It then removes its files.

use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use mainstay_config::{Config, texts};
use mainstay_member::maintenance::auto_backup::saved;
use mainstay_runtime::files::Files;
use mainstay_runtime::{Runtime, timeout};
use mainstay_store::datadir::{self, DataDirPaths};

const BUMP: i64 = 1_000_000_000;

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
    let (tool, command, url) = match &config.from_snapshot {
        file if file.is_empty() => ("mainstayctl", "archive restore --from", &config.from_archive),
        file => ("mainstayutl", "snapshot restore", file),
    };
    let at = &config.at;
    let data_dir = &config.data_dir;
    let mut signal = std::pin::pin!(signal);
    let note = data_dir.join(datadir::FORK_NOTE);
    let source = format!("{url}\n{at}\n");
    let paths = DataDirPaths::new(data_dir, config.wal_dir.as_deref());
    if note.exists() && datadir::is_restorable(&Files, &paths).unwrap_or(false) {
        // A restore that was killed has left it.
        std::fs::remove_file(&note).map_err(|error| format!("{}: {error}", note.display()))?;
    }
    if url.is_empty() || config.join {
        return Ok(None);
    }
    datadir::check_format(&Files, &paths).map_err(|error| error.to_string())?;
    if datadir::exists(&Files, &paths) {
        if std::fs::read_to_string(&note).is_ok_and(|text| text == source) {
            tracing::info!(url, at, "continuing the fork that an earlier start has made");
            return Ok(None);
        }
        return Err(format!(
            "{} already has a member with other data: choose a new --data-dir",
            data_dir.display()
        ));
    }
    let [(name, urls)] = config.initial_cluster.as_slice() else {
        return Err("a fork is a cluster of one member: leave out --initial-cluster".to_owned());
    };
    // A file can be copied into a pod only while its container runs.
    let awaits_file = config.is_founder && !config.from_snapshot.is_empty();
    let is_missing = || awaits_file && !runtime.disk().exists(url.as_ref());
    if is_missing() {
        tracing::warn!(
            path = url,
            "waiting for the backup; `mainstayutl snapshot copy` can bring it"
        );
    }
    while is_missing() {
        if let Ok(name) = timeout(runtime, Duration::from_secs(1), &mut signal).await {
            return Ok(Some(name));
        }
    }
    let urls = texts(urls);
    let cluster: Vec<String> = urls.iter().map(|url| format!("{name}={url}")).collect();
    let beside = std::env::current_exe().ok().map(|server| server.with_file_name(tool));
    let mut restore =
        Command::new(beside.filter(|path| path.exists()).unwrap_or_else(|| PathBuf::from(tool)));
    // Drop the `ETCDCTL_*` variables. They are meant for the live cluster, not for this restore.
    restore.env_clear().envs(
        std::env::vars_os().filter(|(name, _)| !name.to_string_lossy().starts_with("ETCDCTL_")),
    );
    restore.args(command.split(' ')).args([
        url,
        "--name",
        &config.name,
        &format!("--fork-note={source}"),
    ]);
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
    restore.arg(format!("--format-level-max={}", config.format_level_max));
    restore.args((!at.is_empty()).then(|| format!("--at={at}")));
    if config.is_founder {
        let backups = config.backups.as_ref().map(|it| saved(&Files, &it.dir, &config.name));
        let backups = backups.transpose().map_err(|it| format!("--backup-dir: {it}"))?;
        let newest = backups.iter().flatten().max_by_key(|it| it.revision);
        if let Some(it) = newest.filter(|it| it.path.as_os_str() != url.as_str()) {
            let path = it.path.display();
            tracing::warn!(
                url,
                %path,
                "restoring as requested, but this backup may have later writes"
            );
        }
        // This cluster replaces the archived one. Bump the revision and mark it compacted, so that
        // old watches fail and clients rebuild their caches. Backups may reveal earlier bumps.
        let seen = newest.map_or(0, |it| it.revision);
        let bump = (seen / BUMP + 1).saturating_mul(BUMP);
        restore.args([&format!("--bump-revision={bump}"), "--mark-compacted"]);
    }
    let mut child = spawn(restore)
        .map_err(|error| format!("{tool} must be beside the server or on the PATH: {error}"))?;
    let pid = child.id().cast_signed();
    let worker = runtime.worker("restore");
    let mut ended = std::pin::pin!(worker.ask(move || child.wait()));
    let (status, signal) = tokio::select! {
        biased;
        status = &mut ended => (status, None),
        name = signal => {
            // SAFETY: The call takes no pointers.
            unsafe { libc::kill(pid, libc::SIGTERM) };
            (ended.await, Some(name))
        }
    };
    if signal.is_none() && !status.and_then(Result::ok).is_some_and(|status| status.success()) {
        return Err("the restore has failed; its output has the reason".to_owned());
    }
    Ok(signal)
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
