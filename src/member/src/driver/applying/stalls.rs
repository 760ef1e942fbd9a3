//! Detects stalls: entries are pending, but the index does not advance. An idle or merely slow
//! member is not stalled.
//!
//! Heartbeats do not wait for the machine, so nobody would replace a leader whose store or worker
//! hangs. Such a leader gives way by itself ([`Handover`]). The core does the same for the WAL.
//!
//! Two rules keep leadership from going back and forth if all members are overloaded:
//! - The successor must have applied and stored everything that the leader has committed.
//! - A leader that has given way and then recovers waits twice as long the next time.

use std::time::Duration;

use futures_util::future::select_ok;
use mainstay_raft::Role;
use mainstay_runtime::Executor;
use mainstay_store::machine::Reader;
use mainstay_types::{Index, NodeId, hex};
use tokio::sync::mpsc;
use tracing::warn;

use crate::driver::consensus::Consensus;
use crate::driver::event::Event;
use crate::outbox::Transport;

/// How long a stalled leader waits before it asks a voter for its applied index. The voter needs
/// that time to apply the latest commits.
const APPLY_TIME: Duration = Duration::from_millis(500);

/// A stalled leader whose log has no room for proposals transfers leadership after this many
/// election timeouts.
const BLOCKING_ELECTIONS: u32 = 3;

/// Like `BLOCKING_ELECTIONS`, for a stalled leader whose log still has room. The limit is longer,
/// because followers can still serve writes. Leases and membership changes have to wait, though.
const STALLED_ELECTIONS: u32 = 15;

/// The backoff is reset after this many election timeouts without a stall.
const CALM_ELECTIONS: u32 = 600;

/// The maximum factor by which the backoff multiplies the two stall limits.
const BACKOFF_MAX: u32 = 16;

/// Counts the ticks for which a log index has been stuck below its goal. It counts ticks instead of
/// time, so that a suspended process does not appear stalled.
#[derive(Default)]
pub(in crate::driver) struct Stall {
    at: Index,
    ticks: u32,
}

impl Stall {
    /// Counts one tick. `at` is the current index, and `goal` is the index that it should reach.
    pub(in crate::driver) fn tick(&mut self, at: Index, goal: Index) {
        let ticks = if at < goal { self.ticks(at).saturating_add(1) } else { 0 };
        *self = Self { at, ticks };
    }

    /// Returns the length of the stall in ticks, or 0 if the current index `at` has moved since the
    /// last tick.
    pub(in crate::driver) fn ticks(&self, at: Index) -> u32 {
        if at == self.at { self.ticks } else { 0 }
    }
}

/// Transfers leadership away from a leader that has stopped applying entries.
pub(in crate::driver) struct Handover {
    events: mpsc::UnboundedSender<Event>,
    election_ticks: u32,
    stall: Stall,
    /// Whether this member has begun a leadership transfer during the current stall.
    has_given_way: bool,
    backoff: u32,
    calm_ticks: u32,
}

impl Handover {
    pub(in crate::driver) fn new(
        election_ticks: u32,
        events: mpsc::UnboundedSender<Event>,
    ) -> Self {
        let stall = Stall::default();
        Self { events, election_ticks, stall, has_given_way: false, backoff: 1, calm_ticks: 0 }
    }

    /// Counts a tick. If this leader has stalled for too long, asks the voters for their applied
    /// index, and reports the first up-to-date one in [`Event::Successor`].
    pub(in crate::driver) fn tick(&mut self, consensus: &Consensus, reader: &Reader) {
        let node = consensus.node();
        let applied = node.applied();
        let commit = node.commit();
        let is_blocking = !consensus.memory().room(node).large;
        self.count_tick(applied, commit);
        if !self.is_due(applied, is_blocking) || node.role() != Role::Leader {
            return;
        }

        let mut asked = Vec::new();
        for (id, matched) in node.matched() {
            if node.conf_state().is_voter(id) && matched >= commit && !reader.is_corrupt(id) {
                asked.push(Box::pin(confirm_applied(consensus.transport().clone(), id, commit)));
            }
        }
        let events = self.events.clone();
        let task = async move {
            if asked.is_empty() {
                return;
            }
            if let Ok((to, _)) = select_ok(asked).await {
                // An error means that the driver has ended.
                let _ = events.send(Event::Successor { to, stalled_at: applied });
            }
        };
        drop(consensus.transport().runtime().spawn(Executor::Serve, "find successor", task));
    }

