//! Responses whose HTTP/1.1 chunks are far larger than what is in memory.
//!
//! hyper sends each frame of a body as one chunk. The frames of an ordinary body are `Bytes`, so a
//! chunk of 2 MB for each of a thousand clients would take 2 GB. A [`Chunk`] only knows its length
//! in advance, and produces its bytes while the socket takes them.

use std::io::IoSlice;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use axum::body::Body;
use bytes::{Buf, Bytes};
use futures_util::{Stream, stream};
use http::Response;

use crate::lock;

pub type ChunkStream = Pin<Box<dyn Stream<Item = Result<Chunk, axum::Error>> + Send>>;

/// A request extension that allows the handler to respond with [`Chunks::response`].
#[derive(Clone, Copy)]
pub struct AcceptsChunks;

/// A response extension that stands for the body.
#[derive(Clone)]
pub struct Chunks(Arc<Mutex<Option<ChunkStream>>>);

impl Chunks {
    pub fn response(chunks: ChunkStream) -> Response<Body> {
        // Unlike `Body::empty`, this has no length that axum would announce.
        let placeholder = Body::from_stream(stream::empty::<Result<Bytes, axum::Error>>());
        let mut response = Response::new(placeholder);
        response.extensions_mut().insert(Self(Arc::new(Mutex::new(Some(chunks)))));
        response
    }

    /// Takes the chunks out of a response that [`Self::response`] has made.
    pub fn take(response: &mut Response<Body>) -> Option<ChunkStream> {
        let chunks = response.extensions_mut().remove::<Self>()?;
        lock(&chunks.0).take()
    }
}

pub struct Chunk {
    piece: Bytes,
    /// Produces the pieces after `piece`.
    later: Option<Box<dyn Iterator<Item = Bytes> + Send>>,
    /// The total length of those pieces.
    later_bytes: usize,
    /// Whether the application's message ends with this chunk.
    pub ends_message: bool,
}

impl Chunk {
    pub fn whole(bytes: Bytes, ends_message: bool) -> Self {
        Self { piece: bytes, later: None, later_bytes: 0, ends_message }
    }

    /// Makes a complete message. `first` must not be empty, and the lengths of the pieces in
    /// `later` must add up to `later_bytes`.
    pub fn lazy(
        first: Bytes,
        later: Box<dyn Iterator<Item = Bytes> + Send>,
        later_bytes: usize,
    ) -> Self {
        Self { piece: first, later: Some(later), later_bytes, ends_message: true }
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.piece.len() + self.later_bytes
    }

    fn chunk(&self) -> &[u8] {
        &self.piece
    }

    /// NB: hyper puts whatever follows this buffer into the slices that it leaves free. We must
    /// leave none while some bytes do not exist yet, or hyper would send its own ahead of them.
    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let used = self.piece.chunks_vectored(slices);
        if self.later_bytes == 0 {
            return used;
        }
        slices[used..].fill(IoSlice::new(&[]));
        slices.len()
    }

    fn advance(&mut self, mut count: usize) {
        while count >= self.piece.len() && self.later_bytes > 0 {
            count -= self.piece.len();
            let next = self.later.as_mut().and_then(Iterator::next);
            self.piece = next.expect("the pieces are as long as was announced");
            self.later_bytes -= self.piece.len();
        }
        self.piece.advance(count);
    }
}
