//! `io_uring` operations on paths: open, mkdir, rename, unlink and statx.

use std::ffi::CString;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use io_uring::{opcode, types};

use super::Driver;
use super::ops::{Op, OpResources};
use crate::fs::{DIR_MODE, FILE_MODE};
use crate::pinned_dir::{self, MountPolicy, OpenDir};

/// The memory that the kernel accesses during a path operation: the paths, the `openat2` options and the
/// `statx` result.
pub(crate) struct PathArguments {
    path: AtPath,
    how: types::OpenHow,
    second: Option<AtPath>,
    pub(crate) status: libc::statx,
}

/// A path relative to a pinned directory or to the working directory.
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

    /// Like [`as_raw`](Self::as_raw), but with the descriptor type of `io_uring`.
    fn as_ring_args(&self) -> (types::Fd, *const libc::c_char) {
        let (dir, path) = self.as_raw();
        (types::Fd(dir), path)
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

impl Driver {
    pub(crate) fn open(&self, path: &Path, flags: i32) -> io::Result<Op> {
        let mut arguments = PathArguments::new(path)?;
        let flags = flags | libc::O_CLOEXEC;
        let same_device = arguments.path.requires_same_device(flags);
        if same_device {
            let how = types::OpenHow::new().flags(flags as u64).mode(u64::from(FILE_MODE));
            arguments.how = how.resolve(libc::RESOLVE_NO_XDEV);
        }
        let (dir, name) = arguments.path.as_ring_args();
        let entry = if same_device {
            opcode::OpenAt2::new(dir, name, &raw const arguments.how).build()
        } else {
            opcode::OpenAt::new(dir, name).flags(flags).mode(FILE_MODE).build()
        };
        // SAFETY: The path and the open options are on the heap and do not move. The slot also keeps the
        // directory open.
        Ok(unsafe { self.start(entry, OpResources::Open(arguments)) })
    }

    pub(crate) fn make_dir(&self, path: &Path) -> io::Result<Op> {
        let arguments = PathArguments::new(path)?;
        let (dir, name) = arguments.path.as_ring_args();
        let entry = opcode::MkDirAt::new(dir, name).mode(DIR_MODE).build();
        // SAFETY: Same as in `open`.
        Ok(unsafe { self.start(entry, OpResources::Path(arguments)) })
    }

    /// Removes a file if `flags` is 0, or an empty directory if it is `AT_REMOVEDIR`.
    pub(crate) fn unlink(&self, path: &Path, flags: i32) -> io::Result<Op> {
        let arguments = PathArguments::new(path)?;
        let (dir, name) = arguments.path.as_ring_args();
        let entry = opcode::UnlinkAt::new(dir, name).flags(flags).build();
        // SAFETY: Same as in `open`.
        Ok(unsafe { self.start(entry, OpResources::Path(arguments)) })
    }

    pub(crate) fn rename(&self, from: &Path, to: &Path) -> io::Result<Op> {
        let mut arguments = PathArguments::new(from)?;
        let (from, old) = arguments.path.as_ring_args();
        let (to, new) = arguments.second.insert(AtPath::new(to)?).as_ring_args();
        let entry = opcode::RenameAt::new(from, old, to, new).build();
        // SAFETY: Same as in `open`.
        Ok(unsafe { self.start(entry, OpResources::Path(arguments)) })
    }

    /// Starts a `statx` that includes the direct I/O alignment. The result is in the [`PathArguments`] of the
    /// completion.
    pub(crate) fn status(&self, path: &Path) -> io::Result<Op> {
        let mut arguments = PathArguments::new(path)?;
        let statx_ptr = (&raw mut arguments.status).cast();
        let (dir, name) = arguments.path.as_ring_args();
        let entry = opcode::Statx::new(dir, name, statx_ptr)
            .mask(libc::STATX_BASIC_STATS | libc::STATX_BTIME | libc::STATX_DIOALIGN)
            .build();
        // SAFETY: Same as in `open`. The `statx` buffer is in the same box.
        Ok(unsafe { self.start(entry, OpResources::Path(arguments)) })
    }
}

/// Closes the descriptor of an open operation whose future was dropped.
pub(crate) fn close(descriptor: i32) {
    // SAFETY: The future that would have owned the descriptor is gone, so it has no other owner.
    drop(unsafe { OwnedFd::from_raw_fd(descriptor) });
}
