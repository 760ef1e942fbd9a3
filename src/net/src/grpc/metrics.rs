//! Counts gRPC calls: how many started and ended, their codes, and their messages.
//!
//! Messages are counted in both directions by their headers of five bytes. A call ends with its
//! trailers. If its response is dropped before that, it counts as `Canceled`, because the client
//! has disconnected or cancelled the call.
//!
//! A unary call that takes long is logged with etcd's message, but without its keys and values. A
//! rejected call is logged with its reason.
//!
//! The counts are the same as those of the usual interceptors of grpc-go. Calls of unknown methods
//! are not counted.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::{Buf, Bytes};
use http::{HeaderMap, HeaderValue};
use http_body::{Frame, SizeHint};
use mainstay_metrics::{Calls, Method, Streams};
use mainstay_runtime::{Instant, LogLimit};
use tonic::{Code, Status};

use super::message_buffer::MessageBuffer;
use super::traces::Running;
use crate::caller::ConnectionInfo;

/// A function that reads the runtime's monotonic clock.
pub(crate) type Clock = Box<dyn Fn() -> Instant + Send>;

/// Sees the head of each call of a known method, and returns what to do at the call's end.
pub type Observer = Arc<dyn Fn(&mut http::request::Parts) -> OnEnd + Send + Sync>;

/// Gets a call's code, and the headers or trailers with its status if any were sent.
pub type OnEnd = Box<dyn FnOnce(Code, Option<&HeaderMap>) + Send>;

/// The settings and the client details for logging a slow or rejected call.
pub(crate) struct Warning {
    /// A unary call that takes longer is logged.
    pub(crate) after: Duration,
    /// Rate-limits the log lines about rejected calls. `None` disables them.
    pub(crate) rejections: Option<Arc<LogLimit>>,
    pub(crate) caller: Option<Arc<ConnectionInfo>>,
}

impl Warning {
    fn remote(&self) -> &str {
        self.caller.as_ref().map_or("", |caller| caller.address.as_str())
    }
}

/// The maximum characters of an error message that are logged. The limit is needed because a
/// message may quote the request.
const REASON_CHARS_MAX: usize = 200;

/// Tells whether a status code is a failure worth logging. The other codes are routine for clients,
/// for example after a compaction or the expiry of a lease.
fn is_rejection(code: Code, method: &Method) -> bool {
    match code {
        Code::Ok | Code::Cancelled | Code::NotFound | Code::AlreadyExists | Code::OutOfRange => {
            false
        }
        // Streams, locks and elections normally wait until the client's deadline, so only count the
        // timeouts of other calls.
        Code::DeadlineExceeded => {
            method.streams == Streams::Unary && method.service.starts_with("etcdserverpb.")
        }
        _ => true,
    }
}

struct Stopwatch {
    began: Instant,
    clock: Clock,
}

impl Stopwatch {
    fn start(clock: Clock) -> Self {
        Self { began: clock(), clock }
    }

    fn elapsed(&self) -> Duration {
        (self.clock)() - self.began
    }
}

/// Records the metrics of a running call. Dropping it before `end` counts the call as cancelled.
pub(crate) struct Call {
    calls: Arc<Calls>,
    index: usize,
    /// `None` if the duration of calls is not measured.
    timer: Option<Stopwatch>,
    warning: Option<Warning>,
    span: Option<Running>,
    pub(super) on_end: Option<OnEnd>,
    sent_bytes: u64,
    ended: bool,
}

impl Call {
    /// Starts to count a call if the method is known.
    pub(crate) fn begin(
        calls: &Arc<Calls>,
        path: &str,
        warning: Option<Warning>,
        clock: impl FnOnce() -> Clock,
    ) -> Option<Self> {
        let index = calls.find(path)?;
        let method = &calls.methods()[index];
        method.started.inc();
        let is_timed = method.seconds.is_some() || warning.is_some();
        let timer = is_timed.then(|| Stopwatch::start(clock()));
        Some(Self {
            calls: calls.clone(),
            index,
            timer,
            warning,
            span: None,
            on_end: None,
            sent_bytes: 0,
            ended: false,
        })
    }

    pub(crate) fn trace(&mut self, span: Option<Running>) {
        self.span = span;
    }

    fn method(&self) -> &Method {
        &self.calls.methods()[self.index]
    }

    pub(crate) fn is_unary(&self) -> bool {
        self.method().streams == Streams::Unary
    }

    /// Counts the call by the version in the client's header `client-api-version`.
    pub(crate) fn asked_by(&self, version: Option<&HeaderValue>) {
        self.calls.versions.count(self.method().streams, version.map(HeaderValue::as_bytes));
    }

    /// Returns the counter for the messages that the client sends in this call.
    pub(crate) fn requests(&self) -> Requests {
        Requests { calls: self.calls.clone(), index: self.index, heads: Heads::default() }
    }

