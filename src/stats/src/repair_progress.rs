//! Describes the repairs that a member does by itself.

use std::time::Duration;

use super::{Notice, Scrape, Stats, units};

/// How long a finished repair or recovery is still reported.
const RECENT: Duration = Duration::from_secs(24 * 3600);

/// An automatic repair of a member's data that is running or blocked.
#[derive(Clone, Debug, PartialEq)]
pub struct Repair {
    /// `rebuild` or `rejoin`.
    pub kind: String,
    /// Why the repair is blocked, or `None` if it is running.
    pub obstacle: Option<String>,
    /// The bytes that have arrived from another member.
    pub received_bytes: f64,
    /// The size of the sending member's store. The store is compressed, so `received_bytes` can
    /// exceed this.
    pub expected_bytes: f64,
}

impl Repair {
    /// Returns the current repair of a member.
    pub fn of(metrics: &Scrape) -> Option<Self> {
        let label = |name| {
            let (value, _) = metrics.by_label("mainstay_repair_info", name).pop_first()?;
            Some(mainstay_types::text::printable(value)).filter(|value| !value.is_empty())
        };
        Some(Self {
            kind: label("kind")?,
            obstacle: label("obstacle"),
            received_bytes: metrics.value("mainstay_repair_received_bytes").unwrap_or(0.0),
            expected_bytes: metrics.value("mainstay_repair_expected_bytes").unwrap_or(0.0),
        })
    }

    /// Returns the seconds since the time in `metric`, if that is recent.
    pub(super) fn seconds_since(metrics: &Scrape, metric: &str, time: Duration) -> Option<f64> {
        let last = metrics.value(metric)?;
        let seconds = (time.as_secs_f64() - last).max(1.0).round();
        (last > 0.0 && seconds < RECENT.as_secs_f64()).then_some(seconds)
    }

    /// Describes the progress, or why there is none.
    pub fn notice(&self, name: &str) -> Notice {
        let kind = &self.kind;
        if let Some(obstacle) = &self.obstacle {
            return Notice::error("REPAIR", format!("The {kind} of {name} waits: {obstacle}"));
        }
        let mut text = format!("{name} repairs itself with a {kind}");
        if self.received_bytes > 0.0 {
            let received = units::bytes(self.received_bytes);
            let expected = units::bytes(self.expected_bytes);
            text += &format!(": {received} received from a store of {expected}");
        }
        Notice::warning("REPAIR", text)
    }
}

impl Stats {
    /// Returns a notice if the member sees a peer with another history.
    pub fn conflict(&self, name: &str) -> Option<Notice> {
        let text = format!("{name} sees another history, and `mainstayctl recover` chooses one");
        self.has_conflict.then(|| Notice::error("SPLIT", text))
    }

    /// Returns a notice if the member keeps files from before a repair for an operator to check.
    pub fn kept(&self, name: &str) -> Option<Notice> {
        let text = format!("{name} keeps old files that may have the only copy of some writes");
        (self.kept_folders > Some(0.0)).then(|| Notice::warning("QUARANTINE", text))
    }

    /// Describes a repair that has ended within the last day. This is informational, not a problem.
    pub fn repaired(&self, name: &str) -> Option<String> {
        if self.repair.is_some() {
            return None;
        }
        let seconds = self.seconds_since_repair?;
        // A rejoin that `recover` has ordered says nothing about the member's disk.
        if self.seconds_since_recovery == Some(seconds) {
            return None;
        }
        Some(format!("{name} was repaired {} ago", units::time(seconds)))
    }

    /// Describes the latest recovery that any of `members` has taken part in within the last day.
    pub fn recovered<'a>(members: impl IntoIterator<Item = &'a Self>) -> Option<String> {
        let ages = members.into_iter().filter_map(|stats| stats.seconds_since_recovery);
        let age = units::time(ages.reduce(f64::min)?);
        Some(format!("The cluster was recovered {age} ago, which may have lost writes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_is_mentioned_for_a_day_and_is_no_repair() {
        let scrape = Scrape::parse(
            "mainstay_repair_last_timestamp_seconds 100\n\
             mainstay_recovery_last_timestamp_seconds 100",
        );
        let at = |now| Stats::between(&scrape, &scrape, Duration::ZERO, Duration::from_secs(now));
        assert!(Stats::recovered([&at(700)]).is_some_and(|text| text.contains("10min ago")));
        assert_eq!(at(700).repaired("m1"), None);
        assert_eq!(Stats::recovered([&at(86_500)]), None);
    }

    #[test]
    fn a_repair_is_mentioned_for_a_day() {
        let repaired = |last: u64, now| {
            let scrape = Scrape::parse(&format!("mainstay_repair_last_timestamp_seconds {last}"));
            let stats = Stats::between(&scrape, &scrape, Duration::ZERO, Duration::from_secs(now));
            assert!(stats.notices("m1").is_empty());
            stats.repaired("m1")
        };
        assert_eq!(repaired(100, 700).as_deref(), Some("m1 was repaired 10min ago"));
        assert_eq!((repaired(0, 700), repaired(100, 86_500)), (None, None));
    }
}
