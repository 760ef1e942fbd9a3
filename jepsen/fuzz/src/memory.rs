//! Counts the memory that each thread and the whole process have allocated, so that the fuzzer can
//! see what an input costs.
//!
//! Every program that contains this module uses this allocator. It passes each call on to the
//! system's allocator.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering::Relaxed};

thread_local! {
    /// The bytes that this thread has allocated and not freed since [`begin`], and the largest
    /// number so far. The first one is negative if the thread frees older memory.
    static BYTES: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
    /// The number of this thread's allocations.
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

/// The same numbers for all threads together. The bytes count from [`begin_process`].
static PROCESS_HELD: AtomicIsize = AtomicIsize::new(0);
static PROCESS_MOST: AtomicIsize = AtomicIsize::new(0);
static PROCESS_ALLOCATIONS: AtomicUsize = AtomicUsize::new(0);

/// Starts to count this thread's memory.
pub(crate) fn begin() {
    BYTES.set((0, 0));
}

/// Returns the most bytes that this thread held at one time since [`begin`].
pub(crate) fn peak() -> usize {
    usize::try_from(BYTES.get().1).unwrap_or(0)
}

/// Starts to count the memory of all threads.
pub(crate) fn begin_process() {
    PROCESS_HELD.store(0, Relaxed);
    PROCESS_MOST.store(0, Relaxed);
}

/// Returns the most bytes that all threads held at one time since [`begin_process`].
pub(crate) fn process_peak() -> usize {
    usize::try_from(PROCESS_MOST.load(Relaxed)).unwrap_or(0)
}

/// Returns how often the other threads have allocated.
pub(crate) fn allocations_of_others() -> usize {
    PROCESS_ALLOCATIONS.load(Relaxed) - ALLOCATIONS.get()
}

fn note(change: isize) {
    let held = PROCESS_HELD.fetch_add(change, Relaxed).wrapping_add(change);
    if change > 0 {
        PROCESS_MOST.fetch_max(held, Relaxed);
        PROCESS_ALLOCATIONS.fetch_add(1, Relaxed);
        let _ = ALLOCATIONS.try_with(|count| count.set(count.get() + 1));
    }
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