    fn count_sent(&mut self, passed: Passed) {
        self.sent_bytes += passed.bytes;
        self.method().sent.add(passed.messages);
        self.calls.sent_bytes.add(passed.bytes);
    }

    /// Ends the call with the `grpc-status` in these headers or trailers, or with `Unknown` if
    /// there is none.
    pub(crate) fn end_by(&mut self, headers: &HeaderMap) {
        let code = headers
            .get("grpc-status")
            .map_or(Code::Unknown, |code| Code::from_bytes(code.as_bytes()));
        if !self.ended && is_rejection(code, self.method()) {
            self.log_rejection(headers);
        }
        if let Some(on_end) = self.on_end.take() {
            on_end(code, Some(headers));
        }
        self.end(code);
    }

    fn log_rejection(&self, headers: &HeaderMap) {
        let Some(warning) = &self.warning else { return };
        let Some(limit) = &warning.rejections else { return };
        let Some(status) = Status::from_header_map(headers) else { return };
        let error: String = status.message().chars().take(REASON_CHARS_MAX).collect();
        let Method { service, name, .. } = self.method();
        limit.log(name, &error, |since, left_out| {
            let remote = warning.remote();
            let method = format!("/{service}/{name}");
            tracing::warn!(remote, method, error, since, left_out, "a request failed");
        });
    }

    /// Records the call's code and duration, and logs a slow unary call. Does nothing if the call
    /// has already ended.
    fn end(&mut self, code: Code) {
        if self.ended {
            return;
        }
        self.ended = true;
        if let Some(on_end) = self.on_end.take() {
            on_end(code, None);
        }
        if let Some(span) = self.span.take() {
            span.end(code);
        }

        let method = self.method();
        let unknown = &method.handled[Code::Unknown as usize];
        method.handled.get(code as usize).unwrap_or(unknown).inc();

        let Some(timer) = &self.timer else { return };
        let took = timer.elapsed();
        if let Some(seconds) = &method.seconds {
            seconds.observe(took);
        }
        self.log_if_slow(took);
    }

    fn log_if_slow(&self, took: Duration) {
        let Some(warning) = &self.warning else { return };
        let method = self.method();
        if took > warning.after && method.streams == Streams::Unary {
            let remote = warning.remote();
            tracing::warn!(
                remote,
                "time spent" = ?took,
                "response type" = format!("/{}/{}", method.service, method.name),
                "response size" = self.sent_bytes,
                "request stats"
            );
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

/// The number of message headers and of payload bytes in one chunk of a body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Passed {
    messages: u64,
    bytes: u64,
}

/// The length of a message header. It contains a flag for compression and the length of the
/// message.
const HEAD: usize = 5;

/// Finds the gRPC message headers in a body that arrives in arbitrary chunks.
#[derive(Debug, Default)]
pub(crate) struct Heads {
    head: [u8; HEAD],
    /// The number of bytes in `head`.
    have: usize,
    /// The number of bytes of the current message that have not arrived yet.
    left: usize,
}

impl Heads {
    /// Scans the next chunk of the body, and counts its messages and payload bytes.
    pub(crate) fn pass(&mut self, mut piece: &[u8]) -> Passed {
        let mut passed = Passed::default();

        while !piece.is_empty() {
            if self.left > 0 {
                let n = self.left.min(piece.len());
                self.left -= n;
                passed.bytes += n as u64;
                piece.advance(n);
                continue;
            }

            let n = (HEAD - self.have).min(piece.len());
            self.head[self.have..self.have + n].copy_from_slice(&piece[..n]);
            self.have += n;
            piece.advance(n);
            if self.have == HEAD {
                let [_, len @ ..] = self.head;
                self.left = u32::from_be_bytes(len) as usize;
                self.have = 0;
                passed.messages += 1;
            }
        }
        passed
    }
}

/// Counts the request messages of a call, and their bytes.
pub(crate) struct Requests {
    calls: Arc<Calls>,
    index: usize,
    heads: Heads,
}

/// A request body that charges its messages to the memory budget. If `requests` is set, it also
/// counts them in the metrics.
pub struct Asking<B> {
    body: MessageBuffer<B>,
    requests: Option<Requests>,
}

impl<B> Asking<B> {
    pub(crate) fn new(body: MessageBuffer<B>, requests: Option<Requests>) -> Self {
        Self { body, requests }
    }
}

impl<B> http_body::Body for Asking<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<axum::BoxError>> + Unpin + Send + 'static,
{
    type Data = Bytes;
    type Error = axum::BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::BoxError>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        if let Some(Requests { calls, index, heads }) = &mut this.requests
            && let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            let passed = heads.pass(data);
            calls.methods()[*index].received.add(passed.messages);
            calls.received_bytes.add(passed.bytes);
        }
        Poll::Ready(frame)
    }
}

/// A response body that can record its messages and its final status in the call's metrics.
pub struct ResponseBody {
    body: Body,
    call: Option<Counted>,
}

struct Counted {
    call: Call,
    heads: Heads,
}

