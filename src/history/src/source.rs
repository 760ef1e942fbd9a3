//! Reads the history of keys: from the revisions that the server has not compacted, from backups,
//! from an archive, or from the undo file of a rewind. Only an archive and a directory of backups
//! know times.
//!
//! Since the archiver may have died, a command whose result depends on the end of an archive first
//! calls [`Source::check_end`].

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use clap::ArgMatches;
use mainstay_archive::{Archive, Change, LogEnd, RestorePoint, compact_revision, date, millis};
use mainstay_backups::archives;
use mainstay_client::{self as client, Client, Rejection, WatchSpec};
use mainstay_command::KeyRange;
use mainstay_kubernetes::{DEFAULT_ROOT, ObjectKey, root_of};
use mainstay_proto::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, StatusRequest, WatchResponse,
};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_runtime::{Instant, timeout};
use mainstay_shell::Shell;
use mainstay_shell::cli::Args;
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::words::range;

use super::backups::Backups;
use super::state::{Data, State};
use super::undo::{Undo, is_undo_file};

/// The number of keys in the first page of a range. Later pages are sized to hold about
/// `PAGE_BYTES`.
const FIRST_PAGE_KEYS: usize = 50;
const PAGE_BYTES: usize = 4 << 20;

/// The most keys in a page, without their values and with them.
const PAGE_KEYS_MAX: usize = 5000;
const PAGE_VALUES_MAX: usize = 500;

/// The time between two lines about the progress of a long search.
const NOTE_INTERVAL: Duration = Duration::from_secs(3);

/// How far back a search in an archive or a directory goes, unless the user says otherwise.
const LOOK_BACK: Duration = Duration::from_secs(86_400);

/// How often an idle watch on the server's history requests a progress notification, to find out
/// whether it has caught up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// A search of the server's history fails if its watch receives nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The revision of a store's first write. An empty store has revision 1.
const FIRST_WRITE_REVISION: i64 = 2;

/// The width of a progress bar, in characters.
const BAR_WIDTH: usize = 40;

const OLDER_SOURCES: &str = "For older states, add --backup=PATH or --archive=URL";

/// The keys that a command looks at.
pub(super) struct Selection {
    pub range: KeyRange,
    /// Unless it is empty, narrows `range` to these Namespace objects and the objects in them.
    pub namespaces: BTreeSet<String>,
}

/// Returns the values of `--namespace`.
pub(super) fn namespaces_of(matches: &ArgMatches) -> Outcome<BTreeSet<String>> {
    let names = matches.get_many::<String>("namespace").unwrap_or_default();
    let names: BTreeSet<String> = names.cloned().collect();
    if names.iter().any(|name| name.is_empty() || name.contains(['/', ' '])) {
        return Err(Failure::bad_args("--namespace needs the name of a namespace"));
    }
    Ok(names)
}

impl Selection {
    pub(crate) fn all_of(range: KeyRange) -> Self {
        Self { range, namespaces: BTreeSet::new() }
    }

    pub(crate) fn one(key: impl Into<Bytes>) -> Self {
        Self::all_of(KeyRange::One(key.into()))
    }

    /// Splits the selection into one for each of its namespaces.
    pub(crate) fn parts(&self) -> Vec<Self> {
        if self.namespaces.is_empty() {
            return vec![Self::all_of(self.range.clone())];
        }
        let part =
            |name: &String| Self { range: self.range.clone(), namespaces: [name.clone()].into() };
        self.namespaces.iter().map(part).collect()
    }

    pub(crate) fn prefix(prefix: &[u8]) -> Self {
        let (key, end) =
            range(prefix.to_vec(), None, /* prefix */ true, /* from_key */ false);
        Self::all_of(KeyRange::from_wire(key.into(), end.into()))
    }

    /// Selects `first`, `last` and the keys between them.
    pub(crate) fn from_to(first: &[u8], last: &[u8]) -> Self {
        let end = [last, b"\0"].concat();
        Self::all_of(KeyRange::from_wire(Bytes::copy_from_slice(first), end.into()))
    }

    /// Selects the Namespace object with this key, and the objects in it.
    pub(crate) fn namespace_at(key: &ObjectKey<'_>) -> Self {
        Self { namespaces: [key.name.to_owned()].into(), ..Self::prefix(key.root.as_bytes()) }
    }

