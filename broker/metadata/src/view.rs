//! Authorized access to metadata on behalf of a client.
//!
//! Handlers and commands look up topics only through a [`View`], which the tidy test enforces, so what
//! [`View::authorize_topic`] denies is denied in every request. Groups, transactional ids and the cluster are
//! authorized here too. The broker's own writes bypass this module.
//!
//! [Permissions](crate::access) are checked first, so an unauthorized client cannot learn whether a name exists. The
//! restrictions of [`internal_topic`], which apply to all clients, come second.

use std::sync::Arc;

use broker_config::resource::ResourceType;
use wire::kafka::{ErrorCode, Uuid};

pub use super::records::acl::{Access, Resource};
use crate::access::audit::{self, Outcome};
use crate::access::{Action, Actor};
use crate::acls::cache;
use crate::image::{MetadataImage, Topic};
use crate::internal_topic;
use crate::messaging::queue::GROUP_PREFIX;
use crate::partition::Partition;
use crate::records::acl::CLUSTER;
use crate::session::Session;

/// The prefix that turns a group's name into that of its POP queues. No RocketMQ name maps to it.
pub const POP_QUEUE_PREFIX: &str = "__pop:";

/// An operation that a client wants to perform on a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// See that the topic exists, along with its partitions, their offsets and the committed offsets of
    /// groups.
    Describe,
    /// Read the topic's configuration.
    DescribeConfigs,
    /// Look up offsets and leader epochs. Unlike [`Self::Describe`], this finds the partitions of a view.
    ListOffsets,
    /// Commit offsets, or read records in any other way than by a fetch.
    Read,
    /// Fetch records. Unlike [`Self::Read`], this finds the partitions of a view, so its filter must be applied.
    Fetch,
    /// Produce records.
    Write,
    /// Delete records.
    DeleteRecords,
    /// Create the topic explicitly.
    Create,
    /// Create the topic automatically on first use.
    AutoCreate,
    /// Add partitions.
    CreatePartitions,
    /// Change the topic's configuration.
    AlterConfigs,
    /// Delete the topic.
    Delete,
}

impl Operation {
    /// Returns the ACL operation that this requires.
    fn access(self) -> Access {
        match self {
            Self::Describe | Self::ListOffsets => Access::Describe,
            Self::DescribeConfigs => Access::DescribeConfigs,
            Self::Read | Self::Fetch => Access::Read,
            Self::Write => Access::Write,
            Self::DeleteRecords | Self::Delete => Access::Delete,
            Self::Create | Self::AutoCreate => Access::Create,
            Self::CreatePartitions => Access::Alter,
            Self::AlterConfigs => Access::AlterConfigs,
        }
    }
}

/// A client's reference to a topic.
#[derive(Debug, Clone, Copy, Hash)]
pub enum TopicRef<'a> {
    /// A reference by topic name.
    Name(&'a str),
    /// A reference by topic id.
    Id(Uuid),
}

/// A client's reference to a partition, with the intended operation.
#[derive(Debug, Clone, Copy)]
pub struct PartitionAccess<'a> {
    /// The topic that the partition belongs to.
    pub topic: TopicRef<'a>,
    /// The partition index.
    pub index: i32,
    /// The operation to authorize.
    pub operation: Operation,
}

/// The error returned to a client when a resource is unknown or access to it is denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccessError {
    /// The protocol error code.
    pub code: ErrorCode,
    /// The error message, in Kafka's wording where Kafka has one.
    pub message: &'static str,
}

impl AccessError {
    const UNKNOWN: AccessError = AccessError {
        code: ErrorCode::UnknownTopicOrPartition,
        message: "This server does not host this topic-partition.",
    };
    const UNKNOWN_ID: AccessError =
        AccessError { code: ErrorCode::UnknownTopicId, message: "This server does not host this topic ID." };
    /// The ACLs deny the operation on a topic.
    pub const TOPIC: AccessError =
        AccessError { code: ErrorCode::TopicAuthorizationFailed, message: "Topic authorization failed." };
    /// The topic is a [view](crate::view_topic), and the operation needs partitions of its own.
    pub const VIEW: AccessError = AccessError {
        code: ErrorCode::InvalidTopicException,
        message: "The topic is a view, which is read-only. Use its source (view.source) instead.",
    };
    /// A share group names a [view](crate::view_topic).
    pub const SHARED_VIEW: AccessError = AccessError {
        code: ErrorCode::InvalidRequest,
        message: "A share group cannot consume a view. Subscribe to its source (view.source) instead, and set \
                  share.filter on the group.",
    };
    /// The operation would delete a protected topic or its records.
    pub const PROTECTED_TOPIC: AccessError = AccessError {
        code: ErrorCode::PolicyViolation,
        message: "The topic or one of its queues is protected against deletion. Run `corelane topic unprotect` or \
                  `corelane queue unprotect` first.",
    };
    /// The operation would delete a protected group, its offsets or its backlog.
    pub const PROTECTED_GROUP: AccessError = AccessError {
        code: ErrorCode::PolicyViolation,
        message: "The group, or a topic that keeps its backlog, is protected against deletion. Unset \
                  deletion.protection first, with `corelane queue unprotect` or `corelane topic unprotect`.",
    };
    const SYSTEM_DELAYS: AccessError = AccessError {
        code: ErrorCode::InvalidTopicException,
        message: "The topic holds the messages of the exchange amq.delayed. Only the broker writes to it.",
    };
    const GROUP: AccessError =
        AccessError { code: ErrorCode::GroupAuthorizationFailed, message: "Group authorization failed." };
    const CLUSTER: AccessError =
        AccessError { code: ErrorCode::ClusterAuthorizationFailed, message: "Cluster authorization failed." };
    const TRANSACTIONAL_ID: AccessError = AccessError {
        code: ErrorCode::TransactionalIdAuthorizationFailed,
        message: "Transactional Id authorization failed.",
    };
}

