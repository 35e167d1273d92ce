//! `io_uring` operations on open files.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use io_uring::{opcode, squeue, types};

use super::{Driver, fixed};
use crate::driver::file::{CacheRange, FixedRange, OpenFile, WRITE_OUT_FLAGS};
use crate::driver::fixed::Chunk;
use crate::driver::ops::{Op, OpResources};
use crate::driver::parts::Parts;
use crate::file::AllocateMode;
use crate::limits::{FILE_OP_BYTES_MAX, WRITE_PARTS_MAX};

impl OpenFile {
    fn target(&self) -> types::Fd {
        types::Fd(self.raw())
    }
}

impl Driver {
    pub(crate) fn close(&self, descriptor: OwnedFd) {
        let raw = std::os::fd::IntoRawFd::into_raw_fd(descriptor);
        let entry = opcode::Close::new(types::Fd(raw)).build().flags(squeue::Flags::ASYNC);
        // SAFETY: The entry has no pointers, and the operation now owns the descriptor.
        drop(unsafe { self.start(entry, OpResources::Nothing) });
    }

    /// Reads up to `count` bytes at `position` into the spare capacity of `buffer`, which must be large
    /// enough.
    pub(crate) fn read(&self, file: &Arc<OpenFile>, mut buffer: BytesMut, count: usize, position: u64) -> Op {
        let spare = buffer.spare_capacity_mut();
        assert!(spare.len() >= count, "caller must reserve enough capacity");
        let (ptr, count) = (spare.as_mut_ptr().cast(), count.min(FILE_OP_BYTES_MAX) as u32);
        let entry = opcode::Read::new(file.target(), ptr, count).offset(position).build();
        // SAFETY: Moving the buffer into the slot does not move its heap memory.
        unsafe { self.start(entry.flags(read_flags(file)), OpResources::Read(file.clone(), buffer)) }
    }

    /// Reads into a registered buffer after its first `range.filled` bytes.
    pub(crate) fn read_fixed(&self, file: &Arc<OpenFile>, mut chunk: Chunk, range: FixedRange) -> Op {
        let spare = &mut chunk.bytes_mut()[range.filled..];
        let (ptr, count) = (spare.as_mut_ptr(), range.count.min(spare.len()) as u32);
        // A chunk of another reactor is not registered with this ring.
        let entry = if self.is_fixed(ptr, count as usize) {
            opcode::ReadFixed::new(file.target(), ptr, count, fixed::INDEX).offset(range.position).build()
        } else {
            opcode::Read::new(file.target(), ptr, count).offset(range.position).build()
        };
        // SAFETY: The chunk is mapped memory that does not move.
        unsafe { self.start(entry.flags(read_flags(file)), OpResources::ReadFixed(file.clone(), chunk)) }
    }

    pub(crate) fn write(&self, file: &Arc<OpenFile>, data: Bytes, position: u64, flags: i32) -> Op {
        let entry = self.write_entry(file, &data, position, flags);
        // SAFETY: Moving `data` into the slot does not move its memory.
        unsafe { self.start(entry, OpResources::Write(file.clone(), data)) }
    }

    /// Writes as many of the leading parts as fit in one operation.
    pub(crate) fn write_parts(&self, file: &Arc<OpenFile>, mut parts: Parts, position: u64) -> Op {
        let vectors = parts.vectors(WRITE_PARTS_MAX);
        let (ptr, count) = (vectors.as_ptr(), vectors.len() as u32);
        let entry = opcode::Writev::new(file.target(), ptr, count).offset(position).build();
        let entry = entry.flags(self.write_flags(file));
        // SAFETY: The iovecs and their buffers are on the heap, so moving `parts` into the slot does not move
        // them.
        unsafe { self.start(entry, OpResources::WriteParts(file.clone(), parts)) }
    }

    fn write_entry(&self, file: &OpenFile, data: &[u8], position: u64, flags: i32) -> squeue::Entry {
        let (ptr, count) = (data.as_ptr(), data.len().min(FILE_OP_BYTES_MAX) as u32);
        let entry = if self.is_fixed(ptr, data.len()) {
            let write = opcode::WriteFixed::new(file.target(), ptr, count, fixed::INDEX);
            write.offset(position).rw_flags(flags).build()
        } else {
            opcode::Write::new(file.target(), ptr, count).offset(position).rw_flags(flags).build()
        };
        entry.flags(self.write_flags(file))
    }

    /// Returns flags that offload a write to a kernel worker if submitting it inline could block this thread.
    ///
    /// On XFS and btrfs, the kernel would allocate and fill the pages of a buffered write during the submission.
    fn write_flags(&self, file: &OpenFile) -> squeue::Flags {
        let may_block = !file.direct || self.ops().borrow().is_disk_stalled();
        if may_block { squeue::Flags::ASYNC } else { squeue::Flags::empty() }
    }

    /// Starts a write and a linked `fdatasync`, which runs only if the write fully succeeds.
    pub(crate) fn write_then_sync(&self, file: &Arc<OpenFile>, data: Bytes, position: u64) -> (Op, Op) {
        let write = self.write_entry(file, &data, position, 0);
        let sync = opcode::Fsync::new(file.target()).flags(types::FsyncFlags::DATASYNC).build();
        let bytes = data.len().min(FILE_OP_BYTES_MAX) as i32;
        let write = (write, OpResources::Write(file.clone(), data));
        // SAFETY: Same as in `write`.
        unsafe { self.start_pair(write, bytes, (sync, OpResources::File(file.clone()))) }
    }

    pub(crate) fn sync(&self, file: &Arc<OpenFile>, flags: types::FsyncFlags) -> Op {
        let entry = opcode::Fsync::new(file.target()).flags(flags).build();
        // SAFETY: The entry has no pointers, and the slot keeps the file open.
        unsafe { self.start(entry, OpResources::File(file.clone())) }
    }

    pub(crate) fn write_out(&self, file: &Arc<OpenFile>, range: CacheRange) -> Op {
        let entry = opcode::SyncFileRange::new(file.target(), range.length).offset(range.position);
        // SAFETY: The entry has no pointers, and the slot keeps the file open.
        unsafe { self.start(entry.flags(WRITE_OUT_FLAGS).build(), OpResources::File(file.clone())) }
    }

    pub(crate) fn truncate(&self, file: &Arc<OpenFile>, length: u64) -> Op {
        let entry = opcode::Ftruncate::new(file.target(), length).build();
        // SAFETY: The entry has no pointers, and the slot keeps the file open.
        unsafe { self.start(entry, OpResources::File(file.clone())) }
    }

    pub(crate) fn allocate(
        &self,
        file: &Arc<OpenFile>,
        position: u64,
        length: u64,
        mode: AllocateMode,
    ) -> Op {
        let entry = opcode::Fallocate::new(file.target(), length).offset(position).mode(mode.mode()).build();
        // SAFETY: The entry has no pointers, and the slot keeps the file open.
        unsafe { self.start(entry, OpResources::File(file.clone())) }
    }
}

/// Returns flags that offload a read to a kernel worker if this thread must outlive a hung disk.
///
/// A file of another disk is read inline. Its owner has just read the same range, and this thread's workers may all
/// be waiting for its own disk.
fn read_flags(file: &OpenFile) -> squeue::Flags {
    if file.must_offload_reads() { squeue::Flags::ASYNC } else { squeue::Flags::empty() }
}
