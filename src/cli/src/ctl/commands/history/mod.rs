//! `history`, `diff`, `get --at`, `du` and `undelete`: find out what has happened to keys, and put
//! them back.

mod decoded;
mod du;
mod named;
mod source;
mod undelete;

use std::collections::BTreeMap;

use bytes::Bytes;
use clap::{Arg, ArgMatches, Command};
use mainstay_archive::{Change, RestorePoint, date};
use mainstay_command::KeyRange;
use mainstay_metrics::stats::units::{UNKNOWN, printable};
use mainstay_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use mainstay_proto::etcdserverpb::{RangeRequest, RangeResponse};
use mainstay_proto::mvccpb::KeyValue;
use serde_json::{Value, json};

use self::decoded::Step;
pub(super) use self::decoded::{Decoder, with_decoding};
pub(super) use self::du::{definition as du, run as run_du};
pub(super) use self::named::object_key;
use self::source::{Selection, Source};
pub(super) use self::undelete::{definition as undelete, run as run_undelete};
use super::lossy;
use crate::ctl::archives::{RESTORE_POINT_HELP, restore_point_of};
use crate::ctl::cli::{arguments, command, switch, text};
use crate::ctl::failure::{Failure, Outcome};
use crate::ctl::text::{base64, size};
use crate::ctl::{Shell, print};

fn archive() -> [Arg; 2] {
    [
        text("archive", "read the history from this archive, which also knows times")
            .value_name("URL"),
        switch("allow-stale", "use the archive even if it lacks the cluster's latest changes"),
    ]
}

pub(super) fn namespace() -> Arg {
    text("namespace", "only this namespace of Kubernetes and its objects").short('n')
}

/// Adds the flags that choose a restore point and its source.
pub(super) fn with_restore_point(command: Command) -> Command {
    command.arg(text("at", RESTORE_POINT_HELP)).args(archive())
}

pub(super) fn history() -> Command {
    with_decoding(command("history", "Lists the revisions of a key with time, size and lease"))
        .arg(arguments("key or TYPE/NAME"))
        .arg(switch("prefix", "list the changes of all keys with this prefix"))
        .arg(namespace())
        .arg(text(
            "from",
            "the first revision or time (default: all of the server, or a day of an archive)",
        ))
        .args(archive())
}

pub(super) fn diff() -> Command {
    with_decoding(command(
        "diff",
        "Lists the keys that were created, changed and deleted between two times",
    ))
    .arg(arguments("prefix or TYPE/NAME"))
    .arg(namespace())
    .arg(text("from", RESTORE_POINT_HELP))
    .arg(text("to", "the second time (default: the latest)"))
    .args(archive())
}

fn shown(key: &[u8]) -> String {
    printable(&lossy(key))
}

