//! Logs why this member cannot do its work.
//!
//! Some problems are events, such as a refused connection. The code that meets them logs them
//! through a [`LogLimit`](mainstay_runtime::LogLimit). Other problems are states in which nothing
//! happens: no leader is known, or a sync does not return. This module looks for such states once a
//! second.
//!
//! A problem gets a warning at its beginning, at each new reason, and after each
//! [`REPEAT_INTERVAL`]. Every warning names the problem, the reason and the beginning. One line at
//! the level `info` reports the end.
//!
//! The same task notes which changes of the leader are no longer recent, for the metrics.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mainstay_metrics::Waits;
use mainstay_runtime::{Instant, timestamp};
use mainstay_stats::ELECTIONS_WINDOW;
use mainstay_store::cluster::alarms::{CORRUPT, NOSPACE};
use mainstay_types::NodeId;
use tracing::{info, warn};

use super::Periodic;
use crate::frontend::LocalMember;

/// How often the log repeats a problem that lasts.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

const INTERVAL: Duration = Duration::from_secs(1);

/// A flush of the store that takes longer than this is logged as slow. No request waits for a
/// flush, but changes pile up in memory meanwhile.
const STORE_WAIT_MAX: Duration = Duration::from_secs(5);

/// A problem that a check has found.
#[derive(Default)]
struct Found {
    problem: &'static str,
    reason: String,
    /// How long the member has waited for its disk, if that is the problem.
    waited: Option<Duration>,
    /// How long the problem may last before it is logged.
    grace: Duration,
}

/// The value of `NodeStatus::leader_changes` at one check.
struct LeaderSample {
    at: Instant,
    changes: u64,
}

/// Logs problems for as long as the member runs.
pub async fn run(mut member: Periodic) {
    let mut known = Known::default();
    let mut leaders = VecDeque::new();
    while let Some(local) = member.after(INTERVAL).await {
        let now = member.runtime().now();
        let wall = member.runtime().wall();
        leaders.push_back(LeaderSample { at: now, changes: local.status().leader_changes });
        while let Some(oldest) = leaders.front()
            && now - oldest.at >= ELECTIONS_WINDOW
        {
            local.metrics().old_leaders.set(usize::try_from(oldest.changes).unwrap_or(usize::MAX));
            leaders.pop_front();
        }

        for found in find_problems(&local, now) {
            if let Some(began) = known.note(&found, now, wall) {
                let Found { problem, reason, waited, .. } = found;
                let since = timestamp(began);
                let waited = waited.map(tracing::field::debug);
                warn!(problem, reason, waited, since, "this member has a problem");
            }
        }
        for (problem, lasted) in known.take_ended(now) {
            info!(problem, ?lasted, "a problem has ended");
        }
    }
}

fn find_problems(local: &LocalMember, now: Instant) -> impl Iterator<Item = Found> + use<> {
    let metrics = local.metrics();
    let election_timeout = local.limits().election_timeout;
    let found = [
        no_leader(local),
        stalled_writes(local),
        slow_disk("slow disk of the log", &metrics.log_waits, election_timeout / 2, now),
        slow_disk("slow disk of the store", &metrics.store_waits, STORE_WAIT_MAX, now),
        full_disk(local),
        local.agreement().obstacle().map(|reason| Found {
            problem: "no service",
            reason,
            ..Found::default()
        }),
        alarm(local, NOSPACE, "alarm NOSPACE", "the quota or the disk is full"),
        alarm(local, CORRUPT, "alarm CORRUPT", "the keys differ from those of the majority"),
    ];
    found.into_iter().flatten()
}

fn no_leader(local: &LocalMember) -> Option<Found> {
    if local.status().leader.is_some() {
        return None;
    }
    let voters: Vec<NodeId> = local.reader().members().voters().collect();
    let connected = local.cluster().connected();
    let (present, missing): (Vec<NodeId>, Vec<NodeId>) =
        voters.iter().partition(|id| **id == local.id() || connected.contains_key(id));
    let reached = present.len();
    let all = voters.len();
    let cause = if voters.is_empty() {
        "this member is new, and no leader has contacted it".to_owned()
    } else if reached <= all / 2 {
        let missing = names(local, &missing);
        format!("no quorum: {reached} of {all} voters are connected, without {missing}")
    } else {
        "a quorum seems connected, but no election succeeds; a disk, a process or the network may \
         hang"
            .to_owned()
    };

    let members = local.reader().members();
    let urls = members.members().flat_map(|member| member.peer_urls.clone());
    let command = local.repairs().recover_command(urls);
    let reason = format!("{cause}. If a majority is lost for good, run `{command}`");
    // An ordinary election takes up to two timeouts.
    let grace = local.limits().election_timeout * 2;
    Some(Found { problem: "no leader", reason, grace, waited: None })
}

fn stalled_writes(local: &LocalMember) -> Option<Found> {
    let status = local.status();
    (status.is_stalled && status.leader.is_some()).then(|| Found {
        problem: "stalled writes",
        reason: "no entry becomes durable; the disk of this member or a majority may hang".into(),
        ..Found::default()
    })
}

fn slow_disk(problem: &'static str, waits: &Waits, limit: Duration, now: Instant) -> Option<Found> {
    let waited = waits.current(now.0).max(waits.take_longest());
    (waited > limit).then(|| Found {
        problem,
        reason: format!("a write and its sync take longer than {limit:?}"),
        waited: Some(waited),
        grace: Duration::ZERO,
    })
}

