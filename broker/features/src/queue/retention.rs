//! Keeps the built-in default of `retention.ms` from deleting records that a queue has not finished.
//!
//! Only a leader applies retention. Before it deletes expired records, it asks the partition's owner, or else the
//! share coordinator whether there should be one. While neither can tell, no record expires.

use std::rc::Rc;
use std::time::Duration;

use broker_config::topic_config::{self, ConfigSource};
use broker_metadata::messaging::queue::QueueType;
use broker_metadata::version::RETENTION_QUERIES;
use broker_server::context::Context;
use broker_server::operations::{self, Caller, Reply};
use broker_server::rpc::HasLeader as _;
use broker_shard::PartitionId;
use broker_shard::partition::{Partition, Role};
use serde_derive::{Deserialize, Serialize};
use storage::Retention;
use storage::types::{Offset, Timestamp};
use wire::kafka::Uuid;

use super::backlogs::{self, Cause};
use super::consumer_offsets;
use super::owner::Owner;
use super::state_log::find_coordinator;
use crate::Features;

/// How long retention waits for a share coordinator.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

broker_operations::operations! {
    "queues/exist": HasQueues => Option<bool>;
}

/// Asks a share coordinator whether a partition has queues. The response is `None` if it cannot tell.
#[derive(Serialize, Deserialize)]
struct HasQueues {
    topic: [u8; 16],
    index: i32,
}

/// Registers the queries that the leaders of partitions send to this shard's coordinators.
pub(crate) fn register(context: &Context) {
    context.operations.serve_peers(serve);
    consumer_offsets::register(context);
}

/// Returns the offset from which no record of a log that is not tiered may be deleted for its age at `now`.
pub async fn local_expiry_limit(features: &Rc<Features>, partition: &Partition, now: Timestamp) -> Offset {
    let (log, config) = (&partition.log, partition.log.config());
    if config.retention != Retention::Delete
        || config.retention_ms.is_none()
        || !has_default_retention(&features.context, partition)
    {
        return Offset::MAX;
    }
    if partition.leadership().role == Role::Leader {
        log.load_segment_ages().await;
        if let Some(expired_end) = log.retention_start(now, log.retention_limit()) {
            return expiry_limit(features, partition, expired_end).await;
        }
    }
    backlogs::forget(features, partition.id, Cause::Expired);
    Offset::ZERO
}

/// Returns the offset from which no record of a partition may be deleted for its age. `expired_end` is the end of the
/// records that stay on the local disk only if a queue needs them.
pub(crate) async fn expiry_limit(
    features: &Rc<Features>,
    partition: &Partition,
    expired_end: Offset,
) -> Offset {
    let (context, id) = (&features.context, partition.id);
    if !has_default_retention(context, partition) {
        return Offset::MAX;
    }
    let has_owner = features.queues.owners.borrow().contains_key(&id);
    let has_definition =
        context.shard.image().messaging().queues_of_topic(&id.topic).any(|it| it.kind != QueueType::Stream);
    if !has_owner && !has_definition {
        match has_queues(context, id).await {
            Some(true) => {}
            Some(false) => return Offset::MAX,
            None => return Offset::ZERO,
        }
    }
    let owner = Owner::start(features, id).ok();
    let Some(needs) = owner.and_then(|owner| owner.needs(context)) else { return Offset::ZERO };
    let declared = needs.declared.unwrap_or(i64::MAX);
    let needed = backlogs::first_needed(&needs.subscribers);
    let kept = needed..expired_end.0.min(declared);
    let floor = backlogs::apply_bound(features, partition, Cause::Expired, &needs.subscribers, kept);
    Offset(needed.max(floor).min(declared))
}

/// Returns whether no user has set `retention.ms` for a partition, on its topic or on the broker.
fn has_default_retention(context: &Context, partition: &Partition) -> bool {
    let image = context.shard.image();
    let topic = image.topic_by_id(&partition.id.topic).filter(|topic| !topic.internal);
    topic.zip(topic_config::find("retention.ms")).is_some_and(|(topic, setting)| {
        let candidates = image.with_layers(&topic.overrides, |layers| layers.candidates(setting));
        candidates.first().is_some_and(|effective| effective.source == ConfigSource::Default)
    })
}

/// Returns whether a partition may have queues, or `None` if its share coordinator is unavailable. Unlike loading them,
/// this stores nothing.
async fn has_queues(context: &Rc<Context>, partition: PartitionId) -> Option<bool> {
    let Some(coordinator) = find_coordinator(context, partition) else { return Some(false) };
    if !context.shard.with_image(|image| RETENTION_QUERIES.is_open(image)) {
        return Some(true);
    }
    let leader = coordinator.leader(context)?.address;
    let request = HasQueues { topic: partition.topic.0, index: partition.index };
    reactor::timeout(QUERY_TIMEOUT, operations::call(context, leader, &request)).await.ok()?.ok()?
}

async fn serve(Caller { context, .. }: Caller, request: HasQueues) -> Reply<Option<bool>> {
    let partition = PartitionId { topic: Uuid(request.topic), index: request.index };
    let coordinator = find_coordinator(&context, partition);
    let Some(runtime) = coordinator.and_then(|id| context.share_coordinators.leaders.get(id.index)) else {
        return Ok(None);
    };
    Ok(runtime.has_queues(partition).await.ok())
}
