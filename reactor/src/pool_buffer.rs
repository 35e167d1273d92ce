//! Large pooled buffers that are filled sequentially, split off in slices, and reused once the last slice is
//! dropped.
//!
//! They use huge pages where available. Memory that is filled at gigabytes per second is rarely in the CPU
//! cache, and with small pages every 4 KiB also costs a page table walk, or a nested one on a virtual
//! machine.

use std::cell::{Cell, RefCell};
use std::mem::MaybeUninit;
use std::ops::{Deref, DerefMut};
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};

use crate::driver::fixed::{Chunk, Region};
use crate::executor;
use crate::limits::{POOL_GROWTH_BYTES, POOL_REGION_BUFFERS};
use crate::{Instant, Priority, aligned, spawn};

/// A buffer that is filled at the back and split off at the front.
///
/// It starts at a multiple of [`BUFFER_ALIGNMENT`](crate::limits::BUFFER_ALIGNMENT), and stays aligned as
/// long as the lengths split off are multiples of that too.
#[derive(Debug, Default)]
pub struct PoolBuffer {
    memory: Memory,
}

#[derive(Debug)]
enum Memory {
    /// Heap memory, of which at most `limit` bytes may be filled.
    Plain { bytes: BytesMut, limit: usize },
    /// A pooled chunk. The buffer owns the range `start..limit`, of which `start..end` is filled.
    Pooled { chunk: Arc<Chunk>, start: usize, end: usize, limit: usize },
}

impl Default for Memory {
    fn default() -> Self {
        Self::plain(BytesMut::new())
    }
}

impl Memory {
    fn plain(bytes: BytesMut) -> Self {
        Self::Plain { bytes, limit: usize::MAX }
    }
}

impl PoolBuffer {
    /// Creates an empty, heap-allocated buffer.
    pub fn plain(capacity: usize) -> Self {
        Self { memory: Memory::plain(aligned(capacity)) }
    }

    /// Returns the filled bytes plus the spare capacity.
    pub fn capacity(&self) -> usize {
        match &self.memory {
            Memory::Plain { bytes, limit } => bytes.capacity().min(*limit),
            Memory::Pooled { start, limit, .. } => limit - start,
        }
    }

    /// Sets the spare capacity to `spare_bytes`, or to what the underlying memory allows if that is less.
    /// This limits the size of the next receive.
    pub fn set_spare_capacity(&mut self, spare_bytes: usize) {
        match &mut self.memory {
            Memory::Plain { bytes, limit } => *limit = bytes.len().saturating_add(spare_bytes),
            Memory::Pooled { chunk, end, limit, .. } => {
                *limit = end.saturating_add(spare_bytes).min(chunk.capacity());
            }
        }
    }

