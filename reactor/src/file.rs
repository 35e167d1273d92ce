//! Asynchronous file I/O.

use std::io;
use std::marker::PhantomData;
use std::ops::Range;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use io_uring::types::FsyncFlags;

use crate::buffer::{FixedBuffer, Memory};
use crate::driver::file::{self as open_file, CacheRange, FixedRange, OpenFile};
use crate::driver::inode::InodeGuard;
use crate::driver::ops::{Completion, Op, OpResources};
use crate::driver::parts::Parts;
use crate::executor;
use crate::faults::{FaultTag, FileOp, check};
use crate::injected_bugs::{InjectedBug, is_injected};
use crate::limits::FILE_OP_BYTES_MAX;
use crate::process::DescriptorTier;
use crate::sys::completion_result;

/// Options for opening a file. All are disabled by default.
#[derive(Clone, Copy, Debug, Default)]
#[allow(clippy::struct_excessive_bools)] // independent flags, as in std
pub struct OpenOptions {
    read: bool,
    write: bool,
    create: bool,
    create_new: bool,
    truncate: bool,
    direct: bool,
}

impl OpenOptions {
    /// Creates options with every flag disabled.
    pub fn new() -> Self {
        Self::default()
    }

    /// Enables read access.
    #[must_use]
    pub fn read(mut self, on: bool) -> Self {
        self.read = on;
        self
    }

    /// Enables write access.
    #[must_use]
    pub fn write(mut self, on: bool) -> Self {
        self.write = on;
        self
    }

    /// Creates the file if it does not exist.
    #[must_use]
    pub fn create(mut self, on: bool) -> Self {
        self.create = on;
        self
    }

    /// Creates the file, and fails if it already exists.
    #[must_use]
    pub fn create_new(mut self, on: bool) -> Self {
        self.create_new = on;
        self
    }

    /// Truncates the file to zero length.
    #[must_use]
    pub fn truncate(mut self, on: bool) -> Self {
        self.truncate = on;
        self
    }

    /// Bypasses the page cache (`O_DIRECT`). Positions, lengths and buffers must be aligned; see
    /// [`aligned`](crate::aligned).
    #[must_use]
    pub fn direct(mut self, on: bool) -> Self {
        self.direct = on;
        self
    }

    /// Converts to the standard library's open options.
    pub(crate) fn to_std(self) -> std::fs::OpenOptions {
        use std::os::unix::fs::OpenOptionsExt as _;

        let mut options = std::fs::OpenOptions::new();
        options.read(self.read).write(self.write).truncate(self.truncate);
        options.create(self.create).create_new(self.create_new);
        options.custom_flags(if self.direct { libc::O_DIRECT } else { 0 }).mode(crate::fs::FILE_MODE);
        options
    }

    pub(crate) fn flags(self) -> i32 {
        let access = match (self.read, self.write) {
            (true, true) => libc::O_RDWR,
            (false, true) => libc::O_WRONLY,
            _ => libc::O_RDONLY,
        };
        let mut flags = access;
        for (on, flag) in [
            (self.create || self.create_new, libc::O_CREAT),
            (self.create_new, libc::O_EXCL),
            (self.truncate, libc::O_TRUNC),
            (self.direct, libc::O_DIRECT),
        ] {
            if on {
                flags |= flag;
            }
        }
        flags
    }
}

/// How a write is made durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncMethod {
    /// A write followed by a linked `fdatasync`. Use this if the device does not support FUA.
    LinkedFdatasync,
    /// A single write with `RWF_DSYNC`. On a device without FUA, it may be delayed for milliseconds by a busy
    /// core.
    WriteDsync,
}

/// Whether preallocation changes the file length.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AllocateMode {
    /// Extends the file to cover the allocated range.
    Extend,
    /// Reserves the space and leaves the length unchanged.
    KeepSize,
}

impl AllocateMode {
    /// Returns the `mode` argument for `fallocate`.
    pub(crate) fn mode(self) -> i32 {
        match self {
            Self::Extend => 0,
            Self::KeepSize => libc::FALLOC_FL_KEEP_SIZE,
        }
    }
}

