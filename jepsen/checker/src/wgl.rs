//! A generic linearizability checker that needs no hints about the order: the Wing–Gong search with
//! Lowe's memoization, as used by Porcupine.
//!
//! All calls and returns are kept in a doubly linked list in real-time order, which we walk from
//! the head:
//! - At a call that the model accepts in its current state, we *linearize* the operation: we unlink
//!   its call and its return, and restart from the head.
//! - At a return, whose operation should have been linearized by now, we backtrack: we undo the
//!   most recently linearized operation and continue after its call.
//! - We cache every (set of linearized operations, state) pair, and never explore one twice.
//!
//! An operation with an unknown outcome has no return, so it may be linearized at any point after
//! its call, or never. The search takes a step budget, because it is exponential in the number of
//! concurrent operations.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};

/// The sequential specification of an object.
pub trait Model {
    type State: Clone + Eq + Hash;
    /// An operation, with its result if that is known.
    type Op;

    fn init(&self) -> Self::State;
    /// Returns the state after `op`, or `None` if `op` can't have had its result in `state`.
    fn step(&self, state: &Self::State, op: &Self::Op) -> Option<Self::State>;
}

/// An operation with the logical times (such as record indexes) of its call and return.
#[derive(Clone, Debug)]
pub struct Call<Op> {
    pub call: usize,
    /// `None` if the outcome is unknown.
    pub ret: Option<usize>,
    pub op: Op,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The calls are linearizable.
    Ok,
    /// The calls are not linearizable.
    Violation {
        /// Index of the call whose return the longest linearizable prefix couldn't get past.
        stuck: usize,
        /// The number of operations in that prefix.
        explained: usize,
    },
    /// The search ran out of budget.
    Undecided,
}

/// Searches for a linearization of `calls` that `model` accepts, in at most `budget` steps.
pub fn search<M: Model>(model: &M, calls: &[Call<M::Op>], budget: u64) -> Outcome {
    Search::new(model, calls).run(budget)
}

const NONE: usize = usize::MAX;

/// A search state that we have visited.
struct Visited<State> {
    /// The bitset of linearized operations, without leading all-ones and trailing zero words.
    words: Box<[u64]>,
    /// The number of leading all-ones words.
    full_words: usize,
    state: State,
}

struct Search<'a, M: Model> {
    model: &'a M,
    calls: &'a [Call<M::Op>],
    /// The linked list. Entry `2 * i` is the call of operation `i`, `2 * i + 1` is its return, and
    /// the last entry is the head.
    next: Vec<usize>,
    prev: Vec<usize>,
    /// A bitset of the linearized operations.
    done: Vec<u64>,
    /// The XOR of [`mark`] over `done`, which can be updated incrementally (Zobrist hashing).
    done_hash: u64,
    seen: HashMap<u64, Vec<Visited<M::State>>>,
}

