//! A watching client that keeps reconnecting, and resumes its watches where they left off.
//!
//! Like a careful real client, it uses events and progress notifications to track the revision that
//! it has seen everything up to, and resumes from the next one. Some watches start at an old or a
//! future revision, and some streams are read slowly, so that the server has to catch them up from
//! history.
//!
//! Once the cluster has been healed, the client drains its stream: every watch that wasn't canceled
//! stays open until events stop arriving, so the checker can require that none are missing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use checker::blob::Blob;
use checker::history::{WatchRecord, WatchRequest, What};
use checker::op::{Compact, Operation};
use checker::wire;
use madsim::time::TimeHandle;
use mainstay_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;

use super::history::History;
use super::{ClientContext, number};
use crate::invariants::{Found, Violation};
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::endpoint::{Endpoint, Requests, Response};

/// Hands out ids for streams and watches that are unique within a run.
#[derive(Clone, Default)]
pub struct Numbers(Arc<AtomicU64>);

impl Numbers {
    fn next(&self) -> u64 {
        self.0.fetch_add(1, Ordering::SeqCst) + 1
    }
}

struct Watch {
    /// The watch's id in the history. It gets a new one on each stream.
    number: u64,
    request: WatchRequest,
    /// The revision to resume from; the client has seen everything before it.
    next: i64,
    /// The server's watch id, once the server has confirmed the watch.
    id: Option<i64>,
    canceled: bool,
}

pub struct Watcher {
    /// The client's process number in the history.
    pub process: u64,
    pub endpoint: Endpoint,
    pub rng: Rng,
    /// The size of the workload's key space.
    pub keys: u64,
    pub shared: ClientContext,
    pub numbers: Numbers,
    pub found: Found,
    /// The highest resume revision of any of its watches so far; initially 0.
    pub seen: i64,
    /// If not 0, the client waits for a compaction and then opens this many watches from revision 1
    /// on a single stream.
    pub crowd: u64,
}

/// A stream with at least this many watches is read at full speed and not closed early.
const CROWD_MIN: usize = 100;

/// How many times a crowd waits `RETRY_PAUSE` for another client to compact, before it compacts at
/// `CROWD_COMPACTS_AT` itself.
const CROWD_WAITS: u32 = 3;

const CROWD_COMPACTS_AT: i64 = 5;

/// Added to `process` when recording that compaction, because a watching process in the history
/// must make no other requests.
const COMPACTOR_PROCESS_OFFSET: u64 = 1_000;

/// How many streams we try after the cluster is healed. The first few may still break, because they
/// can use connections that died earlier.
const DRAIN_ATTEMPTS: u32 = 10;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// While draining, this much silence means that everything has arrived. It must be longer than the
/// keepalive takes to detect a connection whose peer lost power.
const DRAIN_SILENCE: Duration = Duration::from_secs(18);

/// While draining, stop this long after the last event. `DRAIN_SILENCE` alone is not enough,
/// because progress notifications keep coming.
const DRAIN_LIMIT: Duration = Duration::from_secs(30);

#[derive(PartialEq, Eq)]
enum StreamEnd {
    /// The stream broke or has no watches left, or the client chose to reconnect.
    Closed,
    /// The stream is still open, and all events have arrived.
    Drained,
}

impl Watcher {
    pub async fn run(mut self) {
        let mut watches: Vec<Watch> = Vec::new();
        let mut drain_attempts = 0;
        let mut waits = 0;
        loop {
            let stopped = self.shared.stopped();
            if self.crowd > 0 {
                if stopped {
                    return;
                }
                if self.shared.compacted.load(Ordering::SeqCst) < 2 {
                    sleep(RETRY_PAUSE).await;
                    waits += 1;
                    // In many runs no other client compacts.
                    if waits > CROWD_WAITS {
                        self.compact().await;
                    }
                    continue;
                }
                watches =
                    (0..std::mem::take(&mut self.crowd)).map(|_| watch_from_revision_1()).collect();
            }
            if watches.is_empty() {
                watches = (0..self.rng.between(1, 3)).map(|_| self.draw()).collect();
            }
            let names = lock(&self.shared.members).clone();
            if !names.is_empty() {
                let member = self.rng.pick(&names).clone();
                if self.stream(&member, &mut watches).await == StreamEnd::Drained {
                    return;
                }
            }
            if stopped {
                drain_attempts += 1;
                if drain_attempts == DRAIN_ATTEMPTS || watches.iter().all(|watch| watch.canceled) {
                    break;
                }
            }
            self.seen = watches.iter().map(|watch| watch.next).fold(self.seen, i64::max);
            watches.retain(|watch| !watch.canceled);
            // Sometimes start over, because resumed watches never exercise other start revisions.
            if !stopped && self.rng.below(4) == 0 {
                watches.clear();
            }
            let pause = self.rng.between(1, 300);
            // Back off longer while draining, because a failure to connect also uses up an attempt.
            sleep(if stopped { RETRY_PAUSE } else { Duration::from_millis(pause) }).await;
        }
        if watches.iter().any(|watch| !watch.canceled) {
            let text = format!("{DRAIN_ATTEMPTS} watch streams broke after the cluster was healed");
            self.found.add(Violation::new("watch-liveness", text));
        }
    }

