//! A TCP relay that makes a link slow or long.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// A link. All connections and both directions share its rate, so it does not matter which member
/// dials. Clones share it too.
#[derive(Clone)]
pub(crate) struct Link {
    /// The bytes per second, if they are limited.
    rate: Option<f64>,
    round_trip: Duration,
    /// When the link will have sent all bytes that it has taken.
    free_at: Arc<Mutex<Instant>>,
}

impl Link {
    /// Makes an idle link.
    pub(crate) fn new(rate: Option<f64>, round_trip: Duration) -> Self {
        Self { rate, round_trip, free_at: Arc::new(Mutex::new(Instant::now())) }
    }
}

/// A port that leads to another one over a link. Dropping it closes its connections.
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
        let (link, is_slow) = (link.clone(), link.rate.is_some());
        // On a slow link, the senders must feel the limit. Otherwise, the relay's buffers would
        // take everything.
        let socket = move || {
            let socket = TcpSocket::new_v4()?;
            if is_slow {
                socket.set_recv_buffer_size(32 << 10)?;
            }
            std::io::Result::Ok(socket)
        };
        let (front, target) = (socket()?, target.parse()?);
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
                    let (near, far) = (near.into_split(), far.into_split());
                    tokio::try_join!(carry(near.0, far.1, &link), carry(far.0, near.1, &link))
                });
            }
        });
        Ok(Self { address, task })
    }
}

/// Carries one direction of a connection.
async fn carry(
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
                    let mut free_at = link.free_at.lock().expect("nobody panics with the lock");
                    *free_at = left_at.max(*free_at) + Duration::from_secs_f64(count as f64 / rate);
                    *free_at
                };
            }
            let _ = entered.send((left_at + link.round_trip / 2, buffer[..count].to_vec()));
            // The timers are not exact, so the next read comes a little early.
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
