//! The simulated clients. They read, write and watch over real gRPC, and record a history for the
//! checker in `jepsen/checker`.
//!
//! Each client has at most one operation in flight, and never retries a write whose outcome is
//! unknown: the retry could apply the write twice, and the checker would blame the store for it.

pub mod abusive_client;
pub mod draw;
pub mod fleet;
pub mod flood;
pub mod history;
pub mod inspector;
pub mod internal_ops;
pub mod locker;
pub mod neighbour;
pub mod prober;
pub mod users;
pub mod watcher;
pub mod well_behaved;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use checker::history::What;
use checker::op::{Operation, Reply};

use self::draw::Draw;
use self::history::History;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::world::endpoint::{Endpoint, Response, is_unreachable};

/// The names of the members that clients may call. The nemesis updates it as the membership
/// changes.
pub type Members = Arc<Mutex<Vec<String>>>;

/// Operation counts, summed over all clients.
#[derive(Clone, Debug, Default)]
pub struct Score {
    pub sent: u64,
    pub completed: u64,
    pub rejected: u64,
    /// Operations that may or may not have taken effect, such as timeouts.
    pub unknown: u64,
    /// `(sent, completed)` for each kind of operation.
    pub mix: BTreeMap<&'static str, (u64, u64)>,
}

#[derive(Clone)]
pub struct ClientContext {
    pub history: History,
    pub members: Members,
    /// Set when the clients should finish.
    pub stop: Arc<std::sync::atomic::AtomicBool>,
    pub score: Arc<Mutex<Score>>,
    /// The highest revision that any client has compacted at; 0 before the first compaction.
    pub compacted: Arc<std::sync::atomic::AtomicI64>,
    /// The id of every lease that any client has tried to grant, successfully or not.
    pub leases: Arc<Mutex<BTreeSet<i64>>>,
}

impl ClientContext {
    pub fn stopped(&self) -> bool {
        self.stop.load(std::sync::atomic::Ordering::SeqCst)
    }
}

/// Returns a member's node number in the history, for example 3 for `m3`.
pub fn number(member: &str) -> u64 {
    member.trim_start_matches('m').parse().unwrap_or(0)
}

fn kind(op: &Operation) -> &'static str {
    match op {
        Operation::Put(_) => "put",
        Operation::Range(range) if range.serializable => "range, serializable",
        Operation::Range(_) => "range",
        Operation::DeleteRange(_) => "delete",
        Operation::Txn(_) => "txn",
        Operation::Compact(_) => "compact",
        Operation::LeaseGrant(_) => "lease grant",
        Operation::LeaseRevoke(_) => "lease revoke",
        Operation::LeaseKeepAlive(_) => "lease keep-alive",
        Operation::LeaseTimeToLive(_) => "lease time-to-live",
    }
}

/// Runs one client until `shared.stop` is set. `think` is the range of pauses between operations in
/// milliseconds, and `wander` the chance per million of picking a new member for an operation.
pub async fn client(
    process: u64,
    mut endpoint: Endpoint,
    mut draw: Draw,
    think: (u64, u64),
    timeout: Duration,
    wander: u32,
    shared: ClientContext,
) {
    let mut member: Option<String> = None;
    let time = madsim::time::TimeHandle::current();
    while !shared.stopped() {
        let pause = draw.rng().between(think.0, think.1);
        sleep(Duration::from_millis(pause)).await;
        if let Some(rest) = draw.lull(time.elapsed()) {
            if let Some(to) = &member {
                delete_and_compact(process, &mut endpoint, to, timeout, &shared, &mut draw).await;
            }
            sleep(rest).await;
            continue;
        }
        let names = lock(&shared.members).clone();
        if names.is_empty() {
            continue;
        }
        if member.as_ref().is_none_or(|m| !names.contains(m)) || draw.rng().chance(wander) {
            member = Some(draw.rng().pick(&names).clone());
        }
        let to = member.clone().expect("it was just chosen");
        let op = draw.operation();
        if let Operation::LeaseKeepAlive(renewal) = &op
            && let Some(wait) = draw.delay_until_expiry(renewal.id, time.elapsed())
        {
            sleep(wait).await;
            // Send a burst of keep-alives to race with the expiry. Once the lease has started to
            // expire, all further keep-alives must fail.
            for _ in 0..draw.rng().below(6) {
                perform(process, &mut endpoint, &to, &op, timeout, &shared, &mut draw).await;
                let pause = draw.rng().between(1, 40);
                sleep(Duration::from_millis(pause)).await;
            }
        }
        let ok = perform(process, &mut endpoint, &to, &op, timeout, &shared, &mut draw).await;
        // Usually try to attach a key to the new lease right away.
        if let (Operation::LeaseGrant(grant), true) = (&op, ok)
            && draw.rng().below(4) > 0
        {
            let mut put = draw.operation();
            if let Operation::Put(put) = &mut put {
                put.lease = grant.id;
                put.ignore_lease = false;
                put.ignore_value = false;
            }
            perform(process, &mut endpoint, &to, &put, timeout, &shared, &mut draw).await;
        }
        if !ok && draw.rng().below(2) == 0 {
            // Fail over to a random member, as many real clients do.
            member = None;
        }
    }
}

