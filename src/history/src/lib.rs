//! `history`, `diff`, `get --at`, `du`, `undelete`, `rewind` and `unprotect-volumes`: find out what
//! has happened to keys, and put them back.
//!
//! These commands are clients. Each reads a `Source`: the server, backups, an archive or an undo
//! file. `state.rs` compares two states through an external sort of digests, so only the keys that
//! differ stay in memory. `diff` prints that comparison.
//!
//! `rewind` and `undelete` each make a draft for one engine (`restore`). It applies the rules of
//! `mainstay-kubernetes`, saves both versions of each key (`undo.rs`), protects the volumes, and
//! then writes each key only if it still has the saved revision.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod backups;
mod decoded;
mod du;
mod named;
mod output;
mod restore;
mod rewind;
mod source;
mod spill;
mod state;
mod undelete;
mod undo;

use std::collections::BTreeMap;

use clap::{Arg, ArgMatches, Command};
use mainstay_archive::{Change, RestorePoint, date};
use mainstay_client::Client;
use mainstay_command::KeyRange;
use mainstay_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use mainstay_proto::etcdserverpb::{RangeRequest, RangeResponse};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_stats::units::UNKNOWN;
use mainstay_types::text::printable;
use serde_json::{Value, json};

pub use self::decoded::{Decoder, with_decoding};
use self::decoded::{Step, is_plain, plain_values};
pub use self::du::{definition as du, run as run_du};
pub use self::named::object_key;
use self::output::{Item, print_items};
pub use self::restore::{run_unprotect, unprotect};
pub use self::rewind::{definition as rewind, run as run_rewind};
use self::source::{Selection, Source};
use self::spill::{Values, scratch_failed};
use self::state::{Compare, Versions, compare};
pub use self::undelete::{definition as undelete, run as run_undelete};
use mainstay_backups::archives::{RESTORE_POINT_HELP, restore_point_of};
use mainstay_shell::cli::{arguments, command, list, switch, text};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::text::{base64, size};
use mainstay_shell::words::lossy;
use mainstay_shell::{Shell, print};

/// The most output of `history --decode`, all of which stays in memory until it is sorted.
const DECODED_BYTES_MAX: usize = 128_000_000;

/// The width of the longest time, such as `before 2026-01-31T03:00:00Z`.
const TIME_CHARS_MAX: usize = 27;

fn sources() -> [Arg; 3] {
    [
        text("backup", "read the history from this backup, or this directory of automatic backups")
            .value_name("PATH"),
        text("archive", "read the history from this archive, which also knows times")
            .value_name("URL"),
        switch("allow-stale", "use the archive even if it lacks the cluster's latest changes"),
    ]
}

pub fn namespace() -> Arg {
    list("namespace", "only these namespaces of Kubernetes and their objects").short('n')
}

/// Adds the flags that choose a restore point and its source.
pub fn with_restore_point(command: Command) -> Command {
    command.arg(text("at", RESTORE_POINT_HELP)).args(sources())
}

pub fn history() -> Command {
    with_decoding(command("history", "Lists the revisions of a key with time, lease and value"))
        .arg(arguments("key or TYPE/NAME"))
        .arg(switch("prefix", "list the changes of all keys with this prefix"))
        .arg(namespace())
        .arg(text(
            "from",
            "the first revision or time (default: all of the server, or a day of other sources)",
        ))
        .args(sources())
}

pub fn diff() -> Command {
    with_decoding(command(
        "diff",
        "Lists the keys that were created, changed and deleted between two times",
    ))
    .arg(arguments("prefix or TYPE/NAME"))
    .arg(namespace())
    .arg(text("from", RESTORE_POINT_HELP))
    .arg(text("to", "the second time (default: the latest, or with --backup, the cluster's state)"))
    .args(sources())
}

