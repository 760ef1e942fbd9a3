//! What the driver needs to know from the configuration and the membership.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_budget::Budget;
use mainstay_metrics::Metrics;
use mainstay_store::cluster::Membership;
use mainstay_types::NodeId;

use crate::common::{Authentication, DiskSpace, Repairs};
use crate::transport::PeerAddress;

/// The configuration values that the driver uses.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The id of this member.
    pub(crate) id: NodeId,
    /// The length of a tick.
    pub(crate) heartbeat_interval: Duration,
    /// The longest time that a request may wait.
    pub(crate) request_timeout: Duration,
    /// How many applied entries stay in memory for slow peers, as far as the budget allows.
    pub(crate) catchup_entries: u64,
    /// The number of applied entries after which the log in memory is trimmed again.
    pub(crate) trim_every: u64,
    /// About how much of the store's file the kernel can keep in memory.
    pub(crate) cache_bytes: usize,
    /// The store's quota, if it has one.
    pub(crate) quota_bytes: Option<u64>,
    /// Whether urgent proposals overtake others.
    pub(crate) priority_requests: bool,
    /// The number of ticks in an election timeout.
    pub(crate) election_ticks: u32,
    /// Whether this member runs a pre-vote before an election.
    pub(crate) pre_vote: bool,
    /// Whether the first wait for an election is shortened.
    pub(crate) initial_election_tick_advance: bool,
    /// The longest time before an applied entry reaches the store's file. `None` means the default.
    pub(crate) flush_interval: Option<Duration>,
    /// How many rows one step of physical compaction reads.
    pub(crate) compaction_rows: usize,
    /// The pause between two steps of physical compaction.
    pub(crate) compaction_pause: Duration,
    /// If applying entries takes longer than this, the driver logs a warning.
    pub(crate) slow_apply: Duration,
    /// The number of times that this member has started.
    pub(crate) boot: u64,
    /// The options of the leader's lease clock.
    pub(crate) lease_clock: mainstay_store::lease::ClockOptions,
    /// The state of the disk space. The WAL writer reports what it uses.
    pub(crate) disk_space: Arc<DiskSpace>,
    /// The record of faults found in this member's data, and of their repair.
    pub(crate) repairs: Arc<Repairs>,
    /// The memory budget.
    pub(crate) budget: Budget,
    /// The counters of this member.
    pub(crate) metrics: Arc<Metrics>,
    /// Identifies the callers.
    pub(crate) authentication: Arc<Authentication>,
}

impl Settings {
    /// Returns the election timeout, which is a multiple of the heartbeat interval.
    pub(super) fn election_timeout(&self) -> Duration {
        self.heartbeat_interval * self.election_ticks
    }
}

/// Returns the addresses of all other members.
pub(crate) fn peer_addresses(
    membership: &Membership,
    own: NodeId,
) -> BTreeMap<NodeId, PeerAddress> {
    membership
        .members()
        .filter(|member| member.id != own)
        .map(|member| (member.id, PeerAddress { urls: member.peer_urls.clone() }))
        .collect()
}
