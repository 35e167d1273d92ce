//! Asks a group's coordinator about the queues that it has initialized.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use broker_coordinator::partition_for;
use broker_server::context::Context;
use broker_server::rpc;
use broker_shard::PartitionId;
use broker_shard::queues::{QueueRequest, QueueResponse, QueueStamp};
use wire::kafka::{ErrorCode, Str};

use super::journal::now_ms;
use crate::Features;

/// How long the absence of a queue is remembered, at most.
const ABSENCE_LIFETIME_MS: i64 = 1_000;
/// The maximum number of absent queues that a shard remembers.
const ABSENCES_MAX: usize = 1_024;

/// The queues that their coordinators have recently denied, so that a client that keeps fetching for an unknown
/// group does not cause a call each time. This never delays a new queue, which its coordinator creates directly.
#[derive(Default)]
pub(super) struct AbsentQueues {
    queues: RefCell<BTreeSet<(PartitionId, Str)>>,
    expires_ms: Cell<i64>,
}

/// Returns a stamp with which to recreate a group's queue on a partition, or `None` unless the group's coordinator
/// has initialized that queue and the group has members.
pub(super) async fn lookup(
    features: &Rc<Features>,
    group: &Str,
    partition: PartitionId,
) -> Result<Option<QueueStamp>, ErrorCode> {
    let (absent, key) = (&features.queues.absent, (partition, group.detached()));
    if now_ms() >= absent.expires_ms.get() {
        absent.queues.borrow_mut().clear();
        absent.expires_ms.set(now_ms() + ABSENCE_LIFETIME_MS);
    }
    if absent.queues.borrow().contains(&key) {
        return Ok(None);
    }
    let stamp = ask_coordinator(&features.context, group, partition).await?;
    if stamp.is_none() && absent.queues.borrow().len() < ABSENCES_MAX {
        absent.queues.borrow_mut().insert(key);
    }
    Ok(stamp)
}

/// Responds to a [`lookup`] on the shard of the group's coordinator.
pub(super) fn serve(
    context: &Context,
    group: &str,
    partition: PartitionId,
) -> Result<Option<QueueStamp>, ErrorCode> {
    let runtime = coordinator_partition(context, group).and_then(|id| context.groups.get(id.index));
    runtime.ok_or(ErrorCode::NotCoordinator)?.stamp_for_lost_queue(group, partition)
}

async fn ask_coordinator(
    context: &Rc<Context>,
    group: &str,
    partition: PartitionId,
) -> Result<Option<QueueStamp>, ErrorCode> {
    let Some(coordinator) = coordinator_partition(context, group) else { return Ok(None) };
    let request = QueueRequest::Registration { group: group.to_owned(), partition: partition.into() };
    match rpc::call_leader(context, coordinator, request).await {
        Some(QueueResponse::Registration(Ok(stamp))) => Ok(stamp),
        _ => Err(ErrorCode::CoordinatorNotAvailable),
    }
}

/// Returns the partition of `__consumer_offsets` that stores a group, or `None` if that topic does not exist.
pub(super) fn coordinator_partition(context: &Context, group: &str) -> Option<PartitionId> {
    let image = context.shard.image();
    let topic = image.offsets_topic()?;
    Some(PartitionId { topic: topic.id, index: partition_for(group, topic.partitions.len() as u32) as i32 })
}
