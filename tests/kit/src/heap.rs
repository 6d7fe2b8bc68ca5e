//! Measures the heap use of each thread, in a program whose global allocator is [`Counting`].
#![allow(unsafe_code)] // A global allocator.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static USED: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

/// The bytes that this thread has allocated and not freed.
#[must_use]
pub fn used() -> isize {
    USED.get()
}

/// Starts a measurement. The result returns the most additional bytes that this thread has held since.
pub fn watch_peak() -> impl Fn() -> isize {
    let before = used();
    assert_ne!(PEAK.replace(before), 0, "this program does not count its allocations");
    move || PEAK.get() - before
}

fn count(bytes: isize) {
    USED.set(used() + bytes);
    PEAK.set(PEAK.get().max(used()));
}

/// The system allocator, with counters.
pub struct Counting;

// SAFETY: all requests go to the system allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: the caller's guarantees are those that the system allocator needs.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        // SAFETY: as above.
        unsafe { System.dealloc(pointer, layout) }
    }
}
