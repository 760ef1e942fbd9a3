//! The queue of candidates for a lock or for the leadership of an election.
//!
//! Each candidate has a key `NAME/LEASE`, which is attached to its lease. The first created key
//! belongs to the owner. Every other candidate waits until the key before its own is deleted. So
//! one deletion wakes only one candidate.
//!
//! The queue consists of ordinary keys, leases and watches. So candidates of this service and those
//! of etcd's client libraries wait in the same queue.
//!
//! Invariants:
//! - A request gets its response only when no earlier key exists and its own key still exists, at
//!   one revision.
//! - If the client leaves before it has the response, this member deletes the key. The request's
//!   handler is dropped when the client leaves, so a separate task waits for the lock.
//! - Each request writes its key, even if the key exists. This member deletes the key of a client
//!   that has left only if no other request can have got the lock with it. Otherwise, a client that
//!   repeats a request could lose its lock without noticing. In etcd, this can happen.
//!
//! Other differences from etcd: a candidate whose key is deleted while it waits gets its error at
//! once, in an election too. A token that expires during the wait does no harm.
//!
//! NB: If the outcome of the first write is unknown, the key may exist despite the error. It then
//! stays until its lease ends.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_budget::Charge;
use mainstay_command::{
    Compare, CompareResult, CompareTarget, DeleteRange, Event, KeyRange, KeyValue, Op, OpOutcome,
    Operand, Outcome, Put, Range, RangeEnd, SortOrder, SortTarget, Txn, TxnOp, TxnOutcome,
};
use mainstay_errors::{ServeError, status};
use mainstay_member::frontend::{Caller, WatchError, WatchStream};
use mainstay_member::status::NodeStatus;
use mainstay_runtime::{Executor, latest};
use mainstay_types::{LeaseId, Revision};
use mainstay_watch::{Delivery, WatchSpec};
use tokio::sync::{Notify, oneshot};
use tonic::{Code, Status};

use super::{Api, fail};

/// The TTL of the lease that is granted for a request without one. The client cannot renew it.
const LEASE_SECONDS: i64 = 60;

/// The number of attempts to delete the key of a client that has left. If all fail, the key stays
/// until its lease ends.
const WITHDRAWALS_MAX: u32 = 10;

/// How many bytes of events `Changes::next` takes from the hub at a time.
const TAKE_BYTES: usize = 64 << 10;

/// Converts an error inside a lock or election call to the error that the client sees. Most codes
/// become `Unknown`. That matches etcd, where these services go through a client library that drops
/// the code.
pub(super) fn relayed(status: Status) -> Status {
    match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => status,
        _ => Status::unknown(status.message()),
    }
}

/// The queue of one lock or election, identified by its key prefix.
#[derive(Clone, Debug)]
pub(super) struct Queue {
    /// `NAME/`, the common prefix of the candidates' keys.
    prefix: Bytes,
}

impl Queue {
    pub(super) fn new(name: &[u8]) -> Self {
        Self { prefix: [name, b"/"].concat().into() }
    }

    /// Returns the range of all candidates.
    pub(super) fn range(&self) -> KeyRange {
        let mut end = self.prefix.to_vec();
        *end.last_mut().expect("it ends with a slash") += 1;
        KeyRange::Span { start: self.prefix.clone(), end: RangeEnd::Before(end.into()) }
    }

    /// Returns a candidate's key: the prefix, followed by the lease id in hex. As in etcd, a
    /// negative id is written with a minus sign.
    fn key(&self, LeaseId(lease): LeaseId) -> Bytes {
        let sign = if lease < 0 { "-" } else { "" };
        let id = format!("{sign}{:x}", lease.unsigned_abs());
        [&self.prefix, id.as_bytes()].concat().into()
    }

    /// Returns the range request that finds the owner, which is the oldest key.
    pub(super) fn first(&self) -> Range {
        let sort = (SortOrder::Ascend, SortTarget::Create);
        Range { limit: 1, sort, ..Range::newest(self.range()) }
    }

