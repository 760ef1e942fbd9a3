//! The maintenance commands: `archive keygen`, `verify`, `expire` and `acknowledge`.

use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_archive::{Depth, Error, Expired, Keys, RestorePoint, Verified, date};
use mainstay_shell::cli::{Args, OPTIONS_HINT, arguments, command, switch};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::{Shell, print};
use mainstay_types::text::printable;
use serde_json::json;

use super::{hash_sentence, period, url};
use crate::archives;

pub(super) fn definitions() -> [Command; 4] {
    [
        command("keygen", "Writes a new secret key for --archive-key-file")
            .arg(arguments("<file>")),
        command(
            "verify",
            "Restores the latest state into a temporary file, and compares it with the cluster",
        )
        .arg(url("from"))
        .after_help(format!(
            "If the cluster is gone, it compares the keys with the hashes in the archive. The \
             exit code is 0 if all\nis well, 1 if something could not be compared, and 2 if the \
             restore fails or differs.\n\n{OPTIONS_HINT}"
        )),
        command("expire", "Deletes the objects that only old restore points need")
            .arg(url("from"))
            .arg(period("keep", "how long each restore point is kept, such as 30d"))
            .arg(switch("dry-run", "only tell what would be deleted")),
        command("acknowledge", "Accepts the loss of history, so that it is no longer an error")
            .arg(url("from"))
            .arg(switch("verify", "read every object first, as `status --verify` does")),
    ]
}

/// Runs `archive keygen`: durably writes a new encryption key to a file, which must not exist yet.
pub(super) fn keygen(matches: &ArgMatches) -> Outcome {
    let [path] = &matches.arguments()[..] else {
        return Err(Failure::bad_args("archive keygen needs the name of a new file"));
    };
    let name = printable(&String::from_utf8_lossy(path));
    let path = Path::new(OsStr::from_bytes(path));
    let dir = path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
    let write = || {
        // `NamedTempFile` uses mode 0600, so only the owner can read the key.
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(Keys::generate().as_bytes())?;
        file.as_file().sync_all()?;
        file.persist_noclobber(path)?;
        std::fs::File::open(dir)?.sync_all()
    };
    write().map_err(|error| failed(format!("{name}: {error}")))?;
    let advice = "Keep a copy outside the cluster and the bucket: without it, nobody can restore \
                  the archive.";
    print(format!("Wrote a secret key to {name}.\n{advice}\n").as_bytes())
}

/// Runs `archive verify`. The exit code is 0 if all is well, 1 if something could not be compared,
/// and 2 if the restore fails or differs.
pub(super) async fn verify(shell: &Shell, matches: &ArgMatches) -> Outcome<u8> {
    let wants_json = shell.wants_json();
    let verification = Verification::run(shell, matches.string("from"))
        .await
        .map_err(|failure| Failure { code: 2, ..failure })?;
    let text = if wants_json { verification.json() } else { verification.text() };
    print(format!("{text}\n").as_bytes())?;
    Ok(verification.exit_code())
}

/// The result of a test restore that has succeeded.
struct Verification {
    verified: Verified,
    /// Whether the cluster has responded.
    has_cluster: bool,
    /// Why comparing the restored state with the cluster failed, if it did.
    objection: Option<Error>,
}

impl Verification {
    async fn run(shell: &Shell, url: &str) -> Outcome<Self> {
        let archive = archives::open(shell, url, /* shows_progress */ true).await?;
        let client = archives::living_cluster(shell).await?;
        let scratch = archives::scratch();
        let worker = shell.runtime.worker("verification");
        let result = archive.verify_or_restore(client.as_ref(), &scratch, &worker).await;
        if let Err(Error::Mismatch(text)) = result {
            return Err(failed(text));
        }
        let (verified, objection) =
            archives::explain(&archive, RestorePoint::Latest, result).await?;
        Ok(Self { verified, has_cluster: client.is_some(), objection })
    }

    fn json(&self) -> String {
        let Verified { revision, time_ms, checked_revision, keys, leases, users, skipped } =
            &self.verified;
        let report = json!({
            "revision": revision, "time": date(*time_ms), "checked_revision": checked_revision,
            "keys": keys, "leases": leases, "users": users,
            "cluster_responded": self.has_cluster, "skipped": skipped,
        });
        report.to_string()
    }

    fn text(&self) -> String {
        let Verified { revision, time_ms, checked_revision, keys, leases, users, skipped } =
            &self.verified;
        let time = date(*time_ms);
        let comparison = if !self.has_cluster {
            "The cluster does not respond, so nothing was compared with it.".to_owned()
        } else if skipped.is_empty() {
            "Keys, leases, users and roles match the cluster.".to_owned()
        } else {
            Vec::from_iter(skipped.iter().map(|it| format!("Warning: {}", printable(it))))
                .join("\n")
        };
        format!(
            "Restored revision {revision}, the state at {time}: {keys} keys, {leases} leases, \
             {users} users.\n{}\n{comparison}",
            hash_sentence(*checked_revision)
        )
    }

    fn exit_code(&self) -> u8 {
        let had_reference = self.has_cluster || self.verified.checked_revision.is_some();
        match self.objection {
            Some(Error::Mismatch(_) | Error::Rejected(_)) => 2,
            _ if !self.verified.skipped.is_empty() || !had_reference => 1,
            _ => 0,
        }
    }
}

/// Runs `archive expire`: deletes the bases (full backups) and segments (batches of changes) that
/// only restore points older than `--keep` need.
pub(super) async fn expire(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let Some(keep) = matches.get_one::<Duration>("keep") else {
        return Err(Failure::bad_args("archive expire needs --keep, such as --keep 30d"));
    };
    let wants_json = shell.wants_json();
    let is_dry_run = matches.flag("dry-run");
    let archive = archives::open(shell, matches.string("from"), true).await?;
    let Expired { bases, segments, oldest_ms } =
        archive.expire(shell.runtime.wall(), *keep, is_dry_run).await.map_err(failed)?;
    archives::warn_of_problems(&archive);
    let oldest = (oldest_ms > 0).then(|| date(oldest_ms));
    let text = if wants_json {
        json!({"bases": bases, "segments": segments, "oldest_time": oldest, "dry_run": is_dry_run})
            .to_string()
    } else {
        let verb = if is_dry_run { "Would delete" } else { "Deleted" };
        let rest = match oldest {
            Some(time) => format!("The oldest base that stays is of {time}."),
            None => "There is no usable base.".to_owned(),
        };
        format!("{verb} {bases} bases and {segments} segments. {rest}")
    };
    print(format!("{text}\n").as_bytes())
}

/// Runs `archive acknowledge`: marks lost history as accepted, so that it is no longer reported as
/// an error.
pub(super) async fn acknowledge(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let archive = archives::open(shell, matches.string("from"), true).await?;
    let depth = if matches.flag("verify") { Depth::All } else { Depth::Latest };
    let losses = archive.acknowledge(depth, &archives::scratch()).await.map_err(failed)?;
    let lines = losses.iter().map(|loss| format!("Acknowledged: {}\n", printable(loss)));
    let text = match (losses.is_empty(), depth) {
        (true, Depth::Latest) => {
            "No loss was found. --verify also reads the older objects.\n".to_owned()
        }
        (true, _) => "No loss was found.\n".to_owned(),
        (false, _) => lines.collect(),
    };
    print(text.as_bytes())
}
