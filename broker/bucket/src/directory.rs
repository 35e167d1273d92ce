//! Detects that the directory of a `file://` URL is missing or not mounted.
//!
//! An empty mount point looks like an empty bucket, and objects that are written to it disappear when the file
//! system is mounted. Every call therefore requires a marker file. A node creates the marker only if it has never
//! seen one in that directory, and never creates the directory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::Mutex;

use crate::error::BucketError;

/// The name of the marker file.
pub(crate) const MARKER: &str = ".corelane-bucket";

/// The directory of a `file://` URL.
pub(crate) struct Directory(Arc<Mutex<State>>);

struct State {
    path: PathBuf,
    /// See [`BucketOptions::state_file`](crate::BucketOptions::state_file).
    state_file: Option<PathBuf>,
    may_initialize: bool,
}

impl Directory {
    pub(crate) fn new(path: PathBuf, state_file: Option<PathBuf>, may_initialize: bool) -> Self {
        Self(Arc::new(Mutex::new(State { path, state_file, may_initialize })))
    }

    /// Fails unless the directory has its marker. If the file system hangs, only one check occupies a thread.
    pub(crate) async fn check(&self) -> Result<(), BucketError> {
        let mut state = Arc::clone(&self.0).lock_owned().await;
        let checked = tokio::task::spawn_blocking(move || {
            state.check().map_err(|error| {
                let marker = state.path.join(MARKER);
                format!("{}: {error}; check that the directory exists and is mounted", marker.display())
            })
        });
        checked.await.unwrap_or_else(|error| Err(error.to_string())).map_err(BucketError::Unavailable)
    }
}

impl State {
    fn check(&mut self) -> io::Result<()> {
        let (marker, name) = (self.path.join(MARKER), self.path.as_os_str().as_encoded_bytes());
        if self.may_initialize {
            let was_used = match self.state_file.as_ref().map(fs::read) {
                Some(Ok(recorded)) => recorded == name,
                Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => false,
            };
            if !was_used {
                if !marker.try_exists()? {
                    write_synced(&marker, b"")?;
                }
                self.state_file.iter().try_for_each(|file| write_synced(file, name))?;
            }
            self.may_initialize = false;
        }
        fs::metadata(marker).map(drop)
    }
}

fn write_synced(path: &Path, contents: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(contents)?;
    file.sync_all()?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}