/// A metadata image restricted to what one client may access.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    image: &'a MetadataImage,
    /// The client's session, or `None` if no ACLs apply.
    session: Option<&'a Session>,
    /// The client whose refusals are audited.
    audited: Option<&'a Session>,
}

impl MetadataImage {
    /// Returns the [`View`] for a client's session.
    pub fn view_for<'a>(&'a self, session: &'a Session) -> View<'a> {
        View { image: self, session: self.acls.are_enforced().then_some(session), audited: Some(session) }
    }

    /// Returns a view without ACL checks, for a request that was authorized by a cluster permission covering
    /// all topics.
    pub fn operator_view(&self) -> View<'_> {
        View { image: self, session: None, audited: None }
    }
}

impl<'a> View<'a> {
    /// Returns a view that writes no audit log lines. Use it to filter listings, and to check the first of
    /// two alternative permissions.
    #[must_use]
    pub fn unaudited(self) -> Self {
        Self { audited: None, ..self }
    }

    /// Authorizes an operation on the topic `name`, whether or not it exists.
    pub fn authorize_topic(self, name: &str, operation: Operation) -> Result<(), AccessError> {
        self.check_topic_acl(name, operation.access())?;
        check_internal(name, operation)
    }

    /// Authorizes an operation on a group. No client has access to the internal groups of AMQP and POP queues.
    pub fn authorize_group(self, id: &str, access: Access) -> Result<(), AccessError> {
        if id.starts_with(GROUP_PREFIX) || id.starts_with(POP_QUEUE_PREFIX) {
            return Err(AccessError::GROUP);
        }
        self.check(access, Resource::Group, id, AccessError::GROUP)?;
        if access == Access::Delete && self.image.is_group_protected(id) {
            self.audited.inspect(|session| audit::protected(session, Resource::Group, id));
            return Err(AccessError::PROTECTED_GROUP);
        }
        Ok(())
    }

    /// Authorizes an operation on a transactional id.
    pub fn authorize_transactional_id(
        self,
        transactional_id: &str,
        access: Access,
    ) -> Result<(), AccessError> {
        self.check(access, Resource::TransactionalId, transactional_id, AccessError::TRANSACTIONAL_ID)
    }

    /// Authorizes an operation on the cluster.
    pub fn authorize_cluster(self, access: Access) -> Result<(), AccessError> {
        self.check(access, Resource::Cluster, CLUSTER, AccessError::CLUSTER)
    }

    /// Authorizes an operation on a configuration resource. Broker configurations require a cluster
    /// permission.
    pub fn authorize_config(
        self,
        resource_type: Option<ResourceType>,
        name: &str,
        access: Access,
    ) -> Result<(), AccessError> {
        match resource_type {
            Some(ResourceType::Topic) => self.check_topic_acl(name, access),
            Some(ResourceType::Group) => self.authorize_group(name, access),
            Some(ResourceType::Broker | ResourceType::BrokerLogger | ResourceType::ClientMetrics) | None => {
                self.authorize_cluster(access)
            }
        }
    }

    /// Returns the `authorized_operations` bit field for a topic or group (KIP-430).
    pub fn authorized_operations(self, resource: Resource, name: &str) -> i32 {
        self.image.authorized_operations(self.session.unwrap_or(&Session::INTERNAL), resource, name)
    }

    /// Returns the `authorized_operations` bit field for the cluster, or 0 if the client may not describe the
    /// cluster.
    pub fn cluster_operations(self) -> i32 {
        self.unaudited()
            .authorize_cluster(Access::Describe)
            .map_or(0, |()| self.authorized_operations(Resource::Cluster, CLUSTER))
    }

    /// Records in the audit log that the client deleted data that is not part of the metadata.
    pub fn audit_deletion(self, description: &'static str, resource: Resource, name: &str) {
        if let Some(session) = self.session {
            audit::record(session, Outcome::Done(description), Access::Delete, resource, name);
        }
    }

