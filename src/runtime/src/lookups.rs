//! Shares and briefly caches DNS lookups, so that a caller that has timed out gets the answer when
//! it retries.
//!
//! If the first name server is down, each answer takes five seconds, which is also the time limit
//! of many callers. If each attempt began a new lookup, none would ever succeed. So a lookup always
//! runs to its end, callers share it, and its answer is kept for a multiple of the time that it
//! took. The answers of a healthy name server are forgotten within milliseconds.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use ::tokio::sync::oneshot;

use super::Instant;

/// An answer is kept for this many times as long as its lookup took.
const KEEP_FACTOR: u32 = 6;

/// The longest time that an answer is cached. It is short because DNS answers decide which peers
/// may connect.
const KEEP_MAX: Duration = Duration::from_secs(60);

/// The running lookups of one kind, and their recent answers. Failures are not kept.
pub(super) struct Lookups<T>(BTreeMap<String, Lookup<T>>);

type Reply<T> = oneshot::Sender<io::Result<Vec<T>>>;

enum Lookup<T> {
    Running { since: Instant, callers: Vec<Reply<T>> },
    Answered { until: Instant, answer: Vec<T> },
}

impl<T> Default for Lookups<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Clone> Lookups<T> {
    /// Arranges for `reply` to get the answer for `name`, from the cache or from a running lookup.
    /// Returns `true` if there is neither. The caller must then run the lookup, and pass its result
    /// to [`Lookups::finish`].
    pub(super) fn join(&mut self, name: &str, reply: Reply<T>, now: Instant) -> bool {
        self.0.retain(|_, it| !matches!(it, Lookup::Answered { until, .. } if *until <= now));
        match self.0.get_mut(name) {
            Some(Lookup::Answered { answer, .. }) => drop(reply.send(Ok(answer.clone()))),
            Some(Lookup::Running { callers, .. }) => {
                callers.retain(|caller| !caller.is_closed());
                callers.push(reply);
            }
            None => {
                self.0.insert(name.into(), Lookup::Running { since: now, callers: vec![reply] });
                return true;
            }
        }
        false
    }

    /// Sends the result of a lookup to everyone who waits for it, and caches a successful answer.
    pub(super) fn finish(&mut self, name: String, result: io::Result<Vec<T>>, now: Instant) {
        let Some(Lookup::Running { since, callers }) = self.0.remove(&name) else {
            unreachable!("the lookup of {name} has ended, and it did not begin");
        };
        for caller in callers {
            let copy = result.as_ref().map_err(|it| io::Error::new(it.kind(), it.to_string()));
            drop(caller.send(copy.cloned()));
        }
        if let Ok(answer) = result {
            let until = now + ((now - since) * KEEP_FACTOR).min(KEEP_MAX);
            self.0.insert(name, Lookup::Answered { until, answer });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant(Duration::from_millis(millis))
    }

    #[test]
    fn a_slow_lookup_serves_later_attempts() {
        let mut lookups = Lookups::default();
        assert!(lookups.join("a", oneshot::channel().0, at(0)));
        let (early, first) = oneshot::channel();
        let (late, second) = oneshot::channel();
        assert!(!lookups.join("a", early, at(4000)));
        lookups.finish("a".into(), Ok(vec![7]), at(5000));
        assert!(!lookups.join("a", late, at(20_000)));
        for mut answer in [first, second] {
            assert_eq!(answer.try_recv().expect("it has ended").ok(), Some(vec![7]));
        }
        assert!(lookups.join("a", oneshot::channel().0, at(35_000)));
    }

    #[test]
    fn a_fast_or_failed_lookup_is_repeated() {
        for (result, took) in [(Ok(vec![7]), 1), (Err(io::ErrorKind::NotFound.into()), 5000)] {
            let mut lookups = Lookups::default();
            assert!(lookups.join("a", oneshot::channel().0, at(0)));
            lookups.finish("a".into(), result, at(took));
            assert!(lookups.join("a", oneshot::channel().0, at(took + 10)));
        }
    }
}