    /// Transfers leadership, unless the stall has ended meanwhile.
    pub(in crate::driver) fn give_way(
        &mut self,
        to: NodeId,
        stalled_at: Index,
        consensus: &mut Consensus,
    ) {
        let node = consensus.node();
        if node.role() == Role::Leader && node.applied() == stalled_at {
            warn!(to = hex(to), "giving leadership away, because this member applies no entries");
            self.has_given_way = true;
            consensus.transfer_to(to);
        }
    }

    /// Updates the stall and the backoff for one tick.
    fn count_tick(&mut self, applied: Index, commit: Index) {
        let has_recovered = self.has_given_way && self.stall.ticks(applied) == 0;
        if has_recovered {
            self.has_given_way = false;
            self.backoff = (2 * self.backoff).min(BACKOFF_MAX);
        }
        self.stall.tick(applied, commit);

        let elections = self.stall.ticks(applied) / self.election_ticks;
        let is_calm = elections < BLOCKING_ELECTIONS;
        self.calm_ticks = if is_calm { self.calm_ticks.saturating_add(1) } else { 0 };
        if self.calm_ticks / self.election_ticks >= CALM_ELECTIONS {
            self.backoff = 1;
        }
    }

    /// Returns `true` if the leader should look for a successor in this tick. `is_blocking` means
    /// that the log is too full for large proposals.
    fn is_due(&self, applied: Index, is_blocking: bool) -> bool {
        let ticks = self.stall.ticks(applied);
        let elections = ticks / self.election_ticks;
        let limit = if is_blocking { BLOCKING_ELECTIONS } else { STALLED_ELECTIONS };
        // Try only once every `BLOCKING_ELECTIONS` election timeouts, because the node rejects
        // proposals during each leadership transfer.
        elections >= limit * self.backoff
            && ticks.is_multiple_of(BLOCKING_ELECTIONS * self.election_ticks)
    }
}

/// Returns `voter` if it reports, after `APPLY_TIME`, that it has applied the entry `commit`.
async fn confirm_applied(transport: Transport, voter: NodeId, commit: Index) -> Result<NodeId, ()> {
    let applied = transport.applied_after(voter, APPLY_TIME).await;
    if applied >= Some(commit) { Ok(voter) } else { Err(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handover() -> Handover {
        Handover::new(10, mpsc::unbounded_channel().0)
    }

    /// Counts a tick at this entry of 1,000. Returns `true` if the leader looks for a successor.
    fn tick(handover: &mut Handover, applied: u64, is_blocking: bool) -> bool {
        handover.count_tick(Index(applied), Index(1000));
        handover.is_due(Index(applied), is_blocking)
    }

    /// Returns the ticks until a leader that stays at this entry of 1,000 looks for a successor.
    fn wait(handover: &mut Handover, applied: u64, is_blocking: bool) -> Option<u32> {
        (1..10_000).find(|_| tick(handover, applied, is_blocking))
    }

    #[test]
    fn an_idle_or_slow_leader_stays() {
        assert_eq!(wait(&mut handover(), 1000, true), None);
        let mut slow = handover();
        assert!(!(0..10_000).any(|ticks| tick(&mut slow, ticks / 29, true)));
    }

    #[test]
    fn a_leader_that_recovers_waits_longer_until_it_has_been_calm() {
        let mut handover = handover();
        assert_eq!(wait(&mut handover, 1, false), Some(150));
        for (applied, ticks) in [(2, 30), (2, 30), (3, 60), (4, 120)] {
            assert_eq!(wait(&mut handover, applied, true), Some(ticks));
            handover.has_given_way = true;
        }
        assert_eq!(wait(&mut handover, 1000, true), None);
        assert_eq!(wait(&mut handover, 5, true), Some(30));
    }
}
