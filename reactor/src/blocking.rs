//! Blocking file I/O for threads without a reactor, intended for small and infrequent operations.
//!
//! The control thread uses it for the metadata log. Fault injection ([`faults`](crate::faults)) applies as it
//! does to async files. In a simulation, the calls act on the simulated disk of the calling reactor's
//! machine: writes are volatile until synced, and power may fail between any two calls.

use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use crate::faults::{FaultTag, FileOp, check};
use crate::file::AllocateMode;
use crate::fs::DIR_MODE;
use crate::pinned_dir::system_path;
use crate::{OpenOptions, sys};

/// An open file with blocking operations.
#[derive(Debug)]
pub struct File {
    backend: Backend,
    tag: FaultTag,
}

#[derive(Debug)]
enum Backend {
    System(std::fs::File),
    #[cfg(feature = "simulator")]
    Simulated(crate::sim::disk::Handle),
}

impl File {
    /// Opens the file at `path`.
    pub fn open(path: &Path, options: &OpenOptions) -> io::Result<Self> {
        check(FileOp::Open, path)?;
        let tag = FaultTag::new(path);
        #[cfg(feature = "simulator")]
        if let Some(handle) = crate::sim::calls::open(path, *options) {
            return Ok(Self { backend: Backend::Simulated(handle?), tag });
        }
        Ok(Self { backend: Backend::System(options.to_std().open(system_path(path))?), tag })
    }

    /// Writes all of `bytes` at `position`. After an error, any part of them may have been written.
    pub fn write_all_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.tag.check(FileOp::Write)?;
        match &self.backend {
            Backend::System(file) => file.write_all_at(bytes, position),
            #[cfg(feature = "simulator")]
            Backend::Simulated(handle) => crate::sim::calls::write(handle, bytes, position),
        }
    }

    /// Returns the length of the file in bytes.
    pub fn size(&self) -> io::Result<u64> {
        match &self.backend {
            Backend::System(file) => Ok(file.metadata()?.len()),
            #[cfg(feature = "simulator")]
            Backend::Simulated(handle) => crate::sim::calls::length(handle),
        }
    }

    /// Truncates or extends the file to `length` bytes.
    pub fn set_len(&self, length: u64) -> io::Result<()> {
        match &self.backend {
            Backend::System(file) => file.set_len(length),
            #[cfg(feature = "simulator")]
            Backend::Simulated(handle) => crate::sim::calls::set_length(handle, length),
        }
    }

    /// Reserves disk space for a range without changing the file length, like
    /// [`reactor::File::reserve_space`](crate::File::reserve_space).
    pub fn reserve_space(&self, position: u64, length: u64) -> io::Result<()> {
        self.tag.check(FileOp::Allocate)?;
        match &self.backend {
            Backend::System(file) => {
                let [position, length] = [position, length].map(|value| value as libc::off_t);
                // SAFETY: No pointers are passed, and the descriptor is open.
                let result = unsafe {
                    libc::fallocate(file.as_raw_fd(), AllocateMode::KeepSize.mode(), position, length)
                };
                sys::check(result.into()).map(drop)
            }
            #[cfg(feature = "simulator")]
            Backend::Simulated(handle) => crate::sim::calls::reserve_space(handle, position + length),
        }
    }

    /// Makes the file's data and length durable (`fdatasync`).
    pub fn sync_data(&self) -> io::Result<()> {
        self.sync(std::fs::File::sync_data)
    }

    /// Makes data and all attributes durable (`fsync`).
    pub fn sync_all(&self) -> io::Result<()> {
        self.sync(std::fs::File::sync_all)
    }

    fn sync(&self, sync_fn: impl FnOnce(&std::fs::File) -> io::Result<()>) -> io::Result<()> {
        self.tag.check(FileOp::Sync)?;
        match &self.backend {
            Backend::System(file) => sync_fn(file),
            #[cfg(feature = "simulator")]
            Backend::Simulated(handle) => crate::sim::calls::sync(handle),
        }
    }
}

/// Returns the kernel's read-ahead size in bytes for files in `dir`, or `None` if `dir` is not on a block
/// device.
pub fn read_ahead_bytes(dir: &Path) -> Option<u64> {
    let device = std::fs::metadata(system_path(dir)).ok()?.dev();
    let name = format!("{}:{}", libc::major(device), libc::minor(device));
    read_ahead_of(&Path::new("/sys/dev/block").join(name))
}

/// Reads the read-ahead size from a device's sysfs directory. A disk partition uses the setting of its parent
/// disk.
fn read_ahead_of(device: &Path) -> Option<u64> {
    let settings = ["queue/read_ahead_kb", "../queue/read_ahead_kb"].map(|name| device.join(name));
    let text = settings.iter().find_map(|file| std::fs::read_to_string(file).ok())?;
    text.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Reads the entire contents of a file.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    check(FileOp::Read, path)?;
    #[cfg(feature = "simulator")]
    if let Some(bytes) = crate::sim::calls::read(path) {
        return bytes;
    }
    std::fs::read(system_path(path))
}

/// Creates a directory and any missing parents. Succeeds if it already exists.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    #[cfg(feature = "simulator")]
    if let Some(result) = crate::sim::calls::create_dir_all(path) {
        return result;
    }
    std::fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(system_path(path))
}

