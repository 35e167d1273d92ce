//! File, path and memory operations as blocking calls on workers.
//!
//! Only a read from the page cache runs on the reactor's thread.

use std::ops::Range;
use std::os::fd::{IntoRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::{io, ptr};

use bytes::{Bytes, BytesMut};
use io_uring::types::FsyncFlags;

use super::workers::{Job, JobClass};
use super::{Driver, Submission, error_result, result_of};
use crate::dir_syscalls;
use crate::driver::file::{CacheRange, FixedRange, OpenFile, WRITE_OUT_FLAGS};
use crate::driver::fixed::{BufferKind, Chunk, ChunkRequest, Region};
use crate::driver::ops::{Op, OpId, OpResources};
use crate::driver::parts::Parts;
use crate::driver::path::{AtPath, PathArguments, STATUS_MASK};
use crate::driver::pipe::Pipe;
use crate::file::AllocateMode;
use crate::fs::DIR_MODE;
use crate::limits::{FILE_OP_BYTES_MAX, WRITE_PARTS_MAX};

/// A system call argument that points into the resources of an operation's slot.
#[derive(Clone, Copy)]
struct InSlot<T>(T);

// SAFETY: The slot keeps the memory alive and in place until the operation completes, and the reactor does not
// access it in the meantime.
unsafe impl<T: Copy> Send for InSlot<T> {}

impl<T> InSlot<T> {
    /// Returns the argument. A closure that used the field would capture it without the wrapper.
    fn get(self) -> T {
        self.0
    }
}

/// The arguments of a read.
pub(super) struct Read {
    file: RawFd,
    buffer: InSlot<libc::iovec>,
    position: libc::off_t,
}

impl Read {
    fn new(file: &OpenFile, address: *mut u8, count: usize, position: u64) -> Self {
        Self { file: file.raw(), buffer: buffer_at(address, count), position: position as libc::off_t }
    }

    /// Reads what is in the page cache. Returns `None` if that is nothing, or if the file system cannot tell.
    pub(super) fn try_without_blocking(&self) -> Option<i32> {
        Some(self.call(libc::RWF_NOWAIT)).filter(|count| *count > 0)
    }

    pub(super) fn into_job(self, id: OpId) -> Job {
        Job::new(id, move || self.call(0))
    }

    fn call(&self, flags: i32) -> i32 {
        let buffer = self.buffer.get();
        // SAFETY: The slot owns the buffer.
        result_of(unsafe { libc::preadv2(self.file, &raw const buffer, 1, self.position, flags) })
    }
}

impl Driver {
    /// Queues a blocking call, which returns a count or a negative errno. `resources` outlive the call.
    fn offload(
        &self,
        class: JobClass,
        resources: OpResources,
        call: impl FnOnce() -> i32 + Send + 'static,
    ) -> Op {
        self.start(resources, |id| Submission::Job(class, Job::new(id, call)))
    }

    pub(crate) fn read(&self, file: &Arc<OpenFile>, mut buffer: BytesMut, count: usize, position: u64) -> Op {
        let read = Read::new(file, buffer.spare_capacity_mut()[..count].as_mut_ptr().cast(), count, position);
        self.start_read(file, read, OpResources::Read(file.clone(), buffer))
    }

    pub(crate) fn read_fixed(&self, file: &Arc<OpenFile>, mut chunk: Chunk, range: FixedRange) -> Op {
        let spare = &mut chunk.bytes_mut()[range.filled..];
        let read = Read::new(file, spare.as_mut_ptr(), range.count.min(spare.len()), range.position);
        self.start_read(file, read, OpResources::ReadFixed(file.clone(), chunk))
    }

    fn start_read(&self, file: &OpenFile, read: Read, resources: OpResources) -> Op {
        // A direct read waits for the device even with `RWF_NOWAIT`.
        if file.direct || file.must_offload_reads() {
            self.start(resources, |id| Submission::Job(read_class(file), read.into_job(id)))
        } else {
            self.start(resources, |id| Submission::CachedRead(read_class(file), id, read))
        }
    }

    /// Splices bytes from a file into a pipe.
    pub(crate) fn fill(&self, file: &Arc<OpenFile>, position: u64, pipe: &Rc<Pipe>, count: usize) -> Op {
        let (from, to, mut position) = (file.raw(), pipe.write_end(), position as libc::loff_t);
        self.offload(read_class(file), OpResources::Fill(file.clone(), pipe.clone()), move || {
            // SAFETY: `position` outlives the call.
            result_of(unsafe { libc::splice(from, &raw mut position, to, ptr::null_mut(), count, 0) })
        })
    }

    pub(crate) fn write(&self, file: &Arc<OpenFile>, data: Bytes, position: u64, flags: i32) -> Op {
        let class = if flags & libc::RWF_DSYNC == 0 { JobClass::Write } else { JobClass::Commit };
        let write = write_call(file, &data, position, flags);
        self.offload(class, OpResources::Write(file.clone(), data), write)
    }

    pub(crate) fn write_parts(&self, file: &Arc<OpenFile>, mut parts: Parts, position: u64) -> Op {
        let vectors = parts.vectors(WRITE_PARTS_MAX);
        let (descriptor, count, vectors) = (file.raw(), vectors.len() as i32, InSlot(vectors.as_ptr()));
        self.offload(JobClass::Write, OpResources::WriteParts(file.clone(), parts), move || {
            // SAFETY: The slot owns the iovecs and their buffers.
            result_of(unsafe { libc::pwritev(descriptor, vectors.get(), count, position as libc::off_t) })
        })
    }

    /// Starts a write and an `fdatasync` as one job. The sync runs only if the write fully succeeds.
    pub(crate) fn write_then_sync(&self, file: &Arc<OpenFile>, data: Bytes, position: u64) -> (Op, Op) {
        let (write, sync) = (write_call(file, &data, position, 0), sync_call(file, FsyncFlags::DATASYNC));
        let bytes = data.len().min(FILE_OP_BYTES_MAX) as i32;
        let sync_id = self.ops.borrow_mut().insert(OpResources::File(file.clone()));
        let write = self.start(OpResources::Write(file.clone(), data), |id| {
            Submission::Job(JobClass::Commit, Job::linked((id, write), bytes, (sync_id, sync)))
        });
        (write, Op::new(sync_id))
    }

    pub(crate) fn sync(&self, file: &Arc<OpenFile>, flags: FsyncFlags) -> Op {
        self.offload(JobClass::Write, OpResources::File(file.clone()), sync_call(file, flags))
    }

    pub(crate) fn write_out(&self, file: &Arc<OpenFile>, range: CacheRange) -> Op {
        let (descriptor, position, length) = (file.raw(), range.position as libc::off_t, range.length.into());
        self.offload(JobClass::Write, OpResources::File(file.clone()), move || {
            // SAFETY: No pointers are passed.
            result_of(unsafe { libc::sync_file_range(descriptor, position, length, WRITE_OUT_FLAGS) })
        })
    }

    pub(crate) fn truncate(&self, file: &Arc<OpenFile>, length: u64) -> Op {
        let descriptor = file.raw();
        self.offload(JobClass::Write, OpResources::File(file.clone()), move || {
            // SAFETY: No pointers are passed.
            result_of(unsafe { libc::ftruncate(descriptor, length as libc::off_t) })
        })
    }

    pub(crate) fn allocate(
        &self,
        file: &Arc<OpenFile>,
        position: u64,
        length: u64,
        mode: AllocateMode,
    ) -> Op {
        let (descriptor, position, length) = (file.raw(), position as libc::off_t, length as libc::off_t);
        self.offload(JobClass::Write, OpResources::File(file.clone()), move || {
            // SAFETY: No pointers are passed.
            result_of(unsafe { libc::fallocate(descriptor, mode.mode(), position, length) })
        })
    }

    pub(crate) fn close(&self, descriptor: OwnedFd) {
        drop(self.offload(JobClass::Write, OpResources::Nothing, move || {
            drop(descriptor);
            0
        }));
    }

    pub(crate) fn open(&self, path: &Path, flags: i32) -> io::Result<Op> {
        let arguments = PathArguments::new(path)?;
        let (name, path) = (arguments.path.clone(), path.to_path_buf());
        let class = if flags & libc::O_ACCMODE == libc::O_RDONLY { JobClass::Read } else { JobClass::Write };
        Ok(self.offload(class, OpResources::Open(arguments), move || {
            dir_syscalls::open_at(&name, &path, flags)
                .map_or_else(|error| error_result(&error), IntoRawFd::into_raw_fd)
        }))
    }

    pub(crate) fn make_dir(&self, path: &Path) -> io::Result<Op> {
        let name = AtPath::new(path)?;
        Ok(self.offload(JobClass::Write, OpResources::Nothing, move || {
            let (dir, path) = name.as_raw();
            // SAFETY: `name` keeps the path and the directory alive.
            result_of(unsafe { libc::mkdirat(dir, path, DIR_MODE) })
        }))
    }

    pub(crate) fn unlink(&self, path: &Path, flags: i32) -> io::Result<Op> {
        let name = AtPath::new(path)?;
        Ok(self.offload(JobClass::Write, OpResources::Nothing, move || {
            let (dir, path) = name.as_raw();
            // SAFETY: Same as in `make_dir`.
            result_of(unsafe { libc::unlinkat(dir, path, flags) })
        }))
    }

    pub(crate) fn rename(&self, from: &Path, to: &Path) -> io::Result<Op> {
        let (from, to) = (AtPath::new(from)?, AtPath::new(to)?);
        Ok(self.offload(JobClass::Write, OpResources::Nothing, move || {
            let ((old_dir, old_path), (new_dir, new_path)) = (from.as_raw(), to.as_raw());
            // SAFETY: Same as in `make_dir`, for both paths.
            result_of(unsafe { libc::renameat(old_dir, old_path, new_dir, new_path) })
        }))
    }

    pub(crate) fn status(&self, path: &Path) -> io::Result<Op> {
        let mut arguments = PathArguments::new(path)?;
        let (name, status) = (InSlot(arguments.path.as_raw()), InSlot(&raw mut arguments.status));
        Ok(self.offload(JobClass::Read, OpResources::Path(arguments), move || {
            let (dir, path) = name.get();
            // SAFETY: The slot owns the path and the `statx` buffer, and keeps the directory open.
            result_of(unsafe { libc::statx(dir, path, 0, STATUS_MASK, status.get()) })
        }))
    }

    pub(crate) fn take(&self, kind: BufferKind) -> ChunkRequest {
        self.fixed.take(kind, |region, chunks| self.prefault(region, chunks))
    }

    #[allow(clippy::unnecessary_wraps)] // same signature as in the simulator
    pub(crate) fn prefault(&self, region: &Arc<Region>, chunks: Range<u32>) -> Option<Op> {
        let span = InSlot(region.span(chunks));
        Some(self.offload(JobClass::OffDisk, OpResources::Region(region.clone()), move || {
            let span = span.get();
            // SAFETY: The slot keeps the region alive, and prefaulting does not change its contents.
            result_of(unsafe { libc::madvise(span.iov_base, span.iov_len, libc::MADV_POPULATE_WRITE) })
        }))
    }

    pub(crate) fn mark_prefaulted(&self, kind: BufferKind, chunks: u32) {
        self.fixed.mark_prefaulted(kind, chunks);
    }
}

fn read_class(file: &OpenFile) -> JobClass {
    if file.is_on_other_disk() { JobClass::OffDisk } else { JobClass::Read }
}

fn buffer_at(address: *mut u8, count: usize) -> InSlot<libc::iovec> {
    InSlot(libc::iovec { iov_base: address.cast(), iov_len: count.min(FILE_OP_BYTES_MAX) })
}

/// Returns the call that writes `data`, which the caller must move into the operation's slot.
fn write_call(file: &OpenFile, data: &Bytes, position: u64, flags: i32) -> impl FnOnce() -> i32 + use<> {
    let (descriptor, buffer) = (file.raw(), buffer_at(data.as_ptr().cast_mut(), data.len()));
    move || {
        let buffer = buffer.get();
        // SAFETY: The slot owns the data.
        result_of(unsafe { libc::pwritev2(descriptor, &raw const buffer, 1, position as libc::off_t, flags) })
    }
}

fn sync_call(file: &OpenFile, flags: FsyncFlags) -> impl FnOnce() -> i32 + use<> {
    let descriptor = file.raw();
    let sync = if flags.contains(FsyncFlags::DATASYNC) { libc::fdatasync } else { libc::fsync };
    // SAFETY: No pointers are passed.
    move || result_of(unsafe { sync(descriptor) })
}
