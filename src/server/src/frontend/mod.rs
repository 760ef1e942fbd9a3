//! The interfaces through which the rest of the server uses a member. They run on the threads that serve clients.
//!
//! The services for clients use a [`Handle`], which checks the caller. [`Admin`] has the operations for administrators. The
//! member's own tasks use [`LocalMember`]. This module does not use protobuf or sockets.

mod admin;
mod background;
mod backup_stream;
mod chunked;
mod compaction_backlog;
mod handle;
pub(crate) mod local_member;
pub(crate) mod quota;
mod response_memory;
mod stream_waker;
mod watch_stream;

pub use admin::Admin;
pub(crate) use background::Background;
pub use backup_stream::BackupStream;
pub use chunked::Chunked;
pub(crate) use compaction_backlog::CompactionBacklog;
pub use handle::{Admission, Caller, Handle, StreamGuard};
pub(crate) use local_member::MemberParts;
pub use local_member::{HashOf, Limits, LocalMember, PeerCalls, PeerHash};
pub use response_memory::UnfinishedResponse;
pub(crate) use stream_waker::YieldNow;
pub use watch_stream::{WatchError, WatchStream};
