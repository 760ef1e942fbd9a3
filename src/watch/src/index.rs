//! Finds the watchers whose range contains a key.
//!
//! Watchers of a single key are in an ordered map. All other ranges are nodes of a treap. This is a
//! binary search tree that is also a heap by a random priority, so it is balanced for any order of
//! insertions. Nodes are ordered by the start of their range, and each node knows the greatest end
//! in its subtree. A lookup only enters subtrees whose greatest end is after the key, which costs
//! O(log ranges + found). Watchers with the same range share a node, so a thousand clients that
//! watch one prefix need only one node.
//!
//! The priorities are computed from a counter instead of random numbers, so two members with the
//! same inputs behave the same.
//!
//! Invariants
//! - Ranges are not empty. Each pair of range and watcher exists at most once. Each node has a
//!   watcher.
//! - The left subtree of a node comes before it, and the right subtree after it. No child has a
//!   higher priority than its parent.
//! - `reach` is the greatest end in a subtree.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::ControlFlow;

use bytes::Bytes;
use indexmap::IndexSet;
use mainstay_command::{KeyRange, RangeEnd};

/// A watcher's hub-wide id, assigned in ascending order and never reused.
pub(super) type WatcherKey = u64;

/// A cheap hasher for [`WatcherKey`]. Clients cannot choose the keys, so they cannot force
/// collisions.
#[derive(Default)]
pub(super) struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn finish(&self) -> u64 {
        self.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("keys are numbers")
    }

    fn write_u64(&mut self, key: u64) {
        self.0 = key;
    }
}

/// The watchers of one range. Each event iterates over all of them, so `Many` stores them
/// contiguously. Most ranges have one watcher, and `One` saves the memory of a set for those.
#[derive(Debug, Default)]
enum Watching {
    #[default]
    Empty,
    One(WatcherKey),
    Many(Box<IndexSet<WatcherKey, BuildHasherDefault<KeyHasher>>>),
}

impl Watching {
    /// Adds a watcher, and returns whether it is new.
    fn insert(&mut self, watcher: WatcherKey) -> bool {
        match self {
            Self::Empty => *self = Self::One(watcher),
            Self::One(first) if *first == watcher => return false,
            Self::One(first) => {
                *self = Self::Many(Box::new(IndexSet::from_iter([*first, watcher])))
            }
            Self::Many(all) => return all.insert(watcher),
        }
        true
    }

    /// Removes a watcher, and returns whether it was there.
    fn remove(&mut self, watcher: WatcherKey) -> bool {
        match self {
            Self::Many(all) => all.swap_remove(&watcher),
            Self::One(only) if *only == watcher => {
                *self = Self::Empty;
                true
            }
            Self::One(_) | Self::Empty => false,
        }
    }

    fn iter(&self) -> impl Iterator<Item = &WatcherKey> {
        let (one, many) = match self {
            Self::Empty => (None, None),
            Self::One(only) => (Some(only), None),
            Self::Many(all) => (None, Some(all.iter())),
        };
        one.into_iter().chain(many.unwrap_or_default())
    }

    fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }
}

/// Ranges and their watchers.
#[derive(Debug, Default)]
pub(super) struct Index {
    keys: BTreeMap<Bytes, Watching>,
    root: Tree,
    /// The number of nodes created so far, from which each node's pseudo-random priority is
    /// derived.
    drawn: u64,
}

type Tree = Option<Box<Node>>;

#[derive(Debug)]
struct Node {
    start: Bytes,
    end: RangeEnd,
    /// The greatest range end in this node's subtree.
    reach: RangeEnd,
    priority: u64,
    left: Tree,
    right: Tree,
    watchers: Watching,
}

impl Index {
    pub(crate) fn insert(&mut self, range: &KeyRange, watcher: WatcherKey) {
        debug_assert!(!range.is_empty(), "an empty range is rejected before");
        let is_new = match range {
            KeyRange::One(key) => self.keys.entry(key.clone()).or_default().insert(watcher),
            KeyRange::Span { start, end } => {
                if let Some(node) = self.find(start, end) {
                    node.watchers.insert(watcher)
                } else {
                    self.drawn += 1;
                    let node = Node {
                        start: start.clone(),
                        end: end.clone(),
                        reach: end.clone(),
                        priority: scatter(self.drawn),
                        left: None,
                        right: None,
                        watchers: Watching::One(watcher),
                    };
                    let (left, right) = split(self.root.take(), start, end);
                    self.root = merge(merge(left, Some(Box::new(node))), right);
                    true
                }
            }
        };
        assert!(is_new, "a watcher is filed once");
    }

