//! The check of the backups. The newest one must be recent, complete, undamaged, and of this
//! cluster.
//!
//! A backup file contains no cluster id. It counts as a backup of this cluster if the two have a
//! member id in common, and if its last write does not contradict the cluster's history. Member ids
//! alone prove little, because clusters with the same URLs have the same ids.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use mainstay_archive::{Depth, Problem};
use mainstay_backups::archives;
use mainstay_client::{Client, Rejection};
use mainstay_etcdfile::{FileError, FileRow, Image, key_row, rows};
use mainstay_proto::etcdserverpb::RangeRequest;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_runtime::OpenMode;
use mainstay_shell::Shell;
use mainstay_shell::silence::Silence;
use mainstay_stats::units;

use super::Severity::{self, Error, Warning};
use super::{Check, Facts, Gap, quoted, runbook};
use crate::probe::{Probe, Seen};
use crate::supervisor::Action;

/// Files with these extensions are ignored in the search for the newest backup. Backup jobs leave
/// them beside their backups.
const OTHER_FILES: [&str; 12] =
    ["part", "tmp", "lock", "log", "txt", "json", "md5", "sha1", "sha256", "sha512", "sig", "asc"];

/// The magic numbers of compressed or encrypted files: gzip, zstd, xz, bzip2, zip, age and
/// `openssl enc`.
const PACKED: [&[u8]; 7] = [
    b"\x1f\x8b",
    b"\x28\xb5\x2f\xfd",
    b"\xfd7zXZ",
    b"BZh",
    b"PK\x03\x04",
    b"age-encr",
    b"Salted__",
];

/// How many directories deep the search for the newest backup goes.
const DEPTH_MAX: u8 = 3;

/// How far a backup's modification time may lie in the future without a warning. This allows for a
/// file server whose clock is ahead.
const CLOCK_AHEAD_MAX: Duration = Duration::from_secs(600);

/// If an archive lags by more than this, its archiver is not working, whatever `--max-backup-age`
/// allows.
const ARCHIVE_LAG_MAX: Duration = Duration::from_secs(600);

/// The result of examining the backups at `place`, the path or URL from `--backups`.
#[derive(Default)]
pub(super) struct Backups {
    place: String,
    problems: Vec<(Severity, String)>,
    /// Why the examination is incomplete, if it is.
    gap: Option<Gap>,
}

/// Reports the problems that were found at `--backups`. Without that flag, falls back on the
/// members' metrics.
pub(super) fn check(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    let mut is_verified = false;
    for seen in &facts.now.members {
        let stats = facts.stats(seen);
        let name = seen.name();
        if let Some(notice) = stats.late_backup(&name) {
            check
                .add(Warning, runbook::BACKUP, format!("{}.", notice.text))
                .why("A restore loses everything since the last good backup.")
                .act(facts, seen, "Its log says why", Action::SearchLog("backup"));
        } else if stats.backup_delay.is_some()
            && let Some(age) = stats.seconds_since_backup
        {
            is_verified |= age <= facts.backup_age_max.as_secs_f64();
            let text = format!("The last backup of {name} is {} old.", units::time(age));
            check
                .add(Severity::Note, runbook::BACKUP, text)
                .why("A restore loses the later writes.");
        }
    }
    let Some(Backups { place, problems, gap }) = &facts.backups else {
        return if is_verified { Ok(()) } else { by_metrics(facts, check) };
    };
    for (severity, problem) in problems {
        report(facts, check, *severity, problem, place);
    }
    gap.clone().map_or(Ok(()), Err)
}

/// Adds a finding about the backups at `place`, with advice for an archive, a file or a directory.
fn report(facts: &Facts, check: &mut Check, severity: Severity, problem: &str, place: &str) {
    let is_archive = place.contains("://");
    let is_file = Path::new(place).is_file();
    let place = quoted(place);
    let finding = check
        .add(severity, if is_archive { runbook::ARCHIVE } else { runbook::BACKUP }, problem)
        .why(
            "After a wrong delete or the loss of all disks, everything since the last good backup \
             is gone.",
        );
    let save = "Save a backup now, and check the job that should do it";
    let here = facts.command("snapshot save backup-$(date +%s).db");
    if is_archive {
        // Do not advise starting a new archiver: it could hide that the bucket was emptied, or run
        // without the encryption key.
        let status = facts.command(&format!("archive status --from {place}"));
        finding
            .step("Save a backup now", here)
            .step("See what is left, with the archive's key if it has one", status);
    } else if is_file {
        // Copy the old file before overwriting it, because it may be some cluster's only backup.
        let command = facts.command(&format!("snapshot save {place}"));
        finding.step(save, format!("cp -p {place} {place}.$(date +%s) && {command}"));
    } else {
        finding.step(save, facts.command(&format!("snapshot save {place}/backup-$(date +%s).db")));
    }
}

