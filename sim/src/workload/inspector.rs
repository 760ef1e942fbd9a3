//! A client for the requests that the main workload doesn't make: the same read in several forms,
//! malformed compares, lease and member lists, and invalid requests. It checks each response on the
//! spot rather than through the history, and changes nothing except one lease of its own.
//!
//! | checker | rule |
//! |---|---|
//! | `range-stream` | `RangeStream` returns the same as `Range` at the same revision |
//! | `range-txn` | so does a range in a transaction, whether or not it goes through the log |
//! | `compare` | a malformed compare has the same outcome as in etcd |
//! | `lease-exists` | granting an existing lease id fails |
//! | `lease-list` | the lease list has no duplicates, and only ids that some client tried to grant |
//! | `member-list` | member ids and peer URLs are present and unique |
//! | `rejection` | an invalid request is rejected with etcd's code and message |

use std::collections::BTreeSet;
use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use pb::compare::{CompareResult as Result, CompareTarget as Target, TargetUnion as Operand};
use pb::request_op::Request as Inner;
use pb::response_op::Response as Outer;
use tonic::codegen::tokio_stream::StreamExt as _;
use tonic::{Code, Status};

use super::ClientContext;
use crate::invariants::{Found, Violation};
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::endpoint::Endpoint;

/// All keys of a read, and its last response, which carries `more` and `count`.
type Read = (Vec<mainstay_proto::mvccpb::KeyValue>, pb::RangeResponse);

pub struct Inspector {
    pub endpoint: Endpoint,
    pub rng: Rng,
    pub shared: ClientContext,
    pub found: Found,
    pub timeout: Duration,
}

/// A lease id that is never granted.
const NO_LEASE: i64 = 0x7777_7777_7777;
/// The inspector's own lease. Its TTL outlasts any run.
const OWN_LEASE: i64 = 0x5151_5151_5151;
const OWN_TTL: i64 = 100_000;
/// A revision that no run reaches.
const FUTURE: i64 = 1 << 40;
/// A key that is never written.
const NO_KEY: &str = "none";

enum InvalidRequest {
    Put(pb::PutRequest),
    Range(pb::RangeRequest),
    Stream(pb::RangeRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact(i64),
    Hash(i64),
    Grant(i64),
    Revoke,
    Promote,
    PromoteVoter,
    Remove,
    Update,
    Add,
}

/// An alternative to a plain `Range` request.
#[derive(Clone, Copy, Debug)]
enum Form {
    Stream,
    /// In a read-only transaction, optionally nested in another.
    Txn {
        nested: bool,
    },
    /// In a transaction that goes through the log, because its other branch writes.
    LoggedTxn {
        nested: bool,
    },
}

impl Inspector {
    pub async fn run(mut self) {
        while !self.shared.stopped() {
            let pause = self.rng.between(30, 800);
            sleep(Duration::from_millis(pause)).await;
            let names = lock(&self.shared.members).clone();
            if names.is_empty() {
                continue;
            }
            let member = self.rng.pick(&names).clone();
            let other = self.rng.pick(&names).clone();
            let seen = match self.rng.below(12) {
                0..=3 => self.compare_read_forms(&member, &other).await,
                4 => self.leases(&member).await,
                5 => self.members(&member).await,
                6 => self.grant_twice(&member).await,
                7 => self.odd_compare(&member).await,
                _ => self.rejection(&member).await,
            };
            if let Some(violation) = seen {
                self.found.add(violation);
            }
        }
    }

