//! What the driver needs to know from the configuration and the membership.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_audit::Audit;
use mainstay_budget::Budget;
use mainstay_config::Config;
use mainstay_datadir::DataDirPaths;
use mainstay_metrics::Metrics;
use mainstay_raft as raft;
use mainstay_repair_state::Repairs;
use mainstay_runtime::Runtime;
use mainstay_store::cluster::Membership;
use mainstay_types::NodeId;

use super::ENTRIES_PER_PAGE_MAX;
use crate::authentication::Authentication;
use crate::disk_space::DiskSpace;
use crate::outbox::PeerAddress;

#[derive(Clone)]
pub struct Settings {
    pub id: NodeId,
    /// The length of a tick.
    pub heartbeat_interval: Duration,
    pub request_timeout: Duration,
    /// How many applied entries stay in memory for slow peers, as far as the budget allows.
    pub catchup_entries: u64,
    /// The number of applied entries after which the log in memory is trimmed again.
    pub trim_every: u64,
    pub quota_bytes: Option<u64>,
    /// Whether urgent proposals overtake others.
    pub priority_requests: bool,
    pub election_ticks: u32,
    pub pre_vote: bool,
    /// Whether the first wait for an election is shortened.
    pub initial_election_tick_advance: bool,
    /// The longest time before an applied entry reaches the store's file. `None` means the default.
    pub flush_interval: Option<Duration>,
    /// How many rows one step of physical compaction reads.
    pub compaction_rows: usize,
    pub compaction_pause: Duration,
    /// If applying entries takes longer than this, the driver logs a warning.
    pub slow_apply: Duration,
    /// The number of times that this member has started.
    pub boot: u64,
    pub lease_clock: mainstay_store::lease::ClockOptions,
    /// The state of the disk space. The WAL writer reports what it uses.
    pub disk_space: Arc<DiskSpace>,
    pub paths: DataDirPaths,
    /// The record of faults found in this member's data, and of their repair.
    pub repairs: Arc<Repairs>,
    pub audit: Audit,
    pub budget: Budget,
    pub metrics: Arc<Metrics>,
    /// Identifies the callers.
    pub authentication: Arc<Authentication>,
}

impl Settings {
    /// Returns the election timeout, which is a multiple of the heartbeat interval.
    pub(super) fn election_timeout(&self) -> Duration {
        self.heartbeat_interval * self.election_ticks
    }

    /// Returns the node's configuration, for a log with `log_bytes` of memory and a transport that
    /// may have `window_bytes` in flight to each peer.
    pub(super) fn raft_config(&self, log_bytes: usize, window_bytes: usize) -> raft::Config {
        let defaults = raft::Config::new(self.id);
        raft::Config {
            election_ticks: self.election_ticks,
            pre_vote: self.pre_vote,
            initial_election_tick_advance: self.initial_election_tick_advance,
            committed_entries_max: ENTRIES_PER_PAGE_MAX,
            uncommitted_bytes_max: log_bytes as u64,
            inflight_bytes_max: window_bytes.min(log_bytes / 2) as u64,
            committed_bytes_max: defaults.committed_bytes_max.min(log_bytes as u64 / 8),
            ..defaults
        }
    }
}

pub fn peer_addresses(membership: &Membership, own: NodeId) -> BTreeMap<NodeId, PeerAddress> {
    membership
        .members()
        .filter(|member| member.id != own)
        .map(|member| (member.id, PeerAddress { urls: member.peer_urls.clone() }))
        .collect()
}

/// Returns the size of the memory budget: the configured value, or a default based on the machine's
/// memory.
pub fn budget_bytes(config: &Config, runtime: &Runtime) -> usize {
    config.memory_budget_bytes.unwrap_or_else(|| Budget::default_bytes(runtime.memory()))
}
