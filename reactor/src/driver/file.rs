//! Open files, and the system calls on them that need no backend.

use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::inode::{self, Inode, InodeGuard};
use super::residency::{self, Windows};
use crate::blocking_thread::{BlockingThread, DiskThreads, current_disk, for_current_disk};
use crate::executor;
use crate::limits::{READ_AHEAD_BYTES_MAX, READ_AHEAD_TIME_MAX, TRUNCATIONS_MAX};
use crate::process::DescriptorTier;
use crate::sys;

/// The inode flag that disables copy-on-write, from `linux/fs.h`.
const FS_NOCOW_FL: libc::c_int = 0x0080_0000;

/// An open file descriptor, closed once all handles are dropped and all operations have completed.
#[derive(Debug)]
pub(crate) struct OpenFile {
    descriptor: Option<OwnedFd>,
    pub(crate) direct: bool,
    /// The disk of the thread that opened the file, if the process has several.
    disk: Option<usize>,
    /// The end position of the last page cache miss, and its monotonic time in nanoseconds.
    last_miss: [AtomicU64; 2],
    inode: OnceLock<Option<Inode>>,
    /// Whether closing the file may wait for the disk, because of a change through this descriptor.
    is_slow_to_close: AtomicBool,
    /// Whether `mincore` reports the true residency of the file's pages.
    has_mincore: OnceLock<bool>,
    windows: Windows,
    /// The handle, if the file is on a simulated disk.
    #[cfg(feature = "simulator")]
    pub(crate) simulated: Option<crate::sim::disk::Handle>,
}

impl OpenFile {
    pub(crate) fn new(descriptor: OwnedFd, direct: bool) -> Self {
        let mut file = Self::without_descriptor(direct);
        file.descriptor = Some(descriptor);
        file
    }

    fn without_descriptor(direct: bool) -> Self {
        Self {
            descriptor: None,
            direct,
            disk: current_disk(),
            last_miss: [const { AtomicU64::new(0) }; 2],
            inode: OnceLock::new(),
            is_slow_to_close: AtomicBool::new(false),
            has_mincore: OnceLock::new(),
            windows: Windows::default(),
            #[cfg(feature = "simulator")]
            simulated: None,
        }
    }

    /// Takes ownership of the descriptor that an open operation returned.
    pub(crate) fn from_result(result: i32, direct: bool) -> io::Result<Self> {
        let descriptor = sys::completion_result(result)?;
        #[cfg(feature = "simulator")]
        if let Some(handle) = crate::sim::Driver::handle_of_result(result) {
            let mut file = Self::without_descriptor(direct);
            file.simulated = Some(handle);
            return Ok(file);
        }
        // SAFETY: The descriptor was just opened and has no other owner.
        Ok(Self::new(unsafe { OwnedFd::from_raw_fd(descriptor as RawFd) }, direct))
    }

    pub(crate) fn raw(&self) -> RawFd {
        self.descriptor.as_ref().map_or(-1, AsRawFd::as_raw_fd)
    }

    fn inode(&self) -> Option<Inode> {
        *self.inode.get_or_init(|| Inode::of(self.descriptor.as_ref()?.as_raw_fd()))
    }

    /// Returns the inode if inline sends and changes must exclude each other.
    pub(crate) fn contended_inode(&self) -> Option<Inode> {
        self.inode().filter(|inode| inode.may_wait_for_writes())
    }

    /// Returns `true` if `sync_file_range` and `cachestat` act on the file's pages.
    pub(crate) fn owns_pages(&self) -> bool {
        self.inode().is_none_or(Inode::owns_pages)
    }

    /// Returns `true` if the kernel may load the file into the page cache in units of more than 4 KiB.
    pub(crate) fn has_large_pages(&self) -> bool {
        self.inode().is_some_and(Inode::has_large_pages)
    }

    /// Keeps inline sends away from the file for the duration of a buffered write or a truncation.
    pub(crate) async fn lock_for_change(&self) -> Option<InodeGuard> {
        let inode = self.contended_inode()?;
        self.is_slow_to_close.store(true, Ordering::Relaxed);
        Some(inode.lock_for_change().await)
    }

