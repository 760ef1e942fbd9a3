//! Additions to hyper's HTTP/2, so that it behaves like grpc-go and is fair between connections.

pub(crate) mod authority;
pub(crate) mod cork;
pub(crate) mod frames;
mod hpack;
pub(crate) mod hyper_rt;
pub(crate) mod keepalive;
pub(crate) mod pipelining;
pub(crate) mod stream_executor;
mod write_buffer;