/// Calls `each` for every key with this `prefix`, which it reads in pages.
pub async fn each_key(
    shell: &Shell,
    client: &Client,
    prefix: &str,
    each: impl FnMut(KeyValue),
) -> Outcome {
    let selection = Selection::prefix(prefix.as_bytes());
    source::server_values(shell, client, &selection, 0, each).await.map(drop)
}

fn shown(key: &[u8]) -> String {
    printable(&lossy(key))
}

pub async fn run_history(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let selection = named::select(shell, matches, Selection::of_key).await?;
    let from = restore_point_of(shell, matches, "from")?;
    let decoder = Decoder::of(matches)?;
    let wants_json = shell.wants_json();
    let source = Source::open(shell, matches).await?;
    source.check_end(shell, matches, &selection, None).await?;

    let mut history = History { from, decoder, wants_json, ..History::default() };
    let note = |change, kv: &KeyValue| history.note(change, kv);
    let needs_state = decoder.is_some();
    let gaps = source.changes(shell, &selection, from, needs_state, note).await?;
    for gap in gaps {
        eprintln!("Note: {gap}");
    }
    if history.decoded_bytes > DECODED_BYTES_MAX {
        return Err(failed(format!(
            "the decoded history expands to more than {}. Select fewer keys, or a later --from",
            size(DECODED_BYTES_MAX as u64)
        )));
    }
    let mut lines = history.lines;
    if lines.is_empty() {
        named::check_exists(shell, &source, &selection).await?;
    }
    lines.sort_by_key(|line| line.revision);

    if wants_json {
        let values = history.plain_values.finish().map_err(scratch_failed)?;
        print_items(lines.into_iter().map(|line| line.with_value(&values)), /* is_json */ true)
    } else {
        print_table(lines, decoder.is_some())
    }
}

/// Collects the changes that `history` shows.
#[derive(Default)]
struct History {
    from: Option<RestorePoint>,
    decoder: Option<Decoder>,
    wants_json: bool,
    /// With `--decode`, each key's previous value, to compare the next one with.
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    lines: Vec<Line>,
    /// For JSON, the whole values of plain keys, which may not fit into the memory.
    plain_values: Values,
    /// With `--decode`, the size of `lines`. Beyond [`DECODED_BYTES_MAX`], they are incomplete.
    decoded_bytes: usize,
}

impl History {
    fn note(&mut self, change: Change, kv: &KeyValue) {
        let old = self.values.remove(&change.key);
        let new = (change.version > 0).then_some(&kv.value[..]);
        if self.decoder.is_some()
            && let Some(new) = new
        {
            self.values.insert(change.key.clone(), new.to_vec());
        }

        let is_too_early = match self.from {
            Some(RestorePoint::Revision(revision)) => change.revision < revision,
            Some(RestorePoint::Time(time)) => change.seen_ms.is_some_and(|seen| seen < time),
            _ => false,
        };
        if is_too_early || self.decoded_bytes > DECODED_BYTES_MAX {
            return;
        }
        let step = self.decoder.map(|decoder| decoder.step(&change.key, old.as_deref(), new));
        let mut line = Event { change, value: new, step }.line(self.wants_json);
        if self.wants_json && new.is_some_and(|value| is_plain(&kv.key, value)) {
            line.value = Some(self.plain_values.len());
            self.plain_values.push(kv);
        }
        if self.decoder.is_some() {
            self.decoded_bytes += line.time.len() + line.rest.text.len();
        }
        self.lines.push(line);
    }
}

/// A formatted [`Event`], which is much smaller than its decoded values.
struct Line {
    revision: i64,
    time: String,
    /// The columns after the time, or the whole event in JSON.
    rest: Item,
    /// The index in [`History::plain_values`] of the value that the JSON still lacks.
    value: Option<usize>,
}

