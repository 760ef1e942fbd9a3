//! The noisy neighbours of a run with resource limits, one per [`Abuse`]. Each demands several
//! times the member's memory budget, or seconds of CPU time. They use `h2` or raw sockets, because
//! a gRPC library wouldn't let them misbehave like this.
//!
//! The member is free to reject or disconnect them at any time, so they check only one rule:
//!
//! | checker | rule |
//! |---|---|
//! | `control-before-data` | a watch stream that is far behind confirms a new watch without sending its whole backlog first |

use std::io::Write as _;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use madsim::task::JoinHandle;
use mainstay_proto::etcdserverpb as pb;
use mainstay_runtime::{Address, Runtime, Stream};
use pb::request_op::Request;
use pb::watch_request::RequestUnion;
use prost::Message;
use tokio::io::AsyncWriteExt as _;
use tonic::codegen::http;

use crate::invariants::{Found, Violation};
use crate::plan::{Abuse, Limits};
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::world::endpoint::{CLIENT_PORT, PROBE_PORT};

const GET: &[u8] = b"\x82\x86\x84";
const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// HTTP/2's default and maximum flow-control windows.
const WINDOW_MIN: u32 = 65_535;
const WINDOW_MAX: u32 = (1 << 31) - 1;

/// How long a client keeps its requests open after it has sent the last one.
const HOLD: Duration = Duration::from_secs(2);

/// `lag_and_create` falls `BACKLOG` bytes behind and then creates a watch. At most
/// `BACKLOG_BEFORE_CONTROL_MAX` bytes of events may arrive before the confirmation.
const BACKLOG: usize = 12 << 20;
const BACKLOG_BEFORE_CONTROL_MAX: usize = 3 << 20;

pub struct Neighbour {
    pub runtime: Runtime,
    pub member: String,
    /// The auth token, if authentication is on.
    pub token: Option<String>,
    pub limits: Limits,
    pub rng: Rng,
    pub found: Found,
}

impl Neighbour {
    /// Performs `abuse` once. Returns `None` if it stopped early, usually because the member closed
    /// a connection.
    #[expect(clippy::cognitive_complexity, reason = "a flat match with one arm for each abuse")]
    pub async fn run(mut self, abuse: Abuse) -> Option<()> {
        sleep(Duration::from_millis(self.rng.below(1_000))).await;
        match abuse {
            Abuse::GzipWatches => self.send_gzip_bombs().await,
            Abuse::UnreadResponses => {
                // HPACK static-table encodings of `GET /`, or of a `POST` without a path.
                let (port, headers) = *self.rng.pick(&[
                    (PROBE_PORT, GET),
                    (CLIENT_PORT, GET),
                    (CLIENT_PORT, b"\x83"),
                ]);
                self.send_without_reading(port, headers, false).await
            }
            Abuse::Resets => self.send_without_reading(CLIENT_PORT, GET, true).await,
            Abuse::IdleConnections => {
                let mut sockets = Vec::new();
                for _ in 0..300 {
                    sockets.push(self.dial(CLIENT_PORT).await?);
                }
                sleep(HOLD).await;
                Some(())
            }
            Abuse::JsonBodies => self.send_json().await,
            Abuse::UnfinishedPuts => {
                let put = message(&put("unfinished".to_owned(), self.value_max()));
                self.open_many(PUT, put.slice(..put.len() - 1), 60, false).await
            }
            Abuse::SortedLists => {
                let list = self.write_list().await?;
                let sorted = pb::RangeRequest { sort_order: 2, sort_target: 4, limit: 2, ..list };
                self.open_many(RANGE, message(&sorted), 30, true).await
            }
            Abuse::PreviousValues => {
                let first = put("previous".to_owned(), self.value_max());
                self.connect(WINDOW_MAX).await?.call(PUT, message(&first)).await?;
                let copy = pb::PutRequest {
                    prev_kv: true,
                    ignore_value: true,
                    value: Bytes::new(),
                    ..first
                };
                self.open_many(PUT, message(&copy), 150, true).await
            }
            Abuse::LeaseGrants => {
                let grant = message(&pb::LeaseGrantRequest { id: 0, ttl: 60 });
                self.open_many("/etcdserverpb.Lease/LeaseGrant", grant, 3_000, true).await
            }
            Abuse::RejectedPuts => {
                self.token = None;
                let put = pb::PutRequest {
                    key: "refused".into(),
                    value: vec![0; self.value_max()].into(),
                    ..Default::default()
                };
                self.put_more_than_the_budget(compressed(&put.encode_to_vec())).await
            }
            Abuse::LargeValues => {
                let put = put("large".to_owned(), self.value_max());
                self.put_more_than_the_budget(message(&put)).await
            }
            Abuse::HugeTxn => self.send_huge_transactions().await,
            Abuse::ExpiredLists => self.list(WINDOW_MAX, Some("20m")).await,
            Abuse::StalledReaders => self.list(WINDOW_MIN, None).await,
            Abuse::NestedReads => self.read_in_nested_transactions().await,
            Abuse::ManyWatchers => self.watch_many_times().await,
            Abuse::LaggingWatch => self.lag_and_create().await,
        }
    }

