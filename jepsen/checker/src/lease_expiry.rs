//! Finds leases that outlive their TTL, from the leaders' responses about them.
//!
//! | checker | rule |
//! |---|---|
//! | `lease-late` | no leader renews a lease that should have ended, or says that it has more time left than it can have |
//!
//! A lease ends its TTL after its last renewal. A change of leaders may add to that, because the
//! new leader knows only what the log holds of the lease (`src/store/src/lease/mod.rs` of the
//! server states the bounds):
//! - The end of a lease is in the log when half its TTL has passed without a renewal. Before that,
//!   a new leader grants the whole TTL again.
//! - From then on, a new leader adds the time in which nobody led, and at most an eighth of the TTL
//!   (or a second).
//!
//! So the checker must know when there certainly was a leader. It infers that from the terms in the
//! headers of acknowledged writes ([`LeaderInterval`]). All other time counts as leaderless. So
//! uncertainty only extends the time that a lease may live.
//!
//! Left out: when the keys of an expired lease go. A leader that cannot commit anything cannot end
//! a lease either.

use std::collections::BTreeMap;

use crate::op::Operation;
use crate::ops::Ops;

const MILLISECOND: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MILLISECOND;

/// How long a leader may wait between two looks at its leases, and something for clocks that
/// differ.
const POLL: u64 = 60 * MILLISECOND;

/// An interval in which one member certainly was the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LeaderInterval {
    /// From here on, its clock for leases runs.
    from: u64,
    /// Everything that it had to log by then is in the log of every later leader.
    to: u64,
}

/// What is known of leaders in a history.
pub(crate) struct LeaderIntervals {
    all: Vec<LeaderInterval>,
    /// By how much clocks may differ in rate, in millionths.
    drift: u64,
}

/// An acknowledged write: when it was asked for, and when its response came.
#[derive(Clone, Copy)]
struct Write {
    call: u64,
    ret: u64,
    member: u64,
}

impl LeaderIntervals {
    /// Finds out who led when.
    pub(crate) fn find(ops: &Ops<'_>, drift: u64) -> Self {
        // When each member was first seen in a term.
        let mut seen: BTreeMap<(u64, u64), u64> = BTreeMap::new();
        let mut terms: BTreeMap<u64, Vec<Write>> = BTreeMap::new();
        for op in &ops.all {
            let Some(header) = op.reply().map(|reply| reply.header()) else { continue };
            let (term, member) = (header.term, header.member);
            let first = seen.entry((term, member)).or_insert(u64::MAX);
            *first = (*first).min(op.ret_time);
            if term > 0 && matches!(op.operation, Operation::Put(_) | Operation::LeaseGrant(_)) {
                let write = Write { call: op.call_time, ret: op.ret_time, member };
                terms.entry(term).or_default().push(write);
            }
        }
        let interval = |(term, writes): (u64, Vec<Write>)| {
            // A member that is in this term takes new entries from no earlier leader. So there was
            // a leader when such a member acknowledged a write that came after.
            let heard = |write: &&Write| seen[&(term, write.member)] < write.call;
            let elected = writes.iter().filter(heard).map(|write| write.ret).min()?;
            LeaderInterval::of(writes.into_iter().filter(|write| write.call > elected).collect())
        };
        LeaderIntervals { all: terms.into_iter().filter_map(interval).collect(), drift }
    }

    /// Returns how long a time by a leader's clock may really last.
    fn slow(&self, time: u64) -> u64 {
        // A little more than the drift, because a slow clock is the divisor.
        time.saturating_add((time / 1_000_000).saturating_mul(self.drift * 11 / 10))
    }

    /// Returns how short a time by a leader's clock may really be.
    pub(crate) fn fast(&self, time: u64) -> u64 {
        time - (time / 1_000_000).saturating_mul(self.drift).min(time)
    }

