//! Adds partitions to a topic (`CreatePartitions`).

use std::hash::Hash;

use broker_metadata::image::MetadataImage;
use broker_metadata::session::Principal;
use broker_metadata::view::{Operation, TopicRef};
use wire::kafka::{ErrorCode, Str};

use super::messaging::topics as queue_topics;
use super::new_partitions::{
    Assignments, bounded_partition_work, check_limits, manual_assignment, partition_records,
    round_robin_assignment,
};
use super::views;
use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult, Mode};

/// Increases a topic's partition count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreatePartitions {
    /// The topic name.
    pub topic: Str,
    /// The new total number of partitions.
    pub count: i32,
    /// The brokers of each new partition, preferred leader first, or `None` to let the controller choose.
    pub assignments: Option<Vec<Vec<i32>>>,
}

impl Command for CreatePartitions {
    type Response = ();

    fn key(&self) -> impl Hash + Eq {
        &self.topic
    }

    fn duplicate_error(&self) -> Option<CommandError> {
        Some(CommandError::new(ErrorCode::InvalidRequest, "Duplicate topic name."))
    }

    fn estimated_work(&self, _: &MetadataImage, _: Mode) -> u64 {
        bounded_partition_work(self.count)
    }

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let image = context.image;
        let topic = context.view().find(TopicRef::Name(&self.topic), Operation::CreatePartitions)?;
        let (name, current) = (topic.name.as_str(), topic.partitions.len());
        let invalid = |text| Err(CommandError::new(ErrorCode::InvalidPartitions, text));
        let wanted = usize::try_from(self.count).unwrap_or(0);
        if wanted == current {
            return invalid(format!("Topic already has {current} partition(s)."));
        }
        if wanted < current {
            let count = self.count;
            return invalid(format!(
                "The topic {name} currently has {current} partition(s); {count} would not be an increase."
            ));
        }
        queue_topics::check_unowned(
            image,
            topic,
            ErrorCode::InvalidPartitions,
            "It must have one partition.",
        )?;
        if topic.config.is_mirror() && context.session.principal != Principal::Broker {
            let text = format!("The topic {name} is a mirror. Add the partitions to its source.");
            return Err(CommandError::new(ErrorCode::PolicyViolation, text));
        }
        let added = wanted - current;
        check_limits(context, name, current, added)?;
        views::check_limit(context, added * image.views_of(name).count())?;
        let factor = topic.partitions.first().map_or(1, |first| first.target_nodes().len());
        let replicas = match &self.assignments {
            Some(assignments) if assignments.len() != added => {
                let text = format!(
                    "Attempted to add {added} additional partition(s), but only {} assignment(s) were specified.",
                    assignments.len()
                );
                return Err(CommandError::new(ErrorCode::InvalidReplicaAssignment, text));
            }
            Some(assignments) => {
                let checked = assignments.iter().map(|nodes| manual_assignment(image, nodes, Some(factor)));
                checked.collect::<Result<Assignments, _>>()?
            }
            None if factor > image.assignable_nodes().count() => {
                let text = format!(
                    "Cannot assign replicas to the new partitions: fewer than {factor} nodes are available."
                );
                return Err(CommandError::new(ErrorCode::InvalidReplicationFactor, text));
            }
            None => round_robin_assignment(image, added, factor),
        };
        context.partitions_left -= added;
        context.mutated_partitions = added;
        let is_in_memory = topic.config.is_in_memory();
        let records =
            partition_records(image, topic.id, &topic.name, Some(topic), is_in_memory, replicas).collect();
        Ok(Decision { records, response: () })
    }
}
