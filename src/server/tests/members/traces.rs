//! Tests of traces, with a small collector and without one.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use ::http::{Request, Response};
use bytes::Bytes;
use mainstay_net::grpc::Grpc;
use mainstay_net::{Endpoint, Options, Security, Serving, serve};
use mainstay_proto::etcdserverpb::{CompactionRequest, PutRequest};
use mainstay_proto::{Codec, otlp};
use mainstay_runtime::Address;
use tower_service::Service;

use super::*;

/// The requests that the collector has received.
type Requests = Arc<Mutex<Vec<otlp::ExportRequest>>>;

#[derive(Clone, Default)]
struct Collector(Requests);

impl<B> Service<Request<B>> for Collector
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError> + Send,
{
    type Response = Response<axum::body::Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let path = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
            assert_eq!(request.uri().path(), path);
            let codec = Codec::<otlp::ExportResponse, otlp::ExportRequest>::default();
            let response = tonic::server::Grpc::new(codec).unary(this, request).await;
            Ok(response.map(axum::body::Body::new))
        })
    }
}

impl tonic::server::UnaryService<otlp::ExportRequest> for Collector {
    type Response = otlp::ExportResponse;
    type Future = std::future::Ready<Result<tonic::Response<Self::Response>, tonic::Status>>;

    fn call(&mut self, request: tonic::Request<otlp::ExportRequest>) -> Self::Future {
        self.0.lock().expect("lock").push(request.into_inner());
        std::future::ready(Ok(tonic::Response::new(otlp::ExportResponse::default())))
    }
}

async fn collector(rt: &Runtime) -> (Serving, Requests) {
    let listener = rt.listen(&Address::tcp("127.0.0.1", 0)).await.expect("a port");
    let collector = Collector::default();
    let requests = collector.0.clone();
    let options = Options::new(Endpoint::Client, Security::Plain);
    (serve(rt, listener, options, Grpc::new(rt, &[], collector)), requests)
}

fn text(attributes: &[otlp::KeyValue]) -> String {
    let value = |it: &otlp::KeyValue| match it.value.as_ref().and_then(|it| it.value.as_ref()) {
        Some(otlp::value::Value::StringValue(value)) => format!("{}={value}", it.key),
        None => it.key.clone(),
    };
    attributes.iter().map(value).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_collector_gets_a_span_for_each_call() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let (serving, requests) = collector(&rt).await;
        let flags = [
            "--enable-distributed-tracing",
            &format!("--distributed-tracing-address={}", serving.address()),
            "--distributed-tracing-service-name=keys",
            "--distributed-tracing-instance-id=m1",
            "--distributed-tracing-sampling-rate=1000000",
        ];
        let server = start(config(dir.path(), &flags), rt.clone()).await.expect("started");
        let client = client(&rt, &server);
        let put = PutRequest { key: "secret".into(), ..PutRequest::default() };
        client.put(put, None).await.expect("a write");
        let compaction = CompactionRequest { revision: 99, physical: false };
        client.compact(compaction, None).await.expect_err("the revision is in the future");
        drop(client);
        server.stop().await;

        let requests = std::mem::take(&mut *requests.lock().expect("lock"));
        let [request] = &requests[..] else { panic!("one batch is enough: {requests:?}") };
        let [spans] = &request.resource_spans[..] else { panic!("there is one resource") };
        let resource = spans.resource.as_ref().expect("a resource");
        assert_eq!(text(&resource.attributes), "service.name=keys service.instance.id=m1");
        let spans = &spans.scope_spans[0].spans;
        let texts: Vec<String> = spans.iter().map(|span| text(&span.attributes)).collect();
        assert_eq!(
            texts,
            [
                "rpc.system.name=grpc rpc.method=etcdserverpb.KV/Put rpc.response.status_code=OK",
                "rpc.system.name=grpc rpc.method=etcdserverpb.KV/Compact \
                 rpc.response.status_code=OUT_OF_RANGE",
            ]
        );
        for span in spans {
            assert_eq!((span.trace_id.len(), span.span_id.len(), span.kind), (16, 8, 2));
            assert!(span.start_time_unix_nano <= span.end_time_unix_nano);
        }
        serving.shutdown(Duration::ZERO).await;
    });
}

#[test]
fn a_collector_that_is_down_or_silent_delays_nobody() {
    let dirs = [tempfile::tempdir().expect("dir"), tempfile::tempdir().expect("dir")];
    run(|rt| async move {
        // The first listener never accepts a connection, and nobody listens on the second address.
        let silent = rt.listen(&Address::tcp("127.0.0.1", 0)).await.expect("a port");
        let addresses = [silent.local_addr().to_string(), "127.0.0.1:1".to_owned()];
        for (dir, address) in dirs.iter().zip(addresses) {
            let flags = [
                "--enable-distributed-tracing",
                &format!("--distributed-tracing-address={address}"),
                "--distributed-tracing-sampling-rate=1000000",
            ];
            let began = rt.now();
            let server = start(config(dir.path(), &flags), rt.clone()).await.expect("started");
            let client = client(&rt, &server);
            for _ in 0..3000 {
                let put = PutRequest { key: "a".into(), ..PutRequest::default() };
                client.put(put, Some(Duration::from_secs(2))).await.expect("a write");
            }
            drop(client);
            server.stop().await;
            assert!(rt.now() - began < Duration::from_secs(25), "{:?}", rt.now() - began);
        }
    });
}
