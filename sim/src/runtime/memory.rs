//! A global allocator that accounts memory per member, so that a run can check memory limits.
//!
//! Every binary that links the simulator uses it. It forwards to mimalloc and appends a tag to each
//! block, naming the [`Heap`] that was [entered](Heap::enter) at allocation time. The block is
//! credited back to that heap no matter which task frees it. The counters are thread-local, and
//! each run has its own thread, so concurrent runs don't disturb each other.
//!
//! Not counted: LMDB's `malloc` calls and memory map, and the allocator's own overhead.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

use libmimalloc_sys::{mi_option_purge_delay, mi_option_set};
use mimalloc::MiMalloc;

/// The maximum number of heaps per run.
const HEAPS_MAX: usize = 8;

/// An allocation costs one unit of CPU work, plus one per this many bytes, which take about as long
/// to fill.
const BYTES_PER_UNIT: usize = 256;

/// How many allocations had a size in `low..high`.
#[derive(Clone, Copy)]
struct SizeCount {
    low: usize,
    high: usize,
    seen: u64,
}

thread_local! {
    static COUNTED: Cell<SizeCount> = const { Cell::new(SizeCount { low: 0, high: 0, seen: 0 }) };
    /// The heap that new blocks are charged to.
    static ENTERED: Cell<Heap> = const { Cell::new(Heap::NONE) };
    /// The usage of this thread's heaps, by machine index.
    static HEAPS: [Cell<Usage>; HEAPS_MAX] =
        const { [const { Cell::new(Usage::of(Heap::NONE)) }; HEAPS_MAX] };
}

/// The memory account of one member. Valid only on the thread that created it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heap(u32);

#[derive(Clone, Copy, Debug)]
pub struct Usage {
    heap: Heap,
    /// Bytes currently allocated.
    pub bytes: usize,
    /// The maximum that `bytes` has reached.
    pub peak: usize,
    /// The CPU cost of all allocations so far, in the units of `runtime::cpu`.
    pub work: usize,
}

impl Usage {
    const fn of(heap: Heap) -> Self {
        Self { heap, bytes: 0, peak: 0, work: 0 }
    }
}

impl Heap {
    /// For the simulator's own memory, such as packets and the disk's undo log.
    pub const NONE: Self = Self(0);

    /// Makes an empty heap for the machine with this index.
    pub fn new(machine: usize) -> Self {
        // Tags are unique across runs, because a block in a static can outlive its run, and freeing
        // it must not credit a later run's heap.
        static MADE: AtomicU32 = AtomicU32::new(1);
        assert!(machine < HEAPS_MAX, "machine {machine}");
        let tag = MADE.fetch_add(1, Ordering::Relaxed) as usize * HEAPS_MAX + machine;
        let heap = Self(u32::try_from(tag).expect("no campaign has that many runs"));
        HEAPS.with(|heaps| heaps[machine].set(Usage::of(heap)));
        heap
    }

    /// Charges new blocks to this heap until the guard is dropped.
    pub fn enter(self) -> Entered {
        Entered(ENTERED.replace(self))
    }

    pub fn usage(self) -> Usage {
        HEAPS.with(|heaps| heaps[self.0 as usize % HEAPS_MAX].get())
    }

    /// Accounts for a block going from `from` to `to` bytes. Allocations come from 0, and frees go
    /// to 0.
    #[inline]
    fn resize(self, from: usize, to: usize) {
        if self == Self::NONE {
            return;
        }
        let mut usage = self.usage();
        if usage.heap == self {
            usage.bytes = (usage.bytes + to).saturating_sub(from);
            usage.peak = usage.peak.max(usage.bytes);
            usage.work += usize::from(to > 0) + to.saturating_sub(from) / BYTES_PER_UNIT;
            HEAPS.with(|heaps| heaps[self.0 as usize % HEAPS_MAX].set(usage));
        }
    }
}

/// Restores the previous heap when dropped.
#[must_use = "the heap is left at once"]
pub struct Entered(Heap);

impl Drop for Entered {
    fn drop(&mut self) {
        ENTERED.set(self.0);
    }
}