    /// Returns the last moment at which a lease may end whose last renewal was acknowledged at
    /// `renewed`, as far as a leader can know until `now`.
    pub(crate) fn latest_end(&self, renewed: u64, ttl: u64, now: u64) -> u64 {
        let step = (ttl / 32).clamp(SECOND / 10, 10 * SECOND);
        let written_after = self.slow((ttl / 2).min(60 * SECOND) + step) + POLL;
        let lag = self.slow((ttl / 8).clamp(SECOND, 30 * SECOND)) + POLL;
        let (mut end, mut since, mut written) = (renewed + self.slow(ttl), renewed, false);
        let lefts = std::iter::once(0).chain(self.all.iter().map(|interval| interval.to));
        let nexts = self.all.iter().map(|interval| interval.from).chain([u64::MAX]);
        for (left, next) in lefts.zip(nexts) {
            if next <= renewed {
                continue;
            }
            if left >= now {
                break;
            }
            // In this time leaders may have changed, more than once.
            let next = next.min(now).max(since);
            written |= left >= since.saturating_add(written_after);
            let anew = next + self.slow(ttl);
            end = if written { anew.min(end + (next - left) + lag) } else { anew };
            since = next;
        }
        renewed + self.slow(end - renewed)
    }
}

impl LeaderInterval {
    /// Returns the interval that the writes of one leader prove. `None` if it is too short.
    fn of(writes: Vec<Write>) -> Option<Self> {
        // A leader that takes the second write has applied the first one, and with it the beginning
        // of its term.
        let first = writes.iter().map(|write| write.ret).min()?;
        let from = writes.iter().filter(|write| write.call > first).map(|write| write.ret).min()?;
        // What was due before the last write but two is proposed at the latest with the last but
        // one. So it stands before the last one, which is committed.
        let last = writes.iter().map(|write| write.call).max()?;
        let but_one =
            writes.iter().filter(|write| write.ret < last).map(|write| write.call).max()?;
        let due = writes.iter().map(|write| write.ret).filter(|ret| ret + POLL < but_one).max()?;
        (due > from).then_some(LeaderInterval { from, to: due })
    }
}

#[cfg(test)]
mod tests {
    use super::SECOND;
    use crate::op::{LeaseTimeToLive, Operation, Reply};
    use crate::tests::history_builder::{HistoryBuilder, grant, keep_alive};

    /// Writes ten times a second in a term, for a while.
    fn lead(s: &mut HistoryBuilder, term: u64, seconds: u64) {
        for _ in 0..seconds * 10 {
            s.wait(SECOND / 10);
            let response = s.put(1, "k", "v");
            s.edit(response, |reply| {
                reply.header_mut().term = term;
                reply.header_mut().member = 1;
            });
        }
    }

    fn left(s: &mut HistoryBuilder, seconds: i64) {
        let asked = s.run(2, Operation::LeaseTimeToLive(LeaseTimeToLive { id: 7, keys: false }));
        s.edit(asked, |reply| {
            if let Reply::LeaseTimeToLive(reply) = reply {
                reply.ttl = seconds;
            }
        });
    }

    fn granted() -> HistoryBuilder {
        let mut s = HistoryBuilder::new();
        s.options.lease_late = Some(0);
        lead(&mut s, 1, 1);
        s.run(1, grant(7, 16));
        s
    }

    #[test]
    fn a_new_leader_that_grants_the_whole_ttl_again_is_found() {
        let tell = |seconds| {
            let mut s = granted();
            lead(&mut s, 1, 12);
            s.wait(SECOND);
            lead(&mut s, 2, 1);
            left(&mut s, seconds);
            s
        };
        tell(4).assert_right();
        tell(15).assert_only("lease-late");
    }

    #[test]
    fn a_lease_that_was_renewed_of_late_may_get_its_whole_ttl_again() {
        let mut s = granted();
        lead(&mut s, 1, 6);
        s.wait(SECOND);
        lead(&mut s, 2, 1);
        left(&mut s, 15);
        s.assert_right();
    }

    #[test]
    fn a_renewal_after_the_end_is_found_unless_another_may_have_come_between() {
        let tell = |lost: bool| {
            let mut s = granted();
            lead(&mut s, 1, 10);
            if lost {
                s.lose(2, keep_alive(7), true);
            }
            lead(&mut s, 1, 10);
            s.run(1, keep_alive(7));
            lead(&mut s, 1, 1);
            s
        };
        tell(true).assert_right();
        tell(false).assert_only("lease-late");
    }

    #[test]
    fn time_without_a_known_leader_counts_for_the_lease() {
        let mut s = granted();
        lead(&mut s, 1, 12);
        s.wait(10 * SECOND);
        lead(&mut s, 2, 1);
        left(&mut s, 4);
        s.assert_right();
    }
}