/// The fallback without `--backups`. The members' metrics can prove that no recent backup was
/// taken, but not that a good one exists, so this either warns or skips the check.
fn by_metrics(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    let ages = facts.now.members.iter().map(|seen| seconds_without_backup(facts, seen));
    let age = ages.reduce(f64::min).filter(|age| *age > facts.backup_age_max.as_secs_f64());
    let age = age.ok_or_else(|| Gap::skipped("No backup was examined. Use --backups."))?;
    let problem = format!("No member has sent a backup for at least {}.", units::time(age));
    report(facts, check, Warning, &problem, ".");
    Ok(())
}

/// Returns a lower bound for the time since a member last sent a backup. Metrics reset at a
/// restart, so the result is at most the uptime. etcd reports only the number of its backups, not
/// their times, so its result is the uptime if that number is 0, and 0 otherwise.
fn seconds_without_backup(facts: &Facts, seen: &Seen) -> f64 {
    let now = seen.metric("mainstay_time_seconds").unwrap_or(facts.time.as_secs_f64());
    let uptime = seen.metric("process_start_time_seconds").map_or(0.0, |start| now - start);
    match seen.metric("mainstay_backup_last_timestamp_seconds") {
        Some(0.0) => uptime,
        Some(time) => now - time,
        None if seen.metric("etcd_disk_backend_snapshot_duration_seconds_count") == Some(0.0) => {
            uptime
        }
        None => 0.0,
    }
}

impl Backups {
    /// Examines the backups at `place`, which is a path or an archive's URL. `probe` and `client`
    /// are used to check that a backup file comes from this cluster.
    pub(crate) async fn examine(
        shell: &Shell,
        place: &str,
        age_max: Duration,
        probe: &Probe,
        client: Option<&Client>,
    ) -> Self {
        let mut found = Self { place: place.to_owned(), ..Self::default() };
        if place.contains("://") {
            found.gap = found.archive(shell, age_max).await.err();
        } else {
            found.gap = found.files(shell, age_max, probe, client).await.err();
        }
        found
    }

    /// Checks the age, the checksum and the origin of the newest backup file, and records any
    /// problems.
    async fn files(
        &mut self,
        shell: &Shell,
        age_max: Duration,
        probe: &Probe,
        client: Option<&Client>,
    ) -> Result<(), Gap> {
        let place = &self.place;
        let now = shell.runtime.wall();
        let BackupFile { written, path } = match newest_file(place.as_ref(), DEPTH_MAX) {
            Ok(Some(newest)) => newest,
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let reason = format!("The backups at {place} cannot be read: {error}.");
                return Err(Gap::unknown(reason));
            }
            _ => {
                self.problems.push((Warning, format!("There is no backup at {place}.")));
                return Ok(());
            }
        };

        let newest = format!("The newest backup, {},", path.display());
        if let Some(problem) = age_problem(written, now, age_max) {
            self.problems.push((Warning, format!("{newest} {problem}.")));
        }

        let unreadable = |error| Gap::unknown(format!("{newest} cannot be read: {error}."));
        if is_packed(&path).map_err(unreadable)? {
            let reason = format!("{newest} is compressed or encrypted. Name an unpacked copy.");
            return Err(Gap::unknown(reason));
        }
        let file = shell.runtime.disk().open(&path, OpenMode::Read).map_err(unreadable)?;
        let problem = match Image::open(file, "it").and_then(|image| Content::read(&image)) {
            Err(FileError::Io { error, .. }) => return Err(unreadable(error)),
            Err(FileError::Hash { .. }) => "does not match its checksum".to_owned(),
            Err(error) => format!("is not a complete backup ({error})"),
            Ok(None) => "has no checksum. It is cut off, or a copy of a running store".to_owned(),
            Ok(Some(content)) => match content.why_foreign(shell, probe, client).await? {
                Some(reason) => format!("is not one of this cluster: {reason}"),
                None => return Ok(()),
            },
        };
        self.problems.push((Error, format!("{newest} {problem}.")));
        Ok(())
    }

    /// Examines an archive as `archive status` does, and records its problems.
    async fn archive(&mut self, shell: &Shell, age_max: Duration) -> Result<(), Gap> {
        let url = &self.place;
        let examined =
            archives::examine(shell, url, Depth::Latest, age_max.min(ARCHIVE_LAG_MAX)).await;
        let report = match examined {
            Ok(report) => report,
            Err(failure) => {
                self.problems.push((
                    Error,
                    format!("The archive at {url} cannot be read: {}.", failure.text),
                ));
                return Ok(());
            }
        };
        for Problem { is_error, text } in report.problems {
            let severity = if is_error { Error } else { Warning };
            self.problems.push((severity, format!("In the archive at {url}, {text}.")));
        }
        if !report.is_compared {
            return Err(Gap::unknown("The cluster did not say whether the archive is its own."));
        }
        Ok(())
    }
}

