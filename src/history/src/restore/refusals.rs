//! Refuses what the user cannot have meant. A warning would not stop `--yes`, so each of these ends
//! the command before its first write, and has a flag that overrides it in a disaster.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Arg, ArgMatches};
use mainstay_archive::{RestorePoint, date, millis};
use mainstay_kubernetes::restore::{self, Action, Entry, KeyUse};
use mainstay_kubernetes::volumes::protect_with_kubectl;
use mainstay_kubernetes::{is_probable, root_of};
use mainstay_shell::Shell;
use mainstay_shell::cli::{Args, switch};
use mainstay_shell::failure::{Outcome, failed};
use mainstay_types::text::printable;

use super::super::shown;
use super::super::source::Source;
use super::writer::is_too_large;
use super::{Draft, Job, Plan, Target, counted};

/// A backup is too old if it lies further before the wanted time than that lies before now. These
/// are the bounds of that allowance.
const GAP_MIN: Duration = Duration::from_mins(10);
const GAP_MAX: Duration = Duration::from_hours(24);

/// Every server accepts a key and a value that have no more bytes than this.
const SMALL_BYTES: usize = 1024;

pub(in super::super) struct Refusal {
    /// A clause that follows "because".
    pub cause: String,
    /// The flag that overrides the refusal.
    pub flag: &'static str,
}

pub(super) fn flags() -> [Arg; 6] {
    [
        switch("from-other-cluster", "go on although the source is from another cluster"),
        switch("allow-other-time", "go on although the source is far from the time in --at"),
        switch("allow-empty-prefix", "take an empty prefix for all keys"),
        switch("allow-unknown-key", "write ciphertext under a key that no present object uses"),
        switch("allow-undecodable", "write or replace objects of Kubernetes that are undecodable"),
        switch("volumes-retained", "confirm that kubectl has protected the encrypted volumes"),
    ]
}

/// Fails if there is a refusal whose flag is not set.
fn enforce<'r>(matches: &ArgMatches, refusals: impl Iterator<Item = &'r Refusal>) -> Outcome {
    let mut reasons = Vec::new();
    for Refusal { cause, flag } in refusals {
        if matches.flag(flag) {
            eprintln!("Warning: {}", printable(cause));
        } else {
            reasons.push(format!("because {}. To go on anyway, add --{flag}", printable(cause)));
        }
    }
    if reasons.is_empty() {
        return Ok(());
    }
    Err(failed(format!("nothing was changed, {}", reasons.join("\nand "))))
}

/// Checks the command line by itself. `at` is the value of `--at`.
pub(in super::super) fn check_request(
    shell: &Shell,
    matches: &ArgMatches,
    source: &Source,
    at: Option<RestorePoint>,
) -> Outcome {
    let mut refusals = Vec::new();
    if matches.arguments().iter().any(Vec::is_empty) {
        let cause = "the prefix is empty, as from an unset variable, and would select all keys";
        refusals.push(Refusal { cause: cause.to_owned(), flag: "allow-empty-prefix" });
    }
    let now_ms = millis(shell.runtime.wall());
    if let Some(RestorePoint::Time(time)) = at
        && time > now_ms
    {
        let backups = if let Source::Backups(backups) = source { Some(backups) } else { None };
        let latest = backups.and_then(|it| it.exact_time(now_ms)).unwrap_or(now_ms);
        let cause = format!(
            "{} is in the future. Check its time zone. The latest state is --at {}",
            date(time),
            date(latest)
        );
        refusals.push(Refusal { cause, flag: "allow-other-time" });
    }
    enforce(matches, refusals.iter())
}

/// Returns a refusal if the backup for the time `at` is far older than that.
pub(in super::super) fn gap(shell: &Shell, source: &Source, at: RestorePoint) -> Option<Refusal> {
    let Source::Backups(backups) = source else { return None };
    let RestorePoint::Time(wanted) = at else { return None };
    let exact = backups.exact_time(wanted)?;
    let gap = Duration::from_millis(wanted - exact);
    let age = shell.runtime.wall().saturating_sub(Duration::from_millis(wanted));
    if gap <= age.clamp(GAP_MIN, GAP_MAX) || backups.was_idle_at(wanted) {
        return None;
    }
    let rounded = Duration::from_mins((gap.as_secs() + 30) / 60);
    let cause = format!(
        "the last backup before {} is {} older than that. If you want its state, use --at {}",
        date(wanted),
        humantime::format_duration(rounded),
        date(exact)
    );
    Some(Refusal { cause, flag: "allow-other-time" })
}

/// Checks what the plan would write, or have the user delete.
pub(super) async fn check(job: &Job<'_>, draft: &Draft, plan: &Plan) -> Outcome {
    if !draft.has_effect() {
        for Refusal { cause, .. } in &draft.refusals {
            eprintln!("Note: {}", printable(cause));
        }
        return Ok(());
    }
    check_plain_writes(job, draft).await?;
    let mut refusals = unknown_keys(&job.target, &draft.entries).await?;
    refusals.extend(undecodable(&draft.entries));
    enforce(job.matches, draft.refusals.iter().chain(&refusals))?;

    if plan.protection.opaque > 0 && !job.matches.flag("volumes-retained") {
        return Err(failed(format!(
            "nothing was changed, because the command cannot protect {}, which it cannot read. \
             They are encrypted, or in another store. Give them the policy Retain with this line, \
             and add --volumes-retained:\n  {}",
            counted(plan.protection.opaque, "volume"),
            protect_with_kubectl()
        )));
    }
    Ok(())
}

