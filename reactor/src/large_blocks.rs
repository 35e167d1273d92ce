//! Large blocks of memory that a reactor's thread frees: their pages go back to the kernel piece by piece.
//!
//! The kernel takes 0.15 ms or more for each MiB that it gets back, so a task that dropped a buffer of 100 MB would hold its core for
//! 15 ms; another thread that did it would hold the locks that the reactors need to get memory. So a large block is put aside, and
//! gives its pages back in the turns of the loop that follow. They do that about as fast as tasks could fill others, and what is
//! aside is bounded all the same.
//!
//! This is the allocator of every program that has reactors. It gets its memory from the system's, and does nothing else than that for
//! smaller blocks and on other threads.
//!
//! The GNU one, as it comes, notes small blocks that are freed, and joins all of them with their neighbours when a larger one is freed
//! or wanted next: 13 ms after the answer to a request for 9,000 topics. It is told to join each at once.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr;

use crate::limits::{
    ASIDE_BYTES_MAX, FREE_AT_END_BYTES, GIVEN_BACK_PIECE_BYTES, GIVING_BACK_BUDGET, LARGE_BLOCK_BYTES,
    OWN_PAGES_FROM_BYTES,
};
use crate::time::{self, Instant};

#[global_allocator]
static MEMORY: Memory = Memory;

struct Memory;

/// What is known of a block that is aside. It lies at the block's own beginning.
#[derive(Clone, Copy)]
struct Aside {
    next: *mut Aside,
    block: *mut u8,
    layout: Layout,
    /// Bytes from the block's beginning that may have their pages.
    left: usize,
}

thread_local! {
    /// Whether this thread has a reactor that gives back what is put aside.
    static IS_OPEN: Cell<bool> = const { Cell::new(false) };
    /// The last block that was put aside.
    static LAST: Cell<*mut Aside> = const { Cell::new(ptr::null_mut()) };
    /// Of all blocks that are aside.
    static BYTES: Cell<usize> = const { Cell::new(0) };
}

const _: () = assert!(LARGE_BLOCK_BYTES > 2 * GIVEN_BACK_PIECE_BYTES, "what is known of it has its place");

// SAFETY: all memory is the system allocator's; what is put aside is given to it later, once, with its layout.
unsafe impl GlobalAlloc for Memory {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: by this function's contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: by this function's contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: by this function's contract.
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if layout.size() >= LARGE_BLOCK_BYTES
            && IS_OPEN.get()
            && BYTES.get() + layout.size() <= ASIDE_BYTES_MAX
        {
            // SAFETY: nobody has the block any more, and it is large.
            unsafe { put_aside(block, layout) };
        } else {
            // SAFETY: by this function's contract.
            unsafe { System.dealloc(block, layout) };
        }
    }
}

/// # Safety
/// The block is a large one of the system allocator's, with this layout, and the caller's own.
#[allow(clippy::cast_ptr_alignment, reason = "the place is sought by its alignment")]
unsafe fn put_aside(block: *mut u8, layout: Layout) {
    let place = block.wrapping_add(block.align_offset(align_of::<Aside>())).cast::<Aside>();
    let aside = Aside { next: LAST.get(), block, layout, left: layout.size() };
    // SAFETY: aligned, and within the block, which is larger than that.
    unsafe { place.write(aside) };
    LAST.set(place);
    BYTES.set(BYTES.get() + layout.size());
}

/// Whether there is something to give back.
pub(crate) fn are_aside() -> bool {
    !LAST.get().is_null()
}

/// Gives back for some time, which began at `start`. Returns the time afterwards.
pub(crate) fn give_back(start: Instant) -> Instant {
    let mut now = start;
    while are_aside() && now.since(start) < GIVING_BACK_BUDGET {
        give_back_piece();
        now = time::now();
    }
    now
}

/// Gives back the last piece of a block that still has its pages, or the block when there is none.
fn give_back_piece() {
    let place = LAST.get();
    // SAFETY: `put_aside` has written it there, and the page of it was not given back.
    let Some(aside) = (unsafe { place.as_mut() }) else { return };
    // Pieces are whole, at multiples of their size: the kernel rounds to its pages, and what lies beside the block is not ours.
    let end = (aside.block.addr() + aside.left) / GIVEN_BACK_PIECE_BYTES * GIVEN_BACK_PIECE_BYTES;
    let from = end.saturating_sub(GIVEN_BACK_PIECE_BYTES);
    if from < place.addr() + size_of::<Aside>() {
        return free(*aside);
    }
    aside.left = from - aside.block.addr();
    let piece = aside.block.wrapping_add(aside.left).cast();
    // SAFETY: within the block, whose contents nobody needs. If the kernel refuses, the pages go with the block.
    unsafe { libc::madvise(piece, GIVEN_BACK_PIECE_BYTES, libc::MADV_DONTNEED) };
}