/// Starts counting, from zero, this thread's allocations whose size is in `sizes`.
pub fn count(sizes: Range<usize>) {
    COUNTED.set(SizeCount { low: sizes.start, high: sizes.end, seen: 0 });
}

/// Returns how many allocations this thread has counted since [`count`].
pub fn counted() -> u64 {
    COUNTED.get().seen
}

fn note(size: usize) {
    let SizeCount { low, high, seen } = COUNTED.get();
    if (low..high).contains(&size) {
        COUNTED.set(SizeCount { low, high, seen: seen + 1 });
    }
}

/// Stops mimalloc from returning freed memory to the OS. To schedule that, it reads the clock,
/// which madsim intercepts, so a `free` inside madsim would re-enter madsim.
pub(crate) fn disable_purging() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    // SAFETY: The call stores one word, and each of its values is valid for concurrent readers.
    ONCE.call_once(|| unsafe { mi_option_set(mi_option_purge_delay, -1) });
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Returns the layout of a block of `size` bytes with its tag.
#[inline]
fn tagged(layout: Layout, size: usize) -> Option<Layout> {
    Layout::from_size_align(size + size_of::<Heap>(), layout.align()).ok()
}

/// Accounts for a (re)allocation and writes the block's tag. Passes a null `block` through.
///
/// # Safety
/// `block` must be null, or have room for `to` bytes plus a tag.
#[inline]
unsafe fn tag(block: *mut u8, heap: Heap, from: usize, to: usize) -> *mut u8 {
    if !block.is_null() {
        note(to);
        heap.resize(from, to);
        // SAFETY: the caller guarantees room for the tag.
        unsafe { block.add(to).cast::<Heap>().write_unaligned(heap) };
    }
    block
}

/// Returns the block's heap, and the layout (including the tag) that mimalloc allocated.
///
/// # Safety
/// `block` must have been returned by this allocator for `layout`.
#[inline]
unsafe fn origin(block: *mut u8, layout: Layout) -> (Heap, Layout) {
    // SAFETY: `tagged` accepted this layout at allocation time, and `tag` wrote the tag.
    unsafe {
        let heap = block.add(layout.size()).cast::<Heap>().read_unaligned();
        (heap, tagged(layout, layout.size()).unwrap_unchecked())
    }
}

// SAFETY: each method forwards to mimalloc with a layout enlarged by the tag. The accounting can't
// re-enter the allocator: it doesn't allocate, and its thread-locals are `const` and have no
// destructors.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(whole) = tagged(layout, layout.size()) else { return std::ptr::null_mut() };
        // SAFETY: the layout is not empty, and has room for the tag.
        unsafe { tag(MiMalloc.alloc(whole), ENTERED.get(), 0, layout.size()) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: `GlobalAlloc` requires that we allocated `block` with `layout`.
        unsafe {
            let (heap, whole) = origin(block, layout);
            heap.resize(layout.size(), 0);
            MiMalloc.dealloc(block, whole);
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let Some(whole) = tagged(layout, layout.size()) else { return std::ptr::null_mut() };
        // SAFETY: the layout is not empty, and has room for the tag.
        unsafe { tag(MiMalloc.alloc_zeroed(whole), ENTERED.get(), 0, layout.size()) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let Some(new) = tagged(layout, size) else { return std::ptr::null_mut() };
        // SAFETY: as in `dealloc`, and the new size includes room for the tag.
        unsafe {
            let (heap, whole) = origin(block, layout);
            tag(MiMalloc.realloc(block, whole, new.size()), heap, layout.size(), size)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_belongs_to_the_heap_that_allocated_it_whoever_frees_it() {
        let one = Heap::new(0);
        let other = Heap::new(1);
        let allocate = |heap: Heap, bytes| {
            let _entered = heap.enter();
            std::hint::black_box(Vec::<u8>::with_capacity(bytes))
        };
        let mut first = allocate(one, 1_000);
        let _second = allocate(other, 70);
        let _third = allocate(Heap::NONE, 5);
        let _entered = other.enter();
        first.reserve_exact(3_000);
        assert_eq!((one.usage().bytes, other.usage().bytes), (3_000, 70));
        drop(std::hint::black_box(first));
        assert_eq!((one.usage().bytes, one.usage().peak, other.usage().bytes), (0, 3_000, 70));
    }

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
