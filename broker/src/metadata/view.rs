//! The one look-up: a topic as this client may see it. Handlers and commands get at topics in no other way (the tidy test holds that),
//! so what [`View::may`] refuses is refused in every request.
//!
//! Until there are ACLs everybody may do everything but what [`internal_topic`] forbids to all. What the broker itself writes does not
//! come by here.

use std::sync::Arc;

use wire::kafka::{ErrorCode, Uuid};

use super::image::{MetadataImage, Topic};
use super::internal_topic;
use super::partition::Partition;
use crate::session::Session;

/// What a client wants to do with a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Know that it is there, with its partitions and the positions of groups in it.
    Describe,
    /// Look at its settings.
    DescribeConfigs,
    /// Look at records or offsets, or keep a position in it.
    Read,
    /// Append records.
    Write,
    /// Delete records.
    Trim,
    /// Make the topic by a request.
    Create,
    /// Make the topic by naming it.
    CreateOnUse,
    /// Add partitions.
    Grow,
    /// Change settings.
    Configure,
    /// Delete the topic.
    Delete,
}

/// A topic as a client names it.
#[derive(Debug, Clone, Copy, Hash)]
pub enum TopicRef<'a> {
    /// By name.
    Name(&'a str),
    /// By id.
    Id(Uuid),
}

/// A partition as a client names it, and what it wants to do there.
#[derive(Debug, Clone, Copy)]
pub struct AskedPartition<'a> {
    /// The topic.
    pub topic: TopicRef<'a>,
    /// The index in the topic.
    pub index: i32,
    /// What for.
    pub operation: Operation,
}

/// Why a client does not get at a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Denied {
    /// What client libraries decide by.
    pub code: ErrorCode,
    /// Kafka's sentence, where it has one.
    pub message: &'static str,
}

impl Denied {
    const UNKNOWN: Denied = Denied {
        code: ErrorCode::UnknownTopicOrPartition,
        message: "This server does not host this topic-partition.",
    };
    const UNKNOWN_ID: Denied =
        Denied { code: ErrorCode::UnknownTopicId, message: "This server does not host this topic ID." };
}

/// An image as one client may see it.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    image: &'a MetadataImage,
    #[expect(dead_code, reason = "everybody has the same rights until there are ACLs")]
    session: &'a Session,
}

impl MetadataImage {
    /// See [`View`].
    pub fn seen_by<'a>(&'a self, session: &'a Session) -> View<'a> {
        View { image: self, session }
    }
}

impl<'a> View<'a> {
    /// Whether the client may do this with a topic of this name, be there one or not.
    pub fn may(self, name: &str, operation: Operation) -> Result<(), Denied> {
        internal_topic::check(name, operation)
            .map_err(|message| Denied { code: ErrorCode::InvalidTopicException, message })
    }

    /// A topic with which the client wants to do something.
    pub fn find(self, topic: TopicRef<'_>, operation: Operation) -> Result<&'a Arc<Topic>, Denied> {
        let topic = self.named(topic)?;
        self.may(&topic.name, operation).map(|()| topic)
    }

    /// The same for one of its partitions.
    pub fn find_partition(
        self,
        asked: AskedPartition<'_>,
    ) -> Result<(&'a Arc<Topic>, &'a Partition), Denied> {
        let topic = self.named(asked.topic)?;
        let partition = topic.partition(asked.index).ok_or(Denied::UNKNOWN)?;
        self.may(&topic.name, asked.operation).map(|()| (topic, partition))
    }

    /// The topics that the client may know of, by name, from this one on.
    pub fn all_from(self, name: &str) -> impl Iterator<Item = &'a Arc<Topic>> + use<'a> {
        self.image.topics_from(name).filter(move |topic| self.may(&topic.name, Operation::Describe).is_ok())
    }

    /// Whether there is no topic of this name and the client may make one so.
    pub fn may_make(self, name: &str, operation: Operation) -> bool {
        self.image.topic(name).is_none() && self.may(name, operation).is_ok()
    }

    fn named(self, topic: TopicRef<'_>) -> Result<&'a Arc<Topic>, Denied> {
        match topic {
            TopicRef::Id(id) => self.image.topic_by_id(&id).ok_or(Denied::UNKNOWN_ID),
            TopicRef::Name(name) => self.image.topic(name).ok_or(Denied::UNKNOWN),
        }
    }
}
