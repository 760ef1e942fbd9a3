//! Pipelining: runs several requests of one stream at a time, while its responses keep their order.
//!
//! Each stream may always have one request in progress. Further ones need a permit from their
//! connection, and a stream that gets no permit continues one request at a time. So thousands of
//! streams cause little more work at a time than without pipelining, and a stalled stream blocks no
//! other stream.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::task::Poll;

use futures_util::future::maybe_done;
use futures_util::stream::{self, Stream, StreamExt as _};
use tokio::sync::Semaphore;

/// The number of extra requests that a connection may run at once, beyond one for each stream.
const PERMITS: usize = 64;

/// Limits how many pipelined requests the streams of one connection run at once. Clones share the
/// limit.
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
        mut requests: impl Stream<Item = F> + Unpin,
    ) -> impl Stream<Item = F::Output> + Unpin {
        // NB: Do not use `FuturesOrdered` here. It wakes itself whenever it has polled all its
        // futures. When two streams do that, the connection's task yields early, and so flushes
        // tiny packets.
        let mut running = VecDeque::new();
        let mut has_ended = false;
        stream::poll_fn(move |cx| {
            while !has_ended {
                let permit = (!running.is_empty()).then(|| self.0.clone().try_acquire_owned());
                let Ok(permit) = permit.transpose() else { break };
                match requests.poll_next_unpin(cx) {
                    // Store the permit with the request, so that a finished request still counts
                    // while it waits for earlier ones.
                    Poll::Ready(Some(request)) => {
                        running.push_back((Box::pin(maybe_done(request)), permit))
                    }
                    Poll::Ready(None) => has_ended = true,
                    Poll::Pending => break,
                }
            }
            let Some((first, _)) = running.front_mut() else {
                return if has_ended { Poll::Ready(None) } else { Poll::Pending };
            };
            if first.as_mut().poll(cx).is_ready() {
                return Poll::Ready(
                    running.pop_front().and_then(|(mut it, _)| it.as_mut().take_output()),
                );
            }
            running.iter_mut().skip(1).for_each(|(later, _)| _ = later.as_mut().poll(cx));
            Poll::Pending
        })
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
