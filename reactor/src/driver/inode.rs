//! The properties of an open file's inode that decide which calls may run on the reactor's thread.
//!
//! On XFS, `sendfile` takes the inode lock, and has no flag to fail instead of waiting. A buffered write holds that
//! lock exclusively, also while the kernel throttles it, and so does a truncation. The process therefore mirrors the
//! lock: a reactor sends inline only while no worker is changing the file, and splices on a worker otherwise.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::limits::{INODE_LOCK_POLL_INTERVAL, INODE_LOCKS};
use crate::sys;

/// One change in a lock's counter. The lower half counts inline sends.
const CHANGE: u64 = 1 << 32;

/// The mirrored locks. Inodes share them by hash, which at worst causes a needless splice.
static LOCKS: [AtomicU64; INODE_LOCKS] = [const { AtomicU64::new(0) }; _];

thread_local! {
    /// The file system of each device, because `fstatfs` may be a network call.
    static FILE_SYSTEMS: RefCell<BTreeMap<libc::dev_t, FileSystem>> = RefCell::default();
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FileSystem {
    Ext4,
    Xfs,
    Btrfs,
    Other,
}

/// The inode of an open file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Inode {
    file_system: FileSystem,
    has_large_pages: bool,
    lock: &'static AtomicU64,
}

/// A share of an inode's mirrored lock, which is released on drop.
pub(crate) struct InodeGuard {
    lock: &'static AtomicU64,
    share: u64,
}

impl Inode {
    /// Returns the inode of a descriptor, or `None` if the descriptor is not valid.
    pub(crate) fn of(descriptor: RawFd) -> Option<Self> {
        let status = status(descriptor)?;
        let cached = |known: &RefCell<BTreeMap<_, _>>| {
            *known.borrow_mut().entry(status.st_dev).or_insert_with(|| file_system(descriptor))
        };
        let hash = (status.st_ino ^ status.st_dev << 32).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
        let lock = &LOCKS[hash as usize % INODE_LOCKS];
        let has_large_pages = status.st_blksize > 4096 || sys::page_bytes() > 4096;
        Some(Self { file_system: FILE_SYSTEMS.try_with(cached).ok()?, has_large_pages, lock })
    }

    /// Returns `true` if a page or a block of the file has more than 4 KiB.
    pub(crate) fn has_large_pages(self) -> bool {
        self.has_large_pages
    }

    /// Returns `true` if the file's pages are known to be cached under this inode. Otherwise `sync_file_range` and
    /// `cachestat` may succeed without finding any, as they do on an overlay.
    pub(crate) fn owns_pages(self) -> bool {
        self.file_system != FileSystem::Other
    }

    /// Returns `true` if reading or closing the file may wait for a buffered write or its consequences. XFS frees the
    /// blocks that it allocated ahead of such writes in `close`, and an overlay may be on XFS.
    pub(crate) fn may_wait_for_writes(self) -> bool {
        matches!(self.file_system, FileSystem::Xfs | FileSystem::Other)
    }

    /// Locks the inode for an inline send, or returns `None` if it is being changed. Do not hold the guard across an
    /// `await`.
    pub(crate) fn try_lock_for_send(self) -> Option<InodeGuard> {
        let (guard, before) = self.acquire(1);
        (before < CHANGE).then_some(guard)
    }

    /// Locks the inode for a change on a worker, after the inline sends of other threads have returned.
    pub(crate) async fn lock_for_change(self) -> InodeGuard {
        let (guard, mut holders) = self.acquire(CHANGE);
        while !holders.is_multiple_of(CHANGE) {
            crate::sleep(INODE_LOCK_POLL_INTERVAL).await;
            holders = self.lock.load(Ordering::Acquire);
        }
        guard
    }

    fn acquire(self, share: u64) -> (InodeGuard, u64) {
        (InodeGuard { lock: self.lock, share }, self.lock.fetch_add(share, Ordering::AcqRel))
    }
}

impl Drop for InodeGuard {
    fn drop(&mut self) {
        self.lock.fetch_sub(self.share, Ordering::AcqRel);
    }
}

/// Returns the attributes of an open file. This does not block, because the inode is in memory.
pub(crate) fn status(descriptor: RawFd) -> Option<libc::stat> {
    let mut status = MaybeUninit::<libc::stat>::zeroed();
    // SAFETY: `status` is valid for writing a `stat`.
    let result = unsafe { libc::fstat(descriptor, status.as_mut_ptr()) };
    // SAFETY: `status` is either zeroed or written by the kernel.
    (result == 0).then_some(unsafe { status.assume_init() })
}

fn file_system(descriptor: RawFd) -> FileSystem {
    let mut status = MaybeUninit::<libc::statfs>::zeroed();
    // SAFETY: `status` is valid for writing a `statfs`.
    unsafe { libc::fstatfs(descriptor, status.as_mut_ptr()) };
    // SAFETY: `status` is either zeroed or written by the kernel.
    match unsafe { status.assume_init() }.f_type {
        libc::EXT4_SUPER_MAGIC => FileSystem::Ext4,
        libc::XFS_SUPER_MAGIC => FileSystem::Xfs,
        libc::BTRFS_SUPER_MAGIC => FileSystem::Btrfs,
        _ => FileSystem::Other,
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use super::*;
    use crate::{Builder, timeout};

    #[test]
    fn descriptors_of_one_file_share_a_lock() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lock = |file: &std::fs::File| Inode::of(file.as_raw_fd()).unwrap().lock;
        assert!(std::ptr::eq(lock(file.as_file()), lock(&file.reopen().unwrap())));
    }

    #[test]
    fn change_and_inline_send_exclude_each_other() {
        static LOCK: AtomicU64 = AtomicU64::new(0);
        let inode = Inode { file_system: FileSystem::Xfs, has_large_pages: false, lock: &LOCK };
        let main = || async move {
            let send = inode.try_lock_for_send().unwrap();
            let mut change = Box::pin(inode.lock_for_change());
            assert!(timeout(4 * INODE_LOCK_POLL_INTERVAL, &mut change).await.is_err());
            assert!(inode.try_lock_for_send().is_none(), "sends must not starve a waiting change");
            drop(send);
            let change = change.await;
            assert!(inode.try_lock_for_send().is_none());
            drop(change);
            assert!(inode.try_lock_for_send().is_some());
        };
        Builder::new("test").run(main).unwrap();
    }
}