    /// Reads a range from `member`, then from `other` at the same revision in a random [`Form`],
    /// and compares the results.
    async fn compare_read_forms(&mut self, member: &str, other: &str) -> Option<Violation> {
        let key = bytes::Bytes::from(format!("k{:02}", self.rng.below(40)));
        let mut ask = pb::RangeRequest {
            key: if self.rng.below(2) == 0 { bytes::Bytes::from_static(b"k") } else { key },
            range_end: bytes::Bytes::from(*self.rng.pick(&["l", "\0", ""])),
            limit: i64::try_from(self.rng.below(4) * 8).unwrap_or(0),
            keys_only: self.rng.below(3) == 0,
            ..pb::RangeRequest::default()
        };
        let whole = within(self.timeout, self.endpoint.kv(member).range(ask.clone())).await?;
        let whole = whole.ok()?.into_inner();
        ask.revision = whole.header.as_ref()?.revision;
        let nested = self.rng.below(2) == 0;
        let form = *self.rng.pick(&[
            Form::Stream,
            Form::Stream,
            Form::Txn { nested },
            Form::LoggedTxn { nested },
        ]);
        let (checker, again) = match form {
            Form::Stream => ("range-stream", self.streamed(other, ask.clone()).await?),
            Form::Txn { .. } | Form::LoggedTxn { .. } => {
                ("range-txn", self.in_txn(other, ask.clone(), form).await?)
            }
        };
        let (kvs, last) = again;
        if kvs == whole.kvs && (last.more, last.count) == (whole.more, whole.count) {
            return None;
        }
        let text = format!(
            "{other} gives {} keys (more {}, count {}) of {ask:?} as {form:?}, and {member} reads \
             {} (more {}, count {})",
            kvs.len(),
            last.more,
            last.count,
            whole.kvs.len(),
            whole.more,
            whole.count
        );
        Some(Violation::new(checker, text))
    }

    /// Collects a `RangeStream`. Returns `None` if the stream fails or times out.
    async fn streamed(&mut self, member: &str, ask: pb::RangeRequest) -> Option<Read> {
        let replies = within(self.timeout, self.endpoint.kv(member).range_stream(ask)).await?;
        let mut replies = replies.ok()?.into_inner();
        let mut kvs = Vec::new();
        let mut last = None;
        while let Some(reply) = within(self.timeout, replies.next()).await? {
            let chunk = reply.ok()?.range_response?;
            kvs.extend(chunk.kvs.iter().cloned());
            last = Some(chunk);
        }
        Some((kvs, last?))
    }

    async fn in_txn(&mut self, member: &str, ask: pb::RangeRequest, form: Form) -> Option<Read> {
        let (Form::Txn { nested } | Form::LoggedTxn { nested }) = form else { return None };
        let mut txn = match form {
            Form::LoggedTxn { .. } => pb::TxnRequest {
                compare: vec![compare(
                    NO_KEY,
                    Target::Version,
                    Result::Greater,
                    Operand::Version(0),
                )],
                success: ops(vec![Inner::RequestPut(put(NO_KEY))]),
                failure: ops(vec![Inner::RequestRange(ask)]),
            },
            _ => pb::TxnRequest {
                success: ops(vec![Inner::RequestRange(ask)]),
                ..pb::TxnRequest::default()
            },
        };
        if nested {
            let success = ops(vec![Inner::RequestTxn(txn)]);
            txn = pb::TxnRequest { success, ..pb::TxnRequest::default() };
        }
        let reply = within(self.timeout, self.endpoint.kv(member).txn(txn)).await?;
        let mut responses = reply.ok()?.into_inner().responses;
        loop {
            match responses.pop()?.response? {
                Outer::ResponseTxn(inner) => responses = inner.responses,
                Outer::ResponseRange(range) => return Some((range.kvs.clone(), range)),
                _ => return None,
            }
        }
    }

    /// Sends one of the [`odd_compares`], and checks its outcome.
    async fn odd_compare(&mut self, member: &str) -> Option<Violation> {
        let cases = odd_compares();
        let (compare, expected) = self.rng.pick(&cases);
        let txn = pb::TxnRequest {
            compare: vec![compare.clone()],
            success: ops(vec![Inner::RequestRange(range("k00"))]),
            failure: Vec::new(),
        };
        let reply = within(self.timeout, self.endpoint.kv(member).txn(txn)).await?;
        let succeeded = reply.ok()?.into_inner().succeeded;
        (succeeded != *expected)
            .then(|| Violation::new("compare", format!("{member} says {succeeded} of {compare:?}")))
    }

    /// Checks that granting `OWN_LEASE` a second time fails.
    async fn grant_twice(&mut self, member: &str) -> Option<Violation> {
        const EXISTS: &str = "etcdserver: lease already exists";
        lock(&self.shared.leases).insert(OWN_LEASE);
        let request = pb::LeaseGrantRequest { id: OWN_LEASE, ttl: OWN_TTL };
        let mut lease = self.endpoint.lease(member);
        let first = within(self.timeout, lease.lease_grant(request)).await?;
        if first.is_err_and(|status| status.message() != EXISTS) {
            return None;
        }
        match within(self.timeout, lease.lease_grant(request)).await? {
            Ok(reply) => {
                let text = format!("{member} grants an existing lease again: {reply:?}");
                Some(Violation::new("lease-exists", text))
            }
            Err(_) => None,
        }
    }

