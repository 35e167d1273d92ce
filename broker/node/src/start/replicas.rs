//! Applies metadata images to a shard. It opens the replicas assigned to the shard, updates their roles and
//! settings, removes replicas that are no longer assigned, and starts the coordinators of the internal
//! partitions that the shard leads.

use std::rc::Rc;
use std::sync::Arc;

use async_channel::Receiver;
use broker_controller::ImageUpdate;
use broker_coordinator::runtimes::GroupRuntimes;
use broker_coordinator::share::runtimes::ShareRuntimes;
use broker_coordinator::transaction::runtimes::TransactionRuntimes;
use broker_features::{Features, lifecycle};
use broker_metadata::image::{MetadataImage, Topic, TopicChange};
use broker_metadata::partition::{self as described, Replica};
use broker_metadata::topic_name::{OFFSETS_TOPIC, SHARE_TOPIC, TRANSACTIONS_TOPIC, has_coordinator};
use broker_metrics::discards::Reason;
use broker_replication::ReplicaManager;
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::partition::{Leadership, Partition, Role};
use broker_shard::shard::{Shard, can_open_on_demand};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{Priority, YieldBudget};
use storage::{DetachedLog, StorageError};
use tracing::error;

use super::layout;
use crate::limits;

/// The parts of a shard that are updated from the metadata image.
#[derive(Clone, Copy)]
struct ShardParts<'a> {
    shard: &'a Shard,
    groups: &'a GroupRuntimes,
    transactions: &'a TransactionRuntimes,
    share_coordinators: &'a ShareRuntimes,
    replica_manager: Option<&'a Rc<ReplicaManager>>,
}

impl<'a> ShardParts<'a> {
    /// Stops the coordinator of a partition, if it has one, when the partition's leadership ends.
    fn stop_coordinator(self, topic: &Topic, index: i32) {
        match topic.name.as_str() {
            OFFSETS_TOPIC => self.groups.stop(index),
            TRANSACTIONS_TOPIC => self.transactions.leaders.stop(index),
            SHARE_TOPIC => self.share_coordinators.leaders.stop(index),
            _ => {}
        }
    }

    fn new(context: &'a Context) -> Self {
        Self {
            shard: &context.shard,
            groups: &context.groups,
            transactions: &context.transactions,
            share_coordinators: &context.share_coordinators,
            replica_manager: context.replica_manager.as_ref(),
        }
    }
}

/// Opens the replicas of the initial image.
pub(super) async fn apply_initial_image(features: &Rc<Features>, image: &Arc<MetadataImage>) {
    let context = &features.context;
    let parts = ShardParts::new(context);
    apply_dynamic_settings(context);
    parts.shard.open_on_demand_with(open_sole_replica);
    let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for topic in image.topics_unordered() {
        // Take a shortcut for what most of a very large number of topics look like.
        if let [partition] = &topic.partitions[..]
            && parts
                .shard
                .held_replica(image, partition)
                .is_none_or(|_| stays_closed(parts.shard, topic, partition))
        {
            budget.step().await;
            continue;
        }
        reconcile_replicas(parts, image, None, topic).await;
        lifecycle::start_for_topic(features, topic).await;
    }
    lifecycle::clean_up(features, image);
    parts.replica_manager.inspect(|replica_manager| replica_manager.send_election_reports());
    // Start the coordinators last, so that they load their logs when the rest of startup is done.
    for topic in [OFFSETS_TOPIC, TRANSACTIONS_TOPIC, SHARE_TOPIC].iter().filter_map(|name| image.topic(name))
    {
        start_coordinators(parts, image, topic, Some(image));
    }
}

/// Applies images one at a time and in order. Each is acknowledged afterwards, so that a request such as
/// `CreateTopics` completes only once the topic is usable.
pub(super) async fn apply_image_updates(features: Rc<Features>, updates: Receiver<ImageUpdate>) {
    let context = &features.context;
    while let Ok(update) = updates.recv().await {
        let _lock = context.shard.replicas_lock.acquire(1).await;
        for change in update.changes.iter() {
            apply(ShardParts::new(context), &update.image, change).await;
            if let TopicChange::Created(topic) | TopicChange::Changed { after: topic, .. } = change {
                lifecycle::start_for_topic(&features, topic).await;
            }
        }
        lifecycle::apply_image(&features, &update.image).await;
        context.shard.set_image(update.image.clone());
        apply_dynamic_settings(context);
        context.replica_manager.as_ref().inspect(|replica_manager| replica_manager.on_new_image());
        if update.changes.iter().any(|change| matches!(change, TopicChange::Removed(_))) {
            context.groups.on_topics_deleted();
            let names = update.changes.iter().filter_map(|change| match change {
                TopicChange::Removed(topic) => Some(topic.name.as_str()),
                _ => None,
            });
            context.shard.rejected_batches.on_topics_deleted(names);
        }
        let has_grown = |change: &TopicChange| matches!(change, TopicChange::Changed { before, after } if after.partitions.len() > before.partitions.len());
        if update.changes.iter().any(has_grown) {
            context.groups.on_partitions_added();
        }
        update.applied();
    }
}

