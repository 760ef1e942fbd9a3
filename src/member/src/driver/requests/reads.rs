//! Read barriers. A linearizable read waits until this member has applied everything that was
//! committed when the read arrived.
//!
//! All reads that arrive in one turn of the driver share one request to Raft ([`ReadId`]). Raft
//! responds with an index. The reads continue once the machine has applied that index (Ongaro 2014,
//! §6.4).
//!
//! If the leader changes meanwhile, this member asks again, as soon as it knows a leader. etcd
//! returns an error then.
//!
//! Invariants:
//! - A barrier opens only with the response to a request that was sent *after* the barrier was set.
//! - Every waiter gets exactly one response.

use std::collections::BTreeMap;

use mainstay_errors::ServeError;
use mainstay_raft::ReadId;
use mainstay_runtime::Instant;
use mainstay_types::Index;

use super::replies::{self, Replies};

/// The channel that a read waits on.
pub(crate) type Reply = replies::Reply<()>;

struct Waiter {
    reply: Reply,
    deadline: Instant,
}

/// A read whose ReadIndex request has failed.
struct Retry {
    /// The time for the next request.
    at: Instant,
    waiter: Waiter,
}

/// The barriers of one member.
#[derive(Default)]
pub(crate) struct Reads {
    next: u64,
    /// The reads for which no ReadIndex request has been made yet.
    new: Vec<Waiter>,
    /// The reads that wait for the response to their ReadIndex request.
    asked: BTreeMap<ReadId, Vec<Waiter>>,
    /// The reads that wait until their read index is applied.
    confirmed: BTreeMap<Index, Vec<Waiter>>,
    again: Vec<Retry>,
}

impl Reads {
    pub(crate) fn add(&mut self, reply: Reply, deadline: Instant) {
        self.new.push(Waiter { reply, deadline });
    }

    /// Groups the new reads and the due retries into one ReadIndex request, and returns its id.
    /// Returns `None` if there are no such reads.
    pub(crate) fn ask(&mut self, now: Instant) -> Option<ReadId> {
        let due = self.again.extract_if(.., |retry| retry.at <= now);
        self.new.extend(due.map(|retry| retry.waiter));
        if self.new.is_empty() {
            return None;
        }
        let id = self.next_id();
        let mut asking = std::mem::take(&mut self.new);
        if mainstay_runtime::buggify!("reads_share_no_question") {
            self.new = asking.split_off(1);
        }
        let before = self.asked.insert(id, asking);
        assert!(before.is_none(), "two requests have the id {id:?}");
        Some(id)
    }

    /// Returns the id for another request to Raft.
    pub(crate) fn next_id(&mut self) -> ReadId {
        self.next += 1;
        ReadId(self.next)
    }

    /// Handles Raft's response. The reads of this request continue once `index` is applied.
    pub(crate) fn confirm(&mut self, id: ReadId, index: Index) {
        if let Some(waiters) = self.asked.remove(&id) {
            self.confirmed.entry(index).or_default().extend(waiters);
        }
    }

    /// Handles the failure of the ReadIndex request `id`. Its reads are retried at the time
    /// `again`.
    pub(crate) fn failed(&mut self, id: ReadId, again: Instant) {
        let waiters = self.asked.remove(&id).unwrap_or_default();
        self.again.extend(waiters.into_iter().map(|waiter| Retry { at: again, waiter }));
    }

    /// Lets the reads of failed requests ask again now, because there is another leader.
    pub(crate) fn leader_found(&mut self, now: Instant) {
        self.again.iter_mut().for_each(|retry| retry.at = now);
    }

