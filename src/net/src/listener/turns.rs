//! What both versions of HTTP share: the admission of requests, and the turns of a connection.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use http::request::Parts;
use mainstay_budget::{Claim, Shortage};
use mainstay_runtime::{BoxFuture, buggify, latest};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::SemaphorePermit;

use super::serve::{Phase, Shared, reached};
use crate::caller::ConnectionInfo;
use crate::http2::cork::Cork;

/// The reason for closing a connection whose memory others need.
pub(super) const SHED: &str = "the memory is needed for other clients";

/// A turn that takes this long is long.
const LONG_TURN: Duration = Duration::from_micros(500);
/// A long turn costs as much credit as this many short ones earn.
const LONG_TURN_COST: i32 = 4;
/// A connection is heavy below this credit.
const CREDIT_MIN: i32 = -2 * LONG_TURN_COST;
/// A client that is usually light may need this much to catch up after a pause of the member.
const CREDIT_MAX: i32 = 100 * LONG_TURN_COST;

/// Opens the claim of a request, and adds it and the caller to the extensions.
pub(super) fn admit(
    shared: &Shared,
    caller: &Arc<ConnectionInfo>,
    head: &mut Parts,
) -> Result<Claim, Shortage> {
    let accounts = match &shared.options.payers {
        Some(payers) => payers(head, caller),
        None => [caller.memory.account(shared.options.endpoint.pool()), None],
    };
    let claim = caller
        .memory
        .admit(head, accounts)
        .inspect_err(|_| shared.log_shortage(&caller.address))?;
    if let Some(identity) = &caller.identity {
        head.extensions.insert(identity.clone());
    }
    head.extensions.insert(caller.clone());
    head.extensions.insert(claim.clone());
    Ok(claim)
}

/// Lets the heavy connections of a thread enter its run queue one at a time.
///
/// A request passes that queue several times. Behind hundreds of connections that each use a whole turn, it would take seconds.
/// This way, it waits for one of them at each pass. The heavy connections still get all the time that the others leave.
struct Weight<'a> {
    shared: &'a Shared,
    /// Grows with each short turn, and shrinks with each long one.
    credit: i32,
    admission: Option<BoxFuture<'a, Option<SemaphorePermit<'a>>>>,
    permit: Option<SemaphorePermit<'a>>,
}

impl Weight<'_> {
    /// Runs a turn, unless the connection has to wait for it.
    fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        turn: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let Shared { runtime, heavy, .. } = self.shared;
        if self.credit < CREDIT_MIN && self.permit.is_none() {
            let admission = self
                .admission
                .get_or_insert_with(|| Box::pin(async { heavy.acquire().await.ok() }));
            self.permit = ready!(admission.as_mut().poll(cx));
            self.admission = None;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let began = runtime.now();
        let done = turn(cx);
        let is_long = runtime.now() - began >= LONG_TURN;
        self.credit = (self.credit + if is_long { -LONG_TURN_COST } else { 1 })
            .clamp(2 * CREDIT_MIN, CREDIT_MAX);
        self.permit = None;
        done
    }
}

/// Runs the turns of a connection until its end. The second argument of `turn` says that the client must be told to disconnect.
pub(super) async fn turns<T: AsyncRead + AsyncWrite + Unpin>(
    shared: &Shared,
    cork: &Cork<T>,
    mut turn: impl FnMut(&mut Context<'_>, bool) -> Poll<Result<(), BoxError>>,
    phases: &mut latest::Receiver<Phase>,
) -> Result<(), BoxError> {
    let (mut draining, mut goes_away) = (false, false);
    // A new connection has earned nothing, so its first long turn makes it heavy.
    let mut weight =
        Weight { shared, credit: CREDIT_MIN + LONG_TURN_COST - 1, admission: None, permit: None };
    loop {
        let turns = poll_fn(|cx| {
            weight.poll(cx, |cx| {
                turn(cx, std::mem::take(&mut goes_away) || buggify!("connection_goes_away"))
            })
        });
        tokio::select! {
            biased;
            () = reached(phases, Phase::Drain), if !draining => (draining, goes_away) = (true, true),
            ended = turns => {
                // After an upgrade, a handler uses the connection, and it does not call `end_turn`.
                cork.release();
                return match ended {
                    Ok(()) => Ok(cork.emptied().await?),
                    // The last bytes may tell the reason, but a client that does not read must not keep the connection.
                    Err(error) => {
                        let _ = poll_fn(|cx| Poll::Ready(cork.end_turn(cx))).await;
                        Err(error)
                    }
                };
            }
        }
    }
}
