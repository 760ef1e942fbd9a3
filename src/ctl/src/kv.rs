//! `get`, `put`, `del` and `compaction`. `txn` uses the same functions to make requests.

use std::io::Read;
use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use mainstay_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
};
use mainstay_shell::cli::{Args, arguments, command, integer, switch, text};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::printer::Format;
use mainstay_shell::printer::kv::ValuesOnly;
use mainstay_shell::text::quote;
use mainstay_shell::words::{decimal, hex_lease, range};
use mainstay_shell::{Shell, print};

pub fn get() -> Command {
    command("get", "Gets the key or a range of keys")
        .arg(arguments("key [range_end]"))
        .arg(text("consistency", "Linearizable(l) or Serializable(s)").default_value("l"))
        .arg(text("order", "Order of results; ASCEND or DESCEND (ASCEND by default)"))
        .arg(text("sort-by", "Sort target; CREATE, KEY, MODIFY, VALUE, or VERSION"))
        .arg(integer("limit", "Maximum number of results").default_value("0"))
        .arg(switch("prefix", "Get keys with matching prefix"))
        .arg(switch("from-key", "Get keys that are not below the given key, byte by byte"))
        .arg(integer("rev", "Specify the kv revision").default_value("0"))
        .arg(switch("keys-only", "Get only the keys"))
        .arg(switch("count-only", "Get only the count"))
        .arg(switch("print-value-only", "Only write values in the \"simple\" output format"))
        .arg(integer("min-create-rev", "Minimum create revision").default_value("0"))
        .arg(integer("max-create-rev", "Maximum create revision").default_value("0"))
        .arg(integer("min-mod-rev", "Minimum modification revision").default_value("0"))
        .arg(integer("max-mod-rev", "Maximum modification revision").default_value("0"))
        .arg(switch("stream", "Read in pieces, by the streaming call"))
}

pub fn put() -> Command {
    command("put", "Puts the given key into the store")
        .arg(arguments("key [value, or else stdin]"))
        .arg(text("lease", "lease ID (in hexadecimal) to attach to the key").default_value("0"))
        .arg(switch("prev-kv", "return the previous key-value pair before modification"))
        .arg(switch("ignore-value", "updates the key using its current value"))
        .arg(switch("ignore-lease", "updates the key using its current lease"))
}

pub fn del() -> Command {
    command("del", "Removes the specified key or range of keys [key, range_end)")
        .arg(arguments("key [range_end]"))
        .arg(switch("prefix", "delete keys with matching prefix"))
        .arg(switch("from-key", "delete all keys from the given key on, in byte order"))
        .arg(switch("prev-kv", "return deleted key-value pairs"))
        .arg(switch("range", "delete a range without a warning and without a pause of two seconds"))
}

pub fn compaction() -> Command {
    command("compaction", "Compacts the event history")
        .arg(arguments("revision"))
        .arg(switch("physical", "wait until the old revisions are gone from the store"))
}

const EITHER: &str = "`--prefix` and `--from-key` cannot be set at the same time, choose one";
const ONE_ARGUMENT: &str =
    "too many arguments, only accept one argument when `--prefix` or `--from-key` is set";

