//! The server side: the accept loop, the thread for each connection, and the detection of its
//! protocol.

pub(crate) mod body;
pub(crate) mod chunks;
mod connection;
mod form;
mod http1;
mod http2;
mod memory;
mod path;
mod rejections;
pub(crate) mod serve;
mod sniff;
pub(crate) mod threads;
mod turns;
