//! Additions to the HTTP/2 library, so that it behaves like grpc-go, is fair between connections,
//! and keeps within the budget.

pub(crate) mod authority;
pub(crate) mod cork;
pub(crate) mod frames;
mod hpack;
pub(crate) mod hyper_rt;
pub(crate) mod keepalive;
pub(crate) mod meter;
pub(crate) mod pipelining;
pub(crate) mod stream_executor;
pub(crate) mod window;
mod write_buffer;
