//! Admits requests and schedules connections, for both versions of HTTP. A *turn* is one poll of a
//! connection.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use axum::BoxError;
use http::Version;
use http::request::Parts;
use mainstay_budget::{Claim, RequestKind, Shortage};
use mainstay_runtime::{Runtime, buggify, latest};
use mainstay_types::IdentityId;
use tokio::io::{AsyncRead, AsyncWrite};

use super::path;
use super::serve::{Phase, Shared, reached};
use crate::caller::ConnectionInfo;
use crate::http2::cork::Cork;
use crate::lock;

/// The error with which a connection is closed when the memory budget sheds it.
pub(super) const SHED: &str = "the memory is needed for other clients";

/// A turn (one poll of a connection) of at least this duration counts as long. A connection with
/// too many long turns is throttled by the `Gate`.
const LONG_TURN: Duration = Duration::from_micros(500);
/// The maximum time that one turn is charged in the fair queue. If a turn took longer, the kernel
/// probably preempted the thread.
const TURN_COST_MAX: Duration = Duration::from_millis(2);
/// The credit that a connection loses for a long turn. A short turn earns 1.
const LONG_TURN_COST: i32 = 4;
/// Below this credit, a connection is *heavy* and must wait at the `Gate` before each turn.
const CREDIT_MIN: i32 = -2 * LONG_TURN_COST;
/// The most credit that a connection can save up. It lets a normally light client catch up after
/// the member has paused, without becoming heavy.
const CREDIT_MAX: i32 = 100 * LONG_TURN_COST;

/// Admits a request to the memory budget, and returns its claim. Adds the claim and the client's
/// details to the request's extensions.
pub(super) fn admit(
    shared: &Shared,
    caller: &Arc<ConnectionInfo>,
    head: &mut Parts,
) -> Result<Claim, Shortage> {
    // The path decides who pays, so it must already be the one that is routed. In etcd, only gRPC
    // without TLS takes it literally.
    if caller.secure || head.version != Version::HTTP_2 {
        path::unescape(&mut head.uri);
    }
    let (account, kind) = match &shared.options.payers {
        Some(payers) => payers(head, caller),
        None => (caller.memory.account(shared.options.endpoint.pool()), RequestKind::default()),
    };
    let claim = match account {
        Some(account) => caller.memory.admit(head, account, kind)?,
        None => Claim::default(),
    };

    let pool = claim.pool().unwrap_or(shared.options.endpoint.pool());
    if pool != mainstay_budget::Pool::Unauthenticated {
        caller.confirm();
    }

    if let Some(identity) = &caller.identity {
        head.extensions.insert(identity.clone());
    }
    head.extensions.insert(caller.clone());
    head.extensions.insert(claim.clone());
    Ok(claim)
}

/// Lets the heavy connections of a thread enter its run queue one at a time.
///
/// A request passes through the run queue several times. Behind hundreds of connections that each
/// use a whole turn, it would take seconds. With the gate, it waits for only one heavy connection
/// per pass. The heavy connections still get all the time that the others leave.
///
/// They share that time by start-time fair queuing (Goyal, Vin and Cheng, 1996). Short turns are
/// free. So a connection that was taken for heavy by mistake, because the kernel had preempted it,
/// goes first until it is light again. A turn costs more if its identity has more connections in
/// the queue, so opening more connections gains no CPU time.
#[derive(Default)]
pub(crate) struct Gate {
    /// The connection that may run.
    holder: Option<Ticket>,
    waiting: BTreeMap<Ticket, Waker>,
    /// The number of waiting or running connections of each identity (user or address).
    tickets: BTreeMap<Option<IdentityId>, u32>,
    /// The current virtual time of the fair queue.
    clock: Duration,
    last_serial: u64,
}

/// A connection's position in the `Gate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    /// In virtual time.
    start: Duration,
    /// Breaks ties.
    serial: u64,
}

