//! Automatic compaction: the leader removes old history without a request from a client.
//!
//! Every member runs this task, but only the leader proposes compactions. Each one is an ordinary
//! compaction that goes through the log. So a member that becomes the leader continues where the
//! last leader stopped.
//!
//! There are two modes, and both follow etcd's schedule:
//! - [`Retention::Period`] keeps the history of a duration. The member records its revision ten
//!   times in that duration, or ten times an hour if the duration is longer. The first compaction
//!   comes after the whole duration. Later ones come at most once an hour. Each one goes to the
//!   oldest recorded revision. A failed compaction is repeated after the next record.
//! - [`Retention::Revisions`] keeps a number of revisions. It compacts every five minutes.

use std::collections::VecDeque;
use std::time::Duration;

use mainstay_command::{Op, Rejection};
use mainstay_errors::ServeError;
use mainstay_raft::Role;
use mainstay_runtime::{Instant, buggify};
use tracing::{info, warn};

use super::Periodic;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Keep the changes of this duration.
    Period(Duration),
    /// Keep this number of revisions.
    Revisions(i64),
}

/// The longest time between two compactions in periodic mode.
const PERIOD_MAX: Duration = Duration::from_secs(3600);

/// The number of times that the revision is recorded between two compactions.
const RECORDS: u32 = 10;

/// The time between two compactions in revision mode.
const REVISIONS_INTERVAL: Duration = Duration::from_secs(300);

/// Compacts for as long as the member runs.
pub async fn run(mut member: Periodic, retention: Retention) {
    let runtime = member.runtime().clone();
    let mut schedule = Schedule::new(retention, runtime.now());
    loop {
        let Some(local) = member.now() else { return };
        schedule.record(local.reader().store().revision().0);
        drop(local);
        let Some(local) = member.after(schedule.interval()).await else { return };
        if local.status().role != Role::Leader {
            continue;
        }
        let current = local.reader().store().revision().0;
        let Some(revision) = schedule.due(runtime.now(), current) else { continue };
        info!(revision, "starting auto compaction");
        match local.propose(Op::Compact { revision, physical: false }).await {
            // This rejection means that a client has already compacted the history.
            Ok(_) | Err(ServeError::Rejected(Rejection::Compacted(_), _)) => {
                info!(revision, "completed auto compaction");
                schedule.done(runtime.now(), revision);
            }
            Err(error) => warn!(revision, %error, "failed auto compaction"),
        }
    }
}

/// Decides when to compact, and at which revision.
struct Schedule {
    retention: Retention,
    /// Samples of the store's revision over the retention period, oldest first. The oldest one is
    /// the target of the next compaction.
    recorded: VecDeque<i64>,
    /// When the last compaction succeeded. Before the first one, this is when the member started.
    last_done: Instant,
    last_revision: Option<i64>,
    /// Whether the first compaction has been attempted. Only that one waits for the full retention
    /// period.
    began: bool,
}

impl Schedule {
    fn new(retention: Retention, now: Instant) -> Self {
        let recorded = VecDeque::new();
        Self { retention, recorded, last_done: now, last_revision: None, began: false }
    }

    /// Returns how often to sample the revision and check whether a compaction is due.
    fn interval(&self) -> Duration {
        match self.retention {
            Retention::Period(period) => period.min(PERIOD_MAX) / RECORDS,
            Retention::Revisions(_) => {
                buggify!("auto_compaction_hurries", Duration::from_secs(1), REVISIONS_INTERVAL)
            }
        }
    }

    /// In periodic mode, samples the current revision, and drops samples older than the retention
    /// period.
    fn record(&mut self, revision: i64) {
        let Retention::Period(period) = self.retention else { return };
        let last = self.recorded.back().copied().unwrap_or_default();
        assert!(last <= revision, "the revision went back from {last} to {revision}");
        let records = period.as_nanos() / self.interval().as_nanos().max(1);
        self.recorded.push_back(revision);
        while self.recorded.len() as u128 > records + 1 {
            self.recorded.pop_front();
        }
    }

    /// Returns the revision to compact at, if it is time for that.
    fn due(&mut self, now: Instant, current: i64) -> Option<i64> {
        let revision = match self.retention {
            Retention::Revisions(kept) => current.saturating_sub(kept),
            Retention::Period(period) => {
                let pause = if self.began { period.min(PERIOD_MAX) } else { period };
                if now - self.last_done < pause {
                    return None;
                }
                *self.recorded.front()?
            }
        };
        if revision <= 0 || self.last_revision == Some(revision) {
            return None;
        }
        assert!(revision <= current, "{revision} would be compacted at {current}");
        self.began = true;
        Some(revision)
    }

    /// Notes a successful compaction.
    fn done(&mut self, now: Instant, revision: i64) {
        self.last_done = now;
        self.last_revision = Some(revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Runs a schedule with one new revision a minute, and returns the minutes and revisions of its
    /// compactions. Those before the minute `failing` fail.
    fn compactions(retention: Retention, minutes: i64, failing: i64) -> Vec<(i64, i64)> {
        let start = Instant::default();
        let mut schedule = Schedule::new(retention, start);
        let mut now = start;
        let mut found = Vec::new();
        let minute = |now: Instant| i64::try_from((now - start).as_secs() / 60).expect("small");
        while minute(now) < minutes {
            schedule.record(minute(now) + 1);
            now += schedule.interval();
            if let Some(revision) = schedule.due(now, minute(now) + 1) {
                found.push((minute(now), revision));
                if minute(now) >= failing {
                    schedule.done(now, revision);
                }
            }
        }
        found
    }

    #[test]
    fn a_short_period_is_compacted_once_a_period() {
        let period = Retention::Period(10 * MINUTE);
        assert_eq!(compactions(period, 40, 0), [(10, 1), (20, 10), (30, 20), (40, 30)]);
    }

    #[test]
    fn a_long_period_is_compacted_every_hour_after_the_first_period() {
        let period = Retention::Period(180 * MINUTE);
        assert_eq!(compactions(period, 300, 0), [(180, 1), (240, 55), (300, 115)]);
    }

    #[test]
    fn a_failed_compaction_is_repeated_after_the_next_record() {
        let period = Retention::Period(10 * MINUTE);
        assert_eq!(compactions(period, 13, 12), [(10, 1), (11, 1), (12, 2)]);
    }

    #[test]
    fn a_number_of_revisions_is_kept() {
        assert_eq!(compactions(Retention::Revisions(7), 20, 0), [(10, 4), (15, 9), (20, 14)]);
    }

    #[test]
    fn nothing_happens_without_new_revisions() {
        let mut schedule = Schedule::new(Retention::Revisions(3), Instant::default());
        let now = Instant::default() + MINUTE;
        assert_eq!(schedule.due(now, 3), None);
        assert_eq!(schedule.due(now, 5), Some(2));
        schedule.done(now, 2);
        assert_eq!(schedule.due(now, 5), None);
    }
}
