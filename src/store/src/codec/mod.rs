//! The wire and disk encodings of Raft's data.
//!
//! - [`messages`] converts Raft's data to protobuf and back. The log stores entries in the same
//!   form.
//! - [`chunks`] converts the parts of a snapshot.

pub mod chunks;
pub mod messages;
