//! Election safety (Ongaro's thesis, figure 3.2): at most one leader in a term.
//!
//! This check looks from outside. If two members name different leaders for the same term, one of
//! them is wrong.

use std::collections::BTreeMap;

use super::Violation;

/// The leaders that members have named, by term.
#[derive(Debug, Default)]
pub struct Leaders {
    by_term: BTreeMap<u64, (u64, u64)>,
    /// The terms and leaders that the members have named in the current round.
    round: Vec<(u64, u64)>,
    /// The term in which all members followed one leader.
    settled: Option<u64>,
}

impl Leaders {
    /// Records that `member` names `leader` as the leader of `term`.
    pub fn see(&mut self, member: u64, term: u64, leader: u64) -> Option<Violation> {
        self.round.push((term, leader));
        if leader == 0 {
            return None;
        }
        let (known, by) = *self.by_term.entry(term).or_insert((leader, member));
        (known != leader).then(|| {
            let text = format!(
                "the leader of t{term} is {known:x} according to {by:x}, and {leader:x} according \
                 to {member:x}"
            );
            Violation::new("one-leader-a-term", text)
        })
    }

    /// Ends a round, in which each of `members` was asked once. All members and links must be
    /// healthy. Once all members follow a leader, there is no reason for another election.
    pub fn end_healthy_round(&mut self, members: usize) -> Option<Violation> {
        let round = std::mem::take(&mut self.round);
        let newest = round.iter().map(|(term, _)| *term).max()?;
        if let Some(settled) = self.settled.filter(|settled| *settled < newest) {
            let text =
                format!("everybody followed the leader of t{settled}, and now it is t{newest}");
            return Some(Violation::new("needless-election", text));
        }
        let agree = round.iter().all(|said| *said == round[0]) && round[0].1 != 0;
        if agree && round.len() == members {
            self.settled = Some(newest);
        }
        None
    }

    /// Returns in how many terms a leader was seen.
    pub fn terms(&self) -> usize {
        self.by_term.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_leaders_of_one_term_are_seen() {
        let mut leaders = Leaders::default();
        assert_eq!(leaders.see(1, 5, 1), None);
        assert_eq!(leaders.see(2, 5, 1), None);
        assert_eq!(leaders.see(2, 6, 2), None);
        assert_eq!(leaders.see(3, 6, 0), None);
        assert!(leaders.see(3, 5, 3).is_some());
        assert_eq!(leaders.terms(), 2);
    }

    #[test]
    fn an_election_without_a_reason_is_seen() {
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
}