    /// Compacts at `CROWD_COMPACTS_AT`, and records that in the history.
    async fn compact(&mut self) {
        let names = lock(&self.shared.members).clone();
        if names.is_empty() {
            return;
        }
        let member = self.rng.pick(&names).clone();
        let process = self.process + COMPACTOR_PROCESS_OFFSET;
        let node = number(&member);
        let compact = Compact { revision: CROWD_COMPACTS_AT, physical: false };
        let op = Operation::Compact(compact);
        self.shared.history.record(process, node, What::Invoke(op.clone()));
        let what = match self.endpoint.call(&member, &op, Duration::from_secs(3)).await {
            Response::Ok(reply) => {
                self.shared.compacted.fetch_max(CROWD_COMPACTS_AT, Ordering::SeqCst);
                What::Ok(reply)
            }
            Response::Rejected(text) => What::Fail(text),
            Response::Unknown(text) => What::Info(text),
        };
        self.shared.history.record(process, node, what);
    }

    fn draw(&mut self) -> Watch {
        let n = self.rng.below(self.keys);
        let (key, range_end) = match self.rng.below(8) {
            2 => ("k".to_owned(), "\0".to_owned()),
            3 => (format!("k{n:02}"), "\0".to_owned()),
            4 => (format!("k{n:02}"), String::new()),
            1 => (format!("k{n:02}"), "l".to_owned()),
            _ => ("k".to_owned(), "l".to_owned()),
        };
        let compacted = self.shared.compacted.load(Ordering::SeqCst);
        let start_revision = match self.rng.below(7) {
            // The edge case: the oldest revision that can still be watched.
            5 => compacted,
            0 => 1,
            1 => i64::try_from(self.rng.between(1, 1_000)).unwrap_or(1),
            // Usually a future revision.
            2 | 3 => self.seen + i64::try_from(self.rng.between(1, 400)).unwrap_or(1),
            _ => 0,
        };
        let request = WatchRequest {
            key: Blob::from(key),
            range_end: Blob::from(range_end),
            start_revision,
            prev_kv: self.rng.below(2) == 0,
            no_put: self.rng.below(12) == 0,
            no_delete: self.rng.below(12) == 0,
            progress_notify: self.rng.below(2) == 0,
            fragment: self.rng.below(3) == 0,
        };
        Watch { number: 0, next: start_revision, request, id: None, canceled: false }
    }

    /// Runs `watches` on one stream to `member`, until it breaks, the client decides to reconnect,
    /// or it is drained.
    async fn stream(&mut self, member: &str, watches: &mut Vec<Watch>) -> StreamEnd {
        let node = number(member);
        let stream = self.numbers.next();
        let (send, requests) = Requests::new();
        let history = self.shared.history.clone();
        let process = self.process;
        let record = |what| history.record(process, node, What::Watch(what));
        for watch in watches.iter_mut() {
            watch.number = self.numbers.next();
            watch.id = None;
            watch.request.start_revision = watch.next;
            let request = watch.request.clone();
            record(WatchRecord::Create { stream, watch: watch.number, request });
            let _ = send.send(create(&watch.request));
        }
        // Request progress immediately, while watches with an old start revision are still catching
        // up.
        if self.rng.below(4) == 0 {
            let union = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            let _ = send.send(pb::WatchRequest { request_union: Some(union) });
        }
        let limit = Duration::from_secs(3);
        let opened = within(limit, self.endpoint.watch(member).watch(requests)).await;
        let Some(Ok(opened)) = opened else {
            record(WatchRecord::Closed { stream });
            return StreamEnd::Closed;
        };
        let mut replies = opened.into_inner();
        let mut created = 0;
        let crowd = watches.len() >= CROWD_MIN;
        let slow = self.rng.below(6) == 0 && !crowd;
        let mut turns = self.rng.between(3, 400) + if crowd { 1_000_000 } else { 0 };
        let time = TimeHandle::current();
        let mut stop_seen = None;
        let mut last_event = Duration::ZERO;
        loop {
            turns -= 1;
            let stopping = self.shared.stopped();
            let since = stopping.then(|| last_event.max(*stop_seen.get_or_insert(time.elapsed())));
            if since.is_some_and(|since| time.elapsed() - since > DRAIN_LIMIT) {
                return StreamEnd::Drained;
            }
            if turns == 0 && !stopping {
                break;
            }
            if slow && !stopping {
                let pause = self.rng.between(10, 400);
                sleep(Duration::from_millis(pause)).await;
            }
            if self.rng.below(15) == 0 {
                let union = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                let _ = send.send(pb::WatchRequest { request_union: Some(union) });
            }
            if turns.is_multiple_of(8) && !stopping {
                // This read makes the members push a progress notification to the watches whose
                // range starts at `k`.
                let get = pb::RangeRequest { key: "k".into(), limit: 1, ..Default::default() };
                within(Duration::from_millis(50), self.endpoint.kv(member).range(get)).await;
            }
            if self.rng.below(60) == 0
                && !stopping
                && let Some(watch) = watches.iter().find(|w| w.id.is_some() && !w.canceled)
            {
                let watch_id = watch.id.expect("it was just looked at");
                record(WatchRecord::CancelRequested { watch: watch.number });
                let union = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
                let _ = send.send(pb::WatchRequest { request_union: Some(union) });
            }
            let wait = if stopping { DRAIN_SILENCE } else { Duration::from_secs(1) };
            match within(wait, replies.message()).await {
                Some(Ok(Some(reply))) => {
                    if !reply.events.is_empty() {
                        last_event = time.elapsed();
                    }
                    record_response(&reply, stream, watches, &mut created, &history, process, node);
                }
                Some(_) => break,
                None if stopping => return StreamEnd::Drained,
                None => {}
            }
            turns = turns.max(1);
            if watches.iter().all(|watch| watch.canceled) {
                break;
            }
        }
        record(WatchRecord::Closed { stream });
        StreamEnd::Closed
    }
}

