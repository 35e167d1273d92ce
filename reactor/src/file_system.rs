//! Queries file system properties, most importantly whether a file system is volatile.
//!
//! A volatile file system loses its data on reboot, no matter how often the data was synced.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use crate::driver::file::{OpenFile, resident_pages};
use crate::driver::path::c_string;
use crate::faults::{self, FileOp};
use crate::file::AllocateMode;
use crate::fs::FILE_MODE;
use crate::limits::READ_AHEAD_BYTES_MAX;
use crate::sys;

/// Magic numbers from `linux/magic.h`. The one for ramfs is in `fs/ramfs/inode.c`.
const TMPFS: i64 = 0x0102_1994;
const RAMFS: i64 = 0x8584_58f6;
const OVERLAY: i64 = 0x794c_7630;

/// The start of the name of the file that [`probe`] writes.
const PROBE_PREFIX: &str = ".corelane-check-";

/// Returns a description of the file system of `path` if it loses its data on reboot, or `None` if it is
/// durable.
///
/// If `path` does not exist, its nearest existing ancestor is checked. An overlay is classified by its upper
/// directory, if the process can see that.
///
/// # Errors
/// Fails if the file system cannot be queried.
pub fn volatile_file_system(path: &Path) -> io::Result<Option<&'static str>> {
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        return Ok(None);
    }
    let resolved = nearest_existing_path(path)?;
    match file_system_type(&resolved)? {
        TMPFS => Ok(Some("tmpfs")),
        RAMFS => Ok(Some("ramfs")),
        OVERLAY => {
            let mounts = read_mountinfo();
            let options = options_at(&mounts, &resolved);
            if options.iter().any(|option| matches!(*option, "volatile" | "fsync=volatile")) {
                return Ok(Some("an overlay mounted with the volatile option"));
            }
            let upper = options.iter().find_map(|option| option.strip_prefix("upperdir="));
            let upper = upper.and_then(|upper| file_system_type(&unescape(upper)).ok());
            Ok(upper.filter(|kind| matches!(*kind, TMPFS | RAMFS)).map(|_| "an overlay over tmpfs"))
        }
        _ => Ok(None),
    }
}

/// Returns `true` if the file system of `path` discards freed blocks synchronously, which may stall all
/// writes to the device.
pub fn has_online_discard(path: &Path) -> bool {
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        return false;
    }
    let is_discard = |option: &&str| matches!(*option, "discard" | "discard=sync");
    nearest_existing_path(path)
        .is_ok_and(|resolved| options_at(&read_mountinfo(), &resolved).iter().any(is_discard))
}

/// Returns the size in bytes of the largest page cache folio.
///
/// Truncating a file inside a folio zeroes the rest of that folio, including bytes that are still queued on a
/// socket. Truncating at a multiple of this size avoids that.
pub fn folio_bytes_max() -> u64 {
    folio_bytes_with(sys::page_bytes())
}

/// A folio has at most the memory that one page of page table entries maps, which is 512 MiB with pages of 64 KiB. It
/// is also no larger than the read-ahead or the write that creates it.
fn folio_bytes_with(page_bytes: u64) -> u64 {
    (page_bytes * (page_bytes / 8)).min(READ_AHEAD_BYTES_MAX)
}

/// Returns the mount points at any depth under `dir`. The result is empty if they cannot be determined.
pub fn mounts_below(dir: &Path) -> Vec<PathBuf> {
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        return Vec::new();
    }
    let Ok(dir) = dir.canonicalize() else { return Vec::new() };
    read_mountinfo()
        .lines()
        .filter_map(parse_mount)
        .map(|(point, _)| point)
        .filter(|point| point.starts_with(&dir))
        .collect()
}

/// Returns the canonical form of `path`, or of its nearest existing ancestor if it does not exist.
///
/// # Errors
/// Fails if the path cannot be resolved.
pub fn nearest_existing_path(path: &Path) -> io::Result<PathBuf> {
    let mut resolved = std::path::absolute(path)?;
    while !resolved.exists() && resolved.pop() {}
    resolved.canonicalize()
}

