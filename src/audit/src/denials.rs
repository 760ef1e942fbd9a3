//! Decides which denied requests get a line of their own, and counts the others.
//!
//! The limits are for one [`PERIOD`], and hold separately for users and for callers without one. No
//! choice of addresses or names gets either group more than `LINES_MAX + COUNTS_MAX + 1` lines, nor
//! more memory than they take.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Fields, own};

pub(super) const PERIOD: Duration = Duration::from_secs(60);

/// How many denials are listed for one [`Kind`], for one user at one host, and for a whole group.
const LINES_OF_ONE_KIND_MAX: u64 = 10;
const LINES_OF_ONE_CALLER_MAX: u64 = 30;
const LINES_MAX: u64 = 200;

/// How many kinds get a count of their own, beyond those that have had a line.
const COUNTS_MAX: usize = 50;

/// What repeated denials have in common. The user of a failed login is not part of it, because the
/// caller can choose that name freely.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Kind {
    pub(super) host: String,
    pub(super) user: String,
    pub(super) method: String,
}

#[derive(Default)]
struct Count {
    listed: u64,
    unlisted: u64,
}

#[derive(Default)]
pub(super) struct Tally {
    users: Group,
    strangers: Group,
}

impl Tally {
    /// Counts a denial. Returns `true` if it gets a line.
    pub(super) fn note(&mut self, kind: Kind) -> bool {
        let group = if kind.user.is_empty() { &mut self.strangers } else { &mut self.users };
        group.note(kind)
    }

    /// Returns the lines that account for the denials that were not listed.
    pub(super) fn into_lines(self) -> Vec<Fields> {
        [self.users, self.strangers].into_iter().flat_map(Group::into_lines).collect()
    }
}

#[derive(Default)]
struct Group {
    kinds: BTreeMap<Kind, Count>,
    listed: u64,
    /// The number of denials whose kinds have found no room.
    others: u64,
}

impl Group {
    fn note(&mut self, kind: Kind) -> bool {
        let is_full = self.kinds.len() >= LINES_MAX as usize + COUNTS_MAX;
        if is_full && !self.kinds.contains_key(&kind) {
            self.others += 1;
            return false;
        }
        let has_room = self.listed < LINES_MAX && self.listed_for(&kind) < LINES_OF_ONE_CALLER_MAX;
        let count = self.kinds.entry(kind).or_default();
        if !has_room || count.listed == LINES_OF_ONE_KIND_MAX {
            count.unlisted += 1;
            return false;
        }
        count.listed += 1;
        self.listed += 1;
        true
    }

    /// Returns how many lines the caller of `kind` has had, with any method.
    fn listed_for(&self, kind: &Kind) -> u64 {
        let own = self.kinds.iter().filter(|(it, _)| it.host == kind.host && it.user == kind.user);
        own.map(|(_, count)| count.listed).sum()
    }

    fn into_lines(self) -> Vec<Fields> {
        let mut counts = Vec::from_iter(self.kinds.into_iter().filter(|(_, it)| it.unlisted > 0));
        counts.sort_by_key(|(_, it)| std::cmp::Reverse(it.unlisted));
        let smallest = counts.split_off(counts.len().min(COUNTS_MAX));
        let others = self.others + smallest.iter().map(|(_, it)| it.unlisted).sum::<u64>();

        let mut lines = Vec::new();
        for (Kind { host, user, method }, count) in counts {
            let caller = own("Denials").text("address", &host).text("user", &user);
            lines.push(caller.text("target", &method).number("count", count.unlisted));
        }
        if others > 0 {
            lines.push(own("Denials").number("count", others));
        }
        lines.into_iter().map(|it| it.text("outcome", "denied")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(host: u64) -> Kind {
        Kind { host: host.to_string(), user: String::new(), method: "Put".to_owned() }
    }

    #[test]
    fn one_flood_leaves_room_for_the_denials_of_others() {
        let mut tally = Tally::default();
        let listed = (0..100_000).filter(|_| tally.note(from(1))).count();
        assert_eq!(listed as u64, LINES_OF_ONE_KIND_MAX);
        assert!(tally.note(from(2)));
        assert_eq!(tally.into_lines().len(), 1);
    }

    #[test]
    fn many_addresses_get_no_more_lines() {
        let mut tally = Tally::default();
        let listed = (0..100_000).filter(|n| tally.note(from(n % 10_000))).count();
        assert_eq!(listed as u64, LINES_MAX);
        assert_eq!(tally.strangers.kinds.len(), LINES_MAX as usize + COUNTS_MAX);
        assert!(tally.note(Kind { user: "ann".to_owned(), ..from(1) }));
        assert_eq!(tally.into_lines().len(), COUNTS_MAX + 1);
    }

    #[test]
    fn many_methods_leave_room_too() {
        let mut tally = Tally::default();
        let kinds = (0..10_000).map(|n| Kind { method: (n % 40).to_string(), ..from(1) });
        let listed = kinds.filter(|kind| tally.note(kind.clone())).count();
        assert_eq!(listed as u64, LINES_OF_ONE_CALLER_MAX);
        assert!(tally.note(from(2)));
    }
}