    /// Builds a selection from `--namespace` and the optional argument, which is a key prefix.
    pub(crate) fn of_prefix(matches: &ArgMatches) -> Outcome<Self> {
        let namespaces = namespaces_of(matches)?;
        match matches.arguments().as_slice() {
            [] if !namespaces.is_empty() => {
                Ok(Self { namespaces, ..Self::prefix(DEFAULT_ROOT.as_bytes()) })
            }
            [] => Ok(Self::prefix(&[])),
            // The argument is the API server's `--etcd-prefix`, such as `/registry`. Append the
            // trailing slash that it lacks.
            [root] if !namespaces.is_empty() && root_of(root).is_none() => {
                Ok(Self { namespaces, ..Self::prefix(&[&root[..], b"/"].concat()) })
            }
            [prefix] => Ok(Self { namespaces, ..Self::prefix(prefix) }),
            _ => Err(Failure::bad_args("the command takes at most one prefix")),
        }
    }

    /// Builds a selection from the argument: a single key, or a prefix if `--prefix` or
    /// `--namespace` is given.
    pub(crate) fn of_key(matches: &ArgMatches) -> Outcome<Self> {
        match matches.arguments().as_slice() {
            _ if matches.contains_id("namespace") => Self::of_prefix(matches),
            [prefix] if matches.flag("prefix") => Ok(Self::prefix(prefix)),
            [key] if !key.is_empty() => Ok(Self::one(key.clone())),
            _ => Err(Failure::bad_args("the command needs one key")),
        }
    }

    /// Returns `true` if the range is exactly one of the prefixes `roots`.
    pub(crate) fn spans_one_of(&self, roots: &BTreeSet<String>) -> bool {
        roots.iter().any(|root| self.range == Self::prefix(root.as_bytes()).range)
    }

    /// Returns the start of the range, which the user is allowed to read.
    pub(crate) fn first_key(&self) -> Bytes {
        let (key, _) = self.range.to_wire();
        key
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        let home = || ObjectKey::parse(key)?.home();
        self.range.contains(key)
            && (self.namespaces.is_empty() || home().is_some_and(|it| self.namespaces.contains(it)))
    }
}

/// Where the history comes from.
pub(super) enum Source {
    Server(Client),
    Archive(Archive),
    Backups(Backups),
    Undo(Undo),
}

impl Source {
    /// Opens what `--archive` or `--backup` names, or else the server.
    pub(crate) async fn open(shell: &Shell, matches: &ArgMatches) -> Outcome<Self> {
        let flag = |name| matches.try_get_one::<String>(name).ok().flatten();
        Ok(match (flag("archive"), flag("backup").map(Path::new)) {
            (None, None) => Self::Server(shell.client()?.patient()),
            (Some(url), None) => Self::Archive(archives::open(shell, url, true).await?),
            (None, Some(path)) if is_undo_file(path) => Self::Undo(Undo::open(path)?),
            (None, Some(path)) => Self::Backups(Backups::open(shell, path).await?),
            (Some(_), Some(_)) => {
                return Err(Failure::bad_args("use either --archive or --backup"));
            }
        })
    }

    /// Returns `true` if the source ends at some time in the past, and does not follow the cluster.
    pub(crate) fn is_saved_state(&self) -> bool {
        matches!(self, Self::Backups(_) | Self::Undo(_))
    }

    /// Fails if the source is an archive that may lack the cluster's latest changes, so that no
    /// script mistakes a stale result for a current one. Waits briefly for changes that are still
    /// being archived.
    ///
    /// If `client` is given, the cluster must respond. With `None`, an unreachable cluster is
    /// tolerated as long as the archive is recent.
    pub(crate) async fn check_end(
        &self,
        shell: &Shell,
        matches: &ArgMatches,
        selection: &Selection,
        client: Option<&Client>,
    ) -> Outcome {
        let Self::Archive(archive) = self else { return Ok(()) };
        let ending = |end: LogEnd| {
            format!("ends with revision {} at {}", end.revision, date(end.complete_ms))
        };
        // NB: Read the archive's end before asking the cluster. Then a lower revision in the
        // cluster means that it was rolled back, not that the archive advanced in between.
        let end = archive.end().await.map_err(failed)?;
        if matches.flag("allow-stale") {
            eprintln!("Note: the archive {}", ending(end));
            return Ok(());
        }

        let key = selection.first_key();
        let cluster = match client {
            Some(client) => Ok(archives::present(shell, client, key).await?),
            None => {
                let ask = async { archives::present(shell, &shell.client()?, key).await };
                timeout(&shell.runtime, shell.globals.dial_timeout, ask)
                    .await
                    .unwrap_or_else(|_| Err(failed("no response")))
            }
        };

        let doubt = match cluster {
            Ok(header) => {
                let staleness = archive.staleness(&shell.runtime, end.revision, &header).await;
                let Some(staleness) = staleness.map_err(failed)? else { return Ok(()) };
                staleness.to_string()
            }
            Err(failure) => {
                let doubt = format!("the cluster cannot be asked ({})", failure.text);
                if archive.is_recent(end.complete_ms, shell.runtime.wall()) {
                    eprintln!("Note: the archive {}, and {doubt}", ending(end));
                    return Ok(());
                }
                doubt
            }
        };
        Err(failed(format!(
            "the archive may lack the latest changes: it {}, and {doubt}. To use it as it is, add \
             --allow-stale",
            ending(archive.end().await.map_err(failed)?)
        )))
    }

