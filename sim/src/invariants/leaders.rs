//! Election safety (Ongaro's thesis, figure 3.2): there is at most one leader per term.
//!
//! We check this from the outside, by comparing the leaders that the members report in their
//! `Status` responses.

use std::collections::BTreeMap;

use super::Violation;

/// The leaders that the members have reported so far.
#[derive(Debug, Default)]
pub struct Leaders {
    by_term: BTreeMap<u64, Sighting>,
    /// The `(term, leader)` reported by each member in the current polling round.
    round: Vec<(u64, u64)>,
    /// The term in which all members were seen to follow the same leader, if there was one yet.
    settled: Option<u64>,
    /// The id of the arbiter. It must give the leadership away, so its term is never settled.
    pub arbiter: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Sighting {
    leader: u64,
    reported_by: u64,
}

impl Leaders {
    /// Records that `member` reports `leader` (0 for none) in `term`. Returns a violation if a
    /// different leader was reported for that term before.
    pub fn see(&mut self, member: u64, term: u64, leader: u64) -> Option<Violation> {
        self.round.push((term, leader));
        if leader == 0 {
            return None;
        }
        let first = self.by_term.entry(term).or_insert(Sighting { leader, reported_by: member });
        let Sighting { leader: known, reported_by: by } = *first;
        (known != leader).then(|| {
            let text = format!(
                "the leader of t{term} is {known:x} according to {by:x}, and {leader:x} according \
                 to {member:x}"
            );
            Violation::new("one-leader-a-term", text)
        })
    }

    /// Finishes a polling round over a cluster of size `members`. Returns a violation if the term
    /// has risen since all members agreed on a leader, which is a bug only in a run without faults.
    pub fn end_healthy_round(&mut self, members: usize) -> Option<Violation> {
        let round = std::mem::take(&mut self.round);
        let newest = round.iter().map(|(term, _)| *term).max()?;
        if let Some(settled) = self.settled.filter(|settled| *settled < newest) {
            let text = format!(
                "all members followed the leader of t{settled}, but the term is now t{newest}"
            );
            return Some(Violation::new("needless-election", text));
        }
        let agree = round.iter().all(|said| *said == round[0]) && round[0].1 != 0;
        let arbiter_leads = self.arbiter == Some(round[0].1);
        if agree && round.len() == members && !arbiter_leads {
            self.settled = Some(newest);
        }
        None
    }

    /// Returns the number of terms in which a leader was reported.
    pub fn terms(&self) -> usize {
        self.by_term.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_leaders_of_one_term_are_detected() {
        let mut leaders = Leaders::default();
        assert_eq!(leaders.see(1, 5, 1), None);
        assert_eq!(leaders.see(2, 5, 1), None);
        assert_eq!(leaders.see(2, 6, 2), None);
        assert_eq!(leaders.see(3, 6, 0), None);
        assert!(leaders.see(3, 5, 3).is_some());
        assert_eq!(leaders.terms(), 2);
    }

    #[test]
    fn an_election_without_a_reason_is_detected() {
        let mut leaders = Leaders::default();
        let mut round = |said: &[(u64, u64)]| {
            for (member, (term, leader)) in (1..).zip(said) {
                assert_eq!(leaders.see(member, *term, *leader), None);
            }
            leaders.end_healthy_round(3)
        };
        assert_eq!(round(&[(1, 0), (1, 0), (1, 0)]), None, "the first election is not over");
        assert_eq!(round(&[(2, 3), (2, 3)]), None, "one member has not responded");
        assert_eq!(round(&[(3, 1), (3, 1), (3, 1)]), None);
        assert_eq!(round(&[(3, 1), (3, 1), (3, 1)]), None);
        assert!(round(&[(3, 1), (4, 0), (3, 1)]).is_some());
    }

    #[test]
    fn an_arbiter_may_give_the_leadership_away_but_not_take_it() {
        let mut leaders = Leaders { arbiter: Some(3), ..Leaders::default() };
        let mut round = |term, leader| {
            for member in 1..=3 {
                assert_eq!(leaders.see(member, term, leader), None);
            }
            leaders.end_healthy_round(3)
        };
        assert_eq!(round(2, 3), None);
        assert_eq!(round(3, 1), None);
        assert!(round(4, 3).is_some());
    }
}
