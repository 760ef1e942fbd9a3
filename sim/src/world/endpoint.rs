//! The client side of a run: an [`Endpoint`] keeps one gRPC channel per member, and hands out the
//! generated tonic clients on top of it.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use checker::op::{Operation, Reply};
use checker::wire;
use mainstay_net::{Channel, ChannelOptions};
use mainstay_proto::admin::certificates_client::CertificatesClient;
use mainstay_proto::admin::upgrade_client::UpgradeClient;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::v3lockpb::lock_client::LockClient;
use mainstay_runtime::{Address, Runtime};
use mainstay_tls::{ClientTls, ClientTlsOptions, Platform};
use pb::auth_client::AuthClient;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::codegen::tokio_stream::Stream;
use tonic::codegen::{Service, http};
use tonic::{Code, Status};

use crate::runtime::time::within;
use crate::runtime::trace::lock;

pub const CLIENT_PORT: u16 = 2379;
/// The port of `--listen-metrics-urls`, which serves health probes without TLS.
pub const PROBE_PORT: u16 = 2381;

/// The request side of a streaming RPC, fed through an unbounded channel.
pub struct Requests<T>(mpsc::UnboundedReceiver<T>);

impl<T> Requests<T> {
    pub fn new() -> (mpsc::UnboundedSender<T>, Self) {
        let (send, receive) = mpsc::unbounded_channel();
        (send, Self(receive))
    }
}

impl<T> Stream for Requests<T> {
    type Item = T;

    fn poll_next(
        mut self: std::pin::Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<T>> {
        self.0.poll_recv(cx)
    }
}

/// What a client knows about an operation afterwards.
pub enum Response {
    /// The operation took effect.
    Ok(Reply),
    /// The operation definitely had no effect.
    Rejected(String),
    /// The operation may or may not take effect, for example after a timeout.
    Unknown(String),
}

/// The auth token of `root`. All endpoints of a run share it, so that workloads which know nothing
/// about authentication keep working while it is enabled. It is unset in most runs.
#[derive(Clone, Default)]
pub struct RootToken(Arc<Mutex<Option<http::HeaderValue>>>);

impl RootToken {
    pub fn set(&self, token: &str) {
        *lock(&self.0) = http::HeaderValue::from_str(token).ok();
    }
}

/// A channel to one member that adds the [`RootToken`] to every request without a `token` header.
#[derive(Clone)]
pub struct Line {
    channel: Channel,
    root_token: RootToken,
}

impl Service<http::Request<Body>> for Line {
    type Response = <Channel as Service<http::Request<Body>>>::Response;
    type Error = Status;
    type Future = <Channel as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if let Some(token) = &*lock(&self.root_token.0) {
            request.headers_mut().entry("token").or_insert_with(|| token.clone());
        }
        self.channel.call(request)
    }
}

/// One client process, with a lazily created channel to each member.
#[derive(Clone)]
pub struct Endpoint {
    runtime: Runtime,
    tls: Option<Arc<ClientTls>>,
    channels: BTreeMap<String, Channel>,
    /// The HTTP/2 flow-control window per stream, in bytes. `None` keeps the default.
    stream_window: Option<u32>,
    root_token: RootToken,
}

const MESSAGE_MAX: usize = 64 << 20;

impl Endpoint {
    pub fn new(runtime: Runtime, tls: Option<ClientTlsOptions>) -> Self {
        let load = |options| {
            ClientTls::load(options, Platform::of(&runtime))
                .expect("the run's certificates are good")
        };
        let tls = tls.map(load).map(Arc::new);
        let channels = BTreeMap::new();
        let root_token = RootToken::default();
        Self { runtime, tls, channels, stream_window: None, root_token }
    }

    #[must_use]
    pub fn with_root_token(self, root_token: RootToken) -> Self {
        Self { root_token, ..self }
    }

    pub fn root_token(&self) -> &RootToken {
        &self.root_token
    }

    pub fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    /// Shrinks the HTTP/2 stream window to 64 KiB, so that a client which stops reading quickly
    /// exerts backpressure on the member.
    #[must_use]
    pub fn with_small_windows(self) -> Self {
        Self { stream_window: Some(65_535), ..self }
    }

    pub(crate) fn channel(&mut self, member: &str) -> Line {
        let root_token = self.root_token.clone();
        Line { channel: self.plain_channel(member), root_token }
    }

