//! Directory operations, file metadata and file system queries.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;

pub use crate::dir_batch::{find_entries, remove_small_dirs};
pub use crate::dir_lock::{DirLock, lock, lock_holder};
use crate::driver::ops::OpResources;
use crate::driver::path::c_string;
use crate::executor;
use crate::faults::{FileOp, check};
pub use crate::file_system::{
    Features, folio_bytes_max, has_online_discard, is_probe_leftover, mounts_below, nearest_existing_path,
    probe, volatile_file_system,
};
use crate::limits::BUFFER_ALIGNMENT;
pub use crate::new_files::{NewFile, create_files};
use crate::pinned_dir::system_path;
pub use crate::pinned_dir::{MountPolicy, PinnedDir, pin_dir};
pub use crate::syncfs::{can_sync_file_system, sync_file_system, sync_file_system_blocking};
use crate::sys::{self, completion_result};
use crate::{File, OpenOptions};

/// The permissions of new files. Only the owner can read the records in them.
pub const FILE_MODE: u32 = 0o600;
/// The permissions of new directories.
pub const DIR_MODE: u32 = 0o700;
/// The free space of a file system that reports no capacity.
const UNREPORTED_FREE_BYTES: u64 = 1 << 50;

/// An entry of a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirEntry {
    /// The file name, without the directory path.
    pub name: OsString,
    /// Whether the entry is a directory.
    pub is_dir: bool,
    /// Length in bytes.
    pub len: u64,
}

/// Identifies a file or directory independently of its path and device name. A copy has a different identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileIdentity {
    /// The inode number.
    pub inode: u64,
    /// The creation time in nanoseconds since the Unix epoch, or 0 if the file system does not record it.
    pub created_ns: i64,
}

/// The metadata of a file or directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Metadata {
    /// Whether the path is a directory.
    pub is_dir: bool,
    /// Length in bytes.
    pub len: u64,
    /// Allocated disk space in bytes.
    pub allocated: u64,
    /// The modification time in milliseconds since the Unix epoch.
    pub modified_ms: i64,
    /// The inode number and creation time.
    pub identity: FileIdentity,
    /// The major and minor number of the device. They may change on remount.
    pub device: (u32, u32),
    /// The alignment in bytes that direct I/O requires of positions and lengths, or `None` if the file system
    /// does not report it.
    pub direct_alignment: Option<u32>,
}

/// Creates a directory and any missing parents. Succeeds if it already exists.
pub async fn create_dir_all(path: &Path) -> io::Result<()> {
    let mut missing = vec![path.to_path_buf()];
    let mut last_existing = PathBuf::new();
    while let Some(dir) = missing.pop() {
        check(FileOp::Open, &dir)?;
        let operation = executor::with(|reactor| reactor.driver().make_dir(&dir))?;
        match completion_result(operation.await.result) {
            Ok(_) => last_existing = dir,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Some file systems, such as /proc, return `NotFound` even if the parent exists.
                let is_missing = |parent: &&Path| !parent.as_os_str().is_empty() && **parent != last_existing;
                let Some(parent) = dir.parent().filter(is_missing) else {
                    return Err(error);
                };
                let parent = parent.to_path_buf();
                missing.push(dir);
                missing.push(parent);
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                if !metadata(&dir).await?.is_dir {
                    return Err(error);
                }
                last_existing = dir;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Makes the entries of a directory durable.
pub async fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path, &OpenOptions::new().read(true)).await?.sync_all().await
}

/// Removes a file. Its blocks are freed once it is no longer open.
pub async fn remove_file(path: &Path) -> io::Result<()> {
    check(FileOp::Unlink, path)?;
    let operation = executor::with(|reactor| reactor.driver().unlink(path, 0))?;
    completion_result(operation.await.result).map(drop)
}

/// Removes an empty directory.
pub async fn remove_dir(path: &Path) -> io::Result<()> {
    let operation = executor::with(|reactor| reactor.driver().unlink(path, libc::AT_REMOVEDIR))?;
    completion_result(operation.await.result).map(drop)
}

/// Removes a directory and its contents. Symbolic links are removed, not followed.
pub async fn remove_dir_all(path: &Path) -> io::Result<()> {
    if is_symlink(path)? {
        return remove_file(path).await;
    }
    let mut dirs = vec![(path.to_path_buf(), false)];
    while let Some((dir, emptied)) = dirs.pop() {
        if emptied {
            remove_dir(&dir).await?;
            continue;
        }
        let entries = read_dir(&dir)?;
        dirs.push((dir.clone(), true));
        for entry in entries {
            let path = dir.join(&entry.name);
            if entry.is_dir {
                dirs.push((path, false));
            } else {
                remove_file(&path).await?;
            }
        }
    }
    Ok(())
}

fn is_symlink(path: &Path) -> io::Result<bool> {
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        return Ok(false);
    }
    std::fs::symlink_metadata(system_path(path)).map(|metadata| metadata.is_symlink())
}

