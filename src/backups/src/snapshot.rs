//! `snapshot save`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use aws_lc_rs::digest::{self, SHA256};
use clap::{ArgMatches, Command};
use mainstay_proto::etcdserverpb::SnapshotResponse;
use mainstay_runtime::{DiskFile, Instant, OpenMode, timeout};
use mainstay_shell::cli::{Args, arguments, command};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::text::size;
use mainstay_shell::{Shell, print};

use crate::archives;
use crate::unfinished::Unfinished;

/// The length of the SHA-256 checksum at the end of a backup.
const HASH_BYTES: usize = 32;

/// A backup is a multiple of this size, followed by the hash.
const SECTOR_BYTES: u64 = 512;

/// The pause between two lines about the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub fn group() -> Command {
    mainstay_shell::cli::group("snapshot", "Manages backups; see also mainstayutl snapshot")
        .subcommand(
            command("save", "Stores a backup of the endpoint's store to a file")
                .arg(arguments("filename")),
        )
}

fn interrupted(text: impl std::fmt::Display) -> Failure {
    Failure::new(exit::INTERRUPTED, text.to_string())
}

pub async fn run_save(shell: &Shell, matches: &ArgMatches, limit: Option<Duration>) -> Outcome {
    use std::os::unix::ffi::OsStringExt;
    let args = matches.arguments();
    let [path] = args.as_slice() else {
        return Err(Failure::bad_args("snapshot save expects one argument <filename>"));
    };
    let path = PathBuf::from(std::ffi::OsString::from_vec(path.clone()));

    let endpoint = choose_endpoint(shell).await?;
    let unfinished = Unfinished::new(&shell.runtime)?;
    let saving = fetch(shell, endpoint, &path, &unfinished);
    let saved = match limit {
        None => saving.await,
        Some(limit) => timeout(&shell.runtime, limit, saving)
            .await
            .unwrap_or_else(|_| Err(interrupted("context deadline exceeded"))),
    };
    let version = saved?;
    publish(shell, &path)?;
    unfinished.keep();

    log("saved", serde_json::json!({ "path": path.display().to_string() }));
    let mut text = format!("Snapshot saved at {}\n", path.display());
    if !version.is_empty() {
        text.push_str(&format!("Server version {version}\n"));
    }
    print(text.as_bytes())
}

/// Of several endpoints, returns the first that is up to date. A single one needs no quorum.
async fn choose_endpoint(shell: &Shell) -> Outcome<&str> {
    let endpoints = &shell.globals.endpoints;
    let mut reason = String::new();
    if let [only] = endpoints.as_slice() {
        return Ok(only);
    }
    for endpoint in endpoints {
        let client = shell.client_of(vec![endpoint.clone()])?;
        match archives::present(shell, &client, "health".into()).await {
            Ok(_) => return Ok(endpoint),
            Err(failure) => reason = failure.text,
        }
    }
    Err(interrupted(format!(
        "no endpoint can show that it is up to date ({reason}). Name only one to save what it has"
    )))
}

/// Returns `PATH.part`, the temporary name of a backup while it is being downloaded.
pub(super) fn part_of(path: &Path) -> PathBuf {
    let mut part = path.as_os_str().to_owned();
    part.push(".part");
    part.into()
}

/// Durably renames a fetched backup from `PATH.part` to `path`.
pub(super) fn publish(shell: &Shell, path: &Path) -> Outcome {
    let disk = shell.runtime.disk();
    let part = part_of(path);
    disk.rename(&part, path).and_then(|()| disk.sync_dir(directory(path))).map_err(|error| {
        interrupted(format!("could not rename {} to {} ({error})", part.display(), path.display()))
    })
}