    /// Returns `true` if reads must run on a worker, because this thread must outlive a hang of the file's disk.
    /// Even for a non-blocking read, ext4 loads an uncached extent block synchronously.
    pub(crate) fn must_offload_reads(&self) -> bool {
        self.disk.is_some() && self.disk == current_disk()
    }

    /// Returns `true` if the file was opened by a thread that uses a different disk.
    pub(crate) fn is_on_other_disk(&self) -> bool {
        self.disk != current_disk()
    }
}

// A simulated file has no descriptor, and its handle closes itself.
impl Drop for OpenFile {
    /// Closes a file on a worker if that may free blocks, which is slow. Other files are closed inline, which is
    /// cheaper than a worker and its wake-up.
    fn drop(&mut self) {
        let Some(descriptor) = self.descriptor.take() else { return };
        // A mapping that outlived the descriptor would close the file on this thread.
        self.windows = Windows::default();
        if !*self.is_slow_to_close.get_mut() && link_count(&descriptor).is_some_and(|links| links > 0) {
            return drop(descriptor);
        }
        executor::try_with(|reactor| match reactor {
            Some(reactor) => reactor.driver().close(descriptor),
            None => drop(descriptor),
        });
    }
}

/// Returns the number of hard links to a file, or `None` if `fstat` fails.
fn link_count(descriptor: &OwnedFd) -> Option<libc::nlink_t> {
    inode::status(descriptor.as_raw_fd()).map(|status| status.st_nlink)
}

/// The parameters of a read into a registered buffer.
#[derive(Clone, Copy)]
pub(crate) struct FixedRange {
    pub(crate) filled: usize,
    pub(crate) count: usize,
    pub(crate) position: u64,
}

/// The flags with which `sync_file_range` writes every dirty page of a range and reports errors.
pub(crate) const WRITE_OUT_FLAGS: u32 =
    libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;

/// A byte range as `sync_file_range` takes it.
#[derive(Clone, Copy)]
pub(crate) struct CacheRange {
    pub(crate) position: u64,
    /// The length, for which `io_uring` has 32 bits. Zero means up to the end of the file.
    pub(crate) length: u32,
}

impl CacheRange {
    /// Returns `None` for an empty range.
    pub(crate) fn new(range: Range<u64>) -> Option<Self> {
        let length = range.end.checked_sub(range.start).filter(|length| *length > 0)?;
        Some(Self { position: range.start, length: u32::try_from(length).unwrap_or(0) })
    }
}

/// Sets the length of a file. This waits for the file system journal, so it runs on a worker or a
/// helper thread.
pub(crate) async fn set_length(file: &Arc<OpenFile>, length: u64) -> io::Result<()> {
    #[cfg(feature = "simulator")]
    if let Some(handle) = &file.simulated {
        return handle.set_length(length);
    }
    let _guard = file.lock_for_change().await;
    let operation = executor::with(|reactor| reactor.driver().truncate(file, length));
    match sys::completion_result(operation.await.result) {
        // `io_uring` supports `ftruncate` only since Linux 6.9.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => set_length_on_thread(file, length).await,
        outcome => outcome.map(drop),
    }
}

async fn set_length_on_thread(file: &OpenFile, length: u64) -> io::Result<()> {
    static THREADS: DiskThreads = [const { BlockingThread::new("truncate", TRUNCATIONS_MAX) }; _];
    let length = i64::try_from(length).map_err(|_| io::Error::from_raw_os_error(libc::EFBIG))?;
    let truncate = move |file: &OwnedFd| {
        // SAFETY: No pointers are passed, and the descriptor is open.
        sys::check(unsafe { libc::ftruncate(file.as_raw_fd(), length) }.into()).map(drop)
    };
    let Some(descriptor) = &file.descriptor else { return Ok(()) };
    if let Ok(copy) = descriptor.try_clone() {
        match for_current_disk(&THREADS).call(move || truncate(&copy)).await {
            // The thread is unavailable or its queue is full, so truncate inline.
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {}
            outcome => return outcome,
        }
    }
    truncate(descriptor)
}

