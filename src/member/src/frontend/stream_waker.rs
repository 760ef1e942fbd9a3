//! Wakes the watch streams of one serving thread, a few at a time.

use std::sync::Arc;

use mainstay_runtime::yield_now;
use mainstay_watch::Wake;
use tokio::sync::{Notify, mpsc};

/// How many streams are woken before the waking task yields.
const WOKEN_TOGETHER: usize = 16;

/// The queue of streams that have something to deliver and must be woken.
pub(crate) type Due = mpsc::UnboundedReceiver<Arc<Notify>>;

/// Tells [`wake_round_robin`] that a stream has something to deliver.
pub(crate) struct StreamWaker {
    stream: Arc<Notify>,
    due: mpsc::UnboundedSender<Arc<Notify>>,
}

impl StreamWaker {
    /// Creates a waker. `due` is the queue of `wake_round_robin` on the stream's serving thread.
    pub(crate) fn new(stream: Arc<Notify>, due: mpsc::UnboundedSender<Arc<Notify>>) -> Self {
        Self { stream, due }
    }
}

impl Wake for StreamWaker {
    fn wake(&self) {
        // An error means that the member has stopped.
        let _ = self.due.send(self.stream.clone());
    }
}

/// Wakes streams, a few at a time. One write can concern thousands of streams. If all of them were
/// woken at once, every request on the same thread would wait until all of them are served.
pub(crate) async fn wake_round_robin(mut due: Due) {
    let mut streams = Vec::with_capacity(WOKEN_TOGETHER);
    while due.recv_many(&mut streams, WOKEN_TOGETHER).await > 0 {
        streams.drain(..).for_each(|stream| stream.notify_one());
        yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_write_wakes_a_few_streams_and_then_gives_way() {
        let (sender, due) = mpsc::unbounded_channel();
        let streams: Vec<Arc<Notify>> = (0..40).map(|_| Arc::default()).collect();
        for stream in &streams {
            StreamWaker { stream: stream.clone(), due: sender.clone() }.wake();
        }
        let cx = &mut Context::from_waker(Waker::noop());
        let mut waking = pin!(wake_round_robin(due));
        for woken in [16, 32, 40] {
            assert!(waking.as_mut().poll(cx).is_pending());
            let is_woken = |stream: &Notify| {
                let is_woken =
                    pin!(stream.notified()).poll(&mut Context::from_waker(Waker::noop()));
                // Leaves the note for the next turn.
                is_woken.is_ready().then(|| stream.notify_one()).is_some()
            };
            assert_eq!(streams.iter().filter(|stream| is_woken(stream)).count(), woken);
        }
        drop(sender);
        assert!(waking.as_mut().poll(cx).is_ready(), "the task ends with the member");
    }
}
