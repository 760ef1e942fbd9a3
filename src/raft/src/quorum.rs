//! Majorities. A number is *agreed* when a majority of the voters has reached it. [`agreed`]
//! decides on commit indexes and read rounds. [`tally`] decides on elections and quorum checks.

use mainstay_types::NodeId;

use super::membership::ConfState;

/// With up to this many voters, `agreed` sorts on the stack and does not allocate.
const SMALL: usize = 9;

/// Returns the highest value, such as a match index, that a majority of the voters has reached.
/// `of` returns a voter's value.
///
/// The result is 0 for a configuration without voters.
pub(crate) fn agreed(conf: &ConfState, of: impl Fn(NodeId) -> u64) -> u64 {
    let voters = &conf.voters;
    if voters.is_empty() {
        return 0;
    }
    let mut small = [0u64; SMALL];
    let mut large = Vec::new();
    let mut count = 0;
    for id in voters {
        match small.get_mut(count) {
            Some(slot) => *slot = of(*id),
            None => {
                if large.is_empty() {
                    large.extend_from_slice(&small);
                }
                large.push(of(*id));
            }
        }
        count += 1;
    }
    let reached = if large.is_empty() { &mut small[..count] } else { &mut large[..] };
    reached.sort_unstable();
    // The voter at (n-1)/2 in ascending order and all voters after it have reached this number.
    // They are a majority.
    reached[(count - 1) / 2]
}

/// The state of a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tally {
    /// A quorum has agreed.
    Won,
    /// A quorum can no longer agree.
    Lost,
    /// Neither is certain yet.
    Pending,
}

/// Counts the votes of the voters in `conf`. `of` returns a voter's vote, or `None` if it has not
/// voted yet.
///
/// In a configuration without voters, no candidate can win.
pub fn tally(conf: &ConfState, of: impl Fn(NodeId) -> Option<bool>) -> Tally {
    let voters = &conf.voters;
    if voters.is_empty() {
        return Tally::Lost;
    }
    let needed = voters.len() / 2 + 1;
    let mut yes = 0;
    let mut no = 0;
    for id in voters {
        match of(*id) {
            Some(true) => yes += 1,
            Some(false) => no += 1,
            None => {}
        }
    }
    if yes >= needed {
        Tally::Won
    } else if voters.len() - no < needed {
        Tally::Lost
    } else {
        Tally::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    fn conf_and_numbers() -> impl Strategy<Value = (ConfState, BTreeMap<NodeId, u64>)> {
        let ids = prop::collection::btree_set((1u64..14).prop_map(NodeId), 0..13);
        let numbers = prop::collection::vec(0u64..6, 14);
        (ids, numbers).prop_map(|(voters, numbers)| {
            let conf = ConfState::of_voters(voters);
            let numbers = (1..).map(NodeId).zip(numbers).collect();
            (conf, numbers)
        })
    }

    /// The definition of a majority, without optimizations.
    fn has_majority(voters: &BTreeSet<NodeId>, yes: impl Fn(&NodeId) -> bool) -> bool {
        voters.is_empty() || voters.iter().filter(|id| yes(id)).count() * 2 > voters.len()
    }

    proptest! {
        #[test]
        fn agreed_is_the_greatest_number_a_majority_has_reached(
            (conf, numbers) in conf_and_numbers()
        ) {
            let reached = |n: u64| {
                let yes = |id: &NodeId| numbers[id] >= n;
                has_majority(&conf.voters, yes)
            };
            let slow = if conf.voters.is_empty() {
                0
            } else {
                (0..6).filter(|n| reached(*n)).max().expect("everyone has reached zero")
            };
            prop_assert_eq!(agreed(&conf, |id| numbers[&id]), slow);
        }

        #[test]
        fn a_vote_is_won_or_lost_exactly_when_no_further_response_can_change_it(
            (conf, numbers) in conf_and_numbers()
        ) {
            // 0 and 1 vote no, 2 and 3 yes, the rest nothing yet.
            let response = |id: NodeId| match numbers[&id] { 0 | 1 => Some(false), 2 | 3 =>
                Some(true), _ => None };
            let if_rest = |rest: bool| {
                let yes = |id: &NodeId| response(*id).unwrap_or(rest);
                !conf.voters.is_empty() && has_majority(&conf.voters, yes)
            };
            let slow = match (if_rest(false), if_rest(true)) {
                (true, _) => Tally::Won,
                (false, false) => Tally::Lost,
                (false, true) => Tally::Pending,
            };
            prop_assert_eq!(tally(&conf, response), slow);
        }

        #[test]
        fn quorums_before_and_after_a_change_always_meet(
            voters in prop::collection::btree_set((1u64..8).prop_map(NodeId), 1..7),
            (kind, id) in (0u8..3, 1u64..8),
            yes in prop::collection::btree_set((1u64..8).prop_map(NodeId), 0..7),
        ) {
            use crate::membership::{ConfChange, ConfChangeItem};
            let item = match kind {
                0 => ConfChangeItem::AddVoter(NodeId(id)),
                1 => ConfChangeItem::AddLearner(NodeId(id)),
                _ => ConfChangeItem::Remove(NodeId(id)),
            };
            let before = ConfState::of_voters(voters);
            let Ok(after) = before.changed(&ConfChange::member(item, bytes::Bytes::new())) else {
                return Ok(());
            };
            // If the voters in `yes` are a quorum of one configuration, the others cannot be a
            // quorum of its neighbour.
            for (a, b) in [(&before, &after), (&after, &before)] {
                let with = tally(a, |id| Some(yes.contains(&id)));
                let without = tally(b, |id| Some(!yes.contains(&id)));
                prop_assert!(!(with == Tally::Won && without == Tally::Won));
            }
        }
    }
}