    async fn leases(&mut self, member: &str) -> Option<Violation> {
        let request = pb::LeaseLeasesRequest {};
        let reply = within(self.timeout, self.endpoint.lease(member).lease_leases(request)).await?;
        let listed: Vec<i64> = reply.ok()?.into_inner().leases.iter().map(|l| l.id).collect();
        let asked = lock(&self.shared.leases);
        let once: BTreeSet<i64> = listed.iter().copied().collect();
        if once.len() == listed.len() && once.is_subset(&asked) {
            return None;
        }
        let unasked: Vec<_> = once.difference(&asked).collect();
        let text =
            format!("{member} lists the leases {listed:?}, but nobody asked for {unasked:?}");
        Some(Violation::new("lease-list", text))
    }

    async fn members(&mut self, member: &str) -> Option<Violation> {
        let request = pb::MemberListRequest { linearizable: self.rng.below(2) == 0 };
        let reply =
            within(self.timeout, self.endpoint.cluster(member).member_list(request)).await?;
        let members = reply.ok()?.into_inner().members;
        let ids: BTreeSet<u64> = members.iter().map(|m| m.id).collect();
        let urls: BTreeSet<&String> = members.iter().flat_map(|m| &m.peer_urls).collect();
        let whole = members.iter().all(|m| m.id != 0 && !m.peer_urls.is_empty());
        if whole && !members.is_empty() && ids.len() == members.len() && urls.len() == members.len()
        {
            return None;
        }
        Some(Violation::new("member-list", format!("{member} lists {members:?}")))
    }

    async fn rejection(&mut self, member: &str) -> Option<Violation> {
        let cases = cases();
        let (bad, code, text) = self.rng.pick(&cases);
        let said = within(self.timeout, self.ask(member, bad)).await?;
        let status = match said {
            Ok(reply) => {
                let text = format!("{member} accepts an impossible request ({text}): {reply}");
                return Some(Violation::new("rejection", text));
            }
            Err(status) => status,
        };
        // These errors mean that the member rejected the request for an unrelated reason.
        let busy = [
            "etcdserver: too many requests",
            "etcdserver: rpc not supported for learner",
            "etcdserver: mvcc: database space exceeded",
            "etcdserver: corrupt cluster",
            // This check comes before the lookup of the member.
            "etcdserver: re-configuration failed due to not enough started members",
        ];
        let is_unavailable = matches!(
            status.code(),
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Internal
        ) || busy.contains(&status.message())
            || !status.message().starts_with("etcdserver: ");
        // The voter may have been removed since we listed it, and the in-sync check comes before
        // the is-a-learner check.
        let failed_earlier_check = matches!(bad, InvalidRequest::PromoteVoter)
            && [
                "etcdserver: member not found",
                "etcdserver: can only promote a learner member which is in sync with leader",
            ]
            .contains(&status.message());
        if is_unavailable
            || failed_earlier_check
            || (status.code(), status.message()) == (*code, *text)
        {
            return None;
        }
        let text = format!("{member} returned {status:?}, expected {code:?}, {text:?}");
        Some(Violation::new("rejection", text))
    }

