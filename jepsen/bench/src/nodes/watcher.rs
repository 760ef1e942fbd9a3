//! The watches of one apiserver: one for each kind of objects except events, on one connection.
//!
//! An apiserver that starts first lists all objects in pages at one revision, and then watches from
//! that revision.

use std::time::Instant;

use anyhow::{Result, bail};
use bytes::Bytes;
use harness::Endpoint;
use kubernetes_objects::Kind;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::watch_request::RequestUnion;

use super::writer::micros;
use crate::cas_txn::header_revision;
use crate::wire::{Value, Wire, field};

/// The size of a page, as in kube-apiserver.
const PAGE: i64 = 500;

/// The end of the last key of each kind. Its event ends the watch.
pub(crate) const LAST: &str = "~end";

/// Returns whether an apiserver watches a kind. It keeps no cache of events.
pub(crate) fn is_watched(kind: &Kind) -> bool {
    *kind != Kind::Event
}

/// The measurements of an apiserver. Times are in microseconds after the begin.
#[derive(Default)]
pub(crate) struct Arrivals {
    /// The revision of each event, and when it arrived.
    pub events: Vec<(i64, u32)>,
    /// When the last watch began, if the apiserver listed the objects before that.
    pub listed: u32,
    /// When the last event of the last kind arrived.
    pub end: u32,
}

/// The list or watch of one kind.
struct Follower {
    kind: Kind,
    /// The stream that it reads now.
    stream: u32,
    watches: bool,
    /// The revision of the first page, which the other pages also have.
    listed: i64,
    next: Next,
}

/// The next step of a follower.
enum Next {
    /// Wait for the server.
    Wait,
    /// List a page from this key.
    List(Bytes),
    /// Watch from this revision.
    Watch(i64),
    /// It has seen the last event.
    End,
    /// The server rejected something.
    Fail,
}

/// Watches from a revision, or lists everything before that. Returns after the last event of each
/// kind.
pub(crate) async fn watch(
    endpoint: &Endpoint,
    from: Option<i64>,
    begun: Instant,
) -> Result<Arrivals> {
    tokio::time::sleep_until(begun.into()).await;
    let mut wire = Wire::connect(endpoint).await?;
    let range = wire.method("/etcdserverpb.KV/Range");
    let watch = wire.method("/etcdserverpb.Watch/Watch");
    let mut arrivals = Arrivals::default();
    let followers = Kind::ALL.into_iter().filter(is_watched).map(|kind| {
        let next = from.map_or(Next::List(kind.prefix().into()), Next::Watch);
        Follower { kind, stream: 0, watches: false, listed: 0, next }
    });
    let mut followers: Vec<_> = followers.collect();
    while !followers.iter().all(|one| matches!(one.next, Next::End)) {
        for Follower { kind, stream, watches, listed, next } in &mut followers {
            // The byte `0` follows the slash at the end of the prefix.
            let range_end = Bytes::from(format!("{}0", kind.prefix().trim_end_matches('/')));
            match next {
                Next::Wait | Next::End => continue,
                Next::Fail => bail!("a list or watch of {kind:?} objects failed"),
                Next::List(key) => {
                    let (key, revision) = (std::mem::take(key), *listed);
                    let page = pb::RangeRequest {
                        key,
                        range_end,
                        revision,
                        limit: PAGE,
                        ..Default::default()
                    };
                    *stream = wire.request(&range, &page, true);
                }
                Next::Watch(revision) => {
                    let create = pb::WatchCreateRequest {
                        key: kind.prefix().into(),
                        range_end,
                        start_revision: *revision,
                        progress_notify: true,
                        prev_kv: true,
                        ..Default::default()
                    };
                    let request_union = Some(RequestUnion::CreateRequest(create));
                    *stream = wire.request(&watch, &pb::WatchRequest { request_union }, false);
                    *watches = true;
                    if from.is_none() {
                        arrivals.listed = micros(begun.elapsed());
                    }
                }
            }
            *next = Next::Wait;
        }
        wire.turn(|stream, message| {
            let is_waiting = |one: &&mut Follower| matches!(one.next, Next::Wait);
            let one = followers.iter_mut().find(|one| one.stream == stream);
            let Some(one) = one.filter(is_waiting) else { return };
            one.next = match message {
                None => Next::Fail,
                Some(message) if one.watches => {
                    events(message, micros(begun.elapsed()), &mut arrivals.events)
                }
                Some(message) => {
                    // The end of this stream does not matter.
                    one.stream = 0;
                    page(message, &mut one.listed)
                }
            };
        })
        .await?;
    }
    arrivals.end = micros(begun.elapsed());
    Ok(arrivals)
}

/// Reads a page of a list. The first page determines the revision of the list.
fn page(mut message: &[u8], listed: &mut i64) -> Next {
    let (mut last, mut more) = (&[][..], false);
    while let Some((number, value)) = field(&mut message) {
        match (number, value) {
            (1, Value::Bytes(header)) if *listed == 0 => *listed = header_revision(header),
            (2, Value::Bytes(kv)) => last = key_and_revision(kv).0,
            (3, Value::Number(number)) => more = number == 1,
            _ => {}
        }
    }
    if more { Next::List([last, &[0]].concat().into()) } else { Next::Watch(*listed + 1) }
}

/// Reads the events of a watch.
fn events(mut message: &[u8], now: u32, events: &mut Vec<(i64, u32)>) -> Next {
    let mut next = Next::Wait;
    while let Some((number, value)) = field(&mut message) {
        match (number, value) {
            (4, Value::Number(1)) => return Next::Fail,
            (11, Value::Bytes(mut event)) => {
                while let Some((number, value)) = field(&mut event) {
                    let (2, Value::Bytes(kv)) = (number, value) else { continue };
                    let (key, revision) = key_and_revision(kv);
                    events.push((revision, now));
                    if key.ends_with(LAST.as_bytes()) {
                        next = Next::End;
                    }
                    // The previous value follows, and nobody needs it.
                    break;
                }
            }
            _ => {}
        }
    }
    next
}

fn key_and_revision(mut kv: &[u8]) -> (&[u8], i64) {
    let mut key = &[][..];
    while let Some((number, value)) = field(&mut kv) {
        match (number, value) {
            (1, Value::Bytes(bytes)) => key = bytes,
            (3, Value::Number(revision)) => return (key, revision as i64),
            _ => {}
        }
    }
    (key, 0)
}
