//! `history`, `diff`, `get --at`, `du`, `undelete` and `rewind`: find out what has happened to
//! keys, and put them back.

mod backups;
mod decoded;
mod du;
mod named;
mod origin;
mod rewind;
mod source;
mod spill;
mod state;
mod table;
mod target;
mod undelete;
mod undo;
mod writer;

use std::collections::BTreeMap;

use clap::{Arg, ArgMatches, Command};
use mainstay_archive::{Change, RestorePoint, date};
use mainstay_command::KeyRange;
use mainstay_kubernetes::rewind::Versions;
use mainstay_metrics::stats::units::UNKNOWN;
use mainstay_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use mainstay_proto::etcdserverpb::{RangeRequest, RangeResponse};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::text::printable;
use serde_json::{Value, json};

use self::decoded::Step;
pub(super) use self::decoded::{Decoder, with_decoding};
pub(super) use self::du::{definition as du, run as run_du};
pub(super) use self::named::object_key;
pub(super) use self::rewind::{definition as rewind, run as run_rewind};
use self::source::{Selection, Source};
use self::state::{Compare, compare};
pub(super) use self::undelete::{definition as undelete, run as run_undelete};
use super::lossy;
use crate::ctl::archives::{RESTORE_POINT_HELP, restore_point_of};
use crate::ctl::cli::{arguments, command, switch, text};
use crate::ctl::failure::{Failure, Outcome};
use crate::ctl::text::{base64, size};
use crate::ctl::{Shell, print};

fn sources() -> [Arg; 3] {
    [
        text("backup", "read the history from this backup, or this directory of automatic backups")
            .value_name("PATH"),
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
    command.arg(text("at", RESTORE_POINT_HELP)).args(sources())
}

pub(super) fn history() -> Command {
    with_decoding(command("history", "Lists the revisions of a key with time, size and lease"))
        .arg(arguments("key or TYPE/NAME"))
        .arg(switch("prefix", "list the changes of all keys with this prefix"))
        .arg(namespace())
        .arg(text(
            "from",
            "the first revision or time (default: all of the server, or a day of other sources)",
        ))
        .args(sources())
}

pub(super) fn diff() -> Command {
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

fn shown(key: &[u8]) -> String {
    printable(&lossy(key))
}

pub(super) async fn run_history(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let selection = named::select(shell, matches, Selection::of_key).await?;
    let from = restore_point_of(shell, matches, "from")?;
    let decoder = Decoder::of(matches)?;
    let wants_json = shell.wants_json()?;
    let source = Source::open(shell, matches).await?;
    source.check_end(shell, matches, &selection, None).await?;

    let mut history = History { from, decoder, values: BTreeMap::new(), events: Vec::new() };
    let note = |change, kv: &KeyValue| history.note(change, kv);
    let needs_state = decoder.is_some();
    let gaps = source.changes(shell, &selection, from, needs_state, note).await?;
    for gap in gaps {
        eprintln!("Note: {gap}");
    }
    let mut events = history.events;
    if events.is_empty() {
        named::check_exists(shell, &source, &selection).await?;
    }
    events.sort_by_key(|event| event.change.revision);

    let text = if wants_json {
        format!("{}\n", Value::from_iter(events.iter().map(Event::json)))
    } else if decoder.is_some() {
        object_table(&events)
    } else {
        key_table(&events)
    };
    print(text.as_bytes())
}

/// Collects the changes that `history` shows.
struct History {
    from: Option<RestorePoint>,
    decoder: Option<Decoder>,
    /// With `--decode`, each key's previous value, to compare the next one with.
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    events: Vec<Event>,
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
        if !is_too_early {
            let step = self.decoder.map(|decoder| decoder.step(&change.key, old.as_deref(), new));
            self.events.push(Event { change, step });
        }
    }
}

/// One line of `history`.
struct Event {
    change: Change,
    /// `None` without `--decode`.
    step: Option<Step>,
}

impl Event {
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

    fn json(&self) -> Value {
        let change = &self.change;
        let mut entry = json!({
            "revision": change.revision,
            "time": change.seen_ms.map(date),
            "time_is_exact": change.is_exact,
            "change": self.kind(),
            "key": base64(&change.key),
            "version": change.version,
            "value_bytes": change.value_bytes,
            "lease": change.lease,
        });
        if let Some(step) = &self.step {
            step.add_to(&mut entry);
        }
        entry
    }
}

/// Formats the output of `history --decode`.
fn object_table(events: &[Event]) -> String {
    let width = events.iter().map(|event| event.time().len()).fold("TIME".len(), usize::max);
    let mut text = format!("  REVISION  {:width$}  CHANGE    OBJECT\n", "TIME");
    for event in events {
        let Some(step) = &event.step else { continue };
        let revision = event.change.revision;
        let time = printable(&event.time());
        let object = step.text(&event.change.key, /* indent */ 14);
        text += &format!("{revision:>10}  {time:width$}  {:8}  {object}", event.kind());
    }
    text
}

/// Formats the output of `history` without `--decode`.
fn key_table(events: &[Event]) -> String {
    let line = |[revision, time, change, size, lease, key]: [String; 6]| {
        format!("{revision:>10}  {time:27}  {change:7}  {size:>7}  {lease:16}  {key}\n")
    };
    let mut text = line(["REVISION", "TIME", "CHANGE", "SIZE", "LEASE", "KEY"].map(str::to_owned));
    for event in events {
        let change = &event.change;
        text += &line([
            change.revision.to_string(),
            event.time(),
            event.kind().to_owned(),
            if change.version > 0 { size(change.value_bytes as u64) } else { UNKNOWN.to_owned() },
            if change.lease != 0 { format!("{:016x}", change.lease) } else { UNKNOWN.to_owned() },
            shown(&change.key),
        ]);
    }
    text
}

pub(super) async fn run_diff(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let selection = named::select(shell, matches, Selection::of_prefix).await?;
    let decoder = Decoder::of(matches)?;
    let wants_json = shell.wants_json()?;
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

    let lines = found.differences.into_iter().map(Difference);
    let text = if wants_json {
        format!("{}\n", Value::from_iter(lines.map(|line| line.json(decoder))))
    } else {
        lines.map(|line| line.text(decoder)).collect()
    };
    print(text.as_bytes())
}

/// One line of `diff`.
struct Difference(Versions);

impl Difference {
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

    fn json(&self, decoder: Option<Decoder>) -> Value {
        let Versions { key, old, new } = &self.0;
        let facts =
            |kv: &KeyValue| json!({"mod_revision": kv.mod_revision, "value_bytes": kv.value.len()});
        let mut entry = json!({
            "change": self.kind(),
            "key": base64(key),
            "from": old.as_ref().map(facts),
            "to": new.as_ref().map(facts),
        });
        if let Some(decoder) = decoder {
            self.step(decoder).add_to(&mut entry);
        }
        entry
    }

    fn text(&self, decoder: Option<Decoder>) -> String {
        let Versions { key, old, new } = &self.0;
        let kind = self.kind();
        if let Some(decoder) = decoder {
            return format!("{kind}  {}", self.step(decoder).text(key, /* indent */ 4));
        }
        let size_of = |version: &Option<KeyValue>| match version {
            Some(kv) => size(kv.value.len() as u64),
            None => UNKNOWN.to_owned(),
        };
        format!("{kind}  {:>7} → {:7}  {}\n", size_of(old), size_of(new), shown(key))
    }
}

/// Handles a `get` with `--at`, `--backup` or `--archive`.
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
