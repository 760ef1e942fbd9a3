//! Decides whether an attempt commits or falls back. Neither program's Raft can do that, because
//! the previous one is stopped, and the next one may never get a leader.
//!
//! This is single-decree Paxos (Lamport, "Paxos Made Simple", 2001), with the voters as acceptors.
//! Instead of sending messages, each member stores its [`Poll`] and shows it in its status, where
//! the others read it. Counting plain votes would not do: with one vote for each verdict, a lost
//! third member would block both forever.

use serde::{Deserialize, Serialize};

use super::{Attempt, Facts, Status};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Verdict {
    /// The next program serves, with the state that has this digest.
    Commit(u64),
    /// The previous program serves again.
    FallBack,
}

/// A Paxos ballot number: a counter in the upper 32 bits, and a hash of the id of the member that
/// owns the round in the lower ones. 0 comes before the first round.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Round(pub u64);

impl Round {
    const OWNER_MASK: u64 = (1 << 32) - 1;

    fn owner_bits(member: u64) -> u64 {
        (member ^ (member >> 32)) & Self::OWNER_MASK
    }

    /// Returns how many rounds have led up to this one.
    pub fn count(self) -> u64 {
        self.0 >> 32
    }

    fn next_for(self, member: u64) -> Self {
        Self(((self.count() + 1) << 32) | Self::owner_bits(member))
    }

    fn belongs_to(self, member: u64) -> bool {
        self.count() > 0 && self.0 & Self::OWNER_MASK == Self::owner_bits(member)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Acceptance {
    pub round: Round,
    pub verdict: Verdict,
}

/// One voter's durable part in the verdict on `attempt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Poll {
    pub attempt: Attempt,
    /// The highest round that the voter has joined. It accepts nothing from a lower one.
    pub round: Round,
    pub accepted: Option<Acceptance>,
}

/// Returns the verdict on `attempt`, if the statuses prove one.
pub(super) fn verdict(facts: &Facts<'_>, attempt: Attempt) -> Option<Verdict> {
    if facts.everyone().any(|it| it.ballot.has_left_behind(attempt)) {
        return Some(Verdict::FallBack);
    }
    let polls = polls_of_voters(facts, attempt);
    let is_chosen = |acceptance: &Acceptance| {
        facts.is_majority(polls.iter().filter(|it| it.accepted == Some(*acceptance)).count())
    };
    polls.iter().filter_map(|it| it.accepted).find(is_chosen).map(|it| it.verdict)
}

/// Returns the poll that this member must store next, if any. `wish` is what it proposes unless an
/// earlier round may have chosen a verdict already.
pub(super) fn advance(facts: &Facts<'_>, attempt: Attempt, wish: Option<Verdict>) -> Option<Poll> {
    let member = facts.own.member;
    // A sole member has no peer that could have relied on its lost poll.
    let may_vote = |it: &Status| !it.ballot.abstains || facts.members == [member];
    if !facts.voters.contains(&member) || !facts.is_original() || !may_vote(facts.own) {
        return None;
    }
    let own = facts.own.ballot.poll.unwrap_or(Poll { attempt, round: Round(0), accepted: None });
    assert_eq!(own.attempt, attempt, "a member ends one poll before it begins another");
    let polls = polls_of_voters(facts, attempt);
    let newest = polls.iter().filter_map(|it| it.accepted).max_by_key(|it| it.round);

    // Phase 2b: accept what the owner of a round has accepted.
    if let Some(acceptance) = newest
        && acceptance.round >= own.round
        && own.accepted != newest
    {
        return Some(Poll { attempt, round: acceptance.round, accepted: newest });
    }

    // Phase 1b: join the highest round.
    let highest = polls.iter().map(|it| it.round).max().unwrap_or_default();
    if highest > own.round {
        return Some(Poll { round: highest, ..own });
    }

    // Phase 2a: once a majority has joined our round, accept a verdict in it.
    let joined = polls.iter().filter(|it| it.round == own.round).count();
    let has_accepted = own.accepted.is_some_and(|it| it.round == own.round);
    if own.round.belongs_to(member) && !has_accepted && facts.is_majority(joined) {
        let verdict = newest.map(|it| it.verdict).or(wish)?;
        return Some(Poll { accepted: Some(Acceptance { round: own.round, verdict }), ..own });
    }

    // Phase 1a: open the first round, or take over from an owner that makes no progress.
    let is_stalled = facts.is_late && !own.round.belongs_to(member);
    let has_quorum = facts.has_majority(may_vote);
    if wish.is_some() && has_quorum && (own.round == Round(0) || is_stalled) {
        return Some(Poll { round: own.round.next_for(member), ..own });
    }
    None
}

fn polls_of_voters(facts: &Facts<'_>, attempt: Attempt) -> Vec<Poll> {
    let voters = facts.present.iter().filter(|it| facts.voters.contains(&it.member));
    voters.filter_map(|it| it.ballot.poll).filter(|it| it.attempt == attempt).collect()
}
