//! Counts the memory that each thread has allocated, so that the fuzzer can see what an input costs.
//!
//! Every program that contains this module uses this allocator. It passes each call on to the system's allocator.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    /// The bytes that this thread has allocated and not freed since [`begin`], and the largest number so far. The first one
    /// is negative if the thread frees older memory.
    static BYTES: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
}

/// Starts to count this thread's memory.
pub fn begin() {
    BYTES.set((0, 0));
}

/// Returns the most bytes that this thread held at one time since [`begin`].
pub fn peak() -> usize {
    usize::try_from(BYTES.get().1).unwrap_or(0)
}

fn note(change: isize) {
    // The last memory of a thread is freed after its values are gone.
    let _ = BYTES.try_with(|bytes| {
        let (held, most) = bytes.get();
        let held = held.wrapping_add(change);
        bytes.set((held, most.max(held)));
    });
}

fn signed(size: usize) -> isize {
    isize::try_from(size).unwrap_or(isize::MAX)
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: each method passes its arguments on to the system's allocator. `note` allocates nothing.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note(signed(layout.size()));
        // SAFETY: the caller's promise.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        note(-signed(layout.size()));
        // SAFETY: the caller's promise.
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        note(signed(layout.size()));
        // SAFETY: the caller's promise.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        note(signed(size).wrapping_sub(signed(layout.size())));
        // SAFETY: the caller's promise.
        unsafe { System.realloc(block, layout, size) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_memory_of_a_thread_is_known_after_it_was_freed() {
        begin();
        let kept = vec![0_u8; 10_000];
        drop(vec![0_u8; 50_000]);
        std::thread::spawn(|| drop(vec![0_u8; 1_000_000])).join().expect("it only allocates");
        assert!((60_000..100_000).contains(&peak()), "{}", peak());
        drop(kept);
    }
}