pub(super) fn range_request(matches: &ArgMatches) -> Outcome<RangeRequest> {
    let mut args = matches.arguments().into_iter();
    let Some(key) = args.next() else {
        return Err(Failure::bad_args(
            "get command needs one argument as key and an optional argument as range_end",
        ));
    };
    let prefix = matches.flag("prefix");
    let from_key = matches.flag("from-key");
    if prefix && from_key {
        return Err(Failure::bad_args(EITHER));
    }
    if matches.flag("keys-only") && matches.flag("count-only") {
        return Err(Failure::bad_args(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }
    let serializable = match matches.string("consistency") {
        "l" => false,
        "s" => true,
        other => {
            let quoted = quote(other.as_bytes());
            return Err(bad_feature(format!("unknown consistency flag {quoted}")));
        }
    };
    let end = args.next();
    if end.is_some() && (prefix || from_key) {
        return Err(Failure::bad_args(ONE_ARGUMENT));
    }
    let (order, target) = sorting(matches)?;
    check_bounds("CreateRev", matches.number("min-create-rev"), matches.number("max-create-rev"))?;
    check_bounds("ModRev", matches.number("min-mod-rev"), matches.number("max-mod-rev"))?;

    let (key, range_end) = range(key, end, prefix, from_key);
    Ok(RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        limit: matches.number("limit"),
        revision: matches.number("rev").max(0),
        sort_order: order.into(),
        sort_target: target.into(),
        serializable,
        keys_only: matches.flag("keys-only"),
        count_only: matches.flag("count-only"),
        min_mod_revision: matches.number("min-mod-rev"),
        max_mod_revision: matches.number("max-mod-rev"),
        min_create_revision: matches.number("min-create-rev"),
        max_create_revision: matches.number("max-create-rev"),
    })
}

/// Parses `--order` and `--sort-by`.
fn sorting(matches: &ArgMatches) -> Outcome<(SortOrder, SortTarget)> {
    let order = match matches.string("order").to_ascii_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(bad_feature(format!("bad sort order {}", matches.string("order")))),
    };
    let target = match matches.string("sort-by").to_ascii_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(bad_feature(format!("bad sort target {}", matches.string("sort-by")))),
    };
    // Ascending by key is the server's natural order, so do not ask it to sort.
    let is_natural = target == SortTarget::Key && order == SortOrder::Ascend;
    Ok((if is_natural { SortOrder::None } else { order }, target))
}

/// Rejects a filter whose bounds are both set and in the wrong order.
fn check_bounds(what: &str, least: i64, most: i64) -> Outcome {
    if least > 0 && most > 0 && least > most {
        return Err(bad_feature(format!("getMin{what}(={least}) > getMax{what}(={most})")));
    }
    Ok(())
}

fn bad_feature(text: String) -> Failure {
    Failure::new(exit::BAD_FEATURE, text)
}

/// Makes a write request from the flags and arguments. If there is no value, it reads `stdin` until
/// its end.
pub(super) fn put_request(matches: &ArgMatches, stdin: &mut dyn Read) -> Outcome<PutRequest> {
    const NEEDS: &str = "put command needs 1 argument and input from stdin or 2 arguments";
    let mut args = matches.arguments().into_iter();
    let Some(key) = args.next() else { return Err(Failure::bad_args(NEEDS)) };
    let value = args.next();
    let ignore_value = matches.flag("ignore-value");
    if ignore_value && value.is_some() {
        return Err(Failure::bad_args(
            "put command needs only 1 argument when 'ignore-value' is set",
        ));
    }
    let value = match value {
        _ if ignore_value => Vec::new(),
        Some(value) => value,
        None => {
            let mut value = Vec::new();
            stdin.read_to_end(&mut value).map_err(|_| Failure::bad_args(NEEDS))?;
            if value.is_empty() {
                return Err(Failure::bad_args(NEEDS));
            }
            value
        }
    };
    let lease = hex_lease(matches.string("lease").as_bytes()).map_err(|error| {
        Failure::bad_args(format!("bad lease ID ({error}), expecting ID in Hex"))
    })?;
    Ok(PutRequest {
        key: key.into(),
        value: value.into(),
        lease,
        prev_kv: matches.flag("prev-kv"),
        ignore_value,
        ignore_lease: matches.flag("ignore-lease"),
    })
}