impl ResponseBody {
    /// Wraps `body` without recording metrics.
    pub fn plain(body: Body) -> Self {
        Self { body, call: None }
    }

    /// Wraps `body`, and records its messages and its final status in the metrics of `call`.
    pub(crate) fn counted(body: Body, call: Call) -> Self {
        Self { body, call: Some(Counted { call, heads: Heads::default() }) }
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        if let Some(counted) = &mut this.call {
            match &frame {
                Some(Ok(frame)) => {
                    if let Some(data) = frame.data_ref() {
                        counted.call.count_sent(counted.heads.pass(data));
                    } else if let Some(trailers) = frame.trailers_ref() {
                        counted.call.end_by(trailers);
                    }
                }
                Some(Err(_)) | None => counted.call.end(Code::Unknown),
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use mainstay_metrics::{CODES, Streams};

    use super::*;

    fn framed(lens: &[usize]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for &len in lens {
            bytes.push(0);
            bytes.extend(u32::try_from(len).expect("short").to_be_bytes());
            bytes.extend(std::iter::repeat_n(7, len));
        }
        bytes
    }

    #[test]
    fn messages_are_counted_however_their_bytes_are_cut() {
        let bytes = framed(&[3, 0, 300, 0]);
        for piece in [1, 2, 4, 5, 6, 7, 100, 1000] {
            let mut heads = Heads::default();
            let sum = bytes.chunks(piece).map(|piece| heads.pass(piece)).fold(
                Passed::default(),
                |sum, passed| Passed {
                    messages: sum.messages + passed.messages,
                    bytes: sum.bytes + passed.bytes,
                },
            );
            assert_eq!((sum.messages, sum.bytes), (4, 303), "pieces of {piece}");
        }
    }

    #[test]
    fn a_call_ends_once_by_its_trailers_or_cancelled() {
        let calls =
            Arc::new(Calls::new(&[("s", "A", Streams::Unary), ("s", "B", Streams::Both)], true));
        assert!(
            Call::begin(&calls, "/s/C", None, || Box::new(Instant::default)).is_none(),
            "there is no such method"
        );
        let mut first =
            Call::begin(&calls, "/s/A", None, || Box::new(Instant::default)).expect("there is one");
        let trailers = HeaderMap::from_iter([(
            http::HeaderName::from_static("grpc-status"),
            http::HeaderValue::from_static("5"),
        )]);
        first.end_by(&trailers);
        drop(first);
        drop(Call::begin(&calls, "/s/B", None, || Box::new(Instant::default)));
        let of = |name: &str| calls.methods().iter().find(|m| m.name == name).expect("listed");
        let ended = |name: &str| {
            let handled = of(name).handled.iter().zip(CODES);
            handled
                .filter(|(n, _)| n.get() > 0)
                .map(|(n, code)| (code, n.get()))
                .collect::<Vec<_>>()
        };
        assert_eq!(ended("A"), [("NotFound", 1)]);
        assert_eq!(ended("B"), [("Canceled", 1)]);
        assert_eq!((of("A").started.get(), of("B").started.get()), (1, 1));
        assert_eq!(of("A").seconds.as_ref().expect("timed").read().count, 1);
    }

    /// Stores the log messages.
    #[derive(Clone, Default)]
    struct Lines(Arc<std::sync::Mutex<Vec<u8>>>);

    impl std::io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().expect("lock").extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_slow_unary_call_is_logged_and_no_other_one() {
        use std::sync::atomic::{AtomicU64, Ordering};

        let calls =
            Arc::new(Calls::new(&[("s", "A", Streams::Unary), ("s", "B", Streams::Both)], false));
        let logged = |path: &str, millis: u64| {
            let lines = Lines::default();
            let time = AtomicU64::new(0);
            // The clock advances by the same time at each call.
            let clock =
                move || Instant(Duration::from_millis(time.fetch_add(millis, Ordering::Relaxed)));
            let writer = lines.clone();
            let subscriber =
                tracing_subscriber::fmt().json().with_writer(move || writer.clone()).finish();
            let caller =
                ConnectionInfo { address: "1.2.3.4:5".to_owned(), ..ConnectionInfo::default() };
            let warning = Warning {
                after: Duration::from_millis(300),
                rejections: None,
                caller: Some(Arc::new(caller)),
            };
            tracing::subscriber::with_default(subscriber, || {
                drop(Call::begin(&calls, path, Some(warning), || Box::new(clock)));
            });
            let bytes = lines.0.lock().expect("lock").clone();
            String::from_utf8(bytes).expect("text")
        };
        let line = logged("/s/A", 301);
        for part in ["request stats", "\"time spent\":\"301ms\"", "1.2.3.4:5", "\"/s/A\""] {
            assert!(line.contains(part), "{part} in {line}");
        }
        assert_eq!(logged("/s/A", 300), "");
        assert_eq!(logged("/s/B", 301), "");
    }
}
