//! Exclusive, inter-process directory locks.
//!
//! A lock is granted only after all in-flight writes of the previous holder have completed.

use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::executor;
use crate::fs::FILE_MODE;
use crate::late_writes::LateWriteGuard;
use crate::pinned_dir::{DirPin, OpenDir};
use crate::sys;

/// An exclusive lock on a directory, released on drop or when the process dies.
///
/// While the lock is held, paths under the directory resolve to the locked directory, even if it is moved or
/// mounted over.
#[derive(Debug)]
pub struct DirLock {
    state: LockState,
    path: PathBuf,
}

#[derive(Debug)]
enum LockState {
    System {
        _file: std::fs::File,
        _guard: Option<Arc<LateWriteGuard>>,
        pin: Option<DirPin>,
    },
    #[cfg(feature = "simulator")]
    Simulated {
        _lock: crate::sim::disk::lock::Lock,
    },
}

impl DirLock {
    /// Returns the path of the lock file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns `true` if the directory's path still resolves to the locked directory. Blocks briefly.
    pub fn is_in_place(&self) -> bool {
        match &self.state {
            LockState::System { pin: dir, .. } => dir.as_ref().is_none_or(DirPin::is_in_place),
            #[cfg(feature = "simulator")]
            LockState::Simulated { .. } => true,
        }
    }
}

/// Locks `dir` by calling `flock` on the file `name` inside it, and writes `note` to that file.
///
/// Blocks until the in-flight writes of a killed previous holder have reached the disk, which usually takes
/// milliseconds. Call this before starting other reactors that write to the directory, so that the next
/// process also waits for their writes.
///
/// # Errors
/// Returns `WouldBlock` if another process holds the lock, with that process's note in the message. Also
/// returns `WouldBlock` if the in-flight writes do not complete within a minute.
pub fn lock(dir: &Path, name: &str, note: &str) -> io::Result<DirLock> {
    let path = dir.join(name);
    let in_use = |owner: &str| {
        let text = format!("{} is in use by another process ({})", dir.display(), owner.trim());
        io::Error::new(ErrorKind::WouldBlock, text)
    };
    #[cfg(feature = "simulator")]
    if let Some(lock) = crate::sim::disk::lock::acquire(&path) {
        let lock = lock?.ok_or_else(|| in_use("simulated"))?;
        return Ok(DirLock { state: LockState::Simulated { _lock: lock }, path });
    }
    // Open the lock file relative to the pinned directory, in case the path changes in between.
    let directory = OpenDir::open(dir)?;
    let pinned = DirPin::new(Arc::clone(&directory));
    let lock_path = if pinned.is_some() { directory.join(Path::new(name)) } else { path.clone() };
    let mut options = std::fs::OpenOptions::new();
    let file =
        options.read(true).write(true).create(true).truncate(false).mode(FILE_MODE).open(&lock_path)?;
    if !try_lock(&file, libc::LOCK_EX)? {
        return Err(in_use(&std::fs::read_to_string(&lock_path).unwrap_or_default()));
    }
    let dir_path = if pinned.is_some() { directory.join(Path::new(".")) } else { dir.to_path_buf() };
    let guard = LateWriteGuard::acquire(&dir_path)?;
    if let Some(guard) = &guard {
        executor::try_with(|reactor| {
            reactor.map_or(Ok(()), |reactor| reactor.driver().register_guard(guard))
        })?;
    }
    // Overwrite in place, because a block freed on a full disk may not be available again. Failing to write
    // the note for lack of space must not prevent startup.
    let write_result =
        std::io::Write::write_all(&mut &file, note.as_bytes()).and_then(|()| file.set_len(note.len() as u64));
    if let Err(error) = write_result
        && !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
    {
        return Err(error);
    }
    Ok(DirLock { state: LockState::System { _file: file, _guard: guard, pin: pinned }, path })
}

/// Returns the note of the process that holds the lock on `dir`, or `None` if it is unlocked or cannot be
/// read.
pub fn lock_holder(dir: &Path, name: &str) -> Option<String> {
    let path = dir.join(name);
    #[cfg(feature = "simulator")]
    if let Some(held) = crate::sim::disk::lock::is_held(&path) {
        return held.then(|| "simulated".to_owned());
    }
    let file = std::fs::File::open(&path).ok()?;
    if !file.metadata().ok()?.is_file() {
        return None;
    }
    match try_lock(&file, libc::LOCK_SH) {
        Ok(false) => Some(std::fs::read_to_string(&path).unwrap_or_default().trim().to_owned()),
        Ok(true) | Err(_) => None,
    }
}

/// Tries to `flock` a file without blocking. Returns `false` if another holder has a conflicting lock.
/// Closing the open file releases the lock.
pub(crate) fn try_lock(file: &std::fs::File, operation: i32) -> io::Result<bool> {
    // SAFETY: No pointers are passed, and the file is open.
    let result = unsafe { libc::flock(file.as_raw_fd(), operation | libc::LOCK_NB) };
    match sys::check(result.into()) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
        Err(error) => Err(error),
    }
}

/// Releases the `flock`, even if other references to the open file remain.
pub(crate) fn unlock(file: &std::fs::File) {
    // SAFETY: No pointers are passed, and the file is open.
    unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_UN) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_exclusive_and_reports_holder() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(lock_holder(dir.path(), "lock"), None);
        let held = lock(dir.path(), "lock", "process 7").unwrap();
        assert_eq!(lock_holder(dir.path(), "lock").as_deref(), Some("process 7"));
        let error = lock(dir.path(), "lock", "process 8").unwrap_err();
        assert!(error.kind() == ErrorKind::WouldBlock && error.to_string().contains("process 7"), "{error}");
        drop(held);
        assert_eq!(lock_holder(dir.path(), "lock"), None);
        lock(dir.path(), "lock", "process 8").unwrap();
    }
}