pub(super) fn delete_request(matches: &ArgMatches) -> Outcome<DeleteRangeRequest> {
    let mut args = matches.arguments();
    if args.is_empty() || args.len() > 2 {
        return Err(Failure::bad_args(
            "del command needs one argument as key and an optional argument as range_end",
        ));
    }
    let prefix = matches.flag("prefix");
    let from_key = matches.flag("from-key");
    if prefix && from_key {
        return Err(Failure::bad_args(EITHER));
    }
    let end = if args.len() == 2 { args.pop() } else { None };
    if end.is_some() && (prefix || from_key) {
        return Err(Failure::bad_args(ONE_ARGUMENT));
    }
    let (key, range_end) = range(args.remove(0), end, prefix, from_key);
    Ok(DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: matches.flag("prev-kv"),
    })
}

pub async fn run_get(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let mut request = range_request(matches)?;
    let decoder = mainstay_history::Decoder::of(matches)?;
    if decoder.is_some()
        && ["keys-only", "count-only", "print-value-only"].iter().any(|it| matches.flag(it))
    {
        return Err(Failure::bad_args(
            "--decode cannot be used with --keys-only, --count-only or --print-value-only",
        ));
    }

    let has_namespace = matches.contains_id("namespace");
    let object = if has_namespace || decoder.is_some() {
        mainstay_history::object_key(shell, matches).await?
    } else {
        None
    };
    match &object {
        Some(key) => request.key = key.clone().into(),
        None if has_namespace => return Err(Failure::bad_args("--namespace needs one TYPE/NAME")),
        None => {}
    }

    let client = shell.client()?;
    let is_historic = ["at", "archive", "backup"].into_iter().any(|id| matches.contains_id(id));
    let response = if is_historic {
        mainstay_history::get(shell, matches, request).await?
    } else if matches.flag("stream") {
        client.range_stream(request, shell.limit()).await?
    } else {
        client.range(request, shell.limit()).await?
    };
    if let Some(key) = object
        && response.count == 0
    {
        return Err(mainstay_shell::failure::failed(format!("the object {key} does not exist")));
    }

    match decoder {
        Some(decoder) => decoder.print_values(shell, &response.kvs),
        None => print_range(shell, matches, response),
    }
}

fn print_range(shell: &Shell, matches: &ArgMatches, response: RangeResponse) -> Outcome {
    // As in etcdctl, check these two flags against the output format only after sending the
    // request.
    if matches.flag("count-only") && shell.style.format != Format::Fields {
        return Err(Failure::bad_args("--count-only is only for `--write-out=fields`"));
    }
    if matches.flag("print-value-only") {
        if !shell.is_simple() {
            return Err(Failure::bad_args("print-value-only is only for `--write-out=simple`"));
        }
        return shell.print(&ValuesOnly(response));
    }
    shell.print(&response)
}

pub async fn run_put(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let request = put_request(matches, &mut std::io::stdin().lock())?;
    let response = shell.client()?.put(request, shell.limit()).await?;
    shell.print(&response)
}

/// How long `del` pauses before deleting a range, so that the user can interrupt it.
const RANGE_PAUSE: Duration = Duration::from_secs(2);

pub async fn run_del(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let request = delete_request(matches)?;
    if let [from, to] = matches.arguments().as_slice()
        && !matches.flag("range")
    {
        eprintln!(
            "Warning: Keys between {} and {} will be deleted. Please interrupt the command within \
             next 2 seconds to cancel. You can provide `--range` flag to avoid the warning.",
            quote(from),
            quote(to)
        );
        shell.runtime.sleep(RANGE_PAUSE).await;
    }
    let response = shell.client()?.delete_range(request, shell.limit()).await?;
    shell.print(&response)
}

pub async fn run_compaction(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let args = matches.arguments();
    let [revision] = args.as_slice() else {
        return Err(Failure::bad_args("compaction command needs 1 argument"));
    };
    let revision = decimal(revision).map_err(|error| Failure::new(exit::ERROR, error))?;
    let request = CompactionRequest { revision, physical: matches.flag("physical") };
    shell.client()?.compact(request, shell.limit()).await?;
    print(format!("compacted revision {revision}\n").as_bytes())
}
