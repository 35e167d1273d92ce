//! Object storage for tiered topics and backups, in a temporary directory.

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// A `file://` bucket in a temporary directory.
pub struct Bucket(TempDir);

impl Bucket {
    pub fn new() -> Self {
        let bucket = Self(tempfile::Builder::new().prefix("corelane-bucket-").tempdir().unwrap());
        fs::create_dir(bucket.path()).unwrap();
        bucket
    }

    pub fn path(&self) -> PathBuf {
        self.0.path().join("bucket")
    }

    pub fn url(&self) -> String {
        format!("file://{}", self.path().display())
    }

    /// Returns the broker settings that enable this bucket.
    pub fn settings(&self) -> [String; 2] {
        ["remote.log.storage.system.enable=true".to_owned(), format!("remote.log.storage.url={}", self.url())]
    }

    /// Returns the absolute paths of all objects, sorted.
    pub fn files(&self) -> Vec<PathBuf> {
        files_under(&self.path())
    }

    /// Makes every call fail, also for root, by putting a regular file in place of the directory.
    pub fn disconnect(&self) {
        fs::rename(self.path(), self.0.path().join("disconnected")).unwrap();
        // A concurrent upload may have created the directory again.
        while fs::write(self.path(), "").is_err() {
            let _ = fs::remove_dir_all(self.path());
        }
    }

    /// Reverses [`Self::disconnect`].
    pub fn reconnect(&self) {
        fs::remove_file(self.path()).unwrap();
        while fs::rename(self.0.path().join("disconnected"), self.path()).is_err() {
            fs::remove_dir_all(self.path()).unwrap();
        }
    }
}

/// Returns the paths of all files below a directory, sorted.
pub fn files_under(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<_> =
        entries.flat_map(|path| if path.is_dir() { files_under(&path) } else { vec![path] }).collect();
    files.sort();
    files
}
