//! A watcher of all keys. When its stream fails, it moves to the next member and resumes where it
//! left off.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use checker::Violation;
use checker::history::{Record, WatchRecord, WatchRequest, What};
use checker::op::Event;
use checker::wire;
use harness::Endpoint;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::watch_client::WatchClient;
use mainstay_proto::etcdserverpb::watch_request::RequestUnion;
use tonic::codegen::tokio_stream::wrappers::UnboundedReceiverStream;

use super::client::Recorder;

/// Watches until it has seen the revision in `last`, which is that of the final write (0 until that
/// is known).
pub(crate) async fn watch(
    process: u64,
    endpoints: Vec<Endpoint>,
    recorder: Recorder,
    mut last: tokio::sync::watch::Receiver<i64>,
) {
    let mut member = usize::try_from(process).expect("few processes") % endpoints.len();
    // The next revision that we expect. The initial 0 starts the watch at the current revision.
    let mut from = 0;
    for attempt in 0.. {
        let begun = Instant::now();
        let number = process * 1_000_000 + attempt;
        if once(process, member, number, &endpoints[member], &recorder, &mut from, &mut last).await
        {
            return;
        }
        member = (member + 1) % endpoints.len();
        if begun.elapsed() < Duration::from_millis(100) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Runs one watch on a new stream until it fails. Returns `true` if it has reached the revision in
/// `last`.
async fn once(
    process: u64,
    member: usize,
    number: u64,
    endpoint: &Endpoint,
    recorder: &Recorder,
    from: &mut i64,
    last: &mut tokio::sync::watch::Receiver<i64>,
) -> bool {
    let Ok(channel) = endpoint.connect(Duration::from_secs(1)).await else { return false };
    let node = member as u64 + 1;
    let note = |record| recorder.note(process, node, What::Watch(record));
    let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
    let create = pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: *from,
        prev_kv: true,
        ..Default::default()
    };
    note(WatchRecord::Create {
        stream: number,
        watch: number,
        request: WatchRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: *from,
            prev_kv: true,
            ..Default::default()
        },
    });
    let asked = requests
        .send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let opened = tokio::time::timeout(
        Duration::from_secs(3),
        client.watch(UnboundedReceiverStream::new(receiver)),
    );
    let mut complete = false;
    if let (Ok(()), Ok(Ok(responses))) = (asked, opened.await) {
        let mut responses = responses.into_inner();
        loop {
            let goal = *last.borrow_and_update();
            if goal > 0 && *from > goal {
                complete = true;
                break;
            }
            let message = tokio::select! {
                biased;
                message = tokio::time::timeout(Duration::from_secs(3), responses.message()) =>
                    message,
                _ = last.changed() => continue,
            };
            // The clients write constantly, so three seconds without an event mean that the member
            // is paused or partitioned.
            let Ok(Ok(Some(response))) = message else { break };
            if response.canceled {
                note(WatchRecord::Canceled {
                    watch: number,
                    header: wire::header(response.header.as_ref()),
                    compact_revision: response.compact_revision,
                    reason: response.cancel_reason,
                });
                // The events that we missed were compacted, so resume from the compacted revision.
                *from = response.compact_revision.max(*from);
                break;
            }
            let header = wire::header(response.header.as_ref());
            if response.created {
                // If the stream breaks before its first event, the next one starts from here.
                *from =
                    (*from).max(header.revision + 1).min(if *from > 0 { *from } else { i64::MAX });
                note(WatchRecord::Created { watch: number, header });
                continue;
            }
            let events: Vec<_> = response.events.iter().map(wire::event).collect();
            if let Some(newest) = events.last() {
                *from = newest.kv.mod_revision + 1;
            }
            note(WatchRecord::Events {
                watch: number,
                header,
                fragment: response.fragment,
                events,
            });
        }
    }
    note(WatchRecord::Closed { stream: number });
    complete
}

/// Checks that each watch receives its events in order and without duplicates, and that it skips no
/// acknowledged write between two events.
///
/// The checker's own watch checks are much stricter, but apply only where its replay accounts for
/// every revision. This one always applies.
pub(crate) fn check(records: &[Record]) -> Vec<Violation> {
    let written = records.iter().filter_map(|record| match &record.what {
        What::Ok(reply) if reply.changed() => Some(reply.header().revision),
        _ => None,
    });
    let written: BTreeSet<_> = written.collect();
    let mut newest = BTreeMap::new();
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for (number, record) in records.iter().enumerate() {
        let What::Watch(WatchRecord::Events { watch, events, .. }) = &record.what else { continue };
        for Event { kv, .. } in events {
            let revision = kv.mod_revision;
            let before = newest.insert(watch, revision).unwrap_or(revision);
            let skips = written.range(before + 1..).next().is_some_and(|next| *next < revision);
            if !seen.insert((watch, revision, &kv.key)) || revision < before || skips {
                let message = format!("{} at r{revision} follows an event of r{before}", kv.key);
                found.push(Violation::new("watch-sequence", message, vec![number]));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use checker::op::{EventKind, Header, KeyValue, PutReply, Reply};

    use super::*;

    #[test]
    fn a_watch_may_skip_only_revisions_that_no_client_wrote() {
        for (revisions, right) in
            [([2, 4], true), ([2, 5], false), ([4, 4], false), ([4, 2], false)]
        {
            let header = || Header { revision: 4, ..Default::default() };
            let kvs = revisions.map(|mod_revision| KeyValue { mod_revision, ..Default::default() });
            let events = kvs.map(|kv| Event { kind: EventKind::Put, kv, prev_kv: None }).to_vec();
            let history = [
                What::Ok(Reply::Put(PutReply { header: header(), prev_kv: None })),
                What::Watch(WatchRecord::Events {
                    watch: 1,
                    header: header(),
                    fragment: false,
                    events,
                }),
            ];
            let records = history.map(|what| Record { time: 0, process: 0, node: 1, what });
            assert_eq!(check(&records).is_empty(), right, "{revisions:?}");
        }
    }
}