    /// Looks up a topic and authorizes `operation` on it.
    pub fn find(self, topic: TopicRef<'_>, operation: Operation) -> Result<&'a Arc<Topic>, AccessError> {
        let topic = self.find_authorized(topic, operation)?;
        let changes_logs =
            matches!(operation, Operation::Write | Operation::DeleteRecords | Operation::CreatePartitions);
        if changes_logs && topic.is_view() {
            return Err(AccessError::VIEW);
        }
        check_internal(&topic.name, operation).map(|()| topic)
    }

    /// Looks up a partition and authorizes the operation on its topic.
    ///
    /// If the topic is a [view](crate::view_topic), the result is the view with the partition of its source. Only
    /// [`Operation::Fetch`] and [`Operation::ListOffsets`] get that far, so no other request can use a permission on
    /// a view to reach its source.
    pub fn find_partition(
        self,
        request: PartitionAccess<'_>,
    ) -> Result<(&'a Arc<Topic>, &'a Partition), AccessError> {
        let topic = self.find_authorized(request.topic, request.operation)?;
        if topic.is_view() && !matches!(request.operation, Operation::Fetch | Operation::ListOffsets) {
            return Err(AccessError::VIEW);
        }
        let partition = self.partitions_of(topic).get(request.index as usize).ok_or(AccessError::UNKNOWN)?;
        check_internal(&topic.name, request.operation).map(|()| (topic, partition))
    }

    /// Returns the partitions that consumers of a topic see, which for a view are those of its source.
    pub fn partitions_of(self, topic: &'a Topic) -> &'a [Partition] {
        &self.image.source_of(topic).partitions
    }

    /// Returns the topics in name order, starting at `name`.
    ///
    /// Yields `None` for each topic that the client may not describe. There can be a million of those in a
    /// row, and the caller must be able to yield between them.
    pub fn iter_from(self, name: &str) -> impl Iterator<Item = Option<&'a Arc<Topic>>> + use<'a> {
        self.image.topics_from(name).map(move |topic| self.if_visible(topic))
    }

    /// Like [`Self::iter_from`], for all topics in storage order.
    pub fn iter_unordered(self) -> impl Iterator<Item = Option<&'a Arc<Topic>>> {
        self.image.topics_unordered().map(move |topic| self.if_visible(topic))
    }

    fn if_visible(self, topic: &Arc<Topic>) -> Option<&Arc<Topic>> {
        self.unaudited().check_topic_acl(&topic.name, Access::Describe).is_ok().then_some(topic)
    }

    /// Returns whether the topic does not exist, and the client may both learn that and create it through
    /// `operation`.
    pub fn can_create(self, name: &str, operation: Operation) -> bool {
        self.image.topic(name).is_none()
            && [Operation::Describe, operation]
                .iter()
                .all(|required| self.unaudited().authorize_topic(name, *required).is_ok())
    }

    fn find_authorized(
        self,
        topic_ref: TopicRef<'_>,
        operation: Operation,
    ) -> Result<&'a Arc<Topic>, AccessError> {
        let topic = match topic_ref {
            TopicRef::Id(id) => self.image.topic_by_id(&id).ok_or(AccessError::UNKNOWN_ID)?,
            TopicRef::Name(name) => match self.image.topic(name) {
                Some(topic) => topic,
                None => return self.check_topic_acl(name, operation.access()).and(Err(AccessError::UNKNOWN)),
            },
        };
        if let Some(session) = self.session {
            let access = operation.access();
            let decide = || self.check_topic_acl(&topic.name, access).is_ok();
            if !cache::is_allowed(self.image.acls.generation(), session, topic.id, access, decide) {
                return Err(AccessError::TOPIC);
            }
        }
        if operation == Operation::Write && self.image.holds_system_delays(topic) {
            return Err(AccessError::SYSTEM_DELAYS);
        }
        if operation == Operation::DeleteRecords && self.image.is_topic_protected(topic) {
            self.audited.inspect(|session| audit::protected(session, Resource::Topic, &topic.name));
            return Err(AccessError::PROTECTED_TOPIC);
        }
        Ok(topic)
    }

    fn check_topic_acl(self, topic: &str, access: Access) -> Result<(), AccessError> {
        self.check(access, Resource::Topic, topic, AccessError::TOPIC)
    }

    fn check(
        self,
        access: Access,
        resource: Resource,
        name: &str,
        error: AccessError,
    ) -> Result<(), AccessError> {
        let Some(session) = self.session else { return Ok(()) };
        let (actor, action) = (Actor::of(session), Action::Kafka(access, resource, name));
        let is_allowed = if self.audited.is_some() {
            self.image.allows_audited(actor, action)
        } else {
            self.image.allows(actor, action)
        };
        if is_allowed { Ok(()) } else { Err(error) }
    }
}

fn check_internal(name: &str, operation: Operation) -> Result<(), AccessError> {
    internal_topic::check(name, operation)
        .map_err(|message| AccessError { code: ErrorCode::InvalidTopicException, message })
}
