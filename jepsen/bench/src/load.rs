//! Load: a fixed number of requests is always in flight.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;

/// The result of a load.
#[derive(Clone, Debug, Default)]
pub(crate) struct Done {
    /// The number of successful responses, or of received events.
    pub count: u64,
    /// How long the load ran.
    pub took: Duration,
    /// Each response's latency in microseconds, sorted.
    pub latencies: Vec<u32>,
}

impl Done {
    /// Responses per second.
    pub(crate) fn rate(&self) -> f64 {
        self.count as f64 / self.took.as_secs_f64().max(1e-9)
    }

    /// Returns the latency that this part of the responses did not exceed, in microseconds.
    pub(crate) fn percentile(&self, part: f64) -> u32 {
        let last = self.latencies.len().saturating_sub(1);
        self.latencies.get((last as f64 * part) as usize).copied().unwrap_or(0)
    }
}

/// Keeps `in_flight` calls going for `time`. Each call gets its own number. The first failure ends
/// all of them.
pub(crate) async fn closed_loop<F, C>(in_flight: usize, time: Duration, call: C) -> Result<Done>
where
    C: Fn(u64) -> F + Clone + Send + 'static,
    F: Future<Output = Result<(), tonic::Status>> + Send,
{
    let next = Arc::new(AtomicU64::new(0));
    let (started, mut slots) = (Instant::now(), Vec::new());
    for _ in 0..in_flight {
        let (next, call) = (next.clone(), call.clone());
        slots.push(tokio::spawn(async move {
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
    for slot in slots {
        latencies.extend(slot.await??);
    }
    let took = started.elapsed();
    latencies.sort_unstable();
    Ok(Done { count: latencies.len() as u64, took, latencies })
}

/// Calls `call` with all numbers below `count`, `in_flight` at a time.
pub(crate) async fn each<F, C>(count: u64, in_flight: usize, call: C) -> Result<()>
where
    C: Fn(u64) -> F + Clone + Send + 'static,
    F: Future<Output = Result<(), tonic::Status>> + Send,
{
    let next = Arc::new(AtomicU64::new(0));
    let mut slots = Vec::new();
    for _ in 0..in_flight {
        let (next, call) = (next.clone(), call.clone());
        slots.push(tokio::spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return Ok::<_, tonic::Status>(());
                }
                call(number).await?;
            }
        }));
    }
    for slot in slots {
        slot.await??;
    }
    Ok(())
}
