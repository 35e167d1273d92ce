//! Reassigns partitions and elects leaders (`AlterPartitionReassignments`, `ElectLeaders`).
//! [`PartitionChanges`] carries out the steps.

use std::collections::BTreeSet;

use broker_metadata::image::MetadataImage;
use broker_metadata::partition::Partition;
use broker_metadata::reassignment::PartitionChanges;
use broker_metadata::records::Record;
use broker_metadata::view::{Operation, PartitionAccess, TopicRef};
use tracing::warn;
use wire::kafka::{ErrorCode, Uuid};

use super::new_partitions::manual_assignment;
use super::wanted_replicas;
use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult, Mode, Outcomes};

/// Actions by topic id and partition index. They form one batch of records, so each topic is copied only
/// once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReassignPartitions(pub Vec<(Uuid, i32, PartitionAction)>);

/// The requested change to one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PartitionAction {
    /// Reassigns the partition to these brokers.
    Reassign(Vec<i32>),
    /// Cancels the reassignment and returns to the original nodes.
    Cancel,
    /// Makes the preferred replica the leader.
    ElectPreferred,
    /// Elects the best live replica, even if it lacks records. Clean elections that started at or before this
    /// image version count as overdue.
    ElectUnclean(u64),
}

impl Command for ReassignPartitions {
    type Response = Outcomes<()>;

    fn estimated_work(&self, _: &MetadataImage, _: Mode) -> u64 {
        self.0.len() as u64
    }

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<Outcomes<()>> {
        let (mut changes, mut seen, view) =
            (PartitionChanges::new(context.image), BTreeSet::new(), context.image.operator_view());
        let mut forced = Vec::new();
        let mut lowered = BTreeSet::new();
        let decide_one = |(topic, index, action): &(Uuid, i32, PartitionAction)| {
            let access = PartitionAccess {
                topic: TopicRef::Id(*topic),
                index: *index,
                operation: Operation::Describe,
            };
            let (found_topic, partition) = view.find_partition(access)?;
            if !seen.insert((topic.0, *index)) {
                return Err(CommandError::new(ErrorCode::InvalidRequest, "Duplicate partition."));
            }
            let after = apply_action(&changes, partition, action)?;
            if found_topic.config.is_in_memory() {
                super::memory_topics::check_reassignment(changes.image, &after)?;
            }
            forced.extend(
                (matches!(action, PartitionAction::ElectUnclean(_)) && after != *partition)
                    .then_some((&found_topic.name, *index)),
            );
            if matches!(action, PartitionAction::Reassign(_))
                && wanted_replicas::is_overridden(found_topic, partition, &after)
                && lowered.insert(topic.0)
            {
                changes.records.push(Record::WantedReplicas { topic: topic.0, count: 0 });
            }
            changes.update(*topic, partition, after);
            Ok(())
        };
        let response = self.0.iter().map(decide_one).collect();
        if let Some((topic, partition)) = forced.first() {
            warn!(%topic, partition, partitions = forced.len(), "unclean leader election; records may be lost");
        }
        context.work += self.0.len() as u64;
        Ok(Decision { records: changes.records, response })
    }
}

fn apply_action(
    changes: &PartitionChanges<'_>,
    partition: &Partition,
    action: &PartitionAction,
) -> Result<Partition, CommandError> {
    let image = changes.image;
    match action {
        PartitionAction::Reassign(brokers) => {
            let nodes = manual_assignment(image, brokers, None)?.nodes;
            Ok(if nodes == partition.target_nodes() {
                partition.clone()
            } else {
                partition.reassigned_to(nodes)
            })
        }
        PartitionAction::Cancel => {
            let not_in_progress = || {
                CommandError::new(
                    ErrorCode::NoReassignmentInProgress,
                    "No partition reassignment is in progress.",
                )
            };
            let mut from = partition.reassignment.as_ref().ok_or_else(not_in_progress)?.from.clone();
            // An original node may have been removed in the meantime.
            from.retain(|node| image.node(*node).is_some());
            let current = || partition.replicas.iter().map(|replica| replica.node).collect();
            Ok(partition.reassigned_to(if from.is_empty() { current() } else { from }))
        }
        PartitionAction::ElectPreferred
            if partition
                .reassignment
                .as_ref()
                .is_some_and(|reassignment| reassignment.from != reassignment.to) =>
        {
            Err(CommandError::new(
                ErrorCode::PreferredLeaderNotAvailable,
                "The partition is being reassigned.",
            ))
        }
        PartitionAction::ElectPreferred => Ok(partition.reassigned_to(partition.target_nodes())),
        PartitionAction::ElectUnclean(overdue)
            if partition.epoch_bump_version > *overdue
                && partition.can_elect(|replica| image.is_replica_live(replica)) =>
        {
            Ok(partition.clone())
        }
        PartitionAction::ElectUnclean(_) => elect_unclean(changes, partition),
    }
}

