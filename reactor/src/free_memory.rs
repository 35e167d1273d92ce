//! Returns memory that was freed in many small allocations to the kernel.
//!
//! glibc only trims free memory at the top of its heap, so one live allocation retains everything below it.
//! `malloc_trim` solves that, but holds the allocator lock for 0.15 ms per MiB and would stall the reactors.
//! Instead, a task allocates the free memory chunk by chunk and releases the pages of each chunk. It frees
//! the chunks only at the end, because it would otherwise get the same ones again.

use std::alloc::{GlobalAlloc, Layout, System};

use crate::limits::TRIM_CHUNK_BYTES;
use crate::{YieldBudget, yield_now};

/// An exclusively owned allocation of [`TRIM_CHUNK_BYTES`].
struct TrimChunk(*mut u8);

impl TrimChunk {
    const LAYOUT: Layout = match Layout::from_size_align(TRIM_CHUNK_BYTES, 16) {
        Ok(layout) => layout,
        Err(_) => panic!("invalid chunk layout"),
    };

    fn allocate() -> Option<Self> {
        // SAFETY: The layout has a non-zero size.
        let block = unsafe { System.alloc(Self::LAYOUT) };
        (!block.is_null()).then_some(Self(block))
    }

    /// Releases the pages that lie entirely within this chunk.
    fn release_pages(&self, page_bytes: usize) {
        let from = self.0.align_offset(page_bytes);
        let bytes = TRIM_CHUNK_BYTES.saturating_sub(from) / page_bytes * page_bytes;
        let begin = self.0.wrapping_add(from).cast();
        if bytes > 0 {
            // SAFETY: The range consists of whole pages within the allocation, which holds no data. If the
            // call fails, the pages stay resident.
            unsafe { libc::madvise(begin, bytes, libc::MADV_DONTNEED) };
        }
    }
}

impl Drop for TrimChunk {
    fn drop(&mut self) {
        // SAFETY: The block came from this allocator with this layout.
        unsafe { System.dealloc(self.0, Self::LAYOUT) };
    }
}

/// Returns about `bytes` of the memory that this thread has freed to the kernel, yielding every few tens of
/// microseconds.
///
/// Call this after many clients have disconnected. Later allocations pay for the page faults again.
pub async fn trim_free_memory(bytes: usize) {
    // SAFETY: `sysconf` only returns a value.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    let Some(page_bytes) = usize::try_from(page_bytes).ok().filter(|bytes| bytes.is_power_of_two()) else {
        return;
    };
    let count = bytes / TRIM_CHUNK_BYTES;
    let mut chunks = Vec::with_capacity(count);
    while chunks.len() < count
        && let Some(chunk) = TrimChunk::allocate()
    {
        chunk.release_pages(page_bytes);
        chunks.push(chunk);
        yield_now().await;
    }
    let mut yield_budget = YieldBudget::every(16);
    while chunks.pop().is_some() {
        yield_budget.step().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Builder, resident, sleep, take_longest_poll};

    #[test]
    #[cfg_attr(not(target_env = "gnu"), ignore = "only glibc retains freed small allocations")]
    fn trim_releases_memory_below_live_allocation() {
        const BYTES: usize = 128 << 20;
        let longest = Builder::new("test").run(|| async {
            let mut longest = Vec::new();
            for _ in 0..4 {
                let mut blocks = Vec::new();
                while blocks.len() < BYTES / 5000 {
                    blocks.push(vec![1_u8; 5000]);
                    crate::yield_if_needed().await;
                }
                let survivor = blocks.pop();
                let addresses: Vec<usize> =
                    blocks.iter().step_by(100).map(|block| block.as_ptr().addr()).collect();
                while blocks.pop().is_some() {
                    crate::yield_if_needed().await;
                }
                let before = resident::count(&addresses);
                trim_free_memory(BYTES).await;
                let released = before.saturating_sub(resident::count(&addresses));
                assert!(
                    released > addresses.len() * 9 / 10,
                    "only {released} of {} pages were released",
                    addresses.len()
                );
                drop(survivor);
                // The duration of the last step is recorded in the next iteration.
                sleep(Duration::from_millis(1)).await;
                longest.push(take_longest_poll().map_or(Duration::ZERO, |(_, duration)| duration));
            }
            longest
        });
        // On a shared machine any step can take milliseconds, but that should not happen in every round.
        let longest = longest.unwrap();
        assert!(longest.iter().any(|duration| *duration < Duration::from_millis(5)), "{longest:?}");
    }
}