    fn plain_channel(&mut self, member: &str) -> Channel {
        if let Some(channel) = self.channels.get(member) {
            return channel.clone();
        }
        let mut options = ChannelOptions::new(Address::tcp(member, CLIENT_PORT));
        options.http2.keepalive_interval = Duration::from_secs(10);
        options.http2.keepalive_timeout = Duration::from_secs(5);
        if let Some(window) = self.stream_window {
            options.http2.stream_window = window;
        }
        options.tls.clone_from(&self.tls);
        let channel = Channel::new(&self.runtime, options);
        self.channels.insert(member.to_owned(), channel.clone());
        channel
    }

    pub fn kv(&mut self, member: &str) -> KvClient<Line> {
        KvClient::new(self.channel(member)).max_decoding_message_size(MESSAGE_MAX)
    }

    pub fn watch(&mut self, member: &str) -> WatchClient<Line> {
        WatchClient::new(self.channel(member)).max_decoding_message_size(MESSAGE_MAX)
    }

    pub fn lease(&mut self, member: &str) -> LeaseClient<Line> {
        LeaseClient::new(self.channel(member))
    }

    pub fn lock(&mut self, member: &str) -> LockClient<Line> {
        LockClient::new(self.channel(member))
    }

    pub fn cluster(&mut self, member: &str) -> ClusterClient<Line> {
        ClusterClient::new(self.channel(member))
    }

    pub fn auth(&mut self, member: &str) -> AuthClient<Line> {
        AuthClient::new(self.channel(member))
    }

    pub fn maintenance(&mut self, member: &str) -> MaintenanceClient<Line> {
        MaintenanceClient::new(self.channel(member))
    }

    pub fn certificates(&mut self, member: &str) -> CertificatesClient<Line> {
        CertificatesClient::new(self.channel(member))
    }

    pub fn upgrade(&mut self, member: &str) -> UpgradeClient<Line> {
        UpgradeClient::new(self.channel(member))
    }

    /// Sends an HTTP/1.1 `GET` for `target`, and returns the response's status and body.
    ///
    /// # Errors
    /// `InvalidData` if the response is malformed. Any other error means that it did not arrive in
    /// full.
    pub async fn get(&self, member: &str, port: u16, target: &str) -> io::Result<(u16, String)> {
        let head = format!("GET {target} HTTP/1.1\r\nHost: {member}\r\nConnection: close\r\n\r\n");
        self.http_request(member, port, &head).await
    }

    /// Posts `json` to `member`'s gRPC gateway, and returns the response's status and body.
    ///
    /// # Errors
    /// As for [`Endpoint::get`].
    pub async fn post(&self, member: &str, path: &str, json: &str) -> io::Result<(u16, String)> {
        let length = json.len();
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: {member}\r\nConnection: close\r\nContent-Length: \
             {length}\r\n\r\n{json}"
        );
        self.http_request(member, CLIENT_PORT, &request).await
    }

    async fn http_request(
        &self,
        member: &str,
        port: u16,
        request: &str,
    ) -> io::Result<(u16, String)> {
        let mut stream = self.runtime.connect(&Address::tcp(member, port)).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        read_response(&response)
    }

    /// Sends `op` to `member` once, and waits up to `timeout` for the response.
    pub async fn call(&mut self, member: &str, op: &Operation, timeout: Duration) -> Response {
        match within(timeout, self.send(member, op)).await {
            Some(Ok(reply)) => Response::Ok(reply),
            Some(Err(status)) => classify_error(op, &status),
            None => Response::Unknown("no response in time".to_owned()),
        }
    }

    async fn send(&mut self, member: &str, op: &Operation) -> Result<Reply, Status> {
        let mut kv = self.kv(member);
        match op {
            Operation::Put(put) => Ok(wire::put_reply(kv.put(wire::put(put)).await?.get_ref())),
            Operation::Range(range) => {
                Ok(wire::range_reply(kv.range(wire::range(range)).await?.get_ref()))
            }
            Operation::DeleteRange(delete) => {
                let reply = kv.delete_range(wire::delete_range(delete)).await?;
                Ok(wire::delete_range_reply(reply.get_ref()))
            }
            Operation::Txn(txn) => Ok(wire::txn_reply(kv.txn(wire::txn(txn)).await?.get_ref())),
            Operation::Compact(compact) => {
                let revision = compact.revision;
                let physical = compact.physical;
                let reply = kv.compact(pb::CompactionRequest { revision, physical }).await?;
                Ok(wire::compact_reply(reply.get_ref()))
            }
            Operation::LeaseGrant(grant) => {
                let request = pb::LeaseGrantRequest { id: grant.id, ttl: grant.ttl };
                let reply = self.lease(member).lease_grant(request).await?;
                Ok(wire::grant_reply(reply.get_ref()))
            }
            Operation::LeaseRevoke(revoke) => {
                let request = pb::LeaseRevokeRequest { id: revoke.id };
                let reply = self.lease(member).lease_revoke(request).await?;
                Ok(wire::revoke_reply(reply.get_ref()))
            }
            Operation::LeaseKeepAlive(keep) => {
                let (send, requests) = Requests::new();
                let _ = send.send(pb::LeaseKeepAliveRequest { id: keep.id });
                let mut replies = self.lease(member).lease_keep_alive(requests).await?.into_inner();
                let reply = replies.message().await?;
                reply
                    .map(|reply| wire::keep_alive_reply(&reply))
                    .ok_or_else(|| Status::unavailable("the stream ended"))
            }
            Operation::LeaseTimeToLive(question) => {
                let request = pb::LeaseTimeToLiveRequest { id: question.id, keys: question.keys };
                let reply = self.lease(member).lease_time_to_live(request).await?;
                Ok(wire::time_to_live_reply(reply.get_ref()))
            }
        }
    }
}

