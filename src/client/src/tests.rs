//! Tests of the client over real sockets, with a server that returns errors.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mainstay_net::grpc::Grpc;
use mainstay_net::{Endpoint, Security, Serving, serve};
use mainstay_proto::etcdserverpb::kv_server::{Kv, KvServer};
use mainstay_proto::etcdserverpb::lease_server::{Lease, LeaseServer};
use mainstay_proto::etcdserverpb::*;
use mainstay_runtime::tokio::{Settings, Tokio};
use mainstay_runtime::{Address, Executor, Runtime, timeout};
use tokio::sync::Notify;
use tonic::codegen::tokio_stream::{Empty, Once, once};
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{Client, Error, Options};

fn run<F: Future>(main: impl FnOnce(Runtime) -> F) -> F::Output {
    let limited = Tokio::start(Settings::default(), |rt| async move {
        timeout(&rt, Duration::from_secs(30), main(rt.clone())).await.expect("in time")
    });
    limited.expect("a runtime")
}

/// Fails the first `rejections` calls with `Unavailable`, and counts all calls.
#[derive(Clone, Default)]
struct Moody {
    rejections: u32,
    is_learner: bool,
    calls: Arc<AtomicU32>,
}

impl Moody {
    fn response<T: Default>(&self) -> Result<Response<T>, Status> {
        let calls = self.calls.fetch_add(1, Ordering::Relaxed);
        if self.is_learner {
            return Err(Status::failed_precondition("etcdserver: rpc not supported for learner"));
        }
        if calls < self.rejections {
            return Err(Status::unavailable("etcdserver: leader changed"));
        }
        Ok(Response::new(T::default()))
    }

    fn calls(&self) -> u32 {
        self.calls.load(Ordering::Relaxed)
    }
}

#[tonic::async_trait]
impl Kv for Moody {
    type RangeStreamStream = Empty<Result<RangeStreamResponse, Status>>;

    async fn range(&self, _: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        self.response()
    }

