//! Queries file system properties, most importantly whether a file system is volatile.
//!
//! A volatile file system loses its data on reboot, no matter how often the data was synced.

use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::driver::path::c_string;
use crate::fs::FILE_MODE;
use crate::sys;

/// Magic numbers from `linux/magic.h`. The one for ramfs is in `fs/ramfs/inode.c`.
const TMPFS: i64 = 0x0102_1994;
const RAMFS: i64 = 0x8584_58f6;
const OVERLAY: i64 = 0x794c_7630;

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
    // SAFETY: No pointers are passed.
    let page = u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096);
    // The amount of memory that one page of page table entries maps.
    page * (page / 8)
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

/// Tests whether the current user can open files in `dir` for direct writes, using an unnamed temporary file.
///
/// Returns `None` if the file system does not support `O_TMPFILE`.
///
/// # Errors
/// Fails if no file can be created in `dir`.
pub fn probe_direct_io(dir: &Path) -> io::Result<Option<bool>> {
    let mut options = std::fs::OpenOptions::new();
    options.write(true).mode(FILE_MODE).custom_flags(libc::O_TMPFILE | libc::O_DIRECT);
    match options.open(dir) {
        Ok(_) => Ok(Some(true)),
        Err(error) => match error.raw_os_error() {
            Some(libc::EINVAL) => Ok(Some(false)),
            Some(libc::EOPNOTSUPP | libc::EISDIR | libc::ENOENT) => Ok(None),
            _ => Err(error),
        },
    }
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
    fn direct_io_probe_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let resolved = dir.path().canonicalize().unwrap();
        assert_eq!(nearest_existing_path(&resolved.join("not/there/yet")).unwrap(), resolved);
        probe_direct_io(&resolved).unwrap();
        assert_eq!(std::fs::read_dir(&resolved).unwrap().count(), 0);
        assert!(
            probe_direct_io(Path::new("/proc")).is_err()
                || probe_direct_io(Path::new("/proc")).unwrap().is_none()
        );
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