/// The optional features of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Features {
    /// Whether files can be written with `O_DIRECT`.
    pub direct_io: bool,
    /// Whether `fallocate` can both extend a file and reserve space beyond its end.
    pub fallocate: bool,
    /// Whether the kernel tells this process which pages of a file are cached.
    pub page_cache_query: bool,
}

/// Tests that the current user can create, write and sync a file in `dir`, and returns the features of its file
/// system. Blocks until the disk has responded.
///
/// The file is unnamed if the file system allows that, and is otherwise removed at once. A full disk is not an error.
///
/// # Errors
/// Fails if a step fails, with a message that names it. The kind is `Unsupported` if the file system cannot sync.
pub fn probe(dir: &Path) -> io::Result<Features> {
    #[repr(align(4096))]
    struct Block([u8; 4096]);

    let id = u64::from_le_bytes(crate::blocking::random_bytes()?);
    let path = dir.join(format!("{PROBE_PREFIX}{id:016x}"));
    let write = |flags| {
        let (file, block) = (create_unlinked(dir, &path, flags)?, Block([0; _]));
        let fallocate = supports_fallocate(&file, &path);
        unless_full(file.write_all_at(&block.0, 0))?;
        let page_cache_query =
            resident_pages(&OpenFile::new(file.try_clone()?.into(), flags != 0), 0, 1).is_some();
        Ok((file, Features { direct_io: flags != 0, fallocate, page_cache_query }))
    };
    let written =
        write(libc::O_DIRECT).or_else(|error| if is_unsupported(&error) { write(0) } else { Err(error) });
    let Some((file, features)) =
        unless_full(written).map_err(|error| probe_error("write to", dir, &error))?
    else {
        let existing =
            std::fs::read_dir(dir)?.flatten().map(|entry| entry.path()).find(|path| path.is_file());
        let error = existing
            .and_then(|path| File::options().read(true).custom_flags(libc::O_DIRECT).open(path).err());
        let direct_io = !error.as_ref().is_some_and(is_unsupported);
        return Ok(Features { direct_io, fallocate: true, page_cache_query: true });
    };
    let sync = || {
        faults::check(FileOp::Sync, &path)?;
        file.sync_data()?;
        File::open(dir)?.sync_all()
    };
    unless_full(sync()).map_err(|error| probe_error("sync files in", dir, &error))?;
    Ok(features)
}

/// Returns whether [`probe`] may have left a directory entry with this name. FUSE and NFS keep a removed file under a
/// hidden name until shortly after it is closed.
pub fn is_probe_leftover(name: &OsStr) -> bool {
    [PROBE_PREFIX, ".fuse_hidden", ".nfs"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix))
}

/// Creates a file in `dir` that has no name. It briefly has the name `path` if `O_TMPFILE` is not supported.
fn create_unlinked(dir: &Path, path: &Path, flags: i32) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).mode(FILE_MODE);
    options.custom_flags(flags | libc::O_TMPFILE).open(dir).or_else(|_| {
        let opened = options.custom_flags(flags).create_new(true).open(path);
        // The kernel creates the file before it rejects `O_DIRECT`.
        let removed = std::fs::remove_file(path);
        opened.and_then(|file| removed.map(|()| file))
    })
}

fn supports_fallocate(file: &File, path: &Path) -> bool {
    [AllocateMode::KeepSize, AllocateMode::Extend].into_iter().all(|mode| {
        // SAFETY: No pointers are passed, and the descriptor is open.
        let allocated = sys::check(unsafe { libc::fallocate(file.as_raw_fd(), mode.mode(), 0, 1) }.into());
        let allocated = faults::check(FileOp::Allocate, path).and(allocated);
        !allocated.is_err_and(|error| error.kind() == ErrorKind::Unsupported)
    })
}