/// Parses an HTTP/1.1 response with either a `Content-Length` or a chunked body.
fn read_response(bytes: &[u8]) -> io::Result<(u16, String)> {
    let malformed = || {
        let text = String::from_utf8_lossy(bytes);
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the response has the wrong form: {text:?}"),
        )
    };
    let truncated = || io::Error::from(io::ErrorKind::UnexpectedEof);
    let (head, body) = split_at_text(bytes, "\r\n\r\n").ok_or_else(truncated)?;
    let head = std::str::from_utf8(head).map_err(|_| malformed())?;
    let status = head.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3)?.parse().ok());
    let status: u16 = status.ok_or_else(malformed)?;
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    let (body, rest) = match length {
        Some(length) => {
            let (body, rest) = body.split_at_checked(length).ok_or_else(truncated)?;
            (body.to_vec(), rest)
        }
        None if head.lines().any(|line| line == "Transfer-Encoding: chunked") => {
            let mut whole = Vec::new();
            let mut rest = body;
            loop {
                let (size, after) = split_at_text(rest, "\r\n").ok_or_else(truncated)?;
                let size = std::str::from_utf8(size).ok();
                let size = size.and_then(|size| usize::from_str_radix(size, 16).ok());
                let size = size.ok_or_else(malformed)?;
                let (chunk, after) = after.split_at_checked(size).ok_or_else(truncated)?;
                let (end, after) = after.split_at_checked(2).ok_or_else(truncated)?;
                if end != b"\r\n" {
                    return Err(malformed());
                }
                whole.extend_from_slice(chunk);
                rest = after;
                if size == 0 {
                    break (whole, rest);
                }
            }
        }
        None => return Err(malformed()),
    };
    let body = String::from_utf8(body).map_err(|_| malformed())?;
    if rest.is_empty() { Ok((status, body)) } else { Err(malformed()) }
}

/// Like `str::split_once`, for bytes.
fn split_at_text<'a>(bytes: &'a [u8], text: &str) -> Option<(&'a [u8], &'a [u8])> {
    let at = bytes.windows(text.len()).position(|window| window == text.as_bytes())?;
    Some((&bytes[..at], &bytes[at + text.len()..]))
}

/// Returns `true` if the error message says that the connection was refused, in which case the
/// request was never sent.
pub fn is_unreachable(text: &str) -> bool {
    text.contains("transport: dial ") && text.contains("connection refused")
}

/// Decides from `status` whether a failed operation may still take effect.
fn classify_error(op: &Operation, status: &Status) -> Response {
    let text = format!("{:?}: {}", status.code(), status.message());
    // These errors come either from the state machine or from a check before the proposal. After
    // any other error, the entry may be in the log and still commit.
    let rejected = match status.code() {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::OutOfRange
        | Code::FailedPrecondition
        | Code::ResourceExhausted
        | Code::PermissionDenied
        | Code::Unimplemented => true,
        Code::Unknown => status.message().contains("too many requests"),
        Code::Unavailable => is_unreachable(status.message()),
        _ => false,
    };
    let has_no_effect = matches!(op, Operation::Range(_) | Operation::LeaseTimeToLive(_));
    if rejected || has_no_effect { Response::Rejected(text) } else { Response::Unknown(text) }
}
