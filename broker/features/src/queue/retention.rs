//! Keeps the built-in default of `retention.ms` from deleting records that a queue has not finished.
//!
//! Only a leader applies retention. Before it deletes expired records, it asks the partition's owner, or else the
//! share coordinators whether the topic has queues. One on any partition counts, because its group may not have reached
//! the others yet. While they cannot tell, no record expires.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use broker_metadata::messaging::queue::QueueType;
use broker_metadata::version::RETENTION_QUERIES;
use broker_metrics::attention::SubjectKind;
use broker_metrics::protocols::ClientProtocol;
use broker_server::context::Context;
use broker_server::operations::{self, Caller, Reply};
use broker_server::rpc::HasLeader as _;
use broker_shard::PartitionId;
use broker_shard::partition::{Partition, Role};
use serde_derive::{Deserialize, Serialize};
use storage::Retention;
use storage::types::{Offset, Timestamp};
use wire::kafka::Uuid;

use super::backlogs::{self, Cause, Subscriber};
use super::consumer_offsets;
use super::owner::Owner;
use super::state_log::find_coordinator;
use crate::Features;

/// How long retention waits for the share coordinators.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

broker_operations::operations! {
    "queues/exist": HasQueues => FoundQueues;
}

/// Asks the share coordinators of a shard whether any partition of a topic has queues.
#[derive(Serialize, Deserialize)]
struct HasQueues {
    topic: [u8; 16],
    /// The partitions of `__share_group_state` that store the topic's queues. The first is that of the caller's partition.
    coordinators: Vec<i32>,
}

#[derive(Default, Serialize, Deserialize)]
struct FoundQueues {
    /// The coordinators that the shard has searched.
    coordinators: Vec<i32>,
    has_queues: bool,
}

/// Registers the queries that the leaders of partitions send to this shard's coordinators.
pub(crate) fn register(context: &Context) {
    context.operations.serve_peers(serve);
    consumer_offsets::register(context);
    super::group_topics::register(context);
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
    let Ok(owner) = Owner::start(features, id) else { return Offset::ZERO };
    if !owner.is_loaded() || !owner.has_all_groups(context).await {
        return Offset::ZERO;
    }
    let Some(pop_groups) = consumer_offsets::pop_groups(context, id).await else { return Offset::ZERO };
    let Some(mut needs) = owner.needs(context) else { return Offset::ZERO };
    needs.subscribers.extend(pop_groups.into_iter().map(|position| Subscriber {
        kind: SubjectKind::Group,
        protocol: ClientProtocol::RocketMq,
        group: position.group.into(),
        offset: position.offset,
    }));
    let declared = needs.declared.unwrap_or(i64::MAX);
    let needed = backlogs::first_needed(&needs.subscribers);
    let kept = needed..expired_end.0.min(declared);
    let floor = backlogs::apply_bound(features, partition, Cause::Expired, &needs.subscribers, kept);
    Offset(needed.max(floor).min(declared))
}

/// See [`FeatureHooks::consumed_offset`](broker_server::hooks::FeatureHooks::consumed_offset).
pub(crate) async fn consumed_offset(features: &Rc<Features>, partition: PartitionId) -> Option<i64> {
    if has_queues(&features.context, partition).await? {
        return Some(i64::MAX);
    }
    consumer_offsets::furthest(features, partition).await
}

/// Returns whether no user has set `retention.ms` for a partition, on its topic or on the broker.
fn has_default_retention(context: &Context, partition: &Partition) -> bool {
    let image = context.shard.image();
    let topic = image.topic_by_id(&partition.id.topic).filter(|topic| !topic.internal);
    topic.is_some_and(|topic| image.with_layers(&topic.overrides, |layers| layers.has_default_retention()))
}

/// Returns whether a partition's topic may have queues, or `None` if one of its share coordinators is unavailable. Unlike
/// loading them, this stores nothing.
async fn has_queues(context: &Rc<Context>, partition: PartitionId) -> Option<bool> {
    let Some(own) = find_coordinator(context, partition) else { return Some(false) };
    let image = context.shard.image();
    if !RETENTION_QUERIES.is_open(&image) {
        return Some(true);
    }
    // Consecutive partitions have different coordinators.
    let count = image
        .topic_by_id(&partition.topic)?
        .partitions
        .len()
        .min(image.share_state_topic()?.partitions.len());
    drop(image);
    let all =
        (0..count as i32).filter_map(|index| find_coordinator(context, PartitionId { index, ..partition }));
    let coordinators: Vec<_> = std::iter::once(own).chain(all.filter(|other| *other != own)).collect();
    let leaders: BTreeSet<_> =
        coordinators.iter().filter_map(|coordinator| Some(coordinator.leader(context)?.address)).collect();
    let coordinators = coordinators.iter().map(|coordinator| coordinator.index).collect();
    let request = HasQueues { topic: partition.topic.0, coordinators };
    let mut searched = BTreeSet::new();
    for (_, reply) in operations::gather(context, Vec::from_iter(leaders), &request, QUERY_TIMEOUT).await {
        let found = reply.unwrap_or_default();
        if found.has_queues {
            return Some(true);
        }
        searched.extend(found.coordinators);
    }
    (searched.len() == request.coordinators.len()).then_some(false)
}

async fn serve(Caller { context, .. }: Caller, request: HasQueues) -> Reply<FoundQueues> {
    let mut found = FoundQueues::default();
    for (position, &index) in request.coordinators.iter().enumerate() {
        let Some(runtime) = context.share_coordinators.leaders.get(index) else { continue };
        // A confirmation costs a round trip to the followers, so only the caller's own coordinator makes one.
        if position == 0 && runtime.confirm_leadership().await.is_err() {
            continue;
        }
        if let Ok(has_queues) = runtime.has_queues(Uuid(request.topic)) {
            found.coordinators.push(index);
            found.has_queues |= has_queues;
        }
    }
    Ok(found)
}
