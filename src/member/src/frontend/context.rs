//! The member's data that the frontend reads: identity, limits, state and metrics. Nothing here
//! waits.

use std::sync::Arc;
use std::time::Duration;

use mainstay_audit::Audit;
use mainstay_budget::Budget;
use mainstay_metrics::Metrics;
use mainstay_repair_state::Repairs;
use mainstay_runtime::latest;
use mainstay_store::machine::Reader;
use mainstay_types::{ClusterId, FormatLevel, NodeId};

use crate::agreement::Agreement;
use crate::disk_space::DiskSpace;
use crate::status::NodeStatus;

/// The configuration values that request handlers use.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The largest encoded command, in bytes.
    pub request_bytes_max: usize,
    pub txn_ops_max: usize,
    pub supported_level: FormatLevel,
    /// The level that this member wants for a cluster without one. It is the oldest one if the data
    /// directory has served before, perhaps with a release to which the operator wants to go back.
    pub first_level: FormatLevel,
    pub learners_max: u32,
    /// Whether this member serves all requests while it is a learner.
    pub read_replica: bool,
    /// Whether only a certificate named root is served while authentication is off.
    pub requires_auth: bool,
    /// Whether a client port has TLS and asks its clients for a certificate.
    pub asks_for_certificates: bool,
    /// True if membership changes that endanger the quorum are rejected.
    pub strict_reconfig: bool,
    /// The store's quota in bytes; `None` for no limit.
    pub quota_bytes: Option<u64>,
    pub features: Vec<mainstay_config::GateState>,
    /// The quota as configured. The Status method reports this value.
    pub quota_configured: i64,
    /// Flag names and values, exported as a metric. `mainstayctl doctor` uses them in the commands
    /// that it suggests.
    pub flags: Vec<(&'static str, String)>,
    /// The number of members in `--initial-cluster`.
    pub initial_members: usize,
    pub election_timeout: Duration,
    /// How long a request may wait for Raft.
    pub request_timeout: Duration,
    /// The shortest lease, in seconds.
    pub lease_ttl_min: i64,
    /// A read that takes longer than this is logged as slow.
    pub slow_read: Duration,
    /// The time between progress notices of a watch.
    pub watch_progress_interval: Duration,
}

/// The part of the member's status that every request is checked against.
pub(super) struct Availability {
    pub(super) stopped: bool,
    pub(super) is_learner: bool,
    pub(super) has_leader: bool,
}

/// The state that all serving threads share.
pub struct MemberContext {
    pub id: NodeId,
    pub cluster_id: ClusterId,
    pub reader: Reader,
    pub status: latest::Receiver<NodeStatus>,
    pub limits: Limits,
    pub disk_space: Arc<DiskSpace>,
    pub agreement: Arc<Agreement>,
    pub repairs: Arc<Repairs>,
    pub audit: Audit,
    pub budget: Budget,
    pub metrics: Arc<Metrics>,
}

impl MemberContext {
    pub(super) fn availability(&self) -> Availability {
        let status = self.status.borrow();
        let stopped = status.stopped.is_some();
        let has_leader = status.leader.is_some();
        Availability { stopped, is_learner: status.is_learner, has_leader }
    }
}
