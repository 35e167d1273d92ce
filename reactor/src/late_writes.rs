//! Prevents a new process from writing to a directory while writes of a killed process are still in flight.
//!
//! When a process is killed, its threads and locks disappear at once. Direct writes that it had already
//! submitted still reach the disk, possibly after the next process has written to the same location.
//!
//! To prevent that, locking a directory also takes an `flock` on the directory itself, and each ring keeps
//! that open file in its registered file table. The kernel releases the table, and with it the lock, only
//! after the ring's last operation has completed: `io_ring_exit_work` waits for all operations before it
//! calls `io_ring_ctx_free`. This holds since Linux 6.1, the oldest supported version. The next process waits
//! for that lock.
//!
//! The epoll backend writes with blocking calls. A killed process keeps its descriptors, and so the lock, until
//! its last thread has returned from them.

use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::dir_lock::{try_lock, unlock};
use crate::limits::{LATE_WRITES_POLL_INTERVAL, LATE_WRITES_TIMEOUT};
use crate::time;

/// The guards of this process.
static GUARDS: Mutex<Vec<Weak<LateWriteGuard>>> = Mutex::new(Vec::new());

/// Locks the next process out of a directory.
///
/// The directory lock and every driver hold a reference. A driver drops its reference only after all of its
/// operations have completed; if it cannot, the kernel releases the lock.
#[derive(Debug)]
pub(crate) struct LateWriteGuard {
    dir: std::fs::File,
    /// The device and inode number of the directory.
    identity: (u64, u64),
}

impl LateWriteGuard {
    /// Waits until no ring of another process can write to `dir`, and locks it.
    ///
    /// Returns `None` if the file system does not support directory locks, as is the case for network file
    /// systems.
    pub(crate) fn acquire(dir: &Path) -> io::Result<Option<Arc<Self>>> {
        let dir = std::fs::File::open(dir)?;
        let metadata = dir.metadata()?;
        let identity = (metadata.dev(), metadata.ino());
        let start = time::now();
        loop {
            let mut guards = GUARDS.lock().unwrap_or_else(PoisonError::into_inner);
            // A ring may still hold the guard from an earlier lock by this process.
            if let Some(existing) =
                guards.iter().filter_map(Weak::upgrade).find(|guard| guard.identity == identity)
            {
                return Ok(Some(existing));
            }
            match try_lock(&dir, libc::LOCK_EX) {
                Ok(true) => {
                    let guard = Arc::new(Self { dir, identity });
                    guards.retain(|guard| guard.strong_count() > 0);
                    guards.push(Arc::downgrade(&guard));
                    return Ok(Some(guard));
                }
                Ok(false) => {}
                Err(_) => return Ok(None),
            }
            drop(guards);
            if start.elapsed() >= LATE_WRITES_TIMEOUT {
                let message = "timed out waiting for the directory lock: writes of a killed process are still in \
                 flight, or another program has locked the directory";
                return Err(io::Error::new(ErrorKind::WouldBlock, message));
            }
            std::thread::sleep(LATE_WRITES_POLL_INTERVAL);
        }
    }

    pub(crate) fn descriptor(&self) -> RawFd {
        self.dir.as_raw_fd()
    }
}

impl Drop for LateWriteGuard {
    fn drop(&mut self) {
        // Unlock explicitly. The kernel tears closed rings down asynchronously, and they keep the file open
        // until then.
        unlock(&self.dir);
    }
}

/// Returns the live guards, which every new driver must register.
pub(crate) fn active_guards() -> Vec<Arc<LateWriteGuard>> {
    GUARDS.lock().unwrap_or_else(PoisonError::into_inner).iter().filter_map(Weak::upgrade).collect()
}