impl Line {
    fn with_value(mut self, values: &[KeyValue]) -> Item {
        if let Some(at) = self.value {
            let end = self.rest.text.len() - "}".len();
            self.rest.text.insert_str(end, &format!(r#","value":"{}""#, base64(&values[at].value)));
        }
        self.rest
    }
}

/// One change in `history`.
struct Event<'a> {
    change: Change,
    /// `None` for a deletion.
    value: Option<&'a [u8]>,
    /// `None` without `--decode`.
    step: Option<Step>,
}

impl Event<'_> {
    fn line(self, wants_json: bool) -> Line {
        let revision = self.change.revision;
        let time = printable(&self.time());
        let is_refusal = self.step.as_ref().is_some_and(|step| step.is_refusal);
        let text = if wants_json { self.json().to_string() } else { self.columns() };
        Line { revision, time, rest: Item { text, is_refusal }, value: None }
    }

    fn kind(&self) -> &'static str {
        match self.change.version {
            0 => "deleted",
            1 => "created",
            _ if self.step.as_ref().is_some_and(|step| step.begins_deletion) => "deleting",
            _ => "changed",
        }
    }

    /// Prefers an exact time from the archive, then the time that the object records, and then an
    /// upper bound from the archive.
    fn time(&self) -> String {
        let recorded = self.step.as_ref().and_then(|step| step.author.time.clone());
        match (self.change.seen_ms, recorded) {
            (Some(ms), _) if self.change.is_exact => date(ms),
            (_, Some(recorded)) if !self.change.is_exact => recorded,
            // Round up to whole seconds.
            (Some(ms), _) => format!("before {}Z", &date(ms + 1000)[..19]),
            (None, _) => UNKNOWN.to_owned(),
        }
    }

    /// Formats the columns after the time.
    fn columns(&self) -> String {
        let Change { key, version, value_bytes, lease, .. } = &self.change;
        let kind = self.kind();
        if let Some(step) = &self.step {
            return format!("{kind:8}  {}", step.text(key, /* indent */ 14));
        }
        let size = if *version > 0 { size(*value_bytes as u64) } else { UNKNOWN.to_owned() };
        let lease = if *lease != 0 { format!("{lease:016x}") } else { UNKNOWN.to_owned() };
        key_columns([kind, &size, &lease, &(shown(key) + &plain_values(key, None, self.value))])
    }

    fn json(self) -> Value {
        let change = &self.change;
        let entry = json!({
            "revision": change.revision,
            "time": change.seen_ms.map(date),
            "time_is_exact": change.is_exact,
            "change": self.kind(),
            "key": base64(&change.key),
            "version": change.version,
            "value_bytes": change.value_bytes,
            "lease": change.lease,
        });
        match self.step {
            Some(step) => step.add_to(entry),
            None => entry,
        }
    }
}

fn key_columns([change, size, lease, key]: [&str; 4]) -> String {
    format!("{change:7}  {size:>7}  {lease:16}  {key}\n")
}

fn print_table(lines: Vec<Line>, is_decoded: bool) -> Outcome {
    let (width, heading) = if is_decoded {
        // An object may record any text as its time, which must not widen all other lines.
        let widest = lines.iter().map(|line| line.time.len()).fold("TIME".len(), usize::max);
        (widest.min(TIME_CHARS_MAX), "CHANGE    OBJECT\n".to_owned())
    } else {
        (TIME_CHARS_MAX, key_columns(["CHANGE", "SIZE", "LEASE", "KEY  VALUE"]))
    };
    print(format!("  REVISION  {:width$}  {heading}", "TIME").as_bytes())?;
    let rows = lines.into_iter().map(|Line { revision, time, rest, .. }| Item {
        text: format!("{revision:>10}  {time:width$}  {}", rest.text),
        ..rest
    });
    print_items(rows, /* is_json */ false)
}

