//! Deletes a topic (`DeleteTopics`).

use std::hash::Hash;

use wire::kafka::{ErrorCode, Str, Uuid};

use crate::control::command::{Command, Decided, Decision, Refusal, Rules};
use crate::metadata::records::Record;
use crate::metadata::view::{Access, Operation, TopicRef};

/// A topic to be deleted.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum DeleteTopic {
    /// By name.
    Name(Str),
    /// By id.
    Id(Uuid),
}

/// A topic that was deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedTopic {
    /// Its id.
    pub id: Uuid,
    /// Its name.
    pub name: Str,
}

impl Command for DeleteTopic {
    type Answer = DeletedTopic;

    fn key(&self) -> impl Hash + Eq {
        self
    }

    fn repeated(&self) -> Option<Refusal> {
        let sentence =
            if matches!(self, Self::Name(_)) { "Duplicate topic name." } else { "Duplicate topic ID." };
        Some(Refusal::new(ErrorCode::InvalidRequest, sentence))
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<DeletedTopic> {
        if !rules.config.log.delete_topics {
            return Err(Refusal::new(ErrorCode::TopicDeletionDisabled, "Topic deletion is disabled."));
        }
        let named = match self {
            Self::Name(name) => TopicRef::Name(name),
            Self::Id(id) => TopicRef::Id(*id),
        };
        // As in Kafka, though its documentation does not name this right.
        let of_all = rules.view().quietly().may_cluster(Access::Delete);
        let view = if of_all.is_ok() { rules.image.seen_by_operator() } else { rules.view() };
        if let Self::Name(_) = self {
            // Who may know that there is none is told so.
            view.find(named, Operation::Describe)?;
        }
        let topic = view.find(named, Operation::Delete)?;
        let records = vec![Record::RemoveTopic { topic: topic.id.0 }];
        Ok(Decision { records, answer: DeletedTopic { id: topic.id, name: topic.name.clone() } })
    }
}
