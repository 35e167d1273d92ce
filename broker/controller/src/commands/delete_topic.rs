//! Deletes a topic (`DeleteTopics`).

use std::hash::Hash;

use broker_metadata::records::Record;
use broker_metadata::view::{Access, Operation, TopicRef};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::messaging::topics as queue_topics;
use super::views;
use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult};

/// The topic to delete.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum DeleteTopic {
    /// Identifies the topic by name.
    Name(Str),
    /// Identifies the topic by id.
    Id(Uuid),
}

/// A topic that was deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedTopic {
    /// The topic id.
    pub id: Uuid,
    /// The topic name.
    pub name: Str,
}

impl Command for DeleteTopic {
    type Response = DeletedTopic;

    fn key(&self) -> impl Hash + Eq {
        self
    }

    fn duplicate_error(&self) -> Option<CommandError> {
        let message =
            if matches!(self, Self::Name(_)) { "Duplicate topic name." } else { "Duplicate topic ID." };
        Some(CommandError::new(ErrorCode::InvalidRequest, message))
    }

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<DeletedTopic> {
        if !context.config.log.delete_topics {
            return Err(CommandError::new(ErrorCode::TopicDeletionDisabled, "Topic deletion is disabled."));
        }
        let topic_ref = match self {
            Self::Name(name) => TopicRef::Name(name),
            Self::Id(id) => TopicRef::Id(*id),
        };
        // Kafka also accepts the Delete permission on the cluster, although its documentation does not say
        // so.
        let cluster_permission = context.view().unaudited().authorize_cluster(Access::Delete);
        let view = if cluster_permission.is_ok() { context.image.operator_view() } else { context.view() };
        if let Self::Name(_) = self {
            // A client that may describe the topic learns that it does not exist, even without permission to
            // delete it.
            view.find(topic_ref, Operation::Describe)?;
        }
        let topic = view.find(topic_ref, Operation::Delete)?;
        views::check_deletion(context, topic)?;
        super::messaging::rules::check_unused(context.image, topic)?;
        queue_topics::check_unowned(
            context.image,
            topic,
            ErrorCode::PolicyViolation,
            "Delete that instead.",
        )?;
        context.mutated_partitions = topic.partitions.len();
        let readers = context.image.messaging().queues_of_topic(&topic.id);
        let mut records: Vec<_> = readers.flat_map(|queue| queue_topics::removal_records(queue)).collect();
        records.push(Record::RemoveTopic { topic: topic.id.0 });
        Ok(Decision { records, response: DeletedTopic { id: topic.id, name: topic.name.clone() } })
    }
}
