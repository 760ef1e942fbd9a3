//! Counts the large allocations of each thread, so that a run can see what a request costs the server.
//!
//! Every program that links the simulator uses this allocator. It passes each call on to the system's allocator.
//! A run has a thread of its own, so it sees only its own allocations.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ops::Range;

thread_local! {
    /// The sizes that this thread counts, and how many allocations had one of them.
    static COUNTED: Cell<(usize, usize, u64)> = const { Cell::new((0, 0, 0)) };
}

/// Starts to count this thread's allocations of these sizes, and forgets what was counted before.
pub fn count(sizes: Range<usize>) {
    COUNTED.set((sizes.start, sizes.end, 0));
}

/// Returns how many allocations this thread has counted since [`count`].
pub fn counted() -> u64 {
    COUNTED.get().2
}

fn note(size: usize) {
    let (low, high, seen) = COUNTED.get();
    if (low..high).contains(&size) {
        COUNTED.set((low, high, seen + 1));
    }
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: each method passes its arguments on to the system's allocator. `note` allocates nothing, and its
// thread-local value needs neither initialisation nor a destructor.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note(layout.size());
        // SAFETY: the caller's promise.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller's promise.
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        note(layout.size());
        // SAFETY: the caller's promise.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        note(size);
        // SAFETY: the caller's promise.
        unsafe { System.realloc(block, layout, size) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_counts_its_own_allocations_of_the_wanted_sizes() {
        count(5_000..6_000);
        let mut kept = vec![Vec::<u8>::with_capacity(5_000), Vec::with_capacity(6_000)];
        kept.push(vec![0; 5_999]);
        let other = std::thread::spawn(|| Vec::<u8>::with_capacity(5_500));
        kept.push(other.join().expect("it only allocates"));
        assert_eq!(counted(), 2);
        kept[0].reserve_exact(5_001);
        assert_eq!(counted(), 3);
    }
}
