//! The messages around a snapshot. The core decides *which peer needs a snapshot* and *whether this
//! node installs one*. The drivers transfer the content.
//!
//! ```text
//!  leader core      leader driver                  receiver driver           receiver core
//!      │ snapshots_to_send │                             │                         │
//!      ├──────────────────▶│  meta, bytes …              │                         │
//!      │ (heartbeats only) ├────────────────────────────▶│ stage: whole, checked,  │
//!      │                   │                             │ synced, beside the live │
//!      │                   │                             │ state                   │
//!      │    SnapshotSent   │◀────────────────────────────┤ InstallSnapshot{meta}   │
//!      │◀──────────────────┤ received                    ├────────────────────────▶│
//!      │ (probes on)       │                             │          Ready::install │
//!      │                   │                             │◀────────────────────────┤
//!      │                   │                             │ swap machine, then log  │
//!      │                   │                             │ SnapshotInstalled(meta) │
//!      │                   │                             ├────────────────────────▶│
//!      │◀───────────────────────────────────── AppendResponse::Accept ─────────────┤
//! ```
//!
//! Rules for the receiving driver:
//!
//! - Step the envelope *after* the content is staged. If the next `Ready` has no `install`, the
//!   snapshot is outdated, or the node is installing another one. Delete the staged content then.
//!   [`Node::wants_snapshot`] can give the same response before the transfer, but only the result
//!   after the transfer is binding.
//! - `install` is ordered with the hand-overs to the disk, after all earlier ones and before all
//!   later ones. First replace the state of the machine durably. Then replace the log by an empty
//!   one that begins after the snapshot's position. Then step `SnapshotInstalled`.
//! - After a crash between these two replacements, the log does not contain the position of the
//!   machine. The driver then drops the log and starts from the machine's position. The dropped
//!   entries contradicted the snapshot and were never committed.
//! - Nothing is appended or delivered during an installation, and there is only one installation at
//!   a time.
//! - Always step `SnapshotSent`, even if the stream broke. Until then, the peer gets only
//!   heartbeats.

use mainstay_types::{Index, LogPosition, NodeId};

use super::Node;
use crate::entry::SnapshotMeta;
use crate::ready::Role;

impl Node {
    /// Tells whether the node would install a snapshot that ends at `position` now. This is only a
    /// hint that can save a transfer.
    pub fn wants_snapshot(&self, position: LogPosition) -> bool {
        let behind = position.index > self.commit && !self.log.holds(position);
        behind && self.installing.is_none()
    }

    pub(super) fn on_install_snapshot(&mut self, from: NodeId, meta: SnapshotMeta) {
        if self.wants_snapshot(meta.position) {
            self.installing = Some(meta.clone());
            self.out.install = Some(meta);
        } else if self.installing.is_none() {
            // The snapshot is not needed, but it proves that its position is committed.
            if self.log.holds(meta.position) {
                self.commit_to(meta.position.index);
            }
            self.accept(from, self.commit);
        }
    }

    pub(super) fn on_snapshot_installed(&mut self, meta: SnapshotMeta) {
        let expected = self.installing.take();
        assert_eq!(expected.as_ref(), Some(&meta), "a snapshot nobody asked for was installed");
        assert_eq!(self.role, Role::Follower, "a snapshot was installed under a candidate");
        let SnapshotMeta { position, conf_state } = meta;
        self.log.reset(position);
        self.persist.reset(position.index);
        self.commit = position.index;
        self.delivered = position.index;
        self.applied = position.index;
        self.adopt(conf_state);
        if let Some(leader) = self.leader {
            self.accept(leader, position.index);
        }
    }

    pub(super) fn on_peer_copies(&mut self, peer: NodeId, at: Index) {
        let last = self.log.last().index;
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.on_copy(at.min(last));
        }
    }

    pub(super) fn on_snapshot_sent(&mut self, to: NodeId, ok: bool, at: Index) {
        let last = self.log.last().index;
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.on_snapshot_sent(ok, at.min(last));
        }
    }
}