pub(super) async fn run_history(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let selection = named::select(shell, matches, Selection::of_key).await?;
    let from = restore_point_of(shell, matches, "from")?;
    let decoder = Decoder::of(matches)?;
    let wants_json = shell.wants_json()?;
    let is_before = |change: &Change| match from {
        Some(RestorePoint::Revision(revision)) => change.revision < revision,
        Some(RestorePoint::Time(time)) => change.seen_ms.is_some_and(|seen| seen < time),
        _ => false,
    };
    // With `--decode`, `values` holds each key's previous value, to compare the next one with.
    let mut changes = Vec::new();
    let mut values = BTreeMap::<Vec<u8>, Vec<u8>>::new();
    let note = |change: Change, kv: &KeyValue| {
        let new = (change.version > 0).then_some(&kv.value[..]);
        let old = values.remove(&change.key);
        values
            .extend(new.filter(|_| decoder.is_some()).map(|it| (change.key.clone(), it.to_vec())));
        if !is_before(&change) {
            let step = decoder.map(|it| it.step(&change.key, old.as_deref(), new));
            changes.push((change, step));
        }
    };
    let source = Source::open(shell, matches).await?;
    source.check_end(shell, matches, &selection, None).await?;
    let gaps = source.changes(shell, &selection, from, decoder.is_some(), note).await?;
    gaps.iter().for_each(|gap| eprintln!("Note: {gap}"));
    if changes.is_empty() {
        named::check_exists(shell, &source, &selection).await?;
    }
    changes.sort_by_key(|(change, _)| change.revision);
    let kind = |change: &Change, step: &Option<Step>| match change.version {
        0 => "deleted",
        1 => "created",
        _ if step.as_ref().is_some_and(|it| it.begins_deletion) => "deleting",
        _ => "changed",
    };
    if wants_json {
        let each = changes.iter().map(|(it, step)| {
            let mut entry = json!({
                "revision": it.revision, "time": it.seen_ms.map(date), "time_is_exact": it.is_exact,
                "change": kind(it, step), "key": base64(&it.key),
                "version": it.version, "value_bytes": it.value_bytes, "lease": it.lease,
            });
            step.iter().for_each(|step| step.add_to(&mut entry));
            entry
        });
        return print(format!("{}\n", Value::from_iter(each)).as_bytes());
    }
    let known = |text: Option<String>| text.unwrap_or(UNKNOWN.to_owned());
    let time = |it: &Change| {
        it.seen_ms.map(|ms| {
            if it.is_exact { date(ms) } else { format!("before {}Z", &date(ms + 1000)[..19]) }
        })
    };
    if decoder.is_some() {
        // Prefer an exact time from the archive. Failing that, use the time that the object
        // records, if any.
        let time = |it: &Change, step: &Step| {
            known(step.author.time.clone().filter(|_| !it.is_exact).or(time(it)))
        };
        let steps =
            || changes.iter().filter_map(|(it, step)| Some((it, step.as_ref()?, kind(it, step))));
        let width = steps().map(|(it, step, _)| time(it, step).len()).max().unwrap_or(0).max(4);
        let rows = steps().map(|(it, step, kind)| {
            format!(
                "{:>10}  {:width$}  {kind:8}  {}",
                it.revision,
                printable(&time(it, step)),
                step.text(&it.key, 14)
            )
        });
        let heads = format!("  REVISION  {:width$}  CHANGE    OBJECT\n", "TIME");
        return print([heads].into_iter().chain(rows).collect::<String>().as_bytes());
    }
    let line = |[revision, time, change, size, lease, key]: [String; 6]| {
        format!("{revision:>10}  {time:27}  {change:7}  {size:>7}  {lease:16}  {key}\n")
    };
    let rows = changes.iter().map(|(it, step)| {
        [
            it.revision.to_string(),
            known(time(it)),
            kind(it, step).to_owned(),
            known((it.version > 0).then(|| size(it.value_bytes as u64))),
            known((it.lease != 0).then(|| format!("{:016x}", it.lease))),
            shown(&it.key),
        ]
    });
    let heads = ["REVISION", "TIME", "CHANGE", "SIZE", "LEASE", "KEY"].map(str::to_owned);
    print([heads].into_iter().chain(rows).map(line).collect::<String>().as_bytes())
}

