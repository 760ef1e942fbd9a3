//! Keeps a lease alive.

use std::time::Duration;

use mainstay_net::Channel;
use mainstay_proto::etcdserverpb::lease_client::LeaseClient;
use mainstay_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Streaming};

use super::auth::signed;
use super::{Client, Error};

/// The lease is renewed after a third of its TTL, so there is time for three attempts.
const BEATS: u64 = 3;

/// The minimum pause between two renewals.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// Renews a lease as long as the caller calls [`next`](Self::next).
pub struct KeepAlive {
    client: Client,
    id: i64,
    stream: Option<Stream>,
    pause: Option<Duration>,
}

/// The request sender and the responses of a keep-alive stream, and the connection that carries it.
type Stream = ((mpsc::Sender<LeaseKeepAliveRequest>, Streaming<LeaseKeepAliveResponse>), Channel);

impl Client {
    /// Starts to keep a lease alive. Nothing is sent before the first `next`.
    #[must_use]
    pub fn keep_alive(&self, id: i64) -> KeepAlive {
        KeepAlive { client: self.clone(), id, stream: None, pause: None }
    }
}

impl KeepAlive {
    /// Waits for a third of the TTL (except in the first call), renews the lease, and returns the
    /// response. If the lease does not exist any more, the TTL in the response is not above zero.
    /// If the connection breaks, a new one is made, because repeating a renewal does no harm.
    ///
    /// # Errors
    /// When the server permanently rejects the request.
    pub async fn next(&mut self) -> Result<LeaseKeepAliveResponse, Error> {
        if let Some(pause) = self.pause {
            self.client.runtime().sleep(pause).await;
        }
        let mut logins = 0;
        loop {
            match self.renew().await {
                Ok(response) => {
                    let ttl = u64::try_from(response.ttl).unwrap_or(0);
                    let third = Duration::from_secs(ttl) / u32::try_from(BEATS).unwrap_or(1);
                    self.pause = Some(third.max(PAUSE_MIN));
                    return Ok(response);
                }
                Err(Error::Status(status))
                    if self.client.renews_token(status.message(), &mut logins) =>
                {
                    self.stream = None
                }
                Err(error)
                    if matches!(error.code(), Code::Unavailable | Code::ResourceExhausted) =>
                {
                    self.stream = None;
                    self.client.move_on();
                    self.client.runtime().sleep(PAUSE_MIN).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends one renewal and waits for its response. Opens the stream first if necessary.
    async fn renew(&mut self) -> Result<LeaseKeepAliveResponse, Error> {
        if self.stream.is_none() {
            let id = self.id;
            let open = |channel, token| async move {
                let (sender, receiver) = mpsc::channel(1);
                // Queue the first renewal before opening the stream, because the server may not
                // send its response headers until it has a request.
                let _ = sender.send(LeaseKeepAliveRequest { id }).await;
                let request = signed(Request::new(ReceiverStream::new(receiver)), token);
                let responses = LeaseClient::new(channel).lease_keep_alive(request).await?;
                Ok((sender, responses.into_inner()))
            };
            self.stream = Some(self.client.open_signed(open).await?);
        } else if let Some(((sender, _), _)) = &self.stream
            && sender.send(LeaseKeepAliveRequest { id: self.id }).await.is_err()
        {
            return Err(Error::Status(tonic::Status::unavailable("the stream has ended")));
        }
        let ((_, responses), channel) = self.stream.as_mut().expect("made above");
        let response = self.client.unless_frozen(channel, responses.message()).await;
        match response.map_err(Error::of)? {
            Some(response) => Ok(response),
            None => Err(Error::Status(tonic::Status::unavailable("the stream has ended"))),
        }
    }
}
