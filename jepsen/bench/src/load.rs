//! Closed-loop load generators, which keep a fixed number of requests in flight.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;

#[derive(Clone, Debug, Default)]
pub(crate) struct LoadResult {
    /// The number of successful responses, or of received events.
    pub count: u64,
    pub took: Duration,
    /// Each response's latency in microseconds, sorted.
    pub latencies: Vec<u32>,
}

impl LoadResult {
    /// Responses per second.
    pub(crate) fn rate(&self) -> f64 {
        self.count as f64 / self.took.as_secs_f64().max(1e-9)
    }

    /// Returns the latency in microseconds at `quantile` (0.99 for p99), or 0 if there are no
    /// samples.
    pub(crate) fn percentile(&self, quantile: f64) -> u32 {
        let last = self.latencies.len().saturating_sub(1);
        self.latencies.get((last as f64 * quantile) as usize).copied().unwrap_or(0)
    }
}

/// Keeps `in_flight` calls running for `time`, passing each call a unique sequence number. Returns
/// an error if any call fails.
pub(crate) async fn closed_loop<F, C>(
    in_flight: usize,
    time: Duration,
    call: C,
) -> Result<LoadResult>
where
    C: Fn(u64) -> F + Clone + Send + 'static,
    F: Future<Output = Result<(), tonic::Status>> + Send,
{
    let next = Arc::new(AtomicU64::new(0));
    let started = Instant::now();
    let mut workers = Vec::new();
    for _ in 0..in_flight {
        let next = next.clone();
        let call = call.clone();
        workers.push(tokio::spawn(async move {
            let mut latencies = Vec::new();
            while started.elapsed() < time {
                let sent = Instant::now();
                call(next.fetch_add(1, Ordering::Relaxed)).await?;
                latencies.push(u32::try_from(sent.elapsed().as_micros()).unwrap_or(u32::MAX));
            }
            Ok::<_, tonic::Status>(latencies)
        }));
    }
    let mut latencies = Vec::new();
    for worker in workers {
        latencies.extend(worker.await??);
    }
    let took = started.elapsed();
    latencies.sort_unstable();
    Ok(LoadResult { count: latencies.len() as u64, took, latencies })
}

/// Calls `call` once for each number in `0..count`, with up to `in_flight` calls running
/// concurrently.
pub(crate) async fn for_each_concurrent<F, C>(count: u64, in_flight: usize, call: C) -> Result<()>
where
    C: Fn(u64) -> F + Clone + Send + 'static,
    F: Future<Output = Result<(), tonic::Status>> + Send,
{
    let next = Arc::new(AtomicU64::new(0));
    let mut workers = Vec::new();
    for _ in 0..in_flight {
        let next = next.clone();
        let call = call.clone();
        workers.push(tokio::spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return Ok::<_, tonic::Status>(());
                }
                call(number).await?;
            }
        }));
    }
    for worker in workers {
        worker.await??;
    }
    Ok(())
}
