//! The ways of sending abusive requests. An attack runs until its future is dropped, which closes
//! its connections.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use h2::client::SendRequest;
use http::{HeaderMap, HeaderValue};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::report::Counts;

/// The largest flow-control window that HTTP/2 allows.
const WINDOW_MAX: u32 = (1 << 31) - 1;

/// What an abuser does in one round.
#[derive(Clone)]
pub(crate) enum Attack {
    /// Makes gRPC calls on one connection.
    Calls(Calls),
    /// Sends pre-encoded HTTP/2 frames regardless of the member's limits, and never reads.
    Frames { port: Port, requests: u64, bytes: Bytes },
    /// Opens connections, and sends only a greeting on each.
    Idle { connections: usize, greeting: Bytes },
    /// Posts a body to the JSON gateway on each connection, and reads only the status.
    Json { path: &'static str, connections: usize, body: Bytes },
}

#[derive(Clone, Copy)]
pub(crate) enum Port {
    Client,
    Metrics,
}

/// A group of identical gRPC calls.
#[derive(Clone, Default)]
pub(crate) struct Calls {
    pub method: &'static str,
    /// The request messages, each with its 5-byte gRPC prefix.
    pub body: Bytes,
    /// The number of concurrent calls.
    pub streams: usize,
    /// If set, each stream repeats its call forever, sleeping this long before each one.
    pub repeat: Option<Duration>,
    /// The value of `grpc-timeout`.
    pub deadline: Option<&'static str>,
    /// If set, the client never half-closes the stream.
    pub stays_open: bool,
    pub reader: Reader,
}

/// How a client reads responses.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Reader {
    /// At 32 MB/s on each stream.
    #[default]
    Fast,
    /// At 4 MB/s on each stream.
    Slow,
    /// Never releases flow-control capacity, so each stream stalls after its first window.
    StallsStreams,
    /// Grants the largest windows, and then stops reading from the socket.
    StallsSocket,
}

/// The member under attack, and the identity of the abuser.
#[derive(Clone)]
pub(crate) struct Target {
    pub client: String,
    pub metrics: String,
    pub token: Option<HeaderValue>,
    pub tally: Arc<Tally>,
}

/// What one abuser has sent and seen.
#[derive(Default)]
pub(crate) struct Tally {
    pub sent: AtomicU64,
    pub statuses: Counts,
}

impl Tally {
    /// Counts a request and its outcome. Returns `false` if it failed without a gRPC or HTTP
    /// status.
    async fn count(&self, request: impl Future<Output = Result<String>>) -> bool {
        self.sent.fetch_add(1, Ordering::Relaxed);
        let outcome = request.await;
        let has_status = outcome.is_ok();
        self.statuses.add(&outcome.unwrap_or_else(|error| describe(&error)));
        has_status
    }
}

fn describe(error: &anyhow::Error) -> String {
    let h2 = error.downcast_ref::<h2::Error>();
    match h2.and_then(|error| Some((error.is_reset(), error.reason()?))) {
        Some((true, reason)) => format!("stream reset ({reason:?})"),
        Some((false, reason)) => format!("GOAWAY ({reason:?})"),
        None => "connection closed or refused".to_owned(),
    }
}

impl Attack {
    /// Attacks a member until the future is dropped.
    pub(crate) async fn run(self, target: Target) {
        let mut tasks = JoinSet::new();
        let tally = target.tally.clone();
        match self {
            Self::Calls(calls) => {
                if let Err(error) = calls.start(&target, &mut tasks).await {
                    tally.count(async { Err(error) }).await;
                }
            }
            Self::Frames { port, requests, bytes } => {
                let address = match port {
                    Port::Client => &target.client,
                    Port::Metrics => &target.metrics,
                };
                if let Err(error) = flood(address, requests, &bytes, &tally).await {
                    tally.statuses.add(&describe(&error));
                }
            }
            Self::Idle { connections, greeting } => {
                for _ in 0..connections {
                    let target = target.clone();
                    let greeting = greeting.clone();
                    tasks.spawn(async move {
                        target.tally.count(idle(&target.client, &greeting)).await;
                    });
                }
            }
            Self::Json { path, connections, body } => {
                for _ in 0..connections {
                    let target = target.clone();
                    let body = body.clone();
                    tasks.spawn(async move {
                        let mut socket = None;
                        target.tally.count(post(&target, path, &body, &mut socket)).await;
                        pending().await
                    });
                }
            }
        }
        pending().await
    }
}