/// Returns the parent directory of `path`, or `.` for a bare file name.
fn directory(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// Prints a JSON log line on standard error, as etcdctl does. `facts` is an object with extra
/// fields.
fn log(message: &str, facts: serde_json::Value) {
    let mut line = serde_json::json!({ "level": "info", "msg": message });
    if let (Some(line), serde_json::Value::Object(facts)) = (line.as_object_mut(), facts) {
        line.extend(facts);
    }
    eprintln!("{line}");
}

/// Downloads a backup to `PATH.part`, verifies it and syncs it. Returns the server's version.
pub(super) async fn fetch(
    shell: &Shell,
    endpoint: &str,
    path: &Path,
    unfinished: &Unfinished,
) -> Outcome<String> {
    let disk = shell.runtime.disk();
    let part = &part_of(path);
    let client = shell
        .client_of(vec![endpoint.to_owned()])
        .map_err(|failure| Failure { code: exit::INTERRUPTED, ..failure })?;
    let opened = {
        let mut removals = unfinished.hold();
        let name = part.to_owned();
        removals.add(move || std::fs::remove_file(&name));
        disk.open(part, OpenMode::Create)
    };
    let file = opened
        .map_err(|error| interrupted(format!("could not open {} ({error})", part.display())))?;
    log("created temporary db file", serde_json::json!({ "path": part.display().to_string() }));

    let mut stream = client.snapshot(shell.globals.command_timeout).await.map_err(interrupted)?;
    log("fetching snapshot", serde_json::json!({ "endpoint": endpoint }));
    let mut download =
        Download { file, bytes: 0, hasher: digest::Context::new(&SHA256), last: Vec::new() };
    let began = shell.runtime.now();
    let mut logged_at = began;
    let mut version = String::new();
    while let Some(piece) = stream.next().await.map_err(interrupted)? {
        download.take(&piece).map_err(|error| {
            interrupted(format!("could not write {} ({error})", part.display()))
        })?;
        version = piece.version;
        log_progress(&mut logged_at, shell.runtime.now(), download.bytes, piece.remaining_bytes);
    }

    let bytes = download.finish().map_err(interrupted)?;
    let took = shell.runtime.now() - began;
    log(
        "fetched snapshot",
        serde_json::json!({
            "endpoint": endpoint, "size": size(bytes), "took": format!("{took:.1?}")
        }),
    );
    Ok(version)
}

/// Logs the progress, at most once per `PROGRESS_INTERVAL`.
fn log_progress(logged_at: &mut Instant, now: Instant, done: u64, left: u64) {
    if now - *logged_at >= PROGRESS_INTERVAL {
        *logged_at = now;
        let percent = done * 100 / (done + left).max(1);
        log(
            "fetching snapshot",
            serde_json::json!({ "done": size(done), "of": size(done + left), "percent": percent }),
        );
    }
}

/// A backup that is being downloaded. It ends with the SHA-256 of everything before, so the latest
/// `HASH_BYTES` are held back in `last` instead of being hashed.
struct Download {
    file: Box<dyn DiskFile>,
    bytes: u64,
    hasher: digest::Context,
    last: Vec<u8>,
}

impl Download {
    /// Appends a chunk to the file, and hashes the bytes that cannot be part of the trailing
    /// checksum.
    fn take(&mut self, piece: &SnapshotResponse) -> std::io::Result<()> {
        self.file.write_at(&piece.blob, self.bytes)?;
        self.bytes += piece.blob.len() as u64;
        self.last.extend_from_slice(&piece.blob);
        let known = self.last.len().saturating_sub(HASH_BYTES);
        self.hasher.update(&self.last[..known]);
        self.last.drain(..known);
        Ok(())
    }

    /// Verifies the checksum and syncs the file. Returns its size.
    fn finish(self) -> Result<u64, String> {
        if self.bytes % SECTOR_BYTES != HASH_BYTES as u64 {
            return Err(format!("sha256 checksum not found [bytes: {}]", self.bytes));
        }
        if self.hasher.finish().as_ref() != self.last {
            return Err("the snapshot was damaged on its way: its sha256 is another one".to_owned());
        }
        self.file.sync_data().map_err(|error| format!("could not sync the snapshot ({error})"))?;
        Ok(self.bytes)
    }
}
