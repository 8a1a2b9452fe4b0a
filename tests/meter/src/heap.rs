//! A global allocator that counts the bytes on the heap, and those ever allocated. All members of a
//! scenario run on one thread, so that thread's heap, divided by their number, estimates the memory
//! of one member.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    // The count is signed, because a thread may free memory that another thread has allocated.
    static ALLOCATED: Cell<isize> = const { Cell::new(0) };
    static REQUESTED: Cell<u64> = const { Cell::new(0) };
}

/// The system's allocator, with a counter for each thread.
pub struct CountingAllocator;

/// Returns the bytes that this thread has allocated and not freed; zero under another allocator.
pub(crate) fn allocated() -> usize {
    usize::try_from(ALLOCATED.get()).unwrap_or_default()
}

/// Returns the bytes that this thread has ever allocated; zero under another allocator.
pub(crate) fn requested() -> u64 {
    REQUESTED.get()
}

fn count(added: usize, removed: usize) {
    REQUESTED.set(REQUESTED.get() + added as u64);
    ALLOCATED.set(ALLOCATED.get() + added.cast_signed() - removed.cast_signed());
}

// SAFETY: Each call goes to `System` unchanged, and the counter does not allocate.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        // SAFETY: The caller keeps the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(0, layout.size());
        // SAFETY: The caller keeps the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size, layout.size());
        // SAFETY: The caller keeps the contract of `realloc`.
        unsafe { System.realloc(pointer, layout, size) }
    }
}