/// Starts an unclean election. The partition is returned unchanged if it has a live leader or its entire ISR
/// is live.
pub(crate) fn elect_unclean(
    changes: &PartitionChanges<'_>,
    partition: &Partition,
) -> Result<Partition, CommandError> {
    let image = changes.image;
    // One dead member is enough, even if the live ones form a quorum: one of those may be corrupt and never
    // report.
    let all_are_live =
        partition.replicas.iter().all(|replica| !replica.in_sync || image.is_replica_live(replica));
    if image.live_leader(partition).is_some() || (all_are_live && partition.lost_replicas.is_empty()) {
        return Ok(partition.clone());
    }
    // Prefer the remaining ISR members, which are more complete than replicas that were removed from the ISR.
    partition
        .with_unclean_isr(changes.version(), |replica| replica.in_sync && image.is_replica_live(replica))
        .or_else(|| partition.with_unclean_isr(changes.version(), |replica| image.is_replica_live(replica)))
        .ok_or_else(|| {
            CommandError::new(
                ErrorCode::EligibleLeadersNotAvailable,
                "Eligible topic partition leaders are not available.",
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use broker_config::ids::NodeId;
    use broker_config::listener::ListenerId;
    use broker_config::{BrokerConfig, Settings};
    use broker_metadata::image::LocalContext;
    use broker_metadata::records::PartitionRecord;
    use broker_metadata::records::registration::NodeRegistration;
    use broker_metadata::session::Session;

    const TOPIC: Uuid = Uuid([1; 16]);
    const EPOCH_BUMP_VERSION: u64 = 2;

    /// Returns whether an unclean election is forced on a leaderless partition with three in-sync replicas.
    fn is_forced(live: &[i32], overdue: u64) -> bool {
        let config = BrokerConfig::new(Settings::default()).unwrap();
        let mut records = vec![Record::Topic { topic: TOPIC.0, name: "t".to_owned() }];
        for node in 1..=3 {
            records.push(Record::Registration(Box::new(NodeRegistration::new(NodeId(node), node as u64))));
            records.push(Record::Liveness { node, is_live: true });
        }
        let partition = |state| Record::Partition { topic: TOPIC.0, index: 0, state: Box::new(state) };
        records.push(partition(PartitionRecord::new((1..=3).zip(1..), 0)));
        let empty = MetadataImage::empty(LocalContext { node: NodeId(1), settings: config.settings.clone() })
            .unwrap();
        let image = empty.apply(&records).unwrap().image;
        let mut records = vec![partition(
            image.partitions().next().unwrap().1.with_epoch_bump(EPOCH_BUMP_VERSION).to_record(),
        )];
        records.extend(
            (1..=3).filter(|node| !live.contains(node)).map(|node| Record::Liveness { node, is_live: false }),
        );
        let (image, session) =
            (image.apply(&records).unwrap().image, Session::new(ListenerId(0), ([127, 0, 0, 1], 1).into()));
        let mut context = CommandContext::new(&image, &config, &session, Mode::Apply);
        !ReassignPartitions(vec![(TOPIC, 0, PartitionAction::ElectUnclean(overdue))])
            .decide(&mut context)
            .unwrap()
            .records
            .is_empty()
    }

    #[test]
    fn unclean_election_waits_for_clean_one_with_quorum() {
        assert!(!is_forced(&[2, 3], EPOCH_BUMP_VERSION - 1));
        assert!(is_forced(&[2, 3], EPOCH_BUMP_VERSION) && is_forced(&[3], EPOCH_BUMP_VERSION - 1));
    }
}