    /// Returns the source's state at a restore point. A server is only asked about the first key of
    /// `selection`, which the user is allowed to read.
    pub(crate) async fn state(
        &self,
        shell: &Shell,
        selection: &Selection,
        point: RestorePoint,
    ) -> Outcome<State> {
        let revision_or = |last| match point {
            RestorePoint::Revision(revision) => revision,
            _ => last,
        };
        Ok(match self {
            Self::Server(client) => {
                let request = RangeRequest {
                    key: selection.first_key(),
                    revision: revision_of(point)?,
                    count_only: true,
                    ..RangeRequest::default()
                };
                let response = client.range(request, shell.limit()).await.map_err(explained)?;
                let ResponseHeader { revision, cluster_id, .. } =
                    response.header.unwrap_or_default();
                let data = Data::Server(client.clone());
                State { revision: revision_or(revision), cluster_id, data }
            }
            Self::Archive(archive) => {
                let state = archives::state(shell, archive, point).await?;
                let cluster_id = archive.cluster_id().unwrap_or(0);
                State { revision: state.revision, cluster_id, data: Data::Archive(state.into()) }
            }
            Self::Backups(backups) => {
                let backup = backups.at(point)?;
                let revision = revision_or(backup.revision);
                State { revision, cluster_id: 0, data: Data::Backup(backup) }
            }
            Self::Undo(undo) => undo.state(point)?,
        })
    }

    /// Returns the selected keys at a restore point. The header has the revision of that restore
    /// point.
    pub(crate) async fn keys(
        &self,
        shell: &Shell,
        selection: &Selection,
        point: RestorePoint,
    ) -> Outcome<RangeResponse> {
        let state = self.state(shell, selection, point).await?;
        let kvs = state.keys(shell, selection).await?;
        let State { revision, cluster_id, .. } = state;
        let header = ResponseHeader { cluster_id, revision, ..ResponseHeader::default() };
        Ok(RangeResponse {
            header: Some(header),
            count: kvs.len().try_into().unwrap_or(i64::MAX),
            kvs,
            more: false,
        })
    }

    /// Calls `each` with the changes of the selected keys from `from` on, and with their values.
    /// The changes of one key come oldest first. Each key's last version before `from` is included
    /// if `needs_state` is set, and may be included otherwise.
    ///
    /// Returns a message for each part of the history that was not available.
    pub(crate) async fn changes(
        &self,
        shell: &Shell,
        selection: &Selection,
        from: Option<RestorePoint>,
        needs_state: bool,
        mut each: impl FnMut(Change, &KeyValue),
    ) -> Outcome<Vec<String>> {
        let recently = RestorePoint::Time(millis(shell.runtime.wall().saturating_sub(LOOK_BACK)));
        let start = from.unwrap_or(recently);
        match self {
            Self::Server(client) => {
                let from = from.map_or(Ok(1), revision_of)?;
                server_changes(shell, client, selection, from, needs_state, each).await
            }
            Self::Archive(archive) => {
                let is_selected = |key: &[u8]| selection.contains(key);
                let found = archive.history(start, is_selected, &archives::scratch(), each).await;
                let gaps = found.map_err(failed)?;
                archives::warn_of_problems(archive);
                Ok(gaps)
            }
            Self::Backups(backups) => backups.changes(shell, selection, start, each),
            Self::Undo(undo) => {
                for kv in undo.versions().into_iter().filter(|kv| selection.contains(&kv.key)) {
                    each(Change::new(kv.mod_revision, kv, None), kv);
                }
                Ok(Vec::new())
            }
        }
    }
}

/// Converts a restore point to the `revision` of a request, where 0 means the latest. Fails for a
/// time, because the server stores no timestamps.
pub(super) fn revision_of(point: RestorePoint) -> Outcome<i64> {
    match point {
        RestorePoint::Latest => Ok(0),
        RestorePoint::Revision(revision) => Ok(revision),
        RestorePoint::Time(_) => Err(Failure::bad_args(
            "the server knows no times: name a revision, or add --backup=DIRECTORY or \
             --archive=URL",
        )),
    }
}

