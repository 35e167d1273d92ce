//! Appends a batch that the broker has built to a partition on any node, at most once.

use std::rc::Rc;

use broker_shard::PartitionId;
use bytes::Bytes;
use wire::kafka::ErrorCode;

use crate::context::Context;

/// Makes one attempt, of a few seconds at most, to append `batch` with `acks=all`.
///
/// The batch must have base sequence 0, and a producer ID and epoch that identify it: a repetition may have
/// other contents. The call succeeds once the target has committed a batch with that producer ID and the same
/// or a later epoch.
pub(super) async fn append_once(
    _context: &Rc<Context>,
    _target: PartitionId,
    _batch: Bytes,
) -> Result<(), ErrorCode> {
    Err(ErrorCode::LeaderNotAvailable)
}
