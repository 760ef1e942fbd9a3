//! Decides which entries a leader keeps in the WAL for its peers.
//!
//! The log in memory is short, and a snapshot may take hours. Without the entries that were written
//! meanwhile, the peer would need another snapshot again and again. That can happen in etcd. So the
//! leader keeps them on disk and sends them from there. It does the same for a connected peer that
//! falls behind.
//!
//! The leader gives a peer up if it has made no progress for [`STALL_MAX`], or if the entries take
//! too much of the disk. The peer then gets a snapshot.

use std::collections::BTreeMap;

use mainstay_raft::{PeerState, PeerStatus};
use mainstay_runtime::Instant;
use mainstay_types::{Index, NodeId};

use crate::outbox::STALL_MAX;

/// The peers for which the leader keeps WAL entries, so that they can catch up without a snapshot.
#[derive(Default)]
pub(in crate::driver) struct Retention(BTreeMap<NodeId, Kept>);

struct Kept {
    /// The last entry that the peer has, or that its snapshot has.
    at: Index,
    /// When the peer last made progress, or could last be served from the in-memory log.
    moved: Instant,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The peer has not needed entries from disk yet. Its entries are released as soon as
    /// replication breaks, because it may stay away for a long time.
    Following,
    /// The peer is receiving a snapshot. The transfer has its own timeout.
    Snapshot,
    /// The peer gets entries from disk. They are kept across interruptions, to preserve its
    /// progress.
    CatchingUp,
}

impl Retention {
    pub(in crate::driver) fn snapshot_begun(&mut self, peer: NodeId, at: Index) {
        self.0.insert(peer, Kept { at, moved: Instant::default(), phase: Phase::Snapshot });
    }

    /// Notes the end of a snapshot's transfer.
    pub(in crate::driver) fn snapshot_ended(&mut self, peer: NodeId, ok: bool, now: Instant) {
        if let Some(kept) = self.0.get_mut(&peer) {
            kept.moved = now;
            kept.phase = if ok { Phase::CatchingUp } else { Phase::Following };
        }
    }

    /// Updates each peer's position, and stops keeping entries for peers that are gone or stalled.
    /// `base` is the index just before the in-memory log, so a peer below it needs entries from
    /// disk.
    pub(in crate::driver) fn update(
        &mut self,
        peers: &BTreeMap<NodeId, PeerStatus>,
        base: Index,
        now: Instant,
    ) {
        for (id, peer) in peers.iter().filter(|(_, peer)| peer.matched >= base) {
            self.0.entry(*id).or_insert(Kept {
                at: peer.matched,
                moved: now,
                phase: Phase::Following,
            });
        }
        self.0.retain(|id, kept| {
            let Some(peer) = peers.get(id) else { return false };
            if kept.phase == Phase::Snapshot {
                return true;
            }
            if peer.matched >= base {
                *kept = Kept { at: peer.matched, moved: now, phase: Phase::Following };
            } else if peer.matched > kept.at {
                *kept = Kept { at: peer.matched, moved: now, phase: Phase::CatchingUp };
            }
            let is_there = kept.phase == Phase::CatchingUp || peer.state == PeerState::Replicate;
            is_there && now - kept.moved < STALL_MAX
        });
    }

    /// Returns the lowest index that the WAL must keep for a peer, or `None` if no peer is tracked.
    pub(in crate::driver) fn first(&self) -> Option<Index> {
        self.0.values().map(|kept| kept.at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_kept_while_a_peer_makes_progress() {
        let id = NodeId(2);
        let mut now = Instant::default();
        let mut retention = Retention::default();
        let mut first = |retention: &mut Retention, state, matched, base| {
            let next = Index(matched + 1);
            let matched = Index(matched);
            let peers = [(id, PeerStatus { matched, next, state, inflight: 0, active: true })];
            now += STALL_MAX / 2;
            retention.update(&peers.into(), Index(base), now);
            retention.first().map(|index| index.0)
        };
        let connected = PeerState::Replicate;
        let lost = PeerState::Probe { waiting: true };
        assert_eq!(first(&mut retention, connected, 5, 1), Some(5));
        assert_eq!(first(&mut retention, lost, 5, 1), None, "it may be gone for long");
        assert_eq!(first(&mut retention, connected, 6, 1), Some(6));
        assert_eq!(first(&mut retention, connected, 7, 50), Some(7));
        assert_eq!(first(&mut retention, lost, 7, 60), Some(7), "it has begun to catch up");
        assert_eq!(first(&mut retention, connected, 7, 70), None, "it has stalled");
        assert_eq!(first(&mut retention, connected, 7, 70), None);
        retention.snapshot_begun(id, Index(80));
        for base in [90, 100, 110] {
            assert_eq!(first(&mut retention, PeerState::Snapshot, 7, base), Some(80));
        }
    }
}
