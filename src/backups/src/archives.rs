//! Helpers for the commands that read an archive: parsing restore points, creating temporary files,
//! reporting progress, and adding advice to errors.

use std::io::IsTerminal;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mainstay_archive::{
    Archive, Depth, Error, Keys, Report, RestorePoint, Scratch, Spool, State, millis,
};
use mainstay_client::Client;
use mainstay_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use mainstay_shell::Shell;
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::silence::Silence;
use mainstay_types::text::printable;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::buckets;

/// The time between two lines about the progress of long work.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// The forms of a restore point, for help texts.
pub const RESTORE_POINT_HELP: &str =
    "a revision, a time such as 2026-01-31T03:00:00Z, or '10m ago'";

/// Parses a restore point: a revision, an RFC 3339 time, or an age such as `10m ago`, which counts
/// back from `now`. A time must include its zone, because a guess could restore the wrong hour.
pub(super) fn parse_restore_point(text: &str, now: Duration) -> Outcome<RestorePoint> {
    let revision = text.parse().ok().filter(|revision| *revision > 0);
    let point = match revision {
        Some(revision) => Some(RestorePoint::Revision(revision)),
        None => parse_time(text).or_else(|| parse_age(text, now)).map(RestorePoint::Time),
    };
    point.ok_or_else(|| {
        Failure::bad_args(format!(
            "{text:?} is not {RESTORE_POINT_HELP}. A time ends with Z or with an offset such as \
             +01:00"
        ))
    })
}

/// Converts an RFC 3339 time to Unix milliseconds.
fn parse_time(text: &str) -> Option<u64> {
    let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    time.unix_timestamp_nanos().div_euclid(1_000_000).try_into().ok()
}

/// Converts an age such as `10m ago` to Unix milliseconds.
fn parse_age(text: &str, now: Duration) -> Option<u64> {
    let age = humantime::parse_duration(text.strip_suffix("ago")?).ok()?;
    Some(millis(now.checked_sub(age)?))
}

/// Parses the value of `flag` as a restore point. Returns `None` if the flag is absent. An empty
/// value is an error, because it usually comes from an unset shell variable.
pub fn restore_point_of(
    shell: &Shell,
    matches: &clap::ArgMatches,
    flag: &str,
) -> Outcome<Option<RestorePoint>> {
    matches
        .get_one::<String>(flag)
        .map(|text| parse_restore_point(text, shell.runtime.wall()))
        .transpose()
}

/// Returns a factory for anonymous files in `TMPDIR`, which cannot outlive the process.
pub fn scratch() -> Scratch {
    Arc::new(|| Ok(Spool::new(tempfile::tempfile()?)))
}

/// Reads an archive's encryption keys from `--archive-key-file`. They are optional only for a local
/// archive, or with `--allow-unencrypted`.
pub fn keys(shell: &Shell, url: &str) -> Outcome<Keys> {
    let Some(path) = &shell.globals.archive_key_file else {
        let is_bucket = ["s3://", "gs://", "az://"].iter().any(|scheme| url.starts_with(scheme));
        return if is_bucket && !shell.globals.allows_unencrypted {
            Err(Failure::bad_args(
                "an archive in a bucket needs --archive-key-file, and `archive keygen` makes one. \
                 With --allow-unencrypted instead, whoever can read the bucket has all secrets, \
                 and whoever can write it controls a restore",
            ))
        } else {
            Ok(Keys::default())
        };
    };
    if path.to_string_lossy().to_ascii_uppercase().contains("AGE-SECRET-KEY-") {
        return Err(Failure::bad_args(
            "--archive-key-file takes the name of a file, not the key itself",
        ));
    }
    let text = std::fs::read(path).map_err(|error| error.to_string());
    text.and_then(|text| Keys::parse(&String::from_utf8_lossy(&text)))
        .map_err(|error| failed(format!("the key file {}: {error}", path.display())))
}