/// Fails if objects of Kubernetes would be written as plain keys. That happens with `--raw`, which
/// is allowed for one named key or without an API server, and below a prefix that we cannot parse.
async fn check_plain_writes(job: &Job<'_>, draft: &Draft) -> Outcome {
    let is_raw = job.matches.flag("raw");
    let writes = || draft.entries.iter().filter(|it| it.is_write() && !it.is_object);
    let named = job.matches.arguments();
    if is_raw && writes().all(|entry| named.iter().any(|name| entry.kv.key == name)) {
        return Ok(());
    }
    let roots = BTreeSet::from_iter(writes().flat_map(|entry| possible_roots(entry, &draft.roots)));
    for root in roots {
        let sign = if is_raw { "masterleases/" } else { "namespaces/kube-system" };
        let is_found = job.target.is_known_to_have(&format!("{root}{sign}")).await?;
        let root = printable(root);
        if is_found && is_raw {
            return Err(failed(format!(
                "nothing was changed, because an API server runs on {root}, and --raw would bypass \
                 all that keeps its objects sound. Leave out --raw, name one key, or stop \
                 Kubernetes"
            )));
        } else if is_found && !draft.roots.contains(&root) {
            return Err(failed(format!(
                "nothing was changed, because Kubernetes uses {root}, and the command knows only \
                 an --etcd-prefix that has one part or ends in /registry. Give the volumes the \
                 policy Retain with kubectl, and use --raw"
            )));
        }
    }
    Ok(())
}

/// Returns the folders of a key that may be the prefix of an API server.
fn possible_roots<'e>(entry: &'e Entry, known: &BTreeSet<String>) -> Vec<&'e str> {
    let key = std::str::from_utf8(&entry.kv.key).unwrap_or_default();
    let mut roots = Vec::from_iter(root_of(&entry.kv.key).filter(|root| known.contains(*root)));
    if entry.now.iter().chain([&entry.kv]).any(|kv| is_probable(&[], &kv.value)) {
        // The last folder is at most that of the resource.
        roots.extend(key.rmatch_indices('/').skip(1).map(|(at, _)| &key[..=at]));
    }
    roots
}

/// Refuses ciphertext under a key that no present object of its resource uses, if there are
/// encrypted ones. Only warns if encryption has been turned on or off.
async fn unknown_keys(target: &Target<'_>, entries: &[Entry]) -> Outcome<Vec<Refusal>> {
    let mut refusals = Vec::new();
    for KeyUse { resource, old, present } in restore::key_uses(target, entries).await? {
        let is_refused = old.is_some() && !present.is_empty();
        let described = |keys: Vec<String>| match keys.join("; ") {
            none if none.is_empty() => "are not encrypted".to_owned(),
            keys => format!("use {keys}"),
        };
        let cause = format!(
            "some old {resource} {}, and the present ones {}. If the EncryptionConfiguration no \
             longer reads the old ones, each list of {resource} would fail",
            described(Vec::from_iter(old)),
            described(Vec::from_iter(present))
        );
        if is_refused {
            refusals.push(Refusal { cause, flag: "allow-unknown-key" });
        } else {
            eprintln!("Warning: {}", printable(&cause));
        }
    }
    Ok(refusals)
}

fn undecodable(entries: &[Entry]) -> Option<Refusal> {
    let mut found = entries.iter().filter(|it| it.is_write() && it.is_undecodable());
    let first = shown(&found.next()?.kv.key);
    let cause = format!(
        "the old or the present value of {} is neither an object nor ciphertext, such as that of \
         {first}. It may be damaged, or from a newer Kubernetes",
        counted(1 + found.count(), "key")
    );
    Some(Refusal { cause, flag: "allow-undecodable" })
}

/// Leaves out each write whose undo the server would reject. A guarded write is a little larger
/// than the put that has stored the present value, and a server does not report its limit.
pub(super) async fn leave_out_irreversible(target: &Target<'_>, entries: &mut [Entry]) -> Outcome {
    let bytes =
        |entry: &Entry| entry.now.as_ref().map_or(0, |now| 3 * now.key.len() + now.value.len());
    let large = entries.iter_mut().filter(|it| it.is_write() && bytes(it) > SMALL_BYTES);
    let mut large = Vec::from_iter(large);
    large.sort_by_key(|entry| Reverse(bytes(entry)));
    for entry in large {
        let now = entry.now.as_ref().expect("it has bytes");
        if !is_too_large(target, now).await? {
            break;
        }
        entry.settle(Action::leave_out(
            "its present value is too large for an undo; see --max-request-bytes",
        ));
    }
    Ok(())
}
