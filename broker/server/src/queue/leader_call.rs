//! Calls the leader of a partition, for as long as it is the leader.

use std::pin::pin;
use std::rc::Rc;

use broker_shard::PartitionId;
use broker_shard::queues::{QueueRequest, QueueResponse};
use broker_shard::transactions::{ShardRequest, ShardResponse};
use futures_util::future::{Either, select};
use storage::types::LeaderEpoch;

use crate::context::Context;
use crate::transactions::calls::{self, Leader};

/// Sends a request to the leader of a partition. Returns `None` if there is no leader, if it cannot be reached, or
/// as soon as it is replaced: a paused leader never responds.
pub(super) async fn call_leader(
    context: &Rc<Context>,
    partition: PartitionId,
    request: QueueRequest,
) -> Option<QueueResponse> {
    let (mut version, leader) = (context.shard.image_version(), find_leader(context, partition)?);
    let replaced = async {
        loop {
            context.shard.wait_for_image(version + 1).await;
            version = context.shard.image_version();
            if find_leader(context, partition) != Some(leader) {
                return;
            }
        }
    };
    let call = calls::call(context, leader.0, ShardRequest::Queue(Box::new(request)));
    match select(pin!(call), pin!(replaced)).await {
        Either::Left((ShardResponse::Queue(response), _)) => Some(*response),
        _ => None,
    }
}

/// Returns the live leader of a partition and its leader epoch.
pub(super) fn find_leader(context: &Context, id: PartitionId) -> Option<(Leader, LeaderEpoch)> {
    let image = context.shard.image();
    let partition = image.topic_by_id(&id.topic)?.partition(id.index)?;
    Some((calls::leader_of(&image, partition)?, partition.leader_epoch))
}
