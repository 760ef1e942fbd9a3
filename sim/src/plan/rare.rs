//! Situations that we set up deliberately, because independent random faults would hardly ever
//! produce them.

use std::fmt;

use super::{Fault, FaultLevel};
use crate::runtime::rng::Rng;

/// Drawn from separate random streams, so that adding a situation doesn't change the rest of any
/// seed's plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rare {
    /// How many watches one client opens together, for a compaction to cancel; 0 for none.
    pub crowd: u64,
    /// Members of another cluster connect to a member of this one.
    pub foreign_cluster: bool,
    /// A removed member comes back with its old disk after the others have restarted.
    pub returning: bool,
    /// One member is partitioned away while another is replaced at the same URL.
    pub lagging: bool,
    /// Power cuts hit during an fsync of the WAL, leaving an arbitrary subset of the last batch's
    /// sectors on disk.
    pub torn_log: bool,
    /// A client opens watches that it never reads, and announces messages that it never sends.
    pub abusive_client: bool,
    /// An fsync of a member's WAL fails, and a power cut follows later.
    pub failed_sync: bool,
    /// After the faults, a member is made to need a snapshot, and no compaction follows.
    pub late_snapshot: bool,
    /// Authentication is enabled, and users and permissions keep changing. The regular clients
    /// don't run.
    pub users: bool,
    /// How long an idle auth token stays valid, in seconds; 0 unless `users` is set.
    pub token_ttl: u64,
    /// Before the other faults start, one member accepts no connections from its peers, but is
    /// otherwise healthy.
    pub undialled: bool,
    /// Leadership is transferred repeatedly in an otherwise fault-free cluster.
    pub restless: bool,
    /// The members begin with the previous release, which supports only format level 4.
    pub old_release: bool,
    /// These members are upgraded and rolled back, and at some time the upgrade is finalized.
    pub upgrade: bool,
    /// One member loses data just before the other faults start, so that they can hit its repair if
    /// faults may overlap.
    pub repair: bool,
}

impl Rare {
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
            rare.crowd = 0;
            rare.abusive_client = false;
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
            ("foreign-cluster", self.foreign_cluster, "another cluster connects"),
            ("returning", self.returning, "a removed member returns"),
            ("lagging", self.lagging, "a member misses a replacement"),
            ("torn-log", self.torn_log, "WAL writes are torn"),
            ("abusive-client", self.abusive_client, "a client is abusive"),
            ("failed-sync", self.failed_sync, "a WAL fsync fails"),
            ("late-snapshot", self.late_snapshot, "a snapshot is sent after the faults"),
            ("undialled", self.undialled, "at first, no peer can connect to one member"),
            ("restless", self.restless, "leadership is transferred repeatedly"),
            ("old-release", self.old_release, "the members begin at format level 4"),
            ("upgrade", self.upgrade, "they are upgraded"),
            ("repair", self.repair, "a member repairs itself"),
            ("users", self.users, "users and permissions change"),
        ]
    }

    /// Returns whether the situation `name` is enabled, or `None` if the name is unknown.
    pub fn has(&self, name: &str) -> Option<bool> {
        self.situations().into_iter().find(|(known, ..)| *known == name).map(|(_, on, _)| on)
    }

    /// Returns the faults that the enabled situations depend on. The nemesis injects each of them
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
