//! Pipelining: runs several requests of one stream at a time, while its responses keep their order.
//!
//! Each stream may always have one request in progress. Further ones need a permit from their
//! connection, and a stream that gets no permit continues one request at a time. So thousands of
//! streams cause little more work at a time than without pipelining, and a stalled stream blocks no
//! other stream.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::{MaybeDone, maybe_done};
use futures_util::stream::{self, Stream, StreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The number of extra requests that a connection may run concurrently, beyond one for each stream.
const PERMITS: usize = 64;

/// Limits how many pipelined requests the streams of one connection run concurrently. Clones share
/// the limit.
#[derive(Clone, Debug)]
pub struct Pipeline(Arc<Semaphore>);

impl Default for Pipeline {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(PERMITS)))
    }
}

impl Pipeline {
    /// Runs the futures of a stream, several at a time if there are permits. Returns their results
    /// in the order of the stream.
    pub fn run<F: Future>(
        self,
        requests: impl Stream<Item = F> + Unpin,
    ) -> impl Stream<Item = F::Output> + Unpin {
        let mut pipelined =
            Pipelined { permits: self.0, requests, running: VecDeque::new(), has_ended: false };
        stream::poll_fn(move |cx| {
            pipelined.start_requests(cx);
            pipelined.poll_next_result(cx)
        })
    }
}

/// The requests of one stream.
struct Pipelined<S, F: Future> {
    permits: Arc<Semaphore>,
    requests: S,
    has_ended: bool,
    /// NB: Do not use `FuturesOrdered` here. It wakes itself whenever it has polled all its
    /// futures. When two streams do that, the connection's task yields early, and so flushes tiny
    /// packets.
    running: VecDeque<Running<F>>,
}

struct Running<F: Future> {
    request: Pin<Box<MaybeDone<F>>>,
    /// Kept until the result is returned, so that a finished request still counts while it waits
    /// for earlier ones.
    _permit: Option<OwnedSemaphorePermit>,
}

impl<S: Stream<Item = F> + Unpin, F: Future> Pipelined<S, F> {
    /// Takes the requests that have arrived, as long as there are permits for them.
    fn start_requests(&mut self, cx: &mut Context<'_>) {
        while !self.has_ended {
            let permit = if self.running.is_empty() {
                None
            } else {
                let Ok(permit) = self.permits.clone().try_acquire_owned() else { return };
                Some(permit)
            };
            match self.requests.poll_next_unpin(cx) {
                Poll::Ready(Some(request)) => {
                    let request = Box::pin(maybe_done(request));
                    self.running.push_back(Running { request, _permit: permit });
                }
                Poll::Ready(None) => self.has_ended = true,
                Poll::Pending => return,
            }
        }
    }

    /// Returns the result of the oldest request. While that is pending, drives the later ones.
    fn poll_next_result(&mut self, cx: &mut Context<'_>) -> Poll<Option<F::Output>> {
        let Some(oldest) = self.running.front_mut() else {
            return if self.has_ended { Poll::Ready(None) } else { Poll::Pending };
        };
        if oldest.request.as_mut().poll(cx).is_ready() {
            let result = oldest.request.as_mut().take_output();
            self.running.pop_front();
            return Poll::Ready(result);
        }
        for later in self.running.iter_mut().skip(1) {
            // `MaybeDone` keeps the result.
            let _ = later.request.as_mut().poll(cx);
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn streams_share_the_permits_of_their_connection_and_keep_their_order() {
        let pipeline = Pipeline::default();
        let begun = RefCell::new(Vec::new());
        let open = || {
            pipeline.clone().run(stream::iter(0..1000).map(|number| {
                let (end, ended) = oneshot::channel::<()>();
                begun.borrow_mut().push(end);
                ended.map(move |_| number)
            }))
        };
        let mut streams = [open(), open(), open()];
        for stream in &mut streams {
            assert_eq!(stream.next().now_or_never(), None);
        }
        assert_eq!(begun.borrow().len(), PERMITS + streams.len());
        // The first stream stalls with all permits, and the last one still gets all of its results.
        for (stream, ends_at_once) in [(2, 1), (0, PERMITS + 2)] {
            let mut results = Vec::new();
            loop {
                match streams[stream].next().now_or_never() {
                    Some(Some(number)) => results.push(number),
                    Some(None) => break,
                    None => (0..ends_at_once).for_each(|_| drop(begun.borrow_mut().pop())),
                }
            }
            assert_eq!(results, Vec::from_iter(0..1000));
        }
        assert_eq!(pipeline.0.available_permits(), PERMITS);
    }
}
