//! `history`, `diff`, `get --at` and `undelete`: find out what has happened to keys, and put them back.

mod source;
mod undelete;

use std::collections::BTreeMap;

use clap::{Arg, ArgMatches, Command};
use mainstay_archive::{Change, RestorePoint, date};
use mainstay_metrics::stats::units::{UNKNOWN, printable};
use mainstay_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use mainstay_proto::etcdserverpb::{RangeRequest, RangeResponse};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_store::command::KeyRange;
use serde_json::{Value, json};

use self::source::Source;
pub(super) use self::undelete::{definition as undelete, run as run_undelete};
use super::{lossy, range};
use crate::ctl::archives::{RESTORE_POINT_HELP, restore_point_of};
use crate::ctl::cli::{Args, arguments, command, switch, text};
use crate::ctl::failure::{Failure, Outcome};
use crate::ctl::text::{base64, size};
use crate::ctl::{Shell, print};

fn archive() -> Arg {
    text("archive", "read the history from this archive, which also knows times").value_name("URL")
}

/// Adds the flags that choose a restore point and its source.
pub(super) fn with_restore_point(command: Command) -> Command {
    command.arg(text("at", RESTORE_POINT_HELP)).arg(archive())
}

pub(super) fn history() -> Command {
    command("history", "Lists the revisions of a key with time, size and lease")
        .arg(arguments("key"))
        .arg(switch("prefix", "list the changes of all keys with this prefix"))
        .arg(text(
            "from",
            "the first revision or time (default: all of the server, or a day of an archive)",
        ))
        .arg(archive())
}

pub(super) fn diff() -> Command {
    command("diff", "Lists the keys that were created, changed and deleted between two times")
        .arg(arguments("prefix"))
        .arg(text("from", RESTORE_POINT_HELP))
        .arg(text("to", "the second time (default: the latest)"))
        .arg(archive())
}

fn key_range(key: Vec<u8>, is_prefix: bool) -> KeyRange {
    let (key, end) = range(key, None, is_prefix, false);
    KeyRange::from_wire(key.into(), end.into())
}

/// Reads the one argument and `--prefix`.
fn key_range_of(matches: &ArgMatches) -> Outcome<KeyRange> {
    match matches.arguments().as_slice() {
        [key] if !key.is_empty() || matches.flag("prefix") => {
            Ok(key_range(key.clone(), matches.flag("prefix")))
        }
        _ => Err(Failure::bad_args("the command needs one key")),
    }
}

fn shown(key: &[u8]) -> String {
    printable(&lossy(key))
}

pub(super) async fn run_history(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let (range, from, wants_json) =
        (key_range_of(matches)?, restore_point_of(shell, matches, "from")?, shell.wants_json()?);
    let changes = Source::open(shell, matches).await?.changes(shell, &range, from).await?;
    let kind = |change: &Change| match change.version {
        0 => "deleted",
        1 => "created",
        _ => "changed",
    };
    if wants_json {
        let each = changes.iter().map(|it| {
            json!({
                "revision": it.revision, "time": it.seen_ms.map(date), "time_is_exact": it.is_exact,
                "change": kind(it), "key": base64(&it.key),
                "version": it.version, "value_bytes": it.value_bytes, "lease": it.lease,
            })
        });
        return print(format!("{}\n", Value::from_iter(each)).as_bytes());
    }
    let line = |[revision, time, change, size, lease, key]: [String; 6]| {
        format!("{revision:>10}  {time:27}  {change:7}  {size:>7}  {lease:16}  {key}\n")
    };
    let known = |text: Option<String>| text.unwrap_or(UNKNOWN.to_owned());
    let rows = changes.iter().map(|it| {
        [
            it.revision.to_string(),
            known(it.seen_ms.map(|ms| {
                if it.is_exact { date(ms) } else { format!("before {}Z", &date(ms + 1000)[..19]) }
            })),
            kind(it).to_owned(),
            known((it.version > 0).then(|| size(it.value_bytes as u64))),
            known((it.lease != 0).then(|| format!("{:016x}", it.lease))),
            shown(&it.key),
        ]
    });
    let heads = ["REVISION", "TIME", "CHANGE", "SIZE", "LEASE", "KEY"].map(str::to_owned);
    print([heads].into_iter().chain(rows).map(line).collect::<String>().as_bytes())
}

pub(super) async fn run_diff(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let (mut prefixes, wants_json) = (matches.arguments(), shell.wants_json()?);
    let (Some(from), 0 | 1) = (restore_point_of(shell, matches, "from")?, prefixes.len()) else {
        return Err(Failure::bad_args("diff needs --from, and takes at most one prefix"));
    };
    let points = [from, restore_point_of(shell, matches, "to")?.unwrap_or(RestorePoint::Latest)];
    let (source, range) =
        (Source::open(shell, matches).await?, key_range(prefixes.pop().unwrap_or_default(), true));
    // The revision and the size of each key at both restore points.
    let mut keys = BTreeMap::<Vec<u8>, [Option<(i64, u64)>; 2]>::new();
    for (side, point) in points.into_iter().enumerate() {
        for kv in source.keys(shell, &range, point).await?.kvs {
            keys.entry(kv.key.to_vec()).or_default()[side] =
                Some((kv.mod_revision, kv.value.len() as u64));
        }
    }
    let different = keys.iter().filter(|(_, [before, after])| before != after).map(
        |(key, sides)| match sides {
            [None, _] => ("created", key, sides),
            [_, None] => ("deleted", key, sides),
            _ => ("changed", key, sides),
        },
    );
    if wants_json {
        let each = different.map(|(change, key, sides)| {
            let [from, to] =
                sides.map(|side| side.map(|it| json!({"mod_revision": it.0, "value_bytes": it.1})));
            json!({"change": change, "key": base64(key), "from": from, "to": to})
        });
        return print(format!("{}\n", Value::from_iter(each)).as_bytes());
    }
    let lines = different.map(|(change, key, sides)| {
        let [from, to] = sides.map(|side| side.map_or(UNKNOWN.to_owned(), |it| size(it.1)));
        format!("{change}  {from:>7} → {to:7}  {}\n", shown(key))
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
    Ok(narrowed(source.keys(shell, &range, point).await?, &request))
}

/// Applies the filters, the order and the limit of a request, as a server does.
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
