//! Computes the latest time at which a lease may expire, for the `lease-late` check: no leader may
//! renew a lease after that time, or report a remaining TTL that reaches beyond it.
//!
//! Under a stable leader, a lease expires one TTL after its last renewal. A leader change can
//! extend that, because the new leader only knows what is in the log. The docs of the server's
//! `lease` module give the bounds:
//! - A lease's deadline is checkpointed to the log once half of its TTL (at most a minute) has
//!   passed without a renewal. Until then, a new leader gives it the full TTL again.
//! - After the checkpoint, a leader change adds the time without a leader, plus up to an eighth of
//!   the TTL (clamped to between 1 and 30 seconds).
//!
//! We therefore need to know when there definitely was a leader, which we infer from the terms in
//! the headers of acknowledged writes ([`LeaderInterval`]). All other time is treated as
//! leaderless, so missing information can only make the bound more lenient.
//!
//! We don't check how soon an expired lease's keys are deleted, because that takes a commit, and
//! the leader may have lost its quorum.

use std::collections::BTreeMap;

use crate::op::Operation;
use crate::ops::Ops;

const MILLISECOND: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MILLISECOND;

/// The longest that a leader waits between two polls of its leases, plus a margin for clock drift.
const POLL: u64 = 60 * MILLISECOND;

/// A period during which one member was definitely the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LeaderInterval {
    /// The leader's lease clock was running by this time.
    from: u64,
    /// Any checkpoint that was due by this time was committed, so every later leader has it.
    to: u64,
}

/// The known periods of leadership, at most one per term, in order.
pub(crate) struct LeaderIntervals {
    all: Vec<LeaderInterval>,
    /// The maximum clock drift, in parts per million.
    drift: u64,
}

/// An acknowledged write, with the times of its invocation and its reply.
#[derive(Clone, Copy)]
struct Write {
    call: u64,
    ret: u64,
    member: u64,
}

impl LeaderIntervals {
    /// Infers the intervals from the acknowledged puts and lease grants of each term.
    pub(crate) fn find(ops: &Ops<'_>, drift: u64) -> Self {
        // For each `(term, member)`, the time of the member's first reply in that term.
        let mut seen: BTreeMap<(u64, u64), u64> = BTreeMap::new();
        let mut terms: BTreeMap<u64, Vec<Write>> = BTreeMap::new();
        for op in &ops.all {
            let Some(header) = op.reply().map(|reply| reply.header()) else { continue };
            let term = header.term;
            let member = header.member;
            let first = seen.entry((term, member)).or_insert(u64::MAX);
            *first = (*first).min(op.ret_time);
            if term > 0 && matches!(op.operation, Operation::Put(_) | Operation::LeaseGrant(_)) {
                let write = Write { call: op.call_time, ret: op.ret_time, member };
                terms.entry(term).or_default().push(write);
            }
        }
        let interval = |(term, writes): (u64, Vec<Write>)| {
            // A member that has reached this term accepts no entries from earlier leaders. If it
            // then receives a write and acknowledges it, this term's leader must have been elected.
            let heard = |write: &&Write| seen[&(term, write.member)] < write.call;
            let elected = writes.iter().filter(heard).map(|write| write.ret).min()?;
            LeaderInterval::of(writes.into_iter().filter(|write| write.call > elected).collect())
        };
        LeaderIntervals { all: terms.into_iter().filter_map(interval).collect(), drift }
    }

    /// Returns the most real time that can pass while a leader's clock advances by `time`.
    fn longest_real_time(&self, time: u64) -> u64 {
        // The exact factor is 1 / (1 − drift), slightly more than 1 + drift, hence the extra 10 %.
        time.saturating_add((time / 1_000_000).saturating_mul(self.drift * 11 / 10))
    }

    /// Returns the least real time that can pass while a leader's clock advances by `time`.
    pub(crate) fn shortest_real_time(&self, time: u64) -> u64 {
        time - (time / 1_000_000).saturating_mul(self.drift).min(time)
    }

