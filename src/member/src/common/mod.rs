//! The types and small mechanisms that the driver and the frontend share. Nothing here knows either
//! of them.

pub mod agreement;
pub(crate) mod apply_metrics;
pub mod audit;
pub(crate) mod authentication;
pub mod disk_space;
pub(crate) mod error;
pub(crate) mod fair_queue;
mod lineage;
mod lost_revocations;
mod repair_state;
pub(crate) mod request_ids;
pub(crate) mod status;
pub(crate) mod store_cleanup;
pub(crate) mod timeout_cause;
pub(crate) mod worker_pool;

pub use authentication::{Authentication, Credentials, TokenKind};
pub use disk_space::{DiskSpace, Shares};
pub use error::ServeError;
pub use lineage::Lineage;
pub use lost_revocations::LostRevocations;
pub use repair_state::{Disobedience, RecoverCommand, Repairs};
pub use status::NodeStatus;

/// How to replace a member that must not vote again.
pub const REPLACE: &str = "replace this member: run `mainstayctl member replace ID`, and \
                                  start it with empty directories and the settings that this \
                                  command prints";

/// Formats an id as etcd does in logs and metrics.
pub fn hex(id: mainstay_types::NodeId) -> String {
    format!("{:x}", id.0)
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// It was asked to stop.
    #[error("it was asked to stop")]
    Stopped,
    #[error("it was removed from the cluster")]
    Removed,
    /// A write or a check of its data failed. Only a restart can find out what is on disk.
    #[error("{0}")]
    Failed(String),
    /// It has recorded a problem with its data, which its next start repairs. The caller should
    /// start it again at once.
    #[error("{0}")]
    Repair(String),
}
