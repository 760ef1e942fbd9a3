//! `archive restore`: makes data directories or a backup file from a restore point of an archive.
//!
//! Operators often restore each member on its own machine, and "the latest state" may change in
//! between. Since members with different data must never form a cluster, the hash of the data is
//! part of the new cluster's token, and thus of its id.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use clap::{ArgMatches, Command};
use mainstay_archive::{RestorePoint, Spool, State, Written, date};
use mainstay_etcdfile::Image;
use mainstay_shell::cli::{Args, command, integer, switch, text};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::text::hex_digits;
use mainstay_shell::{Shell, print};

use super::url;
use crate::archives::{self, RESTORE_POINT_HELP};
use crate::restore::{Overrides, Restore, is_given, with_flags};
use crate::unfinished::Unfinished;

pub(super) fn definition() -> Command {
    with_flags(
        command(
            "restore",
            "Makes data directories or a backup file from one restore point, by default the latest",
        )
        .arg(url("from"))
        .arg(text("at", RESTORE_POINT_HELP))
        .arg(integer("revision", "the revision to restore"))
        .arg(
            text("format", "mainstay for data directories, etcd for a backup file")
                .value_parser(["mainstay", "etcd"])
                .default_value("mainstay"),
        )
        .arg(switch(
            "skip-hash-check",
            "restore keys that differ from the hash that the cluster has reported",
        ))
        .arg(text("output", "the backup file of --format=etcd"))
        .arg(switch(
            "all-members",
            "make NAME.etcd in --data-dir for each member of --initial-cluster",
        )),
    )
}

pub(super) async fn restore(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let runtime = &shell.runtime;
    let wants_json = shell.wants_json();
    let point = chosen_point(shell, matches)?;
    let unfinished = Unfinished::new(runtime)?;
    // Validate the flags and the destinations first, because the download can take minutes.
    let output = output(matches)?;
    let members = if output.is_some() { Vec::new() } else { members(matches)? };
    for member in &members {
        Restore::plan(runtime, matches, member)?;
    }

    let archive = archives::open(shell, matches.string("from"), /* shows_progress */ true).await?;
    let skips_hash = matches.flag("skip-hash-check");
    let state = if skips_hash {
        let fetched = archive.unchecked_state(point, &archives::scratch()).await;
        archives::explain(&archive, point, fetched).await?
    } else {
        archives::state(shell, &archive, point).await?
    };
    let checked = if skips_hash { None } else { state.checked_revision() };

    let Written { hash, guessed_ttls } = match output {
        Some(path) => save(&state, path, &unfinished)
            .map_err(|error| failed(format!("{}: {error}", path.display())))?,
        None => {
            // An unreadable end must not prevent the restore of an earlier point.
            let end = archive.end().await.map_or(state.revision, |end| end.revision);
            make_directories(shell, matches, &state, end, members, &unfinished)?
        }
    };
    unfinished.keep();

    if guessed_ttls > 0 {
        eprintln!(
            "Warning: the archive lacks the TTL of {guessed_ttls} leases with keys. They get one \
             minute."
        );
    }
    let text = summary(&state, archive.cluster_id().unwrap_or(0), &hash, checked, wants_json);
    print(format!("{text}\n").as_bytes())
}

/// Returns the restore point of `--at` or `--revision`, or else the latest.
fn chosen_point(shell: &Shell, matches: &ArgMatches) -> Outcome<RestorePoint> {
    let at = archives::restore_point_of(shell, matches, "at")?;
    match (at, matches.get_one::<i64>("revision")) {
        (Some(_), Some(_)) => Err(Failure::bad_args("use either --at or --revision")),
        (None, Some(revision)) => Ok(RestorePoint::Revision(*revision)),
        (at, None) => Ok(at.unwrap_or(RestorePoint::Latest)),
    }
}

/// Describes a finished restore. `checked` is the revision at which the keys were compared with a
/// hash from the cluster.
fn summary(
    state: &State,
    cluster_id: u64,
    hash: &[u8; 32],
    checked: Option<i64>,
    wants_json: bool,
) -> String {
    let revision = state.revision;
    let time = date(state.time_ms);
    let users = date(state.base_ms);
    let hash = digits(hash);
    let cluster = format!("{cluster_id:x}");
    if wants_json {
        serde_json::json!({
            "cluster_id": cluster, "revision": revision, "time": time, "users_time": users,
            "hash": hash, "checked_revision": checked,
        })
        .to_string()
    } else {
        format!(
            "Restored revision {revision} of cluster {cluster}, the state at {time}. Revocations, \
             users and roles are those of {users}.\n{}\nThe data has the hash {hash}. All members \
             of the new cluster need the same one.\nThe new cluster needs an archive at a new URL.",
            super::hash_sentence(checked)
        )
    }
}