pub async fn run_diff(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let selection = named::select(shell, matches, Selection::of_prefix).await?;
    let decoder = Decoder::of(matches)?;
    let wants_json = shell.wants_json();
    let from = restore_point_of(shell, matches, "from")?;
    let to = restore_point_of(shell, matches, "to")?;
    let source = Source::open(shell, matches).await?;
    if from.is_none() && !source.is_saved_state() {
        return Err(Failure::bad_args("diff needs --from or --backup"));
    }
    if to.is_none() {
        source.check_end(shell, matches, &selection, None).await?;
    }

    let old = source.state(shell, &selection, from.unwrap_or(RestorePoint::Latest)).await?;
    let new_source = if to.is_none() && source.is_saved_state() {
        &Source::Server(shell.client()?.patient())
    } else {
        &source
    };
    let new = new_source.state(shell, &selection, to.unwrap_or(RestorePoint::Latest)).await?;
    let found = compare(shell, &old, &new, &selection, Compare::Writes).await?;
    if found.differences.is_empty() && found.untouched == 0 {
        named::check_exists(shell, &source, &selection).await?;
    }

    let items = found.differences.into_iter().map(|it| Difference(it).item(decoder, wants_json));
    print_items(items, wants_json)
}

/// One line of `diff`.
struct Difference(Versions);

impl Difference {
    fn item(&self, decoder: Option<Decoder>, wants_json: bool) -> Item {
        let step = decoder.map(|decoder| self.step(decoder));
        let is_refusal = step.as_ref().is_some_and(|step| step.is_refusal);
        let text = if wants_json { self.json(step).to_string() } else { self.text(step) };
        Item { text, is_refusal }
    }

    fn kind(&self) -> &'static str {
        match &self.0 {
            Versions { old: None, .. } => "created",
            Versions { new: None, .. } => "deleted",
            _ => "changed",
        }
    }

    fn step(&self, decoder: Decoder) -> Step {
        let Versions { key, old, new } = &self.0;
        let old_value = old.as_ref().map(|kv| &kv.value[..]);
        let new_value = new.as_ref().map(|kv| &kv.value[..]);
        let mut step = decoder.step(key, old_value, new_value);

        let old_version = old.as_ref().map_or(0, |kv| kv.version);
        let new_version = new.as_ref().map_or(0, |kv| kv.version);
        let is_one_write = new_version == old_version + 1;
        if !is_one_write && (old_version == 0 || step.author.is_partial) {
            // The object may name only some of the authors. Show none rather than a misleading
            // list.
            step.author = Default::default();
        }
        step
    }

    fn json(&self, step: Option<Step>) -> Value {
        let Versions { key, old, new } = &self.0;
        let facts = |kv: &KeyValue| {
            let mut facts = json!({"mod_revision": kv.mod_revision, "value_bytes": kv.value.len()});
            if is_plain(key, &kv.value) {
                facts["value"] = base64(&kv.value).into();
            }
            facts
        };
        let entry = json!({
            "change": self.kind(),
            "key": base64(key),
            "from": old.as_ref().map(facts),
            "to": new.as_ref().map(facts),
        });
        match step {
            Some(step) => step.add_to(entry),
            None => entry,
        }
    }

    fn text(&self, step: Option<Step>) -> String {
        let Versions { key, old, new } = &self.0;
        let kind = self.kind();
        if let Some(step) = step {
            return format!("{kind}  {}", step.text(key, /* indent */ 4));
        }
        let size_of = |version: &Option<KeyValue>| match version {
            Some(kv) => size(kv.value.len() as u64),
            None => UNKNOWN.to_owned(),
        };
        let [old_value, new_value] = [old, new].map(|it| it.as_ref().map(|kv| &kv.value[..]));
        let values = plain_values(key, old_value, new_value);
        format!("{kind}  {:>7} → {:7}  {}{values}\n", size_of(old), size_of(new), shown(key))
    }
}

/// Handles a `get` with `--at`, `--backup` or `--archive`.
pub async fn get(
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

/// Applies the filters, sort order and limit of `request` to keys that were read from a file,
/// as a server would.
fn narrowed(mut response: RangeResponse, request: &RangeRequest) -> RangeResponse {
    // A maximum of 0 means that there is none.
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
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    response
}
