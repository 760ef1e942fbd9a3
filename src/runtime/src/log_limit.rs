//! Rate-limits the log lines about persistent problems.
//!
//! A member notices many problems again and again: a peer that does not respond, a peer that it
//! rejects, or a client without TLS. [`LogLimit`] lets the first line about each problem through,
//! and then one line per interval. A client may cause many different problems. So the number of
//! lines per interval has a limit too, and each line tells how many were left out before it.
//!
//! Each line also tells since when the problem exists. A problem has ended if nobody reports it for
//! a whole interval.
//!
//! Two reasons that differ only in numbers are the same problem, because some reasons contain the
//! time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::timestamp;

use super::{Instant, Runtime};

/// The maximum number of lines per interval, for all problems together.
const LINES_MAX: usize = 20;

/// Rate-limits log lines to one per problem and interval, with a cap for all problems together.
/// Clones share the limit.
#[derive(Clone)]
pub struct LogLimit {
    /// Returns the monotonic time and the wall time.
    clock: Arc<dyn Fn() -> (Instant, Duration) + Send + Sync>,
    interval: Duration,
    recent: Arc<Mutex<Recent>>,
}

#[derive(Default)]
struct Recent {
    /// The problems that still exist and were logged during the last two intervals.
    problems: BTreeMap<String, Problem>,
    /// The number of lines that were suppressed since the last line was written.
    left_out: u64,
}

struct Problem {
    /// The wall time of the first report.
    since: Duration,
    reported: Instant,
    logged: Instant,
}

impl LogLimit {
    /// Makes a limit that allows one line about a problem per `interval`.
    pub fn new(runtime: &Runtime, interval: Duration) -> Self {
        let runtime = runtime.clone();
        let clock = Arc::new(move || (runtime.now(), runtime.wall()));
        Self { clock, interval, recent: Arc::default() }
    }

    /// Calls `write` unless the rate limit suppresses the line. A problem is identified by `who`,
    /// such as a peer or client, and by the reason `why`.
    ///
    /// `write` gets the timestamp of the problem's beginning. It also gets the number of lines that
    /// were left out since the last one, or `None` if there were none.
    pub fn log(&self, who: &str, why: &str, write: impl FnOnce(&str, Option<u64>)) {
        let why: String = why.chars().filter(|c| !c.is_ascii_digit()).collect();
        let key = format!("{who} {why}");
        let (now, wall) = (self.clock)();
        let is_recent = |at| now.saturating_since(at) < self.interval;
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.problems.retain(|_, problem| {
            is_recent(problem.reported) && is_recent(problem.logged + self.interval)
        });
        let lines = recent.problems.values().filter(|problem| is_recent(problem.logged)).count();
        let mut since = wall;
        let mut is_logged = false;
        if let Some(known) = recent.problems.get_mut(&key) {
            known.reported = now;
            since = known.since;
            is_logged = is_recent(known.logged);
        }
        if is_logged || lines >= LINES_MAX {
            recent.left_out += 1;
            return;
        }
        recent.problems.insert(key, Problem { since, reported: now, logged: now });
        let left_out = std::mem::take(&mut recent.left_out);
        drop(recent);
        write(&timestamp(since), (left_out > 0).then_some(left_out));
    }

    /// Forgets all problems, so that the next report of each one is logged at once.
    pub fn clear(&self) {
        *self.recent.lock().unwrap_or_else(PoisonError::into_inner) = Recent::default();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// Returns a limit of one line per minute, and its clock in seconds.
    fn limit() -> (LogLimit, Arc<AtomicU64>) {
        let seconds = Arc::new(AtomicU64::new(0));
        let clock = seconds.clone();
        let clock = move || {
            let now = Duration::from_secs(clock.load(Ordering::Relaxed));
            (Instant(now), now)
        };
        let interval = Duration::from_secs(60);
        (LogLimit { clock: Arc::new(clock), interval, recent: Arc::default() }, seconds)
    }

    /// Returns the number of lines before this one that were left out, or `None` if this one is
    /// left out too.
    fn log(limit: &LogLimit, who: &str, why: &str) -> Option<u64> {
        let mut written = None;
        limit.log(who, why, |_, left_out| written = Some(left_out.unwrap_or(0)));
        written
    }

    #[test]
    fn each_problem_is_logged_at_once_and_then_once_per_interval() {
        let (limit, seconds) = limit();
        assert_eq!(log(&limit, "10.0.0.1", "refused"), Some(0));
        assert_eq!(log(&limit, "10.0.0.1", "refused"), None);
        assert_eq!(log(&limit, "10.0.0.2", "refused"), Some(1));
        assert_eq!(log(&limit, "10.0.0.1", "expired 17 s ago"), Some(0));
        assert_eq!(log(&limit, "10.0.0.1", "expired 18 s ago"), None);
        seconds.store(59, Ordering::Relaxed);
        assert_eq!(log(&limit, "10.0.0.1", "refused"), None);
        seconds.store(60, Ordering::Relaxed);
        assert_eq!(log(&limit, "10.0.0.1", "refused"), Some(2));
        assert_eq!(log(&limit, "10.0.0.1", "refused"), None);
    }

    #[test]
    fn a_line_names_the_beginning_of_a_problem_until_the_problem_ends() {
        let (limit, seconds) = limit();
        let mut lines = Vec::new();
        let mut report = |at| {
            seconds.store(at, Ordering::Relaxed);
            limit.log("peer", "refused", |since, _| lines.push(format!("{at} {}", &since[14..19])));
        };
        [5, 40, 70, 120, 170, 300].into_iter().for_each(&mut report);
        limit.clear();
        report(301);
        assert_eq!(lines, ["5 00:05", "70 00:05", "170 00:05", "300 05:00", "301 05:01"]);
    }

    #[test]
    fn many_different_problems_do_not_fill_the_log() {
        let (limit, seconds) = limit();
        let flood = || (0..1000).filter_map(|i| log(&limit, &i.to_string(), "refused")).count();
        assert_eq!(flood(), LINES_MAX);
        seconds.store(60, Ordering::Relaxed);
        assert_eq!(log(&limit, "one more", "refused"), Some(980));
        assert_eq!(flood(), LINES_MAX - 1);
    }
}