    /// Returns the time of the next request for reads whose request failed.
    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.again.iter().map(|retry| retry.at).min()
    }

    /// Releases the reads whose read index is at most `applied`.
    pub(crate) fn applied(&mut self, applied: Index, replies: &mut Replies) {
        while let Some(first) = self.confirmed.first_entry() {
            if *first.key() > applied {
                break;
            }
            first.remove().into_iter().for_each(|waiter| replies.read(waiter.reply));
        }
    }

    /// Responds to the waiters whose deadline has passed. Returns the number of requests to Raft
    /// that got no response in time.
    pub(crate) fn expire(&mut self, now: Instant) -> usize {
        let mut timed_out = 0;
        for waiters in self.asked.values_mut() {
            let late = waiters.extract_if(.., |waiter| waiter.deadline <= now);
            let rejected = reject(late, &ServeError::Timeout);
            if rejected > 0 {
                timed_out += 1;
            }
        }
        // These reads have their read index, but this member has not applied up to it yet.
        for waiters in self.confirmed.values_mut() {
            let late = waiters.extract_if(.., |waiter| waiter.deadline <= now);
            reject(late, &ServeError::TimeoutNotApplied);
        }
        self.asked.retain(|_, waiters| !waiters.is_empty());
        self.confirmed.retain(|_, waiters| !waiters.is_empty());

        let late = self.again.extract_if(.., |retry| retry.waiter.deadline <= now);
        let rejected = reject(late.map(|retry| retry.waiter), &ServeError::Timeout);
        if rejected > 0 {
            timed_out += 1;
        }
        timed_out
    }

    /// Asserts the invariants. The node knows that the entries up to `applied` are applied.
    pub(crate) fn check(&self, applied: Index) {
        let last = self.asked.last_key_value().map(|(id, _)| id.0);
        assert!(last.is_none_or(|last| last <= self.next), "{last:?} was never asked");
        let open = self.confirmed.keys().next().filter(|index| **index <= applied);
        assert!(open.is_none(), "a read waits for {open:?}, and {applied} is applied");
    }

    /// Responds to all waiters, because the member stops.
    pub(crate) fn stop(&mut self) {
        let all = std::mem::take(self);
        let waiters = all.new.into_iter();
        let waiters = waiters.chain(all.asked.into_values().flatten());
        let waiters = waiters.chain(all.confirmed.into_values().flatten());
        for waiter in waiters.chain(all.again.into_iter().map(|retry| retry.waiter)) {
            waiter.reply.send(Err(ServeError::Stopped));
        }
    }
}

/// Responds to waiters with an error. Returns their number.
fn reject(waiters: impl Iterator<Item = Waiter>, error: &ServeError) -> usize {
    let mut count = 0;
    for waiter in waiters {
        waiter.reply.send(Err(error.clone()));
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant(Duration::from_secs(seconds))
    }

    fn applied(reads: &mut Reads, index: u64) {
        let mut replies = Replies::on_the_spot();
        reads.applied(Index(index), &mut replies);
        replies.give_here();
    }

    fn add(reads: &mut Reads) -> oneshot::Receiver<Result<(), ServeError>> {
        let (reply, result) = oneshot::channel();
        reads.add(reply.into(), at(7));
        result
    }

    #[test]
    fn a_barrier_set_after_a_request_is_not_opened_by_its_response() {
        let mut reads = Reads::default();
        let mut early = add(&mut reads);
        let first = reads.ask(at(0)).expect("somebody waits");
        let mut late = add(&mut reads);
        reads.confirm(first, Index(5));
        applied(&mut reads, 4);
        assert!(early.try_recv().is_err(), "index 5 is not applied");
        applied(&mut reads, 5);
        assert_eq!(early.try_recv(), Ok(Ok(())));
        assert!(late.try_recv().is_err(), "its question was not asked yet");
        let second = reads.ask(at(0)).expect("somebody waits");
        assert!(second > first);
        reads.confirm(second, Index(5));
        applied(&mut reads, 5);
        assert_eq!(late.try_recv(), Ok(Ok(())));
    }

    #[test]
    fn a_failed_question_is_asked_again_until_the_deadline() {
        let mut reads = Reads::default();
        let mut result = add(&mut reads);
        let first = reads.ask(at(0)).expect("somebody waits");
        reads.failed(first, at(1));
        assert_eq!(reads.ask(at(0)), None, "not before its time");
        let second = reads.ask(at(1)).expect("its time has come");
        reads.failed(second, at(2));
        assert_eq!(reads.expire(at(7)), 1);
        assert_eq!(result.try_recv(), Ok(Err(ServeError::Timeout)));
        assert_eq!(reads.ask(at(8)), None);
    }

    #[test]
    fn a_read_that_lost_its_leader_asks_the_next_one_at_once() {
        let mut reads = Reads::default();
        let mut result = add(&mut reads);
        let first = reads.ask(at(0)).expect("somebody waits");
        reads.failed(first, at(5));
        assert_eq!(reads.wake_at(), Some(at(5)));
        reads.leader_found(at(1));
        assert_eq!(reads.wake_at(), Some(at(1)));
        let second = reads.ask(at(1)).expect("there is a leader");
        reads.confirm(second, Index(5));
        applied(&mut reads, 5);
        assert_eq!(result.try_recv(), Ok(Ok(())));
    }

    #[test]
    fn a_barrier_that_waits_for_entries_until_its_deadline_says_so() {
        let mut reads = Reads::default();
        let mut slow = add(&mut reads);
        let first = reads.ask(at(0)).expect("somebody waits");
        let mut unheard = add(&mut reads);
        reads.ask(at(0)).expect("somebody waits");
        reads.confirm(first, Index(5));
        assert_eq!(reads.expire(at(7)), 1, "only the second request got no response");
        assert_eq!(slow.try_recv(), Ok(Err(ServeError::TimeoutNotApplied)));
        assert_eq!(unheard.try_recv(), Ok(Err(ServeError::Timeout)));
    }
}
