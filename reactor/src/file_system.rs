//! What a file system is like. Above all, whether it forgets: what is written to such a one lies in memory, and a restart of the machine
//! loses it, however often it was synced.

use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::fs::FILE_MODE;
use crate::ring::path::c_string;
use crate::sys;

/// `linux/magic.h`; ramfs has its own in `fs/ramfs/inode.c`.
const TMPFS: i64 = 0x0102_1994;
const RAMFS: i64 = 0x8584_58f6;
const OVERLAY: i64 = 0x794c_7630;

/// The name of a path's file system if that forgets everything when the machine restarts; of a path that is not there, the
/// folder above it decides. An overlay is as its upper folder, where the process can see that.
///
/// # Errors
/// The system's, when it cannot be asked.
pub fn forgets(path: &Path) -> io::Result<Option<&'static str>> {
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        return Ok(None);
    }
    let there = nearest(path)?;
    match kind(&there)? {
        TMPFS => Ok(Some("tmpfs")),
        RAMFS => Ok(Some("ramfs")),
        OVERLAY => {
            let mounts = mount_lines();
            let options = options_at(&mounts, &there);
            if options.iter().any(|option| matches!(*option, "volatile" | "fsync=volatile")) {
                return Ok(Some("an overlay that is mounted without syncs (volatile)"));
            }
            let upper = options.iter().find_map(|option| option.strip_prefix("upperdir="));
            let upper = upper.and_then(|upper| kind(&unescaped(upper)).ok());
            Ok(upper.filter(|kind| matches!(*kind, TMPFS | RAMFS)).map(|_| "an overlay over tmpfs"))
        }
        _ => Ok(None),
    }
}

/// Whether a path's file system tells the device at once of each block that is freed, which may hold all its writes meanwhile.
pub fn discards(path: &Path) -> bool {
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        return false;
    }
    let is_discard = |option: &&str| matches!(*option, "discard" | "discard=sync");
    nearest(path).is_ok_and(|there| options_at(&mount_lines(), &there).iter().any(is_discard))
}

/// The most bytes that the page cache keeps in one piece (a folio). A file that is cut inside one gets zeros behind its new end, and so does a
/// socket that has not sent them yet; one that is cut at a multiple of this does not.
pub fn cached_piece_bytes_max() -> u64 {
    // SAFETY: no pointers.
    let page = u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096);
    // What one page of a page table maps.
    page * (page / 8)
}

/// Where file systems are mounted in a folder, however deep; nowhere if that cannot be asked.
pub fn mounts_below(dir: &Path) -> Vec<PathBuf> {
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        return Vec::new();
    }
    let Ok(dir) = dir.canonicalize() else { return Vec::new() };
    mount_lines()
        .lines()
        .filter_map(mount)
        .map(|(point, _)| point)
        .filter(|point| point.starts_with(&dir))
        .collect()
}

/// A path without links, or the nearest above it that is there.
///
/// # Errors
/// The system's, when it cannot be asked.
pub fn nearest(path: &Path) -> io::Result<PathBuf> {
    let mut there = std::path::absolute(path)?;
    while !there.exists() && there.pop() {}
    there.canonicalize()
}

/// Whether this user can write files in a folder past the page cache, asked with a file that has no name and is gone at once;
/// `None` where the file system has no such files.
///
/// # Errors
/// The system's, when no file can be made there.
pub fn takes_direct(dir: &Path) -> io::Result<Option<bool>> {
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

fn kind(path: &Path) -> io::Result<i64> {
    let path = c_string(path)?;
    let mut status = std::mem::MaybeUninit::<libc::statfs>::zeroed();
    // SAFETY: the path ends with a zero byte, and `status` is a valid place for a statfs.
    sys::check(unsafe { libc::statfs(path.as_ptr(), status.as_mut_ptr()) }.into())?;
    // SAFETY: written by the kernel, which said so.
    Ok(unsafe { status.assume_init() }.f_type)
}

/// See proc(5).
fn mount_lines() -> String {
    String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo").unwrap_or_default()).into_owned()
}

/// Of such a line: where it is mounted, and the options of its file system.
fn mount(line: &str) -> Option<(PathBuf, &str)> {
    let (mount, file_system) = line.split_once(" - ")?;
    Some((unescaped(mount.split(' ').nth(4)?), file_system.split(' ').nth(2)?))
}

fn unescaped(path: &str) -> PathBuf {
    path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\").into()
}

/// The options of the file system that a path lies on.
fn options_at<'a>(mounts: &'a str, path: &Path) -> Vec<&'a str> {
    let above = mounts.lines().filter_map(mount).filter(|(point, _)| path.starts_with(point));
    // Of two mounts at one point the later one is seen.
    let nearest = above.max_by_key(|(point, _)| point.components().count());
    nearest.map(|(_, options)| options.split(',').collect()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_lies_in_memory_is_told_by_name() {
        // Not everywhere, but where it is mounted it is one.
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        if mounts.lines().any(|line| line.contains(" /dev/shm ") && line.contains(" - tmpfs ")) {
            assert_eq!(forgets(Path::new("/dev/shm/not/there/yet")).unwrap(), Some("tmpfs"));
        }
        assert_eq!(forgets(Path::new("/proc")).unwrap(), None);
    }

    #[test]
    fn a_folder_is_asked_without_leaving_anything_in_it() {
        let dir = tempfile::tempdir().unwrap();
        let there = dir.path().canonicalize().unwrap();
        assert_eq!(nearest(&there.join("not/there/yet")).unwrap(), there);
        takes_direct(&there).unwrap();
        assert_eq!(std::fs::read_dir(&there).unwrap().count(), 0);
        assert!(
            takes_direct(Path::new("/proc")).is_err() || takes_direct(Path::new("/proc")).unwrap().is_none()
        );
    }

    #[test]
    fn an_overlay_is_looked_through() {
        let mounts = "22 1 0:21 / / rw - ext4 /dev/sda rw\n\
                      90 22 0:50 / /c rw,relatime - overlay overlay rw,lowerdir=/a:/b,upperdir=/run/up,workdir=/run/w\n\
                      91 90 8:1 / /c/my\\040data rw - ext4 /dev/sdb rw,discard\n";
        let options = |path: &str| options_at(mounts, Path::new(path));
        assert!(options("/c/else").contains(&"upperdir=/run/up"));
        assert_eq!(options("/c/my data/x"), ["rw", "discard"]);
        assert_eq!(options("/home"), ["rw"]);
    }
}
