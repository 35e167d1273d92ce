//! The controller's rules for memory topics.
//!
//! A memory partition always has one replica. Its offsets derive from its leader epoch, so the epoch must be bumped
//! before the partition is opened again, and before it runs out of offsets.

use broker_config::topic_config::{self, Overrides};
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition::Partition;
use broker_metadata::reassignment::PartitionChanges;
use broker_metadata::topic_name;
use storage::types::{LeaderEpoch, LogId};
use wire::kafka::ErrorCode;

use super::create_topic::CreateTopic;
use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult};

const ONE_REPLICA: &str = "A topic with durability=memory must have a replication factor of 1.";

/// Gives a memory partition further offsets by bumping its leader epoch. The partition keeps its records.
#[derive(Debug, Clone, Copy)]
pub struct ReserveOffsets {
    /// The partition's log.
    pub log: LogId,
    /// The leader epoch whose offsets are running out. The command has no effect in any other epoch.
    pub epoch: LeaderEpoch,
}

impl Command for ReserveOffsets {
    type Response = ();

    const IS_CLIENT_REQUEST: bool = false;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let mut changes = PartitionChanges::new(context.image);
        if let Some((topic, partition)) = context.image.partition_of(self.log)
            && partition.leader_epoch == self.epoch
        {
            changes.update(topic.id, partition, partition.in_next_epoch(changes.version()));
        }
        Ok(Decision { records: changes.records, response: () })
    }
}

/// Returns whether a request creates a memory topic. The last value of a setting counts.
pub(super) fn is_requested(topic: &CreateTopic) -> bool {
    let durability = topic.configs.iter().rfind(|(name, _)| name.as_str() == topic_config::DURABILITY);
    durability.is_some_and(|(name, value)| topic_config::selects_memory(name, value.as_deref()))
}

/// Validates the name and the replicas of a new memory topic.
pub(super) fn check_new(topic: &CreateTopic) -> Result<(), CommandError> {
    if topic_name::is_internal(&topic.name) {
        return Err(CommandError::new(
            ErrorCode::InvalidConfig,
            "An internal topic cannot have durability=memory.",
        ));
    }
    if topic.replication_factor > 1 || topic.assignments.iter().any(|assignment| assignment.brokers.len() > 1)
    {
        return Err(CommandError::new(ErrorCode::InvalidReplicationFactor, ONE_REPLICA));
    }
    Ok(())
}

/// Rejects new overrides that would change a topic to or from `durability=memory`.
pub(super) fn check_change(topic: &Topic, updated: &Overrides) -> Result<(), CommandError> {
    if topic.config.is_in_memory() == topic_config::is_in_memory(updated) {
        return Ok(());
    }
    let text = "A topic cannot change to or from durability=memory. Create a new topic instead.";
    Err(CommandError::new(ErrorCode::InvalidConfig, text))
}

/// Validates the reassignment that a client has requested for a memory partition.
pub(super) fn check_reassignment(image: &MetadataImage, partition: &Partition) -> Result<(), CommandError> {
    let text = match partition.target_nodes()[..] {
        [node] if image.is_live(node) || partition.replica_on(node).is_some() => return Ok(()),
        [_] => "A partition with durability=memory can move only to a node that is up.",
        _ => ONE_REPLICA,
    };
    Err(CommandError::new(ErrorCode::InvalidReplicaAssignment, text))
}
