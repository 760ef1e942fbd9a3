//! Delivers the driver's answers to the waiting callers, all answers of a turn together.
//!
//! Each caller is a task on a serving thread. Waking that thread from the driver's thread costs a system call.
//! If it wakes for each answer, it also writes each answer to a socket separately. So the driver collects the
//! answers for each thread during a turn and sends them together. A task on that thread delivers all of them before any
//! connection is polled, so each connection writes only once.
//!
//! A measurement with 1,000 concurrent puts showed the effect: system calls per put fell from 2.3 to 0.3, and
//! CPU time per put fell by a third.
//!
//! Only frequent answers are collected: outcomes of commands, opened read barriers, and renewals. The driver sends all other
//! answers immediately.
//!
//! Invariants:
//! - Each answer is delivered once, in the order in which the driver collected them.
//! - No answer waits longer than until the end of the turn ([`Replies::end_turn`]).
//! - A caller gets its answer on its own thread.

use mainstay_runtime::{Executor, Runtime};
use mainstay_store::command::Outcome;
use tokio::sync::{mpsc, oneshot};

use super::{proposals, reads};
use crate::common::error::ServeError;

/// The channel to a caller whose answer is frequent.
pub(crate) struct Reply<T> {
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

    /// Sends the answer at once. Use [`Replies`] for frequent answers.
    pub(crate) fn send(self, answer: Result<T, ServeError>) {
        // An error means that the caller has given up, so nobody needs the answer.
        let _ = self.to.send(answer);
    }
}

enum Answer {
    Outcome(proposals::Reply, Result<Outcome, ServeError>),
    Read(reads::Reply),
    Renewal(Reply<i64>, i64),
}

/// The answers of a turn for the callers on one thread.
struct Batch {
    turn: Vec<Answer>,
    post: mpsc::UnboundedSender<Vec<Answer>>,
}

/// The answers of a turn.
pub(crate) struct Replies {
    /// One batch for each thread that serves clients.
    batches: Vec<Batch>,
}

impl Replies {
    /// Starts the tasks that deliver the answers.
    pub(crate) fn new(runtime: &Runtime) -> Self {
        let start = |thread: &Runtime| {
            let (post, mut turns) = mpsc::unbounded_channel();
            thread.spawn(Executor::Serve, "replies", async move {
                while let Some(turn) = turns.recv().await {
                    give(turn);
                }
            });
            Batch { turn: Vec::new(), post }
        };
        Self { batches: runtime.for_clients().iter().map(start).collect() }
    }

    /// Collects the outcome of a command.
    pub(crate) fn outcome(&mut self, to: proposals::Reply, outcome: Result<Outcome, ServeError>) {
        self.batches[to.thread].turn.push(Answer::Outcome(to, outcome));
    }

    /// Collects an opened read barrier.
    pub(crate) fn read(&mut self, to: reads::Reply) {
        self.batches[to.thread].turn.push(Answer::Read(to));
    }

    /// Collects the TTL of a renewed lease.
    pub(crate) fn renewal(&mut self, to: Reply<i64>, ttl: i64) {
        self.batches[to.thread].turn.push(Answer::Renewal(to, ttl));
    }

    /// Asserts that no answer waits for the next turn.
    pub(crate) fn check(&self) {
        let left: usize = self.batches.iter().map(|batch| batch.turn.len()).sum();
        assert_eq!(left, 0, "answers were not sent");
    }

    /// Sends the collected answers to the serving threads.
    pub(crate) fn end_turn(&mut self) {
        self.batches.iter_mut().for_each(Batch::send);
    }
}

impl Batch {
    fn send(&mut self) {
        if mainstay_runtime::buggify!("answers_go_one_by_one") {
            self.turn.drain(..).for_each(|answer| drop(self.post.send(vec![answer])));
        }
        if !self.turn.is_empty() {
            // An error means that the serving thread has ended, so nobody waits for the answers.
            let _ = self.post.send(std::mem::take(&mut self.turn));
        }
    }
}

fn give(turn: Vec<Answer>) {
    for answer in turn {
        match answer {
            Answer::Outcome(to, outcome) => to.send(outcome),
            Answer::Read(to) => to.send(Ok(())),
            Answer::Renewal(to, ttl) => to.send(Ok(ttl)),
        }
    }
}

#[cfg(test)]
impl Replies {
    /// Creates replies without a task. Tests call [`Replies::give_here`] instead.
    pub(crate) fn on_the_spot() -> Self {
        Self { batches: vec![Batch { turn: Vec::new(), post: mpsc::unbounded_channel().0 }] }
    }

    /// Delivers the collected answers.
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
