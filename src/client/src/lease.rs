//! Keeps a lease alive.

use std::time::Duration;

use mainstay_net::Channel;
use mainstay_proto::etcdserverpb::lease_client::LeaseClient;
use mainstay_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use mainstay_runtime::Instant;
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Streaming};

use super::auth::signed;
use super::{Client, Error};

/// The lease is renewed after a third of its TTL, so there is time for a second attempt.
const BEATS: u32 = 3;

/// The minimum pause between two renewals.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// The pause after a failed attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Renews a lease as long as the caller calls [`next`](Self::next).
pub struct KeepAlive {
    client: Client,
    id: i64,
    stream: Option<Stream>,
    confirmed: Option<Confirmation>,
}

/// When the server last confirmed the lease, and its TTL then.
#[derive(Clone, Copy)]
struct Confirmation {
    at: Instant,
    ttl: Duration,
}

struct Stream {
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
    channel: Channel,
}

impl Client {
    /// Starts to keep a lease alive. Nothing is sent before the first `next`.
    #[must_use]
    pub fn keep_alive(&self, id: i64) -> KeepAlive {
        KeepAlive { client: self.clone(), id, stream: None, confirmed: None }
    }
}

impl KeepAlive {
    /// Notes that the server has just granted or renewed the lease for `ttl` seconds.
    pub fn confirm(&mut self, ttl: i64) {
        let ttl = Duration::from_secs(u64::try_from(ttl).unwrap_or(0));
        self.confirmed = Some(Confirmation { at: self.client.runtime().now(), ttl });
    }

    /// Waits for a third of the TTL if that is known, renews the lease, and returns the response.
    /// Its TTL is not above zero if the lease has ended. As in etcd's client, a lease also counts
    /// as ended when no server has confirmed it for a whole TTL.
    ///
    /// # Errors
    /// When the server permanently rejects the request.
    pub async fn next(&mut self) -> Result<LeaseKeepAliveResponse, Error> {
        let client = self.client.clone();
        let pause = self.confirmed.map(|it| (it.ttl / BEATS).max(PAUSE_MIN));
        client.runtime().sleep(pause.unwrap_or_default()).await;
        let expiry = self.confirmed.map(|it| it.at + it.ttl);
        let ended = LeaseKeepAliveResponse { id: self.id, ..Default::default() };
        let renewal = client.until(expiry, self.renew_with_fallback(pause));
        let response = renewal.await.unwrap_or(Ok(ended))?;
        self.confirm(response.ttl);
        Ok(response)
    }

    /// Renews the lease. If that takes longer than `delay`, also tries the next endpoint. The first
    /// attempt continues, because the other servers may be just as slow.
    async fn renew_with_fallback(
        &mut self,
        delay: Option<Duration>,
    ) -> Result<LeaseKeepAliveResponse, Error> {
        let Some(delay) = delay else { return self.renew_anywhere().await };
        let mut fallback = self.client.keep_alive(self.id);
        let second_attempt = async {
            fallback.client.runtime().sleep(delay).await;
            fallback.client.move_on();
            fallback.renew_anywhere().await
        };
        tokio::select! {
            biased;
            result = self.renew_anywhere() => result,
            result = second_attempt => {
                self.stream = fallback.stream;
                result
            }
        }
    }

    /// Tries the endpoints in turn. Repeating a renewal does no harm.
    async fn renew_anywhere(&mut self) -> Result<LeaseKeepAliveResponse, Error> {
        let client = self.client.clone();
        let mut logins = 0;
        loop {
            let status = match self.renew(&mut logins).await {
                Err(Error::Status(status)) => status,
                result => return result,
            };
            let has_new_login = client.renews_token(status.message(), &mut logins);
            if !has_new_login {
                let is_temporary =
                    matches!(status.code(), Code::Unavailable | Code::ResourceExhausted);
                if !is_temporary && !client.needs_voter(&status) {
                    return Err(Error::Status(status));
                }
                client.move_on();
            }
            self.stream = None;
            client.runtime().sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends one renewal and waits for its response. Opens the stream first if necessary.
    async fn renew(&mut self, logins: &mut u32) -> Result<LeaseKeepAliveResponse, Error> {
        let ended = || Error::Status(tonic::Status::unavailable("the stream has ended"));
        let request = LeaseKeepAliveRequest { id: self.id };
        match &self.stream {
            Some(stream) => stream.requests.send(request).await.map_err(|_| ended())?,
            None => self.stream = Some(Stream::open(&self.client, self.id, logins).await?),
        }
        let stream = self.stream.as_mut().expect("made above");
        let response = self.client.unless_frozen(&stream.channel, stream.responses.message()).await;
        response.map_err(Error::of)?.ok_or_else(ended)
    }
}

impl Stream {
    /// Opens a stream, and sends the first renewal of the lease `id`.
    async fn open(client: &Client, id: i64, logins: &mut u32) -> Result<Self, Error> {
        let open = |channel, token| async move {
            let (sender, receiver) = mpsc::channel(1);
            // Queue the first renewal before opening the stream, because the server may not send
            // its response headers until it has a request.
            let _ = sender.send(LeaseKeepAliveRequest { id }).await;
            let request = signed(Request::new(ReceiverStream::new(receiver)), token);
            let responses = LeaseClient::new(channel).lease_keep_alive(request).await?;
            Ok((sender, responses.into_inner()))
        };
        let ((requests, responses), channel) = client.open_signed(logins, open).await?;
        Ok(Self { requests, responses, channel })
    }
}
