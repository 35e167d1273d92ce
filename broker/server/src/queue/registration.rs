//! Asks a group's coordinator about the queues that it has initialized.

use std::rc::Rc;

use broker_shard::PartitionId;
use broker_shard::queues::QueueStamp;
use wire::kafka::ErrorCode;

use crate::context::Context;

/// Returns the stamp with which the group's coordinator has initialized its queue on a partition, or `None` if
/// that has not completed or the queue is being deleted.
pub(super) async fn lookup(
    _context: &Rc<Context>,
    _group: &str,
    _partition: PartitionId,
) -> Result<Option<QueueStamp>, ErrorCode> {
    Ok(None)
}