    /// Appends `bytes` to the buffer.
    ///
    /// # Panics
    /// Panics if they exceed the spare capacity.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        assert!(bytes.len() <= self.capacity() - self.len(), "insufficient buffer capacity");
        match &mut self.memory {
            Memory::Plain { bytes: plain, .. } => plain.extend_from_slice(bytes),
            Memory::Pooled { .. } => {
                let from = self.len();
                self.set_len(from + bytes.len());
                self[from..].copy_from_slice(bytes);
            }
        }
    }

    /// Ensures spare capacity for `bytes` more bytes, moving the contents to the heap if necessary.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        if self.capacity() - self.len() < bytes {
            let mut larger = BytesMut::with_capacity(self.len() + bytes);
            larger.extend_from_slice(self);
            self.memory = Memory::plain(larger);
        }
    }

    /// Returns the spare capacity.
    pub(crate) fn spare(&mut self) -> &mut [MaybeUninit<u8>] {
        match &mut self.memory {
            Memory::Plain { bytes, limit } => {
                let spare_bytes = bytes.capacity().min(*limit) - bytes.len();
                &mut bytes.spare_capacity_mut()[..spare_bytes]
            }
            // SAFETY: The range is within the chunk and owned by this buffer, which is mutably borrowed.
            Memory::Pooled { chunk, end, limit, .. } => unsafe {
                std::slice::from_raw_parts_mut(chunk.at(*end).cast(), *limit - *end)
            },
        }
    }

    /// Marks `count` more bytes as filled.
    ///
    /// # Safety
    /// The first `count` bytes of the spare capacity must be initialized.
    pub(crate) unsafe fn advance_filled(&mut self, count: usize) {
        assert!(count <= self.capacity() - self.len(), "count exceeds the spare capacity");
        match &mut self.memory {
            // SAFETY: The caller guarantees that the bytes are initialized.
            Memory::Plain { bytes, .. } => unsafe { bytes.set_len(bytes.len() + count) },
            Memory::Pooled { end, .. } => *end += count,
        }
    }

    /// Pads the buffer with zeros to `length` bytes.
    ///
    /// # Panics
    /// Panics if `length` exceeds the capacity or is less than the current length.
    pub fn extend_to(&mut self, length: usize) {
        let from = self.len();
        self.set_len(length);
        self[from..].fill(0);
    }

    /// Grows the buffer to `length`. The new bytes have unspecified values.
    fn set_len(&mut self, length: usize) {
        assert!(self.len() <= length && length <= self.capacity(), "insufficient buffer capacity");
        match &mut self.memory {
            Memory::Plain { bytes, .. } => bytes.resize(length, 0),
            Memory::Pooled { start, end, .. } => *end = *start + length,
        }
    }

    /// Discards the contents and keeps the capacity.
    pub fn clear(&mut self) {
        match &mut self.memory {
            Memory::Plain { bytes, .. } => bytes.clear(),
            Memory::Pooled { start, end, .. } => *end = *start,
        }
    }

    /// Discards the first `length` bytes.
    ///
    /// # Panics
    /// Panics if the buffer is shorter than that.
    pub fn skip(&mut self, length: usize) {
        assert!(length <= self.len(), "length exceeds the buffer length");
        match &mut self.memory {
            Memory::Plain { bytes, limit } => {
                bytes.advance(length);
                *limit -= length;
            }
            Memory::Pooled { start, .. } => *start += length,
        }
    }

    /// Splits off the first `length` bytes without copying them.
    ///
    /// # Panics
    /// Panics if the buffer is shorter than that.
    pub fn split_to(&mut self, length: usize) -> Bytes {
        assert!(length <= self.len(), "length exceeds the buffer length");
        match &mut self.memory {
            Memory::Plain { bytes, limit } => {
                *limit -= length;
                bytes.split_to(length).freeze()
            }
            Memory::Pooled { chunk, start, .. } => {
                let slice = ChunkSlice { chunk: Arc::clone(chunk), start: *start, length };
                *start += length;
                Bytes::from_owner(slice)
            }
        }
    }
}

impl Deref for PoolBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.memory {
            Memory::Plain { bytes, .. } => bytes,
            // SAFETY: The range is within the chunk, which is zero-initialized. Slices that were split off
            // end at or before `start`.
            Memory::Pooled { chunk, start, end, .. } => unsafe {
                std::slice::from_raw_parts(chunk.at(*start), end - start)
            },
        }
    }
}

impl DerefMut for PoolBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        match &mut self.memory {
            Memory::Plain { bytes, .. } => bytes,
            // SAFETY: Same as in `deref`. This buffer owns the range and is mutably borrowed.
            Memory::Pooled { chunk, start, end, .. } => unsafe {
                std::slice::from_raw_parts_mut(chunk.at(*start), *end - *start)
            },
        }
    }
}

/// An immutable range that was split off a pooled buffer.
struct ChunkSlice {
    chunk: Arc<Chunk>,
    start: usize,
    length: usize,
}

impl AsRef<[u8]> for ChunkSlice {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: The range is within the chunk, and the buffer that it was split from no longer accesses it.
        unsafe { std::slice::from_raw_parts(self.chunk.at(self.start), self.length) }
    }
}

/// A buffer that [`TcpStream::recv_into`](crate::TcpStream::recv_into) can fill.
pub trait ReceiveBuffer: Sized {
    #[doc(hidden)]
    fn into_pool_buffer(self) -> PoolBuffer;
    #[doc(hidden)]
    fn from_pool_buffer(buffer: PoolBuffer) -> Self;
}

impl ReceiveBuffer for PoolBuffer {
    fn into_pool_buffer(self) -> PoolBuffer {
        self
    }

    fn from_pool_buffer(buffer: PoolBuffer) -> Self {
        buffer
    }
}

