//! The rules that say when a member is unhealthy. The status page, `top` and `doctor` share them.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_types::NodeId;

use super::{Disagreement, Scrape, Stats, units};

/// How long a leader change counts as recent.
pub const ELECTIONS_WINDOW: Duration = Duration::from_secs(300);

/// The maximum number of leader changes per `ELECTIONS_WINDOW` in a healthy cluster. A rolling
/// restart of five members can cause that many.
const ELECTIONS_MAX: f64 = 4.0;

/// One reason why a cluster is not healthy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// `true` if something is broken, `false` if it only needs attention.
    pub is_error: bool,
    /// The topic, in capitals.
    pub label: &'static str,
    /// What is wrong, without a full stop.
    pub text: String,
}

impl Notice {
    pub fn error(label: &'static str, text: impl Into<String>) -> Self {
        Self { is_error: true, label, text: text.into() }
    }

    pub fn warning(label: &'static str, text: impl Into<String>) -> Self {
        Self { is_error: false, label, text: text.into() }
    }
}

impl Stats {
    /// Warns if an automatic backup is later than a large one takes. The alert has the same limit.
    pub fn late_backup(&self, name: &str) -> Option<Notice> {
        let delay = units::time(self.backup_delay.filter(|it| *it > 1800.0)?);
        Some(Notice::warning("BACKUP", format!("A backup of {name} has been due for {delay}")))
    }

    pub fn blocking_audit(&self, name: &str) -> Option<Notice> {
        let text = format!("{name} rejects all writes, because it cannot write its audit log");
        self.audit_is_blocking.then(|| Notice::error("AUDIT", text))
    }

    /// Returns the problems that a member's metrics show. `name` is the member's name in messages.
    pub fn notices(&self, name: &str) -> Vec<Notice> {
        let mut all = Vec::from_iter(self.split(name));
        all.extend(self.conflict(name));
        all.extend(self.repair.as_ref().map(|it| it.notice(name)));
        all.extend(self.kept(name));
        if let Some(seconds) = self.disk_hangs {
            let text = format!("{name} has waited {} for one write", units::time(seconds));
            all.push(Notice::error("DISK", text));
        }
        if self.disk_is_short {
            all.push(Notice::error("DISK", format!("{name} has little disk space left")));
        }
        all.extend(self.blocking_audit(name));
        all.extend(self.disagreements.iter().map(Disagreement::notice));
        for flag in &self.dead_certificates {
            let text = format!("--{flag} of {name} is expired or not usable");
            all.push(Notice::error("CERTIFICATE", text));
        }
        if let Some(text) = self.elections.and_then(|it| it.problem(name)) {
            all.push(Notice::warning("ELECTIONS", text));
        }
        if let Some(budget) = self.budget.as_ref().filter(|it| it.rejections > Some(0.0)) {
            let rate = units::number(budget.rejections);
            let text = format!("{name} rejects {rate} requests/s for lack of memory");
            all.push(Notice::warning("MEMORY", text));
        }
        if let Some(store) = self.store.filter(|it| it.is_nearly_full()) {
            let text = format!("{name} uses {} of its quota", units::percent(store.share()));
            all.push(Notice::warning("QUOTA", text));
        }
        all
    }

    /// Returns a notice if `--initial-cluster` lists members that the cluster has never had. That
    /// happens if a backup is restored without the membership flags.
    pub fn split(&self, name: &str) -> Option<Notice> {
        let absent = self.absent_members.filter(|it| *it > 0.0)?;
        Some(Notice::error(
            "SPLIT",
            format!("The cluster of {name} lacks {absent} of the members in its --initial-cluster"),
        ))
    }
}

/// The bounds on how many changes of the leader a member has seen in the last [`ELECTIONS_WINDOW`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Elections {
    /// The lower bound: leader changes that are known to be within the window.
    pub least: f64,
    /// The upper bound: leader changes that may be within the window.
    pub most: f64,
}

impl Elections {
    /// Estimates the recent leader changes from the scrape `now`, taken at the wall time `time`.
    /// Mainstay reports the exact number. etcd only has a total since its start, which is exact if
    /// it started within the window. Otherwise, the lower bound comes from `change`, the difference
    /// between the last two scrapes.
    pub(super) fn of(now: &Scrape, change: &Scrape, time: Duration) -> Option<Self> {
        const SEEN: &str = "etcd_server_leader_changes_seen_total";
        if let Some(recent) = now.value("mainstay_leader_changes_recent") {
            return Some(Self { least: recent, most: recent });
        }
        // The counter includes the first leader, which is not a change.
        let most = (now.value(SEEN)? - 1.0).max(0.0);
        let since = time.saturating_sub(ELECTIONS_WINDOW).as_secs_f64();
        let is_young = now.value("process_start_time_seconds") >= Some(since);
        Some(Self { least: if is_young { most } else { change.value(SEEN).unwrap_or(0.0) }, most })
    }

