//! A shard follows the image: it takes the replicas that are placed on it, gives each its role and its settings, drops what has left,
//! and hosts the coordinators of the internal partitions that it leads.

use std::rc::Rc;
use std::sync::Arc;

use async_channel::Receiver;
use reactor::planted::{Planted, planted};
use reactor::{Pace, Priority};
use storage::{Retired, StorageError};
use tracing::error;

use super::layout;
use crate::control::ImageUpdate;
use crate::coordinator::Added;
use crate::coordinator::hosts::GroupHosts;
use crate::coordinator::transaction::hosts::TransactionHosts;
use crate::handlers::context::Context;
use crate::limits;
use crate::metadata::image::{MetadataImage, Topic, TopicChange};
use crate::metadata::partition::{self as described, Replica};
use crate::metadata::topic_name::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC, is_coordinated};
use crate::shard::PartitionId;
use crate::shard::partition::{Leadership, Partition, Role};
use crate::shard::shard::Shard;
use crate::streams::Streams;

/// What of a shard follows the image.
#[derive(Clone, Copy)]
struct Here<'a> {
    shard: &'a Shard,
    groups: &'a GroupHosts,
    transactions: &'a TransactionHosts,
    streams: Option<&'a Rc<Streams>>,
    /// `offsets.topic.num.partitions`.
    offsets_partitions: i32,
}

impl<'a> Here<'a> {
    /// The leadership of a partition has ended, and with it what was coordinated there.
    fn stop_hosting(self, topic: &Topic, index: i32) {
        match topic.name.as_str() {
            OFFSETS_TOPIC => self.groups.stop(index),
            TRANSACTIONS_TOPIC => self.transactions.stop(index),
            _ => {}
        }
    }

    fn of(context: &'a Context) -> Self {
        let offsets_partitions = context.config.group.offsets_topic_partitions;
        Self {
            shard: &context.shard,
            groups: &context.groups,
            transactions: &context.transactions,
            streams: context.streams.as_ref(),
            offsets_partitions,
        }
    }
}

/// Takes the replicas of the first image.
pub(super) async fn take_all(context: &Context, image: &Arc<MetadataImage>) {
    let here = Here::of(context);
    set_cleaner(context);
    for topic in image.topics() {
        take(here, image, topic).await;
    }
    // They read their logs when nothing else is left to do of the start.
    for topic in [OFFSETS_TOPIC, TRANSACTIONS_TOPIC].iter().filter_map(|name| image.topic(name)) {
        host(here, image, topic, Some(image));
    }
}

/// Applies images in order, one at a time, and says so, so that a topic's creator is answered when it can be used.
pub(super) async fn follow_images(context: Rc<Context>, updates: Receiver<ImageUpdate>) {
    while let Ok(update) = updates.recv().await {
        for change in update.changes.iter() {
            apply(Here::of(&context), &update.image, change).await;
        }
        context.shard.set_image(update.image.clone());
        set_cleaner(&context);
        context.streams.as_ref().inspect(|streams| streams.has_new_image());
        if update.changes.iter().any(|change| matches!(change, TopicChange::Removed(_))) {
            context.groups.topics_deleted();
        }
        update.applied();
    }
}

fn set_cleaner(context: &Context) {
    context.shard.store.set_cleaner(layout::cleaner_config(&context.shard.running(), context.lane.shards()));
}

async fn apply(here: Here<'_>, image: &Arc<MetadataImage>, change: &TopicChange) {
    match change {
        TopicChange::Created(topic) => {
            take(here, image, topic).await;
            host(here, image, topic, None);
        }
        TopicChange::Changed { before, after } => {
            drop_left(here, image, before, Some(after)).await;
            take(here, image, after).await;
            host(here, image, after, Some(image));
        }
        TopicChange::Removed(topic) => drop_left(here, image, topic, None).await,
    }
}