/// Returns `true` if the file is unlinked and no process has it open except through this descriptor. Returns
/// `false` if that cannot be determined.
pub(crate) fn is_unlinked_and_exclusive(file: &OpenFile) -> bool {
    const F_SETSIG: libc::c_int = 10;
    if file.descriptor.as_ref().and_then(link_count) != Some(0) {
        return false;
    }
    // SAFETY: No pointers are passed, and `file` keeps the descriptor open.
    let set = |command, value: libc::c_int| unsafe { libc::fcntl(file.raw(), command, value) } == 0;
    // A write lease is granted only if the file has no other openers (fcntl(2)). A concurrent open through
    // /proc raises the lease signal, so choose one that is ignored by default.
    set(F_SETSIG, libc::SIGURG)
        && set(libc::F_SETLEASE, libc::F_WRLCK)
        && set(libc::F_SETLEASE, libc::F_UNLCK)
}

/// Returns the tier of the file's descriptor.
pub(crate) fn descriptor_tier(file: &OpenFile) -> DescriptorTier {
    if file.descriptor.is_some() { DescriptorTier::of(file.raw()) } else { DescriptorTier::Unrestricted }
}

/// Disables copy-on-write for an empty file. File systems that always overwrite in place reject the flag,
/// which is ignored.
pub(crate) fn disable_copy_on_write(file: &OpenFile) {
    if file.descriptor.is_none() {
        return;
    }
    let mut flags: libc::c_int = 0;
    // SAFETY: `flags` is valid for writing an int and outlives the call. The descriptor is open.
    if unsafe { libc::ioctl(file.raw(), libc::FS_IOC_GETFLAGS, &raw mut flags) } == 0 {
        flags |= FS_NOCOW_FL;
        // SAFETY: Same as above, except that the kernel reads `flags`.
        unsafe { libc::ioctl(file.raw(), libc::FS_IOC_SETFLAGS, &raw const flags) };
    }
}

/// Stops buffered reads from updating the access time, if the process owns the file.
///
/// Even with `relatime`, the first read after each write does that, and may wait for the file system journal.
pub(crate) fn disable_access_time(file: &OpenFile) {
    if file.descriptor.is_some() && !file.direct {
        // SAFETY: No pointers are passed, and `file` keeps the descriptor open.
        unsafe { libc::fcntl(file.raw(), libc::F_SETFL, libc::O_NOATIME) };
    }
}

/// Advises the kernel to disable read-ahead. This is only a hint.
pub(crate) fn advise_random(file: &OpenFile) {
    #[cfg(feature = "simulator")]
    if let Some(handle) = &file.simulated {
        handle.disable_read_ahead();
    }
    if file.descriptor.is_some() {
        // SAFETY: No pointers are passed, and `file` keeps the descriptor open.
        unsafe { libc::posix_fadvise(file.raw(), 0, 0, libc::POSIX_FADV_RANDOM) };
    }
}

/// Returns the length of an open file. This does not block, because the inode is in memory.
pub(crate) fn length(file: &OpenFile) -> io::Result<u64> {
    #[cfg(feature = "simulator")]
    if let Some(handle) = &file.simulated {
        return handle.length();
    }
    inode::status(file.raw()).map(|status| status.st_size as u64).ok_or_else(io::Error::last_os_error)
}

/// Returns `true` if a range can be read without waiting for the disk, and otherwise records a miss.
///
/// Page cache residency is not sufficient, because the kernel reads ahead (also for `sendfile`) and counts
/// pages as cached while they are still in flight. So this also probes both ends of the range with
/// non-blocking reads, and treats a range near a recent miss as not resident.
pub(crate) fn is_resident(file: &OpenFile, position: u64, length: u64) -> bool {
    let (end, now_ns) = (position + length, sys::monotonic_ns());
    let [miss_end, miss_ns] = &file.last_miss;
    if !(is_cached(file, position, length)
        && is_readable_now(file, position)
        && is_readable_now(file, end - 1))
    {
        miss_end.store(end, Ordering::Relaxed);
        miss_ns.store(now_ns, Ordering::Relaxed);
        return false;
    }
    position.abs_diff(miss_end.load(Ordering::Relaxed)) >= READ_AHEAD_BYTES_MAX
        || Duration::from_nanos(now_ns.saturating_sub(miss_ns.load(Ordering::Relaxed))) >= READ_AHEAD_TIME_MAX
}

