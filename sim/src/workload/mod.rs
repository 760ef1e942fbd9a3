//! The clients. They read, write and watch over real gRPC, and record everything for the checker in
//! `jepsen/checker`.
//!
//! A client has only one operation open at a time. It never repeats a write whose outcome it does
//! not know. Such a write could happen twice, and that would be the client's fault and not the
//! store's.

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

/// The names of the members that clients may call, kept by the world.
pub type Members = Arc<Mutex<Vec<String>>>;

/// Counts what clients did.
#[derive(Clone, Debug, Default)]
pub struct Score {
    /// Operations sent.
    pub sent: u64,
    /// Operations completed.
    pub completed: u64,
    /// Operations rejected.
    pub rejected: u64,
    /// Operations of unknown outcome.
    pub unknown: u64,
    /// Operations sent and completed, by kind.
    pub mix: BTreeMap<&'static str, (u64, u64)>,
}

/// The state that all clients share.
#[derive(Clone)]
pub struct ClientContext {
    /// The history that they write.
    pub history: History,
    /// The members that they may call.
    pub members: Members,
    /// Set when they must stop.
    pub stop: Arc<std::sync::atomic::AtomicBool>,
    /// The counts of their operations.
    pub score: Arc<Mutex<Score>>,
    /// The newest revision at which a client compacted; 0 before the first compaction.
    pub compacted: Arc<std::sync::atomic::AtomicI64>,
    /// The leases that a client has asked for.
    pub leases: Arc<Mutex<BTreeSet<i64>>>,
}

impl ClientContext {
    /// Says whether it is time to stop.
    pub fn stopped(&self) -> bool {
        self.stop.load(std::sync::atomic::Ordering::SeqCst)
    }
}

/// Returns the number in a member's name, for the history.
pub fn number(member: &str) -> u64 {
    member.trim_start_matches('m').parse().unwrap_or(0)
}

/// Returns the name of an operation's kind, for the counts.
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

/// Runs one client until told to stop.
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
                last_words(process, &mut endpoint, to, timeout, &shared, &mut draw).await;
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
            && let Some(wait) = draw.wait_for_end(renewal.id, time.elapsed())
        {
            sleep(wait).await;
            // Renews the lease several times around that moment. Once the lease is ending, each
            // renewal must fail.
            for _ in 0..draw.rng().below(6) {
                perform(process, &mut endpoint, &to, &op, timeout, &shared, &mut draw).await;
                let pause = draw.rng().between(1, 40);
                sleep(Duration::from_millis(pause)).await;
            }
        }
        let ok = perform(process, &mut endpoint, &to, &op, timeout, &shared, &mut draw).await;
        // A fresh lease usually gets a key at once.
        if let (Operation::LeaseGrant(grant), true) = (&op, ok)
            && draw.rng().below(4) > 0
        {
            let mut put = draw.operation();
            if let Operation::Put(put) = &mut put {
                put.lease = grant.id;
                (put.ignore_lease, put.ignore_value) = (false, false);
            }
            perform(process, &mut endpoint, &to, &put, timeout, &shared, &mut draw).await;
        }
        if !ok && draw.rng().below(2) == 0 {
            // Like many clients, it tries another member after a failure.
            member = None;
        }
    }
}

/// Sometimes a client deletes a key before a common pause, and compacts right there. The newest
/// revision then holds only a tombstone. A mistake with that revision shows only until somebody
/// writes a newer one.
async fn last_words(
    process: u64,
    endpoint: &mut Endpoint,
    to: &str,
    timeout: Duration,
    shared: &ClientContext,
    draw: &mut Draw,
) {
    let Some(delete) = draw.last_delete() else { return };
    if perform(process, endpoint, to, &delete, timeout, shared, draw).await {
        let compact = draw.compact_here();
        perform(process, endpoint, to, &compact, timeout, shared, draw).await;
    }
}

/// Sends one operation and records it. Returns whether it is known to have happened.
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
    let ok = take_in(process, node, response, op, shared, draw);
    if down {
        // The member is not running. Like a client library, this client waits before it tries
        // again.
        let pause = draw.rng().between(20, 300);
        sleep(Duration::from_millis(pause)).await;
    }
    ok
}

/// Records the result of an operation.
fn take_in(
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
                draw.granted(grant.id);
                draw.lives(grant.id, now, grant.ttl);
            }
            draw.saw(&reply);
            if let (Operation::LeaseKeepAlive(asked), Reply::LeaseKeepAlive(told)) = (op, &reply) {
                match told.ttl {
                    0 => draw.gone(asked.id),
                    ttl => draw.lives(asked.id, now, ttl),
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
