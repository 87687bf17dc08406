//! Replaces the standard library's allocator and `memcmp`, which otherwise account for half of the
//! instructions that a cash payment executes.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ffi::c_void;
use std::ptr::null_mut;

/// The smallest block size, which is also the alignment of every block.
const MIN_BLOCK_BYTES: usize = 8;
const MAX_BLOCK_BYTES: usize = 16 << 10;
const SIZE_CLASSES: usize = MAX_BLOCK_BYTES.ilog2() as usize + 1;
const CHUNK_WORDS: usize = (60 << 10) / size_of::<u64>();
const CHUNK: Layout = Layout::new::<[u64; CHUNK_WORDS]>();

/// Part of the initial memory, so that a typical call needs no more. To grow a guest's memory, the
/// node has to copy all of it.
static mut FIRST_CHUNK: [u64; CHUNK_WORDS] = [0; CHUNK_WORDS];

#[global_allocator]
static ALLOCATOR: Allocator = Allocator {
    free: [const { Cell::new(null_mut()) }; SIZE_CLASSES],
    chunk: Cell::new((&raw mut FIRST_CHUNK).cast()),
    unused: Cell::new(CHUNK.size()),
};

/// Segregated free lists for small blocks. The standard allocator serves all other requests.
struct Allocator {
    /// For each `n`, the first free block of 2ⁿ bytes. A free block starts with the next address.
    free: [Cell<*mut u8>; SIZE_CLASSES],
    /// The chunk whose first `unused` bytes provide new blocks.
    chunk: Cell<*mut u8>,
    unused: Cell<usize>,
}

// SAFETY: The sandbox has no threads.
unsafe impl Sync for Allocator {}

/// Returns the smallest `n` for which a block of 2ⁿ bytes fits the non-empty `layout`.
fn size_class(layout: Layout) -> Option<usize> {
    let is_small = layout.size() <= MAX_BLOCK_BYTES && layout.align() <= MIN_BLOCK_BYTES;
    let last_offset = layout.size().wrapping_sub(1) | (MIN_BLOCK_BYTES - 1);
    is_small.then(|| (usize::BITS - last_offset.leading_zeros()) as usize)
}

// SAFETY: Blocks are disjoint and aligned parts of chunks that are never freed. A block returns to
// the list of its own size, because the caller passes the same layout to both functions.
unsafe impl GlobalAlloc for Allocator {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(class) = size_class(layout) else {
            return alloc_large(layout);
        };
        let block = self.free[class].get();
        if !block.is_null() {
            // SAFETY: `dealloc` wrote an address to the block.
            self.free[class].set(unsafe { block.cast::<*mut u8>().read() });
            return block;
        }
        if self.unused.get() < 1 << class {
            let chunk = alloc_large(CHUNK);
            if chunk.is_null() {
                return chunk;
            }
            self.chunk.set(chunk);
            self.unused.set(CHUNK.size());
        }
        self.unused.set(self.unused.get() - (1 << class));
        self.chunk.get().wrapping_add(self.unused.get())
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match size_class(layout) {
            // SAFETY: The block is unused, and has the size and alignment for an address.
            Some(class) => unsafe {
                block.cast::<*mut u8>().write(self.free[class].replace(block))
            },
            // SAFETY: The block came from `alloc_large`, with this layout.
            None => unsafe { dealloc_large(block, layout) },
        }
    }
}

// These two are not inlined, because a call costs fuel for the whole body of a function.
#[inline(never)]
fn alloc_large(layout: Layout) -> *mut u8 {
    assert!(layout.size() > 0);
    // SAFETY: The layout is not empty.
    unsafe { System.alloc(layout) }
}

#[inline(never)]
unsafe fn dealloc_large(block: *mut u8, layout: Layout) {
    // SAFETY: The caller passes a block from `alloc_large`, with its layout.
    unsafe { System.dealloc(block, layout) }
}

/// Compares eight bytes at a time. The standard library's version compares single bytes.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn memcmp(left: *const c_void, right: *const c_void, mut length: usize) -> i32 {
    let mut left = left.cast::<u8>();
    let mut right = right.cast::<u8>();
    // SAFETY: The caller guarantees `length` readable bytes at both addresses.
    unsafe {
        let word = |at: *const u8| at.cast::<u64>().read_unaligned();
        while length >= 8 && word(left) == word(right) {
            left = left.add(8);
            right = right.add(8);
            length -= 8;
        }
        while length > 0 {
            if *left != *right {
                return i32::from(*left) - i32::from(*right);
            }
            left = left.add(1);
            right = right.add(1);
            length -= 1;
        }
    }
    0
}
