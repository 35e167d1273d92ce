//! The one look-up: a topic as this client may see it. Handlers and commands get at topics in no other way (the tidy test holds that),
//! so what [`View::may`] refuses is refused in every request.
//!
//! [ACLs](super::acls) are asked first, so who may not know of a name does not learn whether it is taken; then what
//! [`internal_topic`] forbids to all. Groups, transactional ids and the cluster are asked for here too. What the broker itself writes
//! does not come by here.

use std::sync::Arc;

use wire::kafka::{ErrorCode, Uuid};

use super::acls::Rights;
use super::acls::audit::{self, Outcome};
use super::image::{MetadataImage, Topic};
use super::internal_topic;
use super::partition::Partition;
use super::records::acl::CLUSTER;
pub use super::records::acl::{Access, Resource};
use crate::config::resource::ResourceType;
use crate::session::Session;

/// What a client wants to do with a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Know that it is there, with its partitions, their offsets and the positions of groups in it.
    Describe,
    /// Look at its settings.
    DescribeConfigs,
    /// Look at records, or keep a position in it.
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

impl Operation {
    /// The right that it needs.
    fn access(self) -> Access {
        match self {
            Self::Describe => Access::Describe,
            Self::DescribeConfigs => Access::DescribeConfigs,
            Self::Read => Access::Read,
            Self::Write => Access::Write,
            Self::Trim | Self::Delete => Access::Delete,
            Self::Create | Self::CreateOnUse => Access::Create,
            Self::Grow => Access::Alter,
            Self::Configure => Access::AlterConfigs,
        }
    }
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

/// Why a client does not get at something.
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
    /// ACLs do not allow it with a topic.
    pub const TOPIC: Denied =
        Denied { code: ErrorCode::TopicAuthorizationFailed, message: "Topic authorization failed." };
    const GROUP: Denied =
        Denied { code: ErrorCode::GroupAuthorizationFailed, message: "Group authorization failed." };
    const CLUSTER: Denied =
        Denied { code: ErrorCode::ClusterAuthorizationFailed, message: "Cluster authorization failed." };
    const TRANSACTIONAL_ID: Denied = Denied {
        code: ErrorCode::TransactionalIdAuthorizationFailed,
        message: "Transactional Id authorization failed.",
    };
}

/// An image as one client may see it.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    image: &'a MetadataImage,
    /// None where no ACL counts.
    session: Option<&'a Session>,
    is_audited: bool,
}

impl MetadataImage {
    /// See [`View`].
    pub fn seen_by<'a>(&'a self, session: &'a Session) -> View<'a> {
        View { image: self, session: self.acls.are_enforced().then_some(session), is_audited: true }
    }

    /// For a request that was let in by a right on the cluster, which holds for all topics.
    pub fn seen_by_operator(&self) -> View<'_> {
        View { image: self, session: None, is_audited: false }
    }
}

impl<'a> View<'a> {
    /// The same without lines in the audit log: for what is left out of a list, and for the first of two rights of which one will do.
    #[must_use]
    pub fn quietly(self) -> Self {
        Self { is_audited: false, ..self }
    }

    /// Whether the client may do this with a topic of this name, be there one or not.
    pub fn may(self, name: &str, operation: Operation) -> Result<(), Denied> {
        self.may_name(name, operation.access())?;
        check_internal(name, operation)
    }

    /// The same of a group.
    pub fn may_group(self, id: &str, access: Access) -> Result<(), Denied> {
        self.check(access, (Resource::Group, id), Denied::GROUP)
    }

    /// The same of a transactional id.
    pub fn may_transact(self, transactional_id: &str, access: Access) -> Result<(), Denied> {
        self.check(access, (Resource::TransactionalId, transactional_id), Denied::TRANSACTIONAL_ID)
    }

    /// The same of the cluster.
    pub fn may_cluster(self, access: Access) -> Result<(), Denied> {
        self.check(access, (Resource::Cluster, CLUSTER), Denied::CLUSTER)
    }

