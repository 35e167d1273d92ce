//! Blocking `*at` system calls for use on helper threads.
//!
//! Like `io_uring` operations, they resolve paths relative to the pinned directory (see
//! [`pinned_dir`](crate::pinned_dir)). A path through `/proc` would have the same effect at twice the kernel
//! cost.

use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::path::Path;

use crate::OpenOptions;
use crate::driver::path::AtPath;
use crate::fs::{DIR_MODE, FILE_MODE};
use crate::pinned_dir::check_same_device;
use crate::sys::check;

/// Creates a single directory.
pub(crate) fn make_dir(path: &Path) -> io::Result<()> {
    let name = AtPath::new(path)?;
    let (dir, path) = name.as_raw();
    // SAFETY: `path` is NUL-terminated, and `name` keeps both it and the directory descriptor alive.
    check(unsafe { libc::mkdirat(dir, path, DIR_MODE) }.into()).map(drop)
}

/// Opens or creates a file, enforcing the [`MountPolicy`](crate::pinned_dir::MountPolicy) of the pinned
/// directory that contains it.
pub(crate) fn open(path: &Path, options: OpenOptions) -> io::Result<std::fs::File> {
    open_at(&AtPath::new(path)?, path, options.flags())
}

/// Like [`open`], for a `path` that has already been resolved to `name`.
pub(crate) fn open_at(name: &AtPath, path: &Path, flags: i32) -> io::Result<std::fs::File> {
    let flags = flags | libc::O_CLOEXEC;
    if name.requires_same_device(flags) {
        // If the kernel or sandbox lacks `openat2`, compare device numbers instead.
        match open_same_mount(name, flags) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) => {
                check_same_device(path.parent().unwrap_or(path))?;
            }
            opened => return opened,
        }
    }
    let (dir, path) = name.as_raw();
    // SAFETY: Same as in `make_dir`.
    file_from_result(check(unsafe { libc::openat(dir, path, flags, FILE_MODE) }.into()))
}

/// Opens a file with `RESOLVE_NO_XDEV`, which fails if the path crosses a mount point.
fn open_same_mount(name: &AtPath, flags: i32) -> io::Result<std::fs::File> {
    // SAFETY: An all-zero `open_how` is valid.
    let mut how: libc::open_how = unsafe { std::mem::zeroed() };
    how.flags = flags as u64;
    how.mode = if flags & libc::O_CREAT == 0 { 0 } else { u64::from(FILE_MODE) };
    how.resolve = libc::RESOLVE_NO_XDEV;
    let (dir, path) = name.as_raw();
    let size = size_of::<libc::open_how>();
    // SAFETY: Same as in `make_dir`. The kernel reads `size` bytes of `how`.
    file_from_result(check(unsafe { libc::syscall(libc::SYS_openat2, dir, path, &raw const how, size) }))
}

fn file_from_result(result: io::Result<i64>) -> io::Result<std::fs::File> {
    // SAFETY: The descriptor was just opened and has no other owner.
    result.map(|descriptor| unsafe { OwnedFd::from_raw_fd(descriptor as i32) }.into())
}

/// Renames a directory and then removes it with its files.
///
/// Returns `false` if it contains subdirectories or more than `max_files` files, in which case it remains
/// under its new name. A missing directory counts as removed.
pub(crate) fn remove_small_dir(from: &Path, to: &Path, max_files: usize) -> io::Result<bool> {
    let (old, new) = (AtPath::new(from)?, AtPath::new(to)?);
    let ((old_dir, old_path), (new_dir, new_path)) = (old.as_raw(), new.as_raw());
    // SAFETY: Same as in `make_dir`, for both paths.
    let renamed = check(unsafe { libc::renameat(old_dir, old_path, new_dir, new_path) }.into());
    match renamed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        renamed => renamed.map(drop)?,
    }
    let names = std::fs::read_dir(crate::pinned_dir::system_path(to))?;
    let names = names.take(max_files + 1).collect::<io::Result<Vec<_>>>()?;
    if names.len() > max_files || names.iter().any(|name| name.file_type().is_ok_and(|kind| kind.is_dir())) {
        return Ok(false);
    }
    let directory = libc::O_DIRECTORY | libc::O_CLOEXEC;
    // SAFETY: Same as in `make_dir`.
    let dir = file_from_result(check(unsafe { libc::openat(new_dir, new_path, directory, 0) }.into()))?;
    for name in names {
        let name = crate::driver::path::c_string(Path::new(&name.file_name()))?;
        // SAFETY: `name` is NUL-terminated and `dir` is open.
        check(unsafe { libc::unlinkat(dir.as_raw_fd(), name.as_ptr(), 0) }.into())?;
    }
    // SAFETY: Same as in `make_dir`.
    check(unsafe { libc::unlinkat(new_dir, new_path, libc::AT_REMOVEDIR) }.into()).map(|_| true)
}