    /// Removes a watcher, which must exist under this range.
    pub(crate) fn remove(&mut self, range: &KeyRange, watcher: WatcherKey) {
        let watchers = match range {
            KeyRange::One(key) => self.keys.get_mut(key),
            KeyRange::Span { start, end } => self.find(start, end).map(|node| &mut node.watchers),
        };
        let watchers = watchers.expect("the range is filed");
        assert!(watchers.remove(watcher), "the watcher is filed");
        if watchers.is_empty() {
            match range {
                KeyRange::One(key) => drop(self.keys.remove(key)),
                KeyRange::Span { start, end } => self.root = without(self.root.take(), start, end),
            }
        }
    }

    /// Calls `found` with each watcher whose range contains `key`, until `found` returns `Break`.
    /// The order is deterministic.
    pub(crate) fn matching(
        &self,
        key: &[u8],
        found: &mut impl FnMut(WatcherKey) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        if let Some(watchers) = self.keys.get(key) {
            watchers.iter().copied().try_for_each(&mut *found)?;
        }
        stab(self.root.as_deref(), key, found)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.root.is_none()
    }

    fn find(&mut self, start: &Bytes, end: &RangeEnd) -> Option<&mut Node> {
        let mut node = self.root.as_deref_mut()?;
        loop {
            node = match node.compare(start, end) {
                Ordering::Greater => node.left.as_deref_mut()?,
                Ordering::Less => node.right.as_deref_mut()?,
                Ordering::Equal => return Some(node),
            };
        }
    }

    /// Asserts the invariants and calls `each` with every range and watcher.
    pub(crate) fn check(&self, each: &mut impl FnMut(KeyRange, WatcherKey)) {
        for (key, watchers) in &self.keys {
            assert!(!watchers.is_empty(), "a key without watchers");
            watchers.iter().for_each(|w| each(KeyRange::One(key.clone()), *w));
        }
        self.root.iter().for_each(|root| root.check(each));
    }
}

impl Node {
    /// Compares this node's range with another one, by start and then by end.
    fn compare(&self, start: &Bytes, end: &RangeEnd) -> Ordering {
        self.start.cmp(start).then_with(|| by_end(&self.end, end))
    }

    fn greatest_end(&self) -> &RangeEnd {
        let children = self.left.iter().chain(&self.right).map(|child| &child.reach);
        children.fold(&self.end, |a, b| std::cmp::max_by(a, b, |a, b| by_end(a, b)))
    }

    /// Recomputes `reach` after the node's children have changed.
    fn updated(mut self: Box<Self>) -> Box<Self> {
        self.reach = self.greatest_end().clone();
        self
    }

    fn check(&self, each: &mut impl FnMut(KeyRange, WatcherKey)) {
        assert!(!self.watchers.is_empty(), "a range without watchers");
        let range = KeyRange::Span { start: self.start.clone(), end: self.end.clone() };
        self.watchers.iter().for_each(|w| each(range.clone(), *w));
        for (child, side) in [(&self.left, Ordering::Less), (&self.right, Ordering::Greater)] {
            let Some(child) = child else { continue };
            assert!(child.priority <= self.priority, "a child above its parent");
            assert_eq!(child.compare(&self.start, &self.end), side, "ranges out of order");
            child.check(each);
        }
        assert_eq!(*self.greatest_end(), self.reach, "a wrong reach");
    }
}

/// Calls `found` for each watcher in a subtree whose range contains `key` (a stabbing query).
fn stab(
    node: Option<&Node>,
    key: &[u8],
    found: &mut impl FnMut(WatcherKey) -> ControlFlow<()>,
) -> ControlFlow<()> {
    if let Some(node) = node.filter(|node| node.reach.is_after(key)) {
        stab(node.left.as_deref(), key, found)?;
        if node.start.as_ref() <= key {
            if node.end.is_after(key) {
                node.watchers.iter().copied().try_for_each(&mut *found)?;
            }
            stab(node.right.as_deref(), key, found)?;
        }
    }
    ControlFlow::Continue(())
}

