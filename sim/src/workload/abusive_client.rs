//! A client that tries to waste a member's memory, in two ways:
//!
//! - It opens many watches on one stream and never reads from it, so that the member's send queue
//!   fills up, and then disconnects.
//! - It sends the length prefix of a large gRPC message but never the rest. The member must not
//!   allocate a buffer of that length up front.
//!
//! Neither changes any key, so nothing goes into the history.
//!
//! | checker | rule |
//! |---|---|
//! | `unsent-costs-nothing` | a member doesn't allocate memory for bytes that were only announced |

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use checker::history::WatchRequest;
use http_body::Frame;
use tonic::Status;
use tonic::codegen::{Service as _, http};

use super::{ClientContext, watcher};
use crate::invariants::{Found, Violation};
use crate::runtime::memory;
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::endpoint::{Endpoint, Requests};

/// The number of concurrent requests that announce a large message.
const ANNOUNCED: usize = 12;

/// Up to this many unrelated allocations may happen to have the announced size.
const COINCIDENCES_MAX: u64 = 2;

/// Allocations up to this much larger than the announced size also count.
const SLACK_BYTES: usize = 16 << 10;

pub struct AbusiveClient {
    pub endpoint: Endpoint,
    pub rng: Rng,
    pub shared: ClientContext,
    pub found: Found,
}

impl AbusiveClient {
    pub async fn run(mut self) {
        while !self.shared.stopped() {
            let pause = self.rng.between(200, 2_500);
            sleep(Duration::from_millis(pause)).await;
            let names = lock(&self.shared.members).clone();
            if names.is_empty() {
                continue;
            }
            let member = self.rng.pick(&names).clone();
            if self.rng.below(3) == 0 {
                self.announce(&member).await;
            } else {
                self.abandon_watches(&member).await;
            }
        }
    }

    /// Opens many watches from the oldest available revision, leaves their events unread for a
    /// while, and drops the stream.
    async fn abandon_watches(&mut self, member: &str) {
        let (send, requests) = Requests::new();
        let compacted = self.shared.compacted.load(Ordering::SeqCst);
        let watch = WatchRequest {
            key: "k".into(),
            range_end: "l".into(),
            start_revision: compacted + 1,
            ..WatchRequest::default()
        };
        for _ in 0..self.rng.between(20, 200) {
            // Can't fail, because we still hold the receiver.
            let _ = send.send(watcher::create(&watch));
        }
        let mut client = self.endpoint.watch(member);
        let opened = within(Duration::from_secs(1), client.watch(requests)).await;
        let length = self.rng.between(200, 2_000);
        sleep(Duration::from_millis(length)).await;
        drop(opened);
    }

    /// Starts requests that announce over 1 MB but send only 200 bytes, and counts the allocations
    /// of the announced size.
    async fn announce(&mut self, member: &str) {
        let len = self.rng.between(1_100_000, 1_500_000);
        let bytes = usize::try_from(len).expect("a small number");
        memory::count(bytes..bytes + SLACK_BYTES);
        let calls: Vec<_> = (0..ANNOUNCED)
            .map(|_| {
                let head = u32::try_from(len).expect("a small number").to_be_bytes();
                let start = [&[0][..], &head, &[0; 200]].concat();
                let body = tonic::body::Body::new(Announced(Some(start.into())));
                let request = http::Request::post("/etcdserverpb.KV/Put")
                    .header("content-type", "application/grpc")
                    .header("te", "trailers")
                    .body(body)
                    .expect("the parts are well formed");
                crate::runtime::spawn(self.endpoint.channel(member).call(request))
            })
            .collect();
        let length = self.rng.between(300, 1_500);
        sleep(Duration::from_millis(length)).await;
        let allocated = memory::counted();
        memory::count(0..0);
        calls.into_iter().for_each(|call| call.abort());
        if allocated > COINCIDENCES_MAX {
            let text = format!(
                "{ANNOUNCED} requests to {member} announced {len} bytes each and sent only 200, \
                 but the member allocated that much memory {allocated} times"
            );
            self.found.add(Violation::new("unsent-costs-nothing", text));
        }
    }
}

/// A request body that yields one chunk and then hangs forever.
struct Announced(Option<Bytes>);

impl http_body::Body for Announced {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.0.take() {
            Some(start) => Poll::Ready(Some(Ok(Frame::data(start)))),
            None => Poll::Pending,
        }
    }
}
