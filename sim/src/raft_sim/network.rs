//! The message-level network: partitions, loss, duplication and delay.

use std::collections::BTreeSet;

use mainstay_raft::{Envelope, Message, Random};
use mainstay_types::NodeId;

use super::plan::{Draw, Plan};

#[derive(Clone, Debug, Default)]
pub(super) struct Network {
    /// Cut links as `(from, to)`.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// All messages from this node with this `Message::name` are dropped.
    muted: Option<(NodeId, &'static str)>,
    /// All messages from this node are delivered a second time, this many microseconds later.
    echo: Option<(NodeId, u64)>,
    /// Turns off random loss, duplication and long delays.
    pub(super) healed: bool,
}

impl Network {
    pub(super) fn passes(&self, from: NodeId, to: NodeId) -> bool {
        !self.cut.contains(&(from, to))
    }

    pub(super) fn heal(&mut self) {
        self.cut.clear();
        self.muted = None;
        self.echo = None;
    }

    /// Drops all messages called `name` from one node. Some deadlocks start this way, and
    /// independent random losses would almost never line up like that.
    pub(super) fn mute(&mut self, from: NodeId, name: &'static str) {
        self.muted = Some((from, name));
    }

    /// Replays everything that `from` sends after `delay`, so a receiver that restarts in between
    /// gets messages meant for its previous incarnation.
    pub(super) fn repeat(&mut self, from: NodeId, delay: u64) {
        self.echo = Some((from, delay));
    }

    /// Replaces the current partition: cuts exactly the links for which `broken(from, to)` is
    /// `true`.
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

    /// Cuts all links except those to and from `hub`.
    pub(super) fn cut_to_hub(&mut self, ids: &[NodeId], hub: NodeId) {
        self.cut(ids, |from, to| from != hub && to != hub);
    }

    /// Returns the delay of each copy of `envelope` that arrives (none if it is lost).
    pub(super) fn delays(&self, envelope: &Envelope, plan: &Plan, rng: &mut Random) -> Vec<u64> {
        let lost = self.muted == Some((envelope.from, envelope.message.name()));
        if lost
            || !self.passes(envelope.from, envelope.to)
            || (!self.healed && rng.chance(plan.loss))
        {
            return Vec::new();
        }
        // The core requires that the transport never duplicates a proposal. The same goes for its
        // rejection, because each one makes the sender propose again.
        let repeats =
            !matches!(envelope.message, Message::Propose { .. } | Message::ProposeRejected { .. });
        let copies = if !self.healed && repeats && rng.chance(plan.duplicate) { 2 } else { 1 };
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
        if self.healed {
            return rng.within(1, plan.delay.min(plan.tick / 4).max(1));
        }
        let most = if rng.chance(plan.late) { plan.late_delay } else { plan.delay };
        rng.within(1, most.max(1))
    }
}