impl Gate {
    /// Queues a connection whose last turn ended at the virtual time `finish`, and returns its
    /// ticket.
    fn join(&mut self, finish: Duration, waker: &Waker) -> Ticket {
        self.last_serial += 1;
        let ticket = Ticket { start: finish.max(self.clock), serial: self.last_serial };
        self.waiting.insert(ticket, waker.clone());
        self.admit_next();
        ticket
    }

    /// Removes a ticket, whether running or waiting, and admits the next connection. Advances the
    /// virtual clock by a share of `cost`. New connections start at the clock's time, so if it
    /// stood still, they would always overtake the waiting ones.
    fn leave(&mut self, ticket: Ticket, cost: Duration) {
        self.clock += cost / u32::try_from(self.waiting.len() + 1).unwrap_or(u32::MAX);
        self.waiting.remove(&ticket);
        if self.holder == Some(ticket) {
            self.holder = None;
        }
        self.admit_next();
    }

    /// Wakes the waiting connection with the earliest ticket, unless another one holds the gate.
    fn admit_next(&mut self) {
        if self.holder.is_some() {
            return;
        }
        let Some((ticket, waker)) = self.waiting.pop_first() else { return };
        self.holder = Some(ticket);
        self.clock = ticket.start.max(self.clock);
        waker.wake();
    }
}

/// Tracks a connection's CPU use, and makes it queue at the [`Gate`] while that use is heavy.
struct Weight<'a> {
    runtime: &'a Runtime,
    gate: &'a Mutex<Gate>,
    /// Grows with each short turn, and shrinks with each long one.
    credit: i32,
    claim: Claim,
    /// The identity that the connection had when it got its ticket.
    identity: Option<IdentityId>,
    ticket: Option<Ticket>,
    /// The virtual finish time of the connection's last gated turn. Its next ticket starts no
    /// earlier.
    finish: Duration,
}

impl<'a> Weight<'a> {
    /// Starts with so little credit that a long first turn makes the connection heavy.
    fn new(runtime: &'a Runtime, gate: &'a Mutex<Gate>, claim: Claim) -> Self {
        let credit = CREDIT_MIN + LONG_TURN_COST - 1;
        Self { runtime, gate, credit, claim, identity: None, ticket: None, finish: Duration::ZERO }
    }

    /// Calls `turn` to poll the connection once, and adjusts `credit` by how long that took. A
    /// heavy connection first waits at the gate. Always call this from the same task, because the
    /// gate does not update its waker.
    fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        turn: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if self.credit < CREDIT_MIN {
            ready!(self.poll_gate(cx));
        }

        let began = self.runtime.now();
        let done = turn(cx);
        let took = self.runtime.now() - began;

        if took >= LONG_TURN {
            self.add_credit(-LONG_TURN_COST);
            self.leave(took.min(TURN_COST_MAX));
        } else {
            self.add_credit(1);
            self.leave(Duration::ZERO);
        }
        done
    }

    /// Queues at the gate on the first call, and completes once the connection holds the gate.
    fn poll_gate(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut gate = lock(self.gate);
        if self.ticket.is_none() {
            self.identity = self.claim.identity();
            *gate.tickets.entry(self.identity).or_default() += 1;
            self.ticket = Some(gate.join(self.finish, cx.waker()));
            return Poll::Pending;
        }
        if gate.holder == self.ticket { Poll::Ready(()) } else { Poll::Pending }
    }

    fn add_credit(&mut self, change: i32) {
        self.credit = (self.credit + change).clamp(2 * CREDIT_MIN, CREDIT_MAX);
    }

    /// Gives up the connection's ticket, if any, and charges it `cost` in virtual time. The cost is
    /// multiplied by the number of its identity's connections at the gate, so that opening more
    /// connections gains nothing.
    fn leave(&mut self, cost: Duration) {
        let Some(ticket) = self.ticket.take() else { return };
        let mut gate = lock(self.gate);
        let tickets = gate.tickets.remove(&self.identity).expect("the ticket is counted");
        if tickets > 1 {
            gate.tickets.insert(self.identity, tickets - 1);
        }
        self.finish = ticket.start + cost * tickets;
        gate.leave(ticket, cost * tickets);
    }
}

