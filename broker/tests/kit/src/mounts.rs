//! Runs system commands that create and mount file systems for tests. Most of them need root.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::retry;

/// Time allowed for unmounting. The last I/O of a killed process completes shortly after its exit, and keeps
/// the disk busy until then.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs a program to completion. Returns its stderr as the error if it fails.
pub fn run(program: &str, options: &[&str], paths: &[&Path]) -> Result<(), String> {
    let output = Command::new(program).args(options).args(paths).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.success() { Ok(()) } else { Err(format!("{program}: {stderr}")) }
}

/// Creates an empty ext4 file system in a disk image.
pub fn make_ext4(image: &Path, options: &[&str]) -> Result<(), String> {
    run("mkfs.ext4", &[&["-q", "-F", "-m", "0"], options].concat(), &[image])
}

/// Mounts a disk image through a loop device.
pub fn mount(image: &Path, dir: &Path) -> Result<(), String> {
    run("mount", &["-o", "loop"], &[image, dir])
}

/// Unmounts a file system, retrying while it is still busy.
pub fn unmount(dir: &Path) -> Result<(), String> {
    retry(UNMOUNT_TIMEOUT, || run("umount", &[], &[dir]))
}