/// Converts a client error, and suggests other sources if the revision was compacted.
pub(super) fn explained(error: client::Error) -> Failure {
    match error.rejection() {
        Some(Rejection::Compacted) => Failure::compacted(format!("{error}. {OLDER_SOURCES}")),
        _ => error.into(),
    }
}

/// Reports the progress of long work on standard error.
pub(super) struct Meter<'a> {
    shell: &'a Shell,
    last: Instant,
}

impl<'a> Meter<'a> {
    pub(crate) fn new(shell: &'a Shell) -> Self {
        Self { shell, last: shell.runtime.now() }
    }

    /// Draws a progress bar, and erases it when `done` reaches `total`. If standard error is not a
    /// terminal, prints an occasional line instead.
    pub(crate) fn bar(&mut self, done: usize, total: usize) {
        if !std::io::stderr().is_terminal() {
            self.note(|| format!("{done} of {total}"));
        } else if done < total {
            eprint!("[{:BAR_WIDTH$}] {done} of {total}\r", "#".repeat(done * BAR_WIDTH / total));
        } else {
            eprint!("\x1b[K");
        }
    }

    /// Prints a progress line, at most once per `NOTE_INTERVAL`.
    pub(crate) fn note(&mut self, text: impl FnOnce() -> String) {
        if self.shell.runtime.now() - self.last >= NOTE_INTERVAL {
            self.last = self.shell.runtime.now();
            eprintln!("… {}", text());
        }
    }
}

/// Reads the selected keys from the server page by page, and calls `each` for every key. A
/// `revision` of 0 means the latest. Returns a header with the revision that was read.
pub(super) async fn server_pages(
    shell: &Shell,
    client: &Client,
    selection: &Selection,
    revision: i64,
    keys_only: bool,
    mut each: impl FnMut(KeyValue),
) -> Outcome<ResponseHeader> {
    let (key, range_end) = selection.range.to_wire();
    let mut request =
        RangeRequest { key, range_end, revision, keys_only, ..RangeRequest::default() };
    let mut meter = Meter::new(shell);
    let mut limit = FIRST_PAGE_KEYS;
    let limit_max = if keys_only { PAGE_KEYS_MAX } else { PAGE_VALUES_MAX };
    loop {
        request.limit = limit.try_into().unwrap_or(1);
        let page = client.range(request.clone(), shell.limit()).await.map_err(explained)?;
        let header = page.header.unwrap_or_default();
        if request.revision == 0 {
            request.revision = header.revision;
        }
        // Aim for `PAGE_BYTES`, but at most double the limit, because the next values may be
        // larger.
        let bytes: usize = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        limit = (limit * PAGE_BYTES / bytes.max(1)).clamp(1, (2 * limit).min(limit_max));

        let next = match page.kvs.last() {
            Some(last) if page.more => Some([&last.key[..], b"\0"].concat()),
            _ => None,
        };
        page.kvs.into_iter().filter(|kv| selection.contains(&kv.key)).for_each(&mut each);
        let Some(next) = next else {
            return Ok(ResponseHeader { revision: request.revision, ..header });
        };
        request.key = next.into();
        meter.note(|| format!("{} keys are left to read", page.count));
    }
}

/// Like [`server_pages`], but always fetches the values. If a namespace is selected, it avoids
/// downloading the values of other namespaces.
pub(super) async fn server_values(
    shell: &Shell,
    client: &Client,
    selection: &Selection,
    revision: i64,
    mut each: impl FnMut(KeyValue),
) -> Outcome<ResponseHeader> {
    if selection.namespaces.is_empty() {
        return server_pages(shell, client, selection, revision, /* keys_only */ false, each).await;
    }

    // First list only the keys, to find the span of the namespace within each resource type.
    let mut spans = Vec::<Span>::new();
    let parent = |key: &[u8]| key.rsplitn(2, |byte| *byte == b'/').nth(1).map(<[u8]>::to_vec);
    let note = |kv: KeyValue| match spans.last_mut() {
        Some(span) if parent(&span.first) == parent(&kv.key) => span.last = kv.key.to_vec(),
        _ => spans.push(Span { first: kv.key.to_vec(), last: kv.key.to_vec() }),
    };
    let header =
        server_pages(shell, client, selection, revision, /* keys_only */ true, note).await?;

    let revision = header.revision;
    for Span { first, last } in spans {
        let namespaces = selection.namespaces.clone();
        let span = Selection { namespaces, ..Selection::from_to(&first, &last) };
        server_pages(shell, client, &span, revision, /* keys_only */ false, &mut each).await?;
    }
    Ok(header)
}

