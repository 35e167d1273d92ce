//! Provided receive buffers.
//!
//! A buffer is selected only when data arrives, so idle connections hold no receive memory.

use std::cell::{Cell, RefCell};
use std::io;
use std::mem::MaybeUninit;
use std::ptr::{self, NonNull};
use std::rc::Rc;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::IoUring;
use io_uring::types::BufRingEntry;

use crate::limits::{RECV_BUFFER_BYTES, RECV_BUFFERS};
use crate::sync::Notify;

/// The ID of the buffer group within its ring.
pub(crate) const GROUP: u16 = 0;

/// The provided buffers of one reactor. Pages are touched only when a buffer is first used.
pub(crate) struct RecvBuffers {
    free: FreeList,
    memory: NonNull<u8>,
    waits: Cell<u64>,
    /// The number of buffers that the kernel has filled and that have not been recycled yet.
    in_use: Cell<u16>,
    returned: Notify,
}

/// The buffers that are available for receives.
enum FreeList {
    /// A buffer ring that is registered with `io_uring`.
    Ring { entries: NonNull<BufRingEntry>, tail: Cell<u16> },
    /// Buffer IDs, with the most recently used one last.
    Stack(RefCell<Vec<u16>>),
}

const ENTRIES_BYTES: usize = RECV_BUFFERS as usize * size_of::<BufRingEntry>();
const MEMORY_BYTES: usize = RECV_BUFFERS as usize * RECV_BUFFER_BYTES;
const _: () = assert!(RECV_BUFFERS.is_power_of_two());

impl RecvBuffers {
    fn new(free: FreeList) -> io::Result<Self> {
        Ok(Self {
            free,
            memory: map(MEMORY_BYTES)?,
            waits: Cell::new(0),
            in_use: Cell::new(0),
            returned: Notify::new(),
        })
    }

    /// Creates buffers that the caller selects with [`fill`](Self::fill).
    pub(crate) fn unregistered() -> io::Result<Self> {
        Self::new(FreeList::Stack(RefCell::new((0..RECV_BUFFERS).rev().collect())))
    }

    /// Creates buffers that the kernel selects for the receives of `ring`.
    pub(crate) fn register(ring: &IoUring) -> io::Result<Self> {
        let entries = map(ENTRIES_BYTES)?.cast();
        let buffers = Self::new(FreeList::Ring { entries, tail: Cell::new(0) })?;
        let address = entries.as_ptr().addr() as u64;
        // SAFETY: The mapping is page-aligned and has `RECV_BUFFERS` entries. It is unmapped only after the
        // ring is closed, because the driver owns both and drops the ring first.
        unsafe { ring.submitter().register_buf_ring_with_flags(address, RECV_BUFFERS, GROUP, 0) }?;
        for bid in 0..RECV_BUFFERS {
            buffers.publish(bid);
        }
        Ok(buffers)
    }

    fn buffer(&self, bid: u16) -> *mut u8 {
        assert!(bid < RECV_BUFFERS, "buffer ID out of range");
        // SAFETY: The assertion keeps the offset within the mapping.
        unsafe { self.memory.as_ptr().add(bid as usize * RECV_BUFFER_BYTES) }
    }

    /// Returns the first `count` bytes of a buffer that the kernel has filled and that has not been recycled.
    pub(crate) fn slice(&self, bid: u16, count: usize) -> &[u8] {
        assert!(count <= RECV_BUFFER_BYTES, "count exceeds the buffer size");
        // SAFETY: The range is within the mapping, and nothing writes to it until the buffer is recycled.
        unsafe { std::slice::from_raw_parts(self.buffer(bid), count) }
    }

    /// Calls `receive` with a free, unregistered buffer. Returns its result, which is a count or a negative
    /// errno, and the buffer's ID if it now holds data. The result is `-ENOBUFS` if no buffer is free.
    pub(crate) fn fill(&self, receive: impl FnOnce(&mut [MaybeUninit<u8>]) -> i32) -> (i32, Option<u16>) {
        let FreeList::Stack(stack) = &self.free else { panic!("the kernel selects registered buffers") };
        let mut stack = stack.borrow_mut();
        let Some(&bid) = stack.last() else { return (-libc::ENOBUFS, None) };
        // SAFETY: The range is within the mapping, and nothing refers to a free buffer.
        let result =
            receive(unsafe { std::slice::from_raw_parts_mut(self.buffer(bid).cast(), RECV_BUFFER_BYTES) });
        (result, if result > 0 { stack.pop() } else { None })
    }

