//! The reactor's file I/O buffers: memory regions divided into equal, reusable chunks.
//!
//! The read region is a hard limit. Slow readers can hold on to its chunks, so there is no fallback when all
//! are in use.
//!
//! Pages are populated when their chunks are first requested, and stay resident. A worker does this,
//! because zeroing a huge page takes 1 to 5 ms on a virtual machine and would otherwise stall the reactor.

use std::cell::{Cell, OnceCell};
use std::io;
use std::ops::Range;
use std::ptr::{self, NonNull};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::ops::Op;
use crate::buffer::Memory;
use crate::limits::{FIXED_BUFFER_BYTES, FIXED_BUFFERS, READ_BUFFER_BYTES, READ_BUFFERS};

/// The huge page size on x86-64, and on aarch64 with 4 KiB pages.
pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;
const _: () = assert!(FIXED_BUFFERS <= 64 && FIXED_BUFFER_BYTES.is_multiple_of(4096));
const _: () = assert!(READ_BUFFERS <= 64 && READ_BUFFER_BYTES.is_multiple_of(4096));

/// A memory mapping of one reactor, divided into chunks. Chunks may be freed on other threads and after the
/// reactor has exited.
#[derive(Debug)]
pub(crate) struct Region {
    chunk_bytes: usize,
    chunks: u32,
    mapped: NonNull<u8>,
    /// The start of the usable memory within the mapping, aligned to a huge page.
    memory: NonNull<u8>,
    /// A bitmap of the chunks that are free and prefaulted.
    free: AtomicU64,
}

// SAFETY: The memory is accessed only through chunks, each of which has a single owner.
unsafe impl Send for Region {}
// SAFETY: Same as for `Send`, and the bitmap is atomic.
unsafe impl Sync for Region {}

impl Region {
    /// Maps a region of at most 64 chunks.
    pub(crate) fn new(chunk_bytes: usize, chunks: u32) -> io::Result<Self> {
        assert!(chunks <= 64, "the free bitmap holds at most 64 chunks");
        let bytes = chunk_bytes * chunks as usize;
        let (access, kind) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: An anonymous mapping at a kernel-chosen address does not affect existing memory.
        let mapped = unsafe { libc::mmap(ptr::null_mut(), bytes + HUGE_PAGE_BYTES, access, kind, -1, 0) };
        if mapped == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let mapped: NonNull<u8> =
            NonNull::new(mapped.cast()).ok_or_else(|| io::Error::other("mmap returned a null pointer"))?;
        let padding = mapped.as_ptr().align_offset(HUGE_PAGE_BYTES);
        assert!(padding < HUGE_PAGE_BYTES, "failed to align a byte pointer");
        // SAFETY: The mapping is one huge page longer than the region.
        let memory = unsafe { mapped.add(padding) };
        // SAFETY: The range was mapped above. It is harmless if the advice is ignored because no huge page is
        // free.
        unsafe { libc::madvise(memory.as_ptr().cast(), bytes, libc::MADV_HUGEPAGE) };
        Ok(Self { chunk_bytes, chunks, mapped, memory, free: AtomicU64::new(0) })
    }

    fn bytes(&self) -> usize {
        self.chunk_bytes * self.chunks as usize
    }

    /// Returns the address and the length in bytes of a range of chunks.
    pub(crate) fn span(&self, chunks: Range<u32>) -> libc::iovec {
        assert!(chunks.start <= chunks.end && chunks.end <= self.chunks, "chunks exceed the region");
        // SAFETY: The assertion keeps the offset within the mapping.
        let address = unsafe { self.memory.add(chunks.start as usize * self.chunk_bytes) };
        libc::iovec { iov_base: address.as_ptr().cast(), iov_len: chunks.len() * self.chunk_bytes }
    }

    pub(crate) fn take(self: &Arc<Self>) -> Option<Chunk> {
        let mut free = self.free.load(Ordering::Relaxed);
        while free != 0 {
            let bit = free & free.wrapping_neg();
            match self.free.compare_exchange_weak(free, free & !bit, Ordering::Acquire, Ordering::Relaxed) {
                Ok(_) => return Some(Chunk { region: self.clone(), index: bit.trailing_zeros() }),
                Err(current) => free = current,
            }
        }
        None
    }

    /// Makes newly prefaulted chunks available to [`take`](Self::take).
    pub(crate) fn mark_free(&self, chunks: Range<u32>) {
        let fresh = (u64::MAX >> (64 - chunks.end)) & !((1 << chunks.start) - 1);
        self.free.fetch_or(fresh, Ordering::Release);
    }

    /// Returns the number of free chunks.
    pub(crate) fn free_chunks(&self) -> usize {
        self.free.load(Ordering::Relaxed).count_ones() as usize
    }

    /// Returns `true` if the given range is within this region.
    pub(crate) fn contains(&self, address: *const u8, length: usize) -> bool {
        let offset = address.addr().wrapping_sub(self.memory.as_ptr().addr());
        offset < self.bytes() && length <= self.bytes() - offset
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        // SAFETY: `new` mapped this range, and no chunk refers to it anymore.
        unsafe { libc::munmap(self.mapped.as_ptr().cast(), self.bytes() + HUGE_PAGE_BYTES) };
    }
}

