//! Adds partitions to a topic (`CreatePartitions`).

use std::hash::Hash;

use wire::kafka::{ErrorCode, Str};

use super::new_partitions::{Replicas, check_limits, manual, partition_records, partitions_bounded, spread};
use crate::control::command::{Command, Decided, Decision, Mode, Refusal, Rules};
use crate::metadata::image::MetadataImage;
use crate::metadata::view::{Operation, TopicRef};

/// More partitions for a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreatePartitions {
    /// The topic.
    pub topic: Str,
    /// How many it shall have.
    pub count: i32,
    /// The brokers of each new partition, the leader first; `None` lets the controller choose.
    pub assignments: Option<Vec<Vec<i32>>>,
}

impl Command for CreatePartitions {
    type Answer = ();

    fn key(&self) -> impl Hash + Eq {
        &self.topic
    }

    fn repeated(&self) -> Option<Refusal> {
        Some(Refusal::new(ErrorCode::InvalidRequest, "Duplicate topic name."))
    }

    fn work(&self, _: &MetadataImage, _: Mode) -> u64 {
        partitions_bounded(self.count)
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<()> {
        let image = rules.image;
        let topic = rules.view().find(TopicRef::Name(&self.topic), Operation::Grow)?;
        let (name, has) = (topic.name.as_str(), topic.partitions.len());
        let invalid = |text| Err(Refusal::new(ErrorCode::InvalidPartitions, text));
        let wanted = usize::try_from(self.count).unwrap_or(0);
        if wanted == has {
            return invalid(format!("Topic already has {has} partition(s)."));
        }
        if wanted < has {
            let count = self.count;
            return invalid(format!(
                "The topic {name} currently has {has} partition(s); {count} would not be an increase."
            ));
        }
        let added = wanted - has;
        check_limits(rules, name, (has, added))?;
        let factor = topic.partitions.first().map_or(1, |first| first.target().len());
        let replicas = match &self.assignments {
            Some(assignments) if assignments.len() != added => {
                let text = format!(
                    "Attempted to add {added} additional partition(s), but only {} assignment(s) were specified.",
                    assignments.len()
                );
                return Err(Refusal::new(ErrorCode::InvalidReplicaAssignment, text));
            }
            Some(assignments) => {
                let checked = assignments.iter().map(|nodes| manual(image, nodes, Some(factor)));
                checked.collect::<Result<Replicas, _>>()?
            }
            None if factor > image.staying().count() => {
                let text = format!("There are fewer than {factor} nodes for the replicas of new partitions.");
                return Err(Refusal::new(ErrorCode::InvalidReplicationFactor, text));
            }
            None => spread(image, added, factor),
        };
        rules.partitions_left -= added;
        let records = partition_records(image, topic.id, Some(topic), replicas).collect();
        Ok(Decision { records, answer: () })
    }
}
