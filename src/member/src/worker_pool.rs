//! A pool of workers that share one fair queue.
//!
//! Invariants:
//! - Every job runs once, unless its caller has given up.
//! - No job waits while a worker is free.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use mainstay_errors::ServeError;
use mainstay_runtime::{Job, Worker};
use mainstay_types::Origin;
use tokio::sync::oneshot;

use super::fair_queue::FairQueue;

pub(crate) struct WorkerPool {
    members: Vec<Arc<PoolWorker>>,
    waiting: Arc<Mutex<FairQueue<Job>>>,
}

/// A worker that takes jobs from the queue.
struct PoolWorker {
    worker: Worker,
    /// The number of `schedule` calls that the worker has not finished yet.
    pending: AtomicUsize,
}

impl PoolWorker {
    /// Makes the worker run the next job of the fair queue.
    fn schedule(self: &Arc<Self>, waiting: Arc<Mutex<FairQueue<Job>>>) {
        self.pending.fetch_add(1, Ordering::Relaxed);
        let member = self.clone();
        self.worker.run(move || {
            let next = lock(&waiting).pop();
            if let Some((_, job)) = next {
                job();
            }
            // A waiting job may have been scheduled on another worker that is still busy. Take that
            // job instead of going idle.
            let left = member.pending.fetch_sub(1, Ordering::Relaxed) - 1;
            if left == 0 && !lock(&waiting).is_empty() {
                member.schedule(waiting);
            }
        });
    }
}

fn lock(waiting: &Mutex<FairQueue<Job>>) -> MutexGuard<'_, FairQueue<Job>> {
    waiting.lock().expect("nobody panics with this lock held")
}

impl WorkerPool {
    pub(crate) fn new(workers: Vec<Worker>) -> Self {
        let member = |worker| Arc::new(PoolWorker { worker, pending: AtomicUsize::new(0) });
        Self { members: workers.into_iter().map(member).collect(), waiting: Arc::default() }
    }

    /// Runs work for a request and returns the result.
    ///
    /// # Errors
    /// When the member stops, or the work failed.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        of: Origin,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        let (reply, result) = oneshot::channel();
        // The queue does not own the work, so a caller that gives up frees it at once.
        let owned = Arc::new(Mutex::new(Some(work)));
        let work = Arc::downgrade(&owned);
        let job = move || {
            let Some(work) = work.upgrade().and_then(|work| work.lock().ok()?.take()) else {
                return;
            };
            // A panic on a worker normally ends the process. But a panic in a request should end
            // only that request.
            let work = std::panic::AssertUnwindSafe(work);
            if let Ok(done) = std::panic::catch_unwind(work) {
                let _ = reply.send(done);
            }
        };
        lock(&self.waiting).push(of, Box::new(job));
        let free = self.members.iter().min_by_key(|member| member.pending.load(Ordering::Relaxed));
        free.expect("a pool has a worker").schedule(self.waiting.clone());
        result.await.map_err(|_| ServeError::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn client(connection: u64) -> Origin {
        Origin::Client(Default::default(), mainstay_types::ConnectionId(connection))
    }

    type Queue = Arc<Mutex<VecDeque<Job>>>;

    fn queue() -> (Queue, Worker) {
        let queue = Queue::default();
        let jobs = queue.clone();
        (queue, Worker::new(move |job| jobs.lock().unwrap().push_back(job)))
    }

    fn step(queue: &Queue) -> bool {
        let job = queue.lock().unwrap().pop_front();
        job.map(|job| job()).is_some()
    }

    #[test]
    fn no_work_waits_for_one_worker_while_another_one_is_free() {
        let (busy, first) = queue();
        let (free, second) = queue();
        let pool = Arc::new(WorkerPool::new(vec![first, second]));
        let done = Arc::new(AtomicUsize::new(0));
        let mut context = Context::from_waker(Waker::noop());
        let mut works: Vec<_> = (0..6)
            .map(|of| {
                let pool = pool.clone();
                let done = done.clone();
                Box::pin(async move {
                    let work = move || done.fetch_add(1, Ordering::Relaxed);
                    pool.run(client(of), work).await
                })
            })
            .collect();
        for work in &mut works {
            assert!(work.as_mut().poll(&mut context).is_pending());
        }
        assert_eq!((busy.lock().unwrap().len(), free.lock().unwrap().len()), (3, 3));
        while step(&free) {}
        assert_eq!(done.load(Ordering::Relaxed), 6, "the first worker never had time");
        while step(&busy) {}
        assert!(works.iter_mut().all(|work| work.as_mut().poll(&mut context).is_ready()));
    }

    #[test]
    fn a_client_with_one_request_does_not_wait_for_all_requests_of_another_one() {
        let (queue, worker) = queue();
        let pool = WorkerPool::new(vec![worker]);
        let done = Arc::new(Mutex::new(Vec::new()));
        let work = |of: u64, number: u32| {
            let done = done.clone();
            pool.run(client(of), move || done.lock().unwrap().push((of, number)))
        };
        let mut many: Vec<_> = (0..5).map(|number| Box::pin(work(1, number))).collect();
        let mut one = pin!(work(2, 0));
        let mut context = Context::from_waker(Waker::noop());
        for work in &mut many {
            assert!(work.as_mut().poll(&mut context).is_pending());
        }
        assert!(one.as_mut().poll(&mut context).is_pending());
        // This caller gives up, so nothing is done for it.
        drop(many.remove(3));
        while step(&queue) {}
        assert!(matches!(one.as_mut().poll(&mut context), Poll::Ready(Ok(()))));
        assert_eq!(*done.lock().unwrap(), [(1, 0), (2, 0), (1, 1), (1, 2), (1, 4)]);
    }
}
