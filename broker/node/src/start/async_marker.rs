//! The marker files by which a start recognizes that acknowledged records may have been lost.
//!
//! A shard syncs its marker before its first early acknowledgement, and removes it after it has closed its store.
//! The markers are outside the directories of the shards, because the next start may have fewer shards.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use broker_shard::shard::Shard;
use reactor::{File, OpenOptions, fs};
use tracing::warn;

use crate::limits::ASYNC_MARKER_RETRY_DELAY;

const PREFIX: &str = "async-active-";

/// Reports and removes the markers in a data directory. No shard may be serving clients yet.
pub(super) async fn report_leftovers(shard: &Shard, dir: &Path) {
    let mut markers = fs::read_dir(dir).unwrap_or_default();
    markers.retain(|entry| entry.name.to_str().is_some_and(|name| name.starts_with(PREFIX)));
    if markers.is_empty() {
        return;
    }
    shard.metrics.async_unclean_stop.change(0, 1);
    warn!(dir = %dir.display(), "the last stop was not clean; this node may have lost records that it acknowledged with durability=async");
    for marker in markers {
        remove_file(dir, &dir.join(marker.name)).await;
    }
}

/// Creates the shard's marker once an append needs it, and then allows early acknowledgements.
pub(super) async fn create_on_demand(shard: Rc<Shard>, dir: PathBuf) {
    loop {
        shard.early_ack_gate.requested().await;
        let Err(error) = create(&shard, &dir).await else { return shard.early_ack_gate.open() };
        warn!(dir = %dir.display(), %error, "failed to create the marker of durability=async; producers wait for syncs");
        reactor::sleep(ASYNC_MARKER_RETRY_DELAY).await;
    }
}

/// Removes the marker of a shard that has synced all of its records.
pub(super) async fn remove(shard: &Shard, dir: &Path) {
    remove_file(dir, &path(shard, dir)).await;
}

async fn create(shard: &Shard, dir: &Path) -> io::Result<()> {
    File::open(&path(shard, dir), &OpenOptions::new().write(true).create(true)).await?.sync_all().await?;
    fs::sync_dir(dir).await
}

/// Ignores failures, because a marker that remains only causes a warning.
async fn remove_file(dir: &Path, path: &Path) {
    if fs::remove_file(path).await.is_ok() {
        let _ = fs::sync_dir(dir).await;
    }
}

fn path(shard: &Shard, dir: &Path) -> PathBuf {
    dir.join(format!("{PREFIX}{}", shard.index.0))
}
