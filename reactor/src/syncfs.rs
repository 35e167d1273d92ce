//! Syncs a whole file system on a [`blocking_thread`](crate::blocking_thread).
//!
//! `io_uring` has no `syncfs` operation, and the call can block for seconds if other writers have a lot of
//! dirty data.
//!
//! Concurrent calls are not coalesced. The kernel reports writeback errors once per open file, so the result
//! for one file says nothing about another. A second call is cheap, because little is left to write.

use std::io;
use std::os::fd::{AsRawFd as _, RawFd};
use std::path::Path;
use std::sync::Arc;

use crate::File;
use crate::blocking_thread::{BlockingThread, DiskThreads, for_current_disk};
use crate::driver::path::c_string;
use crate::faults::FileOp;
use crate::limits::FILE_SYSTEM_SYNCS_MAX;
use crate::pinned_dir::system_path;
use crate::sys;

static THREADS: DiskThreads = [const { BlockingThread::new("sync", FILE_SYSTEM_SYNCS_MAX) }; _];

/// Writes out all dirty data on the file system that contains `handle`, a file or directory, and waits for
/// the disk (`syncfs`).
///
/// This covers all earlier writes by any process, including direct writes and writes to files that have since
/// been closed.
///
/// **The data may still be in the device's cache**, because XFS flushes it only if its own log has something
/// to write. To flush it, call `fdatasync` on any file of the file system after this returns.
///
/// # Errors
/// A writeback error on *any* file is reported once through each handle that was open when it occurred. To
/// see all errors, open `handle` before writing and keep it open. Returns `OutOfMemory` if the helper thread
/// is unavailable.
pub async fn sync_file_system(handle: &File) -> io::Result<()> {
    let shared = handle.share();
    shared.tag().check(FileOp::Sync)?;
    let file = shared.open_file();
    #[cfg(feature = "simulator")]
    if let Some(operation) =
        crate::executor::with(|reactor| Some(reactor.driver().simulated()?.sync_file_system(file)))
    {
        return sys::completion_result(operation.await.result).map(drop);
    }
    let file = Arc::clone(file);
    for_current_disk(&THREADS).call(move || syncfs(file.raw())).await
}

/// Like [`sync_file_system`], for a thread that may block.
pub fn sync_file_system_blocking(handle: &std::fs::File) -> io::Result<()> {
    syncfs(handle.as_raw_fd())
}

fn syncfs(descriptor: RawFd) -> io::Result<()> {
    // SAFETY: No pointers are passed.
    let code = unsafe { libc::syncfs(descriptor) };
    sys::check(code.into()).map(drop)
}

/// Returns `true` if [`sync_file_system`] followed by one `fdatasync` makes all writes on the file system of
/// `path` durable.
///
/// The kernel source confirms this for ext4 and XFS only. FUSE does not forward the call to its server, CIFS
/// flushes per file, and btrfs does nothing for blocks that were overwritten in place.
pub fn can_sync_file_system(path: &Path) -> io::Result<bool> {
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        return Ok(true);
    }
    let resolved = system_path(path);
    let path = c_string(resolved.as_ref())?;
    let mut status = std::mem::MaybeUninit::<libc::statfs>::zeroed();
    // SAFETY: `path` is NUL-terminated, and `status` is valid for writing a `statfs`.
    sys::check(unsafe { libc::statfs(path.as_ptr(), status.as_mut_ptr()) }.into())?;
    // SAFETY: `status` was zeroed and then written by the kernel.
    let kind = unsafe { status.assume_init() }.f_type;
    Ok(kind == libc::EXT4_SUPER_MAGIC || kind == libc::XFS_SUPER_MAGIC)
}

#[cfg(test)]
mod tests {
    use std::future::Future as _;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use bytes::Bytes;

    use super::*;
    use crate::{Builder, OpenOptions, Priority};

    /// Creates a temporary directory in the source tree, because the default location may be a tmpfs.
    fn temp_dir() -> tempfile::TempDir {
        tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap()
    }

    async fn open(path: &Path) -> io::Result<File> {
        File::open(path, &OpenOptions::new().read(true)).await
    }

    #[test]
    fn sync_does_not_block_reactor() {
        let dir = temp_dir();
        let path = dir.path().to_path_buf();
        let ticks = Builder::new("test").run(|| async move {
            let handle = open(&path).await.unwrap();
            let options = OpenOptions::new().write(true).create(true);
            let file = File::open(&path.join("file"), &options).await.unwrap();
            file.write_at(Bytes::from(vec![1; 1 << 20]), 0).await.unwrap();
            let sync = crate::spawn(Priority::Background, "sync", async move {
                sync_file_system(&handle).await.unwrap();
            });
            let mut ticks = 0;
            while !sync.is_finished() {
                crate::sleep(std::time::Duration::from_micros(100)).await;
                ticks += 1;
            }
            ticks
        });
        assert!(ticks.unwrap() > 0);
    }

    #[test]
    fn syncs_from_several_reactors_all_complete() {
        let dir = temp_dir();
        let reactors: Vec<_> = (0..3)
            .map(|_| {
                let path = dir.path().to_path_buf();
                let main = || async move {
                    let handle = open(&path).await.unwrap();
                    for _ in 0..5 {
                        sync_file_system(&handle).await.unwrap();
                    }
                };
                Builder::new("test").spawn(main).unwrap()
            })
            .collect();
        for reactor in reactors {
            reactor.join().unwrap();
        }
    }

    #[test]
    fn dropped_sync_and_reactor_exit_are_safe() {
        let dir = temp_dir();
        for _ in 0..3 {
            let path = dir.path().to_path_buf();
            let ended = Builder::new("test").run(|| async move {
                let handle = open(&path).await.unwrap();
                let mut context = Context::from_waker(Waker::noop());
                assert!(pin!(sync_file_system(&handle)).as_mut().poll(&mut context).is_pending());
                let detached_sync = async move { sync_file_system(&handle).await };
                crate::spawn(Priority::Background, "sync", detached_sync).detach();
                crate::yield_now().await;
            });
            ended.unwrap();
        }
    }

    #[test]
    fn missing_dir_cannot_be_synced() {
        let dir = temp_dir();
        let path = dir.path().join("missing");
        assert_eq!(can_sync_file_system(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        let error = Builder::new("test").run(|| async move { open(&path).await.map(drop) });
        assert_eq!(error.unwrap().unwrap_err().kind(), io::ErrorKind::NotFound);
        assert!(!can_sync_file_system(Path::new("/proc")).unwrap(), "procfs is not on the allowlist");
    }
}
