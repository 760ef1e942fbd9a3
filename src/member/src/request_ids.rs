//! The ids of the commands that this member proposes. They lead from an applied entry back to its
//! caller.

use std::sync::atomic::{AtomicU64, Ordering};

use mainstay_command::RequestId;
use mainstay_raft::ProposalId;
use mainstay_types::NodeId;

/// Creates the request ids for one start of a member, and recognises them.
#[derive(Debug)]
pub struct RequestIds {
    member: NodeId,
    boot: u64,
    next: AtomicU64,
}

impl RequestIds {
    pub(crate) fn new(member: NodeId, boot: u64) -> Self {
        Self { member, boot, next: AtomicU64::new(1) }
    }

    /// Returns an id that no other proposal has.
    pub(crate) fn next(&self) -> RequestId {
        let sequence = self.next.fetch_add(1, Ordering::Relaxed);
        RequestId { member: self.member, boot: self.boot, sequence }
    }

    /// Returns the id that Raft uses when it rejects this member's proposal.
    pub(crate) fn proposal(id: RequestId) -> ProposalId {
        ProposalId { boot: id.boot, sequence: id.sequence }
    }

    /// Returns the request id of a rejected proposal, or `None` if an earlier start of this member
    /// proposed it.
    pub(crate) fn rejected(&self, id: ProposalId) -> Option<RequestId> {
        let ProposalId { boot, sequence } = id;
        (boot == self.boot).then_some(RequestId { member: self.member, boot, sequence })
    }

    /// Tells whether this member created the id since its last start. Only then can a local caller
    /// be waiting for it.
    pub(crate) fn made(&self, id: RequestId) -> bool {
        id.member == self.member && id.boot == self.boot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_members_or_starts_share_an_id() {
        // The ids of two members have the same lower half, and so do the numbers of two starts.
        let starts = [(0x1_0000_0005, 1), (0x2_0000_0005, 1), (0x1_0000_0005, 1 + (1 << 32))];
        let makers = starts.map(|(member, boot)| RequestIds::new(NodeId(member), boot));
        for (i, maker) in makers.iter().enumerate() {
            maker.next.store(u64::from(u32::MAX), Ordering::Relaxed);
            for id in [maker.next(), maker.next()] {
                let known: Vec<bool> = makers.iter().map(|other| other.made(id)).collect();
                assert_eq!(known.iter().filter(|made| **made).count(), 1, "{id}");
                assert!(known[i], "{id}");
                assert_eq!(maker.rejected(RequestIds::proposal(id)), Some(id));
            }
        }
        let late = RequestIds::proposal(makers[0].next());
        assert_eq!(makers[2].rejected(late), None, "the rejection is for an earlier start");
    }
}
