//! Links between nodes: which ones are cut, and what happens to a message on its way.

use std::collections::BTreeSet;

use mainstay_raft::{Envelope, Message, Random};
use mainstay_types::NodeId;

use super::plan::{Draw, Plan};

/// The links, and what they do to messages.
#[derive(Clone, Debug, Default)]
pub(super) struct Network {
    /// Cut links, each in one direction.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// The network loses all messages of this kind from this node.
    muted: Option<(NodeId, &'static str)>,
    /// The network repeats everything that this node sends, after this delay.
    echo: Option<(NodeId, u64)>,
    /// Whether loss, duplication and delay are over.
    pub(super) calm: bool,
}

impl Network {
    /// Tells whether a message gets from one node to the other.
    pub(super) fn passes(&self, from: NodeId, to: NodeId) -> bool {
        !self.cut.contains(&(from, to))
    }

    /// Makes every link work.
    pub(super) fn heal(&mut self) {
        self.cut.clear();
        self.muted = None;
        self.echo = None;
    }

    /// Loses all messages of one kind from a node. Single losses would hardly ever coincide like
    /// this, and some deadlocks begin with it.
    pub(super) fn mute(&mut self, from: NodeId, name: &'static str) {
        self.muted = Some((from, name));
    }

    /// Repeats everything that this node sends after `delay`, in the same order. So the receiver
    /// may hear messages to an earlier life of itself.
    pub(super) fn repeat(&mut self, from: NodeId, delay: u64) {
        self.echo = Some((from, delay));
    }

    /// Cuts exactly the links for which `broken` returns true.
    pub(super) fn cut(&mut self, ids: &[NodeId], mut broken: impl FnMut(NodeId, NodeId) -> bool) {
        self.cut.clear();
        for from in ids {
            for to in ids {
                if from != to && broken(*from, *to) {
                    self.cut.insert((*from, *to));
                }
            }
        }
    }

    /// Cuts all links except those of one node.
    pub(super) fn cut_to_hub(&mut self, ids: &[NodeId], hub: NodeId) {
        self.cut(ids, |from, to| from != hub && to != hub);
    }

    /// Draws when a message arrives: not at all, once, or twice.
    pub(super) fn delays(&self, envelope: &Envelope, plan: &Plan, rng: &mut Random) -> Vec<u64> {
        let lost = self.muted == Some((envelope.from, envelope.message.name()));
        if lost || !self.passes(envelope.from, envelope.to) || (!self.calm && rng.chance(plan.loss))
        {
            return Vec::new();
        }
        // A transport must not repeat a proposal. Nor may it repeat a rejection, because the sender
        // proposes again after each one.
        let repeats =
            !matches!(envelope.message, Message::Propose { .. } | Message::ProposeRejected { .. });
        let copies = if !self.calm && repeats && rng.chance(plan.duplicate) { 2 } else { 1 };
        let mut delays: Vec<u64> = (0..copies).map(|_| self.delay(plan, rng)).collect();
        if let Some((from, later)) = self.echo
            && from == envelope.from
            && repeats
        {
            delays.push(delays[0] + later);
        }
        delays
    }

    fn delay(&self, plan: &Plan, rng: &mut Random) -> u64 {
        if self.calm {
            return rng.within(1, plan.delay.min(plan.tick / 4).max(1));
        }
        let most = if rng.chance(plan.late) { plan.late_delay } else { plan.delay };
        rng.within(1, most.max(1))
    }
}