impl ReceiveBuffer for BytesMut {
    fn into_pool_buffer(self) -> PoolBuffer {
        PoolBuffer { memory: Memory::plain(self) }
    }

    fn from_pool_buffer(buffer: PoolBuffer) -> Self {
        match buffer.memory {
            Memory::Plain { bytes, .. } => bytes,
            Memory::Pooled { .. } => unreachable!("a heap buffer never becomes pooled"),
        }
    }
}

/// A per-reactor pool of equally sized buffers. It starts empty and grows from the second request on.
#[derive(Debug)]
pub struct BufferPool {
    buffer_bytes: usize,
    buffers_max: usize,
    /// The number of free buffers that the pool grows to maintain.
    free_target: usize,
    regions: RefCell<Vec<Arc<Region>>>,
    /// The number of prefaulted buffers in the last region.
    prefaulted: Cell<u32>,
    /// The buffers whose pages were returned to the kernel. Growth uses them first.
    released: RefCell<Vec<Chunk>>,
    last_used: Cell<Option<Instant>>,
    growing: Cell<bool>,
    /// Set if the pool cannot grow, because `mmap` failed or the reactor is simulated.
    growth_failed: Cell<bool>,
}

impl BufferPool {
    /// Creates a pool of buffers of `buffer_bytes` each. It grows to keep `free_target` buffers free, up to a
    /// total of `bytes_max`.
    ///
    /// # Panics
    /// Panics if `buffer_bytes` is not a positive multiple of the page size.
    pub fn new(buffer_bytes: usize, bytes_max: u64, free_target: usize) -> Rc<Self> {
        assert!(
            buffer_bytes > 0 && buffer_bytes.is_multiple_of(4096),
            "buffer size must be a positive multiple of the page size"
        );
        Rc::new(Self {
            buffer_bytes,
            buffers_max: usize::try_from(bytes_max / buffer_bytes as u64).unwrap_or(usize::MAX),
            free_target,
            regions: RefCell::default(),
            prefaulted: Cell::new(0),
            released: RefCell::default(),
            last_used: Cell::new(None),
            growing: Cell::new(false),
            growth_failed: Cell::new(false),
        })
    }

    /// Returns an empty buffer with the given capacity, or `None` if no buffer is free or `capacity` exceeds
    /// the buffer size.
    ///
    /// The most frequently used buffers are handed out first, because they may still be in the CPU cache.
    ///
    /// # Panics
    /// Panics if called outside a reactor.
    pub fn take(self: &Rc<Self>, capacity: usize) -> Option<PoolBuffer> {
        if capacity > self.buffer_bytes {
            return None;
        }
        let chunk = self.regions.borrow().iter().find_map(Region::take);
        if self.last_used.replace(Some(crate::now())).is_some()
            && self.should_grow()
            && !self.growing.replace(true)
        {
            let pool = Rc::clone(self);
            let grow = async move {
                while pool.should_grow() {
                    pool.grow().await;
                }
                pool.growing.set(false);
            };
            spawn(Priority::Background, "buffers", grow).detach();
        }
        let memory = Memory::Pooled { chunk: Arc::new(chunk?), start: 0, end: 0, limit: capacity };
        Some(PoolBuffer { memory })
    }

    /// Returns when a buffer was last requested, or `None` if the pool has been empty since.
    pub fn last_used(&self) -> Option<Instant> {
        self.last_used.get()
    }

    /// Returns the pages of one free buffer to the kernel. Returns whether there was one.
    pub fn shrink_step(&self) -> bool {
        if self.growing.get() {
            return false;
        }
        let Some(mut chunk) = self.regions.borrow().iter().rev().find_map(Region::take) else { return false };
        chunk.release_pages();
        self.released.borrow_mut().push(chunk);
        if self.buffers() == 0 {
            // A new mapping gets huge pages again, even if these were split.
            drop((self.released.take(), self.regions.take()));
            self.prefaulted.set(0);
            self.last_used.set(None);
        }
        true
    }

    fn should_grow(&self) -> bool {
        self.free_buffers() < self.free_target
            && !self.growth_failed.get()
            && self.buffers() < self.buffers_max
    }

