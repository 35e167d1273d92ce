//! An owner's access to its partition's state in `__share_group_state`.

use std::rc::Rc;

use broker_shard::PartitionId;
use bytes::Bytes;
use storage::types::LeaderEpoch;

use crate::context::Context;

/// The error for an owner that another one has replaced, or whose topic was deleted.
#[derive(Debug)]
pub(super) struct Fenced;

/// The kind of a write. `has_queues` says whether the partition has any queue after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteKind {
    /// The write supersedes all earlier ones.
    Snapshot { has_queues: bool },
    /// The write applies on top of the earlier ones.
    Update { has_queues: bool },
}

/// The exclusive right to write the state of one partition's queues.
pub(super) struct StateWriter;

impl StateWriter {
    /// Fences all earlier owners, and returns the last committed snapshot followed by the updates after it, up
    /// to the first that is missing. Retries until that succeeds. The call is cancel-safe.
    pub(super) async fn open(
        _context: &Rc<Context>,
        _partition: PartitionId,
        _epoch: LeaderEpoch,
    ) -> Result<(Self, Vec<Bytes>), Fenced> {
        Err(Fenced)
    }

    /// Appends a write of any size atomically, and retries until it is committed. The first write of an owner
    /// is a snapshot. If the call is canceled, the writer must be dropped.
    pub(super) async fn write(&mut self, _kind: WriteKind, _write: Bytes) -> Result<(), Fenced> {
        Err(Fenced)
    }
}
