//! Runs the streams of a connection as a part of the connection's own task.
//!
//! Each connection takes one slot in the run queue of its serving thread, and polls its streams
//! whenever it is polled itself (a *turn*). So a client with one request does not wait behind each
//! of a thousand busy streams of another client. A request also needs fewer turns: the connection
//! often reads it, handles it and writes the response in one.
//!
//! Invariants:
//! - A turn polls futures for about [`TURN_TIME`], and never more than [`TURN_POLLS_MAX`]. The
//!   others keep their place for the next turn.
//! - The futures end with their connection.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, Stream};
use futures_util::task::AtomicWaker;
use hyper::rt::Executor;
use mainstay_runtime::{BoxFuture, Instant};

use crate::lock;

/// The time limit for one turn (one poll of the connection). The remaining futures then wait for
/// the next turn.
const TURN_TIME: Duration = Duration::from_millis(1);

/// The maximum number of futures that one turn polls, even if all of them are fast.
const TURN_POLLS_MAX: usize = 1024;

/// The number of futures that are polled between two readings of the clock.
const POLLS_PER_READING: usize = 2;

/// Spawns futures inside a connection's task.
#[derive(Clone, Default)]
pub struct Starter(Arc<Started>);

#[derive(Default)]
struct Started {
    new: Mutex<New>,
    connection: AtomicWaker,
}

/// The futures that were not polled yet.
#[derive(Default)]
struct New {
    futures: Vec<BoxFuture<'static, ()>>,
    /// Whether the connection has ended. New futures are then dropped, because one that owns a
    /// `Starter` would form a reference cycle and leak.
    ended: bool,
}

impl Starter {
    /// Starts a future. It runs until it returns, or until the connection ends.
    pub fn start(&self, future: BoxFuture<'static, ()>) {
        let mut new = lock(&self.0.new);
        if !new.ended {
            new.futures.push(future);
            drop(new);
            self.0.connection.wake();
        }
    }
}

impl std::fmt::Debug for Starter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Starter")
    }
}

impl<F> Executor<F> for Starter
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    fn execute(&self, future: F) {
        self.start(Box::pin(async move {
            future.await;
        }));
    }
}

/// The running futures of a connection.
pub(crate) struct Streams {
    starter: Starter,
    running: FuturesUnordered<Limited>,
    turn: Arc<TimeSlice>,
}

impl Streams {
    /// `now` reads the runtime's clock.
    pub(crate) fn new(now: impl Fn() -> Instant + Send + Sync + 'static) -> Self {
        let turn = TimeSlice {
            ends: AtomicU64::new(0),
            polls_left: AtomicUsize::new(0),
            unpolled: AtomicUsize::new(0),
            now: Box::new(now),
        };
        Self { starter: Starter::default(), running: FuturesUnordered::new(), turn: Arc::new(turn) }
    }

    pub(crate) fn starter(&self) -> Starter {
        self.starter.clone()
    }

    pub(crate) fn count(&self) -> usize {
        self.running.len()
    }

    /// Tells whether more futures wait for their first poll than one turn can give them.
    pub(crate) fn is_behind(&self) -> bool {
        self.turn.unpolled.load(Ordering::Relaxed) > TURN_POLLS_MAX
    }

    /// Resets the time and poll limits for a new turn.
    pub(crate) fn begin_turn(&self) {
        self.turn.begin();
    }

    /// Adds the newly spawned futures, and polls all woken futures until the turn's time slice is
    /// used up. Returns whether there were newly spawned futures.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> bool {
        self.starter.0.connection.register(cx.waker());
        let new = std::mem::take(&mut lock(&self.starter.0.new).futures);
        let has_new = !new.is_empty();
        for future in new {
            self.turn.unpolled.fetch_add(1, Ordering::Relaxed);
            self.running.push(Limited { future, turn: self.turn.clone(), is_new: true });
        }
        while let Poll::Ready(Some(())) = Pin::new(&mut self.running).poll_next(cx) {}
        has_new
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        let mut new = lock(&self.starter.0.new);
        new.ended = true;
        let futures = std::mem::take(&mut new.futures);
        // NB: Unlock first. Dropping a future may spawn another one, which needs the lock.
        drop(new);
        drop(futures);
    }
}

/// The limits of the current turn.
struct TimeSlice {
    /// The end of the turn in nanoseconds of the runtime's clock.
    ends: AtomicU64,
    polls_left: AtomicUsize,
    /// The number of futures that no turn has had time for yet.
    unpolled: AtomicUsize,
    now: Box<dyn Fn() -> Instant + Send + Sync>,
}