    async fn ask(
        &mut self,
        member: &str,
        bad: &InvalidRequest,
    ) -> std::result::Result<String, Status> {
        let mut kv = self.endpoint.kv(member);
        let mut lease = self.endpoint.lease(member);
        let mut cluster = self.endpoint.cluster(member);
        let mut maintenance = self.endpoint.maintenance(member);
        let said = match bad {
            InvalidRequest::Put(put) => format!("{:?}", kv.put(put.clone()).await?),
            InvalidRequest::Range(range) => format!("{:?}", kv.range(range.clone()).await?),
            InvalidRequest::Stream(range) => {
                let mut stream = kv.range_stream(range.clone()).await?.into_inner();
                format!("{:?}", stream.message().await?)
            }
            InvalidRequest::Delete(delete) => {
                format!("{:?}", kv.delete_range(delete.clone()).await?)
            }
            InvalidRequest::Txn(txn) => format!("{:?}", kv.txn(txn.clone()).await?),
            InvalidRequest::Compact(revision) => {
                let request = pb::CompactionRequest { revision: *revision, physical: false };
                format!("{:?}", kv.compact(request).await?)
            }
            InvalidRequest::Hash(revision) => {
                let request = pb::HashKvRequest { revision: *revision };
                format!("{:?}", maintenance.hash_kv(request).await?)
            }
            InvalidRequest::Grant(ttl) => {
                let request = pb::LeaseGrantRequest { id: NO_LEASE, ttl: *ttl };
                format!("{:?}", lease.lease_grant(request).await?)
            }
            InvalidRequest::Revoke => {
                let request = pb::LeaseRevokeRequest { id: NO_LEASE };
                format!("{:?}", lease.lease_revoke(request).await?)
            }
            InvalidRequest::Promote => {
                let request = pb::MemberPromoteRequest { id: 77 };
                format!("{:?}", cluster.member_promote(request).await?)
            }
            InvalidRequest::PromoteVoter => {
                let request = pb::MemberListRequest { linearizable: true };
                let members = cluster.member_list(request).await?.into_inner().members;
                let voter = members.iter().find(|member| !member.is_learner);
                let request = pb::MemberPromoteRequest { id: voter.map_or(0, |member| member.id) };
                format!("{:?}", cluster.member_promote(request).await?)
            }
            InvalidRequest::Update => {
                let peer_urls = vec!["http://nobody:2380".to_owned()];
                let request = pb::MemberUpdateRequest { id: 77, peer_urls };
                format!("{:?}", cluster.member_update(request).await?)
            }
            InvalidRequest::Add => {
                let peer_urls = vec!["nonsense".to_owned()];
                let request = pb::MemberAddRequest { peer_urls, is_learner: true };
                format!("{:?}", cluster.member_add(request).await?)
            }
            InvalidRequest::Remove => {
                let request = pb::MemberRemoveRequest { id: 77 };
                format!("{:?}", cluster.member_remove(request).await?)
            }
        };
        Ok(said)
    }
}

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: "v".into(), ..Default::default() }
}

fn range(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

fn ops(requests: Vec<Inner>) -> Vec<pb::RequestOp> {
    requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect()
}

fn txn(success: Vec<Inner>) -> InvalidRequest {
    InvalidRequest::Txn(pb::TxnRequest { success: ops(success), ..Default::default() })
}

fn compare(key: &'static str, target: Target, result: Result, operand: Operand) -> pb::Compare {
    pb::Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(operand),
        range_end: bytes::Bytes::new(),
    }
}

/// Malformed compares, with their outcomes in etcd:
/// - An operand of the wrong type counts as 0 or empty.
/// - An unknown target compares equal to everything.
/// - An unknown operator is always true.
/// - Any compare on the value of a missing key is false.
fn odd_compares() -> Vec<(pb::Compare, bool)> {
    let unknown_target = |result| {
        let known = compare("k00", Target::Version, result, Operand::Version(3));
        pb::Compare { target: 9, ..known }
    };
    let unknown_result = compare("k00", Target::Mod, Result::Equal, Operand::ModRevision(3));
    let all_values = compare("k", Target::Value, Result::Less, Operand::Version(3));
    vec![
        (unknown_target(Result::Equal), true),
        (unknown_target(Result::NotEqual), false),
        (pb::Compare { result: 9, ..unknown_result }, true),
        (compare(NO_KEY, Target::Version, Result::Equal, Operand::ModRevision(5)), true),
        (compare(NO_KEY, Target::Create, Result::Equal, Operand::Version(5)), true),
        (compare(NO_KEY, Target::Mod, Result::Less, Operand::Lease(5)), false),
        (compare(NO_KEY, Target::Lease, Result::NotEqual, Operand::Version(5)), false),
        (compare(NO_KEY, Target::Value, Result::NotEqual, Operand::Value("v".into())), false),
        (pb::Compare { range_end: "l".into(), ..all_values }, false),
    ]
}