pub(super) async fn run_diff(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let selection = named::select(shell, matches, Selection::of_prefix).await?;
    let decoder = Decoder::of(matches)?;
    let wants_json = shell.wants_json()?;
    let from = restore_point_of(shell, matches, "from")?
        .ok_or_else(|| Failure::bad_args("diff needs --from"))?;
    let points = [from, restore_point_of(shell, matches, "to")?.unwrap_or(RestorePoint::Latest)];
    let source = Source::open(shell, matches).await?;
    if points.contains(&RestorePoint::Latest) {
        source.check_end(shell, matches, &selection, None).await?;
    }
    // Each key at both restore points.
    let mut keys = BTreeMap::<Bytes, [Option<KeyValue>; 2]>::new();
    for (side, point) in points.into_iter().enumerate() {
        for kv in source.keys(shell, &selection, point).await?.kvs {
            let sides = keys.entry(kv.key.clone()).or_default();
            sides[side] = Some(kv);
        }
    }
    if keys.is_empty() {
        named::check_exists(shell, &source, &selection).await?;
    }
    let different =
        keys.iter().filter(|(_, [before, after])| before != after).map(|(key, sides)| {
            let change = match sides {
                [None, _] => "created",
                [_, None] => "deleted",
                _ => "changed",
            };
            let [old, new] = sides.each_ref().map(|side| side.as_ref().map(|kv| &kv.value[..]));
            let mut step = decoder.map(|it| it.step(key, old, new));
            let [first, last] =
                sides.each_ref().map(|side| side.as_ref().map_or(0, |kv| kv.version));
            if let Some(step) = &mut step
                && last != first + 1
                && (first == 0 || step.author.is_partial)
            {
                // The diff spans several writes, and the object may name only some of their
                // authors. Show none rather than a misleading list.
                step.author = Default::default();
            }
            (change, key, sides.each_ref().map(Option::as_ref), step)
        });
    if wants_json {
        let each = different.map(|(change, key, sides, step)| {
            let [from, to] = sides.map(|side| {
                side.map(
                    |it| json!({"mod_revision": it.mod_revision, "value_bytes": it.value.len()}),
                )
            });
            let mut entry = json!({"change": change, "key": base64(key), "from": from, "to": to});
            step.iter().for_each(|step| step.add_to(&mut entry));
            entry
        });
        return print(format!("{}\n", Value::from_iter(each)).as_bytes());
    }
    let lines = different.map(|(change, key, sides, step)| {
        let [from, to] =
            sides.map(|side| side.map_or(UNKNOWN.to_owned(), |it| size(it.value.len() as u64)));
        match step {
            Some(step) => format!("{change}  {}", step.text(key, 4)),
            None => format!("{change}  {from:>7} → {to:7}  {}\n", shown(key)),
        }
    });
    print(lines.collect::<String>().as_bytes())
}

/// Handles a `get` with `--at` or `--archive`.
pub(super) async fn get(
    shell: &Shell,
    matches: &ArgMatches,
    request: RangeRequest,
) -> Outcome<RangeResponse> {
    let point = match (restore_point_of(shell, matches, "at")?, request.revision) {
        (point, 0) => point.unwrap_or(RestorePoint::Latest),
        (None, revision) => RestorePoint::Revision(revision),
        _ => return Err(Failure::bad_args("use either --at or --rev")),
    };
    let source = Source::open(shell, matches).await?;
    if let Source::Server(client) = &source {
        let request = RangeRequest { revision: source::revision_of(point)?, ..request };
        return client.range(request, shell.limit()).await.map_err(source::explained);
    }
    let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
    let selection = Selection::all_of(range);
    if point == RestorePoint::Latest {
        source.check_end(shell, matches, &selection, None).await?;
    }
    Ok(narrowed(source.keys(shell, &selection, point).await?, &request))
}

/// Applies the filters, sort order and limit of `request` to keys that were read from an archive,
/// as a server would.
fn narrowed(mut response: RangeResponse, request: &RangeRequest) -> RangeResponse {
    let is_within = |value, least, most| value >= least && (most == 0 || value <= most);
    let kvs = &mut response.kvs;
    kvs.retain(|kv| {
        !request.count_only
            && is_within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
            && is_within(
                kv.create_revision,
                request.min_create_revision,
                request.max_create_revision,
            )
    });
    let ascending = |a: &KeyValue, b: &KeyValue| match request.sort_target() {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    kvs.sort_by(|a, b| {
        if request.sort_order() == SortOrder::Descend { ascending(b, a) } else { ascending(a, b) }
    });
    if let Some(limit) = usize::try_from(request.limit).ok().filter(|limit| *limit > 0) {
        response.more = kvs.len() > limit;
        kvs.truncate(limit);
    }
    kvs.iter_mut().filter(|_| request.keys_only).for_each(|kv| kv.value.clear());
    response
}
