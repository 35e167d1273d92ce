//! The global allocator, which releases large allocations to the kernel incrementally.
//!
//! Unmapping costs at least 0.15 ms per MiB, so a task that drops a 100 MB buffer would stall its core for 15
//! ms. Freeing it on another thread would hold locks that the reactors need to allocate. Instead, a large
//! block freed on a reactor thread is deferred, and its pages are released over the following loop
//! iterations. That keeps up with the rate at which tasks can fill new memory, and the deferred bytes are
//! bounded in any case.
//!
//! Every program that uses this crate gets this allocator. It wraps the system allocator and passes smaller
//! blocks and other threads straight through.
//!
//! It also disables glibc's fastbins. By default, glibc coalesces all freed small blocks when the next larger
//! block is allocated or freed, which took 13 ms after a response covering 9,000 topics.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr;

use crate::limits::{
    DEFERRED_FREE_BYTES_MAX, LARGE_BLOCK_BYTES, MEMORY_RELEASE_BUDGET, MMAP_THRESHOLD_BYTES,
    RELEASE_CHUNK_BYTES, TRIM_THRESHOLD_BYTES,
};
use crate::time::{self, Instant};

#[global_allocator]
static ALLOCATOR: DeferredFreeAllocator = DeferredFreeAllocator;

struct DeferredFreeAllocator;

/// The list node of a deferred block, stored at the start of the block itself.
#[derive(Clone, Copy)]
struct DeferredBlock {
    next: *mut DeferredBlock,
    block: *mut u8,
    layout: Layout,
    /// The length of the prefix whose pages may still be resident.
    resident_bytes: usize,
}

thread_local! {
    /// The number of allocations and reallocations on this thread.
    pub(crate) static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
    /// Whether this thread runs a reactor that releases deferred blocks.
    static IS_DEFERRING: Cell<bool> = const { Cell::new(false) };
    /// The most recently deferred block.
    static DEFERRED_HEAD: Cell<*mut DeferredBlock> = const { Cell::new(ptr::null_mut()) };
    /// The total size of all deferred blocks.
    static DEFERRED_BYTES: Cell<usize> = const { Cell::new(0) };
}

const _: () =
    assert!(LARGE_BLOCK_BYTES > 2 * RELEASE_CHUNK_BYTES, "a large block must have space for its header");

// SAFETY: All memory comes from the system allocator. Each deferred block is later returned to it exactly
// once, with its layout.
unsafe impl GlobalAlloc for DeferredFreeAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: The caller upholds the `GlobalAlloc` contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: The caller upholds the `GlobalAlloc` contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: The caller upholds the `GlobalAlloc` contract.
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if layout.size() >= LARGE_BLOCK_BYTES
            && IS_DEFERRING.get()
            && DEFERRED_BYTES.get() + layout.size() <= DEFERRED_FREE_BYTES_MAX
        {
            // SAFETY: The block is large, and the caller has given up ownership.
            unsafe { defer_free(block, layout) };
        } else {
            // SAFETY: The caller upholds the `GlobalAlloc` contract.
            unsafe { System.dealloc(block, layout) };
        }
    }
}

/// Adds a block to this thread's deferred list.
///
/// # Safety
/// The caller must own `block`, which must be a large allocation from the system allocator with this layout.
#[allow(clippy::cast_ptr_alignment, reason = "the pointer is aligned explicitly")]
unsafe fn defer_free(block: *mut u8, layout: Layout) {
    let header = block.wrapping_add(block.align_offset(align_of::<DeferredBlock>())).cast::<DeferredBlock>();
    let deferred = DeferredBlock { next: DEFERRED_HEAD.get(), block, layout, resident_bytes: layout.size() };
    // SAFETY: The pointer is aligned, and the header fits within the block.
    unsafe { header.write(deferred) };
    DEFERRED_HEAD.set(header);
    DEFERRED_BYTES.set(DEFERRED_BYTES.get() + layout.size());
}

/// Returns `true` if any deferred blocks remain to be released.
pub(crate) fn has_deferred() -> bool {
    !DEFERRED_HEAD.get().is_null()
}

/// Releases deferred memory until the time budget that began at `start` is used up. Returns the current time.
pub(crate) fn release_deferred(start: Instant) -> Instant {
    let mut now = start;
    while has_deferred() && now.since(start) < MEMORY_RELEASE_BUDGET {
        release_chunk();
        now = time::now();
    }
    now
}

/// Releases the last resident chunk of the newest deferred block, or frees the block if no whole chunk
/// remains.
fn release_chunk() {
    let header = DEFERRED_HEAD.get();
    // SAFETY: `defer_free` wrote the header, and its page has not been released.
    let Some(deferred) = (unsafe { header.as_mut() }) else { return };
    // Release only whole, aligned chunks. The kernel rounds to pages, and the memory next to the block is not
    // ours.
    let end = (deferred.block.addr() + deferred.resident_bytes) / RELEASE_CHUNK_BYTES * RELEASE_CHUNK_BYTES;
    let from = end.saturating_sub(RELEASE_CHUNK_BYTES);
    if from < header.addr() + size_of::<DeferredBlock>() {
        return free(*deferred);
    }
    deferred.resident_bytes = from - deferred.block.addr();
    let chunk = deferred.block.wrapping_add(deferred.resident_bytes).cast();
    // SAFETY: The range is within the block, whose contents are dead. If the call fails, the pages are
    // released with the block.
    unsafe { libc::madvise(chunk, RELEASE_CHUNK_BYTES, libc::MADV_DONTNEED) };
}

