//! The arguments of operations on paths: open, mkdir, rename, unlink and statx.

use std::ffi::CString;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use io_uring::types;

use crate::pinned_dir::{self, MountPolicy, OpenDir};

/// The fields that `statx` is asked for.
pub(crate) const STATUS_MASK: u32 = libc::STATX_BASIC_STATS | libc::STATX_BTIME | libc::STATX_DIOALIGN;

/// The memory that the kernel accesses during a path operation: the paths, the `openat2` options and the
/// `statx` result.
pub(crate) struct PathArguments {
    pub(crate) path: AtPath,
    pub(crate) how: types::OpenHow,
    pub(crate) second: Option<AtPath>,
    pub(crate) status: libc::statx,
}

/// A path relative to a pinned directory or to the working directory.
#[derive(Clone)]
pub(crate) struct AtPath {
    dir: Option<Arc<OpenDir>>,
    path: CString,
}

impl AtPath {
    pub(crate) fn new(path: &Path) -> io::Result<Self> {
        Ok(match pinned_dir::find(path) {
            Some((dir, relative)) => Self { path: c_string(relative)?, dir: Some(dir) },
            None => Self { path: c_string(path)?, dir: None },
        })
    }

    /// Returns the directory descriptor and path for an `*at` system call. Both are valid for as long as
    /// `self` lives.
    pub(crate) fn as_raw(&self) -> (i32, *const libc::c_char) {
        let dir = self.dir.as_ref().map_or(libc::AT_FDCWD, |dir| dir.descriptor());
        (dir, self.path.as_ptr())
    }

    /// Returns `true` if opening with `flags` may create a file that must be on the pinned directory's own
    /// device.
    pub(crate) fn requires_same_device(&self, flags: i32) -> bool {
        flags & libc::O_CREAT != 0
            && self.dir.as_ref().is_some_and(|dir| dir.mount_policy() == MountPolicy::SameDevice)
    }
}

impl PathArguments {
    pub(crate) fn new(path: &Path) -> io::Result<Box<Self>> {
        // SAFETY: An all-zero `statx` is valid.
        let status = unsafe { std::mem::zeroed() };
        Ok(Box::new(Self { path: AtPath::new(path)?, how: types::OpenHow::new(), second: None, status }))
    }
}

/// Converts a path to a NUL-terminated string.
pub(crate) fn c_string(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes())
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "path contains a NUL byte"))
}

/// Closes the descriptor of an open operation whose future was dropped.
pub(crate) fn close(descriptor: i32) {
    // SAFETY: The future that would have owned the descriptor is gone, so it has no other owner.
    drop(unsafe { OwnedFd::from_raw_fd(descriptor) });
}
