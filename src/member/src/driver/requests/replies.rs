//! Delivers the driver's responses to the waiting callers, all responses of a turn together.
//!
//! Each caller is a task on a serving thread. Waking that thread from the driver's thread costs a
//! system call. If it wakes for each response, it also writes each response to a socket separately.
//! So the driver collects the responses for each thread during a turn and sends them together. A
//! task on that thread delivers all of them before any connection is polled, so each connection
//! writes only once.
//!
//! A measurement with 1,000 concurrent puts showed the effect: system calls per put fell from 2.3
//! to 0.3, and CPU time per put fell by a third.
//!
//! Only frequent responses are collected: outcomes of commands, opened read barriers, and renewals.
//! The driver sends all other responses immediately.
//!
//! Invariants:
//! - Each response is delivered once, in the order in which the driver collected them.
//! - No response waits longer than until the end of the turn ([`Replies::end_turn`]).
//! - A caller gets its response on its own thread.

use mainstay_command::Outcome;
use mainstay_errors::ServeError;
use mainstay_runtime::{Executor, Runtime};
use tokio::sync::{mpsc, oneshot};

use super::{proposals, reads};

/// The channel to the caller of a proposal, read or renewal. `Replies` can batch its response.
pub struct Reply<T> {
    /// The number of the thread on which the caller waits, see [`Runtime::for_clients`].
    thread: usize,
    to: oneshot::Sender<Result<T, ServeError>>,
}

impl<T> Reply<T> {
    pub(crate) fn new(thread: usize, to: oneshot::Sender<Result<T, ServeError>>) -> Self {
        Self { thread, to }
    }

    /// Tells whether the caller has given up.
    pub(crate) fn is_closed(&self) -> bool {
        self.to.is_closed()
    }

    /// Sends the response at once. Use [`Replies`] for frequent responses.
    pub(crate) fn send(self, result: Result<T, ServeError>) {
        // An error means that the caller has given up, so nobody needs the response.
        let _ = self.to.send(result);
    }
}

enum Response {
    Outcome(proposals::Reply, Result<Outcome, ServeError>),
    Read(reads::Reply),
    Renewal(Reply<i64>, i64),
}

/// The responses of a turn for the callers on one thread.
struct Batch {
    turn: Vec<Response>,
    post: mpsc::UnboundedSender<Vec<Response>>,
}

/// Collects responses during one turn of the driver, so that each serving thread is woken once for
/// all of them.
pub(crate) struct Replies {
    /// One batch for each thread that serves clients.
    batches: Vec<Batch>,
}

impl Replies {
    /// Starts the tasks that deliver the responses.
    pub(crate) fn new(runtime: &Runtime) -> Self {
        let start = |thread: &Runtime| {
            let (post, mut posted) = mpsc::unbounded_channel();
            thread.spawn(Executor::Serve, "replies", async move {
                while let Some(turn) = posted.recv().await {
                    give(turn);
                }
            });
            Batch { turn: Vec::new(), post }
        };
        Self { batches: runtime.for_clients().iter().map(start).collect() }
    }

    pub(crate) fn outcome(&mut self, to: proposals::Reply, outcome: Result<Outcome, ServeError>) {
        self.batches[to.thread].turn.push(Response::Outcome(to, outcome));
    }

    /// Collects an opened read barrier.
    pub(crate) fn read(&mut self, to: reads::Reply) {
        self.batches[to.thread].turn.push(Response::Read(to));
    }

    pub(crate) fn renewal(&mut self, to: Reply<i64>, ttl: i64) {
        self.batches[to.thread].turn.push(Response::Renewal(to, ttl));
    }

    /// Asserts that no response waits for the next turn.
    pub(crate) fn check(&self) {
        let left: usize = self.batches.iter().map(|batch| batch.turn.len()).sum();
        assert_eq!(left, 0, "responses were not sent");
    }

    /// Sends the collected responses to the serving threads.
    pub(crate) fn end_turn(&mut self) {
        self.batches.iter_mut().for_each(Batch::send);
    }
}

impl Batch {
    fn send(&mut self) {
        if mainstay_runtime::buggify!("responses_go_one_by_one") {
            self.turn.drain(..).for_each(|result| drop(self.post.send(vec![result])));
        }
        if !self.turn.is_empty() {
            // An error means that the serving thread has ended, so nobody waits for the responses.
            let _ = self.post.send(std::mem::take(&mut self.turn));
        }
    }
}

/// Delivers a batch of responses to their callers.
fn give(turn: Vec<Response>) {
    for result in turn {
        match result {
            Response::Outcome(to, outcome) => to.send(outcome),
            Response::Read(to) => to.send(Ok(())),
            Response::Renewal(to, ttl) => to.send(Ok(ttl)),
        }
    }
}

#[cfg(test)]
impl Replies {
    /// Creates replies without a task. Tests call [`Replies::give_here`] instead.
    pub(crate) fn on_the_spot() -> Self {
        Self { batches: vec![Batch { turn: Vec::new(), post: mpsc::unbounded_channel().0 }] }
    }

    /// Delivers the collected responses.
    pub(crate) fn give_here(&mut self) {
        self.batches.iter_mut().for_each(|batch| give(std::mem::take(&mut batch.turn)));
    }
}

#[cfg(test)]
impl<T> From<oneshot::Sender<Result<T, ServeError>>> for Reply<T> {
    fn from(to: oneshot::Sender<Result<T, ServeError>>) -> Self {
        Self::new(0, to)
    }
}