impl Drop for Weight<'_> {
    fn drop(&mut self) {
        self.leave(Duration::ZERO);
    }
}

/// Drives a connection to its end by calling `turn` on each poll, and then flushes it. `turn` gets
/// `true` when it must begin a graceful shutdown of the connection.
pub(super) async fn turns<T: AsyncRead + AsyncWrite + Unpin>(
    shared: &Shared,
    caller: &ConnectionInfo,
    cork: &Cork<T>,
    mut turn: impl FnMut(&mut Context<'_>, bool) -> Poll<Result<(), BoxError>>,
    phases: &mut latest::Receiver<Phase>,
) -> Result<(), BoxError> {
    let mut draining = false;
    let mut must_go_away = false;
    let mut weight = Weight::new(&shared.runtime, &shared.gate, caller.memory.claim().clone());
    let ended = loop {
        let turns = poll_fn(|cx| {
            weight.poll(cx, |cx| {
                let goes_away = must_go_away || buggify!("connection_goes_away");
                must_go_away = false;
                turn(cx, goes_away)
            })
        });
        tokio::select! {
            biased;
            () = reached(phases, Phase::Drain), if !draining => {
                draining = true;
                must_go_away = true;
            }
            ended = turns => break ended,
        }
    };

    // Uncork the socket. After a WebSocket upgrade, a handler keeps writing to it, and no task
    // calls `end_turn` to flush it.
    cork.release();
    if let Err(error) = ended {
        // Try once to flush, because the last bytes may tell the client why it was closed. Do not
        // wait, or a client that does not read would keep the connection open.
        let _ = poll_fn(|cx| Poll::Ready(cork.end_turn(cx))).await;
        return Err(error);
    }
    Ok(cork.emptied().await?)
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::tokio::{Settings, Tokio};

    use super::*;

    #[test]
    fn heavy_connections_run_one_at_a_time_and_light_ones_at_once() {
        let test = |runtime: Runtime| async move {
            let gate = Mutex::default();
            let runs = |weight: &mut Weight<'_>| {
                let turn = |_: &mut Context<'_>| {
                    std::thread::sleep(LONG_TURN);
                    Poll::Ready(())
                };
                weight.poll(&mut Context::from_waker(Waker::noop()), turn).is_ready()
            };
            let [mut first, mut second, mut light] =
                [(); 3].map(|()| Weight::new(&runtime, &gate, Claim::default()));
            light.credit = CREDIT_MAX;
            assert!(runs(&mut first) && runs(&mut second));
            assert!(!runs(&mut first) && !runs(&mut second) && !runs(&mut second));
            assert!(runs(&mut light) && runs(&mut light));
            drop(first);
            assert!(runs(&mut second), "a closed connection keeps the gate shut");
        };
        Tokio::start(Settings::default(), test).expect("a runtime");
    }

    #[test]
    fn a_connection_that_has_had_less_time_goes_first() {
        let mut gate = Gate::default();
        let flood: Vec<_> = (0..100).map(|_| gate.join(Duration::ZERO, Waker::noop())).collect();
        let mut second_round = Vec::new();
        for ticket in &flood[..99] {
            gate.leave(*ticket, Duration::ZERO);
            second_round.push(gate.join(TURN_COST_MAX, Waker::noop()));
        }
        let modest = gate.join(Duration::ZERO, Waker::noop());
        for next in [flood[99], modest, second_round[0]] {
            assert_eq!(gate.holder, Some(next));
            gate.leave(next, Duration::ZERO);
        }
    }

    #[test]
    fn new_connections_do_not_starve_an_old_one() {
        let mut gate = Gate::default();
        (0..10).for_each(|_| _ = gate.join(Duration::ZERO, Waker::noop()));
        let old = gate.join(TURN_COST_MAX, Waker::noop());
        let mut holders = (0..30).map(|_| {
            let holder = gate.holder.expect("the line is long");
            gate.leave(holder, TURN_COST_MAX);
            gate.join(Duration::ZERO, Waker::noop());
            holder
        });
        assert!(holders.any(|holder| holder == old));
    }
}
