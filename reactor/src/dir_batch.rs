//! Scans large directories and removes many small ones on a [`blocking_thread`](crate::blocking_thread).
//!
//! `io_uring` cannot list a directory, and needs four round trips to kernel workers to remove a small one.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};

use crate::blocking_thread::{BlockingThread, DiskThreads, for_current_disk};
use crate::dir_syscalls;
use crate::faults::{FileOp, check};
use crate::limits::{DIR_SCAN_QUEUE_MAX, SMALL_DIR_FILES_MAX, SMALL_DIRS_MAX};
use crate::pinned_dir::system_path;

static THREADS: DiskThreads = [const { BlockingThread::new("directories", DIR_SCAN_QUEUE_MAX) }; _];

/// Returns the names of up to `limit` entries of `dir` that `predicate` accepts, in no particular order. The
/// predicate receives the name and whether the entry is a directory.
///
/// # Errors
/// Returns any I/O error, or `OutOfMemory` if the helper thread is unavailable.
pub async fn find_entries(
    dir: &Path,
    limit: usize,
    predicate: impl Fn(&OsStr, bool) -> bool + Send + 'static,
) -> io::Result<Vec<OsString>> {
    #[cfg(feature = "simulator")]
    if let Some(disk) = crate::sim::current_disk() {
        let entries = disk.borrow().read_dir(dir)?.into_iter();
        let matching = entries.filter(|entry| predicate(&entry.name, entry.is_dir));
        return Ok(matching.map(|entry| entry.name).take(limit).collect());
    }
    let dir = dir.to_path_buf();
    for_current_disk(&THREADS)
        .call(move || {
            let mut names = Vec::new();
            let mut entries = std::fs::read_dir(system_path(&dir))?;
            while names.len() < limit
                && let Some(entry) = entries.next().transpose()?
            {
                let name = entry.file_name();
                if predicate(&name, entry.file_type().is_ok_and(|kind| kind.is_dir())) {
                    names.push(name);
                }
            }
            Ok(names)
        })
        .await
}

/// Removes up to [`SMALL_DIRS_MAX`] small directories. Each is first renamed to the second path of its pair,
/// which nothing else refers to.
///
/// The result for a directory is `true` if it is gone. `false` means that it has a subdirectory or more than
/// [`SMALL_DIR_FILES_MAX`] files, and the caller must remove it incrementally under whichever of the two
/// names it has.
///
/// # Errors
/// I/O errors are reported per directory. The call fails with `OutOfMemory`, without any effect, if the
/// helper thread is unavailable.
pub async fn remove_small_dirs(dirs: Vec<(PathBuf, PathBuf)>) -> io::Result<Vec<io::Result<bool>>> {
    assert!(dirs.len() <= SMALL_DIRS_MAX, "too many directories in one batch");
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        // Leave the removal to the caller, so that the simulator can crash between any two steps.
        return Ok(dirs.iter().map(|_| Ok(false)).collect());
    }
    let remove = |(from, to): (PathBuf, PathBuf)| {
        check(FileOp::Rename, &from)?;
        check(FileOp::Unlink, &to)?;
        dir_syscalls::remove_small_dir(&from, &to, SMALL_DIR_FILES_MAX)
    };
    for_current_disk(&THREADS).call(move || Ok(dirs.into_iter().map(remove).collect())).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_dirs_are_removed_and_large_dirs_only_renamed() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().to_path_buf();
        for (name, files) in [("small", 3), ("empty", 0), ("large", SMALL_DIR_FILES_MAX + 1)] {
            std::fs::create_dir(path.join(name)).unwrap();
            (0..files).for_each(|file| std::fs::write(path.join(name).join(file.to_string()), b"x").unwrap());
        }
        std::fs::create_dir_all(path.join("deep/dir")).unwrap();
        let main = || async move {
            let names = ["small", "empty", "missing", "large", "deep"];
            let dirs = names.map(|name| (path.join(name), path.join(format!("gone-{name}")))).to_vec();
            remove_small_dirs(dirs).await.unwrap().into_iter().map(Result::unwrap).collect::<Vec<_>>()
        };
        assert_eq!(crate::Builder::new("test").run(main).unwrap(), [true, true, true, false, false]);
        let mut remaining: Vec<_> =
            std::fs::read_dir(parent.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        remaining.sort();
        assert_eq!(remaining, ["gone-deep", "gone-large"]);
        assert_eq!(
            std::fs::read_dir(parent.path().join("gone-large")).unwrap().count(),
            SMALL_DIR_FILES_MAX + 1
        );
    }

    #[test]
    fn find_entries_applies_limit_and_predicate() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        (0..20).for_each(|name| std::fs::write(path.join(name.to_string()), b"").unwrap());
        std::fs::create_dir(path.join("dir")).unwrap();
        let main = || async move {
            assert_eq!(find_entries(&path, 5, |_, _| true).await.unwrap().len(), 5);
            assert_eq!(find_entries(&path, 100, |_, is_dir| !is_dir).await.unwrap().len(), 20);
            assert_eq!(find_entries(&path, 100, |_, is_dir| is_dir).await.unwrap(), ["dir"]);
            let missing = find_entries(&path.join("missing"), 1, |_, _| true).await;
            assert_eq!(missing.unwrap_err().kind(), io::ErrorKind::NotFound);
        };
        crate::Builder::new("test").run(main).unwrap();
    }
}
