//! What both versions of HTTP share: the admission of requests, and the turns of a connection.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::BoxError;
use http::request::Parts;
use mainstay_budget::{Claim, Shortage};
use mainstay_runtime::{buggify, latest};
use tokio::io::{AsyncRead, AsyncWrite};

use super::serve::{Phase, Shared, reached};
use crate::caller::ConnectionInfo;
use crate::http2::cork::Cork;

/// The reason for closing a connection whose memory others need.
pub(super) const SHED: &str = "the memory is needed for other clients";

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

/// Runs the turns of a connection until its end. The second argument of `turn` says that the client must be told to disconnect.
pub(super) async fn turns<T: AsyncRead + AsyncWrite + Unpin>(
    cork: &Cork<T>,
    mut turn: impl FnMut(&mut Context<'_>, bool) -> Poll<Result<(), BoxError>>,
    phases: &mut latest::Receiver<Phase>,
) -> Result<(), BoxError> {
    let (mut draining, mut goes_away) = (false, false);
    loop {
        let turns = poll_fn(|cx| {
            turn(cx, std::mem::take(&mut goes_away) || buggify!("connection_goes_away"))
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