/// Before a lull, sometimes deletes a key and compacts at that revision, so that the newest
/// revision consists of a single compacted tombstone. Bugs in that state only show until the next
/// write, which is why we need the lull.
async fn delete_and_compact(
    process: u64,
    endpoint: &mut Endpoint,
    to: &str,
    timeout: Duration,
    shared: &ClientContext,
    draw: &mut Draw,
) {
    let Some(delete) = draw.last_delete() else { return };
    if perform(process, endpoint, to, &delete, timeout, shared, draw).await {
        let compact = draw.compact_at_newest();
        perform(process, endpoint, to, &compact, timeout, shared, draw).await;
    }
}

/// Sends one operation and records it in the history. Returns `true` if it definitely succeeded.
async fn perform(
    process: u64,
    endpoint: &mut Endpoint,
    to: &str,
    op: &Operation,
    timeout: Duration,
    shared: &ClientContext,
    draw: &mut Draw,
) -> bool {
    let node = number(to);
    shared.history.record(process, node, What::Invoke(op.clone()));
    {
        let mut score = lock(&shared.score);
        score.sent += 1;
        score.mix.entry(kind(op)).or_default().0 += 1;
    }
    if let Operation::LeaseGrant(grant) = op {
        lock(&shared.leases).insert(grant.id);
    }
    let response = endpoint.call(to, op, timeout).await;
    let down = matches!(&response, Response::Rejected(text) if is_unreachable(text));
    let ok = record_response(process, node, response, op, shared, draw);
    if down {
        // The member is unreachable, so back off as a client library would.
        let pause = draw.rng().between(20, 300);
        sleep(Duration::from_millis(pause)).await;
    }
    ok
}

/// Updates the history, the score and `draw` with a response. Returns `true` if it is a success.
fn record_response(
    process: u64,
    node: u64,
    response: Response,
    op: &Operation,
    shared: &ClientContext,
    draw: &mut Draw,
) -> bool {
    let now = madsim::time::TimeHandle::current().elapsed();
    let mut score = lock(&shared.score);
    let (what, ok) = match response {
        Response::Ok(reply) => {
            score.completed += 1;
            score.mix.entry(kind(op)).or_default().1 += 1;
            if let Reply::LeaseGrant(grant) = &reply {
                draw.note_granted(grant.id);
                draw.note_ttl(grant.id, now, grant.ttl);
            }
            draw.note_reply(&reply);
            if let (Operation::LeaseKeepAlive(asked), Reply::LeaseKeepAlive(told)) = (op, &reply) {
                match told.ttl {
                    0 => draw.forget_lease(asked.id),
                    ttl => draw.note_ttl(asked.id, now, ttl),
                }
            }
            if let Operation::Compact(compact) = op {
                shared.compacted.fetch_max(compact.revision, std::sync::atomic::Ordering::SeqCst);
            }
            (What::Ok(reply), true)
        }
        Response::Rejected(text) => {
            score.rejected += 1;
            (What::Fail(text), false)
        }
        Response::Unknown(text) => {
            score.unknown += 1;
            (What::Info(text), false)
        }
    };
    shared.history.record(process, node, what);
    ok
}