/// Turns a lack of space into `None`.
fn unless_full<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Ok(None),
        result => result.map(Some),
    }
}

fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported)
}

fn probe_error(step: &str, dir: &Path, error: &io::Error) -> io::Error {
    // Pseudo file systems such as /proc reject new files with `NotFound`.
    let is_unsupported = is_unsupported(error) || error.kind() == ErrorKind::NotFound;
    let kind = if is_unsupported { ErrorKind::Unsupported } else { error.kind() };
    let subject = if kind == ErrorKind::PermissionDenied { "the current user " } else { "" };
    io::Error::new(kind, format!("{subject}cannot {step} {} ({error})", dir.display()))
}

fn file_system_type(path: &Path) -> io::Result<i64> {
    let path = c_string(path)?;
    let mut status = std::mem::MaybeUninit::<libc::statfs>::zeroed();
    // SAFETY: `path` is NUL-terminated, and `status` is valid for writing a `statfs`.
    sys::check(unsafe { libc::statfs(path.as_ptr(), status.as_mut_ptr()) }.into())?;
    // SAFETY: The call succeeded, so the kernel has initialized `status`.
    Ok(unsafe { status.assume_init() }.f_type)
}

/// Reads the mount table in the `mountinfo` format of proc(5).
fn read_mountinfo() -> String {
    String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo").unwrap_or_default()).into_owned()
}

/// Parses a `mountinfo` line into the mount point and the file system options.
fn parse_mount(line: &str) -> Option<(PathBuf, &str)> {
    let (mount, file_system) = line.split_once(" - ")?;
    Some((unescape(mount.split(' ').nth(4)?), file_system.split(' ').nth(2)?))
}

fn unescape(path: &str) -> PathBuf {
    path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\").into()
}

/// Returns the mount options of the file system that contains `path`.
fn options_at<'a>(mounts: &'a str, path: &Path) -> Vec<&'a str> {
    let enclosing = mounts.lines().filter_map(parse_mount).filter(|(point, _)| path.starts_with(point));
    // If two file systems share a mount point, the later one is visible.
    let nearest = enclosing.max_by_key(|(point, _)| point.components().count());
    nearest.map(|(_, options)| options.split(',').collect()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tmpfs_is_reported_as_volatile() {
        // Not every machine has a tmpfs at /dev/shm.
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        if mounts.lines().any(|line| line.contains(" /dev/shm ") && line.contains(" - tmpfs ")) {
            assert_eq!(volatile_file_system(Path::new("/dev/shm/not/there/yet")).unwrap(), Some("tmpfs"));
        }
        assert_eq!(volatile_file_system(Path::new("/proc")).unwrap(), None);
    }

    #[test]
    fn folios_stay_small_with_large_pages() {
        assert_eq!([4 << 10, 16 << 10, 64 << 10].map(folio_bytes_with), [2 << 20, 32 << 20, 32 << 20]);
    }

    #[test]
    fn probe_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let resolved = dir.path().canonicalize().unwrap();
        assert_eq!(nearest_existing_path(&resolved.join("not/there/yet")).unwrap(), resolved);
        probe(&resolved).unwrap();
        assert_eq!(std::fs::read_dir(&resolved).unwrap().count(), 0);
        assert!(probe(Path::new("/proc")).is_err());
    }

    #[test]
    fn mount_options_come_from_innermost_mount() {
        let mounts = "22 1 0:21 / / rw - ext4 /dev/sda rw\n\
                      90 22 0:50 / /c rw,relatime - overlay overlay rw,lowerdir=/a:/b,upperdir=/run/up,workdir=/run/w\n\
                      91 90 8:1 / /c/my\\040data rw - ext4 /dev/sdb rw,discard\n";
        let options = |path: &str| options_at(mounts, Path::new(path));
        assert!(options("/c/else").contains(&"upperdir=/run/up"));
        assert_eq!(options("/c/my data/x"), ["rw", "discard"]);
        assert_eq!(options("/home"), ["rw"]);
    }
}