    /// The same of what has settings. Those of brokers are the cluster's.
    pub fn may_settings(self, of: Option<ResourceType>, name: &str, access: Access) -> Result<(), Denied> {
        match of {
            Some(ResourceType::Topic) => self.may_name(name, access),
            Some(ResourceType::Group) => self.may_group(name, access),
            Some(ResourceType::Broker | ResourceType::BrokerLogger | ResourceType::ClientMetrics) | None => {
                self.may_cluster(access)
            }
        }
    }

    /// All that it may do with a topic or a group, for the `authorized_operations` of an answer (KIP-430).
    pub fn operations(self, resource: Resource, name: &str) -> i32 {
        self.session
            .map_or(Rights::ALL, |session| self.image.acls.rights(session, resource, name))
            .told(resource)
    }

    /// The same of the cluster; nothing for who may not describe that.
    pub fn cluster_operations(self) -> i32 {
        self.quietly()
            .may_cluster(Access::Describe)
            .map_or(0, |()| self.operations(Resource::Cluster, CLUSTER))
    }

    /// Tells the audit log that the client has deleted something of a resource that is not in the metadata.
    pub fn note_deletion(self, what: &'static str, of: (Resource, &str)) {
        if let Some(session) = self.session {
            audit::note(session, Outcome::Done(what), Access::Delete, of);
        }
    }

    /// A topic with which the client wants to do something.
    pub fn find(self, topic: TopicRef<'_>, operation: Operation) -> Result<&'a Arc<Topic>, Denied> {
        let topic = self.allowed(topic, operation)?;
        check_internal(&topic.name, operation).map(|()| topic)
    }

    /// The same for one of its partitions.
    pub fn find_partition(
        self,
        asked: AskedPartition<'_>,
    ) -> Result<(&'a Arc<Topic>, &'a Partition), Denied> {
        let topic = self.allowed(asked.topic, asked.operation)?;
        let partition = topic.partition(asked.index).ok_or(Denied::UNKNOWN)?;
        check_internal(&topic.name, asked.operation).map(|()| (topic, partition))
    }

    /// The topics by name, from this one on. None for each that the client may not know of: these may be a million in a row, and
    /// who goes through them must rest in between.
    pub fn all_from(self, name: &str) -> impl Iterator<Item = Option<&'a Arc<Topic>>> + use<'a> {
        self.image
            .topics_from(name)
            .map(move |topic| self.quietly().may_name(&topic.name, Access::Describe).is_ok().then_some(topic))
    }

    /// Whether there is no topic of this name and the client may know that, and make one so.
    pub fn may_make(self, name: &str, operation: Operation) -> bool {
        self.image.topic(name).is_none()
            && [Operation::Describe, operation].iter().all(|each| self.quietly().may(name, *each).is_ok())
    }

    fn allowed(self, named: TopicRef<'_>, operation: Operation) -> Result<&'a Arc<Topic>, Denied> {
        let topic = match named {
            TopicRef::Id(id) => self.image.topic_by_id(&id).ok_or(Denied::UNKNOWN_ID)?,
            TopicRef::Name(name) => match self.image.topic(name) {
                Some(topic) => topic,
                None => return self.may_name(name, operation.access()).and(Err(Denied::UNKNOWN)),
            },
        };
        if let Some(session) = self.session
            && !self.image.acls.rights_on_topic(session, topic.id, &topic.name).has(operation.access())
        {
            self.may_name(&topic.name, operation.access())?;
        }
        Ok(topic)
    }

    fn may_name(self, topic: &str, access: Access) -> Result<(), Denied> {
        if access == Access::Create && self.quietly().may_cluster(access).is_ok() {
            return Ok(());
        }
        self.check(access, (Resource::Topic, topic), Denied::TOPIC)
    }

    fn check(self, access: Access, (resource, name): (Resource, &str), denied: Denied) -> Result<(), Denied> {
        let Some(session) = self.session else { return Ok(()) };
        if self.image.acls.rights(session, resource, name).has(access) {
            return Ok(());
        }
        if self.is_audited {
            audit::note(session, Outcome::Refused, access, (resource, name));
        }
        Err(denied)
    }
}

fn check_internal(name: &str, operation: Operation) -> Result<(), Denied> {
    internal_topic::check(name, operation)
        .map_err(|message| Denied { code: ErrorCode::InvalidTopicException, message })
}