    /// Records that the kernel has filled a buffer.
    pub(super) fn record_filled(&self) {
        self.in_use.set(self.in_use.get() + 1);
    }

    /// Frees a buffer and wakes the first receiver that is waiting for one.
    pub(crate) fn recycle(&self, bid: u16) {
        self.in_use.set(self.in_use.get() - 1);
        self.publish(bid);
        self.returned.notify_one_waiting();
    }

    fn publish(&self, bid: u16) {
        let (entries, next) = match &self.free {
            FreeList::Ring { entries, tail } => (entries, tail),
            FreeList::Stack(stack) => return stack.borrow_mut().push(bid),
        };
        let tail = next.get();
        let index = (tail & (RECV_BUFFERS - 1)) as usize;
        let address = self.buffer(bid).addr() as u64;
        // SAFETY: `index` is less than `RECV_BUFFERS`, the number of entries in the mapping.
        let entry_ptr = unsafe { entries.add(index) };
        // SAFETY: The kernel does not read entries at or beyond the published tail, and only this thread
        // writes them.
        let entry = unsafe { &mut *entry_ptr.as_ptr() };
        entry.set_addr(address);
        entry.set_len(RECV_BUFFER_BYTES as u32);
        entry.set_bid(bid);
        next.set(tail.wrapping_add(1));
        // SAFETY: The argument is the first entry, whose reserved field holds the ring's tail.
        let tail_ptr = unsafe { BufRingEntry::tail(entries.as_ptr()) };
        // SAFETY: The pointer is valid and aligned for a `u16`. It is accessed atomically because the kernel
        // reads it concurrently.
        let published = unsafe { AtomicU16::from_ptr(tail_ptr.cast_mut()) };
        published.store(next.get(), Ordering::Release);
    }

    /// Waits in FIFO order for a free buffer after a receive failed with `ENOBUFS`. Hold the permit until the
    /// retry has succeeded or is abandoned.
    pub(crate) async fn wait(self: Rc<Self>) -> RetryPermit {
        self.waits.set(self.waits.get() + 1);
        // If a buffer was recycled in the meantime, there will be no notification for it.
        if self.in_use.get() == RECV_BUFFERS {
            self.returned.notified().await;
        }
        RetryPermit(self)
    }

    pub(crate) fn waits(&self) -> u64 {
        self.waits.get()
    }
}

/// Permission to retry a receive. On drop, it wakes the next waiter if buffers remain, so that no receiver
/// waits while a buffer is free.
pub(crate) struct RetryPermit(Rc<RecvBuffers>);

impl Drop for RetryPermit {
    fn drop(&mut self) {
        if self.0.in_use.get() < RECV_BUFFERS {
            self.0.returned.notify_one_waiting();
        }
    }
}

impl Drop for RecvBuffers {
    fn drop(&mut self) {
        if let FreeList::Ring { entries, .. } = &self.free {
            // SAFETY: `map` mapped this range, and nothing refers to it anymore.
            unsafe { libc::munmap(entries.as_ptr().cast(), ENTRIES_BYTES) };
        }
        // SAFETY: Same as for `entries`.
        unsafe { libc::munmap(self.memory.as_ptr().cast(), MEMORY_BYTES) };
    }
}

/// Maps `bytes` of zeroed, anonymous memory.
fn map(bytes: usize) -> io::Result<NonNull<u8>> {
    let (access, kind) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: An anonymous mapping at a kernel-chosen address does not affect existing memory.
    let mapped = unsafe { libc::mmap(ptr::null_mut(), bytes, access, kind, -1, 0) };
    if mapped == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    NonNull::new(mapped.cast()).ok_or_else(|| io::Error::other("mmap returned a null pointer"))
}