    /// Returns the transaction that deletes the key of a request whose client has left, unless a
    /// later request has written it. If an earlier request has created the key, it also stays if it
    /// is first in the queue, because that request may have responded by now.
    fn withdrawal(&self, place: &Place) -> Txn {
        let is_last_write = Compare {
            range: KeyRange::One(place.key.clone()),
            result: CompareResult::Equal,
            target: CompareTarget::Mod,
            operand: Operand::Mod(place.written.0),
        };
        let success = vec![TxnOp::DeleteRange(delete(&place.key))];
        let withdraw = Txn { compares: vec![is_last_write], success, failure: Vec::new() };
        if place.is_new {
            return withdraw;
        }

        let is_first = Compare {
            range: self.range(),
            result: CompareResult::Greater,
            target: CompareTarget::Create,
            operand: Operand::Create(place.created.0 - 1),
        };
        Txn { compares: vec![is_first], success: Vec::new(), failure: vec![TxnOp::Txn(withdraw)] }
    }

    /// Returns the range request that finds the last key created before revision `created`.
    fn last_before(&self, created: Revision) -> Range {
        let sort = (SortOrder::Descend, SortTarget::Create);
        Range { limit: 1, sort, max_create: created.0 - 1, ..Range::newest(self.range()) }
    }
}

/// Builds a transaction that runs `success` if the key's create revision is `created`. A `created`
/// of 0 tests that the key does not exist.
pub(super) fn if_created_at(key: &Bytes, created: i64, success: Vec<TxnOp>) -> Txn {
    let compare = Compare {
        range: KeyRange::One(key.clone()),
        result: CompareResult::Equal,
        target: CompareTarget::Create,
        operand: Operand::Create(created),
    };
    Txn { compares: vec![compare], success, failure: Vec::new() }
}

/// A delete without options.
pub(super) fn delete(key: &Bytes) -> DeleteRange {
    DeleteRange { range: KeyRange::One(key.clone()), prev_kv: false }
}

/// A put without options.
pub(super) fn put(key: &Bytes, value: Bytes, lease: LeaseId) -> Put {
    Put { key: key.clone(), value, lease, prev_kv: false, ignore_value: false, ignore_lease: false }
}

/// Returns the first key-value pair of a range result. Returns `None` for other operations.
pub(super) fn first_key(outcome: &OpOutcome) -> Option<&KeyValue> {
    match outcome {
        OpOutcome::Range(range) => range.kvs.first(),
        _ => None,
    }
}

/// The place of one candidate in a queue.
pub(super) struct Place {
    pub(super) key: Bytes,
    pub(super) lease: LeaseId,
    /// The revision that created the key.
    pub(super) created: Revision,
    /// The revision at which this request wrote the key.
    pub(super) written: Revision,
    /// Whether this request created the key.
    is_new: bool,
}

/// An internal watch on some key ranges, used to wait for a lock or to observe an election.
pub(super) struct Changes {
    watchers: WatchStream,
    /// Notified when the watch hub has events for `watchers`.
    due: Arc<Notify>,
    /// Pays for the events that `next` returned last.
    charge: Charge,
    member: latest::Receiver<NodeStatus>,
}

impl Changes {
    /// Starts to watch `ranges` for changes newer than revision `after`.
    pub(super) fn watch(
        api: &Api,
        caller: &Caller,
        ranges: &[KeyRange],
        after: Revision,
        only_deletes: bool,
    ) -> Result<Self, Status> {
        let due = Arc::new(Notify::new());
        let watchers = api.handle.open_watch(caller.clone(), due.clone());
        for range in ranges {
            let spec = WatchSpec {
                range: range.clone(),
                start: after.0 + 1,
                id: 0,
                no_put: only_deletes,
                no_delete: false,
                progress_notify: false,
                prev_kv: false,
                fragment: false,
            };
            match watchers.register(spec).0 {
                Ok(_) => {}
                Err(WatchError::Denied(error)) => return Err(fail(error)),
                Err(WatchError::Unusable(error)) => unreachable!("{error}"),
            }
        }
        Ok(Self { watchers, due, charge: Charge::default(), member: api.handle.watch_status() })
    }