/// Splits a tree into the nodes before the range and the nodes after it.
fn split(tree: Tree, start: &Bytes, end: &RangeEnd) -> (Tree, Tree) {
    let Some(mut node) = tree else { return (None, None) };
    if node.compare(start, end) == Ordering::Less {
        let (between, after) = split(node.right.take(), start, end);
        node.right = between;
        (Some(node.updated()), after)
    } else {
        let (before, between) = split(node.left.take(), start, end);
        node.left = between;
        (before, Some(node.updated()))
    }
}

/// Joins two trees. All of `left` must be before all of `right`.
fn merge(left: Tree, right: Tree) -> Tree {
    match (left, right) {
        (Some(mut left), Some(right)) if left.priority >= right.priority => {
            left.right = merge(left.right.take(), Some(right));
            Some(left.updated())
        }
        (left @ Some(_), Some(mut right)) => {
            right.left = merge(left, right.left.take());
            Some(right.updated())
        }
        (left, right) => left.or(right),
    }
}

/// Removes the node of a range.
fn without(tree: Tree, start: &Bytes, end: &RangeEnd) -> Tree {
    let mut node = tree?;
    match node.compare(start, end) {
        Ordering::Greater => node.left = without(node.left.take(), start, end),
        Ordering::Less => node.right = without(node.right.take(), start, end),
        Ordering::Equal => return merge(node.left.take(), node.right.take()),
    }
    Some(node.updated())
}

fn by_end(a: &RangeEnd, b: &RangeEnd) -> Ordering {
    match (a, b) {
        (RangeEnd::Open, RangeEnd::Open) => Ordering::Equal,
        (RangeEnd::Open, RangeEnd::Before(_)) => Ordering::Greater,
        (RangeEnd::Before(_), RangeEnd::Open) => Ordering::Less,
        (RangeEnd::Before(a), RangeEnd::Before(b)) => a.cmp(b),
    }
}

/// Spreads consecutive numbers over 64 bits (the finaliser of splitmix64).
fn scatter(n: u64) -> u64 {
    let mut z = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_range() -> impl Strategy<Value = KeyRange> {
        let key = "[a-d]{0,3}".prop_map(|s| Bytes::from(s.into_bytes()));
        let end = prop_oneof![
            3 => "[a-e]{1,3}".prop_map(|s| Bytes::from(s.into_bytes())),
            1 => Just(Bytes::from_static(&[0])),
            2 => Just(Bytes::new()),
        ];
        (key, end).prop_map(|(key, end)| KeyRange::from_wire(key, end))
    }

    proptest! {
        #[test]
        fn a_key_finds_exactly_the_ranges_that_contain_it(
            steps in
                prop::collection::vec((any_range(), any::<prop::sample::Index>(), 0..3), 1..80),
            keys in prop::collection::vec("[a-e]{0,4}", 12),
        ) {
            let mut index = Index::default();
            let mut model: Vec<(KeyRange, WatcherKey)> = Vec::new();
            for (next, (range, which, kind)) in (0..).zip(steps) {
                if kind == 0 && !model.is_empty() {
                    let (range, watcher) = model.swap_remove(which.index(model.len()));
                    index.remove(&range, watcher);
                } else if !range.is_empty() {
                    index.insert(&range, next);
                    model.push((range, next));
                }
                let mut filed = Vec::new();
                index.check(&mut |range, watcher| filed.push((range, watcher)));
                prop_assert_eq!(filed.len(), model.len());
                prop_assert!(model.iter().all(|entry| filed.contains(entry)));
            }
            for key in keys {
                let mut found = Vec::new();
                let _ = index.matching(key.as_bytes(), &mut |watcher| {
                    found.push(watcher);
                    ControlFlow::Continue(())
                });
                found.sort_unstable();
                let mut wanted: Vec<_> = model
                    .iter()
                    .filter(|(range, _)| range.contains(key.as_bytes()))
                    .map(|(_, watcher)| *watcher)
                    .collect();
                wanted.sort_unstable();
                prop_assert_eq!(found, wanted);
            }
        }
    }
}
