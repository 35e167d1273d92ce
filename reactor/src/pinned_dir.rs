//! Directories that this process has pinned, explicitly or by locking them.
//!
//! A pinned directory is kept open, and paths under it are resolved relative to its descriptor. Mounting over
//! it or replacing it therefore does not affect the process. A later mount *inside* it does, unless that
//! subdirectory is pinned too or [`MountPolicy::SameDevice`] forbids creating files there.
//!
//! Every function that takes a path consults this module. `io_uring` operations pass the directory descriptor
//! and the relative path, while standard library calls use a path through `/proc`. Path lookups are rare
//! enough for one read-mostly lock.

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

static PINNED_DIRS: RwLock<Vec<Arc<OpenDir>>> = RwLock::new(Vec::new());

/// Restricts the devices on which files may be created under a pinned directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MountPolicy {
    /// Files may also be created on file systems mounted inside the directory.
    AnyDevice,
    /// Files may be created only on the directory's own device. Creating one elsewhere fails with
    /// `CrossesDevices`.
    SameDevice,
}

/// An open directory and the path that it was opened with.
#[derive(Debug)]
pub(crate) struct OpenDir {
    path: PathBuf,
    handle: std::fs::File,
    mount_policy: MountPolicy,
}

/// A pinned directory. Until it is dropped, paths under it resolve to this directory throughout the process,
/// even if it is moved or mounted over.
#[derive(Debug)]
pub struct PinnedDir {
    path: PathBuf,
    pin: Option<DirPin>,
}

/// Pins a directory. Blocks briefly.
///
/// # Errors
/// Fails if the directory cannot be opened.
pub fn pin_dir(dir: &Path, mount_policy: MountPolicy) -> io::Result<PinnedDir> {
    let path = dir.to_path_buf();
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        return Ok(PinnedDir { path, pin: None });
    }
    // The directory may itself be inside a pinned directory.
    let handle = open_dir(system_path(dir).as_ref())?;
    let pin = DirPin::new(Arc::new(OpenDir { path: path.clone(), handle, mount_policy }));
    Ok(PinnedDir { path, pin })
}

impl PinnedDir {
    /// Returns the path that the directory was pinned with.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns `true` if the path still resolves to the pinned directory. Blocks briefly.
    pub fn is_in_place(&self) -> bool {
        self.pin.as_ref().is_none_or(DirPin::is_in_place)
    }
}

fn open_dir(path: &Path) -> io::Result<std::fs::File> {
    std::fs::OpenOptions::new().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(path)
}

/// Keeps a directory in the registry of pinned directories until it is dropped.
#[derive(Debug)]
pub(crate) struct DirPin(Arc<OpenDir>);

/// A path for standard library calls that honors pinned directories.
pub(crate) struct SystemPath {
    path: PathBuf,
    _dir: Option<Arc<OpenDir>>,
}

impl OpenDir {
    pub(crate) fn open(path: &Path) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            path: path.to_path_buf(),
            handle: open_dir(path)?,
            mount_policy: MountPolicy::AnyDevice,
        }))
    }

    pub(crate) fn descriptor(&self) -> i32 {
        self.handle.as_raw_fd()
    }

    pub(crate) fn mount_policy(&self) -> MountPolicy {
        self.mount_policy
    }

    /// Returns a path to `relative` through `/proc/self/fd`, which bypasses the directory's own path.
    pub(crate) fn join(&self, relative: &Path) -> PathBuf {
        Path::new("/proc/self/fd").join(self.descriptor().to_string()).join(relative)
    }

    /// Returns `true` if the path still resolves to this directory, or if that cannot be determined.
    fn is_in_place(&self) -> bool {
        let identity = |metadata: std::fs::Metadata| (metadata.dev(), metadata.ino());
        match (self.handle.metadata(), std::fs::metadata(&self.path)) {
            (Ok(pinned), Ok(current)) => identity(pinned) == identity(current),
            (_, Err(error)) => error.kind() != io::ErrorKind::NotFound,
            (Err(_), _) => true,
        }
    }
}

impl DirPin {
    /// Pins `dir`. Returns `None` if `/proc` is unavailable, in which case paths resolve normally.
    pub(crate) fn new(dir: Arc<OpenDir>) -> Option<Self> {
        if !dir.join(Path::new("")).exists() {
            return None;
        }
        PINNED_DIRS.write().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&dir));
        Some(Self(dir))
    }

    /// Returns `true` if the path still resolves to the pinned directory.
    pub(crate) fn is_in_place(&self) -> bool {
        self.0.is_in_place()
    }
}

