//! The interfaces through which the rest of the server uses a member. They run on the threads that
//! serve clients.
//!
//! The services for clients use a [`Handle`], which checks the caller. [`Admin`] has the operations
//! for administrators. The member's own tasks use [`LocalMember`]. This module does not use
//! protobuf or sockets.

mod admin;
mod background;
mod backup_stream;
mod chunked;
mod client_resources;
mod cluster_link;
mod compaction_backlog;
mod context;
mod driver_link;
mod handle;
mod local_member;
mod proposing;
pub(crate) mod quota;
mod settings;
mod stream_waker;
mod upgrade;
mod watch_stream;

pub use admin::{Admin, Finalized};
pub use backup_stream::{BackupStream, StallCheck};
pub use chunked::Chunked;
pub use client_resources::ClientResources;
pub use cluster_link::{HashOf, Levels, PeerCalls, PeerHash, Renewal};
pub use context::{Limits, MemberContext};
pub use driver_link::DriverLink;
pub use handle::{Admission, CHUNK_BYTES, Caller, Handle, LiveLease, StreamGuard};
pub use local_member::LocalMember;
pub(crate) use local_member::WeakMember;
pub use upgrade::MemberLevels;
pub(crate) use upgrade::UpgradeStatus;
pub use watch_stream::{WatchError, WatchStream};