/// Abbreviates a hash to its first 16 hex digits.
fn digits(hash: &[u8; 32]) -> String {
    hex_digits(&hash[..8])
}

/// Validates `--format` and `--output`. Returns the path of the backup file to write, or `None` if
/// the user wants data directories.
fn output(matches: &ArgMatches) -> Outcome<Option<&Path>> {
    let for_members = with_flags(Command::new("restore"));
    let describes_members = matches.flag("all-members")
        || for_members.get_arguments().any(|flag| is_given(matches, flag.get_id().as_str()));
    match (matches.string("format"), matches.string("output")) {
        ("mainstay", "") => Ok(None),
        ("mainstay", _) | (_, "") => {
            Err(Failure::bad_args("--format=etcd and --output need each other"))
        }
        _ if describes_members => Err(Failure::bad_args(
            "with --format=etcd, give the flags for the new members to `etcdutl snapshot \
                 restore`",
        )),
        (_, path) if Path::new(path).exists() => Err(failed(format!("{path} exists already"))),
        (_, path) => Ok(Some(Path::new(path))),
    }
}

/// Returns the flag overrides for each member to restore. Without `--all-members`, there is one
/// member, with no overrides.
fn members(matches: &ArgMatches) -> Outcome<Vec<Overrides>> {
    if !matches.flag("all-members") {
        return Ok(vec![Overrides::new()]);
    } else if matches.contains_id("wal-dir") || matches.contains_id("config-file") {
        return Err(Failure::bad_args(
            "members cannot share a --wal-dir or a --config-file: restore each one by itself",
        ));
    } else if is_given(matches, "name") || is_given(matches, "initial-advertise-peer-urls") {
        return Err(Failure::bad_args(
            "--all-members takes the names and the URLs from --initial-cluster: leave out --name \
             and --initial-advertise-peer-urls",
        ));
    }
    let mut urls = BTreeMap::<&str, Vec<&str>>::new();
    for member in matches.string("initial-cluster").split(',') {
        let (name, url) = member
            .split_once('=')
            .ok_or_else(|| Failure::bad_args(format!("{member:?} is not NAME=URL")))?;
        urls.entry(name).or_default().push(url);
    }
    let flags = |(name, urls): (&str, Vec<&str>)| {
        let dir = Path::new(matches.string("data-dir"))
            .join(format!("{name}.etcd"))
            .display()
            .to_string();
        Overrides::from([
            ("name", name.to_owned()),
            ("data-dir", dir),
            ("initial-advertise-peer-urls", urls.join(",")),
        ])
    };
    Ok(urls.into_iter().map(flags).collect())
}

/// Writes `state` to a temporary backup, and restores each member's data directory from it. `end`
/// is the archive's last revision.
fn make_directories(
    shell: &Shell,
    matches: &ArgMatches,
    state: &State,
    end: i64,
    members: Vec<Overrides>,
    unfinished: &Unfinished,
) -> Outcome<Written> {
    let file = archives::scratch()().map_err(failed)?;
    let written = state.write_backup(&file).map_err(failed)?;
    let image = Image::open(Box::new(file), matches.string("from")).map_err(failed)?;
    // `tied_to` mixes the data's hash into the cluster token, so that members restored with
    // different data cannot form a cluster.
    for member in members {
        Restore::plan(&shell.runtime, matches, &member)?
            .tied_to(digits(&written.hash))
            .beyond(end.unsigned_abs(), "the archive")
            .run(&shell.runtime, &image, /* skips_hash */ false, unfinished)?;
    }
    Ok(written)
}

/// Writes a backup to a temporary file, and renames it to `path` once it is complete and durable.
fn save(state: &State, path: &Path, unfinished: &Unfinished) -> std::io::Result<Written> {
    let dir = path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
    // Register each file for removal while holding the guard, so that a signal cannot leave it
    // behind.
    let mut removals = unfinished.hold();
    let part = tempfile::Builder::new().prefix("restore-").suffix(".part").tempfile_in(dir)?;
    let name = part.path().to_owned();
    removals.add(move || std::fs::remove_file(&name));
    drop(removals);
    let written = state.write_backup(&Spool::new(part.reopen()?)).map_err(std::io::Error::other)?;
    part.as_file().sync_all()?;
    let mut removals = unfinished.hold();
    let name = path.to_owned();
    part.persist_noclobber(path)?;
    removals.add(move || std::fs::remove_file(&name));
    File::open(dir)?.sync_all()?;
    Ok(written)
}
