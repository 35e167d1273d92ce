//! The directories of a node, and the names in them.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::error::{Result, UpgradeError};

/// The directories of a node.
#[derive(Debug, Clone)]
pub struct NodeDirs {
    /// The directories in `log.dirs`, in that order. There is at least one.
    pub data: Vec<PathBuf>,
    /// The directory `commit.log.dir`, if it is not the data directory.
    pub commit_logs: Option<PathBuf>,
}

/// Returns the paths in a directory in the order of their names, or none if the directory does not exist.
pub(crate) fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(UpgradeError::io(dir))?,
    };
    let mut paths = Vec::new();
    for entry in entries {
        paths.push(entry.map_err(UpgradeError::io(dir))?.path());
    }
    paths.sort_unstable();
    Ok(paths)
}

/// Returns the last component of a path, or an empty string if that is not UTF-8.
pub(crate) fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

pub(crate) fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}