/// Returns a pseudo-random hash of operation index `i` (SplitMix64).
fn mark(i: usize) -> u64 {
    let mut x = (i as u64).wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, calls: &'a [Call<M::Op>]) -> Self {
        let mut entries: Vec<(usize, usize)> = Vec::with_capacity(calls.len() * 2);
        for (i, call) in calls.iter().enumerate() {
            entries.push((call.call, 2 * i));
            entries.extend(call.ret.map(|ret| (ret, 2 * i + 1)));
        }
        entries.sort_unstable();
        let head = calls.len() * 2;
        let mut search = Search {
            model,
            calls,
            next: vec![NONE; head + 1],
            prev: vec![NONE; head + 1],
            done: vec![0; calls.len().div_ceil(64)],
            done_hash: 0,
            seen: HashMap::new(),
        };
        let mut last = head;
        for (_, entry) in entries {
            search.next[last] = entry;
            search.prev[entry] = last;
            last = entry;
        }
        search
    }

    fn run(mut self, mut budget: u64) -> Outcome {
        let head = self.calls.len() * 2;
        let mut state = self.model.init();
        let mut taken: Vec<(usize, M::State)> = Vec::new();
        let mut left = self.calls.iter().filter(|call| call.ret.is_some()).count();
        let mut explained = 0;
        let mut stuck = NONE;
        let mut at = self.next[head];
        while left > 0 {
            if budget == 0 {
                return Outcome::Undecided;
            }
            budget -= 1;
            let i = at / 2;
            if at != NONE && at.is_multiple_of(2) {
                let after = self.model.step(&state, &self.calls[i].op);
                self.toggle(i);
                if let Some(after) = after
                    && self.enter(&after)
                {
                    taken.push((i, std::mem::replace(&mut state, after)));
                    left -= usize::from(self.calls[i].ret.is_some());
                    self.unlink(i);
                    at = self.next[head];
                } else {
                    self.toggle(i);
                    at = self.next[at];
                }
                continue;
            }
            // We reached the return of an operation that isn't linearized, or the end of the list,
            // so backtrack.
            if stuck == NONE || taken.len() > explained {
                explained = taken.len();
                stuck = i;
            }
            let Some((back, before)) = taken.pop() else {
                return Outcome::Violation { stuck, explained };
            };
            state = before;
            left += usize::from(self.calls[back].ret.is_some());
            self.toggle(back);
            self.relink(back);
            at = self.next[2 * back];
        }
        Outcome::Ok
    }

    fn toggle(&mut self, i: usize) {
        self.done[i / 64] ^= 1 << (i % 64);
        self.done_hash ^= mark(i);
    }

    /// Marks the pair of `done` and `state` as visited. Returns `false` if it already was.
    fn enter(&mut self, state: &M::State) -> bool {
        let mut hasher = DefaultHasher::new();
        state.hash(&mut hasher);
        self.done_hash.hash(&mut hasher);
        // Operations are linearized roughly in order, so trimming the leading all-ones words and
        // the trailing zero words usually leaves only one or two to store.
        let first = self.done.iter().take_while(|word| **word == u64::MAX).count();
        let last =
            self.done.iter().rposition(|word| *word != 0).map_or(first, |at| (at + 1).max(first));
        let words = &self.done[first..last];
        let known = self.seen.entry(hasher.finish()).or_default();
        if known
            .iter()
            .any(|old| old.full_words == first && *old.words == *words && old.state == *state)
        {
            return false;
        }
        known.push(Visited { words: words.into(), full_words: first, state: state.clone() });
        true
    }

    fn unlink(&mut self, i: usize) {
        for entry in [2 * i, 2 * i + 1] {
            if self.prev[entry] != NONE {
                let prev = self.prev[entry];
                let next = self.next[entry];
                self.next[prev] = next;
                if next != NONE {
                    self.prev[next] = prev;
                }
            }
        }
    }

    /// Undoes [`Self::unlink`]. Operations must be relinked in reverse order, because this relies
    /// on the neighbour pointers that the unlinked entries kept.
    fn relink(&mut self, i: usize) {
        for entry in [2 * i + 1, 2 * i] {
            if self.prev[entry] != NONE {
                let prev = self.prev[entry];
                let next = self.next[entry];
                self.next[prev] = entry;
                if next != NONE {
                    self.prev[next] = entry;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A counter whose `Some(n)` is a read of n and `None` an increment.
    struct Counter;
    impl Model for Counter {
        type State = u32;
        type Op = Option<u32>;
        fn init(&self) -> u32 {
            0
        }
        fn step(&self, state: &u32, op: &Option<u32>) -> Option<u32> {
            match op {
                None => Some(state + 1),
                Some(n) => (n == state).then_some(*state),
            }
        }
    }

    fn call(call: usize, ret: Option<usize>, op: Option<u32>) -> Call<Option<u32>> {
        Call { call, ret, op }
    }

    #[test]
    fn overlapping_calls_may_take_either_order() {
        let calls = [call(0, Some(3), None), call(1, Some(2), Some(0)), call(4, Some(5), Some(1))];
        assert_eq!(search(&Counter, &calls, 1000), Outcome::Ok);
    }

    #[test]
    fn a_read_after_a_return_must_see_it() {
        let calls = [call(0, Some(1), None), call(2, Some(3), Some(0))];
        assert_eq!(search(&Counter, &calls, 1000), Outcome::Violation { stuck: 1, explained: 1 });
    }

    #[test]
    fn an_unknown_call_happens_late_or_never() {
        let late = [call(0, None, None), call(1, Some(2), Some(0)), call(3, Some(4), Some(1))];
        assert_eq!(search(&Counter, &late, 1000), Outcome::Ok);
        let back = [call(0, None, None), call(1, Some(2), Some(1)), call(3, Some(4), Some(0))];
        assert!(matches!(search(&Counter, &back, 1000), Outcome::Violation { .. }));
    }

    #[test]
    fn the_budget_ends_a_search() {
        let calls: Vec<_> = (0..40).map(|i| call(i, Some(100 + i), None)).collect();
        let calls = [calls, vec![call(200, Some(201), Some(7))]].concat();
        assert_eq!(search(&Counter, &calls, 30), Outcome::Undecided);
    }
}
