//! Counts the responses of `/metrics`, as the handler of Prometheus' own library does.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::Full;
use mainstay_metrics::Pages;

/// A guard that counts a response as in flight, and as sent once it is dropped.
pub(super) struct Sending(Arc<Pages>);

impl Sending {
    pub(super) fn begin(pages: &Arc<Pages>) -> Self {
        pages.running.inc();
        Self(pages.clone())
    }

    /// Wraps `text` in a response body that holds this guard until the body is dropped.
    pub(super) fn body(self, text: String) -> Body {
        Body::new(Counted { text: Full::from(text), _sending: self })
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.0.running.dec();
        self.0.sent.inc();
    }
}

struct Counted {
    text: Full<Bytes>,
    _sending: Sending,
}

impl http_body::Body for Counted {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Pin::new(&mut self.text).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.text.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.text.size_hint()
    }
}
