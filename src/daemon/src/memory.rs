//! Gives free memory back to the kernel, on a thread of its own.
//!
//! The allocator keeps memory that was freed, and gives it back a second later. By default, the
//! thread that needs new memory just then has to do this. After a busy time, one such call took 75
//! ms, and all clients waited for that thread. We therefore set mimalloc's purge delay too high to
//! expire, and a worker purges instead.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::c_long;
use std::time::Duration;

use libmimalloc_sys::{
    mi_collect, mi_option_arena_purge_min_size, mi_option_get, mi_option_purge_delay, mi_option_set,
};
#[cfg(target_os = "linux")]
use mainstay_runtime::optional::Call;
use mainstay_runtime::{Executor, Runtime};
use mimalloc::MiMalloc;
use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous, munmap};

/// Allocations of at least this size get their own `mmap`. Ordinary requests stay below it.
const MAPPED_BYTES_MIN: usize = 4 << 20;
/// The alignment that every mapping has.
const PAGE_BYTES_MIN: usize = 4096;

/// The allocator. Huge blocks bypass mimalloc, so they grow without a copy and return to the kernel
/// immediately. Otherwise, the vectors of one large deletion would take twice the memory.
pub(crate) struct Allocator;

fn is_mapped(layout: Layout) -> bool {
    layout.size() >= MAPPED_BYTES_MIN && layout.align() <= PAGE_BYTES_MIN
}

// SAFETY: A block's layout decides where it comes from, and the caller passes the same layout when
// it resizes or frees the block. A new mapping is aligned to a page and filled with zeros.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe {
            if is_mapped(layout) { self.alloc_zeroed(layout) } else { MiMalloc.alloc(layout) }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if !is_mapped(layout) {
            return unsafe { MiMalloc.alloc_zeroed(layout) };
        }
        let null = std::ptr::null_mut();
        let access = ProtFlags::READ | ProtFlags::WRITE;
        unsafe { mmap_anonymous(null, layout.size(), access, MapFlags::PRIVATE) }
            .unwrap_or(null)
            .cast()
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if is_mapped(layout) {
            // Ignore an error: it only leaks the block.
            let _ = unsafe { munmap(block.cast(), layout.size()) };
        } else {
            unsafe { MiMalloc.dealloc(block, layout) }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, old: Layout, size: usize) -> *mut u8 {
        unsafe {
            let new = Layout::from_size_align_unchecked(size, old.align());
            if !is_mapped(old) && !is_mapped(new) {
                return MiMalloc.realloc(block, old, size);
            }
            #[cfg(target_os = "linux")]
            if is_mapped(old) && is_mapped(new) && Call::Mremap.is_allowed() {
                use rustix::mm::{MremapFlags, mremap};
                if let Ok(moved) = mremap(block.cast(), old.size(), size, MremapFlags::MAYMOVE) {
                    return moved.cast();
                }
            }
            let moved = self.alloc(new);
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, size.min(old.size()));
                self.dealloc(block, old);
            }
            moved
        }
    }
}

/// mimalloc's default for `purge_delay`, in milliseconds. Any other value is the operator's.
const DEFAULT_DELAY: c_long = 1000;

/// A purge delay of one hour. It never expires, because each purge by the worker restarts it. With
/// 0 or less, mimalloc would not schedule any memory for the worker to purge.
const NEVER: c_long = 3_600_000;

/// The smallest range that a purge returns, in KiB. mimalloc's default of 2 MiB keeps huge pages
/// whole, but the server has none.
const PURGE_KIB_MIN: c_long = 64;

/// The longest pause between two purges. With a shorter one, the server would often release memory
/// only to fault it in again.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Scales the pause between purges: one millisecond per this many bytes of usable memory, up to
/// `PAUSE_MAX`. A small container must purge more often. Under large writes, the full pause leaves
/// about 60 MB of freed memory in the allocator.
const BYTES_PER_MILLISECOND: usize = 2 << 20;

/// Turns off mimalloc's automatic purging, unless the operator has set `MIMALLOC_PURGE_DELAY`.
/// Returns `true` if it did, and the caller must then call [`give_back`]. Call this before any
/// other thread starts.
pub(crate) fn leave_to_worker() -> bool {
    // SAFETY: There is no other thread, and the functions only read and write the numbers of
    // options.
    unsafe {
        let is_default = mi_option_get(mi_option_purge_delay) == DEFAULT_DELAY;
        if is_default {
            mi_option_set(mi_option_purge_delay, NEVER);
            mi_option_set(mi_option_arena_purge_min_size, PURGE_KIB_MIN);
        }
        is_default
    }
}

/// Starts the worker that periodically returns free memory to the kernel.
pub(crate) fn give_back(runtime: &Runtime) {
    let clock = runtime.clone();
    drop(runtime.spawn(Executor::Serve, "give memory back", async move {
        loop {
            let usable = clock.memory().usable();
            let millis = (usable / BYTES_PER_MILLISECOND).max(50);
            let pause = PAUSE_MAX.min(Duration::from_millis(millis as u64));
            // Lower the worker's priority only if memory is plentiful, because a low-priority
            // thread hardly runs while the member is busy.
            let worker = clock.computer("memory", pause == PAUSE_MAX);
            while clock.memory().usable() == usable {
                let until = clock.now() + Duration::from_secs(5);
                while clock.now() < until {
                    clock.sleep(pause).await;
                    // SAFETY: Any thread may call this function at any time.
                    worker.run(|| unsafe { mi_collect(true) });
                }
            }
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_keeps_its_content_when_it_crosses_the_size_for_mappings() {
        let mut numbers = Vec::new();
        (0..2_000_000_u64).for_each(|number| numbers.push(number));
        for len in [1_000_000, 1000] {
            numbers.truncate(len);
            numbers.shrink_to_fit();
            assert!(numbers.iter().copied().eq(0..len as u64));
        }
    }

    /// A new release of the library may have another default.
    #[test]
    fn the_default_delay_is_that_of_the_library() {
        // SAFETY: The function only reads a number.
        assert_eq!(unsafe { mi_option_get(mi_option_purge_delay) }, DEFAULT_DELAY);
    }
}