    /// Returns the latest time at which a lease may expire if its last renewal was acknowledged at
    /// `renewed`, allowing for every leader change that may have happened up to `now`.
    pub(crate) fn latest_end(&self, renewed: u64, ttl: u64, now: u64) -> u64 {
        let step = (ttl / 32).clamp(SECOND / 10, 10 * SECOND);
        let checkpoint_after = self.longest_real_time((ttl / 2).min(60 * SECOND) + step) + POLL;
        let lag = self.longest_real_time((ttl / 8).clamp(SECOND, 30 * SECOND)) + POLL;
        let mut end = renewed + self.longest_real_time(ttl);
        let mut since = renewed;
        let mut checkpointed = false;
        let lefts = std::iter::once(0).chain(self.all.iter().map(|interval| interval.to));
        let nexts = self.all.iter().map(|interval| interval.from).chain([u64::MAX]);
        for (left, next) in lefts.zip(nexts) {
            if next <= renewed {
                continue;
            }
            if left >= now {
                break;
            }
            // Between `left` and `next` no leader is known, so there may have been any number of
            // leader changes.
            let next = next.min(now).max(since);
            checkpointed |= left >= since.saturating_add(checkpoint_after);
            let full_ttl = next + self.longest_real_time(ttl);
            end = if checkpointed { full_ttl.min(end + (next - left) + lag) } else { full_ttl };
            since = next;
        }
        renewed + self.longest_real_time(end - renewed)
    }
}

impl LeaderInterval {
    /// Returns the interval proven by `writes`, which all went through the same leader, or `None`
    /// if they are too few or too close together.
    fn of(writes: Vec<Write>) -> Option<Self> {
        // By the time the leader completes a write that was invoked after another one returned, it
        // has applied that earlier write, and hence the first entry of its term.
        let first = writes.iter().map(|write| write.ret).min()?;
        let from = writes.iter().filter(|write| write.call > first).map(|write| write.ret).min()?;
        // Take three consecutive writes A, B and C, with B invoked more than `POLL` after A
        // returned. A checkpoint that was due when A returned is proposed no later than B, so it
        // precedes C in the log, and C was committed.
        let last = writes.iter().map(|write| write.call).max()?;
        let second_last =
            writes.iter().filter(|write| write.ret < last).map(|write| write.call).max()?;
        let due =
            writes.iter().map(|write| write.ret).filter(|ret| ret + POLL < second_last).max()?;
        (due > from).then_some(LeaderInterval { from, to: due })
    }
}

#[cfg(test)]
mod tests {
    use super::SECOND;
    use crate::op::{LeaseTimeToLive, Operation, Reply};
    use crate::tests::history_builder::{HistoryBuilder, grant, keep_alive};

    /// Simulates a leader in `term` by adding ten acknowledged puts per second.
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
        let history = |seconds| {
            let mut s = granted();
            lead(&mut s, 1, 12);
            s.wait(SECOND);
            lead(&mut s, 2, 1);
            left(&mut s, seconds);
            s
        };
        history(4).assert_valid();
        history(15).assert_only("lease-late");
    }

    #[test]
    fn a_lease_that_was_renewed_of_late_may_get_its_whole_ttl_again() {
        let mut s = granted();
        lead(&mut s, 1, 6);
        s.wait(SECOND);
        lead(&mut s, 2, 1);
        left(&mut s, 15);
        s.assert_valid();
    }

    #[test]
    fn a_renewal_after_the_end_is_found_unless_another_may_have_come_between() {
        let history = |lost: bool| {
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
        history(true).assert_valid();
        history(false).assert_only("lease-late");
    }

    #[test]
    fn time_without_a_known_leader_counts_for_the_lease() {
        let mut s = granted();
        lead(&mut s, 1, 12);
        s.wait(10 * SECOND);
        lead(&mut s, 2, 1);
        left(&mut s, 4);
        s.assert_valid();
    }
}