/// An open file. Clones share the same descriptor, which is closed once all handles are dropped and all
/// operations have completed.
#[derive(Clone, Debug)]
pub struct File {
    open: Arc<OpenFile>,
    tag: FaultTag,
    not_send: PhantomData<*const ()>,
}

/// A file handle that can be sent to another reactor or passed to
/// [`TcpStream::send_file`](crate::TcpStream::send_file).
#[derive(Clone, Debug)]
pub struct SharedFile {
    open: Arc<OpenFile>,
    tag: FaultTag,
}

impl SharedFile {
    /// Returns `true` if at least half of the process's file descriptors were in use when the file was
    /// opened.
    pub fn uses_scarce_descriptor(&self) -> bool {
        open_file::descriptor_tier(&self.open) >= DescriptorTier::Scarce
    }

    /// Returns `true` if every page of a non-empty range is in the page cache. This performs no I/O, and
    /// returns `false` if the kernel cannot tell.
    pub fn is_cached(&self, range: Range<u64>) -> bool {
        open_file::is_cached(&self.open, range.start, range.end - range.start)
    }

    pub(crate) fn open_file(&self) -> &Arc<OpenFile> {
        &self.open
    }

    pub(crate) fn tag(&self) -> &FaultTag {
        &self.tag
    }
}

impl File {
    fn new(open: OpenFile, path: &Path) -> Self {
        Self { open: Arc::new(open), tag: FaultTag::new(path), not_send: PhantomData }
    }

    /// Opens a file. New files are created with mode [`FILE_MODE`](crate::fs::FILE_MODE).
    pub async fn open(path: &Path, options: &OpenOptions) -> io::Result<Self> {
        check(FileOp::Open, path)?;
        let operation = executor::with(|reactor| reactor.driver().open(path, options.flags()))?;
        let open = OpenFile::from_result(operation.await.result, options.direct)?;
        if options.read {
            open_file::disable_access_time(&open);
        }
        Ok(Self::new(open, path))
    }

    /// Wraps a file that was opened without `io_uring`.
    pub(crate) fn from_std(file: std::fs::File, path: &Path, options: OpenOptions) -> Self {
        Self::new(OpenFile::new(file.into(), options.direct), path)
    }

    /// Returns `true` if the kernel may cache the file in units of more than 4 KiB. A buffered write to a part of
    /// such a unit loads the rest from the disk.
    pub fn has_large_pages(&self) -> bool {
        self.open.has_large_pages()
    }

    /// Returns `true` if the file was opened for direct I/O.
    pub fn is_direct(&self) -> bool {
        self.open.direct
    }

    /// Returns `true` if the file uses one of the descriptors that are reserved for files and denied to
    /// connections.
    pub fn uses_reserved_descriptor(&self) -> bool {
        open_file::descriptor_tier(&self.open) >= DescriptorTier::FilesOnly
    }

    /// Returns `true` if the file uses one of the descriptors that are reserved for files opened for writing.
    pub fn uses_write_reserved_descriptor(&self) -> bool {
        open_file::descriptor_tier(&self.open) == DescriptorTier::WritesOnly
    }

    /// Returns `true` if the file is unlinked and not open anywhere else, in this or another process, so that
    /// changes to it are unobservable. Clones and shared handles of this file do not count.
    pub fn is_unlinked_and_exclusive(&self) -> bool {
        open_file::is_unlinked_and_exclusive(&self.open)
    }

    /// Disables copy-on-write where the file system supports that (btrfs), so that overwrites need no new
    /// space.
    ///
    /// Call this while the file is empty. After a snapshot, each block is still copied once.
    pub fn disable_copy_on_write(&self) {
        open_file::disable_copy_on_write(&self.open);
    }

    /// Disables read-ahead, so that buffered reads fetch only the requested range.
    pub fn disable_read_ahead(&self) {
        open_file::advise_random(&self.open);
    }

