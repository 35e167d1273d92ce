//! A file that keeps older versions from opening a commit log with references to bypassed batches.
//!
//! Those versions would mistake such a commit for a torn write. A new data format would also stop them, but would rule
//! out the rollback of a rolling upgrade. The guard instead has the name of a ring file and a size that is
//! invalid for one, which they reject before they modify any log. It is durable before the first reference is
//! written, and is removed by a clean shutdown that leaves no reference to replay.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use reactor::{File, OpenOptions};

use super::ring;

/// The ring file number in the guard's name.
pub(crate) const FILE_NUMBER: u32 = u32::MAX;

const TEXT: &str = "Do not delete this file. It stops older versions of Corelane, which cannot replay this \
                    commit log.\nTo downgrade, start the newer version and stop it cleanly.\n";

/// Returns the path of the guard in a commit log's directory.
pub(crate) fn path(ring_dir: &Path) -> PathBuf {
    ring::file_path(ring_dir, FILE_NUMBER)
}

/// Creates the guard. The caller must sync the directory.
pub(crate) async fn create(ring_dir: &Path) -> io::Result<()> {
    let file = File::open(&path(ring_dir), &OpenOptions::new().write(true).create(true)).await?;
    file.write_at(Bytes::from_static(TEXT.as_bytes()), 0).await?;
    file.sync_all().await
}

/// Removes the guard, best effort. If it remains, it only prevents a downgrade.
pub(crate) async fn remove(ring_dir: &Path) {
    if reactor::fs::remove_file(&path(ring_dir)).await.is_ok() {
        let _ = reactor::fs::sync_dir(ring_dir).await;
    }
}