impl TimeSlice {
    fn begin(&self) {
        let most = mainstay_runtime::buggify!("connection_polls_few_streams", 1, TURN_POLLS_MAX);
        self.polls_left.store(most, Ordering::Relaxed);
        self.ends.store(nanos((self.now)() + TURN_TIME), Ordering::Relaxed);
    }

    /// Counts one poll against the time slice. Returns `false` if the slice is used up.
    fn permits(&self) -> bool {
        let left = self.polls_left.load(Ordering::Relaxed);
        if left == 0 {
            return false;
        }
        let is_over = left.is_multiple_of(POLLS_PER_READING)
            && nanos((self.now)()) >= self.ends.load(Ordering::Relaxed);
        self.polls_left.store(if is_over { 0 } else { left - 1 }, Ordering::Relaxed);
        !is_over
    }
}

fn nanos(Instant(since): Instant) -> u64 {
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// A future that yields instead of running once its connection's time slice is used up.
struct Limited {
    future: BoxFuture<'static, ()>,
    turn: Arc<TimeSlice>,
    is_new: bool,
}

impl Future for Limited {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.turn.permits() {
            if self.is_new {
                self.is_new = false;
                self.turn.unpolled.fetch_sub(1, Ordering::Relaxed);
            }
            return self.future.as_mut().poll(cx);
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;
    use std::task::Waker;

    use super::*;

    /// Futures that count their polls, and a clock that each poll advances.
    struct Busy {
        streams: Streams,
        polls: Arc<[AtomicU32]>,
        wakers: Arc<Mutex<Vec<Waker>>>,
    }

    fn busy(futures: usize, poll_takes: Duration) -> Busy {
        let time = Arc::new(AtomicU64::new(0));
        let clock = time.clone();
        let streams =
            Streams::new(move || Instant(Duration::from_nanos(clock.load(Ordering::Relaxed))));
        let polls: Arc<[AtomicU32]> = (0..futures).map(|_| AtomicU32::new(0)).collect();
        let wakers = Arc::<Mutex<Vec<Waker>>>::default();
        for future in 0..futures {
            let time = time.clone();
            let polls = polls.clone();
            let wakers = wakers.clone();
            streams.starter().start(Box::pin(std::future::poll_fn(move |cx| {
                time.fetch_add(nanos(Instant(poll_takes)), Ordering::Relaxed);
                polls[future].fetch_add(1, Ordering::Relaxed);
                wakers.lock().expect("nobody panicked").push(cx.waker().clone());
                Poll::Pending
            })));
        }
        Busy { streams, polls, wakers }
    }

    #[test]
    fn a_connection_is_behind_with_many_new_futures_but_not_with_many_busy_ones() {
        let Busy { mut streams, wakers, .. } = busy(3000, TURN_TIME / 20);
        let mut is_behind_after_turn = || {
            streams.begin_turn();
            streams.poll(&mut Context::from_waker(Waker::noop()));
            wakers.lock().expect("nobody panicked").drain(..).for_each(Waker::wake);
            streams.is_behind()
        };
        let behind = Vec::from_iter((0..400).map(|_| is_behind_after_turn()));
        assert!(behind[0]);
        assert!(!behind[200..].contains(&true));
    }

    #[test]
    fn a_turn_is_short_and_every_future_gets_its_turn() {
        let Busy { mut streams, polls, wakers } = busy(1000, TURN_TIME / 20);
        let counts = || polls.iter().map(|n| n.load(Ordering::Relaxed)).collect::<Vec<u32>>();
        for turn in 1..=100 {
            let before: u32 = counts().iter().sum();
            streams.begin_turn();
            streams.poll(&mut Context::from_waker(Waker::noop()));
            let polled = counts().iter().sum::<u32>() - before;
            assert!((20..20 + 8).contains(&polled), "{polled} polls in turn {turn}");
            wakers.lock().expect("nobody panicked").drain(..).for_each(Waker::wake);
        }
        let counts = counts();
        let least = counts.iter().min();
        let most = counts.iter().max();
        assert!(least >= Some(&1) && most <= Some(&4), "between {least:?} and {most:?} polls");
    }

    #[test]
    fn futures_end_with_their_connection() {
        let Busy { streams, polls, .. } = busy(3, Duration::ZERO);
        let starter = streams.starter();
        assert_eq!(Arc::strong_count(&polls), 4);
        drop(streams);
        assert_eq!(Arc::strong_count(&polls), 1);
        let late = polls.clone();
        starter.start(Box::pin(async move { drop(late) }));
        assert_eq!(Arc::strong_count(&polls), 1);
    }
}