    /// Returns a warning if even the lower bound exceeds `ELECTIONS_MAX`.
    pub fn problem(self, name: &str) -> Option<String> {
        let count = self.least;
        let window = units::time(ELECTIONS_WINDOW.as_secs_f64());
        (count > ELECTIONS_MAX)
            .then(|| format!("{name} has seen {count} changes of the leader in the last {window}"))
    }

    /// Tells whether even the upper bound is within `ELECTIONS_MAX`.
    pub fn are_rare(self) -> bool {
        self.most <= ELECTIONS_MAX
    }
}

/// The result of a comparison of the members' keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// All hashes are equal.
    Equal,
    /// A majority of the voters has the same hash, and the listed members differ from it.
    Wrong(Vec<NodeId>),
    /// There are different hashes, and none of them has a majority.
    Undecided,
}

impl Verdict {
    /// Compares the hashes of members. `voters` has all voters, including those that did not
    /// respond. A learner can be reported as wrong, but does not count towards the majority,
    /// because its store is usually a copy of another member's.
    pub fn of<H: PartialEq>(hashes: &BTreeMap<NodeId, H>, voters: &[NodeId]) -> Self {
        let votes = || voters.iter().filter_map(|id| hashes.get(id));
        let count = |wanted: &H| votes().filter(|hash| *hash == wanted).count();
        let Some(most) = votes().max_by_key(|hash| count(hash)) else { return Self::Equal };
        if hashes.values().all(|hash| hash == most) {
            return Self::Equal;
        }
        if count(most) <= voters.len() / 2 {
            return Self::Undecided;
        }
        let wrong = hashes.iter().filter(|(_, hash)| *hash != most);
        Self::Wrong(wrong.map(|(id, _)| *id).collect())
    }

    /// Describes the differences.
    pub fn notices(&self, name_of: impl Fn(NodeId) -> String) -> Vec<Notice> {
        let notice = |text: String| Notice::error("DIFFERENT DATA", text);
        match self {
            Self::Equal => Vec::new(),
            Self::Wrong(ids) => {
                let text =
                    |id: &NodeId| format!("{} has other keys than the majority", name_of(*id));
                ids.iter().map(text).map(notice).collect()
            }
            Self::Undecided => {
                vec![notice("The members' keys differ, and no majority agrees".into())]
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(hashes: &[Option<u32>], voters: u64) -> Verdict {
        let voters: Vec<NodeId> = (1..=voters).map(NodeId).collect();
        Verdict::of(&(1..).map(NodeId).zip(hashes.iter().copied()).collect(), &voters)
    }

    #[test]
    fn learners_do_not_outvote_voters() {
        let hashes = [Some(2), Some(1), Some(1), Some(2), Some(2)];
        assert_eq!(verdict(&hashes, 3), Verdict::Wrong([1, 4, 5].map(NodeId).into()));
        assert_eq!(verdict(&[Some(1), Some(2), Some(2)], 2), Verdict::Undecided);
    }

    #[test]
    fn the_majority_of_the_cluster_names_the_wrong_members() {
        let wrong = |ids: &[u64]| Verdict::Wrong(ids.iter().copied().map(NodeId).collect());
        assert_eq!(verdict(&[Some(1), Some(1), Some(1)], 3), Verdict::Equal);
        assert_eq!(verdict(&[Some(1), Some(1)], 3), Verdict::Equal, "one is silent");
        assert_eq!(verdict(&[Some(2), Some(1), Some(1)], 3), wrong(&[1]), "the leader is wrong");
        assert_eq!(verdict(&[Some(1), None, Some(1)], 3), wrong(&[2]), "one lacks a revision");
        assert_eq!(verdict(&[Some(1), Some(2), Some(1), Some(3), Some(1)], 5), wrong(&[2, 4]));
    }

    #[test]
    fn without_a_majority_nobody_is_named() {
        assert_eq!(verdict(&[Some(1), Some(2)], 2), Verdict::Undecided);
        assert_eq!(verdict(&[Some(1), Some(2)], 3), Verdict::Undecided, "one is silent");
        assert_eq!(verdict(&[Some(1), Some(2), Some(3)], 3), Verdict::Undecided);
        assert_eq!(verdict(&[Some(1), Some(1), Some(2), Some(2)], 5), Verdict::Undecided);
    }

    #[test]
    fn changes_of_etcds_leader_count_only_if_they_are_certainly_recent() {
        let judged = |start: u64, before: u64, now: u64| {
            let scrape = |seen| {
                Scrape::parse(&format!(
                    "process_start_time_seconds {start}\netcd_server_leader_changes_seen_total \
                     {seen}"
                ))
            };
            let [elapsed, time] = [10, 1000].map(Duration::from_secs);
            let stats = Stats::between(&scrape(before), &scrape(now), elapsed, time);
            (stats.notices("m1").len(), stats.elections.is_some_and(Elections::are_rare))
        };
        assert_eq!(judged(900, 5, 5), (0, true));
        assert_eq!(judged(900, 6, 6), (1, false), "all changes are younger than the process");
        assert_eq!(judged(100, 30, 30), (0, false), "nobody knows when they happened");
        assert_eq!(judged(100, 30, 35), (1, false));
    }
}
