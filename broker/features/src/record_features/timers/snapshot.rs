//! The [snapshot](crate::record_features::log_cache) of a replica's timers as of a committed offset, with which a restart replays only
//! the rest of the log.

use rkyv::{Archive, Deserialize, Serialize};

use super::index::StoredIndex;
use super::state::StoredState;
use crate::record_features::log_cache::{CacheFiles, ReplayPosition};

/// The files `timers.snapshot` and `timers-<id>.run`.
pub(super) const FILES: CacheFiles = CacheFiles { name: "timers", format: 4 };

/// Everything that the replay has derived from the log.
#[derive(Archive, Serialize, Deserialize)]
pub(super) struct Snapshot {
    pub(super) position: ReplayPosition,
    pub(super) state: StoredState,
    pub(super) index: StoredIndex,
}