impl Calls {
    /// Connects, and starts a task for the connection and one for each stream.
    async fn start(self, target: &Target, tasks: &mut JoinSet<()>) -> Result<()> {
        let socket = TcpStream::connect(&target.client).await?;
        socket.set_nodelay(true)?;
        let (window, readable) = match self.reader {
            Reader::Fast => (1 << 20, u64::MAX),
            Reader::Slow | Reader::StallsStreams => (65_535, u64::MAX),
            Reader::StallsSocket => (WINDOW_MAX, 256 << 10),
        };
        let (input, output) = socket.into_split();
        // We never write to this pipe, so chaining it after `input` blocks reads forever once
        // `readable` bytes have arrived.
        let (silence, other_end) = tokio::io::duplex(1);
        let stalls = if self.reader == Reader::StallsSocket { u64::MAX } else { 0 };
        let socket = tokio::io::join(input.take(readable).chain(silence.take(stalls)), output);
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(window).initial_connection_window_size(WINDOW_MAX);
        let (sender, connection) = builder.handshake::<_, Bytes>(socket).await?;
        tasks.spawn(async move {
            // Ignore the error: each call on the connection reports it too.
            let _ = connection.await;
            drop(other_end);
        });
        for _ in 0..self.streams {
            let calls = self.clone();
            let target = target.clone();
            let sender = sender.clone();
            tasks.spawn(async move {
                loop {
                    if let Some(pause) = calls.repeat {
                        sleep(pause).await;
                    }
                    let Ok(sender) = sender.clone().ready().await else { return };
                    target.tally.count(calls.call(&target, sender)).await;
                    if calls.repeat.is_none() {
                        return;
                    }
                }
            });
        }
        Ok(())
    }

    /// Makes one call, and returns its status.
    async fn call(&self, target: &Target, mut sender: SendRequest<Bytes>) -> Result<String> {
        let mut request = http::Request::post(format!("http://{}{}", target.client, self.method))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let optional = [
            ("token", target.token.clone()),
            ("grpc-timeout", self.deadline.map(HeaderValue::from_static)),
            ("grpc-encoding", (self.body[0] == 1).then(|| HeaderValue::from_static("gzip"))),
        ];
        for (name, value) in optional.into_iter().filter_map(|(name, value)| Some((name, value?))) {
            request = request.header(name, value);
        }
        let (response, mut upload) = sender.send_request(request.body(())?, false)?;
        upload.send_data(self.body.clone(), !self.stays_open)?;
        let (head, mut body) = response.await?.into_parts();
        if let Some(status) = status(&head.headers) {
            return Ok(status);
        }
        let rate = match self.reader {
            Reader::Fast => 32e6,
            Reader::Slow => 4e6,
            Reader::StallsStreams | Reader::StallsSocket => f64::INFINITY,
        };
        let mut due = Instant::now();
        while let Some(data) = body.data().await {
            let length = data?.len();
            let now = Instant::now();
            due = due.max(now) + Duration::from_secs_f64(length as f64 / rate);
            if due > now + Duration::from_millis(10) {
                sleep_until(due).await;
            }
            if self.reader != Reader::StallsStreams {
                body.flow_control().release_capacity(length)?;
            }
        }
        let trailers = body.trailers().await?.unwrap_or_default();
        Ok(status(&trailers).unwrap_or_else(|| format!("HTTP {}", head.status.as_u16())))
    }
}

fn status(headers: &HeaderMap) -> Option<String> {
    let status = tonic::Status::from_header_map(headers)?;
    Some(match status.code() {
        tonic::Code::Ok => "Ok".to_owned(),
        code => format!("{code:?} ({})", status.message()),
    })
}

async fn flood(address: &str, requests: u64, bytes: &[u8], tally: &Tally) -> Result<()> {
    const PIECES: usize = 100;
    let mut socket = TcpStream::connect(address).await?;
    for piece in bytes.chunks(bytes.len().div_ceil(PIECES)) {
        socket.write_all(piece).await?;
        tally.sent.fetch_add(requests / PIECES as u64, Ordering::Relaxed);
        sleep(Duration::from_millis(20)).await;
    }
    pending().await
}

async fn idle(address: &str, greeting: &[u8]) -> Result<String> {
    let mut socket = TcpStream::connect(address).await?;
    socket.write_all(greeting).await?;
    while socket.read(&mut [0; 128]).await? > 0 {}
    anyhow::bail!("closed")
}

/// Posts `body` and returns the HTTP status. The connection is left open in `socket`, with the rest
/// of the response unread.
async fn post(
    target: &Target,
    path: &str,
    body: &[u8],
    socket: &mut Option<TcpStream>,
) -> Result<String> {
    let (mut input, mut output) = socket.insert(TcpStream::connect(&target.client).await?).split();
    let mut head =
        format!("POST /v3/{path} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n", body.len());
    if let Some(token) = &target.token {
        head += &format!("Authorization: {}\r\n", token.to_str()?);
    }
    head += "\r\n";
    // The member may respond before it has read the body.
    let send = async {
        let _ = output.write_all_buf(&mut bytes::Buf::chain(head.as_bytes(), body)).await;
        pending().await
    };
    let mut line = *b"HTTP/1.1 200";
    tokio::select! {
        biased;
        read = input.read_exact(&mut line) => read?,
        never = send => never,
    };
    Ok(format!("HTTP {}", String::from_utf8_lossy(&line[9..])))
}
