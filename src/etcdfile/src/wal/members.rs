//! The members of the cluster according to the log.
//!
//! etcd stores its members twice: in its database, and in Raft's configuration. In releases of etcd
//! 3.5, the two could differ, because 3.5 itself reads the members from an older store. The
//! database then still lists a removed member, or it lists a voter as a learner. With the members
//! of the database, the majority would be wrong. So the log is consulted too.
//!
//! A snapshot record contains the whole configuration at its index. Later entries change it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_proto::raftpb::{self, ConfChangeType};
use mainstay_types::{Index, NodeId};
use prost::Message;
use serde::Deserialize;

/// Raft's configuration at one index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftMembers {
    pub voters: BTreeSet<NodeId>,
    /// The members that do not vote yet.
    pub learners: BTreeSet<NodeId>,
}

/// The last snapshot record, and the entries that change the members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberLog {
    snapshot: Option<(Index, RaftMembers)>,
    changes: BTreeMap<Index, Bytes>,
}

/// The part of a `ConfChange`'s JSON context that tells a promotion from an addition.
#[derive(Default, Deserialize)]
struct Context {
    #[serde(default, rename = "isPromote")]
    promotes: bool,
}

impl MemberLog {
    /// Records an entry of the log, with its membership change if it has one. It replaces all
    /// entries from its index on.
    pub(super) fn entry(&mut self, index: Index, change: Option<&[u8]>) {
        while self.changes.last_key_value().is_some_and(|(last, _)| *last >= index) {
            self.changes.pop_last();
        }
        if let Some(change) = change {
            self.changes.insert(index, Bytes::copy_from_slice(change));
        }
    }

    /// Records the configuration of a snapshot record. Returns `None` if its configuration is
    /// invalid.
    pub(super) fn snapshot(&mut self, index: Index, configuration: &[u8]) -> Option<()> {
        let state = raftpb::ConfState::decode(configuration).ok()?;
        if !state.voters_outgoing.is_empty() || !state.learners_next.is_empty() {
            // etcd never uses joint consensus, so this configuration is invalid.
            return None;
        }
        if self.snapshot.as_ref().is_none_or(|(last, _)| *last <= index) {
            let ids = |ids: Vec<u64>| ids.into_iter().map(NodeId).collect();
            let members = RaftMembers { voters: ids(state.voters), learners: ids(state.learners) };
            self.snapshot = Some((index, members));
        }
        Some(())
    }

    /// Sets the configuration at an index: the members, and whether each one is a learner.
    #[cfg(any(test, feature = "testing"))]
    pub fn set(&mut self, index: Index, members: &[(u64, bool)]) {
        let of = |learns| members.iter().filter(move |(_, learner)| *learner == learns);
        let ids = |learns| of(learns).map(|(id, _)| NodeId(*id)).collect();
        self.snapshot = Some((index, RaftMembers { voters: ids(false), learners: ids(true) }));
    }

    /// Returns the index of the first entry that may have changed the members since the last
    /// snapshot record.
    pub(super) fn needed_from(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |(index, _)| index.0.saturating_add(1))
    }

    /// Returns the configuration as of the index `applied`, or `None` if the log does not determine
    /// it.
    ///
    /// etcd checks a change when it applies the entry, and may reject it. An addition was accepted
    /// if the database lists the member now (`is_listed`). The outcome of the other changes follows
    /// from the configuration alone.
    pub fn at(&self, applied: Index, is_listed: impl Fn(NodeId) -> bool) -> Option<RaftMembers> {
        let (begin, mut members) = self.snapshot.clone()?;
        let later = self.changes.iter().filter(|(index, _)| **index > begin && **index <= applied);
        for (_, change) in later {
            let change = raftpb::ConfChange::decode(change.clone()).ok()?;
            let id = NodeId(change.node_id());
            let is_known = members.voters.contains(&id) || members.learners.contains(&id);
            let context = change.context.as_deref().unwrap_or_default();
            let context: Context = serde_json::from_slice(context).unwrap_or_default();
            match change.r#type() {
                ConfChangeType::ConfChangeAddNode if context.promotes => {
                    let was_learner = members.learners.remove(&id);
                    if was_learner {
                        members.voters.insert(id);
                    }
                }
                ConfChangeType::ConfChangeAddNode if !is_known && is_listed(id) => {
                    members.voters.insert(id);
                }
                ConfChangeType::ConfChangeAddLearnerNode if !is_known && is_listed(id) => {
                    members.learners.insert(id);
                }
                ConfChangeType::ConfChangeRemoveNode => {
                    members.voters.remove(&id);
                    members.learners.remove(&id);
                }
                _ => {}
            }
        }
        Some(members)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(kind: ConfChangeType, id: u64, context: &str) -> Vec<u8> {
        let change = raftpb::ConfChange {
            r#type: Some(kind.into()),
            node_id: Some(id),
            context: Some(Bytes::copy_from_slice(context.as_bytes())),
            ..Default::default()
        };
        change.encode_to_vec()
    }

    fn snapshot(voters: &[u64], learners: &[u64]) -> Vec<u8> {
        let state = raftpb::ConfState {
            voters: voters.to_vec(),
            learners: learners.to_vec(),
            ..Default::default()
        };
        state.encode_to_vec()
    }

    fn ids(ids: &BTreeSet<NodeId>) -> Vec<u64> {
        ids.iter().map(|id| id.0).collect()
    }

    #[test]
    fn changes_after_the_last_snapshot_count_as_etcd_applied_them() {
        use ConfChangeType::{ConfChangeAddLearnerNode, ConfChangeAddNode, ConfChangeRemoveNode};
        let mut log = MemberLog::default();
        assert_eq!(log.at(Index(9), |_| true), None, "nothing is known");
        log.entry(Index(2), Some(&change(ConfChangeRemoveNode, 1, "")[..]));
        log.snapshot(Index(5), &snapshot(&[1, 2, 3], &[4])).expect("valid");
        log.snapshot(Index(3), &snapshot(&[9], &[])).expect("an older one");
        assert_eq!(log.needed_from(), 6);
        log.entry(
            Index(6),
            Some(&change(ConfChangeAddNode, 4, r#"{"id":4,"isPromote":true}"#)[..]),
        );
        log.entry(Index(7), Some(&change(ConfChangeAddNode, 5, r#"{"id":5}"#)[..]));
        log.entry(Index(8), Some(&change(ConfChangeAddLearnerNode, 6, r#"{"id":6}"#)[..]));
        log.entry(Index(9), Some(&change(ConfChangeRemoveNode, 2, "")[..]));
        log.entry(Index(10), None);
        // etcd rejected the addition of 5, so its database does not list it.
        let members = log.at(Index(9), |id| id.0 != 5).expect("known");
        assert_eq!((ids(&members.voters), ids(&members.learners)), (vec![1, 3, 4], vec![6]));
        let before = log.at(Index(5), |_| true).expect("known");
        assert_eq!((ids(&before.voters), ids(&before.learners)), (vec![1, 2, 3], vec![4]));
        // A new leader overwrites the end of the log.
        log.entry(Index(7), None);
        let members = log.at(Index(9), |_| true).expect("known");
        assert_eq!((ids(&members.voters), ids(&members.learners)), (vec![1, 2, 3, 4], vec![]));
    }
}
