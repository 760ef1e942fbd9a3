//! A global allocator that wraps the system allocator and counts heap usage, both per thread and
//! for the whole process, so that the fuzzer can measure what an input costs.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering::Relaxed};

#[derive(Clone, Copy)]
struct Usage {
    /// Bytes allocated minus bytes freed. Negative if the thread has freed older allocations.
    held: isize,
    peak: isize,
}

impl Usage {
    const ZERO: Self = Self { held: 0, peak: 0 };
}

thread_local! {
    /// This thread's heap usage since [`begin`].
    static BYTES: Cell<Usage> = const { Cell::new(Usage::ZERO) };
    /// The number of allocations that this thread has made.
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

/// The same counters for the whole process. Bytes are counted since [`begin_process`].
static PROCESS_HELD: AtomicIsize = AtomicIsize::new(0);
static PROCESS_PEAK: AtomicIsize = AtomicIsize::new(0);
static PROCESS_ALLOCATIONS: AtomicUsize = AtomicUsize::new(0);

/// Resets this thread's byte counters.
pub(crate) fn begin() {
    BYTES.set(Usage::ZERO);
}

/// Returns this thread's peak heap growth since [`begin`], in bytes.
pub(crate) fn peak() -> usize {
    usize::try_from(BYTES.get().peak).unwrap_or(0)
}

/// Resets the process-wide byte counters.
pub(crate) fn begin_process() {
    PROCESS_HELD.store(0, Relaxed);
    PROCESS_PEAK.store(0, Relaxed);
}

/// Returns the process's peak heap growth since [`begin_process`], in bytes.
pub(crate) fn process_peak() -> usize {
    usize::try_from(PROCESS_PEAK.load(Relaxed)).unwrap_or(0)
}

/// Returns the total number of allocations made by all threads except the calling one.
pub(crate) fn allocations_of_others() -> usize {
    PROCESS_ALLOCATIONS.load(Relaxed) - ALLOCATIONS.get()
}

fn note(change: isize) {
    let held = PROCESS_HELD.fetch_add(change, Relaxed).wrapping_add(change);
    if change > 0 {
        PROCESS_PEAK.fetch_max(held, Relaxed);
        PROCESS_ALLOCATIONS.fetch_add(1, Relaxed);
        let _ = ALLOCATIONS.try_with(|count| count.set(count.get() + 1));
    }
    // `try_with`, because an exiting thread may still free memory after its thread-locals are gone.
    let _ = BYTES.try_with(|bytes| {
        let Usage { held, peak } = bytes.get();
        let held = held.wrapping_add(change);
        bytes.set(Usage { held, peak: peak.max(held) });
    });
}

fn signed(size: usize) -> isize {
    isize::try_from(size).unwrap_or(isize::MAX)
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every method forwards its arguments unchanged to `System`. `note` doesn't allocate, so it
// can't re-enter the allocator.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note(signed(layout.size()));
        // SAFETY: our caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        note(-signed(layout.size()));
        // SAFETY: our caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        note(signed(layout.size()));
        // SAFETY: our caller upholds the contract of `GlobalAlloc::alloc_zeroed`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        note(signed(size).wrapping_sub(signed(layout.size())));
        // SAFETY: our caller upholds the contract of `GlobalAlloc::realloc`.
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