    /// Waits for the next changes. Returns `None` if a compaction has removed them. Then the caller
    /// must read the ranges again.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<(Revision, Event)>>, Status> {
        loop {
            self.charge.set(0);
            let (taken, ended) = self.watchers.take(TAKE_BYTES).await;
            if let Some((_, error)) = ended.first() {
                return Err(status::status(error));
            }
            self.charge = taken.charge;
            let mut changes = Vec::new();
            for delivery in taken.deliveries {
                match delivery {
                    Delivery::Events { revision, events, .. } => {
                        changes.extend(events.iter().map(|it| (revision, it.event().clone())));
                    }
                    Delivery::Bulk { revision, part, .. } => {
                        // Callers only react to the first delete, so skip the later ones.
                        changes
                            .extend(part.first_and_puts().map(|it| (revision, it.event().clone())));
                    }
                    Delivery::Compacted { .. } => return Ok(None),
                    Delivery::Progress { .. } | Delivery::StreamProgress { .. } => {}
                }
            }
            if !changes.is_empty() {
                return Ok(Some(changes));
            }
            if taken.more {
                continue;
            }
            tokio::select! {
                biased;
                () = self.due.notified() => {}
                changed = self.member.changed() => {
                    if changed.is_err() || self.member.borrow().is_ending() {
                        return Err(fail(ServeError::Stopped));
                    }
                }
            }
        }
    }
}

/// The waiting task sends this when its candidate is first in the queue.
struct Owned {
    place: Place,
    /// The revision of the read that has shown the candidate to be first.
    revision: Revision,
    /// The handler confirms here that it responds to the client.
    confirm: oneshot::Sender<()>,
}

impl Api {
    /// Queues a client for a lock or an election, and waits until the client is first in the queue.
    /// Returns its place, and the revision at which it was seen to be first.
    ///
    /// `gone` is the error message in case the client's key is deleted during the wait. `value` is
    /// the key's value. Locks pass `None`, which leaves an existing key's value unchanged.
    ///
    /// NB: The caller must respond without waiting for anything else. Otherwise, the client could
    /// leave without the response, and its key would remain.
    pub(super) async fn queue_up(
        &self,
        caller: Caller,
        queue: Queue,
        lease: i64,
        value: Option<Bytes>,
        gone: &'static str,
    ) -> Result<(Place, Revision), Status> {
        let (reply, replied) = oneshot::channel();
        let api = self.clone();
        let task =
            async move { api.wait_on_behalf(caller, queue, lease, value, gone, reply).await };
        self.handle.runtime().spawn(Executor::Serve, "concurrency", task);
        let owned = replied.await.unwrap_or_else(|_| Err(fail(ServeError::Stopped)));
        let Owned { place, revision, confirm } = owned?;
        // Without this confirmation, the task assumes that the client has left and deletes the key.
        let _ = confirm.send(());
        Ok((place, revision))
    }

    /// Queues and waits on behalf of a client, and sends the result to `reply`. Deletes the
    /// client's key if the wait fails or the client leaves.
    async fn wait_on_behalf(
        &self,
        caller: Caller,
        queue: Queue,
        lease: i64,
        value: Option<Bytes>,
        gone: &str,
        mut reply: oneshot::Sender<Result<Owned, Status>>,
    ) {
        let place = match self.enter(&caller, &queue, lease, value).await {
            Ok(place) => place,
            Err(status) => return drop(reply.send(Err(status))),
        };
        // Resolve the caller's token to its user now, because the token may expire during the wait.
        let caller = self.handle.pin_user(&caller, &queue.range()).unwrap_or(caller);
        let owned = tokio::select! {
            biased;
            () = reply.closed() => None,
            owned = self.first_in_queue(&caller, &queue, &place, gone) => Some(owned),
        };

        let withdrawal = queue.withdrawal(&place);
        let has_response = match owned {
            Some(Ok(revision)) => {
                let (confirm, confirmed) = oneshot::channel();
                let sent = reply.send(Ok(Owned { place, revision, confirm }));
                sent.is_ok() && confirmed.await.is_ok()
            }
            Some(Err(status)) => {
                drop(reply.send(Err(status)));
                false
            }
            None => false,
        };
        if !has_response {
            self.withdraw(&caller, withdrawal).await;
        }
    }

