//! The client that must be unaffected by the noisy neighbours in a run with resource limits. Its
//! load is light, and it never retries.
//!
//! | checker | rule |
//! |---|---|
//! | `well-behaved-client` | every put, get and watch event succeeds within its time limit |
//! | `renewed-lease` | every keep-alive succeeds before the lease would expire |
//! | `needless-election` | the Raft term never increases |

use std::convert::Infallible;
use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use tonic::Status;

use crate::invariants::Violation;
use crate::runtime::time::{sleep, within};
use crate::world::endpoint::{Endpoint, Requests};

const KEY: &str = "well-behaved";

/// The TTL of the lease, in seconds.
const TTL: u8 = 4;

/// The time limit for a serializable read, which only needs a free serving thread.
const LOCAL_LIMIT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct WellBehaved {
    pub endpoint: Endpoint,
    pub member: String,
    /// The Raft term at the start of the run.
    pub term: u64,
    /// The pause between two puts.
    pub pause: Duration,
    /// The time limit for requests that depend on the Raft log.
    pub limit: Duration,
}

impl WellBehaved {
    /// Runs until a check fails.
    pub async fn run(self) -> Violation {
        let Err(violation) = tokio::select! {
            biased;
            ended = self.clone().write_and_read() => ended,
            ended = self.clone().read_locally() => ended,
            ended = self.renew() => ended,
        };
        violation
    }

    async fn write_and_read(mut self) -> Result<Infallible, Violation> {
        let mut kv = self.endpoint.kv(&self.member);
        let mut watch = self.endpoint.watch(&self.member);
        let (send, requests) = Requests::new();
        let create = pb::WatchCreateRequest { key: KEY.into(), ..Default::default() };
        // Can't fail, because we still hold the receiver.
        let _ = send
            .send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        let mut events =
            self.expect("a watch", self.limit, watch.watch(requests)).await?.into_inner();
        self.expect("a watch", self.limit, events.message()).await?;
        loop {
            let put =
                pb::PutRequest { key: KEY.into(), value: "value".into(), ..Default::default() };
            let header = self
                .expect("a put", self.limit, kv.put(put))
                .await?
                .into_inner()
                .header
                .unwrap_or_default();
            if header.raft_term > self.term {
                let text = format!(
                    "there was no fault, but t{} has followed t{}",
                    header.raft_term, self.term
                );
                return Err(Violation::new("needless-election", text));
            }
            let get = pb::RangeRequest { key: KEY.into(), ..Default::default() };
            let got = self.expect("a get", self.limit, kv.range(get)).await?.into_inner();
            let seen =
                self.expect("an event", self.limit, events.message()).await?.unwrap_or_default();
            let found = [got.kvs.first(), seen.events.first().and_then(|event| event.kv.as_ref())];
            if found.iter().any(|kv| kv.is_none_or(|kv| kv.mod_revision != header.revision)) {
                let text =
                    format!("the put of r{} was followed by {got:?} and {seen:?}", header.revision);
                return Err(Violation::new("well-behaved-client", text));
            }
            sleep(self.pause).await;
        }
    }

    async fn read_locally(mut self) -> Result<Infallible, Violation> {
        let mut kv = self.endpoint.kv(&self.member);
        loop {
            let get =
                pb::RangeRequest { key: KEY.into(), serializable: true, ..Default::default() };
            self.expect("a serializable get", LOCAL_LIMIT, kv.range(get)).await?;
            sleep(self.pause).await;
        }
    }

    async fn renew(mut self) -> Result<Infallible, Violation> {
        let mut leases = self.endpoint.lease(&self.member);
        let ttl = Duration::from_secs(TTL.into());
        let grant = leases.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: TTL.into() });
        let id = self.expect("a grant", self.limit, grant).await?.into_inner().id;
        let (send, requests) = Requests::new();
        let renew = || {
            // If the stream is closed, reading the next response reports why.
            let _ = send.send(pb::LeaseKeepAliveRequest { id });
        };
        renew();
        let mut responses =
            self.expect("a renewal", ttl, leases.lease_keep_alive(requests)).await?.into_inner();
        loop {
            let response = within(ttl * 2 / 3, responses.message()).await;
            if !matches!(&response, Some(Ok(Some(renewed))) if renewed.ttl > 0) {
                let text = format!("a renewal at {} got {response:?}", self.member);
                return Err(Violation::new("renewed-lease", text));
            }
            sleep(ttl / 3).await;
            renew();
        }
    }

    async fn expect<T>(
        &self,
        what: &str,
        limit: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Violation> {
        let problem = match within(limit, call).await {
            Some(Ok(response)) => return Ok(response),
            Some(Err(status)) => format!("failed with {:?}: {}", status.code(), status.message()),
            None => format!("took more than {limit:?}"),
        };
        Err(Violation::new("well-behaved-client", format!("{what} at {} {problem}", self.member)))
    }
}
