//! Counts the allocations of a run, so that it can see what a request costs the server.
//!
//! Every program that links the simulator uses this allocator. It passes each call on to
//! mimalloc, and adds a tag behind each block. The tag names the [`Heap`] that was
//! [entered](Heap::enter) when the block was allocated. So each member has a heap of its own,
//! whoever frees its blocks. A run has its own thread, so it sees only its own allocations.
//!
//! Left out: what LMDB allocates with `malloc`, its memory map, and the overhead of a real
//! allocator.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

use mimalloc::MiMalloc;

/// The most heaps that a run can have.
const HEAPS_MAX: usize = 8;

/// To fill this many bytes takes about as long as an allocation. Each is one unit of work.
const BYTES_PER_UNIT: usize = 256;

thread_local! {
    /// The sizes that this thread counts, and how many allocations had one of them.
    static COUNTED: Cell<(usize, usize, u64)> = const { Cell::new((0, 0, 0)) };
    /// The heap of new blocks.
    static ENTERED: Cell<Heap> = const { Cell::new(Heap::NONE) };
    /// The heaps of this thread.
    static HEAPS: [Cell<Usage>; HEAPS_MAX] =
        const { [const { Cell::new(Usage::of(Heap::NONE)) }; HEAPS_MAX] };
}

/// The blocks that one member has allocated. It belongs to the thread that made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heap(u32);

/// The counts of a heap.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    heap: Heap,
    /// The bytes that are allocated now.
    pub bytes: usize,
    /// The most bytes that were allocated at a time.
    pub peak: usize,
    /// The units of work of all allocations so far.
    pub work: usize,
}

impl Usage {
    const fn of(heap: Heap) -> Self {
        Self { heap, bytes: 0, peak: 0, work: 0 }
    }
}

impl Heap {
    /// For blocks that belong to no member, such as packets, or what a disk must remember.
    pub const NONE: Self = Self(0);

    /// Makes an empty heap for the machine with this index.
    pub fn new(machine: usize) -> Self {
        // A block may outlive its run in a static variable. Its tag must not mean a heap of another
        // run then.
        static MADE: AtomicU32 = AtomicU32::new(1);
        assert!(machine < HEAPS_MAX, "machine {machine}");
        let tag = MADE.fetch_add(1, Ordering::Relaxed) as usize * HEAPS_MAX + machine;
        let heap = Self(u32::try_from(tag).expect("no campaign has that many runs"));
        HEAPS.with(|heaps| heaps[machine].set(Usage::of(heap)));
        heap
    }

    /// Lets new blocks belong to this heap until the guard is dropped.
    pub fn enter(self) -> Entered {
        Entered(ENTERED.replace(self))
    }

    /// Returns its counts.
    pub fn usage(self) -> Usage {
        HEAPS.with(|heaps| heaps[self.0 as usize % HEAPS_MAX].get())
    }

    /// Notes that a block has changed its size. A block that does not exist has the size 0.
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

/// Returns to the previous heap when it is dropped.
#[must_use = "the heap is left at once"]
pub struct Entered(Heap);

impl Drop for Entered {
    fn drop(&mut self) {
        ENTERED.set(self.0);
    }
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

/// Makes mimalloc keep freed memory. Otherwise it would read the clock to schedule the release.
/// madsim answers that call, and may be the very code that is freeing memory.
pub(crate) fn disable_purging() {
    const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
    static ONCE: std::sync::Once = std::sync::Once::new();
    // SAFETY: The call stores one word, and each of its values is valid for concurrent readers.
    ONCE.call_once(|| unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY, -1) });
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Returns the layout of a block of `size` bytes with its tag.
#[inline]
fn tagged(layout: Layout, size: usize) -> Option<Layout> {
    Layout::from_size_align(size + size_of::<Heap>(), layout.align()).ok()
}

/// Writes the tag of a block that has changed its size, unless the allocation has failed.
///
/// # Safety
/// The block is null, or it has room for `to` bytes and a tag.
#[inline]
unsafe fn tag(block: *mut u8, heap: Heap, from: usize, to: usize) -> *mut u8 {
    if !block.is_null() {
        note(to);
        heap.resize(from, to);
        // SAFETY: the caller's promise.
        unsafe { block.add(to).cast::<Heap>().write_unaligned(heap) };
    }
    block
}

/// Returns the heap of a block, and the layout with which mimalloc has allocated it.
///
/// # Safety
/// This allocator has returned the block for this layout.
#[inline]
unsafe fn origin(block: *mut u8, layout: Layout) -> (Heap, Layout) {
    // SAFETY: `tagged` has accepted this layout, and `tag` has written behind the block.
    unsafe {
        let heap = block.add(layout.size()).cast::<Heap>().read_unaligned();
        (heap, tagged(layout, layout.size()).unwrap_unchecked())
    }
}

// SAFETY: each method passes its arguments on to mimalloc, always with room for the
// tag. The counting allocates nothing, and its thread-local values need neither initialisation nor
// a destructor.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(whole) = tagged(layout, layout.size()) else { return std::ptr::null_mut() };
        // SAFETY: the layout is not empty, and has room for the tag.
        unsafe { tag(MiMalloc.alloc(whole), ENTERED.get(), 0, layout.size()) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller's promise.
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
        // SAFETY: the caller's promise. The new size has room for the tag.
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
        let (one, other) = (Heap::new(0), Heap::new(1));
        let allocate = |heap: Heap, bytes| {
            let _entered = heap.enter();
            std::hint::black_box(Vec::<u8>::with_capacity(bytes))
        };
        let (mut first, _second, _third) =
            (allocate(one, 1_000), allocate(other, 70), allocate(Heap::NONE, 5));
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