    async fn range_stream(
        &self,
        _: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn put(&self, _: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.response()
    }

    async fn delete_range(
        &self,
        _: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.response()
    }

    async fn txn(&self, _: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.response()
    }

    async fn compact(
        &self,
        _: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        self.response()
    }
}

async fn server(rt: &Runtime, kv: &Moody) -> Serving {
    server_at(rt, kv, &Address::tcp("127.0.0.1", 0)).await
}

async fn server_at(rt: &Runtime, kv: &Moody, at: &Address) -> Serving {
    serve_routes(rt, Routes::new(KvServer::new(kv.clone())), at).await
}

async fn serve_routes(rt: &Runtime, routes: Routes, at: &Address) -> Serving {
    let names = &["etcdserverpb.KV", "etcdserverpb.Lease"];
    let service = Grpc::new(rt, names, routes.prepare().into_axum_router());
    let listener = rt.listen(at).await.expect("listen");
    let options = mainstay_net::Options::new(Endpoint::Client, Security::Plain);
    serve(rt, listener, options, service)
}

fn client(rt: &Runtime, endpoints: &[String]) -> Client {
    let options = Options { endpoints: endpoints.to_vec(), ..Options::default() };
    Client::new(rt, &options).expect("a client")
}

const LIMIT: Option<Duration> = Some(Duration::from_secs(10));

/// Returns an address without a server. It is a path in a temporary directory, because another
/// program could start to use a free port.
fn deserted(dir: &tempfile::TempDir) -> String {
    format!("unix:{}", dir.path().join("nobody").display())
}

fn directory() -> tempfile::TempDir {
    tempfile::tempdir().expect("a directory")
}

#[test]
fn a_read_is_sent_again_and_a_write_is_not() {
    run(|rt| async move {
        let kv = Moody { rejections: 2, ..Moody::default() };
        let serving = server(&rt, &kv).await;
        let client = client(&rt, &[serving.address().to_string()]);
        client.range(RangeRequest::default(), LIMIT).await.expect("the third attempt");
        assert_eq!(kv.calls(), 3);

        let kv = Moody { rejections: 1, ..Moody::default() };
        let serving = server(&rt, &kv).await;
        let client = self::client(&rt, &[serving.address().to_string()]);
        let error = client.put(PutRequest::default(), LIMIT).await.expect_err("rejected once");
        assert_eq!(error.to_string(), "etcdserver: leader changed");
        assert_eq!((error.code(), kv.calls()), (Code::Unavailable, 1));
        let error = client.txn(TxnRequest::default(), LIMIT).await;
        assert!(error.is_ok() && kv.calls() == 2);
    });
}

#[test]
fn a_write_that_a_learner_rejects_goes_to_the_next_endpoint() {
    run(|rt| async move {
        let learner = Moody { is_learner: true, ..Moody::default() };
        let voter = Moody::default();
        let first = server(&rt, &learner).await;
        let second = server(&rt, &voter).await;
        let address = first.address().to_string();
        let both = client(&rt, &[address.clone(), second.address().to_string()]);
        both.put(PutRequest::default(), LIMIT).await.expect("the voter responds");
        assert_eq!(voter.calls(), 1);
        let alone = client(&rt, &[address]);
        let error = alone.put(PutRequest::default(), LIMIT).await.expect_err("there is no voter");
        assert_eq!(error.to_string(), "etcdserver: rpc not supported for learner");
    });
}

#[test]
fn a_dead_endpoint_is_passed_over_by_reads_and_writes() {
    run(|rt| async move {
        let kv = Moody::default();
        let serving = server(&rt, &kv).await;
        let dir = directory();
        let endpoints = [deserted(&dir), serving.address().to_string()];
        let client = client(&rt, &endpoints);
        client.put(PutRequest::default(), LIMIT).await.expect("by the second endpoint");
        client.range(RangeRequest::default(), LIMIT).await.expect("as well");
        assert_eq!(kv.calls(), 2);
    });
}

#[test]
fn an_endpoint_that_accepts_and_never_responds_is_skipped() {
    run(|rt| async move {
        let kv = Moody::default();
        let serving = server(&rt, &kv).await;
        // The kernel accepts connections for a process that is frozen.
        let frozen = rt.listen(&Address::tcp("127.0.0.1", 0)).await.expect("listen");
        let endpoints = [frozen.local_addr().to_string(), serving.address().to_string()];
        let client = client(&rt, &endpoints);
        client.put(PutRequest::default(), LIMIT).await.expect("by the second endpoint");
        client.range(RangeRequest::default(), LIMIT).await.expect("as well");
        assert_eq!(kv.calls(), 2);
    });
}

#[test]
fn a_write_waits_while_a_proxy_closes_its_connections() {
    run(|rt| async move {
        let kv = Moody::default();
        let dir = directory();
        let address = deserted(&dir);
        let at: Address = address.parse().expect("an address");
        let mut proxy = rt.listen(&at).await.expect("listen");
        let client = client(&rt, std::slice::from_ref(&address));
        let server_returns = async {
            for _ in 0..3 {
                drop(proxy.accept().await.expect("accept"));
            }
            drop(proxy);
            server_at(&rt, &kv, &at).await
        };
        let put = client.put(PutRequest::default(), LIMIT);
        let (put, _serving) = tokio::join!(biased; put, server_returns);
        put.expect("the server is back");
        assert_eq!(kv.calls(), 1);
    });
}

/// Passes one connection on to a server until `frozen` is notified. Then it keeps the connection
/// open in silence.
async fn relay(rt: &Runtime, to: &Address, frozen: Arc<Notify>) -> String {
    let mut listener = rt.listen(&Address::tcp("127.0.0.1", 0)).await.expect("listen");
    let at = listener.local_addr().to_string();
    let rt = rt.clone();
    let to = to.clone();
    let relayed = rt.clone();
    drop(rt.spawn(Executor::Serve, "relay", async move {
        let mut from = listener.accept().await.expect("accept");
        let mut to = relayed.connect(&to).await.expect("connect");
        tokio::select! {
            biased;
            () = frozen.notified() => std::future::pending().await,
            _ = tokio::io::copy_bidirectional(&mut from, &mut to) => {}
        }
    }));
    at
}

#[test]
fn a_server_that_freezes_later_is_passed_over() {
    run(|rt| async move {
        let [first, second] = [Moody::default(), Moody::default()];
        let serving = [server(&rt, &first).await, server(&rt, &second).await];
        let frozen = Arc::new(Notify::new());
        let endpoints = vec![
            relay(&rt, serving[0].address(), frozen.clone()).await,
            serving[1].address().to_string(),
        ];
        let client = client(&rt, &endpoints);
        // The client uses the connection that is there first. So the second endpoint must not be
        // it.
        client.shared.channels[0].connect();
        while !client.shared.channels[0].is_connected() {
            rt.sleep(Duration::from_millis(5)).await;
        }
        client.put(PutRequest::default(), LIMIT).await.expect("by the first endpoint");
        assert_eq!(first.calls(), 1);
        frozen.notify_one();
        client.range(RangeRequest::default(), LIMIT).await.expect("by the second endpoint");
        client.put(PutRequest::default(), LIMIT).await.expect("as well");
        assert_eq!((first.calls(), second.calls()), (1, 2));
    });
}

#[test]
fn without_a_server_a_call_waits_until_its_deadline_and_knows_why() {
    run(|rt| async move {
        let dir = directory();
        let client = client(&rt, &[deserted(&dir)]);
        let limit = Some(Duration::from_millis(300));
        let error = client.put(PutRequest::default(), limit).await.expect_err("nobody is there");
        assert!(matches!(error, Error::Deadline(Some(_))), "{error:?}");
        assert_eq!(error.to_string(), "context deadline exceeded");
        assert!(error.detail().contains("No such file"), "{}", error.detail());
    });
}

#[test]
fn a_server_that_comes_late_is_found() {
    run(|rt| async move {
        let dir = directory();
        let address = deserted(&dir);
        let client = client(&rt, std::slice::from_ref(&address));
        let early = Some(Duration::from_millis(100));
        client.put(PutRequest::default(), early).await.expect_err("nobody is there yet");
        let kv = Moody::default();
        let _serving = server_at(&rt, &kv, &address.parse().expect("an address")).await;
        client.put(PutRequest::default(), LIMIT).await.expect("there now");
        assert_eq!(kv.calls(), 1);
    });
}

#[test]
fn a_connection_to_a_learner_does_not_hide_a_voter_that_has_returned() {
    run(|rt| async move {
        let dir = directory();
        let learner = Moody { is_learner: true, ..Moody::default() };
        let serving = server(&rt, &learner).await;
        let client = client(&rt, &[serving.address().to_string(), deserted(&dir)]);
        client.put(PutRequest::default(), LIMIT).await.expect_err("only the learner is there");
        let address = Address::Unix(dir.path().join("nobody"));
        let _voter = server_at(&rt, &Moody::default(), &address).await;
        while client.put(PutRequest::default(), LIMIT).await.is_err() {}
    });
}

#[test]
fn pings_are_not_so_frequent_that_the_server_disconnects() {
    run(|rt| async move {
        let serving = server(&rt, &Moody::default()).await;
        let endpoints = vec![serving.address().to_string()];
        let keepalive_time = Duration::from_millis(20);
        let options = Options { endpoints, keepalive_time, ..Options::default() };
        let client = Client::new(&rt, &options).expect("a client");
        client.put(PutRequest::default(), LIMIT).await.expect("a response");
        rt.sleep(Duration::from_millis(500)).await;
        assert_eq!(client.last_failure(), None);
    });
}

/// Confirms a lease with a TTL of nine seconds, after a delay.
struct SlowLease(Runtime, Duration);

#[tonic::async_trait]
impl Lease for SlowLease {
    type LeaseKeepAliveStream = Once<Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        _: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        self.0.sleep(self.1).await;
        Ok(Response::new(once(Ok(LeaseKeepAliveResponse { ttl: 9, ..Default::default() }))))
    }

