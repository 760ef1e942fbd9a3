//! Spans of gRPC calls, for a collector of OpenTelemetry.
//!
//! A [`Tracer`] decides which calls get a span. It passes finished spans to a queue, and another
//! task sends them. The queue is limited, and a span that finds it full is dropped. So the
//! collector cannot delay a call.
//!
//! Sampling works as in etcd. If the client sends a `traceparent` header, its "sampled" flag
//! decides. Otherwise, the trace id decides, so that all programs with the same rate sample the
//! same traces.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use mainstay_runtime::Runtime;
use tokio::sync::{mpsc, oneshot};
use tonic::Code;

/// The maximum number of spans that wait to be sent.
const SPANS_MAX: usize = 2048;

/// A call in a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    pub trace: u128,
    pub id: u64,
    /// The id of the client's span, if the client sent one.
    pub parent: Option<u64>,
    /// The method, as in `etcdserverpb.KV/Range`.
    pub method: String,
    /// The start of the call, as time since the Unix epoch.
    pub start: Duration,
    pub end: Duration,
    pub code: Code,
}

/// An entry in the queue from the tracer to the task that exports spans.
#[derive(Debug)]
pub enum Item {
    Span(Span),
    /// Asks the exporter to send all earlier spans now, and then to signal on this channel.
    Flush(oneshot::Sender<()>),
}

/// Makes spans for some of the calls.
pub struct Tracer {
    /// The number of traces out of a million that get spans.
    per_million: u32,
    random: Box<dyn Fn() -> u64 + Send + Sync>,
    wall: Box<dyn Fn() -> Duration + Send + Sync>,
    queue: mpsc::Sender<Item>,
}

impl Tracer {
    /// Creates a tracer and the receiving end of its span queue.
    pub fn new(runtime: &Runtime, per_million: u32) -> (Arc<Self>, mpsc::Receiver<Item>) {
        let (queue, items) = mpsc::channel(SPANS_MAX);
        let random = runtime.clone();
        let clock = runtime.clone();
        let tracer = Self {
            per_million,
            random: Box::new(move || random.random_u64()),
            wall: Box::new(move || clock.wall()),
            queue,
        };
        (Arc::new(tracer), items)
    }

    /// Waits until the spans in the queue have been sent or dropped.
    pub async fn flush(&self) {
        let (done, is_done) = oneshot::channel();
        if self.queue.send(Item::Flush(done)).await.is_ok() {
            // An error means that the sending task has ended.
            let _ = is_done.await;
        }
    }

    /// Begins a span for a call. Returns `None` if the call is not sampled.
    pub(crate) fn begin(self: &Arc<Self>, path: &str, headers: &HeaderMap) -> Option<Running> {
        let parent = headers.get("traceparent").and_then(|text| Parent::parse(text.to_str().ok()?));
        let trace = match &parent {
            Some(parent) if parent.sampled => parent.trace,
            Some(_) => return None,
            None => self.sample_new_trace()?,
        };
        let parent = parent.map(|it| it.span);

        let start = (self.wall)();
        let method = path.trim_start_matches('/').to_owned();
        // The id must not be zero.
        let id = (self.random)().max(1);
        let span = Span { trace, id, parent, method, start, end: start, code: Code::Ok };
        Some(Running { tracer: self.clone(), span })
    }

    /// Draws the id of a new trace, and returns it if that trace is sampled.
    fn sample_new_trace(&self) -> Option<u128> {
        if self.per_million == 0 {
            return None;
        }
        let high = u128::from((self.random)());
        let low = u128::from((self.random)());
        let trace = high << 64 | low;
        is_chosen(trace, self.per_million).then_some(trace)
    }
}

/// Chooses traces by the last 63 bits of their ids, like OpenTelemetry's sampler for a ratio.
fn is_chosen(trace: u128, per_million: u32) -> bool {
    let number = (trace & u128::from(u64::MAX)) >> 1;
    number < (1 << 63) * u128::from(per_million) / 1_000_000
}

/// The header `traceparent` of W3C Trace Context.
#[derive(Debug, PartialEq, Eq)]
struct Parent {
    trace: u128,
    span: u64,
    sampled: bool,
}

impl Parent {
    /// Parses `VERSION-TRACE-SPAN-FLAGS`. Later versions may have more parts.
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('-');
        let mut part = |digits: usize| {
            let valid = |c: u8| matches!(c, b'0'..=b'9' | b'a'..=b'f');
            parts.next().filter(|part| part.len() == digits && part.bytes().all(valid))
        };
        let version = part(2).filter(|version| *version != "ff")?;
        let trace = u128::from_str_radix(part(32)?, 16).ok().filter(|id| *id != 0)?;
        let span = u64::from_str_radix(part(16)?, 16).ok().filter(|id| *id != 0)?;
        let flags = u8::from_str_radix(part(2)?, 16).ok()?;
        if version == "00" && parts.next().is_some() {
            return None;
        }
        Some(Self { trace, span, sampled: flags & 1 == 1 })
    }
}

pub(crate) struct Running {
    tracer: Arc<Tracer>,
    span: Span,
}

impl Running {
    /// Ends the span and queues it for export.
    pub(crate) fn end(mut self, code: Code) {
        // The wall clock may have jumped back, so keep the end from preceding the start.
        self.span.end = (self.tracer.wall)().max(self.span.start);
        self.span.code = code;
        // If the queue is full, the span is lost.
        let _ = self.tracer.queue.try_send(Item::Span(self.span));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_decides_about_its_own_trace() {
        let parse = |text: &str| {
            Parent::parse(text).map(|parent| (parent.trace, parent.span, parent.sampled))
        };
        let id = "0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331";
        let trace = 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c;
        let span = 0xb7ad_6b71_6920_3331;
        assert_eq!(parse(&format!("00-{id}-01")), Some((trace, span, true)));
        assert_eq!(parse(&format!("00-{id}-00")), Some((trace, span, false)));
        assert_eq!(parse(&format!("01-{id}-03-more")), Some((trace, span, true)));
        let none = "0".repeat(32);
        for bad in [
            String::new(),
            format!("ff-{id}-01"),
            format!("00-{id}-01-more"),
            format!("00-{id}"),
            format!("00-{}-01", id.to_uppercase()),
            format!("00-{none}-b7ad6b7169203331-01"),
        ] {
            assert_eq!(parse(&bad), None, "{bad}");
        }
    }

    #[test]
    fn the_rate_decides_about_all_other_traces() {
        let all = || (0..1000_u64).map(|i| u128::from(i.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
        let chosen = |rate| all().filter(|trace| is_chosen(*trace, rate)).count();
        assert_eq!((chosen(0), chosen(1_000_000)), (0, 1000));
        let tenth = chosen(100_000);
        assert!((80..120).contains(&tenth), "{tenth}");
        // A higher rate chooses the same traces and more.
        assert!(all().all(|trace| !is_chosen(trace, 100_000) || is_chosen(trace, 200_000)));
    }
}