fn full_disk(local: &LocalMember) -> Option<Found> {
    let reason = match local.disk_space() {
        space if space.rejects() => "the reserve is reached, so this member rejects writes",
        space if space.is_short() => {
            "the reserve is reached, and this member stops when nothing is left"
        }
        _ => return None,
    };
    Some(Found { problem: "full disk", reason: reason.to_owned(), ..Found::default() })
}

fn alarm(local: &LocalMember, kind: i32, problem: &'static str, meaning: &str) -> Option<Found> {
    let alarms = local.reader().alarms();
    let named: Vec<NodeId> = alarms
        .iter()
        .filter(|alarm| alarm.kind == kind)
        .map(|alarm| NodeId(alarm.member))
        .collect();
    (!named.is_empty()).then(|| {
        let reason = format!("writes are rejected, because {meaning} at {}", names(local, &named));
        Found { problem, reason, ..Found::default() }
    })
}

/// Lists members with their names and ids.
fn names(local: &LocalMember, ids: &[NodeId]) -> String {
    let members = local.reader().members();
    let name = |id: &NodeId| match members.members().find(|member| member.id == *id) {
        Some(member) if !member.name.is_empty() => format!("{} ({:x})", member.name, id.0),
        _ => format!("{:x}", id.0),
    };
    ids.iter().map(name).collect::<Vec<_>>().join(", ")
}

/// The problems that have begun and not ended.
#[derive(Default)]
struct Known(BTreeMap<&'static str, Lasting>);

struct Lasting {
    /// When the problem began, by the wall clock.
    since: Duration,
    first_found: Instant,
    last_found: Instant,
    /// The problem counts as over unless a check finds it again by this time.
    ends: Instant,
    last_warning: Option<Warning>,
}

struct Warning {
    at: Instant,
    reason: String,
}

impl Known {
    /// Notes a problem. Returns the wall time of its beginning if a warning is due.
    fn note(&mut self, found: &Found, now: Instant, wall: Duration) -> Option<Duration> {
        let since = wall.saturating_sub(found.waited.unwrap_or_default());
        let new =
            Lasting { since, first_found: now, last_found: now, ends: now, last_warning: None };
        let known = self.0.entry(found.problem).or_insert(new);
        assert!(known.last_found <= now, "the clock went back from {:?}", known.last_found);
        known.last_found = now;
        // A slow disk is only visible during writes, so keep that problem open between them.
        known.ends = if found.waited.is_some() { now + REPEAT_INTERVAL } else { now };

        let is_due = match &known.last_warning {
            None => now - known.first_found >= found.grace,
            Some(last) => last.reason != found.reason || now - last.at >= REPEAT_INTERVAL,
        };
        if !is_due {
            return None;
        }
        known.last_warning = Some(Warning { at: now, reason: found.reason.clone() });
        Some(known.since)
    }

    /// Forgets the problems that have ended. Returns those that had a warning, with their duration.
    fn take_ended(&mut self, now: Instant) -> Vec<(&'static str, Duration)> {
        let mut ended = Vec::new();
        self.0.retain(|problem, known| {
            if known.ends < now && known.last_warning.is_some() {
                ended.push((*problem, known.last_found - known.first_found + INTERVAL));
            }
            known.ends >= now
        });
        ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines of two minutes, with their seconds.
    fn lines(look: impl Fn(u64) -> Option<Found>) -> Vec<String> {
        let mut known = Known::default();
        let mut lines = Vec::new();
        for second in 0..120 {
            let now = Instant(Duration::from_secs(second));
            let since = look(second).and_then(|found| known.note(&found, now, now.0));
            lines.extend(since.map(|since| format!("{second}: since {since:?}")));
            let ended = known.take_ended(now);
            lines.extend(ended.iter().map(|(_, lasted)| format!("{second}: lasted {lasted:?}")));
        }
        lines
    }

    #[test]
    fn a_problem_is_logged_at_its_beginning_at_a_new_reason_now_and_then_and_at_its_end() {
        let look = |second| {
            let reason = match second {
                3..5 | 10..20 => "one",
                20..60 => "another",
                _ => return None,
            };
            Some(Found { reason: reason.into(), grace: Duration::from_secs(2), ..Found::default() })
        };
        assert_eq!(
            lines(look),
            ["12: since 10s", "20: since 10s", "50: since 10s", "60: lasted 50s"]
        );
    }

    #[test]
    fn a_disk_that_is_slow_again_and_again_is_one_problem() {
        let slow = || Found { waited: Some(Duration::from_secs(1)), ..Found::default() };
        let look = |second| [5, 15, 25, 35].contains(&second).then(slow);
        assert_eq!(lines(look), ["5: since 4s", "35: since 4s", "66: lasted 31s"]);
    }

    #[test]
    fn a_sync_that_has_not_returned_is_a_problem() {
        let waits = Waits::default();
        let limit = Duration::from_secs(1);
        let is_slow = |second| slow_disk("", &waits, limit, Instant(limit * second)).is_some();
        waits.during(|| limit * 10, || assert!(!is_slow(11) && is_slow(12)));
        assert!(!is_slow(13));
    }
}
