//! A minimal gRPC client that reads and writes HTTP/2 frames directly, to take as little CPU as
//! possible from the servers on the same machine.
//!
//! A single task owns a [`Wire`] and calls [`Wire::turn`] in a loop. Request headers are encoded
//! once per method, and response headers and trailers are never decoded. A failed call is therefore
//! recognised only by its stream closing without a message, and its status is unknown.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use harness::{Endpoint, frame};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// HTTP/2's default maximum frame size, which this client never raises.
const FRAME_BYTES_MAX: usize = 16_384;
/// The flow-control window that we grant for the connection and for each stream.
const WINDOW: u32 = 1 << 30;
/// We send a WINDOW_UPDATE after receiving this many bytes.
const WINDOW_UPDATE_BYTES: u32 = 8 << 20;

/// The encoded request headers for one gRPC method.
pub(crate) struct Method(Vec<u8>);

/// The receive state of an open stream.
#[derive(Default)]
struct Incoming {
    /// A partially received gRPC message.
    bytes: Vec<u8>,
    /// Bytes received since this stream's last WINDOW_UPDATE.
    unreported: u32,
}

pub(crate) struct Wire {
    socket: TcpStream,
    authority: String,
    /// Outgoing frames. `..sent` has been written to the socket, `sent..allowed` is ready to write,
    /// and the rest is waiting for flow-control credit.
    output: Vec<u8>,
    sent: usize,
    allowed: usize,
    /// For each request after `allowed`: its length in `output`, and the flow-control credit that
    /// it needs.
    held: VecDeque<(usize, i64)>,
    /// Our remaining send credit on the connection.
    window: i64,
    input: Box<[u8]>,
    filled: usize,
    unreported: u32,
    streams: HashMap<u32, Incoming>,
    next_stream: u32,
}

impl Wire {
    /// Connects, without TLS.
    pub(crate) async fn connect(endpoint: &Endpoint) -> Result<Self> {
        let socket = TcpStream::connect(&endpoint.address).await.context("cannot connect")?;
        socket.set_nodelay(true)?;
        let mut wire = Self {
            socket,
            authority: endpoint.address.clone(),
            output: frame::PREFACE.to_vec(),
            sent: 0,
            allowed: frame::PREFACE.len(),
            held: VecDeque::new(),
            window: 65_535,
            input: vec![0; 256 << 10].into(),
            filled: 0,
            unreported: 0,
            streams: HashMap::new(),
            next_stream: 1,
        };
        // Setting 4 is SETTINGS_INITIAL_WINDOW_SIZE.
        let mut settings = vec![0, 4];
        settings.extend(WINDOW.to_be_bytes());
        wire.control(frame::SETTINGS, 0, 0, &settings);
        wire.control(frame::WINDOW_UPDATE, 0, 0, &WINDOW.to_be_bytes());
        Ok(wire)
    }

    /// Prepares the headers for `/package.Service/Method`.
    pub(crate) fn method(&self, path: &str) -> Method {
        Method(frame::grpc_headers(path, &self.authority, &[]))
    }

