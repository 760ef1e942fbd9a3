//! Serves a connection with HTTP/1, on hyper.

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use axum::BoxError;
use axum::body::Body;
use bytes::Bytes;
use http::Request;
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use mainstay_budget::Claim;
use mainstay_runtime::latest;
use tokio::io::{AsyncRead, AsyncWrite};

use super::body::RequestBody;
use super::memory::{Backlog, Piece, Queued, overloaded};
use super::serve::{Handler, Phase, Shared};
use super::turns::{SHED, admit, turns};
use crate::caller::ConnectionInfo;
use crate::http2::cork::{Cork, Corked};
use crate::lock;

/// Serves requests until the connection ends or is upgraded.
pub(super) async fn serve<T: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    shared: &Shared,
    (cork, corked): (Cork<T>, Corked<T>),
    handler: impl Handler,
    caller: Arc<ConnectionInfo>,
    phases: &mut latest::Receiver<Phase>,
) -> Result<(), BoxError> {
    let mut backlog = Backlog::default();
    // Holds the memory claim of the request whose response is being sent. If the budget sheds that
    // claim, the connection is closed.
    let responding = Arc::new(Mutex::new(Claim::default()));
    let queued = backlog.queued.clone();
    let service = hyper::service::service_fn(|request: Request<Incoming>| {
        let (mut head, body) = request.into_parts();
        let admitted = admit(shared, &caller, &mut head);
        let call = admitted.map(|claim| {
            (claim, handler.clone().call(Request::from_parts(head, RequestBody::http1(body))))
        });
        let queued = queued.clone();
        let responding = responding.clone();
        async move {
            let mut response = None;
            if let Ok((claim, call)) = call {
                let mut call = pin!(call);
                let unless_shed = |cx: &mut Context<'_>| match claim.poll_shed(cx) {
                    Poll::Ready(()) => Poll::Ready(None),
                    Poll::Pending => {
                        call.as_mut().poll(cx).map(|Ok(response)| Some(response.map(Body::new)))
                    }
                };
                response = poll_fn(unless_shed).await;
                *lock(&responding) = if response.is_some() { claim } else { Claim::default() };
            }
            let response = response.unwrap_or_else(|| overloaded(/* is_grpc */ false));
            Ok::<_, Infallible>(response.map(|body| Counted { body, queued, responding }))
        }
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(shared.clock.clone())
        .header_read_timeout(shared.options.head_timeout)
        .auto_date_header(false);
    builder.max_buf_size(shared.options.http2.header_list_max as usize);
    let mut connection = pin!(builder.serve_connection(corked, service).with_upgrades());
    let turn = |cx: &mut Context<'_>, goes_away: bool| {
        if goes_away {
            connection.as_mut().graceful_shutdown();
        }
        let done = connection.as_mut().poll(cx)?;
        cork.end_turn(cx).or_else(|error| if done.is_ready() { Ok(()) } else { Err(error) })?;
        let state = cork.state();
        let is_shed = backlog.poll_shed(cx, &caller.memory, state.held, state.written).is_ready()
            || lock(&responding).poll_shed(cx).is_ready();
        if is_shed && done.is_pending() { Poll::Ready(Err(SHED.into())) } else { done.map(Ok) }
    };
    turns(shared, &caller, &cork, turn, phases).await
}

/// A response body that counts its chunks in `queued`. Dropping it releases the request's memory
/// claim in `responding`.
struct Counted {
    body: Body,
    queued: Queued,
    responding: Arc<Mutex<Claim>>,
}

impl Drop for Counted {
    fn drop(&mut self) {
        *lock(&self.responding) = Claim::default();
    }
}

impl http_body::Body for Counted {
    type Data = Piece;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Piece>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        let count = |bytes: Bytes| {
            lock(&self.responding).note_progress();
            let kept = bytes.len();
            self.queued.piece(bytes, kept)
        };
        frame.map_ok(|frame| frame.map_data(count))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