    /// Reads `length` bytes at `position` and appends them to `buffer`. Reads fewer only at the end of the
    /// file.
    ///
    /// Returns the number of bytes read. The buffer is returned even on error.
    ///
    /// # Errors
    /// Returns `InvalidInput` if the spare capacity is less than `length`, or any I/O error.
    pub async fn read_at(
        &self,
        buffer: BytesMut,
        length: usize,
        position: u64,
    ) -> (io::Result<usize>, BytesMut) {
        if buffer.capacity() - buffer.len() < length {
            return (
                Err(io::Error::new(io::ErrorKind::InvalidInput, "insufficient buffer capacity")),
                buffer,
            );
        }
        if let Err(error) = self.tag.check(FileOp::Read) {
            return (Err(error), buffer);
        }
        let mut buffer = buffer;
        let mut count = 0;
        while count < length {
            let operation = executor::with(|reactor| {
                reactor.driver().read(&self.open, buffer, length - count, position + count as u64)
            });
            let Completion { result, resources, .. } = operation.await;
            let OpResources::Read(_, returned) = resources else {
                panic!("read completion must return its buffer")
            };
            buffer = returned;
            match completion_result(result) {
                Ok(0) => break,
                Ok(read) => {
                    // SAFETY: The kernel has initialized `read` bytes of the spare capacity.
                    unsafe { buffer.set_len(buffer.len() + read) };
                    count += read;
                    if count < length && self.is_direct_read_at_eof(position + count as u64) {
                        break;
                    }
                }
                Err(error) if is_retriable(&error) => {}
                Err(error) => return (Err(error), buffer),
            }
        }
        (Ok(count), buffer)
    }

    /// Returns `true` if a short direct read has reached the end of the file. Another read would be unaligned
    /// and fail.
    fn is_direct_read_at_eof(&self, position: u64) -> bool {
        self.open.direct && open_file::length(&self.open).is_ok_and(|length| position >= length)
    }

    /// Like [`read_at`](Self::read_at), but appends to a [`FixedBuffer`].
    pub async fn read_fixed(
        &self,
        buffer: FixedBuffer,
        length: usize,
        position: u64,
    ) -> (io::Result<usize>, FixedBuffer) {
        if buffer.remaining() < length {
            return (
                Err(io::Error::new(io::ErrorKind::InvalidInput, "insufficient buffer capacity")),
                buffer,
            );
        }
        let filled = buffer.length;
        let mut chunk = match buffer.memory {
            Memory::Chunk(chunk) => chunk,
            Memory::Plain(bytes) => {
                let (result, bytes) = self.read_at(bytes, length, position).await;
                let length = bytes.len();
                return (result, FixedBuffer { memory: Memory::Plain(bytes), length });
            }
        };
        if let Err(error) = self.tag.check(FileOp::Read) {
            return (Err(error), FixedBuffer { memory: Memory::Chunk(chunk), length: filled });
        }
        let mut count = 0;
        let result = loop {
            if count == length {
                break Ok(count);
            }
            let (filled, remaining) = (filled + count, length - count);
            let range = FixedRange { filled, count: remaining, position: position + count as u64 };
            let operation = executor::with(|reactor| reactor.driver().read_fixed(&self.open, chunk, range));
            let Completion { result, resources, .. } = operation.await;
            let OpResources::ReadFixed(_, returned) = resources else {
                panic!("read completion must return its buffer")
            };
            chunk = returned;
            match completion_result(result) {
                Ok(0) => break Ok(count),
                Ok(read) => count += read,
                Err(error) if is_retriable(&error) => continue,
                Err(error) => break Err(error),
            }
            if count < length && self.is_direct_read_at_eof(position + count as u64) {
                break Ok(count);
            }
        };
        (result, FixedBuffer { memory: Memory::Chunk(chunk), length: filled + count })
    }

