//! The wire and disk encodings of Raft's data.
//!
//! - [`messages`] converts Raft's data to protobuf and back. The log stores entries in the same
//!   form.
//! - [`records`] converts it to the records of the log.
//! - [`chunks`] converts the parts of a snapshot.

pub mod chunks;
pub mod messages;
pub mod records;
