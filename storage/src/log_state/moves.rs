//! The state that a log needs in order to be [handed over](crate::handover) to another shard.

use std::cell::Cell;

use super::LogCore;

/// Tracks the work that a release has to stop or wait for.
#[derive(Default)]
pub(crate) struct MoveState {
    /// The sequence of the latest commit with an internal entry of the log.
    pub(crate) last_internal_sequence: Cell<u64>,
    /// The number of tasks that are [modifying](crate::shard_state::handovers::FileUse) the log's files.
    pub(crate) file_users: Cell<u32>,
    /// Whether a [`ReleaseGuard`](crate::ReleaseGuard) exists, which keeps compaction away.
    pub(crate) is_prepared: Cell<bool>,
    /// Whether the log's directory has changed since a move last synced it. Checkpoints do not reset this.
    pub(crate) has_changed_dir: Cell<bool>,
}

impl LogCore {
    /// Returns the bytes that are not synced to segment files.
    pub(crate) fn unsynced_bytes(&self) -> u64 {
        self.segments.range(self.first_unsynced()..).map(|segment| segment.bytes - segment.synced).sum()
    }
}
