//! Time limits that never end a response while it is still arriving.
//!
//! On a slow link, one message can take many minutes. A short response can also wait behind the
//! data of other calls, because they share a connection. Pings and occasional responses to other
//! calls extend no limit, so a dead stream is still noticed.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use mainstay_net::Channel;
use mainstay_runtime::{Elapsed, Runtime, timeout};

use super::{Client, WINDOW_BYTES};

/// Above this incoming data rate, the connection counts as busy. A call that receives nothing may
/// then just be queued behind other calls, so its idle timeout is extended.
const BUSY_BYTES_PER_SECOND: u128 = 4000;

/// A call's idle timeout is no longer extended once other calls have received this many bytes,
/// because no more can be queued ahead of it. This is two stream windows: one for a watch and one
/// for a backup.
const QUEUE_BYTES_MAX: u64 = 2 * WINDOW_BYTES as u64;

impl Client {
    /// Returns a clone that treats each call's `limit` as an idle timeout instead of a deadline.
    /// See [`Client::unless_silent`].
    #[must_use]
    pub fn patient(&self) -> Self {
        Self { is_patient: true, ..self.clone() }
    }

    /// Waits for `future`, which reads responses through this client, with an idle timeout of
    /// `limit`.
    ///
    /// # Errors
    /// If the future receives nothing for `limit`, unless its data may be queued behind that of
    /// other calls.
    pub async fn unless_silent<T>(
        &self,
        limit: Duration,
        future: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        let received = || self.shared.channels.iter().map(Channel::body_bytes).sum();
        wait(self.runtime(), limit, received, future).await
    }
}

/// Waits for `future` with an idle timeout of `limit`. `received` returns the total bytes of all
/// calls. Any increase during a poll of `future` counts as progress of that future.
async fn wait<T>(
    runtime: &Runtime,
    limit: Duration,
    received: impl Fn() -> u64,
    future: impl Future<Output = T>,
) -> Result<T, Elapsed> {
    let mut future = std::pin::pin!(future);
    let mut overtaken = 0;
    loop {
        let start = received();
        let step = poll_fn(|cx| {
            let before = received();
            match future.as_mut().poll(cx) {
                Poll::Pending if received() > before => Poll::Ready(None),
                polled => polled.map(Some),
            }
        });
        match timeout(runtime, limit, step).await {
            Ok(Some(output)) => return Ok(output),
            Ok(None) => overtaken = 0,
            Err(elapsed) => {
                let others = received() - start;
                overtaken += others;
                let is_busy = u128::from(others) * 1000 > BUSY_BYTES_PER_SECOND * limit.as_millis();
                if !is_busy || overtaken > QUEUE_BYTES_MAX {
                    return Err(elapsed);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use mainstay_runtime::tokio::{Settings, Tokio};

    use super::*;

    /// Tells whether a response arrives that takes five limits. It gets `own` bytes in each step,
    /// and other calls get `others`.
    ///
    /// One task polls everything in a fixed order, so the load of the machine changes nothing.
    fn arrives(own: u64, others: u64) -> bool {
        let test = async |runtime: Runtime| {
            let received = Cell::new(0);
            let step = Duration::from_millis(1);
            let traffic = async {
                loop {
                    runtime.sleep(step).await;
                    received.set(received.get() + others);
                }
            };
            let response = async {
                for _ in 0..100 {
                    runtime.sleep(step).await;
                    received.set(received.get() + own);
                }
            };
            tokio::select! {
                biased;
                never = traffic => never,
                result = wait(&runtime, 20 * step, || received.get(), response) => result.is_ok(),
            }
        };
        Tokio::start(Settings::default(), test).expect("a runtime")
    }

    #[test]
    fn a_response_may_take_long_while_it_or_the_data_before_it_arrives() {
        assert!(arrives(1, 0));
        assert!(arrives(0, 1000));
    }

    #[test]
    fn other_calls_do_not_keep_a_dead_stream_alive() {
        assert!(!arrives(0, 0));
        assert!(!arrives(0, 1), "short responses fill no link");
        assert!(!arrives(0, QUEUE_BYTES_MAX / 10), "no queue is that long");
    }
}