    fn maybe_forget_token(&mut self) {
        if self.rng.below(2) == 0 {
            self.token = None;
        }
    }

    fn value_max(&self) -> usize {
        self.limits.request_max - 1_000
    }

    async fn send_gzip_bombs(&mut self) -> Option<()> {
        self.maybe_forget_token();
        // The message consists of one unknown field full of zeros, which compresses very well.
        let mut padding = Vec::new();
        prost::encoding::bytes::encode(15, &vec![0_u8; self.value_max()], &mut padding);
        let path = *self.rng.pick(&[WATCH, WATCH, PUT, "/etcdserverpb.Lease/LeaseKeepAlive"]);
        self.open_many(path, compressed(&padding), 2 * self.limits.budget / self.value_max(), false)
            .await
    }

    /// Sends `bytes` on each of `count` streams, and never reads the responses. `ends` sets
    /// END_STREAM.
    async fn open_many(&self, path: &str, bytes: Bytes, count: usize, ends: bool) -> Option<()> {
        let mut connection = self.connect(WINDOW_MIN).await?;
        let mut open = Vec::new();
        for _ in 0..count {
            open.push(connection.open(path, bytes.clone(), ends).await?);
        }
        sleep(HOLD).await;
        Some(())
    }

    async fn send_json(&self) -> Option<()> {
        let body = format!(r#"{{"compare":[{}{{}}]}}"#, "{},".repeat(self.value_max() / 3));
        let head = "POST /v3/kv/txn HTTP/1.1\r\nHost: a\r\nContent-Length";
        let request = format!("{head}: {}\r\n\r\n{body}", body.len());
        let mut sockets = Vec::new();
        for _ in 0..10 {
            let mut socket = self.dial(CLIENT_PORT).await?;
            socket.write_all(request.as_bytes()).await.ok()?;
            sockets.push(socket);
        }
        sleep(HOLD).await;
        Some(())
    }

    /// Floods the member with raw HEADERS frames (each followed by RST_STREAM if `resets`) without
    /// reading anything, and gives up if the member stops reading.
    async fn send_without_reading(
        &mut self,
        port: u16,
        headers: &[u8],
        resets: bool,
    ) -> Option<()> {
        const RST_STREAM: u8 = 3;
        const CANCEL: u32 = 8;
        const HEADERS: u8 = 1;
        const SETTINGS: u8 = 4;
        const ACK: u8 = 1;
        const END_HEADERS: u8 = 4;
        let mut socket = self.dial(port).await?;
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        put_frame(&mut bytes, SETTINGS, 0, 0, &[]);
        socket.write_all(&std::mem::take(&mut bytes)).await.ok()?;
        sleep(Duration::from_millis(50)).await;
        put_frame(&mut bytes, SETTINGS, ACK, 0, &[]);
        for stream in (1..if resets { 10_000 } else { 300_000 }).step_by(2) {
            put_frame(&mut bytes, HEADERS, END_HEADERS, stream, headers);
            if resets {
                put_frame(&mut bytes, RST_STREAM, 0, stream, &CANCEL.to_be_bytes());
            }
            if bytes.len() > 16 << 10 {
                within(HOLD, socket.write_all(&std::mem::take(&mut bytes))).await?.ok()?;
            }
        }
        sleep(HOLD).await;
        Some(())
    }

    async fn put_more_than_the_budget(&mut self, put: Bytes) -> Option<()> {
        let mut connection = self.connect(WINDOW_MAX).await?;
        for _ in 0..self.limits.budget / 4 * 5 / self.value_max() {
            connection.call(PUT, put.clone()).await?;
        }
        Some(())
    }

    async fn send_huge_transactions(&mut self) -> Option<()> {
        self.maybe_forget_token();
        // A delete and a put encode to about 20 bytes together.
        let count = self.limits.request_max / *self.rng.pick(&[24, 100]);
        let delete = pb::DeleteRangeRequest { key: "d".into(), ..Default::default() };
        let deletes = (0..count).map(|_| Request::RequestDeleteRange(delete.clone()));
        let puts = (0..count).map(|i| Request::RequestPut(put(format!("h{i:x}"), 0)));
        let txn = compressed(&nested(deletes.chain(puts).collect()).encode_to_vec());
        let mut connection = self.connect(WINDOW_MAX).await?;
        for _ in 0..2 {
            connection.call(TXN, txn.clone()).await?;
        }
        Some(())
    }

    /// Writes up to 3 MiB under `list/`, and returns the request that lists it.
    async fn write_list(&mut self) -> Option<pb::RangeRequest> {
        let mut connection = self.connect(WINDOW_MAX).await?;
        let size = *self.rng.pick(&[20_000, self.value_max()]);
        for i in 0..*self.rng.pick(&[1 << 20, 3 << 20]) / size {
            connection.call(PUT, message(&put(format!("list/{i}"), size))).await?;
        }
        Some(pb::RangeRequest {
            key: "list/".into(),
            range_end: "list0".into(),
            ..Default::default()
        })
    }

    /// Sends hundreds of large list requests. With a `deadline` the responses are read, otherwise
    /// they are left unread.
    async fn list(&mut self, window: u32, deadline: Option<&'static str>) -> Option<()> {
        let list = message(&self.write_list().await?);
        let mut connection = self.connect(window).await?;
        connection.deadline = deadline;
        let mut unread = Vec::new();
        for _ in 0..self.rng.between(200, 600) {
            let (response, _) = connection.open(RANGE, list.clone(), true).await?;
            match deadline {
                Some(_) => connection.read_in_background(response),
                None => unread.push(response),
            }
        }
        sleep(HOLD).await;
        Some(())
    }

    async fn read_in_nested_transactions(&mut self) -> Option<()> {
        let mut connection = self.connect(WINDOW_MIN).await?;
        let size = *self.rng.pick(&[30_000, self.value_max()]);
        connection.call(PUT, message(&put("nested".to_owned(), size))).await?;
        let get =
            Request::RequestRange(pb::RangeRequest { key: "nested".into(), ..Default::default() });
        let mut requests = vec![get; 3 * self.limits.budget / size];
        if self.rng.below(2) == 0 {
            // With a write, the transaction goes through the log.
            requests.push(Request::RequestPut(put("nested too".to_owned(), 1)));
        }
        let _unread = connection.open(TXN, message(&nested(requests)), true).await?;
        sleep(HOLD).await;
        Some(())
    }

    async fn watch_many_times(&mut self) -> Option<()> {
        let mut connection = self.connect(WINDOW_MAX).await?;
        let watches = create_watch("watched/").repeat(1_000 + self.rng.index(5_000));
        let (response, _requests) = connection.open(WATCH, watches.into(), false).await?;
        connection.read_in_background(response);
        sleep(Duration::from_secs(1)).await;
        let puts = (0..self.rng.between(900, 1_800))
            .map(|i| Request::RequestPut(put(format!("watched/{i}"), 0)));
        self.connect(WINDOW_MAX).await?.call(TXN, message(&nested(puts.collect()))).await?;
        sleep(HOLD).await;
        Some(())
    }

    async fn lag_and_create(&mut self) -> Option<()> {
        let mut watching = self.connect(WINDOW_MIN).await?;
        let mut writing = self.connect(WINDOW_MAX).await?;
        let (response, mut requests) = watching.open(WATCH, create_watch("busy/"), false).await?;
        let mut responses =
            Responses { body: response.await.ok()?.into_body(), buffer: BytesMut::new() };
        responses.next().await?;
        let put = message(&put("busy/key".to_owned(), 100_000));
        for _ in 0..BACKLOG / put.len() {
            writing.call(PUT, put.clone()).await?;
        }
        let mut read = 0;
        while read < 1 << 20 {
            read += responses.next().await?.encoded_len();
        }
        requests.send_data(create_watch("other/"), false).ok()?;
        read = 0;
        while read <= BACKLOG_BEFORE_CONTROL_MAX {
            read += responses.next().await.filter(|response| !response.created)?.encoded_len();
        }
        let text = format!(
            "{} sent {read} bytes of events after a request for a watch, but no response",
            self.member
        );
        self.found.add(Violation::new("control-before-data", text));
        Some(())
    }

    async fn dial(&self, port: u16) -> Option<Box<dyn Stream>> {
        self.runtime.connect(&Address::tcp(&self.member, port)).await.ok()
    }

    /// Opens an HTTP/2 connection with a per-stream receive window of `window` bytes.
    async fn connect(&self, window: u32) -> Option<Connection> {
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(window).initial_connection_window_size(WINDOW_MAX);
        let (sender, connection) = builder.handshake(self.dial(CLIENT_PORT).await?).await.ok()?;
        let tasks = vec![crate::runtime::spawn(async move { drop(connection.await) })];
        Some(Connection { sender, token: self.token.clone(), deadline: None, tasks })
    }
}

/// An HTTP/2 connection for gRPC calls. Dropping it closes it.
struct Connection {
    sender: SendRequest<Bytes>,
    token: Option<String>,
    /// The `grpc-timeout` header for new calls.
    deadline: Option<&'static str>,
    tasks: Vec<JoinHandle<()>>,
}

impl Connection {
    /// Starts a call and sends `messages`, which must already have their gRPC length prefixes.
    async fn open(
        &mut self,
        path: &str,
        messages: Bytes,
        ends: bool,
    ) -> Option<(ResponseFuture, SendStream<Bytes>)> {
        let mut request = http::Request::post(format!("http://member{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let encoding = (messages[0] == 1).then_some("gzip");
        for (name, value) in [
            ("token", self.token.as_deref()),
            ("grpc-timeout", self.deadline),
            ("grpc-encoding", encoding),
        ] {
            if let Some(value) = value {
                request = request.header(name, value);
            }
        }
        let request = request.body(()).expect("the parts are well formed");
        let mut sender = self.sender.clone().ready().await.ok()?;
        let (response, mut stream) = sender.send_request(request, false).ok()?;
        stream.send_data(messages, ends).ok()?;
        Some((response, stream))
    }

    /// Makes a unary call and waits for it to finish, ignoring its status.
    async fn call(&mut self, path: &str, message: Bytes) -> Option<()> {
        read(self.open(path, message, true).await?.0).await;
        Some(())
    }

    fn read_in_background(&mut self, response: ResponseFuture) {
        self.tasks.push(crate::runtime::spawn(read(response)));
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// Reads and discards a response body.
async fn read(response: ResponseFuture) {
    let Ok(mut body) = response.await.map(http::Response::into_body) else { return };
    while next_data(&mut body).await.is_some() {}
}

async fn next_data(body: &mut RecvStream) -> Option<Bytes> {
    let data = body.data().await?.ok()?;
    body.flow_control().release_capacity(data.len()).ok()?;
    Some(data)
}

/// Decodes the gRPC messages of a watch stream.
struct Responses {
    body: RecvStream,
    buffer: BytesMut,
}

impl Responses {
    async fn next(&mut self) -> Option<pb::WatchResponse> {
        self.take(1).await?;
        let len = self.take(4).await?.get_u32();
        pb::WatchResponse::decode(self.take(len as usize).await?).ok()
    }

    async fn take(&mut self, len: usize) -> Option<Bytes> {
        while self.buffer.len() < len {
            self.buffer.put(next_data(&mut self.body).await?);
        }
        Some(self.buffer.split_to(len).freeze())
    }
}

/// Returns a put with an incompressible value of `size` bytes.
pub(crate) fn put(key: String, size: usize) -> pb::PutRequest {
    let value = Rng::new(0, &key).text(size).into();
    pb::PutRequest { key: key.into(), value, ..Default::default() }
}

/// Wraps `requests` in a transaction, nested as deeply as needed to stay within `--max-txn-ops`.
fn nested(requests: Vec<Request>) -> pb::TxnRequest {
    const WIDTH: usize = 32;
    if requests.len() > WIDTH {
        return nested(
            requests.chunks(WIDTH).map(|part| Request::RequestTxn(nested(part.to_vec()))).collect(),
        );
    }
    let success =
        requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// Encodes a request that creates a watch on `prefix`.
fn create_watch(prefix: &'static str) -> Bytes {
    let create = pb::WatchCreateRequest {
        key: prefix.into(),
        range_end: format!("{prefix}~").into(),
        ..Default::default()
    };
    message(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
}

fn message(content: &impl Message) -> Bytes {
    with_prefix(false, &content.encode_to_vec())
}

fn compressed(content: &[u8]) -> Bytes {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(content).expect("it writes to memory");
    with_prefix(true, &encoder.finish().expect("it writes to memory"))
}

fn with_prefix(is_compressed: bool, content: &[u8]) -> Bytes {
    let len = u32::try_from(content.len()).expect("a message is small");
    [&[u8::from(is_compressed)][..], &len.to_be_bytes(), content].concat().into()
}

/// Appends an HTTP/2 frame (RFC 9113, section 4.1).
fn put_frame(to: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    to.put_uint(payload.len() as u64, 3);
    to.put_slice(&[kind, flags]);
    to.put_u32(stream);
    to.put_slice(payload);
}