/// Renames a file or directory, replacing `to` if that is an existing file.
pub async fn rename(from: &Path, to: &Path) -> io::Result<()> {
    check(FileOp::Rename, from)?;
    let operation = executor::with(|reactor| reactor.driver().rename(from, to))?;
    completion_result(operation.await.result).map(drop)
}

/// Returns the entries of a directory, sorted by name.
///
/// This blocks the thread because `io_uring` has no such operation. Use it only at startup and in tools.
pub fn read_dir(path: &Path) -> io::Result<Vec<DirEntry>> {
    #[cfg(feature = "simulator")]
    if let Some(disk) = crate::sim::current_disk() {
        return disk.borrow().read_dir(path);
    }
    let mut entries = Vec::new();
    for entry in std::fs::read_dir(system_path(path))? {
        let entry = entry?;
        let metadata = match entry.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue, // removed concurrently
            other => other?,
        };
        entries.push(DirEntry { name: entry.file_name(), is_dir: metadata.is_dir(), len: metadata.len() });
    }
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(entries)
}

/// Returns the metadata of `path`, following symbolic links.
pub async fn metadata(path: &Path) -> io::Result<Metadata> {
    let operation = executor::with(|reactor| reactor.driver().status(path))?;
    let completion = operation.await;
    completion_result(completion.result)?;
    let OpResources::Path(arguments) = completion.resources else {
        panic!("path operation must return its arguments")
    };
    let status = &arguments.status;
    let aligned = status.stx_mask & libc::STATX_DIOALIGN != 0 && status.stx_dio_offset_align != 0;
    Ok(Metadata {
        is_dir: u32::from(status.stx_mode) & libc::S_IFMT == libc::S_IFDIR,
        len: status.stx_size,
        allocated: status.stx_blocks * 512,
        modified_ms: status.stx_mtime.tv_sec * 1000 + i64::from(status.stx_mtime.tv_nsec / 1_000_000),
        device: (status.stx_dev_major, status.stx_dev_minor),
        identity: FileIdentity {
            inode: status.stx_ino,
            created_ns: status.stx_btime.tv_sec * 1_000_000_000 + i64::from(status.stx_btime.tv_nsec),
        },
        direct_alignment: aligned.then_some(status.stx_dio_offset_align),
    })
}

/// Returns `true` if `path` exists.
pub async fn exists(path: &Path) -> io::Result<bool> {
    match metadata(path).await {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns `path` with all symbolic links resolved. Blocks briefly.
pub fn canonical(path: &Path) -> io::Result<PathBuf> {
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        return Ok(path.to_path_buf());
    }
    path.canonicalize()
}

/// Removes the group and other permissions from `dir`. Returns `true` if it had any. Blocks briefly.
pub fn make_private(dir: &Path) -> io::Result<bool> {
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        return Ok(false);
    }
    let dir = system_path(dir);
    let mut permissions = std::fs::metadata(&dir)?.permissions();
    let is_open = permissions.mode() & !DIR_MODE & 0o777 != 0;
    if is_open {
        permissions.set_mode(DIR_MODE);
        std::fs::set_permissions(dir, permissions)?;
    }
    Ok(is_open)
}

