//! A fair queue: round-robin over identities, and then over the connections of each one.
//!
//! With a plain queue, a client that sends a thousand requests at once makes everybody else wait
//! for all of them. Here, each connection has a queue of its own, and the next item always comes
//! from the next connection. So a client with one request waits for at most one item of each other
//! connection. Opening more connections does not increase an identity's share.
//!
//! Invariants:
//! - The items of one connection stay in their order.
//! - An identity or a connection is in the round-robin order exactly once if it has items, and not
//!   at all otherwise.

use std::collections::{BTreeMap, VecDeque};

use mainstay_types::{IdentityId, Origin};

pub(crate) struct FairQueue<T> {
    queues: BTreeMap<Origin, VecDeque<T>>,
    /// The client identities with queued items, in round-robin order. `None` stands for the
    /// member's internal requests.
    order: VecDeque<Option<IdentityId>>,
    /// For each identity, its connections with items. The first one is next.
    connections: BTreeMap<Option<IdentityId>, VecDeque<Origin>>,
    len: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            queues: BTreeMap::new(),
            order: VecDeque::new(),
            connections: BTreeMap::new(),
            len: 0,
        }
    }
}

impl<T> FairQueue<T> {
    pub(crate) fn push(&mut self, of: Origin, item: T) {
        let queue = self.queues.entry(of).or_default();
        if queue.is_empty() {
            let identity = if let Origin::Client(identity, _) = of { Some(identity) } else { None };
            let connections = self.connections.entry(identity).or_default();
            if connections.is_empty() {
                self.order.push_back(identity);
            }
            connections.push_back(of);
        }
        queue.push_back(item);
        self.len += 1;
    }

    /// Takes the next item, with its connection.
    pub(crate) fn pop(&mut self) -> Option<(Origin, T)> {
        let identity = self.order.pop_front()?;
        let connections = self.connections.get_mut(&identity).expect("it has a place");
        let of = connections.pop_front().expect("an identity with a place has a connection");
        let queue = self.queues.get_mut(&of).expect("a connection with a place has a queue");
        let item = queue.pop_front().expect("a connection with a place has an item");
        if queue.is_empty() {
            self.queues.remove(&of);
        } else {
            connections.push_back(of);
        }
        if connections.is_empty() {
            self.connections.remove(&identity);
        } else {
            self.order.push_back(identity);
        }
        self.len -= 1;
        Some((of, item))
    }

    /// Takes the items that are not wanted any more.
    pub(crate) fn remove(&mut self, is_unwanted: impl Fn(&T) -> bool) -> Vec<T> {
        let mut removed = Vec::new();
        for queue in self.queues.values_mut().filter(|queue| queue.iter().any(&is_unwanted)) {
            let (unwanted, wanted): (Vec<T>, Vec<T>) = queue.drain(..).partition(&is_unwanted);
            *queue = wanted.into();
            removed.extend(unwanted);
        }
        self.queues.retain(|_, queue| !queue.is_empty());
        self.connections.retain(|_, connections| {
            connections.retain(|of| self.queues.contains_key(of));
            !connections.is_empty()
        });
        self.order.retain(|identity| self.connections.contains_key(identity));
        self.len -= removed.len();
        removed
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Asserts that each connection with items is in the round-robin order exactly once.
    pub(crate) fn check(&self) {
        let items: usize = self.queues.values().map(VecDeque::len).sum();
        assert_eq!(items, self.len, "the number of items is wrong");
        assert_eq!(self.order.len(), self.connections.len(), "an identity has no place, or two");
        let places = || self.order.iter().flat_map(|identity| &self.connections[identity]);
        assert_eq!(places().count(), self.queues.len(), "a connection has no place, or two");
        let stray = places().find(|of| !self.queues.contains_key(of));
        assert!(stray.is_none(), "{stray:?} has a place and no items");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(connection: u64) -> Origin {
        Origin::Client(Default::default(), mainstay_types::ConnectionId(connection))
    }

    #[test]
    fn more_connections_give_an_identity_no_more_turns() {
        let mut queue = FairQueue::default();
        (0..100).for_each(|connection| queue.push(client(connection), false));
        let other = Origin::Client(IdentityId(1), mainstay_types::ConnectionId(100));
        (0..2).for_each(|_| queue.push(other, true));
        assert_eq!([(); 4].map(|()| queue.pop().expect("an item").1), [false, true, false, true]);
        queue.check();
    }

    #[test]
    fn a_connection_with_one_item_does_not_wait_for_all_items_of_another_one() {
        let mut queue = FairQueue::default();
        (0..1000).for_each(|item| queue.push(client(1), item));
        queue.push(client(2), 5000);
        queue.push(client(3), 6000);
        queue.push(client(3), 6001);
        let first: Vec<(Origin, i32)> = (0..6).filter_map(|_| queue.pop()).collect();
        let expected = [(1, 0), (2, 5000), (3, 6000), (1, 1), (3, 6001), (1, 2)];
        assert_eq!(first, expected.map(|(of, item)| (client(of), item)));
        assert_eq!(queue.len(), 997);
        let rest: Vec<i32> = std::iter::from_fn(|| queue.pop()).map(|(_, item)| item).collect();
        assert!(rest.is_sorted() && queue.is_empty());
        assert!(queue.queues.is_empty() && queue.order.is_empty());
    }
}