/// Brings a replica that has just moved to this shard up to date with the shard's image. Its role and configuration
/// are current after the first poll.
pub(super) async fn update_adopted(
    features: &Rc<Features>,
    image: &MetadataImage,
    topic: &Topic,
    partition: &described::Partition,
) {
    reconcile_replica(ShardParts::new(&features.context), image, None, topic, partition);
    lifecycle::start_for_topic(features, topic).await;
}

/// Applies the dynamic settings of the log cleaner, the scrubber and logging.
fn apply_dynamic_settings(context: &Context) {
    super::background_rates::apply(context);
    if context.shard.index.index() == 0 {
        crate::log_level::apply(context.shard.dynamic_settings().log_level.as_deref());
    }
}

async fn apply(parts: ShardParts<'_>, image: &Arc<MetadataImage>, change: &TopicChange) {
    parts.shard.begin_change(change);
    match change {
        TopicChange::Created(topic) => {
            reconcile_replicas(parts, image, None, topic).await;
            start_coordinators(parts, image, topic, None);
        }
        TopicChange::Changed { before, after } => {
            remove_unassigned(parts, image, before, Some(after)).await;
            reconcile_replicas(parts, image, Some(before), after).await;
            start_coordinators(parts, image, after, Some(image));
        }
        TopicChange::Removed(topic) => remove_unassigned(parts, image, topic, None).await,
    }
}

/// Opens or updates this shard's replicas of a topic to match the image. `before` is the topic as the shard
/// last applied it.
async fn reconcile_replicas(
    parts: ShardParts<'_>,
    image: &MetadataImage,
    before: Option<&Topic>,
    topic: &Topic,
) {
    let same_config = before.filter(|before| {
        Arc::ptr_eq(&before.config, &topic.config) && Arc::ptr_eq(&before.overrides, &topic.overrides)
    });
    for partition in &topic.partitions {
        reactor::yield_if_needed().await;
        reconcile_replica(parts, image, same_config, topic, partition);
    }
}

/// Does the work of [`reconcile_replicas`] for one partition. `same_config` is the topic as the shard last applied it,
/// if its configuration has not changed since.
fn reconcile_replica(
    parts: ShardParts<'_>,
    image: &MetadataImage,
    same_config: Option<&Topic>,
    topic: &Topic,
    partition: &described::Partition,
) {
    let shard = parts.shard;
    let Some(replica) = shard.held_replica(image, partition) else { return };
    let role = if partition.leader == Some(replica.log) { Role::Leader } else { Role::Follower };
    let leadership = Leadership { role, epoch: partition.leader_epoch };
    let id = PartitionId { topic: topic.id, index: partition.index };
    if let Some(existing) = shard.partition_if_open(id) {
        assert!(existing.log.id() == replica.log, "the previous replica must have been removed");
        if same_config.is_some_and(|before| before.partition(partition.index) == Some(partition)) {
            return;
        }
        // Change the leadership before the configuration. Otherwise a produce that is still waiting in
        // the previous leader epoch could be acknowledged merely because there are now fewer replicas.
        let skips_epoch_bump = is_injected(InjectedBug::AcceptsAfterElectionResponse)
            && partition.leader.is_none()
            && existing.leadership().role == Role::Follower;
        if !skips_epoch_bump && existing.set_leadership(leadership) {
            parts.stop_coordinator(topic, partition.index);
        }
        existing.set_config(topic.config.clone(), layout::log_config(topic, partition));
    } else if !stays_closed(shard, topic, partition) {
        let forgets_epoch_bump = is_injected(InjectedBug::EpochBumpForgotten) && partition.leader.is_none();
        let epoch = storage::types::LeaderEpoch(leadership.epoch.0 - i32::from(forgets_epoch_bump));
        open_replica(shard, topic, partition, replica, Leadership { epoch, ..leadership });
    }
    if topic.config.remote_storage {
        shard.partition_if_open(id).inspect(|existing| existing.update_remote_pointer(image));
    }
    if let Some(replica_manager) = parts.replica_manager
        && let Some(existing) = shard.partition_if_open(id)
    {
        replica_manager.update_replica(&existing, image, topic, partition);
    }
}