fn age_problem(written: Duration, now: Duration, age_max: Duration) -> Option<String> {
    let age = now.saturating_sub(written);
    if written > now + CLOCK_AHEAD_MAX {
        Some("has a date in the future, so its age is unknown".to_owned())
    } else if age > age_max {
        Some(format!("is {} old", units::time(age.as_secs_f64())))
    } else {
        None
    }
}

/// The parts of a backup that show which cluster it came from.
struct Content {
    /// The ids of the members, in hex.
    members: Vec<String>,
    last_put: Option<KeyValue>,
}

impl Content {
    /// Reads and checks the whole file. Returns `None` if it has no checksum.
    fn read(image: &Image) -> Result<Option<Self>, FileError> {
        if !image.has_hash() {
            return Ok(None);
        }
        image.check_hash()?;
        let mut walk = image.walk()?;
        let mut content = Self { members: Vec::new(), last_put: None };
        for bucket in walk.names() {
            for row in walk.bucket(&bucket)? {
                let FileRow { key, value, offset } = row?;
                if bucket == rows::MEMBERS {
                    content.members.push(String::from_utf8_lossy(&key).into_owned());
                } else if bucket == rows::KEY {
                    let (row, kv) = key_row(image, &key, value, offset)?;
                    if !row.tombstone && !kv.key.is_empty() {
                        content.last_put = Some(kv);
                    }
                }
            }
        }
        Ok(Some(content))
    }

    /// Returns why the backup must be from another cluster, or `None` if nothing suggests that.
    async fn why_foreign(
        self,
        shell: &Shell,
        probe: &Probe,
        client: Option<&Client>,
    ) -> Result<Option<&'static str>, Gap> {
        let unknown = |reason: &str| {
            Gap::unknown(format!("The newest backup was not compared with the cluster: {reason}."))
        };
        let client = match client {
            Some(client) if probe.is_listed => client,
            _ => return Err(unknown("no member responds")),
        };
        if !probe.members.iter().any(|seen| self.members.contains(&seen.id())) {
            return Ok(Some("it has none of its members"));
        }
        let Some(put) = self.last_put else { return Ok(None) };
        let request = RangeRequest {
            key: put.key.clone(),
            revision: put.mod_revision,
            ..RangeRequest::default()
        };
        match client.range(request, shell.limit()).await {
            Ok(response) if response.kvs == [put] => Ok(None),
            Ok(_) => Ok(Some("its last write is not in the cluster's history")),
            Err(error) => match error.rejection() {
                Some(Rejection::FutureRevision) => {
                    Ok(Some("it has a later revision than the cluster"))
                }
                Some(Rejection::Compacted) => Ok(None),
                _ => Err(unknown(&Silence::from(error).reason)),
            },
        }
    }
}

/// Tells whether a file is compressed or encrypted, judging by its magic number.
fn is_packed(path: &Path) -> io::Result<bool> {
    let mut start = Vec::new();
    io::Read::read_to_end(&mut io::Read::take(fs::File::open(path)?, 8), &mut start)?;
    Ok(PACKED.iter().any(|magic| start.starts_with(magic)))
}

/// A file that may be a backup. The order is by modification time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BackupFile {
    written: Duration,
    path: PathBuf,
}

/// Returns the newest file at or below `path`, at most `depth` directories deep. Within
/// directories, it ignores hidden files and `OTHER_FILES`.
fn newest_file(path: &Path, depth: u8) -> io::Result<Option<BackupFile>> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_dir() {
        let written = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        return Ok(metadata.is_file().then(|| BackupFile { written, path: path.to_owned() }));
    }
    let entries = fs::read_dir(path)?;
    if depth == 0 {
        return Ok(None);
    }
    let candidates = entries.flatten().map(|entry| entry.path()).filter(|path| !is_ignored(path));
    Ok(candidates.filter_map(|path| newest_file(&path, depth - 1).ok()?).max())
}

fn is_ignored(path: &Path) -> bool {
    path.extension().is_some_and(|end| OTHER_FILES.iter().any(|other| end == *other))
        || path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}