impl Drop for DirPin {
    fn drop(&mut self) {
        let mut pinned_dirs = PINNED_DIRS.write().unwrap_or_else(PoisonError::into_inner);
        pinned_dirs.retain(|dir| !Arc::ptr_eq(dir, &self.0));
    }
}

/// Returns `path` relative to `dir` if it starts with exactly the same bytes.
fn strip_literal_prefix<'a>(path: &'a Path, dir: &Path) -> Option<&'a Path> {
    let rest = path.as_os_str().as_bytes().strip_prefix(dir.as_os_str().as_bytes())?;
    let rest = if rest.is_empty() { rest } else { rest.strip_prefix(b"/")? };
    (!rest.starts_with(b"/")).then(|| Path::new(OsStr::from_bytes(rest)))
}

/// Returns the innermost pinned directory that contains `path`, and the path relative to it (`.` for the
/// directory itself).
pub(crate) fn find<'a>(path: &'a Path) -> Option<(Arc<OpenDir>, &'a Path)> {
    let pinned_dirs = PINNED_DIRS.read().unwrap_or_else(PoisonError::into_inner);
    let find_with = |strip_prefix: fn(&'a Path, &Path) -> Option<&'a Path>| {
        let enclosing = pinned_dirs.iter().filter_map(|dir| Some((dir, strip_prefix(path, &dir.path)?)));
        enclosing.min_by_key(|(_, relative)| relative.as_os_str().len())
    };
    // `Path::strip_prefix` also handles equivalent spellings, but is several times slower.
    let (dir, relative) =
        find_with(strip_literal_prefix).or_else(|| find_with(|path, dir| path.strip_prefix(dir).ok()))?;
    let relative = if relative.as_os_str().is_empty() { Path::new(".") } else { relative };
    Some((Arc::clone(dir), relative))
}

/// Checks that files may be created in the existing directory `dir`.
///
/// # Errors
/// Returns `CrossesDevices` if the enclosing pinned directory has [`MountPolicy::SameDevice`] and `dir` is on
/// another device.
pub(crate) fn check_same_device(dir: &Path) -> io::Result<()> {
    let Some((dir, relative)) = find(dir).filter(|(dir, _)| dir.mount_policy == MountPolicy::SameDevice)
    else {
        return Ok(());
    };
    let is_same = std::fs::metadata(dir.join(relative))?.dev() == dir.handle.metadata()?.dev();
    if is_same { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::EXDEV)) }
}

/// Resolves `path` against the pinned directories, for calls that accept only a path.
pub(crate) fn system_path(path: &Path) -> SystemPath {
    match find(path) {
        Some((dir, relative)) => SystemPath { path: dir.join(relative), _dir: Some(dir) },
        None => SystemPath { path: path.to_path_buf(), _dir: None },
    }
}

impl AsRef<Path> for SystemPath {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::fs::{self, NewFile};
    use crate::{Builder, File, OpenOptions, blocking};

