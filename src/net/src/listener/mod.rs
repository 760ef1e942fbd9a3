//! The server side: the accept loop, the thread for each connection, and the detection of its protocol.

pub(crate) mod connection;
pub(crate) mod serve;
mod sniff;
pub(crate) mod threads;
