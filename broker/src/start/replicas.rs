//! A shard follows the image: it takes the replicas that are placed on it, gives each its role and its settings, drops what has left,
//! and hosts the groups of the partitions of `__consumer_offsets` that it leads.

use std::rc::Rc;
use std::sync::Arc;

use async_channel::Receiver;
use reactor::{Pace, Priority};
use storage::{Retired, StorageError};
use tracing::error;

use super::layout;
use crate::control::ImageUpdate;
use crate::coordinator::Added;
use crate::handlers::context::Context;
use crate::limits;
use crate::metadata::image::{MetadataImage, Topic, TopicChange};
use crate::metadata::partition::{self as described, Replica};
use crate::metadata::topic_name::OFFSETS_TOPIC;
use crate::shard::PartitionId;
use crate::shard::partition::{Leadership, Partition, Role};
use crate::shard::shard::Shard;

/// Takes the replicas of the first image.
pub(super) async fn take_all(context: &Context, image: &Arc<MetadataImage>) {
    for topic in image.topics() {
        take(context, image, topic).await;
    }
    // They read their logs when nothing else is left to do of the start.
    if let Some(topic) = image.topic(OFFSETS_TOPIC) {
        host_groups(context, image, topic, Some(image));
    }
}

/// Applies images in order, one at a time, and says so, so that a topic's creator is answered when it can be used.
pub(super) async fn follow_images(context: Rc<Context>, updates: Receiver<ImageUpdate>) {
    while let Ok(update) = updates.recv().await {
        for change in update.changes.iter() {
            apply(&context, &update.image, change).await;
        }
        context.shard.set_image(update.image.clone());
        if update.changes.iter().any(|change| matches!(change, TopicChange::Removed(_))) {
            context.groups.topics_deleted();
        }
        update.applied();
    }
}

async fn apply(context: &Context, image: &Arc<MetadataImage>, change: &TopicChange) {
    match change {
        TopicChange::Created(topic) => {
            take(context, image, topic).await;
            host_groups(context, image, topic, None);
        }
        TopicChange::Changed { before, after } => {
            drop_left(context, image, before, Some(after)).await;
            take(context, image, after).await;
            host_groups(context, image, after, Some(image));
        }
        TopicChange::Removed(topic) => drop_left(context, image, topic, None).await,
    }
}

/// Makes the replicas of a topic that are placed here what the image says.
async fn take(context: &Context, image: &MetadataImage, topic: &Topic) {
    let shard = &context.shard;
    for partition in &topic.partitions {
        reactor::give_way().await;
        let Some(replica) = image.replica_at(partition, shard.index) else { continue };
        let role = if partition.leader == Some(replica.log) { Role::Leader } else { Role::Follower };
        let leadership = Leadership { role, epoch: partition.leader_epoch };
        let Some(known) = shard.partition(PartitionId { topic: topic.id, index: partition.index }) else {
            open(shard, topic, (partition, replica), leadership);
            continue;
        };
        assert!(known.log.id() == replica.log, "the replica before is still there");
        // First, so that nobody who waits in the leadership before is answered because there are fewer replicas now.
        if known.set_leadership(leadership) && topic.name == OFFSETS_TOPIC {
            context.groups.stop(partition.index);
        }
        known.set_config(topic.config.clone(), layout::log_config(topic, partition));
    }
}

fn open(
    shard: &Shard,
    topic: &Topic,
    (partition, replica): (&described::Partition, &Replica),
    leadership: Leadership,
) {
    let id = PartitionId { topic: topic.id, index: partition.index };
    match shard.store.create_log(layout::spec(topic, partition, (None, replica.log))) {
        Ok(log) => shard.insert(Rc::new(Partition::new(
            id,
            shard.store.clone(),
            log,
            topic.config.clone(),
            leadership,
        ))),
        Err(error) => {
            if shard.log_pace.allows() {
                error!(topic = %topic.name, partition = id.index, %error, "log not created");
            }
        }
    }
}

/// Drops the replicas that were here and are no more, and the logs that the topic names no more.
async fn drop_left(context: &Context, image: &MetadataImage, before: &Topic, after: Option<&Topic>) {
    let (shard, mut gone) = (&context.shard, Vec::new());
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for partition in &before.partitions {
        pace.step().await;
        let Some(replica) = image.replica_at(partition, shard.index) else { continue };
        let now = after.and_then(|after| after.partition(partition.index));
        if now.and_then(|now| image.replica_at(now, shard.index)).is_none_or(|now| now.log != replica.log) {
            if before.name == OFFSETS_TOPIC {
                context.groups.stop(partition.index);
            }
            shard.remove(PartitionId { topic: before.id, index: partition.index });
        }
        let left = replica.logs().filter(|log| now.is_none_or(|now| now.logs().all(|live| live.1 != log.1)));
        gone.extend(left.filter_map(|(_, log)| shard.store.retire_log(log)));
        reactor::give_way().await;
    }
    if !gone.is_empty() {
        // Images do not wait for it; what is left when the broker ends is removed by the next start.
        reactor::spawn(Priority::Background, "deletion", remove_files(gone)).detach();
    }
}

async fn remove_files(gone: Vec<Retired>) {
    match Retired::remove_files(gone).await {
        Ok(()) | Err(StorageError::Gone) => {}
        Err(error) => error!(%error, "files of deleted partitions stay until the next start"),
    }
}

/// Begins to coordinate the groups of the partitions that this shard leads, if the topic is `__consumer_offsets`; with the `topics`
/// that there are, when their logs may have something from before.
fn host_groups(context: &Context, image: &MetadataImage, topic: &Topic, topics: Option<&Arc<MetadataImage>>) {
    if topic.name != OFFSETS_TOPIC {
        return;
    }
    let count_of_new = usize::try_from(context.config.group.offsets_topic_partitions).unwrap_or(0);
    let added = Added::of(topic.partitions.iter().map(|partition| partition.replicas[0].log), count_of_new);
    let all = (topic.partitions.len() as u32, added);
    let here = topic
        .partitions
        .iter()
        .filter(|partition| image.replica_at(partition, context.shard.index).is_some());
    let here = here.filter_map(|partition| {
        context.shard.partition(PartitionId { topic: topic.id, index: partition.index })
    });
    for partition in here.filter(|partition| partition.leadership().role == Role::Leader) {
        context.groups.take(&partition, all, topics.cloned());
    }
}
