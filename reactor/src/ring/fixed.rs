//! Registers and prefaults the file I/O buffers.
//!
//! The write region is registered with `io_uring`, so the kernel pins its pages once instead of per
//! operation. That saves a third of the CPU time of a 1 MiB write and about 5% for a 4 KiB write. If
//! registration fails because of the locked memory limit, the region is used unregistered.

use std::ops::Range;
use std::sync::Arc;

use io_uring::opcode;

use super::Driver;
use super::locked_memory::{self, REMEDY};
use crate::driver::fixed::{BufferKind, ChunkRequest, Region};
use crate::driver::ops::{Op, OpResources};
use crate::limits::FIXED_BUFFERS;
use crate::slow_path::SlowPath;

/// The index of the write region in the ring's registered buffer table.
pub(crate) const INDEX: u16 = 0;

impl Driver {
    pub(crate) fn take(&self, kind: BufferKind) -> ChunkRequest {
        self.fixed.take(kind, |region, chunks| self.prefault(region, chunks))
    }

    /// Starts prefaulting a range of chunks. Only the simulator's version returns `None`.
    #[allow(clippy::unnecessary_wraps)] // same signature as in the simulator
    pub(crate) fn prefault(&self, region: &Arc<Region>, chunks: Range<u32>) -> Option<Op> {
        let span = region.span(chunks);
        let entry =
            opcode::Madvise::new(span.iov_base, span.iov_len as libc::off_t, libc::MADV_POPULATE_WRITE);
        // SAFETY: The slot keeps the region alive, and prefaulting does not change its contents.
        Some(unsafe { self.start(entry.build(), OpResources::Region(region.clone())) })
    }

    pub(crate) fn mark_prefaulted(&self, kind: BufferKind, chunks: u32) {
        self.fixed.mark_prefaulted(kind, chunks);
        let Some(region) = self.fixed.write_region() else { return };
        self.registered.get_or_init(|| {
            let span = region.span(0..FIXED_BUFFERS);
            // SAFETY: The driver keeps the region alive until the ring is closed.
            let register = || unsafe { self.ring.borrow().submitter().register_buffers(&[span]) };
            if locked_memory::claim_registration() && register().is_ok() {
                return Some(region.clone());
            }
            SlowPath::UnregisteredBuffers.report(|| {
                format!("some shards cannot lock their write buffers, so large writes take more CPU time: {REMEDY}")
            });
            None
        });
    }

    /// Returns `true` if the given range is within this ring's registered buffer.
    pub(super) fn is_fixed(&self, address: *const u8, length: usize) -> bool {
        matches!(self.registered.get(), Some(Some(region)) if region.contains(address, length))
    }
}
