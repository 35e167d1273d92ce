//! `io_uring` operations on paths: open, mkdir, rename, unlink and statx.

use std::io;
use std::path::Path;

use io_uring::{opcode, types};

use super::Driver;
use crate::driver::ops::{Op, OpResources};
use crate::driver::path::{AtPath, PathArguments, STATUS_MASK};
use crate::fs::{DIR_MODE, FILE_MODE};

impl AtPath {
    /// Like [`as_raw`](Self::as_raw), but with the descriptor type of `io_uring`.
    fn as_ring_args(&self) -> (types::Fd, *const libc::c_char) {
        let (dir, path) = self.as_raw();
        (types::Fd(dir), path)
    }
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
        let entry = opcode::Statx::new(dir, name, statx_ptr).mask(STATUS_MASK).build();
        // SAFETY: Same as in `open`. The `statx` buffer is in the same box.
        Ok(unsafe { self.start(entry, OpResources::Path(arguments)) })
    }
}