/// Returns `true` if every page of a range is in the page cache. Unlike [`is_resident`], this never starts a
/// read.
pub(crate) fn is_cached(file: &OpenFile, position: u64, length: u64) -> bool {
    #[cfg(feature = "simulator")]
    if let Some(handle) = &file.simulated {
        return handle.is_cached(&(position as usize..(position + length) as usize));
    }
    resident_pages(file, position, length).is_some_and(|resident| resident >= spanned_pages(position, length))
}

/// Returns the number of pages that a range touches.
fn spanned_pages(position: u64, length: u64) -> u64 {
    let page_bytes = sys::page_bytes();
    (position + length).div_ceil(page_bytes) - position / page_bytes
}

/// Returns `true` if reading the byte at `position` would not block, which includes the end of the file.
fn is_readable_now(file: &OpenFile, position: u64) -> bool {
    let mut byte = 0u8;
    let vector = libc::iovec { iov_base: (&raw mut byte).cast(), iov_len: 1 };
    let ptr = &raw const vector;
    // SAFETY: The iovec describes `byte`, and both outlive the call.
    let count = unsafe { libc::preadv2(file.raw(), ptr, 1, position as libc::off_t, libc::RWF_NOWAIT) };
    count >= 0
}

/// Returns how many pages of a range are in the page cache, or `None` if the kernel does not tell.
pub(crate) fn resident_pages(file: &OpenFile, position: u64, length: u64) -> Option<u64> {
    let counted = file.owns_pages().then(|| residency::cachestat(file.raw(), position, length)).flatten();
    counted.or_else(|| {
        let has_mincore = *file.has_mincore.get_or_init(|| residency::has_mincore(file.raw()));
        has_mincore.then(|| file.windows.cached_pages(file.raw(), position..position + length))?
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn both_residency_checks_count_only_cached_pages() {
        // The first page is a hole that nothing has read, and the next two were just written.
        let file = tempfile::tempfile().unwrap();
        let page_bytes = sys::page_bytes();
        file.write_all_at(&vec![1; 2 * page_bytes as usize], 1 << 22).unwrap();
        let file = OpenFile::new(file.into(), false);
        assert!(is_cached(&file, (1 << 22) + 100, page_bytes) && !is_cached(&file, (1 << 22) - 1, 100));
        assert_eq!(file.windows.cached_pages(file.raw(), (1 << 22) - 1..(1 << 22) + page_bytes + 1), Some(2));
        assert!(residency::has_mincore(file.raw()));
    }

    #[test]
    fn cached_range_is_resident_again_soon_after_a_nearby_miss() {
        // The file is on the build's disk, because `tmpfs` has no non-blocking reads.
        let file = tempfile::tempfile_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        file.write_all_at(&[1; 100], 1 << 22).unwrap();
        let file = OpenFile::new(file.into(), false);
        assert!(is_resident(&file, 1 << 22, 100));
        let missed_at = std::time::Instant::now();
        assert!(!is_resident(&file, 0, 100));
        // Checks that fail only because of that miss must not prolong it.
        while !is_resident(&file, 1 << 22, 100) {
            assert!(missed_at.elapsed() < 200 * READ_AHEAD_TIME_MAX);
            std::thread::sleep(READ_AHEAD_TIME_MAX / 10);
        }
        assert!(missed_at.elapsed() >= READ_AHEAD_TIME_MAX);
    }

    #[test]
    fn uncached_pages_of_a_foreign_file_do_not_count_as_cached() {
        let check = || {
            let file = tempfile::tempfile().unwrap();
            file.set_len(1 << 20).unwrap();
            let path = format!("/proc/self/fd/{}", file.as_raw_fd());
            let file = OpenFile::new(std::fs::File::open(path).unwrap().into(), false);
            // SAFETY: No pointers are passed. This affects only the calling thread, and only if it is privileged.
            unsafe { libc::setfsuid(65_534) };
            assert!(!is_cached(&file, 0, 1));
        };
        std::thread::spawn(check).join().unwrap();
    }
}