    /// Waits until a candidate is the owner, and returns the revision of the read that showed this.
    /// Fails with the message `gone` if the candidate's key is deleted first.
    async fn first_in_queue(
        &self,
        caller: &Caller,
        queue: &Queue,
        place: &Place,
        gone: &str,
    ) -> Result<Revision, Status> {
        loop {
            let own = Range::newest(KeyRange::One(place.key.clone()));
            let before = queue.last_before(place.created);
            let success = vec![TxnOp::Range(own), TxnOp::Range(before)];
            let read = Txn { compares: Vec::new(), success, failure: Vec::new() };
            let (read, _charge) =
                self.handle.txn(caller, read, /* linearizable */ true).await.map_err(fail)?;
            // In a long queue, the store defers the search for the predecessor. Complete it here.
            let read = self.settled(caller, read).await?;

            let own = first_key(&read.responses[0]);
            if own.is_none_or(|own| own.create_revision != place.created) {
                return Err(Status::unknown(gone));
            }
            let Some(before) = first_key(&read.responses[1]) else {
                return Ok(read.revision);
            };
            let keys = [&before.key, &place.key].map(|key| KeyRange::One(key.clone()));
            let mut deletes =
                Changes::watch(self, caller, &keys, read.revision, /* only_deletes */ true)?;
            deletes.next().await?;
        }
    }

    /// Renews the request's lease, as etcd does, or grants a new one if `lease` is 0.
    pub(super) async fn lease_of(&self, caller: &Caller, lease: i64) -> Result<LeaseId, Status> {
        if lease == 0 {
            return Ok(self.grant(caller, 0, LEASE_SECONDS).await?.id);
        }
        // An error does not matter here. If the lease does not exist, the following put is
        // rejected.
        let _ = self.handle.lease_renew(caller, LeaseId(lease)).await;
        Ok(LeaseId(lease))
    }

    /// Adds a client to the queue by creating its key, or by rewriting the key if it exists.
    async fn enter(
        &self,
        caller: &Caller,
        queue: &Queue,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<Place, Status> {
        let lease = self.lease_of(caller, lease).await?;
        let key = queue.key(lease);
        let ignore_value = value.is_none();
        let create = put(&key, value.unwrap_or_default(), lease);
        let write = Put { ignore_value, ..create.clone() };
        let then_read = |put: Put| {
            let own = Range::newest(KeyRange::One(key.clone()));
            vec![TxnOp::Put(put), TxnOp::Range(own)]
        };
        let mut enter = if_created_at(&key, 0, then_read(create));
        enter.failure = then_read(write);

        let entered = self.write(caller, enter).await?;
        let created = first_key(&entered.responses[1]).map(|kv| kv.create_revision);
        let created = created.expect("the transaction has just written the key");
        Ok(Place { key, lease, created, written: entered.revision, is_new: entered.succeeded })
    }

    /// Runs a transaction that may write.
    pub(super) async fn write(&self, caller: &Caller, txn: Txn) -> Result<TxnOutcome, Status> {
        match self.handle.propose(caller, Op::Txn(txn)).await.map_err(fail)? {
            Outcome::Txn(outcome) => self.settled(caller, outcome).await,
            other => Err(Status::internal(format!("mainstay: {other:?}"))),
        }
    }

    async fn withdraw(&self, caller: &Caller, withdraw: Txn) {
        caller.trail.stop_waiting();
        for _ in 0..WITHDRAWALS_MAX {
            match self.handle.propose(caller, Op::Txn(withdraw.clone())).await {
                Ok(_) | Err(ServeError::Stopped) => return,
                Err(_) => self.handle.runtime().sleep(Duration::from_secs(1)).await,
            }
        }
    }
}
