//! Aligned buffers for direct I/O.

use bytes::{Buf, Bytes, BytesMut};

use crate::driver::fixed::{BufferKind, Chunk, ChunkRequest, HUGE_PAGE_BYTES};
use crate::executor;
use crate::limits::{BUFFER_ALIGNMENT, FIXED_BUFFER_BYTES};

/// Returns an empty buffer that starts at a multiple of [`BUFFER_ALIGNMENT`], as `O_DIRECT` requires. Slices
/// split off at multiples of the alignment are aligned too.
///
/// The capacity is exactly `capacity`, regardless of the address that the allocator returned, so code that
/// fills a buffer to capacity is deterministic.
///
/// Growing the buffer beyond its capacity reallocates it and loses the alignment.
pub fn aligned(capacity: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(capacity + BUFFER_ALIGNMENT);
    let padding = buffer.as_ptr().align_offset(BUFFER_ALIGNMENT);
    assert!(padding <= BUFFER_ALIGNMENT, "failed to align a byte pointer");
    buffer.resize(padding, 0);
    buffer.advance(padding);
    drop(buffer.split_off(capacity));
    buffer
}

/// Requests huge pages for the spare capacity of a randomly accessed table, to reduce TLB misses.
///
/// Has no effect if the capacity covers no whole huge page or if huge pages are unavailable.
pub fn prefer_huge_pages<T>(table: &mut Vec<T>) {
    let spare = table.spare_capacity_mut();
    let (start, bytes) = (spare.as_mut_ptr().cast::<u8>(), size_of_val(spare));
    let padding = start.align_offset(HUGE_PAGE_BYTES);
    let aligned_bytes = bytes.saturating_sub(padding) / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES;
    if aligned_bytes > 0 {
        // SAFETY: The range belongs to the vector, and the advice does not change its contents.
        unsafe { libc::madvise(start.wrapping_add(padding).cast(), aligned_bytes, libc::MADV_HUGEPAGE) };
    }
}

/// Returns `true` if the address and length of `slice` are aligned for direct I/O.
pub fn is_aligned(slice: &[u8]) -> bool {
    slice.as_ptr().addr().is_multiple_of(BUFFER_ALIGNMENT) && slice.len().is_multiple_of(BUFFER_ALIGNMENT)
}

#[cfg(feature = "simulator")]
/// Returns the largest power of two, up to [`BUFFER_ALIGNMENT`], that divides both the address and the length
/// of `slice`.
pub(crate) fn alignment_of(slice: &[u8]) -> usize {
    1 << (slice.as_ptr().addr() | slice.len() | BUFFER_ALIGNMENT).trailing_zeros()
}

/// An aligned, fixed-capacity buffer, backed by one of the reactor's pools or by the heap.
///
/// The pools reuse a small number of buffers, so these tend to stay in the CPU cache.
#[derive(Debug)]
pub struct FixedBuffer {
    pub(crate) memory: Memory,
    pub(crate) length: usize,
}

#[derive(Debug)]
pub(crate) enum Memory {
    Chunk(Chunk),
    Plain(BytesMut),
}

/// Returns an empty write buffer of [`FIXED_BUFFER_BYTES`].
///
/// The buffer is registered with `io_uring`, which makes writes cheaper. If all registered buffers are in
/// use, it is allocated on the heap. Waits only for the kernel to populate the pages.
///
/// # Panics
/// Panics if called outside a reactor.
pub async fn fixed_buffer() -> FixedBuffer {
    let memory = acquire_memory(BufferKind::Writing).await;
    FixedBuffer { memory: memory.unwrap_or_else(|| Memory::Plain(aligned(FIXED_BUFFER_BYTES))), length: 0 }
}

/// Returns an empty read buffer of [`READ_BUFFER_BYTES`](crate::limits::READ_BUFFER_BYTES), or `None` if all
/// [`READ_BUFFERS`](crate::limits::READ_BUFFERS) of this reactor are in use.
///
/// The pool size bounds the memory that readers can hold. Waits only for the kernel to populate the pages.
///
/// # Panics
/// Panics if called outside a reactor.
pub async fn read_buffer() -> Option<FixedBuffer> {
    Some(FixedBuffer { memory: acquire_memory(BufferKind::Reading).await?, length: 0 })
}

