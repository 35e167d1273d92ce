//! Memory that very many small blocks have left goes back to the kernel.
//!
//! The GNU allocator gives back only what is free at the end of its memory: one block that stays there keeps all that was freed before
//! it. Its own remedy, `malloc_trim`, holds the lock that a reactor needs to get memory for 0.15 ms a MiB. So a task takes the free
//! memory from the allocator piece by piece, gives back the pages of each, and lets the pieces go when it has all of them: before,
//! it would get the same ones again.

use std::alloc::{GlobalAlloc, Layout, System};

use crate::limits::FREE_PIECE_BYTES;
use crate::{Pace, yield_now};

/// Memory that nobody else has.
struct Piece(*mut u8);

impl Piece {
    const LAYOUT: Layout = match Layout::from_size_align(FREE_PIECE_BYTES, 16) {
        Ok(layout) => layout,
        Err(_) => panic!("no layout"),
    };

    fn take() -> Option<Self> {
        // SAFETY: its size is not 0.
        let block = unsafe { System.alloc(Self::LAYOUT) };
        (!block.is_null()).then_some(Self(block))
    }

    /// Gives back the pages that lie in it as a whole.
    fn give_back_pages(&self, page_bytes: usize) {
        let from = self.0.align_offset(page_bytes);
        let bytes = FREE_PIECE_BYTES.saturating_sub(from) / page_bytes * page_bytes;
        let begin = self.0.wrapping_add(from).cast();
        if bytes > 0 {
            // SAFETY: whole pages within the block, which has no contents yet. If the kernel refuses, they stay.
            unsafe { libc::madvise(begin, bytes, libc::MADV_DONTNEED) };
        }
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        // SAFETY: the allocator's own, with this layout.
        unsafe { System.dealloc(self.0, Self::LAYOUT) };
    }
}

/// Gives about so many bytes of memory that this thread has freed back to the kernel, in steps of some ten microseconds between which
/// others run. For what was used by many who have gone: who comes next pays for pages anew.
pub async fn give_back_free_memory(bytes: usize) {
    // SAFETY: only asks for a number.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    let Some(page_bytes) = usize::try_from(page_bytes).ok().filter(|bytes| bytes.is_power_of_two()) else {
        return;
    };
    let count = bytes / FREE_PIECE_BYTES;
    let mut pieces = Vec::with_capacity(count);
    while pieces.len() < count
        && let Some(piece) = Piece::take()
    {
        piece.give_back_pages(page_bytes);
        pieces.push(piece);
        yield_now().await;
    }
    let mut pace = Pace::every(16);
    while pieces.pop().is_some() {
        pace.step().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Builder, resident, sleep, take_longest_poll};

    #[test]
    #[cfg_attr(not(target_env = "gnu"), ignore = "only glibc keeps them")]
    fn what_small_blocks_have_left_before_one_that_stays_is_given_back() {
        const BYTES: usize = 128 << 20;
        let longest = Builder::new("test").run(|| async {
            let mut longest = Vec::new();
            for _ in 0..4 {
                let mut blocks = Vec::new();
                while blocks.len() < BYTES / 5000 {
                    blocks.push(vec![1_u8; 5000]);
                    crate::give_way().await;
                }
                let stays = blocks.pop();
                let places: Vec<usize> =
                    blocks.iter().step_by(100).map(|block| block.as_ptr().addr()).collect();
                while blocks.pop().is_some() {
                    crate::give_way().await;
                }
                let before = resident::count(&places);
                give_back_free_memory(BYTES).await;
                let given = before.saturating_sub(resident::count(&places));
                assert!(given > places.len() * 9 / 10, "{given} of {} pages were given back", places.len());
                drop(stays);
                // The last step is looked at in the next turn.
                sleep(Duration::from_millis(1)).await;
                longest.push(take_longest_poll().map_or(Duration::ZERO, |(_, held)| held));
            }
            longest
        });
        // A machine that other machines share can take some milliseconds for any step, but not for one of each round.
        let longest = longest.unwrap();
        assert!(longest.iter().any(|held| *held < Duration::from_millis(5)), "{longest:?}");
    }
}