/// Frees the block at the head of the deferred list.
fn free(deferred: DeferredBlock) {
    DEFERRED_HEAD.set(deferred.next);
    DEFERRED_BYTES.set(DEFERRED_BYTES.get() - deferred.layout.size());
    // SAFETY: The block came from this allocator with this layout. It was just unlinked, so it is freed only
    // once.
    unsafe { System.dealloc(deferred.block, deferred.layout) };
}

/// Configures glibc to coalesce small blocks on free and to always `mmap` large ones.
///
/// By default, glibc raises its `mmap` threshold up to 32 MB after it sees such a block freed, and a live
/// small block then retains all heap memory below it. These settings are process-wide.
fn tune_allocator() {
    #[cfg(target_env = "gnu")]
    for (parameter, value) in [
        (libc::M_MXFAST, 0),
        (libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES),
        (libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES),
    ] {
        // SAFETY: Other threads read the parameter atomically, and any value is valid for them.
        unsafe { libc::mallopt(parameter, value) };
    }
}

/// Defers this thread's large deallocations for the lifetime of the guard.
pub(crate) struct DeferredFreeGuard;

impl DeferredFreeGuard {
    pub(crate) fn new() -> Self {
        tune_allocator();
        IS_DEFERRING.set(true);
        Self
    }
}

impl Drop for DeferredFreeGuard {
    fn drop(&mut self) {
        IS_DEFERRING.set(false);
        // SAFETY: Same as in `release_chunk`.
        while let Some(deferred) = unsafe { DEFERRED_HEAD.get().as_ref() } {
            free(*deferred);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Builder, resident, sleep, take_longest_poll, yield_now};

    /// Returns a buffer whose pages have all been touched.
    async fn filled(bytes: usize, value: u8) -> Vec<u8> {
        let mut block = Vec::with_capacity(bytes);
        while block.len() < bytes {
            block.resize(bytes.min(block.len() + RELEASE_CHUNK_BYTES), value);
            yield_now().await;
        }
        block
    }

    #[test]
    fn dropping_large_block_does_not_stall_reactor() {
        let longest = Builder::new("test").run(|| async {
            let mut longest = Vec::new();
            for _ in 0..5 {
                let block = filled(128 << 20, 1).await;
                let addresses: Vec<usize> =
                    block.chunks(1 << 20).map(|piece| piece.as_ptr().addr()).collect();
                let before = resident::count(&addresses);
                drop(block);
                assert!(has_deferred());
                while has_deferred() {
                    yield_now().await;
                }
                let released = before.saturating_sub(resident::count(&addresses));
                assert!(released > 100, "only {released} MiB were released");
                // The duration of the last release is recorded in the next iteration.
                sleep(Duration::from_millis(1)).await;
                longest.push(take_longest_poll().map_or(Duration::ZERO, |(_, duration)| duration));
            }
            longest
        });
        // On a shared machine any step can take milliseconds, but that should not happen in every round.
        let longest = longest.unwrap();
        assert!(longest.iter().any(|duration| *duration < Duration::from_millis(5)), "{longest:?}");
    }

    #[cfg(target_env = "gnu")]
    #[test]
    fn small_blocks_are_coalesced_on_free() {
        let fastbin_bytes = Builder::new("test").run(|| async {
            let mut blocks: Vec<_> = (0..100_000).map(|_| Some(Box::new([1_u8; 64]))).collect();
            blocks.fill(None);
            // SAFETY: `mallinfo2` only reads allocator statistics.
            unsafe { libc::mallinfo2() }.fsmblks
        });
        // Other tests may have filled the fastbins before the first reactor started.
        let fastbin_bytes = fastbin_bytes.unwrap();
        assert!(fastbin_bytes < 1 << 20, "{fastbin_bytes} bytes remain in fastbins");
    }

    #[test]
    fn release_does_not_corrupt_adjacent_blocks() {
        let run = || async {
            let mut kept = Vec::new();
            for round in 0..40_usize {
                let bytes = LARGE_BLOCK_BYTES + round * 12_345;
                let freed = filled(bytes, 1).await;
                kept.push(filled(200_000 + round, round as u8).await);
                drop(freed);
            }
            while has_deferred() {
                yield_now().await;
            }
            for (round, block) in kept.iter().enumerate() {
                assert!(block.iter().all(|byte| *byte == round as u8), "{round}");
            }
        };
        Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn deferred_blocks_are_freed_on_reactor_exit() {
        Builder::new("test").run(|| async { drop(filled(LARGE_BLOCK_BYTES, 1).await) }).unwrap();
        assert!(!has_deferred() && DEFERRED_BYTES.get() == 0);
        drop(vec![1; LARGE_BLOCK_BYTES]);
        assert!(!has_deferred(), "frees are not deferred outside a reactor");
    }
}