/// Builds the report of `archive status`: examines an archive, and compares it with the cluster if
/// the cluster is reachable.
pub async fn examine(shell: &Shell, url: &str, depth: Depth, lag_max: Duration) -> Outcome<Report> {
    let archive = open(shell, url, std::io::stderr().is_terminal()).await?;
    // Building the report can take a while, so judge the archive's lag by the time at the start.
    let mut report =
        archive.report(depth, shell.runtime.wall(), lag_max, &scratch()).await.map_err(failed)?;
    if let Some(client) = living_cluster(shell).await? {
        archive.compare(&mut report, &client).await;
    }
    Ok(report)
}

/// Returns a client for the cluster, or `None` if no member responds within the dial timeout. A
/// member that denies access counts as responding.
pub(super) async fn living_cluster(shell: &Shell) -> Outcome<Option<Client>> {
    let client = shell.client()?;
    let status = client.status(Default::default(), Some(shell.globals.dial_timeout)).await;
    let responds = status.err().is_none_or(|error| Silence::from(error).is_denied);
    Ok(responds.then(|| client.patient()))
}

/// Opens an archive that must exist. With `shows_progress`, long work reports on standard error.
pub async fn open(shell: &Shell, url: &str, shows_progress: bool) -> Outcome<Archive> {
    let keys = keys(shell, url)?;
    let archive =
        Archive::open(buckets::open(&shell.runtime, url, false)?, keys).await.map_err(failed)?;
    if archive.cluster_id().is_none() {
        return Err(failed(format!(
            "there is no archive at {url}: {}",
            archive.problems().join(", ")
        )));
    }
    let runtime = shell.runtime.clone();
    let last = Mutex::new(shell.runtime.now());
    Ok(archive.with_progress(move |text| {
        let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
        if shows_progress && runtime.now() - *last >= PROGRESS_INTERVAL {
            *last = runtime.now();
            eprintln!("… {text}");
        }
    }))
}

/// Fetches a response header, to learn the cluster's id and current revision. It does so with a
/// count-only read of `key`, so the user must be allowed to read that key.
pub async fn present(shell: &Shell, client: &Client, key: Bytes) -> Outcome<ResponseHeader> {
    let request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
    Ok(client.range(request, shell.limit()).await?.header.unwrap_or_default())
}

/// Fetches the archived state at `point`. If that fails, the error names the archive's unusable
/// objects, and the restore points that are still available.
pub async fn state(shell: &Shell, archive: &Archive, point: RestorePoint) -> Outcome<State> {
    archive.wait_for(&shell.runtime, point).await.map_err(failed)?;
    explain(archive, point, archive.state(point, &scratch()).await).await
}

/// Converts the result of fetching a restore point: adds advice to an error, and prints the
/// archive's problems as warnings after a success.
pub(super) async fn explain<T>(
    archive: &Archive,
    point: RestorePoint,
    fetched: Result<T, Error>,
) -> Outcome<T> {
    let reason = match fetched {
        Ok(state) => {
            warn_of_problems(archive);
            return Ok(state);
        }
        Err(Error::RestorePoint(reason)) => reason,
        Err(Error::Mismatch(reason)) => {
            return Err(failed(format!(
                "{reason}. Choose an earlier restore point. As a last resort, `archive restore \
                 --skip-hash-check` restores it anyway"
            )));
        }
        Err(error) => return Err(failed(error)),
    };
    Err(failed(archive.explain_missing(point, &reason).await.join("\n  ")))
}

pub fn warn_of_problems(archive: &Archive) {
    archive.problems().iter().for_each(|problem| eprintln!("Warning: {}", printable(problem)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_point_is_a_revision_a_time_with_its_zone_or_an_age() {
        let read = |text| parse_restore_point(text, Duration::from_secs(7200)).ok();
        assert_eq!(read("17"), Some(RestorePoint::Revision(17)));
        assert_eq!(read("1970-01-01T00:00:01.5Z"), Some(RestorePoint::Time(1500)));
        assert_eq!(read("1970-01-01 01:00:02+01:00"), Some(RestorePoint::Time(2000)));
        assert_eq!(read("1h 59m ago"), Some(RestorePoint::Time(60_000)));
        for bad in ["", "0", "-1", "1970-01-01T00:00:01", "10m", "3h ago", "yesterday"] {
            assert_eq!(read(bad), None, "{bad}");
        }
    }
}
