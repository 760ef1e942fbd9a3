//! The kinds of faults, and what each one needs.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A kind of fault. Where it targets a single member (the *victim*), that is the leader at least
/// half of the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    /// No fault, as a baseline.
    None,
    /// The network splits into a majority and a minority.
    Halves,
    /// Each member can reach a different majority.
    Ring,
    /// Only one member reaches both halves.
    Bridge,
    /// A member can only send or only receive.
    OneWay,
    /// The leader is cut off from all other members.
    IsolateLeader,
    /// A partition comes and goes several times.
    Flapping,
    /// A member's packets are delayed by 10 to 300 ms and reordered.
    Delay,
    /// All links lose 5 to 25% of their packets.
    Loss,
    /// A member gets `kill -9`.
    Kill,
    /// All members get `kill -9` and restart immediately.
    KillAll,
    /// A member gets SIGSTOP.
    Pause,
    /// All wall clocks jump by up to 12 days, forwards or backwards.
    ClockJump,
    /// The members restart with clocks that run up to 10% fast or slow.
    ClockDrift,
    /// One disk or all disks run out of space.
    DiskFull,
    /// A disk blocks writes for 200 ms at a time.
    DiskSlow,
    /// A disk blocks all writes.
    DiskHang,
    /// A power cut discards all unsynced writes, and all hosts restart immediately.
    PowerLoss,
    /// The disks of a majority hang for 1 s before a power cut, and that majority restarts first.
    HangThenPowerLoss,
    /// A learner is added and promoted, and another member is removed.
    MemberMove,
    /// A member dies and is removed, and a new voter takes its address.
    MemberReplace,
    /// A read replica joins, is cut off together with a minority, is killed, and leaves.
    ReadReplica,
    /// The history is compacted up to the newest revision.
    Compact,
    /// Each member is defragmented.
    Defragment,
    /// All members get new keys and certificates, and one member restarts.
    Certificates,
    /// A rolling upgrade from an older version.
    Upgrade,
    /// A network fault overlaps with two faults of other kinds.
    Together,
}

/// The properties of a cluster that determine which faults are possible.
#[derive(Clone, Copy)]
pub(crate) struct Abilities {
    pub size: usize,
    pub hosts: bool,
    pub clocks: bool,
    pub read_replicas: bool,
    pub older_version: bool,
}

impl Fault {
    /// The network faults that consist of a single change to the links.
    pub(crate) const LINKS: [Self; 7] = [
        Self::Halves,
        Self::Ring,
        Self::Bridge,
        Self::OneWay,
        Self::IsolateLeader,
        Self::Delay,
        Self::Loss,
    ];

    /// Returns `true` if this fault can be injected into `cluster`.
    pub(crate) fn fits(self, cluster: Abilities) -> bool {
        use Fault::*;
        let replicated = cluster.size >= 3;
        match self {
            None | KillAll | Pause | Compact | Defragment | Certificates => true,
            Kill | MemberMove | MemberReplace => replicated,
            ReadReplica => cluster.read_replicas && cluster.hosts && replicated,
            Ring => cluster.hosts && cluster.size >= 5,
            Halves | Bridge | OneWay | IsolateLeader | Flapping | Delay | Loss | Together => {
                cluster.hosts && replicated
            }
            ClockJump | ClockDrift => cluster.clocks,
            DiskFull | DiskSlow | DiskHang | PowerLoss | HangThenPowerLoss => cluster.hosts,
            Upgrade => cluster.older_version,
        }
    }

    /// Returns the variant's doc comment, by way of clap.
    pub(crate) fn description(self) -> String {
        let value = self.to_possible_value().expect("no fault is hidden");
        value.get_help().map(ToString::to_string).unwrap_or_default()
    }

    /// Returns the directed links `(from, to)` that this network fault affects. `places[0]` is the
    /// victim.
    pub(crate) fn directions(self, places: &[usize]) -> Vec<(usize, usize)> {
        let size = places.len();
        let middle = places.len() / 2;
        let affects = |from: usize, to: usize| match self {
            Self::Halves => (from < middle) != (to < middle),
            Self::Ring => from.abs_diff(to).min(size - from.abs_diff(to)) > middle.div_ceil(2),
            Self::Bridge => from.min(to) < middle && from.max(to) > middle,
            Self::OneWay => from == 0,
            Self::IsolateLeader | Self::Delay => from == 0 || to == 0,
            Self::Loss => true,
            other => unreachable!("{other} does not set links"),
        };
        let all = (0..size).flat_map(|from| (0..size).map(move |to| (from, to)));
        let affected = all.filter(|(from, to)| from != to && affects(*from, *to));
        affected.map(|(from, to)| (places[from], places[to])).collect()
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.to_possible_value().expect("no fault is hidden").get_name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_partition_lets_members_reach_the_intended_peers() {
        let places = [0, 1, 2, 3, 4];
        for (fault, expected) in [
            (Fault::Halves, ["01", "01", "234", "234", "234"]),
            (Fault::Ring, ["014", "012", "123", "234", "034"]),
            (Fault::Bridge, ["012", "012", "01234", "234", "234"]),
            (Fault::OneWay, ["0", "01234", "01234", "01234", "01234"]),
            (Fault::IsolateLeader, ["0", "1234", "1234", "1234", "1234"]),
        ] {
            let cut = fault.directions(&places);
            let reached = places.map(|from| {
                let open = places.iter().filter(|to| !cut.contains(&(from, **to)));
                open.map(usize::to_string).collect::<String>()
            });
            assert_eq!(reached, expected, "{fault}");
        }
    }
}