    async fn lease_grant(
        &self,
        _: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn lease_revoke(
        &self,
        _: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn lease_time_to_live(
        &self,
        _: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn lease_leases(
        &self,
        _: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

/// Renews a lease through two servers with these delays, and returns its TTL.
async fn renewed_ttl(rt: &Runtime, delays_millis: [u64; 2]) -> i64 {
    let mut servers = Vec::new();
    for millis in delays_millis {
        let lease = LeaseServer::new(SlowLease(rt.clone(), Duration::from_millis(millis)));
        servers.push(serve_routes(rt, Routes::new(lease), &Address::tcp("127.0.0.1", 0)).await);
    }
    let endpoints: Vec<_> = servers.iter().map(|it| it.address().to_string()).collect();
    let mut lease = client(rt, &endpoints).keep_alive(1);
    lease.confirm(9);
    lease.next().await.expect("no server rejects the renewal").ttl
}

#[test]
fn a_lease_survives_if_one_server_hangs_or_all_are_slow() {
    run(|rt| async move {
        let ttl = |delays| renewed_ttl(&rt, delays);
        let ttls = tokio::join!(biased; ttl([60_000, 0]), ttl([3300; 2]), ttl([60_000; 2]));
        assert_eq!(ttls, (9, 9, 0));
    });
}