/// Returns whether the shard's replica of a partition is left for the first request to open.
fn stays_closed(shard: &Shard, topic: &Topic, partition: &described::Partition) -> bool {
    shard.partition_count() >= limits::EAGER_REPLICAS_MAX.count()
        && can_open_on_demand(topic, partition)
        && shard.store.is_unused(partition.replicas[0].log)
}

fn open_sole_replica(shard: &Shard, topic: &Topic, partition: &described::Partition) {
    let leadership = Leadership { role: Role::Leader, epoch: partition.leader_epoch };
    open_replica(shard, topic, partition, &partition.replicas[0], leadership);
}

fn open_replica(
    shard: &Shard,
    topic: &Topic,
    partition: &described::Partition,
    replica: &Replica,
    leadership: Leadership,
) {
    let id = PartitionId { topic: topic.id, index: partition.index };
    match shard.store.create_log(layout::log_spec(topic, partition, replica.log)) {
        // Nothing else may use the log before the restore has filled it.
        Ok(_) if topic.config.is_restoring() => {}
        Ok(log) => shard.insert(Rc::new(Partition::new(
            id,
            shard.store.clone(),
            log,
            topic.config.clone(),
            leadership,
        ))),
        // The shard has no disk.
        Err(StorageError::Gone) => {}
        Err(error) => {
            if shard.log_limiter.allows() {
                error!(topic = %topic.name, partition = id.index, %error, "failed to create the partition log");
            }
        }
    }
}

/// Removes the replicas that are no longer assigned to this shard, and deletes the logs that the topic no
/// longer references.
async fn remove_unassigned(
    parts: ShardParts<'_>,
    image: &MetadataImage,
    before: &Topic,
    after: Option<&Topic>,
) {
    let (shard, mut retired) = (parts.shard, Vec::new());
    let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
    for partition in &before.partitions {
        budget.step().await;
        let current = after.and_then(|after| after.partition(partition.index));
        let local_log = |partition| Some(shard.held_replica(image, partition)?.log);
        if local_log(partition).is_some_and(|log| current.and_then(local_log) != Some(log)) {
            parts.stop_coordinator(before, partition.index);
            let id = PartitionId { topic: before.id, index: partition.index };
            // If the replica was never opened, a request may already have opened its successor.
            if let Some(open) =
                shard.partition_if_open(id).filter(|open| Some(open.log.id()) == local_log(partition))
            {
                if after.is_none() {
                    shard.count_discards(Reason::Deleted, id.topic, records_lost_by_deletion(shard, &open));
                }
                shard.remove(id);
            }
            parts
                .replica_manager
                .zip(local_log(partition))
                .inspect(|(replica_manager, log)| replica_manager.remove_replica(*log));
        }
        // The metadata does not record where a lost replica's log is, so offer every removed log to the
        // store, which knows the ones it has.
        let removed = partition
            .logs()
            .filter(|log| current.is_none_or(|current| current.logs().all(|live| live != *log)));
        retired.extend(removed.filter_map(|log| shard.store.detach_log(log)));
        reactor::yield_if_needed().await;
    }
    remove_in_background(retired);
}

/// Deletes the files of logs without making image updates wait. The next start removes any that remain at shutdown.
pub(super) fn remove_in_background(retired: Vec<DetachedLog>) {
    if !retired.is_empty() {
        reactor::spawn(Priority::Background, "deletion", remove_files(retired)).detach();
    }
}

/// Returns the records that a replica counts as discarded if its topic, which is still in the shard's image, is deleted.
pub(super) fn records_lost_by_deletion(shard: &Shard, partition: &Partition) -> u64 {
    let records = (partition.high_watermark() - partition.log_start_offset()).max(0) as u64;
    // The host of an AMQP queue counts its messages, without the acknowledged ones.
    let is_queue = shard.image().messaging().owner_of_topic(&partition.id.topic).is_some();
    if partition.leadership().role == Role::Leader && !is_queue { records } else { 0 }
}

