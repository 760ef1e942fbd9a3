//! Reads the history of keys, from an archive or from the revisions that the server has not compacted. Only an archive knows times.

use std::time::Duration;

use clap::ArgMatches;
use mainstay_archive::{Archive, Change, RestorePoint, compact_revision, millis};
use mainstay_client::{self as client, Client, WatchSpec};
use mainstay_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, StatusRequest};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_runtime::timeout;
use mainstay_store::command::KeyRange;
use tonic::Code;

use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::{Shell, archives};

/// The number of keys in one response of the server.
const PAGE_KEYS: i64 = 500;

/// How far back a search in an archive goes, unless the user says otherwise.
const LOOK_BACK: Duration = Duration::from_secs(86_400);

/// How often a search in the server's history asks whether it is complete, and how often in a row it may get nothing.
const PROGRESS: (Duration, u32) = (Duration::from_millis(100), 600);

pub(super) enum Source {
    Server(Client),
    Archive(Archive),
}

impl Source {
    /// Opens the archive of `--archive`, or else the server.
    pub async fn open(shell: &Shell, matches: &ArgMatches) -> Outcome<Self> {
        Ok(match matches.get_one::<String>("archive") {
            Some(url) => Self::Archive(archives::open(shell, url, true).await?),
            None => Self::Server(shell.client()?),
        })
    }

    /// Returns all keys of a range at a restore point. The header has the revision of that restore point.
    pub async fn keys(
        &self,
        shell: &Shell,
        range: &KeyRange,
        point: RestorePoint,
    ) -> Outcome<RangeResponse> {
        let (header, kvs) = match self {
            Self::Server(client) => server_keys(shell, client, range, revision_of(point)?).await?,
            Self::Archive(archive) => {
                let (state, cluster_id) = (
                    archives::state(shell, archive, point).await?,
                    archive.cluster_id().unwrap_or(0),
                );
                let header = ResponseHeader {
                    cluster_id,
                    revision: state.revision,
                    ..ResponseHeader::default()
                };
                (header, state.keys(|key| range.contains(key)).map_err(failed)?)
            }
        };
        Ok(RangeResponse {
            header: Some(header),
            count: kvs.len().try_into().unwrap_or(i64::MAX),
            kvs,
            more: false,
        })
    }

    /// Returns the changes in a range, oldest first. It tells the user which parts of the history it has not seen.
    pub async fn changes(
        &self,
        shell: &Shell,
        range: &KeyRange,
        from: Option<RestorePoint>,
    ) -> Outcome<Vec<Change>> {
        let archive = match self {
            Self::Server(client) => {
                return server_changes(shell, client, range, from.map_or(Ok(1), revision_of)?)
                    .await;
            }
            Self::Archive(archive) => archive,
        };
        let start = from
            .unwrap_or(RestorePoint::Time(millis(shell.runtime.wall().saturating_sub(LOOK_BACK))));
        let found = archive.history(start, |key| range.contains(key), &archives::scratch()).await;
        let (mut changes, left_out) = found.map_err(failed)?;
        archives::warn_of_problems(archive);
        left_out.iter().for_each(|text| eprintln!("Note: {text}"));
        let is_before = |change: &Change| match from {
            Some(RestorePoint::Revision(revision)) => change.revision < revision,
            Some(RestorePoint::Time(time)) => change.seen_ms.is_some_and(|seen| seen < time),
            _ => false,
        };
        changes.retain(|change| !is_before(change));
        Ok(changes)
    }
}

/// Returns the revision for a request to the server.
pub(super) fn revision_of(point: RestorePoint) -> Outcome<i64> {
    match point {
        RestorePoint::Latest => Ok(0),
        RestorePoint::Revision(revision) => Ok(revision),
        RestorePoint::Time(_) => Err(Failure::bad_args(
            "the server knows no times: name a revision, or add --archive=URL",
        )),
    }
}

pub(super) fn explained(error: client::Error) -> Failure {
    match error.code() {
        Code::OutOfRange if error.to_string().contains("compacted") => {
            failed(format!("{error}. An archive may still have it: add --archive=URL"))
        }
        _ => error.into(),
    }
}

async fn server_keys(
    shell: &Shell,
    client: &Client,
    range: &KeyRange,
    revision: i64,
) -> Outcome<(ResponseHeader, Vec<KeyValue>)> {
    let ((key, range_end), mut kvs) = (range.to_wire(), Vec::new());
    let mut request =
        RangeRequest { key, range_end, revision, limit: PAGE_KEYS, ..RangeRequest::default() };
    loop {
        let page = client.range(request.clone(), shell.limit()).await.map_err(explained)?;
        let header = page.header.unwrap_or_default();
        if request.revision == 0 {
            request.revision = header.revision;
        }
        kvs.extend(page.kvs);
        match kvs.last() {
            Some(last) if page.more => request.key = [&last.key[..], b"\0"].concat().into(),
            _ => return Ok((ResponseHeader { revision: request.revision, ..header }, kvs)),
        }
    }
}

async fn server_changes(
    shell: &Shell,
    client: &Client,
    range: &KeyRange,
    from: i64,
) -> Outcome<Vec<Change>> {
    let compacted = compact_revision(client, range.to_wire().0, 0).await.map_err(failed)?;
    let status = client.status(StatusRequest {}, shell.limit()).await.unwrap_or_default();
    let end = archives::present(shell, client, range.to_wire().0).await?;
    let mut changes = Vec::new();
    if from < compacted {
        eprintln!(
            "Note: the server has compacted its history before revision {compacted}. --archive=URL may have more"
        );
        let (_, kvs) = server_keys(shell, client, range, compacted).await?;
        let older = kvs.iter().filter(|kv| (from..compacted).contains(&kv.mod_revision));
        changes.extend(older.map(|kv| Change::new(kv.mod_revision, kv, None)));
        changes.sort_by_key(|change| change.revision);
    }
    // etcd before 3.5.13 can report progress before older events. But in the whole key space, every revision has an event.
    let version: Vec<u32> =
        status.version.split('.').filter_map(|part| part.parse().ok()).collect();
    let trusts_progress =
        version.is_empty() || version >= vec![3, 5, 13] || compacted == end.revision;
    let (key, range_end) =
        if trusts_progress { range.to_wire() } else { KeyRange::all().to_wire() };
    let revision = from.max(compacted).max(2);
    let mut watch = client.watch(WatchSpec { key, range_end, revision, ..WatchSpec::default() });
    let (mut reached, mut silent, mut limit) = (revision - 1, 0, shell.globals.command_timeout);
    while reached < end.revision {
        let Ok(response) =
            timeout(&shell.runtime, std::mem::replace(&mut limit, PROGRESS.0), watch.next()).await
        else {
            silent += 1;
            if silent > PROGRESS.1 {
                return Err(failed("the server does not send its history"));
            } else if trusts_progress {
                watch.request_progress().await;
            }
            continue;
        };
        let response = response?;
        if response.canceled {
            let reason = if response.compact_revision > 0 {
                "a compaction came in between"
            } else {
                &response.cancel_reason
            };
            return Err(failed(format!("the server has ended the search: {reason}")));
        } else if response.events.is_empty() && !response.created {
            reached = response.header.unwrap_or_default().revision;
        }
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            changes.extend(range.contains(&kv.key).then(|| Change::new(kv.mod_revision, kv, None)));
            (reached, silent) = (kv.mod_revision, 0);
        }
    }
    Ok(changes)
}