/// Makes the replicas of a topic that are placed here what the image says.
async fn take(here: Here<'_>, image: &MetadataImage, topic: &Topic) {
    let shard = here.shard;
    for partition in &topic.partitions {
        reactor::give_way().await;
        let Some(replica) = image.replica_at(partition, shard.index) else { continue };
        let role = if partition.leader == Some(replica.log) { Role::Leader } else { Role::Follower };
        let leadership = Leadership { role, epoch: partition.leader_epoch };
        let id = PartitionId { topic: topic.id, index: partition.index };
        if let Some(known) = shard.partition(id) {
            assert!(known.log.id() == replica.log, "the replica before is still there");
            // First, so that nobody who waits in the leadership before is answered because there are fewer replicas now.
            let is_deaf = planted(Planted::AcceptsAfterAnswer)
                && partition.leader.is_none()
                && known.leadership().role == Role::Follower;
            if !is_deaf && known.set_leadership(leadership) {
                here.stop_hosting(topic, partition.index);
            }
            known.set_config(topic.config.clone(), layout::log_config(topic, partition));
        } else {
            let is_forgotten = planted(Planted::ClosingForgotten) && partition.leader.is_none();
            let epoch = storage::types::LeaderEpoch(leadership.epoch.0 - i32::from(is_forgotten));
            open(shard, topic, (partition, replica), Leadership { epoch, ..leadership });
        }
        if let Some(streams) = here.streams
            && let Some(known) = shard.partition(id)
        {
            streams.follow(&known, image, (topic, partition));
        }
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
async fn drop_left(here: Here<'_>, image: &MetadataImage, before: &Topic, after: Option<&Topic>) {
    let (shard, mut gone) = (here.shard, Vec::new());
    let mut pace = Pace::every(limits::PARTITIONS_STEP);
    for partition in &before.partitions {
        pace.step().await;
        let now = after.and_then(|after| after.partition(partition.index));
        let log_here = |partition| Some(image.replica_at(partition, shard.index)?.log);
        if log_here(partition).is_some_and(|log| now.and_then(log_here) != Some(log)) {
            here.stop_hosting(before, partition.index);
            shard.remove(PartitionId { topic: before.id, index: partition.index });
            here.streams.zip(log_here(partition)).inspect(|(streams, log)| streams.forget(*log));
        }
        // Nobody says where one that was given up lies: the store knows which it has.
        let left =
            partition.logs().filter(|log| now.is_none_or(|now| now.logs().all(|live| live.1 != log.1)));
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

/// Begins to coordinate the groups or transactions of the partitions that this shard leads, if the topic keeps any; with the `topics`
/// that there are, when their logs may have something from before.
fn host(here: Here<'_>, image: &MetadataImage, topic: &Topic, topics: Option<&Arc<MetadataImage>>) {
    if !is_coordinated(&topic.name) {
        return;
    }
    let count_of_new = usize::try_from(here.offsets_partitions).unwrap_or(0);
    let logs = topic.partitions.iter().map(|partition| partition.replicas[0].log);
    // No version that runs a cluster lets clients add any, and there logs change.
    let added = if here.streams.is_some() { Added::None } else { Added::of(logs, count_of_new) };
    let all = (topic.partitions.len() as u32, added);
    let placed =
        topic.partitions.iter().filter(|partition| image.replica_at(partition, here.shard.index).is_some());
    let placed = placed.filter_map(|partition| {
        here.shard.partition(PartitionId { topic: topic.id, index: partition.index })
    });
    for partition in placed.filter(|partition| partition.leadership().role == Role::Leader) {
        if topic.name == OFFSETS_TOPIC {
            here.groups.take(&partition, all, topics.cloned());
        } else {
            here.transactions.take(&partition, image.version());
        }
    }
}

#[cfg(test)]
mod tests {
    use storage::types::{LeaderEpoch, LogId};
    use wire::kafka::{ErrorCode, Uuid};

    use super::*;
    use crate::coordinator::GroupPolicy;
    use crate::coordinator::hosts::Shared;
    use crate::coordinator::tests::host::{image, shard_with};
    use crate::metadata::records::{PartitionRecord, Record};

    const ID: PartitionId = PartitionId { topic: Uuid([1; 16]), index: 0 };

    /// The partition has these logs, by node, and the first of them leads.
    async fn follow(here: Here<'_>, logs: &[(i32, u64)], leader_epoch: i32) {
        let state = PartitionRecord { leader_epoch, ..PartitionRecord::new(logs.iter().copied(), 0) };
        let applied = here
            .shard
            .image()
            .apply(&[Record::Partition { topic: ID.topic.0, index: 0, state: Box::new(state) }])
            .unwrap();
        let image = Arc::new(applied.image);
        for change in &applied.changes {
            apply(here, &image, change).await;
        }
        here.shard.set_image(image);
    }

    #[test]
    fn a_replica_leads_follows_leads_again_and_leaves_with_its_groups() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        let run = move || async move {
            let shard = Rc::new(shard_with(&path, image(&[(OFFSETS_TOPIC, 1)])).await);
            let config = crate::config::BrokerConfig::new((**shard.image().settings()).clone()).unwrap();
            let groups = GroupHosts::new(Shared::new(GroupPolicy::default(), 1 << 20, 0, None));
            let transactions = &TransactionHosts::new(Rc::clone(&shard), &config.transaction);
            let here =
                Here { transactions, streams: None, shard: &shard, groups: &groups, offsets_partitions: 1 };
            let is = |role, epoch| Leadership { role, epoch: LeaderEpoch(epoch) };

            follow(here, &[(1, 1)], 0).await;
            let (partition, first) = (shard.partition(ID).unwrap(), groups.get(0).unwrap());
            follow(here, &[(1, 1), (2, 2)], 0).await;
            assert!(partition.log.is_replicated() && Rc::ptr_eq(&first, &groups.get(0).unwrap()));

            follow(here, &[(2, 2), (1, 1)], 1).await;
            assert_eq!(partition.leadership(), is(Role::Follower, 1));
            assert!(groups.get(0).is_none() && first.look(|_, _| ()) == Err(ErrorCode::NotCoordinator));

            follow(here, &[(1, 1), (2, 2)], 2).await;
            assert_eq!(partition.leadership(), is(Role::Leader, 2));
            assert!(!Rc::ptr_eq(&first, &groups.get(0).unwrap()));

            // Its node has another log for the partition, an empty one.
            follow(here, &[(2, 2), (1, 3)], 3).await;
            assert!(
                partition.leadership().role == Role::Left
                    && partition.log.is_gone()
                    && groups.get(0).is_none()
            );
            assert_eq!(shard.partition(ID).unwrap().log.id(), LogId(3));

            follow(here, &[(2, 2)], 3).await;
            assert!(shard.partition(ID).is_none() && shard.store.log_ids().is_empty());
        };
        reactor::Builder::new("test").run(run).unwrap();
    }
}
