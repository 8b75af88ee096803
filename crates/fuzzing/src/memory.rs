//! A counting allocator, with which each target bounds the memory that an input may take.

#![allow(unsafe_code)] // `GlobalAlloc` is an unsafe trait

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// Tracks the live and peak bytes of each thread.
struct Counting;

thread_local! {
    static LIVE: Cell<usize> = const { Cell::new(0) };
    static PEAK: Cell<usize> = const { Cell::new(0) };
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

// SAFETY: every call goes to the system's allocator unchanged; the counters allocate nothing.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note(layout.size());
        unsafe { System.alloc(layout) }
    }

    /// Untouched zero pages take no memory, but requesting gigabytes of them is still a bug.
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        note(layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        LIVE.set(LIVE.get().saturating_sub(layout.size()));
        unsafe { System.dealloc(pointer, layout) }
    }
}

fn note(size: usize) {
    let live = LIVE.get() + size;
    LIVE.set(live);
    ALLOCATIONS.set(ALLOCATIONS.get() + 1);
    PEAK.set(PEAK.get().max(live));
}

#[global_allocator]
static COUNTING: Counting = Counting;

#[derive(Clone, Copy, Debug)]
pub struct Usage {
    pub peak_bytes: usize,
    pub allocations: usize,
}

/// Runs `work`, and returns what it has allocated on this thread.
pub fn measure<T>(work: impl FnOnce() -> T) -> (T, Usage) {
    let (live, allocations) = (LIVE.get(), ALLOCATIONS.get());
    PEAK.set(live);
    let result = work();
    (result, Usage { peak_bytes: PEAK.get() - live, allocations: ALLOCATIONS.get() - allocations })
}

/// The memory that an input may take: a base amount, plus an amount for each of its bytes.
#[derive(Clone, Copy, Debug)]
pub struct Bound {
    pub base: usize,
    pub per_byte: usize,
}

impl Bound {
    /// Runs `work`, and panics if its peak memory exceeds the bound for an input of `len` bytes.
    pub fn enforce<T>(self, len: usize, work: impl FnOnce() -> T) -> T {
        let (result, Usage { peak_bytes: peak, .. }) = measure(work);
        let allowed = self.base + len * self.per_byte;
        assert!(peak <= allowed, "{peak} bytes of memory for an input of {len}; {allowed} are allowed");
        result
    }
}