async fn remove_files(retired: Vec<DetachedLog>) {
    match DetachedLog::remove_files(retired).await {
        Ok(()) | Err(StorageError::Gone) => {}
        Err(error) => {
            error!(%error, "failed to remove the files of deleted partitions; they remain until the next start");
        }
    }
}

/// Starts the coordinator of each partition that this shard leads, if `topic` is one of the
/// coordinators' topics. `topics` is the current image if the partitions' logs may contain earlier records,
/// and `None` for a new topic.
fn start_coordinators(
    parts: ShardParts<'_>,
    image: &MetadataImage,
    topic: &Topic,
    topics: Option<&Arc<MetadataImage>>,
) {
    if !has_coordinator(&topic.name) {
        return;
    }
    let local =
        topic.partitions.iter().filter(|partition| image.replica_at(partition, parts.shard.index).is_some());
    let local = local.filter_map(|partition| {
        parts.shard.partition(PartitionId { topic: topic.id, index: partition.index })
    });
    for partition in local.filter(|partition| partition.leadership().role == Role::Leader) {
        match topic.name.as_str() {
            OFFSETS_TOPIC => parts.groups.start(&partition, topics.cloned()),
            TRANSACTIONS_TOPIC => parts.transactions.start(&partition, image.version()),
            SHARE_TOPIC => parts.share_coordinators.start(&partition, image.version()),
            // The MQTT coordinators follow the metadata themselves.
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use broker_config::ids::ShardId;
    use futures_util::FutureExt as _;
    use storage::types::{LeaderEpoch, LogId};
    use wire::kafka::{ErrorCode, Uuid};

    use super::*;
    use broker_coordinator::GroupPolicy;
    use broker_coordinator::runtimes::Shared;
    use broker_coordinator::test_support::{image, shard_with};
    use broker_metadata::records::{PartitionRecord, Record};

    const ID: PartitionId = PartitionId { topic: Uuid([1; 16]), index: 0 };

    /// Applies an image in which the partition has the given `(node, log ID)` replicas, with the first as
    /// leader.
    async fn apply_replicas(parts: ShardParts<'_>, logs: &[(i32, u64)], leader_epoch: i32) {
        let state = PartitionRecord { leader_epoch, ..PartitionRecord::new(logs.iter().copied(), 0) };
        let applied = parts
            .shard
            .image()
            .apply(&[Record::Partition { topic: ID.topic.0, index: 0, state: Box::new(state) }])
            .unwrap();
        let image = Arc::new(applied.image);
        for change in &applied.changes {
            apply(parts, &image, change).await;
        }
        parts.shard.set_image(image);
    }

    #[test]
    fn replica_opened_during_an_image_update_reflects_that_update() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        let run = move || async move {
            let partitions = [0, 1].map(|index| {
                let state = Box::new(PartitionRecord::new([(1, index as u64 + 1)], 0));
                Record::Partition { topic: ID.topic.0, index, state }
            });
            let image = image(&[("orders", 1)]).apply(&partitions).unwrap().image;
            let shard = shard_with(&path, Arc::new(image)).await;
            shard.open_on_demand_with(open_sole_replica);
            let begin = |record| shard.begin_change(&shard.image().apply(&[record]).unwrap().changes[0]);
            assert_eq!(shard.query_partition(ID, Partition::high_watermark), Some(0));
            assert!(shard.partition_count() == 0 && shard.store.log_ids().is_empty());

            let (name, value) = ("retention.ms".to_owned(), Some("7".to_owned()));
            begin(Record::TopicConfig { topic: ID.topic.0, name, value });
            assert_eq!(shard.partition(ID).unwrap().log.config().retention_ms, Some(7));
            assert!(shard.query_partition(ID, |_| ()).is_some() && shard.partition_count() == 1);

            begin(Record::RemoveTopic { topic: ID.topic.0 });
            assert!(shard.partition(PartitionId { index: 1, ..ID }).is_none());
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn new_slots_leave_replicas_where_they_are_until_their_gates_open() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        let run = move || async move {
            let mut records = vec![Record::Node { node: 1, rack: None, endpoints: Vec::new() }];
            records.push(Record::Shards { node: 1, count: 3 });
            records.extend([0, 1].map(|index| {
                let state = Box::new(PartitionRecord::new([(1, index as u64 + 1)], index as u64));
                Record::Partition { topic: ID.topic.0, index, state }
            }));
            let shard =
                shard_with(&path, Arc::new(image(&[("orders", 1)]).apply(&records).unwrap().image)).await;
            shard.open_on_demand_with(open_sole_replica);
            let set_slot = |index, slot| {
                let applied =
                    shard.image().apply(&[Record::Slot { topic: ID.topic.0, index, node: 1, slot }]).unwrap();
                shard.begin_change(&applied.changes[0]);
                shard.set_image(Arc::new(applied.image));
            };
            let (leaving, arriving) = (ID, PartitionId { index: 1, ..ID });
            for (index, slot) in [(0, 1), (1, 3), (0, 2)] {
                set_slot(index, slot);
            }
            assert!(shard.partition(leaving).is_some() && !shard.is_moving(LogId(1)));
            assert!(shard.partition(arriving).is_none() && shard.is_moving(LogId(2)));
            let displaced =
                [(1, 0, 2), (2, 1, 0)].map(|(log, at, to)| (LogId(log), ShardId(at), ShardId(to)));
            assert_eq!(shard.displaced_replicas(), displaced);

            // One move is undone. The other is handed to a shard whose slot this shard does not know yet.
            let stamp = shard.move_stamp();
            set_slot(0, 3);
            shard.close_gate(LogId(2), ShardId(1));
            assert!(shard.pass_gate(arriving).now_or_never().is_none());
            shard.open_gate(LogId(2), ShardId(2));
            assert_eq!(shard.owner_after_move(leaving, stamp).await, None);
            assert_eq!(shard.owner_after_move(arriving, stamp).await, Some(ShardId(2)));
            set_slot(1, 5);
            assert!(shard.displaced_replicas().is_empty() && !shard.may_have_moved(shard.move_stamp()));

            // A handover also waits for the passes that an abandoned one has left behind.
            let pass = shard.gate_pass();
            assert!(shard.wait_for_passes().now_or_never().is_none());
            let mut waiting = std::pin::pin!(shard.wait_for_passes());
            assert!(waiting.as_mut().now_or_never().is_none());
            let _later = shard.gate_pass();
            drop(pass);
            assert!(waiting.now_or_never().is_some());
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn coordinator_follows_replica_role_changes_and_removal() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        let run = move || async move {
            let shard = Rc::new(shard_with(&path, image(&[(OFFSETS_TOPIC, 1)])).await);
            let config = broker_config::BrokerConfig::new((**shard.image().settings()).clone()).unwrap();
            let groups = GroupRuntimes::new(Shared::new(GroupPolicy::default(), 1 << 20, None));
            groups.on_listening();
            let transactions = &TransactionRuntimes::new(Rc::clone(&shard), &config.transaction);
            let parts = ShardParts {
                transactions,
                share_coordinators: &ShareRuntimes::new(Rc::clone(&shard), Rc::default()),
                replica_manager: None,
                shard: &shard,
                groups: &groups,
            };
            let leadership = |role, epoch| Leadership { role, epoch: LeaderEpoch(epoch) };

            apply_replicas(parts, &[(1, 1)], 0).await;
            let (partition, first) = (shard.partition(ID).unwrap(), groups.get(0).unwrap());
            apply_replicas(parts, &[(1, 1), (2, 2)], 0).await;
            assert!(partition.log.is_replicated() && Rc::ptr_eq(&first, &groups.get(0).unwrap()));

            apply_replicas(parts, &[(2, 2), (1, 1)], 1).await;
            assert_eq!(partition.leadership(), leadership(Role::Follower, 1));
            assert!(
                groups.get(0).is_none()
                    && first.with_coordinator(|_, _| ()) == Err(ErrorCode::NotCoordinator)
            );

            apply_replicas(parts, &[(1, 1), (2, 2)], 2).await;
            assert_eq!(partition.leadership(), leadership(Role::Leader, 2));
            assert!(!Rc::ptr_eq(&first, &groups.get(0).unwrap()));

            // The node's replica is replaced by a new, empty log.
            apply_replicas(parts, &[(2, 2), (1, 3)], 3).await;
            assert!(
                partition.leadership().role == Role::Removed
                    && partition.log.is_gone()
                    && groups.get(0).is_none()
            );
            assert_eq!(shard.partition(ID).unwrap().log.id(), LogId(3));

            apply_replicas(parts, &[(2, 2)], 3).await;
            assert!(shard.partition(ID).is_none() && shard.store.log_ids().is_empty());
        };
        reactor::Builder::new("test").run(run).unwrap();
    }
}