    /// Returns the sorted entry names of `dir`, ignoring pins.
    fn names(dir: &Path) -> Vec<String> {
        let names = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
        let mut names: Vec<String> = names.map(|name| name.into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn locked_dir_is_used_after_path_is_replaced() {
        let parent = tempfile::tempdir().unwrap();
        let (path, moved) = (parent.path().join("data"), parent.path().join("moved"));
        std::fs::create_dir(&path).unwrap();
        let lock = fs::lock(&path, "lock", "process 7").unwrap();
        assert!(lock.is_in_place());
        std::fs::rename(&path, &moved).unwrap();
        assert!(!lock.is_in_place(), "path no longer exists");
        // Put another broker's data, with the same file names, at the original path.
        std::fs::create_dir_all(path.join("topics")).unwrap();
        std::fs::write(path.join("topics/first"), b"not ours").unwrap();
        std::fs::write(path.join("second"), b"not ours").unwrap();
        assert!(!lock.is_in_place(), "path resolves to another directory");

        let dir = path.clone();
        let work = || async move {
            let new = OpenOptions::new().read(true).write(true).create(true).truncate(true);
            fs::create_dir_all(&dir.join("topics")).await.unwrap();
            File::open(&dir.join("topics/first"), &new).await.unwrap();
            fs::rename(&dir.join("topics/first"), &dir.join("second")).await.unwrap();
            assert_eq!(fs::metadata(&dir.join("second")).await.unwrap().len, 0);
            let many = vec![NewFile { path: dir.join("many/file"), options: new }];
            fs::create_files(many)
                .await
                .unwrap()
                .remove(0)
                .unwrap()
                .write_at(Bytes::from("ours"), 0)
                .await
                .unwrap();
            assert_eq!(blocking::read(&dir.join("many/file")).unwrap(), b"ours");
            blocking::create_dir_all(&dir.join("metadata/log")).unwrap();
            blocking::File::open(&dir.join("metadata/third"), &new).unwrap();
            blocking::rename(&dir.join("metadata/third"), &dir.join("third")).unwrap();
            blocking::sync_dir(&dir).unwrap();
            fs::sync_dir(&dir).await.unwrap();
            fs::remove_dir_all(&dir.join("metadata")).await.unwrap();
            let seen: Vec<_> = fs::read_dir(&dir).unwrap().into_iter().map(|entry| entry.name).collect();
            assert_eq!(seen, ["lock", "many", "second", "third", "topics"]);
            fs::remove_file(&dir.join("second")).await.unwrap();
            blocking::remove_file(&dir.join("third")).unwrap();
            assert!(
                fs::space(&dir.join("topics")).is_ok() && !fs::make_private(&dir.join("topics")).unwrap()
            );
        };
        Builder::new("test").run(work).unwrap();
        assert_eq!(names(&moved), ["lock", "many", "topics"]);
        assert_eq!(names(&path), ["second", "topics"]);
        assert_eq!(std::fs::read(path.join("topics/first")).unwrap(), b"not ours");
        assert_eq!(std::fs::read(path.join("second")).unwrap(), b"not ours");

        drop(lock);
        assert_eq!(
            blocking::read(&path.join("second")).unwrap(),
            b"not ours",
            "paths resolve normally after unlock"
        );
    }

    #[test]
    fn subdirectory_of_locked_dir_can_be_pinned() {
        let parent = tempfile::tempdir().unwrap();
        let (path, moved) = (parent.path().join("data"), parent.path().join("data/moved"));
        let inner = path.join("topics");
        std::fs::create_dir_all(&inner).unwrap();
        let _lock = fs::lock(&path, "lock", "process 7").unwrap();
        let pin = pin_dir(&inner, MountPolicy::SameDevice).unwrap();
        assert!(pin.is_in_place() && pin.path() == inner);
        std::fs::rename(&inner, &moved).unwrap();
        std::fs::create_dir(&inner).unwrap();
        assert!(!pin.is_in_place());
        let dir = inner.clone();
        let work = || async move {
            let new = OpenOptions::new().write(true).create(true);
            File::open(&dir.join("first"), &new).await.unwrap();
            let many = vec![NewFile { path: dir.join("many/file"), options: new }];
            fs::create_files(many.clone()).await.unwrap().remove(0).unwrap();
            fs::create_files(many).await.unwrap().remove(0).unwrap();
        };
        Builder::new("test").run(work).unwrap();
        assert_eq!((names(&moved), names(&inner)), (vec!["first".to_owned(), "many".to_owned()], vec![]));
    }

    #[test]
    fn same_device_policy_rejects_files_on_submounts() {
        // /dev/shm is a nested mount that nearly every machine has.
        let (outer, inner) = (Path::new("/dev"), Path::new("/dev/shm"));
        let disk = |path| std::fs::metadata(path).map(|dir: std::fs::Metadata| dir.dev()).ok();
        if disk(outer) == disk(inner) || disk(inner).is_none() {
            return;
        }
        let pin = pin_dir(outer, MountPolicy::SameDevice).unwrap();
        let path = inner.join(format!("corelane-test-{}", std::process::id()));
        let target = path.clone();
        let work = || async move {
            let new = OpenOptions::new().write(true).create(true);
            let one = File::open(&target, &new).await.map(drop);
            let many =
                fs::create_files(vec![NewFile { path: target, options: new }]).await.unwrap().remove(0);
            [one, many.map(drop)].map(|results| results.map_err(|error| error.kind()))
        };
        let results = Builder::new("test").run(work).unwrap();
        assert_eq!(results, [Err(io::ErrorKind::CrossesDevices); 2]);
        assert!(!path.exists());
        drop(pin);
    }
}
