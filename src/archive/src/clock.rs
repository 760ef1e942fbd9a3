//! Maps wall-clock times to segments of the log, allowing for archivers with wrong clocks.
//!
//! The log is divided into *spans*: stretches in which the clock did not jump. A time can be
//! restored if it falls into exactly one span. A wrong clock therefore only prevents restores to
//! the false times that it reported, and to the real times during which it was wrong.

use std::ops::Range;

use crate::format::{Base, Position, Span};
use crate::{Error, TOLERANCE_MS, date};

/// If archiving pauses for longer than this, a new span begins, because the pause cannot be
/// distinguished from a forward jump of the clock.
const PAUSE_MAX_MS: u64 = 60_000;

const SPANS_MAX: usize = 32;

impl Position {
    /// Notes that archiving resumes at `now_ms`. If the clock went back or a long pause has passed,
    /// the next segment starts a new span (a stretch of the log without clock jumps).
    pub(crate) fn set_clock(&mut self, now_ms: u64) {
        let last = self.spans.last().map(|span| span.last_ms);
        if last.is_some_and(|last| (last..last + PAUSE_MAX_MS).contains(&(now_ms + TOLERANCE_MS))) {
            return;
        }
        // If the clock went back, `users_ms` may be in the future. Cap it, or the last check of
        // users and roles would look more recent than it is.
        self.users_ms = self.users_ms.min(now_ms);
        if now_ms < self.complete_ms {
            tracing::warn!(
                from = date(self.complete_ms),
                to = date(now_ms),
                "the clock went back; a time that it shows twice can only be restored by revision"
            );
            self.complete_ms = 0;
        }
        self.spans.push(Span {
            first_sequence: self.sequence + 1,
            first_ms: now_ms,
            last_ms: now_ms,
        });
        if self.spans.len() > SPANS_MAX {
            self.remove_one_span();
        }
    }

    /// Merges the two adjacent spans with the shortest pause between them. If the clock went back
    /// between every pair, drops the oldest span instead.
    fn remove_one_span(&mut self) {
        let pause_before =
            |at: usize| self.spans[at].first_ms.checked_sub(self.spans[at - 1].last_ms);
        let after_shortest_pause = (1..self.spans.len())
            .filter(|at| pause_before(*at).is_some())
            .min_by_key(|at| pause_before(*at));
        if let Some(at) = after_shortest_pause {
            let merged = self.spans.remove(at);
            self.spans[at - 1].last_ms = merged.last_ms;
        } else {
            self.spans.remove(0);
        }
    }

    /// Returns the number of the first segment since the clock last jumped or archiving paused.
    pub(crate) fn span_start(&self) -> u64 {
        self.spans.last().map_or(0, |span| span.first_sequence)
    }

    /// Returns the latest time that `base` and the log up to this position can restore. The base's
    /// own timestamp is ignored if the clock has jumped or archiving has paused since.
    pub(crate) fn reached_ms(&self, base: &Base) -> u64 {
        let is_comparable = base.after.sequence >= self.span_start();
        if is_comparable { self.complete_ms.max(base.time_ms) } else { self.complete_ms }
    }

    /// Returns the segment numbers of the clock span that contains `time_ms`. A time after the end
    /// of the log maps to the last span. Fails if the time is not covered, or is ambiguous.
    pub(crate) fn span_of(&self, time_ms: u64) -> Result<Range<u64>, Error> {
        let spans = &self.spans;
        let refuse =
            |reason: &str| Err(Error::RestorePoint(format!("{reason}. Choose a revision instead")));
        let has_time = |at: &usize| {
            (spans[*at].first_ms..=spans[*at].last_ms + TOLERANCE_MS).contains(&time_ms)
        };
        let matching: Vec<usize> = (0..spans.len()).filter(has_time).collect();
        let at = match matching[..] {
            [at] => at,
            [] if spans.last().is_none_or(|last| last.last_ms < time_ms) => {
                return Ok(self.span_start()..u64::MAX);
            }
            [] => return refuse("no archiver saw the cluster at that time"),
            _ => return refuse("an archiver's clock went back, and has shown that time twice"),
        };
        let span = spans[at];
        let next = spans.get(at + 1);
        // If the neighbouring spans are in order but the time is not between them, this span's
        // clock was wrong.
        if let Some((before, after)) = spans[..at].last().zip(next)
            && before.last_ms <= after.first_ms
            && !(before.last_ms..=after.first_ms).contains(&time_ms)
        {
            return refuse("only a wrong clock has shown that time");
        }
        Ok(span.first_sequence..next.map_or(u64::MAX, |next| next.first_sequence))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;

    /// Returns the end of a log with ten segments for each period.
    fn log(periods: impl IntoIterator<Item = (u64, u64)>) -> Position {
        let mut end = Position::default();
        for (first_ms, last_ms) in periods {
            end.set_clock(first_ms);
            end.spans.last_mut().expect("a span").last_ms = last_ms;
            end.sequence += 10;
            end.complete_ms = last_ms;
        }
        end
    }

    #[test]
    fn a_short_jump_costs_only_the_times_that_the_wrong_clock_has_shown() {
        for wrong in [400 * DAY, DAY] {
            let end =
                log([(10 * DAY, 20 * DAY), (wrong, wrong + 2000), (20 * DAY + 3000, 30 * DAY)]);
            assert_eq!(end.span_of(15 * DAY).ok(), Some(1..11));
            assert_eq!(end.span_of(25 * DAY).ok(), Some(21..u64::MAX));
            assert_eq!(end.span_of(20 * DAY + 2000).ok(), None);
            assert_eq!(end.span_of(wrong + 1000).ok(), None);
        }
    }

    #[test]
    fn a_time_that_was_shown_twice_is_rejected() {
        let end = log([(10 * DAY, 20 * DAY), (19 * DAY, 30 * DAY)]);
        assert_eq!([18, 19, 21].map(|day| end.span_of(day * DAY).is_ok()), [true, false, true]);
    }

    #[test]
    fn a_wrong_clock_does_not_vouch_for_the_users_of_the_future() {
        let mut end = Position { users_ms: 400 * DAY, ..log([(400 * DAY, 400 * DAY)]) };
        end.set_clock(DAY);
        assert_eq!(end.users_ms, DAY);
    }

    #[test]
    fn many_pauses_do_not_bring_a_wrong_clock_back() {
        let pauses = (1..100).map(|day| (day * DAY, day * DAY + DAY / 2));
        let end = log([(0, 1000), (400 * DAY, 400 * DAY)].into_iter().chain(pauses));
        assert_eq!(end.spans.len(), SPANS_MAX);
        assert!((1..100).all(|day| end.span_of(day * DAY + 5000).is_ok()));
    }
}