    /// Queues a unary request for the next [`Self::turn`], and returns its stream ID. Panics if the
    /// request does not fit into one frame.
    pub(crate) fn request(&mut self, method: &Method, message: &impl Message) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        let begin = self.output.len();
        frame::write(&mut self.output, frame::HEADERS, frame::END_HEADERS, stream, &method.0);
        let length = message.encoded_len();
        assert!(length + 5 <= FRAME_BYTES_MAX, "a request of {length} bytes needs several frames");
        frame::head(&mut self.output, length + 5, frame::DATA, frame::END_STREAM, stream);
        self.output.push(0);
        self.output.extend((length as u32).to_be_bytes());
        message.encode(&mut self.output).expect("a vector grows");
        self.held.push_back((self.output.len() - begin, length as i64 + 5));
        self.streams.insert(stream, Incoming::default());
        self.release();
        stream
    }

    /// Writes pending output, waits for input, and calls `on(stream ID, message)` for each complete
    /// message. A `None` message means that the server has closed that stream. Cancel-safe.
    pub(crate) async fn turn(&mut self, mut on: impl FnMut(u32, Option<&[u8]>)) -> Result<()> {
        let read = std::future::poll_fn(|context| self.poll(context)).await?;
        ensure!(read > 0, "the server closed the connection");
        self.filled += read;
        let mut input = std::mem::take(&mut self.input);
        let mut rest = &input[..self.filled];
        while let Some((head, after)) = rest.split_first_chunk::<9>() {
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            let Some(payload) = after.get(..length) else { break };
            rest = &after[length..];
            let stream = u32::from_be_bytes([head[5] & 127, head[6], head[7], head[8]]);
            self.frame(head[3], head[4], stream, payload, &mut on)?;
        }
        let left = rest.len();
        input.copy_within(self.filled - left..self.filled, 0);
        self.input = input;
        self.filled = left;
        Ok(())
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        while self.sent < self.allowed {
            let waiting = &self.output[self.sent..self.allowed];
            match Pin::new(&mut self.socket).poll_write(context, waiting)? {
                Poll::Ready(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(sent) => self.sent += sent,
                Poll::Pending => break,
            }
        }
        if self.sent == self.output.len() || self.sent > 1 << 20 {
            self.output.drain(..self.sent);
            self.allowed -= self.sent;
            self.sent = 0;
        }
        let mut buffer = ReadBuf::new(&mut self.input[self.filled..]);
        ready!(Pin::new(&mut self.socket).poll_read(context, &mut buffer))?;
        Poll::Ready(Ok(buffer.filled().len()))
    }

    fn frame(
        &mut self,
        kind: u8,
        flags: u8,
        stream: u32,
        payload: &[u8],
        on: &mut impl FnMut(u32, Option<&[u8]>),
    ) -> Result<()> {
        // On SETTINGS and PING frames, the END_STREAM bit means ACK.
        let is_flagged = flags & frame::END_STREAM != 0;
        match kind {
            frame::DATA => self.data(stream, payload, on),
            frame::SETTINGS | frame::PING if !is_flagged => {
                let response = if kind == frame::PING { payload } else { &[] };
                self.control(kind, frame::END_STREAM, 0, response);
            }
            frame::WINDOW_UPDATE if stream == 0 => {
                let more = payload.try_into().context("malformed WINDOW_UPDATE")?;
                self.window += i64::from(u32::from_be_bytes(more));
                self.release();
            }
            frame::GOAWAY => bail!("the server sent GOAWAY"),
            _ => {}
        }
        let may_end = matches!(kind, frame::DATA | frame::HEADERS) && is_flagged;
        if (may_end || kind == frame::RST_STREAM) && self.streams.remove(&stream).is_some() {
            on(stream, None);
        }
        Ok(())
    }

    fn data(&mut self, stream: u32, payload: &[u8], on: &mut impl FnMut(u32, Option<&[u8]>)) {
        let length = payload.len() as u32;
        self.unreported += length;
        if self.unreported > WINDOW_UPDATE_BYTES {
            let read = std::mem::take(&mut self.unreported);
            self.control(frame::WINDOW_UPDATE, 0, 0, &read.to_be_bytes());
        }
        let Some(incoming) = self.streams.get_mut(&stream) else { return };
        if incoming.bytes.is_empty() {
            let rest = messages(payload, |message| on(stream, Some(message)));
            incoming.bytes.extend_from_slice(rest);
        } else {
            incoming.bytes.extend_from_slice(payload);
            let rest = messages(&incoming.bytes, |message| on(stream, Some(message))).len();
            let begin = incoming.bytes.len() - rest;
            incoming.bytes.drain(..begin);
        }
        incoming.unreported += length;
        if incoming.unreported > WINDOW_UPDATE_BYTES {
            let read = std::mem::take(&mut incoming.unreported);
            self.control(frame::WINDOW_UPDATE, 0, stream, &read.to_be_bytes());
        }
    }

    /// Queues a control frame ahead of any requests that are blocked by flow control.
    fn control(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let mut bytes = Vec::new();
        frame::write(&mut bytes, kind, flags, stream, payload);
        let length = bytes.len();
        self.output.splice(self.allowed..self.allowed, bytes);
        self.allowed += length;
    }

    /// Advances `allowed` over the held requests that now fit into the server's window.
    fn release(&mut self) {
        while let Some(&(length, data)) = self.held.front()
            && data <= self.window
        {
            self.held.pop_front();
            self.allowed += length;
            self.window -= data;
        }
    }
}

/// Calls `on` for each complete length-prefixed gRPC message in `bytes`, and returns the remainder.
fn messages(mut bytes: &[u8], mut on: impl FnMut(&[u8])) -> &[u8] {
    while let Some(([_, length @ ..], after)) = bytes.split_first_chunk::<5>() {
        let length = u32::from_be_bytes(*length) as usize;
        let Some(message) = after.get(..length) else { break };
        on(message);
        bytes = &after[length..];
    }
    bytes
}

/// Runs `work` with a timeout.
pub(crate) async fn within<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(limit, work).await.with_context(|| format!("timed out after {limit:?}"))?
}