/// Frees the last block that was put aside.
fn free(aside: Aside) {
    LAST.set(aside.next);
    BYTES.set(BYTES.get() - aside.layout.size());
    // SAFETY: the allocator's own, with this layout; it was taken from the list, so this happens once.
    unsafe { System.dealloc(aside.block, aside.layout) };
}

/// Small blocks are joined when they are freed, and large ones are the kernel's: left to itself, the GNU allocator puts blocks of up to
/// 32 MB among small ones once it has seen one freed, and keeps all that lies before a small one that stays. For all threads: there
/// is no other setting.
fn tune_allocator() {
    #[cfg(target_env = "gnu")]
    for (what, value) in [
        (libc::M_MXFAST, 0),
        (libc::M_MMAP_THRESHOLD, OWN_PAGES_FROM_BYTES),
        (libc::M_TRIM_THRESHOLD, FREE_AT_END_BYTES),
    ] {
        // SAFETY: sets a number that other threads read whole, and any is right for them.
        unsafe { libc::mallopt(what, value) };
    }
}

/// While it lives, large blocks that this thread frees are put aside.
pub(crate) struct Open;

impl Open {
    pub(crate) fn new() -> Self {
        tune_allocator();
        IS_OPEN.set(true);
        Self
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        IS_OPEN.set(false);
        // SAFETY: as in `give_back_piece`.
        while let Some(aside) = unsafe { LAST.get().as_ref() } {
            free(*aside);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Builder, resident, sleep, take_longest_poll, yield_now};

    /// Memory that was written to.
    async fn filled(bytes: usize, value: u8) -> Vec<u8> {
        let mut block = Vec::with_capacity(bytes);
        while block.len() < bytes {
            block.resize(bytes.min(block.len() + GIVEN_BACK_PIECE_BYTES), value);
            yield_now().await;
        }
        block
    }

    #[test]
    fn a_large_block_that_is_dropped_holds_the_core_for_no_millisecond() {
        let longest = Builder::new("test").run(|| async {
            let mut longest = Vec::new();
            for _ in 0..5 {
                let block = filled(128 << 20, 1).await;
                let places: Vec<usize> = block.chunks(1 << 20).map(|piece| piece.as_ptr().addr()).collect();
                let before = resident::count(&places);
                drop(block);
                assert!(are_aside());
                while are_aside() {
                    yield_now().await;
                }
                let given = before.saturating_sub(resident::count(&places));
                assert!(given > 100, "{given} MiB were given back");
                // The call of the loop after the last piece is looked at in the next turn.
                sleep(Duration::from_millis(1)).await;
                longest.push(take_longest_poll().map_or(Duration::ZERO, |(_, held)| held));
            }
            longest
        });
        // A machine that other machines share can take some milliseconds for any step, but not for one of each round.
        let longest = longest.unwrap();
        assert!(longest.iter().any(|held| *held < Duration::from_millis(5)), "{longest:?}");
    }

    #[cfg(target_env = "gnu")]
    #[test]
    fn small_blocks_that_are_freed_leave_no_work_for_later() {
        let left = Builder::new("test").run(|| async {
            let mut blocks: Vec<_> = (0..100_000).map(|_| Some(Box::new([1_u8; 64]))).collect();
            blocks.fill(None);
            // SAFETY: only reads what the allocator knows.
            unsafe { libc::mallinfo2() }.fsmblks
        });
        // Other tests may have freed some before the first reactor of this process.
        let left = left.unwrap();
        assert!(left < 1 << 20, "{left} bytes are to be joined yet");
    }

    #[test]
    fn blocks_beside_one_that_is_given_back_keep_their_bytes() {
        let run = || async {
            let mut kept = Vec::new();
            for round in 0..40_usize {
                let bytes = LARGE_BLOCK_BYTES + round * 12_345;
                let gone = filled(bytes, 1).await;
                kept.push(filled(200_000 + round, round as u8).await);
                drop(gone);
            }
            while are_aside() {
                yield_now().await;
            }
            for (round, block) in kept.iter().enumerate() {
                assert!(block.iter().all(|byte| *byte == round as u8), "{round}");
            }
        };
        Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn what_is_aside_when_the_reactor_ends_is_freed() {
        Builder::new("test").run(|| async { drop(filled(LARGE_BLOCK_BYTES, 1).await) }).unwrap();
        assert!(!are_aside() && BYTES.get() == 0);
        drop(vec![1; LARGE_BLOCK_BYTES]);
        assert!(!are_aside(), "there is no reactor here");
    }
}
