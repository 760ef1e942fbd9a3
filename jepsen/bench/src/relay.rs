//! A TCP proxy that limits bandwidth and adds latency.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// An emulated network link. Its bandwidth is shared by all clones, all connections and both
/// directions, so it does not matter which member opens a connection.
#[derive(Clone)]
pub(crate) struct Link {
    /// Bytes per second, or `None` for unlimited.
    rate: Option<f64>,
    round_trip: Duration,
    /// When the link will have finished transmitting everything queued so far.
    free_at: Arc<Mutex<Instant>>,
}

impl Link {
    pub(crate) fn new(rate: Option<f64>, round_trip: Duration) -> Self {
        Self { rate, round_trip, free_at: Arc::new(Mutex::new(Instant::now())) }
    }
}

/// A listener that forwards connections over a [`Link`]. Dropping it closes them.
pub(crate) struct Relay {
    /// `host:port` of the relay.
    pub address: String,
    task: JoinHandle<()>,
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Relay {
    /// Starts a relay to `target`, which is `host:port`.
    pub(crate) fn start(target: &str, link: &Link) -> Result<Self> {
        let is_slow = link.rate.is_some();
        let link = link.clone();
        // Keep the receive buffers small on a rate-limited link. Large ones would absorb the data,
        // and the sender would never see backpressure.
        let socket = move || {
            let socket = TcpSocket::new_v4()?;
            if is_slow {
                socket.set_recv_buffer_size(32 << 10)?;
            }
            std::io::Result::Ok(socket)
        };
        let front = socket()?;
        let target = target.parse()?;
        front.bind(([127, 0, 0, 1], harness::free_ports(1)?[0]).into())?;
        let listener = front.listen(64)?;
        let address = listener.local_addr()?.to_string();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((near, _)) = listener.accept().await {
                let link = link.clone();
                connections.spawn(async move {
                    // TCP's handshake takes a round trip.
                    tokio::time::sleep(link.round_trip).await;
                    let far = socket()?.connect(target).await?;
                    [&near, &far]
                        .into_iter()
                        .try_for_each(|end| TcpStream::set_nodelay(end, true))?;
                    let near = near.into_split();
                    let far = far.into_split();
                    tokio::try_join!(forward(near.0, far.1, &link), forward(far.0, near.1, &link))
                });
            }
        });
        Ok(Self { address, task })
    }
}

/// Forwards one direction of a connection, delaying each chunk by its transmission time plus half
/// the round trip.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    link: &Link,
) -> std::io::Result<()> {
    let (entered, mut in_flight) = mpsc::unbounded_channel();
    let enter = async move {
        let mut buffer = vec![0; if link.rate.is_some() { 8 << 10 } else { 1 << 20 }];
        while let count @ 1.. = from.read(&mut buffer).await.unwrap_or(0) {
            let mut left_at = Instant::now();
            if let Some(rate) = link.rate {
                left_at = {
                    let mut free_at = link.free_at.lock().expect("the lock is not poisoned");
                    *free_at = left_at.max(*free_at) + Duration::from_secs_f64(count as f64 / rate);
                    *free_at
                };
            }
            let _ = entered.send((left_at + link.round_trip / 2, buffer[..count].to_vec()));
            // Wake up 3 ms early, so that a late timer doesn't leave the link idle.
            if link.rate.is_some() {
                sleep_until(left_at - Duration::from_millis(3)).await;
            }
        }
    };
    let arrive = async {
        while let Some((due, bytes)) = in_flight.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::join!(enter, arrive).1
}
