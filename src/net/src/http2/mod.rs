//! What hyper lacks for HTTP/2 that behaves like grpc-go's and is fair between connections.

pub(crate) mod authority;
pub(crate) mod cork;
pub(crate) mod frames;
mod hpack;
pub(crate) mod hyper_rt;
pub(crate) mod keepalive;
pub(crate) mod pipelining;
pub mod stream_executor;
mod write_buffer;
