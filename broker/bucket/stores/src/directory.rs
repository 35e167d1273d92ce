//! Keeps the objects of a `file://` URL private, and detects that its directory is missing or not mounted.
//!
//! An empty mount point looks like an empty bucket, and objects that are written to it disappear when the file
//! system is mounted. Every call therefore requires a marker file. A node creates the marker only if it has never
//! seen one in that directory, and never creates the directory.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use broker_bucket::BucketError;
use tokio::sync::Mutex;

/// The name of the marker file.
pub(crate) const MARKER: &str = ".corelane-bucket";

/// The directory of a `file://` URL.
pub(crate) struct Directory(Arc<Mutex<State>>);

struct State {
    path: PathBuf,
    /// See [`BucketOptions::state_file`](broker_bucket::BucketOptions::state_file).
    state_file: Option<PathBuf>,
    may_initialize: bool,
}

impl Directory {
    pub(crate) fn new(path: PathBuf, state_file: Option<PathBuf>, may_initialize: bool) -> Self {
        Self(Arc::new(Mutex::new(State { path, state_file, may_initialize })))
    }

    /// Fails unless the directory has its marker.
    pub(crate) async fn check(&self) -> Result<(), BucketError> {
        self.run(|_| Ok(())).await
    }

    /// Like [`Self::check`], and creates the top-level directory of `key` so that other users cannot enter it.
    pub(crate) async fn prepare_write(&self, key: &str) -> Result<(), BucketError> {
        let Some(top) = key.split_once('/').map(|(top, _)| top.to_owned()) else { return self.check().await };
        self.run(move |root| match DirBuilder::new().mode(0o700).create(root.join(top)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created.and_then(|()| File::open(root)?.sync_all()),
        })
        .await
    }

    /// Removes the empty parents of a deleted key. The top-level directory stays, so it keeps its permissions.
    pub(crate) async fn remove_empty_parents(&self, key: &str) -> Result<(), BucketError> {
        let key = PathBuf::from(key);
        self.run(move |root| {
            let mut parents = key.ancestors().skip(1).take_while(|dir| dir.components().count() > 1);
            let _ = parents.try_for_each(|dir| fs::remove_dir(root.join(dir)));
            Ok(())
        })
        .await
    }

    /// Checks the marker, and then calls `work`. If the file system hangs, only one call occupies a thread.
    async fn run(
        &self,
        work: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) -> Result<(), BucketError> {
        let mut state = Arc::clone(&self.0).lock_owned().await;
        let checked = tokio::task::spawn_blocking(move || {
            state.check().map_err(|error| {
                let marker = state.path.join(MARKER);
                format!("{}: {error}; check that the directory exists and is mounted", marker.display())
            })?;
            work(&state.path).map_err(|error| format!("{}: {error}", state.path.display()))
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