/// One chunk of a region, returned to the region on drop.
#[derive(Debug)]
pub(crate) struct Chunk {
    region: Arc<Region>,
    index: u32,
}

impl Chunk {
    pub(crate) fn as_ptr(&self) -> *mut u8 {
        // SAFETY: The index is less than the number of chunks, so the result is within the mapping.
        unsafe { self.region.memory.as_ptr().add(self.index as usize * self.capacity()) }
    }

    /// Returns a pointer to the byte at `offset`.
    pub(crate) fn at(&self, offset: usize) -> *mut u8 {
        assert!(offset <= self.capacity(), "offset exceeds the chunk size");
        // SAFETY: The result is within the chunk or one past its end.
        unsafe { self.as_ptr().add(offset) }
    }

    pub(crate) fn capacity(&self) -> usize {
        self.region.chunk_bytes
    }

    /// Returns the chunk's region, and its place in it.
    pub(crate) fn location(&self) -> (&Arc<Region>, Range<u32>) {
        (&self.region, self.index..self.index + 1)
    }

    /// Returns the chunk's pages to the kernel. The region must not be registered with `io_uring`.
    pub(crate) fn release_pages(&mut self) {
        // SAFETY: `sysconf` only returns a value.
        if self.capacity().is_multiple_of(unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize) {
            // SAFETY: The range consists of whole pages that only this chunk owns. They read as zeros afterwards.
            unsafe { libc::madvise(self.as_ptr().cast(), self.capacity(), libc::MADV_DONTNEED) };
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        // SAFETY: The range is within the zero-initialized mapping, and this chunk is its only owner.
        unsafe { std::slice::from_raw_parts(self.as_ptr(), self.capacity()) }
    }

    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: Same as in `bytes`, and `self` is mutably borrowed.
        unsafe { std::slice::from_raw_parts_mut(self.as_ptr(), self.capacity()) }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.region.free.fetch_or(1 << self.index, Ordering::Release);
    }
}

/// Selects the reactor's write region or read region.
#[derive(Clone, Copy)]
pub(crate) enum BufferKind {
    Writing,
    Reading,
}

/// The result of requesting a chunk.
pub(crate) enum ChunkRequest {
    Ready(Memory),
    /// All chunks are in use, or the region could not be mapped.
    Exhausted,
    /// Chunks are being prefaulted. The caller awaits the operation, passes the count to
    /// [`FixedBuffers::mark_prefaulted`], and retries.
    Prefaulting(Op, u32),
}

/// A lazily mapped region.
#[derive(Default)]
struct Pool {
    /// Contains `None` if the mapping failed.
    region: OnceCell<Option<Arc<Region>>>,
    /// The number of leading chunks that are prefaulted.
    prefaulted: Cell<u32>,
}

/// The write and read regions of one reactor.
#[derive(Default)]
pub(crate) struct FixedBuffers {
    writing: Pool,
    reading: Pool,
}

impl FixedBuffers {
    fn pool(&self, kind: BufferKind) -> &Pool {
        match kind {
            BufferKind::Writing => &self.writing,
            BufferKind::Reading => &self.reading,
        }
    }

    /// Takes a free chunk, or starts prefaulting more chunks.
    pub(crate) fn take(
        &self,
        kind: BufferKind,
        prefault: impl FnOnce(&Arc<Region>, Range<u32>) -> Option<Op>,
    ) -> ChunkRequest {
        let (bytes, chunks, batch_size) = match kind {
            BufferKind::Writing => (FIXED_BUFFER_BYTES, FIXED_BUFFERS, FIXED_BUFFERS),
            BufferKind::Reading => {
                (READ_BUFFER_BYTES, READ_BUFFERS, (HUGE_PAGE_BYTES / READ_BUFFER_BYTES) as u32)
            }
        };
        let pool = self.pool(kind);
        let region = pool.region.get_or_init(|| Region::new(bytes, chunks).ok().map(Arc::new));
        let Some(region) = region else { return ChunkRequest::Exhausted };
        if let Some(chunk) = region.take() {
            return ChunkRequest::Ready(Memory::Chunk(chunk));
        }
        let prefaulted = pool.prefaulted.get();
        if prefaulted == chunks {
            return ChunkRequest::Exhausted;
        }
        let end = chunks.min(prefaulted + batch_size);
        match prefault(region, prefaulted..end) {
            Some(prefault) => ChunkRequest::Prefaulting(prefault, end),
            None => ChunkRequest::Exhausted,
        }
    }

    /// Makes the first `chunks` chunks available after prefaulting has completed or turned out to be
    /// unsupported.
    pub(crate) fn mark_prefaulted(&self, kind: BufferKind, chunks: u32) {
        let pool = self.pool(kind);
        let Some(Some(region)) = pool.region.get() else { return };
        let before = pool.prefaulted.get();
        if before >= chunks {
            return;
        }
        pool.prefaulted.set(chunks);
        region.mark_free(before..chunks);
    }

    /// Returns the write region once all of its pages are populated.
    pub(crate) fn write_region(&self) -> Option<&Arc<Region>> {
        self.writing.region.get()?.as_ref().filter(|region| self.writing.prefaulted.get() == region.chunks)
    }
}