async fn acquire_memory(kind: BufferKind) -> Option<Memory> {
    loop {
        match executor::with(|reactor| reactor.driver().take(kind)) {
            ChunkRequest::Ready(memory) => return Some(memory),
            ChunkRequest::Exhausted => return None,
            ChunkRequest::Prefaulting(prefault, chunks) => {
                // If the kernel cannot prefault the pages (before Linux 5.14), the first I/O on them faults
                // them in.
                prefault.await;
                executor::with(|reactor| reactor.driver().mark_prefaulted(kind, chunks));
            }
        }
    }
}

impl FixedBuffer {
    /// Creates an empty, heap-allocated buffer. Unlike [`fixed_buffer`], this does not make a pool resident.
    pub fn plain(capacity: usize) -> Self {
        Self { memory: Memory::Plain(aligned(capacity)), length: 0 }
    }

    /// Returns `true` if the buffer is backed by one of the reactor's pools.
    pub fn is_pooled(&self) -> bool {
        matches!(self.memory, Memory::Chunk(_))
    }

    /// Returns the capacity in bytes.
    fn capacity(&self) -> usize {
        match &self.memory {
            Memory::Chunk(chunk) => chunk.capacity(),
            Memory::Plain(plain) => plain.capacity(),
        }
    }

    /// Returns the number of bytes in the buffer.
    pub fn len(&self) -> usize {
        self.length
    }

    /// Returns `true` if the buffer contains no bytes.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Returns the spare capacity in bytes.
    pub fn remaining(&self) -> usize {
        self.capacity() - self.length
    }

    /// Appends `bytes` to the buffer.
    ///
    /// # Panics
    /// Panics if they exceed the spare capacity.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        let (start, end) = (self.length, self.length + bytes.len());
        match &mut self.memory {
            Memory::Chunk(chunk) => chunk.bytes_mut()[start..end].copy_from_slice(bytes),
            Memory::Plain(plain) => {
                assert!(end <= plain.capacity(), "insufficient buffer capacity");
                plain.extend_from_slice(bytes);
            }
        }
        self.length = end;
    }

    /// Truncates the buffer to `length`, or pads it to `length` with `fill`.
    ///
    /// # Panics
    /// Panics if `length` exceeds the capacity.
    pub fn resize(&mut self, length: usize, fill: u8) {
        match &mut self.memory {
            Memory::Chunk(chunk) if length > self.length => {
                chunk.bytes_mut()[self.length..length].fill(fill);
            }
            Memory::Chunk(_) => {}
            Memory::Plain(plain) => {
                assert!(length <= plain.capacity(), "insufficient buffer capacity");
                plain.resize(length, fill);
            }
        }
        self.length = length;
    }

    /// Converts the buffer into shareable [`Bytes`]. The memory is released when the last handle is dropped,
    /// on any thread.
    pub fn freeze(self) -> Bytes {
        match self.memory {
            Memory::Plain(bytes) => bytes.freeze(),
            Memory::Chunk(chunk) => Bytes::from_owner(FrozenChunk { chunk, length: self.length }),
        }
    }
}

impl std::ops::Deref for FixedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        let all_bytes = match &self.memory {
            Memory::Chunk(chunk) => chunk.bytes(),
            Memory::Plain(bytes) => bytes,
        };
        &all_bytes[..self.length]
    }
}

impl std::ops::DerefMut for FixedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        match &mut self.memory {
            Memory::Chunk(chunk) => &mut chunk.bytes_mut()[..self.length],
            Memory::Plain(bytes) => bytes,
        }
    }
}

struct FrozenChunk {
    chunk: Chunk,
    length: usize,
}

impl AsRef<[u8]> for FrozenChunk {
    fn as_ref(&self) -> &[u8] {
        &self.chunk.bytes()[..self.length]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splitting_aligned_buffer_preserves_alignment() {
        for capacity in [1, 4096, 100_000, 1 << 20] {
            let mut buffer = aligned(capacity);
            assert!(buffer.is_empty());
            assert_eq!(buffer.capacity(), capacity);
            assert_eq!(buffer.as_ptr().addr() % BUFFER_ALIGNMENT, 0);
            buffer.resize(capacity, 7);
            if capacity > 8192 {
                let piece = buffer.split_to(4096).freeze();
                assert!(is_aligned(&piece));
                assert_eq!(buffer.as_ptr().addr() % BUFFER_ALIGNMENT, 0);
            }
        }
    }
}
