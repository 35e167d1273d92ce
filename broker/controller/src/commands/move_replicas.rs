//! Commits new slots for replicas that move between the shards of one disk.
//!
//! The leader epoch does not change. The replica's node hands the replica over when its shards apply the image.

use std::collections::{BTreeMap, BTreeSet};

use broker_config::ids::{ShardId, ShardSlot};
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition::{Partition, Replica};
use broker_metadata::records::Record;
use storage::types::{LeaderEpoch, LogId};

use crate::command::{Command, CommandContext, Decision, DecisionResult};

/// Gives replicas higher slots on other shards. The accepted changes form one batch of records.
///
/// The replicas of a topic that move to the same shard get the same slot, so they stay together if the number of cores
/// changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveReplicas(pub Vec<SlotChange>);

/// The move of one replica, with the state in which it was prepared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotChange {
    /// The log that identifies the replica.
    pub log: LogId,
    /// The slot that the replica must have.
    pub from: ShardSlot,
    /// The leader epoch that the partition must have. `None` returns a replica to the shard that still holds it, which
    /// is allowed in any epoch, during a reassignment or a backup, and on an offline disk.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The target shard.
    pub to: ShardId,
}

/// The reason why a replica cannot get a slot on a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SlotError {
    /// No replica has the log.
    #[error("the replica no longer exists")]
    NoReplica,
    /// The replica has another slot than [`SlotChange::from`].
    #[error("the replica has moved in the meantime")]
    SlotChanged,
    /// The partition has another epoch than [`SlotChange::leader_epoch`].
    #[error("the partition's leader has changed in the meantime")]
    EpochChanged,
    /// An earlier change of the command names the same replica.
    #[error("the replica is listed twice")]
    Duplicate,
    /// The topic is internal.
    #[error("the partitions of internal topics cannot move")]
    InternalTopic,
    /// The topic has `durability=memory`.
    #[error("the partitions of memory topics cannot move")]
    MemoryTopic,
    /// Each shard of the node is a broker, so clients would see the move as a change of leader.
    #[error("partitions cannot move on a node with listen=direct, where each shard is a broker")]
    DirectListeners,
    /// The target is not a shard of the node.
    #[error("shard {shard} does not exist; the node has shards 0 to {}", .shards.saturating_sub(1))]
    NoSuchShard {
        /// The target.
        shard: ShardId,
        /// The node's number of shards.
        shards: u32,
    },
    /// The replica is on the target.
    #[error("the replica is already on shard {0}")]
    SameShard(ShardId),
    /// The target belongs to another disk.
    #[error("shard {shard} does not belong to disk {disk}, which stores the replica")]
    OtherDisk {
        /// The target.
        shard: ShardId,
        /// The replica's disk.
        disk: u32,
    },
    /// The replica's disk is offline.
    #[error("the replica's disk is offline")]
    DiskOffline,
    /// The partition has an ongoing reassignment.
    #[error("the partition is being reassigned")]
    Reassigning,
    /// A cluster backup is reading the logs on their current shards.
    #[error("a backup is running")]
    BackupRunning,
}

/// Checks whether the metadata allows the replica with this log to move to shard `to` of its node.
pub fn check_move(image: &MetadataImage, log: LogId, to: ShardId) -> Result<(), SlotError> {
    let (topic, partition, replica) = find(image, log)?;
    check_target(image, topic, replica, to)?;
    check_state(image, partition, replica)
}

impl Command for MoveReplicas {
    /// The new slot of each replica, in the order of the changes.
    type Response = Vec<Result<ShardSlot, SlotError>>;

    const HAS_NAMESPACE_QUOTAS: bool = false;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<Self::Response> {
        let image = context.image;
        let (mut seen, mut highest) = (BTreeSet::new(), BTreeMap::new());
        let check = |change: &SlotChange| {
            let (topic, partition, replica) = find(image, change.log)?;
            if !seen.insert(change.log) {
                return Err(SlotError::Duplicate);
            }
            if replica.slot != change.from {
                return Err(SlotError::SlotChanged);
            }
            check_target(image, topic, replica, change.to)?;
            match change.leader_epoch {
                Some(epoch) if epoch != partition.leader_epoch => return Err(SlotError::EpochChanged),
                Some(_) => check_state(image, partition, replica)?,
                None => {}
            }
            let group = (topic.id, replica.node, change.to);
            let slot = highest.entry(group).or_insert(replica.slot);
            *slot = replica.slot.max(*slot);
            Ok((group, partition.index))
        };
        let checked: Vec<_> = self.0.iter().map(check).collect();
        let mut records = Vec::new();
        let response = checked.into_iter().map(|checked| {
            let (group @ (topic, node, to), index) = checked?;
            let shards = image.node(node).map_or(1, |node| node.shards);
            let slot = ShardSlot(highest[&group].0 + 1).next_on(to, shards);
            records.push(Record::Slot { topic: topic.0, index, node: node.0, slot: slot.0 });
            Ok(slot)
        });
        let response = response.collect();
        Ok(Decision { records, response })
    }
}

fn find(image: &MetadataImage, log: LogId) -> Result<(&Topic, &Partition, &Replica), SlotError> {
    let (topic, partition) = image.partition_of(log).ok_or(SlotError::NoReplica)?;
    let replica = partition.replicas.iter().find(|replica| replica.log == log).ok_or(SlotError::NoReplica)?;
    Ok((topic, partition, replica))
}

fn check_target(
    image: &MetadataImage,
    topic: &Topic,
    replica: &Replica,
    to: ShardId,
) -> Result<(), SlotError> {
    let (shards, disks) =
        (image.node(replica.node).map_or(1, |node| node.shards), image.disks_of(replica.node));
    let disk = disks.disk_of(replica.slot);
    Err(if topic.internal {
        SlotError::InternalTopic
    } else if topic.config.is_in_memory() {
        SlotError::MemoryTopic
    } else if image.broker_ids(replica.node).is_per_shard() {
        SlotError::DirectListeners
    } else if to.0 >= shards {
        SlotError::NoSuchShard { shard: to, shards }
    } else if to == image.shard_of(replica) {
        SlotError::SameShard(to)
    } else if to.0 % disks.count != disk {
        SlotError::OtherDisk { shard: to, disk }
    } else {
        return Ok(());
    })
}

fn check_state(image: &MetadataImage, partition: &Partition, replica: &Replica) -> Result<(), SlotError> {
    if !image.is_disk_online(replica) {
        return Err(SlotError::DiskOffline);
    }
    if image.backups().running.is_some() {
        return Err(SlotError::BackupRunning);
    }
    partition.reassignment.as_ref().map_or(Ok(()), |_| Err(SlotError::Reassigning))
}