    fn free_buffers(&self) -> usize {
        self.regions.borrow().iter().map(|region| region.free_chunks()).sum()
    }

    fn buffers(&self) -> usize {
        let full_regions = self.regions.borrow().len().saturating_sub(1);
        full_regions * POOL_REGION_BUFFERS as usize + self.prefaulted.get() as usize
            - self.released.borrow().len()
    }

    /// Adds buffers to the pool, prefaulting their pages on a kernel worker.
    async fn grow(&self) {
        let released = self.released.borrow_mut().pop();
        if let Some(chunk) = released {
            let (region, chunks) = chunk.location();
            if let Some(prefault) = executor::with(|reactor| reactor.driver().prefault(region, chunks)) {
                prefault.await;
            }
            return;
        }
        if self.regions.borrow().is_empty() || self.prefaulted.get() == POOL_REGION_BUFFERS {
            match Region::new(self.buffer_bytes, POOL_REGION_BUFFERS) {
                Ok(region) => self.regions.borrow_mut().push(Arc::new(region)),
                Err(_) => return self.growth_failed.set(true),
            }
            self.prefaulted.set(0);
        }
        let Some(region) = self.regions.borrow().last().map(Arc::clone) else { return };
        let from = self.prefaulted.get();
        let more = (POOL_GROWTH_BYTES / self.buffer_bytes).clamp(1, self.buffers_max - self.buffers());
        let to = POOL_REGION_BUFFERS.min(from + more as u32);
        let Some(prefault) = executor::with(|reactor| reactor.driver().prefault(&region, from..to)) else {
            return self.growth_failed.set(true);
        };
        self.prefaulted.set(to);
        // If the kernel cannot prefault the pages (before Linux 5.14), their first use faults them in.
        prefault.await;
        region.mark_free(from..to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_slices_are_aligned_and_keep_contents() {
        let mut buffer = PoolBuffer::plain(3 * 4096);
        buffer.extend_from_slice(&[1; 4096]);
        let first = buffer.split_to(4096);
        buffer.extend_from_slice(&[2; 5]);
        buffer.extend_to(4096);
        let second = buffer.split_to(4096);
        assert!(crate::is_aligned(&first) && crate::is_aligned(&second));
        assert_eq!(first, vec![1; 4096]);
        assert_eq!(second[..6], [2, 2, 2, 2, 2, 0]);
        assert_eq!((buffer.len(), buffer.capacity()), (0, 4096));
        buffer.extend_from_slice(&[3; 10]);
        buffer.skip(9);
        assert_eq!(&buffer[..], [3]);
    }

    #[test]
    fn pool_releases_only_free_buffers_and_grows_again() {
        const BYTES: usize = 2 << 20;
        let test = || async {
            let pool = BufferPool::new(BYTES, 2 * BYTES as u64, 1);
            let filled = async || loop {
                if let Some(mut buffer) = pool.take(BYTES) {
                    buffer.extend_from_slice(&[7; 100]);
                    break buffer.split_to(100);
                }
                crate::sleep(std::time::Duration::from_millis(1)).await;
            };
            for _ in 0..2 {
                let (held, freed) = (filled().await, filled().await.as_ptr().addr());
                assert!(pool.shrink_step() && !pool.shrink_step());
                assert_eq!((crate::resident::count(&[freed]), &held[..]), (0, &[7; 100][..]));
                assert_eq!(filled().await.as_ptr().addr(), freed);
                drop(held);
                while pool.shrink_step() {}
                assert_eq!(pool.buffers(), 0);
            }
        };
        crate::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn set_spare_capacity_limits_capacity() {
        let mut buffer = PoolBuffer::plain(4096);
        buffer.extend_from_slice(&[1; 10]);
        buffer.set_spare_capacity(5);
        assert_eq!((buffer.capacity(), buffer.spare().len()), (15, 5));
        buffer.skip(3);
        assert_eq!((buffer.capacity(), buffer.spare().len()), (12, 5));
        buffer.set_spare_capacity(usize::MAX);
        assert!(buffer.spare().len() >= 4086);
    }

    #[test]
    #[should_panic(expected = "insufficient buffer capacity")]
    fn overflow_panics_instead_of_reallocating() {
        PoolBuffer::plain(4096).extend_from_slice(&[0; 4097]);
    }
}
