//! Situations that single random faults hardly ever produce.

use std::fmt;

use super::{Fault, FaultLevel};
use crate::runtime::rng::Rng;

/// The rare situations of a run. They are drawn from random streams of their own, so a new one
/// changes nothing else in a seed's plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rare {
    /// How many watches one client opens at once that need compacted history; 0 for none.
    pub crowd: u64,
    /// Members of another cluster call a member of this one.
    pub foreign_cluster: bool,
    /// A removed member returns with its old disk after the others were started anew.
    pub returning: bool,
    /// One member is cut off while another one is replaced at the same URL.
    pub lagging: bool,
    /// Machines lose their power in syncs of the log, and any sectors of the last batch are on the
    /// disk.
    pub torn_log: bool,
    /// A client opens watches that it never reads, and announces messages that it never sends.
    pub abusive_client: bool,
    /// A sync of a member's log fails, and the machine loses its power later.
    pub failed_sync: bool,
    /// A member needs a snapshot when the faults are over, and nobody compacts after that.
    pub late_snapshot: bool,
    /// The cluster has authentication, and users and their permissions change. The usual clients
    /// are absent.
    pub users: bool,
    /// The seconds for which a token lives when nobody uses it; 0 without users.
    pub token_ttl: u64,
    /// Before the other faults, no member can connect to one of them. Nothing else disturbs that
    /// member.
    pub undialled: bool,
    /// Leadership moves again and again in a cluster without faults.
    pub restless: bool,
    /// The members begin with a release that supports only the first format level.
    pub old_release: bool,
    /// These members are upgraded and rolled back, and at some time the upgrade is finalized.
    pub upgrade: bool,
    /// One member loses data just before the other faults begin. If they overlap, they hit its
    /// repair.
    pub repair: bool,
}

impl Rare {
    /// Draws a run's rare situations.
    pub(super) fn draw(seed: u64, fault_level: FaultLevel) -> Self {
        if fault_level == FaultLevel::Calm {
            let restless = Rng::new(seed, "restless").below(3) == 0;
            return Self { restless, ..Self::default() };
        }
        let rng = &mut Rng::new(seed, "rare");
        let mut rare = Self {
            crowd: if rng.below(10) == 0 { rng.between(600, 800) } else { 0 },
            foreign_cluster: rng.below(8) == 0,
            returning: rng.below(4) == 0,
            lagging: rng.below(2) == 0,
            torn_log: rng.below(2) == 0,
            ..Self::default()
        };
        let one_in = |n, purpose| Rng::new(seed, purpose).below(n) == 0;
        if one_in(10, "second crowd") {
            rare.crowd = rare.crowd.max(700);
        }
        rare.abusive_client = one_in(4, "abusive client");
        rare.failed_sync = one_in(5, "failed sync of the log");
        rare.late_snapshot = one_in(3, "late snapshot");
        rare.users = one_in(16, "users and permissions");
        if rare.users {
            (rare.crowd, rare.abusive_client) = (0, false);
            rare.token_ttl = Rng::new(seed, "life of tokens").between(2, 4);
        }
        rare.undialled = fault_level == FaultLevel::Fair && one_in(4, "undialled at first");
        rare.old_release = one_in(3, "old release");
        rare.upgrade = rare.old_release && !one_in(4, "no upgrade");
        rare.repair = !rare.old_release && one_in(2, "repair");
        rare
    }

    /// Returns the name of each situation, whether the run has it, and its description.
    fn situations(&self) -> [(&'static str, bool, &'static str); 13] {
        [
            ("foreign-cluster", self.foreign_cluster, "another cluster calls"),
            ("returning", self.returning, "a removed member returns"),
            ("lagging", self.lagging, "a member misses a replacement"),
            ("torn-log", self.torn_log, "syncs of the log are torn"),
            ("abusive-client", self.abusive_client, "a client is abusive"),
            ("failed-sync", self.failed_sync, "a sync of the log fails"),
            ("late-snapshot", self.late_snapshot, "a snapshot comes late"),
            ("undialled", self.undialled, "at first, nobody can connect to one member"),
            ("restless", self.restless, "leadership moves without a reason"),
            ("old-release", self.old_release, "the members begin at the first format level"),
            ("upgrade", self.upgrade, "they are upgraded"),
            ("repair", self.repair, "a member repairs itself"),
            ("users", self.users, "users and permissions change"),
        ]
    }

    /// Tells whether the run has a situation. Returns `None` if no situation has this name.
    pub fn has(&self, name: &str) -> Option<bool> {
        self.situations().into_iter().find(|(known, ..)| *known == name).map(|(_, on, _)| on)
    }

    /// Returns the faults without which nothing comes of these situations. Each of them is injected
    /// at least once.
    pub fn faults(&self, members: u32) -> Vec<Fault> {
        let needed = [
            (self.returning, Fault::Grow),
            (self.lagging && members == 5, Fault::Wipe),
            (self.torn_log, Fault::PowerLossInSync),
        ];
        needed.into_iter().filter(|(on, _)| *on).map(|(_, fault)| fault).collect()
    }
}

impl fmt::Display for Rare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.crowd > 0 {
            write!(f, "; a crowd of {} watches", self.crowd)?;
        }
        for (_, on, what) in self.situations() {
            if on {
                write!(f, "; {what}")?;
            }
        }
        if self.users {
            write!(f, ", and unused tokens live for {} s", self.token_ttl)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_situation_is_known_by_its_name() {
        let rare = Rare { users: true, ..Rare::default() };
        assert_eq!((rare.has("users"), rare.has("torn-log")), (Some(true), Some(false)));
        assert_eq!(rare.has("user"), None);
    }
}