/// Returns a watch from revision 1 on `k00`, a key that every run writes.
fn watch_from_revision_1() -> Watch {
    let request = WatchRequest { key: "k00".into(), start_revision: 1, ..WatchRequest::default() };
    Watch { number: 0, next: 1, request, id: None, canceled: false }
}

pub(super) fn create(request: &WatchRequest) -> pb::WatchRequest {
    use pb::watch_create_request::FilterType;
    let mut filters = Vec::new();
    if request.no_put {
        filters.push(FilterType::Noput.into());
    }
    if request.no_delete {
        filters.push(FilterType::Nodelete.into());
    }
    let union = RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: bytes::Bytes::copy_from_slice(&request.key),
        range_end: bytes::Bytes::copy_from_slice(&request.range_end),
        start_revision: request.start_revision,
        progress_notify: request.progress_notify,
        filters,
        prev_kv: request.prev_kv,
        watch_id: 0,
        fragment: request.fragment,
    });
    pb::WatchRequest { request_union: Some(union) }
}

/// Records a response in the history, and advances the watches that it applies to.
fn record_response(
    reply: &pb::WatchResponse,
    stream: u64,
    watches: &mut [Watch],
    created: &mut usize,
    history: &History,
    process: u64,
    node: u64,
) {
    let record = |what| history.record(process, node, What::Watch(what));
    let header = wire::header(reply.header.as_ref());
    if reply.created {
        // Create responses arrive in request order.
        let Some(watch) = watches.get_mut(*created) else { return };
        *created += 1;
        if reply.canceled {
            // A rejected watch gets no id. Its response carries -1, which elsewhere means "all
            // watches on this stream".
            watch.canceled = true;
            record(WatchRecord::Canceled {
                watch: watch.number,
                header,
                compact_revision: reply.compact_revision,
                reason: reply.cancel_reason.clone(),
            });
            return;
        }
        watch.id = Some(reply.watch_id);
        if watch.next == 0 {
            watch.next = header.revision + 1;
        }
        record(WatchRecord::Created { watch: watch.number, header });
        return;
    }
    // Include canceled watches: the checker must see any message that arrives after a cancellation.
    let found = watches.iter_mut().find(|watch| watch.id == Some(reply.watch_id));
    if reply.canceled {
        let Some(watch) = found else { return };
        watch.canceled = true;
        record(WatchRecord::Canceled {
            watch: watch.number,
            header,
            compact_revision: reply.compact_revision,
            reason: reply.cancel_reason.clone(),
        });
        return;
    }
    if reply.events.is_empty() {
        let all = reply.watch_id == -1;
        let watch = found.as_ref().map(|watch| watch.number);
        let revision = header.revision;
        record(WatchRecord::Progress { stream, watch: if all { None } else { watch }, header });
        for watch in watches.iter_mut().filter(|w| w.id.is_some() && !w.canceled) {
            if all || watch.id == Some(reply.watch_id) {
                watch.next = watch.next.max(revision + 1);
            }
        }
        return;
    }
    let Some(watch) = found else { return };
    if !reply.fragment
        && let Some(last) = reply.events.last().and_then(|event| event.kv.as_ref())
    {
        watch.next = watch.next.max(last.mod_revision + 1);
    }
    record(WatchRecord::Events {
        watch: watch.number,
        header,
        fragment: reply.fragment,
        events: reply.events.iter().map(wire::event).collect(),
    });
}