/// A range of keys that includes both ends.
struct Span {
    first: Vec<u8>,
    last: Vec<u8>,
}

/// Implements `Source::changes` for a server: replays its history with a watch, from revision
/// `from` up to the current one.
///
/// If `needs_state` is set, or if the replay must start late because `from` is compacted, `each`
/// first gets the version that each key had before the replay.
///
/// Returns warnings for the user: one if `from` is compacted, and otherwise none.
async fn server_changes(
    shell: &Shell,
    client: &Client,
    selection: &Selection,
    from: i64,
    needs_state: bool,
    mut each: impl FnMut(Change, &KeyValue),
) -> Outcome<Vec<String>> {
    let compacted = compact_revision(client, selection.first_key(), 0).await.map_err(failed)?;
    let status = client.status(StatusRequest {}, shell.limit()).await.unwrap_or_default();
    let last = archives::present(shell, client, selection.first_key()).await?.revision;
    // Start at the oldest requested revision that still exists.
    let first = from.max(compacted).max(FIRST_WRITE_REVISION);
    let has_gap = from < compacted;

    if (has_gap || needs_state) && first <= last {
        // The state before the replay is at `first - 1`. If that is compacted, read the state at
        // the compact revision, and skip the changes of that revision, which the replay delivers.
        let state_revision = (first - 1).max(compacted);
        let report_if_older = |kv: KeyValue| {
            if kv.mod_revision < first {
                each(Change::new(kv.mod_revision, &kv, None), &kv)
            }
        };
        server_values(shell, client, selection, state_revision, report_if_older).await?;
    }

    // A compaction may have removed the deletions of its own revision. If that is the last one,
    // there may be no event to wait for, and only a progress notification can end the replay.
    let may_lack_last_event = compacted == last;
    let trusts_progress = has_ordered_progress(&status.version) || may_lack_last_event;
    replay(shell, client, selection, first..=last, trusts_progress, each).await?;

    if !has_gap {
        return Ok(Vec::new());
    }
    Ok(vec![format!(
        "the server has compacted its history before revision {compacted}. {OLDER_SOURCES}"
    )])
}

/// Returns `false` for etcd before 3.5.13, which can send a progress notification ahead of older
/// events. That would end a search early.
fn has_ordered_progress(version: &str) -> bool {
    let numbers: Vec<u32> = version.split('.').filter_map(|part| part.parse().ok()).collect();
    numbers.is_empty() || numbers >= vec![3, 5, 13]
}

/// Watches from the start of `revisions` until it has reached their end, and calls `each` for the
/// changes of the selected keys.
///
/// Unless it `trusts_progress` notifications, it watches all keys. Then every revision has an
/// event, so the events alone show the progress.
async fn replay(
    shell: &Shell,
    client: &Client,
    selection: &Selection,
    revisions: RangeInclusive<i64>,
    trusts_progress: bool,
    mut each: impl FnMut(Change, &KeyValue),
) -> Outcome {
    let (first, last) = revisions.into_inner();
    let (key, range_end) =
        if trusts_progress { selection.range.to_wire() } else { KeyRange::all().to_wire() };
    let mut meter = Meter::new(shell);
    let mut watch =
        client.watch(WatchSpec { key, range_end, revision: first, ..WatchSpec::default() });

    let mut reached = first - 1;
    // The first wait includes connecting.
    let mut patience = shell.globals.command_timeout;
    while reached < last {
        // Wait for the next response, and request a progress notification whenever it is late.
        let next_response = async {
            loop {
                let waited = timeout(&shell.runtime, patience, watch.next()).await;
                patience = PROGRESS_INTERVAL;
                match waited {
                    Ok(response) => return response,
                    Err(_) if trusts_progress => watch.request_progress().await,
                    Err(_) => {}
                }
            }
        };
        let response = client
            .unless_silent(SILENCE_MAX, next_response)
            .await
            .map_err(|_| failed("the server does not send its history"))??;
        if response.canceled {
            return Err(cancellation(&response));
        }

        let is_progress_notification = response.events.is_empty() && !response.created;
        if is_progress_notification {
            reached = response.header.unwrap_or_default().revision;
        }
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            if selection.contains(&kv.key) {
                each(Change::new(kv.mod_revision, kv, None), kv);
            }
            reached = kv.mod_revision;
        }
        meter.note(|| format!("reading the history at revision {reached} of {last}"));
    }
    Ok(())
}

fn cancellation(response: &WatchResponse) -> Failure {
    if response.compact_revision > 0 {
        Failure::compacted(
            "the server has ended the search: it has compacted its history meanwhile",
        )
    } else {
        failed(format!("the server has ended the search: {}", response.cancel_reason))
    }
}