/// Renames a file, replacing `to` if it exists.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    check(FileOp::Rename, from)?;
    #[cfg(feature = "simulator")]
    if let Some(renamed) = crate::sim::calls::rename(from, to) {
        return renamed;
    }
    std::fs::rename(system_path(from), system_path(to))
}

/// A hard link, `NAME.old`, that keeps a file's blocks allocated while the file is replaced or removed.
///
/// Without it, ext4 mounted with `discard,data=writeback` may discard the blocks before the rename or unlink
/// is durable, and the file reads as zeros after a power loss. An open descriptor would not be enough,
/// because it does not survive a kill.
#[derive(Debug)]
#[must_use = "the link remains until it is released"]
pub struct BackupLink(Option<PathBuf>);

impl BackupLink {
    /// Links `path` as `NAME.old`. Does nothing if the file is missing or the link cannot be created.
    pub fn new(path: &Path) -> Self {
        // The simulated disk never discards blocks that a durable directory entry refers to.
        #[cfg(feature = "simulator")]
        if crate::sim::current().is_some() {
            return Self(None);
        }
        let old = {
            let mut name = path.as_os_str().to_owned();
            name.push(".old");
            PathBuf::from(name)
        };
        let link = || std::fs::hard_link(system_path(path), system_path(&old));
        let linked = link().or_else(|error| {
            // A killed process left this link behind, and its rename may not be durable yet. Sync the
            // directory before replacing the link.
            let dir = path.parent().filter(|_| error.kind() == io::ErrorKind::AlreadyExists).ok_or(error)?;
            std::fs::File::open(system_path(dir))?.sync_all()?;
            std::fs::remove_file(system_path(&old)).and_then(|()| link())
        });
        Self(linked.ok().map(|()| old))
    }

    /// Removes the link. Call this after the directory has been synced.
    pub fn release(self) {
        self.0.inspect(|old| drop(std::fs::remove_file(system_path(old))));
    }
}

/// Removes a file.
pub fn remove_file(path: &Path) -> io::Result<()> {
    check(FileOp::Unlink, path)?;
    #[cfg(feature = "simulator")]
    if let Some(removed) = crate::sim::calls::remove_file(path) {
        return removed;
    }
    std::fs::remove_file(system_path(path))
}

/// Makes the entries of a directory durable.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path, &OpenOptions::new().read(true))?.sync_all()
}

/// Returns cryptographically secure random bytes from the kernel. In a simulation they are derived from the
/// seed.
pub fn random_bytes<const COUNT: usize>() -> io::Result<[u8; COUNT]> {
    let mut bytes = [0; COUNT];
    #[cfg(feature = "simulator")]
    if crate::sim::calls::fill_random(&mut bytes) {
        return Ok(bytes);
    }
    let mut remaining = &mut bytes[..];
    while !remaining.is_empty() {
        // SAFETY: The kernel writes at most `remaining.len()` bytes. (`getrandom` also works when the process
        // is out of file descriptors.)
        match sys::check(unsafe { libc::getrandom(remaining.as_mut_ptr().cast(), remaining.len(), 0) } as i64)
        {
            Ok(count) => remaining = &mut remaining[count as usize..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_rename_read_and_remove_file() {
        let dir = tempfile::tempdir().unwrap();
        let (first, second) = (dir.path().join("a/b/first"), dir.path().join("a/b/second"));
        create_dir_all(&dir.path().join("a/b")).unwrap();
        create_dir_all(&dir.path().join("a/b")).unwrap();
        let options = OpenOptions::new().write(true).create_new(true);
        let file = File::open(&first, &options).unwrap();
        assert!(File::open(&first, &options).is_err(), "file already exists");
        file.write_all_at(b"hello, world", 0).unwrap();
        file.write_all_at(b"W", 7).unwrap();
        file.set_len(10).unwrap();
        file.sync_data().unwrap();
        rename(&first, &second).unwrap();
        sync_dir(second.parent().unwrap()).unwrap();
        assert_eq!(read(&second).unwrap(), b"hello, Wor");
        remove_file(&second).unwrap();
        assert_eq!(read(&second).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_ne!(random_bytes::<16>().unwrap(), random_bytes::<16>().unwrap());
    }

    #[test]
    fn read_ahead_comes_from_parent_disk() {
        let tree = tempfile::tempdir().unwrap();
        let disk = tree.path().join("sda");
        let partition = disk.join("sda1");
        std::fs::create_dir_all(disk.join("queue")).unwrap();
        std::fs::create_dir(&partition).unwrap();
        std::fs::write(disk.join("queue/read_ahead_kb"), "512\n").unwrap();
        assert_eq!(read_ahead_of(&disk), Some(512 << 10));
        assert_eq!(read_ahead_of(&partition), Some(512 << 10));
        assert_eq!(read_ahead_of(tree.path()), None);
        std::fs::write(disk.join("queue/read_ahead_kb"), "many").unwrap();
        assert_eq!(read_ahead_of(&disk), None);
        assert_eq!(read_ahead_bytes(Path::new("/proc")), None, "/proc is not on a block device");
    }
}
