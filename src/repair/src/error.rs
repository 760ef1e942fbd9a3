//! The errors of a start.

use std::path::PathBuf;

use mainstay_datadir::BootError;
use mainstay_datadir::import::ImportError;
use mainstay_datadir::salvage::Loss;
use mainstay_member::status::StopReason;
use mainstay_raft as raft;
use mainstay_store::cluster::Version;
use mainstay_tls::TlsError;

/// The reasons why a member could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The flags do not describe a cluster that this member can be part of.
    #[error("{0}")]
    Bootstrap(String),
    #[error("listen tcp {address}: bind: {error}")]
    Listen { address: String, error: String },
    /// The discovery service did not admit this member to the new cluster. This error is already
    /// logged.
    #[error("failed to join discovery cluster ({0})")]
    Discovery(String),
    /// The etcd that this process has run as its child has exited.
    #[error("etcd has exited")]
    EtcdExited,
    #[error(
        "this directory belongs to a cluster of {0}, which must keep running until `mainstayctl \
         switch`. Name that program with --etcd-programs, or use the image mainstay/migration"
    )]
    NeedsEtcd(String),
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The settings for tokens are not valid.
    #[error("{0}")]
    Auth(String),
    /// The disk cannot be used.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The log and the store do not belong together.
    #[error(transparent)]
    Restore(#[from] raft::RestoreError),
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The start failed on a data directory that came from etcd. The fields are the cause, and
    /// advice on whether etcd or Mainstay can use the directory now.
    #[error("{0}. {1}")]
    OnEtcdData(Box<Self>, &'static str),
    /// The directory is blank, and a cluster knows that this member has run before.
    #[error("member {0:x} has already been bootstrapped, and has no data. Check --data-dir")]
    Known(u64),
    /// Part of the data directory must not be used, because of a recorded fault or an operator's
    /// request. The fields say which part, and why.
    #[error("{1}")]
    Recorded(Loss, String),
    /// A part of the data directory is lost or damaged.
    #[error("{error}. {remedy}")]
    DataLost {
        /// The error that revealed the loss.
        error: Box<Self>,
        /// The commands for the operator.
        remedy: String,
    },
    /// The member of this data directory was removed from the cluster.
    #[error(
        "server is stopping: member {0:x} has been permanently removed from the cluster; the data \
         directory must be removed"
    )]
    Removed(u64),
    /// Another process runs as this member.
    #[error(
        "member {id:x} is already running: another process responds at {url}. Is {} a copy of its \
         data directory? Two processes \
         must not be one member. To look into a copy, start it alone with \
         --force-new-cluster", data_dir.display()
    )]
    DuplicateMember {
        id: u64,
        /// The peer URL of the other process.
        url: String,
        data_dir: PathBuf,
    },
    /// The member stopped before it could serve.
    #[error("the member stopped before it could serve: {0}")]
    Stopped(StopReason),
}

impl StartError {
    pub fn needs_etcd(version: Option<Version>) -> Self {
        Self::NeedsEtcd(version.map_or("etcd".to_owned(), |it| format!("etcd 3.{}", it.minor)))
    }

    /// Returns the part of the data directory that this error reports as lost.
    pub(crate) fn loss(&self) -> Option<Loss> {
        match self {
            Self::Boot(error) => error.loss(),
            Self::Restore(_) | Self::Known(_) => Some(Loss::Promises),
            Self::Recorded(loss, _) => Some(*loss),
            _ => None,
        }
    }

    /// Returns the message of the log line that reports this error. `None` means that the log
    /// already contains the error.
    pub fn log_message(&self) -> Option<&'static str> {
        match self {
            Self::Discovery(_) => None,
            Self::Stopped(_) | Self::Removed(_) => Some("listener failed"),
            Self::Bootstrap(_) | Self::Known(_) => Some("discovery failed"),
            Self::Listen { .. } => Some("failed to listen on a port"),
            _ => Some("failed to start"),
        }
    }
}