    /// Writes all of `data` at `position`. The data is not durable until it is synced. A failed write may be
    /// partial.
    pub async fn write_at(&self, data: Bytes, position: u64) -> io::Result<()> {
        self.tag.check(FileOp::Write)?;
        let _guard = self.lock_for_write().await;
        let mut data = data;
        let mut position = position;
        while !data.is_empty() {
            let operation = executor::with(|reactor| reactor.driver().write(&self.open, data, position, 0));
            let Completion { result, resources, .. } = operation.await;
            let OpResources::Write(_, returned) = resources else {
                panic!("write completion must return its data")
            };
            data = returned;
            match completion_result(result) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => {
                    count_written(count);
                    data.advance(count);
                    position += count as u64;
                }
                Err(error) if is_retriable(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes all of `parts` consecutively at `position`, like a vectored [`write_at`](Self::write_at).
    ///
    /// For direct I/O, the address and length of each part must meet the device's alignment, usually 512
    /// bytes.
    pub async fn write_parts_at(&self, parts: Vec<Bytes>, position: u64) -> io::Result<()> {
        self.tag.check(FileOp::Write)?;
        let _guard = self.lock_for_write().await;
        let mut parts = Parts::new(parts);
        let mut position = position;
        while !parts.is_empty() {
            let operation =
                executor::with(|reactor| reactor.driver().write_parts(&self.open, parts, position));
            let Completion { result, resources, .. } = operation.await;
            let OpResources::WriteParts(_, returned) = resources else {
                panic!("write completion must return its parts")
            };
            parts = returned;
            match completion_result(result) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => {
                    count_written(count);
                    parts.advance(count);
                    position += count as u64;
                }
                Err(error) if is_retriable(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn lock_for_write(&self) -> Option<InodeGuard> {
        if self.open.direct { None } else { self.open.lock_for_change().await }
    }

    /// Writes all of `data` at `position` and makes it durable.
    ///
    /// The write starts with this call rather than on the first poll, and completes even if the future is
    /// dropped. A linked write and sync reach the kernel in one submission.
    ///
    /// # Errors
    /// Fails if the write or the sync fails. A short write is an error and is not resumed. After any error
    /// the state of the range is unknown, and a failed sync must not be retried.
    pub fn write_and_sync(&self, data: Bytes, position: u64, method: SyncMethod) -> Commit {
        let length = data.len();
        if length > FILE_OP_BYTES_MAX {
            let error = io::Error::new(
                io::ErrorKind::InvalidInput,
                "data exceeds the maximum size of a single write",
            );
            return Commit { length, stage: Stage::Failed(Some(error)) };
        }
        if let Err(error) = self.tag.check(FileOp::Write) {
            return Commit { length, stage: Stage::Failed(Some(error)) };
        }
        if let Err(error) = self.tag.check(FileOp::Sync) {
            let write = executor::with(|reactor| reactor.driver().write(&self.open, data, position, 0));
            return Commit { length, stage: Stage::Writing { write, synced: Err(error), paired: false } };
        }
        let stage = executor::with(|reactor| match method {
            SyncMethod::LinkedFdatasync => {
                let (write, sync) = reactor.driver().write_then_sync(&self.open, data, position);
                Stage::Syncing { write, sync }
            }
            SyncMethod::WriteDsync => {
                let write = reactor.driver().write(&self.open, data, position, libc::RWF_DSYNC);
                Stage::Writing { write, synced: Ok(()), paired: false }
            }
        });
        Commit { length, stage }
    }

    async fn sync(&self, flags: FsyncFlags) -> io::Result<()> {
        self.tag.check(FileOp::Sync)?;
        let operation = executor::with(|reactor| reactor.driver().sync(&self.open, flags));
        completion_result(operation.await.result).map(drop)
    }

    /// Makes all previously written data and the file length durable (`fdatasync`).
    pub async fn sync_data(&self) -> io::Result<()> {
        self.sync(FsyncFlags::DATASYNC).await
    }

    /// Makes data and all attributes durable (`fsync`).
    pub async fn sync_all(&self) -> io::Result<()> {
        self.sync(FsyncFlags::empty()).await
    }

    /// Writes the dirty pages of a byte range to the device and waits for them (`sync_file_range`). An empty range
    /// is a no-op, and one of 4 GiB or more extends to the end of the file.
    ///
    /// The data is not durable until it is synced, because this neither commits metadata nor flushes the device's
    /// cache. File systems other than ext4, XFS and btrfs get an `fdatasync` instead, because an overlay, for example,
    /// ignores `sync_file_range`.
    ///
    /// # Errors
    /// Reports a writeback error anywhere in the file, and consumes it: the next sync through this descriptor may
    /// succeed although the data was never written. Treat an error as a failed sync.
    pub async fn write_out(&self, range: Range<u64>) -> io::Result<()> {
        let Some(range) = CacheRange::new(range) else { return Ok(()) };
        if !self.open.owns_pages() {
            return self.sync_data().await;
        }
        self.tag.check(FileOp::Sync)?;
        let operation = executor::with(|reactor| reactor.driver().write_out(&self.open, range));
        completion_result(operation.await.result).map(drop)
    }

    /// Preallocates a range and extends the file to cover it (`fallocate`). Newly allocated bytes read as
    /// zeros.
    pub async fn allocate(&self, position: u64, length: u64) -> io::Result<()> {
        self.fallocate(position, length, AllocateMode::Extend).await
    }

    /// Reserves disk space up to position `up_to` without changing the file length.
    ///
    /// Later writes to that range need no new space, except on copy-on-write file systems. [`Self::set_len`]
    /// releases the space beyond the end of the file, even if the length stays the same.
    pub async fn reserve_space(&self, up_to: u64) -> io::Result<()> {
        self.fallocate(0, up_to, AllocateMode::KeepSize).await
    }

    async fn fallocate(&self, position: u64, length: u64, mode: AllocateMode) -> io::Result<()> {
        self.tag.check(FileOp::Allocate)?;
        let operation =
            executor::with(|reactor| reactor.driver().allocate(&self.open, position, length, mode));
        completion_result(operation.await.result).map(drop)
    }

    /// Truncates or extends the file to `length` bytes.
    pub async fn set_len(&self, length: u64) -> io::Result<()> {
        self.tag.check(FileOp::Write)?;
        open_file::set_length(&self.open, length).await
    }

    /// Returns the length of the file in bytes.
    #[allow(clippy::unused_async)] // async so that the simulator can add a delay
    pub async fn size(&self) -> io::Result<u64> {
        open_file::length(&self.open)
    }

    /// Returns a handle that can be sent to other reactors.
    pub fn share(&self) -> SharedFile {
        SharedFile { open: self.open.clone(), tag: self.tag.clone() }
    }

    /// Converts a shared handle into a file for use on this reactor.
    pub fn from_shared(shared: SharedFile) -> Self {
        Self { open: shared.open, tag: shared.tag, not_send: PhantomData }
    }
}

fn count_written(bytes: usize) {
    executor::with(|reactor| reactor.counters.written_file_bytes.add(bytes as u64));
}

fn is_retriable(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock)
}

/// The future returned by [`File::write_and_sync`].
#[must_use = "the result reports whether the data is durable"]
pub struct Commit {
    length: usize,
    stage: Stage,
}

enum Stage {
    Failed(Option<io::Error>),
    Syncing { write: Op, sync: Op },
    Writing { write: Op, synced: io::Result<()>, paired: bool },
}

impl Future for Commit {
    type Output = io::Result<()>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let length = self.length;
        if is_injected(InjectedBug::AckBeforeSync)
            && let Stage::Syncing { write, .. } = &mut self.stage
        {
            return Poll::Ready(completion_result(ready!(Pin::new(write).poll(context)).result).map(drop));
        }
        // Unless the write fails, the kernel posts a completion only for the sync, so the pair costs one
        // wake-up.
        if let Stage::Syncing { sync, .. } = &mut self.stage {
            let synced = completion_result(ready!(Pin::new(sync).poll(context)).result).map(drop);
            let Stage::Syncing { write, .. } = std::mem::replace(&mut self.stage, Stage::Failed(None)) else {
                unreachable!("stage was matched above")
            };
            self.stage = Stage::Writing { write, synced, paired: true };
        }
        match &mut self.stage {
            Stage::Failed(error) => {
                Poll::Ready(Err(error.take().unwrap_or_else(|| io::Error::other("polled after completion"))))
            }
            Stage::Writing { write, synced, paired } => {
                let written = match Pin::new(write).poll(context) {
                    Poll::Ready(completion) => completion_result(completion.result),
                    // The pair was split across submissions, so the write may never post a completion.
                    Poll::Pending if *paired && synced.is_err() => {
                        return Poll::Ready(std::mem::replace(synced, Ok(())));
                    }
                    Poll::Pending => return Poll::Pending,
                };
                let synced = std::mem::replace(synced, Ok(()));
                Poll::Ready(match written {
                    Ok(count) if count == length => synced.inspect(|()| count_written(count)),
                    Ok(_) => Err(io::Error::new(io::ErrorKind::WriteZero, "short write")),
                    Err(error) => Err(error),
                })
            }
            Stage::Syncing { .. } => unreachable!("the Syncing stage is handled above"),
        }
    }
}
