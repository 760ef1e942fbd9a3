//! Additions to the HTTP/2 library, so that it behaves like grpc-go, is fair between connections,
//! and keeps within the budget.

pub(crate) mod cork;
pub(crate) mod frames;
mod headers;
mod hpack;
mod huffman;
pub(crate) mod hyper_rt;
pub(crate) mod keepalive;
pub(crate) mod meter;
pub(crate) mod normaliser;
pub(crate) mod pipelining;
pub(crate) mod stream_executor;
pub(crate) mod window;
mod write_buffer;
