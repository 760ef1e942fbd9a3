//! Serves a connection with HTTP/1, on hyper.

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use bytes::{Buf, Bytes};
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use mainstay_budget::Claim;
use mainstay_metrics::Protocol;
use mainstay_runtime::latest;
use tokio::io::{AsyncRead, AsyncWrite};

use super::body::{Discards, RequestBody};
use super::chunks::{AcceptsChunks, Chunk, ChunkStream, Chunks};
use super::memory::{Backlog, Piece, Queued, overloaded};
use super::serve::{Handler, Phase, Shared};
use super::turns::{SHED, admit, turns};
use super::{form, rejections};
use crate::caller::ConnectionInfo;
use crate::http2::cork::{Cork, Corked};
use crate::lock;

/// hyper's default is 100, whereas etcd only limits the bytes.
const HEADERS_MAX: usize = 1000;

/// How long a GET may continue after its client has closed the sending side, as `nc` does. hyper
/// would drop it immediately.
///
/// NB: A client that is really gone looks the same. Methods with side effects must get no such
/// time, or that client could still win a lock.
const HALF_CLOSED_TIME: Duration = Duration::from_millis(250);

/// Serves requests until the connection ends or is upgraded.
pub(super) async fn serve<T: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    shared: &Shared,
    cork: Cork<T>,
    corked: Corked<T>,
    handler: impl Handler,
    caller: Arc<ConnectionInfo>,
    phases: &mut latest::Receiver<Phase>,
) -> Result<(), BoxError> {
    let mut backlog = Backlog::default();
    // Holds the memory claim of the request whose response is being sent. If the budget sheds that
    // claim, the connection is closed.
    let responding = Arc::new(Mutex::new(Claim::default()));
    let queued = backlog.queued.clone();
    // Each request without side effects holds a clone, so `strong_count` shows if one is running.
    let safe_requests = Arc::new(());
    let discards = Discards::default();

    let service = hyper::service::service_fn(|request: Request<Incoming>| {
        let (mut head, body) = request.into_parts();
        let safe = head.method.is_safe().then(|| safe_requests.clone());
        let admitted = admit(shared, &caller, &mut head).map(|claim| {
            head.extensions.insert(AcceptsChunks);
            let mut body = RequestBody::http1(body);
            let leftover = body.leftover();
            let call = handler.clone().call(Request::from_parts(head, body));
            let call = leftover.discard_during(call, discards.clone(), shared.runtime.clone());
            Admitted { call, claim }
        });
        let queued = queued.clone();
        let responding = responding.clone();
        async move {
            let mut response = match admitted {
                Ok(admitted) => admitted.response(&responding).await,
                Err(_) => overloaded(/* is_grpc */ false),
            };
            form::add_date(response.headers_mut(), shared.runtime.wall());
            let chunks = Chunks::take(&mut response);
            Ok::<_, Infallible>(response.map(|body| Counted {
                body,
                chunks,
                queued,
                responding,
                _safe: safe,
            }))
        }
    });
    let mut connection = pin!(builder(shared).serve_connection(corked, service).with_upgrades());

    cork.hold_eof();
    let mut half_closed = None;
    let turn = |cx: &mut Context<'_>, goes_away: bool| {
        if goes_away {
            connection.as_mut().graceful_shutdown();
        }
        let done = connection.as_mut().poll(cx);
        if let Poll::Ready(Err(error)) = &done
            && error.is_parse()
        {
            rejections::connection(shared, &caller.address, Protocol::Http1, error);
        }
        let done = done?;
        let written = cork.end_turn(cx);
        if done.is_pending() {
            written?;
        }

        let state = cork.state();
        if state.is_eof_held {
            let may_go_on = Arc::strong_count(&safe_requests) > 1;
            let timer = half_closed.get_or_insert_with(|| shared.runtime.sleep(HALF_CLOSED_TIME));
            let is_late = timer.as_mut().poll(cx).is_ready();
            if !may_go_on || is_late {
                cork.pass_eof();
            }
        }

        let is_shed = backlog.poll_shed(cx, &caller.memory, state.held, state.written).is_ready()
            || lock(&responding).poll_shed(cx).is_ready();
        if is_shed && done.is_pending() { Poll::Ready(Err(SHED.into())) } else { done.map(Ok) }
    };
    turns(shared, &caller, &cork, turn, phases).await
}

fn builder(shared: &Shared) -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(shared.clock.clone())
        .header_read_timeout(shared.options.head_timeout)
        .auto_date_header(false)
        .title_case_headers(true)
        // Otherwise hyper would copy each `Chunk` as a whole.
        .writev(true)
        .max_headers(HEADERS_MAX)
        .max_buf_size(shared.options.http2.header_list_max as usize);
    builder
}

/// A request that the memory budget has admitted.
struct Admitted<F> {
    claim: Claim,
    /// The handler's future.
    call: F,
}

impl<F, B> Admitted<F>
where
    F: Future<Output = Result<Response<B>, Infallible>>,
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    /// Awaits the handler's response, and moves the claim to `responding`. Returns an error
    /// response if the budget sheds the claim first.
    async fn response(self, responding: &Mutex<Claim>) -> Response<Body> {
        let Self { claim, call } = self;
        let mut call = pin!(call);
        let unless_shed = poll_fn(|cx| {
            if claim.poll_shed(cx).is_ready() {
                return Poll::Ready(None);
            }
            let Ok(response) = ready!(call.as_mut().poll(cx));
            Poll::Ready(Some(response.map(Body::new)))
        });
        let Some(response) = unless_shed.await else {
            *lock(responding) = Claim::default();
            return overloaded(/* is_grpc */ false);
        };
        *lock(responding) = claim;
        response
    }
}

/// A response body that counts its chunks in `queued`. Dropping it releases the request's memory
/// claim in `responding`.
struct Counted {
    body: Body,
    /// Is sent instead of `body`, if the response has it.
    chunks: Option<ChunkStream>,
    queued: Queued,
    responding: Arc<Mutex<Claim>>,
    _safe: Option<Arc<()>>,
}

impl Drop for Counted {
    fn drop(&mut self) {
        *lock(&self.responding) = Claim::default();
    }
}

impl http_body::Body for Counted {
    type Data = Piece<Chunk>;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Piece<Chunk>>, axum::Error>>> {
        let whole = |bytes| Chunk::whole(bytes, /* ends_message */ false);
        let frame = match &mut self.chunks {
            Some(chunks) => chunks.as_mut().poll_next(cx).map_ok(Frame::data),
            None => Pin::new(&mut self.body).poll_frame(cx).map_ok(|frame| frame.map_data(whole)),
        };
        let count = |chunk: Chunk| {
            lock(&self.responding).note_progress();
            let kept = chunk.chunk().len();
            self.queued.piece(chunk, kept)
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