/// Invalid requests, with etcd's status code and message for each.
fn cases() -> Vec<(InvalidRequest, Code, &'static str)> {
    use Code::{InvalidArgument, NotFound, OutOfRange};
    const KEY: &str = "etcdserver: key is not provided";
    const LEASE: &str = "etcdserver: requested lease not found";
    const AHEAD: &str = "etcdserver: mvcc: required revision is a future revision";
    const TWICE: &str = "etcdserver: duplicate key given in txn request";
    const SORT: &str = "etcdserver: invalid sort option";
    let no_lease = || pb::PutRequest { lease: NO_LEASE, ..put("k00") };
    let delete =
        || pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let many = (0..129).map(|_| Inner::RequestRange(range("k00"))).collect();
    let absent = pb::PutRequest { ignore_value: true, value: "".into(), ..put(NO_KEY) };
    vec![
        (InvalidRequest::Put(put("")), InvalidArgument, KEY),
        (InvalidRequest::Range(range("")), InvalidArgument, KEY),
        (InvalidRequest::Stream(range("")), InvalidArgument, KEY),
        (InvalidRequest::Delete(pb::DeleteRangeRequest::default()), InvalidArgument, KEY),
        (
            InvalidRequest::Put(pb::PutRequest { ignore_value: true, ..put("k00") }),
            InvalidArgument,
            "etcdserver: value is provided",
        ),
        (
            InvalidRequest::Put(pb::PutRequest { ignore_lease: true, ..no_lease() }),
            InvalidArgument,
            "etcdserver: lease is provided",
        ),
        (InvalidRequest::Put(absent), InvalidArgument, "etcdserver: key not found"),
        (InvalidRequest::Put(no_lease()), NotFound, LEASE),
        (txn(vec![Inner::RequestPut(no_lease())]), NotFound, LEASE),
        // The first put must not take effect either.
        (
            txn(vec![
                Inner::RequestPut(put("k00")),
                Inner::RequestPut(pb::PutRequest { lease: NO_LEASE, ..put("k01") }),
            ]),
            NotFound,
            LEASE,
        ),
        (
            InvalidRequest::Range(pb::RangeRequest { revision: FUTURE, ..range("k") }),
            OutOfRange,
            AHEAD,
        ),
        (
            InvalidRequest::Stream(pb::RangeRequest { revision: FUTURE, ..range("k") }),
            OutOfRange,
            AHEAD,
        ),
        (
            txn(vec![
                Inner::RequestRange(pb::RangeRequest { revision: FUTURE, ..range("k") }),
                Inner::RequestPut(put("k00")),
            ]),
            OutOfRange,
            AHEAD,
        ),
        (
            InvalidRequest::Range(pb::RangeRequest { sort_order: 3, ..range("k") }),
            InvalidArgument,
            SORT,
        ),
        (
            InvalidRequest::Range(pb::RangeRequest { sort_target: 5, ..range("k") }),
            InvalidArgument,
            SORT,
        ),
        (
            txn(vec![Inner::RequestPut(put("k00")), Inner::RequestPut(put("k00"))]),
            InvalidArgument,
            TWICE,
        ),
        (
            txn(vec![Inner::RequestDeleteRange(delete()), Inner::RequestPut(put("k00"))]),
            InvalidArgument,
            TWICE,
        ),
        (txn(many), InvalidArgument, "etcdserver: too many operations in txn request"),
        (InvalidRequest::Compact(FUTURE), OutOfRange, AHEAD),
        (
            InvalidRequest::Compact(-1),
            OutOfRange,
            "etcdserver: mvcc: required revision has been compacted",
        ),
        (InvalidRequest::Hash(FUTURE), OutOfRange, AHEAD),
        (InvalidRequest::Grant(9_000_000_001), OutOfRange, "etcdserver: too large lease TTL"),
        (InvalidRequest::Revoke, NotFound, LEASE),
        (InvalidRequest::Promote, NotFound, "etcdserver: member not found"),
        (
            InvalidRequest::PromoteVoter,
            Code::FailedPrecondition,
            "etcdserver: can only promote a learner member",
        ),
        (InvalidRequest::Remove, NotFound, "etcdserver: member not found"),
        (InvalidRequest::Update, NotFound, "etcdserver: member not found"),
        (InvalidRequest::Add, InvalidArgument, "etcdserver: given member URLs are invalid"),
    ]
}
