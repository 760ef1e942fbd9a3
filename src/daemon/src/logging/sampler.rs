//! Thins out equal log lines, so that thousands of them in a second neither fill the disk nor slow
//! down the server.
//!
//! The rule is etcd's. Of the lines with the same message, the first 100 in a second are printed,
//! and then every 100th. Their fields do not matter.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The sampling period, after which the count for a message starts again from zero.
const PERIOD: Duration = Duration::from_secs(1);

/// In each period, the first `LINES` lines of a message are printed, and then one in every `LINES`.
const LINES: u64 = 100;

/// The maximum number of messages that are counted. Messages are constant strings, so there are far
/// fewer.
const MESSAGES_MAX: usize = 4096;

/// Counts the log lines for each message text, to thin out bursts of the same message.
#[derive(Default)]
pub(crate) struct Sampler(Mutex<BTreeMap<String, Count>>);

struct Count {
    since: Duration,
    lines: u64,
}

impl Sampler {
    /// Returns `true` if a line with this message may be printed. `now` is the time since the Unix
    /// epoch.
    pub(crate) fn lets_pass(&self, message: &str, now: Duration) -> bool {
        let mut messages = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(count) = messages.get_mut(message) else {
            if messages.len() >= MESSAGES_MAX {
                messages.clear();
            }
            messages.insert(message.to_owned(), Count { since: now, lines: 1 });
            return true;
        };
        // Start a new period if the old one is over, or if the wall clock has jumped back.
        if now.checked_sub(count.since).is_none_or(|passed| passed >= PERIOD) {
            *count = Count { since: now, lines: 0 };
        }
        count.lines += 1;
        count.lines <= LINES || count.lines % LINES == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_lines_are_thinned_out_after_the_first_hundred_of_a_second() {
        let sampler = Sampler::default();
        let printed = |message: &str, lines: usize, second: u64| {
            let now = Duration::from_secs(second);
            (0..lines).filter(|_| sampler.lets_pass(message, now)).count()
        };
        assert_eq!(printed("a", 100, 10), 100);
        assert_eq!(printed("a", 99, 10), 0);
        assert_eq!(printed("a", 201, 10), 3, "these are the lines 200, 300 and 400");
        assert_eq!(printed("b", 1, 11), 1, "another message has its own count");
        assert_eq!(printed("a", 150, 12), 100, "a new second");
        assert_eq!(printed("a", 150, 5), 100, "the clock went back");
    }
}
