//! Sends the spans of gRPC calls to a collector of OpenTelemetry (`--enable-distributed-tracing`).
//!
//! A task collects spans for a moment and sends them together. If the collector does not take them,
//! they are lost, and the log says so once until a batch succeeds again. Neither a call nor a start
//! ever waits for the collector.

use std::sync::Arc;
use std::time::Duration;

use http::uri::PathAndQuery;
use mainstay_config::Tracing;
use mainstay_net::grpc::traces::{Item, Span, Tracer};
use mainstay_net::{Channel, ChannelOptions};
use mainstay_proto::{Codec, otlp};
use mainstay_runtime::{Address, Executor, Runtime, timeout};
use tokio::sync::mpsc;
use tonic::{Code, Status};
use tracing::{info, warn};

/// How long the task collects spans before it sends them.
const BATCH_TIME: Duration = Duration::from_secs(5);

const BATCH_SPANS_MAX: usize = 512;

const SEND_TIMEOUT: Duration = Duration::from_secs(10);

const EXPORT: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// Starts the task, and returns the tracer for the services.
pub(super) fn start(runtime: &Runtime, settings: &Tracing) -> Result<Arc<Tracer>, String> {
    let bad = |error| format!("distributed tracing address {:?}: {error}", settings.address);
    let address: Address = settings.address.parse().map_err(bad)?;
    let channel = Channel::new(runtime, ChannelOptions::new(address));
    let (tracer, items) = Tracer::new(runtime, settings.sampled_per_million);
    let resource = otlp::Resource {
        attributes: [
            ("service.name", &settings.service_name),
            ("service.instance.id", &settings.instance_id),
        ]
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| attribute(key, value))
        .collect(),
    };
    let task = run(runtime.clone(), channel, resource, items);
    drop(runtime.spawn(Executor::Serve, "traces", task));
    Ok(tracer)
}

/// Exports spans in batches: when a batch is full, `BATCH_TIME` after its first span, or on a
/// flush.
async fn run(
    runtime: Runtime,
    channel: Channel,
    resource: otlp::Resource,
    mut items: mpsc::Receiver<Item>,
) {
    let mut fails = false;
    loop {
        let mut spans = Vec::new();
        let mut waiting = None;
        let mut due = None;
        while spans.len() < BATCH_SPANS_MAX {
            let item = match &mut due {
                None => items.recv().await,
                Some(due) => tokio::select! {
                    biased;
                    item = items.recv() => item,
                    () = due => break,
                },
            };
            match item {
                Some(Item::Span(span)) => spans.push(message(span)),
                Some(Item::Flush(done)) => {
                    waiting = Some(done);
                    break;
                }
                None => return,
            }
            due.get_or_insert_with(|| Box::pin(runtime.sleep(BATCH_TIME)));
        }
        let sent = if spans.is_empty() {
            Ok(())
        } else {
            let sending = timeout(&runtime, SEND_TIMEOUT, send(&channel, &resource, spans)).await;
            sending.unwrap_or_else(|_| Err(Status::deadline_exceeded("the collector is silent")))
        };
        match sent {
            Ok(()) if fails => {
                info!("the collector takes traces again");
                fails = false;
            }
            Err(status) if !fails => {
                warn!(error = status.message(), "failed to send traces; they are lost");
                fails = true;
            }
            _ => {}
        }
        if let Some(done) = waiting {
            // An error means that the caller of `flush` has stopped waiting.
            let _ = done.send(());
        }
    }
}

async fn send(
    channel: &Channel,
    resource: &otlp::Resource,
    spans: Vec<otlp::Span>,
) -> Result<(), Status> {
    let scope =
        otlp::Scope { name: "mainstay".to_owned(), version: env!("CARGO_PKG_VERSION").to_owned() };
    let request = otlp::ExportRequest {
        resource_spans: vec![otlp::ResourceSpans {
            resource: Some(resource.clone()),
            scope_spans: vec![otlp::ScopeSpans { scope: Some(scope), spans }],
        }],
    };
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await?;
    let codec = Codec::<otlp::ExportRequest, otlp::ExportResponse>::default();
    let path = PathAndQuery::from_static(EXPORT);
    let response = grpc.unary(tonic::Request::new(request), path, codec).await?.into_inner();
    match response.partial_success {
        Some(partial) if partial.rejected_spans > 0 => Err(Status::aborted(partial.error_message)),
        _ => Ok(()),
    }
}

/// OpenTelemetry's `SPAN_KIND_SERVER`.
const KIND_SERVER: i32 = 2;

/// OpenTelemetry's `STATUS_CODE_ERROR`.
const STATUS_ERROR: i32 = 2;

/// Converts a span to its OTLP message. Only codes that indicate a server fault mark it as failed.
fn message(span: Span) -> otlp::Span {
    let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    let is_failure = matches!(
        span.code,
        Code::Unknown
            | Code::DeadlineExceeded
            | Code::Unimplemented
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss
    );
    otlp::Span {
        trace_id: span.trace.to_be_bytes().to_vec().into(),
        span_id: span.id.to_be_bytes().to_vec().into(),
        parent_span_id: span.parent.map(|id| id.to_be_bytes().to_vec()).unwrap_or_default().into(),
        kind: KIND_SERVER,
        start_time_unix_nano: nanos(span.start),
        end_time_unix_nano: nanos(span.end),
        attributes: vec![
            attribute("rpc.system.name", "grpc"),
            attribute("rpc.method", &span.method),
            attribute("rpc.response.status_code", name(span.code)),
        ],
        status: is_failure.then_some(otlp::Status { code: STATUS_ERROR }),
        name: span.method,
    }
}

fn attribute(key: &str, value: &str) -> otlp::KeyValue {
    let value = otlp::value::Value::StringValue(value.to_owned());
    otlp::KeyValue { key: key.to_owned(), value: Some(otlp::Value { value: Some(value) }) }
}

/// Returns the name of a code in the specification of gRPC.
fn name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