/// Returns the bytes available to unprivileged users on the file system of `path`.
pub fn free_space(path: &Path) -> io::Result<u64> {
    space(path).map(|space| space.free_bytes)
}

/// The capacity and free space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes available to unprivileged users.
    pub free_bytes: u64,
    /// Total capacity in bytes, or 0 if the file system does not report it, like ramfs. Its free space then counts
    /// as 1 PiB, so that only a failed write shows that it is full.
    pub total_bytes: u64,
    /// Inodes available to unprivileged users, or `u64::MAX` if the file system has no limit.
    pub free_files: u64,
}

/// Returns the capacity and free space of the file system of `path`.
pub fn space(path: &Path) -> io::Result<DiskSpace> {
    #[cfg(feature = "simulator")]
    if let Some(disk) = crate::sim::current_disk() {
        let free_bytes = disk.borrow().free_space();
        let free_files = disk.borrow().free_files();
        return Ok(DiskSpace { free_bytes, total_bytes: disk.borrow().capacity(), free_files });
    }
    let resolved = system_path(path);
    let path = c_string(resolved.as_ref())?;
    let mut space = std::mem::MaybeUninit::<libc::statvfs>::zeroed();
    // SAFETY: `path` is NUL-terminated, and `space` is valid for writing a `statvfs`.
    sys::check(unsafe { libc::statvfs(path.as_ptr(), space.as_mut_ptr()) }.into())?;
    // SAFETY: The call succeeded, so the kernel has initialized `space`.
    let space = unsafe { space.assume_init() };
    Ok(DiskSpace {
        free_bytes: if space.f_blocks == 0 { UNREPORTED_FREE_BYTES } else { space.f_bavail * space.f_frsize },
        total_bytes: space.f_blocks * space.f_frsize,
        free_files: if space.f_files == 0 { u64::MAX } else { space.f_favail },
    })
}

/// Returns whether the block device of `path` supports forced unit access (FUA) or has no volatile write
/// cache.
///
/// Returns `None` if that is unknown, for example because there is no block device.
pub fn device_has_fua(path: &Path) -> io::Result<Option<bool>> {
    #[cfg(feature = "simulator")]
    if let Some(disk) = crate::sim::current_disk() {
        return Ok(disk.borrow().has_fua());
    }
    let device = std::fs::metadata(system_path(path))?.dev();
    let name = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
    for queue in ["queue", "../queue"] {
        let read = |attribute: &str| std::fs::read_to_string(format!("{name}/{queue}/{attribute}"));
        if let Ok(fua) = read("fua") {
            let write_through = read("write_cache").is_ok_and(|cache| cache.trim() == "write through");
            return Ok(Some(fua.trim() == "1" || write_through));
        }
    }
    Ok(None)
}

/// Tests whether `dir` supports direct I/O by writing to a temporary file.
pub async fn supports_direct(dir: &Path) -> io::Result<bool> {
    let path = dir.join(format!(".direct-{:016x}", crate::random_u64()));
    let options = OpenOptions::new().write(true).create_new(true).direct(true);
    let file = match File::open(&path, &options).await {
        Ok(file) => file,
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            let _ = remove_file(&path).await; // some file systems create the file before they reject the flag
            return Ok(false);
        }
        Err(error) => return Err(error),
    };
    // Unlink first, because nothing would clean the file up after a crash.
    remove_file(&path).await?;
    let mut block = crate::aligned(BUFFER_ALIGNMENT);
    block.resize(BUFFER_ALIGNMENT, 0);
    match file.write_at(Bytes::from(block), 0).await {
        Ok(()) => Ok(true),
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(false),
        Err(error) => Err(error),
    }
}
