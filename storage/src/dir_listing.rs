//! The partition directories that exist when a store opens.
//!
//! All shards of a data directory keep their segments in `topics/`. If each listed it, a start would take time
//! and memory in proportion to shards times partitions.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use crate::error::StorageError;
use crate::types::LogId;

/// A listing that the first shard to need it makes for all shards. It must not be reused for a later start.
#[derive(Clone, Debug, Default)]
pub struct SharedDirListing(Arc<OnceLock<Option<Arc<DirListing>>>>);

/// The partition directories in one `topics/` directory.
#[derive(Debug, Default)]
pub(crate) struct DirListing {
    pub(crate) path: PathBuf,
    /// The logs that have a directory, in ascending order.
    pub(crate) logs: Vec<LogId>,
    /// The names and IDs of the directories whose logs are not live.
    pub(crate) not_live: Vec<(String, LogId)>,
}

/// The logs that had a directory at startup, but that a shard did not recover.
#[derive(Debug, Default)]
pub(crate) struct Orphans {
    listing: Arc<DirListing>,
    /// The logs of the listing that the shard recovered, in ascending order.
    recovered: Vec<LogId>,
}

impl SharedDirListing {
    /// Returns the listing of `path`. Blocks while another shard is making it.
    pub(crate) fn get_or_list(
        &self,
        path: &Path,
        list: impl Fn() -> Result<Arc<DirListing>, StorageError>,
    ) -> Result<Arc<DirListing>, StorageError> {
        // After a failure, each shard tries for itself and reports its own error.
        let shared = self.0.get_or_init(|| list().ok()).clone();
        shared.filter(|listing| listing.path == *path).map_or_else(list, Ok)
    }
}

impl Orphans {
    /// `recovered` must be in ascending order.
    pub(crate) fn new(listing: Arc<DirListing>, recovered: impl Iterator<Item = LogId>) -> Self {
        let recovered = recovered.filter(|id| listing.logs.binary_search(id).is_ok()).collect();
        Self { listing, recovered }
    }

    pub(crate) fn contains(&self, id: LogId) -> bool {
        self.listing.logs.binary_search(&id).is_ok() && self.recovered.binary_search(&id).is_err()
    }
}
