//! The allocator: mimalloc, except for huge blocks.
//!
//! mimalloc copies a block that grows, and keeps freed blocks for a second. A buffer that doubles to 100 MiB then takes 228 MiB, on each
//! thread that has just had one. The C library maps each huge block separately, moves its pages when it grows, and returns them at once.

#![allow(unsafe_code)] // `GlobalAlloc` is an unsafe trait

use std::alloc::{GlobalAlloc, Layout, System};

use mimalloc::MiMalloc;

/// glibc may keep smaller blocks in its heaps.
const HUGE_BYTES: usize = 32 << 20;

pub struct Allocator;

// SAFETY: a block's size decides which allocator owns it, and callers pass the size that the block has.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { if layout.size() < HUGE_BYTES { MiMalloc.alloc(layout) } else { System.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { if layout.size() < HUGE_BYTES { MiMalloc.alloc_zeroed(layout) } else { System.alloc_zeroed(layout) } }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe {
            if layout.size() < HUGE_BYTES { MiMalloc.dealloc(block, layout) } else { System.dealloc(block, layout) }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        match (layout.size() < HUGE_BYTES, size < HUGE_BYTES) {
            (true, true) => unsafe { MiMalloc.realloc(block, layout, size) },
            (false, false) => unsafe { System.realloc(block, layout, size) },
            // SAFETY: the caller guarantees that `size` is valid with this alignment. After a failure the old block stays.
            _ => unsafe {
                let new = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
                if !new.is_null() {
                    new.copy_from_nonoverlapping(block, size.min(layout.size()));
                    self.dealloc(block, layout);
                }
                new
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::HUGE_BYTES;

    #[test]
    fn a_block_keeps_its_bytes_when_it_changes_its_allocator() {
        let bytes: Vec<u8> = (0..=250).cycle().take(10_000).collect();
        let mut block = bytes.clone();
        for capacity in [HUGE_BYTES - 1, HUGE_BYTES, 2 * HUGE_BYTES] {
            block.reserve_exact(capacity - block.len());
        }
        block.shrink_to_fit();
        assert_eq!(block, bytes);
    }
}
