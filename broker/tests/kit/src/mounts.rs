//! Runs system commands that create and mount file systems for tests. Most of them need root.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

use crate::{eventually, retry};

/// Time allowed for unmounting. The last I/O of a killed process completes shortly after its exit, and keeps
/// the disk busy until then.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    /// Returns the file system that `FILE_SYSTEM` names: `ext4`, which is the default, or `xfs`.
    pub fn selected() -> Self {
        match std::env::var("FILE_SYSTEM").as_deref() {
            Ok("ext4") | Err(_) => Self::Ext4,
            Ok("xfs") => Self::Xfs,
            Ok(other) => panic!("invalid value '{other}' for FILE_SYSTEM: expected ext4 or xfs"),
        }
    }

    /// Creates an empty file system in a disk image. `options` are passed to its `mkfs` program.
    pub fn make(self, image: &Path, options: &[&str]) -> Result<(), String> {
        let (program, defaults) = match self {
            Self::Ext4 => ("mkfs.ext4", ["-q", "-F", "-m0", "-Enodiscard"]),
            // `--unsupported` allows sizes from 16 MiB instead of 300 MiB.
            Self::Xfs => ("mkfs.xfs", ["-q", "-f", "-K", "--unsupported"]),
        };
        run(program, &[&defaults, options].concat(), &[image])
    }
}

/// A file system in a loop-mounted image, which is unmounted on drop.
pub struct LoopDisk {
    dir: TempDir,
    file_system: FileSystem,
}

impl LoopDisk {
    /// Creates and mounts an image of the given size with the [selected](FileSystem::selected) file system.
    ///
    /// If that is not possible, this prints a notice and returns `None`, or panics if `REQUIRE_LOOP` is set.
    pub fn mount(bytes: u64) -> Option<Self> {
        Self::mount_with(FileSystem::selected(), bytes, &[])
    }

    /// Like [`Self::mount`], with a given file system and options for its `mkfs` program.
    pub fn mount_with(file_system: FileSystem, bytes: u64, options: &[&str]) -> Option<Self> {
        let dir = tempfile::Builder::new().prefix("loop-").tempdir().unwrap();
        let (image, path) = (dir.path().join("image"), dir.path().join("mounted"));
        File::create(&image).unwrap().set_len(bytes).unwrap();
        fs::create_dir(&path).unwrap();
        if let Err(reason) = file_system.make(&image, options).and_then(|()| mount(&image, &path)) {
            let text = format!("NOT TESTED: {file_system:?} on a loop device, which needs root: {reason}");
            assert!(std::env::var_os("REQUIRE_LOOP").is_none(), "{text}");
            eprintln!("\n{text}\n");
            return None;
        }
        Some(Self { dir, file_system })
    }

    /// Returns the mount point.
    pub fn path(&self) -> PathBuf {
        self.dir.path().join("mounted")
    }

    /// Unmounts the file system and mounts it again with `options`, which empties its page cache.
    pub fn remount(&self, options: &str) {
        unmount(&self.path()).unwrap();
        run("mount", &["-o", "loop", "-o", options], &[&self.image(), &self.path()]).unwrap();
    }

    /// Grows the mounted file system to `bytes`.
    pub fn enlarge(&self, bytes: u64) -> Result<(), String> {
        File::options().write(true).open(self.image()).unwrap().set_len(bytes).unwrap();
        let device = output_of("findmnt", &["--noheadings", "--output", "SOURCE"], &[&self.path()])?;
        run("losetup", &["--set-capacity", &device], &[])?;
        match self.file_system {
            FileSystem::Ext4 => run("resize2fs", &[&device], &[]),
            FileSystem::Xfs => run("xfs_growfs", &[], &[&self.path()]),
        }
    }

    /// Syncs `file`, and flips a bit of its byte at `position` on the device. The page cache keeps the old value.
    pub fn flip_bit_on_device(&self, file: &Path, position: u64) {
        const BLOCK_BYTES: u64 = 1024;
        let extents = output_of("filefrag", &["-s", "-e", &format!("-b{BLOCK_BYTES}")], &[file]).unwrap();
        // An extent is printed as `NUMBER: FIRST..LAST: FIRST_ON_DEVICE..LAST_ON_DEVICE: ...`, in blocks.
        let locate = |line: &str| {
            let mut numbers = line.split([':', '.']).map(str::trim).filter(|field| !field.is_empty()).skip(1);
            let mut next = || Some(numbers.next()?.parse::<u64>().ok()? * BLOCK_BYTES);
            let (first, last, on_device) = (next()?, next()?, next()?);
            (first..last + BLOCK_BYTES).contains(&position).then(|| on_device + position - first)
        };
        let at = extents.lines().find_map(locate);
        let at = at.unwrap_or_else(|| panic!("no extent contains byte {position}: {extents}"));
        let (image, mut byte) = (File::options().read(true).write(true).open(self.image()).unwrap(), [0]);
        image.read_exact_at(&mut byte, at).unwrap();
        image.write_all_at(&[byte[0] ^ 1], at).unwrap();
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("image")
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.path()) {
            eprintln!("failed to unmount {}: {error}", self.path().display());
        }
    }
}

/// Runs a program to completion. Returns its stderr as the error if it fails.
pub fn run(program: &str, options: &[&str], paths: &[&Path]) -> Result<(), String> {
    output_of(program, options, paths).map(drop)
}

fn output_of(program: &str, options: &[&str], paths: &[&Path]) -> Result<String, String> {
    let output = Command::new(program).args(options).args(paths).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned());
    if output.status.success() { Ok(stdout) } else { Err(format!("{program}: {stderr}")) }
}

/// Returns how much of a file is in the page cache, in bytes.
pub fn cached_bytes(file: &Path) -> u64 {
    output_of("fincore", &["--bytes", "--noheadings", "--output", "RES"], &[file]).unwrap().parse().unwrap()
}

/// Syncs a file and removes it from the page cache, so that its next read comes from the device.
pub fn evict(file: &Path) {
    // The kernel keeps pages that a socket still refers to.
    eventually(&format!("{} is evicted", file.display()), || {
        File::open(file).unwrap().sync_data().unwrap();
        run("dd", &[&format!("if={}", file.display()), "iflag=nocache", "count=0"], &[]).unwrap();
        cached_bytes(file) == 0
    });
}

/// Mounts a disk image through a loop device.
pub fn mount(image: &Path, dir: &Path) -> Result<(), String> {
    run("mount", &["-o", "loop"], &[image, dir])
}

/// Unmounts a file system, retrying while it is still busy.
pub fn unmount(dir: &Path) -> Result<(), String> {
    retry(UNMOUNT_TIMEOUT, || run("umount", &[], &[dir]))
}
